//! Copies an application's output, line by line, into the module's log.
//!
//! The application writes to a file, not to a pipe, so it neither gets SIGPIPE when the daemon
//! exits nor blocks while the daemon is down. Data that has been read is deallocated by punching a
//! hole, so the file holds exactly the unread output. The reader keeps no position that a restart
//! of the daemon or a truncation (`echo x > /dev/stderr`) could invalidate.

use super::limits;
use parking_lot::Mutex;
use rustix::fs::{FallocateFlags, SeekFrom, fallocate, seek};
use rustix::io::Errno;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

/// The origin of a line of output.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OutputSource {
    /// The application or one of its scripts.
    Application,
    /// Understudy itself, reporting on the application.
    Understudy,
}

/// One line for the module's log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OutputLine {
    /// The origin of the line.
    pub source: OutputSource,
    /// The text, without a newline.
    pub text: String,
}

/// The receiver of output lines. It is called from several threads and must not block for long.
pub type OutputSink = Arc<dyn Fn(OutputLine) + Send + Sync>;

/// Logs a message from Understudy about the application.
pub fn log_message(log: &OutputSink, text: impl Into<String>) {
    log(OutputLine {
        source: OutputSource::Understudy,
        text: text.into(),
    });
}

/// Logs a line that the application or one of its scripts has printed, without its secrets.
pub fn log_application_output(log: &OutputSink, text: &str) {
    log(OutputLine {
        source: OutputSource::Application,
        text: crate::redaction::mask(text),
    });
}

/// Reads a module's output file in the background until dropped.
pub struct OutputReader {
    shared: Arc<OutputShared>,
}

struct OutputShared {
    file: File,
    log: OutputSink,
    state: Mutex<OutputState>,
    stop: AtomicBool,
}

struct OutputState {
    chunk: Vec<u8>,
    lines: LineSplitter,
    started: Instant,
}

impl OutputReader {
    /// Opens the file, creating it if necessary, and starts reading at the first unread byte.
    ///
    /// # Errors
    /// The file cannot be opened.
    pub fn open(path: &Path, log: OutputSink) -> io::Result<OutputReader> {
        let mut options = OpenOptions::new();
        options.read(true).append(true).create(true).mode(0o600);
        let file = options.open(path)?;
        let state = OutputState {
            chunk: vec![0; limits::OUTPUT_CHUNK],
            lines: LineSplitter::default(),
            started: Instant::now(),
        };
        let shared = Arc::new(OutputShared {
            file,
            log,
            state: Mutex::new(state),
            stop: AtomicBool::new(false),
        });
        let worker = shared.clone();
        thread::Builder::new()
            .name("app-output".to_owned())
            .spawn(move || worker.run())?;
        Ok(OutputReader { shared })
    }

    /// Returns the file to use as stdout and stderr of child processes.
    pub fn file(&self) -> &File {
        &self.shared.file
    }

    /// Reads the pending output now, so that a process's last lines are logged before its exit.
    pub fn drain(&self) {
        self.shared.read_available();
        let mut state = self.shared.state.lock();
        let now = state.started.elapsed();
        let mut log = |text| self.shared.log_line(text);
        state.lines.flush_partial_line(now, &mut log);
    }

    /// Drains and truncates the file. Call this only while no process writes to it.
    pub fn drain_and_truncate(&self) {
        self.drain();
        // A failure is harmless, because the file consists of holes.
        let _ = self.file().set_len(0);
    }
}

impl Drop for OutputReader {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
    }
}

impl OutputShared {
    fn run(&self) {
        let mut poll_interval = limits::OUTPUT_POLL_MIN;
        while !self.stop.load(Ordering::Relaxed) {
            poll_interval = if self.read_available() {
                limits::OUTPUT_POLL_MIN
            } else {
                (poll_interval * 2).min(limits::OUTPUT_POLL_MAX)
            };
            thread::sleep(poll_interval);
        }
    }

    /// Reads the available output. Returns true if there was any.
    fn read_available(&self) -> bool {
        self.consume(&mut self.state.lock()).unwrap_or_else(|err| {
            tracing::warn!(%err, "failed to read the output of an application");
            false
        })
    }

