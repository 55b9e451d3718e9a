//! Somebody unmounts what a module replicates, on both nodes, while it serves. It goes on, says so, and fails over as ever.

use crate::{LIMIT, WORK};
use serde_json::json;
use tests::cluster::site::SOON;
use tests::cluster::{Setup, Site};
use tests::engine::wait_for;
use tests::lab::scenario;

#[test]
fn it_is_put_back_and_told() {
    scenario("c-unmounted", LIMIT, |lab| {
        let site = Site::in_sync(lab, Setup::default());
        let (clients, watch) = (site.clients("c-unmounted"), site.watch());
        clients.wait_by("a", 100, WORK);
        for node in &site.nodes {
            node.host
                .run(["umount", "-l", node.data[0].to_str().expect("a plain path")]);
            let told = || {
                node.codes()
                    .iter()
                    .any(|code| code == "mount_put_back")
                    .then_some(())
            };
            assert!(
                wait_for(SOON, told).is_some(),
                "{}: {:?}",
                node.name,
                node.codes()
            );
        }
        clients.wait_by("a", 200, WORK);
        site.nodes[0].order("swap", json!({}));
        site.wait_roles(1);
        clients.wait_by("b", 200, WORK);
        site.judge(1, clients, Some(watch));
    });
}
