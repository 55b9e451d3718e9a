//! Answers on the control socket.

use super::api::{
    DONE, Holding, Kept, KeptTree, Lag, Recorded, Renewed, Request, Resync, ResyncPhase, SCHEMA,
    Status, Synced, VerifyRequest, VerifyStopped, View, Waived, say,
};
use super::change::Change;
use super::estimate::estimate;
use super::identity::hidden_directory;
use super::keeping;
use super::supervise::Shared;
use crate::limits::WATCH_MOST;
use crate::op::kind;
use crate::replica::primary::Mode;
use crate::report::{Failure, FailureKind, State, StateLine};
use crossbeam::channel::bounded;
use rustix::fd::OwnedFd;
use serde_json::Value;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::time::{Duration, SystemTime};
use uuid::Uuid;

/// A time in RFC 3339 with fractions.
pub(super) fn rfc3339(time: SystemTime) -> String {
    humantime::format_rfc3339_millis(time).to_string()
}

fn resync(shared: &Shared) -> Option<Resync> {
    let progress = shared.progress.lock();
    let progress = progress.as_ref()?;
    let get = |value: &std::sync::atomic::AtomicU64| value.load(Relaxed);
    Some(Resync {
        phase: if progress.names.load(Relaxed) {
            ResyncPhase::Names
        } else {
            ResyncPhase::Content
        },
        bytes_total: get(&progress.bytes.0),
        bytes_done: get(&progress.bytes.1),
        bytes_sent: get(&progress.bytes.2),
        files_total: get(&progress.files.0),
        files_done: get(&progress.files.1),
        rate_bytes_per_second: progress.rate(),
        eta_seconds: progress.eta(),
    })
}

pub(super) fn primary(shared: &Arc<Shared>, request: Request) -> Result<Value, Failure> {
    match request {
        Request::Status {} => say(status(shared)),
        Request::Watch { seen, wait_ms } => say(watch(shared, seen, patience(wait_ms))),
        Request::Record { change } => say(record(shared, &change)?),
        Request::Fence {} => {
            tracing::warn!("this node may no longer serve: everything is answered with an error");
            shared.fence();
            say(DONE)
        }
        Request::Degrade { from } => degrade(shared, from),
        Request::Renew { from } => say(renew(shared, from)?),
        Request::Dial {} => {
            shared.retry.ring();
            say(DONE)
        }
        Request::Sync {} => say(sync(shared)?),
        Request::Estimate {} => say(estimate(
            &shared.volume.objects,
            &shared.activity_log.dirty(),
        )),
        Request::Resync { full: true } => {
            super::verify::begin(shared, VerifyRequest::full_resync()).and(say(DONE))
        }
        Request::Resync { full: false } => {
            shared.primary.drop_peer("a resync was asked for", "asked");
            // Without a session, the next attempt would otherwise wait for the reconnect backoff.
            shared.retry.ring();
            say(DONE)
        }
        Request::Kept {} => say(Kept {
            schema: SCHEMA,
            kept: kept(shared),
            consistent: None,
            crash_consistent: false,
            last_sync: shared.identity.lock().last_sync.clone(),
            pending: Vec::new(),
        }),
        Request::KeptExport { id, to } => say(keeping::export(
            &hidden_of(shared)?,
            (&id, &shared.options.dir),
            &to,
        )?),
        Request::KeptRemove { id } => {
            let removed = keeping::remove(&hidden_of(shared)?, &id);
            shared.status.changed();
            removed.and(say(DONE))
        }
        Request::KeptWaive { .. } => say(Waived {
            schema: SCHEMA,
            waived: false,
            at_risk: Vec::new(),
        }),
        Request::Verify(request) => say(super::verify::begin(shared, request)?),
        Request::VerifyRelease {} => {
            shared.verify.release();
            say(DONE)
        }
        Request::VerifyLook {} => say(shared.verify.look()?),
        Request::VerifyStop {} => say(VerifyStopped {
            schema: SCHEMA,
            stopped: shared.verify.stop(),
        }),
        Request::Seal {} | Request::KeptRestore { .. } => Err(Failure::new(
            FailureKind::Refused,
            "cannot do that",
            "this node is the primary",
            "ask on the secondary",
        )),
    }
}

