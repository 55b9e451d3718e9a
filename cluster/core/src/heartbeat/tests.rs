use super::*;
use crate::{Moment, NodeId};
use std::time::Duration;
use uuid::Uuid;

const LAN: Profile = Profile::LAN;

fn moment_at_ms(ms: u64) -> Moment {
    Duration::from_millis(ms)
}

fn new_peer_monitor(node: u16, epoch: u64) -> PeerMonitor {
    PeerMonitor::new(
        NodeId(node),
        2,
        LAN,
        epoch,
        Uuid::from_u128(u128::from(node) << 64 | u128::from(epoch)),
        moment_at_ms(0),
    )
}

/// Two nodes and a clock. `one` is node 1's monitor of node 2, and `two` is the reverse.
struct Pair {
    one: PeerMonitor,
    two: PeerMonitor,
    now: u64,
    changes: Vec<PeerChange>,
}

impl Pair {
    fn new() -> Pair {
        Pair {
            one: new_peer_monitor(2, 1),
            two: new_peer_monitor(1, 1),
            now: 0,
            changes: Vec::new(),
        }
    }

    /// Runs `heartbeats` heartbeat intervals. `delivers(network, to_one)` returns whether a
    /// heartbeat to node 1 (`to_one`) or node 2 arrives on that network.
    fn exchange_heartbeats(&mut self, heartbeats: u64, delivers: impl Fn(u8, bool) -> bool) {
        for _ in 0..heartbeats {
            self.now += 100;
            for network in 0..2 {
                let from_two = self
                    .two
                    .build_next_heartbeat(NodeId(2), network, 0)
                    .unwrap();
                let from_one = self
                    .one
                    .build_next_heartbeat(NodeId(1), network, 0)
                    .unwrap();
                if delivers(network, true) {
                    self.changes
                        .extend(self.one.handle_heartbeat(&from_two, moment_at_ms(self.now)));
                }
                if delivers(network, false) {
                    self.two.handle_heartbeat(&from_one, moment_at_ms(self.now));
                }
            }
            self.changes.extend(self.one.tick(moment_at_ms(self.now)).0);
            self.two.tick(moment_at_ms(self.now));
        }
    }

    fn take_changes(&mut self) -> Vec<PeerChange> {
        std::mem::take(&mut self.changes)
    }
}

#[test]
fn profiles_are_valid_and_match_documented_timings() {
    for profile in [Profile::FAST, Profile::LAN, Profile::VIRTUAL, Profile::WAN] {
        assert_eq!(profile.validation_error(), None, "{profile:?}");
    }
    assert_eq!(
        (LAN.degrade, LAN.promote),
        (moment_at_ms(1000), moment_at_ms(1500))
    );
    assert!(Profile::FAST.promote < moment_at_ms(500));
    assert!(
        Profile::VIRTUAL.degrade > moment_at_ms(10_000),
        "a pause of 10 s must not count as a failure"
    );
    assert!(
        Profile {
            promote: LAN.degrade,
            ..LAN
        }
        .validation_error()
        .is_some()
    );
    assert_eq!(Profile::from_name("lan"), Some(LAN));
    assert_eq!(Profile::from_name("slow"), None);
}

#[test]
fn peer_stays_reachable_and_single_link_loss_is_reported() {
    let mut pair = Pair::new();
    pair.exchange_heartbeats(20, |_, _| true);
    assert_eq!(pair.one.reachability(), Presence::Reachable);
    pair.take_changes();
    pair.exchange_heartbeats(50, |network, _| network == 1);
    assert_eq!(pair.one.reachability(), Presence::Reachable);
    assert_eq!(pair.take_changes(), [PeerChange::Link(0, LinkState::Down)]);
    pair.exchange_heartbeats(14, |_, _| false);
    assert_eq!(
        pair.one.reachability(),
        Presence::Reachable,
        "not lost before the promote timeout"
    );
    pair.exchange_heartbeats(1, |_, _| false);
    assert_eq!(pair.one.reachability(), Presence::Lost);
}

