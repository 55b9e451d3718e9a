//! Reinstalls Debian's PostgreSQL and redis on both nodes as `docs/maintenance.md` describes, while
//! a client writes. The longest client gap of each procedure is printed.

use super::stale_redis::{set_up_redis_module, wait_until};
use super::{
    ADDRESS, CONNECT_TIMEOUT, Client, ClientStats, Machine, Pair, REACTION_TIMEOUT,
    RESPONSE_TIMEOUT,
};
use rustix::process::{Pid, Signal, kill_process};
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tests::cluster::client::enter_namespace;
use tests::engine::poll_until_some;
use tests::hosts::Host;
use tests::lab::Lab;

const PAGE: &str = include_str!("../../../docs/maintenance.md");

/// An application under client load.
trait Workload {
    const MODULE: &str;
    const UNIT: &str;
    /// The package files, as a shell pattern.
    const PACKAGES: &str;

    fn wait_for_more_acks(&self);
    /// Returns the longest time in seconds without an acknowledgement since the previous call.
    fn take_longest_gap(&self) -> f64;
    /// Stops the client, and checks that `primary` has all acknowledged writes.
    fn assert_nothing_lost(self, primary: &Machine);
}

impl Workload for Client {
    const MODULE: &str = "pg";
    const UNIT: &str = "postgresql@15-main";
    const PACKAGES: &str = "postgresql-*";

    fn wait_for_more_acks(&self) {
        Client::wait_for_more_acks(self);
    }

    fn take_longest_gap(&self) -> f64 {
        Client::take_longest_gap(self).as_secs_f64()
    }

    fn assert_nothing_lost(self, primary: &Machine) {
        let acknowledged = self.stop();
        let found = primary
            .run_shell_command("psql -h 10.0.0.100 -U postgres -Atc 'SELECT n FROM numbers'");
        let found: BTreeSet<u32> = found
            .lines()
            .map(|line| line.parse().expect("a number"))
            .collect();
        let missing = acknowledged.iter().filter(|number| !found.contains(number));
        assert_eq!(missing.count(), 0);
    }
}

/// Increments a counter in redis. An acknowledged value that repeats shows a lost write.
struct RedisClient {
    stats: Arc<Mutex<ClientStats>>,
    stop: Arc<AtomicBool>,
    thread: JoinHandle<()>,
}

impl RedisClient {
    fn start(hub: &Host) -> RedisClient {
        let (stats, stop) = (
            Arc::<Mutex<ClientStats>>::default(),
            Arc::<AtomicBool>::default(),
        );
        let (shared, is_stopped) = (stats.clone(), stop.clone());
        let network = format!("/proc/{}/ns/net", hub.init_pid());
        let thread = std::thread::spawn(move || {
            enter_namespace(&network).expect("enter the network of a host");
            while !is_stopped.load(Ordering::Relaxed) {
                if let Some(value) = increment_counter() {
                    let mut stats = shared.lock().expect("the lock is not poisoned");
                    let previous = stats.latest.replace(Instant::now());
                    stats.gap = stats
                        .gap
                        .max(previous.map_or(Duration::ZERO, |at| at.elapsed()));
                    stats.acknowledged.push(value);
                }
                // Limits the load.
                std::thread::sleep(Duration::from_millis(10));
            }
        });
        RedisClient {
            stats,
            stop,
            thread,
        }
    }

    fn stats(&self) -> MutexGuard<'_, ClientStats> {
        self.stats.lock().expect("the lock is not poisoned")
    }
}

fn increment_counter() -> Option<u32> {
    let mut stream = TcpStream::connect_timeout(&(ADDRESS, 6379).into(), CONNECT_TIMEOUT).ok()?;
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT)).ok()?;
    stream.write_all(b"INCR counter\r\n").ok()?;
    let mut response = String::new();
    BufReader::new(stream).read_line(&mut response).ok()?;
    response
        .strip_prefix(':')?
        .strip_suffix("\r\n")?
        .parse()
        .ok()
}

impl Workload for RedisClient {
    const MODULE: &str = "cache";
    const UNIT: &str = "redis-server";
    const PACKAGES: &str = "redis-*";

    fn wait_for_more_acks(&self) {
        let before = self.stats().acknowledged.len();
        let more = || (self.stats().acknowledged.len() > before + 20).then_some(());
        assert!(
            poll_until_some(REACTION_TIMEOUT, more).is_some(),
            "no writes are being acknowledged"
        );
    }

    fn take_longest_gap(&self) -> f64 {
        std::mem::take(&mut self.stats().gap).as_secs_f64()
    }

    fn assert_nothing_lost(self, _: &Machine) {
        self.stop.store(true, Ordering::Relaxed);
        assert!(self.stats().acknowledged.is_sorted_by(|a, b| a < b));
        self.thread.join().expect("the client does not panic");
    }
}

