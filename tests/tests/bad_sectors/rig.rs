//! A cluster whose nodes keep a directory or a volume on simulated disks. Node `A` is the first
//! primary. Names of files are relative to the directory or the volume.

use crate::LIMIT;
use crate::checker::{PAGE, generate_content};
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::Arc;
use std::time::Duration;
use tests::cluster::{MODULE, REACTION_TIMEOUT, Setup, Site};
use tests::engine::poll_until_some;
use tests::hosts::Host;
use tests::lab::{Lab, run_scenario, understudy_binary};
use tests::slow_disk::{Defect, SlowDisk, blocks};

pub const A: usize = 0;
pub const B: usize = 1;
/// The size of the files of [`Rig::create_file`]. Their last page is incomplete.
pub const SIZE: usize = (4 << 20) - 1000;
/// The offset of a page that is neither the first nor the last of a read request or a folio.
pub const MIDDLE: usize = (1 << 20) + 5 * PAGE;
/// The command that the status offers if a resync has skipped unreadable pages.
pub const ACCEPT_PEER_PAGES: &str = "resync ledger --accept peer-pages";
/// The time for which a test observes that the roles remain. It exceeds the `settle` time, the
/// first backoff of a failback, and the delay of a handover to a node that has just returned.
const OBSERVATION_TIME: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Storage {
    Directory,
    Volume,
}

#[derive(Clone, Copy)]
pub struct Options {
    pub storage: Storage,
    /// The file system of the disks: `ext4`, `xfs` or `btrfs`.
    pub filesystem: &'static str,
    /// Further top-level lines of `module.toml`.
    pub module_keys: &'static str,
}

pub const DIRECTORY: Options = Options {
    storage: Storage::Directory,
    filesystem: "ext4",
    module_keys: "",
};
pub const VOLUME: Options = Options {
    storage: Storage::Volume,
    ..DIRECTORY
};

pub struct Rig {
    // Declared first, so that the hosts end before their disks.
    pub site: Site,
    pub disks: [SlowDisk; 2],
    pub storage: Storage,
    pub lab: Arc<Lab>,
}

/// Runs a scenario that begins with both nodes in sync.
pub fn run(name: &str, options: Options, body: impl FnOnce(&mut Rig) + Send + 'static) {
    run_scenario(name, LIMIT, move |lab| body(&mut Rig::start(lab, options)));
}

pub fn create_disk(filesystem: &str) -> SlowDisk {
    if filesystem == "ext4" {
        return SlowDisk::create_with_ext4(1).expect("create a disk");
    }
    let disk = SlowDisk::create(1).expect("create a disk");
    run_tool(
        Command::new(format!("mkfs.{filesystem}"))
            .arg("-qK")
            .arg(disk.device_path()),
    );
    disk
}

pub fn mount(host: &Host, device: &Path, dir: &Path) {
    host.run([
        Path::new("mount"),
        Path::new("--mkdir"),
        Path::new("-onoatime"),
        device,
        dir,
    ]);
}

impl Rig {
    fn start(lab: &Arc<Lab>, options: Options) -> Rig {
        let disks = [A, B].map(|_| create_disk(options.filesystem));
        let devices = disks.each_ref().map(|disk| disk.device_path().to_owned());
        let on_boot = move |host: &Host| {
            mount(
                host,
                &devices[usize::from(host.name == "b")],
                &host.dir.join("data"),
            );
            host.isolate_volume_devices();
        };
        // A repair needs the session, which a busy machine must therefore not end.
        let setup = Setup {
            witness: true,
            times: "heartbeat_interval = \"250ms\"\ndegrade = \"4s\"\npromote = \"6s\"\n\
                    settle = \"2s\"",
            ..Setup::DEFAULT
        };
        let data = vec![lab.dir.join("data")];
        let mut site = Site::create_with_directories(lab, setup, data, Box::new(on_boot));
        site.keep_config_at_boot();
        let dir = lab.dir.display();
        for node in &mut site.nodes {
            node.has_small_disk = true;
            node.edit_module(|text| {
                let text = match options.storage {
                    Storage::Directory => {
                        text.replace("[[replicate]]", "[[replicate]]\nexclude = [\"/excluded\"]")
                    }
                    Storage::Volume => format!(
                        "schema = 1\nkind = \"mirror\"\nnodes = [\"a\", \"b\"]\n\
                         [[volume]]\nname = \"data\"\nsize = \"32MiB\"\n\
                         directory = \"{dir}/data\"\nmount = \"{dir}/mnt\"\n"
                    ),
                };
                format!("{}\n{text}", options.module_keys)
            });
            // Only ext4 has one.
            let _ = fs::remove_dir(node.backing_dir().join("lost+found"));
        }
        site.perform_first_start();
        Rig {
            site,
            disks,
            storage: options.storage,
            lab: lab.clone(),
        }
    }

