//! Rehearses the start of a primary, beside the running secondary.
//!
//! A running engine has the limits and privileges with which it was started, and never mounts FUSE
//! as a secondary. This code runs in a new process, which has those of the next engine.
//!
//! It reaches the data only through the read-only covers. It thus changes nothing, and a real start
//! does not count it among the users of a directory. [`super::preconditions`] covers the steps that
//! need write access.

use super::mount::guard::ReadOnlyCover;
use super::mount::{find_protective_read_only_mount_id, mountinfo, replication_failure};
use super::options::{DirectoryOptions, EngineResult};
use super::privilege;
use super::volume::rehearsal::rehearse_activation;
use crate::apply::{Exclude, ReplicatedDir};
use crate::fuse;
use crate::objects::Objects;
use crate::os::resolved_dir::ResolvedDir;
use crate::os::sys;
use fsrepl_types::report::{Failure, FailureKind};
use rustix::fd::AsFd;
use rustix::io::Errno;
use rustix::mount::MountPropagationFlags;
use std::io;
use std::path::Path;
use std::sync::Arc;

/// Rehearses the start of the engine `name`. The process must exit afterwards, because it has taken
/// on the settings of an engine.
pub fn run(name: &str, directories: &[DirectoryOptions], idmap: bool) -> EngineResult {
    privilege::check_prerequisites(true)?;
    privilege::raise_fd_limit_and_protect_from_oom();

    for directory in directories {
        if let Some(volume) = &directory.volume {
            rehearse_activation(name, &directory.name, volume)?;
        }
    }

    // This comes last, because a namespace keeps a copy of every mount until the process exits.
    for directory in directories {
        let mount_point = mountinfo::canonicalize_mount_point(&directory.path)
            .map_err(|err| replication_failure(&directory.path, err))?;
        // Otherwise a scratch layer is mounted, a promotion has begun, or the engine reports why.
        if find_protective_read_only_mount_id(&mount_point)?.is_none() {
            continue;
        }
        sys::run_in_disposable_thread(|| mount_unseen(&directory.path, idmap)).map_err(|err| {
            Failure::new(
                FailureKind::Failed,
                format!("cannot mount {}", directory.path.display()),
                err.to_string(),
                "check the daemon's capabilities, system call filter and security policy",
            )
        })?;
    }
    Ok(())
}

/// Moves this thread into a mount namespace of its own, and mounts and unmounts `path` there.
///
/// No request is sent to the mount. If this process were killed during one, it could never exit.
fn mount_unseen(path: &Path, idmap: bool) -> io::Result<()> {
    match sys::unshare_mount_namespace(MountPropagationFlags::DOWNSTREAM) {
        // In a chroot, nothing could keep the mounts from propagating to the host.
        Err(Errno::INVAL) => return Ok(()),
        result => result?,
    }

    let dir = ResolvedDir::resolve(path)?;
    ReadOnlyCover::attach(&dir)?;

    // An engine opens every file by its handle.
    let root = dir.open()?;
    let handle = sys::name_to_handle(root.as_fd(), c"")?;
    sys::open_by_handle(root.as_fd(), &handle, libc::O_PATH)?;

    let replicated_dir = ReplicatedDir::new(Objects::new(root.into())?, Exclude::default());
    let mut mounted = fuse::mount(Arc::new(replicated_dir), &dir, idmap, None, || Ok(()))?;
    Ok(mounted.unmount(true)?)
}
