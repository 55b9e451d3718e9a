//! A replicated directory and a volume, compared with DRBD in two emulated guests.
//!
//! Each configuration has a disk of its own in both guests. With `--disk`, these are simulated
//! disks with latency. Times are taken on the host.

use super::Load;
use crate::hosts::run_and_capture_stdout;
use crate::options::{BenchConfig, DiskKind, Options};
use crate::rig::{Needs, Rig};
use crate::stats::{Bound, Metric, Readings, Reference, Target};
use ::tests::lab::Lab;
use ::tests::machines::guest_agent::GLOBAL_OPTIONS;
use ::tests::machines::initrd::{build_boot_image, locate_guest_file};
use ::tests::machines::{
    Clock, Filesystem, GUESTS, Hardware, Kernel, Machine, Storage, VOLUME_MOUNT, Volume,
};
use ::tests::slow_disk::{Profile, SlowDisk};
use anyhow::{Context, Result, anyhow, ensure};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;
use testbed::SlowSuite;

const UNTAR: &str = "untar";
const REMOVE: &str = "rm -rf";
const SMALL_WRITES: &str = "buffered 4 KiB writes";
const LARGE_WRITES: &str = "1 MiB writes";
const SYNC_WRITES: &str = "4 KiB O_DSYNC";
const RANDOM_READS: &str = "32 random reads at once";
const COMMIT_BESIDE_READERS: &str = "commits beside 16 readers";
const CONCURRENT_COMMITS: &str = "16 committing clients";
const CONCURRENT_WRITES: &str = "16 O_DIRECT|O_DSYNC writers";

/// The jobs of the first four `disk-*` benchmarks, with smaller files.
/// The first job of each is measured.
const FIO_JOBS: [(&str, &[&str]); 4] = [
    (
        RANDOM_READS,
        &["filename=cold rw=randread bs=8k direct=1 ioengine=libaio iodepth=32"],
    ),
    (
        COMMIT_BESIDE_READERS,
        &[
            "filename=log0 rw=randwrite bs=4k fdatasync=1 time_based",
            "filename=cold rw=randread bs=8k direct=1 time_based numjobs=16",
        ],
    ),
    (
        CONCURRENT_COMMITS,
        &["filename_format=log\\$jobnum rw=randwrite bs=4k fdatasync=1 time_based numjobs=16"],
    ),
    (
        CONCURRENT_WRITES,
        &["filename=log0 rw=randwrite bs=4k direct=1 sync=dsync time_based numjobs=16"],
    ),
];
const CREATE_FIO_FILES: &str = "cat $(yes /tmp/random | head -n 4) > cold
     for n in $(seq 0 15); do cp /tmp/chunk log$n; done";

const TARGETS: [Target; 6] = [
    target_against_drbd(UNTAR, BenchConfig::Volume, 1.0),
    target_against_drbd(REMOVE, BenchConfig::Volume, 1.0),
    target_against_drbd(SMALL_WRITES, BenchConfig::Volume, 0.9),
    target_against_drbd(LARGE_WRITES, BenchConfig::Volume, 0.9),
    target_against_drbd(SYNC_WRITES, BenchConfig::Volume, 0.7),
    target_against_drbd(SYNC_WRITES, BenchConfig::Fsync, 1.0),
];

const VOLUME: Volume = Volume {
    filesystem: Filesystem::Ext4,
    size_mib: 1024,
    is_thin: false,
};
const DISKS_PER_GUEST: usize = 4;
const DISK_GIB: u64 = 4;
const BLOCK_BYTES: u64 = 4096;
const FILES_PER_DIRECTORY: u64 = 100;

const fn target_against_drbd(
    metric: &'static str,
    configuration: BenchConfig,
    ratio: f64,
) -> Target {
    Target {
        configuration,
        ..Target::for_default_ack_mode(
            metric,
            Reference::To(BenchConfig::Peer),
            Bound::AtLeast(ratio),
        )
    }
}

