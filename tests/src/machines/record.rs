//! What the application was told, kept outside of the machines, and what must be found of it again.
//!
//! A line `i KEY VERSION [removes]` comes before a version is written, a line `a KEY VERSION [flushed]` when that has been
//! acknowledged. Keys: `s THREAD SLOT`, `l THREAD`, `n THREAD NAME` of the current ledger, `c FILE BLOCK` of the cold files:
//! those that were there before the first start, and are changed in place, a block now and then.

use super::inside::{BLOCK, BLOCKS, COLD, THREADS, cold_block, cold_path};
use crate::ledger::{
    Flushed, Notes, Op, Register, SLOTS, Seen, check_final, check_flushed, read_all,
};
use std::collections::BTreeMap;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// What must be there of what was acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Must {
    /// Everything: a machine that had it went on.
    Acknowledged,
    /// What was flushed.
    Flushed,
}

/// A key as the words of a line.
pub fn words(register: Register) -> String {
    match register {
        Register::Slot(t, n) => format!("s {t} {n}"),
        Register::Log(t) => format!("l {t} 0"),
        Register::Name(t, n) => format!("n {t} {n}"),
    }
}

/// One ledger: a directory that the application works in from one start to its end.
#[derive(Default)]
struct Book {
    notes: Notes,
    flushed: Flushed,
    /// What it shows from now on: nobody writes in it any more, and all of it is on both disks.
    settled: Option<Vec<(Register, Seen)>>,
}

#[derive(Clone, Copy, Default)]
struct Block {
    issued: u64,
    acknowledged: u64,
    flushed: u64,
}

/// Everything.
#[derive(Default)]
pub struct Record {
    books: BTreeMap<u32, Book>,
    current: u32,
    cold: BTreeMap<(u64, u64), Block>,
    moment: u64,
    acknowledged: u64,
}

impl Record {
    /// The application begins ledger `number`.
    pub fn begin(&mut self, number: u32) {
        self.current = number;
        self.books.insert(number, Book::default());
    }

    /// Operations acknowledged so far, and how many of their last versions were flushed.
    pub fn acknowledged(&self) -> u64 {
        self.acknowledged
    }

    /// The highest version of a cold block.
    pub fn highest_stamp(&self) -> u64 {
        self.cold
            .values()
            .map(|block| block.issued)
            .max()
            .unwrap_or(0)
    }

    /// Takes a line. `None` if it is none of these.
    pub fn take(&mut self, line: &str) -> Option<()> {
        let words: Vec<&str> = line.split(' ').collect();
        let &[what, key, first, second, version, flag] = words.as_slice() else {
            return None;
        };
        let (first, second, version) = (
            first.parse().ok()?,
            second.parse().ok()?,
            version.parse().ok()?,
        );
        self.moment += 1;
        self.acknowledged += u64::from(what == "a");
        if key == "c" {
            self.take_cold(what, (first, second), version, flag);
            return Some(());
        }
        let (t, n) = (first as usize, second as usize);
        let register = match key {
            "s" => Register::Slot(t, n),
            "l" => Register::Log(t),
            "n" => Register::Name(t, n),
            _ => return None,
        };
        let book = self.books.get_mut(&self.current)?;
        if what == "i" {
            let op = Op {
                issued: self.moment,
                acknowledged: u64::MAX,
                removes: flag == "removes",
                flushed: false,
            };
            book.notes.entry(register).or_default().push(op);
            return Some(());
        }
        book.notes
            .get_mut(&register)?
            .get_mut(version as usize - 1)?
            .acknowledged = self.moment;
        if flag == "flushed" {
            book.flush(register, version);
        }
        Some(())
    }

    fn take_cold(&mut self, what: &str, at: (u64, u64), version: u64, flag: &str) {
        let block = self.cold.entry(at).or_default();
        if what == "i" {
            block.issued = version;
            return;
        }
        block.acknowledged = version;
        if flag == "flushed" {
            // The whole file was flushed, and its one writer had no other block under way.
            self.cold
                .range_mut((at.0, 0)..(at.0 + 1, 0))
                .for_each(|(_, block)| block.flushed = block.acknowledged);
        }
    }

