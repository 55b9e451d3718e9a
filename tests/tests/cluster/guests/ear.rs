//! What guests say to the hub over their serial lines: the lines they had when they came up, and each that they have flushed.

use std::io::{BufRead, BufReader};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};
use tests::cluster::client::enter;

/// A guest without hardware support, on a busy machine: it boots for more than two minutes, and may take seconds for one line.
const PATIENCE: Duration = Duration::from_secs(240);
/// Where guests say what they have done.
pub const PORT: u16 = 7010;

#[derive(Default)]
struct Heard {
    /// Node, the line it had when its guest came up, and the highest that had been acknowledged by then.
    found: Vec<(String, u64, u64)>,
    /// Node that said it last, and the highest line that was acknowledged.
    by: String,
    acknowledged: u64,
    broken: Vec<String>,
}

/// What guests say to the hub.
pub struct Ear {
    heard: Arc<(Mutex<Heard>, Condvar)>,
}

impl Ear {
    /// Listens in the network of the host with this first process.
    pub fn open(first_process: i32, address: Ipv4Addr) -> Ear {
        let heard: Arc<(Mutex<Heard>, Condvar)> = Arc::default();
        let namespace = format!("/proc/{first_process}/ns/net");
        let of_thread = heard.clone();
        let (ready, opened) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            enter(&namespace).expect("enter the hub's network");
            let listener =
                TcpListener::bind(SocketAddr::from((address, PORT))).expect("listen for guests");
            ready.send(()).expect("somebody waits for it");
            for stream in listener.incoming().flatten() {
                let heard = of_thread.clone();
                std::thread::spawn(move || listen(&stream, &heard));
            }
        });
        opened.recv().expect("the listener opens");
        Ear { heard }
    }

    fn wait(&self, what: &str, enough: impl Fn(&Heard) -> bool) {
        let (lock, changed) = &*self.heard;
        let end = Instant::now() + PATIENCE;
        let mut heard = lock.lock().expect("no panic under this lock");
        while !enough(&heard) {
            let (left, last) = (
                end.saturating_duration_since(Instant::now()),
                heard.acknowledged,
            );
            assert!(
                !left.is_zero() && heard.broken.is_empty(),
                "not {what} within {PATIENCE:?}: at line {last}, {:?}",
                heard.broken
            );
            heard = changed
                .wait_timeout(heard, left)
                .expect("no panic under this lock")
                .0;
        }
    }

    /// Waits for `n` more lines acknowledged by the guest on `node`; the highest so far.
    pub fn wait_by(&self, node: &str, n: u64) -> u64 {
        let wanted = self
            .heard
            .0
            .lock()
            .expect("no panic under this lock")
            .acknowledged
            + n;
        self.wait(&format!("line {wanted} on {node}"), |heard| {
            heard.by == node && heard.acknowledged >= wanted
        });
        self.heard
            .0
            .lock()
            .expect("no panic under this lock")
            .acknowledged
    }

    /// Waits until a guest has come up `times` times in all; the last of them on `node`, with all lines that were acknowledged.
    pub fn wait_found(&self, times: usize, node: &str) {
        self.wait(&format!("up on {node}"), |heard| heard.found.len() >= times);
        let (by, found, told) =
            self.heard.0.lock().expect("no panic under this lock").found[times - 1].clone();
        assert_eq!(by, node);
        assert!(
            found >= told,
            "line {told} was acknowledged, the guest on {node} has {found}"
        );
        eprintln!("the guest on {node} has {found} lines, {told} were acknowledged: lost 0");
    }
}

/// The node is known by its address; a line counts when it is whole.
fn listen(stream: &TcpStream, heard: &(Mutex<Heard>, Condvar)) {
    let Ok(SocketAddr::V4(from)) = stream.peer_addr() else {
        return;
    };
    let node = if from.ip().octets()[3] == 1 { "a" } else { "b" };
    // A host that is gone says nothing more; its connection ends with the test.
    for line in BufReader::new(stream).lines().map_while(Result::ok) {
        let mut heard_now = heard.0.lock().expect("no panic under this lock");
        let words: Vec<&str> = line.split_whitespace().collect();
        let number = |word: &str| word.parse::<u64>().unwrap_or_default();
        match words[..] {
            ["found", last, "of", lines] if last == lines => {
                let told = heard_now.acknowledged;
                heard_now.found.push((node.to_owned(), number(last), told));
            }
            ["ack", n] => {
                (heard_now.by, heard_now.acknowledged) =
                    (node.to_owned(), number(n).max(heard_now.acknowledged))
            }
            [] => {}
            _ => heard_now.broken.push(format!("{node}: {line}")),
        }
        heard.1.notify_all();
    }
}
