//! Generates and runs the events of a history: a random sequence of changes and faults on a pair.

mod recovery;

use super::Faults;
use super::app::Workload;
use super::node::{Guarantee, Node, StartOutcome};
use crate::disk::Disk;
use crate::engine::{DEFAULT_TIMEOUT, EngineBuilder, OutputEvent, poll_until_some};
use crate::hosts::Link;
use crate::lab::Lab;
use crate::pair::{PORT, create_key};
use crate::rng::Rng;
use crate::tree::{Ignore, list_tree_differences};
use recovery::last_reported_state;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The size of each node's disk, in MiB.
const DISK_MIB: u64 = 384;

/// A primary that lost power while in sync may lack writes that were acknowledged from memory and
/// that the secondary has. While the product still accepts such a node as primary, the resulting
/// loss is not counted as a failure.
const TOLERATE_PRIMARY_CACHE_LOSS: bool = true;

/// A pair of nodes and its workload.
pub struct History {
    pub nodes: [Node; 2],
    link: Link,
    linked: bool,
    rng: Rng,
    workload: Workload,
    faults: Faults,
    /// The index of the current or most recent primary.
    primary: usize,
    /// True while the primary is serving.
    mounted: bool,
    /// True if the pair was seen in sync and no event since could have changed that.
    synced: bool,
    /// For each node, whether its engine has a fail point armed.
    crash_armed: [bool; 2],
    /// For each node, whether it may consider itself outdated. A secondary that is stopped just
    /// after its primary has died cannot know whether the primary continued without it.
    may_be_outdated: [bool; 2],
    ignore: Ignore,
    started_at: Instant,
}

impl History {
    /// Creates two machines and brings them in sync.
    pub fn start_in_sync_pair(lab: &Arc<Lab>, seed: u64, kind: &str, faults: Faults) -> History {
        eprintln!("history: seed {seed} on {kind}, {faults:?}");
        let mut rng = Rng::new(seed);
        let hosts = ["a", "b"].map(|name| lab.start_host(name));
        let link = lab.link_hosts(&hosts[0], &hosts[1]);
        let addresses = [
            link.first_host_socket_addr(PORT),
            link.second_host_socket_addr(PORT),
        ];
        let key = create_key(&lab.dir.join("pair.key"), 1);
        let mut nodes = Vec::new();
        for (host, address) in hosts.into_iter().zip(addresses) {
            let disk = Disk::new(&host, kind, DISK_MIB);
            nodes.push(Node::new(host, disk, address, &key));
        }
        let nodes: [Node; 2] = nodes
            .try_into()
            .unwrap_or_else(|_| unreachable!("two nodes were created"));
        // Use the same file system type for the reference directory, so that it returns the same
        // errors as the mount.
        let host = &nodes[0].host;
        let plain = host.path_from_test_process(&host.create_small_disk("plain", kind, DISK_MIB));
        let workload = Workload::new(plain, Rng::new(rng.next_u64()));
        // Ignore holes. A resync compares bytes, so it keeps written zeros where the source has a
        // hole. `resync_holes` covers that case.
        let ignore = Ignore {
            mtime: false,
            holes: true,
        };
        let mut history = History {
            nodes,
            link,
            linked: true,
            rng,
            workload,
            faults,
            primary: 0,
            mounted: false,
            synced: false,
            crash_armed: [false; 2],
            may_be_outdated: [false; 2],
            ignore,
            started_at: Instant::now(),
        };
        history.nodes[0].guarantee = Guarantee::All;
        history.recover_until_in_sync();
        history.run_workload();
        history.recover_until_in_sync();
        history.assert_replicas_match();
        history
    }

    fn secondary(&self) -> usize {
        1 - self.primary
    }

    fn log(&self, message: &str) {
        let [a, b] = [0, 1].map(|n| {
            format!(
                "{:?}{}",
                self.nodes[n].guarantee,
                if self.nodes[n].engine.is_some() {
                    "+"
                } else {
                    "-"
                }
            )
        });
        eprintln!(
            "  {:6.1} {message} [primary {}, a {a}, b {b}]",
            self.started_at.elapsed().as_secs_f32(),
            ["a", "b"][self.primary]
        );
    }

