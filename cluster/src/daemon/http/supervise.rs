//! Keeps the listeners and certificates of the HTTP servers working. A failure is reported to
//! [`AuxiliaryFaults`] and retried for as long as the daemon runs.
//!
//! The first attempt is made before each function returns, so a daemon that reports that it is
//! ready either serves or warns. All functions must be called within a Tokio runtime.

use super::limits;
use crate::daemon::auxiliary::{AuxiliaryFaults, Feature};
use crossbeam::channel::bounded;
use fsrepl_types::report::Failure;
use parking_lot::Mutex;
use socket2::{Domain, Socket, Type};
use std::future::Future;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::pin::Pin;
use std::sync::Arc;
use tokio::sync::Notify;
use tokio::task::{AbortHandle, JoinSet, spawn_blocking};
use tokio::time::{sleep, timeout};

/// The server of one listener. It accepts connections until it is dropped.
pub type Serving = Pin<Box<dyn Future<Output = io::Result<()>> + Send>>;

/// Binds a listener. Returns `None` if the host does not need it.
pub type Bind = fn(SocketAddr) -> io::Result<Option<TcpListener>>;

/// Binds one of the node's addresses, a loopback address or a wildcard address.
///
/// # Errors
/// Fails if the address cannot be bound, unless the host merely lacks IPv6.
pub fn bind_listener(address: SocketAddr) -> io::Result<Option<TcpListener>> {
    if !address.ip().is_loopback() && !address.ip().is_unspecified() {
        // One of the node's networks may be configured only after the daemon has started.
        return crate::net::listen(address).map(Some);
    }
    let bind = || -> io::Result<TcpListener> {
        let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
        if address.is_ipv6() {
            // A wildcard socket would otherwise conflict with the one for IPv4.
            socket.set_only_v6(true)?;
        }
        socket.set_reuse_address(true)?;
        socket.bind(&address.into())?;
        socket.listen(limits::PUBLIC_CONNECTIONS as i32)?;
        Ok(socket.into())
    };
    match bind() {
        Err(err) if address.is_ipv6() && err.kind() != io::ErrorKind::AddrInUse => Ok(None),
        bound => bound.map(Some),
    }
}

/// The fault record of one listener. It is cleared when the listener is no longer wanted.
struct ListenerFault {
    faults: AuxiliaryFaults,
    feature: Feature,
    address: String,
}

impl ListenerFault {
    fn report(&self, err: &io::Error) {
        let hint = match err.kind() {
            io::ErrorKind::AddrInUse => {
                "; stop the process that uses the port (`ss -ltnp`), or change it in cluster.toml"
            }
            _ => "",
        };
        let cause = format!("cannot listen on {}, retrying: {err}{hint}", self.address);
        self.faults.report(self.feature, &self.address, cause);
    }

    fn clear(&self) {
        self.faults.clear(self.feature, &self.address);
    }
}

impl Drop for ListenerFault {
    fn drop(&mut self) {
        self.clear();
    }
}

/// Runs `serve` on `address` until the returned handle is aborted. The address is bound again if
/// that fails or the server stops.
pub fn spawn_listener(
    faults: &AuxiliaryFaults,
    feature: Feature,
    address: SocketAddr,
    bind: Bind,
    serve: impl Fn(TcpListener) -> io::Result<Serving> + Send + 'static,
) -> AbortHandle {
    let fault = ListenerFault {
        faults: faults.clone(),
        feature,
        address: address.to_string(),
    };
    let start = move |fault: &ListenerFault| {
        let started = bind(address).and_then(|listener| listener.map(&serve).transpose());
        match &started {
            Ok(_) => fault.clear(),
            Err(err) => fault.report(err),
        }
        started
    };
    let mut started = start(&fault);
    let supervise = async move {
        loop {
            match started {
                Ok(None) => return,
                Ok(Some(serving)) => fault.report(&run_until_failure(serving).await),
                Err(_) => {}
            }
            sleep(limits::RETRY_INTERVAL).await;
            started = start(&fault);
        }
    };
    tokio::spawn(supervise).abort_handle()
}

/// Runs a server, and returns the reason why it has stopped.
async fn run_until_failure(serving: Serving) -> io::Error {
    // A separate task contains a panic. Unlike a `JoinHandle`, the set aborts it when dropped.
    let mut task = JoinSet::new();
    task.spawn(serving);
    match task.join_next().await {
        Some(Ok(Err(err))) => err,
        _ => io::Error::other("the server has stopped unexpectedly"),
    }
}

/// Calls `refresh`, which may block, periodically and whenever `wakeup` is notified. After a
/// failure, it is called again sooner. Waits a limited time for the first call to complete.
pub fn spawn_refresher(
    faults: &AuxiliaryFaults,
    feature: Feature,
    wakeup: Arc<Notify>,
    refresh: impl FnMut() -> Result<(), Failure> + Send + 'static,
) {
    let (faults, refresh) = (faults.clone(), Arc::new(Mutex::new(refresh)));
    let (attempted, first_attempt) = bounded(1);
    tokio::spawn(async move {
        loop {
            let refresh = refresh.clone();
            let mut running = spawn_blocking(move || (*refresh.lock())());
            let outcome = match timeout(limits::REFRESH_TIMEOUT, &mut running).await {
                Ok(outcome) => outcome,
                Err(_) => {
                    faults.report(feature, "", "access to a file is blocked; check its disk");
                    running.await
                }
            };
            let interval = if matches!(outcome, Ok(Ok(()))) {
                limits::RELOAD_INTERVAL
            } else {
                limits::RETRY_INTERVAL
            };
            match outcome {
                Ok(Ok(())) => faults.clear(feature, ""),
                Ok(Err(failure)) => faults.report(feature, "", failure),
                Err(_) => faults.report(feature, "", "internal error; see the daemon's log"),
            }
            let _ = attempted.try_send(());
            let _ = timeout(interval, wakeup.notified()).await;
        }
    });
    let _ = first_attempt.recv_timeout(limits::REFRESH_TIMEOUT);
}
