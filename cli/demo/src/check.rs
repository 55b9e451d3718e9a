//! Compares a replica with the acknowledged operations. It parses the files independently and
//! shares no code with the application that wrote them. The formats are described in `ledger.rs`.
//!
//! An operation that was in flight when its host died may be complete, torn or absent, and a later
//! acknowledged operation may have overwritten an earlier one at the same position. Any other
//! difference is a loss.
//!
//! This module also compares every file of a tree with the digest of its original content.

use super::map_on_all_cores;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader};
use std::os::unix::fs::FileExt;
use std::path::Path;

/// The maximum number of problems that are described. All are counted.
const MAX_PROBLEMS: usize = 5;

/// The result of a comparison.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Findings {
    pub acknowledged: u64,
    /// The number of acknowledged operations that are present byte for byte, or were overwritten by
    /// a later one that is.
    pub found: u64,
    /// The number of `found` operations that are present byte for byte.
    pub present: u64,
    pub lost: u64,
    /// The outcome of each operation that was started but never acknowledged to the client.
    pub in_flight: Vec<String>,
    pub files: u64,
    pub files_equal: u64,
    pub files_unknown: u64,
    /// Descriptions of the first few problems.
    pub problems: Vec<String>,
}

impl Findings {
    pub fn all_checks_passed(&self) -> bool {
        self.lost == 0
            && self.found == self.acknowledged
            && self.problems.is_empty()
            && self.tree_matches_manifest()
    }

    pub fn tree_matches_manifest(&self) -> bool {
        self.files_equal == self.files && self.files_unknown == 0
    }

    pub(super) fn add_problem(&mut self, describe: impl FnOnce() -> String) {
        if self.problems.len() < MAX_PROBLEMS {
            self.problems.push(describe());
        }
    }
}

#[derive(Clone, Debug)]
struct Operation {
    n: u64,
    kind: String,
    position: u64,
    length: usize,
    digest: [u8; 16],
}

/// The operations that one worker recorded.
#[derive(Default)]
struct Worker {
    /// The acknowledged operations by file and position, in order.
    by_position: BTreeMap<(String, u64), Vec<Operation>>,
    pending: Option<Operation>,
}

/// Compares the ledger files in `dir` with the record of acknowledgements.
pub fn check_files_contain_acked_writes(
    dir: &Path,
    acknowledged: &Path,
    findings: &mut Findings,
) -> io::Result<()> {
    for (id, worker) in &parse_acknowledgement_record(BufReader::new(File::open(acknowledged)?))? {
        for ((file, position), operations) in &worker.by_position {
            check_last_acked_write_at_offset_is_present(
                &dir.join(file),
                *position,
                operations,
                worker.pending.as_ref(),
                findings,
            );
        }
        if let Some(pending) = &worker.pending {
            let outcome = describe_outcome_of_unacked_operation(
                &dir.join(file_name_written_by_operation(*id, pending)),
                pending,
            );
            findings.in_flight.push(format!(
                "worker {id}, operation {} ({}): {outcome}",
                pending.n, pending.kind
            ));
        }
    }
    Ok(())
}

/// Compares the rows of a database table, as `(worker, n)`, with the clients' record.
pub fn check_table_rows_against_acks(
    record: &str,
    table_rows: &BTreeSet<(u32, u64)>,
    findings: &mut Findings,
) -> io::Result<()> {
    for (id, worker) in &parse_acknowledgement_record(record.as_bytes())? {
        for done in worker.by_position.values().flatten() {
            findings.acknowledged += 1;
            if table_rows.contains(&(*id, done.n)) {
                findings.found += 1;
                findings.present += 1;
            } else {
                findings.lost += 1;
                findings.add_problem(|| {
                    format!(
                        "transaction {} of worker {id} was acknowledged but is missing from the \
                         table",
                        done.n
                    )
                });
            }
        }
        if let Some(pending) = &worker.pending {
            let outcome = if table_rows.contains(&(*id, pending.n)) {
                "is present"
            } else {
                "is absent"
            };
            findings
                .in_flight
                .push(format!("worker {id}, transaction {}: {outcome}", pending.n));
        }
    }
    Ok(())
}

