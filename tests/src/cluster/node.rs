//! One node of a test cluster: its host, its daemon, and the operations that scenarios perform on
//! them.

use super::control;
use super::{MODULE, setup};
use crate::engine::{DEFAULT_TIMEOUT, FAST_POLL_PERIOD, pause_between_polls, poll_until_some};
use crate::hosts::{Host, interface_name, send_signal};
use crate::lab::{target_dir, understudy_binary};
use rustix::process::Signal;
use serde_json::{Value, json};
use std::fs;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

/// The timeout for a request to a daemon. It is long because the module's thread may be busy
/// closing a replication session.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// A node of a test cluster.
pub struct Node {
    /// The name of the node in `cluster.toml`.
    pub name: &'static str,
    /// The host on which it runs.
    pub host: Host,
    /// The replicated directories. The paths are the same on both hosts.
    pub data: Vec<PathBuf>,
    /// True if the directories are on a small file system that is visible only to this host.
    pub has_small_disk: bool,
    /// The number of boots so far, from which the boot ID is derived.
    pub boots: u32,
    /// If set, the daemon's standard error goes here instead of to the lab's log file.
    pub log: Option<fn() -> Stdio>,
    /// Additional environment variables for the daemon.
    pub daemon_env: Vec<(&'static str, String)>,
    /// The program that runs as the daemon and as the command line.
    pub program: PathBuf,
    daemon: Option<Child>,
}

/// Returns a key file for the console's authority, which all tests share through the target
/// directory. That may be unavailable in a guest.
fn read_cached_authority_key() -> io::Result<Vec<u8>> {
    let dir = target_dir().join("tmp");
    let cache = dir.join("console-authority.key");
    if !cache.exists() {
        fs::create_dir_all(&dir)?;
        let mut generate = Command::new("openssl");
        let pem = testbed::run_checked(generate.args(["genpkey", "-algorithm", "RSA"]), "")?;
        // Other test processes must never see a partial file.
        let partial = cache.with_extension(std::process::id().to_string());
        fs::write(&partial, format!("# created 1\n{pem}"))?;
        fs::rename(partial, &cache)?;
    }
    fs::read(cache)
}

impl Node {
    /// Creates a node on a host that is up and has its network configured.
    pub fn new(name: &'static str, host: Host, data: &[PathBuf], boots: u32) -> Node {
        for dir in ["config", "state", "run"] {
            fs::create_dir_all(host.dir.join(dir)).expect("create the node's directories");
        }
        for dir in data {
            let backing = host
                .dir
                .join(dir.file_name().expect("a directory has a name"));
            fs::create_dir_all(&backing).expect("create the replicated directory");
            // The path is the same on both nodes, but each has its own directory behind it.
            host.run([Path::new("mount"), Path::new("--bind"), &backing, dir]);
        }
        Node {
            name,
            host,
            data: data.to_owned(),
            has_small_disk: false,
            boots,
            log: None,
            daemon_env: Vec::new(),
            program: understudy_binary().to_owned(),
            daemon: None,
        }
    }

    /// Writes the node's configuration and creates its replicated directories.
    pub fn write_config_and_create_dirs(&self, setup: &setup::Setup, paths: &setup::Layout) {
        setup::write_node_config(setup, paths);
        // Without a key, each daemon spends about a second of processor time on generating one.
        if let Ok(key) = read_cached_authority_key() {
            let mut options = fs::File::options();
            let path = paths.config.join("console-authority.key");
            if let Ok(mut file) = options.write(true).create_new(true).mode(0o600).open(path) {
                file.write_all(&key).expect("write the authority's key");
            }
        }
        for number in 0..setup.modules {
            for directory in setup::module_directories(setup, &self.backing_dirs(), number) {
                fs::create_dir_all(directory).expect("create the replicated directory");
            }
        }
    }

    fn dir_path(&self, name: &str) -> PathBuf {
        self.host.dir.join(name)
    }

    /// Returns the path of the file that injects a fault at a named step of a disk update. Its
    /// content is `NAME:COUNT:FAULT`, and it is removed when the fault triggers.
    pub fn disk_fault_trigger_file(&self) -> PathBuf {
        self.dir_path("step-fault")
    }

    /// Returns the file whose existence blocks a secondary's flushes of the named directory. It is
    /// no longer empty once a flush is blocked.
    pub fn path_of_file_that_blocks_flushes(&self, directory: &str) -> PathBuf {
        self.dir_path(&format!("flush-hold-{directory}"))
    }

