//! What runs one process in the foreground: a directory by hand (`mount` on the primary, `receive` on the secondary, `keygen` for the
//! secret of the pair), one module's `engine` for the daemon, this node's `daemon`, and the `witness` on a third host.

use crate::args::{
    DaemonArgs, EngineArgs, Global, KeygenArgs, MountArgs, ReceiveArgs, WitnessArgs,
};
use crate::{engine, output, replica, stream};
use cluster::daemon::{self, AfterExit, Options};
use cluster::witness::WitnessServer;
use fsrepl::node::options::{Listen, MountOptions, Outcome, ReceiveOptions};
use fsrepl::report::{EngineEvent, Failure, FailureKind};
use serde_json::json;
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::time::SystemTime;

pub fn mount(args: &MountArgs, global: &Global) -> Outcome {
    engine::primary::run(options(args, global)?, output::reporter(global.json))
}

fn options(args: &MountArgs, global: &Global) -> Result<MountOptions, Failure> {
    let dir = replica::directory(&args.dir)?;
    Ok(MountOptions {
        name: replica::replica(args.name.as_deref(), &dir),
        dir,
        to: args.to,
        auth: engine::auth(args.protection.key.as_deref())?,
        ack: args.ack,
        alone: args.alone,
        exclude: args.exclude.clone(),
        low_latency: args.low_latency,
        transport: args.transport,
        idmap: args.idmap,
        peer_timeout: args.peer_timeout,
        resync_max_rate: args.resync_max_rate.unwrap_or(0),
        passthrough: args.passthrough,
        places: global.places(),
        clustered: None,
    })
}

pub fn receive(args: &ReceiveArgs, global: &Global) -> Outcome {
    engine::receive::run(
        receive_options(args, global)?,
        output::reporter(global.json),
    )
}

fn receive_options(args: &ReceiveArgs, global: &Global) -> Result<ReceiveOptions, Failure> {
    let dir = replica::directory(&args.dir)?;
    Ok(ReceiveOptions {
        name: replica::replica(args.name.as_deref(), &dir),
        dir,
        listen: Listen::Address(args.listen),
        auth: engine::auth(args.key.as_deref())?,
        discard_local: args.discard_local,
        transport: args.transport,
        peer_timeout: args.peer_timeout,
        keep_budget: args.keep_budget,
        write_order: Default::default(),
        places: global.places(),
    })
}

pub fn engine(args: &EngineArgs, global: &Global) -> Outcome {
    stream::turn_over();
    cluster::engine::run(&args.spec, global.places(), output::reporter(true))
}

pub fn daemon(args: &DaemonArgs, global: &Global) -> Outcome {
    let program = std::env::current_exe().map_err(|why| {
        let cure = "mount /proc";
        Failure::new(
            FailureKind::Failed,
            "cannot tell where this program is",
            why.to_string(),
            cure,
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
    let json = global.json;
    let then = daemon::run(&options, move || {
        // Where systemd waits for it.
        let _ = cluster::ready();
        output::line(&if json {
            json!({ "schema": output::SCHEMA, "event": "ready", "time": output::time(SystemTime::now()) }).to_string()
        } else {
            "ready".to_owned()
        });
    })?;
    match then {
        AfterExit::Nothing => Ok(()),
        AfterExit::Anew => Err(anew(&options.program)),
    }
}

/// The same process with the same words: whoever looks after this daemon has nothing to do. Returns only when that fails.
fn anew(program: &Path) -> Failure {
    let why = Command::new(program)
        .args(std::env::args_os().skip(1))
        .exec();
    Failure::new(
        FailureKind::Failed,
        "the daemon cannot begin anew",
        why.to_string(),
        "start it: `systemctl start understudy`",
    )
}

/// Where the records are, below the state directory.
const RECORDS: &str = "witness";

pub fn witness(args: &WitnessArgs, global: &Global) -> Outcome {
    // Before anything is started, so that no signal is missed.
    let mut signals = Signals::new([SIGTERM, SIGINT]).map_err(|why| {
        Failure::new(
            FailureKind::Failed,
            "cannot run the witness",
            why.to_string(),
            "see the log for what happened before",
        )
    })?;
    let server = WitnessServer::start(args.listen, &args.keys, &global.state.join(RECORDS))?;
    output::reporter(global.json)(EngineEvent::Ready);
    signals.forever().next();
    drop(server);
    Ok(())
}

pub fn keygen(args: &KeygenArgs, global: &Global) -> Outcome {
    engine::keygen(&args.file)?;
    let file = args.file.display().to_string();
    output::line(&if global.json {
        json!({"schema": output::SCHEMA, "file": file}).to_string()
    } else {
        format!(
            "{file} made; the other server has to have the same file, and nobody else: mode 0600"
        )
    });
    Ok(())
}
