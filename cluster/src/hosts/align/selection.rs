//! Matches the names on the command line of `align` with the differences.

use crate::hosts::compare::Hosts;
use crate::hosts::places;
use cluster_api::align::AlignRequest;
use cluster_api::hosts::{Content, Subject};
use cluster_config::accounts::{Account, AccountKind};
use std::path::{Path, PathBuf};

/// How precisely the operator has asked for a difference. A riskier change needs a greater value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Naming {
    /// The command has no names, or only one such as `/etc`.
    Unnamed,
    /// A directory that contains the file is named.
    Directory,
    /// The difference is named, or a sensitive directory that contains it.
    Exact,
    /// `--both` names the file.
    Both,
}

pub fn has_names(request: &AlignRequest) -> bool {
    !request.names.is_empty() || !request.both.is_empty()
}

/// Returns `None` unless one of the names selects `subject`.
pub fn find_naming(request: &AlignRequest, subject: &Subject) -> Option<Naming> {
    if matches!(subject, Subject::File(path) if request.both.contains(path)) {
        return Some(Naming::Both);
    }
    let namings = request.names.iter().map(|name| match_name(name, subject));
    namings.max().flatten()
}

fn match_name(name: &str, subject: &Subject) -> Option<Naming> {
    if name == subject.to_string() {
        return Some(Naming::Exact);
    }
    let path = match subject {
        Subject::File(path) => path,
        // A new user needs its private group.
        Subject::Account(group) if name.strip_prefix("user:") == Some(&group.name) => {
            return Some(Naming::Unnamed);
        }
        _ => return None,
    };

    let directory = Path::new(name);
    let contains_root = |root: &&str| Path::new(root).starts_with(directory);
    if !directory.is_absolute() || !path.starts_with(directory) {
        None
    } else if places::is_sensitive(directory) {
        Some(Naming::Exact)
    } else if places::ROOTS.iter().any(contains_root) {
        Some(Naming::Unnamed)
    } else {
        Some(Naming::Directory)
    }
}

/// Returns the first name of something that neither host has, or that is not compared.
pub fn find_unknown_name(request: &AlignRequest, hosts: Hosts<'_>) -> Option<String> {
    let is_file = |path: &PathBuf| {
        let entries = hosts.inventories().map(|one| one.files.get(path));
        entries
            .iter()
            .flatten()
            .any(|it| it.content != Content::Directory)
    };
    if let Some(path) = request.both.iter().find(|path| !is_file(path)) {
        return Some(format!("the file {}", path.display()));
    }
    let mut names = request.names.iter();
    names.find(|name| !is_known(name, hosts)).cloned()
}

fn is_known(name: &str, hosts: Hosts<'_>) -> bool {
    let path = Path::new(name);
    hosts.inventories().iter().any(|one| {
        let has =
            |kind, name| Account::new(kind, name).is_some_and(|it| one.find_id(&it).is_some());
        match name.split_once(':') {
            _ if one.roots.iter().any(|root| root.starts_with(path)) => true,
            _ if path.is_absolute() => hosts.covers(path) && one.files.contains_key(path),
            Some(("user" | "login" | "password", user)) => has(AccountKind::User, user),
            Some(("group", group)) => has(AccountKind::Group, group),
            Some(("member", rest)) => rest.split_once(':').is_some_and(|(user, group)| {
                let entry = one.groups.get(group);
                entry.is_some_and(|entry| entry.members.contains(user))
            }),
            Some(("package", package)) => one.software.packages.contains_key(package),
            Some(("locale", locale)) => one.software.locales.contains(locale),
            _ => false,
        }
    })
}
