//! `--ack async`: a flush waits for this node's disk only. What the other one lacks when it takes over is the end, and it is kept aside
//! on the node that had it.

use crate::{LIMIT, THREADS, WORK};
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use tests::engine::Start;
use tests::lab::{Lab, scenario};
use tests::ledger::{Run, check_final, read_all};
use tests::pair::{PORT, Pair};
use tests::rng::{Rng, seed};

fn in_sync(lab: &std::sync::Arc<Lab>) -> Pair {
    let mut pair = Pair::prepare(lab);
    pair.secondary = Some(pair.receive().spawn());
    pair.secondary().wait_ready();
    pair.primary = Some(
        pair.mount()
            .args(["--ack", "async", "--peer-timeout", "60s"])
            .spawn(),
    );
    pair.primary().wait_ready();
    pair.wait_in_sync();
    pair
}

#[test]
fn what_was_flushed_and_never_arrived_is_kept_aside() {
    scenario("ack-async-kept", LIMIT, |lab| {
        let mut pair = in_sync(lab);
        fs::write(pair.mounted().join("before"), "there").expect("write");
        pair.sync();
        pair.b.deafen(pair.link.second.0);
        let mut file = File::create(pair.mounted().join("late")).expect("create");
        file.write_all(b"flushed here").expect("write");
        file.sync_all().expect("a flush that waits for nobody");
        drop(file);
        pair.primary.take().expect("runs").kill();
        pair.secondary.take().expect("runs").kill();
        assert!(!pair.replica().join("late").exists());

        // By hand: the other one goes on, and this one returns.
        pair.b.undeafen(pair.link.second.0);
        let at = pair.link.first_socket(PORT).to_string();
        let named = |start: Start| {
            start
                .args(["--name", "pair"])
                .args([Path::new("--key"), &pair.key])
        };
        let leads =
            named(Start::under(&pair.b, &[], "mount", &pair.dir_b).args(["--to", &at, "--alone"]))
                .spawn();
        leads.wait_ready();
        fs::write(pair.replica().join("after"), "it went on").expect("write");
        let follows =
            named(Start::under(&pair.a, &[], "receive", &pair.dir_a).args(["--listen", &at]))
                .spawn();
        follows.wait_ready();
        follows.wait_state("SECOND", "uptodate");
        assert!(!pair.mounted().join("late").exists() && pair.mounted().join("after").exists());
        let kept = fs::read_dir(pair.dir_a.join(".understudy/kept"))
            .expect("something is kept")
            .flatten()
            .next()
            .expect("a tree");
        assert_eq!(
            fs::read_to_string(kept.path().join("tree/late")).expect("kept"),
            "flushed here"
        );
    });
}

#[test]
fn a_cut_takes_only_the_end() {
    scenario("ack-async-cut", LIMIT, |lab| {
        let mut rng = Rng::new(seed("ack-async-cut"));
        for _ in 0..3 {
            let mut pair = in_sync(lab);
            let run = Run::start(&pair.mounted(), THREADS, rng.number(), true);
            run.wait_acknowledged(200 + rng.below(2000), WORK);
            pair.a.power_off();
            let notes = run.after_crash();
            pair.secondary().wait_state("WAIT", "uptodate");
            let verdict = check_final(&notes, &read_all(&pair.replica(), THREADS));
            assert!(verdict.disorder.is_empty(), "{verdict:?}");
            eprintln!(
                "{} registers of {} operations lack their end",
                verdict.lost.len(),
                verdict.acknowledged
            );
            pair.secondary.take().expect("runs").stop();
            lab.clear();
        }
    });
}

/// Whoever takes over after an orderly end lacks nothing.
#[test]
fn an_end_in_order_takes_nothing() {
    scenario("ack-async-leaves", LIMIT, |lab| {
        let mut pair = in_sync(lab);
        let run = Run::start(&pair.mounted(), THREADS, seed("ack-async-leaves"), true);
        run.wait_acknowledged(500, WORK);
        let notes = run.stop();
        pair.primary.take().expect("runs").stop();
        check_final(&notes, &read_all(&pair.replica(), THREADS)).must_be_clean();
    });
}
