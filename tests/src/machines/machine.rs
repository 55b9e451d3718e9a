//! One virtual machine: power control and communication over its serial line.

use super::disk::{CacheLoss, Disk};
use super::{initrd, nbd};
use crate::engine::{DEFAULT_TIMEOUT as HOST_TIMEOUT, OutputEvent, poll_until_some};
use crate::hosts::{Host, find_only_child_pid, send_signal};
use crate::rng::Rng;
use rustix::process::Signal;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::sync::{Arc, Condvar, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Timeout for anything inside a guest. A guest is up to 35 times slower than its host, and the
/// host may be busy.
pub const GUEST_TIMEOUT: Duration = Duration::from_secs(180);
/// The maximum length of a Unix socket path.
const MAX_SOCKET_PATH: usize = 107;
/// The number of recent output lines that are included in a failure message.
const RECENT_LINES: usize = 40;

/// A callback for every line that the machine outputs. It returns true if it has consumed the line.
pub type LineHandler = Arc<dyn Fn(&str) -> bool + Send + Sync>;

#[derive(Default)]
struct SerialOutput {
    lines: Vec<String>,
    closed: bool,
}

/// A virtual machine, which may be on or off.
pub struct Machine {
    pub name: String,
    /// The simulated host in which QEMU runs, so that QEMU exits with the scenario.
    pub host: Host,
    pub disk: Arc<Disk>,
    /// The machine's address in the network of the pair.
    pub address: String,
    initrd: PathBuf,
    /// The datagram sockets of the network card: local and peer.
    network: [PathBuf; 2],
    line_handler: LineHandler,
    running: Option<Running>,
    boots: u32,
}

struct Running {
    nsenter: Child,
    pid: i32,
    serial: UnixStream,
    output: Arc<(Mutex<SerialOutput>, Condvar)>,
    threads: Vec<JoinHandle<()>>,
    sockets: [PathBuf; 2],
    /// The number of lines received before the engine was last started.
    engine_start: usize,
}

/// The components of a machine.
pub struct MachineParts {
    pub disk: Arc<Disk>,
    pub initrd: PathBuf,
    /// The machine's host number in the network, 1 or 2.
    pub number: u8,
    pub network: [PathBuf; 2],
    pub line_handler: LineHandler,
}

impl Machine {
    /// Creates a machine that is powered off.
    pub fn new(host: Host, parts: MachineParts) -> Machine {
        let MachineParts {
            disk,
            initrd,
            number,
            network,
            line_handler,
        } = parts;
        Machine {
            name: host.name.clone(),
            host,
            disk,
            address: format!("10.9.0.{number}"),
            initrd,
            network,
            line_handler,
            running: None,
            boots: 0,
        }
    }

    fn console_log_path(&self) -> PathBuf {
        self.host
            .dir
            .with_file_name(format!("{}-console.log", self.name))
    }

    /// Powers the machine on without waiting for it to boot.
    pub fn power_on(&mut self) {
        assert!(self.running.is_none(), "{} is already on", self.name);
        self.boots += 1;
        let sockets =
            ["disk", "talk"].map(|name| self.host.dir.join(format!("{name}{}.sock", self.boots)));
        let [disk, serial] = sockets.each_ref().map(|path| bind_listener(path));
        let mut command = self.host.command("qemu-system-x86_64");
        command
            .args(self.build_qemu_args(&sockets))
            .stdin(Stdio::null())
            .stdout(Stdio::null());
        let log = fs::File::create(
            self.host
                .dir
                .with_file_name(format!("{}-qemu.log", self.name)),
        )
        .expect("create a log");
        let mut nsenter = command.stderr(log).spawn().expect("run nsenter");
        let served_disk = self.disk.clone();
        let server = std::thread::spawn(move || {
            // The connection ends with a power cut, so errors are expected.
            let _ = disk
                .accept()
                .and_then(|(stream, _)| nbd::serve_nbd(stream, &served_disk));
        });
        serial.set_nonblocking(true).expect("set a socket's mode");
        let connected = poll_until_some(HOST_TIMEOUT, || {
            serial
                .accept()
                .ok()
                .map(Some)
                .or_else(|| nsenter.try_wait().ok().flatten().map(|_| None))
        });
        let Some(Some((stream, _))) = connected else {
            panic!("{}: QEMU failed to start; see its log", self.name)
        };
        stream.set_nonblocking(false).expect("set a socket's mode");
        let pid = poll_until_some(HOST_TIMEOUT, || find_only_child_pid(nsenter.id()))
            .expect("nsenter forks");
        let output = Arc::new((Mutex::new(SerialOutput::default()), Condvar::new()));
        let log = self
            .host
            .dir
            .with_file_name(format!("{}-said.log", self.name));
        let reader = spawn_serial_reader(
            stream.try_clone().expect("duplicate the socket"),
            output.clone(),
            self.line_handler.clone(),
            &log,
        );
        self.running = Some(Running {
            nsenter,
            pid,
            serial: stream,
            output,
            threads: vec![server, reader],
            sockets,
            engine_start: 0,
        });
    }

    fn build_qemu_args(&self, sockets: &[PathBuf; 2]) -> Vec<String> {
        let [disk, serial] = sockets.each_ref().map(|path| path.display().to_string());
        let [local, peer] = self
            .network
            .each_ref()
            .map(|path| path.display().to_string());
        // A clock that is calibrated on a busy host runs far too fast, so use one with a fixed
        // frequency. Without `no_timer_check`, the guest kernel mistakes a late timer on a busy
        // host for a broken one and panics.
        let line = format!(
            "console=ttyS0 quiet panic=-1 reboot=t tsc=unstable clocksource=acpi_pm \
             no_timer_check mitigations=off random.trust_cpu=on cryptomgr.notests address={}/24",
            self.address
        );
        let number = self.address.rsplit('.').next().unwrap_or_default();
        let mut args: Vec<String> = "-M q35,hpet=off,smbus=off,sata=off,usb=off -accel \
             tcg,thread=multi -cpu max,-cx16 -m 384 -nodefaults -no-user-config -display none \
             -no-reboot"
            .split_whitespace()
            .map(str::to_owned)
            .collect();
        args.extend([
            "-kernel".into(),
            initrd::Kernel::Linux6_1.image_path().display().to_string(),
            "-initrd".into(),
            self.initrd.display().to_string(),
        ]);
        args.extend(["-append".into(), line]);
        args.extend([
            "-chardev".into(),
            format!(
                "file,id=console,append=on,path={}",
                self.console_log_path().display()
            ),
        ]);
        args.extend(["-serial".into(), "chardev:console".into()]);
        args.extend([
            "-blockdev".into(),
            format!(
                "driver=nbd,node-name=disk,cache.direct=on,server.type=unix,server.path={disk}"
            ),
        ]);
        args
            .extend(["-device".into(), "virtio-blk-pci,drive=disk,write-cache=on,logical_block_size=4096,physical_block_size=4096".into()]);
        args.extend([
            "-netdev".into(),
            format!(
                "dgram,id=net,local.type=unix,local.path={local},remote.type=unix,remote.path={peer}"
            ),
        ]);
        args.extend([
            "-device".into(),
            format!("virtio-net-pci,netdev=net,romfile=,mac=52:54:00:09:00:0{number}"),
        ]);
        // Without ioeventfd, a line has left the guest by the time the write returns, so it is
        // ordered before whatever the writer does next.
        args.extend(["-device".into(), "virtio-serial-pci,ioeventfd=off".into()]);
        args.extend(["-chardev".into(), format!("socket,id=talk,path={serial}")]);
        args.extend([
            "-device".into(),
            "virtserialport,chardev=talk,name=talk".into(),
        ]);
        args
    }

    fn expect_running_vm(&self) -> &Running {
        self.running
            .as_ref()
            .unwrap_or_else(|| panic!("{} is off", self.name))
    }

    /// Cuts the power. Nothing is acknowledged after this call.
    pub fn cut_power(&self) {
        send_signal(self.expect_running_vm().pid, Signal::KILL);
    }

    /// Completes a power cut after [`Machine::cut_power`]: receives all remaining output and
    /// applies the cache loss to the disk. Returns the number of sectors lost.
    pub fn finish_power_cut(&mut self, loss: CacheLoss, rng: &mut Rng) -> usize {
        let mut running = self
            .running
            .take()
            .unwrap_or_else(|| panic!("{} is off", self.name));
        // nsenter stops when its child stops, and must be resumed.
        send_signal(running.nsenter.id() as i32, Signal::CONT);
        running.nsenter.wait().expect("wait for a child");
        // Unblock the NBD server in case the machine lost power before it connected to its disk.
        let _ = UnixStream::connect(&running.sockets[0]);
        running
            .threads
            .drain(..)
            .for_each(|thread| thread.join().expect("helper thread did not panic"));
        running
            .sockets
            .iter()
            .for_each(|path| fs::remove_file(path).expect("remove a socket"));
        self.disk.cut_power(loss, rng)
    }

    /// Sends a command line to the guest agent.
    pub fn send_command(&self, line: &str) {
        let result = (&self.expect_running_vm().serial).write_all(format!("{line}\n").as_bytes());
        result.unwrap_or_else(|err| {
            panic!(
                "{}: failed to send `{line}`: {err}; {}",
                self.name,
                self.format_recent_output()
            )
        });
    }

    /// Starts an engine.
    pub fn start_engine(&mut self, args: &str) {
        let mark = self.line_count();
        self.running
            .as_mut()
            .expect("the machine is running")
            .engine_start = mark;
        self.send_command(&format!("engine {args}"));
    }

    /// Kills the engine with SIGKILL and waits for it to exit.
    pub fn kill_engine(&self) {
        let mark = self.line_count();
        self.send_command("kill");
        self.wait_for_line(mark, "ended");
    }

    /// Returns the number of lines received so far, for use as the start of a later wait.
    pub fn line_count(&self) -> usize {
        self.expect_running_vm()
            .output
            .0
            .lock()
            .expect("lock is not poisoned")
            .lines
            .len()
    }

    /// Waits until `matcher` returns a value for the lines from index `mark` on.
    pub fn wait_for_lines<T>(
        &self,
        description: &str,
        mark: usize,
        matcher: impl Fn(&[String]) -> Option<T>,
    ) -> T {
        self.wait_for_output(description, |output| matcher(&output.lines[mark..]))
    }

    /// Waits for a line from index `mark` on that starts with `prefix`, and returns the rest of it.
    pub fn wait_for_line(&self, mark: usize, prefix: &str) -> String {
        let rest = |line: &String| {
            line.strip_prefix(prefix)
                .map(|rest| rest.trim_start().to_owned())
        };
        self.wait_for_lines(&format!("line `{prefix}`"), mark, |lines| {
            lines.iter().find_map(rest)
        })
    }

    /// Waits until `done` returns true. It is rechecked after every line, including lines that the
    /// line handler consumes.
    pub fn wait_until(&self, description: &str, done: impl Fn() -> bool) {
        self.wait_for_output(description, |_| done().then_some(()));
    }

    fn wait_for_output<T>(
        &self,
        description: &str,
        matcher: impl Fn(&SerialOutput) -> Option<T>,
    ) -> T {
        let (lock, changed) = &*self.expect_running_vm().output;
        let deadline = Instant::now() + GUEST_TIMEOUT;
        let mut output = lock.lock().expect("lock is not poisoned");
        loop {
            let failed = output
                .lines
                .iter()
                .find(|line| line.starts_with("failed "))
                .cloned();
            let remaining = deadline.saturating_duration_since(Instant::now());
            let matched = if failed.is_none() {
                matcher(&output)
            } else {
                None
            };
            if let Some(matched) = matched {
                return matched;
            }
            if failed.is_some() || output.closed || remaining.is_zero() {
                let err = failed.unwrap_or_else(|| {
                    if output.closed {
                        "the machine powered off".into()
                    } else {
                        format!("timed out after {GUEST_TIMEOUT:?}")
                    }
                });
                drop(output);
                panic!(
                    "{}: failed to wait for {description} ({err}); {}",
                    self.name,
                    self.format_recent_output()
                );
            }
            output = changed
                .wait_timeout(output, remaining)
                .expect("lock is not poisoned")
                .0;
        }
    }

    /// Returns the lines received since the engine was last started: its events and its log.
    pub fn engine_output(&self) -> Vec<String> {
        let running = self.expect_running_vm();
        running.output.0.lock().expect("lock is not poisoned").lines[running.engine_start..]
            .to_vec()
    }

    /// Waits until `matcher` returns a value for the lines received since the engine was last
    /// started.
    pub fn wait_for_engine_output<T>(
        &self,
        description: &str,
        matcher: impl Fn(&[String]) -> Option<T>,
    ) -> T {
        self.wait_for_lines(description, self.expect_running_vm().engine_start, matcher)
    }

    fn format_recent_output(&self) -> String {
        let output = self
            .expect_running_vm()
            .output
            .0
            .lock()
            .expect("lock is not poisoned");
        let lines = &output.lines[output.lines.len().saturating_sub(RECENT_LINES)..];
        let console = fs::read(self.console_log_path()).unwrap_or_default();
        let console =
            String::from_utf8_lossy(&console[console.len().saturating_sub(2000)..]).into_owned();
        format!("recent output:\n{}\nconsole:\n{console}", lines.join("\n"))
    }
}

/// Returns the latest state and data state in an engine's output.
pub fn find_last_state(lines: &[String]) -> Option<(String, String)> {
    lines
        .iter()
        .rev()
        .filter_map(|line| line.strip_prefix("said "))
        .find_map(|line| match OutputEvent::parse(line) {
            OutputEvent::State { state, data, .. } => Some((state, data)),
            _ => None,
        })
}

/// Returns the exit code in an engine's output, or `None` if it is still running.
pub fn find_exit_code(lines: &[String]) -> Option<i32> {
    lines
        .iter()
        .find_map(|line| line.strip_prefix("ended ")?.parse().ok())
}

/// Returns true if an engine's output reports that it is ready.
pub fn is_ready(lines: &[String]) -> bool {
    lines
        .iter()
        .filter_map(|line| line.strip_prefix("said "))
        .any(|line| OutputEvent::parse(line) == OutputEvent::Ready)
}

fn bind_listener(path: &Path) -> UnixListener {
    let length = path.as_os_str().len();
    assert!(
        length <= MAX_SOCKET_PATH,
        "{} is too long for a socket: choose a shorter UNDERSTUDY_TEST_DIR",
        path.display()
    );
    UnixListener::bind(path).unwrap_or_else(|err| panic!("{}: {err}", path.display()))
}

fn spawn_serial_reader(
    stream: UnixStream,
    output: Arc<(Mutex<SerialOutput>, Condvar)>,
    line_handler: LineHandler,
    copy: &Path,
) -> JoinHandle<()> {
    let mut copy = fs::File::options()
        .create(true)
        .append(true)
        .open(copy)
        .expect("open a log");
    std::thread::spawn(move || {
        let (lock, changed) = &*output;
        let (mut stream, mut bytes) = (BufReader::new(stream), Vec::new());
        // A partial line, interrupted by the power cut, is discarded.
        while stream
            .read_until(b'\n', &mut bytes)
            .is_ok_and(|_| bytes.ends_with(b"\n"))
        {
            let line = String::from_utf8_lossy(&bytes).trim_end().to_owned();
            bytes.clear();
            let consumed = line_handler(&line);
            // Take the lock even for a consumed line, so that a waiter cannot miss the wakeup.
            let mut output = lock.lock().expect("lock is not poisoned");
            if !consumed {
                // The log file is only for debugging, so errors are ignored.
                let _ = writeln!(copy, "{line}");
                output.lines.push(line);
            }
            drop(output);
            changed.notify_all();
        }
        lock.lock().expect("lock is not poisoned").closed = true;
        changed.notify_all();
    })
}
