//! Weighs the facts: which evidence each of them is, and which paths root has declared.

use super::paths::{
    Zone, find_nameable_ancestor, find_own_directory, has_program_name, has_settings_name,
    has_transient_name, holds_inactive_settings, is_home, is_top_directory, is_transient, locate,
    may_be_log, may_be_replicated, may_hold_data,
};
use super::scope::{
    FIRST_LOGIN_ID, Identity, Purpose, Tenancy, list_generic_processes, list_stems, list_unit_paths,
};
use crate::protect::facts::{Facts, Inode, WrittenFile};
use Evidence::*;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// The number of an application's directories in one parent from which they form one place.
const MIN_SIBLINGS: usize = 5;
/// The ports of SMTP, POP3 and IMAP.
const MAIL_PORTS: [u16; 7] = [25, 110, 143, 465, 587, 993, 995];
/// The places to which mail is delivered, although no setting names them.
pub const MAILBOX_PARENTS: [&str; 2] = ["/home", "/var/mail"];

/// The relation of a path to the application, strongest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::IntoStaticStr)]
pub enum Evidence {
    #[strum(serialize = "it is on a remote file system, or belongs to another module")]
    Foreign,
    #[strum(serialize = "the application writes there")]
    Written,
    #[strum(serialize = "files have changed since the start")]
    Changed,
    #[strum(serialize = "a unit declares it")]
    Declared,
    #[strum(serialize = "the package contains it")]
    Packaged,
    #[strum(serialize = "the settings refer to it")]
    Mentioned,
    #[strum(serialize = "it is the home of the application's account")]
    Home,
    #[strum(serialize = "it is the working directory")]
    WorkingDirectory,
    #[strum(serialize = "it belongs to the application's account")]
    Owned,
    #[strum(serialize = "the application's account may write there")]
    Writable,
    #[strum(serialize = "it is named after the application")]
    Named,
    #[strum(serialize = "the application may store files for the users of this server")]
    Login,
    #[strum(serialize = "it holds settings")]
    Settings,
    #[strum(serialize = "it holds programs")]
    Program,
    #[strum(serialize = "it belongs to an account that other services use too")]
    SharedOwner,
    #[strum(serialize = "it seems to hold logs or temporary files")]
    Logged,
    #[strum(serialize = "the application seems only to read it")]
    Read,
}

/// The conclusions from the [`Facts`] that do not depend on the choices of the operator.
pub struct Profile<'a> {
    facts: &'a Facts,
    identity: Identity,
    /// Every path that is related to the application. A data file is represented by its directory.
    pub evidence: BTreeSet<(PathBuf, Evidence)>,
    /// The directories that root has assigned to the application, through a unit, a package or an
    /// account. Unlike the evidence, the application cannot influence them.
    declared: BTreeSet<&'a Path>,
    /// The directories that are treated as a whole.
    anchors: BTreeSet<PathBuf>,
    /// The paths that are known not to be directories.
    files: BTreeSet<&'a Path>,
    programs: BTreeSet<PathBuf>,
}

/// Returns the code of the packaged site whose data or settings are in `top`. The settings of a web
/// server name only that.
fn locate_site_code(top: &Path) -> PathBuf {
    Path::new("/usr/share").join(top.file_name().unwrap_or(top.as_ref()))
}

impl<'a> Profile<'a> {
    pub fn new(facts: &'a Facts) -> Self {
        let files = facts.inodes.iter().filter(|entry| !entry.1.is_directory());
        let mut profile = Profile {
            facts,
            identity: Identity::new(facts),
            evidence: BTreeSet::new(),
            declared: BTreeSet::new(),
            anchors: BTreeSet::new(),
            files: files.map(|(path, _)| path.as_path()).collect(),
            programs: BTreeSet::new(),
        };
        profile.add_files(&facts.written_files, Written);
        profile.add_files(&facts.changed_files, Changed);
        profile.add_units();
        profile.add_packages();
        profile.add_mailboxes();
        profile.add_mentions();
        profile.add_search_results();
        profile.add_anchors();
        profile
    }

    /// Returns the default for a path that was not examined.
    pub fn get_inode(&self, path: &Path) -> Inode {
        self.facts.inodes.get(path).copied().unwrap_or_default()
    }

    pub fn may_write_in(&self, path: &Path) -> bool {
        let inode = self.get_inode(path);
        inode.is_directory() && self.identity.may_write(inode)
    }

    pub fn has_programs(&self, path: &Path) -> bool {
        self.programs.iter().any(|file| file.starts_with(path))
    }

