//! The rig that provides directories and servers for one bench, and our own engines, started as an operator would start them.

use crate::echo::{self, Echo, Wire};
use crate::hosts::{Hosts, Relay, run};
use crate::options::{Column, Options, Regime};
use crate::process::{self, Server, Signal};
use anyhow::{Context, Result, bail, ensure};
use rustix::mount::UnmountFlags;
use serde_json::Value;
use std::fs;
use std::io::Write;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

/// What every rig of a run shares.
#[derive(Clone, Debug)]
pub struct Setting {
    /// Reachable by every user, on the disk that is measured.
    pub base: PathBuf,
    /// The command line.
    pub options: Options,
    /// The understudy binary.
    pub binary: PathBuf,
}

/// What a bench needs besides directories.
#[derive(Clone, Copy, Debug, Default)]
pub struct Needs {
    /// Traffic between the hosts goes through a delaying relay.
    pub relay: bool,
    /// An echo server for the raw wire.
    pub wire: bool,
    /// No engines, whatever the columns: it brings its own servers.
    pub no_engines: bool,
    /// The understudy binary all the same: hosts with daemons.
    pub daemons: bool,
}

impl Needs {
    /// Hosts with daemons, made by the bench itself.
    pub const CLUSTER: Needs = Needs {
        relay: false,
        wire: false,
        no_engines: true,
        daemons: true,
    };
}

/// Directories and servers of one bench; everything ends with this value.
pub struct Rig {
    root: PathBuf,
    context: Setting,
    // Engines end before the relays they talk through, those before the hosts.
    /// FUSE alone.
    pub fuse: Option<Mounted>,
    /// Primary and secondary.
    pub pair: Option<Pair>,
    /// Those of the other columns.
    others: Vec<Pair>,
    echo: Option<Echo>,
    relays: Vec<Relay>,
    needs: Needs,
    hosts: Hosts,
}

/// The relay's ports lie this much above those they relay to.
const RELAYED: u16 = 1000;

impl Rig {
    /// Makes directories and hosts and starts the engines that `columns` need.
    pub fn new(context: &Setting, bench: &str, columns: &[Column], needs: Needs) -> Result<Rig> {
        let root = context.base.join(bench);
        let pairs = [
            OURS,
            SOCKETS,
            BEFORE,
            FSYNC,
            FSYNC_SOCKETS,
            FSYNC_BEFORE,
            ASYNC,
        ];
        let replicas = pairs.iter().flat_map(|side| {
            [
                side.column.name().to_owned() + "-a",
                side.replica.to_owned(),
            ]
        });
        for name in [
            "plain", "fuse", "raw-a", "raw-b", "peer-a", "peer-b", "logs",
        ]
        .map(str::to_owned)
        .into_iter()
        .chain(replicas)
        {
            fs::create_dir_all(root.join(name))?;
        }
        let hosts = Hosts::new()?;
        let context = context.clone();
        let mut rig = Rig {
            root,
            context,
            fuse: None,
            pair: None,
            others: Vec::new(),
            echo: None,
            relays: Vec::new(),
            needs,
            hosts,
        };
        if needs.wire && columns.contains(&Column::Raw) {
            rig.echo = Some(Echo::start(
                &rig.hosts.b,
                rig.log("echo"),
                &rig.root.join("raw-b").join("echoed"),
            )?);
            rig.add_relay(echo::PORT, rig.hosts.b.at(echo::PORT))?;
        }
        if columns.contains(&Column::Fuse) {
            rig.fuse = Some(Mounted::passthrough(&rig)?);
        }
        for side in pairs {
            if columns.contains(&side.column) && !needs.no_engines {
                rig.add_relay(side.port, rig.hosts.b.at(side.port))?;
                let pair = Pair::start(&rig, side)?;
                if side.column == Column::Ours {
                    rig.pair = Some(pair)
                } else {
                    rig.others.push(pair)
                }
            }
        }
        Ok(rig)
    }

