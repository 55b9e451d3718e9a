//! Ready modules for known applications: what `understudy module templates` lists and `understudy module create` writes.
//!
//! The folders of `modules/` are compiled in. A template's `module.toml` has places for values; its `template.toml` says
//! what each value means, so that a value can be checked before anything is written. Scripts have no such places: they
//! read the module's `[variables]`, so what was tested is what is written, byte for byte.
//!
//! Pure: nothing here touches a file system.

#[cfg(test)]
mod tests;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::LazyLock;

/// Values by key, as `--set KEY=VALUE` gives them.
pub type Values = BTreeMap<String, String>;

#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Template {
    /// What `--from` takes.
    pub name: &'static str,
    /// `mirror`, `farm` or `service`.
    pub kind: String,
    /// One line for people.
    pub summary: String,
    /// Its scripts were run against the real application.
    pub proven: bool,
    /// On which version; empty when unproven.
    pub proven_on: String,
    /// What `--set` takes, in the order in which it is shown.
    pub keys: Vec<Key>,
    /// What the distribution's units of the application are called, before any `@`, `-` or `.`.
    #[serde(skip)]
    pub service: Option<String>,
    #[serde(skip)]
    module: &'static str,
    #[serde(skip)]
    files: &'static [TemplateFile],
    #[serde(skip)]
    parts: Vec<Template>,
}

/// A value that a template takes.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(!deny_unknown_fields)]
pub struct Key {
    /// What `--set` calls it.
    pub name: String,
    /// What is accepted.
    pub kind: ValueKind,
    /// What it says.
    pub meaning: String,
    /// Taken when it is not set; without one the lines that need it are written as comments.
    pub default: Option<String>,
    /// It has to be set.
    pub required: bool,
    /// A value that would be accepted.
    pub example: String,
    /// Files by which it is found when it is not set: it is the directory of the one that is there. `*` stands for any name.
    #[serde(default)]
    pub beside: Vec<String>,
}

/// One file to write into the new module's folder.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rendered {
    /// Its path, relative to the folder.
    pub path: String,
    /// Its content.
    pub bytes: Vec<u8>,
    /// Mode 0755 instead of 0644.
    pub executable: bool,
}

/// Why no module can be made. Each sentence says what is expected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// No template is called that.
    #[error("there is no template '{name}': there are {known}")]
    NoTemplate {
        /// What was asked for.
        name: String,
        /// The names of all templates.
        known: String,
    },
    /// A value for a key that the template does not have.
    #[error("template '{template}' takes no key '{key}': it takes {known}")]
    UnknownKey {
        template: &'static str,
        /// What was set.
        key: String,
        /// The names of its keys.
        known: String,
    },
    /// Required keys that were not set.
    #[error("template '{template}' needs {missing}")]
    MissingKeys {
        template: &'static str,
        /// Each with its meaning and how to set it.
        missing: String,
    },
    /// A value that its kind does not accept.
    #[error(
        "{key} = '{value}' is not {expected}: {key} is the {meaning}, for example {key}={example}"
    )]
    BadValue {
        key: String,
        /// What was set.
        value: String,
        /// What would be accepted.
        expected: &'static str,
        /// The key's meaning.
        meaning: String,
        /// A value that would be accepted.
        example: String,
    },
}

/// What `template.toml` holds.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Description {
    schema: u32,
    kind: String,
    summary: String,
    proven: bool,
    proven_on: String,
    service: Option<String>,
    files: Vec<String>,
    shared: Vec<String>,
    /// Other templates: it gets their files, as `PART-FILE`, and their keys; of two with one name the first.
    #[serde(default)]
    parts: Vec<String>,
    #[serde(default, rename = "key")]
    keys: Vec<Key>,
}

/// The version of `template.toml` that is read here.
const SCHEMA: u32 = 1;

/// All templates, in the order in which they are shown.
pub fn templates() -> &'static [Template] {
    static TEMPLATES: LazyLock<Vec<Template>> =
        LazyLock::new(|| SOURCES.iter().map(read).collect());
    &TEMPLATES
}

/// The template of that name.
///
/// # Errors
/// `NoTemplate`, with the names there are.
pub fn find(name: &str) -> Result<&'static Template, Error> {
    templates()
        .iter()
        .find(|template| template.name == name)
        .ok_or_else(|| {
            let known: Vec<_> = templates().iter().map(|template| template.name).collect();
            Error::NoTemplate {
                name: name.to_owned(),
                known: known.join(", "),
            }
        })
}

