//! A pair of machines, and what becomes of it when power is cut.

use super::disk::{Cut, Disk};
use super::initrd::{self, KEY};
use super::inside::{DATA, SHAPE};
use super::machine::{Machine, Parts, exit_code, is_ready, last_state};
use super::record::{Must, Record, make_cold};
use super::stand::{Stand, Why};
use crate::engine::wait_for;
use crate::lab::Lab;
use crate::pair::{PORT, make_key};
use crate::rng::Rng;
use crate::storm::grow;
use crate::tree::{Ignore, differences};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// Megabytes of a disk; sectors that are not zeros are in memory.
const DISK: u64 = 256;
/// Silence after which a node is lost. Guests stand still now and then; a machine that boots again ends it earlier.
const PEER_TIMEOUT: &str = "4s";

/// Writes and flushes of a disk before its power is cut, and how long it may have less than that to do.
const MOST_WRITES: u64 = 24;
const IDLE: Duration = Duration::from_secs(3);

/// Whose power is cut, and when.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The secondary's, in sync.
    Secondary,
    /// The primary's, in sync: the other one goes on.
    Primary,
    /// Of both at once, in sync.
    Both,
    /// The secondary's, then the primary's while it is alone.
    SecondaryThenPrimary,
    /// The secondary's, and again while it is brought up to date.
    SecondaryInResync,
    /// The primary's, while it brings the secondary up to date after a cut.
    PrimaryInResync,
    /// The primary's; then of both, while the new primary brings the old one up to date.
    BothInResync,
}

/// Of ten cuts in a row each kind is there.
const TEN: [Kind; 10] = [
    Kind::Secondary,
    Kind::Secondary,
    Kind::Primary,
    Kind::Primary,
    Kind::Both,
    Kind::Both,
    Kind::SecondaryThenPrimary,
    Kind::SecondaryInResync,
    Kind::PrimaryInResync,
    Kind::BothInResync,
];

/// `count` kinds, shuffled ten at a time.
pub fn deck(count: usize, rng: &mut Rng) -> Vec<Kind> {
    let mut kinds = Vec::new();
    while kinds.len() < count {
        let mut ten = TEN;
        for n in (1..ten.len()).rev() {
            ten.swap(n, rng.below(n as u64 + 1) as usize);
        }
        kinds.extend(ten);
    }
    kinds.truncate(count);
    kinds
}

/// The pair.
pub struct Story {
    machines: [Machine; 2],
    lead: usize,
    record: Arc<Mutex<Record>>,
    rng: Rng,
    ledger: u32,
    /// This cycle has cut a resync, or is about to.
    in_resync: bool,
    /// The session that was started last has to compare everything.
    everything: bool,
    dir: PathBuf,
    began: Instant,
}

impl Story {
    /// Two machines in sync, with something old in the tree.
    pub fn begin(lab: &Arc<Lab>, seed: u64) -> Story {
        let key = make_key(&lab.dir.join("pair.key"), 1);
        let initrd = initrd::make(&lab.dir, &key);
        let record: Arc<Mutex<Record>> = Arc::default();
        let machines = [("a", 1), ("b", 2)].map(|(name, number)| {
            let of_ear = record.clone();
            let parts = Parts {
                disk: Arc::new(new_disk(&lab.dir, number == 1, seed)),
                initrd: initrd.clone(),
                number,
                network: [number, 3 - number].map(|n| lab.dir.join(format!("net{n}"))),
                ear: Arc::new(move |line| {
                    of_ear
                        .lock()
                        .expect("no panic under this lock")
                        .take(line)
                        .is_some()
                }),
            };
            Machine::new(lab.host(name), parts)
        });
        let rng = Rng::new(seed);
        let mut story = Story {
            machines,
            lead: 0,
            record,
            rng,
            ledger: 0,
            in_resync: false,
            everything: false,
            dir: lab.dir.clone(),
            began: Instant::now(),
        };
        story.boot(&[0, 1]);
        story.tell("booted");
        story.receive(1);
        story.mount(0, "");
        story.must_be_ready(0);
        story.wait_in_sync();
        // Until a checkpoint or an orderly stop the mark of the first copy, "everything", is on the disk.
        story.machines[0].tell("stop");
        story.machines[0].wait_engine("end of the engine", exit_code);
        story.mount(0, "");
        story.must_be_ready(0);
        story.wait_in_sync();
        story.tell("in sync");
        story
    }

