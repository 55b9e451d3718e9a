//! The directory of a node that is not the primary is read-only, and stays so.

use crate::SCENARIO_TIMEOUT;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::{fs, io};
use tests::cluster::site::REACTION_TIMEOUT;
use tests::cluster::{MODULE, Setup, Site};
use tests::engine::poll_until_some;
use tests::lab::run_scenario;
use tests::tree::{Ignore, list_tree_differences};

/// Regression test: recording the consent that the primary requests after its secondary has stopped
/// removed the read-only mount, and nothing restored it.
#[test]
fn stopped_node_stays_write_protected() {
    run_scenario("c-protected", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, Setup::default());
        let node = &site.nodes[1];
        // Opening an existing file for writing tests the mount without changing the replica.
        let is_protected = || {
            fs::File::options()
                .write(true)
                .open(node.mounted_dir().join(".understudy/identity"))
                .is_err_and(|err| err.kind() == io::ErrorKind::ReadOnlyFilesystem)
        };
        let becomes_protected =
            || poll_until_some(REACTION_TIMEOUT, || is_protected().then_some(())).is_some();
        node.send_local_module_request("stop");
        node.wait_phase("Stopped", REACTION_TIMEOUT);
        site.nodes[0].wait_phase("Alone", REACTION_TIMEOUT);
        assert!(becomes_protected(), "the directory is writable after stop");

        let dir = node.data[0].display();
        let script = format!("umount -l {dir} && ! touch {dir}/new && umount -l {dir}");
        node.host.run(["sh", "-c", &script]);
        assert!(becomes_protected(), "the read-only mount was not restored");

        node.send_local_module_request("start");
        site.wait_in_sync_with_primary(0);
    });
}

/// Regression test: the directory was uncovered between two engines, and the second one refused to
/// start because a reader had entered it.
#[test]
fn respawning_reader_does_not_prevent_a_takeover() {
    run_scenario("c-reader", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::start_in_sync(lab, Setup::default());
        let [a, b] = &site.nodes;
        fs::write(a.mounted_dir().join("canary"), "text").expect("write a file");
        let script = format!(
            "(while :; do sh -c 'while exec 5< {}/canary; do sleep 0.01; done'; \
             done) > /dev/null 2>&1 &",
            b.data[0].display()
        );
        b.host.run(["sh", "-c", &script]);
        site.power_off(0);
        let b = &site.nodes[1];
        b.wait_phase("Alone", REACTION_TIMEOUT);
        let codes = b.logged_reason_codes();
        assert!(!codes.contains(&"engine_failed".to_owned()), "{codes:?}");
    });
}

#[test]
fn backing_directory_is_never_writable_during_role_changes() {
    run_scenario("c-covered", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, Setup::default());
        let a = &site.nodes[0];
        // The replicating mount hides this file, so only the backing directory can
        // grant the access.
        let files = site
            .nodes
            .each_ref()
            .map(|node| node.mounted_dir().join(".understudy/identity"));
        let is_writable =
            |file: &std::path::Path| rustix::fs::access(file, rustix::fs::Access::WRITE_OK).is_ok();
        let is_done = std::sync::Arc::new(AtomicBool::new(false));
        let should_stop = is_done.clone();
        let observer = std::thread::spawn(move || {
            while !should_stop.load(SeqCst) {
                assert_eq!(files.iter().find(|file| is_writable(file)), None);
                std::thread::sleep(std::time::Duration::from_millis(1));
            }
        });
        a.run_cli(["swap", MODULE]);
        site.wait_in_sync_with_primary(1);
        site.nodes[1].kill_named_process("engine");
        site.wait_in_sync_with_primary(0);
        site.stop_module_on_both_nodes();
        is_done.store(true, SeqCst);
        observer.join().expect("the directories stay covered");
    });
}

/// Regression test: the write and every later resync failed with `ETXTBSY`.
#[test]
fn program_on_the_secondary_does_not_block_replication() {
    run_scenario("c-program", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, Setup::default());
        let [a, b] = &site.nodes;
        let program = format!("{}/program", a.data[0].display());
        let install = |source: &str| {
            a.host.run(["cp", source, &program]);
            let content = fs::read(source).expect("read the program");
            let read_copy = || {
                fs::read(b.mounted_dir().join("program"))
                    .ok()
                    .filter(|copy| *copy == content)
            };
            poll_until_some(REACTION_TIMEOUT, read_copy).expect("the program is replicated");
        };
        install("/bin/sh");
        // The secondary keeps a file that it has written open, which also prevents its execution.
        b.run_cli(["stop", MODULE, "--node", "b"]);
        let script = "(sleep 600; :) > /dev/null 2>&1 &";
        b.host.try_run(["env", &program, "-c", script]);
        b.send_local_module_request("start");
        install("/bin/true");
        site.wait_in_sync_with_primary(0);
        a.run_cli(["swap", MODULE]);
        b.host.run([&program]);
    });
}

