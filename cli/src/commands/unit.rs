//! Looks at a unit of systemd and at its processes, and changes neither. What they are called, open and write may be anybody's choice: it
//! is read within bounds, no link of theirs is followed, and nothing of it is run.

use cli::unit::{
    self, Facts, Home, Local, PROPERTIES, Port, Proposal, Reach, Sign, Unit, home, is_plain,
};
use cluster::module::process;
use cluster::templates::Values;
use fsrepl::node::holders;
use fsrepl::report::{Failure, FailureKind};
use rustix::fs::OFlags;
use std::collections::{BTreeSet, HashMap};
use std::ffi::OsStr;
use std::fs::{self, File, Metadata, OpenOptions};
use std::io::Read;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime};

/// Processes of a service that are looked at,
const PROCESSES: usize = 1000;
/// open files of each,
const DESCRIPTORS: usize = 65_536;
/// bytes of each table of a process,
const TABLE: u64 = 8 * 1024 * 1024;
/// entries of each directory that may hold data, and of all that lies in it,
const ENTRIES: usize = 100_000;
/// and of a folder of logs.
const LOG_FILES: usize = 200;
/// A connection of this machine with itself.
const CONNECT: Duration = Duration::from_secs(1);
/// Where an application has a folder of its own, and the applications of several are a folder further down.
const PLACES: [&str; 5] = ["/opt", "/srv", "/var/lib", "/var/opt", "/var/spool"];
/// Whose directories are not one service's.
const SHARED_USERS: [&str; 6] = ["root", "nobody", "daemon", "www-data", "apache", "nogroup"];

/// A module for this service; `values` are the administrator's, and come first.
pub fn propose(name: &str, values: &mut Values) -> Result<Proposal, Failure> {
    let what = format!("cannot make a module from {name}");
    let fail = |why: String, cure: &str| Failure::new(FailureKind::Usage, &what, why, cure);
    let unit = ask(name).map_err(|why| {
        fail(
            why,
            "see `systemctl list-units --type=service`, and run this where the application runs",
        )
    })?;
    let facts = look(unit);
    let directory = values.get("directory").cloned();
    let mut proposal = unit::propose(&facts, directory.as_deref()).map_err(|refusal| {
        let (why, cure) = refusal.words();
        fail(why.to_owned(), cure)
    })?;
    for other in others(&facts.unit, &proposal.directories) {
        proposal.unknown.push(format!("whether {other} may be ended whenever the module leaves a server: it uses the same directories"));
    }
    for (key, value) in &proposal.values {
        values.entry(key.clone()).or_insert_with(|| value.clone());
    }
    if !values.contains_key("address") {
        proposal
            .unknown
            .push("which address clients should use: --set address=IP/LENGTH gives them one that moves with the application".into());
    }
    Ok(proposal)
}

/// What systemd says of a unit; an error says why nothing.
fn ask(unit: &str) -> Result<Unit, String> {
    if let Some((pattern, "" | "service")) = unit
        .split_once('@')
        .map(|(name, rest)| (name, rest.trim_start_matches('.')))
    {
        return Err(format!(
            "it is a pattern for units: name one that runs, such as {pattern}@1.service"
        ));
    }
    let properties = format!("--property={}", PROPERTIES.join(","));
    let mut command = Command::new("systemctl");
    command
        .args(["--no-pager", "show", &properties, "--", unit])
        .env("LC_ALL", "C")
        .stdin(Stdio::null());
    let output = command
        .output()
        .map_err(|why| format!("systemctl cannot be run ({why}): systemd has to run here"))?;
    if !output.status.success() {
        return Err(String::from_utf8_lossy(&output.stderr).trim().to_owned());
    }
    let found = Unit::parse(&String::from_utf8_lossy(&output.stdout));
    match found.get("LoadState") {
        "loaded" => Ok(found),
        state => Err(format!(
            "systemd says of {unit}: {}",
            if state.is_empty() { "nothing" } else { state }
        )),
    }
}

