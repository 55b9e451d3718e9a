//! Gives the processes of a module their own host name.
//!
//! Each process tree gets a UTS namespace with that name, and its own `/etc/hosts`, in which the
//! name is that of the local machine. The host is never renamed.
//!
//! A script runs as root, and creates the namespaces itself. For a unit, systemd creates them, but
//! before version 258 it cannot set the name. A drop-in therefore prefixes each of the unit's
//! commands with a gate, which has a privileged helper service set the name ([`units`]). The unit's
//! sandbox stays in effect.

pub mod units;

use fsrepl::os::durable::update_public_file;
use nix::sched::{CloneFlags, setns, unshare};
use nix::unistd::{execvp, gethostname, sethostname};
use rustix::mount::{MountPropagationFlags, mount_bind, mount_change};
use std::ffi::{CString, OsStr, OsString};
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::Duration;

/// The first argument of the internal command `COMMAND ROLE NAME DIRECTORY ARGUMENT...`.
const COMMAND: &str = "hostname-helper";
/// Runs the command in the arguments, in new namespaces.
const ROLE_ENTER: &str = "enter";
/// Runs a command of a unit. The arguments are the program and the command line.
const ROLE_GATE: &str = "gate";
/// Names the namespaces of the units in the arguments.
const ROLE_SERVE: &str = "serve";
/// The files in `/etc` that are replaced, by files of the same names.
const FILES: [&str; 2] = ["hosts", "hostname"];
const SOCKET: &str = "socket";
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// The host name of one module.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hostname {
    pub name: String,
    /// The path of this program.
    pub program: PathBuf,
    /// The directory for the replacements of the files in `/etc`.
    pub directory: PathBuf,
}

/// Returns the name of this machine.
pub fn read_hostname() -> String {
    gethostname().map_or_else(
        |_| String::new(),
        |name| name.to_string_lossy().into_owned(),
    )
}

impl Hostname {
    pub fn new(name: &str, module: &str, program: &Path, run: &Path) -> Hostname {
        let directory = run.join("hostnames").join(module);
        Hostname {
            name: name.to_owned(),
            program: program.to_owned(),
            directory: std::path::absolute(&directory).unwrap_or(directory),
        }
    }

    /// Returns true if the machine has this name, so that nothing needs to be changed.
    pub fn is_native(&self) -> bool {
        self.name == read_hostname()
    }

    /// Returns the command line that runs `command` with this name, in the same process.
    pub fn wrap_command(&self, command: Vec<OsString>) -> Vec<OsString> {
        if self.is_native() {
            return command;
        }
        let prefix: [&OsStr; 5] = [
            self.program.as_ref(),
            COMMAND.as_ref(),
            ROLE_ENTER.as_ref(),
            self.name.as_ref(),
            self.directory.as_ref(),
        ];
        prefix
            .into_iter()
            .map(OsStr::to_owned)
            .chain(command)
            .collect()
    }
}

/// Performs the internal command if the arguments ask for it. Call this before any
/// thread is started.
pub fn run_if_requested() -> Option<ExitCode> {
    let args = Vec::from_iter(std::env::args_os().skip(1));
    let [command, role, name, directory, rest @ ..] = &args[..] else {
        return None;
    };
    let (role, name, directory) = (role.to_str()?, name.to_str()?, Path::new(directory));
    let result = match (command.to_str()?, role, rest) {
        (COMMAND, ROLE_SERVE, units) => serve(name, directory, units),
        (COMMAND, ROLE_GATE, [program, arguments @ ..]) => {
            pass_gate(name, directory, program, arguments)
        }
        (COMMAND, ROLE_ENTER, [program, arguments @ ..]) => {
            enter(name, directory).and_then(|()| Err(Command::new(program).args(arguments).exec()))
        }
        _ => return None,
    };
    let subject = rest
        .first()
        .map(|word| word.display().to_string())
        .unwrap_or_default();
    let _ = writeln!(
        io::stderr(),
        "understudy: cannot run {subject} with the host name {name}: {}",
        result.err()?
    );
    Some(ExitCode::FAILURE)
}

/// Moves this process into new namespaces. Mounts of the host still propagate into them.
fn enter(name: &str, directory: &Path) -> io::Result<()> {
    write_files(name, directory)?;
    unshare(CloneFlags::CLONE_NEWUTS | CloneFlags::CLONE_NEWNS)?;
    sethostname(name)?;
    mount_change(
        "/",
        MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC,
    )?;
    list_replaced_files().try_for_each(|file| {
        Ok(mount_bind(
            directory.join(file),
            Path::new("/etc").join(file),
        )?)
    })
}

fn list_replaced_files() -> impl Iterator<Item = &'static str> {
    FILES
        .into_iter()
        .filter(|file| Path::new("/etc").join(file).exists())
}

