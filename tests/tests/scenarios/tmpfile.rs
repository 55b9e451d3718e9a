//! Files created with `O_TMPFILE` are replicated when `linkat` gives them a name, in every state of
//! the pair. Modes, owners and errors are also compared with a plain directory in `model.rs`.

use crate::{LIMIT, WORK};
use rustix::fs::{AtFlags, CWD, IFlags, Mode, OFlags, XattrFlags, inotify};
use rustix::io::Errno;
use std::fs::{self, File};
use std::io::Write;
use std::mem::MaybeUninit;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use tests::engine::{DEFAULT_TIMEOUT, poll_until_some};
use tests::files::patterned_bytes;
use tests::lab::{Lab, run_scenario};
use tests::machines::run_scenario_in_guest;
use tests::pair::Pair;
use tests::tree::{Ignore, list_tree_differences};

const MIB: usize = 1 << 20;

fn open_tmpfile(dir: &Path, flags: OFlags) -> File {
    let flags = flags | OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
    File::from(rustix::fs::open(dir, flags, Mode::from_raw_mode(0o640)).expect("open O_TMPFILE"))
}

fn create_tmpfile_with_content(dir: &Path, content: &[u8]) -> File {
    let mut file = open_tmpfile(dir, OFlags::empty());
    file.write_all(content).expect("write");
    file
}

fn link_by_descriptor(file: &File, to: &Path) -> Result<(), Errno> {
    rustix::fs::linkat(file, "", CWD, to, AtFlags::EMPTY_PATH)
}

fn link_through_proc(file: &File, to: &Path) -> Result<(), Errno> {
    let from = format!("/proc/self/fd/{}", file.as_raw_fd());
    rustix::fs::linkat(CWD, from, CWD, to, AtFlags::SYMLINK_FOLLOW)
}

fn read_link_count(file: &File) -> u64 {
    file.metadata().expect("fstat").nlink()
}

fn assert_replica_has(pair: &Pair, name: &str, content: &[u8]) {
    let found = fs::read(pair.replica_path().join(name)).expect("read the replica");
    assert!(found == content, "{name} differs on the secondary");
}

fn assert_never_degraded(pair: &Pair, mark: usize) {
    let events = pair.primary().events_since(mark);
    assert!(
        !events.iter().any(|event| event.is_state("ALONE")),
        "{events:?}"
    );
}

/// Returns a pair whose nodes have a file system each, so that free space can be observed.
fn prepare_pair_on_separate_disks(lab: &Arc<Lab>) -> Pair {
    let (a, b) = (lab.start_host("a"), lab.start_host("b"));
    let [dir_a, dir_b] =
        [&a, &b].map(|host| host.create_small_disk("disk", "ext4", 128).join("data"));
    Pair::create_on_hosts(lab, a, b, dir_a, dir_b)
}

/// Returns the bytes in use on the file system that contains `dir`.
fn used_disk_bytes(dir: &Path) -> usize {
    let stats = rustix::fs::statvfs(dir).expect("statvfs");
    ((stats.f_blocks - stats.f_bfree) * stats.f_frsize) as usize
}

fn wait_until_space_freed(dir: &Path, used_before: usize) {
    let freed = poll_until_some(WORK, || {
        (used_disk_bytes(dir) < used_before + 8 * MIB).then_some(())
    });
    assert!(
        freed.is_some(),
        "space is still in use in {}",
        dir.display()
    );
}

#[test]
fn linked_tmpfile_is_replicated_in_each_ack_mode() {
    for ack in ["memory", "disk", "fsync", "async"] {
        run_scenario(&format!("tmpfile-{ack}"), LIMIT, move |lab| {
            let mut pair = Pair::create_without_starting(lab);
            pair.start_with_mount_options(&["--ack", ack]);
            let (root, mark) = (pair.mount_path(), pair.primary().event_count());
            let content = patterned_bytes(3 * MIB + 5);
            for (name, link) in [
                ("by-fd", link_by_descriptor as fn(&File, &Path) -> _),
                ("by-proc", link_through_proc),
            ] {
                let file = create_tmpfile_with_content(&root, &content);
                file.set_permissions(fs::Permissions::from_mode(0o2751))
                    .expect("fchmod");
                rustix::fs::fsetxattr(&file, "user.a", b"1", XattrFlags::empty()).expect("set");
                file.sync_all().expect("fsync");
                let before = file.metadata().expect("fstat");
                assert_eq!(before.nlink(), 0);
                link(&file, &root.join(name)).expect("link");
                let after = fs::metadata(root.join(name)).expect("stat");
                assert_eq!((after.nlink(), after.ino()), (1, before.ino()));
                assert_eq!(after.modified().ok(), before.modified().ok());
                match ack {
                    "fsync" => File::open(&root)
                        .and_then(|dir| dir.sync_all())
                        .expect("fsync"),
                    "async" => pair.flush_both_nodes(),
                    _ => {}
                }
                assert_replica_has(&pair, name, &content);
                // Once linked, the file behaves like an ordinary one.
                file.write_all_at(b"later", 1).expect("write");
                link(&file, &root.join(format!("{name}-again"))).expect("link again");
                assert_eq!(read_link_count(&file), 2);
            }
            assert_never_degraded(&pair, mark);
            pair.stop_and_compare();
        });
    }
}

