//! The ledger application: workers that write, and tell the outside what was acknowledged.
//!
//! A worker does one operation after the other. Before each it prints `S WORKER N KIND PLACE LENGTH DIGEST`,
//! after the system calls returned `A WORKER N NANOSECONDS`. Kinds, and what `PLACE` means:
//! * `slot`: 4 KiB in place at byte PLACE of `slots-WORKER`; `durable` the same and fdatasync;
//! * `append`: LENGTH bytes at the end, which is byte PLACE, of `log-WORKER`;
//! * `publish`: a new file is written, then renamed over `doc-WORKER-PLACE`.
//!
//! A record is `USLEDGR1`, worker u32, zero u32, N u64, length u32, zero u32 (little endian), filling, and
//! the first 16 bytes of the BLAKE3 digest of all that. `check.rs` reads it with code of its own.
//!
//! The ledger application as a service: does on its files what clients ask for, and answers when it is done.
//!
//! It greets with `HOST RUN`, one line. A request is a line `WORKER KIND PLACE LENGTH` and the record; the answer is a line:
//! the nanoseconds that the system calls took, or `E REASON`. Each connection is one worker, with files of its own.
//!
//! A client of the ledger application: it knows the virtual address and nothing else.
//!
//! It says what `ledger.rs` says, and `H WORKER HOST` when a connection serves, `X WORKER` when it is over. A worker is
//! one connection: after a loss the next one writes files of its own, so that what was acknowledged before can be
//! compared while work goes on. Ends when its input does.

use super::{failed, together};
use fsrepl::node::options::Outcome;
use std::fmt::Write as _;
use std::fs::{self, File, OpenOptions};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

const SLOT: usize = 4096;
const SLOTS: u64 = 64;
const DOCUMENTS: u64 = 16;
const HEADER: usize = 32;
const DIGEST: usize = 16;
/// Every so many operations, one waits for the disks.
const DURABLE_EVERY: u64 = 250;

/// When a worker stops.
#[derive(Clone, Copy, Debug)]
pub enum Until {
    Time(Instant),
    #[cfg(test)]
    Operations(u64),
}

impl Until {
    fn reached(self, _done: u64) -> bool {
        match self {
            Until::Time(end) => Instant::now() >= end,
            #[cfg(test)]
            Until::Operations(wanted) => _done >= wanted,
        }
    }
}

/// Runs `workers` workers beneath `dir`; what they say goes to `out`, whole lines in one write.
pub fn run(dir: &Path, workers: u32, until: Until, out: impl Write + Send) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    let out = Mutex::new(out);
    together(workers, |id| Worker::open(dir, id)?.run(until, &out)).map(drop)
}

struct Worker {
    id: u32,
    store: Store,
    log_end: u64,
}

/// The files of one worker.
pub struct Store {
    id: u32,
    dir: PathBuf,
    slots: File,
    log: File,
}

/// An operation before it is done.
pub struct Operation {
    /// See above.
    pub kind: &'static str,
    /// See above.
    pub place: u64,
    /// What is written.
    pub record: Vec<u8>,
}

impl Worker {
    fn open(dir: &Path, id: u32) -> io::Result<Worker> {
        Ok(Worker {
            id,
            store: Store::open(dir, id)?,
            log_end: 0,
        })
    }

    fn run(&mut self, until: Until, out: &Mutex<impl Write>) -> io::Result<()> {
        let mut said = String::new();
        let mut n = 0;
        while !until.reached(n) {
            let operation = plan(self.id, n, &mut self.log_end);
            let _ = writeln!(said, "{}", announce(self.id, n, &operation));
            say(out, &mut said)?;
            let start = Instant::now();
            self.store
                .perform(operation.kind, operation.place, &operation.record)?;
            // Goes out with the next announcement: one write for both.
            let _ = writeln!(said, "A {} {n} {}", self.id, start.elapsed().as_nanos());
            n += 1;
        }
        say(out, &mut said)
    }
}

/// What worker `id` does as its operation `n`. `log_end`: where its log ends, and will end then.
pub fn plan(id: u32, n: u64, log_end: &mut u64) -> Operation {
    let (kind, place, length) = match n % 10 {
        _ if n % DURABLE_EVERY == DURABLE_EVERY - 1 => ("durable", slot_of(n), SLOT),
        0..=5 => ("slot", slot_of(n), SLOT),
        6..=8 => ("append", *log_end, 100 + (n * 37 % 800) as usize),
        _ => (
            "publish",
            n / 10 % DOCUMENTS,
            1024 + (n * 101 % 12_000) as usize,
        ),
    };
    if kind == "append" {
        *log_end += length as u64;
    }
    Operation {
        kind,
        place,
        record: record(id, n, length),
    }
}

/// The line before an operation.
pub fn announce(id: u32, n: u64, operation: &Operation) -> String {
    let record = &operation.record;
    let digest = &record[record.len() - DIGEST..];
    let mut line = format!(
        "S {id} {n} {} {} {} ",
        operation.kind,
        operation.place,
        record.len()
    );
    digest.iter().for_each(|byte| {
        let _ = write!(line, "{byte:02x}");
    });
    line
}

