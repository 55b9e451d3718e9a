//! The keys for timings, the quorum and fencing.

use super::super::with_witness;
use super::Class::Live;
use super::rig::{CLUSTER, Rig, wait_until};
use super::{Case, Suite};
use std::time::Duration;
use tests::cluster::etcd::Etcd;
use tests::cluster::{REACTION_TIMEOUT, Setup};
use tests::engine::EngineBuilder;
use tests::pair::create_key;

#[test]
fn timings_quorum_and_fencing() {
    QUORUM.run_in_full_tier();
}

#[test]
fn etcd_quorum() {
    ETCD.run_in_full_tier();
}

/// A value for each timing, in milliseconds. None is that of a profile.
const TIMES: [(&str, u64); 11] = [
    ("heartbeat_interval", 110),
    ("degrade", 1100),
    ("promote", 1700),
    ("consent_timeout", 160),
    ("resend", 210),
    ("witness_timeout", 3100),
    ("witness_poll_interval", 900),
    ("startup_wait", 5100),
    ("suspend_timeout", 7_200_000),
    ("settle", 61_000),
    ("disk_timeout", 13_000),
];

/// Records its target, and then hangs, fails or succeeds.
const FENCE_AGENT: &str = "echo $UNDERSTUDY_NODE >> $LAB/fenced
[ ! -e $LAB/agent-hangs ] || exec sleep 600
[ ! -e $LAB/agent-fails ]";

/// Checks a timing in the reports of both engines, because tests do not measure durations.
fn assert_timing(rig: &Rig, name: &str, milliseconds: u64) {
    for index in 0..2 {
        let reported = rig.engine_spec(index)["profile"][name].clone();
        let reported: Duration = serde_json::from_value(reported).expect(name);
        assert_eq!(reported, Duration::from_millis(milliseconds), "{name}");
    }
}

fn replace_quorum(rig: &Rig, keys: &str) {
    rig.unset(CLUSTER, "quorum");
    rig.set_cluster(&format!("[quorum]\n{keys}"));
}

pub(super) const QUORUM: Suite = Suite {
    name: "c-keys-quorum",
    start: |lab| Rig::create(lab, with_witness()).start_mirror(),
    cases: &[
        Case {
            keys: "cluster.profile",
            class: Live,
            change: |rig| rig.set_cluster("profile = 'virtual'"),
            observe: |rig| assert_timing(rig, "degrade", 11_000),
        },
        Case {
            keys: "times.heartbeat_interval times.degrade times.promote times.consent_timeout \
                   times.resend times.witness_timeout times.witness_poll_interval \
                   times.startup_wait times.suspend_timeout times.settle times.disk_timeout",
            class: Live,
            change: |rig| {
                // With these values, the observation would time out.
                rig.set_cluster(
                    "times = { degrade = '30m', promote = '31m', suspend_timeout = '1h' }",
                );
                rig.apply_preparation();
                for (name, milliseconds) in TIMES {
                    rig.set_cluster(&format!("times.{name} = '{milliseconds}ms'"));
                }
            },
            observe: |rig| {
                TIMES
                    .into_iter()
                    .for_each(|(name, value)| assert_timing(rig, name, value));
                rig.lose_secondary_temporarily();
            },
        },
        Case {
            keys: "quorum.address quorum.key_file",
            class: Live,
            change: |rig| {
                let key = create_key(&rig.path("second"), 1);
                let script = format!("mkdir $LAB/keys; cp -p {} $LAB/keys/lab.key", key.display());
                rig.run_on(0, &script);
                let options = "witness --json --listen $NET.9:7410 --keys $LAB/keys \
                               --state $LAB/second-state --run $LAB/second-run";
                let program = tests::lab::understudy_binary().display().to_string();
                let witness = EngineBuilder::for_program(&rig.site.hub, &program, "second-witness");
                let witness = witness.args(rig.expand(options).split(' ')).spawn();
                witness.wait_ready();
                rig.servers.push(witness);
                rig.set_cluster(
                    "[quorum]\naddress = '$NET.9:7410'\nkey_file = '$LAB/keys/lab.key'",
                );
            },
            observe: |rig| {
                rig.site.kill_witness();
                assert_quorum_decides(rig);
            },
        },
        Case {
            keys: "quorum.kind quorum.address",
            class: Live,
            change: |rig| replace_quorum(rig, "kind = 'tiebreaker'\naddress = '$NET.9'"),
            observe: |rig| {
                rig.servers.remove(0).kill();
                // A frozen primary would still answer ARP, which a tiebreaker does not overrule.
                rig.wait_until_ok();
                let primary = rig.primary();
                rig.fail_over();
                rig.site.power_on(primary);
                rig.site.wait_in_sync_with_primary(1 - primary);
            },
        },
        Case {
            keys: "quorum.kind fence.command",
            class: Live,
            change: |rig| {
                rig.write_script("agent", FENCE_AGENT);
                replace_quorum(rig, "kind = 'none'");
                rig.set_cluster(
                    "fence = { command = ['$LAB/agent'], timeout = '10m', delay = '10m' }",
                );
            },
            observe: |rig| {
                // Only `a` fences without the delay.
                if rig.primary() == 1 {
                    rig.swap();
                }
                rig.lose_secondary_temporarily();
                assert_eq!(rig.read("fenced"), "b\n");
            },
        },
        Case {
            keys: "fence.monitor",
            class: Live,
            change: |rig| {
                rig.write_script(
                    "monitor",
                    "echo $UNDERSTUDY_NODE > $LAB/saw-$UNDERSTUDY_NODE",
                );
                rig.set_cluster("fence.monitor = ['$LAB/monitor']");
            },
            observe: |rig| {
                rig.wait_for_file("saw-a", "a\n");
                rig.wait_for_file("saw-b", "b\n");
            },
        },
        Case {
            keys: "fence.delay",
            class: Live,
            change: |rig| rig.set_cluster("fence.delay = '1s'"),
            observe: |rig| {
                rig.write("agent-fails", "");
                rig.site.nodes[0].freeze();
                rig.wait_for_file("fenced", "a\n");
                rig.site.nodes[0].thaw();
                rig.remove("agent-fails");
                rig.wait_until_ok();
            },
        },
        Case {
            keys: "fence.timeout",
            class: Live,
            change: |rig| rig.set_cluster("fence.timeout = '1s'"),
            observe: |rig| {
                let primary = rig.primary();
                rig.write("agent-hangs", "");
                rig.write("fenced", "");
                rig.site.power_off(1 - primary);
                let count_runs = || rig.read("fenced").lines().count();
                wait_until("a second run of the agent", count_runs, |runs| *runs >= 2);
            },
        },
    ],
};

