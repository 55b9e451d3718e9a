//! Manages the engines of a module, one per directory, as a unit.
//!
//! Commands go to all engines, and their status is merged into one view that reflects the worst
//! state. If one engine exits, the others are stopped too, because a module cannot run without one
//! of its directories.

use super::process::{Engine, EngineExit, EnginePaths, ProcessEvent};
use super::spec::EngineSpec;
use fsrepl::node::api::{Confirmed, Directory, EngineView, Request, Resync};
use fsrepl::node::options::WriteOrder;
use fsrepl::report::{DataState, Failure, State};
use parking_lot::Mutex;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::{Duration, Instant};

/// The time that the remaining engines get to exit after one engine has exited.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// A handle to the engines of one module.
#[derive(Clone, Debug)]
pub struct EngineGroup {
    run: PathBuf,
    members: Vec<Engine>,
    stop_requested: Arc<AtomicBool>,
}

/// The last known state of the engines. Each engine's events arrive from a separate thread.
struct GroupState {
    names: Vec<String>,
    members: Vec<Engine>,
    views: Vec<Option<EngineView>>,
    exits: Vec<(usize, EngineExit)>,
    /// True if all engines were requested to stop. The group then does not kill the remaining
    /// engines after `EXIT_TIMEOUT`.
    stop_requested: Arc<AtomicBool>,
    /// The version of the merged view, which is independent of the engines' own versions.
    version: u64,
}

impl GroupState {
    fn new(names: Vec<String>) -> GroupState {
        let views = vec![None; names.len()];
        GroupState {
            names,
            members: Vec::new(),
            views,
            exits: Vec::new(),
            stop_requested: Arc::default(),
            version: 0,
        }
    }

    /// Records an event from the engine at `index`. Returns the event to report to the daemon, if
    /// any.
    fn handle_event(&mut self, index: usize, event: ProcessEvent) -> Option<ProcessEvent> {
        match event {
            ProcessEvent::Status(view) => {
                self.views[index] = Some(*view);
                self.build_merged_view()
                    .filter(|_| self.exits.is_empty())
                    .map(|view| ProcessEvent::Status(Box::new(view)))
            }
            ProcessEvent::Exited(exits) => {
                self.exits.push((index, exits));
                if self.exits.len() == self.names.len() {
                    let all: Vec<EngineExit> =
                        self.exits.iter().map(|(_, exits)| exits.clone()).collect();
                    return Some(ProcessEvent::Exited(self::merge_exits(&all)));
                }
                self.stop_remaining_engines();
                None
            }
        }
    }

    /// Returns the merged view, or `None` until every engine has reported.
    fn build_merged_view(&mut self) -> Option<EngineView> {
        let all: Vec<EngineView> = self.views.iter().cloned().collect::<Option<_>>()?;
        self.version += 1;
        let merged_view = merge_views(&all, &self.names)?;
        Some(EngineView {
            version: self.version,
            ..merged_view
        })
    }

    /// Stops the other engines if one has already exited, which can happen while the group is still
    /// being assembled.
    fn stop_remaining_if_any_exited(&self) {
        if !self.exits.is_empty() {
            self.stop_remaining_engines();
        }
    }

    /// Stops the remaining engines after one has exited. They are terminated cleanly if it shut
    /// down cleanly. Otherwise they are killed, because an application that is still running would
    /// block their shutdown.
    fn stop_remaining_engines(&self) {
        let others: Vec<Engine> = self
            .members
            .iter()
            .filter(|member| !member.has_exited())
            .cloned()
            .collect();
        match self.exits.as_slice() {
            exits
                if !exits
                    .iter()
                    .all(|(_, exits)| matches!(exits, EngineExit::Clean)) =>
            {
                others.iter().for_each(Engine::kill)
            }
            [_] if !self.stop_requested.load(SeqCst) => {
                others.iter().for_each(Engine::terminate);
                let watchdog = std::thread::Builder::new()
                    .name("engine-end".into())
                    .spawn(move || kill_after_timeout(&others));
                if let Err(err) = watchdog {
                    tracing::warn!(%err, "failed to start the watchdog thread; engines that do \
                         not exit will not be killed");
                }
            }
            // The engines are already shutting down and may have changes in flight.
            _ => {}
        }
    }
}