    /// The two hosts.
    pub fn hosts(&self) -> &Hosts {
        &self.hosts
    }

    /// For how long pages of the console are open.
    pub fn pages_time(&self) -> std::time::Duration {
        std::time::Duration::from_secs(
            self.context
                .options
                .pages_seconds
                .unwrap_or(self.size(40, 10)),
        )
    }

    /// Small counts?
    pub fn quick(&self) -> bool {
        self.context.options.quick
    }

    /// `full`, or `quick` when small counts are asked for.
    pub fn size<T>(&self, full: T, quick: T) -> T {
        if self.quick() { quick } else { full }
    }

    /// How the processors are treated.
    pub fn regime(&self) -> Regime {
        self.context.options.regime
    }

    /// The understudy binary.
    pub fn binary(&self) -> &Path {
        &self.context.binary
    }

    /// A path of this bench.
    pub fn path(&self, name: &str) -> PathBuf {
        self.root.join(name)
    }

    /// Log file of a server.
    pub fn log(&self, name: &str) -> PathBuf {
        self.root.join("logs").join(name)
    }

    /// Where the load of `column` works.
    pub fn dir(&self, column: Column) -> PathBuf {
        self.root.join(match column {
            Column::Plain | Column::Fuse => column.name().to_owned(),
            Column::Floor => "raw-a".to_owned(),
            _ => format!("{}-a", column.name()),
        })
    }

    /// A new connection over the raw wire.
    pub fn wire(&self) -> Result<Wire> {
        Wire::connect(&self.hosts.a, self.hosts.b.at(self.via(echo::PORT)))
    }

    /// The port of host B that leads to what `port` names, through the relay when this bench wants relays.
    pub fn via(&self, port: u16) -> u16 {
        if self.needs.relay {
            port + RELAYED
        } else {
            port
        }
    }

    /// When this bench wants relays: one on host B from above `port` to `to`.
    pub fn add_relay(&mut self, port: u16, to: SocketAddr) -> Result<()> {
        if self.needs.relay {
            let b = &self.hosts.b;
            self.relays.push(Relay::start(b, b.at(port + RELAYED), to)?);
        }
        Ok(())
    }

    /// Sets the round trip that every relay adds.
    pub fn set_round_trip(&self, round_trip: Duration) {
        for relay in &self.relays {
            relay.set_round_trip(round_trip);
        }
    }

    /// Brings dirty pages to the disk, so that one column's do not fall into another's time.
    pub fn settle(&self) -> Result<()> {
        let root = fs::File::open(&self.root)?;
        rustix::fs::syncfs(&root).context("cannot flush the file system")
    }

    /// Fails when an engine died or the pair fell out of sync: the figures would not be of what the column says.
    pub fn check(&mut self, column: Column) -> Result<()> {
        match column {
            Column::Fuse => self.fuse.as_mut().map_or(Ok(()), Mounted::check),
            Column::Ours => self.pair.as_mut().map_or(Ok(()), Pair::check),
            _ => self
                .others
                .iter_mut()
                .filter(|pair| pair.side.column == column)
                .try_for_each(Pair::check),
        }
    }
}

impl Drop for Rig {
    fn drop(&mut self) {
        self.pair = None;
        self.others.clear();
        self.fuse = None;
        self.echo = None;
        if let Err(error) = fs::remove_dir_all(&self.root) {
            eprintln!(
                "benches: {} could not be removed: {error}",
                self.root.display()
            );
        }
    }
}

