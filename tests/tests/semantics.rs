//! Checks the statements of `docs/semantics.md` that a comparison with a plain directory cannot:
//! the documented differences, and the state of the secondary.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;
use tests::engine::{DEFAULT_TIMEOUT, EngineBuilder, poll_until_some, understudy_command};
use tests::hosts::Host;
use tests::lab::{Lab, run_scenario};
use tests::pair::Pair;

const LIMIT: Duration = Duration::from_secs(240);

/// Evaluates an expression in a new directory that contains the open file `f`, and
/// prints the value or the name of the error.
const EVALUATE: &str = "
import errno, fcntl, mmap, struct, sys, tempfile
from os import *
from subprocess import getoutput as sh
def become_user(): setgroups([]); setgid(1234); setuid(1234)
def set_capability(): setxattr(f, 'security.capability', struct.pack('<5I', 0x2000000, 1, 0, 0, 0))
def mode(): return sh('stat --cached=never -c %a f')
chdir(tempfile.mkdtemp(dir=sys.argv[1])); chmod('.', 0o777); umask(0)
f = open('f', O_RDWR | O_CREAT, 0o666); pwrite(f, b'x' * 8192, 0)
exec(sys.argv[2])
try: print(eval(sys.argv[3]))
except OSError as error: print(errno.errorcode[error.errno])
";

/// Runs the Python statements `setup`, which must succeed, and returns the result of `expression`.
fn evaluate(host: &Host, dir: &Path, setup: &str, expression: &str) -> String {
    let dir = dir.to_string_lossy();
    let output = host.run(["/usr/bin/python3", "-c", EVALUATE, &dir, setup, expression]);
    output.trim().to_owned()
}

fn run_script(host: &Host, dir: &Path, script: &str) -> String {
    host.run(["sh", "-ec", &format!("cd {}; {script}", dir.display())])
}

/// Returns a stopped pair whose nodes each have an ext4 file system of their own.
fn create_pair(lab: &Arc<Lab>) -> Pair {
    let (a, b) = (lab.start_host("a"), lab.start_host("b"));
    let [dir_a, dir_b] =
        [&a, &b].map(|host| host.create_small_disk("disk", "ext4", 96).join("data"));
    Pair::create_on_hosts(lab, a, b, dir_a, dir_b)
}

/// Each entry is the setup, the expression and its documented result.
const DIFFERENCES: &[(&str, &str, &str)] = &[
    // Unsupported features: birth time, FS_IOC_FIEMAP, FICLONE, FS_IOC_GETVERSION and fs-verity.
    ("", "sh('stat -c %w f')", "-"),
    ("", "fcntl.ioctl(f, 0xc020660b, bytes(32))", "ENOTSUP"),
    (
        "g = open('g', O_RDWR | O_CREAT)",
        "fcntl.ioctl(g, 0x40049409, f)",
        "ENOTSUP",
    ),
    ("", "fcntl.ioctl(f, 0x80087601, bytes(8))", "ENOTTY"),
    ("", "fcntl.ioctl(f, 0x40806685, bytes(128))", "ENOTTY"),
    // Errors that are reported later.
    (
        "sh('chattr +i f'); f = open('f', O_RDWR)",
        "write(f, b'y')",
        "EPERM",
    ),
    (
        "sh('chattr +a f'); f = open('f', O_RDWR)",
        "write(f, b'y')",
        "EPERM",
    ),
    (
        "sh('chattr +i f'); m = mmap.mmap(f, 1); m[0] = 1",
        "m.flush()",
        "EPERM",
    ),
    // Different results.
    (
        "f = open('f', O_RDWR | O_DIRECT)",
        "write(f, memoryview(bytes(4097))[1:])",
        "4096",
    ),
    (
        "f = open('f', O_RDWR | O_DIRECT)",
        "pwrite(f, bytes(4096), 1)",
        "EINVAL",
    ),
    (
        "f = open('f', O_RDWR | O_DIRECT)",
        "write(f, bytes(4095))",
        "EINVAL",
    ),
    (
        "d = open('.', O_RDONLY)",
        "lseek(d, 1 << 20, SEEK_DATA)",
        "ENXIO",
    ),
    ("lseek(f, 1 << 60, SEEK_SET)", "write(f, b'y')", "EFBIG"),
    ("", "sh('stat -f -c %t .')", "65735546"),
    ("", "pathconf('.', 'PC_LINK_MAX')", "127"),
    // Privileges.
    (
        "chmod(f, 0o6777); become_user(); chown(f, -1, -1)",
        "mode()",
        "777",
    ),
    (
        "chmod(f, 0o6777); set_capability(); write(f, b'y')",
        "mode(), listxattr(f)",
        "('777', [])",
    ),
];

