//! Reads an administrator's commands and scripts for signs that they manage the node.
//!
//! Such a script often ignores errors. It would then succeed in a system without any effect, and
//! the node would lose its firewall or its routes.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

const NODE_TOOLS: &[&str] = &[
    "brctl",
    "ethtool",
    "ifconfig",
    "insmod",
    "ip6tables",
    "ip6tables-restore",
    "ipset",
    "iptables",
    "iptables-restore",
    "modprobe",
    "nft",
    "sysctl",
    "tc",
];
/// The tools that are often used only to read, and the verbs with which they write.
const READING_TOOLS: &[&str] = &["ip", "route"];
const CHANGING_VERBS: &[&str] = &["add", "change", "del", "replace", "set"];

fn list_lines(text: &str) -> impl Iterator<Item = Vec<&str>> {
    let is_separator = |c: char| c.is_whitespace() || "\"'`;&|()<>=".contains(c);
    let lines = text.lines().filter_map(|line| line.split('#').next());
    lines.map(move |line| line.split(is_separator).collect())
}

/// Returns a tool with which `text` changes the network or the kernel.
pub(super) fn find_node_tool(text: &str) -> Option<&str> {
    list_lines(text).find_map(|words| {
        let changes = words.iter().any(|word| CHANGING_VERBS.contains(word));
        let mut names = words.iter().filter_map(|word| word.rsplit('/').next());
        names.find(|name| NODE_TOOLS.contains(name) || (changes && READING_TOOLS.contains(name)))
    })
}

/// Returns the words of `text` that look like absolute paths.
pub(super) fn list_paths(text: &str) -> BTreeSet<PathBuf> {
    let words = list_lines(text).flatten().map(Path::new);
    let paths = words.filter(|word| word.is_absolute());
    paths.map(Path::to_owned).collect()
}
