//! Classifies the values of a parsed configuration file. It works on plain TOML, so that a file
//! that fails validation can still be included in a support bundle.

use super::REMOVED;
use crate::templates::is_plain_template_variable;
use serde_json::Value as Json;
use std::collections::BTreeSet;
use toml::{Table, Value};

/// The keys whose values are never secret, by table. The keys of `cluster.toml` and `module.toml`
/// do not conflict.
const PUBLIC_KEYS: [(&str, &str); 16] = [
    (
        "",
        "schema name key_file profile kind nodes boot audit depends_on preferred_node failback \
         ack resync_max_rate snapshot_budget transport idmap low_latency start_after_power_cut \
         recovery_points \
         keep_throttling verify_interval space_warning inode_warning local_paths template \
         hostname owners jobs",
    ),
    ("node", "name addresses serial removed"),
    ("node.addresses", "bind advertise roles"),
    ("ports", "heartbeat control http health console"),
    (
        "times",
        "heartbeat_interval degrade promote consent_timeout resend witness_timeout \
         witness_poll_interval startup_wait suspend_timeout settle disk_timeout",
    ),
    (
        "quorum",
        "kind address key_file endpoints ca certificate key user password_file",
    ),
    ("fence", "timeout delay"),
    ("console", "certificate key"),
    ("replicate", "name directory exclude require"),
    (
        "volume",
        "name size filesystem mount mount_options thin copy_from directory",
    ),
    (
        "virtual_ip",
        "name address interface label on_loss reset_connections script script_timeout",
    ),
    (
        "application",
        "start stop units probe start_timeout stop_timeout max_restarts restart_window",
    ),
    (
        "check",
        "kind name interval timeout rise fall grace on_failure address port interface process \
         count status unit script module",
    ),
    ("backup", "schedule timeout max_size"),
    ("load_balancing", "protocol port affinity name"),
    ("farm", "drain_timeout lost_after"),
];

/// The values of configuration files, by sensitivity.
#[derive(Default)]
pub(super) struct Values<'a> {
    pub(super) public: BTreeSet<String>,
    pub(super) secret: Vec<String>,
    /// The paths of files that contain only a secret.
    pub(super) credential_files: Vec<String>,
    /// If set, the templates' plain variables are kept, after this function has masked them.
    pub(super) variable_mask: Option<&'a dyn Fn(&str) -> String>,
}

