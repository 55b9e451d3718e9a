//! The ledger workload: threads that modify registers until they are stopped or an operation fails.

use super::state::{BODY_SIZE, RECORD_SIZE, encode_version, path_of_write_target};
use super::{NAMES, Op, Register, SLOT, SLOTS};
use crate::rng::Rng;
use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// The operations on each register, oldest first.
pub type OpHistory = BTreeMap<Register, Vec<Op>>;

/// Receives every operation before it is issued and after it is acknowledged, so that the history
/// can be kept outside the machine that runs the workload.
pub trait OpObserver: Send + Sync {
    /// Called before `version` of `register` is written.
    fn on_issued(&self, register: Register, version: u64, removes: bool);
    /// Called after the write was acknowledged. `flushed` is true if an fsync also completed.
    fn on_acknowledged(&self, register: Register, version: u64, flushed: bool);
}

/// A running ledger workload.
pub struct Workload {
    /// Number of threads.
    pub threads: usize,
    shared: Arc<Shared>,
    workers: Vec<JoinHandle<io::Error>>,
}

struct Shared {
    logical_clock: AtomicU64,
    stop: AtomicBool,
    history: Mutex<OpHistory>,
    acknowledged: (Mutex<u64>, Condvar),
    /// On average, one in this many operations is flushed.
    sync_one_in: Option<u64>,
    observer: Option<Box<dyn OpObserver>>,
}

impl Workload {
    /// Starts `threads` threads in the tree at `root`. With `fsync`, some operations are flushed.
    pub fn start(root: &Path, threads: usize, seed: u64, fsync: bool) -> Workload {
        Workload::spawn_workers(root, threads, seed, fsync.then_some(16), None)
    }

    /// Like [`Workload::start`], but reports to `observer` and flushes one operation in four.
    pub fn start_with_observer(
        root: &Path,
        threads: usize,
        seed: u64,
        observer: Box<dyn OpObserver>,
    ) -> Workload {
        Workload::spawn_workers(root, threads, seed, Some(4), Some(observer))
    }

    fn spawn_workers(
        root: &Path,
        threads: usize,
        seed: u64,
        sync_one_in: Option<u64>,
        observer: Option<Box<dyn OpObserver>>,
    ) -> Workload {
        let shared = Arc::new(Shared {
            logical_clock: AtomicU64::new(1),
            stop: AtomicBool::new(false),
            history: Mutex::default(),
            acknowledged: Default::default(),
            sync_one_in,
            observer,
        });
        let spawn = |thread_number: usize| {
            let mut worker = Worker {
                thread_number,
                root: root.to_owned(),
                shared: shared.clone(),
                rng: Rng::new(seed ^ (thread_number as u64) << 32),
            };
            std::thread::spawn(move || worker.run())
        };
        Workload {
            threads,
            workers: (0..threads).map(spawn).collect(),
            shared,
        }
    }

    /// Waits until `n` operations have been acknowledged since the start.
    pub fn wait_acknowledged(&self, n: u64, limit: Duration) {
        let (lock, changed) = &self.shared.acknowledged;
        let deadline = Instant::now() + limit;
        let mut count = lock.lock().expect("lock is not poisoned");
        while *count < n {
            let remaining = deadline.saturating_duration_since(Instant::now());
            assert!(
                !remaining.is_zero(),
                "only {count} of {n} operations were acknowledged within {limit:?}"
            );
            count = changed
                .wait_timeout(count, remaining)
                .expect("lock is not poisoned")
                .0;
        }
    }

    /// Returns the number of operations acknowledged so far.
    pub fn acknowledged_count(&self) -> u64 {
        *self
            .shared
            .acknowledged
            .0
            .lock()
            .expect("lock is not poisoned")
    }

    /// Returns the operations recorded so far. Call this after reading the tree, so that the result
    /// includes every version that was read.
    pub fn history(&self) -> OpHistory {
        self.shared
            .history
            .lock()
            .expect("lock is not poisoned")
            .clone()
    }

    /// Stops all threads and asserts that none encountered an error.
    pub fn stop(self) -> OpHistory {
        self.shared.stop.store(true, Ordering::Relaxed);
        self.join_workers(|error| {
            assert_eq!(
                error.kind(),
                io::ErrorKind::Interrupted,
                "the workload failed: {error}"
            )
        })
    }

    /// Stops all threads and ignores their errors, which are expected because the mount has gone.
    pub fn stop_after_crash(self) -> OpHistory {
        self.shared.stop.store(true, Ordering::Relaxed);
        self.join_workers(|_| {})
    }

    fn join_workers(self, check_error: impl Fn(&io::Error)) -> OpHistory {
        for worker in self.workers {
            check_error(&worker.join().expect("ledger thread did not panic"));
        }
        std::mem::take(&mut *self.shared.history.lock().expect("lock is not poisoned"))
    }
}

struct Worker {
    thread_number: usize,
    root: PathBuf,
    shared: Arc<Shared>,
    rng: Rng,
}