/// What tells one pair from another.
#[derive(Clone, Copy, Debug)]
pub struct Side {
    /// Where `receive` listens on host B.
    pub port: u16,
    column: Column,
    ack: &'static str,
    /// The transport that both engines must report; `None` for the binary of `--before`.
    transport: Option<&'static str>,
    /// The nodes' names.
    nodes: [&'static str; 2],
    /// The secondary's directory.
    replica: &'static str,
}

/// The default configuration.
pub const OURS: Side = Side {
    port: 7400,
    column: Column::Ours,
    ack: "memory",
    transport: Some("io_uring"),
    nodes: ["primary", "secondary"],
    replica: "ours-b",
};
const SOCKETS: Side = Side {
    port: 7403,
    column: Column::Sockets,
    transport: Some("plain"),
    nodes: ["sockets-primary", "sockets-secondary"],
    replica: "sockets-b",
    ..OURS
};
const BEFORE: Side = Side {
    port: 7402,
    column: Column::Before,
    transport: None,
    nodes: ["before-primary", "before-secondary"],
    replica: "before-b",
    ..OURS
};
const FSYNC: Side = Side {
    port: 7401,
    column: Column::Fsync,
    ack: "fsync",
    nodes: ["fsync-primary", "fsync-secondary"],
    replica: "fsync-b",
    ..OURS
};
const FSYNC_SOCKETS: Side = Side {
    port: 7405,
    column: Column::FsyncSockets,
    transport: Some("plain"),
    nodes: ["fsync-sockets-primary", "fsync-sockets-secondary"],
    replica: "fsync-sockets-b",
    ..FSYNC
};
const FSYNC_BEFORE: Side = Side {
    port: 7406,
    column: Column::FsyncBefore,
    transport: None,
    nodes: ["fsync-before-primary", "fsync-before-secondary"],
    replica: "fsync-before-b",
    ..FSYNC
};
const ASYNC: Side = Side {
    port: 7404,
    column: Column::Async,
    ack: "async",
    nodes: ["async-primary", "async-secondary"],
    replica: "async-b",
    ..OURS
};

impl Side {
    /// Returns the arguments that select the transport.
    fn transport_args(&self) -> impl Iterator<Item = &'static str> {
        self.transport
            .into_iter()
            .flat_map(|transport| ["--transport", transport])
    }
}

const READY_WITHIN: Duration = Duration::from_secs(30);
const IN_SYNC_WITHIN: Duration = Duration::from_secs(120);
/// A resync of very many files, or of very much.
const RESYNC_WITHIN: Duration = Duration::from_secs(1800);

/// So few are of what is being written.
const AT_REST: u64 = 64;
/// After a resync the marks go with the next checkpoint; those of ordinary work after eight that are 30 s apart.
const REST_WITHIN: Duration = Duration::from_secs(360);
/// What statfs says of a FUSE file system.
const FUSE_SUPER_MAGIC: rustix::fs::FsWord = 0x6573_5546;
/// Written at the primary, looked for at the secondary.
const PROBE: &str = ".bench-probe";

/// A running `understudy mount`.
pub struct Mounted {
    server: Option<Server>,
    dir: PathBuf,
}

/// A primary and its secondary.
pub struct Pair {
    /// On host A.
    pub primary: Mounted,
    /// On host B.
    secondary: Option<Server>,
    side: Side,
    replica: PathBuf,
    probes: u64,
}

impl Mounted {
    /// FUSE alone over the directory of its column.
    pub fn passthrough(rig: &Rig) -> Result<Mounted> {
        let dir = rig.dir(Column::Fuse);
        let mut command = understudy(rig, "fuse");
        command.arg("mount").arg(&dir).arg("--passthrough");
        Mounted::start(rig, "the FUSE mount", command, "fuse", dir)
    }

    fn start(
        rig: &Rig,
        name: &str,
        mut command: Command,
        log: &str,
        dir: PathBuf,
    ) -> Result<Mounted> {
        let log = rig.log(log);
        let server = rig
            .hosts()
            .a
            .inside(|| Server::start(name, &mut command, log, Signal::TERM))?;
        let mounted = Mounted {
            server: Some(server),
            dir,
        };
        mounted
            .server()
            .wait_for("ready line", READY_WITHIN, is_ready)?;
        let kind = rustix::fs::statfs(&mounted.dir)
            .with_context(|| format!("{name}: cannot look at its directory"))?
            .f_type;
        ensure!(
            kind == FUSE_SUPER_MAGIC,
            "{name} says `ready`, but its directory is no FUSE file system (type {kind:#x})"
        );
        Ok(mounted)
    }

