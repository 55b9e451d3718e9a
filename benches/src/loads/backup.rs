//! Measures the cost of a backup's view for the application, and the time to restore many files.

use super::failover::catch_panic;
use super::separate_wal::DatabaseCluster;
use super::{Load, Needs};
use crate::options::BenchConfig;
use crate::rig::Rig;
use crate::stats::{Bound, Metric, Readings, Reference, Target};
use anyhow::{Context, Result, ensure};
use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::os::unix::fs::FileExt;
use std::process::Child;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tests::cluster::{MODULE, Node, REACTION_TIMEOUT, Setup, Site};
use tests::lab::{Lab, understudy_binary};

const WITHOUT_VIEW: &str = "no view";
const WITH_VIEW: &str = "idle view";
const RATIO: &str = "idle view / no view";
const PAUSE_SMALL: &str = "longest write, 1,000 files";
const PAUSE_LARGE: &str = "longest write, 1,000,000 files";
const RESTORE: &str = "restore of 100,000 files";

/// Starts a backup on the secondary `node` that runs the shell command `script`. It has printed a
/// line when this returns.
fn start_backup(node: &Node, script: &str) -> Result<Child> {
    let mut command = node.host.command(understudy_binary());
    command.arg("--run").arg(node.host.dir.join("run"));
    // A backup that lists nothing fails.
    let script = format!("{script} && ls $UNDERSTUDY_BACKUP_PATHS > /dev/null");
    command.args(["backup", MODULE, "--", "sh", "-c", &script]);
    let piped = std::process::Stdio::piped;
    let mut child = command.stdin(piped()).stdout(piped()).spawn()?;
    let mut line = String::new();
    BufReader::new(child.stdout.as_mut().context("no output")?).read_line(&mut line)?;
    ensure!(!line.is_empty(), "the backup did not start");
    Ok(child)
}

/// The `backup-pgbench` benchmark.
#[derive(Default)]
pub struct IdleView {
    cluster: Option<DatabaseCluster>,
    round: usize,
}

impl Load for IdleView {
    fn description(&self) -> &'static str {
        "pgbench, 4 clients, scale 10, ack = fsync: while a backup holds a view without reading it"
    }

    fn metrics(&self) -> &'static [Metric] {
        &[
            Metric {
                name: WITHOUT_VIEW,
                unit: "tps",
            },
            Metric {
                name: WITH_VIEW,
                unit: "tps",
            },
            Metric {
                name: RATIO,
                unit: "",
            },
        ]
    }

    fn performance_targets(&self) -> &'static [Target] {
        &const {
            [Target::for_default_ack_mode(
                RATIO,
                Reference::Itself,
                Bound::AtLeast(0.9),
            )]
        }
    }

    fn supported_configs(&self) -> &'static [BenchConfig] {
        &[BenchConfig::Ours]
    }

    fn required_resources(&self) -> Needs {
        Needs::CLUSTER
    }

    fn prepare_data(&mut self, rig: &mut Rig, _: BenchConfig) -> Result<()> {
        let cluster = self.cluster.insert(DatabaseCluster::start(2)?);
        cluster
            .measure(rig, rig.choose_value_for_full_or_quick_run(5, 1))
            .map(drop) // Warm the caches.
    }

    fn run_workload(&mut self, rig: &mut Rig, _: BenchConfig) -> Result<Readings> {
        let cluster = self
            .cluster
            .as_ref()
            .context("the cluster is not running")?;
        let seconds = rig.choose_value_for_full_or_quick_run(15, 3);
        // Alternate the order, so that a drift in the machine's speed favours neither.
        self.round += 1;
        let mut tps = [0.0; 2];
        for index in [self.round % 2, 1 - self.round % 2] {
            let backup = (index == 1)
                .then(|| start_backup(&cluster.site.nodes[1], "echo; cat"))
                .transpose()?;
            tps[index] = cluster.measure(rig, seconds)?;
            if let Some(mut backup) = backup {
                // Waiting closes the standard input.
                ensure!(backup.wait()?.success(), "the view was lost");
            }
        }
        Ok(Readings::from([
            (WITHOUT_VIEW, tps[0]),
            (WITH_VIEW, tps[1]),
            (RATIO, tps[1] / tps[0]),
        ]))
    }

    fn tear_down(&mut self) {
        self.cluster = None;
    }
}

/// The `backup-files` benchmark.
pub struct ManyFiles;

/// A cluster whose directory has many equal files, in directories of 1,000.
struct FileCluster {
    site: Site,
    lab: Arc<Lab>,
}

impl FileCluster {
    fn start(files: u32, content: &[u8]) -> Result<FileCluster> {
        let lab = Lab::new(&format!("backup-{files}"));
        let setup = Setup {
            profile: "virtual",
            witness: true,
            ..Setup::default()
        };
        let mut site = catch_panic(&lab, || Site::create_without_starting(&lab, setup))?;
        for number in 0..files {
            let directory = site.nodes[0]
                .backing_dir()
                .join(format!("tree/{}", number / 1000));
            if number % 1000 == 0 {
                fs::create_dir_all(&directory)?;
            }
            fs::write(directory.join(number.to_string()), content)?;
        }
        site.allow_long_resyncs();
        catch_panic(&lab, || site.perform_first_start())?;
        Ok(FileCluster { site, lab })
    }

