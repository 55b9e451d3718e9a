//! The process behind a [`super::Writer`].
#![expect(
    unsafe_code,
    reason = "Linux AIO, io_uring and mmap have no safe interface"
)]

use super::{BLOCK_BYTES, Cell, Interface, Request, SOURCE};
use io_uring::types::{Fd, FsyncFlags};
use io_uring::{IoUring, opcode};
use rustix::io::ReadWriteFlags;
use rustix::mm::{MapFlags, MsyncFlags, ProtFlags, mmap, msync};
use std::fs::File;
use std::io::{self, IoSlice, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::ptr::null_mut;

const IOCB_CMD_PWRITE: u16 = 1;
const IOCB_CMD_FSYNC: u16 = 2;
const IOCB_CMD_FDSYNC: u16 = 3;

/// A buffer that is aligned for direct I/O.
#[repr(align(4096))]
struct Block([u8; BLOCK_BYTES]);

#[derive(Clone, Copy)]
enum Operation {
    /// The block is never freed, so it outlives an operation whose completion is not collected.
    Write(&'static Block, u64, ReadWriteFlags),
    Fdatasync,
    Fsync,
}

/// Writes each version that arrives on standard input, and echoes it on completion. Version 0
/// reports that the file is open.
pub(crate) fn serve_writes(dir: &Path, cell: Cell) -> io::Result<()> {
    let flags = match cell.request {
        Request::OpenDsync => libc::O_DSYNC,
        Request::OpenSync => libc::O_SYNC,
        _ => 0,
    };
    let file = File::options()
        .read(true)
        .write(true)
        .custom_flags(flags | if cell.is_direct { libc::O_DIRECT } else { 0 })
        .open(dir.join(cell.file_name()))?;
    let source = File::open(dir.join(SOURCE))?;
    let mut version = [0];
    loop {
        io::stdout().write_all(&version)?;
        io::stdout().flush()?;
        if io::stdin().read(&mut version)? == 0 {
            return Ok(());
        }
        write_version(cell, &file, &source, version[0])?;
    }
}

fn write_version(cell: Cell, file: &File, source: &File, version: u8) -> io::Result<()> {
    let submit = |operation| match cell.interface {
        Interface::Aio => submit_with_aio(file, operation),
        Interface::IoUring => submit_with_io_uring(file, operation),
        _ => submit_blocking(file, operation),
    };
    let mut offset = cell.offset_of(version);
    let source_offset = Some(&mut (u64::from(version) * BLOCK_BYTES as u64));
    let written = match cell.interface {
        Interface::Pwrite | Interface::Aio | Interface::IoUring => {
            let flags = match cell.request {
                Request::RwfDsync => ReadWriteFlags::DSYNC,
                Request::RwfSync => ReadWriteFlags::SYNC,
                _ => ReadWriteFlags::empty(),
            };
            let block = Box::leak(Box::new(Block([version; BLOCK_BYTES])));
            submit(Operation::Write(block, offset, flags))?
        }
        Interface::Sendfile => {
            rustix::fs::seek(file, rustix::fs::SeekFrom::Start(offset))?;
            rustix::fs::sendfile(file, source, source_offset, BLOCK_BYTES)?
        }
        Interface::CopyFileRange => rustix::fs::copy_file_range(
            source,
            source_offset,
            file,
            Some(&mut offset),
            BLOCK_BYTES,
        )?,
        // SAFETY: Only the new mapping is accessed, within its length. It is never removed, because
        // that would write the page back.
        Interface::Mapping => unsafe {
            let protection = ProtFlags::READ | ProtFlags::WRITE;
            let page = mmap(
                null_mut(),
                BLOCK_BYTES,
                protection,
                MapFlags::SHARED,
                file,
                offset,
            )?;
            page.cast::<u8>().write_bytes(version, BLOCK_BYTES);
            if cell.request == Request::Msync {
                msync(page, BLOCK_BYTES, MsyncFlags::SYNC)?;
            }
            BLOCK_BYTES
        },
    };
    assert_eq!(written, BLOCK_BYTES, "short write");
    match cell.request {
        Request::Fdatasync => submit(Operation::Fdatasync).map(drop),
        Request::Fsync => submit(Operation::Fsync).map(drop),
        _ => Ok(()),
    }
}

fn submit_blocking(file: &File, operation: Operation) -> io::Result<usize> {
    match operation {
        Operation::Write(block, offset, flags) => Ok(rustix::io::pwritev2(
            file,
            &[IoSlice::new(&block.0)],
            offset,
            flags,
        )?),
        Operation::Fdatasync => file.sync_data().map(|()| 0),
        Operation::Fsync => file.sync_all().map(|()| 0),
    }
}

fn submit_with_aio(file: &File, operation: Operation) -> io::Result<usize> {
    // SAFETY: The structure consists of integers.
    let mut request: libc::iocb = unsafe { std::mem::zeroed() };
    request.aio_fildes = file.as_raw_fd() as u32;
    request.aio_lio_opcode = match operation {
        Operation::Write(block, offset, flags) => {
            request.aio_buf = block.0.as_ptr() as u64;
            request.aio_nbytes = BLOCK_BYTES as u64;
            request.aio_offset = offset as i64;
            request.aio_rw_flags = flags.bits() as _;
            IOCB_CMD_PWRITE
        }
        Operation::Fdatasync => IOCB_CMD_FDSYNC,
        Operation::Fsync => IOCB_CMD_FSYNC,
    };
    // The context lasts until the process exits, because destroying one is slow.
    let (mut context, requests, mut event) = (0_u64, [&raw mut request], [0_i64; 4]);
    // SAFETY: All pointers are valid during the calls, `event` has the layout of `struct io_event`,
    // and the request refers only to static data.
    let is_complete = unsafe {
        libc::syscall(libc::SYS_io_setup, 1_u64, &raw mut context) == 0
            && libc::syscall(libc::SYS_io_submit, context, 1_u64, requests.as_ptr()) == 1
            && libc::syscall(
                libc::SYS_io_getevents,
                context,
                1_u64,
                1_u64,
                &raw mut event,
                0_u64,
            ) == 1
    };
    if !is_complete {
        return Err(io::Error::last_os_error());
    }
    let [_, _, result, _] = event;
    decode_result(result as i32)
}

fn submit_with_io_uring(file: &File, operation: Operation) -> io::Result<usize> {
    let fd = Fd(file.as_raw_fd());
    let entry = match operation {
        Operation::Write(block, offset, flags) => {
            opcode::Write::new(fd, block.0.as_ptr(), BLOCK_BYTES as u32)
                .offset(offset)
                .rw_flags(flags.bits() as _)
                .build()
        }
        Operation::Fdatasync => opcode::Fsync::new(fd).flags(FsyncFlags::DATASYNC).build(),
        Operation::Fsync => opcode::Fsync::new(fd).build(),
    };
    // Closing a ring would interrupt a later system call of this thread.
    let ring = Box::leak(Box::new(IoUring::new(1)?));
    // SAFETY: The entry refers only to static data.
    unsafe { ring.submission().push(&entry) }.expect("the queue is empty");
    loop {
        ring.submit_and_wait(1)?;
        if let Some(completion) = ring.completion().next() {
            return decode_result(completion.result());
        }
    }
}

fn decode_result(result: i32) -> io::Result<usize> {
    usize::try_from(result).map_err(|_| io::Error::from_raw_os_error(-result))
}