    fn server(&self) -> &Server {
        self.server
            .as_ref()
            .expect("the server is taken in drop only")
    }

    /// Process id of the engine.
    pub fn pid(&self) -> u32 {
        self.server().pid()
    }

    /// Fails when the engine ended.
    pub fn check(&mut self) -> Result<()> {
        self.server
            .as_mut()
            .expect("the server is taken in drop only")
            .check()
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        self.server = None;
        // Left only by an engine that had to be killed; a mount that is not there is as good.
        if is_mount_point(&self.dir) {
            let _ = rustix::mount::unmount(&self.dir, UnmountFlags::DETACH);
        }
    }
}

impl Pair {
    /// Starts both engines, encrypted with a fresh key, and waits until they are in sync.
    pub fn start(rig: &Rig, side: Side) -> Result<Pair> {
        let key = rig.path("key");
        if !key.exists() {
            run(understudy(rig, side.nodes[0]).arg("keygen").arg(&key))?;
        }
        let secondary = receive(rig, &key, side)?;
        let replica = rig.path(side.replica);
        let pair = Pair {
            primary: Pair::primary(rig, side)?,
            secondary: Some(secondary),
            side,
            replica,
            probes: 0,
        };
        pair.in_sync()?;
        pair.check_transport(rig)?;
        Ok(pair)
    }

    /// Fails if an engine has fallen back to another transport than its column names.
    fn check_transport(&self, rig: &Rig) -> Result<()> {
        let Some(expected) = self.side.transport else {
            return Ok(());
        };
        for node in self.side.nodes {
            let status = status(rig, node)?;
            let transport = status
                .pointer("/transport")
                .or_else(|| status.pointer("/modules/0/transport"));
            ensure!(
                transport.is_some_and(|transport| transport["name"] == expected),
                "{node} does not use the {expected} transport: {status}"
            );
        }
        Ok(())
    }

    /// The primary alone, until it is mounted.
    fn primary(rig: &Rig, side: Side) -> Result<Mounted> {
        let dir = rig.dir(side.column);
        let mut command = understudy(rig, side.nodes[0]);
        command
            .arg("mount")
            .arg(&dir)
            .arg("--to")
            .arg(rig.hosts().b.at(rig.via(side.port)).to_string());
        command
            .arg("--key")
            .arg(rig.path("key"))
            .args(["--name", "bench", "--ack", side.ack, "--json"])
            .args(side.transport_args());
        if rig.regime() == Regime::LowLatency {
            command.arg("--low-latency");
        }
        Mounted::start(rig, "the primary", command, side.nodes[0], dir)
    }

    /// Empties the replica: the next start copies everything. No pair may run.
    pub fn forget_replica(rig: &Rig) -> Result<()> {
        for name in [OURS.replica, "secondary-state"] {
            let path = rig.path(name);
            if path.exists() {
                fs::remove_dir_all(&path)?;
            }
        }
        Ok(fs::create_dir(rig.path(OURS.replica))?)
    }

    /// Process id of the secondary's engine.
    pub fn secondary_pid(&self) -> Result<u32> {
        Ok(self
            .secondary
            .as_ref()
            .context("the secondary was lost")?
            .pid())
    }

    /// Memory that the primary and the secondary have had at most, in MB.
    pub fn peaks(&self) -> Result<[f64; 2]> {
        Ok([
            process::memory(self.primary.pid())?.peak,
            process::memory(self.secondary_pid()?)?.peak,
        ])
    }

    /// Kills the secondary and waits until the primary goes on alone.
    pub fn lose_secondary(&mut self) -> Result<()> {
        self.secondary
            .take()
            .context("the secondary was lost already")?
            .kill()?;
        self.primary
            .server()
            .wait_for("state ALONE", READY_WITHIN, |line| is_state(line, "ALONE"))
    }

