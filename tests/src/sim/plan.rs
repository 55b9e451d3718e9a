//! Fault plans. The seed determines all faults before the simulation run starts, so that a failing
//! plan can be shrunk.

use super::liveness::Layer;
use super::queue::{Ms, Proc};
use crate::cuts::Cuts;
use crate::rng::Rng;
use cluster_core::NodeId;
use cluster_core::failover::{Accept, Command, OnFailure, Policy};
use cluster_core::heartbeat::Profile;
use cluster_core::quorum::QuorumKind;
use std::time::Duration;

/// The way in which a disk fails.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskFailure {
    /// True if operations block. Otherwise they return errors.
    pub hangs: bool,
    /// True if unflushed data may be lost when the disk returns, provided that the replica is no
    /// longer in use by then.
    pub loses_cache: bool,
    /// True if the state directory cannot be written either.
    pub affects_state_directory: bool,
}

/// A step of a takeover that follows the grant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TakeoverStep {
    /// The engine starts, and records the generation.
    Start,
    /// The storage is checked and mounted, out of reach of other programs.
    Mount,
    /// The storage becomes available, after that was recorded.
    Exposure,
    /// The application starts.
    Application,
}

impl TakeoverStep {
    /// All steps, in order.
    pub const ALL: [TakeoverStep; 4] = [
        TakeoverStep::Start,
        TakeoverStep::Mount,
        TakeoverStep::Exposure,
        TakeoverStep::Application,
    ];
}

