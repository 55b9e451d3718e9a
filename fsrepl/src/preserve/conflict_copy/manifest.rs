//! The manifests, which describe and list the conflict copies.

use super::{COPIES_DIR, NewestFile};
use crate::image_copy;
use crate::limits::MAX_MANIFEST_BYTES;
use crate::objects::META_DIR;
use crate::os::durable;
use crate::preserve::copy;
use fsrepl_types::format::Version;
use rustix::fd::{AsFd, OwnedFd};
use rustix::fs::{Mode, OFlags, openat};
use rustix::io::Errno;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::ffi::{CStr, CString};
use std::fs::File;
use std::io::{self, ErrorKind, Read};
use uuid::Uuid;

pub(super) const MANIFEST: &CStr = c"manifest.json";
/// The version of a conflict copy, including the saved blocks of a volume.
pub(super) const SCHEMA: u64 = 1;

/// The description of a conflict copy, stored beside it as `manifest.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// The version of this format.
    pub schema: u64,
    /// The name of the conflict copy.
    pub id: String,
    /// The creation time (RFC 3339).
    pub time: String,

    /// The reason for the copy, as text for the operator.
    pub reason: String,
    /// The generation whose data was replaced.
    pub generation: Uuid,
    /// The replication session whose resync was about to overwrite the copied data, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session: Option<u64>,

    /// The number of files, links and device nodes in the copy.
    pub files: u64,
    /// The number of directories in the copy.
    pub directories: u64,
    /// The size of the copy in bytes.
    pub bytes: u64,
    /// The paths of directories in which entries were added, renamed or removed. They are listed
    /// because a copy cannot represent a removal.
    pub renamed_in: Vec<String>,
    /// The most recently modified files, recorded once so that listing does not have to walk the
    /// tree.
    #[serde(default)]
    pub newest_files: Vec<NewestFile>,
    /// True if the copy holds the whole directory, not only the changed objects.
    #[serde(default)]
    pub whole: bool,

    /// The progress of an unfinished move of the directory's content into this conflict copy. The
    /// next replication session completes it, unless [`super::cancel_pending_moves`] cancels it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moving: Option<MoveStage>,
    /// The size in bytes of a volume's image, if the copy holds saved blocks instead of the file.
    /// `bytes` does not include them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image_size: Option<u64>,
    /// The number of large files, if any, of which the copy holds saved blocks. `files` includes
    /// their names, but `bytes` does not include the blocks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub large_files: Option<usize>,

    /// True if the only known cause of the copy is that both nodes lost unflushed writes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub after_power_cut: bool,
    /// True if the node had acknowledged writes alone, in a history that was then given up.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub after_split_brain: bool,
}

/// The stages of moving a directory's content into a conflict copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum MoveStage {
    /// The top-level entries are being moved.
    Names,
    /// The entries have been moved, and excluded files are being returned to the directory.
    Excluded,
    /// The move is complete, and the files and bytes in the conflict copy are being counted.
    Counted,
}

impl MoveStage {
    /// Returns true if files are still being moved into or out of the conflict copy.
    pub fn is_moving_files(self) -> bool {
        matches!(self, MoveStage::Names | MoveStage::Excluded)
    }
}

impl Manifest {
    /// Replaces the manifest atomically. It is durable when this returns.
    pub(super) fn store(&self, copies_dir: &OwnedFd) -> io::Result<()> {
        let id = CString::new(self.id.as_str())?;
        let copy_dir = copy::open_directory(copies_dir.as_fd(), &id)?;
        durable::replace_file_at(
            &copy_dir,
            MANIFEST,
            &serde_json::to_vec_pretty(self)?,
            0o600,
        )?;
        Ok(rustix::fs::fsync(copies_dir)?)
    }
}

/// Returns the conflict copies of a replica, oldest first. A copy without a manifest is unfinished
/// and is not listed.
pub fn list_copies(meta_dir: impl AsFd) -> io::Result<Vec<Manifest>> {
    list_copies_with(meta_dir, |_, err| Err(err))
}

/// Like [`list_copies`], but includes those whose manifest is unreadable. Such an entry does not
/// say which blocks a resync must still save.
pub fn list_copies_for_display(meta_dir: impl AsFd) -> io::Result<Vec<Manifest>> {
    list_copies_with(&meta_dir, |id, err| {
        Ok(Some(describe_damaged_copy(id, err.to_string())))
    })
    .or_else(|err| {
        // A disk that has failed as a whole is reported elsewhere, and may have no copies.
        copy::list_names(copy::open_directory(meta_dir.as_fd(), c".")?.as_fd())?;
        let reason = format!("cannot list {META_DIR}/conflicts: {err}; check the disk");
        Ok(vec![describe_damaged_copy(c"unknown", reason)])
    })
}

