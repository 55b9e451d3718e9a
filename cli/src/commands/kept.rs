//! `understudy kept`: the trees of data that gave way.

use crate::args::{Global, KeptArgs};
use crate::engine::Request;
use crate::engine::api::{Confirmed, Exported, Kept, KeptTree, PendingCopy, PutBack, Waived};
use crate::model::{ClusterStatus, ModuleStatus};
use crate::{engine, node, output, render, replica};
use cluster::api::{self, Forwarded, ToEngine};
use cluster::verdict::snapshot::CRASH_CONSISTENT;
use fsrepl::kept::consistent::Shown;
use fsrepl::node::options::Outcome;
use fsrepl::report::{Failure, FailureKind};
use serde::de::DeserializeOwned;
use serde_json::json;
use std::path::Path;
use std::time::Duration;

/// Removing or copying a tree takes as long as its files.
const PATIENCE: Duration = Duration::from_secs(3600);
/// Putting a state back takes as long as what the resync had changed.
const PUT_BACK: Duration = Duration::from_secs(3600);

pub fn run(args: &KeptArgs, global: &Global) -> Outcome {
    let words: Vec<&str> = args.words.iter().map(String::as_str).collect();
    match words[..] {
        [] => list(None, global),
        [name, "restore"] => restore(name, args, global),
        [name, "waive"] => waive(name, args, global),
        ["remove", id] => remove(None, id, global),
        ["export", id, to] => export(None, id, to, global),
        [name, "export", id, to] => export(Some(name), id, to, global),
        [name] if !["remove", "export", "waive"].contains(&name) => list(Some(name), global),
        [name, "remove", id] => remove(Some(name), id, global),
        _ => Err(Failure::new(
            FailureKind::Usage,
            "cannot tell what to do",
            "`kept` takes a replica's name, and `remove ID`, `export ID DIR`, `restore` or `waive`",
            "see `understudy kept --help`",
        )),
    }
}

/// One replica that may keep something.
enum Keeper {
    /// An engine of this node, by hand.
    Engine(String),
    /// A module on a node, whether it runs there or not.
    Module(String, String),
}

impl Keeper {
    fn name(&self) -> &str {
        match self {
            Keeper::Engine(name) | Keeper::Module(name, _) => name,
        }
    }

    fn node(&self) -> Option<&str> {
        match self {
            Keeper::Engine(_) => None,
            Keeper::Module(_, node) => Some(node),
        }
    }

    fn ask<A: DeserializeOwned>(&self, request: Request, global: &Global) -> Result<A, Failure> {
        match self {
            Keeper::Engine(name) => engine::ask(&global.run, name, &request, PATIENCE),
            Keeper::Module(name, node) => {
                let to = ToEngine {
                    module: name.clone(),
                    node: Some(node.clone()),
                    directory: None,
                    request,
                };
                node::ask(global, &api::Request::Engine(to), PATIENCE)
                    .map(|answer: Forwarded<A>| answer.answer)
            }
        }
    }

    /// The trees that are kept there.
    fn trees(&self, global: &Global) -> Result<Kept, Failure> {
        let mut response: Kept = self.ask(Request::Kept {}, global)?;
        let named = |tree| KeptTree {
            module: Some(self.name().to_owned()),
            node: self.node().map(str::to_owned),
            ..tree
        };
        response.kept = response.kept.into_iter().map(named).collect();
        Ok(response)
    }
}

/// The modules, as the daemon knows them; without a daemon there are none.
fn cluster(global: &Global) -> Result<ClusterStatus, Failure> {
    match node::status(global, None) {
        Ok(cluster) => Ok(cluster),
        Err(failure) if node::is_away(&failure) => Ok(ClusterStatus::default()),
        Err(failure) => Err(failure),
    }
}

/// The replicas that are meant: those of modules on all nodes that are heard, and the other engines of this node.
fn keepers(
    name: Option<&str>,
    cluster: &ClusterStatus,
    global: &Global,
) -> Result<Vec<Keeper>, Failure> {
    let running = engine::list(&global.run)?;
    let mut keepers = Vec::new();
    for module in cluster
        .modules
        .iter()
        .filter(|module| module.is_mirror() && name.is_none_or(|name| name == module.name))
    {
        let heard = module.nodes.iter().filter(|on| on.reachable);
        keepers.extend(heard.map(|on| Keeper::Module(module.name.clone(), on.node.clone())));
    }
    match name {
        Some(name) if cluster.module(name).is_some() => {}
        Some(name) => keepers.push(Keeper::Engine(replica::running(name, &running))),
        None => keepers.extend(
            running
                .into_iter()
                .filter(|name| !cluster.owns(name))
                .map(Keeper::Engine),
        ),
    }
    if keepers.is_empty() {
        return Err(match name {
            Some(name) => {
                let cure = format!(
                    "start it, or look into .understudy/kept in its directories; `understudy status {name}` says how it is"
                );
                Failure::new(
                    FailureKind::Refused,
                    format!("cannot look at {name}"),
                    "it does not run on any node that is heard",
                    cure,
                )
            }
            None => {
                let why = format!(
                    "no replica runs here (no control socket in {})",
                    global.run.display()
                );
                let cure = "start one with `understudy start`, `understudy mount` or `understudy receive`, or name the right --run directory";
                Failure::new(FailureKind::Unreachable, "cannot look", why, cure)
            }
        });
    }
    Ok(keepers)
}

