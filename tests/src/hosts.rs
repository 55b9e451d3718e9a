//! Simulated hosts. Each has its own network, mount and PID namespaces and host name, and can lose
//! power or a link.
//!
//! They wrap the hosts of `testbed` and tie them to a scenario's deadline and directory. Every
//! failure panics.

pub use testbed::host::send_signal;

use crate::lab::{Lab, helper_binary};
use rustix::fs::{Mode, OFlags};
use std::collections::VecDeque;
use std::ffi::OsStr;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Mutex};

/// The number of directories that [`Host::keep_inode_cached`] holds at once.
const MAX_CACHED_DIRECTORIES: usize = 16;

/// A simulated machine.
#[derive(Debug)]
pub struct Host {
    /// The name within the scenario. The host name is `us-PID-N-NAME`.
    pub name: String,
    /// The host's private directory on the real disk.
    pub dir: PathBuf,
    lab: Arc<Lab>,
    pub(crate) inner: testbed::host::Host,
    nics: AtomicU8,
    cached_directories: Mutex<VecDeque<OwnedFd>>,
}

/// A point-to-point link between two hosts.
#[derive(Clone, Copy, Debug)]
pub struct Link {
    /// The interface number and address on the first host.
    pub first: (u8, Ipv4Addr),
    /// The interface number and address on the second host.
    pub second: (u8, Ipv4Addr),
}

impl Lab {
    /// Starts a host.
    pub fn start_host(self: &Arc<Lab>, name: &str) -> Host {
        let dir = self.dir.join(name);
        fs::create_dir_all(&dir).expect("create the host's directory");
        let log = fs::File::create(self.dir.join(format!("{name}-host.log")))
            .expect("create the host's log");
        let host_name = format!("us-{}-{name}", shorten_id_for_hostname(&self.id));
        let inner = testbed::host::Host::start(|first| {
            first
                .arg(helper_binary())
                .args(["init", &host_name])
                .stderr(log)
        })
        .expect("start a host");
        self.register_host_init(inner.pid());
        Host {
            name: name.to_owned(),
            dir,
            lab: self.clone(),
            inner,
            nics: AtomicU8::new(0),
            cached_directories: Mutex::default(),
        }
    }

    /// Connects two hosts with the network `10.77.N.0/24`. The first host gets `.1` and the second
    /// `.2`.
    pub fn link_hosts(&self, first: &Host, second: &Host) -> Link {
        let network = allocate_network_number();
        let ends = self.create_veth_pair(first, second);
        let link = Link {
            first: (ends[0], Ipv4Addr::new(10, 77, network, 1)),
            second: (ends[1], Ipv4Addr::new(10, 77, network, 2)),
        };
        for (start_host, (number, address)) in [(first, link.first), (second, link.second)] {
            start_host.run([
                "ip",
                "address",
                "add",
                &format!("{address}/24"),
                "dev",
                &interface_name(number),
            ]);
            start_host.run(["ip", "link", "set", &interface_name(number), "up"]);
        }
        link
    }

    /// Creates a veth pair without addresses and with both ends down. Returns the interface
    /// numbers.
    pub fn create_veth_pair(&self, first: &Host, second: &Host) -> [u8; 2] {
        let ends =
            [first, second].map(|start_host| start_host.nics.fetch_add(1, Ordering::Relaxed));
        let status = Command::new("ip")
            .args([
                "link",
                "add",
                "name",
                &interface_name(ends[0]),
                "netns",
                &first.inner.pid().to_string(),
            ])
            .args([
                "type",
                "veth",
                "peer",
                "name",
                &interface_name(ends[1]),
                "netns",
                &second.inner.pid().to_string(),
            ])
            .status()
            .expect("run ip");
        assert!(status.success(), "failed to create a veth pair");
        ends
    }
}

/// Returns a network number that is unique within this test process.
pub fn allocate_network_number() -> u8 {
    static NETWORK: AtomicU8 = AtomicU8::new(0);
    NETWORK.fetch_add(1, Ordering::Relaxed)
}

