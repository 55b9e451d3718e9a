//! The primary is isolated from the other node and from the address that breaks the tie: it acknowledges nothing and stops, and
//! the other node, which is answered, takes over.

use crate::{LIMIT, WORK};
use tests::cluster::site::SOON;
use tests::cluster::{Setup, Site};
use tests::lab::scenario;

#[test]
fn the_isolated_node_stops() {
    scenario("c-tiebreaker", LIMIT, |lab| {
        let setup = Setup {
            tiebreaker: true,
            times: "hold = \"4s\"",
            ..Setup::default()
        };
        let site = Site::in_sync(lab, setup);
        let (clients, watch) = (site.clients("c-tiebreaker"), site.watch());
        clients.wait_by("a", 300, WORK);
        // Nobody sees its address until it has given that up.
        watch.excuse(0);
        site.plug(0, false);
        clients.wait_by("b", 300, WORK);
        let a = &site.nodes[0];
        a.wait("serving nothing", SOON, |shown| {
            shown["state"] == "WAIT" && a.application().is_none()
        });
        assert!(
            a.codes().contains(&"held_too_long".to_owned()),
            "{:?}",
            a.codes()
        );
        watch.back(0, a.host.first_process());
        site.plug(0, true);
        site.wait_roles(1);
        clients.wait_by("b", 200, WORK);
        site.judge(1, clients, Some(watch));
    });
}
