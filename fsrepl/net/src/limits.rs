//! The size limits and timeouts of connections.

use std::time::Duration;

/// Maximum payload bytes per frame. It is small enough for encrypting, sending, decrypting and
/// applying to overlap.
pub const FRAME_PAYLOAD: usize = 128 * 1024;
/// Maximum body bytes per frame (the MessagePack part of infrequent messages).
pub const FRAME_BODY: usize = 1024 * 1024;
/// Maximum size of an encrypted frame on the wire, including its length field.
pub const FRAME_TOTAL: usize = 4 + 64 + FRAME_BODY + FRAME_PAYLOAD + 16;
/// Frames encrypted with one key before both ends switch to the next key (2 TiB of full frames).
pub const FRAMES_PER_KEY: u64 = 1 << 24;
/// Initial size in bytes of a connection's receive buffer.
pub const RECEIVE_BUFFER: usize = 256 * 1024;
/// Maximum size in bytes of a connection's receive buffer.
pub const RECEIVE_BUFFER_MAX: usize = 2 * FRAME_TOTAL;
/// Maximum bytes of application data in a handshake.
pub const MAX_HELLO_BYTES: usize = 512 * 1024;
/// Maximum length of the reason in a refusal sent to the peer.
pub const MAX_REFUSAL_LEN: usize = 1024;
/// Maximum size of a key file in bytes.
pub const MAX_KEY_FILE_BYTES: u64 = 64 * 1024;
/// Maximum keys per key file. Key rotation needs two.
pub const MAX_KEYS: usize = 16;
/// Minimum interval between log lines about the same kind of error that an unauthenticated client
/// can trigger at will.
pub const LOG_RATE_LIMIT_INTERVAL: Duration = Duration::from_secs(10);
/// The number of entries in each io_uring of a connection.
pub const RING_ENTRIES: u32 = 4;
/// Maximum bytes per io_uring request, which is the kernel's limit for one call.
pub const RING_REQUEST: usize = 0x7fff_f000;
/// Encrypted bytes in the send queue at which writers block. The last frame appended may exceed it,
/// and one batch of the same size may be in transmission.
pub const SEND_QUEUE_BYTES: usize = 256 * 1024;
/// Longest time for which a write that was already acknowledged to the application is buffered, to
/// be sent to the secondary together with later ones.
pub const SEND_DELAY: Duration = Duration::from_millis(20);
/// Batches that one writer sends before it hands the send queue over to its background thread.
pub const INLINE_SENDS: usize = 4;
