//! Random operations while `adversary.py` runs on both nodes.

use super::{SECRET, create_site, format_adversary};
use crate::backup::{build_script, run, spawn, wait_until};
use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::Duration;
use tests::cluster::{MODULE, Node, REACTION_TIMEOUT, Site};
use tests::lab::run_scenario;
use tests::rng::{Rng, choose_and_print_seed};

const LONG_RUN: testbed::SlowSuite = testbed::SlowSuite {
    name: "200 operations beside a hostile user",
    files: &[],
};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Operation {
    Backup,
    Restore,
    Swap,
    Failover,
    /// The only operation in which a takeover may fail.
    SwapWhileParentMoves,
}

const OPERATIONS: [Operation; 5] = [
    Operation::Backup,
    Operation::Restore,
    Operation::Swap,
    Operation::Failover,
    Operation::SwapWhileParentMoves,
];

/// Describes the canary, including change times, and lists the files that contain its secret.
fn inspect_canary(lab: &Path) -> String {
    let script = format!(
        "find canary -printf '%p %m %U %G %n %C@\\n'; grep -rls '{SECRET}' canary backup \
         ?/data/user ?/data/.understudy-restore"
    );
    let output = Command::new("sh")
        .args(["-c", &script])
        .current_dir(lab)
        .output();
    String::from_utf8(output.expect("run a shell").stdout).expect("UTF-8")
}

/// Samples the mount tables of both nodes.
struct MountMonitor(mpsc::Sender<()>, JoinHandle<bool>);

impl MountMonitor {
    fn start(site: &Site) -> MountMonitor {
        let tables = site
            .nodes
            .each_ref()
            .map(|node| format!("/proc/{}/mounts", node.host.init_pid()));
        let (stop, stopped) = mpsc::channel();
        let has_canary =
            |table| fs::read_to_string(table).is_ok_and(|text| text.contains("/canary"));
        let watch = move || loop {
            let is_last =
                stopped.recv_timeout(Duration::from_millis(5)) != Err(RecvTimeoutError::Timeout);
            let is_covered = tables.clone().into_iter().any(has_canary);
            if is_covered || is_last {
                return is_covered;
            }
        };
        MountMonitor(stop, std::thread::spawn(watch))
    }

    /// Returns true if anything was mounted on the canary.
    fn stop(self) -> bool {
        drop(self.0);
        self.1.join().expect("the monitor does not panic")
    }
}

/// Makes the application use its working directory, like a database. It runs as root, so by
/// following the path it would write into the canary itself.
fn pin_application_to_its_directory(site: &mut Site) {
    // The number is FUSE_SUPER_MAGIC.
    const WRAPPER: &str =
        r#"'cd "$3" && [ $(stat -f -c %t .) = 65735546 ] && exec "$0" "$1" "$2" .'"#;
    site.keep_config_at_boot();
    for node in &site.nodes {
        node.edit_module(|text| {
            text.replace("run = [", &format!("run = ['/bin/sh', '-c', {WRAPPER}, "))
        });
    }
}

fn start_adversary(node: &Node, rng: &mut Rng) {
    run(node, &format!("{} &", format_adversary(rng.next_u64(), "")));
}

