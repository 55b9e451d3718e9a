//! The destination ports of a load-balancing rule.

use serde::{Deserialize, Serialize};
use std::fmt;

/// An inclusive range of ports. It is never empty.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "(u16, u16)", into = "(u16, u16)")]
pub struct PortRange {
    first: u16,
    last: u16,
}

impl PortRange {
    /// All ports that a service can use.
    pub const ALL: PortRange = PortRange {
        first: 1,
        last: u16::MAX,
    };

    /// Returns the range that contains only `port`.
    pub const fn single(port: u16) -> PortRange {
        PortRange {
            first: port,
            last: port,
        }
    }

    /// Returns the ports from `first` to `last`, or `None` if `first` is 0 or greater than `last`.
    pub fn new(first: u16, last: u16) -> Option<PortRange> {
        (1..=last)
            .contains(&first)
            .then_some(PortRange { first, last })
    }

    /// Parses `PORT`, `FIRST-LAST` or `all`. Returns `None` if `text` is none of them.
    pub fn parse(text: &str) -> Option<PortRange> {
        if text == "all" {
            return Some(PortRange::ALL);
        }
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        PortRange::new(first.parse().ok()?, last.parse().ok()?)
    }

    /// Returns the lowest port.
    pub fn first(self) -> u16 {
        self.first
    }

    /// Returns the highest port.
    pub fn last(self) -> u16 {
        self.last
    }

    /// Returns true if the range contains exactly one port.
    pub fn is_single(self) -> bool {
        self.first == self.last
    }

    /// Returns true if `port` is in the range.
    pub fn contains(self, port: u16) -> bool {
        (self.first..=self.last).contains(&port)
    }

    /// Returns the ports that are in both ranges, or `None` if there are none.
    pub fn intersect(self, other: PortRange) -> Option<PortRange> {
        PortRange::new(self.first.max(other.first), self.last.min(other.last))
    }

    /// Returns a phrase for messages: `port 80`, `ports 5000-5099` or `all ports`.
    pub fn describe(self) -> String {
        if self == PortRange::ALL {
            "all ports".to_owned()
        } else if self.is_single() {
            format!("port {self}")
        } else {
            format!("ports {self}")
        }
    }
}

impl From<PortRange> for (u16, u16) {
    fn from(ports: PortRange) -> (u16, u16) {
        (ports.first, ports.last)
    }
}

/// Validates a range from a heartbeat. An invalid one would make nft reject the whole ruleset.
impl TryFrom<(u16, u16)> for PortRange {
    type Error = &'static str;

    fn try_from((first, last): (u16, u16)) -> Result<PortRange, Self::Error> {
        PortRange::new(first, last).ok_or("invalid port range")
    }
}

/// Formats the range as `PORT` or `FIRST-LAST`, which nft and [`PortRange::parse`] both accept.
impl fmt::Display for PortRange {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_single() {
            write!(formatter, "{}", self.first)
        } else {
            write!(formatter, "{}-{}", self.first, self.last)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_ranges_are_parsed_and_formatted() {
        for (text, formatted, described) in [
            ("80", "80", "port 80"),
            ("80-80", "80", "port 80"),
            ("5000-5099", "5000-5099", "ports 5000-5099"),
            ("all", "1-65535", "all ports"),
        ] {
            let ports = PortRange::parse(text).unwrap();
            assert_eq!(ports.to_string(), formatted);
            assert_eq!(ports.describe(), described);
        }
    }

    #[test]
    fn invalid_ranges_are_rejected() {
        for text in ["", "0", "0-9", "9-8", "1-65536", "5-", "-5", "1-2-3", "*"] {
            assert_eq!(PortRange::parse(text), None, "{text}");
        }
    }

    #[test]
    fn ranges_intersect_only_if_they_share_a_port() {
        let intersect = |a: &str, b: &str| {
            let [a, b] = [a, b].map(|text| PortRange::parse(text).unwrap());
            a.intersect(b)
        };
        assert_eq!(intersect("10-20", "21-30"), None);
        assert_eq!(intersect("10-20", "20-30"), Some(PortRange::single(20)));
        assert_eq!(intersect("all", "20-30"), PortRange::new(20, 30));
    }
}
