//! A container with a volume in the replicated directory, made from the ready module, beneath real daemons: its host is
//! gone at once under load, the other one runs the container on the same data; the first returns as secondary; then a swap
//! back. The application in the container keeps the ledger, so every acknowledged operation is looked for.

use crate::WORK;
use crate::stories::host_goes_and_returns;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use tests::cluster::{PORT, Setup, Site};
use tests::engine::wait_for;
use tests::hosts::Host;
use tests::lab::{hand, scenario, tool};

/// A container's start takes some seconds on a busy machine.
const LIMIT: Duration = Duration::from_secs(300);
const IMAGE: &str = "understudy-ledger:1";
/// This machine's limits are lower than what podman asks for, and its control groups are not ours to change.
const PODMAN_LIMITS: &str = "--ulimit nofile=1024:1024 --ulimit nproc=1000:1000 --cgroups=disabled";

/// Packs programs with the libraries they need: `$1` is where to, `$2` the archive.
const PACK: &str = r#"set -e
root=$1 archive=$2 hand=$3
for program in "$hand" /bin/sh /bin/cat /bin/rm; do
    for file in $(ldd "$program" | grep -o '/[^ ]*'); do
        mkdir -p "$root$(dirname "$file")"
        cp -L "$file" "$root$file"
    done
done
mkdir -p "$root/bin" "$root/data" "$root/proc" "$root/dev" "$root/sys" "$root/etc" "$root/run" "$root/tmp"
cp -L /bin/sh /bin/cat /bin/rm "$root/bin/"
for name in changed removed; do echo image > "$root/etc/$name.txt"; done
strip -o "$root/bin/hand" "$hand"
tar -C "$root" -cf "$archive" .
"#;

/// No registry is asked: the image is made of this machine's own programs, and both hosts import the same archive.
fn pack(dir: &Path) -> PathBuf {
    let (root, archive) = (dir.join("root"), dir.join("image.tar"));
    let words: Vec<_> = [root.as_path(), &archive, &hand()]
        .iter()
        .map(|path| path.as_os_str().to_owned())
        .collect();
    let status = Command::new("sh")
        .args(["-c", PACK, "-"])
        .args(words)
        .status()
        .expect("run a shell");
    assert!(status.success(), "the image cannot be packed");
    fs::remove_dir_all(root).expect("remove what was packed");
    archive
}

/// Storage of the host's own, which outlives a boot; what belongs into /run does not. Control groups as a machine with the
/// newer kind has them.
fn boot(host: &Host, archive: &Path) {
    let storage = host.dir.join("storage");
    host.run(["mount", "-t", "tmpfs", "tmpfs", "/run"]);
    host.run([
        "sh",
        "-c",
        "umount -l /sys/fs/cgroup; mount -t cgroup2 none /sys/fs/cgroup",
    ]);
    let fresh = !storage.exists();
    let words = "mkdir -p \"$1\" /var/lib/containers && mount --bind \"$1\" /var/lib/containers";
    host.run([
        "sh".as_ref(),
        "-c".as_ref(),
        words.as_ref(),
        "-".as_ref(),
        storage.as_os_str(),
    ]);
    if fresh {
        host.run([
            "podman".as_ref(),
            "import".as_ref(),
            "-q".as_ref(),
            archive.as_os_str(),
            IMAGE.as_ref(),
        ]);
    }
}

#[test]
fn a_container_moves_with_its_volume() {
    scenario("c-podman", LIMIT, |lab| {
        let (data, archive) = (lab.dir.join("data"), pack(&lab.dir));
        let on_boot = move |host: &Host| boot(host, &archive);
        let mut site = Site::for_template(
            lab,
            Setup {
                witness: true,
                ..Setup::default()
            },
            vec![data.clone()],
            Box::new(on_boot),
        );
        fs::write(site.nodes[0].seen().join("open"), "").expect("write into the directory");
        site.make(
            "podman",
            &[
                format!("directory={}", data.display()),
                "container=till".to_owned(),
                format!("image={IMAGE}"),
                format!("options={PODMAN_LIMITS} --network=host --env UNDERSTUDY_NODE --volume {}:/data", data.display()),
                format!("command=/bin/hand till 0.0.0.0:{PORT} /data"),
                "check_command=/bin/cat /data/open".to_owned(),
                "stop_seconds=1".to_owned(),
                format!("address={}/24", site.virtual_address()),
                "strict=yes".to_owned(),
            ],
        );
        moves_and_returns(site, "c-podman");
    });
}

fn moves_and_returns(mut site: Site, name: &str) {
    let (clients, watch) = (site.clients(name), site.watch());
    host_goes_and_returns(&mut site, &clients, &watch, |_| ());
    clients.wait_by("b", 200, WORK);
    site.nodes[1].order_here("swap");
    site.wait_roles(0);
    clients.wait_by("a", 200, WORK);
    site.judge(0, clients, Some(watch));
}

/// Debian's Docker (`$1`) hides any other. It gets crun, since runc cannot do without control groups.
const INSTALL_DOCKER: &str = r#"set -e
for own in /run /dev/shm /etc/docker /opt/containerd /var/lib/containers; do mkdir -p $own; mount -t tmpfs -o mode=755 tmpfs $own; done
umount -l /sys/fs/cgroup || :
mount -t cgroup2 none /sys/fs/cgroup
mount -o remount,bind,ro /sys/fs/cgroup
mount --bind "$1" /usr/local/bin
echo '{"default-runtime": "crun", "runtimes": {"crun": {"path": "/usr/bin/crun", "runtimeArgs": ["--cgroup-manager=disabled"]}}}' > /etc/docker/daemon.json
"#;

