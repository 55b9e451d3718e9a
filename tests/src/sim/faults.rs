//! Injects faults into the simulated world.

use super::host::CrashPoint;
use super::log::node_name;
use super::net::BOTH;
use super::plan::Fault;
use super::queue::{Ms, Proc, SimEvent};
use super::world::World;
use cluster_core::failover::Command;

impl World {
    /// Schedules the faults of a simulation run, relative to the current time.
    pub(super) fn schedule_faults(&mut self, faults: &[(Ms, Fault)]) {
        self.faults = faults.to_vec();
        for (index, (when, _)) in faults.iter().enumerate() {
            self.queue.push(self.now + when, SimEvent::Fault { index });
        }
    }

    pub(super) fn inject_fault(&mut self, index: usize) {
        let fault = self.faults[index].1;
        if !matches!(fault, Fault::Operator { .. } | Fault::StopAll) {
            self.log.info(self.now, "fault", || describe_fault(fault));
        }
        self.last_fault_at = self.last_fault_at.max(self.now);
        match fault {
            Fault::Cut {
                networks,
                directions,
                length,
            } => self.cut_links(networks, directions, Some(length)),
            Fault::Unplug { node, length } => {
                self.net.quorum_cut[node] = BOTH;
                self.net.is_arp_cut = true;
                self.cut_links(3, BOTH, Some(length));
            }
            Fault::Partition { length } => {
                self.net.is_arp_cut = true;
                self.cut_links(3, BOTH, Some(length));
            }
            Fault::CutQuorum {
                nodes,
                directions,
                length,
            } => {
                for node in (0..2).filter(|node| nodes >> node & 1 == 1) {
                    self.net.quorum_cut[node] |= directions;
                }
                self.restore_links_after(length);
            }
            Fault::Flap {
                period,
                times,
                directions,
            } => {
                self.net.link_fault_id += 1;
                let change = self.net.link_fault_id;
                self.flap_links(change, times * 2, directions, period);
            }
            Fault::PacketFaults {
                loss,
                duplication,
                max_delay,
                length,
            } => {
                (self.net.loss, self.net.duplication, self.net.max_delay) =
                    (loss, duplication, max_delay);
                self.net.packet_fault_id += 1;
                self.queue.push(
                    self.now + length,
                    SimEvent::EndPacketFaults {
                        change: self.net.packet_fault_id,
                    },
                );
            }
            Fault::Pause {
                node,
                process,
                length,
            } => {
                let until = self.now + length;
                self.last_fault_at = self.last_fault_at.max(until);
                for (index, paused) in self.hosts[node].paused_until.iter_mut().enumerate() {
                    if process.is_none_or(|process| process as usize == index) {
                        *paused = until.max(*paused);
                    }
                }
            }
            Fault::WitnessReadOnly { length } => {
                self.quorum_host.read_only_until = self.now + length
            }
            Fault::PauseWitness { length } => {
                self.quorum_host.paused_until = self.quorum_host.paused_until.max(self.now + length)
            }
            Fault::Kill {
                node,
                process: Proc::Daemon,
            } => self.kill_daemon(node, true),
            Fault::Kill {
                node,
                process: Proc::Engine,
            } => self.kill_engine(node),
            Fault::Kill {
                node,
                process: Proc::App,
            }
            | Fault::AppFails { node } => self.crash_app(node),
            Fault::KillDaemonAndEngine { node } => {
                self.kill_engine(node);
                self.kill_daemon(node, true);
            }
            Fault::PowerOff {
                node,
                loses_unflushed,
                roll_back,
                downtime,
            } => {
                self.power_off(node, loses_unflushed, roll_back);
                self.queue
                    .push(self.now + downtime, SimEvent::Boot { node });
            }
            Fault::PowerOffBoth { first, second } => {
                for (node, downtime) in [(0, first), (1, second)] {
                    self.power_off(node, true, false);
                    self.queue
                        .push(self.now + downtime, SimEvent::Boot { node });
                }
            }
            Fault::Snapshot { node } => {
                let disk = &mut self.hosts[node].disk;
                disk.data.flush();
                self.ledger.pending_in_snapshot[node] =
                    disk.data.applied & !self.ledger.acknowledged;
                self.hosts[node].snapshot = Some((disk.identity.clone(), disk.session, disk.data));
            }
            Fault::CrashAtRecord {
                node,
                after,
                downtime,
            } => {
                self.hosts[node].crash_point = Some(if after {
                    CrashPoint::After
                } else {
                    CrashPoint::Before
                });
                self.queue
                    .push(self.now + downtime + 1000, SimEvent::Boot { node });
            }
            Fault::QuorumHostOff { blank, length } => {
                self.quorum_host.up = false;
                if blank {
                    self.wipe_witness();
                }
                self.queue.push(self.now + length, SimEvent::QuorumHostUp);
            }
            Fault::Clock { node, rate, jump } => {
                let now = self.now;
                self.hosts[node].clock.set_rate(now, rate, jump);
            }
            Fault::DiskFails {
                node,
                failure,
                length,
            } => self.fail_disk(node, failure, length),
            Fault::EngineHangs { node, length } => self.hang_engine(node, length),
            Fault::DiskDamage { node, is_damaged } => self.hosts[node].is_damaged = is_damaged,
            Fault::ClientNetworkFails { node, length } => {
                self.hosts[node].client_network_failed_until = self.now + length
            }
            Fault::TakeoverFails { node, step, times } => {
                self.hosts[node].failing_step = Some((step, times))
            }
            Fault::AppHangs { node } => self.hosts[node].app.hangs = true,
            Fault::Check {
                node,
                on_failure,
                length,
            } => {
                self.queue.push(
                    self.now,
                    SimEvent::Check {
                        node,
                        on_failure: Some(on_failure),
                    },
                );
                self.queue.push(
                    self.now + length,
                    SimEvent::Check {
                        node,
                        on_failure: None,
                    },
                );
            }
            Fault::Operator { node, command } => self
                .queue
                .push(self.now, SimEvent::Operator { node, command }),
            Fault::ChangeArbiter {
                node,
                is_replaced,
                ticks,
            } => self.change_arbiter(node, is_replaced, ticks),
            Fault::AddressConflict { length } => self.address_conflict_until = self.now + length,
            Fault::Restore => self.begin_restore(false),
            Fault::Maintenance { node, is_on } => self.switch_maintenance(node, is_on),
            Fault::StopAll => {
                for node in 0..2 {
                    self.queue.push(
                        self.now,
                        SimEvent::Operator {
                            node,
                            command: Command::StopAll,
                        },
                    );
                }
            }
        }
    }