/// A fault or an operator command. Durations are in simulated milliseconds, and nodes are indexes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Networks between the nodes are cut in one or both directions.
    Cut {
        /// A bit mask of the networks.
        networks: u8,
        /// A bit mask of the directions: 1 is towards the second node, and 2 towards the first.
        directions: u8,
        /// The duration of the network cut.
        length: Ms,
    },
    /// All cables of a node are pulled.
    Unplug {
        /// The affected node.
        node: usize,
        /// The time until they are plugged in again.
        length: Ms,
    },
    /// Like a cut of all networks in both directions, but ARP does not pass either.
    Partition {
        /// The duration of the partition.
        length: Ms,
    },
    /// Nodes are cut off from the quorum host.
    CutQuorum {
        /// A bit mask of the nodes.
        nodes: u8,
        /// A bit mask of the directions: 1 is towards the quorum host, and 2 is from it.
        directions: u8,
        /// The time for which the nodes are cut off.
        length: Ms,
    },
    /// All networks go down and up repeatedly.
    Flap {
        /// The time between state changes.
        period: Ms,
        /// The number of down-and-up cycles.
        times: u32,
        /// A bit mask of the directions: 1 is towards the second node, and 2 towards the first.
        directions: u8,
    },
    /// Packets are dropped, duplicated and delayed.
    PacketFaults {
        /// The loss rate, per thousand.
        loss: u64,
        /// The duplication rate, per thousand.
        duplication: u64,
        /// The maximum extra delay.
        max_delay: Ms,
        /// The duration of the packet faults.
        length: Ms,
    },
    /// A process or a whole machine is paused.
    Pause {
        /// The affected node.
        node: usize,
        /// The process, or `None` for the whole machine.
        process: Option<Proc>,
        /// The duration of the pause.
        length: Ms,
    },
    /// The witness answers every request that needs no write, and fails the others.
    WitnessReadOnly {
        /// The duration of the fault.
        length: Ms,
    },
    /// The witness is paused.
    PauseWitness {
        /// The duration of the pause.
        length: Ms,
    },
    /// A process is killed.
    Kill {
        /// The affected node.
        node: usize,
        /// The process to kill.
        process: Proc,
    },
    /// The daemon and the engine are killed simultaneously.
    KillDaemonAndEngine {
        /// The affected node.
        node: usize,
    },
    /// The machine is powered off and later boots again.
    PowerOff {
        /// The affected node.
        node: usize,
        /// True if unflushed data may be lost.
        loses_unflushed: bool,
        /// True if the disk is rolled back to its last snapshot.
        roll_back: bool,
        /// The time until the machine boots.
        downtime: Ms,
    },
    /// Both nodes lose power and later boot again.
    PowerOffBoth {
        /// The time until the first node boots.
        first: Ms,
        /// The time until the second node boots.
        second: Ms,
    },
    /// A snapshot is taken, to which the disk may later be rolled back.
    Snapshot {
        /// The affected node.
        node: usize,
    },
    /// The machine loses power at its next write of the replica's metadata file.
    CrashAtRecord {
        /// The affected node.
        node: usize,
        /// True if the metadata write reaches the disk before the power is lost.
        after: bool,
        /// The machine boots after this time plus one second.
        downtime: Ms,
    },
    /// The quorum host is down.
    QuorumHostOff {
        /// True if the quorum host loses its disk.
        blank: bool,
        /// The time for which the quorum host is down.
        length: Ms,
    },
    /// A clock changes its rate and jumps forward.
    Clock {
        /// The affected node.
        node: usize,
        /// The new rate in microseconds per millisecond. 1000 is exact.
        rate: u64,
        /// The size of the jump.
        jump: Ms,
    },
    /// The disk that holds the replica fails and later returns.
    DiskFails {
        /// The affected node.
        node: usize,
        /// The way in which the disk fails.
        failure: DiskFailure,
        /// The duration of the failure.
        length: Ms,
    },
    /// The running engine stops responding. Unlike with [`Fault::Pause`], the daemon measures this
    /// and may kill the engine.
    EngineHangs {
        /// The affected node.
        node: usize,
        /// The time after which the engine continues, unless it has been killed.
        length: Ms,
    },
    /// Single sectors are damaged, or a verify ends that. The node remembers it across restarts.
    DiskDamage {
        /// The affected node.
        node: usize,
        /// False if the damage ends.
        is_damaged: bool,
    },
    /// The client network fails while the networks between the nodes keep working.
    ClientNetworkFails {
        /// The affected node.
        node: usize,
        /// The duration of the failure.
        length: Ms,
    },
    /// The application exits unexpectedly.
    AppFails {
        /// The affected node.
        node: usize,
    },
    /// A step of the node's next takeovers fails.
    TakeoverFails {
        /// The affected node.
        node: usize,
        /// The step that fails.
        step: TakeoverStep,
        /// The number of attempts that fail.
        times: u32,
    },
    /// The application ignores stop requests.
    AppHangs {
        /// The affected node.
        node: usize,
    },
    /// A check fails and later passes again.
    Check {
        /// The affected node.
        node: usize,
        /// The check's failure action.
        on_failure: OnFailure,
        /// The duration of the failure.
        length: Ms,
    },
    /// An operator issues a command.
    Operator {
        /// The node that receives the command.
        node: usize,
        /// The command.
        command: Command,
    },
    /// An operator stops the module on both nodes.
    StopAll,
    /// A host outside the cluster announces the virtual IPs.
    AddressConflict {
        /// The time for which it does so.
        length: Ms,
    },
    /// An operator restores a backup on the primary.
    Restore,
    /// An operator begins or ends the maintenance of the module.
    Maintenance {
        /// The node on which the command is run.
        node: usize,
        /// True for `maintenance on`.
        is_on: bool,
    },
    /// An operator changes the arbiter in a node's files, and restarts its daemon.
    ChangeArbiter {
        /// The affected node.
        node: usize,
        /// False for the original arbiter. Fencing replaces a witness, and a witness a tiebreaker.
        is_replaced: bool,
        /// The number of daemon ticks for which the failover lease is pinned before the restart.
        ticks: u8,
    },
}

impl Fault {
    /// Returns true if the fault may legitimately require an operator: an `--accept` override, a
    /// disk rollback, or a witness that lost its records.
    pub(super) fn may_need_operator(self) -> bool {
        matches!(
            self,
            Fault::Operator {
                command: Command::Promote(Some(_)),
                ..
            } | Fault::PowerOff {
                roll_back: true,
                ..
            } | Fault::QuorumHostOff { blank: true, .. }
        )
    }
}

/// The configuration of a simulated cluster.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Config {
    pub policy: Policy,
    pub networks: usize,
    /// True for `ack = "disk"`, where every acknowledged write is flushed.
    pub durable: bool,
    /// True for `ack = "fsync"`, where only flushes wait for the secondary.
    pub write_behind: bool,
    /// The mean interval between writes.
    pub write_every: Ms,
}

/// The `lan` timing profile scaled down, so that many simulation runs fit into a minute.
pub(super) const SHORT_PROFILE: Profile = Profile {
    heartbeat_interval: ms(80),
    degrade: ms(320),
    promote: ms(500),
    consent_timeout: ms(50),
    resend: ms(70),
    witness_timeout: ms(800),
    witness_poll_interval: ms(250),
    startup_wait: ms(900),
    suspend_timeout: ms(2500),
    settle: ms(1500),
    disk_timeout: ms(4000),
};

