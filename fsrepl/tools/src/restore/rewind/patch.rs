//! The stored form of a rewind, and its application to a directory.
//! `docs/internals/formats.md` describes the file.

use super::Version;
use crate::restore::files::{add_path_to_error, open_parent, open_subdirectory};
use fsrepl::faults::block_while_held;
use fsrepl::op::Bytes;
use fsrepl::os::sys::{self, fd_path, open_entry, stat_if_present};
use fsrepl::parallel::map_overlapped;
use fsrepl::preserve::copy::Attributes;
use fsrepl::ranges::Range;
use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use rustix::fs::{AtFlags, FileType, Mode, Stat, fstat, linkat, mkdirat, statat, unlinkat};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::Path;

const PATCH_FILE: &str = "patch";
pub(super) const DATA_FILE: &str = "data";
pub(super) const FILES_DIR: &str = "files";
const SCHEMA: u32 = 1;
/// The maximum length of an extent with data.
pub(super) const CHUNK_BYTES: usize = 1 << 20;

#[derive(Serialize, Deserialize)]
pub(super) struct Patch {
    schema: u32,
    /// `None` if the operator has waived it.
    original: Option<State>,
    rewound: State,
}

/// One version of everything that differs. Paths are relative, and parents precede their entries.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct State {
    /// Both versions have the same paths here.
    pub names: Vec<(OsString, Entry)>,
    pub files: Vec<FileState>,
    pub directories: Vec<(OsString, Metadata)>,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Entry {
    Absent,
    Directory,
    /// A hard link to the object with this name in [`FILES_DIR`].
    Held(u64),
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) enum Place {
    Held(u64),
    Path(OsString),
}

/// One version of an object that both versions have, and that is not a directory.
#[derive(Serialize, Deserialize)]
pub(super) struct FileState {
    pub place: Place,
    /// `None` if the size stays as it is.
    pub size: Option<u64>,
    pub extents: Vec<Extent>,
    pub metadata: Metadata,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Extent {
    pub range: Range,
    /// The offset of its content in [`DATA_FILE`], or `None` for a hole.
    pub position: Option<u64>,
}

#[derive(PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Metadata {
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    pub mtime: (i64, u32),
    pub xattrs: Vec<(Bytes, Bytes)>,
}

impl Metadata {
    pub fn apply_to(&self, object: BorrowedFd<'_>) -> io::Result<()> {
        let mut stat = fstat(object)?;
        stat.st_mode = self.mode;
        stat.st_uid = self.uid;
        stat.st_gid = self.gid;
        stat.st_mtime = self.mtime.0;
        stat.st_mtime_nsec = self.mtime.1.into();

        let xattrs = self.xattrs.clone();
        Ok(Attributes { stat, xattrs }.apply_to(object)?)
    }
}

impl Patch {
    pub fn new([original, rewound]: [State; 2], is_reversible: bool) -> Patch {
        Patch {
            schema: SCHEMA,
            original: is_reversible.then_some(original),
            rewound,
        }
    }

    pub fn is_reversible(&self) -> bool {
        self.original.is_some()
    }

    pub fn store(&self, area: &File) -> io::Result<()> {
        let content = rmp_serde::to_vec_named(self).map_err(io::Error::other)?;
        fs::write(fd_path(area).join(PATCH_FILE), content)
    }

    pub fn load(area: &File) -> io::Result<Patch> {
        let content = fs::read(fd_path(area).join(PATCH_FILE))?;
        let patch = rmp_serde::from_slice::<Patch>(&content).ok();
        patch
            .filter(|patch| patch.schema == SCHEMA)
            .ok_or_else(|| io::Error::other("its copy is damaged, or has an unknown version"))
    }

    /// Makes the tree at `root` equal to `version`. It may be any mixture of both versions.
    pub fn apply(&self, version: Version, root: &File, area: &File) -> io::Result<()> {
        let state = match version {
            Version::Original => self.original.as_ref().ok_or(ErrorKind::NotFound)?,
            Version::Rewound => &self.rewound,
        };
        let tree = Tree {
            root,
            files_dir: open_subdirectory(area, FILES_DIR.as_ref())?,
            data: File::open(fd_path(area).join(DATA_FILE))?,
        };
        let failed = |verb: &'static str, path: &OsStr| add_path_to_error(verb, Path::new(path));

        for (path, entry) in state.names.iter().rev() {
            tree.remove_unless(path.as_ref(), *entry)
                .map_err(failed("remove", path))?;
        }
        for (path, entry) in &state.names {
            tree.create(path.as_ref(), *entry)
                .map_err(failed("create", path))?;
        }
        block_while_held("rewind-names");
        // Each write waits for the other node, and the first one to a file also for both disks.
        let results = map_overlapped(&state.files, |file| {
            let path = match &file.place {
                Place::Path(path) => path.as_os_str(),
                Place::Held(_) => "a renamed file".as_ref(),
            };
            tree.write(file).map_err(failed("write", path))
        });
        results.into_iter().collect::<io::Result<()>>()?;
        block_while_held("rewind-content");
        for (path, metadata) in state.directories.iter().rev() {
            tree.open(path.as_ref())
                .and_then(|dir| metadata.apply_to(dir.as_fd()))
                .map_err(failed("change", path))?;
        }
        Ok(())
    }
}