/// Performs `operation` and waits until the pair is in sync. Returns false if its command failed,
/// which is acceptable only if the user can have caused that by changing its input.
fn perform(site: &mut Site, operation: Operation, rng: &mut Rng) -> bool {
    let primary = site.wait_for_primary();
    let node = &site.nodes[rng.pick(&[0, 1])];
    let succeeds = |script| {
        let output = node.host.try_run(build_script(node, script));
        eprint!("{}", String::from_utf8_lossy(&output.stderr));
        output.status.success()
    };
    let mut is_done = true;
    match operation {
        // The user changes `backup`, so the command must not write there.
        Operation::Backup => drop(run(
            node,
            "rm -rf private; mkdir -m 700 private private/new
             understudy backup ledger -- rsync -aR $DATA/user private/new
             chmod 755 private/new; mv backup private/old; mv private/new backup",
        )),
        Operation::Restore => {
            const RESTORE: &str = "understudy restore ledger --from backup --path $DATA/user --yes";
            let output = node.host.try_run(build_script(node, RESTORE));
            let error = String::from_utf8_lossy(&output.stderr);
            is_done = output.status.success();
            // The error must name the user's file or the work area that the user has tampered with.
            let is_caused_by_user = matches!(output.status.code(), Some(1 | 3))
                && ["user", ".understudy-restore"]
                    .iter()
                    .any(|name| error.contains(name));
            assert!(is_done || is_caused_by_user, "{error}");
        }
        Operation::Swap => {
            node.run_cli(["swap", MODULE]);
            site.wait_in_sync_with_primary(1 - primary);
        }
        Operation::Failover => {
            site.power_off(primary);
            site.nodes[1 - primary].wait_phase("Alone", REACTION_TIMEOUT);
            site.power_on(primary);
            site.wait_in_sync_with_primary(1 - primary);
            start_adversary(&site.nodes[primary], rng);
        }
        Operation::SwapWhileParentMoves => {
            run(node, "touch home/moving");
            let mut mover = spawn(node, &format_adversary(rng.next_u64(), "move_parent"));
            is_done = succeeds("timeout 5 $U swap ledger");
            run(node, "rm home/moving");
            assert!(mover.wait().expect("wait for the adversary").success());
            // Repeated failures stop the module on that node.
            wait_until(node, "understudy start ledger");
        }
    }
    site.wait_in_sync_with_primary(site.wait_for_primary());
    is_done
}

fn run_operations(cluster: u64, count: usize) {
    let name = format!("c-adversary-{cluster}");
    let limit = SCENARIO_TIMEOUT + Duration::from_secs(20) * count as u32;
    run_scenario(&name.clone(), limit, move |lab| {
        let mut rng = Rng::new(choose_and_print_seed(&name) ^ cluster);
        let mut site = create_site(lab);
        pin_application_to_its_directory(&mut site);
        let canary = inspect_canary(&lab.dir);
        site.perform_first_start();
        let clients = site.start_clients(&name);
        site.nodes
            .iter()
            .for_each(|node| start_adversary(node, &mut rng));
        let mut outcomes = BTreeMap::new();
        for index in 0..count {
            let operation = OPERATIONS
                .get(index)
                .copied()
                .unwrap_or_else(|| rng.pick(&OPERATIONS));
            eprintln!("{name}: operation {index}: {operation:?}");
            let monitor = MountMonitor::start(&site);
            let is_done = perform(&mut site, operation, &mut rng);
            *outcomes.entry((operation, is_done)).or_insert(0) += 1;
            assert!(!monitor.stop(), "the canary was covered");
            assert_eq!(inspect_canary(&lab.dir), canary);
            clients.wait_for_acks(20, WORK_TIMEOUT);
        }
        eprintln!("{name}: outcomes: {outcomes:?}");
        for node in &site.nodes {
            wait_until(node, "grep -q enter home/log");
            eprintln!("{}", run(node, "sort home/log | uniq -c"));
        }
        let primary = site.wait_for_primary();
        site.stop_and_assert_no_data_loss(primary, clients, None);
    });
}

#[test]
fn each_operation_withstands_a_hostile_user() {
    run_operations(0, OPERATIONS.len());
}

#[test]
fn many_operations_withstand_a_hostile_user() {
    if LONG_RUN.should_run() {
        // The operations mostly wait, so four clusters share them.
        std::thread::scope(|scope| {
            for cluster in 1..=4 {
                scope.spawn(move || run_operations(cluster, 50));
            }
        });
    }
}

#[test]
fn control_detects_a_canary_that_is_read_changed_or_covered() {
    run_scenario("c-adversary-control", SCENARIO_TIMEOUT, |lab| {
        let site = create_site(lab);
        for attack in [
            "cp canary/data/text $DATA/user",
            "chown 65534 canary/data/text",
        ] {
            let before = inspect_canary(&lab.dir);
            run(&site.nodes[0], attack);
            assert_ne!(inspect_canary(&lab.dir), before);
        }
        let monitor = MountMonitor::start(&site);
        run(&site.nodes[1], "mount --bind $DATA home/decoy0/data");
        assert!(monitor.stop());
    });
}
