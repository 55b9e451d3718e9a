//! Tests every transport, and every combination of two, on loopback.

#![allow(
    clippy::unwrap_used,
    reason = "the panic location identifies the failure"
)]

use super::*;
use crate::limits::SEND_QUEUE_BYTES;
use std::io::ErrorKind;
use std::net::TcpListener;
use std::sync::mpsc;
use std::thread;

#[derive(Clone, Copy, Debug)]
enum Variant {
    Plain,
    /// The transport as the ordered connection uses it: with multishot receives, if the kernel
    /// supports them.
    FixedReader,
    AnyReader,
    /// The behaviour on kernels before Linux 6.15.
    PollFirst,
}

/// One end of a connection.
struct Endpoint {
    link: Arc<Link>,
    receiver: Receiver,
}

impl Variant {
    fn open_endpoint(self, stream: TcpStream) -> Endpoint {
        let rings = match self {
            Variant::Plain => None,
            Variant::FixedReader => Some(create_rings(ReaderThread::Fixed).unwrap()),
            Variant::AnyReader => Some(create_rings(ReaderThread::Any).unwrap()),
            Variant::PollFirst => {
                let receive =
                    ReceiveMethod::SingleShot(Ring::new_with_forced_poll_fallback().unwrap());
                Some((Ring::new_with_forced_poll_fallback().unwrap(), receive))
            }
        };
        let (link, receiver) = build_link_and_receiver(stream, rings.map(Ok)).unwrap();
        Endpoint { link, receiver }
    }
}

/// Returns the variants that this machine supports. Records a skip if io_uring is unavailable.
fn list_supported_transport_variants() -> Vec<Variant> {
    if let Err(err) = Ring::new() {
        testbed::skip(&format!("io_uring is unavailable: {err}"));
        return vec![Variant::Plain];
    }
    vec![
        Variant::Plain,
        Variant::FixedReader,
        Variant::AnyReader,
        Variant::PollFirst,
    ]
}

/// Returns a connected pair with small send buffers, so that sends are often short.
fn connect_socket_pair() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let near = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let far = listener.accept().unwrap().0;
    for socket in [&near, &far] {
        rustix::net::sockopt::set_socket_send_buffer_size(socket, 96 * 1024).unwrap();
    }
    (near, far)
}

fn run_test_with_each_transport(test: impl Fn(Endpoint, Endpoint)) {
    for variant in list_supported_transport_variants() {
        eprintln!("{variant:?}");
        let (near, far) = connect_socket_pair();
        test(variant.open_endpoint(near), variant.open_endpoint(far));
    }
}

/// A xorshift generator for reproducible data and sizes.
struct Random(u64);

impl Random {
    fn next(&mut self) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 as usize
    }

    fn next_bytes(&mut self, len: usize) -> Vec<u8> {
        (0..len).map(|_| self.next() as u8).collect()
    }

    /// Returns a size of at least 1: usually a small one, sometimes more than the socket buffer.
    fn next_random_size(&mut self) -> usize {
        let limit = if self.next().is_multiple_of(8) {
            400_000
        } else {
            5_000
        };
        1 + self.next() % limit
    }
}

fn send_in_chunks(link: &Link, mut bytes: &[u8], seed: u64) {
    let mut random = Random(seed);
    while !bytes.is_empty() {
        let (chunk, rest) = bytes.split_at(random.next_random_size().min(bytes.len()));
        link.send_all(chunk).unwrap();
        bytes = rest;
    }
}

fn receive_exactly(receiver: &mut Receiver, len: usize) -> Vec<u8> {
    let mut random = Random(len as u64);
    let mut bytes = vec![0; len];
    let mut filled = 0;
    while filled < len {
        let end = (filled + random.next_random_size()).min(len);
        let received = receiver.recv(&mut bytes[filled..end]).unwrap();
        assert!(received > 0, "unexpected end of stream");
        filled += received;
    }
    bytes
}

/// Waits until the kernel reports that thread `tid` of this process is sleeping.
fn wait_until_thread_sleeps(tid: i32) {
    loop {
        let stat = std::fs::read_to_string(format!("/proc/self/task/{tid}/stat")).unwrap();
        if stat.rsplit(") ").next().unwrap().starts_with('S') {
            return;
        }
        thread::yield_now();
    }
}

