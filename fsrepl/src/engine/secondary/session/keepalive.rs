//! Monitors a session's connections from a dedicated thread that never blocks on other work.

use super::Secondary;
use crate::limits::RETRY_REPORT_DELAY;
use crate::replica::flush_monitor::FlushMonitor;
use crate::replica::keepalive::{Keepalive, PeerHealth, StallDetector};
use crate::replica::mode::describe_mtu_black_hole;
use crate::replica::secondary::Session;
use fsrepl_types::report::EngineReason;
use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

/// Starts monitoring `session`. The primary is considered lost after a silence of
/// `primary_timeout` or of this node's current timeout, whichever is longer.
pub(super) fn spawn_monitor(
    secondary: Arc<Secondary>,
    session: Arc<Session>,
    primary_timeout: Duration,
) -> io::Result<JoinHandle<()>> {
    let flushes = session.create_flush_monitors(secondary.options.session_timeout(primary_timeout));
    std::thread::Builder::new()
        .name("keepalive".into())
        .spawn(move || monitor_session(&secondary, &session, primary_timeout, flushes))
}

fn monitor_session(
    secondary: &Secondary,
    session: &Session,
    primary_timeout: Duration,
    mut flushes: Vec<FlushMonitor>,
) {
    let mut resync_reported = false;
    let start_timers = |timeout| {
        let keepalive = Keepalive::new_responder(timeout, session.elapsed());
        crate::os::sys::set_timer_slack(keepalive.timer_slack());
        let stall = || StallDetector::new(timeout);
        (keepalive, stall(), stall())
    };
    let mut timeout = secondary.options.session_timeout(primary_timeout);
    let (mut keepalive, mut ordered_stall, mut bulk_stall) = start_timers(timeout);
    loop {
        let current = secondary.options.session_timeout(primary_timeout);
        if current != timeout {
            timeout = current;
            (keepalive, ordered_stall, bulk_stall) = start_timers(timeout);
        }
        let (last_received, last_sent) = session.last_receive_and_send_times();
        let now = session.elapsed();
        let delay = flushes.iter().fold(
            keepalive.schedule_next_check(now, last_received, last_sent),
            |delay, monitor| monitor.cap_delay_to_stall_deadline(now, delay),
        );
        let delay = ordered_stall.cap_delay_to_stall_deadline(now, delay);
        if session.wait_for_end(bulk_stall.cap_delay_to_stall_deadline(now, delay)) {
            return;
        }
        if !resync_reported && session.elapsed() > RETRY_REPORT_DELAY {
            resync_reported = true;
            secondary.publish_resync_status();
        }
        let (last_received, last_sent) = session.last_receive_and_send_times();
        let now = session.elapsed();
        let health = keepalive.check_peer_health(now, last_received, last_sent);
        let grace_start = keepalive.last_resume_after_process_pause();
        // Unread operations count as received now, so a slow disk would delay a takeover until it
        // has written them all. A lost host also stops acknowledging what this node sends.
        let stalled_for = session.link().send_stats().and_then(|stats| {
            let is_pending = stats.has_unacked && session.link().has_unread_bytes();
            ordered_stall.check_for_stall(now, grace_start, is_pending, stats.bytes_acked)
        });
        match stalled_for.map_or(health, PeerHealth::Lost) {
            PeerHealth::Healthy => {}
            PeerHealth::KeepaliveDue => session.send_keepalive(),
            PeerHealth::Lost(silence) => {
                let reason = format!(
                    "the primary has been silent for {:.1} s",
                    silence.as_secs_f32()
                );
                // If only the primary's packets are lost, it has heard this node for longer. It
                // must learn of the end now, or this node may ask the arbiter first.
                if !session.is_sent_data_tcp_acked()
                    && let Err(err) = session.link().reset_on_drop()
                {
                    tracing::warn!(%err, "failed to reset the connection to the primary");
                }
                return session.close_with_reason(reason, EngineReason::PrimaryTimeout);
            }
        }
        for (monitor, directory) in flushes.iter_mut().zip(session.directories()) {
            if let Some(stalled_for) = monitor.check_for_stall(now, grace_start) {
                return session.close_after_flush_stall(format!(
                    "a flush is pending on the secondary, but its device has completed no write \
                     for {:.0} s (directory {}): check its disk",
                    stalled_for.as_secs_f32(),
                    directory.name
                ));
            }
        }
        // Skip the check if the lock is busy, because its holder may be waiting for this session to
        // end.
        let bulk = secondary
            .current
            .try_lock()
            .and_then(|current| current.as_ref()?.bulk.clone());
        let Some((bulk, stats)) =
            bulk.and_then(|bulk| bulk.send_stats().map(|stats| (bulk, stats)))
        else {
            continue;
        };
        // Report an MTU black hole only if the bulk connection has stalled while the session's
        // small packets still arrive. If those are lost too, the primary ends the session.
        if bulk_stall
            .check_for_stall(now, grace_start, stats.has_unacked, stats.bytes_acked)
            .is_none()
            || !session.is_sent_data_tcp_acked()
        {
            continue;
        }
        let (reason, _) = describe_mtu_black_hole("the primary");
        bulk.shutdown();
        if session.has_been_in_sync() {
            // While in sync, only a verify sends large responses on this connection.
            tracing::warn!(
                reason,
                "a response to the primary's query could not be delivered"
            );
        } else {
            session.report_failure_to_primary(&reason);
            return session.close();
        }
    }
}
