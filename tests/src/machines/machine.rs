//! One machine: its power, and what is said over its serial line.

use super::disk::{Cut, Disk};
use super::{initrd, nbd};
use crate::engine::{PATIENCE as HOST_PATIENCE, Said, wait_for};
use crate::hosts::{Host, kill, only_child};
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

/// How long anything inside may take. A guest is up to 35 times slower than its host, and the host may be busy.
pub const PATIENCE: Duration = Duration::from_secs(180);
/// Longest path of a Unix socket.
const SOCKET_PATH: usize = 107;
/// What is printed of a machine's last words.
const LAST_WORDS: usize = 40;

/// What hears every line that the machine says; true if it has taken it.
pub type Ear = Arc<dyn Fn(&str) -> bool + Send + Sync>;

#[derive(Default)]
struct Heard {
    lines: Vec<String>,
    closed: bool,
}

/// A machine, on or off.
pub struct Machine {
    pub name: String,
    /// Where QEMU runs: it ends with the scenario.
    pub host: Host,
    pub disk: Arc<Disk>,
    /// Its address in the network of the two.
    pub address: String,
    initrd: PathBuf,
    /// Sockets of its network card, here and there.
    network: [PathBuf; 2],
    ear: Ear,
    running: Option<Running>,
    boots: u32,
}

struct Running {
    nsenter: Child,
    pid: i32,
    talk: UnixStream,
    heard: Arc<(Mutex<Heard>, Condvar)>,
    threads: Vec<JoinHandle<()>>,
    sockets: [PathBuf; 2],
    /// Lines before the engine was started last.
    engine: usize,
}

/// What a machine is made of.
pub struct Parts {
    pub disk: Arc<Disk>,
    pub initrd: PathBuf,
    /// Its own number in the network, 1 or 2.
    pub number: u8,
    pub network: [PathBuf; 2],
    pub ear: Ear,
}

impl Machine {
    /// A machine that is off.
    pub fn new(host: Host, parts: Parts) -> Machine {
        let Parts {
            disk,
            initrd,
            number,
            network,
            ear,
        } = parts;
        Machine {
            name: host.name.clone(),
            host,
            disk,
            address: format!("10.9.0.{number}"),
            initrd,
            network,
            ear,
            running: None,
            boots: 0,
        }
    }

    fn console(&self) -> PathBuf {
        self.host
            .dir
            .with_file_name(format!("{}-console.log", self.name))
    }

    /// Switches it on. It is not up yet.
    pub fn switch_on(&mut self) {
        assert!(self.running.is_none(), "{} is on", self.name);
        self.boots += 1;
        let sockets =
            ["disk", "talk"].map(|name| self.host.dir.join(format!("{name}{}.sock", self.boots)));
        let [disk, talk] = sockets.each_ref().map(|path| listener(path));
        let mut command = self.host.command("qemu-system-x86_64");
        command
            .args(self.arguments(&sockets))
            .stdin(Stdio::null())
            .stdout(Stdio::null());
        let log = fs::File::create(
            self.host
                .dir
                .with_file_name(format!("{}-qemu.log", self.name)),
        )
        .expect("create a log");
        let mut nsenter = command.stderr(log).spawn().expect("run nsenter");
        let of_disk = self.disk.clone();
        let server = std::thread::spawn(move || {
            // However the connection ends: with the power.
            let _ = disk
                .accept()
                .and_then(|(stream, _)| nbd::serve(stream, &of_disk));
        });
        talk.set_nonblocking(true).expect("set a socket's mode");
        let connected = wait_for(HOST_PATIENCE, || {
            talk.accept()
                .ok()
                .map(Some)
                .or_else(|| nsenter.try_wait().ok().flatten().map(|_| None))
        });
        let Some(Some((stream, _))) = connected else {
            panic!("{}: QEMU does not start, see its log", self.name)
        };
        stream.set_nonblocking(false).expect("set a socket's mode");
        let pid = wait_for(HOST_PATIENCE, || only_child(nsenter.id())).expect("nsenter forks");
        let heard = Arc::new((Mutex::new(Heard::default()), Condvar::new()));
        let log = self
            .host
            .dir
            .with_file_name(format!("{}-said.log", self.name));
        let reader = listen(
            stream.try_clone().expect("share a socket"),
            heard.clone(),
            self.ear.clone(),
            &log,
        );
        self.running = Some(Running {
            nsenter,
            pid,
            talk: stream,
            heard,
            threads: vec![server, reader],
            sockets,
            engine: 0,
        });
    }

