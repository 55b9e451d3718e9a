//! The modes and owners of configuration files, as they are copied between nodes and from other
//! products.
//!
//! Invariant: whatever cannot be reproduced on a copy, such as an ACL or an unknown group, reduces
//! the access to it.

use crate::lookup::none_if_missing;
use crate::{Module, system};
use fsrepl::os::sys::is_media_error;
use rustix::fs::{Mode, OFlags, XattrFlags, fsetxattr};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::Path;

/// The extended attribute that holds a file's ACL.
const ACCESS_ACL: &str = "system.posix_acl_access";
/// The extended attribute that holds the ACL that new files in a directory inherit.
const DEFAULT_ACL: &str = "system.posix_acl_default";
/// The mode bit that keeps users from replacing each other's files in a directory.
pub(crate) const STICKY: u32 = 0o1000;
/// The mode of a new `module.toml`. Its commands, URLs and variables may contain passwords, also
/// after a later edit by hand, and only understudy reads it.
pub(crate) const MODULE_FILE_MODE: u32 = 0o600;
/// The variable that names the user as whom a template runs the operator's commands.
const APPLICATION_USER_VARIABLE: &str = "APP_USER";

/// The tags of the entries of an ACL, in the order that the kernel requires.
const OWNER: u8 = 0x01;
const NAMED_USER: u8 = 0x02;
const OWNING_GROUP: u8 = 0x04;
const NAMED_GROUP: u8 = 0x08;
const MASK: u8 = 0x10;
const OTHERS: u8 = 0x20;

/// Returns the mode that a `cluster.toml`, `module.toml` or `.env` may have instead of `mode`. A
/// file that all users can read has the default of some tool, so only its owner keeps access.
/// Access for a group alone is a choice, and stays.
pub(crate) fn restrict_settings_mode(mode: u32) -> u32 {
    const GROUP_AND_OTHERS: u32 = 0o077;
    const READABLE_BY_OTHERS: u32 = 0o004;

    if mode & READABLE_BY_OTHERS == 0 {
        return mode;
    }
    mode & !GROUP_AND_OTHERS
}

/// Applies [`restrict_settings_mode`] to the file at `path`. Returns true if its mode has changed.
pub fn restrict_settings_file(path: &Path) -> io::Result<bool> {
    let Some(metadata) = none_if_missing(fs::metadata(path))? else {
        return Ok(false);
    };

    let mode = restrict_settings_mode(metadata.mode());
    if !metadata.is_file() || mode == metadata.mode() {
        return Ok(false);
    }
    fs::set_permissions(path, Permissions::from_mode(mode))?;
    Ok(true)
}

/// Like [`restrict_settings_file`], for the `.env` of `module`. The application's user can still
/// read it, because its commands may do that. A symbolic link is left alone, because its target
/// may belong to the application.
pub fn restrict_environment_file(path: &Path, module: Option<&Module>) -> io::Result<bool> {
    let Some(metadata) = none_if_missing(fs::symlink_metadata(path))? else {
        return Ok(false);
    };
    let mode = restrict_settings_mode(metadata.mode());
    if !metadata.is_file() || mode == metadata.mode() {
        return Ok(false);
    }

    let reader = module
        .and_then(|module| module.variables.get(APPLICATION_USER_VARIABLE))
        .and_then(|user| system::lookup_account_id("passwd", user))
        .filter(|&uid| uid != 0 && uid != metadata.uid());

    let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::open(path, flags, Mode::empty())?);
    file.set_permissions(Permissions::from_mode(mode))?;
    if let Some(uid) = reader {
        let acl = encode_acl_with_reader(mode, uid);
        fsetxattr(&file, ACCESS_ACL, &acl, XattrFlags::empty())?;
    }
    Ok(true)
}

/// Returns the ACL that grants `mode`, and lets the user `uid` read. A change of the file's group
/// would admit the other members too, and its owner could change what root's scripts execute.
fn encode_acl_with_reader(mode: u32, uid: u32) -> Vec<u8> {
    const VERSION: u32 = 2;
    const READ: u32 = 0o4;
    const NO_ID: u32 = u32::MAX;

    let mut acl = VERSION.to_le_bytes().to_vec();
    for (tag, granted, id) in [
        (OWNER, mode >> 6, NO_ID),
        (NAMED_USER, READ, uid),
        (OWNING_GROUP, mode >> 3, NO_ID),
        (MASK, mode >> 3 | READ, NO_ID),
        (OTHERS, mode, NO_ID),
    ] {
        acl.extend([tag, 0, (granted & 0o7) as u8, 0]);
        acl.extend(id.to_le_bytes());
    }
    acl
}

