//! Keeps a mount busy, so that a plain `umount` fails. A script that runs
//! `umount DIR && rm -rf DIR` then deletes nothing.

use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::os::fd::BorrowedFd;
use std::os::unix::net::UnixStream;

/// A reference to a mount, which ends when this is dropped or the process dies.
///
/// It is a descriptor in a socket message that is never received. An open descriptor would be
/// listed in `/proc`, and whatever kills the users of the directory would kill this process too.
#[derive(Debug)]
pub(super) struct MountPin {
    _receiver: UnixStream,
}

impl MountPin {
    /// Pins the mount of `root`, which must be an `O_PATH` descriptor so that its release sends no
    /// request to the file system.
    pub fn new(root: BorrowedFd<'_>) -> io::Result<MountPin> {
        let (sender, receiver) = UnixStream::pair()?;
        let descriptors = [root];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        if !control.push(SendAncillaryMessage::ScmRights(&descriptors)) {
            return Err(io::Error::other("the SCM_RIGHTS buffer is too small"));
        }
        sendmsg(
            &sender,
            &[IoSlice::new(&[0])],
            &mut control,
            SendFlags::DONTWAIT,
        )?;
        Ok(MountPin {
            _receiver: receiver,
        })
    }
}