#[test]
fn receiving_side_detects_a_one_way_link() {
    let mut pair = Pair::new();
    pair.exchange_heartbeats(20, |_, _| true);
    pair.take_changes();
    pair.exchange_heartbeats(30, |_, to_one| to_one);
    assert_eq!(
        pair.take_changes(),
        [
            PeerChange::Link(0, LinkState::OneWay),
            PeerChange::Link(1, LinkState::OneWay),
            PeerChange::Presence(Presence::Deaf)
        ]
    );
    assert_eq!(pair.two.reachability(), Presence::Lost);

    // Only an echo ends the state, and not a local pause.
    pair.now += 60_000;
    pair.exchange_heartbeats(5, |_, to_one| to_one);
    assert_eq!(pair.one.reachability(), Presence::Deaf);
    pair.exchange_heartbeats(3, |_, _| true);
    assert_eq!(pair.one.reachability(), Presence::Reachable);
}

#[test]
fn peer_is_deaf_only_while_it_is_heard_and_no_network_works_both_ways() {
    let mut pair = Pair::new();
    pair.exchange_heartbeats(20, |_, _| true);
    pair.exchange_heartbeats(50, |network, to_one| to_one || network == 1);
    assert_eq!(pair.one.reachability(), Presence::Reachable);

    pair.exchange_heartbeats(50, |network, to_one| to_one == (network == 1));
    assert_eq!(pair.one.reachability(), Presence::Deaf);
    assert_eq!(pair.two.reachability(), Presence::Deaf);

    pair.exchange_heartbeats(20, |_, _| false);
    assert_eq!(pair.one.reachability(), Presence::Lost);

    pair.exchange_heartbeats(20, |_, _| true);
    pair.take_changes();
    pair.exchange_heartbeats(20, |_, _| false);
    let deaf = PeerChange::Presence(Presence::Deaf);
    assert!(!pair.take_changes().contains(&deaf));
}

#[test]
fn local_pause_does_not_change_peer_reachability() {
    let mut pair = Pair::new();
    pair.exchange_heartbeats(20, |_, _| true);
    pair.exchange_heartbeats(10, |_, _| false);
    pair.now += 60_000;
    let (changes, stall) = pair.one.tick(moment_at_ms(pair.now));
    assert_eq!(
        pair.one.reachability(),
        Presence::Reachable,
        "a late tick must not declare the peer lost: {changes:?}"
    );
    assert_eq!(
        stall,
        Some(Stall {
            late: moment_at_ms(59_900),
            suspect: true
        })
    );
    pair.exchange_heartbeats(14, |_, _| false);
    assert_eq!(
        pair.one.reachability(),
        Presence::Reachable,
        "the timeout restarts after a local pause"
    );
    pair.exchange_heartbeats(1, |_, _| false);
    assert_eq!(pair.one.reachability(), Presence::Lost);
    pair.now += 60_000;
    pair.one.tick(moment_at_ms(pair.now));
    assert_eq!(
        pair.one.reachability(),
        Presence::Lost,
        "a local pause must not revive a lost peer"
    );
}

#[test]
fn short_local_pauses_do_not_hide_peer_loss() {
    let mut pair = Pair::new();
    pair.exchange_heartbeats(20, |_, _| true);
    for _ in 0..8 {
        pair.now += 250;
        pair.one.tick(moment_at_ms(pair.now));
    }
    assert_eq!(pair.one.reachability(), Presence::Lost);
}

#[test]
fn replayed_and_old_epoch_heartbeats_are_ignored() {
    let mut pair = Pair::new();
    pair.two = new_peer_monitor(1, 7);
    pair.exchange_heartbeats(5, |_, _| true);
    assert_eq!(pair.one.peer_daemon_epoch(), Some(7));
    let recorded: Vec<Heartbeat> = (0..2)
        .map(|network| {
            pair.two
                .build_next_heartbeat(NodeId(2), network, 0)
                .unwrap()
        })
        .collect();
    recorded
        .iter()
        .for_each(|heartbeat| drop(pair.one.handle_heartbeat(heartbeat, moment_at_ms(pair.now))));
    for _ in 0..15 {
        pair.now += 100;
        recorded.iter().for_each(|heartbeat| {
            drop(pair.one.handle_heartbeat(heartbeat, moment_at_ms(pair.now)))
        });
        pair.one.tick(moment_at_ms(pair.now));
    }
    assert_eq!(
        (pair.one.reachability(), pair.one.peer_daemon_epoch()),
        (Presence::Lost, None),
        "replayed heartbeats count as silence"
    );
    pair.take_changes();
    pair.two = PeerMonitor::new(NodeId(1), 2, LAN, 8, Uuid::from_u128(9), moment_at_ms(0));
    pair.exchange_heartbeats(3, |_, _| true);
    let changes = pair.take_changes();
    assert!(
        changes.contains(&PeerChange::Restarted) && changes.contains(&PeerChange::Rebooted),
        "{changes:?}"
    );
    let mut old = new_peer_monitor(1, 7);
    let old: Vec<Heartbeat> = (0..50)
        .map(|_| old.build_next_heartbeat(NodeId(2), 0, 0).unwrap())
        .collect();
    assert!(old.iter().all(|heartbeat| {
        pair.one
            .handle_heartbeat(heartbeat, moment_at_ms(pair.now))
            .is_empty()
    }));
}