    fn cut_links(&mut self, networks: u8, directions: u8, length: Option<Ms>) {
        for network in (0..self.net.networks)
            .filter(|network| networks >> network & 1 == 1 || self.net.networks == 1)
        {
            self.net.cut[network] |= directions;
        }
        if let Some(length) = length {
            self.restore_links_after(length);
        }
    }

    fn restore_links_after(&mut self, length: Ms) {
        self.net.link_fault_id += 1;
        self.queue.push(
            self.now + length,
            SimEvent::RestoreLinks {
                change: self.net.link_fault_id,
            },
        );
    }

    /// Ends the latest link cut, and with it all earlier ones. Does nothing if `change` is no
    /// longer the ID of the latest link fault.
    pub(super) fn restore_links(&mut self, change: u32) {
        if change == self.net.link_fault_id {
            self.log
                .info(self.now, "network", || "all links are restored".into());
            (self.net.cut, self.net.quorum_cut) = Default::default();
            self.net.is_arp_cut = false;
            self.last_fault_at = self.last_fault_at.max(self.now);
        }
    }

    pub(super) fn flap_links(&mut self, change: u32, remaining: u32, mask: u8, period: Ms) {
        if change != self.net.link_fault_id || remaining == 0 {
            return self.restore_links(change);
        }
        self.last_fault_at = self.last_fault_at.max(self.now);
        self.net.is_arp_cut = false;
        let down = remaining.is_multiple_of(2);
        self.net.cut = [if down { mask & BOTH } else { 0 }; super::net::NETWORKS];
        self.log.info(self.now, "network", || {
            format!("flapping: {}", if down { "down" } else { "up" })
        });
        self.queue.push(
            self.now + period,
            SimEvent::Flap {
                change,
                remaining: remaining - 1,
                mask,
                period,
            },
        );
    }

    pub(super) fn end_packet_faults(&mut self, change: u32) {
        if change == self.net.packet_fault_id {
            (self.net.loss, self.net.duplication, self.net.max_delay) = (0, 0, 0);
            self.last_fault_at = self.last_fault_at.max(self.now);
        }
    }
}

fn describe_direction(directions: u8, forward: &str, backward: &str, both: &str) -> String {
    match directions {
        1 => forward.into(),
        2 => backward.into(),
        _ => both.into(),
    }
}

