//! Copies a tree that is in use, and makes the copy exact once the tree is no longer written.
//!
//! The first pass records the version of each file that it has copied. The last pass deletes every
//! file whose original no longer has that version, and copies what is then missing.

use super::copy::{Choice, CopyError, CopyHooks, Original, TreeCopier, copy_attributes};
use crate::objects::Kind;
use crate::objects::trees::{remove_tree, walk_tree};
use crate::os::sys::{self, Sys};
use rustc_hash::FxHashSet;
use rustix::fd::{AsFd, BorrowedFd};
use rustix::fs::{AtFlags, Mode, OFlags, ResolveFlags, Stat, fstat, openat2, statat};
use rustix::io::Errno;
use rustix::time::{ClockId, Timespec, clock_gettime};
use std::ffi::CStr;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;

/// The time by which a file's ctime can lag behind the clock, on any supported file system.
const CTIME_GRANULARITY_SECONDS: i64 = 2;

/// Identifies a path, or a version of the file at a path, in constant space.
type Digest = [u8; 16];

fn compute_digest(path: &Path, numbers: &[i64]) -> Digest {
    let mut hasher = blake3::Hasher::new();
    for number in numbers {
        hasher.update(&number.to_le_bytes());
    }
    hasher.update(path.as_os_str().as_encoded_bytes());

    let mut digest = Digest::default();
    hasher.finalize_xof().fill(&mut digest);
    digest
}

fn digest_version(path: &Path, stat: &Stat) -> Digest {
    let numbers = [
        stat.st_dev.cast_signed(),
        stat.st_ino.cast_signed(),
        stat.st_ctime,
        stat.st_ctime_nsec.cast_signed(),
    ];
    compute_digest(path, &numbers)
}

/// A copy of `source` in `target`, which no other user may be able to reach.
pub struct LiveCopy<'a> {
    source: BorrowedFd<'a>,
    target: BorrowedFd<'a>,
    /// Receives a path that is relative to the source.
    is_excluded: &'a dyn Fn(&Path) -> bool,
    /// The versions whose copies are complete.
    versions: FxHashSet<Digest>,
}

/// Receives the size of each piece that has been copied. An error ends the copy.
pub type Progress<'a> = &'a mut dyn FnMut(u64) -> Sys<()>;

struct Hooks<'a>(Progress<'a>);

impl CopyHooks for Hooks<'_> {
    const SKIPS_MISSING: bool = true;
    const REUSES_DIRECTORIES: bool = true;

    fn admit(&mut self, _original: &Original<'_>) -> Sys<bool> {
        self.0(0).map(|()| true)
    }

    fn count_bytes(&mut self, bytes: u64) -> Sys<()> {
        self.0(bytes)
    }
}

impl<'a> LiveCopy<'a> {
    pub fn new(
        source: BorrowedFd<'a>,
        target: BorrowedFd<'a>,
        is_excluded: &'a dyn Fn(&Path) -> bool,
    ) -> LiveCopy<'a> {
        LiveCopy {
            source,
            target,
            is_excluded,
            versions: FxHashSet::default(),
        }
    }

    /// Copies the files that have not changed since `flushed_at`, in seconds since 1970.
    ///
    /// The caller must have begun a flush of the source at that time. A write through a mapping
    /// changes the ctime only if its page was clean, and a later change is thus always noticed.
    pub fn copy_settled_files(
        &mut self,
        flushed_at: i64,
        progress: Progress<'_>,
    ) -> io::Result<()> {
        let mut copier = TreeCopier::new(self.target, Hooks(progress))?;
        let mut last_version = None;

        let result = copier.copy_entries(self.source, |_, original| {
            self.versions.extend(last_version.take());
            let stat = &original.stat;
            if (self.is_excluded)(original.path) {
                return Choice::Skip;
            }
            if original.kind() == Kind::Directory {
                return Choice::Copy;
            }

            // The links to one file must be created by one pass.
            if stat.st_nlink > 1 || stat.st_ctime > flushed_at - CTIME_GRANULARITY_SECONDS {
                return Choice::Skip;
            }
            last_version = Some(digest_version(original.path, stat));
            Choice::Copy
        });

        match result {
            Ok(()) => self.versions.extend(last_version),
            // A directory was moved or removed during its visit. The last pass copies the rest.
            Err(CopyError {
                errno: Errno::NOENT | Errno::STALE,
                ..
            }) => {}
            Err(err) => return Err(err.into()),
        }
        Ok(())
    }

    /// Makes the target equal to the source, except for files that change during this call.
    pub fn finish(self, progress: Progress<'_>) -> io::Result<()> {
        let current = self.remove_outdated_entries()?;

        let mut copier = TreeCopier::new(self.target, Hooks(progress))?;
        copier.copy_entries(self.source, |_, original| {
            let is_current = current.contains(&compute_digest(original.path, &[]));
            match is_current || (self.is_excluded)(original.path) {
                true => Choice::Skip,
                false => Choice::Copy,
            }
        })?;
        Ok(copy_attributes(self.source, self.target)?)
    }

    /// Returns the paths of the files that remain.
    fn remove_outdated_entries(&self) -> io::Result<FxHashSet<Digest>> {
        let mut current = FxHashSet::default();
        walk_tree(self.target, |dir, name: &CStr, path| {
            let copy = statat(dir, name, AtFlags::SYMLINK_NOFOLLOW)?;
            if let Some(original) = self.examine_original(path)? {
                if is_directory(&copy) && is_directory(&original) {
                    return Ok(true);
                }
                if self.versions.contains(&digest_version(path, &original)) {
                    current.insert(compute_digest(path, &[]));
                    return Ok(false);
                }
            }

            let parent = sys::reopen(dir, libc::O_RDONLY | libc::O_DIRECTORY)?;
            remove_tree(&parent, name, &AtomicBool::new(false)).map(|()| false)
        })?;
        Ok(current)
    }

    /// Returns `None` if there is no such entry, or if its path is too long to tell.
    fn examine_original(&self, path: &Path) -> Sys<Option<Stat>> {
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let resolution = ResolveFlags::NO_SYMLINKS;
        match openat2(self.source, path, flags, Mode::empty(), resolution) {
            Ok(entry) => fstat(entry.as_fd()).map(Some),
            Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP | Errno::NAMETOOLONG) => Ok(None),
            Err(errno) => Err(errno),
        }
    }
}

