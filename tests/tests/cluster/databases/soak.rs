//! PostgreSQL runs under load on cloud disks, with backups and switchovers. No other change of
//! roles may occur, and the resources of the daemons and engines must level off.
//!
//! A switchover replaces the engines, which would hide their leaks. The second half of the run
//! therefore has only backups. The run lasts three minutes, multiplied by `UNDERSTUDY_SOAK`.

use super::products::postgresql_product;
use super::{DatabaseCluster, ROUND_TIMEOUT, WAIT_TIMEOUT, WITH_WITNESS};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use testbed::SlowSuite;
use tests::cluster::{Node, Site};
use tests::history::number_of_random_runs;
use tests::hosts::Host;
use tests::lab::{Lab, run_scenario};
use tests::slow_disk::{Profile, SlowDisk};
use tests::sql::Clients;

const SUITE: SlowSuite = SlowSuite {
    name: "soak test",
    files: &[],
};
const BASE_DURATION: Duration = Duration::from_secs(180);
/// The transactions of the recording clients between two backups.
const TRANSACTIONS_PER_BACKUP: u32 = 1000;
/// The number of samples below which a trend cannot be judged.
const MIN_SAMPLES: usize = 6;
/// The documented size in bytes above which an engine's log is rotated.
const MAX_LOG_SIZE: u64 = 1 << 20;
/// The metadata of the replicated directory, relative to a node's directory.
const META_DIR: &str = "disk/db/.understudy";

/// The setting of `recovery_points`.
#[derive(Clone, Copy, PartialEq)]
enum Points {
    /// The template's. No event occurs, so only the backups have views.
    Events,
    Periodic,
}

impl Points {
    const fn setting(self) -> &'static str {
        match self {
            Points::Events => r#"points = "events""#,
            Points::Periodic => r#"points = "periodic""#,
        }
    }

    const fn disk_gib(self) -> u64 {
        match self {
            Points::Events => 16,
            // Points expire after hours. Until then, only their share of the disk limits them.
            Points::Periodic => 1,
        }
    }
}

/// The documented share of a disk that the points may use, in KiB.
const MAX_POINTS_KIB: u64 = (Points::Periodic.disk_gib() << 20) / 3;

/// The way in which the samples of a resource are compared.
#[derive(Clone, Copy)]
struct Rule {
    /// The percentile that represents a period; 100 is its peak.
    percentile: usize,
    /// The growth that is tolerated in addition to a tenth.
    slack: u64,
    /// The value up to which the resource is meant to grow, and which it must never exceed.
    limit: Option<u64>,
}

const MEMORY_KIB: Rule = Rule {
    percentile: 100,
    slack: 4096,
    limit: None,
};
const DISK_KIB: Rule = Rule {
    percentile: 100,
    slack: 1024,
    limit: None,
};
/// The run directory is in memory. Only the engine's logs and the samples of the last hour grow, up
/// to their limits.
const RUN_KIB: Rule = Rule {
    percentile: 100,
    slack: 16,
    limit: None,
};
const POINTS_KIB: Rule = Rule {
    percentile: 100,
    slack: 0,
    limit: Some(MAX_POINTS_KIB),
};
const DESCRIPTORS: Rule = Rule {
    percentile: 100,
    slack: 8,
    limit: None,
};
/// An engine keeps each file open that the database has used, up to the size of its cache.
const CACHED_FILES: Rule = Rule {
    percentile: 100,
    slack: 0,
    limit: Some(8192),
};
/// Pools add threads during a burst of disk requests, and end them later. A peak therefore shows
/// the load, whereas a leak raises the median.
const THREADS: Rule = Rule {
    percentile: 50,
    slack: 8,
    limit: None,
};

/// The samples of one resource.
struct Series {
    rule: Rule,
    values: Vec<u64>,
}

impl Series {
    /// Returns the rule's percentile of each third of the samples.
    fn find_levels(&self) -> [u64; 3] {
        let count = self.values.len();
        [0, 1, 2].map(|third| {
            let mut values = self.values[count * third / 3..count * (third + 1) / 3].to_vec();
            values.sort_unstable();
            values[(values.len() - 1) * self.rule.percentile / 100]
        })
    }

    /// Returns true unless the last third exceeds the earlier levels, or a sample the limit.
    fn has_levelled_off(&self) -> bool {
        let [first, second, last] = self.find_levels();
        let earlier = first.max(second);
        match self.rule.limit {
            Some(limit) => earlier.max(last) <= limit,
            None => last <= earlier + earlier / 10 + self.rule.slack,
        }
    }
}

