//! Reads the value of each register from a directory tree.

use super::{NAMES, Register, SLOT, SLOTS};
use std::fs::{self, File};
use std::io::{ErrorKind, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// The observed value of a register.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Observed {
    /// A complete version. Version 0 is a slot or log that was never written.
    Version(u64),
    /// The name, or the file that holds the register, does not exist.
    Missing,
    /// The bytes are not a valid version.
    Torn,
}

/// The size of one log record in bytes.
pub const RECORD_SIZE: usize = 96;
/// The size in bytes of a file that is created by rename. It exceeds one page, so that a partial
/// write is detectable.
pub const BODY_SIZE: usize = 9000;

/// Returns all registers of `threads` threads, in a deterministic order.
pub fn all_write_targets(threads: usize) -> Vec<Register> {
    let of_thread = |thread| {
        let slots = (0..SLOTS).map(move |s| Register::Slot(thread, s));
        let names = (0..NAMES).map(move |n| Register::Name(thread, n));
        slots.chain([Register::Log(thread)]).chain(names)
    };
    (0..threads).flat_map(of_thread).collect()
}

/// Returns the path of the file that holds `register`.
pub fn path_of_write_target(root: &Path, register: Register) -> PathBuf {
    root.join(match register {
        Register::Slot(thread, _) => format!("thread{thread}.slots"),
        Register::Log(thread) => format!("thread{thread}.log"),
        Register::Name(thread, n) => format!("thread{thread}.name{n}"),
    })
}

/// Reads every register in the tree at `root`. The result is in the order of reading.
pub fn read_all_registers(root: &Path, threads: usize) -> Vec<(Register, Observed)> {
    all_write_targets(threads)
        .into_iter()
        .map(|register| (register, read_register(root, register)))
        .collect()
}

/// Reads one register.
pub fn read_register(root: &Path, register: Register) -> Observed {
    let read = match register {
        Register::Slot(_, s) => {
            read_version_of_block(&path_of_write_target(root, register), s, register)
        }
        Register::Log(_) => read_log(&path_of_write_target(root, register), register),
        Register::Name(_, _) => {
            read_atomically_replaced_file(&path_of_write_target(root, register), register)
        }
    };
    read.unwrap_or_else(|err| match err.kind() {
        ErrorKind::NotFound => Observed::Missing,
        _ => panic!("{register:?} in {}: {err}", root.display()),
    })
}

fn read_version_of_block(
    path: &Path,
    slot: usize,
    register: Register,
) -> std::io::Result<Observed> {
    let mut bytes = [0; SLOT];
    match File::open(path)?.read_exact_at(&mut bytes, (slot * SLOT) as u64) {
        Err(err) if err.kind() == ErrorKind::UnexpectedEof => return Ok(Observed::Version(0)),
        other => other?,
    }
    if bytes.iter().all(|&b| b == 0) {
        return Ok(Observed::Version(0));
    }
    Ok(decode_version(&bytes, register).map_or(Observed::Torn, Observed::Version))
}

/// Counts the complete records from the start of the log. A torn record at the end has not been
/// acknowledged yet.
fn read_log(path: &Path, register: Register) -> std::io::Result<Observed> {
    let bytes = fs::read(path)?;
    for (i, record) in bytes.chunks(RECORD_SIZE).enumerate() {
        if decode_version(record, register) != Some(i as u64 + 1) {
            return Ok(Observed::Version(i as u64));
        }
    }
    Ok(Observed::Version((bytes.len() / RECORD_SIZE) as u64))
}

fn read_atomically_replaced_file(path: &Path, register: Register) -> std::io::Result<Observed> {
    let mut bytes = Vec::with_capacity(BODY_SIZE);
    // Read through one descriptor, so that a concurrent rename cannot mix two versions.
    File::open(path)?.read_to_end(&mut bytes)?;
    let is_complete = bytes.len() == BODY_SIZE;
    Ok(decode_version(&bytes, register)
        .filter(|_| is_complete)
        .map_or(Observed::Torn, Observed::Version))
}

/// Encodes a version as `size` bytes that are unique to this register and version.
pub fn encode_version(register: Register, version: u64, size: usize) -> Vec<u8> {
    let head = format!("{register:?}={version:020};");
    let mut bytes = head.clone().into_bytes();
    while bytes.len() < size {
        bytes.extend_from_slice(head.as_bytes());
    }
    bytes.truncate(size);
    bytes
}

fn decode_version(bytes: &[u8], register: Register) -> Option<u64> {
    let text = std::str::from_utf8(bytes).ok()?;
    let (_, rest) = text.split_once('=')?;
    let version = rest.get(..20)?.parse().ok()?;
    (encode_version(register, version, bytes.len()) == bytes).then_some(version)
}