fn kill_after_timeout(others: &[Engine]) {
    let deadline = Instant::now() + EXIT_TIMEOUT;
    for other in others {
        if !other.wait_for_exit(deadline.saturating_duration_since(Instant::now())) {
            tracing::warn!(
                engine = other.name(),
                "the engine did not exit with the rest of its module; killing it"
            );
            other.kill();
        }
    }
}

/// Returns the event callback for the engine at `index`.
fn build_event_handler(
    group_state: &Arc<Mutex<GroupState>>,
    index: usize,
    on_event: &Arc<dyn Fn(ProcessEvent) + Send + Sync>,
) -> impl Fn(ProcessEvent) + Send + use<> {
    let (group_state, on_event) = (group_state.clone(), on_event.clone());
    move |event| {
        // Deliver events under the lock to preserve their order.
        let mut group_state = group_state.lock();
        if let Some(merged) = group_state.handle_event(index, event) {
            on_event(merged);
        }
    }
}

impl EngineGroup {
    /// Starts one engine for each of `specs`. `names` are the names of their directories.
    /// `on_event` receives the merged events.
    pub fn start(
        paths: &EnginePaths,
        specs: &[EngineSpec],
        names: Vec<String>,
        on_event: impl Fn(ProcessEvent) + Send + Sync + 'static,
    ) -> Result<EngineGroup, Failure> {
        let on_event: Arc<dyn Fn(ProcessEvent) + Send + Sync> = Arc::new(on_event);
        let group_state = Arc::new(Mutex::new(GroupState::new(names)));
        let mut members: Vec<Engine> = Vec::new();
        let memory = WriteOrder::create_memory(specs.len())
            .map_err(|err| super::process::build_start_error(&specs[0].module, err))?;
        for (index, spec) in specs.iter().enumerate() {
            match Engine::start(
                paths,
                spec,
                &memory,
                build_event_handler(&group_state, index, &on_event),
            ) {
                Ok(engine) => {
                    group_state.lock().members.push(engine.clone());
                    members.push(engine);
                }
                Err(failure) => {
                    for member in &members {
                        member.kill();
                        member.wait_for_exit(EXIT_TIMEOUT);
                    }
                    return Err(failure);
                }
            }
        }
        let group_state = group_state.lock();
        group_state.stop_remaining_if_any_exited();
        Ok(EngineGroup {
            run: paths.run.clone(),
            members,
            stop_requested: group_state.stop_requested.clone(),
        })
    }

    /// Reattaches to the engines that an earlier daemon started. If any of them is no longer
    /// running, kills the rest and returns `None`.
    pub fn reattach(
        paths: &EnginePaths,
        engines: &[String],
        names: Vec<String>,
        on_event: impl Fn(ProcessEvent) + Send + Sync + 'static,
    ) -> Option<(EngineGroup, EngineView)> {
        let on_event: Arc<dyn Fn(ProcessEvent) + Send + Sync> = Arc::new(on_event);
        let group_state = Arc::new(Mutex::new(GroupState::new(names)));
        let mut found = Vec::new();
        for (index, engine) in engines.iter().enumerate() {
            found.extend(
                Engine::reattach(
                    paths,
                    engine,
                    build_event_handler(&group_state, index, &on_event),
                )
                .map(|found| (index, found)),
            );
        }
        let members: Vec<Engine> = found
            .iter()
            .map(|(_, (engine, _))| engine.clone())
            .collect();
        if members.len() < engines.len() {
            for engine in &members {
                tracing::warn!(
                    engine = engine.name(),
                    "another engine of the module has exited; killing this one"
                );
                engine.kill();
                engine.wait_for_exit(EXIT_TIMEOUT);
            }
            return None;
        }
        let mut group_state = group_state.lock();
        group_state.members.clone_from(&members);
        for (index, (_, view)) in found {
            group_state.views[index].get_or_insert(view);
        }
        group_state.stop_remaining_if_any_exited();
        let view = group_state.build_merged_view()?;
        Some((
            EngineGroup {
                run: paths.run.clone(),
                members,
                stop_requested: group_state.stop_requested.clone(),
            },
            view,
        ))
    }

