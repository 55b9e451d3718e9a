//! `ack = "async"`: the host of the primary is gone with what it had flushed and not sent. An operator decides who goes on, and is told
//! what that costs.

use crate::{LIMIT, WORK};
use serde_json::Value;
use std::fs::{self, File};
use std::io::Write;
use std::sync::Arc;
use tests::cluster::{MODULE, SOON, Setup, Site};
use tests::lab::{Lab, scenario};

/// `a` leads and has flushed `late`, which `b` lacks; then its host is gone.
fn the_primary_is_gone(lab: &Arc<Lab>) -> Site {
    let mut site = Site::prepare(
        lab,
        Setup {
            ack: "async",
            ..Setup::default()
        },
    );
    site.nodes.iter_mut().for_each(|node| node.start_daemon());
    site.nodes[0].operate(["promote", MODULE, "--accept", "first"]);
    in_sync(&site, 0);
    assert!(
        said(&site, 0).contains("an operator decides"),
        "{}",
        said(&site, 0)
    );
    assert!(
        said(&site, 0).contains("on their way"),
        "{}",
        said(&site, 0)
    );
    let clients = site.clients("ack-async");
    clients.wait_by("a", 300, WORK);
    site.deafen(1, 0, true);
    flush_late(&site);
    site.power_off(0);
    site.deafen(1, 0, false);
    clients.stop();
    assert!(!site.nodes[1].bare().join("late").exists());
    site.nodes[1].wait("an operator's business", SOON, |shown| {
        shown["reason_code"] == "may_lag"
    });
    site
}

fn in_sync(site: &Site, leader: usize) {
    site.nodes[leader].wait_phase("Prim", SOON);
    site.nodes[1 - leader].wait_phase("Second", SOON);
    site.nodes[1 - leader].wait_right("quorum", SOON);
    site.nodes[leader].wait("knowing that the other one follows", SOON, |shown| {
        shown["verdict"]["code"] == "ahead"
    });
}

fn flush_late(site: &Site) {
    let mut file = File::create(site.nodes[0].seen().join("late")).expect("create");
    file.write_all(b"flushed").expect("write");
    file.sync_all().expect("a flush that waits for nobody");
}

fn must_be_kept(site: &Site) {
    let kept = site.nodes[0].operate(["kept", MODULE, "--json"]);
    let kept: Value = serde_json::from_str(&kept).expect("JSON");
    let tree = kept["kept"][0]["path"]
        .as_str()
        .unwrap_or_else(|| panic!("nothing is kept: {kept}"));
    let tree = site.nodes[0].host.view(std::path::Path::new(tree));
    assert_eq!(
        fs::read_to_string(tree.join("late")).expect("it is kept"),
        "flushed"
    );
    let told = crate::console::as_admin(site, 1, &format!("modules/{MODULE}/kept"), &[]);
    assert!(
        told["kept"][0]["newest_files"][0]["name"].is_string(),
        "{told}"
    );
    let lag = || {
        crate::console::as_admin(site, 0, &format!("modules/{MODULE}/lag"), &[])["lag"]["bytes"]
            .as_u64()
    };
    tests::engine::wait_for(SOON, lag).expect("the secondary's console tells the lag");
}

fn said(site: &Site, which: usize) -> String {
    site.nodes[which].try_operate(["status", MODULE]).1
}

