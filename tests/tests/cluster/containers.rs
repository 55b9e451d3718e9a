//! Runs a container from the module templates, with a volume in the replicated directory, under
//! real daemons. Its host is powered off under load, and the other host runs the container on the
//! same data. The first host returns as the secondary, and the module is switched back. The
//! container runs the ledger application, so every acknowledged operation is checked.

mod routines;

use crate::WORK_TIMEOUT;
use crate::common::power_cycle_primary_and_wait_until_in_sync;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use tests::cluster::{PORT, Setup, Site};
use tests::docker::{install_docker, start_docker, wait_for_docker};
use tests::hosts::Host;
use tests::lab::{helper_binary, run_scenario};

/// Starting a container takes several seconds on a busy machine.
const LIMIT: Duration = Duration::from_secs(300);
const IMAGE: &str = "understudy-ledger:1";
/// The test machine's limits may be lower than podman's defaults, and its cgroups must not be
/// changed.
const PODMAN_LIMITS: &str = "--ulimit nofile=1024:1024 --ulimit nproc=1000:1000 --cgroups=disabled";

/// A script that packs programs and their libraries into an image. `$1` is the staging directory,
/// `$2` the archive and `$3` the `hand` binary.
const PACK_SCRIPT: &str = r#"set -e
root=$1 archive=$2 hand=$3
for program in "$hand" /bin/sh /bin/cat /bin/rm; do
    for file in $(ldd "$program" | grep -o '/[^ ]*'); do
        mkdir -p "$root$(dirname "$file")"
        cp -L "$file" "$root$file"
    done
done
mkdir -p "$root/bin" "$root/data" "$root/proc" "$root/dev" "$root/sys" \
    "$root/etc" "$root/run" "$root/tmp"
cp -L /bin/sh /bin/cat /bin/rm "$root/bin/"
for name in changed removed; do echo image > "$root/etc/$name.txt"; done
strip -o "$root/bin/hand" "$hand"
tar -C "$root" -cf "$archive" .
"#;

/// A script that loads the archive `$2` with the engine `$1`, as the image `$3`. Each import would
/// have a new ID, which the audit reports as drift.
const LOAD_SCRIPT: &str = r#"set -e
unset DOCKER_HOST
if [ ! -e "$2.saved" ]; then
    $1 import "$2" $3
    $1 save --output "$2.saved" $3
    $1 rmi $3
fi
$1 load --input "$2.saved"
"#;

fn load_image(host: &Host, engine: &str, archive: &Path) {
    let archive = archive.display().to_string();
    host.run(["sh", "-c", LOAD_SCRIPT, "-", engine, &archive, IMAGE]);
}

/// Builds the image archive from this machine's programs, so that no registry is needed. Both hosts
/// import the same archive.
fn build_image(dir: &Path) -> PathBuf {
    let (root, archive) = (dir.join("root"), dir.join("image.tar"));
    let arguments: Vec<_> = [root.as_path(), &archive, &helper_binary()]
        .iter()
        .map(|path| path.as_os_str().to_owned())
        .collect();
    let status = Command::new("sh")
        .args(["-c", PACK_SCRIPT, "-"])
        .args(arguments)
        .status()
        .expect("run a shell");
    assert!(status.success(), "failed to build the image");
    fs::remove_dir_all(root).expect("remove the staging directory");
    archive
}

/// Prepares a host for podman: container storage that survives a reboot, an empty `/run`, and
/// cgroup v2.
fn set_up_podman_host(host: &Host, archive: &Path) {
    let storage = host.dir.join("storage");
    host.run(["mount", "-t", "tmpfs", "tmpfs", "/run"]);
    host.run([
        "sh",
        "-c",
        "umount -l /sys/fs/cgroup; mount -t cgroup2 none /sys/fs/cgroup",
    ]);
    let fresh = !storage.exists();
    let script = "mkdir -p \"$1\" /var/lib/containers && mount --bind \"$1\" /var/lib/containers";
    host.run([
        "sh".as_ref(),
        "-c".as_ref(),
        script.as_ref(),
        "-".as_ref(),
        storage.as_os_str(),
    ]);
    if fresh {
        load_image(host, "podman", archive);
    }
}

#[test]
fn podman_container_fails_over_with_its_volume() {
    run_scenario("c-podman", LIMIT, |lab| {
        let (data, archive) = (lab.dir.join("data"), build_image(&lab.dir));
        let on_boot = move |host: &Host| set_up_podman_host(host, &archive);
        let mut site = Site::create_without_module(
            lab,
            Setup {
                witness: true,
                ..Setup::default()
            },
            vec![data.clone()],
            Box::new(on_boot),
        );
        fs::write(site.nodes[0].mounted_dir().join("open"), "").expect("write into the directory");
        site.create_module_from_template(
            "podman",
            &[
                format!("directory={}", data.display()),
                "container=till".to_owned(),
                format!("image={IMAGE}"),
                format!(
                    "options={PODMAN_LIMITS} --network=host --env UNDERSTUDY_NODE --volume \
                     {}:/data",
                    data.display()
                ),
                format!("command=/bin/hand till 0.0.0.0:{PORT} /data"),
                "check_command=/bin/cat /data/open".to_owned(),
                "stop_seconds=1".to_owned(),
                format!("address={}/24", site.virtual_address()),
                "strict=yes".to_owned(),
            ],
        );
        fail_over_and_switch_back(site, "c-podman");
    });
}