    /// Runs one round: some changes, some faults, and then recovery to an in-sync pair with equal
    /// trees.
    pub fn run_fault_and_recovery_round(&mut self) {
        if self.rng.one_in(3) {
            let _ = self.workload.start_concurrent_writers(2);
        }
        self.run_workload();
        for _ in 0..1 + self.rng.random_below(5) {
            self.run_random_fault_or_workload();
        }
        self.recover_until_in_sync();
        self.assert_replicas_match();
    }

    /// Makes a random number of changes if the directory is mounted.
    fn run_workload(&mut self) {
        if !self.mounted {
            return;
        }
        let count = 3 + self.rng.random_below(40);
        self.log(&format!("{count} changes"));
        let result = self.workload.make_random_changes(count);
        self.nodes.iter_mut().for_each(|node| node.flushed = false);
        if let Err(err) = result {
            self.log(&format!("the mount is gone: {err}"));
            let primary = self.primary;
            let exited = poll_until_some(DEFAULT_TIMEOUT, || {
                (!self.nodes[primary].is_up()).then_some(())
            });
            assert!(
                exited.is_some() && self.crash_armed[primary],
                "the mount failed: {err}; {}",
                self.nodes[primary].engine().stderr()
            );
            self.on_primary_exit();
        }
    }

    /// Updates the test's expected state after the primary's engine has exited.
    fn on_primary_exit(&mut self) {
        let primary = self.primary;
        self.nodes[primary].kill();
        self.workload.stop_concurrent_writers();
        self.crash_armed[primary] = false;
        (self.mounted, self.synced) = (false, false);
    }

    /// Detects engines that have crashed at their fail points.
    fn detect_crashes(&mut self) {
        for n in 0..2 {
            if self.nodes[n].engine.is_some() && !self.nodes[n].is_up() {
                assert!(
                    self.crash_armed[n],
                    "node {n} died: {}",
                    self.nodes[n].engine().stderr()
                );
                self.log(&format!("{} crashed at its fail point", ["a", "b"][n]));
                if n == self.primary {
                    self.on_primary_exit();
                } else {
                    self.on_secondary_exit();
                }
            }
        }
    }

    fn on_secondary_exit(&mut self) {
        let secondary = self.secondary();
        self.nodes[secondary].kill();
        self.crash_armed[secondary] = false;
        self.on_secondary_lost();
    }

    /// Updates the test's expected state after the loss of the secondary. A serving primary enters
    /// degraded mode before it acknowledges anything more.
    fn on_secondary_lost(&mut self) {
        let (primary, secondary) = (self.primary, self.secondary());
        if self.mounted {
            self.nodes[secondary].guarantee = Guarantee::Unknown;
            if self.synced {
                let alone = poll_until_some(DEFAULT_TIMEOUT, || {
                    (last_reported_state(&self.nodes[primary])
                        .is_none_or(|(state, _)| state != "PRIM")
                        || !self.nodes[primary].is_up())
                    .then_some(())
                });
                assert!(
                    alone.is_some(),
                    "the primary did not detect the loss: {}",
                    self.nodes[primary].engine().stderr()
                );
            }
        }
        self.synced = false;
    }

    fn run_random_fault_or_workload(&mut self) {
        self.detect_crashes();
        // Retry, because not every event is possible in every state.
        for _ in 0..6 {
            if self.try_random_fault_or_workload() {
                return;
            }
        }
    }

