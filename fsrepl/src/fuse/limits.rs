//! The bounds and timeouts of the FUSE front end.

use std::time::Duration;

/// How long a search for holes waits for the writeback that an old kernel may have queued. After
/// that, the pages in question count as data.
pub const QUEUED_WRITEBACK_TIMEOUT: Duration = Duration::from_millis(5);
/// The interval at which the kernel's number of pending requests is read during that wait.
pub const QUEUED_WRITEBACK_POLL_INTERVAL: Duration = Duration::from_micros(100);