/// The files of a new module: `module.toml` with the values in place, README.md, scripts.
///
/// # Errors
/// A key the template does not take, a required one that is not set, a value its kind does not accept.
pub fn render(template: &Template, values: &Values) -> Result<Vec<Rendered>, Error> {
    check(template, values)?;
    let module = fill(template.module, &template.keys, values);
    let mut files = vec![Rendered {
        path: "module.toml".to_owned(),
        bytes: module.into_bytes(),
        executable: false,
    }];
    let file = |path: String, text: &str| Rendered {
        executable: is_executable(&path),
        path,
        bytes: text.as_bytes().to_vec(),
    };
    files.extend(
        template
            .files
            .iter()
            .map(|&(name, text)| file(name.to_owned(), text)),
    );
    for part in &template.parts {
        let unshared = part
            .files
            .iter()
            .filter(|file| !template.files.contains(file));
        files.extend(unshared.map(|(name, text)| file(format!("{}-{name}", part.name), text)));
    }
    Ok(files)
}

/// Files that are run have no dot in their names; libraries and documents have one.
fn is_executable(name: &str) -> bool {
    !name.contains('.')
}

fn check(template: &Template, values: &Values) -> Result<(), Error> {
    for (key, value) in values {
        let Some(known) = template.keys.iter().find(|k| k.name == *key) else {
            let known: Vec<_> = template.keys.iter().map(|k| k.name.as_str()).collect();
            return Err(Error::UnknownKey {
                template: template.name,
                key: key.clone(),
                known: known.join(", "),
            });
        };
        // A default may be empty where no other value may.
        if known.default.as_ref() != Some(value) && !known.kind.accepts(value) {
            return Err(Error::BadValue {
                key: key.clone(),
                value: value.clone(),
                expected: known.kind.expected(),
                meaning: known.meaning.clone(),
                example: known.example.clone(),
            });
        }
    }
    let missing: Vec<_> = template
        .keys
        .iter()
        .filter(|key| key.required && !values.contains_key(&key.name))
        .collect();
    if missing.is_empty() {
        return Ok(());
    }
    let say = |key: &&Key| {
        format!(
            "'{}', the {} (--set {}={})",
            key.name,
            key.meaning,
            key.name,
            quoted(&key.example)
        )
    };
    Err(Error::MissingKeys {
        template: template.name,
        missing: missing.iter().map(say).collect::<Vec<_>>().join("; "),
    })
}

/// As a shell takes it.
fn quoted(word: &str) -> String {
    if word.contains([' ', '*', '$', '"', '(']) {
        format!("'{word}'")
    } else {
        word.to_owned()
    }
}

fn read(source: &TemplateFolder) -> Template {
    let description: Description = toml::from_str(source.description)
        .expect("a test reads every template.toml that is compiled in");
    debug_assert_eq!(description.schema, SCHEMA);
    debug_assert_eq!(
        description.files.len() + description.shared.len() + 1,
        source.files.len()
    );
    let parts: Vec<_> = description
        .parts
        .iter()
        .filter_map(|name| SOURCES.iter().find(|part| part.name == name))
        .map(read)
        .collect();
    let mut keys: Vec<_> = parts
        .iter()
        .flat_map(|part| part.keys.clone())
        .chain(description.keys)
        .collect();
    let mut names = BTreeSet::new();
    keys.retain(|key| names.insert(key.name.clone()));
    Template {
        name: source.name,
        kind: description.kind,
        summary: description.summary,
        proven: description.proven,
        proven_on: description.proven_on,
        keys,
        parts,
        service: description.service,
        module: source.module,
        files: source.files,
    }
}

// The files of `modules/`, compiled into the binary. A name here is a folder there; what each folder holds stands in
// its `template.toml` as well, and a test compares.

/// A file of a module: its name and its text.
type TemplateFile = (&'static str, &'static str);

/// One folder as it was when the binary was built.
struct TemplateFolder {
    name: &'static str,
    description: &'static str,
    module: &'static str,
    files: &'static [TemplateFile],
}

macro_rules! folder {
    ($name:literal: $($file:literal)* + $($shared:literal)*) => {
        TemplateFolder {
            name: $name,
            description: include_str!(concat!("../../../modules/", $name, "/template.toml")),
            module: include_str!(concat!("../../../modules/", $name, "/module.toml")),
            files: &[
                ("README.md", include_str!(concat!("../../../modules/", $name, "/README.md"))),
                $(($file, include_str!(concat!("../../../modules/", $name, "/", $file))),)*
                $(($shared, include_str!(concat!("../../../modules/shared/", $shared))),)*
            ],
        }
    };
}

