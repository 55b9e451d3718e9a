//! Measures the engines' memory and the cost of change tracking with a 4 TB thin volume.
//!
//! The image is written through the mount, without a block device, so that no page cache or file
//! system merges the scattered writes.

use super::Load;
use super::files::{BLOCK, XorShift, open_read_write};
use super::peak_memory::{PRIMARY_PEAK, SECONDARY_PEAK, build_peak_target};
use crate::options::BenchConfig;
use crate::rig::{DEFAULT_PAIR, Needs, Pair, Rig};
use crate::stats::{Metric, Readings, Target};
use anyhow::{Context, Result};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::time::Instant;

const SIZE: u64 = 4_000_000_000_000;
const WORKING_SET: u64 = 32 << 30;

const FLUSHES_LOCAL: &str = "log flushes per 1000 writes, 32 GiB";
const FLUSHES_SCATTERED: &str = "log flushes per 1000 writes, 4 TB";
const SENT: &str = "sent by the resync, per write";
const RESYNC: &str = "resync";
const VERIFY: &str = "verify";

/// Measures a volume under widely scattered writes.
pub struct VolumeMemory;

impl Load for VolumeMemory {
    fn description(&self) -> &'static str {
        "4 TB thin volume: 150,000 random 4 KiB writes each within 32 GiB, over the whole image, \
         and over the whole image while degraded; then the resync and `verify`"
    }

    fn metrics(&self) -> &'static [Metric] {
        &[
            PRIMARY_PEAK,
            SECONDARY_PEAK,
            Metric {
                name: FLUSHES_LOCAL,
                unit: "",
            },
            Metric {
                name: FLUSHES_SCATTERED,
                unit: "",
            },
            Metric {
                name: SENT,
                unit: "B",
            },
            Metric {
                name: RESYNC,
                unit: "s",
            },
            Metric {
                name: VERIFY,
                unit: "s",
            },
        ]
    }

    fn performance_targets(&self) -> &'static [Target] {
        &const {
            [
                build_peak_target(PRIMARY_PEAK),
                build_peak_target(SECONDARY_PEAK),
            ]
        }
    }

    fn supported_configs(&self) -> &'static [BenchConfig] {
        &[BenchConfig::Ours]
    }

    fn required_resources(&self) -> Needs {
        Needs {
            no_engines: true,
            daemons: true,
            ..Needs::default()
        }
    }

    fn max_rounds(&self) -> u32 {
        1
    }

    fn run_workload(&mut self, rig: &mut Rig, config: BenchConfig) -> Result<Readings> {
        let dir = rig.working_dir(config);
        fs::create_dir(dir.join(".understudy"))?;
        fs::write(dir.join(".understudy/volume"), "\"thin\"")?;
        File::create(dir.join("image"))?.set_len(SIZE)?;
        let mut pair = Pair::start(rig, DEFAULT_PAIR)?;
        pair.wait_until_few_dirty_regions(rig)?;

        let count: u32 = rig.choose_value_for_full_or_quick_run(150_000, 2_000);
        let read_counter = |pair: &Pair, name: &str| {
            pair.query_counters(rig)?[name]
                .as_f64()
                .with_context(|| format!("the status lacks {name}"))
        };
        let mut random = XorShift::new(1);
        let block = random.generate_bytes(BLOCK);
        // Returns the number of log flushes per 1000 writes.
        let mut write_within = |pair: &Pair, bytes: u64| -> Result<f64> {
            let before = read_counter(pair, "activity_log_flushes")?;
            let image = open_read_write(&dir.join("image"))?;
            for _ in 0..count {
                image.write_all_at(
                    &block,
                    random.next_below(bytes / BLOCK as u64) * BLOCK as u64,
                )?;
            }
            Ok((read_counter(pair, "activity_log_flushes")? - before) * 1000.0 / f64::from(count))
        };
        let flushes_local = write_within(&pair, WORKING_SET)?;
        let flushes_scattered = write_within(&pair, SIZE)?;
        pair.check_in_sync()?;
        let [_, first_secondary] = pair.read_peak_memory()?;

        pair.kill_secondary()?;
        write_within(&pair, SIZE)?;
        let sent_before = read_counter(&pair, "bytes_sent")?;
        let resync = pair.restart_secondary(rig)?;
        let sent = read_counter(&pair, "bytes_sent")? - sent_before;
        let verify_start = Instant::now();
        pair.run_command(rig, "verify")?;
        let [primary, secondary] = pair.read_peak_memory()?;
        Ok(Readings::from([
            (PRIMARY_PEAK.name, primary),
            (SECONDARY_PEAK.name, secondary.max(first_secondary)),
            (FLUSHES_LOCAL, flushes_local),
            (FLUSHES_SCATTERED, flushes_scattered),
            (SENT, sent / f64::from(count)),
            (RESYNC, resync.as_secs_f64()),
            (VERIFY, verify_start.elapsed().as_secs_f64()),
        ]))
    }
}
