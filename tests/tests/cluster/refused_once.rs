//! A node was refused once, leads again since, and is the only one left: its engine is killed. It has the newest data there is, and
//! must serve again by itself. An earlier engine's last words were taken for this one's: the node recorded its own data as
//! outdated, and both waited for each other.

use crate::{LIMIT, WORK};
use serde_json::json;
use tests::cluster::{Setup, Site};
use tests::lab::scenario;

#[test]
fn what_an_earlier_engine_said_is_over() {
    scenario("c-refused-once", LIMIT, |lab| {
        let mut site = Site::in_sync(
            lab,
            Setup {
                witness: true,
                ..Setup::default()
            },
        );
        let (clients, watch) = (site.clients("c-refused-once"), site.watch());
        clients.wait_by("a", 200, WORK);
        watch.excuse(0);
        site.nodes[0].freeze();
        clients.wait_by("b", 200, WORK);
        site.nodes[0].thaw();
        site.wait_roles(1);
        watch.back(0, site.nodes[0].host.first_process());
        site.nodes[1].order("swap", json!({}));
        site.wait_roles(0);
        clients.wait_by("a", 200, WORK);

        watch.excuse(1);
        site.power_off(1);
        site.nodes[0].wait_phase("Alone", WORK);
        clients.wait_by("a", 200, WORK);
        site.nodes[0].kill("engine");
        let codes = || site.nodes[0].codes();
        assert!(
            tests::engine::wait_for(WORK, || codes()
                .contains(&"engine_died".into())
                .then_some(()))
            .is_some(),
            "{:?}",
            codes()
        );
        clients.wait_by("a", 200, WORK);
        site.boot(1);
        watch.back(1, site.nodes[1].host.first_process());
        site.nodes[1].start_daemon();
        site.wait_roles(0);
        site.judge(0, clients, Some(watch));
    });
}