/// Parses the clients' log of started and acknowledged operations, and groups them by worker. An
/// invalid line is returned as an error, because it means that the log is damaged, not the replica.
fn parse_acknowledgement_record(lines: impl BufRead) -> io::Result<BTreeMap<u32, Worker>> {
    let mut workers: BTreeMap<u32, Worker> = BTreeMap::new();
    for line in lines.lines() {
        let line = line?;
        let invalid = || {
            io::Error::new(
                io::ErrorKind::InvalidData,
                format!("invalid line in the log of acknowledged writes: `{line}`"),
            )
        };
        let fields: Vec<&str> = line.split(' ').collect();
        let id: u32 = fields
            .get(1)
            .and_then(|word| word.parse().ok())
            .ok_or_else(invalid)?;
        let worker = workers.entry(id).or_default();
        match fields[..] {
            ["S", _, n, kind, position, length, digest] if worker.pending.is_none() => {
                worker.pending =
                    Some(parse_operation(n, kind, position, length, digest).ok_or_else(invalid)?);
            }
            ["A", _, n, _] => {
                let done = worker
                    .pending
                    .take()
                    .filter(|done| n.parse() == Ok(done.n))
                    .ok_or_else(invalid)?;
                worker
                    .by_position
                    .entry((file_name_written_by_operation(id, &done), done.position))
                    .or_default()
                    .push(done);
            }
            // Skip the lines that name the serving host (`H`) or mark a closed connection (`X`).
            ["H", ..] | ["X", _] => {}
            _ => return Err(invalid()),
        }
    }
    Ok(workers)
}

fn parse_operation(
    n: &str,
    kind: &str,
    position: &str,
    length: &str,
    digest: &str,
) -> Option<Operation> {
    let mut bytes = [0; 16];
    if digest.len() != 32 || !digest.is_ascii() {
        return None;
    }
    for (i, byte) in bytes.iter_mut().enumerate() {
        *byte = u8::from_str_radix(&digest[2 * i..2 * i + 2], 16).ok()?;
    }
    let (n, position, length) = (
        n.parse().ok()?,
        position.parse().ok()?,
        length.parse().ok()?,
    );
    Some(Operation {
        n,
        kind: kind.into(),
        position,
        length,
        digest: bytes,
    })
}

/// Returns the name of the file that an operation writes. Each `publish` operation writes a
/// separate document, whose number is part of the name.
fn file_name_written_by_operation(worker: u32, operation: &Operation) -> String {
    match operation.kind.as_str() {
        "publish" => format!("doc-{worker}-{}", operation.position),
        "append" => format!("log-{worker}"),
        _ => format!("slots-{worker}"),
    }
}

/// Checks one position in a ledger file. `operations` are all acknowledged operations that wrote to
/// that position, and the data of the last one must be present.
fn check_last_acked_write_at_offset_is_present(
    path: &Path,
    position: u64,
    operations: &[Operation],
    pending: Option<&Operation>,
    findings: &mut Findings,
) {
    let Some(last) = operations.last() else {
        return;
    };
    findings.acknowledged += operations.len() as u64;
    if is_written_data_present(path, last) {
        findings.found += operations.len() as u64;
        findings.present += 1;
        return;
    }
    let overwriter = pending.filter(|p| p.position == position && writes_same_file(p, last));
    if overwriter.is_some_and(|p| p.kind != "publish" || is_written_data_present(path, p)) {
        // The in-flight operation overwrote the last acknowledged record. An in-place write may be
        // torn, but a rename must be complete.
        findings.found += operations.len() as u64;
        return;
    }
    // The last operation is missing. If the position holds the data of an older operation, count
    // that one and all before it as found, and only the later ones as lost.
    let older = operations
        .iter()
        .rposition(|operation| is_written_data_present(path, operation))
        .map_or(0, |at| at + 1);
    findings.found += older as u64;
    findings.lost += (operations.len() - older) as u64;
    findings.add_problem(|| {
        format!(
            "operation {} ({}) was acknowledged but is missing from {} at {position}",
            last.n,
            last.kind,
            path.display()
        )
    });
}