    /// Returns the application's directory, as the hosts name it.
    pub fn mount_point(&self) -> PathBuf {
        self.lab.dir.join(match self.storage {
            Storage::Directory => "data",
            Storage::Volume => "mnt",
        })
    }

    /// Returns the path of a file as the application on `node` sees it.
    pub fn mounted(&self, node: usize, name: &str) -> PathBuf {
        self.site.nodes[node]
            .host
            .path_from_test_process(&self.mount_point().join(name))
    }

    /// Returns a path on the disk of `node`, which bypasses the product.
    pub fn backing(&self, node: usize, name: &str) -> PathBuf {
        self.site.nodes[node].backing_dir().join(name)
    }

    /// Returns the file on the disk of `node` that holds the data of `name`.
    pub fn container(&self, node: usize, name: &str) -> PathBuf {
        match self.storage {
            Storage::Directory => self.backing(node, name),
            Storage::Volume => self.backing(node, "image"),
        }
    }

    pub fn volume_device(&self, node: usize) -> PathBuf {
        let path = format!("/dev/understudy/{MODULE}/data");
        self.site.nodes[node]
            .host
            .path_from_test_process(path.as_ref())
    }

    /// Creates a file on `A`, flushes it, and returns its content.
    pub fn create_file(&self, name: &str) -> Vec<u8> {
        let content = generate_content(name, SIZE);
        let mut file = File::create(self.mounted(A, name)).expect("create a file");
        file.write_all(&content).expect("write");
        file.sync_all().expect("flush");
        content
    }

    /// Returns the position on the disk of `node` of a byte of a file or directory. A volume must
    /// be mounted on `A`.
    pub fn locate_data(&self, node: usize, name: &str, offset: usize) -> u64 {
        let offset = match self.storage {
            Storage::Directory => Ok(offset as u64),
            Storage::Volume => blocks::locate_data(&self.mounted(A, name), offset as u64),
        };
        offset
            .and_then(|offset| blocks::locate_data(&self.container(node, name), offset))
            .expect("locate a block")
    }

    /// Like [`Rig::locate_data`], for an inode.
    pub fn locate_inode(&self, node: usize, name: &str) -> u64 {
        let position = match self.storage {
            Storage::Directory => {
                blocks::locate_inode(self.disks[node].device_path(), &self.backing(node, name))
            }
            Storage::Volume => blocks::locate_inode(&self.volume_device(A), &self.mounted(A, name))
                .and_then(|offset| blocks::locate_data(&self.container(node, name), offset)),
        };
        position.expect("locate an inode")
    }

    pub fn add_bad_sector(&self, node: usize, position: u64, defect: Defect) {
        self.disks[node]
            .add_bad_sector(position, defect)
            .expect("add a bad sector");
    }

    /// Puts a bad sector below a byte of a file, and evicts the file on that node.
    pub fn damage(&self, node: usize, name: &str, offset: usize, defect: Defect) {
        self.add_bad_sector(node, self.locate_data(node, name, offset), defect);
        self.evict_data(node, name);
    }

    /// Evicts a file from the caches of the mount and of the disk, as far as it is accessible.
    pub fn evict_data(&self, node: usize, name: &str) {
        let _ = blocks::evict_data(&self.mounted(node, name));
        let _ = blocks::evict_data(&self.container(node, name));
    }

    /// Evicts the directory blocks and inode tables of `node`, unless their file system has failed
    /// or is not mounted.
    pub fn evict_metadata(&self, node: usize) {
        if self.storage == Storage::Volume {
            let _ = blocks::evict_metadata(&self.volume_device(node), &self.mounted(node, ""));
            let _ = blocks::evict_data(&self.backing(node, "image"));
        }
        let _ = blocks::evict_metadata(self.disks[node].device_path(), &self.backing(node, ""));
    }

    pub fn count_hits(&self, node: usize) -> u64 {
        self.disks[node].count_hits().expect("query the disk")
    }

    pub fn count_bad_sectors(&self, node: usize) -> usize {
        self.disks[node]
            .list_bad_sectors()
            .expect("query the disk")
            .len()
    }

    #[track_caller]
    pub fn wait_until_cured(&self, node: usize) {
        wait_until("all bad sectors are rewritten", || {
            self.count_bad_sectors(node) == 0
        });
    }

    /// Runs an `understudy` command whose arguments contain no spaces, and which must succeed.
    pub fn run_cli(&self, node: usize, command: &str) -> String {
        self.site.nodes[node].run_cli(command.split(' '))
    }

