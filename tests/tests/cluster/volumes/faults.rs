//! Failures of a primary whose volume is in use. After each, no flushed record may be missing on
//! the new primary, and the old one may keep neither a process nor a loop device.

use super::*;
use rustix::process::Signal;
use std::io::Write;
use std::process::Child;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::thread::JoinHandle;
use std::time::Duration;
use testbed::host::send_signal;
use tests::machines::{Kernel, run_volume_scenario_in_guest};

const LIMIT: Duration = Duration::from_secs(1400);
const MEMORY_MIB: u32 = 1024;
const RECORD_BYTES: usize = 5000;
/// The pause between records, which leaves CPU time to the rest of the emulated machine.
const RECORD_INTERVAL: Duration = Duration::from_millis(200);

fn build_record(number: u64) -> Vec<u8> {
    (number + 1).to_le_bytes().repeat(RECORD_BYTES / 8)
}

fn count_valid_records(content: &[u8]) -> u64 {
    let records = content.chunks(RECORD_BYTES).zip(0..);
    records
        .take_while(|(record, number)| *record == build_record(*number))
        .count() as u64
}

#[test]
fn record_checker_stops_at_a_lost_record() {
    let mut content: Vec<u8> = (0..3).flat_map(build_record).collect();
    assert_eq!(count_valid_records(&content), 3);
    content[RECORD_BYTES..][..512].fill(0);
    assert_eq!(count_valid_records(&content), 1);
}

/// The users of a primary's volume: a writer that flushes each record and stops at the first error,
/// and a process outside the application that holds unflushed data.
struct VolumeLoad {
    flushed: Arc<AtomicU64>,
    writer: JoinHandle<()>,
    holder: Child,
    attachment: Attachment,
}

impl VolumeLoad {
    fn start(node: &Node) -> VolumeLoad {
        let dir = node.data[0].display();
        let script = format!("cd {dir}; head -c 300000 /dev/zero > unflushed; exec sleep 9999");
        let holder = node
            .host
            .command("sh")
            .args(["-c", &script])
            .spawn()
            .expect("start a shell");
        let mut file =
            fs::File::create(node.mounted_dir().join("records")).expect("create the record file");
        let flushed = Arc::new(AtomicU64::new(0));
        let count = flushed.clone();
        let writer = std::thread::spawn(move || {
            while file.write_all(&build_record(count.load(SeqCst))).is_ok()
                && file.sync_all().is_ok()
            {
                count.fetch_add(1, SeqCst);
                std::thread::sleep(RECORD_INTERVAL);
            }
        });
        let load = VolumeLoad {
            flushed,
            writer,
            holder,
            attachment: Attachment::find(node, "data"),
        };
        load.wait_for_records();
        load
    }

    fn wait_for_records(&self) {
        let target = self.flushed.load(SeqCst) + 5;
        wait_until("records are flushed", || {
            self.flushed.load(SeqCst) >= target
        });
    }

    /// Waits until the failed volume has been released, and returns the number of flushed records.
    fn wait_until_released(mut self) -> u64 {
        wait_until("the writer fails", || self.writer.is_finished());
        wait_until("the holder exits", || {
            self.holder.try_wait().expect("poll the holder").is_some()
        });
        self.attachment.wait_until_detached();
        self.flushed.load(SeqCst)
    }
}

#[track_caller]
fn wait_until(event: &str, mut is_done: impl FnMut() -> bool) {
    poll_until_some(REACTION_TIMEOUT, || is_done().then_some(())).expect(event);
}

fn find_helper_pid(node: &Node) -> i32 {
    let mut processes = node.host.processes().into_iter();
    processes
        .find(|(_, command)| command.contains("volume-helper"))
        .expect("the helper is running")
        .0
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    EngineKilled,
    EngineStopped,
    HelperKilled,
    FileSystemShutDown,
    EngineKilledWhileFrozen,
    Isolated,
    /// All processes die at once, like those of a killed container.
    HostKilled,
}

fn inject(site: &mut Site, index: usize, fault: Fault) {
    let node = &site.nodes[index];
    let dir = node.data[0].display();
    match fault {
        Fault::EngineKilled => node.kill_named_process("engine"),
        Fault::EngineStopped => send_signal(
            node.engine_pid().expect("the engine is running"),
            Signal::STOP,
        ),
        Fault::HelperKilled => send_signal(find_helper_pid(node), Signal::KILL),
        Fault::FileSystemShutDown => drop(run_shell(node, &format!("xfs_io -xc shutdown {dir}"))),
        Fault::EngineKilledWhileFrozen => {
            run_shell(node, &format!("fsfreeze --freeze {dir}"));
            node.wait_for_status("writes_stalled", REACTION_TIMEOUT, |status| {
                status.to_string().contains("writes_stalled")
            });
            node.kill_named_process("engine");
        }
        Fault::Isolated => site.set_links_up(index, false),
        Fault::HostKilled => site.power_off(index),
    }
}

