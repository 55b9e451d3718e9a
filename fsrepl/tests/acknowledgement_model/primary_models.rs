//! Models of `Primary`, together with its send queue and its acknowledgement thread.

use crate::checker::{check, expect_failure};
use crate::limits::{DRAIN_POLL_INTERVAL, WRITE_BEHIND_AGE};
use crate::link::{Link, Path};
use crate::pair::{Behaviour, Pair};
use crate::replica::mode::{Ack, Mode};
use crate::sync::{Defect, advance_clock, inject};
use fsrepl_types::report::EngineReason;
use rustix::io::Errno;
use std::sync::Arc;

/// A write and an `fsync` race with each other and with their acknowledgements.
fn model_concurrent_requests(ack: Ack, behaviour: Behaviour) {
    check(2, move || {
        let pair = Pair::in_sync(ack, behaviour);
        let join_fsync = pair.spawn(|pair| pair.fsync(1));
        let write = pair.write(2);
        let fsync = join_fsync();
        assert_eq!((write.wait(), fsync.wait()), (Ok(()), Ok(())));
        assert_ne!(write.seq, fsync.seq);
        pair.shut_down();
    });
}

#[test]
fn concurrent_requests_are_sent_in_order_and_complete_after_their_acks() {
    model_concurrent_requests(Ack::Memory, Behaviour::Correct);
}

#[test]
fn fsync_waits_for_the_secondary_while_writes_are_acknowledged_early() {
    model_concurrent_requests(Ack::Fsync, Behaviour::Correct);
}

#[test]
fn model_fails_if_secondary_acknowledges_a_flush_early() {
    expect_failure("a failover could lose it", || {
        model_concurrent_requests(Ack::Memory, Behaviour::AcksFlushEarly);
    });
}

/// A second write races with the processing of the first one's acknowledgement.
fn model_dependent_writes(waits_for_reply: bool) {
    check(4, move || {
        let pair = Pair::in_sync(Ack::Memory, Behaviour::Correct);
        let first = pair.write(1);
        if waits_for_reply {
            assert_eq!(first.wait(), Ok(()));
        }
        assert_eq!(pair.write_after(2, first.seq).wait(), Ok(()));
        pair.shut_down();
    });
}

#[test]
fn write_issued_after_a_reply_is_ordered_after_it() {
    model_dependent_writes(true);
}

#[test]
fn model_fails_if_dependent_write_does_not_wait_for_reply() {
    expect_failure("is not ordered after the reply", || {
        model_dependent_writes(false);
    });
}

/// A write races with the end of the resync, before which replies do not wait for the secondary.
fn model_end_of_resync(finish: fn(&Pair)) {
    check(2, move || {
        let pair = Pair::resyncing();
        let join_write = pair.spawn(|pair| pair.write(1));
        finish(&pair);
        assert_eq!(join_write().wait(), Ok(()));
        assert!(pair.is_safe(1), "the pair is in sync but lacks a write");
        pair.shut_down();
    });
}

#[test]
fn secondary_has_every_acknowledged_write_when_resync_ends() {
    model_end_of_resync(|pair| assert_eq!(pair.finish_resync().recv(), Ok(())));
}

#[test]
fn model_fails_if_supervisor_does_not_wait_for_resync_to_end() {
    expect_failure("the pair is in sync but lacks a write", || {
        model_end_of_resync(|pair| drop(pair.finish_resync()));
    });
}

/// A write races with its acknowledgement, a timeout and the supervisor.
fn model_write_racing_with_secondary_loss(supervise: fn(&Pair)) {
    check(2, move || {
        let pair = Pair::in_sync(Ack::Memory, Behaviour::Correct);
        let join_write = pair.spawn(|pair| pair.write(1));
        pair.time_out();
        supervise(&pair);
        assert_eq!(join_write().wait(), Ok(()));
        assert_eq!(pair.primary.mode(), Mode::Alone);
        assert!(pair.losses.is_empty(), "the loss was reported twice");
    });
}

#[test]
fn request_completes_only_once_acked_or_secondary_is_marked_outdated() {
    model_write_racing_with_secondary_loss(|pair| {
        // The acknowledgement thread sees a closed connection, which is only a consequence.
        assert_eq!(pair.continue_degraded().reason, "timed out");
    });
}

