//! `understudy conflicts`: manages conflict copies and pre-resync snapshots.

use crate::args::{ConflictsArgs, Global};
use crate::engine::Request;
use crate::engine::api::{
    ConflictCopies, ConflictCopyInfo, ExportResponse, PendingCopy, RemoveResponse, RestoreResponse,
    WaiveResponse, group_conflict_copies,
};
use crate::model::{ClusterStatus, ModuleStatus};
use crate::{engine, node, output, render, replica};
use cluster_api::health::snapshot::CRASH_CONSISTENT;
use cluster_api::{self as api, EngineRequest, EngineResponse};
use fsrepl::engine::control::conflict_commands::handle_offline_request;
use fsrepl::engine::control::decode_response;
use fsrepl::engine::mount::has_engine_mount;
use fsrepl::engine::options::{DirectoryOptions, EngineResult};
use fsrepl::engine::records::registry::Registry;
use fsrepl::preserve::conflict_copy::MoveStage;
use fsrepl::preserve::snapshot::SnapshotStatus;
use fsrepl_types::report::{Failure, FailureKind};
use serde::de::DeserializeOwned;
use serde_json::json;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Timeout for conflict copy requests. Removing or exporting a copy takes time in proportion to its
/// files.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3600);
/// Timeout for restoring a pre-resync snapshot, which takes time in proportion to the changes that
/// the resync made.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(3600);

pub fn run_conflict_copy_command(args: &ConflictsArgs, global: &Global) -> EngineResult {
    let arguments: Vec<&str> = args.arguments.iter().map(String::as_str).collect();
    match arguments[..] {
        [] => {
            reject_options_for_listing(args)?;
            print_conflict_copies_and_snapshots(None, global)
        }
        [name, "restore"] => restore_pre_resync_snapshot(name, args, global),
        [name, "waive"] => waive_resync_obstacle(name, args, global),
        ["remove", id] => remove_conflict_copy(None, id, args, global),
        ["export", id, to] => export_conflict_copy(None, id, to, args, global),
        [name, "export", id, to] => export_conflict_copy(Some(name), id, to, args, global),
        [name] if !["remove", "export", "waive"].contains(&name) => {
            reject_options_for_listing(args)?;
            print_conflict_copies_and_snapshots(Some(name), global)
        }
        [name, "remove", id] => remove_conflict_copy(Some(name), id, args, global),
        _ => Err(Failure::new(
            FailureKind::Usage,
            "invalid arguments",
            "`conflicts` takes a replica name, followed by `remove ID`, `export ID DIR`, \
             `restore` or `waive`",
            "see `understudy conflicts --help`",
        )),
    }
}

fn reject_options_for_listing(args: &ConflictsArgs) -> EngineResult {
    if args.dry_run || args.node.is_some() {
        return Err(Failure::new(
            FailureKind::Usage,
            "cannot list conflict copies",
            "--dry-run and --node apply only to `export`, `remove`, `restore` and `waive`",
            "omit these options",
        ));
    }
    Ok(())
}

/// A replica that may hold conflict copies.
enum CopyHolder {
    /// A manually started engine on this node, by name.
    Engine(String),
    /// A module name and a node name. The module does not have to be running on that node.
    Module(String, String),
    /// A replica on this node that belongs to no module and has no engine, with its directories.
    Unused(String, Vec<DirectoryOptions>),
}

impl CopyHolder {
    fn name(&self) -> &str {
        match self {
            CopyHolder::Engine(name)
            | CopyHolder::Module(name, _)
            | CopyHolder::Unused(name, _) => name,
        }
    }

    fn node(&self) -> Option<&str> {
        match self {
            CopyHolder::Engine(_) | CopyHolder::Unused(..) => None,
            CopyHolder::Module(_, node) => Some(node),
        }
    }

