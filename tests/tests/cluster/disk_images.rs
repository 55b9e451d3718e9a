//! A node boots after a power cut, from a restored disk image, or as a clone. Only the first may
//! serve without confirmation.

use crate::SCENARIO_TIMEOUT;
use serde_json::Value;
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tests::cluster::site::REACTION_TIMEOUT;
use tests::cluster::vip_monitor::has_address;
use tests::cluster::{MODULE, Node, Setup};
use tests::engine::poll_until_some;
use tests::fault_injection::check::AckMode;
use tests::fault_injection::loop_disk::LoopDisk;
use tests::fault_injection::record::list_entries_with_prefix;
use tests::fault_injection::rig::Rig;
use tests::lab::{Lab, run_scenario};

const SITE_POWER_CUTS: testbed::SlowSuite = testbed::SlowSuite {
    name: "site power cuts with each quorum and mode",
    files: &[],
};
const WITH_ETCD: Setup = Setup {
    etcd: true,
    ..Setup::DEFAULT
};

/// Returns an in-sync pair with a witness. Node 0 is the primary, takes frequent checkpoints, and
/// has committed the value `old`.
fn start_pair(lab: &Arc<Lab>, ack: AckMode) -> Rig {
    start_pair_with_setup(lab, ack, Setup::DEFAULT)
}

fn start_pair_with_setup(lab: &Arc<Lab>, ack: AckMode, setup: Setup) -> Rig {
    let mut rig = Rig::start_with_setup(lab, ack, 1, true, setup);
    rig.site.wait_in_sync_with_primary(0);
    rig.site.stop_module_on_both_nodes();
    let primary = &mut rig.site.nodes[0];
    primary.stop_daemon();
    primary
        .daemon_env
        .push(("UNDERSTUDY_TEST_CHECKPOINT", "500ms".into()));
    primary.start_daemon();
    for node in &rig.site.nodes {
        node.run_cli(["start", MODULE, "--node", node.name]);
    }
    rig.site.wait_in_sync_with_primary(0);
    commit(&rig.site.nodes[0], "old");
    rig
}

fn commit(node: &Node, value: &str) {
    let mut file = File::create(node.mounted_dir().join("value")).expect("create the file");
    file.write_all(value.as_bytes()).expect("write the value");
    file.sync_all().expect("flush the value");
}

fn read_checkpoint(node: &Node) -> u64 {
    let view = node.query_engine_view().expect("query the engine");
    view["identity"]["checkpoint"]
        .as_u64()
        .expect("a checkpoint number")
}

/// Commits `new`, and returns the number of a checkpoint that both nodes have completed since.
fn commit_until_checkpoint(rig: &Rig) -> u64 {
    let [primary, secondary] = &rig.site.nodes;
    let before = read_checkpoint(secondary);
    commit(primary, "new");
    let find_later = || Some(read_checkpoint(primary)).filter(|number| *number > before);
    poll_until_some(REACTION_TIMEOUT, find_later).expect("a checkpoint")
}

/// Returns the number of the checkpoint that the quorum has stored (see
/// `docs/internals/formats.md`).
fn read_published_checkpoint(rig: &Rig) -> Option<u64> {
    let hub = &rig.site.hub;
    if let Some(etcd) = &rig.site.etcd {
        let values = etcd.run_etcdctl(
            hub,
            &["get", "--print-value-only", "--prefix", "understudy/"],
        );
        return values.lines().find_map(|line| {
            let content: Value = serde_json::from_str(line).ok()?;
            content["record"]["checkpoint"]["number"].as_u64()
        });
    }
    let files = list_entries_with_prefix(&hub.dir.join("state/witness"), "");
    let numbers = files.iter().filter_map(|path| {
        let text = fs::read_to_string(path).ok()?;
        let content: Value = serde_json::from_str(text.lines().next()?).ok()?;
        let record = content["memory"]["modules"].as_object()?.values().next()?;
        record["checkpoint"]["number"].as_u64()
    });
    numbers.max()
}

