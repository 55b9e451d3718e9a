//! The keys of replicated directories and volumes.

use super::super::with_witness;
use super::Class::{Creation, Live, Restart, Stopped};
use super::rig::{MODULE, Rig, wait_for_text};
use super::{Case, Suite};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use tests::cluster::Setup;
use tests::lab::Lab;

#[test]
fn replicated_directories() {
    DIRECTORIES.run_in_full_tier();
}

#[test]
fn volumes() {
    VOLUMES.run_in_full_tier();
}

/// Creates a cluster in which `$LAB/second` is a different directory on each node.
fn create_with_two_directories(lab: &Arc<Lab>) -> Rig {
    let setup = Setup {
        directories: 2,
        ..with_witness()
    };
    Rig::create(lab, setup)
}

/// Mounts the disk of `$LAB/second` on `$LAB/moved` too.
fn mount_on_new_path(rig: &Rig) {
    for (index, node) in rig.site.nodes.iter().enumerate() {
        let disk = node.backing_dirs()[1].display().to_string();
        rig.run_on(
            index,
            &format!("mkdir -p $LAB/moved; mount --bind {disk} $LAB/moved"),
        );
    }
}

pub(super) const DIRECTORIES: Suite = Suite {
    name: "c-keys-dirs",
    start: |lab| create_with_two_directories(lab).start_mirror(),
    cases: &[
        Case {
            keys: "replicate.exclude",
            class: Restart,
            change: |rig| rig.set_in_last(MODULE, "replicate", "exclude = ['/local']"),
            observe: |rig| {
                rig.run_on(0, "cd $LAB/second; echo x > local; echo x > shared");
                let exists = |name: &str| rig.path("b/second").join(name).exists();
                assert!(exists("shared") && !exists("local"));
            },
        },
        Case {
            keys: "replicate.name",
            class: Restart,
            change: |rig| rig.set_in_last(MODULE, "replicate", "name = 'renamed'"),
            observe: |rig| drop(rig.run_cli("verify ledger --directory renamed")),
        },
        Case {
            keys: "replicate.directory",
            class: Stopped,
            change: |rig| {
                mount_on_new_path(rig);
                rig.set_in_last(MODULE, "replicate", "directory = '$LAB/moved'");
            },
            observe: |rig| {
                rig.run_on(rig.primary(), "cd $LAB/moved; cp shared copy");
                assert_eq!(
                    rig.read("a/second/copy") + &rig.read("b/second/copy"),
                    "x\nx\n"
                );
            },
        },
        Case {
            keys: "replicate.require",
            class: Live,
            change: |rig| rig.set_in_last(MODULE, "replicate", "require = ['copy']"),
            observe: |rig| {
                rig.run_on(rig.primary(), "rm $LAB/moved/copy");
                rig.run_cli("stop ledger");
                let a = &rig.site.nodes[0];
                a.send_module_request("start", serde_json::json!({}));
                wait_for_text("the required path copy is missing", || {
                    rig.status(0).to_string()
                });
                assert!(rig.list_applications().is_empty());
            },
        },
    ],
};

const READ_MOUNT: &str = "findmnt -no FSTYPE,OPTIONS $LAB/mount";

fn read_image_metadata(rig: &Rig, node: &str) -> fs::Metadata {
    fs::metadata(rig.path(node).join("second/image")).expect("the image exists")
}

/// Checks that the volume has its first size, file system and content, also after a switchover.
fn assert_image_unchanged(rig: &mut Rig) {
    let primary = rig.swap();
    assert_eq!(read_image_metadata(rig, "a").len(), 32 << 20);
    assert!(rig.run_on(primary, READ_MOUNT).starts_with("ext4"));
    assert_eq!(rig.run_on(primary, "cat $LAB/mount/seed"), "first");
}

pub(super) const VOLUMES: Suite = Suite {
    name: "c-keys-volumes",
    start: |lab| {
        let rig = create_with_two_directories(lab);
        rig.set_module("replicate = [{ directory = '$LAB/data' }]");
        for index in 0..2 {
            // All hosts share `/dev`.
            let script = "mkdir -p /dev/understudy $LAB/first-mount $LAB/mount
                          mount -t tmpfs tmpfs /dev/understudy";
            rig.run_on(index, script);
        }
        rig.start_mirror()
    },
    cases: &[
        // A new volume, for which the keys of the class `creation` take effect.
        Case {
            keys: "volume.name",
            class: Restart,
            change: |rig| {
                rig.write("source/seed", "first");
                rig.set_module(
                    "[[volume]]\nname = 'disk'\nsize = '32MiB'\nfilesystem = 'ext4'\n\
                     copy_from = '$LAB/source'\nmount = '$LAB/first-mount'\n\
                     directory = '$LAB/second'",
                );
            },
            observe: |rig| {
                assert_eq!(rig.run_on(0, "cat $LAB/first-mount/seed"), "first");
                rig.wait_until_ok();
                assert_eq!(read_image_metadata(rig, "b").len(), 32 << 20);
            },
        },
        Case {
            keys: "volume.mount",
            class: Restart,
            change: |rig| rig.set_in_last(MODULE, "volume", "mount = '$LAB/mount'"),
            observe: |rig| {
                let script = "cat $LAB/mount/seed; ls $LAB/first-mount";
                assert_eq!(rig.run_on(0, script), "first");
            },
        },
        Case {
            keys: "volume.mount_options",
            class: Restart,
            change: |rig| rig.set_in_last(MODULE, "volume", "mount_options = ['noexec']"),
            observe: |rig| assert!(rig.run_on(0, READ_MOUNT).contains("noexec")),
        },
        Case {
            keys: "volume.thin",
            class: Restart,
            change: |rig| {
                assert!(read_image_metadata(rig, "a").blocks() * 512 >= 32 << 20);
                rig.set_in_last(MODULE, "volume", "thin = true");
            },
            observe: |rig| {
                rig.run_on(0, "fstrim $LAB/mount");
                assert!(read_image_metadata(rig, "a").blocks() * 512 < 16 << 20);
            },
        },
        Case {
            keys: "volume.name",
            class: Restart,
            change: |rig| rig.set_in_last(MODULE, "volume", "name = 'renamed'"),
            observe: |rig| {
                let script = "ls /dev/understudy/ledger; cat $LAB/mount/seed";
                assert_eq!(rig.run_on(0, script), "renamed\nfirst");
            },
        },
        Case {
            keys: "volume.directory",
            class: Stopped,
            change: |rig| {
                mount_on_new_path(rig);
                rig.set_in_last(MODULE, "volume", "directory = '$LAB/moved'");
            },
            observe: |rig| {
                let primary = rig.primary();
                rig.wait_for_output(primary, "findmnt -no FSTYPE $LAB/moved", "fuse");
                assert_eq!(rig.run_on(primary, "cat $LAB/mount/seed"), "first");
            },
        },
        Case {
            keys: "volume.size volume.copy_from",
            class: Creation,
            change: |rig| {
                rig.write("other/seed", "second");
                rig.set_in_last(
                    MODULE,
                    "volume",
                    "size = '320MiB'\ncopy_from = '$LAB/other'",
                );
            },
            observe: assert_image_unchanged,
        },
        Case {
            keys: "volume.filesystem",
            class: Stopped,
            change: |rig| rig.set_in_last(MODULE, "volume", "filesystem = 'xfs'"),
            observe: |rig| {
                let status = || format!("{} {}", rig.status(0), rig.status(1));
                wait_for_text("contains no xfs file system", status);
            },
        },
    ],
};
