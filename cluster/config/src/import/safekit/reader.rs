//! Reads the elements of SafeKit's XML. It expands macros and reports every attribute and element
//! that the importer does not use.

use crate::import::{Notes, import_error};
use fsrepl_types::report::Failure;
use roxmltree::{Document, Node, ParsingOptions};
use std::collections::BTreeMap;
use std::time::Duration;

/// The maximum number of XML nodes in a file. A real file has about a hundred.
const MAX_NODES: u32 = 100_000;
/// The maximum size of a value in bytes after expansion, because macros can refer to each other.
const MAX_VALUE_BYTES: usize = 4096;

/// Parses a file whose root element must be `root`.
///
/// # Errors
/// Fails if the XML is invalid, defines entities, or has another root element.
pub(super) fn parse_xml<'a>(
    file: &str,
    text: &'a str,
    root: &str,
) -> Result<Document<'a>, Failure> {
    // Every file contains `<!DOCTYPE safe>`, so a DTD is allowed. Entities are rejected, because
    // SafeKit uses macros instead.
    if text.contains("<!ENTITY") {
        return Err(import_error(
            format!("{file} defines entities"),
            "expand the XML entities manually and remove their definitions",
        ));
    }
    let options = ParsingOptions {
        allow_dtd: true,
        nodes_limit: MAX_NODES,
        ..ParsingOptions::default()
    };
    let document = Document::parse_with_options(text, options).map_err(|error| {
        import_error(
            format!("{file}:{}: invalid XML: {error}", error.pos().row),
            "correct the file",
        )
    })?;
    let found = document.root_element().tag_name().name().to_owned();
    if found != root {
        return Err(import_error(
            format!("the root element of {file} is <{found}> instead of <{root}>"),
            "specify SafeKit's original file",
        ));
    }
    Ok(document)
}

pub(super) fn child_elements<'a>(node: Node<'a, 'a>) -> impl Iterator<Item = Node<'a, 'a>> {
    node.children().filter(Node::is_element)
}

/// The state of reading one SafeKit XML file: the macros defined and the import notes collected so
/// far.
pub(super) struct Reader<'a> {
    document: &'a Document<'a>,
    macros: BTreeMap<&'a str, String>,
    pub(super) notes: Notes,
}

/// The attributes of an element that have not been consumed yet.
pub(super) struct Attributes {
    pub(super) line: u32,
    element: String,
    remaining: BTreeMap<String, String>,
}

impl Attributes {
    /// Consumes an attribute and returns its trimmed value, or `None` if it is absent or empty.
    pub(super) fn take(&mut self, name: &str) -> Option<String> {
        self.remaining
            .remove(name)
            .map(|value| value.trim().to_owned())
            .filter(|value| !value.is_empty())
    }

    pub(super) fn consume_attribute_and_compare(&mut self, name: &str, word: &str) -> bool {
        self.take(name).is_some_and(|value| value == word)
    }