    fn try_random_fault_or_workload(&mut self) -> bool {
        let (primary, secondary) = (self.primary, self.secondary());
        let secondary_running = self.nodes[secondary].engine.is_some();
        match self.rng.random_below(16) {
            0..=1 if self.mounted => self.run_workload(),
            3 if self.mounted => {
                self.log("kill the primary");
                self.on_primary_exit();
            }
            4 if self.mounted && !self.crash_armed[primary] => self.stop_primary(),
            5 if secondary_running => {
                self.log("kill the secondary");
                self.on_secondary_exit();
            }
            6 if secondary_running && !self.crash_armed[secondary] => {
                self.log("stop the secondary");
                self.nodes[secondary]
                    .engine
                    .as_mut()
                    .expect("the engine is running")
                    .stop();
                self.may_be_outdated[secondary] = true;
                self.on_secondary_exit();
            }
            7 if self.linked => {
                self.log("cut the link");
                self.set_link_up(false);
                self.on_secondary_lost();
            }
            8 if !self.linked => self.set_link_up(true),
            9 | 10 if self.faults.power_cuts => self.cut_power(),
            11 if self.mounted && !self.crash_armed[primary] => {
                let both = self.nodes[primary].run_sync_command() == 2 && self.synced;
                self.log("sync");
                self.nodes[primary].flushed = true;
                self.nodes[secondary].flushed = both;
            }
            12 if !self.mounted => return self.start_primary_without_peer(),
            2 | 13 if !secondary_running => {
                self.log("start the secondary");
                self.start_secondary(None);
            }
            14 if self.faults.split_brain && self.synced && self.linked && self.mounted => {
                self.cause_and_resolve_split_brain()
            }
            // Sleep for a random time, so that the next event can hit any stage of the work in
            // progress.
            15 => std::thread::sleep(Duration::from_millis(self.rng.random_below(300))),
            _ => return false,
        }
        true
    }

    fn set_link_up(&mut self, up: bool) {
        self.linked = up;
        self.nodes[0].host.set_link_up(self.link.first.0, up);
    }

    fn stop_primary(&mut self) {
        self.log("stop the primary");
        self.workload.close_all_files();
        let (primary, secondary) = (self.primary, self.secondary());
        self.nodes[primary]
            .engine
            .as_mut()
            .expect("the engine is running")
            .stop();
        self.nodes[primary].flushed = true;
        self.nodes[secondary].flushed |= self.synced;
        self.on_primary_exit();
    }

    /// Cuts the power of one node, or of both simultaneously.
    fn cut_power(&mut self) {
        let victims: &[usize] = self.rng.pick(&[&[0][..], &[1], &[0, 1]]);
        self.log(&format!("power cut of {victims:?}"));
        let mounted = self.mounted;
        let images: Vec<_> = victims
            .iter()
            .map(|n| self.nodes[*n].freeze_and_snapshot_disk())
            .collect();
        for n in victims {
            self.nodes[*n].kill();
            self.crash_armed[*n] = false;
        }
        if victims.contains(&self.primary) {
            self.workload.stop_concurrent_writers();
            (self.mounted, self.synced) = (false, false);
        }
        for (n, image) in victims.iter().zip(images) {
            self.nodes[*n].boot_from_image(image);
        }
        if victims.contains(&self.secondary()) && mounted {
            self.on_secondary_lost();
        }
    }

    /// Configures the engine of node `n` with a random checkpoint interval and, if `points` is
    /// given, a random fail point.
    fn configure_engine_faults(
        &mut self,
        n: usize,
        start: EngineBuilder,
        points: Option<&[(&str, u64)]>,
    ) -> EngineBuilder {
        let start = match self.rng.random_below(3) {
            0 => start.env("UNDERSTUDY_TEST_CHECKPOINT", "300ms"),
            1 => start.env("UNDERSTUDY_TEST_CHECKPOINT", "2s"),
            _ => start,
        };
        self.crash_armed[n] = false;
        match points {
            Some(points) => {
                let (name, max_hits) = self.rng.pick(points);
                let fail = format!("{name}:{}", 1 + self.rng.random_below(max_hits));
                eprintln!("  {} will crash at {fail}", ["a", "b"][n]);
                self.crash_armed[n] = true;
                start.env("UNDERSTUDY_TEST_FAIL", &fail)
            }
            None => start,
        }
    }