impl Store {
    /// New files in `dir`.
    pub fn open(dir: &Path, id: u32) -> io::Result<Store> {
        let slots = OpenOptions::new()
            .create_new(true)
            .write(true)
            .open(dir.join(format!("slots-{id}")))?;
        let log = OpenOptions::new()
            .create_new(true)
            .append(true)
            .open(dir.join(format!("log-{id}")))?;
        Ok(Store {
            id,
            dir: dir.into(),
            slots,
            log,
        })
    }

    /// Does it; when it returns, the operating system has acknowledged it.
    pub fn perform(&mut self, kind: &str, place: u64, record: &[u8]) -> io::Result<()> {
        match kind {
            "append" => self.log.write_all(record),
            "publish" => self.publish(place, record),
            kind => {
                self.slots.write_all_at(record, place)?;
                if kind == "durable" {
                    self.slots.sync_data()
                } else {
                    Ok(())
                }
            }
        }
    }

    fn publish(&self, document: u64, record: &[u8]) -> io::Result<()> {
        let new = self.dir.join(format!("new-{}", self.id));
        let mut file = File::create(&new)?;
        let (head, tail) = record.split_at(record.len() / 2);
        file.write_all(head)?;
        file.write_all(tail)?;
        drop(file);
        fs::rename(&new, self.dir.join(format!("doc-{}-{document}", self.id)))
    }
}

/// Not simply the next slot: 61 has no factor in common with the number of slots.
fn slot_of(n: u64) -> u64 {
    n * 61 % SLOTS * SLOT as u64
}

fn record(worker: u32, n: u64, length: usize) -> Vec<u8> {
    let mut record = Vec::with_capacity(length);
    record.extend_from_slice(b"USLEDGR1");
    record.extend_from_slice(&worker.to_le_bytes());
    record.extend_from_slice(&[0; 4]);
    record.extend_from_slice(&n.to_le_bytes());
    record.extend_from_slice(&(length as u32).to_le_bytes());
    record.extend_from_slice(&[0; 4]);
    debug_assert_eq!(record.len(), HEADER);
    let seed = n.wrapping_mul(31).wrapping_add(worker.into());
    record.extend((0..length - HEADER - DIGEST).map(|i| (seed.wrapping_add(i as u64) % 251) as u8));
    let digest = blake3::hash(&record);
    record.extend_from_slice(&digest.as_bytes()[..DIGEST]);
    record
}

/// One write for whole lines: a pipe takes them all or none, so that a killed worker leaves no half line.
fn say(out: &Mutex<impl Write>, said: &mut String) -> io::Result<()> {
    let mut out = out.lock().unwrap_or_else(PoisonError::into_inner);
    out.write_all(said.as_bytes())?;
    out.flush()?;
    said.clear();
    Ok(())
}

/// Longest record of the ledger; a request for more is nonsense.
const RECORD: usize = 64 * 1024;
/// An address that was just added may not be usable at once.
const BIND: Duration = Duration::from_secs(5);

/// Serves until it is killed.
pub fn server(dir: &Path, listen: SocketAddr) -> Outcome {
    let cannot = failed("the ledger application cannot serve");
    fs::create_dir_all(dir).map_err(cannot)?;
    let host = fs::read_to_string("/proc/sys/kernel/hostname").map_err(cannot)?;
    let greeting: Arc<str> = format!(
        "{} {}-{:?}\n",
        host.trim(),
        std::process::id(),
        Instant::now()
    )
    .replace(": ", ":")
    .into();
    let listener = bind(listen).map_err(cannot)?;
    loop {
        let Ok((client, _)) = listener.accept() else {
            continue;
        };
        let (dir, greeting) = (dir.to_owned(), greeting.clone());
        std::thread::spawn(move || {
            // A client that is gone needs no answer.
            let _ = serve(client, dir, &greeting);
        });
    }
}

fn bind(listen: SocketAddr) -> io::Result<TcpListener> {
    let until = Instant::now() + BIND;
    loop {
        match TcpListener::bind(listen) {
            Err(_) if Instant::now() < until => std::thread::sleep(Duration::from_millis(10)),
            bound => return bound,
        }
    }
}

fn serve(client: TcpStream, dir: PathBuf, greeting: &str) -> io::Result<()> {
    client.set_nodelay(true)?;
    let mut answers = client.try_clone()?;
    answers.write_all(greeting.as_bytes())?;
    let mut requests = BufReader::new(client);
    let (mut store, mut line, mut record) = (None, String::new(), Vec::new());
    while requests.read_line(&mut line)? > 0 {
        let (worker, kind, place, length) = request(&line).ok_or(io::ErrorKind::InvalidData)?;
        record.resize(length, 0);
        requests.read_exact(&mut record)?;
        match perform(&mut store, &dir, worker, &kind, place, &record) {
            Ok(time) => answers.write_all(format!("{}\n", time.as_nanos()).as_bytes())?,
            Err(why) => {
                answers.write_all(format!("E {why}\n").as_bytes())?;
                return Err(why);
            }
        }
        line.clear();
    }
    Ok(())
}

