//! The table of conditions: the severity, notification policy, texts and next step of every code.
//!
//! The tables of conditions in `docs/reason-codes.md` are generated from it. The placeholders in a
//! next step are those of [`crate::health::messages`]. A monitor may replace the step with a more
//! specific one.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use strum::{Display, EnumString, IntoStaticStr, VariantArray, VariantNames};

/// The precondition for promoting a node while its peer is unreachable.
pub const SWITCH_OFF_PEER: &str =
    "make sure that the server {peer} is switched off (not only its daemon)";

/// The severity of a summary or a condition. Worse levels compare as greater.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema, Display,
)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "UPPERCASE")] // as monitoring systems display it
#[derive(Default)]
pub enum Level {
    /// Everything is working.
    #[default]
    Ok,
    /// The service is running, but one of its protections is missing or was disabled by an
    /// operator.
    Warning,
    /// No node is providing the service.
    Critical,
}

/// The effect of a condition on the service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// Nothing is wrong.
    Info,
    /// The service and its data are protected for now.
    Advisory,
    /// The service or its data is not fully protected, or is not known to be.
    Warning,
    /// The service, or data that it has acknowledged, is unavailable.
    Critical,
}

impl Severity {
    pub fn level(self) -> Level {
        match self {
            Severity::Info => Level::Ok,
            Severity::Advisory | Severity::Warning => Level::Warning,
            Severity::Critical => Level::Critical,
        }
    }
}

/// When a condition causes a notification. The delays are in [`crate::health::incidents`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotifyPolicy {
    /// It is a note, or the direct result of a command.
    Never,
    /// After it has lasted longer than a failover.
    Prompt,
    /// Like `Prompt`, but it continues an open incident of its module instead of starting another.
    Transitional,
    /// After it has lasted longer than routine work, during which it is expected.
    Delayed,
}

/// The row of one code.
#[derive(Clone, Copy, Debug)]
pub struct Definition {
    pub severity: Severity,
    pub policy: NotifyPolicy,
    /// A clause that names the problem, without its subject.
    pub title: &'static str,
    /// The explanation in the manual, as Markdown.
    pub meaning: &'static str,
    pub next_step: &'static str,
}

impl Definition {
    /// Returns the next step for a module and a node. An empty or unknown name is shown
    /// in capitals.
    pub fn expand_next_step(&self, module: &str, node: &str) -> String {
        let placeholders = [
            ("{switch_off}", SWITCH_OFF_PEER),
            ("{retry}", ""),
            ("{swap}", ""),
            ("{quorum}", "the quorum"),
            ("{peer}", "PEER"),
            (
                "{module}",
                if module.is_empty() { "MODULE" } else { module },
            ),
            ("{node}", if node.is_empty() { "NODE" } else { node }),
        ];
        let expand = |text: String, (name, value): (&str, &str)| text.replace(name, value);
        placeholders
            .into_iter()
            .fold(self.next_step.to_owned(), expand)
    }
}

impl ConditionCode {
    /// Returns true if an operator may accept the condition, so that it affects no level.
    pub fn can_acknowledge(self) -> bool {
        self.definition().severity == Severity::Advisory || self == ConditionCode::SplitBrainCopy
    }

    /// Returns the code that names the cause of this one if a module has both.
    pub(crate) fn probable_cause(self) -> Option<ConditionCode> {
        (self == ConditionCode::FarmFailure).then_some(ConditionCode::ApplicationUnreachable)
    }
}

macro_rules! conditions {
    ($(
        $code:ident: $severity:ident, $policy:ident,
        $title:literal, $meaning:literal, $step:literal;
    )*) => {
        /// The code of a condition or of a module's summary. The names are a stable interface.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Display, EnumString, IntoStaticStr)]
        #[derive(VariantArray, VariantNames)]
        #[strum(serialize_all = "snake_case")]
        pub enum ConditionCode { $($code),* }

        impl ConditionCode {
            pub fn definition(self) -> Definition {
                match self {
                    $(ConditionCode::$code => Definition {
                        severity: Severity::$severity,
                        policy: NotifyPolicy::$policy,
                        title: $title,
                        meaning: $meaning,
                        next_step: $step,
                    },)*
                }
            }
        }
    };
}

