//! Runs a backup command against a frozen view of a secondary.
//!
//! Three processes take part:
//!
//! ```text
//! engine    saves old data before it applies each operation      fsrepl::preserve::snapshot::view
//! backup    serves the view through FUSE; calls run_backup       filesystem
//! helper    mounts the view in a new namespace, runs the command helper
//! ```
//!
//! The engine never waits for the other two, so neither can delay replication or a failover.

mod channel;
mod coverage;
mod filesystem;
pub mod helper;
mod scratch;

use channel::{Channel, Instruction, Report};
use coverage::{Coverage, DirectoryUsage};
use filesystem::{ErrorHandler, ViewFilesystem};
use fsrepl::apply::Exclude;
use fsrepl::engine::backup_command;
use fsrepl::engine::backup_lock::BackupLock;
use fsrepl::engine::control::api::{FreezeResponse, Request};
use fsrepl::engine::control::call_engine;
use fsrepl::engine::mount::private::{DetachedView, open_superseded_directory};
use fsrepl::engine::options::{DirectoryOptions, RuntimeDirs};
use fsrepl::event_flag::EventFlag;
use fsrepl::limits::{BACKUP_STOP_TIMEOUT, VIEW_CHECK_INTERVAL, VIEW_START_TIMEOUT};
use fsrepl::os::selinux::Label;
use fsrepl::preserve::snapshot::frozen::{FrozenTree, ViewError};
use fsrepl_types::report::{Failure, FailureKind};
use fsrepl_types::volume::device_path;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fd::{AsFd, OwnedFd};
use rustix::io::Errno;
use scratch::Scratch;
use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM};
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use uuid::Uuid;

/// The reason code of a backup whose view ended before the command did.
pub const VIEW_LOST: &str = "backup_view_lost";
/// The reason code of a backup whose command has succeeded without using the view.
pub const EMPTY: &str = "backup_empty";

/// The settings of one backup.
#[derive(Clone, Debug)]
pub struct BackupOptions {
    /// The name of the replica, whose secondary engine must run on this node.
    pub name: String,
    pub dirs: RuntimeDirs,
    /// The program and its arguments.
    pub command: Vec<OsString>,
    /// The space that the view may use on each file system. The default is half of the free space.
    pub max_bytes: Option<u64>,
    /// The recovery point to show instead of the present state. The engine may then be a primary.
    pub point: Option<Uuid>,
    /// The time after which the command is terminated.
    pub timeout: Option<Duration>,
}

/// The result of a command that has ended by itself.
#[derive(Clone, Debug)]
pub struct BackupOutcome {
    /// Its exit status, or 128 plus the number of the signal that ended it.
    pub exit_code: u8,
    /// The directories and volumes whose content it has not looked at. Empty if it has failed.
    pub omitted: Vec<PathBuf>,
    /// True if those are all that have content, or if the command stays on one file system.
    pub is_omission_suspect: bool,
}

/// A directory or volume of the view.
struct ServedDirectory {
    tree: Arc<FrozenTree>,
    usage: Arc<DirectoryUsage>,
    /// Its entry in `UNDERSTUDY_BACKUP_PATHS`.
    path: PathBuf,
    /// The device node, if it is a volume.
    node: Option<PathBuf>,
}

/// The reason why the command was terminated.
enum Abort {
    View(ViewError),
    Signal,
    Timeout(Duration),
}

/// The connection to the helper, which the FUSE threads share with the main thread.
struct HelperLink {
    channel: Channel,
    abort: OnceLock<Abort>,
    /// Set once the helper has exited.
    exited: EventFlag,
}

impl HelperLink {
    fn terminate_command(&self, reason: Abort) {
        let _ = self.abort.set(reason);
        self.channel.stop_sending();
    }
}

