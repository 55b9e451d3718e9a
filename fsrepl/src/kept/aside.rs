//! Data that is no replica of the peer's gives way as a whole: what the directory holds is moved into a kept tree, which
//! takes neither time nor room, however much it is.
//!
//! Each step is on the disk before the next, so that a crash anywhere loses nothing: the tree is announced before this
//! replica records that it follows anybody; names at the top are moved before anything of the peer is applied; what is
//! excluded, and so belongs to this node alone, goes back to where it was; what there is, is counted beside the copy.

use super::copy::{self, CopyError, directory, names};
use super::{Budget, Keeping, Manifest, Moving, NewestFile, NewestFiles, TREE, home, list};
use crate::apply::{Exclude, HIDDEN};
use crate::limits::KEPT_SETTLE;
use crate::objects::flags::freely;
use crate::objects::trees::open_plain;
use crate::objects::{Kind, credentials};
use crate::sys::Sys;
use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use rustix::fs::{AtFlags, RenameFlags, statat};
use rustix::io::Errno;
use std::ffi::{CStr, CString, OsStr};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use uuid::Uuid;

/// Notes durably that everything in the directory is to be kept. Nothing is moved yet.
pub fn announce(hidden: impl AsFd, generation: Uuid, reason: &str) -> io::Result<()> {
    let hidden = hidden.as_fd();
    let announced = list(hidden)?
        .into_iter()
        .find(|tree| tree.moving == Some(Moving::Names));
    match announced {
        // A visible manifest need not be durable: the attempt that wrote it may have failed to flush.
        Some(tree) => tree.store(&home(hidden)?),
        None => begin(hidden, generation, reason),
    }
}

fn begin(hidden: BorrowedFd<'_>, generation: Uuid, reason: &str) -> io::Result<()> {
    let keeping = Keeping::begin(hidden, generation, Budget::of(u64::MAX))?;
    let announced = Manifest {
        whole: true,
        moving: Some(Moving::Names),
        ..keeping.manifest(generation, reason)
    };
    announced.store(&keeping.home)
}

/// Does what was announced, or goes on with it. Afterwards nothing is in the directory but what is excluded.
pub fn move_aside(root: BorrowedFd<'_>, hidden: &OwnedFd, exclude: &Exclude) -> io::Result<()> {
    credentials::as_root();
    let home = home(hidden)?;
    for _ in 0..KEPT_SETTLE {
        let next = list(hidden)?
            .into_iter()
            .find(|tree| matches!(tree.moving, Some(Moving::Names | Moving::Excluded)));
        let Some(mut tree) = next else { return Ok(()) };
        let to = inside(&home, &tree)?;
        if tree.moving == Some(Moving::Names) {
            copy::attributes(root, to.as_fd())?;
            if !move_names(root, &to)? {
                // Somebody put something in the place of what had been moved before a crash: that is kept as well.
                begin(hidden.as_fd(), tree.generation, &tree.reason)?;
            }
            tree.moving = Some(Moving::Excluded);
            tree.store(&home)?;
        }
        if !exclude.is_empty() {
            give_back(&to, root, exclude)?;
        }
        tree.moving = Some(Moving::Counted);
        tree.store(&home)?;
    }
    Err(io::Error::other(
        "somebody goes on writing into the directory",
    ))
}

/// Counts what was moved: how much it is does not matter for anything but people, and may take long.
pub fn count(hidden: &OwnedFd) -> io::Result<()> {
    let home = home(hidden)?;
    for tree in list(hidden)?
        .into_iter()
        .filter(|tree| tree.moving == Some(Moving::Counted))
    {
        let Some((found, newest_files)) =
            weigh(inside(&home, &tree)?.as_fd(), Budget::of(u64::MAX))?
        else {
            continue;
        };
        if found.files + found.directories == 0 {
            super::remove(hidden, &tree.id)?;
            continue;
        }
        let Budget {
            files,
            directories,
            bytes,
            ..
        } = found;
        Manifest {
            files,
            directories,
            bytes,
            newest_files,
            moving: None,
            ..tree
        }
        .store(&home)?;
    }
    Ok(())
}

/// What there is below `dir`, but our own; none: more than the budget.
pub fn weigh(
    dir: BorrowedFd<'_>,
    mut budget: Budget,
) -> io::Result<Option<(Budget, Vec<NewestFile>)>> {
    let mut newest = NewestFiles::default();
    let weighed = walk(dir, |dir, name, path| {
        if path == Path::new(HIDDEN) {
            return Ok(false);
        }
        let stat = match statat(dir, name, AtFlags::SYMLINK_NOFOLLOW) {
            Err(Errno::NOENT) => return Ok(false),
            other => other?,
        };
        if Kind::of(stat.st_mode) == Kind::Directory {
            budget.directories += 1;
            return Ok(true);
        }
        budget.files += 1;
        newest.see(
            path,
            stat.st_size as u64,
            stat.st_mtime,
            stat.st_mtime_nsec as u32,
        );
        budget
            .take(stat.st_blocks as u64 * 512)
            .map_err(|_| Errno::DQUOT)?;
        Ok(false)
    });
    match weighed {
        Err(why) if why.raw_os_error() == Some(Errno::DQUOT.raw_os_error()) => Ok(None),
        other => other.map(|()| Some((budget, newest.found()))),
    }
}