    pub fn try_cli(&self, node: usize, command: &str) -> (Option<i32>, String) {
        self.site.nodes[node].try_run_cli(command.split(' '))
    }

    /// Returns a command that runs a script in the lab's directory. `$DATA` is the application's
    /// directory, and `$U` runs the product on this node.
    pub fn build_shell(&self, node: usize, script: &str) -> Command {
        let host = &self.site.nodes[node].host;
        let dir = host.dir.display();
        let script = format!(
            "cd {dir}/..; DATA={}
             U='{} --config {dir}/config --state {dir}/state --run {dir}/run'; {script}",
            self.mount_point().display(),
            understudy_binary().display()
        );
        let mut shell = host.command("sh");
        shell.args(["-ec", &script]).stdin(Stdio::null());
        shell
    }

    pub fn try_shell(&self, node: usize, script: &str) -> Output {
        self.build_shell(node, script)
            .output()
            .expect("run nsenter")
    }

    #[track_caller]
    pub fn run_shell(&self, node: usize, script: &str) -> Vec<u8> {
        let output = self.try_shell(node, script);
        assert!(
            output.status.success(),
            "{script}: {}: {}",
            output.status,
            String::from_utf8_lossy(&output.stderr)
        );
        output.stdout
    }

    pub fn is_in_phase(&self, node: usize, phases: &[&str]) -> bool {
        let status = self.site.nodes[node].module_status();
        phases.iter().any(|&phase| status["phase"] == phase)
    }

    /// Returns the node that runs the application.
    pub fn find_primary(&self) -> Option<usize> {
        [A, B]
            .into_iter()
            .find(|&node| self.is_in_phase(node, &["Prim", "Alone"]))
    }

    /// Returns the primary, if the other node is in sync.
    pub fn find_synced_primary(&self) -> Option<usize> {
        [A, B].into_iter().find(|&node| {
            self.is_in_phase(node, &["Prim"]) && self.is_in_phase(1 - node, &["Second"])
        })
    }

    /// Waits for a pair in sync. A failover need not be possible.
    #[track_caller]
    pub fn wait_in_sync(&self, primary: usize) {
        wait_until("the nodes are in sync in the expected roles", || {
            self.find_synced_primary() == Some(primary)
        });
    }

    /// Restarts both engines. This closes their files and clears the activity log, so that no later
    /// resync reads what has been written so far.
    pub fn restart_module(&self) {
        self.site.stop_module_on_both_nodes();
        self.run_cli(A, "start ledger");
        self.site.wait_in_sync_with_primary(A);
    }

    pub fn stop_secondary(&self) {
        self.run_cli(B, "stop ledger --node b");
        self.site.nodes[A].wait_phase("Alone", REACTION_TIMEOUT);
    }

    /// Restarts a host without its daemon. Its disk is mounted again.
    pub fn reboot(&mut self, node: usize) {
        self.site.power_off(node);
        let mut exclusive = File::options();
        exclusive.read(true).custom_flags(libc::O_EXCL);
        wait_until("the disk is unmounted", || {
            exclusive.open(self.disks[node].device_path()).is_ok()
        });
        self.site.boot(node);
        self.site.nodes[node].has_small_disk = true;
    }

    /// Asserts that the application runs on `node`, and is neither moved nor restarted.
    #[track_caller]
    pub fn assert_stays_primary(&self, node: usize) {
        let observe = || (self.find_primary(), self.site.nodes[node].application_pid());
        let before = observe();
        assert_eq!(before.0, Some(node));
        let change = poll_until_some(OBSERVATION_TIME, || {
            Some(observe()).filter(|now| *now != before)
        });
        assert_eq!(
            change, None,
            "the primary and its application were {before:?}"
        );
    }

    pub fn read_metrics(&self, node: usize) -> String {
        self.site.nodes[node]
            .host
            .run(["curl", "-fsSm20", "http://127.0.0.1:7480/metrics"])
    }

    /// Returns true if `node` reports the condition `code` of either node as not acknowledged.
    pub fn is_reported(&self, node: usize, code: &str) -> bool {
        self.read_metrics(node).lines().any(|line| {
            line.contains(&format!("code=\"{code}\"")) && line.contains("acknowledged=\"false\"")
        })
    }

    #[track_caller]
    pub fn wait_until_reported(&self, node: usize, code: &str) {
        wait_until(&format!("{code} is reported"), || {
            self.is_reported(node, code)
        });
    }

