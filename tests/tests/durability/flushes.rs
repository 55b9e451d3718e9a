//! A synchronous write causes exactly one flush on each node, and omitting the kernel's subsequent
//! flush weakens no other one.

use crate::LIMIT;
use crate::rig::{Ack, Rig, Storage};
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, OpenOptionsExt, PermissionsExt};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command};
use tests::durability::{Cell, Interface, Placement, Request};
use tests::engine::{DEFAULT_TIMEOUT, poll_until_some};
use tests::lab::run_scenario;

const ASYNCHRONOUS_DSYNC: Cell = Cell {
    interface: Interface::Aio,
    is_direct: true,
    request: Request::OpenDsync,
    placement: Placement::Overwrite,
};

/// Records the flush calls of both engines with strace. A range is flushed with `msync`, whose file
/// only the preceding `mmap` shows.
struct FlushTrace<'a> {
    rig: &'a Rig,
    tracers: [Child; 2],
}

impl FlushTrace<'_> {
    fn start(rig: &Rig) -> FlushTrace<'_> {
        let pair = &rig.pair;
        let tracers =
            [(&pair.a, pair.primary()), (&pair.b, pair.secondary())].map(|(host, engine)| {
                let log = host.dir.join("flushes");
                let tracer = Command::new("strace")
                    .args([
                        "-f",
                        "-y",
                        "-e",
                        "fsync,fdatasync,mmap",
                        "-p",
                        &engine.pid().to_string(),
                    ])
                    .stderr(File::create(&log).expect("create the log"))
                    .spawn();
                let is_attached = || fs::read_to_string(&log).ok()?.find("attached");
                poll_until_some(DEFAULT_TIMEOUT, is_attached).expect("strace attaches");
                tracer.expect("start strace")
            });
        FlushTrace { rig, tracers }
    }

    /// Returns how often the primary and the secondary have flushed the file `name`.
    fn count(&self, name: &str) -> [usize; 2] {
        [&self.rig.pair.a, &self.rig.pair.b].map(|host| {
            let log = fs::read_to_string(host.dir.join("flushes")).expect("read the log");
            log.matches(&format!("/{name}>")).count()
        })
    }
}

impl Drop for FlushTrace<'_> {
    fn drop(&mut self) {
        for tracer in &mut self.tracers {
            let _ = tracer.kill().and_then(|()| tracer.wait());
        }
    }
}

fn create_direct_dsync_file(path: &Path) -> File {
    let mut options = File::options();
    options.write(true).create_new(true);
    options
        .custom_flags(libc::O_DIRECT | libc::O_DSYNC)
        .open(path)
        .expect("create")
}

/// Regression test: the kernel sends no FSYNC after such a write, so it completed without a flush.
#[test]
fn asynchronous_dsync_write_waits_for_the_flush_of_the_secondary() {
    run_scenario("aio-dsync", LIMIT, |lab| {
        let mut rig = Rig::create(lab, Ack::Fsync, Storage::Directory).start();
        let writer = &mut rig.start_writers(&[ASYNCHRONOUS_DSYNC])[0];
        let hold = rig.pair.b.dir.join("hold-data");
        fs::write(&hold, "").expect("hold the flush");
        writer.begin_write();
        poll_until_some(DEFAULT_TIMEOUT, || fs::read(&hold).ok()?.pop())
            .expect("the secondary is asked to flush");
        rig.pair.a.power_off();
        assert!(!writer.wait(), "the write completed before the flush");
    });
}

#[test]
fn synchronous_write_is_flushed_once() {
    run_scenario("flushed-once", LIMIT, |lab| {
        let mut cells = [Placement::Overwrite, Placement::Append]
            .map(Cell::list)
            .concat();
        cells.retain(|cell| {
            matches!(cell.interface, Interface::Pwrite | Interface::Aio)
                && matches!(cell.request, Request::OpenDsync | Request::OpenSync)
        });
        for ack in [Ack::Fsync, Ack::Memory, Ack::Disk] {
            if ack == Ack::Disk {
                // The flush of this mode omits the modification time, which `O_SYNC` requires.
                cells.retain(|cell| cell.request == Request::OpenDsync);
            }
            let rig = Rig::create(lab, ack, Storage::Directory).start();
            let mut writers = rig.start_writers(&cells);
            let trace = FlushTrace::start(&rig);
            for writer in &mut writers {
                (0..3).for_each(|_| writer.write());
                let name = writer.cell.file_name();
                assert_eq!(trace.count(&name), [3, 3], "{ack:?}, {name}");
            }
        }
    });
}

