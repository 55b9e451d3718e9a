//! Builds a guest: its kernel, its initrd, and its definition for QEMU or libvirt.

use super::serial_monitor::PORT;
use std::ffi::OsStr;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;
use tests::machines::QEMU;
use tests::machines::initrd::{self, Content, Kernel};

/// The script that the guest runs once its devices are ready. Any input event counts as the power
/// button.
const GUEST_SCRIPT: &str = r#"$b stty -F /dev/ttyS1 raw
say() { $b echo "$*" > /dev/ttyS1; }
$b mount -t ext4 /dev/vda /disk || say broken: cannot mount the disk
for port in /sys/class/virtio-ports/*; do
    [ "$($b cat $port/name)" = org.qemu.guest_agent.0 ] &&
        /bin/qemu-ga -m virtio-serial -p /dev/${port##*/} -t /run &
done
for device in /dev/input/event*; do
    { $b dd if=$device of=/dev/null bs=24 count=1 2> /dev/null; $b touch /down; } &
done
n=$($b tail -n 1 /disk/ledger)
say found ${n:-0} of $($b cat /disk/ledger | $b wc -l)
while [ ! -e /down ]; do
    n=$((n + 1))
    $b echo $n >> /disk/ledger && $b sync /disk/ledger || { say broken: line $n; $b sleep 1000; }
    say ack $n
done
$b umount /disk || say broken: cannot unmount the disk
$b poweroff -f
"#;

/// The kernel command line. It selects a fixed-frequency clock and skips the timer check, because a
/// guest on a busy host would miscalibrate or panic.
const KERNEL_CMDLINE: &str = "console=ttyS0 quiet panic=-1 tsc=unstable clocksource=acpi_pm \
     no_timer_check mitigations=off random.trust_cpu=on cryptomgr.notests";

pub fn run_program<S: AsRef<OsStr>>(program: &str, args: impl IntoIterator<Item = S>) -> String {
    let output = Command::new(program)
        .args(args)
        .output()
        .unwrap_or_else(|err| panic!("run {program}: {err}"));
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(
        output.status.success(),
        "{program}: {text}{}",
        String::from_utf8_lossy(&output.stderr)
    );
    text
}

/// Returns the kernel and the initrd. They are not on the replicated disk; like QEMU, they exist on
/// both hosts.
pub fn build_kernel_and_initrd(dir: &Path) -> [PathBuf; 2] {
    let programs = [("qemu-ga", tests::lab::tool_path("qemu-ga"))];
    let content = Content {
        init_script: GUEST_SCRIPT,
        kernel: Kernel::Linux6_1,
        modules: &["base", "button"],
        programs: &programs,
    };
    [
        content.kernel.image_path(),
        initrd::build_initramfs(dir, &content),
    ]
}

/// The parameters of a guest definition.
pub struct Guest<'a> {
    pub image: &'a Path,
    pub hub: Ipv4Addr,
    pub firmware: &'a [PathBuf; 2],
    /// The file that receives the kernel's console output.
    pub console: &'a Path,
}

/// Returns the QEMU arguments, one per line.
pub fn render_qemu_arguments(guest: &Guest<'_>, cache: &str) -> String {
    let [kernel, initrd] = guest
        .firmware
        .each_ref()
        .map(|path| path.display().to_string());
    let drive = format!(
        "file={},format=raw,if=none,id=disk,cache={cache}",
        guest.image.display()
    );
    let console = format!("file,id=console,append=on,path={}", guest.console.display());
    let hub = format!("socket,id=hub,host={},port={PORT},reconnect=1", guest.hub);
    let mut args =
        "-machine q35,accel=tcg,hpet=off,smbus=off,sata=off,usb=off -cpu max,-cx16 -m 256 \
         -display none -nodefaults"
            .replace(' ', "\n");
    let more = [
        ["-kernel", &kernel],
        ["-initrd", &initrd],
        ["-append", KERNEL_CMDLINE],
        ["-drive", &drive],
        ["-device", "virtio-blk-pci,drive=disk"],
        ["-chardev", &console],
        ["-serial", "chardev:console"],
        ["-chardev", &hub],
        ["-serial", "chardev:hub"],
    ];
    more.iter()
        .for_each(|[name, value]| args += &format!("\n{name}\n{value}"));
    format!("# one argument a line\n{args}\n")
}

/// Returns the libvirt domain XML. It needs a fixed UUID, or libvirt would assign a new one each
/// time and then reject the definition.
pub fn render_domain_xml(guest: &Guest<'_>) -> String {
    let [kernel, initrd] = guest
        .firmware
        .each_ref()
        .map(|path| path.display().to_string());
    let (image, console, hub) = (guest.image.display(), guest.console.display(), guest.hub);
    format!(
        "<domain type='qemu'>
  <name>tiny</name>
  <uuid>4f3c1d5e-7a60-4f0b-9d0e-5a3c6b1f2e01</uuid>
  <memory unit='MiB'>256</memory>
  <vcpu>1</vcpu>
  <os><type arch='x86_64' machine='q35'>hvm</type><kernel>{kernel}</kernel><initrd>{initrd}</\
      initrd><cmdline>{KERNEL_CMDLINE}</cmdline></os>
  <features><acpi/></features>
  <cpu mode='custom' match='exact'><model>qemu64</model></cpu>
  <clock><timer name='hpet' present='no'/></clock>
  <devices>
    <emulator>{QEMU}</emulator>
    <disk type='file' device='disk'>
      <driver name='qemu' type='raw' cache='none'/><source file='{image}'/><target dev='vda' \
          bus='virtio'/>
    </disk>
    <serial type='file'><source path='{console}' append='on'/><target port='0'/></serial>
    <serial type='tcp'>
      <source mode='connect' host='{hub}' service='{PORT}'><reconnect enabled='yes' \
          timeout='1'/></source>
      <protocol type='raw'/><target port='1'/>
    </serial>
    <channel type='unix'><target type='virtio' name='org.qemu.guest_agent.0'/></channel>
    <memballoon model='none'/>
  </devices>
</domain>
"
    )
}
