//! Command-line options.

use clap::{Parser, ValueEnum};
use serde::Serialize;
use std::path::PathBuf;

/// The CPU configuration during a measurement. Results for the same code differ by a factor of five
/// between regimes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Regime {
    /// Change nothing. Idle CPUs halt, and waking one costs tens of microseconds on a virtual
    /// machine.
    #[default]
    AsIs,
    /// Hold `/dev/cpu_dma_latency` at 0 for every column, and start understudy with
    /// `--low-latency`.
    LowLatency,
    /// Pin everything, including the servers, to one CPU.
    OneCpu,
}

/// A configuration that is measured alongside the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Column {
    /// A directory on the backing file system.
    Plain,
    /// The FUSE layer without replication or activity log.
    Fuse,
    /// The bare hardware: a network round trip, or two parallel flushes.
    Raw,
    /// The lower bound, computed from `fuse` and `raw`.
    Floor,
    /// `understudy mount` and `understudy receive`.
    Ours,
    /// `ours` with the binary of `--before`.
    Before,
    /// `ours` with `ack = fsync`.
    Fsync,
    /// `ours` over plain sockets instead of io_uring.
    Sockets,
    /// `fsync` over plain sockets instead of io_uring.
    FsyncSockets,
    /// `fsync` with the binary of `--before`.
    FsyncBefore,
    /// `ours` with `ack = async`.
    Async,
    /// Another program that does the same job.
    Peer,
}

impl Column {
    /// Returns the name that is used in tables and JSON.
    pub fn name(self) -> &'static str {
        match self {
            Column::Plain => "plain",
            Column::Fuse => "fuse",
            Column::Raw => "raw",
            Column::Floor => "floor",
            Column::Ours => "ours",
            Column::Before => "before",
            Column::Fsync => "fsync",
            Column::Sockets => "sockets",
            Column::FsyncSockets => "fsync-sockets",
            Column::FsyncBefore => "fsync-before",
            Column::Async => "async",
            Column::Peer => "peer",
        }
    }

    /// Returns true if the column needs the understudy binary.
    pub fn needs_engine(self) -> bool {
        !matches!(
            self,
            Column::Plain | Column::Raw | Column::Floor | Column::Peer
        )
    }

    /// Returns the column that runs the same configuration with the binary of `--before`.
    pub fn before(self) -> Option<Column> {
        match self {
            Column::Ours | Column::Sockets => Some(Column::Before),
            Column::Fsync | Column::FsyncSockets => Some(Column::FsyncBefore),
            _ => None,
        }
    }
}

/// Benchmark understudy against a plain directory, a computed lower bound and comparable products,
/// in one interleaved run.
#[derive(Clone, Debug, Parser)]
#[command(name = "benches")]
pub struct Options {
    /// Benchmarks to run; `all` runs every one, and `list` prints their names.
    #[arg(required = true)]
    pub names: Vec<String>,
    /// Number of rounds. Each round measures every column once, in rotating order. Default: 5; for
    /// `failover`, 50, or 3 with --quick.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub rounds: Option<u32>,
    /// Write the results of every round to this file as JSON.
    #[arg(long)]
    pub json: Option<PathBuf>,
    /// CPU configuration during the measurement.
    #[arg(long, value_enum, default_value_t)]
    pub regime: Regime,
    /// Use small workloads to check that everything works. The results are not meaningful.
    #[arg(long)]
    pub quick: bool,
    /// How long the `idle` benchmark keeps console pages open, in seconds. Default: 40, or 10 with
    /// --quick.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=36_000))]
    pub pages_seconds: Option<u64>,
    /// Measure these columns only.
    #[arg(long, value_enum, value_delimiter = ',')]
    pub columns: Vec<Column>,
    /// Directory on the disk to measure. Its content is removed at the end. Default: `bench-data`
    /// in the target directory.
    #[arg(long)]
    pub dir: Option<PathBuf>,
    /// The understudy binary. Default: the one in this program's directory.
    #[arg(long)]
    pub binary: Option<PathBuf>,
    /// An earlier understudy binary, measured in the same rounds as columns `before` and
    /// `fsync-before`.
    #[arg(long)]
    pub before: Option<PathBuf>,
}

impl Options {
    /// Returns true if `column` is selected for measurement.
    pub fn includes_column(&self, column: Column) -> bool {
        self.columns.is_empty() || self.columns.contains(&column)
    }
}
