//! One virtual machine: power control and communication over its serial line.

use super::disk::{CacheLoss, Disk, SECTOR_SIZE};
use super::guest_agent::{DATA_DIR, GLOBAL_OPTIONS};
use super::initrd::BootImage;
use super::nbd;
use crate::engine::{DEFAULT_TIMEOUT as HOST_TIMEOUT, OutputEvent, poll_until_some};
use crate::hosts::{Host, find_only_child_pid, send_signal};
use crate::lab::Lab;
use crate::pair::PORT;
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
/// The silence after which a peer is considered lost. It is long because guests stall occasionally;
/// a rebooted machine resets the connection sooner.
const PEER_TIMEOUT: &str = "4s";
/// QEMU arguments. CPU features that are expensive to emulate are disabled: byte-wise string copies
/// and five-level paging.
const QEMU_ARGS: &str = "-M q35,hpet=off,smbus=off,sata=off,usb=off -accel tcg,thread=multi \
     -cpu max,-cx16,-erms,-fsrm,-la57,-smap -nodefaults -no-user-config -display none -no-reboot";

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
    hardware: Hardware,
    /// The machine's address in the network of the pair.
    pub address: String,
    /// The address of the other machine.
    pub peer_address: String,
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

/// The disks of a machine. The first one must contain ext4, and is mounted at `/disk`.
pub enum Storage {
    /// One disk that loses unflushed writes in a power cut.
    Volatile(Arc<Disk>),
    /// Image files on the host. They keep every write, and a flush returns at once.
    Files(Vec<PathBuf>),
    /// Block devices of the host, which are accessed without its page cache.
    Devices(Vec<PathBuf>),
}

/// The clock source of a guest.
#[derive(Clone, Copy)]
pub enum Clock {
    /// The ACPI timer, which has a fixed frequency but is slow to read.
    Acpi,
    /// The time stamp counter, as on a real server. It runs far too fast if it is calibrated on a
    /// busy host.
    Tsc,
}

/// The components of a machine.
pub struct Hardware {
    pub boot_image: BootImage,
    pub memory_mib: u32,
    pub storage: Storage,
    pub clock: Clock,
}

impl Storage {
    /// Creates `count` sparse files named `PREFIX.N` of `mib` MiB, each with an empty ext4.
    pub fn create_files(prefix: &Path, count: usize, mib: u64) -> Storage {
        let create = |n: usize| {
            let image = prefix.with_extension(n.to_string());
            let mut mkfs = std::process::Command::new("mkfs.ext4");
            // Without lazy initialisation, the kernel does no background writes later.
            mkfs.args(["-q", "-b", "4096", "-E", "lazy_itable_init=0"]);
            testbed::run_checked(mkfs.arg(&image).arg(format!("{mib}M")), "")
                .expect("format a disk");
            image
        };
        Storage::Files((0..count).map(create).collect())
    }
}

impl Machine {
    /// Creates the connected machines `a` and `b`, which are powered off. `hardware` is called with
    /// each name.
    pub fn create_pair(lab: &Arc<Lab>, hardware: impl Fn(&str) -> Hardware) -> [Machine; 2] {
        [("a", 1, 2), ("b", 2, 1)].map(|(name, number, peer)| Machine {
            name: name.to_owned(),
            host: lab.start_host(name),
            hardware: hardware(name),
            address: format!("10.9.0.{number}"),
            peer_address: format!("10.9.0.{peer}"),
            network: [number, peer].map(|n| lab.dir.join(format!("net{n}"))),
            line_handler: Arc::new(|_| false),
            running: None,
            boots: 0,
        })
    }

    /// Sets the callback for the machine's output, from the next boot on.
    pub fn set_line_handler(&mut self, handler: LineHandler) {
        self.line_handler = handler;
    }

    /// Returns the disk of a machine with [`Storage::Volatile`].
    pub fn disk(&self) -> &Disk {
        match &self.hardware.storage {
            Storage::Volatile(disk) => disk,
            Storage::Files(_) | Storage::Devices(_) => {
                panic!("{} has no simulated disk", self.name)
            }
        }
    }

