//! Generates manual pages, from the same texts as `--help`, and shell completions.

use crate::args::{Cli, CompletionsArgs, ManArgs};
use crate::output;
use clap::CommandFactory;
use fsrepl::engine::options::EngineResult;
use fsrepl_types::report::{Failure, FailureKind};

pub fn print_shell_completions(args: &CompletionsArgs) -> EngineResult {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut Cli::command(), "understudy", &mut script);
    output::print_text(&String::from_utf8_lossy(&script));
    Ok(())
}

pub fn generate_man_pages(args: &ManArgs) -> EngineResult {
    match &args.all {
        Some(directory) => {
            clap_mangen::generate_to(Cli::command(), directory).map_err(|error| {
                let operation = format!("cannot write manual pages to {}", directory.display());
                Failure::from_io(operation, &error, "specify an existing, writable directory")
            })?
        }
        None => output::print_text(&render_man_page(args.command.as_deref())?),
    }
    Ok(())
}

fn render_man_page(command: Option<&str>) -> Result<String, Failure> {
    let mut root = Cli::command();
    root.build();
    let selected = match command {
        None => root,
        Some(name) => root
            .find_subcommand(name)
            .filter(|found| !found.is_hide_set())
            .cloned()
            .ok_or_else(|| {
                let reason = format!("`{name}` is not a command");
                Failure::new(
                    FailureKind::Usage,
                    "cannot print the manual page",
                    reason,
                    "see `understudy --help`",
                )
            })?,
    };
    let mut page = Vec::new();
    clap_mangen::Man::new(selected)
        .render(&mut page)
        .map_err(|error| {
            Failure::new(
                FailureKind::Failed,
                "cannot generate the manual page",
                error.to_string(),
                "",
            )
        })?;
    Ok(String::from_utf8_lossy(&page).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn man_pages_exist_only_for_visible_commands() {
        assert!(
            render_man_page(None)
                .expect("the page is rendered")
                .contains("understudy")
        );
        let mount = render_man_page(Some("mount")).expect("the page is rendered");
        assert!(
            mount.contains("understudy\\-mount") && mount.contains("peer\\-timeout"),
            "{mount}"
        );
        assert!(!mount.contains("passthrough"));
        assert_eq!(
            render_man_page(Some("demo-part"))
                .expect_err("hidden")
                .kind
                .exit_code(),
            2
        );
    }
}
