//! `understudy volume`: creates, lists and grows block volumes.

use super::apply::apply_config;
use crate::args::{
    Global, MountVolumeArgs, VolumeArgs, VolumeCommand, VolumeCreateArgs, VolumeGrowArgs,
    VolumeListArgs,
};
use crate::engine::api::{AddressedRequest, FreeSpace, GrowRequest, GrowResponse};
use crate::engine::api::{Status, VolumeStatus};
use crate::engine::{self, Request};
use crate::render::format_bytes;
use crate::render::table::render_plain_table;
use crate::{node, output};
use cluster_api::apply::{Purpose, Source};
use cluster_api::status::ModuleStatus;
use cluster_api::{EngineRequest, EngineResponse};
use cluster_config::add_volume::{NewVolume, VolumeAddition};
use cluster_config::load::{MODULE_FILE, MODULES_DIR, list_module_names};
use cluster_core::failover::State;
use fsrepl::engine::control::call_engine;
use fsrepl::engine::mount::has_engine_mount;
use fsrepl::engine::mount::private::open_superseded_directory;
use fsrepl::engine::options::EngineResult;
use fsrepl::engine::records::registry::{Registry, ReplicaRecord};
use fsrepl::engine::volume::ensure_space;
use fsrepl::identity::META_DIR;
use fsrepl::objects::trees::measure_tree_usage;
use fsrepl::os::sys::is_media_error;
use fsrepl_types::report::{Failure, FailureKind};
use fsrepl_types::volume::{Filesystem, VolumeOptions, align_size, check_size, device_path};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The time for which `grow --no-wait` waits for an early failure.
const NO_WAIT_TIMEOUT: Duration = Duration::from_secs(1);

pub fn run_volume_command(args: &VolumeArgs, global: &Global) -> EngineResult {
    match &args.command {
        VolumeCommand::Create(args) => create_volume(args, global),
        VolumeCommand::List(args) => list_volumes(args, global),
        VolumeCommand::Grow(args) => grow_volume(args, global),
        VolumeCommand::Check(args) => super::restore::check_volume(args, global),
    }
}

/// Converts the volume options of `mount` for the replica `name`.
pub fn build_standalone_options(
    args: &MountVolumeArgs,
    name: &str,
) -> Result<Option<VolumeOptions>, Failure> {
    let Some(size) = args.volume else {
        return Ok(None);
    };
    let invalid = |reason| Failure::new(FailureKind::Usage, "cannot use --volume", reason, "");
    if !cluster_config::is_valid_name(name) {
        let reason = "--name must consist of letters, digits, `.`, `_` and `-`";
        return Err(invalid(reason.to_owned()));
    }
    let mount = make_absolute(args.mount_point.as_deref());
    let filesystem = select_filesystem(args.filesystem, mount.as_deref());
    check_size(size, filesystem).map_err(|err| invalid(err.to_string()))?;
    Ok(Some(VolumeOptions {
        size: align_size(size),
        filesystem,
        mount,
        thin: args.thin,
        ..VolumeOptions::default()
    }))
}

fn select_filesystem(given: Option<Filesystem>, mount: Option<&Path>) -> Option<Filesystem> {
    given.or(mount.map(|_| Filesystem::Ext4))
}

fn make_absolute(path: Option<&Path>) -> Option<PathBuf> {
    let absolute = path.map(|path| std::path::absolute(path).unwrap_or_else(|_| path.to_owned()));
    absolute.map(|path| path.components().collect())
}

/// Returns the daemon's status of all modules, which is empty if no daemon is running.
fn fetch_modules(global: &Global) -> Result<Vec<ModuleStatus>, Failure> {
    match node::fetch_cluster_status(global, None) {
        Ok(cluster) => Ok(cluster.modules),
        Err(failure) if node::is_daemon_down(&failure) => Ok(Vec::new()),
        Err(failure) => Err(failure),
    }
}

