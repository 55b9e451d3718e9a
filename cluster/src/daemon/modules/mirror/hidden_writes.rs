//! Finds files that were written to the mount point of a volume between the boot and its write
//! protection. They stay in place, where the volume hides them.

use super::context::ModuleContext;
use crate::daemon::mailbox::ModuleSnapshot;
use crate::io_queue::IoQueue;
use cluster_api::health::ConditionCode;
use fsrepl::engine::mount::attachments::find_mounted_volume;
use fsrepl::engine::mount::guard::record::GuardRecord;
use fsrepl::engine::mount::private::DetachedView;
use fsrepl::engine::mount::scratch;
use fsrepl::engine::out_of_band::ctime_scan::find_change_since;
use fsrepl::engine::volume::has_user_files;
use fsrepl::os::process::read_boot_time;
use parking_lot::Mutex;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

/// The mount points that have been modified since the boot.
#[derive(Default)]
pub(super) struct HiddenWrites {
    mount_points: Arc<Mutex<Vec<PathBuf>>>,
}

impl HiddenWrites {
    /// Searches the module's mount points in the background.
    pub fn start_search(ctx: &ModuleContext) -> HiddenWrites {
        let writes = HiddenWrites::default();
        if ctx.module.volume_devices().is_empty() {
            return writes;
        }

        let found = writes.mount_points.clone();
        let state = ctx.node.config.paths.state.clone();
        let module = ctx.module.name.clone();
        let search = move |(), _| match list_modified_mount_points(&state, &module) {
            Ok(mount_points) => *found.lock() = mount_points,
            Err(err) => {
                tracing::warn!(module, %err, "failed to search the mount points for new files")
            }
        };
        IoQueue::new(1, search).push(());
        writes
    }

    /// Forgets the findings, because the operator has access to the mount points.
    pub fn clear(&self) {
        self.mount_points.lock().clear();
    }

    pub fn add_to_status(&self, ctx: &ModuleContext, status: &mut ModuleSnapshot) {
        let name = &ctx.module.name;
        let node = ctx.node.name();
        for mount_point in self.mount_points.lock().iter() {
            let path = mount_point.display().to_string();
            let text = format!(
                "On {node}, files were written to {path} before it was write-protected. They are \
                 not in the volume, which hides them."
            );
            let next_step = format!(
                "Run `understudy stop {name} --node {node}` and `understudy unguard {name} --node \
                 {node}`, move the files away, and start the module again."
            );
            let condition = ctx.build_condition(ConditionCode::StrayWrites, text);
            status
                .conditions
                .push(condition.with_item(path).with_next_step(next_step));
        }
    }
}

fn list_modified_mount_points(state: &Path, module: &str) -> io::Result<Vec<PathBuf>> {
    let Some(record) = GuardRecord::load(state, module)? else {
        return Ok(Vec::new());
    };
    // Only a mount point that has been guarded since an earlier boot had no legitimate writer.
    let boot = read_boot_time()?;
    if !record.is_on || GuardRecord::read_change_time(state, module)? >= boot {
        return Ok(Vec::new());
    }

    // Open all of them first, because a promotion may mount the volumes during the search.
    let mut views = Vec::new();
    for path in record
        .directories
        .into_iter()
        .filter_map(|directory| directory.mount_point)
    {
        views.extend(open_if_visible(&path)?.map(|view| (path, view)));
    }

    let mut modified = Vec::new();
    for (path, view) in views {
        if let Some(example) = find_user_change(&view, boot)? {
            tracing::warn!(
                module,
                example = ?path.join(example),
                "the mount point of a volume was modified before it was write-protected"
            );
            modified.push(path);
        }
    }
    Ok(modified)
}

/// Returns `None` if the mount point is missing, or another file system hides it.
fn open_if_visible(path: &Path) -> io::Result<Option<DetachedView>> {
    let is_hidden = || find_mounted_volume(path).is_some() || scratch::is_mounted(path);
    if is_hidden() {
        return Ok(None);
    }
    match DetachedView::open(path) {
        // A view of the volume would keep it from being unmounted.
        Ok(_) if is_hidden() => Ok(None),
        Ok(view) => Ok(Some(view)),
        Err(err) if err.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(err) => Err(err),
    }
}

fn find_user_change(view: &DetachedView, since: SystemTime) -> io::Result<Option<PathBuf>> {
    // An empty mount point may have been created just now.
    if !has_user_files(&view.path()) {
        return Ok(None);
    }
    find_change_since(view.open_root()?, since.into(), None)
}
