//! The operations of the model test.

use serde::{Deserialize, Serialize};

/// One operation. Paths are relative, and `slot` identifies an open file of the executing process.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Op {
    /// Changes the working directory (used only by the harness).
    Enter {
        dir: String,
    },
    Umask {
        mode: u32,
    },
    Open {
        slot: u8,
        path: String,
        flags: u32,
        mode: u32,
    },
    Close {
        slot: u8,
    },
    Write {
        slot: u8,
        offset: u64,
        length: usize,
        byte: u8,
    },
    /// Writes at the file offset, or at the end with `O_APPEND`.
    Append {
        slot: u8,
        length: usize,
        byte: u8,
    },
    Read {
        slot: u8,
        offset: u64,
        length: usize,
    },
    Seek {
        slot: u8,
        offset: u64,
        hole: bool,
    },
    Resize {
        slot: u8,
        size: u64,
    },
    Allocate {
        slot: u8,
        mode: u32,
        offset: u64,
        length: u64,
    },
    Sync {
        slot: u8,
        data_only: bool,
    },
    CopyRange {
        from: u8,
        to: u8,
        from_offset: u64,
        to_offset: u64,
        length: usize,
    },
    /// Writes through a shared mapping and calls `msync`, in a separate `xfs_io` process.
    Map {
        path: String,
        offset: u64,
        length: u64,
        byte: u8,
    },
    Flock {
        slot: u8,
        exclusive: bool,
        unlock: bool,
    },
    Lock {
        slot: u8,
        exclusive: bool,
        unlock: bool,
    },
    StatOpen {
        slot: u8,
    },
    Truncate {
        path: String,
        size: u64,
    },
    Rename {
        from: String,
        to: String,
        flags: u32,
    },
    Link {
        from: String,
        to: String,
    },
    /// Links an open file, by `AT_EMPTY_PATH` or through `/proc/self/fd`.
    LinkOpen {
        slot: u8,
        to: String,
        through_proc: bool,
    },
    Unlink {
        path: String,
    },
    Symlink {
        target: String,
        path: String,
    },
    ReadLink {
        path: String,
    },
    Mknod {
        path: String,
        kind: NodeKind,
        mode: u32,
    },
    Mkdir {
        path: String,
        mode: u32,
    },
    Rmdir {
        path: String,
    },
    Chmod {
        path: String,
        mode: u32,
    },
    Chown {
        path: String,
        uid: Option<u32>,
        gid: Option<u32>,
        follow: bool,
    },
    Times {
        path: String,
        modified: Time,
    },
    SetXattr {
        path: String,
        name: String,
        value: Vec<u8>,
        flags: u32,
    },
    GetXattr {
        path: String,
        name: String,
    },
    ListXattr {
        path: String,
    },
    RemoveXattr {
        path: String,
        name: String,
    },
    Stat {
        path: String,
    },
    List {
        path: String,
    },
    Access {
        path: String,
        mode: u32,
    },
    StatFs,
    /// Sets or clears the no-dump flag with `FS_IOC_SETFLAGS`.
    Flags {
        slot: u8,
        nodump: bool,
    },
}

/// The file type that `mknod` creates.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum NodeKind {
    Fifo,
    Socket,
    Null,
    File,
}

/// A time argument of `utimensat`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum Time {
    /// Seconds and nanoseconds. The value is small, to distinguish it from the current time.
    At(i64, i64),
    Now,
    Omit,
}

/// The outcome of an operation: its return value or errno.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reply {
    pub result: Result<String, i32>,
    /// The attributes of the path after the operation.
    #[serde(rename = "look")]
    pub stat_after: String,
}

impl Op {
    /// Returns the path that the operation modifies or opens, if any.
    pub fn path(&self) -> Option<&str> {
        match self {
            Op::Open { path, .. }
            | Op::Map { path, .. }
            | Op::Truncate { path, .. }
            | Op::Unlink { path } => Some(path),
            Op::Symlink { path, .. }
            | Op::Mknod { path, .. }
            | Op::Mkdir { path, .. }
            | Op::Rmdir { path } => Some(path),
            Op::Chmod { path, .. } | Op::Chown { path, .. } | Op::Times { path, .. } => Some(path),
            Op::SetXattr { path, .. } | Op::RemoveXattr { path, .. } => Some(path),
            Op::Rename { to, .. } | Op::Link { to, .. } | Op::LinkOpen { to, .. } => Some(to),
            _ => None,
        }
    }
}
