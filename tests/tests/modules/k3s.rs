//! Tests the `k3s` template against stubs of `k3s` and `k3s-killall.sh`.

use crate::attacker::Attacker;
use crate::rig::{Rig, path_as_str};
use crate::stubs::run_with_stubs;
use crate::vendor_stubs::{
    assert_only_outside_restart_is_tolerated, clear_stub_state, install_unit, set_stub_state,
};
use crate::{LIMIT, WAIT_TIMEOUT};
use std::fs;
use std::path::PathBuf;
use tests::cluster::{MODULE, Node, Setup, Site};
use tests::engine::poll_until_some;
use tests::hosts::Host;
use tests::lab::run_scenario;

/// A stub of k3s and its kubectl. It becomes ready at the second query, and its node is named
/// `one`. The file `api-error` holds an error to return. `pods` has a line for each pod, as `stop`
/// asks for it, and `labelled` the beginnings of some.
const K3S: &str = r#"
cd "$STAND_IN"
refuse() { echo "$1" >&2; exit 1; }

if [ "$1" = server ]; then
    server=$K3S_DATA/server
    password=${NODE_PASSWORD:-/etc/rancher/node/password}
    kubeconfig=${password%/*/*}/k3s/k3s.yaml
    mkdir -p "$server/db/etcd" "$server/tls" "${password%/*}" "${kubeconfig%/*}"
    touch "$server/db/etcd/name" "$server/token"
    cat /proc/sys/kernel/random/uuid > "$kubeconfig"

    [ -e "$password" ] || cat /proc/sys/kernel/random/uuid > "$password"
    [ -e "$server/db/registered" ] || cat "$password" > "$server/db/registered"
    cmp -s "$password" "$server/db/registered" || refuse 'Node password rejected'
    echo $$ > server
    exec sleep 600
fi

pid=$(cat server 2> /dev/null)
[ -n "$pid" ] && grep -qs '^State:.[^Z]' "/proc/$pid/status" ||
    refuse 'The connection to the server 127.0.0.1:6443 was refused'
[ ! -e api-error ] || refuse "$(cat api-error)"

case $* in
    *"auth whoami"*) printf system:node:one ;;
    *"get --raw"*)
        [ -e looked ] || { touch looked; refuse '[-]etcd failed'; }
        echo ok ;;
    *"get node one "*) cat node ;;
    *"get pods "*) cat pods ;;
    *"label pods --namespace "*)
        namespace=$5
        shift 6
        for name; do echo "$namespace,$name,"; done >> labelled ;;
    *"label pods --all-namespaces "*) : > labelled ;;
    *"drain one "*)
        case $* in *"--pod-selector !"*) ;; *) : > labelled ;; esac
        grep -vFf labelled pods > evicted
        case $* in
            *--force*) ;;
            *) ! grep -q ',Running,,' evicted || refuse 'Pods that declare no controller' ;;
        esac
        grep -Ff labelled pods > kept
        mv kept pods ;;
    *"uncordon one") ;;
    *) refuse "Error from server (NotFound): $*" ;;
esac
"#;

/// A stub of `k3s-killall.sh`. It finds only the shims in its data directory, and ends with the
/// status of a host without IPv6. It unmounts by force and deletes the mount points, also in the
/// data directory, as versions before mid-2024 do.
const KILLALL: &str = r#"
for process in /proc/[0-9]*; do
    case $(readlink "$process/exe") in
        "${K3S_DATA_DIR:-/var/lib/rancher/k3s}"/data/*/bin/containerd-shim*)
            kill -9 "${process#/proc/}" ;;
    esac
done
for prefix in "${K3S_DATA_DIR:-/var/lib/rancher/k3s}" /var/lib/kubelet/pods; do
    cut -d ' ' -f 2 /proc/self/mounts | grep "^$prefix" | sort -r |
        xargs -r -n 1 sh -c 'umount -f "$0" && rm -rf "$0"'
done
exit 1
"#;

/// The name of a shim's process, which the kernel truncates.
const SHIM: &str = "containerd-shim";

fn install_stubs(rig: &Rig<'_>) {
    rig.install_stub("k3s", K3S);
    rig.install_stub("k3s-killall.sh", KILLALL);
    set_stub_state(rig, "node", "True");
    set_stub_state(rig, "pods", "");
    set_stub_state(rig, "labelled", "");

    // Hide the mounts and programs of any real Kubernetes on this machine.
    rig.host.run([
        "mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", "/var/lib",
    ]);
}

/// Installs k3s, and returns its data directory.
fn set_up(rig: &mut Rig<'_>) -> PathBuf {
    install_stubs(rig);
    let data = rig.host.dir.join("k3s");
    fs::create_dir_all(data.join("server/db")).unwrap();

    let password = rig.host.dir.join("rancher/node/password");
    rig.set_variable("NODE_PASSWORD", path_as_str(&password));
    rig.set_variable("K3S_DATA", path_as_str(&data));
    rig.set_replicated_directories(&[&data.join("server")]);
    data
}

