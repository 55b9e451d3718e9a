//! Application operations addressed by path, and a random workload built from them.

use crate::apply::{Caller, NewObject, ReplicatedDir, SetAttrRequest};
use crate::id::ObjectId;
use crate::os::sys::Sys;
use rustix::io::Errno;
use std::cell::RefCell;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::mpsc::channel;

pub const ROOT: Caller = Caller {
    uid: 0,
    gid: 0,
    pid: 1,
};

/// A small pseudo-random number generator (splitmix64).
pub struct Rng(pub u64);

impl Rng {
    pub fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    pub fn next_below(&mut self, end: u64) -> u64 {
        self.next_u64() % end
    }

    pub fn one_in(&mut self, n: u64) -> bool {
        self.next_below(n) == 0
    }
}

pub fn run_to_completion<T: Send + 'static>(
    start: impl FnOnce(Box<dyn FnOnce(Sys<T>) + Send>),
) -> Sys<T> {
    let (sender, receiver) = channel();
    start(Box::new(move |result| sender.send(result).unwrap()));
    receiver
        .try_recv()
        .expect("operations complete synchronously in these tests")
}

/// Simulates the kernel's FORGET for an unlinked file that is not open.
fn forget_if_unlinked(volume: &ReplicatedDir, id: ObjectId) {
    if volume.objects.is_orphan(id) {
        volume.objects.release_if_unlinked(id);
    }
}

pub fn lookup_path(volume: &ReplicatedDir, path: &str) -> Sys<ObjectId> {
    Path::new(path)
        .iter()
        .try_fold(ObjectId::ROOT, |parent, name| {
            volume.lookup(parent, name).map(|(id, _)| id)
        })
}

fn resolve_parent_and_name(
    volume: &ReplicatedDir,
    path: &str,
) -> Sys<(ObjectId, std::ffi::OsString)> {
    let path = Path::new(path);
    let name = path.file_name().ok_or(Errno::INVAL)?.to_owned();
    Ok((
        lookup_path(volume, path.parent().unwrap().to_str().unwrap())?,
        name,
    ))
}

pub fn create_object(
    volume: &ReplicatedDir,
    path: &str,
    mode: u32,
    target: Option<&str>,
) -> Sys<ObjectId> {
    let (parent, name) = resolve_parent_and_name(volume, path)?;
    let new = NewObject {
        parent,
        name: &name,
        mode,
        umask: 0o022,
        rdev: 0,
        target: target.map(OsStr::new),
    };
    run_to_completion(|done| volume.create(ROOT, new, done)).map(|(id, _)| id)
}

pub fn mkdir(volume: &ReplicatedDir, path: &str) -> Sys<()> {
    create_object(volume, path, libc::S_IFDIR | 0o755, None).map(drop)
}

pub fn create_file(volume: &ReplicatedDir, path: &str) -> Sys<ObjectId> {
    create_object(volume, path, libc::S_IFREG | 0o644, None)
}

pub fn write(volume: &ReplicatedDir, path: &str, offset: u64, data: &[u8]) -> Sys<()> {
    write_by_id(volume, lookup_path(volume, path)?, offset, data)
}

pub fn write_by_id(volume: &ReplicatedDir, id: ObjectId, offset: u64, data: &[u8]) -> Sys<()> {
    for (index, chunk) in data.chunks(1 << 20).enumerate() {
        run_to_completion(|done| {
            let offset = offset + ((index as u64) << 20);
            if let Some(flush) = volume.write(ROOT, id, offset, chunk, Default::default(), done) {
                volume.finish_flush(flush);
            }
        })?;
    }
    Ok(())
}

pub fn create_file_with_content(volume: &ReplicatedDir, path: &str, data: &[u8]) -> Sys<()> {
    create_file(volume, path)?;
    write(volume, path, 0, data)
}

pub fn remove(volume: &ReplicatedDir, path: &str) -> Sys<()> {
    let (parent, name) = resolve_parent_and_name(volume, path)?;
    let (id, stat) = volume.lookup(parent, &name)?;
    let directory = stat.st_mode & libc::S_IFMT == libc::S_IFDIR;
    run_to_completion(|done| volume.unlink(parent, &name, directory, done))?;
    forget_if_unlinked(volume, id);
    Ok(())
}

