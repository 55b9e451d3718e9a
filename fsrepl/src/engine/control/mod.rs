//! The control socket of a running engine. Each request and each response is one line of JSON.
//!
//! `docs/internals/formats.md` describes the format. A running engine holds a lock on a file next
//! to the socket, which the kernel releases when the engine dies. A socket without that lock is
//! stale.

pub mod api;
pub mod conflict_commands;
pub mod estimate;
pub mod handoff;
pub(super) mod responses;

use crate::limits::{
    CONTROL_CLIENTS, CONTROL_IDLE_TIMEOUT, CONTROL_LOCK_TIMEOUT, MAX_CONTROL_LINE,
};
use api::SCHEMA;
use fsrepl_types::report::{Cause, Failure, FailureKind};
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{FlockOperation, flock};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::Shutdown;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Handles a request. It is called from each client's thread.
type Handler = dyn Fn(Value) -> Result<Value, Failure> + Send + Sync;

/// The files of one engine in the run directory.
struct EngineFiles {
    socket: PathBuf,
    lock: PathBuf,
    /// The file that holds the full name, if it had to be truncated.
    name: PathBuf,
}

impl EngineFiles {
    fn new(run: &Path, name: &str) -> EngineFiles {
        let stem = encode_file_stem(name);
        let file = |extension: &str| run.join(format!("{stem}.{extension}"));
        EngineFiles {
            socket: file("sock"),
            lock: file("lock"),
            name: file("name"),
        }
    }

    /// Returns true if the engine's name cannot be recovered from the file names.
    fn is_name_truncated(&self) -> bool {
        self.socket
            .file_stem()
            .and_then(|stem| stem.to_str())
            .is_none_or(|stem| decode_stem(stem).is_none())
    }
}

/// The server side of a control socket. Dropping it removes the socket and disconnects the clients.
pub struct ControlServer {
    shared: Arc<ControlShared>,
    listener: UnixListener,
    accepting: Option<JoinHandle<()>>,
    files: EngineFiles,
    lock: File,
}

struct ControlShared {
    handler: Box<Handler>,
    max_clients: usize,
    stopping: AtomicBool,
    clients: Mutex<HashMap<u64, UnixStream>>,
}

impl ControlServer {
    /// Starts listening for the replica `name`.
    ///
    /// # Errors
    /// Returns `Refused` if an engine of that name is running, and `Failed` if the socket cannot be
    /// created in `run`.
    pub fn start<R: DeserializeOwned>(
        run: &Path,
        name: &str,
        handler: impl Fn(R) -> Result<Value, Failure> + Send + Sync + 'static,
    ) -> Result<ControlServer, Failure> {
        ControlServer::start_with_limit(run, name, CONTROL_CLIENTS, handler)
    }

    /// Like [`ControlServer::start`], for up to `max_clients` concurrent clients.
    pub fn start_with_limit<R: DeserializeOwned>(
        run: &Path,
        name: &str,
        max_clients: usize,
        handler: impl Fn(R) -> Result<Value, Failure> + Send + Sync + 'static,
    ) -> Result<ControlServer, Failure> {
        let handler = Box::new(move |request| handler(parse_request(request)?));
        let failed = |error: io::Error| {
            let operation = format!(
                "cannot open the control socket of `{name}` in {}",
                run.display()
            );
            Failure::from_io(
                operation,
                &error,
                "make the directory writable, or specify another with --run",
            )
        };
        fs::create_dir_all(run).map_err(failed)?;
        let files = EngineFiles::new(run, name);
        let lock = take_lock(&files.lock).map_err(failed)?.ok_or_else(|| {
            let reason = "a replica of that name is already running on this node";
            Failure::new(
                FailureKind::Refused,
                format!("cannot start `{name}`"),
                reason,
                "stop the running one, or choose another --name",
            )
        })?;
        let listener = listen(run, &files, name).map_err(failed)?;
        let shared = Arc::new(ControlShared {
            handler,
            max_clients,
            stopping: AtomicBool::new(false),
            clients: Mutex::new(HashMap::new()),
        });
        let accepting = spawn_acceptor(&listener, Arc::clone(&shared)).map_err(failed)?;
        Ok(ControlServer {
            shared,
            listener,
            accepting: Some(accepting),
            files,
            lock,
        })
    }
}

