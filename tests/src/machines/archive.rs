//! The archive that a kernel unpacks before anything else (cpio, format `newc`), not compressed: a guest without hardware
//! support would need longer to unpack it.

use std::io::{self, Write};
use std::path::Path;

const DIRECTORY: u32 = 0o040_755;
const PROGRAM: u32 = 0o100_755;
const PRIVATE: u32 = 0o100_600;
const LINK: u32 = 0o120_777;
const CONSOLE: u32 = 0o020_600;

/// An archive on its way into a file.
pub struct Archive<W: Write> {
    to: W,
    entries: u32,
}

impl<W: Write> Archive<W> {
    /// Begins with the one device that the first process needs.
    pub fn begin(to: W) -> io::Result<Archive<W>> {
        let mut archive = Archive { to, entries: 0 };
        archive.directory("dev")?;
        archive.entry("dev/console", CONSOLE, (5, 1), &[])?;
        Ok(archive)
    }

    /// A directory; the ones above it come first.
    pub fn directory(&mut self, name: &str) -> io::Result<()> {
        self.entry(name, DIRECTORY, (0, 0), &[])
    }

    /// A copy of a file, executable.
    pub fn program(&mut self, name: &str, from: &Path) -> io::Result<()> {
        let content = std::fs::read(from)
            .map_err(|why| io::Error::new(why.kind(), format!("{}: {why}", from.display())))?;
        self.text(name, &content)
    }

    /// An executable with this content.
    pub fn text(&mut self, name: &str, content: &[u8]) -> io::Result<()> {
        self.entry(name, PROGRAM, (0, 0), content)
    }

    /// A copy of a file that only root may read.
    pub fn private(&mut self, name: &str, from: &Path) -> io::Result<()> {
        self.entry(name, PRIVATE, (0, 0), &std::fs::read(from)?)
    }

    /// A symbolic link.
    pub fn link(&mut self, name: &str, target: &str) -> io::Result<()> {
        self.entry(name, LINK, (0, 0), target.as_bytes())
    }

    /// The end.
    pub fn finish(mut self) -> io::Result<()> {
        self.entry("TRAILER!!!", 0, (0, 0), &[])?;
        self.to.flush()
    }

    fn entry(
        &mut self,
        name: &str,
        mode: u32,
        device: (u32, u32),
        content: &[u8],
    ) -> io::Result<()> {
        self.entries += 1;
        let (size, length) = (content.len() as u32, name.len() as u32 + 1);
        // inode, mode, owner, group, links, time, size, device, device of a device file, length of the name, no checksum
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
        let head = fields.iter().fold("070701".to_owned(), |head, field| {
            head + &format!("{field:08x}")
        });
        self.padded(&[head.as_bytes(), name.as_bytes(), &[0]].concat())?;
        self.padded(content)
    }

    fn padded(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.to.write_all(bytes)?;
        self.to
            .write_all(&[0; 3][..bytes.len().next_multiple_of(4) - bytes.len()])
    }
}