impl Host {
    /// Keeps the inode of `directory` in memory, if it exists on the disk of [`Host::dir`].
    ///
    /// An engine takes the eviction of its directory for a power cut, because the inode holds its
    /// marker of the page cache. Other tests evict the inodes of the whole machine. Other disks are
    /// left out, because a descriptor would prevent their unmounting.
    pub(crate) fn keep_inode_cached(&self, directory: &Path) {
        let device = |path: &Path| fs::metadata(path).map(|metadata| metadata.dev()).ok();
        if device(directory) != device(&self.dir) {
            return;
        }
        if let Ok(handle) =
            rustix::fs::open(directory, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())
        {
            let mut cached = self.cached_directories.lock().expect("no holder panics");
            cached.push_front(handle);
            cached.truncate(MAX_CACHED_DIRECTORIES);
        }
    }

    /// Returns the PID, as seen by the test process, and the command line of every process in the
    /// host except init.
    pub fn processes(&self) -> Vec<(i32, String)> {
        let line = |pid: i32| {
            let bytes = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            (pid, String::from_utf8_lossy(&bytes).replace('\0', " "))
        };
        self.inner.list_processes().into_iter().map(line).collect()
    }

    /// Returns the PID of a process whose command line is accepted by `is_wanted`.
    ///
    /// A child has its parent's command line until it calls `exec`, and is ignored. It has the
    /// lower PID of the two if the numbers have wrapped around.
    pub fn find_process(&self, is_wanted: impl Fn(&str) -> bool) -> Option<i32> {
        let mut found = self.processes();
        found.retain(|(_, line)| is_wanted(line));
        let is_original = |(pid, line): &&(i32, String)| {
            read_parent_pid(*pid).is_some_and(|parent| !found.contains(&(parent, line.clone())))
        };
        found.iter().find(is_original).map(|(pid, _)| *pid)
    }

