//! Command-line options.

use clap::{Parser, ValueEnum};
use serde::Serialize;
use std::path::PathBuf;
use std::time::Duration;
use tests::slow_disk::Profile;

/// The CPU setting during a measurement. Results for the same code differ by a factor of five
/// between these settings.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Regime {
    /// Change nothing. Idle CPUs halt, and waking one costs tens of microseconds on a virtual
    /// machine.
    #[default]
    AsIs,
    /// Hold `/dev/cpu_dma_latency` at 0 in every configuration, and start understudy with
    /// `--low-latency`.
    LowLatency,
    /// Pin everything, including the servers, to one CPU.
    OneCpu,
}

/// A configuration in which a benchmark's workload is measured. The command line and the JSON
/// output call it a column.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum BenchConfig {
    /// A directory on the backing file system.
    Plain,
    /// The FUSE layer without replication or activity log.
    Fuse,
    /// The bare hardware: a network round trip, or two parallel flushes.
    Raw,
    /// The lower bound for a replicated pair, computed from the results of `fuse` and `raw`.
    Floor,
    /// A replicated pair with `ack = memory`: `understudy mount` and `understudy receive`.
    Ours,
    /// Like `ours`, but with the earlier binary given by `--before`.
    Before,
    /// A replicated pair with `ack = fsync`.
    Fsync,
    /// Like `ours`, but over ordinary sockets instead of io_uring.
    Sockets,
    /// Like `fsync`, but over ordinary sockets instead of io_uring.
    FsyncSockets,
    /// Like `fsync`, but with the earlier binary given by `--before`.
    FsyncBefore,
    /// ext4 on a replicated block volume with `ack = fsync`.
    Volume,
    /// Like `volume`, but with the earlier binary given by `--before`.
    VolumeBefore,
    /// A replicated pair with `ack = async`.
    Async,
    /// A comparable product, such as rsync or the database's own replication.
    Peer,
}

impl BenchConfig {
    /// Returns the name that is used in tables and JSON.
    pub fn name(self) -> &'static str {
        match self {
            BenchConfig::Plain => "plain",
            BenchConfig::Fuse => "fuse",
            BenchConfig::Raw => "raw",
            BenchConfig::Floor => "floor",
            BenchConfig::Ours => "ours",
            BenchConfig::Before => "before",
            BenchConfig::Fsync => "fsync",
            BenchConfig::Sockets => "sockets",
            BenchConfig::FsyncSockets => "fsync-sockets",
            BenchConfig::FsyncBefore => "fsync-before",
            BenchConfig::Volume => "volume",
            BenchConfig::VolumeBefore => "volume-before",
            BenchConfig::Async => "async",
            BenchConfig::Peer => "peer",
        }
    }

    /// Returns true if this configuration needs the understudy binary.
    pub fn needs_engine(self) -> bool {
        !matches!(
            self,
            BenchConfig::Plain | BenchConfig::Raw | BenchConfig::Floor | BenchConfig::Peer
        )
    }

    /// Returns true if the workload runs in a volume.
    pub fn is_volume(self) -> bool {
        matches!(self, BenchConfig::Volume | BenchConfig::VolumeBefore)
    }

    /// Returns the equivalent configuration that runs the earlier binary given by `--before`.
    pub fn equivalent_config_for_baseline_binary(self) -> Option<BenchConfig> {
        match self {
            BenchConfig::Ours | BenchConfig::Sockets => Some(BenchConfig::Before),
            BenchConfig::Fsync | BenchConfig::FsyncSockets => Some(BenchConfig::FsyncBefore),
            BenchConfig::Volume => Some(BenchConfig::VolumeBefore),
            _ => None,
        }
    }
}

/// A case of the `partial-failures` benchmark.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum FailureCase {
    /// The primary's disk hangs under PostgreSQL.
    PrimaryDiskHangs,
    /// The primary's disk returns EIO.
    DiskErrors,
    /// The primary's engine receives SIGSTOP.
    EngineStopped,
    /// The primary loses the client network and its carrier.
    NoCarrier,
    /// The primary loses the client network but keeps its carrier.
    WithCarrier,
    /// The secondary's disk hangs.
    SecondaryDiskHangs,
    /// One of two replication links loses 20 % of its packets.
    PacketLoss,
    /// A check fails on both nodes for 40 s.
    CheckFails,
    /// Files are copied into a volume while the link carries only 50 Mbit/s.
    SlowLink,
}

