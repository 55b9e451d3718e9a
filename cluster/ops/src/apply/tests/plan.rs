use super::*;
use Activation::{ClusterRestart, DaemonRestart, ModuleRestart, Switchover, WhileStopped};
use cluster_api::apply::{AddedStorage, RemovedStorage, StorageSpace};

/// Returns a survey of `db` on the primary `a` and the secondary `b`, with one change on both.
fn survey_mirror(
    module: Option<&str>,
    activation: Activation,
    coordination: Coordination,
) -> Survey {
    let nodes = vec!["a".to_owned(), "b".to_owned()];
    let report = |(node, state): (&str, State)| {
        let db = ModuleReport {
            kind: ModuleKind::Mirror.into(),
            nodes: nodes.clone(),
            state: state.into(),
            is_ready: true,
            ..ModuleReport::default()
        };
        NodeReport {
            node: node.into(),
            modules: [("db".into(), db)].into(),
            ..NodeReport::default()
        }
    };
    let preview = NodePreview {
        modules: [("db".into(), nodes.clone())].into(),
        changes: vec![PreviewedChange {
            module: module.map(str::to_owned),
            key: "key".into(),
            change: ChangeKind::Changed.into(),
            activation: activation.into(),
            coordination: coordination.into(),
        }],
        ..NodePreview::default()
    };
    Survey {
        reports: [("b", State::Second), ("a", State::Prim)]
            .map(report)
            .into(),
        previews: ["b", "a"].map(|node| (node.into(), preview.clone())).into(),
        absent: Vec::new(),
    }
}

fn survey_module_change(activation: Activation) -> Survey {
    survey_mirror(Some("db"), activation, Coordination::Independent)
}

fn db(survey: &mut Survey, index: usize) -> &mut ModuleReport {
    survey.reports[index].modules.get_mut("db").unwrap()
}

fn remove_secondary(survey: &mut Survey) {
    survey.reports.remove(0);
    survey.previews.remove(0);
    survey.absent.push("b".into());
}

/// Returns the steps other than those that every plan has.
fn list_steps(survey: &Survey, purpose: &Purpose) -> Vec<String> {
    let plan = build_plan(survey, purpose).unwrap();
    let steps = plan.steps.iter().filter(|step| {
        !matches!(
            step,
            Step::Install { .. } | Step::Reload { .. } | Step::Confirm
        )
    });
    steps
        .map(|step| step.to_string().replace(" (applications keep running)", ""))
        .collect()
}

#[test]
fn daemons_restart_one_at_a_time_without_confirmation() {
    let survey = survey_module_change(DaemonRestart);
    let steps = list_steps(&survey, &Purpose::Change);
    assert_eq!(
        steps,
        ["restart the daemon on b", "restart the daemon on a"]
    );
    assert!(
        build_plan(&survey, &Purpose::Change)
            .unwrap()
            .describe_need_for_confirmation()
            .is_none()
    );
}

#[test]
fn engine_setting_costs_one_switchover_and_resumes_without_another() {
    let mut survey = survey_module_change(Switchover);
    let (on_b, on_a) = (
        ["stop db on b", "start db on b"],
        ["stop db on a", "start db on a"],
    );
    let expected = [&on_b[..], &["move db from a to b"], &on_a].concat();
    assert_eq!(list_steps(&survey, &Purpose::Change), expected);

    survey.previews[0].1.changes.clear();
    assert_eq!(list_steps(&survey, &Purpose::Change), expected[2..]);
    db(&mut survey, 0).state = State::Prim.into();
    db(&mut survey, 1).state = State::Second.into();
    assert_eq!(list_steps(&survey, &Purpose::Change), on_a);
    assert!(
        build_plan(&survey, &Purpose::Change)
            .unwrap()
            .describe_need_for_confirmation()
            .is_none()
    );
}

#[test]
fn module_restarts_in_place_if_a_switchover_is_impossible_or_would_be_undone() {
    let in_place = ["stop db on a, b", "start db on a, b"];
    assert_eq!(
        list_steps(&survey_module_change(ModuleRestart), &Purpose::Change),
        in_place
    );
    let mut survey = survey_module_change(Switchover);
    db(&mut survey, 1).fails_back_here = true;
    assert_eq!(list_steps(&survey, &Purpose::Change), in_place);
    let mut survey = survey_module_change(Switchover);
    db(&mut survey, 0).is_ready = false;
    assert_eq!(list_steps(&survey, &Purpose::Change), in_place);
}

