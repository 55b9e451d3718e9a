//! A node of the demo's cluster: a host, its disk, its daemon, and what the daemon says.

use super::hosts::{self, inside};
use super::{Interrupt, failed};
use crate::engine;
use cluster::api::status::{ClusterStatus, ModuleStatus};
use cluster::api::{Events, Forwarded, Log, Order, Pong, Request, ToEngine};
use cluster::daemon::{SOCKET, socket_directory};
use cluster::failover::Readiness;
use cluster::module::events::Entry;
use fsrepl::node::control;
use fsrepl::report::{Failure, FailureKind};
use serde::de::DeserializeOwned;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Child;
use std::time::{Duration, Instant};
use testbed::host::Host;

/// The module of the demo.
pub const MODULE: &str = "app";
const NAMES: [&str; 2] = ["node1", "node2"];
/// For one answer of a daemon.
const ANSWER: Duration = Duration::from_secs(10);
/// Between two looks.
const LOOK: Duration = Duration::from_millis(20);

/// Paths that are the same on both nodes.
#[derive(Clone)]
pub struct Places {
    pub exe: PathBuf,
    /// `cluster.toml` and modules.
    pub config: PathBuf,
    /// Where each host's own disk is.
    pub disk: PathBuf,
    /// The replicated directory, on it.
    pub data: PathBuf,
    pub files: u32,
    pub keep: bool,
}

pub struct Node {
    pub host: Host,
    pub number: usize,
    /// It has a file system of its own.
    pub own_disk: bool,
    base: PathBuf,
    places: Places,
    daemon: Option<Child>,
}

impl Node {
    /// A host with a disk that is plugged in; no daemon runs yet.
    pub fn make(
        base: PathBuf,
        number: usize,
        places: &Places,
        outside: &Host,
    ) -> Result<Node, Failure> {
        fs::create_dir_all(base.join("run"))
            .map_err(failed("cannot make the demo's directories"))?;
        let host = hosts::start(NAMES[number], &places.exe, places.keep)?;
        let own_disk = hosts::attach_or(
            &host,
            &base.join("image"),
            &base.join("disk"),
            &places.disk,
            places.files,
        );
        let node = Node {
            host,
            number,
            own_disk,
            base,
            places: places.clone(),
            daemon: None,
        };
        hosts::plug(outside, &node.host, number)?;
        let made = inside(&node.host, "mkdir")
            .arg("-p")
            .args([&places.data, &places.disk.join("state")])
            .status();
        made.map_err(failed("cannot make the demo's directories"))?;
        Ok(node)
    }

