//! The very first start: what lies in a module's directories on each node, before one side is named the good one.
//!
//! Nothing is lost by naming the wrong one, because what gives way is kept; but the application would start on it. So the side that
//! looks like the wrong one needs a further word. Where one cannot tell, the operator's word counts.

use super::super::node::{Handle, Node};
use super::{refused, usage};
use crate::NodeId;
use crate::api::{Doubt, Request, SCHEMA, Side, SideOf, Sides};
use crate::config::ModuleKind;
use crate::daemon::operator;
use fsrepl::apply::Exclude;
use fsrepl::kept::NewestFiles;
use fsrepl::report::Failure;
use std::cmp::Ordering;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// So long each node counts; then it says "at least".
const COUNT: Duration = Duration::from_secs(3);
/// The other node counts as long, and may be slow to answer.
const PATIENCE: Duration = Duration::from_secs(5);
/// Clocks differ, and two servers are set up one after the other: what is that much newer is newer.
const NEWER: Duration = Duration::from_secs(3600);
/// One part in so many is no difference: logs, caches, another version's files.
const ALIKE: u64 = 20;

/// Why a side looks like the wrong one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Wrong {
    Empty,
    Emptier,
    Older,
    NoRoom,
}

impl Wrong {
    /// `target` was named, `other` would give way.
    fn words(self, target: &str, other: &str) -> String {
        match self {
            Wrong::Empty => format!("{target} has nothing, and {other} has files"),
            Wrong::Emptier => format!("{target} has less than {other}"),
            Wrong::Older => format!("what {target} has is older than what {other} has"),
            Wrong::NoRoom => format!(
                "{other} has no room for both its own files, which are kept, and a copy of {target}'s"
            ),
        }
    }

    fn code(self) -> &'static str {
        match self {
            Wrong::Empty => "empty",
            Wrong::Emptier => "emptier",
            Wrong::Older => "older",
            Wrong::NoRoom => "no_room",
        }
    }
}

/// How much one side has against the other, where that can be said.
fn against(one: (u64, bool), other: (u64, bool)) -> Ordering {
    let less = |(count, complete): (u64, bool), than: u64| complete && count + count / ALIKE < than;
    match (less(one, other.0), less(other, one.0)) {
        (true, _) => Ordering::Less,
        (_, true) => Ordering::Greater,
        _ => Ordering::Equal,
    }
}

/// Whether `target` may be the good side without a further word.
fn judge(target: &Side, other: &Side) -> Option<Wrong> {
    if other.files == 0 {
        return None;
    }
    if target.files == 0 && target.complete {
        return Some(Wrong::Empty);
    }
    let counts = [
        against(
            (target.files, target.complete),
            (other.files, other.complete),
        ),
        against(
            (target.bytes, target.complete),
            (other.bytes, other.complete),
        ),
    ];
    let (less, more) = (
        counts.contains(&Ordering::Less),
        counts.contains(&Ordering::Greater),
    );
    let time = |side: &Side| {
        side.newest
            .as_ref()
            .and_then(|newest| humantime::parse_rfc3339(newest).ok())
    };
    let older = target.complete
        && time(target)
            .zip(time(other))
            .is_some_and(|(own, theirs)| own + NEWER < theirs);
    match (less, more) {
        (true, false) => Some(Wrong::Emptier),
        // Who has clearly more has been in use, whenever that was.
        (false, true) => None,
        _ => older.then_some(Wrong::Older),
    }
    .or_else(|| (other.free_bytes < target.used_bytes).then_some(Wrong::NoRoom))
}

/// Counts what is in these directories here, but what is excluded of each.
fn count<'a>(directories: impl Iterator<Item = (&'a Path, &'a [String])>) -> Side {
    let until = Instant::now() + COUNT;
    let mut side = Side {
        complete: true,
        ..Side::default()
    };
    let mut newest = NewestFiles::default();
    for (root, exclude) in directories {
        let Ok(top) = fs::metadata(root) else {
            side.missing.push(root.to_owned());
            continue;
        };
        if side.free_bytes == 0 {
            side.free_bytes =
                rustix::fs::statvfs(root).map_or(0, |disk| disk.f_bavail * disk.f_frsize);
        }
        let exclude = Exclude::new(exclude).unwrap_or_default();
        let mut open = vec![PathBuf::new()];
        while let Some(dir) = open.pop() {
            for entry in fs::read_dir(root.join(&dir))
                .into_iter()
                .flatten()
                .flatten()
            {
                if Instant::now() > until {
                    side.complete = false;
                    break;
                }
                let path = dir.join(entry.file_name());
                let ours = [".understudy", "lost+found"]
                    .iter()
                    .any(|name| path == Path::new(name));
                let Ok(found) = entry.metadata() else {
                    continue;
                };
                if ours || exclude.matches_path(&path) || found.dev() != top.dev() {
                    continue;
                }
                if found.is_dir() {
                    open.push(path);
                    continue;
                }
                side.files += 1;
                side.bytes += if found.is_file() { found.len() } else { 0 };
                side.used_bytes += found.blocks() * 512;
                newest.see(&path, found.len(), found.mtime(), found.mtime_nsec() as u32);
            }
            if !side.complete {
                break;
            }
        }
    }
    side.newest_files = newest.found();
    side.newest = side.newest_files.first().map(|file| file.time.clone());
    side
}

