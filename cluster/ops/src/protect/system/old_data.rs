//! Retires what a moved server has left on its node: its jobs, its data and its packages.

use super::record::{self, MoveRecord, Stage};
use super::tool::run_tool;
use cluster_config::jobs::set_active;
use cluster_config::lookup::{may_exist, none_if_missing};
use fsrepl::objects::trees::{list_names, open_directory, open_file_or_dir, remove_tree};
use fsrepl::os::resolved_dir::open_configured_dir;
use rustix::fd::{AsFd, OwnedFd};
use rustix::fs::{IFlags, Mode, RenameFlags};
use rustix::fs::{fstat, fsync, ioctl_getflags, ioctl_setflags, mkdirat, renameat_with};
use rustix::io::Errno;
use std::ffi::CStr;
use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::atomic::AtomicBool;

/// The subdirectory that receives the content of each old directory. Only root can enter it.
const ASIDE_NAME: &CStr = c".understudy-superseded";

/// Completes a committed move, unless that was done already. Returns what has failed.
pub fn settle_recorded_move() -> io::Result<Vec<String>> {
    let Some((Stage::Moved, mut record)) = record::find()? else {
        return Ok(Vec::new());
    };
    if record.is_settled {
        return Ok(Vec::new());
    }

    let mut failures = Vec::new();
    for job in &record.server.jobs {
        if let Err(err) = set_active(job, false) {
            failures.push(format!("{} still runs on the node: {err}", job.display()));
        }
    }
    for path in &record.server.old_data {
        if let Err(err) = set_aside(path) {
            failures.push(format!("{} is still accessible: {err}", path.display()));
        }
    }
    if let Err(err) = hold_packages(&record) {
        failures.push(format!("the packages of the old data are not held: {err}"));
    }

    // Otherwise the next boot tries again.
    if failures.is_empty() {
        record.is_settled = true;
        record.store(Stage::Moved)?;
    }
    Ok(failures)
}

/// The upgrade of such a package may migrate its data, even through the network in the system.
fn hold_packages(record: &MoveRecord) -> io::Result<()> {
    let packages = record.server.packages.iter().map(String::as_str);
    if record.server.packages.is_empty() {
        return Ok(());
    }
    run_tool("apt-mark", ["hold", "--"].into_iter().chain(packages)).map(drop)
}

/// Moves the content of the directory `path` into [`ASIDE_NAME`], and keeps everyone from creating
/// files in its place. This can be repeated.
fn set_aside(path: &Path) -> io::Result<()> {
    let Some(dir) = none_if_missing(open_configured_dir(path))? else {
        return Ok(());
    };
    set_immutable(&dir, false)?;

    match mkdirat(&dir, ASIDE_NAME, Mode::RWXU) {
        Ok(()) | Err(Errno::EXIST) => {}
        Err(errno) => return Err(errno.into()),
    }
    let aside = open_directory(&dir, ASIDE_NAME)?;
    // The directory's owner may have put one of its own there.
    if fstat(&aside)?.st_uid != rustix::process::geteuid().as_raw() {
        return Err(io::ErrorKind::AlreadyExists.into());
    }

    for name in list_names(&dir)? {
        if *name != *ASIDE_NAME {
            move_entry(&dir, &aside, &name)?;
        }
    }
    set_immutable(&dir, true)?;
    fsync(&aside)?;
    dir.sync_all()
}

fn move_entry(from: &File, to: &OwnedFd, name: &CStr) -> io::Result<()> {
    let rename = || renameat_with(from, name, to, name, RenameFlags::NOREPLACE);
    match rename() {
        Err(Errno::PERM) => {
            let entry = open_file_or_dir(from.as_fd(), name)?.ok_or(Errno::PERM)?;
            let locking = IFlags::IMMUTABLE | IFlags::APPEND;
            ioctl_setflags(&entry, ioctl_getflags(&entry)? - locking)?;
            Ok(rename()?)
        }
        result => Ok(result?),
    }
}

fn set_immutable(dir: &File, is_immutable: bool) -> io::Result<()> {
    let change = || {
        let mut flags = ioctl_getflags(dir)?;
        flags.set(IFlags::IMMUTABLE, is_immutable);
        ioctl_setflags(dir, flags)
    };
    match change() {
        // The file system has no such flag. New files would be useless, but harm nothing.
        Err(Errno::NOTTY | Errno::OPNOTSUPP) => Ok(()),
        result => Ok(result?),
    }
}

pub fn has_old_data(path: &Path) -> bool {
    may_exist(&path.join(&*ASIDE_NAME.to_string_lossy()))
}

/// Deletes the content that was set aside in `path`, which becomes writable again.
pub fn discard(path: &Path) -> io::Result<()> {
    let Some(dir) = none_if_missing(open_configured_dir(path))? else {
        return Ok(());
    };
    set_immutable(&dir, false)?;
    Ok(remove_tree(
        &dir.into(),
        ASIDE_NAME,
        &AtomicBool::new(false),
    )?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn old_files_are_kept_out_of_reach_until_they_are_discarded() {
        if !rustix::process::geteuid().is_root() {
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("orders");
        fs::write(&file, "tea").unwrap();
        set_immutable(&File::open(&file).unwrap(), true).unwrap();

        set_aside(dir.path()).unwrap();
        set_aside(dir.path()).unwrap();
        let kept = fs::read(dir.path().join(".understudy-superseded/orders"));
        let was_visible = file.exists();
        discard(dir.path()).unwrap();

        assert_eq!((kept.unwrap(), was_visible), (b"tea".to_vec(), false));
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 0);
    }
}
