//! Files created with `O_TMPFILE` are replicated when `linkat` gives them a name, in every state of
//! the pair. Modes, owners and errors are also compared with a plain directory in `model.rs`.

use crate::{LIMIT, WORK};
use rustix::fs::{AtFlags, CWD, IFlags, Mode, OFlags, XattrFlags};
use rustix::io::Errno;
use std::fs::{self, File};
use std::io::Write;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use tests::engine::{DEFAULT_TIMEOUT, wait_for};
use tests::files::pattern;
use tests::lab::{Lab, scenario};
use tests::machines::scenario_in_guest;
use tests::pair::Pair;
use tests::tree::{Ignore, differences};

const MIB: usize = 1 << 20;

fn open(dir: &Path, flags: OFlags) -> File {
    let flags = flags | OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
    File::from(rustix::fs::open(dir, flags, Mode::from_raw_mode(0o640)).expect("open O_TMPFILE"))
}

fn tmpfile(dir: &Path, content: &[u8]) -> File {
    let mut file = open(dir, OFlags::empty());
    file.write_all(content).expect("write");
    file
}

fn link(file: &File, to: &Path) -> Result<(), Errno> {
    rustix::fs::linkat(file, "", CWD, to, AtFlags::EMPTY_PATH)
}

fn link_through_proc(file: &File, to: &Path) -> Result<(), Errno> {
    let from = format!("/proc/self/fd/{}", file.as_raw_fd());
    rustix::fs::linkat(CWD, from, CWD, to, AtFlags::SYMLINK_FOLLOW)
}

fn nlink(file: &File) -> u64 {
    file.metadata().expect("fstat").nlink()
}

fn assert_replica_has(pair: &Pair, name: &str, content: &[u8]) {
    let found = fs::read(pair.replica().join(name)).expect("read the replica");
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
fn pair_on_own_disks(lab: &Arc<Lab>) -> Pair {
    let (a, b) = (lab.host("a"), lab.host("b"));
    let [dir_a, dir_b] = [&a, &b].map(|host| host.small_disk("disk", "ext4", 128).join("data"));
    Pair::on_hosts(lab, a, b, dir_a, dir_b)
}

/// Returns the bytes in use on the file system that contains `dir`.
fn used(dir: &Path) -> usize {
    let stats = rustix::fs::statvfs(dir).expect("statvfs");
    ((stats.f_blocks - stats.f_bfree) * stats.f_frsize) as usize
}

fn wait_until_freed(dir: &Path, used_before: usize) {
    let freed = wait_for(WORK, || (used(dir) < used_before + 8 * MIB).then_some(()));
    assert!(
        freed.is_some(),
        "space is still in use in {}",
        dir.display()
    );
}

#[test]
fn a_link_is_replicated_in_each_ack_mode() {
    for ack in ["memory", "disk", "fsync", "async"] {
        scenario(&format!("tmpfile-{ack}"), LIMIT, move |lab| {
            let mut pair = Pair::prepare(lab);
            pair.start_with(&["--ack", ack]);
            let (root, mark) = (pair.mounted(), pair.primary().mark());
            let content = pattern(3 * MIB + 5);
            for (name, link) in [
                ("by-fd", link as fn(&File, &Path) -> _),
                ("by-proc", link_through_proc),
            ] {
                let file = tmpfile(&root, &content);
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
                    "async" => pair.sync(),
                    _ => {}
                }
                assert_replica_has(&pair, name, &content);
                // From here on it is an ordinary file.
                file.write_all_at(b"later", 1).expect("write");
                link(&file, &root.join(format!("{name}-again"))).expect("link again");
                assert_eq!(nlink(&file), 2);
            }
            assert_never_degraded(&pair, mark);
            pair.finish();
        });
    }
}

