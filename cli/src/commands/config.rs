//! The configuration commands.
//!
//! - `config check` validates a node's configuration and needs no daemon. `config diff` compares
//!   it with that of the other nodes.
//! - `reload` makes the daemon apply changes in the files.
//! - `notify test` needs no daemon, so that it can be used while the file is being edited.

use crate::args::{
    ConfigArgs, ConfigCheckArgs, ConfigCommand, ConfigDiffArgs, Global, NotifyArgs, NotifyCommand,
    ReloadArgs,
};
use crate::{node, output};
use cluster::notify;
use cluster_api::{
    ConfigChange, ConfigChanges, ConfigComparison, ConfigDiffResponse, Diff, Request,
};
use cluster_config::check::{self, ConfigFinding, Severity, check_local_node, find_local_nodes};
use cluster_config::disks::check_disks;
use cluster_config::load::{CLUSTER_FILE, MODULE_FILE, load_cluster_file, load_module_file};
use cluster_config::{
    Cluster, Module, NodeConfig, Problem, load_cluster, load_cluster_and_modules,
};
use fsrepl::engine::options::EngineResult;
use fsrepl_types::report::{Failure, FailureKind};
use serde_json::json;
use std::path::{Path, PathBuf};

pub fn run_config_command(args: &ConfigArgs, global: &Global) -> EngineResult {
    match &args.command {
        ConfigCommand::Apply(args) => super::apply::run_config_apply(args, global),
        ConfigCommand::Check(args) => run_config_check(args, global),
        ConfigCommand::Diff(args) => run_config_diff(args, global),
    }
}

/// The result of a configuration check, with the number of valid modules.
#[derive(Default)]
struct CheckReport {
    problems: Vec<Problem>,
    findings: Vec<ConfigFinding>,
    modules: usize,
}

fn run_config_check(args: &ConfigCheckArgs, global: &Global) -> EngineResult {
    let report = if args.files.is_empty() {
        let mut report = check_config_directory(&global.config, &global.state, args)?;
        report
            .findings
            .extend(find_setting_differences_between_nodes(global)?);
        report
    } else {
        check_config_files(&args.files, &global.config)?
    };
    if global.json {
        let is_valid = report.error_count() == 0;
        let (problems, findings) = (&report.problems, &report.findings);
        output::print_json(&json!({ "ok": is_valid, "problems": problems, "findings": findings }));
    } else {
        report
            .problems
            .iter()
            .for_each(|problem| output::print_line(&output::to_single_line(&problem.to_string())));
        report
            .findings
            .iter()
            .for_each(|finding| output::print_line(&output::to_single_line(&finding.to_string())));
    }
    match report.to_failure() {
        Some(failure) => Err(failure),
        None if global.json => Ok(()),
        None => {
            let (count, noun) = if args.files.is_empty() {
                (report.modules, "module")
            } else {
                (args.files.len(), "file")
            };
            output::print_line(&format!(
                "no errors found ({count} {noun}{})",
                if count == 1 { "" } else { "s" }
            ));
            Ok(())
        }
    }
}

/// Returns the differences in settings that must be equal on all nodes. The result is empty if no
/// daemon is running to query them.
fn find_setting_differences_between_nodes(global: &Global) -> Result<Vec<ConfigFinding>, Failure> {
    let ConfigComparison {
        mut findings,
        unreachable,
        ..
    } = match node::call_daemon(global, &Request::ConfigFacts {}, node::REQUEST_TIMEOUT) {
        Err(failure) if node::is_daemon_down(&failure) => return Ok(Vec::new()),
        response => response?,
    };
    findings.extend(unreachable.into_iter().map(|entry| ConfigFinding {
        severity: Severity::Note,
        subject: format!("node {}", entry.node),
        text: format!(
            "its settings could not be compared with this node's: {}",
            entry.error
        ),
        hint: String::new(),
    }));
    Ok(findings)
}

