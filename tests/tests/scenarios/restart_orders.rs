//! Stops and starts both engines in every order, with changes in between. After each round, the
//! pair must be in sync and equal, and files must keep their inode numbers unless the primary was
//! killed.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;
use tests::lab::run_scenario;
use tests::pair::Pair;

const LIMIT: Duration = Duration::from_secs(240);

fn stop_both_engines(pair: &mut Pair, primary_first: bool, kill: bool) {
    let (mut primary, mut secondary) = (
        pair.primary.take().expect("the engine is running"),
        pair.secondary.take().expect("the engine is running"),
    );
    let terminate =
        |engine: &mut tests::engine::Engine| if kill { engine.kill() } else { engine.stop() };
    if primary_first {
        terminate(&mut primary);
        terminate(&mut secondary);
    } else {
        let mark = primary.event_count();
        terminate(&mut secondary);
        primary.wait_for_event_since(mark, "ALONE", tests::engine::DEFAULT_TIMEOUT, |event| {
            event.is_state("ALONE")
        });
        fs::write(
            pair.mount_path().join("alone"),
            format!("{primary_first} {kill}"),
        )
        .expect("write while degraded");
        terminate(&mut primary);
    }
}

fn start_both_engines(pair: &mut Pair, primary_first: bool) {
    if primary_first {
        pair.primary = Some(pair.primary_engine_command().spawn());
        pair.primary()
            .wait_for_event_since(0, "WAIT", tests::engine::DEFAULT_TIMEOUT, |event| {
                event.is_state("WAIT")
            });
        pair.secondary = Some(pair.secondary_engine_command().spawn());
    } else {
        pair.secondary = Some(pair.secondary_engine_command().spawn());
        pair.secondary().wait_ready();
        pair.primary = Some(pair.primary_engine_command().spawn());
    }
    pair.secondary().wait_ready();
    pair.primary().wait_ready();
    pair.wait_in_sync();
}

/// Returns the inode numbers that applications see for all entries of the mounted directory.
fn read_inode_numbers(pair: &Pair) -> BTreeMap<OsString, u64> {
    let entries = fs::read_dir(pair.mount_path())
        .expect("list")
        .map(|entry| entry.expect("list"));
    entries
        .map(|entry| (entry.file_name(), entry.metadata().expect("stat").ino()))
        .collect()
}

#[test]
fn pair_recovers_in_every_restart_order() {
    run_scenario("restart-orders", LIMIT, |lab| {
        let mut pair = Pair::start_in_sync(lab);
        for round in 0..8 {
            let [stop_primary_first, start_primary_first, kill] =
                [1, 2, 4].map(|bit| round & bit != 0);
            fs::write(
                pair.mount_path().join(format!("round{round}")),
                vec![round; 100_000],
            )
            .expect("write");
            fs::write(pair.mount_path().join("same"), vec![round; 3000]).expect("write");
            let numbers = read_inode_numbers(&pair);
            stop_both_engines(&mut pair, stop_primary_first, kill);
            start_both_engines(&mut pair, start_primary_first);
            eprintln!("round {round}: in sync");
            if !kill {
                let after = read_inode_numbers(&pair);
                let unchanged = numbers
                    .iter()
                    .all(|(name, number)| after.get(name) == Some(number));
                assert!(unchanged, "inode numbers changed:\n{numbers:?}\n{after:?}");
            }
            pair.assert_equal();
        }
        pair.stop_and_compare();
    });
}
