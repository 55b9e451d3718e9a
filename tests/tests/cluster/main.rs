//! Cluster scenarios with two nodes and their daemons on separate test hosts. Each file covers one
//! failure or one feature.
//!
//! `tests/README.md` explains how to run a scenario and diagnose a failure.

mod access;
mod ack_async;
mod address_conflict;
mod address_lease;
mod application_killed;
mod automation;
mod auxiliary;
mod backoff;
mod backup;
mod boot_setting;
mod both_power_cut;
mod cache_loss;
mod check_fails;
mod client_network;
mod cloud_probes;
mod common;
mod config_apply;
mod config_pending;
mod conflict_copy;
mod connection_flood;
mod console;
mod console_acceptance;
mod console_access;
mod console_changes;
mod console_recovery;
mod containers;
mod daemon_killed;
mod databases;
mod dataless;
mod directory_added;
mod directory_held;
mod disk_faults;
mod disk_full;
mod disk_images;
mod encryption;
mod engine_killed;
mod etcd;
mod evidence;
mod failback;
mod farm;
mod fencing;
mod final_stop;
mod first_start;
mod flapping;
mod guests;
mod health_summary;
mod history;
mod holder;
mod host_gone;
mod isolated;
mod joining;
mod key_rotation;
mod link_cut;
mod live_settings;
mod loss_statement;
mod lossy_network;
mod maintenance;
mod many_modules;
mod mapped_writes;
mod monitoring;
mod nfs;
mod node_health;
mod node_replaced;
mod notifications;
mod one_network_cut;
mod paused;
mod read_requests;
mod refused_once;
mod repair;
mod repeated_swaps;
mod samba;
mod scripted_address;
mod secondary_killed;
mod several_directories;
mod single_instance;
mod snapshot_after_reboot;
mod snapshot_restore;
mod stale_instance;
mod state_directory_full;
mod stuck_daemon;
mod swap;
mod swap_fails;
mod tiebreaker;
mod unmounted;
mod volumes;
mod witness_down;
mod write_protection;

use std::time::Duration;

/// The default time limit of a scenario.
const SCENARIO_TIMEOUT: Duration = Duration::from_secs(150);
/// Timeout for clients to make the expected progress.
const WORK_TIMEOUT: Duration = Duration::from_secs(40);
