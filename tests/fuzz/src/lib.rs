//! Fuzz targets for the parsers of network and disk input. See `README.md` in this directory.
//!
//! This library does not depend on libFuzzer. `examples/libfuzzer.rs` connects it to libFuzzer, and
//! `tests/replay.rs` runs the seeds and past crashes in the ordinary test suite.

mod allocation;
mod config;
mod control;
mod datagrams;
mod disk;
mod input;
mod replication;
mod sandbox;
mod sockets;

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Mutex, Once, PoisonError};

/// The largest single allocation that an input may cause, in bytes. Inputs are a few kilobytes
/// long, so a larger allocation means that a length field was trusted. The largest legitimate one
/// is the buffer for a record of the rollback log (8 MiB).
const ALLOCATION_LIMIT: usize = 16 << 20;

/// A parser, together with the checks of its results.
pub struct Target {
    /// The name on the command line and below `regressions/`.
    pub name: &'static str,
    /// Whether the target mounts a file system.
    pub needs_root: bool,
    /// Generates valid inputs. The parser must accept every one of them.
    pub seeds: fn() -> Vec<Vec<u8>>,
    /// Returns whether the parser accepted the input. Panics if an invariant is violated.
    parse: fn(&[u8]) -> bool,
}

/// Returns all targets.
pub fn all_targets() -> impl Iterator<Item = &'static Target> {
    [
        replication::TARGETS,
        control::TARGETS,
        datagrams::TARGETS,
        disk::TARGETS,
        config::TARGETS,
    ]
    .into_iter()
    .flatten()
}

/// Set by a panic on any thread. Such a panic could otherwise go unnoticed: the product ignores the
/// results of some threads, because in production a panic terminates the process.
static PANICKED: AtomicBool = AtomicBool::new(false);

impl Target {
    const fn new(
        name: &'static str,
        parse: fn(&[u8]) -> bool,
        seeds: fn() -> Vec<Vec<u8>>,
    ) -> Self {
        Target {
            name,
            needs_root: false,
            seeds,
            parse,
        }
    }

    const fn requiring_root(mut self) -> Self {
        self.needs_root = true;
        self
    }

    /// Runs one input and returns whether the parser accepted it.
    ///
    /// Calls are serialised, because panics and allocations are observed for the whole process.
    ///
    /// # Panics
    /// If any thread panics, an invariant is violated, or an allocation exceeds the limit.
    pub fn run_input(&self, input: &[u8]) -> bool {
        static EXCLUSIVE: Mutex<()> = Mutex::new(());
        static HOOK: Once = Once::new();
        let _exclusive = EXCLUSIVE.lock().unwrap_or_else(PoisonError::into_inner);
        HOOK.call_once(|| {
            let print = std::panic::take_hook();
            std::panic::set_hook(Box::new(move |panic| {
                if !fsrepl::panics::are_thread_panics_nonfatal() {
                    PANICKED.store(true, SeqCst);
                    print(panic);
                }
            }));
        });
        PANICKED.store(false, SeqCst);
        allocation::take_largest_allocation_size();
        let accepted = (self.parse)(input);
        let largest = allocation::take_largest_allocation_size();
        assert!(!PANICKED.load(SeqCst), "a background thread panicked");
        assert!(
            largest <= ALLOCATION_LIMIT,
            "an input of {} bytes caused an allocation of {largest} bytes",
            input.len()
        );
        accepted
    }
}