    /// Starts the daemon and waits until it reports that it is ready.
    pub fn start_daemon(&mut self) {
        let path = self
            .host
            .dir
            .with_file_name(format!("{}-daemon.log", self.name));
        let log = fs::File::options()
            .create(true)
            .append(true)
            .open(&path)
            .expect("open the daemon's log");
        let ready = || {
            fs::read_to_string(&path)
                .unwrap_or_default()
                .lines()
                .filter(|&line| line == "ready")
                .count()
        };
        let before = ready();
        let mut command = self.host.command(&self.program);
        command.env("NO_COLOR", "1").env(
            "UNDERSTUDY_TEST_BOOT_ID",
            format!("{}-{}", self.name, self.boots),
        );
        // All hosts share a file system, so each tracer would receive the events of all tests.
        command.env("UNDERSTUDY_TEST_TRACE", "off");
        command.env("UNDERSTUDY_TEST_HOSTS", "declared");
        command.envs(self.daemon_env.iter().cloned());
        // Engines inherit these variables. They have no effect until a test creates the files.
        command
            .env("UNDERSTUDY_TEST_STEP_FILE", self.disk_fault_trigger_file())
            .env("UNDERSTUDY_TEST_FLUSH_HOLD", self.dir_path("flush-hold"));
        for dir in ["config", "state", "run"] {
            command.arg(format!("--{dir}")).arg(self.dir_path(dir));
        }
        command
            .args(["daemon", "--node", self.name])
            .stdin(Stdio::null());
        let stderr = self.log.map_or_else(
            || log.try_clone().expect("share the log").into(),
            |make_stderr| make_stderr(),
        );
        command.stdout(log).stderr(stderr);
        self.daemon = Some(command.spawn().expect("run nsenter"));
        assert!(
            poll_until_some(DEFAULT_TIMEOUT, || (ready() > before).then_some(())).is_some(),
            "{}: the daemon did not become ready",
            self.name
        );
    }

    /// Sends a request to the daemon with the default timeout.
    pub fn send_daemon_request(&self, verb: &str, args: &Value) -> Result<Value, String> {
        self.send_daemon_request_with_timeout(verb, args, REQUEST_TIMEOUT)
    }

    /// Sends a request to the daemon, and fails if there is no response within `timeout`.
    pub fn send_daemon_request_with_timeout(
        &self,
        verb: &str,
        args: &Value,
        timeout: Duration,
    ) -> Result<Value, String> {
        control::send_control_request(
            &self.host.path_from_test_process(&self.dir_path("run/node")),
            "daemon",
            verb,
            args,
            timeout,
        )
    }

    /// Gives the node its own device nodes for volumes. All hosts share `/dev`.
    pub fn isolate_device_nodes(&self) {
        let script = "mkdir -p /dev/understudy; mount -t tmpfs tmpfs /dev/understudy";
        self.host.run(["sh", "-ec", script]);
    }

    /// Mounts a small tmpfs on the run directory, as on a real server. Call this before the daemon
    /// starts.
    pub fn mount_small_run_dir(&self) {
        let run = self.dir_path("run");
        self.host.run([
            "mount",
            "-t",
            "tmpfs",
            "-o",
            "size=2m",
            "tmpfs",
            &run.display().to_string(),
        ]);
    }

    /// Mounts a small disk, which survives reboots, on the state directory. Call this after each
    /// boot, before the daemon starts.
    pub fn mount_small_state_dir(&self) {
        let image = self.dir_path("state.img");
        if image.exists() {
            self.host.run([
                Path::new("mount"),
                Path::new("-o"),
                Path::new("loop"),
                &image,
                &self.dir_path("state"),
            ]);
        } else {
            self.host.create_small_disk("state", "ext4", 8);
        }
    }

    /// Fills the file system of the run directory completely.
    pub fn fill_run_dir(&self) {
        self.fill_file_system("run");
    }

    /// Fills the file system that holds the node's directory `dir` completely.
    pub fn fill_file_system(&self, dir: &str) {
        fill_file_system(&self.host.path_from_test_process(&self.dir_path(dir)));
    }

    /// Runs an `understudy` command on this node and returns its output. Panics if it fails.
    pub fn run_cli<S: AsRef<str>>(&self, arguments: impl IntoIterator<Item = S>) -> String {
        self.host.run(self.build_command_line(arguments))
    }

