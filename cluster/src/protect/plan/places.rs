//! Groups the evidence into places, and gives each place one treatment ([`decide`]).
//!
//! The places do not depend on the operator's choices, which only remove evidence. An answer
//! therefore never raises another question.

use super::paths::{Zone, locate, may_hold_data};
use super::profile::{Evidence, Profile};
use super::{Options, join_paths};
use Evidence::*;
use Treatment::*;
use cluster_api::protect::{Answer, PlannedPath, ProposedDirectory, ProtectionPlan, Question};
use cluster_config::limits::MAX_DIRECTORIES;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// The number of subdirectories that a question names.
const MAX_EXAMPLES: usize = 4;
const CHOSEN: &str = "you have named it";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Treatment {
    Replicate,
    Compare,
    /// The place stays on each node.
    Keep,
    /// Like `Keep`, but the operator is asked if no data is found elsewhere.
    Reserve,
    Ask,
}

/// A directory or file, with the evidence for the paths in it.
struct Place<'a> {
    path: &'a Path,
    signs: Vec<&'a (PathBuf, Evidence)>,
}

impl Place<'_> {
    fn has(&self, kinds: &[Evidence]) -> bool {
        self.signs.iter().any(|(_, kind)| kinds.contains(kind))
    }

    /// Returns true if nothing in it is particular to the application, as with `/usr`.
    fn is_trivial(&self, is_empty: bool) -> bool {
        let is_system = matches!(locate(self.path).0, Zone::Programs | Zone::System);
        let has_only = |kind: Evidence| self.signs.iter().all(|sign| sign.1 == kind);
        is_system && has_only(Program) || is_empty && has_only(Login)
    }

    /// Returns the two strongest kinds of evidence.
    fn describe(&self) -> String {
        let kinds = BTreeSet::from_iter(self.signs.iter().map(|(_, kind)| *kind));
        Vec::from_iter(kinds.into_iter().take(2).map(<&str>::from)).join(", and ")
    }
}

fn is_within(path: &Path, others: &[PathBuf]) -> bool {
    others.iter().any(|other| path.starts_with(other))
}

fn encloses(path: &Path, others: &[PathBuf]) -> bool {
    others.iter().any(|other| other.starts_with(path))
}

