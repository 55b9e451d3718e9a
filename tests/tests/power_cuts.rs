//! Power cuts of two virtual machines whose disks drop unflushed writes.
//!
//! `UNDERSTUDY_POWER_CUTS=N` sets the number of rounds of each test, and `UNDERSTUDY_SEED=N`
//! repeats a run.

use std::time::Duration;
use tests::lab::run_scenario;
use tests::machines::{
    Filesystem, GUESTS, Kernel, PowerCutPair, PowerCutSetup, Volume, random_power_cut_sequence,
};
use tests::rng::{Rng, choose_and_print_seed};

/// The default number of cuts, which covers every kind. `UNDERSTUDY_POWER_CUTS=20` takes seven
/// minutes on two otherwise idle cores.
const DEFAULT_CUTS: usize = 10;
/// The time limits are generous, because guests are slow and the host may be busy.
const SETUP_TIMEOUT: Duration = Duration::from_secs(300);
const TIMEOUT_PER_CUT: Duration = Duration::from_secs(90);

const DIRECTORY: PowerCutSetup = PowerCutSetup {
    kernel: Kernel::Linux6_1,
    ack: "memory",
    volume: None,
};
const EXT4: Volume = Volume {
    filesystem: Filesystem::Ext4,
    size_mib: 128,
    is_thin: false,
};
/// `mkfs.xfs` needs at least 300 MiB.
const XFS: Volume = Volume {
    filesystem: Filesystem::Xfs,
    size_mib: 320,
    is_thin: false,
};

fn make_thin(volume: Volume) -> Volume {
    Volume {
        is_thin: true,
        ..volume
    }
}

fn volume_setup(kernel: Kernel, volume: Volume) -> PowerCutSetup {
    PowerCutSetup {
        kernel,
        ack: "fsync",
        volume: Some(volume),
    }
}

fn configured_power_cut_count() -> usize {
    let number = |text: String| text.parse().expect("UNDERSTUDY_POWER_CUTS is a number");
    std::env::var("UNDERSTUDY_POWER_CUTS").map_or(DEFAULT_CUTS, number)
}

#[test]
fn flushed_data_and_dirty_regions_survive_power_cuts() {
    run_power_cuts(DIRECTORY);
}

#[test]
fn thick_ext4_volume_survives_power_cuts_on_linux_6_1() {
    run_power_cuts(volume_setup(Kernel::Linux6_1, EXT4));
}

#[test]
fn thin_ext4_volume_survives_power_cuts_on_linux_6_12() {
    run_power_cuts(volume_setup(Kernel::Linux6_12, make_thin(EXT4)));
}

#[test]
fn thin_xfs_volume_survives_power_cuts_on_linux_6_1() {
    run_power_cuts(volume_setup(Kernel::Linux6_1, make_thin(XFS)));
}

#[test]
fn thick_xfs_volume_survives_power_cuts_on_linux_6_12() {
    run_power_cuts(PowerCutSetup {
        ack: "memory",
        ..volume_setup(Kernel::Linux6_12, XFS)
    });
}

fn run_power_cuts(setup: PowerCutSetup) {
    if !GUESTS.should_run() {
        return;
    }
    let cuts = configured_power_cut_count();
    run_scenario(
        "power",
        SETUP_TIMEOUT + TIMEOUT_PER_CUT * cuts as u32,
        move |lab| {
            let seed = choose_and_print_seed("power cuts");
            let kinds = random_power_cut_sequence(cuts, &mut Rng::new(seed));
            let mut pair = PowerCutPair::start(lab, setup, seed);
            for (n, kind) in kinds.into_iter().enumerate() {
                eprintln!("cut {} of {cuts}", n + 1);
                pair.run_power_cut_cycle(kind);
            }
            pair.stop_and_compare_disks();
        },
    );
}

#[test]
fn checker_detects_ignored_flushes() {
    run_with_ignored_flushes(DIRECTORY);
}

#[test]
fn checker_detects_ignored_flushes_of_a_volume() {
    run_with_ignored_flushes(volume_setup(Kernel::Linux6_1, EXT4));
}

/// Negative control: fsck must report a wrong link count.
#[test]
fn checker_detects_a_damaged_volume() {
    run_scenario("fsck", SETUP_TIMEOUT, |lab| {
        let host = lab.start_host("a");
        for (filesystem, damage) in [
            (Filesystem::Ext4, "debugfs -w -R 'sif / links_count 9'"),
            (
                Filesystem::Xfs,
                "xfs_db -x -c 'path /' -c 'write core.nlinkv2 9'",
            ),
        ] {
            let image = host.dir.join(filesystem.as_str());
            let run =
                |command: &str| host.run(["sh", "-c", &format!("{command} {}", image.display())]);
            run("truncate -s 320M");
            run(&format!("mkfs.{}", filesystem.as_str()));
            assert_eq!(filesystem.find_damage(&host, &image), None);
            run(damage);
            assert!(filesystem.find_damage(&host, &image).is_some());
        }
    });
}

/// Regression test: a state that any crash of XFS can leave was reported as damage.
#[test]
fn incomplete_xfs_attribute_is_no_damage_and_hides_none() {
    run_scenario("fsck-attr", SETUP_TIMEOUT, |lab| {
        let host = lab.start_host("a");
        let image = host.dir.join("image");
        let run = |command: &str| host.run(["sh", "-c", &format!("{command} {}", image.display())]);
        run("truncate -s 320M");
        run("mkfs.xfs");
        Filesystem::Xfs.inspect_image(&host, &image, |root| {
            let file = std::fs::File::create(root.join("file")).expect("create a file");
            let flags = rustix::fs::XattrFlags::empty();
            rustix::fs::fsetxattr(file, "user.large", &[1; 1000], flags).expect("set an attribute");
        });
        run("xfs_db -x -c 'path /file' -c 'ablock 0' -c 'write entries[0].incomplete 1'");
        run("! xfs_repair -fn");
        assert_eq!(Filesystem::Xfs.find_damage(&host, &image), None);
        run("xfs_db -x -c 'path /file' -c 'write core.nlinkv2 9'");
        assert!(Filesystem::Xfs.find_damage(&host, &image).is_some());
    });
}

/// Negative control: the checker must report missing data if the disks ignore flushes.
fn run_with_ignored_flushes(setup: PowerCutSetup) {
    if !GUESTS.should_run() {
        return;
    }
    run_scenario("lying", SETUP_TIMEOUT + TIMEOUT_PER_CUT, move |lab| {
        let mut pair = PowerCutPair::start(lab, setup, choose_and_print_seed("lying disks"));
        let (flushed, missing) = pair.cut_power_while_disks_ignore_flushes();
        eprintln!(
            "{flushed} flushed, {} missing, for example {:?}",
            missing.len(),
            missing.first()
        );
        assert!(
            flushed > 0 && !missing.is_empty(),
            "none of {flushed} flushed versions is missing, although all flushes were ignored"
        );
    });
}
