//! Clusters: each file is one thing that goes wrong, or one thing that must work, with two nodes and their daemons on real
//! hosts. `tests/README.md` says how to run one and read a failure.

mod ack_async;
mod application_killed;
mod both_power_cut;
mod cache_loss;
mod check_fails;
mod conflict_copy;
mod console;
mod containers;
mod daemon_killed;
mod databases;
mod directory_held;
mod disk_full;
mod engine_killed;
mod etcd;
mod failback;
mod farm;
mod fencing;
mod first_start;
mod flapping;
mod folder_full;
mod guests;
mod holder;
mod host_gone;
mod isolated;
mod joining;
mod link_cut;
mod many_modules;
mod mapped_writes;
mod nfs;
mod node_replaced;
mod one_network_cut;
mod paused;
mod put_back;
mod refused_once;
mod repair;
mod samba;
mod scripted_address;
mod secondary_killed;
mod several_directories;
mod snapshot_after_reboot;
mod stale_instance;
mod stories;
mod strangers;
mod swap;
mod swap_fails;
mod swapped_often;
mod tiebreaker;
mod told;
mod unmounted;
mod witness_away;
mod words;

use std::time::Duration;

/// The deadline of a scenario without a reason of its own.
const LIMIT: Duration = Duration::from_secs(150);
/// How long clients may take for what they are waited for.
const WORK: Duration = Duration::from_secs(40);
