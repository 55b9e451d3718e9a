//! One node: its host, its daemon, and what is done to them.

use super::control;
use super::{MODULE, SECOND, setup};
use crate::engine::{PATIENCE, wait_for};
use crate::hosts::{Host, kill, nic};
use crate::lab::understudy;
use rustix::process::Signal;
use serde_json::{Value, json};
use std::fs;
use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Stdio};
use std::time::{Duration, Instant};

/// For an order to a daemon: the module's thread may be ending a session.
const ORDER: Duration = Duration::from_secs(30);

/// A node.
pub struct Node {
    /// Its name, as in `cluster.toml`.
    pub name: &'static str,
    /// Its machine.
    pub host: Host,
    /// The replicated directories, the same paths on both hosts.
    pub data: Vec<PathBuf>,
    /// The directories are on a file system of the host's own, which only the host sees.
    pub small: bool,
    /// Boots so far: another one is another boot id.
    pub boots: u32,
    /// It speaks the protocol of the last version and no newer one.
    pub older: bool,
    /// Where the daemon's log goes instead of into a file of the lab.
    pub log: Option<fn() -> Stdio>,
    daemon: Option<Child>,
}

impl Node {
    /// A node on a host that is up and has its network.
    pub fn new(name: &'static str, host: Host, data: &[PathBuf], boots: u32) -> Node {
        for place in ["config", "state", "run"] {
            fs::create_dir_all(host.dir.join(place)).expect("create the node's places");
        }
        for place in data {
            let own = host
                .dir
                .join(place.file_name().expect("a directory has a name"));
            fs::create_dir_all(&own).expect("create what is replicated");
            // The same path on both nodes, another directory.
            host.run([Path::new("mount"), Path::new("--bind"), &own, place]);
        }
        Node {
            name,
            host,
            data: data.to_owned(),
            small: false,
            boots,
            older: false,
            log: None,
            daemon: None,
        }
    }

    /// Writes its configuration.
    pub fn configure(&self, setup: &setup::Setup, places: &setup::Places) {
        setup::write(setup, places);
        for number in 0..setup.modules {
            for directory in setup::directories(setup, &self.all_bare(), number) {
                fs::create_dir_all(directory).expect("create what is replicated");
            }
        }
    }

    fn place(&self, name: &str) -> PathBuf {
        self.host.dir.join(name)
    }

