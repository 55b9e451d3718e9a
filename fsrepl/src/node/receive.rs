//! The secondary: from the command line to a directory that follows a primary, and back.

use super::api::{
    DONE, Kept, KeptTree, PendingCopy, PutBack, Recorded, Request, SCHEMA, Status, VerifyRequest,
    View, Waived, say,
};
use super::follow::Follower;
use super::identity::Identity;
use super::listen::listen;
use super::mount::{open_hidden, take_over};
use super::options::{Listen, Outcome, ReceiveOptions};
use super::over::{Over, ReadOnlyCover};
use super::registry::Registry;
use super::stop::{StopSignal, Wake};
use super::{answers, control, keeping, out_of_band, rollback, underneath};
use crate::activity_log::{self, ActivityLog};
use crate::kept;
use crate::report::{EngineEvent, Failure, FailureKind, Reporter};
use serde_json::Value;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

pub(super) fn failed(dir: &Path, why: impl std::fmt::Display) -> Failure {
    Failure::new(
        FailureKind::Failed,
        format!("cannot receive into {}", dir.display()),
        why.to_string(),
        "see the log for what happened before",
    )
}

/// Runs a secondary until it is told to end.
pub fn run(options: ReceiveOptions, report: Reporter) -> Outcome {
    let tree = take_over(&options.dir, &report)?;
    let stop = StopSignal::listen().map_err(|why| failed(&options.dir, why))?;
    let registry = Registry::new(&options.places.state);
    let identity = Identity::load(&tree)?;
    registry.check(tree.path(), identity.as_ref().map(|identity| identity.set))?;
    let hidden = open_hidden(&tree)?;
    let root = tree.duplicate().map_err(|why| failed(&options.dir, why))?;
    let spans = underneath::note_start(&hidden).map_err(|why| failed(&options.dir, why))?;
    let (activity_log, _) = ActivityLog::open(&hidden, activity_log::Limits::default())
        .map_err(|why| failed(&options.dir, why))?;
    if spans.is_empty() && identity.as_ref().is_some_and(|local| local.session > 0) {
        out_of_band::check_emptied(&root, &hidden, &activity_log)
            .map_err(|err| failed(&options.dir, err))?;
    }
    kept::tidy(&hidden).map_err(|why| failed(&options.dir, why))?;
    rollback::remove_stale(&hidden, identity.as_ref());
    let over = Arc::new(Over::lay(tree.path(), options.places.aside(&options.name))?);
    let follower = Follower::new(
        options.clone(),
        tree.path().to_path_buf(),
        (root, hidden),
        activity_log,
        identity,
        registry,
        report.clone(),
    );
    if !spans.is_empty() {
        follower
            .start_scan(spans)
            .map_err(|err| failed(&options.dir, err))?;
    }
    stay_covered(&over, tree.path(), &follower, &stop).map_err(|why| failed(&options.dir, why))?;
    let answering = follower.clone();
    let control = control::Control::start(&options.places.run, &options.name, move |request| {
        answer(&answering, request)
    });
    let outcome = control.and_then(|control| {
        let outcome = serve(&options, &follower, &stop, &report);
        drop(control);
        outcome
    });
    if outcome.is_ok() {
        underneath::note_stop(follower.hidden()).map_err(|why| failed(&options.dir, why))?;
    }
    over.let_go();
    for holder in ReadOnlyCover::remove_all(tree.path())? {
        report(EngineEvent::Notice(format!(
            "{holder} still reads {}: it sees the directory as it was covered",
            options.dir.display()
        )));
    }
    outcome
}

/// Whoever takes the cover off finds it there again.
fn stay_covered(
    over: &Arc<Over>,
    dir: &Path,
    follower: &Arc<Follower>,
    stop: &StopSignal,
) -> std::io::Result<()> {
    let (telling, looking, wake, dir) = (
        follower.clone(),
        follower.clone(),
        stop.sender(),
        dir.to_owned(),
    );
    // What the primary sent lately is found as well, so nothing is kept aside: it may be all there is.
    let bare = underneath::on_demand(follower.hidden().try_clone()?, move |span| {
        looking.look_underneath(&[span], false)
    })?;
    over.watch(move |found| match found {
        Ok(found) => {
            telling
                .status
                .tell(found.words(&dir, false), "mount_put_back");
            if found.bare {
                // One that is asked for already begins later than this.
                let _ = bare.try_send(Instant::now());
            }
        }
        Err(failure) => drop(wake.send(Wake::Fatal(failure))),
    })
}

fn serve(
    options: &ReceiveOptions,
    follower: &Arc<Follower>,
    stop: &StopSignal,
    report: &Reporter,
) -> Outcome {
    let listening = listen(follower.clone()).map_err(|why| {
        let what = match &options.listen {
            Listen::Address(address) => format!("cannot listen on {address}"),
            Listen::Handed(_) => "cannot take connections from the daemon".to_owned(),
        };
        Failure::new(
            FailureKind::Failed,
            what,
            why.to_string(),
            "name an address of this node and a free port with --listen",
        )
    })?;
    report(EngineEvent::Ready);
    follower.status.repeat();
    let wake = loop {
        if let Some(wake) = stop.wait(Duration::from_secs(3600)) {
            break wake;
        }
    };
    follower.end();
    listening.stop();
    follower.close();
    match wake {
        Wake::Terminate => Ok(()),
        Wake::Fatal(failure) => Err(failure),
    }
}

