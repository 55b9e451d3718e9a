//! What lies over a replicated directory while an engine has it, and its return when somebody takes it off or mounts something else
//! there: an administrator, a container's runtime, a tool that tidies up. Open files go on working then; but whoever opens one by its
//! path finds something else, and what he writes there is acknowledged and replicated by nobody.
//!
//! From below: the directory, two read-only covers (one `umount` does not lay it bare), and on the primary the replica.

use super::holders::{Holder, holders};
use super::mount;
use super::mounts::{self, Mount};
use super::private::{clone_mount, clone_of};
use crate::limits::{ASIDE_MOUNTS, LOST_MOUNTS, MOUNT_TRIES, QUIET, SPARE_MOUNTS, STALE_MOUNTS};
use crate::report::{Failure, FailureKind};
use crate::sys::{MountAttributes, mount_attributes};
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::fd::OwnedFd;
use rustix::fs::{AtFlags, CWD, StatVfsMountFlags, StatxFlags, statvfs, statx};
use rustix::io::retry_on_intr;
use rustix::mount::{MoveMountFlags, OpenTreeFlags, UnmountFlags, move_mount, unmount};
use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Read-only covers over the directory.
const COVERS: usize = 2;

/// What an engine has laid over its directory.
#[derive(Debug)]
pub struct Over {
    dir: PathBuf,
    /// File system of the directory itself, and where in it.
    place: (String, PathBuf),
    /// Mounts that were there before.
    before: Vec<u64>,
    /// Mounts of others are moved to this path with a number behind it.
    aside: PathBuf,
    /// None: the engine leaves, and nothing is put back any more.
    laid: Mutex<Option<Laid>>,
}

#[derive(Debug, Default)]
struct Laid {
    replica: Option<Replica>,
    /// What the path led to when all was well.
    well: Option<LookupEnd>,
    /// Mounts of the replica that were taken off, the latest: who had files open goes on through them.
    lost: Vec<u64>,
}

/// The file system of a primary's engine.
#[derive(Debug)]
struct Replica {
    device: String,
    /// Clones that are attached nowhere: one that is off cannot be put back, nor cloned.
    spares: Vec<OwnedFd>,
}

/// Where a look-up ends: mount, device, inode.
type LookupEnd = (u64, (u32, u32), u64);

/// What was found and mended.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Mended {
    /// The replica was off.
    replica: bool,
    /// A cover was off, and others were beneath it.
    cover: bool,
    /// The directory itself could be written to for a moment.
    pub bare: bool,
    /// Another directory was seen at its path, and could be written to.
    elsewhere: bool,
    /// Kinds of file systems that somebody had mounted over it, and where they are now.
    aside: Vec<(String, PathBuf)>,
}

/// What to do next so that everything lies where it has to.
#[derive(Debug, PartialEq, Eq)]
enum MountStep {
    Nothing,
    Cover {
        bare: bool,
    },
    Replica,
    /// It shows the directory itself, which lies beneath it already.
    TakeOff(u64),
    /// It is somebody else's.
    Aside(u64),
}

impl Over {
    /// Covers `dir`. Mounts of others that come over it later are moved to `aside`, a path that need not exist.
    pub fn lay(dir: &Path, aside: PathBuf) -> Result<Over, Failure> {
        let lay = || {
            let table = mounts::list()?;
            let before = mounts::stack(&table, dir)?
                .iter()
                .map(|mount| mount.id)
                .collect();
            let over = Over {
                dir: dir.to_owned(),
                place: mounts::place(&table, dir)?,
                before,
                aside,
                laid: Mutex::default(),
            };
            let mut laid = Laid::default();
            over.mend(&mut laid, &mut Mended::default())?;
            *over.laid.lock() = Some(laid);
            Ok(over)
        };
        lay().map_err(|why: io::Error| failed(dir, &why))
    }

    /// The replica, a file system of `device`, is mounted there now, and has to stay.
    pub fn keep_replica(&self, device: &str) -> Result<(), Failure> {
        let keep = || {
            let mut replica = Replica {
                device: device.to_owned(),
                spares: Vec::new(),
            };
            let table = mounts::list()?;
            let top = mounts::stack(&table, &self.dir)?
                .last()
                .filter(|top| top.device == device)
                .map(|top| top.id);
            let mount = top.map_or(Ok(None), |top| mounts::open_exactly(&self.dir, top))?;
            replica.stock(&mount.ok_or_else(|| io::Error::other("it was unmounted at once"))?)?;
            let mut laid = Laid {
                replica: Some(replica),
                ..Laid::default()
            };
            self.mend(&mut laid, &mut Mended::default())?;
            *self.laid.lock() = Some(laid);
            Ok(())
        };
        keep().map_err(|why: io::Error| failed(&self.dir, &why))
    }

