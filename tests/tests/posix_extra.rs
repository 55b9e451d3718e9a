//! Checks that the mount behaves like a plain directory: the same commands must produce the same
//! output and exit codes in both.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tests::engine::{Engine, EngineBuilder, poll_until_some};
use tests::hosts::Host;
use tests::lab::{Lab, run_scenario, tool_path};

const LIMIT: Duration = Duration::from_secs(240);
/// A command prefix that runs as an unprivileged user with the supplementary group 77.
const AS_USER: &str = "setpriv --reuid 1234 --regid 1235 --groups 77";

/// A plain directory and a mounted one, on the same file system of one host.
struct DirPair {
    host: Host,
    plain: PathBuf,
    mounted: PathBuf,
    engine: Engine,
}

impl DirPair {
    fn new(lab: &std::sync::Arc<Lab>) -> DirPair {
        let host = lab.start_host("a");
        let (plain, mounted) = (host.dir.join("plain"), host.dir.join("mounted"));
        for dir in [&plain, &mounted] {
            host.run([Path::new("mkdir"), dir]);
        }
        let engine = EngineBuilder::new(&host, "mount", &mounted)
            .args(["--passthrough", "--insecure"])
            .spawn();
        engine.wait_ready();
        // Unprivileged users must be able to reach both directories.
        for dir in host.dir.ancestors().take(4) {
            let _ = fs::set_permissions(dir, fs::Permissions::from_mode(0o755));
        }
        DirPair {
            host,
            plain,
            mounted,
            engine,
        }
    }

    fn run_script_in(&self, dir: &Path, script: &str) -> String {
        let script = format!("cd {} && exec 2>&1\n{script}", dir.display());
        let output = self.host.try_run(["timeout", "60", "bash", "-c", &script]);
        let text = String::from_utf8_lossy(&output.stdout).replace(&*dir.to_string_lossy(), "DIR");
        format!("{text}[{}]", output.status.code().unwrap_or(-1))
    }

    /// Asserts that the script behaves identically in both directories, and returns its output.
    fn assert_same_output_in_plain_and_mounted_dirs(&self, script: &str) -> String {
        let plain = self.run_script_in(&self.plain, script);
        let mounted = self.run_script_in(&self.mounted, script);
        assert_eq!(
            mounted, plain,
            "mount (left) and plain directory (right) differ in: {script}"
        );
        plain
    }
}

/// Runs `body` as a scenario with a plain and a mounted directory.
fn run_with_plain_and_mounted_dirs(name: &str, body: fn(&DirPair)) {
    run_scenario(name, LIMIT, move |lab| {
        let mut dirs = DirPair::new(lab);
        body(&dirs);
        dirs.engine.stop();
    });
}

#[test]
fn pjdfstest_passes() {
    run_with_plain_and_mounted_dirs("pjdfstest", |dirs| {
        let config = dirs.host.dir.join("pjdfstest.toml");
        let text = "[features]\n\
             posix_fallocate = {}\n\
             rename_ctime = {}\n\
             utime_now = {}\n\
             utimensat = {}\n\
             [settings]\n\
             naptime = 0.02\n\
             allow_remount = false\n\
             [dummy_auth]\n\
             entries = [[\"nobody\", \"nogroup\"], [\"daemon\", \"daemon\"]]\n";
        fs::write(&config, text).unwrap();
        let (test, config) = (
            tool_path("pjdfstest"),
            config.to_string_lossy().into_owned(),
        );
        // Use a short path, because socket paths are limited to 108 bytes.
        dirs.host.run([
            Path::new("mount"),
            Path::new("--bind"),
            &dirs.mounted,
            Path::new("/mnt"),
        ]);
        let output = dirs
            .host
            .try_run([&*test.to_string_lossy(), "-c", &config, "-p", "/mnt"]);
        dirs.host.run(["umount", "/mnt"]);
        let text = String::from_utf8_lossy(&output.stdout);
        let failed: Vec<_> = text.lines().filter(|line| !line.ends_with("ok")).collect();
        assert!(
            output.status.success() && text.contains("Summary: 0 failed"),
            "{failed:#?}"
        );
    });
}

#[test]
fn fsx_passes() {
    run_with_plain_and_mounted_dirs("fsx", |dirs| {
        let config = dirs.host.dir.join("fsx.toml");
        let weights = "close_open = 1\n\
             invalidate = 1\n\
             mapread = 5\n\
             mapwrite = 8\n\
             read = 10\n\
             write = 10\n\
             truncate = 3\n\
             fsync = 0.2\n\
             posix_fallocate = 2\n\
             punch_hole = 3\n\
             sendfile = 2\n\
             copy_file_range = 3\n";
        fs::write(&config, format!("flen = 1048576\n[weights]\n{weights}")).unwrap();
        let (file, config) = (
            dirs.mounted.join("file"),
            config.to_string_lossy().into_owned(),
        );
        let args = [
            &*tool_path("fsx").to_string_lossy(),
            "-q",
            "-f",
            &config,
            "-N",
            "20000",
            "-S",
            "4711",
            "-P",
        ]
        .map(str::to_owned);
        let paths = [
            dirs.host.dir.to_string_lossy().into_owned(),
            file.to_string_lossy().into_owned(),
        ];
        let output = dirs.host.try_run(args.iter().chain(&paths));
        assert!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stdout)
        );
    });
}

