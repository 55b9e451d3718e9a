//! Runs a scenario that needs features the host's kernel may lack. The test re-executes itself in a
//! guest that has Debian's kernel and reads the host's programs. Inside the guest, simulated hosts
//! are namespaces as usual.
//!
//! The guest's clock advances one nanosecond per instruction, and follows real time only while the
//! guest is idle. Emulation therefore cannot delay a heartbeat, and timings are those of one slow
//! processor shared by all simulated hosts.

use super::initrd::{self, Content, Kernel};
use crate::engine::{DEFAULT_TIMEOUT, poll_until_some};
use crate::lab::{Lab, helper_binary, run_scenario, tools_dir, understudy_binary};
use std::fs;
use std::sync::Arc;
use std::time::Duration;

/// The guest's init script. The root file system is a local tmpfs, because an NFS server must be
/// able to traverse it. The `understudy` binary is read into the cache in advance, because waiting
/// for the host counts as idle time and advances the guest's clock.
const INIT_SCRIPT: &str = r#"set -e
$b mount -t tmpfs -o mode=755 root /disk
cd /disk
$b mkdir -p outside usr etc proc sys dev run tmp srv mnt var/tmp var/log var/lib/nfs
$b mount -t virtiofs -o ro outside outside
for name in usr etc; do $b mount --bind outside/$name $name; done
for name in bin sbin lib lib64; do $b ln -s usr/$name $name; done
for name in proc sys dev; do $b mount --move /$name $name; done
$b ln -s /run var/run
export PATH=/usr/sbin:/usr/bin UNDERSTUDY_IN_GUEST=1
exec $b switch_root . /bin/sh -c 'cat "$UNDERSTUDY_BIN" > /dev/null
mkfs.ext4 -q -E nodiscard,assume_storage_prezeroed=1 $DISK && mount $DISK /var/tmp &&
    "$PROGRAM" --exact "$TEST" --nocapture --color never > /dev/ttyS1 2>&1
stty -F /dev/ttyS1 sane # returns when all is sent
echo b > /proc/sysrq-trigger'
"#;

/// QEMU arguments. CPU features that are expensive to emulate are disabled: byte-wise string copies
/// and five-level paging.
const QEMU_ARGS: &str = "-M q35,hpet=off,smbus=off,sata=off,usb=off,memory-backend=memory -accel \
     tcg -icount shift=0 -cpu max,-cx16,-erms,-fsrm,-la57,-smap -nodefaults -no-user-config \
     -display none -no-reboot -device vhost-user-fs-pci,chardev=outside,tag=outside";
/// QEMU caches translated code by virtual address. Without `norandmaps`, it would translate a
/// program and its libraries again at every execution.
const KERNEL_CMDLINE: &str = "console=ttyS0 quiet panic=-1 reboot=t no_timer_check \
     mitigations=off random.trust_cpu=on cryptomgr.notests init_on_alloc=0 norandmaps";

/// The size of the disk that holds the scratch directory, in bytes.
const SCRATCH_DISK_SIZE: u64 = 8 << 30;

/// The storage of a guest's scratch directory.
#[derive(Clone, Copy)]
enum ScratchDisk {
    /// The guest's memory, whose latency does not depend on the host's load.
    Memory,
    /// A sparse file on the host.
    HostFile,
}

struct GuestOptions {
    kernel: Kernel,
    memory_mib: u32,
    modules: &'static [&'static str],
    scratch_disk: ScratchDisk,
}

/// Like [`run_scenario`], but runs in a guest with Linux 6.1 and NFS. The calling test must do
/// nothing else, because it is executed again there.
pub fn run_scenario_in_guest(
    name: &str,
    limit: Duration,
    body: impl FnOnce(&Arc<Lab>) + Send + 'static,
) {
    let guest = GuestOptions {
        kernel: Kernel::Linux6_1,
        memory_mib: 1536,
        modules: &["base", "scenario", "ramdisk", "nfs"],
        scratch_disk: ScratchDisk::Memory,
    };
    run_in_guest(name, guest, limit, body);
}

/// Like [`run_scenario_in_guest`], but the guest has loop devices, XFS and nftables instead of NFS,
/// and its scratch directory uses none of its memory.
pub fn run_volume_scenario_in_guest(
    name: &str,
    kernel: Kernel,
    memory_mib: u32,
    limit: Duration,
    body: impl FnOnce(&Arc<Lab>) + Send + 'static,
) {
    let guest = GuestOptions {
        kernel,
        memory_mib,
        modules: &["base", "scenario", "loop", "xfs", "nftables"],
        scratch_disk: ScratchDisk::HostFile,
    };
    run_in_guest(name, guest, limit, body);
}

