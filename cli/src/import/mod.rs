//! From another product's configuration to a module: what `understudy import` writes, and a note for each thing that a human has to look at.
//!
//! Pure: `commands/import.rs` reads and writes. Nothing is passed over in silence: what an importer does not know becomes a note.

mod draft;
pub mod keepalived;
pub mod safekit;

use cluster::config::ModuleKind;
use cluster::templates::Rendered;
use draft::Draft;
use fsrepl::report::{Failure, FailureKind};
use serde::Serialize;
use std::fmt;
use std::net::IpAddr;

/// Something that did not come over as it was.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Note {
    /// Somebody has to do something before the module does all that the old one did.
    pub todo: bool,
    /// The file it is about.
    pub file: String,
    /// From 1; 0: the file as a whole.
    pub line: u32,
    /// The element or keyword.
    pub about: String,
    /// What that means here.
    pub text: String,
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Note {
            todo,
            file,
            line,
            about,
            text,
        } = self;
        let mark = if *todo { "to do: " } else { "" };
        let line = if *line > 0 {
            format!("{line}:")
        } else {
            String::new()
        };
        write!(f, "{mark}{file}:{line} {about}: {text}")
    }
}

/// A file with those that it includes, read as one.
#[derive(Debug, Default)]
pub struct Source {
    pub text: String,
    /// File and line of each line.
    pub lines: Vec<(String, u32)>,
}

/// Notes about one file, or about one that includes others.
#[derive(Debug)]
pub struct Notes {
    file: String,
    lines: Vec<(String, u32)>,
    all: Vec<Note>,
}

impl Notes {
    fn new(file: &str) -> Notes {
        Notes {
            file: file.to_owned(),
            lines: Vec::new(),
            all: Vec::new(),
        }
    }

    /// For somebody to do.
    fn todo(&mut self, line: u32, about: impl Into<String>, text: impl Into<String>) {
        self.add(true, line, about.into(), text.into());
    }

    /// For somebody to know.
    fn say(&mut self, line: u32, about: impl Into<String>, text: impl Into<String>) {
        self.add(false, line, about.into(), text.into());
    }

    fn add(&mut self, todo: bool, line: u32, about: String, text: String) {
        let (file, line) = self.place(line);
        self.all.push(Note {
            todo,
            file,
            line,
            about,
            text,
        });
    }

    /// The file that has this line, and where.
    fn place(&self, line: u32) -> (String, u32) {
        let at = line
            .checked_sub(1)
            .and_then(|at| self.lines.get(at as usize));
        at.cloned().unwrap_or_else(|| (self.file.clone(), line))
    }
}

/// What is known of the cluster and of this machine.
#[derive(Clone, Debug)]
pub struct Site {
    /// The nodes to choose from; none: there is no cluster yet.
    pub nodes: Vec<String>,
    /// The one that this machine is.
    pub here: Option<String>,
    /// Length of the prefix of the network that an address is in, if this machine is in it.
    pub prefix: fn(IpAddr) -> Option<u8>,
    /// Whether this machine has a file of that name.
    pub is_there: fn(&str) -> bool,
    /// Directories that the user names.
    pub directories: Vec<String>,
}

impl Site {
    /// Where a module of this kind runs.
    fn nodes(&self, kind: ModuleKind) -> Result<Vec<String>, Failure> {
        let all = self.nodes.join(", ");
        match (kind, self.nodes.as_slice()) {
            (ModuleKind::Service, nodes) => {
                let node = self.here.iter().chain(nodes).next();
                Ok(vec![node.cloned().unwrap_or_else(|| "node1".into())])
            }
            (_, []) => Ok(vec!["node1".into(), "node2".into()]),
            (_, [_]) => Err(refused(
                "it runs on two nodes, and there is one",
                "let the other machine join first: `understudy invite`",
            )),
            (ModuleKind::Mirror, [_, _, _, ..]) => Err(refused(
                format!("it runs on two nodes, and there are more: {all}"),
                format!("name them: --nodes {},{}", self.nodes[0], self.nodes[1]),
            )),
            (_, nodes) => Ok(nodes.to_vec()),
        }
    }
}

/// A module's folder, and what is to be said of it.
#[derive(Debug)]
pub struct Import {
    pub kind: ModuleKind,
    /// The name that it had.
    pub name: Option<String>,
    pub files: Vec<Rendered>,
    /// What is to be done comes first.
    pub notes: Vec<Note>,
}

impl Import {
    fn new(
        name: Option<String>,
        draft: &Draft,
        mut files: Vec<Rendered>,
        mut notes: Vec<Note>,
    ) -> Import {
        notes.sort_by_key(|note| !note.todo);
        files.insert(0, file("module.toml", draft.text(), false));
        files.push(file("README.md", readme(&notes), false));
        Import {
            kind: draft.kind,
            name,
            files,
            notes,
        }
    }
}

/// The notes, to be kept beside the module until they are dealt with.
fn readme(notes: &[Note]) -> String {
    let mut text =
        "# What `understudy import` said of this module\nRemove what is done.\n".to_owned();
    for note in notes {
        text += &format!("- {}\n", crate::one_line(&note.to_string()));
    }
    text
}

fn file(path: &str, text: impl Into<String>, executable: bool) -> Rendered {
    Rendered {
        path: path.into(),
        bytes: text.into().into_bytes(),
        executable,
    }
}

fn refused(why: impl Into<String>, cure: impl Into<String>) -> Failure {
    Failure::new(FailureKind::Usage, "cannot import it", why, cure)
}

/// The text of a file that another product reads. What is no UTF-8 is from the time before it, in names and remarks: Latin-1.
pub fn text(bytes: Vec<u8>) -> String {
    let text = String::from_utf8(bytes).unwrap_or_else(|error| {
        error
            .as_bytes()
            .iter()
            .map(|&byte| char::from(byte))
            .collect()
    });
    text.strip_prefix('\u{feff}')
        .map(str::to_owned)
        .unwrap_or(text)
}
