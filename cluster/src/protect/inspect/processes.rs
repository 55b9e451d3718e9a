//! Observes the processes of units: their open files, their writes and their ports.

use crate::module::unit_properties::{Unit, is_system_unit};
use crate::protect::facts::{Port, Reach};
use crate::trace::writes::WriteTrace;
use fsrepl::os::process::all_processes;
use procfs::net::{TcpNetEntries, TcpState};
use procfs::process::{FDPermissions, FDTarget, Process};
use procfs::{FromRead, FromReadSI, ProcessCGroups, current_system_info};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The maximum number of an application's processes that are inspected.
const MAX_PROCESSES: usize = 1000;
/// The maximum number of open files that are inspected per process.
const MAX_DESCRIPTORS: usize = 65_536;
/// The maximum number of bytes read from one `/proc` table.
const MAX_TABLE_BYTES: u64 = 8 * 1024 * 1024;
/// The time for which the writes of an application are traced.
const TRACE_TIME: Duration = Duration::from_secs(2);
/// The maximum number of files that a trace records.
const MAX_TRACED_FILES: usize = 10_000;

/// Returns the one of `units` whose control group contains the process.
pub fn find_unit_of_process(units: &[Unit], pid: u32) -> Option<&Unit> {
    let cgroups = ProcessCGroups::from_file(format!("/proc/{pid}/cgroup")).ok()?;
    units.iter().find(|unit| {
        let group = unit.get_property("ControlGroup");
        let contains =
            |cgroup: &procfs::ProcessCGroup| Path::new(&cgroup.pathname).starts_with(group);
        !matches!(group, "" | "/") && cgroups.0.iter().any(contains)
    })
}

/// Returns the directory in `/proc` of each process of `units`, with its unit.
pub(super) fn list_processes(units: &[Unit]) -> Vec<(PathBuf, &Unit)> {
    let found = all_processes().filter_map(|stat| {
        let unit = find_unit_of_process(units, stat.pid)?;
        Some((PathBuf::from(format!("/proc/{}", stat.pid)), unit))
    });
    found.take(MAX_PROCESSES).collect()
}

/// Returns the effective user and the service of each process of an application.
pub(super) fn list_service_users() -> BTreeSet<(u32, String)> {
    let read = |pid: u32| {
        let process = Process::new(pid.cast_signed()).ok()?;
        let groups = process.cgroups().ok()?.0;
        let mut names = groups.iter().flat_map(|group| group.pathname.split('/'));
        let service = names.find(|name| name.ends_with(".service"))?;
        let user = process.status().ok()?.euid;
        (!is_system_unit(service)).then(|| (user, service.to_owned()))
    };
    all_processes().filter_map(|stat| read(stat.pid)).collect()
}

/// Returns true if the paths of the process mean nothing on this host. The paths of a process that
/// has only called `chroot` do, because the kernel reports them relative to the root of
/// this process.
pub(super) fn runs_in_container(process: &Path) -> bool {
    let root = fs::read_link(process.join("root"));
    has_different_root_dir(process) && root.is_ok_and(|root| root == Path::new("/"))
}

/// Returns true if the process has a different root directory than this one, as in a chroot. A
/// service that systemd merely sandboxes does not count: its root is a new mount of the same
/// directory.
fn has_different_root_dir(process: &Path) -> bool {
    let id = |path: &Path| {
        fs::metadata(path)
            .map(|found| (found.dev(), found.ino()))
            .ok()
    };
    let theirs = id(&process.join("root/."));
    theirs.is_some() && theirs != id(Path::new("/"))
}

pub(super) fn read_text_up_to_size_limit(path: &Path) -> String {
    let mut text = Vec::new();
    // If the process exits during the read, use the part that was read.
    let _ = File::open(path).map(|file| file.take(MAX_TABLE_BYTES).read_to_end(&mut text));
    String::from_utf8_lossy(&text).into_owned()
}

/// Returns the files that the process has open or mapped for writing, and adds the inode numbers of
/// its sockets to `sockets`. The files themselves are not accessed, because their mount may block.
pub(super) fn list_writable_files(
    process: &Path,
    sockets: &mut BTreeSet<u64>,
) -> BTreeSet<PathBuf> {
    let mut files = BTreeSet::from_iter(list_writable_mapped_files(process));
    let descriptors = Process::new_with_root(process.into()).and_then(|found| found.fd());
    let descriptors = descriptors.into_iter().flatten().take(MAX_DESCRIPTORS);
    for descriptor in descriptors.flatten() {
        match descriptor.target {
            FDTarget::Socket(inode) => drop(sockets.insert(inode)),
            FDTarget::Path(_) if descriptor.mode().contains(FDPermissions::WRITE) => {
                // Read the link again, because `procfs` alters names that are not valid UTF-8.
                files.extend(fs::read_link(process.join(format!("fd/{}", descriptor.fd))));
            }
            _ => {}
        }
    }
    files
}