#[test]
fn model_fails_if_requests_resume_before_secondary_is_marked_outdated() {
    expect_failure("a failover could lose it", || {
        model_write_racing_with_secondary_loss(|pair| {
            pair.losses.recv();
            pair.primary.complete_suspended_ops();
            pair.record_secondary_as_outdated();
        });
    });
}

/// Two writes race with the loss that the first one causes.
fn model_failed_send(supervise: fn(&Pair)) {
    check(2, move || {
        let pair = Pair::in_sync(Ack::Memory, Behaviour::Correct);
        pair.link.set_path(Path::Broken);
        let join_writes = pair.spawn(|pair| [pair.write(1), pair.write(2)]);
        supervise(&pair);
        for write in join_writes() {
            assert_eq!(write.wait(), Ok(()));
        }
    });
}

#[test]
fn failed_send_is_reported_and_suspends_the_request() {
    model_failed_send(|pair| {
        let reason = pair.continue_degraded().reason;
        assert!(reason.contains("timed out"), "{reason}");
    });
}

#[test]
fn model_fails_if_suspended_requests_are_never_resumed() {
    expect_failure("deadlock", || {
        model_failed_send(|pair| drop(pair.losses.recv()));
    });
}

/// A write races with a fence. No supervisor runs, as after a fatal error.
fn model_write_racing_with_io_fencing(fence: fn(&Pair)) {
    check(2, move || {
        let pair = Pair::in_sync(Ack::Memory, Behaviour::Correct);
        let join_write = pair.spawn(|pair| pair.write(1));
        fence(&pair);
        assert!(matches!(join_write().wait(), Ok(()) | Err(Errno::IO)));
        assert_eq!(pair.write(2).wait(), Err(Errno::IO));
    });
}

/// Regression test: a request that was in flight during the fence was suspended afterwards, and
/// never completed.
#[test]
fn no_request_hangs_after_io_is_fenced() {
    model_write_racing_with_io_fencing(|pair| {
        pair.primary.fence(Errno::IO);
        pair.time_out();
    });
}

#[test]
fn no_request_hangs_after_degraded_mode_is_refused() {
    model_write_racing_with_io_fencing(|pair| {
        pair.time_out();
        pair.losses.recv();
        pair.primary.fail_suspended_ops(Errno::IO);
    });
}

#[test]
fn model_fails_if_node_disconnects_without_failing_requests() {
    expect_failure("deadlock", || {
        model_write_racing_with_io_fencing(Pair::time_out);
    });
}

/// A thread waits for an operation, which is either acknowledged or cannot be sent.
fn model_thread_waiting_for_ack(path: Path) {
    check(3, move || {
        let pair = Pair::in_sync(Ack::Memory, Behaviour::Correct);
        pair.link.set_path(path);
        let is_applied = pair.primary.wait_applied(pair.write(1).seq);
        assert_eq!(is_applied, path == Path::Clear);
        assert_eq!(is_applied, pair.is_safe(1));
        pair.shut_down();
    });
}

#[test]
fn waiter_is_woken_by_an_ack() {
    model_thread_waiting_for_ack(Path::Clear);
}

#[test]
fn waiter_is_woken_by_the_loss_of_the_connection() {
    model_thread_waiting_for_ack(Path::Broken);
}

#[test]
fn model_fails_if_thread_waiting_for_ack_misses_a_wakeup() {
    expect_failure("deadlock", || {
        inject(Defect::NonAtomicWait);
        model_thread_waiting_for_ack(Path::Clear);
    });
}

/// A write races with the end of write-behind.
fn model_write_racing_with_write_behind_drain(drain: fn(&Pair) -> bool) {
    check(2, move || {
        let pair = Pair::in_sync(Ack::Fsync, Behaviour::Correct);
        // After a successful drain, a reply implies that the write is safe, whichever came first.
        let join_write = pair.spawn(|pair| pair.write(1));
        let is_drained = drain(&pair);
        let was_safe = pair.is_safe(1);
        let write = join_write();
        if is_drained && !was_safe {
            assert_eq!(write.wait(), Ok(()));
            assert!(pair.is_safe(1), "the drain missed an acknowledged write");
        }
        pair.shut_down();
    });
}

