//! No quorum, and the nodes are isolated from each other: both go on. When they meet again one gives way by rule, and what
//! only it had is kept.

use crate::{LIMIT, WORK};
use serde_json::Value;
use tests::cluster::client::Clients;
use tests::cluster::site::SOON;
use tests::cluster::{MODULE, Setup, Site};
use tests::lab::scenario;
use tests::ledger::{Register, check_final, read_all};
use tests::rng::seed;

#[test]
fn both_go_on_and_are_healed() {
    scenario("c-isolated", LIMIT, |lab| {
        let site = Site::in_sync(lab, Setup::default());
        let hub = site.hub.first_process();
        let first = Clients::numbered(hub, site.own_socket(0), 0, 1, seed("c-isolated"));
        first.wait_by("a", 200, WORK);
        site.cut_between(0, true);
        site.nodes[0].wait_phase("Alone", SOON);
        site.nodes[1].wait_phase("Alone", SOON);
        let second = Clients::numbered(hub, site.own_socket(1), 1, 1, seed("c-isolated"));
        second.wait_by("b", 200, WORK);
        first.wait_by("a", 200, WORK);
        let lost = second.stop();
        assert!(!lost.is_empty());
        site.cut_between(0, false);
        // The one that led before goes on.
        site.wait_roles(0);
        first.wait_by("a", 100, WORK);
        let notes = first.stop();
        check_final(&notes, &read_all(&site.nodes[0].seen(), 1)).must_be_clean();
        // Both nodes say so, wherever it lies.
        let keeps =
            |shown: &Value| shown["kept"][0]["node"] == "b" && shown["kept"][0]["whole"] == true;
        let kept = site
            .nodes
            .iter()
            .map(|node| node.wait("showing what is kept", SOON, keeps))
            .last()
            .expect("there are two");
        let id = kept["kept"][0]["id"].as_str().expect("a name").to_owned();
        let place = site.nodes[1].host.dir.join("lost");
        site.nodes[0].operate([
            "kept",
            MODULE,
            "export",
            &id,
            place.to_str().expect("a plain name"),
        ]);
        let mut seen = read_all(&place, 2);
        seen.retain(|(register, _)| {
            matches!(
                register,
                Register::Slot(1, _) | Register::Log(1) | Register::Name(1, _)
            )
        });
        let verdict = check_final(&lost, &seen);
        assert!(verdict.acknowledged > 0);
        verdict.must_be_clean();
        site.finish(&notes);
    });
}