/// Everything that can be seen of it.
fn look(unit: Unit) -> Facts {
    let processes = members(unit.get("ControlGroup"));
    let mut facts = Facts {
        unit,
        ..Facts::default()
    };
    let mut sockets = BTreeSet::new();
    for pid in &processes {
        let process = PathBuf::from(format!("/proc/{pid}"));
        facts.confined |= elsewhere(&process);
        facts.programs.extend(
            fs::read_link(process.join("exe"))
                .ok()
                .filter(|program| is_plain(program)),
        );
        let files = descriptors(&process, &mut sockets)
            .into_iter()
            .chain(mapped(&process));
        let folders: Vec<PathBuf> = files
            .filter_map(|file| Some(facts.unit.outside(file.parent()?)))
            .collect();
        facts.signs.extend(
            folders
                .into_iter()
                .filter(|folder| is_plain(folder))
                .map(|folder| (folder, Sign::Open)),
        );
    }
    let declared = facts
        .unit
        .state()
        .into_iter()
        .chain(facts.unit.paths("ReadWritePaths"))
        .map(real)
        .filter(|path| path.is_dir());
    facts.signs.extend(
        declared
            .collect::<Vec<_>>()
            .into_iter()
            .map(|path| (path, Sign::Declared)),
    );
    owned(&processes, &mut facts);
    changed(&processes, &mut facts);
    settings(&mut facts);
    if let Some(pid) = processes.first() {
        ports(&PathBuf::from(format!("/proc/{pid}")), &sockets, &mut facts);
    }
    facts
}

/// Whoever else works in these directories: understudy ends it when the module leaves a server.
fn others(unit: &Unit, directories: &[PathBuf]) -> Vec<String> {
    let own = members(unit.get("ControlGroup"));
    let all = directories
        .iter()
        .flat_map(|directory| holders::holders(directory));
    let others: BTreeSet<String> = all
        .filter(|holder| !own.contains(&holder.pid))
        .map(|holder| holder.to_string())
        .collect();
    others.into_iter().collect()
}

/// What there is, or the place itself; links are followed, since a replicated directory is none.
fn real(path: PathBuf) -> PathBuf {
    fs::canonicalize(&path).unwrap_or(path)
}

/// The processes in a control group, and in those below it.
fn members(group: &str) -> Vec<u32> {
    if group.is_empty() || group == "/" {
        return Vec::new();
    }
    let within = |line: &str| {
        let path = line
            .splitn(3, ':')
            .nth(2)
            .and_then(|path| path.strip_prefix(group));
        path.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    };
    let belongs = |pid: &u32| {
        fs::read_to_string(format!("/proc/{pid}/cgroup")).is_ok_and(|text| text.lines().any(within))
    };
    process::all()
        .map(|stat| stat.pid)
        .filter(belongs)
        .take(PROCESSES)
        .collect()
}

/// Its root directory is another one than ours. A service whose file system systemd protects has the same, mounted once more.
fn elsewhere(process: &Path) -> bool {
    let id = |path: &Path| {
        fs::metadata(path)
            .map(|found| (found.dev(), found.ino()))
            .ok()
    };
    let theirs = id(&process.join("root/."));
    theirs.is_some() && theirs != id(Path::new("/"))
}

fn table(path: &Path) -> String {
    let mut text = Vec::new();
    // A process that ends in the middle has told the first part.
    let _ = File::open(path).map(|file| file.take(TABLE).read_to_end(&mut text));
    String::from_utf8_lossy(&text).into_owned()
}

/// Regular files that it has open for writing; its sockets go to `sockets`, as /proc names them.
fn descriptors(process: &Path, sockets: &mut BTreeSet<String>) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(process.join("fd"))
        .into_iter()
        .flatten()
        .flatten()
        .take(DESCRIPTORS)
    {
        let Ok(target) = fs::read_link(entry.path()) else {
            continue;
        };
        let text = target.to_string_lossy();
        if text.starts_with("socket:") {
            sockets.insert(text.into_owned());
            continue;
        }
        let about = table(&process.join("fdinfo").join(entry.file_name()));
        let flags = about
            .lines()
            .find_map(|line| u32::from_str_radix(line.strip_prefix("flags:")?.trim(), 8).ok());
        let writes = flags.is_some_and(|flags| flags & OFlags::ACCMODE.bits() != 0);
        if writes
            && text.starts_with('/')
            && !text.ends_with(" (deleted)")
            && fs::metadata(entry.path()).is_ok_and(|found| found.is_file())
        {
            files.push(target);
        }
    }
    files
}

