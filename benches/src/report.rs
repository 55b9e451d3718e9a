//! Runs one benchmark and reports its results as a table on stdout and as JSON. Each round measures
//! every configuration once, in an order that rotates between rounds.

use crate::loads::Load;
use crate::options::BenchConfig;
use crate::rig::{Rig, RunSettings};
use crate::stats::{Bound, Metric, Reference, Round, Series, Summary, Target};
use anyhow::{Context, Result};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fmt::Write as _;

const CONFIGS: [BenchConfig; 14] = [
    BenchConfig::Plain,
    BenchConfig::Fuse,
    BenchConfig::Raw,
    BenchConfig::Floor,
    BenchConfig::Before,
    BenchConfig::Sockets,
    BenchConfig::Ours,
    BenchConfig::FsyncBefore,
    BenchConfig::FsyncSockets,
    BenchConfig::Fsync,
    BenchConfig::VolumeBefore,
    BenchConfig::Volume,
    BenchConfig::Async,
    BenchConfig::Peer,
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
    pub fn format_heading(&self, settings: &RunSettings) -> String {
        let options = &settings.options;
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
            cpu_tuning_mode_name(settings),
        )
    }

    /// Returns the results of all benchmarks as JSON.
    pub fn results_to_json(&self, settings: &RunSettings, benches: Vec<Value>) -> Value {
        let options = &settings.options;
        json!({
            "schema": 1, "kernel": self.kernel, "cpus": self.cpus, "regime": options.regime,
            "quick": options.quick, "rounds": options.rounds, "benches": benches,
            "mysql_options": options.mysql_option,
        })
    }
}

fn cpu_tuning_mode_name(settings: &RunSettings) -> String {
    json!(settings.options.regime)
        .as_str()
        .unwrap_or_default()
        .to_owned()
}

/// Formats one benchmark as a table: the measurements, their ratios to those of the plain
/// directory, and the performance targets.
pub fn format_table(
    name: &str,
    load: &dyn Load,
    series: &Series,
    settings: &RunSettings,
) -> String {
    let mut out = format!(
        "\n{name} — {}\n{} rounds\n",
        load.description(),
        series.len()
    );
    if let Some(profile) = load.disk_profile(&settings.options) {
        let _ = writeln!(out, "simulated disks: {profile}");
    }
    if load.required_resources().slow_disks && settings.options.tuned {
        let _ = writeln!(out, "writeback throttling is relaxed");
    }
    if let Some(time) = load.required_resources().flush_time(&settings.options) {
        let _ = writeln!(out, "cache flush: {time:?}");
    }
    if let Some(round_trip) = load.required_resources().round_trip(&settings.options) {
        let _ = writeln!(out, "added round trip: {round_trip:?}");
    }
    for metric in load.metrics() {
        out += &format_metric_rows(metric, series);
    }
    for target in load
        .performance_targets()
        .iter()
        .filter(|target| target.applies_in_cpu_tuning_mode(settings.options.regime))
    {
        let _ = writeln!(out, "  {}", format_performance_target(target, series));
    }
    out
}

