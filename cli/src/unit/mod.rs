//! `understudy module create --from-unit`: from what was seen of a service to a module that keeps it alive, with the reason for each
//! part in words. Performs no I/O; `commands/unit.rs` inspects the machine.
//!
//! What must hold: rather too much is replicated than too little. What is missing after a failover is lost; what came along is only
//! a little work.

mod facts;
#[cfg(test)]
mod tests;

use crate::one_line;
use cluster::config::limits::DIRECTORIES;
use cluster::templates::Values;
pub use facts::{Facts, Local, PROPERTIES, Port, Reach, Sign, Unit, is_plain};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The template that is filled.
pub const TEMPLATE: &str = "mirror";

/// What the template is given, and what it has no keys for.
#[derive(Debug, Default)]
pub struct Proposal {
    pub values: Values,
    /// Further tables of `module.toml`.
    pub tables: String,
    /// What is replicated.
    pub directories: Vec<PathBuf>,
    /// What was seen, and what follows.
    pub why: Vec<String>,
    /// What could not be seen.
    pub unknown: Vec<String>,
    /// What systemd must not start any more, on either server.
    pub units: Vec<String>,
}

impl Proposal {
    /// `module.toml` with the reasons above, and with what the template has no place for.
    pub fn complete(&self, module: &[u8]) -> Vec<u8> {
        let reasons: String = self
            .words()
            .lines()
            .map(|line| format!("# {line}\n"))
            .collect();
        let tables = if self.tables.is_empty() {
            String::new()
        } else {
            format!("\n# Seen as well.{}", self.tables)
        };
        [reasons.as_bytes(), b"\n", module, tables.as_bytes()].concat()
    }

    /// The reasons, what nobody could see, and what an administrator does before the first start.
    pub fn words(&self) -> String {
        let mut text = String::new();
        for (title, lines) in [
            ("What was seen, and what follows:", &self.why),
            ("What could not be seen:", &self.unknown),
        ] {
            text += title;
            // Names of processes are in here: a line end in one would be a line of the module's.
            lines
                .iter()
                .for_each(|line| text += &format!("\n- {}", one_line(line)));
            text.push('\n');
        }
        let units = self.units.join(" ");
        text + &format!(
            "Before the first start, on both servers: systemctl disable --now {units}\n"
        )
    }
}

/// Why there is none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// It runs in a container.
    Container,
    /// It has a root directory of its own.
    Root,
    /// It runs, and nothing was seen that it writes.
    Nothing,
    /// It does not run, and its unit says nothing.
    Stopped,
}

impl Refusal {
    /// What is wrong, and what to do.
    pub fn words(self) -> (&'static str, &'static str) {
        match self {
            Refusal::Container => (
                "it runs in a container, whose files cannot be told from here",
                "see `understudy module templates podman`, or docker: they know what containers need",
            ),
            Refusal::Root => (
                "it has a root directory of its own, so its paths are not those of this machine",
                "use `--from mirror`, and name the directory as this machine sees it: --set directory=DIR",
            ),
            Refusal::Nothing => (
                "nothing was seen that it writes",
                "name its data: --set directory=DIR. If it has none, `--from farm` runs it on all nodes, `--from service` on one",
            ),
            Refusal::Stopped => (
                "it does not run, and its unit does not say where it writes",
                "start it and run this again, or name its data: --set directory=DIR",
            ),
        }
    }
}

/// Where a file belongs that a service writes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Home {
    /// In this directory, which can be replicated.
    Data(PathBuf),
    /// On each server: logs, caches, what does not outlive a boot.
    Local,
    /// With the system's own files, or in a directory of many: by an administrator's hand.
    System,
}

/// Directories of many applications, each with a folder of its own.
const SHARED: [&str; 14] = [
    "/home",
    "/media",
    "/mnt",
    "/opt",
    "/srv",
    "/usr/local",
    "/var",
    "/var/lib",
    "/var/lib/private",
    "/var/local",
    "/var/opt",
    "/var/spool",
    "/var/www",
    "/export",
];
const LOCAL: [&str; 9] = [
    "/dev",
    "/proc",
    "/run",
    "/sys",
    "/tmp",
    "/var/cache",
    "/var/lock",
    "/var/log",
    "/var/run",
];
const SYSTEM: [&str; 16] = [
    "/bin",
    "/boot",
    "/etc",
    "/lib",
    "/lib64",
    "/root",
    "/sbin",
    "/usr/local/bin",
    "/usr/local/etc",
    "/usr/local/lib",
    "/usr/local/sbin",
    "/usr/local/share",
    "/var/lib/dpkg",
    "/var/lib/rpm",
    "/var/lib/systemd",
    "/var/lib/understudy",
];

