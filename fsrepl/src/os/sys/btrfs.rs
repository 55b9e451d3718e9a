//! Lists the subvolumes below a directory of Btrfs. The kernel keeps an index of them, so the cost
//! does not depend on the number of files.

use super::{Sys, int_result_or_errno};
use rustix::fd::{AsRawFd, BorrowedFd};
use rustix::io::Errno;
use std::ffi::{CStr, OsStr};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

const BTRFS_IOC_GET_SUBVOL_ROOTREF: u32 = 0xd000_943d;
const BTRFS_IOC_INO_LOOKUP_USER: u32 = 0xd000_943e;
/// The size of the arguments of both requests.
const ARGUMENT_BYTES: usize = 4096;

/// A subvolume, and the inode of the directory that contains it.
#[derive(Clone, Copy, Default)]
#[repr(C)]
struct RootRef {
    tree_id: u64,
    dir_id: u64,
}

/// `struct btrfs_ioctl_get_subvol_rootref_args`.
#[repr(C)]
struct RootRefs {
    min_tree_id: u64,
    items: [RootRef; 255],
    count: u8,
    padding: [u8; 7],
}

/// `struct btrfs_ioctl_ino_lookup_user_args`.
#[repr(C)]
struct PathLookup {
    dir_id: u64,
    tree_id: u64,
    name: [u8; 256],
    path: [u8; 3824],
}

const _: () = assert!(size_of::<RootRefs>() == ARGUMENT_BYTES);
const _: () = assert!(size_of::<PathLookup>() == ARGUMENT_BYTES);

/// Returns the relative path of a subvolume below `dir`, or `None` if there is none or `dir` is not
/// on Btrfs. `dir` must be open for reading.
pub fn find_subvolume_below(dir: BorrowedFd<'_>) -> Sys<Option<PathBuf>> {
    if rustix::fs::fstatfs(dir)?.f_type != libc::BTRFS_SUPER_MAGIC {
        return Ok(None);
    }

    let mut refs = RootRefs {
        min_tree_id: 0,
        items: [RootRef::default(); 255],
        count: 0,
        padding: [0; 7],
    };
    loop {
        let request = libc::Ioctl::from(BTRFS_IOC_GET_SUBVOL_ROOTREF);
        // SAFETY: `refs` has the layout and the size that the request encodes.
        let listed = unsafe { libc::ioctl(dir.as_raw_fd(), request, &raw mut refs) };
        let has_more = match int_result_or_errno(listed) {
            Ok(_) => false,
            // The kernel has filled the list, and advanced `min_tree_id`.
            Err(Errno::OVERFLOW) => true,
            Err(err) => return Err(err),
        };

        for child in &refs.items[..usize::from(refs.count)] {
            match look_up_path(dir, *child) {
                Ok(path) => return Ok(Some(path)),
                // It is elsewhere in the subvolume of `dir`, or has just been deleted.
                Err(Errno::ACCESS | Errno::NOENT) => {}
                Err(err) => return Err(err),
            }
        }
        if !has_more {
            return Ok(None);
        }
    }
}

/// Returns the path of `child` relative to `dir`, or `EACCES` if it is not below `dir`.
fn look_up_path(dir: BorrowedFd<'_>, child: RootRef) -> Sys<PathBuf> {
    let mut lookup = PathLookup {
        dir_id: child.dir_id,
        tree_id: child.tree_id,
        name: [0; 256],
        path: [0; 3824],
    };
    let request = libc::Ioctl::from(BTRFS_IOC_INO_LOOKUP_USER);
    // SAFETY: `lookup` has the layout and the size that the request encodes.
    int_result_or_errno(unsafe { libc::ioctl(dir.as_raw_fd(), request, &raw mut lookup) })?;

    Ok(parse_path(&lookup.path)?.join(parse_path(&lookup.name)?))
}

fn parse_path(buffer: &[u8]) -> Sys<&Path> {
    let text = CStr::from_bytes_until_nul(buffer).map_err(|_| Errno::NAMETOOLONG)?;
    Ok(Path::new(OsStr::from_bytes(text.to_bytes())))
}
