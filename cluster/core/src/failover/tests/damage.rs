//! Tests that a module leaves a damaged disk, and does not move back and forth.

use super::{make_advertised_state, make_in_sync_replicas, make_primary_machine};
use crate::failover::{AdvertisedState, Command, Event, Machine, Phase, ReasonCode, State, View};
use crate::node_health::{Component, ComponentHealth};
use crate::quorum::QuorumKind;
use std::time::Duration;

fn advertise_secondary(is_damaged: bool, failovers: u32) -> Event {
    Event::Peer(AdvertisedState {
        is_damaged,
        failovers,
        ..make_advertised_state(2, &make_in_sync_replicas().1, State::Second)
    })
}

fn send(machine: &mut Machine, second: u64, event: Event) -> Phase {
    machine.handle_event(Duration::from_secs(second), event);
    machine.phase()
}

fn make_primary(is_damaged: bool, is_peer_damaged: bool) -> Machine {
    let mut machine = make_primary_machine(QuorumKind::Witness);
    send(&mut machine, 1, advertise_secondary(is_peer_damaged, 0));
    assert_eq!(
        send(&mut machine, 1, Event::Damaged(is_damaged)),
        Phase::Prim
    );
    machine
}

#[test]
fn handover_completes_without_a_working_application_or_a_last_flush() {
    for phase in [
        Phase::Starting,
        Phase::Prim,
        Phase::Restarting,
        Phase::RestartDelay,
    ] {
        for exit in [Event::Quiesced, Event::EngineDied("I/O error".into())] {
            let mut machine = make_primary(true, false);
            machine.decision_inputs_mut().phase = phase;
            assert_eq!(
                send(&mut machine, 5, Event::Damaged(true)),
                Phase::SwitchoverStop
            );
            assert_eq!(machine.reason_and_code().1, ReasonCode::DiskDamaged);
            send(&mut machine, 6, Event::AppFailed("exit 1".into()));
            send(&mut machine, 70, Event::Tick);
            assert_eq!(machine.reason_and_code().1, ReasonCode::Killing);
            send(&mut machine, 71, Event::AppStopped);
            send(&mut machine, 71, Event::Replication(false));
            assert_eq!(send(&mut machine, 71, exit), Phase::SwitchoverOffer);
        }
    }
}

#[test]
fn damage_causes_no_handover_unless_it_helps_and_is_allowed() {
    let obstacles: [fn(&mut View); 7] = [
        |view| view.policy.failover = false,
        |view| view.policy.is_async = true,
        |view| view.in_sync = false,
        |view| view.is_in_maintenance = true,
        |view| view.is_verifying = true,
        |view| view.peer = None,
        |view| view.peer.as_mut().unwrap().is_damaged = true,
    ];
    for obstacle in obstacles {
        let mut machine = make_primary(true, false);
        obstacle(machine.decision_inputs_mut());
        assert_eq!(send(&mut machine, 3600, Event::Tick), Phase::Prim);
    }
}

#[test]
fn failure_on_the_undamaged_peer_prevents_a_handover_until_reset() {
    let mut machine = make_primary(true, false);
    send(&mut machine, 2, advertise_secondary(false, 1));
    assert_eq!(
        send(&mut machine, 9000, advertise_secondary(false, 0)),
        Phase::Prim
    );
    send(&mut machine, 9000, Event::Command(Command::Reset));
    assert_eq!(send(&mut machine, 9005, Event::Tick), Phase::SwitchoverStop);
}

#[test]
fn aborted_handover_is_not_repeated_at_once() {
    let mut machine = make_primary(true, false);
    for event in [
        Event::Tick,
        Event::Degraded,
        Event::AppStopped,
        Event::AppStarted,
    ] {
        send(&mut machine, 5, event);
    }
    assert_eq!(send(&mut machine, 300, Event::InSync), Phase::Prim);
    assert_eq!(send(&mut machine, 305, Event::Tick), Phase::SwitchoverStop);
}

#[test]
fn swap_to_a_damaged_peer_is_refused_only_if_it_would_be_reversed() {
    for (is_damaged, failover, phase) in [
        (false, true, Phase::Prim),
        (false, false, Phase::SwitchoverStop),
        (true, true, Phase::SwitchoverStop),
    ] {
        let mut machine = make_primary(is_damaged, true);
        send(&mut machine, 2, Event::Command(Command::Failover(failover)));
        assert_eq!(send(&mut machine, 2, Event::Command(Command::Swap)), phase);
    }
}

#[test]
fn damaged_peer_takes_over_from_a_node_that_cannot_serve() {
    let failed = ComponentHealth::Failed("it is broken".into());
    for (event, phase) in [
        (
            Event::Health(Component::Disk, failed),
            Phase::SwitchoverOffer,
        ),
        (Event::NodeMaintenance(true), Phase::SwitchoverStop),
    ] {
        assert_eq!(send(&mut make_primary(false, true), 2, event), phase);
    }
}