/// Where a directory belongs that a service writes in.
pub fn home(directory: &Path) -> Home {
    let within = |list: &[&str]| list.iter().any(|top| directory.starts_with(top));
    if within(&LOCAL) || directory.starts_with("/var/tmp") {
        return Home::Local;
    }
    let shared = SHARED
        .iter()
        .map(Path::new)
        .filter(|shared| directory.starts_with(shared))
        .max_by_key(|shared| shared.components().count());
    let own = shared.unwrap_or(Path::new("/"));
    if within(&SYSTEM)
        || directory == own
        || (directory.starts_with("/usr") && own == Path::new("/"))
    {
        return Home::System;
    }
    // A folder right in the root directory is often one of many applications: /data/shop.
    let depth = own.components().count() + if own == Path::new("/") { 2 } else { 1 };
    Home::Data(directory.components().take(depth).collect())
}

/// What a module of this service should be. `directory`: what the administrator has named in place of what was seen.
pub fn propose(facts: &Facts, directory: Option<&str>) -> Result<Proposal, Refusal> {
    let unit = &facts.unit;
    if ["RootDirectory", "RootImage"]
        .iter()
        .any(|property| !unit.get(property).is_empty())
    {
        return Err(Refusal::Root);
    }
    if facts.confined || starts_container(unit) {
        return Err(Refusal::Container);
    }
    let mut proposal = Proposal::default();
    let directories = match directory {
        Some(directory) => vec![PathBuf::from(directory)],
        None => directories(facts, &mut proposal),
    };
    if directories.is_empty() {
        return Err(if unit.runs() {
            Refusal::Nothing
        } else {
            Refusal::Stopped
        });
    }
    replicate(facts, &directories, &mut proposal);
    ports(facts, &mut proposal);
    times(unit, &mut proposal);
    alike(facts, &directories, &mut proposal);
    neighbours(unit, &mut proposal);
    unknown(facts, &mut proposal);
    proposal
        .values
        .insert("unit".into(), unit.name().to_owned());
    proposal.directories = directories;
    Ok(proposal)
}

/// Its processes are children of a container's engine, not of the unit.
fn starts_container(unit: &Unit) -> bool {
    let program = unit
        .get("ExecStart")
        .split_whitespace()
        .find_map(|word| word.strip_prefix("path="));
    let name = program.and_then(|program| program.rsplit('/').next());
    name.is_some_and(|name| {
        [
            "docker",
            "docker-compose",
            "podman",
            "nerdctl",
            "systemd-nspawn",
            "lxc-start",
        ]
        .contains(&name)
    })
}