/// The `drbd` and `linux-6.1` benchmarks.
pub struct Drbd {
    kernel: Kernel,
    guests: Option<Guests>,
}

impl Drbd {
    pub fn new(kernel: Kernel) -> Drbd {
        Drbd {
            kernel,
            guests: None,
        }
    }
}

/// Returns true if Debian's package of `kernel` contains DRBD.
fn has_drbd(kernel: Kernel) -> bool {
    kernel == Kernel::Linux6_12
}

impl Load for Drbd {
    fn description(&self) -> &'static str {
        if has_drbd(self.kernel) {
            "file operations in two emulated guests, unencrypted; peer: DRBD 8.4 with protocol C"
        } else {
            "file operations in two emulated guests with Linux 6.1, unencrypted"
        }
    }

    fn metrics(&self) -> &'static [Metric] {
        &[
            Metric {
                name: UNTAR,
                unit: "files/s",
            },
            Metric {
                name: REMOVE,
                unit: "files/s",
            },
            Metric {
                name: SMALL_WRITES,
                unit: "MB/s",
            },
            Metric {
                name: LARGE_WRITES,
                unit: "MB/s",
            },
            Metric {
                name: SYNC_WRITES,
                unit: "writes/s",
            },
            Metric {
                name: RANDOM_READS,
                unit: "op/s",
            },
            Metric {
                name: COMMIT_BESIDE_READERS,
                unit: "op/s",
            },
            Metric {
                name: CONCURRENT_COMMITS,
                unit: "op/s",
            },
            Metric {
                name: CONCURRENT_WRITES,
                unit: "op/s",
            },
        ]
    }

    fn performance_targets(&self) -> &'static [Target] {
        if has_drbd(self.kernel) { &TARGETS } else { &[] }
    }

    fn supported_configs(&self) -> &'static [BenchConfig] {
        if !has_drbd(self.kernel) {
            return &[BenchConfig::Plain, BenchConfig::Volume, BenchConfig::Fsync];
        }
        &[
            BenchConfig::Plain,
            BenchConfig::Peer,
            BenchConfig::Volume,
            BenchConfig::Fsync,
        ]
    }

    fn required_resources(&self) -> Needs {
        Needs::CLUSTER
    }

    fn disk_profile(&self, options: &Options) -> Option<Profile> {
        (options.disk.is_some() || options.disk_latency.is_some())
            .then(|| options.disk_profile(DiskKind::Cloud))
    }

    fn prepare_data(&mut self, rig: &mut Rig, config: BenchConfig) -> Result<()> {
        let has_slow_disks = self.disk_profile(rig.options()).is_some();
        let guests = match &mut self.guests {
            Some(guests) => guests,
            empty => empty.insert(Guests::boot(
                self.kernel,
                rig.choose_value_for_full_or_quick_run(500, 100),
                has_slow_disks,
            )?),
        };
        match config {
            BenchConfig::Peer => guests.start_drbd(),
            BenchConfig::Fsync => guests.start_engines(config, 7400, ""),
            BenchConfig::Volume => guests.start_engines(config, 7401, &VOLUME.mount_options()),
            _ => {}
        }
        guests
            .measure_with_sync(config, CREATE_FIO_FILES, 0)
            .map(drop)
    }

    fn run_workload(&mut self, rig: &mut Rig, config: BenchConfig) -> Result<Readings> {
        let profile = self.disk_profile(rig.options());
        let guests = self.guests.as_mut().context("the guests are not running")?;
        for disk in &mut guests.slow_disks {
            disk.set_profile(profile)?;
        }
        let divisor = rig.choose_value_for_full_or_quick_run(1, 4);
        let files = guests.file_count;
        let untar =
            guests.measure_with_sync(config, "/bin/tar xf /tmp/tree.tar", files * BLOCK_BYTES)?;
        let remove = guests.measure_with_sync(config, "/bin/rm -rf tree", 0)?;
        // Returns the number of writes per second.
        let write = |size: u64, count: u64, flags: &str| -> Result<f64> {
            let count = count / divisor;
            let script = format!("/bin/dd if=/tmp/random of=file bs={size} count={count} {flags}");
            let seconds = guests.measure(config, &script, size * count)?;
            guests.measure_with_sync(config, "rm file", 0)?;
            Ok(count as f64 / seconds)
        };
        let throughput =
            |size, count| write(size, count, "conv=fsync").map(|rate| rate * size as f64 / 1e6);
        let mut readings = Readings::from([
            (UNTAR, files as f64 / untar),
            (REMOVE, files as f64 / remove),
            (SMALL_WRITES, throughput(BLOCK_BYTES, 2048)?),
            (LARGE_WRITES, throughput(1 << 20, 16)?),
            (SYNC_WRITES, write(BLOCK_BYTES, 80, "oflag=dsync")?),
        ]);
        for (metric, jobs) in FIO_JOBS {
            readings.insert(metric, guests.measure_fio(config, jobs)?);
        }
        guests.check_in_sync(config)?;
        Ok(readings)
    }

    fn tear_down(&mut self) {
        self.guests = None;
    }
}

