//! Starting an engine, finding one that lives, ending it.
//!
//! Why an engine has ended, in its own words: a small file in the run directory, which also a daemon reads that has started
//! meanwhile. It speaks of one run only: it names the process, and is removed before the next one starts. Without it (killed, no
//! room) the engine simply died, and nothing is concluded about its data.

use super::spec::EngineSpec;
use crate::config::{Fence, Quorum};
use fsrepl::node::api::{Request, View};
use fsrepl::node::control;
use fsrepl::report::{Cause, Failure, FailureKind};
use rustix::process::{Pid, Signal, kill_process, test_kill_process};
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::{Duration, Instant};

/// One question for news waits so long: an idle module costs little, and an engine that is gone is noticed by its closed
/// socket at once.
const POLL: Duration = Duration::from_secs(20);
/// Between looks at an engine that does not answer: soon, and less often when it takes longer.
const SILENT: (Duration, Duration) = (Duration::from_millis(2), Duration::from_millis(50));
/// A process that was killed is gone after this; longer means that the kernel holds it.
const AFTER_KILL: Duration = Duration::from_secs(5);
/// The log of an engine is begun anew beyond this size, and the former one is kept: both lie in memory where the run directory does.
const LOG_MOST: u64 = 1 << 20;

/// Describes the exit of an engine that did not record a reason.
fn describe_exit(status: ExitStatus) -> String {
    if status.signal() == Some(libc::SIGSYS) {
        return "a seccomp filter killed the engine; if it forbids io_uring, set transport = \"plain\"".into();
    }
    status.to_string()
}

/// How an engine ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ended {
    /// In order.
    Clean,
    /// By itself or by a signal; why, for who decides and for people.
    Failed(Cause, String),
}

/// What an engine's life brings.
#[derive(Debug)]
pub enum News {
    /// It says this of itself.
    View(Box<View>),
    /// It is gone.
    Ended(Ended),
}

#[derive(Clone, Debug)]
pub struct Engine {
    run: PathBuf,
    module: String,
    pid: u32,
    over: Arc<AtomicBool>,
}

/// The engine of that name was started by a daemon, not by hand.
pub fn is_of_a_module(run: &Path, engine: &str) -> bool {
    specification(run, engine).exists()
}

/// What a daemon has written for an engine.
pub fn specification(run: &Path, engine: &str) -> PathBuf {
    run.join(format!("{engine}.engine.json"))
}

/// Where an engine finds what it needs.
#[derive(Clone, Debug)]
pub struct Home {
    pub program: PathBuf,
    /// Survives reboots.
    pub state: PathBuf,
    /// Does not.
    pub run: PathBuf,
}

impl Home {
    fn spec(&self, module: &str) -> PathBuf {
        specification(&self.run, module)
    }

    /// An engine that lives since before this quorum reads there whom it has to ask.
    pub fn tell_quorum(
        &self,
        engine: &str,
        quorum: &Quorum,
        fence: Option<&Fence>,
    ) -> io::Result<()> {
        let path = self.spec(engine);
        let mut spec: EngineSpec = serde_json::from_slice(&fs::read(&path)?)?;
        if spec.quorum == *quorum && spec.fence.as_ref() == fence {
            return Ok(());
        }
        spec.quorum = quorum.clone();
        spec.fence = fence.cloned();
        crate::durable::replace(&path, &serde_json::to_vec_pretty(&spec)?)
    }

    /// What the engine of `module` writes to stderr.
    pub fn log(&self, module: &str) -> PathBuf {
        self.run.join(format!("{module}.engine.log"))
    }
}

/// What the engine of `module` says, if it lives.
fn look(home: &Home, module: &str) -> Option<View> {
    control::call(
        &home.run,
        module,
        &Request::Watch {
            seen: 0,
            wait_ms: 0,
        },
        Duration::from_secs(5),
    )
    .ok()
}