    fn send_engine_request<A: DeserializeOwned>(
        &self,
        request: Request,
        global: &Global,
    ) -> Result<A, Failure> {
        match self {
            CopyHolder::Engine(name) => {
                engine::call_engine(&global.run, name, &request, REQUEST_TIMEOUT)
            }
            CopyHolder::Unused(name, directories) => {
                let all: Vec<usize> = (0..directories.len()).collect();
                decode_response(name, handle_offline_request(directories, &all, &request)?)
            }
            CopyHolder::Module(name, node) => {
                let engine_request = EngineRequest {
                    module: name.clone(),
                    node: Some(node.clone()),
                    directory: None,
                    request,
                };
                node::call_daemon(
                    global,
                    &api::Request::Engine(engine_request),
                    REQUEST_TIMEOUT,
                )
                .map(|response: EngineResponse<A>| response.answer)
            }
        }
    }

    /// Lists the conflict copies of this replica.
    fn list_conflict_copies(&self, global: &Global) -> Result<ConflictCopies, Failure> {
        let mut response: ConflictCopies =
            self.send_engine_request(Request::ListConflictCopies {}, global)?;
        let with_origin = |copy| ConflictCopyInfo {
            module: Some(self.name().to_owned()),
            node: self.node().map(str::to_owned),
            ..copy
        };
        response.conflict_copies = response
            .conflict_copies
            .into_iter()
            .map(with_origin)
            .collect();
        Ok(response)
    }
}

/// Returns the cluster status, or an empty status if the daemon is not running.
fn fetch_cluster_status(global: &Global) -> Result<ClusterStatus, Failure> {
    match node::fetch_cluster_status(global, None) {
        Ok(cluster) => Ok(cluster),
        Err(failure) if node::is_daemon_down(&failure) => Ok(ClusterStatus::default()),
        Err(failure) => Err(failure),
    }
}

/// Returns the replicas selected by `name`, or all of them for `None`: the mirror modules on every
/// reachable node, and the local engines that belong to no module.
fn select_replicas(
    name: Option<&str>,
    cluster: &ClusterStatus,
    global: &Global,
) -> Result<Vec<CopyHolder>, Failure> {
    let running = engine::list_running_engines(&global.run)?;
    let mut holders = Vec::new();
    for module in cluster
        .modules
        .iter()
        .filter(|module| module.is_mirror() && name.is_none_or(|name| name == module.name))
    {
        let reachable = module
            .nodes
            .iter()
            .filter(|node_status| node_status.reachable);
        holders.extend(
            reachable.map(|node_status| {
                CopyHolder::Module(module.name.clone(), node_status.node.clone())
            }),
        );
    }
    let is_unused = |other: &str| {
        name.is_none_or(|name| name == other)
            && cluster.module(other).is_none()
            && !running.iter().any(|name| name == other)
    };
    // Without a daemon, a module's replica would be mistaken for an unused one.
    if !cluster.node.is_empty() {
        holders.extend(list_unused_replicas(global, is_unused)?);
    }
    match name {
        Some(name) if cluster.module(name).is_some() || !holders.is_empty() => {}
        Some(name) => holders.push(CopyHolder::Engine(replica::resolve_running_replica(
            name, &running,
        ))),
        None => holders.extend(
            running
                .into_iter()
                .filter(|name| !cluster.manages_engine(name))
                .map(CopyHolder::Engine),
        ),
    }
    if holders.is_empty() {
        return Err(match name {
            Some(name) => {
                let hint = format!(
                    "start the module, or look in .understudy/conflicts in its replicated \
                     directories; `understudy status {name}` shows its state"
                );
                Failure::new(
                    FailureKind::Refused,
                    format!("cannot list the conflict copies of {name}"),
                    "it is not running on any reachable node",
                    hint,
                )
            }
            None => {
                let reason = format!(
                    "no replica is running on this node (no control socket in {})",
                    global.run.display()
                );
                let hint = "start one with `understudy start`, `understudy mount` or `understudy \
                     receive`, or pass the correct --run directory";
                Failure::new(
                    FailureKind::Unreachable,
                    "cannot list conflict copies",
                    reason,
                    hint,
                )
            }
        });
    }
    Ok(holders)
}

