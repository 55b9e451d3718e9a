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
/// All packages share these directories, and their tools add indexes and links.
const DOCUMENTATION: &[&str] = &["/usr/share/doc", "/usr/share/info", "/usr/share/man"];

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
    let mut packages = list_packages_containing(path);
    packages.pop_first().filter(|_| packages.is_empty())
}

pub fn list_packages_containing(path: &Path) -> BTreeSet<String> {
    // dpkg would treat these as a pattern.
    let is_literal = |text: &&str| text.starts_with('/') && !text.contains(['*', '?', '[', '\\']);
    let Some(text) = path.to_str().filter(is_literal) else {
        return BTreeSet::new();
    };

    // With a merged /usr, the package may know the file by its other name.
    let alias = text
        .strip_prefix("/usr")
        .map_or_else(|| format!("/usr{text}"), str::to_owned);
    let commands: [&[&str]; 2] = [
        &["dpkg-query", "--search"],
        &["rpm", "-qf", "--qf=%{NAME}\n"],
    ];
    let output = query(commands, text.as_ref()).or_else(|| query(commands, alias.as_ref()));
    parse_package_names(&output.unwrap_or_default())
}

/// Parses the lines of RPM, or those of dpkg, such as `a, b:amd64: /path`.
fn parse_package_names(output: &str) -> BTreeSet<String> {
    let lists = output.lines().filter_map(|line| line.split(": ").next());
    let names = lists.flat_map(|list| list.split(", "));
    let names = names.filter_map(|name| name.split(':').next());

    // This also drops the lines about diversions.
    let is_valid = |c: char| c.is_ascii_alphanumeric() || "+-._".contains(c);
    let names = names.filter(|name| !name.is_empty() && name.chars().all(is_valid));
    names.map(str::to_owned).collect()
}

/// Returns the value of [`Facts::extended`]. A web root is often such a directory.
pub(super) fn find_extended_directories(facts: &Facts) -> BTreeSet<PathBuf> {
    let packaged = BTreeSet::from_iter(facts.packages.values().flatten());
    let is_candidate = |path: &&PathBuf| {
        path.starts_with("/usr/share")
            && !DOCUMENTATION.iter().any(|dir| path.starts_with(dir))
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
