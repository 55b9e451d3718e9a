//! An etcd: its members run on one host, each with a port of its own.

use crate::engine::{Engine, Start, wait_for};
use crate::hosts::Host;
use serde_json::Value;
use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// For an election on a busy machine.
const SOON: Duration = Duration::from_secs(40);
/// Of the first member's clients; the next port is for members among themselves.
const PORT: u16 = 2379;

/// Its members end with their host.
pub struct Etcd {
    /// Those that run.
    pub members: Vec<Option<Engine>>,
    address: Ipv4Addr,
    data: PathBuf,
    /// Words for each member and for `etcdctl`, where TLS is spoken.
    tls: Option<[Vec<String>; 2]>,
}

/// Where `count` members listen for clients.
pub fn endpoints(address: Ipv4Addr, count: usize) -> Vec<SocketAddr> {
    (0..count)
        .map(|which| (address, PORT + 2 * which as u16).into())
        .collect()
}

impl Etcd {
    /// Fresh members, which serve.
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
        etcd.run_all(host);
        etcd
    }

    /// Starts those that do not run, and waits until all serve.
    pub fn run_all(&mut self, host: &Host) {
        for which in 0..self.members.len() {
            if self.members[which].is_none() {
                self.members[which] = Some(self.run(host, which));
            }
        }
        let healthy = || {
            self.try_control(host, &["endpoint", "health"])
                .0
                .then_some(())
        };
        assert!(
            wait_for(SOON, healthy).is_some(),
            "etcd does not serve: {}",
            self.try_control(host, &["endpoint", "health"]).1
        );
    }

    fn run(&self, host: &Host, which: usize) -> Engine {
        let client = self.url(which);
        let words = [
            "--listen-client-urls",
            &client,
            "--advertise-client-urls",
            &client,
            "--listen-peer-urls",
            &self.peer(which),
        ];
        let start = Start::program(host, "etcd", &format!("{}-etcd{which}", host.name))
            .args(words)
            .args(self.identity(which));
        start
            .args(self.tls.iter().flat_map(|[member, _]| member))
            .spawn()
    }

    fn url(&self, which: usize) -> String {
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        format!(
            "{scheme}://{}",
            endpoints(self.address, self.members.len())[which]
        )
    }

    fn peer(&self, which: usize) -> String {
        format!("http://{}:{}", self.address, PORT + 2 * which as u16 + 1)
    }

    /// Who a member is: the same words for its start and for a snapshot that is put back.
    fn identity(&self, which: usize) -> [String; 8] {
        let all: Vec<String> = (0..self.members.len())
            .map(|one| format!("m{one}={}", self.peer(one)))
            .collect();
        let data = self.data.join(format!("m{which}"));
        let [name, peer, all] = [format!("m{which}"), self.peer(which), all.join(",")];
        let words = [
            "--name",
            &name,
            "--data-dir",
            &data.display().to_string(),
            "--initial-advertise-peer-urls",
            &peer,
            "--initial-cluster",
            &all,
        ];
        words.map(str::to_owned)
    }

    fn try_control(&self, host: &Host, words: &[&str]) -> (bool, String) {
        let urls: Vec<String> = (0..self.members.len())
            .map(|which| self.url(which))
            .collect();
        let mut all = vec![
            "etcdctl".to_owned(),
            "--endpoints".to_owned(),
            urls.join(","),
        ];
        all.extend(self.tls.iter().flat_map(|[_, control]| control.clone()));
        all.extend(words.iter().map(|&word| word.to_owned()));
        let output = host.try_run(all);
        (
            output.status.success(),
            String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned(),
        )
    }

    /// `etcdctl`, which must succeed.
    pub fn control(&self, host: &Host, words: &[&str]) -> String {
        let (well, told) = self.try_control(host, words);
        assert!(well, "etcdctl {words:?}: {told}");
        told
    }

    /// The member that leads the others, when an election is over.
    pub fn leader(&self, host: &Host) -> usize {
        let status = || self.try_control(host, &["endpoint", "status", "-w", "json"]);
        let leads = |one: &Value| one["Status"]["leader"] == one["Status"]["header"]["member_id"];
        let elected = || {
            let (well, told) = status();
            let all: Vec<Value> = serde_json::from_str(&told).ok().filter(|_| well)?;
            all.iter().position(leads)
        };
        wait_for(SOON, elected).unwrap_or_else(|| panic!("nobody leads: {}", status().1))
    }

    /// SIGKILL to a member; its disk stays.
    pub fn kill(&mut self, which: usize) {
        self.members[which].take().expect("the member runs").kill();
    }

    /// What all hold now, in a file.
    pub fn save(&self, host: &Host) -> PathBuf {
        let file = self.data.join("snapshot");
        let url = self.url(0);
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

    /// All members are ended and begin again with what was saved, as an administrator does it after a loss.
    pub fn put_back(&mut self, host: &Host, snapshot: &Path) {
        for which in 0..self.members.len() {
            if self.members[which].is_some() {
                self.kill(which);
            }
            fs::remove_dir_all(self.data.join(format!("m{which}")))
                .expect("remove the member's disk");
            let file = snapshot.display().to_string();
            host.run(
                ["etcdctl", "snapshot", "restore", &file]
                    .map(str::to_owned)
                    .into_iter()
                    .chain(self.identity(which)),
            );
        }
        self.run_all(host);
    }
}
