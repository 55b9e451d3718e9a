//! The demo's output: a step-by-step report, or one JSON object with `--json`.

use super::acknowledged::Latencies;
use super::app::App;
use super::check::Findings;
use fsrepl_types::report::to_single_line;
use serde_json::{Value, json};
use std::io::{IsTerminal, Write};
use std::time::Duration;

/// The columns of the latency table, most relevant first.
const KINDS: [(&str, &str); 5] = [
    ("slot", "write 4 KiB"),
    ("append", "append"),
    ("publish", "publish"),
    ("durable", "write+fdatasync"),
    ("transaction", "transaction"),
];
/// The width of a latency column.
const COLUMN: usize = 17;

/// Prints the report or, with `--json`, only collects the results.
pub struct DemoOutput {
    json: bool,
    terminal: bool,
    bold: bool,
    /// The columns of the latency table that are shown, as indices into `KINDS`.
    kinds: std::ops::Range<usize>,
    summary: serde_json::Map<String, Value>,
}

impl DemoOutput {
    pub fn new(json: bool, app: App) -> DemoOutput {
        let mut summary = serde_json::Map::new();
        summary.insert("schema".into(), cli_terminal::SCHEMA.into());
        let out = std::io::stdout();
        let kinds = if app == App::Ledger { 0..4 } else { 4..5 };
        DemoOutput {
            json,
            terminal: out.is_terminal(),
            bold: cli_terminal::should_use_colours(&out),
            kinds,
            summary,
        }
    }

    /// Adds a value to the JSON summary.
    pub fn add_result(&mut self, key: &str, value: impl Into<Value>) {
        self.summary.insert(key.into(), value.into());
    }

    /// Prints a line, unless the output is JSON.
    pub fn print_line(&self, line: impl AsRef<str>) {
        if !self.json {
            cli_terminal::print_line(line.as_ref());
        }
    }

    /// Prints the title of a step.
    pub fn print_title(&self, title: impl AsRef<str>) {
        let title = title.as_ref();
        self.print_line(if self.bold {
            format!("\n\x1b[1m{title}\x1b[0m")
        } else {
            format!("\n{title}")
        });
    }

    /// Prints a label and a result.
    pub fn print_step(&self, label: &str, text: impl AsRef<str>) {
        self.print_line(format!("{label:<14}{}", text.as_ref()));
    }

    /// Prints a progress line that the next line overwrites. Prints nothing unless stdout is a
    /// terminal.
    pub fn print_progress(&self, label: &str, text: &str) {
        if !self.json && self.terminal {
            cli_terminal::print_text(&format!("\r\x1b[K{label:<14}{text}\r"));
            let _ = std::io::stdout().flush();
        }
    }

    /// Clears the progress line.
    pub fn clear_progress(&self) {
        if !self.json && self.terminal {
            cli_terminal::print_text("\r\x1b[K");
        }
    }

    /// Prints the heading of the latency table.
    pub fn print_latency_heading(&self) {
        let kinds: String = KINDS[self.kinds.clone()]
            .iter()
            .map(|(_, title)| format!("{title:>COLUMN$}"))
            .collect();
        self.print_line(format!(
            "{:<14}{:>9}{:>13}{kinds}",
            "µs p50 / p99", "per s", "acknowledged"
        ));
    }

    /// Prints a row of the latency table.
    pub fn print_latency_row(
        &self,
        label: &str,
        window: &Latencies,
        time: Duration,
        acknowledged: u64,
    ) {
        let count: u64 = window
            .values()
            .map(super::acknowledged::Histogram::total)
            .sum();
        let rate = count as f64 / time.as_secs_f64().max(0.001);
        let kinds: String = KINDS[self.kinds.clone()]
            .iter()
            .map(|(kind, _)| format!("{:>COLUMN$}", format_latency_cell(window, kind)))
            .collect();
        self.print_line(format!(
            "{label:<14}{:>9}{:>13}{kinds}",
            format_thousands(rate as u64),
            format_thousands(acknowledged)
        ));
    }

    /// Prints the result of checking the acknowledged operations against the data.
    pub fn print_data_check_result(&self, unit: &str, findings: &Findings) {
        self.print_step(
            unit,
            format!(
                "acknowledged {}   found {}   lost {}",
                format_thousands(findings.acknowledged),
                format_thousands(findings.found),
                format_thousands(findings.lost)
            ),
        );
        let overwritten = findings.found - findings.present;
        if overwritten > 0 {
            let (present, overwritten) = (
                format_thousands(findings.present),
                format_thousands(overwritten),
            );
            self.print_step(
                "",
                format!(
                    "{present} are present byte for byte, {overwritten} were overwritten by \
                     later operations"
                ),
            );
        }
        if !findings.in_flight.is_empty() {
            self.print_step(
                "",
                format!(
                    "{} were in flight when the connection was lost and were never acknowledged",
                    findings.in_flight.len()
                ),
            );
        }
        for problem in &findings.problems {
            self.print_step("PROBLEM", to_single_line(problem));
        }
    }