/// Returns the selected replicas that a removed or moved module has left on this node.
fn list_unused_replicas(
    global: &Global,
    is_selected: impl Fn(&str) -> bool,
) -> Result<Vec<CopyHolder>, Failure> {
    let mut replicas: BTreeMap<String, Vec<DirectoryOptions>> = BTreeMap::new();
    for record in Registry::new(&global.state).list()? {
        let path = PathBuf::from(record.dir);
        if is_selected(&record.name) && !has_engine_mount(&path) {
            let name = path
                .file_name()
                .unwrap_or_default()
                .to_string_lossy()
                .into_owned();
            let directory = DirectoryOptions {
                name,
                path,
                exclude: Vec::new(),
                volume: None,
            };
            replicas.entry(record.name).or_default().push(directory);
        }
    }
    Ok(replicas
        .into_iter()
        .map(|(name, directories)| CopyHolder::Unused(name, directories))
        .collect())
}

/// Lists the conflict copies of each selected replica. A failed query is logged as a warning; an
/// error is returned only if every query fails.
fn collect_conflict_copies(
    name: Option<&str>,
    cluster: &ClusterStatus,
    global: &Global,
) -> Result<Vec<(CopyHolder, ConflictCopies)>, Failure> {
    let mut found = Vec::new();
    let mut last_error = None;
    for holder in select_replicas(name, cluster, global)? {
        match holder.list_conflict_copies(global) {
            Ok(copies) => found.push((holder, copies)),
            Err(failure) => {
                tracing::warn!(
                    module = holder.name(),
                    node = holder.node(),
                    "failed to list conflict copies: {}",
                    failure.without_hint()
                );
                last_error = Some(failure);
            }
        }
    }
    match last_error {
        Some(failure) if found.is_empty() => Err(failure),
        _ => Ok(found),
    }
}

/// Returns the pre-resync snapshots on this node: those of its modules, whether or not an engine is
/// running, and those of manually started engines.
fn collect_pre_resync_snapshots(
    name: Option<&str>,
    cluster: &ClusterStatus,
    global: &Global,
) -> Vec<(String, SnapshotStatus)> {
    let running = engine::list_running_engines(&global.run).unwrap_or_default();
    let is_selected = |candidate: &str| {
        name.is_none_or(|name| {
            name == candidate || replica::resolve_running_replica(name, &running) == candidate
        })
    };
    let engines = running
        .iter()
        .filter(|name| !cluster.manages_engine(name) && is_selected(name))
        .map(|name| {
            let response = engine::call_engine::<ConflictCopies>(
                &global.run,
                name,
                &Request::ListConflictCopies {},
                REQUEST_TIMEOUT,
            )
            .unwrap_or_default();
            (name.clone(), response.snapshot)
        });
    let module_snapshots = cluster
        .modules
        .iter()
        .filter(|module| is_selected(&module.name))
        .map(|module| (module.name.clone(), module.snapshot.clone()));
    module_snapshots
        .chain(engines)
        .filter_map(|(name, snapshot)| Some((name, snapshot?)))
        .collect()
}

