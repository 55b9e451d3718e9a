//! The test's hand inside a machine: its first process. It does what it is told over a serial line, and tells what the
//! engine says and what the application was told. Everything is a line; what had left the machine before its power went
//! counts.
//!
//! | told | does | says |
//! |---|---|---|
//! | `engine WORD…` | starts `understudy WORD…` | `said LINE`, `log LINE`, at its end `ended CODE` |
//! | `kill`, `stop` | SIGKILL or SIGTERM to the engine, and waits | |
//! | `run WORD…` | runs `understudy WORD…` to its end | `ran CODE OUTPUT` |
//! | `work LEDGER STAMP SEED` | starts the application | lines for `record` |
//! | `rest` | stops it | `rested` |

use super::record::words;
use crate::ledger::{Register, Run, Witness};
use crate::rng::Rng;
use crate::storm::{Actor, Shape, is_never};
use rustix::process::{Pid, Signal, kill_process};
use std::fs::{self, File, OpenOptions};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

/// The replicated directory.
pub const DATA: &str = "/disk/data";
/// Threads of a ledger.
pub const THREADS: usize = 2;
/// Files that are old when anything happens to them, and their blocks.
pub const COLD: u64 = 8;
pub const BLOCKS: u64 = 32;
pub const BLOCK: usize = 4096;
/// The tree of the storm.
pub const SHAPE: Shape = Shape {
    outer: 2,
    inner: 2,
    files: 4,
    big: 4 << 20,
    allocate: false,
};
/// Between two changes of the storm, and of a cold block: the ledger is to have its turn.
const NAP: Duration = Duration::from_millis(2);
/// How the serial line's device begins; its number depends on what else is in the machine.
const PORT: &str = "vport";

/// Path of a cold file below the replicated directory.
pub fn cold_path(root: &Path, file: u64) -> PathBuf {
    root.join(format!("cold/{file}"))
}

/// Block `n` of a cold file at a version.
pub fn cold_block(file: u64, n: u64, version: u64) -> Vec<u8> {
    let unit = format!("{file}/{n} version {version:020} ");
    unit.bytes().cycle().take(BLOCK).collect()
}

/// Says lines, whole.
#[derive(Clone)]
struct Voice(Arc<Mutex<File>>);

impl Voice {
    fn say(&self, line: &str) {
        let line = format!("{}\n", line.trim_end().replace('\n', " "));
        // Nobody listens any more: the machine's end.
        let _ = self
            .0
            .lock()
            .expect("no panic under this lock")
            .write_all(line.as_bytes());
    }
}

impl Witness for Voice {
    fn issued(&self, register: Register, version: u64, removes: bool) {
        self.say(&format!(
            "i {} {version} {}",
            words(register),
            if removes { "removes" } else { "writes" }
        ));
    }

    fn acknowledged(&self, register: Register, version: u64, flushed: bool) {
        self.say(&format!(
            "a {} {version} {}",
            words(register),
            if flushed { "flushed" } else { "memory" }
        ));
    }
}

/// Serves for as long as the machine has power.
pub fn serve() {
    let port = loop {
        // The driver makes the device a moment after it was loaded.
        match find_port() {
            Ok(port) => break port,
            Err(_) => std::thread::sleep(NAP),
        }
    };
    let voice = Voice(Arc::new(Mutex::new(
        port.try_clone().expect("share a descriptor"),
    )));
    let of_panics = voice.clone();
    std::panic::set_hook(Box::new(move |why| of_panics.say(&format!("failed {why}"))));
    voice.say("up");
    let mut inside = Inside {
        voice,
        engine: None,
        application: None,
    };
    for line in BufReader::new(port).lines() {
        let line = line.expect("read the serial line");
        let words: Vec<&str> = line.split(' ').collect();
        inside.obey(&words);
    }
}

fn find_port() -> io::Result<File> {
    for entry in fs::read_dir("/dev")? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with(PORT) {
            return OpenOptions::new().read(true).write(true).open(entry.path());
        }
    }
    Err(io::ErrorKind::NotFound.into())
}

struct Inside {
    voice: Voice,
    engine: Option<(i32, JoinHandle<()>)>,
    application: Option<Application>,
}

impl Inside {
    fn obey(&mut self, words: &[&str]) {
        match words {
            ["engine", words @ ..] => self.start_engine(words),
            ["kill"] => self.end_engine(Signal::KILL),
            ["stop"] => self.end_engine(Signal::TERM),
            ["run", words @ ..] => {
                let output = understudy(words).output().expect("run understudy");
                let text = [output.stdout, output.stderr]
                    .map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
                    .concat();
                self.voice.say(&format!(
                    "ran {} {text}",
                    output.status.code().unwrap_or(-1)
                ));
            }
            ["work", ledger, stamp, seed] => {
                let number = |word: &str| word.parse().expect("a number");
                let root = Path::new(DATA).join(format!("ledger{ledger}"));
                fs::create_dir(&root).expect("create the ledger");
                File::open(DATA)
                    .and_then(|dir| dir.sync_all())
                    .expect("flush the directory");
                self.application = Some(Application::start(
                    &root,
                    &self.voice,
                    number(stamp),
                    number(seed),
                ));
            }
            ["rest"] => {
                if let Some(application) = self.application.take() {
                    application.stop();
                }
                self.voice.say("rested");
            }
            _ => panic!("told {words:?}"),
        }
    }

