//! Power failure tests with virtual machines. Two QEMU guests (software emulation, Debian's kernel)
//! are connected by a network, and their disks lose unflushed writes.
//!
//! - `disk` simulates a disk with a volatile write cache, and `nbd` exports it to a guest.
//! - `archive` and `initrd` build the boot image.
//! - `machine` starts a guest, cuts its power and communicates with it; `guest_agent` is the other
//!   end, inside the guest.
//! - `record` tracks the acknowledged writes and checks that they survive.
//! - `resync_scope` predicts how much a resync must compare.
//! - `volume` describes a volume and checks its file system on the host.
//! - `power_cut_pair` drives a pair through power cuts and checks the outcome.
//! - `guest_scenario` runs a complete scenario inside one guest.

mod archive;
mod disk;
pub mod guest_agent;
mod guest_scenario;
pub mod initrd;
mod machine;
mod nbd;
mod power_cut_pair;
mod record;
mod resync_scope;
mod volume;

pub use disk::{CacheLoss, Disk};
pub use guest_scenario::{
    run_scenario_in_guest, run_scenario_on_kernel, run_volume_scenario_in_guest,
};
pub use initrd::Kernel;
pub use machine::{Clock, GUEST_TIMEOUT, Hardware, Machine, Storage};
pub use nbd::serve_nbd;
pub use power_cut_pair::{PowerCutKind, PowerCutPair, PowerCutSetup, random_power_cut_sequence};
pub use volume::{Filesystem, VOLUME_MOUNT, Volume};

/// The tests that boot a guest in QEMU.
pub const GUESTS: testbed::SlowSuite = testbed::SlowSuite {
    name: "emulated guests",
    files: &[
        "/usr/bin/virsh",
        "/usr/sbin/libvirtd",
        "/usr/sbin/rpc.nfsd",
        "target/tools/bin/qemu-ga",
        "target/tools/guests/ready",
        "target/tools/qemu",
    ],
};

/// The QEMU that `tests/setup --full` has unpacked.
pub const QEMU: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../target/tools/qemu/bin/qemu-system-x86_64"
);
const VIRTIOFSD: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../target/tools/qemu/lib/qemu/virtiofsd"
);
