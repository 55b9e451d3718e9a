//! The refusals and failures of `protect` and `unprotect`, and the obstacles to a takeover.

use super::coming_from::{INSTALL, wait_for_response_then_submit_order};
use super::{Machine, Pair, REACTION_TIMEOUT};
use std::path::Path;
use std::sync::Arc;
use tests::engine::poll_until_some;
use tests::lab::Lab;

const PROTECT: &str = "understudy protect shop --address 10.0.0.100 --directory /srv/shop --yes";

/// The application does not start while /opt/veto fails, which differs between the nodes unnoticed.
const ADD_VETO: &str = "echo : > /opt/veto
sed -i '/^User=/i ExecStartPre=+/bin/sh /opt/veto' /etc/systemd/system/shop.service
systemctl daemon-reload; systemctl enable --now shop";

/// A Perl program that kills the worker of the next operation when it begins the step with the
/// given number. It fails if the operation has fewer steps.
const KILL_WORKER: &str = r#"alarm 300;
sub pause { select undef, undef, undef, 0.002 }
pause until ($path) = grep { index($ARGV[1], $_) < 0 }
    glob "/run/understudy/node/operations/*.journal";
open $journal, "<", $path or die $!;
until ($text =~ /"event":"finished"/) {
    pause unless sysread $journal, $text, 65536, length $text;
    exit !kill 9, $text =~ /"pid":(\d+)/ if (() = $text =~ /"event":"step"/g) >= $ARGV[0];
}
exit 1"#;

fn expect_failure(node: &Machine, command: &str, text: &str) {
    let output = node.run_shell_command(&format!("! {command} 2>&1"));
    let words = Vec::from_iter(output.split_whitespace()).join(" ");
    assert!(words.contains(text), "{output}");
}

fn wait_for_status(node: &Machine, text: &str) {
    let read = || node.run_shell_command("understudy status shop | tr -s '\\n ' ' '");
    let has_text = || read().contains(text).then_some(());
    assert!(
        poll_until_some(REACTION_TIMEOUT, has_text).is_some(),
        "{}",
        read()
    );
}

pub fn run_scenario(lab: &Arc<Lab>, image: &Path) {
    let mut pair = Pair::set_up_without_module(lab, image);
    check_refusals(&pair);
    check_alignment_of_ids(&pair);
    check_undone_takeover(&pair);
    check_failed_test(&pair);
    check_remembered_obstacle(lab, &mut pair);
    check_conflict_copy_is_kept(&pair);
    check_data_outside_the_module(&pair);
    let [one, two] = &pair.nodes;
    expect_failure(
        two,
        "understudy unprotect shop --yes",
        "node1 is the primary",
    );
    one.run_shell_command(
        "understudy unprotect shop --yes && ! mountpoint /srv/shop && systemctl is-enabled shop",
    );
    wait_for_response_then_submit_order(&pair, "10.0.0.1", "node1: tea milk jam", "rye");
    two.run_shell_command("! systemctl is-enabled shop && ! touch /srv/shop/file");
    expect_failure(one, PROTECT, "/srv/shop is still a replica");
    two.run_shell_command("understudy release shop --accept conflicts && touch /srv/shop/file");
}

fn check_refusals(pair: &Pair) {
    let [one, two] = &pair.nodes;
    one.run_shell_command(&format!("{INSTALL}; {ADD_VETO}"));
    wait_for_response_then_submit_order(pair, "10.0.0.1", "node1:", "tea");
    expect_failure(one, PROTECT, "On node2");
    two.run_shell_command(&format!("{INSTALL}; {ADD_VETO}"));
    expect_failure(
        one,
        &format!("{PROTECT} --directory /etc"),
        "belongs to the node",
    );
    // The application writes to a directory that nothing assigns to it.
    one.run_shell_command("install -d -o shop /srv/other");
    expect_failure(
        one,
        PROTECT,
        "No unit, package or template declares /srv/other",
    );
    one.run_shell_command("rmdir /srv/other");
    two.run_shell_command("mv /srv/shop /srv/real; ln -s real /srv/shop");
    expect_failure(one, PROTECT, "leads through a symbolic link");
    two.run_shell_command("rm /srv/shop; mv /srv/real /srv/shop; echo > /srv/shop/orders");
}

/// The printed commands must neither follow a user's link nor set the mode of a file that a user
/// can replace.
fn check_alignment_of_ids(pair: &Pair) {
    let [one, two] = &pair.nodes;
    two.run_shell_command(
        "set -e; systemctl stop shop; usermod -u 778 shop; ln -s /etc/shadow /var/tmp/link
        chown -hR shop /srv/shop /var/log/shop /var/tmp/link
        for dir in /usr/local/bin /var/tmp; do install -o shop -m 4755 /dev/null $dir/tool; done",
    );
    let commands = one.run_shell_command(&format!("{PROTECT} | grep reown"));
    two.run_shell_command(&format!("set -e\n{commands}\nsystemctl start shop"));
    assert_eq!(
        two.run_shell_command("stat -c %u:%a /usr/local/bin/tool /var/tmp/tool /etc/shadow"),
        "777:4755\n777:755\n0:640\n"
    );
}