    fn other(&self) -> usize {
        1 - self.lead
    }

    fn tell(&self, what: &str) {
        eprintln!(
            "  {:6.1} {what} [lead {}]",
            self.began.elapsed().as_secs_f32(),
            self.machines[self.lead].name
        );
    }

    fn record(&self) -> std::sync::MutexGuard<'_, Record> {
        self.record.lock().expect("no panic under this lock")
    }

    /// Some work, a cut, and a pair that is in sync again and has what it must have.
    pub fn cycle(&mut self, kind: Kind) {
        self.tell(&format!("{kind:?}"));
        (self.in_resync, self.everything) = (false, false);
        self.work();
        let before = 10 + self.rng.below(120);
        self.wait_acknowledged(before);
        if self.rng.one_in(3) {
            self.sync();
            let more = self.rng.below(40);
            self.wait_acknowledged(more);
        }
        match kind {
            Kind::Secondary => self.cut_secondary(),
            Kind::Primary => self.cut_primary(),
            Kind::Both => {
                self.cut(&[0, 1], &[0, 1]);
                self.boot(&[0, 1]);
                let lead = self.rng.below(2) as usize;
                self.recover(lead);
            }
            Kind::SecondaryThenPrimary => {
                self.cut(&[self.other()], &[self.other()]);
                self.wait_alone();
                self.wait_some();
                self.cut(&[self.lead], &[self.lead]);
                self.boot(&[0, 1]);
                self.recover(self.lead);
            }
            Kind::SecondaryInResync => {
                self.cut_secondary();
                self.in_resync();
                self.cut(&[self.other()], &[]);
                self.return_secondary();
            }
            Kind::PrimaryInResync => {
                self.cut_secondary();
                self.in_resync();
                self.cut(&[self.lead], &[self.lead]);
                self.boot(&[self.lead]);
                self.recover(self.lead);
            }
            Kind::BothInResync => {
                self.cut_primary();
                self.in_resync();
                self.cut(&[0, 1], &[self.lead]);
                self.boot(&[0, 1]);
                self.recover(self.lead);
            }
        }
        self.wait_in_sync();
        self.must_be_as_foreseen();
        let must = match kind {
            Kind::Secondary | Kind::Primary | Kind::SecondaryInResync => Must::Acknowledged,
            _ => Must::Flushed,
        };
        let missing = self.check(must);
        assert!(
            missing.is_empty(),
            "after {kind:?} {must:?} is not there:\n{}",
            missing.join("\n")
        );
    }

    /// The control: disks that acknowledge flushes and do not do them. What is missing after a cut of both.
    pub fn with_lying_disks(&mut self) -> (usize, Vec<String>) {
        self.sync();
        self.machines
            .iter()
            .for_each(|machine| machine.disk.set_lying(true));
        self.work();
        self.wait_acknowledged(120);
        self.machines.iter().for_each(Machine::lose_power);
        for machine in &mut self.machines {
            machine.settle(Cut::Nothing, &mut self.rng);
            machine.disk.set_lying(false);
        }
        let flushed = self.record().flushed();
        self.boot(&[0, 1]);
        self.recover(self.lead);
        self.wait_in_sync();
        (flushed, self.check(Must::Flushed))
    }

    /// Both engines are stopped, in any order, and the disks are compared once more.
    pub fn finish(mut self) {
        let mut order = [0, 1];
        order.rotate_left(self.rng.below(2) as usize);
        for n in order {
            self.machines[n].tell("stop");
            let code = self.machines[n].wait_engine("end of the engine", exit_code);
            assert_eq!(code, 0, "{} did not stop cleanly", self.machines[n].name);
        }
        let missing = self.judge(Must::Acknowledged);
        assert!(
            missing.is_empty(),
            "after a clean stop:\n{}",
            missing.join("\n")
        );
    }

    fn cut_secondary(&mut self) {
        let other = self.other();
        self.cut(&[other], &[other]);
        self.return_secondary();
    }

    /// The primary's power is cut, the other one goes on, and the old one returns.
    fn cut_primary(&mut self) {
        self.cut(&[self.lead], &[self.lead]);
        self.lead = self.other();
        // By hand: nobody knows which of both an orderly stop would leave behind.
        self.machines[self.lead].kill_engine();
        self.mount(self.lead, " --alone");
        self.must_be_ready(self.lead);
        self.tell("the other one leads");
        self.work();
        self.wait_some();
        self.return_secondary();
    }

    /// The machine that does not lead boots, and becomes the secondary.
    fn return_secondary(&mut self) {
        let other = self.other();
        self.boot(&[other]);
        // The machine that answers again, and knows of nothing, ends the old connection.
        self.wait_alone();
        self.wait_some();
        self.foresee();
        self.receive(other);
    }

    /// What the next session has to compare, by what is on the disks. Where one was cut in its beginning, its number may be
    /// on one of them only.
    fn foresee(&mut self) {
        let [a, b] = [0, 1].map(|n| self.on_disk(n, |_, root| Stand::read(root)));
        let why = a.everything(&b);
        let allowed = why.is_none() || why == Some(Why::Session) && self.in_resync;
        assert!(
            allowed,
            "no cut may bring this about: {why:?} of {a:?}, {b:?}"
        );
        self.everything = why.is_some();
    }

    /// Waits until the secondary is being brought up to date, or has been.
    fn in_resync(&mut self) {
        self.in_resync = true;
        let begun = |lines: &[String]| {
            last_state(lines)
                .is_some_and(|(state, _)| state == "SECOND")
                .then_some(())
        };
        self.machines[self.other()].wait_engine("begin of a resync", begun);
        let more = self.rng.below(12);
        self.wait_acknowledged(more);
    }

    /// Cuts the power of `who`. What was flushed is looked for on the disks of `holding` at once: they were in sync, or lead.
    fn cut(&mut self, who: &[usize], holding: &[usize]) {
        // At an acknowledgement everything is flushed mostly: the moment is one of a disk's, between a write and its flush.
        let (first, count) = (self.rng.pick(who), self.rng.below(MOST_WRITES));
        self.machines[first].disk.stop_after(count);
        let stopped = wait_for(IDLE, || {
            self.machines[first].disk.has_stopped().then_some(())
        });
        if stopped.is_none() {
            self.tell("the disk had nothing to do; cut all the same");
        }
        who.iter().for_each(|&n| self.machines[n].lose_power());
        for &n in who {
            let how = self.rng.pick(&[Cut::Nothing, Cut::Beginning, Cut::AnyPart]);
            let lost = self.machines[n].settle(how, &mut self.rng);
            self.tell(&format!(
                "cut {}: {how:?} of what was not flushed is kept, {lost} sectors lost; {}",
                self.machines[n].name,
                self.machines[n].disk.counts()
            ));
        }
        for &n in holding {
            let missing = self.on_disk(n, |record, root| record.missing(root, Must::Flushed));
            assert!(
                missing.is_empty(),
                "flushed, and not on the disk of {}:\n{}",
                self.machines[n].name,
                missing.join("\n")
            );
        }
    }

    fn boot(&mut self, who: &[usize]) {
        who.iter().for_each(|&n| self.machines[n].switch_on());
        who.iter()
            .for_each(|&n| drop(self.machines[n].wait_line(0, "up")));
    }

    fn receive(&mut self, n: usize) {
        let listen = self.machines[n].address.clone();
        let words = format!("receive {DATA} --listen {listen}:{PORT}");
        self.engine(n, &words);
    }

    fn mount(&mut self, n: usize, more: &str) {
        let to = self.machines[1 - n].address.clone();
        let words = format!("mount {DATA} --to {to}:{PORT}{more}");
        self.engine(n, &words);
    }

    fn engine(&mut self, n: usize, words: &str) {
        self.machines[n].start_engine(&format!(
            "{words} --key {KEY} --name pair --json --peer-timeout {PEER_TIMEOUT}"
        ));
    }

    fn must_be_ready(&self, n: usize) {
        assert_eq!(
            self.wait_started(n),
            None,
            "{} is refused: {:#?}",
            self.machines[n].name,
            self.machines[n].engine_said()
        );
    }

    /// Waits until an engine is ready; its exit code if it ended instead.
    fn wait_started(&self, n: usize) -> Option<i32> {
        self.machines[n].wait_engine("`ready`", |lines| {
            let ended = exit_code(lines).map(Some);
            ended.or_else(|| is_ready(lines).then_some(None))
        })
    }

    /// Both machines are up, and no primary: `lead` becomes it, unless it lost its power while the other one has everything.
    fn recover(&mut self, lead: usize) {
        self.lead = lead;
        self.foresee();
        let other = self.other();
        if exit_code(&self.machines[other].engine_said()).is_some()
            || !has_engine(&self.machines[other])
        {
            self.receive(other);
        }
        self.mount(lead, "");
        if let Some(code) = self.wait_started(lead) {
            let said = self.machines[lead].engine_said();
            let why = said
                .iter()
                .any(|line| line.contains("went down while both were in sync"));
            assert!(
                code == 3 && why,
                "{} does not lead: {said:#?}",
                self.machines[lead].name
            );
            self.tell("refused: the other one has everything, and leads");
            self.machines[other].kill_engine();
            self.lead = other;
            self.receive(lead);
            self.mount(other, "");
            self.must_be_ready(other);
        }
    }

    fn wait_in_sync(&self) {
        for (n, wanted) in [(self.other(), "SECOND"), (self.lead, "PRIM")] {
            let is = |lines: &[String]| {
                last_state(lines).is_some_and(|(state, data)| state == wanted && data == "uptodate")
            };
            self.machines[n].wait_engine(wanted, |lines| is(lines).then_some(()));
        }
    }

    fn wait_alone(&self) {
        let alone = |lines: &[String]| {
            last_state(lines)
                .is_some_and(|(state, _)| state == "ALONE")
                .then_some(())
        };
        self.machines[self.lead].wait_engine("ALONE", alone);
    }

    /// The last resync compared what changed, by the primary's own words and by its log; everything if, and only if, the
    /// table says so.
    fn must_be_as_foreseen(&self) {
        let said = self.machines[self.lead].engine_said();
        let scope = |line: &&String| {
            line.contains("\"reason_code\":\"resync\"") && line.contains(" is compared")
        };
        let last = said.iter().rev().find(scope);
        let changed = last.is_some_and(|line| line.contains("what changed is compared"));
        assert_eq!(changed, !self.everything, "compared: {last:?}");
        assert!(
            !said.iter().any(|line| line.contains("everything=true")),
            "everything was marked"
        );
        if self.everything {
            self.tell("everything was compared: a session was cut while its number was noted");
        }
    }

    fn work(&mut self) {
        self.ledger += 1;
        let stamp = {
            let mut record = self.record();
            record.begin(self.ledger);
            record.highest_stamp()
        };
        let line = format!("work {} {stamp} {}", self.ledger, self.rng.number());
        self.machines[self.lead].tell(&line);
    }

    fn wait_some(&mut self) {
        let more = 1 + self.rng.below(60);
        self.wait_acknowledged(more);
    }

    /// Waits for so many acknowledgements more.
    fn wait_acknowledged(&self, more: u64) {
        let wanted = self.record().acknowledged() + more;
        let done = || self.record().acknowledged() >= wanted;
        self.machines[self.lead].wait_taken(&format!("{more} acknowledgements"), done);
    }

    /// Everything is on both disks.
    fn sync(&self) {
        let lead = &self.machines[self.lead];
        let mark = lead.mark();
        lead.tell("run sync pair --json --timeout 170s");
        let ran = lead.wait_line(mark, "ran");
        assert!(
            ran.starts_with("0 ") && ran.contains("\"synced\":true"),
            "sync: {ran}"
        );
    }

    /// The application rests, everything is flushed, and the disks are looked at. What is missing of what must be there.
    fn check(&mut self, must: Must) -> Vec<String> {
        let lead = &self.machines[self.lead];
        let mark = lead.mark();
        lead.tell("rest");
        lead.wait_line(mark, "rested");
        self.sync();
        let missing = self.judge(must);
        let acknowledged = self.record().acknowledged();
        self.tell(&format!("equal; {acknowledged} acknowledged so far"));
        missing
    }

    /// Compares what is surely on both disks, and looks for what must be there.
    fn judge(&mut self, must: Must) -> Vec<String> {
        let [a, b] = [0, 1].map(|n| self.mount_copy(n));
        let ignore = Ignore {
            mtime: false,
            holes: true,
        };
        let found = differences(&self.view(0, &a), &self.view(1, &b), &ignore);
        assert!(found.is_empty(), "the disks differ:\n{}", found.join("\n"));
        let root = self.view(0, &a);
        let missing = self.record().missing(&root, must);
        self.record().settle(&root);
        [(0, a), (1, b)]
            .into_iter()
            .for_each(|(n, at)| self.unmount(n, &at));
        missing
    }

    fn on_disk<T>(&self, n: usize, look: impl FnOnce(&Record, &Path) -> T) -> T {
        let at = self.mount_copy(n);
        let seen = look(&self.record(), &self.view(n, &at));
        self.unmount(n, &at);
        seen
    }

    /// What is surely on a disk, in a file that the test's own kernel mounts.
    fn mount_copy(&self, n: usize) -> PathBuf {
        let at = self.dir.join(format!("look{n}"));
        fs::create_dir_all(&at).expect("create a mount point");
        let image = at.with_extension("img");
        self.machines[n].disk.save(&image).expect("write the image");
        self.machines[n].host.run([
            Path::new("mount"),
            Path::new("-o"),
            Path::new("loop"),
            &image,
            &at,
        ]);
        at
    }

    fn view(&self, n: usize, at: &Path) -> PathBuf {
        self.machines[n]
            .host
            .view(at)
            .join(Path::new(DATA).file_name().expect("it has a name"))
    }

    fn unmount(&self, n: usize, at: &Path) {
        self.machines[n].host.run([Path::new("umount"), at]);
        fs::remove_file(at.with_extension("img")).expect("remove the image");
    }
}

