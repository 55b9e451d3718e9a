//! The kernel's NFS server, made from the ready module, beneath real daemons. A client of the kernel holds one file open and locked,
//! and writes records with fsync through the death of the primary's host, its return, a swap and back, and a death in the middle
//! of a request. No call fails, no record is missing, and another client never gets the lock. Pauses are printed, not judged.

use rustix::fs::{FlockOperation, fcntl_lock};
use rustix::io::Errno;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tests::cluster::{Node, SOON, Setup, Site};
use tests::hosts::{Host, nic};
use tests::lab::Lab;
use tests::machines::scenario_in_guest;

const LIMIT: Duration = Duration::from_secs(900);
const SHARE: &str = "/srv/share";
const STATE: &str = "/var/lib/nfs/nfsdcld";
/// Between two records: a guest that never idles needs many seconds for each of its own.
const PACE: Duration = Duration::from_millis(50);
/// Records after each event.
const SOME: usize = 10;

/// The way to the share is another file system on each node, as on real ones.
const BOOT: &str = r#"set -e
for place in /run /srv; do mount -t tmpfs -o mode=755 tmpfs $place; done
mkdir -p /srv/share "$1/nfs/nfsdcld"
mount --bind "$1/nfs" /var/lib/nfs
touch /var/lib/nfs/etab
"#;

/// Looks seldom: every look is emulated.
fn until(what: &str, holds: impl Fn() -> bool) {
    let end = Instant::now() + SOON;
    while !holds() {
        assert!(Instant::now() < end, "not within {SOON:?}: {what}");
        std::thread::sleep(4 * PACE);
    }
}

fn wait_roles(site: &Site, leader: usize) {
    until("both are in sync", || {
        site.nodes[leader].shown()["phase"] == "Prim"
    });
    site.wait_roles(leader);
}

fn record(number: usize) -> Vec<u8> {
    format!("{number:15}\n").repeat(256).into_bytes()
}

/// Joins the network as host `number` and mounts the share with the defaults; the file.
fn mount(lab: &Lab, site: &Site, (host, number): &(Host, u8)) -> PathBuf {
    let [port, own] = lab.cable(&site.hub, host);
    site.hub
        .run(["ip", "link", "set", &nic(port), "master", "br0", "up"]);
    host.run([
        "ip",
        "address",
        "add",
        &format!("{}/24", site.address(*number)),
        "dev",
        &nic(own),
    ]);
    host.run(["ip", "link", "set", &nic(own), "up"]);
    host.run([
        "mount",
        "-t",
        "nfs4",
        &format!("{}:{SHARE}", site.virtual_address()),
        "/mnt",
    ]);
    host.view(Path::new("/mnt/records"))
}

fn locked(path: &Path) -> Result<File, Errno> {
    let file = File::options()
        .write(true)
        .create(true)
        .truncate(false)
        .open(path)
        .expect("open the file");
    fcntl_lock(&file, FlockOperation::NonBlockingLockExclusive).map(|()| file)
}

struct Writer {
    /// How long each record took.
    took: Receiver<Duration>,
    go_on: Sender<()>,
    thread: JoinHandle<usize>,
}

impl Writer {
    fn start(path: &Path) -> Writer {
        let mut file = locked(path).expect("nobody has the lock yet");
        let ((tell, took), (go_on, ended)) = (channel(), channel());
        let thread = std::thread::spawn(move || {
            let mut count = 0;
            while ended.recv_timeout(PACE) == Err(RecvTimeoutError::Timeout) {
                let begun = Instant::now();
                file.write_all(&record(count))
                    .and_then(|()| file.sync_all())
                    .unwrap_or_else(|why| panic!("record {count}: {why}"));
                count += 1;
                let _ = tell.send(begun.elapsed());
            }
            count
        });
        Writer {
            took,
            go_on,
            thread,
        }
    }

    /// The other client asks at once, so that it races with the writer's reclaim, and again afterwards.
    fn goes_on_after(&self, event: &str, rival: &Path) {
        let begun = Instant::now();
        assert_eq!(
            locked(rival).err(),
            Some(Errno::AGAIN),
            "the lock during {event}"
        );
        let opened = begun.elapsed();
        let mut took: Vec<_> = self.took.try_iter().collect();
        took.extend((0..SOME).map(|_| {
            self.took
                .recv_timeout(2 * SOON)
                .expect("the writer goes on")
        }));
        assert_eq!(
            locked(rival).err(),
            Some(Errno::AGAIN),
            "the lock after {event}"
        );
        eprintln!(
            "{event}: longest pause {:.2?}; another client's open took {opened:.2?}",
            took.iter().max().expect("there are some")
        );
    }

