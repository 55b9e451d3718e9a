//! Inspects a systemd unit and its processes without changing them.
//!
//! The names of the processes, their open files and the data that they have written are untrusted
//! input. All reads are bounded, symbolic links that they control are not followed, and nothing is
//! executed.

use super::process;
use cluster_config::import::unit::{
    self, Evidence, LocalKind, PROPERTIES, PathClass, Port, Proposal, Reach, ServiceFacts, Unit,
    classify_directory, is_printable_path,
};
use cluster_config::templates::Values;
use fsrepl::engine::mount::holders;
use fsrepl_types::report::{Failure, FailureKind};
use procfs::net::{TcpNetEntries, TcpState};
use procfs::process::{FDPermissions, FDTarget, Process};
use procfs::{FromRead, FromReadSI, ProcessCGroups, current_system_info};
use rustix::fs::OFlags;
use std::collections::{BTreeSet, HashMap};
use std::ffi::OsStr;
use std::fs::{self, File, Metadata, OpenOptions};
use std::io::{self, Read};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime};

/// The maximum number of a service's processes that are inspected.
const MAX_PROCESSES: usize = 1000;
/// The maximum number of open files that are inspected per process.
const MAX_DESCRIPTORS: usize = 65_536;
/// The maximum number of bytes read from one `/proc` table.
const MAX_TABLE_BYTES: u64 = 8 * 1024 * 1024;
/// The maximum number of entries visited in each candidate data directory, including its
/// subdirectories.
const MAX_ENTRIES: usize = 100_000;
/// The maximum number of files inspected in a log directory.
const MAX_LOG_FILES: usize = 200;
/// The timeout of a loopback connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The directories in which applications keep their data, directly or one level further down.
const DATA_ROOTS: [&str; 5] = ["/opt", "/srv", "/var/lib", "/var/opt", "/var/spool"];
/// System users that many services share, so that a directory's owner does not identify the
/// service.
const SHARED_USERS: [&str; 6] = ["root", "nobody", "daemon", "www-data", "apache", "nogroup"];

/// Proposes a module for the service `name`. The administrator's `values` take precedence over
/// detected ones.
pub fn propose_module_for_service(name: &str, values: &mut Values) -> Result<Proposal, Failure> {
    let operation = format!("cannot create a module from {name}");
    let fail =
        |reason: String, hint: &str| Failure::new(FailureKind::Usage, &operation, reason, hint);
    let unit = query_unit(name).map_err(|err| fail(err.to_string(), &err.hint()))?;
    let facts = inspect_unit(unit);
    let directory = values.get("directory").cloned();
    let mut proposal = unit::propose_module(&facts, directory.as_deref()).map_err(|refusal| {
        let (reason, hint) = refusal.reason_and_hint();
        fail(reason.to_owned(), hint)
    })?;
    for other in find_other_processes_using_dirs(&facts.unit, &proposal.directories) {
        proposal.unknown.push(format!(
            "whether {other}, which uses the same directories, may be terminated whenever the \
             module leaves a node"
        ));
    }
    for (key, value) in &proposal.values {
        values.entry(key.clone()).or_insert_with(|| value.clone());
    }
    if !values.contains_key("address") {
        proposal.unknown.push(
            "which address clients should use: --set address=IP/LENGTH adds one that moves with \
             the application"
                .into(),
        );
    }
    Ok(proposal)
}

/// The reason why the properties of a unit are unavailable.
#[derive(Debug, thiserror::Error)]
enum UnitQueryError {
    /// `prefix` is the part of the unit's name before the `@`.
    #[error("it is a template unit")]
    Template { prefix: String },
    #[error("failed to run systemctl: {source}")]
    Spawn { source: io::Error },
    #[error("{stderr}")]
    SystemctlFailed { stderr: String },
    #[error("systemd reports the load state of {unit} as {state}")]
    NotLoaded { unit: String, state: String },
}

impl UnitQueryError {
    /// Returns the next step for the operator.
    fn hint(&self) -> String {
        match self {
            UnitQueryError::Template { prefix } => {
                format!("specify a running instance, such as {prefix}@1.service")
            }
            UnitQueryError::Spawn { .. } => "this command requires systemd".into(),
            UnitQueryError::SystemctlFailed { .. } | UnitQueryError::NotLoaded { .. } => {
                "see `systemctl list-units --type=service`, and run this command on the server \
                 where the application runs"
                    .into()
            }
        }
    }
}