    /// Consumes attributes without adding an import note, because understudy has their behaviour
    /// built in or detects it automatically.
    pub(super) fn ignore_attributes(&mut self, names: &[&str]) {
        names
            .iter()
            .for_each(|name| drop(self.remaining.remove(*name)));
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

    pub(super) fn line_number(&self, node: Node<'a, 'a>) -> u32 {
        self.document.text_pos_at(node.range().start).row
    }

    /// Reads a `<macro>`, which applies to everything after it.
    pub(super) fn define_macro(&mut self, node: Node<'a, 'a>) {
        let (name, value) = (
            node.attribute("name").unwrap_or_default(),
            node.attribute("value").unwrap_or_default(),
        );
        let value = self.expand_macros(self.line_number(node), "<macro>", value);
        self.macros.insert(name, value);
    }

    /// Returns `value` with each `%NAME%` expanded.
    fn expand_macros(&mut self, line: u32, element: &str, value: &str) -> String {
        let (mut full_text, mut rest) = (String::new(), value);
        while let Some((before, after)) = rest.split_once('%') {
            full_text += before;
            rest = after;
            let named = after
                .split_once('%')
                .filter(|(name, _)| name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_'));
            let Some((name, tail)) = named.filter(|(name, _)| !name.is_empty()) else {
                full_text.push('%');
                continue;
            };
            match self.macros.get(name) {
                Some(text) => full_text += text,
                None => self.notes.add_action_required_note(
                    line,
                    element,
                    format!("%{name}% is not a macro of this file: replace it with its value"),
                ),
            }
            rest = tail;
            if full_text.len() > MAX_VALUE_BYTES {
                break;
            }
        }
        full_text += rest;
        if full_text.len() > MAX_VALUE_BYTES {
            self.notes.add_action_required_note(
                line,
                element,
                format!("a value of more than {MAX_VALUE_BYTES} bytes was omitted"),
            );
            full_text.clear();
        }
        full_text
    }

    pub(super) fn read_attributes(&mut self, node: Node<'a, 'a>) -> Attributes {
        let (line, element) = (
            self.line_number(node),
            format!("<{}>", node.tag_name().name()),
        );
        let remaining = node
            .attributes()
            .map(|one| {
                (
                    one.name().to_owned(),
                    self.expand_macros(line, &element, one.value()),
                )
            })
            .collect();
        Attributes {
            line,
            element,
            remaining,
        }
    }

    /// Reports the attributes that were not consumed. Call this after taking all known ones.
    pub(super) fn report_unused_attributes(&mut self, attributes: Attributes) {
        let Attributes {
            line,
            element,
            remaining,
        } = attributes;
        if !remaining.is_empty() {
            let names: Vec<String> = remaining.into_keys().collect();
            self.notes.add_action_required_note(
                line,
                element,
                format!(
                    "not imported: {}. Check what this does and whether you need it",
                    names.join(", ")
                ),
            );
        }
    }

    /// Consumes the attributes in `names` that are set, and adds a note that lists them with
    /// `replacement`, a description of what to use instead.
    pub(super) fn report_unsupported_attributes_with_hint(
        &mut self,
        attrs: &mut Attributes,
        names: &[&str],
        replacement: &str,
    ) {
        let set: Vec<&str> = names
            .iter()
            .copied()
            .filter(|name| attrs.remaining.remove(*name).is_some())
            .collect();
        if !set.is_empty() {
            self.notes.add_info(
                attrs.line,
                &*attrs.element,
                format!("{}: {replacement}", set.join(", ")),
            );
        }
    }

    /// Reports an element that is unknown at this position.
    pub(super) fn report_unknown_element(&mut self, node: Node<'a, 'a>) {
        let element = format!("<{}>", node.tag_name().name());
        self.notes.add_action_required_note(
            self.line_number(node),
            element,
            "it is unknown and was not imported. Check what it does and whether you need it",
        );
    }

    /// Reports all children of `node` as unknown.
    pub(super) fn report_children_as_unknown(&mut self, node: Node<'a, 'a>) {
        child_elements(node).for_each(|child| self.report_unknown_element(child));
    }

    /// Consumes a duration. `unit` applies to a plain number. Returns `None` if it is absent, and
    /// also adds a note if it is invalid or zero.
    pub(super) fn take_duration(
        &mut self,
        attrs: &mut Attributes,
        name: &str,
        unit: &str,
    ) -> Option<Duration> {
        let value = attrs.take(name)?;
        let full_text = if value.bytes().all(|byte| byte.is_ascii_digit()) {
            format!("{value}{unit}")
        } else {
            value.clone()
        };
        let time = crate::parse_duration(&full_text).filter(|time| !time.is_zero());
        if time.is_none() {
            self.notes.add_info(
                attrs.line,
                &*attrs.element,
                format!("{name} = \"{value}\" is not a positive duration, so the default applies"),
            );
        }
        time
    }

    /// Consumes an integer in the range of `T`, and adds a note if it is invalid.
    pub(super) fn take_number<T: TryFrom<i64>>(
        &mut self,
        attrs: &mut Attributes,
        name: &str,
    ) -> Option<T> {
        let value = attrs.take(name)?;
        let number = value
            .parse::<i64>()
            .ok()
            .and_then(|number| T::try_from(number).ok());
        if number.is_none() {
            self.notes.add_action_required_note(
                attrs.line,
                &*attrs.element,
                format!(
                    "{name} = \"{value}\" was ignored, because it is not an integer or is out of \
                     range: check the corresponding setting in module.toml"
                ),
            );
        }
        number
    }
}
