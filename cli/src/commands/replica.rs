//! What is asked of a replica: `sync`, which `sync(2)` cannot do on a FUSE mount; `resync`, now instead of when it is due, and what it
//! would take.
//! At last `release` makes it a plain directory again.

use super::declines::Declines;
use crate::args::{Global, Gone, ReleaseArgs, ResyncArgs, SyncArgs};
use crate::engine::Request;
use crate::engine::api::{Confirmed, Status, Synced};
use crate::replica::Replica;
use crate::{engine, node, output, render};
use cluster::api::status::ModuleStatus;
use cluster::module::unit_guard::DropIns;
use fsrepl::node::estimate::Estimate;
use fsrepl::node::keeping;
use fsrepl::node::offline::Offline;
use fsrepl::node::options::Outcome;
use fsrepl::node::registry::{Record, Registry};
use fsrepl::report::{Data, Failure, FailureKind, State};
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;
use std::io::IsTerminal;
use std::path::Path;
use std::time::{Duration, Instant};

pub fn sync(args: &SyncArgs, global: &Global) -> Outcome {
    let replica = Replica::find(&args.name, args.directory.as_deref(), global)?;
    let start = Instant::now();
    let Synced { mut nodes, .. } = replica.ask(Request::Sync {}, args.timeout, global)?;
    for sibling in replica.siblings(global)? {
        let timeout = args.timeout.saturating_sub(start.elapsed());
        let synced: Synced = sibling.ask(Request::Sync {}, timeout.max(LOOK_EVERY), global)?;
        nodes = nodes.min(synced.nodes);
    }
    if global.json {
        output::object(
            &json!({ "name": replica.name(), "synced": true, "nodes": nodes, "seconds": start.elapsed().as_secs_f64() }),
        );
    } else if nodes < 2 {
        crate::stream::line(
            "understudy: warning: only this node was flushed, because no secondary is in sync; see `understudy status`",
        );
    } else {
        output::line(&format!(
            "{} is flushed to disk on both nodes",
            replica.name()
        ));
    }
    Ok(())
}

const ANSWER: Duration = Duration::from_secs(30);
const LOOK_EVERY: Duration = Duration::from_millis(200);

pub fn resync(args: &ResyncArgs, global: &Global) -> Outcome {
    let replica = Replica::find(&args.name, args.directory.as_deref(), global)?;
    let name = replica.name();
    if args.estimate || args.dry_run {
        let estimate: Estimate = replica.ask(Request::Estimate {}, ANSWER, global)?;
        if global.json {
            let mut value = json!(estimate);
            value["name"] = name.into();
            output::object(&value);
        } else {
            output::line(&render::estimate(&estimate));
        }
        return Ok(());
    }
    let start = Instant::now();
    let mut conflict_copies = Vec::new();
    if args.full {
        conflict_copies = super::verify::full_resync(&replica, args, global)?;
    } else {
        replica.ask::<Confirmed>(Request::Resync { full: false }, ANSWER, global)?;
    }
    if !args.no_wait {
        until_in_sync(&replica, args, global, start)?;
    }
    if global.json {
        let seconds = start.elapsed().as_secs_f64();
        output::object(
            &json!({ "name": name, "in_sync": !args.no_wait, "seconds": seconds,
            "conflict_copies": conflict_copies }),
        );
    }
    Ok(())
}

/// Until the pair is a mirror again. The engine answers `resync` before the old session ends, so the first look
/// waits for the new one to have begun.
fn until_in_sync(replica: &Replica, args: &ResyncArgs, global: &Global, start: Instant) -> Outcome {
    let bar = std::io::stderr().is_terminal().then(bar);
    // A full resync has already been followed to its end.
    let mut began = args.full;
    let mut declines = Declines::default();
    loop {
        let status: Status = replica.ask(Request::Status {}, ANSWER, global)?;
        began |= status.state != State::Prim || start.elapsed() > Duration::from_secs(2);
        if began && status.state == State::Prim {
            if let Some(bar) = &bar {
                bar.finish_and_clear();
            }
            return Ok(());
        }
        declines.check(replica.name(), &status)?;
        if let Some(bar) = &bar {
            show(bar, &status);
        }
        if start.elapsed() > args.timeout {
            let what = format!("{} is not in sync yet", replica.name());
            return Err(Failure::new(
                FailureKind::TimedOut,
                what,
                status.reason,
                "look again with `understudy status`",
            ));
        }
        std::thread::sleep(LOOK_EVERY);
    }
}

fn bar() -> ProgressBar {
    let style = ProgressStyle::with_template("{bar:30} {msg}")
        .unwrap_or_else(|_| ProgressStyle::default_bar());
    ProgressBar::new(0)
        .with_style(style)
        .with_message("connecting")
}

/// Bytes are what takes the time; where there are none, objects.
fn show(bar: &ProgressBar, status: &Status) {
    let Some(resync) = &status.resync else {
        return bar.set_message(status.reason.clone());
    };
    let (all, done) = if resync.bytes_total > 0 {
        (resync.bytes_total, resync.bytes_done)
    } else {
        (resync.files_total, resync.files_done)
    };
    bar.set_length(all);
    bar.set_position(done.min(all));
    bar.set_message(render::progress(resync));
}

// `understudy release`: replicated directories of this node become plain ones again. The package calls it before it goes, so
// whatever could be missed later is refused here, in words.

/// Ends the names of what the daemon notes of a running application.
const APPLICATION: &str = ".app.json";

