//! The standard test setup: a primary on host `a` and a secondary on host `b`, connected by one
//! link.

use crate::engine::{DEFAULT_TIMEOUT, Engine, EngineBuilder, understudy_command};
use crate::hosts::{Host, Link};
use crate::lab::Lab;
use crate::tree::{Ignore, list_tree_differences};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The port on which secondaries listen.
pub const PORT: u16 = 7400;

/// Two hosts and their engines.
pub struct Pair {
    pub a: Host,
    pub b: Host,
    pub link: Link,
    /// The replicated directory on `a`, which is a mount while the primary runs.
    pub dir_a: PathBuf,
    /// The replicated directory on `b`.
    pub dir_b: PathBuf,
    pub key: PathBuf,
    pub primary: Option<Engine>,
    pub secondary: Option<Engine>,
    /// A command prefix for starting the engines, for example to set limits. Usually empty.
    pub wrapper: Vec<String>,
}

impl Pair {
    /// Creates the hosts, link, key and empty directories, without starting an engine.
    pub fn create_without_starting(lab: &Arc<Lab>) -> Pair {
        let a = lab.start_host("a");
        let b = lab.start_host("b");
        let (dir_a, dir_b) = (a.dir.join("data"), b.dir.join("data"));
        Pair::create_on_hosts(lab, a, b, dir_a, dir_b)
    }

    /// Like [`Pair::create_without_starting`], for existing hosts and given directories.
    pub fn create_on_hosts(
        lab: &Arc<Lab>,
        a: Host,
        b: Host,
        dir_a: PathBuf,
        dir_b: PathBuf,
    ) -> Pair {
        let link = lab.link_hosts(&a, &b);
        for (host, dir) in [(&a, &dir_a), (&b, &dir_b)] {
            host.run([Path::new("mkdir"), Path::new("-p"), dir]);
        }
        let key = create_key(&lab.dir.join("pair.key"), 1);
        Pair {
            a,
            b,
            link,
            dir_a,
            dir_b,
            key,
            primary: None,
            secondary: None,
            wrapper: Vec::new(),
        }
    }

    /// Like [`Pair::create_without_starting`], on new file systems of the given types and size.
    pub fn create_on_small_disks(lab: &Arc<Lab>, fs_types: [&str; 2], megabytes: u64) -> Pair {
        let (a, b) = (lab.start_host("a"), lab.start_host("b"));
        let [dir_a, dir_b] = [(&a, fs_types[0]), (&b, fs_types[1])].map(|(host, fs_type)| {
            host.create_small_disk("disk", fs_type, megabytes)
                .join("data")
        });
        Pair::create_on_hosts(lab, a, b, dir_a, dir_b)
    }

    /// Returns an in-sync pair with default options.
    pub fn start_in_sync(lab: &Arc<Lab>) -> Pair {
        let mut pair = Pair::create_without_starting(lab);
        pair.start();
        pair
    }

    /// Starts both engines and waits until they are in sync.
    pub fn start(&mut self) {
        self.start_with_mount_options(&[]);
    }

    /// Like [`Pair::start`], with additional options for `mount`.
    pub fn start_with_mount_options(&mut self, options: &[&str]) {
        self.secondary = Some(self.secondary_engine_command().spawn());
        self.secondary().wait_ready();
        self.primary = Some(self.primary_engine_command().args(options).spawn());
        self.primary().wait_ready();
        self.wait_in_sync();
    }

    /// Returns one of the primary's counters, from `status`.
    pub fn read_counter(&self, name: &str) -> u64 {
        let mut status = understudy_command(&self.a);
        let output = status.args(["status", "pair", "--json"]).output();
        let status: serde_json::Value =
            serde_json::from_slice(&output.expect("run nsenter").stdout).expect("JSON");
        status["modules"][0]["counters"][name]
            .as_u64()
            .unwrap_or_else(|| panic!("no {name} in {status}"))
    }

    /// Returns the standard `understudy mount` command. Add options before calling `spawn`.
    pub fn primary_engine_command(&self) -> EngineBuilder {
        let to = self.link.second_host_socket_addr(PORT).to_string();
        let start = EngineBuilder::with_wrapper(&self.a, &self.wrapper, "mount", &self.dir_a)
            .args(["--to", &to, "--name", "pair"]);
        start.args([Path::new("--key"), &self.key])
    }

    /// Returns the standard `understudy receive` command.
    pub fn secondary_engine_command(&self) -> EngineBuilder {
        let listen = self.link.second_host_socket_addr(PORT).to_string();
        let start = EngineBuilder::with_wrapper(&self.b, &self.wrapper, "receive", &self.dir_b)
            .args(["--listen", &listen, "--name", "pair"]);
        start.args([Path::new("--key"), &self.key])
    }

