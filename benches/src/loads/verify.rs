//! Benchmarks `understudy verify`, a full comparison of both replicas. The baseline is `b3sum`, run
//! on both trees concurrently because each node hashes its own replica.

use super::Load;
use super::files::{LARGE, create_file};
use super::resync::{create_tree, drop_caches};
use crate::hosts::run_and_capture_stdout;
use crate::options::BenchConfig;
use crate::rig::Rig;
use crate::stats::{Bound, Metric, Readings, Reference, Target};
use anyhow::{Context, Result};
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

const RATE: &str = "hashed";
const FILES: u64 = 50_000;

/// Measures the throughput of `understudy verify`.
pub struct Verify;

impl Load for Verify {
    fn description(&self) -> &'static str {
        "`understudy verify` of 50,000 files of 4 KiB and one 2 GiB file, with cold caches; \
         peer: b3sum of both trees concurrently"
    }

    fn metrics(&self) -> &'static [Metric] {
        &[Metric {
            name: RATE,
            unit: "MB/s",
        }]
    }

    fn performance_targets(&self) -> &'static [Target] {
        &const {
            [Target::for_default_ack_mode(
                RATE,
                Reference::To(BenchConfig::Peer),
                Bound::AtLeast(0.8),
            )]
        }
    }

    fn supported_configs(&self) -> &'static [BenchConfig] {
        &[BenchConfig::Ours, BenchConfig::Peer]
    }

    fn prepare_data(&mut self, rig: &mut Rig, config: BenchConfig) -> Result<()> {
        create_benchmark_tree(rig, &rig.working_dir(config).join("tree"))?;
        if config == BenchConfig::Peer {
            create_benchmark_tree(rig, &rig.path_in_benchmark_dir("peer-b").join("tree"))?;
        }
        Ok(())
    }

    fn run_workload(&mut self, rig: &mut Rig, config: BenchConfig) -> Result<Readings> {
        drop_caches(rig)?;
        let start = Instant::now();
        if config == BenchConfig::Peer {
            let second = rig.path_in_benchmark_dir("peer-b");
            std::thread::scope(|scope| {
                let other = scope.spawn(|| hash_tree_with_b3sum(&second));
                hash_tree_with_b3sum(&rig.working_dir(config))?;
                other
                    .join()
                    .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
            })?;
        } else {
            rig.pair
                .as_ref()
                .context("the replicated pair is not running")?
                .run_command(rig, "verify")?;
        }
        let bytes = (file_count(rig) * 4096 + file_size(rig)) as f64;
        Ok(Readings::from([(
            RATE,
            bytes / 1e6 / start.elapsed().as_secs_f64(),
        )]))
    }
}

fn file_count(rig: &Rig) -> u64 {
    rig.choose_value_for_full_or_quick_run(FILES, FILES / 100)
}

fn file_size(rig: &Rig) -> u64 {
    rig.choose_value_for_full_or_quick_run(2 << 30, 64 << 20)
}

fn create_benchmark_tree(rig: &Rig, root: &Path) -> Result<()> {
    fs::create_dir(root)?;
    create_tree(root, file_count(rig))?;
    create_file(&root.join("large"), file_size(rig), LARGE).map(drop)
}

fn hash_tree_with_b3sum(root: &Path) -> Result<()> {
    let mut find = Command::new("sh");
    find.args([
        "-c",
        "find \"$1\" -type f -print0 | xargs -0 b3sum > /dev/null",
        "sh",
    ])
    .arg(root);
    run_and_capture_stdout(&mut find)
        .map(drop)
        .context("b3sum failed; is it installed (apt-get install b3sum)?")
}