    fn start_secondary(&mut self, points: Option<&[(&str, u64)]>) {
        let secondary = self.secondary();
        let start = self.nodes[secondary].secondary_engine_command();
        let start = self.configure_engine_faults(secondary, start, points);
        self.nodes[secondary].engine = Some(start.spawn());
        // A resync may start immediately.
        if self.mounted {
            self.nodes[secondary].guarantee = Guarantee::Unknown;
        }
        self.nodes[secondary].flushed = false;
        if self.nodes[secondary].wait_started() == StartOutcome::Died {
            assert!(
                self.crash_armed[secondary],
                "the secondary died during startup"
            );
            self.crash_armed[secondary] = false;
        }
    }

    /// Restarts the previous primary without its peer. Returns false if that is not allowed.
    fn start_primary_without_peer(&mut self) -> bool {
        let (primary, secondary) = (self.primary, self.secondary());
        if self.nodes[primary].guarantee == Guarantee::Unknown
            || (
                self.nodes[primary].guarantee,
                self.nodes[secondary].guarantee,
            ) == (Guarantee::Flushed, Guarantee::All)
        {
            return false;
        }
        self.log("start the primary alone");
        let start = self.nodes[primary]
            .primary_engine_command(self.nodes[secondary].address)
            .args(["--alone"]);
        let start = self.configure_engine_faults(primary, start, None);
        self.nodes[primary].engine = Some(start.spawn());
        let started = self.nodes[primary].wait_started();
        assert_eq!(
            started,
            StartOutcome::Ready,
            "the primary failed to start without its peer"
        );
        self.on_primary_ready();
        true
    }

    /// Updates the test's expected state when the primary is ready. Later checks compare against
    /// the data that it has now.
    fn on_primary_ready(&mut self) {
        let (primary, secondary) = (self.primary, self.secondary());
        self.mounted = true;
        let root = self.nodes[primary].replica_path();
        self.workload.set_root(root.clone());
        if self.nodes[primary].guarantee == Guarantee::Flushed {
            let excused =
                TOLERATE_PRIMARY_CACHE_LOSS && self.nodes[secondary].guarantee == Guarantee::All;
            let checked = self
                .workload
                .find_missing_flushed_versions(&root)
                .and_then(|missing| {
                    assert!(
                        missing.is_empty() || excused,
                        "flushed data was lost: {missing:#?}"
                    );
                    self.workload.reset_baseline(&root)
                });
            if let Err(err) = checked {
                assert!(self.crash_armed[primary], "the mount cannot be read: {err}");
                self.nodes[secondary].guarantee = Guarantee::Unknown;
                return self.on_primary_exit();
            }
        }
        self.nodes[primary].guarantee = Guarantee::All;
        self.nodes[secondary].guarantee = Guarantee::Unknown;
    }

    /// Selects a node that may become primary.
    fn choose_primary(&mut self) -> usize {
        let (primary, secondary) = (self.primary, self.secondary());
        match (
            self.nodes[primary].guarantee,
            self.nodes[secondary].guarantee,
        ) {
            (Guarantee::All, Guarantee::All) => self.rng.pick(&[primary, secondary]),
            (Guarantee::Flushed, Guarantee::All) => self.rng.pick(&[primary, secondary, secondary]),
            (Guarantee::Unknown, Guarantee::All | Guarantee::Flushed) => secondary,
            (Guarantee::Unknown, Guarantee::Unknown) => unreachable!("one node must have the data"),
            _ => primary,
        }
    }

