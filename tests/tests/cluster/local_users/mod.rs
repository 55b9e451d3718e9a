//! An unprivileged user owns the replicated directory `home/app/data` and its parents, and attacks
//! root's directory `canary` through them. See "Local users" in `docs/security.md`.

mod random;

use crate::SCENARIO_TIMEOUT;
use crate::backup::{run, wait_until};
use std::fs;
use std::sync::Arc;
use tests::cluster::{Node, REACTION_TIMEOUT, Setup, Site};
use tests::files::corrupt_file_preserving_mtime;
use tests::hosts::Host;
use tests::lab::{Lab, run_scenario};

const AS_USER: &str = "setpriv --reuid=65534 --regid=65534 --clear-groups";
/// Gives a private mount namespace the view that it would have if it were older than the covers.
const UNCOVER: &str =
    r#"while grep -q "$DATA ro," /proc/self/mountinfo; do umount --lazy $DATA; done"#;
/// The content of the canary's file.
const SECRET: &str = "only root may read this";

/// Creates a cluster that has not been started. Each decoy can take the place of `home/app`.
fn create_site(lab: &Arc<Lab>) -> Site {
    let base = lab.dir.display();
    let prepare = format!(
        "cd {base}; mount -t tmpfs -o mode=755 none home; cd home
         mkdir -p app/data decoy0 decoy1/data; ln -s {base}/canary/data decoy0; \
             ln -s {base}/canary decoy2
         chown -hR 65534 ."
    );
    let on_boot = move |host: &Host| drop(host.run(["sh", "-ec", &prepare]));
    let setup = Setup {
        witness: true,
        times: "settle = \"2s\"",
        ..Setup::DEFAULT
    };
    let site = Site::create_with_directories(
        lab,
        setup,
        vec![lab.dir.join("home/app/data")],
        Box::new(on_boot),
    );
    fs::write(lab.dir.join("adversary.py"), include_str!("adversary.py")).expect("write a script");
    run(
        &site.nodes[0],
        &format!(
        "mkdir -m 700 canary canary/data backup; chmod 755 backup; echo {SECRET} > canary/data/text
         mkdir -p $DATA/user/dir; cd $DATA/user; cp /bin/sleep .; echo old | tee \
             file{{0..3}} text dir/text
         ln -s $LAB/canary/data dir.link; ln -s $LAB/canary/data/text text.link; \
             chown -hR 65534 $DATA"
    ),
    );
    site
}

/// Returns the shell command that runs `adversary.py`.
fn format_adversary(seed: u64, actions: &str) -> String {
    format!(
        "{AS_USER} /usr/bin/python3 adversary.py $LAB/home $LAB/backup$DATA/user {seed} \
         {actions} &> /dev/null"
    )
}

/// Regression test: the user could write the identity and the object table.
#[test]
fn metadata_directory_of_a_user_is_refused() {
    run_scenario("c-user-meta", SCENARIO_TIMEOUT, |lab| {
        let mut site = create_site(lab);
        run(
            &site.nodes[0],
            &format!("{AS_USER} mkdir -m 700 $DATA/.understudy"),
        );
        site.nodes.iter_mut().for_each(|node| node.start_daemon());
        let a = &site.nodes[0];
        run(
            a,
            "fails 3 'a user other than root' understudy promote ledger --accept first
            rmdir $DATA/.understudy",
        );
        wait_until(a, "understudy promote ledger --accept first");
        site.wait_in_sync_with_primary(0);
    });
}

/// Python statements that keep the file of descriptor 0 open without a descriptor.
const LEASE_HIDERS: [&str; 2] = [
    "ctypes.CDLL(None).mmap(None, 1, 1, 1, 0, 0); os.close(0)",
    "pair = socket.socketpair(); socket.send_fds(pair[0], [bytes(1)], [0]); os.close(0)",
];

/// Makes the user lease the file `name` on the secondary, and then run the Python statement `hide`.
/// The file `holder` receives the ID of the process.
fn take_lease(secondary: &Node, name: &str, hide: &str) {
    // No lease is granted while the engine has the file open.
    let script = format!(
        "understudy stop ledger --node b
         {AS_USER} /usr/bin/python3 -c 'import ctypes, fcntl, os, signal, socket, time
signal.signal(signal.SIGIO, signal.SIG_IGN)
fcntl.fcntl(0, fcntl.F_SETLEASE, fcntl.F_RDLCK)
{hide}
print(os.fork() or time.sleep(600))' < $DATA/user/{name} > holder 2> /dev/null
         understudy start ledger --node b"
    );
    run(secondary, &script);
}

