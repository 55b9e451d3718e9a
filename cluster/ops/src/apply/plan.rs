//! Chooses the steps that put a configuration into effect. It performs no I/O.
//!
//! A plan follows from what the nodes currently run, and not from what an earlier command did. The
//! same function therefore plans a first run, the completion of an interrupted one, and a rollback.

mod storage;

use cluster_api::apply::{
    Consent, Interruption, InterruptionKind, NodePreview, PreviewedChange, Purpose, WHOLE_MODULE,
    describe_new_mount_points,
};
use cluster_api::step::{ModuleReport, NodeReport};
use cluster_config::ModuleKind;
use cluster_config::changes::{Activation, ChangeKind, Coordination, VIRTUAL_IP_KEY_PREFIX};
use cluster_core::failover::State;
use fsrepl_types::report::{OpenEnum, format_bytes};
use serde::Serialize;
use std::collections::BTreeSet;
use std::fmt;
use std::path::PathBuf;

/// The state of the cluster, compared with a configuration.
#[derive(Clone, Debug, Default)]
pub struct Survey {
    /// The nodes that have responded. The local node is last, because the others are reached
    /// through its daemon.
    pub reports: Vec<NodeReport>,
    /// The nodes that receive the configuration, in the same order.
    pub previews: Vec<(String, NodePreview)>,
    /// The nodes of the configuration that have not responded.
    pub absent: Vec<String>,
}

/// The steps of a run, and their effects.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Plan {
    /// The revision of the configuration.
    pub revision: String,
    /// The nodes that receive it.
    pub nodes: Vec<String>,
    /// The nodes that are unreachable. They catch up when they return.
    pub absent: Vec<String>,
    /// The nodes whose files are replaced.
    pub outdated: Vec<String>,
    /// Those of them whose files contain changes that the configuration lacks.
    pub overwritten: Vec<String>,
    pub changes: Vec<PlannedChange>,
    pub interruptions: Vec<Interruption>,
    pub warnings: Vec<String>,
    pub steps: Vec<Step>,
    /// True if a node that catches up stops serving storage whose newest data it may have.
    #[serde(skip)]
    pub hides_data: bool,
}

impl Plan {
    /// Returns true if the configuration is not yet in effect on every reachable node.
    pub fn has_changes(&self) -> bool {
        let is_start = |step: &Step| matches!(step, Step::Start { .. });
        !self.changes.is_empty() || !self.outdated.is_empty() || self.steps.iter().any(is_start)
    }

    /// Returns the reason why an operator must confirm the plan, as a clause.
    pub fn describe_need_for_confirmation(&self) -> Option<&'static str> {
        match (self.interruptions.is_empty(), self.overwritten.is_empty()) {
            _ if self.hides_data => {
                Some("it removes a directory or volume that may have the newest data")
            }
            (true, true) => None,
            (true, false) => Some("it discards changes to the files of a node"),
            (false, true) => Some("it interrupts a service"),
            (false, false) => {
                Some("it interrupts a service and discards changes to the files of a node")
            }
        }
    }

    /// Returns the plan as `config apply --json` prints it.
    pub fn to_json(&self) -> serde_json::Value {
        let mut object = serde_json::json!(self);
        object["changed"] = self.has_changes().into();
        object
    }

    /// Returns what an operator accepts by confirming this plan.
    pub fn to_consent(&self) -> Consent {
        Consent {
            revision: self.revision.clone(),
            nodes: self.nodes.clone(),
            interruptions: self.interruptions.clone(),
            overwritten: self.overwritten.clone(),
        }
    }
}

/// A key that changes on at least one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct PlannedChange {
    /// The affected module, or `None` for `cluster.toml`.
    pub module: Option<String>,
    pub key: String,
    pub change: OpenEnum<ChangeKind>,
    pub nodes: Vec<String>,
}

