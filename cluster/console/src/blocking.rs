//! Runs blocking work outside the HTTP runtime, with bounded concurrency. Each kind of request has
//! its own capacity, so that reads can never exhaust what commands need.

use crate::limits;
use crate::response::{HttpFailure, build_http_failure};
use axum::http::StatusCode;
use cluster::daemon::http;
use fsrepl_net::connection_limiter::source_prefix;
use parking_lot::Mutex;
use std::net::IpAddr;
use std::sync::{Arc, Weak};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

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
const CAPACITIES: [usize; 6] = [4, 2, 1, 4, 1, 2];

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

/// Serialises password checks, which also slows down guessing. The client with the fewest failed
/// and pending attempts goes first, and among equals the newest, so that no backlog of guesses
/// delays a user. The connection limit bounds its length.
pub struct LoginQueue {
    permit: Arc<Semaphore>,
    /// In the order of arrival. An entry lapses when its request stops waiting.
    waiting: Mutex<Vec<Weak<WaitingLogin>>>,
}

struct WaitingLogin {
    client: IpAddr,
    earlier_attempts: usize,
}

impl Default for LoginQueue {
    fn default() -> LoginQueue {
        LoginQueue {
            permit: Arc::new(Semaphore::new(1)),
            waiting: Mutex::default(),
        }
    }
}

impl LoginQueue {
    /// Waits for the turn of a client that has recently sent `failures` wrong passwords.
    pub async fn admit(&self, from: IpAddr, failures: u32) -> Option<OwnedSemaphorePermit> {
        let login = self.enqueue(source_prefix(from), failures);
        loop {
            // The semaphore is fair, so the permit reaches the preferred request within one round.
            let permit = self.permit.clone().acquire_owned().await.ok()?;
            if Arc::ptr_eq(&self.select_next()?, &login) {
                return Some(permit);
            }
        }
    }

    fn enqueue(&self, client: IpAddr, failures: u32) -> Arc<WaitingLogin> {
        let mut waiting = self.waiting.lock();
        waiting.retain(|login| login.strong_count() > 0);
        let others = waiting.iter().filter_map(Weak::upgrade);
        let pending = others.filter(|other| other.client == client).count();
        let login = Arc::new(WaitingLogin {
            client,
            earlier_attempts: failures as usize + pending,
        });
        waiting.push(Arc::downgrade(&login));
        login
    }

    fn select_next(&self) -> Option<Arc<WaitingLogin>> {
        let waiting = self.waiting.lock();
        let newest_first = waiting.iter().rev().filter_map(Weak::upgrade);
        newest_first.min_by_key(|login| login.earlier_attempts)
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
    run_when_admitted(async { permits.clone().acquire_owned().await.ok() }, work).await
}

/// Like [`run_with_permit`], with the permit that `admission` returns.
pub async fn run_when_admitted<T: Send + 'static>(
    admission: impl Future<Output = Option<OwnedSemaphorePermit>>,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, HttpFailure> {
    let permit = tokio::time::timeout(http::limits::RESPONSE_TIMEOUT, admission).await;
    let permit = permit.ok().flatten().ok_or_else(busy)?;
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
        use Workload::{Command, Lag, Logout, Metrics, Preview, Read};
        /// The status feed, the update of other nodes, the two certificate tasks and a login.
        const BACKGROUND_TASKS: usize = 5;
        let threads = CAPACITIES.iter().sum::<usize>() + BACKGROUND_TASKS;
        assert!(threads <= http::limits::BLOCKING_THREADS);

        let (runtime, pools) = (http::build_runtime().unwrap(), WorkerPools::default());
        let (release, blocked) = crossbeam::channel::bounded::<()>(0);
        for workload in [Preview, Metrics, Read, Lag, Logout] {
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
    fn newest_login_with_the_fewest_attempts_goes_first() {
        let queue = LoginQueue::default();
        let mut logins = [(1, 0), (2, 0), (2, 0), (3, 2)]
            .map(|(host, failures)| Some(queue.enqueue([10, 0, 0, host].into(), failures)));
        for index in [1, 0, 2, 3] {
            let next = queue.select_next().unwrap();
            assert!(Arc::ptr_eq(&next, &logins[index].take().unwrap()));
        }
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
