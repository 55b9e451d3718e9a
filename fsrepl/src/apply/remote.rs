//! Outcomes that arrive from the primary, applied to this node's tree. Nothing is decided here: what cannot
//! be applied as it was on the primary is an error, and the replica is no mirror any more.

use super::HIDDEN;
use super::meta::own;
use super::names::{New, make, open_path};
use crate::id::{ObjectId, Stamp};
use crate::objects::{Entry, Kind, Objects, OpenObject, credentials, flags, set_mtime};
use crate::op::{self, Create, Fallocate, Flags, Name, Rename, SetAttr, Xattr, kind};
use crate::sys::{self, Sys, cstr};
use rustix::fd::AsFd;
use rustix::fs::{AtFlags, RenameFlags, Stat};
use rustix::io::Errno;
use std::ffi::{CString, OsStr};
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;

/// One frame of an operation.
#[derive(Clone, Copy)]
pub struct Incoming<'a> {
    /// One of [`kind`].
    pub kind: u8,
    /// Frame flags.
    pub flags: u8,
    pub object: ObjectId,
    pub offset: u64,
    /// Modification time of the object.
    pub mtime: Stamp,
    /// As in [`op::Op`].
    pub aux: u32,
    pub body: &'a [u8],
    /// Data.
    pub payload: &'a [u8],
}

/// What failed.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    /// A system call.
    #[error("{what}: {why}")]
    System {
        /// Which operation.
        what: &'static str,
        /// What the kernel said.
        why: Errno,
    },
    /// The operation itself.
    #[error("an operation makes no sense: {0}")]
    Nonsense(String),
}

/// What must be flushed before an operation counts as stable.
#[derive(Clone)]
pub enum Touched {
    /// Nothing more than what was flushed before.
    Nothing,
    /// These objects.
    Objects(Vec<Arc<OpenObject>>),
}

pub(crate) fn told<T>(what: &'static str, result: Sys<T>) -> Result<T, ApplyError> {
    result.map_err(|why| ApplyError::System { what, why })
}

fn body<T: serde::de::DeserializeOwned>(op: &Incoming<'_>) -> Result<T, ApplyError> {
    op::decode(op.body).map_err(ApplyError::Nonsense)
}

/// A name is one component and nothing else: a hostile peer must not reach out of a directory.
pub(crate) fn component(name: &[u8]) -> Result<CString, ApplyError> {
    let bad = name.is_empty()
        || name == b"."
        || name == b".."
        || name.contains(&b'/')
        || name.len() > 255;
    match CString::new(name) {
        Ok(name) if !bad => Ok(name),
        _ => Err(ApplyError::Nonsense("a name that is none".into())),
    }
}

/// The same for a name in `dir`. What this replica keeps for itself is out of reach.
pub(crate) fn name_in(dir: ObjectId, name: &[u8]) -> Result<CString, ApplyError> {
    if dir == ObjectId::ROOT && name == HIDDEN.as_bytes() {
        return Err(ApplyError::Nonsense(format!(
            "`{HIDDEN}` is no name that a primary may use"
        )));
    }
    component(name)
}

/// Applies one frame. The caller keeps the order.
pub fn apply(objects: &Objects, op: &Incoming<'_>) -> Result<Touched, ApplyError> {
    credentials::as_root();
    match op.kind {
        kind::WRITE => write(objects, op),
        kind::FALLOCATE => fallocate(objects, op),
        kind::CREATE => create(objects, op),
        kind::LINK => link(objects, op),
        kind::UNLINK => unlink(objects, op),
        kind::RENAME => rename(objects, op),
        kind::SETATTR => setattr(objects, op),
        kind::SETXATTR | kind::REMOVEXATTR => xattr(objects, op),
        kind::FLAGS => flags(objects, op),
        kind::FSYNC => fsync(objects, op),
        other => Err(ApplyError::Nonsense(format!("unknown operation {other}"))),
    }
}

fn write(objects: &Objects, op: &Incoming<'_>) -> Result<Touched, ApplyError> {
    let live = told("write", objects.live(op.object))?;
    let fd = told("write", live.for_writing())?;
    told(
        "keep",
        objects.before_content(&*live, op.offset, op.offset + op.payload.len() as u64),
    )?;
    told("write", crate::faults::step("apply-write"))?;
    let mut done = 0;
    while done < op.payload.len() {
        match rustix::io::pwrite(fd, &op.payload[done..], op.offset + done as u64) {
            Ok(0) => return told("write", Err(Errno::IO)),
            Ok(written) => done += written,
            Err(Errno::INTR) => {}
            Err(why) => return told("write", Err(why)),
        }
    }
    // A resync gives the time with the attributes.
    if op.flags & op::MORE == 0 && op.mtime != Stamp::default() {
        objects.times.set(op.object, op.mtime);
    }
    Ok(Touched::Objects(vec![live]))
}

