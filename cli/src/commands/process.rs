//! Commands that run a process in the foreground: `mount` (primary) and `receive` (secondary) for a
//! directory without a cluster, `engine` (started by the daemon for a module), `daemon` and
//! `witness`. Also `keygen`, which creates the shared key of a pair.

use super::module::usage_error;
use crate::args::{
    DaemonArgs, EngineArgs, Global, KeygenArgs, MountArgs, ReceiveArgs, WitnessArgs,
};
use crate::{engine, output, replica, stream};
use cluster::daemon::{self, AfterExit, Options};
use cluster::witness::WitnessServer;
use cluster_config::exclude::find_exclude_mistake;
use cluster_console::WebConsole;
use fsrepl::engine::options::{
    DirectoryOptions, EngineResult, Listen, MountOptions, ReceiveOptions,
};
use fsrepl::preserve::points::PointSchedule;
use fsrepl_types::report::{EngineEvent, Failure, FailureKind};
use listenfd::ListenFd;
use rustix::io::Errno;
use rustix::net::{Shutdown, listen, shutdown, sockopt};
use serde_json::json;
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::SystemTime;

pub fn run_mount(args: &MountArgs, global: &Global) -> EngineResult {
    engine::primary::run(
        build_mount_options(args, global)?,
        output::create_event_reporter(global.json),
    )
}

fn build_mount_options(args: &MountArgs, global: &Global) -> Result<MountOptions, Failure> {
    let dir = replica::canonicalize_directory(&args.dir)?;
    let name = replica::replica_name(args.name.as_deref(), &dir);
    for pattern in &args.exclude {
        if let Some(mistake) = find_exclude_mistake(pattern, Some(&dir)) {
            let reason = format!("{pattern:?} {}", mistake.text);
            return Err(usage_error("invalid --exclude", &reason, &mistake.hint));
        }
    }

    Ok(MountOptions {
        directories: vec![DirectoryOptions {
            volume: super::volume::build_standalone_options(&args.block, &name)?,
            ..DirectoryOptions::standalone(dir, args.exclude.clone())
        }],
        name,
        to: args.to,
        auth: engine::load_auth_keys(args.protection.key.as_deref())?,
        ack: args.ack,
        alone: args.alone,
        low_latency: args.low_latency,
        keeps_throttling: false,
        points: select_schedule(args.recovery_points),
        transport: args.transport,
        idmap: args.idmap,
        peer_timeout: args.peer_timeout,
        resync_max_rate: args.resync_max_rate.unwrap_or(0),
        passthrough: args.passthrough,
        dirs: global.runtime_dirs(),
        clustered: None,
    })
}

fn select_schedule(has_points: bool) -> PointSchedule {
    match has_points {
        true => PointSchedule::Periodic,
        false => PointSchedule::Off,
    }
}

pub fn run_receive_command(args: &ReceiveArgs, global: &Global) -> EngineResult {
    engine::secondary::run(
        build_receive_options(args, global)?,
        output::create_event_reporter(global.json),
    )
}

fn build_receive_options(args: &ReceiveArgs, global: &Global) -> Result<ReceiveOptions, Failure> {
    let dir = replica::canonicalize_directory(&args.dir)?;
    Ok(ReceiveOptions {
        name: replica::replica_name(args.name.as_deref(), &dir),
        directories: vec![DirectoryOptions::standalone(dir, Vec::new())],
        listen: Listen::Address(args.listen),
        auth: engine::load_auth_keys(args.key.as_deref())?,
        discard_local: args.discard_local,
        keeps_throttling: false,
        points: select_schedule(args.recovery_points),
        transport: args.transport,
        peer_timeout: args.peer_timeout,
        snapshot_budget: args.snapshot_budget,

        dirs: global.runtime_dirs(),
        clustered: None,
    })
}

pub fn run_engine(args: &EngineArgs, global: &Global) -> EngineResult {
    stream::enable_log_rotation();
    cluster::engine::run(
        &args.spec,
        global.runtime_dirs(),
        output::create_event_reporter(true),
    )
}

/// Prints the outcome as one line of JSON, which the daemon reads.
pub fn rehearse_engine(args: &EngineArgs, global: &Global) -> EngineResult {
    let outcome = cluster::engine::rehearse(&args.spec, &global.runtime_dirs());
    output::print_line(&serde_json::json!(outcome).to_string());
    Ok(())
}

