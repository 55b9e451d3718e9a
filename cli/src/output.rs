//! Output to stdout and stderr: state lines for scripts, and one line for each failure.

use crate::stream::LossyWriter;
use clap::CommandFactory;
use clap::error::ErrorKind;
pub use cli_terminal::{SCHEMA, print_json, print_line, print_text};
use fsrepl::engine::options::EngineResult;
pub use fsrepl_types::report::to_single_line;
use fsrepl_types::report::{EngineEvent, Failure, FailureKind, Reporter, StateLine};
use serde_json::{Value, json};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::SystemTime;

/// The last line of a dry run.
pub const DRY_RUN_NOTE: &str = "This was a dry run; nothing was changed.";

/// The writer for the lines that report an engine's state changes on stdout. Lines are dropped if
/// the reader has exited or stalled, which it can detect from their sequence numbers.
static STATES: LossyWriter = LossyWriter::new(false);

/// Prints the error of a failed command as one line of text or JSON. It goes to stderr in both
/// cases, because some commands print a result on stdout and then fail.
pub fn print_failure(failure: &Failure, json: bool) {
    let message = to_single_line(&failure.to_string());
    let line = if json {
        json!({
            "schema": SCHEMA, "event": "error", "exit_code": failure.kind.exit_code(),
            "reason_code": failure.reason_code(), "operation": failure.operation,
            "reason": failure.reason, "hint": failure.hint, "message": message,
        })
        .to_string()
    } else {
        format!("understudy: {message}")
    };
    crate::stream::write_to_stderr_log(crate::stream::LOG_ERR, (line + "\n").as_bytes());
}

/// Returns true if the command line, which may be invalid, contains `word` before any `--`.
pub fn has_argument(word: &str) -> bool {
    let mut options = std::env::args_os().skip(1).take_while(|arg| arg != "--");
    options.any(|arg| arg == word)
}

/// Returns a reporter that prints an engine's events as text or JSON.
pub fn create_event_reporter(json: bool) -> Reporter {
    let printer = Mutex::new(Printer { json, seq: 0 });
    Arc::new(move |event| {
        let mut printer = printer.lock().unwrap_or_else(PoisonError::into_inner);
        match printer.render(&event, SystemTime::now()) {
            Some(rendered) => STATES.write_or_drop_lines(
                std::io::stdout(),
                format!("{rendered}\n").as_bytes(),
                || (),
            ),
            None => {
                if let EngineEvent::Notice(notice) = event {
                    tracing::info!("{notice}");
                }
            }
        }
    })
}

/// Renders an engine's events, and gives each line that reports a state change a sequence number.
struct Printer {
    json: bool,
    seq: u64,
}

impl Printer {
    /// Returns `None` for an event that belongs in the log instead of on stdout.
    fn render(&mut self, event: &EngineEvent, now: SystemTime) -> Option<String> {
        match event {
            EngineEvent::Notice(_) => None,
            EngineEvent::Ready if self.json => Some(
                json!({"schema": SCHEMA, "event": "ready", "time": format_timestamp(now)})
                    .to_string(),
            ),
            EngineEvent::Ready => Some("ready".into()),
            EngineEvent::State(change) => {
                self.seq += 1;
                Some(if self.json {
                    self.render_state_json(change, now).to_string()
                } else {
                    render_state_text(change, now)
                })
            }
        }
    }

    fn render_state_json(&self, change: &StateLine, now: SystemTime) -> Value {
        json!({
            "schema": SCHEMA, "event": "state", "time": format_timestamp(now), "seq": self.seq,
            "state": change.state, "data": change.data,
            "reason": change.reason, "reason_code": change.reason_code,
        })
    }
}

fn render_state_text(change: &StateLine, now: SystemTime) -> String {
    let (state, data) = (change.state, change.data);
    format!(
        "{} {state} {data}  {} [{}]",
        format_timestamp(now),
        to_single_line(&change.reason),
        change.reason_code
    )
}

/// Formats a time as RFC 3339 in UTC, with milliseconds.
pub fn format_timestamp(at: SystemTime) -> String {
    humantime::format_rfc3339_millis(at).to_string()
}

// Conversion of clap's errors to the one-line error format.

/// Prints help or version output and succeeds. Any other clap error is a usage error.
pub fn print_help_or_return_usage_error(error: &clap::Error) -> EngineResult {
    match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => {
            print_text(&error.render().to_string());
            Ok(())
        }
        _ => Err(convert_clap_error_to_failure(error)),
    }
}

fn convert_clap_error_to_failure(error: &clap::Error) -> Failure {
    let rendered = error.render().to_string();
    let cause = match error.kind() {
        ErrorKind::MissingSubcommand | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            "no command given".into()
        }
        _ => summarize_clap_error(&rendered),
    };
    let argv = std::env::args_os().map(|arg| arg.to_string_lossy().into_owned());
    let hint = format!("see `{} --help`", help_command_for_args(argv));
    Failure::new(FailureKind::Usage, "invalid usage", cause, hint)
}

/// Returns the part of clap's message before the usage block, as one line.
fn summarize_clap_error(rendered: &str) -> String {
    let mut line = String::new();
    for part in rendered
        .lines()
        .map(str::trim)
        .take_while(|part| !part.starts_with("Usage:"))
    {
        let part = part.strip_prefix("error: ").unwrap_or(part);
        if part.is_empty() || part.starts_with("For more information") {
            continue;
        }
        let tip = part.strip_prefix("tip: ");
        line.push_str(match (line.is_empty(), tip) {
            (true, _) => "",
            (false, Some(_)) => "; ",
            (false, None) if line.ends_with(':') || line.ends_with('>') => " ",
            (false, None) => ", ",
        });
        line.push_str(tip.unwrap_or(part));
    }
    line
}

