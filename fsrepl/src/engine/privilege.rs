//! The privileges that an engine requires, and the settings that protect the engine and its host.
//!
//! At startup, call [`check_prerequisites`], then [`raise_fd_limit_and_protect_from_oom`] on the
//! main thread before any other thread starts, and then [`drop_cap_sys_resource`] on the threads
//! that apply the application's writes.

use crate::os::access::check_misc_device;
use fsrepl_types::report::{Failure, FailureKind};
use rustix::mm::{MlockAllFlags, mlockall};
use rustix::process::{Resource, Rlimit, configure_io_flusher_behavior, getrlimit, setrlimit};
use rustix::thread::{CapabilitySet, capabilities, set_capabilities};
use std::fs::{self, File};
use std::io::{self, Write};

/// A missing prerequisite and the hint for fixing it.
type MissingPrerequisite = (&'static str, &'static str);

const FUSE_MINOR: u32 = 229;

const CAPABILITIES: [(CapabilitySet, MissingPrerequisite); 2] = [
    (
        CapabilitySet::SYS_ADMIN,
        (
            "CAP_SYS_ADMIN is missing (needed for mounting)",
            "run as root; in a container, use --cap-add SYS_ADMIN",
        ),
    ),
    (
        CapabilitySet::DAC_READ_SEARCH,
        (
            "CAP_DAC_READ_SEARCH is missing (needed for opening files by handle)",
            "run as root; in a container, use --cap-add DAC_READ_SEARCH",
        ),
    ),
];

/// Checks all prerequisites and reports every missing one, with its hint, on one line. `needs_fuse`
/// is true for a primary.
pub fn check_prerequisites(needs_fuse: bool) -> Result<(), Failure> {
    let effective = capabilities(None).map_or(CapabilitySet::empty(), |sets| sets.effective);
    let root = rustix::process::geteuid().is_root();
    let device = if needs_fuse {
        check_misc_device("/dev/fuse", FUSE_MINOR)
    } else {
        Ok(())
    };
    evaluate_prerequisites(root, effective, device)
}

fn evaluate_prerequisites(
    root: bool,
    effective: CapabilitySet,
    device: io::Result<()>,
) -> Result<(), Failure> {
    let mut missing: Vec<MissingPrerequisite> = Vec::new();
    if !root {
        missing.push(("understudy is not running as root", "run it as root"));
    }
    missing.extend(
        CAPABILITIES
            .iter()
            .filter(|(needed, _)| !effective.contains(*needed))
            .map(|(_, message)| *message),
    );
    if let Err(error) = device {
        missing.push(match error.kind() {
            io::ErrorKind::NotFound => (
                "/dev/fuse is missing",
                "run modprobe fuse; in a container, use --device /dev/fuse",
            ),
            io::ErrorKind::PermissionDenied => (
                "access to /dev/fuse is denied",
                "in a container, use --device /dev/fuse",
            ),
            _ => ("/dev/fuse cannot be opened", "run modprobe fuse"),
        });
    }
    if missing.is_empty() {
        return Ok(());
    }
    let (reasons, mut hints): (Vec<_>, Vec<_>) = missing.into_iter().unzip();
    hints.dedup();
    Err(Failure::new(
        FailureKind::Failed,
        "cannot start replication",
        reasons.join(", "),
        hints.join("; "),
    ))
}

/// Raises the descriptor limit, ensures progress under memory pressure, and exempts this process
/// from the OOM killer.
///
/// This is best effort: a failed step is logged and replication continues. Threads that were
/// started earlier do not become I/O flushers.
pub fn raise_fd_limit_and_protect_from_oom() {
    warn_on_error("raise the open file limit", raise_descriptor_limit());
    // Otherwise an allocation could wait for writeback that in turn waits for this process.
    warn_on_error(
        "register as an I/O flusher (PR_SET_IO_FLUSHER)",
        configure_io_flusher_behavior(true).map_err(Into::into),
    );
    // Lock on fault, so that untouched memory (thread stacks, large buffers) is not paged in.
    let lock = MlockAllFlags::CURRENT | MlockAllFlags::FUTURE | MlockAllFlags::ONFAULT;
    warn_on_error(
        "lock the process's memory against swapping",
        mlockall(lock).map_err(Into::into),
    );
    warn_on_error(
        "opt out of the OOM killer",
        fs::write("/proc/self/oom_score_adj", "-1000"),
    );
}

fn warn_on_error(operation: &str, outcome: io::Result<()>) {
    if let Err(error) = outcome {
        tracing::warn!(%error, "cannot {operation}");
    }
}

