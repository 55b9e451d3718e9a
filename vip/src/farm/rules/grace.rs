//! The grace period, during which unknown TCP connections are neither reset nor pinned.
//!
//! A server that is cut off considers the others lost, and takes their buckets. When it returns,
//! their clients may reach it before their heartbeats do. The period therefore begins with the
//! first packet of a client after the rules were loaded, and lasts as long as a merge may take.

use super::{Protocol, RulesetBuilder};

/// The set of the address families in which a packet has arrived since the rules were loaded.
const REACHED_SET: &str = "reached";
/// The set of the address families whose grace period is running.
const GRACE_SET: &str = "grace";

impl RulesetBuilder<'_> {
    fn has_grace_period(&self) -> bool {
        self.plan.is_some_and(|plan| plan.has_absent_server)
    }

    pub(super) fn add_grace_sets(&mut self) {
        if self.has_grace_period() {
            self.add_set(REACHED_SET, "type ether_type; flags dynamic; size 1024");
            self.add_set(
                GRACE_SET,
                "type ether_type; flags dynamic,timeout; size 1024",
            );
        }
    }

    pub(super) fn find_grace_set_to_flush(&self) -> Option<String> {
        self.has_grace_period().then(|| REACHED_SET.to_owned())
    }

    pub(super) fn build_grace_start_rule(&self) -> Option<String> {
        let timeout_ms = self.settings.merge_time().as_millis();
        self.has_grace_period().then(|| {
            format!(
                "meta protocol != @{REACHED_SET} \
                 update @{GRACE_SET} {{ meta protocol timeout {timeout_ms}ms }} \
                 add @{REACHED_SET} {{ meta protocol }}"
            )
        })
    }

    /// Returns the rule that applies `verdict` to established connections during the period.
    pub(super) fn build_grace_rule(&self, protocol: Protocol, verdict: &str) -> Option<String> {
        (self.has_grace_period() && protocol == Protocol::Tcp)
            .then(|| format!("tcp flags & syn == 0 meta protocol @{GRACE_SET} {verdict}"))
    }
}
