//! A stress workload in which many threads apply every kind of change to one tree concurrently, and
//! generators for its initial trees.
//!
//! Names come from a small set, so that operations collide. The outcome of each change is not
//! checked. Instead, `tree` compares the replicas afterwards.

mod act;
mod generate;

pub use act::{Actor, is_broken_mount_error};
pub use generate::{generate_tree, generate_tree_with_same_names_but_other_data};

use crate::rng::Rng;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// The dimensions of a generated tree.
#[derive(Clone, Copy, Debug)]
pub struct Shape {
    /// The number of directories in the root.
    pub outer: u64,
    /// The number of subdirectories in each top-level directory.
    pub inner: u64,
    /// The number of files in each subdirectory.
    pub files: u64,
    /// The size in bytes of the big file, which consists mostly of holes.
    pub big: u64,
    /// True if space may be allocated without being written. Whether such space is reported as data
    /// or as a hole depends on the page cache, so holes cannot be compared then.
    pub allocate: bool,
}

impl Shape {
    fn random_top_level_dir_name(&self, rng: &mut Rng) -> String {
        format!("d{}", rng.random_below(self.outer))
    }

    fn random_subdirectory_name(&self, rng: &mut Rng) -> String {
        format!("d{}", rng.random_below(self.inner))
    }

    /// Returns the path of a random directory that probably exists.
    fn random_directory(&self, rng: &mut Rng) -> PathBuf {
        let mut path = PathBuf::from(self.random_top_level_dir_name(rng));
        if !rng.one_in(4) {
            path.push(self.random_subdirectory_name(rng));
            if rng.one_in(4) {
                path.push(self.random_subdirectory_name(rng));
            }
        }
        path
    }

    /// Returns the path of a random file that probably exists.
    fn random_file(&self, rng: &mut Rng) -> PathBuf {
        self.random_directory(rng)
            .join(format!("f{}", rng.random_below(self.files)))
    }
}

/// A running stress workload.
pub struct Storm {
    stop: Arc<AtomicBool>,
    attempts: Arc<AtomicU64>,
    workers: Vec<JoinHandle<()>>,
}

impl Storm {
    /// Starts `threads` threads on the tree at `root`.
    pub fn start(root: &Path, shape: Shape, threads: usize, seed: u64) -> Storm {
        let (stop, attempts) = (
            Arc::new(AtomicBool::new(false)),
            Arc::new(AtomicU64::new(0)),
        );
        let workers = (0..threads)
            .map(|t| {
                let (stop, attempts) = (stop.clone(), attempts.clone());
                let mut actor = Actor::new(
                    root.to_owned(),
                    shape,
                    Rng::new(seed.wrapping_add(t as u64 * 7919)),
                );
                std::thread::spawn(move || {
                    while !stop.load(Ordering::Relaxed) {
                        actor.make_random_change();
                        attempts.fetch_add(1, Ordering::Relaxed);
                    }
                })
            })
            .collect();
        Storm {
            stop,
            attempts,
            workers,
        }
    }

    /// Returns the number of changes attempted so far.
    pub fn attempts(&self) -> u64 {
        self.attempts.load(Ordering::Relaxed)
    }

    /// Waits until `n` changes have been attempted.
    pub fn wait_for_attempted_changes(&self, n: u64, limit: Duration) {
        let deadline = Instant::now() + limit;
        while self.attempts() < n {
            assert!(
                Instant::now() < deadline,
                "only {} of {n} changes within {limit:?}",
                self.attempts()
            );
            assert!(
                !self.workers.iter().any(JoinHandle::is_finished),
                "a storm thread failed"
            );
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    /// Stops the threads. Panics if any of them got an error that an ordinary, unreplicated
    /// directory never returns.
    pub fn stop(self) {
        self.stop.store(true, Ordering::Relaxed);
        for worker in self.workers {
            worker.join().expect("a storm thread failed");
        }
    }
}
