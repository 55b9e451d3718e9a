//! Masks known secrets in free text.

use super::{REMOVED, redact_url};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::PathBuf;

/// The length in bytes below which a value is not masked, because it would match by chance.
const MIN_LEN: usize = 4;
/// The length in bytes from which a secret is also masked inside a longer word.
const DISTINCTIVE_LEN: usize = 8;
/// The texts that mark where a message was shortened, possibly in the middle of a secret.
const ELLIPSES: [&str; 2] = ["…", "..."];
/// Words that our own messages need, and that are common in the settings: as a user name, and as
/// the actions of a fence agent.
const PUBLIC_WORDS: [&str; 4] = ["understudy", "status", "monitor", "reboot"];

/// The strings that must not appear in any output.
#[derive(Clone, Default)]
pub struct Secrets {
    patterns: BTreeSet<String>,
    /// A file or directory whose secrets may be missing, because it could not be read.
    pub unreadable: Option<PathBuf>,
}

impl Secrets {
    /// Derives the patterns from secret `values`. Those that equal a `public` value are omitted,
    /// such as a node's name among the arguments of a fence agent.
    pub(super) fn new(values: &[String], public: &BTreeSet<String>) -> Secrets {
        let mut patterns = BTreeSet::new();
        for value in values {
            for part in list_parts(value.trim()) {
                if part.len() >= MIN_LEN
                    && !public.contains(part)
                    && !PUBLIC_WORDS.contains(&part)
                    && part.trim_end_matches('/').parse::<IpAddr>().is_err()
                    && !is_long_option(part)
                    && !is_file_path(part)
                {
                    patterns.extend([
                        part.to_owned(),
                        part.escape_debug().to_string(),
                        decode_percent_escapes(part),
                    ]);
                }
            }
        }
        patterns.retain(|pattern| pattern.len() >= MIN_LEN);
        Secrets {
            patterns,
            unreadable: None,
        }
    }

    /// Adds the secrets of `other`, as long as there are fewer than `max_count` in total.
    pub fn merge(&mut self, other: &Secrets, max_count: usize) {
        let available = max_count.saturating_sub(self.patterns.len());
        let new = other.patterns.difference(&self.patterns).take(available);
        let new: Vec<String> = new.cloned().collect();
        self.patterns.extend(new);
    }

    /// Returns `text` without the secrets. The credentials and query of any URL, and values such as
    /// that of `password=`, are also removed, because a script may have them from elsewhere.
    pub fn mask(&self, text: &str) -> String {
        let mut ranges = Vec::new();
        let ellipses = ELLIPSES.iter().flat_map(|mark| text.match_indices(mark));
        let ellipses: Vec<(usize, &str)> = ellipses.collect();
        for pattern in &self.patterns {
            let matches = text.match_indices(pattern.as_str());
            let matches = matches.map(|(at, _)| (at, at + pattern.len()));
            ranges.extend(matches.filter(|&(start, end)| {
                pattern.len() >= DISTINCTIVE_LEN
                    || (can_precede_value(&text[..start])
                        && !text[end..].starts_with(char::is_alphanumeric))
            }));
            for &(at, ellipsis) in &ellipses {
                let after = at + ellipsis.len();
                for (split, _) in pattern.char_indices() {
                    let (head, tail) = pattern.split_at(split);
                    if head.len() >= MIN_LEN && text[..at].ends_with(head) {
                        ranges.push((at - head.len(), at));
                    }
                    if tail.len() >= MIN_LEN && text[after..].starts_with(tail) {
                        ranges.push((after, after + tail.len()));
                    }
                }
            }
        }
        ranges.sort_unstable();
        let (mut masked, mut position) = (String::new(), 0);
        for (start, end) in ranges {
            if start > position || masked.is_empty() {
                masked += &text[position..start];
                masked += REMOVED;
            }
            position = position.max(end);
        }
        masked += &text[position..];
        let words = masked.split_inclusive(char::is_whitespace);
        words.map(mask_credentials_in_word).collect()
    }
}