/// In the order in which they are shown.
const SOURCES: &[TemplateFolder] = &[
    folder!("mirror": "start" "stop" "probe" "check-running" + "lib.sh" "generic.sh" "alike"),
    folder!("farm": "start" "stop" "check-running" + "lib.sh" "generic.sh"),
    folder!("service": "start" "stop" "check-running" + "lib.sh" "generic.sh"),
    folder!("postgresql": "start" "stop" "probe" "check-sql" "server.sh" + "lib.sh" "alike"),
    folder!("mysql": "start" "stop" "probe" "check-sql" "server.sh" + "lib.sh" "mysql.sh" "alike"),
    folder!("mariadb": "start" "stop" "probe" "check-sql" "server.sh" + "lib.sh" "mysql.sh" "alike"),
    folder!("oracle": "start" "stop" "probe" "check-sql" "server.sh" + "lib.sh" "alike"),
    folder!("firebird": "start" "stop" "probe" "check-sql" "server.sh" + "lib.sh" "alike"),
    folder!("sqlserver": "start" "stop" "probe" "check-sql" "server.sh" + "lib.sh" "alike"),
    folder!("nginx": "start" "stop" "check-http" "server.sh" + "lib.sh" "web.sh"),
    folder!("apache": "start" "stop" "check-http" "server.sh" + "lib.sh" "web.sh"),
    folder!("docker": "start" "stop" "probe" "check-container" "server.sh" "compose.sh" + "lib.sh" "container.sh" "alike"),
    folder!("podman": "start" "stop" "probe" "check-container" "server.sh" + "lib.sh" "container.sh" "alike"),
    folder!("kvm": "start" "stop" "probe" "check-guest" "server.sh" + "lib.sh"),
    folder!("nfs": "start" "stop" "probe" "check-server" "server.sh" + "lib.sh" "alike"),
    folder!("samba": "start" "stop" "probe" "check-server" "server.sh" + "lib.sh" "alike"),
    folder!("samba-nfs": "start" "stop" "probe" "server.sh" + "lib.sh" "alike"),
    folder!("k3s": "start" "stop" "probe" "check-api" "server.sh" + "lib.sh" "alike"),
];

// Kinds of values, and what each accepts. What is refused here would be an error in the module that is written.
//
// Values in their places. A place is `{{key}}` or `{{key|default}}`. A line that begins with `{{?key}}` (once or more)
// is written as a comment, with the key's example, when one of these keys has no value: so a module shows what else
// it could have.

/// Longest value: a line of a file, not a file.
const LONGEST: usize = 1000;

/// What a key accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum ValueKind {
    /// A word of letters, digits and `. _ - @ :`.
    Name,
    /// Names, separated by commas; written as a list.
    Names,
    /// Patterns, separated by commas; written as a list. Anchored, so each begins with a slash.
    Patterns,
    /// An address with the length of its network's prefix.
    Address,
    /// An absolute path without `.`, `..` or a slash at its end.
    Directory,
    /// The same, of a file.
    File,
    /// 1 to 65535.
    Port,
    /// A whole number above 0.
    Number,
    /// A time with its unit.
    Duration,
    /// `http://…` or `https://…`.
    Url,
    /// `yes` or `no`.
    YesNo,
    /// `client-ip` or `client-port`.
    Affinity,
    /// One line of anything.
    Text,
}

impl ValueKind {
    /// Whether a value is of this kind.
    pub fn accepts(self, value: &str) -> bool {
        if value.len() > LONGEST || value.chars().any(char::is_control) {
            return false;
        }
        match self {
            ValueKind::Name => is_name(value),
            ValueKind::Names => list(value).all(is_name) && !value.is_empty(),
            ValueKind::Patterns => {
                list(value).all(|pattern| pattern.starts_with('/') && pattern.len() > 1)
            }
            ValueKind::Address => is_address(value),
            ValueKind::Directory | ValueKind::File => is_path(value),
            ValueKind::Port => value.parse::<u16>().is_ok_and(|port| port > 0),
            ValueKind::Number => value.parse::<u32>().is_ok_and(|number| number > 0),
            ValueKind::Duration => {
                humantime::parse_duration(value).is_ok_and(|time| !time.is_zero())
            }
            ValueKind::Url => ["http://", "https://"]
                .iter()
                .any(|scheme| value.len() > scheme.len() && value.starts_with(scheme)),
            ValueKind::YesNo => matches!(value, "yes" | "no"),
            ValueKind::Affinity => matches!(value, "client-ip" | "client-port"),
            ValueKind::Text => true,
        }
    }