#[test]
fn linking_large_tmpfile_does_not_disconnect_secondary() {
    run_scenario("tmpfile-large", LIMIT, |lab| {
        let pair = Pair::start_in_sync(lab);
        let (content, mark) = (
            patterned_bytes(MIB).repeat(80),
            pair.primary().event_count(),
        );
        let file = create_tmpfile_with_content(&pair.mount_path(), &content);
        link_by_descriptor(&file, &pair.mount_path().join("large")).expect("link");
        assert_replica_has(&pair, "large", &content);
        assert_never_degraded(&pair, mark);
        drop(file);
        pair.stop_and_compare();
    });
}

/// A file is in the secondary's staging directory for the duration of its transfer.
#[test]
fn at_most_two_large_tmpfiles_are_sent_at_a_time() {
    run_scenario("tmpfile-concurrent", LIMIT, |lab| {
        let pair = Pair::start_in_sync(lab);
        let content = patterned_bytes(MIB).repeat(16);
        // The kernel would serialise links into one directory.
        let files = ["1", "2", "3", "4", "5"].map(|name| {
            let dir = pair.mount_path().join(name);
            fs::create_dir(&dir).expect("mkdir");
            (
                create_tmpfile_with_content(&dir, &content),
                dir.join("file"),
            )
        });
        let watcher = inotify::init(inotify::CreateFlags::NONBLOCK | inotify::CreateFlags::CLOEXEC)
            .expect("inotify_init");
        let staging = pair.replica_path().join(".understudy/unnamed");
        let changes = inotify::WatchFlags::CREATE | inotify::WatchFlags::MOVED_FROM;
        inotify::add_watch(&watcher, staging, changes).expect("watch the staging directory");
        std::thread::scope(|threads| {
            for (file, path) in &files {
                threads.spawn(|| link_by_descriptor(file, path).expect("link"));
            }
        });

        let mut buffer = [MaybeUninit::uninit(); 4096];
        let mut events = inotify::Reader::new(watcher, &mut buffer);
        let (mut staged, mut counts) = (0, Vec::new());
        while let Ok(event) = events.next() {
            let is_start = event.events().contains(inotify::ReadFlags::CREATE);
            staged += if is_start { 1 } else { -1 };
            counts.push(staged);
        }
        eprintln!("concurrent transfers: {counts:?}");
        assert_eq!(counts.len(), 2 * files.len());
        assert!(counts.iter().all(|count| *count <= 2));
        drop(files);
        pair.stop_and_compare();
    });
}

#[test]
fn refused_tmpfile_links_change_nothing() {
    run_scenario("tmpfile-refused", LIMIT, |lab| {
        let pair = Pair::start_in_sync(lab);
        let root = pair.mount_path();
        fs::write(root.join("existing"), "old").expect("write");
        let (exclusive, file) = (
            open_tmpfile(&root, OFlags::EXCL),
            create_tmpfile_with_content(&root, b"new"),
        );
        for link in [link_by_descriptor, link_through_proc] {
            assert_eq!(link(&exclusive, &root.join("never")), Err(Errno::NOENT));
            assert_eq!(link(&file, &root.join("existing")), Err(Errno::EXIST));
            assert_eq!(link(&file, &root.join(".understudy")), Err(Errno::PERM));
        }
        assert_eq!(
            (read_link_count(&exclusive), read_link_count(&file)),
            (0, 0)
        );
        assert_replica_has(&pair, "existing", b"old");
        link_by_descriptor(&file, &root.join("new")).expect("link");
        assert_replica_has(&pair, "new", b"new");
        // Only an `O_TMPFILE` file that was never linked can be given a name; an unlinked one
        // cannot.
        fs::remove_file(root.join("new")).expect("unlink");
        assert_eq!(
            link_by_descriptor(&file, &root.join("new")),
            Err(Errno::NOENT)
        );
        drop((exclusive, file));
        pair.stop_and_compare();
    });
}

