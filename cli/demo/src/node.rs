//! A node of the demo cluster: its host, disk and daemon, and the requests to that daemon.

use super::hosts::{self, command_in_host};
use super::{Interrupt, io_error_mapper};
use cluster::daemon::{SOCKET, socket_directory};
use cluster_api::events::Entry;
use cluster_api::status::{ClusterStatus, ModuleStatus};
use cluster_api::{
    EngineRequest, EngineResponse, LogRequest, LogResponse, ModuleCommand, Pong, Request,
};
use cluster_core::failover::{Readiness, State};
use fsrepl::engine::control;
use fsrepl::engine::control::api;
use fsrepl_types::report::{Failure, FailureKind};
use serde::de::DeserializeOwned;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Child;
use std::time::{Duration, Instant};
use testbed::host::Host;

/// The name of the demo's module.
pub const MODULE: &str = "app";
const NAMES: [&str; 2] = ["node1", "node2"];
/// The next step after a failure without a known cause.
pub const CHECK_LOGS_HINT: &str = "run the demo again with --keep and check the logs that it lists";
/// The timeout for one request to a daemon.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The interval between status polls.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The paths and settings that are the same on both nodes.
#[derive(Clone)]
pub struct DemoPaths {
    pub exe: PathBuf,
    /// The directory that contains `cluster.toml` and the modules.
    pub config: PathBuf,
    /// The mount point of each host's disk.
    pub disk: PathBuf,
    /// The replicated directory, which is on that disk.
    pub data: PathBuf,
    pub files: u32,
    pub keep: bool,
}

pub struct Node {
    pub host: Host,
    pub number: usize,
    /// True if the node has its own file system, and false if it uses a bind mount.
    pub has_own_disk: bool,
    base: PathBuf,
    paths: DemoPaths,
    daemon: Option<Child>,
}

impl Node {
    /// Creates a host with a disk and connects it to the networks. The daemon is not started.
    pub fn create(
        base: PathBuf,
        number: usize,
        paths: &DemoPaths,
        outside: &Host,
    ) -> Result<Node, Failure> {
        fs::create_dir_all(base.join("run"))
            .map_err(io_error_mapper("cannot create the demo's directories"))?;
        let host = hosts::start_host(NAMES[number], &paths.exe, paths.keep)?;
        let has_own_disk = hosts::mount_new_disk_or_bind_dir(
            &host,
            &base.join("image"),
            &base.join("disk"),
            &paths.disk,
            paths.files,
        );
        let node = Node {
            host,
            number,
            has_own_disk,
            base,
            paths: paths.clone(),
            daemon: None,
        };
        hosts::connect_node_to_networks(outside, &node.host, number)?;
        let created = command_in_host(&node.host, "mkdir")
            .arg("-p")
            .args([&paths.data, &paths.disk.join("state")])
            .status();
        created.map_err(io_error_mapper("cannot create the demo's directories"))?;
        Ok(node)
    }