#[test]
fn a_large_file_is_linked_without_losing_the_secondary() {
    scenario("tmpfile-large", LIMIT, |lab| {
        let pair = Pair::in_sync(lab);
        let (content, mark) = (pattern(MIB).repeat(80), pair.primary().mark());
        let file = tmpfile(&pair.mounted(), &content);
        link(&file, &pair.mounted().join("large")).expect("link");
        assert_replica_has(&pair, "large", &content);
        assert_never_degraded(&pair, mark);
        drop(file);
        pair.finish();
    });
}

#[test]
fn refused_links_change_nothing() {
    scenario("tmpfile-refused", LIMIT, |lab| {
        let pair = Pair::in_sync(lab);
        let root = pair.mounted();
        fs::write(root.join("existing"), "old").expect("write");
        let (exclusive, file) = (open(&root, OFlags::EXCL), tmpfile(&root, b"new"));
        for link in [link, link_through_proc] {
            assert_eq!(link(&exclusive, &root.join("never")), Err(Errno::NOENT));
            assert_eq!(link(&file, &root.join("existing")), Err(Errno::EXIST));
            assert_eq!(link(&file, &root.join(".understudy")), Err(Errno::PERM));
        }
        assert_eq!((nlink(&exclusive), nlink(&file)), (0, 0));
        assert_replica_has(&pair, "existing", b"old");
        link(&file, &root.join("new")).expect("link");
        assert_replica_has(&pair, "new", b"new");
        // Only an `O_TMPFILE` file that was never linked can be given a name; an unlinked one
        // cannot.
        fs::remove_file(root.join("new")).expect("unlink");
        assert_eq!(link(&file, &root.join("new")), Err(Errno::NOENT));
        drop((exclusive, file));
        pair.finish();
    });
}

#[test]
fn owner_mode_and_acl_are_those_of_a_plain_directory() {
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
    scenario("tmpfile-owners", LIMIT, |lab| {
        let pair = Pair::in_sync(lab);
        let plain = pair.a.dir.join("plain");
        fs::create_dir(&plain).expect("mkdir");
        let flags = (OFlags::TMPFILE | OFlags::RDWR).bits().to_string();
        for dir in [&plain, &pair.dir_a] {
            pair.a
                .run(["sh", "-c", SCRIPT, dir.to_str().expect("UTF-8"), &flags]);
        }
        let inherited = fs::metadata(pair.replica().join("from-team--groups=77")).expect("stat");
        assert_eq!(
            (inherited.uid(), inherited.gid(), inherited.mode() & 0o7777),
            (1234, 77, 0o2750)
        );
        let ignore = Ignore {
            mtime: true,
            ..Ignore::default()
        };
        assert_eq!(differences(&plain, &pair.mounted(), &ignore), [""; 0]);
        pair.finish();
    });
}

#[test]
fn exclusion_depends_on_link_name() {
    scenario("tmpfile-excluded", LIMIT, |lab| {
        let mut pair = Pair::prepare(lab);
        pair.start_with(&["--exclude", "/cache", "--exclude", "/*.tmp"]);
        let (root, mark) = (pair.mounted(), pair.primary().mark());
        fs::create_dir(root.join("cache")).expect("mkdir");
        link(&tmpfile(&root.join("cache"), b"out"), &root.join("out")).expect("link");
        assert_replica_has(&pair, "out", b"out");
        for name in ["cache/in", "in.tmp"] {
            let mut file = tmpfile(&root, b"in");
            link(&file, &root.join(name)).expect("link");
            file.write_all(b" and more").expect("write");
            assert!(!pair.replica().join(name).exists());
        }
        fs::rename(root.join("in.tmp"), root.join("in")).expect("rename");
        assert_replica_has(&pair, "in", b"in and more");
        fs::remove_dir_all(root.join("cache")).expect("remove");
        assert_never_degraded(&pair, mark);
        pair.finish();
    });
}

