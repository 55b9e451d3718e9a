//! Detects changes to the commands, options and values that the command line accepts. Clap derives
//! these from Rust names, so renaming a field or variant would otherwise change them unnoticed.

use super::Cli;
use clap::{Arg, Command, CommandFactory};
use std::collections::BTreeSet;
use std::fs;

const SNAPSHOT: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../tests/golden/command-line.txt"
);

/// Describes an argument without its help text and placeholder, which scripts do not depend on.
fn describe_argument(arg: &Arg) -> String {
    let mut parts = Vec::from_iter(arg.get_index().map(|index| format!("<{index}>")));
    parts.extend(arg.get_long().map(|long| format!("--{long}")));
    parts.extend(arg.get_short().map(|short| format!("-{short}")));
    let aliases = arg.get_all_aliases().into_iter().flatten();
    parts.extend(aliases.map(|alias| format!("--{alias}")));
    parts.push(format!("action={:?}", arg.get_action()));
    parts.extend(arg.is_required_set().then(|| "required".into()));
    parts.extend(arg.get_env().map(|name| format!("env={}", name.display())));
    if arg.get_action().takes_values() {
        for value in arg.get_possible_values() {
            let names = value.get_name_and_aliases();
            parts.extend(names.map(|name| format!("value={name}")));
        }
        let defaults = arg.get_default_values().iter();
        parts.extend(defaults.map(|value| format!("default={}", value.display())));
    }
    parts.join(" ")
}

fn describe_command(command: &Command, path: &str, lines: &mut BTreeSet<String>) {
    lines.insert(path.into());
    for alias in command.get_all_aliases() {
        lines.insert(format!("{path} alias={alias}"));
    }
    for arg in command.get_arguments() {
        let is_inherited = arg.is_global_set() && path.contains(' ');
        if !is_inherited && !matches!(arg.get_long(), Some("help" | "version")) {
            lines.insert(format!("{path} {}", describe_argument(arg)));
        }
    }
    for subcommand in command.get_subcommands() {
        let name = subcommand.get_name();
        if name != "help" {
            describe_command(subcommand, &format!("{path} {name}"), lines);
        }
    }
}

fn describe_command_line() -> BTreeSet<String> {
    let mut command = Cli::command();
    command.build();
    let mut lines = BTreeSet::new();
    describe_command(&command, "understudy", &mut lines);
    lines
}

#[test]
fn commands_and_options_of_releases_are_still_accepted() {
    let current = describe_command_line();
    let releases = [
        include_str!("../../../tests/frozen/0.1.0-2/command-line.txt"),
        include_str!("../../../tests/frozen/0.2.0/command-line.txt"),
    ];
    for line in releases.iter().flat_map(|release| release.lines()) {
        let optional = line.replace(" required", "");
        assert!(
            current.contains(line) || current.contains(&optional),
            "{line}"
        );
    }
}

#[test]
fn subcommands_and_options_match_recorded_list() {
    let current = describe_command_line();
    if std::env::var_os("UNDERSTUDY_BLESS").is_some() {
        let text: String = current.iter().map(|line| format!("{line}\n")).collect();
        fs::write(SNAPSHOT, text).expect("write the snapshot");
    }
    let snapshot = fs::read_to_string(SNAPSHOT).expect("read the snapshot");
    let expected: BTreeSet<String> = snapshot.lines().map(String::from).collect();
    let (removed, added) = (&expected - &current, &current - &expected);
    assert!(
        removed.is_empty() && added.is_empty(),
        "the command line differs from tests/golden/command-line.txt\n\
         removed: {removed:#?}\nadded: {added:#?}\nRecord additions with UNDERSTUDY_BLESS=1."
    );
}
