//! Lossy line output that never stalls the caller.
//!
//! A full disk, a closed pipe or a stalled reader only causes lines to be dropped. An engine that
//! waited for the reader of its log would block the application.

use cluster::io_queue::IoQueue;
use fsrepl::log::{MODULE_OUTPUT, is_stderr_journal};
use fsrepl_types::report::to_single_line;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fd::{AsFd, BorrowedFd};
use rustix::fs::{FileType, fstat};
use rustix::io::Errno;
use std::io::{self, Write};
use std::os::unix::net::UnixDatagram;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::Duration;
use tracing::Level;
use tracing_subscriber::{EnvFilter, fmt::writer::MakeWriterExt};

/// The size that a pipe accepts atomically (`PIPE_BUF`). It is certain to fit when `poll` reports
/// the descriptor as writable.
const CHUNK_LEN: usize = 4096;
/// How long a write waits for a slow reader. After one timeout, further lines are dropped without
/// waiting until the reader resumes.
const WRITE_TIMEOUT: Duration = Duration::from_millis(50);

/// A writer for one output stream that drops lines rather than block.
pub struct LossyWriter {
    state: Mutex<State>,
    /// Whether to insert a note about dropped lines when writing resumes. It is off for
    /// machine-readable output.
    reports_drops: bool,
}

struct State {
    /// The number of lines dropped since the last successful write.
    lost: u64,
    /// Whether the reader has stalled.
    is_stalled: bool,
    /// Whether the last line was cut off before its newline.
    torn: bool,
}

impl LossyWriter {
    pub const fn new(reports_drops: bool) -> LossyWriter {
        LossyWriter {
            state: Mutex::new(State {
                lost: 0,
                is_stalled: false,
                torn: false,
            }),
            reports_drops,
        }
    }

    /// Writes whole lines to `out`, or drops them if it is not writable. `before` is called first,
    /// under the stream's lock.
    pub fn write_or_drop_lines(&self, out: impl AsFd, lines: &[u8], before: impl FnOnce()) {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        before();
        state.write_lines(out.as_fd(), lines, self.reports_drops);
    }
}