fn wait_until_published(rig: &Rig, number: u64) {
    let find_number = || read_published_checkpoint(rig).filter(|found| *found >= number);
    poll_until_some(REACTION_TIMEOUT, find_number).expect("a published checkpoint");
}

/// Images a node's disk. The host's I/O is frozen meanwhile.
fn take_image(rig: &Rig, node: usize) -> Vec<u8> {
    let image = rig
        .data_disk(node, 0)
        .read_live_image(&rig.site.nodes[node].host);
    rig.site.wait_in_sync_with_primary(0);
    image
}

fn assert_serves(node: &Node, value: &str) {
    node.wait_for_status("a primary", REACTION_TIMEOUT, |status| {
        status["phase"] == "Alone" || status["phase"] == "Prim"
    });
    let found = fs::read_to_string(node.mounted_dir().join("value"));
    assert_eq!(found.expect("read the value"), value);
}

/// Asserts that the node waits with `code`, and is not promoted without confirmation.
fn assert_needs_confirmation(rig: &Rig, node: &Node, code: &str) {
    let status = node.wait_for_status(code, REACTION_TIMEOUT, |status| {
        status["reason_code"] == code || status["state"] == "PRIM" || status["state"] == "ALONE"
    });
    assert_eq!(status["reason_code"], code, "{}", status["reason"]);
    let (exit_code, output) = node.try_run_cli(["promote", MODULE]);
    assert!(
        exit_code == Some(3) && output.contains("--accept outdated"),
        "{output}"
    );
    assert!(!has_address(
        node.host.init_pid(),
        rig.site.virtual_address()
    ));
}

#[test]
fn newer_secondary_serves_after_the_primary_is_restored() {
    run_scenario("c-image-primary", SCENARIO_TIMEOUT, |lab| {
        let mut rig = start_pair(lab, AckMode::Memory);
        let image = take_image(&rig, 0);
        commit_until_checkpoint(&rig);
        rig.cut_power(&[0, 1]);
        rig.kill_witness();
        rig.data_disk(0, 0).restore_image(&image);
        (0..2).for_each(|node| rig.boot(node));
        assert_serves(&rig.site.nodes[rig.site.wait_for_primary()], "new");
    });
}

/// Commits `value` with the default intervals, and waits until both nodes have taken the two light
/// checkpoints that follow it.
fn commit_until_light_checkpoints(rig: &Rig, value: &str) {
    let [primary, secondary] = &rig.site.nodes;
    let before = read_checkpoint(secondary);
    commit(primary, value);
    // Full checkpoints need at least 30 s to advance the number by two.
    let has_advanced = || (read_checkpoint(primary) >= before + 2).then_some(());
    poll_until_some(Duration::from_secs(25), has_advanced).expect("two light checkpoints");
}

/// Regression test: an image from after the last full checkpoint won, and the status was OK.
fn assert_recent_image_loses(name: &'static str, ack: AckMode, restored: usize) {
    run_scenario(name, SCENARIO_TIMEOUT, move |lab| {
        let mut rig = Rig::start(lab, ack, 1, true);
        rig.site.wait_in_sync_with_primary(0);
        commit_until_light_checkpoints(&rig, "old");
        let image = take_image(&rig, restored);
        commit_until_light_checkpoints(&rig, "new");

        rig.cut_power(&[0, 1]);
        // The peer alone must have enough evidence.
        rig.kill_witness();
        rig.data_disk(restored, 0).restore_image(&image);
        (0..2).for_each(|node| rig.boot(node));
        assert_eq!(rig.site.wait_for_primary(), 1 - restored);
        assert_serves(&rig.site.nodes[1 - restored], "new");
        let replicated = fs::read_to_string(rig.replica_paths(restored)[0].join("value"));
        assert_eq!(replicated.expect("read the value"), "new");
    });
}

#[test]
fn recent_image_of_the_primary_loses() {
    assert_recent_image_loses("c-image-recent", AckMode::Fsync, 0);
}

#[test]
fn recent_image_of_either_node_loses_in_every_mode() {
    if !SITE_POWER_CUTS.should_run() {
        return;
    }
    for ack in [AckMode::Memory, AckMode::Disk, AckMode::Async] {
        assert_recent_image_loses("c-image-modes", ack, 0);
    }
    assert_recent_image_loses("c-image-modes", AckMode::Fsync, 1);
}