const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// The period in which faults are injected.
pub(super) const FAULT_WINDOW: Ms = 3500;

impl Config {
    /// Returns true for a module with data in the default cluster, or in one with a tiebreaker.
    pub fn has_no_record_but_must_not_split(&self) -> bool {
        matches!(
            self.policy.kind,
            QuorumKind::Operator | QuorumKind::Tiebreaker
        ) && !self.policy.is_dataless
    }

    pub fn with_short_timings(kind: QuorumKind) -> Config {
        let policy = Policy {
            start_timeout: ms(500),
            stop_timeout: ms(500),
            has_probed_address: true,
            ..Policy::new(kind, SHORT_PROFILE)
        };
        Config {
            policy,
            networks: 2,
            durable: false,
            write_behind: false,
            write_every: 100,
        }
    }

    /// Returns a configuration with the real timings of the `lan` profile instead of the
    /// scaled-down ones. The hand-written scenarios use it, so that their logs show realistic
    /// times.
    pub fn with_lan_timings(kind: QuorumKind) -> Config {
        let policy = Policy {
            start_timeout: ms(60_000),
            stop_timeout: ms(60_000),
            has_probed_address: true,
            ..Policy::new(kind, Profile::LAN)
        };
        Config {
            policy,
            networks: 2,
            durable: false,
            write_behind: false,
            write_every: 400,
        }
    }
}

/// The input of one simulation run: a cluster configuration and the faults to inject.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The seed from which the plan was generated. It also seeds all randomness during the
    /// simulation run.
    pub seed: u64,
    /// The cluster configuration, as an index into [`build_cluster_configs`].
    pub(super) config: usize,
    /// The faults and their times, in order.
    pub faults: Vec<(Ms, Fault)>,
    /// The cuts that follow the repair of the faults, and during which clients must be served.
    pub lasting_cuts: Option<(Cuts, Layer)>,
}

/// Returns the cluster configurations that fault plans choose from. Most use a witness, because it
/// gives the strongest guarantees.
pub(super) fn build_cluster_configs() -> Vec<Config> {
    let witness = Config::with_short_timings(QuorumKind::Witness);
    let failback = Policy {
        preferred: Some(NodeId(1)),
        failback: true,
        ..witness.policy
    };
    let mut fencing = Config::with_short_timings(QuorumKind::None);
    fencing.policy.arbitrates_by_fencing = true;
    let default = Config::with_short_timings(QuorumKind::Operator);
    let tiebreaker = Config::with_short_timings(QuorumKind::Tiebreaker);
    let mut without_address = tiebreaker;
    without_address.policy.has_probed_address = false;
    vec![
        witness,
        Config {
            networks: 1,
            ..witness
        },
        Config {
            durable: true,
            ..witness
        },
        Config {
            policy: failback,
            ..witness
        },
        Config::with_short_timings(QuorumKind::None),
        Config {
            networks: 1,
            ..tiebreaker
        },
        Config {
            write_behind: true,
            ..witness
        },
        Config {
            write_behind: true,
            ..Config::with_short_timings(QuorumKind::None)
        },
        fencing,
        Config {
            durable: true,
            networks: 1,
            ..fencing
        },
        Config {
            write_behind: true,
            ..fencing
        },
        Config {
            write_behind: true,
            ..default
        },
        Config {
            durable: true,
            ..default
        },
        Config {
            write_behind: true,
            ..tiebreaker
        },
        Config {
            durable: true,
            ..tiebreaker
        },
        without_address,
    ]
}

/// The indexes in [`build_cluster_configs`] of the clusters that use fencing instead of a quorum.
const FENCING_CONFIGS: [usize; 3] = [8, 9, 10];
/// The index of the cluster with a tiebreaker.
const TIEBREAKER_CONFIG: usize = 5;
/// The indexes of the default clusters, and of those with a tiebreaker.
const CONFIGS_WITHOUT_WITNESS: [usize; 6] = [TIEBREAKER_CONFIG, 11, 12, 13, 14, 15];