pub fn rename(volume: &ReplicatedDir, from: &str, to: &str, flags: u32) -> Sys<()> {
    let ((from_dir, from_name), (to_dir, to_name)) = (
        resolve_parent_and_name(volume, from)?,
        resolve_parent_and_name(volume, to)?,
    );
    let replaced = volume.lookup(to_dir, &to_name).ok();
    run_to_completion(|done| {
        volume.rename((from_dir, &from_name), (to_dir, &to_name), flags, done)
    })?;
    replaced
        .into_iter()
        .for_each(|(id, _)| forget_if_unlinked(volume, id));
    Ok(())
}

pub fn link(volume: &ReplicatedDir, from: &str, to: &str) -> Sys<()> {
    link_by_id(volume, lookup_path(volume, from)?, to)
}

/// Creates an unnamed file in `dir`, as `O_TMPFILE` does.
pub fn create_tmpfile(volume: &ReplicatedDir, dir: &str) -> Sys<ObjectId> {
    let (id, _) = volume.tmpfile(ROOT, lookup_path(volume, dir)?, 0o666, 0o022)?;
    Ok(id)
}

pub fn link_by_id(volume: &ReplicatedDir, id: ObjectId, to: &str) -> Sys<()> {
    let (parent, name) = resolve_parent_and_name(volume, to)?;
    run_to_completion(|done| volume.link(id, parent, &name, done)).map(drop)
}

pub fn fallocate(
    volume: &ReplicatedDir,
    path: &str,
    mode: i32,
    offset: u64,
    length: u64,
) -> Sys<()> {
    let id = lookup_path(volume, path)?;
    run_to_completion(|done| volume.fallocate(ROOT, id, offset, length, mode, done))
}

pub fn setattr(volume: &ReplicatedDir, path: &str, request: SetAttrRequest) -> Sys<()> {
    let id = lookup_path(volume, path)?;
    run_to_completion(|done| volume.setattr(ROOT, id, request, done)).map(drop)
}

pub const NO_CHANGES: SetAttrRequest = SetAttrRequest {
    mode: None,
    uid: None,
    gid: None,
    size: None,
    times: None,
    sets_mtime: false,
};

pub fn set_or_remove_xattr(
    volume: &ReplicatedDir,
    path: &str,
    name: &str,
    value: Option<&[u8]>,
) -> Sys<()> {
    let id = lookup_path(volume, path)?;
    run_to_completion(|done| volume.setxattr(ROOT, id, OsStr::new(name), value, 0, done))
}

/// Sets inode flags like chattr(1). The root is rejected, because it contains the metadata
/// directory.
pub fn set_inode_flags(volume: &ReplicatedDir, path: &str, flags: u32) -> Sys<()> {
    let id = lookup_path(volume, path)?;
    if id == ObjectId::ROOT {
        return Err(Errno::INVAL);
    }
    let mut data = vec![0; 8];
    data[..4].copy_from_slice(&flags.to_ne_bytes());
    run_to_completion(|done| {
        volume.get_or_set_inode_flags(ROOT, id, crate::os::sys::SET_FLAGS, data, done)
    })
    .map(drop)
}

/// The extended attribute that holds a directory's default ACL, which new entries inherit.
pub const DEFAULT_ACL: &str = "system.posix_acl_default";

/// Returns an encoded ACL with an entry for `user`.
pub fn encode_acl(user: u32) -> Vec<u8> {
    // Tag, permissions and ID of the owner, named user, group, mask and other entries.
    let entries = [
        (0x01_u16, 7_u16, u32::MAX),
        (0x02, 5, user),
        (0x04, 5, u32::MAX),
        (0x10, 7, u32::MAX),
        (0x20, 4, u32::MAX),
    ];
    let mut value = 2_u32.to_le_bytes().to_vec();
    entries.iter().for_each(|(tag, rights, id)| {
        value.extend(
            [
                &tag.to_le_bytes()[..],
                &rights.to_le_bytes(),
                &id.to_le_bytes(),
            ]
            .concat(),
        );
    });
    value
}

