//! The ledger application: a write workload that reports which operations were acknowledged.
//!
//! A worker performs one operation at a time. Before each, it prints `S WORKER N KIND PLACE LENGTH
//! DIGEST`. After the system calls have returned, it prints `A WORKER N NANOSECONDS`. The kinds
//! are:
//!
//! - `slot`: overwrite 4 KiB at byte offset PLACE of `slots-WORKER`.
//! - `durable`: the same, followed by fdatasync.
//! - `append`: append LENGTH bytes to `log-WORKER`, whose size is PLACE.
//! - `publish`: write a new file and rename it over `doc-WORKER-PLACE`.
//!
//! A record consists of `USLEDGR1`, worker (u32), zero (u32), N (u64), length (u32) and zero (u32),
//! all little endian, then filler, and the first 16 bytes of the BLAKE3 digest of everything
//! before. `check.rs` parses it with independent code.
//!
//! # Server
//! The server performs the operations that clients request, and responds when they are complete. It
//! greets with the line `HOST RUN`. A request is the line `WORKER KIND PLACE LENGTH`, followed by
//! the record. The response is one line with the duration of the system calls in nanoseconds, or `E
//! REASON`. Each connection is one worker with its own files.
//!
//! # Client
//! The client knows only the virtual address. It prints the same lines as a local worker, and also
//! `H WORKER HOST` when a connection is established and `X WORKER` when it closes. After a lost
//! connection, a new worker writes to new files, so that earlier acknowledged data can be checked
//! while the workload continues. The client exits when its stdin is closed.

use super::{io_error_mapper, run_parallel};
use fsrepl::engine::options::EngineResult;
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
/// One in this many operations is `durable`: its write is followed by fdatasync.
const DURABLE_EVERY: u64 = 250;

/// The condition on which a worker thread of the ledger application stops writing.
#[derive(Clone, Copy, Debug)]
pub enum StopCondition {
    Time(Instant),
    #[cfg(test)]
    Operations(u64),
}

impl StopCondition {
    fn is_met(self, _done: u64) -> bool {
        match self {
            StopCondition::Time(end) => Instant::now() >= end,
            #[cfg(test)]
            StopCondition::Operations(wanted) => _done >= wanted,
        }
    }
}

/// Runs `workers` workers in `dir`. Their report lines go to `out`, each in a single write.
pub fn run_write_workers(
    dir: &Path,
    workers: u32,
    until: StopCondition,
    out: impl Write + Send,
) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    let out = Mutex::new(out);
    run_parallel(workers, |id| Worker::open(dir, id)?.run(until, &out)).map(drop)
}

struct Worker {
    id: u32,
    store: WorkerFiles,
    log_end: u64,
}

/// The files of one worker.
pub struct WorkerFiles {
    id: u32,
    dir: PathBuf,
    slots: File,
    log: File,
}

/// A planned operation.
pub struct Operation {
    /// The kind of operation, as listed in the module documentation.
    pub kind: &'static str,
    /// The byte offset, or the document number for `publish`.
    pub position: u64,
    /// The data to write.
    pub record: Vec<u8>,
}

impl Worker {
    fn open(dir: &Path, id: u32) -> io::Result<Worker> {
        Ok(Worker {
            id,
            store: WorkerFiles::open(dir, id)?,
            log_end: 0,
        })
    }

    fn run(&mut self, until: StopCondition, out: &Mutex<impl Write>) -> io::Result<()> {
        let mut pending_lines = String::new();
        let mut n = 0;
        while !until.is_met(n) {
            let operation = build_write_operation(self.id, n, &mut self.log_end);
            let _ = writeln!(
                pending_lines,
                "{}",
                format_operation_start_line(self.id, n, &operation)
            );
            flush_lines(out, &mut pending_lines)?;
            let start = Instant::now();
            self.store
                .perform_operation(operation.kind, operation.position, &operation.record)?;
            // The acknowledgement line is buffered and written with the next operation's start
            // line, to save a write.
            let _ = writeln!(
                pending_lines,
                "A {} {n} {}",
                self.id,
                start.elapsed().as_nanos()
            );
            n += 1;
        }
        flush_lines(out, &mut pending_lines)
    }
}

/// Builds operation number `n` of worker `id` without performing it. `log_end` is the size of the
/// worker's append-only file, and is advanced for an append.
pub fn build_write_operation(id: u32, n: u64, log_end: &mut u64) -> Operation {
    let (kind, position, length) = match n % 10 {
        _ if n % DURABLE_EVERY == DURABLE_EVERY - 1 => {
            ("durable", block_offset_for_operation(n), SLOT)
        }
        0..=5 => ("slot", block_offset_for_operation(n), SLOT),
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
        position,
        record: build_record(id, n, length),
    }
}

/// Returns the start line (`S WORKER N ...`) that a worker prints before it performs an operation.
pub fn format_operation_start_line(id: u32, n: u64, operation: &Operation) -> String {
    let record = &operation.record;
    let digest = &record[record.len() - DIGEST..];
    let mut line = format!(
        "S {id} {n} {} {} {} ",
        operation.kind,
        operation.position,
        record.len()
    );
    digest.iter().for_each(|byte| {
        let _ = write!(line, "{byte:02x}");
    });
    line
}

