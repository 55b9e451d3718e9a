//! Tests that simulated hosts behave as the scenarios assume: they are isolated, their links can be
//! cut, they can be powered off, and they leave nothing behind.

#![allow(clippy::unwrap_used)] // A panic is how a test fails.

use rustix::process::Signal;
use std::fs::{self, File};
use std::net::SocketAddr;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use tests::engine::poll_until_some;
use tests::hosts::{Host, find_only_child_pid, send_signal};
use tests::lab::run_scenario;
use tests::machines::{Kernel, run_volume_scenario_in_guest};
use tests::pair::Pair;
use tests::slow_disk::{Profile, SlowDisk, blocks};

const LIMIT: Duration = Duration::from_secs(60);

/// Returns true if `host` can open a TCP connection to `to`. Uses bash, which is available
/// everywhere.
fn can_connect(host: &Host, to: SocketAddr) -> bool {
    let script = format!("exec 3<>/dev/tcp/{}/{}", to.ip(), to.port());
    host.try_run(["timeout", "1", "bash", "-c", &script])
        .status
        .success()
}

/// Starts a process that listens on all addresses of `host`.
fn spawn_tcp_listener(host: &Host) -> std::process::Child {
    let script = "use IO::Socket::INET; my $s = IO::Socket::INET->new(Listen => 9, LocalPort => \
         9000, ReuseAddr => 1) or die; $| = 1; print \"up\\n\"; while (my $c = $s->accept) { \
         close $c }";
    let mut child = host
        .command("perl")
        .args(["-e", script])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut line = [0; 3];
    std::io::Read::read_exact(child.stdout.as_mut().unwrap(), &mut line).unwrap();
    child
}

#[test]
fn links_carry_traffic_until_cut() {
    run_scenario("links", LIMIT, |lab| {
        let (a, b) = (lab.start_host("a"), lab.start_host("b"));
        let link = lab.link_hosts(&a, &b);
        let (mut listener_a, mut listener_b) = (spawn_tcp_listener(&a), spawn_tcp_listener(&b));
        assert!(
            can_connect(&a, link.second_host_socket_addr(9000))
                && can_connect(&b, link.first_host_socket_addr(9000))
        );

        b.block_incoming(link.second.0);
        assert!(
            !can_connect(&a, link.second_host_socket_addr(9000)),
            "b still receives packets from a"
        );
        b.unblock_incoming(link.second.0);
        assert!(can_connect(&a, link.second_host_socket_addr(9000)));

        a.set_link_up(link.first.0, false);
        assert!(!can_connect(&b, link.first_host_socket_addr(9000)));
        a.set_link_up(link.first.0, true);
        let reconnected = poll_until_some(Duration::from_secs(10), || {
            can_connect(&b, link.first_host_socket_addr(9000)).then_some(())
        });
        assert!(reconnected.is_some());
        drop((a, b));
        let _ = (listener_a.wait(), listener_b.wait());
    });
}

#[test]
fn link_can_be_cut_in_one_direction() {
    run_scenario("one-way", LIMIT, |lab| {
        let (a, b) = (lab.start_host("a"), lab.start_host("b"));
        let link = lab.link_hosts(&a, &b);
        let received_packets = |host: &Host| -> u64 {
            host.run(["cat", "/sys/class/net/eth0/statistics/rx_packets"])
                .trim()
                .parse()
                .unwrap()
        };
        // sysfs shows the network namespace in which it was mounted, so mount a new instance in the
        // host.
        b.run(["mount", "-t", "sysfs", "sysfs", "/sys"]);
        a.block_incoming(link.first.0);
        let before = received_packets(&b);
        assert!(!can_connect(&a, link.second_host_socket_addr(9000)));
        assert!(
            received_packets(&b) > before,
            "a's packets must reach b although a receives nothing"
        );
    });
}

#[test]
fn hosts_have_private_names_mounts_and_processes() {
    run_scenario("own", LIMIT, |lab| {
        let (a, b) = (lab.start_host("a"), lab.start_host("b"));
        assert!(
            a.run(["hostname"])
                .starts_with(&format!("us-{}-", std::process::id()))
        );
        assert_ne!(a.run(["hostname"]), b.run(["hostname"]));
        a.run([
            Path::new("mount"),
            Path::new("-t"),
            Path::new("tmpfs"),
            Path::new("x"),
            &a.dir,
        ]);
        fs::write(a.path_from_test_process(&a.dir).join("here"), "").unwrap();
        assert!(
            !a.dir.join("here").exists() && !b.path_from_test_process(&a.dir).join("here").exists()
        );
        assert!(
            b.run(["ps", "-e"]).lines().count() < 5,
            "b can see the processes of other hosts"
        );
    });
}

#[test]
fn power_off_kills_every_process() {
    run_scenario("power", LIMIT, |lab| {
        let mut a = lab.start_host("a");
        let mut stubborn = a
            .command("bash")
            .args(["-c", "trap '' TERM; setsid sleep 1000 & sleep 1000"])
            .spawn()
            .unwrap();
        let inner_pid = poll_until_some(LIMIT, || find_only_child_pid(stubborn.id())).unwrap();
        a.power_off();
        assert!(!a.is_up());
        let _ = stubborn.wait();
        assert!(!Path::new(&format!("/proc/{inner_pid}")).exists());
    });
}

