//! Responds to the daemon's health requests while an engine is starting.
//!
//! A start reads and writes the disks for an unlimited time before the control socket is opened. A
//! second socket serves the disk probes until then. The daemon therefore measures the disks and not
//! the duration of the start, and never kills an engine that is merely slow.

use super::control::ControlServer;
use super::control::api::{AddressedRequest, Request, encode_response};
use super::control::responses::clamp_watch_timeout;
use super::disk_probe::DiskProbes;
use super::mount::private::PrivateTree;
use super::options::DirectoryOptions;
use fsrepl_types::report::{Failure, FailureKind};
use std::io;
use std::path::{Path, PathBuf};

/// Returns the directory of the sockets of starting engines. It is separate from the run directory
/// `run`, so that other clients do not take such an engine for a running one.
pub fn socket_directory(run: &Path) -> PathBuf {
    run.join("starting")
}

/// Serves health requests for the engine `name` until the result is dropped. A failure is only
/// logged, because an engine must start even if the run directory is full.
pub(super) fn serve_health_requests(
    run: &Path,
    name: &str,
    directories: &[DirectoryOptions],
    trees: &[PrivateTree],
) -> Option<ControlServer> {
    let server = start_server(run, name, directories, trees)
        .inspect_err(|err| tracing::warn!(%err, "the disks are not probed during this start"));
    crate::faults::block_while_held("engine-start");
    server.ok()
}

fn start_server(
    run: &Path,
    name: &str,
    directories: &[DirectoryOptions],
    trees: &[PrivateTree],
) -> io::Result<ControlServer> {
    let roots = trees.iter().map(PrivateTree::duplicate_root_fd);
    let roots = roots.collect::<io::Result<Vec<_>>>()?;
    let paths = directories.iter().map(|directory| directory.path.as_path());
    let probes = DiskProbes::for_roots(paths.zip(&roots))?;
    let handle = move |addressed: AddressedRequest| match addressed.request {
        Request::Health { delay_ms } => {
            encode_response(probes.measure_after(clamp_watch_timeout(delay_ms)))
        }
        _ => Err(Failure::new(
            FailureKind::Refused,
            "the replication engine cannot accept the command",
            "it is starting",
            "try again",
        )),
    };
    ControlServer::start(&socket_directory(run), name, handle).map_err(io::Error::other)
}