/// Returns the disk of a configuration and the directory in which its workload runs.
fn disk_and_directory(config: BenchConfig) -> (&'static str, &'static str) {
    match config {
        BenchConfig::Peer => ("vdb", "/drbd"),
        BenchConfig::Fsync => ("vdc", "/vdc/data"),
        BenchConfig::Volume => ("vdd", VOLUME_MOUNT),
        _ => ("vda", "/disk"),
    }
}

struct Guests {
    primary: Machine,
    secondary: Machine,
    /// The disks of both guests; empty if they use files. Declared after the guests, which must
    /// stop first.
    slow_disks: Vec<SlowDisk>,
    /// The number of files in the archive.
    file_count: u64,
}

fn require_tools(suite: &SlowSuite) -> Result<()> {
    let result = suite.check_files();
    result.map_err(|reason| anyhow!("cannot start the guests: {reason}"))
}

impl Guests {
    fn boot(kernel: Kernel, file_count: u64, has_slow_disks: bool) -> Result<Guests> {
        require_tools(&GUESTS)?;
        let lab = Lab::new("drbd");
        let mut tools = VOLUME.filesystem.required_tools();
        tools.extend(["drbdmeta", "drbdsetup-84"].map(locate_guest_file));
        tools.extend(["/bin/dd", "/bin/rm", "/bin/tar", "/usr/bin/fio"].map(PathBuf::from));
        let modules: &[&str] = if has_drbd(kernel) {
            &["loop", "drbd"]
        } else {
            &["loop"]
        };
        let boot_image = build_boot_image(&lab.dir, kernel, modules, &tools);
        let disk_count = if has_slow_disks {
            2 * DISKS_PER_GUEST
        } else {
            0
        };
        let slow_disks = (0..disk_count)
            .map(|_| SlowDisk::create_with_ext4(DISK_GIB))
            .collect::<Result<Vec<_>, _>>()?;
        let devices: Vec<_> = slow_disks
            .iter()
            .map(|disk| disk.device_path().to_owned())
            .collect();
        let mut machines = Machine::create_pair(&lab, |name| Hardware {
            boot_image: boot_image.clone(),
            memory_mib: 1024,
            storage: match (has_slow_disks, name) {
                (false, _) => {
                    Storage::create_files(&lab.dir.join(name), DISKS_PER_GUEST, DISK_GIB << 10)
                }
                (true, "a") => Storage::Devices(devices[..DISKS_PER_GUEST].to_vec()),
                (true, _) => Storage::Devices(devices[DISKS_PER_GUEST..].to_vec()),
            },
            clock: Clock::Tsc,
        });
        let first_disk = devices
            .first()
            .map_or("a.0".into(), |path| path.to_string_lossy());
        copy_archive_to_disk(&lab.dir, file_count, &first_disk)?;
        machines.iter_mut().for_each(Machine::power_on);
        for machine in &machines {
            machine.wait_for_line(0, "up");
        }
        let [primary, secondary] = machines;
        primary.run_script(
            "mv /disk/tree.tar /tmp
             dd if=/dev/urandom of=/tmp/chunk bs=1M count=1
             cat $(yes /tmp/chunk | head -n 16) > /tmp/random",
        );
        Ok(Guests {
            primary,
            secondary,
            slow_disks,
            file_count,
        })
    }

