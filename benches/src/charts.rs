//! Draws the charts in `docs/pictures` from the `--json` results in `benches/results`.
//!
//! A bar is the speed of one configuration relative to `plain` in the same run: the median of the
//! per-round ratios, with a line for their range. Longer is always faster.

use crate::options::BenchConfig;
use crate::report::write_stdout;
use crate::stats::Summary;
use anyhow::{Context, Result, ensure};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::path::Path;

struct Chart {
    file: &'static str,
    title: &'static str,
    /// The label of the `peer` configuration, if the benchmarks have one.
    peer: &'static str,
    /// The benchmark, the metric and the heading of each group of bars.
    groups: &'static [[&'static str; 3]],
}

const CHARTS: [Chart; 4] = [
    Chart {
        file: "cloud-databases.svg",
        title: "Databases on cloud disks, with cold caches",
        peer: "",
        groups: &[
            ["disk-pgbench", "transactions", "PostgreSQL: pgbench -N"],
            ["disk-sysbench", "transactions", "MySQL: oltp_write_only"],
            [
                "disk-recovery",
                "WAL replayed",
                "PostgreSQL: crash recovery",
            ],
        ],
    },
    Chart {
        file: "cloud-files.svg",
        title: "File I/O on cloud disks, with cold caches",
        peer: "",
        groups: &[
            ["disk-sequential", "read", "Sequential read"],
            [
                "disk-sequential",
                "overwrite and flush",
                "Sequential overwrite and flush",
            ],
            ["disk-read", "direct reads", "Random direct reads"],
            ["disk-read", "buffered reads", "Random buffered reads"],
            ["disk-commit", "commits", "Commits beside 16 readers"],
            ["disk-commit16", "commits", "16 committing clients"],
            ["disk-dsync", "writes", "16 synchronous writers of one file"],
            ["disk-scatter", "writes", "Scattered direct writes"],
            ["disk-untar", "untar and flush", "Unpacking small files"],
        ],
    },
    Chart {
        file: "drbd.svg",
        title: "File operations in two emulated guests, on disks with 20 ms of latency",
        peer: "DRBD 8.4, protocol C",
        groups: &[
            ["drbd", "untar", "untar"],
            ["drbd", "rm -rf", "rm -rf"],
            ["drbd", "buffered 4 KiB writes", "Buffered 4 KiB writes"],
            ["drbd", "1 MiB writes", "1 MiB writes"],
            ["drbd", "4 KiB O_DSYNC", "4 KiB O_DSYNC writes"],
            ["drbd", "32 random reads at once", "Random direct reads"],
            ["drbd", "16 committing clients", "16 committing clients"],
        ],
    },
    Chart {
        file: "databases.svg",
        title: "Databases on one fast disk, with cached data",
        peer: "Native replication",
        groups: &[
            ["pgbench", "transactions", "PostgreSQL: pgbench"],
            ["sysbench", "transactions", "MySQL: oltp_write_only"],
            ["recovery", "serves again", "PostgreSQL: crash recovery"],
        ],
    },
];

// The layout, in pixels.
const WIDTH: f64 = 720.0;
const MARGIN: f64 = 16.0;
const PLOT_TOP: f64 = 60.0;
const PLOT_LEFT: f64 = 220.0;
const PLOT_WIDTH: f64 = 440.0;
const ROW_HEIGHT: f64 = 20.0;
/// The distance between two grid lines, as a ratio.
const GRID_STEP: f64 = 0.25;

#[derive(Deserialize)]
struct RunResult {
    benches: Vec<BenchResult>,
}

#[derive(Deserialize)]
struct BenchResult {
    name: String,
    metrics: Vec<MetricResult>,
}

#[derive(Deserialize)]
struct MetricResult {
    name: String,
    unit: String,
    columns: BTreeMap<String, ColumnResult>,
}

#[derive(Deserialize)]
struct ColumnResult {
    rounds: Vec<f64>,
}

impl MetricResult {
    /// Returns the speed of `config` relative to `plain`, or `None` if either was not measured.
    fn relative_speed(&self, config: BenchConfig) -> Option<Summary> {
        let plain = &self.columns.get(BenchConfig::Plain.name())?.rounds;
        let rounds = self.columns.get(config.name())?.rounds.iter().zip(plain);
        let is_duration = ["s", "ms", "µs"].contains(&self.unit.as_str());
        let ratios: Vec<f64> = rounds
            .map(|(value, plain)| {
                if is_duration {
                    plain / value
                } else {
                    value / plain
                }
            })
            .collect();
        Summary::from_values(&ratios)
    }
}

struct Bar {
    label: &'static str,
    colour: &'static str,
    speed: Summary,
}

struct Group {
    heading: &'static str,
    bars: Vec<Bar>,
}

/// Writes every chart for which results are stored.
pub fn write_charts() -> Result<()> {
    let crate_dir = Path::new(env!("CARGO_MANIFEST_DIR"));
    let results = read_results(&crate_dir.join("results"))?;
    for chart in &CHARTS {
        let is_stored = |bench| results.iter().any(|result| result.name == bench);
        if let Some([bench, ..]) = chart.groups.iter().find(|group| !is_stored(group[0])) {
            eprintln!(
                "{}: skipped, because `{bench}` has no stored result",
                chart.file
            );
            continue;
        }
        let svg = draw_chart(chart.title, &collect_groups(chart, &results)?);
        let path = crate_dir
            .with_file_name("docs")
            .join("pictures")
            .join(chart.file);
        fs::write(&path, svg).with_context(|| format!("cannot write {}", path.display()))?;
        write_stdout(&format!("{}\n", path.display()))?;
    }
    Ok(())
}

