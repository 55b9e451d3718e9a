//! Tests the retries after repeated failures, and the backoff of failovers and failbacks.

use super::{
    collect_actions, make_advertised_state, make_in_sync_replicas, make_primary_after_switchover,
    make_primary_machine,
};
use crate::NodeId;
use crate::failover::{
    Action, AdvertisedState, Command, Event, Machine, OnFailure, Phase, Policy, ReasonCode, State,
};
use crate::heartbeat::{Presence, Profile};
use crate::node_health::HealthLevel;
use crate::quorum::QuorumKind;
use std::time::Duration;

fn at(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn check_failure() -> Event {
    Event::CheckFailed("sql".into(), OnFailure::Failover)
}

fn secondary_with_failovers(failovers: u32) -> Event {
    Event::Peer(AdvertisedState {
        failovers,
        ..make_advertised_state(2, &make_in_sync_replicas().1, State::Second)
    })
}

fn make_primary_that_fails_back() -> Machine {
    let mut machine = make_primary_machine(QuorumKind::Witness);
    let policy = &mut machine.decision_inputs_mut().policy;
    (policy.preferred, policy.failback) = (Some(NodeId(2)), true);
    machine.handle_event(at(1), Event::Steady(true));
    machine
}

/// Advances the time, and returns the second at which the failback begins.
fn run_until_failback(machine: &mut Machine) -> Option<u64> {
    (2..4000).find(|&second| {
        let steps = machine.handle_event(at(second), Event::Tick);
        if collect_actions(&steps).contains(&Action::ProbeSecondary) {
            machine.handle_event(at(second), Event::SecondaryProbed);
        }
        machine.reason_and_code().1 == ReasonCode::Failback
    })
}

/// Regression test: the module stopped permanently after `max_restarts`.
#[test]
fn failing_application_is_retried_indefinitely_and_at_once_after_reset() {
    for failure in [check_failure(), Event::AppFailed("exit 1".into())] {
        let mut machine = make_primary_machine(QuorumKind::Witness);
        machine.handle_event(at(1), Event::Command(Command::Failover(false)));
        for round in 1..20 {
            let now = at(round * 30);
            machine.handle_event(now, Event::Tick);
            machine.handle_event(now, failure.clone());
            machine.handle_event(now, Event::AppStopped);
            assert!(matches!(
                machine.phase(),
                Phase::Starting | Phase::RestartDelay
            ));
        }
        assert_eq!(machine.reason_and_code().1, ReasonCode::Exhausted);
        assert_eq!(machine.next_attempt(), Some(at(600)));
        machine.handle_event(at(571), Event::Command(Command::Reset));
        assert_eq!(machine.phase(), Phase::Starting);
    }
}

/// Regression test: a check that failed on both nodes moved the module six times.
#[test]
fn module_does_not_return_at_once_to_a_node_on_which_it_has_failed() {
    let mut machine = make_primary_machine(QuorumKind::Witness);
    machine.handle_event(at(1), secondary_with_failovers(1));
    let mut later = machine.clone();
    machine.handle_event(at(40), check_failure());
    assert_eq!(machine.phase(), Phase::Restarting);
    later.handle_event(at(61), check_failure());
    assert_eq!(later.phase(), Phase::SwitchoverStop);
    assert_eq!(later.advertised_state().failovers, 1);
}

/// Regression test: if only the secondary recovered, the service stayed down for five minutes.
#[test]
fn failing_module_returns_after_a_minute_however_often_the_peer_has_failed() {
    for failure in [check_failure(), Event::AppFailed("exit 1".into())] {
        let mut machine = make_primary_that_fails_back();
        machine.handle_event(at(1), secondary_with_failovers(6));
        let moved_at = (1..400).find(|&second| {
            machine.handle_event(at(second), Event::Tick);
            if machine.phase() != Phase::SwitchoverStop {
                machine.handle_event(at(second), failure.clone());
            }
            if machine.phase() == Phase::Restarting {
                machine.handle_event(at(second), Event::AppStopped);
            }
            machine.phase() == Phase::SwitchoverStop
        });
        // The next attempt on this node would have been at 62 s.
        assert_eq!(moved_at, Some(61));
        assert_eq!(machine.advertised_state().failovers, 1);
        let failback_at = machine.decision_inputs().failback_delayed_until();
        assert_eq!(failback_at, Some(at(1801)));
    }
}

#[test]
fn repeatedly_failing_engine_is_retried_after_a_cooldown() {
    let mut machine = make_primary_machine(QuorumKind::Witness);
    machine.decision_inputs_mut().policy.max_restarts = 0;
    machine.handle_event(at(1), Event::Presence(Presence::Lost));
    machine.handle_event(at(1), Event::EngineDied("killed".into()));
    machine.handle_event(at(1), Event::AppStopped);
    machine.handle_event(at(30), Event::Tick);
    assert_eq!(machine.reason_and_code().1, ReasonCode::Exhausted);
    assert_eq!(machine.next_attempt(), Some(at(31)));
    machine.handle_event(at(31), Event::Tick);
    assert_eq!(machine.phase(), Phase::AwaitingGrant);
    assert!(machine.advertised_state().candidate.willing);
}

#[test]
fn application_is_retried_if_the_peer_never_takes_it_back() {
    let mut machine = make_primary_after_switchover(Policy {
        max_restarts: 0,
        ..Policy::new(QuorumKind::Witness, Profile::LAN)
    });
    machine.handle_event(at(1), Event::AppFailed("exit 1".into()));
    machine.handle_event(at(1), Event::AppStopped);
    assert_eq!(machine.phase(), Phase::Returning);
    machine.handle_event(at(31), Event::Tick);
    assert_eq!(machine.phase(), Phase::Starting);
}

#[test]
fn check_with_stop_action_still_stops_the_module() {
    let mut machine = make_primary_machine(QuorumKind::Witness);
    machine.handle_event(at(1), Event::CheckFailed("sql".into(), OnFailure::Stop));
    machine.handle_event(at(1), Event::AppStopped);
    machine.handle_event(at(1), Event::Quiesced);
    machine.handle_event(at(3600), Event::Tick);
    assert_eq!(machine.phase(), Phase::Stopped);
}

/// Regression test: the module failed back every minute to a node on which a check failed.
#[test]
fn failback_backs_off_and_survives_a_restart_of_either_daemon() {
    let mut machine = make_primary_that_fails_back();
    assert_eq!(run_until_failback(&mut machine.clone()), Some(61));
    let mut restarted = machine.clone();
    machine.handle_event(at(1), secondary_with_failovers(3));
    // The peer's daemon restarts.
    machine.handle_event(at(1), secondary_with_failovers(0));
    assert_eq!(machine.next_attempt(), Some(at(481)));
    assert_eq!(run_until_failback(&mut machine.clone()), Some(481));
    machine.handle_event(at(1), Event::Command(Command::Reset));
    assert_eq!(run_until_failback(&mut machine), Some(61));

    restarted.decision_inputs_mut().peer = None;
    restarted.handle_event(at(1), secondary_with_failovers(3));
    assert_eq!(run_until_failback(&mut restarted), Some(481));
}

/// Regression test: the application was stopped for a failback to a node whose disk had just hung.
#[test]
fn failback_is_postponed_if_the_peer_becomes_suspect_during_its_probe() {
    let mut machine = make_primary_that_fails_back();
    let steps = machine.handle_event(at(61), Event::Tick);
    assert_eq!(collect_actions(&steps), [Action::ProbeSecondary]);
    let suspect = AdvertisedState {
        health: HealthLevel::Suspect,
        ..make_advertised_state(2, &make_in_sync_replicas().1, State::Second)
    };
    machine.handle_event(at(65), Event::Peer(suspect));
    machine.handle_event(at(65), Event::SecondaryProbed);
    assert_eq!(machine.phase(), Phase::Prim);

    machine.handle_event(at(70), secondary_with_failovers(0));
    machine.handle_event(at(121), Event::Tick);
    assert_eq!(machine.phase(), Phase::Prim);
    machine.handle_event(at(121), Event::SecondaryProbed);
    assert_eq!(machine.phase(), Phase::SwitchoverStop);
}
