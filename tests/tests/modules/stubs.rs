//! Tests of the modules whose applications cannot run here. The scripts run against stubs that
//! imitate the real commands.
//!
//! This shows that the scripts issue the right commands in the right order, but not that the
//! application accepts them. A module that has been tested only in this way is experimental.

use crate::LIMIT;
use crate::attacker::Attacker;
use crate::generic::install_fake_systemd;
use crate::rig::{Rig, create_owned_dir, path_as_str};
use std::fs;
use std::path::Path;
use tests::lab::run_scenario;

pub fn run_with_stubs(
    name: &str,
    template: &'static str,
    body: impl FnOnce(Rig<'_>) + Send + 'static,
) {
    run_scenario(name, LIMIT, move |lab| {
        let host = lab.start_host("a");
        host.run(["chmod", "755", path_as_str(&host.dir)]);
        let mut rig = Rig::new(&host, template);
        // Each call to a stub starts several processes, which can be slow.
        rig.set_variable("CHECK_SECONDS", "20");
        body(rig);
    });
}

/// A Docker stub. A container is a file that contains its state.
const DOCKER: &str = r#"
[ ! -e "$STAND_IN/silent" ] || exit 1
for last; do :; done
case "$1 $2" in
    "image inspect") [ "$last" = shop:1 ] ;;
    create\ *) echo created > "$STAND_IN/container" ;;
    start\ *) echo running > "$STAND_IN/container" ;;
    stop\ *) echo exited > "$STAND_IN/container" ;;
    kill\ *) echo exited > "$STAND_IN/container" ;;
    rm\ *) rm -f "$STAND_IN/container" ;;
    exec\ *) [ -e "$STAND_IN/works" ] ;;
    "ps --all") [ ! -e "$STAND_IN/container" ] || echo shop ;;
    "compose --project-name")
        case " $* " in
            *" config --hash "*) echo web 1 ;;
            *" up --no-start "*) echo created > "$STAND_IN/container" ;;
            *" start "*) echo running > "$STAND_IN/container" ;;
            *" stop "* | *" kill "*) echo exited > "$STAND_IN/container" ;;
            *" down "*) rm -f "$STAND_IN/container" ;;
        esac
        ;;
    inspect\ *)
        [ -e "$STAND_IN/container" ] || { echo "Error: No such container: $last" >&2; exit 1; }
        case $5 in
            *compose.service*) echo web ;;
            *State.Status*) cat "$STAND_IN/container" ;;
            *Health*) cat "$STAND_IN/health" 2> /dev/null || echo ;;
            *RestartPolicy*) cat "$STAND_IN/policy" 2> /dev/null || echo no ;;
            *Mounts*) cat "$STAND_IN/mounts" ;;
        esac
        ;;
esac
"#;

fn set_up_docker(rig: &mut Rig<'_>) {
    rig.install_stub("docker", DOCKER);
    fs::write(
        rig.stub_state_dir().join("mounts"),
        "bind true /srv/shop\nbind false /etc/localtime\n\n",
    )
    .unwrap();
    fs::write(rig.stub_state_dir().join("works"), "").unwrap();
    rig.set_replicated_directories(&[Path::new("/srv/shop")]);
    rig.set_variable("CONTAINER", "shop");
}

