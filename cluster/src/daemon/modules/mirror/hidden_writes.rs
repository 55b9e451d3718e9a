//! Finds files that were written to the mount point of a volume while it was not write-protected.
//! They stay in place, where the volume hides them.
//!
//! Nothing is recorded. A file counts if it has changed since the volume took the mount point's
//! place, so every daemon finds it again until the operator moves it away.

use super::context::ModuleContext;
use crate::daemon::mailbox::ModuleSnapshot;
use crate::io_queue::IoQueue;
use cluster_api::health::ConditionCode;
use fsrepl::engine::mount::mountinfo::canonicalize_mount_point;
use fsrepl::engine::mount::private::open_covered_directory;
use fsrepl::engine::options::DirectoryOptions;
use fsrepl::engine::out_of_band::ctime_scan::find_change_since;
use fsrepl::engine::records::registry::Registry;
use fsrepl::engine::volume::has_user_files;
use fsrepl::os::sys::fd_path;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

/// The interval at which a mount point that is missing or not yet protected is tried again.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The result of searching one mount point.
enum Finding {
    Unchanged,
    Modified,
    Failed(io::Error),
}

/// The mount points that have been searched.
type Findings = Arc<Mutex<BTreeMap<PathBuf, Finding>>>;

/// Searches the mount points of one module in the background.
pub(super) struct HiddenWrites {
    findings: Findings,
    mount_point_count: usize,
    queue: IoQueue<Findings>,
    next_attempt: Instant,
}

impl HiddenWrites {
    pub fn new(ctx: &ModuleContext) -> HiddenWrites {
        let registry = Registry::new(&ctx.node.config.paths.state);
        let mut volumes = ctx.module.directory_options();
        volumes.retain(|directory| directory.volume_mount_point().is_some());

        HiddenWrites {
            findings: Findings::default(),
            mount_point_count: volumes.len(),
            queue: IoQueue::new(1, move |findings, _| {
                search_remaining(&volumes, &registry, &findings)
            }),
            next_attempt: Instant::now(),
        }
    }

    /// Searches each mount point once after every period in which it was writable.
    pub fn update(&mut self, is_writable: bool) {
        if is_writable {
            // A search that is still running keeps the old map, so its result is ignored.
            self.findings = Findings::default();
            return;
        }

        let is_complete = self.findings.lock().len() == self.mount_point_count;
        if !is_complete && Instant::now() >= self.next_attempt {
            self.next_attempt = Instant::now() + RETRY_INTERVAL;
            self.queue.push(self.findings.clone());
        }
    }

    pub fn add_to_status(&self, ctx: &ModuleContext, status: &mut ModuleSnapshot) {
        let name = &ctx.module.name;
        let node = ctx.node.name();
        for (mount_point, finding) in self.findings.lock().iter() {
            let path = mount_point.display().to_string();
            let text = match finding {
                Finding::Unchanged => continue,
                Finding::Modified => format!(
                    "On {node}, files were written to {path} while it was not write-protected. \
                     They are not in the volume, which hides them."
                ),
                Finding::Failed(err) => format!(
                    "On {node}, {path} cannot be searched for files that the volume hides: {err}."
                ),
            };
            let next_step = format!(
                "Run `understudy stop {name} --node {node}` and `understudy unguard {name} --node \
                 {node}`, move all files away, and start the module again."
            );
            let condition = ctx.build_condition(ConditionCode::StrayWrites, text);
            status
                .conditions
                .push(condition.with_item(path).with_next_step(next_step));
        }
    }
}

fn search_remaining(volumes: &[DirectoryOptions], registry: &Registry, findings: &Findings) {
    for volume in volumes {
        let Some(mount_point) = volume.volume_mount_point() else {
            continue;
        };
        if findings.lock().contains_key(mount_point) {
            continue;
        }

        let finding = match search(&volume.path, mount_point, registry) {
            Ok(None) => continue,
            Ok(Some(finding)) => finding,
            Err(err) => Finding::Failed(err),
        };
        findings.lock().insert(mount_point.to_owned(), finding);
    }
}

/// Returns `None` while `mount_point` is missing or not protected.
fn search(
    image_directory: &Path,
    mount_point: &Path,
    registry: &Registry,
) -> io::Result<Option<Finding>> {
    let Some(since) = read_replacement_time(image_directory, mount_point, registry)? else {
        return Ok(Some(Finding::Unchanged));
    };
    let Some(root) = open_covered_directory(mount_point) else {
        return Ok(None);
    };

    // The operator may have deleted the superseded files.
    if !has_user_files(&fd_path(&root)) {
        return Ok(Some(Finding::Unchanged));
    }
    let Some(example) = find_change_since(&root, since.into(), None)? else {
        return Ok(Some(Finding::Unchanged));
    };
    tracing::warn!(
        example = ?mount_point.join(example),
        "the mount point of a volume was modified while it was not write-protected"
    );
    Ok(Some(Finding::Modified))
}

/// Returns the time since which the application has had no reason to write to `mount_point`, or
/// `None` if the volume has not taken its place yet.
fn read_replacement_time(
    image_directory: &Path,
    mount_point: &Path,
    registry: &Registry,
) -> io::Result<Option<SystemTime>> {
    // The disk of either path may be missing.
    let [image_directory, mount_point] = [image_directory, mount_point]
        .map(|path| canonicalize_mount_point(path).unwrap_or_else(|_| path.to_owned()));

    let former_replica = registry.lookup(&mount_point).map_err(io::Error::other)?;
    match former_replica {
        Some(record) if record.retired => registry.read_change_time(&mount_point),
        Some(_) => Ok(None),
        None => registry.read_change_time(&image_directory),
    }
}