pub(super) fn create_volume(args: &VolumeCreateArgs, global: &Global) -> EngineResult {
    let (module, name) = (&args.module, &args.name);
    let operation = format!("cannot create volume {name}");
    let failure = |kind, reason: String, hint: &str| Failure::new(kind, &operation, reason, hint);
    let file = global
        .config
        .join(MODULES_DIR)
        .join(module)
        .join(MODULE_FILE);
    match (file.exists(), args.nodes.is_empty()) {
        (false, true) => {
            let hint = "correct the name, or create the module by adding --nodes NODE,NODE";
            let reason = format!("there is no module {module}");
            return Err(failure(FailureKind::Usage, reason, hint));
        }
        (true, false) => {
            let reason = format!("module {module} already exists");
            return Err(failure(FailureKind::Usage, reason, "omit --nodes"));
        }
        _ => {}
    }
    if let Some(source) = args.from.as_ref().filter(|source| !source.is_dir()) {
        let reason = format!("{} is not a directory", source.display());
        let hint = "run the command on the node that has the data";
        return Err(failure(FailureKind::Usage, reason, hint));
    }
    let mut addition = VolumeAddition::plan(&global.config, module, &args.nodes, &to_volume(args))
        .map_err(|err| failure(FailureKind::Usage, err.to_string(), ""))?;
    addition.module.resolve_volume_directories(&global.state);
    let image = addition.image_path();
    if let Some(err) = image.metadata().err().filter(is_media_error) {
        let reason = format!("cannot read {}: {err}", image.display());
        return Err(failure(FailureKind::Failed, reason, "check its disk"));
    }
    if args.from.is_some() && image.exists() {
        let reason = format!(
            "the image {} already exists, and is never overwritten",
            image.display()
        );
        let hint = "choose another name, or omit --from to use that image";
        return Err(failure(FailureKind::Refused, reason, hint));
    }
    let registry = Registry::new(&global.state);
    let is_replica = |path: &Path| {
        let path = path.canonicalize().unwrap_or_else(|_| path.to_owned());
        matches!(registry.lookup(&path), Ok(Some(_)))
    };
    // The engine cannot tell a deleted image from a lost one, and would refuse to start.
    if let Some(directory) = image
        .parent()
        .filter(|path| is_replica(path) && !image.exists())
    {
        let reason = format!(
            "{} belonged to a volume whose image is missing",
            directory.display()
        );
        let hint = "restore the image, or choose another name or --directory for an empty volume";
        return Err(failure(FailureKind::Refused, reason, hint));
    }
    let statuses = fetch_modules(global)?;
    let status = statuses.iter().find(|status| status.name == *module);
    if status.is_some_and(is_started) || engine::list_running_engines(&global.run)?.contains(module)
    {
        return add_to_running_module(args, &addition, global);
    }
    let directories = addition
        .module
        .replicate
        .iter()
        .map(|table| &table.directory);
    let has_history = directories
        .chain(&addition.replaced_directory)
        .any(|path| is_replica(path));
    if !args.options.dry_run {
        addition
            .write()
            .map_err(|err| Failure::from_io(&operation, &err, ""))?;
    }
    let mut steps = vec!["config apply".to_owned()];
    steps.push(match has_history {
        true => format!("start {module}"),
        false => format!("promote {module} --accept first"),
    });
    let steps: Vec<_> = steps
        .iter()
        .map(|step| format!("understudy {step}"))
        .collect();
    print_addition(args, &addition, &steps, global);
    Ok(())
}

fn to_volume(args: &VolumeCreateArgs) -> NewVolume {
    let copy_from = make_absolute(args.from.as_deref());
    let mount = make_absolute(args.mount.as_deref()).or(copy_from.clone());
    NewVolume {
        name: args.name.clone(),
        directory: make_absolute(args.directory.as_deref()),
        options: VolumeOptions {
            size: args.size,
            filesystem: select_filesystem(args.filesystem, mount.as_deref()),
            mount,
            mount_options: copy_from
                .as_deref()
                .map(fsrepl::engine::volume::list_mount_restrictions)
                .unwrap_or_default(),
            thin: args.thin,
            copy_from,
        },
    }
}

