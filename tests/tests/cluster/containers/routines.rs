//! Performs routine actions from the guides of Docker, Podman and Compose on the primary.
//!
//! The result of each must survive a restart by the engine, which is the control, and a restart of
//! the module. After all actions, the module is switched over and fails back. The engine's client
//! must then see the same results, unless the status has warned of the difference.

use super::{IMAGE, PODMAN_LIMITS, build_image, set_up_docker_host, set_up_podman_host};
use crate::WORK_TIMEOUT;
use crate::backup::{build_script, run, wait_until};
use serde_json::json;
use std::fs;
use std::path::Path;
use std::time::Duration;
use tests::cluster::{Node, Setup, Site};
use tests::docker::DOCKER_HOST;
use tests::hosts::Host;
use tests::lab::run_scenario;

const LIMIT: Duration = Duration::from_secs(900);
const SERVER: &str = "/bin/hand till 0.0.0.0:80 /data";

/// Where the result of an action is expected after the module has moved.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    /// On the new primary.
    Module,
    /// Nowhere, because it is in the container, of which the status must have warned.
    Container,
    /// On the first node, as an image or a log is.
    Node,
}

/// An action, a command that succeeds if its result is present, and the scope of that result.
type Routine = (&'static str, &'static str, Scope);

const CONTAINER_ROUTINES: [Routine; 10] = [
    (
        "inside 'echo 1 > /data/exec'",
        "inside 'cat /data/exec'",
        Scope::Module,
    ),
    (
        "echo 1 > copied; engine cp copied till:/etc/copied",
        "inside 'cat /etc/copied'",
        Scope::Container,
    ),
    (
        "inside 'echo edited > /etc/changed.txt'",
        "inside 'cat /etc/changed.txt' | grep edited",
        Scope::Container,
    ),
    (
        "inside 'echo logged > /proc/1/fd/1'",
        "for id in $(engine ps -aq); do engine logs $id; done | grep logged",
        Scope::Node,
    ),
    (
        "engine stop -t 0 till; engine start till; inside 'echo 1 > /data/started'",
        "inside 'cat /data/started'",
        Scope::Module,
    ),
    (
        "inside 'echo 1 > /data/killed'; engine kill till; engine wait till; engine start till",
        "inside 'cat /data/killed'",
        Scope::Module,
    ),
    (
        "engine commit --pause=false till snapshot:1",
        "engine image inspect snapshot:1",
        Scope::Node,
    ),
    (
        "engine export till | engine import - exported:1",
        "engine image inspect exported:1",
        Scope::Node,
    ),
    (
        "engine container prune --force",
        "inside 'cat /data/exec'",
        Scope::Module,
    ),
    (
        "engine run --name backup --volumes-from till $LIMITS $IMAGE /bin/sh -c \
         'cat /data/exec > /data/backup'",
        "inside 'cat /data/backup'",
        Scope::Module,
    ),
];

const COMPOSE_ROUTINES: [Routine; 10] = [
    (
        "inside 'echo 1 > /data/exec'",
        "inside 'cat /data/exec'",
        Scope::Module,
    ),
    (
        "compose run -T --rm till /bin/sh -c 'echo 1 > /data/removed'",
        "inside 'cat /data/removed'",
        Scope::Module,
    ),
    (
        "sed -i s/LEVEL=1/LEVEL=2/ $DATA/compose.yaml; compose up -d -t 0",
        "inside 'echo $LEVEL' | grep 2",
        Scope::Module,
    ),
    (
        "echo TAG=2 > $DATA/.env; compose up -d -t 0",
        "inside 'echo $TAG' | grep 2",
        Scope::Module,
    ),
    (
        "compose down -t 0; compose up -d",
        "inside 'cat /data/exec'",
        Scope::Module,
    ),
    (
        "inside 'echo 1 > /etc/written'",
        "inside 'cat /etc/written'",
        Scope::Container,
    ),
    (
        "compose stop -t 0; compose start; inside 'echo 1 > /data/started'",
        "inside 'cat /data/started'",
        Scope::Module,
    ),
    (
        "engine system prune --force",
        "inside 'cat /data/exec'",
        Scope::Module,
    ),
    (
        "compose run -T --name job till /bin/sh -c 'echo finished'",
        "engine logs job | grep finished",
        Scope::Node,
    ),
    (
        "cp $DATA/with-migration.yaml $DATA/compose.yaml; compose up -d",
        "inside 'cat /data/migrated'",
        Scope::Module,
    ),
];

/// Defines the commands of the routines for a single container.
const CONTAINER_COMMANDS: &str = r#"
    inside() { engine exec till /bin/sh -c "$1"; }
    restart() { engine restart -t 0 till; }"#;

const COMPOSE_COMMANDS: &str = r#"
    compose() { docker-compose --project-name till --file $DATA/compose.yaml "$@"; }
    inside() { engine exec till_till_1 /bin/sh -c "$1"; }
    restart() { compose restart -t 0; }"#;

/// Runs an administrator's commands.
struct Shell {
    preamble: String,
}