/// Restores the snapshot that was taken before an unfinished resync.
fn restore_pre_resync_snapshot(name: &str, args: &ConflictsArgs, global: &Global) -> EngineResult {
    let is_module = fetch_cluster_status(global)?
        .module(name)
        .is_some_and(ModuleStatus::is_mirror);
    let response: RestoreResponse = if is_module {
        let request = api::Request::RestoreSnapshot {
            module: name.to_owned(),
            node: args.node.clone(),
            dry_run: args.dry_run,
        };
        node::call_daemon(global, &request, RESTORE_TIMEOUT)?
    } else if args.node.is_some() {
        return Err(Failure::new(
            FailureKind::Usage,
            format!("cannot restore the pre-resync snapshot of {name}"),
            "--node applies only to a mirror module of a running daemon",
            "run the command without --node on the node that has the snapshot",
        ));
    } else {
        let running = engine::list_running_engines(&global.run)?;
        engine::call_engine(
            &global.run,
            &replica::resolve_running_replica(name, &running),
            &Request::RestoreSnapshot {
                dry_run: args.dry_run,
            },
            RESTORE_TIMEOUT,
        )?
    };
    if global.json {
        output::print_json(&response);
    } else if let Some(restored) = response.restored.filter(|_| !args.dry_run) {
        let (names, objects, bytes) = (
            render::format_count(restored.names, "directory entry"),
            render::format_count(restored.objects, "object"),
            render::format_bytes(restored.bytes),
        );
        let next_step = match is_module {
            true => format!("run `understudy promote {name} --accept outdated`"),
            false => "see \"Serving an outdated copy\" in the manual".to_owned(),
        };
        output::print_line(&format!(
            "{name} was restored to its pre-resync snapshot: {names}, {objects} and {bytes} of \
             content were reverted. The data is outdated; to serve it, {next_step}"
        ));
        if restored.crash_consistent {
            output::print_line(&format!("The restored data is {CRASH_CONSISTENT}."));
        }
    } else {
        output::print_line(&format!(
            "the pre-resync snapshot of {name} can be restored; nothing was changed"
        ));
    }
    Ok(())
}

/// Allows a blocked resync to proceed without the conflict copy or the snapshot that blocks it.
fn waive_resync_obstacle(name: &str, args: &ConflictsArgs, global: &Global) -> EngineResult {
    let (dry_run, mut last_error) = (args.dry_run, None);
    let is_chosen =
        |holder: &CopyHolder| args.node.is_none() || holder.node() == args.node.as_deref();
    // Send the request to each selected replica until one accepts it. Only the secondary can be
    // waiting to make a conflict copy.
    for holder in select_replicas(Some(name), &fetch_cluster_status(global)?, global)?
        .into_iter()
        .filter(is_chosen)
    {
        let (at_risk, snapshot) = match holder
            .send_engine_request::<WaiveResponse>(Request::WaivePreservation { dry_run }, global)
        {
            Ok(WaiveResponse {
                waived: true,
                at_risk,
                snapshot,
                ..
            }) => (at_risk, snapshot),
            Ok(_) => continue,
            Err(err) => {
                last_error = Some(err);
                continue;
            }
        };
        let node = holder.node().unwrap_or("this node");
        if global.json {
            let node = holder.node();
            output::print_json(&json!({
                "module": name,
                "node": node,
                "dry_run": dry_run,
                "at_risk": at_risk,
                "snapshot": snapshot,
            }));
        } else if snapshot && dry_run {
            output::print_line(&format!(
                "the resync of {name} would run without a snapshot, and leave {node} without a \
                 usable copy until it completes; nothing was changed"
            ));
        } else if snapshot {
            output::print_line(&format!(
                "the resync of {name} will now run without a snapshot; {node} has no usable copy \
                 until it completes"
            ));
        } else if dry_run {
            for data in &at_risk {
                output::print_text(&render::render_data_lost_without_conflict_copy(node, data));
            }
            output::print_line(&format!(
                "the resync of {name} would discard the data that only {node} has; nothing was \
                 changed"
            ));
        } else {
            output::print_line(&format!(
                "the resync of {name} will now discard the data that only {node} has"
            ));
        }
        return Ok(());
    }
    Err(last_error.unwrap_or_else(|| {
        Failure::new(
            FailureKind::Refused,
            format!("cannot let {name} resync without a conflict copy or a snapshot"),
            "no resync is waiting for a conflict copy or for space",
            format!("run `understudy status {name}` to see the current state"),
        )
    }))
}