    /// What would be accepted, for a sentence.
    pub fn expected(self) -> &'static str {
        match self {
            ValueKind::Name => "a name (letters, digits and . _ - @ : /)",
            ValueKind::Names => "a list of names, separated by commas",
            ValueKind::Patterns => "a list of patterns that begin with /, separated by commas",
            ValueKind::Address => "an address with the length of its network's prefix",
            ValueKind::Directory => "an absolute directory (no '.', '..', or / at its end)",
            ValueKind::File => "an absolute file (no '.', '..', or / at its end)",
            ValueKind::Port => "a port (1 to 65535)",
            ValueKind::Number => "a whole number above 0",
            ValueKind::Duration => "a time with its unit, such as 90s or 5m",
            ValueKind::Url => "a URL (http:// or https://)",
            ValueKind::YesNo => "yes or no",
            ValueKind::Affinity => "client-ip or client-port",
            ValueKind::Text => "one line of at most 1000 bytes",
        }
    }

    /// As it is written between the quotes, or the brackets, of a TOML file.
    fn written(self, value: &str) -> String {
        match self {
            ValueKind::Names | ValueKind::Patterns => list(value)
                .map(|item| format!("\"{}\"", escaped(item)))
                .collect::<Vec<_>>()
                .join(", "),
            _ => escaped(value),
        }
    }
}

fn list(value: &str) -> impl Iterator<Item = &str> {
    value
        .split(',')
        .map(str::trim)
        .filter(move |_| !value.is_empty())
}

fn escaped(value: &str) -> String {
    value.replace('\\', "\\\\").replace('"', "\\\"")
}

fn is_name(value: &str) -> bool {
    let fits =
        |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-' | '@' | ':' | '/');
    !value.is_empty() && value.chars().all(fits) && !value.starts_with('-')
}

fn is_address(value: &str) -> bool {
    let Some((address, prefix)) = value.split_once('/') else {
        return false;
    };
    let Ok(address) = address.parse::<IpAddr>() else {
        return false;
    };
    let longest = if address.is_ipv4() { 32 } else { 128 };
    !address.is_unspecified()
        && !address.is_multicast()
        && prefix
            .parse::<u8>()
            .is_ok_and(|length| (1..=longest).contains(&length))
}

fn is_path(value: &str) -> bool {
    let Some(relative) = value.strip_prefix('/') else {
        return false;
    };
    relative
        .split('/')
        .all(|part| !matches!(part, "" | "." | ".."))
}

/// `text` with all places filled. Values have been checked; required ones are there.
fn fill(text: &str, keys: &[Key], values: &Values) -> String {
    let mut filled = String::with_capacity(text.len());
    for line in text.lines() {
        let (conditions, rest) = conditions(line);
        if conditions
            .iter()
            .any(|name| value(keys, values, name).is_none())
        {
            filled.push_str("# ");
        }
        filled.push_str(&fill_line(rest, keys, values));
        filled.push('\n');
    }
    filled
}

/// The keys a line depends on, and the line without them.
fn conditions(mut line: &str) -> (Vec<&str>, &str) {
    let mut names = Vec::new();
    while let Some((name, rest)) = line
        .strip_prefix("{{?")
        .and_then(|rest| rest.split_once("}}"))
    {
        names.push(name);
        line = rest;
    }
    (names, line)
}

fn fill_line(mut line: &str, keys: &[Key], values: &Values) -> String {
    let mut filled = String::with_capacity(line.len());
    while let Some((before, rest)) = line.split_once("{{") {
        let Some((place, after)) = rest.split_once("}}") else {
            break;
        };
        filled.push_str(before);
        filled.push_str(&fill_place(place, keys, values));
        line = after;
    }
    filled.push_str(line);
    filled
}

fn fill_place(place: &str, keys: &[Key], values: &Values) -> String {
    let (name, default) = place
        .split_once('|')
        .map_or((place, None), |(name, default)| (name, Some(default)));
    let Some(key) = key_named(keys, name) else {
        return String::new();
    };
    let value = value(keys, values, name)
        .or(default)
        .unwrap_or(&key.example);
    key.kind.written(value)
}

fn key_named<'a>(keys: &'a [Key], name: &str) -> Option<&'a Key> {
    keys.iter().find(|key| key.name == name)
}

fn value<'a>(keys: &'a [Key], values: &'a Values, name: &str) -> Option<&'a str> {
    let set = values
        .get(name)
        .or_else(|| key_named(keys, name).and_then(|key| key.default.as_ref()));
    set.map(String::as_str)
}