/// Regression test: replaying heartbeats recorded before this daemon started made a dead node
/// appear reachable, which prevented failover.
#[test]
fn heartbeats_recorded_before_local_restart_are_ignored() {
    let mut pair = Pair::new();
    pair.exchange_heartbeats(20, |_, _| true);
    let mut recorded = Vec::new();
    for _ in 0..60 {
        pair.exchange_heartbeats(1, |_, to_one| !to_one);
        recorded.extend((0..2).map(|network| {
            pair.two
                .build_next_heartbeat(NodeId(2), network, 0)
                .unwrap()
        }));
    }
    // The other node is dead, and this node's daemon has restarted.
    let mut one = new_peer_monitor(2, 2);
    for (at, heartbeats) in (1..=60).zip(recorded.chunks(2)) {
        heartbeats.iter().for_each(|heartbeat| {
            assert_eq!(one.handle_heartbeat(heartbeat, moment_at_ms(at * 100)), [])
        });
        one.tick(moment_at_ms(at * 100));
        (0..2).for_each(|network| drop(one.build_next_heartbeat(NodeId(1), network, 0)));
    }
    assert_eq!(one.reachability(), Presence::Lost);
}

/// Heartbeats recorded on a disconnected network never arrived, so each appears new. Replaying them
/// must not keep a dead peer reachable.
#[test]
fn heartbeats_replayed_from_disconnected_network_do_not_hide_peer_loss() {
    let mut pair = Pair::new();
    pair.exchange_heartbeats(20, |_, _| true);
    let mut recorded = Vec::new();
    for _ in 0..60 {
        pair.exchange_heartbeats(1, |network, _| network == 0);
        recorded.push(pair.two.build_next_heartbeat(NodeId(2), 1, 0).unwrap());
        pair.two.build_next_heartbeat(NodeId(2), 0, 0).unwrap();
    }
    for heartbeat in recorded {
        pair.now += 100;
        pair.one
            .handle_heartbeat(&heartbeat, moment_at_ms(pair.now));
        (0..2).for_each(|network| drop(pair.one.build_next_heartbeat(NodeId(1), network, 0)));
        pair.one.tick(moment_at_ms(pair.now));
    }
    assert_eq!(pair.one.reachability(), Presence::Lost);
}

#[test]
fn restarted_daemon_is_reachable_after_one_round_trip() {
    let mut pair = Pair::new();
    pair.exchange_heartbeats(2, |_, _| true);
    assert_eq!(
        (pair.one.reachability(), pair.two.reachability()),
        (Presence::Reachable, Presence::Reachable)
    );
    for epoch in 2..5 {
        pair.two = new_peer_monitor(1, epoch);
        pair.exchange_heartbeats(2, |_, _| true);
        assert_eq!(
            (pair.one.peer_daemon_epoch(), pair.two.peer_daemon_epoch()),
            (Some(epoch), Some(1))
        );
    }
}