impl WorkerFiles {
    /// Creates the files of worker `id` in `dir`.
    pub fn open(dir: &Path, id: u32) -> io::Result<WorkerFiles> {
        let slots = OpenOptions::new()
            .create_new(true)
            .write(true)
            .open(dir.join(format!("slots-{id}")))?;
        let log = OpenOptions::new()
            .create_new(true)
            .append(true)
            .open(dir.join(format!("log-{id}")))?;
        Ok(WorkerFiles {
            id,
            dir: dir.into(),
            slots,
            log,
        })
    }

    /// Performs an operation. The operating system has acknowledged it when this returns.
    pub fn perform_operation(
        &mut self,
        kind: &str,
        position: u64,
        record: &[u8],
    ) -> io::Result<()> {
        match kind {
            "append" => self.log.write_all(record),
            "publish" => self.replace_document_by_rename(position, record),
            kind => {
                self.slots.write_all_at(record, position)?;
                if kind == "durable" {
                    self.slots.sync_data()
                } else {
                    Ok(())
                }
            }
        }
    }

    fn replace_document_by_rename(&self, document: u64, record: &[u8]) -> io::Result<()> {
        let new = self.dir.join(format!("new-{}", self.id));
        let mut file = File::create(&new)?;
        let (head, tail) = record.split_at(record.len() / 2);
        file.write_all(head)?;
        file.write_all(tail)?;
        drop(file);
        fs::rename(&new, self.dir.join(format!("doc-{}-{document}", self.id)))
    }
}

/// Returns the byte offset of the 4 KiB block (slot) that operation `n` overwrites. 61 is coprime
/// to the number of slots, so all slots are visited in a scattered order.
fn block_offset_for_operation(n: u64) -> u64 {
    n * 61 % SLOTS * SLOT as u64
}

