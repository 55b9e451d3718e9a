//! Requests over io_uring, where each has a thread that waits for its own answer. What they mean is tried over both transports in
//! `model.rs` and `posix_extra.rs`. On a kernel without it these try the way back to the device.

use crate::{LIMIT, WORK};
use std::fs::{self, File};
use tests::engine::{IO_URING, wait_for};
use tests::lab::scenario;
use tests::pair::Pair;

/// Of the queue of one processor.
fn entries(pair: &Pair) -> usize {
    let threads = fs::read_dir(format!("/proc/{}/task", pair.primary().pid()))
        .expect("it runs")
        .flatten();
    threads
        .filter(|thread| {
            fs::read_to_string(thread.path().join("comm")).is_ok_and(|name| name == "fuse-cpu0\n")
        })
        .count()
}

/// How many operations the primary has sent.
fn sent(pair: &Pair) -> u64 {
    let said = tests::engine::command(&pair.a)
        .args(["status", "pair", "--json"])
        .output()
        .expect("run nsenter");
    let status: serde_json::Value = serde_json::from_slice(&said.stdout).expect("JSON");
    let counters = status
        .pointer("/counters")
        .or_else(|| status.pointer("/modules/0/counters"));
    counters
        .and_then(|counters| counters["operations_sent"].as_u64())
        .expect("a counter")
}

#[test]
fn flushes_that_wait_hold_up_nobody_on_their_processor() {
    scenario("ring-flushes", LIMIT, |lab| {
        let mut pair = Pair::prepare(lab);
        pair.secondary = Some(
            pair.receive()
                .env("UNDERSTUDY_TEST_FSYNC_DELAY", "1h:1")
                .spawn(),
        );
        pair.secondary().wait_ready();
        pair.primary = Some(pair.mount().args(IO_URING).spawn());
        pair.primary().wait_ready();
        pair.wait_in_sync();
        let offered = fs::exists("/sys/module/fuse/parameters/enable_uring").expect("look");
        if !offered {
            return assert!(
                pair.primary()
                    .stderr()
                    .contains("requests come over /dev/fuse"),
                "{}",
                pair.primary().stderr()
            );
        }
        let mut one = rustix::thread::CpuSet::new();
        one.set(rustix::thread::sched_getcpu());
        rustix::thread::sched_setaffinity(None, &one).expect("stay on one processor");
        let files: Vec<File> = (0..48)
            .map(|number| File::create(pair.mounted().join(number.to_string())).expect("create"))
            .collect();
        let flush = |file: &File| file.sync_all().expect("fsync");
        std::thread::scope(|threads| {
            let (before, half) = (sent(&pair), entries(&pair) / 2);
            assert!(half >= 2, "requests do not come over io_uring");
            let waiting: Vec<_> = files[..half]
                .iter()
                .map(|file| threads.spawn(|| flush(file)))
                .collect();
            assert!(
                wait_for(WORK, || (sent(&pair) >= before + half as u64).then_some(())).is_some(),
                "flushes wait for each other"
            );
            fs::write(pair.mounted().join("beside"), "answered").expect("write");
            assert!(
                waiting.iter().all(|flush| !flush.is_finished()),
                "it has waited for them"
            );
            // More than a queue has entries: the others wait in the kernel, and all are answered in the end.
            files[half..]
                .iter()
                .for_each(|file| drop(threads.spawn(|| flush(file))));
            assert!(
                wait_for(WORK, || (sent(&pair) >= before + 2 * half as u64)
                    .then_some(()))
                .is_some(),
                "entries stay unused"
            );
            pair.lose_secondary();
        });
        drop(files);
        pair.secondary_returns();
        pair.finish();
    });
}