fn heal(site: &mut Site, index: usize, fault: Fault) {
    match fault {
        Fault::Isolated => {
            site.nodes[1 - index].wait_phase("Alone", REACTION_TIMEOUT);
            site.set_links_up(index, true);
        }
        Fault::HostKilled => {
            site.nodes[1 - index].wait_phase("Alone", REACTION_TIMEOUT);
            site.boot(index);
            fs::copy(
                module_file(&site.nodes[1 - index]),
                module_file(&site.nodes[index]),
            )
            .expect("restore module.toml");
            site.nodes[index].isolate_device_nodes();
            site.nodes[index].start_daemon();
        }
        _ => {}
    }
}

fn survive_faults(lab: &Arc<Lab>, filesystem: &str, options: &str) {
    let setup = Setup {
        witness: true,
        ack: "fsync",
        ..Setup::DEFAULT
    };
    let mut site = create_site(lab, setup);
    site.move_directory_into_volume(&format!("--filesystem {filesystem} {options}"));
    let read_blocks = || {
        rustix::fs::statvfs(site.nodes[0].mounted_dir())
            .expect("measure the volume")
            .f_blocks
    };
    let blocks = read_blocks();
    let size = fs::metadata(image_path(&site.nodes[0], "data"))
        .expect("the image exists")
        .len()
        + (16 << 20);
    run(
        &site.nodes[1],
        &format!("volume grow {MODULE} data --size {size}B"),
    );
    assert!(read_blocks() > blocks);
    for fault in [
        Fault::EngineKilled,
        Fault::HelperKilled,
        Fault::FileSystemShutDown,
        Fault::EngineKilledWhileFrozen,
        Fault::EngineStopped,
        Fault::Isolated,
        Fault::HostKilled,
    ] {
        eprintln!("injecting {fault:?}");
        for node in &site.nodes {
            node.send_local_module_request("reset");
        }
        let failed = site.wait_for_primary();
        site.nodes[1 - failed].wait_lease_holder("quorum", REACTION_TIMEOUT);
        let load = VolumeLoad::start(&site.nodes[failed]);
        let engine = site.nodes[failed].engine_pid();
        inject(&mut site, failed, fault);
        heal(&mut site, failed, fault);
        let flushed = load.wait_until_released();
        // An engine that reports its own failure may be restarted on the same node.
        let primary = wait_for_new_primary(&site, engine);
        assert!(!device_path(&site.nodes[1 - primary], "data").exists());
        let content =
            fs::read(site.nodes[primary].mounted_dir().join("records")).expect("read the records");
        assert!(count_valid_records(&content) >= flushed);
    }
    // Regression test: the fence that follows a failure replaced its cause in the log.
    let logs = site
        .nodes
        .each_ref()
        .map(|node| run(node, &format!("log {MODULE} --lines 500")));
    assert!(
        logs.concat().contains("helper process has exited"),
        "{logs:?}"
    );
    stop_and_check_images(&site, "data", filesystem);
}

fn run_faults(kernel: Kernel, filesystem: &'static str, options: &'static str) {
    run_volume_scenario_in_guest("v-faults", kernel, MEMORY_MIB, LIMIT, move |lab| {
        survive_faults(lab, filesystem, options)
    });
}

#[test]
fn ext4_survives_faults_on_linux_6_1() {
    run_faults(Kernel::Linux6_1, "ext4", "--size 32MiB");
}

#[test]
fn ext4_survives_faults_on_linux_6_12() {
    run_faults(Kernel::Linux6_12, "ext4", "--size 32MiB --thin");
}

#[test]
fn xfs_survives_faults_on_linux_6_1() {
    run_faults(Kernel::Linux6_1, "xfs", "--size 300MiB --thin");
}

#[test]
fn xfs_survives_faults_on_linux_6_12() {
    run_faults(Kernel::Linux6_12, "xfs", "--size 300MiB");
}

/// A failed XFS is the hardest case for finding its users, because it rejects even stat(2).
#[test]
fn killed_engine_releases_indirect_users_and_no_other_volume() {
    run_volume_scenario_in_guest("v-killed", Kernel::Linux6_1, MEMORY_MIB, LIMIT, |lab| {
        let site = create_site(lab, Setup::DEFAULT);
        let a = &site.nodes[0];
        site.move_directory_into_volume("--filesystem xfs --size 300MiB --thin");
        let (attachment, dir) = (Attachment::find(a, "data"), a.data[0].display());
        let mut users = ["", IN_USER_NAMESPACE]
            .map(|wrapper| IdleProcess::start(a, wrapper, &format!("cd {dir}")));
        let bystander = IdleProcess::start(a, IN_USER_NAMESPACE, "true");

        let engine = a.engine_pid();
        // A running engine would report the unmount, which causes a clean handover.
        let pid = engine
            .and_then(rustix::process::Pid::from_raw)
            .expect("the engine is running");
        rustix::process::kill_process(pid, rustix::process::Signal::STOP)
            .expect("pause the engine");
        run_shell(a, &format!("umount -lic {dir}"));
        a.kill_named_process("engine");
        users
            .iter_mut()
            .for_each(IdleProcess::wait_until_terminated);
        let primary = wait_for_new_primary(&site, engine);
        a.send_local_module_request("reset");
        if primary == 0 {
            swap(&site, 1);
        }
        mounts::promote_beside_stale_device(&site, &attachment, bystander);
        stop_and_check_images(&site, "data", "xfs");
        mounts::share_mount_point(a, true);
    });
}