    /// The secondary ends in order; the primary goes on alone.
    pub fn stop_secondary(&mut self) -> Result<()> {
        drop(
            self.secondary
                .take()
                .context("the secondary was lost already")?,
        );
        self.primary
            .server()
            .wait_for("state ALONE", READY_WITHIN, |line| is_state(line, "ALONE"))
    }

    /// Starts the secondary again. Gives the time from the moment they are connected until they are in sync.
    pub fn secondary_returns(&mut self, rig: &Rig) -> Result<Duration> {
        self.resync_begins(rig)?;
        let start = Instant::now();
        self.in_sync()?;
        Ok(start.elapsed())
    }

    /// Starts the secondary again, until they are connected.
    pub fn resync_begins(&mut self, rig: &Rig) -> Result<()> {
        self.secondary = Some(receive(rig, &rig.path("key"), self.side)?);
        let server = self.primary.server();
        server.wait_for("resync", IN_SYNC_WITHIN, |line| {
            json_field(line, "reason_code").is_some_and(|code| code == "resync")
        })
    }

    /// Waits until the resync has ended.
    pub fn in_sync(&self) -> Result<()> {
        self.primary
            .server()
            .wait_for("state PRIM, in sync,", RESYNC_WITHIN, |line| {
                is_state(line, "PRIM")
            })
    }

    /// Whether they are in sync already; forgets earlier lines.
    pub fn is_in_sync(&self) -> bool {
        self.primary
            .server()
            .new_lines()
            .iter()
            .any(|line| is_state(line, "PRIM"))
    }

    /// The primary is killed while alone and starts again; the secondary waits for it. Gives the time from its start
    /// until they are in sync: recovery of the log included.
    pub fn primary_returns(
        self,
        rig: &Rig,
        reboot: impl FnOnce() -> Result<()>,
    ) -> Result<(Pair, Duration)> {
        let Pair {
            mut primary,
            secondary,
            side,
            replica,
            probes,
        } = self;
        drop(secondary);
        primary
            .server
            .take()
            .context("the primary ended already")?
            .kill()?;
        drop(primary);
        reboot()?;
        let secondary = receive(rig, &rig.path("key"), side)?;
        let start = Instant::now();
        let primary = Pair::primary(rig, side)?;
        let pair = Pair {
            primary,
            secondary: Some(secondary),
            side,
            replica,
            probes,
        };
        pair.in_sync()?;
        Ok((pair, start.elapsed()))
    }

    /// Waits until nothing is marked any more: whoever was in sync for a while is at rest.
    pub fn rest(&self, rig: &Rig) -> Result<()> {
        let end = Instant::now() + REST_WITHIN;
        loop {
            let said = run(understudy(rig, self.side.nodes[0]).args([
                "resync",
                "bench",
                "--estimate",
                "--json",
            ]))?;
            let marked: Value = serde_json::from_str(&said)
                .with_context(|| format!("the estimate is unknown: {said}"))?;
            let count = |field: &str| marked[field].as_u64().unwrap_or(u64::MAX);
            if marked["everything"] == false
                && count("directories") + count("files") + count("attributes") < AT_REST
            {
                return Ok(());
            }
            ensure!(Instant::now() < end, "much is marked still: {marked}");
            std::thread::sleep(Duration::from_millis(50)); // there is no event to wait on from outside
        }
    }

    /// The primary's counters, as status shows them.
    pub fn counters(&self, rig: &Rig) -> Result<Value> {
        let status = status(rig, self.side.nodes[0])?;
        let counters = status
            .pointer("/counters")
            .or_else(|| status.pointer("/modules/0/counters"));
        counters
            .cloned()
            .with_context(|| format!("status has no counters: {status}"))
    }

    /// `understudy verify`, until it has ended.
    pub fn verify(&self, rig: &Rig) -> Result<()> {
        run(understudy(rig, self.side.nodes[0]).args(["verify", "bench", "--json"])).map(drop)
    }

