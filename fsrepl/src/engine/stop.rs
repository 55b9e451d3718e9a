//! The events that stop an engine: a signal or a fatal error.

use crate::wakeup::receive_without_spinning;
use crossbeam::channel::{Receiver, RecvTimeoutError, Sender, bounded};
use fsrepl_types::report::Failure;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use std::cell::Cell;
use std::io;
use std::time::{Duration, Instant};

/// The reason why the engine must stop.
#[derive(Debug)]
pub enum StopReason {
    /// A termination signal was received.
    Terminate,
    /// An unrecoverable error occurred.
    Fatal(Failure),
}

/// Receives the requests to stop the engine.
pub struct StopSignal {
    receiver: Receiver<StopReason>,
    sender: Sender<StopReason>,
    /// True once a further signal has arrived during the shutdown.
    is_forced: Cell<bool>,
}

impl StopSignal {
    /// Installs handlers so that SIGTERM, SIGINT and SIGHUP shut the engine down cleanly instead of
    /// killing it.
    pub fn install_handlers() -> io::Result<StopSignal> {
        let (sender, receiver) = bounded(16);
        let mut signals = Signals::new([SIGTERM, SIGINT, SIGHUP])?;
        let forward = sender.clone();
        std::thread::Builder::new()
            .name("signals".into())
            .spawn(move || {
                for _ in signals.forever() {
                    // If the channel is full, a shutdown is already pending.
                    let _ = forward.try_send(StopReason::Terminate);
                }
            })?;
        Ok(StopSignal {
            receiver,
            sender,
            is_forced: Cell::new(false),
        })
    }

    /// Returns a sender with which other threads report fatal errors.
    pub fn sender(&self) -> Sender<StopReason> {
        self.sender.clone()
    }

    /// During the shutdown, waits up to `timeout` for a further signal. Returns true if one has
    /// arrived, now or earlier, so that one signal forces the unmount of all directories.
    pub fn wait_for_force_stop_signal(&self, timeout: Duration) -> bool {
        if !self.is_forced.get() && matches!(self.wait(timeout), Some(StopReason::Terminate)) {
            self.is_forced.set(true);
        }
        self.is_forced.get()
    }

    /// Has the effect of a further signal during the shutdown.
    pub fn force_stop(&self) {
        self.is_forced.set(true);
    }

    /// Waits up to `timeout` for a stop request. Returns `None` if there is none.
    pub fn wait(&self, timeout: Duration) -> Option<StopReason> {
        match receive_without_spinning(&self.receiver, Instant::now() + timeout) {
            Ok(reason) => Some(reason),
            Err(RecvTimeoutError::Timeout) => None,
            Err(RecvTimeoutError::Disconnected) => Some(StopReason::Terminate),
        }
    }
}