conditions! {
    // Healthy states and notes.
    InSync: Info, Never,
        "the secondary is in sync",
        "The secondary has a full copy and can take over.",
        "";
    Asynchronous: Info, Never,
        "the secondary replicates asynchronously",
        "With `ack = \"async\"`, the secondary lags by at most a second. Failover is manual.",
        "";
    Up: Info, Never,
        "the module is running on all its nodes",
        "The farm or service is running on all its nodes.",
        "";
    FailbackDelayed: Info, Never,
        "the failback is delayed",
        "The module has failed on its preferred node, so the failback backs off.",
        "Fix the cause there; `understudy reset {module}` ends the delay.";
    TakeoverUntested: Info, Never,
        "the application has not run on the secondary for a long time",
        "The application has [not run on the secondary](health.md#testing-a-takeover) \
         for 90 days.",
        "Only a switchover proves that it starts there. At a convenient time, run `understudy \
         swap {module}`.";
    TraceIncomplete: Info, Never,
        "unreplicated files may go unnoticed",
        "The [trace of the application's files](health.md#unreplicated-files) is paused, is \
         unsupported, or has missed a part of the start.",
        "A start is traced again at the next restart or switchover. If the note remains, check \
         manually which files the application reads and writes.";
    HostsChanged: Info, Never,
        "the hosts have begun to differ",
        "The nodes have a [new or minor difference](hosts.md#how-a-difference-is-reported), or \
         one of them is too old to be compared.",
        "Make the change on both nodes, or run `understudy align` on the node that is right.";
    PowerCutCopies: Info, Never,
        "conflict copies from a power cut exist",
        "All conflict copies were made [after a power cut](recovery.md#after-a-power-cut).",
        "`understudy conflicts {module}` shows how to use or remove them.";
    RestorePreserved: Info, Never,
        "the files from before a restore use space",
        "The files that a restore has replaced still use space.",
        "Delete them with `understudy restore {module} --discard`.";
    ThrottlingRelaxed: Info, Never,
        "the writeback throttling of a disk is relaxed",
        "The [writeback throttling](performance.md#tuning) of a disk is relaxed, because it held \
         back the application's flushes.",
        "This ends a minute after the load. To prevent it, set `keep_throttling = true` in \
         module.toml.";
    WaitingForRoundTrips: Info, Never,
        "the application mostly waits for round trips",
        "For more than half of the last ten seconds, a change that was no flush has [waited for \
         the secondary](performance.md#small-files).",
        "If that is usual, and the application flushes what it must not lose, set `ack = \
         \"fsync\"`. Many small files are fastest in a volume. Either way, a failover then keeps \
         only flushed data.";

    // Warnings that do not affect the protection of the data yet.
    NoQuorum: Advisory, Delayed,
        "there is no automatic failover",
        "Neither a quorum nor fencing is configured, so the secondary [takes over only by \
         command](quorum.md#without-a-quorum) if the primary is lost.",
        "Add a witness on a third machine with `understudy invite --witness`. To keep the manual \
         failover, run `understudy acknowledge no_quorum`.";
    SpaceLow: Advisory, Prompt,
        "a file system is nearly full",
        "A replicated directory, a volume, or the state or run directory has [little space or few \
         inodes](health.md#free-space) left.",
        "Free some space, or grow the file system or the volume.";
    DiskErrors: Advisory, Prompt,
        "a disk has had read errors",
        "A node could not read file data from its disk, which may have [bad \
         sectors](repair.md#bad-sectors). An acknowledgement lasts until the next error.",
        "Run `understudy verify {module}` to find and rewrite other bad sectors, check the disk \
         on {node}, and then run `understudy acknowledge disk_errors`.";
    NetworkFailed: Advisory, Prompt,
        "a network between the nodes has failed",
        "A network is down, is one-way, loses packets, or has never carried a heartbeat.",
        "Check its cables, interfaces, switches and firewalls.";
    ConflictCopies: Advisory, Prompt,
        "conflict copies exist",
        "Data that differed between the nodes was saved as a [conflict \
         copy](recovery.md#conflict-copies).",
        "`understudy conflicts {module}` shows how to use or remove them.";
    BackupIncomplete: Advisory, Prompt,
        "the backup lacks a directory or volume",
        "The last scheduled backup has [left out](backup.md#when-a-backup-fails) a directory or \
         volume.",
        "Add the path to the command of `[backup]`, and run `understudy backup {module}`.";
    RecoveryPointsLost: Advisory, Prompt,
        "recovery points were lost",
        "A node has [given up recovery points](rewind.md#when-points-are-lost) within the last \
         day, before their time.",
        "If the cause remains, such as a lack of space, remove it. `understudy rewind {module}` \
         lists the remaining points.";
    StrayWrites: Advisory, Prompt,
        "files were written outside the replica",
        "A program has written files to a [scratch layer](maintenance.md#scratch-layers), to a \
         [container](examples.md#containers), or to the mount point of a volume while it was not \
         [protected](host-changes.md#write-protection). They are kept, but are not part of the \
         module's data.",
        "Copy the files that you need to the primary, and delete them on {node}.";
    DataLeftBehind: Advisory, Prompt,
        "it has moved without some of its data",
        "The module has moved while the previous primary had [unreplicated \
         data](applications.md#the-audit).",
        "Copy that data to {node}, or move the module back. If the data is not needed, run \
         `understudy acknowledge data_left_behind {module}`.";
    Drift: Advisory, Delayed,
        "unreplicated settings differ between the nodes",
        "The nodes [differ](hosts.md#how-a-difference-is-reported) in something that the module \
         needs, or that its [audit](applications.md#the-audit) compares.",
        "Make them identical, or clients may be affected after a failover.";
    HostsDiffer: Advisory, Delayed,
        "the hosts differ",
        "The nodes have [differed](hosts.md#how-a-difference-is-reported) in files, accounts or \
         packages for two days.",
        "Run `understudy align` on the node that is right, or accept them with `understudy align \
         --accept`.";
    ConfigNotApplied: Advisory, Delayed,
        "the configuration files are not in effect",
        "A daemon, engine or application does not use the settings in its node's files.",
        "Run `understudy config apply`, or undo the edit.";
    ConfigInvalid: Advisory, Delayed,
        "the configuration files have errors",
        "The configuration files or keys of a node have errors. A daemon that starts with an \
         invalid `[console]` or `[notify]` skips that part.",
        "Run `understudy config check` on {node}.";
    MisleadingValue: Advisory, Never,
        "a setting has a misleading value",
        "A setting is in effect with a [value that is refused](configuration.md#misleading-values) \
         when it is entered.",
        "Correct it as `understudy config check` shows, and run `understudy config apply`.";
    KeyRotationDue: Advisory, Delayed,
        "a removed node still has valid keys",
        "The cluster key and the key of the console's authority have not both been replaced since \
         a [node was removed](operations.md#removing-a-node).",
        "Run `understudy key rotate` when all nodes are reachable and in sync.";
    UpgradeIncomplete: Advisory, Delayed,
        "an upgrade is incomplete",
        "The nodes have different versions, or a daemon or engine is not running the installed \
         one.",
        "Install the same version on all nodes.";
    PortUnavailable: Advisory, Prompt,
        "a port cannot be opened",
        "A port for health checks, metrics or the console cannot be opened. Load balancers may \
         misjudge the node.",
        "Free the port, or correct the named cause; the daemon retries automatically.";
    CertificateUnusable: Advisory, Prompt,
        "a certificate or key is unusable",
        "A file of `[console]`, or the key of the console's authority, cannot be read \
         or stored. The previous one stays in use, if there is one.",
        "Correct the file; it is loaded automatically.";
    NotifyFailed: Advisory, Never,
        "notifications are not delivered",
        "A notification is being retried, or the last one was discarded within the past day.",
        "Find the cause with `understudy notify test` on {node}.";
    StaleDevice: Advisory, Prompt,
        "an old device of a volume is still in use",
        "A loop device that a volume used earlier is [still \
         held](volumes.md#switchover-and-failure). The data is not affected.",
        "Stop the container or remove the mount that holds it.";
    UnsafeScript: Advisory, Prompt,
        "another user can change a script that root runs",
        "Another user can change a [script that root runs](security.md#files-that-root-runs). It \
         is still run.",
        "Correct its owner or mode. The warning ends within a minute.";

    // The service or its data is not fully protected.
    NodeUnreachable: Warning, Prompt,
        "a node is unreachable",
        "A node is unreachable, so its mirrors have no second copy.",
        "Check the power, the network and the daemon of {node}.";
    DaemonUnreachable: Warning, Prompt,
        "a daemon does not respond",
        "A node's engine is running without its daemon.",
        "Run `systemctl restart understudy` on {node}. This does not interrupt {module}.";
    StatusUnknown: Warning, Prompt,
        "a measurement is missing",
        "A monitor has not reported in time, so the problems that it detects are \
         [unknown](health.md#conditions).",
        "If this lasts, check the disks of {node} and the daemon's log there.";
    ConnectionLost: Warning, Prompt,
        "the replication connection is down",
        "The replication connection is down.",
        "There is no second copy. If this lasts more than a minute, check {peer} and the network \
         between the nodes.";
    PeerStopped: Warning, Prompt,
        "the module is stopped on the other node",
        "An operator has stopped the module on the peer.",
        "There is no second copy. When {peer} is ready to rejoin, run `understudy start {module} \
         --node {peer}`.";
    PeerGaveUp: Warning, Prompt,
        "the module was stopped on the other node after a failure",
        "A check with `on_failure = \"stop\"` or an unmount has stopped the module on the peer.",
        "There is no second copy. Fix the cause on {peer}, then run `understudy reset {module}` \
         and `understudy start {module} --node {peer}`.";
    PeerFailed: Warning, Prompt,
        "the secondary has a fault",
        "A disk, the engine or the client network of the secondary is suspect or has failed, or \
         another error prevents it from replicating.",
        "There is no second copy. Fix the cause on {peer}; it retries automatically.";
    PeerSplit: Warning, Prompt,
        "the other node has diverged data",
        "The peer has diverged or unrelated data.",
        "Compare the data on both nodes. If {node} has the correct data, run `understudy promote \
         {module} --node {node} --accept split`.";
    PeerNotReady: Warning, Transitional,
        "the secondary cannot take over yet",
        "The peer is not replicating yet, or cannot take over yet.",
        "If this lasts more than a minute, see `understudy log {module} --node {peer}`.";
    FailedOnPeer: Warning, Prompt,
        "the application has failed too often on the secondary",
        "The application has failed too often on the secondary.",
        "Fix the cause on {peer}, then run `understudy reset {module}`. Otherwise {peer} becomes \
         eligible again 30 s after the failure.";
    TakeoverObstacle: Warning, Prompt,
        "the application may be unable to run on one of the nodes",
        "A [precondition](health.md#takeover-checks) of a takeover or of continuing alone is not \
         met, or a node has failed to start the application the last time. \
         A failover is [still attempted](applications.md#obstacles-to-a-takeover).",
        "Correct that on {node}.";
    NodeSuspect: Warning, Prompt,
        "a serving node may have a fault",
        "A disk, the engine or the client network of the primary is [not \
         responding](health.md#node-health). In a farm, a server has a [network \
         fault](networking.md#loss-of-the-client-network).",
        "Check {node}. If the fault lasts and {peer} is in sync and healthy, {peer} takes over, \
         unless automatic failover is off.";
    Resyncing: Warning, Transitional,
        "the secondary is resynchronising",
        "A resync is running and has advanced recently.",
        "No action is needed, but keep {node} running: {peer} cannot take over until the resync \
         completes.";
    ResyncBlocked: Warning, Prompt,
        "the resync is blocked",
        "A conflict copy cannot be saved or the primary's data does not fit, so the resync cannot \
         start.",
        "Free space on {peer}, or give up the conflict copy or the snapshot with `understudy \
         conflicts {module} waive`.";
    ResyncFailed: Warning, Prompt,
        "the resync has failed or stalled",
        "The last resync ended with an error, or the running one has not advanced for several \
         seconds.",
        "There is no second copy. Fix the cause; the resync is retried automatically. If a file \
         is affected, `understudy status {module}` shows its path. If {node} cannot read it, \
         restore or remove it there, or accept the version of {peer}, which may be older.";
    SnapshotDiscarded: Warning, Prompt,
        "the resync has no snapshot",
        "The running resync has no pre-resync snapshot.",
        "Keep the primary running until the resync completes, because it holds the only usable \
         copy.";
    Congested: Warning, Prompt,
        "replication is congested",
        "The replication lag is at its limit and slows writes.",
        "Unless this is a temporary bulk job, check the link between the nodes and the disk of \
         {peer}.";
    QuorumUnreachable: Warning, Prompt,
        "the quorum is unavailable",
        "A node cannot reach the quorum or [write to it](quorum.md#probes), so the secondary \
         cannot take over.",
        "Restore {quorum}, or the access to it. Until then, keep the primary running.";
    FenceUnavailable: Warning, Prompt,
        "fencing would fail",
        "The fence agent is missing, or its [`monitor` \
         command](quorum.md#monitoring-the-fence-device) fails.",
        "Check the programs in `[fence]` on {node}, their credentials and the fence device. Until \
         then, keep both nodes running.";
    ArbiterChanging: Warning, Prompt,
        "the quorum, fencing or timings are being changed",
        "Failover is suspended until both nodes use the same quorum, fencing and timings.",
        "If no change is in progress, run `understudy config apply` on the node that has the \
         correct files.";
    ConfigDiffers: Warning, Delayed,
        "the nodes have different configurations",
        "The nodes have loaded different files, or a farm server has settings that are not in \
         force.",
        "Compare the files with `understudy config diff`, and run `understudy config apply` on \
         the node that has the correct ones.";
    KeyMismatch: Warning, Prompt,
        "a node or the witness has a different key",
        "A node or the witness is running, but has a [different \
         key](security.md#if-the-keys-differ).",
        "Install the same key file everywhere, and run `understudy reload` on the nodes.";
    NodeRetired: Warning, Prompt,
        "a retired server is running",
        "This server was removed from the cluster, or replaced.",
        "Disable its daemon.";
    StateReadOnly: Warning, Prompt,
        "the state directory is read-only",
        "The state directory is read-only. A handover after a disk failure then needs a witness \
         or etcd.",
        "Check the kernel log, and repair or remount the file system.";
    FailoverOff: Warning, Prompt,
        "automatic failover is off",
        "Automatic failover is disabled.",
        "To enable it, run `understudy failover on {module}`.";
    ChecksOff: Warning, Prompt,
        "the health checks are disabled",
        "The health checks are disabled.",
        "Enable them with `understudy checks on {module}`.";
    CheckFailed: Warning, Prompt,
        "a health check is failing",
        "A health check is failing.",
        "See `understudy log {module}`.";
    CheckUnconfirmed: Warning, Delayed,
        "a health check is not confirmed to pass",
        "A check has not passed yet, has failed fewer than `fall` times, or is hanging.",
        "If this lasts, see `understudy log {module}`.";
    ApplicationUnreachable: Warning, Prompt,
        "clients may be unable to reach it",
        "The secondary cannot connect to the application, a virtual IP has stopped replying to \
         pings or does not respond to ARP, or a serving node lacks the default route that another \
         node has.",
        "Check the addresses on which the application listens, the firewalls, the routes and the \
         switch ports of both nodes.";
    AddressUnassigned: Warning, Prompt,
        "a virtual IP is missing",
        "No node has the virtual IP.",
        "See `understudy log {module}`.";
    DiskFull: Warning, Prompt,
        "a replicated disk is full",
        "The primary has no space or inodes left, or the application has exceeded a quota.",
        "Free some on both nodes (`df -h`, `df -i`), or grow a full volume. This causes no \
         failover.";
    WritesStalled: Warning, Prompt,
        "writes may be blocked",
        "No [recent write](health.md#conditions-for-ok) was flushed on both nodes, or a \
         request or commit has been pending for several seconds.",
        "Check the disks of both nodes and the network between them.";
    FlushFailed: Warning, Prompt,
        "a flush of the disk has failed",
        "A flush has failed on the primary, so its disk may lack acknowledged writes.",
        "Move the module to the other node with `understudy swap {module}`, then check the disk.";
    CopiesDiffer: Warning, Prompt,
        "the copies differ",
        "The last `verify` has found differences.",
        "List them with `understudy verify {module}`, and then choose the source with `understudy \
         verify {module} --repair --source NODE`.";
    DiskDamaged: Warning, Prompt,
        "a disk is damaged",
        "A write, a flush or an access to metadata has [failed](health.md#damaged-disks), \
         and no `verify` has found both copies readable and equal since.",
        "If {node} is still primary and the other disk is intact, run `understudy swap {module}`. \
         Check or replace the disk, run `understudy verify {module}`, and repair any differences \
         from the intact copy.";
    RecordUnreadable: Warning, Prompt,
        "a record of the daemon is unreadable",
        "The daemon could not read a [file in its state \
         directory](repair.md#unreadable-records-of-the-daemon).",
        "Check that disk. Remove the file if it stays unreadable, and run `systemctl restart \
         understudy` on {node}. \"Unreadable records of the daemon\" in the manual lists what is \
         then forgotten.";
    CopiesUnverified: Warning, Prompt,
        "the copies are not known to be equal",
        "The copies have not been [compared](repair.md#automatic-verification) since a container \
         could bypass replication, or for twice the `verify_interval`, or a node cannot read \
         some of its data.",
        "Run `understudy verify {module}`.";
    UnreplicatedData: Warning, Prompt,
        "some of the data is not replicated",
        "The application stores data [outside the replicated \
         directories](health.md#unreplicated-files), or on a file system that is [mounted \
         inside](health.md#mounts-inside-replicated-data) one.",
        "Move the data into a replicated directory, or add a `[[replicate]]` table to module.toml \
         while {node} is primary, and create the empty directory on the secondary. If the data is \
         local on purpose, list it in `local_paths` at the top of module.toml. Then run \
         `understudy config apply`.";
    ReplicationBypassed: Warning, Prompt,
        "a container can bypass replication",
        "A container or mount namespace can [modify the files without \
         replication](health.md#mounts-that-bypass-replication).",
        "Stop it, or make that mount read-only.";
    SharedUserId: Warning, Prompt,
        "a user ID has two meanings",
        "An ID belongs to [different accounts](systems.md#security) in a system and on a node, so \
         the node's account can control the other's processes.",
        "Give the account on {node} an unused ID with `usermod --uid`, and change the owner of \
         its files.";
    UnsafeSetting: Warning, Prompt,
        "a setting can lose data",
        "The module's [audit](applications.md#the-audit) has found a setting of the application \
         that can lose data in a failover.",
        "The warning ends within a minute after the setting is corrected.";
    OfflineEdits: Warning, Delayed,
        "the directories are writable without replication",
        "The directories of a stopped module are writable after `unguard`.",
        "`understudy start {module}` replicates any edits, except at the mount point of a volume.";
    BackupFailed: Warning, Prompt,
        "there is no current backup",
        "The last scheduled backup has failed, or has not started in time, usually for lack of a \
         secondary.",
        "Run `understudy backup {module}` to repeat it and see its output.";
    FirstStart: Warning, Never,
        "the module has not completed its first start",
        "The initial data of a new mirror has not been chosen, or the mirror is starting for the \
         first time.",
        "Run `understudy promote {module} --accept first` on the node that has the correct data; \
         the other node's directory becomes a copy of it.";
    Stopped: Warning, Never,
        "the module is stopped",
        "An operator has stopped the module on all nodes.",
        "To start it, run `understudy start {module}`.";
    Maintenance: Warning, Prompt,
        "the module is in maintenance",
        "The module is in [maintenance](maintenance.md#maintaining-a-module), so its application \
         is not managed.",
        "When the work is done, run `understudy maintenance off {module}`.";
    PackageUpgrade: Warning, Prompt,
        "an upgrade of the application is unfinished",
        "An [upgrade](maintenance.md#upgrades-without-maintenance-mode) has stopped the \
         application, or replaced a running program.",
        "If this outlasts the package manager, run `understudy restart {module}`.";
    NodeMaintenance: Warning, Prompt,
        "a node is in maintenance",
        "A node is in [maintenance](maintenance.md#maintaining-a-node).",
        "When the work is done, run `understudy maintenance off --node {node}`.";
    Drained: Warning, Prompt,
        "a server is drained",
        "A farm server is drained.",
        "To send it clients again, run `understudy undrain {module} --node {node}`.";
    PartlyUp: Warning, Prompt,
        "the farm is not running on all its nodes",
        "The farm is running on only some nodes.",
        "See `understudy log {module} --node {node}`.";
    FarmFailure: Warning, Prompt,
        "some clients may not be served",
        "A farm operation has failed and is being retried, or a member is [not confirmed to \
         serve](health.md#conditions-for-ok-in-a-farm) its clients.",
        "If this lasts, see `understudy log {module} --node {node}`.";
    FarmConflict: Warning, Prompt,
        "the servers of the farm are incompatible",
        "A node of a farm has [different virtual IPs](addresses.md#changing-a-farm), or an \
         incompatible release.",
        "Use the same release on all nodes, and run `understudy config apply`.";

    // The service is unavailable.
    Moving: Critical, Transitional,
        "the module is starting, stopping or moving",
        "A start, stop, switchover or failover is in progress.",
        "Wait a moment. To follow the progress, run `understudy log {module} --follow`.";
    NodeFailed: Critical, Prompt,
        "the serving node has failed",
        "A disk, the engine or the client network of the primary [has \
         failed](health.md#node-health), and the secondary has not taken over. In a farm, no \
         ready server can reach the clients.",
        "Repair the fault on {node}. {peer} takes over only if it is in sync and healthy, and \
         automatic failover is on; `understudy status {module}` shows its state.";
    NotResponding: Critical, Prompt,
        "it does not respond to clients",
        "The secondary cannot connect to the application, and a check on the primary also fails \
         or has not passed since the start.",
        "Check the addresses on which the application listens, and see `understudy log {module}`.";
    AddressConflict: Critical, Prompt,
        "another host also has a virtual IP",
        "The virtual IP is also on the secondary or on [another \
         host](addresses.md#address-conflicts).",
        "Find that host with `ip link` or in the switch's MAC address table, and remove the \
         address there.";
    SplitBrain: Critical, Prompt,
        "split brain",
        "The copies have diverged, and both nodes are primary or neither is.",
        "Compare the data on both nodes, then promote the node whose changes you want to keep: \
         `understudy promote {module} --node NODE --accept split`.";
    GaveUp: Critical, Prompt,
        "the module was stopped after a failure",
        "A check with `on_failure = \"stop\"` or an unmount has stopped the module.",
        "Fix the cause, then run `understudy reset {module}` and `understudy start {module} \
         --node {node}`.";
    Exhausted: Critical, Prompt,
        "the application keeps failing",
        "The application has exceeded `max_restarts`, and is retried at least every 30 s.",
        "Fix the cause. {module} is retried automatically{retry}; to retry at once, run \
         `understudy reset {module}`.{swap}";
    CannotStart: Critical, Prompt,
        "the module cannot start",
        "An error prevents the start.",
        "Fix the cause on {node}; it retries automatically.";
    DirectoryUnavailable: Critical, Prompt,
        "a replicated directory is unavailable",
        "A disk is missing or has failed, and the other node cannot take over.",
        "Make that directory available. {module} starts automatically on {node} when it is back. \
         To continue without it, shut {node} down and run `understudy promote {module} --node \
         {peer}`, which shows what may be lost.";
    CheckWaits: Critical, Prompt,
        "a failing check has suspended the module",
        "A check with `on_failure = \"wait\"` is failing.",
        "Fix the cause of the failing check, and {module} starts automatically. To start it \
         regardless, run `understudy checks off {module}`.";
    Outdated: Critical, Prompt,
        "the module may be down, because the newest data may be unreachable",
        "The unreachable peer has newer data, or may have.",
        "Bring {peer} back, and {module} starts automatically. Only if that node will not \
         return in time, {switch_off}, then run `understudy promote {module} --node {node} \
         --accept outdated`, which gives up any changes that only {peer} has.";
    Incomplete: Critical, Prompt,
        "no available copy is complete",
        "No available copy is complete and up to date: a resync was interrupted, or a disk was \
         replaced or restored.",
        "Mount the original disk if it still exists. Otherwise compare the copies with \
         `understudy status {module}`, and run `understudy promote {module} --node NODE` for the \
         better one; the command explains how to confirm the loss.";
    NewestStopped: Critical, Prompt,
        "the node with the newest data is stopped",
        "The node with the newest data is stopped, or in maintenance.",
        "Run `understudy start {module} --node {peer}`.";
    StoppedAndUnreachable: Critical, Prompt,
        "the module may be down, because the reachable node is stopped",
        "One node is stopped and the other is unreachable.",
        "If {node} has the newest data, run `understudy start {module} --node {node}`. Otherwise \
         bring {peer} back.";
    PromotionRequired: Critical, Prompt,
        "the module may be down, because automatic failover is off",
        "The primary is unreachable and automatic failover is disabled.",
        "Bring {peer} back, or {switch_off} and fail over to {node} with `understudy promote \
         {module} --node {node}`.";
    SplitBrainCopy: Critical, Prompt,
        "writes that only one node has acknowledged are out of service",
        "The writes of the side that lost a forced promotion or a [split \
         brain](recovery.md#recovering-from-a-split-brain) \
         exist only in a conflict copy. This condition can be acknowledged.",
        "To get them back, export the copy as `understudy conflicts {module}` shows, and transfer \
         them into the application. Then remove the copy, or run `understudy acknowledge \
         split_brain_copy {module}`.";
    FenceFailed: Critical, Prompt,
        "fencing has failed",
        "Writes are suspended because [fencing](quorum.md#fencing) has failed.",
        "Repair the network or the fence device; fencing is retried automatically. If you have \
         verified that {peer} is powered off, run `understudy fence confirm {peer}` on {node}.";
    Waiting: Critical, Prompt,
        "the module is waiting",
        "The module is waiting for another reason.",
        "If this lasts more than a minute, see `understudy log {module}`.";
    RestoreUnfinished: Critical, Prompt,
        "the module is down for a restore",
        "A restore, a rewind or a volume check is running or was interrupted, so the application \
         is stopped.",
        "If the restore was interrupted, run `understudy restore {module}` with --resume or \
         --undo. If it had --reformat or --no-preserve, repeat it instead.";
    ModuleNotLoaded: Critical, Prompt,
        "a module could not be loaded",
        "The daemon could not load a module when it started, so this node neither runs nor \
         protects it.",
        "Run `understudy config check` on {node}, correct the error, and run `understudy reload`.";
    ModuleUnreachable: Critical, Prompt,
        "the module may be down, because its nodes are unreachable",
        "This node does not run the module, and reaches no node that does.",
        "Bring {node} back.";
    DownForMaintenance: Critical, Prompt,
        "the module is down, because no node is left to run it",
        "The module was started, but [maintenance](maintenance.md#maintaining-a-node) has stopped \
         it on its last node.",
        "Run `understudy maintenance off --node {node}`. If the outage is intended, run \
         `understudy stop {module}`.";
    AllDrained: Critical, Prompt,
        "no server accepts new clients",
        "No farm server accepts new clients.",
        "To send clients to {node} again, run `understudy undrain {module} --node {node}`.";
    Down: Critical, Prompt,
        "the module is down",
        "The farm or service is not running on any node.",
        "Fix the cause, then run `understudy reset {module}` and `understudy start {module}`.";
}