    /// Waits until the status on `node` has a warning that names the node `faulty` and its device.
    #[track_caller]
    pub fn wait_for_disk_warning(&self, node: usize, faulty: usize) {
        let device = self.disks[faulty].device_path().to_string_lossy();
        let words = [
            "WARNING",
            "disk_errors",
            self.site.nodes[faulty].name,
            device.trim_start_matches("/dev/"),
        ];
        let has_words = |text: &str| {
            let found = Vec::from_iter(text.split(|c: char| !c.is_alphanumeric() && c != '_'));
            words.iter().all(|word| found.contains(word))
        };
        let read_status = || self.try_cli(node, "status").1;
        let found = poll_until_some(REACTION_TIMEOUT, || {
            read_status().split("\n\n").any(has_words).then_some(())
        });
        assert!(
            found.is_some(),
            "no warning has {words:?}: {}",
            read_status()
        );
    }

    /// Asserts that both disks, without their caches, hold `content` as the file `name`.
    #[track_caller]
    pub fn assert_on_both_disks(&self, name: &str, content: &[u8]) {
        for node in [A, B] {
            let container = self.container(node, name);
            let found = match self.storage {
                Storage::Directory => read_direct(&container),
                Storage::Volume => fs::read(self.extract_image(&container).join(name)),
            };
            assert_content(found, content);
        }
    }

    /// Returns a new directory with those files of a volume's image that can be read.
    pub fn extract_image(&self, image: &Path) -> PathBuf {
        let script = "cd $(mktemp -dp $1); mkdir files; echo $PWD/files
            dd if=$0 of=image iflag=direct conv=sparse bs=256k || exit 0
            e2fsck -y -E journal_only image >&2; debugfs -R 'rdump / files' image >&2; rm image";
        run_tool(
            Command::new("sh")
                .args(["-c", script])
                .args([image, &self.lab.dir]),
        )
        .trim()
        .into()
    }

    /// Exports the conflict copies of `node`, and returns their directories.
    pub fn export_conflict_copies(&self, node: usize) -> Vec<PathBuf> {
        let name = self.site.nodes[node].name;
        let copies = fs::read_dir(self.backing(node, ".understudy/conflicts"));
        let export = |copy: fs::DirEntry| {
            let id = copy.file_name().into_string().ok()?;
            let dir = self.lab.dir.join(format!("export-{name}-{id}"));
            let command = format!(
                "conflicts ledger export {id} {} --node {name}",
                dir.display()
            );
            eprintln!("{command}: {:?}", self.try_cli(node, &command));
            dir.exists().then_some(dir)
        };
        copies
            .into_iter()
            .flatten()
            .flatten()
            .filter_map(export)
            .collect()
    }
}

#[track_caller]
pub fn wait_until(event: &str, mut has_happened: impl FnMut() -> bool) {
    let found = poll_until_some(REACTION_TIMEOUT, || has_happened().then_some(()));
    assert!(found.is_some(), "timed out waiting until {event}");
}

#[track_caller]
pub fn run_tool(command: &mut Command) -> String {
    testbed::run_checked(command, "").expect("run a tool")
}

/// Reads a file with `O_DIRECT`. Like many applications, it takes a short read for the end.
pub fn read_direct(path: &Path) -> io::Result<Vec<u8>> {
    const REQUEST: usize = 64 * PAGE;
    let file = File::options()
        .read(true)
        .custom_flags(libc::O_DIRECT)
        .open(path)?;
    let mut space = vec![0; REQUEST + PAGE];
    let start = space.as_ptr().align_offset(PAGE);
    let buffer = &mut space[start..start + REQUEST];
    let mut content = Vec::new();
    loop {
        let count = file.read_at(buffer, content.len() as u64)?;
        content.extend_from_slice(&buffer[..count]);
        if count < REQUEST {
            return Ok(content);
        }
    }
}

#[track_caller]
pub fn assert_content(found: io::Result<Vec<u8>>, expected: &[u8]) {
    let found = found.expect("read the file");
    assert_eq!(found.len(), expected.len(), "the length is wrong");
    assert!(
        found == expected,
        "the content is wrong at {:?}",
        found
            .iter()
            .zip(expected)
            .position(|(found, expected)| found != expected)
    );
}

#[track_caller]
pub fn assert_eio(found: io::Result<Vec<u8>>) {
    let length = found.map(|content| content.len());
    assert_eq!(
        length.map_err(|err| err.raw_os_error()),
        Err(Some(libc::EIO))
    );
}

/// Inverts `length` bytes of `content`, and writes them to the file without a flush.
#[track_caller]
pub fn overwrite(path: &Path, content: &mut [u8], offset: usize, length: usize) -> File {
    let part = &mut content[offset..offset + length];
    part.iter_mut().for_each(|byte| *byte = !*byte);
    let file = File::options().write(true).open(path).expect("open");
    file.write_all_at(part, offset as u64).expect("write");
    file
}
