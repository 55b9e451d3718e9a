//! Commands that set up and maintain a cluster.
//!
//! `init` writes the initial configuration, with comments on the optional settings. `invite` prints
//! a code that the operator passes to another machine, where `join` uses it to become a node or the
//! witness. `node` replaces a server, and `shutdown` stops all modules on one.

use super::new_witness;
use crate::args::{
    ConsoleArgs, Global, InitArgs, InviteArgs, JoinArgs, NewNode, NodeArgs, NodeCommand,
    NodeReplaceArgs, ShutdownArgs,
};
use crate::{engine, node, output};
use cluster::invite::guest::{self, JoinOptions, Joined};
use cluster::invite::host::Host;
use cluster::invite::tiebreaker;
use cluster::invite::{self, InvitedAs};
use cluster::module::systemd::{Systemd, is_known_virtual_machine};
use cluster_api::codes::FailureCode;
use cluster_api::setup::{NewCluster, Step};
use cluster_api::{ConsoleLink, NodeReplaceResponse, Request, ShutdownResponse};
use cluster_config::edit::render_cluster_template;
use cluster_config::load::{CLUSTER_FILE, load_cluster_file};
use cluster_config::{Cluster, Problem};
use cluster_console::api::SetupComplete;
use cluster_console::setup;
use cluster_core::failover::State;
use fsrepl::engine::options::EngineResult;
use fsrepl::os::sys::is_media_error;
use fsrepl_types::report::{Failure, FailureKind};
use serde_json::{Value, json};
use std::fs;
use std::io::{self, IsTerminal, Write};
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::process::Child;

/// An unassigned address (TEST-NET-1). The source address of the route to it is this machine's
/// default address.
const ROUTE_PROBE_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));
/// The name of the key file in the configuration template.
const KEY_FILE: &str = "cluster.key";
/// The explanation that `init` gives on a terminal.
const FAILOVER_CHOICES: &str = "
A node cannot tell a failed peer from a failed network. Choose who decides in that case:
  witness     A small process on any third machine. The failover is automatic and safe.
  fencing     One node powers the other off. That is safe too; see [fence] in cluster.toml.
  tiebreaker  A node continues if it can ping your router. That needs no third machine, but a
              network fault can let both nodes continue; see [quorum] in cluster.toml.
  you         Without any of these, you confirm each failover. That is safe, and the default.
";

pub fn run_init(args: &InitArgs, global: &Global) -> EngineResult {
    let nodes = if args.node.is_empty() {
        vec![build_node_config_for_this_machine(&args.address)?]
    } else {
        args.node.clone()
    };
    let names: Vec<&str> = nodes.iter().map(|node| node.name.as_str()).collect();
    let addresses: Vec<_> = nodes.iter().map(|node| node.addresses.clone()).collect();
    let file = global.config.join(CLUSTER_FILE);
    let address = match load_cluster_file(&file) {
        // A repeated command must not depend on the state of the network.
        Ok(existing) => existing.tiebreaker(),
        Err(_) if args.tiebreaker => Some(tiebreaker::detect(&addresses.concat())?),
        Err(_) => None,
    };
    let text = render_cluster_template(&args.name, &names, &addresses, address);
    if args.dry_run && !global.json {
        output::print_text(&text);
        return Ok(());
    }
    let existing = check_existing_cluster(&file, &args.name, &nodes, &text)?;
    if args.dry_run {
        let changed = !matches!(existing, ExistingCluster::Complete { .. });
        output::print_json(&json!({ "event": "dry_run", "text": text, "changed": changed }));
        return Ok(());
    }
    let (key, key_created) = match existing {
        ExistingCluster::None => create_cluster_files(&text, global)?,
        ExistingCluster::WithoutKey => create_keys(global)?,
        ExistingCluster::Complete { key } => {
            let (file, key) = (file.display().to_string(), key.display().to_string());
            let result =
                json!({ "file": file, "key_file": key, "key_made": false, "changed": false });
            print_as_json_or_text(global, &result, || {
                format!("{file} already describes this cluster; nothing was changed")
            });
            return Ok(());
        }
    };
    print_created_cluster(&file, &key, key_created, &nodes, global)
}

