//! The primary's engine is killed with operations in flight. Every acknowledged operation is on the
//! secondary, and the stale mount is removed at the next start.

use crate::{LIMIT, THREADS, WORK};
use tests::lab::scenario;
use tests::ledger::{Workload, check_final, read_all};
use tests::pair::Pair;
use tests::rng::seed;

#[test]
fn killed_primary_loses_no_acknowledged_writes() {
    scenario("kill9-primary", LIMIT, |lab| {
        let mut pair = Pair::in_sync(lab);
        let workload = Workload::start(&pair.mounted(), THREADS, seed("kill9-primary"), false);
        workload.wait_acknowledged(1000, WORK);
        pair.primary.take().expect("running").kill();
        let history = workload.stop_after_crash();
        pair.secondary().wait_state("WAIT", "uptodate");
        let result = check_final(&history, &read_all(&pair.replica(), THREADS));
        result.assert_clean();
        assert!(result.acknowledged >= 1000);

        // Attributes may come from the kernel's cache, but `statfs` always reaches the engine.
        let stale = pair.a.try_run([
            "stat",
            "-f",
            pair.dir_a.to_str().expect("the path is valid UTF-8"),
        ]);
        assert!(
            !stale.status.success(),
            "a killed engine must leave a dead mount behind"
        );
        pair.primary = Some(pair.mount().spawn());
        pair.primary().wait_ready();
        pair.wait_in_sync();
        check_final(&history, &read_all(&pair.mounted(), THREADS)).assert_clean();
        pair.finish();
    });
}