#[cfg(test)]
mod tests {
    use super::*;

    fn render_row(code: ConditionCode) -> String {
        let definition = code.definition();
        let next_step = definition.expand_next_step("", "");
        assert!(!next_step.contains('{'), "{next_step}");
        let notified = match definition.policy {
            NotifyPolicy::Never => "never",
            NotifyPolicy::Prompt | NotifyPolicy::Transitional => "10 s",
            NotifyPolicy::Delayed => "15 min",
        };
        format!(
            "| `{code}` | {} | {next_step} | {notified} |\n",
            definition.meaning
        )
    }

    /// Run this with `UNDERSTUDY_BLESS=1` to update the manual.
    #[test]
    fn manual_matches_the_table() {
        let mut expected = String::new();
        for (severity, heading) in [
            (Severity::Critical, "Critical"),
            (Severity::Warning, "Warnings about protection"),
            (Severity::Advisory, "Warnings that can be acknowledged"),
            (Severity::Info, "OK"),
        ] {
            expected += &format!("\n### {heading}\n\n");
            expected += "| Code | Meaning | Next step | Notified after |\n|---|---|---|---|\n";
            let codes = <ConditionCode as VariantArray>::VARIANTS.iter().copied();
            expected.extend(
                codes
                    .filter(|code| code.definition().severity == severity)
                    .map(render_row),
            );
        }
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reason-codes.md");
        let manual = std::fs::read_to_string(path).unwrap();
        let marker = "<!-- Generated from cluster/api/src/condition/table.rs. -->\n";
        let start = manual.find(marker).unwrap() + marker.len();
        let end = manual.find("\n## Node states").unwrap();
        if std::env::var_os("UNDERSTUDY_BLESS").is_some() {
            std::fs::write(path, [&manual[..start], &expected, &manual[end..]].concat()).unwrap();
        } else {
            assert_eq!(manual[start..end], expected, "run with UNDERSTUDY_BLESS=1");
        }
    }
}
