//! The codes of the status and of command responses, other than the [`ReasonCode`] of a module.
//!
//! The names are a stable interface. `docs/reason-codes.md` explains each of them.
//!
//! [`ReasonCode`]: cluster_core::failover::ReasonCode

use strum::{Display, EnumString, IntoStaticStr, VariantNames};

/// The code of a module's health summary.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Display, EnumString, IntoStaticStr, VariantNames)]
#[strum(serialize_all = "snake_case")]
pub enum HealthCode {
    // OK.
    InSync,
    #[strum(serialize = "ahead")]
    Asynchronous,
    Up,

    // Warning.
    #[strum(serialize = "peer_silent")]
    PeerUnreachable,
    ConnectionLost,
    PeerStopped,
    PeerGaveUp,
    #[strum(serialize = "peer_cannot_follow")]
    PeerCannotReplicate,
    PeerDirectoryUnavailable,
    NodeSuspect,
    PeerUnhealthy,
    ResyncBlocked,
    ResyncFailed,
    ResyncStalled,
    PeerSplit,
    PeerWaits,
    CatchingUp,
    Settling,
    Congested,
    FailoverOff,
    #[strum(serialize = "failed_there")]
    FailedOnPeer,
    OtherConfiguration,
    #[strum(serialize = "quorum_away")]
    QuorumUnreachable,
    #[strum(serialize = "cannot_ask")]
    CannotQueryQuorum,
    ArbiterChanging,
    PeerDaemonGone,
    DaemonGone,
    Stopped,
    Drained,
    PartlyUp,
    Maintenance,
    NodeMaintenance,

    // Critical.
    NodeFailed,
    BothServe,
    Split,
    Moving,
    /// Only a warning if both nodes are reachable and neither has data.
    FirstStart,
    GaveUp,
    Exhausted,
    CannotStart,
    DirectoryUnavailable,
    CheckWaits,
    Outdated,
    MayBeOutdated,
    Incomplete,
    NewestStopped,
    #[strum(serialize = "stopped_and_silent")]
    StoppedAndUnreachable,
    PromotionWaits,
    FenceFailed,
    Waits,
    AllDrained,
    Down,

    // The summary reports the finding of the same name, at that finding's level.
    #[strum(serialize = "address_nowhere")]
    AddressUnassigned,
    AddressDuplicate,
    AddressStray,
    CheckFails,
    CheckUnconfirmed,
    ChecksOff,
    CopiesDiffer,
    CopiesUnverified,
    DiskFull,
    #[strum(serialize = "farm_trouble")]
    FarmFailure,
    FlushFailed,
    RequestsBlocked,
    #[strum(serialize = "unreached")]
    ApplicationUnreachable,
    UnreplicatedMount,
    WritesUnconfirmed,

    // Only in a test notification.
    Test,
}

/// The code of a finding or warning.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Display, EnumString, IntoStaticStr, VariantNames)]
#[strum(serialize_all = "snake_case")]
pub enum FindingCode {
    #[strum(serialize = "address_nowhere")]
    AddressUnassigned,
    AddressDuplicate,
    AddressStray,
    BackupFailed,
    BackupOverdue,
    CertificateUnusable,
    CheckFails,
    FailbackDelayed,
    CheckUnconfirmed,
    ChecksOff,
    ClusterFileDiffers,
    ConfigInvalid,
    ConfigNotApplied,
    ConsoleUnavailable,
    DiskFull,
    RequestsBlocked,
    WritesUnconfirmed,
    FlushFailed,
    CopiesDiffer,
    CopiesUnverified,
    DaemonOutdated,
    EngineOutdated,
    FarmConflict,
    FarmSettingsPending,
    #[strum(serialize = "farm_trouble")]
    FarmFailure,
    FilesDiffer,
    #[strum(serialize = "kept")]
    ConflictCopies,
    HttpUnavailable,
    KeyMismatch,
    NearlyFull,
    Maintenance,
    ModuleNotLoaded,
    NodeMaintenance,
    Network,
    NodeRetired,
    NoQuorum,
    NotifyFailed,
    OfflineEdits,
    RestorePreserved,
    RestoreUnfinished,
    #[strum(serialize = "node_silent")]
    NodeUnreachable,
    #[strum(serialize = "not_alike")]
    Drift,
    #[strum(serialize = "state_given_up")]
    SnapshotDiscarded,
    StaleDevice,
    StateReadOnly,
    #[strum(serialize = "unreached")]
    ApplicationUnreachable,
    UnreplicatedMount,
    UnsafeScript,
    Version,
    WitnessKeyMismatch,
}