/// A step of a plan. Each ends when its effect is visible.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "action", rename_all = "snake_case")]
pub enum Step {
    /// Moves every failover lease to its primary, and suspends the arbiter.
    PinLeases,
    /// Lets the leases return to the arbiter.
    UnpinLeases,
    /// Replaces the files.
    Install {
        nodes: Vec<String>,
    },
    Reload {
        nodes: Vec<String>,
    },
    /// Restarts the daemons at the same time.
    RestartDaemons {
        nodes: Vec<String>,
    },
    /// Stops a module. With `is_everywhere`, no node takes over.
    Stop {
        module: String,
        nodes: Vec<String>,
        is_everywhere: bool,
    },
    /// Starts a module. The first node of a mirror gets the chance to become primary.
    Start {
        module: String,
        nodes: Vec<String>,
    },
    /// Starts a mirror on its last primary, until that has begun a generation with the new storage.
    Commit {
        module: String,
        node: String,
    },
    Swap {
        module: String,
        from: String,
        to: String,
    },
    /// Checks that a mirror is served by `node` without a secondary.
    ConfirmAlone {
        module: String,
        node: String,
    },
    /// Checks that every process uses the configuration, and that all modules work as before.
    Confirm,
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Step::PinLeases => f.write_str("suspend automatic failover"),
            Step::UnpinLeases => f.write_str("resume automatic failover"),
            Step::Install { nodes } => write!(f, "install the files on {}", nodes.join(", ")),
            Step::Commit { module, node } => {
                write!(
                    f,
                    "start {module} on {node} with the new storage (it is kept from then on)"
                )
            }
            Step::Reload { nodes } => write!(f, "reload the files on {}", nodes.join(", ")),
            Step::RestartDaemons { nodes } => write!(
                f,
                "restart the daemon on {} (applications keep running)",
                nodes.join(", ")
            ),
            Step::Stop { module, nodes, .. } => write!(f, "stop {module} on {}", nodes.join(", ")),
            Step::Start { module, nodes } => write!(f, "start {module} on {}", nodes.join(", ")),
            Step::Swap { module, from, to } => write!(f, "move {module} from {from} to {to}"),
            Step::ConfirmAlone { module, node } => {
                write!(
                    f,
                    "confirm that {node} has the only current copy of {module}"
                )
            }
            Step::Confirm => f.write_str("confirm that every process uses the configuration"),
        }
    }
}

/// The reason why a configuration cannot be applied now.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    #[error("{key} cannot be changed in an existing cluster")]
    Unsupported { key: String },
    #[error("a change of {key} needs all nodes, but {node} is unreachable")]
    NodeAbsent { key: String, node: String },
    #[error("a change of {key} needs all mirrors to be in sync or stopped, but {module} is not")]
    NotInSync { key: String, module: String },
    #[error("{key} of {module} can be changed only while the module is stopped")]
    NotStopped { key: String, module: String },
    #[error("editing `nodes` could leave {module} without its newest data")]
    MirrorNodes { module: String },
    #[error("{module} is still running, but its files have been removed")]
    FilesRemoved { module: String },
    #[error("{module} must be restarted, but could not start again without {node}")]
    PeerAbsent { module: String, node: String },
    #[error("the node on which {module} remains is neither its primary nor in sync")]
    NoCurrentCopy { module: String },
    #[error("{module} cannot move to {node}, which is unreachable")]
    DestinationAbsent { module: String, node: String },
    #[error("the application of {module} must be stopped, but the module is in maintenance")]
    ModuleInMaintenance { module: String },
    #[error("{module} must be started on {node}, which is in maintenance")]
    NodeInMaintenance { module: String, node: String },
    #[error("{node} is the secondary of {module}, and has files in {storage}")]
    FilesOnSecondary {
        module: String,
        node: String,
        storage: String,
    },
    #[error(
        "{storage} needs {} on {node}, which has {} free",
        format_bytes(*.needed),
        format_bytes(*.free)
    )]
    NoSpace {
        node: String,
        storage: String,
        needed: u64,
        free: u64,
    },
    #[error(
        "the new directory or volume of {module} cannot be added together with {other}, because \
         a failure could not be rolled back"
    )]
    StorageNotAlone { module: String, other: String },
    #[error("{node} lacks {}, which contains a mount point and has an ACL", .path.display())]
    ParentWithAcl { node: String, path: PathBuf },
}

impl PlanError {
    /// Returns the next step for the operator.
    pub fn hint(&self) -> String {
        match self {
            PlanError::Unsupported { .. } => Activation::Unsupported.next_step().into(),
            PlanError::NodeAbsent { node, .. } => format!(
                "start {node}; if it has failed permanently, undo the edit, and first replace it \
                 (`understudy node replace`) or remove it (`understudy node remove`)"
            ),
            PlanError::NotInSync { module, .. } => {
                format!("wait until `understudy status {module}` is OK, or stop it on both nodes")
            }
            PlanError::MirrorNodes { module } => format!(
                "undo the edit, and run `understudy module move {module} --from NODE --to NODE`"
            ),
            PlanError::NotStopped { module, .. } => format!("run `understudy stop {module}` first"),
            PlanError::FilesRemoved { module } => format!(
                "restore them, because they are needed to stop it, and run `understudy module \
                 remove {module}`"
            ),
            PlanError::ModuleInMaintenance { module } => {
                format!("run `understudy maintenance off {module}` first")
            }
            PlanError::NodeInMaintenance { node, .. } => {
                format!("run `understudy maintenance off --node {node}` first")
            }
            PlanError::FilesOnSecondary { .. } => {
                "move them to the primary, whose content is replicated, or elsewhere; if they are \
                 read-only, first run `understudy config apply` on the primary, without the change"
                    .into()
            }
            PlanError::ParentWithAcl { .. } => {
                "create it there, with the owner, mode and ACL that it has on the other node".into()
            }
            PlanError::NoSpace { .. } => "free some space, or use another disk".into(),
            PlanError::StorageNotAlone { .. } => {
                "undo one of the edits, and apply the changes one at a time".into()
            }
            PlanError::NoCurrentCopy { module } => {
                format!("start {module}, and wait until that node is in sync")
            }
            PlanError::PeerAbsent { node, .. } | PlanError::DestinationAbsent { node, .. } => {
                format!("start the daemon of {node}")
            }
        }
    }
}

