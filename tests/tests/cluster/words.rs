//! What an administrator reads when something is wrong: the same verdict on both nodes, with what cures it. With `--nocapture`
//! the screens can be read.

use crate::{LIMIT, WORK};
use serde_json::{Value, json};
use std::fs;
use tests::cluster::{MODULE, Setup, Site};
use tests::lab::{scenario, understudy};

/// The verdict, as node `which` shows it.
fn verdict(site: &Site, which: usize) -> Value {
    site.nodes[which].shown()["verdict"].clone()
}

/// Waits until the node says so; prints its screen, and gives the code of `--check` with what it prints.
fn reads(site: &Site, which: usize, code: &str) -> (Option<i32>, String) {
    let node = &site.nodes[which];
    node.wait(&format!("judged as {code}"), WORK, |shown| {
        shown["verdict"]["code"] == code
    });
    let screen = node.try_operate(["status"]).1;
    let check = node.try_operate(["status", "--check"]);
    eprintln!(
        "---- {code}, on {}\n{screen}$ understudy status --check\n{}",
        node.name, check.1
    );
    assert!(
        screen.contains(verdict(site, which)["what"].as_str().expect("words")),
        "{screen}"
    );
    check
}

/// One node out for maintenance, the application fails on the other: it was "stopped by the operator", and a warning.
#[test]
fn a_module_that_gave_up() {
    scenario("c-words-gave-up", LIMIT, |lab| {
        let site = Site::in_sync(
            lab,
            Setup {
                witness: true,
                max_restarts: 0,
                ..Setup::default()
            },
        );
        site.nodes[0].kill("application");
        site.nodes[1].wait_phase("Prim", WORK);
        let failed = reads(&site, 0, "failed_there");
        assert_eq!(failed.0, Some(1), "{failed:?}");
        reads(&site, 1, "failed_there");
        site.nodes[0].order_here("stop");
        reads(&site, 1, "peer_stopped");
        site.nodes[1].kill("application");
        for which in [1, 0] {
            let (code, told) = reads(&site, which, "gave_up");
            assert_eq!(code, Some(2), "{told}");
            assert!(
                told.contains("SIGKILL") && told.contains(&format!("understudy reset {MODULE}")),
                "{told}"
            );
        }
        site.nodes[0].operate(["reset", MODULE]);
        site.nodes[0].operate(["start", MODULE, "--node", "b"]);
        reads(&site, 0, "peer_stopped");
        site.nodes[0].operate(["start", MODULE, "--node", "a"]);
        site.wait_roles(1);
        reads(&site, 1, "in_sync");
    });
}

#[test]
fn the_other_server_is_dead() {
    scenario("c-words-dead", LIMIT, |lab| {
        let mut site = Site::in_sync(
            lab,
            Setup {
                witness: true,
                ..Setup::default()
            },
        );
        reads(&site, 0, "in_sync");
        site.power_off(0);
        reads(&site, 1, "peer_silent");
        let told = verdict(&site, 1);
        assert!(
            told["what"]
                .as_str()
                .is_some_and(|what| what.contains("a went silent at") && what.contains("away for")),
            "{told}"
        );
        assert_eq!(told["lost"], "Nothing that was acknowledged is lost.");
        site.power_on(0);
        site.wait_roles(1);
        reads(&site, 0, "in_sync");
        site.kill_witness();
        reads(&site, 1, "quorum_away");
        site.start_witness();
        site.wait_roles(1);
        // The secondary goes, and the primary after it: who is back first must not start on older data, and says so.
        site.power_off(0);
        reads(&site, 1, "peer_silent");
        site.power_off(1);
        site.power_on(0);
        reads(&site, 0, "may_be_outdated");
    });
}

/// An ordinary user was told that no daemon runs.
fn must_name_permission(site: &Site) {
    let (program, run) = (
        understudy().display().to_string(),
        site.nodes[0].host.dir.join("run").display().to_string(),
    );
    let nobody = [
        "setpriv",
        "--reuid=65534",
        "--regid=65534",
        "--clear-groups",
        &program,
        "status",
        "--run",
        &run,
    ];
    let output = site.nodes[0].host.try_run(nobody);
    let told = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(
        told.contains("this user may not ask it") && !told.contains("systemctl start"),
        "{told}"
    );
}