    fn consume(&self, state: &mut OutputState) -> io::Result<bool> {
        let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        let mut end = 0;
        for _ in 0..limits::OUTPUT_CHUNKS_PER_POLL {
            // This is the start of a block, which is freed only by a hole that covers all of it.
            let start = match seek(&self.file, SeekFrom::Data(end)) {
                Err(Errno::NXIO) => return Ok(end > 0),
                start => start?,
            };
            let length = self.file.read_at(&mut state.chunk, start)?;
            let (bytes, is_last) = (&state.chunk[..length], length < state.chunk.len());
            if is_last && bytes.iter().all(|&byte| byte == 0) {
                return Ok(end > 0);
            }
            end = start + length as u64;
            // A file system that cannot punch holes can only free the whole file.
            fallocate(&self.file, hole, start, end - start).or_else(|_| self.file.set_len(0))?;
            let now = state.started.elapsed();
            state
                .lines
                .push_bytes(now, bytes, &mut |text| self.log_line(text));
            if is_last {
                return Ok(true);
            }
        }
        // The rate limit would drop the rest anyway, and reading it might never catch up.
        self.file.set_len(0)?;
        state.lines.dropped += 1;
        Ok(true)
    }

    fn log_line(&self, text: String) {
        log_application_output(&self.log, &text);
    }
}

/// Splits bytes into lines, limiting their length and rate. Dropped lines are counted and reported.
#[derive(Debug, Default)]
pub struct LineSplitter {
    partial: Vec<u8>,
    truncated: bool,
    tokens_used: f64,
    last_refill: Duration,
    dropped: u64,
}

impl LineSplitter {
    /// Processes bytes that arrived at `now`.
    pub fn push_bytes(&mut self, now: Duration, bytes: &[u8], out: &mut dyn FnMut(String)) {
        // Output that has been consumed is read as zeros.
        let bytes: Vec<u8> = bytes.iter().copied().filter(|&byte| byte != 0).collect();
        for chunk in bytes.split_inclusive(|&byte| byte == b'\n') {
            let (text, has_newline) = chunk
                .strip_suffix(b"\n")
                .map_or((chunk, false), |text| (text, true));
            let capacity = limits::MAX_LINE_BYTES - self.partial.len();
            self.truncated |= text.len() > capacity;
            self.partial
                .extend_from_slice(&text[..text.len().min(capacity)]);
            if has_newline {
                self.emit_line(now, out);
            }
        }
    }

    /// Emits an unterminated last line, after its writer has exited.
    pub fn flush_partial_line(&mut self, now: Duration, out: &mut dyn FnMut(String)) {
        if !self.partial.is_empty() {
            self.emit_line(now, out);
        }
    }

    fn emit_line(&mut self, now: Duration, out: &mut dyn FnMut(String)) {
        let bytes = std::mem::take(&mut self.partial);
        let truncated = std::mem::take(&mut self.truncated);
        if !self.try_take_rate_limit_token(now) {
            self.dropped += 1;
            return;
        }
        if self.dropped > 0 {
            out(format!(
                "… at least {} lines omitted: the output exceeded {} lines per second",
                self.dropped,
                limits::LINES_PER_SECOND
            ));
            self.dropped = 0;
        }
        let text = String::from_utf8_lossy(&bytes);
        let text = text.trim_end_matches('\r');
        out(if truncated {
            format!("{text}…")
        } else {
            text.to_owned()
        });
    }

