//! Converts the time of a module's next automatic attempt to the wall clock, for its status.

use crate::daemon::mailbox::format_rfc3339;
use cluster_core::Moment;
use std::time::SystemTime;

/// The last conversion. Repeating it could give a slightly different time, which would count as a
/// change of the status and be sent to the other nodes.
#[derive(Default)]
pub struct NextAttempt {
    converted: Option<(Moment, String)>,
}

impl NextAttempt {
    /// Returns `at` in RFC 3339 format, or `None` if no attempt is scheduled.
    pub fn format(&mut self, at: Option<Moment>, now: Moment) -> Option<String> {
        let at = at?;
        if self.converted.as_ref().is_none_or(|(last, _)| *last != at) {
            let time = SystemTime::now() + at.saturating_sub(now);
            self.converted = Some((at, format_rfc3339(time)));
        }
        self.converted.as_ref().map(|(_, text)| text.clone())
    }
}