/// Prints the differences. Lines with `-` are from this node, and lines with `+` from the other.
fn run_config_diff(args: &ConfigDiffArgs, global: &Global) -> EngineResult {
    let response: ConfigDiffResponse = node::call_daemon(
        global,
        &Request::ConfigDiff {
            node: args.node.clone(),
        },
        node::REQUEST_TIMEOUT,
    )?;
    if let (true, Some(name)) = (response.nodes.is_empty(), &args.node) {
        let reason = format!("{name} is this node or is not in the cluster");
        return Err(Failure::new(
            FailureKind::Usage,
            "cannot compare the configuration",
            reason,
            "specify another node; `understudy status` lists them",
        ));
    }
    if global.json {
        output::print_json(&response);
    }
    for entry in &response.nodes {
        match &entry.diff {
            Diff::Text(text) if !global.json => print_diff(&entry.node, text),
            Diff::Text(_) => {}
            Diff::Unknown { error } => {
                // `error` ends with its own hint.
                return Err(Failure::new(
                    FailureKind::Failed,
                    format!("cannot compare the configuration with {}", entry.node),
                    error,
                    "",
                ));
            }
        }
    }
    Ok(())
}

fn print_diff(name: &str, diff: &str) {
    if diff.is_empty() {
        output::print_line(&format!("{name}: no differences"));
    } else {
        output::print_line(&format!(
            "{name}: differs (lines with - are on this node, lines with + are on {name})"
        ));
        output::print_text(diff);
    }
}

impl CheckReport {
    fn error_count(&self) -> usize {
        self.problems.len() + self.config_errors().count()
    }

    fn config_errors(&self) -> impl Iterator<Item = &ConfigFinding> {
        self.findings
            .iter()
            .filter(|finding| finding.severity == Severity::Error)
    }

    /// Returns a failure that quotes the first error, or `None` if there are no errors.
    fn to_failure(&self) -> Option<Failure> {
        let first = self
            .problems
            .first()
            .map(Problem::to_string)
            .or_else(|| self.config_errors().next().map(format_config_problem))?;
        let reason = match self.error_count() {
            1 => first,
            count => format!("{first} (and {} more)", count - 1),
        };
        let hint = "correct it, then run `understudy config check` again";
        Some(Failure::new(
            FailureKind::Usage,
            "the configuration has errors",
            reason,
            hint,
        ))
    }
}

/// Formats a configuration problem for use inside an error message. Its severity and hint are
/// omitted, because the error has its own.
fn format_config_problem(finding: &ConfigFinding) -> String {
    format!("{}: {}", finding.subject, finding.text)
}

/// Checks a whole configuration directory, and this machine if it is one of the nodes.
fn check_config_directory(
    dir: &Path,
    state: &Path,
    args: &ConfigCheckArgs,
) -> Result<CheckReport, Failure> {
    let mut report = CheckReport::default();
    let (cluster, modules) = match load_cluster_and_modules(dir) {
        Ok(loaded) => loaded,
        Err(problems) => return Ok(CheckReport { problems, ..report }),
    };
    let mut valid_modules: Vec<Module> = Vec::new();
    for (_, module) in modules {
        match module {
            Ok(module) => valid_modules.push(module),
            Err(problems) => report.problems.extend(problems),
        }
    }
    valid_modules
        .iter_mut()
        .for_each(|module| module.resolve_volume_directories(state));
    report.modules = valid_modules.len();
    report.findings = check_local_prerequisites(&cluster, &valid_modules, state, args)?;
    report
        .findings
        .extend(check::check_writers(&cluster, &valid_modules, dir));
    Ok(report)
}

fn check_local_prerequisites(
    cluster: &Cluster,
    modules: &[Module],
    state: &Path,
    args: &ConfigCheckArgs,
) -> Result<Vec<ConfigFinding>, Failure> {
    let check_node = |node: &NodeConfig| {
        let mut findings = check_local_node(cluster, modules, node);
        findings.extend(check_disks(modules, node, state));
        findings
    };
    if let Some(name) = &args.node {
        let node = cluster.node(name).ok_or_else(|| {
            let names: Vec<&str> = cluster
                .nodes
                .iter()
                .map(|node| node.name.as_str())
                .collect();
            let reason = format!("the cluster has no node {name}");
            Failure::new(
                FailureKind::Usage,
                "cannot check the configuration",
                reason,
                format!("specify one of {}", names.join(", ")),
            )
        })?;
        return Ok(check_node(node));
    }
    Ok(match find_local_nodes(cluster).as_slice() {
        [node] => check_node(node),
        local => {
            let text = match local.len() {
                0 => "this machine has none of the nodes' addresses: only the files were checked"
                    .into(),
                count => format!(
                    "this machine has the addresses of {count} nodes: only the files were checked"
                ),
            };
            let hint = "specify the node with --node to check its system too".into();
            vec![ConfigFinding {
                severity: Severity::Note,
                subject: "cluster".into(),
                text,
                hint,
            }]
        }
    })
}

