//! Scenarios: each file is one thing that goes wrong, or one thing that must work, with two real
//! hosts, the real binary, FUSE and TCP. `tests/README.md` says how to run one and read a failure.

mod ack_async;
mod ack_disk;
mod ack_fsync;
mod cache_loss;
mod conflict_copies;
mod content_alone;
mod degrade_and_return;
mod direct_writes;
mod directory_in_use;
mod directory_times;
mod disk_full_primary;
mod disk_full_secondary;
mod exchange;
mod excluded_names;
mod file_handles;
mod first_checkpoint;
mod followed_then_led;
mod histories;
mod idmap;
mod initial_copy;
mod kill9_primary;
mod kill9_secondary;
mod link_cut_both;
mod link_cut_one_way;
mod log_unread;
mod lonely_and_full;
mod low_memory;
mod many_open_files;
mod mapped_writes;
mod model;
mod mount_inside;
mod mysql;
mod narrow_path;
mod older_image;
mod out_of_band;
mod overlay;
mod panics;
mod posix;
mod postgres;
mod prefix;
mod primary_fails;
mod put_back;
mod receiver_read_only;
mod released;
mod repair;
mod restart_orders;
mod resync_holes;
mod resync_live;
mod resync_rate;
mod resync_without_room;
mod second_sender;
mod session_cut;
mod sigstop_primary;
mod sigstop_secondary;
mod slow_fsync_secondary;
mod snapshot_faults;
mod status_and_sync;
mod step_faults;
mod strangers;
mod terminations;
mod tmpfile;
mod transport;
mod unmounted_by_hand;
mod unmounted_disk;
mod unrelated_data;
mod verify;
mod version_skew;
mod wrong_key;

use std::time::Duration;

/// The deadline of a scenario without a reason of its own.
const LIMIT: Duration = Duration::from_secs(90);
/// Threads of the ledger application.
const THREADS: usize = 4;
/// How long the ledger application may take for what it is waited for.
const WORK: Duration = Duration::from_secs(40);