/// Like [`DIFFERENCES`], for behaviour that a local file system shares.
const LOCAL_BEHAVIOUR: &[(&str, &str, &str)] = &[
    (
        "set_capability(); become_user(); write(f, b'y')",
        "listxattr(f)",
        "[]",
    ),
    (
        "sh('mknod n c 1 3'); setxattr('n', 'trusted.a', b'1')",
        "getxattr('n', 'trusted.a')",
        "b'1'",
    ),
    (
        "import subprocess as s; sh('cp /bin/cat .'); p = s.Popen('./cat', stdin=s.PIPE)",
        "open('cat', O_WRONLY)",
        "ETXTBSY",
    ),
    (
        "import resource as r; r.setrlimit(r.RLIMIT_FSIZE, (9, 9))",
        "pwrite(f, b'y', 9)",
        "EFBIG",
    ),
    (
        "sh('for p in 1 2 3 4; do for n in $(seq 50); do echo >> g; done & done; wait')",
        "stat('g').st_size",
        "200",
    ),
    (
        "fcntl.flock(f, fcntl.LOCK_EX)",
        "sh('flock -n f true; echo $?')",
        "1",
    ),
    (
        "fcntl.lockf(f, fcntl.LOCK_EX)",
        "fcntl.fcntl(f, fcntl.F_OFD_SETLK, bytes(32))",
        "EAGAIN",
    ),
];

#[test]
fn documented_results_and_differences_hold() {
    run_scenario("differences", LIMIT, |lab| {
        let mut pair = create_pair(lab);
        pair.start();
        let plain = pair.a.dir.join("disk");
        let mut wrong = Vec::new();
        for (dir, cases) in [
            (&pair.dir_a, DIFFERENCES),
            (&pair.dir_a, LOCAL_BEHAVIOUR),
            (&plain, LOCAL_BEHAVIOUR),
        ] {
            for (setup, expression, expected) in cases {
                let result = evaluate(&pair.a, dir, setup, expression);
                if result != *expected {
                    wrong.push(format!(
                        "{dir:?}: {setup}; {expression} is {result}, not {expected}"
                    ));
                }
            }
        }
        assert!(wrong.is_empty(), "{wrong:#?}");
        // The store to the mapping of an immutable file fails one `sync`, and stays in the cache.
        let sync = understudy_command(&pair.a).args(["sync", "pair"]).output();
        assert!(!sync.expect("run nsenter").status.success());
        run_script(
            &pair.a,
            &pair.dir_a,
            "for f in */f; do dd if=$f iflag=nocache count=0; done",
        );
        pair.stop_and_compare();
    });
}

#[test]
fn capabilities_and_groups_of_invisible_callers_do_not_preserve_setgid() {
    const MEMBER: &str = "setpriv --reuid 1234 --regid 1234 --groups 77";
    const CAPABLE: &str = "setpriv --reuid 1234 --regid 1234 --clear-groups \
         --inh-caps +fsetid --ambient-caps +fsetid";
    const CREATE: &str = "perl -MFcntl -e 'umask 0; sysopen F, q(f), O_CREAT, 02755 or die'; \
         stat -c %a f; rm f";
    run_scenario("callers", LIMIT, |lab| {
        let mut pair = create_pair(lab);
        pair.start();
        for (dir, expected) in [(&pair.a.dir.join("disk"), "2755\n"), (&pair.dir_a, "755\n")] {
            let create = |caller: &str| run_script(&pair.a, dir, &format!("{caller} {CREATE}"));
            run_script(&pair.a, dir, "chgrp 77 .; chmod 2777 .");
            assert_eq!(create(CAPABLE), expected);
            assert_eq!(create(&format!("unshare --pid --fork {MEMBER}")), "2755\n");
            // This process is outside the engine's PID namespace.
            let outside = Command::new("sh")
                .args(["-ec", &format!("{MEMBER} {CREATE}")])
                .current_dir(pair.a.path_from_test_process(dir))
                .output()
                .expect("run sh");
            assert_eq!(outside.stdout, expected.as_bytes(), "{outside:?}");
        }
    });
}