/// The decision table. The first matching row applies. Without a remark, the evidence is the
/// reason. `fixed` are the template's directories, and `given` the operator's.
fn decide(
    place: &Place<'_>,
    profile: &Profile<'_>,
    fixed: &[PathBuf],
    given: &[PathBuf],
) -> (Treatment, &'static str) {
    let path = place.path;
    let is_written = place.has(&[Written, Changed]);
    let is_assigned = place.has(&[Declared, Packaged]);
    let is_owned = place.has(&[Owned]);
    let is_used = is_written || is_assigned || place.has(&[Mentioned]);
    let is_suggested = is_used || place.has(&[WorkingDirectory, Home, Owned, Writable, Named]);
    let is_declared = profile.is_declared(path) && !encloses(path, given);
    let is_empty = profile.get_inode(path).is_empty;
    let is_installation = profile.has_programs(path) && profile.may_write_in(path);
    // A package cannot be upgraded on the secondary if it has files in a replicated directory.
    let is_dynamic = place.has(&[Written]) || is_owned && !profile.has_packaged_files(path);
    // After a reboot, only its content shows that the application writes in its cache.
    let is_configured = is_owned && place.has(&[Mentioned]) && path.starts_with("/var/cache");
    let is_filled = is_written || is_configured && !is_empty && may_hold_data(path);
    match locate(path).0 {
        Zone::Runtime => (Keep, "it does not outlast a boot"),
        _ if place.has(&[Foreign]) => (Keep, ""),
        _ if encloses(path, fixed) && !is_written => (Keep, "the template takes only the data"),
        _ if encloses(path, given) && !is_used => (Keep, "you have named only a part of it"),

        Zone::Settings if is_dynamic && is_declared => (Replicate, ""),
        Zone::Settings if is_dynamic => (Ask, ""),
        Zone::Settings if is_written => (Ask, "If you changed them, restart the application."),
        Zone::Settings if place.has(&[Declared, Owned, Settings]) => (Compare, ""),
        Zone::Settings => (Keep, ""),
        _ if place.has(&[Settings]) && !is_suggested => (Compare, ""),

        // Some servers keep their state in a directory that is named like a cache.
        Zone::Cache if place.has(&[WorkingDirectory]) && is_declared => (Replicate, ""),
        // The secondary could not rotate the logs in a replicated directory.
        Zone::Cache if is_written && path.starts_with("/var/log") => {
            (Ask, "Not all files are logs.")
        }
        Zone::Cache if is_filled && is_declared && is_owned => (Replicate, ""),
        Zone::Cache if is_filled => (Ask, "Keep it on each node only if it is a mere cache."),
        Zone::Cache => (Reserve, "it is a place for logs or caches"),
        Zone::Temporary if is_used || place.has(&[Named]) => (Ask, "The system cleans it up."),
        Zone::Temporary => (Keep, "it is a place for temporary files"),
        // Packages restrict their privileged helpers to an account in this way.
        _ if path.starts_with("/usr/lib") && place.has(&[Writable]) && !is_used => (Reserve, ""),
        Zone::Programs if locate(path).1 == path && !is_used && !is_owned => (Keep, ""),
        Zone::System if is_written => (Ask, "It belongs to the node."),
        Zone::System => (Keep, "it belongs to the node"),

        Zone::Data if is_declared && (is_written || is_assigned || is_owned) => (Replicate, ""),
        Zone::Data if is_installation => (Ask, "It also holds programs."),
        _ if is_empty && !is_used && !is_owned => (Keep, "it is empty"),
        Zone::Shared if is_suggested => (Ask, "Other programs or people may use it too."),
        _ if is_suggested || place.has(&[Login]) => (Ask, ""),
        _ if place.has(&[SharedOwner, Logged]) => (Reserve, ""),
        _ => (Keep, ""),
    }
}

/// Returns the places outside the `fixed` directories. A parent precedes its subdirectories.
fn list_places<'a>(profile: &'a Profile<'_>, fixed: &[PathBuf]) -> Vec<Place<'a>> {
    let mut places = BTreeMap::<&Path, Vec<_>>::new();
    for sign @ (path, kind) in &profile.evidence {
        let mut place = profile.find_place(path, *kind);
        if *kind == Written && encloses(place, fixed) {
            place = path;
        }
        if !is_within(path, fixed) {
            places.entry(place).or_default().push(sign);
        }
    }
    let places = places.into_iter();
    places.map(|(path, signs)| Place { path, signs }).collect()
}

/// Adds a directory, unless it is replicated already. It replaces those inside it.
fn add_directory(plan: &mut ProtectionPlan, path: &Path, reason: &str, is_declared: bool) {
    if !is_within(path, &plan.task.list_paths()) {
        let directories = &mut plan.task.directories;
        directories.retain(|entry| !entry.path.starts_with(path));
        directories.push(ProposedDirectory {
            path: path.into(),
            reason: reason.into(),
            is_declared,
        });
    }
}

