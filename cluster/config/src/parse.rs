//! Parses and formats configuration values. The functions perform no I/O and never panic, whatever
//! the input.

use super::limits;
use std::time::Duration;

/// Describes a valid duration, for error messages.
pub(super) const DURATION: &str =
    "a duration with a unit, such as \"200ms\", \"5s\", \"1m30s\" or \"24h\", of at most one year";
/// Describes a valid rate.
pub(super) const RATE: &str = "a rate with a unit, such as \"100MiB/s\" or \"50MB/s\"";
/// Describes a valid name.
pub(super) const NAME: &str =
    "at most 64 letters, digits, `.`, `_` and `-`, not beginning with `.` or `-`";
/// Describes a valid display name.
pub(super) const LABEL: &str = "1 to 128 characters without control characters";
/// Describes a valid interface name.
pub(super) const INTERFACE: &str = "the name of an interface, such as \"eth0\"";

/// Returns true for a valid name of a cluster, node or module. Such names are used as directory
/// names and in unit names and URLs.
pub fn is_valid_name(text: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
    !text.is_empty()
        && text.len() <= limits::MAX_NAME_LEN
        && text.chars().all(is_allowed)
        && !text.starts_with(['.', '-'])
}

pub(super) fn is_valid_label(text: &str) -> bool {
    !text.is_empty()
        && text.chars().count() <= limits::MAX_LABEL_LEN
        && !text.chars().any(char::is_control)
}

pub(super) fn is_valid_interface_name(text: &str) -> bool {
    let is_allowed = |c: char| !c.is_whitespace() && !c.is_control() && !matches!(c, '/' | ':');
    !text.is_empty()
        && text.len() <= limits::MAX_INTERFACE_NAME_LEN
        && text.chars().all(is_allowed)
        && text != "."
        && text != ".."
}

/// Returns true if `label` is a valid address label on `interface`. Programs that use the C library
/// find an address's interface only if its label has this form.
pub(super) fn is_valid_address_label(label: &str, interface: &str) -> bool {
    let parts = label.split_once(':');
    label.len() <= limits::MAX_INTERFACE_NAME_LEN
        && parts.is_some_and(|(name, alias)| name == interface && is_valid_interface_name(alias))
}

/// Parses a duration of at most [`limits::MAX_DURATION`], so that adding it to a clock cannot
/// overflow.
pub fn parse_duration(text: &str) -> Option<Duration> {
    if text == "0" {
        return Some(Duration::ZERO);
    }
    // `humantime` panics on some sums that overflow, so pass it one number and unit at a time.
    let (mut total, mut rest) = (Duration::ZERO, text);
    loop {
        let unit = rest.find(char::is_alphabetic)?;
        let next = rest[unit..].find(|c: char| c.is_ascii_digit());
        let (term, tail) = rest.split_at(next.map_or(rest.len(), |at| unit + at));
        total = total.checked_add(humantime::parse_duration(term).ok()?)?;
        if tail.is_empty() {
            return (total <= limits::MAX_DURATION).then_some(total);
        }
        rest = tail;
    }
}

/// Parses a rate in bytes per second.
pub(super) fn parse_rate(text: &str) -> Option<u64> {
    parse_size(text.trim().strip_suffix("/s")?)
}

/// Describes a valid disk space limit, for error messages.
pub(super) const BUDGET: &str = "a size with a unit, such as \"10GiB\", or \"0B\" for none";

/// Parses a disk space limit in bytes. Unlike other sizes, it may be `0B`.
pub(super) fn parse_size_limit(text: &str) -> Option<u64> {
    if text.trim() == "0B" {
        Some(0)
    } else {
        parse_size(text)
    }
}

/// Parses a non-zero size in bytes: an integer followed by B, kB, MB, GB or TB (powers of 1000), or
/// KiB, MiB, GiB or TiB (powers of 1024).
///
/// Units are case-sensitive, so that `100Mb` (megabits) is not mistaken for megabytes. Returns
/// `None` on overflow.
pub fn parse_size(text: &str) -> Option<u64> {
    let text = text.trim();
    let digits = text
        .find(|c: char| !c.is_ascii_digit())
        .unwrap_or(text.len());
    let (number, unit) = text.split_at(digits);
    let unit: u64 = match unit.trim() {
        "B" => 1,
        "kB" | "KB" => 1_000,
        "MB" => 1_000_000,
        "GB" => 1_000_000_000,
        "TB" => 1_000_000_000_000,
        "KiB" => 1 << 10,
        "MiB" => 1 << 20,
        "GiB" => 1 << 30,
        "TiB" => 1 << 40,
        _ => return None,
    };
    number
        .parse::<u64>()
        .ok()?
        .checked_mul(unit)
        .filter(|bytes| *bytes > 0)
}