    /// Fails when an engine ended or the primary went on alone.
    pub fn check(&mut self) -> Result<()> {
        self.primary.check()?;
        self.secondary
            .as_mut()
            .context("the secondary was lost")?
            .check()?;
        let lost = self
            .primary
            .server()
            .new_lines()
            .into_iter()
            .find(|line| is_state(line, "ALONE"));
        if let Some(line) = lost {
            bail!("the pair fell out of sync while measured: {line}");
        }
        self.probe()
    }

    /// A write that has returned is on the other side: figures of a pair that does not replicate would be fine ones.
    fn probe(&mut self) -> Result<()> {
        self.probes += 1;
        let text = self.probes.to_string();
        let mut file = fs::File::create(self.primary.dir.join(PROBE))?;
        file.write_all(text.as_bytes())?;
        if self.side.ack == FSYNC.ack {
            file.sync_data()?;
        }
        if self.side.ack == ASYNC.ack {
            std::thread::sleep(Duration::from_secs(1)); // as far as it may lag
        }
        let found = fs::read_to_string(self.replica.join(PROBE))
            .context("the secondary lacks a file that was written")?;
        ensure!(
            found == text,
            "the secondary has `{found}` where `{text}` was written"
        );
        Ok(())
    }
}

/// Returns the output of `understudy status --json` on `node`.
fn status(rig: &Rig, node: &str) -> Result<Value> {
    let output = run(understudy(rig, node).args(["status", "bench", "--json"]))?;
    serde_json::from_str(&output).with_context(|| format!("cannot parse the status: {output}"))
}

fn receive(rig: &Rig, key: &Path, side: Side) -> Result<Server> {
    let mut command = understudy(rig, side.nodes[1]);
    command
        .arg("receive")
        .arg(rig.path(side.replica))
        .arg("--listen")
        .arg(rig.hosts().b.at(side.port).to_string());
    command
        .arg("--key")
        .arg(key)
        .args(["--name", "bench", "--json"])
        .args(side.transport_args());
    let log = rig.log(side.nodes[1]);
    let server = rig
        .hosts()
        .b
        .inside(|| Server::start("the secondary", &mut command, log, Signal::TERM))?;
    server.wait_for("ready line", READY_WITHIN, is_ready)?;
    Ok(server)
}

/// The binary with state and run directories of its own: two nodes live on this machine.
fn understudy(rig: &Rig, node: &str) -> Command {
    let earlier = rig
        .context
        .options
        .before
        .as_deref()
        .filter(|_| BEFORE.nodes.contains(&node) || FSYNC_BEFORE.nodes.contains(&node));
    let mut command = Command::new(earlier.unwrap_or(rig.binary()));
    for option in ["config", "state", "run"] {
        command
            .arg(format!("--{option}"))
            .arg(rig.path(&format!("{node}-{option}")));
    }
    command
}

fn is_ready(line: &str) -> bool {
    line == "ready" || json_field(line, "event").is_some_and(|event| event == "ready")
}

fn is_state(line: &str, state: &str) -> bool {
    json_field(line, "state").is_some_and(|word| word == state)
}

fn json_field(line: &str, field: &str) -> Option<String> {
    let value: Value = serde_json::from_str(line).ok()?;
    Some(value.get(field)?.as_str()?.to_owned())
}

fn is_mount_point(dir: &Path) -> bool {
    use std::os::unix::fs::MetadataExt;
    // A dead FUSE mount cannot even be looked at: that is one as well.
    let Ok(here) = std::fs::metadata(dir) else {
        return true;
    };
    dir.parent()
        .and_then(|parent| std::fs::metadata(parent).ok())
        .is_some_and(|above| above.dev() != here.dev())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_of_the_contract_are_understood() {
        let state =
            r#"{"schema":1,"event":"state","state":"PRIM","data":"uptodate","reason":"in sync"}"#;
        assert!(
            is_ready("ready")
                && is_ready(r#"{"schema":1,"event":"ready","time":"x"}"#)
                && !is_ready(state)
        );
        assert!(is_state(state, "PRIM") && !is_state(state, "ALONE") && !is_state("noise", "PRIM"));
    }
}
