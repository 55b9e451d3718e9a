//! Changes every configuration key on a running cluster, and observes the new behaviour.
//!
//! Each [`Suite`] is a table of cases that share a cluster and run in order. `coverage` compares
//! the tables with the manual and the parser, so a key without a case fails even in the quick tier.

mod addresses;
mod arbitration;
mod checks;
mod cluster_file;
mod coverage;
mod farm;
mod mirror;
mod rig;
mod service;
mod storage;

use rig::Rig;
use std::sync::Arc;
use std::time::{Duration, Instant};
use testbed::SlowSuite;
use tests::lab::{Lab, run_scenario};

const SUITES: [&Suite; 13] = [
    &addresses::SUITE,
    &arbitration::ETCD,
    &arbitration::QUORUM,
    &checks::SUITE,
    &cluster_file::NETWORKS,
    &cluster_file::SERVICES,
    &farm::MEMBERSHIP,
    &farm::SETTINGS,
    &mirror::PLACEMENT,
    &mirror::SUITE,
    &service::SUITE,
    &storage::DIRECTORIES,
    &storage::VOLUMES,
];

const SLOW: SlowSuite = SlowSuite {
    name: "every configuration key",
    files: &[],
};

/// The time limit of a suite, which performs up to 15 changes.
const SUITE_TIMEOUT: Duration = Duration::from_secs(400);

/// A value of the manual's **Applied** column.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Class {
    Live,
    Swap,
    Restart,
    /// The change is refused until the module is stopped.
    Stopped,
    /// The change is accepted without an interruption, but affects no existing image.
    Creation,
    /// The change is made by `module move`.
    Move,
    /// The change is refused.
    Never,
}

/// One run of `config apply`.
struct Case {
    /// The keys that `change` must alter, separated by spaces. Each has the name of its table as a
    /// prefix, and those at the top level have `cluster` or `module`.
    keys: &'static str,
    class: Class,
    /// Prepares the cluster, and edits the files of node `a`.
    change: fn(&mut Rig),
    /// Checks the behaviour after the change.
    observe: fn(&mut Rig),
}

/// Cases that run in order on one cluster.
struct Suite {
    name: &'static str,
    start: fn(&Arc<Lab>) -> Rig,
    cases: &'static [Case],
}

impl Suite {
    fn run(&'static self) {
        run_scenario(self.name, SUITE_TIMEOUT, |lab| {
            let mut rig = (self.start)(lab);
            for (index, case) in self.cases.iter().enumerate() {
                eprintln!("case {index}: {} ({:?})", case.keys, case.class);
                let started_at = Instant::now();
                (case.change)(&mut rig);
                rig.apply_and_check_class(case);
                (case.observe)(&mut rig);
                eprintln!("case {index} passed in {:.1?}", started_at.elapsed());
            }
        });
    }

    fn run_in_full_tier(&'static self) {
        if SLOW.should_run() {
            self.run();
        }
    }
}
