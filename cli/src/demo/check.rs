//! Compares a replica with what was acknowledged, reading bytes by itself: nothing here is used by the
//! application that wrote them. The formats are described in `ledger.rs`.
//!
//! An operation that was in flight when its host died may be there, whole or torn, or not; a later
//! acknowledged operation may have overwritten an earlier one at the same place. Anything else is a loss.
//!
//! Compares every file of a tree with the digest of what was written.

use super::on_all_cores;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader};
use std::os::unix::fs::FileExt;
use std::path::Path;

/// Problems that are shown in words; all are counted.
const SHOWN: usize = 5;

/// What the comparison found.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Findings {
    pub acknowledged: u64,
    /// There byte for byte, or overwritten by a later acknowledged operation that is.
    pub found: u64,
    /// How many of `found` are there byte for byte.
    pub present: u64,
    pub lost: u64,
    /// What became of the operations that nobody was told the end of.
    pub in_flight: Vec<String>,
    pub files: u64,
    pub files_equal: u64,
    pub files_unknown: u64,
    /// The first few problems in words.
    pub problems: Vec<String>,
}

impl Findings {
    pub fn good(&self) -> bool {
        self.lost == 0
            && self.found == self.acknowledged
            && self.problems.is_empty()
            && self.tree_equal()
    }

    pub fn tree_equal(&self) -> bool {
        self.files_equal == self.files && self.files_unknown == 0
    }

    pub(super) fn problem(&mut self, words: impl FnOnce() -> String) {
        if self.problems.len() < SHOWN {
            self.problems.push(words());
        }
    }
}

#[derive(Clone, Debug)]
struct Operation {
    n: u64,
    kind: String,
    place: u64,
    length: usize,
    digest: [u8; 16],
}

/// What one worker said.
#[derive(Default)]
struct Worker {
    /// Acknowledged operations by file and place, in order.
    places: BTreeMap<(String, u64), Vec<Operation>>,
    pending: Option<Operation>,
}

/// Compares the ledger files beneath `dir`.
pub fn ledger(dir: &Path, acknowledged: &Path, findings: &mut Findings) -> io::Result<()> {
    for (id, worker) in &said(BufReader::new(File::open(acknowledged)?))? {
        for ((file, place), operations) in &worker.places {
            compare(
                &dir.join(file),
                *place,
                operations,
                worker.pending.as_ref(),
                findings,
            );
        }
        if let Some(pending) = &worker.pending {
            let fate = fate(&dir.join(file_of(*id, pending)), pending);
            findings.in_flight.push(format!(
                "worker {id}, operation {} ({}): {fate}",
                pending.n, pending.kind
            ));
        }
    }
    Ok(())
}

/// Compares the rows of a database's table, `(worker, n)`, with what its clients recorded.
pub fn rows(record: &str, there: &BTreeSet<(u32, u64)>, findings: &mut Findings) -> io::Result<()> {
    for (id, worker) in &said(record.as_bytes())? {
        for done in worker.places.values().flatten() {
            findings.acknowledged += 1;
            if there.contains(&(*id, done.n)) {
                findings.found += 1;
                findings.present += 1;
            } else {
                findings.lost += 1;
                findings.problem(|| {
                    format!(
                        "transaction {} of worker {id} was acknowledged and is not in the table",
                        done.n
                    )
                });
            }
        }
        if let Some(pending) = &worker.pending {
            let fate = if there.contains(&(*id, pending.n)) {
                "is there"
            } else {
                "is not there"
            };
            findings
                .in_flight
                .push(format!("worker {id}, transaction {}: {fate}", pending.n));
        }
    }
    Ok(())
}

/// What each worker said, in order; anything that makes no sense is an error of the record itself.
fn said(lines: impl BufRead) -> io::Result<BTreeMap<u32, Worker>> {
    let mut workers: BTreeMap<u32, Worker> = BTreeMap::new();
    for line in lines.lines() {
        let line = line?;
        let wrong = || {
            io::Error::new(
                io::ErrorKind::InvalidData,
                format!("the record of acknowledgements holds `{line}`"),
            )
        };
        let words: Vec<&str> = line.split(' ').collect();
        let id: u32 = words
            .get(1)
            .and_then(|word| word.parse().ok())
            .ok_or_else(wrong)?;
        let worker = workers.entry(id).or_default();
        match words[..] {
            ["S", _, n, kind, place, length, digest] if worker.pending.is_none() => {
                worker.pending = Some(parse(n, kind, place, length, digest).ok_or_else(wrong)?);
            }
            ["A", _, n, _] => {
                let done = worker
                    .pending
                    .take()
                    .filter(|done| n.parse() == Ok(done.n))
                    .ok_or_else(wrong)?;
                worker
                    .places
                    .entry((file_of(id, &done), done.place))
                    .or_default()
                    .push(done);
            }
            // Who serves it, and that its connection is over: of no meaning here.
            ["H", ..] | ["X", _] => {}
            _ => return Err(wrong()),
        }
    }
    Ok(workers)
}

