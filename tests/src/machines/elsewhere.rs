//! A scenario for which this machine's kernel may lack something: the test runs itself once more in a guest, which has Debian's
//! kernel and reads this machine's programs. Hosts are namespaces there as here.
//!
//! The guest's clock counts instructions, one a nanosecond, and follows the real one only while the guest idles. So emulation
//! makes no heartbeat late, and times are those of one slow processor that all hosts share.

use super::initrd::{self, Content};
use crate::engine::{PATIENCE, wait_for};
use crate::lab::{Lab, hand, scenario, understudy};
use std::fs;
use std::sync::Arc;
use std::time::Duration;

/// The root is the guest's own, since an NFS server has to walk it. The largest program is read beforehand: waiting for this machine is idling.
const THEN: &str = r#"set -e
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
mkfs.ext4 -q /dev/ram0 && mount /dev/ram0 /var/tmp && "$PROGRAM" --exact "$TEST" --nocapture --color never > /dev/ttyS1 2>&1
stty -F /dev/ttyS1 sane # returns when all is sent
echo b > /proc/sysrq-trigger'
"#;

/// The processor lacks what is dear to emulate: copying byte by byte, a fifth level of page tables.
const MACHINE: &str = "-M q35,hpet=off,smbus=off,sata=off,usb=off,memory-backend=memory -accel tcg -icount shift=0 \
     -cpu max,-cx16,-erms,-fsrm,-la57,-smap -m 1536 -object memory-backend-memfd,id=memory,size=1536M,share=on \
     -nodefaults -no-user-config -display none -no-reboot -device vhost-user-fs-pci,chardev=outside,tag=outside";
const LINE: &str = "console=ttyS0 quiet panic=-1 reboot=t no_timer_check mitigations=off random.trust_cpu=on cryptomgr.notests init_on_alloc=0";

/// As [`scenario`], and all that the calling test does.
pub fn scenario_in_guest(
    name: &str,
    limit: Duration,
    body: impl FnOnce(&Arc<Lab>) + Send + 'static,
) {
    if std::env::var_os("UNDERSTUDY_IN_GUEST").is_some() {
        return scenario(name, limit, body);
    }
    if !super::GUESTS.should_run() {
        return;
    }
    let test = std::thread::current()
        .name()
        .expect("a test's thread has its name")
        .to_owned();
    scenario(name, limit, move |lab| {
        let this = std::env::current_exe().expect("know this executable");
        let programs = [
            ("PROGRAM", this),
            ("UNDERSTUDY_BIN", understudy().to_owned()),
            ("UNDERSTUDY_HAND", hand()),
        ]
        .map(|(name, path)| {
            format!(
                "export {name}='/outside{}'\n",
                path.canonicalize().expect("find a program").display()
            )
        });
        let disk = "$b rmmod brd; $b insmod /modules/*-brd.ko rd_nr=1 rd_size=4194304";
        let then = format!("{}export TEST={test}\n{disk}\n{THEN}", programs.concat());
        let archive = initrd::pack(
            &lab.dir,
            &Content {
                then: &then,
                modules: &["modules", "scenario"],
                programs: &[],
                key: None,
            },
        );
        let [socket, console, said] = ["files.sock", "console.log", "said"]
            .map(|name| lab.dir.join(name).display().to_string());
        let host = lab.host("guest");
        host.run(["mount", "-t", "tmpfs", "tmpfs", "/run"]);
        let mut files = host.command("/usr/lib/qemu/virtiofsd");
        files.args([
            &format!("--socket-path={socket}"),
            "-o",
            "source=/,cache=always,sandbox=chroot,log_level=err",
        ]);
        let mut files = files.spawn().expect("run nsenter");
        wait_for(PATIENCE, || fs::metadata(&socket).ok()).expect("virtiofsd listens");
        let mut qemu = host.command("qemu-system-x86_64");
        qemu.args(MACHINE.split_whitespace())
            .arg("-kernel")
            .arg(initrd::kernel())
            .arg("-initrd")
            .arg(archive)
            .args(["-append", LINE]);
        qemu.args(["-chardev", &format!("socket,id=outside,path={socket}")]);
        let ended = qemu
            .args([
                "-serial",
                &format!("file:{console}"),
                "-serial",
                &format!("file:{said}"),
            ])
            .output()
            .expect("run nsenter");
        drop(host);
        files.wait().expect("virtiofsd ends with its host");
        let said = String::from_utf8_lossy(&fs::read(said).unwrap_or_default()).into_owned();
        said.lines().for_each(|line| eprintln!("guest: {line}"));
        assert!(
            said.contains("test result: ok. 1 passed"),
            "it failed in the guest. {}",
            String::from_utf8_lossy(&ended.stderr)
        );
    });
}
