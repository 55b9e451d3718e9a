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
    check_undone_takeover(&pair);
    check_failed_test(&pair);
    check_remembered_obstacle(lab, &mut pair);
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
