//! The directory of a node on which the module is stopped is read-only, and stays so.

use crate::SCENARIO_TIMEOUT;
use std::{fs, io};
use tests::cluster::site::REACTION_TIMEOUT;
use tests::cluster::{Setup, Site};
use tests::engine::poll_until_some;
use tests::lab::run_scenario;

/// Regression test: recording the consent that the primary requests after its secondary has stopped
/// removed the read-only mount, and nothing restored it.
#[test]
fn stopped_node_stays_write_protected() {
    run_scenario("c-protected", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, Setup::default());
        let node = &site.nodes[1];
        // Opening an existing file for writing tests the mount without changing the replica.
        let is_protected = || {
            fs::File::options()
                .write(true)
                .open(node.mounted_dir().join(".understudy/identity"))
                .is_err_and(|err| err.kind() == io::ErrorKind::ReadOnlyFilesystem)
        };
        let becomes_protected =
            || poll_until_some(REACTION_TIMEOUT, || is_protected().then_some(())).is_some();
        node.send_local_module_request("stop");
        node.wait_phase("Stopped", REACTION_TIMEOUT);
        site.nodes[0].wait_phase("Alone", REACTION_TIMEOUT);
        assert!(becomes_protected(), "the directory is writable after stop");

        node.host
            .run(["umount", "-l", node.data[0].to_str().expect("UTF-8 path")]);
        assert!(becomes_protected(), "the read-only mount was not restored");

        node.send_local_module_request("start");
        site.wait_in_sync_with_primary(0);
    });
}
