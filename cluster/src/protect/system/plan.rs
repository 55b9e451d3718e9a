//! Turns the survey of a server into the plan of its move. Nothing here performs I/O.

use super::files::{self, Claims};
use super::survey::{Exceptions, Survey};
use super::units::{ObservedUnit, Placement, is_named_by};
use crate::hosts::places::{is_own_file, is_sensitive};
use crate::hosts::system_users::find_shared_ids;
use crate::protect::plan::{NO_HOSTNAME, Options, Refusal, add_clients, add_findings, add_problem};
use cluster_api::hosts::is_below_any;
use cluster_api::protect::{
    DirectoryAccess, PlanProblem, PlanSection, ProtectTask, ProtectionPlan, ServerMove, TrialReport,
};
use cluster_config::SYSTEM_TEMPLATE;
use cluster_config::accounts::AccountKind;
use cluster_config::ports::{Port, Protocol};
use cluster_config::templates::{Values, find_template, render_template, shell_quote};
use fsrepl_types::report::format_bytes;
use std::collections::BTreeSet;
use std::fmt::Display;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

/// The parent of the default storage of each system.
pub const SYSTEMS_DIRECTORY: &str = "/var/lib/understudy-systems";
const DNS_PORT: u16 = 53;
const MIB: u64 = 1 << 20;
/// The least room for growth that a volume gets by default, if the disks allow.
const SPARE_BYTES: u64 = 4096 * MIB;
/// The keys of the template that the survey decides.
const DERIVED_KEYS: &[&str] = &[
    "former_addresses",
    "mirror",
    "node_units",
    "nodes",
    "source",
];
const UNFLUSHED_DATA: &str = "Like a power cut, a failover loses the files that programs have \
                              not flushed, for about 30 s. With --set volume=no, it loses none.";
const TRANSIENT_DIRECTORIES: &[&str] = &["/dev", "/run", "/tmp", "/var/run", "/var/tmp"];
/// The number of files that a warning names.
const MAX_NAMED_FILES: usize = 8;

/// The inputs of the plan.
pub struct Planner<'a> {
    pub survey: &'a Survey,
    pub exceptions: &'a Exceptions,
    pub options: &'a Options,
    /// The reports of [`Options::nodes`] on the module of [`render_module`].
    pub trials: &'a [TrialReport; 2],
    /// The directory that the image gets if there is a volume.
    pub image_directory: PathBuf,
}

/// Returns the directory in which the nodes keep the system.
pub fn locate_storage(options: &Options) -> PathBuf {
    match options.values.get("directory") {
        Some(directory) => directory.into(),
        None => Path::new(SYSTEMS_DIRECTORY).join(&options.name),
    }
}

/// Returns the text of `module.toml`. The operator's values take precedence over the `defaults`.
pub fn render_module(options: &Options, defaults: Values) -> Result<String, Refusal> {
    let mut chosen = options.values.keys();
    if let Some(key) = chosen.find(|key| DERIVED_KEYS.contains(&key.as_str())) {
        return Err(Refusal::DerivedKey(key.clone()));
    }

    if options.address.is_some() && options.values.contains_key("address") {
        return Err(Refusal::DerivedKey("address".into()));
    }
    let storage = locate_storage(options);
    if TRANSIENT_DIRECTORIES
        .iter()
        .any(|it| storage.starts_with(it))
    {
        return Err(Refusal::TransientDirectory(storage));
    }

    let mut values = defaults;
    let storage = storage.display().to_string();
    values.insert("directory".into(), storage);
    values.insert("nodes".into(), options.nodes.join(","));
    values.insert("source".into(), "none".into());
    values.extend(options.address.clone().map(|it| ("address".into(), it)));
    let hostname = options.hostname.clone().filter(|it| it != NO_HOSTNAME);
    values.extend(hostname.map(|it| ("hostname".into(), it)));
    values.extend(options.values.clone());

    let files = render_template(find_template(SYSTEM_TEMPLATE)?, &values)?;
    Ok(String::from_utf8_lossy(&files[0].bytes).into_owned())
}

/// Returns the space that `bytes` of files need in a new file system.
fn add_overhead(bytes: u64) -> u64 {
    bytes + bytes / 5 + 256 * MIB
}