/// The part of the requested cluster that already exists.
enum ExistingCluster {
    None,
    /// An earlier `init` was interrupted after it had written the file.
    WithoutKey,
    Complete {
        key: PathBuf,
    },
}

/// Compares `file` with the request, of which `text` is the rendered form. Nodes and settings that
/// were added since do not count as differences, so that `init` can be repeated on a running
/// cluster.
///
/// # Errors
/// Fails if the file describes another cluster or is unusable.
fn check_existing_cluster(
    file: &Path,
    name: &str,
    nodes: &[NewNode],
    text: &str,
) -> Result<ExistingCluster, Failure> {
    if file.metadata().is_err_and(|err| !is_media_error(&err)) {
        return Ok(ExistingCluster::None);
    }
    let refuse = |difference: String| {
        let mut failure = build_file_creation_error(file, &io::ErrorKind::AlreadyExists.into());
        failure.reason = format!("{}, but {difference}", failure.reason);
        failure
    };
    let cluster = load_cluster_file(file)
        .map_err(|problems| refuse(format!("is invalid ({})", Problem::summarize(&problems))))?;
    if cluster.name != name {
        return Err(refuse(format!("describes the cluster {}", cluster.name)));
    }
    let is_listed = |node: &NewNode| {
        cluster.node(&node.name).is_some_and(|listed| {
            let addresses = listed.networks.iter().map(|network| &network.advertise);
            addresses.eq(&node.addresses)
        })
    };
    if let Some(NewNode { name, addresses }) = nodes.iter().find(|node| !is_listed(node)) {
        return Err(refuse(format!(
            "has no node {name} at {}",
            format_addresses(addresses)
        )));
    }
    let key = cluster.key_file;
    if key.exists() {
        Ok(ExistingCluster::Complete { key })
    } else if fs::read_to_string(file).is_ok_and(|existing| existing == text) {
        Ok(ExistingCluster::WithoutKey)
    } else {
        // A new key would not match that of the nodes that have joined.
        Err(refuse(format!("its key {} is missing", key.display())))
    }
}

/// Writes the cluster configuration, and then calls [`create_keys`].
fn create_cluster_files(text: &str, global: &Global) -> Result<(PathBuf, bool), Failure> {
    let file = global.config.join(CLUSTER_FILE);
    fs::create_dir_all(&global.config).map_err(|err| build_file_creation_error(&file, &err))?;
    write_validated_config(&file, text, global)?;
    create_keys(global)
}

/// Creates the keys that are missing. Returns the path of the cluster key, and whether it was
/// created.
fn create_keys(global: &Global) -> Result<(PathBuf, bool), Failure> {
    cluster_console::create_authority_key(&global.config)?;
    let key = global.config.join(KEY_FILE);
    let key_created = !key.exists();
    if key_created {
        engine::generate_key_file(&key)?;
    }
    Ok((key, key_created))
}

/// Describes this machine as a node, named after its host name. If `addresses` is empty, the source
/// address of the default route is used.
fn build_node_config_for_this_machine(addresses: &[IpAddr]) -> Result<NewNode, Failure> {
    let name = invite::default_name_for_local_node(1);
    if !addresses.is_empty() {
        return Ok(NewNode {
            name,
            addresses: addresses.to_vec(),
        });
    }
    let detected = invite::source_address_for(ROUTE_PROBE_ADDRESS).map_err(|err| {
        let hint = "specify this machine's address with --address";
        Failure::new(
            FailureKind::Usage,
            "cannot create the configuration",
            format!("no address was specified, and none could be detected ({err})"),
            hint,
        )
    })?;
    Ok(NewNode {
        name,
        addresses: vec![detected],
    })
}

fn format_addresses(addresses: &[IpAddr]) -> String {
    addresses
        .iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(" and ")
}