/// What is kept, and why some could not be asked; a failure if none could.
fn look(
    name: Option<&str>,
    cluster: &ClusterStatus,
    global: &Global,
) -> Result<Vec<(Keeper, Kept)>, Failure> {
    let mut found = Vec::new();
    let mut last = None;
    for keeper in keepers(name, cluster, global)? {
        match keeper.trees(global) {
            Ok(trees) => found.push((keeper, trees)),
            Err(failure) => {
                tracing::warn!(
                    module = keeper.name(),
                    node = keeper.node(),
                    "not known what is kept there: {failure}"
                );
                last = Some(failure);
            }
        }
    }
    match last {
        Some(failure) if found.is_empty() => Err(failure),
        _ => Ok(found),
    }
}

/// States from before a resync on this node: of its modules, whether an engine runs or not, and of other engines.
fn states(name: Option<&str>, cluster: &ClusterStatus, global: &Global) -> Vec<(String, Shown)> {
    let running = engine::list(&global.run).unwrap_or_default();
    let wanted =
        |one: &str| name.is_none_or(|name| name == one || replica::running(name, &running) == one);
    let engines = running
        .iter()
        .filter(|name| !cluster.owns(name) && wanted(name))
        .map(|name| {
            let answer = engine::ask::<Kept>(&global.run, name, &Request::Kept {}, PATIENCE)
                .unwrap_or_default();
            (name.clone(), answer.consistent)
        });
    let of_modules = cluster
        .modules
        .iter()
        .filter(|module| wanted(&module.name))
        .map(|module| (module.name.clone(), module.consistent.clone()));
    of_modules
        .chain(engines)
        .filter_map(|(name, state)| Some((name, state?)))
        .collect()
}

/// Puts the state from before an unfinished resync back.
fn restore(name: &str, args: &KeptArgs, global: &Global) -> Outcome {
    let answer: PutBack = if cluster(global)?
        .module(name)
        .is_some_and(ModuleStatus::is_mirror)
    {
        let asked = api::Request::PutBack {
            module: name.to_owned(),
            node: args.node.clone(),
            dry_run: args.dry_run,
        };
        node::ask(global, &asked, PUT_BACK)?
    } else {
        let running = engine::list(&global.run)?;
        engine::ask(
            &global.run,
            &replica::running(name, &running),
            &Request::KeptRestore {
                dry_run: args.dry_run,
            },
            PUT_BACK,
        )?
    };
    if global.json {
        output::object(&answer);
    } else if let Some(done) = answer.put_back.filter(|_| !args.dry_run) {
        let (names, objects, bytes) = (done.names, done.objects, render::bytes(done.bytes));
        output::line(&format!(
            "{name} is what it was before the resync: {names} names and {objects} objects put back, {bytes} of content. It is outdated; \
             `understudy promote {name} --accept outdated` serves from it"
        ));
        if done.crash_consistent {
            output::line(&format!("The restored data is {CRASH_CONSISTENT}."));
        }
    } else {
        output::line(&format!(
            "the state of {name} from before the resync can be put back; nothing was changed"
        ));
    }
    Ok(())
}

/// Allows a blocked resync to proceed without its conflict copy.
fn waive(name: &str, args: &KeptArgs, global: &Global) -> Outcome {
    let (dry_run, mut last_error) = (args.dry_run, None);
    let is_chosen = |keeper: &Keeper| args.node.is_none() || keeper.node() == args.node.as_deref();
    // Only the secondary can have an outstanding copy.
    for keeper in keepers(Some(name), &cluster(global)?, global)?
        .into_iter()
        .filter(is_chosen)
    {
        let at_risk = match keeper.ask::<Waived>(Request::KeptWaive { dry_run }, global) {
            Ok(Waived {
                waived: true,
                at_risk,
                ..
            }) => at_risk,
            Ok(_) => continue,
            Err(err) => {
                last_error = Some(err);
                continue;
            }
        };
        let node = keeper.node().unwrap_or("this node");
        if global.json {
            let node = keeper.node();
            output::object(
                &json!({ "module": name, "node": node, "dry_run": dry_run, "at_risk": at_risk }),
            );
        } else if dry_run {
            for data in &at_risk {
                output::text(&render::data_at_risk(node, data));
            }
            output::line(&format!(
                "the resync of {name} would discard the data that only {node} has; nothing was changed"
            ));
        } else {
            output::line(&format!(
                "the resync of {name} will now discard the data that only {node} has"
            ));
        }
        return Ok(());
    }
    Err(last_error.unwrap_or_else(|| {
        Failure::new(
            FailureKind::Refused,
            format!("cannot waive a conflict copy of {name}"),
            "no resync is waiting for one",
            format!("run `understudy status {name}` to see the current state"),
        )
    }))
}