#[test]
fn docker_container_lifecycle() {
    run_with_stubs("module-docker", "docker", |mut rig| {
        set_up_docker(&mut rig);
        rig.set_variable("IMAGE", "shop:2");
        rig.run_script("start")
            .assert_failure()
            .assert_contains("image shop:2 is not on this node");
        rig.set_variable("IMAGE", "shop:1");
        rig.set_variable("CONTAINER_OPTIONS", "--volume /srv/shop:/data");
        rig.set_variable("CHECK_COMMAND", "ask shop");
        rig.take_stub_call_log();
        rig.run_script("start")
            .assert_success()
            .assert_does_not_contain("WARNING");
        assert!(
            rig.take_stub_call_log()
                .contains(" --name shop --volume /srv/shop:/data shop:1\n")
        );
        rig.run_script("check-container").assert_success();
        fs::write(rig.stub_state_dir().join("silent"), "").unwrap();
        for script in ["start", "check-container", "stop"] {
            rig.run_script(script)
                .assert_failure()
                .assert_contains("docker is not responding");
        }
        fs::remove_file(rig.stub_state_dir().join("silent")).unwrap();
        fs::remove_file(rig.stub_state_dir().join("works")).unwrap();
        rig.run_script("check-container")
            .assert_failure()
            .assert_contains("'ask shop' failed");
        fs::write(rig.stub_state_dir().join("health"), "unhealthy\n").unwrap();
        rig.run_script("check-container")
            .assert_failure()
            .assert_contains("unhealthy");
        fs::remove_file(rig.stub_state_dir().join("health")).unwrap();
        rig.take_stub_call_log();
        rig.run_script("stop").assert_success();
        let calls = rig.take_stub_call_log();
        assert!(
            calls.contains("docker stop --time 30 shop\n") && !calls.contains("docker rm"),
            "{calls}"
        );
        rig.run_script("check-container")
            .assert_failure()
            .assert_contains("exited");
        rig.set_variable("CHECK_COMMAND", "");
        fs::write(
            rig.stub_state_dir().join("mounts"),
            "volume true /var/lib/docker/volumes/x/_data\n",
        )
        .unwrap();
        fs::write(rig.stub_state_dir().join("policy"), "always\n").unwrap();
        rig.run_script("start")
            .assert_success()
            .assert_contains("in a docker volume")
            .assert_contains("restart policy 'always'");
        rig.take_stub_call_log();
        rig.force_stop().assert_success();
        assert!(rig.take_stub_call_log().contains("docker kill shop\n"));
        let data = create_owned_dir(rig.host, "data", "nobody");
        rig.set_replicated_directories(&[&data]);
        let mut attacker = Attacker::set_up(rig.host, "nobody", "docker");
        attacker.plant_malicious_state_files();
        attacker.run_as_application_user(&format!("ln -s \"$ROOTS\" {}/sub", data.display()));
        fs::write(
            rig.stub_state_dir().join("mounts"),
            format!("bind true {}/sub\n", data.display()),
        )
        .unwrap();
        attacker.assert_attack_failed(
            &rig.run_script("start")
                .assert_failure()
                .assert_contains("is a link that leads out of")
                .text,
        );
    });
}

#[test]
fn docker_compose_project_lifecycle() {
    run_with_stubs("module-docker-project", "docker", |mut rig| {
        set_up_docker(&mut rig);
        let file = rig.host.dir.join("compose.yaml");
        fs::write(&file, "services: {}\n").unwrap();
        rig.set_variable("COMPOSE_FILE_OF_MODULE", path_as_str(&file));
        rig.run_script("check-container")
            .assert_failure()
            .assert_contains("has no containers");
        rig.run_script("start").assert_success();
        rig.run_script("check-container").assert_success();
        rig.take_stub_call_log();
        rig.run_script("stop").assert_success();
        let calls = rig.take_stub_call_log();
        assert!(
            calls.contains("stop --timeout 30") && !calls.contains("down"),
            "{calls}"
        );
        rig.run_script("stop")
            .assert_success()
            .assert_contains("is not running");
        rig.run_script("start").assert_success();
        rig.force_stop().assert_success();
        assert!(rig.take_stub_call_log().contains("kill"));
        fs::write(
            rig.stub_state_dir().join("mounts"),
            format!("bind true {}\n", rig.host.dir.display()),
        )
        .unwrap();
        rig.run_script("start")
            .assert_failure()
            .assert_contains("which controls commands that run as root");
    });
}