/// Returns the plan for a survey.
///
/// # Errors
/// The change is not possible, or not safe in the current state.
pub fn build_plan(survey: &Survey, purpose: &Purpose) -> Result<Plan, PlanError> {
    let mut planner = Planner {
        survey,
        purpose,
        plan: summarize(survey, purpose),
        restarted: BTreeSet::new(),
        new_primaries: BTreeSet::new(),
    };
    planner.check_preconditions()?;
    planner.check_storage()?;
    planner.add_steps()?;
    planner.check_maintenance()?;
    planner.add_interruptions_of_dependents();
    planner.add_interruptions_of_removed_addresses();
    Ok(planner.plan)
}

/// Returns a plan without steps.
fn summarize(survey: &Survey, purpose: &Purpose) -> Plan {
    let mut plan = Plan {
        absent: survey.absent.clone(),
        ..Plan::default()
    };

    let previews = survey.previews.iter();
    let mount_points =
        BTreeSet::from_iter(previews.flat_map(|(_, preview)| &preview.new_mount_points));
    if !mount_points.is_empty() {
        plan.warnings.push(describe_new_mount_points(mount_points));
    }

    for (node, preview) in &survey.previews {
        plan.revision.clone_from(&preview.revision);
        plan.nodes.push(node.clone());
        let has_later_run = survey
            .report(node)
            .zip(survey.reports.last())
            .is_some_and(|(report, local)| !local.history.includes(&report.history));
        if !preview.is_installed {
            plan.outdated.push(node.clone());
            if *purpose != Purpose::Rollback && (preview.has_local_edits || has_later_run) {
                plan.overwritten.push(node.clone());
            }
        }
        let warnings = preview.warnings.iter();
        plan.warnings
            .extend(warnings.map(|warning| format!("{node}: {warning}")));
        plan.warnings
            .extend(preview.unconfirmed_engines.iter().map(|module| {
                format!(
                    "{node}: the engine of {module} does not respond, so its settings are unknown"
                )
            }));
        for one in &preview.changes {
            let known = plan.changes.iter_mut().find(|known| {
                (&known.module, &known.key, &known.change) == (&one.module, &one.key, &one.change)
            });
            match known {
                Some(known) => known.nodes.push(node.clone()),
                None => plan.changes.push(PlannedChange {
                    module: one.module.clone(),
                    key: one.key.clone(),
                    change: one.change.clone(),
                    nodes: vec![node.clone()],
                }),
            }
        }
    }
    plan
}

impl Survey {
    /// Describes a part of the configuration that is not in effect on `node`, given a later preview
    /// of it. An engine that was unresponsive before the change is ignored,
    /// like any existing problem.
    pub fn find_pending_change(&self, node: &str, now: &NodePreview) -> Option<String> {
        if !now.is_installed {
            return Some(format!("{node} has other files"));
        }
        if let Some(change) = now.changes.first() {
            let module = change.module.as_deref().unwrap_or("cluster.toml");
            return Some(format!(
                "{} of {module} is not in effect on {node}",
                change.key
            ));
        }
        let was_unresponsive = |module: &String| {
            self.previews
                .iter()
                .any(|(at, preview)| at == node && preview.unconfirmed_engines.contains(module))
        };
        now.unconfirmed_engines
            .iter()
            .find(|module| !was_unresponsive(module))
            .map(|module| format!("the engine of {module} on {node} does not report its settings"))
    }

    fn report(&self, node: &str) -> Option<&NodeReport> {
        self.reports.iter().find(|report| report.node == node)
    }

    fn module(&self, node: &str, module: &str) -> Option<&ModuleReport> {
        self.report(node)?.modules.get(module)
    }

    fn should_run(&self, node: &str, module: &str) -> bool {
        self.report(node)
            .is_some_and(|report| report.should_run(module))
    }

