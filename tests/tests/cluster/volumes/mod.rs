//! Block volumes. `lifecycle` runs the procedures of `docs/volumes.md`. `faults` runs in guests,
//! because a deadlock between a loop device and its engine would hang the kernel.

mod backup;
mod console;
mod disk_errors;
mod faults;
mod lifecycle;
mod migration;
mod monitoring;
mod mounts;

use std::fs;
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::sync::Arc;
use tests::cluster::{MODULE, Node, REACTION_TIMEOUT, Setup, Site};
use tests::engine::poll_until_some;
use tests::lab::Lab;

/// Runs an `understudy` command whose arguments contain no spaces.
fn run(node: &Node, command: &str) -> String {
    node.run_cli(command.split_whitespace())
}

#[track_caller]
fn assert_fails(node: &Node, command: &str, code: i32, text: &str) {
    let (found, output) = node.try_run_cli(command.split_whitespace());
    assert_eq!(found, Some(code), "{output}");
    assert!(output.contains(text), "{output}");
}

fn run_shell(node: &Node, script: &str) -> String {
    node.host.run(["sh", "-ec", script])
}

fn swap(site: &Site, new_primary: usize) {
    run(&site.nodes[0], &format!("swap {MODULE}"));
    site.wait_in_sync_with_primary(new_primary);
}

fn wait_for_text_in_log(node: &Node, text: &str) {
    let read_log = || run(node, &format!("log {MODULE}"));
    let found = poll_until_some(REACTION_TIMEOUT, || read_log().contains(text).then_some(()));
    assert!(found.is_some(), "{}", read_log());
}

/// Waits until `status --check` exits with `code` and prints `text`, and returns its output.
#[track_caller]
fn wait_for_check(node: &Node, code: i32, text: &str) -> String {
    let check = || node.try_run_cli(["status", "--check"]);
    let find = || Some(check()).filter(|(found, line)| *found == Some(code) && line.contains(text));
    match poll_until_some(REACTION_TIMEOUT, find) {
        Some((_, line)) => line,
        None => panic!("expected {code} and `{text}`: {:?}", check()),
    }
}

/// The command that enters a user namespace, whose copies of all mounts are locked in place.
const IN_USER_NAMESPACE: &str = "unshare --map-root-user --mount";

/// A process that does nothing until its standard input is closed.
struct IdleProcess(Child);

impl IdleProcess {
    /// Runs `script` in a shell that is started by the command `wrapper`, and then idles.
    fn start(node: &Node, wrapper: &str, script: &str) -> IdleProcess {
        let script = format!("exec {wrapper} sh -ec '{script}; echo; exec cat'");
        let mut shell = node.host.command("sh");
        shell
            .args(["-c", &script])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut child = shell.spawn().expect("start a shell");
        let output = child.stdout.as_mut().expect("the output is piped");
        output.read_exact(&mut [0]).expect(&script);
        IdleProcess(child)
    }

    fn has_exited(&mut self) -> bool {
        self.0.try_wait().expect("poll the process").is_some()
    }

    #[track_caller]
    fn wait_until_terminated(&mut self) {
        poll_until_some(REACTION_TIMEOUT, || self.has_exited().then_some(()))
            .expect("the process is terminated");
    }
}

impl Drop for IdleProcess {
    fn drop(&mut self) {
        drop(self.0.stdin.take());
    }
}

/// Returns a cluster whose daemons are running and whose module has never been started.
pub(super) fn create_site(lab: &Arc<Lab>, setup: Setup) -> Site {
    let mut site = Site::create_without_starting(lab, setup);
    for node in &mut site.nodes {
        node.isolate_device_nodes();
        node.start_daemon();
    }
    site
}

/// Waits until an engine other than `failed_engine` is an in-sync primary, and returns its node. A
/// daemon releases the volume of a failed engine just before it leaves the primary role.
fn wait_for_new_primary(site: &Site, failed_engine: Option<i32>) -> usize {
    let is_new_primary = |node: &Node| {
        let has_new_engine = node
            .engine_pid()
            .is_some_and(|pid| Some(pid) != failed_engine);
        has_new_engine && node.module_status()["phase"] == "Prim"
    };
    let find_primary = || site.nodes.iter().position(is_new_primary);
    let primary =
        poll_until_some(REACTION_TIMEOUT, find_primary).expect("a new primary is in sync");
    site.wait_in_sync_with_primary(primary);
    primary
}

fn module_file(node: &Node) -> PathBuf {
    node.host
        .dir
        .join(format!("config/modules/{MODULE}/module.toml"))
}

/// Returns the image on the node's disk, bypassing its mounts.
fn image_path(node: &Node, volume: &str) -> PathBuf {
    node.host
        .dir
        .join(format!("state/volumes/{MODULE}/{volume}/image"))
}

fn device_path(node: &Node, volume: &str) -> PathBuf {
    let path = Path::new("/dev/understudy").join(MODULE).join(volume);
    node.host.path_from_test_process(&path)
}

/// One attachment of a loop device. The kernel gives each a new sequence number.
struct Attachment {
    sysfs: PathBuf,
    sequence: String,
}

impl Attachment {
    fn find(node: &Node, volume: &str) -> Attachment {
        let number = fs::metadata(device_path(node, volume))
            .expect("the device node exists")
            .rdev();
        let (major, minor) = (rustix::fs::major(number), rustix::fs::minor(number));
        let sysfs = PathBuf::from(format!("/sys/dev/block/{major}:{minor}"));
        let sequence = fs::read_to_string(sysfs.join("diskseq")).expect("the device exists");
        Attachment { sysfs, sequence }
    }

    fn read_attribute(&self, name: &str) -> String {
        let text = fs::read_to_string(self.sysfs.join(name)).unwrap_or_default();
        text.trim().to_owned()
    }

    #[track_caller]
    fn wait_until_detached(&self) {
        let is_detached = || {
            self.read_attribute("diskseq") != self.sequence.trim()
                || !self.sysfs.join("loop").exists()
        };
        poll_until_some(REACTION_TIMEOUT, || is_detached().then_some(()))
            .expect("the loop device is detached");
    }
}

/// Stops the module, and asserts that both images are equal and hold a cleanly unmounted,
/// consistent file system.
fn stop_and_check_images(site: &Site, volume: &str, filesystem: &str) {
    site.stop_module_on_both_nodes();
    let [a, b] = [0, 1].map(|index| image_path(&site.nodes[index], volume));
    let (a, b) = (a.display(), b.display());
    let check = match filesystem {
        "ext4" => format!("e2fsck -fn {b}; ! dumpe2fs -h {b} | grep needs_recovery"),
        _ => format!("xfs_repair -nf {b}"),
    };
    site.hub
        .run(["sh", "-ec", &format!("cmp {a} {b}; {check}")]);
}