    /// The number of acknowledged records.
    fn end(self) -> usize {
        drop(self.go_on);
        self.thread.join().expect("no call of the writer fails")
    }
}

/// The node dies with a request that TCP has acknowledged: the client has nothing to send again, and is silent.
fn die_within_a_request(node: &mut Node, client: &Host, writer: &Writer) {
    let connection = client.run(["ss", "-Htn", "state", "established", "dport", "2049"]);
    let own = connection
        .split_whitespace()
        .nth(2)
        .expect("the client is connected");
    let noted = node.host.view(&Path::new(STATE).join("connections"));
    until("the connection is noted", || {
        fs::read_to_string(&noted).is_ok_and(|all| all.contains(own))
    });
    // No program can be started while the writer waits: it would close its copy of the file, and wait as well.
    let mut plug = Command::new("nsenter");
    plug.args([
        "-n",
        "-t",
        &node.host.first_process().to_string(),
        "sh",
        "-c",
        "echo; read _; ip link set eth0 down",
    ]);
    let mut plug = plug
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("run nsenter");
    plug.stdout
        .as_mut()
        .expect("it is piped")
        .read_exact(&mut [0])
        .expect("it has started");
    node.freeze();
    until("the writer stands still", || {
        writer.took.try_iter().count() == 0 && writer.took.recv_timeout(3 * PACE).is_err()
    });
    // Port 2049, established, nothing unacknowledged.
    let sockets = format!("/proc/{}/net/tcp", client.first_process());
    until("its request has arrived", || {
        fs::read_to_string(&sockets).is_ok_and(|all| all.contains(":0801 01 00000000:"))
    });
    assert!(plug.wait().expect("pull the plug").success());
    node.power_off();
}

#[test]
fn a_client_writes_on_and_keeps_its_lock() {
    scenario_in_guest("c-nfs", LIMIT, |lab| {
        let boot =
            |host: &Host| drop(host.run(["sh", "-c", BOOT, "-", &host.dir.display().to_string()]));
        let setup = Setup {
            witness: true,
            ..Setup::default()
        };
        let mut site =
            Site::for_template(lab, setup, vec![SHARE.into(), STATE.into()], Box::new(boot));
        site.nodes[0].host.run(["chown", "nobody", SHARE]);
        let (clients, address) = (
            format!("clients={}/24", site.address(0)),
            format!("address={}/24", site.virtual_address()),
        );
        site.make("nfs", &[format!("directory={SHARE}"), clients, address]);
        let hosts = [("writer", 21), ("rival", 22), ("idler", 23)]
            .map(|(name, number)| (lab.host(name), number));
        let [own, rival] = [0, 1].map(|which| mount(lab, &site, &hosts[which]));
        let writer = Writer::start(&own);
        writer.goes_on_after("the start", &rival);

        site.power_off(0);
        writer.goes_on_after("the host's death", &rival);
        site.power_on(0);
        wait_roles(&site, 1);
        writer.goes_on_after("its return", &rival);
        for (event, to) in [("a swap", 0), ("the swap back", 1)] {
            site.nodes[1 - to].order_here("swap");
            wait_roles(&site, to);
            writer.goes_on_after(event, &rival);
        }
        // The grace period has to wait for a client that does nothing, and the writer does not.
        let idle = locked(&mount(lab, &site, &hosts[2]).with_file_name("idle"))
            .expect("nobody has that lock");
        die_within_a_request(&mut site.nodes[1], &hosts[0].0, &writer);
        writer.goes_on_after("a death within a request", &rival);
        assert_eq!(
            locked(&rival.with_file_name("idle")).err(),
            Some(Errno::AGAIN),
            "the lock of a client that did nothing"
        );
        drop(idle);

        let count = writer.end();
        let written: Vec<u8> = (0..count).flat_map(record).collect();
        locked(&rival).expect("the lock is free when the writer has gone");
        for path in [rival, site.nodes[0].bare().join("records")] {
            assert!(
                fs::read(&path).expect("read the records") == written,
                "{} is not the {count} records",
                path.display()
            );
        }
        for (host, _) in &hosts {
            host.run(["umount", "/mnt"]);
        }
        eprintln!("{count} records");
    });
}