fn is_started(module: &ModuleStatus) -> bool {
    let local = module.state_on_node(&module.node);
    module.primary_node().is_some() || local.is_some_and(|local| local.state != State::Stop)
}

/// Applies `addition` like any other change of the configuration.
fn add_to_running_module(
    args: &VolumeCreateArgs,
    addition: &VolumeAddition,
    global: &Global,
) -> EngineResult {
    if addition.replaced_directory.is_some() && !global.json {
        output::print_line("In a volume, a failover keeps only what the application has flushed.");
    }
    let applied = apply_config(
        Source::Edited(addition.to_edit()),
        Purpose::Change,
        &args.options,
        global,
    )?;
    if let Some(path) = addition
        .replaced_directory
        .as_ref()
        .filter(|_| applied.started_at.is_some() && !global.json)
    {
        output::print_line(&format!(
            "The old files in {} remain on both nodes; `understudy volume list` shows their size.",
            path.display()
        ));
    }
    Ok(())
}

fn print_addition(
    args: &VolumeCreateArgs,
    addition: &VolumeAddition,
    next_steps: &[String],
    global: &Global,
) {
    let image = addition.image_path();
    if global.json {
        return output::print_json(&json!({
            "module": args.module, "name": args.name, "dry_run": args.options.dry_run,
            "file": addition.file, "image": image, "device": device_path(&args.module, &args.name),
            "replaced_directory": addition.replaced_directory, "next_steps": next_steps,
        }));
    }
    let verb = if args.options.dry_run {
        "Would add"
    } else {
        "Added"
    };
    let (name, size, file) = (&args.name, format_bytes(args.size), addition.file.display());
    output::print_line(&format!("{verb} volume {name} ({size}) to {file}."));
    if let Some(path) = &addition.replaced_directory {
        let path = path.display();
        output::print_line(&format!("It replaces the replicated directory {path}."));
    }
    let (exists, image) = (image.exists(), image.display());
    output::print_line(&if exists {
        format!("The image {image} already exists, and is used without being formatted.")
    } else if let Some(source) = &args.from {
        let source = source.display();
        format!("The next start creates {image} from the files in {source} on the primary.")
    } else {
        format!("The next start creates {image}.")
    });
    if !args.options.dry_run {
        output::print_line(&format!("\nNext steps:\n  {}", next_steps.join("\n  ")));
    }
}

/// One line of `volume list`.
#[derive(Serialize)]
struct VolumeEntry {
    module: String,
    #[serde(flatten)]
    volume: VolumeStatus,
    active: bool,
    /// The node on which the volume is active, in a cluster.
    node: Option<String>,
}

fn list_volumes(args: &VolumeListArgs, global: &Global) -> EngineResult {
    let statuses = fetch_modules(global)?;
    let mut names = list_module_names(&global.config).unwrap_or_default();
    names.extend(engine::list_running_engines(&global.run)?);
    names.sort();
    names.dedup();
    if let Some(only) = &args.module {
        if !names.contains(only) {
            let reason = format!("there is no module or replica {only}");
            let (operation, hint) = ("cannot list the volumes", "see `understudy status`");
            return Err(Failure::new(FailureKind::Usage, operation, reason, hint));
        }
        names = vec![only.clone()];
    }
    let mut entries = Vec::new();
    for name in &names {
        let status = statuses.iter().find(|status| status.name == *name);
        entries.extend(collect_volumes(name, status, global)?);
    }
    let superseded = list_superseded_data(&names, &statuses, global);
    if global.json {
        output::print_json(&json!({ "volumes": entries, "superseded": superseded }));
        return Ok(());
    }
    if entries.is_empty() {
        output::print_line(
            "no volume is configured or active on this node; without a cluster, run this \
             command on the primary",
        );
    } else {
        render_table(&entries)
            .iter()
            .for_each(|line| output::print_line(line));
    }
    if !superseded.is_empty() {
        output::print_line("\nSuperseded data on this node, which is no longer replicated:");
    }
    for SupersededData {
        module,
        path,
        allocated_bytes,
    } in &superseded
    {
        let size = allocated_bytes.map_or("size unknown".into(), format_bytes);
        output::print_line(&format!("  {module}: {} ({size})", path.display()));
    }
    Ok(())
}