/// The nodes that have recovery points.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum PointHolders {
    /// As before a switchover.
    Secondary,
    /// As after one.
    Both,
}

/// The name of a [`Profile`] of the simulated disks.
#[derive(Clone, Copy, Debug, Default, ValueEnum)]
pub enum DiskKind {
    /// 2 ms, 250 MB/s, queue depth 32.
    #[default]
    Cloud,
    /// 0.2 ms, 500 MB/s, queue depth 32.
    Ssd,
    /// 8 ms, 150 MB/s, queue depth 2.
    Hdd,
}

/// Benchmark understudy against a plain directory, a computed lower bound and comparable products,
/// in one interleaved run.
#[derive(Clone, Debug, Parser)]
#[command(name = "benches")]
pub struct Options {
    /// Benchmarks to run; `all` runs every one, `disk` those with simulated disks, and `list`
    /// prints their names. `charts` draws the manual's charts from benches/results.
    #[arg(required = true)]
    pub names: Vec<String>,
    /// Number of rounds. Each round measures every configuration once, in rotating order. Default:
    /// 5; for `failover`, 50, or 3 with --quick; for `partial-failures`, 3, or 1 with --quick.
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
    /// Measure only these configurations.
    #[arg(long, value_enum, value_delimiter = ',')]
    pub columns: Vec<BenchConfig>,
    /// Measure only these cases of the `partial-failures` benchmark.
    #[arg(long, value_enum, value_delimiter = ',')]
    pub cases: Vec<FailureCase>,
    /// The simulated disks of the `disk-*` benchmarks (default: cloud, or ssd for `disk-ssd` and
    /// `disk-append`) and of `drbd` (default: none).
    #[arg(long, value_enum)]
    pub disk: Option<DiskKind>,
    /// Replace the latency of the simulated disks, for example with `8ms`.
    #[arg(long, value_parser = humantime::parse_duration)]
    pub disk_latency: Option<Duration>,
    /// Make each cache flush of the disks of `disk-*` take this long, for example `5ms`.
    #[arg(long, value_parser = humantime::parse_duration)]
    pub disk_flush: Option<Duration>,
    /// Relax the kernel's writeback throttling on the disks of `disk-*`, as the manual recommends.
    #[arg(long)]
    pub tuned: bool,
    /// Add a network round trip to the `disk-*` benchmarks, for example `1ms`.
    #[arg(long, value_parser = humantime::parse_duration)]
    pub round_trip: Option<Duration>,
    /// Omit the second half of `disk-resync-pgbench`, which cuts the power of the primary.
    #[arg(long)]
    pub no_power_cut: bool,
    /// Pass an option to every measured MySQL or MariaDB server. May be repeated.
    #[arg(long, allow_hyphen_values = true)]
    pub mysql_option: Vec<String>,
    /// Keep the initial data of MySQL and MariaDB in this directory, and reuse it in later runs.
    #[arg(long)]
    pub cache: Option<PathBuf>,
    /// Directory on the disk to measure. Its content is removed at the end. Default: `bench-data`
    /// in the target directory.
    #[arg(long)]
    pub dir: Option<PathBuf>,
    /// The understudy binary. Default: the one in this program's directory.
    #[arg(long)]
    pub binary: Option<PathBuf>,
    /// An earlier understudy binary, measured in the same rounds as the configurations `before`,
    /// `fsync-before` and `volume-before`.
    #[arg(long)]
    pub before: Option<PathBuf>,
    /// For `disk-*`, give these nodes a new recovery point before each measurement. The `before`
    /// configurations then measure the same binary without points. For `failover`, make a point
    /// before each event.
    #[arg(long, value_enum, conflicts_with = "before")]
    pub points: Option<PointHolders>,
}

impl Options {
    /// Returns the speed of the simulated disks, which are of the kind `default` without `--disk`.
    pub fn disk_profile(&self, default: DiskKind) -> Profile {
        let profile = match self.disk.unwrap_or(default) {
            DiskKind::Cloud => Profile::CLOUD,
            DiskKind::Ssd => Profile::SSD,
            DiskKind::Hdd => Profile::HDD,
        };
        Profile {
            latency: self.disk_latency.unwrap_or(profile.latency),
            ..profile
        }
    }

    /// Returns true if the command line selects this configuration for measurement.
    pub fn includes_config(&self, config: BenchConfig) -> bool {
        self.columns.is_empty() || self.columns.contains(&config)
    }
}
