//! Checks that at most one host has the virtual address, by polling the kernel state of both hosts.
//! It shares no code with the product and relies only on the kernel.

use std::fs;
use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Interval between samples.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(2);

struct Shared {
    address: Ipv4Addr,
    /// The init PIDs of the monitored hosts; `None` for a host that is powered off or excluded.
    hosts: Mutex<[Option<i32>; 2]>,
    stop: AtomicBool,
    observations: Mutex<VipObservations>,
}

/// The observations of a monitor.
#[derive(Clone, Debug, Default)]
pub struct VipObservations {
    /// The number of samples taken.
    pub samples: u64,
    /// The times, relative to the start, at which both hosts had the address.
    pub overlaps: Vec<Duration>,
}

/// A running monitor.
pub struct VipMonitor {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

/// Returns true if the host whose init process is `init_pid` has the address.
pub fn has_address(init_pid: i32, address: Ipv4Addr) -> bool {
    let Ok(table) = fs::read_to_string(format!("/proc/{init_pid}/net/fib_trie")) else {
        return false;
    };
    let name = format!("|-- {address}");
    let mut lines = table.lines();
    while let Some(line) = lines.next() {
        if line.trim_end().ends_with(&name)
            && lines.next().is_some_and(|next| next.contains("host LOCAL"))
        {
            return true;
        }
    }
    false
}

impl VipMonitor {
    /// Starts monitoring the hosts with these init PIDs.
    pub fn start(address: Ipv4Addr, hosts: [i32; 2]) -> VipMonitor {
        let shared = Arc::new(Shared {
            address,
            hosts: Mutex::new(hosts.map(Some)),
            stop: AtomicBool::new(false),
            observations: Mutex::default(),
        });
        let thread_shared = shared.clone();
        let thread = std::thread::spawn(move || poll_hosts_for_vip(&thread_shared));
        VipMonitor {
            shared,
            thread: Some(thread),
        }
    }

    /// Excludes host `index` until `include_host` is called, because it is powered off or unable to
    /// remove its address.
    pub fn exclude_host(&self, index: usize) {
        self.shared.hosts.lock().expect("lock is not poisoned")[index] = None;
    }

    /// Monitors host `index` again, with the given init PID.
    pub fn include_host(&self, index: usize, init_pid: i32) {
        self.shared.hosts.lock().expect("lock is not poisoned")[index] = Some(init_pid);
    }

    /// Returns the number of samples so far.
    pub fn sample_count(&self) -> u64 {
        self.shared
            .observations
            .lock()
            .expect("lock is not poisoned")
            .samples
    }

    /// Returns true if both hosts have had the address at the same time.
    pub fn has_seen_vip_on_both_hosts(&self) -> bool {
        !self
            .shared
            .observations
            .lock()
            .expect("lock is not poisoned")
            .overlaps
            .is_empty()
    }

    /// Stops monitoring and returns the observations.
    pub fn stop(mut self) -> VipObservations {
        self.join_thread();
        self.shared
            .observations
            .lock()
            .expect("lock is not poisoned")
            .clone()
    }

    fn join_thread(&mut self) {
        self.shared.stop.store(true, Ordering::SeqCst);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

impl Drop for VipMonitor {
    fn drop(&mut self) {
        self.join_thread();
    }
}

impl VipObservations {
    /// Asserts that the address was never on both hosts at the same time.
    pub fn assert_vip_never_on_both_hosts(&self) {
        assert!(
            self.overlaps.is_empty(),
            "the virtual address was on both hosts {} times in {} samples, first at {:?}",
            self.overlaps.len(),
            self.samples,
            self.overlaps[0]
        );
        assert!(self.samples > 0, "no samples were taken");
    }
}

fn poll_hosts_for_vip(shared: &Shared) {
    let start = Instant::now();
    while !shared.stop.load(Ordering::SeqCst) {
        let hosts = shared.hosts.lock().expect("lock is not poisoned");
        if let [Some(a), Some(b)] = *hosts {
            // If `a` has the address both before and after `b` is seen with it, they had it at the
            // same time.
            let both = has_address(a, shared.address)
                && has_address(b, shared.address)
                && has_address(a, shared.address);
            let mut observations = shared.observations.lock().expect("lock is not poisoned");
            observations.samples += 1;
            if both {
                observations.overlaps.push(start.elapsed());
            }
        }
        drop(hosts);
        std::thread::sleep(SAMPLE_INTERVAL);
    }
}