impl Plan {
    /// Returns long outages that overlap and end in any order, for the default cluster or one with
    /// a tiebreaker. Half of the plans also have the faults of [`Plan::from_seed`].
    pub fn without_witness(seed: u64) -> Plan {
        let mut rng = Rng::new(seed ^ 0x2_0de5);
        let mut faults = Plan::without_rollbacks(seed).faults;
        if rng.one_in(2) {
            faults.clear();
        }

        let mut at = 0;
        for _ in 0..2 + rng.random_below(3) {
            at += rng.random_below(FAULT_WINDOW / 2);
            faults.push((at, random_separation(&mut rng)));
        }
        // The repair follows the last fault, so a late one lets a node try to start alone.
        faults.push((at + FAULT_WINDOW, Fault::AppFails { node: 0 }));

        faults.sort_by_key(|(at, _)| *at);
        Plan {
            seed,
            config: rng.pick(&CONFIGS_WITHOUT_WITNESS),
            faults,
            lasting_cuts: None,
        }
    }

    /// Returns the faults of [`Plan::without_witness`], during which the first node of a cluster
    /// with a tiebreaker receives nothing for about as long as it needs to resign.
    pub fn with_deaf_primary(seed: u64) -> Plan {
        let mut rng = Rng::new(seed ^ 0xde_af);
        let mut plan = Plan::without_witness(seed);
        plan.config = rng.pick(&[TIEBREAKER_CONFIG, 13, 14, 15]);

        let delay = rng.random_below(2 * FAULT_WINDOW);
        plan.faults.iter_mut().for_each(|(at, _)| *at += delay);
        let length = FAULT_WINDOW / 2 + rng.random_below(2 * FAULT_WINDOW);
        let from_peer = Fault::Cut {
            networks: 3,
            directions: 2,
            length,
        };
        let from_tiebreaker = Fault::CutQuorum {
            nodes: 1,
            directions: 2,
            length,
        };
        plan.faults
            .splice(..0, [(0, from_peer), (0, from_tiebreaker)]);
        plan
    }

    /// Returns the faults of [`Plan::with_fencing`] for a cluster whose witness at times
    /// only reads.
    pub fn with_read_only_witness(seed: u64) -> Plan {
        let mut rng = Rng::new(seed ^ 0x4e_ad);
        let mut faults = Plan::with_fencing(seed).faults;
        for at in [0, rng.random_below(2 * FAULT_WINDOW)] {
            let length = rng.random_below(FAULT_WINDOW);
            faults.push((at, Fault::WitnessReadOnly { length }));
        }
        faults.sort_by_key(|(at, _)| *at);
        Plan {
            seed,
            config: rng.pick(&[0, 1, 2]),
            faults,
            lasting_cuts: None,
        }
    }

    /// Returns the faults of [`Plan::from_seed`] plus two long outages, for a cluster that uses
    /// fencing instead of a quorum. No disk is restored from a snapshot, which only a witness can
    /// detect.
    pub fn with_fencing(seed: u64) -> Plan {
        let mut rng = Rng::new(seed ^ 0xfe_9ce);
        let mut faults = Plan::without_rollbacks(seed).faults;
        let partition = Fault::Cut {
            networks: 3,
            directions: 3,
            length: 900 + rng.random_below(2500),
        };
        faults.push((rng.random_below(FAULT_WINDOW), partition));
        faults.push((
            FAULT_WINDOW + rng.random_below(FAULT_WINDOW),
            random_outage(&mut rng),
        ));
        faults.sort_by_key(|(at, _)| *at);
        Plan {
            seed,
            config: rng.pick(&FENCING_CONFIGS),
            faults,
            lasting_cuts: None,
        }
    }

    /// Returns the faults of [`Plan::from_seed`] plus failures of disks, engines and client
    /// networks. No disk is restored from a snapshot, because the checkers assume that a running
    /// peer detects that, which needs the peer's disk.
    pub fn with_partial_failures(seed: u64) -> Plan {
        let mut rng = Rng::new(seed ^ 0xd1_5c);
        let mut plan = Plan::without_rollbacks(seed);
        for _ in 0..1 + rng.random_below(3) {
            let at = rng.random_below(FAULT_WINDOW);
            plan.faults.push((at, random_partial_failure(&mut rng)));
        }
        // All faults are repaired soon after the last one. A late outage leaves time for a hung
        // disk to reach `disk_timeout`.
        let at = FAULT_WINDOW + rng.random_below(FAULT_WINDOW);
        plan.faults.push((at, random_outage(&mut rng)));
        plan.faults.sort_by_key(|(at, _)| *at);
        plan
    }

