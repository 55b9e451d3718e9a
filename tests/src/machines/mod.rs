//! Virtual machines whose power is cut: QEMU without hardware support, Debian's kernel, a disk that drops what was not
//! flushed, and two of them with a network between.
//!
//! `disk` is the disk with its volatile cache and `nbd` the way a machine reaches it; `archive` and `initrd` make what a
//! machine boots; `machine` starts it, cuts its power and talks to it; `inside` is the other end of that talk, within the
//! machine; `record` is what the test was told and must find again; `stand` what a resync has to compare by the table; `story` a pair, its cuts and what is expected then.
//! `elsewhere` runs a whole scenario within one machine.

mod archive;
mod disk;
mod elsewhere;
pub mod initrd;
pub mod inside;
mod machine;
mod nbd;
mod record;
mod stand;
mod story;

pub use disk::{Cut, Disk};
pub use elsewhere::scenario_in_guest;
pub use nbd::serve;
pub use story::{Kind, Story, deck};

/// The tests that boot a guest in QEMU.
pub const GUESTS: testbed::SlowSuite = testbed::SlowSuite {
    name: "emulated guests",
    files: &[
        "/usr/bin/qemu-system-x86_64",
        "/usr/bin/virsh",
        "/usr/sbin/libvirtd",
        "/usr/sbin/rpc.nfsd",
        "target/tools/bin/qemu-ga",
        "target/tools/guest/ready",
    ],
};