fn fail_over_and_switch_back(mut site: Site, name: &str) {
    let (clients, watch) = (site.start_clients(name), site.start_vip_monitor());
    power_cycle_primary_and_wait_until_in_sync(&mut site, &clients, &watch, |_| ());
    clients.wait_for_acks_from("b", 200, WORK_TIMEOUT);
    site.nodes[1].send_local_module_request("swap");
    site.wait_in_sync_with_primary(0);
    clients.wait_for_acks_from("a", 200, WORK_TIMEOUT);
    site.stop_and_assert_no_data_loss(0, clients, Some(watch));
}

fn run_shell_script(host: &Host, script: &str, path: &Path) -> String {
    host.run([
        "sh".as_ref(),
        "-c".as_ref(),
        format!("unset DOCKER_HOST; {script}").as_ref(),
        "-".as_ref(),
        path.as_os_str(),
    ])
}

fn set_up_docker_host(host: &Host, archive: &Path) {
    let fresh = !host.dir.join("storage").exists();
    install_docker(host);
    start_docker(host);
    if fresh {
        load_image(host, "docker", archive);
    }
}

/// Runs a Docker scenario in which clients connect through a published port. `settings` receives
/// the replicated directory and an unreplicated scratch directory.
fn run_docker_scenario(
    name: &'static str,
    settings: fn(&str, &Path) -> Vec<String>,
    test: fn(Site, &str),
) {
    run_scenario(name, LIMIT, move |lab| {
        let (data, archive) = (lab.dir.join("data"), build_image(&lab.dir));
        let on_boot = move |host: &Host| set_up_docker_host(host, &archive);
        let mut site = Site::create_without_module(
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
        settings.extend(["container=till", "stop_seconds=1"].map(str::to_owned));
        site.create_module_from_template("docker", &settings);
        test(site, name);
    });
}

#[test]
fn docker_container_fails_over_with_its_volume() {
    run_docker_scenario(
        "c-docker",
        |data, _| {
            vec![
                format!("image={IMAGE}"),
                format!("options=--publish {PORT}:80 --env UNDERSTUDY_NODE --volume {data}:/data"),
                "command=/bin/hand till 0.0.0.0:80 /data".to_owned(),
                "check_command=/bin/cat /etc/hostname".to_owned(),
                "strict=yes".to_owned(),
            ]
        },
        fail_over_and_switch_back,
    );
}

/// Writes a project whose only service mounts `volumes`, and returns the setting that names it.
fn write_compose_project(scratch: &Path, volumes: &[&str]) -> String {
    let project = serde_json::json!({ "volumes": { "named": {} }, "services": { "till": {
        "image": IMAGE,
        "command": "/bin/hand till 0.0.0.0:80 /data",
        "ports": [format!("{PORT}:80")],
        "environment": ["UNDERSTUDY_NODE"],
        "volumes": volumes,
    } } });
    let file = scratch.join("compose.yaml");
    fs::write(&file, project.to_string()).expect("write the project");
    format!("compose_file={}", file.display())
}

#[test]
fn compose_project_fails_over_with_its_volume() {
    let settings = |data: &str, scratch: &Path| {
        vec![
            write_compose_project(scratch, &[&format!("{data}:/data")]),
            "strict=yes".to_owned(),
        ]
    };
    run_docker_scenario("c-compose", settings, |site, name| {
        crate::conditions::wait_until_ok(&site);
        fail_over_and_switch_back(site, name);
    });
}

/// Regression test: the status was OK, and the volume was empty after a switchover.
#[test]
fn named_volume_of_a_compose_project_is_reported() {
    let settings = |data: &str, scratch: &Path| {
        vec![write_compose_project(
            scratch,
            &[&format!("{data}:/data"), "named:/more"],
        )]
    };
    run_docker_scenario("c-compose-named", settings, |site, _| {
        crate::conditions::assert_reported(&site, "unreplicated_data", "warning");
        crate::backup::run(
            &site.nodes[0],
            "fails 3 'docker volume' understudy swap ledger",
        );
    });
}

/// The second node gets its images and containers only through replication.
#[test]
fn container_engine_storage_is_replicated() {
    run_scenario("c-storage", LIMIT, |lab| {
        let (data, archive) = (lab.dir.join("data"), build_image(&lab.dir));
        let mut site = Site::create_without_module(
            lab,
            Setup::default(),
            vec![data.clone()],
            Box::new(install_docker),
        );
        site.create_module_from_template(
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
        let [a, b] = [0, 1].map(|node_index| &site.nodes[node_index].host);
        let work = "cd /etc; echo *.txt $(cat changed.txt); echo more >> changed.txt; rm -f \
             removed.txt; : > new.txt";
        wait_for_docker(a);
        for (engine, limits) in engines {
            run_shell_script(
                a,
                &format!("{engine} import {} {IMAGE}", archive.display()),
                &data,
            );
            let run = format!(
                "{engine} run --name kept --network=none {limits} {IMAGE} /bin/sh -c '{work}'"
            );
            assert_eq!(
                run_shell_script(a, &run, &data),
                "changed.txt removed.txt image\n",
                "{engine}"
            );
        }
        site.nodes[0].send_local_module_request("swap");
        site.wait_in_sync_with_primary(1);
        // Only overlayfs creates whiteouts, so this proves that neither container engine has fallen
        // back to copying image layers.
        assert_eq!(
            run_shell_script(b, "find \"$1\" -type c -name removed.txt", &data)
                .lines()
                .count(),
            engines.len()
        );
        wait_for_docker(b);
        for (engine, _) in engines {
            assert_eq!(
                run_shell_script(b, &format!("{engine} start --attach kept"), &data),
                "changed.txt new.txt image more\n",
                "{engine}"
            );
        }
        site.stop_module_on_both_nodes();
        site.assert_trees_equal();
    });
}