fn read_results(dir: &Path) -> Result<Vec<BenchResult>> {
    let mut results = Vec::new();
    for entry in fs::read_dir(dir).with_context(|| format!("cannot list {}", dir.display()))? {
        let path = entry?.path();
        if path
            .extension()
            .is_some_and(|extension| extension == "json")
        {
            let context = || format!("cannot read {}", path.display());
            let json = fs::read(&path).with_context(context)?;
            let run: RunResult = serde_json::from_slice(&json).with_context(context)?;
            results.extend(run.benches);
        }
    }
    Ok(results)
}

fn collect_groups(chart: &Chart, results: &[BenchResult]) -> Result<Vec<Group>> {
    let styles = [
        (BenchConfig::Fuse, "FUSE only, not replicated", "#c8c8c8"),
        (BenchConfig::Peer, chart.peer, "#e69f00"),
        (BenchConfig::Fsync, "understudy directory", "#8ecdf2"),
        (BenchConfig::Volume, "understudy volume", "#2b8cc9"),
    ];
    let collect_group = |&[bench, metric, heading]: &[&'static str; 3]| {
        let matches: Vec<_> = results
            .iter()
            .filter(|result| result.name == bench)
            .flat_map(|result| &result.metrics)
            .filter(|result| result.name == metric)
            .filter(|result| result.columns.contains_key(BenchConfig::Plain.name()))
            .collect();
        ensure!(
            matches.len() == 1,
            "cannot draw {}: benches/results has {} runs of `{bench}` with the metric `{metric}` \
             and the column `plain`; store exactly one",
            chart.file,
            matches.len()
        );
        let bars = styles.into_iter().filter_map(|(config, label, colour)| {
            let speed = matches[0].relative_speed(config)?;
            Some(Bar {
                label,
                colour,
                speed,
            })
        });
        Ok(Group {
            heading,
            bars: bars.collect(),
        })
    };
    chart.groups.iter().map(collect_group).collect()
}

fn draw_chart(title: &str, groups: &[Group]) -> String {
    let bars = groups.iter().flat_map(|group| &group.bars);
    let steps = (bars.map(|bar| bar.speed.max).fold(1.0, f64::max) / GRID_STEP).ceil();
    let to_x = |ratio: f64| (PLOT_LEFT + PLOT_WIDTH * ratio / (steps * GRID_STEP)).round();
    let rows: f64 = groups
        .iter()
        .map(|group| group.bars.len() as f64 + 1.5)
        .sum();
    let bottom = PLOT_TOP + rows * ROW_HEIGHT;
    let height = bottom + 2.0 * MARGIN;

    // The background is opaque, because the manual also has dark themes.
    let mut svg = format!(
        "<svg xmlns='http://www.w3.org/2000/svg' width='{WIDTH}' viewBox='0 0 {WIDTH} {height}' \
         font-family='sans-serif' font-size='13' fill='#222'>\n\
         <!-- Generated by `benches charts`. -->\n\
         <title>{title}</title>\n\
         <rect width='100%' height='100%' fill='#fff'/>\n"
    );
    draw_text(
        &mut svg,
        MARGIN,
        22.0,
        "font-size='16' font-weight='bold'",
        title,
    );
    let subtitle =
        "Speed relative to an unreplicated file system: median and range. Longer is faster.";
    draw_text(&mut svg, MARGIN, 42.0, "fill='#555'", subtitle);
    for step in 0..=steps as u32 {
        let ratio = f64::from(step) * GRID_STEP;
        let (x, colour) = (to_x(ratio), if ratio == 1.0 { "#888" } else { "#e4e4e4" });
        let _ = writeln!(
            svg,
            "<path d='M{x} {PLOT_TOP}V{bottom}' stroke='{colour}'/>"
        );
        draw_text(
            &mut svg,
            x,
            bottom + 12.0,
            "text-anchor='middle'",
            &ratio.to_string(),
        );
    }
    let mut y = PLOT_TOP + ROW_HEIGHT / 2.0;
    for group in groups {
        draw_text(&mut svg, MARGIN, y, "font-weight='bold'", group.heading);
        for Bar {
            label,
            colour,
            speed,
        } in &group.bars
        {
            y += ROW_HEIGHT;
            let [min, median, max] = [speed.min, speed.median, speed.max].map(to_x);
            draw_text(&mut svg, 2.0 * MARGIN, y, "fill='#555'", label);
            let _ = writeln!(
                svg,
                "<path d='M{PLOT_LEFT} {y}H{median}' stroke='{colour}' stroke-width='16'/>\n\
                 <path d='M{min} {y}m0 -3v6m0 -3H{max}m0 -3v6' stroke='#222'/>"
            );
            let value = format!("{:.2}", speed.median);
            draw_text(&mut svg, WIDTH - MARGIN, y, "text-anchor='end'", &value);
        }
        y += 1.5 * ROW_HEIGHT;
    }
    svg + "</svg>\n"
}

/// Appends text that is vertically centred on `y`. It must not contain XML markup.
fn draw_text(svg: &mut String, x: f64, y: f64, attributes: &str, text: &str) {
    let _ = writeln!(
        svg,
        "<text x='{x}' y='{y}' dy='.35em' {attributes}>{text}</text>"
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn speed_is_computed_per_round_and_inverted_for_durations() {
        for (unit, expected) in [("tps", 2.0), ("s", 0.5)] {
            let metric: MetricResult = serde_json::from_value(serde_json::json!({
                "name": "metric",
                "unit": unit,
                "columns": { "plain": { "rounds": [1, 4, 9] }, "fsync": { "rounds": [2, 16, 9] } },
            }))
            .unwrap();
            assert_eq!(
                metric.relative_speed(BenchConfig::Fsync).unwrap().median,
                expected
            );
            assert_eq!(metric.relative_speed(BenchConfig::Volume), None);
        }
    }
}
