//! The history of the cluster: moves, conditions and commands, one record for each. Records are not
//! replicated; a reader merges those of all nodes.

#[cfg(test)]
mod tests;

use crate::Timestamp;

use crate::condition::Level;
use cluster_core::failover::ReasonCode;
use fsrepl_types::report::{FailureKind, OpenEnum};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;
use strum::{EnumString, IntoStaticStr};

/// The version of a [`Record`].
pub const SCHEMA: u32 = 1;
/// The number of ended records that a node keeps of each kind, so that no kind displaces another.
const MAX_PER_KIND: usize = 200;
/// The same for one condition, so that one which keeps returning does not displace the others.
const MAX_PER_CONDITION: usize = 100;
/// The number of records in a response, which must fit into a line on the control socket.
const MAX_LISTED: u64 = 500;
const MAX_SUMMARY_CHARS: usize = 300;
/// The seconds by which two observations of one incident may be apart.
const MERGE_TOLERANCE: f64 = 3.0;
/// The seconds for which the status mentions a failover.
const RECENT_SECONDS: f64 = 24.0 * 3600.0;

#[derive(Clone, Copy, Debug, PartialEq, Eq, EnumString, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum RecordKind {
    Failover,
    Switchover,
    /// A mirror's service has been interrupted, and has continued on the same node.
    Restart,
    /// A mirror has started after it was stopped, or without a known earlier service.
    Start,
    Condition,
    Command,
    Reboot,
    /// Observations of a node are missing.
    Gap,
}

/// One incident. It contains neither names of replicated files nor the output of programs.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "HistoryRecord")]
pub struct Record {
    pub schema: u32,
    /// `failover`, `switchover`, `restart`, `start`, `condition`, `command`, `reboot` or `gap`.
    pub kind: OpenEnum<RecordKind>,
    /// The subject. Together with `began`, it identifies the record.
    pub id: String,
    pub began: Timestamp,
    /// It is null while the incident lasts.
    pub ended: Option<Timestamp>,
    /// True if `ended` is only the last observation.
    pub end_unknown: bool,
    pub level: Level,
    /// The node concerned, or empty. For a move, it is the new primary.
    pub node: String,
    pub modules: Vec<String>,
    /// The node that has stored the record.
    pub observer: String,
    /// The number of times that a condition began. Only version 0.1.0 has recorded more than one.
    pub occurrences: u32,
    /// The cause of a move or a gap, the text of a condition, or the command.
    pub summary: String,
    /// The code of the condition, or the reason code of the move.
    pub code: Option<String>,
    pub previous_node: Option<String>,
    pub outage_seconds: Option<f64>,
    pub possible_loss: Option<String>,
    /// The time from the beginning of a move until both copies were in sync.
    pub single_copy_seconds: Option<f64>,
    pub user: Option<String>,
    /// The reason code of a failed command.
    pub error: Option<String>,
    /// The record in sentences, without its time and kind. It is empty in the file.
    pub text: String,
}

impl Record {
    /// Creates the record of an incident without a duration.
    pub fn new(kind: RecordKind, node: &str, time: Timestamp, summary: &str) -> Record {
        let mut summary = crate::quote::hide_quoted_output(summary);
        if let Some((end, _)) = summary.char_indices().nth(MAX_SUMMARY_CHARS) {
            // The beginning of a secret would not be masked.
            let end = summary[..end].rfind(' ').unwrap_or(0);
            summary.replace_range(end.., "…");
        }
        Record {
            schema: SCHEMA,
            kind: kind.into(),
            id: format!("{}/{node}", <&str>::from(kind)),
            began: time,
            ended: Some(time),
            node: node.to_owned(),
            occurrences: 1,
            summary,
            ..Record::default()
        }
    }

    /// Returns the text that the command line and the console show.
    pub fn describe(&self) -> String {
        let (node, summary) = (&self.node, self.summary.trim_end_matches('.'));
        let duration = self.ended.map(|ended| ended.seconds_since(self.began));
        let outcome = match (duration.map(format_seconds), &self.error) {
            (_, Some(error)) if error == FailureKind::Failed.reason_code() => error.clone(),
            (_, Some(error)) => format!("failed: {error}"),
            _ if self.user.is_some() && self.end_unknown => "no result".into(),
            _ if self.user.is_some() => "ok".into(),
            (None, _) if self.occurrences > 1 => format!("{} times, ongoing", self.occurrences),
            (None, _) => "ongoing".into(),
            (Some(time), _) if self.occurrences > 1 => {
                format!("{} times in {time}", self.occurrences)
            }
            (Some(time), _) if self.end_unknown => format!("for at least {time}"),
            (Some(time), _) => format!("for {time}"),
        };
        match (&self.user, &self.code) {
            _ if self.is_service_start() => self.describe_service_start(summary),
            (Some(user), _) => format!("{user} on {node}: `{summary}` ({outcome})."),
            (_, Some(code)) if self.modules.len() > 1 => {
                let modules = self.modules.join(", ");
                format!("[{code}] {summary} ({outcome}). Modules: {modules}.")
            }
            (_, Some(code)) => format!("[{code}] {summary} ({outcome})."),
            _ if duration.is_some_and(|seconds| seconds < 0.05) => format!("{summary}."),
            _ => format!("{summary} ({outcome})."),
        }
    }