/// Formats one metric for every configuration that has measured it.
fn format_metric_rows(metric: &Metric, series: &Series) -> String {
    let mut out = String::new();
    for config in CONFIGS {
        let Some(summary) =
            Summary::from_values(&series.collect_measured_values(config, metric.name))
        else {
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
        let ratio_to = |other: Option<BenchConfig>| {
            let other = other.filter(|other| *other != config)?;
            let ratio = Summary::from_values(&series.compute_ratios(
                metric.name,
                config,
                Reference::To(other),
            ))?;
            Some(format!(
                "{} × {}",
                format_min_max_and_p95(ratio),
                other.name()
            ))
        };
        let ratios: Vec<String> = [
            Some(BenchConfig::Plain),
            config.equivalent_config_for_baseline_binary(),
        ]
        .into_iter()
        .filter_map(ratio_to)
        .collect();
        let line = format!(
            "    {:<13} {:<28} {}",
            config.name(),
            format_min_max_and_p95(summary),
            ratios.join("   ")
        );
        let _ = writeln!(out, "{}", line.trim_end());
    }
    out
}

fn format_performance_target(target: &Target, series: &Series) -> String {
    let subject = match target.reference {
        Reference::To(other) => format!("{} / {}", target.configuration.name(), other.name()),
        Reference::Itself => target.configuration.name().to_owned(),
    };
    let bound = match target.bound {
        Bound::AtMost(limit) => format!("≤ {limit}"),
        Bound::AtLeast(limit) => format!("≥ {limit}"),
    };
    match Summary::from_values(&series.compute_ratios(
        target.metric,
        target.configuration,
        target.reference,
    )) {
        None => format!("aim: {}, {subject} {bound}: not measured", target.metric),
        Some(summary) => {
            let reached = if target.bound.is_met_by(target.select_median_or_p95(summary)) {
                "yes"
            } else {
                "no"
            };
            format!(
                "aim: {}, {subject} = {}, {}{bound}: reached {reached}",
                target.metric,
                format_min_max_and_p95(summary),
                if target.uses_p95 { "p95 " } else { "" }
            )
        }
    }
}

fn format_min_max_and_p95(summary: Summary) -> String {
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
pub fn benchmark_to_json(
    name: &str,
    load: &dyn Load,
    series: &Series,
    settings: &RunSettings,
) -> Value {
    let metrics: Vec<Value> = load
        .metrics()
        .iter()
        .map(|metric| {
            let configs: serde_json::Map<String, Value> = CONFIGS
                .iter()
                .filter_map(|config| {
                    let rounds = series.collect_measured_values(*config, metric.name);
                    let summary = Summary::from_values(&rounds)?;
                    Some((
                        config.name().to_owned(),
                        json!({ "summary": summary, "rounds": rounds }),
                    ))
                })
                .collect();
            json!({ "name": metric.name, "unit": metric.unit, "columns": configs })
        })
        .collect();
    let targets: Vec<Value> = load
        .performance_targets()
        .iter()
        .filter(|target| target.applies_in_cpu_tuning_mode(settings.options.regime))
        .map(|target| target_to_json(target, series))
        .collect();
    json!({
        "name": name, "about": load.description(), "rounds": series.len(), "metrics": metrics,
        "aims": targets, "disk": load.disk_profile(&settings.options),
        "tuned": load.required_resources().slow_disks && settings.options.tuned,
        "disk_flush": load.required_resources().flush_time(&settings.options),
        "round_trip": load.required_resources().round_trip(&settings.options),
    })
}

fn target_to_json(target: &Target, series: &Series) -> Value {
    let ratio = Summary::from_values(&series.compute_ratios(
        target.metric,
        target.configuration,
        target.reference,
    ));
    let (comparison, bound) = match target.bound {
        Bound::AtMost(limit) => ("at_most", limit),
        Bound::AtLeast(limit) => ("at_least", limit),
    };
    let reference = match target.reference {
        Reference::To(config) => json!(config),
        Reference::Itself => Value::Null,
    };
    json!({
        "metric": target.metric,
        "column": target.configuration,
        "reference": reference,
        "comparison": comparison,
        "bound": bound,
        "ratio": ratio,
        "statistic": if target.uses_p95 { "p95" } else { "median" },
        "reached": ratio
            .map(|summary| target.bound.is_met_by(target.select_median_or_p95(summary))),
    })
}

/// Writes to stdout. A closed pipe is returned as an error instead of causing a panic.
pub fn write_stdout(text: &str) -> Result<()> {
    use std::io::Write as _;
    let mut out = std::io::stdout().lock();
    out.write_all(text.as_bytes())?;
    Ok(out.flush()?)
}

/// Returns the setups (such as with or without replication) in which to run the benchmark: those
/// that it supports and the command line selects. [`BenchConfig::Floor`], the theoretical best
/// result, is not run but computed from the results of the others.
pub fn select_configs(load: &dyn Load, settings: &RunSettings) -> Vec<BenchConfig> {
    let mut configs = load.supported_configs().to_vec();
    configs.retain(|config| settings.options.includes_config(*config));
    if settings.options.before.is_some() && !load.required_resources().no_engines {
        let earlier: BTreeSet<BenchConfig> = configs
            .iter()
            .filter_map(|config| config.equivalent_config_for_baseline_binary())
            .collect();
        configs.extend(earlier);
    }
    configs
}

/// Measures all rounds of `load`.
pub fn measure_benchmark(
    name: &str,
    load: &mut dyn Load,
    settings: &RunSettings,
) -> Result<Series> {
    let configs = select_configs(load, settings);
    let mut rig = Rig::new(settings, name, &configs, load.required_resources())?;
    let count = settings
        .options
        .rounds
        .unwrap_or_else(|| load.default_rounds(settings.options.quick))
        .min(load.max_rounds());
    let series = run_rounds(name, load, &mut rig, &configs, count);
    load.tear_down();
    series
}

fn run_rounds(
    name: &str,
    load: &mut dyn Load,
    rig: &mut Rig,
    configs: &[BenchConfig],
    count: u32,
) -> Result<Series> {
    for config in configs {
        eprintln!("{name}: preparing {}", config.name());
        load.prepare_data(rig, *config)
            .with_context(|| format!("{name}, preparing {}", config.name()))?;
    }
    let mut series = Series::default();
    for number in 0..count {
        let mut round = Round::new();
        for offset in 0..configs.len() {
            let config = configs[(offset + number as usize) % configs.len()];
            eprintln!("{name}: round {} of {count}, {}", number + 1, config.name());
            rig.flush_file_system()?;
            let readings = load
                .run_workload(rig, config)
                .with_context(|| format!("{name}, {}", config.name()))?;
            rig.check_engines_healthy(config)?;
            round.insert(config, readings);
        }
        if let Some(floor) = load.compute_theoretical_best(&round) {
            round.insert(BenchConfig::Floor, floor);
        }
        series.push(round);
    }
    Ok(series)
}
