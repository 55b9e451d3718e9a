//! A volume under memory pressure. Reclaim waits for the volume's writeback, which waits for the
//! engine, which allocates memory. A deadlock would hang the kernel, so each node is a guest.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tests::engine::poll_until_some;
use tests::lab::{Lab, run_scenario};
use tests::machines::guest_agent::DATA_DIR;
use tests::machines::initrd::build_boot_image;
use tests::machines::{
    Clock, Filesystem, GUEST_TIMEOUT, GUESTS, Hardware, Kernel, Machine, Storage, VOLUME_MOUNT,
    Volume,
};

const LIMIT: Duration = Duration::from_secs(1200);
const MEMORY_MIB: u32 = 320;
/// The memory that remains available on the primary when the writers start.
const AVAILABLE_MIB: u32 = 96;
/// The length of the random pattern. It is odd, so that a misplaced block differs.
const PATTERN_BYTES: usize = (4 << 20) + 1;
/// How often the buffered writer and the writer in a cgroup append the pattern. Together with the
/// mapped file, they write twice the guest's memory.
const BUFFERED_PATTERNS: usize = 96;
const LIMITED_PATTERNS: usize = 32;
const MAPPED_BYTES: usize = 128 << 20;
const MAPPED_VALUE: u8 = 90;

const HUNG_TASK: &str = "blocked for more than";
/// Kernel messages that fail the test.
const KERNEL_ERRORS: [&str; 5] = [HUNG_TASK, "ut of memory", "I/O error", "-fs error", "BUG:"];

#[test]
fn ext4_volume_makes_progress_on_linux_6_1() {
    run_under_pressure(Kernel::Linux6_1, Filesystem::Ext4);
}

#[test]
fn ext4_volume_makes_progress_on_linux_6_12() {
    run_under_pressure(Kernel::Linux6_12, Filesystem::Ext4);
}

#[test]
fn xfs_volume_makes_progress_on_linux_6_1() {
    run_under_pressure(Kernel::Linux6_1, Filesystem::Xfs);
}

#[test]
fn xfs_volume_makes_progress_on_linux_6_12() {
    run_under_pressure(Kernel::Linux6_12, Filesystem::Xfs);
}

/// Negative control: a write to a frozen file system must be reported.
#[test]
fn checker_detects_a_hung_task() {
    if !GUESTS.should_run() {
        return;
    }
    run_scenario("hung-task", LIMIT, |lab| {
        let [mut machine, _] = create_machines(lab, Kernel::Linux6_1, Filesystem::Ext4);
        boot(&mut machine);
        machine.run_script("sysctl -w kernel.hung_task_timeout_secs=1; fsfreeze --freeze /disk");
        start_job(&machine, "blocked", "touch /disk/file");
        let error = poll_until_some(GUEST_TIMEOUT, || find_kernel_error(&machine));
        assert_eq!(error, Some(HUNG_TASK));
    });
}

fn run_under_pressure(kernel: Kernel, filesystem: Filesystem) {
    if !GUESTS.should_run() {
        return;
    }
    run_scenario("pressure", LIMIT, move |lab| {
        let volume = Volume {
            filesystem,
            size_mib: 1024,
            is_thin: false,
        };
        let [mut primary, mut secondary] = create_machines(lab, kernel, filesystem);
        boot(&mut primary);
        boot(&mut secondary);
        secondary.start_secondary();
        primary.start_primary(&format!("--ack fsync {}", volume.mount_options()));
        primary.wait_ready();
        primary.wait_state("PRIM");

        start_writers(&primary);
        let third = BUFFERED_PATTERNS * PATTERN_BYTES / 3;
        wait_for_condition(
            &primary,
            &format!("[ $(stat -c %s {VOLUME_MOUNT}/buffered) -gt {third} ]"),
        );
        eprintln!("cutting the power of the secondary");
        secondary.cut_power();
        secondary.wait_until_off();
        boot(&mut secondary);
        primary.wait_state("ALONE");
        secondary.start_secondary();
        for job in ["buffered", "limited", "mapped", "sync"] {
            wait_for_condition(&primary, &format!("[ -s /tmp/{job}.code ]"));
            primary.run_script(&format!("cat /tmp/{job}.log; grep -x 0 /tmp/{job}.code"));
        }
        // Both the cgroup and the whole machine must have run short of memory.
        let reclaim = primary.run_script(
            "grep '^high [1-9]' /sys/fs/cgroup/limited/memory.events
             grep '^pgscan_kswapd [1-9]' /proc/vmstat
             grep ^allocstall /proc/vmstat",
        );
        eprintln!("the writers have finished; {reclaim}");

        secondary.wait_state("SECOND");
        primary.wait_state("PRIM");
        for machine in [&mut primary, &mut secondary] {
            machine.stop_engine();
            machine.cut_power();
            machine.wait_until_off();
            assert_eq!(find_kernel_error(machine), None, "on {}", machine.name);
        }
        for machine in [&primary, &secondary] {
            let (host, disk) = (&machine.host, machine.host.dir.with_extension("0"));
            host.run([Path::new("mount"), &disk, Path::new("/mnt")]);
            filesystem.inspect_image(host, Path::new("/mnt/data/image"), assert_files_complete);
        }
    });
}

