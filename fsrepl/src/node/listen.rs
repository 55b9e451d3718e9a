//! Where a secondary's connections come from: its own port, or the cluster's daemon. Who is let in is [`super::follow`]'s business.

use super::follow::Follower;
use super::handed;
use super::options::Listen;
use crate::limits::{ACCEPT_AT_ONCE, ACCEPT_OF_ONE};
use crate::places::PortSlots;
use std::io;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::thread::JoinHandle;
use std::time::Duration;

/// The thread that takes connections.
pub(super) struct Listening {
    follower: Arc<Follower>,
    wake: AcceptWaker,
    thread: JoinHandle<()>,
}

/// How the accepting thread is woken.
enum AcceptWaker {
    Address(SocketAddr),
    Handed(handed::Receiver),
}

/// Starts to listen.
pub(super) fn listen(follower: Arc<Follower>) -> io::Result<Listening> {
    let (wake, next): (
        AcceptWaker,
        Box<dyn FnMut() -> io::Result<TcpStream> + Send>,
    ) = match &follower.options.listen {
        Listen::Address(address) => {
            let listener = TcpListener::bind(address)?;
            (
                AcceptWaker::Address(listener.local_addr()?),
                Box::new(move || listener.accept().map(|(stream, _)| stream)),
            )
        }
        Listen::Handed(_) => {
            let receiver =
                handed::Receiver::bind(&follower.options.places.run, &follower.options.name)?;
            let taking = receiver.try_clone()?;
            (
                AcceptWaker::Handed(receiver),
                Box::new(move || taking.next()),
            )
        }
    };
    let serving = follower.clone();
    let thread = std::thread::Builder::new()
        .name("accept".into())
        .spawn(move || accept(&serving, next))?;
    Ok(Listening {
        follower,
        wake,
        thread,
    })
}

/// A primary that a cluster names has its place before it has proved anything.
fn places(listen: &Listen) -> Arc<PortSlots> {
    let places = PortSlots::new(ACCEPT_AT_ONCE, ACCEPT_OF_ONE);
    if let Listen::Handed(primary) = listen {
        places.know(primary.iter().copied());
    }
    places
}

fn accept(serving: &Arc<Follower>, mut next: impl FnMut() -> io::Result<TcpStream>) {
    let places = places(&serving.options.listen);
    loop {
        let stream = next();
        if serving.ending.load(SeqCst) {
            return;
        }
        let Ok(stream) = stream else {
            std::thread::sleep(Duration::from_millis(50));
            continue;
        };
        let Ok(from) = stream.peer_addr() else {
            continue;
        };
        let Some(place) = places.take(from.ip(), &stream) else {
            continue;
        };
        let follower = serving.clone();
        let session = std::thread::Builder::new().name("session".into());
        // Without a thread the connection is closed; the primary comes again.
        let _ = session.spawn(move || follower.connection(stream, from, place));
    }
}

impl Listening {
    /// Stops taking connections.
    pub fn stop(self) {
        self.follower.ending.store(true, SeqCst);
        let woken = match self.wake {
            AcceptWaker::Address(mut own) => {
                if own.ip().is_unspecified() {
                    own.set_ip(if own.is_ipv4() {
                        [127, 0, 0, 1].into()
                    } else {
                        std::net::Ipv6Addr::LOCALHOST.into()
                    });
                }
                TcpStream::connect_timeout(&own, Duration::from_millis(500)).is_ok()
            }
            AcceptWaker::Handed(receiver) => receiver.close(),
        };
        // If nothing woke the accepting thread, it ends with the process.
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

    /// A host with many addresses pushed the other node's connection out before that had proved its key, in the first session of an engine.
    #[test]
    fn strangers_do_not_push_out_the_primary_before_its_first_proof() {
        let node = IpAddr::from([10, 0, 0, 1]);
        let stays = |listen: &Listen| {
            let places = places(listen);
            let (ours, mut theirs) = UnixStream::pair().unwrap();
            let _place = places.take(node, &ours).unwrap();
            let flood: Vec<_> = (0..200)
                .map(|n| places.take(IpAddr::from([10, 0, 1, n]), UnixStream::pair().unwrap().0))
                .collect();
            assert!(flood.iter().all(Option::is_some));
            theirs.set_nonblocking(true).unwrap();
            theirs
                .read(&mut [0])
                .is_err_and(|why| why.kind() == ErrorKind::WouldBlock)
        };
        assert!(stays(&Listen::Handed(vec![node])));
        assert!(!stays(&Listen::Handed(Vec::new())), "the flood is one");
    }
}