    fn start_engine(&mut self, words: &[&str]) {
        let mut command = understudy(words);
        // Cuts come quicker than checkpoints do; some are to meet one.
        // A handshake that times out while the secondary flushes leaves the session's number on one disk, and everything is compared.
        // The story allows that to cuts only, and guests are slow.
        command.env("UNDERSTUDY_TEST_HANDSHAKE", "30s");
        command
            .env("UNDERSTUDY_TEST_CHECKPOINT", "2s")
            .env("RUST_LOG", "info,fsrepl::node::supervise=debug")
            .stdin(Stdio::null());
        let child = command
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("start understudy");
        let (pid, voice) = (child.id() as i32, self.voice.clone());
        self.engine = Some((pid, std::thread::spawn(move || listen(child, &voice))));
    }

    fn end_engine(&mut self, signal: Signal) {
        if let Some((pid, listener)) = self.engine.take() {
            // It may have ended by itself.
            let _ = kill_process(Pid::from_raw(pid).expect("a process has a number"), signal);
            listener.join().expect("no panic while listening");
        }
    }
}

fn understudy(words: &[&str]) -> Command {
    let mut command = Command::new("/bin/understudy");
    command
        .args([
            "--state",
            "/disk/state",
            "--run",
            "/run",
            "--config",
            "/tmp",
        ])
        .args(words)
        .env("NO_COLOR", "1");
    command
}

/// Passes on what an engine says, up to its end.
fn listen(mut child: Child, voice: &Voice) {
    let log = pass_on(child.stderr.take().expect("it is piped"), "log", voice);
    let said = pass_on(child.stdout.take().expect("it is piped"), "said", voice);
    [log, said]
        .into_iter()
        .for_each(|thread| thread.join().expect("no panic while passing on"));
    let status = child.wait().expect("wait for a child");
    voice.say(&format!("ended {}", status.code().unwrap_or(-1)));
}

fn pass_on(
    from: impl Read + Send + 'static,
    as_what: &'static str,
    voice: &Voice,
) -> JoinHandle<()> {
    let voice = voice.clone();
    std::thread::spawn(move || {
        for line in BufReader::new(from).lines().map_while(Result::ok) {
            voice.say(&format!("{as_what} {line}"));
        }
    })
}

struct Application {
    ledger: Run,
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl Application {
    fn start(root: &Path, voice: &Voice, stamp: u64, seed: u64) -> Application {
        let stop = Arc::new(AtomicBool::new(false));
        let ledger = Run::witnessed(root, THREADS, seed, Box::new(voice.clone()));
        let mut cold = Cold {
            rng: Rng::new(seed ^ 1),
            stamp,
            voice: voice.clone(),
        };
        let mut actor = Actor::new(Path::new(DATA).join("storm"), SHAPE, Rng::new(seed ^ 2));
        let until = |stop: &Arc<AtomicBool>, mut act: Box<dyn FnMut() + Send>| {
            let stop = stop.clone();
            std::thread::spawn(move || {
                while !stop.load(Relaxed) {
                    act();
                    std::thread::sleep(NAP);
                }
            })
        };
        let threads = vec![
            until(
                &stop,
                Box::new(move || cold.write().expect("write a block of a cold file")),
            ),
            until(
                &stop,
                Box::new(move || {
                    if let (what, Err(why)) = actor.try_act() {
                        assert!(!is_never(&why), "change {what} of the storm: {why}");
                    }
                }),
            ),
        ];
        Application {
            ledger,
            stop,
            threads,
        }
    }

    fn stop(self) {
        self.stop.store(true, Relaxed);
        self.threads
            .into_iter()
            .for_each(|thread| thread.join().expect("the application met an error"));
        self.ledger.stop();
    }
}

struct Cold {
    rng: Rng,
    stamp: u64,
    voice: Voice,
}

impl Cold {
    fn write(&mut self) -> io::Result<()> {
        let (file, n) = (self.rng.below(COLD), self.rng.below(BLOCKS));
        self.stamp += 1;
        let (key, flush) = (format!("c {file} {n} {}", self.stamp), self.rng.one_in(3));
        self.voice.say(&format!("i {key} writes"));
        let open = OpenOptions::new()
            .write(true)
            .open(cold_path(Path::new(DATA), file))?;
        open.write_all_at(&cold_block(file, n, self.stamp), n * BLOCK as u64)?;
        if flush {
            open.sync_data()?;
        }
        self.voice.say(&format!(
            "a {key} {}",
            if flush { "flushed" } else { "memory" }
        ));
        Ok(())
    }
}