/// Runs `blocked` in a new thread, and calls `wake` with that thread's ID once it sleeps.
fn run_in_thread_and_wake_once_blocked<T: Send>(
    blocked: impl FnOnce() -> T + Send,
    wake: impl FnOnce(i32),
) -> T {
    let (tid_sender, tid_receiver) = mpsc::channel();
    thread::scope(|scope| {
        let thread = scope.spawn(move || {
            tid_sender
                .send(rustix::thread::gettid().as_raw_nonzero().get())
                .unwrap();
            blocked()
        });
        let tid = tid_receiver.recv().unwrap();
        wait_until_thread_sleeps(tid);
        wake(tid);
        thread.join().unwrap()
    })
}

fn send_until_error(link: &Link) -> ErrorKind {
    let block = vec![7; 1 << 20];
    loop {
        if let Err(err) = link.send_all(&block) {
            return err.kind();
        }
    }
}

#[test]
fn every_pair_of_transports_carries_both_directions_intact() {
    let (outbound, inbound) = (
        Random(1).next_bytes(3_000_000),
        Random(2).next_bytes(2_000_000),
    );
    for near in list_supported_transport_variants() {
        for far in list_supported_transport_variants() {
            eprintln!("{near:?} with {far:?}");
            let (a, b) = connect_socket_pair();
            let (mut near, mut far) = (near.open_endpoint(a), far.open_endpoint(b));
            thread::scope(|scope| {
                scope.spawn(|| send_in_chunks(&near.link, &outbound, 3));
                scope.spawn(|| send_in_chunks(&far.link, &inbound, 4));
                let at_far = scope.spawn(|| receive_exactly(&mut far.receiver, outbound.len()));
                assert!(receive_exactly(&mut near.receiver, inbound.len()) == inbound);
                assert!(at_far.join().unwrap() == outbound);
            });
        }
    }
}

/// The tail index of io_uring's provided-buffer ring has 16 bits, so it wraps around in this test.
#[test]
fn receiver_survives_more_than_65536_calls() {
    run_test_with_each_transport(|near, mut far| {
        let bytes = Random(1).next_bytes(70_000);
        for chunk in bytes.chunks(1000) {
            near.link.send_all(chunk).unwrap();
            for byte in chunk {
                assert_eq!(receive_exactly(&mut far.receiver, 1), [*byte]);
            }
        }
    });
}

/// Failure detection counts unread bytes as a sign of life, so a pending io_uring receive must
/// leave them in the socket, even while its thread makes other system calls.
#[test]
fn receiver_does_not_read_ahead_from_the_socket() {
    run_test_with_each_transport(|near, mut far| {
        near.link.send_all(b"first").unwrap();
        assert_eq!(receive_exactly(&mut far.receiver, 5), b"first");
        assert!(!far.link.has_unread_bytes());
        near.link.send_all(b"second").unwrap();
        assert!(far.link.wait_readable(Duration::from_secs(60)).unwrap());
        thread::yield_now();
        assert!(far.link.has_unread_bytes());
        assert_eq!(receive_exactly(&mut far.receiver, 6), b"second");
    });
}

#[test]
fn shutdown_wakes_a_blocked_receive() {
    run_test_with_each_transport(|mut near, _far| {
        let received = run_in_thread_and_wake_once_blocked(
            || near.receiver.recv(&mut [0; 16]),
            |_| near.link.shutdown(),
        );
        assert_eq!(received.unwrap(), 0);
        assert_eq!(near.receiver.recv(&mut [0; 16]).unwrap(), 0);
    });
}

#[test]
fn data_received_before_a_shutdown_is_still_delivered() {
    run_test_with_each_transport(|mut near, far| {
        far.link.send_all(b"arm").unwrap();
        receive_exactly(&mut near.receiver, 3);
        far.link.send_all(b"reason").unwrap();
        assert!(near.link.wait_readable(Duration::from_secs(60)).unwrap());
        near.link.shutdown();
        assert_eq!(receive_exactly(&mut near.receiver, 6), b"reason");
        assert_eq!(near.receiver.recv(&mut [0; 16]).unwrap(), 0);
    });
}

#[test]
fn shutdown_wakes_a_blocked_send() {
    run_test_with_each_transport(|near, _far| {
        let kind = run_in_thread_and_wake_once_blocked(
            || send_until_error(&near.link),
            |_| near.link.shutdown(),
        );
        assert_eq!(kind, ErrorKind::BrokenPipe);
        assert_eq!(
            near.link.send_all(b"late").unwrap_err().kind(),
            ErrorKind::BrokenPipe
        );
        near.link.shutdown();
    });
}

