//! Faults that a running pair does not notice, but that would fail a takeover, are reported.

use crate::SCENARIO_TIMEOUT;
use crate::backup::{run, wait_until};
use crate::conditions::wait_until_ok;
use std::time::{Duration, Instant};
use tests::cluster::{Node, PORT, Setup, Site};
use tests::engine::poll_until_some;
use tests::lab::{helper_binary, run_scenario};

#[test]
fn obstacles_are_named_on_both_nodes_until_they_are_removed() {
    run_scenario("c-obstacles", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, Setup::default());
        wait_until_ok(&site);
        let [primary, secondary] = &site.nodes;
        let (hand, host) = (helper_binary(), secondary.host.dir.display());
        let faults = format!(
            "mount --bind /dev/null /dev/fuse
            for record in {host}/state/replicas/*.json; do mount --bind /dev/null $record; done
            mount -t tmpfs tmpfs /sys/fs/cgroup
            echo 9 | tee /sys/fs/cgroup/pids.max /sys/fs/cgroup/pids.current
            mkdir other; {} till 0.0.0.0:{PORT} other > /dev/null 2>&1 &
            echo $! > listener",
            hand.display()
        );
        run(secondary, &faults);
        // No check names the port, so the secondary has to learn it from the primary.
        let port = format!("TCP port {PORT}");
        for cause in ["/dev/fuse", "replica record", "too few processes", &port] {
            for node in &site.nodes {
                let pattern = format!("b may be unable to take over.*{cause}");
                wait_until(
                    node,
                    &format!("understudy status --json | grep '{pattern}'"),
                );
            }
        }
        let plan = run(primary, "understudy swap ledger --dry-run");
        assert!(!plan.contains("may not work"), "{plan}");
        let repair = format!("umount /dev/fuse {host}/state/replicas/*.json; kill $(cat listener)");
        run(secondary, &repair);
        run(secondary, "umount --lazy /sys/fs/cgroup");
        wait_until_ok(&site);
    });
}

/// The status may be OK for one second without a result, but not until the second failure.
#[test]
fn restarted_daemon_probes_without_waiting_for_the_interval() {
    run_scenario("c-first-probe", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::start_in_sync(lab, Setup::default());
        let secondary = &mut site.nodes[1];
        secondary.kill_daemon();
        run(secondary, "mount --bind /dev/null /dev/fuse");
        secondary.start_daemon();
        let mut first_ok_at = None;
        let is_named = || {
            let asked_at = Instant::now();
            let (code, text) = secondary.try_run_cli(["status", "--check"]);
            if code == Some(0) {
                let elapsed = asked_at - *first_ok_at.get_or_insert_with(Instant::now);
                assert!(elapsed < Duration::from_secs(2), "OK for {elapsed:?}");
            }
            text.contains("/dev/fuse").then_some(())
        };
        poll_until_some(Duration::from_secs(15), is_named).expect("the obstacle is named");
    });
}

/// Calls `BTRFS_IOC_SUBVOL_CREATE` 256 times in one process.
const CREATE_MANY_SUBVOLUMES: &str = r#"open $dir, "<", ".";
    for (1..256) { $args = pack "q a4088", 0, $_; ioctl $dir, 0x5000940e, $args or die }"#;

/// Regression test: `config check` passed, and the resync failed with "ID #1".
#[test]
fn btrfs_subvolume_is_refused_or_named_until_it_is_replaced() {
    run_scenario("c-subvolume", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::create_without_starting(lab, Setup::default());
        let primary = &site.nodes[0];
        let disk = primary.host.dir.join("disk").display().to_string();
        let data = primary.data[0].display().to_string();
        let subvolume = format!("{data}/deep/inner");

        // Other subvolumes do not matter, even if they fill the kernel's first list. The disk is in
        // memory, because each of them may cost a commit.
        let layout = format!(
            "mount --mkdir -t tmpfs tmpfs {disk}
            truncate -s 256M {disk}/image; mkfs.btrfs -q {disk}/image
            mount -o loop {disk}/image {disk}
            cd {disk}; mkdir -p data/deep other
            (cd other; perl -e '{CREATE_MANY_SUBVOLUMES}')
            btrfs subvolume create beside
            btrfs subvolume create data/deep/inner
            echo content > data/deep/inner/file
            mount --bind data {data}"
        );
        run(primary, &layout);
        let named = format!("contains the Btrfs subvolume {subvolume}");
        let (code, text) = primary.try_run_cli(["config", "check"]);
        assert!(code != Some(0) && text.contains(&named), "{text}");
        let mount = [
            "mount",
            &data,
            "--to",
            "127.0.0.1:9",
            "--insecure",
            "--alone",
        ];
        let (code, text) = primary.try_run_cli(mount);
        assert!(code == Some(3) && text.contains(&named), "{text}");

        replace_subvolume(primary, &subvolume);
        primary.run_cli(["config", "check"]);
        site.perform_first_start();
        let [primary, secondary] = &site.nodes;
        assert_eq!(
            run(secondary, &format!("cat {subvolume}/file")).trim(),
            "content"
        );

        // Only another path to the directory permits this.
        run(
            primary,
            &format!("btrfs subvolume create {disk}/data/later"),
        );
        let pattern = format!("contains the Btrfs subvolume {data}/later");
        wait_until(
            secondary,
            &format!("understudy status --json | grep '{pattern}'"),
        );
        primary.run_cli(["resync", "ledger", "--full", "--no-preserve", "--no-wait"]);
        wait_until(
            primary,
            "understudy status --json | grep 'primary contains a Btrfs subvolume'",
        );

        run(
            primary,
            &format!("btrfs subvolume delete {disk}/data/later"),
        );
        wait_until_ok(&site);
    });
}

/// Runs the commands of the manual for the subvolume at `path`.
fn replace_subvolume(node: &Node, path: &str) {
    let manual = include_str!("../../../docs/guarantees.md");
    let commands = tests::manual::list_code_blocks(manual, "Btrfs subvolumes")[0];
    run(node, &commands.replace("/srv/data/sub", path));
}