/// Checks individual files. A module is checked against the `cluster.toml` of its own configuration
/// directory, or else against this node's.
fn check_config_files(files: &[PathBuf], config: &Path) -> Result<CheckReport, Failure> {
    let mut report = CheckReport::default();
    for file in files {
        match file.file_name().and_then(|name| name.to_str()) {
            Some(MODULE_FILE) => {
                match load_cluster_file(&find_cluster_file_for_module(file, config)) {
                    Ok(cluster) => report
                        .problems
                        .extend(load_module_file(file, &cluster).err().unwrap_or_default()),
                    Err(problems) => report.problems.extend(problems),
                }
            }
            Some(name) if name.ends_with(".toml") => report
                .problems
                .extend(load_cluster_file(file).err().unwrap_or_default()),
            _ => {
                let reason = format!(
                    "{} is neither a {CLUSTER_FILE} nor a {MODULE_FILE}",
                    file.display()
                );
                return Err(Failure::new(
                    FailureKind::Usage,
                    "cannot check the configuration",
                    reason,
                    "specify such a file, or omit the file names to check the whole \
                        configuration",
                ));
            }
        }
    }
    report.problems.dedup();
    Ok(report)
}

/// Returns `DIR/cluster.toml` for `DIR/modules/NAME/module.toml` if it exists, and otherwise this
/// node's.
fn find_cluster_file_for_module(file: &Path, config: &Path) -> PathBuf {
    let absolute = std::path::absolute(file).unwrap_or_else(|_| file.into());
    let candidate = absolute
        .ancestors()
        .nth(3)
        .map(|dir| dir.join(CLUSTER_FILE));
    candidate
        .filter(|cluster| cluster.is_file())
        .unwrap_or_else(|| config.join(CLUSTER_FILE))
}

pub fn run_reload(args: &ReloadArgs, global: &Global) -> EngineResult {
    let response: ConfigChanges = node::call_daemon(global, &Request::Reload {}, args.timeout)?;
    if global.json {
        output::print_json(&response);
        return Ok(());
    }
    if response.changes.is_empty() {
        output::print_line("the configuration has not changed");
    }
    response
        .changes
        .iter()
        .for_each(|change| output::print_line(&format_change(change)));
    Ok(())
}

/// Formats a change as `FILE: CHANGE`.
pub fn format_change(change: &ConfigChange) -> String {
    output::to_single_line(&format!("{}: {}", change.file, change.change))
}