    /// Returns the primary's engine.
    pub fn primary(&self) -> &Engine {
        self.primary.as_ref().expect("the primary was started")
    }

    /// Returns the secondary's engine.
    pub fn secondary(&self) -> &Engine {
        self.secondary.as_ref().expect("the secondary was started")
    }

    /// Waits until the primary reports PRIM and the secondary SECOND, both up to date.
    pub fn wait_in_sync(&self) {
        self.primary().wait_state("PRIM", "uptodate");
        self.secondary().wait_state("SECOND", "uptodate");
        // Check the primary again. The first PRIM may have been from the previous session, if the
        // primary had not yet noticed the loss of the secondary.
        self.primary().wait_state("PRIM", "uptodate");
    }

    /// Returns the path of the mount as seen by the test process.
    pub fn mount_path(&self) -> PathBuf {
        self.a.path_from_test_process(&self.dir_a)
    }

    /// Returns the path of the secondary's tree as seen by the test process. It is read-only while
    /// the secondary runs.
    pub fn replica_path(&self) -> PathBuf {
        self.b.path_from_test_process(&self.dir_b)
    }

    /// Runs `understudy sync`, which flushes everything to both disks, including lazily written
    /// times.
    pub fn flush_both_nodes(&self) {
        let mut sync = understudy_command(&self.a);
        let output = sync
            .args(["sync", "pair", "--timeout", "60s"])
            .output()
            .expect("run nsenter");
        assert!(
            output.status.success(),
            "sync: {}",
            String::from_utf8_lossy(&output.stderr)
        );
    }

    /// Asserts that the replica currently equals the mount.
    pub fn assert_equal(&self) {
        self.assert_equal_ignoring(&Ignore::default());
    }

    /// Like [`Pair::assert_equal`], but omits `ignore` from the comparison.
    pub fn assert_equal_ignoring(&self, ignore: &Ignore) {
        self.flush_both_nodes();
        let found = list_tree_differences(&self.mount_path(), &self.replica_path(), ignore);
        assert!(
            found.is_empty(),
            "mount and replica differ:\n{}",
            found.join("\n")
        );
    }

    /// Compares the trees, stops both engines cleanly, and compares the backing directories.
    pub fn stop_and_compare(self) {
        self.stop_and_compare_ignoring(&Ignore::default());
    }

    /// Like [`Pair::stop_and_compare`], but omits `ignore` from the comparison.
    pub fn stop_and_compare_ignoring(mut self, ignore: &Ignore) {
        self.assert_equal_ignoring(ignore);
        self.primary.take().expect("the primary is running").stop();
        self.secondary
            .take()
            .expect("the secondary is running")
            .stop();
        let found = list_tree_differences(
            &self.a.path_from_test_process(&self.dir_a),
            &self.b.path_from_test_process(&self.dir_b),
            ignore,
        );
        assert!(
            found.is_empty(),
            "the backing directories differ:\n{}",
            found.join("\n")
        );
    }

    /// Kills the secondary and waits until the primary is degraded.
    pub fn kill_secondary_and_wait_degraded(&mut self) {
        let mark = self.primary().event_count();
        self.secondary
            .take()
            .expect("the secondary is running")
            .kill();
        self.wait_degraded_since(mark);
    }

    /// Waits until the primary reports ALONE after position `mark` in its event output.
    pub fn wait_degraded_since(&self, mark: usize) {
        self.primary()
            .wait_for_event_since(mark, "ALONE", DEFAULT_TIMEOUT, |line| {
                line.is_state("ALONE")
            });
    }

    /// Starts or restarts the secondary and waits until both are in sync.
    pub fn restart_secondary(&mut self) {
        self.secondary = Some(self.secondary_engine_command().spawn());
        self.secondary().wait_ready();
        self.wait_in_sync();
    }

    /// Exchanges the two hosts, so that the next start reverses the roles. No engine may be
    /// running.
    pub fn swap_primary_and_secondary_hosts(&mut self) {
        std::mem::swap(&mut self.a, &mut self.b);
        std::mem::swap(&mut self.dir_a, &mut self.dir_b);
        std::mem::swap(&mut self.link.first, &mut self.link.second);
    }
}

/// Creates a key file with `understudy keygen` and checks that only root can read it. `n` only
/// makes the name unique.
pub fn create_key(path: &Path, n: u32) -> PathBuf {
    let path = path.with_extension(format!("{n}.key"));
    let output = std::process::Command::new(crate::lab::understudy_binary())
        .arg("keygen")
        .arg(&path)
        .output();
    let output = output.expect("run understudy keygen");
    assert!(
        output.status.success(),
        "keygen: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    let mode =
        fs::metadata(&path).unwrap_or_else(|_| panic!("keygen did not create {}", path.display()));
    assert_eq!(
        mode.permissions().mode() & 0o7777,
        0o600,
        "a key file must have mode 0600"
    );
    path
}