    /// From now on whatever is taken off is put back at once, and `tell` hears of it; an error: it cannot be, and nobody watches any more.
    pub fn watch(
        self: &Arc<Over>,
        tell: impl Fn(Result<Mended, Failure>) + Send + 'static,
    ) -> io::Result<()> {
        // Of this thread's mounts, which are also those of the one it starts.
        let table = File::open("/proc/thread-self/mountinfo")?;
        let over = self.clone();
        std::thread::Builder::new()
            .name("mounts".into())
            .spawn(move || {
                while let Some(found) = over.check() {
                    match found {
                        Ok(found) if found == Mended::default() => {}
                        Ok(found) => tell(Ok(found)),
                        Err(why) => return tell(Err(failed(&over.dir, &why))),
                    }
                    // Changes since the last look are told at once.
                    if retry_on_intr(|| poll(&mut [PollFd::new(&table, PollFlags::PRI)], None))
                        .is_err()
                    {
                        std::thread::sleep(QUIET);
                    }
                }
            })?;
        Ok(())
    }

    /// The engine takes its mounts off by itself now; gives those of the replica that others took off.
    pub fn let_go(&self) -> Vec<u64> {
        self.laid
            .lock()
            .take()
            .map_or_else(Vec::new, |laid| laid.lost)
    }

    /// Mends what is amiss; none: that is over.
    fn check(&self) -> Option<io::Result<Mended>> {
        let mut found = Mended::default();
        let mut tries = MOUNT_TRIES.into_iter();
        loop {
            let failure = {
                let mut laid = self.laid.lock();
                let laid = laid.as_mut()?;
                // Hundreds of engines hear of every mount on this machine.
                if self.end().is_ok_and(|end| laid.well == Some(end))
                    && (laid.replica.is_some() || self.is_read_only())
                {
                    return Some(Ok(found));
                }
                match self.mend(laid, &mut found) {
                    Ok(()) => return Some(Ok(found)),
                    Err(why) => why,
                }
            };
            let Some(pause) = tries.next() else {
                return Some(Err(failure));
            };
            std::thread::sleep(pause);
        }
    }

    /// Asks no engine.
    fn end(&self) -> io::Result<LookupEnd> {
        let at = statx(
            CWD,
            &self.dir,
            AtFlags::STATX_DONT_SYNC,
            StatxFlags::MNT_ID | StatxFlags::INO,
        )?;
        Ok((
            at.stx_mnt_id,
            (at.stx_dev_major, at.stx_dev_minor),
            at.stx_ino,
        ))
    }

    fn is_read_only(&self) -> bool {
        statvfs(&self.dir).is_ok_and(|found| found.f_flag.contains(StatVfsMountFlags::RDONLY))
    }

    fn mend(&self, laid: &mut Laid, found: &mut Mended) -> io::Result<()> {
        for _ in 0..STALE_MOUNTS {
            // Before the look at the table: what changes between the two is news again.
            let end = self.end()?;
            let table = mounts::list()?;
            let stack = mounts::stack(&table, &self.dir)?;
            match self.step(
                &table,
                &stack,
                laid.replica.as_ref().map(|replica| replica.device.as_str()),
            ) {
                MountStep::Nothing => {
                    laid.well = Some(end);
                    return Ok(());
                }
                MountStep::Cover { bare } => {
                    let own = mounts::place(&table, &self.dir)? == self.place;
                    found.cover |= !bare;
                    found.bare |= bare && own;
                    found.elsewhere |= bare && !own;
                    ReadOnlyCover::put(&self.dir)
                        .map_err(|failure| io::Error::other(failure.why))?;
                }
                MountStep::Replica => {
                    found.replica = true;
                    if laid.lost.len() == LOST_MOUNTS {
                        laid.lost.remove(0);
                    }
                    laid.lost.extend(laid.well.take().map(|(mount, ..)| mount));
                    laid.replica
                        .as_mut()
                        .map_or(Ok(()), |replica| replica.attach(&self.dir))?;
                }
                MountStep::TakeOff(mount) => {
                    found.bare = true;
                    mounts::detach(&self.dir, mount)?;
                }
                MountStep::Aside(mount) => {
                    let kind = stack.last().map(|top| top.kind.clone()).unwrap_or_default();
                    if let Some(place) = self.move_aside(mount)? {
                        found.aside.push((kind, place));
                    }
                }
            }
        }
        Err(io::Error::other("somebody changes its mounts all the time"))
    }

