//! Loading rules by the program `nft`: whole or not at all, in bounded time.
//!
//! The filter in a thread of its own: `nft` may be slow on a busy host, and a server that says nothing meanwhile is
//! taken for lost. What others do to the rules and addresses is mended here, without asking anybody.

use super::beat::BeatError;
use super::host::{self, HostError, Seen};
use super::limits;
use super::plan::Plan;
use super::rules::{self, Local, Rules};
use super::settings::{Settings, SettingsError};
use super::share::{Member, Members};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::{self, Write as _};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// What failed, and what to do about it.
#[derive(Debug, thiserror::Error)]
pub enum FilterError {
    /// There is no such program.
    #[error(
        "the farm's filter needs the program {0}, which is not there: install nftables (apt install nftables)"
    )]
    NoNft(String),
    /// It could not be run.
    #[error("{program} cannot be run: {why}")]
    Start { program: String, why: io::Error },
    /// It does not know the words of the rules.
    #[error(
        "{version} does not understand the farm's rules: install nftables 1.0.6 or newer. It says: {said}"
    )]
    TooOld {
        /// What it says of itself.
        version: String,
        /// Its error.
        said: String,
    },
    #[error(
        "the kernel refuses the farm's rules: it needs nf_tables with netdev, jhash, dup and fwd (nft_hash, nft_fwd_netdev, nft_dup_netdev) and root's rights. nft says: {0}"
    )]
    Kernel(String),
    /// It did not end.
    #[error("nft did not end within {0:?} and was stopped; the rules are as they were")]
    Slow(Duration),
}

/// The filter of one module on this host.
#[derive(Debug)]
pub struct Filter {
    nft: String,
    table: String,
    /// Chains that are in the kernel.
    chains: BTreeSet<String>,
    /// Processes of the last changes of ours, which the kernel tells of as of all others.
    own: VecDeque<u32>,
}

impl Filter {
    /// Nothing is loaded yet.
    pub fn new(nft: &str, module: &str) -> Filter {
        Filter {
            nft: nft.to_owned(),
            table: rules::table(module),
            chains: BTreeSet::new(),
            own: VecDeque::new(),
        }
    }

    pub fn table(&self) -> &str {
        &self.table
    }

    /// Was a change made by this process one of ours?
    pub fn is_own(&self, process: u32) -> bool {
        self.own.contains(&process)
    }

    /// Chains that are loaded: the next rules must remove those that they do not have.
    pub fn chains(&self) -> &BTreeSet<String> {
        &self.chains
    }

    /// Replaces the rules. After an error the old ones are in force.
    pub fn load(&mut self, rules: Rules) -> Result<(), FilterError> {
        self.change(&rules.text)?;
        self.chains = rules.chains;
        Ok(())
    }

    /// Changes what is in sets: [`rules::lease`].
    pub fn renew(&mut self, text: &str) -> Result<(), FilterError> {
        self.change(text)
    }

    fn change(&mut self, text: &str) -> Result<(), FilterError> {
        let own = &mut self.own;
        run_as(&self.nft, &["-f", "-"], text, limits::NFT, |process| {
            own.push_front(process);
            own.truncate(limits::OWN_CHANGES);
        })
        .map(drop)
    }

    /// Removes everything of the module, also what a dead daemon has left. Nothing there is no error.
    pub fn remove(&mut self) -> Result<(), FilterError> {
        run(
            &self.nft,
            &["-f", "-"],
            &rules::removal(&self.table),
            limits::NFT,
        )?;
        self.chains.clear();
        Ok(())
    }
}

/// Removes the tables of modules that are not among `keep`: those of a dead daemon, or of a module that is gone.
/// Gives the names of the tables that were removed. For the start of a daemon: it may take seconds.
///
/// # Errors
/// `nft` is missing, refuses, or does not end in time.
pub fn remove_stale(nft: &str, keep: &[&str]) -> Result<Vec<String>, FilterError> {
    let kept: BTreeSet<String> = keep.iter().map(|module| rules::table(module)).collect();
    let listed = run(nft, &["list", "tables"], "", limits::NFT_LIST)?;
    let stale: BTreeSet<String> = listed
        .lines()
        .filter_map(|line| line.split_whitespace().nth(2))
        .filter(|name| name.starts_with(rules::PREFIX) && !kept.contains(*name))
        .map(str::to_owned)
        .collect();
    if !stale.is_empty() {
        let text: String = stale.iter().map(|table| rules::removal(table)).collect();
        run(nft, &["-f", "-"], &text, limits::NFT)?;
    }
    Ok(stale.into_iter().collect())
}