#[test]
fn data_of_a_failed_write_leaves_the_page_cache() {
    run_scenario("failed-write", LIMIT, |lab| {
        let mut pair = create_pair(lab);
        pair.start();
        let (path, content) = (pair.mount_path().join("f"), [1; 8192]);
        fs::write(&path, content).expect("write");
        let file = fs::File::options().write(true).open(&path).expect("open");
        run_script(&pair.a, &pair.dir_a, "chattr +i f; cat f");
        for length in [1, content.len()] {
            file.write_at(&vec![2; length], 0)
                .expect_err("the file is immutable");
            let is_intact = || (fs::read(&path).expect("read") == content).then_some(());
            poll_until_some(DEFAULT_TIMEOUT, is_intact).expect("the rejected data disappears");
        }
    });
}

#[test]
fn reserved_blocks_are_left_to_root() {
    run_scenario("reserved-blocks", LIMIT, |lab| {
        let mut pair = create_pair(lab);
        pair.primary = Some(pair.primary_engine_command().args(["--alone"]).spawn());
        pair.primary().wait_ready();
        let fill = "[write(f, bytes(1 << 20)) for _ in range(96)]";
        assert_eq!(
            evaluate(&pair.a, &pair.dir_a, "become_user()", fill),
            "ENOSPC"
        );
        let space = rustix::fs::statvfs(pair.mount_path()).expect("statvfs");
        assert!(space.f_bavail * space.f_frsize < 2 << 20);
        fs::write(pair.mount_path().join("root"), vec![0; 3 << 20]).expect("use reserved blocks");
    });
}

/// Regression test: the pages were written back with root's credentials.
#[test]
fn shared_mapping_of_a_user_leaves_the_reserved_blocks_to_root() {
    run_scenario("reserved-mapping", LIMIT, |lab| {
        let mut pair = create_pair(lab);
        pair.primary = Some(pair.primary_engine_command().args(["--alone"]).spawn());
        pair.primary().wait_ready();
        for (owner, mode) in [(0, "666"), (1234, "600"), (1234, "4700")] {
            let setup = format!(
                "ftruncate(f, 96 << 20); fchown(f, {owner}, {owner}); fchmod(f, 0o{mode}); \
                 become_user(); m = mmap.mmap(f, 0); m.write(b'y' * len(m))\n\
                 try: m.flush(); exit(1)\n\
                 except OSError as error: assert error.errno == errno.ENOSPC"
            );
            assert_eq!(evaluate(&pair.a, &pair.dir_a, &setup, "mode()"), mode);
            fs::write(pair.mount_path().join("root"), vec![0; 3 << 20])
                .expect("use reserved blocks");
            run_script(&pair.a, &pair.dir_a, "truncate -s 0 root */f");
        }
    });
}

#[test]
fn mount_inherits_the_options_of_the_backing_mount() {
    run_scenario("mount-options", LIMIT, |lab| {
        let host = lab.start_host("a");
        let dir = host.create_small_disk("disk", "ext4", 16).join("data");
        run_script(&host, &host.dir, "mkdir disk/data");
        for options in ["rw,relatime", "ro,nosuid,nodev,noexec,noatime"] {
            run_script(
                &host,
                &host.dir,
                &format!("mount -o remount,bind,{options} disk"),
            );
            let mount = EngineBuilder::new(&host, "mount", &dir);
            let mut engine = mount.args(["--passthrough", "--insecure"]).spawn();
            engine.wait_ready();
            let found = run_script(&host, &host.dir, "findmnt -no VFS-OPTIONS disk/data");
            assert_eq!(found.lines().last(), Some(options));
            engine.stop();
            // The next engine finds a cover that still has the previous options.
            run_script(&host, &host.dir, "mount --bind -o ro disk/data disk/data");
        }
    });
}

