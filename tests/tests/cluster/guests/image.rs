//! What a guest is made of: a kernel, an archive it boots from, and how it is described to QEMU or libvirt.

use super::ear::PORT;
use std::ffi::OsStr;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;
use tests::machines::initrd::{self, Content};

/// What the guest does when its devices are there. The power button is whatever input device says anything.
const THEN: &str = r#"$b stty -F /dev/ttyS1 raw
say() { $b echo "$*" > /dev/ttyS1; }
$b mount -t ext4 /dev/vda /disk || say broken: cannot mount the disk
for port in /sys/class/virtio-ports/*; do
    [ "$($b cat $port/name)" = org.qemu.guest_agent.0 ] && /bin/qemu-ga -m virtio-serial -p /dev/${port##*/} -t /run &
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

/// A clock with a fixed frequency and no check of the timer: on a busy host a guest calibrates wrongly, or panics.
const LINE: &str = "console=ttyS0 quiet panic=-1 tsc=unstable clocksource=acpi_pm no_timer_check mitigations=off random.trust_cpu=on cryptomgr.notests";

pub fn run<S: AsRef<OsStr>>(program: &str, words: impl IntoIterator<Item = S>) -> String {
    let output = Command::new(program)
        .args(words)
        .output()
        .unwrap_or_else(|why| panic!("run {program}: {why}"));
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(
        output.status.success(),
        "{program}: {text}{}",
        String::from_utf8_lossy(&output.stderr)
    );
    text
}

/// Kernel and archive, which are no part of the disk: both hosts have them, as they have QEMU.
pub fn firmware(dir: &Path) -> [PathBuf; 2] {
    let programs = [("qemu-ga", tests::lab::tool("qemu-ga"))];
    let content = Content {
        then: THEN,
        modules: &["modules", "button"],
        programs: &programs,
        key: None,
    };
    [initrd::kernel(), initrd::pack(dir, &content)]
}

/// What the description of a guest names.
pub struct Guest<'a> {
    pub image: &'a Path,
    pub hub: Ipv4Addr,
    pub firmware: &'a [PathBuf; 2],
    /// What its kernel says.
    pub console: &'a Path,
}

/// QEMU's words, one a line.
pub fn arguments(guest: &Guest<'_>, cache: &str) -> String {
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
    let mut words =
        "-machine q35,accel=tcg,hpet=off,smbus=off,sata=off,usb=off -cpu max,-cx16 -m 256 -display none -nodefaults".replace(' ', "\n");
    let more = [
        ["-kernel", &kernel],
        ["-initrd", &initrd],
        ["-append", LINE],
        ["-drive", &drive],
        ["-device", "virtio-blk-pci,drive=disk"],
        ["-chardev", &console],
        ["-serial", "chardev:console"],
        ["-chardev", &hub],
        ["-serial", "chardev:hub"],
    ];
    more.iter()
        .for_each(|[name, value]| words += &format!("\n{name}\n{value}"));
    format!("# one argument a line\n{words}\n")
}

/// libvirt's description; without a number of its own libvirt would give the guest another one each time, and refuse it.
pub fn domain(guest: &Guest<'_>) -> String {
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
  <os><type arch='x86_64' machine='q35'>hvm</type><kernel>{kernel}</kernel><initrd>{initrd}</initrd><cmdline>{LINE}</cmdline></os>
  <features><acpi/></features>
  <cpu mode='custom' match='exact'><model>qemu64</model></cpu>
  <clock><timer name='hpet' present='no'/></clock>
  <devices>
    <emulator>/usr/bin/qemu-system-x86_64</emulator>
    <disk type='file' device='disk'>
      <driver name='qemu' type='raw' cache='none'/><source file='{image}'/><target dev='vda' bus='virtio'/>
    </disk>
    <serial type='file'><source path='{console}' append='on'/><target port='0'/></serial>
    <serial type='tcp'>
      <source mode='connect' host='{hub}' service='{PORT}'><reconnect enabled='yes' timeout='1'/></source>
      <protocol type='raw'/><target port='1'/>
    </serial>
    <channel type='unix'><target type='virtio' name='org.qemu.guest_agent.0'/></channel>
    <memballoon model='none'/>
  </devices>
</domain>
"
    )
}