    /// Starts the daemon and waits until it says that it is ready.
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
        let mut command = self.host.command(understudy());
        command.env("NO_COLOR", "1").env(
            "UNDERSTUDY_TEST_BOOT_ID",
            format!("{}-{}", self.name, self.boots),
        );
        if self.older {
            command.env("UNDERSTUDY_TEST_PROTOCOL_VERSION", "1");
        }
        for place in ["config", "state", "run"] {
            command.arg(format!("--{place}")).arg(self.place(place));
        }
        command
            .args(["daemon", "--node", self.name])
            .stdin(Stdio::null());
        let errors = self.log.map_or_else(
            || log.try_clone().expect("share the log").into(),
            |unread| unread(),
        );
        command.stdout(log).stderr(errors);
        self.daemon = Some(command.spawn().expect("run nsenter"));
        assert!(
            wait_for(PATIENCE, || (ready() > before).then_some(())).is_some(),
            "{}: the daemon does not start",
            self.name
        );
    }

    /// Asks the daemon.
    pub fn ask(&self, verb: &str, args: &Value) -> Result<Value, String> {
        self.ask_within(verb, args, ORDER)
    }

    /// Sends a request to the daemon, and fails if there is no response within `timeout`.
    pub fn ask_within(&self, verb: &str, args: &Value, timeout: Duration) -> Result<Value, String> {
        control::call(
            &self.host.view(&self.place("run/node")),
            "daemon",
            verb,
            args,
            timeout,
        )
    }

    /// The run directory is a small file system in memory from now on, as on a real server. Before the daemon starts.
    pub fn small_run(&self) {
        let run = self.place("run");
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

    /// The state directory is a small disk, which lives through reboots. Before the daemon starts, after each boot.
    pub fn small_state(&self) {
        let image = self.place("state.img");
        if image.exists() {
            self.host.run([
                Path::new("mount"),
                Path::new("-o"),
                Path::new("loop"),
                &image,
                &self.place("state"),
            ]);
        } else {
            self.host.small_disk("state", "ext4", 8);
        }
    }

    /// Fills the run directory to the last byte.
    pub fn fill_run(&self) {
        self.fill("run");
    }

    /// The same of any of its places.
    pub fn fill(&self, place: &str) {
        fill(&self.host.view(&self.place(place)));
    }

    /// A command of the node's operator, which must succeed; what it prints.
    pub fn operate<S: AsRef<str>>(&self, words: impl IntoIterator<Item = S>) -> String {
        self.host.run(self.command_line(words))
    }

    /// The same, whatever comes of it: its code, and all that it printed.
    pub fn try_operate<S: AsRef<str>>(
        &self,
        words: impl IntoIterator<Item = S>,
    ) -> (Option<i32>, String) {
        let output = self.host.try_run(self.command_line(words));
        let text = [output.stdout, output.stderr]
            .map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
            .concat();
        (output.status.code(), text)
    }

    /// Says `invite` with these words, and waits for the code; what the other machine has to say.
    pub fn invite(&self, words: &[&str]) -> Invitation {
        let words = ["invite", "--json"].iter().chain(words);
        let line = self.command_line(words);
        let mut child = self
            .host
            .command(&line[0])
            .args(&line[1..])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .expect("run nsenter");
        let mut said = String::new();
        let mut out = BufReader::new(child.stdout.take().expect("stdout is piped"));
        out.read_line(&mut said).expect("read what it says");
        let said: Value = serde_json::from_str(&said).expect("an invitation");
        let command = said["command"]
            .as_str()
            .expect("a command")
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

    /// Follows an invitation, under its own name.
    pub fn join(&self, invitation: &Invitation) -> String {
        self.operate(
            invitation
                .command
                .iter()
                .map(String::as_str)
                .chain(["--name", self.name]),
        )
    }

    fn command_line<S: AsRef<str>>(&self, words: impl IntoIterator<Item = S>) -> Vec<String> {
        let places = ["config", "state", "run"]
            .map(|name| [format!("--{name}"), self.place(name).display().to_string()]);
        let words = words.into_iter().map(|word| word.as_ref().to_owned());
        std::iter::once(understudy().display().to_string())
            .chain(words)
            .chain(places.concat())
            .collect()
    }

    /// An order about the module, which must be carried out.
    pub fn order(&self, verb: &str, mut args: Value) -> Value {
        args["module"] = json!(MODULE);
        self.ask(verb, &args)
            .unwrap_or_else(|why| panic!("{}: {verb}: {why}", self.name))
    }

    /// The codes of the module's events here, oldest first.
    pub fn codes(&self) -> Vec<String> {
        let log = self.order("log", json!({ "count": 1000 }));
        let events = log["events"].as_array().cloned().unwrap_or_default();
        events
            .iter()
            .filter_map(|event| event["reason_code"].as_str().map(str::to_owned))
            .collect()
    }

    /// The same on this node only.
    pub fn order_here(&self, verb: &str) -> Value {
        self.order(verb, json!({ "node": self.name }))
    }

    /// What the daemon shows of the module; null while it does not answer.
    pub fn shown(&self) -> Value {
        self.ask("status", &json!({ "module": MODULE }))
            .map_or(Value::Null, |status| status["modules"][0].clone())
    }

    /// The module's state here.
    pub fn state(&self) -> String {
        self.shown()["state"]
            .as_str()
            .unwrap_or_default()
            .to_owned()
    }

    /// Waits until `fits` says so of what is shown.
    pub fn wait(&self, what: &str, limit: Duration, fits: impl Fn(&Value) -> bool) -> Value {
        let end = Instant::now() + limit;
        loop {
            let shown = self.shown();
            if fits(&shown) {
                return shown;
            }
            assert!(
                Instant::now() < end,
                "{}: not {what} within {limit:?}: {shown:#}",
                self.name
            );
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Waits for a state.
    pub fn wait_state(&self, state: &str, limit: Duration) -> Value {
        self.wait(state, limit, |shown| shown["state"] == state)
    }

    /// Waits until the module's phase is this one.
    pub fn wait_phase(&self, phase: &str, limit: Duration) -> Value {
        self.wait(phase, limit, |shown| shown["phase"] == phase)
    }

    /// Waits until its engine has recorded who may go on: `here`, `quorum` or `peer`. The daemon's status does not always tell.
    pub fn wait_right(&self, right: &str, limit: Duration) {
        let view = || {
            control::call(
                &self.host.view(&self.place("run")),
                MODULE,
                "watch",
                &json!({}),
                ORDER,
            )
        };
        let recorded = || {
            view()
                .is_ok_and(|view| view["identity"]["right"] == right)
                .then_some(())
        };
        assert!(
            wait_for(limit, recorded).is_some(),
            "{}: the right is not `{right}`: {:?}",
            self.name,
            view()
        );
    }

    fn find(&self, what: &str) -> Option<i32> {
        let all = self.host.processes();
        all.into_iter()
            .find(|(_, line)| line.contains(what))
            .map(|(pid, _)| pid)
    }

    /// The engine of the module's second directory.
    pub fn second_engine(&self) -> Option<i32> {
        self.find(&format!("{MODULE}:{SECOND}.engine.json"))
    }

    /// The module's engine; of several directories, that of any.
    pub fn engine(&self) -> Option<i32> {
        self.find(" engine ")
    }

    /// The application.
    pub fn application(&self) -> Option<i32> {
        self.find(" till ")
    }

    /// The daemon.
    pub fn daemon(&self) -> Option<i32> {
        self.find(" daemon ")
    }

    /// SIGKILL to one of them, which must be there.
    pub fn kill(&self, which: &str) {
        let pid = match which {
            "engine" => self.engine(),
            "second engine" => self.second_engine(),
            "application" => self.application(),
            "daemon" => self.daemon(),
            _ => None,
        };
        kill(
            pid.unwrap_or_else(|| panic!("{}: no {which}", self.name)),
            Signal::KILL,
        );
    }

    /// SIGKILL to the daemon; waits for its end.
    pub fn kill_daemon(&mut self) {
        self.kill("daemon");
        self.wait_daemon();
    }

    /// SIGTERM to the daemon; waits for its end.
    pub fn end_daemon(&mut self) {
        kill(self.daemon().expect("the daemon runs"), Signal::TERM);
        self.wait_daemon();
    }

    fn wait_daemon(&mut self) {
        let mut child = self.daemon.take().expect("the daemon was started");
        assert!(
            wait_for(PATIENCE, || child.try_wait().expect("wait for a child")).is_some(),
            "{}: the daemon does not end",
            self.name
        );
    }

    /// SIGSTOP to everything on the host but its first process.
    pub fn freeze(&self) {
        self.host.inner.pause();
    }

    /// SIGCONT to everything.
    pub fn thaw(&self) {
        self.host.inner.resume();
    }

    /// The host ends at once; what survives is its disk.
    pub fn power_off(&mut self) {
        self.host.power_off();
        if let Some(mut child) = self.daemon.take() {
            let _ = child.wait();
        }
        let run = self.place("run");
        let _ = fs::remove_dir_all(&run);
    }

    /// The replicated directory (of several, the first) as it is on the disk, beneath any mount.
    pub fn bare(&self) -> PathBuf {
        self.all_bare().swap_remove(0)
    }

    /// The same of all.
    pub fn all_bare(&self) -> Vec<PathBuf> {
        let own = |place: &PathBuf| {
            self.host
                .dir
                .join(place.file_name().expect("a directory has a name"))
        };
        self.data
            .iter()
            .map(own)
            .map(|own| {
                if self.small {
                    self.host.view(&own)
                } else {
                    own
                }
            })
            .collect()
    }

    /// The replicated directory (of several, the first) as the host sees it.
    pub fn seen(&self) -> PathBuf {
        self.host.view(&self.data[0])
    }

    /// The same of all.
    pub fn all_seen(&self) -> Vec<PathBuf> {
        self.data
            .iter()
            .map(|place| self.host.view(place))
            .collect()
    }

    /// Name of its interface of that number.
    pub fn interface(&self, number: u8) -> String {
        nic(number)
    }
}

/// An invitation that waits for its guest.
pub struct Invitation {
    /// The guest's words.
    pub command: Vec<String>,
    child: Child,
    out: BufReader<ChildStdout>,
}

impl Invitation {
    /// It was followed: the end of what it says.
    pub fn end(mut self) -> String {
        let mut said = String::new();
        self.out
            .read_to_string(&mut said)
            .expect("read what it says");
        assert!(
            self.child.wait().expect("wait for a child").success(),
            "{said}"
        );
        said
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

/// Fills the file system of `place` to the last byte.
pub fn fill(place: &Path) {
    let name = place.join("filler");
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