/// Runs the command against a frozen view of the local secondary. The command inherits the standard
/// streams. This installs signal handlers, so call it only once in a process.
///
/// # Errors
/// Returns `Refused` if this node is not an in-sync secondary. Fails with the code [`VIEW_LOST`] if
/// the view ends early, whatever the command's exit status, and with [`EMPTY`] if the command
/// succeeds without listing or reading anything in it.
pub fn run_backup(options: &BackupOptions, _lock: &BackupLock) -> Result<BackupOutcome, Failure> {
    let operation = format!("cannot back up {}", options.name);
    let io_failure = |err: io::Error| Failure::from_io(&operation, &err, "");
    let signals = Signals::install().map_err(io_failure)?;
    let request = match options.point {
        Some(id) => Request::FreezePoint { id },
        None => Request::Freeze {
            max_bytes: options.max_bytes,
        },
    };
    let view: FreezeResponse = call_engine(
        &options.dirs.run,
        &options.name,
        &request,
        VIEW_START_TIMEOUT * 2,
    )
    .map_err(|failure| Failure {
        operation: operation.clone(),
        reason: match failure.kind {
            FailureKind::Unreachable => "its replication engine is not running on this node".into(),
            _ => failure.reason.clone(),
        },
        ..failure
    })?;

    let (channel, helper_channel) = Channel::create_pair().map_err(io_failure)?;
    let mut helper = spawn_helper(options, &view, helper_channel).map_err(io_failure)?;
    let link = Arc::new(HelperLink {
        channel,
        abort: OnceLock::new(),
        exited: EventFlag::default(),
    });
    let result = provide_view(options, &view, &link).and_then(|served| {
        let report = wait_for_report(&link, &served, &signals, options.timeout)?;
        Ok((served, report))
    });
    link.channel.stop_sending();
    let _ = helper.wait();
    link.exited.set();

    if let Some(abort) = link.abort.get() {
        return Err(describe_abort(&options.name, abort));
    }
    let (served, report) = result.map_err(io_failure)?;
    match report {
        // A look at a recovery point need not read everything, or anything.
        Report::Exited { code: 0, volumes } if options.point.is_none() => {
            assess_coverage(options, &served, &volumes)
        }
        Report::Exited { code, .. } => Ok(BackupOutcome {
            exit_code: code,
            omitted: Vec::new(),
            is_omission_suspect: false,
        }),
        Report::Failed { reason, hint } => {
            Err(Failure::new(FailureKind::Failed, operation, reason, hint))
        }
    }
}

/// Returns the outcome of a command that has exited with 0.
fn assess_coverage(
    options: &BackupOptions,
    served: &[ServedDirectory],
    volumes: &BTreeMap<PathBuf, Coverage>,
) -> Result<BackupOutcome, Failure> {
    // The command may be a shell's, so it is searched as text.
    let command = options.command.join(" ".as_ref());
    let command = command.to_string_lossy();
    let words = Vec::from_iter(command.split(|c: char| !c.is_ascii_alphanumeric() && c != '-'));
    let has_word = |word| words.contains(&word);
    let stays_on_one_file_system =
        has_word("--one-file-system") || has_word("restic") && has_word("-x");
    // These list a mount point before they skip it, which otherwise looks like `ls`.
    let skips_mount_points = stays_on_one_file_system && (has_word("tar") || has_word("restic"));
    let is_named = |path: &Path| {
        command.contains("UNDERSTUDY_BACKUP_PATHS") || command.contains(&*path.to_string_lossy())
    };

    let mut best = Coverage::Untouched;
    let mut has_data = false;
    let mut omitted = Vec::new();
    for directory in served {
        // A volume can also be saved as the image in its directory.
        let as_volume = directory.node.as_ref().and_then(|node| volumes.get(node));
        let as_directory = directory.usage.coverage();
        let coverage = as_volume.map_or(as_directory, |other| as_directory.max(*other));

        best = best.max(coverage);
        let is_omitted = match coverage {
            Coverage::Untouched | Coverage::Listed => true,
            Coverage::ListedFiles => skips_mount_points && !is_named(&directory.path),
            Coverage::ListedEmpty | Coverage::Examined => false,
        };
        if is_omitted {
            omitted.push(directory.path.clone());
        } else if coverage != Coverage::ListedEmpty {
            has_data = true;
        }
    }

    let has_skipped_all = skips_mount_points && !has_data && !omitted.is_empty();
    if best == Coverage::Untouched || has_skipped_all {
        let failure = Failure::new(
            FailureKind::Failed,
            format!("the backup of {} has no data", options.name),
            "the command has listed or read nothing in the view",
            "give the program each path in $UNDERSTUDY_BACKUP_PATHS, because `--one-file-system` \
             skips them otherwise; it must read them itself, and not through a service",
        );
        return Err(failure.with_code(EMPTY));
    }
    Ok(BackupOutcome {
        exit_code: 0,
        omitted,
        is_omission_suspect: !has_data || stays_on_one_file_system,
    })
}

