//! Tests that the `kvm` template follows the changes that are made with the real libvirt.
//!
//! The guest is the boot sector of `machines`, which counts its boots on its disk.

mod definition;
mod firmware;
mod routine;
mod upgrade;

use crate::WAIT_TIMEOUT;
use crate::machines::create_disk;
use crate::rig::{Rig, path_as_str};
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use testbed::SlowSuite;
use tests::cluster::{Setup, Site};
use tests::engine::poll_until_some;
use tests::hosts::Host;
use tests::lab::Lab;
use tests::machines::QEMU;

const LIBVIRT: SlowSuite = SlowSuite {
    name: "libvirt",
    files: &[
        "/usr/bin/qemu-img",
        "/usr/bin/swtpm_setup",
        "/usr/bin/virsh",
        "/usr/sbin/libvirtd",
        "/usr/share/OVMF/OVMF_CODE_4M.fd",
        "target/tools/qemu",
    ],
};

/// Allows for many starts of libvirt and of an emulated guest.
const LIMIT: Duration = Duration::from_secs(900);

const START_LIBVIRT: &str = include_str!("../../cluster/guests/start-libvirt");

/// Prints the boot count on the disk that libvirt has given to the guest.
const READ_BOOT_COUNT: &str = r#"
disk=$(virsh -q domblklist tiny | awk '$1 == "hda" { print $2 }')
qemu-io -r -U -c 'read -v 512 1' "$disk" | awk 'NR == 1 { print $2 }'
"#;

fn start_libvirt(host: &Host) {
    let directory = host.dir.join("libvirt");
    let cache = directory.join("var/cache");
    if !cache.exists() {
        // Probing QEMU takes seconds, so the hosts of a test share the result.
        let shared = host.dir.with_file_name("libvirt-cache");
        fs::create_dir_all(&shared).unwrap();
        fs::create_dir_all(&cache).unwrap();
        symlink(shared, cache.join("libvirt")).unwrap();
    }
    host.run(["sh", "-c", START_LIBVIRT, "-", path_as_str(&directory)]);
}

fn boot_with_libvirt(host: &Host) {
    host.run(["mount", "-t", "tmpfs", "tmpfs", "/run"]);
    start_libvirt(host);
}

/// The guest `tiny`, as an administrator of one host sees it.
struct Guest<'a> {
    host: &'a Host,
    /// The directory of the images and `domain.xml`.
    data: PathBuf,
}

impl<'a> Guest<'a> {
    fn new(host: &'a Host, data: &Path) -> Guest<'a> {
        let data = data.to_owned();
        Guest { host, data }
    }

    /// Runs shell commands in the guest's directory, and returns their output.
    fn run(&self, commands: &str) -> String {
        let script = format!("cd \"$1\"\n{commands}");
        let data = path_as_str(&self.data);
        let output = self.host.run(["sh", "-ec", &script, "-", data]);
        output.trim().to_owned()
    }

    /// Creates the guest's disk and `domain.xml`. Every write of the guest is flushed.
    fn install(&self) {
        let directory = self.host.path_from_test_process(&self.data);
        create_disk(&directory.join("disk.raw"));
        self.run("qemu-img convert -O qcow2 disk.raw disk.qcow2; rm disk.raw");

        let data = self.data.display();
        let definition = format!(
            "<domain type='qemu'>
  <!-- written by hand -->
  <name>tiny</name>
  <uuid>4f3c1d5e-7a60-4f0b-9d0e-5a3c6b1f2e01</uuid>
  <memory unit='MiB'>16</memory>
  <os><type arch='x86_64' machine='pc'>hvm</type></os>
  <features><acpi/></features>
  <devices>
    <emulator>{QEMU}</emulator>
    <disk type='file' device='disk'>
      <driver name='qemu' type='qcow2' cache='writethrough'/>
      <source file='{data}/disk.qcow2'/>
      <target dev='hda' bus='ide'/>
    </disk>
    <memballoon model='none'/>
  </devices>
</domain>
"
        );
        fs::write(directory.join("domain.xml"), definition).unwrap();
    }

    fn read_boot_count(&self) -> u8 {
        u8::from_str_radix(&self.run(READ_BOOT_COUNT), 16).unwrap()
    }

    #[track_caller]
    fn wait_for_boot_count(&self, count: u8) {
        let is_reached = || (self.read_boot_count() == count).then_some(());
        let result = poll_until_some(WAIT_TIMEOUT, is_reached);
        assert!(result.is_some(), "{} boots", self.read_boot_count());
    }

    /// Returns the maximum memory of the guest in MiB.
    fn read_memory(&self) -> u32 {
        let text = self.run("virsh dominfo tiny | awk '/^Max memory/ { print $3 / 1024 }'");
        text.parse().unwrap()
    }
}

/// Installs the template's scripts and starts libvirt. Hosts that share `data` act as two nodes.
fn create_rig<'a>(host: &'a Host, data: &Path) -> (Rig<'a>, Guest<'a>) {
    fs::create_dir_all(data).unwrap();
    let mut rig = Rig::new(host, "kvm");
    start_libvirt(host);

    rig.set_variable("UNDERSTUDY_NODE", &host.name);
    rig.set_variable("UNDERSTUDY_SERVING", "1");
    rig.set_variable("KVM_GUEST", "tiny");
    rig.set_variable("KVM_XML", path_as_str(&data.join("domain.xml")));
    rig.set_variable("CHECK_SECONDS", "20");
    rig.set_replicated_directories(&[data]);
    (rig, Guest::new(host, data))
}

/// Creates two nodes with libvirt and a witness, but no module.
fn create_site(lab: &Arc<Lab>, data: &Path) -> Site {
    let setup = Setup {
        witness: true,
        ..Setup::default()
    };
    let on_boot = Box::new(boot_with_libvirt);
    Site::create_without_module(lab, setup, vec![data.to_owned()], on_boot)
}

/// Creates the module for the guest in `data`, and starts it on the first node.
fn create_module(site: &mut Site, data: &Path) {
    let settings = [
        format!("directory={}", data.display()),
        format!("domain_file={}/domain.xml", data.display()),
        "guest=tiny".to_owned(),
        "strict=yes".to_owned(),
    ];
    site.create_module_from_template("kvm", &settings);
}
