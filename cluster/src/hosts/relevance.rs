//! Decides how much a difference matters to a module.

use super::compare::{Difference, Hosts, Kind, has_id_conflict, is_lone_empty_directory};
use super::places;
use cluster_api::hosts::{FileEntry, Inventory, Needs, Subject, is_below_any};
use cluster_config::accounts::{Account, AccountKind};
use std::path::Path;

/// The words in the names of an application's packages that its server does not load.
const AUXILIARY_PACKAGES: &[&str] = &["client", "dbgsym", "dev", "devel", "doc", "docs"];
/// Debian keeps the settings of each PostgreSQL cluster in `VERSION/NAME` below this directory.
const POSTGRESQL_SETTINGS: &str = "/etc/postgresql";

/// The variants are in the order of their importance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Relevance {
    /// The module does not need the file, which is in some `local_paths`.
    Exempt,
    /// Only one host has this empty directory, and the module is not known to need it.
    EmptyDirectory,
    /// Separate installations differ like this without harm, as in the version of a package.
    Minor,
    /// Nothing shows that the module needs the subject, which proves little.
    Unknown,
    /// The application reads or owns the subject, or needs it in the same version.
    Used,
    /// The module's settings say that the subject must be equal.
    Declared,
    /// An ID owns the module's files, and means another account on each node.
    OwnerConflict,
}

/// Returns the relevance of `difference` to `module`, according to the host that knows more.
pub fn assess(hosts: Hosts<'_>, module: &str, difference: &Difference) -> Relevance {
    let inventories = hosts.inventories().into_iter();
    let needs = inventories.filter_map(|one| one.needs.get(module));
    let assessments = needs.map(|needs| assess_with(hosts, needs, difference));
    assessments.max().unwrap_or(Relevance::Exempt)
}

/// Returns the highest relevance of `difference` to a module that runs on both hosts.
pub fn assess_for_pair(hosts: Hosts<'_>, difference: &Difference) -> Relevance {
    let [local, peer] = hosts.inventories();
    let modules = local.needs.keys();
    let shared = modules.filter(|module| peer.needs.contains_key(*module));
    let highest = shared.map(|module| assess(hosts, module, difference)).max();
    highest.unwrap_or_else(|| assess_with(hosts, &Needs::default(), difference))
}

fn assess_with(hosts: Hosts<'_>, needs: &Needs, difference: &Difference) -> Relevance {
    match &difference.subject {
        // Packages leave such directories behind, and programs create them on demand.
        Subject::File(path) if is_lone_empty_directory(hosts, path) => {
            match assess_file(hosts, needs, path, difference.kind) {
                // It may hold a local file, which the scan leaves out.
                _ if is_parent_of_local_path(needs, path) => Relevance::EmptyDirectory,
                Relevance::Used | Relevance::Declared => Relevance::Used,
                Relevance::Exempt => Relevance::Exempt,
                _ => Relevance::EmptyDirectory,
            }
        }
        Subject::File(path) => assess_file(hosts, needs, path, difference.kind),
        Subject::Account(account) => assess_account(hosts, needs, account, difference.kind),
        Subject::Package(name) => assess_package(hosts, needs, name, difference.kind),
        Subject::Login(user) | Subject::Member { user, .. } if needs.users.contains(user) => {
            Relevance::Declared
        }
        // Such a user may log in to the application, as to a mail server.
        Subject::Password(user) | Subject::Login(user) | Subject::Member { user, .. }
            if is_owning_user(needs, user) =>
        {
            Relevance::Used
        }
        // PostgreSQL refuses to open a database whose locale is missing.
        Subject::Locale(_) if needs.application.as_deref() == Some("postgresql") => Relevance::Used,
        _ => Relevance::Unknown,
    }
}

fn is_parent_of_local_path(needs: &Needs, path: &Path) -> bool {
    let mut parents = needs.local_paths.iter().filter_map(|local| local.parent());
    parents.any(|parent| parent.starts_with(path))
}

fn is_owning_user(needs: &Needs, name: &str) -> bool {
    let is_match = |owner: &Account| owner.kind == AccountKind::User && owner.name == name;
    name != "root" && needs.owners.iter().any(is_match)
}

fn assess_file(hosts: Hosts<'_>, needs: &Needs, path: &Path, kind: Kind) -> Relevance {
    if is_below_any(path, &needs.local_paths) {
        return Relevance::Exempt;
    }
    if is_below_any(path, &needs.files) || needs.jobs.contains(path) {
        return Relevance::Declared;
    }
    if needs.programs.contains(path) {
        return assess_declared_software(kind);
    }

    let inventories = hosts.inventories();
    if inventories.iter().any(|one| is_used(one, needs, path)) {
        return Relevance::Used;
    }

    let mut all_needs = inventories.iter().flat_map(|one| one.needs.values());
    if all_needs.any(|needs| is_below_any(path, &needs.local_paths)) {
        return Relevance::Exempt;
    }
    Relevance::Unknown
}