fn describe_fault(fault: Fault) -> String {
    match fault {
        Fault::Cut {
            networks,
            directions,
            ..
        } => {
            let network_names = if networks == 3 {
                "all networks".into()
            } else {
                format!("network {}", networks >> 1)
            };
            format!(
                "{network_names} cut, {}",
                describe_direction(
                    directions,
                    "node1 → node2",
                    "node2 → node1",
                    "both directions"
                )
            )
        }
        Fault::CutQuorum {
            nodes, directions, ..
        } => {
            let affected = ["node1", "node2", "both nodes"][usize::from(nodes.clamp(1, 3)) - 1];
            format!(
                "{affected} cut off from the quorum host, {}",
                describe_direction(directions, "outbound", "inbound", "both directions")
            )
        }
        Fault::Unplug { node, .. } => format!("the cables of {} are pulled", node_name(node)),
        Fault::Partition { .. } => "nothing passes between the nodes, not even ARP".into(),
        Fault::Flap { .. } => "the networks start flapping".into(),
        Fault::PacketFaults {
            loss,
            duplication,
            max_delay,
            ..
        } => format!(
            "packets lost {loss} ‰, duplicated {duplication} ‰, delayed by up to {max_delay} ms"
        ),
        Fault::Pause {
            node,
            process: Some(process),
            length,
        } => {
            format!(
                "{} of {} is paused for {length} ms",
                process_name(process),
                node_name(node)
            )
        }
        Fault::Pause {
            node,
            process: None,
            length,
        } => format!("{} is paused for {length} ms", node_name(node)),
        Fault::WitnessReadOnly { length } => format!("the witness only reads for {length} ms"),
        Fault::PauseWitness { length } => format!("the quorum host is paused for {length} ms"),
        Fault::Kill { node, process } => {
            format!("{} of {} is killed", process_name(process), node_name(node))
        }
        Fault::KillDaemonAndEngine { node } => {
            format!("daemon and engine of {} are killed", node_name(node))
        }
        Fault::PowerOff {
            node,
            roll_back: true,
            ..
        } => format!(
            "{} loses power, and its disk is rolled back",
            node_name(node)
        ),
        Fault::PowerOff {
            node,
            loses_unflushed: true,
            ..
        } => format!("{} loses power and its unflushed data", node_name(node)),
        Fault::PowerOff { node, .. } => {
            format!("{} goes down with all data flushed", node_name(node))
        }
        Fault::PowerOffBoth { .. } => "both nodes lose power and their unflushed data".into(),
        Fault::Snapshot { node } => format!("a snapshot of {}'s disk is taken", node_name(node)),
        Fault::CrashAtRecord { node, .. } => {
            format!(
                "{} will lose power at its next state record",
                node_name(node)
            )
        }
        Fault::QuorumHostOff { blank: true, .. } => {
            "the quorum host is down and has lost its disk".into()
        }
        Fault::QuorumHostOff { .. } => "the quorum host is down".into(),
        Fault::Clock { node, rate, jump } => format!(
            "the clock of {} runs at {rate} ‰ and jumps {jump} ms ahead",
            node_name(node)
        ),
        Fault::DiskFails { node, failure, .. } => {
            let symptom = if failure.hangs { "hangs" } else { "fails" };
            let extent = if failure.affects_state_directory {
                ", including the state directory"
            } else {
                ""
            };
            format!("the disk of {} {symptom}{extent}", node_name(node))
        }
        Fault::EngineHangs { node, .. } => format!("the engine of {} hangs", node_name(node)),
        Fault::DiskDamage { node, is_damaged } => {
            let state = if is_damaged { "damaged" } else { "verified" };
            format!("the disk of {} is {state}", node_name(node))
        }
        Fault::ClientNetworkFails { node, .. } => {
            format!("the client network of {} fails", node_name(node))
        }
        Fault::AppFails { node } => format!("the application of {} exits", node_name(node)),
        Fault::TakeoverFails { node, step, times } => {
            format!(
                "step {step:?} will fail {times} times on {}",
                node_name(node)
            )
        }
        Fault::AppHangs { node } => {
            format!(
                "the application of {} will ignore stop requests",
                node_name(node)
            )
        }
        Fault::Check {
            node, on_failure, ..
        } => {
            format!(
                "a check on {} fails with action {on_failure:?}",
                node_name(node)
            )
        }
        Fault::ChangeArbiter { node, .. } => format!("the arbiter of {} changes", node_name(node)),
        Fault::AddressConflict { .. } => "another host announces the virtual IPs".into(),
        Fault::Restore => "a restore begins".into(),
        Fault::Maintenance { node, is_on } => format!(
            "maintenance {} on {}",
            if is_on { "on" } else { "off" },
            node_name(node)
        ),
        Fault::Operator { .. } | Fault::StopAll => "an operator command".into(),
    }
}

fn process_name(process: Proc) -> &'static str {
    match process {
        Proc::Daemon => "the daemon",
        Proc::Engine => "the engine",
        Proc::App => "the application",
    }
}
