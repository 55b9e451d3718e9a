//! The connection lives and what is sent does not arrive. The peer's words, and the end of the connection, used to count as
//! signs of life while a writer waited in the kernel: no write ended for minutes, in a resync for 30 s each time.

use crate::LIMIT;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::thread::JoinHandle;
use tests::engine::{Engine, PATIENCE, Said, wait_for};
use tests::files::pattern;
use tests::lab::scenario;
use tests::pair::Pair;

/// Nothing larger gets through a switch that was put in between.
const NARROW: &str = "meta length > 1200";
const WRITERS: usize = 8;
const LARGE: usize = 1 << 20;

/// Programs that always have a large write on its way.
struct Writers {
    stop: Arc<AtomicBool>,
    done: Arc<[AtomicU64; WRITERS]>,
    threads: Vec<JoinHandle<()>>,
}

impl Writers {
    fn start(root: &Path) -> Writers {
        let (stop, done) = (
            Arc::<AtomicBool>::default(),
            Arc::<[AtomicU64; WRITERS]>::default(),
        );
        let write = |number: usize| {
            let (stop, done) = (stop.clone(), done.clone());
            let file = File::create(root.join(format!("large{number}"))).expect("create");
            std::thread::spawn(move || {
                let data = pattern(LARGE);
                while !stop.load(SeqCst) {
                    let turn = done[number].load(SeqCst);
                    // In place: the disk has little to do, the connection all of it.
                    file.write_all_at(&data[..LARGE - turn as usize % 1000], 0)
                        .expect("write");
                    done[number].fetch_add(1, SeqCst);
                }
            })
        };
        let threads = (0..WRITERS).map(write).collect();
        Writers {
            stop,
            done,
            threads,
        }
    }

    /// Waits until each of them has ended two more writes: the second began after this call.
    fn must_go_on(&self) {
        let now = || self.done.each_ref().map(|count| count.load(SeqCst));
        let before = now();
        let all = || {
            now()
                .iter()
                .zip(before)
                .all(|(now, before)| *now >= before + 2)
                .then_some(())
        };
        wait_for(PATIENCE, all)
            .unwrap_or_else(|| panic!("a write does not end: {before:?}, then {:?}", now()));
    }

    fn stop(self) {
        self.stop.store(true, SeqCst);
        self.threads
            .into_iter()
            .for_each(|thread| thread.join().expect("no write failed"));
    }
}

fn must_name_the_mtu(engine: &Engine, mark: usize) {
    let fits = |said: &Said| matches!(said, Said::State { state, reason, .. } if state == "ALONE" && reason.contains("smaller MTU"));
    engine.wait_since(mark, "word of the MTU", PATIENCE, fits);
}

#[test]
fn large_packets_get_lost() {
    scenario("narrow-path", LIMIT, |lab| {
        let pair = Pair::in_sync(lab);
        let writers = Writers::start(&pair.mounted());
        writers.must_go_on();
        let mark = pair.primary().mark();
        pair.b.lose(pair.link.second.0, NARROW);
        must_name_the_mtu(pair.primary(), mark);
        writers.must_go_on();
        pair.b.undeafen(pair.link.second.0);
        pair.wait_in_sync();
        writers.must_go_on();
        writers.stop();
        pair.finish();
    });
}

/// In both directions: neither data nor the answers to questions.
#[test]
fn large_packets_of_a_resync_get_lost() {
    scenario("narrow-resync", LIMIT, |lab| {
        let mut pair = Pair::in_sync(lab);
        fs::write(pair.mounted().join("old"), pattern(48 << 20)).expect("write");
        pair.lose_secondary();
        File::options()
            .write(true)
            .open(pair.mounted().join("old"))
            .expect("open")
            .write_all_at(b"changed", 9 << 20)
            .expect("write");
        let writers = Writers::start(&pair.mounted());
        writers.must_go_on();
        for (host, end) in [(&pair.a, pair.link.first), (&pair.b, pair.link.second)] {
            host.lose(end.0, NARROW);
        }
        let mark = pair.primary().mark();
        pair.secondary = Some(pair.receive().spawn());
        must_name_the_mtu(pair.primary(), mark);
        writers.must_go_on();
        pair.a.undeafen(pair.link.first.0);
        pair.b.undeafen(pair.link.second.0);
        writers.stop();
        pair.wait_in_sync();
        pair.finish();
    });
}

/// Its machine says that the connection ends, and takes nothing more without saying so.
#[test]
fn the_secondary_hangs_up_beneath_large_writes() {
    scenario("hang-up", LIMIT, |lab| {
        let mut pair = Pair::in_sync(lab);
        let writers = Writers::start(&pair.mounted());
        writers.must_go_on();
        pair.a.lose(pair.link.first.0, "tcp flags & rst == rst");
        pair.lose_secondary();
        writers.must_go_on();
        pair.a.undeafen(pair.link.first.0);
        writers.stop();
        pair.secondary_returns();
        pair.finish();
    });
}

/// The connection is well, and the secondary's disk takes nothing any more: its engine stops reading, and whoever writes waited in
/// the kernel, for half a minute.
#[test]
fn a_disk_that_stands_still_in_a_resync() {
    scenario("still-disk-resync", LIMIT, |lab| {
        let mut pair = Pair::prepare(lab);
        fs::write(pair.a.view(&pair.dir_a).join("old"), pattern(48 << 20)).expect("write");
        pair.secondary = Some(
            pair.receive()
                .env("UNDERSTUDY_TEST_HANG", "resync-applied:30")
                .spawn(),
        );
        pair.secondary().wait_ready();
        pair.primary = Some(pair.mount().spawn());
        pair.primary().wait_ready();
        let mark = pair.primary().mark();
        let writers = Writers::start(&pair.mounted());
        let still = |said: &Said| matches!(said, Said::State { state, reason, .. } if state == "ALONE" && reason.contains("applied nothing"));
        pair.primary()
            .wait_since(mark, "word of the disk", PATIENCE, still);
        writers.must_go_on();
        writers.stop();
    });
}