#[test]
fn owners_groups_and_acls_match_plain_directory() {
    run_with_plain_and_mounted_dirs("owners", |dirs| {
        dirs.assert_same_output_in_plain_and_mounted_dirs(&format!(
            "mkdir d g; chown 0:77 g; chmod 2775 g; chmod 777 d; umask 027\n\
             {AS_USER} touch d/f g/f; {AS_USER} mkdir g/s; {AS_USER} mkfifo d/p; {AS_USER} ln -s \
             t d/l\n\
             setfacl -d -m u:99:rwx,g:88:rx d; {AS_USER} touch d/inherits; {AS_USER} mkdir \
             d/inherits.d; getfacl -n d/*\n\
             stat -c '%n %a %u %g %F' d/* g/*; {AS_USER} mknod d/null c 1 3; mknod d/zero c 1 5; \
             head -c 3 d/zero | wc -c"
        ));
    });
}

#[test]
fn set_id_bit_clearing_matches_plain_directory() {
    run_with_plain_and_mounted_dirs("set-id", |dirs| {
        for change in [
            "echo x >> f",
            "echo x > f",
            "truncate -s 3 f",
            "fallocate -l 9000 f",
            "chown :1235 f",
            "setfacl -m u:9:rw f",
        ] {
            for mode in ["6777", "2767", "2775"] {
                for user in [
                    AS_USER,
                    "setpriv --reuid 1234 --regid 1235 --clear-groups",
                    "",
                ] {
                    dirs.assert_same_output_in_plain_and_mounted_dirs(&format!(
                        "rm -f f; echo data > f; chown 1234:77 f; chmod {mode} f; {user} bash -c \
                         '{change}'; stat -c '%a %u %g' f"
                    ));
                }
            }
        }
        dirs.assert_same_output_in_plain_and_mounted_dirs(
            "chmod 6755 f; perl -e 'chown -1, -1, \"f\" or die'; stat -c %a f",
        );
    });
}

#[test]
fn xattrs_and_their_permissions_match_plain_directory() {
    run_with_plain_and_mounted_dirs("xattr", |dirs| {
        dirs.assert_same_output_in_plain_and_mounted_dirs(&format!(
            "echo > f; chmod 666 f; for n in user.a trusted.b security.c system.d bad; do \
             setfattr -n $n -v 1 f; done\n\
             getfattr -d -m - f; {AS_USER} getfattr -d -m - f; {AS_USER} setfattr -n trusted.x \
             -v 1 f; ln -s f l; setfattr -h -n trusted.l -v 1 l\n\
             getfattr -h -m - l; setfattr -x user.a f; setfattr -x user.a f; setfattr -n \
             user.big -v $(printf %70000s) f"
        ));
    });
}

#[test]
fn inode_flags_are_enforced() {
    run_with_plain_and_mounted_dirs("flags", |dirs| {
        // Normalise the messages, because a plain directory rejects opening a protected file for
        // writing, whereas the mount rejects only the first modification.
        dirs.assert_same_output_in_plain_and_mounted_dirs(
            "{ echo data > f; chattr +i f; rm -f f; mv f g; ln f g; chmod 600 f; touch f; \
             truncate -s 0 f; cat f; chattr -i f\n\
             chattr +a f; echo more >> f; truncate -s 0 f; rm -f f; cat f; chattr -a f; lsattr f \
             | cut -c1-10; rm f\n\
             mkdir d; touch d/x; chattr +i d; touch d/y; rm -f d/x; chattr -i d; rm -r d; } 2>&1 \
             | sed 's/:.*: Operation/: Operation/'",
        );
        dirs.assert_same_output_in_plain_and_mounted_dirs(
            "echo data > f; chattr +a f; perl -e 'open F, \"+<\", \"f\"; syswrite F, \"X\"'; cat \
             f; chattr -a f",
        );
    });
}

#[test]
fn unlinked_open_files_stay_usable() {
    run_with_plain_and_mounted_dirs("orphans", |dirs| {
        dirs.assert_same_output_in_plain_and_mounted_dirs(
            "echo old > f; exec 3<>f; rm f; echo new >&3; cat /proc/self/fd/3; stat -L -c '%h %s \
             %a' /proc/self/fd/3; chmod 640 /proc/self/fd/3\n\
             stat -L -c %a /proc/self/fd/3; echo 1 > a; echo 2 > b; exec 4<b; mv a b; cat b - \
             <&4\n\
             mkdir d; cd d; rmdir ../d; ls; touch x; cd ..; mkfifo p; exec 5<>p; rm p; echo \
             through >&5; read line <&5; echo $line",
        );
        // Removing a FIFO that no process has open must not block on its other end.
        dirs.assert_same_output_in_plain_and_mounted_dirs(
            "mkfifo p q; rm p; mv q r; rm r; mknod z b 7 200; rm z; ls",
        );
    });
}