/// Returns the time of the clock from which the kernel takes ctimes.
pub fn read_change_clock() -> Timespec {
    clock_gettime(ClockId::RealtimeCoarse)
}

/// Returns the relative path of an object in `tree` that has changed after `since`.
pub fn find_changed_object(tree: BorrowedFd<'_>, since: Timespec) -> io::Result<Option<PathBuf>> {
    let has_changed = |stat: &Stat| {
        (stat.st_ctime, stat.st_ctime_nsec.cast_signed()) > (since.tv_sec, since.tv_nsec)
    };
    let mut changed = has_changed(&fstat(tree)?).then(PathBuf::new);

    walk_tree(tree, |dir, name, path| {
        let stat = statat(dir, name, AtFlags::SYMLINK_NOFOLLOW)?;
        if has_changed(&stat) {
            changed = Some(path.to_owned());
        }
        Ok(changed.is_none() && is_directory(&stat))
    })?;
    Ok(changed)
}

fn is_directory(stat: &Stat) -> bool {
    Kind::from_mode(stat.st_mode) == Kind::Directory
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::File;
    use std::process::Command;

    const TREE: &str = "
        mkdir -p a/deep b gone skipped turns
        for name in a/same b/same a/deep/file gone/file skipped/file; do echo $name > $name; done
        echo old > edited; echo one > linked; ln linked a/link; ln -s a alias; echo 1 > file
        touch -r a/same b/same; head -c 100000 /dev/zero > large";
    /// Most of these keep the size and the modification time of what they replace.
    const CHANGES: &[&str] = &[
        "mv a c; mv b a; mv c b",
        "touch -r edited skipped/time; echo new > edited; touch -r skipped/time edited",
        "rm -r gone",
        "rmdir turns; echo file > turns",
        "rm file; mkdir file; echo inner > file/inner",
        "mv a c; ln -s c a",
        "chmod 600 edited; chmod 700 b",
        "ln edited b/second; rm linked",
        "ln -sfn b alias",
    ];
    const DESCRIBE: &str = "find . -name skipped -prune -o -printf '%p %y %m %T@ %l' \
        -type f -printf ' %n ' -exec cksum {} ';' -o -printf '\n' | sort";

    fn run(script: &str, dir: &Path) -> String {
        let mut command = Command::new("sh");
        let output = command.args(["-ec", script]).current_dir(dir).output();
        let output = output.unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    #[test]
    fn last_pass_repairs_every_change_and_copies_no_unchanged_file() {
        for change in CHANGES {
            let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
            run(TREE, from.path());
            let [source, target] = [&from, &to].map(|dir| File::open(dir.path()).unwrap());
            let is_excluded = |path: &Path| path == Path::new("skipped");
            let mut copy = LiveCopy::new(source.as_fd(), target.as_fd(), &is_excluded);
            copy.copy_settled_files(i64::MAX, &mut |_| Ok(())).unwrap();

            // The pause stands for the granularity of ctime, which `i64::MAX` has waived.
            run(&format!("sleep 0.02; {change}"), from.path());
            assert_ne!(run(DESCRIBE, to.path()), run(DESCRIBE, from.path()));

            let mut copied = 0;
            let mut count = |bytes| {
                copied += bytes;
                Ok(())
            };
            copy.finish(&mut count).unwrap();
            let expected = run(DESCRIBE, from.path());
            assert_eq!(run(DESCRIBE, to.path()), expected, "{change}");
            assert!(copied < 1000 && !to.path().join("skipped").exists());
        }
    }

    #[test]
    fn later_change_is_found() {
        let dir = tempfile::tempdir().unwrap();
        let tree = File::open(&dir).unwrap();
        // The pauses outlast a tick of the clock.
        run(&format!("{TREE}; sleep 0.02"), dir.path());
        let since = read_change_clock();
        assert_eq!(find_changed_object(tree.as_fd(), since).unwrap(), None);

        run("sleep 0.02; echo more >> a/deep/file", dir.path());
        let changed = find_changed_object(tree.as_fd(), since).unwrap();
        assert_eq!(changed, Some("a/deep/file".into()));
    }

    #[test]
    fn recently_changed_file_is_left_to_the_last_pass() {
        let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        run("echo data > file", from.path());
        let [source, target] = [&from, &to].map(|dir| File::open(dir.path()).unwrap());
        let mut copy = LiveCopy::new(source.as_fd(), target.as_fd(), &|_| false);

        let written_at = fstat(&source).unwrap().st_ctime;
        copy.copy_settled_files(written_at, &mut |_| Ok(()))
            .unwrap();
        assert!(!to.path().join("file").exists());
        copy.finish(&mut |_| Ok(())).unwrap();
        assert_eq!(run("cat file", to.path()), "data\n");
    }
}
