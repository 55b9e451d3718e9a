//! Runs one benchmark and reports its results as a table on stdout and as JSON. Each round measures
//! every column once, in an order that rotates between rounds.

use crate::loads::Load;
use crate::options::Column;
use crate::rig::{Rig, RunSettings};
use crate::stats::{Aim, Bound, Metric, Reference, Round, Series, Summary};
use anyhow::{Context, Result};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fmt::Write as _;

const COLUMNS: [Column; 12] = [
    Column::Plain,
    Column::Fuse,
    Column::Raw,
    Column::Floor,
    Column::Before,
    Column::Sockets,
    Column::Ours,
    Column::FsyncBefore,
    Column::FsyncSockets,
    Column::Fsync,
    Column::Async,
    Column::Peer,
];

/// The properties of the machine, which are reported once for all tables.
pub struct Machine {
    kernel: String,
    cpus: usize,
}

impl Machine {
    /// Describes the current machine.
    pub fn new() -> Machine {
        let kernel = rustix::system::uname()
            .release()
            .to_string_lossy()
            .into_owned();
        let cpus = std::thread::available_parallelism().map_or(0, usize::from);
        Machine { kernel, cpus }
    }

    /// Formats the first lines of the output.
    pub fn heading(&self, setting: &RunSettings) -> String {
        let options = &setting.options;
        let quick_note = if options.quick {
            "; quick run: results are not meaningful"
        } else {
            ""
        };
        format!(
            "kernel {}, {} CPU{}, regime {}{quick_note}\n\
             readings: median (min–max) of rounds; ratios: median (min–max) of the rounds' \
             ratios\n",
            self.kernel,
            self.cpus,
            if self.cpus == 1 { "" } else { "s" },
            regime_name(setting),
        )
    }

    /// Returns the results of all benchmarks as JSON.
    pub fn json(&self, setting: &RunSettings, benches: Vec<Value>) -> Value {
        let options = &setting.options;
        json!({
            "schema": 1, "kernel": self.kernel, "cpus": self.cpus, "regime": options.regime,
            "quick": options.quick, "rounds": options.rounds, "benches": benches,
        })
    }
}

fn regime_name(setting: &RunSettings) -> String {
    json!(setting.options.regime)
        .as_str()
        .unwrap_or_default()
        .to_owned()
}

/// Formats one benchmark as a table: the readings, their ratios to the plain directory, and the
/// targets.
pub fn format_table(name: &str, load: &dyn Load, series: &Series, setting: &RunSettings) -> String {
    let mut out = format!(
        "\n{name} — {}\n{} rounds\n",
        load.description(),
        series.len()
    );
    for metric in load.metrics() {
        out += &format_rows(metric, series);
    }
    for aim in load
        .aims()
        .iter()
        .filter(|aim| aim.applies_to(setting.options.regime))
    {
        let _ = writeln!(out, "  {}", format_aim(aim, series));
    }
    out
}

/// Formats one metric for every column that has it.
fn format_rows(metric: &Metric, series: &Series) -> String {
    let mut out = String::new();
    for column in COLUMNS {
        let Some(summary) = Summary::of(&series.values(column, metric.name)) else {
            continue;
        };
        if out.is_empty() {
            let unit = if metric.unit.is_empty() {
                String::new()
            } else {
                format!(", {}", metric.unit)
            };
            let _ = writeln!(out, "  {}{unit}", metric.name);
        }
        let ratio_to = |other: Option<Column>| {
            let other = other.filter(|other| *other != column)?;
            let ratio = Summary::of(&series.ratios(metric.name, column, Reference::To(other)))?;
            Some(format!("{} × {}", format_range(ratio), other.name()))
        };
        let ratios: Vec<String> = [Some(Column::Plain), column.before()]
            .into_iter()
            .filter_map(ratio_to)
            .collect();
        let line = format!(
            "    {:<13} {:<28} {}",
            column.name(),
            format_range(summary),
            ratios.join("   ")
        );
        let _ = writeln!(out, "{}", line.trim_end());
    }
    out
}

fn format_aim(aim: &Aim, series: &Series) -> String {
    let subject = match aim.reference {
        Reference::To(other) => format!("{} / {}", aim.column.name(), other.name()),
        Reference::Itself => aim.column.name().to_owned(),
    };
    let bound = match aim.bound {
        Bound::AtMost(limit) => format!("≤ {limit}"),
        Bound::AtLeast(limit) => format!("≥ {limit}"),
    };
    match Summary::of(&series.ratios(aim.metric, aim.column, aim.reference)) {
        None => format!("aim: {}, {subject} {bound}: not measured", aim.metric),
        Some(summary) => {
            let reached = if aim.bound.is_met_by(aim.statistic(summary)) {
                "yes"
            } else {
                "no"
            };
            format!(
                "aim: {}, {subject} = {}, {}{bound}: reached {reached}",
                aim.metric,
                format_range(summary),
                if aim.uses_p95 { "p95 " } else { "" }
            )
        }
    }
}