#[derive(Default)]
struct Resources(BTreeMap<String, Series>);

impl Resources {
    fn record(&mut self, name: String, rule: Rule, value: u64) {
        let values = Vec::new();
        let series = self.0.entry(name).or_insert(Series { rule, values });
        series.values.push(value);
    }

    /// `cacheable` has the files that the process may keep open, as [`list_open_files`] names them.
    fn sample_process(&mut self, name: &str, pid: Option<i32>, cacheable: &BTreeSet<String>) {
        let dir = Path::new("/proc").join(pid.expect(name).to_string());
        let status = fs::read_to_string(dir.join("status")).expect("read the status");
        let mut words = status
            .split_whitespace()
            .skip_while(|word| *word != "RssAnon:");
        let memory = words.nth(1).and_then(|kib| kib.parse().ok());
        self.record(
            format!("{name}, memory in KiB"),
            MEMORY_KIB,
            memory.expect(&status),
        );

        let threads = fs::read_dir(dir.join("task")).expect("list /proc").count();
        self.record(format!("{name}, threads"), THREADS, threads as u64);

        let (cached, others) = count_descriptors(&list_open_files(&dir), cacheable);
        self.record(format!("{name}, cached files"), CACHED_FILES, cached);
        self.record(format!("{name}, other descriptors"), DESCRIPTORS, others);
    }

    fn sample_node(&mut self, node: &Node, points: Points, has_lasting_engine: bool) {
        let name = node.name;
        match points {
            Points::Events => wait_until_views_are_deleted(node),
            Points::Periodic => {
                let size = measure_points_kib(node);
                self.record(format!("points of {name}, KiB"), POINTS_KIB, size);
            }
        }

        self.sample_process(
            &format!("daemon of {name}"),
            node.daemon_pid(),
            &BTreeSet::new(),
        );
        if has_lasting_engine {
            let files = list_replicated_files(node);
            self.sample_process(&format!("engine of {name}"), node.engine_pid(), &files);
        }
        for dir in [META_DIR, "state"] {
            let size = measure_kib(node, dir, &["--exclude=views"]);
            self.record(format!("{dir} of {name}, KiB"), DISK_KIB, size);
        }
        let total = measure_kib(node, "run", &[]);
        let rest = measure_kib(
            node,
            "run",
            &["--exclude=*.engine.log*", "--exclude=history"],
        );
        self.record(format!("run of {name}, KiB"), DISK_KIB, total);
        self.record(format!("rest of run of {name}, KiB"), RUN_KIB, rest);
    }

    fn assert_levelled_off(&self) {
        for (name, series) in &self.0 {
            eprintln!(
                "soak: {name}: percentile {} of the thirds {:?}",
                series.rule.percentile,
                series.find_levels()
            );
        }
        for (name, series) in &self.0 {
            assert!(
                series.has_levelled_off(),
                "{name} grows: {:?}",
                series.values
            );
        }
    }
}

/// Returns `DEVICE:INODE` for each descriptor of the process whose directory in `/proc` is `dir`.
fn list_open_files(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir.join("fd")).expect("list /proc");
    // A descriptor may be closed meanwhile.
    let files = entries.filter_map(|entry| fs::metadata(entry.ok()?.path()).ok());
    Vec::from_iter(files.map(|file| format!("{}:{}", file.dev(), file.ino())))
}

/// Returns `DEVICE:INODE` for each file and directory of the database.
fn list_replicated_files(node: &Node) -> BTreeSet<String> {
    let script = format!(
        r"cd {} && find disk/db -path {META_DIR} -prune -o -printf '%D:%i\n'",
        node.host.dir.display()
    );
    // A file may disappear meanwhile, which makes `find` fail after it has printed the others.
    let output = node.host.try_run(["sh", "-c", &script]);
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(!text.is_empty(), "{output:?}");
    text.lines().map(str::to_owned).collect()
}

/// Returns the number of replicated files that are open, and that of all other descriptors. The
/// latter include those of deleted files, and each further one of the same file.
fn count_descriptors(open: &[String], replicated: &BTreeSet<String>) -> (u64, u64) {
    let cached = BTreeSet::from_iter(open.iter().filter(|file| replicated.contains(*file)));
    (cached.len() as u64, (open.len() - cached.len()) as u64)
}

/// Returns the size of `dir`, which is relative to the node's directory. `options` are for `du`.
fn measure_kib(node: &Node, dir: &str, options: &[&str]) -> u64 {
    let path = node.host.dir.join(dir).display().to_string();
    // A file may disappear meanwhile, which makes `du` fail after it has printed the total.
    let output = node.host.try_run([&["du", "-sk", &path], options].concat());
    let text = String::from_utf8_lossy(&output.stdout);
    let size = text.split_whitespace().next();
    size.and_then(|kib| kib.parse().ok()).expect(&text)
}