pub(super) fn failed(module: &str, why: impl std::fmt::Display) -> Failure {
    Failure::new(
        FailureKind::Failed,
        format!("cannot start the engine of {module}"),
        why.to_string(),
        "see its log and `understudy log`",
    )
}

impl Engine {
    /// Starts one. `news` is told everything until the end, from a thread of its own.
    pub fn start(
        home: &Home,
        spec: &EngineSpec,
        memory: &OwnedFd,
        news: impl Fn(News) + Send + 'static,
    ) -> Result<Engine, Failure> {
        let module = spec.name().to_owned();
        fs::create_dir_all(&home.run).map_err(|why| failed(&module, why))?;
        let text = serde_json::to_vec_pretty(spec).map_err(|why| failed(&module, why))?;
        forget_end(&home.run, &module);
        let (path, stdin) =
            hand_over(&home.spec(&module), &text).map_err(|why| failed(&module, why))?;
        let log = open_log(&home.log(&module)).map_err(|why| failed(&module, why))?;
        let mut command = Command::new(&home.program);
        command
            .arg("--state")
            .arg(&home.state)
            .arg("--run")
            .arg(&home.run)
            .arg("engine")
            .arg(&path);
        let stdout = if spec.write_order {
            memory
                .try_clone()
                .map_err(|why| failed(&module, why))?
                .into()
        } else {
            Stdio::null()
        };
        command
            .stdin(stdin)
            .stdout(stdout)
            .stderr(log)
            .current_dir("/");
        // A session of its own: what is sent to the daemon's terminal or group is not for it.
        command.process_group(0);
        let child = command.spawn().map_err(|why| failed(&module, why))?;
        let engine = Engine {
            run: home.run.clone(),
            module,
            pid: child.id(),
            over: Arc::default(),
        };
        engine
            .follow(Some(child), news)
            .map_err(|why| failed(spec.name(), why))?;
        Ok(engine)
    }

    /// The engine of `module` that an earlier daemon started, if it lives.
    pub fn find(
        home: &Home,
        module: &str,
        news: impl Fn(News) + Send + 'static,
    ) -> Option<(Engine, View)> {
        let view = look(home, module)?;
        let engine = Engine {
            run: home.run.clone(),
            module: module.to_owned(),
            pid: view.pid,
            over: Arc::default(),
        };
        engine.follow(None, news).ok()?;
        Some((engine, view))
    }

    /// An engine of `module` lives here as primary.
    pub fn leads(home: &Home, module: &str) -> bool {
        look(home, module).is_some_and(|view| view.is_primary())
    }

    /// Its process.
    pub fn pid(&self) -> u32 {
        self.pid
    }

    /// It is gone.
    pub fn is_over(&self) -> bool {
        self.over.load(SeqCst)
    }

    /// Its name.
    pub fn module(&self) -> &str {
        &self.module
    }

    fn follow(&self, child: Option<Child>, news: impl Fn(News) + Send + 'static) -> io::Result<()> {
        let engine = self.clone();
        std::thread::Builder::new()
            .name("engine".into())
            .spawn(move || {
                let ended = engine.watch(child, &news);
                engine.over.store(true, SeqCst);
                news(News::Ended(ended));
            })?;
        Ok(())
    }

    fn watch(&self, mut child: Option<Child>, news: &impl Fn(News)) -> Ended {
        let (mut seen, mut silent) = (0, None);
        loop {
            if let Some(ended) = self.ended(&mut child) {
                return ended;
            }
            let asked = Request::Watch {
                seen,
                wait_ms: POLL.as_millis() as u64,
            };
            let view: Option<View> = control::call(
                &self.run,
                &self.module,
                &asked,
                POLL + Duration::from_secs(10),
            )
            .ok();
            match view.filter(|view| view.pid == self.pid) {
                Some(view) => {
                    (seen, silent) = (view.version, None);
                    news(News::View(Box::new(view)));
                }
                // It starts, ends, or is stopped.
                None => {
                    let since = *silent.get_or_insert_with(Instant::now);
                    std::thread::sleep((since.elapsed() / 8).clamp(SILENT.0, SILENT.1));
                }
            }
        }
    }