fn build_record(worker: u32, n: u64, length: usize) -> Vec<u8> {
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

/// Writes the buffered lines in one call. A small write to a pipe is atomic, so a killed worker
/// leaves no partial line.
fn flush_lines(out: &Mutex<impl Write>, pending_lines: &mut String) -> io::Result<()> {
    let mut out = out.lock().unwrap_or_else(PoisonError::into_inner);
    out.write_all(pending_lines.as_bytes())?;
    out.flush()?;
    pending_lines.clear();
    Ok(())
}

/// The maximum length of a record in bytes. A request for more is invalid.
const MAX_RECORD_LEN: usize = 64 * 1024;
/// The time for which binding is retried, because a newly added address may not be usable
/// immediately.
const BIND_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs the ledger server until the process is killed.
pub fn run_server(dir: &Path, listen: SocketAddr) -> EngineResult {
    let to_failure = io_error_mapper("cannot run the ledger server");
    fs::create_dir_all(dir).map_err(to_failure)?;
    let host = fs::read_to_string("/proc/sys/kernel/hostname").map_err(to_failure)?;
    let greeting: Arc<str> = format!(
        "{} {}-{:?}\n",
        host.trim(),
        std::process::id(),
        Instant::now()
    )
    .replace(": ", ":")
    .into();
    let listener = bind_with_retry(listen).map_err(to_failure)?;
    loop {
        let Ok((client, _)) = listener.accept() else {
            continue;
        };
        let (dir, greeting) = (dir.to_owned(), greeting.clone());
        std::thread::spawn(move || {
            // An error only closes this client's connection.
            let _ = serve_client(client, dir, &greeting);
        });
    }
}

fn bind_with_retry(listen: SocketAddr) -> io::Result<TcpListener> {
    let deadline = Instant::now() + BIND_TIMEOUT;
    loop {
        match TcpListener::bind(listen) {
            Err(_) if Instant::now() < deadline => std::thread::sleep(Duration::from_millis(10)),
            bound => return bound,
        }
    }
}

fn serve_client(client: TcpStream, dir: PathBuf, greeting: &str) -> io::Result<()> {
    client.set_nodelay(true)?;
    let mut responses = client.try_clone()?;
    responses.write_all(greeting.as_bytes())?;
    let mut requests = BufReader::new(client);
    let (mut store, mut line, mut record) = (None, String::new(), Vec::new());
    while requests.read_line(&mut line)? > 0 {
        let (worker, kind, position, length) =
            parse_request(&line).ok_or(io::ErrorKind::InvalidData)?;
        record.resize(length, 0);
        requests.read_exact(&mut record)?;
        match perform_operation(&mut store, &dir, worker, &kind, position, &record) {
            Ok(time) => responses.write_all(format!("{}\n", time.as_nanos()).as_bytes())?,
            Err(err) => {
                responses.write_all(format!("E {err}\n").as_bytes())?;
                return Err(err);
            }
        }
        line.clear();
    }
    Ok(())
}

fn perform_operation(
    store: &mut Option<WorkerFiles>,
    dir: &Path,
    worker: u32,
    kind: &str,
    position: u64,
    record: &[u8],
) -> io::Result<Duration> {
    let start = Instant::now();
    let store = match store {
        Some(store) => store,
        None => store.insert(WorkerFiles::open(dir, worker)?),
    };
    store.perform_operation(kind, position, record)?;
    Ok(start.elapsed())
}

fn parse_request(line: &str) -> Option<(u32, String, u64, usize)> {
    let mut fields = line.split_whitespace();
    let request = (
        fields.next()?.parse().ok()?,
        fields.next()?.to_owned(),
        fields.next()?.parse().ok()?,
        fields.next()?.parse().ok()?,
    );
    (request.3 <= MAX_RECORD_LEN).then_some(request)
}

/// The timeout for one connection attempt.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(100);
/// The time without a response after which a client checks whether another server has taken over.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(100);
/// The delay between connection attempts.
const RETRY_DELAY: Duration = Duration::from_millis(5);

/// Returns a flag that is set when the demo closes this process's stdin.
pub fn create_flag_set_when_stdin_closes() -> Arc<AtomicBool> {
    let stop = Arc::new(AtomicBool::new(false));
    let flag = stop.clone();
    std::thread::spawn(move || {
        let _ = io::stdin().read_to_end(&mut Vec::new());
        flag.store(true, Relaxed);
    });
    stop
}

/// Prints complete lines in a single write.
pub fn print_lines(line: &str) -> io::Result<()> {
    let mut out = io::stdout().lock();
    out.write_all(line.as_bytes())?;
    out.flush()
}

/// Runs the ledger client until its stdin is closed.
pub fn run_client(to: SocketAddr, workers: u32) -> EngineResult {
    let (stop, next) = (create_flag_set_when_stdin_closes(), AtomicU32::new(0));
    let work = |_| -> io::Result<()> {
        let mut server = None;
        while !stop.load(Relaxed) {
            match server.take().or_else(|| ServerConnection::connect(to)) {
                Some(found) => server = run_session(found, to, next.fetch_add(1, Relaxed), &stop)?,
                None => std::thread::sleep(RETRY_DELAY),
            }
        }
        Ok(())
    };
    run_parallel(workers, work)
        .map(drop)
        .map_err(io_error_mapper("the ledger client failed"))
}

/// A connection to the current server.
struct ServerConnection {
    host: String,
    run: String,
    responses: BufReader<TcpStream>,
}

impl ServerConnection {
    fn connect(to: SocketAddr) -> Option<ServerConnection> {
        let stream = TcpStream::connect_timeout(&to, CONNECT_TIMEOUT).ok()?;
        stream.set_nodelay(true).ok()?;
        stream.set_read_timeout(Some(RESPONSE_TIMEOUT)).ok()?;
        let (mut responses, mut greeting) = (BufReader::new(stream), String::new());
        responses.read_line(&mut greeting).ok()?;
        let (host, run) = greeting.trim_end().split_once(' ')?;
        Some(ServerConnection {
            host: host.to_owned(),
            run: run.to_owned(),
            responses,
        })
    }

    /// Reads a response, which is a duration in nanoseconds. Returns `None` if the connection has
    /// ended. If another server has taken over, the new connection is stored in `successor`.
    fn read_response(
        &mut self,
        to: SocketAddr,
        successor: &mut Option<ServerConnection>,
    ) -> Option<u64> {
        let mut response = Vec::new();
        loop {
            match self.responses.read_until(b'\n', &mut response) {
                Ok(_) if response.ends_with(b"\n") => {
                    return std::str::from_utf8(&response).ok()?.trim().parse().ok();
                }
                Ok(_) => return None,
                Err(err)
                    if matches!(
                        err.kind(),
                        io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut
                    ) =>
                {
                    *successor =
                        ServerConnection::connect(to).filter(|other| other.run != self.run);
                    if successor.is_some() {
                        return None;
                    }
                }
                Err(_) => return None,
            }
        }
    }
}

/// Uses one connection until it ends. Returns the connection to the next server, if one was found.
fn run_session(
    mut server: ServerConnection,
    to: SocketAddr,
    id: u32,
    stop: &AtomicBool,
) -> io::Result<Option<ServerConnection>> {
    print_lines(&format!("H {id} {}\n", server.host))?;
    let (mut n, mut log_end, mut successor) = (0, 0, None);
    while !stop.load(Relaxed) {
        let operation = build_write_operation(id, n, &mut log_end);
        print_lines(&format!(
            "{}\n",
            format_operation_start_line(id, n, &operation)
        ))?;
        let mut request = format!(
            "{id} {} {} {}\n",
            operation.kind,
            operation.position,
            operation.record.len()
        )
        .into_bytes();
        request.extend_from_slice(&operation.record);
        let response = match server.responses.get_mut().write_all(&request) {
            Ok(()) => server.read_response(to, &mut successor),
            Err(_) => None,
        };
        let Some(nanoseconds) = response else { break };
        print_lines(&format!("A {id} {n} {nanoseconds}\n"))?;
        n += 1;
    }
    if n == 0 {
        // The server accepts connections but fails requests, so avoid a busy loop.
        std::thread::sleep(RESPONSE_TIMEOUT);
    }
    print_lines(&format!("X {id}\n"))?;
    Ok(successor)
}
