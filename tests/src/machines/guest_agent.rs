//! The test agent that runs as init inside a guest. It executes commands received over a serial
//! line, and reports the engine's output and the workload's acknowledgements. The protocol is
//! line-based. Only lines that left the guest before a power cut count.
//!
//! | command | action | output |
//! |---|---|---|
//! | `engine ARG…` | starts `understudy ARG…` | `said LINE`, `log LINE`, and `ended CODE` on exit |
//! | `kill`, `stop` | sends SIGKILL or SIGTERM to the engine and waits | |
//! | `sh SCRIPT` | runs a shell script to completion | `ran CODE OUTPUT` |
//! | `work DIR LEDGER STAMP SEED` | starts the workload in DIR | lines for `record` |
//! | `pause`, `resume` | suspends the workload between two operations, or continues it | |
//! | `rest` | stops the workload | `rested` |

use super::record::format_write_target_key;
use crate::ledger::{OpObserver, Register, Workload};
use crate::rng::Rng;
use crate::storm::{Actor, Shape, is_broken_mount_error};
use rustix::process::{Pid, Signal, kill_process};
use std::fs::{self, File, OpenOptions};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Condvar, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

/// The options of every `understudy` command in a guest.
pub const GLOBAL_OPTIONS: &str = "--state /disk/state --run /run --config /tmp";
/// The replicated directory.
pub const DATA_DIR: &str = "/disk/data";
/// The number of threads of the ledger workload, whose acknowledged writes are recorded and checked
/// later.
pub const THREADS: usize = 2;
/// The number of cold files, which exist before the first start and are modified in place. The next
/// two constants are their length in blocks and the block size.
pub const COLD_FILES: u64 = 8;
pub const BLOCKS_PER_FILE: u64 = 32;
pub const BLOCK_SIZE: usize = 4096;
/// The shape of the tree that the storm workload (random file system operations) modifies.
pub const SHAPE: Shape = Shape {
    outer: 2,
    inner: 2,
    files: 4,
    big: 4 << 20,
    allocate: false,
};
/// The pause between random file system operations and between writes to the pre-existing (cold)
/// files. It leaves CPU time for the ledger workload, whose writes are checked.
const PAUSE: Duration = Duration::from_millis(2);
/// The prefix of the serial device's name. Its number depends on the guest's other devices.
const PORT_PREFIX: &str = "vport";

static IS_PAUSED: Mutex<bool> = Mutex::new(false);
static RESUMED: Condvar = Condvar::new();

fn wait_while_paused() {
    let is_paused = IS_PAUSED.lock().expect("lock is not poisoned");
    drop(RESUMED.wait_while(is_paused, |is_paused| *is_paused));
}

/// Returns the path of a pre-existing (cold) file in the replicated directory.
pub fn preexisting_file_path(root: &Path, file: u64) -> PathBuf {
    root.join(format!("cold/{file}"))
}

/// Returns the content of block `n` of a pre-existing (cold) file at `version`.
pub fn build_preexisting_file_block(file: u64, n: u64, version: u64) -> Vec<u8> {
    let unit = format!("{file}/{n} version {version:020} ");
    unit.bytes().cycle().take(BLOCK_SIZE).collect()
}

/// Writes complete lines to the serial line.
#[derive(Clone)]
struct SerialWriter(Arc<Mutex<File>>);

impl SerialWriter {
    fn send_line(&self, line: &str) {
        let line = format!("{}\n", line.trim_end().replace('\n', " "));
        // A write fails only when the test has disconnected because the machine is going down.
        let _ = self
            .0
            .lock()
            .expect("lock is not poisoned")
            .write_all(line.as_bytes());
    }
}

impl OpObserver for SerialWriter {
    fn on_issued(&self, register: Register, version: u64, removes: bool) {
        wait_while_paused();
        self.send_line(&format!(
            "i {} {version} {}",
            format_write_target_key(register),
            if removes { "removes" } else { "writes" }
        ));
    }