    /// Returns the faults of [`Plan::with_fencing`] for a cluster with a witness, whose nodes
    /// switch to fencing and sometimes back, each at a random time.
    pub fn with_arbiter_changes(seed: u64) -> Plan {
        let mut rng = Rng::new(seed ^ 0xa2_b1);
        let mut faults = Plan::with_fencing(seed).faults;
        let mut times = [0; 2];
        for is_replaced in [true, false].into_iter().take(rng.pick(&[1, 2])) {
            for (node, at) in times.iter_mut().enumerate() {
                *at += rng.random_below(FAULT_WINDOW);
                let ticks = rng.pick(&[0, 1, 4]);
                let change = Fault::ChangeArbiter {
                    node,
                    is_replaced,
                    ticks,
                };
                faults.push((*at, change));
            }
        }
        faults.sort_by_key(|(at, _)| *at);
        Plan {
            seed,
            config: rng.pick(&[0, 1, 2]),
            faults,
            lasting_cuts: None,
        }
    }

    /// Returns the faults of [`Plan::with_fencing`] for a cluster with a tiebreaker, whose nodes
    /// switch to a witness, each at a random time. Half of the changes precede most of the faults.
    pub fn with_tiebreaker_replacement(seed: u64) -> Plan {
        let mut rng = Rng::new(seed ^ 0x71_eb);
        let mut plan = Plan::with_fencing(seed);
        plan.config = TIEBREAKER_CONFIG;
        for node in 0..2 {
            let window = rng.pick(&[FAULT_WINDOW / 8, 2 * FAULT_WINDOW]);
            let change = Fault::ChangeArbiter {
                node,
                is_replaced: true,
                ticks: rng.pick(&[0, 1, 4]),
            };
            plan.faults.push((rng.random_below(window), change));
        }
        plan.faults.sort_by_key(|(at, _)| *at);
        plan
    }

    /// Returns the faults of [`Plan::from_seed`], during which one or both disks are imaged. The
    /// site then loses power, and the images are restored.
    pub fn with_restored_disks(seed: u64) -> Plan {
        let mut rng = Rng::new(seed ^ 0x1a_6e);
        let mut plan = Plan::without_rollbacks(seed);
        let restored = rng.pick(&[[true, false], [false, true], [true, true]]);
        for (node, roll_back) in restored.into_iter().enumerate() {
            let power_cut = Fault::PowerOff {
                node,
                loses_unflushed: true,
                roll_back,
                downtime: random_duration(&mut rng),
            };
            plan.faults
                .push((rng.random_below(FAULT_WINDOW), Fault::Snapshot { node }));
            plan.faults.push((FAULT_WINDOW, power_cut));
        }
        // The repair follows the last fault, so a late one lets a node try to start alone.
        plan.faults.push((
            FAULT_WINDOW + rng.random_below(FAULT_WINDOW),
            Fault::AppFails { node: 0 },
        ));
        plan.faults.sort_by_key(|(at, _)| *at);
        plan
    }

    /// Returns the faults of [`Plan::from_seed`] for a cluster with a witness, mixed with restores
    /// and maintenance. Each restore is closely followed by an outage.
    pub fn with_restores(seed: u64) -> Plan {
        let mut rng = Rng::new(seed ^ 0x4e_57);
        let mut faults = Plan::without_rollbacks(seed).faults;
        for _ in 0..1 + rng.random_below(2) {
            let (at, node) = (rng.random_below(FAULT_WINDOW), rng.random_below(2) as usize);
            faults.push((at, Fault::Restore));
            faults.push((at + rng.random_below(500), random_outage(&mut rng)));
            faults.push((
                at + rng.random_below(FAULT_WINDOW),
                Fault::Maintenance {
                    node,
                    is_on: rng.one_in(3),
                },
            ));
        }
        faults.push((
            FAULT_WINDOW + rng.random_below(FAULT_WINDOW),
            random_outage(&mut rng),
        ));
        faults.sort_by_key(|(at, _)| *at);
        Plan {
            seed,
            config: rng.pick(&[0, 1, 2, 3, 6]),
            faults,
            lasting_cuts: None,
        }
    }