/// The directories to replicate: the smallest folders of the service's own that hold all it writes.
fn directories(facts: &Facts, proposal: &mut Proposal) -> Vec<PathBuf> {
    let (mut data, mut local, mut system) = (
        BTreeMap::<PathBuf, BTreeSet<(&Path, Sign)>>::new(),
        BTreeSet::new(),
        BTreeSet::new(),
    );
    for (directory, sign) in &facts.signs {
        match home(directory) {
            Home::Data(top) => drop(data.entry(top).or_default().insert((directory, *sign))),
            Home::Local => drop(local.insert(directory.as_path())),
            // What a unit may write there it seldom does.
            Home::System if *sign != Sign::Declared => drop(system.insert(directory.as_path())),
            Home::System => {}
        }
    }
    let logs = |directory: &Path| {
        facts
            .local
            .iter()
            .any(|(path, what)| *what == Local::Logs && directory.starts_with(path))
    };
    let mut found: Vec<PathBuf> = Vec::new();
    for (top, signs) in data {
        let programs = facts
            .programs
            .iter()
            .any(|program| program.starts_with(&top));
        let written: BTreeSet<&Path> = signs
            .iter()
            .filter(|(directory, sign)| *sign != Sign::Owned && !logs(directory))
            .map(|(directory, _)| *directory)
            .collect();
        if written.is_empty() && programs {
            proposal.unknown.push(format!(
                "whether it ever writes in {}, where its programs are: it is not replicated. Install the same version on both servers",
                top.display()
            ));
        } else if written.is_empty() && signs.iter().all(|(_, sign)| *sign != Sign::Owned) {
            local.extend(signs.iter().map(|(directory, _)| *directory));
        } else if programs {
            found.push(beside_programs(&top, &written, facts, proposal));
        } else if !found.iter().any(|above| top.starts_with(above)) {
            found.push(top);
        }
    }
    if !local.is_empty() {
        proposal.why.push(format!(
            "Each server keeps its own {}: logs, caches, what a boot clears.",
            list(&local)
        ));
    }
    if !system.is_empty() {
        proposal.unknown.push(format!(
            "what it changes in {}, which is the system's and not replicated: keep that alike on both servers, or have it write elsewhere",
            list(&system)
        ));
    }
    if found.len() > DIRECTORIES {
        let rest: BTreeSet<&Path> = found[DIRECTORIES..].iter().map(PathBuf::as_path).collect();
        proposal.unknown.push(format!(
            "how to replicate {}: a module has at most {DIRECTORIES} directories",
            list(&rest)
        ));
        found.truncate(DIRECTORIES);
    }
    found
}

/// Of a folder with programs, the one folder that is written if there is just one, else all of it.
fn beside_programs(
    top: &Path,
    written: &BTreeSet<&Path>,
    facts: &Facts,
    proposal: &mut Proposal,
) -> PathBuf {
    let below = |directory: &Path| {
        directory
            .strip_prefix(top)
            .ok()
            .and_then(|rest| rest.components().next())
            .map(|first| top.join(first))
    };
    let folders: BTreeSet<Option<PathBuf>> =
        written.iter().map(|directory| below(directory)).collect();
    let shown = top.display();
    if let [Some(folder)] = folders.iter().collect::<Vec<_>>()[..]
        && !facts
            .programs
            .iter()
            .any(|program| program.starts_with(folder))
    {
        proposal.unknown.push(format!(
            "whether it writes in {shown} beside {}, which alone is replicated: if it keeps settings there, take all of it: \
             --set directory={shown}. If not, install the same version on both servers",
            folder.display()
        ));
        return folder.clone();
    }
    proposal.unknown.push(format!(
        "how its updates go: {shown} is replicated with its programs, since it writes among them. Install them where it runs, and nothing \
         in there on the other server"
    ));
    top.to_owned()
}

fn list(paths: &BTreeSet<&Path>) -> String {
    paths
        .iter()
        .map(|path| path.display().to_string())
        .collect::<Vec<_>>()
        .join(", ")
}

fn replicate(facts: &Facts, directories: &[PathBuf], proposal: &mut Proposal) {
    let mut clear = Vec::new();
    for (place, directory) in directories.iter().enumerate() {
        let mut excluded = Vec::new();
        for (path, what) in facts
            .local
            .iter()
            .filter(|(path, _)| path.starts_with(directory) && path != directory)
        {
            let Some(pattern) = path.strip_prefix(directory).ok().and_then(pattern) else {
                continue;
            };
            excluded.push(if *what == Local::Logs {
                format!("{pattern}/**")
            } else {
                pattern
            });
            // What a crash leaves keeps some applications from starting.
            if *what != Local::Logs && !path.to_string_lossy().contains(' ') {
                clear.push(path.display().to_string());
            }
        }
        let signs: BTreeSet<Sign> = facts
            .signs
            .iter()
            .filter(|(path, _)| path.starts_with(directory))
            .map(|(_, sign)| *sign)
            .collect();
        let reasons: Vec<&str> = signs.iter().map(|sign| words(*sign)).collect();
        let reasons = if reasons.is_empty() {
            "you named it".to_owned()
        } else {
            reasons.join(", ")
        };
        let shown = directory.display();
        proposal
            .why
            .push(format!("{shown} is replicated: {reasons}."));
        if !excluded.is_empty() {
            proposal.why.push(format!(
                "Each server keeps its own {} in there: logs, PID files, sockets.",
                excluded.join(", ")
            ));
        }
        if place == 0 {
            proposal
                .values
                .insert("directory".into(), shown.to_string());
            proposal
                .values
                .insert("exclude".into(), joined(excluded, ","));
        } else {
            let name = shown.to_string().trim_matches('/').replace('/', "-");
            let exclude: Vec<String> = excluded.iter().map(|pattern| quoted(pattern)).collect();
            proposal.tables += &format!(
                "\n[[replicate]]\nname = {}\ndirectory = {}\nexclude = [{}]\n",
                quoted(&name),
                quoted(&shown.to_string()),
                exclude.join(", ")
            );
        }
    }
    proposal.values.insert("clear".into(), joined(clear, " "));
}

