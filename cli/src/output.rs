//! What goes to stdout and stderr: state lines for scripts, one line for a failure.

use crate::stream::Stream;
use clap::CommandFactory;
use clap::error::ErrorKind;
pub use cli::one_line;
use fsrepl::node::options::Outcome;
use fsrepl::report::{Data, EngineEvent, Failure, FailureKind, Reporter, State, StateLine};
use serde::Serialize;
use serde_json::{Value, json};
use std::io::Write;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::SystemTime;

/// Version of every JSON object; changes only add.
pub const SCHEMA: u32 = 1;

/// Writes text and flushes it. A reader that went away is no reason to stop a running engine.
pub fn text(text: &str) {
    let mut out = std::io::stdout().lock();
    let _ = out.write_all(text.as_bytes());
    let _ = out.flush();
}

/// Writes one line.
pub fn line(line: &str) {
    text(&format!("{line}\n"));
}

/// Writes one JSON object, with its version.
pub fn object(value: &impl Serialize) {
    let mut value = json!(value);
    value["schema"] = SCHEMA.into();
    line(&value.to_string());
}

/// What engines say of their states, to a reader that may be gone or stand still: numbers show him what he missed.
static STATES: Stream = Stream::new(false);

/// The one line of a command that did not succeed.
pub fn complain(failure: &Failure) {
    crate::stream::line(&format!("understudy: {}", one_line(&failure.to_string())));
}

/// Prints what an engine reports, as text or as JSON.
pub fn reporter(json: bool) -> Reporter {
    let printer = Mutex::new(Printer { json, seq: 0 });
    Arc::new(move |event| {
        let mut printer = printer.lock().unwrap_or_else(PoisonError::into_inner);
        match printer.render(&event, SystemTime::now()) {
            Some(rendered) => {
                STATES.write(std::io::stdout(), format!("{rendered}\n").as_bytes(), || ())
            }
            None => {
                if let EngineEvent::Notice(notice) = event {
                    tracing::info!("{notice}");
                }
            }
        }
    })
}

/// Renders events; numbers the state lines.
struct Printer {
    json: bool,
    seq: u64,
}

impl Printer {
    /// `None`: the event belongs into the log, not on stdout.
    fn render(&mut self, event: &EngineEvent, now: SystemTime) -> Option<String> {
        match event {
            EngineEvent::Notice(_) => None,
            EngineEvent::Ready if self.json => {
                Some(json!({"schema": SCHEMA, "event": "ready", "time": time(now)}).to_string())
            }
            EngineEvent::Ready => Some("ready".into()),
            EngineEvent::State(change) => {
                self.seq += 1;
                Some(if self.json {
                    self.state_json(change, now).to_string()
                } else {
                    state_text(change, now)
                })
            }
        }
    }

    fn state_json(&self, change: &StateLine, now: SystemTime) -> Value {
        json!({
            "schema": SCHEMA, "event": "state", "time": time(now), "seq": self.seq,
            "state": change.state, "data": change.data,
            "reason": change.reason, "reason_code": change.reason_code,
        })
    }
}

fn state_text(change: &StateLine, now: SystemTime) -> String {
    let (state, data) = (state_word(change.state), data_word(change.data));
    format!(
        "{} {state} {data}  {} [{}]",
        time(now),
        one_line(&change.reason),
        change.reason_code
    )
}

/// The contract's word.
pub fn state_word(state: State) -> &'static str {
    match state {
        State::Prim => "PRIM",
        State::Second => "SECOND",
        State::Alone => "ALONE",
        State::Wait => "WAIT",
    }
}

/// The contract's word.
pub fn data_word(data: Data) -> &'static str {
    match data {
        Data::Uptodate => "uptodate",
        Data::Outdated => "outdated",
        Data::Inconsistent => "inconsistent",
    }
}

/// RFC 3339 in UTC with milliseconds.
pub fn time(at: SystemTime) -> String {
    humantime::format_rfc3339_millis(at).to_string()
}

// Turns what clap says about a command line into the one line that the contract promises.

/// Help and version are printed and are no failure; everything else is bad usage.
pub fn explain(error: &clap::Error) -> Outcome {
    match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => {
            text(&error.render().to_string());
            Ok(())
        }
        _ => Err(failure(error)),
    }
}

