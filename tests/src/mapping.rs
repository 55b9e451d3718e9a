//! An application that stores records through shared mappings and never flushes them.
//!
//! Closing any descriptor of a FUSE file writes its dirty pages back. A test must therefore not
//! open the files on the mount while it relies on their pages being dirty.

use crate::engine::{DEFAULT_TIMEOUT, poll_until_some};
use crate::hosts::Host;
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// Number of records that [`MappedWriter::fill_mapped_records_with_byte`] writes. Writing them back
/// takes several times as many FUSE requests as the kernel sends at once.
pub const RECORDS: usize = FILES * RECORDS_PER_FILE;
const FILES: usize = 3;
const RECORDS_PER_FILE: usize = 100;
const RECORD_BYTES: usize = 64;
/// The clean page between two records gives each record a write request of its own.
const STRIDE: usize = 8192;

/// An `xfs_io` process that has mapped the files and closed their descriptors.
pub struct MappedWriter {
    child: Child,
    /// A file outside the mount that the process creates when it has executed its commands.
    marker: PathBuf,
}

impl MappedWriter {
    /// Creates sparse files in `dir`, as `host` names it, and maps them in a process on that host.
    pub fn start(host: &Host, dir: &Path) -> MappedWriter {
        Self::start_with_command(host.command("xfs_io"), host, dir)
    }

    /// Like [`MappedWriter::start`], but with a private copy of the mount, as in a container.
    pub fn start_in_container(host: &Host, dir: &Path) -> MappedWriter {
        let mut command = host.command("unshare");
        command.args(["--mount", "--propagation", "private", "xfs_io"]);
        Self::start_with_command(command, host, dir)
    }

    fn start_with_command(mut command: Command, host: &Host, dir: &Path) -> MappedWriter {
        let size = RECORDS_PER_FILE * STRIDE;
        let mut script = String::new();
        for path in mapped_file_paths(dir) {
            let file = File::create(host.path_from_test_process(&path)).expect("create a file");
            file.set_len(size as u64).expect("extend the file");
            script += &format!("open {}\nmmap -w 0 {size}\nclose\n", path.display());
        }
        command.stdin(Stdio::piped()).stdout(Stdio::null());
        let mut writer = MappedWriter {
            child: command.spawn().expect("start xfs_io"),
            marker: host.dir.join("mapped-writer.done"),
        };
        writer.execute_script(&script);
        writer
    }

    /// Fills every record with `value`, which must not be 0.
    pub fn fill_mapped_records_with_byte(&mut self, value: u8) {
        let mut script = String::new();
        for file in 0..FILES {
            script += &format!("mmap {file}\n");
            for record in 0..RECORDS_PER_FILE {
                script += &format!("mwrite -S {value} {} {RECORD_BYTES}\n", record * STRIDE);
            }
        }
        self.execute_script(&script);
    }

    /// Lets the process exit without `msync` or `munmap`, and waits for it.
    pub fn exit(mut self) {
        drop(self.child.stdin.take());
        self.child.wait().expect("wait for xfs_io");
    }

    fn execute_script(&mut self, script: &str) {
        let stdin = self.child.stdin.as_mut().expect("the input is a pipe");
        writeln!(stdin, "{script}open -f {}\nclose", self.marker.display()).expect("send commands");
        poll_until_some(3 * DEFAULT_TIMEOUT, || fs::remove_file(&self.marker).ok())
            .expect("xfs_io executes its commands");
    }
}

fn mapped_file_paths(dir: &Path) -> impl Iterator<Item = PathBuf> {
    (0..FILES).map(move |number| dir.join(format!("mapped-{number}")))
}

/// Counts the records in `dir` that are filled with `value`.
pub fn count_records_filled_with_byte(dir: &Path, value: u8) -> usize {
    let count = |path| {
        let content = fs::read(path).unwrap_or_default();
        let records = content.chunks(STRIDE);
        records
            .filter(|record| record.starts_with(&[value; RECORD_BYTES]))
            .count()
    };
    mapped_file_paths(dir).map(count).sum()
}

/// Waits until exactly `count` periodic writeback helpers run on `host`, and returns their PIDs.
pub fn wait_for_writeback_helpers(host: &Host, count: usize) -> Vec<i32> {
    let helpers = || {
        let mut processes = host.processes();
        processes.retain(|(_, line)| line.contains(" writeback periodic"));
        (processes.len() == count).then(|| processes.iter().map(|(pid, _)| *pid).collect())
    };
    poll_until_some(DEFAULT_TIMEOUT, helpers)
        .unwrap_or_else(|| panic!("expected {count} writeback helpers"))
}
