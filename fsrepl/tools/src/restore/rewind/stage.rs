//! Stores both versions of a [`Difference`] in a work area.

use super::compare::{ChangedFile, Difference, Node, to_io_error};
use super::patch::{
    CHUNK_BYTES, DATA_FILE, Entry, Extent, FILES_DIR, FileState, Metadata, Patch, Place, State,
};
use crate::restore::Host;
use crate::restore::files::{add_path_to_error, open_parent};
use fsrepl::os::sys::{fd_path, open_entry};
use fsrepl::preserve::snapshot::frozen::{FrozenFile, FrozenObject, FrozenTree};
use fsrepl::ranges::{Range, RangeSet, split_range};
use rustix::fd::AsFd;
use rustix::fs::{AtFlags, FileType, Mode, linkat, mknodat, symlinkat};
use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;

/// Shorter ranges are copied without looking for holes, which would cost more.
const MIN_SPARSE_RANGE: u64 = 256 << 10;
/// The number of ranges that are read at once.
const CONCURRENT_READS: usize = 64;

struct Stager<'a> {
    difference: &'a Difference<'a>,
    root: &'a File,
    files_dir: File,
    data: BufWriter<File>,
    data_length: u64,
    copied_bytes: u64,
    host: &'a mut dyn Host,
}

pub(super) fn store_versions(
    root: &File,
    area: &File,
    difference: &Difference<'_>,
    host: &mut dyn Host,
) -> io::Result<()> {
    let area_path = fd_path(area);
    fs::create_dir(area_path.join(FILES_DIR))?;
    let mut stager = Stager {
        difference,
        root,
        files_dir: File::open(area_path.join(FILES_DIR))?,
        data: BufWriter::with_capacity(CHUNK_BYTES, File::create(area_path.join(DATA_FILE))?),
        data_length: 0,
        copied_bytes: 0,
        host,
    };

    let mut states = <[State; 2]>::default();
    for (side, state) in states.iter_mut().enumerate() {
        let tree = difference.trees.both()[side];
        for (path, nodes) in &difference.names {
            state.names.push((path.into(), describe(&nodes[side])));
        }
        for (path, nodes) in &difference.directories {
            if let Some(dir) = nodes[side].as_ref().filter(|node| node.is_directory) {
                let metadata = read_metadata(tree, &dir.object)?;
                state.directories.push((path.into(), metadata));
            }
        }
    }

    for (inode, file) in &difference.files {
        let path = file.path.as_deref().unwrap_or(Path::new("a deleted file"));
        stager
            .store_file(*inode, file, &mut states)
            .map_err(add_path_to_error("preserve", path))?;
    }

    stager.data.flush()?;
    Patch::new(states, difference.options.is_reversible).store(area)
}

fn describe(node: &Option<Node>) -> Entry {
    match node {
        None => Entry::Absent,
        Some(node) if node.is_directory => Entry::Directory,
        Some(node) => Entry::Held(node.object.inode),
    }
}

fn read_metadata(tree: &FrozenTree, object: &FrozenObject) -> io::Result<Metadata> {
    let stat = tree.stat(object).map_err(to_io_error)?;
    Ok(Metadata {
        mode: stat.st_mode,
        uid: stat.st_uid,
        gid: stat.st_gid,
        mtime: (stat.st_mtime, stat.st_mtime_nsec as u32),
        xattrs: tree.read_xattrs(object).map_err(to_io_error)?,
    })
}

/// Splits `range` of a file into parts, each with true if it may hold data and false for a hole.
fn split_at_holes(
    tree: &FrozenTree,
    file: &FrozenFile,
    (mut at, end): Range,
) -> io::Result<Vec<(Range, bool)>> {
    if end - at < MIN_SPARSE_RANGE {
        return Ok(vec![((at, end), true)]);
    }
    let mut parts = Vec::new();
    while at < end {
        let data = tree.find_next_data(file, at).map_err(to_io_error)?;
        let data = data.map_or(end, |data| data.min(end));
        if data > at {
            parts.push(((at, data), false));
            at = data;
            continue;
        }
        let hole = tree.find_next_hole(file, at).map_err(to_io_error)?;
        let hole = hole.max(at + MIN_SPARSE_RANGE).min(end);
        parts.extend(split_range((at, hole), CHUNK_BYTES).map(|chunk| (chunk, true)));
        at = hole;
    }
    Ok(parts)
}

