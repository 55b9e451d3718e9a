//! The cluster status for long polls.

use crate::api::StatusUpdate;
use cluster::daemon::console::{DaemonHandle, reset_heartbeat_age_of_healthy_links};
use cluster_api::status;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::sync::{Notify, watch};

/// The interval between status checks while a page is open.
const FEED_INTERVAL: Duration = Duration::from_secs(1);

/// The latest status, shared by all open pages. It is rebuilt only on a change and while at least
/// one page is open.
pub struct StatusFeed {
    newest: watch::Sender<StatusUpdate>,
    wanted: Notify,
}

impl Default for StatusFeed {
    fn default() -> StatusFeed {
        // Start the status version number at the current time. A browser then cannot mistake it for
        // a number that it got from the previous daemon, or from another node at the same virtual
        // address.
        let began = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default()
            .as_micros() as u64;
        StatusFeed {
            newest: watch::Sender::new(StatusUpdate {
                number: began,
                status: None,
            }),
            wanted: Notify::new(),
        }
    }
}

impl StatusFeed {
    /// Waits for a status whose version number differs from `number`. Returns an empty update after
    /// `timeout`.
    pub async fn wait_for_update(&self, number: u64, timeout: Duration) -> StatusUpdate {
        let mut seen = self.newest.subscribe();
        self.wanted.notify_one();
        let update = seen.wait_for(|newest| newest.number != number && newest.status.is_some());
        let update = tokio::time::timeout(timeout, update)
            .await
            .ok()
            .and_then(|update| update.ok().map(|update| update.clone()));
        update.unwrap_or(StatusUpdate {
            number,
            status: None,
        })
    }

    /// Runs forever, polling the status while any page is waiting.
    pub async fn run(&self, daemon: &DaemonHandle) {
        // Keep the last status and its fingerprint even while no page is waiting. Otherwise, each
        // new long poll would receive the full status again although it has not changed.
        let (mut sources, mut last) = (None, self.newest.borrow().clone());
        loop {
            self.wanted.notified().await;
            while self.newest.receiver_count() > 0 {
                let (daemon, before) = (daemon.clone(), sources.take());
                let check = move || {
                    // Compute the fingerprint before reading the status, so that a concurrent
                    // change is found by the next check.
                    let now = Some(daemon.compute_status_fingerprint());
                    (
                        (now != before).then(|| strip_volatile_fields(daemon.cached_status())),
                        now,
                    )
                };
                let Ok((fresh, now)) = tokio::task::spawn_blocking(check).await else {
                    break;
                };
                sources = now;
                if let Some(fresh) = fresh.filter(|fresh| last.status.as_deref() != Some(fresh)) {
                    last = StatusUpdate {
                        number: last.number + 1,
                        status: Some(Arc::new(fresh)),
                    };
                }
                self.newest.send_if_modified(|newest| {
                    let before = std::mem::replace(newest, last.clone());
                    before.number != last.number || before.status.is_none()
                });
                tokio::time::sleep(FEED_INTERVAL).await;
            }
            // No page is waiting, so the status will become stale. The next page must wait for a
            // fresh one.
            self.newest.send_modify(|newest| newest.status = None);
        }
    }
}

/// Removes the fields that the page never shows and those that change continuously, so that the
/// feed reports only real changes.
fn strip_volatile_fields(mut status: status::ClusterStatus) -> status::ClusterStatus {
    reset_heartbeat_age_of_healthy_links(&mut status.nodes);
    status
        .modules
        .iter_mut()
        .flat_map(|module| &mut module.nodes)
        .for_each(|on| on.drift_digests.clear());
    status
}
