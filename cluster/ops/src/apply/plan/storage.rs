//! The part of a plan that concerns added and removed directories and volumes. The commit point is
//! the primary's first generation with the new storage.

use super::{PlanError, Planner, Step, Survey};
use cluster_api::apply::{AddedStorage, NodePreview, PreviewedChange, Purpose, RemovedStorage};
use cluster_api::protect::DirectoryAccessMap;
use cluster_api::step::ModuleReport;
use cluster_config::changes::ChangeKind;
use cluster_core::replica::{DataState, Role};
use std::collections::{BTreeMap, BTreeSet};

impl Survey {
    /// Returns a directory or volume that the configuration removes, although the application may
    /// have written to it on one of `nodes`.
    pub fn find_used_storage(&self, nodes: &[String]) -> Option<&RemovedStorage> {
        let is_lost = |node: &String| nodes.contains(node) && self.absent.contains(node);
        self.previews
            .iter()
            .flat_map(|(_, preview)| &preview.removed_storage)
            .find(|storage| {
                storage.is_used || self.wanted_nodes(&storage.module).iter().any(is_lost)
            })
    }

    /// Returns the started modules that lose a directory or volume, each with the nodes concerned.
    pub fn list_modules_losing_storage(&self) -> BTreeMap<&str, Vec<String>> {
        let mut modules = BTreeMap::<&str, Vec<String>>::new();
        for (node, preview) in &self.previews {
            let names: BTreeSet<&str> = preview
                .removed_storage
                .iter()
                .map(|storage| &*storage.module)
                .collect();
            for module in names
                .into_iter()
                .filter(|module| self.should_run(node, module))
            {
                modules.entry(module).or_default().push(node.clone());
            }
        }
        modules
    }

    /// Returns the parents of mount points that `preview` lacks, with their access on another node.
    /// The engine would create them for all users, although they may keep a volume private.
    pub fn list_missing_parents(&self, preview: &NodePreview) -> DirectoryAccessMap {
        let mut missing = DirectoryAccessMap::new();
        for (_, other) in &self.previews {
            for (path, access) in &other.mount_parents {
                if let (Some(None), Some(access)) = (preview.mount_parents.get(path), access) {
                    missing.insert(path.clone(), *access);
                }
            }
        }
        missing
    }

    /// Returns the node from which `module` would fill a new directory or volume.
    fn find_source<'a>(&'a self, module: &'a str) -> Option<&'a str> {
        let was_primary = |report: &ModuleReport| {
            report.replica.as_ref().is_some_and(|replica| {
                replica.role == Role::Primary && replica.data == DataState::Uptodate
            })
        };
        let primary = self.hosts(module).find(|(_, report)| report.is_primary());
        primary
            .or_else(|| self.hosts(module).find(|(_, report)| was_primary(report)))
            .map(|(node, _)| node)
    }

    /// Returns the storage that some node has yet to load, as each node sees it.
    fn list_added_storage(&self) -> Vec<(&String, &AddedStorage)> {
        let all = || {
            self.previews.iter().flat_map(|(node, preview)| {
                preview.added_storage.iter().map(move |added| (node, added))
            })
        };
        let is_change = |added: &AddedStorage| {
            all().any(|(_, other)| is_same_storage(added, other) && !other.is_loaded)
        };
        all().filter(|(_, added)| is_change(added)).collect()
    }

    /// Returns a changed key or script that is not part of adding the storage in `added`.
    fn find_other_change(&self, added: &[(&String, &AddedStorage)]) -> Option<&String> {
        let gains_storage = |change: &PreviewedChange| {
            added
                .iter()
                .any(|(_, storage)| change.module.as_ref() == Some(&storage.module))
        };
        let is_part = |change: &PreviewedChange| match change.key.split_once('.') {
            // A volume may take the place of a directory.
            Some(("replicate" | "volume", _)) => {
                change.change != ChangeKind::Changed && gains_storage(change)
            }
            // Its default depends on whether the module has a directory.
            None if change.key == "ack" => gains_storage(change),
            // An engine reports its storage as one key. Of other files, only the scripts matter.
            _ => matches!(&*change.key, "replicate" | "files"),
        };
        self.previews.iter().find_map(|(_, preview)| {
            let other = preview.changes.iter().find(|change| !is_part(change));
            other
                .map(|change| &change.key)
                .or(preview.changed_scripts.first())
        })
    }
}

fn is_same_storage(left: &AddedStorage, right: &AddedStorage) -> bool {
    (&left.module, &left.description) == (&right.module, &right.description)
}

