//! The directories of a replica, as recorded in its metadata file.
//!
//! All directories share one generation and one [`super::ReplicaState`]. The state of a directory
//! only records whether its content belongs to that shared history.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// One directory of a replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Identifies the directory on this node. It never changes.
    pub id: Uuid,
    /// The name in the module's configuration.
    pub name: String,
    /// Identifies the directory's data on both nodes. The secondary adopts it from the primary.
    pub set: Uuid,
    pub state: MemberState,
    /// True if the directory was removed from the module and added again, and has not been compared
    /// with the peer's since. Either node may then hold data in it that the other lacks.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub readded: bool,
}

/// Whether a directory's content is as recent as the rest of its replica, and if not, why.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MemberState {
    /// The directory is at the same point in the history as the others.
    Current,
    /// The directory was added to the module and has not been replicated yet. Its content counts as
    /// valid data only on the node that was last primary.
    Added,
    /// The directory has lost its metadata, typically because its disk was replaced.
    Replaced,
    /// The first copy into the directory has not completed.
    Receiving,
    /// The directory is older than the others, typically because its disk was restored from an
    /// image.
    RolledBack,
}

impl Member {
    /// Returns true if the directory holds data of the replica, however old or incomplete.
    pub fn has_data(&self) -> bool {
        !matches!(self.state, MemberState::Added | MemberState::Replaced)
    }

    /// Describes a directory that has just been added to the module.
    pub fn added(name: &str) -> Member {
        Member {
            id: Uuid::new_v4(),
            name: name.to_owned(),
            set: Uuid::new_v4(),
            state: MemberState::Added,
            readded: false,
        }
    }
}
