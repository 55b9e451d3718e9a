//! The directory already contains objects of every kind. All of them are copied while the
//! application is running.

use crate::{LIMIT, THREADS, WORK};
use std::fs;
use tests::files::create_varied_tree;
use tests::lab::scenario;
use tests::ledger::{Workload, check_final, read_all};
use tests::pair::Pair;
use tests::rng::seed;

#[test]
fn initial_copy_completes_under_load() {
    scenario("initial-copy", LIMIT, |lab| {
        let mut pair = Pair::prepare(lab);
        create_varied_tree(&pair.dir_a.join("tree"));
        for n in 0..3000 {
            fs::write(
                pair.dir_a.join(format!("tree/deep/er/{n}")),
                format!("file {n}"),
            )
            .expect("write");
        }
        pair.secondary = Some(pair.receive().spawn());
        pair.secondary().wait_ready();
        pair.primary = Some(pair.mount().spawn());
        pair.primary().wait_ready();
        let workload = Workload::start(&pair.mounted(), THREADS, seed("initial-copy"), false);
        pair.wait_in_sync();
        workload.wait_acknowledged(200, WORK);
        let history = workload.stop();
        pair.sync();
        check_final(&history, &read_all(&pair.replica(), THREADS)).assert_clean();
        assert!(
            !pair.mounted().join(".understudy").exists(),
            "the metadata directory is visible in the mount"
        );
        assert!(
            !fs::read_dir(pair.mounted())
                .expect("list")
                .flatten()
                .any(|e| e.file_name() == ".understudy")
        );
        pair.finish();
    });
}