/// The reason why a failover is or is not possible.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Display, EnumString, IntoStaticStr, VariantNames)]
#[strum(serialize_all = "snake_case")]
pub enum FailoverReason {
    InSync,
    Agreeing,
    ArbiterChanging,
    Alone,
    #[strum(serialize = "cannot_ask")]
    CannotQueryQuorum,
    FailoverOff,
    MayLag,
    NotAMirror,
    NotServing,
    OtherConfiguration,
    PeerLost,
    #[strum(serialize = "quorum_away")]
    QuorumUnreachable,
    Resync,
    SecondaryNotReady,
}

/// The reason why the node chosen as the source of the initial sync looks like the wrong one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Display, EnumString, IntoStaticStr, VariantNames)]
#[strum(serialize_all = "snake_case")]
pub enum SourceProblem {
    Empty,
    #[strum(serialize = "emptier")]
    Smaller,
    Older,
    #[strum(serialize = "no_room")]
    NoSpace,
}

/// The reason code of a failed command or console request, if it is more specific than its exit code
/// and is not a refusal by the failover state machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Display, EnumString, IntoStaticStr, VariantNames)]
#[strum(serialize_all = "snake_case")]
pub enum FailureCode {
    AlreadyExists,
    Busy,
    ConfirmationRequired,
    NoSecondary,
    RolledBack,
    StatusNotOk,
    UnknownModule,

    // Only in the console's API.
    Forbidden,
    NotFound,
    TooManyLogins,
    Unauthenticated,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::ErrorCode;
    use cluster_config::{ModuleKind, QuorumBackend};
    use cluster_core::controller::ScriptAction;
    use cluster_core::failover::{ReasonCode, State};
    use cluster_core::heartbeat::LinkState;
    use fsrepl_types::report::EngineReason;

    /// The names derive from Rust identifiers, so this also fails if a variant is renamed without
    /// `#[strum(serialize)]`.
    #[test]
    fn every_reason_code_is_documented() {
        let manual = include_str!("../../../docs/reason-codes.md");
        let enums: [(&[&str], &[&str]); 8] = [
            (FailureCode::VARIANTS, &["Errors"]),
            (HealthCode::VARIANTS, &["Module health"]),
            (FindingCode::VARIANTS, &["Warnings"]),
            (FailoverReason::VARIANTS, &["Failover readiness"]),
            (SourceProblem::VARIANTS, &["Refused commands"]),
            (
                ReasonCode::VARIANTS,
                &["Node states", "Log events", "Refused commands"],
            ),
            (
                EngineReason::VARIANTS,
                &["Replication engine", "Log events"],
            ),
            (ErrorCode::VARIANTS, &["Replication engine"]),
        ];
        for (codes, headings) in enums {
            let text: String = manual
                .split("\n## ")
                .filter(|section| headings.iter().any(|heading| section.starts_with(heading)))
                .collect();
            for code in codes {
                assert!(
                    text.contains(&format!("`{code}`")),
                    "docs/reason-codes.md does not list `{code}` under {headings:?}"
                );
            }
        }
    }

    #[test]
    fn serialized_names_of_states_kinds_and_actions_are_stable() {
        for (names, expected) in [
            (State::VARIANTS, "STOP WAIT ALONE PRIM SECOND UP"),
            (LinkState::VARIANTS, "new up deaf down"),
            (ModuleKind::VARIANTS, "mirror farm service"),
            (QuorumBackend::VARIANTS, "none witness etcd tiebreaker"),
            (
                ScriptAction::VARIANTS,
                "start stop restart swap failback failover fence",
            ),
        ] {
            assert_eq!(names.join(" "), expected);
        }
    }
}
