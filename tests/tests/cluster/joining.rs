//! Builds a cluster with failover from three bare machines, using only documented commands and no
//! manual file copies.
//!
//! The first node's daemon runs throughout and picks up each machine that joins.

use crate::SCENARIO_TIMEOUT;
use crate::backup::{run, wait_until};
use serde_json::json;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use tests::cluster::site::REACTION_TIMEOUT;
use tests::cluster::{MODULE, Setup, Site};
use tests::engine::{Engine, EngineBuilder, poll_until_some};
use tests::lab::{Lab, run_scenario};

#[test]
fn nodes_join_cluster_by_invitation() {
    run_scenario("c-joining", SCENARIO_TIMEOUT, |lab| {
        let data = lab.dir.join("data");
        let mut site = create_bare_site(lab);
        let configs = [0, 1].map(|which: usize| site.nodes[which].host.dir.join("config"));
        configs
            .iter()
            .for_each(|config| fs::remove_dir(config).expect("a machine without a configuration"));
        set_gateway(&site, 9);
        let address = format!("a={}", site.host_address(1));
        site.nodes[0].run_cli(["init", "--name", "demo", "--node", &address, "--tiebreaker"]);
        site.nodes[0].start_daemon();
        crate::console::create_user(&site, 0);

        // Try a mistyped code first.
        let invitation = site.nodes[0].create_invitation(&[]);
        let mut mistyped = invitation.command.clone();
        let digits = mistyped.pop().expect("the code is last");
        mistyped.push(
            if digits == "0000-0000" {
                "0000-0001"
            } else {
                "0000-0000"
            }
            .into(),
        );
        let (code, output) = site.nodes[1].try_run_cli(&mistyped);
        assert!(
            code == Some(3) && output.contains("the code is wrong") && !configs[1].exists(),
            "{output}"
        );
        let output = site.nodes[1].join_cluster(&invitation);
        assert!(!output.contains("warning"), "{output}");
        let invite_output = invitation.wait_for_exit();
        assert!(
            invite_output.contains("wrong_code") && invite_output.contains("\"name\":\"b\""),
            "{invite_output}"
        );
        site.nodes[1].start_daemon();

        // The running daemon has restarted in place to load the new node list, and both nodes have
        // the same configuration and key files.
        for file in ["cluster.toml", "cluster.key", "console-authority.key"] {
            let [one, other] = [0, 1].map(|which: usize| {
                fs::read(configs[which].join(file)).expect("the file exists on both nodes")
            });
            assert!(one == other, "{file} differs");
        }
        assert_eq!(
            fs::metadata(configs[1].join("cluster.key"))
                .expect("there")
                .permissions()
                .mode()
                & 0o777,
            0o600
        );
        let both = poll_until_some(REACTION_TIMEOUT, || {
            let status = site.nodes[0]
                .send_daemon_request("status", &json!({}))
                .ok()?;
            let reachable = status["nodes"]
                .as_array()?
                .iter()
                .filter(|node| node["reachable"] == true)
                .count();
            (reachable == 2).then_some(())
        });
        assert!(
            both.is_some(),
            "{:#}",
            site.nodes[0]
                .send_daemon_request("status", &json!({}))
                .unwrap_or_default()
        );
        crate::console::wait_for_user(&site, 1);

        // The node names need not be specified any more.
        let directory = format!("directory={}", data.display());
        site.nodes[0].run_cli([
            "module",
            "create",
            MODULE,
            "--from",
            "mirror",
            "--set",
            &directory,
            "--set",
            "command=sleep 1000000",
        ]);
        site.nodes[0].run_cli(["config", "apply"]);
        fs::write(site.nodes[0].backing_dir().join("good"), "data").expect("write a file");
        site.nodes[0].run_cli(["promote", MODULE, "--accept", "first"]);
        site.wait_in_sync_with_primary(0);
        assert_eq!(
            fs::read_to_string(site.nodes[1].backing_dir().join("good")).expect("copied"),
            "data"
        );
        // Add a witness on the hub while the module is running, so that its engines must start
        // using it.
        assert_quorum(&site, "tiebreaker");
        let invitation = site.nodes[0].create_invitation(&["--witness"]);
        join_as_witness(&site, &invitation.command);
        let _witness = start_witness(&site);
        invitation.wait_for_exit();
        assert_quorum(&site, "witness");
        site.wait_in_sync_with_primary(0);
        site.nodes[0].wait_for_status("ready to fail over", REACTION_TIMEOUT, |module| {
            module["can_fail_over"]["now"] == true
        });
        site.set_links_up(0, false);
        site.nodes[1].wait_state("ALONE", REACTION_TIMEOUT);
        site.set_links_up(0, true);
        // If the isolated node had continued without the witness's permission, there would be a
        // split brain now.
        site.wait_in_sync_with_primary(1);
        assert!(
            !site.nodes[0]
                .logged_reason_codes()
                .iter()
                .any(|code| code.starts_with("split")),
            "{:?}",
            site.nodes[0].logged_reason_codes()
        );
        site.nodes[0].run_cli(["stop", MODULE]);
    });
}

