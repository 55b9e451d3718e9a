//! Module templates for well-known applications, which `understudy module templates` lists and
//! `understudy module create` instantiates.
//!
//! The directories under `modules/` are compiled into the binary. A template's `module.toml`
//! contains placeholders, and its `template.toml` describes each value, so that values can be
//! validated before anything is written. Scripts have no placeholders. They read the module's
//! `[variables]` instead. They are not copied into a module: the daemon runs those of its own
//! version, unless the module has a file of the same name.
//!
//! This module is pure and does not access the file system.

#[cfg(test)]
mod tests;

use crate::ModuleKind;
use crate::access::LocalAccess;
use fsrepl_types::report::{OpenEnum, shell_quote};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::LazyLock;

/// Values by key, as given with `--set KEY=VALUE`.
pub type Values = BTreeMap<String, String>;

#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Template {
    /// The name to pass to `--from`.
    pub name: &'static str,
    /// `mirror`, `farm` or `service`.
    pub kind: OpenEnum<ModuleKind>,
    /// A one-line description.
    pub summary: String,
    /// True if the scripts have been tested against the real application.
    pub proven: bool,
    /// The application version that was tested. Empty if the template is untested.
    pub proven_on: String,
    /// The keys that `--set` accepts, in display order.
    pub keys: Vec<Key>,
    /// The names of the systemd services that distributions ship for the application, without a
    /// version, an instance or `.service`.
    #[serde(skip)]
    pub services: Vec<String>,
    /// A change that the scripts make to the application, for the plan of `protect`.
    #[serde(skip)]
    pub effect: Option<String>,
    #[serde(skip)]
    module: &'static str,
    #[serde(skip)]
    files: &'static [TemplateFile],
    #[serde(skip)]
    parts: Vec<Template>,
}

impl Template {
    /// Returns the name and the text of each script and shell library.
    pub fn list_scripts(&self) -> Vec<(String, &'static str)> {
        let own = self.files.iter().filter(|(name, _)| *name != README);
        let mut scripts = Vec::from_iter(own.map(|&(name, text)| (name.to_owned(), text)));
        for part in &self.parts {
            let unshared = part
                .files
                .iter()
                .filter(|file| file.0 != README && !self.files.contains(file));
            scripts.extend(unshared.map(|&(name, text)| (format!("{}-{name}", part.name), text)));
        }
        scripts
    }

    /// Returns true if each of the `values` appears in the `text` of a `module.toml`, in one of the
    /// lines into which this template puts it.
    pub fn matches_values(&self, text: &str, values: &Values) -> bool {
        let is_present = |line: &str| {
            let (_, line) = split_off_leading_template_conditions(line);
            let wanted = substitute_placeholders(line, &self.keys, values);
            let wanted = wanted.trim_end().split(" #").next();
            text.lines().any(|line| line.split(" #").next() == wanted)
        };
        values.keys().all(|key| {
            let has_key = |line: &&str| line.split(['{', '|', '}']).any(|word| word == key);
            self.module.lines().filter(has_key).any(is_present)
        })
    }

    /// Returns true if the template has a program of this name. By convention, the name of a
    /// library has a dot.
    pub fn has_script(&self, name: &str) -> bool {
        !name.contains('.') && self.list_scripts().iter().any(|(other, _)| other == name)
    }

    /// Returns true if `unit` is one of the application's services, such as `name@15-main.service`
    /// or `name3.0.service`.
    pub fn has_service(&self, unit: &str) -> bool {
        let name = unit
            .strip_suffix(".service")
            .filter(|name| self.uses_service() || !name.contains('@'))
            .and_then(|name| name.split('@').next());
        let is_version = |rest: &str| rest.bytes().all(|byte| b"-.0123456789".contains(&byte));
        let is_match = |service: &String| name?.strip_prefix(service).map(is_version);
        self.services
            .iter()
            .any(|service| is_match(service) == Some(true))
    }

    /// Returns true if the scripts run the application through its systemd service.
    pub fn uses_service(&self) -> bool {
        find_key(&self.keys, "unit").is_some()
    }
}