/// Regression test: the status claimed that the writes of the image were out of service.
#[test]
fn image_from_a_time_without_the_secondary_is_no_split_brain() {
    run_scenario("c-image-maintenance", SCENARIO_TIMEOUT, |lab| {
        let mut rig = Rig::start(lab, AckMode::Fsync, 1, true);
        rig.site.wait_in_sync_with_primary(0);
        rig.site.nodes[1].run_cli(["maintenance", "on"]);
        rig.site.nodes[0].wait_phase("Alone", REACTION_TIMEOUT);
        commit(&rig.site.nodes[0], "old");
        let image = rig.data_disk(0, 0).read_live_image(&rig.site.nodes[0].host);
        rig.site.nodes[1].run_cli(["maintenance", "off"]);
        rig.site.wait_in_sync_with_primary(0);
        commit_until_light_checkpoints(&rig, "new");

        rig.cut_power(&[0, 1]);
        rig.data_disk(0, 0).restore_image(&image);
        (0..2).for_each(|node| rig.boot(node));
        rig.site.wait_in_sync_with_primary(1);
        assert_serves(&rig.site.nodes[1], "new");
        let status = rig.site.nodes[0].wait_for_status("the copy", REACTION_TIMEOUT, |status| {
            status["conflict_copies"][0].is_object()
        });
        assert_ne!(status["conflict_copies"][0]["after_split_brain"], true);
    });
}

/// Returns a pair whose node 0 serves `image` from an image, while node 1 waits with `new`.
fn serve_from_image(lab: &Arc<Lab>) -> Rig {
    let mut rig = Rig::start(lab, AckMode::Disk, 1, true);
    rig.site.wait_in_sync_with_primary(0);
    commit_until_light_checkpoints(&rig, "old");
    // The witness misses the later checkpoints, so it lets the image start.
    rig.kill_witness();
    let image = rig.data_disk(0, 0).read_live_image(&rig.site.nodes[0].host);
    commit_until_light_checkpoints(&rig, "new");
    rig.cut_power(&[0, 1]);
    rig.start_witness();

    rig.data_disk(0, 0).restore_image(&image);
    rig.boot(0);
    assert_serves(&rig.site.nodes[0], "old");
    commit(&rig.site.nodes[0], "image");
    rig.boot(1);
    rig.site.nodes[1].wait_for_status("a split brain", REACTION_TIMEOUT, |status| {
        status["reason_code"] == "split"
    });
    let found = fs::read_to_string(rig.replica_paths(1)[0].join("value"));
    assert_eq!(found.expect("read the value"), "new");
    rig
}

fn assert_operator_chooses_after_image_has_served(name: &'static str, chosen: usize) {
    run_scenario(name, SCENARIO_TIMEOUT, move |lab| {
        let rig = serve_from_image(lab);
        let values = ["image", "new"];
        let node = &rig.site.nodes[chosen];
        if chosen == 1 {
            node.run_cli(["stop", MODULE, "--node", "a"]);
        }
        node.run_cli(["promote", MODULE, "--node", node.name, "--accept", "split"]);
        node.run_cli(["start", MODULE, "--node", "a"]);
        rig.site.wait_in_sync_with_primary(chosen);
        assert_serves(node, values[chosen]);

        let copies = rig.replica_paths(1 - chosen)[0].join(".understudy/conflicts");
        let copy = &list_entries_with_prefix(&copies, "")[0];
        let saved = fs::read_to_string(copy.join("tree/value"));
        assert_eq!(saved.expect("read the conflict copy"), values[1 - chosen]);
    });
}

#[test]
fn operator_chooses_the_peer_after_an_image_has_served() {
    assert_operator_chooses_after_image_has_served("c-image-served-b", 1);
}

#[test]
fn operator_chooses_the_image_after_it_has_served() {
    if SITE_POWER_CUTS.should_run() {
        assert_operator_chooses_after_image_has_served("c-image-served-a", 0);
    }
}