#[test]
fn k3s_lifecycle() {
    run_with_stubs("module-k3s", "k3s", |mut rig| {
        let data = set_up(&mut rig);
        fs::write(data.join("server/db/state.db-shm"), "").unwrap();
        rig.run_script("check-api")
            .assert_failure()
            .assert_contains("refused");
        rig.run_script("start")
            .assert_success()
            .assert_contains("k3s is ready")
            .assert_does_not_contain("WARNING");
        assert!(!data.join("server/db/state.db-shm").exists());
        assert!(
            rig.take_stub_call_log()
                .contains("k3s kubectl uncordon one\n")
        );
        rig.run_script("check-api").assert_success();
        fs::write(rig.stub_state_dir().join("node"), "False").unwrap();
        rig.run_script("check-api")
            .assert_failure()
            .assert_contains("node one is not Ready");
        rig.run_script("stop").assert_success();
        rig.assert_not_running("sleep");
        let calls = rig.take_stub_call_log();
        let drained = calls.find("kubectl drain one").expect("drained");
        assert!(
            drained
                < calls
                    .find("k3s-killall.sh")
                    .expect("the containers were stopped"),
            "{calls}"
        );
        fs::write(rig.stub_state_dir().join("node"), "True").unwrap();
        rig.run_script("start")
            .assert_success()
            .assert_does_not_contain("embedded etcd");
        rig.run_script("stop").assert_success();
        fs::create_dir_all(data.join("server/db/etcd/member/wal")).unwrap();
        rig.run_script("start")
            .assert_success()
            .assert_contains("embedded etcd");
        rig.take_stub_call_log();
        rig.force_stop().assert_success();
        let calls = rig.take_stub_call_log();
        assert!(
            !calls.contains("drain") && calls.contains("k3s-killall.sh"),
            "{calls}"
        );
        rig.assert_not_running("sleep");
        let mut attacker = Attacker::set_up(rig.host, "nobody", "k3s");
        attacker.plant_malicious_state_files();
        fs::remove_dir_all(data.join("server/db/etcd")).unwrap();
        attacker.assert_attack_failed(&rig.run_script("start").assert_success().text);
        attacker.assert_attack_failed(&rig.run_script("stop").assert_success().text);
        rig.assert_not_running("sleep");
    });
}

/// Regression test: each stop deleted pods that nothing recreates, and all `emptyDir` volumes.
#[test]
fn drain_deletes_only_what_is_recreated() {
    run_with_stubs("module-k3s-drain", "k3s", |mut rig| {
        set_up(&mut rig);
        let irreplaceable =
            "shop,manual,Running,,\njobs,report,Succeeded,Job,\nshop,cache,Running,ReplicaSet,{}\n";
        let replaceable = "shop,web,Running,ReplicaSet,\nkube-system,proxy,Running,ReplicaSet,{}\n";

        for action in ["restart", "swap"] {
            set_stub_state(&rig, "pods", &format!("{irreplaceable}{replaceable}"));
            rig.set_variable("UNDERSTUDY_ACTION", action);

            rig.run_script("start").assert_success();
            rig.run_script("stop")
                .assert_success()
                .assert_does_not_contain("WARNING");
            let remaining = fs::read_to_string(rig.stub_state_dir().join("pods")).unwrap();
            assert_eq!(remaining, irreplaceable, "{action}");
        }
    });
}

/// Regression test: `k3s-killall.sh` looked only in the default directory.
#[test]
fn containers_in_another_data_directory_are_stopped() {
    run_with_stubs("module-k3s-shims", "k3s", |mut rig| {
        let programs = set_up(&mut rig).join("data/1f2e/bin");
        let shim = programs.join("containerd-shim-runc-v2");
        fs::create_dir_all(&programs).unwrap();
        rig.host.run(["cp", "/bin/sleep", path_as_str(&shim)]);
        let launch = "setsid $0 600 < /dev/null > /dev/null 2>&1 &";
        rig.host.run(["sh", "-c", launch, path_as_str(&shim)]);
        rig.assert_running(SHIM);

        rig.install_stub("k3s-killall.sh", "");
        rig.run_script("stop")
            .assert_failure()
            .assert_contains("containers are still running");

        rig.install_stub("k3s-killall.sh", KILLALL);
        rig.run_script("stop").assert_success();
        rig.assert_not_running(SHIM);
    });
}

/// Regression test: `k3s-killall.sh` unmounted the replicated directory and deleted the replica.
#[test]
fn stop_unmounts_pods_but_keeps_the_data_directory() {
    run_with_stubs("module-k3s-mounts", "k3s", |mut rig| {
        let server = set_up(&mut rig).join("server");
        let secret = "/var/lib/kubelet/pods/1/volumes/secret";
        let mount = "set -e; mkdir -p $1; for path in $0 $0 $1; do mount -t tmpfs none $path; done";
        rig.host
            .run(["sh", "-c", mount, path_as_str(&server), secret]);

        rig.run_script("stop").assert_success();
        let mounts = rig.host.run(["cat", "/proc/self/mounts"]);
        assert_eq!(mounts.matches(path_as_str(&server)).count(), 2, "{mounts}");
        assert!(!mounts.contains(secret), "{mounts}");
        assert!(server.join("db").exists());
    });
}