/// A parameter of a template.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(!deny_unknown_fields)]
pub struct Key {
    /// The key to pass to `--set`.
    pub name: String,
    /// The kind of value that is accepted.
    pub kind: ValueKind,
    /// A description of the value.
    pub description: String,
    /// The default value. Without a value or a default, the lines that use the key are written as
    /// comments.
    pub default: Option<String>,
    /// True if the key must be set.
    pub required: bool,
    /// An example of a valid value.
    pub example: String,
    /// File patterns used to detect a directory value that was not set: the value becomes the
    /// directory that contains a matching file. `*` matches any name.
    #[serde(default)]
    pub marker_files: Vec<String>,
    /// A sentence that names the files which the scripts edit if the key is set.
    pub effect: Option<String>,
}

impl Key {
    /// The default value is always accepted, even if it is empty and the kind forbids empty values.
    fn accepts_value(&self, value: &str) -> bool {
        self.default.as_deref() == Some(value) || self.kind.accepts_value(value)
    }
}

/// A file to write into the new module's directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RenderedFile {
    /// The path relative to the module's directory.
    pub path: String,
    /// The file's content.
    pub bytes: Vec<u8>,
    /// True if the file is a program.
    pub executable: bool,
    /// The access to the file from which the content comes. `None` means that it is public.
    pub access: Option<LocalAccess>,
}

impl RenderedFile {
    /// Returns the widest access that the file may get: at most mode 0755 or 0644.
    pub fn effective_access(&self) -> LocalAccess {
        let mut access = self.access.unwrap_or(LocalAccess::from_mode(0o644));
        if !self.executable {
            access.mode &= 0o644;
        } else if access.mode & 0o100 == 0 {
            access.mode |= (access.mode & 0o444) >> 2;
        }
        access
    }
}

/// The reason why a template cannot be rendered. Each message states what is expected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// No template has this name.
    #[error("unknown template '{name}': the available templates are {known}")]
    NoTemplate {
        /// The requested name.
        name: String,
        /// The names of all templates.
        known: String,
    },
    /// A value was set for a key that the template does not have.
    #[error("template '{template}' has no key '{key}': the valid keys are {known}")]
    UnknownKey {
        template: &'static str,
        /// The key that was set.
        key: String,
        /// The names of the template's keys.
        known: String,
    },
    /// Required keys were not set.
    #[error("template '{template}' needs {missing}")]
    MissingKeys {
        template: &'static str,
        /// The missing keys, each with its description and an example.
        missing: String,
    },
    /// A value is invalid for its key.
    #[error(
        "{key} = '{value}' is not {expected}: {key} is the {description}, \
         for example {key}={example}"
    )]
    BadValue {
        key: String,
        /// The rejected value.
        value: String,
        /// A description of the valid values.
        expected: &'static str,
        /// The key's description.
        description: String,
        /// An example of a valid value.
        example: String,
    },
}

/// The content of `template.toml`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Description {
    schema: u32,
    kind: OpenEnum<ModuleKind>,
    summary: String,
    proven: bool,
    proven_on: String,
    #[serde(default)]
    services: Vec<String>,
    effect: Option<String>,
    files: Vec<String>,
    shared: Vec<String>,
    /// Other templates to include. Their files are added under the name `TEMPLATE-FILE`, and their
    /// keys are merged. If two keys have the same name, the first is used.
    #[serde(default)]
    parts: Vec<String>,
    #[serde(default, rename = "key")]
    keys: Vec<Key>,
}

/// The supported version of `template.toml`.
const SCHEMA: u32 = 1;
const README: &str = "README.md";

/// Returns all templates, in display order.
pub fn all_templates() -> &'static [Template] {
    static TEMPLATES: LazyLock<Vec<Template>> =
        LazyLock::new(|| SOURCES.iter().map(parse_template).collect());
    &TEMPLATES
}

impl Template {
    /// Returns true if the template's `module.toml` can set the variable `name`.
    pub(crate) fn defines_variable(&self, name: &str) -> bool {
        self.module.contains(&format!("\n{name} = "))
    }
}

/// Returns the template with this name.
///
/// # Errors
/// `NoTemplate`, which lists the available names.
pub fn find_template(name: &str) -> Result<&'static Template, Error> {
    all_templates()
        .iter()
        .find(|template| template.name == name)
        .ok_or_else(|| {
            let known: Vec<_> = all_templates()
                .iter()
                .map(|template| template.name)
                .collect();
            Error::NoTemplate {
                name: name.to_owned(),
                known: known.join(", "),
            }
        })
}

