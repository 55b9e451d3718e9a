//! Detects a local TCP listener that has stopped accepting connections, as after a deadlock.
//!
//! A long wait in the listen queue is not enough, because the server may be busy. A listener is
//! stalled only while none of the connections that were queued at some time has left the queue.

use super::listener::{list_queued_connections, stays_queued};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// The duration of a stall after which the status no longer confirms the check.
const WARNING_DELAY: Duration = Duration::from_secs(2);
/// The least duration of a stall that counts as a failure. It is long, because a slow disk or a
/// long request also stalls a single-threaded server, and a restart would not help.
const MIN_FAILURE_DELAY: Duration = Duration::from_secs(30);

/// A period in which a listener has accepted none of its queued connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct AcceptStall {
    pub(super) duration: Duration,
    /// True if the listener has accepted the connection of an earlier probe.
    has_accepted: bool,
}

impl AcceptStall {
    /// Returns true if the stall is a failure for a probe with this timeout. An application that
    /// has never accepted a connection may still be starting, for example by socket activation.
    pub(super) fn is_failure(&self, timeout: Duration) -> bool {
        self.has_accepted && self.duration >= MIN_FAILURE_DELAY.max(timeout)
    }
}

/// The listen queue history of each listener of one check, since the application started.
#[derive(Debug, Default)]
pub struct AcceptHistory {
    listeners: Mutex<BTreeMap<SocketAddr, QueueHistory>>,
}

impl AcceptHistory {
    /// Returns the stall of the listener at `server`, if it has lasted for [`WARNING_DELAY`].
    /// `client` is the address of the probe's connection. Waits no longer than until `deadline`.
    pub(super) fn measure_stall(
        &self,
        server: SocketAddr,
        client: SocketAddr,
        deadline: Instant,
    ) -> Option<AcceptStall> {
        let observe = || {
            let queue = list_queued_connections(server, client);
            let mut listeners = self.listeners.lock();
            let history = listeners.entry(server).or_default();
            history.record_queue(queue, Instant::now())
        };
        let mut stall = observe()?;
        if let Some(remaining) = WARNING_DELAY.checked_sub(stall.duration) {
            stays_queued(server, client, deadline.min(Instant::now() + remaining));
            stall = observe()?;
        }
        (stall.duration >= WARNING_DELAY).then_some(stall)
    }

    /// Discards the observations of `server`, whose next listener may belong to a new process.
    pub(super) fn forget(&self, server: SocketAddr) {
        self.listeners.lock().remove(&server);
    }
}

#[derive(Debug, Default)]
struct QueueHistory {
    has_accepted: bool,
    /// A time, and the connections that have been queued ever since. The set is not empty.
    waiting: Option<(Instant, BTreeSet<u64>)>,
}

impl QueueHistory {
    /// Records a result of [`list_queued_connections`], and returns the current stall.
    fn record_queue(&mut self, queue: Option<BTreeSet<u64>>, now: Instant) -> Option<AcceptStall> {
        let previous = self.waiting.take();
        self.has_accepted |= queue.is_none();
        let queue = queue.filter(|queue| !queue.is_empty())?;
        let (since, waiting) = previous
            .filter(|(_, waiting)| waiting.is_subset(&queue))
            .unwrap_or((now, queue));
        self.waiting = Some((since, waiting));
        Some(AcceptStall {
            duration: now.saturating_duration_since(since),
            has_accepted: self.has_accepted,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream};

    const TIMEOUT: Duration = Duration::from_secs(3);

    /// Records each queue at its second, and returns whether the last one shows a failure. `None`
    /// stands for a probe whose connection was accepted.
    fn ends_in_failure(queues: Vec<(u64, Option<Vec<u64>>)>) -> bool {
        let (mut history, start) = (QueueHistory::default(), Instant::now());
        let mut stall = None;
        for (second, queue) in queues {
            let queue = queue.map(BTreeSet::from_iter);
            stall = history.record_queue(queue, start + Duration::from_secs(second));
        }
        stall.is_some_and(|stall| stall.is_failure(TIMEOUT))
    }

    #[test]
    fn only_a_long_stall_of_a_listener_that_has_worked_is_a_failure() {
        let stalled_until =
            |end| vec![(0, None), (5, Some(vec![1, 2])), (end, Some(vec![1, 2, 3]))];
        assert!(ends_in_failure(stalled_until(35)));
        assert!(!ends_in_failure(stalled_until(34)));
        let starting = vec![(5, Some(vec![1])), (600, Some(vec![1, 2]))];
        assert!(!ends_in_failure(starting));
        let busy = vec![(0, None), (5, Some(vec![1, 2])), (60, Some(vec![2, 3, 4]))];
        assert!(!ends_in_failure(busy));
        let unreadable = vec![(0, None), (5, Some(vec![])), (60, Some(vec![]))];
        assert!(!ends_in_failure(unreadable));
    }

    #[test]
    fn queue_shows_progress_while_the_probe_is_still_waiting() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        let streams = [(); 2].map(|()| TcpStream::connect(server).unwrap());
        let probe = streams[1].local_addr().unwrap();
        let end = Instant::now() + Duration::from_secs(30);
        // The server's side of a handshake may complete after `connect` has returned.
        let before = loop {
            match list_queued_connections(server, probe) {
                Some(queue) if queue.len() >= 2 => break queue,
                other => assert!(Instant::now() < end, "{other:?}"),
            }
            std::thread::sleep(Duration::from_millis(10));
        };
        let _first = listener.accept().unwrap();
        let after = list_queued_connections(server, probe).unwrap();
        assert!(!after.is_empty() && !before.is_subset(&after));
        let _second = listener.accept().unwrap();
        assert_eq!(list_queued_connections(server, probe), None);
    }
}