#[test]
fn generation_that_only_the_witness_knows_needs_confirmation() {
    run_scenario("c-image-generation", SCENARIO_TIMEOUT, |lab| {
        let mut rig = start_pair(lab, AckMode::Memory);
        let image = take_image(&rig, 0);
        rig.cut_power(&[1]);
        commit(&rig.site.nodes[0], "new");
        rig.cut_power(&[0]);
        rig.data_disk(0, 0).restore_image(&image);
        (0..2).for_each(|node| rig.boot(node));
        for node in &rig.site.nodes {
            assert_needs_confirmation(&rig, node, "unusable");
        }
        rig.site.nodes[1].run_cli(["promote", MODULE, "--accept", "outdated"]);
        rig.site.wait_in_sync_with_primary(1);
        assert_serves(&rig.site.nodes[1], "old");
    });
}

/// Boots a clone of node 0 from `image` while the original serves alone, and asserts that it does
/// not serve. The original is unplugged meanwhile, as if the clone had won the duplicate address.
fn assert_clone_waits(rig: &Rig, image: &[u8]) {
    let original = &rig.site.nodes[0];
    commit(original, "new");
    rig.site.set_port_forwarding(0, 0, false);
    let mut clone = rig.site.start_spare_node("clone", 1);
    (clone.name, clone.boots) = (original.name, original.boots + 1);
    let disk = LoopDisk::create(clone.host.dir.join("disk"), image.len() as u64 >> 20);
    disk.restore_image(image);
    disk.mount(&clone.host);
    let (data, config) = (
        disk.mount_point().join("data"),
        original.host.dir.join("config"),
    );
    clone.host.run([
        Path::new("mount"),
        Path::new("--bind"),
        &data,
        &clone.data[0],
    ]);
    clone
        .host
        .run([Path::new("cp"), Path::new("-a"), &config, &clone.host.dir]);
    clone.start_daemon();
    clone.send_local_module_request("start");
    assert_needs_confirmation(rig, &clone, "unusable");

    clone.power_off();
    rig.site.set_port_forwarding(0, 0, true);
    for host in [&rig.site.hub, &original.host, &rig.site.nodes[1].host] {
        host.run(["ip", "neighbour", "flush", "all"]);
    }
    rig.site.nodes[1].send_local_module_request("start");
    rig.site.nodes[1].wait_phase("Second", REACTION_TIMEOUT);
    assert_serves(original, "new");
}

#[test]
fn witness_overrules_the_consent_between_a_clone_and_the_peer() {
    run_scenario("c-clone-witness", SCENARIO_TIMEOUT, |lab| {
        let mut rig = start_pair(lab, AckMode::Fsync);
        let image = take_image(&rig, 0);
        rig.cut_power(&[1]);
        rig.site.nodes[0].wait_phase("Alone", REACTION_TIMEOUT);
        rig.site.set_port_forwarding(0, 0, false);
        rig.boot(1);
        assert_clone_waits(&rig, &image);
    });
}

#[test]
fn peer_does_not_consent_to_both_the_primary_and_its_clone() {
    run_scenario("c-clone-consent", SCENARIO_TIMEOUT, |lab| {
        let mut rig = start_pair(lab, AckMode::Disk);
        let image = take_image(&rig, 0);
        rig.site.nodes[1].run_cli(["stop", MODULE, "--node", "b"]);
        rig.site.nodes[0].wait_phase("Alone", REACTION_TIMEOUT);
        rig.kill_witness();
        assert_clone_waits(&rig, &image);
    });
}