fn build_file_creation_error(file: &Path, err: &io::Error) -> Failure {
    let operation = format!("cannot create {}", file.display());
    if err.kind() == io::ErrorKind::AlreadyExists {
        let hint = "edit the existing file, or move it away first";
        return Failure::new(FailureKind::Failed, operation, "it already exists", hint)
            .with_code(FailureCode::AlreadyExists);
    }
    let hint = "make sure that the directory is writable, or choose another with --config";
    Failure::from_io(operation, err, hint)
}

/// Writes the configuration to a temporary file, validates it, and renames it into place. Never
/// overwrites an existing file.
fn write_validated_config(file: &Path, text: &str, global: &Global) -> EngineResult {
    let mut temp_file = tempfile::Builder::new()
        .prefix(".cluster-")
        .suffix(".toml")
        .permissions(std::os::unix::fs::PermissionsExt::from_mode(0o600))
        .tempfile_in(&global.config)
        .map_err(|err| build_file_creation_error(file, &err))?;
    temp_file
        .write_all(text.as_bytes())
        .and_then(|()| temp_file.as_file().sync_all())
        .map_err(|err| build_file_creation_error(file, &err))?;
    if let Err(problems) = load_cluster_file(temp_file.path()) {
        let first = problems.first().map(Problem::message);
        let hint = "correct the value of --name, --node or --address; nothing was written";
        return Err(Failure::new(
            FailureKind::Usage,
            "cannot create a valid configuration from these arguments",
            first.unwrap_or_default(),
            hint,
        ));
    }
    temp_file
        .persist_noclobber(file)
        .map_err(|err| build_file_creation_error(file, &err.error))?;
    Ok(())
}

fn print_created_cluster(
    file: &Path,
    key: &Path,
    key_created: bool,
    nodes: &[NewNode],
    global: &Global,
) -> EngineResult {
    let cluster = load_local_cluster(global)?;
    let (file, key) = (file.display().to_string(), key.display().to_string());
    let recommended_profile = is_known_virtual_machine().then_some("virtual");
    if global.json {
        output::print_line(
            &json!({
                "schema": output::SCHEMA,
                "file": file,
                "key_file": key,
                "key_made": key_created,
                "recommended_profile": recommended_profile,
                "tiebreaker": cluster.tiebreaker(),
                "changed": true,
            })
            .to_string(),
        );
        return Ok(());
    }
    let nodes: Vec<String> = nodes
        .iter()
        .map(|node| format!("{} at {}", node.name, format_addresses(&node.addresses)))
        .collect();
    output::print_line(&format!("{file} created: {}", nodes.join(", ")));
    output::print_line(&if key_created {
        format!("{key} created")
    } else {
        format!("{key} already exists and is reused")
    });
    if let Some(profile) = recommended_profile {
        output::print_line(&format!(
            "note: this is a virtual machine, so `profile = \"{profile}\"` is recommended in \
             {file}. It tolerates the pauses of snapshots and migrations, but detects failures \
             later."
        ));
    }
    if let Some(limits) = cluster.describe_failover_limits() {
        output::print_line(&limits);
    }
    if cluster.leaves_takeover_to_operator() && io::stdout().is_terminal() {
        output::print_line(FAILOVER_CHOICES);
    }
    output::print_line(
        "next: run `understudy invite`, which prints the command for the other machine",
    );
    Ok(())
}

