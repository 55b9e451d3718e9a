//! Tests which containers and files the `podman` and `docker` templates keep, with the real engines
//! and Compose.

use crate::WAIT_TIMEOUT;
use crate::containers::{APPLICATION, BUILD_IMAGE};
use crate::rig::{Rig, create_owned_dir, path_as_str};
use serde_json::{Value, json};
use std::fs;
use std::time::Duration;
use testbed::SlowSuite;
use tests::docker::{DOCKER_HOST, install_docker, isolate_engines, start_docker};
use tests::engine::poll_until_some;
use tests::lab::run_scenario;

const SLOW: SlowSuite = SlowSuite {
    name: "replaced containers",
    files: &[],
};
/// Each call to Compose takes several seconds on a busy machine.
const LIMIT: Duration = Duration::from_secs(600);
const IMAGE: &str = "understudy-test:1";
const SERVER: &str = "/bin/sh /data/application";
/// The test machine's limits may be lower than Podman's defaults.
const PODMAN_LIMITS: &str = "--ulimit nofile=1024:1024 --ulimit nproc=1000:1000 --cgroups=disabled";

/// A module whose container or project is named `tried`.
struct Fixture<'a> {
    rig: Rig<'a>,
    engine: &'static str,
    /// The options of a single container.
    options: String,
}