fn print_conflict_copies_and_snapshots(name: Option<&str>, global: &Global) -> EngineResult {
    let cluster = fetch_cluster_status(global);
    let empty_status = ClusterStatus::default();
    let snapshots =
        collect_pre_resync_snapshots(name, cluster.as_ref().unwrap_or(&empty_status), global);
    let found = match cluster.and_then(|cluster| collect_conflict_copies(name, &cluster, global)) {
        // Ignore the failure to list conflict copies if there are pre-resync snapshots to show,
        // which can be read without a running engine.
        Err(_) if !snapshots.is_empty() => Vec::new(),
        other => other?,
    };
    let all: Vec<&ConflictCopyInfo> = found
        .iter()
        .flat_map(|(_, copies)| &copies.conflict_copies)
        .collect();
    let pending: Vec<(&CopyHolder, &PendingCopy)> = found
        .iter()
        .flat_map(|(holder, response)| response.pending.iter().map(move |copy| (holder, copy)))
        .collect();
    if global.json {
        let with_origin = |(name, snapshot): &(String, SnapshotStatus)| {
            let mut snapshot = json!(snapshot);
            snapshot["module"] = json!(name);
            snapshot
        };
        let pending = pending.iter().map(|(holder, copy)| {
            json!({
                "module": holder.name(),
                "node": holder.node(),
                "path": copy.path,
                "error": copy.error,
            })
        });
        output::print_json(&json!({
            "conflict_copies": all,
            "pending": Vec::from_iter(pending),
            "snapshot": snapshots.iter().map(with_origin).collect::<Vec<_>>(),
        }));
        return Ok(());
    }
    snapshots.iter().for_each(|(name, snapshot)| {
        output::print_text(&render::render_pre_resync_snapshot(name, snapshot))
    });
    for (holder, copy) in &pending {
        output::print_text(&render::render_pending_conflict_copy(
            holder.name(),
            holder.node(),
            copy,
        ));
    }
    if all.is_empty() && !(snapshots.is_empty() && pending.is_empty()) {
        return Ok(());
    }
    if all.is_empty() {
        output::print_line("no conflict copies");
    }
    for (_, copies) in &found {
        for parts in group_conflict_copies(&copies.conflict_copies) {
            output::print_text(&render::render_conflict_copy(
                &parts,
                &copies.directory_names,
            ));
        }
    }
    Ok(())
}

/// Selects the replica that holds the conflict copy `id`, on `node` if given, and returns it with
/// the parts of the copy. Fails unless exactly one replica matches, because copies on different
/// nodes hold different data. `verb` names the operation in the error message.
fn select_conflict_copy(
    found: Vec<(CopyHolder, ConflictCopies)>,
    id: &str,
    node: Option<&str>,
    verb: &str,
) -> Result<(CopyHolder, Vec<ConflictCopyInfo>), Failure> {
    let mut matching = Vec::new();
    for (holder, mut copies) in found {
        copies.conflict_copies.retain(|part| part.id == id);
        if !copies.conflict_copies.is_empty() && (node.is_none() || holder.node() == node) {
            matching.push((holder, copies.conflict_copies));
        }
    }
    if matching.len() > 1 {
        return Err(Failure::new(
            FailureKind::Usage,
            format!("cannot {verb} {id}"),
            "several replicas have a conflict copy with that ID",
            "specify the module and --node; `understudy conflicts` lists the conflict copies",
        ));
    }
    matching.pop().ok_or_else(|| {
        let location = node.map(|node| format!(" on {node}")).unwrap_or_default();
        Failure::new(
            FailureKind::Failed,
            format!("cannot {verb} {id}"),
            format!("there is no conflict copy with that ID{location}"),
            "run `understudy conflicts` to list the conflict copies",
        )
    })
}

