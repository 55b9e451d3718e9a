//! This node's directories: what the replica is (asked of the engines while they run, read otherwise), and who still uses them.

use super::super::node::Node;
use super::{ASKED, CUT_OFF, LOOK, Mirror};
use crate::config::Module;
use crate::controller::{Session, Stored};
use crate::daemon::status_store::StatusStore;
use crate::engine::{self, Group};
use crate::module::process::{ProcessIdentity, signal_one};
use crate::replica::{Generation, Replica, together};
use fsrepl::kept::consistent::Restored;
use fsrepl::node::api::{KeptTree, View};
use fsrepl::node::change::Change;
use fsrepl::node::holders::{Holder, users_of};
use fsrepl::node::identity::{Identity, Right};
use fsrepl::node::mounts::replica_on;
use fsrepl::node::offline::Offline;
use fsrepl::node::over::ReadOnlyCover;
use fsrepl::node::{keeping, mount};
use fsrepl::report::{Failure, FailureKind};
use parking_lot::Mutex;
use rustix::process::Signal;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;
use uuid::Uuid;

/// The replica of one module.
#[derive(Debug)]
pub struct Disk {
    /// At least one; the first is the one whose set names the module to the quorum.
    directories: Vec<Directory>,
    state: PathBuf,
    run: PathBuf,
    module: String,
    boot: String,
    durable: bool,
    /// Trees kept in them, as they were when no engine ran.
    kept: Vec<KeptTree>,
    /// Why it could not be read.
    pub fault: Option<String>,
}

/// One replicated directory.
#[derive(Debug)]
struct Directory {
    path: PathBuf,
    engine: String,
    /// As it was last seen.
    identity: Option<Identity>,
}

impl Disk {
    pub fn new(node: &Node, module: &Module) -> Disk {
        let directory = |(path, engine): (&crate::config::Replicate, String)| Directory {
            path: path.directory.clone(),
            engine,
            identity: None,
        };
        Disk {
            directories: module
                .replicate
                .iter()
                .zip(module.engines())
                .map(directory)
                .collect(),
            state: node.home.state.clone(),
            run: node.home.run.clone(),
            module: module.name.clone(),
            boot: node.boot.clone(),
            durable: module.ack == fsrepl::node::options::Ack::Disk,
            kept: Vec::new(),
            fault: None,
        }
    }

    /// Trees of lost data that are kept in its directories, while no engine runs.
    pub fn kept(&self) -> &[KeptTree] {
        &self.kept
    }

    /// For the decisions: all directories as one.
    pub fn replica(&self) -> Replica {
        let all: Vec<Replica> = self
            .directories
            .iter()
            .map(|directory| self.of(directory.identity.as_ref()))
            .collect();
        together(&all)
    }

    /// The same with what else the controller goes by.
    pub fn stored(&self) -> Stored {
        Stored {
            replica: self.replica(),
            exists: self.is_replica(),
            session: self.session(),
        }
    }

    fn of(&self, identity: Option<&Identity>) -> Replica {
        identity.map_or_else(Replica::default, |identity| {
            Replica::of(identity, &self.boot, self.durable)
        })
    }

    /// The set that the module is; none before the first copy, and where a directory of several cannot be read.
    pub fn set(&self) -> Option<Uuid> {
        let [first, others @ ..] = self.directories.as_slice() else {
            return None;
        };
        let known = others.is_empty() || self.fault.is_none();
        first
            .identity
            .as_ref()
            .filter(|_| known)
            .map(|identity| identity.set)
    }

    /// There is a replica in one of its directories.
    pub fn is_replica(&self) -> bool {
        self.directories
            .iter()
            .any(|directory| directory.identity.is_some())
    }

    /// What a directory holds that is no copy of this module's is given up for the peer's. Where others are copies, this one was
    /// added: then it has to be empty, or the operator's word counts.
    pub fn may_discard(&self, place: usize) -> bool {
        match self
            .directories
            .get(place)
            .map(|directory| &directory.identity)
        {
            Some(Some(identity)) => identity.current.is_nil(),
            _ => !self.is_replica(),
        }
    }