impl Fixture<'_> {
    /// Runs an administrator's commands, in which `engine` and `compose` are the programs.
    #[track_caller]
    fn run(&self, script: &str) -> String {
        let script = format!(
            "export DOCKER_HOST={DOCKER_HOST}; cd {}; OPTIONS='{}'
             engine() {{ {} \"$@\"; }}
             compose() {{ docker-compose --project-name tried \"$@\"; }}
             {script}",
            self.rig.host.dir.display(),
            self.options,
            self.engine
        );
        let output = self.rig.host.run(["sh", "-ec", &script]);
        output.trim().to_owned()
    }

    #[track_caller]
    fn restart(&self) {
        self.rig.run_script("stop").assert_success();
        self.rig.run_script("start").assert_success();
    }

    #[track_caller]
    fn assert_check_passes(&self) {
        self.rig.run_script("check-container").assert_success();
    }

    /// Asserts that the check fails often enough for a restart, and that the restart helps.
    #[track_caller]
    fn assert_restart_repairs(&self, problem: &str) {
        for _ in 0..2 {
            let check = self.rig.run_script("check-container").assert_failure();
            check.assert_contains(problem);
        }
        self.restart();
        self.assert_check_passes();
    }

    fn simulate_run_on_other_node(&mut self) {
        self.rig.run_script("stop").assert_success();
        let now = self.run("date -u +%FT%T.%3NZ");
        self.rig
            .set_variable("UNDERSTUDY_BECAME_SECONDARY_AT", &now);
        self.rig.run_script("start").assert_success();
    }

    /// Returns `/etc/note` of each container whose name contains `name`, in alphabetical order.
    fn read_notes(&self, name: &str) -> String {
        self.run(&format!(
            "for id in $(engine ps --all --quiet --filter name={name}); do
                 engine export $id | tar -xO etc/note 2> /dev/null || echo none
             done | sort | xargs"
        ))
    }

    /// Returns the content of `file` in each image that was saved, in alphabetical order.
    fn read_saved_files(&self, file: &str) -> String {
        self.run(&format!(
            "for image in $(docker images --quiet 'understudy-old/tried/*'); do
                 docker run --rm --network=none $image /bin/cat {file} || echo none
             done | sort | xargs"
        ))
    }

    fn write_project(&mut self, mut services: Value) {
        let dir = &self.rig.host.dir;
        for service in services.as_object_mut().unwrap().values_mut() {
            service["image"] = json!(IMAGE);
            service["volumes"] = json!([format!("{}/data:/data", dir.display())]);
        }

        let file = dir.join("compose.yaml");
        fs::write(&file, json!({ "services": services }).to_string()).unwrap();
        self.rig
            .set_variable("COMPOSE_FILE_OF_MODULE", path_as_str(&file));
    }
}

fn with_engine(name: &str, engine: &'static str, test: fn(Fixture<'_>)) {
    run_scenario(name, LIMIT, move |lab| {
        let host = lab.start_host("a");
        let data = create_owned_dir(&host, "data", "root");
        fs::write(data.join("application"), APPLICATION).unwrap();
        let mut rig = Rig::new(&host, engine);

        let mut options = format!("--network=none --volume {}:/data", data.display());
        if engine == "docker" {
            install_docker(&host);
            start_docker(&host);
        } else {
            isolate_engines(&host);
            options = format!("{PODMAN_LIMITS} {options}");
        }

        rig.set_replicated_directories(&[&data]);
        rig.set_variable("DOCKER_HOST", DOCKER_HOST);
        rig.set_variable("UNDERSTUDY_SERVING", "1");
        rig.set_variable("CONTAINER", "tried");
        rig.set_variable("IMAGE", IMAGE);
        rig.set_variable("CONTAINER_OPTIONS", &options);
        rig.set_variable("CONTAINER_COMMAND", SERVER);
        rig.set_variable("CHECK_SECONDS", "20");
        rig.set_variable("STOP_SECONDS", "2");
        let fixture = Fixture {
            rig,
            engine,
            options,
        };
        fixture.run(&format!("set -- root {engine}\n{BUILD_IMAGE}"));
        test(fixture);
    });
}

/// Regression test: every stop deleted these files.
fn check_own_files(mut fixture: Fixture<'_>) {
    fixture.rig.set_variable("STRICT", "yes");
    fixture.rig.run_script("start").assert_success();
    fixture.run("engine exec tried sh -c 'echo x > /tmp/x; echo x > /a.log; echo x > /a.lock'");
    let audit = fixture.rig.run_script("audit").assert_success();
    audit.assert_does_not_contain("condition");

    // Regression test: no file among the logs and caches was reported.
    fixture.run(
        "engine exec tried sh -c 'mkdir -p /var/log /var/cache; cd /var; \
         echo x > log/error_log; echo x > log/calls.csv; echo x > cache/job'",
    );
    let audit = fixture.rig.run_script("audit").assert_success();
    audit
        .assert_does_not_contain("error_log")
        .assert_contains("/var/log/calls.csv")
        .assert_contains("/var/cache/job");
    fixture.run("engine exec tried sh -c 'rm /var/log/calls.csv /var/cache/job'");

    fixture.run("engine exec tried sh -c 'echo one > /etc/note'");
    fixture.restart();
    fixture.rig.force_stop().assert_success();
    fixture.rig.assert_not_running("sleep");
    fixture.rig.run_script("start").assert_success();
    assert_eq!(fixture.read_notes("tried"), "one");

    let audit = fixture.rig.run_script("audit").assert_success();
    audit
        .assert_contains("condition stray_writes container tried ")
        .assert_contains("Examples: /etc/note\n");
    fixture.rig.set_variable("UNDERSTUDY_LOCAL_PATHS", "/etc");
    let audit = fixture.rig.run_script("audit").assert_success();
    audit.assert_does_not_contain("condition");

    // Regression test: an empty file was taken for a mount point.
    fixture.run("engine exec tried sh -c ': > /installed'");
    let audit = fixture.rig.run_script("audit").assert_success();
    audit.assert_contains("Examples: /installed\n");

    // Regression test: the warning ended with the replacement, although the files stayed behind.
    let options = format!("{} --env PASSWORD=\"secret\"", fixture.options);
    fixture.rig.set_variable("CONTAINER_OPTIONS", &options);
    fixture.restart();
    let audit = fixture.rig.run_script("audit").assert_success();
    audit
        .assert_contains("condition stray_writes the replaced container tried-old-")
        .assert_contains("contains quotes");
}

#[test]
fn podman_container_keeps_its_files_in_a_restart() {
    with_engine("podman-files", "podman", check_own_files);
}

#[test]
fn docker_container_keeps_its_files_in_a_restart() {
    with_engine("docker-files", "docker", check_own_files);
}

/// Regression test: the first start removed the administrator's container.
fn check_replacements(mut fixture: Fixture<'_>) {
    fixture.run(&format!(
        "engine run --name tried $OPTIONS {IMAGE} /bin/sh -c 'echo foreign > /etc/note'"
    ));
    fixture.restart();
    fixture.run("engine exec tried sh -c 'echo one > /etc/note'");

    // A mistake that the engine rejects replaces nothing.
    fixture.rig.run_script("stop").assert_success();
    fixture.rig.set_variable("CONTAINER_OPTIONS", "--mistake");
    fixture.rig.run_script("start").assert_failure();
    assert_eq!(fixture.read_notes("tried$"), "one");

    let options = format!("{} --env-file {}/env", fixture.options, fixture.run("pwd"));
    fixture.rig.set_variable("CONTAINER_OPTIONS", &options);
    for value in ["1", "2", "3"] {
        fixture.run(&format!("echo VALUE={value} > env"));
        fixture.restart();
        assert_eq!(fixture.run("engine exec tried sh -c 'echo $VALUE'"), value);
    }
    // A container without data does not displace one with data.
    assert_eq!(fixture.read_notes("tried-old"), "none one");

    fixture.run("engine exec tried sh -c 'echo two > /etc/note'");
    fixture.simulate_run_on_other_node();
    // Regression test: an older container with data was deleted.
    assert_eq!(fixture.read_notes("tried-old"), "one two");

    fixture.run("engine exec tried sh -c 'echo three > /etc/note'");
    fixture.run(&format!(
        "echo image > root/etc/note; tar -C root -c . | engine import - {IMAGE}"
    ));
    fixture.restart();
    assert_eq!(fixture.read_notes("tried$"), "image");
    assert_eq!(fixture.read_notes("tried-old"), "one three two");
    assert_eq!(fixture.read_notes("tried-kept"), "foreign");
}

#[test]
fn podman_keeps_replaced_and_foreign_containers() {
    with_engine("podman-replace", "podman", check_replacements);
}

#[test]
fn docker_keeps_replaced_and_foreign_containers() {
    with_engine("docker-replace", "docker", check_replacements);
}

/// Regression test: it kept running beside a new one, and after a switchover.
#[test]
fn renamed_container_is_found_and_stopped() {
    with_engine("podman-renamed", "podman", |fixture| {
        fixture.rig.run_script("start").assert_success();
        fixture.run("engine rename tried production");
        fixture.rig.assert_probe_reports_running(true);
        fixture.rig.run_script("stop").assert_success();
        assert_eq!(fixture.run("engine ps --quiet"), "");
        fixture.rig.assert_probe_reports_running(false);
    });
}

/// Regression test: it was restarted after two checks. The engine is a stub, because the test hosts
/// have no control groups with which to pause a container.
#[test]
fn paused_container_passes_the_check_for_a_limited_time() {
    run_scenario("docker-paused", LIMIT, |lab| {
        let host = lab.start_host("a");
        let mut rig = Rig::new(&host, "docker");
        rig.install_stub("docker", "echo paused");
        rig.set_variable("IMAGE", IMAGE);
        for compose_file in ["", "/srv/compose.yaml"] {
            rig.set_variable("COMPOSE_FILE_OF_MODULE", compose_file);
            rig.set_variable("PAUSE_SECONDS", "600");
            let check = rig.run_script("check-container").assert_success();
            check.assert_contains("is paused");

            rig.set_variable("PAUSE_SECONDS", "0");
            rig.run_script("check-container").assert_failure();
        }
    });
}

#[test]
fn stopped_podman_container_does_not_start_at_boot() {
    with_engine("podman-boot", "podman", |mut fixture| {
        let options = format!("{} --restart always", fixture.options);
        fixture.rig.set_variable("CONTAINER_OPTIONS", &options);
        fixture.rig.run_script("start").assert_success();
        fixture.rig.run_script("stop").assert_success();

        // This is the command of podman-restart.service.
        fixture.run("podman start --all --filter restart-policy=always");
        assert_eq!(fixture.run("podman ps --quiet"), "");
    });
}

/// Regression test: nothing noticed or stopped it, although it had the module's data.
#[test]
fn replaced_podman_container_that_starts_at_boot_is_reported_and_stopped() {
    if !SLOW.should_run() {
        return;
    }
    with_engine("podman-kept", "podman", |fixture| {
        fixture.run(&format!(
            "podman create --name tried --restart always $OPTIONS {IMAGE} {SERVER}"
        ));
        fixture.rig.run_script("start").assert_success();
        let audit = fixture.rig.run_script("audit").assert_success();
        let can_change_policy = fixture.run("podman update --help").contains("--restart");
        if !can_change_policy {
            audit.assert_contains("may start at boot");
        }

        fixture.run("podman start $(podman ps --all --quiet --filter name=tried-kept)");
        let audit = fixture.rig.run_script("audit").assert_success();
        audit.assert_contains("is running, and may write the same data");

        fixture.run("podman stop tried");
        fixture.rig.assert_probe_reports_running(true);
        fixture.rig.force_stop().assert_success();
        assert_eq!(fixture.run("podman ps --quiet"), "");
    });
}

#[test]
fn replaced_docker_container_does_not_start_at_boot() {
    if !SLOW.should_run() {
        return;
    }
    with_engine("docker-kept", "docker", |fixture| {
        fixture.run(&format!(
            "docker run --detach --name tried --restart always $OPTIONS {IMAGE} {SERVER}"
        ));
        fixture.restart();
        let policy = "docker inspect --format '{{.HostConfig.RestartPolicy.Name}}' \
                      $(docker ps --all --quiet --filter name=tried-kept)";
        assert_eq!(fixture.run(policy), "no");
    });
}

/// This happens when systemd empties the module's scope.
#[test]
fn podman_container_is_reused_after_its_monitor_was_killed() {
    with_engine("podman-killed", "podman", |fixture| {
        fixture.rig.run_script("start").assert_success();
        fixture.run(
            "podman exec tried sh -c 'echo one > /etc/note'
             kill -KILL $(podman inspect --format '{{.State.ConmonPid}} {{.State.Pid}}' tried)",
        );
        fixture.rig.assert_not_running("conmon");
        fixture.rig.assert_not_running("sleep");

        // Regression test: the check passed, and the restart replaced the container.
        fixture.rig.run_script("check-container").assert_failure();

        // The daemon forces a stop that has failed.
        if !fixture.rig.run_script("stop").success {
            fixture.rig.force_stop().assert_success();
        }
        fixture.rig.run_script("start").assert_success();
        assert_eq!(fixture.run("podman exec tried cat /etc/note"), "one");
    });
}

#[test]
fn stopped_compose_project_does_not_start_at_boot() {
    with_engine("compose-boot", "docker", |mut fixture| {
        fixture.write_project(json!({
            "one": { "command": SERVER, "restart": "always" },
            "two": { "command": SERVER, "restart": "on-failure" },
        }));
        fixture.rig.run_script("start").assert_success();
        fixture.rig.force_stop().assert_success();

        fixture.run("kill $(cat /run/docker.pid)");
        fixture.rig.assert_not_running("dockerd");
        start_docker(fixture.rig.host);
        assert_eq!(fixture.run("docker ps --quiet"), "");
        assert_eq!(fixture.read_notes("tried"), "none none");
    });
}

/// Regression test: both containers counted as failed.
#[test]
fn compose_project_works_with_a_migration_and_a_finished_run() {
    with_engine("compose-jobs", "docker", |mut fixture| {
        fixture.write_project(json!({
            "migrate": { "command": "/bin/sh -c 'echo done >> /data/migrated'" },
            "web": {
                "command": SERVER,
                "ports": ["8080:80"],
                "depends_on": { "migrate": { "condition": "service_completed_successfully" } },
            },
            "worker": { "command": SERVER },
        }));
        fixture.rig.run_script("start").assert_success();
        assert_eq!(fixture.run("cat data/migrated"), "done");

        fixture.run(
            "compose run -T --no-deps --name job web /bin/sh -c 'echo job > /etc/note; exit 3' || :
             compose run --detach --no-deps web /bin/sleep 600",
        );
        fixture.rig.run_script("check-container").assert_success();
        fixture.rig.run_script("stop").assert_success();
        assert_eq!(fixture.run("docker ps --quiet"), "");
        fixture.rig.run_script("start").assert_success();
        assert_eq!(fixture.read_notes("job"), "job");

        // Regression test: the status was OK after a server without ports had exited with 0.
        fixture.run("docker exec tried_worker_1 sh -c 'kill 1' || :; docker wait tried_worker_1");
        let audit = fixture.rig.run_script("audit").assert_success();
        audit.assert_does_not_contain("has exited with 0");
        fixture.rig.set_variable("JOB_SECONDS", "0");
        let audit = fixture.rig.run_script("audit").assert_success();
        audit.assert_contains("condition status_unknown container tried_worker_1 has exited");
        fixture.run("docker start tried_worker_1");

        // A server has failed whatever its exit status, and a worker if that is not 0.
        for command in [
            "docker stop tried_web_1",
            "docker start tried_web_1; docker kill tried_worker_1",
        ] {
            fixture.run(command);
            let has_failed = || {
                let result = fixture.rig.run_script("check-container");
                result.text.contains("is exited").then_some(())
            };
            poll_until_some(WAIT_TIMEOUT, has_failed).expect(command);
        }
    });
}

/// Regression test: the check passed as long as another service was running.
#[test]
fn compose_server_that_is_stopped_or_removed_is_restarted() {
    if !SLOW.should_run() {
        return;
    }
    with_engine("compose-removed", "docker", |mut fixture| {
        let server = json!({ "command": SERVER });
        fixture.write_project(json!({ "web": server, "worker": server }));
        fixture.rig.run_script("start").assert_success();

        let removed = "service worker of project tried has no container";
        for (command, problem) in [
            ("compose rm --stop --force worker", removed),
            ("docker rm --force tried_worker_1", removed),
            ("compose stop worker", "is exited"),
        ] {
            fixture.run(command);
            fixture.assert_restart_repairs(problem);
            assert_eq!(fixture.run("docker ps --quiet | wc -l"), "2", "{command}");
        }

        // This also holds for a service that was added after the start.
        fixture.write_project(json!({ "web": server, "worker": server, "new": server }));
        fixture.assert_check_passes();
        fixture.run("compose up -d");
        fixture.assert_check_passes();
        fixture.run("docker rm --force tried_new_1");
        fixture.assert_restart_repairs("service new of project tried has no container");
    });
}

#[test]
fn compose_check_accepts_replaced_retired_and_finished_services() {
    if !SLOW.should_run() {
        return;
    }
    with_engine("compose-retired", "docker", |mut fixture| {
        let server = json!({ "command": SERVER });
        let job = json!({ "command": "/bin/sh -c 'until [ -e /data/end ]; do sleep 0.1; done'" });
        let mut services = json!({
            "web": server, "stopped": server, "removed": server, "scaled": server,
            "job": job, "pruned": job,
        });
        fixture.write_project(services.clone());
        fixture.rig.run_script("start").assert_success();

        // No check sees the second job between its exit and its removal.
        fixture.run(
            "touch data/end; docker wait tried_job_1 tried_pruned_1; docker rm tried_pruned_1",
        );
        fixture.assert_check_passes();
        fixture.run("docker rm tried_job_1");
        fixture.assert_check_passes();

        let definitions = services.as_object_mut().unwrap();
        definitions.retain(|name, _| name == "web" || name == "scaled");
        services["web"]["environment"] = json!(["A=1"]);
        services["scaled"]["scale"] = json!(0);
        fixture.write_project(services);
        for command in [
            "docker stop tried_stopped_1",
            "compose up -d --remove-orphans",
        ] {
            fixture.run(command);
            fixture.assert_check_passes();
        }
        assert_eq!(fixture.run("docker ps --all --quiet | wc -l"), "1");
    });
}

/// Regression test: every stop deleted these files.
#[test]
fn compose_project_keeps_the_files_of_its_containers() {
    with_engine("compose-files", "docker", |mut fixture| {
        let write_note = |fixture: &Fixture<'_>, note: &str| {
            fixture.run(&format!(
                "docker exec tried_web_1 sh -c 'echo {note} > /etc/note'"
            ));
        };
        let server = json!({ "command": SERVER });
        fixture.write_project(json!({ "web": server, "other": server }));
        fixture.rig.run_script("start").assert_success();
        write_note(&fixture, "one");
        let audit = fixture.rig.run_script("audit").assert_success();
        audit.assert_contains("condition stray_writes");

        // Changing or removing another service does not affect the container.
        fixture.write_project(json!({ "web": server, "other": { "command": "/bin/sleep 600" } }));
        fixture.restart();
        fixture.write_project(json!({ "web": server }));
        fixture.restart();
        fixture.rig.run_script("check-container").assert_success();
        assert_eq!(fixture.read_notes("web"), "one");
        assert_eq!(fixture.read_saved_files("/etc/note"), "");

        fixture.write_project(json!({ "web": { "command": SERVER, "environment": ["A=1"] } }));
        fixture.restart();
        assert_eq!(fixture.read_notes("web"), "none");
        assert_eq!(fixture.read_saved_files("/etc/note"), "one");

        for note in ["two", "three"] {
            write_note(&fixture, note);
            fixture.simulate_run_on_other_node();
            assert_eq!(fixture.read_notes("web"), "none");
        }
        assert_eq!(fixture.read_saved_files("/etc/note"), "one three two");

        // Regression test: a container that had only logs was deleted. It displaces none with data.
        for log in ["first", "second"] {
            fixture.run(&format!(
                "docker exec tried_web_1 sh -c 'echo {log} > /a.log'"
            ));
            fixture.simulate_run_on_other_node();
        }
        assert_eq!(fixture.read_saved_files("/etc/note"), "none one three two");
        assert_eq!(fixture.read_saved_files("/a.log"), "none none none second");

        write_note(&fixture, "four");
        fixture.restart();
        assert_eq!(fixture.read_notes("web"), "four");
    });
}

/// Regression test: a full disk prevented a failover.
#[test]
fn compose_container_that_cannot_be_saved_is_not_replaced() {
    if !SLOW.should_run() {
        return;
    }
    with_engine("compose-full", "docker", |mut fixture| {
        fixture.write_project(json!({ "web": { "command": SERVER } }));
        fixture.rig.run_script("start").assert_success();
        fixture.run("docker exec tried_web_1 sh -c 'echo one > /etc/note'");

        let refuse_commit = r#"[ "$1" != commit ] && exec /usr/local/bin/docker "$@""#;
        fixture.rig.install_stub("docker", refuse_commit);
        fixture.simulate_run_on_other_node();
        assert_eq!(fixture.read_notes("web"), "one");

        fixture.write_project(json!({ "web": { "command": SERVER, "environment": ["A=1"] } }));
        fixture.rig.run_script("stop").assert_success();
        let start = fixture.rig.run_script("start").assert_failure();
        start.assert_contains("failed to save the files of container tried_web_1");
        assert_eq!(fixture.read_notes("web"), "one");
    });
}

/// Regression test: the status was OK after an upgrade of only the primary's images or file.
#[test]
fn compose_file_and_images_are_compared_between_the_nodes() {
    with_engine("compose-drift", "docker", |mut fixture| {
        fixture.write_project(json!({ "web": { "command": SERVER } }));
        let settings = fixture.run(
            "COMPOSE_FILE_OF_MODULE=$PWD/compose.yaml
             for file in lib.sh server.sh container.sh compose.sh; do . module/$file; done
             print_project_settings",
        );

        let image_id = fixture.run("docker images --no-trunc --quiet");
        let digest = fixture.run("sha256sum compose.yaml | cut -c 1-12");
        for line in [
            format!("image {IMAGE} = {image_id}"),
            format!("/compose.yaml = {digest}"),
        ] {
            assert!(
                settings.contains(&line),
                "{line} is missing from {settings}"
            );
        }
    });
}
