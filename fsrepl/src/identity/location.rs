//! One directory of a replica, with the copy of the identity that was read from it.

use super::file::{self, Placement, Record};
use fsrepl_types::identity::Member;
use fsrepl_types::report::Failure;
use rustix::fs::Dir;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

/// A directory in which the identity is stored.
#[derive(Debug)]
pub struct Location {
    /// The name in the module's configuration.
    pub name: String,
    /// The path, for messages.
    pub path: PathBuf,
    /// The directory, open for reading (not `O_PATH`), or `None` if it is unavailable.
    pub root: Option<OwnedFd>,
    /// The directory's copy of the identity, if it has one.
    pub record: Option<Record>,
    /// For a new volume, the copy of the identity in the directory whose files it receives.
    pub source: Option<Record>,
}

impl Location {
    /// Reads the copy of the identity in `root`.
    ///
    /// # Errors
    /// The copy exists, but is unreadable or damaged.
    pub fn read(name: &str, path: PathBuf, root: OwnedFd) -> Result<Location, Failure> {
        Ok(Location {
            name: name.to_owned(),
            record: file::read_record(root.as_fd())
                .map_err(|err| add_directory_to_error(&path, err))?,
            root: Some(root),
            source: None,
            path,
        })
    }

    /// Describes a directory that cannot be read, for example because its disk is not mounted.
    pub fn unavailable(name: &str, path: PathBuf) -> Location {
        Location {
            name: name.to_owned(),
            path,
            root: None,
            record: None,
            source: None,
        }
    }

    /// Returns true if the directory's own copy states that it has held data of a replica.
    pub fn was_replicated(&self) -> bool {
        self.own_member().is_some_and(Member::has_data)
    }

    /// Returns the directory's entry in its own copy.
    pub(super) fn own_member(&self) -> Option<&Member> {
        let record = self.record.as_ref()?;
        let mut members = record.identity.directories.iter();
        members.find(|member| member.id == record.placement.directory)
    }

    /// Returns true if the directory is readable and contains application data.
    pub(super) fn has_files(&self) -> bool {
        let Some(Ok(entries)) = self.root.as_ref().map(Dir::read_from) else {
            return false;
        };
        entries.map_while(Result::ok).any(|entry| {
            let name = entry.file_name().to_bytes();
            !matches!(name, b"." | b".." | b"lost+found") && name != super::META_DIR.as_bytes()
        })
    }

    pub(super) fn placement(&self) -> Option<&Placement> {
        Some(&self.record.as_ref()?.placement)
    }
}

fn add_directory_to_error(path: &Path, failure: Failure) -> Failure {
    Failure {
        operation: format!("{} in {}", failure.operation, path.display()),
        ..failure
    }
}