pub fn run_invite_command(args: &InviteArgs, global: &Global) -> EngineResult {
    let role = if args.witness {
        InvitedAs::Witness
    } else {
        InvitedAs::Node
    };
    let daemon = node::running_node_name(global)?;
    let host = Host::open_invitation(
        &global.config,
        &global.run,
        role,
        daemon.as_deref(),
        daemon.is_some(),
    )?;
    let cluster = load_local_cluster(global)?;
    let coordinator = daemon.filter(|_| args.witness && cluster.nodes.len() > 1);
    if let Some(local) = &coordinator {
        new_witness::distribute_key(&cluster, local, global)?;
    }
    let address = host.display_address();
    let code = host.invitation_code().to_string();
    print_as_json_or_text(
        global,
        &json!({
            "event": "invited",
            "address": address,
            "code": code,
            // Scripts for version 0.1.0 run this without any input.
            "command": format!("understudy join {address} {code}"),
        }),
        || {
            let machine = if args.witness {
                "third machine (the witness)"
            } else {
                "other machine"
            };
            format!(
                "on the {machine}, run as root:\n\
                 \n  understudy join {address}\n\
                 \n\
                 and enter this code:\n\
                 \n  {code}\n\
                 \n\
                 The code is valid for one machine and expires within ten minutes. Waiting for \
                 the machine to join; press Ctrl-C to cancel the invitation."
            )
        },
    );
    let joined = host.wait_for_join(args.timeout, |progress| {
        let Some((event, from, text)) = progress.failed_attempt_details() else {
            return;
        };
        print_as_json_or_text(
            global,
            &json!({ "event": event, "from": from, "text": text }),
            || output::to_single_line(&text),
        );
    })?;
    // Close the invitation's listener, because the daemon needs the same port.
    drop(host);
    let cluster = load_local_cluster(global)?;
    let addresses: Vec<String> = joined.addresses.iter().map(ToString::to_string).collect();
    let print_joined = |next: &str| {
        let event = json!({ "event": "joined", "name": joined.name, "addresses": addresses });
        print_as_json_or_text(global, &event, || {
            format!(
                "{} has joined ({})\n{next}",
                joined.name,
                addresses.join(", ")
            )
        });
    };
    if coordinator.is_some() {
        print_joined("waiting until the witness responds");
        return new_witness::activate(&cluster, args.timeout, global);
    }
    let daemon_start = node::ensure_daemon_running(global);
    let has_modules = cluster_config::load::list_module_names(&global.config)
        .is_ok_and(|names| !names.is_empty());
    print_joined(&format_next_step_hint(
        args.witness,
        cluster.nodes.len(),
        has_modules,
        daemon_start.as_ref().ok(),
    ));
    daemon_start.map(drop)
}

fn load_local_cluster(global: &Global) -> Result<Cluster, Failure> {
    cluster_config::load_cluster(&global.config).map_err(|problems| {
        let (reason, hint) = (Problem::summarize(&problems), "correct the file");
        Failure::new(FailureKind::Usage, "cannot load cluster.toml", reason, hint)
    })
}

fn print_as_json_or_text(global: &Global, event: &Value, text: impl Fn() -> String) {
    if global.json {
        let mut event = event.clone();
        event["schema"] = output::SCHEMA.into();
        output::print_line(&event.to_string());
    } else {
        output::print_line(&text());
    }
}

fn format_next_step_hint(
    witness: bool,
    node_count: usize,
    has_modules: bool,
    daemon_start: Option<&node::DaemonStart>,
) -> String {
    let daemon = match daemon_start {
        Some(node::DaemonStart::Manual) if witness => {
            "next: start the daemon on this node with `understudy daemon`; then "
        }
        Some(node::DaemonStart::Manual) => {
            "next: start the daemon on both nodes with `understudy daemon`; then "
        }
        _ => "next: ",
    };
    if witness && node_count > 1 {
        format!(
            "{daemon}run `understudy invite` for each other node; because no daemon was running \
             here, a node that has joined before needs `join --replace` for the witness key"
        )
    } else if witness {
        format!("{daemon}run `understudy invite` to add the second node")
    } else if node_count > 2 {
        format!(
            "{daemon}run `understudy config apply` here, so that the other nodes learn \
             of the new one"
        )
    } else if has_modules {
        format!("{daemon}see `understudy status` for the modules that wait for the new node")
    } else {
        format!(
            "{daemon}run `understudy protect UNIT --address IP` on the node that runs \
             your application"
        )
    }
}