/// The user and group of a file, by name, because IDs may differ between nodes. An ID that has no
/// name is written as a number.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    pub user: String,
    pub group: String,
}

/// The mode and owner of a file or directory, in the form that is sent to other nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Access {
    /// The permission bits.
    pub mode: u32,
    /// `None` if the sender did not state an owner.
    pub owner: Option<Owner>,
}

impl fmt::Display for Access {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "mode {:04o}", self.mode)?;
        match &self.owner {
            Some(Owner { user, group }) => write!(f, " {user}:{group}"),
            None => Ok(()),
        }
    }
}

/// The mode and owner of a file or directory on this machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LocalAccess {
    /// The permission bits and the sticky bit of a directory, without the setuid and setgid bits.
    pub mode: u32,
    /// `None` leaves a copy to the user who creates it.
    pub uid: Option<u32>,
    /// `None` if the group is unknown. A copy then gives its group no more access than other users.
    pub gid: Option<u32>,
}

impl LocalAccess {
    /// Returns `mode` without an owner or group.
    pub const fn from_mode(mode: u32) -> LocalAccess {
        LocalAccess {
            mode,
            uid: None,
            gid: None,
        }
    }

    /// Reads the access to `path`, following symbolic links.
    pub fn read(path: &Path) -> io::Result<LocalAccess> {
        let metadata = fs::metadata(path)?;
        // The kernel limits an extended attribute to 64 KiB.
        let mut acl = vec![0; 1 << 16];
        let len = match rustix::fs::getxattr(path, ACCESS_ACL, &mut acl[..]) {
            Err(err) if is_media_error(&err.into()) => return Err(err.into()),
            len => len.unwrap_or(0),
        };
        let sticky = metadata.mode() & if metadata.is_dir() { STICKY } else { 0 };
        Ok(LocalAccess {
            mode: restrict_mode_by_acl(metadata.mode() & 0o777, &acl[..len]) | sticky,
            uid: Some(metadata.uid()),
            gid: Some(metadata.gid()),
        })
    }

    /// Reads the access that a copy of `path` in another directory may have. It allows for the
    /// directories above `path`, and is writable only by the user who creates the copy.
    pub fn read_for_copy(path: &Path) -> io::Result<LocalAccess> {
        let path = path.canonicalize()?;
        let mut access = LocalAccess::read(&path)?;
        (access.mode, access.uid) = (access.mode & 0o755, None);
        for directory in path.ancestors().skip(1) {
            let directory = LocalAccess::read(directory)?;
            if directory.mode & 0o011 != 0o011 {
                let admits_group = directory.mode & 0o010 != 0 && directory.gid == access.gid;
                access.mode &= if admits_group { 0o770 } else { 0o700 };
            }
        }
        Ok(access)
    }

    /// Returns the access that both `self` and `other` grant.
    #[must_use]
    pub fn intersect(self, other: LocalAccess) -> LocalAccess {
        if self.gid == other.gid {
            let mode = self.mode & other.mode;
            return LocalAccess { mode, ..self };
        }
        LocalAccess::from_mode(ignore_group(self.mode) & ignore_group(other.mode))
    }

    /// Returns the access for a directory that replaces `previous` and takes over files from it. No
    /// user gains the right to read those files.
    #[must_use]
    pub(crate) fn restrict_to_readers_of(self, previous: LocalAccess) -> LocalAccess {
        let for_everyone = ignore_group(previous.mode);
        let allowed = match self.gid == previous.gid {
            true => previous.mode,
            false => for_everyone,
        };
        // An owner can change the mode.
        let is_public = for_everyone & 0o005 == 0o005;
        LocalAccess {
            mode: self.mode & (STICKY | 0o700 | allowed) | previous.mode & STICKY,
            uid: self.uid.filter(|_| is_public || self.uid == previous.uid),
            gid: self.gid,
        }
    }

    /// Sets the owner and mode of `file`. An owner that this process may not set is skipped.
    pub(crate) fn apply(self, file: &File) -> io::Result<()> {
        let has_group = self.gid.is_some() && fchown(file, None, self.gid).is_ok();
        if self.uid.is_some() {
            let _ = fchown(file, self.uid, None);
        }
        let mode = if has_group {
            self.mode
        } else {
            ignore_group(self.mode)
        };
        file.set_permissions(Permissions::from_mode(mode))
    }
}

/// Returns a mode that is no wider than `mode`, whichever group the file has.
fn ignore_group(mode: u32) -> u32 {
    let common = mode & (mode >> 3) & 0o7;
    mode & (STICKY | 0o700) | common << 3 | common
}