    /// Returns the errors that the kernel has printed during all boots.
    pub fn read_console(&self) -> String {
        String::from_utf8_lossy(&fs::read(self.console_log_path()).unwrap_or_default()).into_owned()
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
        let mut command = self.host.command(super::QEMU);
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
        let mut threads = Vec::new();
        if let Storage::Volatile(served_disk) = &self.hardware.storage {
            let served_disk = served_disk.clone();
            threads.push(std::thread::spawn(move || {
                // The connection ends with a power cut, so errors are expected.
                let _ = disk
                    .accept()
                    .and_then(|(stream, _)| nbd::serve_nbd(stream, &served_disk));
            }));
        }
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
        threads.push(reader);
        self.running = Some(Running {
            nsenter,
            pid,
            serial: stream,
            output,
            threads,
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
        let clock = match self.hardware.clock {
            Clock::Acpi => "tsc=unstable clocksource=acpi_pm",
            Clock::Tsc => "tsc=reliable",
        };
        // Without `no_timer_check`, the guest kernel mistakes a late timer on a busy host for a
        // broken one and panics.
        let line = format!(
            "console=ttyS0 quiet panic=-1 reboot=t {clock} no_timer_check mitigations=off \
             random.trust_cpu=on cryptomgr.notests init_on_alloc=0 address={}/24",
            self.address
        );
        let number = self.address.rsplit('.').next().unwrap_or_default();
        let mut args: Vec<String> = QEMU_ARGS.split_whitespace().map(str::to_owned).collect();
        args.extend([
            "-m".into(),
            self.hardware.memory_mib.to_string(),
            "-kernel".into(),
            self.hardware
                .boot_image
                .kernel
                .image_path()
                .display()
                .to_string(),
            "-initrd".into(),
            self.hardware.boot_image.initramfs.display().to_string(),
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
        let (mut backends, sector_size) = match &self.hardware.storage {
            Storage::Volatile(_) => {
                let backend = format!("nbd,cache.direct=on,server.type=unix,server.path={disk}");
                (vec![backend], SECTOR_SIZE)
            }
            Storage::Files(images) => {
                let backend = |image: &PathBuf| {
                    format!("file,cache.no-flush=on,filename={}", image.display())
                };
                (images.iter().map(backend).collect(), 512)
            }
            Storage::Devices(devices) => {
                let backend = |device: &PathBuf| {
                    format!(
                        "host_device,cache.direct=on,aio=native,filename={}",
                        device.display()
                    )
                };
                (devices.iter().map(backend).collect(), 512)
            }
        };
        let program_disk = self.hardware.boot_image.program_disk.display();
        backends.push(format!("file,read-only=on,filename={program_disk}"));
        for (n, backend) in backends.iter().enumerate() {
            args.extend([
                "-blockdev".into(),
                format!("node-name=disk{n},driver={backend}"),
                "-device".into(),
                format!(
                    "virtio-blk-pci,drive=disk{n},write-cache=on,\
                     logical_block_size={sector_size},physical_block_size=4096"
                ),
            ]);
        }
        args.extend([
            "-netdev".into(),
            format!(
                "dgram,id=net,local.type=unix,local.path={local},remote.type=unix,\
                 remote.path={peer}"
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
        self.wait_until_off();
        self.disk().cut_power(loss, rng)
    }

    /// Waits for QEMU to exit after [`Machine::cut_power`].
    pub fn wait_until_off(&mut self) {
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

    /// Runs a shell script, which must succeed, and returns its output as one line. BusyBox's
    /// commands take precedence over `PATH`.
    pub fn run_script(&self, script: &str) -> String {
        let mark = self.line_count();
        let script = script.lines().collect::<Vec<_>>().join(";");
        self.send_command(&format!("sh {script}"));
        let result = self.wait_for_line(mark, "ran");
        let (code, output) = result.split_once(' ').unwrap_or((&result, ""));
        assert!(
            code == "0",
            "{}: `{script}` exited with code {code}: {output}",
            self.name
        );
        output.to_owned()
    }

    /// Flushes everything that the primary engine `name` has received to the disks of
    /// both machines.
    pub fn flush_both_disks(&self, name: &str) {
        let output = self.run_script(&format!(
            "understudy {GLOBAL_OPTIONS} sync {name} --json --timeout 170s"
        ));
        assert!(output.contains("\"synced\":true"), "sync: {output}");
    }

    /// Starts the engine `pair` as the secondary.
    pub fn start_secondary(&mut self) {
        self.start_engine(&format!(
            "receive {DATA_DIR} --listen {}:{PORT}",
            self.address
        ));
    }

    /// Starts the engine `pair` as the primary, with further options for `mount`.
    pub fn start_primary(&mut self, options: &str) {
        let args = format!(
            "mount {DATA_DIR} --to {}:{PORT} {options}",
            self.peer_address
        );
        self.start_engine(&args);
    }

    /// Waits until the engine is ready. Returns its exit code if it exited instead.
    pub fn wait_until_ready_or_exited(&self) -> Option<i32> {
        self.wait_for_engine_output("`ready`", |lines| {
            let exited = find_exit_code(lines).map(Some);
            exited.or_else(|| is_ready(lines).then_some(None))
        })
    }

    /// Waits until the engine is ready, and panics if it exits instead.
    pub fn wait_ready(&self) {
        let code = self.wait_until_ready_or_exited();
        assert_eq!(
            code,
            None,
            "{} failed to start: {:#?}",
            self.name,
            self.engine_output()
        );
    }

    /// Waits until the engine is in the state `expected` and its data is up to date.
    pub fn wait_state(&self, expected: &str) {
        self.wait_for_engine_output(expected, |lines| {
            find_last_state(lines).filter(|(state, data)| state == expected && data == "uptodate")
        });
    }

    /// Stops the engine with SIGTERM, and asserts that it exits with code 0.
    pub fn stop_engine(&self) {
        self.send_command("stop");
        let code = self.wait_for_engine_output("the engine's exit", find_exit_code);
        assert_eq!(code, 0, "{} did not stop cleanly", self.name);
    }

    /// Starts an engine without encryption, which is very slow under emulation.
    fn start_engine(&mut self, args: &str) {
        let mark = self.line_count();
        self.running
            .as_mut()
            .expect("the machine is running")
            .engine_start = mark;
        self.send_command(&format!(
            "engine {args} --insecure --name pair --json --peer-timeout {PEER_TIMEOUT}"
        ));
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
fn is_ready(lines: &[String]) -> bool {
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
