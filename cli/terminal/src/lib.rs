//! Writes to standard output, for both the commands and the demo.

use serde::Serialize;
use serde_json::json;
use std::io::{IsTerminal, Write};

/// The schema version of every JSON object. Later versions only add keys.
pub const SCHEMA: u32 = 1;

/// Writes and flushes text. Errors are ignored, because a reader that has exited must not stop a
/// running engine.
pub fn print_text(text: &str) {
    let mut out = std::io::stdout().lock();
    let _ = out.write_all(text.as_bytes());
    let _ = out.flush();
}

/// Writes one line.
pub fn print_line(line: &str) {
    print_text(&format!("{line}\n"));
}

/// Writes one JSON object, with its schema version.
pub fn print_json(value: &impl Serialize) {
    let mut value = json!(value);
    value["schema"] = SCHEMA.into();
    print_line(&value.to_string());
}

/// Returns true if colours should be used on `stream`.
pub fn should_use_colours(stream: &impl IsTerminal) -> bool {
    stream.is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
}