fn assert_starts_alone_after_site_power_cut(name: &'static str, survivor: usize, setup: Setup) {
    run_scenario(name, SCENARIO_TIMEOUT, move |lab| {
        let mut rig = start_pair_with_setup(lab, AckMode::Fsync, setup);
        let image = take_image(&rig, 1 - survivor);
        wait_until_published(&rig, commit_until_checkpoint(&rig));
        commit(&rig.site.nodes[0], "newest");
        rig.cut_power(&[0, 1]);
        rig.kill_witness();
        if let Some(etcd) = &mut rig.site.etcd {
            // `kill_witness` spares this member.
            etcd.kill_member(0);
        }
        rig.start_witness();

        rig.data_disk(1 - survivor, 0).restore_image(&image);
        rig.boot(1 - survivor);
        assert_needs_confirmation(&rig, &rig.site.nodes[1 - survivor], "power_cut");
        let has_warned = || {
            let (_, status) = rig.site.nodes[1 - survivor].try_run_cli(["status", "--json"]);
            status.contains("this disk is older").then_some(())
        };
        assert!(poll_until_some(REACTION_TIMEOUT, has_warned).is_some());
        rig.cut_power(&[1 - survivor]);

        rig.boot(survivor);
        assert_serves(&rig.site.nodes[survivor], "newest");
        let (_, status) = rig.site.nodes[survivor].try_run_cli(["status", MODULE]);
        assert!(status.contains("No flushed writes were lost"), "{status}");
        rig.boot(1 - survivor);
        rig.site.wait_in_sync_with_primary(survivor);
    });
}

#[test]
fn primary_starts_alone_after_a_power_cut_but_an_image_does_not() {
    assert_starts_alone_after_site_power_cut("c-site-primary", 0, Setup::DEFAULT);
}

#[test]
fn secondary_starts_alone_after_a_power_cut_but_an_image_does_not() {
    assert_starts_alone_after_site_power_cut("c-site-secondary", 1, Setup::DEFAULT);
}

#[test]
fn primary_starts_alone_with_etcd_but_an_image_does_not() {
    if SITE_POWER_CUTS.should_run() {
        assert_starts_alone_after_site_power_cut("c-site-etcd-a", 0, WITH_ETCD);
    }
}

#[test]
fn secondary_starts_alone_with_etcd_but_an_image_does_not() {
    if SITE_POWER_CUTS.should_run() {
        assert_starts_alone_after_site_power_cut("c-site-etcd-b", 1, WITH_ETCD);
    }
}

#[test]
fn either_node_starts_alone_with_unflushed_writes_with_ack_disk() {
    if !SITE_POWER_CUTS.should_run() {
        return;
    }
    for survivor in 0..2 {
        run_scenario("c-site-disk", SCENARIO_TIMEOUT, move |lab| {
            let mut rig = Rig::start(lab, AckMode::Disk, 1, true);
            rig.site.wait_in_sync_with_primary(0);
            fs::write(rig.site.nodes[0].mounted_dir().join("value"), "new").expect("write");
            rig.cut_power(&[0, 1]);
            rig.boot(survivor);
            assert_serves(&rig.site.nodes[survivor], "new");
        });
    }
}

#[test]
fn commit_that_only_the_primary_has_survives_a_power_cut_with_ack_async() {
    if !SITE_POWER_CUTS.should_run() {
        return;
    }
    run_scenario("c-site-async", SCENARIO_TIMEOUT, |lab| {
        // The primary must not give the frozen secondary up before the power cut.
        let setup = Setup {
            profile: "wan",
            ..Setup::DEFAULT
        };
        let mut rig = Rig::start_with_setup(lab, AckMode::Async, 1, true, setup);
        rig.site.wait_in_sync_with_primary(0);
        rig.site.nodes[1].freeze();
        commit(&rig.site.nodes[0], "new");
        rig.cut_power(&[0, 1]);
        rig.boot(1);
        assert_needs_confirmation(&rig, &rig.site.nodes[1], "power_cut");
        rig.boot(0);
        assert_serves(&rig.site.nodes[rig.site.wait_for_primary()], "new");
    });
}

/// The mode in which the writes were acknowledged counts, not the one that is configured now.
#[test]
fn node_waits_after_a_power_cut_with_ack_memory() {
    run_scenario("c-site-memory", SCENARIO_TIMEOUT, |lab| {
        let mut rig = start_pair(lab, AckMode::Memory);
        wait_until_published(&rig, commit_until_checkpoint(&rig));
        rig.cut_power(&[0, 1]);
        rig.site.setup.ack = "fsync";
        rig.boot(0);
        assert_needs_confirmation(&rig, &rig.site.nodes[0], "power_cut");
    });
}
