//! Parses `keepalived.conf`, which consists of words and blocks in braces.
//!
//! A [`Statement`] records which of its words the importer has consumed, and [`report_unused`]
//! adds a note for all others. Nothing can therefore be dropped by omission.

use crate::import::Notes;
use std::cell::Cell;
use std::iter::Peekable;
use std::str::Chars;

/// The maximum nesting depth of blocks. Real files have three levels.
const MAX_DEPTH: usize = 16;

/// A keyword with its arguments and block.
#[derive(Debug, Default)]
pub(super) struct Statement {
    pub(super) line: u32,
    /// The keyword and the arguments, each with whether it has been consumed.
    words: Vec<(String, Cell<bool>)>,
    pub(super) block: Vec<Statement>,
    /// True if a note covers the whole statement, including its block.
    is_reported: Cell<bool>,
}

impl Statement {
    /// Returns a word without consuming it. The keyword has the index 0.
    pub(super) fn peek(&self, index: usize) -> Option<&str> {
        self.words.get(index).map(|(word, _)| word.as_str())
    }

    /// Returns all words without consuming them.
    pub(super) fn peek_all(&self) -> impl Iterator<Item = &str> {
        self.words.iter().map(|(word, _)| word.as_str())
    }

    pub(super) fn keyword(&self) -> &str {
        self.peek(0).unwrap_or_default()
    }

    /// Returns the first argument without consuming it, or an empty string.
    pub(super) fn name(&self) -> &str {
        self.peek(1).unwrap_or_default()
    }

    /// Returns the statement of the block that has this keyword. As in keepalived, the last counts.
    pub(super) fn find(&self, keyword: &str) -> Option<&Statement> {
        self.block.iter().rfind(|inner| inner.keyword() == keyword)
    }

    /// Consumes a word and the keyword.
    pub(super) fn take(&self, index: usize) -> Option<&str> {
        let (word, is_used) = self.words.get(index)?;
        is_used.set(true);
        self.words[0].1.set(true);
        Some(word)
    }

    /// Consumes the first argument if `parse` accepts it.
    pub(super) fn take_parsed<T>(&self, parse: impl FnOnce(&str) -> Option<T>) -> Option<T> {
        let value = parse(self.peek(1)?)?;
        self.take(1);
        Some(value)
    }

    /// Consumes the arguments `NAME VALUE`, and returns the value.
    pub(super) fn take_option(&self, name: &str) -> Option<&str> {
        let index = self.peek_all().skip(1).position(|word| word == name)? + 1;
        let value = self.take(index + 1)?;
        self.take(index);
        Some(value)
    }

    /// Consumes the keyword, and returns the statements of the block.
    pub(super) fn take_block(&self) -> &[Statement] {
        self.take(0);
        &self.block
    }

    /// Returns true if the keyword has been consumed, or the statement has been reported.
    pub(super) fn is_used(&self) -> bool {
        self.is_reported.get() || self.words.first().is_some_and(|(_, is_used)| is_used.get())
    }

    /// Covers the whole statement with a note that requires action.
    pub(super) fn report_action(&self, notes: &mut Notes, text: impl Into<String>) {
        self.is_reported.set(true);
        notes.add_action_required_note(self.line, self.keyword(), text);
    }

    /// Covers the whole statement with an informational note.
    pub(super) fn report_info(&self, notes: &mut Notes, text: impl Into<String>) {
        self.is_reported.set(true);
        notes.add_info(self.line, self.keyword(), text);
    }
}

