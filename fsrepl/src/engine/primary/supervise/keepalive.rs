//! Monitors the connections of one session from a thread that cannot be blocked. It takes no lock
//! that another thread holds while waiting for the secondary, and it does not send when the queue
//! is full.

use super::link_switch::switch_network_if_lossy;
use super::{PrimaryShared, spawn_named_thread};
use crate::io::activity::LOCAL_FLUSHES;
use crate::limits::{
    LINK_CHECK_INTERVAL, RESYNC_STALL_TIMEOUT, RETRY_REPORT_DELAY, SLOW_LOCAL_FLUSH,
};
use crate::replica::keepalive::{Keepalive, PeerHealth, StallDetector};
use crate::replica::mode::{self, Reason};
use crate::replica::stall::DiskStallDetector;
use crate::resync::ResyncWatchdog;
use crate::wakeup::read_host_clock;
use fsrepl_net::transport::{Link, TcpSendStats};
use fsrepl_types::report::{DataState, EngineReason, State};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Starts the keepalive thread for replication session `epoch`. `links` are the ordered and the
/// bulk connection. Once the resync has run for some time, `resync_reason` becomes the status text,
/// replacing the error of a previous attempt.
pub(super) fn spawn_session_monitor(
    shared: &Arc<PrimaryShared>,
    epoch: u32,
    links: [Arc<Link>; 2],
    timeout: Duration,
    resync_reason: String,
) {
    let watched = shared.clone();
    let monitor = move || {
        monitor_session(&watched, epoch, &links, timeout, resync_reason);
        // Unblock any thread that is sending a query or waiting for a response on the bulk
        // connection.
        links[1].shutdown();
    };
    if let Err(err) = spawn_named_thread("keepalive", monitor) {
        shared.primary.disconnect_peer(
            format!("failed to start the keepalive thread: {err}"),
            EngineReason::InternalError,
        );
    }
}