/// Returns the candidate that is most similar to a mistyped word, or `None` if none is close
/// enough.
pub(super) fn find_closest_match<'a>(
    text: &str,
    candidates: impl IntoIterator<Item = &'a str>,
) -> Option<&'a str> {
    let text: String = text
        .to_lowercase()
        .chars()
        .take(limits::MAX_NAME_LEN)
        .collect();
    let distance_if_close = |candidate: &str| {
        let longest = candidate.chars().count().max(text.chars().count());
        Some(strsim::osa_distance(&text, candidate))
            .filter(|distance| *distance <= longest.div_ceil(3))
    };
    candidates
        .into_iter()
        .filter_map(|candidate| Some((distance_if_close(candidate)?, candidate)))
        .min_by_key(|(distance, _)| *distance)
        .map(|(_, candidate)| candidate)
}

/// Joins alternatives as `a, b or c`.
pub(super) fn join_alternatives(items: &[&str]) -> String {
    match items {
        [] => "nothing".into(),
        [only] => (*only).into(),
        [first @ .., last] => format!("{} or {last}", first.join(", ")),
    }
}

/// Quotes `text` for an error message, truncated to fit on one line.
pub(super) fn quote_truncated(text: &str) -> String {
    let mut short: String = text.chars().take(limits::MAX_QUOTED_LEN).collect();
    if short.len() < text.len() {
        short.push('…');
    }
    format!("{short:?}")
}

/// Formats arbitrary text as a TOML basic string.
pub(super) fn quote_toml_string(text: &str) -> String {
    let escaped = |c: char| match c {
        '"' => "\\\"".into(),
        '\\' => "\\\\".into(),
        c if c.is_control() => format!("\\u{:04X}", u32::from(c)),
        c => c.to_string(),
    };
    format!("\"{}\"", text.chars().map(escaped).collect::<String>())
}

/// Returns true if `text` is a host name as in RFC 1123 that fits the kernel's limit.
pub fn is_valid_hostname(text: &str) -> bool {
    let is_label = |label: &str| {
        label.starts_with(|c: char| c.is_ascii_alphanumeric())
            && label.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
    };
    text.len() <= 64 && text.split('.').all(is_label)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_durations() {
        for (text, expected) in [
            ("5s", Some(5_000)),
            ("1m30s", Some(90_000)),
            ("200ms", Some(200)),
            ("0s", Some(0)),
            (" 1min 1.5 s ", Some(61_500)),
            ("24h", Some(86_400_000)),
        ] {
            assert_eq!(
                parse_duration(text),
                expected.map(Duration::from_millis),
                "{text}"
            );
        }
        for text in [
            "",
            "5",
            "s",
            "-1s",
            "5 parsecs",
            "400days",
            "99999999999999999999s",
            "18446744073709551615s 1000000000ns",
            "18446744073709551615.5s500ms",
            "1s 0",
        ] {
            assert_eq!(parse_duration(text), None, "{text}");
        }
    }

    #[test]
    fn parses_rates() {
        for (text, expected) in [
            ("100MiB/s", Some(100 << 20)),
            ("50 MB/s", Some(50_000_000)),
            ("1GiB/s", Some(1 << 30)),
            ("7B/s", Some(7)),
        ] {
            assert_eq!(parse_rate(text), expected, "{text}");
        }
        for text in [
            "",
            "100",
            "100MiB",
            "MiB/s",
            "0MB/s",
            "1.5MB/s",
            "-1MB/s",
            "99999999999TiB/s",
            "5mb/s",
            "é/s",
        ] {
            assert_eq!(parse_rate(text), None, "{text}");
        }
    }

    #[test]
    fn parses_size_limits_including_zero() {
        assert_eq!(
            (
                parse_size_limit("10GiB"),
                parse_size_limit("0B"),
                parse_size_limit("5 MB")
            ),
            (Some(10 << 30), Some(0), Some(5_000_000))
        );
        assert!(
            ["", "0", "10", "1GiB/s", "-1B"]
                .iter()
                .all(|text| parse_size_limit(text).is_none())
        );
    }

    #[test]
    fn validates_names() {
        for text in ["a", "db-1", "web.site_2", &"x".repeat(64)] {
            assert!(is_valid_name(text), "{text}");
        }
        for text in [
            "",
            ".",
            "..",
            "-x",
            ".hidden",
            "a/b",
            "a b",
            "ä",
            &"x".repeat(65),
        ] {
            assert!(!is_valid_name(text), "{text}");
        }
    }

    #[test]
    fn suggests_closest_match() {
        let candidates = ["address", "interval", "on_failure", "fall"];
        assert_eq!(find_closest_match("adress", candidates), Some("address"));
        assert_eq!(
            find_closest_match("intervall", candidates),
            Some("interval")
        );
        assert_eq!(
            find_closest_match("onfailure", candidates),
            Some("on_failure")
        );
        assert_eq!(
            find_closest_match("On_Failure", candidates),
            Some("on_failure")
        );
        assert_eq!(find_closest_match("flal", candidates), Some("fall"));
        assert_eq!(find_closest_match("colour", candidates), None);
    }
}