/// Raises the descriptor limit to the kernel's maximum if permitted, and otherwise to the hard
/// limit.
fn raise_descriptor_limit() -> io::Result<()> {
    let set = |limit| {
        setrlimit(
            Resource::Nofile,
            Rlimit {
                current: limit,
                maximum: limit,
            },
        )
    };
    let max_open = fs::read_to_string("/proc/sys/fs/nr_open")
        .ok()
        .and_then(|text| text.trim().parse().ok());
    if max_open.is_some() && set(max_open).is_ok() {
        return Ok(());
    }
    Ok(set(getrlimit(Resource::Nofile).maximum)?)
}

/// Drops `CAP_SYS_RESOURCE` from this thread and the threads that it starts, so that quotas and
/// reserved blocks apply to their writes. Call this after [`raise_fd_limit_and_protect_from_oom`],
/// which needs the capability.
pub fn drop_cap_sys_resource() -> io::Result<()> {
    let mut sets = capabilities(None)?;
    sets.effective.remove(CapabilitySet::SYS_RESOURCE);
    sets.permitted.remove(CapabilitySet::SYS_RESOURCE);
    sets.inheritable.remove(CapabilitySet::SYS_RESOURCE);
    Ok(set_capabilities(None, sets)?)
}

/// Keeps idle CPUs out of deep sleep states, so that waking another thread is fast.
#[derive(Debug)]
pub struct LowLatency {
    /// The kernel honours the request while this file is open.
    _request: File,
}

impl LowLatency {
    /// Holds `/dev/cpu_dma_latency` at 0 until the value is dropped.
    pub fn acquire() -> io::Result<LowLatency> {
        let mut request = File::options().write(true).open("/dev/cpu_dma_latency")?;
        request.write_all(&0i32.to_ne_bytes())?;
        Ok(LowLatency { _request: request })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;

    #[test]
    fn each_missing_prerequisite_is_reported() {
        let all = CapabilitySet::SYS_ADMIN | CapabilitySet::DAC_READ_SEARCH;
        evaluate_prerequisites(true, all, Ok(())).unwrap();
        let message = |root, set, device| {
            evaluate_prerequisites(root, set, device)
                .unwrap_err()
                .to_string()
        };
        assert!(message(false, all, Ok(())).contains("root"));
        let both = message(true, CapabilitySet::empty(), Ok(()));
        assert!(
            both.contains("CAP_SYS_ADMIN") && both.contains("CAP_DAC_READ_SEARCH"),
            "{both}"
        );
        let device = message(true, all, Err(io::ErrorKind::NotFound.into()));
        assert!(
            device.contains("/dev/fuse") && device.contains("modprobe") && !device.contains('\n'),
            "{device}"
        );
    }

    #[test]
    fn this_machine_can_run_the_tests() {
        testbed::require_root();
        check_prerequisites(true).unwrap();
    }

    #[test]
    fn dropped_capability_is_inherited_only_by_threads_spawned_later() {
        let has = || {
            capabilities(None)
                .unwrap()
                .effective
                .contains(CapabilitySet::SYS_RESOURCE)
        };
        let before = has();
        let after = std::thread::spawn(move || {
            drop_cap_sys_resource().unwrap();
            (has(), std::thread::spawn(has).join().unwrap())
        });
        assert_eq!(after.join().unwrap(), (false, false));
        assert_eq!(has(), before);
    }

    /// Runs in a separate process, because the settings are process-wide and inherited.
    #[test]
    fn oom_and_limit_settings_are_applied() {
        testbed::require_root();
        const INSIDE: &str = "UNDERSTUDY_TEST_PROTECT";
        if std::env::var_os(INSIDE).is_some() {
            raise_fd_limit_and_protect_from_oom();
            if capabilities(None)
                .unwrap()
                .effective
                .contains(CapabilitySet::SYS_RESOURCE)
            {
                assert!(rustix::process::is_io_flusher().unwrap());
                assert_eq!(
                    fs::read_to_string("/proc/self/oom_score_adj")
                        .unwrap()
                        .trim(),
                    "-1000"
                );
            }
            let status = fs::read_to_string("/proc/self/status").unwrap();
            assert!(!status.contains("VmLck:\t       0 kB"), "{status}");
            let limit = getrlimit(Resource::Nofile);
            assert_eq!(limit.current, limit.maximum);
            return;
        }
        let this = std::env::current_exe().unwrap();
        let mut inside = std::process::Command::new(this);
        inside
            .args([
                "--exact",
                "node::privilege::tests::oom_and_limit_settings_are_applied",
            ])
            .env(INSIDE, "1");
        let output = inside.output().unwrap();
        assert!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stdout)
        );
    }

    #[test]
    fn cpu_dma_latency_request_succeeds() {
        testbed::require_root();
        if !Path::new("/dev/cpu_dma_latency").exists() {
            return testbed::skip("/dev/cpu_dma_latency is missing");
        }
        drop(LowLatency::acquire().unwrap());
    }
}
