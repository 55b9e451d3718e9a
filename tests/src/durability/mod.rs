//! The cells of the durability matrix: every way in which an application can submit a write and ask
//! for its durability. Each cell has a file and a process of its own.
//!
//! A cell writes numbered versions of one block, which is filled with its version.

pub(crate) mod submit;

use crate::hosts::Host;
use crate::lab::helper_binary;
use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Child, Stdio};

const BLOCK_BYTES: usize = 4096;
/// A file with one block of each version, for the interfaces that copy.
const SOURCE: &str = "source";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Interface {
    Pwrite,
    Aio,
    IoUring,
    Sendfile,
    CopyFileRange,
    Mapping,
}

/// The way in which durability is requested.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    Nothing,
    OpenDsync,
    OpenSync,
    RwfDsync,
    RwfSync,
    /// `chattr +S`.
    InodeFlag,
    /// Like `Fsync`, this is submitted through the cell's interface if that has such an operation.
    Fdatasync,
    Fsync,
    Msync,
}

/// The kernel makes an asynchronous direct write block if it extends the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Placement {
    Overwrite,
    Append,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Cell {
    pub interface: Interface,
    pub is_direct: bool,
    pub request: Request,
    pub placement: Placement,
}

impl Cell {
    /// Returns all possible cells, beginning with those that request nothing.
    pub fn list(placement: Placement) -> Vec<Cell> {
        use {Interface::*, Request::*};
        let mut cells = Vec::new();
        for request in [
            Nothing, OpenDsync, OpenSync, RwfDsync, RwfSync, InodeFlag, Fdatasync, Fsync, Msync,
        ] {
            for interface in [Pwrite, Aio, IoUring, Sendfile, CopyFileRange, Mapping] {
                for is_direct in [false, true] {
                    let is_possible = match interface {
                        Pwrite | Aio | IoUring => request != Msync,
                        Sendfile | CopyFileRange => !matches!(request, RwfDsync | RwfSync | Msync),
                        Mapping => {
                            matches!(request, Nothing | Fdatasync | Fsync | Msync)
                                && placement == Placement::Overwrite
                                && !is_direct
                        }
                    };
                    cells.extend(is_possible.then_some(Cell {
                        interface,
                        is_direct,
                        request,
                        placement,
                    }));
                }
            }
        }
        cells
    }

    pub fn file_name(self) -> String {
        let caching = if self.is_direct { "Direct" } else { "Buffered" };
        format!(
            "{:?}-{caching}-{:?}-{:?}",
            self.interface, self.request, self.placement
        )
    }

    fn offset_of(self, version: u8) -> u64 {
        match self.placement {
            Placement::Overwrite => 0,
            Placement::Append => u64::from(version) * BLOCK_BYTES as u64,
        }
    }

    /// Creates the cell's file with version 0, and flushes it.
    fn create_file(self, dir: &Path) {
        let mut file = File::create(dir.join(self.file_name())).expect("create the file");
        file.write_all(&[0; BLOCK_BYTES]).expect("write");
        if self.request == Request::InodeFlag {
            let flags = ioctl_getflags(&file).expect("get the inode flags");
            ioctl_setflags(&file, flags | IFlags::SYNC).expect("set the inode flags");
        }
        file.sync_all().expect("flush");
    }
}

/// The process that writes the file of one cell. It must not be a thread of the test, whose child
/// processes would write the file's pages back whenever they close their copy of its descriptor.
pub struct Writer {
    pub cell: Cell,
    child: Child,
    /// The last version whose write has completed.
    completed: u8,
}

impl Writer {
    /// Creates the files of `cells` in `dir`, as `host` names it, and opens them on that host.
    pub fn start_all(host: &Host, dir: &Path, cells: &[Cell]) -> Vec<Writer> {
        let local_dir = host.path_from_test_process(dir);
        let blocks: Vec<_> = (0..32).map(|version| [version; BLOCK_BYTES]).collect();
        fs::write(local_dir.join(SOURCE), blocks.concat()).expect("write the source");
        let start = |&cell: &Cell| {
            cell.create_file(&local_dir);
            let mut command = host.command(helper_binary());
            command.arg("write").arg(dir);
            command.arg(serde_json::to_string(&cell).expect("encode the cell"));
            command.stdin(Stdio::piped()).stdout(Stdio::piped());
            Writer {
                cell,
                child: command.spawn().expect("start the writer"),
                completed: 0,
            }
        };
        let mut writers: Vec<_> = cells.iter().map(start).collect();
        for writer in &mut writers {
            assert!(writer.wait(), "{:?} failed to start", writer.cell);
        }
        writers
    }

    /// Starts to write the next version.
    pub fn begin_write(&mut self) {
        let input = self.child.stdin.as_mut().expect("the input is a pipe");
        input.write_all(&[self.completed + 1]).expect("send");
    }

    /// Waits for the write. Returns false if it has failed or the process has died.
    pub fn wait(&mut self) -> bool {
        let output = self.child.stdout.as_mut().expect("the output is a pipe");
        output
            .read_exact(std::slice::from_mut(&mut self.completed))
            .is_ok()
    }

    /// Writes the next version, which must succeed.
    pub fn write(&mut self) {
        self.begin_write();
        assert!(self.wait(), "{:?} failed to write", self.cell);
    }

    /// Lets the process exit, without waiting for it.
    pub fn close(&mut self) {
        self.child.stdin = None;
    }

    /// Returns true if `dir` has the last completed write, or the one that was to overwrite it.
    pub fn is_stored_in(&self, dir: &Path) -> bool {
        let mut block = [0; BLOCK_BYTES];
        let offset = self.cell.offset_of(self.completed);
        File::open(dir.join(self.cell.file_name()))
            .and_then(|file| file.read_exact_at(&mut block, offset))
            .is_ok()
            && [self.completed, self.completed + 1].contains(&block[0])
            && block == [block[0]; BLOCK_BYTES]
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        // After a failure, the process may be blocked until its host is powered off.
        if !std::thread::panicking() {
            self.child.wait().expect("wait for the writer");
        }
    }
}