pub fn inside(home: &OwnedFd, tree: &Manifest) -> io::Result<OwnedFd> {
    let own = directory(home.as_fd(), &CString::new(tree.id.as_str())?)?;
    Ok(directory(own.as_fd(), TREE)?)
}

/// False if a name was there already.
fn move_names(root: BorrowedFd<'_>, to: &OwnedFd) -> io::Result<bool> {
    let mut all = true;
    for name in names(root)? {
        if matches!(name.as_bytes(), b"lost+found") || name.as_bytes() == HIDDEN.as_bytes() {
            continue;
        }
        match rename(root, &name, to.as_fd()) {
            Ok(()) | Err(Errno::NOENT) => {}
            Err(Errno::EXIST) => all = false,
            Err(why) => {
                return Err(io::Error::other(format!(
                    "{}: {why}",
                    name.to_string_lossy()
                )));
            }
        }
    }
    crate::faults::step("move-flush")?;
    rustix::fs::fsync(root)?;
    rustix::fs::fsync(to)?;
    Ok(all)
}

fn rename(from: BorrowedFd<'_>, name: &CStr, to: BorrowedFd<'_>) -> Sys<()> {
    crate::faults::step("move-name")?;
    let it = open_plain(from, name)?;
    let fds: Vec<_> = it.iter().map(AsFd::as_fd).chain([from]).collect();
    freely(&fds, || {
        rustix::fs::renameat_with(from, name, to, name, RenameFlags::NOREPLACE)
    })
}

fn link(from: BorrowedFd<'_>, name: &CStr, to: BorrowedFd<'_>) -> Sys<()> {
    crate::faults::step("link-name")?;
    let file = open_plain(from, name)?;
    let fds: Vec<_> = file.iter().map(AsFd::as_fd).collect();
    freely(&fds, || {
        rustix::fs::linkat(from, name, to, name, AtFlags::empty())
    })
}

/// Returns excluded files to the directory, because they are local to this node.
///
/// Below the top level they are linked instead of moved. The resync deletes a directory that the
/// primary lacks together with the excluded files in it, so the conflict copy must keep them too.
fn give_back(tree: &OwnedFd, root: BorrowedFd<'_>, exclude: &Exclude) -> io::Result<()> {
    walk(tree.as_fd(), |dir, name, path| {
        let is_directory = statat(dir, name, AtFlags::SYMLINK_NOFOLLOW)
            .is_ok_and(|stat| Kind::of(stat.st_mode) == Kind::Directory);
        if !exclude.covers_path(path) {
            return Ok(is_directory);
        }
        let is_top_level = path.components().count() == 1;
        let returned = if is_top_level {
            rename(dir, name, root)
        } else if is_directory {
            // Creates the directory itself, which may be empty.
            above(tree, root, &path.join("entry"))?;
            return Ok(true);
        } else {
            link(dir, name, above(tree, root, path)?.as_fd())
        };
        match returned {
            // What is there by now is newer; this one stays where it is.
            Ok(()) | Err(Errno::EXIST | Errno::NOENT) => Ok(false),
            Err(why) => Err(why),
        }
    })?;
    Ok(rustix::fs::fsync(root)?)
}

/// The directory above `path`, made if need be.
pub(super) fn above(tree: &OwnedFd, root: BorrowedFd<'_>, path: &Path) -> Sys<OwnedFd> {
    let (mut from, mut to) = (rustix::io::dup(tree)?, rustix::io::dup(root)?);
    for part in path.parent().into_iter().flat_map(Path::components) {
        let name = CString::new(part.as_os_str().as_bytes()).map_err(|_| Errno::INVAL)?;
        to = copy::shell(from.as_fd(), &name, to.as_fd(), &mut Budget::of(u64::MAX)).map_err(
            |why| match why {
                CopyError::System(why) => why,
                CopyError::Budget(_) => Errno::NOSPC,
            },
        )?;
        from = directory(from.as_fd(), &name)?;
    }
    Ok(to)
}