fn failure(error: &clap::Error) -> Failure {
    let rendered = error.render().to_string();
    let why = match error.kind() {
        ErrorKind::MissingSubcommand | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            "no command given".into()
        }
        _ => reason(&rendered),
    };
    Failure::new(
        FailureKind::Usage,
        "bad usage",
        why,
        format!("see `{} --help`", command(std::env::args())),
    )
}

/// Everything before the usage block, on one line.
fn reason(rendered: &str) -> String {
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

/// `understudy mount`, as far as a command can be recognised among what was typed.
fn command(words: impl Iterator<Item = String>) -> String {
    let known = crate::args::Cli::command();
    let typed = words
        .skip(1)
        .find(|word| known.find_subcommand(word).is_some());
    typed.map_or_else(|| "understudy".into(), |word| format!("understudy {word}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;
    use std::time::{Duration, UNIX_EPOCH};

    fn change() -> EngineEvent {
        EngineEvent::State(StateLine {
            state: State::Alone,
            data: Data::Uptodate,
            reason: "no answer from 10.0.0.2:7400\nfor 1 s".into(),
            reason_code: "peer_lost".into(),
            cause: None,
        })
    }

    fn at() -> SystemTime {
        UNIX_EPOCH + Duration::from_millis(1_700_000_000_123)
    }

    #[test]
    fn text_lines() {
        let mut printer = Printer {
            json: false,
            seq: 0,
        };
        assert_eq!(
            printer.render(&EngineEvent::Ready, at()).as_deref(),
            Some("ready")
        );
        assert_eq!(
            printer.render(&change(), at()).as_deref(),
            Some(
                "2023-11-14T22:13:20.123Z ALONE uptodate  no answer from 10.0.0.2:7400 for 1 s [peer_lost]"
            )
        );
        assert_eq!(
            printer.render(&EngineEvent::Notice("a word".into()), at()),
            None
        );
    }

    #[test]
    fn json_lines_as_the_contract_has_them() {
        let mut printer = Printer { json: true, seq: 0 };
        let ready: Value =
            serde_json::from_str(&printer.render(&EngineEvent::Ready, at()).expect("a line"))
                .expect("JSON");
        assert_eq!(
            ready,
            json!({"schema": 1, "event": "ready", "time": "2023-11-14T22:13:20.123Z"})
        );
        for seq in 1..=3 {
            let line = printer.render(&change(), at()).expect("a line");
            assert!(!line.contains('\n'));
            let state: Value = serde_json::from_str(&line).expect("JSON");
            assert_eq!(state["seq"], seq);
            assert_eq!(state["event"], "state");
            assert_eq!(state["state"], "ALONE");
            assert_eq!(state["data"], "uptodate");
            assert_eq!(state["reason_code"], "peer_lost");
            assert_eq!(state["time"], "2023-11-14T22:13:20.123Z");
        }
    }

    #[test]
    fn words_are_those_of_serde() {
        for state in [State::Prim, State::Second, State::Alone, State::Wait] {
            assert_eq!(json!(state), json!(state_word(state)));
        }
        for data in [Data::Uptodate, Data::Outdated, Data::Inconsistent] {
            assert_eq!(json!(data), json!(data_word(data)));
        }
    }

    fn line(words: &[&str]) -> String {
        let error = crate::args::Cli::try_parse_from(words).expect_err("bad usage");
        let failure = explain(&error).expect_err("not help");
        assert_eq!(failure.kind.exit_code(), 2);
        failure.to_string()
    }

    #[test]
    fn every_mistake_is_one_line_with_a_cure() {
        for words in [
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
            let line = line(words);
            assert!(!line.contains('\n'), "{line:?}");
            assert!(line.ends_with("--help`"), "{line:?}");
        }
    }

    #[test]
    fn points_at_the_help_of_the_command() {
        let typed = |words: &str| command(words.split(' ').map(str::to_owned));
        assert_eq!(
            typed("/bin/understudy --json mount --peer-timeout 3"),
            "understudy mount"
        );
        assert_eq!(typed("/bin/understudy mnt"), "understudy");
    }

    #[test]
    fn says_what_is_missing() {
        let line = line(&["understudy", "mount", "/d"]);
        assert!(
            line.contains("--to <IP:PORT>") && line.contains("--key <FILE>"),
            "{line}"
        );
    }

    #[test]
    fn says_what_an_address_looks_like() {
        let line = line(&["understudy", "mount", "/d", "--to", "nowhere", "--insecure"]);
        assert!(
            line.contains("nowhere") && line.contains("10.0.0.2:7400"),
            "{line}"
        );
    }
}
