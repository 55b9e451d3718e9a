//! Moves a whole server into a module of the `system` template.
//!
//! The module first runs without booting anything, while its storage receives the files. The system
//! is then tried without clients. [`record`] has the commit point, before which the move is undone
//! by starting the node's units again.

pub mod old_data;
pub mod record;
mod services;
mod tool;

use super::Run;
use super::clients::{self, Reference};
use crate::journal::Event;
use crate::wait::Progress;
use cluster_api::protect::{ProtectTask, ServerMove};
use cluster_api::step::NodeStep;
use cluster_config::load::{MODULE_FILE, MODULES_DIR};
use cluster_config::lookup::none_if_missing;
use fsrepl::engine::mount::holders::{describe_processes, find_processes_using_dir};
use fsrepl::os::durable::replace_file;
use fsrepl::preserve::live_copy::{LiveCopy, find_changed_object, read_change_clock};
use fsrepl_types::report::{Failure, FailureKind};
use record::{MoveRecord, RuntimeFile, Stage};
use rustix::fd::AsFd;
use rustix::io::Errno;
use rustix::time::Timespec;
use serde_json::Value;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::slice::from_ref;
use std::time::{Duration, SystemTime};

/// The entries of the system's storage, as in `modules/system/create.sh`.
const ROOT_NAME: &str = "root";
const COMPLETE_NAME: &str = "complete";
/// A package manager that runs during the final copy would leave half of its changes behind.
const PACKAGE_DATABASES: &[&str] = &["/var/lib/dpkg", "/var/lib/rpm"];

/// Returns the move that this server has begun, if any.
pub fn find_move() -> Result<Option<(Stage, MoveRecord)>, Failure> {
    let operation = "cannot read the record of this server's move";
    record::find().map_err(|err| Failure::from_io(operation, &err, "restore that file"))
}

/// Returns true if the copy of the server leaves out `path`.
fn is_excluded(server: &ServerMove, path: &Path) -> bool {
    server.excluded.contains(path) || path.ends_with(services::DROP_IN_NAME)
}

/// Fails if the storage of the new system has content, which an undone move would delete.
pub fn require_unused_storage(server: &ServerMove, title: &str) -> Result<(), Failure> {
    for path in server.image_directory.iter().chain([&server.storage]) {
        let entries = none_if_missing(fs::read_dir(path));
        let entries = entries.map_err(|err| Failure::from_io(title, &err, ""))?;
        let is_content = |entry: io::Result<fs::DirEntry>| {
            !entry.is_ok_and(|entry| entry.file_name() == "lost+found")
        };
        if entries.into_iter().flatten().any(is_content) {
            let reason = format!("{} is not empty", path.display());
            let hint = "choose another name with --name, or a place with --set directory=DIR";
            return Err(Failure::new(FailureKind::Refused, title, reason, hint));
        }
    }
    Ok(())
}

/// Performs the move up to its commit point, and returns the results of the clients.
pub(super) fn move_in<'t>(
    run: &Run<'_>,
    task: &'t ProtectTask,
    server: &ServerMove,
) -> Result<Vec<Reference<'t>>, Failure> {
    let operation = run.operation;
    let record = MoveRecord::new(run.module, &task.text, server);
    let mover = Mover { run, record };
    if operation.is_resumed() {
        return Err(mover.conclude_interrupted_move());
    }

    run.lock_for_new_module()?;
    if find_move()?.is_some() {
        let reason = "another move has begun in the meantime";
        return Err(operation.fail(FailureKind::Refused, reason, "run the command again"));
    }
    require_unused_storage(server, operation.title())?;

    let try_system = || {
        mover.create_module(task)?;
        let copied_at = mover.copy_server()?;
        mover.boot_without_clients()?;
        let references = clients::take_references(&run.steps, &task.clients, run.node)?;
        mover.require_unchanged_data(copied_at)?;
        operation.check_interruption()?;
        Ok(references)
    };
    let references = try_system().map_err(|cause| mover.undo(&cause))?;

    if let Err(err) = mover.record.commit() {
        // The rename may have succeeded, although its flush has not.
        operation.warn(format!("cannot record the move: {err}"));
        return Err(mover.conclude_interrupted_move());
    }
    mover.complete()?;
    Ok(references)
}

/// Removes what remains of a move that a power cut has interrupted before its commit point.
pub(super) fn remove_abandoned_move(run: &Run<'_>) -> Result<(), Failure> {
    run.operation.lock(from_ref(run.node), false)?;
    match find_move()? {
        Some((Stage::Moving, record)) if record.module == run.module => {
            Mover { run, record }.return_to_node()
        }
        _ => {
            let reason = "the move has been completed or undone in the meantime";
            let hint = "see `understudy status`";
            Err(run.operation.fail(FailureKind::Refused, reason, hint))
        }
    }
}

struct Mover<'a> {
    run: &'a Run<'a>,
    record: MoveRecord,
}

