//! Elements of SafeKit's XML: macros put in place, and every attribute and element that nobody asks for told of.

use crate::import::{Notes, refused};
use fsrepl::report::Failure;
use roxmltree::{Document, Node, ParsingOptions};
use std::collections::BTreeMap;
use std::time::Duration;

/// Elements of a file: a real one has a hundred.
const ELEMENTS: u32 = 100_000;
/// Bytes of a value once its macros are in place: they may name one another.
const VALUE: usize = 4096;

/// The document of a file whose root is `root`.
///
/// # Errors
/// It is no such file, with the line.
pub(super) fn parse<'a>(file: &str, text: &'a str, root: &str) -> Result<Document<'a>, Failure> {
    // `<!DOCTYPE safe>` stands in every file. Entities are another matter: SafeKit has macros for that.
    if text.contains("<!ENTITY") {
        return Err(refused(
            format!("{file} defines entities"),
            "write out what they stand for, and remove their definitions",
        ));
    }
    let options = ParsingOptions {
        allow_dtd: true,
        nodes_limit: ELEMENTS,
        ..ParsingOptions::default()
    };
    let document = Document::parse_with_options(text, options).map_err(|error| {
        refused(
            format!("{file}:{}: it is no sound XML: {error}", error.pos().row),
            "correct it there",
        )
    })?;
    let found = document.root_element().tag_name().name().to_owned();
    if found != root {
        return Err(refused(
            format!("{file} begins with <{found}>, not with <{root}>"),
            "name SafeKit's own file",
        ));
    }
    Ok(document)
}

pub(super) fn elements<'a>(node: Node<'a, 'a>) -> impl Iterator<Item = Node<'a, 'a>> {
    node.children().filter(Node::is_element)
}

/// What has been read so far, beside the module itself.
pub(super) struct Reader<'a> {
    document: &'a Document<'a>,
    macros: BTreeMap<&'a str, String>,
    pub(super) notes: Notes,
}

/// What an element says of itself; who uses an attribute takes it out.
pub(super) struct Attributes {
    pub(super) line: u32,
    about: String,
    left: BTreeMap<String, String>,
}

impl Attributes {
    /// As it is, without blanks around it; what is empty says nothing.
    pub(super) fn take(&mut self, name: &str) -> Option<String> {
        self.left
            .remove(name)
            .map(|value| value.trim().to_owned())
            .filter(|value| !value.is_empty())
    }

    pub(super) fn is(&mut self, name: &str, word: &str) -> bool {
        self.take(name).is_some_and(|value| value == word)
    }

    /// Attributes of what is always so here, or is found out.
    pub(super) fn built_in(&mut self, names: &[&str]) {
        names.iter().for_each(|name| drop(self.left.remove(*name)));
    }
}

impl<'a> Reader<'a> {
    pub(super) fn new(file: &str, document: &'a Document<'a>) -> Reader<'a> {
        Reader {
            document,
            macros: BTreeMap::new(),
            notes: Notes::new(file),
        }
    }

    pub(super) fn line(&self, node: Node<'a, 'a>) -> u32 {
        self.document.text_pos_at(node.range().start).row
    }

    /// `<macro>`: holds for everything behind it.
    pub(super) fn define(&mut self, node: Node<'a, 'a>) {
        let (name, value) = (
            node.attribute("name").unwrap_or_default(),
            node.attribute("value").unwrap_or_default(),
        );
        let value = self.expanded(self.line(node), "<macro>", value);
        self.macros.insert(name, value);
    }

    /// A value with what stands for `%NAME%`.
    fn expanded(&mut self, line: u32, about: &str, value: &str) -> String {
        let (mut whole, mut rest) = (String::new(), value);
        while let Some((before, after)) = rest.split_once('%') {
            whole += before;
            rest = after;
            let named = after
                .split_once('%')
                .filter(|(name, _)| name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_'));
            let Some((name, behind)) = named.filter(|(name, _)| !name.is_empty()) else {
                whole.push('%');
                continue;
            };
            match self.macros.get(name) {
                Some(text) => whole += text,
                None => self.notes.todo(
                    line,
                    about,
                    format!("%{name}% is no macro of this file: write out what it stands for"),
                ),
            }
            rest = behind;
            if whole.len() > VALUE {
                break;
            }
        }
        whole += rest;
        if whole.len() > VALUE {
            self.notes.todo(
                line,
                about,
                format!("a value of more than {VALUE} bytes was left out"),
            );
            whole.clear();
        }
        whole
    }

    pub(super) fn open(&mut self, node: Node<'a, 'a>) -> Attributes {
        let (line, about) = (self.line(node), format!("<{}>", node.tag_name().name()));
        let left = node
            .attributes()
            .map(|one| {
                (
                    one.name().to_owned(),
                    self.expanded(line, &about, one.value()),
                )
            })
            .collect();
        Attributes { line, about, left }
    }

    /// To be called when all that is known was taken.
    pub(super) fn close(&mut self, attributes: Attributes) {
        let Attributes { line, about, left } = attributes;
        if !left.is_empty() {
            let names: Vec<String> = left.into_keys().collect();
            self.notes.todo(
                line,
                about,
                format!(
                    "nothing was made of {}: see what it does, and whether it is missed",
                    names.join(", ")
                ),
            );
        }
    }

    /// Those of these that are set, as a note of what takes their place.
    pub(super) fn replaced(&mut self, has: &mut Attributes, names: &[&str], by: &str) {
        let set: Vec<&str> = names
            .iter()
            .copied()
            .filter(|name| has.left.remove(*name).is_some())
            .collect();
        if !set.is_empty() {
            self.notes
                .say(has.line, &*has.about, format!("{}: {by}", set.join(", ")));
        }
    }

    /// An element that has no place where it stands.
    pub(super) fn unknown(&mut self, node: Node<'a, 'a>) {
        let about = format!("<{}>", node.tag_name().name());
        self.notes.todo(self.line(node), about, "nothing was made of it: it is not known here. See what it does, and whether it is missed");
    }

    /// Elements without content of their own that matters.
    pub(super) fn all_unknown(&mut self, node: Node<'a, 'a>) {
        elements(node).for_each(|child| self.unknown(child));
    }

    /// A time; `unit` is what a plain number means. None, and a note, if it is no time or none at all.
    pub(super) fn time(
        &mut self,
        has: &mut Attributes,
        name: &str,
        unit: &str,
    ) -> Option<Duration> {
        let value = has.take(name)?;
        let whole = if value.bytes().all(|byte| byte.is_ascii_digit()) {
            format!("{value}{unit}")
        } else {
            value.clone()
        };
        let time = humantime::parse_duration(&whole)
            .ok()
            .filter(|time| !time.is_zero());
        if time.is_none() {
            self.notes.say(
                has.line,
                &*has.about,
                format!(
                    "{name} = \"{value}\" is no time that could be taken over: the default holds"
                ),
            );
        }
        time
    }

    /// A whole number in these bounds.
    pub(super) fn number<T: TryFrom<i64>>(
        &mut self,
        has: &mut Attributes,
        name: &str,
    ) -> Option<T> {
        let value = has.take(name)?;
        let number = value
            .parse::<i64>()
            .ok()
            .and_then(|number| T::try_from(number).ok());
        if number.is_none() {
            self.notes.todo(
                has.line,
                &*has.about,
                format!("{name} = \"{value}\" is no number that could be taken over"),
            );
        }
        number
    }
}