    /// Returns the faults of [`Plan::from_seed`], plus the isolation of the first node while
    /// another host announces the virtual IPs.
    pub fn with_address_conflicts(seed: u64) -> Plan {
        let mut rng = Rng::new(seed ^ 0xad_d2);
        let mut plan = Plan::without_rollbacks(seed);
        let (at, length, directions) = (
            rng.random_below(FAULT_WINDOW),
            900 + rng.random_below(2000),
            3,
        );
        plan.faults.extend([
            (
                at,
                Fault::Cut {
                    networks: 3,
                    directions,
                    length,
                },
            ),
            (
                at,
                Fault::CutQuorum {
                    nodes: rng.pick(&[1, 3]),
                    directions,
                    length,
                },
            ),
            (
                at + rng.random_below(length),
                Fault::AddressConflict { length },
            ),
        ]);
        plan.faults.sort_by_key(|(at, _)| *at);
        plan
    }

    /// Returns the faults of [`Plan::from_seed`] that need no operator, for a cluster with a
    /// witness. Lasting cuts begin while the pair recovers from them.
    pub fn with_lasting_cuts(seed: u64) -> Plan {
        let mut rng = Rng::new(seed ^ 0x11_fe);
        let mut faults = Plan::from_seed(seed).faults;
        faults.retain(|(_, fault)| !fault.may_need_operator());

        let mut cuts = Cuts::list_all();
        cuts.retain(|cuts| cuts.required_server().is_some());
        Plan {
            seed,
            config: rng.pick(&[0, 1, 2, 3, 6]),
            faults,
            lasting_cuts: Some((rng.pick(&cuts), rng.pick(&[Layer::Ip, Layer::Link]))),
        }
    }

    pub fn without_rollbacks(seed: u64) -> Plan {
        let mut plan = Plan::from_seed(seed);
        plan.faults.retain(|(_, fault)| {
            !matches!(
                fault,
                Fault::PowerOff {
                    roll_back: true,
                    ..
                }
            )
        });
        plan
    }

    /// Generates the fault plan for a seed.
    pub fn from_seed(seed: u64) -> Plan {
        let mut rng = Rng::new(seed ^ 0x51_7e);
        let config = match rng.pick(&[0, 0, 0, 1, 1, 2, 3, 4, 5]) {
            0 if seed % 2 == 1 => 6,
            4 if seed % 2 == 1 => 7,
            config => config,
        };
        let count = 1 + rng.random_below(7);
        let mut faults: Vec<(Ms, Fault)> = (0..count)
            .map(|_| (rng.random_below(FAULT_WINDOW), random_fault(&mut rng)))
            .collect();
        // Often add a second fault just after the first, when the cluster is most vulnerable.
        if rng.one_in(2) {
            let near = faults[0].0 + rng.random_below(200);
            faults.push((near, random_fault(&mut rng)));
        }
        if rng.one_in(8) {
            let (at, length) = (rng.random_below(1000), 900 + rng.random_below(1500));
            let blank = rng.one_in(3);
            let quorum_cut = Fault::CutQuorum {
                nodes: 3,
                directions: 3,
                length,
            };
            faults.push((
                at,
                rng.pick(&[quorum_cut, Fault::QuorumHostOff { blank, length }]),
            ));
            faults.push((at + 800 + rng.random_below(1000), random_outage(&mut rng)));
        }
        faults.sort_by_key(|(at, _)| *at);
        Plan {
            seed,
            config,
            faults,
            lasting_cuts: None,
        }
    }
}

fn random_duration(rng: &mut Rng) -> Ms {
    let max_duration = rng.pick(&[60, 200, 450, 900, 1800, 3000]);
    20 + rng.random_below(max_duration)
}

/// Returns a fault that separates the nodes for a long time.
fn random_outage(rng: &mut Rng) -> Fault {
    let (node, length) = (rng.random_below(2) as usize, 900 + rng.random_below(2000));
    rng.pick(&[
        Fault::Cut {
            networks: 3,
            directions: 3,
            length,
        },
        Fault::PowerOff {
            node,
            loses_unflushed: true,
            roll_back: false,
            downtime: length,
        },
        Fault::Pause {
            node,
            process: None,
            length,
        },
        Fault::KillDaemonAndEngine { node },
    ])
}

/// Like [`random_outage`], with the faults that differ only in what the nodes can still observe.
fn random_separation(rng: &mut Rng) -> Fault {
    let node = rng.random_below(2) as usize;
    let length = 200 + rng.random_below(2 * FAULT_WINDOW);
    match rng.random_below(10) {
        0..=1 => Fault::Unplug { node, length },
        2..=3 => Fault::Cut {
            networks: 3,
            directions: rng.pick(&[1, 2, 3]),
            length,
        },
        4 => Fault::CutQuorum {
            nodes: 1 << node,
            directions: rng.pick(&[1, 2, 3]),
            length,
        },
        5 => Fault::Partition { length },
        6 => random_outage(rng),
        _ => Fault::PowerOff {
            node,
            loses_unflushed: true,
            roll_back: false,
            downtime: length,
        },
    }
}