fn measure_points_kib(node: &Node) -> u64 {
    let dir = format!("{META_DIR}/views");
    let path = node.host.dir.join(&dir).display().to_string();
    // The directory appears with the node's first point.
    if !node.host.try_run(["test", "-d", &path]).status.success() {
        return 0;
    }
    measure_kib(node, &dir, &[])
}

/// A view is deleted in the background after its backup. Its size depends on what the database
/// overwrote meanwhile, so it shows the load and not a leak.
fn wait_until_views_are_deleted(node: &Node) {
    let views = node.host.dir.join(META_DIR).join("views");
    let views = views.display();
    crate::backup::wait_until(
        node,
        &format!("[ ! -e {views} ] || [ -z \"$(ls {views})\" ]"),
    );
}

/// Extends the engine's log to the size above which it is rotated, which this load would
/// take half a day to reach. Returns its path.
fn fill_engine_log(node: &Node) -> PathBuf {
    let path = node.host.dir.join("run/ledger.engine.log");
    let log = File::options().append(true).open(&path);
    let mut log = log.expect("open the engine's log");
    let length = log.metadata().expect("stat the log").len();
    let padding = vec![b'\n'; MAX_LOG_SIZE.saturating_sub(length) as usize];
    log.write_all(&padding).expect("fill the log");
    path
}

/// Creates hosts whose database and state directories are on their `disks`.
fn create_site(lab: &Arc<Lab>, on_boot: fn(&Host), disks: &[SlowDisk; 2]) -> Site {
    let devices = disks.each_ref().map(|disk| disk.device_path().to_owned());
    let mount_disk = move |host: &Host| {
        on_boot(host);
        let script = format!(
            "cd {} && mkdir -p disk db state && mount {} disk && mkdir disk/db disk/state && \
             mount --bind disk/db db && mount --bind disk/state state",
            host.dir.display(),
            devices[usize::from(host.dir.ends_with("b"))].display()
        );
        host.run(["sh", "-c", &script]);
    };
    let dirs = vec![lab.dir.join("db")];
    let mut site = Site::create_without_module(lab, WITH_WITNESS, dirs, Box::new(mount_disk));
    for node in &mut site.nodes {
        node.has_small_disk = true;
    }
    site
}

impl DatabaseCluster<'_> {
    /// Waits for further transactions, and then reads all files of a backup view.
    fn back_up_under_load(&self, clients: &Clients) {
        let target = clients.progress().total_acknowledged() + TRANSACTIONS_PER_BACKUP;
        clients.wait_for_total_acks(target, WAIT_TIMEOUT);
        let script =
            r#"understudy backup ledger -- sh -c 'tar -c "$UNDERSTUDY_BACKUP_PATHS"' | wc -c"#;
        crate::backup::run(&self.site.nodes[0], script);
    }

    /// Reads all files of the oldest point. Losing all points would also limit their space.
    fn read_oldest_point(&self) {
        let script = r#"understudy rewind ledger --json | tee points.json
            time=$(jq -er '.points | select(length > 1) | map(.time) | min' points.json)
            understudy backup ledger --at "$time" -- \
                sh -c 'tar -c "$UNDERSTUDY_BACKUP_PATHS"' | wc -c"#;
        crate::backup::run(&self.site.nodes[0], script);
    }

    /// Returns values that change with a failover, a restart, or the loss of the secondary.
    fn identify_service(&self, primary: usize) -> (String, String) {
        let started = self.run_sql(self.product.start_time_sql.expect("PostgreSQL has one"));
        let generation = &self.site.nodes[primary].module_status()["generation"];
        (started, generation.as_str().expect("a generation").into())
    }
}

#[test]
fn backups_and_switchovers_on_cloud_disks_cause_no_failover_and_no_leak() {
    run_soak("c-soak", Points::Events);
}

#[test]
fn periodic_points_cause_no_leak_and_stay_within_their_share() {
    run_soak("c-soak-points", Points::Periodic);
}

