use super::*;
use ConditionCode::*;
use serde_json::json;
use strum::VariantArray;

/// The seconds for which a status lasts, the state of all modules, and the node that serves them.
type Period = (u64, ConditionCode, &'static str);

/// Returns the status on `node` of ten mirrors. With `node_unreachable`, the other node is dead.
fn build_status(node: &str, state: ConditionCode, primary: &str) -> ClusterStatus {
    let is_reachable = |name: &str| state != NodeUnreachable || name == primary;
    let member = |name: &str| {
        let role = if name == primary { "PRIM" } else { "SECOND" };
        json!({
            "node": name,
            "reachable": is_reachable(name),
            "state": role,
            "readiness": "ready",
        })
    };
    let module = |number| {
        json!({
            "name": format!("m{number}"),
            "kind": "mirror",
            "nodes": [member("a"), member("b")],
        })
    };
    let status = json!({
        "node": node,
        "nodes": [member("a"), member("b")],
        "modules": Vec::from_iter((0..10).map(module)),
    });
    let mut status: ClusterStatus = serde_json::from_value(status).unwrap();
    let dead = ["a", "b"].into_iter().find(|name| !is_reachable(name));
    status
        .conditions
        .extend(dead.map(|name| Condition::new(NodeUnreachable, "", name, "")));
    for module in status.modules.iter().filter(|_| state != InSync) {
        status.conditions.push(Condition {
            cause_node: dead.unwrap_or_default().to_owned(),
            ..Condition::new(state, &module.name, "", "").with_item(Condition::STATE_ITEM)
        });
    }
    status
}

/// Observes the timeline on both nodes once per second, and returns the time and kind of
/// each incident.
fn list_incidents(timeline: &[Period]) -> Vec<(u64, &'static str)> {
    let (mut trackers, start) = (<[IncidentTracker; 2]>::default(), Instant::now());
    let seconds = timeline
        .iter()
        .flat_map(|period| std::iter::repeat_n(period, period.0 as usize));
    let mut reported = Vec::new();
    for (second, &(_, state, primary)) in (0..).zip(seconds) {
        for (tracker, node) in trackers.iter_mut().zip(["a", "b"]) {
            if state == NodeUnreachable && node != primary {
                *tracker = IncidentTracker::default();
                continue;
            }
            let incidents = tracker.update(
                &build_status(node, state, primary),
                start + Duration::from_secs(second),
            );
            reported.extend(
                incidents
                    .iter()
                    .map(|incident| (second, incident.kind.into())),
            );
        }
    }
    reported
}

#[test]
fn dead_node_causes_one_notification_and_its_return_another() {
    let timeline = [
        (60, InSync, "a"),
        (3, Moving, ""),
        (600, NodeUnreachable, "b"),
        (8, Resyncing, "b"),
        (60, InSync, "b"),
    ];
    assert_eq!(
        list_incidents(&timeline),
        [(73, "moved"), (681, "resolved")]
    );
}

#[test]
fn switchover_is_reported_once_and_quick_restart_is_ignored() {
    let swap = [
        (60, InSync, "a"),
        (1, Moving, ""),
        (2, Resyncing, "b"),
        (60, InSync, "b"),
    ];
    assert_eq!(list_incidents(&swap), [(73, "moved")]);
    assert_eq!(
        list_incidents(&[(60, InSync, "a"), (8, Moving, ""), (60, InSync, "a")]),
        []
    );
}

#[test]
fn outage_and_recovery_on_the_same_node_are_one_incident() {
    let timeline = [
        (20, InSync, "a"),
        (99, GaveUp, ""),
        (50, Resyncing, "a"),
        (50, InSync, "a"),
    ];
    assert_eq!(
        list_incidents(&timeline),
        [(30, "down"), (129, "unprotected"), (179, "resolved")]
    );
}

#[test]
fn retries_are_reported_as_one_outage() {
    let mut timeline = [(30, Exhausted, ""), (25, InSync, "a")].repeat(10);
    timeline.insert(0, (20, InSync, "a"));
    timeline.push((200, InSync, "a"));
    assert_eq!(list_incidents(&timeline), [(30, "down"), (674, "resolved")]);
}

#[test]
fn operator_stop_is_ignored_and_flapping_is_reported() {
    assert_eq!(
        list_incidents(&[(20, FirstStart, ""), (50, InSync, "a"), (99, Stopped, "")]),
        []
    );
    let mut flaps = [(5, ConnectionLost, "a"), (5, Moving, "")].repeat(10);
    flaps.insert(0, (20, InSync, "a"));
    assert_eq!(list_incidents(&flaps)[0], (80, "unprotected"));
}

#[test]
fn every_code_is_notified_as_its_policy_states_unless_it_is_acknowledged() {
    let start = Instant::now();
    for &code in ConditionCode::VARIANTS {
        for acknowledged in [false, true] {
            let (mut tracker, mut status) =
                (IncidentTracker::default(), build_status("a", InSync, "a"));
            status.conditions = vec![Condition {
                acknowledged,
                ..Condition::new(code, "m0", "b", "")
            }];
            let is_notified =
                |delay: &Duration| !tracker.update(&status, start + *delay).is_empty();
            let expected = match code.definition().policy {
                _ if acknowledged => None,
                NotifyPolicy::Never => None,
                NotifyPolicy::Prompt | NotifyPolicy::Transitional => Some(DEBOUNCE),
                NotifyPolicy::Delayed => Some(LONG_DELAY),
            };
            let delays = [Duration::ZERO, DEBOUNCE, MAX_DEBOUNCE, LONG_DELAY];
            assert_eq!(delays.into_iter().find(is_notified), expected, "{code}");
        }
    }
}

#[test]
fn warning_is_notified_again_when_its_acknowledgement_ends() {
    let (mut tracker, mut status) = (IncidentTracker::default(), build_status("a", InSync, "a"));
    let (start, mut kinds) = (Instant::now(), Vec::new());
    let states = [
        Some(false),
        Some(true),
        Some(false),
        Some(false),
        Some(true),
        None,
    ];
    for (step, state) in (0..).zip(states.into_iter().flat_map(|state| [state; 2])) {
        let low = |acknowledged| Condition {
            acknowledged,
            ..Condition::new(SpaceLow, "m0", "b", "")
        };
        status.conditions = Vec::from_iter(state.map(low));
        let incidents = tracker.update(&status, start + DEBOUNCE * step);
        kinds.extend(incidents.iter().map(|incident| <&str>::from(incident.kind)));
    }
    assert_eq!(kinds, ["warning", "warning", "resolved"]);
}

/// Regression test: the surviving node sent an all-clear for the lost connection to a dead node.
#[test]
fn incident_that_another_one_replaces_is_resolved_with_it() {
    let timeline = [
        (20, InSync, "a"),
        (14, ConnectionLost, "a"),
        (66, NodeUnreachable, "b"),
        (60, InSync, "b"),
    ];
    let expected = [
        (30, "unprotected"),
        (44, "moved"),
        (110, "resolved"),
        (110, "resolved"),
    ];
    assert_eq!(list_incidents(&timeline), expected);
}

/// Regression test: a problem that `config apply` ended was never resolved, and one on a node whose
/// module was stopped was resolved too early.
#[test]
fn incident_is_resolved_only_when_it_is_measured_even_after_a_restart() {
    let (start, healthy) = (Instant::now(), build_status("a", InSync, "a"));
    let (mut low, mut stopped) = (healthy.clone(), healthy.clone());
    low.conditions = vec![Condition::new(SpaceLow, "m0", "b", "")];
    stopped.modules[0].nodes[1].state = State::Stop.into();
    let count = |tracker: &mut IncidentTracker, status, first: u64| {
        let update = |second| {
            tracker
                .update(status, start + Duration::from_secs(second))
                .len()
        };
        (first..first + 20).map(update).sum::<usize>()
    };
    let mut tracker = IncidentTracker::default();
    assert_eq!(
        [
            count(&mut tracker, &low, 0),
            count(&mut tracker, &stopped, 20)
        ],
        [1, 0]
    );
    let saved = serde_json::from_value(json!(tracker.open_incidents())).unwrap();
    let mut tracker = IncidentTracker::resume(saved);
    let periods = [(&healthy, 40), (&stopped, 60), (&healthy, 80)];
    assert_eq!(
        periods.map(|(status, first)| count(&mut tracker, status, first)),
        [0, 0, 1]
    );
}
