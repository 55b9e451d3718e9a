//! The reason codes of a module.

use strum::{Display, EnumString, IntoStaticStr, VariantNames};

/// The reason code of a module's state on a node, of a refused command or of a log event.
///
/// The names are a stable interface. `docs/reason-codes.md` explains each of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Display, EnumString, IntoStaticStr, VariantNames)]
#[strum(serialize_all = "snake_case")]
pub enum ReasonCode {
    // Normal operation.
    InSync,
    Alone,
    Degraded,
    Up,
    #[strum(serialize = "found")]
    Adopted,
    Drained,
    Maintenance,
    NodeMaintenance,
    Stopped,
    #[strum(serialize = "unknown")]
    NotReported,
    Unreachable,

    // Transitions.
    Starting,
    #[strum(serialize = "looking")]
    AwaitingPeer,
    #[strum(serialize = "asking")]
    AwaitingGrant,
    TakingOver,
    Promoting,
    Accepted,
    SplitAccepted,
    StartingApplication,
    Joining,
    #[strum(serialize = "peer_leads")]
    PeerElected,
    PeerServes,
    PeerIdle,
    #[strum(serialize = "gave_way")]
    Yielded,
    #[strum(serialize = "resting")]
    Backoff,
    Swap,
    Failback,
    HandingOver,
    #[strum(serialize = "sealing")]
    Quiescing,
    Offered,
    HandedOver,
    HandingBack,
    Stopping,
    Leaving,

    // Failures with automatic recovery.
    Restart,
    RestartPause,
    Killing,
    ApplicationFailed,
    CheckFailover,
    DiskFailed,
    ClientNetworkFailed,
    Unmounted,
    StartFailed,
    Returning,
    #[strum(serialize = "handover_given_up")]
    HandoverAborted,
    EngineFailed,
    EngineDied,
    #[strum(serialize = "engine_ended")]
    EngineExited,
    ReplicationLost,
    #[strum(serialize = "follow_refused")]
    ReplicationRefused,
    PeerLost,
    #[strum(serialize = "holding")]
    Suspended,
    #[strum(serialize = "held_too_long")]
    SuspendTimeout,
    Fenced,
    Superseded,
    SplitLost,
    Refused,
    #[strum(serialize = "not_asked")]
    QuorumQueryFailed,

    // Waiting for the peer.
    Outdated,
    #[strum(serialize = "right_at_peer")]
    LeaseAtPeer,
    SecondaryWaits,
    ConsentNeeded,
    PowerCut,
    MayLag,
    Inconsistent,

    // Waiting for an operator.
    FirstStart,
    Split,
    SplitServing,
    Unrelated,
    Unusable,
    PeerUnwilling,
    FailoverOff,
    Exhausted,
    GaveUp,
    CheckStop,
    CheckWaits,
    OtherConfiguration,
    ResyncBlocked,
    DirectoryUnavailable,
    FenceFailed,
    Replaced,

    // Refused commands.
    SwapNotReady,
    #[strum(serialize = "word_needed")]
    AcceptRequired,
    #[strum(serialize = "follows")]
    AlreadySecondary,
    #[strum(serialize = "serves")]
    AlreadyPrimary,
    #[strum(serialize = "already_asking")]
    AlreadyAwaitingGrant,

    // Log events.
    AddressFailed,
    AddressLost,
    AddressRestored,
    #[strum(serialize = "address_rival")]
    AddressConflict,
    ResetFailed,
    Application,
    Output,
    CheckFailed,
    CheckPassed,
    NodeHealth,
    DirectoryInUse,
    DirectoryCutOff,
    StillHeld,
    FarmChanged,
    FarmFailed,
    #[strum(serialize = "mount_put_back")]
    MountRestored,
    WritebackRestarted,
    VolumeChanged,
    #[strum(serialize = "ordered")]
    ConsoleCommand,
    PeerFenced,
    PeerReplaced,
    ReplacedReturned,
    #[strum(serialize = "put_back")]
    SnapshotRestored,
    StaleInstance,
    StaleCheckFailed,
    UnitGuardFailed,
    ScratchFailed,
    BackupDone,
    BackupFailed,
    OfflineEdits,
}