#[test]
fn engine_closes_removed_files() {
    run_with_plain_and_mounted_dirs("closed", |dirs| {
        dirs.assert_same_output_in_plain_and_mounted_dirs(
            "mkdir d; for i in $(seq 2000); do echo x > d/$i; done; rm -r d",
        );
        let fds = format!("/proc/{}/fd", dirs.engine.pid());
        let deleted = || {
            fs::read_dir(&fds)
                .unwrap()
                .flatten()
                .filter_map(|fd| fs::read_link(fd.path()).ok())
        };
        let all_closed = poll_until_some(LIMIT, || {
            deleted()
                .all(|path| !path.to_string_lossy().contains("(deleted)"))
                .then_some(())
        });
        assert!(all_closed.is_some(), "the engine keeps removed files open");
    });
}

#[test]
fn times_are_exact_and_never_run_backwards() {
    run_with_plain_and_mounted_dirs("times", |dirs| {
        dirs.assert_same_output_in_plain_and_mounted_dirs(
            "for t in 0 0.999999999 -1 -0.000000001 -1000000000.5 2147483648.5 10000000000; do \
             touch -d @$t f; stat -c '%.9X %.9Y' f; done\n\
             perl -e 'use Time::HiRes \"stat\"; open F, \"+>\", \"m\"; my $last = 0; for \
             (1..3000) { $_ % 5 ? syswrite F, \"x\" : truncate F, $_;\n\
             my $now = (stat F)[9]; print \"back\\n\" if $now < $last; $last = $now }'",
        );
    });
}

#[test]
fn unusual_file_names_behave_as_in_plain_directory() {
    run_with_plain_and_mounted_dirs("names", |dirs| {
        dirs.assert_same_output_in_plain_and_mounted_dirs(
            "for n in $(printf %0255d 0) $(printf %0256d 0) $(printf %05000d 0) $'a b' $'a\\nb' \
             $'\\xff\\xfe' ... -; do touch -- \"./$n\"; done; ls -b\n\
             for i in $(seq 60); do mkdir $(printf %0250d 0); cd $(printf %0250d 0); done; echo \
             deep > file; mv file file2; cat file2; cd /",
        );
        dirs.assert_same_output_in_plain_and_mounted_dirs(
            "mkdir r; touch r/x r/y; perl -e 'use Fcntl; print syscall(316, -100, \"r/x\", -100, \
             \"r/y\", $_), \" \", $!+0, \"\\n\" for 1, 2, 3, 8, 4'; stat -c '%F %t %T %a' r/x",
        );
    });
}

#[test]
fn metadata_directory_is_inaccessible() {
    run_scenario("hidden", LIMIT, |lab| {
        let host = lab.start_host("a");
        let dir = host.dir.join("data");
        fs::create_dir_all(dir.join(".understudy")).unwrap();
        let mut engine = EngineBuilder::new(&host, "mount", &dir)
            .args(["--passthrough", "--insecure"])
            .spawn();
        engine.wait_ready();
        let mounted = host.path_from_test_process(&dir);
        assert_eq!(fs::read_dir(&mounted).unwrap().count(), 0);
        assert_eq!(fs::metadata(&mounted).unwrap().nlink(), 2);
        let meta_dir = mounted.join(".understudy");
        assert!(!meta_dir.exists());
        assert_eq!(
            fs::create_dir(&meta_dir).unwrap_err().raw_os_error(),
            Some(libc::EPERM)
        );
        assert_eq!(
            fs::remove_dir(&meta_dir).unwrap_err().raw_os_error(),
            Some(libc::ENOENT)
        );
        fs::write(mounted.join("file"), "").unwrap();
        assert_eq!(
            fs::rename(mounted.join("file"), &meta_dir)
                .unwrap_err()
                .raw_os_error(),
            Some(libc::EPERM)
        );
        assert_eq!(
            fs::hard_link(mounted.join("file"), &meta_dir)
                .unwrap_err()
                .raw_os_error(),
            Some(libc::EPERM)
        );
        engine.stop();
    });
}

#[test]
fn open_files_can_exceed_engine_descriptor_limit() {
    run_scenario("descriptors", LIMIT, |lab| {
        let host = lab.start_host("a");
        let dir = host.dir.join("data");
        fs::create_dir(&dir).unwrap();
        let wrapper = ["prlimit", "--nofile=300"].map(String::from);
        let mut engine = EngineBuilder::with_wrapper(&host, &wrapper, "mount", &dir)
            .args(["--passthrough", "--insecure"])
            .spawn();
        engine.wait_ready();
        let script = format!(
            "cd {}; perl -e 'for (1..900) {{ open my $f, \"+>\", \"f$_\" or die; syswrite $f, \
             $_; push @f, $f }} unlink \"f$_\" for 1..100;\n\
             for (1..900) {{ sysseek $f[$_-1], 0, 0; sysread $f[$_-1], my $got, 9; die \"$_: \
             $got\" unless $got == $_ }}'",
            dir.display()
        );
        host.run(["bash", "-c", &script]);
        engine.stop();
    });
}