    /// Returns the process IDs of the engines.
    pub fn pids(&self) -> Vec<u32> {
        self.members.iter().map(Engine::pid).collect()
    }

    /// Returns true if all engines have exited.
    pub fn has_exited(&self) -> bool {
        self.members.iter().all(Engine::has_exited)
    }

    /// Sends the request to every engine, even if some fail. Returns the first failure.
    pub fn send_to_all_engines(&self, request: &Request) -> Result<(), Failure> {
        let responses: Vec<_> = self
            .members
            .iter()
            .map(|member| super::call_engine::<Confirmed>(&self.run, member.name(), request))
            .collect();
        responses
            .into_iter()
            .try_for_each(|response| response.map(drop))
    }

    /// Requests a clean shutdown of all engines.
    pub fn terminate(&self) {
        self.stop_requested.store(true, SeqCst);
        self.members.iter().for_each(Engine::terminate);
    }

    /// Kills all engines.
    pub fn kill(&self) {
        self.members.iter().for_each(Engine::kill);
    }

    /// Waits up to `timeout` for all engines to exit after `terminate`, and kills the rest. Returns
    /// true if all exited in time.
    ///
    /// This does not send a second SIGTERM, which would make a primary cut off the processes that
    /// still use its directory.
    pub fn wait_or_kill(&self, timeout: Duration) -> bool {
        let deadline = Instant::now() + timeout;
        // All engines share one deadline.
        let late = |member: &&Engine| {
            !member.wait_for_exit(deadline.saturating_duration_since(Instant::now()))
        };
        let late: Vec<&Engine> = self.members.iter().filter(late).collect();
        late.iter().for_each(|member| member.kill_and_wait());
        late.is_empty()
    }
}

/// The reason code of a secondary whose session ended because the primary shut down cleanly.
const PRIMARY_LEFT: &str = "primary_left";

/// Merges the views of all engines, which are in directory order. `names` are the directory names.
/// Returns `None` if `views` is empty.
pub fn merge_views(views: &[EngineView], names: &[String]) -> Option<EngineView> {
    let [first, others @ ..] = views else {
        return None;
    };
    if others.is_empty() {
        return Some(EngineView {
            identities: vec![first.identity.clone()],
            ..first.clone()
        });
    }
    let index = select_representative_engine(views);
    let representative = &views[index];
    let suspension = views
        .iter()
        .filter_map(|view| view.suspension.clone())
        .max_by(|a, b| a.seconds.total_cmp(&b.seconds));
    Some(EngineView {
        version: first.version,
        pid: first.pid,
        program_version: first.program_version.clone(),
        role: first.role.clone(),
        state: representative.state,
        data: views
            .iter()
            .map(|view| view.data)
            .max_by_key(|data| rank_data_state(*data))
            .unwrap_or(first.data),
        reason: format_merged_reason(views, names, index),
        reason_code: representative.reason_code.clone(),
        cause: representative.cause,
        since: representative.since.clone(),
        serving: views.iter().all(|view| view.serving),
        session: views.iter().all(|view| view.session),
        // If any engine has fallen back to plain sockets, report that one.
        transport: views
            .iter()
            .filter_map(|view| view.transport.clone())
            .max_by_key(|transport| transport.fallback_reason.is_some()),
        in_sync: views.iter().all(|view| view.in_sync),
        is_retired: views.iter().any(|view| view.is_retired),
        suspension,
        congestion: views.iter().find_map(|view| view.congestion),
        unrepaired_differences: views.iter().map(|view| view.unrepaired_differences).sum(),
        flush_failed: views.iter().any(|view| view.flush_failed),
        verifying: views.iter().any(|view| view.verifying),
        resync_blocked: views.iter().find_map(|view| view.resync_blocked.clone()),
        resync: Resync::combine(views.iter().map(|view| &view.resync)),
        notices: views.iter().flat_map(|view| view.notices.clone()).collect(),
        kept: views.iter().flat_map(|view| view.kept.clone()).collect(),
        identity: first.identity.clone(),
        identities: views.iter().map(|view| view.identity.clone()).collect(),
        directories: views
            .iter()
            .zip(names)
            .map(|(view, name)| build_directory_status(view, name))
            .collect(),
    })
}