#[test]
fn host_exits_when_test_is_killed() {
    testbed::require_root();
    // Simulate a killed test process, whose pipe to the host's init process closes.
    let helper = tests::lab::helper_binary();
    let script = format!(
        "sleep 1000 | unshare --pid --fork --kill-child --uts {} init us-orphan",
        helper.display()
    );
    let mut test = Command::new("bash")
        .args(["-c", &script])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut line = [0; 3];
    std::io::Read::read_exact(test.stdout.as_mut().unwrap(), &mut line).unwrap();
    let children = fs::read_to_string(format!("/proc/{0}/task/{0}/children", test.id())).unwrap();
    let children: Vec<i32> = children
        .split_whitespace()
        .map(|pid| pid.parse().unwrap())
        .collect();
    send_signal(children[0], Signal::KILL);
    let exit_status = poll_until_some(LIMIT, || test.try_wait().unwrap());
    assert!(exit_status.is_some(), "the host outlived the pipe");
}

#[test]
fn size_limited_test_disks_run_out_of_space() {
    run_scenario("disk", LIMIT, |lab| {
        let a = lab.start_host("a");
        for kind in ["ext4", "xfs"] {
            let disk = a.create_small_disk(kind, kind, if kind == "xfs" { 320 } else { 16 });
            let file = a.path_from_test_process(&disk).join("big");
            let error = fs::write(file, vec![1; 400 << 20]).unwrap_err();
            assert_eq!(error.kind(), std::io::ErrorKind::StorageFull);
        }
    });
}

#[test]
fn slow_disk_keeps_data_and_delays_requests() {
    run_scenario("slow-disk", LIMIT, |_| {
        /// A buffer that is aligned for direct I/O.
        #[repr(align(4096))]
        struct Pages([u8; 8192]);

        let mut disk = SlowDisk::create(200).unwrap();
        let mut options = File::options();
        options.read(true).write(true).custom_flags(libc::O_DIRECT);
        let device = options.open(disk.device_path()).unwrap();
        disk.set_profile(Some(Profile::HDD)).unwrap();
        let (before, start) = (disk.read_counters().unwrap(), Instant::now());

        // Uniform and mixed data replace each other, in whole pages and across their boundary.
        let base = 199 << 30;
        let (mut expected, mut found) = (Pages([0; 8192]), Pages([0; 8192]));
        let writes = [
            (512..1024, 7, 0),
            (0..8192, 9, 0),
            (3584..4608, 1, 3),
            (0..4096, 0, 0),
        ];
        for (range, first, step) in writes {
            for (index, byte) in expected.0[range.clone()].iter_mut().enumerate() {
                *byte = (first + index * step) as u8;
            }
            let offset = base + range.start as u64;
            device.write_all_at(&expected.0[range], offset).unwrap();
            device.read_exact_at(&mut found.0, base).unwrap();
            assert_eq!(found.0, expected.0);
        }
        device.sync_data().unwrap();

        assert!(start.elapsed() >= 8 * Profile::HDD.latency);
        let counters = disk.read_counters().unwrap().since(before);
        assert_eq!(counters.bytes_written, 512 + 8192 + 1024 + 4096);
        // udev may read the device too.
        assert!(counters.reads >= 4 && counters.flushes >= 1, "{counters:?}");
    });
}

#[test]
fn slow_disk_with_dirty_data_is_released_after_its_server_is_killed() {
    run_scenario("slow-disk-killed", LIMIT, |lab| {
        let mut a = lab.start_host("a");
        let mut disk = SlowDisk::create_with_ext4(1).unwrap();
        a.run([Path::new("mount"), disk.device_path(), &a.dir]);
        disk.set_profile(Some(Profile::HDD)).unwrap();
        let file = a.path_from_test_process(&a.dir).join("dirty");
        fs::write(file, vec![1; 8 << 20]).unwrap();

        // The sequence number changes when the device is detached.
        let name = disk.device_path().file_name().unwrap();
        let sequence = Path::new("/sys/block").join(name).join("diskseq");
        let attached = fs::read(&sequence).ok();
        send_signal(disk.server_pid().cast_signed(), Signal::KILL);
        a.power_off();
        drop(disk);
        let is_detached = || (fs::read(&sequence).ok() != attached).then_some(());
        assert!(poll_until_some(LIMIT, is_detached).is_some());
    });
}

#[test]
#[should_panic(expected = "timed out after")]
fn stuck_scenario_fails_at_deadline() {
    run_scenario("stuck", Duration::from_secs(2), |lab| {
        let a = lab.start_host("a");
        a.run(["sleep", "1000"]);
    });
}

fn check_volume_guest(kernel: Kernel, release: &'static str) {
    let limit = Duration::from_secs(300);
    run_volume_scenario_in_guest("volume-guest", kernel, 512, limit, move |lab| {
        let (a, b) = (lab.start_host("a"), lab.start_host("b"));
        assert!(a.run(["uname", "-r"]).starts_with(release));
        a.block_incoming(lab.link_hosts(&a, &b).first.0);
        a.create_small_disk("disk", "xfs", 300);
    });
}

#[test]
fn guest_with_linux_6_1_has_loop_devices_xfs_and_nftables() {
    check_volume_guest(Kernel::Linux6_1, "6.1.");
}

#[test]
fn guest_with_linux_6_12_has_loop_devices_xfs_and_nftables() {
    check_volume_guest(Kernel::Linux6_12, "6.12.");
}

/// Regression test: the sweep of bad sectors evicted the directory of another test's dead primary,
/// which was then refused as if it had lost power.
#[test]
fn eviction_of_inodes_is_no_power_cut_for_a_dead_engine() {
    run_scenario("h-eviction", LIMIT, |lab| {
        let mut pair = Pair::start_in_sync(lab);
        pair.primary.take().unwrap().kill();
        // An engine that exits with an error removes its mounts too.
        let script = "while umount --lazy $0; do :; done; sync --file-system $0";
        pair.a
            .run(["sh", "-c", script, pair.dir_a.to_str().unwrap()]);
        blocks::evict_all_inodes().unwrap();
        pair.primary = Some(pair.primary_engine_command().spawn());
        pair.primary().wait_ready();
    });
}