fn shell(host: &Host, words: &str, path: &Path) -> String {
    host.run([
        "sh".as_ref(),
        "-c".as_ref(),
        format!("unset DOCKER_HOST; {words}").as_ref(),
        "-".as_ref(),
        path.as_os_str(),
    ])
}

fn install_docker(host: &Host) {
    shell(host, INSTALL_DOCKER, &tool("docker"));
}

fn wait_docker(host: &Host) {
    let answers = || {
        host.try_run(["docker", "--host=unix:///run/docker.sock", "ps"])
            .status
            .success()
            .then_some(())
    };
    wait_for(WORK, answers).expect("Docker answers");
}

fn boot_docker(host: &Host, archive: &Path) {
    let fresh = !host.dir.join("storage").exists();
    install_docker(host);
    shell(
        host,
        r#"setsid -f dockerd --log-level warn --data-root "$1/storage" >> "$1-docker.log" 2>&1"#,
        &host.dir,
    );
    wait_docker(host);
    if fresh {
        shell(host, &format!("docker import \"$1\" {IMAGE}"), archive);
    }
}

/// Clients come by a published port. `settings` gets the replicated directory, and one that is not.
fn with_docker(name: &'static str, settings: fn(&str, &Path) -> Vec<String>) {
    scenario(name, LIMIT, move |lab| {
        let (data, archive) = (lab.dir.join("data"), pack(&lab.dir));
        let on_boot = move |host: &Host| boot_docker(host, &archive);
        let mut site = Site::for_template(
            lab,
            Setup {
                witness: true,
                ..Setup::default()
            },
            vec![data.clone()],
            Box::new(on_boot),
        );
        let mut settings = settings(&data.display().to_string(), &lab.dir);
        settings.extend([
            format!("directory={}", data.display()),
            format!("address={}/24", site.virtual_address()),
        ]);
        settings.extend(["container=till", "stop_seconds=1", "strict=yes"].map(str::to_owned));
        site.make("docker", &settings);
        moves_and_returns(site, name);
    });
}

#[test]
fn a_docker_container_moves_with_its_volume() {
    with_docker("c-docker", |data, _| {
        vec![
            format!("image={IMAGE}"),
            format!("options=--publish {PORT}:80 --env UNDERSTUDY_NODE --volume {data}:/data"),
            "command=/bin/hand till 0.0.0.0:80 /data".to_owned(),
            "check_command=/bin/cat /etc/hostname".to_owned(),
        ]
    });
}

#[test]
fn a_compose_project_moves_with_its_volume() {
    with_docker("c-compose", |data, scratch| {
        let project = serde_json::json!({ "services": { "till": {
            "image": IMAGE,
            "command": "/bin/hand till 0.0.0.0:80 /data",
            "ports": [format!("{PORT}:80")],
            "environment": ["UNDERSTUDY_NODE"],
            "volumes": [format!("{data}:/data")],
        } } });
        let file = scratch.join("compose.yaml");
        fs::write(&file, project.to_string()).expect("write the project");
        vec![format!("compose_file={}", file.display())]
    });
}

/// The second node is given no image and no container but by replication.
#[test]
fn the_engines_whole_storage_moves() {
    scenario("c-storage", LIMIT, |lab| {
        let (data, archive) = (lab.dir.join("data"), pack(&lab.dir));
        let mut site = Site::for_template(
            lab,
            Setup::default(),
            vec![data.clone()],
            Box::new(install_docker),
        );
        site.make(
            "mirror",
            &[
                format!("directory={}", data.display()),
                format!("command=dockerd --data-root {}/docker", data.display()),
            ],
        );
        let engines = [
            ("docker", ""),
            ("podman --root \"$1/podman\"", PODMAN_LIMITS),
        ];
        let [a, b] = [0, 1].map(|which| &site.nodes[which].host);
        let work = "cd /etc; echo *.txt $(cat changed.txt); echo more >> changed.txt; rm -f removed.txt; : > new.txt";
        wait_docker(a);
        for (engine, limits) in engines {
            shell(
                a,
                &format!("{engine} import {} {IMAGE}", archive.display()),
                &data,
            );
            let run = format!(
                "{engine} run --name kept --network=none {limits} {IMAGE} /bin/sh -c '{work}'"
            );
            assert_eq!(
                shell(a, &run, &data),
                "changed.txt removed.txt image\n",
                "{engine}"
            );
        }
        site.nodes[0].order_here("swap");
        site.wait_roles(1);
        // Only an overlay leaves whiteouts: neither has fallen back to copying.
        assert_eq!(
            shell(b, "find \"$1\" -type c -name removed.txt", &data)
                .lines()
                .count(),
            engines.len()
        );
        wait_docker(b);
        for (engine, _) in engines {
            assert_eq!(
                shell(b, &format!("{engine} start --attach kept"), &data),
                "changed.txt new.txt image more\n",
                "{engine}"
            );
        }
        site.stop_everywhere();
        site.must_be_equal();
    });
}