pub fn run_notify_test(args: &NotifyArgs, global: &Global) -> EngineResult {
    let NotifyCommand::Test = args.command;
    super::daemon_environment::enter(global, &["notify", "test"]);

    let operation = "cannot send a test notification";
    let cluster = load_cluster(&global.config).map_err(|problems| {
        Failure::new(
            FailureKind::Usage,
            operation,
            Problem::summarize(&problems),
            "correct cluster.toml; `understudy config check` lists all errors",
        )
    })?;
    let local = check::find_local_nodes(&cluster);
    let node = local.first().map_or("this machine", |node| &node.name);
    let results = notify::send_test_notification(&cluster.notify, &cluster.name, node);
    if results.is_empty() {
        let hint = "add a [notify] section with a channel; docs/monitoring.md has examples";
        return Err(Failure::new(
            FailureKind::Usage,
            operation,
            "cluster.toml has no [notify] section",
            hint,
        ));
    }
    for (channel, outcome) in &results {
        let error = outcome.as_ref().err().map(ToString::to_string);
        output::print_line(&if global.json {
            json!({
                "schema": output::SCHEMA,
                "event": "notified",
                "channel": channel,
                "error": error,
            })
            .to_string()
        } else {
            output::to_single_line(&format!(
                "{channel}: {}",
                error.as_deref().unwrap_or("sent")
            ))
        });
    }
    match results
        .iter()
        .find_map(|(channel, outcome)| Some((channel, outcome.as_ref().err()?)))
    {
        None => Ok(()),
        Some((channel, err)) => Err(Failure::new(
            FailureKind::Failed,
            format!("failed to send the test notification ({channel})"),
            err.to_string(),
            "check that the destination works, and check its settings under [notify] \
                in cluster.toml",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: &str = "schema = 1\n\
         name = \"c\"\n\
         key_file = \"k\"\n\
         [[node]]\n\
         name = \"a\"\n\
         addresses = [\"203.0.113.1\"]\n";
    const MODULE: &str = "schema = 1\nkind = \"service\"\nnodes = [\"a\"]\n";

    fn create_config_dir(cluster: &str, module: &str) -> tempfile::TempDir {
        let dir = tempfile::tempdir().expect("temporary directory");
        std::fs::create_dir_all(dir.path().join("modules/m")).expect("created");
        std::fs::write(dir.path().join("cluster.toml"), cluster).expect("written");
        std::fs::write(dir.path().join("modules/m/module.toml"), module).expect("written");
        dir
    }

    fn default_args() -> ConfigCheckArgs {
        ConfigCheckArgs {
            files: Vec::new(),
            node: None,
        }
    }

    #[test]
    fn config_check_passes_on_machine_that_is_not_a_cluster_node() {
        let dir = create_config_dir(CLUSTER, MODULE);
        let report =
            check_config_directory(dir.path(), dir.path(), &default_args()).expect("checked");
        assert_eq!((report.error_count(), report.modules), (0, 1));
        assert!(
            report.findings[0]
                .text
                .contains("none of the nodes' addresses")
        );
        assert!(report.to_failure().is_none());
        let named = ConfigCheckArgs {
            node: Some("a".into()),
            ..default_args()
        };
        let failure = check_config_directory(dir.path(), dir.path(), &named)
            .expect("checked")
            .to_failure()
            .expect("the node's address is not on this machine");
        assert_eq!(failure.kind.exit_code(), 2);
        let unknown = ConfigCheckArgs {
            node: Some("b".into()),
            ..default_args()
        };
        assert!(
            check_config_directory(dir.path(), dir.path(), &unknown)
                .err()
                .expect("refused")
                .to_string()
                .contains("no node b; specify one of a")
        );
    }

    #[test]
    fn failed_config_check_message_includes_first_error() {
        let dir = create_config_dir(CLUSTER, &MODULE.replace("kind", "boot = 1\nx = 1\nkind"));
        let report =
            check_config_directory(dir.path(), dir.path(), &default_args()).expect("checked");
        assert_eq!(report.problems.len(), 2);
        let failure = report.to_failure().expect("the configuration has errors");
        assert_eq!(failure.kind.exit_code(), 2);
        let message = failure.to_string();
        assert!(
            message.contains("module.toml:2: boot: found 1, expected on, off or last (and 1 more)"),
            "{message}"
        );
    }

    #[test]
    fn individual_files_are_checked() {
        let dir = create_config_dir(CLUSTER, MODULE);
        let (cluster, module) = (
            dir.path().join("cluster.toml"),
            dir.path().join("modules/m/module.toml"),
        );
        let nowhere = Path::new("/nowhere");
        assert_eq!(
            check_config_files(&[cluster, module.clone()], nowhere)
                .expect("checked")
                .error_count(),
            0
        );
        std::fs::write(dir.path().join("cluster.toml"), "").expect("written");
        assert_eq!(
            check_config_files(&[module], nowhere)
                .expect("checked")
                .problems
                .len(),
            4,
            "a module must be checked against its own cluster.toml"
        );
        assert!(check_config_files(&[dir.path().join("start")], nowhere).is_err());
    }
}