/// Returns the index of the engine whose state represents the module.
///
/// An engine that must stop or has refused its primary comes first, then one that is waiting, then
/// one that is degraded. An engine that is waiting because its primary shut down cleanly comes
/// last, unless all engines report that shutdown.
fn select_representative_engine(views: &[EngineView]) -> usize {
    let all_left = views.iter().all(|view| view.reason_code == PRIMARY_LEFT);
    let weight = |view: &EngineView| {
        let state = match view.state {
            State::Prim | State::Second => 1,
            State::Alone => 2,
            State::Wait if view.reason_code == PRIMARY_LEFT && !all_left => 0,
            State::Wait => 3,
        };
        (
            view.exit_cause().is_some() || view.has_refused_primary(),
            state,
            view.suspension.is_some(),
        )
    };
    // `max_by_key` returns the last maximum, so reverse the order to prefer the first.
    (0..views.len())
        .rev()
        .max_by_key(|&index| weight(&views[index]))
        .unwrap_or(0)
}

/// Returns the reason of the engine at `index`, with its directory name if the engines' states
/// differ.
fn format_merged_reason(views: &[EngineView], names: &[String], index: usize) -> String {
    let representative = &views[index];
    if views.iter().all(|view| {
        view.reason_code == representative.reason_code && view.state == representative.state
    }) {
        return representative.reason.clone();
    }
    format!(
        "{} (directory {})",
        representative.reason,
        names.get(index).map_or("?", String::as_str)
    )
}

fn rank_data_state(data: DataState) -> u8 {
    match data {
        DataState::Uptodate => 0,
        DataState::Outdated => 1,
        DataState::Inconsistent => 2,
    }
}

fn build_directory_status(view: &EngineView, name: &str) -> Directory {
    Directory {
        name: name.to_owned(),
        state: view.state,
        data: view.data,
        reason: view.reason.clone(),
        reason_code: view.reason_code.clone(),
        in_sync: view.in_sync,
        generation: view.identity.as_ref().map(|identity| identity.current),
        resync: view.resync.clone(),
    }
}

/// Returns the combined exit status of a module's engines: the first failure, if there is one.
pub fn merge_exits(all: &[EngineExit]) -> EngineExit {
    all.iter()
        .find(|ended| **ended != EngineExit::Clean)
        .cloned()
        .unwrap_or(EngineExit::Clean)
}

#[cfg(test)]
mod tests {
    use super::*;
    use fsrepl::node::api::Suspension;
    use fsrepl::report::{Cause, DataState, State};

    fn status_event(state: State) -> ProcessEvent {
        let view = serde_json::json!({
            "version": 3, "pid": 9, "role": "primary", "state": state, "data": DataState::Uptodate, "reason": "", "reason_code": "",
            "serving": true, "session": true, "in_sync": state == State::Prim, "holding": null, "identity": null,
        });
        ProcessEvent::Status(Box::new(serde_json::from_value(view).unwrap()))
    }

    fn new_two_engine_group_state() -> GroupState {
        GroupState::new(vec!["data".into(), "wal".into()])
    }

    #[test]
    fn no_view_until_all_engines_report() {
        let mut group_state = new_two_engine_group_state();
        assert!(
            group_state
                .handle_event(1, status_event(State::Prim))
                .is_none()
        );
        let Some(ProcessEvent::Status(first)) =
            group_state.handle_event(0, status_event(State::Prim))
        else {
            panic!("expected an event")
        };
        assert!(first.in_sync && first.identities.len() == 2 && first.directories.len() == 2);
        let Some(ProcessEvent::Status(second)) =
            group_state.handle_event(1, status_event(State::Alone))
        else {
            panic!("expected an event")
        };
        assert!(!second.in_sync && second.version > first.version);
    }

