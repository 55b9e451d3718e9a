//! Reads the elements of SafeKit's XML. It expands macros, and records which elements and
//! attributes the importer has consumed. [`Reader::finish`] adds a note for all others, so nothing
//! can be dropped by omission.

use crate::import::{Note, Notes, import_error};
use fsrepl_types::report::Failure;
use roxmltree::{Document, Node, NodeId, ParsingOptions};
use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::rc::Rc;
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
    macros: BTreeMap<String, String>,
    /// The elements that have been read, each with its unconsumed attributes.
    visited: HashMap<NodeId, Rc<RefCell<Unconsumed>>>,
    /// The elements that a note covers, including their content.
    reported: HashSet<NodeId>,
    pub(super) notes: Notes,
}

/// The attributes of an element that have not been consumed yet.
pub(super) struct Attributes {
    pub(super) line: u32,
    element: String,
    unconsumed: Rc<RefCell<Unconsumed>>,
}

#[derive(Default)]
struct Unconsumed {
    values: BTreeMap<String, String>,
    /// The attributes that need no equivalent.
    ignored: Vec<String>,
}

impl Attributes {
    /// Consumes an attribute and returns its trimmed value, or `None` if it is absent or empty.
    pub(super) fn take(&mut self, name: &str) -> Option<String> {
        self.take_verbatim(name)
            .map(|value| value.trim().to_owned())
            .filter(|value| !value.is_empty())
    }

    fn take_verbatim(&mut self, name: &str) -> Option<String> {
        self.unconsumed.borrow_mut().values.remove(name)
    }

    pub(super) fn consume_attribute_and_compare(&mut self, name: &str, word: &str) -> bool {
        self.take(name).is_some_and(|value| value == word)
    }

    /// Marks attributes whose behaviour understudy has built in or detects automatically. Their
    /// note requires no action.
    pub(super) fn ignore_attributes(&mut self, names: &[&str]) {
        for name in names {
            if self.take_verbatim(name).is_some() {
                self.unconsumed.borrow_mut().ignored.push((*name).into());
            }
        }
    }
}

impl<'a> Reader<'a> {
    pub(super) fn new(file: &str, document: &'a Document<'a>) -> Reader<'a> {
        Reader {
            document,
            macros: BTreeMap::new(),
            visited: HashMap::new(),
            reported: HashSet::new(),
            notes: Notes::new(file),
        }
    }

    pub(super) fn line_number(&self, node: Node<'a, 'a>) -> u32 {
        self.document.text_pos_at(node.range().start).row
    }

    /// Reads a `<macro>`, which applies to everything after it.
    pub(super) fn define_macro(&mut self, node: Node<'a, 'a>) {
        let mut attrs = self.read_attributes(node);
        let [name, value] =
            ["name", "value"].map(|key| attrs.take_verbatim(key).unwrap_or_default());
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

    /// Marks an element as read, and returns its attributes.
    pub(super) fn read_attributes(&mut self, node: Node<'a, 'a>) -> Attributes {
        let (line, element) = (
            self.line_number(node),
            format!("<{}>", node.tag_name().name()),
        );
        let values = node
            .attributes()
            .map(|attribute| {
                (
                    attribute.name().to_owned(),
                    self.expand_macros(line, &element, attribute.value()),
                )
            })
            .collect();
        let unconsumed = Rc::new(RefCell::new(Unconsumed {
            values,
            ..Unconsumed::default()
        }));
        self.visited.insert(node.id(), unconsumed.clone());
        Attributes {
            line,
            element,
            unconsumed,
        }
    }

    /// Marks an element as read that only groups others, and returns these.
    pub(super) fn read_children(&mut self, node: Node<'a, 'a>) -> Vec<Node<'a, 'a>> {
        self.read_attributes(node);
        child_elements(node).collect()
    }

    /// Adds a note for everything that has not been consumed, and returns all notes.
    pub(super) fn finish(mut self) -> Vec<Note> {
        const ADVICE: &str = "Check what this does and whether you need it";
        let mut pending = vec![self.document.root_element()];
        while let Some(node) = pending.pop() {
            if self.reported.contains(&node.id()) {
                continue;
            }
            let Some(unconsumed) = self.visited.remove(&node.id()) else {
                self.report_element(node, format!("it was not imported. {ADVICE}"));
                continue;
            };
            let Unconsumed { values, ignored } = unconsumed.take();
            let (line, element) = (
                self.line_number(node),
                format!("<{}>", node.tag_name().name()),
            );
            let mut names: Vec<String> = values.into_keys().collect();
            let mut texts = node
                .children()
                .filter(Node::is_text)
                .filter_map(|text| text.text());
            if texts.any(|text| !text.trim().is_empty()) {
                names.push("its text".into());
            }
            if !names.is_empty() {
                let text = format!("not imported: {}. {ADVICE}", names.join(", "));
                self.notes.add_action_required_note(line, &element, text);
            }
            if !ignored.is_empty() {
                let text = format!("{}: understudy needs no such setting", ignored.join(", "));
                self.notes.add_info(line, element, text);
            }
            pending.extend(node.children().rev().filter(Node::is_element));
        }
        self.notes.notes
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
            .filter(|name| attrs.take_verbatim(name).is_some())
            .collect();
        if !set.is_empty() {
            self.notes.add_info(
                attrs.line,
                &*attrs.element,
                format!("{}: {replacement}", set.join(", ")),
            );
        }
    }

    /// Covers an element and its content with a note that requires action.
    pub(super) fn report_element(&mut self, node: Node<'a, 'a>, text: impl Into<String>) {
        let element = format!("<{}>", node.tag_name().name());
        self.notes
            .add_action_required_note(self.line_number(node), element, text);
        self.reported.insert(node.id());
    }

    /// Reports an element that is unknown at this position.
    pub(super) fn report_unknown_element(&mut self, node: Node<'a, 'a>) {
        let text = "it is unknown and was not imported. Check what it does and whether you need it";
        self.report_element(node, text);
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
