//! Runs blocking work outside the HTTP runtime, with bounded concurrency. Each kind of request has
//! its own capacity, so that reads can never exhaust what commands need.

use crate::limits;
use crate::response::{HttpFailure, build_http_failure};
use axum::http::StatusCode;
use cluster::daemon::http;
use fsrepl_net::connection_limiter::source_prefix;
use parking_lot::Mutex;
use std::net::IpAddr;
use std::sync::Arc;
use tokio::sync::Semaphore;

/// A kind of blocking work.
#[derive(Clone, Copy, Debug)]
pub enum Workload {
    /// Changes a module or the users.
    Command,
    /// A dry run. The page offers a command only after it.
    Preview,
    /// A scrape. It must not wait behind slow reads, because its failure raises an alert.
    Metrics,
    /// A query or a test, which may wait for engines, disks or other hosts.
    Read,
    /// A query for the replication lag, its history or the volumes. Pages send them automatically,
    /// and an engine may hang.
    Lag,
    /// A password check. They are serialised, which also slows down guessing.
    Login,
    /// A logout, which any user may request.
    Logout,
}

impl Workload {
    /// Returns the workload of a command or of its dry run.
    pub fn for_command(is_dry_run: bool) -> Workload {
        if is_dry_run {
            Workload::Preview
        } else {
            Workload::Command
        }
    }
}

/// The number of concurrent requests of each [`Workload`], in the order of its variants.
const CAPACITIES: [usize; 7] = [4, 2, 1, 4, 1, 1, 2];

/// The permits of all workloads.
pub struct WorkerPools([Arc<Semaphore>; CAPACITIES.len()]);

impl Default for WorkerPools {
    fn default() -> WorkerPools {
        WorkerPools(CAPACITIES.map(|capacity| Arc::new(Semaphore::new(capacity))))
    }
}

impl WorkerPools {
    /// Returns the permits of `workload`.
    pub fn permits(&self, workload: Workload) -> &Arc<Semaphore> {
        &self.0[workload as usize]
    }
}

/// Limits the read requests in progress, so that they leave connections for commands. At its limit,
/// the port would close the oldest connection, which may be that of a command.
#[derive(Default)]
pub struct ReadLimiter {
    /// The client of each request.
    clients: Mutex<Vec<IpAddr>>,
}

/// Counts as one read request until it is dropped.
pub struct ReadGuard<'a> {
    limiter: &'a ReadLimiter,
    client: IpAddr,
}

impl ReadLimiter {
    /// Admits a read request, or fails with status 503.
    pub fn admit(&self, from: IpAddr) -> Result<ReadGuard<'_>, HttpFailure> {
        let (client, mut clients) = (source_prefix(from), self.clients.lock());
        let from_client = clients.iter().filter(|other| **other == client).count();
        if clients.len() >= limits::CONCURRENT_READS || from_client >= limits::READS_PER_CLIENT {
            return Err(busy());
        }
        clients.push(client);
        Ok(ReadGuard {
            limiter: self,
            client,
        })
    }
}

impl Drop for ReadGuard<'_> {
    fn drop(&mut self) {
        let mut clients = self.limiter.clients.lock();
        if let Some(index) = clients.iter().position(|other| *other == self.client) {
            clients.swap_remove(index);
        }
    }
}

fn busy() -> HttpFailure {
    build_http_failure(
        StatusCode::SERVICE_UNAVAILABLE,
        "the console is busy",
        "too many concurrent requests",
        "try again",
    )
}

/// Runs blocking work once a permit is available. Fails with status 503 if none becomes available
/// in time.
pub async fn run_with_permit<T: Send + 'static>(
    permits: &Arc<Semaphore>,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, HttpFailure> {
    let permit = tokio::time::timeout(
        http::limits::RESPONSE_TIMEOUT,
        permits.clone().acquire_owned(),
    )
    .await;
    let permit = permit.ok().and_then(Result::ok).ok_or_else(busy)?;
    let working = move || {
        let response = work();
        drop(permit);
        response
    };
    tokio::task::spawn_blocking(working)
        .await
        .map_err(|_| busy())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_runs_while_all_other_workloads_are_blocked() {
        use Workload::{Command, Lag, Login, Logout, Metrics, Preview, Read};
        /// The status feed, the update of other nodes, and the two certificate tasks.
        const BACKGROUND_TASKS: usize = 4;
        let threads = CAPACITIES.iter().sum::<usize>() + BACKGROUND_TASKS;
        assert!(threads <= http::limits::CONSOLE_THREADS);

        let (runtime, pools) = (http::build_runtime().unwrap(), WorkerPools::default());
        let (release, blocked) = crossbeam::channel::bounded::<()>(0);
        for workload in [Preview, Metrics, Read, Lag, Login, Logout] {
            let permits = pools.permits(workload);
            for _ in 0..2 * http::limits::BLOCKING_THREADS {
                let (permits, blocked) = (permits.clone(), blocked.clone());
                runtime
                    .spawn(async move { run_with_permit(&permits, move || blocked.recv()).await });
            }
            while permits.available_permits() > 0 {
                std::thread::yield_now();
            }
        }
        let command = runtime.block_on(run_with_permit(pools.permits(Command), || ()));
        drop(release);
        assert!(command.is_ok());
    }

    #[test]
    fn reads_leave_connections_for_commands() {
        let limiter = ReadLimiter::default();
        let fill = |host| {
            std::iter::from_fn(|| limiter.admit(IpAddr::from([10, 0, 0, host])).ok())
                .collect::<Vec<_>>()
        };
        let held: Vec<_> = (1..=10).map(fill).collect();
        assert!((1..limits::CONSOLE_PER_CLIENT).contains(&held[0].len()));
        assert!(held.iter().map(Vec::len).sum::<usize>() < limits::CONSOLE_CONNECTIONS);
        drop(held);
        assert_eq!(fill(1).len(), limits::READS_PER_CLIENT);
    }
}