/// A directory or the directory of an image that a module used to replicate.
#[derive(Serialize)]
struct SupersededData {
    module: String,
    path: PathBuf,
    /// `None` if the directory is inaccessible.
    allocated_bytes: Option<u64>,
}

/// Returns the former directories of `modules`, except those whose files have been deleted. The
/// operator may delete what is listed, so a change that has not taken effect supersedes nothing.
fn list_superseded_data(
    modules: &[String],
    statuses: &[ModuleStatus],
    global: &Global,
) -> Vec<SupersededData> {
    let modules = Vec::from_iter(modules.iter().filter_map(|name| load_module(name, global)));
    let describe = |record: ReplicaRecord| {
        let module = modules.iter().find(|module| module.name == record.name)?;
        let path = PathBuf::from(record.dir);
        let loaded = statuses
            .iter()
            .filter(|status| status.name == record.name)
            .flat_map(|status| &status.directories);
        let uncopied = module
            .replicate
            .iter()
            .filter(|table| !record.retired || table.is_image_missing())
            .filter_map(|table| table.volume.as_ref()?.copy_from.as_ref());
        let mut used = module
            .replicate
            .iter()
            .map(|table| &table.directory)
            .chain(loaded)
            .chain(uncopied);
        // The mount of an engine may block.
        let is_in_use = has_engine_mount(&path)
            || used.any(|dir| {
                !has_engine_mount(dir)
                    && dir
                        .canonicalize()
                        .map_or_else(|err| is_media_error(&err), |other| other == path)
            });
        if is_in_use || !path.exists() {
            return None;
        }
        let allocated_bytes = open_superseded_directory(&path)
            .map(|root| measure_tree_usage(root, |path| path == Path::new(META_DIR)));
        (allocated_bytes != Some(0)).then_some(SupersededData {
            module: record.name,
            path,
            allocated_bytes,
        })
    };
    let records = Registry::new(&global.state).list().unwrap_or_default();
    records.into_iter().filter_map(describe).collect()
}

fn load_module(name: &str, global: &Global) -> Option<cluster_config::Module> {
    let cluster = cluster_config::load_cluster(&global.config).ok()?;
    let mut module = cluster_config::load_module(&global.config, name, &cluster).ok()?;
    module.resolve_volume_directories(&global.state);
    Some(module)
}

/// Returns the active volumes of `module`, followed by those that are only configured.
fn collect_volumes(
    module: &str,
    status: Option<&ModuleStatus>,
    global: &Global,
) -> Result<Vec<VolumeEntry>, Failure> {
    let primary = status.and_then(ModuleStatus::primary_node);
    let route = EngineRoute {
        module,
        node: primary.map(|primary| primary.node.as_str()),
        volume: None,
    };
    let active = match route.call::<Status>(Request::Status {}, node::REQUEST_TIMEOUT, global) {
        Ok(status) => status.volumes,
        Err(failure) if failure.kind == FailureKind::TimedOut => return Err(failure),
        Err(_) => Vec::new(),
    };
    let mut inactive = read_configured_volumes(module, global);
    inactive.retain(|volume| active.iter().all(|other| other.name != volume.name));
    let to_entry = |volume, is_active| VolumeEntry {
        module: module.to_owned(),
        volume,
        active: is_active,
        node: route.node.filter(|_| is_active).map(str::to_owned),
    };
    Ok(active
        .into_iter()
        .map(|volume| to_entry(volume, true))
        .chain(inactive.into_iter().map(|volume| to_entry(volume, false)))
        .collect())
}