#[test]
fn each_node_keeps_its_own_excluded_files() {
    run_scenario("excluded-files", LIMIT, |lab| {
        let mut pair = Pair::create_without_starting(lab);
        for (expected, written) in [(None, "a"), (None, "b"), (Some("a"), "a")] {
            pair.start_with_mount_options(&["--exclude", "/local"]);
            let path = pair.mount_path().join("local");
            assert_eq!(fs::read_to_string(&path).ok().as_deref(), expected);
            fs::write(path, written).expect("write");
            pair.primary.take().expect("it runs").stop();
            pair.secondary.take().expect("it runs").stop();
            pair.swap_primary_and_secondary_hosts();
        }
    });
}

#[test]
fn verify_compares_exactly_the_documented_properties() {
    // Each entry is a name, the command that creates it, and a change to the secondary's copy.
    const COMPARED: &[(&str, &str, &str)] = &[
        ("type", "touch $f", "rm $f; mkfifo $f"),
        ("link", "touch other; ln other $f", "rm $f; cp -a other $f"),
        ("mode", "touch $f", "chmod 600 $f"),
        ("user", "touch $f", "chown 7 $f"),
        ("group", "touch $f", "chgrp 7 $f"),
        ("size", "touch $f", "truncate -s 1 $f"),
        ("mtime", "touch $f", "time=@1.000000001"),
        ("target", "ln -s a $f", "ln -sf b $f"),
        ("device", "mknod $f c 1 3", "rm $f; mknod $f c 1 5"),
        ("xattr", "touch $f", "setfattr -n user.a $f"),
        ("acl", "touch $f", "setfacl -m u:7:r $f"),
        ("flags", "touch $f", "chattr +d $f"),
        ("content", "echo a > $f", "echo b > $f"),
    ];
    const IGNORED: &[(&str, &str, &str)] = &[
        ("local", "echo a > $f", "echo b > $f"),
        ("atime", "touch $f", "touch -a -d @7 $f"),
        ("zeros", "truncate -s 1M $f", "head -c 1M /dev/zero > $f"),
        ("directory", "mkdir $f", "(cd $f; touch $(seq 999); rm *)"),
    ];
    run_scenario("verify-properties", LIMIT, |lab| {
        let mut pair = create_pair(lab);
        run_script(
            &pair.b,
            &pair.b.dir,
            "mount --mkdir --bind --make-private disk view",
        );
        pair.start_with_mount_options(&["--exclude", "/local"]);
        let change_and_verify = |cases: &[(&str, &str, &str)]| {
            let run = |host, dir: &Path, name, script| {
                run_script(
                    host,
                    dir,
                    &format!("f={name} time=@1; {script}; touch -hmd $time $f; touch -md @1 ."),
                );
            };
            for (name, create, _) in cases {
                run(&pair.a, &pair.dir_a, name, create);
            }
            pair.flush_both_nodes();
            for (name, _, change) in cases {
                run(&pair.b, &pair.b.dir.join("view/data"), name, change);
            }
            let verify = understudy_command(&pair.a)
                .args(["verify", "pair", "--json"])
                .output();
            let verify = verify.expect("run nsenter");
            (
                verify.status.code(),
                String::from_utf8_lossy(&verify.stdout).into_owned(),
            )
        };
        let (code, report) = change_and_verify(IGNORED);
        assert_eq!(code, Some(0), "{report}");
        let (code, report) = change_and_verify(COMPARED);
        assert_eq!(code, Some(5), "{report}");
        for (name, ..) in COMPARED {
            assert!(report.contains(&format!("/{name}\"")), "{name}: {report}");
        }
    });
}

#[test]
fn access_times_are_updated_only_on_the_primary() {
    run_scenario("access-times", LIMIT, |lab| {
        let mut pair = create_pair(lab);
        pair.start();
        run_script(&pair.a, &pair.dir_a, "echo > f; touch -a -d @1 f");
        let read_time = |host, dir| run_script(host, dir, "stat --cached=never -c %.9X f");
        let read_both = || {
            (
                read_time(&pair.a, &pair.dir_a),
                read_time(&pair.b, &pair.dir_b),
            )
        };
        let before = read_both();
        run_script(&pair.a, &pair.dir_a, "dd if=f iflag=nocache count=0; cat f");
        pair.flush_both_nodes();
        let after = read_both();
        assert_ne!(after.0, before.0);
        assert_eq!(after.1, before.1);
    });
}
