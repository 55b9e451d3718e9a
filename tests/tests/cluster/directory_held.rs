//! Somebody uses the replicated directory when the application has to leave it: an administrator's shell, a container, one whom
//! no signal reaches. The other node does not wait for them.

use crate::{LIMIT, WORK};
use serde_json::json;
use std::fs::File;
use std::io::{Read, Write};
use std::path::Path;
use std::process::{Child, Stdio};
use tests::cluster::node::Node;
use tests::cluster::site::SOON;
use tests::cluster::{Setup, Site};
use tests::engine::wait_for;
use tests::lab::scenario;

/// Runs until its input ends, or it is ended.
fn shell(node: &Node, words: &[&str]) -> Child {
    let mut command = node.host.command(words[0]);
    command
        .args(&words[1..])
        .arg(node.data[0].as_os_str())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null());
    let mut child = command.spawn().expect("run a shell");
    let mut input = child.stdin.take().expect("it has an input");
    input.write_all(b"echo set\n").expect("a shell reads");
    let mut said = [0; 4];
    child
        .stdout
        .as_mut()
        .expect("it has an output")
        .read_exact(&mut said)
        .expect("a shell answers");
    child.stdin = Some(input);
    child
}

fn reasons(node: &Node, code: &str) -> Vec<String> {
    let log = node.order("log", json!({ "count": 1000 }));
    let events = log["events"].as_array().cloned().unwrap_or_default();
    events
        .iter()
        .filter(|event| event["reason_code"] == code)
        .map(|event| event["reason"].to_string())
        .collect()
}

/// It took 31 s, then it was given up and the application started again where it was; only then the shell was killed.
#[test]
fn the_other_node_does_not_wait_for_them() {
    scenario("c-held", LIMIT, |lab| {
        let site = Site::in_sync(lab, Setup::default());
        let (clients, watch) = (site.clients("c-held"), site.watch());
        clients.wait_by("a", 100, WORK);
        let [a, b] = &site.nodes;
        let mut users = [
            // Heeds no SIGTERM.
            shell(a, &["sh", "-c", "cd \"$1\"; exec bash --norc -i", "-"]),
            // Heeds nothing at all.
            shell(
                a,
                &["sh", "-c", "cd \"$1\"; trap '' TERM HUP; exec sh", "-"],
            ),
            // As a container has it: a file, by another name, where our mounts are not seen.
            shell(
                a,
                &[
                    "unshare",
                    "--mount",
                    "sh",
                    "-c",
                    "mount --bind \"$1\" /mnt && umount -l \"$1\"; exec 5>> /mnt/open; exec sh",
                    "-",
                ],
            ),
        ];
        a.order("swap", json!({}));
        site.wait_roles(1);
        clients.wait_by("b", 100, WORK);
        for user in &mut users {
            user.wait().expect("wait for a child");
        }
        let named = reasons(a, "directory_in_use");
        assert!(
            ["bash (pid ", "user root", "open file /mnt/open"]
                .iter()
                .all(|word| named.concat().contains(word)),
            "{named:?}"
        );
        assert!(
            !a.codes()
                .iter()
                .any(|code| code == "handover_given_up" || code == "directory_cut_off"),
            "{:?}",
            a.codes()
        );

        // This process is none of the host's: nobody there can name or end it.
        let mut held = File::create(b.seen().join("held")).expect("create a file");
        held.write_all(b"before").expect("write");
        b.order_here("stop");
        b.wait_state("STOP", SOON);
        a.wait_phase("Alone", SOON);
        assert!(
            held.write_all(b"after").is_err(),
            "what nobody replicates was acknowledged"
        );
        assert!(
            !reasons(b, "directory_cut_off").is_empty(),
            "{:?}",
            b.codes()
        );
        assert_eq!(
            std::fs::read(a.seen().join("held")).expect("read a file"),
            b"before"
        );
        b.order_here("start");
        site.wait_roles(0);
        site.judge(0, clients, Some(watch));
    });
}

/// The secondary waited for the last word of a primary that had none to say, until the time for a stop was over.
#[test]
fn a_stop_in_the_middle_of_a_resync() {
    scenario("c-stop-joining", LIMIT, |lab| {
        let site = Site::in_sync(
            lab,
            Setup {
                resync_max_rate: Some("100KB/s"),
                ..Setup::default()
            },
        );
        let [a, b] = &site.nodes;
        b.order_here("stop");
        b.wait_state("STOP", SOON);
        a.wait_phase("Alone", SOON);
        let large = vec![7; 30 << 20];
        std::fs::write(a.seen().join(Path::new("large")), &large).expect("write a large file");
        b.order_here("start");
        let arrives = || b.bare().join("large").exists().then_some(());
        assert!(wait_for(SOON, arrives).is_some(), "no resync begins");
        assert_eq!(b.shown()["phase"], "Joining");
        a.order("stop", json!({}));
        // Less than the minute that an application may take.
        site.nodes
            .iter()
            .for_each(|node| drop(node.wait_state("STOP", SOON)));
    });
}

/// The very database that was to be protected still ran, and the first promotion killed it.
#[test]
fn who_works_in_it_at_the_very_first_start_is_left_alone() {
    scenario("c-held-first", LIMIT, |lab| {
        let mut site = Site::prepare(lab, Setup::default());
        std::fs::write(site.nodes[0].bare().join("rows"), "data").expect("write a file");
        let mut database = shell(
            &site.nodes[0],
            &["sh", "-c", "cd \"$1\"; exec 5>> rows; exec sh", "-"],
        );
        site.nodes.iter_mut().for_each(Node::start_daemon);
        site.nodes[0].order("start", json!({}));
        site.nodes[0].order("promote", json!({ "accept": "first" }));
        let [a, _] = &site.nodes;
        assert!(
            wait_for(SOON, || (!reasons(a, "engine_failed").is_empty())
                .then_some(()))
            .is_some(),
            "{:?}",
            a.codes()
        );
        a.wait("saying who is in the way", SOON, |shown| {
            shown["trouble"]["why"]
                .as_str()
                .is_some_and(|why| why.contains("in use by sh"))
        });
        assert!(
            database.try_wait().expect("look at a child").is_none(),
            "it was killed"
        );
        // Stopped by its administrator, and the word said again.
        drop(database.stdin.take());
        database.wait().expect("wait for a child");
        a.order("promote", json!({ "accept": "first" }));
        site.wait_roles(0);
    });
}