/// Regression test: a peer with a restored disk had a lower epoch and stayed unreachable until the
/// local daemon restarted.
#[test]
fn peer_restored_from_backup_is_reachable_after_heartbeat_exchange() {
    let mut pair = Pair::new();
    pair.two = new_peer_monitor(1, 7);
    pair.exchange_heartbeats(20, |_, _| true);
    let recorded: Vec<Heartbeat> = (0..2)
        .map(|network| {
            pair.two
                .build_next_heartbeat(NodeId(2), network, 0)
                .unwrap()
        })
        .collect();
    pair.two = new_peer_monitor(1, 3);
    pair.exchange_heartbeats(5, |_, _| true);
    assert!(
        !pair.take_changes().contains(&PeerChange::Restarted),
        "the daemon with the higher epoch may still be alive"
    );
    pair.exchange_heartbeats(20, |_, to_one| !to_one);
    assert_eq!(pair.one.reachability(), Presence::Lost);
    pair.exchange_heartbeats(2, |_, _| true);
    assert!(pair.take_changes().contains(&PeerChange::Restarted));
    assert_eq!(pair.one.reachability(), Presence::Reachable);
    pair.exchange_heartbeats(20, |_, to_one| !to_one);
    pair.two = new_peer_monitor(1, 9);
    pair.exchange_heartbeats(2, |_, _| true);
    pair.exchange_heartbeats(20, |_, to_one| !to_one);
    for heartbeat in &recorded {
        assert_eq!(
            pair.one.handle_heartbeat(heartbeat, moment_at_ms(pair.now)),
            [],
            "recorded heartbeats echo only old ones"
        );
    }
}

#[test]
fn silent_peer_counts_as_lost_only_after_the_startup_wait() {
    let mut one = new_peer_monitor(2, 1);
    for now in (100..5000).step_by(100) {
        one.tick(moment_at_ms(now));
        assert_eq!(one.reachability(), Presence::Unknown);
    }
    one.tick(moment_at_ms(5000));
    assert_eq!(one.reachability(), Presence::Lost);
}

#[test]
fn flap_damping_delay_doubles_while_peer_flaps() {
    let mut damper = Damper::new(moment_at_ms(1000));
    let mut now = 0;
    let mut holds = Vec::new();
    for _ in 0..8 {
        damper.record_peer_lost(moment_at_ms(now));
        damper.record_peer_reachable(moment_at_ms(now + 10));
        holds.push(damper.required_stable_duration().as_millis());
        now += 20;
    }
    assert_eq!(
        holds,
        [1000, 2000, 4000, 8000, 16_000, 32_000, 32_000, 32_000]
    );
    assert!(!damper.is_peer_stably_reachable(moment_at_ms(now + 31_000)));
    assert!(damper.is_peer_stably_reachable(moment_at_ms(now + 33_000)));
    assert!(damper.is_peer_stably_reachable(moment_at_ms(now + 70_000)));
    assert_eq!(
        damper.required_stable_duration(),
        moment_at_ms(1000),
        "the hold time is reset after a quiet period"
    );
}

#[test]
fn heartbeats_round_trip_and_malformed_input_is_rejected() {
    let mut two = new_peer_monitor(1, 7);
    let heartbeat = two.build_next_heartbeat(NodeId(2), 1, 5).unwrap();
    assert_eq!(
        Heartbeat::decode(&heartbeat.encode()),
        Ok(heartbeat.clone())
    );
    assert!(heartbeat.encode().len() < 200);
    assert_eq!(Heartbeat::decode(b"\xdf\xff\xff\xff\xff"), Err(Malformed));
    let wide = Heartbeat {
        network: 8,
        ..heartbeat
    };
    assert_eq!(Heartbeat::decode(&wide.encode()), Err(Malformed));
}

#[test]
fn both_nodes_detect_loss_in_one_direction() {
    let losses =
        |pair: &Pair, network| [pair.one.packet_loss(network), pair.two.packet_loss(network)];
    let mut pair = Pair::new();
    pair.exchange_heartbeats(10, |_, _| true);
    for _ in 0..8 {
        pair.exchange_heartbeats(1, |network, to_one| network == 1 || to_one);
        pair.exchange_heartbeats(4, |_, _| true);
    }
    assert_eq!(losses(&pair, 0), [PacketLoss::High; 2]);
    assert_eq!(losses(&pair, 1), [PacketLoss::Low; 2]);
    pair.exchange_heartbeats(130, |_, _| true);
    assert_eq!(losses(&pair, 0), [PacketLoss::Low; 2]);

    pair.exchange_heartbeats(50, |network, _| network == 1);
    pair.exchange_heartbeats(5, |_, _| true);
    assert_eq!(
        losses(&pair, 0),
        [PacketLoss::Low; 2],
        "an outage is not loss"
    );
}