    fn describe_service_start(&self, cause: &str) -> String {
        let (module, node) = (self.modules.join(", "), &self.node);
        let mut parts = vec![match &self.previous_node {
            Some(previous) => format!("{module} moved from {previous} to {node}."),
            None if self.kind == RecordKind::Restart => format!("{module} restarted on {node}."),
            None => format!("{module} started on {node}."),
        }];
        let label = |name, seconds| format!("{name}: {}.", format_seconds(seconds));
        parts.extend((!cause.is_empty()).then(|| format!("Cause: {cause}.")));
        // A primary that was only cut off has continued to serve.
        let outage = if self.code.as_deref() == Some(ReasonCode::Accepted.into()) {
            "Outage at most"
        } else {
            "Outage"
        };
        parts.extend(self.outage_seconds.map(|time| label(outage, time)));
        parts.extend(self.single_copy_seconds.map(|time| label("One copy", time)));
        parts.extend(self.possible_loss.clone());
        parts.join(" ")
    }

    fn is_service_start(&self) -> bool {
        use RecordKind::{Failover, Restart, Start, Switchover};
        matches!(
            self.kind.known(),
            Some(Failover | Switchover | Restart | Start)
        )
    }

    fn with_text(mut self) -> Record {
        self.text = self.describe();
        self
    }

    /// Adds `later` if it is another observation of the same incident, and returns true if so.
    fn absorb(&mut self, later: &Record) -> bool {
        if self.id != later.id || self.kind == RecordKind::Command || self.kind == RecordKind::Gap {
            return false;
        }
        if self.is_service_start() {
            // The ID is unique, and the new primary has measured the times.
            if later.observer == later.node {
                self.clone_from(later);
            }
            return true;
        }
        // A short episode may end on one node before it begins on the other.
        let began_together = self.observer != later.observer
            && later.began.seconds_since(self.began) <= MERGE_TOLERANCE;
        let overlaps = began_together || self.ended.is_none_or(|ended| later.began < ended);
        if overlaps {
            if self.ended.is_some() && (later.ended.is_none() || later.ended > self.ended) {
                (self.ended, self.end_unknown) = (later.ended, later.end_unknown);
            }
            self.occurrences = self.occurrences.max(later.occurrences);
            self.widen(later.level, &later.modules);
        }
        overlaps
    }

    /// Returns the groups in which the record competes for space, the smallest first.
    fn list_groups(&self) -> impl Iterator<Item = Group<'_>> {
        let condition = (self.kind == RecordKind::Condition).then(|| Group {
            id: &self.id,
            name: self.code.as_deref().unwrap_or(&self.id),
            limit: MAX_PER_CONDITION,
        });
        condition.into_iter().chain([Group {
            id: "",
            name: self.kind.as_str(),
            limit: MAX_PER_KIND,
        }])
    }

    pub(crate) fn widen(&mut self, level: Level, modules: &[String]) {
        self.level = self.level.max(level);
        self.modules.extend_from_slice(modules);
        self.modules.sort();
        self.modules.dedup();
    }
}

/// Records of which a node keeps only the newest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Group<'a> {
    id: &'a str,
    name: &'a str,
    limit: usize,
}

fn format_seconds(seconds: f64) -> String {
    match seconds as u64 {
        ..60 => format!("{:.1} s", seconds.max(0.0)),
        whole => humantime::format_duration(Duration::from_secs(whole)).to_string(),
    }
}

/// The records of one node.
#[derive(Clone, Debug, Default)]
pub struct Records {
    all: BTreeMap<(Timestamp, String), Record>,
    /// Set by each change. The owner clears it.
    pub has_changed: bool,
}

