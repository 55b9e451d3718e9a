//! Checks whether a round met the guarantees of its `ack` mode. This module performs no I/O.

use super::availability::StatusSample;
use super::record::{Contents, Instance, Record, Storage};
use std::collections::BTreeMap;
use std::time::Duration;

/// The module's `ack` setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AckMode {
    Fsync,
    Memory,
    Disk,
    Async,
}

impl AckMode {
    /// Returns the value in `module.toml`.
    pub fn as_str(self) -> &'static str {
        match self {
            AckMode::Fsync => "fsync",
            AckMode::Memory => "memory",
            AckMode::Disk => "disk",
            AckMode::Async => "async",
        }
    }

    /// Returns true if a record is acknowledged only after the secondary has received it, or has
    /// been recorded as outdated.
    fn waits_for_secondary(self, is_flushed: bool) -> bool {
        match self {
            AckMode::Memory | AckMode::Disk => true,
            AckMode::Fsync => is_flushed,
            AckMode::Async => false,
        }
    }
}

/// An acknowledgement that the client received. Times are on the client's clock.
#[derive(Clone, Copy, Debug)]
pub struct Ack {
    pub record: Record,
    pub instance: Instance,
    pub sent: Duration,
    pub received: Duration,
}

/// The worst effect that an event can have on the data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Impact {
    /// Replication continues.
    Harmless,
    /// Replication stops cleanly, as in a switchover.
    Orderly,
    /// Replication can stop with writes in flight.
    Abrupt,
    /// One node also loses its unflushed data.
    CacheLoss,
    /// Both nodes lose their unflushed data.
    DoubleCacheLoss,
}

/// Summarises the faults of one round, to decide which records they may legitimately have
/// destroyed.
#[derive(Clone, Copy, Debug)]
pub struct Exposure {
    worst: Impact,
    /// The time at which a node last lost its unflushed data.
    cache_loss: Option<Duration>,
    /// Like `cache_loss`, but ignoring losses in which only one node of an in-sync pair failed.
    unprotected_cache_loss: Option<Duration>,
    /// Like `cache_loss`, but only if a later fault may have made the other node unreachable.
    compounded_cache_loss: Option<Duration>,
    /// The index from which the application's directories are volumes, or may become volumes.
    pub first_volume: Option<usize>,
}

impl Default for Exposure {
    fn default() -> Exposure {
        Exposure {
            worst: Impact::Harmless,
            cache_loss: None,
            unprotected_cache_loss: None,
            compounded_cache_loss: None,
            first_volume: None,
        }
    }
}

impl Exposure {
    /// Records a fault or other event that was complete at time `at`. `was_in_sync` is what both
    /// nodes reported just before it. A report can be out of date, so it counts only if no earlier
    /// event of the round could have interrupted replication.
    pub fn record_fault(&mut self, impact: Impact, at: Duration, was_in_sync: bool) {
        if impact >= Impact::Abrupt {
            self.compounded_cache_loss = self.cache_loss;
        }
        if impact >= Impact::CacheLoss {
            self.cache_loss = Some(at);
            if impact > Impact::CacheLoss || !was_in_sync || self.worst > Impact::Harmless {
                self.unprotected_cache_loss = Some(at);
            }
        }
        self.worst = self.worst.max(impact);
    }

    /// Returns true if the record was acknowledged without reaching the engine.
    pub fn is_cached_in_volume(&self, ack: &Ack) -> bool {
        self.first_volume
            .is_some_and(|first| ack.record.directory >= first)
            && !ack.record.flush
    }

    /// Returns true if the record's node may have lost its cache, and has then served again before
    /// the other one. With `fsync`, it may do so without its unflushed data (`docs/guarantees.md`).
    fn may_have_resumed_alone(&self, ack: &Ack, acks: &[Ack]) -> bool {
        let loss = self.compounded_cache_loss.filter(|at| ack.sent < *at);
        let successors = acks
            .iter()
            .filter(|other| other.instance != ack.instance && other.received > ack.received);
        let next = successors.min_by_key(|other| other.received);
        loss.is_some() && next.is_some_and(|next| next.instance.node == ack.instance.node)
    }

    /// Returns true if the only copy of an unflushed record may have been in a page cache that was
    /// lost.
    fn may_have_lost_record(&self, mode: AckMode, ack: &Ack) -> bool {
        // A volume has a page cache of its own, which does not outlive the engine.
        if self.is_cached_in_volume(ack) && self.worst >= Impact::Abrupt {
            return true;
        }
        let loss = match mode {
            AckMode::Disk => None,
            AckMode::Memory | AckMode::Fsync => self.unprotected_cache_loss,
            // With `async`, even a cache loss on one node can lose records: the primary resumes
            // with its own disk if it returns before a takeover.
            AckMode::Async => self.cache_loss,
        };
        loss.is_some_and(|at| ack.sent < at)
    }
}