    /// Returns the state of `module` on each node that has it.
    fn hosts<'a>(&'a self, module: &'a str) -> impl Iterator<Item = (&'a str, &'a ModuleReport)> {
        self.reports
            .iter()
            .filter_map(move |report| Some((&*report.node, report.modules.get(module)?)))
    }

    fn is_running_anywhere(&self, module: &str) -> bool {
        self.reports.iter().any(|report| report.should_run(module))
    }

    fn is_in_sync(&self, module: &str) -> bool {
        let has_primary = |(_, report): (&str, &ModuleReport)| report.state == State::Prim;
        self.hosts(module).any(has_primary)
            && self
                .hosts(module)
                .any(|(_, report)| report.is_standing_by())
    }

    /// Returns every change with its node.
    fn changes(&self) -> impl Iterator<Item = (&str, &PreviewedChange)> {
        self.previews
            .iter()
            .flat_map(|(node, preview)| preview.changes.iter().map(move |change| (&**node, change)))
    }

    /// Returns the nodes that receive the configuration, and lose `module` with it.
    fn list_leaving_nodes(&self, module: &str) -> Vec<String> {
        let leaving = self.previews.iter().filter(|(node, preview)| {
            self.module(node, module).is_some()
                && preview
                    .modules
                    .get(module)
                    .is_none_or(|nodes| !nodes.contains(node))
        });
        leaving.map(|(node, _)| node.clone()).collect()
    }

    /// Returns the nodes of `module` in the configuration.
    fn wanted_nodes(&self, module: &str) -> &[String] {
        let preview = self.previews.last();
        preview
            .and_then(|(_, preview)| preview.modules.get(module))
            .map_or(&[], Vec::as_slice)
    }

    /// Returns the node that the configuration replaces in a mirror that has or may have data.
    fn find_leaving_replica<'a>(&'a self, module: &'a str) -> Option<&'a String> {
        let wanted = self.wanted_nodes(module);
        let has_data = |report: &ModuleReport| {
            report
                .replica
                .as_ref()
                .is_some_and(|it| it.current.is_some())
        };
        let with_data = self.hosts(module).filter(|(_, report)| has_data(report));
        let mut memberships: Vec<&Vec<String>> =
            with_data.map(|(_, report)| &report.nodes).collect();
        if memberships.is_empty() {
            // The data may be on a node that has not responded.
            let applied = self
                .previews
                .iter()
                .flat_map(|(_, preview)| preview.applied_mirrors.get(module));
            let is_silent = |node: &String| self.report(node).is_none();
            memberships.extend(applied.filter(|nodes| nodes.iter().any(is_silent)));
        }
        memberships
            .into_iter()
            .flatten()
            .find(|node| !wanted.is_empty() && !wanted.contains(node))
    }

    /// Returns the nodes that gain `module`.
    fn list_joining_nodes(&self, module: &str) -> Vec<String> {
        let found = self.changes().filter(|(_, change)| {
            change.module.as_deref() == Some(module)
                && change.key == WHOLE_MODULE
                && change.change == ChangeKind::Added
        });
        found.map(|(node, _)| node.to_owned()).collect()
    }

    /// Returns the most disruptive action that `module` needs on `node`.
    fn activation(&self, node: &str, module: Option<&str>) -> Option<Activation> {
        self.changes()
            .filter(|(at, change)| *at == node && change.module.as_deref() == module)
            .map(|(_, change)| activation_of(change))
            .max()
    }

    /// Returns the modules on `node` that depend on `module`, directly or indirectly.
    fn list_dependents<'a>(&'a self, node: &str, module: &'a str) -> Vec<&'a str> {
        let (mut found, mut visited) = (vec![module], 0);
        while let Some(&required) = found.get(visited) {
            for (name, report) in self
                .report(node)
                .into_iter()
                .flat_map(|report| &report.modules)
            {
                if report.depends_on.iter().any(|name| name == required)
                    && !found.contains(&&**name)
                {
                    found.push(name);
                }
            }
            visited += 1;
        }
        found.split_off(1)
    }

    fn module_names(&self) -> BTreeSet<&str> {
        let loaded = self.reports.iter().flat_map(|report| report.modules.keys());
        let configured = self
            .previews
            .iter()
            .flat_map(|(_, preview)| preview.modules.keys());
        loaded.chain(configured).map(String::as_str).collect()
    }
}

/// An action from a newer version cannot be performed.
fn activation_of(change: &PreviewedChange) -> Activation {
    change.activation.known().unwrap_or(Activation::Unsupported)
}

fn coordination_of(change: &PreviewedChange) -> Coordination {
    change
        .coordination
        .known()
        .unwrap_or(Coordination::Arbitration)
}

struct Planner<'a> {
    survey: &'a Survey,
    purpose: &'a Purpose,
    plan: Plan,
    /// The modules that the plan restarts, each with a node.
    restarted: BTreeSet<(String, String)>,
    /// The mirrors that get another node, each with the node that is primary by then.
    new_primaries: BTreeSet<(String, String)>,
}