#[test]
fn drain_covers_every_write_that_was_acknowledged_early() {
    model_write_racing_with_write_behind_drain(|pair| {
        pair.primary.drain_write_behind(DRAIN_POLL_INTERVAL)
    });
}

#[test]
fn model_fails_if_write_behind_drain_timeout_is_ignored() {
    expect_failure("the drain missed an acknowledged write", || {
        model_write_racing_with_write_behind_drain(|pair| {
            pair.primary.drain_write_behind(DRAIN_POLL_INTERVAL);
            true
        });
    });
}

/// A write is acknowledged early while I/O is suspended, and then exceeds the age limit.
fn model_write_behind_while_suspended(after_loss: fn(&Pair)) {
    check(2, move || {
        let pair = Pair::in_sync(Ack::Fsync, Behaviour::Correct);
        pair.fsync(1);
        pair.time_out();
        assert_eq!(pair.write(2).wait(), Ok(()));
        after_loss(&pair);
        advance_clock(WRITE_BEHIND_AGE * 2);
        assert!(
            pair.write(3).is_pending(),
            "the write-behind limit was exceeded"
        );
    });
}

/// Regression test: an acknowledgement that was read after the loss of the connection removed
/// writes from the backlog that had never been sent.
#[test]
fn write_behind_limit_holds_if_ack_arrives_after_disconnect() {
    model_write_behind_while_suspended(|_| ());
}

#[test]
fn model_fails_if_write_behind_backlog_is_cleared_too_early() {
    expect_failure("the write-behind limit was exceeded", || {
        model_write_behind_while_suspended(|pair| {
            pair.record_secondary_as_outdated();
            pair.primary.complete_suspended_ops();
        });
    });
}

/// A new session starts while the previous acknowledgement thread still has a response to read.
fn model_reconnect() {
    check(2, || {
        let pair = Pair::in_sync(Ack::Memory, Behaviour::ReportsMtuStall);
        let write = pair.write(1);
        pair.time_out();
        pair.continue_degraded();
        let link = Arc::<Link>::default();
        pair.attach(2, &link, Behaviour::Correct);
        assert_eq!(write.wait(), Ok(()));
        assert_eq!(pair.primary.connected_session_epoch(), Some(2));
        assert!(pair.losses.is_empty(), "the loss was reported twice");
        let reason = (String::new(), EngineReason::PeerTimeout);
        assert_eq!(
            pair.primary.refine_disconnect_reason(&link, reason.clone()),
            reason,
            "the previous session affected this one"
        );
        pair.shut_down();
    });
}

#[test]
fn previous_session_does_not_affect_the_next() {
    model_reconnect();
}

#[test]
fn model_fails_if_previous_sessions_ack_thread_is_not_joined() {
    expect_failure("the previous session affected this one", || {
        inject(Defect::JoinDoesNotWait);
        model_reconnect();
    });
}

/// The keepalive thread runs while a writer holds the stream lock and waits for capacity.
fn model_blocked_writer(monitor: fn(&Pair)) {
    check(1, move || {
        let pair = Pair::in_sync(Ack::Memory, Behaviour::Correct);
        pair.link.set_path(Path::Stalled);
        // One write is being sent, and one fills the queue.
        let writes = [pair.write(1), pair.write(2)];
        // The stream lock is free here, and a keepalive must not wait for capacity.
        pair.primary.send_keepalive();
        let join_write = pair.spawn(|pair| pair.write(3));
        while !pair.primary.has_ops_submitted_after(writes[1].seq) {
            loom::thread::yield_now();
        }
        monitor(&pair);
        pair.time_out();
        pair.continue_degraded();
        for write in writes.into_iter().chain([join_write()]) {
            assert_eq!(write.wait(), Ok(()));
        }
    });
}

#[test]
fn keepalive_thread_can_release_a_blocked_writer() {
    model_blocked_writer(|pair| {
        let primary = &pair.primary;
        assert!(primary.is_session_connected_or_lock_busy(1));
        primary.send_keepalive();
        assert!(primary.is_connected() && !primary.is_congested());
        assert_eq!(primary.secondary_progress().oldest_flush, None);
    });
}

#[test]
fn model_fails_if_keepalive_thread_takes_the_stream_lock() {
    expect_failure("deadlock", || {
        model_blocked_writer(|pair| assert_eq!(pair.primary.mode(), Mode::Mirror));
    });
}