    /// Runs an `understudy` command on this node, and returns its exit code and all its output.
    pub fn try_run_cli<S: AsRef<str>>(
        &self,
        arguments: impl IntoIterator<Item = S>,
    ) -> (Option<i32>, String) {
        let output = self.host.try_run(self.build_command_line(arguments));
        let text = [output.stdout, output.stderr]
            .map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
            .concat();
        (output.status.code(), text)
    }

    /// Runs an `understudy` command on this node and returns its exit code. After `timeout`, the
    /// command is killed and the code is not 0.
    pub fn run_cli_with_timeout(&self, arguments: &[&str], timeout: Duration) -> Option<i32> {
        let seconds = timeout.as_secs_f64().to_string();
        let limit = ["timeout", "--foreground", "--signal=KILL", seconds.as_str()];
        let mut line = Vec::from(limit.map(str::to_owned));
        line.extend(self.build_command_line(arguments));
        self.host.try_run(line).status.code()
    }

    /// Starts an `understudy` command on this node. Its output is piped.
    pub fn spawn_cli(&self, arguments: &[&str]) -> Child {
        let line = self.build_command_line(arguments);
        let mut command = self.host.command(&line[0]);
        command.args(&line[1..]).stdin(Stdio::null());
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        command.spawn().expect("run nsenter")
    }

    /// Returns the path of `file` in this node's configuration directory.
    pub fn config_file(&self, file: &str) -> PathBuf {
        self.host.dir.join("config").join(file)
    }

    /// Replaces the text of `file` in this node's configuration directory.
    pub fn edit_config(&self, file: &str, change: impl FnOnce(String) -> String) {
        let path = self.config_file(file);
        let text = fs::read_to_string(&path).expect("read the configuration");
        fs::write(path, change(text)).expect("write the configuration");
    }

    /// Replaces the text of the module's `module.toml` on this node.
    pub fn edit_module(&self, change: impl FnOnce(String) -> String) {
        self.edit_config(&format!("modules/{MODULE}/module.toml"), change);
    }

    /// Runs `invite` with these arguments and waits until it has printed the invitation.
    pub fn create_invitation(&self, arguments: &[&str]) -> Invitation {
        let mut child = self.spawn_cli(&[&["invite", "--json"], arguments].concat());
        let mut output = String::new();
        let mut out = BufReader::new(child.stdout.take().expect("stdout is piped"));
        out.read_line(&mut output)
            .expect("read the output of invite");
        let output: Value = serde_json::from_str(&output).expect("parse the invitation");
        let command = output["command"]
            .as_str()
            .expect("the invitation contains a command")
            .split(' ')
            .skip(1)
            .map(str::to_owned)
            .collect();
        Invitation {
            command,
            child,
            out,
        }
    }

    /// Joins the cluster with `invitation`, under this node's name.
    pub fn join_cluster(&self, invitation: &Invitation) -> String {
        self.run_cli(
            invitation
                .command
                .iter()
                .map(String::as_str)
                .chain(["--name", self.name]),
        )
    }

    pub fn build_command_line<S: AsRef<str>>(
        &self,
        arguments: impl IntoIterator<Item = S>,
    ) -> Vec<String> {
        let paths = ["config", "state", "run"].map(|name| {
            [
                format!("--{name}"),
                self.dir_path(name).display().to_string(),
            ]
        });
        let arguments = arguments.into_iter().map(|word| word.as_ref().to_owned());
        std::iter::once(self.program.display().to_string())
            .chain(arguments)
            .chain(paths.concat())
            .collect()
    }

    /// Sends a request about the module to the daemon. Panics if it fails.
    pub fn send_module_request(&self, verb: &str, mut args: Value) -> Value {
        args["module"] = json!(MODULE);
        self.send_daemon_request(verb, &args)
            .unwrap_or_else(|err| panic!("{}: {verb}: {err}", self.name))
    }

    /// Returns the reason codes of the module's events on this node, oldest first.
    pub fn logged_reason_codes(&self) -> Vec<String> {
        let log = self.send_module_request("read-log", json!({ "count": 1000 }));
        let events = log["events"].as_array().cloned().unwrap_or_default();
        events
            .iter()
            .filter_map(|event| event["reason_code"].as_str().map(str::to_owned))
            .collect()
    }

    /// Sends the command `verb` (such as `stop`) for the test module, restricted to this node as
    /// with `--node`, and returns the response.
    pub fn send_local_module_request(&self, verb: &str) -> Value {
        self.send_module_request(verb, json!({ "node": self.name }))
    }