    /// What is missing in the tree at `root`, a line each. With `current_only`, what was settled before is not looked at.
    pub fn missing(&self, root: &Path, must: Must) -> Vec<String> {
        let mut missing = self.missing_cold(root, must);
        for (number, book) in &self.books {
            let seen = read_all(&root.join(format!("ledger{number}")), THREADS);
            if let Some(settled) = &book.settled {
                let changed = settled.iter().zip(&seen).filter(|(was, is)| was != is);
                missing.extend(changed.map(|(was, is)| {
                    format!("ledger {number}: {was:?} was settled, {is:?} is there")
                }));
                continue;
            }
            let verdict = match must {
                Must::Acknowledged => check_final(&book.notes, &seen),
                Must::Flushed => check_flushed(&book.notes, &book.flushed, &seen),
            };
            missing.extend(
                verdict
                    .lost
                    .into_iter()
                    .chain(verdict.disorder)
                    .map(|line| format!("ledger {number}: {line}")),
            );
        }
        missing
    }

    fn missing_cold(&self, root: &Path, must: Must) -> Vec<String> {
        let mut missing = Vec::new();
        for (&(file, n), block) in &self.cold {
            let least = if must == Must::Acknowledged {
                block.acknowledged
            } else {
                block.flushed
            };
            let seen = read_cold(root, file, n);
            if !seen.is_some_and(|version| (least..=block.issued).contains(&version)) {
                missing.push(format!(
                    "block {n} of cold file {file} is at {seen:?}, {must:?} {least}, written {}",
                    block.issued
                ));
            }
        }
        missing
    }

    /// How many last versions were flushed: what a check for them can find missing.
    pub fn flushed(&self) -> usize {
        let open = self.books.values().filter(|book| book.settled.is_none());
        open.map(|book| book.flushed.len()).sum::<usize>()
            + self.cold.values().filter(|block| block.flushed > 0).count()
    }

    /// What the tree at `root` shows is what there is, on both disks: later it must be there again.
    pub fn settle(&mut self, root: &Path) {
        for (number, book) in &mut self.books {
            book.settled
                .get_or_insert_with(|| read_all(&root.join(format!("ledger{number}")), THREADS));
        }
        for (&(file, n), block) in &mut self.cold {
            let version = read_cold(root, file, n).unwrap_or(0);
            (block.acknowledged, block.flushed) = (version, version);
        }
    }
}

impl Book {
    /// A flush of a file of slots is one of all its slots; each thread has one operation under way at a time.
    fn flush(&mut self, register: Register, version: u64) {
        self.flushed.insert(register, version);
        let Register::Slot(t, _) = register else {
            return;
        };
        for slot in (0..SLOTS).map(|n| Register::Slot(t, n)) {
            let ops = self.notes.get(&slot).map_or(&[][..], Vec::as_slice);
            if let Some(last) = ops.iter().rposition(|op| op.acknowledged != u64::MAX) {
                self.flushed.insert(slot, last as u64 + 1);
            }
        }
    }
}

/// The version of a block of a cold file; none when it is torn.
fn read_cold(root: &Path, file: u64, n: u64) -> Option<u64> {
    let mut bytes = vec![0; BLOCK];
    std::fs::File::open(cold_path(root, file))
        .ok()?
        .read_exact_at(&mut bytes, n * BLOCK as u64)
        .ok()?;
    let version = std::str::from_utf8(&bytes)
        .ok()?
        .split(' ')
        .nth(2)?
        .parse()
        .ok()?;
    (cold_block(file, n, version) == bytes).then_some(version)
}

/// Makes the cold files below `root`, at version 0.
pub fn make_cold(root: &Path) -> std::io::Result<()> {
    std::fs::create_dir_all(root.join("cold"))?;
    (0..COLD).try_for_each(|file| {
        let content: Vec<u8> = (0..BLOCKS).flat_map(|n| cold_block(file, n, 0)).collect();
        std::fs::write(cold_path(root, file), content)
    })
}