fn kept(shared: &Arc<Shared>) -> Vec<KeptTree> {
    hidden_of(shared).map_or_else(
        |_| Vec::new(),
        |hidden| keeping::list(&hidden, &shared.options.dir),
    )
}

fn hidden_of(shared: &Arc<Shared>) -> Result<OwnedFd, Failure> {
    hidden_directory(&shared.root).map_err(|why| keeping::cannot(&why))
}

/// How long a question for news waits.
pub(super) fn patience(wait_ms: u64) -> Duration {
    Duration::from_millis(wait_ms).min(WATCH_MOST)
}

fn watch(shared: &Arc<Shared>, seen: u64, patience: Duration) -> View {
    let version = shared.status.wait(seen, patience);
    // Before the state, which changes before replies are let go.
    let holding = shared.holding.lock().as_ref().map(|(since, why)| Holding {
        seconds: since.elapsed().as_secs_f64(),
        reason: why.clone(),
    });
    let (line, since) = shared.status.get();
    let (way, age) = shared.primary.on_way();
    let congested = line.state == State::Prim && shared.primary.is_congested();
    View {
        congestion: congested.then_some(Lag {
            bytes: way.bytes,
            seconds: age.as_secs_f64(),
        }),
        unrepaired_differences: shared.verify.brief().map_or(0, |verify| {
            verify.left_count.unwrap_or(verify.difference_count)
        }),
        verifying: shared.verify.brief().is_some_and(|verify| verify.running),
        role: "primary".into(),
        serving: shared.mounted.load(SeqCst),
        session: shared.primary.attached().is_some(),
        transport: shared.primary.transport(),
        in_sync: shared.primary.mode() == Mode::Mirror && line.state == State::Prim,
        over: shared.fenced.load(SeqCst),
        holding,
        told: shared.status.told(),
        kept: keeping::newest(kept(shared)),
        resync: resync(shared),
        identity: Some(shared.identity.lock().clone()),
        ..view(version, line, since)
    }
}

/// What both sides say alike.
pub(super) fn view(version: u64, line: StateLine, since: SystemTime) -> View {
    View {
        version,
        pid: std::process::id(),
        program_version: env!("CARGO_PKG_VERSION").into(),
        state: line.state,
        data: line.data,
        reason: line.reason,
        reason_code: line.reason_code,
        cause: line.cause,
        since: rfc3339(since),
        ..View::default()
    }
}

/// Another replica of the module goes on from the generation `from` without its secondary. When this returns, this one
/// acknowledges nothing that the secondary follows beyond what it has: it begins a new generation, or has done so already.
fn degrade(shared: &Arc<Shared>, from: Uuid) -> Result<Value, Failure> {
    let identity = shared.identity.lock().clone();
    if identity.current == from {
        shared.renew(from);
    } else if !identity.history.contains(&from) {
        return Err(Failure::new(
            FailureKind::Refused,
            "cannot go on",
            "this replica is not at that generation yet",
            "ask again",
        ));
    }
    say(DONE)
}

/// A replica that keeps pace with this one wants to go on from the generation `from`: the generation that this one has begun
/// since, and what lies between.
fn renew(shared: &Arc<Shared>, from: Uuid) -> Result<Renewed, Failure> {
    let identity = shared.identity.lock().clone();
    if identity.current == from {
        let (line, _) = shared.status.get();
        let refused = line.cause.map(|_| line.reason);
        shared.renew(from);
        return Ok(Renewed {
            schema: SCHEMA,
            refused,
            cause: line.cause,
            ..Renewed::default()
        });
    }
    match identity.history.iter().position(|past| *past == from) {
        Some(at) => {
            let superseded = identity.history[..at].to_vec();
            Ok(Renewed {
                schema: SCHEMA,
                generation: Some(identity.current),
                superseded,
                ..Renewed::default()
            })
        }
        None => Err(Failure::new(
            FailureKind::Refused,
            "cannot go on",
            "this replica was never at that generation",
            "",
        )),
    }
}

