//! Writes an initramfs archive (cpio, `newc` format). It is not compressed, because decompression
//! is slow in an emulated guest.

use std::io::{self, Write};
use std::path::Path;

const MODE_DIRECTORY: u32 = 0o040_755;
const MODE_EXECUTABLE: u32 = 0o100_755;
const MODE_SYMLINK: u32 = 0o120_777;
const MODE_CONSOLE: u32 = 0o020_600;

/// A cpio archive that is being written.
pub struct Archive<W: Write> {
    writer: W,
    entries: u32,
}

impl<W: Write> Archive<W> {
    /// Starts an archive that contains `/dev/console`, the only device that init needs.
    pub fn new(writer: W) -> io::Result<Archive<W>> {
        let mut archive = Archive { writer, entries: 0 };
        archive.add_directory("dev")?;
        archive.add_entry("dev/console", MODE_CONSOLE, (5, 1), &[])?;
        Ok(archive)
    }

    /// Adds a directory. Its parents must have been added already.
    pub fn add_directory(&mut self, name: &str) -> io::Result<()> {
        self.add_entry(name, MODE_DIRECTORY, (0, 0), &[])
    }

    /// Adds an executable copy of a file.
    pub fn add_executable_file(&mut self, name: &str, from: &Path) -> io::Result<()> {
        let content = std::fs::read(from)
            .map_err(|err| io::Error::new(err.kind(), format!("{}: {err}", from.display())))?;
        self.add_executable(name, &content)
    }

    /// Adds an executable file with the given content.
    pub fn add_executable(&mut self, name: &str, content: &[u8]) -> io::Result<()> {
        self.add_entry(name, MODE_EXECUTABLE, (0, 0), content)
    }

    /// Adds a symbolic link.
    pub fn add_symlink(&mut self, name: &str, target: &str) -> io::Result<()> {
        self.add_entry(name, MODE_SYMLINK, (0, 0), target.as_bytes())
    }

    /// Writes the trailer and flushes the output.
    pub fn finish(mut self) -> io::Result<()> {
        self.add_entry("TRAILER!!!", 0, (0, 0), &[])?;
        self.writer.flush()
    }

    fn add_entry(
        &mut self,
        name: &str,
        mode: u32,
        device: (u32, u32),
        content: &[u8],
    ) -> io::Result<()> {
        self.entries += 1;
        let (size, length) = (content.len() as u32, name.len() as u32 + 1);
        // Header fields: inode, mode, uid, gid, link count, mtime, size, device (major, minor),
        // rdev (major, minor), name length, checksum (unused).
        let fields = [
            self.entries,
            mode,
            0,
            0,
            1,
            0,
            size,
            0,
            0,
            device.0,
            device.1,
            length,
            0,
        ];
        let header = fields.iter().fold("070701".to_owned(), |header, field| {
            header + &format!("{field:08x}")
        });
        self.write_padded(&[header.as_bytes(), name.as_bytes(), &[0]].concat())?;
        self.write_padded(content)
    }

    fn write_padded(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.writer.write_all(bytes)?;
        self.writer
            .write_all(&[0; 3][..bytes.len().next_multiple_of(4) - bytes.len()])
    }
}