/// Returns true if the application is known to read the file at `path`, or owns it.
pub fn is_used(inventory: &Inventory, needs: &Needs, path: &Path) -> bool {
    // Nearly every program reads files such as /etc/hosts, which may differ on purpose.
    let is_read = needs.used_files.contains(path) && !places::is_sensitive(path);
    is_read || is_owned(inventory, needs, path) && !is_in_other_cluster(inventory, needs, path)
}

/// Returns true if `path` is among the settings of a PostgreSQL cluster, and `DRIFT_FILES` names
/// only other clusters. They all have the same account.
fn is_in_other_cluster(inventory: &Inventory, needs: &Needs, path: &Path) -> bool {
    let find_cluster = |path: &Path| {
        let below = path.strip_prefix(POSTGRESQL_SETTINGS).ok()?;
        let directory = path.ancestors().nth(below.iter().count().checked_sub(2)?)?;
        let settings = directory.join("postgresql.conf");
        inventory.files.contains_key(&settings).then_some(settings)
    };
    find_cluster(path).is_some_and(|cluster| {
        let declared = Vec::from_iter(needs.files.iter().filter_map(|file| find_cluster(file)));
        !declared.is_empty() && !declared.contains(&cluster)
    })
}

/// Returns true if one of the application's accounts owns a file, or is in its group.
fn is_owned(inventory: &Inventory, needs: &Needs, path: &Path) -> bool {
    let is_application = |name: &String| {
        let is_owner = needs.owners.iter().any(|account| account.name == *name);
        name != "root" && (is_owner || needs.users.contains(name))
    };
    let Some(FileEntry { access, .. }) = inventory.files.get(path) else {
        return false;
    };
    let group = inventory.groups.get(&access.group);
    let mut members = group.iter().flat_map(|group| &group.members);
    is_application(&access.user) || is_application(&access.group) || members.any(is_application)
}

fn assess_account(hosts: Hosts<'_>, needs: &Needs, account: &Account, kind: Kind) -> Relevance {
    let ids = hosts.inventories().map(|one| one.find_id(account));
    let is_found = |id: u32| needs.owner_ids.contains(&(account.kind, id));
    let is_owner = needs.owners.contains(account) || ids.into_iter().flatten().any(is_found);
    let is_listed = account.kind == AccountKind::User && needs.users.contains(&account.name);

    if is_owner && has_id_conflict(hosts, account) {
        Relevance::OwnerConflict
    } else if kind == Kind::Changed {
        Relevance::Minor
    } else if is_listed {
        Relevance::Declared
    } else if is_owner {
        Relevance::Used
    } else {
        Relevance::Unknown
    }
}

fn assess_package(hosts: Hosts<'_>, needs: &Needs, name: &str, kind: Kind) -> Relevance {
    if needs.packages.contains(name) {
        return assess_declared_software(kind);
    }

    let inventories = hosts.inventories().into_iter();
    let mut installed = inventories.filter_map(|one| one.software.packages.get(name));
    if is_plug_in(needs, name) {
        Relevance::Used
    } else if kind == Kind::Changed || installed.all(|package| package.is_dependency) {
        Relevance::Minor
    } else {
        Relevance::Unknown
    }
}

/// Distributions name a plug-in after its application, as in `postgresql-15-postgis-3` or
/// `postgresql15-contrib`.
fn is_plug_in(needs: &Needs, name: &str) -> bool {
    let mut words = name.split('-');
    let stem = words.next().unwrap_or(name);
    let stem = stem.trim_end_matches(|letter: char| letter.is_ascii_digit());
    if words.any(|word| AUXILIARY_PACKAGES.contains(&word)) {
        return false;
    }

    let is_extended = |package: &String| {
        let rest = name.strip_prefix(package.as_str());
        rest.is_some_and(|rest| rest.starts_with('-'))
    };
    let is_named = |application: &String| application.split('-').next() == Some(stem);
    needs.packages.iter().any(is_extended) || needs.application.iter().any(is_named)
}

/// Versions differ while the nodes are patched in turn, so that is no immediate warning.
fn assess_declared_software(kind: Kind) -> Relevance {
    match kind {
        Kind::Changed => Relevance::Used,
        Kind::OnlyLocal | Kind::OnlyOnPeer => Relevance::Declared,
    }
}
