//! The bounds and intervals of the comparison of hosts.

use std::time::Duration;

/// The number of files and directories in an inventory, which must fit in one message.
pub const MAX_FILES: usize = 10_000;
/// The depth of directories below a root. Each level needs a descriptor.
pub const MAX_DEPTH: usize = 32;
/// The size of a file that `align` copies or replaces. In Base64, it fits in one message.
pub const MAX_COPY_BYTES: u64 = 2 << 20;
/// The size above which only the sizes of two files are compared.
pub const MAX_DIGEST_BYTES: u64 = 512 << 20;
/// The output of a program that lists packages or locales.
pub const MAX_LISTING_BYTES: usize = 16 << 20;
/// The number of differences that a condition or a note names.
pub const MAX_NAMED: usize = 20;
/// The length of each list in a plan of `align`, which must fit in one response.
pub const MAX_PLAN_ITEMS: usize = 1000;

/// The age at which a new difference becomes a warning. Daily upgrades with Debian's random delays
/// reach both nodes within this time.
pub const GRACE_PERIOD: Duration = Duration::from_hours(48);
/// The time for a program that lists packages, or changes an account.
pub const COMMAND_TIMEOUT: Duration = Duration::from_secs(20);
/// The time for a search of the owners of a module's files.
pub const OWNER_SEARCH_TIMEOUT: Duration = Duration::from_hours(1);

/// The ratio of a pause to the time that the preceding work took. Scans and searches together stay
/// below 1 % of a core.
pub const PAUSE_FACTOR: u32 = 300;
pub const MIN_SCAN_PAUSE: Duration = Duration::from_secs(5);
/// It limits the pause after a scan that has read many files for the first time.
pub const MAX_SCAN_PAUSE: Duration = Duration::from_secs(60);
pub const MIN_OWNER_SEARCH_PAUSE: Duration = Duration::from_mins(10);
/// The time for which the programs of a module's units are remembered.
pub const UNIT_PROGRAMS_LIFETIME: Duration = Duration::from_secs(60);
/// The time after which the result of a comparison counts as unknown.
pub const REPORT_LIFETIME: Duration = Duration::from_mins(3);
/// The time for which a request waits for a scan that is in progress.
pub const SCAN_LOCK_TIMEOUT: Duration = Duration::from_secs(20);
/// The time for which a command waits for a new comparison, before it uses the previous one.
pub const REFRESH_TIMEOUT: Duration = Duration::from_secs(3);