#[test]
fn primary_restarts_without_its_peer_only_if_it_already_runs_alone() {
    let mut survey = survey_module_change(ModuleRestart);
    remove_secondary(&mut survey);
    let result = build_plan(&survey, &Purpose::Change);
    assert!(matches!(result, Err(PlanError::PeerAbsent { .. })));
    db(&mut survey, 0).state = State::Alone.into();
    assert_eq!(
        list_steps(&survey, &Purpose::Change),
        ["stop db on a", "start db on a"]
    );
}

#[test]
fn arbiter_changes_only_in_a_healthy_cluster_and_with_pinned_leases() {
    let mut survey = survey_mirror(None, DaemonRestart, Coordination::Arbitration);
    let (pin, unpin) = ("suspend automatic failover", "resume automatic failover");
    let steps = list_steps(&survey, &Purpose::Change);
    assert_eq!(steps, [pin, "restart the daemon on b, a", unpin]);

    db(&mut survey, 0).is_ready = false;
    let result = build_plan(&survey, &Purpose::Change);
    assert!(matches!(result, Err(PlanError::NotInSync { .. })));
    remove_secondary(&mut survey);
    let result = build_plan(&survey, &Purpose::Change);
    assert!(matches!(result, Err(PlanError::NodeAbsent { .. })));
    let steps = list_steps(&survey, &Purpose::Rollback);
    assert_eq!(steps, [pin, "restart the daemon on a", unpin]);
}

#[test]
fn modules_are_stopped_while_the_cluster_restarts() {
    let survey = survey_mirror(None, ClusterRestart, Coordination::Arbitration);
    let expected = [
        "stop db on a, b",
        "restart the daemon on b, a",
        "start db on a, b",
    ];
    assert_eq!(list_steps(&survey, &Purpose::Change)[1..4], expected);
}

#[test]
fn stopped_module_needs_only_a_reload() {
    let mut survey = survey_module_change(WhileStopped);
    let result = build_plan(&survey, &Purpose::Change);
    assert!(matches!(result, Err(PlanError::NotStopped { .. })));
    (0..2).for_each(|index| db(&mut survey, index).state = State::Stop.into());
    assert_eq!(list_steps(&survey, &Purpose::Change), [""; 0]);
}

#[test]
fn rollback_starts_a_module_that_the_failed_run_has_stopped() {
    let mut survey = survey_module_change(ModuleRestart);
    for index in 0..2 {
        db(&mut survey, index).state = State::Stop.into();
        survey.reports[index].held.insert("db".into());
        survey.previews[index].1.changes.clear();
    }
    assert!(list_steps(&survey, &Purpose::Rollback)[1].starts_with("start db"));
}

#[test]
fn replacing_changes_of_another_node_needs_confirmation() {
    let mut survey = survey_module_change(DaemonRestart);
    survey.previews[0].1.has_local_edits = true;
    assert_eq!(
        build_plan(&survey, &Purpose::Change).unwrap().overwritten,
        ["b"]
    );
    survey.previews[0].1.has_local_edits = false;
    survey.reports[0].history = cluster_api::apply::History::merge([], uuid::Uuid::max());
    assert_eq!(
        build_plan(&survey, &Purpose::Change).unwrap().overwritten,
        ["b"]
    );
}

#[test]
fn plan_names_the_modules_that_depend_on_a_restarted_one() {
    let mut survey = survey_module_change(Switchover);
    let mut web = db(&mut survey, 1).clone();
    web.depends_on.push("db".into());
    survey.reports[1].modules.insert("web".into(), web);
    survey.previews[1]
        .1
        .modules
        .insert("web".into(), vec!["a".into()]);
    let interruptions = build_plan(&survey, &Purpose::Change).unwrap().interruptions;
    let kinds: Vec<_> = interruptions
        .iter()
        .map(|one| (&*one.module, one.kind))
        .collect();
    assert_eq!(
        kinds,
        [
            ("db", InterruptionKind::Restart),
            ("web", InterruptionKind::Dependency)
        ]
    );
}

#[test]
fn nothing_in_maintenance_is_restarted() {
    let mut survey = survey_module_change(Switchover);
    db(&mut survey, 1).is_in_maintenance = true;
    let module = "db".into();
    let refused = build_plan(&survey, &Purpose::Change);
    assert_eq!(refused, Err(PlanError::ModuleInMaintenance { module }));

    let mut survey = survey_module_change(DaemonRestart);
    db(&mut survey, 1).is_in_maintenance = true;
    assert!(build_plan(&survey, &Purpose::Change).is_ok());

    let mut survey = survey_module_change(Switchover);
    survey.reports[0].is_in_maintenance = true;
    let refused = build_plan(&survey, &Purpose::Change);
    assert!(matches!(refused, Err(PlanError::NodeInMaintenance { .. })));
    db(&mut survey, 0).state = State::Stop.into();
    db(&mut survey, 1).state = State::Alone.into();
    let steps = list_steps(&survey, &Purpose::Change);
    assert_eq!(steps, ["stop db on a", "start db on a"]);
}

