//! Runs Debian's Docker inside a simulated host.

use crate::engine::poll_until_some;
use crate::hosts::Host;
use crate::lab::tool_path;
use std::path::Path;
use std::time::Duration;

/// The daemon's socket, in the host's private `/run`.
pub const DOCKER_HOST: &str = "unix:///run/docker.sock";
const START_TIMEOUT: Duration = Duration::from_secs(120);

/// A script that gives a host private directories for Docker and Podman, and read-only cgroups.
const ISOLATE_ENGINES: &str = r#"set -e
for own in /run /dev/shm /etc/docker /opt/containerd /var/lib/containers; do
    mkdir -p $own
    mount -t tmpfs -o mode=755 tmpfs $own
done
umount -l /sys/fs/cgroup || :
mount -t cgroup2 none /sys/fs/cgroup
mount -o remount,bind,ro /sys/fs/cgroup
"#;

/// A script that mounts Debian's Docker (`$1`) over any other installation. It uses crun, because
/// runc requires cgroups.
const INSTALL_DOCKER: &str = r#"set -e
mount --bind "$1" /usr/local/bin
echo '{"default-runtime": "crun", "runtimes": {
    "crun": {"path": "/usr/bin/crun", "runtimeArgs": ["--cgroup-manager=disabled"]}
}}' > /etc/docker/daemon.json
"#;

fn run_script(host: &Host, script: &str, path: &Path) {
    host.run([
        Path::new("sh"),
        Path::new("-c"),
        Path::new(script),
        Path::new("-"),
        path,
    ]);
}

/// Keeps a container engine from changing the test machine, and provides an empty `/run`.
pub fn isolate_engines(host: &Host) {
    host.run(["sh", "-c", ISOLATE_ENGINES]);
}

/// Provides Docker's programs and an empty `/run`.
pub fn install_docker(host: &Host) {
    isolate_engines(host);
    run_script(host, INSTALL_DOCKER, &tool_path("docker"));
}

/// Starts the daemon, with storage that survives a reboot, and waits until it responds.
pub fn start_docker(host: &Host) {
    let script = r#"unset DOCKER_HOST
        setsid -f dockerd --log-level warn --data-root "$1/storage" >> "$1-docker.log" 2>&1"#;
    run_script(host, script, &host.dir);
    wait_for_docker(host);
}

/// Waits until the daemon responds.
pub fn wait_for_docker(host: &Host) {
    let responds = || {
        let output = host.try_run(["docker", "--host", DOCKER_HOST, "ps"]);
        output.status.success().then_some(())
    };
    poll_until_some(START_TIMEOUT, responds).expect("Docker responds");
}
