//! Tests the transitions during the maintenance of a module or a node.

use super::{collect_actions, make_primary_machine, make_secondary_machine};
use crate::NodeId;
use crate::failover::{Accept, Action, Command, Event, Machine, OnFailure, Phase, ReasonCode};
use crate::heartbeat::Presence;
use crate::quorum::QuorumKind;
use std::time::Duration;

fn send(machine: &mut Machine, second: u64, event: Event) -> Vec<Action> {
    collect_actions(&machine.handle_event(Duration::from_secs(second), event))
}

#[test]
fn module_in_maintenance_ignores_failures_and_does_not_move() {
    let mut machine = make_primary_machine(QuorumKind::Witness);
    let policy = &mut machine.decision_inputs_mut().policy;
    (policy.preferred, policy.failback) = (Some(NodeId(2)), true);
    send(&mut machine, 1, Event::Maintenance(true));
    for event in [
        Event::Steady(true),
        Event::AppFailed("exit 1".into()),
        Event::AppMissing,
        Event::CheckFailed("sql".into(), OnFailure::Failover),
        Event::CheckFailed("sql".into(), OnFailure::Stop),
        Event::CheckFailed("sql".into(), OnFailure::Wait),
        Event::SecondaryProbed,
    ] {
        assert_eq!(send(&mut machine, 1000, event), []);
    }
    for command in [Command::Swap, Command::Restart] {
        let actions = send(&mut machine, 1000, Event::Command(command));
        assert_eq!(actions, [Action::Refuse]);
    }
    assert_eq!(machine.phase(), Phase::Prim);
}

#[test]
fn maintenance_ends_the_backoff_and_a_missing_application_is_no_failure() {
    let mut machine = make_primary_machine(QuorumKind::Witness);
    for _ in 0..2 {
        send(&mut machine, 1, Event::AppFailed("exit 1".into()));
        send(&mut machine, 1, Event::AppStopped);
    }
    assert_eq!(machine.phase(), Phase::RestartDelay);
    send(&mut machine, 1, Event::Maintenance(true));
    assert_eq!(machine.phase(), Phase::Prim);
    send(&mut machine, 1, Event::Maintenance(false));
    for _ in 0..10 {
        send(&mut machine, 1, Event::AppMissing);
        let actions = send(&mut machine, 1, Event::AppStopped);
        assert_eq!(actions, [Action::StartApplication]);
        send(&mut machine, 1, Event::AppStarted);
    }
}

#[test]
fn primary_hands_over_when_its_node_enters_maintenance() {
    let mut machine = make_primary_machine(QuorumKind::Witness);
    send(&mut machine, 1, Event::NodeMaintenance(true));
    assert_eq!(machine.phase(), Phase::SwitchoverStop);
    for event in [Event::AppStopped, Event::Quiesced, Event::Consented] {
        send(&mut machine, 1, event);
    }
    assert_eq!(machine.phase(), Phase::Stopped);
    assert_eq!(machine.reason_and_code().1, ReasonCode::NodeMaintenance);
}

#[test]
fn node_in_maintenance_is_neither_started_nor_promoted() {
    let mut machine = make_secondary_machine(QuorumKind::Witness);
    send(&mut machine, 1, Event::NodeMaintenance(true));
    send(&mut machine, 2, Event::Replication(false));
    send(&mut machine, 2, Event::Presence(Presence::Lost));
    for command in [
        Command::Start,
        Command::Promote(None),
        Command::Promote(Some(Accept::Outdated)),
    ] {
        let actions = send(&mut machine, 3, Event::Command(command));
        assert_eq!(
            (actions, machine.phase()),
            (vec![Action::Refuse], Phase::Stopped)
        );
    }
    send(&mut machine, 4, Event::NodeMaintenance(false));
    assert_eq!(machine.reason_and_code().1, ReasonCode::Stopped);
    send(&mut machine, 4, Event::Command(Command::Start));
    assert_ne!(machine.phase(), Phase::Stopped);
}