/// Regression test: the repeated command reported success, and left the mirror unprotected.
#[test]
fn repeated_move_starts_the_new_secondary() {
    let mut survey = survey_module_change(Switchover);
    for (_, preview) in &mut survey.previews {
        preview.changes.clear();
        preview.is_installed = true;
    }
    db(&mut survey, 0).state = State::Stop.into();
    db(&mut survey, 1).state = State::Alone.into();
    let purpose = Purpose::Relocate("db".into());
    assert_eq!(list_steps(&survey, &purpose), ["start db on b"]);
    assert!(build_plan(&survey, &purpose).unwrap().has_changes());
    assert!(!build_plan(&survey, &Purpose::Change).unwrap().has_changes());
}

/// Regression test: a move also applied edits that are safe only while the module is stopped.
#[test]
fn move_exempts_only_the_nodes_from_the_need_to_stop() {
    let (mut survey, purpose) = (
        survey_module_change(WhileStopped),
        Purpose::Relocate("db".into()),
    );
    let result = build_plan(&survey, &purpose);
    assert!(matches!(result, Err(PlanError::NotStopped { .. })));
    for (_, preview) in &mut survey.previews {
        preview.changes[0].key = "nodes".into();
    }
    assert!(build_plan(&survey, &purpose).is_ok());
}

/// Regression test: the new node would have let the older of the absent copies become primary.
#[test]
fn mirror_keeps_its_nodes_while_the_data_may_be_on_an_absent_one() {
    let names = |nodes: [&str; 2]| [("db".to_owned(), nodes.map(str::to_owned).to_vec())].into();
    let report = |node: &str| NodeReport {
        node: node.into(),
        ..NodeReport::default()
    };
    let preview = NodePreview {
        modules: names(["a", "c"]),
        applied_mirrors: names(["a", "b"]),
        ..NodePreview::default()
    };
    let mut survey = Survey {
        reports: vec![report("c")],
        previews: vec![("c".into(), preview)],
        absent: vec!["a".into(), "b".into()],
    };
    let result = build_plan(&survey, &Purpose::Change);
    assert!(matches!(result, Err(PlanError::MirrorNodes { .. })));
    let result = build_plan(&survey, &Purpose::Relocate("db".into()));
    assert!(result.is_err());

    // Neither node has ever had data.
    survey.absent.clear();
    survey.reports.splice(0..0, [report("a"), report("b")]);
    assert!(build_plan(&survey, &Purpose::Change).is_ok());
}

/// Regression test: an engine that did not respond counted as up to date.
#[test]
fn engine_that_stops_responding_is_not_confirmed() {
    let mut survey = survey_module_change(DaemonRestart);
    let mut now = NodePreview {
        is_installed: true,
        ..NodePreview::default()
    };
    assert_eq!(survey.find_pending_change("b", &now), None);
    now.unconfirmed_engines.push("db".into());
    assert!(survey.find_pending_change("b", &now).is_some());

    survey.previews[0].1.unconfirmed_engines.push("db".into());
    assert_eq!(survey.find_pending_change("b", &now), None);
    assert!(survey.find_pending_change("a", &now).is_some());
    let warnings = build_plan(&survey, &Purpose::Change).unwrap().warnings;
    assert!(warnings[0].starts_with("b: the engine of db does not respond"));
}

/// Returns a survey in which `db` gains a directory, whose files occupy 100 bytes on the primary.
fn survey_added_directory() -> Survey {
    let mut survey = survey_module_change(ModuleRestart);
    for ((_, preview), size) in survey.previews.iter_mut().zip([0, 100]) {
        preview.changes[0].key = "replicate.new".into();
        preview.changes[0].change = ChangeKind::Added.into();
        preview.added_storage.push(AddedStorage {
            module: "db".into(),
            description: "/new".into(),
            is_loaded: false,
            has_files: size > 0,
            filled_from: None,
            space: Some(StorageSpace {
                size,
                allocated: size,
                free: 150,
                device: 1,
            }),
        });
    }
    survey
}

