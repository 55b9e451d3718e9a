//! Passes connections that the cluster daemon has accepted to the engine for which they are meant,
//! using `SCM_RIGHTS`. One port thus serves all modules, and replication traffic never passes
//! through the daemon.

use super::short_socket_path;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use std::fs::{self, File};
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::net::TcpStream;
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};

/// The payload that accompanies a descriptor: only the version of this protocol.
const PROTOCOL_VERSION: [u8; 1] = [1];

fn socket_path(run: &Path, name: &str) -> PathBuf {
    run.join(format!("{}.links", super::encode_file_stem(name)))
}

/// A Unix socket that receives TCP connections from the daemon, for an engine or for a pending
/// invitation to join the cluster. [`Receiver::close`] removes the socket file.
#[derive(Debug)]
pub struct Receiver {
    socket: UnixDatagram,
    path: PathBuf,
}

impl Receiver {
    /// Binds the socket that receives connections for the replica `name`.
    ///
    /// # Errors
    /// `run` does not exist or is not writable.
    pub fn bind(run: &Path, name: &str) -> io::Result<Receiver> {
        let path = socket_path(run, name);
        match fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let directory = File::open(run)?;
        let socket = UnixDatagram::bind(short_socket_path(&directory, &path))?;
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600))?;
        Ok(Receiver { socket, path })
    }

    /// Duplicates the socket for use in another thread.
    pub fn try_clone(&self) -> io::Result<Receiver> {
        Ok(Receiver {
            socket: self.socket.try_clone()?,
            path: self.path.clone(),
        })
    }

    /// Blocks until the next connection is handed over.
    pub fn accept(&self) -> io::Result<TcpStream> {
        let mut byte = [0u8; 1];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let mut parts = [IoSliceMut::new(&mut byte)];
        let flags = RecvFlags::CMSG_CLOEXEC;
        recvmsg(self.socket.as_fd(), &mut parts, &mut control, flags)?;
        let mut received = None;
        for message in control.drain() {
            if let RecvAncillaryMessage::ScmRights(descriptors) = message {
                received = descriptors.into_iter().next();
            }
        }
        match received {
            Some(descriptor) if byte == PROTOCOL_VERSION => Ok(TcpStream::from(descriptor)),
            _ => Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "the daemon's handoff message contained no socket descriptor",
            )),
        }
    }

    /// Removes the socket and wakes a thread blocked in [`Receiver::accept`], which gets an error.
    /// Returns false if that failed.
    pub fn close(&self) -> bool {
        let _ = fs::remove_file(&self.path);
        rustix::net::shutdown(&self.socket, rustix::net::Shutdown::Both).is_ok()
    }
}

/// Passes `stream` from the daemon to the engine of `name`, without blocking.
///
/// # Errors
/// No engine is listening, or its queue is full (`WouldBlock`). The caller still owns the
/// connection.
pub fn send_connection(run: &Path, name: &str, stream: &TcpStream) -> io::Result<()> {
    let directory = File::open(run)?;
    let socket = UnixDatagram::unbound()?;
    socket.connect(short_socket_path(&directory, &socket_path(run, name)))?;
    let descriptors = [stream.as_fd()];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !control.push(SendAncillaryMessage::ScmRights(&descriptors)) {
        return Err(io::Error::other(
            "the SCM_RIGHTS buffer is too small for a file descriptor",
        ));
    }
    sendmsg(
        socket.as_fd(),
        &[IoSlice::new(&PROTOCOL_VERSION)],
        &mut control,
        SendFlags::DONTWAIT,
    )?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Write};
    use std::net::TcpListener;

    #[test]
    fn connection_is_passed_with_unread_bytes() {
        let run = tempfile::tempdir().unwrap();
        let receiver = Receiver::bind(run.path(), "a/b").unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        client.write_all(b"before").unwrap();
        send_connection(run.path(), "a/b", &listener.accept().unwrap().0).unwrap();
        let mut accepted = receiver.accept().unwrap();
        let mut bytes = [0; 6];
        accepted.read_exact(&mut bytes).unwrap();
        assert_eq!(&bytes, b"before");
        assert!(send_connection(run.path(), "nobody", &accepted).is_err());
    }

    #[test]
    fn close_wakes_blocked_receiver() {
        let run = tempfile::tempdir().unwrap();
        let receiver = Receiver::bind(run.path(), "m").unwrap();
        let waiting = receiver.try_clone().unwrap();
        let thread = std::thread::spawn(move || waiting.accept().is_err());
        assert!(receiver.close());
        assert!(thread.join().unwrap());
    }
}