#[test]
fn owner_mode_and_acl_match_an_unreplicated_directory() {
    const SCRIPT: &str = r#"set -e; cd "$0"; chmod 777 .
mkdir team acl; chown 0:77 team; chmod 2775 team; chmod 777 acl; setfacl -d -m u:99:rwx acl
for groups in --groups=77 --clear-groups; do
  setpriv --reuid 1234 --regid 1235 $groups perl -e '
    my ($flags, $groups) = @ARGV; umask 027;
    for my $dir (".", "acl", $groups =~ /77/ ? "team" : ()) {
      sysopen(my $file, $dir, $flags, 02777) or die "open in $dir: $!";
      my $proc = "/proc/$$/fd/" . fileno $file;
      system("ln", "-L", $proc, "from-$dir$groups") == 0 or die "link from $dir";
    }' "$1" $groups
done"#;
    run_scenario("tmpfile-owners", LIMIT, |lab| {
        let pair = Pair::start_in_sync(lab);
        let plain = pair.a.dir.join("plain");
        fs::create_dir(&plain).expect("mkdir");
        let flags = (OFlags::TMPFILE | OFlags::RDWR).bits().to_string();
        for dir in [&plain, &pair.dir_a] {
            pair.a
                .run(["sh", "-c", SCRIPT, dir.to_str().expect("UTF-8"), &flags]);
        }
        let inherited =
            fs::metadata(pair.replica_path().join("from-team--groups=77")).expect("stat");
        assert_eq!(
            (inherited.uid(), inherited.gid(), inherited.mode() & 0o7777),
            (1234, 77, 0o2750)
        );
        let ignore = Ignore {
            mtime: true,
            ..Ignore::default()
        };
        assert_eq!(
            list_tree_differences(&plain, &pair.mount_path(), &ignore),
            [""; 0]
        );
        pair.stop_and_compare();
    });
}

#[test]
fn tmpfile_is_excluded_or_replicated_depending_on_linked_name() {
    run_scenario("tmpfile-excluded", LIMIT, |lab| {
        let mut pair = Pair::create_without_starting(lab);
        pair.start_with_mount_options(&["--exclude", "/cache", "--exclude", "/*.tmp"]);
        let (root, mark) = (pair.mount_path(), pair.primary().event_count());
        fs::create_dir(root.join("cache")).expect("mkdir");
        link_by_descriptor(
            &create_tmpfile_with_content(&root.join("cache"), b"out"),
            &root.join("out"),
        )
        .expect("link");
        assert_replica_has(&pair, "out", b"out");
        for name in ["cache/in", "in.tmp"] {
            let mut file = create_tmpfile_with_content(&root, b"in");
            link_by_descriptor(&file, &root.join(name)).expect("link");
            file.write_all(b" and more").expect("write");
            assert!(!pair.replica_path().join(name).exists());
        }
        fs::rename(root.join("in.tmp"), root.join("in")).expect("rename");
        assert_replica_has(&pair, "in", b"in and more");
        fs::remove_dir_all(root.join("cache")).expect("remove");
        assert_never_degraded(&pair, mark);
        pair.stop_and_compare();
    });
}

#[test]
fn tmpfile_can_be_linked_after_replication_state_changes() {
    run_scenario("tmpfile-sessions", LIMIT, |lab| {
        let mut pair = Pair::start_in_sync(lab);
        let root = pair.mount_path();
        let create = |state: &'static str| {
            [(); 3].map(|()| (state, create_tmpfile_with_content(&root, state.as_bytes())))
        };
        let publish = |(state, file): (&str, File), when: &str| {
            link_by_descriptor(&file, &root.join(format!("{state}-{when}"))).expect("link");
        };
        let [first, second, third] = create("synced");
        // After a checkpoint, these unnamed files no longer count as newly created, because it
        // raises the object ID high-water mark above their IDs.
        pair.flush_both_nodes();
        pair.kill_secondary_and_wait_degraded();
        let [fourth, fifth, sixth] = create("alone");
        publish(first, "alone");
        publish(fourth, "alone");
        pair.restart_secondary();
        publish(second, "returned");
        publish(fifth, "returned");
        assert_replica_has(&pair, "synced-returned", b"synced");
        assert_replica_has(&pair, "alone-returned", b"alone");
        pair.kill_secondary_and_wait_degraded();
        pair.restart_secondary();
        publish(third, "restarted");
        publish(sixth, "restarted");
        pair.stop_and_compare();
    });
}