fn words(sign: Sign) -> &'static str {
    match sign {
        Sign::Open => "files there are open for writing",
        Sign::Changed => "files there have changed since the start",
        Sign::Declared => "the unit names it as its data",
        Sign::Owned => "it belongs to the service's user",
    }
}

/// As many as a value of a template takes. More PID files and settings than that are no loss.
fn joined(items: Vec<String>, between: &str) -> String {
    let mut left = 1000_usize;
    let fits = |item: &String| {
        left = left.saturating_sub(item.len() + between.len());
        left > 0
    };
    items
        .into_iter()
        .take_while(fits)
        .collect::<Vec<_>>()
        .join(between)
}

/// A path as a pattern that only it matches; none where it has signs that mean something in one, or in a list.
fn pattern(path: &Path) -> Option<String> {
    let text = path.to_str()?;
    (!text.contains(['*', '?', '[', ']', '{', '}', '\\', '!', ',', '"']))
        .then(|| format!("/{text}"))
}

/// As a string of TOML. There are no control characters in it.
fn quoted(text: &str) -> String {
    format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\""))
}

/// A check for each port. One of them decides over the application: it is known when that listens, since a start waits for it.
fn ports(facts: &Facts, proposal: &mut Proposal) {
    let passing = |port: &Port| {
        facts
            .passing
            .is_some_and(|(first, last)| (first..=last).contains(&port.number))
    };
    for port in &facts.ports {
        let number = port.number;
        match port.reach {
            _ if passing(port) => {
                proposal.unknown.push(format!(
                    "why port {number} is open: the system gives such ones out, and another one after the next start. No check"
                ));
            }
            Reach::All if !proposal.values.contains_key("port") => {
                proposal.values.insert("port".into(), number.to_string());
                proposal.why.push(format!(
                    "Port {number} is checked: a start has succeeded when it listens, and the application is restarted when nobody answers there."
                ));
            }
            Reach::All | Reach::Machine => {
                proposal.tables += &format!(
                    "\n[[check]]\nname = \"port-{number}\"\nkind = \"tcp\"\naddress = \"127.0.0.1:{number}\"\n\
                     interval = \"5s\"\ntimeout = \"3s\"\nfall = 2\non_failure = \"log\"\n"
                );
                proposal.why.push(format!(
                    "Port {number} is looked at, and only told when nobody answers there."
                ));
            }
            Reach::Else => {}
        }
        if port.reach != Reach::All && !passing(port) {
            let open = if port.reach == Reach::Machine {
                "to this machine only"
            } else {
                "at one address of this machine only"
            };
            proposal.unknown.push(format!(
                "whether clients need port {number}: it is open {open}. Let the application listen \
                 on all, on both servers, and they reach it at the address that moves"
            ));
        }
    }
}

/// systemd does not say how long a start takes until the application answers, so it gets some minutes.
const START: Duration = Duration::from_secs(300);
/// For what systemd waits for without an end.
const LONG: Duration = Duration::from_secs(600);
/// So that systemd's own limit comes first.
const BEHIND: Duration = Duration::from_secs(10);

