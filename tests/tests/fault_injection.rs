//! Overlapping faults against real daemons, in every `ack` mode; see `docs/internals/testing.md`.

#[path = "fault_injection/controls.rs"]
mod controls;
#[path = "fault_injection/farm.rs"]
mod farm;
#[path = "fault_injection/latent/mod.rs"]
mod latent;
#[path = "fault_injection/partial_failures.rs"]
mod partial_failures;

use std::time::Duration;
use testbed::SlowSuite;
use tests::fault_injection::check::AckMode;
use tests::fault_injection::commands::Command;
use tests::fault_injection::driver::{self, Arbiter, Options};
use tests::lab::run_scenario;
use tests::slow_disk::Profile;

/// The number of faults injected per `ack` mode in the full test tier.
const FAULTS: u64 = 60;

const COMMANDS: SlowSuite = SlowSuite {
    name: "faults mixed with operator commands",
    files: &[],
};

fn read_env_number(variable: &str) -> Option<u64> {
    let text = std::env::var(variable).ok()?;
    let number = text.parse();
    Some(number.unwrap_or_else(|_| panic!("{variable} is `{text}`; use a number")))
}

fn read_env_list(variable: &str) -> Option<Vec<String>> {
    let text = std::env::var(variable).ok()?;
    Some(text.split(',').map(str::to_owned).collect())
}

/// `UNDERSTUDY_FAULT_DIRECTORIES` overrides the number of `directories`.
fn assert_survives_faults(ack: AckMode, directories: u64, disk_profile: Option<Profile>) {
    let suffix = disk_profile.map_or("", |_| "-slow");
    run_variant(ack, directories, suffix, |options| {
        options.disk_profile = disk_profile
    });
}

fn run_variant(ack: AckMode, directories: u64, suffix: &str, adjust: impl FnOnce(&mut Options)) {
    let name = ack.as_str();
    if let Some(modes) = read_env_list("UNDERSTUDY_FAULT_ACK") {
        assert!(
            modes
                .iter()
                .all(|mode| ["fsync", "memory", "disk", "async"].contains(&mode.as_str())),
            "UNDERSTUDY_FAULT_ACK is {modes:?}; use fsync, memory, disk or async"
        );
        if !modes.iter().any(|mode| mode == name) {
            return testbed::skip("mode not selected by UNDERSTUDY_FAULT_ACK");
        }
    }
    let faults = read_env_number("UNDERSTUDY_FAULTS")
        .unwrap_or(testbed::scale_case_count_to_test_tier(FAULTS));
    let mut options = Options {
        // Each `ack` mode starts at a different round number, so that one seed gives four different
        // fault schedules.
        first_round: read_env_number("UNDERSTUDY_FAULT_ROUND").unwrap_or(ack as u64 * 10_000 + 1),
        directories: read_env_number("UNDERSTUDY_FAULT_DIRECTORIES").unwrap_or(directories)
            as usize,
        excluded_kinds: read_env_list("UNDERSTUDY_FAULT_EXCLUDE").unwrap_or_default(),
        ..Options::new(
            ack,
            tests::rng::choose_and_print_seed("fault injection"),
            faults,
        )
    };
    let limit = Duration::from_secs(600 + 30 * faults);
    adjust(&mut options);
    run_scenario(&format!("faults-{name}{suffix}"), limit, move |lab| {
        driver::run_fault_rounds(lab, options)
    });
}

#[test]
fn fsync_ack_mode_survives_faults() {
    assert_survives_faults(AckMode::Fsync, 3, None);
}

#[test]
fn fsync_ack_mode_survives_faults_on_cloud_disks() {
    assert_survives_faults(AckMode::Fsync, 3, Some(Profile::CLOUD));
}

#[test]
fn memory_ack_mode_survives_faults() {
    assert_survives_faults(AckMode::Memory, 1, None);
}

#[test]
fn memory_ack_mode_survives_faults_on_hard_disks() {
    assert_survives_faults(AckMode::Memory, 1, Some(Profile::HDD));
}

#[test]
fn disk_ack_mode_survives_faults() {
    assert_survives_faults(AckMode::Disk, 1, None);
}

#[test]
fn async_ack_mode_survives_faults() {
    assert_survives_faults(AckMode::Async, 1, None);
}

#[test]
fn default_cluster_survives_faults() {
    run_variant(AckMode::Fsync, 1, "-default", |options| {
        options.arbiter = Arbiter::Operator
    });
}

/// ARP passes through every partition, so no split brain is exempt.
#[test]
fn cluster_with_a_tiebreaker_survives_faults() {
    run_variant(AckMode::Disk, 1, "-tiebreaker", |options| {
        options.arbiter = Arbiter::Tiebreaker
    });
}

#[test]
fn recovery_points_survive_faults() {
    run_variant(AckMode::Memory, 2, "-points", |options| {
        options.has_points = true
    });
}

#[test]
fn recovery_points_of_a_volume_survive_faults() {
    run_variant(AckMode::Disk, 2, "-volume-points", |options| {
        options.has_points = true;
        options.needs_volume = true;
    });
}

#[test]
fn operations_survive_faults_with_ack_disk() {
    if COMMANDS.should_run() {
        run_variant(AckMode::Disk, 2, "-commands", |options| {
            options.has_commands = true
        });
    }
}

#[test]
fn operations_survive_faults_with_ack_fsync() {
    if COMMANDS.should_run() {
        run_variant(AckMode::Fsync, 3, "-commands", |options| {
            options.has_commands = true
        });
    }
}

#[test]
fn moves_survive_faults() {
    if COMMANDS.should_run() {
        run_variant(AckMode::Disk, 1, "-moves", |options| {
            options.opening = Some(Command::Move)
        });
    }
}

#[test]
fn conversions_survive_faults() {
    if COMMANDS.should_run() {
        run_variant(AckMode::Disk, 3, "-conversions", |options| {
            options.opening = Some(Command::Convert)
        });
    }
}

#[test]
fn restores_without_preserving_survive_faults() {
    if COMMANDS.should_run() {
        run_variant(AckMode::Disk, 2, "-overwrites", |options| {
            options.opening = Some(Command::Overwrite)
        });
    }
}
