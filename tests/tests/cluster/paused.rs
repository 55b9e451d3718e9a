//! The primary's whole host is paused and resumes after the other node has taken over. It must
//! acknowledge nothing more and must release the virtual IP.

use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use tests::cluster::{MODULE, Setup, Site};
use tests::engine::poll_until_some;
use tests::lab::run_scenario;

use serde_json::Value;
use std::fs;
use std::io::Write;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tests::cluster::client::send_request_once;
use tests::cluster::ledger_server::UpdateRequest;
use tests::cluster::site::CLIENT_THREADS;
use tests::cluster::{Node, vip_monitor};
use tests::ledger::Register;

#[test]
fn paused_primary_acknowledges_no_writes_after_failover() {
    run_paused_primary_scenario(
        "c-paused",
        Setup {
            witness: true,
            ..Setup::default()
        },
        |_| (),
        |_| (),
    );
}

#[test]
fn paused_primary_completes_no_flush_after_failover_with_ack_fsync() {
    run_scenario("c-paused-fsync", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(
            lab,
            Setup {
                witness: true,
                ack: "fsync",
                ..Setup::default()
            },
        );
        let [a, b] = &site.nodes;
        // The first `close` on a mount waits for the engine. It must not be that of a child process
        // which inherits the file during the pause.
        fs::write(a.mounted_dir().join("late"), "").expect("create");
        // Unlike the application, this process is not killed when the node finds itself replaced.
        let mut file = fs::File::create(a.mounted_dir().join("late")).expect("create");
        let mut commit = move || file.write_all(b"commit").and_then(|()| file.sync_data());
        commit().expect("commit before the pause");
        a.freeze();
        b.wait_phase("Alone", WORK_TIMEOUT);
        site.set_network_cut(0, true);
        let late = std::thread::spawn(commit);
        a.thaw();
        let result = late.join().expect("no panic");
        result.expect_err("flushed after the other node took over");
    });
}

/// The etcd that granted the failover is restored to a snapshot from when both nodes were in sync,
/// and the resumed node can reach nothing else.
#[test]
fn paused_primary_ignores_etcd_restored_from_backup_when_it_resumes() {
    let snapshot = Arc::new(OnceLock::new());
    let saved = snapshot.clone();
    let save = move |site: &mut Site| {
        let etcd = site.etcd.as_ref().expect("etcd is the quorum");
        let memory = etcd.run_etcdctl(
            &site.hub,
            &["get", "--print-value-only", "understudy/lab/memory"],
        );
        let memory: Value = serde_json::from_str(&memory).expect("it is JSON");
        let _ = saved.set(etcd.save_snapshot(&site.hub));
        // Restart the daemon so that it records etcd's rollback detection counter now. It does so
        // at startup, and otherwise only every 30 seconds.
        site.nodes[0].stop_daemon();
        site.nodes[0].start_daemon();
        let count = site.nodes[0].host.dir.join("state/etcd-count");
        let recorded = || {
            fs::read_to_string(&count)
                .ok()?
                .trim()
                .parse::<u64>()
                .ok()
                .filter(|count| Some(*count) > memory["count"].as_u64())
        };
        assert!(
            poll_until_some(WORK_TIMEOUT, recorded).is_some(),
            "the counter was not recorded"
        );
        site.wait_in_sync_with_primary(0);
    };
    let restore = move |site: &mut Site| {
        site.set_network_cut(0, true);
        let etcd = site.etcd.as_mut().expect("etcd is the quorum");
        etcd.restore_snapshot(&site.hub, snapshot.get().expect("the snapshot was saved"));
    };
    run_paused_primary_scenario(
        "c-paused-etcd",
        Setup {
            witness: true,
            etcd: true,
            ..Setup::default()
        },
        save,
        restore,
    );
}

