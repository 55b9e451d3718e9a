//! Accepts a secondary's connections, either on its own port or from the cluster daemon. Admission
//! is handled in [`super::session`].

use super::session::Secondary;
use crate::engine::control::handoff;
use crate::engine::options::Listen;
use crate::limits::{MAX_UNAUTHENTICATED, MAX_UNAUTHENTICATED_PER_SOURCE};
use fsrepl_net::connection_limiter::PortSlots;
use std::io;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::thread::JoinHandle;
use std::time::Duration;

/// A handle to the thread that accepts connections.
pub(crate) struct ListenerHandle {
    secondary: Arc<Secondary>,
    waker: AcceptWaker,
    thread: JoinHandle<()>,
}

/// The means of waking the accepting thread.
enum AcceptWaker {
    Address(SocketAddr),
    Handoff(handoff::Receiver),
}

/// Starts accepting connections.
pub(crate) fn start_listener(secondary: Arc<Secondary>) -> io::Result<ListenerHandle> {
    let (waker, next_connection): (
        AcceptWaker,
        Box<dyn FnMut() -> io::Result<TcpStream> + Send>,
    ) = match &secondary.options.listen {
        Listen::Address(address) => {
            let listener = TcpListener::bind(address)?;
            (
                AcceptWaker::Address(listener.local_addr()?),
                Box::new(move || listener.accept().map(|(stream, _)| stream)),
            )
        }
        Listen::FromDaemon(_) => {
            let receiver =
                handoff::Receiver::bind(&secondary.options.dirs.run, &secondary.options.name)?;
            let accepting = receiver.try_clone()?;
            (
                AcceptWaker::Handoff(receiver),
                Box::new(move || accepting.accept()),
            )
        }
    };
    let shared = secondary.clone();
    let thread = std::thread::Builder::new()
        .name("accept".into())
        .spawn(move || accept_loop(&shared, next_connection))?;
    Ok(ListenerHandle {
        secondary,
        waker,
        thread,
    })
}

/// Creates the limiter for unauthenticated connections. A primary that is configured in the cluster
/// is guaranteed a connection slot before it has authenticated.
fn create_connection_limiter(listen: &Listen) -> Arc<PortSlots> {
    let slots = PortSlots::new(MAX_UNAUTHENTICATED, MAX_UNAUTHENTICATED_PER_SOURCE);
    if let Listen::FromDaemon(primary) = listen {
        slots.trust_addresses(primary.iter().copied());
    }
    slots
}

fn accept_loop(
    shared: &Arc<Secondary>,
    mut next_connection: impl FnMut() -> io::Result<TcpStream>,
) {
    let slots = create_connection_limiter(&shared.options.listen);
    loop {
        let stream = next_connection();
        if shared.stopping.load(SeqCst) {
            return;
        }
        let Ok(stream) = stream else {
            std::thread::sleep(Duration::from_millis(50));
            continue;
        };
        let Ok(from) = stream.peer_addr() else {
            continue;
        };
        if let Some(settings) = &shared.options.clustered {
            slots.trust_addresses(settings.primary_addresses());
        }
        let Some(slot) = slots.acquire(from.ip(), &stream) else {
            continue;
        };
        let secondary = shared.clone();
        let session = std::thread::Builder::new().name("session".into());
        // If no thread can be started, the connection is closed and the primary reconnects.
        let _ = session.spawn(move || secondary.handle_connection(stream, from, slot));
    }
}

impl ListenerHandle {
    /// Stops accepting connections.
    pub fn stop(self) {
        self.secondary.stopping.store(true, SeqCst);
        let woken = match self.waker {
            AcceptWaker::Address(mut local_address) => {
                if local_address.ip().is_unspecified() {
                    local_address.set_ip(if local_address.is_ipv4() {
                        [127, 0, 0, 1].into()
                    } else {
                        std::net::Ipv6Addr::LOCALHOST.into()
                    });
                }
                TcpStream::connect_timeout(&local_address, Duration::from_millis(500)).is_ok()
            }
            AcceptWaker::Handoff(receiver) => receiver.close(),
        };
        // If the accepting thread could not be woken, it exits with the process.
        if woken {
            let _ = self.thread.join();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{ErrorKind, Read};
    use std::net::IpAddr;
    use std::os::unix::net::UnixStream;

    /// Regression test: in an engine's first session, a host with many addresses evicted the other
    /// node's connection before it had authenticated.
    #[test]
    fn connection_flood_does_not_evict_unauthenticated_primary() {
        let node = IpAddr::from([10, 0, 0, 1]);
        let survives_flood = |listen: &Listen| {
            let slots = create_connection_limiter(listen);
            let (accepted, mut client) = UnixStream::pair().unwrap();
            let _slot = slots.acquire(node, &accepted).unwrap();
            let flood: Vec<_> = (0..200)
                .map(|n| slots.acquire(IpAddr::from([10, 0, 1, n]), UnixStream::pair().unwrap().0))
                .collect();
            assert!(flood.iter().all(Option::is_some));
            client.set_nonblocking(true).unwrap();
            client
                .read(&mut [0])
                .is_err_and(|err| err.kind() == ErrorKind::WouldBlock)
        };
        assert!(survives_flood(&Listen::FromDaemon(vec![node])));
        assert!(
            !survives_flood(&Listen::FromDaemon(Vec::new())),
            "the flood must evict an untrusted address"
        );
    }
}