/// Describes the volumes in the module's file, with the size of the local image if there is one.
fn read_configured_volumes(name: &str, global: &Global) -> Vec<VolumeStatus> {
    let Some(module) = load_module(name, global) else {
        return Vec::new();
    };
    let describe = |table: &cluster_config::ReplicateConfig| {
        let (options, device) = (table.volume.as_ref()?, device_path(name, &table.name));
        Some(VolumeStatus {
            size: table.read_image_size().unwrap_or(options.size),
            allocated_bytes: table
                .read_image_metadata()
                .map(|image| image.blocks() * 512),
            ..VolumeStatus::from_options(&table.name, device, options)
        })
    };
    module.replicate.iter().filter_map(describe).collect()
}

fn render_table(entries: &[VolumeEntry]) -> Vec<String> {
    let to_row = |entry: &VolumeEntry| {
        let volume = &entry.volume;
        let unnamed_node = if entry.active { "this node" } else { "-" };
        [
            entry.module.clone(),
            volume.name.clone(),
            format_bytes(volume.size),
            volume.allocated_bytes.map_or("-".into(), format_bytes),
            volume.free_bytes.map_or("-".into(), format_bytes),
            volume
                .filesystem
                .map_or("raw".into(), |kind| kind.to_string()),
            if volume.thin { "thin" } else { "thick" }.into(),
            entry.node.as_deref().unwrap_or(unnamed_node).into(),
            volume
                .mount
                .as_ref()
                .unwrap_or(&volume.device)
                .display()
                .to_string(),
        ]
    };
    let header = [
        "MODULE",
        "VOLUME",
        "SIZE",
        "ALLOCATED",
        "FREE",
        "TYPE",
        "SPACE",
        "ACTIVE ON",
        "PATH",
    ];
    render_plain_table(header, entries.iter().map(to_row))
}

/// The way to an engine: through the daemon to `node`, or directly to this node's engine.
#[derive(Clone, Copy)]
struct EngineRoute<'a> {
    module: &'a str,
    node: Option<&'a str>,
    volume: Option<&'a str>,
}

impl EngineRoute<'_> {
    fn call<T: DeserializeOwned>(
        self,
        request: Request,
        timeout: Duration,
        global: &Global,
    ) -> Result<T, Failure> {
        let directory = self.volume.map(str::to_owned);
        let Some(node) = self.node else {
            let request = AddressedRequest { request, directory };
            return call_engine(&global.run, self.module, &request, timeout);
        };
        let request = cluster_api::Request::Engine(EngineRequest {
            module: self.module.to_owned(),
            node: Some(node.to_owned()),
            directory,
            request,
        });
        node::call_daemon(global, &request, timeout).map(|found: EngineResponse<T>| found.answer)
    }
}