    fn arguments(&self, sockets: &[PathBuf; 2]) -> Vec<String> {
        let [disk, talk] = sockets.each_ref().map(|path| path.display().to_string());
        let [own, other] = self
            .network
            .each_ref()
            .map(|path| path.display().to_string());
        // A clock that is calibrated on a busy host runs many times too fast; this one has a fixed frequency. Without
        // `no_timer_check` a machine on a busy host panics: a timer that is late is taken for one that is broken.
        let line = format!(
            "console=ttyS0 quiet panic=-1 reboot=t tsc=unstable clocksource=acpi_pm no_timer_check mitigations=off random.trust_cpu=on \
             cryptomgr.notests address={}/24",
            self.address
        );
        let number = self.address.rsplit('.').next().unwrap_or_default();
        let mut words: Vec<String> = "-M q35,hpet=off,smbus=off,sata=off,usb=off -accel tcg,thread=multi -cpu max,-cx16 -m 384 \
             -nodefaults -no-user-config -display none -no-reboot"
            .split_whitespace()
            .map(str::to_owned)
            .collect();
        words.extend([
            "-kernel".into(),
            initrd::kernel().display().to_string(),
            "-initrd".into(),
            self.initrd.display().to_string(),
        ]);
        words.extend(["-append".into(), line]);
        words.extend([
            "-chardev".into(),
            format!(
                "file,id=console,append=on,path={}",
                self.console().display()
            ),
        ]);
        words.extend(["-serial".into(), "chardev:console".into()]);
        words.extend([
            "-blockdev".into(),
            format!(
                "driver=nbd,node-name=disk,cache.direct=on,server.type=unix,server.path={disk}"
            ),
        ]);
        words
            .extend(["-device".into(), "virtio-blk-pci,drive=disk,write-cache=on,logical_block_size=4096,physical_block_size=4096".into()]);
        words.extend([
            "-netdev".into(),
            format!(
                "dgram,id=net,local.type=unix,local.path={own},remote.type=unix,remote.path={other}"
            ),
        ]);
        words.extend([
            "-device".into(),
            format!("virtio-net-pci,netdev=net,romfile=,mac=52:54:00:09:00:0{number}"),
        ]);
        // Without an event in between a line has left the machine when the writer goes on: it comes before what follows it.
        words.extend(["-device".into(), "virtio-serial-pci,ioeventfd=off".into()]);
        words.extend(["-chardev".into(), format!("socket,id=talk,path={talk}")]);
        words.extend([
            "-device".into(),
            "virtserialport,chardev=talk,name=talk".into(),
        ]);
        words
    }

    fn running(&self) -> &Running {
        self.running
            .as_ref()
            .unwrap_or_else(|| panic!("{} is off", self.name))
    }

    /// The power goes; nothing is acknowledged from here on.
    pub fn lose_power(&self) {
        kill(self.running().pid, Signal::KILL);
    }

    /// After `lose_power`: everything it had sent has arrived, and its disk keeps what it keeps. The sectors lost.
    pub fn settle(&mut self, how: Cut, rng: &mut Rng) -> usize {
        let mut running = self
            .running
            .take()
            .unwrap_or_else(|| panic!("{} is off", self.name));
        // nsenter stops itself along with its child, and must be woken.
        kill(running.nsenter.id() as i32, Signal::CONT);
        running.nsenter.wait().expect("wait for a child");
        // The server may still wait for a machine that was cut before it had looked at its disk.
        let _ = UnixStream::connect(&running.sockets[0]);
        running
            .threads
            .drain(..)
            .for_each(|thread| thread.join().expect("no panic beside a machine"));
        running
            .sockets
            .iter()
            .for_each(|path| fs::remove_file(path).expect("remove a socket"));
        self.disk.cut(how, rng)
    }

    /// Tells it something.
    pub fn tell(&self, line: &str) {
        let told = (&self.running().talk).write_all(format!("{line}\n").as_bytes());
        told.unwrap_or_else(|why| {
            panic!(
                "{}: cannot be told `{line}`: {why}; {}",
                self.name,
                self.last_words()
            )
        });
    }

    /// Starts an engine.
    pub fn start_engine(&mut self, words: &str) {
        let mark = self.mark();
        self.running
            .as_mut()
            .expect("it was asked for a mark")
            .engine = mark;
        self.tell(&format!("engine {words}"));
    }

    /// SIGKILL to its engine, and waits for its end.
    pub fn kill_engine(&self) {
        let mark = self.mark();
        self.tell("kill");
        self.wait_line(mark, "ended");
    }

    /// Lines so far.
    pub fn mark(&self) -> usize {
        self.running()
            .heard
            .0
            .lock()
            .expect("no panic under this lock")
            .lines
            .len()
    }

    /// Waits until the lines since `mark` answer the question.
    pub fn wait<T>(&self, what: &str, mark: usize, ask: impl Fn(&[String]) -> Option<T>) -> T {
        self.wait_heard(what, |heard| ask(&heard.lines[mark..]))
    }