fn monitor_session(
    shared: &Arc<PrimaryShared>,
    epoch: u32,
    links: &[Arc<Link>; 2],
    timeout: Duration,
    resync_reason: String,
) {
    let primary = &shared.primary;
    let (started, mut resync_reason) = (Instant::now(), Some(resync_reason));
    let mut keepalive = Keepalive::new(timeout, primary.time_since_start());
    keepalive.align_to_wakeup_grid(primary.time_since_start(), read_host_clock());
    crate::os::sys::set_timer_slack(keepalive.timer_slack());
    let mut resync_watchdog = ResyncWatchdog::new(RESYNC_STALL_TIMEOUT, primary.time_since_start());
    let mut send_stalls = [StallDetector::new(timeout), StallDetector::new(timeout)];
    let mut disk_stall = DiskStallDetector::new(timeout);
    let mut congested = false;
    let mut link_checked_at = primary.time_since_start();
    let mut passed_failure_at = None;
    while primary.is_session_connected_or_lock_busy(epoch) {
        let (last_received, last_sent) = primary.last_receive_and_send_times();
        let now = primary.time_since_start();
        let delay = keepalive.schedule_next_check(now, last_received, last_sent);
        std::thread::sleep(send_stalls.iter().fold(
            disk_stall.cap_delay_to_stall_deadline(now, delay),
            |pause, detector| detector.cap_delay_to_stall_deadline(now, pause),
        ));
        // Hold the progress lock, so that the resync cannot complete and report `PRIM` (in sync)
        // before `ALONE` (degraded) is reported below.
        let running = shared.progress.lock();
        let progress = running.clone();
        if let Some(progress) = &progress
            && started.elapsed() > RETRY_REPORT_DELAY
            && let Some(resync_reason) = resync_reason.take()
        {
            let full_compare_status = progress.full_compare_status.lock().clone();
            shared.status.set(
                State::Alone,
                DataState::Uptodate,
                full_compare_status.unwrap_or(resync_reason),
                EngineReason::Resync,
            );
        }
        drop(running);
        let (last_received, last_sent) = primary.last_receive_and_send_times();
        let now = primary.time_since_start();
        match keepalive.check_peer_health(now, last_received, last_sent) {
            PeerHealth::Healthy => {}
            PeerHealth::KeepaliveDue => primary.send_keepalive(),
            PeerHealth::Lost(_) if links[0].has_unread_bytes() => {}
            PeerHealth::Lost(silence) => {
                let reason = format!(
                    "the secondary has been silent for {:.1} s",
                    silence.as_secs_f32()
                );
                primary.disconnect_peer(reason, EngineReason::PeerTimeout);
            }
        }
        if now >= link_checked_at + LINK_CHECK_INTERVAL {
            link_checked_at = now;
            switch_network_if_lossy(shared, epoch, links);
        }
        if congested != primary.is_congested() {
            congested = !congested;
            shared.status.notify_watchers();
        }
        let acknowledged = primary.last_acked_seq();
        if let Some(progress) = &progress
            && started.elapsed() > RETRY_REPORT_DELAY
        {
            let is_cleared = shared.resync_failure.lock().clear_if_passed(
                progress,
                acknowledged,
                &mut passed_failure_at,
            );
            if is_cleared {
                shared.status.notify_watchers();
            }
        }
        if let Some(progress) = &progress
            && let Some(stalled_for) = resync_watchdog.check_for_stall(now, acknowledged, progress)
        {
            let cause = progress.describe_stall_cause(acknowledged);
            primary.disconnect_peer(
                format!(
                    "the resync has made no progress for {:.0} s: {cause}",
                    stalled_for.as_secs_f32()
                ),
                EngineReason::ResyncStalled,
            );
        }
        // If nothing is received either, the timeout for a silent secondary expires at the same
        // time as the send stall, and is the better reason to report.
        let is_receiving = now.saturating_sub(last_received) < timeout / 2;
        if let Some((reason, code)) = detect_send_stall(
            shared,
            links,
            &mut send_stalls,
            (now, keepalive.last_resume_after_process_pause()),
        )
        .filter(|_| is_receiving)
        {
            primary.disconnect_peer(reason, code);
        }
        let bytes_acked = links[0].send_stats().map_or(0, |stats| stats.bytes_acked);
        // During a resync, the longer `RESYNC_STALL_TIMEOUT` applies instead, unless an application
        // request is blocked behind resync data.
        let blocks_application = primary.has_blocked_requests()
            || shared
                .directories
                .iter()
                .any(|directory| directory.objects().locks.has_waiters());
        let is_waiting = (progress.is_none() || blocks_application)
            && primary.has_ops_submitted_after(acknowledged);
        if LOCAL_FLUSHES.measure_oldest_request(Instant::now()) >= SLOW_LOCAL_FLUSH {
            disk_stall.record_slow_local_flush(now);
        }
        if let Some(stall) = disk_stall.check_for_stall(
            now,
            keepalive.last_resume_after_process_pause(),
            is_waiting,
            primary.secondary_progress(),
            bytes_acked,
        ) {
            primary.disconnect_peer(stall.to_string(), EngineReason::PeerStalled);
        }
    }
}

/// Returns the most specific known reason if sent data is not arriving on one of the connections.
fn detect_send_stall(
    shared: &PrimaryShared,
    links: &[Arc<Link>; 2],
    send_stalls: &mut [StallDetector; 2],
    (now, grace_start): (Duration, Duration),
) -> Option<Reason> {
    let [ordered, bulk] = [links[0].send_stats()?, links[1].send_stats()?];
    let mut is_stalled = |index: usize, stats: TcpSendStats| {
        send_stalls[index]
            .check_for_stall(now, grace_start, stats.has_unacked, stats.bytes_acked)
            .is_some()
    };
    let (ordered_stalled, bulk_stalled) = (is_stalled(0, ordered), is_stalled(1, bulk));
    if ordered_stalled {
        let fallback = (
            "data sent to the secondary does not arrive".to_owned(),
            EngineReason::PathStalled,
        );
        return Some(shared.primary.refine_disconnect_reason(&links[0], fallback));
    }
    // Small packets still arrive on the ordered connection, which suggests an MTU problem.
    (bulk_stalled && !ordered.has_unacked).then(|| mode::describe_mtu_black_hole("the secondary"))
}