/// Regression test: the printed command had the code as an argument, which every user can see.
#[test]
fn printed_command_reads_the_code_from_a_pipe_or_a_terminal() {
    run_scenario("c-joining-input", SCENARIO_TIMEOUT, |lab| {
        let site = create_bare_site(lab);
        let [a, b] = &site.nodes;
        a.run_cli(["init", "--name", "demo", "--node", "a=10.77.0.1"]);
        run(
            b,
            "fails 2 'input has ended' understudy join 10.77.0.1 < /dev/null
            echo 1234 | fails 2 '8 digits' understudy join 10.77.0.1",
        );

        for join in [
            r#"printf '\n %s \r\n' $code | $U $command --name b"#,
            r#"printf 'mistake\n%s\n' $code | script -qec "$U $command --name b --replace" terminal
            [ $(grep -o 'Invitation code: ' terminal | wc -l) = 2 ]"#,
        ] {
            run(
                a,
                ": > invited; (understudy invite && echo finished) >> invited 2>&1 &",
            );
            wait_until(a, "grep 'The code is valid' invited");
            let read_invitation = r#"command=$(sed -n 's/^  understudy //p' invited)
                [ "$command" = 'join 10.77.0.1' ]
                code=$(grep -Ex ' *[0-9]{4}-[0-9]{4}' invited)"#;
            run(b, &format!("{read_invitation}\n{join}"));
            wait_until(a, "grep finished invited");
        }
        run(b, "cmp a/config/cluster.key b/config/cluster.key");
    });
}

fn create_bare_site(lab: &Arc<Lab>) -> Site {
    let data = vec![lab.dir.join("data")];
    Site::create_without_module(lab, Setup::default(), data, Box::new(|_| ()))
}

#[test]
fn gateway_is_the_tiebreaker_only_on_request_and_if_it_is_usable() {
    run_scenario("c-joining-gateway", SCENARIO_TIMEOUT, |lab| {
        let site = create_bare_site(lab);
        let [a, b] = &site.nodes;
        let config = a.host.dir.join("config");
        let init = |options: &str| a.run_cli(format!("init --name demo {options}").split(' '));
        let local = "--node a=10.77.0.1";
        let assert_refused = |options: &str, cause: &str| {
            let command = format!("init --name demo --tiebreaker {options}");
            let (code, output) = a.try_run_cli(command.split(' '));
            assert!(code == Some(1) && output.contains(cause), "{output}");
            assert!(!config.join("cluster.toml").exists());
        };
        assert_refused(local, "no default gateway");
        set_gateway(&site, 77);
        assert_refused(local, "does not respond to ping");
        set_gateway(&site, 2);
        assert_refused(&format!("{local} --node b=10.77.0.2"), "belongs to a node");
        set_gateway(&site, 9);
        assert_refused("--node elsewhere=10.77.0.5", "no default gateway");

        for option in ["", " --no-tiebreaker"] {
            let output = init(&format!("{local}{option}"));
            assert!(output.contains("does not take over by itself"), "{output}");
            fs::remove_dir_all(&config).expect("remove the configuration");
        }
        let output = init(&format!("{local} --tiebreaker"));
        assert!(output.contains("The tiebreaker 10.77.0.9"), "{output}");

        // An interrupted command is completed with its earlier choice.
        set_gateway(&site, 77);
        fs::remove_file(config.join("cluster.key")).expect("remove the key");
        assert_eq!(init(local), output);

        b.host.run(["ip", "route", "add", "blackhole", "10.77.0.9"]);
        let invitation = a.create_invitation(&[]);
        let output = b.join_cluster(&invitation);
        assert!(output.contains("10.77.0.9 does not respond"), "{output}");
        invitation.wait_for_exit();
    });
}

#[test]
fn config_apply_completes_a_failed_invitation_of_a_witness() {
    run_scenario("c-joining-late", SCENARIO_TIMEOUT, |lab| {
        let mut site = create_bare_site(lab);
        site.nodes[0].run_cli(["init", "--name", "demo", "--node", "a=10.77.0.1"]);
        let invitation = site.nodes[0].create_invitation(&[]);
        site.nodes[1].join_cluster(&invitation);
        invitation.wait_for_exit();

        // No code is printed while a node cannot receive the key.
        site.nodes[0].start_daemon();
        let (code, output) = site.nodes[0].try_run_cli(["invite", "--witness", "--timeout=1s"]);
        assert!(
            code == Some(6) && !output.contains("understudy join"),
            "{output}"
        );

        site.nodes[1].start_daemon();
        let a = &site.nodes[0];
        let invitation = a.create_invitation(&["--witness", "--timeout=8s"]);
        join_as_witness(&site, &invitation.command);
        assert_eq!(invitation.wait_for_exit_code().0, Some(4));
        assert_quorum(&site, "none");
        let _witness = start_witness(&site);
        a.run_cli(["config", "apply"]);
        assert_quorum(&site, "witness");
    });
}

/// Makes the host with this number the default gateway of the first node.
fn set_gateway(site: &Site, host: u8) {
    let command = format!("ip route replace default via {}", site.host_address(host));
    site.nodes[0].host.run(command.split(' '));
}

fn assert_quorum(site: &Site, kind: &str) {
    for node in &site.nodes {
        let status = node.send_daemon_request("status", &json!({}));
        assert_eq!(status.expect("the daemon responds")["quorum"]["kind"], kind);
    }
}

/// Runs the `join` command of an invitation on the hub.
fn join_as_witness(site: &Site, arguments: &[String]) {
    let mut command = vec![tests::lab::understudy_binary().display().to_string()];
    command.extend_from_slice(arguments);
    for name in ["config", "state", "run"] {
        command.push(format!("--{name}={}", site.hub.dir.join(name).display()));
    }
    let output = site.hub.run(command);
    assert!(
        output.contains("understudy witness --listen 10.77."),
        "{output}"
    );
}

fn start_witness(site: &Site) -> Engine {
    let listen = format!("{}:7409", site.host_address(9));
    let witness = EngineBuilder::for_subcommand_without_dir(&site.hub, "witness")
        .args(["--listen", &listen, "--keys"])
        .args([site.hub.dir.join("config/witness")])
        .spawn();
    witness.wait_ready();
    witness
}