/// Gives what it wrote.
fn run(nft: &str, args: &[&str], input: &str, patience: Duration) -> Result<String, FilterError> {
    run_as(nft, args, input, patience, |_| {})
}

/// Tells the number of the process before it can do anything.
fn run_as(
    nft: &str,
    args: &[&str],
    input: &str,
    patience: Duration,
    tell: impl FnOnce(u32),
) -> Result<String, FilterError> {
    let start = |why: io::Error| FilterError::Start {
        program: nft.to_owned(),
        why,
    };
    let mut command = Command::new(nft);
    command
        .args(args)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = command.spawn().map_err(|why| match why.kind() {
        io::ErrorKind::NotFound => FilterError::NoNft(nft.to_owned()),
        _ => start(why),
    })?;
    tell(child.id());
    let pipes = (child.stdin.take(), child.stdout.take(), child.stderr.take());
    let (Some(mut to), Some(out), Some(err)) = pipes else {
        return Err(start(io::ErrorKind::BrokenPipe.into()));
    };
    std::thread::scope(|scope| {
        // A failed write is told by what nft says of it.
        scope.spawn(move || drop(to.write_all(input.as_bytes())));
        let out = scope.spawn(move || read(out));
        let err = scope.spawn(move || read(err));
        let ended = wait(&mut child, patience).map_err(start);
        let text =
            |thread: std::thread::ScopedJoinHandle<'_, String>| thread.join().unwrap_or_default();
        let (out, err) = (text(out), text(err));
        match ended? {
            Some(status) if status.success() => Ok(out),
            Some(_) => Err(named(nft, &err)),
            None => Err(FilterError::Slow(patience)),
        }
    })
}

fn read(mut pipe: impl io::Read) -> String {
    let mut bytes = Vec::new();
    let _ = pipe.read_to_end(&mut bytes);
    String::from_utf8_lossy(&bytes).into_owned()
}

/// None: it was stopped.
fn wait(child: &mut Child, patience: Duration) -> io::Result<Option<ExitStatus>> {
    let deadline = Instant::now() + patience;
    let mut nap = Duration::from_millis(1);
    loop {
        if let Some(status) = child.try_wait()? {
            return Ok(Some(status));
        }
        if Instant::now() >= deadline {
            child.kill()?;
            child.wait()?;
            return Ok(None);
        }
        std::thread::sleep(nap);
        nap = (nap * 2).min(Duration::from_millis(10));
    }
}

/// nft names a word that it does not know by its place; whatever else goes wrong, the kernel said no.
fn named(nft: &str, said: &str) -> FilterError {
    let said: String = said.trim().chars().take(limits::NFT_ERROR).collect();
    let old = ["syntax error", "unknown", "unsupported", "Could not parse"]
        .iter()
        .any(|word| said.contains(word));
    if !old {
        return FilterError::Kernel(said);
    }
    let version = Command::new(nft)
        .arg("--version")
        .stdin(Stdio::null())
        .output();
    let version = version
        .map(|output| String::from_utf8_lossy(&output.stdout).trim().to_owned())
        .unwrap_or_default();
    FilterError::TooOld {
        version: if version.is_empty() {
            nft.to_owned()
        } else {
            version
        },
        said,
    }
}

