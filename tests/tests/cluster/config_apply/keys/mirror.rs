//! The top-level keys of a mirror.

use super::super::with_witness;
use super::Class::{Live, Swap};
use super::rig::{Rig, wait_for_text, wait_until};
use super::{Case, Suite};
use std::fs;
use tests::cluster::REACTION_TIMEOUT;

#[test]
fn mirror_settings() {
    SUITE.run_in_full_tier();
}

#[test]
fn placement_of_a_mirror() {
    PLACEMENT.run_in_full_tier();
}

/// Returns the targets of the file descriptors of the primary's engine.
fn list_engine_files(rig: &Rig) -> String {
    let pid = rig.site.nodes[rig.primary()].engine_pid();
    let entries = fs::read_dir(format!("/proc/{}/fd", pid.expect("an engine")));
    let entries = entries.expect("list the descriptors").flatten();
    let targets = entries.filter_map(|entry| fs::read_link(entry.path()).ok());
    format!("{:?}", targets.collect::<Vec<_>>())
}

/// Stops the module on `a` or `b` until the other node serves alone, and starts it again.
fn restart_on(rig: &Rig, index: usize, while_stopped: impl FnOnce()) {
    let node = &rig.site.nodes[index];
    node.send_local_module_request("stop");
    node.wait_state("STOP", REACTION_TIMEOUT);
    rig.site.nodes[1 - index].wait_phase("Alone", REACTION_TIMEOUT);
    while_stopped();
    node.send_local_module_request("start");
}

fn assert_low_space_until_unset(rig: &Rig, key: &str, text: &str) {
    wait_for_text(text, || {
        rig.site.nodes[0].try_run_cli(["status", "--json"]).1
    });
    rig.unset("modules/ledger/module.toml", key);
    rig.apply_preparation();
}