pub fn run_join(args: &JoinArgs, global: &Global) -> EngineResult {
    let code = match &args.code {
        Some(code) => code.clone(),
        None => super::invitation_code::read_invitation_code()?,
    };
    let joined = guest::join_cluster(&JoinOptions {
        to: args.to,
        code,
        name: args.name.clone(),
        addresses: args.address.clone(),
        config: global.config.clone(),
        replace: args.replace,
    })?;
    let (event, text, daemon_start) = match joined {
        Joined::Node { cluster, name } => {
            let daemon_start = node::ensure_daemon_running(global);
            let problem = tiebreaker::find_problem(&global.config);
            let warning = problem
                .as_ref()
                .map_or_else(String::new, |text| format!("\nwarning: {text}"));
            let next = if matches!(daemon_start, Ok(node::DaemonStart::Manual)) {
                "\nnext: start the daemon with `understudy daemon`"
            } else {
                ""
            };
            let text = format!(
                "this machine is node {name} of the cluster {cluster}; its key and its \
                 configuration are in {}{warning}{next}",
                global.config.display()
            );
            (
                json!({
                    "schema": output::SCHEMA,
                    "event": "joined",
                    "role": "node",
                    "cluster": cluster,
                    "node": name,
                    "warning": problem,
                }),
                text,
                daemon_start.map(drop),
            )
        }
        Joined::Witness {
            cluster,
            listen,
            keys,
        } => {
            let command = format!(
                "understudy witness --listen {listen} --keys {}",
                keys.display()
            );
            let started = node::start_systemd_unit(global, "understudy-witness.service");
            let next = if matches!(started, Ok(true)) {
                String::new()
            } else {
                format!("\nnext: run this now and at every boot: {command}")
            };
            let text = format!("this machine is the witness of the cluster {cluster}{next}");
            (
                json!({
                    "schema": output::SCHEMA,
                    "event": "joined",
                    "role": "witness",
                    "cluster": cluster,
                    "command": command,
                }),
                text,
                started.map(drop),
            )
        }
    };
    output::print_line(&if global.json { event.to_string() } else { text });
    daemon_start
}

/// Prints a single-use login link for the web console.
pub fn run_console_command(args: &ConsoleArgs, global: &Global) -> EngineResult {
    match (
        node::call_daemon(global, &Request::Console {}, node::REQUEST_TIMEOUT),
        setup::detect_setup_step(&global.config),
    ) {
        (Err(failure), Some(Step::Server))
            if node::is_daemon_down(&failure)
                && global
                    .config
                    .join(guest::WITNESS_KEYS_DIR)
                    .read_dir()
                    .is_ok_and(|mut keys| keys.next().is_some()) =>
        {
            let hint = "run this command on a node of the cluster; to add this machine to \
                 another cluster, use `understudy join` or `understudy init`";
            Err(Failure::new(
                FailureKind::Refused,
                "this machine has no console",
                "it is a witness",
                hint,
            ))
        }
        (Err(failure), Some(step)) if node::is_daemon_down(&failure) => {
            serve_setup_page(args, step, global)
        }
        (link, _) => link.map(|link| print_console_link(&link, global)),
    }
}

fn print_console_link(link: &ConsoleLink, global: &Global) {
    if global.json {
        return output::print_json(link);
    }
    output::print_line(&link.url);
    if link.custom_certificate {
        return output::print_line(&format!(
            "\nThe link can be used once and expires in ten minutes. Replace its address with a \
             name in the console's certificate, whose SHA-256 fingerprint is {}",
            link.fingerprint
        ));
    }
    output::print_line(
        "\n\
         The link can be used once and expires in ten minutes. The browser shows a warning \
         because it does not trust this cluster's certificate yet. Check that",
    );
    output::print_line(&format!(
        "the certificate's SHA-256 fingerprint is {}",
        link.fingerprint
    ));
    output::print_line(&match link.authority.as_str() {
        "" => "This server is not set up yet; open the link to set it up. Leave this command \
             running: Ctrl-C stops the setup page."
            .to_owned(),
        authority => {
            format!(
                "Import {authority} into the browser to trust all nodes of the cluster.\n\
                 Its SHA-256 fingerprint is {}",
                link.authority_fingerprint
            )
        }
    });
}