#[test]
fn tmpfiles_can_be_linked_while_secondary_fails_and_resyncs() {
    run_scenario("tmpfile-resync", LIMIT, |lab| {
        let mut pair = Pair::start_in_sync(lab);
        let (root, stop) = (pair.mount_path(), AtomicBool::new(false));
        std::thread::scope(|threads| {
            threads.spawn(|| {
                // Several unnamed files are open at once, so time passes between creating and
                // linking each.
                let mut open = std::collections::VecDeque::new();
                for n in (0..).take_while(|_| !stop.load(SeqCst)) {
                    open.push_back(create_tmpfile_with_content(
                        &root,
                        &patterned_bytes(n % 9000),
                    ));
                    if open.len() > 20 {
                        link_by_descriptor(
                            &open.pop_front().expect("not empty"),
                            &root.join("next"),
                        )
                        .expect("link");
                        fs::rename(root.join("next"), root.join((n % 50).to_string()))
                            .expect("rename");
                    }
                }
            });
            for _ in 0..3 {
                pair.kill_secondary_and_wait_degraded();
                pair.restart_secondary();
            }
            stop.store(true, SeqCst);
        });
        pair.stop_and_compare();
    });
}

#[test]
fn closing_never_linked_tmpfile_frees_its_space() {
    run_scenario("tmpfile-closed", LIMIT, |lab| {
        let mut pair = prepare_pair_on_separate_disks(lab);
        pair.start();
        let (root, replica) = (pair.mount_path(), pair.replica_path());
        let before = (used_disk_bytes(&root), used_disk_bytes(&replica));
        let file = create_tmpfile_with_content(&root, &patterned_bytes(32 * MIB));
        file.sync_all().expect("fsync");
        assert!(used_disk_bytes(&root) >= before.0 + 24 * MIB);
        drop(file);
        wait_until_space_freed(&root, before.0);
        wait_until_space_freed(&replica, before.1);
        pair.stop_and_compare();
    });
}

#[test]
fn primary_crash_before_tmpfile_is_linked_leaves_nothing_behind() {
    run_scenario("tmpfile-killed", LIMIT, |lab| {
        let mut pair = prepare_pair_on_separate_disks(lab);
        pair.secondary = Some(pair.secondary_engine_command().spawn());
        pair.secondary().wait_ready();
        let failing = pair
            .primary_engine_command()
            .env("UNDERSTUDY_TEST_FAIL", "tmpfile-chunk-staged:24");
        pair.primary = Some(failing.spawn());
        pair.primary().wait_ready();
        pair.wait_in_sync();
        let (root, replica) = (pair.mount_path(), pair.replica_path());
        let before = (used_disk_bytes(&root), used_disk_bytes(&replica));
        let files =
            [(); 2].map(|()| create_tmpfile_with_content(&root, &patterned_bytes(32 * MIB)));
        link_by_descriptor(&files[0], &root.join("never"))
            .expect_err("the engine dies while it sends the file");
        pair.primary
            .take()
            .expect("started")
            .wait_exit(DEFAULT_TIMEOUT);
        drop(files);
        pair.secondary().wait_state("WAIT", "uptodate");
        wait_until_space_freed(&replica, before.1);
        pair.primary = Some(pair.primary_engine_command().spawn());
        pair.primary().wait_ready();
        pair.wait_in_sync();
        wait_until_space_freed(&root, before.0);
        assert_eq!(fs::read_dir(&root).expect("list").count(), 0);
        pair.stop_and_compare();
    });
}

