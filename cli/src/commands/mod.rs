//! The implementations of the commands, grouped into files by topic.

mod acknowledge;
mod align;
mod apply;
mod backup;
mod config;
mod conflicts;
mod daemon_environment;
mod declines;
mod exec;
mod fence;
mod help;
mod import;
mod invitation_code;
mod key;
mod lifecycle;
mod log;
mod maintenance;
mod module;
mod new_witness;
mod old_data;
mod operation;
mod process;
mod protect;
mod released_volumes;
mod replica;
mod restore;
mod rewind;
mod setup;
mod status;
mod support;
mod switch;
mod topology;
mod verify;
mod volume;

use crate::args::{Cli, Command};

use fsrepl_types::report::Failure;
use std::process::ExitCode;

/// Runs the command given on the command line.
pub fn dispatch_command(cli: &Cli) -> Result<ExitCode, Failure> {
    let global = &cli.global;
    if matches!(
        cli.command,
        Command::Stop(_) | Command::Swap(_) | Command::Shutdown(_) | Command::Release(_)
    ) || matches!(&cli.command, Command::Verify(args) if args.may_swap_roles())
    {
        global.leave_working_directory();
    }
    let outcome = match &cli.command {
        Command::Mount(args) => process::run_mount(args, global),
        Command::Receive(args) => process::run_receive_command(args, global),
        Command::Status(args) => status::run_status(args, global),
        Command::Start(args) => lifecycle::start_module(args, global),
        Command::Stop(args) => lifecycle::stop_module(args, global),
        Command::Restart(args) => lifecycle::restart_module(args, global),
        Command::Swap(args) => lifecycle::switch_over_module(args, global),
        Command::Promote(args) => lifecycle::promote_node(args, global),
        Command::Failover(args) => switch::set_automatic_failover(args, global),
        Command::Checks(args) => switch::set_checks_enabled(args, global),
        Command::Maintenance(args) => maintenance::run_maintenance(args, global),
        Command::GuardAtBoot => replica::guard_at_boot(global),
        Command::HoldPorts => process::hold_ports(),
        Command::PackageHook(args) => maintenance::run_package_hook(args, global),
        Command::Backup(args) => return backup::run_backup_command(args, global),
        Command::Restore(args) => restore::run_restore(args, global),
        Command::Rewind(args) => rewind::run_rewind(args, global),
        Command::Cancel(args) => operation::cancel_operation(args, global),
        Command::OperationWorker(args) => operation::run_worker(args, global),
        Command::Acknowledge(args) => acknowledge::acknowledge_warnings(args, global),
        Command::Align(args) => align::run_align(args, global),
        Command::Reset(args) => switch::reset_failure_count(args, global),
        Command::Guard(args) => switch::set_write_protection(args, true, global),
        Command::Unguard(args) => switch::set_write_protection(args, false, global),
        Command::Drain(args) => switch::set_farm_server_drained(args, true, global),
        Command::Undrain(args) => switch::set_farm_server_drained(args, false, global),
        Command::Wait(args) => log::wait_for_module_state(args, global),
        Command::Log(args) => log::print_log(args, global),
        Command::Farm(args) => status::print_servers_assigned_to_client(args, global),
        Command::Node(args) => setup::run_node_command(args, global),
        Command::Reload(args) => config::run_reload(args, global),
        Command::Key(args) => key::run_key_command(args, global),
        Command::Shutdown(args) => setup::run_shutdown(args, global),
        Command::Support(args) => support::create_support_bundle(args, global),
        Command::Sync(args) => replica::run_sync_command(args, global),
        Command::Resync(args) => replica::run_resync(args, global),
        Command::Verify(args) => return verify::run_verify_command(args, global),
        Command::Conflicts(args) => conflicts::run_conflict_copy_command(args, global),
        Command::Release(args) => replica::run_release_command(args, global),
        Command::Daemon(args) => process::run_daemon(args, global),
        Command::Engine(args) => process::run_engine(args, global),
        Command::Rehearse(args) => process::rehearse_engine(args, global),
        Command::Witness(args) => process::run_witness(args, global),
        Command::Init(args) => setup::run_init(args, global),
        Command::Invite(args) => setup::run_invite_command(args, global),
        Command::Join(args) => setup::run_join(args, global),
        Command::Config(args) => config::run_config_command(args, global),
        Command::Console(args) => setup::run_console_command(args, global),
        Command::Fence(args) => fence::run_fence_confirm_command(args, global),
        Command::Notify(args) => config::run_notify_test(args, global),
        Command::Protect(args) if args.discard => old_data::discard_old_data(&args.options, global),
        Command::Protect(args) => protect::run_protect(args, global),
        Command::Unprotect(args) => protect::run_unprotect(args, global),
        Command::Exec(args) => exec::run_exec(args, global),
        Command::Module(args) => module::run_module_subcommand(args, global),
        Command::Volume(args) => volume::run_volume_command(args, global),
        Command::Import(args) => import::run_import_command(args, global),
        Command::Keygen(args) => process::run_keygen(args, global),
        #[cfg(feature = "demo")]
        Command::Demo(args) => cli_demo::run_demo(args, global.json),
        Command::Completions(args) => help::print_shell_completions(args),
        Command::Man(args) => help::generate_man_pages(args),
        #[cfg(feature = "demo")]
        Command::DemoPart(part) => cli_demo::run_helper_process(part),
    };
    outcome.map(|()| ExitCode::SUCCESS)
}