pub fn upgrade_postgresql(lab: &Arc<Lab>, image: &Path) {
    let pair = Pair::set_up(lab, image, |_| true);
    pair.wait_in_sync(0);
    pair.nodes[0]
        .run_shell_command("psql -h 10.0.0.100 -U postgres -c 'CREATE TABLE numbers (n INT)'");
    let client = Client::start(&pair.hub);
    run_procedures(pair, client);
}

pub fn upgrade_redis(lab: &Arc<Lab>, image: &Path) {
    let pair = Pair::set_up_without_module(lab, image);
    set_up_redis_module(&pair);
    pair.nodes[0].run_shell_command("redis-cli CONFIG SET appendonly yes appendfsync always");
    wait_until(
        &pair.nodes[0],
        "redis-cli INFO | grep -c 'aof_rewrite_\\(in_progress\\|scheduled\\):0' | grep 2",
    );
    for node in &pair.nodes {
        node.run_shell_command(
            "printf 'appendonly yes\\nappendfsync always\\n' >> /etc/redis/redis.conf",
        );
    }
    let client = RedisClient::start(&pair.hub);
    run_procedures(pair, client);
}

fn run_procedures<W: Workload>(pair: Pair, client: W) {
    let [one, two] = &pair.nodes;
    let (module, unit, packages) = (W::MODULE, W::UNIT, W::PACKAGES);
    let upgrade = |node: &Machine| {
        node.run_shell_command(&format!(
            "DEBIAN_FRONTEND=noninteractive apt-get install -y --reinstall \
             /var/cache/upgrades/{packages} 2>&1"
        ));
        assert_eq!(node.run_shell_command("dpkg --audit"), "");
    };
    let run_documented = |node: &Machine, command: &str| {
        assert!(PAGE.contains(command), "the manual lacks `{command}`");
        node.run_shell_command(&command.replace(" db", &format!(" {module}")));
    };
    let report = |task: &str| {
        client.wait_for_more_acks();
        eprintln!(
            "{module}, {task}: longest client gap {:.1} s",
            client.take_longest_gap()
        );
    };
    let query_invocation =
        |node: &Machine| node.run_shell_command(&format!("systemctl show -p InvocationID {unit}"));
    report("before any upgrade");

    // Negative control: without the hook, the scripts fail on the read-only directory.
    let invocation = query_invocation(one);
    if module == "cache" {
        two.run_shell_command(&format!(
            "mv /etc/dpkg/dpkg.cfg.d/understudy /root/hook; ! dpkg -i \
             /var/cache/upgrades/{packages} && mv /root/hook /etc/dpkg/dpkg.cfg.d/understudy && \
             dpkg --configure -a"
        ));
    }
    upgrade(two);
    report("unattended on the secondary");
    one.run_shell_command("dpkg -i /var/cache/test-packages/anacron_*.deb");
    report("unrelated package on the primary");
    assert_eq!(query_invocation(one), invocation);
    one.run_shell_command(&format!(
        "! understudy log {module} | grep 'continuing degraded'"
    ));

    upgrade(one);
    report("unattended on the primary");
    pair.wait_in_sync(0);
    assert_ne!(query_invocation(one), invocation);

    // The operator's own instance is adopted, and a stopped application is started.
    run_documented(one, "understudy maintenance on db");
    one.run_shell_command(&format!("systemctl stop {unit} && systemctl start {unit}"));
    let invocation = query_invocation(one);
    run_documented(two, "understudy maintenance off db");
    assert_eq!(query_invocation(one), invocation);
    report("restart in module maintenance");
    run_documented(one, "understudy maintenance on db");
    upgrade(one);
    run_documented(one, "understudy maintenance off db");
    report("upgrade in module maintenance");

    for (index, node) in pair.nodes.iter().enumerate() {
        pair.wait_in_sync(index);
        run_documented(node, "understudy maintenance on");
        upgrade(node);
        node.run_shell_command(&format!("! systemctl is-active {unit}"));
        if index == 0 {
            node.reboot();
            wait_until(
                node,
                &format!("understudy status {module} | grep 'stopped for the maintenance'"),
            );
        }
        run_documented(node, "understudy maintenance off");
        report("upgrade in node maintenance");
    }
    pair.wait_in_sync(0);
    one.run_shell_command(&format!("understudy verify {module}"));
    // Routine upgrades must leave no warning behind.
    for node in &pair.nodes {
        node.run_shell_command("! ls -lR /var/lib/understudy/stray-writes");
    }

    two.reboot();
    pair.wait_in_sync(0);
    let init = Pid::from_raw(one.init_pid().expect("the machine is running")).expect("a PID");
    one.run_shell_command("for link in $(ls /sys/class/net); do ip link set $link down; done");
    kill_process(init, Signal::KILL).expect("kill the machine");
    wait_until(
        two,
        &format!("understudy wait {module} --state ALONE --timeout 5s"),
    );
    client.wait_for_more_acks();
    client.assert_nothing_lost(two);
}
