//! Times that can be compared, shifted and formatted, whatever a file or a peer supplies.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The end of the year 9999, in milliseconds.
const MAX_MILLIS: f64 = 253_402_300_799_000.0;

/// A time (RFC 3339).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)] // of the milliseconds
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(try_from = "String", into = "String")]
pub struct Timestamp(u64);

impl Timestamp {
    pub fn seconds_since(self, earlier: Timestamp) -> f64 {
        (self.0 as f64 - earlier.0 as f64) / 1000.0
    }

    pub fn add_seconds(self, seconds: f64) -> Timestamp {
        Timestamp((self.0 as f64 + seconds * 1000.0).round().min(MAX_MILLIS) as u64)
    }
}

impl From<SystemTime> for Timestamp {
    fn from(time: SystemTime) -> Timestamp {
        let age = time.duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO);
        Timestamp(0).add_seconds(age.as_secs_f64())
    }
}

impl TryFrom<String> for Timestamp {
    type Error = humantime::TimestampError;

    fn try_from(text: String) -> Result<Timestamp, Self::Error> {
        humantime::parse_rfc3339(&text).map(Timestamp::from)
    }
}

impl From<Timestamp> for String {
    fn from(time: Timestamp) -> String {
        humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(time.0)).to_string()
    }
}