impl Records {
    /// Returns the records, oldest first.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &Record> {
        self.all.values()
    }

    pub fn contains(&self, record: &Record) -> bool {
        self.all.get(&(record.began, record.id.clone())) == Some(record)
    }

    /// Adds or replaces a record, and discards the oldest of its groups if they are too large.
    pub fn put(&mut self, record: Record) {
        if self.contains(&record) {
            return;
        }
        let key = (record.began, record.id.clone());
        self.all.insert(key.clone(), record.clone());

        for group in record.list_groups() {
            let is_rival = |other: &&Record| {
                other.ended.is_some() && other.list_groups().any(|it| it == group)
            };
            let surplus = self.iter().filter(is_rival).nth_back(group.limit).cloned();
            if let Some(oldest) = surplus {
                self.all.remove(&(oldest.began, oldest.id));
            }
        }
        self.has_changed |= self.all.contains_key(&key);
    }

    /// Ends the records that are open and for which `end` returns a value for `end_unknown`.
    pub fn close(&mut self, time: Timestamp, end: impl Fn(&Record) -> Option<bool>) {
        for record in self.all.values_mut().filter(|one| one.ended.is_none()) {
            if let Some(end_unknown) = end(record) {
                (record.ended, record.end_unknown) = (Some(time.max(record.began)), end_unknown);
                self.has_changed = true;
            }
        }
    }

    /// Returns the last failover of `module` if it is recent. Returns `None` if the module has
    /// reached its current `primary` by a later move that has no record, as after a reboot.
    pub fn find_recent_failover(
        &self,
        module: &str,
        primary: Option<&str>,
        now: Timestamp,
    ) -> Option<Record> {
        let is_recent = |ended| now.seconds_since(ended).abs() < RECENT_SECONDS;
        let moves: Vec<&Record> = self
            .iter()
            .filter(|one| one.modules == [module] && one.ended.is_some_and(is_recent))
            .filter(|one| one.kind == RecordKind::Failover || one.kind == RecordKind::Switchover)
            .collect();

        let destination = &moves.last()?.node;
        if primary.is_some_and(|primary| primary != destination) {
            return None;
        }
        let failover = moves
            .into_iter()
            .rfind(|one| one.kind == RecordKind::Failover)?;
        Some(failover.clone().with_text())
    }
}

/// The response to [`crate::Request::LocalTimeline`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LocalTimeline {
    pub node: String,
    /// The current time on that node.
    pub time: Timestamp,
    pub records: Vec<Record>,
}

impl LocalTimeline {
    /// Adds a gap before the oldest record of each group that has reached its limit.
    fn mark_discarded_records(&mut self) {
        let (node, mut gaps) = (&self.node, Vec::new());
        let mut counts = BTreeMap::<Group<'_>, usize>::new();
        for record in self.records.iter().rev().filter(|one| one.ended.is_some()) {
            for group in record.list_groups() {
                let count = counts.entry(group).or_default();
                *count += 1;
                if *count == group.limit {
                    let text = format!("{node} keeps no older {} records", group.name);
                    gaps.push(Record::new(RecordKind::Gap, node, record.began, &text));
                }
            }
        }
        self.records.splice(..0, gaps);
    }
}

/// Selects records of the history.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct TimelineRequest {
    /// Omits the incidents that ended more than this many seconds ago.
    pub since_seconds: Option<u64>,
    /// The number of newest records. The default and the maximum is 500.
    pub count: Option<u64>,
}

/// The history of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Timeline {
    pub schema: u32,
    /// The records, oldest first, by the clock of the responding node.
    pub records: Vec<Record>,
    /// The number of older records that exceed `count`.
    pub omitted: usize,
}

impl Timeline {
    /// Merges the records of several nodes. Each part has the local time at which it was received.
    pub fn merge(parts: Vec<(LocalTimeline, Timestamp)>, request: &TimelineRequest) -> Timeline {
        let (mut all, mut now) = (Vec::new(), Timestamp::default());
        for (mut part, received) in parts {
            part.mark_discarded_records();
            // Rounding keeps the delay of the response out of the times.
            let offset = received.seconds_since(part.time).round();
            now = now.max(received);
            all.extend(part.records.into_iter().map(|record| Record {
                began: record.began.add_seconds(offset),
                ended: record.ended.map(|ended| ended.add_seconds(offset)),
                observer: part.node.clone(),
                ..record
            }));
        }
        all.sort_by_key(|record| record.began);
        let mut merged: Vec<Record> = Vec::new();
        for record in all {
            if !merged.iter_mut().rev().any(|known| known.absorb(&record)) {
                merged.push(record);
            }
        }
        let max_age = request.since_seconds.unwrap_or(u64::MAX) as f64;
        merged.retain(|record| now.seconds_since(record.ended.unwrap_or(now)) <= max_age);
        merged.sort_by_key(|record| record.began);
        let count = request.count.unwrap_or(MAX_LISTED).min(MAX_LISTED);
        let omitted = merged.len().saturating_sub(count as usize);
        Timeline {
            schema: SCHEMA,
            records: merged.drain(omitted..).map(Record::with_text).collect(),
            omitted,
        }
    }
}
