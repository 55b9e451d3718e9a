//! The limits of the HTTP servers.

use std::time::Duration;

/// The maximum number of connections to the public port, across all addresses.
pub const PUBLIC_CONNECTIONS: usize = 512;
/// The maximum number of connections per client to the public port, so that a client that never
/// completes its requests leaves slots for others.
pub const PUBLIC_PER_CLIENT: usize = 128;
/// The timeout for receiving a request head, counted from when its first byte could arrive.
pub const HEAD_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum size of a request head in bytes.
pub const HEAD_BYTES: usize = 16 << 10;
/// The maximum size of a PROXY protocol header in bytes. It has its own [`HEAD_TIMEOUT`].
pub const PROXY_HEADER_BYTES: usize = 4 << 10;
/// The timeout of the TLS handshake.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout of a metrics or status request, which has to query the engines or modules.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum lifetime of a connection, which carries one request. It exceeds the sum of the
/// timeouts above.
pub const CONNECTION_LIFETIME: Duration = Duration::from_secs(30);
/// The maximum number of concurrent metrics and status requests.
pub const CONCURRENT_QUERIES: usize = 2;
/// The maximum number of blocking threads of each runtime. It covers all workloads of the console
/// at once, so that none waits for another.
pub const BLOCKING_THREADS: usize = 20;
/// The timeout for an engine's metrics. An engine responds from memory unless it is stuck.
pub const ENGINE_TIMEOUT: Duration = Duration::from_secs(1);
/// The interval at which certificates and keys are checked for changes.
pub const RELOAD_INTERVAL: Duration = Duration::from_secs(30);
/// The interval at which an unusable port or file is tried again.
pub const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The time after which loading or creating certificates counts as blocked.
pub const REFRESH_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum size of a certificate or key file in bytes.
pub const MAX_FILE_BYTES: u64 = 1 << 20;
/// The pause after a failure to accept a connection, such as a lack of descriptors.
pub const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// The maximum number of evicted connections that a web process has not closed yet.
pub const EVICTED_CONNECTIONS: usize = 32;
/// The maximum size of a message to a web process in bytes. The largest contain support bundles.
pub const REPLY_BYTES: usize = 128 << 20;
/// The maximum address space of a web process in bytes, including the program.
pub const WEB_MEMORY_BYTES: u64 = 512 << 20;
/// The maximum number of descriptors of a web process. Each connection needs two.
pub const WEB_DESCRIPTORS: u64 = 2048;
/// The length to which the error messages of a web process are truncated.
pub const WEB_ERROR_BYTES: usize = 256;
/// The timeout for the start of a web process.
pub const WEB_START_TIMEOUT: Duration = Duration::from_secs(30);
/// The time after which a web process that does not take a connection is replaced.
pub const WEB_ACK_TIMEOUT: Duration = Duration::from_secs(5);