    fn on_acknowledged(&self, register: Register, version: u64, flushed: bool) {
        self.send_line(&format!(
            "a {} {version} {}",
            format_write_target_key(register),
            if flushed { "flushed" } else { "memory" }
        ));
    }
}

/// Serves commands until the machine loses power.
pub fn serve_commands() {
    let port = loop {
        // The device appears shortly after its driver is loaded.
        match open_serial_port() {
            Ok(port) => break port,
            Err(_) => std::thread::sleep(PAUSE),
        }
    };
    let serial = SerialWriter(Arc::new(Mutex::new(
        port.try_clone().expect("duplicate the descriptor"),
    )));
    let panic_serial = serial.clone();
    std::panic::set_hook(Box::new(move |err| {
        panic_serial.send_line(&format!("failed {err}"))
    }));
    serial.send_line("up");
    let mut agent = Agent {
        serial,
        engine: None,
        application: None,
    };
    for line in BufReader::new(port).lines() {
        let line = line.expect("read the serial line");
        let args: Vec<&str> = line.split_whitespace().collect();
        agent.handle_command(&args);
    }
}

fn open_serial_port() -> io::Result<File> {
    for entry in fs::read_dir("/dev")? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with(PORT_PREFIX) {
            return OpenOptions::new().read(true).write(true).open(entry.path());
        }
    }
    Err(io::ErrorKind::NotFound.into())
}

struct Agent {
    serial: SerialWriter,
    engine: Option<(i32, JoinHandle<()>)>,
    application: Option<Application>,
}

impl Agent {
    fn handle_command(&mut self, args: &[&str]) {
        match args {
            ["engine", args @ ..] => self.start_engine(args),
            ["kill"] => self.stop_engine(Signal::KILL),
            ["stop"] => self.stop_engine(Signal::TERM),
            ["sh", script @ ..] => {
                let output = Command::new("/bin/sh")
                    .args(["-ec", &script.join(" ")])
                    .output()
                    .expect("run the shell");
                let text = [output.stdout, output.stderr]
                    .map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
                    .concat();
                self.serial.send_line(&format!(
                    "ran {} {text}",
                    output.status.code().unwrap_or(-1)
                ));
            }
            ["work", dir, ledger, stamp, seed] => {
                let number = |arg: &str| arg.parse().expect("a number");
                let root = Path::new(dir).join(format!("ledger{ledger}"));
                fs::create_dir(&root).expect("create the ledger");
                File::open(dir)
                    .and_then(|dir| dir.sync_all())
                    .expect("flush the directory");
                self.application = Some(Application::start(
                    Path::new(dir),
                    &root,
                    &self.serial,
                    number(stamp),
                    number(seed),
                ));
            }
            [command @ ("pause" | "resume")] => {
                *IS_PAUSED.lock().expect("lock is not poisoned") = *command == "pause";
                RESUMED.notify_all();
            }
            ["rest"] => {
                if let Some(application) = self.application.take() {
                    application.stop();
                }
                self.serial.send_line("rested");
            }
            _ => panic!("unknown command {args:?}"),
        }
    }

    fn start_engine(&mut self, args: &[&str]) {
        let mut command = Command::new("/opt/understudy");
        command.args(GLOBAL_OPTIONS.split(' ')).args(args);
        // Power cuts are more frequent than the engine's checkpoints at their default interval, so
        // shorten the interval to let some cuts occur during a checkpoint.
        command
            .env("NO_COLOR", "1")
            .env("UNDERSTUDY_TEST_CHECKPOINT", "2s")
            .env("RUST_LOG", "info,fsrepl::engine::primary::supervise=debug")
            .stdin(Stdio::null());
        let child = command
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("start understudy");
        let (pid, serial) = (child.id() as i32, self.serial.clone());
        self.engine = Some((
            pid,
            std::thread::spawn(move || forward_engine_output(child, &serial)),
        ));
    }

