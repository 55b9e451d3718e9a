//! Determines the units, jobs and directories that a move takes from the node.

use super::{Planner, locate_storage};
use crate::protect::system::files::{self, Claims};
use crate::protect::system::units::Placement;
use cluster_api::hosts::is_below_any;
use cluster_api::protect::ServerMove;
use std::path::PathBuf;

impl Planner<'_> {
    /// Also returns the result of [`Self::add_old_data`].
    pub(super) fn describe_move(&self) -> (ServerMove, Vec<PathBuf>) {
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
}