fn create_machines(lab: &Arc<Lab>, kernel: Kernel, filesystem: Filesystem) -> [Machine; 2] {
    let mut tools = filesystem.required_tools();
    tools.push("/usr/sbin/xfs_io".into());
    let boot_image = build_boot_image(&lab.dir, kernel, filesystem.required_modules(), &tools);
    Machine::create_pair(lab, |name| Hardware {
        boot_image: boot_image.clone(),
        memory_mib: MEMORY_MIB,
        storage: Storage::create_files(&lab.dir.join(name), 1, 4096),
        clock: Clock::Acpi,
    })
}

fn boot(machine: &mut Machine) {
    machine.power_on();
    machine.wait_for_line(0, "up");
    machine.run_script(&format!(
        "mkdir -p {DATA_DIR}
         sysctl -w kernel.hung_task_timeout_secs=60"
    ));
}

fn start_writers(primary: &Machine) {
    // `memory.high` forces reclaim in the cgroup. With `memory.max` as low, the kernel kills the
    // writer if all its pages are under writeback, as they are while the secondary times out.
    primary.run_script(&format!(
        "dd if=/dev/urandom of=/tmp/pattern bs={PATTERN_BYTES} count=1 iflag=fullblock
         cp /tmp/pattern {VOLUME_MOUNT}
         mount -t cgroup2 none /sys/fs/cgroup
         cd /sys/fs/cgroup
         echo +memory +io > cgroup.subtree_control
         mkdir limited /ballast
         echo 8M > limited/memory.high
         echo 64M > limited/memory.max
         mount -t tmpfs -o size=100% none /ballast
         available=$(awk '/MemAvailable/ {{ print $2 }}' /proc/meminfo)
         fallocate -l $((available / 1024 - {AVAILABLE_MIB}))M /ballast/file"
    ));
    let append = |name: &str, count: usize| {
        format!(
            "for n in $(seq {count}); do dd if=/tmp/pattern bs=256k status=none; done \
             > {VOLUME_MOUNT}/{name}"
        )
    };
    start_job(primary, "buffered", &append("buffered", BUFFERED_PATTERNS));
    let limited = append("limited", LIMITED_PATTERNS);
    start_job(
        primary,
        "limited",
        &format!("echo 0 > /sys/fs/cgroup/limited/cgroup.procs; {limited}"),
    );
    let mapped = format!(
        "xfs_io -f -c 'truncate {MAPPED_BYTES}' -c 'mmap -w 0 {MAPPED_BYTES}' \
         -c 'mwrite -S {MAPPED_VALUE}' {VOLUME_MOUNT}/mapped"
    );
    start_job(primary, "mapped", &mapped);
    start_job(
        primary,
        "sync",
        "until [ -e /tmp/buffered.code ]; do sync; sleep 1; done",
    );
}

/// Runs `script` in the background. Its exit code appears in `/tmp/NAME.code`.
fn start_job(machine: &Machine, name: &str, script: &str) {
    machine.run_script(&format!(
        "(set +e; (set -e; {script}); echo $? > /tmp/{name}.code) > /tmp/{name}.log 2>&1 &"
    ));
}

/// Waits until a shell condition holds, and fails as soon as the kernel reports an error. The
/// scenario's time limit bounds the wait.
fn wait_for_condition(machine: &Machine, condition: &str) {
    let script = format!("if {condition}; then echo met; else sleep 1; fi");
    while machine.run_script(&script) != "met" {
        assert_eq!(
            find_kernel_error(machine),
            None,
            "{}",
            machine.run_script("dmesg | tail -n 200")
        );
    }
}

fn find_kernel_error(machine: &Machine) -> Option<&'static str> {
    let console = machine.read_console();
    KERNEL_ERRORS
        .into_iter()
        .find(|error| console.contains(error))
}

fn assert_files_complete(root: &Path) {
    let read = |name| fs::read(root.join(name)).expect("read a file of the volume");
    let pattern = read("pattern");
    assert_eq!(pattern.len(), PATTERN_BYTES);
    for (name, count) in [
        ("buffered", BUFFERED_PATTERNS),
        ("limited", LIMITED_PATTERNS),
    ] {
        assert!(read(name) == pattern.repeat(count), "`{name}` differs");
    }
    assert!(
        read("mapped") == vec![MAPPED_VALUE; MAPPED_BYTES],
        "`mapped` differs"
    );
}
