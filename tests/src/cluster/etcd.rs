//! An etcd cluster whose members run on one host, on different ports.

use crate::engine::{Engine, EngineBuilder, poll_until_some};
use crate::hosts::Host;
use serde_json::Value;
use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The timeout for an etcd leader election. It allows for a busy machine.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(40);
/// The client port of the first member. The next port is its peer port.
const BASE_PORT: u16 = 2379;

/// An etcd cluster. Its members exit with their host.
pub struct Etcd {
    /// The member processes; `None` for a member that is not running.
    pub members: Vec<Option<Engine>>,
    address: Ipv4Addr,
    data: PathBuf,
    /// Additional arguments for each member and for `etcdctl`, if TLS is used.
    tls: Option<[Vec<String>; 2]>,
}

/// Returns the client endpoints of `count` members.
pub fn client_endpoints(address: Ipv4Addr, count: usize) -> Vec<SocketAddr> {
    (0..count)
        .map(|index| (address, BASE_PORT + 2 * index as u16).into())
        .collect()
}

impl Etcd {
    /// Starts a new cluster and waits until it is healthy.
    pub fn start(
        host: &Host,
        address: Ipv4Addr,
        count: usize,
        tls: Option<[Vec<String>; 2]>,
    ) -> Etcd {
        let mut etcd = Etcd {
            members: (0..count).map(|_| None).collect(),
            address,
            data: host.dir.join("etcd"),
            tls,
        };
        fs::create_dir_all(&etcd.data).expect("create the members' directory");
        etcd.start_members(host);
        etcd
    }

    /// Starts the members that are not running and waits until all are healthy.
    pub fn start_members(&mut self, host: &Host) {
        for index in 0..self.members.len() {
            if self.members[index].is_none() {
                self.members[index] = Some(self.spawn_member(host, index));
            }
        }
        let healthy = || {
            self.try_etcdctl(host, &["endpoint", "health"])
                .0
                .then_some(())
        };
        assert!(
            poll_until_some(ELECTION_TIMEOUT, healthy).is_some(),
            "etcd is not healthy: {}",
            self.try_etcdctl(host, &["endpoint", "health"]).1
        );
    }

    fn spawn_member(&self, host: &Host, index: usize) -> Engine {
        let client = self.client_url(index);
        let args = [
            "--listen-client-urls",
            &client,
            "--advertise-client-urls",
            &client,
            "--listen-peer-urls",
            &self.peer_url(index),
        ];
        let start = EngineBuilder::for_program(host, "etcd", &format!("{}-etcd{index}", host.name))
            .args(args)
            .args(self.member_identity_args(index));
        start
            .args(self.tls.iter().flat_map(|[member, _]| member))
            .spawn()
    }

    fn client_url(&self, index: usize) -> String {
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        format!(
            "{scheme}://{}",
            client_endpoints(self.address, self.members.len())[index]
        )
    }

    fn peer_url(&self, index: usize) -> String {
        format!(
            "http://{}:{}",
            self.address,
            BASE_PORT + 2 * index as u16 + 1
        )
    }

    /// Returns the arguments that identify a member, both at startup and when restoring a snapshot.
    fn member_identity_args(&self, index: usize) -> [String; 8] {
        let all: Vec<String> = (0..self.members.len())
            .map(|member| format!("m{member}={}", self.peer_url(member)))
            .collect();
        let data = self.data.join(format!("m{index}"));
        let [name, peer, all] = [format!("m{index}"), self.peer_url(index), all.join(",")];
        let args = [
            "--name",
            &name,
            "--data-dir",
            &data.display().to_string(),
            "--initial-advertise-peer-urls",
            &peer,
            "--initial-cluster",
            &all,
        ];
        args.map(str::to_owned)
    }

    fn try_etcdctl(&self, host: &Host, args: &[&str]) -> (bool, String) {
        let urls: Vec<String> = (0..self.members.len())
            .map(|index| self.client_url(index))
            .collect();
        let mut all = vec![
            "etcdctl".to_owned(),
            "--endpoints".to_owned(),
            urls.join(","),
        ];
        all.extend(
            self.tls
                .iter()
                .flat_map(|[_, etcdctl_args]| etcdctl_args.clone()),
        );
        all.extend(args.iter().map(|&arg| arg.to_owned()));
        let output = host.try_run(all);
        (
            output.status.success(),
            String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned(),
        )
    }

    /// Runs `etcdctl`, which must succeed, and returns its output.
    pub fn run_etcdctl(&self, host: &Host, args: &[&str]) -> String {
        let (succeeded, output) = self.try_etcdctl(host, args);
        assert!(succeeded, "etcdctl {args:?}: {output}");
        output
    }

    /// Waits for any election to finish and returns the index of the leader.
    pub fn wait_for_leader(&self, host: &Host) -> usize {
        let status = || self.try_etcdctl(host, &["endpoint", "status", "-w", "json"]);
        let is_leader =
            |member: &Value| member["Status"]["leader"] == member["Status"]["header"]["member_id"];
        let elected = || {
            let (succeeded, output) = status();
            let all: Vec<Value> = serde_json::from_str(&output).ok().filter(|_| succeeded)?;
            all.iter().position(is_leader)
        };
        poll_until_some(ELECTION_TIMEOUT, elected)
            .unwrap_or_else(|| panic!("etcd has no leader: {}", status().1))
    }

    /// Kills a member with SIGKILL. Its data directory is preserved.
    pub fn kill_member(&mut self, index: usize) {
        self.members[index]
            .take()
            .expect("the member is running")
            .kill();
    }

    /// Saves a snapshot and returns its path.
    pub fn save_snapshot(&self, host: &Host) -> PathBuf {
        let file = self.data.join("snapshot");
        let url = self.client_url(0);
        host.run([
            Path::new("etcdctl"),
            Path::new("--endpoints"),
            Path::new(&url),
            Path::new("snapshot"),
            Path::new("save"),
            &file,
        ]);
        file
    }

    /// Kills all members and restarts them from `snapshot`, as an administrator would in disaster
    /// recovery.
    pub fn restore_snapshot(&mut self, host: &Host, snapshot: &Path) {
        for index in 0..self.members.len() {
            if self.members[index].is_some() {
                self.kill_member(index);
            }
            fs::remove_dir_all(self.data.join(format!("m{index}")))
                .expect("remove the member's data directory");
            let file = snapshot.display().to_string();
            host.run(
                ["etcdctl", "snapshot", "restore", &file]
                    .map(str::to_owned)
                    .into_iter()
                    .chain(self.member_identity_args(index)),
            );
        }
        self.start_members(host);
    }
}