/// Returns all paths below `root`, split into directories and other objects.
fn list_paths(root: &Path) -> (Vec<String>, Vec<String>) {
    let (mut directories, mut others) = (vec![String::new()], Vec::new());
    let mut at = 0;
    while at < directories.len() {
        let dir = directories[at].clone();
        let mut names: Vec<_> = std::fs::read_dir(root.join(&dir))
            .unwrap()
            .map(|entry| entry.unwrap())
            .collect();
        names.sort_by_key(|entry| entry.file_name());
        for entry in names {
            let name = entry.file_name().into_string().unwrap();
            let path = if dir.is_empty() {
                name.clone()
            } else {
                format!("{dir}/{name}")
            };
            if path == crate::apply::META_DIR {
                continue;
            }
            if entry.file_type().unwrap().is_dir() {
                directories.push(path)
            } else {
                others.push(path)
            }
        }
        at += 1;
    }
    (directories, others)
}

/// Runs random operations and records them for failure reports.
pub struct Workload {
    pub root: PathBuf,
    pub rng: RefCell<Rng>,
    pub history: Rc<RefCell<Vec<String>>>,
    /// The approximate maximum number of names in the tree.
    pub max_names: usize,
    /// Open files from `O_TMPFILE` that have no name yet, oldest first.
    pub unnamed: RefCell<Vec<ObjectId>>,
}

impl Workload {
    pub fn new(root: &Path, seed: u64) -> Workload {
        Workload {
            root: root.to_owned(),
            rng: RefCell::new(Rng(seed)),
            history: Rc::default(),
            max_names: 40,
            unnamed: RefCell::default(),
        }
    }