fn writes_same_file(a: &Operation, b: &Operation) -> bool {
    let in_place = |operation: &Operation| matches!(operation.kind.as_str(), "slot" | "durable");
    a.kind == b.kind || (in_place(a) && in_place(b))
}

/// Returns true if the file contains exactly the data that this operation wrote.
fn is_written_data_present(path: &Path, operation: &Operation) -> bool {
    let Some(bytes) = read_record(path, operation) else {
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

fn read_record(path: &Path, operation: &Operation) -> Option<Vec<u8>> {
    if operation.kind == "publish" {
        return fs::read(path)
            .ok()
            .filter(|bytes| bytes.len() == operation.length);
    }
    let mut bytes = vec![0; operation.length];
    File::open(path)
        .ok()?
        .read_exact_at(&mut bytes, operation.position)
        .ok()?;
    Some(bytes)
}

fn describe_outcome_of_unacked_operation(path: &Path, pending: &Operation) -> &'static str {
    match pending.kind.as_str() {
        _ if is_written_data_present(path, pending) => "is present and complete",
        "append" if fs::metadata(path).is_ok_and(|file| file.len() > pending.position) => {
            "is partly present"
        }
        _ => "is absent or incomplete",
    }
}

/// Compares the tree under `root` with `manifest`, which has one `DIGEST PATH` line per file. The
/// tree must contain no other files.
pub fn compare_tree_with_manifest(
    root: &Path,
    manifest: &Path,
    findings: &mut Findings,
) -> io::Result<()> {
    let manifest = fs::read_to_string(manifest)?;
    let wanted: Vec<(&str, &str)> = manifest
        .lines()
        .filter_map(|line| line.split_once(' '))
        .collect();
    findings.files = wanted.len() as u64;
    let compared = map_on_all_cores(wanted.len(), |at| {
        let (digest, path) = wanted[at];
        let equal = fs::read(root.join(path))
            .is_ok_and(|content| blake3::hash(&content).to_hex().as_str() == digest);
        Ok((!equal).then_some(path))
    });
    let differing: Vec<&str> = compared?.into_iter().flatten().collect();
    findings.files_equal = findings.files - differing.len() as u64;
    for path in differing {
        findings.add_problem(|| format!("{path} differs from what was written"));
    }
    let known: HashSet<&Path> = wanted.iter().map(|(_, path)| Path::new(*path)).collect();
    find_unexpected_files(root, root, &known, findings)
}

fn find_unexpected_files(
    root: &Path,
    dir: &Path,
    known: &HashSet<&Path>,
    findings: &mut Findings,
) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let path = entry.path();
        if entry.file_type()?.is_dir() {
            find_unexpected_files(root, &path, known, findings)?;
        } else if !path
            .strip_prefix(root)
            .is_ok_and(|path| known.contains(path))
        {
            findings.files_unknown += 1;
            findings
                .add_problem(|| format!("{} exists, but the demo never wrote it", path.display()));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::Findings;
    use crate::{check, ledger, tree};
    use std::fs::{self, OpenOptions};
    use std::os::unix::fs::FileExt;
    use std::path::PathBuf;

    struct LedgerRun {
        tmp: tempfile::TempDir,
    }

    impl LedgerRun {
        /// Runs two workers with `each` operations each.
        fn new(each: u64) -> LedgerRun {
            let fixture = LedgerRun {
                tmp: tempfile::tempdir().expect("a directory"),
            };
            let record = fs::File::create(fixture.path("record")).expect("made");
            ledger::run_write_workers(
                &fixture.path("ledger"),
                2,
                ledger::StopCondition::Operations(each),
                record,
            )
            .expect("it runs");
            fixture
        }

        fn path(&self, name: &str) -> PathBuf {
            self.tmp.path().join(name)
        }

        fn check_for_lost_writes(&self) -> Findings {
            let mut findings = Findings::default();
            check::check_files_contain_acked_writes(
                &self.path("ledger"),
                &self.path("record"),
                &mut findings,
            )
            .expect("readable");
            findings
        }

        /// Removes worker 0's last acknowledgement (`A` line) from the record, so that the
        /// operation appears to be still in flight.
        fn remove_last_ack_from_client_log(&self) {
            let record = fs::read_to_string(self.path("record")).expect("a record");
            let mut lines: Vec<&str> = record.lines().collect();
            let last = lines
                .iter()
                .rposition(|line| line.starts_with("A 0 "))
                .expect("an acknowledgement");
            lines.remove(last);
            fs::write(self.path("record"), lines.join("\n") + "\n").expect("written");
        }

        fn overwrite_file_bytes(&self, file: &str, position: u64, bytes: &[u8]) {
            let file = OpenOptions::new()
                .write(true)
                .open(self.path("ledger").join(file))
                .expect("there");
            file.write_all_at(bytes, position).expect("written");
        }
    }

    #[test]
    fn checker_reports_no_loss_for_intact_files() {
        let findings = LedgerRun::new(2000).check_for_lost_writes();
        assert_eq!(
            (findings.acknowledged, findings.found, findings.lost),
            (4000, 4000, 0)
        );
        assert!(
            findings.all_checks_passed() && findings.present > 1000,
            "{findings:?}"
        );
        assert!(findings.in_flight.is_empty());
    }

    #[test]
    fn checker_detects_lost_append() {
        let fixture = LedgerRun::new(500);
        let log = fixture.path("ledger/log-1");
        let length = fs::metadata(&log).expect("there").len();
        OpenOptions::new()
            .write(true)
            .open(log)
            .expect("there")
            .set_len(length - 1)
            .expect("cut");
        let findings = fixture.check_for_lost_writes();
        assert_eq!(
            (findings.lost, findings.found + 1),
            (1, findings.acknowledged)
        );
        assert!(
            !findings.all_checks_passed() && findings.problems.len() == 1,
            "{findings:?}"
        );
    }

    #[test]
    fn checker_detects_altered_append_in_middle_of_log() {
        let fixture = LedgerRun::new(500);
        fixture.overwrite_file_bytes("log-0", 40, b"x");
        assert_eq!(fixture.check_for_lost_writes().lost, 1);
    }

    #[test]
    fn checker_detects_block_holding_another_writes_data() {
        let fixture = LedgerRun::new(20);
        let slots = fs::read(fixture.path("ledger/slots-0")).expect("there");
        // Put another operation's valid record in this slot, so the acknowledged one is missing.
        fixture.overwrite_file_bytes("slots-0", 0, &slots[61 * 4096..][..4096]);
        let findings = fixture.check_for_lost_writes();
        assert_eq!(findings.lost, 1, "{findings:?}");
    }

    #[test]
    fn checker_detects_missing_renamed_file() {
        let fixture = LedgerRun::new(20);
        fs::remove_file(fixture.path("ledger/doc-1-0")).expect("there");
        assert_eq!(fixture.check_for_lost_writes().lost, 1);
    }

    #[test]
    fn checker_detects_acknowledged_write_that_never_happened() {
        let fixture = LedgerRun::new(20);
        let mut record = fs::read_to_string(fixture.path("record")).expect("a record");
        record += "S 0 20 append 99999 200 00000000000000000000000000000000\nA 0 20 1000\n";
        fs::write(fixture.path("record"), record).expect("written");
        let findings = fixture.check_for_lost_writes();
        assert_eq!((findings.acknowledged, findings.lost), (41, 1));
    }

    #[test]
    fn in_flight_operation_may_be_complete_or_torn() {
        // Run seven operations, so that each worker's last one (number 6) is its first append.
        let fixture = LedgerRun::new(7);
        fixture.remove_last_ack_from_client_log();
        let findings = fixture.check_for_lost_writes();
        assert!(
            findings.all_checks_passed() && findings.acknowledged == 13,
            "{findings:?}"
        );
        assert!(
            findings.in_flight[0].ends_with("is present and complete"),
            "{findings:?}"
        );
        let log = OpenOptions::new()
            .write(true)
            .open(fixture.path("ledger/log-0"))
            .expect("there");
        log.set_len(10).expect("cut");
        let findings = fixture.check_for_lost_writes();
        assert!(
            findings.all_checks_passed() && findings.in_flight[0].ends_with("is partly present"),
            "{findings:?}"
        );
    }

    #[test]
    fn torn_file_after_rename_counts_as_loss_even_if_unacknowledged() {
        // Run 170 operations, so that the last one (number 169) replaces the existing document 0.
        let fixture = LedgerRun::new(170);
        fixture.remove_last_ack_from_client_log();
        assert!(fixture.check_for_lost_writes().all_checks_passed());
        fixture.overwrite_file_bytes("doc-0-0", 100, b"torn");
        let findings = fixture.check_for_lost_writes();
        assert_eq!(findings.lost, 1, "{findings:?}");
    }

    #[test]
    fn malformed_acknowledgement_log_is_rejected() {
        let fixture = LedgerRun::new(3);
        fs::write(fixture.path("record"), "A 0 5 1\n").expect("written");
        assert!(
            check::check_files_contain_acked_writes(
                &fixture.path("ledger"),
                &fixture.path("record"),
                &mut Findings::default()
            )
            .is_err()
        );
    }

    #[test]
    fn tree_comparison_finds_changed_and_extra_files() {
        let tmp = tempfile::tempdir().expect("a directory");
        let (root, manifest) = (tmp.path().join("tree"), tmp.path().join("manifest"));
        tree::generate_tree(&root, 1234, &manifest).expect("built");
        let compare = || {
            let mut findings = Findings::default();
            check::compare_tree_with_manifest(&root, &manifest, &mut findings).expect("readable");
            findings
        };
        assert!(compare().all_checks_passed());
        fs::write(root.join("000/03/file-0000300"), "other").expect("written");
        fs::write(root.join("000/extra"), "more").expect("written");
        let findings = compare();
        assert_eq!(
            (findings.files, findings.files_equal, findings.files_unknown),
            (1234, 1233, 1)
        );
        assert!(
            !findings.all_checks_passed() && findings.problems.len() == 2,
            "{findings:?}"
        );
    }

    #[test]
    fn checker_detects_lost_transaction() {
        let digest = "0".repeat(32);
        let record = format!(
            "H 0 node1\n\
             S 0 0 transaction 0 0 {digest}\n\
             A 0 0 5\n\
             S 0 1 transaction 0 0 {digest}\n\
             A 0 1 5\n\
             S 0 2 transaction 0 0 {digest}\n\
             X 0\n"
        );
        let compare = |table_rows: &[(u32, u64)]| {
            let mut findings = Findings::default();
            check::check_table_rows_against_acks(
                &record,
                &table_rows.iter().copied().collect(),
                &mut findings,
            )
            .expect("a record");
            findings
        };
        let all = compare(&[(0, 0), (0, 1), (0, 2)]);
        assert!(
            all.all_checks_passed()
                && all.acknowledged == 2
                && all.in_flight[0].ends_with("is present"),
            "{all:?}"
        );
        let lost = compare(&[(0, 1), (1, 0)]);
        assert_eq!((lost.acknowledged, lost.found, lost.lost), (2, 1, 1));
        assert!(!lost.all_checks_passed());
    }
}
