//! The secondary's engine is killed. The application continues, and the replica is resynchronised
//! when the engine returns.

use crate::{LIMIT, THREADS, WORK};
use tests::lab::scenario;
use tests::ledger::{Workload, check_final, read_all};
use tests::pair::Pair;
use tests::rng::seed;

#[test]
fn killed_secondary_is_resynced_on_return() {
    scenario("kill9-secondary", LIMIT, |lab| {
        let mut pair = Pair::in_sync(lab);
        let workload = Workload::start(&pair.mounted(), THREADS, seed("kill9-secondary"), true);
        workload.wait_acknowledged(500, WORK);
        pair.lose_secondary();
        workload.wait_acknowledged(workload.acknowledged() + 500, WORK);
        pair.restart_secondary();
        workload.wait_acknowledged(workload.acknowledged() + 500, WORK);
        let history = workload.stop();
        pair.sync();
        check_final(&history, &read_all(&pair.replica(), THREADS)).assert_clean();
        pair.finish();
    });
}
