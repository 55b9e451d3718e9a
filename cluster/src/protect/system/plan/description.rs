//! Describes a move to the operator.

use super::{Planner, join, join_paths};
use crate::protect::plan::Options;
use crate::protect::plan::POINTS_EFFECT;
use crate::protect::system::units::{ObservedUnit, Placement};
use cluster_api::protect::{PlanSection, ServerMove};
use fsrepl_types::report::format_bytes;
use std::collections::BTreeSet;

impl Planner<'_> {
    pub(super) fn list_sections(&self, server: &ServerMove) -> Vec<PlanSection> {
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

    pub(super) fn list_effects(&self) -> Vec<String> {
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
            POINTS_EFFECT.into(),
        ]
    }

    pub(super) fn describe_interruption(&self) -> String {
        let test = match self.options.skips_test {
            true => "",
            false => " The system then restarts twice, for a test switchover and back.",
        };
        format!(
            "The services keep running during the first copy. They stop while the files that have \
             changed meanwhile are copied, and until the system has booted.{test}"
        )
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
