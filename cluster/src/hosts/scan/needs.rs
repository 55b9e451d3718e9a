//! Finds out on which parts of this host a module depends.

use super::ScanError;
use crate::hosts::{limits, places};
use crate::module::installation::list_services_of_module;
use crate::module::systemd::Systemd;
use crate::module::units::query_units_and_members;
use crate::trace::start;
use cluster_api::hosts::{Content, Inventory, Needs, Software, is_below_any};
use cluster_config::Module;
use cluster_config::lookup::none_if_missing;
use fsrepl::os::resolved_dir::ResolvedDir;
use glob::Pattern;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::Metadata;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Instant;

const WILDCARDS: [char; 3] = ['*', '?', '['];

pub struct Context<'a> {
    pub run: &'a Path,
    pub software: &'a Software,
    /// The places that must not be accessed.
    pub replicated: &'a BTreeSet<PathBuf>,
    pub is_declared_only: bool,
}

/// The programs of each module's units, and the time of the query.
#[derive(Default)]
pub struct ProgramCache(BTreeMap<String, (Instant, BTreeSet<PathBuf>)>);

pub fn collect(
    module: &Module,
    context: &Context<'_>,
    cache: &mut ProgramCache,
) -> Result<Needs, ScanError> {
    let words = |variable| module.list_variable_words(variable);
    let paths = |variable| words(variable).flat_map(|word| expand_path(word, module, context));
    let packages = words("DRIFT_PACKAGES").flat_map(|word| expand_package(word, context.software));

    let mut used_files = BTreeSet::new();
    if !context.is_declared_only {
        let record = start::locate(context.run, &module.name);
        used_files = start::list_reads(&record).map_err(ScanError::reading(&record))?;
        used_files.extend(cache.list_programs(module, context)?);
    }

    let has_programs = words("DRIFT_PROGRAMS").next().is_some();
    Ok(Needs {
        application: module.template.filter(|_| has_programs).map(str::to_owned),
        files: paths("DRIFT_FILES").collect(),
        programs: paths("DRIFT_PROGRAMS").collect(),
        users: words("DRIFT_USERS").map(str::to_owned).collect(),
        packages: packages.collect(),
        jobs: module.jobs.iter().cloned().collect(),
        local_paths: module.local_paths.iter().cloned().collect(),
        owners: module.owners.clone(),
        used_files,
        owner_ids: BTreeSet::new(),
        system_users: read_system_users(module)?,
    })
}

/// Reads the copy that the template's audit has made of the system's `/etc/passwd`. The system's
/// own files could block, and their links could lead to the node's.
fn read_system_users(module: &Module) -> Result<BTreeMap<String, u32>, ScanError> {
    if !module.is_system() {
        return Ok(BTreeMap::new());
    }
    super::accounts::read_user_ids(&format!(
        "/run/understudy-apps/{}/system-passwd",
        module.name
    ))
}

/// As in a shell, a word stands for itself if it is no valid pattern. A relative one is in the
/// module's directory, where scripts run.
fn expand_path(word: &str, module: &Module, context: &Context<'_>) -> Vec<PathBuf> {
    let path = PathBuf::from_iter(module.dir.join(word).components());
    if is_below_any(&path, context.replicated) {
        return Vec::new();
    }
    match glob::glob(&path.to_string_lossy()) {
        // A directory that root cannot list is no place for settings.
        Ok(matches) if word.contains(WILDCARDS) => matches.flatten().collect(),
        _ => vec![path],
    }
}

fn expand_package(word: &str, software: &Software) -> Vec<String> {
    let name = word.split_once(':').map_or(word, |(name, _)| name);
    match Pattern::new(name) {
        Ok(pattern) if name.contains(WILDCARDS) => {
            let names = software.packages.keys();
            names
                .filter(|name| pattern.matches(name))
                .cloned()
                .collect()
        }
        _ => vec![name.to_owned()],
    }
}

/// Returns the places outside the inventory to which root's links in `DRIFT_FILES` lead.
pub fn list_link_targets(needs: &Needs, inventory: &Inventory) -> Vec<PathBuf> {
    let is_wanted =
        |path: &Path| places::is_custom(path) && !is_below_any(path, &inventory.skipped);
    let mut targets = Vec::new();
    for (path, entry) in &inventory.files {
        let Content::Link(target) = &entry.content else {
            continue;
        };
        // Resolving a link into a replicated directory could block.
        let is_declared =
            is_below_any(path, &needs.files) && !is_below_any(path, &needs.local_paths);
        if !is_declared || is_below_any(target, &inventory.skipped) {
            continue;
        }
        // The link itself is compared even if it dangles, or belongs to another user.
        if let Ok(resolved) = ResolvedDir::resolve(path)
            && is_wanted(resolved.path())
        {
            targets.push(resolved.path().to_owned());
        }
    }
    targets
}

