//! The messages between a backup and its [helper](super::helper), which runs the same executable.
//! Each is one packet of JSON on a socket pair, with at most one file descriptor.

use super::coverage::Coverage;
use fsrepl_types::volume::VolumeOptions;
use rustix::fd::{BorrowedFd, OwnedFd};
use rustix::io::Errno;
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, SocketFlags, SocketType, recvmsg, sendmsg, socketpair,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::path::PathBuf;

const MAX_MESSAGE_BYTES: usize = 64 * 1024;

/// A message to the helper.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Instruction {
    /// Attach the accompanying mount to `path`.
    Directory { path: PathBuf },
    /// Provide the volume whose writable image is in the accompanying mount.
    Volume {
        node: PathBuf,
        options: VolumeOptions,
    },
    /// Run the command, with the accompanying descriptor as its standard input.
    Run,
}

/// The helper's only message, which it sends after the command has exited.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Report {
    Exited {
        /// The exit status of the command, or 128 plus the number of the signal that ended it.
        code: u8,
        /// The use of each volume's device and mount, by its device node.
        volumes: BTreeMap<PathBuf, Coverage>,
    },
    Failed {
        reason: String,
        hint: String,
    },
}

/// One end of the socket pair.
pub(super) struct Channel(pub OwnedFd);

impl Channel {
    pub fn create_pair() -> io::Result<(Channel, Channel)> {
        let (first, second) = socketpair(
            AddressFamily::UNIX,
            SocketType::SEQPACKET,
            SocketFlags::CLOEXEC,
            None,
        )?;
        Ok((Channel(first), Channel(second)))
    }

    pub fn send(&self, message: &impl Serialize, fd: Option<BorrowedFd<'_>>) -> io::Result<()> {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        if fd.is_some() && !control.push(SendAncillaryMessage::ScmRights(fd.as_slice())) {
            return Err(Errno::NOBUFS.into());
        }
        let bytes = serde_json::to_vec(message)?;
        rustix::io::retry_on_intr(|| {
            sendmsg(
                &self.0,
                &[IoSlice::new(&bytes)],
                &mut control,
                SendFlags::NOSIGNAL,
            )
        })?;
        Ok(())
    }

    /// Blocks until a message arrives. Returns `None` once the other end sends no more.
    pub fn receive<T: DeserializeOwned>(&self) -> io::Result<Option<(T, Option<OwnedFd>)>> {
        let mut bytes = vec![0; MAX_MESSAGE_BYTES];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let received = rustix::io::retry_on_intr(|| {
            recvmsg(
                &self.0,
                &mut [IoSliceMut::new(&mut bytes)],
                &mut control,
                RecvFlags::CMSG_CLOEXEC,
            )
        })?;
        let fd = control.drain().find_map(|message| match message {
            RecvAncillaryMessage::ScmRights(mut fds) => fds.next(),
            _ => None,
        });
        if received.bytes == 0 {
            return Ok(None);
        }
        Ok(Some((
            serde_json::from_slice(&bytes[..received.bytes])?,
            fd,
        )))
    }

    /// Makes the other end's next receive return `None`.
    pub fn stop_sending(&self) {
        // An error means that the other end is closed already.
        let _ = rustix::net::shutdown(&self.0, rustix::net::Shutdown::Write);
    }
}