impl Worker {
    /// Runs until the workload is stopped (`Interrupted`) or an operation fails.
    fn run(&mut self) -> io::Error {
        match self.run_until_error() {
            Ok(never) => match never {},
            Err(err) => err,
        }
    }

    fn run_until_error(&mut self) -> io::Result<std::convert::Infallible> {
        let open = |register| {
            OpenOptions::new()
                .create(true)
                .truncate(false)
                .write(true)
                .open(path_of_write_target(&self.root, register))
        };
        let slots = open(Register::Slot(self.thread_number, 0))?;
        let log = OpenOptions::new()
            .create(true)
            .append(true)
            .open(path_of_write_target(
                &self.root,
                Register::Log(self.thread_number),
            ))?;
        if self.shared.sync_one_in.is_some() {
            File::open(&self.root)?.sync_all()?;
        }
        loop {
            if self.shared.stop.load(Ordering::Relaxed) {
                return Err(io::ErrorKind::Interrupted.into());
            }
            match self.rng.random_below(8) {
                0..=3 => self.overwrite_random_block_in_place(&slots)?,
                4 | 5 => self.append_to_log(&log)?,
                _ => self.replace_or_remove_file_atomically()?,
            }
        }
    }

    fn should_sync(&mut self) -> bool {
        self.shared.sync_one_in.is_some_and(|n| self.rng.one_in(n))
    }

    fn overwrite_random_block_in_place(&mut self, slots: &File) -> io::Result<()> {
        let slot = self.rng.random_below(SLOTS as u64) as usize;
        let register = Register::Slot(self.thread_number, slot);
        let sync = self.should_sync();
        self.run_and_record_op(register, false, |version| {
            slots.write_all_at(
                &encode_version(register, version, SLOT),
                (slot * SLOT) as u64,
            )?;
            if sync {
                slots.sync_data()?
            }
            Ok(sync)
        })
    }

    fn append_to_log(&mut self, mut log: &File) -> io::Result<()> {
        let register = Register::Log(self.thread_number);
        let sync = self.should_sync();
        self.run_and_record_op(register, false, |version| {
            log.write_all(&encode_version(register, version, RECORD_SIZE))?;
            if sync {
                log.sync_all()?
            }
            Ok(sync)
        })
    }

    fn replace_or_remove_file_atomically(&mut self) -> io::Result<()> {
        let register = Register::Name(
            self.thread_number,
            self.rng.random_below(NAMES as u64) as usize,
        );
        let name = path_of_write_target(&self.root, register);
        if self.rng.one_in(4) && name.exists() {
            return self
                .run_and_record_op(register, true, |_| fs::remove_file(&name).map(|()| false));
        }
        let temporary = name.with_extension("tmp");
        // The content is acknowledged before the rename is issued, so a reader that sees the new
        // name must see all of the content.
        let version = self.next_version(register);
        fs::write(&temporary, encode_version(register, version, BODY_SIZE))?;
        let sync = self.should_sync();
        if sync {
            File::open(&temporary)?.sync_all()?;
        }
        let root = self.root.clone();
        self.run_and_record_op(register, false, |_| {
            fs::rename(&temporary, &name)?;
            if sync {
                File::open(&root)?.sync_all()?;
            }
            Ok(sync)
        })
    }

    fn next_version(&self, register: Register) -> u64 {
        let history = self.shared.history.lock().expect("lock is not poisoned");
        history.get(&register).map_or(0, Vec::len) as u64 + 1
    }

    /// Runs `operation`, which returns whether it flushed, and records when it was issued and
    /// acknowledged.
    fn run_and_record_op(
        &self,
        register: Register,
        removes: bool,
        operation: impl FnOnce(u64) -> io::Result<bool>,
    ) -> io::Result<()> {
        let version = {
            let mut history = self.shared.history.lock().expect("lock is not poisoned");
            let ops = history.entry(register).or_default();
            let issued = self.shared.logical_clock.fetch_add(1, Ordering::SeqCst);
            ops.push(Op {
                issued,
                acknowledged: u64::MAX,
                removes,
                flushed: false,
            });
            ops.len() as u64
        };
        if let Some(observer) = &self.shared.observer {
            observer.on_issued(register, version, removes);
        }
        let flushed = operation(version)?;
        if let Some(observer) = &self.shared.observer {
            observer.on_acknowledged(register, version, flushed);
        }
        let acknowledged = self.shared.logical_clock.fetch_add(1, Ordering::SeqCst);
        let mut history = self.shared.history.lock().expect("lock is not poisoned");
        let op = &mut history.get_mut(&register).expect("recorded above")[version as usize - 1];
        (op.acknowledged, op.flushed) = (acknowledged, flushed);
        drop(history);
        *self
            .shared
            .acknowledged
            .0
            .lock()
            .expect("lock is not poisoned") += 1;
        self.shared.acknowledged.1.notify_all();
        Ok(())
    }
}
