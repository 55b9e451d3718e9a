//! Describes a request as the command line that does the same. This module is pure.

use serde_json::{Map, Value};

/// Stands for a value that is not shown, as in the records of the command line.
const HIDDEN: &str = "*";

/// The parameters of a request, from its path, query and body.
pub struct Parameters<'a> {
    pub values: &'a Map<String, Value>,
    /// Selects the texts that may be quoted. Any other may be a secret, or a guess that masking
    /// would confirm.
    pub is_public: &'a dyn Fn(&str) -> bool,
}

impl Parameters<'_> {
    fn is_true(&self, key: &str) -> bool {
        self.values.get(key) == Some(&Value::Bool(true))
    }

    fn quote(&self, key: &str) -> Option<&str> {
        let text = self.values.get(key)?.as_str()?;
        Some(if (self.is_public)(text) { text } else { HIDDEN })
    }

    fn quote_required(&self, key: &str) -> &str {
        self.quote(key).unwrap_or(HIDDEN)
    }

    fn describe_switch(&self) -> &'static str {
        if self.is_true("on") { "on" } else { "off" }
    }

    fn describe_module_command(&self) -> String {
        let verb = self.quote_required("verb");
        let module = self.quote_required("module");
        match verb {
            "drain" | "guard" if !self.is_true("on") => format!("un{verb} {module}"),
            "failover" | "checks" | "maintenance" => {
                format!("{verb} {} {module}", self.describe_switch())
            }
            _ => format!("{verb} {module}"),
        }
    }

    fn describe_options(&self) -> String {
        let mut options = String::new();
        for key in ["node", "to", "accept", "replace"] {
            if let Some(value) = self.quote(key) {
                options += &format!(" --{key} {value}");
            }
        }
        if self.is_true("undo") {
            options += " --undo";
        }
        if self.is_true("confirmed") || self.is_true("accept_outage") {
            options += " --yes";
        }
        options
    }
}

/// Returns the command for a request to `route` that is no read, or `None` for a preview. Users can
/// be changed only in the console, so those commands are descriptions.
pub fn describe_request(route: &str, parameters: &Parameters<'_>) -> Option<String> {
    let quote = |key| parameters.quote_required(key);
    let is_confirmed = parameters.quote("confirm").is_some();
    let command = match route.trim_start_matches("/api/v1/") {
        _ if parameters.is_true("dry_run") => return None,
        "protection/plan" => return None,
        "config" if !is_confirmed => return None,

        "modules/{module}/{verb}" => parameters.describe_module_command(),
        "modules/{module}/conflicts" => format!("conflicts {} remove {HIDDEN}", quote("module")),
        "modules/{module}/rewind" => format!("rewind {}", quote("module")),
        "modules" => format!(
            "module create {} --from {}",
            quote("name"),
            quote("template")
        ),
        "nodes/{node}/maintenance" => format!("maintenance {}", parameters.describe_switch()),
        "acknowledgements" => match parameters.quote("module") {
            Some(module) => format!("acknowledge {} {module}", quote("code")),
            None => format!("acknowledge {}", quote("code")),
        },
        "cancellations" => "cancel".into(),
        "config" => format!(
            "config apply # {}",
            parameters.quote("module").unwrap_or("cluster.toml")
        ),
        "protection" => "protect".into(),
        "notices" => "notify test".into(),
        "users" => match parameters.quote("role") {
            Some(role) => format!("save user {} as {role}", quote("name")),
            None => format!("save user {}", quote("name")),
        },
        "users/{name}" => format!("remove user {}", quote("name")),
        other => other.into(),
    };
    Some(command + &parameters.describe_options())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn requests_read_as_commands_without_unknown_text() {
        let verb = "modules/{module}/{verb}";
        for (route, values, expected) in [
            (
                verb,
                json!({ "verb": "swap", "module": "db", "to": "b", "confirmed": false }),
                Some("swap db --to b"),
            ),
            (
                verb,
                json!({ "verb": "failover", "module": "db", "on": false }),
                Some("failover off db"),
            ),
            (
                verb,
                json!({ "verb": "drain", "module": "db", "on": false, "node": "secret" }),
                Some("undrain db --node *"),
            ),
            (verb, json!({ "verb": "stop", "dry_run": true }), None),
            (
                "nodes/{node}/maintenance",
                json!({ "node": "b", "on": true, "accept_outage": true }),
                Some("maintenance on --node b --yes"),
            ),
            (
                "users",
                json!({ "name": "vera", "role": "admin", "password": "any" }),
                Some("save user vera as admin"),
            ),
            ("config", json!({ "module": "db", "confirm": null }), None),
            (
                "config",
                json!({ "module": "db", "confirm": "1" }),
                Some("config apply # db"),
            ),
        ] {
            let parameters = Parameters {
                values: values.as_object().unwrap(),
                is_public: &|text| text != "secret",
            };
            assert_eq!(describe_request(route, &parameters).as_deref(), expected);
        }
    }
}