/// The application's tree, and the copy. No symbolic link is followed in either.
struct Tree<'a> {
    root: &'a File,
    files_dir: File,
    data: File,
}

impl Tree<'_> {
    fn open(&self, path: &Path) -> io::Result<OwnedFd> {
        if path.as_os_str().is_empty() {
            return Ok(self.root.try_clone()?.into());
        }
        let (dir, name) = open_parent(self.root, path)?;
        Ok(open_entry(dir, name)?)
    }

    fn is_entry(&self, stat: &Stat, entry: Entry) -> io::Result<bool> {
        Ok(match entry {
            Entry::Absent => false,
            Entry::Directory => FileType::from_raw_mode(stat.st_mode).is_dir(),
            Entry::Held(number) => {
                let flags = AtFlags::SYMLINK_NOFOLLOW;
                statat(&self.files_dir, number.to_string(), flags)?.st_ino == stat.st_ino
            }
        })
    }

    /// Removes whatever is at `path`, unless it is `wanted`.
    fn remove_unless(&self, path: &Path, wanted: Entry) -> io::Result<()> {
        let (dir, name) = match open_parent(self.root, path) {
            Err(err) if matches!(err.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
                return Ok(());
            }
            other => other?,
        };
        let Some(stat) = stat_if_present(&dir, name)? else {
            return Ok(());
        };
        if self.is_entry(&stat, wanted)? {
            return Ok(());
        }

        if !FileType::from_raw_mode(stat.st_mode).is_dir() {
            return Ok(unlinkat(&dir, name, AtFlags::empty())?);
        }
        match unlinkat(&dir, name, AtFlags::REMOVEDIR) {
            // It has excluded files, which belong to this node.
            Err(Errno::NOTEMPTY) if wanted == Entry::Absent => Ok(()),
            other => Ok(other?),
        }
    }

    fn create(&self, path: &Path, entry: Entry) -> io::Result<()> {
        if entry == Entry::Absent {
            return Ok(());
        }
        let (dir, name) = open_parent(self.root, path)?;
        if let Some(stat) = stat_if_present(&dir, name)?
            && self.is_entry(&stat, entry)?
        {
            return Ok(());
        }

        Ok(match entry {
            Entry::Held(number) => {
                let held = number.to_string();
                linkat(&self.files_dir, held, &dir, name, AtFlags::empty())
            }
            _ => mkdirat(&dir, name, Mode::RWXU),
        }?)
    }

    fn write(&self, state: &FileState) -> io::Result<()> {
        let object = match &state.place {
            Place::Held(number) => open_entry(&self.files_dir, number.to_string())?,
            Place::Path(path) => self.open(path.as_ref())?,
        };
        // A user may have replaced the object, and must not get it opened or given away.
        let kinds = [fstat(&object)?.st_mode, state.metadata.mode].map(FileType::from_raw_mode);
        if kinds[0] != kinds[1] {
            return Err(io::Error::other("it was replaced during the rewind"));
        }

        if state.size.is_some() || !state.extents.is_empty() {
            let file = File::from(sys::reopen(object.as_fd(), libc::O_WRONLY)?);
            if let Some(size) = state.size {
                file.set_len(size)?;
            }
            for extent in &state.extents {
                self.write_extent(&file, extent)?;
            }
        }
        state.metadata.apply_to(object.as_fd())
    }

    fn write_extent(&self, file: &File, extent: &Extent) -> io::Result<()> {
        let (from, to) = extent.range;
        let length = to.saturating_sub(from);
        let Some(position) = extent.position else {
            let mode = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
            return Ok(sys::fallocate(file.as_fd(), mode, from, length)?);
        };
        if length > CHUNK_BYTES as u64 {
            return Err(ErrorKind::InvalidData.into());
        }

        let mut chunk = vec![0; length as usize];
        self.data.read_exact_at(&mut chunk, position)?;
        file.write_all_at(&chunk, from)
    }
}
