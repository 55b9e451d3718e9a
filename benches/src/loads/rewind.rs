//! The `rewind` benchmark: the outage of a rewind in a small and a large module, on cloud disks.

use super::failover::{LIMIT, catch_panic};
use super::{Load, Needs};
use crate::options::{BenchConfig, Options};
use crate::rig::Rig;
use crate::stats::{Bound, Metric, Readings, Reference, Target};
use anyhow::{Context, Result, ensure};
use rustix::fs::{FallocateFlags, fallocate};
use std::fs::{self, File};
use std::net::SocketAddr;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tests::cluster::{Clients, MODULE, PORT, Setup, Site};
use tests::lab::Lab;
use tests::slow_disk::{Profile, SlowDisk};

const SMALL: &str = "outage, module of 2 GB";
const LARGE: &str = "outage, module of 20 GB";
const RATIO: &str = "20 GB / 2 GB";

const FILE_BYTES: u64 = 1 << 20;
const FILES_PER_DIRECTORY: u64 = 100;
/// Every fourth page of this many files changes, which is 100 MiB.
const CHANGED_FILES: u64 = 400;
const PAGE_BYTES: usize = 8192;
const OLD_BYTE: u8 = 1;
const NEW_BYTE: u8 = 2;
const CLIENT_TIMEOUT: Duration = Duration::from_millis(200);

#[derive(Default)]
pub struct Rewind {
    clusters: Vec<RewindCluster>,
}

struct RewindCluster {
    // The hosts must stop before their disks.
    site: Site,
    disks: Vec<SlowDisk>,
    lab: Arc<Lab>,
    files: u64,
    primary: usize,
    /// Each round needs a client with records of its own.
    rounds: usize,
}

fn locate_file(root: &Path, number: u64) -> PathBuf {
    root.join(format!("tree/{}/{number}", number / FILES_PER_DIRECTORY))
}

/// Returns the numbers of the files that change, which are spread over all directories.
fn list_changed_files(files: u64) -> impl Iterator<Item = u64> {
    (0..CHANGED_FILES).map(move |index| index * files / CHANGED_FILES)
}

/// Only the files that change get content, because a rewind reads no other.
fn create_files(root: &Path, files: u64) -> Result<()> {
    for number in 0..files {
        let path = locate_file(root, number);
        fs::create_dir_all(path.parent().context("a file has a parent")?)?;
        fallocate(File::create(path)?, FallocateFlags::empty(), 0, FILE_BYTES)?;
    }
    for number in list_changed_files(files) {
        fs::write(
            locate_file(root, number),
            vec![OLD_BYTE; FILE_BYTES as usize],
        )?;
    }
    Ok(())
}

impl RewindCluster {
    fn start(files: u64) -> Result<RewindCluster> {
        let lab = Lab::new(&format!("rewind-{files}"));
        let setup = Setup {
            profile: "virtual",
            witness: true,
            has_points: true,
            ..Setup::default()
        };
        let mut site = catch_panic(&lab, || Site::create_without_starting(&lab, setup))?;

        let mut disks = Vec::new();
        for node in &site.nodes {
            let disk = SlowDisk::create_with_ext4(32)?;
            let (device, data) = (disk.device_path().display(), node.data[0].display());
            let mount = format!("mount -o noinit_itable {device} {data}; rmdir {data}/lost+found");
            catch_panic(&lab, || node.host.run(["sh", "-ec", &mount]))?;
            disks.push(disk);
        }
        create_files(&site.nodes[0].mounted_dir(), files)?;

        site.allow_long_resyncs();
        catch_panic(&lab, || site.perform_first_start())?;
        Ok(RewindCluster {
            site,
            disks,
            lab,
            files,
            primary: 0,
            rounds: 0,
        })
    }

    fn run(&self, arguments: &[&str]) -> Result<String> {
        let node = &self.site.nodes[self.primary];
        catch_panic(&self.lab, || node.run_cli(arguments))
    }

    fn set_profile(&mut self, profile: Option<Profile>) -> Result<()> {
        let mut disks = self.disks.iter_mut();
        Ok(disks.try_for_each(|disk| disk.set_profile(profile))?)
    }

