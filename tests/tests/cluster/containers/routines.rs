//! Performs routine actions from the guides of Docker, Podman and Compose on the primary, and on a
//! single server as the control. After a restart, a switchover and a failover, the engine's client
//! must see what it sees on the restarted control, unless the status has named the difference.

use super::{IMAGE, PODMAN_LIMITS, build_image, set_up_docker_host, set_up_podman_host};
use crate::WORK_TIMEOUT;
use crate::backup::{build_script, run};
use serde_json::json;
use std::fs;
use std::path::Path;
use std::time::Duration;
use tests::cluster::{Node, Setup, Site};
use tests::docker::DOCKER_HOST;
use tests::engine::poll_until_some;
use tests::hosts::Host;
use tests::lab::run_scenario;

const LIMIT: Duration = Duration::from_secs(880);
/// The audit runs once a minute.
const WARNING_TIMEOUT: Duration = Duration::from_secs(180);
const SERVER: &str = "/bin/hand till 0.0.0.0:80 /data";

struct Action {
    name: &'static str,
    perform: &'static str,
    /// Prints the effect.
    observe: &'static str,
    outcome: Outcome,
}

enum Outcome {
    /// The effect moves with the module.
    Replicated,
    /// The effect is a log or an unused image, which survives a restart but stays on its node.
    Local,
    /// The effect survives a restart but no move, and the status contains this text.
    Reported(&'static str),
    /// A restart undoes the effect, and the status contains this text.
    Undone(&'static str),
}

const CONTAINER_ACTIONS: &[Action] = &[
    Action {
        name: "upgrade the image",
        perform: "engine import --change 'ENV RELEASE=2' $LAB/image.tar $IMAGE; recreate",
        observe: "inside 'echo $RELEASE'",
        outcome: Outcome::Reported("image understudy-ledger:1"),
    },
    Action {
        name: "write to a mount",
        perform: "inside 'echo written > /data/exec'",
        observe: "inside 'cat /data/exec'",
        outcome: Outcome::Replicated,
    },
    Action {
        name: "copy a file into the container",
        perform: "echo copied > copied; engine cp copied till:/etc/copied",
        observe: "inside 'cat /etc/copied'",
        outcome: Outcome::Reported("/etc/copied"),
    },
    Action {
        name: "delete a file of the image",
        perform: "inside 'rm /etc/removed.txt'",
        observe: "inside 'echo /etc/*.txt'",
        outcome: Outcome::Reported("/etc/removed.txt"),
    },
    Action {
        name: "read the log",
        perform: "inside 'echo logged > /proc/1/fd/1'",
        observe: "engine logs till | grep logged",
        outcome: Outcome::Local,
    },
    Action {
        name: "stop and start the container",
        perform: "engine stop -t 0 till; engine start till; inside 'echo 1 > /data/started'",
        observe: "inside 'cat /data/started'",
        outcome: Outcome::Replicated,
    },
    Action {
        name: "commit the container",
        perform: "engine commit --pause=false till snapshot:1",
        observe: "engine run --rm $LIMITS snapshot:1 /bin/cat /etc/copied",
        outcome: Outcome::Local,
    },
    Action {
        name: "back up the mounts with a second container",
        perform: "engine run --volumes-from till $LIMITS $IMAGE \
                  /bin/sh -c 'cat /data/exec > /data/backup'",
        observe: "inside 'cat /data/backup'",
        outcome: Outcome::Replicated,
    },
    Action {
        name: "prune the stopped containers",
        perform: "engine container prune --force",
        observe: "engine inspect --format '{{.State.Status}}' till",
        outcome: Outcome::Replicated,
    },
];

const DOCKER_ACTION: Action = Action {
    name: "connect a second network",
    perform: "engine network create backend; engine network connect backend till",
    observe: "engine inspect --format '{{len .NetworkSettings.Networks}}' till",
    outcome: Outcome::Reported("limits or networks of container till"),
};

const PODMAN_ACTION: Action = Action {
    name: "edit a file through a mount on the host",
    perform: "echo edited > $(engine mount till)/etc/changed.txt",
    observe: "inside 'cat /etc/changed.txt'",
    outcome: Outcome::Reported("/etc/changed.txt"),
};

const COMPOSE_ACTIONS: &[Action] = &[
    Action {
        name: "write to a mount",
        perform: "inside 'echo written > /data/exec'",
        observe: "inside 'cat /data/exec'",
        outcome: Outcome::Replicated,
    },
    Action {
        name: "edit the Compose file",
        perform: "sed -i s/LEVEL=1/LEVEL=2/ $DATA/compose.yaml; compose up -d -t 0",
        observe: "inside 'echo $LEVEL'",
        outcome: Outcome::Replicated,
    },
    Action {
        name: "set a variable in .env",
        perform: "echo TAG=2 > $DATA/.env; compose up -d -t 0",
        observe: "inside 'echo $TAG'",
        outcome: Outcome::Replicated,
    },
    Action {
        name: "remove and recreate the project",
        perform: "compose down -t 0; compose up -d; inside 'echo 1 > /data/recreated'",
        observe: "inside 'cat /data/recreated'",
        outcome: Outcome::Replicated,
    },
    Action {
        name: "prune unused objects",
        perform: "engine system prune --force",
        observe: "engine inspect --format '{{.State.Status}}' till_till_1",
        outcome: Outcome::Replicated,
    },
    Action {
        name: "run a command with --rm",
        perform: "compose run -T --rm till /bin/sh -c 'echo 1 > /data/removed'",
        observe: "inside 'cat /data/removed'",
        outcome: Outcome::Replicated,
    },
    Action {
        name: "run a command without --rm",
        perform: "compose run -T till /bin/sh -c 'echo 1 > /data/kept'",
        observe: "inside 'cat /data/kept'",
        outcome: Outcome::Replicated,
    },
    Action {
        name: "add a migration service",
        perform: "cp $DATA/with-migration.yaml $DATA/compose.yaml; compose up -d",
        observe: "inside 'cat /data/migrated'",
        outcome: Outcome::Replicated,
    },
    Action {
        name: "write a file in the container",
        perform: "inside 'echo written > /etc/written'",
        observe: "inside 'cat /etc/written'",
        outcome: Outcome::Reported("/etc/written"),
    },
    Action {
        name: "scale a service",
        perform: "compose up -d --scale till=2",
        observe: "engine inspect --format '{{.State.Status}}' till_till_2",
        outcome: Outcome::Undone("was added with --scale"),
    },
];

/// The commands for a single container. The control uses `launch` and `restart`.
const CONTAINER_COMMANDS: &str = r#"
    inside() { engine exec till /bin/sh -c "$1"; }
    launch() { engine run --detach --name till $OPTIONS --volume $DATA:/data $IMAGE $SERVER; }
    restart() { engine restart -t 0 till; }"#;

const COMPOSE_COMMANDS: &str = r#"
    compose() { (cd $DATA && docker-compose --project-name till "$@"); }
    inside() { engine exec till_till_1 /bin/sh -c "$1"; }
    launch() { compose up -d; }
    restart() { compose restart -t 0; }"#;

/// Two nodes and the control, each with the engine and the image.
struct Servers {
    site: Site,
    control: Host,
    /// Precedes each command.
    prelude: String,
}

impl Servers {
    fn run_on_control(&self, command: &str) -> String {
        let script = format!(
            "cd {}/..; LAB=$PWD DATA={0}/data; {}
             recreate() {{ engine stop -t 0 till; engine rm till; launch; }}
             {command}",
            self.control.dir.display(),
            self.prelude
        );
        self.control
            .run(["bash", "-euo", "pipefail", "-c", &script])
    }

    fn build_node_script(&self, command: &str) -> String {
        let recreate = "recreate() { understudy restart ledger; }";
        format!("{}\n{recreate}\n{command}", self.prelude)
    }

    /// Returns a description of each action whose effect on `node` differs from the control.
    fn list_differences(&self, node: &Node, actions: &[&Action]) -> Vec<String> {
        let mut differences = Vec::new();
        for action in actions {
            let expected = self.run_on_control(action.observe);
            assert_ne!(expected.trim(), "", "{}: no effect", action.name);

            let script = build_script(node, &self.build_node_script(action.observe));
            let found = node.host.try_run(script);
            if !found.status.success() || found.stdout != expected.as_bytes() {
                differences.push(format!("{}: {found:?}, not {expected:?}", action.name));
            }
        }
        differences
    }

    #[track_caller]
    fn assert_same_as_control(&self, primary: usize, actions: &[&Action]) {
        let differences = self.list_differences(&self.site.nodes[primary], actions);
        assert!(differences.is_empty(), "{differences:#?}");
    }

    fn administer(mut self, mut actions: Vec<&Action>) {
        let first = &self.site.nodes[0];
        self.run_on_control("launch");
        for action in &actions {
            self.run_on_control(action.perform);
            run(first, &self.build_node_script(action.perform));
        }
        for action in &actions {
            if let Outcome::Reported(warning) | Outcome::Undone(warning) = action.outcome {
                wait_for_warning(first, warning);
            }
        }

        self.run_on_control("restart");
        run(first, "understudy restart ledger");
        actions.retain(|action| !matches!(action.outcome, Outcome::Undone(_)));
        self.assert_same_as_control(0, &actions);

        // The warnings do not block the switchover.
        self.site.wait_in_sync_with_primary(0);
        run(first, "understudy swap ledger");
        self.site.wait_in_sync_with_primary(1);
        actions.retain(|action| matches!(action.outcome, Outcome::Replicated));
        self.assert_same_as_control(1, &actions);

        self.site.power_off(1);
        self.site.nodes[0].wait_phase("Alone", WORK_TIMEOUT);
        self.assert_same_as_control(0, &actions);

        // The run on the other node has led to a new container.
        let find_old = "engine ps --all | grep till-old- || engine images | grep understudy-old/";
        run(&self.site.nodes[0], &self.build_node_script(find_old));
    }
}

fn wait_for_warning(node: &Node, warning: &str) {
    let read_status = || node.try_run_cli(["status", "--json"]).1;
    let found = poll_until_some(WARNING_TIMEOUT, || {
        // Each request starts a process, which would slow the audit down.
        std::thread::sleep(Duration::from_millis(500));
        read_status().contains(warning).then_some(())
    });
    assert!(found.is_some(), "no `{warning}` in {}", read_status());
}

/// Runs `test` on servers that have rebooted after the installation, and have no module yet.
fn run_on_servers(name: &str, set_up: fn(&Host, &Path), test: fn(Servers)) {
    run_scenario(name, LIMIT, move |lab| {
        let archive = build_image(&lab.dir);
        let mut control = lab.start_host("control");
        set_up(&control, &archive);
        control.power_off();
        let control = lab.start_host("control");
        set_up(&control, &archive);
        fs::create_dir(control.dir.join("data")).expect("create the control's directory");

        let setup = Setup {
            witness: true,
            ..Setup::default()
        };
        let on_boot = Box::new(move |host: &Host| set_up(host, &archive));
        let mut site = Site::create_without_module(lab, setup, vec![lab.dir.join("data")], on_boot);
        for node_index in 0..site.nodes.len() {
            site.power_off(node_index);
            site.boot(node_index);
        }

        let prelude = format!("export DOCKER_HOST={DOCKER_HOST}; IMAGE={IMAGE} SERVER='{SERVER}'");
        test(Servers {
            site,
            control,
            prelude,
        });
    });
}

fn administer_container(mut servers: Servers, engine: &str, limits: &str, own_action: &Action) {
    let data = servers.site.nodes[0].data[0].display().to_string();
    let options = format!("{limits} --env UNDERSTUDY_NODE=any");
    let settings = [
        format!("directory={data}"),
        "container=till".to_owned(),
        format!("image={IMAGE}"),
        format!("options={options} --volume {data}:/data"),
        format!("command={SERVER}"),
        "stop_seconds=1".to_owned(),
    ];
    servers.site.create_module_from_template(engine, &settings);

    servers.prelude += &format!(
        "; LIMITS='{limits}' OPTIONS='{options}'
         engine() {{ {engine} \"$@\"; }}{CONTAINER_COMMANDS}"
    );
    servers.administer(CONTAINER_ACTIONS.iter().chain([own_action]).collect());
}

/// Writes the project, and the version of its file that has a migration.
fn write_project(dir: &Path) {
    let mut project = json!({ "services": { "till": {
        "image": IMAGE,
        "command": SERVER,
        "environment": ["UNDERSTUDY_NODE=any", "LEVEL=1", "TAG=${TAG:-1}"],
        "volumes": ["./files:/data"],
    } } });
    fs::create_dir(dir.join("files")).expect("create the mounted directory");
    fs::write(dir.join("compose.yaml"), project.to_string()).expect("write the project");

    project["services"]["till"]["environment"][1] = json!("LEVEL=2");
    project["services"]["migrate"] = json!({
        "image": IMAGE,
        "command": "/bin/sh -c 'echo 1 > /data/migrated'",
        "volumes": ["./files:/data"],
    });
    fs::write(dir.join("with-migration.yaml"), project.to_string()).expect("write the project");
}

#[test]
fn podman() {
    run_on_servers("c-routine-podman", set_up_podman_host, |servers| {
        let limits = format!("{PODMAN_LIMITS} --network=none");
        administer_container(servers, "podman", &limits, &PODMAN_ACTION);
    });
}

#[test]
fn docker() {
    run_on_servers("c-routine-docker", set_up_docker_host, |servers| {
        administer_container(servers, "docker", "--network=bridge", &DOCKER_ACTION);
    });
}

#[test]
fn compose() {
    run_on_servers("c-routine-compose", set_up_docker_host, |mut servers| {
        let first = &servers.site.nodes[0];
        let data = first.data[0].display().to_string();
        write_project(&first.mounted_dir());
        write_project(&servers.control.dir.join("data"));

        let settings = [
            format!("directory={data}"),
            format!("compose_file={data}/compose.yaml"),
            "container=till".to_owned(),
            "stop_seconds=1".to_owned(),
        ];
        servers
            .site
            .create_module_from_template("docker", &settings);

        servers.prelude += &format!("\nengine() {{ docker \"$@\"; }}{COMPOSE_COMMANDS}");
        servers.administer(COMPOSE_ACTIONS.iter().collect());
    });
}
