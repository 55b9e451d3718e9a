//! Who does not look is told by the node that serves: once of each thing that lasts, and once when it is over.

use crate::{LIMIT, WORK};
use std::fs;
use tests::cluster::{Setup, Site};
use tests::engine::wait_for;
use tests::lab::scenario;

/// A failover was half a dozen notices, from both nodes.
#[test]
fn each_thing_is_told_once() {
    scenario("c-told", LIMIT, |lab| {
        let mut site = Site::in_sync(lab, Setup::default());
        let book = lab.dir.join("told");
        let told = || fs::read_to_string(&book).unwrap_or_default();
        for node in &site.nodes {
            let file = node.host.dir.join("config/cluster.toml");
            let script = format!(
                "echo $UNDERSTUDY_NODE $UNDERSTUDY_EVENT $UNDERSTUDY_CODE >> {}",
                book.display()
            );
            let notify = format!("\n[notify]\ncommand = [\"/bin/sh\", \"-c\", \"{script}\"]\n");
            fs::write(
                &file,
                fs::read_to_string(&file).expect("read cluster.toml") + &notify,
            )
            .expect("write cluster.toml");
            node.operate(["reload"]);
        }
        let wait = |last: &str| {
            wait_for(WORK, || told().ends_with(last).then_some(()))
                .unwrap_or_else(|| panic!("{last:?} did not come: {}", told()));
        };
        site.nodes[1].order_here("stop");
        wait("a unprotected peer_stopped\n");
        site.nodes[1].order_here("start");
        wait("a solved in_sync\n");
        site.power_off(0);
        wait("b moved peer_silent\n");
        site.boot(0);
        site.copy_configuration(0);
        site.nodes[0].start_daemon();
        wait("b solved in_sync\n");
        assert_eq!(told().lines().count(), 4, "{}", told());
    });
}