    fn change_files(&self) -> Result<()> {
        let root = self.site.nodes[self.primary].mounted_dir();
        for number in list_changed_files(self.files) {
            let file = File::options()
                .write(true)
                .open(locate_file(&root, number))?;
            for offset in (0..FILE_BYTES).step_by(4 * PAGE_BYTES) {
                file.write_all_at(&[NEW_BYTE; PAGE_BYTES], offset)?;
            }
        }
        self.run(&["sync", MODULE]).map(drop)
    }

    /// Returns the longest time for which a client received no acknowledgement, in seconds.
    fn measure_outage(&mut self, profile: Profile) -> Result<f64> {
        let marked = self.run(&["rewind", MODULE, "--mark"])?;
        let time = marked.split_whitespace().last().context("no point")?;
        self.change_files()?;
        rustix::fs::sync();
        fs::write("/proc/sys/vm/drop_caches", "3")?;

        self.set_profile(Some(profile))?;
        let address = SocketAddr::from((self.site.virtual_address(), PORT));
        let timing = (CLIENT_TIMEOUT, Duration::from_millis(20));
        let clients = Clients::start_with_timing(
            self.site.hub.init_pid(),
            address,
            timing,
            self.rounds,
            1,
            1,
        );
        catch_panic(&self.lab, || clients.wait_for_acks(3, LIMIT))?;
        clients.reset_ack_timing_stats();

        eprint!("{}", self.run(&["rewind", MODULE, "--to", time, "--yes"])?);
        catch_panic(&self.lab, || clients.wait_for_acks(3, LIMIT))?;
        let outage = clients.stats().longest_gap;
        clients.stop();
        self.rounds += 1;
        self.set_profile(None)?;

        self.primary = 1 - self.primary;
        catch_panic(&self.lab, || {
            self.site.wait_in_sync_with_primary(self.primary)
        })?;
        let root = self.site.nodes[self.primary].mounted_dir();
        for number in list_changed_files(self.files) {
            let content = fs::read(locate_file(&root, number))?;
            ensure!(
                content == [OLD_BYTE; FILE_BYTES as usize],
                "file {number} differs"
            );
        }
        eprintln!("  {} files: {outage:.1?}", self.files);
        Ok(outage.as_secs_f64())
    }
}

impl Load for Rewind {
    fn description(&self) -> &'static str {
        "the outage while 100 MiB of scattered changes are rewound, with cold caches"
    }

    fn metrics(&self) -> &'static [Metric] {
        &[
            Metric {
                name: SMALL,
                unit: "s",
            },
            Metric {
                name: LARGE,
                unit: "s",
            },
            Metric {
                name: RATIO,
                unit: "",
            },
        ]
    }

    fn performance_targets(&self) -> &'static [Target] {
        &const {
            [
                Target::for_default_ack_mode(LARGE, Reference::Itself, Bound::AtMost(15.0)),
                Target::for_default_ack_mode(RATIO, Reference::Itself, Bound::AtMost(1.1)),
            ]
        }
    }

    fn supported_configs(&self) -> &'static [BenchConfig] {
        &[BenchConfig::Ours]
    }

    fn required_resources(&self) -> Needs {
        Needs::CLUSTER
    }

    fn disk_profile(&self, options: &Options) -> Option<Profile> {
        Some(options.disk_profile(Needs::CLUSTER.default_disk))
    }

    fn default_rounds(&self, _quick: bool) -> u32 {
        3
    }

    fn prepare_data(&mut self, _: &mut Rig, _: BenchConfig) -> Result<()> {
        for files in [2_000, 20_000] {
            self.clusters.push(RewindCluster::start(files)?);
        }
        Ok(())
    }

    fn run_workload(&mut self, rig: &mut Rig, _: BenchConfig) -> Result<Readings> {
        let profile = rig.options().disk_profile(Needs::CLUSTER.default_disk);
        let small = self.clusters[0].measure_outage(profile)?;
        let large = self.clusters[1].measure_outage(profile)?;
        Ok(Readings::from([
            (SMALL, small),
            (LARGE, large),
            (RATIO, large / small),
        ]))
    }

    fn tear_down(&mut self) {
        self.clusters.clear();
    }
}