#[test]
fn change_after_a_synchronous_write_needs_its_own_flush() {
    run_scenario("flushed-again", LIMIT, |lab| {
        let rig = Rig::create(lab, Ack::Fsync, Storage::Directory).start();
        let path = rig.pair.mount_path().join("file");
        let synchronous = create_direct_dsync_file(&path);
        let file = File::options().write(true).open(&path).expect("open");
        let trace = FlushTrace::start(&rig);
        let changes: [&dyn Fn() -> std::io::Result<()>; 5] = [
            &|| file.write_all_at(b"buffered", 0),
            &|| file.set_len(8192),
            &|| {
                Ok(rustix::fs::fallocate(
                    &file,
                    rustix::fs::FallocateFlags::empty(),
                    0,
                    1 << 16,
                )?)
            },
            &|| file.set_permissions(fs::Permissions::from_mode(0o600)),
            &|| fs::hard_link(&path, path.with_extension("link")),
        ];
        for (index, change) in changes.iter().enumerate() {
            synchronous.write_all_at(&[1; 4096], 0).expect("write");
            change().expect("change the file");
            file.sync_data().expect("flush");
            assert_eq!(trace.count("file"), [2 * index + 2; 2], "change {index}");
        }
        synchronous.write_all_at(&[1; 4096], 0).expect("write");
        file.sync_all().expect("flush");
        assert_eq!(trace.count("file"), [12; 2], "the metadata was not flushed");
    });
}

/// In a directory, all but the first writes flush only their own range. In a volume, the flushes
/// contend, so that the writes are flushed in their place.
#[test]
fn concurrent_commits_to_one_file_are_durable() {
    const SLOT: usize = 1 << 20;
    /// The first length takes several frames.
    const LENGTHS: [usize; 8] = [SLOT - 8192, 512, 4096, 4608, 8192, 16384, 512, 65536];
    const COMMITS: u8 = 20;
    let find_offset = |writer: usize| writer * (SLOT + 512);
    run_scenario("concurrent-commits", LIMIT, move |lab| {
        for storage in [Storage::Directory, Storage::Volume] {
            let mut rig = Rig::create(lab, Ack::Fsync, storage).start();
            let dir = rig.application_path();
            let file = match storage {
                Storage::Directory => create_direct_dsync_file(&dir.join("file")),
                Storage::Volume => File::create(dir.join("file")).expect("create"),
            };
            rig.pair.flush_both_nodes();
            std::thread::scope(|scope| {
                for (writer, length) in LENGTHS.into_iter().enumerate() {
                    let (file, offset) = (&file, find_offset(writer) as u64);
                    scope.spawn(move || {
                        for commit in 1..=COMMITS {
                            let data = vec![commit; length];
                            file.write_all_at(&data, offset).expect("write");
                            file.sync_data().expect("flush");
                        }
                    });
                }
            });
            let has_last_commits = |dir: &Path| {
                let content = fs::read(dir.join("file")).expect("read");
                LENGTHS.into_iter().enumerate().all(|(writer, length)| {
                    let offset = find_offset(writer);
                    content.get(offset..offset + length) == Some(&vec![COMMITS; length])
                })
            };
            assert_eq!(
                rig.inspect_disks(has_last_commits),
                [true; 2],
                "{storage:?}"
            );
            drop(file);
            rig.pair.primary.take().expect("it runs").stop();
        }
    });
}

/// With `FOPEN_DIRECT_IO`, the kernel leaves both steps to the engine.
#[test]
fn synchronous_direct_write_clears_set_id_bits_and_cached_pages() {
    run_scenario("direct-coherence", LIMIT, |lab| {
        let rig = Rig::create(lab, Ack::Fsync, Storage::Directory).start();
        let path = rig.pair.mount_path().join("file");
        for keeps_direct_flag in [true, false] {
            let file = create_direct_dsync_file(&path);
            fs::write(&path, [1; 4096]).expect("write");
            fs::set_permissions(&path, fs::Permissions::from_mode(0o4777)).expect("chmod");
            assert_eq!(fs::read(&path).expect("read"), [1; 4096]);
            if !keeps_direct_flag {
                rustix::fs::fcntl_setfl(&file, rustix::fs::OFlags::empty()).expect("fcntl");
            }
            let mut dd = Command::new("dd");
            dd.args(["if=/dev/zero", "bs=4096", "count=1", "status=none"]);
            assert!(dd.uid(65534).stdout(file).status().expect("run").success());
            // Unlike stat(2), `execve` does not request the attributes that a write invalidates.
            let (flags, mask) = (rustix::fs::AtFlags::empty(), rustix::fs::StatxFlags::MODE);
            let found = rustix::fs::statx(rustix::fs::CWD, &path, flags, mask).expect("statx");
            assert_eq!(found.stx_mode & 0o7777, 0o777);
            let replica = fs::metadata(rig.pair.replica_path().join("file")).expect("stat");
            assert_eq!(replica.permissions().mode() & 0o7777, 0o777);
            assert_eq!(fs::read(&path).expect("read"), [0; 4096]);
            fs::remove_file(&path).expect("remove");
        }
    });
}

