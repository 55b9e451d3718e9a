//! A node's disk hangs or fails, or its engine stops responding, while the host stays up. The node
//! must hand over to a healthy peer, and must not do so in any other case.
//!
//! While a disk is frozen, these tests touch neither it nor the mount over it. Each `Freeze` is
//! declared after its `Site`, so that a failing test thaws the disk before it powers the hosts off.

use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use rustix::process::Signal;
use std::fs;
use std::io::{self, BufRead, BufReader, ErrorKind, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use testbed::SlowSuite;
use testbed::net::Namespace;
use tests::cluster::client::send_request_once;
use tests::cluster::ledger_server::UpdateRequest;
use tests::cluster::site::CLIENT_THREADS;
use tests::cluster::vip_monitor::has_address;
use tests::cluster::{Clients, MODULE, Node, PORT, REACTION_TIMEOUT, Setup, Site, VipMonitor};
use tests::engine::poll_until_some;
use tests::fault_injection::loop_disk::{Freeze, LoopDisk};
use tests::hosts::send_signal;
use tests::lab::{Lab, run_scenario};
use tests::ledger::Register;

const DEFAULT_DISK_TIMEOUT: Setup = Setup {
    witness: true,
    ..Setup::DEFAULT
};
const SHORT_DISK_TIMEOUT: Setup = Setup {
    times: "disk_timeout = \"4s\"",
    ..DEFAULT_DISK_TIMEOUT
};
const SINGLE_DISK_OUTAGE: SlowSuite = SlowSuite {
    name: "a hang of a server's only disk that prevents a handover",
    files: &[],
};
const ISOLATED_WITH_HUNG_DISK: SlowSuite = SlowSuite {
    name: "a primary that is isolated while its disk hangs",
    files: &[],
};
const ABANDONED_PROMOTION: SlowSuite = SlowSuite {
    name: "recovery by an operator after an abandoned promotion",
    files: &[],
};
const DISK_MEGABYTES: u64 = 128;
/// The interval at which the daemon has the disks probed.
const PROBE_INTERVAL: Duration = Duration::from_secs(3);
/// The interval between checks that are expensive in a debug build.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The number of acknowledgements that shows that a node is serving.
const ACKS: u64 = 100;
const HTTP_PORT: u16 = 7480;
const HTTP_TIMEOUT: Duration = Duration::from_secs(10);
/// Exit codes of `status --check`.
const OK: i32 = 0;
const WARNING: i32 = 1;
const CRITICAL: i32 = 2;

/// Starts a pair with `a` as the primary, and with each replica on a disk of its own.
fn start_on_loop_disks(lab: &Arc<Lab>, setup: Setup) -> (Site, [LoopDisk; 2]) {
    let mut site = Site::create_without_starting(lab, setup);
    let disks = site.nodes.each_mut().map(|node| {
        let disk = LoopDisk::create(node.host.dir.join("disk"), DISK_MEGABYTES);
        mount_replica(node, &disk);
        disk
    });
    site.perform_first_start();
    (site, disks)
}

/// Mounts the disk on the replicated directory, and also where [`Node::backing_dirs`] expects it.
fn mount_replica(node: &mut Node, disk: &LoopDisk) {
    disk.mount(&node.host);
    let source = disk.mount_point().join("data");
    fs::create_dir_all(node.host.path_from_test_process(&source)).expect("create the directory");
    node.host.run([Path::new("sync"), Path::new("-f"), &source]);
    for target in [&node.host.dir.join("data"), &node.data[0]] {
        node.host
            .run([Path::new("mount"), Path::new("--bind"), &source, target]);
    }
    node.has_small_disk = true;
}

fn freeze_disk(site: &Site, disks: &[LoopDisk; 2], node: usize) -> Freeze {
    disks[node].freeze(&site.nodes[node].host, SCENARIO_TIMEOUT)
}

/// Starts the clients and the address monitor, and waits until `a` is serving the clients.
fn start_load(site: &Site, name: &str) -> (Clients, VipMonitor) {
    let (clients, vip_monitor) = (site.start_clients(name), site.start_vip_monitor());
    clients.wait_for_acks_from("a", ACKS, WORK_TIMEOUT);
    (clients, vip_monitor)
}

/// Returns the HTTP status of a node's health URL, as a load balancer on the hub sees it.
fn query_health_url(site: &Site, node: usize) -> u16 {
    let address = SocketAddr::new(site.application_address_on(node).ip(), HTTP_PORT);
    let read_status_line = || -> io::Result<String> {
        let mut stream = TcpStream::connect_timeout(&address, HTTP_TIMEOUT)?;
        stream.set_read_timeout(Some(HTTP_TIMEOUT))?;
        stream.write_all(format!("GET /health/{MODULE} HTTP/1.0\r\n\r\n").as_bytes())?;
        let mut line = String::new();
        BufReader::new(stream).read_line(&mut line)?;
        Ok(line)
    };
    let line = Namespace::open(&format!("/proc/{}/ns/net", site.hub.init_pid()))
        .and_then(|hub| hub.run_in_namespace(read_status_line))
        .expect("enter the hub's network namespace")
        .expect("request the health URL");
    let status = line.split(' ').nth(1).and_then(|code| code.parse().ok());
    status.unwrap_or_else(|| panic!("invalid status line: {line:?}"))
}

fn wait_for_health_url(site: &Site, node: usize, expected: u16) {
    let deadline = Instant::now() + REACTION_TIMEOUT;
    loop {
        let status = query_health_url(site, node);
        if status == expected {
            return;
        }
        assert!(
            Instant::now() < deadline,
            "the health URL of node {node} returns {status} instead of {expected}"
        );
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Waits until `status --check` exits with one of the `expected` codes.
fn wait_for_check_result(node: &Node, expected: &[i32]) {
    let deadline = Instant::now() + REACTION_TIMEOUT;
    loop {
        let (code, output) = node.try_run_cli(["status", "--check"]);
        if code.is_some_and(|code| expected.contains(&code)) {
            return;
        }
        assert!(
            Instant::now() < deadline,
            "{}: `status --check` exits with {code:?} instead of {expected:?}: {output}",
            node.name
        );
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn wait_for_health_code(node: &Node, code: &str) {
    node.wait_for_status(code, REACTION_TIMEOUT, |status| {
        status["summary"]["code"] == code
    });
}

/// Waits until a node is in state `WAIT` with `reason_code`, and checks that it does not serve.
fn wait_until_out_of_service(site: &Site, index: usize, reason_code: &str) {
    let node = &site.nodes[index];
    node.wait_for_status(reason_code, REACTION_TIMEOUT, |status| {
        status["state"] == "WAIT" && status["reason_code"] == reason_code
    });
    assert!(!has_address(node.host.init_pid(), site.virtual_address()));
    assert_eq!(query_health_url(site, index), 404);
    let has_exited = || node.application_pid().is_none().then_some(());
    poll_until_some(REACTION_TIMEOUT, has_exited).expect("the application exits");
}

/// Waits until `b` is serving the clients, and prints how long after the fault it began to.
fn wait_for_takeover(clients: &Clients, fault_time: Instant) {
    clients.wait_for_acks_from("b", ACKS, WORK_TIMEOUT);
    print_outage(clients.stats().first["b"].duration_since(fault_time));
}

fn print_outage(outage: Duration) {
    eprintln!("first successful client operation: {outage:.1?} after the fault");
}

/// Freezes the disk of `a` under load, and waits until `a` has handed over to `b`.
fn freeze_primary_until_handover(site: &Site, disks: &[LoopDisk; 2], clients: &Clients) -> Freeze {
    let freeze = freeze_disk(site, disks, 0);
    wait_for_takeover(clients, Instant::now());
    wait_until_out_of_service(site, 0, "directory_unavailable");
    assert_eq!(query_health_url(site, 1), 200);
    freeze
}

/// Waits until `a` is the secondary of `b`, and runs the final checks.
fn assert_old_primary_rejoins(site: Site, clients: Clients, vip_monitor: VipMonitor) {
    site.wait_in_sync_with_primary(1);
    clients.wait_for_acks_from("b", ACKS, WORK_TIMEOUT);
    site.stop_and_assert_no_data_loss(1, clients, Some(vip_monitor));
}

/// Checks for `duration` that `b` does not take the address. The absence of a failover has no event
/// to wait for.
fn assert_no_takeover_for(site: &Site, duration: Duration) {
    let has_taken_over =
        || has_address(site.nodes[1].host.init_pid(), site.virtual_address()).then_some(());
    assert!(
        poll_until_some(duration, has_taken_over).is_none(),
        "b has taken over: {:#}",
        site.nodes[1].module_status()
    );
}

/// Waits until the pair is healthy, checks that the process `application` on `a` has been the only
/// server, and runs the final checks.
fn assert_recovers_without_failover(
    site: Site,
    application: i32,
    clients: Clients,
    vip_monitor: VipMonitor,
) {
    clients.wait_for_acks_from("a", ACKS, WORK_TIMEOUT);
    site.wait_in_sync_with_primary(0);
    wait_for_check_result(&site.nodes[0], &[OK]);
    wait_for_health_url(&site, 0, 200);
    let stats = clients.stats();
    eprintln!(
        "longest time without a successful client operation: {:.1?}",
        stats.longest_gap
    );
    assert!(!stats.by_node.contains_key("b"), "{stats:?}");
    assert_eq!(
        site.nodes[0].application_pid(),
        Some(application),
        "the application was restarted"
    );
    site.stop_and_assert_no_data_loss(0, clients, Some(vip_monitor));
}

fn find_application(site: &Site) -> i32 {
    poll_until_some(REACTION_TIMEOUT, || site.nodes[0].application_pid())
        .expect("the application is running")
}

fn assert_hung_primary_hands_over(name: &'static str, setup: Setup) {
    run_scenario(name, SCENARIO_TIMEOUT, move |lab| {
        let (site, disks) = start_on_loop_disks(lab, setup);
        let (clients, vip_monitor) = start_load(&site, name);
        let freeze = freeze_primary_until_handover(&site, &disks, &clients);
        drop(freeze);
        assert_old_primary_rejoins(site, clients, vip_monitor);
    });
}

#[test]
fn primary_with_hung_disk_hands_over() {
    assert_hung_primary_hands_over("c-sick-hang", DEFAULT_DISK_TIMEOUT);
}

#[test]
fn primary_with_hung_disk_hands_over_without_quorum() {
    let setup = Setup {
        witness: false,
        ..SHORT_DISK_TIMEOUT
    };
    assert_hung_primary_hands_over("c-sick-hang-nq", setup);
}

/// The frozen disk still shows `a` as the up-to-date holder of the failover lease. Only the consent
/// in its state directory prevents it from serving after the reboot.
#[test]
fn consent_of_primary_with_hung_disk_survives_reboot_without_witness() {
    run_scenario("c-sick-reboot", SCENARIO_TIMEOUT, |lab| {
        let (mut site, disks) = start_on_loop_disks(lab, SHORT_DISK_TIMEOUT);
        let (clients, vip_monitor) = start_load(&site, "c-sick-reboot");
        site.nodes[0].wait_lease_holder("quorum", REACTION_TIMEOUT);
        site.kill_witness();
        site.nodes[0].wait_lease_holder("here", REACTION_TIMEOUT);
        let freeze = freeze_primary_until_handover(&site, &disks, &clients);
        let acks_from_a = clients.stats().by_node["a"];

        // Pause the processes first, so that they cannot update the thawed disk.
        site.nodes[0].freeze();
        drop(freeze);
        vip_monitor.exclude_host(0);
        site.power_off(0);
        site.boot(0);
        site.set_network_cut(0, true);
        mount_replica(&mut site.nodes[0], &disks[0]);
        vip_monitor.include_host(0, site.nodes[0].host.init_pid());
        site.nodes[0].start_daemon();

        wait_until_out_of_service(&site, 0, "outdated");
        let (code, output) = site.nodes[0].try_run_cli(["promote", MODULE]);
        assert_eq!(code, Some(3), "the promotion was not refused: {output}");
        clients.wait_for_acks_from("b", ACKS, WORK_TIMEOUT);
        assert_eq!(clients.stats().by_node["a"], acks_from_a);

        site.set_network_cut(0, false);
        site.start_witness();
        assert_old_primary_rejoins(site, clients, vip_monitor);
    });
}

#[test]
fn daemon_restarts_while_its_disk_hangs() {
    run_scenario("c-sick-restart", SCENARIO_TIMEOUT, |lab| {
        let (mut site, disks) = start_on_loop_disks(lab, SHORT_DISK_TIMEOUT);
        let (clients, vip_monitor) = start_load(&site, "c-sick-restart");
        let freeze = freeze_primary_until_handover(&site, &disks, &clients);
        site.nodes[0].stop_daemon();
        site.nodes[0].start_daemon();
        wait_until_out_of_service(&site, 0, "directory_unavailable");
        clients.wait_for_acks_from("b", ACKS, WORK_TIMEOUT);
        drop(freeze);
        assert_old_primary_rejoins(site, clients, vip_monitor);
    });
}

/// Regression test: the suspend timeout never started, because the engine could not record its
/// request to continue. The application kept running next to the one on the new primary.
#[test]
fn isolated_primary_with_hung_disk_gives_up_its_role() {
    if !ISOLATED_WITH_HUNG_DISK.should_run() {
        return;
    }
    let setup = Setup {
        times: "disk_timeout = \"4s\"\nsuspend_timeout = \"4s\"",
        ..DEFAULT_DISK_TIMEOUT
    };
    run_scenario("c-sick-isolated", SCENARIO_TIMEOUT, move |lab| {
        let (site, disks) = start_on_loop_disks(lab, setup);
        let clients = site.start_clients("c-sick-isolated");
        clients.wait_for_acks_from("a", ACKS, WORK_TIMEOUT);
        let a = &site.nodes[0];
        a.wait_lease_holder("quorum", REACTION_TIMEOUT);
        wait_for_check_result(a, &[OK]);

        let freeze = freeze_disk(&site, &disks, 0);
        site.set_port_forwarding(0, 0, false);
        clients.wait_for_acks_from("b", ACKS, WORK_TIMEOUT);
        let has_exited = || a.application_pid().is_none().then_some(());
        poll_until_some(REACTION_TIMEOUT, has_exited).expect("the application exits");
        a.wait_phase("Waiting", REACTION_TIMEOUT);
        assert!(!has_address(a.host.init_pid(), site.virtual_address()));

        site.set_port_forwarding(0, 0, true);
        drop(freeze);
        site.wait_in_sync_with_primary(1);
        wait_for_check_result(a, &[OK]);
        site.stop_and_assert_no_data_loss(1, clients, None);
    });
}

/// Like [`start_on_loop_disks`], with the state directory of each node on its replica's disk.
fn start_on_single_disks(lab: &Arc<Lab>, setup: Setup) -> (Site, [LoopDisk; 2]) {
    let mut site = Site::create_without_starting(lab, setup);
    let disks = site.nodes.each_mut().map(|node| {
        let disk = LoopDisk::create(node.host.dir.join("disk"), DISK_MEGABYTES);
        mount_replica(node, &disk);
        let (source, target) = (
            disk.mount_point().join("state"),
            node.host.dir.join("state"),
        );
        fs::create_dir_all(node.host.path_from_test_process(&source))
            .expect("create the directory");
        node.host
            .run([Path::new("mount"), Path::new("--bind"), &source, &target]);
        disk
    });
    site.perform_first_start();
    (site, disks)
}

/// Regression test: the daemon blocked on its log, so nothing was handed over.
#[test]
fn primary_whose_only_disk_hangs_hands_over_through_witness() {
    run_scenario("c-sick-single", SCENARIO_TIMEOUT, |lab| {
        let (site, disks) = start_on_single_disks(lab, SHORT_DISK_TIMEOUT);
        let (clients, vip_monitor) = start_load(&site, "c-sick-single");
        site.nodes[0].wait_lease_holder("quorum", REACTION_TIMEOUT);
        wait_for_check_result(&site.nodes[0], &[OK]);
        let freeze = freeze_primary_until_handover(&site, &disks, &clients);
        let codes = site.nodes[0].logged_reason_codes();
        assert!(codes.iter().any(|code| code == "disk_failed"), "{codes:?}");
        drop(freeze);
        assert_old_primary_rejoins(site, clients, vip_monitor);
    });
}

/// Freezes the only disk of `a`, and checks that neither node serves until it is thawed.
/// `restore_quorum` is called once a node serves again.
fn assert_outage_until_thaw(
    mut site: Site,
    disks: &[LoopDisk; 2],
    name: &str,
    restore_quorum: fn(&mut Site),
) {
    let (clients, vip_monitor) = start_load(&site, name);
    let freeze = freeze_disk(&site, disks, 0);
    wait_until_out_of_service(&site, 0, "directory_unavailable");
    assert_no_takeover_for(&site, PROBE_INTERVAL);
    for node in &site.nodes {
        wait_for_check_result(node, &[CRITICAL]);
    }
    assert_eq!(query_health_url(&site, 1), 404);
    assert!(!clients.stats().by_node.contains_key("b"));

    drop(freeze);
    let primary = site.wait_for_primary();
    restore_quorum(&mut site);
    site.wait_in_sync_with_primary(primary);
    clients.wait_for_acks_from(site.nodes[primary].name, ACKS, WORK_TIMEOUT);
    site.stop_and_assert_no_data_loss(primary, clients, Some(vip_monitor));
}

#[test]
fn hang_of_only_disk_is_critical_without_quorum() {
    if !SINGLE_DISK_OUTAGE.should_run() {
        return;
    }
    let setup = Setup {
        witness: false,
        ..SHORT_DISK_TIMEOUT
    };
    run_scenario("c-sick-single-nq", SCENARIO_TIMEOUT, move |lab| {
        let (site, disks) = start_on_single_disks(lab, setup);
        assert_outage_until_thaw(site, &disks, "c-sick-single-nq", |_| ());
    });
}

#[test]
fn hang_of_only_disk_is_critical_while_primary_holds_the_lease() {
    if !SINGLE_DISK_OUTAGE.should_run() {
        return;
    }
    run_scenario("c-sick-single-lease", SCENARIO_TIMEOUT, |lab| {
        let (mut site, disks) = start_on_single_disks(lab, SHORT_DISK_TIMEOUT);
        site.nodes[0].wait_lease_holder("quorum", REACTION_TIMEOUT);
        site.kill_witness();
        site.nodes[0].wait_lease_holder("here", REACTION_TIMEOUT);
        assert_outage_until_thaw(site, &disks, "c-sick-single-lease", Site::start_witness);
    });
}

/// The application is idle, so only the probe can detect the failure.
#[test]
fn idle_primary_with_failed_disk_hands_over() {
    run_scenario("c-sick-eio", SCENARIO_TIMEOUT, |lab| {
        let (mut site, disks) = start_on_loop_disks(lab, SHORT_DISK_TIMEOUT);
        let (clients, vip_monitor) = start_load(&site, "c-sick-eio");
        let history = clients.stop();

        disks[0].force_fs_shutdown(&site.nodes[0].host);
        let fault_time = Instant::now();
        site.nodes[1].wait_phase("Alone", REACTION_TIMEOUT);
        // This register is outside the history, because no client thread has its number.
        let request = UpdateRequest {
            number: 1,
            register: Register::Slot(CLIENT_THREADS, 0),
            version: 1,
            is_removal: false,
            sync: true,
        };
        let address = SocketAddr::from((site.virtual_address(), PORT));
        let send = || send_request_once(site.hub.init_pid(), address, request).ok();
        assert_eq!(poll_until_some(WORK_TIMEOUT, send).as_deref(), Some("b"));
        print_outage(fault_time.elapsed());
        wait_until_out_of_service(&site, 0, "directory_unavailable");
        site.assert_acked_writes_present(1, &history);

        disks[0].unmount(&site.nodes[0].host);
        mount_replica(&mut site.nodes[0], &disks[0]);
        site.wait_in_sync_with_primary(1);
        vip_monitor.stop().assert_vip_never_on_both_hosts();
        site.stop_and_assert_replicas_have_acked_writes(&history);
    });
}

#[test]
fn unresponsive_engine_of_primary_triggers_failover() {
    run_scenario("c-sick-sigstop", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, SHORT_DISK_TIMEOUT);
        let (clients, vip_monitor) = start_load(&site, "c-sick-sigstop");
        let engine = site.nodes[0].engine_pid().expect("the engine is running");
        send_signal(engine, Signal::STOP);
        wait_for_takeover(&clients, Instant::now());
        assert_old_primary_rejoins(site, clients, vip_monitor);
    });
}

#[test]
fn primary_with_hung_disk_is_critical_while_failover_is_off() {
    run_scenario("c-sick-off", SCENARIO_TIMEOUT, |lab| {
        let (site, disks) = start_on_loop_disks(lab, SHORT_DISK_TIMEOUT);
        let (clients, vip_monitor) = start_load(&site, "c-sick-off");
        let (a, application) = (&site.nodes[0], find_application(&site));
        a.run_cli(["failover", "off", MODULE]);
        wait_for_health_code(a, "failover_off");
        wait_for_health_url(&site, 0, 200);

        let freeze = freeze_disk(&site, &disks, 0);
        wait_for_health_code(a, "node_failed");
        wait_for_health_url(&site, 0, 404);
        assert_no_takeover_for(&site, PROBE_INTERVAL);
        let (code, output) = a.try_run_cli(["status", "--check"]);
        assert_eq!(code, Some(CRITICAL), "{output}");
        assert_eq!(query_health_url(&site, 0), 404);

        drop(freeze);
        wait_for_health_url(&site, 0, 200);
        wait_for_health_code(a, "failover_off");
        // `failover off` is itself a warning, so the status cannot be OK before this.
        a.run_cli(["failover", "on", MODULE]);
        assert_recovers_without_failover(site, application, clients, vip_monitor);
    });
}

#[test]
fn stall_shorter_than_disk_timeout_causes_no_failover() {
    const STALL: Duration = Duration::from_secs(8);
    run_scenario("c-sick-stall", SCENARIO_TIMEOUT, |lab| {
        let (site, disks) = start_on_loop_disks(lab, DEFAULT_DISK_TIMEOUT);
        let (clients, vip_monitor) = start_load(&site, "c-sick-stall");
        let application = find_application(&site);
        drop(disks[0].stall(&site.nodes[0].host, STALL));
        assert_recovers_without_failover(site, application, clients, vip_monitor);
    });
}

#[test]
fn hang_of_both_disks_causes_no_failover() {
    // The secondary needs up to 6 s to notice its own stall: 3 s until the next probe, and 3 s
    // without progress. With a shorter timeout, it could still appear healthy to the primary.
    let setup = Setup {
        times: "disk_timeout = \"6s\"",
        ..DEFAULT_DISK_TIMEOUT
    };
    run_scenario("c-sick-both", SCENARIO_TIMEOUT, move |lab| {
        let (site, disks) = start_on_loop_disks(lab, setup);
        let (clients, vip_monitor) = start_load(&site, "c-sick-both");
        let application = find_application(&site);
        let secondary_freeze = freeze_disk(&site, &disks, 1);
        let primary_freeze = freeze_disk(&site, &disks, 0);
        wait_for_health_code(&site.nodes[0], "node_failed");
        wait_for_check_result(&site.nodes[0], &[CRITICAL]);
        assert_no_takeover_for(&site, PROBE_INTERVAL);
        // Thaw the primary first. A handover to a secondary that recovers earlier is legitimate.
        drop(primary_freeze);
        wait_for_health_url(&site, 0, 200);
        drop(secondary_freeze);
        assert_recovers_without_failover(site, application, clients, vip_monitor);
    });
}

/// Regression test: a switchover that began before the hang was detected stopped the application.
#[test]
fn hung_disk_of_idle_secondary_is_reported_and_prevents_a_switchover() {
    run_scenario("c-sick-second", SCENARIO_TIMEOUT, |lab| {
        let (site, disks) = start_on_loop_disks(lab, SHORT_DISK_TIMEOUT);
        let application = find_application(&site);
        for node in &site.nodes {
            wait_for_check_result(node, &[OK]);
        }

        let freeze = freeze_disk(&site, &disks, 1);
        let (code, output) = site.nodes[0].try_run_cli(["swap", MODULE, "--no-wait"]);
        assert_eq!(code, Some(3), "the switchover was not refused: {output}");
        for node in &site.nodes {
            wait_for_check_result(node, &[WARNING, CRITICAL]);
        }
        wait_until_out_of_service(&site, 1, "directory_unavailable");
        site.nodes[0].wait_phase("Alone", REACTION_TIMEOUT);
        let (clients, vip_monitor) = start_load(&site, "c-sick-second");
        assert_eq!(query_health_url(&site, 0), 200);

        drop(freeze);
        assert_recovers_without_failover(site, application, clients, vip_monitor);
    });
}

/// Runs `start`, and waits until the engine that it causes to start on `node` is blocked before
/// its first write. Removing the returned file releases the engine.
fn hold_engine_start(node: &Node, start: impl FnOnce()) -> PathBuf {
    let hold = node.path_of_file_that_blocks_flushes("engine-start");
    fs::write(&hold, "").expect("hold the next start");
    start();
    let is_held = || fs::read(&hold).ok().filter(|text| !text.is_empty());
    poll_until_some(WORK_TIMEOUT, is_held).expect("an engine starts");
    hold
}

/// Regression test: disks were probed only after the start, so the node waited indefinitely.
#[test]
fn hung_disk_of_starting_secondary_is_detected_but_slow_start_is_not() {
    run_scenario("c-sick-join", SCENARIO_TIMEOUT, |lab| {
        let (site, disks) = start_on_loop_disks(lab, SHORT_DISK_TIMEOUT);
        let b = &site.nodes[1];
        b.send_local_module_request("stop");
        b.wait_phase("Stopped", REACTION_TIMEOUT);
        site.nodes[0].wait_phase("Alone", REACTION_TIMEOUT);
        let hold = hold_engine_start(b, || {
            b.send_local_module_request("start");
        });
        let engine = b.engine_pid().expect("the engine is running");
        // This covers the first probe and `disk_timeout`.
        let is_killed = || (b.engine_pid() != Some(engine)).then_some(());
        let killed = poll_until_some(Duration::from_secs(8), is_killed);
        assert!(killed.is_none(), "the slow start was aborted");

        let freeze = freeze_disk(&site, &disks, 1);
        fs::remove_file(hold).expect("release the engine");
        wait_until_out_of_service(&site, 1, "directory_unavailable");
        wait_for_check_result(&site.nodes[0], &[WARNING, CRITICAL]);
        drop(freeze);
        site.wait_in_sync_with_primary(0);
    });
}

/// Starts a switchover, freezes the disk of `b` during its promotion, and waits until both nodes
/// report the outage.
fn hang_disk_during_promotion(site: &Site, disks: &[LoopDisk; 2]) -> Freeze {
    let hold = hold_engine_start(&site.nodes[1], || {
        site.nodes[0].send_module_request("swap", serde_json::json!({}));
    });
    let freeze = freeze_disk(site, disks, 1);
    fs::remove_file(hold).expect("release the engine");
    wait_until_out_of_service(site, 1, "directory_unavailable");
    for node in &site.nodes {
        wait_for_health_code(node, "directory_unavailable");
        wait_for_check_result(node, &[CRITICAL]);
    }
    freeze
}

/// Follows the advice of the status.
#[test]
fn operator_ends_the_outage_after_an_abandoned_promotion() {
    if !ABANDONED_PROMOTION.should_run() {
        return;
    }
    run_scenario("c-sick-abandon", SCENARIO_TIMEOUT, |lab| {
        let (mut site, disks) = start_on_loop_disks(lab, SHORT_DISK_TIMEOUT);
        let clients = site.start_clients("c-sick-abandon");
        clients.wait_for_acks_from("a", ACKS, WORK_TIMEOUT);
        let freeze = hang_disk_during_promotion(&site, &disks);
        site.nodes[1].freeze();
        drop(freeze);
        site.power_off(1);

        let a = &site.nodes[0];
        wait_for_health_code(a, "outdated");
        let (code, output) = a.try_run_cli(["promote", MODULE, "--node", "a"]);
        assert!(
            code == Some(3) && output.contains("--accept outdated"),
            "{output}"
        );
        a.run_cli(["promote", MODULE, "--accept", "outdated"]);
        clients.wait_for_acks_from("a", ACKS, WORK_TIMEOUT);

        site.boot(1);
        mount_replica(&mut site.nodes[1], &disks[1]);
        site.nodes[1].start_daemon();
        site.wait_in_sync_with_primary(0);
        site.stop_and_assert_no_data_loss(0, clients, None);
    });
}

/// Regression test: the new primary stayed in phase `Promoting` without reporting its disk.
#[test]
fn hung_disk_of_starting_primary_is_detected() {
    run_scenario("c-sick-promote", SCENARIO_TIMEOUT, |lab| {
        let (site, disks) = start_on_loop_disks(lab, SHORT_DISK_TIMEOUT);
        let freeze = hang_disk_during_promotion(&site, &disks);
        drop(freeze);
        site.wait_in_sync_with_primary(site.wait_for_primary());
    });
}

#[test]
fn full_disk_of_primary_causes_no_failover() {
    run_scenario("c-sick-full", SCENARIO_TIMEOUT, |lab| {
        let (site, disks) = start_on_loop_disks(lab, SHORT_DISK_TIMEOUT);
        let (clients, vip_monitor) = start_load(&site, "c-sick-full");
        let (a, application) = (&site.nodes[0], find_application(&site));
        disks[0].fill_free_space(&a.host);
        let err = fs::write(a.mounted_dir().join("large"), vec![7u8; 8 << 20])
            .expect_err("the disk is full");
        assert_eq!(err.kind(), ErrorKind::StorageFull, "{err}");

        // This covers the next probe, `disk_timeout` and a handover.
        assert_no_takeover_for(&site, 3 * PROBE_INTERVAL);
        let status = a.module_status();
        assert_ne!(status["summary"]["code"], "node_failed", "{status:#}");
        assert_eq!(query_health_url(&site, 0), 200);

        disks[0].remove_filler_file(&a.host);
        assert_recovers_without_failover(site, application, clients, vip_monitor);
    });
}
