//! The helper process that owns the loop device and the mount of one volume.
//!
//! The engine runs its own executable as `understudy volume-helper` and writes a [`VolumeSpec`] to
//! its standard input. The helper prints an empty line once it serves its control socket, or else
//! the error. When standard input is closed, it releases the volume and exits.

use super::active::{ActiveVolume, HiddenVolume};
use super::image;
use super::protocol::{COMMAND, HelperRequest, VolumeSpec};
use crate::engine::control::ControlServer;
use crate::engine::control::api::encode_response;
use crate::engine::mount::volume_users::HELPER_PROCESS_NAME;
use crate::limits::{LOOP_DETACH_POLL_INTERVAL, VOLUME_HELPER_EXIT_TIMEOUT};
use crate::os::helper_command::ignore_stop_signals;
use crate::os::process::signal_group;
use fsrepl_types::report::{Failure, FailureKind};
use parking_lot::{Mutex, RecursiveRwLock};
use rustix::process::Signal;
use serde_json::Value;
use std::io::{self, Write};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Instant;

/// Runs the helper if this process was started as one, and returns `None` otherwise. A program that
/// runs a primary must call this at the start of `main`.
pub fn run_if_requested() -> Option<ExitCode> {
    std::env::args_os().nth(1).filter(|name| name == COMMAND)?;
    Some(match serve_engine() {
        Ok(()) => ExitCode::SUCCESS,
        Err(err) => {
            let _ = writeln!(io::stdout(), "{err}");
            ExitCode::FAILURE
        }
    })
}

struct VolumeServer {
    spec: VolumeSpec,
    hidden: Mutex<Option<HiddenVolume>>,
    active: RecursiveRwLock<Option<ActiveVolume>>,
}

fn serve_engine() -> io::Result<()> {
    // The process name would otherwise be `exe`, from `/proc/self/exe`.
    let _ = rustix::thread::set_name(HELPER_PROCESS_NAME);
    ignore_stop_signals()?;
    let mut line = String::new();
    io::stdin().read_line(&mut line)?;
    let server = Arc::new(VolumeServer {
        spec: serde_json::from_str(&line)?,
        hidden: Mutex::default(),
        active: RecursiveRwLock::default(),
    });
    let control = listen(&server).map_err(|failure| io::Error::other(failure.without_hint()))?;
    writeln!(io::stdout())?;
    let _ = io::copy(&mut io::stdin(), &mut io::sink());
    server.release_after_engine_exit();
    drop(control);
    // The group also contains any tool that is still running, such as mkfs.
    signal_group(std::process::id(), Signal::KILL)
}

/// Opens the control socket as soon as the helper of the previous engine has released it.
fn listen(server: &Arc<VolumeServer>) -> Result<ControlServer, Failure> {
    let (spec, deadline) = (&server.spec, Instant::now() + VOLUME_HELPER_EXIT_TIMEOUT);
    loop {
        let server = server.clone();
        let handler = move |request| server.handle_request(request);
        match ControlServer::start(&spec.socket_directory, &spec.socket_name, handler) {
            Err(failure) if failure.kind == FailureKind::Refused && Instant::now() < deadline => {
                std::thread::sleep(LOOP_DETACH_POLL_INTERVAL);
            }
            result => return result,
        }
    }
}

impl VolumeServer {
    fn handle_request(&self, request: HelperRequest) -> Result<Value, Failure> {
        match request {
            HelperRequest::Create {} => image::create(&self.spec).and_then(encode_response),
            HelperRequest::Attach {} => {
                let volume = HiddenVolume::attach(&self.spec)?;
                *self.hidden.lock() = Some(volume);
                encode_response(())
            }
            HelperRequest::Activate {} => {
                let hidden = self.hidden.lock().take();
                let volume = hidden
                    .ok_or_else(|| self.spec.build_inactive_failure())?
                    .activate()?;
                encode_response(self.active.write().insert(volume).probe()?)
            }
            HelperRequest::Probe {} => encode_response(self.with_volume(ActiveVolume::probe)?),
            HelperRequest::Flush {} => self
                .with_volume(ActiveVolume::flush)
                .and_then(encode_response),
            HelperRequest::Grow(request) => {
                encode_response(self.with_volume(|volume| volume.grow(request))?)
            }
            HelperRequest::Deactivate {} => self.deactivate().and_then(encode_response),
        }
    }

    fn with_volume<T>(
        &self,
        operation: impl FnOnce(&ActiveVolume) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        match &*self.active.read() {
            Some(volume) => operation(volume),
            None => Err(self.spec.build_inactive_failure()),
        }
    }

    fn detach_hidden_volume(&self) {
        if let Some(volume) = self.hidden.lock().take() {
            volume.detach();
        }
    }

    fn deactivate(&self) -> Result<Option<String>, Failure> {
        self.detach_hidden_volume();

        // A probe holds the lock for as long as the file system is frozen.
        self.active.read().iter().for_each(ActiveVolume::thaw);
        let Some(volume) = self.active.write().take() else {
            return Ok(None);
        };
        let flushed = volume.flush_before_detach();
        volume.stop_writes();
        volume.detach();
        flushed
    }

    /// Releases a volume that is still active, which means that the engine was fenced or killed.
    fn release_after_engine_exit(&self) {
        self.detach_hidden_volume();

        if let Some(volume) = &*self.active.read() {
            volume.shut_down();
            volume.thaw();
            volume.remove_node();
            // The failed mount stays while it is in use, so that the daemon can find its users.
            if volume.is_in_use() {
                return;
            }
        }
        let exclusive = self.active.try_write_for(VOLUME_HELPER_EXIT_TIMEOUT);
        if let Some(volume) = exclusive.and_then(|mut active| active.take()) {
            volume.detach();
        }
    }
}