/// Regression test: writes and every resync failed with `EAGAIN`. A lease to which no descriptor
/// leads interrupts replication while it lasts, but not the application.
#[test]
fn only_the_proven_holder_of_a_lease_is_killed() {
    run_scenario("c-user-lease", SCENARIO_TIMEOUT, |lab| {
        let mut site = create_site(lab);
        site.perform_first_start();
        let [a, b] = &site.nodes;
        run(
            b,
            &format!("{AS_USER} sleep 600 &> /dev/null & echo $! > bystander"),
        );
        for (index, hide) in [""].into_iter().chain(LEASE_HIDERS).enumerate() {
            take_lease(b, &format!("file{index}"), hide);
            site.wait_in_sync_with_primary(0);
            run(a, &format!("echo new > $DATA/user/file{index}"));
            if !hide.is_empty() {
                a.wait_state("ALONE", REACTION_TIMEOUT);
                run(b, "[ -e /proc/$(cat holder)/cwd ]; kill $(cat holder)");
                site.wait_in_sync_with_primary(0);
            }
            run(a, "understudy sync ledger");
            run(b, &format!("timeout 5 grep new $DATA/user/file{index}"));
            run(b, "[ ! -e /proc/$(cat holder)/cwd ]");
            run(b, "[ -e /proc/$(cat bystander)/cwd ]");
        }
        wait_until(
            b,
            "understudy log ledger -n 999 | grep killed.process.*lease",
        );
    });
}

/// Regression test: the new engine refused to start, because the directory was in use.
#[test]
fn user_below_the_covers_does_not_prevent_a_takeover() {
    run_scenario("c-user-namespace", SCENARIO_TIMEOUT, |lab| {
        let mut site = create_site(lab);
        site.perform_first_start();
        run(
            &site.nodes[1],
            &format!(
                "export LAB DATA; unshare --mount bash -c '{UNCOVER}
                 (until [ -e go ]; do sleep 0.1; done; {}) &> /dev/null &'",
                format_adversary(0, "enter")
            ),
        );
        wait_until(&site.nodes[1], "touch go; grep enter home/log");
        site.power_off(0);
        site.nodes[1].wait_phase("Alone", REACTION_TIMEOUT);
    });
}

/// Starts an idle process in a private mount namespace, after the commands `setup`. The file
/// `NAME.pid` receives its ID.
fn start_container(node: &Node, name: &str, setup: &str) {
    let script = format!(
        "export DATA; mkdir -p view
         unshare --mount sh -ec '{setup}; touch {name}.ready; exec sleep 600' &> /dev/null &
         echo $! > {name}.pid; until [ -e {name}.ready ]; do sleep 0.1; done"
    );
    run(node, &script);
}

/// Leaves a container nothing but a bind mount of the directory.
const BIND_ONLY: &str = "mount --bind $DATA view; umount --lazy home";

/// Regression test: such a container was noticed only if it outlived the next audit.
#[test]
fn older_container_prevents_the_first_start_and_the_end_of_edits() {
    run_scenario("c-user-old-container", SCENARIO_TIMEOUT, |lab| {
        let mut site = create_site(lab);
        site.nodes.iter_mut().for_each(|node| node.start_daemon());
        let [a, b] = &site.nodes;
        start_container(a, "first", BIND_ONLY);
        run(
            a,
            r#"fails 3 "sleep (pid $(cat first.pid))" understudy promote ledger --accept first
            kill $(cat first.pid)"#,
        );
        wait_until(a, "understudy promote ledger --accept first");
        site.wait_in_sync_with_primary(0);

        run(a, "understudy stop ledger; understudy unguard ledger");
        start_container(b, "edits", BIND_ONLY);
        run(
            b,
            r#"fails 3 "sleep (pid $(cat edits.pid))" understudy start ledger
            test -w $DATA; kill $(cat edits.pid)"#,
        );
        wait_until(b, "understudy start ledger");
        site.wait_for_primary();
    });
}

/// Regression test: the status was OK while an idle container could write to the backing directory,
/// and again after it had done so and exited.
#[test]
fn container_below_the_covers_is_reported() {
    run_scenario("c-user-container", SCENARIO_TIMEOUT, |lab| {
        let mut site = create_site(lab);
        let read_only = format!("{BIND_ONLY}; mount -o remount,bind,ro view");
        start_container(&site.nodes[1], "reader", &read_only);
        site.perform_first_start();
        let [a, b] = &site.nodes;
        start_container(a, "copy", UNCOVER);
        start_container(b, "bind", &format!("{UNCOVER}; {BIND_ONLY}"));
        start_container(a, "later", ":");
        for (node, peer, name, view) in [(a, b, "copy", "$DATA"), (b, a, "bind", "$LAB/view")] {
            let pid = format!("$(cat {name}.pid)");
            let is_reported = format!("(understudy status ledger || :) | grep -w \"{pid})\"");
            wait_until(
                peer,
                &format!("! understudy status --check && {is_reported}"),
            );
            run(
                node,
                &format!("echo {name} > /proc/{pid}/root{view}/stray; kill {pid}"),
            );
        }
        wait_until(
            a,
            "(understudy status ledger || :) | grep -w -e copies_differ -e 'OK .in_sync.'",
        );
        run(
            a,
            "fails 1 'copies of ledger differ' understudy status --check",
        );
        run(
            a,
            "fails 5 /stray understudy verify ledger --repair --source a",
        );
        run(b, "grep copy $DATA/stray; understudy verify ledger");
    });
}

