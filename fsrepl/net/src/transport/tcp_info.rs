//! The `TCP_INFO` socket option, which has no safe wrapper.
#![allow(unsafe_code)]

use std::io;
use std::net::TcpStream;
use std::os::fd::AsRawFd;

/// The kernel's statistics for the sending direction of a TCP connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TcpSendStats {
    /// Bytes that the peer's TCP stack has acknowledged.
    pub bytes_acked: u64,
    /// True if sent data is still unacknowledged. Data that is queued because the peer engine is
    /// not reading does not count.
    pub has_unacked: bool,
    /// The number of consecutive retransmissions of the oldest unacknowledged segment.
    pub retransmits: u8,
}

/// Returns the send statistics of a connection, from `TCP_INFO`.
pub(super) fn read_tcp_send_stats(stream: &TcpStream) -> io::Result<TcpSendStats> {
    // `struct tcp_info` from <linux/tcp.h>, which is longer than libc's definition. `retransmits`
    // is a u8 at offset 2, `unacked` a u32 at 24, and `bytes_acked` a u64 at 120.
    let mut info = [0_u8; 128];
    let mut len = info.len() as libc::socklen_t;
    // SAFETY: the kernel writes at most `len` bytes into `info`, and both outlive the call.
    let ret = unsafe {
        libc::getsockopt(
            stream.as_raw_fd(),
            libc::IPPROTO_TCP,
            libc::TCP_INFO,
            info.as_mut_ptr().cast(),
            &raw mut len,
        )
    };
    if ret < 0 {
        return Err(io::Error::last_os_error());
    }
    if len as usize != info.len() {
        return Err(io::ErrorKind::Unsupported.into());
    }
    let bytes_acked = u64::from_ne_bytes(info[120..].try_into().expect("eight bytes"));
    Ok(TcpSendStats {
        bytes_acked,
        has_unacked: info[24..28] != [0; 4],
        retransmits: info[2],
    })
}