    /// Returns the module's status from the daemon, or null if the daemon does not respond.
    pub fn module_status(&self) -> Value {
        self.send_daemon_request("status", &json!({ "module": MODULE }))
            .map_or(Value::Null, |status| status["modules"][0].clone())
    }

    /// Returns the module's state on this node.
    pub fn module_state(&self) -> String {
        self.module_status()["state"]
            .as_str()
            .unwrap_or_default()
            .to_owned()
    }

    /// Waits until the module's status satisfies `predicate`, and returns that status.
    pub fn wait_for_status(
        &self,
        description: &str,
        timeout: Duration,
        predicate: impl Fn(&Value) -> bool,
    ) -> Value {
        let started_at = Instant::now();
        loop {
            let status = self.module_status();
            if predicate(&status) {
                return status;
            }
            assert!(
                started_at.elapsed() < timeout,
                "{}: timed out after {timeout:?} waiting for {description}: {status:#}",
                self.name
            );
            let is_early = started_at.elapsed() < FAST_POLL_PERIOD;
            pause_between_polls(Duration::from_millis(if is_early { 20 } else { 50 }));
        }
    }

    /// Waits until the module is in `state`.
    pub fn wait_state(&self, state: &str, timeout: Duration) -> Value {
        self.wait_for_status(state, timeout, |status| status["state"] == state)
    }

    /// Waits until the module is in `phase`.
    pub fn wait_phase(&self, phase: &str, timeout: Duration) -> Value {
        self.wait_for_status(phase, timeout, |status| status["phase"] == phase)
    }

    /// Returns the status that the engine reports to the daemon.
    pub fn query_engine_view(&self) -> Result<Value, String> {
        self.query_engine("watch")
    }

    /// Sends a request without arguments to the engine.
    pub fn query_engine(&self, verb: &str) -> Result<Value, String> {
        control::send_control_request(
            &self.host.path_from_test_process(&self.dir_path("run")),
            MODULE,
            verb,
            &json!({}),
            REQUEST_TIMEOUT,
        )
    }

    /// Returns the settings that the running engine reports.
    pub fn query_engine_settings(&self) -> Result<Value, String> {
        let sockets = self
            .host
            .path_from_test_process(&self.dir_path("run/settings"));
        control::send_control_request(&sockets, MODULE, "report", &json!({}), REQUEST_TIMEOUT)
    }

    /// Waits until the engine has recorded the holder of the failover lease: `here`, `quorum` or
    /// `peer`. The daemon's status does not always show it.
    pub fn wait_lease_holder(&self, holder: &str, timeout: Duration) {
        let view = || self.query_engine_view();
        let recorded = || {
            view()
                .is_ok_and(|view| view["identity"]["lease_holder"] == holder)
                .then_some(())
        };
        assert!(
            poll_until_some(timeout, recorded).is_some(),
            "{}: the lease holder is not `{holder}`: {:?}",
            self.name,
            view()
        );
    }

    fn find_process(&self, pattern: &str) -> Option<i32> {
        self.host.find_process(|line| line.contains(pattern))
    }

    /// Returns the PID of the module's engine.
    pub fn engine_pid(&self) -> Option<i32> {
        self.find_process(" engine ")
    }

    /// Returns the PID of the application.
    pub fn application_pid(&self) -> Option<i32> {
        self.find_process(" till ")
    }

    /// Returns the PID of the daemon.
    pub fn daemon_pid(&self) -> Option<i32> {
        // The application's command line may contain the same word, as in `nginx -g 'daemon off;'`.
        let is_daemon = |line: &str| line.contains(" --state ") && line.contains(" daemon ");
        self.host.find_process(is_daemon)
    }

    /// Sends SIGKILL to the named process. Panics if it is not running.
    pub fn kill_named_process(&self, process: &str) {
        let pid = match process {
            "engine" => self.engine_pid(),
            "application" => self.application_pid(),
            "daemon" => self.daemon_pid(),
            _ => None,
        };
        send_signal(
            pid.unwrap_or_else(|| panic!("{}: no {process} is running", self.name)),
            Signal::KILL,
        );
    }

    /// Sends SIGKILL to the daemon and waits for it to exit.
    pub fn kill_daemon(&mut self) {
        self.kill_named_process("daemon");
        self.wait_for_daemon_exit();
    }

    /// Sends SIGTERM to the daemon and waits for it to exit.
    pub fn stop_daemon(&mut self) {
        send_signal(
            self.daemon_pid().expect("the daemon is running"),
            Signal::TERM,
        );
        self.wait_for_daemon_exit();
    }

