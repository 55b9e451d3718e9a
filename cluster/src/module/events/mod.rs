//! A module's log: what happened, why, and what followed, one JSON object a line, within a budget.
//!
//! What must hold: a line that was written stays whole; a torn last line (the machine lost power) is skipped and harms no
//! other; numbers grow over restarts and rotations, so that who follows misses nothing that is still kept, and learns what
//! is not.
//!
//! The files of a log: `NAME`, and what was put aside as `NAME.1` (the youngest), `NAME.2`, …

#[cfg(test)]
mod tests;

use super::limits;
use parking_lot::{Condvar, Mutex};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::fs::{self, File, OpenOptions};
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

/// What an event is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// The state changed.
    State,
    /// An operator ordered something.
    Command,
    /// The application started, failed, stopped, was killed.
    Application,
    /// A check fails or passes.
    Check,
    /// A line that the application or a script said.
    Output,
    /// What else an operator should read.
    Notice,
    /// Of a later version.
    #[serde(other)]
    Other,
}

/// One event, before it is written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogEvent {
    /// What it is.
    pub kind: Kind,
    /// The state that is shown after it; empty where that says nothing.
    pub state: String,
    /// The cause, in the operator's words; of output: the line.
    pub reason: String,
    /// The cause, stable.
    pub reason_code: String,
    /// What follows, in the operator's words; may be empty.
    pub consequence: String,
}

impl LogEvent {
    /// A line of output, or one about it.
    pub fn output(line: &super::output::OutputLine) -> LogEvent {
        let (kind, code) = match line.source {
            super::output::OutputSource::Application => (Kind::Output, "output"),
            super::output::OutputSource::Understudy => (Kind::Application, "application"),
        };
        let (state, consequence) = (String::new(), String::new());
        LogEvent {
            kind,
            state,
            reason: line.text.clone(),
            reason_code: code.to_owned(),
            consequence,
        }
    }
}

/// One event as it is in the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Entry {
    /// Of this line.
    pub schema: u32,
    /// Its number: grows by one with each event.
    pub seq: u64,
    /// When, RFC 3339 in UTC with fractions.
    pub time: String,
    pub node: String,
    pub module: String,
    /// See [`LogEvent::kind`].
    pub kind: Kind,
    /// See [`LogEvent::state`].
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub state: String,
    /// See [`LogEvent::reason`].
    pub reason: String,
    /// See [`LogEvent::reason_code`].
    pub reason_code: String,
    /// See [`LogEvent::consequence`].
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub consequence: String,
}

/// The log of one module on one node. It has one writer; [`read`] needs none.
pub struct EventLog {
    node: String,
    module: String,
    state: Mutex<LogState>,
    news: Condvar,
}

struct LogState {
    files: LogWriter,
    /// Number of the last event.
    last: u64,
    /// The last events, oldest first.
    recent: VecDeque<Entry>,
}

impl EventLog {
    /// Opens the log, which is made if need be. At `max_bytes` the file is put aside, and `keep` of those are kept.
    ///
    /// # Errors
    /// The file cannot be opened.
    pub fn open(
        path: &Path,
        node: &str,
        module: &str,
        max_bytes: u64,
        keep: u32,
    ) -> io::Result<EventLog> {
        let files = LogWriter::open(path, max_bytes.max(limits::LOG_MIN), keep.min(limits::LOGS))?;
        let recent: VecDeque<Entry> = last_entries(path, limits::RECENT)?.into();
        let last = recent.back().map_or(0, |entry| entry.seq);
        let state = Mutex::new(LogState {
            files,
            last,
            recent,
        });
        Ok(EventLog {
            node: node.to_owned(),
            module: module.to_owned(),
            state,
            news: Condvar::new(),
        })
    }

    /// Writes one event and gives back its number. Those who follow have it even when the disk does not.
    ///
    /// # Errors
    /// It could not be written to the file.
    pub fn append(&self, event: LogEvent) -> io::Result<u64> {
        let mut state = self.state.lock();
        // The number was read from the file, which may be damaged.
        state.last = state.last.saturating_add(1);
        let entry = Entry {
            schema: 1,
            seq: state.last,
            time: humantime::format_rfc3339_micros(SystemTime::now()).to_string(),
            node: self.node.clone(),
            module: self.module.clone(),
            kind: event.kind,
            state: event.state,
            reason: cut(event.reason),
            reason_code: event.reason_code,
            consequence: cut(event.consequence),
        };
        let line = serde_json::to_vec(&entry).map_err(io::Error::other);
        if state.recent.len() == limits::RECENT {
            state.recent.pop_front();
        }
        let seq = entry.seq;
        state.recent.push_back(entry);
        let written = line.and_then(|line| state.files.append(line));
        drop(state);
        self.news.notify_all();
        written.map(|()| seq)
    }

    /// The last `count` events, oldest first; from memory where they are there.
    ///
    /// # Errors
    /// A file cannot be read.
    pub fn tail(&self, count: usize) -> io::Result<Vec<Entry>> {
        let state = self.state.lock();
        if count <= state.recent.len() || state.recent.len() < limits::RECENT {
            let skip = state.recent.len().saturating_sub(count);
            return Ok(state.recent.iter().skip(skip).cloned().collect());
        }
        last_entries(state.files.path(), count)
    }