/// Returns the path at which the command finds the data of `directory`.
fn locate_data(directory: &DirectoryOptions) -> &Path {
    directory.volume_mount_point().unwrap_or(&directory.path)
}

fn describe_abort(name: &str, abort: &Abort) -> Failure {
    let operation = format!("the backup of {name} is incomplete");
    let fail = |kind, reason: String, hint| Failure::new(kind, operation, reason, hint);
    match abort {
        Abort::View(err) => fail(
            FailureKind::Failed,
            format!("its view was lost, because {err}"),
            "discard what the command has written, and run the backup again",
        )
        .with_code(VIEW_LOST),
        Abort::Signal => fail(FailureKind::Failed, "it was interrupted".into(), ""),
        Abort::Timeout(timeout) => fail(
            FailureKind::TimedOut,
            format!(
                "the command did not finish within {}",
                humantime::format_duration(*timeout)
            ),
            "check the backup's destination, or raise the timeout",
        ),
    }
}

/// The signals that this process has received. It must outlive the command, which reads the view.
#[derive(Default)]
struct Signals {
    is_terminated: Arc<AtomicBool>,
    /// Set by a signal from the terminal, which the command has received too.
    is_interrupted: Arc<AtomicBool>,
}

impl Signals {
    fn install() -> io::Result<Signals> {
        let signals = Signals::default();
        for signal in [SIGTERM, SIGHUP] {
            signal_hook::flag::register(signal, signals.is_terminated.clone())?;
        }
        for signal in [SIGINT, SIGQUIT] {
            signal_hook::flag::register(signal, signals.is_interrupted.clone())?;
        }
        Ok(signals)
    }
}

/// Starts the helper. It stays in this process group, so that the command can use the terminal.
fn spawn_helper(
    options: &BackupOptions,
    view: &FreezeResponse,
    channel: Channel,
) -> io::Result<Child> {
    let paths: Vec<_> = view
        .directories
        .iter()
        .map(|directory| locate_data(directory).as_os_str())
        .collect();
    let mut command = Command::new("/proc/self/exe");
    command
        .arg0("understudy")
        .arg(helper::COMMAND)
        .envs(backup_command::list_variables().zip(&options.command));
    command
        .env("UNDERSTUDY_MODULE", &options.name)
        .env("UNDERSTUDY_BACKUP_TIME", &view.time)
        .env("UNDERSTUDY_BACKUP_PATHS", paths.join("\n".as_ref()));
    command.stdin(channel.0).spawn()
}

/// Opens the files below the mounts of an engine.
fn open_backing_directory(path: &Path) -> io::Result<OwnedFd> {
    match DetachedView::open(path) {
        // This node is the primary.
        Err(err) if err.kind() == io::ErrorKind::ResourceBusy => {
            open_superseded_directory(path).ok_or(err)
        }
        view => view?.open_root(),
    }
}