/// Returns a mode that grants no user more than `mode` with `acl` does. With an ACL, the group bits
/// are only a mask, and an entry may deny what the mode grants to other users.
fn restrict_mode_by_acl(mode: u32, acl: &[u8]) -> u32 {
    let mask = (mode >> 3) & 0o7;
    // A 4-byte version is followed by entries with a 16-bit tag, 16-bit permissions and an ID.
    let (entries, _) = acl.get(4..).unwrap_or_default().as_chunks::<8>();
    entries.iter().fold(mode, |mode, entry| {
        let granted = u32::from(entry[2]) & mask;
        match entry[0] {
            OWNING_GROUP => mode & (0o707 | granted << 3),
            NAMED_USER => mode & (0o700 | granted << 3 | granted),
            NAMED_GROUP => mode & (0o770 | granted),
            _ => mode,
        }
    })
}

/// Creates a directory that only its owner can enter, and whose files inherit no ACL.
pub(crate) fn create_private_dir(path: &Path) -> io::Result<()> {
    std::os::unix::fs::DirBuilderExt::mode(&mut fs::DirBuilder::new(), 0o700).create(path)?;
    for name in [DEFAULT_ACL, ACCESS_ACL] {
        // This fails if there is no ACL, or if the file system supports none.
        let _ = rustix::fs::removexattr(path, name);
    }
    Ok(())
}

/// Converts between the names and IDs of accounts. Results are cached, because a lookup may start a
/// process.
#[derive(Default)]
pub(crate) struct Accounts {
    names: BTreeMap<(&'static str, u32), String>,
    ids: BTreeMap<(&'static str, String), Option<u32>>,
}

impl Accounts {
    /// Converts `local` for sending.
    pub(crate) fn describe(&mut self, local: LocalAccess) -> Access {
        Access {
            mode: local.mode,
            owner: local.uid.zip(local.gid).map(|(uid, gid)| Owner {
                user: self.find_name("passwd", uid),
                group: self.find_name("group", gid),
            }),
        }
    }

    /// Converts a received `access`. The result is never writable by all users.
    pub(crate) fn resolve(&mut self, access: &Access) -> LocalAccess {
        let owner = access.owner.as_ref();
        LocalAccess {
            mode: access.mode & (STICKY | 0o775),
            uid: owner.and_then(|owner| self.find_id("passwd", &owner.user)),
            gid: owner.and_then(|owner| self.find_id("group", &owner.group)),
        }
    }

    fn find_name(&mut self, table: &'static str, id: u32) -> String {
        let look_up = || system::lookup_account_name(table, id).unwrap_or_else(|| id.to_string());
        let name = self.names.entry((table, id)).or_insert_with(look_up);
        name.clone()
    }

    fn find_id(&mut self, table: &'static str, name: &str) -> Option<u32> {
        // An ID without a name on the sender must not be given to an account that has it here.
        let is_unnamed = |id: &u32| system::lookup_account_name(table, *id).is_none();
        let look_up = || {
            system::lookup_account_id(table, name).or_else(|| name.parse().ok().filter(is_unnamed))
        };
        let key = (table, name.to_owned());
        *self.ids.entry(key).or_insert_with(look_up)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encode_acl(entries: &[(u8, u8)]) -> Vec<u8> {
        let encode = |&(tag, granted): &(u8, u8)| [tag, 0, granted, 0, 0, 0, 0, 0];
        let entries = entries.iter().flat_map(encode);
        [2, 0, 0, 0].into_iter().chain(entries).collect()
    }

    #[test]
    fn acl_mask_is_not_mistaken_for_group_access() {
        let one_reader = encode_acl(&[(1, 6), (2, 4), (4, 0), (0x10, 4), (0x20, 0)]);
        assert_eq!(restrict_mode_by_acl(0o640, &one_reader), 0o600);
        let one_denied = encode_acl(&[(1, 6), (2, 0), (4, 4), (0x10, 4), (0x20, 4)]);
        assert_eq!(restrict_mode_by_acl(0o644, &one_denied), 0o600);
        assert_eq!(restrict_mode_by_acl(0o640, &[]), 0o640);
    }

    #[test]
    fn unnamed_id_is_not_given_to_a_local_account() {
        let resolve = |id: &str| {
            let (user, group) = (id.to_owned(), id.to_owned());
            let owner = Some(Owner { user, group });
            Accounts::default().resolve(&Access { mode: 0o640, owner })
        };
        assert_eq!(resolve("0").gid, None);
        assert_eq!(resolve("root").gid, Some(0));
        assert_eq!(resolve("3999999999").uid, Some(3_999_999_999));
    }
}