impl Drop for ControlServer {
    fn drop(&mut self) {
        self.shared.stopping.store(true, Ordering::Release);
        // Wake the accept thread. An error means that it has already exited.
        let _ = rustix::net::shutdown(&self.listener, rustix::net::Shutdown::Both);
        if let Some(thread) = self.accepting.take() {
            let _ = thread.join();
        }
        // Requests in progress still get their responses, but no new ones are read.
        for client in self.shared.clients.lock().values() {
            let _ = client.shutdown(Shutdown::Read);
        }
        let _ = fs::remove_file(&self.files.socket);
        let _ = fs::remove_file(&self.files.name);
        // The lock file stays, because removing it would let two engines lock different files of
        // the same name. Unlock explicitly, because a child between fork and exec still has the
        // descriptor.
        let _ = flock(&self.lock, FlockOperation::Unlock);
    }
}

/// Takes the engine's lock. Returns `None` if another engine holds it.
///
/// A child shares the lock until it executes its program, so the lock can briefly outlive a process
/// that was killed, and there is no event for its release.
fn take_lock(path: &Path) -> io::Result<Option<File>> {
    let file = File::options()
        .create(true)
        .truncate(false)
        .write(true)
        .mode(0o600)
        .open(path)?;

    let deadline = Instant::now() + CONTROL_LOCK_TIMEOUT;
    loop {
        match flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => return Ok(Some(file)),
            Err(rustix::io::Errno::WOULDBLOCK) if Instant::now() >= deadline => return Ok(None),
            Err(rustix::io::Errno::WOULDBLOCK) => std::thread::sleep(CONTROL_LOCK_TIMEOUT / 100),
            Err(error) => return Err(error.into()),
        }
    }
}

/// Returns a path to `socket` through its directory's descriptor, which fits the kernel's length
/// limit.
pub(super) fn short_socket_path(directory: &File, socket: &Path) -> PathBuf {
    let name = socket.file_name().unwrap_or_default();
    Path::new("/proc/self/fd")
        .join(directory.as_raw_fd().to_string())
        .join(name)
}

fn listen(run: &Path, files: &EngineFiles, name: &str) -> io::Result<UnixListener> {
    match fs::remove_file(&files.socket) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    // The file is needed only to list engines with truncated names, so the engine still starts if
    // the disk is full.
    if files.is_name_truncated()
        && let Err(err) = fs::write(&files.name, name)
    {
        tracing::warn!(
            name,
            %err,
            file = %files.name.display(),
            "failed to write the replica's name to the run directory; `understudy status` will \
             not list it"
        );
    }
    let directory = File::open(run)?;
    let listener = UnixListener::bind(short_socket_path(&directory, &files.socket))?;
    fs::set_permissions(&files.socket, fs::Permissions::from_mode(0o600))?;
    Ok(listener)
}

fn spawn_acceptor(
    listener: &UnixListener,
    shared: Arc<ControlShared>,
) -> io::Result<JoinHandle<()>> {
    let listener = listener.try_clone()?;
    std::thread::Builder::new()
        .name("control".to_owned())
        .spawn(move || {
            for id in 0.. {
                match listener.accept() {
                    _ if shared.stopping.load(Ordering::Acquire) => return,
                    Ok((client, _)) => admit_client(&shared, id, client),
                    // Descriptors or memory may be exhausted. Retry after a delay.
                    Err(error) => {
                        tracing::warn!(%error, "failed to accept a control client");
                        std::thread::sleep(Duration::from_millis(100));
                    }
                }
            }
        })
}

fn admit_client(shared: &Arc<ControlShared>, id: u64, client: UnixStream) {
    let timeout = client.set_write_timeout(Some(CONTROL_IDLE_TIMEOUT));
    let (Ok(()), Ok(handle)) = (timeout, client.try_clone()) else {
        return;
    };
    {
        let mut clients = shared.clients.lock();
        if clients.len() >= shared.max_clients {
            let reason = format!("{} clients are already connected", shared.max_clients);
            let busy = Failure::new(
                FailureKind::Refused,
                "the replication engine cannot accept another command",
                reason,
                "try again",
            );
            let _ = send_json_line(&client, &build_response(Err(busy)));
            return;
        }
        clients.insert(id, handle);
    }
    let serving = Arc::clone(shared);
    let spawned = std::thread::Builder::new()
        .name("control-client".to_owned())
        .spawn(move || {
            let _guard = ClientGuard {
                shared: &serving,
                id,
            };
            // A client that disconnects or violates the format is simply dropped.
            let _ = serve_client(&serving, &client);
        });
    if spawned.is_err() {
        shared.clients.lock().remove(&id);
    }
}