    pub fn has_packaged_files(&self, path: &Path) -> bool {
        let mut packaged = self.facts.packages.values().flatten();
        packaged.any(|file| file.starts_with(path) && self.files.contains(&**file))
    }

    /// Returns true if root has assigned `path` to the application for its data. A directory with
    /// programs, or one that others share, declares nothing.
    pub fn is_declared(&self, path: &Path) -> bool {
        let mut outer = path.ancestors().filter(|dir| self.declared.contains(*dir));
        outer.any(|dir| locate(dir).0 == locate(path).0 && !self.has_programs(dir))
    }

    pub fn can_replicate(&self, path: &Path) -> bool {
        let mut mounts = self.facts.foreign_mounts.iter();
        let has_mount = mounts.any(|dir| dir.starts_with(path));
        may_be_replicated(path) && !self.files.contains(path) && !has_mount
    }

    /// Returns the place that represents a piece of evidence in the plan.
    pub fn find_place<'p>(&self, path: &'p Path, kind: Evidence) -> &'p Path {
        let anchors = path.ancestors().filter(|dir| self.anchors.contains(*dir));
        match (locate(path), kind) {
            ((Zone::Runtime | Zone::Temporary, top), _) => top,
            ((Zone::Programs, top), Program) => top,
            (_, Foreign | Settings) => path,
            ((Zone::Settings | Zone::Programs | Zone::System, _), _) | (_, Logged) => {
                anchors.last().unwrap_or(path)
            }
            ((_, top), _) => anchors.last().unwrap_or(top),
        }
    }

    fn add(&mut self, path: &Path, kind: Evidence) {
        let mount = self.facts.find_foreign_mount(path);
        let kind = match kind {
            _ if mount.is_some() => Foreign,
            Mentioned | Owned | Writable if may_be_log(path) || has_transient_name(path) => Logged,
            kind => kind,
        };
        if kind == Program {
            self.programs.insert(path.to_owned());
        }
        let path = match self.files.contains(path) && !matches!(kind, Settings | Read) {
            true => find_own_directory(path),
            false => path,
        };
        let path = find_nameable_ancestor(mount.unwrap_or(path));
        self.evidence.insert((path.to_owned(), kind));
    }

    fn add_files(&mut self, files: &'a [WrittenFile], kind: Evidence) {
        let is_linked = |file: &&WrittenFile| !file.path.to_string_lossy().ends_with(" (deleted)");
        let is_stored = |file: &&WrittenFile| file.path != Path::new("/dev/null");
        for file in files.iter().filter(is_linked).filter(is_stored) {
            self.files.insert(&file.path);
            // A missing file has usually replaced another one.
            let was_renamed = locate(&file.path).0 == Zone::Data;
            match (file.is_regular || was_renamed) && !is_transient(file) {
                true => self.add(&file.path, kind),
                false => self.add(&file.path, Logged),
            }
        }
    }

    /// Returns true for a writable directory such as `/usr/share/shop/db` outside the packages.
    fn may_be_data_among_programs(&self, path: &Path) -> bool {
        let mut packaged = self.facts.packages.values().flatten();
        locate(path).0 == Zone::Programs
            && may_be_replicated(path)
            && self.may_write_in(path)
            && packaged.all(|other| other != path)
    }

    fn add_units(&mut self) {
        let facts = self.facts;
        for (path, purpose) in list_unit_paths(facts) {
            let Some(path) = facts.resolve(&path) else {
                continue;
            };
            match purpose {
                Purpose::State | Purpose::Bound => self.add(path, Declared),
                Purpose::Program => self.add(path, Program),
                Purpose::Argument if self.may_be_data_among_programs(path) => {
                    self.add(path, Mentioned)
                }
                Purpose::Argument if !path.starts_with("/etc") => {}
                Purpose::Argument if locate(path).0 == Zone::System => {
                    self.add_nested_settings(path)
                }
                Purpose::Argument | Purpose::Settings => self.add_settings(path),
            }
            // A unit may be given access to the directory of another service.
            let owner = self.get_inode(path).user;
            let is_dynamic = path.starts_with("/var/lib/private");
            let is_own = owner == 0 || is_dynamic || facts.users.contains_key(&owner);
            if is_own && matches!(purpose, Purpose::State | Purpose::Argument) {
                self.declared.insert(path);
            }
        }
        let processes = list_generic_processes(facts);
        for path in processes.filter_map(|process| process.working_directory.as_ref()) {
            match locate(path).0 {
                Zone::System => {}
                _ if self.may_write_in(path) => self.add(path, WorkingDirectory),
                Zone::Data if !path.starts_with("/var") => self.add(path, Program),
                _ => {}
            }
        }
    }

    /// Adds settings that root has named, together with the rest of their directory in `/etc`.
    fn add_settings(&mut self, path: &Path) {
        match locate(path) {
            // The guard's drop-in exists only while a module does.
            _ if path.to_string_lossy().contains("understudy-") => {}
            (Zone::Settings, top) => self.add(top, Settings),
            (Zone::Data | Zone::Shared, _) => self.add(path, Settings),
            _ if path.starts_with("/etc/systemd/system") => self.add(path, Settings),
            // The version of the package stands for its hooks into the system.
            _ => {}
        }
    }

    /// Adds a file of settings that a unit names inside one of the node's directories. If the
    /// package has a subdirectory for it, all of that is added.
    fn add_nested_settings(&mut self, file: &Path) {
        let top = locate(file).1;
        if file != top && has_settings_name(file) {
            let is_own = |dir: &&Path| *dir != top && self.has_packaged_files(file);
            self.add(file.parent().filter(is_own).unwrap_or(file), Settings);
        } else {
            self.add_settings(file);
        }
    }

    fn add_packages(&mut self) {
        let facts = self.facts;
        let paths = facts.packages.values().flatten();
        // A package may offer a site or a plug-in to another server.
        let offers = paths.clone().filter(|path| holds_inactive_settings(path));
        let others = BTreeSet::from_iter(offers.map(|path| locate(path).1));
        for (path, real) in paths.filter_map(|path| Some((path, facts.resolve(path)?))) {
            let (zone, top) = locate(path);
            let is_file = path.starts_with("/etc") && self.files.contains(&**real);
            if path.starts_with("/etc/pam.d") && self.identity.is_root {
                self.add("/home".as_ref(), Login);
            }
            if (zone == Zone::Settings || is_file) && !others.contains(top) {
                self.add_settings(path);
            }
            // Several services of one suite may have their directories in a common one.
            let tenancy = self.identity.find_tenancy(self.get_inode(top));
            let is_common = tenancy == Some(Tenancy::Shared) && !self.identity.has_name_of(top);
            let is_own = path.ancestors().nth(is_common.into()) == Some(top);
            if is_own && matches!(zone, Zone::Data | Zone::Cache | Zone::Settings) {
                self.declared.insert(real);
                if path.starts_with("/var") {
                    self.add(real, Packaged);
                }
            }
        }
    }

    /// Mail belongs to its recipient, and its writer often exits too soon to be traced.
    fn add_mailboxes(&mut self) {
        let facts = self.facts;
        let mut ports = facts.ports.iter();
        if ports.any(|port| MAIL_PORTS.contains(&port.number)) {
            let parents = MAILBOX_PARENTS.iter().map(Path::new);
            for path in parents.filter_map(|path| facts.resolve(path)) {
                self.add(path, Login);
            }
        }
    }

    fn add_mentions(&mut self) {
        // The programs in a directory must be known before it.
        for path in self.facts.mentioned.iter().rev() {
            let inode = self.get_inode(path);
            let is_executable = !inode.is_directory() && inode.mode & 0o111 != 0;
            let is_input = self.files.contains(&**path) && !self.identity.may_write(inode);
            let (zone, top) = locate(path);
            if zone == Zone::Settings && self.facts.mentioned.contains(&locate_site_code(top)) {
                self.add(top, Settings);
            }
            let kind = match zone {
                _ if self.facts.extended.contains(path) && may_be_replicated(path) => Mentioned,
                // Every script refers to these, which does not make them the application's.
                Zone::Runtime | Zone::Programs | Zone::System => continue,
                Zone::Settings => Settings,
                _ if has_settings_name(path) => Settings,
                _ if has_program_name(path) || is_executable => Program,
                _ if path.starts_with("/etc") => Read,
                // The administrator maintains such a file, for example a list of passwords.
                Zone::Data if is_input && !inode.is_large && !may_be_log(path) => Settings,
                _ if path.starts_with("/opt") && !self.identity.may_write(inode) => Program,
                // A helper with other privileges may write in it.
                _ if inode.is_directory() && !self.has_programs(path) => Mentioned,
                _ if !inode.is_directory() && self.identity.may_write(inode) => Mentioned,
                _ => Read,
            };
            self.add(path, kind);
        }
    }

    fn add_search_results(&mut self) {
        for path in &self.facts.found {
            let (inode, (zone, top)) = (self.get_inode(path), locate(path));
            let code = locate_site_code(top);
            let is_served = self.facts.mentioned.iter().any(|at| at.starts_with(&code));
            let is_related = is_served || self.identity.resembles(top);
            let is_settings = zone == Zone::Settings || path.starts_with("/etc");
            let tenancy = self.identity.find_tenancy(inode);
            match tenancy {
                None => {}
                Some(Tenancy::Shared) if !is_related => self.add(path, SharedOwner),
                Some(_) if is_home(path) => self.add(path, Home),
                Some(Tenancy::Sole | Tenancy::Shared) => self.add(path, Writable),
                Some(_) if inode.is_directory() || !is_settings => self.add(path, Owned),
                Some(_) if zone == Zone::Settings => self.add(path, Settings),
                Some(_) => self.add(path, Read),
            }
            // Packages create such directories in their scripts.
            let is_conventional = self.identity.has_name_of(path) && is_top_directory(path);
            if is_conventional && tenancy == Some(Tenancy::Dedicated) {
                self.declared.insert(path);
            }
            match self.identity.resembles(path) {
                true if is_settings => self.add_settings(path),
                true if self.may_write_in(path) => self.add(path, Named),
                // A start script or a helper may write there as root.
                true if path.starts_with("/var/lib") => self.add(path, Named),
                _ => {}
            }
        }
    }

    /// Returns true for a directory of root in which the settings name several others, such as one
    /// for each user. More are likely to be added.
    fn is_collection(&self, parent: &Path) -> bool {
        let inode = self.get_inode(parent);
        let members = self.evidence.iter().filter(|(path, kind)| {
            *kind == Mentioned && path.parent() == Some(parent) && !self.is_declared(path)
        });
        let is_specific = locate(parent).0 == Zone::Data || is_home(parent);
        (is_specific && parent.iter().count() > 2 && !self.has_programs(parent))
            && (inode.is_directory() && inode.user == 0 && members.count() > 1)
    }

    fn add_anchors(&mut self) {
        let mut anchors = BTreeSet::<&Path>::new();
        for (path, kind) in &self.evidence {
            let path = path.as_path();
            anchors.extend(match (locate(path), kind) {
                // The home of a person holds more than the application.
                (_, Home) if self.get_inode(path).user < FIRST_LOGIN_ID => Some(path),
                (_, Home) if list_stems(self.facts).any(|stem| path.ends_with(stem)) => Some(path),
                ((Zone::Shared, top), _) if top == path => None,
                ((Zone::Settings, _), Owned) if !self.has_packaged_files(path) => Some(path),
                ((Zone::Settings, _), Written) => Some(path),
                ((Zone::Settings | Zone::System, _), _) => None,
                ((Zone::Data, top), SharedOwner) if top == path => None,
                ((Zone::Data, top), Program) if self.may_write_in(top) => Some(top),
                (_, Declared | Packaged | Mentioned | WorkingDirectory) => Some(path),
                (_, Owned | Writable | Named) | ((Zone::Data, _), SharedOwner) => Some(path),
                _ => None,
            });
        }
        let mut counts = BTreeMap::<&Path, usize>::new();
        for parent in anchors.iter().filter_map(|path| path.parent()) {
            *counts.entry(parent).or_default() += 1;
        }
        counts.retain(|parent, count| {
            *count >= MIN_SIBLINGS && locate(parent).0 == Zone::Data || self.is_collection(parent)
        });
        anchors.extend(counts.into_keys());
        self.anchors = anchors.into_iter().map(Path::to_owned).collect();
    }

    /// Returns the paths in which to look for settings and for changed files.
    pub fn list_roots(&self) -> BTreeSet<PathBuf> {
        let roots = self.evidence.iter().filter_map(|(path, kind)| {
            let place = self.find_place(path, *kind);
            let is_own = match (locate(place).0, kind) {
                (Zone::System, Settings) => !place.starts_with("/etc/systemd"),
                (Zone::Runtime | Zone::System, _) => false,
                (_, Foreign | SharedOwner | Writable | Login | Read) => false,
                // A file would be read as settings.
                (Zone::Cache, _) => may_hold_data(place) && !self.files.contains(place),
                (Zone::Programs | Zone::Shared | Zone::Temporary, _) => {
                    matches!(kind, Home | Owned | WorkingDirectory | Settings)
                }
                (Zone::Data | Zone::Settings, _) => true,
            };
            is_own.then(|| place.to_owned())
        });
        roots.collect()
    }
}
