//! Lines for whoever may not listen: a disk that is full, a pipe whose reader is gone, or one that stands still cost lines and
//! nothing else. An engine that waited for the reader of its log would hold up the application.

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fd::{AsFd, BorrowedFd};
use rustix::io::Errno;
use std::io::{self, IsTerminal, Write};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use tracing_subscriber::EnvFilter;

/// What a pipe takes in one piece, and what fits for sure when the kernel says that there is room.
const PIECE: usize = 4096;
/// So long one line waits for a reader that lags behind. The next ones do not wait until he reads again.
const PATIENCE: Duration = Duration::from_millis(50);

/// The way to one of them.
pub struct Stream {
    state: Mutex<State>,
    /// Lost lines are told when there is room again. Not where programs read.
    tells: bool,
}

struct State {
    /// Lines lost since the last that came through.
    lost: u64,
    /// Nobody reads.
    stuck: bool,
    /// The last line has no end.
    torn: bool,
}

impl Stream {
    pub const fn new(tells: bool) -> Stream {
        Stream {
            state: Mutex::new(State {
                lost: 0,
                stuck: false,
                torn: false,
            }),
            tells,
        }
    }

    /// Writes whole lines to `out`, if there is room. `before` is called first, one caller at a time.
    pub fn write(&self, out: impl AsFd, lines: &[u8], before: impl FnOnce()) {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        before();
        state.say(out.as_fd(), lines, self.tells);
    }
}

impl State {
    fn say(&mut self, out: BorrowedFd, lines: &[u8], tells: bool) {
        let mut text = Vec::new();
        if self.torn {
            text.push(b'\n');
        }
        if self.lost > 0 && tells {
            text.extend_from_slice(
                format!(
                    "({} lines are missing here: nobody read them, or there was no room)\n",
                    self.lost
                )
                .as_bytes(),
            );
        }
        text.extend_from_slice(lines);
        let mut rest = &text[..];
        while !rest.is_empty() {
            match self.piece(out, &rest[..rest.len().min(PIECE)]) {
                Some(written) => rest = &rest[written..],
                None => {
                    self.torn |= rest.len() < text.len();
                    self.lost += 1;
                    return;
                }
            }
        }
        (self.lost, self.torn) = (0, false);
    }

    /// So many bytes were taken; none: there is no room.
    fn piece(&mut self, out: BorrowedFd, piece: &[u8]) -> Option<usize> {
        let patience = if self.stuck { Duration::ZERO } else { PATIENCE };
        self.stuck = !has_room(out, patience);
        if self.stuck {
            return None;
        }
        loop {
            match rustix::io::write(out, piece) {
                Ok(0) => return None,
                Ok(written) => return Some(written),
                Err(Errno::INTR) => {}
                Err(_) => return None,
            }
        }
    }
}

/// Also true of what ends in an error at once.
fn has_room(out: BorrowedFd, patience: Duration) -> bool {
    let limit = Timespec {
        tv_sec: 0,
        tv_nsec: patience.subsec_nanos().into(),
    };
    let mut asked = [PollFd::from_borrowed_fd(out, PollFlags::OUT)];
    // A signal cuts the wait short: then there is one line less.
    poll(&mut asked, Some(&limit)).is_ok_and(|ready| ready > 0)
}

// The log on stderr; stdout belongs to what scripts read. A log that cannot be written fails nobody.

static LOG: Stream = Stream::new(true);
/// The log is a file of ours, which must not grow for good.
static TURNS: AtomicBool = AtomicBool::new(false);

/// What is told without being asked. The kernel asks for `poll` once and does without it, and a caller that was interrupted
/// wants no reply any more: the transport library calls both a fault, and whoever reads the log takes them for one.
const USUAL: &str = "info,fuser=error,fuser::reply=off";

/// `UNDERSTUDY_LOG` wins over `RUST_LOG`; without either, what is [`USUAL`].
pub fn start() {
    let wanted = std::env::var("UNDERSTUDY_LOG").or_else(|_| std::env::var("RUST_LOG"));
    let filter = EnvFilter::try_new(wanted.as_deref().unwrap_or(USUAL))
        .unwrap_or_else(|_| EnvFilter::new(USUAL));
    let log = tracing_subscriber::fmt()
        .compact()
        .with_env_filter(filter)
        .with_ansi(colours(&io::stderr()));
    // What the library says of its own errors goes to stderr by a way that panics.
    log.log_internal_errors(false).with_writer(|| Log).init();
}

/// Whether colours are welcome on `stream`.
pub fn colours(stream: &impl IsTerminal) -> bool {
    stream.is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
}

/// From now on the file behind stderr is put aside when it has grown, and begun anew.
pub fn turn_over() {
    TURNS.store(true, Relaxed);
}

/// A line beside the events.
pub fn line(text: &str) {
    write(format!("{text}\n").as_bytes());
}

fn write(lines: &[u8]) {
    LOG.write(io::stderr(), lines, || {
        if TURNS.load(Relaxed) {
            cluster::engine::turn_own_log();
        }
    });
}

/// One event.
struct Log;

impl Write for Log {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        write(event);
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::File;
    use std::io::Read;

    fn lost(stream: &Stream) -> u64 {
        stream.state.lock().expect("no panic").lost
    }

    fn write(stream: &Stream, out: impl AsFd, line: &str) {
        stream.write(out, line.as_bytes(), || ());
    }

    #[test]
    fn a_full_disk_and_a_closed_pipe_cost_lines() {
        let stream = Stream::new(true);
        let full = File::options()
            .write(true)
            .open("/dev/full")
            .expect("there");
        write(&stream, &full, "one\n");
        write(&stream, &full, "two\n");
        let (reader, writer) = std::io::pipe().expect("a pipe");
        drop(reader);
        write(&stream, &writer, "three\n");
        assert_eq!(lost(&stream), 3);
        let (mut reader, writer) = std::io::pipe().expect("a pipe");
        write(&stream, &writer, "four\n");
        drop(writer);
        let mut said = String::new();
        reader.read_to_string(&mut said).expect("read");
        assert_eq!(
            said,
            "(3 lines are missing here: nobody read them, or there was no room)\nfour\n"
        );
    }

    /// A reader that stood still held up every thread that had something to say.
    #[test]
    fn nobody_waits_for_a_reader_that_stands_still() {
        let stream = Stream::new(false);
        let (mut reader, writer) = std::io::pipe().expect("a pipe");
        let line = "x".repeat(9999) + "\n";
        for _ in 0..100 {
            write(&stream, &writer, &line);
        }
        assert!(lost(&stream) > 50);
        let mut some = vec![0; 40_000];
        reader.read_exact(&mut some).expect("read");
        write(&stream, &writer, "the last\n");
        assert_eq!(lost(&stream), 0);
        drop(writer);
        let mut said = String::new();
        reader.read_to_string(&mut said).expect("read");
        assert!(
            said.ends_with("\nthe last\n"),
            "the line that was cut off has got its end"
        );
    }
}