fn list(name: Option<&str>, global: &Global) -> Outcome {
    let cluster = cluster(global);
    let none = ClusterStatus::default();
    let states = states(name, cluster.as_ref().unwrap_or(&none), global);
    let found = match cluster.and_then(|cluster| look(name, &cluster, global)) {
        // No engine, and yet something to tell.
        Err(_) if !states.is_empty() => Vec::new(),
        other => other?,
    };
    let all: Vec<&KeptTree> = found.iter().flat_map(|(_, trees)| &trees.kept).collect();
    let pending: Vec<(&Keeper, &PendingCopy)> = found
        .iter()
        .flat_map(|(keeper, response)| response.pending.iter().map(move |copy| (keeper, copy)))
        .collect();
    if global.json {
        let named = |(name, state): &(String, Shown)| {
            let mut state = json!(state);
            state["module"] = json!(name);
            state
        };
        let pending = pending.iter().map(|(keeper, copy)| {
            json!({ "module": keeper.name(), "node": keeper.node(), "path": copy.path, "error": copy.error })
        });
        output::object(
            &json!({ "kept": all, "pending": Vec::from_iter(pending), "consistent": states.iter().map(named).collect::<Vec<_>>() }),
        );
        return Ok(());
    }
    states
        .iter()
        .for_each(|(name, state)| output::text(&render::consistent(name, state)));
    for (keeper, copy) in &pending {
        output::text(&render::pending_copy(keeper.name(), keeper.node(), copy));
    }
    if all.is_empty() && !(states.is_empty() && pending.is_empty()) {
        return Ok(());
    }
    if all.is_empty() {
        output::line("nothing is kept");
    } else {
        all.iter()
            .for_each(|tree| output::text(&render::kept(tree)));
    }
    Ok(())
}

/// Who has the tree of this name.
fn keeper_of(name: Option<&str>, id: &str, what: &str, global: &Global) -> Result<Keeper, Failure> {
    let found = look(name, &cluster(global)?, global)?
        .into_iter()
        .find(|(_, trees)| trees.kept.iter().any(|tree| tree.id == id));
    found.map(|(keeper, _)| keeper).ok_or_else(|| {
        let (why, cure) = (
            "nothing of that name is kept",
            "`understudy kept` lists what is",
        );
        Failure::new(
            FailureKind::Failed,
            format!("cannot {what} {id}"),
            why,
            cure,
        )
    })
}

fn remove(name: Option<&str>, id: &str, global: &Global) -> Outcome {
    let keeper = keeper_of(name, id, "remove", global)?;
    keeper.ask::<Confirmed>(Request::KeptRemove { id: id.to_owned() }, global)?;
    if global.json {
        let (name, node) = (keeper.name(), keeper.node());
        output::object(&json!({ "module": name, "node": node, "removed": id }));
    }
    Ok(())
}

/// Copies a tree out, on the node where it lies.
fn export(name: Option<&str>, id: &str, to: &str, global: &Global) -> Outcome {
    let keeper = keeper_of(name, id, "copy", global)?;
    let to = std::path::absolute(to).unwrap_or_else(|_| Path::new(to).to_owned());
    let answer: Exported = keeper.ask(
        Request::KeptExport {
            id: id.to_owned(),
            to: to.clone(),
        },
        global,
    )?;
    let (name, node) = (keeper.name(), keeper.node());
    if global.json {
        let mut value = json!(answer);
        value["module"] = json!(name);
        value["node"] = json!(node);
        output::object(&value);
        return Ok(());
    }
    let place = node.map(|node| format!(" on {node}")).unwrap_or_default();
    let what = if answer.whole {
        "everything as it was there: an application can be started on it, away from the address and port of the one that serves"
    } else {
        "only what had changed there: single files can be used, a database cannot be started on it"
    };
    output::line(&output::one_line(&format!(
        "{}{place} holds {what}",
        to.display()
    )));
    Ok(())
}
