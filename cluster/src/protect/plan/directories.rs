//! Chooses the directories to replicate from the evidence.
//!
//! When in doubt, more is replicated rather than less. Data that is missing after a failover is
//! lost, whereas extra data only costs a little work.

use super::paths::{PathClass, classify_path, may_be_replicated};
use super::profile::{Evidence, Profile};
use super::{Proposal, join_paths};
use cluster_api::protect::ProposedDirectory;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// The evidence for each path within a candidate.
type Signs<'a> = BTreeSet<(&'a Path, Evidence)>;

/// Adds the directories that the evidence suggests to those that `proposal` already has. Paths
/// within `local_paths` are ignored.
pub(super) fn add_directories(profile: &Profile, local_paths: &[PathBuf], proposal: &mut Proposal) {
    let given = Vec::from_iter(
        proposal
            .directories
            .iter()
            .map(|directory| directory.path.clone()),
    );
    let mut candidates = BTreeMap::<PathBuf, Signs<'_>>::new();
    let (mut system, mut enclosing, mut logs) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
    let has_packaged_files = |directory: &Path| {
        profile
            .packaged_settings
            .iter()
            .any(|file| file.starts_with(directory))
    };
    for (path, evidence) in &profile.evidence {
        if given
            .iter()
            .chain(local_paths)
            .any(|other| path.starts_with(other))
        {
            continue;
        }
        let declared = profile
            .declared
            .iter()
            .find(|other| path.starts_with(other));
        let candidate = match (classify_path(path), evidence) {
            (PathClass::Data(_), Evidence::Logged) => {
                logs.insert(path.as_path());
                continue;
            }
            (PathClass::Data(top), _) => declared.cloned().unwrap_or(top),
            // A package cannot be upgraded on the secondary if it has files in a
            // replicated directory.
            (PathClass::Settings(_), Evidence::Owned) if has_packaged_files(path) => continue,
            // Only the part that the application writes moves with it. The rest is compared.
            (PathClass::Settings(_), Evidence::Written | Evidence::Owned) => path.clone(),
            // Some servers keep their state in a directory that is named like a cache.
            (PathClass::Local, Evidence::WorkingDirectory) if declared.is_some() => path.clone(),
            (PathClass::System, Evidence::Written) => {
                system.insert(path.as_path());
                continue;
            }
            _ => continue,
        };
        let contains = |outer: &Path| given.iter().any(|other| other.starts_with(outer));
        let candidate = match contains(&candidate) {
            false => candidate,
            true if !evidence.is_write() => continue,
            true if !contains(path) => path.clone(),
            true => {
                enclosing.insert(path.as_path());
                continue;
            }
        };
        candidates
            .entry(candidate)
            .or_default()
            .insert((path, *evidence));
    }
    for (paths, remark) in [
        (system, "it shares with the system"),
        (enclosing, "is only partly replicated"),
    ] {
        proposal.doubts.extend(paths.into_iter().map(|path| {
            let shown = path.display();
            let choice = match may_be_replicated(path) {
                true => format!("Replicate it with `--directory {shown}`, or accept"),
                false => "Move the data, or accept".to_owned(),
            };
            format!(
                "The application writes in {shown}, which {remark}. \
                 {choice} its loss with `--local {shown}`."
            )
        }));
    }
    // A parent precedes its subdirectories.
    for (candidate, signs) in candidates {
        if proposal
            .directories
            .iter()
            .any(|directory| candidate.starts_with(&directory.path))
        {
            continue;
        }
        let Some(path) = narrow_to_data(candidate, &signs, profile, proposal) else {
            continue;
        };
        let kinds = BTreeSet::from_iter(signs.iter().map(|(_, evidence)| *evidence));
        proposal.directories.push(ProposedDirectory {
            is_declared: profile.declared.iter().any(|other| path.starts_with(other)),
            reason: Vec::from_iter(kinds.into_iter().map(Evidence::describe)).join(", "),
            path,
        });
    }
    for directory in proposal
        .directories
        .iter()
        .filter(|directory| !directory.is_declared)
    {
        let path = directory.path.display();
        proposal.doubts.push(format!(
            "No unit, package or template declares {path}. Confirm it with `--directory {path}`, \
             or decline it with `--local {path}`."
        ));
    }
    for directory in proposal
        .directories
        .iter()
        .filter(|directory| has_packaged_files(&directory.path))
    {
        proposal.warnings.push(format!(
            "{} contains files of a package, which can therefore be upgraded only on the primary.",
            directory.path.display()
        ));
    }
    let is_replicated = |path: &&PathBuf| {
        proposal
            .directories
            .iter()
            .any(|directory| path.starts_with(&directory.path))
    };
    let enclosed = join_paths(local_paths.iter().filter(is_replicated));
    if !enclosed.is_empty() {
        proposal.warnings.push(format!(
            "--local has no effect on {enclosed}, inside a replicated directory. \
             Use `exclude` in module.toml."
        ));
    }
    logs.retain(|path| {
        proposal
            .directories
            .iter()
            .all(|directory| !path.starts_with(&directory.path))
    });
    if !logs.is_empty() {
        proposal.warnings.push(format!(
            "The files that it writes in {} look like logs or temporary files, \
             and are not replicated.",
            join_paths(logs)
        ));
    }
}

/// Returns the part of `candidate` to replicate. If it holds programs, that is the one subdirectory
/// to which the application writes, or nothing if it writes nowhere.
fn narrow_to_data(
    candidate: PathBuf,
    signs: &Signs<'_>,
    profile: &Profile,
    proposal: &mut Proposal,
) -> Option<PathBuf> {
    let has_programs = |path: &Path| {
        profile
            .programs
            .iter()
            .any(|program| program.starts_with(path))
    };
    let is_home = candidate.parent() == Some(Path::new("/home"));
    if !has_programs(&candidate) && !is_home {
        return Some(candidate);
    }
    let find_child =
        |path: &Path| Some(candidate.join(path.strip_prefix(&candidate).ok()?.iter().next()?));
    let written = signs.iter().filter(|(_, evidence)| evidence.is_write());
    let children = Vec::from_iter(BTreeSet::from_iter(
        written.map(|(path, _)| find_child(path)),
    ));
    let shown = candidate.display();
    let is_usable = |child: &Path| !has_programs(child) && !child.ends_with(".ssh");
    let (result, warning) = match &children[..] {
        [Some(child)] if is_usable(child) => (
            Some(child.clone()),
            format!(
                "Of {shown}, only {} is replicated. If the application writes elsewhere in it, \
                 name those directories with --directory.",
                child.display()
            ),
        ),
        // A home directory holds the keys of its user.
        children if children.is_empty() || is_home => (
            None,
            format!(
                "{shown} is not replicated. If the application keeps data in it, name those \
                 directories with --directory."
            ),
        ),
        _ => (
            Some(candidate.clone()),
            format!(
                "{shown} is replicated with its programs, so install updates only on the primary."
            ),
        ),
    };
    proposal.warnings.push(warning);
    result
}
