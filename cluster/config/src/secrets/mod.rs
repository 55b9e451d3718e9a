//! Keeps the secrets of the configuration out of logs, messages and support bundles.
//!
//! Every value is secret unless its key is on an allowlist. [`redact_config`] omits such values
//! from a configuration file, and [`Secrets`] masks them in text that may quote them, such as the
//! output of a script.

mod allowlist;
mod mask;

pub use allowlist::{redact_config, redact_url};
pub use mask::Secrets;

use crate::load::{CLUSTER_FILE, MODULE_FILE, MODULES_DIR, list_module_names};
use crate::lookup::none_if_missing;
use crate::read::read_text;
use std::path::{Path, PathBuf};

/// The file with variables for scripts, in the configuration directory or in that of a module.
pub const ENV_FILE: &str = ".env";
/// The text that replaces a secret.
pub const REMOVED: &str = "(removed)";

/// Like [`redact_config`], but keeps the templates' variables for paths, names and numbers, so that
/// a form can show them. `secrets` are masked in their values.
pub fn redact_config_for_editing(text: &str, secrets: &Secrets) -> String {
    let mut values = allowlist::Values {
        variable_mask: Some(&|value| secrets.mask(value)),
        ..Default::default()
    };
    values.add_config(text)
}

/// Returns true if the configuration file `new` has a secret value that `old` lacks.
pub(crate) fn has_new_secret(old: &str, new: &str) -> bool {
    let [old, new] = [old, new].map(|text| {
        let mut values = allowlist::Values::default();
        values.add_config(text);
        values.secret
    });
    new.iter()
        .any(|value| !value.is_empty() && !old.contains(value))
}

/// The files of a configuration directory that contain secrets.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SecretSources {
    dir: PathBuf,
    /// The relative path and the text of `cluster.toml` and each `module.toml`.
    pub settings: Vec<(String, String)>,
    /// The text of each `.env` file, which scripts commonly read.
    environments: Vec<String>,
    unreadable: Option<PathBuf>,
}

/// Returns the text of `path`. If that fails and it may be a file, stores it in `unreadable`.
fn read_source(path: PathBuf, unreadable: &mut Option<PathBuf>) -> Option<String> {
    let is_no_file = none_if_missing(path.metadata())
        .is_ok_and(|found| found.is_none_or(|found| !found.is_file()));
    let text = read_text(&path).ok();
    if text.is_none() && !is_no_file {
        *unreadable = Some(path);
    }
    text
}

impl SecretSources {
    /// Reads the files in `dir`. [`Secrets::unreadable`] reports a failure.
    pub fn read(dir: &Path) -> SecretSources {
        let modules = list_module_names(dir);
        let mut unreadable = modules.is_err().then(|| dir.join(MODULES_DIR));
        let modules = modules.unwrap_or_default();
        let in_modules = |file: &'static str| {
            modules
                .iter()
                .map(move |module| format!("{MODULES_DIR}/{module}/{file}"))
        };
        let mut read = |name: &String| read_source(dir.join(name), &mut unreadable);
        let settings = std::iter::once(CLUSTER_FILE.to_owned()).chain(in_modules(MODULE_FILE));
        let environments = std::iter::once(ENV_FILE.to_owned()).chain(in_modules(ENV_FILE));
        SecretSources {
            dir: dir.to_owned(),
            settings: settings
                .filter_map(|name| read(&name).map(|text| (name, text)))
                .collect(),
            environments: environments.filter_map(|name| read(&name)).collect(),
            unreadable,
        }
    }

    /// Returns the secrets in these files, and in the password files that they name.
    pub fn extract_secrets(&self) -> Secrets {
        let mut values = allowlist::Values::default();
        for (path, text) in &self.settings {
            values.add_config(text);
            // Hints need the module's name, even if it is also an argument or a variable's value.
            let module = path.split('/').nth(1);
            values.public.extend(module.map(str::to_owned));
        }
        for text in &self.environments {
            values.add_assignments(text);
        }
        let files = values.credential_files.iter();
        let mut unreadable = self.unreadable.clone();
        let credentials =
            files.filter_map(|file| read_source(self.dir.join(file), &mut unreadable));
        values.secret.extend(credentials);
        let mut secrets = Secrets::new(&values.secret, &values.public);
        secrets.unreadable = unreadable;
        secrets
    }
}

#[cfg(test)]
mod tests;
