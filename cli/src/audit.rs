//! Records the commands that change state in the history. The daemon cannot do this by itself,
//! because one command consists of many requests, and only this process learns its result.

use crate::args::{Cli, Global};
use clap::parser::ValueSource;
use clap::{ArgMatches, CommandFactory};
use cluster::timeline;
use cluster_api::Request;
use cluster_api::timeline::{Record, RecordKind};
use fsrepl_types::report::Failure;
use std::process::ExitCode;
use std::time::Duration;

/// The arguments whose values are recorded. Any other may be a secret or the name of a file.
const PUBLIC: [&str; 10] = [
    "module", "name", "node", "to", "accept", "source", "code", "units", "size", "timeout",
];
const TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the record of a command line, or `None` if it changes nothing.
fn build_record(mut command: &clap::Command, mut matches: &ArgMatches) -> Option<Record> {
    let (mut words, mut modules) = (Vec::new(), Vec::new());
    while let Some((name, inner)) = matches.subcommand() {
        words.push(name.to_owned());
        (command, matches) = (command.find_subcommand(name)?, inner);
    }
    for argument in command.get_arguments() {
        let id = argument.get_id().as_str();
        if matches.value_source(id) == Some(ValueSource::CommandLine) {
            words.extend(argument.get_long().map(|name| format!("--{name}")));
            let takes_values = argument.get_action().takes_values();
            for (index, value) in matches.get_raw(id)?.filter(|_| takes_values).enumerate() {
                let is_public = PUBLIC.contains(&id) || id == "arguments" && index < 2;
                let value = value.to_str().filter(|_| is_public).unwrap_or("*");
                modules.extend((id == "module").then(|| value.to_owned()));
                words.push(value.to_owned());
            }
        }
    }
    let has = |names: &[&str]| words.iter().any(|word| names.contains(&word.as_str()));
    let changes_state = match words.first()?.as_str() {
        // Its `code` is a secret.
        "join" => false,
        "reload" | "invite" => true,
        "verify" => has(&["--repair", "--stop"]),
        "rewind" => has(&["--to", "--mark"]),
        "conflicts" => has(&["remove", "restore", "waive"]),
        _ => command.get_arguments().any(|one| one.get_id() == "dry_run"),
    };
    let user = std::env::var("SUDO_USER").or_else(|_| std::env::var("USER"));
    (changes_state && !has(&["--dry-run", "--estimate"])).then(|| Record {
        modules,
        user: Some(user.unwrap_or_else(|_| format!("uid {}", rustix::process::getuid().as_raw()))),
        end_unknown: true,
        ..Record::new(RecordKind::Command, "", timeline::now(), &words.join(" "))
    })
}

/// Runs a command. It is also recorded beforehand, in case that it is interrupted.
pub fn run_recorded(
    matches: &ArgMatches,
    global: &Global,
    run: impl FnOnce() -> Result<ExitCode, Failure>,
) -> Result<ExitCode, Failure> {
    let Some(mut record) = build_record(&Cli::command(), matches) else {
        return run();
    };
    let send = |record: &Record| {
        let request = Request::RecordCommand(Box::new(record.clone()));
        // Some commands work without a daemon. The history then has a gap.
        if let Err(err) = crate::node::call_daemon::<serde_json::Value>(global, &request, TIMEOUT) {
            tracing::debug!(%err, "failed to record the command in the history");
        }
    };
    send(&record);
    let result = run();
    (record.ended, record.end_unknown) = (Some(timeline::now()), false);
    record.error = match &result {
        Ok(code) => (*code != ExitCode::SUCCESS).then(|| "differs".to_owned()),
        Err(failure) => Some(failure.reason_code().to_owned()),
    };
    send(&record);
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_changes_are_recorded_and_without_secrets() {
        for (line, expected) in [
            ("failover off db --json", Some("failover off db")),
            ("swap db --to b --yes", Some("swap db --to b --yes")),
            ("protect nginx", Some("protect nginx")),
            ("config apply", Some("config apply")),
            ("verify db --repair", Some("verify db --repair")),
            ("conflicts db remove 7", Some("conflicts db remove *")),
            (
                "module create db --from x --set password=secret",
                Some("module create db --from * --set *"),
            ),
            ("swap db --dry-run", None),
            ("resync db --estimate", None),
            (
                "rewind db --to 2h --path /a",
                Some("rewind db --to 2h --path *"),
            ),
            ("rewind db", None),
            ("verify db", None),
            ("conflicts db", None),
            ("status", None),
            ("daemon", None),
        ] {
            let words = ["understudy"].into_iter().chain(line.split(' '));
            let matches = Cli::command().try_get_matches_from(words).unwrap();
            let summary = build_record(&Cli::command(), &matches).map(|record| record.summary);
            assert_eq!(summary.as_deref(), expected, "{line}");
        }
    }
}
