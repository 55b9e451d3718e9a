//! The implementations of the commands, grouped into files by topic.

mod config;
mod declines;
mod fence;
mod help;
mod import;
mod kept;
mod lifecycle;
mod log;
mod module;
mod process;
mod replica;
mod setup;
mod status;
mod support;
mod switch;
mod unit;
mod verify;

use crate::args::{Cli, Command, Global};
use crate::demo;
use fsrepl::report::Failure;
use std::process::ExitCode;

/// Runs the command given on the command line.
pub fn run(cli: &Cli) -> Result<ExitCode, Failure> {
    let global = &cli.global;
    if matches!(
        cli.command,
        Command::Stop(_) | Command::Swap(_) | Command::Shutdown(_) | Command::Release(_)
    ) || matches!(&cli.command, Command::Verify(args) if args.may_swap())
    {
        leave_working_directory(global);
    }
    let outcome = match &cli.command {
        Command::Mount(args) => process::mount(args, global),
        Command::Receive(args) => process::receive(args, global),
        Command::Status(args) => status::status(args, global),
        Command::Start(args) => lifecycle::start(args, global),
        Command::Stop(args) => lifecycle::stop(args, global),
        Command::Restart(args) => lifecycle::restart(args, global),
        Command::Swap(args) => lifecycle::swap(args, global),
        Command::Promote(args) => lifecycle::promote(args, global),
        Command::Failover(args) => switch::failover(args, global),
        Command::Checks(args) => switch::checks(args, global),
        Command::Reset(args) => switch::reset(args, global),
        Command::Guard(args) => switch::guard(args, true, global),
        Command::Unguard(args) => switch::guard(args, false, global),
        Command::Drain(args) => switch::drain(args, true, global),
        Command::Undrain(args) => switch::drain(args, false, global),
        Command::Wait(args) => log::wait(args, global),
        Command::Log(args) => log::log(args, global),
        Command::Farm(args) => status::farm(args, global),
        Command::Node(args) => setup::node(args, global),
        Command::Reload(args) => config::reload(args, global),
        Command::Shutdown(args) => setup::shutdown(args, global),
        Command::Support(args) => support::run(args, global),
        Command::Sync(args) => replica::sync(args, global),
        Command::Resync(args) => replica::resync(args, global),
        Command::Verify(args) => return verify::run(args, global),
        Command::Kept(args) => kept::run(args, global),
        Command::Release(args) => replica::release(args, global),
        Command::Daemon(args) => process::daemon(args, global),
        Command::Engine(args) => process::engine(args, global),
        Command::Witness(args) => process::witness(args, global),
        Command::Init(args) => setup::init(args, global),
        Command::Invite(args) => setup::invite(args, global),
        Command::Join(args) => setup::join(args, global),
        Command::Config(args) => config::config(args, global),
        Command::Console(args) => setup::console(args, global),
        Command::Fence(args) => fence::run(args, global),
        Command::Notify(args) => config::notify(args, global),
        Command::Module(args) => module::run(args, global),
        Command::Import(args) => import::run(args, global),
        Command::Keygen(args) => process::keygen(args, global),
        Command::Demo(args) => demo::run(args, global.json),
        Command::Completions(args) => help::completions(args),
        Command::Man(args) => help::man(args),
        Command::DemoPart(part) => demo::run_part(part),
    };
    outcome.map(|()| ExitCode::SUCCESS)
}

/// Changes the working directory to `/`. Processes inside a replicated directory are killed when it
/// is unmounted, and this command must survive to report the result.
fn leave_working_directory(global: &Global) {
    if [&global.config, &global.state, &global.run]
        .iter()
        .all(|dir| dir.is_absolute())
    {
        // If this fails, the process may be killed along with the others.
        let _ = std::env::set_current_dir("/");
    }
}