fn parse(n: &str, kind: &str, place: &str, length: &str, digest: &str) -> Option<Operation> {
    let mut bytes = [0; 16];
    if digest.len() != 32 || !digest.is_ascii() {
        return None;
    }
    for (i, byte) in bytes.iter_mut().enumerate() {
        *byte = u8::from_str_radix(&digest[2 * i..2 * i + 2], 16).ok()?;
    }
    let (n, place, length) = (n.parse().ok()?, place.parse().ok()?, length.parse().ok()?);
    Some(Operation {
        n,
        kind: kind.into(),
        place,
        length,
        digest: bytes,
    })
}

/// Publications are files of their own: their place is in the name.
fn file_of(worker: u32, operation: &Operation) -> String {
    match operation.kind.as_str() {
        "publish" => format!("doc-{worker}-{}", operation.place),
        "append" => format!("log-{worker}"),
        _ => format!("slots-{worker}"),
    }
}

/// `operations`: all acknowledged ones of one place, the last of which must be there.
fn compare(
    path: &Path,
    place: u64,
    operations: &[Operation],
    pending: Option<&Operation>,
    findings: &mut Findings,
) {
    let Some(last) = operations.last() else {
        return;
    };
    findings.acknowledged += operations.len() as u64;
    if holds(path, last) {
        findings.found += operations.len() as u64;
        findings.present += 1;
        return;
    }
    let over = pending.filter(|p| p.place == place && same_file(p, last));
    if over.is_some_and(|p| p.kind != "publish" || holds(path, p)) {
        // Overwritten by what was in flight: whole or torn in place, whole by rename.
        findings.found += operations.len() as u64;
        return;
    }
    // An older one in its place: that one and those before it are accounted for.
    let older = operations
        .iter()
        .rposition(|operation| holds(path, operation))
        .map_or(0, |at| at + 1);
    findings.found += older as u64;
    findings.lost += (operations.len() - older) as u64;
    findings.problem(|| {
        format!(
            "operation {} ({}) was acknowledged and is not in {} at {place}",
            last.n,
            last.kind,
            path.display()
        )
    });
}

fn same_file(a: &Operation, b: &Operation) -> bool {
    let in_place = |operation: &Operation| matches!(operation.kind.as_str(), "slot" | "durable");
    a.kind == b.kind || (in_place(a) && in_place(b))
}

/// Whether exactly this operation's record is there.
fn holds(path: &Path, operation: &Operation) -> bool {
    let Some(bytes) = read(path, operation) else {
        return false;
    };
    let Some((content, digest)) = bytes.split_last_chunk::<16>() else {
        return false;
    };
    let number = content
        .get(16..24)
        .and_then(|bytes| bytes.try_into().ok())
        .map(u64::from_le_bytes);
    let length = content
        .get(24..28)
        .and_then(|bytes| bytes.try_into().ok())
        .map(u32::from_le_bytes);
    content.starts_with(b"USLEDGR1")
        && number == Some(operation.n)
        && length == u32::try_from(operation.length).ok()
        && *digest == operation.digest
        && blake3::hash(content).as_bytes()[..16] == *digest
}

fn read(path: &Path, operation: &Operation) -> Option<Vec<u8>> {
    if operation.kind == "publish" {
        return fs::read(path)
            .ok()
            .filter(|bytes| bytes.len() == operation.length);
    }
    let mut bytes = vec![0; operation.length];
    File::open(path)
        .ok()?
        .read_exact_at(&mut bytes, operation.place)
        .ok()?;
    Some(bytes)
}

fn fate(path: &Path, pending: &Operation) -> &'static str {
    match pending.kind.as_str() {
        _ if holds(path, pending) => "is there, whole",
        "append" if fs::metadata(path).is_ok_and(|file| file.len() > pending.place) => {
            "is there in part"
        }
        _ => "is not there, or only in part",
    }
}

