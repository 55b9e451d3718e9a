//! Turns the facts about an application into a plan ([`build_plan`]). Nothing here performs I/O.

mod assessment;
mod clients;
mod differences;
mod parents;
pub(crate) mod paths;
mod places;
pub(super) mod profile;
mod proposal;
pub(super) mod scope;
mod storage;
#[cfg(test)]
mod tests;

pub(super) use assessment::{add_findings, add_problem};
pub(super) use clients::add_clients;
pub use proposal::propose_module;
pub use scope::find_matching_template;
pub use storage::recommend_volumes;

use super::facts::Facts;
use cluster_api::protect::{ProtectionPlan, TrialReport};
use cluster_config::templates::{self, Values};
use profile::Profile;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The value of [`Options::hostname`] that declines a host name.
pub const NO_HOSTNAME: &str = "none";

/// The operator's choices.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The name of the module.
    pub name: String,
    /// The two nodes, beginning with the one on which the application runs.
    pub nodes: [String; 2],
    /// The virtual IP, with its prefix length.
    pub address: Option<String>,
    pub directories: Vec<PathBuf>,
    pub local_paths: Vec<PathBuf>,
    /// The names of the further units that stay on the node if the whole server moves.
    pub kept_units: Vec<String>,
    /// The names of those that move although they seem unsuitable.
    pub moved_units: Vec<String>,
    /// A host name, or [`NO_HOSTNAME`]. If absent, the data decides.
    pub hostname: Option<String>,
    /// The values of the template's keys.
    pub values: Values,
    /// True if the peer's files are replaced even if they look like the better copy.
    pub replaces_peer: bool,
    /// Omits the switchover to the other node and back.
    pub skips_test: bool,
    pub test_url: Option<String>,
    pub test_command: Option<String>,
}

/// The reason why no module can be proposed. The console shows it too, so it names each setting
/// in words, and its option only in parentheses.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("{0} runs in a container, whose files cannot be identified from the host")]
    Container(String),
    #[error("no directory in which it keeps data was found")]
    NoData,
    #[error("{} belongs to the node, and cannot move with an application", .0.display())]
    SystemDirectory(PathBuf),
    #[error("its template, {0}, has not been tested with the application")]
    UnprovenTemplate(&'static str),
    #[error("it has no template, so settings (--set) do not apply")]
    NoTemplate,
    #[error(
        "{0} listens only on the loopback address, so clients could not reach it at the virtual IP"
    )]
    Unreachable(String),
    #[error("a client tests through the virtual IP, and there is none")]
    ClientWithoutAddress,
    #[error("the test URL (--test-url) is not a valid URL that begins with http:// or https://")]
    InvalidTestUrl,
    #[error("the test command (--test-command) is empty")]
    EmptyTestCommand,
    #[error("the name {0:?} is not valid UTF-8")]
    InvalidName(PathBuf),
    #[error("{} is a place for temporary files", .0.display())]
    TransientDirectory(PathBuf),
    #[error("the move decides the value of `{0}`")]
    DerivedKey(String),
    #[error(transparent)]
    Template(#[from] templates::Error),
}

impl Refusal {
    /// Returns the next step for the operator.
    pub fn hint(&self) -> String {
        match self {
            Refusal::Container(_) => {
                "use a template for containers; see `understudy module templates`".into()
            }
            Refusal::NoData => "name its data directory (--directory DIR); if it has no data, \
                 see `understudy module templates farm`"
                .into(),
            Refusal::SystemDirectory(_) => {
                "move the data to a directory of its own, for example in /var/lib".into()
            }
            Refusal::UnprovenTemplate(name) => {
                format!("run `understudy module create NAME --from {name}`, and read its README")
            }
            Refusal::Unreachable(_) => {
                "change that on both nodes, or see `understudy module templates` for a \
                 setting such as `--set clients=NETWORK`"
                    .into()
            }
            Refusal::NoTemplate | Refusal::DerivedKey(_) => "omit it".into(),
            Refusal::InvalidName(_) => "rename it; the names inside it may stay".into(),
            Refusal::TransientDirectory(_) => "choose one in /srv or /var/lib".into(),
            Refusal::ClientWithoutAddress => "add a virtual IP (--address)".into(),
            Refusal::InvalidTestUrl => "write it like http://shop.example.com/login".into(),
            Refusal::EmptyTestCommand => "name a command that fails if the application does".into(),
            Refusal::Template(_) => String::new(),
        }
    }
}

/// Plans the protection. `trials` are the reports of [`Options::nodes`] on the proposed module.
pub fn build_plan(
    facts: &Facts,
    trials: &[TrialReport; 2],
    options: &Options,
) -> Result<ProtectionPlan, Refusal> {
    let mut plan = propose_module(facts, options)?;
    plan.interruption = assessment::describe_interruption(facts, options.skips_test);
    add_clients(&mut plan, &clients::list_open_ports(facts), options)?;
    assessment::assess_application(&mut plan, facts);
    assessment::assess_nodes(&mut plan, trials, &Profile::new(facts));
    if let Some(path) = &trials[0].file_naming_host
        && options.hostname.is_none()
        && paths::find_named_after_host(facts).is_none()
    {
        let evidence = format!("{} contains the name of this server", path.display());
        let question = proposal::ask_for_hostname(facts, &evidence);
        plan.questions.push(question);
    }
    if !plan.task.directories.is_empty() {
        parents::assess_parents(&mut plan, trials);
        assessment::assess_data(&mut plan, trials, options.replaces_peer);
    }
    Ok(plan)
}

/// The effect of the recovery points that every new module has.
pub(in crate::protect) const POINTS_EFFECT: &str = "Upgrades and maintenance begin with a \
     recovery point for `understudy rewind`. For a day, deleted data then remains on disk and \
     overwrites are slower, unless you set `recovery_points = \"off\"`.";

/// Describes the lasting changes. `round_trip` was measured between the nodes.
pub fn list_effects(facts: &Facts, options: &Options, round_trip: Duration) -> Vec<String> {
    let Options { name, values, .. } = options;
    let mut effects = vec![
        match options.address.as_ref().or(values.get("address")) {
            Some(address) => format!("Clients must use the virtual IP {address}."),
            None => "There is no virtual IP, so clients must find the primary themselves.".into(),
        },
        format!(
            "Writes become slower: each passes through FUSE, and each fsync also waits for the \
             secondary's disk and a round trip (measured: {:.2} ms).",
            round_trip.as_secs_f64() * 1000.0
        ),
        "While the kernel's writeback throttling holds back its flushes, it is relaxed for all \
         users of that disk, unless you set `keep_throttling = true`."
            .into(),
        POINTS_EFFECT.into(),
        format!(
            "Both nodes get the file modules/{name}/module.toml and, for each service, the \
             drop-in /etc/systemd/system/UNIT.d/understudy-guard-{name}.conf."
        ),
    ];
    let template = find_matching_template(&facts.units);
    effects.extend(template.and_then(|template| template.effect.clone()));
    let keys = template.map_or(&[][..], |template| &template.keys);
    let set = keys.iter().filter(|key| values.contains_key(&key.name));
    effects.extend(set.filter_map(|key| key.effect.clone()));
    effects
}

fn join_paths(paths: impl IntoIterator<Item = impl AsRef<Path>>) -> String {
    let paths = paths.into_iter();
    Vec::from_iter(paths.map(|path| path.as_ref().display().to_string())).join(", ")
}