/// A violated guarantee.
#[derive(Clone, Debug)]
pub enum Violation {
    /// An acknowledged record is missing, and the mode does not permit that.
    Lost(Ack),
    /// A record that was flushed on both nodes at the end of an earlier round is missing.
    LostLater(Ack),
    /// A flushed record is neither in the surviving history nor in a conflict copy.
    NotPreserved(Ack),
    /// The record `missing` is lost although `present`, which was sent after `missing` had been
    /// acknowledged, survived.
    NotAPrefix { missing: Ack, present: Ack },
    /// Two instances of the server were active at once: the stale one acknowledged a record that
    /// was sent after its successor had already acknowledged one.
    TwoPrimaries { stale: Ack, successor: Ack },
    /// An instance that had started on partly restored files acknowledged a record.
    IncompleteRestore(Ack),
    /// A file contains data that was never written to it.
    Corrupt(String),
    /// The replicas differ although both nodes report that they are in sync.
    TreesDiffer(Vec<String>),
    /// A listed recovery point cannot be read, or differs from the tree that it was made of.
    WrongPoint(String),
    /// The pair did not return to service after all faults were healed.
    NotRecovered(String),
    /// `status --check` returned OK although the client had been unable to commit since `since`.
    UntruthfulStatus {
        sample: StatusSample,
        since: Duration,
    },
    /// `status --check` is not OK long after all faults were healed, and no operator decision is
    /// pending that would explain it.
    NotOkAfterHealing(StatusSample),
    /// The client could not commit for too long during a fault that left a good copy.
    NotServed { outage: Duration },
}

/// The records found on the disks after a round.
#[derive(Clone, Debug, Default)]
pub struct Survivors {
    /// The primary's tree.
    pub live: Contents,
    /// The conflict copies of both nodes.
    pub preserved: Contents,
}

/// Checks that each missing record is a loss that `mode` permits after the round's faults.
pub fn check_durability(
    mode: AckMode,
    acks: &[Ack],
    exposure: &Exposure,
    survivors: &Survivors,
) -> Vec<Violation> {
    let is_live = |ack: &Ack| survivors.live.ids.contains(&ack.record.id);
    let check_missing = |ack: &Ack| {
        let mut later = acks
            .iter()
            .filter(|other| other.instance == ack.instance && other.sent > ack.received);
        let is_flushed =
            ack.record.flush || later.clone().any(|other| is_flush_of_same_file(other, ack));
        let is_exposed = exposure.may_have_lost_record(mode, ack)
            || mode == AckMode::Fsync && exposure.may_have_resumed_alone(ack, acks);
        if !is_flushed && is_exposed {
            None
        } else if mode.waits_for_secondary(is_flushed) || exposure.worst < Impact::Abrupt {
            Some(Violation::Lost(*ack))
        } else if let Some(present) = later.find(|other| is_live(other)) {
            Some(Violation::NotAPrefix {
                missing: *ack,
                present: *present,
            })
        } else if is_flushed && !survivors.preserved.ids.contains(&ack.record.id) {
            Some(Violation::NotPreserved(*ack))
        } else {
            None
        }
    };
    let missing = acks.iter().filter(|ack| !is_live(ack));
    let corrupt = survivors.live.corrupt.iter().cloned();
    missing
        .filter_map(check_missing)
        .chain(corrupt.map(Violation::Corrupt))
        .collect()
}

/// Removes the records that a restore has deleted on purpose: those of the instances that started
/// before the `last` backup was restored. Reports any instance that has served an
/// incomplete restore.
pub fn discard_overwritten_records(acks: &mut Vec<Ack>, last: Option<u64>) -> Vec<Violation> {
    acks.retain(|ack| ack.instance.backup.is_none() || ack.instance.backup >= last);
    let incomplete = acks.iter().filter(|ack| ack.instance.backup.is_none());
    incomplete
        .copied()
        .map(Violation::IncompleteRestore)
        .collect()
}

/// Returns true if flushing `later` also flushed `earlier`, because both are in the same file.
fn is_flush_of_same_file(later: &Ack, earlier: &Ack) -> bool {
    let file = |record: &Record| (record.round, record.directory, record.storage);
    later.record.flush
        && later.record.storage != Storage::File
        && file(&later.record) == file(&earlier.record)
}

/// Checks that the `settled` records, which survived earlier rounds, are still present.
pub fn check_previously_verified_records_remain(
    settled: &[Ack],
    live: &Contents,
) -> Vec<Violation> {
    let missing = settled
        .iter()
        .filter(|ack| !live.ids.contains(&ack.record.id));
    missing.copied().map(Violation::LostLater).collect()
}

/// Checks that server instances on different nodes never acknowledged records during overlapping
/// periods.
///
/// Only acknowledgements that wait for the secondary count, because even a superseded primary can
/// still give the others. A response may be delayed arbitrarily, so one acknowledgement is known to
/// follow another only if its request was sent after the other was received.
pub fn check_single_primary(mode: AckMode, acks: &[Ack]) -> Vec<Violation> {
    let mut terms: BTreeMap<Instance, Vec<&Ack>> = BTreeMap::new();
    for ack in acks {
        if mode.waits_for_secondary(ack.record.flush) {
            terms.entry(ack.instance).or_default().push(ack);
        }
    }
    let find_overlap = |term: &Vec<&Ack>| {
        let first = term.iter().min_by_key(|ack| ack.received)?;
        let last = term.iter().max_by_key(|ack| ack.sent)?;
        let successor = terms.values().flatten().find(|other| {
            other.instance.node != first.instance.node
                && first.received < other.sent
                && other.received < last.sent
        })?;
        Some(Violation::TwoPrimaries {
            stale: **last,
            successor: **successor,
        })
    };
    terms.values().filter_map(find_overlap).collect()
}