/// Regression test: only `start` checked the files that Compose reads.
#[test]
fn compose_project_with_the_env_file_of_another_user_is_stopped_without_compose() {
    run_with_stubs("module-docker-env", "docker", |mut rig| {
        set_up_docker(&mut rig);
        let [file, env] = ["compose.yaml", ".env"].map(|name| rig.host.dir.join(name));
        fs::write(&file, "services: {}\n").unwrap();
        fs::write(&env, "").unwrap();
        rig.set_variable("COMPOSE_FILE_OF_MODULE", path_as_str(&file));
        rig.run_script("start").assert_success();
        std::os::unix::fs::chown(&env, Some(7), None).unwrap();
        rig.take_stub_call_log();
        rig.run_script("stop").assert_success();
        rig.run_script("stop").assert_contains("is not running");
        rig.run_script("start").assert_failure();
        let calls = rig.take_stub_call_log();
        assert!(
            calls.contains("docker stop") && !calls.contains("--file"),
            "{calls}"
        );
    });
}

/// An `rpc.nfsd` stub. It records the thread count and the host name at the time of the start, as
/// the kernel's NFS server does.
const NFSD: &str =
    r#"for last; do :; done; echo "$last" > "$STAND_IN/threads"; hostname > "$STAND_IN/name""#;
/// An `nfsdcld` stub. It becomes ready after a delay, when it starts watching a file, and exits if
/// the server was started first.
const NFSDCLD: &str =
    r#"sleep 0.5; grep -qs '[1-9]' "$STAND_IN/threads" || exec tail -n 0 -f "$0""#;

#[test]
fn nfs_audit_reports_the_unit_of_the_distribution() {
    run_with_stubs("module-nfs-unit", "nfs", |mut rig| {
        let share = create_owned_dir(rig.host, "share", "root");
        rig.set_variable("NFS_DIRECTORY", path_as_str(&share));
        rig.set_variable("NFS_STATE", path_as_str(&share));
        rig.set_variable("NFS_OPTIONS", "rw,sync");
        rig.set_replicated_directories(&[&share]);
        install_fake_systemd(&rig, &[]);
        rig.run_serving_audit()
            .assert_success()
            .assert_does_not_contain("condition");

        rig.install_stub("systemctl", "echo active");
        rig.run_serving_audit()
            .assert_contains("condition unsafe_setting nfs-server.service is active");
    });
}