/// Returns the properties of a unit from systemd.
fn query_unit(unit: &str) -> Result<Unit, UnitQueryError> {
    if let Some((prefix, "" | "service")) = unit
        .split_once('@')
        .map(|(name, rest)| (name, rest.trim_start_matches('.')))
    {
        return Err(UnitQueryError::Template {
            prefix: prefix.into(),
        });
    }
    let properties = format!("--property={}", PROPERTIES.join(","));
    let mut command = Command::new("systemctl");
    command
        .args(["--no-pager", "show", &properties, "--", unit])
        .env("LC_ALL", "C")
        .stdin(Stdio::null());
    let output = command
        .output()
        .map_err(|source| UnitQueryError::Spawn { source })?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
        return Err(UnitQueryError::SystemctlFailed { stderr });
    }
    let found = Unit::parse(&String::from_utf8_lossy(&output.stdout));
    match found.get_property("LoadState") {
        "loaded" => Ok(found),
        state => Err(UnitQueryError::NotLoaded {
            unit: unit.into(),
            state: if state.is_empty() { "empty" } else { state }.into(),
        }),
    }
}

/// Collects all observable facts about a unit.
fn inspect_unit(unit: Unit) -> ServiceFacts {
    let processes = list_cgroup_pids(unit.get_property("ControlGroup"));
    let mut facts = ServiceFacts {
        unit,
        ..ServiceFacts::default()
    };
    facts.confined = runs_in_container(&processes);
    let mut sockets = BTreeSet::new();
    for pid in &processes {
        let process = PathBuf::from(format!("/proc/{pid}"));
        facts.programs.extend(
            fs::read_link(process.join("exe"))
                .ok()
                .filter(|program| is_printable_path(program)),
        );
        let files = list_files_open_for_writing(&process, &mut sockets)
            .into_iter()
            .chain(list_writable_mapped_files(&process));
        let dirs: Vec<PathBuf> = files
            .filter_map(|file| Some(facts.unit.translate_to_host_path(file.parent()?)))
            .collect();
        facts.evidence.extend(
            dirs.into_iter()
                .filter(|dir| is_printable_path(dir))
                .map(|dir| (dir, Evidence::Open)),
        );
    }
    let declared = facts
        .unit
        .state_directories()
        .into_iter()
        .chain(facts.unit.parse_path_property("ReadWritePaths"))
        .map(canonicalize_or_original)
        .filter(|path| path.is_dir());
    facts.evidence.extend(
        declared
            .collect::<Vec<_>>()
            .into_iter()
            .map(|path| (path, Evidence::Declared)),
    );
    find_dirs_owned_by_service_user(&processes, &mut facts);
    find_dirs_modified_since_service_start(&processes, &mut facts);
    find_config_files(&mut facts);
    if let Some(pid) = processes.first() {
        find_listening_ports(&PathBuf::from(format!("/proc/{pid}")), &sockets, &mut facts);
    }
    facts
}

/// Returns the other processes that use these directories. They are terminated when the module
/// leaves a server.
fn find_other_processes_using_dirs(unit: &Unit, directories: &[PathBuf]) -> Vec<String> {
    let unit_pids = list_cgroup_pids(unit.get_property("ControlGroup"));
    let all = directories
        .iter()
        .flat_map(|directory| holders::find_processes_using_dir(directory));
    let others: BTreeSet<String> = all
        .filter(|holder| !unit_pids.contains(&holder.pid))
        .map(|holder| holder.to_string())
        .collect();
    others.into_iter().collect()
}

/// Canonicalises `path`, because a replicated directory cannot be a symbolic link. Returns it
/// unchanged if it does not exist.
fn canonicalize_or_original(path: PathBuf) -> PathBuf {
    fs::canonicalize(&path).unwrap_or(path)
}

/// Returns the processes in a control group and its descendants.
fn list_cgroup_pids(group: &str) -> Vec<u32> {
    if group.is_empty() || group == "/" {
        return Vec::new();
    }
    let belongs = |pid: &u32| {
        ProcessCGroups::from_file(format!("/proc/{pid}/cgroup")).is_ok_and(|cgroups| {
            cgroups
                .0
                .iter()
                .any(|cgroup| Path::new(&cgroup.pathname).starts_with(group))
        })
    };
    process::all_processes()
        .map(|stat| stat.pid)
        .filter(belongs)
        .take(MAX_PROCESSES)
        .collect()
}