fn fallocate(objects: &Objects, op: &Incoming<'_>) -> Result<Touched, ApplyError> {
    let length = body::<Fallocate>(op)?.length;
    let live = told("fallocate", objects.live(op.object))?;
    let fd = told("fallocate", live.for_writing())?;
    // What is collapsed or inserted moves everything behind it.
    let shifts =
        op.aux as i32 & (libc::FALLOC_FL_COLLAPSE_RANGE | libc::FALLOC_FL_INSERT_RANGE) != 0;
    let to = if shifts {
        u64::MAX
    } else {
        op.offset.saturating_add(length)
    };
    told("keep", objects.before_content(&*live, op.offset, to))?;
    told(
        "fallocate",
        sys::fallocate(fd, op.aux as i32, op.offset, length),
    )?;
    if op.mtime != Stamp::default() {
        objects.times.set(op.object, op.mtime);
    }
    Ok(Touched::Objects(vec![live]))
}

/// The object that CREATE describes, made in `dir` under `name` and entered under `id`.
pub(crate) fn make_new(
    objects: &Objects,
    dir: &OpenObject,
    id: ObjectId,
    create: &Create,
) -> Result<(), ApplyError> {
    let path = name_in(dir.id, &create.name)?;
    let (mode, mask) = create.asked;
    let asked = mode & 0o7777 | create.mode & libc::S_IFMT;
    credentials::umask(mask);
    let target = create
        .target
        .as_ref()
        .map(|target| OsStr::from_bytes(target));
    let new = New {
        parent: create.parent,
        name: OsStr::from_bytes(&create.name),
        mode: asked,
        umask: mask,
        rdev: create.rdev,
        target,
    };
    told("keep", objects.before_name(dir, &path))?;
    told("create", crate::faults::step("apply-create"))?;
    let made = match make(dir, &path, &new) {
        Err(Errno::EXIST) if has_whiteout(objects, dir, &path, create) => open_path(dir, &path),
        other => other,
    };
    let fd = told("create", made)?;
    let stat = told("create", rustix::fs::statat(&fd, c"", AtFlags::EMPTY_PATH))?;
    objects.born(stat.st_ino);
    told(
        "create",
        own(fd.as_fd(), &stat, create.uid, create.gid, create.mode),
    )?;
    let handle = told("create", sys::name_to_handle(fd.as_fd(), c""))?;
    objects
        .table
        .insert(id, Entry::new(handle, &stat, create.parent));
    if Kind::of(stat.st_mode) == Kind::File {
        objects.close(id);
        objects.adopt(id, Kind::File, fd);
    }
    Ok(())
}

/// Whether the rename before has left here what `create` speaks of: in one step with it, and nobody's yet.
fn has_whiteout(objects: &Objects, dir: &OpenObject, path: &CString, create: &Create) -> bool {
    let wanted = |mode: u32, device| mode & libc::S_IFMT == libc::S_IFCHR && device == 0;
    let present = rustix::fs::statat(dir, &**path, AtFlags::SYMLINK_NOFOLLOW);
    let is_new = |stat: &Stat| matches!(objects.known(dir.as_fd(), dir.id, path, stat), Ok(None));
    wanted(create.mode, create.rdev)
        && present.is_ok_and(|stat| wanted(stat.st_mode, stat.st_rdev) && is_new(&stat))
}

fn create(objects: &Objects, op: &Incoming<'_>) -> Result<Touched, ApplyError> {
    let create: Create = body(op)?;
    let dir = told("create", objects.live(create.parent))?;
    make_new(objects, &dir, op.object, &create)?;
    objects.times.set(op.object, op.mtime);
    objects.times.set(create.parent, create.parent_mtime);
    let mut touched = vec![dir];
    if op.flags & op::STABLE != 0 && matches!(Kind::of(create.mode), Kind::File | Kind::Directory) {
        touched.push(told("create", objects.live(op.object))?);
    }
    Ok(Touched::Objects(touched))
}