    /// What a directory missed of the others' history: it has to know those generations as past when all begin a new one.
    pub fn missed(&self, place: usize) -> Vec<Generation> {
        let own = self.of(self
            .directories
            .get(place)
            .and_then(|directory| directory.identity.as_ref()));
        if own.current.is_none() {
            return Vec::new();
        }
        self.replica()
            .lineage()
            .into_iter()
            .filter(|generation| !own.knows(*generation))
            .collect()
    }

    /// Takes in what the engines say. True: it is news.
    pub fn see(&mut self, view: &View) -> bool {
        let mut news = false;
        for (directory, identity) in self.directories.iter_mut().zip(&view.identities) {
            if identity.is_some() && directory.identity != *identity {
                directory.identity.clone_from(identity);
                news = true;
            }
        }
        news
    }

    /// The sessions of all directories as one; none: not all have one.
    pub fn session(&self) -> Option<Session> {
        let all: Option<Vec<&Identity>> = self
            .directories
            .iter()
            .map(|directory| directory.identity.as_ref())
            .collect();
        let all = all?;
        let first = all.first()?;
        Some((
            first.current,
            session_of(all.iter().map(|identity| identity.session)),
        ))
    }

    /// Reads it where no engine runs.
    pub fn read(&mut self) {
        let mut fault = None;
        self.kept.clear();
        for directory in &mut self.directories {
            if let Ok(answer) = keeping::offline(&directory.path) {
                self.kept.extend(keeping::newest(answer.kept));
            }
            match Offline::open(&directory.path, &self.state) {
                Ok(offline) => directory.identity = offline.identity().cloned(),
                Err(failure) => drop(fault.get_or_insert(failure.to_string())),
            }
        }
        if let Some(why) = fault.as_ref().filter(|_| self.fault != fault) {
            tracing::warn!(module = self.module, why, "the replica cannot be read");
        }
        self.fault = fault;
    }

    /// Puts the state from before an unfinished resync back; with `dry_run` only says whether that can be done.
    pub fn put_back(&mut self, dry_run: bool) -> Result<Option<Restored>, Failure> {
        let [directory] = self.directories.as_mut_slice() else {
            // One may have ended its resync, and dropped what it had kept, while another had not.
            let (why, cure) = (
                "it has several directories, whose states of one moment are not kept",
                "let the resync end",
            );
            return Err(Failure::new(
                FailureKind::Refused,
                "cannot put the last consistent state back",
                why,
                cure,
            ));
        };
        let mut offline = Offline::open(&directory.path, &self.state)?;
        let done = offline.put_back(dry_run);
        directory.identity = offline.identity().cloned();
        done
    }

    /// While nothing runs on it, others can read the directory and not change it: what they changed would be missing on the
    /// other node. A directory that is no replica yet is nobody's business.
    pub fn guard(&self) {
        for directory in self
            .directories
            .iter()
            .filter(|directory| directory.identity.is_some())
        {
            if mount::is_covered(&directory.path) {
                continue;
            }
            if let Err(failure) = ReadOnlyCover::put(&directory.path) {
                tracing::warn!(module = self.module, %failure, "the directory can be changed while nothing replicates it");
            }
        }
    }

    /// The operator wants to edit it all the same; the next start finds what changed.
    pub fn unguard(&self) {
        for directory in &self.directories {
            if let Err(failure) = mount::clean(&directory.path) {
                tracing::warn!(module = self.module, %failure, "the cover cannot be taken off");
            }
        }
    }

    /// Moves the right, in the session that it was meant for and in no other.
    pub fn record_right(
        &mut self,
        right: Right,
        (generation, session): Session,
        engine_runs: bool,
        app_runs: bool,
    ) -> Result<(), Failure> {
        if let [only] = self.directories.as_mut_slice() {
            let places = Places {
                run: &self.run,
                state: &self.state,
            };
            return only.record(
                &places,
                &Change::Right {
                    right,
                    generation,
                    session,
                },
                engine_runs,
                app_runs,
            );
        }
        if self.session() != Some((generation, session)) {
            let why = "it was meant for another session or generation";
            return Err(Failure::new(
                FailureKind::Refused,
                "cannot record a change",
                why,
                "",
            ));
        }
        self.each(engine_runs, app_runs, |identity| {
            identity.map(|identity| Change::Right {
                right,
                generation: identity.current,
                session: identity.session,
            })
        })
    }