#[test]
fn server_that_refuses_is_alive() {
    run_with_stubs("module-k3s-refusal", "k3s", |mut rig| {
        set_up(&mut rig);
        rig.set_variable("REFUSAL_SECONDS", "0");

        for error in [
            "error: You must be logged in to the server (Unauthorized)",
            "Error from server (Forbidden): forbidden",
            "Unable to connect to the server: x509: certificate signed by unknown authority",
        ] {
            set_stub_state(&rig, "api-error", error);
            for script in ["start", "check-api"] {
                rig.run_script(script)
                    .assert_success()
                    .assert_contains(error);
            }
            rig.run_serving_audit()
                .assert_contains("condition status_unknown the API server");
        }

        set_stub_state(&rig, "api-error", "x509: certificate has expired");
        rig.run_script("check-api").assert_failure();
        clear_stub_state(&rig, "api-error");
        rig.run_serving_audit().assert_does_not_contain("condition");
    });
}

#[test]
fn missing_datastore_and_unreplicated_volumes_are_reported() {
    run_with_stubs("module-k3s-data", "k3s", |mut rig| {
        let data = set_up(&mut rig);
        rig.run_script("start").assert_success();
        fs::create_dir_all(data.join("storage/pvc-1")).unwrap();
        rig.run_serving_audit()
            .assert_contains("condition unreplicated_data a persistent");
        rig.run_script("stop").assert_success();

        fs::remove_dir_all(data.join("server/db")).unwrap();
        rig.run_script("start")
            .assert_failure()
            .assert_contains("server/db is missing");
    });
}

#[test]
fn unit_can_be_restarted_and_keeps_its_shims_in_a_forced_stop() {
    run_with_stubs("module-k3s-unit", "k3s", |mut rig| {
        set_up(&mut rig);
        install_unit(&rig, "k3s.service", "exec k3s server");
        rig.run_script("start").assert_success();

        rig.force_stop().assert_success();
        rig.assert_not_running("sleep");
        assert!(!rig.take_stub_call_log().contains("systemctl kill"));
        assert_only_outside_restart_is_tolerated(&rig, "check-api");
    });
}

/// Gives the host its own `/etc/rancher`, and the stubs as its k3s installation.
fn install_on_node(host: &Host) {
    install_stubs(&Rig::new(host, "k3s"));
    // The nodes compare their programs, so the stub must not name its host's directory.
    let script = "set -e; cd $0; mount --bind bin /usr/local/bin; mkdir /run/upper /run/work
        ln -s $(sed -n s/^STAND_IN=//p bin/k3s) /run/stand-in
        sed -i 's|^STAND_IN=.*|STAND_IN=/run/stand-in|' bin/k3s
        mount -t overlay -o lowerdir=/etc,upperdir=/run/upper,workdir=/run/work overlay /etc
        mkdir -p /etc/rancher rancher/node; mount --bind rancher /etc/rancher";
    host.run(["sh", "-c", script, path_as_str(&host.dir)]);
}

fn wait_until_ok(node: &Node) {
    let is_ok = || node.run_cli_with_timeout(&["status", "--check"], WAIT_TIMEOUT) == Some(0);
    let result = poll_until_some(WAIT_TIMEOUT, || is_ok().then_some(()));
    assert!(result.is_some(), "{:?}", node.try_run_cli(["status"]));
}

/// Regression test: `require` prevented the first start, and the other node lacked the password.
#[test]
fn setup_of_the_readme_starts_and_switches_over() {
    run_scenario("module-k3s-cluster", LIMIT, |lab| {
        let data = lab.dir.join("k3s");
        let storage = data.join("storage");
        let directories = vec![data.join("server"), storage.clone()];
        let on_boot = Box::new(install_on_node);
        let setup = Setup {
            witness: true,
            ..Setup::DEFAULT
        };
        let mut site = Site::create_without_module(lab, setup, directories, on_boot);
        let settings = [
            format!("data_directory={}", data.display()),
            format!("volumes_directory={}", storage.display()),
        ];
        site.create_module_from_template("k3s", &settings);
        let [a, b] = &site.nodes;
        wait_until_ok(a);

        // The kubelet binds a volume into the directory of a pod.
        let bind = "set -e; mkdir -p $0/pvc $1; mount --bind $0/pvc $1; echo kept > $1/file";
        let target = "/var/lib/kubelet/pods/1/volumes/pvc";
        a.host
            .run(["sh", "-c", bind, path_as_str(&storage), target]);
        let file = storage.join("pvc/file");

        a.run_cli(["restart", MODULE]);
        wait_until_ok(a);
        assert_eq!(a.host.run(["cat", path_as_str(&file)]), "kept\n");
        assert!(!a.logged_reason_codes().contains(&"unmounted".to_owned()));

        a.run_cli(["swap", MODULE]);
        site.wait_in_sync_with_primary(1);
        wait_until_ok(b);
        assert_eq!(b.host.run(["cat", path_as_str(&file)]), "kept\n");
    });
}