    /// Runs one random operation. An error is a valid outcome.
    pub fn run_random_op(&self, volume: &ReplicatedDir) {
        let mut rng = self.rng.borrow_mut();
        let (directories, others) = list_paths(&self.root);
        let any = |rng: &mut Rng| {
            let index = rng.next_below((directories.len() + others.len()) as u64) as usize;
            directories
                .iter()
                .chain(&others)
                .nth(index)
                .unwrap()
                .clone()
        };
        let dir =
            |rng: &mut Rng| directories[rng.next_below(directories.len() as u64) as usize].clone();
        let name = |rng: &mut Rng| {
            let (dir, letter) = (
                directories[rng.next_below(directories.len() as u64) as usize].clone(),
                (b'a' + rng.next_below(6) as u8) as char,
            );
            if dir.is_empty() {
                letter.to_string()
            } else {
                format!("{dir}/{letter}")
            }
        };
        let file = |rng: &mut Rng| {
            if others.is_empty() {
                String::from("none")
            } else {
                others[rng.next_below(others.len() as u64) as usize].clone()
            }
        };
        let crowded = directories.len() + others.len() > self.max_names;
        let choice = if crowded && rng.one_in(2) {
            4
        } else {
            rng.next_below(19)
        };
        let (description, result) = match choice {
            0 => {
                let path = name(&mut rng);
                (format!("mkdir {path}"), mkdir(volume, &path))
            }
            1 | 2 => {
                let (path, data) = (name(&mut rng), random_data(&mut rng));
                (
                    format!("put {path} {}", data.len()),
                    create_file_with_content(volume, &path, &data),
                )
            }
            3 => {
                let path = name(&mut rng);
                let target = format!("to {}", rng.next_below(3));
                (
                    format!("symlink {path}"),
                    create_object(volume, &path, libc::S_IFLNK | 0o777, Some(&target)).map(drop),
                )
            }
            4 => {
                let path = any(&mut rng);
                (format!("remove {path}"), remove(volume, &path))
            }
            5 | 6 => {
                let (from, to) = (
                    any(&mut rng),
                    if rng.one_in(2) {
                        name(&mut rng)
                    } else {
                        any(&mut rng)
                    },
                );
                let flags = if rng.one_in(3) {
                    libc::RENAME_EXCHANGE
                } else {
                    0
                };
                (
                    format!("rename {from} {to} {flags}"),
                    rename(volume, &from, &to, flags),
                )
            }
            7 => {
                let (from, to) = (dir(&mut rng), name(&mut rng));
                (format!("rename {from} {to}"), rename(volume, &from, &to, 0))
            }
            8 => {
                let (from, to) = (file(&mut rng), name(&mut rng));
                (format!("link {from} {to}"), link(volume, &from, &to))
            }
            9 | 10 => {
                let (path, offset, data) =
                    (file(&mut rng), random_size(&mut rng), random_data(&mut rng));
                (
                    format!("write {path} {offset} {}", data.len()),
                    write(volume, &path, offset, &data),
                )
            }
            11 => {
                let (path, size) = (file(&mut rng), random_size(&mut rng));
                (
                    format!("truncate {path} {size}"),
                    setattr(
                        volume,
                        &path,
                        SetAttrRequest {
                            size: Some(size),
                            ..NO_CHANGES
                        },
                    ),
                )
            }
            12 => {
                let path = any(&mut rng);
                let request = SetAttrRequest {
                    mode: Some(0o600 + rng.next_below(0o100) as u32),
                    uid: Some(rng.next_below(3) as u32),
                    ..NO_CHANGES
                };
                (format!("chmod {path}"), setattr(volume, &path, request))
            }
            13 => {
                let path = any(&mut rng);
                let name = ["user.one", DEFAULT_ACL][rng.next_below(2) as usize];
                let value = if name == DEFAULT_ACL {
                    encode_acl(rng.next_below(3) as u32)
                } else {
                    vec![rng.next_below(256) as u8; 9]
                };
                let value = (!rng.one_in(3)).then_some(&value[..]);
                (
                    format!("xattr {path} {name} {}", value.is_some()),
                    set_or_remove_xattr(volume, &path, name, value),
                )
            }
            14 => {
                let path = any(&mut rng);
                // Favour no flags, because an immutable object rejects most later operations.
                let flags = [0, 0, 0x10, 0x20, 0x40, 0x80][rng.next_below(6) as usize];
                (
                    format!("flags {path} {flags:x}"),
                    set_inode_flags(volume, &path, flags),
                )
            }
            16..=18 => {
                let mut unnamed = self.unnamed.borrow_mut();
                if unnamed.is_empty() || rng.one_in(2) {
                    unnamed.extend(create_tmpfile(volume, &dir(&mut rng)));
                }
                let Some(&id) = unnamed.first() else { return };
                let (path, offset, data) =
                    (name(&mut rng), random_size(&mut rng), random_data(&mut rng));
                let mut result = write_by_id(volume, id, offset, &data);
                // On the secondary (which has no `sink`), always link and close the file now,
                // because the test rebuilds that replica's in-memory state between sessions. On the
                // primary, sometimes leave it open.
                let closes = volume.sink.is_none() || rng.one_in(2);
                if closes {
                    result = result.and_then(|()| link_by_id(volume, id, &path));
                    forget_if_unlinked(volume, unnamed.remove(0));
                }
                let length = data.len();
                (
                    format!("tmpfile {id} {offset} {length}, link {closes} {path}"),
                    result,
                )
            }
            _ => {
                let modes = [
                    libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE,
                    libc::FALLOC_FL_COLLAPSE_RANGE,
                    libc::FALLOC_FL_INSERT_RANGE,
                    libc::FALLOC_FL_ZERO_RANGE,
                ];
                let (path, mode) = (file(&mut rng), modes[rng.next_below(4) as usize]);
                let (offset, length) = (rng.next_below(40) * 4096, (1 + rng.next_below(20)) * 4096);
                (
                    format!("fallocate {path} {mode} {offset} {length}"),
                    fallocate(volume, &path, mode, offset, length),
                )
            }
        };
        self.history
            .borrow_mut()
            .push(format!("{description}: {result:?}"));
    }
}

/// Returns a random offset or length: zero, less than a block, several blocks, or occasionally more
/// than an extent.
fn random_size(rng: &mut Rng) -> u64 {
    match rng.next_below(8) {
        0 => 0,
        1 => rng.next_below(100),
        2..=4 => rng.next_below(20_000),
        5 | 6 => rng.next_below(300_000),
        _ => rng.next_below(10 << 20),
    }
}

fn random_data(rng: &mut Rng) -> Vec<u8> {
    let length = random_size(rng).min(if rng.one_in(10) { 6 << 20 } else { 200_000 });
    let byte = rng.next_u64() as u8;
    // Use few distinct bytes, so that equal blocks occur.
    (0..length)
        .map(|at| byte.wrapping_add((at >> 12) as u8 & 3))
        .collect()
}
