//! The decision logic of the witness. It keeps one record per module and changes it only by
//! compare-and-swap.
//!
//! Requests may be duplicated, delayed and reordered. The I/O layer makes a record durable before
//! it replies. The witness grants the first claim that continues its record, and reports the winner
//! to all other claimants.

use crate::NodeId;
use crate::replica::Generation;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use uuid::Uuid;

/// The maximum number of generations (the current one and its predecessors) that a claim to
/// continue degraded may list. No valid history is longer.
pub const MAX_LINEAGE: usize = 2 * crate::replica::MAX_HISTORY;
/// The maximum number of replica sets in one query, which keeps the reply small.
pub const MAX_SETS_PER_QUERY: usize = 128;
/// The maximum number of modules per cluster.
pub const MAX_MODULES: usize = 4096;

/// The witness's record of one module.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The most recently granted or registered generation.
    pub generation: Generation,
    pub primary: NodeId,
    /// The nodes that are in sync with this generation and may therefore request to start the next
    /// one.
    pub in_sync: Vec<NodeId>,
    /// Incremented on every change, except for that of `checkpoint`.
    pub version: u64,
    /// The last checkpoint that the pair has published in this generation, if any. A generation has
    /// at most one session that is in sync.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checkpoint: Option<Checkpoint>,
}

impl Record {
    /// Returns true if the recorded generation has a later checkpoint than `number`.
    pub fn has_checkpoint_after(&self, number: Option<u64>) -> bool {
        let numbers = self.checkpoint.zip(number);
        numbers.is_some_and(|(published, number)| published.number > number)
    }
}

/// A checkpoint that is on the disks of both nodes. A replica without it is an older disk image.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    pub number: u64,
    /// True if each disk holds everything that the pair has promised, even without its page cache:
    /// the mode is `ack = "fsync"`, and no flush has failed.
    pub survives_power_cut: bool,
}

impl Checkpoint {
    /// Combines this checkpoint with the `published` one. The result does not depend on the order
    /// in which requests arrive.
    #[must_use]
    pub fn merge(self, published: Option<Checkpoint>) -> Checkpoint {
        published.map_or(self, |published| Checkpoint {
            number: self.number.max(published.number),
            survives_power_cut: self.survives_power_cut && published.survives_power_cut,
        })
    }
}

/// A request about one module, which is identified by the ID of its replica set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WitnessRequest {
    /// Returns the module's record. Also serves as a reachability check.
    Query,
    /// Returns the records of several modules, given by their replica set IDs. The module ID that
    /// accompanies the request is ignored.
    QueryMany {
        /// The replica set IDs of the modules to query, at most [`MAX_SETS_PER_QUERY`].
        sets: Vec<Uuid>,
    },
    /// Claims the right to continue degraded in generation `next`.
    Claim {
        /// The claiming node.
        by: NodeId,
        /// The node's current generation, followed by the earlier ones.
        lineage: Vec<Generation>,
        /// The generation to start.
        next: Generation,
        /// The number of the node's last checkpoint, if it is known.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        checkpoint: Option<u64>,
    },
    /// Registers a pair that is in sync.
    ///
    /// After the witness reported `incarnation` (the ID of its storage) and the record `version`,
    /// the secondary confirmed that it is replicating and makes no claim. The pair comprises all
    /// copies of the data, so the registration overrides any record of that version.
    Register {
        /// The witness's storage ID, as the witness reported it before the secondary confirmed that
        /// it is replicating.
        incarnation: Uuid,
        /// The record version, as the witness reported it before the secondary confirmed that it is
        /// replicating, or 0 if there was no record.
        version: u64,
        generation: Generation,
        /// The current primary.
        primary: NodeId,
        /// Both nodes of the pair.
        in_sync: Vec<NodeId>,
    },
    /// Overrides the record with the given `version` on behalf of an operator.
    Force {
        /// The version of the record that the operator was shown, or 0 if there was none.
        version: u64,
        /// The node that continues.
        by: NodeId,
        /// The generation that it starts.
        next: Generation,
    },
    /// Publishes a checkpoint. It has no effect unless `generation` is the recorded one.
    Publish {
        generation: Generation,
        checkpoint: Checkpoint,
    },
    /// Proves that node `by` could change the records of `sets`, with a write that changes none.
    Probe { by: NodeId, sets: Vec<Uuid> },
}

/// A reply from the witness.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// The reply to `Query`, `Publish` and `Probe`.
    Known {
        /// The ID of the witness's storage. It changes if the witness loses its disk.
        incarnation: Uuid,
        /// The record, or `None` if the module is unknown.
        record: Option<Record>,
    },
    /// The reply to `QueryMany`.
    KnownMany {
        /// The ID of the witness's storage.
        incarnation: Uuid,
        /// The records, in the order of the request.
        records: Vec<Option<Record>>,
    },
    /// The request was granted. A repeated request gets the same reply until something else is
    /// granted.
    Granted {
        /// The generation that is now recorded.
        generation: Generation,
    },
    /// The request was refused, because it conflicts with the record.
    Refused {
        /// The current record.
        record: Record,
    },
    /// The witness has no record of this module, and cannot decide until an in-sync pair registers.
    Blank,
    /// The request is invalid.
    Malformed,
    /// The witness cannot store its records, and has decided nothing.
    Failed { cause: String },
}

impl std::fmt::Display for Reply {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Reply::Known { .. } | Reply::KnownMany { .. } => {
                "no decision, only a copy of its records"
            }
            Reply::Granted { .. } => "granted",
            Reply::Refused { .. } => {
                "refused, because the request conflicts with the recorded state of the module"
            }
            Reply::Blank => "it has no record of this module",
            Reply::Malformed => "the request is invalid",
            Reply::Failed { cause } => cause.as_str(),
        })
    }
}

