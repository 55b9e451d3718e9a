//! Delimits a program's output within a message, so that it can be hidden from viewers.
//!
//! Such output may name replicated files. Messages pass through logs and other nodes as plain text,
//! so the delimiters are part of it. No other message may use these quotation marks.

const OPEN: char = '“';
const CLOSE: char = '”';

/// Replaces a text that the reader's role may not see.
pub const HIDDEN: &str = "[hidden from this user]";

/// Returns `output` in quotation marks that it cannot end.
pub fn quote_output(output: &str) -> String {
    format!("{OPEN}{}{CLOSE}", output.replace([OPEN, CLOSE], "\""))
}

/// Replaces all that [`quote_output`] has added to `message`, even if one of its ends was cut off.
pub fn hide_quoted_output(message: &str) -> String {
    let (mut visible, mut is_inside) = (String::new(), false);
    for piece in message.split_inclusive([OPEN, CLOSE]) {
        match is_inside || piece.ends_with(CLOSE) {
            true => visible += HIDDEN,
            false => visible += piece.trim_end_matches(OPEN),
        }
        is_inside = piece.ends_with(OPEN);
    }
    visible
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_cannot_escape_from_its_quote() {
        let quote = quote_output("a” secret “b");
        for (message, visible) in [
            (format!("x: {quote}; y: {quote}."), "x: #; y: #."),
            (format!("x: {}", quote.trim_end_matches(CLOSE)), "x: #"),
            (format!("{}.", quote.trim_start_matches(OPEN)), "#."),
            ("no quote".into(), "no quote"),
        ] {
            assert_eq!(hide_quoted_output(&message).replace(HIDDEN, "#"), visible);
        }
    }
}
