//! Remembers since when each difference of a pair exists, and whether it is accepted.
//!
//! Both nodes keep the records, and each merges those of the other in every comparison. They
//! therefore agree, and a replaced server inherits the records instead of making a first
//! comparison that would accept everything.

use super::compare::{Difference, Hosts};
use cluster_api::hosts::{DifferenceRecord, Standing, Subject};
use std::collections::BTreeMap;
use std::time::SystemTime;

/// A current difference with its history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    pub difference: Difference,
    pub standing: Standing,
}

/// The records of the local node and of its peer. A node has none before its first comparison.
pub type Ledgers<'a> = [Option<&'a [DifferenceRecord]>; 2];

/// Gives each difference its standing.
pub fn review(differences: Vec<Difference>, ledgers: Ledgers<'_>, now: SystemTime) -> Vec<Finding> {
    let is_first = ledgers.iter().all(Option::is_none);
    let mut history = BTreeMap::<&Subject, Vec<&DifferenceRecord>>::new();
    for record in ledgers.into_iter().flatten().flatten() {
        history.entry(&record.subject).or_default().push(record);
    }

    let mut findings = Vec::new();
    for difference in differences {
        let records = history.get(&difference.subject);
        let standing = match is_first {
            true => Standing::Initial,
            false => decide_standing(&difference, records.map_or(&[], Vec::as_slice), now),
        };
        findings.push(Finding {
            difference,
            standing,
        });
    }
    findings
}

fn decide_standing(
    difference: &Difference,
    records: &[&DifferenceRecord],
    now: SystemTime,
) -> Standing {
    let mut since = now;
    let mut settled = None;
    for record in records {
        match record.standing {
            // A file that keeps changing on one node must still become a warning.
            Standing::New(time) => since = since.min(time),
            standing if record.fingerprint == difference.fingerprint => {
                settled = settled.max(Some(standing));
            }
            Standing::Initial | Standing::Accepted => {}
        }
    }
    settled.unwrap_or(Standing::New(since))
}

/// Returns the records to store. Those of files that were not compared this time are kept.
pub fn build_records(
    hosts: Hosts<'_>,
    findings: &[Finding],
    previous: &[DifferenceRecord],
) -> Vec<DifferenceRecord> {
    let is_uncompared = |record: &&DifferenceRecord| match &record.subject {
        Subject::File(path) => !hosts.covers(path),
        _ => false,
    };
    let to_record = |finding: &Finding| DifferenceRecord {
        subject: finding.difference.subject.clone(),
        fingerprint: finding.difference.fingerprint.clone(),
        standing: finding.standing,
    };

    let kept = previous.iter().filter(is_uncompared).cloned();
    findings.iter().map(to_record).chain(kept).collect()
}