/// What failed.
#[derive(Debug, thiserror::Error)]
pub enum FarmError {
    /// The configuration.
    #[error(transparent)]
    Settings(#[from] SettingsError),
    /// A name that is not in it.
    #[error("the farm {module} has no server {name}: its servers are {servers}")]
    NoServer {
        module: String,
        name: String,
        /// Those that it has.
        servers: String,
    },
    #[error(transparent)]
    Filter(#[from] FilterError),
    /// Interfaces and addresses.
    #[error(transparent)]
    Host(#[from] HostError),
    /// The thread that loads rules.
    #[error("no thread for the farm's filter: {0}")]
    Thread(std::io::Error),
    #[error(transparent)]
    Beat(#[from] BeatError),
}

enum Job {
    Load(Plan),
    Renew,
    Seen(Seen),
    End,
}

/// What came of a job.
#[derive(Debug)]
pub enum Done {
    /// Rules were loaded, or not.
    Loaded(Plan, Result<(), FilterError>),
    /// ARP may be answered for some more time. Where it may not, the rules are gone, which is told as such.
    Renewed,
    /// Somebody had removed or changed what is ours: it was put back, or not yet. An error is told once.
    Mended(Result<(), FarmError>),
}

/// At most one job of each kind is under way.
#[derive(Debug)]
pub struct Loader {
    jobs: Sender<Job>,
    done: Receiver<Done>,
    thread: JoinHandle<Filter>,
    loading: bool,
    renewing: bool,
}

impl Loader {
    /// Takes over `filter`. The thread lives in the network namespace of the one that calls this.
    pub fn start(
        filter: Filter,
        settings: Settings,
        locals: Vec<Local>,
    ) -> std::io::Result<Loader> {
        let (jobs, inbox) = channel();
        let (outbox, done) = channel();
        // It lives in this namespace as well, and ends soon after the other one.
        let (seen, table) = (jobs.clone(), filter.table().to_owned());
        let tell = move |what| seen.send(Job::Seen(what)).is_ok();
        std::thread::Builder::new()
            .name("farm-watch".into())
            .spawn(move || host::watch(&table, tell))?;
        let name = "farm-filter".to_owned();
        let thread = std::thread::Builder::new()
            .name(name)
            .spawn(move || work(filter, &settings, &locals, &inbox, &outbox))?;
        Ok(Loader {
            jobs,
            done,
            thread,
            loading: false,
            renewing: false,
        })
    }

    /// Begins to load the rules of `plan`; not while others are being loaded.
    pub fn load(&mut self, plan: Plan) {
        if !self.loading {
            self.loading = self.jobs.send(Job::Load(plan)).is_ok();
        }
    }

    /// Lets ARP be answered for some more time.
    pub fn renew(&mut self) {
        if !self.renewing {
            self.renewing = self.jobs.send(Job::Renew).is_ok();
        }
    }

    /// The next result. While rules are being loaded it is waited for, but not for long.
    pub fn take(&mut self) -> Option<Done> {
        let done = if self.loading {
            self.done.recv_timeout(limits::LOAD_WAIT).ok()
        } else {
            self.done.try_recv().ok()
        };
        match &done {
            Some(Done::Loaded(..)) => self.loading = false,
            Some(Done::Renewed) => self.renewing = false,
            Some(Done::Mended(_)) | None => {}
        }
        done
    }

    /// Waits for what is under way, and gives the filter back; none when its thread panicked.
    pub fn stop(self) -> Option<Filter> {
        // Who is gone has ended already.
        let _ = self.jobs.send(Job::End);
        self.thread.join().ok()
    }
}

fn work(
    filter: Filter,
    settings: &Settings,
    locals: &[Local],
    inbox: &Receiver<Job>,
    outbox: &Sender<Done>,
) -> Filter {
    let mut desk = Desk {
        filter,
        settings,
        locals,
        noted: BTreeMap::new(),
        plan: None,
        broken: None,
        mended: None,
    };
    loop {
        let job = match desk.broken {
            Some(_) => inbox.recv_timeout(limits::RETRY),
            None => inbox.recv().map_err(|_| RecvTimeoutError::Disconnected),
        };
        let done = match job {
            Ok(Job::Load(plan)) => Some(desk.load(plan)),
            Ok(Job::Renew) => {
                let mended = desk
                    .filter
                    .renew(&rules::lease(settings))
                    .err()
                    .and_then(|_| desk.mend());
                if outbox.send(Done::Renewed).is_err() {
                    break;
                }
                mended
            }
            Ok(Job::Seen(seen)) => desk.look(&seen),
            Err(RecvTimeoutError::Timeout) => desk.mend(),
            Ok(Job::End) | Err(RecvTimeoutError::Disconnected) => break,
        };
        if done.is_some_and(|done| outbox.send(done).is_err()) {
            break;
        }
    }
    desk.filter
}

/// What the thread knows.
struct Desk<'a> {
    filter: Filter,
    settings: &'a Settings,
    locals: &'a [Local],
    /// By server: when the run began whose connections are noted.
    noted: BTreeMap<Member, u64>,
    /// Whose rules are in force; none: the closed ones.
    plan: Option<Plan>,
    /// What could not be put back yet, in the words that were told.
    broken: Option<String>,
    /// When something was put back last.
    mended: Option<Instant>,
}

impl Desk<'_> {
    fn load(&mut self, plan: Plan) -> Done {
        let other_run = |(member, joined): (&Member, &u64)| {
            (self.noted.get(member) != Some(joined)).then_some(*member)
        };
        let fresh = plan.joined.iter().filter_map(other_run).collect();
        let loaded = self.filter.load(rules::rules(
            self.settings,
            self.locals,
            &plan,
            fresh,
            self.filter.chains(),
        ));
        if loaded.is_ok() {
            self.noted.extend(&plan.joined);
            self.plan = Some(plan.clone());
        }
        Done::Loaded(plan, loaded)
    }

    fn look(&mut self, seen: &Seen) -> Option<Done> {
        let is_whole = match seen {
            Seen::Rules(by) => by.iter().all(|process| self.filter.is_own(*process)),
            Seen::Places => self.locals.iter().all(host::is_there),
            Seen::Nothing => self.locals.iter().all(host::is_there) && self.has_rules(),
        };
        let is_again = self
            .mended
            .is_some_and(|mended| mended.elapsed() < limits::RETRY);
        if !is_whole && is_again {
            // Who removes them always is not followed at his pace.
            self.broken.get_or_insert_default();
        }
        if is_whole || is_again {
            None
        } else {
            self.mend()
        }
    }

    /// Listing the rules would read all noted connections. Whoever answers ARP touches them all the time anyway.
    fn has_rules(&mut self) -> bool {
        self.plan.as_ref().is_none_or(|plan| plan.arp)
            || self.filter.renew(&rules::touch(self.settings)).is_ok()
    }

    /// The same rules again: connections that are still noted stay so. Rules first: an address without them is answered by everybody.
    fn mend(&mut self) -> Option<Done> {
        self.mended = Some(Instant::now());
        let none = BTreeSet::new();
        let same = match &self.plan {
            Some(plan) => rules::rules(self.settings, self.locals, plan, Members::NONE, &none),
            None => rules::closed(self.settings, self.locals),
        };
        let mended = self.filter.load(same).map_err(FarmError::from);
        let mut missing = self.locals.iter().filter(|local| !host::is_there(local));
        let mended = mended.and_then(|()| missing.try_for_each(host::add).map_err(FarmError::from));
        let broken = mended.as_ref().err().map(ToString::to_string);
        let is_news = broken.is_none() || broken != self.broken;
        self.broken = broken;
        is_news.then_some(Done::Mended(mended))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    /// A program that takes the place of nft.
    fn instead(script: &str) -> (tempfile::TempDir, String) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("nft");
        std::fs::write(&path, format!("#!/bin/sh\n{script}\n")).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).unwrap();
        let name = path.to_str().unwrap().to_owned();
        (dir, name)
    }

    #[test]
    fn a_missing_nft_says_what_to_install() {
        let why = Filter::new("/nowhere/nft", "web")
            .remove()
            .unwrap_err()
            .to_string();
        assert!(
            why.contains("/nowhere/nft") && why.contains("apt install nftables"),
            "{why}"
        );
    }

    #[test]
    fn an_old_nft_is_named_with_its_version() {
        let (_dir, nft) = instead(
            "[ \"$1\" = --version ] && echo 'nftables v0.8.1 (Joe)' && exit 0\necho '/dev/stdin:3: Error: syntax error, unexpected jhash' >&2; exit 1",
        );
        let why = Filter::new(&nft, "web").remove().unwrap_err().to_string();
        assert!(
            why.contains("nftables v0.8.1 (Joe)") && why.contains("1.0.6 or newer"),
            "{why}"
        );
    }

    #[test]
    fn a_kernel_without_support_is_named() {
        let (_dir, nft) = instead(
            "cat >/dev/null; echo 'Error: Could not process rule: Operation not supported' >&2; exit 1",
        );
        let why = Filter::new(&nft, "web").remove().unwrap_err();
        assert!(
            matches!(&why, FilterError::Kernel(said) if said.contains("Operation not supported")),
            "{why}"
        );
    }

    #[test]
    fn only_tables_of_dead_farms_are_stale() {
        let list = "table inet firewall\ntable netdev understudy_farm_old\ntable arp understudy_farm_old\ntable netdev understudy_farm_web";
        let (dir, nft) = instead(&format!(
            "[ \"$1\" = list ] && echo '{list}' && exit 0\ncat > $(dirname $0)/loaded"
        ));
        assert_eq!(
            remove_stale(&nft, &["web"]).unwrap(),
            ["understudy_farm_old"]
        );
        let loaded = std::fs::read_to_string(dir.path().join("loaded")).unwrap();
        assert!(loaded.contains("delete table netdev understudy_farm_old"));
        assert!(!loaded.contains("web") && !loaded.contains("firewall"));
    }
}