/// Releases the client's slot on drop, even if a handler panics.
struct ClientGuard<'a> {
    shared: &'a ControlShared,
    id: u64,
}

impl Drop for ClientGuard<'_> {
    fn drop(&mut self) {
        self.shared.clients.lock().remove(&self.id);
    }
}

fn serve_client(shared: &ControlShared, client: &UnixStream) -> io::Result<()> {
    let deadline = Instant::now() + CONTROL_IDLE_TIMEOUT;
    let mut reader = BufReader::new(DeadlineReader { client, deadline });
    while let Some(line) = read_line(&mut reader)? {
        let reply = build_response(handle_request_line(shared, &line));
        send_json_line(client, &reply)?;
        reader.get_mut().deadline = Instant::now() + CONTROL_IDLE_TIMEOUT;
    }
    Ok(())
}

fn invalid_request(reason: impl ToString) -> Failure {
    Failure::new(
        FailureKind::Usage,
        "invalid control request",
        reason.to_string(),
        "use the `understudy` command of the same version as the running process",
    )
}

fn handle_request_line(shared: &ControlShared, line: &[u8]) -> Result<Value, Failure> {
    let request: Value = serde_json::from_slice(line).map_err(invalid_request)?;
    if request["schema"] != SCHEMA {
        return Err(invalid_request(format!(
            "its schema version is {}, not {SCHEMA}",
            request["schema"]
        )));
    }
    (shared.handler)(request)
}

/// Decodes a request. `args` may be omitted if the request has no arguments.
///
/// # Errors
/// Fails if the verb is unknown or its arguments are invalid.
pub fn parse_request<R: DeserializeOwned>(mut request: Value) -> Result<R, Failure> {
    let mut level = &mut request;
    while level["verb"].is_string() {
        level = &mut level["args"];
        if level.is_null() {
            *level = json!({});
        }
    }
    serde_json::from_value(request).map_err(invalid_request)
}

fn build_response(outcome: Result<Value, Failure>) -> Value {
    match outcome {
        Ok(result) => json!({ "schema": SCHEMA, "ok": true, "result": result }),
        Err(failure) => json!({
            "schema": SCHEMA,
            "ok": false,
            "error": {
                "exit": failure.kind.exit_code(),
                "operation": failure.operation,
                "reason": failure.reason,
                "hint": failure.hint,
                "reason_code": failure.specific_code,
            },
        }),
    }
}

fn send_json_line(mut client: &UnixStream, value: &Value) -> io::Result<()> {
    let mut line = serde_json::to_vec(value)?;
    line.push(b'\n');
    client.write_all(&line)
}

/// Reads one line of at most [`MAX_CONTROL_LINE`] bytes. Returns `None` at the end of the stream.
fn read_line(reader: &mut impl BufRead) -> io::Result<Option<Vec<u8>>> {
    let mut line = Vec::new();
    reader
        .by_ref()
        .take(MAX_CONTROL_LINE as u64)
        .read_until(b'\n', &mut line)?;
    match line.last() {
        None => Ok(None),
        Some(b'\n') => Ok(Some(line)),
        Some(_) => Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "the line is too long or truncated",
        )),
    }
}

/// Sends a request to the engine `name` and waits at most `timeout` for the response.
///
/// # Errors
/// Fails if the engine is not running, times out or sends an invalid response. A failure that the
/// engine reports is returned with its kind.
pub fn call_engine<A: DeserializeOwned>(
    run: &Path,
    name: &str,
    request: &impl Serialize,
    timeout: Duration,
) -> Result<A, Failure> {
    ControlClient::new(run, name).call(request, timeout)
}

/// A client that keeps its connection between requests. Use it for periodic requests, because each
/// new connection costs the server a thread.
pub struct ControlClient<'a> {
    run: &'a Path,
    name: &'a str,
    connection: Option<UnixStream>,
}

