//! The replicated directory is unmounted manually on both nodes while the module is serving. The
//! mounts are restored, the event is logged, and a switchover still works.

use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use serde_json::json;
use tests::cluster::site::REACTION_TIMEOUT;
use tests::cluster::{Setup, Site};
use tests::engine::poll_until_some;
use tests::lab::run_scenario;

#[test]
fn removed_mount_is_restored_and_logged() {
    run_scenario("c-unmounted", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, Setup::default());
        let (clients, vip_monitor) = (site.start_clients("c-unmounted"), site.start_vip_monitor());
        clients.wait_for_acks_from("a", 100, WORK_TIMEOUT);
        for node in &site.nodes {
            node.host
                .run(["umount", "-l", node.data[0].to_str().expect("UTF-8 path")]);
            let is_logged = || {
                node.logged_reason_codes()
                    .iter()
                    .any(|code| code == "mount_put_back")
                    .then_some(())
            };
            assert!(
                poll_until_some(REACTION_TIMEOUT, is_logged).is_some(),
                "{}: {:?}",
                node.name,
                node.logged_reason_codes()
            );
        }
        clients.wait_for_acks_from("a", 200, WORK_TIMEOUT);
        site.nodes[0].send_module_request("swap", json!({}));
        site.wait_in_sync_with_primary(1);
        clients.wait_for_acks_from("b", 200, WORK_TIMEOUT);
        site.stop_and_assert_no_data_loss(1, clients, Some(vip_monitor));
    });
}
