//! Tests the kernel NFS server, using the nfs template and real daemons.
//!
//! A kernel client keeps one file open and locked, and writes records with fsync. Meanwhile, the
//! primary's host fails and returns, the roles are switched over and back, and a host fails in the
//! middle of a request. No call may fail, no record may be missing, and another client must never
//! get the lock. Pauses are printed but not checked. The same guest then runs [`routine`].

mod routine;

use rustix::fs::{FlockOperation, fcntl_lock};
use rustix::io::Errno;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tests::cluster::{Node, REACTION_TIMEOUT, Setup, Site};
use tests::hosts::{Host, interface_name};
use tests::lab::Lab;
use tests::machines::run_scenario_in_guest;

const LIMIT: Duration = Duration::from_secs(900);
const SHARE: &str = "/srv/share";
const STATE: &str = "/var/lib/nfs/nfsdcld";
/// The pause between records. An emulated guest that never idles makes all its other work very
/// slow.
const PACE: Duration = Duration::from_millis(50);
/// The number of records written after each failure or switchover.
const RECORDS_PER_STEP: usize = 10;

/// A boot script that puts the share's parent path on a different file system on each node, as on
/// real servers. It also gives the node its own configuration files for NFS.
const BOOT: &str = r#"set -e
for place in /run /srv; do mount -t tmpfs -o mode=755 tmpfs $place; done
mkdir -p /srv/share "$1/nfs/nfsdcld"
mount --bind "$1/nfs" /var/lib/nfs
touch /var/lib/nfs/etab
if [ ! -d "$1/etc" ]; then
    mkdir "$1/etc"; cd "$1/etc"
    ln -s /outside/etc/* .; rm -f exports exports.d nfs.conf nfs.conf.d
    cp /etc/nfs.conf .; touch exports
fi
mount --bind "$1/etc" /etc
"#;

/// Polls `condition` infrequently, because every check runs under emulation.
fn wait_until(description: &str, condition: impl Fn() -> bool) {
    let end = Instant::now() + REACTION_TIMEOUT;
    while !condition() {
        assert!(
            Instant::now() < end,
            "timed out after {REACTION_TIMEOUT:?} waiting until {description}"
        );
        std::thread::sleep(4 * PACE);
    }
}

fn wait_until_in_sync_with_primary(site: &Site, primary: usize) {
    wait_until("both are in sync", || {
        site.nodes[primary].module_status()["phase"] == "Prim"
    });
    site.wait_in_sync_with_primary(primary);
}

fn build_record(number: usize) -> Vec<u8> {
    format!("{number:15}\n").repeat(256).into_bytes()
}

fn boot(host: &Host) {
    host.run(["sh", "-c", BOOT, "-", &host.dir.display().to_string()]);
}

/// Connects a host to the network with `number` as the host part of its address.
fn connect(lab: &Lab, site: &Site, host: &Host, number: u8) {
    let [port, client_port] = lab.create_veth_pair(&site.hub, host);
    site.hub.run([
        "ip",
        "link",
        "set",
        &interface_name(port),
        "master",
        "br0",
        "up",
    ]);
    host.run([
        "ip",
        "address",
        "add",
        &format!("{}/24", site.host_address(number)),
        "dev",
        &interface_name(client_port),
    ]);
    host.run(["ip", "link", "set", &interface_name(client_port), "up"]);
}

/// Connects a host, mounts the share with default options, and returns the path of the record file.
fn connect_and_mount_share(lab: &Lab, site: &Site, (host, number): &(Host, u8)) -> PathBuf {
    connect(lab, site, host, *number);
    host.run([
        "mount",
        "-t",
        "nfs4",
        &format!("{}:{SHARE}", site.virtual_address()),
        "/mnt",
    ]);
    host.path_from_test_process(Path::new("/mnt/records"))
}

fn try_lock(path: &Path) -> Result<File, Errno> {
    let file = File::options()
        .write(true)
        .create(true)
        .truncate(false)
        .open(path)
        .expect("open the file");
    fcntl_lock(&file, FlockOperation::NonBlockingLockExclusive).map(|()| file)
}

struct Writer {
    /// The duration of each write.
    durations: Receiver<Duration>,
    stop_tx: Sender<()>,
    thread: JoinHandle<usize>,
}

impl Writer {
    fn start(path: &Path) -> Writer {
        let mut file = try_lock(path).expect("the lock is free");
        let ((duration_tx, durations), (stop_tx, stop_rx)) = (channel(), channel());
        let thread = std::thread::spawn(move || {
            let mut count = 0;
            while stop_rx.recv_timeout(PACE) == Err(RecvTimeoutError::Timeout) {
                let started = Instant::now();
                file.write_all(&build_record(count))
                    .and_then(|()| file.sync_all())
                    .unwrap_or_else(|err| panic!("record {count}: {err}"));
                count += 1;
                let _ = duration_tx.send(started.elapsed());
            }
            count
        });
        Writer {
            durations,
            stop_tx,
            thread,
        }
    }

    /// Asserts that the writer continues after `event` and keeps its lock. A second NFS client
    /// tries to lock the file through the path `rival` immediately, racing with the writer's lock
    /// reclaim, and again afterwards.
    fn assert_writes_continue_after(&self, event: &str, rival: &Path) {
        let started = Instant::now();
        assert_eq!(
            try_lock(rival).err(),
            Some(Errno::AGAIN),
            "the lock during {event}"
        );
        let opened = started.elapsed();
        let mut durations: Vec<_> = self.durations.try_iter().collect();
        durations.extend((0..RECORDS_PER_STEP).map(|_| {
            self.durations
                .recv_timeout(2 * REACTION_TIMEOUT)
                .expect("the writer makes progress")
        }));
        assert_eq!(
            try_lock(rival).err(),
            Some(Errno::AGAIN),
            "the lock after {event}"
        );
        eprintln!(
            "{event}: longest pause {:.2?}; another client's open took {opened:.2?}",
            durations.iter().max().expect("there are samples")
        );
    }

    /// Stops the writer and returns the number of acknowledged records.
    fn stop(self) -> usize {
        drop(self.stop_tx);
        self.thread.join().expect("no call of the writer fails")
    }
}

/// Powers off the node after TCP has acknowledged a request. The NFS client then has nothing to
/// retransmit, so it sends no packet that would reveal the broken connection.
fn power_off_during_request(node: &mut Node, client: &Host, writer: &Writer) {
    let connection = client.run(["ss", "-Htn", "state", "established", "dport", "2049"]);
    let client_address = connection
        .split_whitespace()
        .nth(2)
        .expect("the client is connected");
    let connections_file = node
        .host
        .path_from_test_process(&Path::new(STATE).join("connections"));
    wait_until("the connection is recorded", || {
        fs::read_to_string(&connections_file).is_ok_and(|all| all.contains(client_address))
    });
    // Start the process that cuts the link now. One started while the writer is blocked would close
    // its inherited descriptor of the NFS file and block too.
    let mut link_cutter = Command::new("nsenter");
    link_cutter.args([
        "-n",
        "-t",
        &node.host.init_pid().to_string(),
        "sh",
        "-c",
        "echo; read _; ip link set eth0 down",
    ]);
    let mut link_cutter = link_cutter
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("run nsenter");
    link_cutter
        .stdout
        .as_mut()
        .expect("it is piped")
        .read_exact(&mut [0])
        .expect("it has started");
    node.freeze();
    wait_until("the writer is blocked", || {
        writer.durations.try_iter().count() == 0 && writer.durations.recv_timeout(3 * PACE).is_err()
    });
    // Match a socket to port 2049 (0x0801) that is established and has no unacknowledged data.
    let sockets = format!("/proc/{}/net/tcp", client.init_pid());
    wait_until("its request has arrived", || {
        fs::read_to_string(&sockets).is_ok_and(|all| all.contains(":0801 01 00000000:"))
    });
    assert!(link_cutter.wait().expect("take the link down").success());
    node.power_off();
}

#[test]
fn nfs_client_keeps_writing_and_keeps_lock_across_failover() {
    run_scenario_in_guest("c-nfs", LIMIT, |lab| {
        let setup = Setup {
            witness: true,
            ..Setup::default()
        };
        let mut site = Site::create_without_module(
            lab,
            setup,
            vec![SHARE.into(), STATE.into()],
            Box::new(boot),
        );
        site.nodes[0].host.run(["chown", "nobody", SHARE]);
        let (clients, address) = (
            format!("clients={}/24", site.host_address(0)),
            format!("address={}/24", site.virtual_address()),
        );
        site.create_module_from_template("nfs", &[format!("directory={SHARE}"), clients, address]);
        let hosts = [("writer", 21), ("rival", 22), ("idler", 23)]
            .map(|(name, number)| (lab.start_host(name), number));
        let [writer_file, rival] =
            [0, 1].map(|which| connect_and_mount_share(lab, &site, &hosts[which]));
        let writer = Writer::start(&writer_file);
        writer.assert_writes_continue_after("the start", &rival);

        site.power_off(0);
        writer.assert_writes_continue_after("the host failure", &rival);
        site.power_on(0);
        wait_until_in_sync_with_primary(&site, 1);
        writer.assert_writes_continue_after("its return", &rival);
        for (event, to) in [("a switchover", 0), ("the switchover back", 1)] {
            site.nodes[1 - to].send_local_module_request("swap");
            wait_until_in_sync_with_primary(&site, to);
            writer.assert_writes_continue_after(event, &rival);
        }
        // The NFS grace period must wait for an idle client to reclaim its lock, but the writer
        // must not be delayed by it.
        let idle = try_lock(&connect_and_mount_share(lab, &site, &hosts[2]).with_file_name("idle"))
            .expect("that lock is free");
        power_off_during_request(&mut site.nodes[1], &hosts[0].0, &writer);
        writer.assert_writes_continue_after("a host failure during a request", &rival);
        assert_eq!(
            try_lock(&rival.with_file_name("idle")).err(),
            Some(Errno::AGAIN),
            "the lock of an idle client"
        );
        drop(idle);

        let count = writer.stop();
        let written: Vec<u8> = (0..count).flat_map(build_record).collect();
        try_lock(&rival).expect("the lock is free after the writer has exited");
        for path in [rival, site.nodes[0].backing_dir().join("records")] {
            assert!(
                fs::read(&path).expect("read the records") == written,
                "{} does not contain the {count} records",
                path.display()
            );
        }
        for (host, _) in &hosts {
            host.run(["umount", "/mnt"]);
        }
        eprintln!("{count} records");

        site.power_on(1);
        wait_until_in_sync_with_primary(&site, 0);
        routine::administer(lab, &mut site, &hosts[0].0);
    });
}