pub fn release(args: &ReleaseArgs, global: &Global) -> Outcome {
    // Of a module with several directories each has a name of its own behind a colon.
    let is = |name: &str, word: &str| name == word || name.split(':').next() == Some(word);
    let meant = |name: &str| args.names.is_empty() || args.names.iter().any(|word| is(name, word));
    let watched = refuse_running(&meant, global)?;
    let records: Vec<Record> = Registry::new(&global.state)
        .all()?
        .into_iter()
        .filter(|record| meant(&record.name))
        .collect();
    if let Some(word) = args
        .names
        .iter()
        .find(|word| !records.iter().any(|record| is(&record.name, word)))
    {
        let cure = "`understudy release --dry-run` lists what there is";
        return Err(Failure::new(
            FailureKind::Usage,
            format!("cannot release {word}"),
            "this node has no replica of that name",
            cure,
        ));
    }
    if args.dry_run {
        records.iter().for_each(|record| {
            tell_released(
                "dry_run",
                "would be a plain directory again",
                record,
                global,
            )
        });
        return Ok(());
    }
    if let Some(name) = watched.filter(|_| !records.is_empty()) {
        let why = format!("the daemon of this node still looks after {name}");
        let cure = "`systemctl stop understudy` first; for one module of several, remove its folder and say `understudy reload`";
        return Err(Failure::new(
            FailureKind::Refused,
            "cannot release anything",
            why,
            cure,
        ));
    }
    // All are looked at before the first one is changed.
    let opened = records
        .iter()
        .map(|record| open(record, args, global))
        .collect::<Result<Vec<_>, _>>()?;
    for (record, offline) in records.iter().zip(opened) {
        let older = data(&offline) == Some(Data::Outdated);
        offline.release(&global.state)?;
        let words = if older {
            "is a plain directory again; its data is older than the other node's"
        } else {
            "is a plain directory again"
        };
        tell_released("released", words, record, global);
    }
    let Some(drop_ins) = DropIns::of_node(&global.config, &global.state, &global.run) else {
        return Ok(());
    };
    drop_ins.remove(meant).map_err(|err| {
        Failure::new(
            FailureKind::Failed,
            "failed to remove the systemd drop-ins of the released modules",
            err.to_string(),
            "remove /etc/systemd/system/*.d/understudy-guard-MODULE.conf manually",
        )
    })
}

/// Gives a module that is meant and that a daemon knows, though it is stopped.
fn refuse_running(
    meant: &dyn Fn(&str) -> bool,
    global: &Global,
) -> Result<Option<String>, Failure> {
    let refuse = |name: &str, cure: String| {
        Err(Failure::new(
            FailureKind::Refused,
            "cannot leave this node's directories",
            format!("{name} runs here"),
            cure,
        ))
    };
    let mut watched = None;
    let mut running = engine::list(&global.run)?;
    match node::status(global, None) {
        Ok(cluster) => {
            let here = |module: &ModuleStatus| {
                module
                    .on(&cluster.node)
                    .is_some_and(|on| on.state != "STOP")
            };
            for module in cluster.modules.iter().filter(|module| meant(&module.name)) {
                if here(module) {
                    let (name, node) = (&module.name, &cluster.node);
                    let cure = format!(
                        "`understudy stop {name} --node {node}`: the other node takes over if it can; or `understudy stop {name}`, everywhere"
                    );
                    return refuse(name, cure);
                }
                watched = Some(module.name.clone());
            }
        }
        Err(failure) if node::is_away(&failure) => {
            let files = std::fs::read_dir(&global.run)
                .into_iter()
                .flatten()
                .flatten();
            running.extend(files.filter_map(|file| {
                Some(
                    file.file_name()
                        .to_str()?
                        .strip_suffix(APPLICATION)?
                        .to_owned(),
                )
            }));
        }
        Err(failure) => return Err(failure),
    }
    match running.iter().find(|name| meant(name)) {
        None => Ok(watched),
        Some(name) => {
            let cure = "`systemctl start understudy`, then `understudy stop`; or end its `understudy mount` or `receive`";
            refuse(name.split(':').next().unwrap_or(name), cure.into())
        }
    }
}

fn open(record: &Record, args: &ReleaseArgs, global: &Global) -> Result<Offline, Failure> {
    let dir = Path::new(&record.dir);
    let offline =
        Offline::open_for_release(dir, &global.state).map_err(|failure| match dir.exists() {
            true => failure,
            false => {
                let file = Registry::new(&global.state).path(dir);
                let cure = format!(
                    "mount the disk it is on, or remove {} if it was deleted on purpose",
                    file.display()
                );
                Failure { cure, ..failure }
            }
        })?;
    let refused = |why: &str, word: &str| {
        // Without its names the command would take that from all modules.
        let again = match args.names.as_slice() {
            [] => "systemctl stop understudy; understudy release".to_owned(),
            names => format!("understudy release {}", names.join(" ")),
        };
        let cure = format!("if that may be forgotten: `{again} --accept {word}`");
        Err(Failure::new(
            FailureKind::Refused,
            format!("cannot make {} a plain directory again", record.dir),
            why,
            &cure,
        ))
    };
    if data(&offline) == Some(Data::Inconsistent) && !args.accept.contains(&Gone::Inconsistent) {
        return refused(
            "it is a copy that was never finished: files of different moments",
            "inconsistent",
        );
    }
    if !args.accept.contains(&Gone::Kept) && keeping::has_any(dir)? {
        return refused(
            "data that gave way is kept in it, and would be lost: `understudy kept` shows it, and copies it out",
            "kept",
        );
    }
    Ok(offline)
}

fn data(offline: &Offline) -> Option<Data> {
    offline.identity().map(|identity| identity.data())
}

fn tell_released(event: &str, words: &str, record: &Record, global: &Global) {
    output::line(&if global.json {
        json!({ "schema": output::SCHEMA, "event": event, "name": record.name, "directory": record.dir }).to_string()
    } else {
        output::one_line(&format!("{} {words}", record.dir))
    });
}