/// Prints the conflict copy that a command would remove, or export to `destination`.
fn print_dry_run(
    holder: &CopyHolder,
    id: &str,
    parts: &[ConflictCopyInfo],
    destination: Option<&Path>,
    global: &Global,
) {
    let (name, node) = (holder.name(), holder.node());
    let files: u64 = parts.iter().map(|part| part.files).sum();
    let bytes: u64 = parts.iter().map(|part| part.bytes).sum();
    let destination = destination.map(|path| path.display().to_string());
    if global.json {
        output::print_json(&json!({
            "schema": output::SCHEMA, "dry_run": true, "module": name, "node": node, "id": id,
            "files": files, "bytes": bytes, "to": destination,
        }));
        return;
    }
    let location = node.map(|node| format!(" on {node}")).unwrap_or_default();
    let is_export = destination.is_some();
    let effect = match destination {
        Some(path) => format!("exported to {path}"),
        None => "removed".to_owned(),
    };
    output::print_line(&output::to_single_line(&format!(
        "conflict copy {id} of {name}{location} ({}, {}) would be {effect}; nothing was changed",
        render::format_count(files, "file"),
        render::format_bytes(bytes)
    )));
    let has_blocks = |part: &ConflictCopyInfo| part.image.is_some() || part.large_files.is_some();
    if is_export && parts.iter().any(has_blocks) {
        output::print_line(
            "The export also needs space for the whole of each large file or volume.",
        );
    }
}

fn remove_conflict_copy(
    name: Option<&str>,
    id: &str,
    args: &ConflictsArgs,
    global: &Global,
) -> EngineResult {
    let found = collect_conflict_copies(name, &fetch_cluster_status(global)?, global)?;
    let (holder, parts) = select_conflict_copy(found, id, args.node.as_deref(), "remove")?;
    // A dry run sends no request, so that an engine of another version cannot take it for a
    // removal.
    if args.dry_run {
        if parts
            .iter()
            .any(|part| part.moving.is_some_and(MoveStage::is_moving_files))
        {
            return Err(Failure::new(
                FailureKind::Refused,
                format!("cannot remove conflict copy {id}"),
                "files are still being moved into it",
                "the move resumes when the primary connects, so start the primary and try again",
            ));
        }
        print_dry_run(&holder, id, &parts, None, global);
        return Ok(());
    }
    let response: RemoveResponse =
        holder.send_engine_request(Request::RemoveConflictCopy { id: id.to_owned() }, global)?;
    let (name, node) = (holder.name(), holder.node());
    if global.json {
        let mut value = json!(response);
        value["module"] = json!(name);
        value["node"] = json!(node);
        value["removed"] = json!(id);
        output::print_json(&value);
        return Ok(());
    }
    let location = node.map(|node| format!(" on {node}")).unwrap_or_default();
    let directories = match response.directory_names.as_slice() {
        [] => String::new(),
        names => format!(" from {}", render::format_directory_names(names)),
    };
    output::print_line(&output::to_single_line(&format!(
        "removed conflict copy {id} of {name}{location}: {}, {}{directories}",
        render::format_count(response.files, "file"),
        render::format_bytes(response.bytes)
    )));
    Ok(())
}

/// Exports a conflict copy to a directory on the node that holds the copy.
fn export_conflict_copy(
    name: Option<&str>,
    id: &str,
    destination: &str,
    args: &ConflictsArgs,
    global: &Global,
) -> EngineResult {
    let found = collect_conflict_copies(name, &fetch_cluster_status(global)?, global)?;
    let (holder, parts) = select_conflict_copy(found, id, args.node.as_deref(), "copy")?;
    let destination =
        std::path::absolute(destination).unwrap_or_else(|_| Path::new(destination).to_owned());
    if args.dry_run {
        print_dry_run(&holder, id, &parts, Some(destination.as_path()), global);
        return Ok(());
    }
    let response: ExportResponse = holder.send_engine_request(
        Request::ExportConflictCopy {
            id: id.to_owned(),
            to: destination,
        },
        global,
    )?;
    let (name, node) = (holder.name(), holder.node());
    if global.json {
        let mut value = json!(response);
        value["module"] = json!(name);
        value["node"] = json!(node);
        output::print_json(&value);
        return Ok(());
    }
    for line in describe_export(&response, node) {
        output::print_line(&output::to_single_line(&line));
    }
    Ok(())
}