/// Returns the files with writable shared mappings. Databases often close the descriptor after
/// mapping a file.
///
/// `procfs` is not used here: it rejects the whole table if one name is not valid UTF-8, and panics
/// on a short name that begins with `/SYSV`.
fn list_writable_mapped_files(process: &Path) -> Vec<PathBuf> {
    let text = read_text_up_to_size_limit(&process.join("maps"));
    let shared = text.lines().filter(|line| {
        line.split_whitespace()
            .nth(1)
            .is_some_and(|rights| rights.starts_with("rw") && rights.ends_with('s'))
    });
    let paths = shared.filter_map(|line| line.find('/').map(|start| &line[start..]));
    paths
        .filter(|path| !path.ends_with(" (deleted)") && !path.contains('\\'))
        .map(PathBuf::from)
        .collect()
}

/// Returns the files that the processes of `units` write during [`TRACE_TIME`]. Most applications
/// close a file at once, so their open files do not show it.
///
/// # Errors
/// The kernel has no fanotify.
pub(super) fn trace_writes(units: &[Unit]) -> io::Result<BTreeSet<PathBuf>> {
    let (mut trace, mut files) = (WriteTrace::open()?, BTreeSet::new());
    let began = Instant::now();
    while began.elapsed() < TRACE_TIME && files.len() < MAX_TRACED_FILES {
        let written = trace.read(|pid| find_unit_of_process(units, pid))?;
        files.extend(written.into_iter().map(|(_, path)| path));
    }
    Ok(files)
}

/// Returns the TCP ports on which one of `sockets` listens.
pub(super) fn find_listening_ports(unit: &str, sockets: &BTreeSet<u64>) -> Vec<Port> {
    let mut bound = BTreeMap::<u16, Vec<IpAddr>>::new();
    for table in ["/proc/self/net/tcp", "/proc/self/net/tcp6"] {
        let text = read_text_up_to_size_limit(table.as_ref());
        // The size limit may have cut the last line, which would invalidate the whole table.
        let (complete_lines, _) = text.rsplit_once('\n').unwrap_or_default();
        let table = TcpNetEntries::from_read(complete_lines.as_bytes(), current_system_info());
        for socket in table.into_iter().flat_map(|entries| entries.0) {
            if socket.state == TcpState::Listen && sockets.contains(&socket.inode) {
                let address = socket.local_address;
                bound
                    .entry(address.port())
                    .or_default()
                    .push(address.ip().to_canonical());
            }
        }
    }
    let describe = |(number, addresses): (u16, Vec<IpAddr>)| Port {
        number,
        unit: unit.to_owned(),
        // An IPv6 socket may or may not accept IPv4.
        is_on_loopback: crate::module::units::is_listening(&SocketAddr::from((
            Ipv4Addr::LOCALHOST,
            number,
        ))),
        reach: match addresses.iter().all(IpAddr::is_loopback) {
            true => Reach::Loopback,
            false if addresses.iter().any(IpAddr::is_unspecified) => Reach::All,
            false => Reach::Specific,
        },
    };
    bound.into_iter().map(describe).collect()
}

/// Returns the ports that the kernel assigns when a program does not choose one.
pub(super) fn read_ephemeral_ports() -> std::ops::RangeInclusive<u16> {
    let text = read_text_up_to_size_limit("/proc/sys/net/ipv4/ip_local_port_range".as_ref());
    let mut limits = text.split_whitespace().filter_map(|word| word.parse().ok());
    limits.next().unwrap_or(32768)..=limits.next().unwrap_or(60999)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;
    use std::process::{Command, Stdio};

    #[test]
    fn detects_writable_files_and_listening_ports() {
        let dir = tempfile::tempdir().expect("a directory");
        let (written, read) = (dir.path().join("written"), dir.path().join("read"));
        let _written = File::create(&written).expect("made");
        fs::write(&read, "x").expect("written");
        let _read = File::open(&read).expect("there");
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let mut sockets = BTreeSet::new();
        let files = list_writable_files(Path::new("/proc/self"), &mut sockets);
        assert!(
            files.contains(&written) && !files.contains(&read),
            "{files:?}"
        );
        let ports = find_listening_ports("a", &sockets);
        let expected = Port {
            number: listener.local_addr().expect("bound").port(),
            unit: "a".into(),
            is_on_loopback: true,
            reach: Reach::Loopback,
        };
        assert!(ports.contains(&expected), "{ports:?}");
        assert!(read_ephemeral_ports().contains(&expected.number));
        assert!(!has_different_root_dir(Path::new("/proc/self")));
    }

    /// Regression test: a mail server was refused, because one of its helpers is chrooted.
    #[test]
    fn chrooted_process_is_no_container() {
        testbed::require_root();
        let dir = tempfile::tempdir().expect("a directory");
        let mut child = Command::new("perl")
            .args(["-e", "$| = 1; chroot shift or die; print 1; <STDIN>"])
            .arg(dir.path())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("started");
        let mut output = child.stdout.take().expect("a pipe");
        output.read_exact(&mut [0]).expect("the root is changed");
        let process = PathBuf::from(format!("/proc/{}", child.id()));
        assert!(has_different_root_dir(&process) && !runs_in_container(&process));
        child.wait().expect("ended");
    }
}