impl Stager<'_> {
    fn store_file(
        &mut self,
        inode: u64,
        file: &ChangedFile,
        states: &mut [State; 2],
    ) -> io::Result<()> {
        // A tree of empty files has no content to count.
        self.host.report_progress(self.copied_bytes)?;
        let held_name = inode.to_string();
        let (Some(original), Some(path)) = (&file.versions[0], &file.path) else {
            let rewound = file.versions[1].as_ref().ok_or(io::ErrorKind::NotFound)?;
            return self.recreate(rewound, &held_name);
        };

        let mut place = Place::Path(path.into());
        if file.is_renamed {
            let (dir, name) = open_parent(self.root, path)?;
            linkat(dir, name, &self.files_dir, &held_name, AtFlags::empty())?;
            place = Place::Held(inode);
        }
        match &file.versions[1] {
            Some(rewound) => self.store_content([original, rewound], &place, states),
            None => Ok(()),
        }
    }

    /// Stores what differs between the versions of an object that both have.
    fn store_content(
        &mut self,
        versions: [&FrozenObject; 2],
        place: &Place,
        states: &mut [State; 2],
    ) -> io::Result<()> {
        let trees = self.difference.trees.both();
        let metadata = [
            read_metadata(trees[0], versions[0])?,
            read_metadata(trees[1], versions[1])?,
        ];
        let is_regular = FileType::from_raw_mode(metadata[0].mode) == FileType::RegularFile;
        let ranges = match is_regular {
            true => self.difference.list_ranges(versions).map_err(to_io_error)?,
            false => RangeSet::default(),
        };
        if ranges.is_empty() && metadata[0] == metadata[1] {
            return Ok(());
        }

        for (side, metadata) in metadata.into_iter().enumerate() {
            let mut state = FileState {
                place: place.clone(),
                size: None,
                extents: Vec::new(),
                metadata,
            };
            if !ranges.is_empty() && (side == 1 || self.difference.options.is_reversible) {
                let file = trees[side].open_file(versions[side]).map_err(to_io_error)?;
                state.size = (!self.difference.options.keeps_sizes).then_some(file.size());
                state.extents = self.store_ranges(trees[side], &file, &ranges)?;
            }
            states[side].files.push(state);
        }
        Ok(())
    }

    fn store_ranges(
        &mut self,
        tree: &FrozenTree,
        file: &FrozenFile,
        ranges: &RangeSet,
    ) -> io::Result<Vec<Extent>> {
        let mut parts = Vec::new();
        for (from, to) in ranges.iter().filter(|(from, _)| *from < file.size()) {
            parts.extend(split_at_holes(tree, file, (from, to.min(file.size())))?);
        }

        let mut extents = Vec::new();
        for batch in parts.chunks(CONCURRENT_READS) {
            // Scattered pages would otherwise wait for the disk one after another.
            for (range, _) in batch.iter().filter(|(_, has_data)| *has_data) {
                tree.prefetch(file, *range).map_err(to_io_error)?;
            }
            for &(range, has_data) in batch {
                extents.push(Extent {
                    range,
                    position: has_data.then_some(self.data_length),
                });
                if has_data {
                    let chunk = self.read_chunk(tree, file, range)?;
                    self.data.write_all(&chunk)?;
                    self.data_length += chunk.len() as u64;
                }
            }
        }
        Ok(extents)
    }

    fn read_chunk(
        &mut self,
        tree: &FrozenTree,
        file: &FrozenFile,
        (from, to): Range,
    ) -> io::Result<Vec<u8>> {
        self.copied_bytes += to - from;
        self.host.report_progress(self.copied_bytes)?;
        let chunk = tree.read(file, from, (to - from) as usize);
        chunk.map_err(to_io_error)
    }

    /// Creates a copy of an object that the original version lacks.
    fn recreate(&mut self, object: &FrozenObject, name: &str) -> io::Result<()> {
        let tree = &self.difference.trees.rewound;
        let stat = tree.stat(object).map_err(to_io_error)?;
        match FileType::from_raw_mode(stat.st_mode) {
            FileType::RegularFile => {
                let source = tree.open_file(object).map_err(to_io_error)?;
                let copy = File::create_new(fd_path(&self.files_dir).join(name))?;
                for (range, has_data) in split_at_holes(tree, &source, (0, source.size()))? {
                    if has_data {
                        copy.write_all_at(&self.read_chunk(tree, &source, range)?, range.0)?;
                    }
                }
                copy.set_len(source.size())?;
            }
            FileType::Symlink => {
                let target = tree.read_link(object).map_err(to_io_error)?;
                symlinkat(&*target, &self.files_dir, name)?;
            }
            kind => mknodat(&self.files_dir, name, kind, Mode::empty(), stat.st_rdev)?,
        }
        read_metadata(tree, object)?.apply_to(open_entry(&self.files_dir, name)?.as_fd())
    }
}