/// Returns the lines that state what an export contains and how it can be used.
fn describe_export(export: &ExportResponse, node: Option<&str>) -> Vec<String> {
    const CAN_START: &str = "an application can be started on it, using a different address and \
         port than the live instance";
    const CANNOT_START: &str =
        "individual files can be used, but a database cannot be started on it";
    let location = node.map(|node| format!(" on {node}")).unwrap_or_default();
    let subject = format!("{}{location}", export.to.display());
    let mut lines = vec![match (export.paths.is_empty(), export.whole) {
        (true, true) => format!("{subject} contains the complete directory tree: {CAN_START}"),
        (true, false) if !export.mixed_images.is_empty() => {
            format!("{subject} does not contain the exact image of the volume")
        }
        (true, false) => {
            format!("{subject} contains only the files that had changed: {CANNOT_START}")
        }
        (false, true) => format!("{subject} contains all directories of the module: {CAN_START}"),
        (false, false) => format!("{subject} is not a complete data set: {CANNOT_START}"),
    }];
    lines.extend(
        export
            .paths
            .iter()
            .map(|path| format!("  exported   {}", path.display())),
    );
    for (label, names, state) in [
        (
            "partial",
            &export.partial_directories,
            "only the changed files",
        ),
        ("missing", &export.missing_directories, "no files"),
    ] {
        if !names.is_empty() {
            let names = render::format_directory_names(names);
            lines.push(format!("  {label}    the copy has {state} of {names}"));
        }
    }
    lines.extend(export.mixed_images.iter().map(|path| {
        format!(
            "{} mixes the saved blocks with newer ones. Repair it with fsck before you mount it, \
             and check every file that you recover.",
            path.display()
        )
    }));
    if !export.mixed_files.is_empty() {
        lines.push(
            "Files whose names end in .mixed are not exact. They contain the saved blocks, but any \
             other block may be newer, or zero if the live file was truncated or removed."
                .to_owned(),
        );
        lines.extend(
            export
                .mixed_files
                .iter()
                .map(|path| format!("  mixed      {path}")),
        );
    }
    if export.whole && !export.paths.is_empty() {
        lines.push(
            "Symbolic links and settings in the export may still refer to the live directories. \
             Change them before you start the application."
                .to_owned(),
        );
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incomplete_export_names_the_affected_directories() {
        let export = serde_json::from_value(json!({
            "schema": 1, "exported": "1-a", "to": "/old", "whole": false, "files": 1, "bytes": 1,
            "paths": ["/old/data"], "partial_directories": ["data"],
            "missing_directories": ["wal", "logs"],
        }))
        .expect("a valid response");
        assert_eq!(
            describe_export(&export, Some("b")),
            [
                "/old on b is not a complete data set: individual files can be used, but a \
                 database cannot be started on it",
                "  exported   /old/data",
                "  partial    the copy has only the changed files of directory data",
                "  missing    the copy has no files of directories wal, logs",
            ]
        );
    }

    #[test]
    fn node_option_selects_among_copies_with_the_same_id() {
        let select = |node: Option<&str>| {
            let found = ["a", "b"].map(|holder| {
                let part = ConflictCopyInfo {
                    id: "1-a".into(),
                    ..ConflictCopyInfo::default()
                };
                let copies = ConflictCopies {
                    conflict_copies: vec![part],
                    ..ConflictCopies::default()
                };
                (CopyHolder::Module("db".into(), holder.into()), copies)
            });
            select_conflict_copy(Vec::from(found), "1-a", node, "remove")
                .map(|(holder, _)| holder.node().map(str::to_owned))
                .map_err(|failure| failure.kind)
        };
        assert_eq!(select(Some("b")), Ok(Some("b".to_owned())));
        assert_eq!(select(Some("c")), Err(FailureKind::Failed));
        assert_eq!(select(None), Err(FailureKind::Usage));
    }
}