    fn ended(&self, child: &mut Option<Child>) -> Option<Ended> {
        let said = || read_end(&self.run, &self.module, self.pid);
        match child {
            Some(child) => match child.try_wait() {
                Ok(None) => None,
                Ok(Some(status)) if status.success() => Some(Ended::Clean),
                // It had no time to say why, or no room.
                Ok(Some(status)) => Some(
                    said().unwrap_or_else(|| Ended::Failed(Cause::Failed, describe_exit(status))),
                ),
                Err(why) => Some(Ended::Failed(Cause::Failed, why.to_string())),
            },
            None if self.lives() => None,
            // Of one that said nothing nobody can tell who was not its parent whether it ended in order: its identity does.
            None => Some(said().unwrap_or(Ended::Clean)),
        }
    }

    fn lives(&self) -> bool {
        pid(self.pid).is_some_and(|pid| test_kill_process(pid).is_ok()) && !is_zombie(self.pid)
    }

    /// Tells it to end in order.
    pub fn terminate(&self) {
        self.signal(Signal::TERM);
    }

    /// Ends it at once.
    pub fn kill(&self) {
        self.signal(Signal::KILL);
    }

    fn signal(&self, signal: Signal) {
        if !self.is_over()
            && let Some(pid) = pid(self.pid)
        {
            let _ = kill_process(pid, signal);
        }
    }

    /// Ends it at once, and waits until it is gone.
    pub fn end_now(&self) {
        self.kill();
        self.wait(AFTER_KILL);
    }

    /// Waits for its end.
    pub fn wait(&self, patience: Duration) -> bool {
        let until = Instant::now() + patience;
        while !self.is_over() {
            if Instant::now() >= until {
                return false;
            }
            std::thread::sleep(Duration::from_millis(2));
        }
        true
    }
}

fn pid(number: u32) -> Option<Pid> {
    i32::try_from(number).ok().and_then(Pid::from_raw)
}

fn is_zombie(number: u32) -> bool {
    let Ok(stat) = fs::read_to_string(format!("/proc/{number}/stat")) else {
        return true;
    };
    stat.rsplit_once(')')
        .is_some_and(|(_, rest)| rest.trim_start().starts_with('Z'))
}

/// Where the engine reads its specification, and its stdin. A module fails over with a full run directory as well: then it is in
/// memory of its own.
fn hand_over(file: &Path, text: &[u8]) -> io::Result<(PathBuf, Stdio)> {
    let Err(why) = fs::write(file, text) else {
        return Ok((file.to_owned(), Stdio::null()));
    };
    tracing::warn!(%why, file = %file.display(), "the engine gets its specification another way");
    let mut memory = File::from(rustix::fs::memfd_create(
        "engine",
        rustix::fs::MemfdFlags::CLOEXEC,
    )?);
    memory.write_all(text)?;
    Ok(("/proc/self/fd/0".into(), memory.into()))
}

/// Without a place for its log an engine runs all the same.
fn open_log(path: &Path) -> io::Result<File> {
    let grown = fs::metadata(path).is_ok_and(|found| found.len() > LOG_MOST);
    let opened = if grown {
        begin_anew(path)
    } else {
        File::options().create(true).append(true).open(path)
    };
    opened.or_else(|why| {
        tracing::warn!(%why, file = %path.display(), "the engine runs without a log");
        File::options().write(true).open("/dev/null")
    })
}

fn begin_anew(path: &Path) -> io::Result<File> {
    fs::rename(path, path.with_extension("log.1"))?;
    File::options().create(true).append(true).open(path)
}