    pub fn name(&self) -> &'static str {
        NAMES[self.number]
    }

    pub fn run(&self) -> PathBuf {
        self.base.join("run")
    }

    /// Its host is dead: comes back with the disk as it was, and an empty `/run`.
    pub fn boot(&mut self, outside: &Host) -> Result<(), Failure> {
        self.host = hosts::start(self.name(), &self.places.exe, self.places.keep)?;
        if !hosts::again(
            &self.host,
            &self.base.join("image"),
            &self.base.join("disk"),
            &self.places.disk,
        ) {
            let cure = "look at `losetup -a`, and try again";
            return Err(Failure::new(
                FailureKind::Failed,
                "the old host does not come back",
                "its disk cannot be mounted",
                cure,
            ));
        }
        fs::remove_dir_all(self.run())
            .and_then(|()| fs::create_dir_all(self.run()))
            .map_err(failed("cannot empty a run directory"))?;
        hosts::unplug(outside, self.number);
        hosts::plug(outside, &self.host, self.number)?;
        self.start_daemon()
    }

    /// Starts the daemon and waits until it answers.
    pub fn start_daemon(&mut self) -> Result<(), Failure> {
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.log())
            .map_err(failed("cannot write a log"))?;
        let mut command = inside(&self.host, &self.places.exe);
        command
            .arg("--config")
            .arg(&self.places.config)
            .arg("--state")
            .arg(self.places.disk.join("state"));
        command
            .arg("--run")
            .arg(self.run())
            .args(["daemon", "--node", self.name()]);
        let child = command
            .stdout(log.try_clone().map_err(failed("cannot write a log"))?)
            .stderr(log)
            .spawn();
        self.daemon = Some(child.map_err(failed("cannot start a daemon"))?);
        let until = Instant::now() + ANSWER;
        while let Err(why) = self.call::<Pong>(&Request::Ping {}) {
            let ended = self
                .daemon
                .as_mut()
                .is_some_and(|child| child.try_wait().is_ok_and(|ended| ended.is_some()));
            if ended || Instant::now() > until {
                let cure = format!("see {}", self.log().display());
                let why = if ended {
                    last_words(&self.log())
                } else {
                    why.to_string()
                };
                return Err(Failure::new(
                    FailureKind::Failed,
                    format!("the daemon of {} does not start", self.name()),
                    why,
                    cure,
                ));
            }
            std::thread::sleep(LOOK);
        }
        Ok(())
    }

    fn log(&self) -> PathBuf {
        self.base.join("daemon.log")
    }

    /// All its processes are killed at once.
    pub fn kill(&mut self) {
        self.host.power_off();
        if let Some(mut daemon) = self.daemon.take() {
            let _ = daemon.wait();
        }
    }

    /// Asks its daemon.
    pub fn call<A: DeserializeOwned>(&self, request: &Request) -> Result<A, Failure> {
        control::call(&socket_directory(&self.run()), SOCKET, request, ANSWER)
    }

    /// Asks the module's engine, where it leads.
    pub fn engine<A: DeserializeOwned>(&self, request: engine::api::Request) -> Result<A, Failure> {
        let to = ToEngine {
            module: MODULE.to_owned(),
            node: None,
            directory: None,
            request,
        };
        self.call(&Request::Engine(to))
            .map(|answer: Forwarded<A>| answer.answer)
    }

    /// The module as its daemon sees it.
    pub fn status(&self) -> ModuleStatus {
        let status = self.call::<ClusterStatus>(&Request::Status {
            module: Some(MODULE.to_owned()),
        });
        status
            .ok()
            .and_then(|mut status| status.modules.pop())
            .unwrap_or_default()
    }

    /// Waits until the module is as `wanted` says; `meanwhile` sees each look.
    pub fn reach(
        &self,
        what: &str,
        patience: Duration,
        interrupt: &Interrupt,
        wanted: impl Fn(&ModuleStatus) -> bool,
        mut meanwhile: impl FnMut(&ModuleStatus),
    ) -> Result<ModuleStatus, Failure> {
        let until = Instant::now() + patience;
        loop {
            interrupt.check()?;
            let status = self.status();
            if wanted(&status) {
                return Ok(status);
            }
            if Instant::now() > until {
                let why = format!(
                    "{MODULE} is {} there: {}",
                    status.here.state, status.here.reason
                );
                let cure = "run it again with --keep, and look at the logs that it names";
                return Err(Failure::new(
                    FailureKind::TimedOut,
                    format!("{} did not become {what}", self.name()),
                    why,
                    cure,
                ));
            }
            meanwhile(&status);
            std::thread::sleep(LOOK);
        }
    }

    /// What the module's log holds, oldest first.
    pub fn events(&self) -> Vec<Entry> {
        let log = Log {
            module: MODULE.to_owned(),
            count: Some(100),
            ..Log::default()
        };
        self.call::<Events>(&Request::Log(log))
            .unwrap_or_default()
            .events
    }

    /// Looks of the engine at files in its last resync, and bytes sent, as its log says.
    pub fn resynced(&self) -> Option<(u64, u64)> {
        resynced(&fs::read_to_string(self.run().join(format!("{MODULE}.engine.log"))).ok()?)
    }
}

fn resynced(log: &str) -> Option<(u64, u64)> {
    let line = log.lines().rfind(|line| line.contains("resync done"))?;
    let figure = |name: &str| {
        line.split_once(&format!("{name}="))?
            .1
            .split(|c: char| !c.is_ascii_digit())
            .next()?
            .parse()
            .ok()
    };
    Some((figure("objects")?, figure("bytes_sent")?))
}

/// The last line of a log: why a process ended.
pub fn last_words(log: &Path) -> String {
    let log = fs::read_to_string(log).unwrap_or_default();
    let last = log
        .lines()
        .map(str::trim)
        .rfind(|line| !line.is_empty())
        .unwrap_or("it said nothing");
    last.strip_prefix("understudy: ").unwrap_or(last).into()
}

/// An order to the module.
pub fn order() -> Order {
    Order {
        module: MODULE.to_owned(),
        ..Order::default()
    }
}

/// Serves, with a secondary that has everything and may take over: what an operator looks for before anything is risked.
pub fn in_sync(status: &ModuleStatus) -> bool {
    status.here.state == "PRIM"
        && status.here.readiness == Readiness::Ready
        && status.can_fail_over.now
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn figures_of_the_last_resync() {
        let line = |objects: u32| {
            format!("2026 INFO fsrepl: resync done objects={objects} bytes_sent=4096 seconds=0.1\n")
        };
        assert_eq!(
            resynced(&(line(1) + &line(22) + "more\n")),
            Some((22, 4096))
        );
        assert_eq!(resynced("nothing"), None);
    }
}