/// Returns true if the paths of one of `processes` mean nothing on this host. The paths of a process that has
/// only called `chroot` do, because the kernel reports them relative to the root of this process.
fn runs_in_container(processes: &[u32]) -> bool {
    processes.iter().any(|pid| {
        let process = PathBuf::from(format!("/proc/{pid}"));
        let root = fs::read_link(process.join("root"));
        has_different_root_dir(&process) && root.is_ok_and(|root| root == Path::new("/"))
    })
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

fn read_text_up_to_size_limit(path: &Path) -> String {
    let mut text = Vec::new();
    // If the process exits during the read, use the part that was read.
    let _ = File::open(path).map(|file| file.take(MAX_TABLE_BYTES).read_to_end(&mut text));
    String::from_utf8_lossy(&text).into_owned()
}

/// Returns the regular files that the process has open for writing, and adds the inode numbers of
/// its sockets to `sockets`.
fn list_files_open_for_writing(process: &Path, sockets: &mut BTreeSet<u64>) -> Vec<PathBuf> {
    let Ok(descriptors) = Process::new_with_root(process.into()).and_then(|found| found.fd())
    else {
        return Vec::new();
    };
    let mut files = Vec::new();
    for descriptor in descriptors.take(MAX_DESCRIPTORS).flatten() {
        match descriptor.target {
            FDTarget::Socket(inode) => {
                sockets.insert(inode);
            }
            FDTarget::Path(_) if descriptor.mode().contains(FDPermissions::WRITE) => {
                // Read the link again, because `procfs` alters names that are not valid UTF-8.
                let link = process.join(format!("fd/{}", descriptor.fd));
                files.extend(fs::read_link(&link).ok().filter(|target| {
                    target.is_absolute()
                        && !target.to_string_lossy().ends_with(" (deleted)")
                        && fs::metadata(&link).is_ok_and(|found| found.is_file())
                }));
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

/// Finds the directories owned by a user that is dedicated to the service.
fn find_dirs_owned_by_service_user(processes: &[u32], facts: &mut ServiceFacts) {
    let owners: BTreeSet<u32> = processes
        .iter()
        .filter_map(|pid| Some(fs::metadata(format!("/proc/{pid}")).ok()?.uid()))
        .collect();
    let (accounts, unit_user) = (
        read_text_up_to_size_limit(Path::new("/etc/passwd")),
        facts.unit.user().to_owned(),
    );
    let accounts = accounts
        .lines()
        .map(|line| line.split(':').collect::<Vec<_>>());
    for account in accounts.filter(|fields| fields.len() > 5 && !SHARED_USERS.contains(&fields[0]))
    {
        let Some(uid) = account[2].parse().ok().filter(|uid| {
            owners.contains(uid) || account[0] == unit_user || account[2] == unit_user
        }) else {
            continue;
        };
        facts.users.insert(account[0].to_owned());
        let belongs = |path: &PathBuf| {
            fs::symlink_metadata(path).is_ok_and(|found| found.is_dir() && found.uid() == uid)
                && is_printable_path(path)
        };
        let tops = DATA_ROOTS
            .iter()
            .flat_map(|root| list_subdirectories(Path::new(root)));
        let below = tops.flat_map(|top| {
            if belongs(&top) {
                vec![top]
            } else {
                list_subdirectories(&top)
            }
        });
        let home_dirs = [
            account[5],
            facts
                .unit
                .get_property("WorkingDirectory")
                .trim_start_matches(['!', '-']),
        ]
        .map(|path| canonicalize_or_original(PathBuf::from(path)));
        facts.evidence.extend(
            below
                .chain(home_dirs)
                .filter(belongs)
                .map(|path| (path, Evidence::Owned))
                .collect::<Vec<_>>(),
        );
    }
}

fn list_subdirectories(above: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(above)
        .into_iter()
        .flatten()
        .flatten()
        .take(MAX_LOG_FILES * 10);
    entries
        .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()))
        .map(|entry| entry.path())
        .collect()
}

/// Walks the candidate data directories for modified files, because most applications do not keep
/// their files open.
fn find_dirs_modified_since_service_start(processes: &[u32], facts: &mut ServiceFacts) {
    let working_dirs = processes
        .iter()
        .filter_map(|pid| fs::read_link(format!("/proc/{pid}/cwd")).ok())
        .map(|path| facts.unit.translate_to_host_path(&path));
    let known = facts
        .evidence
        .iter()
        .map(|(path, _)| path.clone())
        .chain(facts.programs.iter().cloned())
        .chain(working_dirs);
    let tops: BTreeSet<PathBuf> = known
        .filter_map(|path| {
            if let PathClass::Data(top) = classify_directory(&path) {
                Some(top)
            } else {
                None
            }
        })
        .collect();
    let since = main_process_start_time(&facts.unit).filter(|_| !processes.is_empty());
    for top in tops {
        let mut remaining = MAX_ENTRIES;
        let mut open = vec![top];
        while let Some(dir) = open.pop() {
            let entries: Vec<_> = fs::read_dir(&dir)
                .into_iter()
                .flatten()
                .flatten()
                .take(remaining)
                .collect();
            remaining -= entries.len();
            for entry in entries {
                let (path, Ok(info)) = (entry.path(), entry.metadata()) else {
                    continue;
                };
                if !is_printable_path(&path) {
                    continue;
                }
                if info.is_dir() {
                    if is_log_dir(&path) {
                        facts.local.insert((path, LocalKind::Logs));
                    } else {
                        open.push(path);
                    }
                } else if info.file_type().is_socket() {
                    facts.local.insert((path, LocalKind::Socket));
                } else if is_pid_file(&path, &info) {
                    facts.local.insert((path, LocalKind::PidFile));
                } else if info.is_file()
                    && since.is_some_and(|since| info.modified().is_ok_and(|time| time > since))
                {
                    facts.evidence.insert((dir.clone(), Evidence::Changed));
                }
            }
        }
    }
}

/// Returns the start time of the unit's main process.
fn main_process_start_time(unit: &Unit) -> Option<SystemTime> {
    let start = Duration::from_micros(
        unit.get_property("ExecMainStartTimestampMonotonic")
            .parse()
            .ok()
            .filter(|time| *time > 0)?,
    );
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    let now = Duration::new(
        u64::try_from(now.tv_sec).ok()?,
        u32::try_from(now.tv_nsec).ok()?,
    );
    SystemTime::now().checked_sub(now.checked_sub(start)?)
}

/// Returns the first bytes of `path`, or `None` if it is not a regular file.
fn read_file_head(path: &Path) -> Option<Vec<u8>> {
    let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK;
    let file = OpenOptions::new()
        .read(true)
        .custom_flags(flags.bits().cast_signed())
        .open(path)
        .ok()?;
    let mut head = Vec::new();
    (file.metadata().ok()?.is_file() && file.take(512).read_to_end(&mut head).is_ok())
        .then_some(head)
}

fn is_pid_file(path: &Path, info: &Metadata) -> bool {
    let named = path.extension() == Some(OsStr::new("pid")) && info.is_file() && info.len() < 32;
    named
        && read_file_head(path).is_some_and(|head| {
            !head.is_empty()
                && head
                    .iter()
                    .all(|byte| byte.is_ascii_digit() || byte.is_ascii_whitespace())
        })
}

/// Returns true if `dir` is named `log` or `logs` and contains only text files or compressed files.
fn is_log_dir(dir: &Path) -> bool {
    if !dir
        .file_name()
        .is_some_and(|name| name == "log" || name == "logs")
    {
        return false;
    }
    let files: Vec<PathBuf> = fs::read_dir(dir)
        .into_iter()
        .flatten()
        .flatten()
        .take(MAX_LOG_FILES)
        .map(|entry| entry.path())
        .collect();
    let is_compressed = |path: &Path| {
        path.extension()
            .is_some_and(|end| end == "gz" || end == "xz" || end == "zst")
    };
    let text = |byte: &u8| !byte.is_ascii_control() || byte.is_ascii_whitespace() || *byte == 0x1b;
    !files.is_empty()
        && files.iter().all(|path| {
            read_file_head(path).is_some_and(|head| is_compressed(path) || head.iter().all(text))
        })
}

/// Finds the unit file and the configuration files that it names.
fn find_config_files(facts: &mut ServiceFacts) {
    let unit = &facts.unit;
    let command = unit
        .get_property("ExecStart")
        .split_whitespace()
        .map(PathBuf::from);
    let named = ["FragmentPath", "DropInPaths", "EnvironmentFiles"]
        .into_iter()
        .flat_map(|property| unit.parse_path_property(property))
        .chain(command);
    // Keep only files in `/etc`. Those in `/usr` or `/lib` come from the package, so they are equal
    // on servers with the same version.
    let existing =
        named.filter(|path| path.starts_with("/etc") && path.is_file() && is_printable_path(path));
    // If the service has a dedicated directory in `/etc`, include all of it, because it contains
    // more configuration files than the unit names.
    let shared_dirs = ["default", "sysconfig", "systemd", "init.d"];
    let is_dedicated = |path: &PathBuf| {
        path.components().count() > 3
            && !shared_dirs
                .iter()
                .any(|dir| path.starts_with(Path::new("/etc").join(dir)))
    };
    let found = existing
        .map(|path| {
            if is_dedicated(&path) {
                path.components().take(3).collect()
            } else {
                path
            }
        })
        .collect();
    facts.settings = found;
}

/// Finds the TCP ports on which one of `sockets` listens.
fn find_listening_ports(process: &Path, sockets: &BTreeSet<u64>, facts: &mut ServiceFacts) {
    let network = |process: &Path| fs::read_link(process.join("ns/net")).ok();
    if network(process) != network(Path::new("/proc/self")) {
        return;
    }
    let mut bound: HashMap<u16, Vec<IpAddr>> = HashMap::new();
    for name in ["net/tcp", "net/tcp6"] {
        let text = read_text_up_to_size_limit(&process.join(name));
        // The size limit may have cut the last line, which would invalidate the whole table.
        let (complete_lines, _) = text.rsplit_once('\n').unwrap_or_default();
        let table = TcpNetEntries::from_read(complete_lines.as_bytes(), current_system_info());
        for socket in table.into_iter().flat_map(|entries| entries.0) {
            if socket.state == TcpState::Listen && sockets.contains(&socket.inode) {
                let address = socket.local_address;
                bound.entry(address.port()).or_default().push(address.ip());
            }
        }
    }
    for (number, addresses) in bound {
        let all = addresses.iter().any(IpAddr::is_unspecified);
        let loopback = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), number);
        // Test the connection, because the health check generated for this port connects to
        // 127.0.0.1 and an IPv6 socket may or may not accept IPv4.
        let reach = match TcpStream::connect_timeout(&loopback, CONNECT_TIMEOUT) {
            Ok(_) if all => Reach::All,
            Ok(_) => Reach::Loopback,
            Err(_) => Reach::Other,
        };
        facts.ports.insert(Port { number, reach });
    }
    let range = read_text_up_to_size_limit(Path::new("/proc/sys/net/ipv4/ip_local_port_range"));
    let mut range = range
        .split_whitespace()
        .filter_map(|word| word.parse().ok());
    facts.ephemeral_ports = range.next().zip(range.next());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn template_unit_is_refused_with_a_single_hint() {
        let result = propose_module_for_service("redis@.service", &mut Values::default());
        assert_eq!(
            result.map(drop).unwrap_err().to_string(),
            "cannot create a module from redis@.service: it is a template unit; specify a running \
             instance, such as redis@1.service"
        );
    }
    use std::net::TcpListener;

    #[test]
    fn detects_writable_files_and_listening_ports() {
        let dir = tempfile::tempdir().expect("a directory");
        let (written, read) = (dir.path().join("written"), dir.path().join("read"));
        let _written = File::create(&written).expect("made");
        fs::write(&read, "x").expect("written");
        let _read = File::open(&read).expect("there");
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let (mut sockets, mut facts) = (BTreeSet::new(), ServiceFacts::default());
        let files = list_files_open_for_writing(Path::new("/proc/self"), &mut sockets);
        assert!(
            files.contains(&written) && !files.contains(&read),
            "{files:?}"
        );
        find_listening_ports(Path::new("/proc/self"), &sockets, &mut facts);
        let number = listener.local_addr().expect("bound").port();
        assert!(
            facts.ports.contains(&Port {
                number,
                reach: Reach::Loopback
            }),
            "{:?}",
            facts.ports
        );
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
        assert!(has_different_root_dir(Path::new(&format!(
            "/proc/{}",
            child.id()
        ))));
        assert!(!runs_in_container(&[child.id()]));
        child.wait().expect("ended");
    }

    /// Some databases keep data in a directory called `log`. A FIFO there must not block the
    /// inspection.
    #[test]
    fn log_directory_must_contain_only_text_files() {
        let dir = tempfile::tempdir().expect("a directory");
        let log_dir = dir.path().join("log");
        fs::create_dir(&log_dir).expect("made");
        assert!(!is_log_dir(&log_dir), "an empty directory is inconclusive");
        fs::write(log_dir.join("a.log"), "started\n").expect("written");
        assert!(is_log_dir(&log_dir));
        fs::write(log_dir.join("1.log"), [0, 1, 2]).expect("written");
        assert!(!is_log_dir(&log_dir));
        fs::remove_file(log_dir.join("1.log")).expect("there");
        rustix::fs::mknodat(
            rustix::fs::CWD,
            log_dir.join("pipe"),
            rustix::fs::FileType::Fifo,
            0o600.into(),
            0,
        )
        .expect("made");
        assert!(!is_log_dir(&log_dir));
    }
}