    fn try_take_rate_limit_token(&mut self, now: Duration) -> bool {
        let refill = now.saturating_sub(self.last_refill).as_secs_f64()
            * f64::from(limits::LINES_PER_SECOND);
        self.last_refill = self.last_refill.max(now);
        self.tokens_used = (self.tokens_used - refill).max(0.0);
        let allowed = self.tokens_used + 1.0 <= f64::from(limits::LINE_BURST);
        self.tokens_used += if allowed { 1.0 } else { 0.0 };
        allowed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;
    use std::os::unix::fs::MetadataExt;

    fn collect_lines(feed: impl FnOnce(&mut LineSplitter, &mut dyn FnMut(String))) -> Vec<String> {
        let mut found = Vec::new();
        feed(&mut LineSplitter::default(), &mut |line| found.push(line));
        found
    }

    #[test]
    fn lines_are_reassembled_across_chunks() {
        let found = collect_lines(|lines, out| {
            for chunk in ["a", "b\nc\r\n", "", "\n", "\0\0d", "\nrest"] {
                lines.push_bytes(Duration::ZERO, chunk.as_bytes(), out);
            }
        });
        assert_eq!(found, ["ab", "c", "", "d"]);
    }

    #[test]
    fn long_lines_are_truncated() {
        let found = collect_lines(|lines, out| {
            lines.push_bytes(
                Duration::ZERO,
                &[vec![b'x'; 3 * limits::MAX_LINE_BYTES], b"\ny\n".to_vec()].concat(),
                out,
            )
        });
        assert_eq!(found[0].len(), limits::MAX_LINE_BYTES + "…".len());
        assert_eq!(found[1], "y");
    }

    #[test]
    fn excess_lines_are_dropped_and_counted() {
        let found = collect_lines(|lines, out| {
            lines.push_bytes(
                Duration::ZERO,
                "x\n".repeat(limits::LINE_BURST as usize + 7).as_bytes(),
                out,
            );
            lines.push_bytes(Duration::from_secs(1), b"y\n", out);
        });
        assert_eq!(found.len(), limits::LINE_BURST as usize + 2);
        assert!(found[found.len() - 2].starts_with("… at least 7 lines omitted"));
        assert_eq!(found[found.len() - 1], "y");
    }

    #[test]
    fn reopened_output_reader_skips_lines_already_logged() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("out");
        let seen = Arc::new(Mutex::new(Vec::new()));
        let log: OutputSink = {
            let seen = seen.clone();
            Arc::new(move |line: OutputLine| seen.lock().push(line.text))
        };
        let first = OutputReader::open(&path, log.clone()).unwrap();
        let mut writer = first.file().try_clone().unwrap();
        writer.write_all(b"one\ntwo\n").unwrap();
        first.drain();
        first.shared.stop.store(true, Ordering::Relaxed);
        drop(first);
        // The reader thread may still be in its last iteration.
        thread::sleep(limits::OUTPUT_POLL_MAX * 2);
        writer.write_all(b"three\n").unwrap();
        let second = OutputReader::open(&path, log).unwrap();
        second.drain();
        assert_eq!(*seen.lock(), ["one", "two", "three"]);
    }

    /// Opens a reader on tmpfs, like the run directory, and returns the lines that it logs.
    fn open_in_memory() -> (
        tempfile::NamedTempFile,
        OutputReader,
        Arc<Mutex<Vec<String>>>,
    ) {
        let file = tempfile::NamedTempFile::new_in("/dev/shm").unwrap();
        let seen = Arc::new(Mutex::new(Vec::new()));
        let lines = seen.clone();
        let log: OutputSink = Arc::new(move |line: OutputLine| lines.lock().push(line.text));
        let reader = OutputReader::open(file.path(), log).unwrap();
        (file, reader, seen)
    }

    /// Regression test: a hole that was smaller than a page freed nothing.
    #[test]
    fn trickle_and_flood_are_freed() {
        for (writes, lines) in [(400, 1), (1, 20_000)] {
            let (_file, reader, seen) = open_in_memory();
            let text = ("x".repeat(999) + "\n").repeat(lines);
            for _ in 0..writes {
                reader.file().write_all(text.as_bytes()).unwrap();
                reader.drain();
            }
            let metadata = reader.file().metadata().unwrap();
            assert!(
                metadata.blocks() * 512 <= metadata.blksize(),
                "{metadata:?}"
            );
            assert!(seen.lock().len() >= 400);
        }
    }

    /// Regression test: the reader waited for the file to regain its previous size.
    #[test]
    fn output_continues_after_truncation() {
        let (file, reader, seen) = open_in_memory();
        let mut expected = Vec::new();
        let mut write = |mut to: &File, line: &str| {
            to.write_all(format!("{line}\n").as_bytes()).unwrap();
            reader.drain();
            expected.push(line.to_owned());
        };
        write(reader.file(), "first");
        for line in [
            "x",
            "a line that is longer than the file was before its truncation",
        ] {
            // Like `exec 2> /dev/stderr`, this truncates and does not append.
            let reopened = File::create(file.path()).unwrap();
            write(&reopened, line);
            write(reader.file(), "appended");
            write(&reopened, "behind");
        }
        assert_eq!(*seen.lock(), expected);
    }
}