#[test]
fn a_file_is_linked_in_a_later_state_or_session() {
    scenario("tmpfile-sessions", LIMIT, |lab| {
        let mut pair = Pair::in_sync(lab);
        let root = pair.mounted();
        let create =
            |state: &'static str| [(); 3].map(|()| (state, tmpfile(&root, state.as_bytes())));
        let publish = |(state, file): (&str, File), when: &str| {
            link(&file, &root.join(format!("{state}-{when}"))).expect("link");
        };
        let [first, second, third] = create("synced");
        // A checkpoint raises the ID high-water mark above these files.
        pair.sync();
        pair.lose_secondary();
        let [fourth, fifth, sixth] = create("alone");
        publish(first, "alone");
        publish(fourth, "alone");
        pair.restart_secondary();
        publish(second, "returned");
        publish(fifth, "returned");
        assert_replica_has(&pair, "synced-returned", b"synced");
        assert_replica_has(&pair, "alone-returned", b"alone");
        pair.lose_secondary();
        pair.restart_secondary();
        publish(third, "restarted");
        publish(sixth, "restarted");
        pair.finish();
    });
}

#[test]
fn files_are_linked_while_the_secondary_fails_and_resynchronises() {
    scenario("tmpfile-resync", LIMIT, |lab| {
        let mut pair = Pair::in_sync(lab);
        let (root, stop) = (pair.mounted(), AtomicBool::new(false));
        std::thread::scope(|threads| {
            threads.spawn(|| {
                // Several are open at once, so each is linked later than it is created.
                let mut open = std::collections::VecDeque::new();
                for n in (0..).take_while(|_| !stop.load(SeqCst)) {
                    open.push_back(tmpfile(&root, &pattern(n % 9000)));
                    if open.len() > 20 {
                        link(&open.pop_front().expect("not empty"), &root.join("next"))
                            .expect("link");
                        fs::rename(root.join("next"), root.join((n % 50).to_string()))
                            .expect("rename");
                    }
                }
            });
            for _ in 0..3 {
                pair.lose_secondary();
                pair.restart_secondary();
            }
            stop.store(true, SeqCst);
        });
        pair.finish();
    });
}

#[test]
fn closing_without_a_link_frees_the_space() {
    scenario("tmpfile-closed", LIMIT, |lab| {
        let mut pair = pair_on_own_disks(lab);
        pair.start();
        let (root, replica) = (pair.mounted(), pair.replica());
        let before = (used(&root), used(&replica));
        let file = tmpfile(&root, &pattern(32 * MIB));
        file.sync_all().expect("fsync");
        assert!(used(&root) >= before.0 + 24 * MIB);
        drop(file);
        wait_until_freed(&root, before.0);
        wait_until_freed(&replica, before.1);
        pair.finish();
    });
}

#[test]
fn a_primary_that_dies_before_the_link_leaves_nothing_behind() {
    scenario("tmpfile-killed", LIMIT, |lab| {
        let mut pair = pair_on_own_disks(lab);
        pair.secondary = Some(pair.receive().spawn());
        pair.secondary().wait_ready();
        let failing = pair
            .mount()
            .env("UNDERSTUDY_TEST_FAIL", "tmpfile-chunk-staged:24");
        pair.primary = Some(failing.spawn());
        pair.primary().wait_ready();
        pair.wait_in_sync();
        let (root, replica) = (pair.mounted(), pair.replica());
        let before = (used(&root), used(&replica));
        let files = [(); 2].map(|()| tmpfile(&root, &pattern(32 * MIB)));
        link(&files[0], &root.join("never")).expect_err("the engine dies while it sends the file");
        pair.primary
            .take()
            .expect("started")
            .wait_exit(DEFAULT_TIMEOUT);
        drop(files);
        pair.secondary().wait_state("WAIT", "uptodate");
        wait_until_freed(&replica, before.1);
        pair.primary = Some(pair.mount().spawn());
        pair.primary().wait_ready();
        pair.wait_in_sync();
        wait_until_freed(&root, before.0);
        assert_eq!(fs::read_dir(&root).expect("list").count(), 0);
        pair.finish();
    });
}