#[test]
fn an_operator_lets_the_other_one_go_on() {
    scenario("c-async", LIMIT, |lab| {
        let mut site = the_primary_is_gone(lab);
        let b = &site.nodes[1];
        assert!(
            said(&site, 1).contains("`understudy promote ledger --node b --accept outdated`"),
            "{}",
            said(&site, 1)
        );
        let (code, refused) = b.try_operate(["promote", MODULE]);
        assert!(
            code != Some(0) && refused.contains("--accept outdated"),
            "{code:?} {refused}"
        );
        let (code, told) = b.try_operate(["promote", MODULE, "--accept", "outdated"]);
        assert!(
            code == Some(0) && told.contains("up to 1 s and 16.0 MiB"),
            "{code:?} {told}"
        );
        b.wait_state("ALONE", SOON);
        fs::write(b.seen().join("after"), "it went on").expect("write");

        site.power_on(0);
        in_sync(&site, 1);
        must_be_kept(&site);

        // In order nothing is lost, and nobody has to be asked.
        fs::write(site.nodes[1].seen().join("last"), "moves along").expect("write");
        site.nodes[1].operate(["swap", MODULE]);
        in_sync(&site, 0);
        assert_eq!(
            fs::read_to_string(site.nodes[0].seen().join("last")).expect("it moved along"),
            "moves along"
        );

        // Who wants it all the same gets it, and is not told that nothing is lost.
        site.nodes[0].operate(["failover", "on", MODULE]);
        site.nodes[0].wait("able to fail over", SOON, |shown| {
            shown["can_fail_over"]["now"] == true
        });
        site.power_off(0);
        site.nodes[1].wait_phase("Alone", SOON);
        let said = said(&site, 1);
        assert!(
            said.contains("may be missing")
                && !said.contains("Nothing that was acknowledged is lost"),
            "{said}"
        );
        site.power_on(0);
        site.nodes[1].wait_phase("Prim", SOON);
        site.stop_everywhere();
        site.must_be_equal();
    });
}

/// The other one took over as soon as it heard that this one had lost power, and what was flushed here gave way.
#[test]
fn the_primary_is_back_before_anybody_has_decided() {
    scenario("c-async-back", LIMIT, |lab| {
        let mut site = the_primary_is_gone(lab);
        site.power_on(0);
        in_sync(&site, 0);
        assert_eq!(
            fs::read_to_string(site.nodes[0].seen().join("late")).expect("it was flushed"),
            "flushed"
        );
        site.stop_everywhere();
        site.must_be_equal();
    });
}

#[test]
fn a_link_that_is_too_slow_is_told_of() {
    scenario("c-async-slow", LIMIT, |lab| {
        let mut site = Site::prepare(
            lab,
            Setup {
                ack: "async",
                profile: "virtual",
                ..Setup::default()
            },
        );
        site.nodes.iter_mut().for_each(|node| node.start_daemon());
        site.nodes[0].operate(["promote", MODULE, "--accept", "first"]);
        in_sync(&site, 0);
        let slow = "table ip slow { chain in { type filter hook input priority 0; meta length > 1400 limit rate over 500 kbytes/second drop; }; }";
        site.nodes[1].host.run(["nft", slow]);
        site.nodes[0].wait("congested", WORK, |shown| {
            let congested = shown["verdict"]["code"] == "congested";
            congested || fs::write(site.nodes[0].seen().join("large"), vec![7; 1 << 20]).is_err()
        });
        let text = said(&site, 0);
        assert!(
            text.contains("slowed down") && text.contains("on their way"),
            "{text}"
        );
        site.nodes[1].host.run(["nft", "delete table ip slow"]);
        site.nodes[0].wait("over", WORK, |shown| shown["verdict"]["code"] == "ahead");
    });
}

/// Its engine ended by itself and not by a crash, so what it had flushed last was taken for never answered, and undone.
#[test]
fn what_a_primary_flushed_when_it_was_cut_off_is_kept() {
    scenario("c-async-cut", LIMIT, |lab| {
        let mut site = Site::prepare(
            lab,
            Setup {
                ack: "async",
                witness: true,
                ..Setup::default()
            },
        );
        site.nodes.iter_mut().for_each(|node| node.start_daemon());
        site.nodes[0].operate(["promote", MODULE, "--accept", "first"]);
        in_sync(&site, 0);
        site.nodes[0].operate(["failover", "on", MODULE]);
        site.wait_roles(0);
        site.nodes[0].operate(["sync", MODULE]);
        site.plug(0, false);
        flush_late(&site);
        site.nodes[1].wait_phase("Alone", WORK);
        site.plug(0, true);
        site.wait_roles(1);
        must_be_kept(&site);
    });
}