/// Returns the command for the help hint, such as `understudy mount`, if `argv` contains a known
/// subcommand.
fn help_command_for_args(argv: impl Iterator<Item = String>) -> String {
    let known = crate::args::Cli::command();
    let typed = argv
        .skip(1)
        .find(|arg| known.find_subcommand(arg).is_some());
    typed.map_or_else(|| "understudy".into(), |arg| format!("understudy {arg}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;
    use fsrepl_types::report::{DataState, OpenEnum, State};
    use std::time::{Duration, UNIX_EPOCH};

    fn sample_state_event() -> EngineEvent {
        EngineEvent::State(StateLine {
            state: State::Alone,
            data: DataState::Uptodate,
            reason: "no answer from 10.0.0.2:7400\nfor 1 s".into(),
            reason_code: OpenEnum::from_name("peer_lost"),
            cause: None,
        })
    }

    fn sample_time() -> SystemTime {
        UNIX_EPOCH + Duration::from_millis(1_700_000_000_123)
    }

    #[test]
    fn events_render_as_text_lines() {
        let mut printer = Printer {
            json: false,
            seq: 0,
        };
        assert_eq!(
            printer
                .render(&EngineEvent::Ready, sample_time())
                .as_deref(),
            Some("ready")
        );
        assert_eq!(
            printer
                .render(&sample_state_event(), sample_time())
                .as_deref(),
            Some(
                "2023-11-14T22:13:20.123Z ALONE uptodate  no answer from 10.0.0.2:7400 for 1 s \
                 [peer_lost]"
            )
        );
        assert_eq!(
            printer.render(&EngineEvent::Notice("a word".into()), sample_time()),
            None
        );
    }

    #[test]
    fn json_lines_have_the_documented_keys() {
        let mut printer = Printer { json: true, seq: 0 };
        let ready: Value = serde_json::from_str(
            &printer
                .render(&EngineEvent::Ready, sample_time())
                .expect("a line"),
        )
        .expect("JSON");
        assert_eq!(
            ready,
            json!({"schema": 1, "event": "ready", "time": "2023-11-14T22:13:20.123Z"})
        );
        for seq in 1..=3 {
            let json_line = printer
                .render(&sample_state_event(), sample_time())
                .expect("a line");
            assert!(!json_line.contains('\n'));
            let state: Value = serde_json::from_str(&json_line).expect("JSON");
            assert_eq!(state["seq"], seq);
            assert_eq!(state["event"], "state");
            assert_eq!(state["state"], "ALONE");
            assert_eq!(state["data"], "uptodate");
            assert_eq!(state["reason_code"], "peer_lost");
            assert_eq!(state["time"], "2023-11-14T22:13:20.123Z");
        }
    }

    #[test]
    fn state_names_match_their_serialization() {
        for state in [State::Prim, State::Second, State::Alone, State::Wait] {
            assert_eq!(json!(state), json!(state.to_string()));
        }
        for data in [
            DataState::Uptodate,
            DataState::Outdated,
            DataState::Inconsistent,
        ] {
            assert_eq!(json!(data), json!(data.to_string()));
        }
    }

    fn usage_error_line(argv: &[&str]) -> String {
        let error = crate::args::Cli::try_parse_from(argv).expect_err("invalid usage");
        let failure = print_help_or_return_usage_error(&error).expect_err("not help");
        assert_eq!(failure.kind.exit_code(), 2);
        failure.to_string()
    }

    #[test]
    fn usage_errors_are_one_line_with_a_hint() {
        for argv in [
            &["understudy"][..],
            &["understudy", "mnt"],
            &["understudy", "mount"],
            &["understudy", "mount", "/d", "--to", "nowhere", "--insecure"],
            &["understudy", "mount", "/d", "--to", "10.0.0.2:7400"],
            &[
                "understudy",
                "receive",
                "/d",
                "--listen",
                "10.0.0.2:7400",
                "--key",
                "k",
                "--insecure",
            ],
            &["understudy", "status", "--frobnicate"],
        ] {
            let line = usage_error_line(argv);
            assert!(!line.contains('\n'), "{line:?}");
            assert!(line.ends_with("--help`"), "{line:?}");
        }
    }

    #[test]
    fn hint_names_the_help_of_the_subcommand() {
        let typed = |argv: &str| help_command_for_args(argv.split(' ').map(str::to_owned));
        assert_eq!(
            typed("/bin/understudy --json mount --peer-timeout 3"),
            "understudy mount"
        );
        assert_eq!(typed("/bin/understudy mnt"), "understudy");
    }

    #[test]
    fn usage_error_lists_missing_arguments() {
        let line = usage_error_line(&["understudy", "mount", "/d"]);
        assert!(
            line.contains("--to <IP:PORT>") && line.contains("--key <FILE>"),
            "{line}"
        );
    }

    #[test]
    fn invalid_address_error_shows_an_example() {
        let line =
            usage_error_line(&["understudy", "mount", "/d", "--to", "nowhere", "--insecure"]);
        assert!(
            line.contains("nowhere") && line.contains("10.0.0.2:7400"),
            "{line}"
        );
    }
}