fn perform(
    store: &mut Option<Store>,
    dir: &Path,
    worker: u32,
    kind: &str,
    place: u64,
    record: &[u8],
) -> io::Result<Duration> {
    let start = Instant::now();
    let store = match store {
        Some(store) => store,
        None => store.insert(Store::open(dir, worker)?),
    };
    store.perform(kind, place, record)?;
    Ok(start.elapsed())
}

fn request(line: &str) -> Option<(u32, String, u64, usize)> {
    let mut words = line.split_whitespace();
    let request = (
        words.next()?.parse().ok()?,
        words.next()?.to_owned(),
        words.next()?.parse().ok()?,
        words.next()?.parse().ok()?,
    );
    (request.3 <= RECORD).then_some(request)
}

/// Longest that one attempt to connect takes.
const CONNECT: Duration = Duration::from_millis(100);
/// Silence after which a client looks whether somebody else serves.
const SILENCE: Duration = Duration::from_millis(100);
/// Between two attempts.
const PAUSE: Duration = Duration::from_millis(5);

/// Set when the demo has closed this process' input.
pub fn until_told() -> Arc<AtomicBool> {
    let told = Arc::new(AtomicBool::new(false));
    let flag = told.clone();
    std::thread::spawn(move || {
        let _ = io::stdin().read_to_end(&mut Vec::new());
        flag.store(true, Relaxed);
    });
    told
}

/// Whole lines in one write.
pub fn client_say(line: &str) -> io::Result<()> {
    let mut out = io::stdout().lock();
    out.write_all(line.as_bytes())?;
    out.flush()
}

/// Works until it is told to end.
pub fn client(to: SocketAddr, workers: u32) -> Outcome {
    let (told, next) = (until_told(), AtomicU32::new(0));
    let work = |_| -> io::Result<()> {
        let mut server = None;
        while !told.load(Relaxed) {
            match server.take().or_else(|| Server::find(to)) {
                Some(found) => server = session(found, to, next.fetch_add(1, Relaxed), &told)?,
                None => std::thread::sleep(PAUSE),
            }
        }
        Ok(())
    };
    together(workers, work)
        .map(drop)
        .map_err(failed("the ledger's client ended"))
}

/// A connection to whoever serves.
struct Server {
    host: String,
    run: String,
    answers: BufReader<TcpStream>,
}

impl Server {
    fn find(to: SocketAddr) -> Option<Server> {
        let stream = TcpStream::connect_timeout(&to, CONNECT).ok()?;
        stream.set_nodelay(true).ok()?;
        stream.set_read_timeout(Some(SILENCE)).ok()?;
        let (mut answers, mut greeting) = (BufReader::new(stream), String::new());
        answers.read_line(&mut greeting).ok()?;
        let (host, run) = greeting.trim_end().split_once(' ')?;
        Some(Server {
            host: host.to_owned(),
            run: run.to_owned(),
            answers,
        })
    }

    /// The answer; none when the connection is over. When somebody else serves meanwhile, it is `successor`.
    fn answer(&mut self, to: SocketAddr, successor: &mut Option<Server>) -> Option<u64> {
        let mut answer = Vec::new();
        loop {
            match self.answers.read_until(b'\n', &mut answer) {
                Ok(_) if answer.ends_with(b"\n") => {
                    return std::str::from_utf8(&answer).ok()?.trim().parse().ok();
                }
                Ok(_) => return None,
                Err(why)
                    if matches!(
                        why.kind(),
                        io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut
                    ) =>
                {
                    *successor = Server::find(to).filter(|other| other.run != self.run);
                    if successor.is_some() {
                        return None;
                    }
                }
                Err(_) => return None,
            }
        }
    }
}

/// One connection to its end; who serves next, if that is known.
fn session(
    mut server: Server,
    to: SocketAddr,
    id: u32,
    told: &AtomicBool,
) -> io::Result<Option<Server>> {
    client_say(&format!("H {id} {}\n", server.host))?;
    let (mut n, mut log_end, mut successor) = (0, 0, None);
    while !told.load(Relaxed) {
        let operation = plan(id, n, &mut log_end);
        client_say(&format!("{}\n", announce(id, n, &operation)))?;
        let mut request = format!(
            "{id} {} {} {}\n",
            operation.kind,
            operation.place,
            operation.record.len()
        )
        .into_bytes();
        request.extend_from_slice(&operation.record);
        let answer = match server.answers.get_mut().write_all(&request) {
            Ok(()) => server.answer(to, &mut successor),
            Err(_) => None,
        };
        let Some(nanoseconds) = answer else { break };
        client_say(&format!("A {id} {n} {nanoseconds}\n"))?;
        n += 1;
    }
    if n == 0 {
        // It answers, and cannot work.
        std::thread::sleep(SILENCE);
    }
    client_say(&format!("X {id}\n"))?;
    Ok(successor)
}