    /// The peer goes on as `next`, unless something here has begun that this did not see yet.
    pub fn yield_to(
        &mut self,
        next: Generation,
        engine_runs: bool,
        app_runs: bool,
    ) -> Result<(), Failure> {
        self.each(engine_runs, app_runs, |identity| {
            identity.map(|identity| Change::YieldTo {
                next,
                from: identity.current,
            })
        })
    }

    /// Records a change, on disk when this returns: by the engines if they run, else here. Not here while the application runs:
    /// that would take off what a dead engine left over the directory, and the application would go on beneath it.
    pub fn record(
        &mut self,
        change: &Change,
        engine_runs: bool,
        app_runs: bool,
    ) -> Result<(), Failure> {
        let several = self.directories.len() > 1;
        // Of several, one that was added is no replica yet: nothing can be recorded of it.
        self.each(engine_runs, app_runs, |identity| {
            (identity.is_some() || !several).then(|| change.clone())
        })
    }

    /// In every directory, whatever happens in another one; the first failure.
    fn each(
        &mut self,
        engine_runs: bool,
        app_runs: bool,
        change: impl Fn(Option<&Identity>) -> Option<Change>,
    ) -> Result<(), Failure> {
        let places = Places {
            run: &self.run,
            state: &self.state,
        };
        let mut outcome = Ok(());
        for directory in &mut self.directories {
            if let Some(change) = change(directory.identity.as_ref()) {
                let recorded = directory.record(&places, &change, engine_runs, app_runs);
                outcome = outcome.and(recorded);
            }
        }
        outcome
    }
}

/// One number for the sessions of all directories; that of the only one as it is.
fn session_of(sessions: impl Iterator<Item = u64>) -> u64 {
    // FNV: that two groups of small counters meet is as good as impossible.
    sessions.fold(0, |sum, session| {
        sum.wrapping_mul(0x0000_0100_0000_01b3) ^ session
    })
}

struct Places<'a> {
    run: &'a Path,
    state: &'a Path,
}

impl Directory {
    fn record(
        &mut self,
        places: &Places<'_>,
        change: &Change,
        engine_runs: bool,
        app_runs: bool,
    ) -> Result<(), Failure> {
        if engine_runs {
            match engine::record(places.run, &self.engine, change) {
                // The engine's next news say what it is now; until then this is known.
                Ok(()) => {
                    if let Some(identity) = self
                        .identity
                        .as_mut()
                        .filter(|identity| change.fits(identity))
                    {
                        change.apply(identity);
                    }
                    return Ok(());
                }
                Err(failure) if failure.kind != FailureKind::Unreachable => return Err(failure),
                Err(_) => {}
            }
        }
        if app_runs {
            let why = "the application still runs on the directory of an engine that is gone";
            return Err(Failure::new(
                FailureKind::Refused,
                "cannot record a change",
                why,
                "it is being stopped",
            ));
        }
        let mut offline = Offline::open(&self.path, places.state)?;
        self.identity = Some(offline.change(change)?.clone());
        Ok(())
    }
}

// Whoever still uses the directories when the engine has to leave them: an administrator's shell, a backup, a container that
// nobody stopped. The application has stopped by then, and the other node waits.
//
// Each is named, asked (as a terminal that is closed asks a shell), and killed a moment later. What no signal reaches is cut
// off: a process that waits for a disk, a file system mounted inside, a loop device, an export. The engine then takes the
// directory away and ends its connection in the kernel, so that what is still written there fails instead of being taken for
// acknowledged.