fn answer(follower: &Arc<Follower>, request: Request) -> Result<Value, Failure> {
    let on_the_primary = |what: &str, cure: &str| {
        Err(Failure::new(
            FailureKind::Refused,
            what,
            "this node is the secondary",
            cure,
        ))
    };
    match request {
        Request::Status {} => say(status(follower)),
        Request::Watch { seen, wait_ms } => say(watch(follower, seen, answers::patience(wait_ms))),
        Request::Seal {} => {
            let failed = |why: String| {
                Failure::new(
                    FailureKind::Failed,
                    "cannot end the session",
                    why,
                    "end the engine",
                )
            };
            follower.seal().map_err(failed)?;
            say(DONE)
        }
        Request::Record { change } => {
            let identity = Some(
                follower
                    .change(&change)
                    .map_err(|why| answers::stale_change(&why))?,
            );
            say(Recorded {
                schema: SCHEMA,
                identity,
            })
        }
        Request::Kept {} => say(Kept {
            schema: SCHEMA,
            kept: kept(follower),
            consistent: follower.consistent(),
            crash_consistent: follower.is_crash_consistent(),
            last_sync: follower.identity().and_then(|identity| identity.last_sync),
            pending: Vec::from_iter(has_pending_copy(follower).then(|| PendingCopy {
                path: follower.options.dir.clone(),
                error: follower.resync_blocked(),
            })),
        }),
        Request::KeptExport { id, to } => say(keeping::export(
            follower.hidden(),
            (&id, &follower.options.dir),
            &to,
        )?),
        Request::KeptRemove { id } => {
            let removed = keeping::remove(follower.hidden(), &id);
            follower.status.changed();
            removed.and(say(DONE))
        }
        Request::KeptRestore { dry_run } => say(PutBack {
            schema: SCHEMA,
            dry_run,
            put_back: follower.put_back(dry_run)?,
        }),
        Request::KeptWaive { dry_run } => say(Waived {
            schema: SCHEMA,
            at_risk: Vec::from_iter(
                (dry_run && has_pending_copy(follower))
                    .then(|| keeping::data_at_risk(&follower.options.dir))
                    .flatten(),
            ),
            waived: follower.waive_conflict_copy(dry_run).map_err(|err| {
                let hint = "check the file system of the directory";
                Failure::new(
                    FailureKind::Failed,
                    "cannot waive the conflict copy",
                    err,
                    hint,
                )
            })?,
        }),
        Request::Sync {} => on_the_primary(
            "cannot sync",
            "ask on the primary: it makes both nodes flush",
        ),
        Request::Verify(VerifyRequest { full: false, .. })
        | Request::VerifyLook {}
        | Request::VerifyStop {}
        | Request::VerifyRelease {} => on_the_primary(
            "cannot verify",
            "ask on the primary: only there can be said what is on its way",
        ),
        Request::Estimate {} | Request::Resync { .. } | Request::Verify(_) => {
            on_the_primary("cannot resync", "ask on the primary: it sends")
        }
        Request::Fence {} | Request::Dial {} | Request::Degrade { .. } | Request::Renew { .. } => {
            on_the_primary("cannot do that", "ask on the primary")
        }
    }
}

/// Returns true if a conflict copy is outstanding, that is, if there is one to waive.
fn has_pending_copy(follower: &Follower) -> bool {
    let dry_run = true;
    follower.waive_conflict_copy(dry_run) == Ok(true)
}

fn kept(follower: &Follower) -> Vec<KeptTree> {
    keeping::list(follower.hidden(), &follower.options.dir)
}

fn status(follower: &Arc<Follower>) -> Status {
    let (line, since) = follower.status.get();
    let (applied, objects) = follower.figures();
    Status {
        name: follower.options.name.clone(),
        role: "secondary".into(),
        directory: follower.options.dir.clone(),
        peer: follower.peer(),
        transport: follower.transport(),
        generation: follower.generation(),
        consistent: follower.consistent(),
        crash_consistent: follower.is_crash_consistent(),
        kept: kept(follower),
        counters: [
            ("applied".to_owned(), applied),
            ("objects".to_owned(), objects as u64),
        ]
        .into(),
        ..answers::state(line, since)
    }
}

fn watch(follower: &Arc<Follower>, seen: u64, patience: Duration) -> View {
    let version = follower.status.wait(seen, patience);
    let (line, since) = follower.status.get();
    let session = follower.has_session();
    View {
        role: "secondary".into(),
        serving: true,
        session,
        transport: follower.transport(),
        in_sync: session && line.reason_code == "in_sync",
        over: follower.is_sealed(),
        resync_blocked: follower.resync_blocked(),
        told: follower.status.told(),
        kept: keeping::newest(kept(follower)),
        identity: follower.identity(),
        ..answers::view(version, line, since)
    }
}