/// `manifest`: a line `DIGEST PATH` for each file; nothing else may be beneath `root`.
pub fn compare_tree(root: &Path, manifest: &Path, findings: &mut Findings) -> io::Result<()> {
    let manifest = fs::read_to_string(manifest)?;
    let wanted: Vec<(&str, &str)> = manifest
        .lines()
        .filter_map(|line| line.split_once(' '))
        .collect();
    findings.files = wanted.len() as u64;
    let compared = on_all_cores(wanted.len(), |at| {
        let (digest, path) = wanted[at];
        let equal = fs::read(root.join(path))
            .is_ok_and(|content| blake3::hash(&content).to_hex().as_str() == digest);
        Ok((!equal).then_some(path))
    });
    let differing: Vec<&str> = compared?.into_iter().flatten().collect();
    findings.files_equal = findings.files - differing.len() as u64;
    for path in differing {
        findings.problem(|| format!("{path} differs from what was written"));
    }
    let known: HashSet<&Path> = wanted.iter().map(|(_, path)| Path::new(*path)).collect();
    unknown(root, root, &known, findings)
}

fn unknown(
    root: &Path,
    dir: &Path,
    known: &HashSet<&Path>,
    findings: &mut Findings,
) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let path = entry.path();
        if entry.file_type()?.is_dir() {
            unknown(root, &path, known, findings)?;
        } else if !path
            .strip_prefix(root)
            .is_ok_and(|path| known.contains(path))
        {
            findings.files_unknown += 1;
            findings.problem(|| format!("{} was never written", path.display()));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::Findings;
    use crate::demo::{check, ledger, tree};
    use std::fs::{self, OpenOptions};
    use std::os::unix::fs::FileExt;
    use std::path::PathBuf;

    struct Ran {
        tmp: tempfile::TempDir,
    }

    impl Ran {
        /// Two workers, `each` operations each.
        fn new(each: u64) -> Ran {
            let ran = Ran {
                tmp: tempfile::tempdir().expect("a directory"),
            };
            let record = fs::File::create(ran.path("record")).expect("made");
            ledger::run(
                &ran.path("ledger"),
                2,
                ledger::Until::Operations(each),
                record,
            )
            .expect("it runs");
            ran
        }

        fn path(&self, name: &str) -> PathBuf {
            self.tmp.path().join(name)
        }

        fn check(&self) -> Findings {
            let mut findings = Findings::default();
            check::ledger(&self.path("ledger"), &self.path("record"), &mut findings)
                .expect("readable");
            findings
        }

        /// The record without its last `A` line of worker 0: that operation becomes one in flight.
        fn forget_last_acknowledgement(&self) {
            let record = fs::read_to_string(self.path("record")).expect("a record");
            let mut lines: Vec<&str> = record.lines().collect();
            let last = lines
                .iter()
                .rposition(|line| line.starts_with("A 0 "))
                .expect("an acknowledgement");
            lines.remove(last);
            fs::write(self.path("record"), lines.join("\n") + "\n").expect("written");
        }

        fn overwrite(&self, file: &str, place: u64, bytes: &[u8]) {
            let file = OpenOptions::new()
                .write(true)
                .open(self.path("ledger").join(file))
                .expect("there");
            file.write_all_at(bytes, place).expect("written");
        }
    }

    #[test]
    fn nothing_lost() {
        let findings = Ran::new(2000).check();
        assert_eq!(
            (findings.acknowledged, findings.found, findings.lost),
            (4000, 4000, 0)
        );
        assert!(findings.good() && findings.present > 1000, "{findings:?}");
        assert!(findings.in_flight.is_empty());
    }

    #[test]
    fn control_a_lost_append_is_found() {
        let ran = Ran::new(500);
        let log = ran.path("ledger/log-1");
        let length = fs::metadata(&log).expect("there").len();
        OpenOptions::new()
            .write(true)
            .open(log)
            .expect("there")
            .set_len(length - 1)
            .expect("cut");
        let findings = ran.check();
        assert_eq!(
            (findings.lost, findings.found + 1),
            (1, findings.acknowledged)
        );
        assert!(
            !findings.good() && findings.problems.len() == 1,
            "{findings:?}"
        );
    }

    #[test]
    fn control_an_altered_append_in_the_middle_is_found() {
        let ran = Ran::new(500);
        ran.overwrite("log-0", 40, b"x");
        assert_eq!(ran.check().lost, 1);
    }

    #[test]
    fn control_a_slot_with_an_older_record_is_found() {
        let ran = Ran::new(20);
        let slots = fs::read(ran.path("ledger/slots-0")).expect("there");
        // Its place right, but another operation's record: what was acknowledged there is not.
        ran.overwrite("slots-0", 0, &slots[61 * 4096..][..4096]);
        let findings = ran.check();
        assert_eq!(findings.lost, 1, "{findings:?}");
    }

    #[test]
    fn control_a_lost_publication_is_found() {
        let ran = Ran::new(20);
        fs::remove_file(ran.path("ledger/doc-1-0")).expect("there");
        assert_eq!(ran.check().lost, 1);
    }

    #[test]
    fn control_an_acknowledgement_that_never_happened_is_found() {
        let ran = Ran::new(20);
        let mut record = fs::read_to_string(ran.path("record")).expect("a record");
        record += "S 0 20 append 99999 200 00000000000000000000000000000000\nA 0 20 1000\n";
        fs::write(ran.path("record"), record).expect("written");
        let findings = ran.check();
        assert_eq!((findings.acknowledged, findings.lost), (41, 1));
    }

    #[test]
    fn what_was_in_flight_may_be_whole_torn_or_absent() {
        // Operation 6 of each worker is the first append.
        let ran = Ran::new(7);
        ran.forget_last_acknowledgement();
        let findings = ran.check();
        assert!(
            findings.good() && findings.acknowledged == 13,
            "{findings:?}"
        );
        assert!(
            findings.in_flight[0].ends_with("is there, whole"),
            "{findings:?}"
        );
        let log = OpenOptions::new()
            .write(true)
            .open(ran.path("ledger/log-0"))
            .expect("there");
        log.set_len(10).expect("cut");
        let findings = ran.check();
        assert!(
            findings.good() && findings.in_flight[0].ends_with("in part"),
            "{findings:?}"
        );
    }

    #[test]
    fn a_torn_publication_is_a_loss_even_in_flight() {
        // Operation 169 publishes document 0 for the second time.
        let ran = Ran::new(170);
        ran.forget_last_acknowledgement();
        assert!(ran.check().good());
        ran.overwrite("doc-0-0", 100, b"torn");
        let findings = ran.check();
        assert_eq!(findings.lost, 1, "{findings:?}");
    }

    #[test]
    fn a_record_that_makes_no_sense_is_refused() {
        let ran = Ran::new(3);
        fs::write(ran.path("record"), "A 0 5 1\n").expect("written");
        assert!(
            check::ledger(
                &ran.path("ledger"),
                &ran.path("record"),
                &mut Findings::default()
            )
            .is_err()
        );
    }

    #[test]
    fn the_tree_is_compared_whole() {
        let tmp = tempfile::tempdir().expect("a directory");
        let (root, manifest) = (tmp.path().join("tree"), tmp.path().join("manifest"));
        tree::build(&root, 1234, &manifest).expect("built");
        let compare = || {
            let mut findings = Findings::default();
            check::compare_tree(&root, &manifest, &mut findings).expect("readable");
            findings
        };
        assert!(compare().good());
        fs::write(root.join("000/03/file-0000300"), "other").expect("written");
        fs::write(root.join("000/extra"), "more").expect("written");
        let findings = compare();
        assert_eq!(
            (findings.files, findings.files_equal, findings.files_unknown),
            (1234, 1233, 1)
        );
        assert!(
            !findings.good() && findings.problems.len() == 2,
            "{findings:?}"
        );
    }

    #[test]
    fn control_a_lost_transaction_is_found() {
        let digest = "0".repeat(32);
        let record = format!(
            "H 0 node1\nS 0 0 transaction 0 0 {digest}\nA 0 0 5\nS 0 1 transaction 0 0 {digest}\nA 0 1 5\nS 0 2 transaction 0 0 {digest}\nX 0\n"
        );
        let compare = |there: &[(u32, u64)]| {
            let mut findings = Findings::default();
            check::rows(&record, &there.iter().copied().collect(), &mut findings)
                .expect("a record");
            findings
        };
        let all = compare(&[(0, 0), (0, 1), (0, 2)]);
        assert!(
            all.good() && all.acknowledged == 2 && all.in_flight[0].ends_with("is there"),
            "{all:?}"
        );
        let lost = compare(&[(0, 1), (1, 0)]);
        assert_eq!((lost.acknowledged, lost.found, lost.lost), (2, 1, 1));
        assert!(!lost.good());
    }
}
