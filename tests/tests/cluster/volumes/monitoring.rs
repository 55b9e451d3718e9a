//! The mounts of a module, as an unprivileged monitoring agent sees them.

use super::*;
use crate::SCENARIO_TIMEOUT;
use crate::backup::run as run_script;
use tests::lab::run_scenario;

/// Makes the calls of `check_disk` and node_exporter for each mount point of the scenario.
const EXAMINE_MOUNTS: &str = r#"
as_agent() { setpriv --reuid nobody --regid nogroup --clear-groups "$@"; }
VOLUME=$(realpath $CONFIG/../state)/volumes/ledger/data
findmnt -rno TARGET | grep "^$LAB/" > mounts
grep -x $VOLUME mounts
as_agent stat $(cat mounts)
as_agent stat --file-system $(cat mounts)
fails 2 'Permission denied' as_agent ls $VOLUME
"#;

/// Regression test: the directory of the image is a mount point, and its parents were private.
#[test]
fn unprivileged_agent_reaches_every_mount_point() {
    run_scenario("v-monitoring", SCENARIO_TIMEOUT, |lab| {
        let site = create_site(lab, Setup::DEFAULT);
        let [a, b] = &site.nodes;
        // An earlier version has created the parents on one node.
        run_script(
            b,
            "chmod 755 . a b; umask 077; mkdir -p b/state/volumes/ledger",
        );
        fs::remove_file(module_file(a)).expect("remove the module");
        run_script(
            a,
            "understudy volume create ledger data --nodes a,b --size 32MiB --mount $LAB/mnt
            understudy config apply; understudy promote ledger --accept first",
        );
        site.wait_in_sync_with_primary(0);

        for node in &site.nodes {
            run_script(node, EXAMINE_MOUNTS);
        }
        site.stop_module_on_both_nodes();
    });
}