fn times(unit: &Unit, proposal: &mut Proposal) {
    let start = unit.time("TimeoutStartUSec").unwrap_or(START).max(START);
    let stop = unit
        .time("TimeoutStopUSec")
        .map_or(LONG, |time| time + BEHIND);
    let mut set = |key: &str, time: Duration| {
        proposal
            .values
            .insert(key.into(), format!("{}s", time.as_secs().max(1)))
    };
    set("start_timeout", start);
    set("stop_timeout", stop);
    let why = match unit.time("TimeoutStopUSec") {
        Some(_) => "as long as systemd gives it, and a little more",
        None => "systemd gives it as long as it likes, and a failover should not wait for ever",
    };
    proposal
        .why
        .push(format!("It may take {} s to stop: {why}.", stop.as_secs()));
}

/// What is not replicated and has to be there on the other server.
fn alike(facts: &Facts, directories: &[PathBuf], proposal: &mut Proposal) {
    let (unit, user) = (&facts.unit, facts.user());
    if unit.get("DynamicUser") == "yes" {
        let user = "whether its user has the same number on both servers: systemd makes him at each start (`systemctl show -p UID` says it)";
        proposal.unknown.push(user.into());
    } else {
        proposal.values.insert("user".into(), user.to_owned());
        if user != "root" {
            proposal
                .why
                .push(format!("It runs as user {user}: both servers need it, with the same number. `understudy status` says if not."));
        }
    }
    let files = facts.settings.iter().filter(|file| {
        !directories
            .iter()
            .any(|directory| file.starts_with(directory))
    });
    let files: Vec<String> = files
        .map(|file| file.display().to_string())
        .filter(|file| !file.contains([' ', '*', '?', '[']))
        .collect();
    if !files.is_empty() {
        proposal.why.push(format!(
            "Both servers need the same {}: `understudy status` says if they differ.",
            files.join(", ")
        ));
        proposal
            .values
            .insert("alike_files".into(), joined(files, " "));
    }
}

/// Other units that have to do with it.
fn neighbours(unit: &Unit, proposal: &mut Proposal) {
    let triggers = unit.units(&["TriggeredBy"]);
    if !triggers.is_empty() {
        let all = triggers.iter().cloned().collect::<Vec<_>>().join(" ");
        proposal.why.push(format!(
            "{all} can start it at any time, so the module starts and stops that as well."
        ));
        proposal.values.insert("triggers".into(), all);
    }
    proposal.units = triggers
        .iter()
        .cloned()
        .chain([unit.name().to_owned()])
        .collect();
    for needed in unit
        .units(&["Requires", "BindsTo", "Wants"])
        .difference(&triggers)
    {
        proposal.unknown.push(format!(
            "what {needed} keeps, which it needs: run that on both servers. If it has data (a database), it has to be a module, too, named in \
             depends_on"
        ));
    }
    for other in unit.units(&["RequiredBy", "BoundBy", "ConsistsOf"]) {
        proposal.unknown.push(format!(
            "whether clients need {other}: systemd stops it with {}, and nobody starts it again, unless the module's scripts do",
            unit.name()
        ));
    }
}

/// Programs that a template of their own knows better.
const KNOWN: [(&str, &str); 10] = [
    ("postgres", "postgresql"),
    ("mariadbd", "mariadb"),
    ("mysqld", "mysql"),
    ("firebird", "firebird"),
    ("sqlservr", "sqlserver"),
    ("nginx", "nginx"),
    ("apache2", "apache"),
    ("httpd", "apache"),
    ("k3s", "k3s"),
    ("qemu-system-x86_64", "kvm"),
];

fn unknown(facts: &Facts, proposal: &mut Proposal) {
    let names: BTreeSet<&str> = facts
        .programs
        .iter()
        .filter_map(|program| program.file_name()?.to_str())
        .collect();
    let known: BTreeSet<&str> = KNOWN
        .iter()
        .filter(|(program, _)| names.contains(program))
        .map(|(_, template)| *template)
        .collect();
    for template in known {
        proposal
            .unknown
            .insert(0, format!("what the template {template} knows of this application, and should be taken for it: --from {template}"));
    }
    if !facts.unit.runs() {
        let first = "open files and ports: it does not run. Start it and run this again";
        proposal.unknown.insert(0, first.into());
    }
    proposal.unknown.extend(
        [
            "what it writes seldom, and elsewhere: its manual says where. Let it work for a day and run this again with --dry-run",
            "whether its licence is bound to this machine: ask its vendor for one that is good on both",
        ]
        .map(str::to_owned),
    );
}
