//! Hosts on one machine: own network, mounts, processes, disk and host name each.
//!
//! Three networks: two between the nodes, and one where the witness and the clients are. Their switches are in the host outside, so that a
//! cut cable looks to both ends as it would in a rack.
//!
//! Each disk is a file with a file system in it, mounted inside the host only. The hosts share no file system this way, and removing
//! 200,000 files is removing two.

use super::failed;
use fsrepl::node::options::Outcome;
use fsrepl::report::{Failure, FailureKind};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;
use testbed::host::Host;

/// What the demo needs from the machine, checked before anything is made.
pub fn prerequisites() -> Result<(), Failure> {
    if !rustix::process::geteuid().is_root() {
        return Err(missing(
            "it makes network and mount namespaces",
            "run it as root",
        ));
    }
    for (program, package) in [
        ("ip", "iproute2"),
        ("unshare", "util-linux"),
        ("nsenter", "util-linux"),
    ] {
        if Command::new(program)
            .arg("-V")
            .stdin(Stdio::null())
            .output()
            .is_err()
        {
            return Err(missing(
                &format!("`{program}` is not there"),
                &format!("install it: apt install {package}"),
            ));
        }
    }
    if !Path::new("/dev/fuse").exists() {
        return Err(missing("/dev/fuse is not there", "load it: modprobe fuse"));
    }
    Ok(())
}

/// Something of the machine is not there.
pub fn missing(why: &str, cure: &str) -> Failure {
    Failure::new(FailureKind::Failed, "the demo cannot run", why, cure)
}

/// With `keep`, the host can outlive this process.
pub fn start(name: &str, exe: &Path, keep: bool) -> Result<Host, Failure> {
    let words = ["demo-part", "host", name]
        .into_iter()
        .chain(keep.then_some("--keep"));
    Host::start(|first| {
        first
            .arg(exe)
            .args(words)
            .stderr(Stdio::null())
            .process_group(0)
    })
    .map_err(|why| match why.kind() {
        ErrorKind::PermissionDenied => missing(
            "namespaces are refused",
            "run it as root, outside of restricted containers",
        ),
        _ => failed("cannot make a host")(why),
    })
}

/// Runs until the demo's end of its input is closed; with `keep` for ever.
pub fn first_process(name: &str, keep: bool) -> Outcome {
    // Empty after each boot, and nobody else's.
    let run = testbed::run(
        Command::new("mount").args(["-t", "tmpfs", "run", "/run"]),
        "",
    );
    run.and_then(|_| testbed::host::first_process(name, keep))
        .map_err(failed("cannot set up a host"))
}

/// A command in a process group of its own: a terminal's interrupt reaches the demo alone, which then ends everything in order.
pub fn inside(host: &Host, program: impl AsRef<OsStr>) -> Command {
    let mut command = host.command(program);
    command.stdin(Stdio::null()).process_group(0);
    command
}

pub const NETWORKS: usize = 3;
/// The one with witness and clients.
const SERVICE: usize = 2;

/// A node's address in a network.
pub fn address(network: usize, node: usize) -> String {
    format!("10.99.{network}.{}", node + 1)
}

/// Of the host outside.
pub const OUTSIDE: &str = "10.99.2.9";
/// Moves with the module.
pub const VIRTUAL: &str = "10.99.2.100";

fn port(network: usize, node: usize) -> String {
    format!("n{}p{network}", node + 1)
}

/// The switches, and the outside's own address.
pub fn switches(outside: &Host) -> Result<(), Failure> {
    let mut lines = String::new();
    for network in 0..NETWORKS {
        lines += &format!("link add br{network} type bridge\nlink set br{network} up\n");
    }
    lines += &format!("address add {OUTSIDE}/24 dev br{SERVICE}\n");
    batch(inside(outside, "ip"), &lines)
}

/// Plugs a node in, `eth0` to `eth2`.
pub fn plug(outside: &Host, host: &Host, node: usize) -> Result<(), Failure> {
    let (mut cables, mut ports, mut own) = (String::new(), String::new(), String::new());
    for network in 0..NETWORKS {
        let port = port(network, node);
        cables += &format!(
            "link add {port} netns {} type veth peer name eth{network} netns {}\n",
            outside.pid(),
            host.pid()
        );
        ports += &format!("link set {port} master br{network} up\n");
        own += &format!(
            "address add {}/24 dev eth{network}\nlink set eth{network} up\n",
            address(network, node)
        );
    }
    batch(Command::new("ip"), &cables)?;
    batch(inside(outside, "ip"), &ports)?;
    batch(inside(host, "ip"), &own)
}