/// Returns the files of a new module: `module.toml` with the values substituted, and the READMEs.
///
/// # Errors
/// Fails on an unknown key, a missing required key or an invalid value.
pub fn render_template(template: &Template, values: &Values) -> Result<Vec<RenderedFile>, Error> {
    validate_values(template, values)?;
    let module = substitute_placeholders(template.module, &template.keys, values);
    let file = |path: String, text: &str| RenderedFile {
        path,
        bytes: text.into(),
        executable: false,
        access: None,
    };
    let mut files = vec![file("module.toml".into(), &module)];
    let parts = template
        .parts
        .iter()
        .map(|part| (part, format!("{}-{README}", part.name)));
    for (source, path) in [(template, README.to_owned())].into_iter().chain(parts) {
        let readme = source.files.iter().find(|(name, _)| *name == README);
        files.extend(readme.map(|(_, text)| file(path, text)));
    }
    Ok(files)
}

/// Returns the definitions of the variable `name` in all templates. Each is the key that supplies
/// the whole value, or `None` if the value is constant or composed.
fn find_variable_definitions(name: &str) -> &'static [Option<&'static Key>] {
    static DEFINITIONS: LazyLock<BTreeMap<&str, Vec<Option<&Key>>>> = LazyLock::new(|| {
        let mut definitions = BTreeMap::<_, Vec<_>>::new();
        for template in all_templates() {
            let (_, table) = template
                .module
                .split_once("\n[variables]")
                .unwrap_or_default();
            let lines = table.lines().map(split_off_leading_template_conditions);
            for (name, value) in lines.filter_map(|(_, line)| line.split_once(" = ")) {
                let key = find_sole_placeholder(value)
                    .and_then(|name| template.keys.iter().find(|key| key.name == name));
                definitions.entry(name).or_default().push(key);
            }
        }
        definitions
    });
    DEFINITIONS.get(name).map_or(&[], Vec::as_slice)
}

/// Returns the key's name if `value` begins with a TOML string that consists of one placeholder.
fn find_sole_placeholder(value: &str) -> Option<&str> {
    let (placeholder, rest) = value.strip_prefix("\"{{")?.split_once("}}")?;
    placeholder
        .split('|')
        .next()
        .filter(|_| rest.starts_with('"'))
}

/// Returns true if a template defines the variable `name` as a path, name or number. Its variables
/// for free text, which may contain a secret, are recognisable by their suffix.
pub(crate) fn is_plain_template_variable(name: &str) -> bool {
    let free_text = ["_COMMAND", "_OPTIONS", "_QUERY", "_URL"];
    !find_variable_definitions(name).is_empty()
        && !free_text.iter().any(|suffix| name.ends_with(suffix))
}

/// Returns a key that describes the variable `name`, if every template that defines the variable
/// rejects `value`. A module does not record its template, so one that accepts the value suffices.
pub(crate) fn find_key_rejecting_variable(name: &str, value: &str) -> Option<&'static Key> {
    // These are lists, of which a key supplies only the first item.
    if name.starts_with("DRIFT_") {
        return None;
    }
    let rejects = |key: &Key| {
        let is_unset = value.is_empty() && !key.required && key.default.is_none();
        !is_unset && !key.accepts_value(value)
    };
    let definitions = find_variable_definitions(name);
    let is_rejected = definitions.iter().all(|key| key.is_some_and(rejects));
    (*definitions.first()?).filter(|_| is_rejected)
}

