//! The engine's side of a view: a snapshot that lasts for one backup.
//!
//! Each view has a directory of its own in `.understudy/views`, so that a new one never has to wait
//! for the deletion of an old one. A view does not survive its engine, so nothing is flushed.

use super::log::{self, UndoLog};
use super::{
    Consistency, Inner, Purpose, REMOVED_DIR, Snapshot, Stage, UndoHeader, create_or_open_dir,
};
use crate::limits::VIEW_TRUNCATE_STEP;
use crate::objects::trees::{list_names, open_directory, remove_tree};
use crate::os::sys::Sys;
use rustix::fd::{AsFd, OwnedFd};
use rustix::io::Errno;
use std::ffi::{CStr, CString};
use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use uuid::Uuid;

const VIEWS_DIR: &CStr = c"views";

fn format_name(id: Uuid) -> CString {
    CString::new(id.to_string()).expect("a UUID should contain no NUL")
}

/// Opens the directory of view `id`.
pub(super) fn open_view_dir(meta_dir: impl AsFd, id: Uuid) -> Sys<OwnedFd> {
    open_directory(open_directory(meta_dir, VIEWS_DIR)?, &format_name(id))
}

impl Snapshot {
    /// Creates view `id`, which may use `budget` bytes. It shows the state of the tree at the time
    /// when it becomes the directory's snapshot writer.
    pub fn create_view(meta_dir: impl AsFd, id: Uuid, budget: u64) -> io::Result<Arc<Snapshot>> {
        let view_dir =
            create_or_open_dir(create_or_open_dir(meta_dir, VIEWS_DIR)?, &format_name(id))?;
        let removed_dir = create_or_open_dir(&view_dir, REMOVED_DIR)?;
        let header = UndoHeader {
            id,
            stage: Stage::Recording,
            generation: Uuid::nil(),
            source_generation: Uuid::nil(),
            since: String::new(),
            boot: String::new(),
            budget,
            consistency: Consistency::Full,
        };
        let inner = Inner::empty(UndoLog::create_for_view(&view_dir, header)?);
        Ok(Snapshot::new(
            Purpose::View,
            (view_dir, removed_dir, None),
            inner,
        ))
    }

    /// Interrupts a save that is in progress, which then abandons the view. This never blocks.
    pub fn cancel(&self, reason: &str) {
        self.cancellation.get_or_init(|| reason.to_owned());
    }

    /// Returns the reason why the view was cancelled or abandoned, if it was.
    pub fn cancellation_reason(&self) -> Option<&str> {
        self.cancellation.get().map(String::as_str)
    }

    /// Abandons the view. When this returns, its reader accepts no more data.
    pub fn end_view(&self, reason: &str) -> Sys<()> {
        self.cancel(reason);
        self.abandon(&mut self.inner.lock(), reason)
    }

    pub(super) fn abandon_view(&self, inner: &mut Inner, reason: &str) -> Sys<()> {
        let reason = self.cancellation.get_or_init(|| reason.to_owned());
        // The reason is only for the reader's message. The lock decides whether the view is valid.
        let _ = inner.log.set_stage(Stage::Abandoned(reason.clone()));
        inner.log.unlock()?;
        self.active.store(false, SeqCst);
        inner.clear_index();
        Ok(())
    }
}

/// Deletes the files of view `id`, which must have ended.
pub fn delete_view(meta_dir: impl AsFd, id: Uuid) -> Sys<()> {
    delete_by_name(&open_directory(meta_dir, VIEWS_DIR)?, &format_name(id))
}

fn delete_by_name(views_dir: &OwnedFd, name: &CStr) -> Sys<()> {
    // Unlinking the log frees nothing while the reader has it open.
    if let Ok(view_dir) = open_directory(views_dir, name) {
        let _ = log::truncate_in_steps(&view_dir, VIEW_TRUNCATE_STEP);
    }
    remove_tree(views_dir, name, &AtomicBool::new(false))
}

/// Deletes the views that an earlier engine has left. Call this before the first view is created.
pub fn delete_leftovers_in_background(meta_dir: impl AsFd) {
    let warn = |err: &dyn std::fmt::Display| {
        tracing::warn!(
            %err,
            "failed to delete the data of an earlier backup; the next start retries"
        );
    };
    let listed = open_directory(meta_dir, VIEWS_DIR).and_then(|dir| Ok((list_names(&dir)?, dir)));
    let (names, views_dir) = match listed {
        Ok((names, views_dir)) if !names.is_empty() => (names, views_dir),
        Ok(_) | Err(Errno::NOENT) => return,
        Err(err) => return warn(&err),
    };
    let delete = move || {
        if let Err(err) = names
            .iter()
            .try_for_each(|name| delete_by_name(&views_dir, name))
        {
            warn(&err);
        }
    };
    if let Err(err) = std::thread::Builder::new()
        .name("view".into())
        .spawn(delete)
    {
        warn(&err);
    }
}
