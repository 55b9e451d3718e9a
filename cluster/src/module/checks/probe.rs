//! The probes of each kind of check. Every probe enforces its own timeout; a `ping` probe repeats
//! its echo request until then.

use super::listener::find_stopped_listener;
use super::{AcceptHistory, CheckContext, ModuleUnavailable};
use crate::module::limits;
use crate::module::process::{CommandError, summarize_output};
use crate::module::systemd::{SystemdError, UnitState};
use crate::net::ping::{open_icmp_socket, send_echo};
use cluster_config::CheckKind;
use cluster_config::secrets::redact_url;
use fsrepl::os::process::{ProcessStat, all_processes};
use humantime::format_duration;
use std::fs;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::{Duration, Instant};
use ureq::unversioned::resolver::{DefaultResolver, ResolvedSocketAddrs, Resolver};
use ureq::unversioned::transport::{DefaultConnector, NextTimeout};

/// The result of a probe. On success, it describes the observation for the check's status.
pub type ProbeResult = Result<String, ProbeError>;

/// The reason why a probe failed.
#[derive(Debug, thiserror::Error)]
pub enum ProbeError {
    #[error("connection to {address} timed out after {}", format_duration(*.timeout))]
    ConnectTimedOut {
        address: SocketAddr,
        timeout: Duration,
    },
    #[error("connection to {address} failed: {source}")]
    Connect {
        address: SocketAddr,
        source: io::Error,
    },
    #[error("{address} does not accept connections: process {pid} ({name}) is stopped by a signal")]
    ListenerStopped {
        address: SocketAddr,
        pid: u32,
        name: String,
    },
    #[error("{address} has accepted none of its waiting connections for {seconds} s")]
    ListenerStalled {
        address: SocketAddr,
        seconds: u64,
        /// False while the application may only be slow or starting.
        is_failure: bool,
    },
    #[error(transparent)]
    Ping(#[from] PingError),
    #[error(transparent)]
    Interface(#[from] InterfaceError),
    #[error("no process named {name} is running")]
    NoProcess { name: String },
    #[error("too few processes named {name} are running: found {found}, expected {expected}")]
    TooFewProcesses {
        name: String,
        found: usize,
        expected: usize,
    },
    #[error(transparent)]
    Http(#[from] HttpError),
    #[error(
        "cannot check unit {unit}: systemd is not running on this node; use another kind of \
         check"
    )]
    SystemdNotRunning { unit: String },
    #[error(transparent)]
    UnitQuery(#[from] SystemdError),
    #[error("{unit} {}", .state.describe())]
    UnitNotRunning { unit: String, state: Box<UnitState> },
    #[error(transparent)]
    Script(#[from] CommandError),
    #[error(transparent)]
    Module(#[from] ModuleUnavailable),
    /// The probe did not enforce its timeout, and the scheduler stopped waiting for it.
    #[error("the check hung and did not complete within {}", format_duration(*.timeout))]
    Hung { timeout: Duration },
}

impl ProbeError {
    /// Returns how the probe counts towards the check's `rise` and `fall`. Every error also keeps
    /// the status from being OK.
    pub fn verdict(&self) -> Verdict {
        match self {
            ProbeError::ListenerStalled {
                is_failure: false, ..
            } => Verdict::Success,
            // A failed lookup says nothing about the application.
            ProbeError::Http(HttpError::Request {
                source: ureq::Error::HostNotFound,
                ..
            }) => Verdict::Inconclusive,
            _ => Verdict::Failure,
        }
    }
}

/// The meaning of one probe for its check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Success,
    Failure,
    /// The probe has not reached the application, so it neither continues nor ends a streak.
    Inconclusive,
}

/// The reason why a `ping` probe failed.
#[derive(Debug, thiserror::Error)]
pub enum PingError {
    #[error("cannot ping {address}: no permission for ICMP (requires CAP_NET_RAW)")]
    NotPermitted { address: IpAddr },
    #[error("{address} is unreachable: {source}")]
    Unreachable { address: IpAddr, source: io::Error },
    #[error("{address} did not respond within {}", format_duration(*.timeout))]
    NoResponse { address: IpAddr, timeout: Duration },
}

/// The reason why an `interface` probe failed.
#[derive(Debug, thiserror::Error)]
pub enum InterfaceError {
    #[error("interface {name} does not exist")]
    Missing { name: String },
    #[error("interface {name} is administratively down: run `ip link set {name} up`")]
    AdministrativelyDown { name: String },
    #[error("interface {name} has no carrier: check the cable")]
    NoCarrier { name: String },
    /// `state` is the kernel's `operstate`, such as `dormant`.
    #[error("interface {name} is {state}")]
    NotOperational { name: String, state: String },
}

/// The reason why an `http` probe failed. `url` has no credentials or query, because the message
/// becomes part of the status and of notifications.
#[derive(Debug, thiserror::Error)]
pub enum HttpError {
    #[error("request to {url} failed: {source}")]
    Request { url: String, source: ureq::Error },
    #[error("{url} returned {status}, expected {expected}")]
    UnexpectedStatus {
        url: String,
        status: u16,
        expected: u16,
    },
    /// No status is configured, and this one is neither a success nor a redirect.
    #[error("{url} returned {status}")]
    ErrorStatus { url: String, status: u16 },
    #[error("{url} returned {status}, but reading the body failed: {source}")]
    ReadBody {
        url: String,
        status: u16,
        source: io::Error,
    },
    #[error("{url} returned {status} without the text in `contains`")]
    MissingText { url: String, status: u16 },
}

/// Runs one probe. `history` is shared by the probes of one check.
pub fn run_probe(
    kind: &CheckKind,
    timeout: Duration,
    context: &CheckContext,
    history: &AcceptHistory,
) -> ProbeResult {
    match kind {
        CheckKind::Tcp { addresses } => {
            let found: Result<Vec<String>, ProbeError> = addresses
                .iter()
                .map(|address| probe_tcp(*address, timeout / addresses.len() as u32, history))
                .collect();
            found.map(|results| results.join("; "))
        }
        CheckKind::Ping { address } => {
            let elapsed = ping(*address, timeout)?;
            Ok(format!("{address} responded in {} ms", elapsed.as_millis()))
        }
        CheckKind::Interface { interface } => {
            Ok(probe_interface(Path::new("/sys/class/net"), interface)?)
        }
        CheckKind::Process { process, count } => probe_process(process, *count),
        CheckKind::Http {
            url,
            status,
            contains,
        } => Ok(probe_http(url, *status, contains.as_deref(), timeout)?),
        CheckKind::Unit { unit } => probe_unit(unit, timeout, context),
        CheckKind::Script { script } => probe_script(script, timeout, context),
        CheckKind::Module { module } => {
            (context.module_status)(module)?;
            Ok(format!("{module} is serving"))
        }
    }
}

/// Like [`run_probe`], but also passes if the application is stopped by a signal. Such an instance
/// still holds its data in memory and can be resumed.
pub fn run_presence_probe(
    kind: &CheckKind,
    timeout: Duration,
    context: &CheckContext,
) -> ProbeResult {
    match kind {
        CheckKind::Tcp { addresses } => {
            let mut results = Vec::new();
            for address in addresses {
                connect(*address, timeout / addresses.len() as u32)?;
                results.push(format!("{address} accepts connections"));
            }
            Ok(results.join("; "))
        }
        CheckKind::Process { process, count } => {
            probe_matching_processes(process, *count, |_| true)
        }
        _ => run_probe(kind, timeout, context, &AcceptHistory::default()),
    }
}

fn probe_tcp(address: SocketAddr, timeout: Duration, history: &AcceptHistory) -> ProbeResult {
    let deadline = Instant::now() + timeout;
    let stream = connect(address, timeout).inspect_err(|_| history.forget(address))?;
    let client = stream.local_addr().ok();
    // Closing the connection also queues it at a `TCP_DEFER_ACCEPT` listener.
    drop(stream);
    if let Some(process) =
        client.and_then(|client| find_stopped_listener(address, client, deadline))
    {
        return Err(ProbeError::ListenerStopped {
            address,
            pid: process.pid,
            name: process.name,
        });
    }
    match client.and_then(|client| history.measure_stall(address, client, deadline)) {
        None => Ok(format!("{address} accepts connections")),
        Some(stall) => Err(ProbeError::ListenerStalled {
            address,
            seconds: stall.duration.as_secs(),
            is_failure: stall.is_failure(timeout),
        }),
    }
}

fn connect(address: SocketAddr, timeout: Duration) -> Result<TcpStream, ProbeError> {
    match TcpStream::connect_timeout(&address, timeout) {
        Ok(stream) => Ok(stream),
        Err(err) if err.kind() == ErrorKind::TimedOut => {
            Err(ProbeError::ConnectTimedOut { address, timeout })
        }
        Err(source) => Err(ProbeError::Connect { address, source }),
    }
}

/// Checks that the interface is administratively up and has a carrier.
fn probe_interface(sysfs_dir: &Path, name: &str) -> Result<String, InterfaceError> {
    let dir = sysfs_dir.join(name);
    let read = |file: &str| {
        fs::read_to_string(dir.join(file))
            .map(|text| text.trim().to_owned())
            .ok()
    };
    let name = name.to_owned();
    let Some(state) = read("operstate") else {
        return Err(InterfaceError::Missing { name });
    };
    // Interfaces without an operational state (loopback, tunnels) report `unknown`.
    match (state.as_str(), read("carrier").as_deref()) {
        ("up" | "unknown", Some("1")) => Ok(format!("{name} is up")),
        ("down", None) | ("unknown", None) => Err(InterfaceError::AdministrativelyDown { name }),
        (_, Some("0")) => Err(InterfaceError::NoCarrier { name }),
        _ => Err(InterfaceError::NotOperational { name, state }),
    }
}

fn probe_process(name: &str, count: usize) -> ProbeResult {
    probe_matching_processes(name, count, |stat| !stat.is_stopped())
}

fn probe_matching_processes(
    name: &str,
    count: usize,
    is_counted: fn(&ProcessStat) -> bool,
) -> ProbeResult {
    let has_executable_name = |pid: u32| {
        let dir = Path::new("/proc").join(pid.to_string());
        let program = fs::read_link(dir.join("exe")).unwrap_or_default();
        let base = program.file_name().unwrap_or_default().as_bytes();
        // A process still matches after its executable has been replaced by an upgrade.
        base.strip_suffix(b" (deleted)").unwrap_or(base) == name.as_bytes()
    };
    let found = all_processes()
        .filter(|stat| !stat.has_exited() && (stat.name == name || has_executable_name(stat.pid)))
        .filter(is_counted)
        .count();
    match found {
        _ if found >= count => Ok(format!("running processes named {name}: {found}")),
        0 => Err(ProbeError::NoProcess { name: name.into() }),
        _ => Err(ProbeError::TooFewProcesses {
            name: name.into(),
            found,
            expected: count,
        }),
    }
}

/// Reports every failed lookup of a name as such. The default resolver returns a general I/O error.
#[derive(Debug)]
struct NameResolver;

impl Resolver for NameResolver {
    fn resolve(
        &self,
        uri: &ureq::http::Uri,
        config: &ureq::config::Config,
        timeout: NextTimeout,
    ) -> Result<ResolvedSocketAddrs, ureq::Error> {
        let found = DefaultResolver::default().resolve(uri, config, timeout);
        let host = uri.host().unwrap_or_default();
        match url::Host::parse(host) {
            Ok(url::Host::Domain(_)) => found.map_err(|_| ureq::Error::HostNotFound),
            _ => found,
        }
    }
}

fn probe_http(
    url: &str,
    status: Option<u16>,
    contains: Option<&str>,
    timeout: Duration,
) -> Result<String, HttpError> {
    let config = ureq::Agent::config_builder()
        .timeout_global(Some(timeout))
        .http_status_as_error(false)
        .max_redirects(
            if status.is_some_and(|status| (300..400).contains(&status)) {
                0
            } else {
                limits::MAX_REDIRECTS
            },
        )
        .max_redirects_will_error(false)
        // Bypass any proxy, so that only the service itself is checked.
        .proxy(None)
        .user_agent("understudy-check")
        .build();
    let agent = ureq::Agent::with_parts(config, DefaultConnector::default(), NameResolver);
    let result = agent.get(url).call();
    let url = &redact_url(url);
    let mut response = result.map_err(|source| HttpError::Request {
        url: url.into(),
        source,
    })?;
    let actual = response.status().as_u16();
    match status {
        Some(expected) if actual != expected => {
            return Err(HttpError::UnexpectedStatus {
                url: url.into(),
                status: actual,
                expected,
            });
        }
        None if !(200..400).contains(&actual) => {
            return Err(HttpError::ErrorStatus {
                url: url.into(),
                status: actual,
            });
        }
        _ => {}
    }
    let Some(expected) = contains else {
        return Ok(format!("{url} returned {actual}"));
    };
    let mut page = Vec::new();
    let mut body =
        std::io::Read::take(response.body_mut().as_reader(), limits::MAX_HTTP_BODY_BYTES);
    std::io::Read::read_to_end(&mut body, &mut page).map_err(|source| HttpError::ReadBody {
        url: url.into(),
        status: actual,
        source,
    })?;
    let found = page
        .windows(expected.len().max(1))
        .any(|part| part == expected.as_bytes())
        || expected.is_empty();
    if found {
        Ok(format!(
            "{url} returned {actual} with the text in `contains`"
        ))
    } else {
        Err(HttpError::MissingText {
            url: url.into(),
            status: actual,
        })
    }
}

fn probe_unit(unit: &str, timeout: Duration, context: &CheckContext) -> ProbeResult {
    let Some(systemd) = &context.systemd else {
        return Err(ProbeError::SystemdNotRunning { unit: unit.into() });
    };
    let state = systemd.query_unit_state(unit, timeout)?;
    if state.is_running() {
        Ok(format!("{unit} {}", state.describe()))
    } else {
        Err(ProbeError::UnitNotRunning {
            unit: unit.into(),
            state: Box::new(state),
        })
    }
}

fn probe_script(script: &Path, timeout: Duration, context: &CheckContext) -> ProbeResult {
    let name = script.to_string_lossy();
    let output = context
        .run_script(script, timeout)?
        .require_success(&name, timeout)?;
    let summary = summarize_output(&output, limits::OUTPUT_SUMMARY_BYTES);
    Ok(if summary.is_empty() {
        format!("{name} exited with status 0")
    } else {
        summary
    })
}

/// Pings `address` until it responds or `timeout` expires, and returns the elapsed time.
pub fn ping(address: IpAddr, timeout: Duration) -> Result<Duration, PingError> {
    let started_at = Instant::now();
    let fail = |source: io::Error| match source.kind() {
        ErrorKind::PermissionDenied => PingError::NotPermitted { address },
        _ => PingError::Unreachable { address, source },
    };
    let socket = open_icmp_socket(address).map_err(fail)?;
    let mut last_error = None;
    loop {
        let remaining = timeout.saturating_sub(started_at.elapsed());
        if remaining.is_zero() {
            break;
        }
        match send_echo(&socket, address, remaining.min(limits::ECHO_INTERVAL)) {
            Ok(true) => return Ok(started_at.elapsed()),
            Ok(false) => last_error = None,
            Err(error) => {
                // The route may return, so keep retrying at the normal interval.
                last_error = Some(fail(error));
                std::thread::sleep(
                    limits::ECHO_INTERVAL.min(timeout.saturating_sub(started_at.elapsed())),
                );
            }
        }
    }
    Err(last_error.unwrap_or(PingError::NoResponse { address, timeout }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Write};
    use std::net::TcpListener;

    const LONG: Duration = Duration::from_secs(30);

    #[test]
    fn tcp_probe_requires_listener() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let history = AcceptHistory::default();
        assert!(
            !probe_tcp(address, LONG, &history).is_err_and(|err| err.verdict() == Verdict::Failure)
        );
        // Closing the listener is not enough: a child that another test has just forked holds a
        // copy of the descriptor until its `exec`.
        let socket = TcpStream::from(std::os::fd::OwnedFd::from(listener));
        socket.shutdown(std::net::Shutdown::Both).unwrap();
        assert!(
            probe_tcp(address, LONG, &history)
                .unwrap_err()
                .to_string()
                .contains("failed: Connection refused")
        );
    }

    /// Regression test: the check passed for a deadlocked application.
    #[test]
    fn tcp_probe_reports_listener_until_it_accepts_again() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let history = AcceptHistory::default();
        let err = probe_tcp(address, LONG, &history).unwrap_err();
        assert!(matches!(err, ProbeError::ListenerStalled { .. }), "{err}");
        assert!(err.verdict() == Verdict::Success);
        let _first = listener.accept().unwrap();
        let server = std::thread::spawn(move || listener.accept().map(drop));
        probe_tcp(address, LONG, &history).unwrap();
        server.join().unwrap().unwrap();
    }

    /// Regression test: both checks passed for an application that was stopped by SIGSTOP.
    #[test]
    fn stopped_process_fails_tcp_and_process_probes() {
        use rustix::process::{Pid, Signal, kill_process};
        let temp = tempfile::tempdir().unwrap();
        let name = format!("idle{}", std::process::id());
        let program = temp.path().join(&name);
        std::os::unix::fs::symlink("/bin/sh", &program).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        // The child becomes the only owner of the listener, and never accepts a connection.
        let mut child = std::process::Command::new(&program)
            .args(["-c", "read line"])
            .stdin(std::process::Stdio::piped())
            .stdout(std::os::fd::OwnedFd::from(listener))
            .spawn()
            .unwrap();
        let holds_soon = |condition: &dyn Fn() -> bool| {
            let end = Instant::now() + LONG;
            while !condition() {
                if Instant::now() >= end {
                    return false;
                }
                std::thread::sleep(Duration::from_millis(20));
            }
            true
        };
        let history = AcceptHistory::default();
        let passes_while_running = holds_soon(&|| probe_process(&name, 1).is_ok())
            && !probe_tcp(address, LONG, &history)
                .is_err_and(|err| err.verdict() == Verdict::Failure);
        kill_process(Pid::from_child(&child), Signal::STOP).unwrap();
        let fails_process_probe = holds_soon(&|| probe_process(&name, 1).is_err());
        let fails_tcp_probe = holds_soon(&|| {
            let result = probe_tcp(address, Duration::from_millis(300), &history);
            matches!(result, Err(ProbeError::ListenerStopped { .. }))
        });
        let is_present = probe_matching_processes(&name, 1, |_| true).is_ok();
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(passes_while_running);
        assert!(fails_process_probe);
        assert!(fails_tcp_probe);
        assert!(is_present);
    }

    #[test]
    fn interface_probe_reports_link_state() {
        let temp = tempfile::tempdir().unwrap();
        let set = |state: &str, carrier: Option<&str>| {
            let dir = temp.path().join("eth0");
            let _ = fs::remove_dir_all(&dir);
            fs::create_dir(&dir).unwrap();
            fs::write(dir.join("operstate"), format!("{state}\n")).unwrap();
            if let Some(carrier) = carrier {
                fs::write(dir.join("carrier"), format!("{carrier}\n")).unwrap();
            }
            probe_interface(temp.path(), "eth0")
        };
        assert!(
            probe_interface(temp.path(), "eth0")
                .unwrap_err()
                .to_string()
                .contains("does not exist")
        );
        assert!(set("up", Some("1")).is_ok() && set("unknown", Some("1")).is_ok());
        assert!(
            set("down", Some("0"))
                .unwrap_err()
                .to_string()
                .contains("no carrier")
        );
        assert!(
            set("down", None)
                .unwrap_err()
                .to_string()
                .contains("administratively down")
        );
        assert!(
            set("dormant", Some("1"))
                .unwrap_err()
                .to_string()
                .contains("dormant")
        );
        assert!(probe_interface(Path::new("/sys/class/net"), "no-such-interface").is_err());
    }

    #[test]
    fn process_probe_matches_name_or_executable() {
        let comm = fs::read_to_string("/proc/self/comm").unwrap();
        // The test thread has its own name; the process name is that of the main thread.
        let main = fs::read_to_string(format!("/proc/{}/comm", std::process::id())).unwrap();
        assert!(probe_process(main.trim(), 1).is_ok(), "{comm}");
        let program = std::env::current_exe().unwrap();
        assert!(probe_process(program.file_name().unwrap().to_str().unwrap(), 1).is_ok());
        assert!(
            probe_process(main.trim(), 100_000)
                .unwrap_err()
                .to_string()
                .contains("expected 100000")
        );
        assert!(
            probe_process("no-such-process", 1)
                .unwrap_err()
                .to_string()
                .contains("no process")
        );
    }

    /// Starts a server that responds to one request with `text`, and returns its URL.
    fn serve_one_response(text: &'static str) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}/page", listener.local_addr().unwrap());
        std::thread::spawn(move || {
            let (mut client, _) = listener.accept().unwrap();
            let _ = client.read(&mut [0; 4096]);
            client.write_all(text.as_bytes()).unwrap();
        });
        url
    }

    const PAGE: &str = "HTTP/1.1 200 OK\r\nContent-Length: 8\r\nConnection: close\r\n\r\nall well";
    const BROKEN: &str = "HTTP/1.1 503 Away\r\nContent-Length: 0\r\nConnection: close\r\n\r\n";
    const MOVED: &str = "HTTP/1.1 302 There\r\n\
         Location: http://127.0.0.1:1/\r\n\
         Content-Length: 0\r\n\
         Connection: close\r\n\
         \r\n";

    #[test]
    fn http_probe_checks_status_and_body() {
        assert!(probe_http(&serve_one_response(PAGE), None, None, LONG).is_ok());
        assert!(probe_http(&serve_one_response(PAGE), Some(200), Some("well"), LONG).is_ok());
        assert!(
            probe_http(&serve_one_response(PAGE), None, Some("ill"), LONG)
                .unwrap_err()
                .to_string()
                .contains("without the text in `contains`")
        );
        assert!(
            probe_http(&serve_one_response(BROKEN), None, None, LONG)
                .unwrap_err()
                .to_string()
                .contains("returned 503")
        );
        assert!(probe_http(&serve_one_response(BROKEN), Some(503), None, LONG).is_ok());
        assert!(probe_http(&serve_one_response(MOVED), Some(302), None, LONG).is_ok());
    }

    #[test]
    fn http_probe_fails_on_silent_server() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}/", listener.local_addr().unwrap());
        assert!(
            probe_http(&url, None, None, Duration::from_millis(300))
                .unwrap_err()
                .to_string()
                .starts_with(&format!("request to {url} failed: "))
        );
    }

    #[test]
    fn ping_reaches_loopback() {
        testbed::require_root();
        ping("127.0.0.1".parse().unwrap(), Duration::from_secs(30)).unwrap();
        if std::net::UdpSocket::bind(("::1", 0)).is_err() {
            return testbed::skip("the loopback interface has no IPv6 address");
        }
        ping("::1".parse().unwrap(), Duration::from_secs(30)).unwrap();
    }

    #[test]
    fn failed_lookup_does_not_count_as_a_failure() {
        let judge =
            |url: &str| ProbeError::from(probe_http(url, None, None, LONG).unwrap_err()).verdict();
        // The label is too long for a query, so nothing is sent.
        let unknown = format!("http://{}.invalid/", "x".repeat(70));
        assert_eq!(judge(&unknown), Verdict::Inconclusive);
        assert_eq!(judge("http://127.0.0.1:1/"), Verdict::Failure);
    }
}