impl<'a> ControlClient<'a> {
    /// Creates a client of the engine `name`. It connects on the first call.
    pub fn new(run: &'a Path, name: &'a str) -> ControlClient<'a> {
        ControlClient {
            run,
            name,
            connection: None,
        }
    }

    /// Sends a request and waits at most `timeout` for the response.
    ///
    /// # Errors
    /// As for [`call_engine`]. The server also closes a connection that has been idle for
    /// [`CONTROL_IDLE_TIMEOUT`]. After any error, the next call uses a new connection, so a late
    /// response is never attributed to a later request.
    pub fn call<A: DeserializeOwned>(
        &mut self,
        request: &impl Serialize,
        timeout: Duration,
    ) -> Result<A, Failure> {
        let (run, name, deadline) = (self.run, self.name, Instant::now() + timeout);
        let describe = |error| describe_call_error(run, name, timeout, &error);
        let connection = match self.connection.take() {
            Some(connection) => connection,
            None => connect(run, &EngineFiles::new(run, name)).map_err(describe)?,
        };
        let mut reply = send_and_receive(&connection, request, deadline).map_err(describe)?;
        if reply["ok"] == true {
            self.connection = Some(connection);
            return decode_response(name, reply["result"].take());
        }
        let error = &reply["error"];
        let text = |key: &str| error[key].as_str().unwrap_or_default().to_owned();
        let kind = failure_kind_from_exit_code(&error["exit"]);
        Err(Failure {
            specific_code: error["reason_code"].as_str().map(Box::from),
            ..Failure::new(kind, text("operation"), text("reason"), text("hint"))
        })
    }
}

/// Decodes a response from `name`.
///
/// # Errors
/// Fails if the response does not match `A`, for example because it comes from another version.
pub fn decode_response<A: DeserializeOwned>(
    name: &str,
    response_value: Value,
) -> Result<A, Failure> {
    serde_json::from_value(response_value).map_err(|err| {
        let hint = "the engine runs another version; use the `understudy` command of that \
                    version, or restart the engine when convenient";
        Failure::new(
            FailureKind::Failed,
            format!("cannot decode the response of `{name}`"),
            err.to_string(),
            hint,
        )
    })
}

fn send_and_receive(
    client: &UnixStream,
    request: &impl Serialize,
    deadline: Instant,
) -> io::Result<Value> {
    client.set_write_timeout(Some(time_until(deadline)?))?;
    let mut request = json!(request);
    request["schema"] = SCHEMA.into();
    match send_json_line(client, &request) {
        // A busy engine responds and closes before reading the request. That response can still be
        // read.
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => return Err(error),
        _ => {}
    }
    let mut reader = BufReader::new(DeadlineReader { client, deadline });
    let line = read_line(&mut reader)?.ok_or(io::ErrorKind::UnexpectedEof)?;
    Ok(serde_json::from_slice(&line)?)
}

/// A reader with an absolute deadline, which a slow sender cannot extend.
struct DeadlineReader<'a> {
    client: &'a UnixStream,
    deadline: Instant,
}

impl Read for DeadlineReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        // A thread that blocks in `read` on a Unix socket is also woken when the peer consumes its
        // last message. `poll` waits only for input, which halves the wakeups of a request.
        let timeout = Timespec::try_from(time_until(self.deadline)?).map_err(io::Error::other)?;
        match poll(
            &mut [PollFd::new(self.client, PollFlags::IN)],
            Some(&timeout),
        )? {
            0 => Err(io::ErrorKind::TimedOut.into()),
            _ => self.client.read(buffer),
        }
    }
}

fn time_until(deadline: Instant) -> io::Result<Duration> {
    let time_left = deadline.saturating_duration_since(Instant::now());
    if time_left.is_zero() {
        Err(io::ErrorKind::TimedOut.into())
    } else {
        Ok(time_left)
    }
}

/// Connects without blocking, so that a full listen queue is reported immediately.
fn connect(run: &Path, files: &EngineFiles) -> io::Result<UnixStream> {
    use rustix::net::{
        AddressFamily, SocketAddrUnix, SocketFlags, SocketType, connect, socket_with,
    };
    let directory = File::open(run)?;
    let address = SocketAddrUnix::new(short_socket_path(&directory, &files.socket))?;
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
    connect(socket.as_fd(), &address)?;
    let client = UnixStream::from(socket);
    client.set_nonblocking(false)?;
    Ok(client)
}