/// The complete state of a witness.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Witness {
    incarnation: Uuid,
    modules: BTreeMap<Uuid, Record>,
}

impl Witness {
    /// Creates a witness without records, as at its first start or after it has lost its disk.
    pub fn without_records(incarnation: Uuid) -> Witness {
        Witness {
            incarnation,
            modules: BTreeMap::new(),
        }
    }

    /// Creates a witness from records that are stored elsewhere, such as in etcd.
    pub fn from_records(incarnation: Uuid, modules: BTreeMap<Uuid, Record>) -> Witness {
        Witness {
            incarnation,
            modules,
        }
    }

    /// Returns the record of a module, if there is one.
    pub fn module_record(&self, module: Uuid) -> Option<&Record> {
        self.modules.get(&module)
    }

    /// Handles a request. Returns the reply and whether the records must be written. They must then
    /// be durable before the reply is sent.
    pub fn handle_request(&mut self, module: Uuid, request: &WitnessRequest) -> (Reply, bool) {
        let existing = self.modules.get(&module);
        match request {
            WitnessRequest::Query => (self.report_record(module), false),
            WitnessRequest::Probe { .. } => (self.report_record(module), true),
            WitnessRequest::Publish {
                generation,
                checkpoint,
            } => {
                let has_changed = match self.modules.get_mut(&module) {
                    Some(record) if record.generation == *generation => {
                        let merged = checkpoint.merge(record.checkpoint);
                        record.checkpoint.replace(merged) != Some(merged)
                    }
                    _ => false,
                };
                (self.report_record(module), has_changed)
            }
            WitnessRequest::QueryMany { sets } if sets.len() > MAX_SETS_PER_QUERY => {
                (Reply::Malformed, false)
            }
            WitnessRequest::QueryMany { sets } => {
                let records = sets
                    .iter()
                    .map(|set| self.modules.get(set).cloned())
                    .collect();
                (
                    Reply::KnownMany {
                        incarnation: self.incarnation,
                        records,
                    },
                    false,
                )
            }
            WitnessRequest::Claim {
                by,
                lineage,
                next,
                checkpoint,
            } => match existing {
                _ if lineage.is_empty() || lineage.len() > MAX_LINEAGE => (Reply::Malformed, false),
                None => (Reply::Blank, false),
                // The claimant is an image from during or just before the recorded generation.
                Some(record)
                    if [lineage[0], *next].contains(&record.generation)
                        && record.has_checkpoint_after(*checkpoint) =>
                {
                    (refused_reply(record), false)
                }
                Some(record) if record.generation == *next && record.primary == *by => {
                    (granted_reply(*next), false)
                }
                Some(record) if may_grant_primary_claim(record, *by, lineage) => {
                    self.update_record(module, *next, *by, vec![*by])
                }
                Some(record) => (refused_reply(record), false),
            },
            WitnessRequest::Register {
                incarnation,
                version,
                generation,
                primary,
                in_sync,
            } => {
                let is_registered = existing.is_some_and(|record| {
                    record.generation == *generation
                        && record.primary == *primary
                        && record.in_sync == *in_sync
                });
                match existing {
                    _ if in_sync.len() != 2 || !in_sync.contains(primary) => {
                        (Reply::Malformed, false)
                    }
                    _ if *incarnation != self.incarnation => (Reply::Blank, false),
                    Some(_) if is_registered => (granted_reply(*generation), false),
                    Some(record) if record.version != *version => (refused_reply(record), false),
                    None if *version != 0 || self.modules.len() >= MAX_MODULES => {
                        (Reply::Blank, false)
                    }
                    _ => self.update_record(module, *generation, *primary, in_sync.clone()),
                }
            }
            WitnessRequest::Force { version, by, next } => match existing {
                Some(record) if record.generation == *next && record.primary == *by => {
                    (granted_reply(*next), false)
                }
                Some(record) if record.version != *version => (refused_reply(record), false),
                None if *version != 0 || self.modules.len() >= MAX_MODULES => (Reply::Blank, false),
                _ => self.update_record(module, *next, *by, vec![*by]),
            },
        }
    }

    fn report_record(&self, module: Uuid) -> Reply {
        Reply::Known {
            incarnation: self.incarnation,
            record: self.modules.get(&module).cloned(),
        }
    }

    fn update_record(
        &mut self,
        module: Uuid,
        generation: Generation,
        primary: NodeId,
        in_sync: Vec<NodeId>,
    ) -> (Reply, bool) {
        let version = self
            .modules
            .get(&module)
            .map_or(1, |record| record.version + 1);
        self.modules.insert(
            module,
            Record {
                generation,
                primary,
                in_sync,
                version,
                checkpoint: None,
            },
        );
        (granted_reply(generation), true)
    }
}

fn refused_reply(record: &Record) -> Reply {
    Reply::Refused {
        record: record.clone(),
    }
}

fn granted_reply(generation: Generation) -> Reply {
    Reply::Granted { generation }
}

/// Returns true if node `by` may continue degraded in a new generation. A node at the recorded
/// generation must be in the record's in-sync set. A node at a descendant of that generation may
/// always claim, because it has since continued with its peer's consent.
fn may_grant_primary_claim(record: &Record, by: NodeId, lineage: &[Generation]) -> bool {
    match lineage
        .iter()
        .position(|&generation| generation == record.generation)
    {
        Some(0) => record.in_sync.contains(&by),
        Some(_) => true,
        None => false,
    }
}
