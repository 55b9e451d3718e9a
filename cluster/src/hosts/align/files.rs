//! Plans the changes to the peer's files.
//!
//! `target` is the peer after the earlier steps of the plan, and is updated with each directory.

use super::accounts::leave_for_account;
use super::outcome::Outcome;
use super::selection::Naming;
use crate::hosts::compare::{Hosts, find_version};
use crate::hosts::places;
use cluster_api::align::HostChange;
use cluster_api::hosts::{Access, Content, FileEntry, Inventory, Needs, is_below_any};
use cluster_config::jobs::{is_job, to_parked_path};
use std::path::{Path, PathBuf};

const SET_ID_BITS: u32 = libc::S_ISUID | libc::S_ISGID;
const TRUST_STORE_PACKAGE: &str = "ca-certificates";
const NOT_UNICODE: &str = "copy it yourself, because a name is not UTF-8";
const DECLARE_JOB: &str = "list it in `jobs` of its module, or run it on both nodes with --both";

pub fn plan_file(hosts: Hosts<'_>, target: &mut Inventory, path: &Path, naming: Naming) -> Outcome {
    let [ours, theirs] = hosts.inventories().map(|one| one.files.get(path));
    if places::is_packaged(path) && !is_in_web_root(hosts, path) {
        return Outcome::Leave("install the same version of its package".into());
    }
    if places::is_sensitive(path) && naming < Naming::Exact {
        return Outcome::unless_named("change logins, mounts, the network or the firewall");
    }
    if let Some(reason) = find_obstacle(ours, theirs).or(find_obstacle_in_path(hosts, path)) {
        return Outcome::Leave(reason.into());
    }
    let Some(entry) = ours else {
        return plan_removal(path, theirs, naming);
    };

    if entry.content == Content::Link("/dev/null".into()) && naming < Naming::Exact {
        return Outcome::unless_named("mask that on the other node too");
    }
    if path.starts_with("/etc/alternatives") && naming < Naming::Directory {
        return Outcome::unless_named("set it, if it differs although the packages are equal");
    }
    if naming < Naming::Directory && is_from_other_trust_store(hosts, path, entry) {
        return Outcome::Leave(format!("upgrade {TRUST_STORE_PACKAGE} on both nodes first"));
    }

    let placement = match place_file(hosts, path, naming) {
        Ok(placement) => placement,
        Err(reason) => return Outcome::Leave(reason),
    };
    let parents = list_missing_parents(hosts.local.inventory, target, path);
    let entries = parents.iter().map(|(_, entry)| *entry).chain([entry]);
    for entry in entries {
        if let Some((kind, name)) = find_missing_owner(hosts, target, &entry.access) {
            return leave_for_account(hosts, kind, name);
        }
    }

    let mut changes = Vec::new();
    for (parent, entry) in parents {
        target.files.insert(parent.to_owned(), entry.clone());
        changes.push(build_write(parent.to_owned(), entry));
    }
    changes.push(build_write(placement.path, entry));
    let removal = placement
        .superseded
        .map(|path| HostChange::RemoveFile { path });
    changes.extend(removal);
    Outcome::Change(placement.action, changes)
}

/// Returns true if a file in `/usr/share` is compared although no module names it. The package of
/// such a file is known, so that a difference is an administrator's change and not another version.
fn is_in_web_root(hosts: Hosts<'_>, path: &Path) -> bool {
    let is_named =
        |needs: &Needs| is_below_any(path, &needs.files) || is_below_any(path, &needs.programs);
    let inventories = hosts.inventories();
    let mut all_needs = inventories.iter().flat_map(|one| one.needs.values());
    places::is_compared_web_root(path) && !all_needs.any(is_named)
}

/// Returns true for a file that different versions of the list of authorities have generated.
/// Copying it could undo a security update.
fn is_from_other_trust_store(hosts: Hosts<'_>, path: &Path, entry: &FileEntry) -> bool {
    let is_link = matches!(entry.content, Content::Link(_));
    let is_generated = path == "/etc/ca-certificates.conf"
        || path == "/etc/ssl/certs/ca-certificates.crt"
        || is_link && path.starts_with("/etc/ssl/certs");
    let inventories = hosts.inventories();
    let [ours, theirs] = inventories.map(|one| find_version(one, TRUST_STORE_PACKAGE));
    is_generated && ours != theirs
}

/// Returns the reason why one of the two versions cannot be copied or kept.
fn find_obstacle(ours: Option<&FileEntry>, theirs: Option<&FileEntry>) -> Option<&'static str> {
    for entry in ours.iter().chain(&theirs) {
        match entry.content {
            Content::Unreadable(_) => return Some("correct that first"),
            Content::File { can_copy, .. } if !can_copy || entry.access.mode & SET_ID_BITS != 0 => {
                return Some("copy it yourself, because it is large or has special rights");
            }
            Content::Link(ref target) if is_escaped(target) => return Some(NOT_UNICODE),
            _ => {}
        }
    }
    let is_directory = |entry: &FileEntry| entry.content == Content::Directory;
    if is_directory(ours?) != is_directory(theirs?) {
        return Some("it is a directory on only one node, so remove the wrong one yourself");
    }
    None
}

