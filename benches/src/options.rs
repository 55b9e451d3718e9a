//! The command line.

use clap::{Parser, ValueEnum};
use serde::Serialize;
use std::path::PathBuf;

/// How the processors are treated while measuring: the same code differs by a factor of five between them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Regime {
    /// Nothing is changed: an idle processor halts, and waking it costs tens of microseconds on virtual machines.
    #[default]
    AsIs,
    /// `/dev/cpu_dma_latency` is held at 0 for every column, and ours is started with `--low-latency`.
    LowLatency,
    /// Everything, servers included, is pinned to one processor.
    OneCpu,
}

/// What is measured side by side.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Column {
    /// The directory of the file system beneath.
    Plain,
    /// Our FUSE layer with neither replication nor journal.
    Fuse,
    /// What the hardware gives without us: the wire's round trip, two flushes in parallel.
    Raw,
    /// FUSE alone and raw put together: what cannot be undercut. Computed.
    Floor,
    /// `understudy mount` and `understudy receive`.
    Ours,
    /// The same with the binary of `--before`.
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
    /// As in tables and JSON.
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

    /// Whether the understudy binary is needed.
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

/// Measures understudy against the plain directory, the floor and its peers, in one interleaved run.
#[derive(Clone, Debug, Parser)]
#[command(name = "benches")]
pub struct Options {
    /// Benches to run; `all` for every one, `list` to see them.
    #[arg(required = true)]
    pub names: Vec<String>,
    /// Rounds; every round measures all columns once, in rotating order. Default: 5, `failover` 50 and 3 with --quick.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub rounds: Option<u32>,
    /// Write the figures of every round here as JSON.
    #[arg(long)]
    pub json: Option<PathBuf>,
    /// How the processors are treated.
    #[arg(long, value_enum, default_value_t)]
    pub regime: Regime,
    /// Small counts: shows that everything works; the figures are not to be trusted.
    #[arg(long)]
    pub quick: bool,
    /// `idle`: for so long pages of the console are open. Default: 40, and 10 with --quick.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=36_000))]
    pub pages_seconds: Option<u64>,
    /// Measure these columns only.
    #[arg(long, value_enum, value_delimiter = ',')]
    pub columns: Vec<Column>,
    /// Directory on the disk to measure; everything in it is removed at the end. Default: `bench-data` in the target directory.
    #[arg(long)]
    pub dir: Option<PathBuf>,
    /// The understudy binary. Default: the one beside this program.
    #[arg(long)]
    pub binary: Option<PathBuf>,
    /// An earlier understudy binary, measured in the same rounds as columns `before` and `fsync-before`.
    #[arg(long)]
    pub before: Option<PathBuf>,
}

impl Options {
    /// Whether `column` is to be measured.
    pub fn wants(&self, column: Column) -> bool {
        self.columns.is_empty() || self.columns.contains(&column)
    }
}