    /// Prints the conclusion, the limits of a demo on one machine, and the steps for two real
    /// servers.
    pub fn print_conclusion(&self, app: App, elapsed: Duration) {
        self.print_line(format!(
            "\nAcknowledged {} lost: 0. The demo took {:.0} s.",
            app.plural_noun_for_writes(),
            elapsed.as_secs_f64()
        ));
        self.print_line(LIMITATIONS);
        for (host, command) in SETUP_COMMANDS {
            self.print_line(format!("  {host:<7}{command}"));
        }
        self.print_line(NEXT_STEPS);
    }

    /// Prints the JSON summary, if requested.
    pub fn print_json_summary(self) {
        if self.json {
            cli_terminal::print_line(&Value::Object(self.summary).to_string());
        }
    }
}

const LIMITATIONS: &str = "\n\
     Limits of this demo: it ran on one machine with one disk and one kernel, so the latencies \
     (especially of\n\
     fdatasync) differ from those of two servers. The host failure was a SIGKILL, not a power \
     cut.\n\
     To do the same with PostgreSQL on node1 (10.0.0.1) and node2, with node3 as the witness, run \
     as root:";
/// The commands must match README.md exactly. A test checks this.
const SETUP_COMMANDS: &[(&str, &str)] = &[
    ("node1", "understudy init --name demo --address 10.0.0.1"),
    ("node1", "understudy invite"),
    ("node2", "understudy join 10.0.0.1"),
    ("node1", "understudy invite --witness"),
    ("node3", "understudy join 10.0.0.1"),
    (
        "node1",
        "understudy protect postgresql --name pg --address 10.0.0.100 --set clients=10.0.0.0/24",
    ),
];
const NEXT_STEPS: &str = "Then power off node1. For other applications, see `understudy module \
     templates`.";

/// Formats a duration in whole milliseconds.
pub fn format_milliseconds(time: Duration) -> String {
    format!("{} ms", format_thousands(time.as_millis() as u64))
}

/// Returns the count, p50 and p99 (in seconds) of each kind of operation, as JSON.
pub fn latencies_to_json(latencies: &Latencies) -> Value {
    let kinds = latencies.iter().map(|(kind, histogram)| {
        let seconds = |part| histogram.quantile(part).map(|micros| micros / 1e6);
        (
            kind.clone(),
            json!({
                "count": histogram.total(),
                "p50_seconds": seconds(0.5),
                "p99_seconds": seconds(0.99),
            }),
        )
    });
    Value::Object(kinds.collect())
}

fn format_latency_cell(latencies: &Latencies, kind: &str) -> String {
    let Some(histogram) = latencies.get(kind) else {
        return "-".into();
    };
    match (histogram.quantile(0.5), histogram.quantile(0.99)) {
        (Some(p50), Some(p99)) => format!(
            "{} / {}",
            format_microseconds(p50),
            format_microseconds(p99)
        ),
        _ => "-".into(),
    }
}

fn format_microseconds(value: f64) -> String {
    if value < 10.0 {
        format!("{value:.1}")
    } else {
        format_thousands(value.round() as u64)
    }
}

/// Formats a number with thousands separators, such as 1,234,567.
pub fn format_thousands(number: u64) -> String {
    let digits = number.to_string();
    let mut out = String::new();
    for (i, digit) in digits.chars().enumerate() {
        if i > 0 && (digits.len() - i).is_multiple_of(3) {
            out.push(',');
        }
        out.push(digit);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression test: the demo and two documents gave different steps, and those of the demo
    /// created a module that could not start.
    #[test]
    fn setup_commands_match_documentation() {
        let mut rest = include_str!("../../../README.md");
        for (_, command) in SETUP_COMMANDS {
            let (_, after) = rest.split_once(command).unwrap_or_else(|| {
                panic!("README.md does not contain `{command}` at the expected position")
            });
            rest = after;
        }
    }

    #[test]
    fn formats_numbers() {
        assert_eq!(format_thousands(0), "0");
        assert_eq!(format_thousands(999), "999");
        assert_eq!(format_thousands(1000), "1,000");
        assert_eq!(format_thousands(1_234_567), "1,234,567");
        assert_eq!(format_microseconds(2.54), "2.5");
        assert_eq!(format_microseconds(1234.4), "1,234");
    }
}
