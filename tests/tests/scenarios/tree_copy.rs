//! Conflict copies and their exports are exact, need bounded resources, and give a user nothing.

use crate::LIMIT;
use crate::repair::{
    bind_mount_backing_dir, expect_single_conflict_copy, run_understudy, start_pair_with_files,
};
use crate::verify::run_verify;
use rustix::fs::{CWD, Mode, OFlags, mkdirat, openat};
use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::os::unix::fs::{MetadataExt, chown, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use tests::files::create_tree_with_default_acls;
use tests::lab::run_scenario;
use tests::pair::Pair;
use tests::tree::{Ignore, list_tree_differences};

/// Creates the directory `extra` on the secondary only, and returns a conflict copy that holds it.
fn preserve_extra_tree(pair: &Pair, populate: impl FnOnce(&Path)) -> PathBuf {
    let extra = bind_mount_backing_dir(&pair.b, &pair.dir_b).join("extra");
    fs::create_dir(&extra).expect("mkdir");
    populate(&extra);
    let (code, result) = run_verify(&pair.a, &["--preserve"]);
    assert_eq!(code, Some(5), "{result}");
    expect_single_conflict_copy(&pair.b, &pair.dir_b)
}

/// Exports `copy` to a path relative to the secondary's scratch directory, and returns the output.
#[track_caller]
fn export(pair: &Pair, copy: &Path, to: &str, expected_code: i32) -> String {
    let id = copy.parent().and_then(Path::file_name).expect("an ID");
    let to = pair.b.dir.join(to);
    let (id, to) = (id.to_string_lossy(), to.to_string_lossy());
    let (code, text) = run_understudy(&pair.b, &["conflicts", "pair", "export", &id, &to]);
    assert_eq!(code, Some(expected_code), "{text}");
    text
}

fn run_shell(pair: &Pair, script: &str) -> String {
    pair.b.run([
        "sh",
        "-ec",
        &format!("cd {}; {script}", pair.b.dir.display()),
    ])
}

/// Regression test: exported files inherited default ACLs, and special files lost their attributes.
#[test]
fn conflict_copy_and_export_equal_their_source() {
    run_scenario("copy-exact", LIMIT, |lab| {
        let pair = start_pair_with_files(lab, &["file"]);
        let copy = preserve_extra_tree(&pair, create_tree_with_default_acls);
        run_shell(&pair, "mkdir out; setfacl -m u:9:rwx,d:u:9:rwx out");
        export(&pair, &copy, "out", 0);
        for (left, right) in [
            (pair.replica_path().join("extra"), copy.join("extra")),
            (copy, pair.b.dir.join("out")),
        ] {
            assert_eq!(
                list_tree_differences(&left, &right, &Ignore::default()),
                [""; 0]
            );
        }
    });
}

/// Regression test: the export succeeded without the ACLs.
#[test]
fn export_that_would_lose_attributes_fails_and_leaves_the_target_as_it_was() {
    run_scenario("copy-lossy", LIMIT, |lab| {
        let pair = start_pair_with_files(lab, &["file"]);
        let copy = preserve_extra_tree(&pair, create_tree_with_default_acls);
        run_shell(
            &pair,
            "mkdir out; mount -t ramfs -o mode=750 none out; chown 7:8 out",
        );
        let text = export(&pair, &copy, "out", 3);
        assert!(
            text.contains("extra/") && text.contains("not supported"),
            "{text}"
        );
        assert_eq!(
            run_shell(&pair, "ls -A out; stat -c '%u %g %a' out").trim(),
            "7 8 750"
        );
    });
}

/// Regression test: the user replaced a new symbolic link with a file of root,
/// and became its owner.
#[test]
fn owner_of_the_target_cannot_interfere_with_an_export() {
    run_scenario("copy-race", LIMIT, |lab| {
        let pair = start_pair_with_files(lab, &["file"]);
        let copy = preserve_extra_tree(&pair, |extra| {
            symlink("nowhere", extra.join("link")).expect("symlink");
            std::os::unix::fs::lchown(extra.join("link"), Some(7), None).expect("chown");
            chown(extra, Some(7), None).expect("chown");
        });
        run_shell(&pair, "install -d -o 7 home home/out; touch home/canary");
        let canary = File::open(pair.b.dir.join("home/canary")).expect("open");
        // The delay widens the window between the creation of the link and its change of owner.
        let mut tracer = Command::new("strace")
            .args(["-f", "-o/dev/null", "-einject=symlinkat:delay_exit=1s"])
            .arg(format!("-p{}", pair.secondary().pid()))
            .stderr(Stdio::piped())
            .spawn()
            .expect("run strace");
        let mut messages = BufReader::new(tracer.stderr.take().expect("a pipe")).lines();
        assert!(messages.any(|line| line.expect("read").contains("attached")));
        let attack = format!(
            "cd {}/home; setpriv --reuid 7 sh -c \
             'until [ -L out/extra/link ]; do :; done; mv -T canary out/extra/link'",
            pair.b.dir.display()
        );
        std::thread::scope(|scope| {
            scope.spawn(|| pair.b.run(["sh", "-ec", &attack]));
            export(&pair, &copy, "home/out", 0);
        });
        tracer
            .kill()
            .and_then(|()| tracer.wait())
            .expect("end strace");
        assert_eq!(canary.metadata().expect("stat").uid(), 0);

        run_shell(
            &pair,
            "mkdir private; ln -s $PWD/private home/link; chown -h 7 home/link",
        );
        assert!(export(&pair, &copy, "home/link/out", 3).contains("root does not own"));
        run_shell(&pair, "[ ! -e private/out ]; chown -h 0 home/link");
        assert!(export(&pair, &copy, "home/link/out", 3).contains("other users can modify"));
        run_shell(&pair, "mv home/link link");
        export(&pair, &copy, "link/out", 0);
    });
}

/// Regression test: memory grew quadratically with the depth, and each level held descriptors.
#[test]
fn deep_tree_is_copied_and_removed_with_bounded_memory_and_descriptors() {
    const DEPTH: usize = 2000;
    run_scenario("copy-deep", LIMIT, |lab| {
        let pair = start_pair_with_files(lab, &["file"]);
        let pid = pair.secondary().pid();
        let limited = Command::new("prlimit")
            .args(["--nofile=300", &format!("--pid={pid}")])
            .status();
        assert!(limited.expect("run prlimit").success());
        let read_peak_kib = || -> u64 {
            let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("read");
            let mut words = status
                .split_whitespace()
                .skip_while(|word| *word != "VmHWM:");
            words
                .nth(1)
                .and_then(|kib| kib.parse().ok())
                .expect("a size")
        };
        let before = read_peak_kib();
        let copy = preserve_extra_tree(&pair, |extra| {
            let (name, flags) = ("n".repeat(255), OFlags::DIRECTORY | OFlags::CLOEXEC);
            let mut dir = openat(CWD, extra, flags, Mode::empty()).expect("open");
            fs::write(extra.join("file"), "text").expect("write");
            for level in 0..DEPTH {
                mkdirat(&dir, level.to_string(), Mode::RWXU).expect("mkdir");
                mkdirat(&dir, &name, Mode::RWXU).expect("mkdir");
                dir = openat(dir, &name, flags, Mode::empty()).expect("open");
            }
            rustix::fs::linkat(
                CWD,
                extra.join("file"),
                dir,
                "link",
                rustix::fs::AtFlags::empty(),
            )
            .expect("link");
        });
        export(&pair, &copy, "out", 0);
        let growth = read_peak_kib().saturating_sub(before);
        eprintln!("the peak memory grew by {growth} KiB");
        assert!(growth < 64 << 10);
        // The tree checker stores every path, which would take a gigabyte here.
        let [original, exported] = [pair.dir_b.as_path(), Path::new("out")].map(|root| {
            let format = "%d %y %m %n %T@ %f\\n";
            run_shell(
                &pair,
                &format!("find {}/extra -printf '{format}' | sort", root.display()),
            )
        });
        assert!(original == exported && exported.lines().count() == 2 * DEPTH + 3);
        let id = copy
            .parent()
            .and_then(Path::file_name)
            .expect("an ID")
            .to_string_lossy();
        let (_, text) = run_understudy(&pair.b, &["conflicts", "pair", "remove", &id]);
        assert!(!copy.exists(), "{text}");
    });
}
