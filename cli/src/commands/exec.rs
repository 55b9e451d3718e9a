//! `understudy exec`: runs a command as a module's application would see the machine.

use super::module::usage_error;
use crate::args::{ExecArgs, Global};
use crate::node;
use cluster::module::hostname::Hostname;
use cluster::module::shipped_scripts;
use cluster_config::load::MODULES_DIR;
use cluster_config::{Module, Problem, SYSTEM_TEMPLATE, load_cluster, load_module};
use fsrepl::engine::options::EngineResult;
use fsrepl_types::report::{Failure, FailureKind};
use std::ffi::OsString;
use std::io::ErrorKind;
use std::os::unix::process::CommandExt;
use std::process::Command;

/// Replaces this process with the command, so that its exit code and its terminal are the caller's.
pub fn run_exec(args: &ExecArgs, global: &Global) -> EngineResult {
    let title = match args.command.first() {
        Some(program) => format!("cannot run {}", program.display()),
        None => format!("cannot open a shell in {}", args.module),
    };
    cluster_config::create::validate_module_name(&args.module)?;
    let directory = global.config.join(MODULES_DIR).join(&args.module);
    if let Err(err) = directory.metadata() {
        return Err(match err.kind() {
            ErrorKind::NotFound => {
                let reason = format!("this node has no module {}", args.module);
                usage_error(&title, &reason, "see `understudy status`")
            }
            _ => Failure::from_io(title, &err, "run the command as root"),
        });
    }
    let module = load_cluster(&global.config)
        .and_then(|cluster| load_module(&global.config, &args.module, &cluster))
        .map_err(|problems| {
            let reason = Problem::summarize(&problems);
            usage_error(&title, &reason, "see `understudy status`")
        })?;

    let mut command = match module.is_system() {
        true => enter_system(&module, &args.command, &title, global)?,
        false => use_hostname(&module, &args.command, &title, global)?,
    };
    let err = command.exec();
    let hint = "check the name of the program";
    Err(Failure::from_io(title, &err, hint))
}

fn enter_system(
    module: &Module,
    words: &[OsString],
    title: &str,
    global: &Global,
) -> Result<Command, Failure> {
    if !rustix::process::geteuid().is_root() {
        let reason = "only root can enter a system";
        return Err(Failure::new(
            FailureKind::Refused,
            title,
            reason,
            "use sudo",
        ));
    }
    require_local_primary(&module.name, title, global)?;

    let scripts = shipped_scripts::locate(&global.run, SYSTEM_TEMPLATE);
    let mut command = Command::new("/bin/sh");
    command.arg(scripts.join("enter")).args(words);
    command.env("UNDERSTUDY_MODULE", &module.name);
    command.env("UNDERSTUDY_TEMPLATE_DIR", scripts);
    Ok(command)
}

/// Names the node to use, if that is another.
fn require_local_primary(module: &str, title: &str, global: &Global) -> EngineResult {
    let status = match node::fetch_module_status(global, module) {
        // A system keeps running without the daemon.
        Err(failure) if node::is_daemon_down(&failure) => return Ok(()),
        result => result?,
    };
    let (reason, hint) = match status.primary_node() {
        Some(primary) if primary.node == status.node => return Ok(()),
        Some(primary) => (
            format!("the system runs on {}", primary.node),
            "run the command there".to_owned(),
        ),
        None => (
            "the system is not running".to_owned(),
            format!("see `understudy status {module}`"),
        ),
    };
    Err(Failure::new(FailureKind::Refused, title, reason, &*hint))
}

fn use_hostname(
    module: &Module,
    words: &[OsString],
    title: &str,
    global: &Global,
) -> Result<Command, Failure> {
    if words.is_empty() {
        return Err(usage_error(title, &"it is no system", "name a command"));
    }
    let program = std::env::current_exe().map_err(|err| Failure::from_io(title, &err, ""))?;
    let words = match &module.hostname {
        Some(name) => {
            Hostname::new(name, &module.name, &program, &global.run).wrap_command(words.to_vec())
        }
        None => words.to_vec(),
    };

    let mut command = Command::new(&words[0]);
    command.args(&words[1..]);
    Ok(command)
}