/// Serves every directory, passes the mounts to the helper, and lets it start the command.
fn provide_view(
    options: &BackupOptions,
    view: &FreezeResponse,
    link: &Arc<HelperLink>,
) -> io::Result<Vec<ServedDirectory>> {
    let handler_link = link.clone();
    let on_error: ErrorHandler = Arc::new(move |err| {
        // Many tools skip a file that they cannot read, and record the backup anyway. Delay the
        // error until the signal has ended the command.
        handler_link.terminate_command(Abort::View(err));
        handler_link.exited.wait(VIEW_CHECK_INTERVAL * 5);
    });
    let provide = |(index, directory): (usize, &DirectoryOptions)| -> io::Result<_> {
        let root = open_backing_directory(&directory.path)?;
        let label = Label::read(&root);
        let tree = Arc::new(FrozenTree::open(root, &view.chain, index)?);
        let serve = |scratch, usage| {
            let exclude = Exclude::new(&directory.exclude).map_err(io::Error::other)?;
            ViewFilesystem::new(tree.clone(), exclude, scratch, on_error.clone(), usage)
                .serve(label.as_ref())
        };

        let usage = Arc::new(DirectoryUsage::default());
        let mount = serve(None, usage.clone())?;
        let path = directory.path.clone();
        link.channel
            .send(&Instruction::Directory { path }, Some(mount.as_fd()))?;

        let mut volume_node = None;
        if let Some(volume) = &directory.volume {
            // The loop device uses this mount whatever the command does.
            let mount = serve(Some(Scratch::create(&options.dirs.state)?), Arc::default())?;
            let node = device_path(&options.name, &directory.name);
            volume_node = Some(node.clone());
            link.channel.send(
                &Instruction::Volume {
                    node,
                    options: volume.clone(),
                },
                Some(mount.as_fd()),
            )?;
        }
        Ok(ServedDirectory {
            tree,
            usage,
            path: locate_data(directory).to_owned(),
            node: volume_node,
        })
    };
    let provided = (view
        .directories
        .iter()
        .enumerate()
        .map(provide)
        .collect::<io::Result<Vec<_>>>())
    .and_then(|served| {
        link.channel
            .send(&Instruction::Run, Some(io::stdin().as_fd()))
            .map(|()| served)
    });
    match provided {
        // The helper has failed, and its report says why.
        Err(err)
            if matches!(
                err.kind(),
                io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset
            ) =>
        {
            Ok(Vec::new())
        }
        other => other,
    }
}

/// Waits for the helper's report, and terminates the command when it must not continue.
fn wait_for_report(
    link: &HelperLink,
    served: &[ServedDirectory],
    signals: &Signals,
    timeout: Option<Duration>,
) -> io::Result<Report> {
    let interval = Timespec::try_from(VIEW_CHECK_INTERVAL).map_err(io::Error::other)?;
    let (began, mut interrupted_at) = (Instant::now(), None);
    while let Ok(0) | Err(Errno::INTR) = poll(
        &mut [PollFd::new(&link.channel.0, PollFlags::IN)],
        Some(&interval),
    ) {
        if signals.is_interrupted.load(SeqCst) {
            interrupted_at.get_or_insert_with(Instant::now);
        }
        if let Err(err) = served.iter().try_for_each(|one| one.tree.ensure_valid()) {
            link.terminate_command(Abort::View(err));
        } else if signals.is_terminated.load(SeqCst)
            || interrupted_at.is_some_and(|at| at.elapsed() > BACKUP_STOP_TIMEOUT)
        {
            link.terminate_command(Abort::Signal);
        } else if let Some(timeout) = timeout.filter(|timeout| began.elapsed() > *timeout) {
            link.terminate_command(Abort::Timeout(timeout));
        }
    }
    // If the helper exits with unread instructions, one receive fails before its report arrives.
    let received = link.channel.receive().or_else(|_| link.channel.receive())?;
    let (report, _) = received.ok_or_else(|| io::Error::other("the helper process was killed"))?;
    Ok(report)
}