fn link(objects: &Objects, op: &Incoming<'_>) -> Result<Touched, ApplyError> {
    let name: Name = body(op)?;
    let dir = told("link", objects.live(name.parent))?;
    link_into(objects, op.object, &dir, &name_in(dir.id, &name.name)?)?;
    objects.times.set(name.parent, name.parent_mtime);
    Ok(Touched::Objects(vec![dir]))
}

/// Another name for a known object.
pub(crate) fn link_into(
    objects: &Objects,
    id: ObjectId,
    dir: &OpenObject,
    path: &CString,
) -> Result<(), ApplyError> {
    let object = told("link", objects.any_fd(id))?;
    told("keep", objects.before_name(dir, path))?;
    told(
        "link",
        rustix::fs::linkat(&*object, c"", dir, &**path, AtFlags::EMPTY_PATH),
    )
}

fn unlink(objects: &Objects, op: &Incoming<'_>) -> Result<Touched, ApplyError> {
    let name: Name = body(op)?;
    let dir = told("unlink", objects.live(name.parent))?;
    let path = name_in(dir.id, &name.name)?;
    let directory = op.flags & op::VARIANT != 0;
    let stat = told(
        "unlink",
        rustix::fs::statat(&*dir, &*path, AtFlags::SYMLINK_NOFOLLOW),
    )?;
    remove(objects, &dir, &path, &stat, directory)?;
    if directory || stat.st_nlink <= 1 {
        objects.removed(op.object, stat.st_ino);
    }
    objects.times.set(name.parent, name.parent_mtime);
    Ok(Touched::Objects(vec![dir]))
}

/// Removes a name, unless what it is has to be kept.
fn remove(
    objects: &Objects,
    dir: &OpenObject,
    path: &CString,
    stat: &Stat,
    directory: bool,
) -> Result<(), ApplyError> {
    if directory {
        return match told("unlink", objects.keep_directory(dir, path))? {
            true => Ok(()),
            false => match rustix::fs::unlinkat(dir, &**path, AtFlags::REMOVEDIR) {
                Err(Errno::NOTEMPTY | Errno::EXIST) => {
                    told("unlink", objects.remove_leftovers(dir, path))
                }
                other => told("unlink", other),
            },
        };
    }
    told("keep", objects.before_removal(dir, path, stat))?;
    told(
        "unlink",
        rustix::fs::unlinkat(dir, &**path, AtFlags::empty()),
    )
}

/// Both names change; what is `replaced` has to be kept.
fn before_rename(
    objects: &Objects,
    (from, old): (&OpenObject, &CString),
    (to, new): (&OpenObject, &CString),
    replaced: Option<&Stat>,
) -> Result<(), ApplyError> {
    told("keep", objects.before_name(from, old))?;
    told("keep", objects.before_name(to, new))?;
    let Some(stat) = replaced else { return Ok(()) };
    if Kind::of(stat.st_mode) != Kind::Directory {
        return told("keep", objects.before_removal(to, new, stat));
    }
    // The rename finds nothing in its way then; it would not take anything but a directory for it.
    let source = rustix::fs::statat(from, &**old, AtFlags::SYMLINK_NOFOLLOW).ok();
    let fits = source.is_some_and(|source| {
        Kind::of(source.st_mode) == Kind::Directory && source.st_ino != stat.st_ino
    });
    if fits {
        told("rename", objects.keep_directory(to, new)).map(drop)
    } else {
        Ok(())
    }
}