/// Returns the default size of the volume, which leaves a third of the `free` space to the node.
pub(super) fn choose_size(bytes: u64, free: u64) -> u64 {
    let generous = bytes + bytes.max(SPARE_BYTES);
    let size = generous.min(free / 3 * 2).max(add_overhead(bytes));
    size.next_multiple_of(MIB)
}

fn join(items: impl IntoIterator<Item = impl Display>) -> String {
    Vec::from_iter(items.into_iter().map(|item| item.to_string())).join(", ")
}

fn join_paths<'a>(paths: impl IntoIterator<Item = &'a PathBuf>) -> String {
    join(paths.into_iter().map(|path| path.display()))
}

fn overlaps((protocol, one): &Port, (other_protocol, other): &Port) -> bool {
    let has_wildcard = one.ip().is_unspecified() || other.ip().is_unspecified();
    let is_same_port = protocol == other_protocol && one.port() == other.port();
    is_same_port && (has_wildcard || one.ip() == other.ip())
}

impl Planner<'_> {
    pub fn build_plan(&self) -> Result<ProtectionPlan, Refusal> {
        let Options { name, nodes, .. } = self.options;
        let (server, shared_data) = self.describe_move();
        let mut paths = server
            .excluded
            .iter()
            .chain(&server.jobs)
            .chain(&server.old_data);
        if let Some(path) = paths.find(|path| path.to_str().is_none()) {
            return Err(Refusal::InvalidName(path.clone()));
        }

        let mut plan = ProtectionPlan {
            schema: cluster_api::SCHEMA,
            changed: true,
            template: Some(SYSTEM_TEMPLATE.into()),
            task: ProtectTask {
                module: name.clone(),
                text: render_module(self.options, self.list_default_values())?,
                node: nodes[0].clone(),
                peer: nodes[1].clone(),
                skips_test: self.options.skips_test,
                ..ProtectTask::default()
            },
            sections: self.list_sections(&server),
            effects: self.list_effects(),
            interruption: self.describe_interruption(),
            ..ProtectionPlan::default()
        };

        let is_open = |port: &&Port| port.0 == Protocol::Tcp && port.1.ip().is_unspecified();
        let open = server.ports.iter().filter(is_open);
        let open = open.map(|(_, address)| address.port()).collect();
        add_clients(&mut plan, &open, self.options)?;

        if !shared_data.is_empty() {
            plan.warnings.push(format!(
                "Units that stay on the node use {}. The node and the system each get a copy, and \
                 the copies then diverge.",
                join_paths(&shared_data)
            ));
        }
        if self.has_volume() {
            plan.notes.push(UNFLUSHED_DATA.into());
        }
        add_findings(&mut plan, self.trials);
        self.assess_choices(&mut plan);
        self.assess_units(&mut plan);
        self.assess_files(&mut plan, &server);
        self.assess_space(&mut plan);
        self.assess_peer(&mut plan, &server);
        plan.task.server = Some(server);
        Ok(plan)
    }

    fn select(&self, placement: Placement) -> impl Iterator<Item = &ObservedUnit> {
        let units = self.survey.units.iter();
        units.filter_map(move |(found, unit)| (*found == placement).then_some(unit))
    }

    fn has_volume(&self) -> bool {
        let choice = self.options.values.get("volume");
        choice.is_none_or(|choice| choice == "yes")
    }

    /// Returns the space that each node needs.
    fn measure_storage(&self) -> u64 {
        let bytes = self.survey.bytes;
        if !self.has_volume() {
            return add_overhead(bytes);
        }
        let [local, peer] = self.trials;
        let chosen = self.options.values.get("size");
        let chosen = chosen.and_then(|size| cluster_config::parse_size(size));
        chosen.unwrap_or_else(|| choose_size(bytes, local.free_bytes.min(peer.free_bytes)))
    }

    /// Returns true if the server uses a name server that moves.
    fn resolves_own_names(&self) -> bool {
        let ports = self.select(Placement::System).flat_map(|unit| &unit.ports);
        let ports = Vec::from_iter(ports.filter(|(_, address)| address.port() == DNS_PORT));
        let is_own = |server: &IpAddr| {
            let is_local = server.is_loopback() || self.survey.addresses.contains(server);
            let used = (Protocol::Udp, SocketAddr::new(*server, DNS_PORT));
            is_local && ports.iter().any(|port| overlaps(port, &used))
        };
        self.survey.name_servers.iter().any(is_own)
    }

    fn list_default_values(&self) -> Values {
        let kept = Vec::from_iter(self.exceptions.units.kept.iter().cloned());
        let addresses = Vec::from_iter(self.survey.addresses.iter().map(ToString::to_string));
        let mut values = Values::from([
            (
                "size".into(),
                format!("{}MiB", self.measure_storage() / MIB),
            ),
            ("node_units".into(), kept.join(" ")),
            ("former_addresses".into(), addresses.join(" ")),
        ]);

        if self.resolves_own_names() {
            values.insert("node_resolver".into(), "no".into());
        }

        let ports = self.select(Placement::Both).filter(|it| it.is_ssh());
        let mut ports = ports.flat_map(|unit| &unit.ports).map(|(_, it)| it);
        if let Some(address) = ports.find(|address| !address.ip().is_loopback()) {
            values.insert("ssh_port".into(), address.port().to_string());
        }
        values
    }

    /// Also returns the result of [`Self::add_old_data`].
    fn describe_move(&self) -> (ServerMove, Vec<PathBuf>) {
        let survey = self.survey;
        let mut server = ServerMove {
            storage: locate_storage(self.options),
            image_directory: self.has_volume().then(|| self.image_directory.clone()),
            excluded: survey.excluded.clone(),
            bytes: survey.bytes,
            ..ServerMove::default()
        };

        let schedulers = self.select(Placement::Both).filter(|it| it.is_scheduler());
        for unit in self.select(Placement::System).chain(schedulers) {
            if unit.properties.is_running() {
                server.running.insert(unit.name().to_owned());
            }
        }
        for unit in self.select(Placement::System) {
            server.units.insert(unit.name().to_owned());
            server.ports.extend(&unit.ports);
            if unit.runs_permanently() {
                server.required.insert(unit.name().to_owned());
            }
        }

        let moves = |job: &&PathBuf| {
            !files::is_job_of_node(job, &self.exceptions.units.kept)
                && !is_below_any(job, &survey.excluded)
        };
        server.jobs = survey.jobs.iter().filter(moves).cloned().collect();
        let shared_data = self.add_old_data(&mut server);
        (server, shared_data)
    }

    /// Adds the directories whose content is set aside. One that the node may need stays, and is
    /// returned.
    fn add_old_data(&self, server: &mut ServerMove) -> Vec<PathBuf> {
        let moved = Claims::collect(self.select(Placement::System));
        let staying = self.select(Placement::Node);
        let staying = Claims::collect(staying.chain(self.select(Placement::Both)))
            .with_files_of(self.select(Placement::Node))
            .without_people();

        let mut shared_data = Vec::new();
        for candidate in &self.survey.candidates {
            let is_data = candidate.is_data_by_place || moved.covers(candidate);
            if !is_data || is_below_any(&candidate.path, &server.old_data) {
                continue;
            }
            if staying.covers(candidate) {
                shared_data.push(candidate.path.clone());
                continue;
            }
            server.old_data.insert(candidate.path.clone());

            let units = self.select(Placement::System);
            let users = units.filter(|unit| Claims::collect([*unit]).covers(candidate));
            let packages = users.flat_map(|unit| &unit.packages);
            if self.survey.uses_dpkg {
                let packages = packages.chain(&candidate.packages);
                server.packages.extend(packages.cloned());
            }
        }
        shared_data
    }

    fn list_sections(&self, server: &ServerMove) -> Vec<PlanSection> {
        let survey = self.survey;
        let running = |placement| {
            let units = self.select(placement).filter(|it| it.runs_permanently());
            let listed = units.filter(|unit| !unit.name().starts_with("systemd-"));
            join(BTreeSet::from_iter(listed.map(ObservedUnit::stem)))
        };
        let other_jobs = &survey.jobs - &server.jobs;
        let administrators = join(survey.administrators.keys());
        let chosen = join_paths(&self.exceptions.paths);

        let moving = [
            ("Units", join(&server.units)),
            ("Jobs", join_paths(&server.jobs)),
            ("File systems", join_paths(&survey.mounts.copied)),
        ];
        let staying = [
            ("Only there", running(Placement::Node)),
            ("Also in the system", running(Placement::Both)),
            ("Jobs", join_paths(&other_jobs)),
            ("Logins, which the system has too", administrators),
            ("Not copied, besides the kernel and understudy", chosen),
        ];
        let retired = [
            ("Directories", join_paths(&server.old_data)),
            ("Packages that get no more upgrades", join(&server.packages)),
        ];
        let space = [
            ("Files", format_bytes(survey.bytes)),
            ("Needed on each node", format_bytes(self.measure_storage())),
            ("Location", server.storage.display().to_string()),
        ];

        let node = &self.options.nodes[0];
        vec![
            build_section("Moves into the system".into(), &moving),
            build_section(format!("Stays on {node}"), &staying),
            build_section(format!("Set aside on {node}"), &retired),
            build_section("Space".into(), &space),
        ]
    }

    fn list_effects(&self) -> Vec<String> {
        let Options { name, values, .. } = self.options;
        let node = &self.options.nodes[0];
        vec![
            match self.options.address.as_ref().or(values.get("address")) {
                Some(address) => format!(
                    "Clients must use the virtual IP {address}. SSH at that address reaches the \
                     system."
                ),
                None => "There is no virtual IP, so clients must find the primary themselves, and \
                         the system has no SSH server."
                    .into(),
            },
            format!(
                "Administer the applications in `understudy exec {name}`. Changes on {node} itself \
                 no longer affect them."
            ),
            format!(
                "{node} keeps the old data out of reach, until you run `understudy protect \
                 --system --discard` there."
            ),
        ]
    }

    fn describe_interruption(&self) -> String {
        let test = match self.options.skips_test {
            true => "",
            false => " The system then restarts twice, for a test switchover and back.",
        };
        format!(
            "The services keep running during the first copy. They stop while the files that have \
             changed meanwhile are copied, and until the system has booted.{test}"
        )
    }

    fn assess_units(&self, plan: &mut ProtectionPlan) {
        for unit in self.select(Placement::System) {
            let name = unit.name();
            let keep = format!("--keep {}", shell_quote(unit.stem()));
            let text = if unit.is_among(&self.exceptions.units.moved) {
                continue;
            } else if let Some(obstacle) = unit.find_obstacle() {
                format!(
                    "{name} cannot work in a system, because it {obstacle}. Leave it on the node \
                     with {keep}, or disable it. If it works without that, use --move instead."
                )
            } else if unit.has_failed() {
                format!(
                    "{name} has failed, so its start in the system cannot be judged. Repair it, or \
                     disable it and run `systemctl reset-failed`."
                )
            } else if let Some(address) = unit.find_port_of_node(&self.survey.addresses) {
                format!(
                    "{name} listens only on {address}, which the other node does not have. Make it \
                     listen on all addresses, or leave it on the node with {keep}."
                )
            } else {
                continue;
            };
            add_problem(plan, text);
        }

        if self.resolves_own_names() {
            plan.warnings.push(format!(
                "The name server of {} moves. Afterwards, make sure that the system's \
                 /etc/resolv.conf names localhost, and the node's names another server.",
                self.options.nodes[0]
            ));
        }

        for unit in self.select(Placement::Both).filter(|it| it.is_scheduler()) {
            if let Some(job) = &unit.lasting_child {
                let text = format!(
                    "The job {job} would keep running on the node. Wait until it has ended, or \
                     run it as a unit instead."
                );
                add_problem(plan, text);
            }
        }
    }

    fn assess_choices(&self, plan: &mut ProtectionPlan) {
        let Options {
            kept_units,
            moved_units,
            ..
        } = self.options;
        let all = || self.survey.units.iter().map(|(_, unit)| unit);
        for name in kept_units.iter().chain(moved_units) {
            let text = match all().find(|unit| is_named_by(unit.stem(), name)) {
                None => format!("There is no unit {name}; see `systemctl list-units`."),
                Some(unit) if unit.is_shared() && !unit.is_ssh() => format!(
                    "The node and the system each need {name}. To keep one of its jobs on the \
                     node, name that file with --local."
                ),
                Some(unit) if moved_units.contains(name) && unit.has_name_of_node_unit() => {
                    format!("{name} cannot move, because a system runs no unit of that name.")
                }
                Some(_) => continue,
            };
            add_problem(plan, text);
        }

        let custom = self.select(Placement::Node).filter(|unit| unit.is_custom());
        for unit in custom.filter(|unit| !unit.is_among(&self.exceptions.units.kept)) {
            let name = unit.name();
            if !name.starts_with("understudy") {
                let text = format!("{name} stays on the node because of its name.");
                plan.warnings.push(text + " To move it, rename it.");
            }
        }
    }

    fn assess_files(&self, plan: &mut ProtectionPlan, server: &ServerMove) {
        let survey = self.survey;
        for (path, reason) in &survey.mounts.refused {
            let text = format!(
                "{} {reason}, and cannot move. Unmount it and put its files there, or accept that \
                 the system lacks it with --local {}.",
                path.display(),
                shell_quote(&path.to_string_lossy())
            );
            add_problem(plan, text);
        }

        if files::has_custom_jobs(&survey.crontab) {
            let text = "/etc/crontab has jobs of its own, which would run on the node too. Move \
                        their lines into a file in /etc/cron.d.";
            add_problem(plan, text.into());
        }

        let users = survey.other_users.iter();
        for (path, user) in users.filter(|(path, _)| server.old_data.contains(*path)) {
            let text = format!(
                "{} is used by {user}, which would not stop for the copy. End that process, or \
                 leave the directory on the node with --local.",
                path.display()
            );
            add_problem(plan, text);
        }

        let is_relevant = |file: &&PathBuf| {
            !is_below_any(file, &survey.excluded)
                && !is_sensitive(file)
                && !file.ancestors().any(is_own_file)
        };
        let files = Vec::from_iter(survey.files_naming_node.iter().filter(is_relevant));
        if !files.is_empty() {
            let more = if files.len() > MAX_NAMED_FILES {
                ", …"
            } else {
                ""
            };
            plan.warnings.push(format!(
                "These files name an address of {}, which does not move: {}{more}. Where they mean \
                 this server, use localhost or the virtual IP.",
                self.options.nodes[0],
                join_paths(files.into_iter().take(MAX_NAMED_FILES))
            ));
        }
    }

    fn assess_space(&self, plan: &mut ProtectionPlan) {
        let (needed, least) = (self.measure_storage(), add_overhead(self.survey.bytes));
        if needed < least {
            let text = format!("The size must be at least {}.", format_bytes(least));
            add_problem(plan, text);
        }

        for (node, trial) in self.options.nodes.iter().zip(self.trials) {
            if trial.free_bytes < needed {
                let text = format!(
                    "{node} needs {} for the system, but has only {}. Free some space, or leave \
                     directories out with --local.",
                    format_bytes(needed),
                    format_bytes(trial.free_bytes)
                );
                add_problem(plan, text);
            }
        }
    }

    fn assess_peer(&self, plan: &mut ProtectionPlan, server: &ServerMove) {
        let ([local, peer], peer_name) = (self.trials, &self.options.nodes[1]);
        let users = local.inventory.list_ids(AccountKind::User);
        if let Some(found) = find_shared_ids(&users, peer_name, &peer.inventory) {
            plan.problems.push(PlanProblem {
                text: format!(
                    "{}. Such an account could control the other's processes. To separate them, \
                     {}:",
                    found.text, found.instruction
                ),
                commands: found.commands,
            });
        }

        let is_taken = |port: &&Port| peer.ports.iter().any(|other| overlaps(port, other));
        let taken = server.ports.iter().filter(is_taken);
        let taken = BTreeSet::from_iter(taken.map(|(kind, it)| format!("{kind} {}", it.port())));
        if !taken.is_empty() {
            let text = format!(
                "The system needs ports that are in use on {peer_name}: {}. Stop and disable the \
                 services that `ss -ltunp` shows for them there.",
                join(taken)
            );
            add_problem(plan, text);
        }

        if !peer.data.missing.is_empty() && !self.has_volume() {
            let private = DirectoryAccess {
                mode: 0o700,
                ..DirectoryAccess::default()
            };
            let directories = server.storage.ancestors();
            let missing = directories.take_while(|path| !peer.access.contains_key(*path));
            let missing = missing.filter(|path| path.parent().is_some());
            plan.task.missing = missing.map(|path| (path.to_owned(), private)).collect();
        } else if peer.data.files > 0 {
            let text = format!(
                "{peer_name} has files of an earlier system of this name. Choose another --name."
            );
            add_problem(plan, text);
        }
    }
}

fn build_section(title: String, lists: &[(&str, String)]) -> PlanSection {
    let filled = lists.iter().filter(|(_, list)| !list.is_empty());
    let items = filled.map(|(label, list)| format!("{label}: {list}"));
    PlanSection {
        title,
        items: items.collect(),
    }
}