/// Regression test: a write that no check can see was never reported, and a switchover or a restart
/// erased the result of `verify`.
#[test]
fn hidden_write_is_found_and_reported_until_its_repair() {
    run_scenario("c-user-hidden", SCENARIO_TIMEOUT, |lab| {
        let mut site = create_site(lab);
        let set_interval = |node: &Node, interval: &str| {
            run(
                node,
                &format!(
                    "sed -i -e '/^verify_interval/d' -e '1i verify_interval = \"{interval}\"' \
$CONFIG/modules/ledger/module.toml
                 understudy config apply --yes"
                ),
            );
        };
        site.perform_first_start();
        let [a, b] = &site.nodes;
        set_interval(a, "1s");
        wait_until(a, "understudy status --check");
        corrupt_file_preserving_mtime(&b.backing_dir().join("user/text"), 1);
        let differs = "(understudy status ledger || :) | grep -w copies_differ";
        wait_until(b, differs);
        run(a, "understudy log ledger | grep 'the copies differ'");
        set_interval(a, "0");
        run(a, "understudy swap ledger");
        site.wait_in_sync_with_primary(1);
        wait_until(a, differs);
        run(a, "understudy stop ledger");
        for node in &mut site.nodes {
            node.stop_daemon();
        }
        site.nodes.iter_mut().for_each(|node| node.start_daemon());
        let [a, b] = &site.nodes;
        wait_until(a, "understudy start ledger");
        wait_until(a, differs);
        run(
            a,
            "fails 5 /user/text understudy verify ledger --repair --source a",
        );
        wait_until(
            b,
            "understudy status ledger | grep 'WARNING .conflict_copies.' && ! understudy status | \
grep copies_differ &&
             grep -x old $DATA/user/text",
        );
    });
}

#[test]
fn moved_directory_is_reported_and_is_used_again_when_it_returns() {
    run_scenario("c-user-moved", SCENARIO_TIMEOUT, |lab| {
        let mut site = create_site(lab);
        site.perform_first_start();
        for (decoy, index) in [(0, 0), (1, 1), (2, 1)] {
            let node = &site.nodes[index];
            let exchange =
                format!("cd home; mv -T app old; mv -T decoy{decoy} app; mv -T old decoy{decoy}");
            run(node, &exchange);
            wait_until(
                node,
                "! understudy status --check && (understudy status ledger || :) | grep -w \
                 'moved\\|move'",
            );
            site.nodes[1 - index].wait_phase("Alone", REACTION_TIMEOUT);
            run(
                node,
                &format!("[ -z \"$(grep -e canary -e home/app /proc/mounts)\" ]; {exchange}"),
            );
            site.wait_in_sync_with_primary(1 - index);
        }
    });
}

/// Regression tests: with a directory of root in place of the parent, the secondary remained ready,
/// and the processes in that directory were killed before it was covered.
#[test]
fn foreign_directory_in_the_path_of_a_volume_is_left_alone() {
    run_scenario("c-user-foreign", SCENARIO_TIMEOUT, |lab| {
        let mut site = create_site(lab);
        for node in &mut site.nodes {
            node.isolate_device_nodes();
            node.start_daemon();
        }
        site.move_directory_into_volume("--size 32MiB");
        for index in [1, 0] {
            let node = &site.nodes[index];
            run(
                node,
                "cd home; mkdir -p foreign/data; env -C foreign/data sleep 600 &> /dev/null \
& echo $! > pid
                until [ /proc/$!/cwd -ef foreign/data ]; do :; done; mv app old; mv foreign app",
            );
            site.nodes[1 - index].wait_phase("Alone", REACTION_TIMEOUT);
            wait_until(
                node,
                "understudy log ledger | grep 'does not belong to user'",
            );
            run(
                node,
                "cd home; [ -e /proc/$(cat pid)/cwd ]; [ -z \"$(grep home/app /proc/mounts)\" ]
                mv app foreign; mv old app",
            );
            site.wait_in_sync_with_primary(1 - index);
        }
        site.stop_module_on_both_nodes();
    });
}