    fn step(&self, table: &[Mount], stack: &[&Mount], replica: Option<&str>) -> MountStep {
        let later: Vec<&Mount> = stack
            .iter()
            .copied()
            .skip_while(|mount| self.before.contains(&mount.id))
            .collect();
        let Some((top, beneath)) = later.split_last() else {
            return MountStep::Cover { bare: true };
        };
        let again = |mount: &Mount| {
            table.iter().any(|below| {
                below.id == mount.parent && mounts::shows_same(mount, below, &self.dir)
            })
        };
        let is_cover = |mount: &Mount| mount.read_only && again(mount);
        let is_replica = |mount: &Mount| replica == Some(&mount.device);
        if is_replica(top) {
            return MountStep::Nothing;
        }
        match later
            .iter()
            .rev()
            .take_while(|mount| is_cover(mount))
            .count()
        {
            0 => {}
            COVERS.. if replica.is_some() => return MountStep::Replica,
            COVERS.. => return MountStep::Nothing,
            _ => return MountStep::Cover { bare: false },
        }
        let itself = (&top.device, &top.root) == (&self.place.0, &self.place.1);
        match beneath
            .iter()
            .any(|mount| is_cover(mount) || is_replica(mount))
        {
            _ if again(top) => MountStep::TakeOff(top.id),
            true if itself => MountStep::TakeOff(top.id),
            false if itself => MountStep::Cover { bare: true },
            _ => MountStep::Aside(top.id),
        }
    }

    /// Gives the mount another place, with all that is mounted in it: it may hold what somebody needs. None: it is gone.
    fn move_aside(&self, mount: u64) -> io::Result<Option<PathBuf>> {
        let Some(top) = mounts::open_exactly(&self.dir, mount)? else {
            return Ok(None);
        };
        let tree = clone_of(
            &top,
            Path::new(""),
            OpenTreeFlags::AT_EMPTY_PATH | OpenTreeFlags::AT_RECURSIVE,
        )?;
        drop(top);
        let places = (1..=ASIDE_MOUNTS)
            .map(|number| PathBuf::from(format!("{}.{number}", self.aside.display())));
        let free = |place: &PathBuf| {
            // What nothing is mounted on any more.
            let _ = fs::remove_dir(place);
            fs::create_dir(place).is_ok()
        };
        let place = places.into_iter().find(free).ok_or_else(|| {
            let near = self.aside.parent().unwrap_or(&self.aside).display();
            io::Error::other(format!(
                "something else is mounted over it, and there is no room for that in {near}"
            ))
        })?;
        move_mount(
            &tree,
            "",
            CWD,
            &place,
            MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH,
        )?;
        mounts::detach(&self.dir, mount)?;
        Ok(Some(place))
    }
}

impl Replica {
    fn stock(&mut self, mount: &OwnedFd) -> io::Result<()> {
        while self.spares.len() < SPARE_MOUNTS {
            self.spares.push(clone_of(
                mount,
                Path::new(""),
                OpenTreeFlags::AT_EMPTY_PATH,
            )?);
        }
        Ok(())
    }

    fn attach(&mut self, dir: &Path) -> io::Result<()> {
        let spare = self
            .spares
            .pop()
            .ok_or_else(|| io::Error::other("it was unmounted faster than it could be put back"))?;
        if let Err(why) = move_mount(
            &spare,
            "",
            CWD,
            dir,
            MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH,
        ) {
            self.spares.push(spare);
            return Err(why.into());
        }
        // Off again already: there is another one.
        let _ = self.stock(&spare);
        Ok(())
    }
}