impl Shell {
    fn new(engine: &str, limits: &str, commands: &str) -> Shell {
        let preamble = format!(
            "export DOCKER_HOST={DOCKER_HOST}; IMAGE={IMAGE} LIMITS='{limits} --network=none'
             engine() {{ {engine} \"$@\"; }}{commands}\n"
        );
        Shell { preamble }
    }

    fn succeeds(&self, node: &Node, script: &str) -> bool {
        let script = build_script(node, &format!("{}{script}", self.preamble));
        let output = node.host.try_run(script);
        eprint!("{}", String::from_utf8_lossy(&output.stderr));
        output.status.success()
    }
}

fn check_routines(mut site: Site, shell: &Shell, routines: &[Routine]) {
    let mut failures = Vec::new();
    let first = &site.nodes[0];
    for (action, result, _) in routines {
        let control = format!("{action}\nrestart\n{result}");
        assert!(shell.succeeds(first, &control), "control: {action}");

        if !shell.succeeds(first, &format!("understudy restart ledger\n{result}")) {
            eprintln!("lost in a restart: {action}");
            failures.push(("restart", action));
        }
    }
    assert_eq!(failures, []);

    // The warning does not block the switchover.
    wait_until(first, "(understudy status || :) | grep stray_writes");
    site.wait_in_sync_with_primary(0);
    run(first, "understudy swap ledger");
    site.wait_in_sync_with_primary(1);
    for (action, result, scope) in routines {
        if *scope == Scope::Module && !shell.succeeds(&site.nodes[1], result) {
            failures.push(("switchover", action));
        }
    }

    site.power_off(1);
    let first = &site.nodes[0];
    first.wait_phase("Alone", WORK_TIMEOUT);
    for (action, result, scope) in routines {
        // The run on the other node has led to a new container.
        if shell.succeeds(first, result) == (*scope == Scope::Container) {
            failures.push(("failover", action));
        }
    }
    assert_eq!(failures, []);

    let old = "engine ps -a | grep till-old- || engine images | grep understudy-old/till/";
    wait_until(first, &format!("{}{old}", shell.preamble));
}

/// Runs `test` on two nodes without a module, which have the image.
fn run_on_pair(name: &str, set_up: fn(&Host, &Path), test: fn(Site, &Path)) {
    run_scenario(name, LIMIT, move |lab| {
        let data = lab.dir.join("data");
        let archive = build_image(&lab.dir);
        let setup = Setup {
            witness: true,
            ..Setup::default()
        };
        let on_boot = Box::new(move |host: &Host| set_up(host, &archive));
        test(
            Site::create_without_module(lab, setup, vec![data.clone()], on_boot),
            &data,
        );
    });
}

fn check_single_container(mut site: Site, data: &Path, engine: &str, limits: &str) {
    let data = data.display();
    let settings = [
        format!("directory={data}"),
        "container=till".to_owned(),
        format!("image={IMAGE}"),
        format!("options={limits} --network=none --env UNDERSTUDY_NODE --volume {data}:/data"),
        format!("command={SERVER}"),
        "stop_seconds=1".to_owned(),
    ];
    site.create_module_from_template(engine, &settings);

    let shell = Shell::new(engine, limits, CONTAINER_COMMANDS);
    check_routines(site, &shell, &CONTAINER_ROUTINES);
}

#[test]
fn podman() {
    run_on_pair("c-routine-podman", set_up_podman_host, |site, data| {
        check_single_container(site, data, "podman", PODMAN_LIMITS);
    });
}

#[test]
fn docker() {
    run_on_pair("c-routine-docker", set_up_docker_host, |site, data| {
        check_single_container(site, data, "docker", "");
    });
}

#[test]
fn compose() {
    run_on_pair("c-routine-compose", set_up_docker_host, |mut site, data| {
        let dir = site.nodes[0].mounted_dir();
        let volumes = [format!("{}/files:/data", data.display())];
        let mut project = json!({ "services": { "till": {
            "image": IMAGE,
            "command": SERVER,
            "environment": ["UNDERSTUDY_NODE=any", "LEVEL=1", "TAG=${TAG:-1}"],
            "volumes": volumes,
        } } });
        fs::create_dir(dir.join("files")).unwrap();
        fs::write(dir.join("compose.yaml"), project.to_string()).unwrap();

        project["services"]["till"]["environment"][1] = json!("LEVEL=2");
        project["services"]["migrate"] = json!({
            "image": IMAGE,
            "command": "/bin/sh -c 'echo 1 > /data/migrated'",
            "volumes": volumes,
        });
        fs::write(dir.join("with-migration.yaml"), project.to_string()).unwrap();

        let settings = [
            format!("directory={}", data.display()),
            format!("compose_file={}/compose.yaml", data.display()),
            "container=till".to_owned(),
            "stop_seconds=1".to_owned(),
        ];
        site.create_module_from_template("docker", &settings);
        check_routines(
            site,
            &Shell::new("docker", "", COMPOSE_COMMANDS),
            &COMPOSE_ROUTINES,
        );
    });
}
