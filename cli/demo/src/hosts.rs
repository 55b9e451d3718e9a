//! Simulated hosts on one machine. Each has its own network, mount and PID namespaces, disk and
//! host name.
//!
//! There are three networks: two between the nodes, and one for the witness and the clients. Their
//! bridges are in the `outside` host, so a cut link looks to both ends as it would in a rack.
//!
//! Each disk is an image file that is mounted only inside its host. The hosts therefore share no
//! file system, and cleanup removes two images instead of 200,000 files.

use super::io_error_mapper;
use fsrepl::engine::options::EngineResult;
use fsrepl_types::report::{Failure, FailureKind};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;
use testbed::host::Host;

/// Checks that this machine can run the demo. Call it before anything is created.
pub fn check_prerequisites() -> Result<(), Failure> {
    if !rustix::process::geteuid().is_root() {
        return Err(missing_prerequisite_error(
            "it needs root privileges to create network and mount namespaces",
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
            return Err(missing_prerequisite_error(
                &format!("`{program}` was not found"),
                &format!("install it: apt install {package}"),
            ));
        }
    }
    if !Path::new("/dev/fuse").exists() {
        return Err(missing_prerequisite_error(
            "/dev/fuse does not exist",
            "load the kernel module: modprobe fuse",
        ));
    }
    Ok(())
}

/// Returns the error for a missing prerequisite.
pub fn missing_prerequisite_error(reason: &str, hint: &str) -> Failure {
    Failure::new(FailureKind::Failed, "the demo cannot run", reason, hint)
}

/// Starts a host. With `keep`, it can outlive this process.
pub fn start_host(name: &str, exe: &Path, keep: bool) -> Result<Host, Failure> {
    let args = ["demo-part", "host", name]
        .into_iter()
        .chain(keep.then_some("--keep"));
    Host::start(|first| {
        first
            .arg(exe)
            .args(args)
            .stderr(Stdio::null())
            .process_group(0)
    })
    .map_err(|err| match err.kind() {
        ErrorKind::PermissionDenied => missing_prerequisite_error(
            "creating namespaces is not permitted",
            "run it as root, outside a restricted container",
        ),
        _ => io_error_mapper("cannot create a simulated host")(err),
    })
}

/// Runs the init process of a host until the demo closes its stdin, or forever with `keep`.
pub fn run_init_process(name: &str, keep: bool) -> EngineResult {
    // Give the host a private `/run` that is empty after each boot.
    let run = testbed::run_checked(
        Command::new("mount").args(["-t", "tmpfs", "run", "/run"]),
        "",
    );
    run.and_then(|_| testbed::host::run_init(name, keep))
        .map_err(io_error_mapper("cannot set up a simulated host"))
}

/// Returns a command that runs in `host`, in its own process group. Ctrl-C then reaches only the
/// demo, which shuts everything down cleanly.
pub fn command_in_host(host: &Host, program: impl AsRef<OsStr>) -> Command {
    let mut command = host.build_command(program);
    command.stdin(Stdio::null()).process_group(0);
    command
}

pub const NETWORKS: usize = 3;
/// The index of the network with the witness and the clients.
const SERVICE_NETWORK: usize = 2;

/// Returns the address of a node on a network.
pub fn node_address(network: usize, node: usize) -> String {
    format!("10.99.{network}.{}", node + 1)
}

/// The address of the third host, named `outside`, which runs the witness and the clients.
pub const OUTSIDE_IP: &str = "10.99.2.9";
/// The module's virtual IP.
pub const VIRTUAL_IP: &str = "10.99.2.100";

fn bridge_port_name(network: usize, node: usize) -> String {
    format!("n{}p{network}", node + 1)
}

/// Creates the network bridges in `outside`, the host of the witness and the clients, and assigns
/// that host's address.
pub fn create_bridges(outside: &Host) -> Result<(), Failure> {
    let mut lines = String::new();
    for network in 0..NETWORKS {
        lines += &format!("link add br{network} type bridge\nlink set br{network} up\n");
    }
    lines += &format!("address add {OUTSIDE_IP}/24 dev br{SERVICE_NETWORK}\n");
    run_ip_batch(command_in_host(outside, "ip"), &lines)
}

/// Connects a node to all networks, as `eth0` to `eth2`.
pub fn connect_node_to_networks(outside: &Host, host: &Host, node: usize) -> Result<(), Failure> {
    let (mut cables, mut ports, mut host_commands) = (String::new(), String::new(), String::new());
    for network in 0..NETWORKS {
        let port = bridge_port_name(network, node);
        cables += &format!(
            "link add {port} netns {} type veth peer name eth{network} netns {}\n",
            outside.pid(),
            host.pid()
        );
        ports += &format!("link set {port} master br{network} up\n");
        host_commands += &format!(
            "address add {}/24 dev eth{network}\nlink set eth{network} up\n",
            node_address(network, node)
        );
    }
    run_ip_batch(Command::new("ip"), &cables)?;
    run_ip_batch(command_in_host(outside, "ip"), &ports)?;
    run_ip_batch(command_in_host(host, "ip"), &host_commands)
}

/// A selection of a node's links: all of them, or only those between the nodes.
#[derive(Clone, Copy)]
pub enum Links {
    All,
    BetweenNodes,
}

/// Sets a node's links up or down at the bridges.
pub fn set_links_up_or_down(
    outside: &Host,
    node: usize,
    cables: Links,
    up: bool,
) -> Result<(), Failure> {
    let state = if up { "up" } else { "down" };
    let count = if matches!(cables, Links::All) {
        NETWORKS
    } else {
        SERVICE_NETWORK
    };
    let lines: String = (0..count)
        .map(|network| format!("link set {} {state}\n", bridge_port_name(network, node)))
        .collect();
    run_ip_batch(command_in_host(outside, "ip"), &lines)
}

/// Deletes the links of a dead node, because the kernel may keep its veth devices for a while.
pub fn delete_network_links(outside: &Host, node: usize) {
    for network in 0..NETWORKS {
        // A link that no longer exists is not an error.
        command_succeeds(command_in_host(outside, "ip").args([
            "link",
            "delete",
            &bridge_port_name(network, node),
        ]));
    }
}

fn run_ip_batch(mut command: Command, lines: &str) -> Result<(), Failure> {
    let output = testbed::run_and_capture_output(command.args(["-batch", "-"]), lines)
        .map_err(io_error_mapper("cannot run `ip`"))?;
    if output.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    let hint = "check that the kernel has veth and bridge (modprobe veth bridge)";
    Err(Failure::new(
        FailureKind::Failed,
        "cannot connect the simulated hosts",
        stderr,
        hint,
    ))
}

/// The base size of a host's disk in bytes. It covers the ledger application's files, the journal
/// and the engine's metadata.
const BASE_DISK_SIZE: u64 = 1 << 30;
/// The maximum number of times to check whether the kernel has released a dead host's disk.
const RELEASE_POLLS: usize = 500;
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The disk space in bytes to allow for each file of the generated test tree, including one copy of
/// that file.
const BYTES_PER_FILE: u64 = 12 * 1024;

/// Creates a disk and mounts it at `mount_point`. If loop devices are unavailable, bind-mounts the
/// directory `fallback_dir` instead and returns false.
pub fn mount_new_disk_or_bind_dir(
    host: &Host,
    image: &Path,
    fallback_dir: &Path,
    mount_point: &Path,
    files: u32,
) -> bool {
    if attach_new_disk(host, image, mount_point, files) {
        return true;
    }
    let _ = fs::create_dir_all(fallback_dir);
    command_succeeds(
        command_in_host(host, "mount")
            .arg("--bind")
            .arg(fallback_dir)
            .arg(mount_point),
    );
    false
}

/// Mounts the existing disk of a host that has rebooted. Returns true on success.
pub fn reattach_disk(host: &Host, image: &Path, fallback_dir: &Path, mount_point: &Path) -> bool {
    if !image.exists() {
        return command_succeeds(
            command_in_host(host, "mount")
                .arg("--bind")
                .arg(fallback_dir)
                .arg(mount_point),
        );
    }
    // The kernel releases a dead host's mounts asynchronously, and a disk must not be mounted
    // twice.
    let is_released =
        || capture_command_output(Command::new("losetup").arg("--associated").arg(image)).is_none();
    (0..RELEASE_POLLS).any(|_| {
        is_released() || {
            std::thread::sleep(RELEASE_POLL_INTERVAL);
            false
        }
    }) && mount_image(host, image, mount_point)
}

fn attach_new_disk(host: &Host, image: &Path, mount_point: &Path, files: u32) -> bool {
    let size = BASE_DISK_SIZE + u64::from(files) * BYTES_PER_FILE;
    let created = File::create(image)
        .and_then(|file| file.set_len(size))
        .is_ok()
        && format_disk_image(image, files);
    let mounted = created && mount_image(host, image, mount_point);
    if !mounted {
        let _ = fs::remove_file(image);
    }
    mounted
}

fn mount_image(host: &Host, image: &Path, mount_point: &Path) -> bool {
    // Use direct I/O. Otherwise each fsync in the host would flush all dirty pages of the image.
    let Some(device) = capture_command_output(
        command_in_host(host, "losetup")
            .args(["--direct-io=on", "--find", "--show"])
            .arg(image),
    ) else {
        return false;
    };
    let mounted = command_succeeds(
        command_in_host(host, "mount")
            .args(["-t", "ext4", &device])
            .arg(mount_point),
    );
    // The kernel defers the detach until the disk is unmounted, so the loop device is freed
    // automatically when the host exits.
    command_succeeds(command_in_host(host, "losetup").args(["--detach", &device]));
    mounted
}

fn capture_command_output(command: &mut Command) -> Option<String> {
    Some(testbed::run_checked(command, "").ok()?.trim().to_owned()).filter(|text| !text.is_empty())
}

fn format_disk_image(image: &Path, files: u32) -> bool {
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
    command_succeeds(
        Command::new("mkfs.ext4")
            .args(options.map(OsStr::new))
            .arg(image),
    )
}

fn command_succeeds(command: &mut Command) -> bool {
    testbed::run_checked(command, "").is_ok()
}