/// The cables of a node: all of them, or those between the nodes.
#[derive(Clone, Copy)]
pub enum Cables {
    All,
    Between,
}

/// Pulls them at the switches, or plugs them in again.
pub fn set(outside: &Host, node: usize, cables: Cables, up: bool) -> Result<(), Failure> {
    let to = if up { "up" } else { "down" };
    let count = if matches!(cables, Cables::All) {
        NETWORKS
    } else {
        SERVICE
    };
    let lines: String = (0..count)
        .map(|network| format!("link set {} {to}\n", port(network, node)))
        .collect();
    batch(inside(outside, "ip"), &lines)
}

/// Takes the cables of a dead node away: the kernel may hold on to its ends for a while.
pub fn unplug(outside: &Host, node: usize) {
    for network in 0..NETWORKS {
        // Whatever is gone already is no failure.
        succeeds(inside(outside, "ip").args(["link", "delete", &port(network, node)]));
    }
}

fn batch(mut command: Command, lines: &str) -> Result<(), Failure> {
    let output =
        testbed::output(command.args(["-batch", "-"]), lines).map_err(failed("cannot run `ip`"))?;
    if output.status.success() {
        return Ok(());
    }
    let why = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    let cure = "check that the kernel has veth and bridge (modprobe veth bridge)";
    Err(Failure::new(
        FailureKind::Failed,
        "cannot connect the hosts",
        why,
        cure,
    ))
}

/// Room for the ledger, a journal, and whatever an engine keeps.
const BASE: u64 = 1 << 30;
/// How long a dead host's disk is waited for.
const RELEASE_LOOKS: usize = 500;
const RELEASE_PAUSE: Duration = Duration::from_millis(20);
/// Room for a file of the tree and a copy.
const PER_FILE: u64 = 12 * 1024;

/// Mounts a new disk at `point`. `false` where there are no loop devices: then `point` shows the directory `instead`.
pub fn attach_or(host: &Host, image: &Path, instead: &Path, point: &Path, files: u32) -> bool {
    if attach(host, image, point, files) {
        return true;
    }
    let _ = fs::create_dir_all(instead);
    succeeds(inside(host, "mount").arg("--bind").arg(instead).arg(point));
    false
}

/// Mounts a disk that was made before: the host was away.
pub fn again(host: &Host, image: &Path, instead: &Path, point: &Path) -> bool {
    if !image.exists() {
        return succeeds(inside(host, "mount").arg("--bind").arg(instead).arg(point));
    }
    // The kernel lets go of a dead host's mounts in its own time, and a disk must not be mounted twice.
    let free = || answer(Command::new("losetup").arg("--associated").arg(image)).is_none();
    (0..RELEASE_LOOKS).any(|_| {
        free() || {
            std::thread::sleep(RELEASE_PAUSE);
            false
        }
    }) && mount(host, image, point)
}

fn attach(host: &Host, image: &Path, point: &Path, files: u32) -> bool {
    let size = BASE + u64::from(files) * PER_FILE;
    let made = File::create(image)
        .and_then(|file| file.set_len(size))
        .is_ok()
        && format(image, files);
    let mounted = made && mount(host, image, point);
    if !mounted {
        let _ = fs::remove_file(image);
    }
    mounted
}

fn mount(host: &Host, image: &Path, point: &Path) -> bool {
    // Direct: otherwise each fsync inside flushes whatever is dirty in the whole image.
    let Some(device) = answer(
        inside(host, "losetup")
            .args(["--direct-io=on", "--find", "--show"])
            .arg(image),
    ) else {
        return false;
    };
    let mounted = succeeds(
        inside(host, "mount")
            .args(["-t", "ext4", &device])
            .arg(point),
    );
    // Takes effect when the host's mounts are gone.
    succeeds(inside(host, "losetup").args(["--detach", &device]));
    mounted
}

fn answer(command: &mut Command) -> Option<String> {
    Some(testbed::run(command, "").ok()?.trim().to_owned()).filter(|answer| !answer.is_empty())
}

fn format(image: &Path, files: u32) -> bool {
    let inodes = (u64::from(files) * 5 / 4 + 50_000).to_string();
    let options = [
        "-q",
        "-F",
        "-m",
        "0",
        "-N",
        &inodes,
        "-E",
        "lazy_itable_init=1,lazy_journal_init=1,nodiscard",
    ];
    succeeds(
        Command::new("mkfs.ext4")
            .args(options.map(OsStr::new))
            .arg(image),
    )
}

fn succeeds(command: &mut Command) -> bool {
    testbed::run(command, "").is_ok()
}