/// Completes the reservation that `understudy.socket` makes. It reads no data.
pub fn hold_ports() -> EngineResult {
    let hold = || -> io::Result<()> {
        let mut sockets = ListenFd::from_env();
        let (tcp, udp) = (sockets.take_tcp_listener(0)?, sockets.take_udp_socket(1)?);
        let (tcp, udp) = tcp
            .zip(udp)
            .ok_or_else(|| io::Error::other("a socket is missing"))?;
        // systemd always sets this option, which lets every user bind the same UDP port.
        sockopt::set_socket_reuseaddr(&udp, false)?;
        sockopt::set_socket_reuseaddr(&tcp, false)?;
        let mut signals = Signals::new([SIGTERM, SIGINT])?;
        // Until it knows that this process runs, systemd polls the socket and would see it hang up.
        cluster::notify_systemd_ready()?;
        cluster::wait_for_systemd()?;
        // The socket stays bound, but refuses connections, like a port without a daemon.
        match shutdown(&tcp, Shutdown::Read) {
            // An earlier process was killed.
            Err(Errno::NOTCONN) => {}
            result => result?,
        }
        signals.forever().next();
        // systemd would consider the socket failed, and close it.
        Ok(listen(&tcp, 1)?)
    };
    hold().map_err(|err| {
        let hint = "give understudy.socket one `ListenStream`, followed by one `ListenDatagram`";
        Failure::from_io("cannot reserve the daemon's ports", &err, hint)
    })
}

pub fn run_daemon(args: &DaemonArgs, global: &Global) -> EngineResult {
    let program = std::env::current_exe().map_err(|err| {
        let hint = "mount /proc";
        Failure::new(
            FailureKind::Failed,
            "cannot determine the path of this executable",
            err.to_string(),
            hint,
        )
    })?;
    let options = Options {
        config: global.config.clone(),
        state: global.state.clone(),
        run: global.run.clone(),
        node: args.node.clone(),
        program,
        version: env!("CARGO_PKG_VERSION").to_owned(),
    };
    stream::queue_log_if_file();
    let json = global.json;
    let after_exit = daemon::run(&options, Arc::new(WebConsole::default()), move || {
        // Has an effect only if systemd is waiting for the notification.
        let _ = cluster::notify_systemd_ready();
        output::print_line(&if json {
            json!({
                "schema": output::SCHEMA,
                "event": "ready",
                "time": output::format_timestamp(SystemTime::now()),
            })
            .to_string()
        } else {
            "ready".to_owned()
        });
    })?;
    match after_exit {
        AfterExit::Exit => Ok(()),
        AfterExit::Restart => Err(reexec_daemon(&options.program)),
    }
}

/// Re-executes the daemon in the same process with the same arguments, so that its service manager
/// is not involved. Returns only on failure.
fn reexec_daemon(program: &Path) -> Failure {
    stream::flush_log();
    let err = Command::new(program)
        .args(std::env::args_os().skip(1))
        .exec();
    Failure::new(
        FailureKind::Failed,
        format!("cannot restart the daemon from {}", program.display()),
        err.to_string(),
        "start it with `systemctl start understudy`",
    )
}

/// The directory of the witness records, relative to the state directory.
const WITNESS_RECORDS_DIR: &str = "witness";

pub fn run_witness(args: &WitnessArgs, global: &Global) -> EngineResult {
    // Register the handlers before starting the server, so that no signal is missed.
    let mut signals = Signals::new([SIGTERM, SIGINT]).map_err(|err| {
        Failure::new(
            FailureKind::Failed,
            "cannot install the signal handlers of the witness",
            err.to_string(),
            "check the resource limits of the process, and start it again",
        )
    })?;
    let server = WitnessServer::start(
        args.listen,
        &args.keys,
        &global.state.join(WITNESS_RECORDS_DIR),
    )?;
    output::create_event_reporter(global.json)(EngineEvent::Ready);
    signals.forever().next();
    drop(server);
    Ok(())
}

pub fn run_keygen(args: &KeygenArgs, global: &Global) -> EngineResult {
    engine::generate_key_file(&args.file)?;
    let file = args.file.display().to_string();
    output::print_line(&if global.json {
        json!({"schema": output::SCHEMA, "file": file}).to_string()
    } else {
        format!("{file} created; copy it to the other node and keep it secret (mode 0600)")
    });
    Ok(())
}