/// What the thread works with.
struct Release {
    engine: Group,
    /// Directories, and the file systems on them.
    mounted: Vec<(PathBuf, String)>,
    spared: Arc<Mutex<Vec<u32>>>,
    status_store: Arc<StatusStore>,
    module: String,
}

impl Mirror {
    /// Tells a primary's engine to end, and sees to it that nobody keeps it from that. Returns at once.
    pub(super) fn leave_directories(&self, engine: &Group) {
        let directories = self
            .module
            .replicate
            .iter()
            .map(|replicate| replicate.directory.clone());
        let mounted = directories
            .filter_map(|directory| replica_on(&directory).map(|device| (directory, device)))
            .collect();
        engine.terminate();
        let release = Release {
            engine: engine.clone(),
            mounted,
            spared: self.engine_pids.clone(),
            status_store: self.status_store.clone(),
            module: self.module.name.clone(),
        };
        if let Err(why) = std::thread::Builder::new()
            .name("release".into())
            .spawn(move || release.run())
        {
            tracing::error!(module = self.module.name, %why, "nobody looks who still uses the directories");
        }
    }
}

impl Release {
    fn run(&self) {
        let begun = Instant::now();
        let mut asked: Vec<(ProcessIdentity, Instant)> = Vec::new();
        let mut pause = LOOK.0;
        loop {
            std::thread::sleep(pause);
            pause = (pause * 2).min(LOOK.1);
            if self.engine.is_over() {
                return;
            }
            let users = self.users();
            if begun.elapsed() >= CUT_OFF {
                return self.cut_off(&users);
            }
            for user in users {
                // It may have ended since.
                let Some(process) = ProcessIdentity::of(user.pid) else {
                    continue;
                };
                match asked.iter().find(|(known, _)| *known == process) {
                    None => {
                        let text = format!(
                            "{user} still uses what the module replicates: it is asked to end, and killed after {ASKED:?}"
                        );
                        self.status_store
                            .note(&self.module, &text, "directory_in_use");
                        // An interactive shell heeds only the second, and what was stopped heeds neither before the third.
                        [Signal::TERM, Signal::HUP, Signal::CONT]
                            .into_iter()
                            .for_each(|signal| signal_one(process, signal));
                        asked.push((process, Instant::now()));
                    }
                    Some((_, since)) if since.elapsed() >= ASKED => {
                        signal_one(process, Signal::KILL)
                    }
                    Some(_) => {}
                }
            }
        }
    }

    fn users(&self) -> Vec<Holder> {
        let spared = self.spared.lock().clone();
        let all = self
            .mounted
            .iter()
            .flat_map(|(directory, device)| users_of(device, directory));
        all.filter(|user| may_be_ended(user.pid, &spared)).collect()
    }

    /// Where nothing is in use any more, the engine is busy with the last writes, and takes as long as they take.
    fn cut_off(&self, users: &[Holder]) {
        let held = self
            .mounted
            .iter()
            .any(|(directory, device)| replica_on(directory).as_ref() == Some(device));
        if !held && users.is_empty() {
            return;
        }
        let who = if users.is_empty() {
            "no process that could be ended: a file system mounted inside, a loop device or an export".to_owned()
        } else {
            fsrepl::node::holders::describe(users)
        };
        let text = format!(
            "what the module replicates is still used by {who}: it is cut off, and gets errors from now on"
        );
        self.status_store
            .note(&self.module, &text, "directory_cut_off");
        // Told again, an engine waits for nobody.
        self.engine.terminate();
    }
}

/// Neither the system's first process, nor this one, nor an engine.
fn may_be_ended(pid: u32, engines: &[u32]) -> bool {
    pid != 1 && pid != std::process::id() && !engines.contains(&pid)
}

#[cfg(test)]
mod tests {
    use super::session_of;

    #[test]
    fn sessions_of_several_directories_are_one_number() {
        assert_eq!(session_of([7].into_iter()), 7);
        assert_ne!(
            session_of([1, 2].into_iter()),
            session_of([2, 1].into_iter())
        );
        assert_ne!(
            session_of([1, 2].into_iter()),
            session_of([1, 3].into_iter())
        );
    }
}
