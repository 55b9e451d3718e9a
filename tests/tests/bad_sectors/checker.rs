//! The expected content of one directory. A read may return that content or an error. A wrong or
//! short result and a missing name are violations. Shares no code with the product.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use tests::slow_disk::SECTOR;

pub const PAGE: usize = 4096;
/// The file of a [`Model`] that takes several read requests. Its last page is incomplete.
pub const LARGE: &str = "large";
pub const LARGE_PAGES: usize = 300;
/// A file whose block of the inode table holds only other small files.
pub const SMALL: &str = "small-17";
const SMALL_FILES: usize = 34;

/// Returns pseudo-random bytes that depend only on `label`.
pub fn generate_content(label: &str, size: usize) -> Vec<u8> {
    let mut content = vec![0; size];
    blake3::Hasher::new()
        .update(label.as_bytes())
        .finalize_xof()
        .fill(&mut content);
    content
}

/// The permitted versions of each file, in which `None` is an absent file. A failed change leaves
/// several, and each sector may then come from any of them.
#[derive(Clone)]
pub struct Model(BTreeMap<String, Vec<Option<Vec<u8>>>>);

impl Model {
    /// Creates `dir` with its files, and does not flush them.
    pub fn create(dir: &Path) -> Model {
        fs::create_dir(dir).expect("create the directory");
        let small = (0..SMALL_FILES).map(|number| (format!("small-{number}"), 700));
        let files = small.chain([(LARGE.to_owned(), LARGE_PAGES * PAGE + 700)]);
        let create = |(name, size): (String, usize)| {
            let content = generate_content(&name, size);
            fs::write(dir.join(&name), &content).expect("write a file");
            (name, vec![Some(content)])
        };
        Model(files.map(create).collect())
    }

    /// Writes and flushes `data` at `offset`, or else at the end of a file that may be new.
    pub fn write(&mut self, dir: &Path, name: &str, offset: Option<usize>, data: &[u8]) {
        let is_new = !self.0.contains_key(name);
        let perform = || {
            let mut file = File::options()
                .write(true)
                .create(is_new)
                .append(offset.is_none())
                .open(dir.join(name))?;
            match offset {
                Some(offset) => file.write_all_at(data, offset as u64)?,
                None => file.write_all(data)?,
            }
            file.sync_all()
        };
        let result = perform();
        let versions = self.0.entry(name.to_owned()).or_insert(vec![None]);
        for old in std::mem::take(versions) {
            let mut new = old.clone().unwrap_or_default();
            let start = offset.unwrap_or(new.len());
            new.resize(new.len().max(start + data.len()), 0);
            if result.is_err() {
                // The name or the size may have reached the disk without the data.
                versions.extend([old, Some(new.clone())]);
                versions.extend(is_new.then_some(Some(Vec::new())));
            }
            new[start..start + data.len()].copy_from_slice(data);
            versions.push(Some(new));
        }
        versions.dedup();
        if let Err(err) = result {
            eprintln!("cannot write {name}: {err}");
        }
    }

    /// Also permits the versions of `other`.
    pub fn merge(&mut self, other: &Model) {
        for (name, versions) in &mut self.0 {
            versions.extend((!other.0.contains_key(name)).then_some(None));
        }
        for (name, versions) in &other.0 {
            self.0
                .entry(name.clone())
                .or_insert(vec![None])
                .extend_from_slice(versions);
        }
    }

    /// Returns whether `dir` has a permitted version of the file, or the error of reading it.
    fn is_right(&self, dir: &Path, name: &str) -> io::Result<bool> {
        let found = match fs::read(dir.join(name)) {
            Err(err) if err.kind() == io::ErrorKind::NotFound => {
                return Ok(self.0[name].contains(&None));
            }
            result => result?,
        };
        let versions = || self.0[name].iter().flatten();
        let is_known = |(index, sector): (usize, &[u8])| {
            let start = index * SECTOR as usize;
            versions().any(|version| version.get(start..start + sector.len()) == Some(sector))
        };
        Ok(versions().any(|version| version.len() == found.len())
            && found.chunks(SECTOR as usize).enumerate().all(is_known))
    }

    /// Reads `dir`, and describes each result that is wrong although it is no error.
    pub fn find_wrong_results(&self, dir: &Path) -> Vec<String> {
        let mut wrong = Vec::new();
        let listing: io::Result<BTreeSet<_>> = fs::read_dir(dir).and_then(|entries| {
            entries
                .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
                .collect()
        });
        for (name, versions) in &self.0 {
            if listing.as_ref().is_ok_and(|names| !names.contains(name))
                && !versions.contains(&None)
            {
                wrong.push(format!("{name} is not listed"));
            }
            if matches!(self.is_right(dir, name), Ok(false)) {
                wrong.push(format!("{name} is wrong, short or missing"));
            }
            // This follows the read, because a short read changes the size in the kernel's cache.
            if let Ok(size) = fs::metadata(dir.join(name)).map(|metadata| metadata.len())
                && !versions
                    .iter()
                    .flatten()
                    .any(|version| version.len() as u64 == size)
            {
                wrong.push(format!("{name} has the size {size}"));
            }
        }
        let unknown = listing
            .iter()
            .flatten()
            .filter(|&name| !self.0.contains_key(name));
        wrong.extend(unknown.map(|name| format!("{name} should not exist")));
        wrong
    }

    /// Describes each file of which none of `dirs` has a readable and permitted version.
    pub fn find_lost_files(&self, dirs: &[PathBuf]) -> Vec<String> {
        let is_lost = |name: &&String| {
            !dirs
                .iter()
                .any(|dir| matches!(self.is_right(dir, name), Ok(true)))
        };
        self.0
            .keys()
            .filter(is_lost)
            .map(|name| format!("{name} is lost"))
            .collect()
    }
}