/// Returns the reason why `path` may lead to another file than the one that was compared.
fn find_obstacle_in_path(hosts: Hosts<'_>, path: &Path) -> Option<&'static str> {
    let is_no_directory = |parent: &Path| {
        let entries = hosts.inventories().map(|one| one.files.get(parent));
        entries
            .iter()
            .flatten()
            .any(|it| it.content != Content::Directory)
    };
    if path.ancestors().skip(1).any(is_no_directory) {
        return Some("one of its parents is a directory on only one node");
    }
    is_escaped(path).then_some(NOT_UNICODE)
}

fn is_escaped(path: &Path) -> bool {
    path.to_string_lossy().contains(char::REPLACEMENT_CHARACTER)
}

fn plan_removal(path: &Path, theirs: Option<&FileEntry>, naming: Naming) -> Outcome {
    if theirs.is_some_and(|entry| entry.content == Content::Directory) {
        return Outcome::Leave("remove the empty directory yourself, or accept it".into());
    }
    // Such a link may start the node's own SSH server or firewall.
    let required = match places::is_activating(path) {
        true => Naming::Exact,
        false => Naming::Directory,
    };
    if naming < required {
        return Outcome::unless_named("remove it");
    }
    let path = match theirs.is_some_and(|entry| entry.is_parked) {
        true => to_parked_path(path),
        false => path.to_owned(),
    };
    Outcome::change("remove", HostChange::RemoveFile { path })
}

/// Where a file is written on the peer.
struct Placement {
    path: PathBuf,
    /// The parked version of a job that becomes active.
    superseded: Option<PathBuf>,
    action: String,
}

/// Chooses the path on the peer, so that nothing starts to run there unless it is declared. The
/// error is the reason to leave the file.
fn place_file(hosts: Hosts<'_>, path: &Path, naming: Naming) -> Result<Placement, String> {
    let [ours, theirs] = hosts.inventories().map(|one| one.files.get(path));
    let verb = if theirs.is_some() { "replace" } else { "copy" };
    let mut placement = Placement {
        path: path.to_owned(),
        superseded: None,
        action: verb.to_owned(),
    };

    let is_directory = ours.is_some_and(|entry| entry.content == Content::Directory);
    if is_directory {
        placement.action = theirs.map_or("create", |_| "set the owner and mode").into();
    } else if places::is_activating(path) && naming < Naming::Both {
        return Err(
            "it would start something; install its package, run it on both nodes with --both, \
             or list it in `units` of its module and disable it"
                .into(),
        );
    }
    if is_directory || !is_job(path) {
        return Ok(placement);
    }

    let mut needs = hosts.local.inventory.needs.values();
    let is_declared = needs.any(|needs| needs.jobs.contains(path));
    let is_active_here = ours.is_some_and(|entry| !entry.is_parked);
    let is_active_there = theirs.is_some_and(|entry| !entry.is_parked);
    let is_copied = ours.zip(theirs).is_some_and(|(ours, theirs)| {
        ours.content == theirs.content && ours.access == theirs.access
    });
    if is_declared {
        // The peer's daemon activates the job if that node is the primary.
        if !is_active_there {
            placement.path = to_parked_path(path);
        }
    } else if naming == Naming::Both && is_active_here {
        placement.superseded = Some(to_parked_path(path));
        placement.action = format!("{verb}, and run it on both nodes");
    } else if naming == Naming::Both {
        return Err("it is inactive here, so run the command on the other node".into());
    } else if is_active_there || is_copied {
        return Err(DECLARE_JOB.into());
    } else {
        placement.path = to_parked_path(path);
        placement.action = format!("{verb}, but keep it inactive; {DECLARE_JOB}");
    }
    Ok(placement)
}

/// Returns the compared parents of `path` that the peer lacks, outermost first.
fn list_missing_parents<'a>(
    local: &'a Inventory,
    target: &Inventory,
    path: &'a Path,
) -> Vec<(&'a Path, &'a FileEntry)> {
    let parents = path.ancestors().skip(1);
    let missing = parents.filter(|parent| !target.files.contains_key(*parent));
    let mut found = Vec::from_iter(missing.filter_map(|dir| Some((dir, local.files.get(dir)?))));
    found.reverse();
    found
}

/// Returns the kind and the name of an owner that the peer lacks.
fn find_missing_owner<'a>(
    hosts: Hosts<'_>,
    target: &Inventory,
    access: &'a Access,
) -> Option<(&'static str, &'a str)> {
    let local = hosts.local.inventory;
    let Access { user, group, .. } = access;
    if local.users.contains_key(user) && !target.users.contains_key(user) {
        return Some(("user", user));
    }
    if local.groups.contains_key(group) && !target.groups.contains_key(group) {
        return Some(("group", group));
    }
    None
}

fn build_write(path: PathBuf, entry: &FileEntry) -> HostChange {
    let access = entry.access.clone();
    match &entry.content {
        Content::Directory => HostChange::SetDirectory { path, access },
        Content::Link(target) => HostChange::WriteLink {
            path,
            access,
            target: target.clone(),
        },
        Content::File { .. } | Content::Unreadable(_) => HostChange::WriteFile {
            path,
            access,
            base64: String::new(),
        },
    }
}