/// Puts the file behind this process' stderr aside when it has grown, and goes on in a new one of its name.
pub fn turn_own_log() {
    let stderr = io::stderr();
    if rustix::fs::fstat(&stderr).is_ok_and(|found| found.st_size as u64 <= LOG_MOST) {
        return;
    }
    let turned = fs::read_link("/proc/self/fd/2").and_then(|path| {
        // Another engine of that name has put it aside already, or somebody has removed it.
        if path.extension().is_none_or(|end| end != "log") {
            return Err(io::ErrorKind::NotFound.into());
        }
        Ok(rustix::stdio::dup2_stderr(begin_anew(&path)?)?)
    });
    if turned.is_err() {
        // A short log is better than one that fills the memory.
        let _ = rustix::fs::ftruncate(&stderr, 0);
    }
}

#[derive(Serialize, Deserialize)]
struct End {
    schema: u64,
    pid: u32,
    cause: Cause,
    why: String,
}

fn file(run: &Path, engine: &str) -> PathBuf {
    run.join(format!("{engine}.engine.end"))
}

/// By the engine, as the last that it does.
pub fn write_end(run: &Path, engine: &str, failure: &Failure) {
    let end = End {
        schema: 1,
        pid: std::process::id(),
        cause: failure.cause,
        why: failure.to_string(),
    };
    let (path, fresh) = (
        file(run, engine),
        run.join(format!("{engine}.engine.end.new")),
    );
    let written = serde_json::to_vec(&end)
        .map_err(Into::into)
        .and_then(|text| fs::write(&fresh, text))
        .and_then(|()| fs::rename(&fresh, path));
    if let Err(why) = written {
        tracing::warn!(%why, "why this engine ends can only be read here");
        let _ = fs::remove_file(fresh);
    }
}

/// Before the next one starts.
pub fn forget_end(run: &Path, engine: &str) {
    // Not there is as good.
    let _ = fs::remove_file(file(run, engine));
}

/// What process `pid` said.
pub fn read_end(run: &Path, engine: &str, pid: u32) -> Option<Ended> {
    let end: End = serde_json::from_slice(&fs::read(file(run, engine)).ok()?).ok()?;
    (end.pid == pid).then_some(Ended::Failed(end.cause, end.why))
}

#[cfg(test)]
mod tests {
    use super::*;
    use fsrepl::report::FailureKind;

    /// The run directory was full, and the other node's engine could not be started: nobody served.
    #[test]
    fn without_room_the_specification_comes_another_way() {
        let (path, stdin) = hand_over(Path::new("/dev/full"), b"the specification").unwrap();
        let read = Command::new("cat").arg(path).stdin(stdin).output().unwrap();
        assert_eq!(read.stdout, b"the specification");
        assert!(open_log(Path::new("/proc/none/m.engine.log")).is_ok());
    }

    #[test]
    fn a_log_that_has_grown_is_put_aside() {
        let run = tempfile::tempdir().unwrap();
        let path = run.path().join("m:wal.engine.log");
        File::create(&path).unwrap().set_len(LOG_MOST + 1).unwrap();
        open_log(&path).unwrap().write_all(b"new").unwrap();
        open_log(&path).unwrap().write_all(b"er").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"newer");
        assert_eq!(
            fs::metadata(run.path().join("m:wal.engine.log.1"))
                .unwrap()
                .len(),
            LOG_MOST + 1
        );
    }

    #[test]
    fn only_this_run_counts() {
        let (run, me) = (tempfile::tempdir().unwrap(), std::process::id());
        let refused = Failure::new(FailureKind::Refused, "cannot go on alone", "b serves", "")
            .because(Cause::Superseded);
        write_end(run.path(), "m", &refused);
        assert_eq!(
            read_end(run.path(), "m", me),
            Some(Ended::Failed(
                Cause::Superseded,
                "cannot go on alone: b serves".into()
            ))
        );
        assert_eq!(
            (
                read_end(run.path(), "m", me + 1),
                read_end(run.path(), "m:wal", me)
            ),
            (None, None)
        );
        forget_end(run.path(), "m");
        assert_eq!(read_end(run.path(), "m", me), None);
    }
}