impl Mended {
    /// What happened, whether anything is lost, and what was done.
    pub fn words(&self, dir: &Path, primary: bool) -> String {
        let (dir, mut words) = (dir.display(), Vec::new());
        for (kind, place) in &self.aside {
            let place = place.display();
            words.push(format!(
                "Somebody mounted another file system ({kind}) over {dir}. It was moved to {place}: what was written into it meanwhile is \
                 there, and on no other node."
            ));
        }
        if self.replica {
            words.push(format!(
                "Somebody unmounted {dir} while it is replicated. It is mounted again."
            ));
        } else if self.cover || self.bare && !primary {
            words.push(format!("Somebody unmounted {dir}, which only the other node may change. It is read-only again."));
        }
        if self.elsewhere {
            words
                .push("Another directory was seen there for a moment: what was written into it lies beneath, and on no other node.".into());
        }
        words.push(match (self.bare, primary) {
            (true, true) => {
                "For a moment files could be changed past the replication: they are looked for, and brought to the other node.".into()
            }
            (true, false) => "For a moment files could be changed: they are looked for, and made as they are on the other node.".into(),
            _ if self.elsewhere || !self.aside.is_empty() => "Nothing older is lost.".into(),
            _ if primary => "Nothing is lost: a file that was opened in between gave an error.".into(),
            _ => "Nothing was changed.".into(),
        });
        words.join(" ")
    }
}

fn failed(dir: &Path, why: &io::Error) -> Failure {
    let what = format!("cannot keep {} mounted", dir.display());
    let cure = format!(
        "look at it with: findmnt {}; a kernel of 5.12 or newer and CAP_SYS_ADMIN are needed",
        dir.display()
    );
    Failure::new(FailureKind::Failed, what, why.to_string(), cure)
}

// The read-only cover: while this node is secondary, others can read the directory and not
// change it; the engine works on its private tree beneath.
//
// The cover is a mount, so it outlives the engine: a secondary that was killed stays covered
// until the next start takes the cover off (`stale`).

/// A directory mounted read-only over itself.
#[derive(Debug)]
pub struct ReadOnlyCover {
    dir: PathBuf,
    id: u64,
}

impl ReadOnlyCover {
    /// Covers `dir`. There is no moment at which the cover can be written to: it is made
    /// read-only before it is attached.
    ///
    /// # Errors
    /// `dir` is missing, the kernel is older than 5.12, or CAP_SYS_ADMIN is lacking.
    pub fn put(dir: &Path) -> Result<ReadOnlyCover, Failure> {
        let attempt = || -> io::Result<ReadOnlyCover> {
            let dir = std::fs::canonicalize(dir)?;
            let cover = clone_mount(&dir)?;
            mount_attributes(
                cover.as_fd(),
                MountAttributes {
                    read_only: true,
                    private: true,
                },
            )?;
            move_mount(
                &cover,
                "",
                CWD,
                &dir,
                MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH,
            )?;
            let id = mounts::id_of(&dir)?;
            Ok(ReadOnlyCover { dir, id })
        };
        attempt().map_err(|error| {
            let what = format!("cannot cover {} read-only", dir.display());
            let cure = "a kernel of 5.12 or newer and CAP_SYS_ADMIN are needed";
            Failure::new(FailureKind::Failed, what, error.to_string(), cure)
        })
    }

    /// Takes all covers off `dir`, and nothing else. Processes that still read through them are returned.
    pub fn remove_all(dir: &Path) -> Result<Vec<Holder>, Failure> {
        let mut readers = Vec::new();
        while let Some(id) = mount::cover_on(dir)? {
            readers.extend(
                ReadOnlyCover {
                    dir: dir.to_owned(),
                    id,
                }
                .remove()?,
            );
        }
        Ok(readers)
    }

    /// Takes the cover off. Processes that still read through it keep their files; they are
    /// returned, and new look-ups see the directory itself.
    pub fn remove(self) -> Result<Vec<Holder>, Failure> {
        if mounts::id_of(&self.dir).ok() != Some(self.id) {
            return Err(self.failure("another mount lies on it, or it is gone"));
        }
        match unmount(&self.dir, UnmountFlags::NOFOLLOW) {
            Ok(()) => Ok(Vec::new()),
            Err(rustix::io::Errno::BUSY) => {
                let readers = holders(&self.dir);
                // That took a while, and the cover may be gone meanwhile.
                mounts::detach(&self.dir, self.id)
                    .map_err(|error| self.failure(&error.to_string()))?;
                Ok(readers)
            }
            Err(error) => Err(self.failure(&error.to_string())),
        }
    }