/// Returns true if `text` ends between words, with a short option such as `-p`, or with the escape
/// sequence of a colour.
fn can_precede_value(text: &str) -> bool {
    let Some(rest) = text.strip_suffix(char::is_alphanumeric) else {
        return true;
    };
    let is_option = rest
        .strip_suffix('-')
        .is_some_and(|before| !before.ends_with(char::is_alphanumeric) && !before.ends_with('-'));
    let is_colour = rest
        .trim_end_matches(|c: char| c.is_ascii_digit() || c == ';')
        .ends_with("\x1b[");
    is_option || is_colour
}

/// Returns `value` and those of its parts that a program may print on their own, such as the
/// password in a URL or a command line.
fn list_parts(value: &str) -> Vec<&str> {
    let mut parts = vec![value];
    let mut follows_option = false;
    for word in value.split_whitespace() {
        let word = word.trim_matches(['"', '\'']);
        // An ordinary word of a sentence or shell command would be masked in unrelated messages.
        let letters = word.trim_end_matches([':', ';', ',']);
        let is_ordinary =
            letters.len() < DISTINCTIVE_LEN && letters.bytes().all(|b| b.is_ascii_lowercase());
        if follows_option || !is_ordinary {
            let (is_url, rest) = word
                .split_once("://")
                .map_or((false, word), |(_, rest)| (true, rest));
            let is_separator = |c: char| "=:@&?#;,\"'".contains(c) || (is_url && c == '/');
            parts.push(word);
            parts.extend(word.split_once('=').map(|(_, value)| value));
            // The name of an assignment is not secret, unlike base64 text before its padding.
            let pieces = rest.split_inclusive(is_separator);
            let pieces = pieces.filter(|piece| !piece.ends_with('=') || word.ends_with('='));
            parts.extend(pieces.map(|piece| piece.trim_end_matches(is_separator)));
            // A short option may be joined to its value, as in `-pSECRET`.
            if word.starts_with('-') && !word.starts_with("--") {
                parts.extend(word.get(2..));
            }
        }
        follows_option = word.starts_with('-') || word.ends_with([':', '=']) || word == "Bearer";
    }
    parts
}

fn is_long_option(text: &str) -> bool {
    text.starts_with("--") && text.bytes().all(|b| b.is_ascii_lowercase() || b == b'-')
}

/// Returns true if `text` is a path in one of the standard directories. Errors need such a path. A
/// leading slash alone proves nothing, because a password in base64 may have one.
fn is_file_path(text: &str) -> bool {
    const DIRECTORIES: &[&str] = &[
        "/bin/", "/dev/", "/etc/", "/home/", "/mnt/", "/opt/", "/root/", "/run/", "/sbin/",
        "/srv/", "/tmp/", "/usr/", "/var/",
    ];

    let is_plain = |c: char| c.is_alphanumeric() || "/._-".contains(c);
    DIRECTORIES.iter().any(|dir| text.starts_with(dir)) && text.chars().all(is_plain)
}

fn decode_percent_escapes(text: &str) -> String {
    let mut pieces = text.split('%');
    let mut bytes = Vec::from(pieces.next().unwrap_or_default());
    for piece in pieces {
        match piece
            .get(..2)
            .and_then(|digits| u8::from_str_radix(digits, 16).ok())
        {
            Some(byte) => bytes.extend([byte].into_iter().chain(piece[2..].bytes())),
            None => bytes.extend("%".bytes().chain(piece.bytes())),
        }
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Masks a `word`, which may end with white space, by its form alone.
fn mask_credentials_in_word(word: &str) -> String {
    let (text, space) = word.split_at(word.trim_end().len());
    let text = if text.contains("://") && text.contains(['@', '?']) {
        redact_url(text)
    } else {
        text.to_owned()
    };
    let is_credential = |&(at, _): &(usize, &str)| {
        let name = text[..at].to_ascii_lowercase();
        ["password", "passwd", "secret", "token"]
            .iter()
            .any(|end| name.ends_with(end))
    };
    match text.match_indices('=').find(is_credential) {
        Some((at, _)) => format!("{}={REMOVED}{space}", &text[..at]),
        None => text + space,
    }
}
