//! The importers of the `understudy` command, which convert the configuration of another product
//! into a module. They perform no I/O, and form a library so that the fuzz targets can call them.

pub mod import;
pub mod unit;

/// Replaces control characters with spaces, so that a name or path cannot break a message into
/// several lines.
pub fn to_single_line(text: &str) -> String {
    text.chars()
        .map(|c| if c.is_control() { ' ' } else { c })
        .collect()
}