/// Regression test: a secondary that had loaded the new directory could not take over.
#[test]
fn secondary_gets_new_storage_only_after_the_primary_has_committed_it() {
    let plan = build_plan(&survey_added_directory(), &Purpose::Change).unwrap();
    let steps = Vec::from_iter(plan.steps.iter().map(Step::to_string));
    let expected = [
        "stop db on a, b",
        "install the files on a",
        "reload the files on a",
        "start db on a with the new storage (it is kept from then on)",
        "install the files on b",
        "reload the files on b",
        "start db on b",
    ];
    assert_eq!(steps[..steps.len() - 1], expected);
    assert_eq!(plan.interruptions.len(), 1);

    // The primary is not restarted again if the run is resumed after the commit.
    let mut survey = survey_added_directory();
    survey.previews[1].1 = NodePreview {
        changes: Vec::new(),
        added_storage: Vec::new(),
        ..survey.previews[1].1.clone()
    };
    assert_eq!(
        list_steps(&survey, &Purpose::Change),
        ["stop db on b", "start db on b"]
    );

    let mut survey = survey_added_directory();
    survey.previews[0].1.needs_new_daemon = true;
    assert!(matches!(
        build_plan(&survey, &Purpose::Change),
        Err(PlanError::StorageNotAlone { .. })
    ));
}

#[test]
fn new_storage_needs_an_empty_directory_and_enough_space_on_the_secondary() {
    let mut survey = survey_added_directory();
    for (_, preview) in &mut survey.previews {
        let other = AddedStorage {
            description: "/other".into(),
            ..preview.added_storage[0].clone()
        };
        preview.added_storage.push(other);
    }
    let result = build_plan(&survey, &Purpose::Change);
    assert!(
        matches!(
            result,
            Err(PlanError::NoSpace {
                needed: 200,
                free: 150,
                ..
            })
        ),
        "{result:?}"
    );

    // The primary of an earlier attempt has returned as the secondary.
    let mut survey = survey_added_directory();
    let returned = &mut survey.previews[0].1.added_storage[0];
    (returned.is_loaded, returned.has_files) = (true, true);
    assert!(matches!(
        build_plan(&survey, &Purpose::Change),
        Err(PlanError::FilesOnSecondary { .. })
    ));
}

#[test]
fn volume_is_not_filled_from_an_empty_directory_if_the_secondary_has_the_files() {
    let mut survey = survey_added_directory();
    survey.previews[0].1.added_storage[0].filled_from = Some("/source".into());
    assert!(matches!(
        build_plan(&survey, &Purpose::Change),
        Err(PlanError::FilesOnSecondary { .. })
    ));
    survey.previews[1].1.added_storage[0].filled_from = Some("/source".into());
    assert!(build_plan(&survey, &Purpose::Change).is_ok());
}

#[test]
fn only_a_secondary_gives_up_used_storage_without_confirmation() {
    for (index, needs_confirmation) in [(0, false), (1, true)] {
        let mut survey = survey_module_change(Activation::Reload);
        let (node, mut preview) = survey.previews.swap_remove(index);
        preview.removed_storage.push(RemovedStorage {
            module: "db".into(),
            description: "/new".into(),
            is_used: true,
        });
        survey.previews = vec![(node, preview)];
        let plan = build_plan(&survey, &Purpose::CatchUp).unwrap();
        assert_eq!(
            plan.describe_need_for_confirmation().is_some(),
            needs_confirmation
        );
    }
}

/// Regression test: a wrong check was not rolled back, and restarted the application forever.
#[test]
fn new_storage_of_a_running_module_excludes_other_changes() {
    for (module, key, kind, is_allowed) in [
        (Some("db"), "check.sql", ChangeKind::Added, false),
        (
            Some("db"),
            "replicate.old.require",
            ChangeKind::Changed,
            false,
        ),
        (Some("web"), "volume.old", ChangeKind::Removed, false),
        (None, "notify", ChangeKind::Changed, false),
        (Some("db"), "replicate.old", ChangeKind::Removed, true),
    ] {
        let mut survey = survey_added_directory();
        survey.previews[0].1.changes.push(PreviewedChange {
            module: module.map(str::to_owned),
            key: key.into(),
            change: kind.into(),
            activation: DaemonRestart.into(),
            coordination: Coordination::Independent.into(),
        });
        let result = build_plan(&survey, &Purpose::Change);
        assert_eq!(result.is_ok(), is_allowed, "{key}: {result:?}");
        // The primary has committed the storage.
        survey.previews[1].1.added_storage.clear();
        assert!(build_plan(&survey, &Purpose::Change).is_ok(), "{key}");
    }
}