fn write_files(name: &str, directory: &Path) -> io::Result<()> {
    let hosts = String::from_utf8_lossy(&fs::read("/etc/hosts").unwrap_or_default()).into_owned();
    let texts = [render_hosts(name, &hosts), format!("{name}\n")];
    FILES
        .iter()
        .zip(texts)
        .try_for_each(|(file, text)| update_public_file(&directory.join(file), &text).map(drop))
}

/// Returns `hosts` with `name` as a loopback address. It would otherwise lead to the other node, if
/// that has the name. The domain that `hosts` gives it is kept.
fn render_hosts(name: &str, hosts: &str) -> String {
    let short = name.split('.').next().unwrap_or(name);
    let is_own = |alias: &&str| alias.split('.').next() == Some(short);
    let (mut own, mut others) = (Vec::new(), String::new());
    for line in hosts.lines() {
        let mut words = line
            .split('#')
            .next()
            .unwrap_or_default()
            .split_whitespace();
        let address = words.next().unwrap_or_default();
        let (matching, rest): (Vec<_>, Vec<_>) = words.partition(is_own);
        own.extend(matching);
        if !rest.is_empty() {
            others += &format!("{address} {}\n", rest.join(" "));
        }
    }
    own.extend([name, short]);
    let mut seen = std::collections::BTreeSet::new();
    own.retain(|alias| seen.insert(*alias));
    format!("127.0.1.1 {}\n{others}", own.join(" "))
}

fn pass_gate(
    name: &str,
    directory: &Path,
    program: &OsStr,
    arguments: &[OsString],
) -> io::Result<()> {
    let request = || {
        let mut stream = UnixStream::connect(directory.join(SOCKET))?;
        stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        stream.read(&mut [0])
    };
    let response = request();
    // systemd runs a command with the prefix `+` without a namespace, but with all privileges.
    if read_hostname() != name {
        enter(name, directory).map_err(|err| response.err().unwrap_or(err))?;
    }
    let convert = |word: &OsStr| CString::new(word.as_bytes());
    let arguments = arguments
        .iter()
        .map(|word| convert(word))
        .collect::<Result<Vec<_>, _>>()?;
    // Unlike `Command::exec`, this leaves SIGPIPE ignored, as systemd does.
    Err(execvp(&convert(program)?, &arguments).map_or_else(io::Error::from, |never| match never {}))
}

/// Sets the name for each process of `units` that connects. The connection is closed when
/// that is done.
fn serve(name: &str, directory: &Path, units: &[OsString]) -> io::Result<()> {
    write_files(name, directory)?;
    let socket = directory.join(SOCKET);
    let _ = fs::remove_file(&socket);
    let listener = UnixListener::bind(&socket)?;
    fs::set_permissions(&socket, fs::Permissions::from_mode(0o666))?;
    sd_notify::notify(&[sd_notify::NotifyState::Ready])?;
    loop {
        let (client, _) = listener.accept()?;
        // The gate reports a failure. Any local user can cause one, so it is not logged here.
        let _ = name_namespace_of(&client, name, units);
    }
}

fn name_namespace_of(client: &UnixStream, name: &str, units: &[OsString]) -> io::Result<()> {
    let pid = rustix::net::sockopt::socket_peercred(client)?
        .pid
        .as_raw_nonzero();
    // The descriptor refers to one process, even if its PID is reused between the two reads.
    let process = File::open(format!("/proc/{pid}"))?;
    let open = |path| {
        let flags = rustix::fs::OFlags::RDONLY | rustix::fs::OFlags::CLOEXEC;
        rustix::fs::openat(&process, path, flags, rustix::fs::Mode::empty()).map(File::from)
    };
    let (namespace, cgroups) = (open("ns/uts")?, io::read_to_string(open("cgroup")?)?);
    let is_member = cgroups
        .split(['/', '\n'])
        .any(|part| units.iter().any(|unit| unit == part));
    if !is_member || namespace.metadata()?.ino() == fs::metadata("/proc/self/ns/uts")?.ino() {
        return Ok(());
    }
    // A namespace belongs to a thread, so this one stays in that of the host.
    let set = || setns(&namespace, CloneFlags::CLONE_NEWUTS).and_then(|()| sethostname(name));
    let result = std::thread::scope(|scope| scope.spawn(set).join());
    Ok(result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_leads_only_to_the_local_machine() {
        let hosts = "127.0.0.1 localhost # a\n10.0.0.1 a.example.com a db\n10.0.0.2 b\nfd00::1 a\n";
        assert_eq!(
            render_hosts("a", hosts),
            "127.0.1.1 a.example.com a\n127.0.0.1 localhost\n10.0.0.1 db\n10.0.0.2 b\n"
        );
        assert_eq!(
            render_hosts("a.example.com", ""),
            "127.0.1.1 a.example.com a\n"
        );
    }
}