impl State {
    fn write_lines(&mut self, out: BorrowedFd, lines: &[u8], reports_drops: bool) {
        let mut text = Vec::new();
        if self.torn {
            text.push(b'\n');
        }
        if self.lost > 0 && reports_drops {
            text.extend_from_slice(
                format!(
                    "({} lines were dropped here: the reader stalled or the disk was full)\n",
                    self.lost
                )
                .as_bytes(),
            );
        }
        text.extend_from_slice(lines);
        let mut rest = &text[..];
        while !rest.is_empty() {
            match self.write_chunk(out, &rest[..rest.len().min(CHUNK_LEN)]) {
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

    /// Writes one chunk. Returns the number of bytes written, or `None` if the output is not
    /// writable.
    fn write_chunk(&mut self, out: BorrowedFd, chunk: &[u8]) -> Option<usize> {
        let timeout = if self.is_stalled {
            Duration::ZERO
        } else {
            WRITE_TIMEOUT
        };
        self.is_stalled = !is_writable(out, timeout);
        if self.is_stalled {
            return None;
        }
        loop {
            match rustix::io::write(out, chunk) {
                Ok(0) => return None,
                Ok(written) => return Some(written),
                Err(Errno::INTR) => {}
                Err(_) => return None,
            }
        }
    }
}

/// Returns true if a write would not block, which includes one that fails immediately.
fn is_writable(out: BorrowedFd, timeout: Duration) -> bool {
    let limit = Timespec {
        tv_sec: 0,
        tv_nsec: timeout.subsec_nanos().into(),
    };
    let mut fds = [PollFd::from_borrowed_fd(out, PollFlags::OUT)];
    // If a signal interrupts the wait, one line is dropped.
    poll(&mut fds, Some(&limit)).is_ok_and(|ready| ready > 0)
}

// The log goes to stderr, because stdout is for scripts. A failure to write the log is never an
// error.

static LOG: LossyWriter = LossyWriter::new(true);
/// Whether the log is a file that this process must rotate.
static ROTATES: AtomicBool = AtomicBool::new(false);
/// The messages that wait to be written, if the log is written in the background.
static QUEUE: OnceLock<IoQueue<Vec<u8>>> = OnceLock::new();
/// The capacity of [`QUEUE`], in messages.
const QUEUE_CAPACITY: usize = 4096;
/// The time allowed for writing the queued messages before the process exits.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

// The priorities of syslog(3).
pub const LOG_ERR: u8 = 3;
const LOG_WARNING: u8 = 4;
const LOG_INFO: u8 = 6;

/// The default log filter.
///
/// The FUSE library logs two harmless cases as faults: the kernel's single probe for `poll`
/// support, and a reply to an interrupted request. They are filtered out because they would mislead
/// operators.
const DEFAULT_FILTER: &str = "info,fuser=error,fuser::reply=off";

/// Initialises logging. The filter is `UNDERSTUDY_LOG`, else `RUST_LOG`, else [`DEFAULT_FILTER`].
pub fn init_logging() {
    let configured = std::env::var("UNDERSTUDY_LOG").or_else(|_| std::env::var("RUST_LOG"));
    let filter = EnvFilter::try_new(configured.as_deref().unwrap_or(DEFAULT_FILTER))
        .unwrap_or_else(|_| EnvFilter::new(DEFAULT_FILTER));
    let log = tracing_subscriber::fmt()
        .compact()
        .with_env_filter(filter)
        .with_ansi(cli_terminal::should_use_colours(&io::stderr()));
    let up_to = |level: Level, priority: u8| (move || LogWriter(priority)).with_max_level(level);
    let others = up_to(Level::WARN, LOG_WARNING).or_else(|| LogWriter(LOG_INFO));
    // The subscriber would report its own errors with `eprintln!`, which can panic.
    log.log_internal_errors(false)
        .with_writer(up_to(Level::ERROR, LOG_ERR).or_else(others))
        .init();
}

/// Enables size-based rotation of the file behind stderr.
pub fn enable_log_rotation() {
    ROTATES.store(true, Relaxed);
}

/// Writes the log in the background from now on, if it is a regular file. Such a file is always
/// reported as writable, even while its disk hangs. Call [`flush_log`] before the process exits.
pub fn queue_log_if_file() {
    let is_file = fstat(io::stderr())
        .is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile);
    if is_file {
        QUEUE.get_or_init(|| IoQueue::new(QUEUE_CAPACITY, write_queued_message));
    }
}

fn write_queued_message(lines: Vec<u8>, dropped: u64) {
    if dropped > 0 {
        let note = format!("({dropped} lines were dropped here: the disk was too slow)\n");
        write_to_stderr_now(note.as_bytes());
    }
    write_to_stderr_now(&lines);
}

/// Waits a limited time until the queued messages are written.
pub fn flush_log() {
    if let Some(queue) = QUEUE.get() {
        queue.flush(FLUSH_TIMEOUT);
    }
}

/// Writes a line to the log without a timestamp or level.
pub fn write_log_line(text: &str) {
    write_to_stderr_log(LOG_INFO, format!("{text}\n").as_bytes());
}

/// Returns the text of a journal entry, without the time. Messages quote other programs, and
/// journald would begin a new entry, with its own priority, after a newline, a NUL or 48 KiB.
fn format_journal_text(lines: &[u8]) -> String {
    let text = String::from_utf8_lossy(&lines[..lines.len().min(CHUNK_LEN)]);
    match text.split_once(' ') {
        Some((time, rest)) if humantime::parse_rfc3339(time).is_ok() => to_single_line(rest.trim()),
        _ => to_single_line(text.trim()),
    }
}

/// Writes to the log. An engine, whose log is a file, also sends its warnings to the journal.
pub fn write_to_stderr_log(priority: u8, lines: &[u8]) {
    let text = format_journal_text(lines);
    if is_stderr_journal() {
        return write_to_stderr_now(format!("<{priority}>{text}\n").as_bytes());
    }
    if priority <= LOG_WARNING
        && std::env::var_os("JOURNAL_STREAM").is_some()
        && let Some(module) = MODULE_OUTPUT
            .get()
            .and_then(|path| path.file_stem()?.to_str())
    {
        let entry = format!(
            "PRIORITY={priority}\nSYSLOG_IDENTIFIER=understudy\n\
             OBJECT_SYSTEMD_UNIT=understudy.service\nMESSAGE={text} engine={module}\n"
        );
        // An engine must not wait for journald, and its file has the message as well.
        let _ = UnixDatagram::unbound().and_then(|socket| {
            socket.set_nonblocking(true)?;
            socket.send_to(entry.as_bytes(), "/run/systemd/journal/socket")
        });
    }
    match QUEUE.get() {
        Some(queue) => queue.push(lines.to_vec()),
        None => write_to_stderr_now(lines),
    }
}

fn write_to_stderr_now(lines: &[u8]) {
    LOG.write_or_drop_lines(io::stderr(), lines, || {
        if ROTATES.load(Relaxed) {
            cluster::engine::rotate_stderr_log();
        }
    });
}

/// The writer for one log event of a syslog priority.
struct LogWriter(u8);

impl Write for LogWriter {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        write_to_stderr_log(self.0, event);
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

    fn dropped_line_count(stream: &LossyWriter) -> u64 {
        stream.state.lock().expect("no panic").lost
    }

    fn write_test_line(stream: &LossyWriter, out: impl AsFd, line: &str) {
        stream.write_or_drop_lines(out, line.as_bytes(), || ());
    }

    #[test]
    fn full_disk_and_closed_pipe_drop_lines() {
        let stream = LossyWriter::new(true);
        let full = File::options()
            .write(true)
            .open("/dev/full")
            .expect("there");
        write_test_line(&stream, &full, "one\n");
        write_test_line(&stream, &full, "two\n");
        let (reader, writer) = std::io::pipe().expect("a pipe");
        drop(reader);
        write_test_line(&stream, &writer, "three\n");
        assert_eq!(dropped_line_count(&stream), 3);
        let (mut reader, writer) = std::io::pipe().expect("a pipe");
        write_test_line(&stream, &writer, "four\n");
        drop(writer);
        let mut output = String::new();
        reader.read_to_string(&mut output).expect("read");
        assert_eq!(
            output,
            "(3 lines were dropped here: the reader stalled or the disk was full)\nfour\n"
        );
    }

    /// Regression test: a stalled reader blocked every thread that logged.
    #[test]
    fn stalled_reader_does_not_block_writers() {
        let stream = LossyWriter::new(false);
        let (mut reader, writer) = std::io::pipe().expect("a pipe");
        let line = "x".repeat(9999) + "\n";
        for _ in 0..100 {
            write_test_line(&stream, &writer, &line);
        }
        assert!(dropped_line_count(&stream) > 50);
        let mut some = vec![0; 40_000];
        reader.read_exact(&mut some).expect("read");
        write_test_line(&stream, &writer, "the last\n");
        assert_eq!(dropped_line_count(&stream), 0);
        drop(writer);
        let mut output = String::new();
        reader.read_to_string(&mut output).expect("read");
        assert!(
            output.ends_with("\nthe last\n"),
            "the truncated line must be terminated"
        );
    }

    #[test]
    fn journal_entry_does_not_repeat_the_time() {
        let entry = format_journal_text(b"2027-01-03T01:41:22.847522Z  WARN a is lost\n");
        assert_eq!(entry, "WARN a is lost");
    }

    #[test]
    fn quoted_output_cannot_begin_a_journal_entry() {
        let entry = format_journal_text(b"failed: a\n<0>b\0<1>c\n");
        assert_eq!(entry, "failed: a <0>b <1>c");
        let long = format_journal_text(&vec![0xff; 100_000]);
        assert!(long.len() < 48 * 1024);
    }
}