fn run_soak(name: &'static str, points: Points) {
    if !SUITE.should_run() {
        return;
    }
    let duration = BASE_DURATION * number_of_random_runs(1) as u32;
    run_scenario(name, duration + 4 * ROUND_TIMEOUT, move |lab| {
        let product = postgresql_product();
        let gib = points.disk_gib();
        let mut disks = [(); 2].map(|()| SlowDisk::create_with_ext4(gib).expect("create a disk"));
        let site = create_site(lab, product.on_boot, &disks);
        let edits = [
            ("max_wal_size=2GB", "max_wal_size=128MB"),
            (Points::Events.setting(), points.setting()),
        ];
        let cluster = DatabaseCluster::start_on(site, &product, &edits);
        (product.benchmark.expect("pgbench").prepare)(&cluster.site.hub, cluster.address);
        for disk in &mut disks {
            disk.set_profile(Some(Profile::CLOUD)).expect("add latency");
        }

        let logs = cluster.site.nodes.each_ref().map(fill_engine_log);
        let (start, mut resources) = (Instant::now(), Resources::default());
        let (mut primary, mut swaps, mut backups, mut transactions) = (0, 0, 0, 0);
        let mut longest_gap = Duration::ZERO;
        let mut is_last_round = false;
        while !is_last_round {
            is_last_round = start.elapsed() >= duration / 2;
            let service = cluster.identify_service(primary);
            let (benchmark, clients) = (cluster.start_benchmark(), cluster.start_clients());
            for count in 1.. {
                cluster.back_up_under_load(&clients);
                backups += 1;
                for node in &cluster.site.nodes {
                    resources.sample_node(node, points, is_last_round);
                }
                assert_eq!(cluster.identify_service(primary), service);
                if !is_last_round || count >= MIN_SAMPLES && start.elapsed() >= duration {
                    break;
                }
            }
            cluster.wait_for_benchmark_commits();
            let progress = clients.progress();
            transactions += progress.total_acknowledged();
            longest_gap = longest_gap.max(progress.longest_gap);
            cluster.switch_over_with_clients(primary, clients);
            cluster.await_benchmark_exit_and_check_tables(benchmark);
            (primary, swaps) = (1 - primary, swaps + 1);
        }
        eprintln!(
            "soak: {:.0?}, {swaps} switchovers, {backups} backups, {transactions} recorded \
             transactions, longest gap outside switchovers {longest_gap:.2?}",
            start.elapsed()
        );
        resources.assert_levelled_off();
        if points == Points::Periodic {
            cluster.read_oldest_point();
        }
        for log in logs {
            let length = fs::metadata(&log).expect("stat the log").len();
            assert!(length < MAX_LOG_SIZE, "{} was not rotated", log.display());
        }
        (product.check_integrity)(&cluster.site.hub, cluster.address);
        cluster.stop_and_compare_copies(primary);
    });
}

fn has_levelled_off(rule: Rule, value: impl Fn(u64) -> u64) -> bool {
    let values = (0..30).map(value).collect();
    Series { rule, values }.has_levelled_off()
}

#[test]
fn control_steady_growth_is_detected() {
    let warm_up = |sample: u64| 40 + 9 * sample.min(15) + sample % 7;
    for rule in [DESCRIPTORS, THREADS] {
        assert!(!has_levelled_off(rule, |sample| 40 + 2 * sample));
        assert!(has_levelled_off(rule, warm_up));
    }
}

#[test]
fn control_deleted_and_repeatedly_opened_files_do_not_count_as_cached() {
    let replicated = BTreeSet::from(["table", "index", "unused"].map(String::from));
    let open = ["table", "index", "table", "deleted", "socket"].map(String::from);
    assert_eq!(count_descriptors(&open, &replicated), (2, 3));
}

#[test]
fn control_leak_of_memory_or_disk_space_is_detected() {
    for (rule, base, leak) in [(MEMORY_KIB, 20_000, 1024), (DISK_KIB, 100, 150)] {
        assert!(!has_levelled_off(rule, |sample| base + leak * sample));
        // A cache fills up, and a log is rotated.
        assert!(has_levelled_off(rule, |sample| base + leak * sample.min(15)));
        assert!(has_levelled_off(rule, |sample| base + leak * (sample % 12)));
    }
}

#[test]
fn control_points_beyond_their_share_are_detected() {
    let growth = |sample| MAX_POINTS_KIB / 20 * sample;
    assert!(!has_levelled_off(POINTS_KIB, growth));
    assert!(has_levelled_off(POINTS_KIB, |sample| growth(
        sample.min(20)
    )));
}

#[test]
fn burst_of_threads_neither_counts_as_a_leak_nor_hides_one() {
    let late_burst = |sample| if sample == 25 { 44 } else { 28 };
    assert!(has_levelled_off(THREADS, late_burst));
    let leak_after_burst = |sample| if sample == 5 { 100 } else { 28 + 2 * sample };
    assert!(!has_levelled_off(THREADS, leak_after_burst));
}