/// Like [`run_scenario_in_guest`], but the guest runs `kernel` and has loop devices instead of NFS.
pub fn run_scenario_on_kernel(
    name: &str,
    kernel: Kernel,
    limit: Duration,
    body: impl FnOnce(&Arc<Lab>) + Send + 'static,
) {
    let guest = GuestOptions {
        kernel,
        memory_mib: 1536,
        modules: &["base", "scenario", "ramdisk", "loop"],
        scratch_disk: ScratchDisk::Memory,
    };
    run_in_guest(name, guest, limit, body);
}

fn run_in_guest(
    name: &str,
    guest: GuestOptions,
    limit: Duration,
    body: impl FnOnce(&Arc<Lab>) + Send + 'static,
) {
    if std::env::var_os("UNDERSTUDY_IN_GUEST").is_some() {
        let release = fs::read_to_string("/proc/sys/kernel/osrelease").expect("read the release");
        let expected = format!("{}.", guest.kernel.version());
        assert!(release.starts_with(&expected), "the guest runs {release}");
        return run_scenario(name, limit, body);
    }
    if !super::GUESTS.should_run() {
        return;
    }
    let test = std::thread::current()
        .name()
        .expect("test threads are named after their test")
        .to_owned();
    run_scenario(name, limit, move |lab| {
        let test_executable = std::env::current_exe().expect("find the test executable");
        let programs = [
            ("PROGRAM", test_executable),
            ("UNDERSTUDY_BIN", understudy_binary().to_owned()),
            ("UNDERSTUDY_HAND", helper_binary()),
            ("UNDERSTUDY_TOOLS", tools_dir()),
        ]
        .map(|(name, path)| {
            format!(
                "export {name}='/outside{}'\n",
                path.canonicalize().expect("find a program").display()
            )
        });
        let host = lab.start_host("guest");
        let mut qemu = host.command(super::QEMU);
        let disk = match guest.scratch_disk {
            ScratchDisk::Memory => format!(
                "$b rmmod brd; $b insmod /modules/*-brd.ko rd_nr=1 rd_size={}\n\
                 export DISK=/dev/ram0",
                SCRATCH_DISK_SIZE >> 10
            ),
            ScratchDisk::HostFile => {
                let image = lab.dir.join("scratch.img");
                fs::File::create(&image)
                    .and_then(|file| file.set_len(SCRATCH_DISK_SIZE))
                    .expect("create the scratch disk");
                qemu.arg("-drive").arg(format!(
                    "if=virtio,format=raw,cache=unsafe,file={}",
                    image.display()
                ));
                "export DISK=/dev/vda".to_owned()
            }
        };
        let init_script = format!(
            "{}export TEST={test}\n{disk}\n{INIT_SCRIPT}",
            programs.concat()
        );
        let archive = initrd::build_initramfs(
            &lab.dir,
            &Content {
                init_script: &init_script,
                kernel: guest.kernel,
                modules: guest.modules,
                programs: &[],
            },
        );
        let [socket, console, test_output] = ["files.sock", "console.log", "output.log"]
            .map(|name| lab.dir.join(name).display().to_string());
        host.run(["mount", "-t", "tmpfs", "tmpfs", "/run"]);
        let mut virtiofsd = host.command(super::VIRTIOFSD);
        virtiofsd.args([
            &format!("--socket-path={socket}"),
            "-o",
            "source=/,cache=always,sandbox=chroot,log_level=err",
        ]);
        let mut virtiofsd = virtiofsd.spawn().expect("run nsenter");
        poll_until_some(DEFAULT_TIMEOUT, || fs::metadata(&socket).ok()).expect("virtiofsd listens");
        let memory = format!("{}M", guest.memory_mib);
        qemu.args(QEMU_ARGS.split_whitespace())
            .args(["-m", &memory, "-object"])
            .arg(format!(
                "memory-backend-memfd,id=memory,size={memory},share=on"
            ))
            .arg("-kernel")
            .arg(guest.kernel.image_path())
            .arg("-initrd")
            .arg(archive)
            .args(["-append", KERNEL_CMDLINE]);
        qemu.args(["-chardev", &format!("socket,id=outside,path={socket}")]);
        let qemu_output = qemu
            .args([
                "-serial",
                &format!("file:{console}"),
                "-serial",
                &format!("file:{test_output}"),
            ])
            .output()
            .expect("run nsenter");
        drop(host);
        virtiofsd.wait().expect("virtiofsd exits with its host");
        let test_output =
            String::from_utf8_lossy(&fs::read(test_output).unwrap_or_default()).into_owned();
        test_output
            .lines()
            .for_each(|line| eprintln!("guest: {line}"));
        assert!(
            test_output.contains("test result: ok. 1 passed"),
            "the scenario failed in the guest. {}",
            String::from_utf8_lossy(&qemu_output.stderr)
        );
        // The guest has no runner, so libtest counts a skip as a pass.
        assert!(!test_output.contains("SKIPPED "), "skipped in the guest");
    });
}