#[test]
fn shutdown_wakes_both_directions_at_once() {
    run_test_with_each_transport(|mut near, _far| {
        let received = run_in_thread_and_wake_once_blocked(
            || near.receiver.recv(&mut [0; 16]),
            |_| {
                let kind = run_in_thread_and_wake_once_blocked(
                    || send_until_error(&near.link),
                    |_| near.link.shutdown(),
                );
                assert_eq!(kind, ErrorKind::BrokenPipe);
            },
        );
        assert_eq!(received.unwrap(), 0);
    });
}

#[test]
fn peer_close_ends_receiving_and_fails_sending() {
    run_test_with_each_transport(|mut near, mut far| {
        // A pending io_uring receive must not keep the closed socket open.
        near.link.send_all(b"arm").unwrap();
        receive_exactly(&mut far.receiver, 3);
        far.link.send_all(b"final data").unwrap();
        drop(far);
        assert_eq!(receive_exactly(&mut near.receiver, 10), b"final data");
        assert_eq!(near.receiver.recv(&mut [0; 16]).unwrap(), 0);
        let kind = send_until_error(&near.link);
        assert!(
            matches!(kind, ErrorKind::BrokenPipe | ErrorKind::ConnectionReset),
            "{kind:?}"
        );
    });
}

#[test]
fn signals_do_not_abort_a_blocked_receive() {
    interrupting::install_signal_handler();
    run_test_with_each_transport(|mut near, far| {
        let received = run_in_thread_and_wake_once_blocked(
            || near.receiver.recv(&mut [0; 16]),
            |tid| {
                let before = interrupting::signal_count();
                interrupting::interrupt_thread(tid);
                while interrupting::signal_count() == before {
                    thread::yield_now();
                }
                wait_until_thread_sleeps(tid);
                far.link.send_all(b"here").unwrap();
            },
        );
        assert_eq!(received.unwrap(), 4);
    });
}

/// The kernel would complete an armed multishot receive in the first reader thread, so a second
/// reader thread must never block.
#[test]
fn receive_from_second_thread_does_not_hang() {
    run_test_with_each_transport(|near, mut far| {
        near.link.send_all(b"ab").unwrap();
        assert_eq!(receive_exactly(&mut far.receiver, 1), b"a");
        let is_bound = matches!(far.receiver.method, ReceiveMethod::Multishot(_));
        let result = thread::scope(|scope| scope.spawn(|| far.receiver.recv(&mut [0])).join());
        assert_eq!(result.unwrap().is_err(), is_bound);
    });
}

#[test]
fn unavailable_io_uring_falls_back_to_sockets_with_reason() {
    let (near, far) = connect_socket_pair();
    let refusal = io::Error::from_raw_os_error(libc::EPERM);
    let (near, _) = build_link_and_receiver(near, Some(Err(refusal))).unwrap();
    let (far, mut receiver) = open_link(far, Transport::Plain, ReaderThread::Fixed).unwrap();
    near.send_all(b"data").unwrap();
    assert_eq!(receive_exactly(&mut receiver, 4), b"data");
    assert_eq!(
        near.transport().to_string(),
        "plain (io_uring is unavailable: Operation not permitted (os error 1))"
    );
    assert_eq!(far.transport().to_string(), "plain");
}

#[test]
fn unknown_transport_is_accepted_in_status_but_not_in_arguments() {
    assert_eq!(
        serde_json::from_str::<Transport>("\"rdma\"").unwrap(),
        Transport::Unknown
    );
    assert!("unknown".parse::<Transport>().is_err());
    assert_eq!("io_uring".parse(), Ok(Transport::IoUring));
}

