//! The timing rules of a tiebreaker.
//!
//! A tiebreaker records nothing, so its replies cannot show that the peer has not continued
//! earlier. A node may therefore use it only as long as it has missed nothing: it must have been
//! running, and have reached the tiebreaker, ever since the pair was last in sync.
//!
//! Both nodes follow one schedule, which begins at their last contact. For the `lan` profile:
//!
//! ```text
//! 1.0 s  The session times out. The primary suspends writes, and pings the tiebreaker.
//! 1.6 s  A primary without replies withdraws its virtual IPs.
//! 2.0 s  The secondary probes the virtual IPs. If one answers, it waits for its peer.
//! 2.4 s  A node that has met no objection continues.
//! ```
//!
//! The primary acknowledges nothing before the probe has ended. A primary that continues behind a
//! firewall is thus known to the secondary, even if it fails afterwards.

use super::PeerLoss;
use crate::Moment;
use crate::heartbeat::Profile;
use std::time::Duration;

/// The time within which a node that can reach the tiebreaker also reaches a live peer. It allows
/// for one SYN retransmission, which occurs after one second.
const PEER_CONNECT_TIME: Duration = Duration::from_millis(1_500);

/// Returns the time for which a suspended primary without replies keeps its virtual IPs.
pub fn withdrawal_delay(profile: &Profile) -> Duration {
    profile.resend * 3
}

/// Returns the time from the end of the session until the secondary probes the virtual IPs. A
/// primary that is without replies for longer may have been superseded.
pub fn probe_delay(profile: &Profile) -> Duration {
    let detection = profile.promote.saturating_sub(profile.degrade);
    detection.max(withdrawal_delay(profile) + profile.resend * 2)
}

/// Returns the time for which the secondary waits for an answer from the virtual IPs.
pub fn probe_duration(profile: &Profile) -> Duration {
    profile.resend * 2
}

/// A series of replies from the tiebreaker, which a gap ends.
#[derive(Clone, Copy, Debug)]
pub struct ReplySeries {
    max_gap: Duration,
    /// The times of the first and the last reply.
    span: Option<(Moment, Moment)>,
}

impl ReplySeries {
    /// Creates an empty series that ends after `max_gap` without a reply.
    pub fn new(max_gap: Duration) -> ReplySeries {
        ReplySeries {
            max_gap,
            span: None,
        }
    }

    /// Records a reply, which begins a new series if the previous one has ended.
    pub fn record_reply(&mut self, now: Moment) {
        self.span = Some((self.unbroken_since(now).unwrap_or(now), now));
    }

    /// Returns the time of the first reply, or `None` if there is no series or it has ended.
    pub fn unbroken_since(&self, now: Moment) -> Option<Moment> {
        let (first, last) = self.span?;
        (now.saturating_sub(last) <= self.max_gap).then_some(first)
    }
}

/// The part of a node in an arbitration by the tiebreaker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Claimant {
    /// A primary with suspended writes.
    Primary,
    /// A node that would take over data. The controller checks that it has missed nothing.
    Successor,
    /// A node that would start a module without data.
    Dataless,
}

/// The wait of one request for the tiebreaker.
#[derive(Clone, Copy, Debug)]
pub(super) struct TiebreakerWait {
    claimant: Claimant,
    profile: Profile,
    started_at: Moment,
    /// The start of the request, or the end of the last pause of this process.
    listening_since: Moment,
    /// The time from the last contact with the peer until the start of the request.
    since_contact: Duration,
    /// True if the peer may have been lost long ago.
    is_late: bool,
    replies: ReplySeries,
    are_addresses_free: bool,
}

impl TiebreakerWait {
    pub(super) fn new(
        claimant: Claimant,
        profile: Profile,
        now: Moment,
        loss: PeerLoss,
    ) -> TiebreakerWait {
        let max_gap = match claimant {
            Claimant::Primary => probe_delay(&profile),
            Claimant::Successor | Claimant::Dataless => profile.promote,
        };

        TiebreakerWait {
            claimant,
            profile,
            started_at: now,
            listening_since: now,
            since_contact: loss.since_contact,
            is_late: loss.is_late,
            replies: ReplySeries::new(max_gap),
            are_addresses_free: false,
        }
    }

    /// Gives the peer its time to respond again, because this process was paused until `now`.
    pub(super) fn resume_after_pause(&mut self, now: Moment) {
        self.listening_since = now;
        self.is_late = true;
    }

    pub(super) fn record_reply(&mut self, now: Moment) {
        self.replies.record_reply(now);
    }

    /// Records that no virtual IP has answered a probe.
    pub(super) fn record_free_addresses(&mut self) {
        self.are_addresses_free = true;
    }

    /// Returns true if the virtual IPs must be probed now.
    pub(super) fn is_probe_due(&self, now: Moment) -> bool {
        self.claimant == Claimant::Successor
            && !self.are_addresses_free
            && self.time_since_contact(now) >= self.profile.degrade + probe_delay(&self.profile)
    }

    /// Returns true if the replies so far allow this node to continue without its peer.
    pub(super) fn allows_continuing(&self) -> bool {
        let Some((first, last)) = self.replies.span else {
            return false;
        };

        // A node that reaches the tiebreaker also reaches a live peer, so only the time with
        // replies counts as time in which the peer could have objected.
        let listened = last.saturating_sub(first.max(self.listening_since));
        let profile = &self.profile;
        let until_probe_ends = probe_delay(profile) + probe_duration(profile);

        match self.claimant {
            Claimant::Primary => {
                let has_missed_nothing =
                    first.saturating_sub(self.started_at) <= probe_delay(profile);
                has_missed_nothing
                    && listened >= until_probe_ends
                    && self.time_since_contact(last) >= profile.degrade + until_probe_ends
            }
            Claimant::Successor => {
                self.are_addresses_free && listened >= self.time_to_listen(first)
            }
            Claimant::Dataless => listened >= self.time_to_listen(first),
        }
    }

    /// Returns how long a node that is not serving waits for its peer after the `first` reply. That
    /// is longer if it may have been cut off, because a connection takes longer than a ping.
    fn time_to_listen(&self, first: Moment) -> Duration {
        let shortest = self.profile.heartbeat_interval * 5;
        let is_reply_late =
            first.saturating_sub(self.started_at) > self.profile.consent_timeout + shortest;

        if self.is_late || is_reply_late {
            self.profile.promote.max(PEER_CONNECT_TIME)
        } else {
            shortest
        }
    }

    fn time_since_contact(&self, now: Moment) -> Duration {
        self.since_contact + now.saturating_sub(self.started_at)
    }
}