/// It looked normal from the one node, and "serves nowhere" from the other.
#[test]
fn a_daemon_is_gone() {
    scenario("c-words-daemon", LIMIT, |lab| {
        let mut site = Site::in_sync(lab, Setup::default());
        must_name_permission(&site);
        site.nodes[0].kill_daemon();
        let (code, told) = site.nodes[0].try_operate(["status"]);
        eprintln!("---- without a daemon\n{told}");
        assert!(
            code != Some(0) && told.contains("nobody looks after it"),
            "{code:?} {told}"
        );
        assert_eq!(site.nodes[0].try_operate(["status", "--check"]).0, Some(1));
        assert_eq!(reads(&site, 1, "daemon_gone").0, Some(1));
        site.nodes[0].start_daemon();
        site.wait_roles(0);
        site.nodes[1].kill_daemon();
        reads(&site, 0, "peer_daemon_gone");
    });
}

/// A new server without the directory: `start` said success, and a second later the cause was on no screen.
#[test]
fn a_directory_is_missing() {
    scenario("c-words-directory", LIMIT, |lab| {
        let mut site = Site::prepare(lab, Setup::default());
        let place = site.nodes[0].data[0].display().to_string();
        for node in &site.nodes {
            let file = node
                .host
                .dir
                .join("config/modules")
                .join(MODULE)
                .join("module.toml");
            let text = fs::read_to_string(&file).expect("read the module's file");
            fs::write(&file, text.replace(&place, &format!("{place}/inner")))
                .expect("write the module's file");
        }
        let inner = |which: usize| site.nodes[which].bare().join("inner");
        let (here, there) = (inner(0), inner(1));
        fs::create_dir(here).expect("make the directory on one node");
        site.nodes
            .iter_mut()
            .for_each(tests::cluster::Node::start_daemon);
        site.nodes[0].operate(["start", MODULE, "--node", "a", "--no-wait"]);
        site.nodes[0].operate(["promote", MODULE, "--accept", "first"]);
        let (code, told) = site.nodes[0].try_operate(["start", MODULE, "--node", "b"]);
        eprintln!("$ understudy start {MODULE} --node b\n{told}");
        assert!(code != Some(0) && told.contains("inner"), "{code:?} {told}");
        let (_, told) = reads(&site, 0, "peer_cannot_follow");
        assert!(told.contains("inner"), "{told}");
        fs::create_dir(there).expect("make the directory on the other node");
        site.wait_roles(0);
    });
}

/// Changed, pushed, and taken in on one node only: all was green, and the swap ran the old files.
#[test]
fn another_configuration() {
    scenario("c-words-configuration", LIMIT, |lab| {
        let site = Site::in_sync(lab, Setup::default());
        for node in &site.nodes {
            let file = node
                .host
                .dir
                .join("config/modules")
                .join(MODULE)
                .join("module.toml");
            let text = fs::read_to_string(&file).expect("read the module's file");
            fs::write(&file, text.replace("max_restarts = 3", "max_restarts = 4"))
                .expect("write the module's file");
        }
        let take_in = |which: usize| {
            let node = &site.nodes[which];
            node.operate(["stop", MODULE, "--node", node.name]);
            node.operate(["reload"]);
            node.operate(["start", MODULE, "--node", node.name]);
        };
        // The secondary first, then a swap onto it: that is how new files are taken in without an interruption.
        take_in(1);
        site.wait_roles(0);
        site.nodes[0].order("swap", json!({}));
        site.nodes[1].wait_phase("Prim", WORK);
        reads(&site, 1, "other_configuration");
        reads(&site, 0, "other_configuration");
        let (code, told) = site.nodes[1].try_operate(["swap", MODULE]);
        eprintln!("$ understudy swap {MODULE}\n{told}");
        assert!(
            code == Some(3) && told.contains("another configuration"),
            "{code:?} {told}"
        );
        take_in(0);
        site.wait_roles(1);
        reads(&site, 1, "in_sync");
    });
}

/// A reload passed over a changed script. After the next start of one daemon the nodes differed for good, and no swap was taken.
#[test]
fn only_a_script_has_changed() {
    scenario("c-words-script", LIMIT, |lab| {
        let mut site = Site::in_sync(lab, Setup::default());
        for node in &site.nodes {
            fs::write(
                node.host
                    .dir
                    .join("config/modules")
                    .join(MODULE)
                    .join("well"),
                "#!/bin/sh\n",
            )
            .expect("write a script");
            assert!(node.operate(["reload"]).contains("files changed"));
        }
        site.nodes[0].end_daemon();
        site.nodes[0].start_daemon();
        site.wait_roles(0);
        site.nodes[0].operate(["swap", MODULE]);
        site.wait_roles(1);
    });
}