/// Files that are written through memory: databases close them behind the mapping.
fn mapped(process: &Path) -> Vec<PathBuf> {
    let text = table(&process.join("maps"));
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

/// Directories that belong to a user who is the service's alone.
fn owned(processes: &[u32], facts: &mut Facts) {
    let owners: BTreeSet<u32> = processes
        .iter()
        .filter_map(|pid| Some(fs::metadata(format!("/proc/{pid}")).ok()?.uid()))
        .collect();
    let (accounts, said) = (
        table(Path::new("/etc/passwd")),
        facts.unit.user().to_owned(),
    );
    let accounts = accounts
        .lines()
        .map(|line| line.split(':').collect::<Vec<_>>());
    for account in accounts.filter(|fields| fields.len() > 5 && !SHARED_USERS.contains(&fields[0]))
    {
        let Some(uid) = account[2]
            .parse()
            .ok()
            .filter(|uid| owners.contains(uid) || account[0] == said || account[2] == said)
        else {
            continue;
        };
        facts.users.insert(account[0].to_owned());
        let belongs = |path: &PathBuf| {
            fs::symlink_metadata(path).is_ok_and(|found| found.is_dir() && found.uid() == uid)
                && is_plain(path)
        };
        let tops = PLACES.iter().flat_map(|place| folders(Path::new(place)));
        let below = tops.flat_map(|top| {
            if belongs(&top) {
                vec![top]
            } else {
                folders(&top)
            }
        });
        let own = [
            account[5],
            facts
                .unit
                .get("WorkingDirectory")
                .trim_start_matches(['!', '-']),
        ]
        .map(|path| real(PathBuf::from(path)));
        facts.signs.extend(
            below
                .chain(own)
                .filter(belongs)
                .map(|path| (path, Sign::Owned))
                .collect::<Vec<_>>(),
        );
    }
}

fn folders(above: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(above)
        .into_iter()
        .flatten()
        .flatten()
        .take(LOG_FILES * 10);
    entries
        .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()))
        .map(|entry| entry.path())
        .collect()
}

/// Walks through what may hold its data: most applications open a file, write it, and close it again.
fn changed(processes: &[u32], facts: &mut Facts) {
    let works = processes
        .iter()
        .filter_map(|pid| fs::read_link(format!("/proc/{pid}/cwd")).ok())
        .map(|path| facts.unit.outside(&path));
    let known = facts
        .signs
        .iter()
        .map(|(path, _)| path.clone())
        .chain(facts.programs.iter().cloned())
        .chain(works);
    let tops: BTreeSet<PathBuf> = known
        .filter_map(|path| {
            if let Home::Data(top) = home(&path) {
                Some(top)
            } else {
                None
            }
        })
        .collect();
    let since = started(&facts.unit).filter(|_| !processes.is_empty());
    for top in tops {
        let mut left = ENTRIES;
        let mut open = vec![top];
        while let Some(folder) = open.pop() {
            let entries: Vec<_> = fs::read_dir(&folder)
                .into_iter()
                .flatten()
                .flatten()
                .take(left)
                .collect();
            left -= entries.len();
            for entry in entries {
                let (path, Ok(about)) = (entry.path(), entry.metadata()) else {
                    continue;
                };
                if !is_plain(&path) {
                    continue;
                }
                if about.is_dir() {
                    if is_logs(&path) {
                        facts.local.insert((path, Local::Logs));
                    } else {
                        open.push(path);
                    }
                } else if about.file_type().is_socket() {
                    facts.local.insert((path, Local::Socket));
                } else if is_pid_file(&path, &about) {
                    facts.local.insert((path, Local::PidFile));
                } else if about.is_file()
                    && since.is_some_and(|since| about.modified().is_ok_and(|time| time > since))
                {
                    facts.signs.insert((folder.clone(), Sign::Changed));
                }
            }
        }
    }
}