fn validate_values(template: &Template, values: &Values) -> Result<(), Error> {
    for (key, value) in values {
        let Some(known) = template.keys.iter().find(|k| k.name == *key) else {
            let known: Vec<_> = template.keys.iter().map(|k| k.name.as_str()).collect();
            return Err(Error::UnknownKey {
                template: template.name,
                key: key.clone(),
                known: known.join(", "),
            });
        };
        if !known.accepts_value(value) {
            return Err(Error::BadValue {
                key: key.clone(),
                value: value.clone(),
                expected: known.kind.describe_valid_values(),
                description: known.description.clone(),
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
    let describe = |key: &&Key| {
        format!(
            "'{}', the {} (--set {}={})",
            key.name,
            key.description,
            key.name,
            shell_quote(&key.example)
        )
    };
    Err(Error::MissingKeys {
        template: template.name,
        missing: missing.iter().map(describe).collect::<Vec<_>>().join("; "),
    })
}

fn parse_template(source: &TemplateSource) -> Template {
    let description: Description =
        toml::from_str(source.description).expect("every built-in template.toml should be valid");
    debug_assert_eq!(description.schema, SCHEMA);
    debug_assert_eq!(
        description.files.len() + description.shared.len() + 1,
        source.files.len()
    );
    let parts: Vec<_> = description
        .parts
        .iter()
        .filter_map(|name| SOURCES.iter().find(|part| part.name == name))
        .map(parse_template)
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
        services: description.services,
        effect: description.effect,
        module: source.module,
        files: source.files,
    }
}

// The files under `modules/`, compiled into the binary. Each template named below is a directory
// there. Its `template.toml` also lists its files, and a test checks that both lists match.

/// The name and content of a template file.
type TemplateFile = (&'static str, &'static str);

/// One template directory, as embedded at build time.
struct TemplateSource {
    name: &'static str,
    description: &'static str,
    module: &'static str,
    files: &'static [TemplateFile],
}

macro_rules! template_source {
    ($name:literal: $($file:literal)* + $($shared:literal)*) => {
        TemplateSource {
            name: $name,
            description: include_str!(concat!("../../../../modules/", $name, "/template.toml")),
            module: include_str!(concat!("../../../../modules/", $name, "/module.toml")),
            files: &[
                ("README.md", include_str!(concat!("../../../../modules/", $name, "/README.md"))),
                $(($file, include_str!(concat!("../../../../modules/", $name, "/", $file))),)*
                $(($shared, include_str!(concat!("../../../../modules/shared/", $shared))),)*
            ],
        }
    };
}

/// All templates, in display order.
const SOURCES: &[TemplateSource] = &[
    template_source!(
        "mirror": "start" "stop" "probe" "check-running" + "lib.sh" "generic.sh" "audit"
    ),
    template_source!("farm": "start" "stop" "check-running" + "lib.sh" "generic.sh"),
    template_source!("service": "start" "stop" "check-running" + "lib.sh" "generic.sh"),
    template_source!(
        "postgresql": "start" "stop" "probe" "check-sql" "server.sh" + "lib.sh" "audit"
    ),
    template_source!(
        "mysql": "start" "stop" "probe" "check-sql" "server.sh" + "lib.sh" "mysql.sh" "audit"
    ),
    template_source!(
        "mariadb": "start" "stop" "probe" "check-sql" "server.sh" + "lib.sh" "mysql.sh" "audit"
    ),
    template_source!(
        "oracle": "start" "stop" "probe" "check-sql" "check-pdbs" "server.sh" + "lib.sh" "audit"
    ),
    template_source!("firebird": "start" "stop" "probe" "check-sql" "server.sh" + "lib.sh" "audit"),
    template_source!(
        "sqlserver": "start" "stop" "probe" "check-sql" "server.sh" + "lib.sh" "audit"
    ),
    template_source!("nginx": "start" "stop" "check-http" "server.sh" + "lib.sh" "web.sh" "audit"),
    template_source!("apache": "start" "stop" "check-http" "server.sh" + "lib.sh" "web.sh" "audit"),
    template_source!(
        "docker": "start" "stop" "probe" "check-container" "server.sh" "compose.sh"
            + "lib.sh" "container.sh" "audit"
    ),
    template_source!(
        "podman": "start" "stop" "probe" "check-container" "server.sh"
            + "lib.sh" "container.sh" "audit"
    ),
    template_source!(
        "kvm": "start" "stop" "probe" "check-guest" "server.sh"
            "state.sh" "definition.sh" "firmware.sh" "snapshots.sh" "overlays.sh"
            + "lib.sh" "audit"
    ),
    template_source!(
        "system": "start" "stop" "probe" "enter" "check-system" "check-services"
            "server.sh" "boot.sh" "create.sh" "node.sh" "packages.sh" "prepare.sh" "node-units.txt"
            + "lib.sh" "audit"
    ),
    template_source!("nfs": "start" "stop" "probe" "check-server" "server.sh" + "lib.sh" "audit"),
    template_source!("samba": "start" "stop" "probe" "check-server" "server.sh" + "lib.sh" "audit"),
    template_source!("samba-nfs": "start" "stop" "probe" "server.sh" + "lib.sh" "audit"),
    template_source!("k3s": "start" "stop" "probe" "check-api" "server.sh" + "lib.sh" "audit"),
];

// Value kinds and substitution. A value that is rejected here would make the generated module
// invalid.
//
// A placeholder is `{{key}}` or `{{key|default}}`. A line may begin with one or more `{{?key}}`
// conditions. If any of these keys has no value or is switched off, the line is written as a
// comment with the key's example, so that the module documents its optional settings. `{{?!key}}`
// is the opposite condition.

/// The maximum length of a value in bytes.
const MAX_VALUE_BYTES: usize = 1000;

/// The kind of value that a key accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum ValueKind {
    /// A name made of letters, digits and `. _ - @ : /`.
    Name,
    /// Comma-separated names, written to `module.toml` as a TOML array.
    Names,
    /// Comma-separated path patterns, such as `/cache/**`, written to `module.toml` as a TOML
    /// array. Each begins with a slash, which stands for the replicated directory.
    Patterns,
    /// An IP address with a prefix length.
    Address,
    /// The absolute path of a directory, without `.`, `..` or a trailing slash.
    Directory,
    /// The absolute path of a file, with the same restrictions.
    File,
    /// A port from 1 to 65535.
    Port,
    /// A positive integer.
    Number,
    /// A duration with a unit.
    Duration,
    /// A number of bytes with a unit.
    Size,
    /// `http://…` or `https://…`.
    Url,
    /// `yes` or `no`.
    YesNo,
    /// `client-ip` or `client-port`.
    Affinity,
    /// Items that are separated by spaces.
    Words,
    /// Any single line of text.
    Text,
}

impl ValueKind {
    /// Returns true if `value` is valid for this kind.
    pub fn accepts_value(self, value: &str) -> bool {
        if value.len() > MAX_VALUE_BYTES || value.chars().any(char::is_control) {
            return false;
        }
        match self {
            ValueKind::Name => is_valid_name(value),
            ValueKind::Names => split_list(value).all(is_valid_name) && !value.is_empty(),
            ValueKind::Patterns => {
                split_list(value).all(|pattern| pattern.starts_with('/') && pattern.len() > 1)
            }
            ValueKind::Address => is_valid_cidr_address(value),
            ValueKind::Directory | ValueKind::File => is_normalized_absolute_path(value),
            ValueKind::Port => value.parse::<u16>().is_ok_and(|port| port > 0),
            ValueKind::Number => value.parse::<u32>().is_ok_and(|number| number > 0),
            ValueKind::Duration => crate::parse_duration(value).is_some_and(|time| !time.is_zero()),
            ValueKind::Size => crate::parse_size(value).is_some_and(|bytes| bytes > 0),
            ValueKind::Url => ["http://", "https://"]
                .iter()
                .any(|scheme| value.len() > scheme.len() && value.starts_with(scheme)),
            ValueKind::YesNo => matches!(value, "yes" | "no"),
            ValueKind::Affinity => matches!(value, "client-ip" | "client-port"),
            ValueKind::Words | ValueKind::Text => true,
        }
    }

    /// Describes the valid values, for error messages.
    pub fn describe_valid_values(self) -> &'static str {
        match self {
            ValueKind::Name => "a name (letters, digits and . _ - @ : /)",
            ValueKind::Names => "a list of names, separated by commas",
            ValueKind::Patterns => "a comma-separated list of path patterns that begin with /",
            ValueKind::Address => "an address with a prefix length (other than 0.0.0.0 or ::)",
            ValueKind::Directory => {
                "an absolute directory path (without '.', '..' or a trailing /)"
            }
            ValueKind::File => "an absolute file path (without '.', '..' or a trailing /)",
            ValueKind::Port => "a port (1 to 65535)",
            ValueKind::Number => "a whole number greater than 0",
            ValueKind::Duration => "a duration with a unit, such as 90s or 5m",
            ValueKind::Size => "a size with a unit, such as 500MiB or 20GiB",
            ValueKind::Url => "a URL (http:// or https://)",
            ValueKind::YesNo => "yes or no",
            ValueKind::Affinity => "client-ip or client-port",
            ValueKind::Words | ValueKind::Text => "one line of at most 1000 bytes",
        }
    }

    /// Formats a value for use between the quotes or brackets of a TOML file.
    fn to_toml(self, value: &str) -> String {
        match self {
            ValueKind::Names | ValueKind::Patterns => split_list(value)
                .map(|item| format!("\"{}\"", escape_toml(item)))
                .collect::<Vec<_>>()
                .join(", "),
            _ => escape_toml(value),
        }
    }
}

fn split_list(value: &str) -> impl Iterator<Item = &str> {
    value
        .split(',')
        .map(str::trim)
        .filter(move |_| !value.is_empty())
}

fn escape_toml(value: &str) -> String {
    value.replace('\\', "\\\\").replace('"', "\\\"")
}

fn is_valid_name(value: &str) -> bool {
    let is_allowed =
        |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-' | '@' | ':' | '/');
    !value.is_empty() && value.chars().all(is_allowed) && !value.starts_with('-')
}

fn is_valid_cidr_address(value: &str) -> bool {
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

fn is_normalized_absolute_path(value: &str) -> bool {
    let Some(relative) = value.strip_prefix('/') else {
        return false;
    };
    relative
        .split('/')
        .all(|part| !matches!(part, "" | "." | ".."))
}

/// Returns `text` with all placeholders substituted. The values have been validated, and all
/// required ones are present.
fn substitute_placeholders(text: &str, keys: &[Key], values: &Values) -> String {
    let mut filled = String::with_capacity(text.len());
    for line in text.lines() {
        let (conditions, rest) = split_off_leading_template_conditions(line);
        let is_met = |condition: &&str| match condition.strip_prefix('!') {
            Some(name) => !is_enabled(keys, values, name),
            None => is_enabled(keys, values, condition),
        };
        if !conditions.iter().all(is_met) {
            filled.push_str("# ");
        }
        filled.push_str(&substitute_line(rest, keys, values));
        filled.push('\n');
    }
    filled
}

/// Splits a template line into the keys of its leading `{{?key}}` conditions and the remaining
/// text.
fn split_off_leading_template_conditions(mut line: &str) -> (Vec<&str>, &str) {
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

fn substitute_line(mut line: &str, keys: &[Key], values: &Values) -> String {
    let mut filled = String::with_capacity(line.len());
    while let Some((before, rest)) = line.split_once("{{") {
        let Some((placeholder, after)) = rest.split_once("}}") else {
            break;
        };
        filled.push_str(before);
        filled.push_str(&substitute_placeholder(placeholder, keys, values));
        line = after;
    }
    filled.push_str(line);
    filled
}

fn substitute_placeholder(placeholder: &str, keys: &[Key], values: &Values) -> String {
    let (name, default) = placeholder
        .split_once('|')
        .map_or((placeholder, None), |(name, default)| (name, Some(default)));
    let Some(key) = find_key(keys, name) else {
        return String::new();
    };
    let value = effective_value(keys, values, name)
        .or(default)
        .unwrap_or(&key.example);
    key.kind.to_toml(value)
}

fn find_key<'a>(keys: &'a [Key], name: &str) -> Option<&'a Key> {
    keys.iter().find(|key| key.name == name)
}

fn is_enabled(keys: &[Key], values: &Values, name: &str) -> bool {
    let is_switch = find_key(keys, name).is_some_and(|key| key.kind == ValueKind::YesNo);
    effective_value(keys, values, name).is_some_and(|value| !is_switch || value == "yes")
}

fn effective_value<'a>(keys: &'a [Key], values: &'a Values, name: &str) -> Option<&'a str> {
    let set = values
        .get(name)
        .or_else(|| find_key(keys, name).and_then(|key| key.default.as_ref()));
    set.map(String::as_str)
}