    /// Returns the longest write in milliseconds while ten views are opened one after the other.
    fn measure_longest_write(&self, rig: &Rig) -> Result<f64> {
        let [primary, secondary] = &self.site.nodes;
        catch_panic(&self.lab, || primary.run_cli(["sync", MODULE]))?;
        rig.flush_file_system()?;
        let file = File::create(primary.mounted_dir().join("written"))?;
        std::thread::scope(|scope| {
            let backups = scope.spawn(|| {
                (0..10).try_for_each(|_| Ok(start_backup(secondary, "echo")?.wait().map(drop)?))
            });
            let mut longest = Duration::ZERO;
            while !backups.is_finished() {
                let began = Instant::now();
                file.write_all_at(&[1; 4096], 0)?;
                longest = longest.max(began.elapsed());
            }
            let result: Result<()> = backups
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            result.map(|()| longest.as_secs_f64() * 1000.0)
        })
    }

    /// Backs the tree up twice, deletes it, fails over, and returns the seconds that its
    /// restore takes.
    fn measure_restore(mut self, files: u32) -> Result<f64> {
        let (lab, data) = (
            self.lab.dir.display(),
            self.site.nodes[0].data[0].display().to_string(),
        );
        let restic =
            format!("RESTIC_PASSWORD=x restic --repo {lab}/repository --cache-dir {lab}/cache");
        let run = |node: &Node, script: String| {
            catch_panic(&self.lab, || node.host.run(["sh", "-ec", &script]))
        };
        let list = || {
            format!(
                "cd {data}; find tree -printf '%p %y %m %T@\\n' -type f -exec md5sum {{}} + | \
                 sort | md5sum"
            )
        };
        let before = run(&self.site.nodes[0], list())?;
        let back_up = format!("{restic} backup --json {data}/tree | tail -n 1");
        let script = format!("echo; {restic} init >&2; {back_up} >&2");
        ensure!(
            start_backup(&self.site.nodes[1], &script)?
                .wait()?
                .success(),
            "the first backup failed"
        );
        let script = format!(
            "{back_up} | grep '\"files_new\":0,\"files_changed\":0,\"files_unmodified\":{files},'"
        );
        start_backup(&self.site.nodes[1], &script)
            .context("the second backup has read files")?
            .wait()?;
        run(&self.site.nodes[0], format!("rm -rf {data}/tree"))?;
        catch_panic(&self.lab, || {
            self.site.nodes[0].run_cli(["sync", MODULE]);
            self.site.power_off(0);
            self.site.nodes[1].wait_phase("Alone", REACTION_TIMEOUT);
            self.site.power_on(0);
            self.site.wait_in_sync_with_primary(1);
        })?;
        let began = Instant::now();
        run(
            &self.site.nodes[1],
            format!("{restic} restore latest --target {lab}/restore"),
        )?;
        let source = format!("--from={lab}/restore");
        catch_panic(&self.lab, || {
            self.site.nodes[1].run_cli(["restore", MODULE, &source, "--yes"])
        })?;
        let seconds = began.elapsed().as_secs_f64();
        for node in &self.site.nodes {
            ensure!(
                run(node, list())? == before,
                "the restored tree differs on {}",
                node.name
            );
        }
        Ok(seconds)
    }
}

impl Load for ManyFiles {
    fn description(&self) -> &'static str {
        "the pause of writes when a backup begins, and a restore with restic after `rm -rf` \
         and a failover"
    }

    fn metrics(&self) -> &'static [Metric] {
        &[
            Metric {
                name: PAUSE_SMALL,
                unit: "ms",
            },
            Metric {
                name: PAUSE_LARGE,
                unit: "ms",
            },
            Metric {
                name: RESTORE,
                unit: "s",
            },
        ]
    }

    fn performance_targets(&self) -> &'static [Target] {
        &const {
            [
                Target::for_default_ack_mode(PAUSE_SMALL, Reference::Itself, Bound::AtMost(100.0)),
                Target::for_default_ack_mode(PAUSE_LARGE, Reference::Itself, Bound::AtMost(100.0)),
            ]
        }
    }

    fn supported_configs(&self) -> &'static [BenchConfig] {
        &[BenchConfig::Ours]
    }

    fn required_resources(&self) -> Needs {
        Needs::CLUSTER
    }

    fn max_rounds(&self) -> u32 {
        1
    }

    fn run_workload(&mut self, rig: &mut Rig, _: BenchConfig) -> Result<Readings> {
        let large = rig.choose_value_for_full_or_quick_run(1_000_000, 10_000);
        let small_pause = FileCluster::start(1000, b"")?.measure_longest_write(rig)?;
        let restore = FileCluster::start(large / 10, b"content")?.measure_restore(large / 10)?;
        let large_pause = FileCluster::start(large, b"")?.measure_longest_write(rig)?;
        Ok(Readings::from([
            (PAUSE_SMALL, small_pause),
            (PAUSE_LARGE, large_pause),
            (RESTORE, restore),
        ]))
    }
}
