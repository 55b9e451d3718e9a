//! Tests that a primary does not serve again by itself after an unmount.

use super::{collect_actions, make_primary_machine};
use crate::failover::{Action, Event, Phase};
use crate::heartbeat::Presence;
use crate::quorum::QuorumKind;
use std::time::Duration;

#[test]
fn no_two_events_restart_an_unmounted_primary() {
    use Phase::{
        Alone, Fencing, Prim, RestartDelay, Restarting, Returning, Starting, SwitchoverDrain,
        SwitchoverStop,
    };
    let events = [
        Event::AppStarted,
        Event::AppStopped,
        Event::AppFailed("exit 1".into()),
        Event::Degraded,
        Event::EngineDied("killed".into()),
        Event::InSync,
        Event::Maintenance(true),
        Event::Presence(Presence::Lost),
        Event::Quiesced,
        Event::SuspendTimeout,
    ];
    for phase in [
        Starting,
        Alone,
        Prim,
        Restarting,
        RestartDelay,
        Returning,
        SwitchoverStop,
        SwitchoverDrain,
        Fencing,
    ] {
        for first in &events {
            for second in &events {
                let mut machine = make_primary_machine(QuorumKind::Witness);
                machine.decision_inputs_mut().phase = phase;
                let mut steps = Vec::new();
                for event in [&Event::Unmounted("/data".into()), first, second] {
                    steps.extend(machine.handle_event(Duration::from_millis(100), event.clone()));
                }
                for hour in 1..=5 {
                    steps.extend(
                        machine.handle_event(Duration::from_secs(hour * 3600), Event::AppStopped),
                    );
                }
                let has_restarted = collect_actions(&steps).iter().any(|action| {
                    matches!(action, Action::StartApplication | Action::RequestPromotion)
                });
                assert!(!has_restarted, "{phase:?}, {first:?}, {second:?}");
            }
        }
    }
}