/// Adds every place to `plan`. A directory in question is listed as replicated, so that the trial
/// shows its problems too.
pub(super) fn add_places(
    profile: &Profile<'_>,
    fixed: &[PathBuf],
    options: &Options,
    plan: &mut ProtectionPlan,
) {
    let (given, local) = (&options.directories, &options.local_paths);
    for (paths, reason) in [(fixed, "the template replicates it"), (&given[..], CHOSEN)] {
        for path in paths {
            add_directory(plan, path, reason, true);
        }
    }
    let places = list_places(profile, fixed);
    let paths = Vec::from_iter(places.iter().map(|place| place.path));
    let is_data =
        |place: &Place<'_>| matches!(decide(place, profile, fixed, &[]).0, Replicate | Ask);
    let has_data = !fixed.is_empty()
        || places.iter().any(is_data)
        || given.iter().any(|path| !paths.contains(&path.as_path()));
    let mut replicated = given.clone();
    for mut place in places {
        let path = place.path;
        // The answer for one place does not settle the places inside it.
        let applies = |other: &&PathBuf| *other == path || !paths.contains(&other.as_path());
        let declined = Vec::from_iter(local.iter().filter(applies).cloned());
        let is_open = |path: &Path| !is_within(path, &replicated) && !is_within(path, &declined);
        place.signs.retain(|sign| is_open(&sign.0));
        if place.signs.is_empty() {
            continue;
        }
        let can_move = profile.can_replicate(path) && !encloses(path, fixed);
        let (treatment, remark) = match decide(&place, profile, fixed, given) {
            (Reserve, _) if !has_data && can_move => (Ask, "No likelier place was found."),
            (Replicate, _) if !can_move => (Ask, ""),
            decision => decision,
        };
        let (path, mut reason) = (path.to_owned(), place.describe());
        if treatment != Ask && !remark.is_empty() {
            reason = remark.into();
        }
        match treatment {
            Compare => plan.compared.push(PlannedPath { path, reason }),
            Keep if place.is_trivial(profile.get_inode(&path).is_empty) => {}
            Keep | Reserve => plan.local.push(PlannedPath { path, reason }),
            Replicate => {
                replicated.push(path.clone());
                add_directory(plan, &path, &reason, true);
            }
            Ask => {
                plan.questions.push(ask(&place, remark, can_move));
                if can_move && plan.task.directories.len() < MAX_DIRECTORIES {
                    add_directory(plan, &path, "only if you confirm it", false);
                }
            }
        }
    }
    remove_covered_entries(local, plan);
    for ProposedDirectory { path, .. } in &plan.task.directories {
        if profile.has_packaged_files(path) || profile.has_programs(path) {
            plan.warnings.push(format!(
                "{} contains programs or files of a package. While it is replicated, they can be \
                 updated only on the primary.",
                path.display()
            ));
        }
    }
}

fn ask(place: &Place<'_>, remark: &str, can_move: bool) -> Question {
    let signs = place.signs.iter().filter(|sign| sign.1 < Settings);
    let inner = signs.filter_map(|sign| sign.0.strip_prefix(place.path).ok()?.iter().next());
    let examples = join_paths(BTreeSet::from_iter(inner).into_iter().take(MAX_EXAMPLES));
    let (shown, reason) = (place.path.display(), place.describe());
    let mut text = format!("{shown} may hold data: {reason}");
    if !examples.is_empty() {
        text += &format!(" (see {examples})");
    }
    text = format!("{text}. {remark}").trim_end().to_owned();
    let mut answers = vec![Answer::Local(place.path.into())];
    if can_move {
        answers.insert(0, Answer::Directory(place.path.into()));
    } else {
        text += " It cannot be replicated, so a failover would lose that data. To keep it, move \
                 it to a directory of its own in /var/lib, change the application's settings on \
                 both nodes, and repeat the command.";
    }
    Question { text, answers }
}

/// Adds the operator's `local` paths, and removes the entries that an enclosing one overrules.
fn remove_covered_entries(local: &[PathBuf], plan: &mut ProtectionPlan) {
    let mut covered = plan.task.list_paths();
    let (void, chosen): (BTreeSet<&PathBuf>, _) =
        local.iter().partition(|path| is_within(path, &covered));
    if !void.is_empty() {
        plan.warnings.push(format!(
            "--local has no effect on {}, inside a replicated directory. \
             Use `exclude` in module.toml.",
            join_paths(void)
        ));
    }
    covered.extend_from_slice(local);
    plan.compared.sort_by(|a, b| a.path.cmp(&b.path));
    for entry in std::mem::take(&mut plan.compared) {
        if !is_within(&entry.path, &covered) {
            covered.push(entry.path.clone());
            plan.compared.push(entry);
        }
    }
    plan.local.retain(|entry| !is_within(&entry.path, &covered));
    for path in chosen.into_iter().cloned() {
        let reason = CHOSEN.to_owned();
        plan.local.push(PlannedPath { path, reason });
    }
}