pub(super) const SUITE: Suite = Suite {
    name: "c-keys-mirror",
    start: |lab| {
        let rig = Rig::create(lab, with_witness());
        rig.set_cluster("times.settle = '1s'");
        rig.set_module("resync_max_rate = '10KiB/s'");
        rig.start_mirror()
    },
    cases: &[
        Case {
            keys: "module.ack",
            class: Swap,
            change: |rig| rig.set_module("ack = 'fsync'"),
            // Only a primary that acknowledges writes early reports a lag.
            observe: |rig| {
                let status = || rig.status(rig.primary());
                wait_until("the lag", status, |status| status["lag"].is_object());
            },
        },
        Case {
            keys: "module.template module.hostname",
            class: Swap,
            change: |rig| rig.set_module("template = 'mirror'\nhostname = 'books'"),
            observe: |rig| {
                let pid = rig.list_applications().into_values().next();
                let pid = pid.expect("an application").to_string();
                let environment = fs::read_to_string(format!("/proc/{pid}/environ"));
                assert!(environment.is_ok_and(|text| text.contains("/templates/mirror")));
                let mut uname = std::process::Command::new("nsenter");
                let output = uname.args(["-t", &pid, "-u", "uname", "-n"]).output();
                assert_eq!(output.expect("run nsenter").stdout, b"books\n");
            },
        },
        Case {
            keys: "module.transport",
            class: Swap,
            change: |rig| rig.set_module("transport = 'plain'"),
            observe: |rig| {
                assert!(!list_engine_files(rig).contains("io_uring"));
                (0..2).for_each(|at| assert_eq!(rig.status(at)["transport"]["name"], "plain"));
            },
        },
        Case {
            keys: "module.low_latency",
            class: Swap,
            change: |rig| rig.set_module("low_latency = true"),
            observe: |rig| assert!(list_engine_files(rig).contains("/dev/cpu_dma_latency")),
        },
        Case {
            keys: "module.keep_throttling",
            class: Swap,
            change: |rig| rig.set_module("keep_throttling = true"),
            // The effect needs a throttled disk, so this uses the reports of the engines.
            observe: |rig| {
                (0..2).for_each(|at| assert_eq!(rig.engine_spec(at)["keeps_throttling"], true));
            },
        },
        Case {
            keys: "module.recovery_points",
            class: Swap,
            change: |rig| rig.set_module("recovery_points = 'events'"),
            observe: |rig| drop(rig.run_cli("rewind ledger --mark")),
        },
        Case {
            keys: "module.idmap",
            class: Swap,
            change: |rig| rig.set_module("idmap = true"),
            // The effect depends on the kernel, so this uses the reports of the engines.
            observe: |rig| (0..2).for_each(|at| assert_eq!(rig.engine_spec(at)["idmap"], true)),
        },
        Case {
            keys: "module.snapshot_budget",
            class: Swap,
            change: |rig| rig.set_module("snapshot_budget = '7MiB'"),
            // The resync that this starts would take half an hour.
            observe: |rig| {
                let primary = rig.primary();
                let script = "head -c 18M /dev/urandom > $LAB/data/large";
                restart_on(rig, 1 - primary, || drop(rig.run_on(primary, script)));
                let read_budget = || rig.status(1 - primary)["snapshot"]["budget_bytes"].clone();
                wait_until("the snapshot", read_budget, |budget| *budget == 7 << 20);
            },
        },
        Case {
            keys: "module.resync_max_rate",
            class: Live,
            change: |rig| rig.set_module("resync_max_rate = '100MiB/s'"),
            observe: |rig| rig.wait_until_ok(),
        },
        Case {
            keys: "application.probe",
            class: Live,
            change: |rig| {
                rig.write_module_script("probe", "echo $UNDERSTUDY_NODE >> $LAB/probed");
                rig.set_module("application.probe = 'probe'");
            },
            observe: |rig| {
                let primary = rig.swap();
                rig.wait_for_file("probed", rig.site.nodes[primary].name);
            },
        },
        Case {
            keys: "module.preferred_node module.failback",
            class: Live,
            change: |rig| {
                let name = rig.site.nodes[rig.primary()].name;
                rig.set_module(&format!("preferred_node = '{name}'\nfailback = true"));
            },
            observe: |rig| {
                let preferred = rig.primary();
                restart_on(rig, preferred, || ());
                rig.site.wait_in_sync_with_primary(preferred);
            },
        },
        Case {
            keys: "module.verify_interval",
            class: Live,
            change: |rig| rig.set_module("verify_interval = '1s'"),
            observe: |rig| {
                let primary = &rig.site.nodes[rig.primary()];
                crate::backup::wait_until(
                    primary,
                    "understudy status ledger | grep 'verify .*last result'",
                );
            },
        },
        Case {
            keys: "module.start_after_power_cut",
            class: Live,
            change: |rig| rig.set_module("start_after_power_cut = true"),
            observe: |rig| {
                let primary = rig.primary();
                rig.site.nodes[1 - primary].freeze();
                rig.site.power_off(primary);
                rig.site.power_off(1 - primary);
                rig.site.power_on(primary);
                rig.site.nodes[primary].wait_phase("Alone", REACTION_TIMEOUT);
                rig.site.power_on(1 - primary);
                rig.site.wait_in_sync_with_primary(primary);
            },
        },
        Case {
            keys: "backup.schedule backup.command backup.timeout",
            class: Live,
            change: |rig| {
                rig.write_module_script("backup", "sleep 600");
                rig.set_module(
                    "[backup]\nschedule = '* * * * * *'\ncommand = ['backup']\ntimeout = '1s'",
                );
            },
            observe: |rig| wait_for_text("did not finish within 1s", || rig.status(0).to_string()),
        },
        Case {
            keys: "backup.max_size",
            class: Live,
            change: |rig| rig.set_module("backup.max_size = '1MiB'\nbackup.timeout = '20s'"),
            observe: |rig| {
                let overwrite = "dd if=/dev/zero of=$LAB/data/large bs=1M count=2 conv=notrunc";
                wait_for_text("view was lost", || {
                    rig.run_on(rig.primary(), overwrite);
                    rig.status(0).to_string()
                });
                rig.unset("modules/ledger/module.toml", "backup");
                rig.apply_preparation();
            },
        },
        Case {
            keys: "module.space_warning",
            class: Live,
            change: |rig| rig.set_module("space_warning = '100%'"),
            observe: |rig| assert_low_space_until_unset(rig, "space_warning", "B free on b"),
        },
        Case {
            keys: "module.inode_warning",
            class: Live,
            change: |rig| rig.set_module("inode_warning = '100%'"),
            observe: |rig| assert_low_space_until_unset(rig, "inode_warning", "inodes free on b"),
        },
        Case {
            keys: "module.audit",
            class: Live,
            change: |rig| {
                let script = "echo \"colour = $UNDERSTUDY_NODE\"; echo \"$UNDERSTUDY_LOCAL_PATHS\" \
                              >> $LAB/local";
                rig.write_module_script("audit", script);
                rig.set_module("audit = 'audit'");
            },
            observe: |rig| {
                let status = || rig.site.nodes[0].try_run_cli(["status", "--json"]).1;
                wait_for_text("drift", status);
            },
        },
        Case {
            keys: "module.local_paths",
            class: Live,
            change: |rig| rig.set_module("local_paths = ['/var/cache/one', '/two']"),
            observe: |rig| rig.wait_for_file("local", "/var/cache/one:/two"),
        },
        Case {
            keys: "module.jobs",
            class: Live,
            change: |rig| rig.set_module("jobs = ['/etc/cron.d/understudy-test']"),
            observe: |rig| rig.wait_for_output(0, "cat $LAB/a/state/*.jobs", "understudy-test"),
        },
        Case {
            keys: "module.owners",
            class: Live,
            change: |rig| rig.set_module("owners = ['nobody']"),
            observe: |rig| rig.wait_for_output(0, "cat $LAB/a/state/desired/*", "user nobody"),
        },
    ],
};

pub(super) const PLACEMENT: Suite = Suite {
    name: "c-keys-placement",
    start: |lab| {
        let rig = Rig::create(lab, with_witness());
        rig.set_cluster("times.settle = '1h'");
        rig.set_module("preferred_node = 'a'\nfailback = true");
        rig.write(
            "a/config/modules/agent/module.toml",
            "schema = 1\nkind = 'service'\nnodes = ['a']\nboot = 'on'\ndepends_on = ['ledger']\n\
             application.run = ['$LAB/launch', '/bin/sleep', '3600']",
        );
        rig.start_mirror()
    },
    cases: &[
        // The restart of the daemons must not restart the service that depends on the mirror.
        Case {
            keys: "module.preferred_node",
            class: Live,
            change: |rig| {
                wait_until(
                    "both applications",
                    || rig.count_starts(),
                    |count| *count == 2,
                );
                rig.set_module("preferred_node = 'b'");
            },
            // The next case observes the failback.
            observe: |rig| assert_eq!(rig.primary(), 0),
        },
        Case {
            keys: "times.settle",
            class: Live,
            change: |rig| {
                rig.run_cli("module remove agent --yes");
                rig.set_cluster("times.settle = '15s'");
            },
            observe: |rig| rig.site.wait_in_sync_with_primary(1),
        },
    ],
};