/// Releasing a directory would delete the files that the first copy has preserved in it.
fn check_conflict_copy_is_kept(pair: &Pair) {
    let [one, two] = &pair.nodes;
    let swap = "understudy swap shop && understudy wait shop --state PRIM";
    two.run_shell_command(swap);
    expect_failure(
        two,
        "understudy unprotect shop --yes",
        "conflict copies that would be lost",
    );
    one.run_shell_command(swap);
}

fn check_undone_takeover(pair: &Pair) {
    let one = &pair.nodes[0];
    one.run_shell_command("echo '! mountpoint /srv/shop' > /opt/veto");
    expect_failure(
        one,
        PROTECT,
        "systemd runs the application on node1 as before",
    );
    wait_for_response_then_submit_order(pair, "10.0.0.1", "node1: tea", "milk");
    for node in &pair.nodes {
        node.run_shell_command(
            "systemctl is-enabled shop && [ ! -e /etc/understudy/modules/shop ]",
        );
    }
    one.run_shell_command("echo : > /opt/veto");
}

fn check_failed_test(pair: &Pair) {
    let [one, two] = &pair.nodes;
    two.run_shell_command("echo 'echo no licence; false' > /opt/veto");
    expect_failure(one, PROTECT, "keeps the application running");
    wait_for_response_then_submit_order(pair, "10.0.0.100", "node1: tea milk", "jam");
    wait_for_status(one, "The last start of shop on node2 failed");
    one.run_shell_command("understudy wait shop --state PRIM");
    expect_failure(one, "understudy swap shop", "--yes");
    one.run_shell_command(PROTECT);
    expect_failure(
        one,
        &format!("{PROTECT} --directory /opt"),
        "does not match --directory",
    );
}

fn check_remembered_obstacle(lab: &Arc<Lab>, pair: &mut Pair) {
    pair.nodes[1].cut_power();
    let one = &pair.nodes[0];
    one.run_shell_command("systemctl restart understudy && understudy wait shop --state ALONE");
    wait_for_status(one, "The last start of shop on node2 failed");
    expect_failure(
        one,
        "understudy unprotect shop --yes",
        "node2 is unreachable",
    );
    pair.restore_power(lab, 1);
    let [one, two] = &pair.nodes;
    one.run_shell_command("understudy wait shop --state PRIM");
    two.run_shell_command("echo : > /opt/veto; understudy reset shop");
    wait_for_status(one, "OK [in_sync]");
    two.run_shell_command("usermod -u 778 shop");
    wait_for_status(one, "user shop has ID 777 on node1 and 778 on node2");
    two.run_shell_command("usermod -u 777 shop");
    wait_for_status(one, "OK [in_sync]");
}

fn check_data_outside_the_module(pair: &Pair) {
    let one = &pair.nodes[0];
    one.run_shell_command(
        r#"install -d -o shop /srv/archive
        sed -i '1i open(my $archive, ">>", "/srv/archive/data");' /opt/shop/serve
        understudy restart shop"#,
    );
    wait_for_status(one, "/srv/archive");
}

/// Runs `command`, and returns false if it has ended before its worker could be killed at `step`.
fn run_and_kill_worker(node: &Machine, command: &str, step: u32) -> bool {
    let output = node.run_shell_command(&format!(
        "earlier=$(echo /run/understudy/node/operations/*)
        perl -e '{KILL_WORKER}' {step} \"$earlier\" & {command} 2>&1
        if wait $!; then echo killed; fi"
    ));
    eprintln!("step {step}: {output}");
    output.ends_with("killed\n")
}

/// After each death, either systemd or the module must run the application with all its data.
pub fn kill_worker_at_each_step(lab: &Arc<Lab>, image: &Path) {
    let pair = Pair::set_up_without_module(lab, image);
    let [one, two] = &pair.nodes;
    for node in &pair.nodes {
        node.run_shell_command(&format!("{INSTALL}; systemctl enable --now shop"));
    }
    let protect = format!("{PROTECT} --no-test --replace node2");
    let mut orders = String::from("node1:");
    let mut place_order = |address| {
        wait_for_response_then_submit_order(&pair, address, &orders, "tea");
        orders += " tea";
    };
    let expect_no_module = || {
        one.run_shell_command("! mountpoint /srv/shop && systemctl is-enabled shop");
        for node in &pair.nodes {
            node.run_shell_command("[ ! -e /etc/understudy/modules/shop ]");
        }
    };
    place_order("10.0.0.1");
    for step in 1.. {
        let was_killed = run_and_kill_worker(one, &protect, step);
        if one.run_shell_command("findmnt /srv/shop || :").is_empty() {
            expect_no_module();
            place_order("10.0.0.1");
            one.run_shell_command(&protect);
        }
        pair.wait_in_sync(0);
        place_order("10.0.0.100");
        run_and_kill_worker(one, "understudy unprotect shop --yes", step);
        expect_no_module();
        place_order("10.0.0.1");
        two.run_shell_command("understudy release shop --accept conflicts");
        if !was_killed {
            return assert!(step > 6, "the worker was not killed at step {step}");
        }
    }
}