/// Regression test: the nodes served different data after such a write, and the status was OK.
#[test]
fn writes_between_a_power_cut_and_the_daemon_are_preserved_and_reported() {
    assert_writes_after_a_power_cut_are_found("c-boot-writes", |_, _| {});
}

/// Regression test: only an engine recorded the unprotected time, so a second boot hid it.
#[test]
fn writes_before_a_late_protection_are_found_after_another_boot() {
    assert_writes_after_a_power_cut_are_found("c-boot-twice", |site, index| {
        site.nodes[index].run_cli(["guard-at-boot"]);
        site.power_off(index);
        site.boot(index);
    });
}

/// Regression test: the daemon protected the directory without recording the unprotected time.
#[test]
fn writes_before_a_daemon_without_an_engine_are_found_after_another_boot() {
    assert_writes_after_a_power_cut_are_found("c-boot-daemon", |site, index| {
        // Without its peer, the node starts no engine.
        let node = &mut site.nodes[index];
        node.start_daemon();
        let identity = node.mounted_dir().join(".understudy/identity");
        let is_protected = || rustix::fs::access(&identity, rustix::fs::Access::WRITE_OK).err();
        poll_until_some(REACTION_TIMEOUT, is_protected).expect("the directory is protected");
        node.stop_daemon();

        site.power_off(index);
        site.boot(index);
    });
}

/// Regression test: by its change time, a write before the step preceded the boot.
#[test]
fn writes_before_a_forward_step_of_the_clock_are_found() {
    assert_writes_after_a_power_cut_are_found("c-boot-clock", |site, index| {
        // The hosts share the machine's clock. Instead of a step, a later boot claims to have
        // begun with the time of this one.
        let clock_at_boot = site.nodes[index]
            .host
            .run(["date", "-r", "/proc", "+@%s.%N"]);
        site.power_off(index);
        site.boot(index);
        let host = &site.nodes[index].host;
        host.run(["touch", "-d", clock_at_boot.trim(), "/proc"]);
    });
}

fn assert_writes_after_a_power_cut_are_found(name: &str, after_job: fn(&mut Site, usize)) {
    run_scenario(name, SCENARIO_TIMEOUT, move |lab| {
        let mut site = Site::start_in_sync(lab, Setup::default());
        for name in ["a", "b"] {
            fs::write(site.nodes[0].mounted_dir().join(name), "flushed").expect("write a file");
        }
        // After a clean stop, no resync looks at these files unless it knows of a change.
        site.stop_module_on_both_nodes();
        site.nodes[0].run_cli(["start", MODULE]);
        site.wait_in_sync_with_primary(0);
        site.power_off(0);
        site.power_off(1);

        // Each node modifies another file, and creates one.
        for index in [0, 1] {
            site.boot(index);
            let node = &site.nodes[index];
            let (name, dir) = (node.name, node.data[0].display());
            let job = format!("cd {dir}; echo edit-{name} > {name}; echo new-{name} > {name}.new");
            node.host.run(["sh", "-ec", &job]);
            after_job(&mut site, index);
        }
        site.nodes.iter_mut().for_each(|node| node.start_daemon());
        let primary = site.wait_for_primary();

        let [a, b] = site.nodes.each_ref().map(|node| node.backing_dir());
        let list_differences = || list_tree_differences(&a, &b, &Ignore::default());
        let is_equal = || list_differences().is_empty().then_some(());
        let found = poll_until_some(REACTION_TIMEOUT, is_equal);
        assert!(found.is_some(), "{:?}", list_differences());
        site.wait_in_sync_with_primary(primary);

        // Every version is in a replica or in a conflict copy.
        for (name, text) in [
            ("a", "flushed"),
            ("b", "flushed"),
            ("a", "edit-a"),
            ("b", "edit-b"),
            ("a.new", "new-a"),
            ("b.new", "new-b"),
        ] {
            let mut grep = Command::new("grep");
            grep.args(["-rq", "--include", name, text]).args([&a, &b]);
            assert!(grep.status().expect("run grep").success(), "{name}: {text}");
        }
        site.nodes[primary].wait_for_status("a warning", REACTION_TIMEOUT, |status| {
            status["summary"]["level"] == "warning"
        });
    });
}