    /// Connects DRBD with its default settings, skips the initial sync, and mounts a new ext4.
    fn start_drbd(&self) {
        let (disk, directory) = disk_and_directory(BenchConfig::Peer);
        for machine in [&self.secondary, &self.primary] {
            machine.run_script(&format!(
                "mkdir -p /var/lock /var/lib/drbd /var/run/drbd
                 dd if=/dev/zero of=/dev/{disk} bs=1M count=1
                 drbdmeta --force 0 v08 /dev/{disk} internal create-md
                 drbdsetup-84 new-resource bench
                 drbdsetup-84 new-minor bench 0 0
                 drbdsetup-84 attach 0 /dev/{disk} /dev/{disk} internal
                 drbdsetup-84 connect bench ipv4:{}:7789 ipv4:{}:7789 --protocol=C",
                machine.address, machine.peer_address
            ));
        }
        self.primary.run_script(&format!(
            "until grep -q cs:Connected /proc/drbd; do sleep 0.2; done
             drbdsetup-84 new-current-uuid 0 --clear-bitmap
             drbdsetup-84 primary 0
             mkfs.ext4 -q -E nodiscard,lazy_itable_init=0 /dev/drbd0 {}M
             mkdir {directory}
             mount -t ext4 /dev/drbd0 {directory}",
            VOLUME.size_mib
        ));
    }

    fn start_engines(&self, config: BenchConfig, port: u16, mount_options: &str) {
        let (name, (disk, _)) = (config.name(), disk_and_directory(config));
        let address = format!("{}:{port}", self.secondary.address);
        for (machine, command) in [
            (&self.secondary, format!("receive --listen {address}")),
            (
                &self.primary,
                format!("mount --to {address} --ack fsync {mount_options}"),
            ),
        ] {
            machine.run_script(&format!(
                "mkdir /{disk}
                 mount -t ext4 /dev/{disk} /{disk}
                 mkdir /{disk}/data
                 understudy {GLOBAL_OPTIONS} {command} /{disk}/data --name {name} --insecure \
                     --json --peer-timeout 20s > /tmp/{name}.events 2> /dev/console & \
                 until grep -qsw ready /tmp/{name}.events; do kill -0 $!; sleep 0.2; done"
            ));
        }
        self.primary.run_script(&format!(
            "until grep -q PRIM /tmp/{name}.events; do sleep 0.2; done"
        ));
        self.primary.flush_both_disks(name);
        self.primary
            .run_script(&format!("cp /tmp/{name}.events /tmp/{name}.start"));
    }

    /// Like [`Guests::measure`], with a final flush of the whole file system.
    fn measure_with_sync(&self, config: BenchConfig, script: &str, bytes: u64) -> Result<f64> {
        let flush = match config {
            // Before Linux 6.18, `syncfs` does not reach a FUSE server.
            BenchConfig::Fsync => format!("understudy {GLOBAL_OPTIONS} sync {}", config.name()),
            _ => "sync -f .".to_owned(),
        };
        self.measure(config, &format!("{script}; {flush}"), bytes)
    }

