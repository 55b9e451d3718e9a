//! Tests that a stop is final.

use super::{collect_actions, make_primary_machine};
use crate::failover::{Action, Command, Event, Machine, Phase};
use crate::heartbeat::Presence;
use crate::node_health::{Component, ComponentHealth};
use crate::quorum::QuorumKind;
use std::time::Duration;

/// Sends `events`, and then only lets the application exit and the timers expire.
fn assert_stops(mut machine: Machine, events: [&Event; 3]) {
    let case = format!("{:?}, {events:?}", machine.phase());
    let mut steps = Vec::new();
    for event in events {
        steps.extend(machine.handle_event(Duration::from_millis(100), event.clone()));
    }
    for hour in 1..=5 {
        steps.extend(machine.handle_event(Duration::from_secs(hour * 3600), Event::AppStopped));
    }
    let has_started = collect_actions(&steps).contains(&Action::StartApplication);
    assert!(machine.phase() == Phase::Stopped && !has_started, "{case}");
}

#[test]
fn no_two_events_undo_a_stop_in_any_phase() {
    let stops = [
        Event::Command(Command::Stop),
        Event::Command(Command::StopAll),
        Event::NodeMaintenance(true),
    ];
    let events = [
        Event::AppStopped,
        Event::AppFailed("exit 1".into()),
        Event::Command(Command::Promote(None)),
        Event::Command(Command::Restart),
        Event::Consented,
        Event::Degraded,
        Event::EngineDied("killed".into()),
        Event::EngineUp,
        Event::Granted,
        Event::Health(Component::Disk, ComponentHealth::Failed("hung".into())),
        Event::Maintenance(true),
        Event::Presence(Presence::Lost),
        Event::Quiesced,
        Event::Refused("newer data".into()),
        Event::Replaced("replaced".into()),
        Event::SuspendTimeout,
        Event::Unmounted("/data".into()),
    ];
    for phase in Phase::ALL {
        let mut machine = make_primary_machine(QuorumKind::Witness);
        machine.decision_inputs_mut().phase = phase;
        for stop in &stops {
            for first in &events {
                for second in &events {
                    assert_stops(machine.clone(), [stop, first, second]);
                }
            }
        }
    }
}