/// Checks that the secondary takes over from a frozen primary, which needs the quorum's consent.
fn assert_quorum_decides(rig: &Rig) {
    rig.wait_until_ok();
    let primary = rig.primary();
    rig.site.nodes[primary].freeze();
    rig.site.nodes[1 - primary].wait_phase("Alone", REACTION_TIMEOUT);
    rig.site.nodes[primary].thaw();
    rig.site.wait_in_sync_with_primary(1 - primary);
}

fn run_etcdctl(rig: &Rig, command: &str) -> String {
    let etcd = rig.site.etcd.as_ref().expect("etcd is running");
    etcd.run_etcdctl(&rig.site.hub, &command.split(' ').collect::<Vec<_>>())
}

/// Starts an etcd that requires client certificates. The rig keeps the previous one running.
fn start_etcd_with_tls(rig: &mut Rig) {
    let previous = rig.site.etcd.take().expect("etcd is running");
    rig.servers.extend(previous.members.into_iter().flatten());
    let script = "mv $LAB/hub/etcd $LAB/hub/previous; ip address add $NET.10/24 dev br0";
    rig.site.hub.run(["sh", "-ec", &rig.expand(script)]);
    rig.write_certificate("etcd", "$NET.10");
    let split = |text| rig.expand(text).split(' ').map(str::to_owned).collect();
    let arguments = [
        "--cert-file $LAB/etcd.pem --key-file $LAB/etcd.key --trusted-ca-file $LAB/etcd.pem \
         --client-cert-auth",
        "--cert $LAB/etcd.pem --key $LAB/etcd.key --cacert $LAB/etcd.pem",
    ];
    let (address, arguments) = (rig.site.host_address(10), arguments.map(split));
    rig.site.etcd = Some(Etcd::start(&rig.site.hub, address, 1, Some(arguments)));
}

pub(super) const ETCD: Suite = Suite {
    name: "c-keys-etcd",
    start: |lab| {
        let rig = Rig::create(lab, Setup::DEFAULT);
        rig.set_cluster("quorum.kind = 'none'");
        rig.start_mirror()
    },
    cases: &[
        Case {
            keys: "quorum.kind quorum.endpoints",
            class: Live,
            change: |rig| {
                let address = rig.site.host_address(9);
                rig.site.etcd = Some(Etcd::start(&rig.site.hub, address, 1, None));
                replace_quorum(rig, "kind = 'etcd'\nendpoints = ['$NET.9']");
            },
            observe: |rig| {
                assert_quorum_decides(rig);
                assert!(run_etcdctl(rig, "get --prefix --keys-only understudy/").contains("/lab/"));
            },
        },
        Case {
            keys: "quorum.endpoints quorum.ca quorum.certificate quorum.key",
            class: Live,
            change: |rig| {
                start_etcd_with_tls(rig);
                rig.set_cluster(
                    "[quorum]\nendpoints = ['$NET.10']\nca = '$LAB/etcd.pem'\n\
                     certificate = '$LAB/etcd.pem'\nkey = '$LAB/etcd.key'",
                );
            },
            observe: |rig| {
                rig.servers.remove(0).kill();
                assert_quorum_decides(rig);
            },
        },
        Case {
            keys: "quorum.user quorum.password_file",
            class: Live,
            change: |rig| {
                for command in [
                    "user add root:secret",
                    "user grant-role root root",
                    "role add understudy",
                    "role grant-permission understudy --prefix=true readwrite understudy/lab/",
                    "user add pair:word",
                    "user grant-role pair understudy",
                    "auth enable",
                ] {
                    run_etcdctl(rig, command);
                }
                rig.write("password", "word\n");
                rig.set_cluster("[quorum]\nuser = 'pair'\npassword_file = '$LAB/password'");
            },
            observe: |rig| assert_quorum_decides(rig),
        },
    ],
};
