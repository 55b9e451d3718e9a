//! Receives the guests' serial output on the hub: the lines that each guest found at boot, and each
//! line that it has flushed.

use std::io::{BufRead, BufReader};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};
use tests::cluster::client::enter_namespace;

/// Without hardware virtualisation and on a busy machine, a guest can take over two minutes to boot
/// and seconds per line.
const TIMEOUT: Duration = Duration::from_secs(240);
/// The port on the hub (the test host that connects the nodes) to which the guests' serial lines
/// connect.
pub const PORT: u16 = 7010;

#[derive(Default)]
struct Reports {
    /// For each boot: the node, the last line that the guest found, and the highest line
    /// acknowledged before that.
    boots: Vec<(String, u64, u64)>,
    /// The node that acknowledged last, and the highest acknowledged line.
    last_node: String,
    acknowledged: u64,
    errors: Vec<String>,
}

/// Collects the reports that the guests send over their serial ports.
pub struct SerialMonitor {
    reports: Arc<(Mutex<Reports>, Condvar)>,
}

impl SerialMonitor {
    /// Listens in the network namespace of the host whose init process is `init_pid`.
    pub fn open(init_pid: i32, address: Ipv4Addr) -> SerialMonitor {
        let reports: Arc<(Mutex<Reports>, Condvar)> = Arc::default();
        let namespace = format!("/proc/{init_pid}/ns/net");
        let shared = reports.clone();
        let (ready, opened) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            enter_namespace(&namespace).expect("enter the hub's network");
            let listener =
                TcpListener::bind(SocketAddr::from((address, PORT))).expect("listen for guests");
            ready.send(()).expect("the caller is waiting");
            for stream in listener.incoming().flatten() {
                let reports = shared.clone();
                std::thread::spawn(move || read_guest_serial_output(&stream, &reports));
            }
        });
        opened.recv().expect("the listener opens");
        SerialMonitor { reports }
    }

    fn wait_for_guest_serial_output(
        &self,
        description: &str,
        condition: impl Fn(&Reports) -> bool,
    ) {
        let (lock, changed) = &*self.reports;
        let end = Instant::now() + TIMEOUT;
        let mut reports = lock.lock().expect("the lock is not poisoned");
        while !condition(&reports) {
            let (remaining, last) = (
                end.saturating_duration_since(Instant::now()),
                reports.acknowledged,
            );
            assert!(
                !remaining.is_zero() && reports.errors.is_empty(),
                "timed out after {TIMEOUT:?} waiting for {description}: at line {last}, {:?}",
                reports.errors
            );
            reports = changed
                .wait_timeout(reports, remaining)
                .expect("the lock is not poisoned")
                .0;
        }
    }

    /// Waits until the guest on `node` has acknowledged `n` more lines, and returns the highest
    /// line.
    pub fn wait_for_acks(&self, node: &str, n: u64) -> u64 {
        let wanted = self
            .reports
            .0
            .lock()
            .expect("the lock is not poisoned")
            .acknowledged
            + n;
        self.wait_for_guest_serial_output(&format!("line {wanted} on {node}"), |reports| {
            reports.last_node == node && reports.acknowledged >= wanted
        });
        self.reports
            .0
            .lock()
            .expect("the lock is not poisoned")
            .acknowledged
    }

    /// Waits until the guest has booted `times` times, and asserts that it booted on `node` and
    /// found all acknowledged lines on its disk.
    pub fn wait_for_boot(&self, times: usize, node: &str) {
        self.wait_for_guest_serial_output(&format!("a boot on {node}"), |reports| {
            reports.boots.len() >= times
        });
        let (by, found, acked) = self
            .reports
            .0
            .lock()
            .expect("the lock is not poisoned")
            .boots[times - 1]
            .clone();
        assert_eq!(by, node);
        assert!(
            found >= acked,
            "line {acked} was acknowledged, but the guest on {node} has only {found}"
        );
        eprintln!("the guest on {node} has {found} lines, {acked} were acknowledged: lost 0");
    }
}

/// Reads one guest's reports. The node is identified by its address, and only complete lines count.
fn read_guest_serial_output(stream: &TcpStream, reports: &(Mutex<Reports>, Condvar)) {
    let Ok(SocketAddr::V4(from)) = stream.peer_addr() else {
        return;
    };
    let node = if from.ip().octets()[3] == 1 { "a" } else { "b" };
    // A host that was powered off never closes its connection, so this thread ends with the test.
    for line in BufReader::new(stream).lines().map_while(Result::ok) {
        let mut state = reports.0.lock().expect("the lock is not poisoned");
        let fields: Vec<&str> = line.split_whitespace().collect();
        let number = |word: &str| word.parse::<u64>().unwrap_or_default();
        match fields[..] {
            ["found", last, "of", lines] if last == lines => {
                let acked = state.acknowledged;
                state.boots.push((node.to_owned(), number(last), acked));
            }
            ["ack", n] => {
                (state.last_node, state.acknowledged) =
                    (node.to_owned(), number(n).max(state.acknowledged))
            }
            [] => {}
            _ => state.errors.push(format!("{node}: {line}")),
        }
        reports.1.notify_all();
    }
}