fn list_copies_with(
    meta_dir: impl AsFd,
    on_error: fn(&CStr, io::Error) -> io::Result<Option<Manifest>>,
) -> io::Result<Vec<Manifest>> {
    let copies_dir = match copy::open_directory(meta_dir.as_fd(), COPIES_DIR) {
        Err(Errno::NOENT) => return Ok(Vec::new()),
        other => other?,
    };

    let mut manifests = Vec::new();
    for id in copy::list_names(copies_dir.as_fd())? {
        manifests.extend(read_manifest(&copies_dir, &id).or_else(|err| on_error(&id, err))?);
    }
    manifests.sort_by(|manifest_a: &Manifest, other| {
        (&manifest_a.time, &manifest_a.id).cmp(&(&other.time, &other.id))
    });
    Ok(manifests)
}

pub(super) fn read_manifest(copies_dir: &OwnedFd, id: &CStr) -> io::Result<Option<Manifest>> {
    let copy_dir = copy::open_directory(copies_dir.as_fd(), id)?;
    let file = match openat(
        &copy_dir,
        MANIFEST,
        OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC,
        Mode::empty(),
    ) {
        Err(Errno::NOENT) => return Ok(None),
        other => File::from(other?),
    };

    let path = format!("{META_DIR}/conflicts/{}", id.to_string_lossy());
    let mut bytes = Vec::new();
    if let Err(err) = file.take(MAX_MANIFEST_BYTES).read_to_end(&mut bytes) {
        let text = format!("cannot read the manifest in {path}: {err}; check the disk");
        return Err(io::Error::other(text));
    }

    if let Ok(Version { schema }) = serde_json::from_slice(&bytes)
        && schema != SCHEMA
    {
        let text = format!("{path} has the unknown version {schema}; upgrade understudy");
        return Err(io::Error::new(ErrorKind::Unsupported, text));
    }

    match serde_json::from_slice(&bytes) {
        Ok(manifest) => Ok(Some(manifest)),
        // Without the manifest, a resync would not save the blocks, and an export would omit them.
        Err(err) if has_saved_blocks(&copy_dir)? => {
            let text = format!("the manifest in {path} is invalid: {err}; correct that file");
            Err(io::Error::new(ErrorKind::InvalidData, text))
        }
        // The tree may be the only copy of its data, and can be exported as it is.
        Err(err) => {
            let reason = format!("the manifest of the conflict copy is invalid: {err}");
            Ok(Some(describe_damaged_copy(id, reason)))
        }
    }
}

/// Returns the name of the directory for the saved blocks of one of [`Manifest::large_files`].
pub(super) fn format_blocks_dir_name(index: usize) -> CString {
    CString::new(format!("blocks-{index}")).expect("a generated name should contain no NUL byte")
}

fn has_saved_blocks(copy_dir: &OwnedFd) -> io::Result<bool> {
    let names = copy::list_names(copy_dir.as_fd())?;
    let stores = [format_blocks_dir_name(0), image_copy::format_marker_name()];
    Ok(names.iter().any(|name| stores.contains(name)))
}

fn describe_damaged_copy(id: &CStr, reason: String) -> Manifest {
    Manifest {
        schema: SCHEMA,
        id: id.to_string_lossy().into_owned(),
        time: String::new(),
        reason,
        generation: Uuid::nil(),
        session: None,
        files: 0,
        directories: 0,
        bytes: 0,
        newest_files: Vec::new(),
        renamed_in: Vec::new(),
        whole: false,
        moving: None,
        image_size: None,
        large_files: None,
        after_power_cut: false,
        after_split_brain: false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::preserve::conflict_copy::remove_copy;
    use std::fs;

    const ID: &str = "20270101T000000Z-00000000";

    fn create_copy(manifest: &str, entry: &str) -> (tempfile::TempDir, File) {
        let meta = tempfile::tempdir().unwrap();
        let copy = meta.path().join("conflicts").join(ID);
        fs::create_dir_all(copy.join(entry)).unwrap();
        fs::write(copy.join("manifest.json"), manifest).unwrap();
        let meta_dir = File::open(meta.path()).unwrap();
        (meta, meta_dir)
    }

    #[test]
    fn copy_of_a_later_version_is_shown_but_neither_used_nor_removed() {
        let (_meta, meta_dir) = create_copy(r#"{"schema":2}"#, "tree");
        let shown = list_copies_for_display(&meta_dir).unwrap();
        assert!(shown[0].reason.contains("version 2"), "{shown:?}");
        assert!(list_copies(&meta_dir).is_err());
        assert!(remove_copy(&meta_dir, ID).is_err());
    }

    /// Regression test: a resync overwrote the blocks, and an export omitted their files.
    #[test]
    fn invalid_manifest_does_not_hide_saved_blocks() {
        for entry in ["blocks-0", "changed.map"] {
            let (_meta, meta_dir) = create_copy(r#"{"schema":1,"#, entry);
            assert_eq!(list_copies_for_display(&meta_dir).unwrap().len(), 1);
            assert!(list_copies(&meta_dir).is_err(), "{entry}");
            assert!(remove_copy(&meta_dir, ID).unwrap());
        }

        let (_meta, meta_dir) = create_copy(r#"{"schema":1,"#, "tree");
        assert_eq!(list_copies(&meta_dir).unwrap().len(), 1);
    }
}