fn grow_volume(args: &VolumeGrowArgs, global: &Global) -> EngineResult {
    let operation = format!("cannot grow volume {}", args.name);
    check_size(args.size, None)
        .map_err(|err| Failure::new(FailureKind::Usage, &operation, err.to_string(), ""))?;
    let statuses = fetch_modules(global)?;
    let status = statuses.iter().find(|status| status.name == args.module);
    let primary = status.and_then(ModuleStatus::primary_node);
    if status.is_some() && primary.is_none() {
        let reason = format!("module {} has no primary", args.module);
        let hint = "start the module first";
        return Err(Failure::new(FailureKind::Refused, operation, reason, hint));
    }
    let route = EngineRoute {
        module: &args.module,
        node: primary.map(|primary| primary.node.as_str()),
        volume: Some(&args.name),
    };
    let grow = |dry_run, timeout| {
        let size = args.size;
        route.call::<GrowResponse>(
            Request::Grow(GrowRequest { size, dry_run }),
            timeout,
            global,
        )
    };
    let volumes = collect_volumes(&args.module, status, global)?;
    if volumes.iter().all(|entry| entry.volume.name != args.name) {
        let reason = format!("{} has no such volume", args.module);
        let hint = "see `understudy volume list`";
        return Err(Failure::new(FailureKind::Usage, operation, reason, hint));
    }
    let plan = grow(true, args.pace.timeout)?;
    let nodes = status.into_iter().flat_map(|status| &status.nodes);
    for other in nodes.filter(|other| Some(other.node.as_str()) != route.node) {
        ensure_secondary_space(route, &other.node, &plan, &operation, global)?;
    }
    let timeout = match args.pace.no_wait {
        true => NO_WAIT_TIMEOUT,
        false => args.pace.timeout,
    };
    let is_complete = !args.pace.dry_run && repeat_on_timeout(timeout, |time| grow(false, time))?;
    if !is_complete && !args.pace.dry_run && !args.pace.no_wait {
        return Err(Failure::new(
            FailureKind::TimedOut,
            format!("volume {} has not finished growing", args.name),
            format!("timed out after {timeout:?}"),
            "repeat the command to keep waiting",
        ));
    }
    print_growth(args, &plan, is_complete, global);
    Ok(())
}

/// Repeats an idempotent request, which the daemon forwards with a timeout of its own, until it
/// completes. Returns false after `timeout`.
fn repeat_on_timeout<T>(
    timeout: Duration,
    call: impl Fn(Duration) -> Result<T, Failure>,
) -> Result<bool, Failure> {
    let started = Instant::now();
    while let Some(remaining) = timeout.checked_sub(started.elapsed()) {
        match call(remaining) {
            Err(failure) if failure.kind == FailureKind::TimedOut => {}
            result => return result.map(|_| true),
        }
    }
    Ok(false)
}

/// Refuses a growth that does not fit on `node`. An unavailable node only causes a warning, because
/// a volume may have to grow while the pair is degraded.
fn ensure_secondary_space(
    route: EngineRoute<'_>,
    node: &str,
    plan: &GrowResponse,
    operation: &str,
    global: &Global,
) -> EngineResult {
    if plan.reserved_bytes == 0 {
        return Ok(());
    }
    let route = EngineRoute {
        node: Some(node),
        ..route
    };
    match route.call::<FreeSpace>(Request::FreeSpace {}, node::REQUEST_TIMEOUT, global) {
        Ok(free) => ensure_space(node, free.bytes, plan.reserved_bytes, operation),
        Err(failure) => {
            crate::stream::write_log_line(&format!(
                "understudy: warning: cannot check the free space on {node} ({}); it needs another \
                 {} to get back in sync",
                failure.reason,
                format_bytes(plan.reserved_bytes)
            ));
            Ok(())
        }
    }
}

fn print_growth(args: &VolumeGrowArgs, plan: &GrowResponse, is_complete: bool, global: &Global) {
    if global.json {
        return output::print_json(&json!({
            "module": args.module, "name": args.name, "dry_run": args.pace.dry_run,
            "previous_size": plan.previous_size, "size": plan.size, "complete": is_complete,
        }));
    }
    let (from, to) = (format_bytes(plan.previous_size), format_bytes(plan.size));
    let outcome = match (is_complete, args.pace.dry_run) {
        _ if plan.size == plan.previous_size => format!("has a size of {to}"),
        (true, _) => format!("has grown from {from} to {to}"),
        (false, true) => format!("would grow from {from} to {to}"),
        (false, false) => format!("is growing from {from} to {to}"),
    };
    output::print_line(&format!(
        "volume {} of {} {outcome}",
        args.name, args.module
    ));
}
