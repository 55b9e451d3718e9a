//! The top-level help, which groups the commands by task. Clap itself can only print one list.

use super::Command;
use clap::Subcommand;
use clap::builder::{StyledStr, Styles};
use std::fmt::Write;

/// The headings and their commands, in the order of `docs/commands.md`.
const GROUPS: &[(&str, &[&str])] = &[
    (
        "Set up",
        &[
            "init",
            "invite",
            "join",
            "protect",
            "unprotect",
            "module",
            "volume",
            "import",
            "config",
            "reload",
            "console",
            "notify",
            "demo",
        ],
    ),
    (
        "Operate",
        &[
            "status",
            "acknowledge",
            "log",
            "wait",
            "start",
            "stop",
            "restart",
            "swap",
            "cancel",
            "failover",
            "checks",
            "maintenance",
            "exec",
            "backup",
            "sync",
            "drain",
            "undrain",
            "farm",
            "key",
            "shutdown",
        ],
    ),
    (
        "Recover",
        &[
            "restore",
            "promote",
            "reset",
            "resync",
            "verify",
            "conflicts",
            "fence",
            "node",
            "support",
        ],
    ),
    (
        "Advanced",
        &[
            "guard",
            "unguard",
            "release",
            "daemon",
            "witness",
            "mount",
            "receive",
            "keygen",
            "completions",
            "man",
        ],
    ),
];

fn build_command_tree() -> clap::Command {
    Command::augment_subcommands(clap::Command::new("understudy"))
}

/// Returns the help template of the top-level command.
pub(super) fn top_level_help_template() -> StyledStr {
    let styles = Styles::default();
    let (header, literal) = (styles.get_header(), styles.get_literal());
    let commands = build_command_tree();
    let mut text = StyledStr::from("{about-with-newline}\n{usage-heading} {usage}\n");
    for (heading, names) in GROUPS {
        let _ = writeln!(text, "\n{header}{heading}:{header:#}");
        for command in names
            .iter()
            .filter_map(|name| commands.find_subcommand(name))
        {
            let (name, about) = (command.get_name(), command.get_about().unwrap_or_default());
            let _ = writeln!(text, "  {literal}{name:<11}{literal:#}  {about}");
        }
    }
    let _ = write!(
        text,
        "\n{header}Options:{header:#}\n{{options}}{{after-help}}"
    );
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_visible_command_is_in_exactly_one_group() {
        let commands = build_command_tree();
        let visible = commands
            .get_subcommands()
            .filter(|command| !command.is_hide_set());
        let mut expected: Vec<_> = visible.map(clap::Command::get_name).collect();
        let mut listed: Vec<_> = GROUPS
            .iter()
            .flat_map(|(_, names)| names.iter().copied())
            .collect();
        expected.sort_unstable();
        listed.sort_unstable();
        assert_eq!(listed, expected);
    }

    /// Clap does not wrap the lines of a help template, so they must fit as written.
    #[test]
    fn command_list_fits_in_80_columns() {
        for line in top_level_help_template().to_string().lines() {
            assert!(line.len() <= 80, "{line}");
        }
    }

    #[test]
    fn manual_lists_the_commands_in_the_same_groups() {
        let manual = include_str!("../../../docs/commands.md");
        for (heading, names) in GROUPS {
            let mut sections = manual.split("\n## ");
            let section = sections
                .find(|section| section.starts_with(heading))
                .unwrap();
            let titles = section.lines().filter_map(|line| line.strip_prefix("### "));
            let title_words: Vec<_> = titles.flat_map(|title| title.split([' ', ','])).collect();
            for name in *names {
                assert!(title_words.contains(name), "{name} is not under {heading}");
            }
        }
    }
}
