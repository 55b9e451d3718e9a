//! The top-level help, which groups the commands by task. Clap itself can only print one list.
//!
//! The list is passed as `before_help`, because that has separate forms for `-h` and `--help`.

use super::Command;
use clap::Subcommand;
use clap::builder::Styles;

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
            "align",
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
            "rewind",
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

/// The commands that `-h` lists.
const EVERYDAY_COMMANDS: &[&str] = &[
    "init",
    "invite",
    "join",
    "protect",
    "config",
    "console",
    "status",
    "align",
    "log",
    "start",
    "stop",
    "swap",
    "maintenance",
    "backup",
    "restore",
    "rewind",
    "promote",
];

fn build_command_tree() -> clap::Command {
    Command::augment_subcommands(clap::Command::new("understudy"))
}

/// Returns the help template of the top-level command.
pub(super) fn top_level_help_template() -> String {
    let header = *Styles::default().get_header();
    format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n\
         {{before-help}}{header}Options:{header:#}\n{{options}}{{after-help}}"
    )
}

pub(super) fn list_everyday_commands() -> String {
    let list = list_commands(|name| EVERYDAY_COMMANDS.contains(&name));
    format!(
        "{list}\n\nA module is an application with its data and its virtual IP.\n\
         To list all commands: understudy --help"
    )
}

pub(super) fn list_all_commands() -> String {
    list_commands(|_| true)
}

/// Lists the selected commands under their headings, and omits groups without any.
fn list_commands(is_selected: fn(&str) -> bool) -> String {
    let styles = Styles::default();
    let (header, literal) = (styles.get_header(), styles.get_literal());
    let commands = build_command_tree();
    let mut groups = Vec::new();
    for (heading, names) in GROUPS {
        let selected = names.iter().filter(|name| is_selected(name));
        let mut rows = String::new();
        for command in selected.filter_map(|name| commands.find_subcommand(name)) {
            let (name, about) = (command.get_name(), command.get_about().unwrap_or_default());
            rows += &format!("\n  {literal}{name:<11}{literal:#}  {about}");
        }
        if !rows.is_empty() {
            groups.push(format!("{header}{heading}:{header:#}{rows}"));
        }
    }
    groups.join("\n\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::Cli;
    use clap::Parser;
    use clap::builder::StyledStr;

    #[test]
    fn groups_list_every_visible_command_in_the_order_of_the_manual_page() {
        let commands = build_command_tree();
        let visible = commands
            .get_subcommands()
            .filter(|command| !command.is_hide_set());
        let expected: Vec<_> = visible.map(clap::Command::get_name).collect();
        let listed: Vec<_> = GROUPS
            .iter()
            .flat_map(|(_, names)| names.iter().copied())
            .collect();
        assert_eq!(listed, expected);
    }

    /// Clap would wrap a longer line without aligning it with the descriptions.
    #[test]
    fn command_list_fits_in_80_columns() {
        for line in StyledStr::from(list_all_commands()).to_string().lines() {
            assert!(line.len() <= 80, "{line}");
        }
    }

    /// Clap wraps each line by itself, which would split an example or leave a paragraph ragged.
    #[test]
    fn examples_fit_in_80_columns_and_paragraphs_have_no_line_breaks() {
        let mut pending = vec![build_command_tree()];
        while let Some(command) = pending.pop() {
            let text = command.get_after_help().unwrap_or_default().to_string();
            for paragraph in text.split("\n\n") {
                let (examples, prose): (Vec<_>, Vec<_>) =
                    paragraph.lines().partition(|line| line.starts_with(' '));
                assert!(examples.iter().all(|line| line.len() <= 80), "{paragraph}");
                assert!(prose.len() <= 1, "{paragraph}");
            }
            pending.extend(command.get_subcommands().cloned());
        }
    }

    #[test]
    fn short_help_lists_everyday_commands_and_long_help_lists_all() {
        let all: Vec<&str> = GROUPS
            .iter()
            .flat_map(|(_, names)| names.iter().copied())
            .collect();
        for (argument, expected) in [
            ("-h", EVERYDAY_COMMANDS),
            ("--help", &all[..]),
            ("help", &all[..]),
        ] {
            let help = Cli::try_parse_from(["understudy", argument])
                .unwrap_err()
                .to_string();
            let mut listed = all.clone();
            listed.retain(|name| help.contains(&format!("\n  {name} ")));
            assert_eq!(listed, expected, "{help}");
        }
    }

    /// Returns a link to the section of a command, which must be under the heading of its group.
    fn link_to_section(manual: &str, heading: &str, name: &str) -> String {
        let mut groups = manual.split("\n## ");
        let group = groups.find(|group| group.starts_with(heading)).unwrap();
        let title = group
            .lines()
            .filter_map(|line| line.strip_prefix("### "))
            .find(|title| title.split([' ', ',']).any(|word| word == name))
            .unwrap_or_else(|| panic!("docs/commands.md lacks {name} under {heading}"));
        let anchor = title.replace([',', '(', ')'], "").replace(' ', "-");
        format!("[`{name}`](#{anchor})")
    }

    /// Run this with `UNDERSTUDY_BLESS=1` to update the manual.
    #[test]
    fn documented_index_links_to_every_command() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/commands.md");
        let manual = std::fs::read_to_string(path).unwrap();
        let mut expected = String::from("\n| Task | Everyday commands | Others |\n|---|---|---|\n");
        for (heading, names) in GROUPS {
            let [everyday, others] = [true, false].map(|is_everyday| {
                let links: Vec<_> = names
                    .iter()
                    .filter(|name| EVERYDAY_COMMANDS.contains(*name) == is_everyday)
                    .map(|name| link_to_section(&manual, heading, name))
                    .collect();
                links.join(", ")
            });
            expected += &format!("| {heading} | {everyday} | {others} |\n");
        }
        let marker = "<!-- Generated from cli/src/args/help.rs. -->\n";
        let start = manual.find(marker).unwrap() + marker.len();
        let end = manual.find("\n## Global options").unwrap();
        if std::env::var_os("UNDERSTUDY_BLESS").is_some() {
            std::fs::write(path, [&manual[..start], &expected, &manual[end..]].concat()).unwrap();
        } else {
            assert_eq!(manual[start..end], expected, "run with UNDERSTUDY_BLESS=1");
        }
    }
}