fn serve_setup_page(args: &ConsoleArgs, step: Step, global: &Global) -> EngineResult {
    let address = build_node_config_for_this_machine(args.address.as_slice())?.addresses[0];
    let global_options = global.clone();
    let init = Box::new(move |new_cluster: NewCluster, tiebreaker: Option<IpAddr>| {
        create_cluster_files(
            &render_cluster_template(
                &new_cluster.name,
                &[&new_cluster.node],
                &[new_cluster.addresses],
                tiebreaker,
            ),
            &global_options,
        )
        .map(drop)
    });
    let mut child: Option<Child> = None;
    let start = |joined| {
        let link = if let Some(Joined::Witness { listen, keys, .. }) = joined {
            let arguments = [
                "witness",
                "--listen",
                &listen.to_string(),
                "--keys",
                &keys.to_string_lossy(),
            ];
            child = node::start_systemd_unit_or_child(
                global,
                "understudy-witness.service",
                &arguments,
            )?;
            None
        } else {
            child = node::start_systemd_unit_or_child(global, "understudy.service", &["daemon"])?;
            Some(
                node::call_daemon(global, &Request::Console {}, node::REQUEST_TIMEOUT)
                    .inspect(|link| print_console_link(link, global))?,
            )
        };
        Ok(SetupComplete {
            schema: output::SCHEMA,
            link,
            at_boot: child.is_none(),
        })
    };
    let SetupComplete { at_boot, .. } = setup::serve_setup_console(
        (&global.config, &global.run),
        address,
        step,
        |link| print_console_link(link, global),
        init,
        start,
    )?;
    let duration = if at_boot {
        "now and after every boot"
    } else {
        "until you press Ctrl-C; it was not started by systemd and will not start at the next boot"
    };
    print_as_json_or_text(
        global,
        &json!({ "event": "started", "at_boot": at_boot }),
        || format!("This server is set up. understudy runs {duration}."),
    );
    match child.map(|mut child| child.wait().is_ok_and(|status| status.success())) {
        Some(false) => Err(Failure::new(
            FailureKind::Failed,
            "understudy is no longer running on this machine",
            "its process exited with an error",
            "correct the error printed above, then start understudy again",
        )),
        _ => Ok(()),
    }
}

// `understudy node` manages the servers of the cluster. `shutdown` cleanly stops all modules on
// this node before the machine goes down. Other nodes take over, and the modules start again on
// this node after the next boot.

pub fn run_node_command(args: &NodeArgs, global: &Global) -> EngineResult {
    match &args.command {
        NodeCommand::Replace(args) => replace_node(args, global),
        NodeCommand::Remove(args) => super::topology::remove_node(args, global),
    }
}

/// Replaces a node. The daemon responds once every reachable node has recorded the replacement
/// durably, so there is nothing further to wait for.
fn replace_node(args: &NodeReplaceArgs, global: &Global) -> EngineResult {
    let request = Request::NodeReplace {
        node: args.node.clone(),
        dry_run: args.pace.dry_run,
    };
    let response: NodeReplaceResponse = node::call_daemon(global, &request, args.pace.timeout)?;
    if global.json {
        output::print_json(&response);
    } else {
        format_node_replacement_result(&response)
            .iter()
            .for_each(|line| output::print_line(&output::to_single_line(line)));
    }
    Ok(())
}