fn random_partial_failure(rng: &mut Rng) -> Fault {
    let node = rng.random_below(2) as usize;
    let max_length = rng.pick(&[500, 2000, 4000, 9000]);
    let length = 20 + rng.random_below(max_length);
    match rng.random_below(6) {
        0 => Fault::EngineHangs { node, length },
        1 => Fault::ClientNetworkFails { node, length },
        _ => Fault::DiskFails {
            node,
            failure: DiskFailure {
                hangs: rng.one_in(3),
                loses_cache: rng.one_in(2),
                affects_state_directory: rng.one_in(3),
            },
            length,
        },
    }
}

fn random_fault(rng: &mut Rng) -> Fault {
    let node = rng.random_below(2) as usize;
    let directions = rng.pick(&[1, 2, 3, 3, 3]);
    match rng.random_below(32) {
        0..=3 => Fault::Cut {
            networks: rng.pick(&[1, 2, 3, 3, 3]),
            directions,
            length: random_duration(rng),
        },
        4..=5 => Fault::CutQuorum {
            nodes: rng.pick(&[1, 2, 3]),
            directions,
            length: random_duration(rng),
        },
        6 => Fault::Flap {
            period: 30 + rng.random_below(700),
            times: 2 + rng.random_below(8) as u32,
            directions,
        },
        7..=8 => Fault::PacketFaults {
            loss: rng.random_below(600),
            duplication: rng.random_below(300),
            max_delay: 1 + rng.random_below(400),
            length: random_duration(rng),
        },
        9..=11 => {
            let process = rng.pick(&[
                None,
                Some(Proc::Daemon),
                Some(Proc::Engine),
                Some(Proc::Engine),
            ]);
            Fault::Pause {
                node,
                process,
                length: random_duration(rng),
            }
        }
        12 => Fault::PauseWitness {
            length: random_duration(rng),
        },
        13..=14 => Fault::Kill {
            node,
            process: rng.pick(&[Proc::Daemon, Proc::Engine, Proc::App]),
        },
        15 => Fault::KillDaemonAndEngine { node },
        16..=18 => Fault::PowerOff {
            node,
            loses_unflushed: !rng.one_in(4),
            roll_back: false,
            downtime: random_duration(rng),
        },
        19 => Fault::PowerOffBoth {
            first: random_duration(rng),
            second: random_duration(rng),
        },
        20 => Fault::Snapshot { node },
        21 => Fault::PowerOff {
            node,
            loses_unflushed: true,
            roll_back: true,
            downtime: random_duration(rng),
        },
        22..=23 => Fault::CrashAtRecord {
            node,
            after: rng.one_in(2),
            downtime: random_duration(rng),
        },
        24 => Fault::QuorumHostOff {
            blank: rng.one_in(2),
            length: random_duration(rng),
        },
        25 => Fault::Clock {
            node,
            rate: 700 + rng.random_below(700),
            jump: rng.pick(&[0, 0, 100, 1000, 100_000]),
        },
        26 => rng.pick(&[Fault::AppFails { node }, Fault::AppHangs { node }]),
        27 => Fault::Check {
            node,
            on_failure: rng.pick(&[OnFailure::Failover, OnFailure::Stop, OnFailure::Wait]),
            length: random_duration(rng),
        },
        28 => rng.pick(&[
            Fault::StopAll,
            Fault::Operator {
                node,
                command: Command::Start,
            },
        ]),
        _ => Fault::Operator {
            node,
            command: random_command(rng),
        },
    }
}

fn random_command(rng: &mut Rng) -> Command {
    match rng.random_below(24) {
        0..=7 => Command::Swap,
        8..=11 => Command::Stop,
        12..=16 => Command::Start,
        17 => Command::Restart,
        18..=19 => Command::Failover(rng.one_in(2)),
        20..=21 => Command::Promote(None),
        22 => Command::Reset,
        _ => Command::Promote(Some(rng.pick(&[
            Accept::First,
            Accept::Outdated,
            Accept::Inconsistent,
            Accept::Split,
        ]))),
    }
}