#[test]
fn secondary_lost_while_tmpfile_is_linked_gets_the_file_later() {
    run_scenario("tmpfile-interrupted", LIMIT, |lab| {
        let pair = Pair::start_in_sync(lab);
        let (root, mark) = (pair.mount_path(), pair.primary().event_count());
        // The file is larger than the socket buffers, so the link cannot finish sending.
        let content = patterned_bytes(MIB).repeat(32);
        let file = create_tmpfile_with_content(&root, &content);
        pair.secondary().freeze();
        link_by_descriptor(&file, &root.join("file")).expect("link");
        pair.wait_degraded_since(mark);
        pair.secondary().thaw();
        pair.wait_in_sync();
        assert_replica_has(&pair, "file", &content);
        drop(file);
        pair.stop_and_compare();
    });
}

#[test]
fn unnamed_files_may_exceed_descriptor_limit() {
    run_scenario("tmpfile-many", LIMIT, |lab| {
        let mut pair = Pair::create_without_starting(lab);
        pair.wrapper = ["prlimit", "--nofile=300"].map(String::from).to_vec();
        pair.start();
        let root = pair.mount_path();
        let files: Vec<_> = (0..400)
            .map(|n| create_tmpfile_with_content(&root, &patterned_bytes(n)))
            .collect();
        for (n, file) in files.into_iter().enumerate() {
            assert_eq!(read_link_count(&file), 0);
            if n % 2 == 0 {
                link_by_descriptor(&file, &root.join(n.to_string())).expect("link");
                assert_eq!(read_link_count(&file), 1);
            }
        }
        pair.stop_and_compare();
    });
}

/// The guest runs Debian 12's Linux 6.1, the first version whose FUSE has TMPFILE.
#[test]
fn tmpfile_link_is_replicated_on_oldest_kernel_with_fuse_tmpfile() {
    run_scenario_in_guest("tmpfile-guest", 4 * LIMIT, |lab| {
        let pair = Pair::start_in_sync(lab);
        let root = pair.mount_path();
        let (exclusive, file) = (
            open_tmpfile(&root, OFlags::EXCL),
            create_tmpfile_with_content(&root, b"content"),
        );
        assert_eq!(
            link_by_descriptor(&exclusive, &root.join("never")),
            Err(Errno::NOENT)
        );
        assert_eq!(read_link_count(&file), 0);
        link_through_proc(&file, &root.join("file")).expect("link");
        assert_eq!(read_link_count(&file), 1);
        assert_replica_has(&pair, "file", b"content");
        drop((exclusive, file));
        pair.stop_and_compare();
    });
}

#[test]
fn a_refused_link_of_an_immutable_file_keeps_the_pair_in_sync() {
    run_scenario("tmpfile-immutable", LIMIT, |lab| {
        let pair = Pair::start_in_sync(lab);
        let (root, mark) = (pair.mount_path(), pair.primary().event_count());
        for flag in [IFlags::IMMUTABLE, IFlags::APPEND] {
            let file = create_tmpfile_with_content(&root, b"content");
            let flags = rustix::fs::ioctl_getflags(&file).expect("get the flags");
            rustix::fs::ioctl_setflags(&file, flags | flag).expect("set the flag");
            assert_eq!(
                link_by_descriptor(&file, &root.join("name")),
                Err(Errno::PERM)
            );
            rustix::fs::ioctl_setflags(&file, flags).expect("clear the flag");
        }
        pair.assert_equal();
        assert_never_degraded(&pair, mark);
        pair.stop_and_compare();
    });
}

#[test]
fn a_link_into_an_xfs_project_quota_directory_keeps_the_pair_in_sync() {
    run_scenario("tmpfile-project", LIMIT, |lab| {
        let (a, b) = (lab.start_host("a"), lab.start_host("b"));
        let [dir_a, dir_b] =
            [&a, &b].map(|host| host.create_small_disk("disk", "xfs", 320).join("data"));
        let mut pair = Pair::create_on_hosts(lab, a, b, dir_a, dir_b);
        pair.start();
        let (project, mark) = (
            pair.mount_path().join("project"),
            pair.primary().event_count(),
        );
        fs::create_dir(&project).expect("mkdir");
        let on_host = pair.dir_a.join("project");
        pair.a
            .run(["chattr", "-p", "7", "+P", on_host.to_str().expect("UTF-8")]);
        link_by_descriptor(
            &create_tmpfile_with_content(&project, b"content"),
            &project.join("name"),
        )
        .expect("link");
        assert_replica_has(&pair, "project/name", b"content");
        assert_never_degraded(&pair, mark);
        pair.stop_and_compare();
    });
}