impl Planner<'_> {
    /// Refuses new storage that the secondary could not receive or that would prevent the rollback
    /// of another change, and notes removed storage that may have the newest data.
    pub(super) fn check_storage(&mut self) -> Result<(), PlanError> {
        let survey = self.survey;
        if *self.purpose == Purpose::Rollback {
            return Ok(());
        }

        for (node, preview) in &survey.previews {
            let mut missing = survey.list_missing_parents(preview).into_iter();
            if let Some((path, _)) = missing.find(|(_, access)| access.has_acl) {
                let node = node.clone();
                return Err(PlanError::ParentWithAcl { node, path });
            }
        }

        let (added, mut reserved) = (survey.list_added_storage(), BTreeMap::<_, u64>::new());
        for &(node, storage) in &added {
            // Once the source has used the storage, it is no longer listed there. The run that
            // completes a failed change may thus include a correction.
            if self.is_new_change()
                && survey.is_running_anywhere(&storage.module)
                && survey.find_source(&storage.module) == Some(node)
                && let Some(other) = survey.find_other_change(&added)
            {
                return Err(PlanError::StorageNotAlone {
                    module: storage.module.clone(),
                    other: format!("the change of {other}"),
                });
            }
            let copies = added
                .iter()
                .filter(|(_, other)| is_same_storage(storage, other));
            // The files of a `copy_from` are only hidden, and a package may have created them on
            // both nodes.
            let has_only_source = copies
                .clone()
                .all(|(other, copy)| *other == node || copy.filled_from.is_none());
            let files = match storage.has_files {
                true => Some(&storage.description),
                false => storage.filled_from.as_ref().filter(|_| has_only_source),
            };
            if let Some(files) = files
                && survey.find_source(&storage.module) != Some(node)
            {
                return Err(PlanError::FilesOnSecondary {
                    module: storage.module.clone(),
                    node: node.clone(),
                    storage: files.clone(),
                });
            }
            let Some(space) = storage.space else { continue };
            let size = copies
                .filter_map(|(_, other)| Some(other.space?.size))
                .max()
                .unwrap_or(0);
            let needed = reserved.entry((node, space.device)).or_default();
            *needed = needed.saturating_add(size.saturating_sub(space.allocated));
            if *needed > space.free {
                return Err(PlanError::NoSpace {
                    node: node.clone(),
                    storage: storage.description.clone(),
                    needed: *needed,
                    free: space.free,
                });
            }
        }
        // The other nodes may have rolled back a change without knowing that this one had
        // committed it.
        for (node, preview) in survey
            .previews
            .iter()
            .filter(|_| *self.purpose == Purpose::CatchUp)
        {
            for RemovedStorage {
                module,
                description,
                is_used,
            } in &preview.removed_storage
            {
                if *is_used && survey.find_source(module) == Some(node) {
                    self.plan.hides_data = true;
                    self.plan
                        .warnings
                        .push(format!("{node}: {module} will no longer use {description}"));
                }
            }
        }
        Ok(())
    }

    /// Restarts the primaries of the mirrors that gain storage, before their secondaries get the
    /// files. Until a primary has begun its generation, the secondary can thus take over with the
    /// old ones.
    ///
    /// Returns the steps that start the secondaries. `needs_all_nodes` is true if another change
    /// cannot be loaded by one node at a time.
    pub(super) fn commit_new_storage(
        &mut self,
        needs_all_nodes: bool,
    ) -> Result<Vec<Step>, PlanError> {
        let added = self.survey.list_added_storage();
        let modules = BTreeSet::from_iter(added.iter().map(|(_, storage)| &*storage.module));
        let mut pairs = Vec::new();
        for module in modules.into_iter().filter(|_| self.is_new_change()) {
            if let [primary, secondary] = &self.list_affected_nodes(module)[..]
                && self.survey.find_source(module) == Some(primary)
            {
                pairs.push((module, primary.clone(), secondary.clone()));
            }
        }
        let primaries = Vec::from_iter(BTreeSet::from_iter(
            pairs.iter().map(|(_, primary, _)| primary.clone()),
        ));
        if let Some((module, ..)) = pairs
            .iter()
            .find(|(.., secondary)| needs_all_nodes || primaries.contains(secondary))
        {
            return Err(PlanError::StorageNotAlone {
                module: (*module).into(),
                other: "the other changes".into(),
            });
        }
        if pairs.is_empty() {
            return Ok(Vec::new());
        }
        for (module, ..) in &pairs {
            self.stop_for_restart(module);
        }
        self.plan.steps.push(Step::Install {
            nodes: primaries.clone(),
        });
        self.plan.steps.push(Step::Reload { nodes: primaries });
        let mut starts = Vec::new();
        for (module, node, secondary) in pairs {
            self.plan.steps.push(Step::Commit {
                module: module.into(),
                node,
            });
            starts.push(Step::Start {
                module: module.into(),
                nodes: vec![secondary],
            });
        }
        Ok(starts)
    }
}