fn format_range(summary: Summary) -> String {
    let tail = summary
        .p95
        .map_or_else(String::new, |p95| format!(", p95 {}", format_value(p95)));
    format!(
        "{} ({}–{}{tail})",
        format_value(summary.median),
        format_value(summary.min),
        format_value(summary.max)
    )
}

/// Formats a value with about three significant digits.
fn format_value(value: f64) -> String {
    match value.abs() {
        size if size >= 100.0 => format!("{value:.0}"),
        size if size >= 10.0 => format!("{value:.1}"),
        _ => format!("{value:.2}"),
    }
}

/// Returns the results of one benchmark as JSON.
pub fn bench_json(name: &str, load: &dyn Load, series: &Series, setting: &RunSettings) -> Value {
    let metrics: Vec<Value> = load
        .metrics()
        .iter()
        .map(|metric| {
            let columns: serde_json::Map<String, Value> = COLUMNS
                .iter()
                .filter_map(|column| {
                    let rounds = series.values(*column, metric.name);
                    let summary = Summary::of(&rounds)?;
                    Some((
                        column.name().to_owned(),
                        json!({ "summary": summary, "rounds": rounds }),
                    ))
                })
                .collect();
            json!({ "name": metric.name, "unit": metric.unit, "columns": columns })
        })
        .collect();
    let aims: Vec<Value> = load
        .aims()
        .iter()
        .filter(|aim| aim.applies_to(setting.options.regime))
        .map(|aim| aim_json(aim, series))
        .collect();
    json!({ "name": name, "about": load.description(), "rounds": series.len(), "metrics": metrics, "aims": aims })
}

fn aim_json(aim: &Aim, series: &Series) -> Value {
    let ratio = Summary::of(&series.ratios(aim.metric, aim.column, aim.reference));
    let (comparison, bound) = match aim.bound {
        Bound::AtMost(limit) => ("at_most", limit),
        Bound::AtLeast(limit) => ("at_least", limit),
    };
    let reference = match aim.reference {
        Reference::To(column) => json!(column),
        Reference::Itself => Value::Null,
    };
    json!({
        "metric": aim.metric, "column": aim.column, "reference": reference, "comparison": comparison,
        "bound": bound, "ratio": ratio, "statistic": if aim.uses_p95 { "p95" } else { "median" }, "reached": ratio.map(|summary| aim.bound.is_met_by(aim.statistic(summary))),
    })
}

/// Writes to stdout. A closed pipe is returned as an error instead of causing a panic.
pub fn print(text: &str) -> Result<()> {
    use std::io::Write as _;
    let mut out = std::io::stdout().lock();
    out.write_all(text.as_bytes())?;
    Ok(out.flush()?)
}

/// Returns the columns to measure: those that the benchmark supports and the command line selects.
/// The `floor` column is computed, not measured.
pub fn selected_columns(load: &dyn Load, setting: &RunSettings) -> Vec<Column> {
    let mut columns = load.columns().to_vec();
    columns.retain(|column| setting.options.includes_column(*column));
    if setting.options.before.is_some() && !load.needs().no_engines {
        let earlier: BTreeSet<Column> = columns
            .iter()
            .filter_map(|column| column.before())
            .collect();
        columns.extend(earlier);
    }
    columns
}

/// Measures all rounds of `load`.
pub fn measure(name: &str, load: &mut dyn Load, setting: &RunSettings) -> Result<Series> {
    let columns = selected_columns(load, setting);
    let mut rig = Rig::new(setting, name, &columns, load.needs())?;
    let count = setting
        .options
        .rounds
        .unwrap_or_else(|| load.default_rounds(setting.options.quick))
        .min(load.max_rounds());
    let series = run_rounds(name, load, &mut rig, &columns, count);
    load.finish();
    series
}

fn run_rounds(
    name: &str,
    load: &mut dyn Load,
    rig: &mut Rig,
    columns: &[Column],
    count: u32,
) -> Result<Series> {
    for column in columns {
        eprintln!("{name}: preparing {}", column.name());
        load.prepare(rig, *column)
            .with_context(|| format!("{name}, preparing {}", column.name()))?;
    }
    let mut series = Series::default();
    for number in 0..count {
        let mut round = Round::new();
        for offset in 0..columns.len() {
            let column = columns[(offset + number as usize) % columns.len()];
            eprintln!("{name}: round {} of {count}, {}", number + 1, column.name());
            rig.flush_file_system()?;
            let readings = load
                .run(rig, column)
                .with_context(|| format!("{name}, {}", column.name()))?;
            rig.check(column)?;
            round.insert(column, readings);
        }
        if let Some(floor) = load.floor(&round) {
            round.insert(Column::Floor, floor);
        }
        series.push(round);
    }
    Ok(series)
}