impl Mover<'_> {
    /// Describes the failure of `action`, unless an interruption has caused it.
    fn require<T>(&self, action: &str, result: io::Result<T>) -> Result<T, Failure> {
        let operation = self.run.operation;
        result.map_err(|err| {
            let interruption = operation.check_interruption().err();
            let reason = format!("failed to {action}: {err}");
            interruption.unwrap_or_else(|| operation.fail(FailureKind::Failed, reason, ""))
        })
    }

    fn begin_step(&self, text: &str) -> Result<(), Failure> {
        self.run.operation.check_interruption()?;
        self.run.operation.begin_step(text, Value::Null);
        Ok(())
    }

    fn create_module(&self, task: &ProtectTask) -> Result<(), Failure> {
        let run = self.run;
        self.require("record the move", self.record.store(Stage::Moving))?;
        let mut private = DirBuilder::new();
        let created = private.recursive(true).mode(0o700);
        let created = created.create(&self.record.server.storage);
        self.require("create the system's directory", created)?;
        run.add_module(task)?;

        self.begin_step("create the storage of the system")?;
        let step = NodeStep::StartFirst {
            module: run.module.to_owned(),
            replace: Some(run.peer.clone()),
        };
        run.operation.send_step(run.node, step)?;
        self.wait_until_serving()
    }

    /// Waits for the module's start script, but not for its checks.
    fn wait_until_serving(&self) -> Result<(), Failure> {
        let run = self.run;
        run.wait_for_start(run.node, Duration::ZERO, super::assess_failure)
    }

    /// Returns the time at which the last pass began.
    fn copy_server(&self) -> Result<Timespec, Failure> {
        let (operation, server) = (self.run.operation, &self.record.server);
        let target = server.storage.join(ROOT_NAME);
        let open = || {
            fs::create_dir(&target)?;
            Ok((File::open("/")?, File::open(&target)?))
        };
        let (source, target) = self.require("create the system's root", open())?;

        let is_excluded = |path: &Path| is_excluded(server, &Path::new("/").join(path));
        let mut copy = LiveCopy::new(source.as_fd(), target.as_fd(), &is_excluded);
        let mut copied = 0;
        let mut report = |bytes| {
            copied += bytes;
            operation.report_progress(copied, server.bytes);
            operation.check_interruption().map_err(|_| Errno::CANCELED)
        };

        self.begin_step("copy the server while it runs")?;
        let flushed_at = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        rustix::fs::sync();
        let result = copy.copy_settled_files(flushed_at.as_secs().cast_signed(), &mut report);
        self.require("copy the server", result)?;
        // This shortens the interruption.
        self.flush()?;

        self.stop_services()?;
        self.begin_step("copy the rest")?;
        let copied_at = read_change_clock();
        self.require("copy the server", copy.finish(&mut report))?;
        self.flush()?;
        Ok(copied_at)
    }

    fn flush(&self) -> Result<(), Failure> {
        let run = self.run;
        run.operation.daemon.flush(&run.directories.run, run.module)
    }

    fn stop_services(&self) -> Result<(), Failure> {
        let operation = self.run.operation;
        self.begin_step("stop the services of the server")?;
        self.require("stop the services", services::freeze(&self.record))?;

        let assess = || {
            let busy = services::list_busy_units(&self.record);
            let busy = self.require("query the services", busy)?;
            Ok(match busy.is_empty() {
                true => self.assess_other_users(),
                false => Progress::Working(format!("{} did not stop", busy.join(", "))),
            })
        };
        operation.wait(operation.default_wait(), assess).map(drop)
    }

    fn list_data_directories(&self) -> impl Iterator<Item = &Path> {
        let old_data = self.record.server.old_data.iter().map(AsRef::as_ref);
        old_data.chain(PACKAGE_DATABASES.iter().map(Path::new))
    }

    /// Gives a job or a session that uses the data a short time to end.
    fn assess_other_users(&self) -> Progress {
        if let Some(job) = services::find_running_job(&self.record) {
            return Progress::Settling(format!("the job {job} has not ended"));
        }
        for path in self.list_data_directories() {
            let users = find_processes_using_dir(path);
            if !users.is_empty() {
                let users = describe_processes(&users);
                return Progress::Settling(format!("{} is used by {users}", path.display()));
            }
        }
        Progress::Done
    }

    /// Fails if something has changed the node's data after `copied_at`, which the system lacks.
    fn require_unchanged_data(&self, copied_at: Timespec) -> Result<(), Failure> {
        for path in self.list_data_directories() {
            let search = || match none_if_missing(File::open(path))? {
                Some(tree) => find_changed_object(tree.as_fd(), copied_at),
                None => Ok(None),
            };
            if let Some(changed) = self.require("check the copy", search())? {
                let reason = format!("{:?} has changed after its copy", path.join(changed));
                return Err(self.run.operation.fail(FailureKind::Failed, reason, ""));
            }
        }
        Ok(())
    }

    fn boot_without_clients(&self) -> Result<(), Failure> {
        let run = self.run;
        self.begin_step("boot the system")?;
        run.steps
            .stop_module(run.module, from_ref(run.node), true)?;

        self.require("block the clients", services::block_clients(&self.record))?;
        let required = self.record.server.required.iter();
        let list = String::from_iter(required.map(|unit| format!("{unit}\n")));
        let created = RuntimeFile::Trial.create(run.module, &list);
        self.require("permit the boot", created)?;

        let module = run.module.to_owned();
        run.operation
            .send_step(run.node, NodeStep::Start { module })?;
        self.wait_until_serving()
    }

    /// Takes the steps after the commit point. They can be repeated.
    fn complete(&self) -> Result<(), Failure> {
        let (run, operation) = (self.run, self.run.operation);
        let complete = || {
            operation.begin_step("set the old data aside", Value::Null);
            let admitted = services::admit_clients();
            let failures = old_data::settle_recorded_move();
            self.require("admit the users", services::admit_logins())?;
            self.require("admit the clients", admitted)?;
            for text in self.require("set the old data aside", failures)? {
                operation.warn(text);
            }
            let resumed = services::resume_paused_units(&self.record);
            self.require("start cron", resumed)?;

            // The start script of the peer has no record, and relies on this file.
            let marker = self.record.server.storage.join(COMPLETE_NAME);
            self.require("complete the system", replace_file(&marker, b""))?;
            self.require("end the trial", RuntimeFile::Trial.remove(run.module))
        };
        complete().map_err(|cause| run.describe_remaining_module(&cause))
    }

    /// Completes or undoes the move of a worker that has died, and returns the failure of the run.
    fn conclude_interrupted_move(&self) -> Failure {
        let operation = self.run.operation;
        let cause = operation.fail(FailureKind::Failed, "its process has died", "");
        match find_move() {
            Ok(None) => cause,
            Ok(Some((Stage::Moving, _))) => self.undo(&cause),
            Ok(Some((Stage::Moved, _))) => {
                let failure = self.complete().err();
                failure.unwrap_or_else(|| self.run.describe_remaining_module(&cause))
            }
            Err(failure) => failure,
        }
    }

    /// Undoes the move, and returns the failure of the run.
    fn undo(&self, cause: &Failure) -> Failure {
        let (run, operation) = (self.run, self.run.operation);
        let reason = run.describe_cause(cause);
        operation.report(&Event::RollingBack {
            cause: cause.clone(),
        });
        operation.ignore_interruption();

        match self.return_to_node() {
            Ok(()) => {
                let reason = format!("{reason}; {} runs as before", run.node);
                let hint = "remove the cause, and run the command again";
                operation.fail(FailureKind::Failed, reason, hint)
            }
            Err(failure) => {
                let second = run.describe_cause(&failure);
                let reason = format!("{reason}; undoing the move has failed too: {second}");
                let hint = format!(
                    "the server's files are unchanged; run `understudy unprotect {}`, or reboot \
                     to start its services",
                    run.module
                );
                operation.fail(FailureKind::Failed, reason, &hint)
            }
        }
    }

    fn return_to_node(&self) -> Result<(), Failure> {
        let (run, server) = (self.run, &self.record.server);
        self.require("admit the users", services::admit_logins())?;
        self.require_unedited_module()?;
        self.require("end the trial", RuntimeFile::Trial.remove(run.module))?;
        run.stop_new_module()?;

        // The services come first, because the rest needs the peer.
        run.operation
            .begin_step("start the services of the server", Value::Null);
        self.require("admit the clients", services::admit_clients())?;
        self.require("start the services", services::thaw(&self.record))?;

        run.remove_module(from_ref(run.node))?;
        let replica = server.image_directory.as_ref().unwrap_or(&server.storage);
        run.release_directories(from_ref(replica))?;
        let copy = server.image_directory.clone();
        let copy = copy.unwrap_or_else(|| server.storage.join(ROOT_NAME));
        let deleted = none_if_missing(fs::remove_dir_all(copy));
        self.require("delete the copy", deleted)?;
        self.require("forget the move", self.record.remove())
    }

    /// Fails if the module has since been given another purpose, and may thus hold the only data.
    fn require_unedited_module(&self) -> Result<(), Failure> {
        let run = self.run;
        let modules = run.directories.config.join(MODULES_DIR);
        let text = fs::read_to_string(modules.join(run.module).join(MODULE_FILE));
        let text = self.require("read module.toml", none_if_missing(text))?;
        if text.is_none_or(|text| text == self.record.text) {
            return Ok(());
        }

        let reason = "the module has been edited since the move began";
        let hint = format!(
            "if it holds nothing that you need, run `understudy module remove {}`, and repeat \
             the command",
            run.module
        );
        Err(run.operation.fail(FailureKind::Refused, reason, &hint))
    }
}
