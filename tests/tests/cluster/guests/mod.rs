//! A virtual machine on a replicated disk image, made from the ready module, beneath real daemons: a small Linux writes lines
//! to a file system of its own, flushes each, and only then says so over its serial line. Its host is gone at once; on the
//! other one the guest boots as after a power cut and has every line it had said. The first host returns as secondary; then a
//! swap back, by the power button. At the end the images are equal, and the lines are read from them without any guest.
//!
//! Once as a plain process of QEMU, with the host's page cache, and once as a guest of libvirt's, past it. The guest's agent
//! is the real one.

mod ear;
mod image;

use ear::Ear;
use image::{Guest, arguments, domain, firmware, run};
use std::fs;
use std::path::Path;
use std::time::Duration;
use tests::cluster::{MODULE, Setup, Site};
use tests::hosts::Host;
use tests::lab::scenario;
use tests::machines::GUESTS;
use tests::tree::Ignore;

/// Three boots of a guest, and each module's own limits.
const LIMIT: Duration = Duration::from_secs(600);
/// What a guest gets done before the next thing happens.
const SOME: u64 = 10;

#[derive(Clone, Copy)]
enum By {
    Qemu,
    Libvirt,
}

/// Nobody has made yet what belongs into /run.
fn fresh_run(host: &Host) {
    host.run(["mount", "-t", "tmpfs", "tmpfs", "/run"]);
}

/// libvirt's daemon, as it is on a host without systemd; its places are the host's own. Its package for hosts makes the user
/// that it asks for, and that package wants an init system.
const LIBVIRT: &str = r#"set -e
own=$1
umount -l /sys/fs/cgroup
mount -t cgroup2 none /sys/fs/cgroup
for place in /etc/libvirt /var/lib/libvirt /var/cache/libvirt /var/log/libvirt; do
    mkdir -p "$place" "$own$place"
    mount --bind "$own$place" "$place"
done
mkdir -p /var/log/libvirt/qemu
for file in passwd group; do
    cp "/etc/$file" "$own/$file"
    mount --bind "$own/$file" "/etc/$file"
done
grep -q '^libvirt-qemu:' /etc/passwd || echo 'libvirt-qemu:x:64055:64055::/:/usr/sbin/nologin' >> /etc/passwd
grep -q '^libvirt-qemu:' /etc/group || echo 'libvirt-qemu:x:64055:' >> /etc/group
cat > /etc/libvirt/qemu.conf <<'END'
user = "root"
group = "root"
stdio_handler = "file"
cgroup_controllers = []
security_driver = "none"
remember_owner = 0
namespaces = []
END
printf 'unix_sock_group = "root"\nauth_unix_ro = "none"\nauth_unix_rw = "none"\n' > /etc/libvirt/libvirtd.conf
exec libvirtd -d
"#;

fn boot(host: &Host, by: By) {
    fresh_run(host);
    if matches!(by, By::Libvirt) {
        let own = host.dir.join("libvirt");
        fs::create_dir_all(&own).expect("create the places of libvirt");
        host.run([
            "sh".as_ref(),
            "-c".as_ref(),
            LIBVIRT.as_ref(),
            "-".as_ref(),
            own.as_os_str(),
        ]);
    }
}

/// The lines in an image, read without a guest; its file system is whole.
fn lines_in(image: &Path) -> u64 {
    run("/sbin/e2fsck", ["-fn".as_ref(), image.as_os_str()]);
    let text = run(
        "/sbin/debugfs",
        ["-R".as_ref(), "cat /ledger".as_ref(), image.as_os_str()],
    );
    let lines: Vec<u64> = text
        .lines()
        .map(|line| line.parse().expect("a number a line"))
        .collect();
    assert!(
        lines.iter().copied().eq(1..=lines.len() as u64),
        "lines are missing or torn"
    );
    lines.len() as u64
}

/// An empty disk with a file system in it.
fn make_disk(at: &Path) {
    fs::File::create(at)
        .and_then(|file| file.set_len(32 << 20))
        .expect("create the image");
    run(
        "/sbin/mkfs.ext4",
        ["-q".as_ref(), "-F".as_ref(), at.as_os_str()],
    );
}

/// The guest runs on `a`.
fn begin(site: &mut Site, dir: &Path, by: By) -> Ear {
    let (data, firmware) = (dir.join("data"), firmware(dir));
    let (image, hub, seen) = (data.join("disk.raw"), site.address(9), site.nodes[0].seen());
    make_disk(&seen.join("disk.raw"));
    // Beside the hosts' logs, which are printed when something fails.
    let guest = Guest {
        image: &image,
        hub,
        firmware: &firmware,
        console: &dir.join("guest-console.log"),
    };
    let (key, name, text) = match by {
        By::Qemu => (
            "arguments_file",
            "qemu.arguments",
            arguments(&guest, "writeback"),
        ),
        By::Libvirt => ("domain_file", "domain.xml", domain(&guest)),
    };
    fs::write(seen.join(name), text).expect("write what the guest is");
    let ear = Ear::open(site.hub.first_process(), hub);
    let described = format!("{key}={}", data.join(name).display());
    let settings = [
        format!("directory={}", data.display()),
        "guest=tiny".into(),
        described,
        "agent=yes".into(),
        "strict=yes".into(),
    ];
    site.make("kvm", &settings);
    ear.wait_found(1, "a");
    ear
}

fn a_guest_moves_with_its_disk(name: &'static str, by: By) {
    if !GUESTS.should_run() {
        return;
    }
    scenario(name, LIMIT, move |lab| {
        let on_boot = move |host: &Host| boot(host, by);
        let setup = Setup {
            witness: true,
            ..Setup::default()
        };
        let mut site =
            Site::for_template(lab, setup, vec![lab.dir.join("data")], Box::new(on_boot));
        let ear = begin(&mut site, &lab.dir, by);
        ear.wait_by("a", SOME);
        site.power_off(0);
        ear.wait_found(2, "b");
        ear.wait_by("b", SOME);
        site.power_on(0);
        site.wait_roles(1);
        ear.wait_by("b", SOME);
        site.nodes[1].order_here("swap");
        ear.wait_found(3, "a");
        site.wait_roles(0);
        let acknowledged = ear.wait_by("a", SOME);
        site.nodes[0].operate(["verify", MODULE]);
        site.stop_everywhere();
        // Ranges that a guest zeroes are allocated and unwritten: whether they look like holes depends on what is in memory.
        site.must_be_equal_but(
            &[],
            &Ignore {
                holes: true,
                ..Ignore::default()
            },
        );
        assert!(
            lines_in(&site.nodes[1].bare().join("disk.raw")) >= acknowledged,
            "acknowledged lines are missing"
        );
    });
}

#[test]
fn a_guest_of_qemu_moves_with_its_disk() {
    a_guest_moves_with_its_disk("c-kvm", By::Qemu);
}

#[test]
fn a_guest_of_libvirt_moves_with_its_disk() {
    a_guest_moves_with_its_disk("c-libvirt", By::Libvirt);
}
