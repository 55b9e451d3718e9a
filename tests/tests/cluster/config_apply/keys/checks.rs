//! The keys of health checks. Each case applies a check that passes, and then makes it fail.

use super::super::with_witness;
use super::Class::Live;
use super::rig::{MODULE, Rig, wait_until};
use super::{Case, Suite};
use serde_json::Value;
use std::collections::BTreeMap;

#[test]
fn health_checks() {
    SUITE.run_in_full_tier();
}

/// Responds with the status in the file `http-status` and the body in `http-body`.
const WEB_SERVER: &str = r#"sed '/^\r$/q' > /dev/null
printf 'HTTP/1.1 %s X\r\nContent-Length: 4\r\n\r\n%s' $(cat $LAB/http-status $LAB/http-body)"#;

/// Records the result of each run. It fails while `sick` exists, and is slow while `slow` exists.
const SCRIPT: &str = "[ ! -e $LAB/slow ] || sleep 3
if [ -e $LAB/sick ]; then echo failed >> $LAB/runs; exit 1; fi
echo passed >> $LAB/runs";

/// Replaces all checks with one whose failure is only logged.
pub(super) fn replace_check(rig: &Rig, keys: &str) {
    rig.set_module("check = [{ interval = '1s', fall = 1, on_failure = 'log' }]");
    set_check(rig, keys);
}

fn set_check(rig: &Rig, keys: &str) {
    rig.set_in_last(MODULE, "check", keys);
}

fn read_check(rig: &Rig) -> Value {
    rig.status(0)["checks"][0].clone()
}

#[track_caller]
fn wait_for_result(rig: &Rig, has_passed: bool) {
    let is_reported = |check: &Value| check["ok"] == has_passed;
    wait_until("the check's result", || read_check(rig), is_reported);
}

/// Checks that the check passes, and that it fails after `script` has run on `a`.
#[track_caller]
pub(super) fn assert_fails_after(rig: &Rig, script: &str) {
    wait_for_result(rig, true);
    rig.run_on(0, script);
    wait_for_result(rig, false);
}

fn count_runs(rig: &Rig, result: &str) -> usize {
    rig.read("runs").matches(result).count()
}

fn recover(rig: &Rig, file: &str) {
    rig.remove(file);
    wait_for_result(rig, true);
}

pub(super) const SUITE: Suite = Suite {
    name: "c-keys-checks",
    start: |lab| {
        let rig = Rig::create(lab, with_witness());
        // The check reads `/sys`, which shows the interfaces of the host that mounted it.
        for index in 0..2 {
            let script = "ip link add probe type veth peer name other
                          ip link set probe up; ip link set other up
                          mount -t sysfs sysfs /sys";
            rig.run_on(index, script);
        }
        rig.start_mirror()
    },
    cases: &[
        Case {
            keys: "check.kind check.port",
            class: Live,
            change: |rig| replace_check(rig, "kind = 'tcp'\nport = 7001"),
            observe: |rig| {
                let block = "nft 'table ip block { chain in { type filter hook input priority 0;
                             ip daddr $NET.100 tcp dport 7001 drop; }; }'";
                assert_fails_after(rig, block);
                rig.run_on(0, "nft delete table ip block");
            },
        },
        Case {
            keys: "check.kind check.address",
            class: Live,
            change: |rig| {
                rig.run_on(0, "ip address add 192.0.2.1/32 dev lo");
                rig.run_on(1, "ip address add 192.0.2.1/32 dev lo");
                replace_check(rig, "kind = 'ping'\naddress = '192.0.2.1'");
            },
            observe: |rig| assert_fails_after(rig, "ip address del 192.0.2.1/32 dev lo"),
        },
        Case {
            keys: "check.interface",
            class: Live,
            change: |rig| replace_check(rig, "kind = 'interface'\ninterface = 'probe'"),
            observe: |rig| assert_fails_after(rig, "ip link set other down"),
        },
        Case {
            keys: "check.process check.count",
            class: Live,
            change: |rig| {
                let start = "setsid $LAB/worker 600 > /dev/null 2>&1 & echo $! > $LAB/worker.pid";
                rig.run_on(0, &format!("cp /bin/sleep $LAB/worker; {start}; {start}"));
                replace_check(rig, "kind = 'process'\nprocess = 'worker'\ncount = 2");
            },
            observe: |rig| assert_fails_after(rig, "kill $(cat $LAB/worker.pid)"),
        },
        Case {
            keys: "check.url check.status check.contains",
            class: Live,
            change: |rig| {
                rig.write("http-status", "418\n");
                rig.write("http-body", "good");
                rig.serve_on_hub("TCP", 8080, "", WEB_SERVER);
                let keys =
                    "kind = 'http'\nurl = 'http://$NET.9:8080/'\nstatus = 418\ncontains = 'good'";
                replace_check(rig, keys);
            },
            observe: |rig| assert_fails_after(rig, "printf poor > $LAB/http-body"),
        },
        Case {
            keys: "check.script check.name",
            class: Live,
            change: |rig| {
                rig.write_module_script("counted", SCRIPT);
                replace_check(rig, "kind = 'script'\nscript = 'counted'\nname = 'own'");
                set_check(rig, "interval = '1h'\ntimeout = '10s'");
            },
            observe: |rig| {
                assert_eq!(read_check(rig)["name"], "own");
                assert_ne!(count_runs(rig, "passed"), 0);
            },
        },
        Case {
            keys: "check.interval",
            class: Live,
            change: |rig| set_check(rig, "interval = '10s'"),
            observe: |rig| {
                rig.write("runs", "");
                rig.wait_for_file("runs", "passed");
            },
        },
        Case {
            keys: "check.timeout",
            class: Live,
            change: |rig| set_check(rig, "interval = '1s'\ntimeout = '1s'"),
            observe: |rig| {
                assert_fails_after(rig, "touch $LAB/slow");
                recover(rig, "slow");
            },
        },
        Case {
            keys: "check.rise check.fall",
            class: Live,
            change: |rig| set_check(rig, "rise = 3\nfall = 3"),
            observe: |rig| {
                assert_fails_after(rig, "touch $LAB/sick");
                assert!(count_runs(rig, "failed") >= 3);
                rig.write("runs", "");
                recover(rig, "sick");
                assert!(count_runs(rig, "passed") >= 3);
            },
        },
        Case {
            keys: "check.on_failure",
            class: Live,
            change: |rig| set_check(rig, "rise = 1\nfall = 2\non_failure = 'wait'"),
            observe: |rig| {
                rig.write("sick", "");
                let is_stopped = |applications: &BTreeMap<_, _>| !applications.contains_key("a");
                wait_until("the stop", || rig.list_applications(), is_stopped);
                rig.remove("sick");
                rig.wait_until_ok();
            },
        },
        Case {
            keys: "check.grace",
            class: Live,
            change: |rig| set_check(rig, "grace = '1h'\nfall = 1\non_failure = 'restart'"),
            observe: |rig| {
                rig.write("runs", "");
                rig.write("sick", "");
                rig.site.nodes[rig.primary()].kill_named_process("application");
                let starts = rig.count_starts();
                wait_until(
                    "three runs",
                    || count_runs(rig, "failed"),
                    |runs| *runs >= 3,
                );
                assert!(rig.count_starts() <= starts + 1);
            },
        },
    ],
};