    #[test]
    fn exit_is_reported_once_after_all_engines_exit() {
        let mut group_state = new_two_engine_group_state();
        group_state.handle_event(0, status_event(State::Prim));
        group_state.handle_event(1, status_event(State::Prim));
        assert!(
            group_state
                .handle_event(
                    1,
                    ProcessEvent::Exited(EngineExit::Failed(Cause::Failed, "killed".into()))
                )
                .is_none()
        );
        assert!(
            group_state
                .handle_event(0, status_event(State::Alone))
                .is_none(),
            "no view may be reported after one engine has exited"
        );
        let Some(ProcessEvent::Exited(ended)) =
            group_state.handle_event(0, ProcessEvent::Exited(EngineExit::Clean))
        else {
            panic!("expected an event")
        };
        assert_eq!(ended, EngineExit::Failed(Cause::Failed, "killed".into()));
    }

    fn sample_directory_names() -> Vec<String> {
        vec!["data".into(), "wal".into()]
    }

    fn build_view(role: &str, state: State, code: &str) -> EngineView {
        let mirrored = matches!(state, State::Prim | State::Second);
        EngineView {
            version: 7,
            pid: 1,
            role: role.into(),
            state,
            data: DataState::Uptodate,
            reason: code.replace('_', " "),
            reason_code: code.into(),
            serving: role == "primary",
            session: mirrored,
            in_sync: mirrored,
            ..EngineView::default()
        }
    }

    fn in_sync_primary_view() -> EngineView {
        build_view("primary", State::Prim, "in_sync")
    }

    fn degraded_primary_view() -> EngineView {
        build_view("primary", State::Alone, "peer_silent")
    }

    fn in_sync_secondary_view() -> EngineView {
        build_view("secondary", State::Second, "in_sync")
    }

    fn merge_two_views(one: EngineView, other: EngineView) -> EngineView {
        merge_views(&[one, other], &sample_directory_names()).unwrap()
    }

    /// Asserts that the merged view satisfies `predicate` for both orders of the engines.
    fn assert_in_both_orders(
        one: EngineView,
        other: EngineView,
        predicate: impl Fn(&EngineView) -> bool,
    ) {
        assert!(
            predicate(&merge_two_views(one.clone(), other.clone())),
            "{:?}",
            merge_two_views(one.clone(), other.clone())
        );
        assert!(
            predicate(&merge_two_views(other.clone(), one.clone())),
            "{:?}",
            merge_two_views(other, one)
        );
    }

    #[test]
    fn no_engines_yield_no_view() {
        assert_eq!(merge_views(&[], &[]), None);
    }

    #[test]
    fn single_engine_view_is_passed_through() {
        let one = in_sync_primary_view();
        let merged =
            merge_views(std::slice::from_ref(&one), &sample_directory_names()[..1]).unwrap();
        assert_eq!(
            merged,
            EngineView {
                identities: vec![None],
                ..one
            }
        );
    }

    #[test]
    fn group_is_in_sync_if_all_are() {
        let merged = merge_two_views(in_sync_primary_view(), in_sync_primary_view());
        assert!(
            merged.in_sync
                && merged.session
                && merged.serving
                && merged.state == State::Prim
                && merged.reason == "in sync"
        );
        assert!(merge_two_views(in_sync_secondary_view(), in_sync_secondary_view()).in_sync);
    }

    #[test]
    fn group_is_degraded_if_any_is() {
        assert_in_both_orders(in_sync_primary_view(), degraded_primary_view(), |merged| {
            merged.state == State::Alone && !merged.in_sync && !merged.session
        });
        assert_eq!(
            merge_two_views(in_sync_primary_view(), degraded_primary_view()).reason,
            "peer silent (directory wal)"
        );
    }