/// Adds a note for each statement and argument that has been neither consumed nor reported.
pub(super) fn report_unused(statements: &[Statement], notes: &mut Notes) {
    const ADVICE: &str = "Check what it does and whether you need it";
    for statement in statements
        .iter()
        .filter(|statement| !statement.is_reported.get())
    {
        let keyword = statement.keyword();
        if keyword.starts_with(['$', '@']) {
            let text = "`$` definitions and `@` conditions are not supported: expand them \
                        manually and import again";
            statement.report_action(notes, text);
        } else if statement.is_used() {
            let unused = statement.words.iter().filter(|(_, is_used)| !is_used.get());
            let unused: Vec<&str> = unused.map(|(word, _)| word.as_str()).collect();
            if !unused.is_empty() {
                let text = format!("`{}` was not imported. {ADVICE}", unused.join(" "));
                notes.add_action_required_note(statement.line, keyword, text);
            }
            report_unused(&statement.block, notes);
        } else if keyword.starts_with("include") {
            let text = format!(
                "{} was not found: copy it next to the file, or paste its content into the file, \
                 and import again",
                statement.name()
            );
            statement.report_action(notes, text);
        } else {
            statement.report_action(notes, format!("it was not imported. {ADVICE}"));
        }
    }
}

#[derive(Debug, PartialEq)]
enum Token {
    Word(String),
    Open,
    Close,
}

/// Parses a file into statements.
///
/// # Errors
/// Returns the line number and a description of the first syntax error.
pub(super) fn parse_statements(text: &str) -> Result<Vec<Statement>, (u32, &'static str)> {
    // A stack with the statements of each open block. Each block belongs to the last statement of
    // the block below it.
    let mut open: Vec<Vec<Statement>> = vec![Vec::new()];
    for (content, line) in text.lines().zip(1..) {
        let mut begun = false;
        for token in tokenize(content).ok_or((line, "unterminated quotation mark"))? {
            let within = open
                .last_mut()
                .expect("the block stack should not be empty");
            match token {
                Token::Word(word) if begun => within
                    .last_mut()
                    .expect("the current statement should exist")
                    .words
                    .push((word, Cell::default())),
                Token::Word(word) => {
                    within.push(Statement {
                        line,
                        words: vec![(word, Cell::default())],
                        ..Statement::default()
                    });
                    begun = true;
                }
                Token::Open if within.is_empty() => return Err((line, "this block has no name")),
                Token::Open if open.len() > MAX_DEPTH => {
                    return Err((line, "blocks are nested too deeply"));
                }
                Token::Open => {
                    open.push(Vec::new());
                    begun = false;
                }
                Token::Close => {
                    let block = open.pop().expect("the block stack should not be empty");
                    let opener = open.last_mut().and_then(|within| within.last_mut());
                    let opener = opener.ok_or((line, "unmatched closing brace"))?;
                    opener.block.extend(block);
                    begun = false;
                }
            }
        }
    }
    let all = open.remove(0);
    match all.last() {
        Some(last) if !open.is_empty() => Err((last.line, "this block is not closed")),
        _ => Ok(all),
    }
}

/// Splits a line into tokens. Returns `None` if a quotation mark is unterminated.
fn tokenize(line: &str) -> Option<Vec<Token>> {
    let mut tokens = Vec::new();
    let mut chars = line.chars().peekable();
    while let Some(&ch) = chars.peek() {
        match ch {
            '#' | '!' => break,
            '{' | '}' => {
                chars.next();
                tokens.push(if ch == '{' { Token::Open } else { Token::Close });
            }
            _ if ch.is_whitespace() => drop(chars.next()),
            _ => tokens.push(Token::Word(read_word(&mut chars)?)),
        }
    }
    Some(tokens)
}

/// Reads a word up to the next space or brace. Inside quotation marks and `${NAME}`, these are
/// ordinary characters.
fn read_word(chars: &mut Peekable<Chars<'_>>) -> Option<String> {
    let mut word = String::new();
    while let Some(&ch) = chars.peek() {
        match ch {
            '"' | '\'' => {
                chars.next();
                loop {
                    match chars.next()? {
                        '\\' if chars.peek() == Some(&ch) => word.extend(chars.next()),
                        end if end == ch => break,
                        other => word.push(other),
                    }
                }
            }
            '{' if word.ends_with('$') => {
                for inner in chars.by_ref() {
                    word.push(inner);
                    if inner == '}' {
                        break;
                    }
                }
            }
            '{' | '}' | '#' | '!' => break,
            _ if ch.is_whitespace() => break,
            _ => {
                chars.next();
                word.push(ch);
            }
        }
    }
    Some(word)
}