fn failure_kind_from_exit_code(exit: &Value) -> FailureKind {
    use FailureKind::{Differs, Failed, Refused, TimedOut, Unreachable, Usage};
    let kinds = [Failed, Usage, Refused, TimedOut, Differs, Unreachable];
    kinds
        .into_iter()
        .find(|kind| *exit == kind.exit_code())
        .unwrap_or(Failed)
}

fn describe_call_error(run: &Path, name: &str, timeout: Duration, error: &io::Error) -> Failure {
    use io::ErrorKind::{
        ConnectionRefused, ConnectionReset, NotFound, PermissionDenied, TimedOut, UnexpectedEof,
        WouldBlock,
    };
    let operation = format!("cannot reach the replication engine `{name}`");
    let start = format!(
        "start `understudy mount` or `understudy receive` with that name, or specify its run \
         directory with --run (currently {})",
        run.display()
    );
    let failure = match error.kind() {
        NotFound | ConnectionRefused => Failure::new(
            FailureKind::Unreachable,
            operation,
            "it is not running",
            start,
        ),
        PermissionDenied => Failure::new(
            FailureKind::Refused,
            operation,
            "permission denied",
            "run the command as root: `sudo understudy ...`",
        ),
        UnexpectedEof | ConnectionReset | io::ErrorKind::BrokenPipe => Failure::new(
            FailureKind::Unreachable,
            operation,
            "it exited during the request",
            start,
        ),
        TimedOut | WouldBlock => {
            let reason = format!("timed out after {} s", timeout.as_secs_f64());
            Failure::new(
                FailureKind::TimedOut,
                operation,
                reason,
                "try again, or check with `ps` whether the engine process is suspended or blocked \
                 on I/O",
            )
        }
        _ => Failure::new(
            FailureKind::Unreachable,
            operation,
            error.to_string(),
            start,
        ),
    };
    failure.with_cause(Cause::Unreachable)
}

/// Returns the sorted names of the running engines.
pub fn list_running_engines(run: &Path) -> Vec<String> {
    let Ok(entries) = fs::read_dir(run) else {
        return Vec::new();
    };
    let sockets = entries
        .flatten()
        .map(|entry| entry.path())
        .filter(|path| path.extension().is_some_and(|end| end == "sock"));
    let mut names: Vec<String> = sockets
        .filter_map(|socket| running_engine_name(run, &socket))
        .collect();
    names.sort();
    names
}

fn running_engine_name(run: &Path, socket: &Path) -> Option<String> {
    let stem = socket.file_stem()?.to_str()?;
    let name =
        decode_stem(stem).or_else(|| fs::read_to_string(run.join(format!("{stem}.name"))).ok())?;
    match connect(run, &EngineFiles::new(run, &name)) {
        Err(error) if error.kind() != io::ErrorKind::WouldBlock => None,
        _ => Some(name),
    }
}

// Conversion between replica names and control socket file names.
//
// A name defaults to the directory's path, so it can contain slashes and be long, but the kernel
// limits a socket path to 108 bytes. Names are percent-encoded so that they cannot collide. Long
// names are truncated and get a digest, and the full name is stored in a file next to the socket.

/// The maximum length of an encoded name that is used without truncation.
const MAX_STEM_LEN: usize = 60;
/// The length of the prefix that a truncated name keeps.
const TRUNCATED_PREFIX_LEN: usize = 36;

/// Returns the file name, without extension, of the files of replica `name`.
pub fn encode_file_stem(name: &str) -> String {
    let encoded = percent_encode(name);
    if encoded.len() <= MAX_STEM_LEN {
        return encoded;
    }
    let digest = blake3::hash(name.as_bytes()).to_hex();
    format!(
        "{}~{}",
        &encoded[..TRUNCATED_PREFIX_LEN],
        &digest.as_str()[..16]
    )
}