/// What this node has.
pub fn here(node: &Node, module: &str) -> Result<Side, Failure> {
    let module = operator::handle(node, module)?.module;
    if module.kind != ModuleKind::Mirror {
        return Err(refused(
            format!("cannot look at the directories of {}", module.name),
            "it is no mirror",
            "name a mirror module",
        ));
    }
    Ok(count(module.replicate.iter().map(|replicate| {
        (replicate.directory.as_path(), replicate.exclude.as_slice())
    })))
}

/// What each node has, `target` (else this one) being named the good side, and why that is doubtful, if it is.
pub fn everywhere(node: &Arc<Node>, module: &str, target: Option<&str>) -> Result<Sides, Failure> {
    let handle = operator::handle(node, module)?;
    let target = target.map_or(Ok(node.me), |name| operator::node_named(node, name))?;
    let Some(other) = handle.module.nodes.iter().copied().find(|id| *id != target) else {
        return Err(usage(
            "cannot compare the nodes",
            "the module has only one",
            "",
        ));
    };
    let question = Request::FirstHere {
        module: module.to_owned(),
    };
    let ask = |id: NodeId| {
        if id == node.me {
            here(node, module)
        } else {
            operator::ask_within(node, id, &question, PATIENCE)
        }
    };
    // Both at once: each may take its time.
    let (own, theirs) = std::thread::scope(|scope| {
        let there = scope.spawn(|| ask(other));
        let own = ask(target);
        (
            own,
            there
                .join()
                .unwrap_or_else(|_| Err(refused("cannot ask", "the question ended early", ""))),
        )
    });
    let names = [target, other].map(|id| node.cluster.name_of(id).to_owned());
    let wrong = own
        .as_ref()
        .ok()
        .zip(theirs.as_ref().ok())
        .and_then(|(own, theirs)| judge(own, theirs));
    let doubt = wrong.map(|wrong| Doubt {
        reason: wrong.words(&names[0], &names[1]),
        reason_code: wrong.code().to_owned(),
    });
    let side = |(name, answer): (&String, Result<Side, Failure>)| match answer {
        Ok(side) => SideOf {
            node: name.clone(),
            has: Some(side),
            error: None,
        },
        Err(failure) => SideOf {
            node: name.clone(),
            has: None,
            error: Some(failure.why),
        },
    };
    let sides = names.iter().zip([own, theirs]).map(side).collect();
    let [target, other] = names;
    Ok(Sides {
        schema: SCHEMA,
        target,
        other,
        sides,
        doubt,
    })
}

/// The side that looks like the wrong one is not taken for the good one, unless `replace` names the other. Where there are copies
/// already, the module itself refuses the word.
pub fn must_be_good(
    node: &Arc<Node>,
    handle: &Handle,
    target: NodeId,
    replace: Option<&str>,
) -> Result<(), Failure> {
    let module = &handle.module.name;
    let has_copy = |id: &NodeId| {
        let other = || {
            node.status_store
                .other(*id)
                .and_then(|other| Some(other.modules.get(module)?.snapshot.clone()))
        };
        let shown = if *id == node.me {
            node.status_store.own(module)
        } else {
            other()
        };
        shown.is_some_and(|shown| shown.data.as_deref().is_some_and(|data| !data.is_empty()))
    };
    if handle.module.kind != ModuleKind::Mirror || handle.module.nodes.iter().any(has_copy) {
        return Ok(());
    }
    allowed(
        module,
        &everywhere(node, module, Some(node.cluster.name_of(target)))?,
        replace,
    )
}