    /// Waits for a line since `mark` that begins with `word`; the rest of it.
    pub fn wait_line(&self, mark: usize, word: &str) -> String {
        let rest = |line: &String| {
            line.strip_prefix(word)
                .map(|rest| rest.trim_start().to_owned())
        };
        self.wait(&format!("line `{word}`"), mark, |lines| {
            lines.iter().find_map(rest)
        })
    }

    /// Waits until what the ear has taken suffices.
    pub fn wait_taken(&self, what: &str, done: impl Fn() -> bool) {
        self.wait_heard(what, |_| done().then_some(()));
    }

    fn wait_heard<T>(&self, what: &str, ask: impl Fn(&Heard) -> Option<T>) -> T {
        let (lock, changed) = &*self.running().heard;
        let end = Instant::now() + PATIENCE;
        let mut heard = lock.lock().expect("no panic under this lock");
        loop {
            let failed = heard
                .lines
                .iter()
                .find(|line| line.starts_with("failed "))
                .cloned();
            let left = end.saturating_duration_since(Instant::now());
            let answer = if failed.is_none() { ask(&heard) } else { None };
            if let Some(answer) = answer {
                return answer;
            }
            if failed.is_some() || heard.closed || left.is_zero() {
                let why = failed.unwrap_or_else(|| {
                    if heard.closed {
                        "it went off".into()
                    } else {
                        format!("within {PATIENCE:?}")
                    }
                });
                drop(heard);
                panic!("{}: no {what} ({why}); {}", self.name, self.last_words());
            }
            heard = changed
                .wait_timeout(heard, left)
                .expect("no panic under this lock")
                .0;
        }
    }

    /// What its engine has said since it was started: events, and the lines of its log.
    pub fn engine_said(&self) -> Vec<String> {
        let running = self.running();
        running
            .heard
            .0
            .lock()
            .expect("no panic under this lock")
            .lines[running.engine..]
            .to_vec()
    }

    /// Waits until what the engine has said since its start answers the question.
    pub fn wait_engine<T>(&self, what: &str, ask: impl Fn(&[String]) -> Option<T>) -> T {
        self.wait(what, self.running().engine, ask)
    }

    fn last_words(&self) -> String {
        let heard = self
            .running()
            .heard
            .0
            .lock()
            .expect("no panic under this lock");
        let lines = &heard.lines[heard.lines.len().saturating_sub(LAST_WORDS)..];
        let console = fs::read(self.console()).unwrap_or_default();
        let console =
            String::from_utf8_lossy(&console[console.len().saturating_sub(2000)..]).into_owned();
        format!("it said\n{}\nconsole\n{console}", lines.join("\n"))
    }
}

/// State and data that an engine's lines name last.
pub fn last_state(lines: &[String]) -> Option<(String, String)> {
    lines
        .iter()
        .rev()
        .filter_map(|line| line.strip_prefix("said "))
        .find_map(|line| match Said::parse(line) {
            Said::State { state, data, .. } => Some((state, data)),
            _ => None,
        })
}

/// Exit code of an engine that has ended, by its lines.
pub fn exit_code(lines: &[String]) -> Option<i32> {
    lines
        .iter()
        .find_map(|line| line.strip_prefix("ended ")?.parse().ok())
}

/// Whether an engine has said that it is ready.
pub fn is_ready(lines: &[String]) -> bool {
    lines
        .iter()
        .filter_map(|line| line.strip_prefix("said "))
        .any(|line| Said::parse(line) == Said::Ready)
}

fn listener(path: &Path) -> UnixListener {
    let length = path.as_os_str().len();
    assert!(
        length <= SOCKET_PATH,
        "{} is too long for a socket: choose a shorter UNDERSTUDY_TEST_DIR",
        path.display()
    );
    UnixListener::bind(path).unwrap_or_else(|why| panic!("{}: {why}", path.display()))
}

fn listen(
    stream: UnixStream,
    heard: Arc<(Mutex<Heard>, Condvar)>,
    ear: Ear,
    copy: &Path,
) -> JoinHandle<()> {
    let mut copy = fs::File::options()
        .create(true)
        .append(true)
        .open(copy)
        .expect("open a log");
    std::thread::spawn(move || {
        let (lock, changed) = &*heard;
        let (mut stream, mut bytes) = (BufReader::new(stream), Vec::new());
        // Half a line, said while the power went, is none.
        while stream
            .read_until(b'\n', &mut bytes)
            .is_ok_and(|_| bytes.ends_with(b"\n"))
        {
            let line = String::from_utf8_lossy(&bytes).trim_end().to_owned();
            bytes.clear();
            let taken = ear(&line);
            // Under the lock also when it was taken: who waits must not miss it.
            let mut heard = lock.lock().expect("no panic under this lock");
            if !taken {
                // A copy for humans only.
                let _ = writeln!(copy, "{line}");
                heard.lines.push(line);
            }
            drop(heard);
            changed.notify_all();
        }
        lock.lock().expect("no panic under this lock").closed = true;
        changed.notify_all();
    })
}