    /// Returns a command that runs inside this host.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        self.inner.build_command(program)
    }

    /// Runs a command and returns its output, regardless of its exit status.
    pub fn try_run<S: AsRef<OsStr>>(&self, args: impl IntoIterator<Item = S>) -> Output {
        let mut args = args.into_iter();
        let program = args.next().expect("a command has a name");
        self.command(program)
            .args(args)
            .stdin(Stdio::null())
            .output()
            .expect("run nsenter")
    }

    /// Runs a command that must succeed, and returns its stdout.
    pub fn run<S: AsRef<OsStr>>(&self, args: impl IntoIterator<Item = S>) -> String {
        let args: Vec<_> = args.into_iter().map(|w| w.as_ref().to_owned()).collect();
        let output = self.try_run(&args);
        let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.success(),
            "{}: {args:?}: {}\n{stdout}{stderr}",
            self.name,
            output.status
        );
        stdout
    }

    /// Returns the path through which the test process reaches `path` in this host. It is valid
    /// while the host is up.
    pub fn path_from_test_process(&self, path: &Path) -> PathBuf {
        let relative = path.strip_prefix("/").expect("paths on hosts are absolute");
        Path::new("/proc")
            .join(self.inner.pid().to_string())
            .join("root")
            .join(relative)
    }

    /// Kills all processes of the host at once. Unlike a real power cut, this loses no written
    /// data.
    pub fn power_off(&mut self) {
        self.lab.unregister_host_init(self.inner.pid());
        self.inner.power_off();
    }

    /// Returns the PID of the host's init process. Killing it powers the host off.
    pub fn init_pid(&self) -> i32 {
        self.inner.pid()
    }

    /// Returns true until the host is powered off.
    pub fn is_up(&self) -> bool {
        Path::new("/proc")
            .join(self.inner.pid().to_string())
            .join("root/proc")
            .exists()
    }

    /// Drops all packets that arrive on interface `number`, which cuts one direction of the link.
    pub fn block_incoming(&self, number: u8) {
        self.drop_incoming(number, "");
    }

    /// Silently drops the packets that arrive on interface `number` and match the nft expression
    /// `condition`. For example, `meta length > 1200` simulates a switch with a small MTU.
    pub fn drop_incoming(&self, number: u8, condition: &str) {
        let device = interface_name(number);
        self.load_nft_rules(&format!(
            "table netdev cut{number} {{ chain in {{ type filter hook ingress device \
             \"{device}\" priority 0; {condition} drop; }}\n\
             }}\n"
        ));
    }

    /// Reverts `block_incoming` and `drop_incoming`.
    pub fn unblock_incoming(&self, number: u8) {
        self.load_nft_rules(&format!("delete table netdev cut{number}\n"));
    }

    /// Sets interface `number` up or down. Both ends detect the change.
    pub fn set_link_up(&self, number: u8, up: bool) {
        self.run([
            "ip",
            "link",
            "set",
            &interface_name(number),
            if up { "up" } else { "down" },
        ]);
    }

    fn load_nft_rules(&self, rules: &str) {
        let file = self.dir.join("rules.nft");
        fs::write(&file, rules).expect("write the rules");
        self.run([OsStr::new("nft"), OsStr::new("-f"), file.as_os_str()]);
    }

    /// Gives this host its own directory for the device nodes of volumes,
    /// because all hosts share `/dev`.
    pub fn isolate_volume_devices(&self) {
        self.run("mount --mkdir -t tmpfs tmpfs /dev/understudy".split(' '));
    }

    /// Creates a file system in an image file and mounts it in this host only. Returns the mount
    /// point.
    pub fn create_small_disk(&self, name: &str, kind: &str, megabytes: u64) -> PathBuf {
        let image = self.dir.join(format!("{name}.img"));
        let file = fs::File::create(&image).expect("create the image");
        file.set_len(megabytes << 20).expect("set the image size");
        let tool = format!("mkfs.{kind}");
        let quiet = if kind == "ext4" {
            ["-q", "-F"]
        } else {
            ["-q", "-f"]
        };
        self.run([
            OsStr::new(&tool),
            OsStr::new(quiet[0]),
            OsStr::new(quiet[1]),
            image.as_os_str(),
        ]);
        let mount_point = self.dir.join(name);
        fs::create_dir_all(&mount_point).expect("create the mount point");
        self.run([
            OsStr::new("mount"),
            OsStr::new("-o"),
            OsStr::new("loop"),
            image.as_os_str(),
            mount_point.as_os_str(),
        ]);
        // The new file system must be empty.
        let _ = fs::remove_dir(self.path_from_test_process(&mount_point).join("lost+found"));
        mount_point
    }

    /// Mounts the file system on `device` at `disk` in this host's directory. Returns the path at
    /// which the test process sees a second mount of it, which no engine covers.
    pub fn mount_disk_with_alias(&self, device: &Path) -> PathBuf {
        let [mount_point, alias] = ["disk", "alias"].map(|name| self.dir.join(name));
        for path in [&mount_point, &alias] {
            self.run([Path::new("mount"), "--mkdir".as_ref(), device, path]);
        }
        self.path_from_test_process(&alias)
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        self.power_off();
    }
}

impl Link {
    /// Returns a socket address on the second host.
    pub fn second_host_socket_addr(&self, port: u16) -> SocketAddr {
        SocketAddr::new(IpAddr::V4(self.second.1), port)
    }

    /// Returns a socket address on the first host.
    pub fn first_host_socket_addr(&self, port: u16) -> SocketAddr {
        SocketAddr::new(IpAddr::V4(self.first.1), port)
    }
}

/// Returns the only child of process `pid`, or `None` if it has none yet.
pub fn find_only_child_pid(pid: u32) -> Option<i32> {
    let path = format!("/proc/{pid}/task/{pid}/children");
    let text = fs::read_to_string(path).ok()?;
    text.split_whitespace().next()?.parse().ok()
}

fn read_parent_pid(pid: i32) -> Option<i32> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let parent = status.lines().find_map(|line| line.strip_prefix("PPid:"))?;
    parent.trim().parse().ok()
}

/// Returns the name of interface `number`.
pub fn interface_name(number: u8) -> String {
    format!("eth{number}")
}

/// Returns the `PID-N` prefix of a lab ID, because host names are limited to 64 bytes.
fn shorten_id_for_hostname(id: &str) -> String {
    id.splitn(3, '-').take(2).collect::<Vec<_>>().join("-")
}