impl ProgramCache {
    fn list_programs(
        &mut self,
        module: &Module,
        context: &Context<'_>,
    ) -> Result<BTreeSet<PathBuf>, ScanError> {
        let lifetime = limits::UNIT_PROGRAMS_LIFETIME;
        self.0.retain(|_, (since, _)| since.elapsed() < lifetime);
        if let Some((_, programs)) = self.0.get(&module.name) {
            return Ok(programs.clone());
        }

        let programs = query_programs(module, context)?;
        let cached = (Instant::now(), programs.clone());
        self.0.insert(module.name.clone(), cached);
        Ok(programs)
    }
}

/// Returns the programs and scripts of `module` that are neither packaged nor replicated.
fn query_programs(module: &Module, context: &Context<'_>) -> Result<BTreeSet<PathBuf>, ScanError> {
    let mut commands = Vec::from_iter(module.run_command().map(<[String]>::to_vec));
    if let Some(systemd) = Systemd::detect() {
        let names = list_services_of_module(module).map_err(ScanError::Units)?;
        for unit in query_units_and_members(&systemd, &names)? {
            commands.extend(unit.list_commands());
        }
    }

    let is_elsewhere = |path: &PathBuf| {
        path.is_absolute() && !places::is_packaged(path) && !is_below_any(path, context.replicated)
    };
    let named = commands.iter().flat_map(|words| list_executed_files(words));
    let mut programs = BTreeSet::new();
    for path in named.filter(is_elsewhere) {
        // A file that this host lacks is an obstacle to a takeover, and is reported as such.
        let real = resolve_file(&path).map_err(ScanError::reading(&path))?;
        programs.extend(real.filter(|real| is_elsewhere(real) && real.to_str().is_some()));
    }
    Ok(programs)
}

/// Returns the real path of a regular file, or `None` if `path` is missing or is something else.
fn resolve_file(path: &Path) -> io::Result<Option<PathBuf>> {
    let Some(real) = none_if_missing(path.canonicalize())? else {
        return Ok(None);
    };
    let metadata = none_if_missing(real.metadata())?;
    Ok(metadata.filter(Metadata::is_file).map(|_| real))
}

/// Returns the program of a command, and the script if the program may be an interpreter.
fn list_executed_files(words: &[String]) -> Vec<PathBuf> {
    let Some((program, arguments)) = words.split_first() else {
        return Vec::new();
    };
    let operand = arguments.iter().find(|word| !word.starts_with('-'));
    let is_script = |path: &PathBuf| {
        places::is_custom(path)
            && path
                .extension()
                .is_none_or(|end| end != "log" && end != "pid")
    };

    let mut files = vec![PathBuf::from(program)];
    files.extend(operand.map(PathBuf::from).filter(is_script));
    files
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster_api::hosts::Package;
    use std::fs;

    const CLUSTER: &str = "schema = 1
        name = 'c'
        key_file = 'cluster.key'
        [[node]]
        name = 'a'
        addresses = ['10.0.0.1']";

    #[test]
    fn declared_lists_are_expanded_and_a_missing_item_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        fs::write(at("cluster.toml"), CLUSTER).unwrap();
        fs::write(at("a b.conf"), "").unwrap();
        let text = format!(
            "schema = 1\nkind = 'service'\nnodes = ['a']\n[application]\nrun = ['/bin/true']\n\
             [variables]\nDRIFT_FILES = '{0}/a?b.* {0}/missing/ {0}/data/file'\n\
             DRIFT_PACKAGES = 'php* gone:amd64'\nDRIFT_USERS = ' www  db'",
            dir.path().display()
        );
        let module = cluster_config::load::load_module_from_text(dir.path(), "m", &text).unwrap();
        let mut software = Software::default();
        for name in ["php8", "vim"] {
            software.packages.insert(name.into(), Package::default());
        }

        let context = Context {
            run: dir.path(),
            software: &software,
            replicated: &BTreeSet::from([at("data")]),
            is_declared_only: true,
        };
        let needs = collect(&module, &context, &mut ProgramCache::default()).unwrap();
        assert_eq!(needs.files, BTreeSet::from([at("a b.conf"), at("missing")]));
        assert_eq!(Vec::from_iter(needs.packages), ["gone", "php8"]);
        assert_eq!(Vec::from_iter(needs.users), ["db", "www"]);
    }

    #[test]
    fn script_of_an_interpreter_is_a_program() {
        for (command, count) in [
            ("/usr/bin/java -jar /opt/shop.jar", 2),
            ("/opt/shop/server /var/lib/shop", 1),
            ("/opt/shop/server --log /opt/shop/out.log", 1),
        ] {
            let words = Vec::from_iter(command.split(' ').map(str::to_owned));
            assert_eq!(list_executed_files(&words).len(), count, "{command}");
        }
    }

    #[test]
    fn program_that_cannot_be_examined_is_not_missing() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        std::os::unix::fs::symlink("loop", at("loop")).unwrap();

        assert_eq!(resolve_file(&at("missing")).unwrap(), None);
        assert!(resolve_file(&at("loop")).is_err());
    }
}
