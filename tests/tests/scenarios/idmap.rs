//! An idmapped mount of the directory, as used for a container's volume. The container's root is
//! UID 100000 outside, and 0 on both disks.

use crate::LIMIT;
use std::process::Output;
use tests::lab::run_scenario;
use tests::machines::{Kernel, run_scenario_on_kernel};
use tests::pair::Pair;

/// A Perl script that creates an idmapped mount of `$ARGV[0]` at `/mnt`. Debian 12's mount(8)
/// cannot do that, so it calls `open_tree`, `mount_setattr` and `move_mount` by number.
const MOUNT_SCRIPT: &str = r#"
my $pid = open(my $child, "-|", "unshare", "--user", "sh", "-c", "echo; exec sleep 60") or die;
<$child>;
for (qw(uid gid)) {
    open(my $map, ">", "/proc/$pid/${_}_map") or die;
    syswrite($map, "0 100000 65536") or die "map: $!"
}
open(my $users, "<", "/proc/$pid/ns/user") or die; kill "KILL", $pid;
my ($none, $to, $idmap) = ("", "/mnt", pack("Q4", 0x100000, 0, 0, fileno $users));
my $tree = syscall(428, -100, $ARGV[0], 1);
syscall(442, $tree, $none, 0x1000, $idmap, 32) == 0
    and syscall(429, $tree, $none, -100, $to, 4) == 0 or die "mount: $!""#;

const WORKLOAD_SCRIPT: &str = r#"set -e; cd /mnt
as() { setpriv --reuid="$1" --regid="$1" --clear-groups sh -ec "$2"; }
as 100000 'umask 0; mkdir open
    for name in written cut grown by-root; do echo x > $name; chmod 6777 $name; done'
as 101000 'umask 22; echo x > open/own
    echo x >> written; truncate -s 1 cut; fallocate -l 9000 grown'
as 101000 'mkdir open/team; chmod 2775 open/team; setfacl -d -m u:100005:rx open/team'
if as 101000 'touch forbidden'; then exit 1; fi
echo x >> by-root; truncate -s 1 by-root; chown 100033 open
setfattr -n trusted.mark -v 1 cut; getfattr -m - cut | grep -q mark
[ -z "$(as 101000 'getfattr -m - cut')" ]
# The tree checker runs outside the engine's PID namespace, counts as unprivileged,
# and would not see this attribute.
setfattr -x trusted.mark cut"#;

const STAT_SCRIPT: &str =
    r#"cd "$0"; stat -c '%n %u:%g %a' open open/own written cut grown by-root"#;
const ON_DISK: &str = "open 33:0 777\n\
     open/own 1000:1000 644\n\
     written 0:0 777\n\
     cut 0:0 777\n\
     grown 0:0 777\n\
     by-root 0:0 6777";

fn create_idmapped_mount(pair: &Pair) -> Output {
    pair.a.try_run([
        "perl".as_ref(),
        "-e".as_ref(),
        MOUNT_SCRIPT.as_ref(),
        pair.dir_a.as_os_str(),
    ])
}

/// With idmapped mounts, the kernel sends no caller IDs. If the caller were assumed to be root, any
/// user could write to a set-UID program and keep the bit.
#[test]
fn owners_are_mapped_without_privilege_escalation() {
    run_scenario("idmap", LIMIT, |lab| {
        let mut pair = Pair::create_without_starting(lab);
        pair.start_with_mount_options(&["--idmap"]);
        let mounted = create_idmapped_mount(&pair);
        if !mounted.status.success() {
            assert!(
                pair.primary().stderr().contains("require Linux 6.12"),
                "{mounted:?}"
            );
            return testbed::skip("idmapped FUSE mounts need Linux 6.12 or later");
        }
        pair.a.run(["sh", "-c", WORKLOAD_SCRIPT]);
        assert!(
            pair.a
                .run(["sh", "-c", STAT_SCRIPT, "/mnt"])
                .contains("open/own 101000:101000")
        );
        pair.a.run(["umount", "/mnt"]);
        assert_eq!(
            pair.b
                .run([
                    "sh".as_ref(),
                    "-c".as_ref(),
                    STAT_SCRIPT.as_ref(),
                    pair.dir_b.as_os_str()
                ])
                .trim_end(),
            ON_DISK
        );
        pair.stop_and_compare();
    });
}

#[test]
fn linux_6_1_refuses_idmapped_mounts_but_replicates() {
    run_scenario_on_kernel("idmap-guest", Kernel::Linux6_1, 4 * LIMIT, |lab| {
        let mut pair = Pair::create_without_starting(lab);
        pair.start_with_mount_options(&["--idmap"]);
        let refused = create_idmapped_mount(&pair);
        let error = String::from_utf8_lossy(&refused.stderr);
        assert!(error.contains("mount: Invalid argument"), "{refused:?}");
        assert!(pair.primary().stderr().contains("require Linux 6.12"));
        std::fs::write(pair.mount_path().join("file"), "content").expect("write");
        pair.stop_and_compare();
    });
}