    pub fn name(&self) -> &'static str {
        NAMES[self.number]
    }

    pub fn run_dir(&self) -> PathBuf {
        self.base.join("run")
    }

    /// Boots a dead node again, with its previous disk and an empty `/run`.
    pub fn boot(&mut self, outside: &Host) -> Result<(), Failure> {
        self.host = hosts::start_host(self.name(), &self.paths.exe, self.paths.keep)?;
        if !hosts::reattach_disk(
            &self.host,
            &self.base.join("image"),
            &self.base.join("disk"),
            &self.paths.disk,
        ) {
            let hint = "check `losetup -a` and try again";
            return Err(Failure::new(
                FailureKind::Failed,
                "cannot reboot the failed host",
                "its disk cannot be mounted",
                hint,
            ));
        }
        fs::remove_dir_all(self.run_dir())
            .and_then(|()| fs::create_dir_all(self.run_dir()))
            .map_err(io_error_mapper(
                "cannot empty the run directory of a demo node",
            ))?;
        hosts::delete_network_links(outside, self.number);
        hosts::connect_node_to_networks(outside, &self.host, self.number)?;
        self.start_daemon()
    }

    /// Starts the daemon and waits until it responds.
    pub fn start_daemon(&mut self) -> Result<(), Failure> {
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.log_path())
            .map_err(io_error_mapper("cannot open the daemon's log file"))?;
        let mut command = command_in_host(&self.host, &self.paths.exe);
        command
            .arg("--config")
            .arg(&self.paths.config)
            .arg("--state")
            .arg(self.paths.disk.join("state"));
        command
            .arg("--run")
            .arg(self.run_dir())
            .args(["daemon", "--node", self.name()]);
        let child = command
            .stdout(
                log.try_clone()
                    .map_err(io_error_mapper("cannot open the daemon's log file"))?,
            )
            .stderr(log)
            .spawn();
        self.daemon = Some(child.map_err(io_error_mapper("cannot start a daemon"))?);
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        while let Err(cause) = self.call_daemon::<Pong>(&Request::Ping {}) {
            let exited = self
                .daemon
                .as_mut()
                .is_some_and(|child| child.try_wait().is_ok_and(|exited| exited.is_some()));
            if exited || Instant::now() > deadline {
                let cause = if exited {
                    read_last_log_line(&self.log_path())
                } else {
                    cause.to_string()
                };
                return Err(Failure::new(
                    FailureKind::Failed,
                    format!("the daemon of {} failed to start", self.name()),
                    cause,
                    CHECK_LOGS_HINT,
                ));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    fn log_path(&self) -> PathBuf {
        self.base.join("daemon.log")
    }

    /// Kills all processes of the node at once.
    pub fn kill(&mut self) {
        self.host.power_off();
        if let Some(mut daemon) = self.daemon.take() {
            let _ = daemon.wait();
        }
    }

    /// Sends a request to the node's daemon.
    pub fn call_daemon<A: DeserializeOwned>(&self, request: &Request) -> Result<A, Failure> {
        control::call_engine(
            &socket_directory(&self.run_dir()),
            SOCKET,
            request,
            REQUEST_TIMEOUT,
        )
    }

    /// Sends a request to the module's primary engine, through this node's daemon.
    pub fn call_engine<A: DeserializeOwned>(&self, request: api::Request) -> Result<A, Failure> {
        let to = EngineRequest {
            module: MODULE.to_owned(),
            node: None,
            directory: None,
            request,
        };
        self.call_daemon(&Request::Engine(to))
            .map(|response: EngineResponse<A>| response.answer)
    }

    /// Returns the module's status as reported by this node, or the default on an error.
    pub fn query_module_status(&self) -> ModuleStatus {
        let status = self.call_daemon::<ClusterStatus>(&Request::Status {
            module: Some(MODULE.to_owned()),
        });
        status
            .ok()
            .and_then(|mut status| status.modules.pop())
            .unwrap_or_default()
    }

    /// Polls the module's status until `condition` holds. `on_poll` receives each status that does
    /// not satisfy it, and its error ends the wait. `description` names the condition in the
    /// timeout error.
    pub fn wait_for_status(
        &self,
        description: &str,
        timeout: Duration,
        interrupt: &Interrupt,
        condition: impl Fn(&ModuleStatus) -> bool,
        mut on_poll: impl FnMut(&ModuleStatus) -> Result<(), Failure>,
    ) -> Result<ModuleStatus, Failure> {
        let deadline = Instant::now() + timeout;
        loop {
            interrupt.fail_if_interrupted()?;
            let status = self.query_module_status();
            if condition(&status) {
                return Ok(status);
            }
            if Instant::now() > deadline {
                let cause = format!(
                    "{MODULE} is in state {} on that node: {}",
                    status.local.state, status.local.reason
                );
                return Err(Failure::new(
                    FailureKind::TimedOut,
                    format!("timed out waiting for {} to be {description}", self.name()),
                    cause,
                    CHECK_LOGS_HINT,
                ));
            }
            on_poll(&status)?;
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Returns the latest entries of the module's log, oldest first.
    pub fn read_module_log(&self) -> Vec<Entry> {
        let log = LogRequest {
            module: MODULE.to_owned(),
            count: Some(100),
            ..LogRequest::default()
        };
        self.call_daemon::<LogResponse>(&Request::ReadLog(log))
            .unwrap_or_default()
            .events
    }

    /// Returns the number of objects examined and bytes sent in the last resync, from the engine's
    /// log.
    pub fn read_last_resync_totals(&self) -> Option<(u64, u64)> {
        parse_last_resync(
            &fs::read_to_string(self.run_dir().join(format!("{MODULE}.engine.log"))).ok()?,
        )
    }
}

fn parse_last_resync(log: &str) -> Option<(u64, u64)> {
    let line = log.lines().rfind(|line| line.contains("resync done"))?;
    let field = |name: &str| {
        line.split_once(&format!("{name}="))?
            .1
            .split(|c: char| !c.is_ascii_digit())
            .next()?
            .parse()
            .ok()
    };
    Some((field("objects")?, field("bytes_sent")?))
}

/// Returns the last line of a log, which usually explains why the process exited.
pub fn read_last_log_line(log: &Path) -> String {
    let log = fs::read_to_string(log).unwrap_or_default();
    let last = log
        .lines()
        .map(str::trim)
        .rfind(|line| !line.is_empty())
        .unwrap_or("no output");
    last.strip_prefix("understudy: ").unwrap_or(last).into()
}

/// Returns a command for the demo's module, with default options.
pub fn default_module_command() -> ModuleCommand {
    ModuleCommand {
        module: MODULE.to_owned(),
        ..ModuleCommand::default()
    }
}

/// Returns true if the node is serving and its secondary is in sync and able to take over.
pub fn is_in_sync(status: &ModuleStatus) -> bool {
    status.local.state == State::Prim
        && status.local.readiness == Readiness::Ready
        && status.can_fail_over.now
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_last_resync_from_log() {
        let line = |objects: u32| {
            format!("2026 INFO fsrepl: resync done objects={objects} bytes_sent=4096 seconds=0.1\n")
        };
        assert_eq!(
            parse_last_resync(&(line(1) + &line(22) + "more\n")),
            Some((22, 4096))
        );
        assert_eq!(parse_last_resync("nothing"), None);
    }
}
