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
    Adopted,
    Drained,
    Maintenance,
    NodeMaintenance,
    Stopped,
    NotReported,
    Unreachable,

    // Transitions.
    Starting,
    AwaitingPeer,
    AwaitingGrant,
    TakingOver,
    Promoting,
    Accepted,
    SplitAccepted,
    StartingApplication,
    Joining,
    PeerElected,
    PeerServing,
    PeerIdle,
    Yielded,
    Backoff,
    Swap,
    Failback,
    HandingOver,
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
    DiskDamaged,
    ClientNetworkFailed,
    Unmounted,
    StartFailed,
    Returning,
    HandoverAborted,
    EngineFailed,
    EngineDied,
    EngineExited,
    ReplicationLost,
    ReplicationRefused,
    PeerLost,
    Suspended,
    SuspendTimeout,
    Fenced,
    Superseded,
    SplitLost,
    Refused,
    QuorumQueryFailed,

    // Waiting for the peer.
    Outdated,
    LeaseAtPeer,
    AwaitingPrimary,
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
    PeerIneligible,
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
    AcceptRequired,
    AlreadySecondary,
    AlreadyPrimary,
    AlreadyAwaitingGrant,

    // Log events.
    AddressFailed,
    AddressLost,
    AddressRestored,
    AddressConflict,
    ResetFailed,
    Application,
    Output,
    CheckFailed,
    CheckPassed,
    NodeHealth,
    NodeRecovered,
    DirectoryInUse,
    DirectoryCutOff,
    ProcessUnkillable,
    FarmChanged,
    FarmFailed,
    MountRestored,
    WritebackRestarted,
    VolumeChanged,
    ConsoleCommand,
    PeerFenced,
    PeerReplaced,
    ReplacedReturned,
    SnapshotRestored,
    AuditFailed,
    HostsCompared,
    StaleInstance,
    StaleCheckFailed,
    UnitGuardFailed,
    ScratchFailed,
    BackupDone,
    BackupFailed,
    OfflineEdits,
}

/// The reason why a module makes no progress by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// An event may still remove it, such as the return of the peer. Otherwise an operator must.
    Circumstances,
    /// An operator must decide or repair something.
    NeedsOperator,
}

impl ReasonCode {
    /// Returns false for the steps of a start, switchover or stop, and for recoveries.
    pub fn is_warning(self) -> bool {
        use ReasonCode::*;
        match self {
            InSync | Alone | Up | Adopted | Drained | Maintenance | NodeMaintenance | Stopped
            | Starting | FirstStart | AwaitingPeer | AwaitingGrant | TakingOver | Promoting
            | StartingApplication | Joining | PeerElected | PeerServing | PeerIdle | Yielded
            | Backoff | Swap | Failback | HandingOver | Quiescing | Offered | HandedOver
            | HandingBack | Stopping | Leaving | ReplicationLost | FarmChanged | PeerReplaced => {
                false
            }
            AddressRestored | CheckPassed | NodeRecovered | BackupDone => false,
            // The node that receives a start first finds its peer still stopped.
            PeerIneligible => false,
            _ => true,
        }
    }

    /// Returns what keeps a node with this reason from starting.
    /// Every command that waits uses this.
    pub fn obstacle(self) -> Option<Obstacle> {
        use ReasonCode::*;
        match self {
            FirstStart | Split | SplitServing | Unrelated | Unusable | DirectoryUnavailable
            | GaveUp | CheckStop | Replaced => Some(Obstacle::NeedsOperator),
            Exhausted | MayLag | FailoverOff | PeerIneligible | Outdated | Inconsistent
            | LeaseAtPeer | PowerCut | AwaitingPrimary | ConsentNeeded | Refused | CheckWaits
            | OtherConfiguration | ResyncBlocked | FenceFailed => Some(Obstacle::Circumstances),
            InSync | Alone | Degraded | Up | Adopted | Drained | Maintenance | NodeMaintenance
            | Stopped | NotReported | Unreachable | Starting | AwaitingPeer | AwaitingGrant
            | TakingOver | Promoting | Accepted | SplitAccepted | StartingApplication | Joining
            | PeerElected | PeerServing | PeerIdle | Yielded | Backoff | Swap | Failback
            | HandingOver | Quiescing | Offered | HandedOver | HandingBack | Stopping | Leaving
            | Restart | RestartPause | Killing | ApplicationFailed | CheckFailover | DiskFailed
            | DiskDamaged | ClientNetworkFailed | Unmounted | StartFailed | Returning
            | HandoverAborted | EngineFailed | EngineDied | EngineExited | ReplicationLost
            | ReplicationRefused | PeerLost | Suspended | SuspendTimeout | Fenced | Superseded
            | SplitLost | QuorumQueryFailed | SwapNotReady | AcceptRequired | AlreadySecondary
            | AlreadyPrimary | AlreadyAwaitingGrant | AddressFailed | AddressLost
            | AddressRestored | AddressConflict | ResetFailed | Application | Output
            | CheckFailed | CheckPassed | NodeHealth | NodeRecovered | DirectoryInUse
            | DirectoryCutOff | ProcessUnkillable | FarmChanged | FarmFailed | MountRestored
            | WritebackRestarted | VolumeChanged | ConsoleCommand | PeerFenced | PeerReplaced
            | ReplacedReturned | SnapshotRestored | AuditFailed | StaleInstance
            | StaleCheckFailed | UnitGuardFailed | ScratchFailed | BackupDone | BackupFailed
            | OfflineEdits | HostsCompared => None,
        }
    }
}