/// A change that a cluster wants recorded.
fn record(shared: &Arc<Shared>, change: &Change) -> Result<Recorded, Failure> {
    if change.ends_session() && !shared.fenced.load(SeqCst) {
        let cure = "stop the application and its engine first";
        return Err(Failure::new(
            FailureKind::Refused,
            "cannot give up this history",
            "this node serves it",
            cure,
        ));
    }
    if !change.fits(&shared.identity.lock()) {
        return Err(stale_change(
            "it was meant for another session or generation",
        ));
    }
    shared.store_identity(|identity| change.apply(identity))?;
    Ok(Recorded {
        schema: SCHEMA,
        identity: Some(shared.identity.lock().clone()),
    })
}

pub(super) fn stale_change(why: &str) -> Failure {
    Failure::new(FailureKind::Refused, "cannot record a change", why, "")
}

fn status(shared: &Arc<Shared>) -> Status {
    let (line, since) = shared.status.get();
    let (seq, acked) = shared.primary.progress();
    let (way, age) = shared.primary.on_way();
    let activity_log = shared.activity_log.counters();
    let counters = &shared.primary.counters;
    let counters = [
        ("sequence", seq),
        ("acknowledged", acked),
        ("operations_sent", counters.operations.load(Relaxed)),
        ("bytes_sent", counters.bytes.load(Relaxed)),
        (
            super::api::SECONDARY_FAILURES,
            counters.secondary_failures.load(Relaxed),
        ),
        ("on_way_operations", way.operations as u64),
        ("on_way_bytes", way.bytes),
        ("on_way_milliseconds", age.as_millis() as u64),
        ("objects", shared.volume.objects.table.len() as u64),
        ("dirty_log_flushes", activity_log.flushes),
        ("dirty_log_hot_hits", activity_log.hot_hits),
        ("dirty_log_slots", activity_log.slots_used),
    ];
    Status {
        name: shared.options.name.clone(),
        role: "primary".into(),
        directory: shared.options.dir.clone(),
        peer: shared.options.peer(),
        transport: shared.primary.transport(),
        generation: Some(shared.identity.lock().current),
        ack: Some(format!("{:?}", shared.options.ack).to_lowercase()),
        resync: resync(shared),
        verify: shared.verify.brief(),
        kept: kept(shared),
        counters: counters.map(|(key, count)| (key.to_owned(), count)).into(),
        ..state(line, since)
    }
}

/// What both sides say alike.
pub(super) fn state(line: StateLine, since: SystemTime) -> Status {
    Status {
        schema: SCHEMA,
        state: line.state,
        data: line.data,
        reason: line.reason,
        reason_code: line.reason_code,
        since: rfc3339(since),
        ..Status::default()
    }
}

/// Everything written so far is on stable storage, on both nodes if the pair is a mirror.
fn sync(shared: &Arc<Shared>) -> Result<Synced, Failure> {
    let failed = |why: String| {
        Failure::new(
            FailureKind::Failed,
            "cannot sync",
            why,
            "see the engine's log",
        )
    };
    // First, so that the flush below covers these writes. That flush is useful even if they fail.
    let written_back = shared.writeback.flush(crate::limits::SYNC_PATIENCE);
    shared.volume.objects.write_old_times(0);
    let (sender, answered) = bounded(1);
    let both = shared.primary.mode() == Mode::Mirror;
    shared.primary.request(
        kind::SYNC_ALL,
        (shared.volume.objects.table.floor(), 0),
        sender,
    );
    shared.flush().map_err(|why| failed(why.to_string()))?;
    match answered.recv_timeout(crate::limits::SYNC_PATIENCE) {
        Ok(Ok(())) => written_back.map(|()| Synced {
            schema: SCHEMA,
            nodes: if both && shared.primary.mode() == Mode::Mirror {
                2
            } else {
                1
            },
        }),
        Ok(Err(why)) => Err(failed(why.to_string())),
        Err(_) => Err(Failure::new(
            FailureKind::TimedOut,
            "cannot sync",
            "the secondary's disk has not answered",
            "try again",
        )),
    }
}
