//! The request, the plan and the steps of `understudy align`.

use crate::hosts::{Access, Login};
use crate::protect::PlanProblem;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

/// The operator's choices. The responding node is the one that is right.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AlignRequest {
    /// The node to change. It is needed only in a cluster of more than two nodes.
    pub node: Option<String>,

    /// The names of differences, or of directories with some. If there is none here or in `both`,
    /// all that are not accepted are selected.
    pub names: Vec<String>,

    /// The jobs and links of units that may be active on both nodes.
    pub both: Vec<PathBuf>,

    /// Accepts the differences instead of removing them.
    pub accepts: bool,

    /// The [`AlignPlan::id`] to perform. Without it, nothing is changed.
    pub confirm: Option<String>,
}

/// The effects of an [`AlignRequest`]. It has no content of files, and no passwords.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AlignPlan {
    pub schema: u32,

    /// Changes with the plan, and with the content that it copies or replaces.
    pub id: String,

    pub node: String,
    pub peer: String,

    /// The modules that the peer serves.
    pub serving: Vec<String>,

    pub changes: Vec<AlignItem>,

    /// The selected differences that remain, each with the reason.
    pub remaining: Vec<AlignItem>,

    /// The differences that were accepted earlier.
    pub accepted: Vec<AlignItem>,

    /// The number of differences that did not fit in these lists, and are left unchanged.
    pub omitted: usize,

    /// The commands that the operator must run on the peer.
    pub advice: Vec<PlanProblem>,

    /// After the plan was performed, the directory on the peer with the files that were replaced.
    pub kept_in: Option<PathBuf>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AlignItem {
    pub name: String,

    /// A clause that says how the hosts differ, such as `only on node1`.
    pub difference: String,

    /// A clause that says what is done, or why nothing is.
    pub action: String,
}

/// A change that one node makes to another. Each is atomic.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HostChange {
    CreateGroup {
        name: String,
        id: u32,
    },

    CreateUser {
        name: String,
        id: u32,
        login: Login,
        comment: String,
        creates_home: bool,
    },

    SetLogin {
        user: String,
        login: Login,
    },

    /// The plan leaves `secret` empty, and the daemon reads it just before it sends the change.
    SetPassword {
        user: String,
        secret: Secret,
    },

    SetMember {
        user: String,
        group: String,
        is_member: bool,
    },

    /// Creates a directory, or changes the access to an existing one.
    SetDirectory {
        path: PathBuf,
        access: Access,
    },

    /// The plan leaves `base64` empty, like the secret of `SetPassword`.
    WriteFile {
        path: PathBuf,
        access: Access,
        base64: String,
    },

    WriteLink {
        path: PathBuf,
        access: Access,
        target: PathBuf,
    },

    RemoveFile {
        path: PathBuf,
    },

    /// Reloads systemd if units have changed, and repeats the comparison.
    Finish {
        reloads_systemd: bool,
    },
}

/// The fields of `/etc/shadow` that decide whether a user can log in.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secret {
    pub hash: String,

    /// The following six fields, from the day of the last change to that of the account's expiry.
    pub ageing: [String; 6],
}

/// The arguments of [`crate::Request::ChangeHost`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostChangeRequest {
    /// The name of the directory in which this run of `align` keeps the replaced files.
    pub run: String,

    pub change: HostChange,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostChangeResponse {
    /// The directory of the replaced files, if this run has replaced any.
    pub kept_in: Option<PathBuf>,
}