fn format_node_replacement_result(response: &NodeReplaceResponse) -> Vec<String> {
    let name = &response.node;
    let first = match response.dry_run {
        true => format!(
            "{name} would be replaced: its old server would be rejected, and the new one would \
             receive a full copy"
        ),
        false => format!(
            "{name} is replaced: its old server is rejected from now on, and the new one will \
             receive a full copy"
        ),
    };
    let mut lines = vec![first];
    for result in &response.nodes {
        let mirrors = if result.modules.is_empty() {
            "shares no mirror module with the replaced node".to_owned()
        } else {
            format!(
                "shares these mirror modules with the replaced node: {}",
                result.modules.join(", ")
            )
        };
        lines.push(format!("  {}: {mirrors}", result.node));
    }
    if !response.unreachable.is_empty() {
        lines.push(format!(
            "  unreachable: {}; when these nodes are back, run `understudy config apply`",
            response.unreachable.join(", ")
        ));
    }
    if !response.dry_run {
        lines.push(format!(
            "next: run `understudy invite` here, then `understudy join` on the new {name}"
        ));
    }
    lines
}

pub fn run_shutdown(args: &ShutdownArgs, global: &Global) -> EngineResult {
    if args.with_system && !is_system_shutting_down()? {
        return Ok(());
    }
    if args.dry_run {
        return print_shutdown_dry_run(global);
    }
    let ShutdownResponse { stopped, .. } =
        node::call_daemon(global, &Request::Shutdown {}, args.timeout)?;
    output::print_line(&if global.json {
        json!({ "schema": output::SCHEMA, "event": "done", "verb": "shutdown", "stopped": stopped })
            .to_string()
    } else {
        format!(
            "stopped {} on this node; stopped modules start again at the next boot",
            crate::render::format_count(stopped, "module")
        )
    });
    Ok(())
}

fn print_shutdown_dry_run(global: &Global) -> EngineResult {
    let cluster = node::fetch_cluster_status(global, None)?;
    let is_running_here = |module: &&cluster_api::status::ModuleStatus| {
        module
            .state_on_node(&cluster.node)
            .is_some_and(|node_status| node_status.state != State::Stop)
    };
    let names: Vec<&str> = cluster
        .modules
        .iter()
        .filter(is_running_here)
        .map(|module| module.name.as_str())
        .collect();
    output::print_line(&if global.json {
        json!({
            "schema": output::SCHEMA,
            "event": "dry_run",
            "verb": "shutdown",
            "modules": names,
        })
        .to_string()
    } else {
        format!(
            "would stop on {}: {}",
            cluster.node,
            if names.is_empty() {
                "nothing".to_owned()
            } else {
                names.join(", ")
            }
        )
    });
    Ok(())
}

/// Returns true if the system is shutting down. This must be checked because systemd also runs a
/// unit's stop command when it only restarts the unit.
fn is_system_shutting_down() -> Result<bool, Failure> {
    let systemd = Systemd::detect().ok_or_else(|| {
        let summary = "cannot determine whether the system is shutting down";
        Failure::new(
            FailureKind::Failed,
            summary,
            "systemd is not running",
            "omit --with-system",
        )
    })?;
    Ok(systemd.is_shutting_down())
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster_api::NodeReplaceResult;

    #[test]
    fn replace_output_lists_results_and_next_steps() {
        let node_result = |node: &str, modules: &[&str]| NodeReplaceResult {
            node: node.into(),
            modules: modules.iter().map(ToString::to_string).collect(),
        };
        let nodes = vec![node_result("a", &["db", "web"]), node_result("c", &[])];
        let response = NodeReplaceResponse {
            node: "b".into(),
            nodes,
            unreachable: vec!["d".into()],
            ..NodeReplaceResponse::default()
        };
        let lines = format_node_replacement_result(&response);
        assert_eq!(lines.len(), 5);
        assert_eq!(
            lines[1],
            "  a: shares these mirror modules with the replaced node: db, web"
        );
        assert_eq!(
            lines[2],
            "  c: shares no mirror module with the replaced node"
        );
        assert!(lines[3].contains("unreachable: d; "));
        assert!(
            format_node_replacement_result(&NodeReplaceResponse {
                dry_run: true,
                ..response
            })[0]
                .contains("would be replaced")
        );
    }
}
