//! The host of the preferred node is gone and returns: the application returns to it when both were in sync for a while. Where
//! `failback` is not set it stays: that is `host_gone`.

use crate::stories::host_goes_and_boots;
use crate::{LIMIT, WORK};
use tests::cluster::{Setup, Site};
use tests::lab::scenario;

#[test]
fn the_preferred_node_gets_it_back() {
    scenario("c-failback", LIMIT, |lab| {
        let setup = Setup {
            failback: true,
            times: "settle = \"3s\"",
            ..Setup::default()
        };
        let mut site = Site::in_sync(lab, setup);
        let (clients, watch) = (site.clients("c-failback"), site.watch());
        let before = host_goes_and_boots(&mut site, &clients, &watch, |site| {
            site.nodes[1].codes().len()
        });
        // `b` serves in sync for a moment only, which its log keeps.
        let [_, b] = &site.nodes;
        b.wait("in sync", WORK, |_| {
            b.codes().iter().skip(before).any(|code| code == "in_sync")
        });
        clients.wait_by("a", 300, WORK);
        site.wait_roles(0);
        assert!(
            site.nodes[1].codes().contains(&"failback".to_owned()),
            "{:?}",
            site.nodes[1].codes()
        );
        site.judge(0, clients, Some(watch));
    });
}
