//! One of the two machines of a history test (a random sequence of changes and faults), with its
//! disk and engine.

use crate::disk::{Disk, Image};
use crate::engine::{
    DEFAULT_TIMEOUT, Engine, EngineBuilder, OutputEvent, poll_until_some, understudy_command,
};
use crate::hosts::Host;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The part of the acknowledged data that a node's copy is guaranteed to contain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Guarantee {
    /// No guarantee, because the peer has continued without this node or a resync is in progress.
    Unknown,
    /// Only flushed data, because the node has lost power.
    Flushed,
    /// All acknowledged data.
    All,
}

/// A machine with a replica.
pub struct Node {
    pub host: Host,
    pub disk: Disk,
    pub dir: PathBuf,
    pub address: SocketAddr,
    pub engine: Option<Engine>,
    pub guarantee: Guarantee,
    /// True if nothing has changed since the last complete flush.
    pub flushed: bool,
    /// True if the node has lost power since the pair was last in sync.
    pub lost_power: bool,
    boots: u32,
    key: PathBuf,
}

impl Node {
    pub fn new(host: Host, disk: Disk, address: SocketAddr, key: &Path) -> Node {
        let dir = disk.mount_point().join("data");
        host.run([Path::new("mkdir"), &dir]);
        Node {
            host,
            disk,
            dir,
            address,
            engine: None,
            guarantee: Guarantee::Unknown,
            flushed: false,
            lost_power: false,
            boots: 1,
            key: key.to_owned(),
        }
    }

    /// Returns the path through which the test process reaches the replicated directory.
    pub fn replica_path(&self) -> PathBuf {
        self.host.path_from_test_process(&self.dir)
    }

    fn engine_command(&self, verb: &str) -> EngineBuilder {
        let boot = format!("{}-boot-{}", self.host.name, self.boots);
        // The transport alternates with each boot, so that the tests cover both transports and
        // mixed pairs.
        let transport = if self.boots.is_multiple_of(2) {
            "plain"
        } else {
            "io_uring"
        };
        let builder = EngineBuilder::new(&self.host, verb, &self.dir)
            .args(["--name", "pair", "--transport", transport])
            .args([Path::new("--key"), &self.key]);
        builder
            .env("UNDERSTUDY_TEST_BOOT_ID", &boot)
            .env("RUST_LOG", "info")
    }

    /// Returns the command that runs this node as the primary, replicating to `peer`.
    pub fn primary_engine_command(&self, peer: SocketAddr) -> EngineBuilder {
        self.engine_command("mount")
            .args(["--to", &peer.to_string()])
    }

    /// Returns the command that runs this node as the secondary.
    pub fn secondary_engine_command(&self) -> EngineBuilder {
        self.engine_command("receive")
            .args(["--listen", &self.address.to_string()])
    }

    pub fn engine(&self) -> &Engine {
        self.engine.as_ref().expect("the engine is running")
    }

    /// Returns true if an engine was started and has not exited.
    pub fn is_up(&mut self) -> bool {
        self.engine.as_mut().is_some_and(Engine::is_running)
    }

    pub fn kill(&mut self) {
        if let Some(mut engine) = self.engine.take() {
            engine.kill();
        }
    }

    /// Performs the first half of a power cut. Freezes the engine, so that nothing more is
    /// acknowledged, and returns an image of the disk.
    pub fn freeze_and_snapshot_disk(&mut self) -> Image {
        if let Some(engine) = &self.engine {
            engine.freeze();
        }
        self.disk.take_power_cut_image(&self.host)
    }

    /// Performs the second half of a power cut. Kills the engine and reboots from `image` with a
    /// new boot ID.
    pub fn boot_from_image(&mut self, image: Image) {
        self.kill();
        self.disk.boot_from_image(&self.host, image);
        self.boots += 1;
        self.lost_power = true;
        if !self.flushed {
            self.guarantee = self.guarantee.min(Guarantee::Flushed);
        }
    }

    /// Waits until the engine is ready, has refused to start (exit code 3) or has crashed.
    pub fn wait_started(&mut self) -> StartOutcome {
        let engine = self.engine.as_mut().expect("the engine was started");
        let started = poll_until_some(DEFAULT_TIMEOUT, || {
            if engine.events_since(0).contains(&OutputEvent::Ready) {
                return Some(StartOutcome::Ready);
            }
            if engine.is_running() {
                return None;
            }
            let status = engine.wait_exit(Duration::ZERO);
            let message = engine
                .stderr()
                .lines()
                .last()
                .unwrap_or_default()
                .to_owned();
            Some(if status.code() == Some(3) {
                StartOutcome::Refused(message)
            } else {
                StartOutcome::Died
            })
        });
        let started = started.unwrap_or_else(|| {
            panic!(
                "{}: the engine neither became ready nor exited: {}",
                self.host.name,
                engine.stderr()
            )
        });
        if started != StartOutcome::Ready {
            self.kill();
        }
        started
    }

    /// Runs `understudy sync` and returns the number of nodes that have flushed everything.
    pub fn run_sync_command(&mut self) -> u64 {
        let output = understudy_command(&self.host)
            .args(["sync", "pair", "--json", "--timeout", "60s"])
            .output()
            .expect("run nsenter");
        assert!(
            output.status.success(),
            "sync: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        let result: serde_json::Value =
            serde_json::from_slice(&output.stdout).expect("sync --json prints JSON");
        result["nodes"]
            .as_u64()
            .unwrap_or_else(|| panic!("sync did not report the number of nodes: {result}"))
    }
}

/// The outcome of starting an engine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StartOutcome {
    Ready,
    /// The engine refused to start, with this message.
    Refused(String),
    /// The engine exited for another reason, normally at a fail point.
    Died,
}
