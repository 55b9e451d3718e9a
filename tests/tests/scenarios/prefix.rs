//! Prefix consistency: at every moment, a running secondary shows one point of the acknowledged
//! history. After a power cut at a random moment, no acknowledged operation is missing.

use crate::{THREADS, WORK};
use std::time::Duration;
use tests::lab::scenario;
use tests::ledger::{Workload, check_final, check_live, read_all};
use tests::pair::Pair;
use tests::rng::{Rng, seed};

const LIMIT: Duration = Duration::from_secs(180);

#[test]
fn reader_on_secondary_sees_a_prefix() {
    scenario("prefix-live", LIMIT, |lab| {
        let pair = Pair::in_sync(lab);
        let workload = Workload::start(&pair.mounted(), 8, seed("prefix-live"), true);
        for round in 1..=100 {
            workload.wait_acknowledged(round * 40, WORK);
            let seen = read_all(&pair.replica(), 8);
            check_live(&workload.history(), &seen).assert_clean();
        }
        workload.stop();
        pair.finish();
    });
}

#[test]
fn power_cut_loses_no_acknowledged_operation() {
    scenario("prefix-cut", LIMIT, |lab| {
        let seed = seed("prefix-cut");
        let mut rng = Rng::new(seed);
        for round in 0..5 {
            let mut pair = Pair::in_sync(lab);
            let workload = Workload::start(&pair.mounted(), THREADS, rng.next_u64(), false);
            workload.wait_acknowledged(200 + rng.below(2000), WORK);
            // Add a random delay instead of waiting for an event, so that the power cut hits
            // operations in flight.
            std::thread::sleep(Duration::from_micros(rng.below(3000)));
            pair.a.power_off();
            let history = workload.stop_after_crash();
            pair.secondary().wait_state("WAIT", "uptodate");
            let result = check_final(&history, &read_all(&pair.replica(), THREADS));
            result.assert_clean();
            pair.secondary.take().expect("the engine is running").stop();
            eprintln!(
                "round {round}: {} acknowledged, none lost",
                result.acknowledged
            );
            lab.clear();
        }
    });
}