    fn stop_engine(&mut self, signal: Signal) {
        if let Some((pid, listener)) = self.engine.take() {
            // The engine may have exited already.
            let _ = kill_process(Pid::from_raw(pid).expect("valid PID"), signal);
            listener.join().expect("listener thread did not panic");
        }
    }
}

/// Forwards an engine's output and finally its exit code.
fn forward_engine_output(mut child: Child, serial: &SerialWriter) {
    let stderr = forward_lines(
        child.stderr.take().expect("the stream is piped"),
        "log",
        serial,
    );
    let stdout = forward_lines(
        child.stdout.take().expect("the stream is piped"),
        "said",
        serial,
    );
    [stderr, stdout]
        .into_iter()
        .for_each(|thread| thread.join().expect("forwarding thread did not panic"));
    let status = child.wait().expect("wait for a child");
    serial.send_line(&format!("ended {}", status.code().unwrap_or(-1)));
}

fn forward_lines(
    from: impl Read + Send + 'static,
    prefix: &'static str,
    serial: &SerialWriter,
) -> JoinHandle<()> {
    let serial = serial.clone();
    std::thread::spawn(move || {
        for line in BufReader::new(from).lines().map_while(Result::ok) {
            serial.send_line(&format!("{prefix} {line}"));
        }
    })
}

struct Application {
    ledger: Workload,
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl Application {
    fn start(dir: &Path, root: &Path, serial: &SerialWriter, stamp: u64, seed: u64) -> Application {
        let stop = Arc::new(AtomicBool::new(false));
        let ledger = Workload::start_with_observer(root, THREADS, seed, Box::new(serial.clone()));
        let mut cold = ColdWriter {
            dir: dir.to_owned(),
            rng: Rng::new(seed ^ 1),
            stamp,
            serial: serial.clone(),
        };
        let mut actor = Actor::new(dir.join("storm"), SHAPE, Rng::new(seed ^ 2));
        let spawn_loop = |stop: &Arc<AtomicBool>, mut act: Box<dyn FnMut() + Send>| {
            let stop = stop.clone();
            std::thread::spawn(move || {
                while !stop.load(Relaxed) {
                    wait_while_paused();
                    act();
                    std::thread::sleep(PAUSE);
                }
            })
        };
        let threads = vec![
            spawn_loop(
                &stop,
                Box::new(move || {
                    cold.write_random_block()
                        .expect("write a block of a cold file")
                }),
            ),
            spawn_loop(
                &stop,
                Box::new(move || {
                    if let (operation, Err(err)) = actor.try_random_change() {
                        assert!(
                            !is_broken_mount_error(&err),
                            "storm operation {operation} failed: {err}"
                        );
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
            .for_each(|thread| thread.join().expect("the workload failed"));
        self.ledger.stop();
    }
}

struct ColdWriter {
    dir: PathBuf,
    rng: Rng,
    stamp: u64,
    serial: SerialWriter,
}

impl ColdWriter {
    fn write_random_block(&mut self) -> io::Result<()> {
        let (file, n) = (
            self.rng.random_below(COLD_FILES),
            self.rng.random_below(BLOCKS_PER_FILE),
        );
        self.stamp += 1;
        let (key, flush) = (format!("c {file} {n} {}", self.stamp), self.rng.one_in(3));
        self.serial.send_line(&format!("i {key} writes"));
        let handle = OpenOptions::new()
            .write(true)
            .open(preexisting_file_path(&self.dir, file))?;
        handle.write_all_at(
            &build_preexisting_file_block(file, n, self.stamp),
            n * BLOCK_SIZE as u64,
        )?;
        if flush {
            handle.sync_data()?;
        }
        self.serial.send_line(&format!(
            "a {key} {}",
            if flush { "flushed" } else { "memory" }
        ));
        Ok(())
    }
}
