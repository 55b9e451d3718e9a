//! The data that two daemons exchange to compare their hosts.
//!
//! An [`Inventory`] has digests of files that may hold only a password. It passes between daemons,
//! and must never reach a status, a plan or a log.

use cluster_config::accounts::{Account, AccountKind};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;
use uuid::Uuid;

/// The properties of a host that are compared with another.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Inventory {
    /// The files and directories that were examined, whether or not they exist.
    pub roots: BTreeSet<PathBuf>,
    /// The places that were not entered, such as replicated directories.
    pub skipped: BTreeSet<PathBuf>,
    pub files: BTreeMap<PathBuf, FileEntry>,
    pub users: BTreeMap<String, User>,
    pub groups: BTreeMap<String, Group>,
    pub software: Software,
    /// The needs of each module, as far as this host knows them.
    pub needs: BTreeMap<String, Needs>,
}

impl Inventory {
    /// Returns true if the lack of `path` in `files` means that the host does not have it.
    pub fn covers(&self, path: &Path) -> bool {
        is_below_any(path, &self.roots) && !is_below_any(path, &self.skipped)
    }

    /// Returns the ID of each local account of one kind.
    pub fn list_ids(&self, kind: AccountKind) -> BTreeMap<String, u32> {
        let users = self.users.iter().map(|(name, user)| (name, user.id));
        let groups = self.groups.iter().map(|(name, group)| (name, group.id));
        let to_entry = |(name, id): (&String, u32)| (name.clone(), id);
        match kind {
            AccountKind::User => users.map(to_entry).collect(),
            AccountKind::Group => groups.map(to_entry).collect(),
        }
    }

    pub fn find_id(&self, account: &Account) -> Option<u32> {
        match account.kind {
            AccountKind::User => self.users.get(&account.name).map(|user| user.id),
            AccountKind::Group => self.groups.get(&account.name).map(|group| group.id),
        }
    }

    pub fn is_id_taken(&self, kind: AccountKind, id: u32) -> bool {
        match kind {
            AccountKind::User => self.users.values().any(|user| user.id == id),
            AccountKind::Group => self.groups.values().any(|group| group.id == id),
        }
    }
}

/// Returns true if `path` is one of `places`, or inside one.
pub fn is_below_any(path: &Path, places: &BTreeSet<PathBuf>) -> bool {
    path.ancestors().any(|ancestor| places.contains(ancestor))
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileEntry {
    pub content: Content,
    pub access: Access,
    /// The package whose unmodified configuration file this is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub package: Option<String>,
    /// True for a cron job that is stored under a name which cron ignores.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_parked: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Content {
    Directory,
    File {
        /// The digest of the content, the ACL and the capabilities.
        digest: String,
        /// False if the file is too large for `align`, or has an ACL or capabilities.
        can_copy: bool,
    },
    /// A symbolic link with this target.
    Link(PathBuf),
    /// The entry could not be examined, for this reason.
    Unreadable(String),
}

/// The owners and the mode of a file. An owner is a name, or an ID if it has none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Access {
    pub user: String,
    pub group: String,
    pub mode: u32,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    pub id: u32,
    pub login: Login,
    pub comment: String,
    /// The digest of the password's hash and ageing. It is empty without a password or an expiry.
    pub password: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Login {
    /// The name of the primary group, or its ID if it has none.
    pub group: String,
    pub home: String,
    pub shell: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Group {
    pub id: u32,
    pub members: BTreeSet<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Software {
    pub manager: Option<PackageManager>,
    pub packages: BTreeMap<String, Package>,
    pub locales: BTreeSet<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PackageManager {
    Dpkg,
    Rpm,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Package {
    pub version: String,
    /// True if it was installed only because another package needs it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_dependency: bool,
}

/// The parts of a host on which one module is known to depend. Patterns are expanded.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Needs {
    /// The paths of `DRIFT_FILES`.
    pub files: BTreeSet<PathBuf>,
    /// The paths of `DRIFT_PROGRAMS`.
    pub programs: BTreeSet<PathBuf>,
    /// The names of `DRIFT_USERS`.
    pub users: BTreeSet<String>,
    /// The names of `DRIFT_PACKAGES`.
    pub packages: BTreeSet<String>,
    /// The module's template, if `DRIFT_PROGRAMS` shows that it is for one application.
    pub application: Option<String>,
    pub jobs: BTreeSet<PathBuf>,
    pub local_paths: BTreeSet<PathBuf>,
    pub owners: BTreeSet<Account>,
    /// The files that the last start has read, and the programs of the units.
    pub used_files: BTreeSet<PathBuf>,
    /// The IDs that were found to own replicated files.
    pub owner_ids: BTreeSet<(AccountKind, u32)>,
    /// The ID of each user in the module's system, while this host runs that.
    pub system_users: BTreeMap<String, u32>,
}

/// The thing in which two hosts differ. Its text form is the name that `align` accepts.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Subject {
    /// The existence and the ID of an account. The variants are in the order of their alignment.
    Account(Account),
    /// The primary group, home directory and shell of a user.
    Login(String),
    Password(String),
    Member {
        user: String,
        group: String,
    },
    File(PathBuf),
    Package(String),
    Locale(String),
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Subject::Account(Account { kind, name }) => match kind {
                AccountKind::Group => write!(f, "group:{name}"),
                AccountKind::User => write!(f, "user:{name}"),
            },
            Subject::Login(user) => write!(f, "login:{user}"),
            Subject::Password(user) => write!(f, "password:{user}"),
            Subject::Member { user, group } => write!(f, "member:{user}:{group}"),
            Subject::File(path) => write!(f, "{}", path.display()),
            Subject::Package(name) => write!(f, "package:{name}"),
            Subject::Locale(name) => write!(f, "locale:{name}"),
        }
    }
}

/// The history of one difference between a pair of nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DifferenceRecord {
    pub subject: Subject,
    /// The digest of both hosts' states. It is the same on both nodes.
    pub fingerprint: String,
    pub standing: Standing,
}

/// If the records of two nodes disagree, the greater standing applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Standing {
    /// The difference was first seen at this time.
    New(SystemTime),
    /// It existed in the first comparison, and is tolerated unless a module needs its subject.
    Initial,
    /// An operator has accepted it.
    Accepted,
}

/// Requests a [`HostReport`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HostQuery {
    /// The requesting node.
    pub from: String,
    /// The [`HostReport::version`] that this node has already.
    pub known_version: Option<Uuid>,
    /// Examines the host again, even if that was done a moment ago.
    pub rescans: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct HostReport {
    /// Identifies the content of the inventory.
    pub version: Uuid,
    /// `None` if the requesting node has this version.
    pub inventory: Option<Inventory>,
    /// The records about the two nodes, or `None` if they have never been compared.
    pub records: Option<Vec<DifferenceRecord>>,
}