    #[test]
    fn group_is_suspended_if_any_is() {
        let holding = EngineView {
            suspension: Some(Suspension {
                seconds: 1.0,
                reason: "silent".into(),
            }),
            in_sync: false,
            ..in_sync_primary_view()
        };
        assert_in_both_orders(in_sync_primary_view(), holding.clone(), |merged| {
            merged.suspension.is_some() && merged.state == State::Prim && !merged.in_sync
        });
        // One engine has continued degraded while the other is still suspended. The module must be
        // reported as suspended.
        assert_in_both_orders(degraded_primary_view(), holding, |merged| {
            merged.suspension.is_some()
        });
    }

    #[test]
    fn group_has_no_session_if_any_lacks_one() {
        let cut = build_view("secondary", State::Wait, "peer_silent");
        assert_in_both_orders(in_sync_secondary_view(), cut, |merged| {
            merged.state == State::Wait
                && !merged.session
                && !merged.in_sync
                && merged.reason_code == "peer_silent"
        });
    }

    #[test]
    fn primary_shutdown_is_reported_only_if_all_engines_report_it() {
        let left = build_view("secondary", State::Wait, PRIMARY_LEFT);
        assert_in_both_orders(left.clone(), in_sync_secondary_view(), |merged| {
            merged.reason_code != PRIMARY_LEFT && !merged.session
        });
        assert_in_both_orders(
            left.clone(),
            build_view("secondary", State::Wait, "peer_silent"),
            |merged| merged.reason_code == "peer_silent",
        );
        assert_eq!(
            merge_two_views(left.clone(), left).reason_code,
            PRIMARY_LEFT
        );
    }

    #[test]
    fn group_serves_only_if_all_serve() {
        assert_in_both_orders(
            in_sync_primary_view(),
            EngineView {
                serving: false,
                ..degraded_primary_view()
            },
            |merged| !merged.serving,
        );
    }

    #[test]
    fn group_is_superseded_if_any_is() {
        let refused = EngineView {
            cause: Some(Cause::Superseded),
            ..build_view("primary", State::Wait, "failed")
        };
        let ends = |view: &EngineView| view.exit_cause() == Some(Cause::Superseded);
        assert_in_both_orders(degraded_primary_view(), refused.clone(), ends);
        assert_in_both_orders(
            EngineView {
                suspension: Some(Suspension {
                    seconds: 9.0,
                    reason: String::new(),
                }),
                ..in_sync_primary_view()
            },
            refused,
            ends,
        );
    }

    #[test]
    fn group_refuses_primary_if_any_does() {
        let refused = EngineView {
            cause: Some(Cause::PrimaryRefused),
            ..build_view("secondary", State::Wait, "newer")
        };
        assert_in_both_orders(
            in_sync_secondary_view(),
            refused.clone(),
            EngineView::has_refused_primary,
        );
        assert_in_both_orders(
            build_view("secondary", State::Wait, "peer_silent"),
            refused,
            EngineView::has_refused_primary,
        );
    }

    #[test]
    fn group_is_retired_if_any_engine_is() {
        assert_in_both_orders(
            in_sync_primary_view(),
            EngineView {
                is_retired: true,
                ..in_sync_primary_view()
            },
            |merged| merged.is_retired,
        );
    }

    #[test]
    fn worst_data_state_wins() {
        assert_in_both_orders(
            in_sync_secondary_view(),
            EngineView {
                data: DataState::Inconsistent,
                ..in_sync_secondary_view()
            },
            |merged| merged.data == DataState::Inconsistent,
        );
        assert_in_both_orders(
            EngineView {
                data: DataState::Outdated,
                ..in_sync_secondary_view()
            },
            EngineView {
                data: DataState::Inconsistent,
                ..in_sync_secondary_view()
            },
            |merged| merged.data == DataState::Inconsistent,
        );
    }

    #[test]
    fn first_failure_is_reported_for_module() {
        let failed = |reason: &str| EngineExit::Failed(Cause::Failed, reason.into());
        assert_eq!(
            merge_exits(&[EngineExit::Clean, EngineExit::Clean]),
            EngineExit::Clean
        );
        assert_eq!(
            merge_exits(&[EngineExit::Clean, failed("x"), failed("y")]),
            failed("x")
        );
    }
}
