//! The manual's promises about flushing that are not cells of the matrix.

use crate::LIMIT;
use crate::rig::{Ack, Rig, Storage};
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use tests::durability::{Cell, Placement, Request, Writer};
use tests::engine::{DEFAULT_TIMEOUT, poll_until_some};
use tests::lab::run_scenario;
use tests::pair::Pair;

pub fn run_script(dir: &Path, script: &str) -> String {
    let output = Command::new("sh")
        .args(["-ec", script])
        .current_dir(dir)
        .output();
    let output = output.expect("run sh");
    assert!(output.status.success(), "{script}: {output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Returns the names, attributes and checksums of the files below `dir`.
pub fn describe_tree(dir: &Path) -> String {
    run_script(
        dir,
        "find * -printf '%p %y %m %U %n %l\\n' -type f -exec cksum {} + | sort; getfattr -hd *",
    )
}

/// Checks after each script that both disks have the same tree as the mount.
pub fn assert_each_is_durable(rig: &mut Rig, scripts: &[&str]) {
    for script in scripts {
        run_script(&rig.pair.mount_path(), script);
        let expected = describe_tree(&rig.pair.mount_path());
        assert_eq!(
            rig.inspect_disks(describe_tree),
            [expected.as_str(); 2],
            "{script}"
        );
    }
}

#[test]
fn flush_of_a_directory_makes_its_names_durable() {
    run_scenario("directory-flush", LIMIT, |lab| {
        let mut rig = Rig::create(lab, Ack::Fsync, Storage::Directory).start();
        assert_each_is_durable(
            &mut rig,
            &["touch a b; sync .", "mv a c; sync .", "rm b; sync ."],
        );
    });
}

#[test]
fn ack_disk_makes_changes_of_metadata_durable() {
    run_scenario("disk-metadata", LIMIT, |lab| {
        let mut rig = Rig::create(lab, Ack::Disk, Storage::Directory).start();
        let scripts = [
            ": > f",
            "mkdir d",
            "ln -s f l",
            "mkfifo p",
            "ln f g",
            "mv g d/h",
            "chmod 600 f",
            "chown 7 f",
            "truncate -s 9 f",
            "fallocate -l 8192 f",
            "setfattr -n user.a -v 1 f",
            "setfattr -x user.a f",
            "rm d/h",
            "rmdir d",
        ];
        assert_each_is_durable(&mut rig, &scripts);
    });
}

#[test]
fn sync_command_makes_unflushed_writes_durable() {
    run_scenario("sync-command", LIMIT, |lab| {
        let mut cells = Cell::list(Placement::Overwrite);
        cells.retain(|cell| cell.request == Request::Nothing);
        for storage in [Storage::Directory, Storage::Volume] {
            let mut rig = Rig::create(lab, Ack::Async, storage).start();
            let mut writers = rig.start_writers(&cells);
            writers.iter_mut().for_each(Writer::write);
            rig.pair.flush_both_nodes();
            let has_all = |dir: &Path| writers.iter().all(|writer| writer.is_stored_in(dir));
            assert_eq!(rig.inspect_disks(has_all), [true; 2], "{storage:?}");
            drop(writers);
            rig.pair.primary.take().expect("it runs").stop();
        }
    });
}

#[test]
fn stop_makes_the_backlog_durable_on_both_nodes() {
    for ack in [Ack::Fsync, Ack::Async] {
        run_scenario("stop-backlog", LIMIT, move |lab| {
            let mut rig = Rig::create(lab, ack, Storage::Directory).start();
            let mut file = File::create(rig.pair.mount_path().join("f")).expect("create");
            rig.cut_link();
            file.write_all(b"late").expect("write");
            drop(file);
            let mut primary = rig.pair.primary.take().expect("it runs");
            tests::hosts::send_signal(primary.pid(), rustix::process::Signal::TERM);
            rig.wait_for_lag_limit();
            rig.pair.b.unblock_incoming(rig.pair.link.second.0);
            assert!(primary.wait_exit(DEFAULT_TIMEOUT).success());
            let has_write = |dir: &Path| fs::read(dir.join("f")).is_ok_and(|data| data == b"late");
            assert_eq!(rig.inspect_disks(has_write), [true; 2], "{ack:?}");
        });
    }
}

#[test]
fn flush_of_an_excluded_or_unnamed_file_does_not_involve_the_secondary() {
    run_scenario("local-flush", LIMIT, |lab| {
        let mut pair = Pair::create_without_starting(lab);
        pair.start_with_mount_options(&["--exclude", "/local", "--peer-timeout", "60s"]);
        let root = pair.mount_path();
        let files =
            [(root.join("local"), libc::O_CREAT), (root, libc::O_TMPFILE)].map(|(path, flag)| {
                let flags = flag | libc::O_DIRECT | libc::O_DSYNC;
                File::options()
                    .write(true)
                    .custom_flags(flags)
                    .open(path)
                    .expect("create")
            });
        let mark = pair.primary().event_count();
        pair.secondary().freeze();
        for file in files {
            file.write_all_at(&[1; 4096], 0).expect("write");
            file.sync_all().expect("flush");
        }
        let events = pair.primary().events_since(mark);
        pair.secondary().thaw();
        assert!(!events.iter().any(|event| event.is_state("ALONE")));
    });
}

#[test]
fn no_write_completes_once_the_lag_exceeds_one_second() {
    for ack in [Ack::Fsync, Ack::Async] {
        run_scenario("lag-second", LIMIT, move |lab| {
            let mut rig = Rig::create(lab, ack, Storage::Directory).start();
            let mut file = File::create(rig.pair.mount_path().join("f")).expect("create");
            rig.cut_link();
            file.write_all(b"early").expect("write");
            rig.wait_for_lag_limit();
            let late = std::thread::spawn(move || file.write_all(b"late"));
            rig.wait_for_lag(1500);
            rig.pair.a.power_off();
            assert!(late.join().expect("no panic").is_err(), "{ack:?}");
        });
    }
}

/// On a slow machine, the limit of one second applies first.
#[test]
fn lag_is_limited_to_16_mib_and_8192_operations() {
    run_scenario("lag-limits", LIMIT, |lab| {
        for (ack, bytes, limit) in [(Ack::Fsync, 1 << 16, 256), (Ack::Async, 1, 8192)] {
            let rig = Rig::create(lab, ack, Storage::Directory).start();
            let file = File::create(rig.pair.mount_path().join("file")).expect("create");
            rig.pair.secondary().freeze();
            let completed = Arc::new(AtomicU64::new(0));
            let counter = completed.clone();
            let writer = std::thread::spawn(move || {
                for _ in 0..=limit {
                    file.write_all_at(&vec![1; bytes], 0).expect("write");
                    counter.fetch_add(1, SeqCst);
                }
            });
            rig.wait_for_lag_limit();
            assert!(completed.load(SeqCst) <= limit, "{ack:?}");
            rig.pair.secondary().thaw();
            writer.join().expect("no panic");
        }
    });
}

/// Regression test: a volume accepted gigabytes, for which every commit and switchover then waited.
#[test]
fn volume_accepts_little_data_that_its_link_has_not_carried() {
    if !testbed::is_kernel_at_least(6, 2) {
        return;
    }
    run_scenario("volume-backlog", LIMIT, |lab| {
        let mut rig = Rig::create(lab, Ack::Fsync, Storage::Volume);
        rig.volume_size = "256MiB";
        let mut rig = rig.start();
        let mut file = File::create(rig.application_path().join("file")).expect("create");
        rig.pair.secondary().freeze();
        let writer = std::thread::spawn(move || {
            (0..128).try_for_each(|_| file.write_all(&vec![1; 1 << 20]))
        });
        rig.wait_for_lag(1500);
        let was_throttled = !writer.is_finished();
        rig.pair.secondary().thaw();
        writer.join().expect("no panic").expect("write");
        rig.pair.primary.take().expect("it runs").stop();
        assert!(was_throttled);
    });
}

#[test]
fn closing_a_file_or_removing_its_mapping_writes_the_pages_back() {
    run_scenario("mapping-closed", LIMIT, |lab| {
        let pair = Pair::start_in_sync(lab);
        let helper = tests::mapping::wait_for_writeback_helpers(&pair.a, 1)[0];
        tests::hosts::send_signal(helper, rustix::process::Signal::STOP);
        for (name, commands) in [
            ("closed", "mwrite -S 1 0 1\nclose"),
            ("unmapped", "close\nmwrite -S 1 0 1\nmunmap"),
        ] {
            fs::write(pair.mount_path().join(name), [0]).expect("write");
            let mut command = pair.a.command("xfs_io");
            command
                .arg(pair.dir_a.join(name))
                .stdin(Stdio::piped())
                .stdout(Stdio::null());
            let mut process = command.spawn().expect("start xfs_io");
            let input = process.stdin.as_mut().expect("the input is a pipe");
            writeln!(input, "mmap -w 0 1\n{commands}").expect("send the commands");
            let is_replicated =
                || (fs::read(pair.replica_path().join(name)).ok()? == [1]).then_some(());
            // The kernel itself writes a page back only after 30 s.
            poll_until_some(DEFAULT_TIMEOUT, is_replicated).expect(name);
            process.wait().expect("wait for xfs_io");
        }
    });
}