    /// Returns the seconds that `script` takes. Fails unless the secondary has written at least
    /// `bytes` to its disk by then.
    fn measure(&self, config: BenchConfig, script: &str, bytes: u64) -> Result<f64> {
        let (disk, directory) = disk_and_directory(config);
        let before = self.read_bytes_written_by_secondary(disk)?;
        let start = Instant::now();
        self.primary
            .run_script(&format!("cd {directory}; {script}"));
        let seconds = start.elapsed().as_secs_f64();
        let written = self.read_bytes_written_by_secondary(disk)? - before;
        ensure!(
            config == BenchConfig::Plain || written >= bytes.max(1),
            "`{script}` was not replicated: the secondary wrote {written} of {bytes} bytes"
        );
        Ok(seconds)
    }

    /// Runs `jobs` for 3 s with cold caches, and returns the operations per second of the first.
    fn measure_fio(&self, config: BenchConfig, jobs: &[&str]) -> Result<f64> {
        let (_, directory) = disk_and_directory(config);
        let format_job =
            |job: &&str| format!(" --name=job --new_group --{}", job.replace(' ', " --"));
        let jobs: String = jobs.iter().map(format_job).collect();
        // Fields 8 and 49 of the terse format are the rates of reads and of writes.
        let rate = self.primary.run_script(&format!(
            "cd {directory}; sync; echo 1 > /proc/sys/vm/drop_caches
             /bin/fio --minimal --thread --group_reporting --allow_file_create=0 --randrepeat=0 \
                 --runtime=3 {jobs} > /tmp/fio.out
             awk -F ';' '$1 == 3 {{ print $8 + $49; exit }}' /tmp/fio.out"
        ));
        rate.parse()
            .with_context(|| format!("cannot parse the output of fio: {rate}"))
    }

    fn read_bytes_written_by_secondary(&self, disk: &str) -> Result<u64> {
        let sectors = self
            .secondary
            .run_script(&format!("awk '{{ print $7 }}' /sys/block/{disk}/stat"));
        Ok(sectors.parse::<u64>()? * 512)
    }

    /// Fails if DRBD is not in sync and flushing, or if an engine has been degraded
    /// since its start.
    fn check_in_sync(&self, config: BenchConfig) -> Result<()> {
        if config == BenchConfig::Peer {
            let status = self.primary.run_script("cat /proc/drbd");
            ensure!(
                status.contains("ds:UpToDate/UpToDate C") && status.contains("wo:f oos:0"),
                "DRBD is not in sync: {status}"
            );
        } else if config.needs_engine() {
            let name = config.name();
            let events = self.primary.run_script(&format!(
                "diff -U 0 /tmp/{name}.start /tmp/{name}.events || :"
            ));
            ensure!(
                !events.contains("ALONE"),
                "the pair did not stay in sync: {events}"
            );
        }
        Ok(())
    }
}

/// Creates `tree.tar` with `file_count` files of 4 KiB in the disk `image`, whose path may be
/// relative to `dir`.
fn copy_archive_to_disk(dir: &Path, file_count: u64, image: &str) -> Result<()> {
    for n in 0..file_count {
        let parent = dir.join(format!("tree/{}", n / FILES_PER_DIRECTORY));
        fs::create_dir_all(&parent)?;
        fs::write(parent.join(n.to_string()), [b'x'; BLOCK_BYTES as usize])?;
    }
    for (program, args) in [
        ("tar", ["--numeric-owner", "-cf", "tree.tar", "tree"]),
        ("debugfs", ["-w", "-R", "write tree.tar tree.tar", image]),
    ] {
        run_and_capture_stdout(Command::new(program).args(args).current_dir(dir))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{SlowSuite, require_tools};

    /// Regression test: the benchmark refused to run unless `UNDERSTUDY_TIER` was `full`.
    #[test]
    fn guests_need_their_tools_but_no_test_tier() {
        let check = |files| require_tools(&SlowSuite { name: "", files });
        check(&["Cargo.toml"]).expect("the file exists");
        let error = check(&["absent"]).expect_err("the file is missing");
        assert!(error.to_string().contains("absent is missing"), "{error}");
    }
}