#[test]
fn nfs_lifecycle() {
    run_with_stubs("module-nfs", "nfs", |mut rig| {
        rig.install_stub("rpc.nfsd", NFSD);
        rig.install_stub("rpc.mountd", "exec sleep 600");
        rig.install_stub("nfsdcld", NFSDCLD);
        rig.install_stub(
            "exportfs",
            r#"case $1 in -i) echo "($3)" > "$STAND_IN/etab" ;; -s) cat "$STAND_IN/etab" ;; esac"#,
        );
        ["mountpoint", "modprobe", "rpcinfo"]
            .iter()
            .for_each(|command| rig.install_stub(command, ""));
        let (share, clients) = (
            create_owned_dir(rig.host, "share", "nobody"),
            create_owned_dir(rig.host, "clients", "root"),
        );
        let values = [
            ("DIRECTORY", path_as_str(&share)),
            ("STATE", path_as_str(&clients)),
            ("CLIENTS", "10.0.0.0/24 *.example.org"),
        ];
        let options = [
            ("OPTIONS", "rw,sync"),
            ("FSID", "7"),
            ("GRACE", "15"),
            ("THREADS", "4"),
        ];
        values
            .iter()
            .chain(&options)
            .for_each(|(name, value)| rig.set_variable(&format!("NFS_{name}"), value));
        let state = rig.stub_state_dir();
        rig.set_variable("NFS_CONTROL", path_as_str(&state));
        let exports = rig.host.dir.join("exports");
        fs::write(&exports, "/other *(ro)\n").unwrap();
        rig.set_variable("NFS_EXPORTS", path_as_str(&exports));
        rig.set_replicated_directories(&[&share]);
        rig.run_script("check-server")
            .assert_failure()
            .assert_contains("is not running");
        rig.run_script("start")
            .assert_success()
            .assert_contains("is ready")
            .assert_contains("the list of clients is in");
        assert!(rig.take_stub_call_log().contains(&format!(
            "exportfs -i -o rw,sync,fsid=7 *.example.org:{}\n",
            share.display()
        )));
        assert_eq!(
            fs::read_to_string(state.join("name")).unwrap(),
            "nfs-tried\n",
            "both nodes must present the same server name"
        );
        rig.run_script("check-server").assert_success();
        // Regression test: `exportfs -r` removed the export.
        let expected = format!(
            "\"{0}\" 10.0.0.0/24(rw,sync,fsid=7) # understudy\n\
             \"{0}\" *.example.org(rw,sync,fsid=7) # understudy\n/other *(ro)\n",
            share.display()
        );
        assert_eq!(fs::read_to_string(&exports).unwrap(), expected);
        fs::write(state.join("etab"), "/other *(ro)\n").unwrap();
        rig.run_serving_audit()
            .assert_contains("a restart or failover reverts them: /other *.");
        rig.run_script("check-server")
            .assert_failure()
            .assert_contains("not exported any more");
        rig.assert_probe_reports_running(true);
        rig.run_script("start")
            .assert_success()
            .assert_contains("already running");
        rig.run_script("stop")
            .assert_success()
            .assert_contains("has stopped");
        rig.assert_probe_reports_running(false);
        rig.assert_not_running("sleep");
        rig.assert_not_running("tail");
        assert_eq!(fs::read_to_string(&exports).unwrap(), "/other *(ro)\n");
        rig.run_script("stop")
            .assert_success()
            .assert_contains("is not running");
        fs::write(state.join("threads"), "8").unwrap();
        rig.run_script("start")
            .assert_failure()
            .assert_contains("another NFS server is running");
        rig.run_script("stop").assert_success();
        assert_eq!(
            fs::read_to_string(state.join("threads")).unwrap(),
            "8",
            "the stop script stopped a server that it did not start"
        );
        fs::write(state.join("threads"), "0").unwrap();
        rig.host.run(["chmod", "777", path_as_str(&clients)]);
        rig.run_script("start")
            .assert_failure()
            .assert_contains("users other than root can write");
        rig.assert_not_running("sleep");
    });
}

/// A virsh stub. A guest is a file that contains its state, and it reacts only to the second
/// shutdown request.
const VIRSH: &str = r#"
shift
state=$STAND_IN/guest
case $1 in
    define) [ -e "$state" ] || echo 'shut off' > "$state" ;;
    domstate)
        [ -e "$state" ] || exit 1
        if [ "$3" = --reason ]; then cat "$state"; else sed 's/ (.*//' "$state"; fi
        echo ;;
    start) echo running > "$state" ;;
    shutdown)
        if [ -e "$STAND_IN/pressed" ]; then echo 'shut off' > "$state"
        else touch "$STAND_IN/pressed"; fi ;;
    destroy) echo 'shut off' > "$state" ;;
    domblklist)
        printf 'file disk vda %s/disk.qcow2\nfile cdrom sda -\nblock disk vdb /dev/sdz\n' \
            "$IMAGES" ;;
    dumpxml) cat "$IMAGES/domain.xml" ;;
    qemu-agent-command) [ -e "$STAND_IN/agent" ] ;;
esac
"#;