impl Values<'_> {
    /// Adds the values of a configuration file, and returns it without its secrets and comments.
    pub(super) fn add_config(&mut self, text: &str) -> String {
        match text.parse::<Table>() {
            Ok(mut table) => {
                self.redact_table("", &mut table);
                toml::to_string(&table).unwrap_or_default()
            }
            Err(err) => {
                self.add_assignments(text);
                // The error's own message quotes the line.
                let before = text.bytes().take(err.span().map_or(0, |span| span.start));
                let line = before.filter(|byte| *byte == b'\n').count() + 1;
                format!("# Omitted, because line {line} has a TOML syntax error.\n")
            }
        }
    }

    /// Treats all values in `text`, which consists of `NAME=VALUE` lines, as secret.
    pub(super) fn add_assignments(&mut self, text: &str) {
        for line in text.lines().filter(|line| !line.starts_with(['#', '['])) {
            let value = line.split_once('=').map_or(line, |(_, value)| value);
            let quoted = value.split(['"', '\'']).map(str::to_owned);
            self.secret.extend(quoted);
            // A shell that reads the file removes escapes and comments, and joins quoted parts.
            self.secret
                .extend(shlex::split(value).map(|words| words.join(" ")));
        }
    }

    fn redact_table(&mut self, path: &str, table: &mut Table) {
        for (key, value) in table.iter_mut() {
            self.redact_value(path, key, value);
        }
    }

    fn redact_value(&mut self, table: &str, key: &str, value: &mut Value) {
        let is_command = matches!(
            (table, key),
            ("fence" | "notify" | "backup", "command")
                | ("fence", "monitor")
                | ("application", "run")
        );
        match value {
            Value::Table(inner) => {
                let path = format!("{table}.{key}");
                self.redact_table(path.trim_start_matches('.'), inner);
            }
            Value::Array(items) => {
                // A program with a space in its name is a whole command line by mistake.
                let program = items.first().and_then(Value::as_str);
                let has_program = program.is_some_and(|text| is_command && !text.contains(' '));
                for item in items.iter_mut().skip(usize::from(has_program)) {
                    self.redact_value(table, key, item);
                }
            }
            scalar => {
                let text = scalar
                    .as_str()
                    .map_or_else(|| scalar.to_string(), str::to_owned);
                if let Some(replacement) = self.classify(table, key, text) {
                    *scalar = Value::String(replacement);
                }
            }
        }
    }

    /// Treats the values in `json` as secret, but not its keys, which are words such as `text`.
    fn add_json_values(&mut self, json: &Json) {
        match json {
            Json::Array(items) => items.iter().for_each(|item| self.add_json_values(item)),
            Json::Object(fields) => fields
                .values()
                .for_each(|field| self.add_json_values(field)),
            Json::String(text) => self.secret.push(text.clone()),
            Json::Number(number) => self.secret.push(number.to_string()),
            Json::Bool(_) | Json::Null => {}
        }
    }

    /// Records a value. Returns the text that replaces it, or `None` if it is public.
    fn classify(&mut self, table: &str, key: &str, text: String) -> Option<String> {
        let is_listed = |(name, keys): &(&str, &str)| {
            *name == table && keys.split(' ').any(|public| public == key)
        };
        match (table, key) {
            ("check", "url") => {
                let (public, hidden) = split_url(&text);
                self.secret.extend(hidden.map(str::to_owned));
                // A form must not write the public part back in place of the whole URL.
                let has_hidden_part = hidden.iter().any(|part| !part.is_empty());
                return Some(match has_hidden_part && !public.contains(REMOVED) {
                    true => format!("{public} {REMOVED}"),
                    false => public,
                });
            }
            ("notify", "webhook_body") => match serde_json::from_str(&text) {
                Ok(body) => self.add_json_values(&body),
                Err(_) => self.secret.push(text),
            },
            // These are not masked in other text. The first is never printed or passed to a
            // program, and the second are paths and names that messages need.
            ("check", "contains") => {}
            ("variables", _) if text.is_empty() && self.variable_mask.is_some() => return None,
            ("variables", name) if is_plain_template_variable(name) => {
                // Messages need a port or a path, even if it is also part of a command.
                if !may_embed_credentials(&text) {
                    self.public.insert(text.clone());
                }
                let mask = self.variable_mask.filter(|_| !may_embed_credentials(&text));
                if let Some(mask) = mask {
                    return Some(mask(&text));
                }
            }
            ("farm.weights" | "farm.priorities", _) => return None,
            // A public key may have a credential by mistake, such as a URL in `endpoints`.
            _ if PUBLIC_KEYS.iter().any(is_listed) && !may_embed_credentials(&text) => {
                if key == "password_file" {
                    self.credential_files.push(text.clone());
                }
                self.public.insert(text);
                return None;
            }
            _ => self.secret.push(text),
        }
        Some(REMOVED.to_owned())
    }
}

fn may_embed_credentials(text: &str) -> bool {
    text.contains('\n') || text.contains(" -") || (text.contains(':') && text.contains('@'))
}

/// Returns a `cluster.toml` or `module.toml` without comments, and with every value replaced whose
/// key is not known to be free of secrets.
pub fn redact_config(text: &str) -> String {
    Values::default().add_config(text)
}

/// Returns `url` without its user, password, parameters and fragment.
pub fn redact_url(url: &str) -> String {
    split_url(url).0
}

/// Returns the public form of `url`, and the two parts that it omits. The URL may be malformed,
/// such as by a `/` in the password.
fn split_url(url: &str) -> (String, [&str; 2]) {
    let Some((scheme, rest)) = url.split_once("://") else {
        return (REMOVED.to_owned(), [url, ""]);
    };
    let start = rest.rfind('@').map_or(0, |at| at + 1);
    let end = rest.find(['?', '#', ';']).unwrap_or(rest.len());
    if start > end {
        // Either the password has a `?`, or the query has an `@`.
        return (format!("{scheme}://{REMOVED}"), [rest, ""]);
    }
    let hidden = [&rest[..start], &rest[end..]];
    (format!("{scheme}://{}", &rest[start..end]), hidden)
}