    fn failure(&self, why: &str) -> Failure {
        let what = format!("cannot take the read-only cover off {}", self.dir.display());
        Failure::new(
            FailureKind::Failed,
            what,
            why,
            format!("look at it with: findmnt {}", self.dir.display()),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::holders::HeldBy;
    use crate::node::private::PrivateTree;
    use crate::sys::{in_private_mounts, silent_engine};
    use rustix::fs::{Mode, OFlags, openat};
    use rustix::mount::{MountFlags, UnmountFlags, mount, mount_bind, unmount};
    use std::fs;
    use std::process::Command;
    use std::sync::mpsc;

    fn off(dir: &Path) {
        unmount(dir, UnmountFlags::DETACH).unwrap();
    }

    fn is_refused(dir: &Path) -> bool {
        fs::write(dir.join("new"), "x")
            .is_err_and(|why| why.kind() == io::ErrorKind::ReadOnlyFilesystem)
    }

    /// In a namespace of its own: a directory with a file, covered.
    fn covered(test: impl Fn(&Path, &Over) + Send + Sync) {
        let temp = tempfile::tempdir().unwrap();
        in_private_mounts(|| {
            let dir = fs::canonicalize(temp.path()).unwrap().join("data");
            fs::create_dir(&dir).unwrap();
            fs::write(dir.join("file"), "ours").unwrap();
            let over = Over::lay(&dir, temp.path().join("run.aside")).unwrap();
            assert!(is_refused(&dir));
            test(&dir, &over);
        });
    }

    /// The cover was gone, nobody noticed, and the secondary could be changed.
    #[test]
    fn one_unmount_lays_nothing_bare_and_all_is_put_back() {
        covered(|dir, over| {
            for _ in 0..3 {
                off(dir);
                assert!(is_refused(dir));
                assert_eq!(
                    over.check().unwrap().unwrap(),
                    Mended {
                        cover: true,
                        ..Mended::default()
                    }
                );
            }
            off(dir);
            off(dir);
            assert!(!is_refused(dir));
            let found = over.check().unwrap().unwrap();
            assert!(found.bare && is_refused(dir), "{found:?}");
            assert_eq!(over.check().unwrap().unwrap(), Mended::default());
            over.let_go();
            assert!(over.check().is_none());
            assert_eq!(ReadOnlyCover::remove_all(dir).unwrap(), []);
            assert!(!is_refused(dir));
        });
    }

    /// After `umount -l` whatever was opened by its path lay in the bare directory, and was replicated by nobody.
    #[test]
    fn the_replica_is_put_back_as_often_as_it_is_taken_off() {
        covered(|dir, over| {
            let engine = silent_engine(dir);
            let device = mounts::replica_on(dir).unwrap();
            over.keep_replica(&device).unwrap();
            for _ in 0..5 {
                off(dir);
                assert!(is_refused(dir));
                assert_eq!(
                    over.check().unwrap().unwrap(),
                    Mended {
                        replica: true,
                        ..Mended::default()
                    }
                );
                assert_eq!(mounts::replica_on(dir).as_ref(), Some(&device));
            }
            // Nothing of ours keeps the engine's last mount.
            assert_eq!(over.let_go().len(), 5);
            unmount(dir, UnmountFlags::empty()).unwrap();
            drop(engine);
            ReadOnlyCover::remove_all(dir).unwrap();
            assert!(!is_refused(dir));
        });
    }

    #[test]
    fn what_others_mount_over_it_is_kept_elsewhere() {
        covered(|dir, over| {
            mount("none", dir, "tmpfs", MountFlags::empty(), None).unwrap();
            fs::write(dir.join("theirs"), "x").unwrap();
            let found = over.check().unwrap().unwrap();
            let [(kind, place)] = &found.aside[..] else {
                panic!("{found:?}")
            };
            assert_eq!(
                (kind.as_str(), fs::read(place.join("theirs")).unwrap()),
                ("tmpfs", b"x".to_vec())
            );
            assert!(is_refused(dir) && dir.join("file").exists());
            assert!(
                found
                    .words(dir, false)
                    .contains("meanwhile is there, and on no other node")
            );
        });
    }

    #[test]
    fn a_cover_that_was_made_writable_is_one_no_more() {
        covered(|dir, over| {
            rustix::mount::mount_remount(dir, MountFlags::BIND, "").unwrap();
            assert!(!is_refused(dir));
            assert!(over.check().unwrap().unwrap().bare && is_refused(dir));
        });
    }

    #[test]
    fn what_lay_there_before_stays() {
        let temp = tempfile::tempdir().unwrap();
        in_private_mounts(|| {
            let dir = fs::canonicalize(temp.path()).unwrap();
            mount("none", &dir, "tmpfs", MountFlags::empty(), None).unwrap();
            mount_bind(&dir, &dir).unwrap();
            fs::write(dir.join("file"), "ours").unwrap();
            let over = Over::lay(&dir, dir.join("aside")).unwrap();
            let (told, heard) = mpsc::channel();
            let over = Arc::new(over);
            over.watch(move |found| told.send(found.unwrap()).unwrap())
                .unwrap();
            off(&dir);
            assert!(heard.recv().unwrap().cover);
            over.let_go();
            ReadOnlyCover::remove_all(&dir).unwrap();
            assert_eq!(fs::read(dir.join("file")).unwrap(), b"ours");
            fs::write(dir.join("new"), "x").unwrap();
        });
    }

    #[test]
    fn others_read_and_do_not_write_and_the_engine_does() {
        let temp = tempfile::tempdir().unwrap();
        in_private_mounts(|| {
            fs::write(temp.path().join("old"), "x").unwrap();
            let tree = PrivateTree::open(temp.path()).unwrap();
            let cover = ReadOnlyCover::put(temp.path()).unwrap();
            let refused = fs::write(temp.path().join("new"), "").unwrap_err();
            assert_eq!(refused.kind(), io::ErrorKind::ReadOnlyFilesystem);
            openat(
                &tree,
                "mine",
                OFlags::CREATE | OFlags::WRONLY,
                Mode::from_raw_mode(0o600),
            )
            .unwrap();
            assert!(temp.path().join("mine").exists());
            assert_eq!(fs::read(temp.path().join("old")).unwrap(), b"x");
            assert_eq!(cover.remove().unwrap(), []);
            fs::write(temp.path().join("new"), "").unwrap();
        });
    }

    #[test]
    fn readers_are_named_and_do_not_keep_it() {
        let temp = tempfile::tempdir().unwrap();
        in_private_mounts(|| {
            let cover = ReadOnlyCover::put(temp.path()).unwrap();
            let mut reader = Command::new("cat")
                .current_dir(temp.path())
                .stdin(std::process::Stdio::piped())
                .spawn()
                .unwrap();
            let readers = cover.remove();
            reader.kill().unwrap();
            reader.wait().unwrap();
            let readers = readers.unwrap();
            assert_eq!(readers.len(), 1);
            assert_eq!(
                readers[0].how,
                HeldBy::WorkingDirectory(fs::canonicalize(temp.path()).unwrap())
            );
            fs::write(temp.path().join("new"), "").unwrap();
        });
    }

    /// Two took the same cover off, and the second one the disk beneath it: the replica was missing from then on.
    #[test]
    fn who_comes_second_takes_nothing_off() {
        let temp = tempfile::tempdir().unwrap();
        in_private_mounts(|| {
            rustix::mount::mount(
                "none",
                temp.path(),
                "tmpfs",
                rustix::mount::MountFlags::empty(),
                None,
            )
            .unwrap();
            fs::write(temp.path().join("data"), "x").unwrap();
            let cover = ReadOnlyCover::put(temp.path()).unwrap();
            for _ in 0..2 {
                mounts::detach(&cover.dir, cover.id).unwrap();
                assert_eq!(fs::read(temp.path().join("data")).unwrap(), b"x");
            }
            fs::write(temp.path().join("data"), "open").unwrap();
        });
    }

    #[test]
    fn somebody_elses_mount_on_top_is_left_alone() {
        let temp = tempfile::tempdir().unwrap();
        in_private_mounts(|| {
            let cover = ReadOnlyCover::put(temp.path()).unwrap();
            rustix::mount::mount(
                "none",
                temp.path(),
                "tmpfs",
                rustix::mount::MountFlags::empty(),
                None,
            )
            .unwrap();
            assert!(cover.remove().is_err());
            fs::write(temp.path().join("theirs"), "").unwrap();
        });
    }
}