#[test]
fn flush_of_a_durable_file_waits_for_earlier_writes_to_other_files() {
    run_scenario("flush-barrier", LIMIT, |lab| {
        let rig = Rig::create(lab, Ack::Fsync, Storage::Directory).start();
        let other = File::create(rig.pair.mount_path().join("other")).expect("create");
        let file = create_direct_dsync_file(&rig.pair.mount_path().join("file"));
        file.write_all_at(&[1; 4096], 0).expect("write");
        rig.pair.secondary().freeze();
        for offset in 0..8 {
            other.write_all_at(b"x", offset).expect("write");
        }
        let flush = std::thread::spawn(move || file.sync_data());
        rig.wait_for_lag_limit();
        // This write is throttled, and waits for fewer operations than the flush before it.
        let sent = rig.pair.read_counter("sequence");
        let write = std::thread::spawn(move || other.write_all_at(b"y", 0));
        let is_sent = || (rig.pair.read_counter("sequence") > sent).then_some(());
        poll_until_some(DEFAULT_TIMEOUT, is_sent).expect("the write is sent");
        assert!(!flush.is_finished(), "the flush did not wait");
        rig.pair.secondary().thaw();
        for request in [flush, write] {
            request.join().expect("no panic").expect("complete");
        }
        rig.pair.stop_and_compare();
    });
}

#[test]
fn sync_option_of_the_backing_mount_makes_writes_durable() {
    run_scenario("sync-mount", LIMIT, |lab| {
        let rig = Rig::create(lab, Ack::Fsync, Storage::Directory);
        let remount = [
            Path::new("mount"),
            "-oremount,sync".as_ref(),
            rig.disks[0].mount_point(),
        ];
        rig.pair.a.run(remount);
        let mut rig = rig.start();
        let cells = [false, true].map(|is_direct| Cell {
            is_direct,
            request: Request::Nothing,
            ..ASYNCHRONOUS_DSYNC
        });
        for mut writer in rig.start_writers(&cells) {
            writer.write();
            assert_eq!(rig.inspect_disks(|dir| writer.is_stored_in(dir)), [true; 2]);
        }
    });
}

/// Regression test: each commit to a growing file wrote new blocks of the image, and therefore
/// waited for the journal of the backing file system.
#[test]
fn image_is_initialized_ahead_of_a_log() {
    const BLOCK: usize = 4096;
    const COMMITS: usize = 100;
    /// Returns true if the image has a written block of zeros after a block of the log.
    fn has_zeros_after_log(dir: &Path) -> bool {
        use rustix::fs::{Advice, SeekFrom, fadvise, seek};
        let image = File::open(dir.join("image")).expect("open");
        // A cached block would count as written.
        fadvise(&image, 0, None, Advice::DontNeed).expect("evict");
        let next_extent = |&(_, from): &(u64, u64)| {
            let start = seek(&image, SeekFrom::Data(from)).ok()?;
            Some((start, seek(&image, SeekFrom::Hole(start)).ok()?))
        };
        let extents: Vec<_> = std::iter::successors(Some((0, 0)), next_extent).collect();
        extents.into_iter().any(|(start, end)| {
            let mut content = vec![0; (end - start) as usize];
            image.read_exact_at(&mut content, start).expect("read");
            let last = content.chunks(BLOCK).rposition(|block| block == [7; BLOCK]);
            last.is_some_and(|index| content[(index + 1) * BLOCK..].starts_with(&[0; BLOCK]))
        })
    }
    run_scenario("initialized-image", LIMIT, move |lab| {
        let mut rig = Rig::create(lab, Ack::Fsync, Storage::Volume).start();
        let log = File::create(rig.application_path().join("log")).expect("create");
        for offset in (0..COMMITS).map(|commit| (commit * BLOCK) as u64) {
            log.write_all_at(&[7; BLOCK], offset).expect("write");
            log.sync_data().expect("flush");
        }
        let is_complete =
            |dir: &Path| fs::read(dir.join("log")).ok() == Some(vec![7; COMMITS * BLOCK]);
        assert_eq!(rig.inspect_disks(is_complete), [true; 2]);
        assert!(has_zeros_after_log(&rig.pair.mount_path()));
        assert!(has_zeros_after_log(&rig.pair.replica_path()));
    });
}

/// Regression test: a volume wrote one request at a time while its reads took more than 2 ms.
#[test]
fn volume_is_throttled_like_a_rotating_disk() {
    run_scenario("volume-throttling", LIMIT, move |lab| {
        let rig = Rig::create(lab, Ack::Fsync, Storage::Volume).start();
        let device = rustix::fs::stat(rig.application_path())
            .expect("stat")
            .st_dev;
        let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
        match fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/queue/wbt_lat_usec")) {
            Ok(latency) => assert_eq!(latency, "75000\n"),
            Err(_) => testbed::skip("the kernel has no writeback throttling"),
        }
    });
}
