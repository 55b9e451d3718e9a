//! `--ack fsync`: a change is answered when it is on its way, a flush when everything up to it is on both nodes.

use crate::{LIMIT, THREADS, WORK};
use std::fs::File;
use std::io::Write;
use std::sync::Arc;
use std::time::Duration;
use tests::engine::{PATIENCE, command, wait_for};
use tests::lab::{Lab, scenario};
use tests::ledger::{Run, check_ahead, check_final, check_live, read_all};
use tests::pair::Pair;
use tests::rng::{Rng, seed};

fn in_sync(lab: &Arc<Lab>, options: &[&str]) -> Pair {
    let mut pair = Pair::prepare(lab);
    pair.secondary = Some(pair.receive().args(options).spawn());
    pair.secondary().wait_ready();
    pair.primary = Some(pair.mount().args(["--ack", "fsync"]).args(options).spawn());
    pair.primary().wait_ready();
    pair.wait_in_sync();
    pair
}

/// Of the primary, from `status`.
fn figure(pair: &Pair, name: &str) -> f64 {
    let output = command(&pair.a)
        .args(["status", "pair", "--json"])
        .output()
        .expect("run nsenter");
    let status: serde_json::Value = serde_json::from_slice(&output.stdout).expect("JSON");
    status["modules"][0]["counters"][name]
        .as_f64()
        .unwrap_or_else(|| panic!("no {name} in {status}"))
}

#[test]
fn only_a_flush_waits() {
    scenario("ack-fsync-waits", LIMIT, |lab| {
        let pair = in_sync(lab, &["--peer-timeout", "60s"]);
        let mut file = File::create(pair.mounted().join("file")).expect("create");
        pair.secondary().freeze();
        file.write_all(b"on its way").expect("write");
        assert!(figure(&pair, "on_way_operations") >= 1.0 && figure(&pair, "on_way_bytes") >= 10.0);
        let written = figure(&pair, "sequence");
        let flush = std::thread::spawn(move || file.sync_all());
        wait_for(PATIENCE, || {
            (figure(&pair, "sequence") > written).then_some(())
        })
        .expect("the flush is sent");
        assert!(
            !flush.is_finished(),
            "it was answered by a node that does not run"
        );
        pair.secondary().thaw();
        flush.join().expect("no panic").expect("fsync");
        pair.finish();
    });
}

/// Neither memory nor what a crash may take grows: after a second the writer waits.
#[test]
fn who_is_too_far_ahead_waits() {
    scenario("ack-fsync-ahead", LIMIT, |lab| {
        let pair = in_sync(lab, &["--peer-timeout", "60s"]);
        let run = Run::start(&pair.mounted(), THREADS, seed("ack-fsync-ahead"), false);
        run.wait_acknowledged(200, WORK);
        pair.secondary().freeze();
        let wait_age = |age: f64| {
            wait_for(PATIENCE, || {
                (figure(&pair, "on_way_milliseconds") > age * 1000.0).then_some(())
            })
            .expect("it gets older")
        };
        wait_age(3.0);
        let answered = run.acknowledged();
        wait_age(4.0);
        assert_eq!(run.acknowledged(), answered, "somebody still writes ahead");
        pair.secondary().thaw();
        run.wait_acknowledged(answered + 200, WORK);
        let notes = run.stop();
        pair.sync();
        check_final(&notes, &read_all(&pair.replica(), THREADS)).must_be_clean();
        pair.finish();
    });
}

#[test]
fn a_reader_on_the_secondary_sees_a_prefix() {
    scenario("ack-fsync-live", LIMIT, |lab| {
        let pair = in_sync(lab, &[]);
        let run = Run::start(&pair.mounted(), THREADS, seed("ack-fsync-live"), true);
        for round in 1..=60 {
            run.wait_acknowledged(round * 60, WORK);
            let seen = read_all(&pair.replica(), THREADS);
            check_live(&run.notes(), &seen).must_be_clean();
        }
        run.stop();
        pair.finish();
    });
}

#[test]
fn a_cut_at_any_moment_takes_only_the_end() {
    scenario("ack-fsync-cut", LIMIT, |lab| {
        let mut rng = Rng::new(seed("ack-fsync-cut"));
        let mut missing = 0;
        for round in 0..5 {
            let mut pair = in_sync(lab, &[]);
            let run = Run::start(&pair.mounted(), THREADS, rng.number(), true);
            run.wait_acknowledged(200 + rng.below(2000), WORK);
            // Not on an event of the run: the cut is to hit operations in flight.
            std::thread::sleep(Duration::from_micros(rng.below(3000)));
            pair.a.power_off();
            let notes = run.after_crash();
            pair.secondary().wait_state("WAIT", "uptodate");
            let seen = read_all(&pair.replica(), THREADS);
            let verdict = check_ahead(&notes, &seen);
            verdict.must_be_clean();
            missing += check_final(&notes, &seen).lost.len();
            pair.secondary.take().expect("runs").stop();
            eprintln!(
                "round {round}: {} were to be there, and are",
                verdict.acknowledged
            );
            lab.clear();
        }
        eprintln!("{missing} registers lacked their end");
    });
}

/// Whoever takes over after an orderly end lacks nothing, flushed or not.
#[test]
fn an_end_in_order_takes_nothing() {
    scenario("ack-fsync-leaves", LIMIT, |lab| {
        for round in 0..3 {
            let mut pair = in_sync(lab, &[]);
            let run = Run::start(
                &pair.mounted(),
                THREADS,
                seed("ack-fsync-leaves") + round,
                false,
            );
            run.wait_acknowledged(500, WORK);
            let notes = run.stop();
            pair.primary.take().expect("runs").stop();
            check_final(&notes, &read_all(&pair.replica(), THREADS)).must_be_clean();
            pair.secondary.take().expect("runs").stop();
            lab.clear();
        }
    });
}

/// It lacks what was answered, so it is recorded as outdated before the end is one in order.
#[test]
fn a_secondary_that_does_not_answer_is_not_left_in_sync() {
    scenario("ack-fsync-lacks", LIMIT, |lab| {
        let mut pair = in_sync(lab, &[]);
        pair.secondary().freeze();
        let mark = pair.primary().mark();
        std::fs::write(pair.mounted().join("file"), "on its way").expect("write");
        let mut primary = pair.primary.take().expect("runs");
        primary.stop();
        // Its last lines may be read after its end.
        primary.wait_since(mark, "ALONE", PATIENCE, |said| said.is_state("ALONE"));
        pair.secondary().thaw();
        pair.primary = Some(pair.mount().args(["--ack", "fsync"]).spawn());
        pair.wait_in_sync();
        pair.finish();
    });
}