/// Calls `each` with directory, name and path of everything; true: it is a directory to be walked as well.
pub(crate) fn walk(
    tree: BorrowedFd<'_>,
    mut each: impl FnMut(BorrowedFd<'_>, &CStr, &Path) -> Sys<bool>,
) -> io::Result<()> {
    let mut open = vec![(Rc::new(rustix::io::dup(tree)?), PathBuf::new())];
    let mut left: Vec<(Rc<OwnedFd>, CString, PathBuf)> = Vec::new();
    loop {
        if let Some((dir, path)) = open.pop() {
            for name in names((*dir).as_fd())? {
                let path = path.join(OsStr::from_bytes(name.as_bytes()));
                left.push((dir.clone(), name, path));
            }
        }
        let Some((dir, name, path)) = left.pop() else {
            return Ok(());
        };
        if each((*dir).as_fd(), &name, &path)? {
            open.push((Rc::new(directory((*dir).as_fd(), &name)?), path));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kept::tidy;
    use std::fs;

    struct Replica {
        temp: tempfile::TempDir,
        root: OwnedFd,
        hidden: OwnedFd,
    }

    impl Replica {
        fn new() -> Replica {
            let temp = tempfile::tempdir().unwrap();
            fs::create_dir(temp.path().join(HIDDEN)).unwrap();
            let root = directory(
                rustix::fs::CWD,
                &CString::new(temp.path().as_os_str().as_bytes()).unwrap(),
            )
            .unwrap();
            let hidden = directory(root.as_fd(), &CString::new(HIDDEN).unwrap()).unwrap();
            Replica { temp, root, hidden }
        }

        fn write(&self, path: &str, words: &str) {
            let path = self.temp.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, words).unwrap();
        }

        fn has(&self, path: &str) -> bool {
            self.temp.path().join(path).exists()
        }

        fn aside(&self, exclude: &[&str]) {
            let exclude = Exclude::new(
                &exclude
                    .iter()
                    .map(|one| (*one).to_owned())
                    .collect::<Vec<_>>(),
            )
            .unwrap();
            move_aside(self.root.as_fd(), &self.hidden, &exclude).unwrap();
        }

        fn kept(&self, of: usize, path: &str) -> Option<String> {
            let tree = &list(&self.hidden).unwrap()[of];
            fs::read_to_string(
                self.temp
                    .path()
                    .join(HIDDEN)
                    .join("kept")
                    .join(&tree.id)
                    .join("tree")
                    .join(path),
            )
            .ok()
        }
    }

    #[test]
    fn everything_is_there_under_its_path_and_what_is_excluded_stays_in_place() {
        let replica = Replica::new();
        for path in [
            "a/b/file",
            "a/b/x.tmp",
            "cache/deep/one",
            "local",
            "top",
            "lost+found/x",
        ] {
            replica.write(path, path);
        }
        announce(&replica.hidden, Uuid::new_v4(), "words").unwrap();
        assert!(replica.has("top"), "announced, not moved");
        // A killed engine's next start removes nothing that was announced.
        tidy(&replica.hidden).unwrap();
        replica.aside(&["/cache/**", "/local", "/a/b/*.tmp"]);
        for (path, stays) in [
            ("a/b/file", false),
            ("top", false),
            ("a/b/x.tmp", true),
            ("cache/deep/one", true),
            ("local", true),
            ("lost+found/x", true),
        ] {
            assert_eq!(replica.has(path), stays, "{path}");
            let is_kept = !matches!(path, "local" | "lost+found/x");
            assert_eq!(replica.kept(0, path).as_deref(), is_kept.then_some(path));
        }
        count(&replica.hidden).unwrap();
        let kept = list(&replica.hidden).unwrap();
        assert_eq!(
            (kept.len(), kept[0].files, kept[0].whole, kept[0].moving),
            (1, 4, true, None)
        );
    }

    #[test]
    fn cut_off_anywhere_it_goes_on_and_keeps_what_was_written_since() {
        let replica = Replica::new();
        replica.write("one", "first");
        replica.write("two", "first");
        announce(&replica.hidden, Uuid::new_v4(), "words").unwrap();
        announce(&replica.hidden, Uuid::new_v4(), "said again").unwrap();
        assert_eq!(list(&replica.hidden).unwrap().len(), 1);
        // Moved before the crash, and there again.
        let tree = inside(
            &home(&replica.hidden).unwrap(),
            &list(&replica.hidden).unwrap()[0],
        )
        .unwrap();
        rename(replica.root.as_fd(), c"one", tree.as_fd()).unwrap();
        replica.write("one", "second");
        replica.aside(&[]);
        assert!(!replica.has("one") && !replica.has("two"));
        assert_eq!(
            (
                replica.kept(0, "one").as_deref(),
                replica.kept(0, "two").as_deref()
            ),
            (Some("first"), Some("first"))
        );
        assert_eq!(replica.kept(1, "one").as_deref(), Some("second"));
    }

    #[test]
    fn nothing_there_keeps_nothing() {
        let replica = Replica::new();
        announce(&replica.hidden, Uuid::new_v4(), "words").unwrap();
        replica.aside(&[]);
        count(&replica.hidden).unwrap();
        assert_eq!(list(&replica.hidden).unwrap(), []);
        replica.write("later", "stays");
        replica.aside(&[]);
        assert!(replica.has("later"));
    }
}