    /// Up to `most` events after number `after`, oldest first. Waits for the first one, at most for `patience`. A gap
    /// between `after` and the first number is what is not kept any more.
    pub fn follow(&self, after: u64, most: usize, patience: Duration) -> Vec<Entry> {
        let until = Instant::now() + patience;
        let mut state = self.state.lock();
        while state.last <= after {
            if self.news.wait_until(&mut state, until).timed_out() {
                return Vec::new();
            }
        }
        let oldest = state.recent.front().map_or(0, |entry| entry.seq);
        if after + 1 >= oldest {
            return state
                .recent
                .iter()
                .filter(|entry| entry.seq > after)
                .take(most)
                .cloned()
                .collect();
        }
        // Who is that far behind reads what the disk has. The lock stays taken: files that are put aside meanwhile would be
        // missed.
        let found = entries_after(state.files.path(), after, most).unwrap_or_default();
        if found.is_empty() {
            state.recent.iter().take(most).cloned().collect()
        } else {
            found
        }
    }

    /// Number of the last event: where who follows begins.
    pub fn position(&self) -> u64 {
        self.state.lock().last
    }
}

/// The last `count` events of a log, whether anybody writes it or not.
///
/// # Errors
/// A file cannot be read.
pub fn read(path: &Path, count: usize) -> io::Result<Vec<Entry>> {
    last_entries(path, count)
}

fn cut(mut text: String) -> String {
    // Two such texts, with every byte escaped, are still within the bound of a line.
    let most = limits::EVENT / 4;
    if text.len() > most {
        let end = (0..=most)
            .rev()
            .find(|&at| text.is_char_boundary(at))
            .unwrap_or(0);
        text.truncate(end);
        text.push('…');
    }
    text
}

/// The one who writes.
struct LogWriter {
    path: PathBuf,
    most: u64,
    keep: u32,
    file: File,
    size: u64,
    /// The last line has no end: somebody's, or one of ours that did not fit on the disk.
    torn: bool,
}

impl LogWriter {
    fn open(path: &Path, most: u64, keep: u32) -> io::Result<LogWriter> {
        let mut file = OpenOptions::new()
            .read(true)
            .append(true)
            .create(true)
            .mode(0o640)
            .open(path)?;
        let size = file.metadata()?.len();
        let mut last = [b'\n'];
        if size > 0 {
            file.seek(SeekFrom::Start(size - 1))?;
            file.read_exact(&mut last)?;
        }
        Ok(LogWriter {
            path: path.to_owned(),
            most,
            keep,
            file,
            size,
            torn: last != *b"\n",
        })
    }

    fn path(&self) -> &Path {
        &self.path
    }

    fn append(&mut self, mut line: Vec<u8>) -> io::Result<()> {
        line.push(b'\n');
        if self.torn {
            line.insert(0, b'\n');
        }
        if self.size > 0 && self.size + line.len() as u64 > self.most {
            self.put_aside()?;
        }
        let written = self.file.write_all(&line);
        self.torn = written.is_err();
        self.size = if self.torn {
            self.file.metadata().map_or(self.size, |data| data.len())
        } else {
            self.size + line.len() as u64
        };
        written
    }

    /// Oldest first, so that at each moment every name holds something whole.
    fn put_aside(&mut self) -> io::Result<()> {
        for number in (1..self.keep).rev() {
            rename(&aside(&self.path, number), &aside(&self.path, number + 1))?;
        }
        if self.keep == 0 {
            fs::remove_file(&self.path)?;
        } else {
            rename(&self.path, &aside(&self.path, 1))?;
        }
        *self = LogWriter::open(&self.path, self.most, self.keep)?;
        Ok(())
    }
}

fn aside(path: &Path, number: u32) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(format!(".{number}"));
    name.into()
}

fn rename(from: &Path, to: &Path) -> io::Result<()> {
    match fs::rename(from, to) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        outcome => outcome,
    }
}

/// The files that are there, youngest first.
fn youngest_first(path: &Path) -> impl Iterator<Item = PathBuf> {
    let older = (1..=limits::LOGS)
        .map(|number| aside(path, number))
        .take_while(|path| path.exists());
    std::iter::once(path.to_owned()).chain(older.collect::<Vec<_>>())
}

/// Gives every event of one file to `each`, oldest first, within bounds whatever the file holds.
fn scan(path: &Path, mut each: impl FnMut(Entry)) -> io::Result<()> {
    let file = match File::open(path) {
        // Put aside, or removed, since it was named.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        file => file?,
    };
    let mut reader = BufReader::new(file);
    let mut line = Vec::new();
    loop {
        line.clear();
        let most = limits::EVENT as u64 * 4;
        if (&mut reader).take(most).read_until(b'\n', &mut line)? == 0 {
            return Ok(());
        }
        // Torn lines, and whatever else is none of ours.
        if let Ok(entry) = serde_json::from_slice(&line) {
            each(entry);
        }
    }
}

/// The last `count` events, oldest first.
fn last_entries(path: &Path, count: usize) -> io::Result<Vec<Entry>> {
    let mut found: VecDeque<Entry> = VecDeque::new();
    for file in youngest_first(path) {
        let room = count - found.len();
        if room == 0 {
            break;
        }
        let mut here = VecDeque::new();
        scan(&file, |entry| {
            if here.len() == room {
                here.pop_front();
            }
            here.push_back(entry);
        })?;
        here.append(&mut found);
        found = here;
    }
    Ok(found.into())
}

/// Up to `most` events after number `after`, oldest first.
fn entries_after(path: &Path, after: u64, most: usize) -> io::Result<Vec<Entry>> {
    let mut wanted = Vec::new();
    for file in youngest_first(path) {
        wanted.push(file.clone());
        let mut first = None;
        scan(&file, |entry| first = first.or(Some(entry.seq)))?;
        if first.is_some_and(|first| first <= after + 1) {
            break;
        }
    }
    let mut found: Vec<Entry> = Vec::new();
    for file in wanted.iter().rev() {
        scan(file, |entry| {
            // A file that was put aside meanwhile may be seen twice.
            let known = found.last().map_or(after, |last| last.seq);
            if entry.seq > known && found.len() < most {
                found.push(entry);
            }
        })?;
    }
    Ok(found)
}
