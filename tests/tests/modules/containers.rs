//! Tests the `podman` template against real podman, with an image built from this machine's shell.

use crate::LIMIT;
use crate::attacker::Attacker;
use crate::rig::{Rig, create_owned_dir, path_as_str};
use tests::engine::poll_until_some;
use tests::lab::run_scenario;

/// A script that builds an image from a shell and its libraries, in `$1` and with the engine `$2`.
pub const BUILD_IMAGE: &str = r#"set -e
root=$1
for program in /bin/sh /bin/sleep /bin/cat /bin/mkdir /bin/rm; do
    for file in $program $(ldd "$program" | grep -o '/[^ ]*'); do
        mkdir -p "$root$(dirname "$file")"
        cp -L "$file" "$root$file"
    done
done
mkdir -p "$root/data" "$root/proc" "$root/dev" "$root/sys" "$root/etc" "$root/tmp"
tar -C "$root" -c . | "$2" import - understudy-test:1 > /dev/null
"#;

/// The test application. It appends a line at every start, so that the replicated directory shows
/// how often it ran.
pub const APPLICATION: &str =
    "echo started >> /data/log\ntrap 'exit 0' TERM\nwhile :; do sleep 0.1; done\n";

#[test]
fn podman_container_starts_is_checked_and_stops() {
    run_scenario("module-podman", LIMIT, |lab| {
        let host = lab.start_host("a");
        let (data, storage, root) = (
            create_owned_dir(&host, "data", "root"),
            create_owned_dir(&host, "storage", "root"),
            host.dir.join("root"),
        );
        let mut rig = Rig::new(&host, "podman");
        // Use private storage and cgroup v2.
        host.run([
            "sh",
            "-c",
            "mkdir -p /var/lib/containers && mount --bind \"$1\" /var/lib/containers",
            "-",
            path_as_str(&storage),
        ]);
        host.run([
            "sh",
            "-c",
            "umount -l /sys/fs/cgroup; mount -t cgroup2 none /sys/fs/cgroup",
        ]);
        host.run(["sh", "-c", BUILD_IMAGE, "-", path_as_str(&root), "podman"]);
        std::fs::write(data.join("application"), APPLICATION).unwrap();
        let limits =
            "--ulimit nofile=1024:1024 --ulimit nproc=1000:1000 --cgroups=disabled --network=none";
        rig.set_variable("CONTAINER", "tried");
        rig.set_variable("IMAGE", "understudy-test:2");
        rig.set_variable(
            "CONTAINER_OPTIONS",
            &format!("{limits} --volume {}:/data", data.display()),
        );
        rig.set_variable("CONTAINER_COMMAND", "/bin/sh /data/application");
        rig.set_variable("CHECK_COMMAND", "/bin/cat /data/log");
        rig.set_variable("CHECK_SECONDS", "20");
        rig.set_replicated_directories(&[&data]);
        rig.run_script("check-container")
            .assert_failure()
            .assert_contains("missing");
        rig.run_script("stop")
            .assert_success()
            .assert_contains("there is no container");
        rig.run_script("start")
            .assert_failure()
            .assert_contains("image understudy-test:2 is not on this node")
            .assert_contains("both nodes need the same one");
        rig.set_variable("IMAGE", "understudy-test:1");
        rig.run_script("start")
            .assert_success()
            .assert_contains("is ready")
            .assert_does_not_contain("WARNING");
        rig.run_script("check-container").assert_success();
        rig.assert_probe_reports_running(true);
        rig.run_script("start")
            .assert_success()
            .assert_contains("already running");
        rig.run_script("stop").assert_success();
        rig.assert_probe_reports_running(false);
        rig.assert_not_running("sleep");
        rig.run_script("stop").assert_success();
        rig.run_script("start").assert_success();
        // The check already passes with the line from the first start, so wait for the second line.
        let has_restarted = || {
            (std::fs::read_to_string(data.join("log"))
                .unwrap()
                .lines()
                .count()
                > 1)
            .then_some(())
        };
        poll_until_some(crate::WAIT_TIMEOUT, has_restarted).expect("the application runs again");
        rig.force_stop().assert_success();
        rig.assert_not_running("sleep");
        assert_eq!(
            std::fs::read_to_string(data.join("log")).unwrap(),
            "started\nstarted\n"
        );
        rig.set_replicated_directories(&[]);
        rig.run_script("start")
            .assert_success()
            .assert_contains("which is not replicated")
            .assert_contains(path_as_str(&data));
        rig.set_variable("CHECK_COMMAND", "/bin/cat /data/nothing");
        rig.run_script("check-container")
            .assert_failure()
            .assert_contains("'/bin/cat /data/nothing' failed");
        rig.force_stop().assert_success();
        // A container can replace a writable path with a symlink. The next container must not be
        // given the symlink's target as a volume.
        let options = format!("{limits} --volume {}/sub:/data", data.display());
        rig.set_variable("CONTAINER_OPTIONS", &options);
        rig.set_replicated_directories(&[&data]);
        let mut attacker = Attacker::set_up(rig.host, "root", "podman");
        std::os::unix::fs::symlink(&attacker.protected_dir, data.join("sub")).unwrap();
        attacker.assert_attack_failed(
            &rig.run_script("start")
                .assert_failure()
                .assert_contains("is a link that leads out of")
                .text,
        );
        rig.assert_not_running("sleep");
    });
}