#[test]
fn libvirt_guest_lifecycle() {
    run_with_stubs("module-kvm-libvirt", "kvm", |mut rig| {
        let images = rig.host.dir.join("images");
        fs::create_dir(&images).unwrap();
        let xml = "<domain><os><nvram template='x'>/var/lib/libvirt/qemu/nvram/win.fd</nvram></\
                   os><driver cache='unsafe'/></domain>\n";
        fs::write(images.join("domain.xml"), xml).unwrap();
        rig.install_stub("virsh", VIRSH);
        rig.set_variable("IMAGES", path_as_str(&images));
        rig.set_variable("KVM_GUEST", "win");
        rig.set_variable("KVM_XML", path_as_str(&images.join("domain.xml")));
        rig.set_variable("KVM_AGENT", "yes");
        fs::write(rig.stub_state_dir().join("agent"), "").unwrap();
        rig.set_replicated_directories(&[&images]);
        rig.run_script("check-guest")
            .assert_failure()
            .assert_contains("guest win is");
        rig.run_script("start")
            .assert_failure()
            .assert_contains("has no <uuid>");
        fs::write(
            images.join("domain.xml"),
            xml.replace("<os>", "<uuid>4f3c1d5e</uuid><os>"),
        )
        .unwrap();
        let result = rig
            .run_script("start")
            .assert_success()
            .assert_contains("is ready")
            .assert_contains("DANGEROUS SETTING cache of a disk of win = unsafe");
        result
            .assert_contains("/var/lib/libvirt/qemu/nvram, which is not replicated")
            .assert_contains("disk /dev/sdz of win is a block");
        let calls = rig.take_stub_call_log();
        for expected_call in [
            "autostart --disable win",
            "managedsave-remove win",
            "start win",
        ] {
            assert!(calls.contains(expected_call), "{expected_call}: {calls}");
        }
        rig.run_script("check-guest").assert_success();
        fs::remove_file(rig.stub_state_dir().join("agent")).unwrap();
        rig.run_script("check-guest")
            .assert_failure()
            .assert_contains("its agent did not respond");
        fs::write(rig.stub_state_dir().join("guest"), "paused (saving)\n").unwrap();
        rig.run_script("check-guest").assert_success();
        rig.set_variable("KVM_PAUSE_SECONDS", "0");
        rig.run_script("check-guest")
            .assert_failure()
            .assert_contains("raise KVM_PAUSE_SECONDS");
        fs::write(rig.stub_state_dir().join("guest"), "paused (I/O error)\n").unwrap();
        rig.run_script("check-guest")
            .assert_failure()
            .assert_contains("guest win is paused");
        fs::write(rig.stub_state_dir().join("guest"), "running\n").unwrap();
        rig.run_script("stop")
            .assert_success()
            .assert_contains("is off now");
        assert!(
            rig.take_stub_call_log().matches("shutdown win").count() >= 2,
            "the shutdown request must be repeated"
        );
        fs::write(rig.stub_state_dir().join("agent"), "").unwrap();
        rig.run_script("start").assert_success();
        rig.force_stop().assert_success();
        assert!(rig.take_stub_call_log().contains("destroy win"));
    });
}

/// A `systemd-run` stub. It records the PID that `systemctl show` reports for the new unit.
const SYSTEMD_RUN: &str = r#"
while :; do
    case $1 in
        --unit=*) unit=${1#--unit=} ;;
        --*) ;;
        *) break ;;
    esac
    shift
done
mkdir -p "$STAND_IN/pids"
setsid "$@" < /dev/null > /dev/null 2>&1 &
echo $! > "$STAND_IN/pids/$unit"
"#;

#[test]
fn command_runs_in_transient_unit_under_systemd() {
    run_with_stubs("module-systemd-run", "mirror", |mut rig| {
        install_fake_systemd(&rig, &[]);
        rig.install_stub("systemd-run", SYSTEMD_RUN);
        rig.set_variable("APP_COMMAND", "sleep 600");
        rig.run_script("start").assert_success();
        let calls = rig.take_stub_call_log();
        assert!(
            calls.contains(
                "--unit=understudy-app-tried-application.service --uid=root \
                 --property=KillMode=mixed"
            ),
            "{calls}"
        );
        rig.run_script("check-running").assert_success();
        rig.run_script("stop").assert_success();
        rig.assert_not_running("sleep");
        rig.run_script("start").assert_success();
        rig.force_stop().assert_success();
        rig.assert_not_running("sleep");
    });
}