/// Decodes a file stem. Returns `None` if it was truncated or is not a valid encoding.
pub fn decode_stem(stem: &str) -> Option<String> {
    let mut bytes = Vec::with_capacity(stem.len());
    let mut rest = stem.as_bytes();
    while let Some((&byte, tail)) = rest.split_first() {
        rest = tail;
        match byte {
            b'%' => {
                let digits = std::str::from_utf8(tail.get(..2)?).ok()?;
                bytes.push(u8::from_str_radix(digits, 16).ok()?);
                rest = &tail[2..];
            }
            b'~' => return None,
            plain => bytes.push(plain),
        }
    }
    String::from_utf8(bytes).ok()
}

fn percent_encode(name: &str) -> String {
    let mut encoded = String::with_capacity(name.len());
    for (at, byte) in name.bytes().enumerate() {
        let plain =
            byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_') || (byte == b'.' && at > 0);
        if plain {
            encoded.push(char::from(byte));
        } else {
            encoded.push_str(&format!("%{byte:02X}"));
        }
    }
    if encoded.is_empty() {
        "%".to_owned()
    } else {
        encoded
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc;

    const TIMEOUT: Duration = Duration::from_secs(20);

    fn echo_request(request: Value) -> Result<Value, Failure> {
        match request["verb"].as_str() {
            Some("refuse") => Err(Failure::new(FailureKind::Refused, "a", "b", "c")),
            None => Err(invalid_request("the verb is missing")),
            Some(_) => Ok(request),
        }
    }

    /// Regression test: a child of a killed daemon kept the next daemon from starting.
    #[test]
    fn lock_that_outlives_its_owner_is_awaited() {
        let run = tempfile::tempdir().unwrap();
        let path = run.path().join("daemon.lock");
        let inherited = take_lock(&path).unwrap().unwrap();
        assert!(take_lock(&path).unwrap().is_none());

        std::thread::spawn(move || {
            std::thread::sleep(CONTROL_LOCK_TIMEOUT / 20);
            drop(inherited);
        });
        assert!(take_lock(&path).unwrap().is_some());
    }

    fn send_test_command(
        run: &Path,
        name: &str,
        verb: &str,
        timeout: Duration,
    ) -> Result<Value, Failure> {
        super::call_engine(run, name, &json!({ "verb": verb }), timeout)
    }

    #[test]
    fn responses_and_failures_round_trip() {
        let temp = tempfile::tempdir().unwrap();
        let control = ControlServer::start(temp.path(), "/a b", echo_request).unwrap();
        assert_eq!(
            send_test_command(temp.path(), "/a b", "status", TIMEOUT).unwrap(),
            json!({ "schema": 1, "verb": "status", "args": {} })
        );
        let failure = send_test_command(temp.path(), "/a b", "refuse", TIMEOUT).unwrap_err();
        assert_eq!(
            (failure.kind, failure.to_string().as_str()),
            (FailureKind::Refused, "a: b; c")
        );
        assert_eq!(list_running_engines(temp.path()), ["/a b"]);
        drop(control);
        assert!(list_running_engines(temp.path()).is_empty());
        assert_eq!(
            send_test_command(temp.path(), "/a b", "s", TIMEOUT)
                .unwrap_err()
                .kind,
            FailureKind::Unreachable
        );
    }

    #[test]
    fn engine_name_is_exclusive_until_released() {
        let temp = tempfile::tempdir().unwrap();
        let first = ControlServer::start(temp.path(), "n", echo_request).unwrap();
        let refused = ControlServer::start(temp.path(), "n", echo_request)
            .err()
            .unwrap();
        assert_eq!(refused.kind, FailureKind::Refused);
        let _other = ControlServer::start(temp.path(), "m", echo_request).unwrap();
        assert_eq!(list_running_engines(temp.path()), ["m", "n"]);
        drop(first);
        ControlServer::start(temp.path(), "n", echo_request).unwrap();
    }

    #[test]
    fn stale_socket_is_unreachable_and_replaced() {
        let temp = tempfile::tempdir().unwrap();
        drop(UnixListener::bind(temp.path().join("n.sock")).unwrap());
        assert!(list_running_engines(temp.path()).is_empty());
        let failure = send_test_command(temp.path(), "n", "s", TIMEOUT).unwrap_err();
        assert_eq!(failure.kind, FailureKind::Unreachable);
        let _control = ControlServer::start(temp.path(), "n", echo_request).unwrap();
        send_test_command(temp.path(), "n", "s", TIMEOUT).unwrap();
    }

    #[test]
    fn long_directories_and_names_work() {
        let temp = tempfile::tempdir().unwrap();
        let run = temp.path().join("r".repeat(150));
        let name = format!("/{}", "n".repeat(300));
        let _control = ControlServer::start(&run, &name, echo_request).unwrap();
        send_test_command(&run, &name, "s", TIMEOUT).unwrap();
        assert_eq!(list_running_engines(&run), [name]);
    }

    #[test]
    fn unresponsive_engine_times_out() {
        let temp = tempfile::tempdir().unwrap();
        let (go, wait) = mpsc::channel::<()>();
        let wait = Mutex::new(wait);
        let _control = ControlServer::start(temp.path(), "n", move |_: Value| {
            let _ = wait.lock().recv();
            Ok(Value::Null)
        })
        .unwrap();
        let failure =
            send_test_command(temp.path(), "n", "s", Duration::from_millis(50)).unwrap_err();
        assert_eq!(failure.kind, FailureKind::TimedOut);
        drop(go);
    }

    #[test]
    fn excess_clients_and_oversized_lines_are_rejected() {
        let temp = tempfile::tempdir().unwrap();
        let _control = ControlServer::start(temp.path(), "n", echo_request).unwrap();
        let files = EngineFiles::new(temp.path(), "n");
        let request = |client: &UnixStream| {
            send_json_line(client, &json!({ "schema": 1, "verb": "s" })).unwrap();
            read_line(&mut BufReader::new(client)).unwrap().unwrap()
        };
        let mut clients: Vec<UnixStream> = (0..CONTROL_CLIENTS)
            .map(|_| connect(temp.path(), &files).unwrap())
            .collect();
        clients.iter().for_each(|client| drop(request(client)));
        assert_eq!(
            send_test_command(temp.path(), "n", "s", TIMEOUT)
                .unwrap_err()
                .kind,
            FailureKind::Refused
        );

        let mut greedy = clients.pop().unwrap();
        greedy.set_read_timeout(Some(TIMEOUT)).unwrap();
        let _ = greedy.write_all(&vec![b'x'; MAX_CONTROL_LINE + 1]);
        let mut rest = Vec::new();
        // Closing with unread bytes causes a reset, and otherwise an end of file. Both mean
        // disconnected.
        assert!(matches!(greedy.read_to_end(&mut rest), Ok(0)) || rest.is_empty());
    }

    #[test]
    fn invalid_requests_get_a_usage_error() {
        let temp = tempfile::tempdir().unwrap();
        let _control = ControlServer::start(temp.path(), "n", echo_request).unwrap();
        let mut client = connect(temp.path(), &EngineFiles::new(temp.path(), "n")).unwrap();
        for line in [
            "nonsense\n",
            "{}\n",
            "{\"schema\":2,\"verb\":\"s\"}\n",
            "{\"schema\":1}\n",
        ] {
            client.write_all(line.as_bytes()).unwrap();
            let answer = read_line(&mut BufReader::new(&client)).unwrap().unwrap();
            let answer: Value = serde_json::from_slice(&answer).unwrap();
            assert_eq!(answer["error"]["exit"], 2, "{answer}");
        }
    }

    #[test]
    fn socket_file_name_escapes_only_special_characters() {
        assert_eq!(encode_file_stem("data-1.x"), "data-1.x");
        assert_eq!(encode_file_stem("/var/lib"), "%2Fvar%2Flib");
        assert_eq!(encode_file_stem(".."), "%2E.");
        assert!(!encode_file_stem("").is_empty());
    }

    #[test]
    fn replica_names_round_trip_through_file_names() {
        for original in ["a", "/var/lib/a b", "~x", "%41", "\u{e9}\n"] {
            assert_eq!(
                decode_stem(&encode_file_stem(original)).as_deref(),
                Some(original)
            );
        }
        assert_eq!(decode_stem("a%4"), None);
    }

    #[test]
    fn long_names_are_truncated_and_stay_distinct() {
        let one = encode_file_stem(&format!("/{}1", "d".repeat(300)));
        let two = encode_file_stem(&format!("/{}2", "d".repeat(300)));
        assert!(one.len() <= MAX_STEM_LEN && one != two);
        assert_eq!(decode_stem(&one), None);
    }
}