fn run_paused_primary_scenario(
    name: &'static str,
    setup: Setup,
    before: impl FnOnce(&mut Site) + Send + 'static,
    meanwhile: impl FnOnce(&mut Site) + Send + 'static,
) {
    run_scenario(name, SCENARIO_TIMEOUT, move |lab| {
        let mut site = Site::start_in_sync(lab, setup);
        before(&mut site);
        let (clients, watch) = (site.start_clients(name), site.start_vip_monitor());
        clients.wait_for_acks_from("a", 200, WORK_TIMEOUT);
        watch.exclude_host(0);
        site.nodes[0].freeze();
        clients.wait_for_acks_from("b", 200, WORK_TIMEOUT);
        meanwhile(&mut site);
        // A client that still contacts the paused node directly must not get an acknowledgement
        // when it resumes.
        let request = UpdateRequest {
            number: 1,
            register: Register::Log(CLIENT_THREADS),
            version: 1,
            is_removal: false,
            sync: false,
        };
        let (hub, old_primary) = (site.hub.init_pid(), site.application_address_on(0));
        let late = std::thread::spawn(move || {
            (0..60)
                .filter_map(|_| {
                    let response = send_request_once(hub, old_primary, request);
                    std::thread::sleep(Duration::from_millis(20));
                    response.ok()
                })
                .next()
        });
        site.nodes[0].thaw();
        assert_eq!(
            late.join().expect("the request thread does not panic"),
            None,
            "acknowledged after the other node took over"
        );
        site.set_network_cut(0, false);
        let is_released = || {
            (!vip_monitor::has_address(site.nodes[0].host.init_pid(), site.virtual_address()))
                .then_some(())
        };
        assert!(
            poll_until_some(WORK_TIMEOUT, is_released).is_some(),
            "the address was not released"
        );
        watch.include_host(0, site.nodes[0].host.init_pid());
        site.wait_in_sync_with_primary(1);
        clients.wait_for_acks_from("b", 200, WORK_TIMEOUT);
        let acked = clients.stop();
        watch.stop().assert_vip_never_on_both_hosts();
        site.assert_acked_writes_present(1, &acked);
        site.nodes.iter().for_each(|node: &Node| {
            assert!(
                node.daemon_pid().is_some(),
                "{}: the daemon is not running",
                node.name
            )
        });
        site.stop_and_assert_replicas_have_acked_writes(&acked);
    });
}

/// Regression test: the kernel closed a replication connection after 5 to 10 s of silence, whatever
/// the profile. If it was the idle one, the pair stayed in sync, but could no longer be verified.
#[test]
fn connections_survive_a_silence_that_the_profile_tolerates() {
    run_scenario("c-silent", SCENARIO_TIMEOUT, |lab| {
        let setup = Setup {
            profile: "virtual",
            times: "degrade = \"30s\"\npromote = \"35s\"",
            ..Setup::default()
        };
        let site = Site::start_in_sync(lab, setup);
        let primary = &site.nodes[0];
        let generation = primary.module_status()["generation"].take();
        // Unlike a stopped process, a paused virtual machine does not acknowledge TCP segments.
        site.set_network_cut(0, true);
        let has_missed_two_probes = |line: &str| line.contains("keepalive") && line.contains(",2)");
        let is_silent = || {
            let sockets = primary.host.run(["ss", "-Htno", "dport", "7400"]);
            sockets.lines().any(has_missed_two_probes).then_some(())
        };
        poll_until_some(WORK_TIMEOUT, is_silent).expect("the idle connection stays open");
        site.set_network_cut(0, false);
        primary.run_cli(["sync", MODULE]);
        site.wait_in_sync_with_primary(0);
        primary.run_cli(["verify", MODULE]);
        assert_eq!(primary.module_status()["generation"], generation);
    });
}

/// Regression test: once a firewall had reset the idle connection, every comparison failed.
#[test]
fn pair_can_be_verified_after_a_reset_of_the_idle_connection() {
    run_scenario("c-idle-reset", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, Setup::default());
        let primary = &site.nodes[0];
        primary.run_cli(["verify", MODULE]);
        // Only the bulk connection has no keepalive frames.
        let script =
            r#"ss -HOtnpi dport 7400 | grep -E "pid=$0,.*lastsnd:[0-9]{4}" | awk '{ print $4 }'"#;
        let engine = primary.host.run(["pgrep", "-of", "understudy.* engine"]);
        let find_idle_connection = || {
            let source = primary.host.run(["sh", "-c", script, engine.trim()]);
            (source.lines().count() == 1).then_some(source)
        };
        let source =
            poll_until_some(WORK_TIMEOUT, find_idle_connection).expect("an idle connection");
        primary.host.run(["ss", "--kill", "src", source.trim()]);
        assert_ne!(primary.try_run_cli(["verify", MODULE]).0, Some(0));
        site.wait_in_sync_with_primary(0);
        primary.run_cli(["verify", MODULE]);
    });
}