#[test]
fn a_secondary_that_is_lost_during_the_link_gets_the_file_later() {
    scenario("tmpfile-interrupted", LIMIT, |lab| {
        let pair = Pair::in_sync(lab);
        let (root, mark) = (pair.mounted(), pair.primary().mark());
        // The file is larger than the socket buffers, so the link cannot finish sending.
        let content = pattern(MIB).repeat(32);
        let file = tmpfile(&root, &content);
        pair.secondary().freeze();
        link(&file, &root.join("file")).expect("link");
        pair.wait_alone_since(mark);
        pair.secondary().thaw();
        pair.wait_in_sync();
        assert_replica_has(&pair, "file", &content);
        drop(file);
        pair.finish();
    });
}

#[test]
fn unnamed_files_may_exceed_descriptor_limit() {
    scenario("tmpfile-many", LIMIT, |lab| {
        let mut pair = Pair::prepare(lab);
        pair.wrapper = ["prlimit", "--nofile=300"].map(String::from).to_vec();
        pair.start();
        let root = pair.mounted();
        let files: Vec<_> = (0..400).map(|n| tmpfile(&root, &pattern(n))).collect();
        for (n, file) in files.into_iter().enumerate() {
            assert_eq!(nlink(&file), 0);
            if n % 2 == 0 {
                link(&file, &root.join(n.to_string())).expect("link");
                assert_eq!(nlink(&file), 1);
            }
        }
        pair.finish();
    });
}

/// The guest runs Debian 12's Linux 6.1, the first version whose FUSE has TMPFILE.
#[test]
fn a_link_is_replicated_on_the_oldest_kernel_that_supports_it() {
    scenario_in_guest("tmpfile-guest", 4 * LIMIT, |lab| {
        let pair = Pair::in_sync(lab);
        let root = pair.mounted();
        let (exclusive, file) = (open(&root, OFlags::EXCL), tmpfile(&root, b"content"));
        assert_eq!(link(&exclusive, &root.join("never")), Err(Errno::NOENT));
        assert_eq!(nlink(&file), 0);
        link_through_proc(&file, &root.join("file")).expect("link");
        assert_eq!(nlink(&file), 1);
        assert_replica_has(&pair, "file", b"content");
        drop((exclusive, file));
        pair.finish();
    });
}

#[test]
fn a_refused_link_of_an_immutable_file_keeps_the_pair_in_sync() {
    scenario("tmpfile-immutable", LIMIT, |lab| {
        let pair = Pair::in_sync(lab);
        let (root, mark) = (pair.mounted(), pair.primary().mark());
        for flag in [IFlags::IMMUTABLE, IFlags::APPEND] {
            let file = tmpfile(&root, b"content");
            let flags = rustix::fs::ioctl_getflags(&file).expect("get the flags");
            rustix::fs::ioctl_setflags(&file, flags | flag).expect("set the flag");
            assert_eq!(link(&file, &root.join("name")), Err(Errno::PERM));
            rustix::fs::ioctl_setflags(&file, flags).expect("clear the flag");
        }
        pair.assert_equal();
        assert_never_degraded(&pair, mark);
        pair.finish();
    });
}

#[test]
fn a_link_into_a_project_directory_keeps_the_pair_in_sync() {
    scenario("tmpfile-project", LIMIT, |lab| {
        let (a, b) = (lab.host("a"), lab.host("b"));
        let [dir_a, dir_b] = [&a, &b].map(|host| host.small_disk("disk", "xfs", 320).join("data"));
        let mut pair = Pair::on_hosts(lab, a, b, dir_a, dir_b);
        pair.start();
        let (project, mark) = (pair.mounted().join("project"), pair.primary().mark());
        fs::create_dir(&project).expect("mkdir");
        let on_host = pair.dir_a.join("project");
        pair.a
            .run(["chattr", "-p", "7", "+P", on_host.to_str().expect("UTF-8")]);
        link(&tmpfile(&project, b"content"), &project.join("name")).expect("link");
        assert_replica_has(&pair, "project/name", b"content");
        assert_never_degraded(&pair, mark);
        pair.finish();
    });
}