/// When its main process was started.
fn started(unit: &Unit) -> Option<SystemTime> {
    let start = Duration::from_micros(
        unit.get("ExecMainStartTimestampMonotonic")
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

/// The first bytes of a file, if it is one.
fn head(path: &Path) -> Option<Vec<u8>> {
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

fn is_pid_file(path: &Path, about: &Metadata) -> bool {
    let named = path.extension() == Some(OsStr::new("pid")) && about.is_file() && about.len() < 32;
    named
        && head(path).is_some_and(|head| {
            !head.is_empty()
                && head
                    .iter()
                    .all(|byte| byte.is_ascii_digit() || byte.is_ascii_whitespace())
        })
}

/// A folder named as one of logs, with texts in it and nothing else.
fn is_logs(folder: &Path) -> bool {
    if !folder
        .file_name()
        .is_some_and(|name| name == "log" || name == "logs")
    {
        return false;
    }
    let files: Vec<PathBuf> = fs::read_dir(folder)
        .into_iter()
        .flatten()
        .flatten()
        .take(LOG_FILES)
        .map(|entry| entry.path())
        .collect();
    let packed = |path: &Path| {
        path.extension()
            .is_some_and(|end| end == "gz" || end == "xz" || end == "zst")
    };
    let text = |byte: &u8| !byte.is_ascii_control() || byte.is_ascii_whitespace() || *byte == 0x1b;
    !files.is_empty()
        && files
            .iter()
            .all(|path| head(path).is_some_and(|head| packed(path) || head.iter().all(text)))
}

/// Files that its unit names, and the unit itself.
fn settings(facts: &mut Facts) {
    let unit = &facts.unit;
    let command = unit.get("ExecStart").split_whitespace().map(PathBuf::from);
    let named = ["FragmentPath", "DropInPaths", "EnvironmentFiles"]
        .into_iter()
        .flat_map(|property| unit.paths(property))
        .chain(command);
    // What lies in /usr or /lib is the package's, and of its version.
    let there = named.filter(|path| path.starts_with("/etc") && path.is_file() && is_plain(path));
    // A folder of its own has more of them than the unit names.
    let several = ["default", "sysconfig", "systemd", "init.d"];
    let own = |path: &PathBuf| {
        path.components().count() > 3
            && !several
                .iter()
                .any(|folder| path.starts_with(Path::new("/etc").join(folder)))
    };
    let found = there
        .map(|path| {
            if own(&path) {
                path.components().take(3).collect()
            } else {
                path
            }
        })
        .collect();
    facts.settings = found;
}

/// The TCP ports on which one of `sockets` listens.
fn ports(process: &Path, sockets: &BTreeSet<String>, facts: &mut Facts) {
    let network = |process: &Path| fs::read_link(process.join("ns/net")).ok();
    if network(process) != network(Path::new("/proc/self")) {
        return;
    }
    let mut bound: HashMap<u16, Vec<String>> = HashMap::new();
    for name in ["net/tcp", "net/tcp6"] {
        for line in table(&process.join(name)).lines() {
            let fields: Vec<&str> = line.split_whitespace().collect();
            let [_, local, _, "0A", _, _, _, _, _, inode, ..] = fields[..] else {
                continue;
            };
            let Some((address, port)) = local.rsplit_once(':') else {
                continue;
            };
            if let Ok(port) = u16::from_str_radix(port, 16)
                && sockets.contains(&format!("socket:[{inode}]"))
            {
                bound.entry(port).or_default().push(address.to_owned());
            }
        }
    }
    for (number, addresses) in bound {
        let all = addresses
            .iter()
            .any(|address| address.bytes().all(|byte| byte == b'0'));
        let here = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), number);
        // What is written as a check has to pass now: an IPv6 socket may take IPv4 or not.
        let reach = match TcpStream::connect_timeout(&here, CONNECT) {
            Ok(_) if all => Reach::All,
            Ok(_) => Reach::Machine,
            Err(_) => Reach::Else,
        };
        facts.ports.insert(Port { number, reach });
    }
    let range = table(Path::new("/proc/sys/net/ipv4/ip_local_port_range"));
    let mut range = range
        .split_whitespace()
        .filter_map(|word| word.parse().ok());
    facts.passing = range.next().zip(range.next());
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;

    #[test]
    fn what_a_process_has_open_is_seen() {
        let dir = tempfile::tempdir().expect("a directory");
        let (written, read) = (dir.path().join("written"), dir.path().join("read"));
        let _written = File::create(&written).expect("made");
        fs::write(&read, "x").expect("written");
        let _read = File::open(&read).expect("there");
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let (mut sockets, mut facts) = (BTreeSet::new(), Facts::default());
        let files = descriptors(Path::new("/proc/self"), &mut sockets);
        assert!(
            files.contains(&written) && !files.contains(&read),
            "{files:?}"
        );
        ports(Path::new("/proc/self"), &sockets, &mut facts);
        let number = listener.local_addr().expect("bound").port();
        assert!(
            facts.ports.contains(&Port {
                number,
                reach: Reach::Machine
            }),
            "{:?}",
            facts.ports
        );
        assert!(!elsewhere(Path::new("/proc/self")));
    }

    /// Databases have folders called `log` with their data in them. And a pipe there would hold whoever opens it.
    #[test]
    fn a_folder_of_logs_has_texts_only() {
        let dir = tempfile::tempdir().expect("a directory");
        let folder = dir.path().join("log");
        fs::create_dir(&folder).expect("made");
        assert!(!is_logs(&folder), "nobody knows");
        fs::write(folder.join("a.log"), "started\n").expect("written");
        assert!(is_logs(&folder));
        fs::write(folder.join("1.log"), [0, 1, 2]).expect("written");
        assert!(!is_logs(&folder));
        fs::remove_file(folder.join("1.log")).expect("there");
        rustix::fs::mknodat(
            rustix::fs::CWD,
            folder.join("pipe"),
            rustix::fs::FileType::Fifo,
            0o600.into(),
            0,
        )
        .expect("made");
        assert!(!is_logs(&folder));
    }
}
