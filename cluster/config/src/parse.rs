//! Parses and formats configuration values. The functions perform no I/O and never panic, whatever
//! the input.

use super::limits;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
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
    parse_unlimited_duration(text).filter(|duration| *duration <= limits::MAX_DURATION)
}

pub fn parse_unlimited_duration(text: &str) -> Option<Duration> {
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
            return Some(total);
        }
        rest = tail;
    }
}

/// Parses `ADDRESS[/PREFIX]`. As for `ip address`, the default is the length of a single host. The
/// length of a local network would make the meaning of a file depend on the state of an interface.
pub(super) fn parse_cidr(text: &str) -> Option<(IpAddr, u8)> {
    let mut parts = text.trim().splitn(2, '/');
    let address: IpAddr = parts.next()?.parse().ok()?;
    let longest = if address.is_ipv4() { 32 } else { 128 };
    let prefix = parts.next().map_or(Ok(longest), str::parse).ok()?;
    (1..=longest).contains(&prefix).then_some((address, prefix))
}

/// Parses the address of a host. A prefix length, as `ip address` prints it, is ignored.
pub fn parse_host_address(text: &str) -> Option<IpAddr> {
    let (address, prefix) = parse_cidr(text)?;
    (!is_network_or_broadcast(address, prefix)).then_some(address)
}

/// IPv6 and the two smallest sizes of IPv4 subnets have no such addresses.
pub(super) fn is_network_or_broadcast(address: IpAddr, prefix: u8) -> bool {
    let (IpAddr::V4(address), ..=30) = (address, prefix) else {
        return false;
    };
    let host_bits = u32::MAX >> prefix;
    [0, host_bits].contains(&(address.to_bits() & host_bits))
}

/// Parses the address and port of a check. `localhost` needs no lookup, which could fail and so
/// restart a healthy application.
pub(super) fn parse_check_address(text: &str) -> Option<SocketAddr> {
    let address = match text.trim().split_once(':') {
        Some((host, port)) if host.eq_ignore_ascii_case("localhost") => {
            SocketAddr::new(Ipv4Addr::LOCALHOST.into(), port.parse().ok()?)
        }
        _ => text.trim().parse().ok()?,
    };
    (address.port() > 0).then_some(address)
}

/// Returns true if a duration has the unit `M`, which means months but is mostly meant as minutes.
pub fn has_ambiguous_time_unit(text: &str) -> bool {
    text.split(|c: char| !c.is_alphabetic())
        .any(|unit| unit == "M")
}

/// Parses a rate in bytes per second. Unlike in a size, `mb` could also mean bits.
pub fn parse_rate(text: &str) -> Option<u64> {
    let size = text.trim().strip_suffix("/s")?.trim_end();
    if size.ends_with('b') && !size.ends_with("ib") {
        return None;
    }
    parse_size(size)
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

/// Parses a non-zero size in bytes, such as `1.5TB`. B, kB, MB, GB and TB are powers of 1000. KiB,
/// MiB, GiB, TiB and their first letters are powers of 1024, as for `truncate` and `lvcreate`.
///
/// Returns `None` on overflow, and for a unit that is written like bits, as in `100Mb`.
pub fn parse_size(text: &str) -> Option<u64> {
    let text = text.trim();
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit() && c != '.')?);
    let unit = unit.trim();
    if unit.starts_with(char::is_uppercase) && unit.ends_with('b') {
        return None;
    }
    let unit: u128 = match unit.to_ascii_lowercase().as_str() {
        "b" if !number.contains('.') => 1,
        "kb" => 1_000,
        "mb" => 1_000_000,
        "gb" => 1_000_000_000,
        "tb" => 1_000_000_000_000,
        "k" | "kib" => 1 << 10,
        "m" | "mib" => 1 << 20,
        "g" | "gib" => 1 << 30,
        "t" | "tib" => 1 << 40,
        _ => return None,
    };

    // Floating point would make 4.35TB a byte too small.
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits: u128 = format!("{whole}{fraction}").parse().ok()?;
    let scale = 10_u128.checked_pow(fraction.len().try_into().ok()?)?;
    let bytes = u64::try_from(digits.checked_mul(unit)? / scale).ok()?;
    (bytes > 0).then_some(bytes)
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
            "1,5MB/s",
            "-1MB/s",
            "99999999999TiB/s",
            "5mb/s",
            "é/s",
        ] {
            assert_eq!(parse_rate(text), None, "{text}");
        }
    }

    #[test]
    fn parses_sizes_as_people_write_them() {
        for (text, expected) in [
            ("10G", 10 << 30),
            ("512m", 512 << 20),
            ("10gib", 10 << 30),
            ("10 gb", 10_000_000_000),
            ("1.5TB", 1_500_000_000_000),
            ("4.35TB", 4_350_000_000_000),
            ("0.5G", 1 << 29),
        ] {
            assert_eq!(parse_size(text), Some(expected), "{text}");
        }
        for text in [
            "100Mb", "1Gib", "1.5B", "1.2.3G", ".G", "1,5G", "10", "0.0G",
        ] {
            assert_eq!(parse_size(text), None, "{text}");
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
    fn parses_addresses_as_people_write_them() {
        for text in ["10.0.0.1", " 10.0.0.1", "10.0.0.1/24"] {
            assert_eq!(parse_host_address(text), Some([10, 0, 0, 1].into()));
        }
        for text in [
            "",
            "node1",
            "10.0.0.1/33",
            "10.0.0.0/24",
            "10.0.0.1/",
            "10.0.0.1:80",
        ] {
            assert_eq!(parse_host_address(text), None, "{text}");
        }

        let expected = "127.0.0.1:8080".parse().ok();
        assert_eq!(parse_check_address("localhost:8080"), expected);
        for text in ["localhost", "localhost:0", "db.example.org:80"] {
            assert_eq!(parse_check_address(text), None, "{text}");
        }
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
