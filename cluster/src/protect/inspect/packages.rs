//! Queries the package manager, which is dpkg or RPM. A machine without either has no packages.

use crate::module::process::CommandSpec;
use crate::protect::facts::Facts;
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(10);
const MAX_OUTPUT_BYTES: usize = 8 * 1024 * 1024;
/// The number of a directory's unknown entries whose package is looked up.
const MAX_LOOKUPS: usize = 5;

/// Returns the output of the first of `commands` that succeeds with `argument`.
fn query(commands: [&[&str]; 2], argument: &OsStr) -> Option<String> {
    commands.into_iter().find_map(|command| {
        let words = command
            .iter()
            .map(OsStr::new)
            .chain([OsStr::new("--"), argument]);
        let result = CommandSpec::new(words).run_with_output_limit(None, TIMEOUT, MAX_OUTPUT_BYTES);
        result.ok()?.require_success("", TIMEOUT).ok()
    })
}

/// Returns the package that contains `path`, unless there are several.
pub(super) fn find_package(path: &Path) -> Option<String> {
    // dpkg would treat these as a pattern.
    let text = path
        .to_str()
        .filter(|text| !text.contains(['*', '?', '[', '\\']))?;
    // With a merged /usr, the package may know the file by its other name.
    let alias = text
        .strip_prefix("/usr")
        .map_or_else(|| format!("/usr{text}"), str::to_owned);
    let commands: [&[&str]; 2] = [
        &["dpkg-query", "--search"],
        &["rpm", "-qf", "--qf=%{NAME}\n"],
    ];
    let output = query(commands, text.as_ref()).or_else(|| query(commands, alias.as_ref()))?;
    let name = output.split(':').next()?;
    let is_valid = |c: char| c.is_ascii_alphanumeric() || "+-._".contains(c);
    let is_name = !name.is_empty() && name.chars().all(is_valid);
    is_name.then(|| name.to_owned())
}

/// Returns the value of [`Facts::extended`]. A web root is often such a directory.
pub(super) fn find_extended_directories(facts: &Facts) -> BTreeSet<PathBuf> {
    let packaged = BTreeSet::from_iter(facts.packages.values().flatten());
    let is_candidate = |path: &&PathBuf| {
        path.starts_with("/usr/share")
            && packaged.contains(path)
            && facts.find_foreign_mount(path).is_none()
    };
    let is_extended = |dir: &&PathBuf| {
        // A mentioned file has no entries.
        let entries = fs::read_dir(dir).into_iter().flatten().flatten();
        let paths = entries.map(|entry| entry.path());
        let unknown = paths.filter(|it| !packaged.contains(it) && !it.ends_with("__pycache__"));
        unknown
            .take(MAX_LOOKUPS)
            .any(|path| find_package(&path).is_none())
    };
    let candidates = facts.mentioned.iter().filter(is_candidate);
    candidates.filter(is_extended).cloned().collect()
}

/// Returns the files and directories of `package`.
pub(super) fn list_paths(package: &str) -> Vec<PathBuf> {
    let commands: [&[&str]; 2] = [&["dpkg-query", "--listfiles"], &["rpm", "-ql"]];
    let output = query(commands, package.as_ref()).unwrap_or_default();
    let paths = output.lines().map(PathBuf::from);
    paths.filter(|path| path.is_absolute()).collect()
}