    /// Causes a split brain, and resolves it by discarding one node's changes.
    fn cause_and_resolve_split_brain(&mut self) {
        self.log("split");
        let registers = self.workload.snapshot_expected_file_versions();
        let has_reference = self.workload.is_reference_tree_valid();
        self.set_link_up(false);
        self.on_secondary_lost();
        self.run_workload();
        self.detect_crashes();
        if self.mounted {
            self.on_primary_exit();
        }
        let (loser, winner) = (self.primary, self.secondary());
        self.nodes.iter_mut().for_each(Node::kill);
        self.crash_armed = [false; 2];
        self.primary = winner;
        let start = self.nodes[winner]
            .primary_engine_command(self.nodes[loser].address)
            .args(["--alone"]);
        self.nodes[winner].engine = Some(start.spawn());
        let started = self.nodes[winner].wait_started();
        assert_eq!(
            started,
            StartOutcome::Ready,
            "the partitioned secondary failed to start as primary"
        );
        let root = self.nodes[winner].replica_path();
        let missing = Workload::find_missing_file_versions(&registers, &root);
        assert!(
            missing.is_empty() || !has_reference,
            "data acknowledged before the split was lost: {missing:#?}"
        );
        self.nodes[winner].guarantee = Guarantee::All;
        self.nodes[loser].guarantee = Guarantee::Unknown;
        self.mounted = true;
        self.workload.set_root(root.clone());
        self.workload
            .reset_baseline(&root)
            .expect("read the registers");
        self.run_workload();

        // The replication session is refused without `--discard-local`. With it, the loser's
        // changes are discarded.
        self.nodes[loser].engine = Some(self.nodes[loser].secondary_engine_command().spawn());
        assert_eq!(self.nodes[loser].wait_started(), StartOutcome::Ready);
        self.set_link_up(true);
        self.nodes[winner].engine().wait_for_event_since(
            0,
            "a refusal",
            DEFAULT_TIMEOUT,
            |event| {
                matches!(
                    event,
                    OutputEvent::State { reason_code, .. } if reason_code == "diverged"
                )
            },
        );
        self.nodes[loser].kill();
        self.nodes[loser].engine = Some(
            self.nodes[loser]
                .secondary_engine_command()
                .args(["--discard-local"])
                .spawn(),
        );
        assert_eq!(self.nodes[loser].wait_started(), StartOutcome::Ready);
        assert!(self.wait_in_sync());
    }

    /// Checks that both nodes of the in-sync pair have all acknowledged data.
    fn assert_replicas_match(&mut self) {
        self.workload.close_all_files();
        if !self.workload.is_reference_tree_valid() {
            self.detect_crashes();
        }
        let (primary, secondary) = (self.primary, self.secondary());
        if self.crash_armed[primary] || self.crash_armed[secondary] {
            // An armed fail point could crash an engine during the comparison.
            self.log("restart without fail points");
            // Kill the primary first. Otherwise it would briefly run degraded, and the secondary
            // could not be promoted.
            [primary, secondary]
                .into_iter()
                .for_each(|n| self.nodes[n].kill());
            self.crash_armed = [false; 2];
            (self.mounted, self.synced) = (false, false);
            let points = std::mem::take(&mut self.faults.fail_points);
            self.recover_until_in_sync();
            self.faults.fail_points = points;
            return self.assert_replicas_match();
        }
        self.nodes[primary].run_sync_command();
        let (mount, replica) = (
            self.nodes[primary].replica_path(),
            self.nodes[secondary].replica_path(),
        );
        let diffs = list_tree_differences(&mount, &replica, &self.ignore);
        assert!(
            diffs.is_empty(),
            "mount and replica differ:\n{}",
            diffs.join("\n")
        );
        let missing = self.workload.find_missing_acknowledged_changes(&mount);
        assert!(
            missing.is_empty(),
            "acknowledged data was lost: {missing:#?}"
        );
        self.log("equal");
    }

    /// Stops both nodes cleanly, in random order, and compares their backing directories. `tamper`
    /// may modify the secondary's directory first.
    pub fn stop_and_compare_replicas(mut self, tamper: impl FnOnce(&std::path::Path)) {
        let mut order = [self.primary, self.secondary()];
        if self.rng.one_in(2) {
            order.reverse();
        }
        for n in order {
            self.nodes[n]
                .engine
                .as_mut()
                .expect("the engine is running")
                .stop();
        }
        let [a, b] = [self.primary, self.secondary()].map(|n| self.nodes[n].replica_path());
        tamper(&b);
        let diffs = list_tree_differences(&a, &b, &self.ignore);
        assert!(
            diffs.is_empty(),
            "the backing directories differ:\n{}",
            diffs.join("\n")
        );
        for root in [a, b] {
            let missing = self.workload.find_missing_acknowledged_changes(&root);
            assert!(
                missing.is_empty(),
                "acknowledged data was lost: {missing:#?}"
            );
        }
    }
}