fn rename(objects: &Objects, op: &Incoming<'_>) -> Result<Touched, ApplyError> {
    let rename: Rename = body(op)?;
    let (from, to) = (
        told("rename", objects.live(rename.from.parent))?,
        told("rename", objects.live(rename.to.parent))?,
    );
    let (old, new) = (
        name_in(from.id, &rename.from.name)?,
        name_in(to.id, &rename.to.name)?,
    );
    let replaced = rustix::fs::statat(&*to, &*new, AtFlags::SYMLINK_NOFOLLOW).ok();
    let replaced = replaced.map(|stat| {
        (
            stat,
            objects.known(to.as_fd(), rename.to.parent, &new, &stat),
        )
    });
    let flags = RenameFlags::from_bits_retain(rename.flags & 7);
    let replaces = !flags.intersects(RenameFlags::NOREPLACE | RenameFlags::EXCHANGE);
    before_rename(
        objects,
        (&from, &old),
        (&to, &new),
        replaced.as_ref().map(|(stat, _)| stat).filter(|_| replaces),
    )?;
    let renamed = || rustix::fs::renameat_with(&*from, &*old, &*to, &*new, flags);
    match renamed() {
        Err(Errno::NOTEMPTY | Errno::EXIST) if replaces => {
            told("rename", objects.remove_leftovers(&*to, &new))?;
            told("rename", renamed())?;
        }
        // A directory with a project quota accepts only files of its own project.
        Err(Errno::XDEV) if rename.from.parent == ObjectId::NAMELESS => {
            let file = told("rename", objects.live(op.object))?;
            told("rename", flags::inherit_project(file.as_fd(), to.as_fd()))?;
            told("rename", renamed())?;
        }
        other => told("rename", other)?,
    }
    if let Some((replaced, Ok(Some(id)))) =
        replaced.filter(|_| rename.flags & libc::RENAME_EXCHANGE == 0)
        && (replaced.st_nlink <= 1 || Kind::of(replaced.st_mode) == Kind::Directory)
        && id != op.object
    {
        objects.removed(id, replaced.st_ino);
    }
    if rename.from.parent == ObjectId::NAMELESS {
        objects
            .table
            .change(op.object, |entry| entry.parent = rename.to.parent);
    } else {
        objects
            .times
            .set(rename.from.parent, rename.from.parent_mtime);
    }
    objects.times.set(rename.to.parent, rename.to.parent_mtime);
    Ok(Touched::Objects(vec![from, to]))
}

fn setattr(objects: &Objects, op: &Incoming<'_>) -> Result<Touched, ApplyError> {
    let attr: SetAttr = body(op)?;
    let _held = objects.locks.one(op.object);
    let sized = op.aux & op::ATTR_SIZE != 0;
    let live = told(
        "setattr",
        if sized {
            objects.live(op.object)
        } else {
            objects.any_fd(op.object)
        },
    )?;
    told("keep", objects.before_attributes(&*live))?;
    if sized {
        // What a call that failed has left behind also tells the size, of files that cannot be changed as well.
        let present = told("truncate", rustix::fs::fstat(&*live))?.st_size as u64;
        if present != attr.size {
            let fd = told("truncate", live.for_writing())?;
            told("keep", objects.before_size(&*live, present, attr.size))?;
            told("truncate", rustix::fs::ftruncate(fd, attr.size))?;
        }
    }
    if op.aux & op::ATTR_OWNER_MODE != 0 {
        let stat = told(
            "setattr",
            rustix::fs::statat(&*live, c"", AtFlags::EMPTY_PATH),
        )?;
        told(
            "setattr",
            own(live.as_fd(), &stat, attr.uid, attr.gid, attr.mode),
        )?;
    }
    if op.aux & op::ATTR_MTIME != 0 {
        objects.times.take(op.object);
        told("utimens", set_mtime(live.as_fd(), op.mtime))?;
    } else {
        objects.times.set(op.object, op.mtime);
    }
    touched_if_open(objects, op)
}

/// Links and devices cannot be flushed by themselves: they live in their directory.
fn touched_if_open(objects: &Objects, op: &Incoming<'_>) -> Result<Touched, ApplyError> {
    let kind = objects.table.look(op.object, |entry| entry.kind);
    if op.flags & op::STABLE != 0 && matches!(kind, Some(Kind::File | Kind::Directory)) {
        return Ok(Touched::Objects(vec![told(
            "open",
            objects.live(op.object),
        )?]));
    }
    Ok(Touched::Nothing)
}

fn xattr(objects: &Objects, op: &Incoming<'_>) -> Result<Touched, ApplyError> {
    let xattr: Xattr = body(op)?;
    let object = told("xattr", objects.any_fd(op.object))?;
    let name = told("xattr", cstr(OsStr::from_bytes(&xattr.name)))?;
    told("keep", objects.before_attributes(&*object))?;
    if op.kind == kind::SETXATTR {
        told(
            "setxattr",
            sys::set_xattr(object.as_fd(), &name, op.payload, 0),
        )?;
    } else {
        match sys::remove_xattr(object.as_fd(), &name) {
            // An ACL that says no more than the mode is no attribute: gone already.
            Err(Errno::NODATA) => {}
            other => told("removexattr", other)?,
        }
    }
    if object.kind != Kind::Symlink {
        let stat = told(
            "xattr",
            rustix::fs::statat(&*object, c"", AtFlags::EMPTY_PATH),
        )?;
        told(
            "xattr",
            own(object.as_fd(), &stat, stat.st_uid, stat.st_gid, xattr.mode),
        )?;
    }
    touched_if_open(objects, op)
}