fn has_engine(machine: &Machine) -> bool {
    machine
        .engine_said()
        .iter()
        .any(|line| line.starts_with("said "))
}

/// A disk with a file system, and with the data of the first primary.
fn new_disk(dir: &Path, with_data: bool, seed: u64) -> Disk {
    let (tree, image) = (dir.join("tree"), dir.join("new.img"));
    let data = tree.join(Path::new(DATA).file_name().expect("it has a name"));
    fs::create_dir_all(&data).expect("create a directory");
    if with_data {
        make_cold(&data).expect("make cold files");
        fs::create_dir(data.join("storm")).expect("create a directory");
        grow(&data.join("storm"), SHAPE, seed);
    }
    fs::File::create(&image)
        .and_then(|file| file.set_len(DISK << 20))
        .expect("size the image");
    let mut mkfs = std::process::Command::new("mkfs.ext4");
    // Nothing that the kernel would do later by itself.
    mkfs.args([
        "-q",
        "-F",
        "-b",
        "4096",
        "-E",
        "lazy_itable_init=0,lazy_journal_init=0",
        "-d",
    ])
    .arg(&tree)
    .arg(&image);
    let output = mkfs.output().expect("run mkfs.ext4");
    assert!(
        output.status.success(),
        "mkfs.ext4: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    let disk = Disk::from_image(&image).expect("read the image");
    crate::lab::remove_tree(&tree);
    fs::remove_file(&image).expect("remove the image");
    disk
}