/// Concurrent writers each append the next part of one byte string, which must arrive intact. The
/// small socket buffer causes partial sends, which the queue's background thread has to finish.
#[test]
fn queue_keeps_the_order_of_concurrent_writers_across_short_sends() {
    let expected = Random(1).next_bytes(12_000_000);
    run_test_with_each_transport(|near, mut far| {
        let queue = SendQueue::start(near.link).unwrap();
        let remaining = Mutex::new(expected.as_slice());
        thread::scope(|scope| {
            for seed in 1..=4 {
                let (queue, remaining) = (&queue, &remaining);
                scope.spawn(move || {
                    let mut random = Random(seed);
                    loop {
                        let mut remaining = remaining.lock();
                        if remaining.is_empty() {
                            return;
                        }
                        let chunk;
                        (chunk, *remaining) =
                            remaining.split_at(random.next_random_size().min(remaining.len()));
                        queue.append(|pending| pending.extend_from_slice(chunk));
                        drop(remaining);
                        if random.next().is_multiple_of(3) {
                            queue.flush_soon()
                        } else {
                            queue.flush()
                        }
                    }
                });
            }
            assert!(receive_exactly(&mut far.receiver, expected.len()) == expected);
        });
        queue.close();
    });
}

#[test]
fn queue_sends_delayed_bytes_without_another_flush() {
    run_test_with_each_transport(|near, mut far| {
        let queue = SendQueue::start(near.link).unwrap();
        for byte in 0..5 {
            queue.append(|pending| pending.push(byte));
            queue.flush_soon();
            assert_eq!(receive_exactly(&mut far.receiver, 1), [byte]);
        }
        queue.close();
    });
}

#[test]
fn queue_flush_returns_while_the_peer_does_not_read() {
    let expected = Random(1).next_bytes(8_000_000);
    run_test_with_each_transport(|near, mut far| {
        let queue = SendQueue::start(near.link).unwrap();
        queue.append(|pending| pending.extend_from_slice(&expected));
        queue.flush();
        assert!(!queue.is_idle());
        queue.append(|pending| pending.push(7));
        queue.flush();
        assert!(receive_exactly(&mut far.receiver, expected.len()) == expected);
        assert_eq!(receive_exactly(&mut far.receiver, 1), [7]);
        queue.close();
    });
}

#[test]
fn full_queue_blocks_a_writer_until_it_is_closed() {
    run_test_with_each_transport(|near, _far| {
        let queue = SendQueue::start(near.link).unwrap();
        queue.append(|pending| pending.resize(8_000_000, 0));
        queue.flush();
        queue.append(|pending| pending.resize(SEND_QUEUE_BYTES, 0));
        let pending = run_in_thread_and_wake_once_blocked(
            || queue.append(|pending| pending.len()),
            |_| queue.close(),
        );
        assert_eq!(pending, 0);
        assert!(queue.take_error().is_none());
    });
}

#[test]
fn send_error_closes_the_queue_and_wakes_the_reader() {
    run_test_with_each_transport(|mut near, _far| {
        let queue = SendQueue::start(near.link.clone()).unwrap();
        let fail_send = |_| {
            near.link.stream.shutdown(Shutdown::Write).unwrap();
            queue.append(|pending| pending.push(0));
            queue.flush();
        };
        assert_eq!(
            run_in_thread_and_wake_once_blocked(|| near.receiver.recv(&mut [0]), fail_send)
                .unwrap(),
            0
        );
        assert_eq!(queue.take_error().unwrap().kind(), ErrorKind::BrokenPipe);
    });
}

/// A signal handler whose only effect is that system calls return `EINTR`.
#[expect(
    unsafe_code,
    reason = "no safe wrapper installs a handler without SA_RESTART"
)]
mod interrupting {
    use std::sync::atomic::{AtomicUsize, Ordering};

    static COUNT: AtomicUsize = AtomicUsize::new(0);

    extern "C" fn count_signal(_signal: libc::c_int) {
        COUNT.fetch_add(1, Ordering::SeqCst);
    }

    pub fn signal_count() -> usize {
        COUNT.load(Ordering::SeqCst)
    }

    pub fn install_signal_handler() {
        // SAFETY: an all-zero sigaction is a valid one: no flags (so no SA_RESTART), empty mask.
        let mut action: libc::sigaction = unsafe { std::mem::zeroed() };
        action.sa_sigaction = count_signal as extern "C" fn(libc::c_int) as libc::sighandler_t;
        // SAFETY: `action` is initialised and the handler only touches an atomic.
        let outcome = unsafe { libc::sigaction(libc::SIGUSR1, &action, std::ptr::null_mut()) };
        assert_eq!(outcome, 0);
    }

    pub fn interrupt_thread(tid: i32) {
        // SAFETY: takes three numbers and no memory; the thread is one of ours.
        let outcome =
            unsafe { libc::syscall(libc::SYS_tgkill, libc::getpid(), tid, libc::SIGUSR1) };
        assert_eq!(outcome, 0);
    }
}