fn allowed(
    module: &str,
    Sides {
        target,
        other,
        doubt,
        ..
    }: &Sides,
    replace: Option<&str>,
) -> Result<(), Failure> {
    let what = format!("cannot take {target} for the good side of {module}");
    match (doubt, replace) {
        (_, Some(named)) if named != other => {
            let why = format!(
                "--replace names {named}, and the files that give way are those of {other}"
            );
            Err(usage(what, why, &format!("use `--replace {other}`")))
        }
        (Some(doubt), None) => {
            let cure = format!(
                "if {other} has the good files: `understudy promote {module} --node {other} --accept first`; if {target} has them all the \
                 same: `understudy promote {module} --node {target} --accept first --replace {other}`"
            );
            Err(refused(
                what,
                format!("{}; nothing was changed", doubt.reason),
                &cure,
            ))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::daemon::mailbox::rfc3339;
    use fsrepl::report::FailureKind;
    use std::time::SystemTime;

    const DAY: u64 = 86_400;

    fn side(files: u64, bytes: u64, day: u64) -> Side {
        let newest =
            (files > 0).then(|| rfc3339(SystemTime::UNIX_EPOCH + Duration::from_secs(day * DAY)));
        Side {
            files,
            bytes,
            used_bytes: bytes,
            free_bytes: 1 << 40,
            newest,
            complete: true,
            ..Side::default()
        }
    }

    #[test]
    fn the_good_side_needs_no_further_word() {
        let good = side(1000, 1 << 30, 100);
        for other in [
            side(0, 0, 0),
            Side {
                complete: true,
                missing: vec!["/srv".into()],
                ..Side::default()
            },
            good.clone(),
        ] {
            assert_eq!(judge(&good, &other), None, "{other:?}");
        }
        assert_eq!(
            judge(&side(0, 0, 0), &side(0, 0, 0)),
            None,
            "both begin empty"
        );
        // A database at work since long, beside one that the distribution has just made.
        assert_eq!(judge(&good, &side(900, 40 << 20, 101)), None);
        // Two that it made, one after the other.
        let minutes = |side: Side, minutes: u64| Side {
            newest: Some(rfc3339(
                SystemTime::UNIX_EPOCH + Duration::from_secs(100 * DAY + minutes * 60),
            )),
            ..side
        };
        assert_eq!(
            judge(
                &minutes(side(900, 40 << 20, 0), 0),
                &minutes(side(901, 41 << 20, 0), 20)
            ),
            None
        );
    }

    #[test]
    fn the_emptier_or_older_one_does() {
        let good = side(1000, 1 << 30, 100);
        assert_eq!(judge(&side(0, 0, 0), &good), Some(Wrong::Empty));
        assert_eq!(
            judge(&side(900, 40 << 20, 101), &good),
            Some(Wrong::Emptier),
            "newer, and yet not the one in use"
        );
        assert_eq!(judge(&side(1000, 1 << 30, 98), &good), Some(Wrong::Older));
        assert_eq!(
            judge(&side(2000, 1 << 20, 98), &good),
            Some(Wrong::Older),
            "more files, fewer bytes"
        );
    }

    #[test]
    fn what_was_not_counted_to_its_end_is_at_least_that_much() {
        let (good, cut) = (
            side(1000, 1 << 30, 100),
            Side {
                complete: false,
                ..side(10, 10, 90)
            },
        );
        assert_eq!(judge(&cut, &good), None);
        assert_eq!(judge(&side(5, 5, 100), &cut), Some(Wrong::Emptier));
        assert_eq!(judge(&good, &cut), None);
    }

    #[test]
    fn a_disk_without_room_for_both_is_told_before_anything_is_touched() {
        let (good, full) = (
            side(1000, 1 << 30, 100),
            Side {
                free_bytes: 1 << 20,
                ..side(10, 1000, 1)
            },
        );
        assert_eq!(judge(&good, &full), Some(Wrong::NoRoom));
    }

    #[test]
    fn counted_is_what_would_be_replicated() {
        let temp = tempfile::tempdir().unwrap();
        let at = |path: &str| temp.path().join(path);
        for path in [
            "a/b",
            "cache/big",
            ".understudy/identity",
            "lost+found/x",
            "c",
        ] {
            fs::create_dir_all(at(path).parent().unwrap()).unwrap();
            fs::write(at(path), "four").unwrap();
        }
        let exclude = ["/cache".to_owned()];
        let found = count(
            [
                (temp.path(), &exclude[..]),
                (Path::new("/nonexistent/x"), &[]),
            ]
            .into_iter(),
        );
        assert_eq!((found.files, found.bytes, found.complete), (2, 8, true));
        assert_eq!(found.missing, [PathBuf::from("/nonexistent/x")]);
        assert!(found.newest.is_some() && found.free_bytes > 0);
    }

    #[test]
    fn the_doubtful_side_needs_the_other_ones_name() {
        let ask = |doubt: Option<&str>, replace| {
            let doubt = doubt.map(|reason| Doubt {
                reason: reason.into(),
                reason_code: "empty".into(),
            });
            allowed(
                "db",
                &Sides {
                    schema: SCHEMA,
                    target: "a".into(),
                    other: "b".into(),
                    sides: Vec::new(),
                    doubt,
                },
                replace,
            )
        };
        assert!(
            ask(None, None).is_ok()
                && ask(None, Some("b")).is_ok()
                && ask(Some("a has nothing"), Some("b")).is_ok()
        );
        let refused = ask(Some("a has nothing"), None).unwrap_err();
        assert_eq!(refused.kind, FailureKind::Refused);
        assert!(
            refused
                .cure
                .contains("`understudy promote db --node b --accept first`"),
            "{refused}"
        );
        assert!(
            refused
                .cure
                .contains("`understudy promote db --node a --accept first --replace b`"),
            "{refused}"
        );
        assert_eq!(
            ask(Some("a has nothing"), Some("a")).unwrap_err().kind,
            FailureKind::Usage
        );
    }
}
