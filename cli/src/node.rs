//! The one place where this crate talks to the daemon of a node.

use crate::args::Global;
use crate::model::{ClusterStatus, ModuleStatus};
use cluster::api::{Pong, Request};
use cluster::config::Problem;
use fsrepl::node::control;
use fsrepl::report::{Cause, Failure, FailureKind};
use rustix::process::{Pid, Signal, kill_process};
use serde::de::DeserializeOwned;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

/// For what the daemon answers from memory, or by asking another node once.
pub const ANSWER: Duration = Duration::from_secs(40);

/// Asks the daemon of this node.
pub fn ask<A: DeserializeOwned>(
    global: &Global,
    request: &Request,
    timeout: Duration,
) -> Result<A, Failure> {
    let directory = cluster::daemon::socket_directory(&global.run);
    control::call(&directory, cluster::daemon::SOCKET, request, timeout)
        .map_err(|failure| own_words(failure, global))
}

/// What the socket says of itself is meant for engines.
fn own_words(failure: Failure, global: &Global) -> Failure {
    if failure.cause != Cause::NotReached {
        return failure;
    }
    let what = "cannot reach the daemon of this node";
    match failure.kind {
        FailureKind::Unreachable => {
            let cure = format!(
                "start it with `systemctl start understudy` or `understudy daemon`, or name its --run (now {})",
                global.run.display()
            );
            Failure {
                what: what.into(),
                cure,
                ..failure
            }
        }
        _ => Failure {
            what: what.into(),
            ..failure
        },
    }
}

/// Nobody listens: what there is without a daemon may be used instead.
pub fn is_away(failure: &Failure) -> bool {
    failure.kind == FailureKind::Unreachable && failure.cause == Cause::NotReached
}

/// The node's name, if its daemon runs.
pub fn running(global: &Global) -> Result<Option<String>, Failure> {
    match ask::<Pong>(global, &Request::Ping {}, ANSWER) {
        Ok(answer) => Ok(Some(answer.node)),
        Err(failure) if is_away(&failure) => Ok(None),
        Err(failure) => Err(failure),
    }
}

/// How the daemon came to run with the configuration of now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Up {
    /// It ran, and has begun anew where it had to; engines and applications were left alone.
    Renewed,
    /// By systemd, now and at each boot.
    Started,
    /// Not at all: that is for whoever looks after it here.
    ByHand,
}

/// Between two looks at a daemon that begins anew.
const LOOK: Duration = Duration::from_millis(50);

/// Starts a unit of ours, now and at each boot. False: that is not systemd's business here.
pub fn start_unit(global: &Global, unit: &str) -> Result<bool, Failure> {
    // Units know only the usual places.
    let known = || systemctl(&["cat", unit]).is_ok_and(|told| told.status.success());
    if !global.usual() || !Path::new("/run/systemd/system").is_dir() || !known() {
        return Ok(false);
    }
    let told = systemctl(&["enable", "--now", unit]).map(|told| {
        (
            told.status.success(),
            String::from_utf8_lossy(&told.stderr).trim().to_owned(),
        )
    });
    match told {
        Ok((true, _)) => Ok(true),
        Ok((false, why)) => Err(not_started(unit, why)),
        Err(why) => Err(not_started(unit, why.to_string())),
    }
}

/// The same; where it is not systemd's business, as a child with these words, which is ready when this returns.
pub fn start_anyhow(global: &Global, unit: &str, words: &[&str]) -> Result<Option<Child>, Failure> {
    if start_unit(global, unit)? {
        return Ok(None);
    }
    let start = || {
        let mut command = Command::new(std::env::current_exe()?);
        command
            .args(words)
            .arg("--config")
            .arg(&global.config)
            .arg("--state")
            .arg(&global.state)
            .arg("--run")
            .arg(&global.run);
        let mut child = command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()?;
        // Its first line says that it is ready.
        let ready = child
            .stdout
            .as_mut()
            .and_then(|said| BufReader::new(said).lines().next());
        ready
            .ok_or_else(|| std::io::Error::other("it has ended"))?
            .map(|_| Some(child))
    };
    start().map_err(|why| {
        Failure::new(
            FailureKind::Failed,
            format!("cannot start the {}", words[0]),
            why.to_string(),
            "see what it has printed",
        )
    })
}

fn not_started(unit: &str, why: String) -> Failure {
    Failure::new(
        FailureKind::Failed,
        format!("{unit} does not start"),
        why,
        format!("see `systemctl status {unit}`, correct it, and start it"),
    )
}

/// Sees to it that the daemon runs with the `cluster.toml` of now.
pub fn up(global: &Global) -> Result<Up, Failure> {
    if running(global)?.is_none() {
        return Ok(if start_unit(global, "understudy.service")? {
            Up::Started
        } else {
            Up::ByHand
        });
    }
    let failed = |why: String| {
        let cure = "see `systemctl status understudy`, and `understudy config check`";
        Failure::new(
            FailureKind::Failed,
            "the daemon does not run with the new configuration",
            why,
            cure,
        )
    };
    let wanted = cluster::config::load_cluster(&global.config)
        .map_err(|problems| failed(Problem::first(&problems)))?;
    let until = Instant::now() + ANSWER;
    let mut told = false;
    loop {
        let daemon = ask::<Pong>(global, &Request::Ping {}, ANSWER);
        if daemon
            .as_ref()
            .is_ok_and(|daemon| daemon.config_digest == wanted.digest)
        {
            return Ok(Up::Renewed);
        }
        if Instant::now() >= until {
            return Err(failed(daemon.err().map_or_else(
                || "it still has the former one".to_owned(),
                |failure| failure.to_string(),
            )));
        }
        let pid = daemon
            .ok()
            .and_then(|daemon| Pid::from_raw(i32::try_from(daemon.pid).ok()?));
        if let (false, Some(pid)) = (told, pid) {
            kill_process(pid, Signal::HUP).map_err(|why| failed(why.to_string()))?;
            told = true;
        }
        std::thread::sleep(LOOK);
    }
}

fn systemctl(words: &[&str]) -> std::io::Result<Output> {
    Command::new("systemctl")
        .args(words)
        .stdin(Stdio::null())
        .output()
}

/// `status` of one module or of all.
pub fn status(global: &Global, module: Option<&str>) -> Result<ClusterStatus, Failure> {
    ask(
        global,
        &Request::Status {
            module: module.map(str::to_owned),
        },
        ANSWER,
    )
}

/// The module of that name; a failure that names those there are, if there is none.
pub fn module(global: &Global, name: &str) -> Result<ModuleStatus, Failure> {
    let cluster = status(global, Some(name))?;
    if let Some(module) = cluster
        .modules
        .into_iter()
        .find(|module| module.name == name)
    {
        return Ok(module);
    }
    let all = status(global, None)?;
    let known: Vec<String> = all.modules.into_iter().map(|module| module.name).collect();
    let cure = match known.is_empty() {
        true => {
            "make one with `understudy module create`, then `understudy config push`".to_owned()
        }
        false => format!("name one of: {}", known.join(", ")),
    };
    Err(Failure::new(
        FailureKind::Usage,
        format!("cannot do that with {name}"),
        format!("{} runs no module of that name", all.node),
        cure,
    ))
}