impl Planner<'_> {
    /// Returns true if the run introduces a change, as opposed to completing or undoing one.
    fn is_new_change(&self) -> bool {
        matches!(self.purpose, Purpose::Change | Purpose::Relocate(_))
    }

    fn check_preconditions(&self) -> Result<(), PlanError> {
        let survey = self.survey;
        for module in survey.module_names() {
            let is_relocated = *self.purpose == Purpose::Relocate(module.into());
            let is_new = |node: &&String| {
                survey
                    .hosts(module)
                    .all(|(_, report)| !report.nodes.contains(node))
            };
            let mut added = survey.wanted_nodes(module).iter().filter(is_new);
            if is_relocated && let Some(node) = added.find(|node| survey.absent.contains(node)) {
                let (module, node) = (module.into(), node.clone());
                return Err(PlanError::DestinationAbsent { module, node });
            }
            if self.is_new_change()
                && !is_relocated
                && survey.find_leaving_replica(module).is_some()
            {
                return Err(PlanError::MirrorNodes {
                    module: module.into(),
                });
            }
        }
        for (_, change) in survey.changes() {
            let (key, module) = (
                change.key.clone(),
                change.module.clone().unwrap_or_default(),
            );
            let is_moved = key == "nodes" && *self.purpose == Purpose::Relocate(module.clone());
            match activation_of(change) {
                Activation::Unsupported => return Err(PlanError::Unsupported { key }),
                Activation::RestoreModule => return Err(PlanError::FilesRemoved { module }),
                Activation::WhileStopped
                    if self.is_new_change() && !is_moved && survey.is_running_anywhere(&module) =>
                {
                    return Err(PlanError::NotStopped { key, module });
                }
                _ if self.is_new_change()
                    && coordination_of(change) == Coordination::Arbitration =>
                {
                    self.require_healthy_cluster(key)?
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Refuses a plan that would stop or start anything that is in maintenance.
    fn check_maintenance(&self) -> Result<(), PlanError> {
        let survey = self.survey;
        for Interruption { module, .. } in &self.plan.interruptions {
            if survey
                .hosts(module)
                .any(|(_, report)| report.is_in_maintenance)
            {
                let module = module.clone();
                return Err(PlanError::ModuleInMaintenance { module });
            }
        }
        let is_in_maintenance = |node: &&String| {
            survey
                .report(node)
                .is_some_and(|report| report.is_in_maintenance)
        };
        for step in &self.plan.steps {
            let (module, nodes) = match step {
                Step::Start { module, nodes } => (module, &nodes[..]),
                Step::Commit { module, node } => (module, std::slice::from_ref(node)),
                _ => continue,
            };
            if let Some(node) = nodes.iter().find(is_in_maintenance) {
                let (module, node) = (module.clone(), node.clone());
                return Err(PlanError::NodeInMaintenance { module, node });
            }
        }
        Ok(())
    }

    fn require_healthy_cluster(&self, key: String) -> Result<(), PlanError> {
        let survey = self.survey;
        if let Some(node) = survey.absent.first().cloned() {
            return Err(PlanError::NodeAbsent { key, node });
        }
        let is_unprotected = |module: &&str| {
            survey
                .hosts(module)
                .any(|(_, report)| report.kind == ModuleKind::Mirror)
                && survey.is_running_anywhere(module)
                && !survey.is_in_sync(module)
        };
        match survey.module_names().into_iter().find(is_unprotected) {
            Some(module) => Err(PlanError::NotInSync {
                key,
                module: module.into(),
            }),
            None => Ok(()),
        }
    }

    fn add_steps(&mut self) -> Result<(), PlanError> {
        let (survey, all) = (self.survey, self.plan.nodes.clone());
        let is_coordinated = survey
            .changes()
            .any(|(_, change)| coordination_of(change) > Coordination::Independent);
        let needs_new_daemon = survey
            .previews
            .iter()
            .any(|(_, preview)| preview.needs_new_daemon);
        let restarts_cluster = survey
            .changes()
            .any(|(_, change)| activation_of(change) == Activation::ClusterRestart);
        let modules = survey.module_names();

        self.plan
            .steps
            .extend(is_coordinated.then_some(Step::PinLeases));
        modules
            .iter()
            .try_for_each(|module| self.require_peer_for_restart(module))?;
        modules
            .iter()
            .try_for_each(|module| self.hand_over_replica(module))?;
        // Stopping a module needs its scripts, which the installation may remove.
        modules
            .iter()
            .try_for_each(|module| self.stop_where_removed(module))?;
        let deferred_starts = self.commit_new_storage(restarts_cluster || needs_new_daemon)?;
        let is_installed = |node: &String| {
            let installs =
                |step: &Step| matches!(step, Step::Install { nodes } if nodes.contains(node));
            self.plan.steps.iter().any(installs)
        };
        let remaining = Vec::from_iter(all.iter().filter(|node| !is_installed(node)).cloned());
        self.plan.steps.push(Step::Install {
            nodes: remaining.clone(),
        });
        // A new daemon would adopt the old processes of a module with the new settings, and could
        // not stop them properly. So a module stops before the daemons restart.
        if restarts_cluster || needs_new_daemon {
            let mut starts = Vec::new();
            for module in &modules {
                if restarts_cluster || !self.list_affected_nodes(module).is_empty() {
                    starts.extend(self.stop_for_restart(module));
                }
            }
            self.restart_daemons(all, is_coordinated || !starts.is_empty());
            self.plan.steps.extend(starts);
        } else {
            self.plan.steps.push(Step::Reload { nodes: remaining });
            self.plan.steps.extend(deferred_starts);
            modules
                .iter()
                .for_each(|module| self.restart_where_changed(module));
            self.restart_daemons(self.list_outdated_daemons(), is_coordinated);
        }
        modules
            .iter()
            .for_each(|module| self.start_where_added(module));
        self.plan
            .steps
            .extend(is_coordinated.then_some(Step::UnpinLeases));
        self.plan.steps.push(Step::Confirm);
        Ok(())
    }

    /// Refuses to stop a primary that could start again only with the consent of an absent peer.
    fn require_peer_for_restart(&self, module: &str) -> Result<(), PlanError> {
        let survey = self.survey;
        let in_sync = survey
            .hosts(module)
            .filter(|(_, report)| report.state == State::Prim);
        let absent = in_sync
            .flat_map(|(_, report)| &report.nodes)
            .find(|name| survey.absent.contains(name));
        match absent {
            Some(node) if self.is_new_change() && !self.list_affected_nodes(module).is_empty() => {
                let (module, node) = (module.into(), node.clone());
                Err(PlanError::PeerAbsent { module, node })
            }
            _ => Ok(()),
        }
    }

    /// Makes sure that a mirror which gets another node has its newest data on the node
    /// that remains.
    ///
    /// The new node has no data, and consents to any promotion. The remaining node must therefore
    /// be the primary already, and must have recorded its previous peer as outdated.
    fn hand_over_replica(&mut self, module: &str) -> Result<(), PlanError> {
        let survey = self.survey;
        let Some(leaving) = survey.find_leaving_replica(module) else {
            return Ok(());
        };
        if *self.purpose == Purpose::CatchUp {
            return Ok(());
        }
        let module = module.to_owned();
        let remaining = survey.hosts(&module).find(|(node, report)| {
            survey.wanted_nodes(&module).contains(&(*node).into()) && report.nodes.contains(leaving)
        });
        let Some((node, report)) = remaining else {
            return Err(PlanError::NoCurrentCopy { module });
        };
        if !report.is_primary() && survey.is_in_sync(&module) {
            self.add_interruption(
                &module,
                InterruptionKind::Switchover,
                std::slice::from_ref(leaving),
            );
            self.plan.steps.push(Step::Swap {
                module: module.clone(),
                from: leaving.clone(),
                to: node.into(),
            });
        } else if !report.is_primary() && self.is_new_change() {
            return Err(PlanError::NoCurrentCopy { module });
        }
        if survey.should_run(leaving, &module) {
            self.plan.steps.push(Step::Stop {
                module: module.clone(),
                nodes: vec![leaving.clone()],
                is_everywhere: false,
            });
        }
        if self.is_new_change() {
            let (module, node) = (module.clone(), node.to_owned());
            self.new_primaries.insert((module.clone(), node.clone()));
            self.plan.steps.push(Step::ConfirmAlone { module, node });
        }
        Ok(())
    }

    fn stop_where_removed(&mut self, module: &str) -> Result<(), PlanError> {
        let survey = self.survey;
        let mut nodes = survey.list_leaving_nodes(module);
        nodes.retain(|node| survey.should_run(node, module));
        if nodes.is_empty() {
            return Ok(());
        }
        let is_configured = survey
            .previews
            .iter()
            .any(|(_, preview)| preview.modules.contains_key(module));
        if !is_configured
            && self.is_new_change()
            && *self.purpose != Purpose::Relocate(module.into())
        {
            let module = module.into();
            return Err(PlanError::FilesRemoved { module });
        }
        let is_mirror = survey
            .hosts(module)
            .any(|(_, report)| report.kind == ModuleKind::Mirror);
        if is_mirror && is_configured && *self.purpose != Purpose::CatchUp {
            // `hand_over_replica` has stopped a node that has data.
            let is_stopped =
                |step: &Step| matches!(step, Step::Stop { module: other, .. } if other == module);
            if self.plan.steps.iter().any(is_stopped) {
                return Ok(());
            }
        }
        let is_taken_over = is_configured
            && survey.hosts(module).any(|(node, report)| {
                report.kind == ModuleKind::Farm
                    && report.is_serving()
                    && !nodes.contains(&node.into())
            });
        if !is_taken_over {
            self.add_interruption(module, InterruptionKind::Stop, &nodes);
        }
        self.plan.steps.push(Step::Stop {
            module: module.into(),
            nodes,
            is_everywhere: !is_configured,
        });
        Ok(())
    }

    /// Returns the nodes of the run on which `module` runs and remains. The primary is first.
    fn list_running_nodes(&self, module: &str) -> Vec<String> {
        let survey = self.survey;
        let removed = survey.list_leaving_nodes(module);
        let mut nodes = self.plan.nodes.clone();
        nodes.retain(|node| {
            survey.should_run(node, module)
                && survey.module(node, module).is_some()
                && !removed.contains(node)
        });
        nodes.sort_by_key(|node| {
            let report = survey.module(node, module);
            let was_primary = report
                .and_then(|report| report.replica.as_ref())
                .is_some_and(|replica| replica.role == cluster_core::replica::Role::Primary);
            (!report.is_some_and(ModuleReport::is_primary), !was_primary)
        });
        nodes
    }

    /// Returns those of the running nodes on which `module` must be restarted.
    fn list_affected_nodes(&self, module: &str) -> Vec<String> {
        let (survey, mut nodes) = (self.survey, self.list_running_nodes(module));
        nodes.retain(|node| !self.restarted.contains(&(module.into(), node.clone())));
        nodes.retain(|node| {
            survey.activation(node, Some(module)) >= Some(Activation::Switchover)
                || survey
                    .report(node)
                    .is_some_and(|report| report.held.contains(module))
        });
        nodes
    }

    fn restart_where_changed(&mut self, module: &str) {
        let (survey, running) = (self.survey, self.list_running_nodes(module));
        let activation = |node: &String| survey.activation(node, Some(module));
        let affected = self.list_affected_nodes(module);
        let Some(first) = affected
            .first()
            .and_then(|node| survey.module(node, module))
        else {
            return;
        };
        let is_rolling =
            affected.iter().filter_map(activation).max() <= Some(Activation::Switchover);
        let primary = survey.hosts(module).find(|(_, report)| report.is_primary());
        match (first.kind.known(), primary) {
            _ if self.new_primaries.iter().any(|(name, _)| name == module) => {
                self.restart_everywhere(module)
            }
            (Some(ModuleKind::Farm), _) if is_rolling => {
                let kind = match survey
                    .hosts(module)
                    .filter(|(_, report)| report.is_serving())
                    .count()
                {
                    0 | 1 => InterruptionKind::Restart,
                    _ => InterruptionKind::RollingRestart,
                };
                self.add_interruption(module, kind, &affected);
                affected
                    .iter()
                    .for_each(|node| self.restart_on_one_node(module, node));
            }
            (Some(ModuleKind::Mirror), Some((node, _))) if !affected.contains(&node.into()) => {
                affected
                    .iter()
                    .for_each(|node| self.restart_on_one_node(module, node));
            }
            (Some(ModuleKind::Mirror), Some((node, primary))) => {
                let can_switch = is_rolling
                    && *self.purpose == Purpose::Change
                    && survey.is_in_sync(module)
                    && primary.is_serving()
                    && !primary.fails_back_here
                    && primary.depends_on.is_empty()
                    && survey.list_dependents(node, module).is_empty();
                match running.iter().find(|other| *other != node) {
                    Some(peer) if can_switch => self.switch_over(module, node, peer, &affected),
                    _ => self.restart_everywhere(module),
                }
            }
            _ => self.restart_everywhere(module),
        }
    }

    fn switch_over(&mut self, module: &str, from: &str, to: &str, affected: &[String]) {
        if affected.contains(&to.into()) {
            self.restart_on_one_node(module, to);
        }
        self.add_interruption(module, InterruptionKind::Switchover, &[from.into()]);
        self.plan.steps.push(Step::Swap {
            module: module.into(),
            from: from.into(),
            to: to.into(),
        });
        self.restart_on_one_node(module, from);
    }

    fn restart_on_one_node(&mut self, module: &str, node: &str) {
        self.restarted.insert((module.into(), node.into()));
        let (module, nodes) = (module.to_owned(), vec![node.to_owned()]);
        self.plan.steps.extend([
            Step::Stop {
                module: module.clone(),
                nodes: nodes.clone(),
                is_everywhere: false,
            },
            Step::Reload {
                nodes: nodes.clone(),
            },
            Step::Start { module, nodes },
        ]);
    }

    fn restart_everywhere(&mut self, module: &str) {
        let nodes = self.list_running_nodes(module);
        let start = self.stop_for_restart(module);
        self.plan.steps.push(Step::Reload { nodes });
        self.plan.steps.extend(start);
    }

    /// Stops `module` wherever it runs, and returns the step that starts it again.
    fn stop_for_restart(&mut self, module: &str) -> Option<Step> {
        let mut nodes = self.list_running_nodes(module);
        nodes.first()?;
        self.add_interruption(module, InterruptionKind::Restart, &nodes);
        self.plan.steps.push(Step::Stop {
            module: module.into(),
            nodes: nodes.clone(),
            is_everywhere: *self.purpose != Purpose::CatchUp,
        });
        nodes.extend(self.survey.list_joining_nodes(module));
        self.restarted
            .extend(nodes.iter().map(|node| (module.into(), node.clone())));
        let module = module.into();
        Some(Step::Start { module, nodes })
    }

    /// Starts a module on its new nodes if it runs elsewhere. A new module stays stopped.
    fn start_where_added(&mut self, module: &str) {
        let mut nodes = self.survey.list_joining_nodes(module);
        if *self.purpose == Purpose::Relocate(module.into()) {
            // An interrupted move may have added the mirror to its new node without starting it.
            let survey = self.survey;
            let stopped = survey.hosts(module).filter(|(node, report)| {
                report.kind == ModuleKind::Mirror
                    && survey.wanted_nodes(module).contains(&(*node).into())
                    && !survey.should_run(node, module)
            });
            nodes.extend(stopped.map(|(node, _)| node.to_owned()));
        }
        nodes.retain(|node| !self.restarted.contains(&(module.into(), node.clone())));
        if !nodes.is_empty() && self.survey.is_running_anywhere(module) {
            let module = module.into();
            self.plan.steps.push(Step::Start { module, nodes });
        }
    }

    /// Returns the nodes whose daemon still lacks a setting after the steps so far.
    fn list_outdated_daemons(&self) -> Vec<String> {
        let survey = self.survey;
        let needs_restart = |node: &str, change: &PreviewedChange| {
            // A module that is stopped or restarted has loaded all its settings.
            let keeps_running = change.module.as_ref().is_none_or(|module| {
                survey.should_run(node, module)
                    && !self.restarted.contains(&(module.clone(), node.into()))
            });
            activation_of(change) == Activation::DaemonRestart && keeps_running
        };
        let mut nodes = self.plan.nodes.clone();
        nodes.retain(|node| {
            survey
                .changes()
                .any(|(at, change)| at == node && needs_restart(at, change))
        });
        nodes
    }

    /// Restarts the daemons together if the nodes would otherwise lose contact, or if a service is
    /// waiting. Restarting one at a time keeps the health URL of the others available.
    fn restart_daemons(&mut self, nodes: Vec<String>, is_simultaneous: bool) {
        let group_size = if is_simultaneous {
            nodes.len().max(1)
        } else {
            1
        };
        let groups = nodes.chunks(group_size).map(<[String]>::to_vec);
        self.plan
            .steps
            .extend(groups.map(|nodes| Step::RestartDaemons { nodes }));
    }

    fn add_interruptions_of_dependents(&mut self) {
        for Interruption { module, nodes, .. } in self.plan.interruptions.clone() {
            let on_each = nodes
                .iter()
                .flat_map(|node| self.survey.list_dependents(node, &module));
            for dependent in on_each.collect::<BTreeSet<_>>() {
                if self
                    .plan
                    .interruptions
                    .iter()
                    .all(|interruption| interruption.module != dependent)
                {
                    self.add_interruption(dependent, InterruptionKind::Dependency, &nodes);
                }
            }
        }
    }

    fn add_interruptions_of_removed_addresses(&mut self) {
        for change in self.plan.changes.clone() {
            if let Some(module) = &change.module
                && change.change == ChangeKind::Removed
                && change.key.starts_with(VIRTUAL_IP_KEY_PREFIX)
                && self
                    .plan
                    .interruptions
                    .iter()
                    .all(|interruption| interruption.module != *module)
            {
                self.add_interruption(module, InterruptionKind::AddressRemoved, &change.nodes);
            }
        }
    }

    /// Records an interruption, if the application runs on one of `nodes`.
    fn add_interruption(&mut self, module: &str, kind: InterruptionKind, nodes: &[String]) {
        let mut nodes = nodes.to_vec();
        nodes.retain(|node| {
            self.survey
                .module(node, module)
                .is_some_and(ModuleReport::is_primary)
                || self.new_primaries.contains(&(module.into(), node.clone()))
        });
        if !nodes.is_empty() {
            self.plan.interruptions.push(Interruption {
                module: module.into(),
                kind,
                nodes,
            });
        }
    }
}

#[cfg(test)]
#[path = "tests/plan.rs"]
mod tests;