    /// Sends SIGHUP to the daemon and waits until it has re-executed itself.
    pub fn reexecute_daemon(&self) {
        let log = self
            .host
            .dir
            .with_file_name(format!("{}-daemon.log", self.name));
        let count_starts = || {
            let text = fs::read_to_string(&log).expect("read the daemon's log");
            text.lines().filter(|&line| line == "ready").count()
        };
        let before = count_starts();
        send_signal(
            self.daemon_pid().expect("the daemon is running"),
            Signal::HUP,
        );
        poll_until_some(DEFAULT_TIMEOUT, || (count_starts() > before).then_some(()))
            .expect("the daemon restarts");
    }

    /// Waits until the daemon has exited.
    pub fn wait_for_daemon_exit(&mut self) {
        let mut child = self.daemon.take().expect("the daemon was started");
        assert!(
            poll_until_some(DEFAULT_TIMEOUT, || child
                .try_wait()
                .expect("wait for a child"))
            .is_some(),
            "{}: the daemon did not exit",
            self.name
        );
    }

    /// Sends SIGSTOP to the daemon only. [`Node::thaw`] resumes it.
    pub fn freeze_daemon(&self) {
        let daemon = self.daemon_pid().expect("the daemon is running");
        self.host.inner.pause_process(daemon);
    }

    /// Sends SIGSTOP to every process on the host except its init process.
    pub fn freeze(&self) {
        self.host.inner.pause();
    }

    /// Sends SIGCONT to every process on the host.
    pub fn thaw(&self) {
        self.host.inner.resume();
    }

    /// Stops the host instantly. Only its disk survives.
    pub fn power_off(&mut self) {
        self.host.power_off();
        if let Some(mut child) = self.daemon.take() {
            let _ = child.wait();
        }
        let run = self.dir_path("run");
        let _ = fs::remove_dir_all(&run);
    }

    /// Returns the backing path of the first replicated directory, bypassing any mount.
    pub fn backing_dir(&self) -> PathBuf {
        self.backing_dirs().swap_remove(0)
    }

    /// Returns the backing paths of all replicated directories.
    pub fn backing_dirs(&self) -> Vec<PathBuf> {
        let backing = |dir: &PathBuf| {
            self.host
                .dir
                .join(dir.file_name().expect("a directory has a name"))
        };
        self.data
            .iter()
            .map(backing)
            .map(|backing| {
                if self.has_small_disk {
                    self.host.path_from_test_process(&backing)
                } else {
                    backing
                }
            })
            .collect()
    }

    /// Returns the first replicated directory as the host's processes see it, through any mount.
    pub fn mounted_dir(&self) -> PathBuf {
        self.host.path_from_test_process(&self.data[0])
    }

    /// Returns all replicated directories as the host's processes see them.
    pub fn mounted_dirs(&self) -> Vec<PathBuf> {
        self.data
            .iter()
            .map(|dir| self.host.path_from_test_process(dir))
            .collect()
    }

    /// Returns the name of the interface with this number.
    pub fn interface_name(&self, number: u8) -> String {
        interface_name(number)
    }
}

/// A running `invite` command that is waiting for a machine to join.
pub struct Invitation {
    /// The arguments of the command that the joining machine must run.
    pub command: Vec<String>,
    child: Child,
    out: BufReader<ChildStdout>,
}

impl Invitation {
    /// Waits for `invite` to exit successfully after the join, and returns the rest of its output.
    pub fn wait_for_exit(self) -> String {
        let (code, output) = self.wait_for_exit_code();
        assert_eq!(code, Some(0), "{output}");
        output
    }

    /// Waits for `invite` to exit, and returns its exit code and the rest of its output.
    pub fn wait_for_exit_code(mut self) -> (Option<i32>, String) {
        let mut output = String::new();
        self.out
            .read_to_string(&mut output)
            .expect("read the output of invite");
        (self.child.wait().expect("wait for a child").code(), output)
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.host.power_off();
        if let Some(mut child) = self.daemon.take() {
            let _ = child.wait();
        }
    }
}

/// Fills the file system that contains `dir` completely.
pub fn fill_file_system(dir: &Path) {
    let name = dir.join("filler");
    let mut filler = fs::File::options()
        .create(true)
        .append(true)
        .open(name)
        .expect("create");
    let mut block = vec![7; 1 << 20];
    while !block.is_empty() {
        if std::io::Write::write_all(&mut filler, &block).is_err() {
            block.truncate(block.len() / 2);
        }
    }
}