fn flags(objects: &Objects, op: &Incoming<'_>) -> Result<Touched, ApplyError> {
    let flags: Flags = body(op)?;
    let _held = objects.locks.one(op.object);
    told("flags", objects.write_time_locked(op.object))?;
    let live = told("flags", objects.live(op.object))?;
    told("keep", objects.before_attributes(&*live))?;
    let mut data = flags.data.into_vec();
    data.resize(data.len().max(28), 0);
    let _still = flags::still();
    told(
        "flags",
        sys::inode_flags(live.as_fd(), flags.call, &mut data),
    )?;
    objects.close(op.object);
    touched_if_open(objects, op)
}

fn fsync(objects: &Objects, op: &Incoming<'_>) -> Result<Touched, ApplyError> {
    if op.flags & op::VARIANT == 0 {
        told("fsync", objects.write_time(op.object))?;
    }
    Ok(Touched::Objects(vec![told(
        "fsync",
        objects.live(op.object),
    )?]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::apply::Exclude;
    use crate::op::{Bytes, Op, SyncNames};
    use crate::resync::target::Target;
    use rustix::fs::{Mode, OFlags};

    /// A peer could remove or replace what a replica keeps for itself, and so its identity.
    #[test]
    fn the_hidden_directory_is_no_name_of_a_peer() {
        testbed::require_root();
        let temp = tempfile::tempdir().unwrap();
        std::fs::create_dir(temp.path().join(HIDDEN)).unwrap();
        std::fs::write(temp.path().join("file"), "").unwrap();
        let open = |path: &std::path::Path| {
            rustix::fs::open(path, OFlags::RDONLY | OFlags::DIRECTORY, Mode::empty()).unwrap()
        };
        let objects = Objects::new(open(temp.path())).unwrap();
        let stat = rustix::fs::statat(objects.root(), c"file", AtFlags::empty()).unwrap();
        let file = objects
            .identify(objects.root(), ObjectId::ROOT, c"file", &stat)
            .unwrap();
        let mut target = Target::new(
            &objects,
            &open(&temp.path().join(HIDDEN)),
            Exclude::default(),
            None,
        )
        .unwrap();
        let name = |name: &str| Name {
            parent: ObjectId::ROOT,
            name: Bytes::from(name.as_bytes().to_vec()),
            parent_mtime: Stamp::default(),
        };
        let create = || Create {
            parent: ObjectId::ROOT,
            name: name(HIDDEN).name,
            asked: (libc::S_IFREG | 0o644, 0),
            mode: libc::S_IFREG | 0o644,
            uid: 0,
            gid: 0,
            rdev: 0,
            target: None,
            parent_mtime: Stamp::default(),
        };
        let other = ObjectId(99);
        let moved = |from, to| {
            Op::new(kind::RENAME, file).body(&Rename {
                from: name(from),
                to: name(to),
                flags: 0,
            })
        };
        let ops = [
            Op::new(kind::CREATE, other).body(&create()),
            Op::new(kind::LINK, file).body(&name(HIDDEN)),
            Op {
                flags: op::VARIANT,
                ..Op::new(kind::UNLINK, other).body(&name(HIDDEN))
            },
            moved(HIDDEN, "mine"),
            moved("file", HIDDEN),
            Op::new(kind::PARK, other).body(&name(HIDDEN)),
            Op::new(kind::PLACE, other).body(&create()),
            Op {
                flags: op::FIRST,
                ..Op::new(kind::SYNC_NAMES, ObjectId::ROOT).body(&SyncNames {
                    entries: vec![(other, create())],
                })
            },
        ];
        for op in ops {
            let Op {
                kind,
                flags,
                object,
                offset,
                mtime,
                aux,
                ref body,
                payload,
            } = op;
            let incoming = Incoming {
                kind,
                flags,
                object,
                offset,
                mtime,
                aux,
                body,
                payload,
            };
            let outcomes = match kind {
                kind::PARK | kind::PLACE | kind::SYNC_NAMES => {
                    vec![target.step(&objects, &incoming)]
                }
                _ => vec![
                    apply(&objects, &incoming).map(drop),
                    target.live(&objects, &incoming).map(drop),
                ],
            };
            for outcome in outcomes {
                assert!(
                    matches!(outcome, Err(ApplyError::Nonsense(_))),
                    "{kind}: {outcome:?}"
                );
            }
            assert!(temp.path().join(HIDDEN).is_dir() && temp.path().join("file").exists());
        }
    }
}
