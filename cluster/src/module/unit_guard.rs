//! systemd drop-ins that refuse to start a module's services on a node that is not its primary.
//!
//! The condition is that the replicated directories are mounted by an engine. It is read from the
//! mount table, so it holds at boot and while the daemon is stopped.

use super::systemd::{Systemd, UNIT_DIRECTORY};
use fsrepl::engine::mount::mountinfo::FUSE_FS_TYPE;
use fsrepl::engine::records::registry::Registry;
use fsrepl::identity::Location;
use fsrepl::os::resolved_dir::open_configured_dir;
use fsrepl_types::identity::Role;
use fsrepl_types::report::DataState;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

/// A drop-in is named `PREFIX`, module name, `SUFFIX`. `packaging/after-removal` relies on this.
pub const PREFIX: &str = "understudy-guard-";
const SUFFIX: &str = ".conf";

/// Returns true if these are the default system directories, in which case the node is taken to be
/// the only one on this machine.
///
/// Nodes with other directories may share the machine, and with it systemd, the process table and a
/// container engine.
pub fn uses_default_system_directories(config: &Path, state: &Path, run: &Path) -> bool {
    config == Path::new("/etc/understudy")
        && state == Path::new("/var/lib/understudy")
        && run == Path::new("/run/understudy")
}

/// The drop-ins of all modules on this machine.
#[derive(Clone, Debug)]
pub struct DropIns {
    directory: PathBuf,
    systemd: Systemd,
}

impl DropIns {
    /// Returns `None` unless this node uses the default system directories and systemd is its init
    /// process.
    pub fn for_system_wide_installation(
        config: &Path,
        state: &Path,
        run: &Path,
    ) -> Option<DropIns> {
        // A PID namespace may see the /run and /etc of a systemd that does not manage it.
        let is_init = || fs::read("/proc/1/comm").is_ok_and(|name| name == b"systemd\n");
        let systemd = Systemd::detect()
            .filter(|_| uses_default_system_directories(config, state, run) && is_init());
        Some(DropIns {
            directory: UNIT_DIRECTORY.into(),
            systemd: systemd?,
        })
    }

    /// Installs the drop-in of `module` for exactly the services among `units`. Sockets and timers
    /// need no drop-in, because they only start a service.
    ///
    /// Returns true if a file changed, in which case [`Systemd::reload`] must follow.
    ///
    /// # Errors
    /// A drop-in could not be written or removed.
    pub fn install(
        &self,
        module: &str,
        units: &[&str],
        directories: &[PathBuf],
    ) -> io::Result<bool> {
        let name = format!("{PREFIX}{module}{SUFFIX}");
        let wanted: Vec<PathBuf> = units
            .iter()
            .filter(|unit| unit.ends_with(".service") && !unit.contains('/'))
            .map(|unit| self.directory.join(format!("{unit}.d")).join(&name))
            .collect();
        let mut changed = false;
        for path in &wanted {
            let text = render_drop_in(module, path, directories);
            if fs::read_to_string(path).ok().as_ref() != Some(&text) {
                write_durably(path, &text)?;
                changed = true;
            }
        }
        for (owner, path) in list_drop_ins(&self.directory, PREFIX)? {
            if owner == module && !wanted.contains(&path) {
                remove_drop_in(&path)?;
                changed = true;
            }
        }
        Ok(changed)
    }

    /// Removes the drop-ins of the modules for which `is_selected` returns true. The services can
    /// be started even before systemd is reloaded, because a drop-in's start condition passes once
    /// the drop-in file is missing.
    ///
    /// # Errors
    /// A drop-in could not be removed.
    pub fn remove(&self, is_selected: impl Fn(&str) -> bool) -> io::Result<()> {
        let mut selected = list_drop_ins(&self.directory, PREFIX)?;
        selected.retain(|(module, _)| is_selected(module));
        for (_, path) in &selected {
            remove_drop_in(path)?;
        }
        if !selected.is_empty()
            && let Err(err) = self.systemd.reload()
        {
            tracing::warn!(%err, "failed to reload systemd after removing a drop-in");
        }
        Ok(())
    }

    /// Keeps umbrella units from starting the guarded instances of the selected modules, if this
    /// node's copy may be outdated, and returns those instances. Call it before the drop-ins or the
    /// replicas in the state directory `state` are removed.
    ///
    /// The dependency is masked, not the instance, which is then like any other disabled unit.
    ///
    /// # Errors
    /// systemd or the registry cannot be queried, or a link cannot be created.
    pub fn detach_outdated_instances(
        &self,
        state: &Path,
        is_selected: impl Fn(&str) -> bool,
    ) -> io::Result<Vec<String>> {
        let mut detached = Vec::new();
        for (module, path) in list_drop_ins(&self.directory, PREFIX)? {
            let Some(unit) = parse_unit_name(&path).filter(|_| is_selected(&module)) else {
                continue;
            };
            let Some(umbrella) = self.systemd.find_umbrella(unit).map_err(io::Error::other)? else {
                continue;
            };
            if !may_be_outdated(state, &module)? {
                continue;
            }

            let wants = self.directory.join(format!("{umbrella}.wants"));
            let link = wants.join(unit);
            remove_drop_in(&link)?;
            fs::create_dir_all(&wants)?;
            std::os::unix::fs::symlink("/dev/null", link)?;
            File::open(wants)?.sync_all()?;
            File::open(&self.directory)?.sync_all()?;
            detached.push(unit.to_owned());
        }
        Ok(detached)
    }

    /// Returns the interface to the systemd that reads the drop-ins.
    pub fn systemd(&self) -> &Systemd {
        &self.systemd
    }
}

/// Explains a result of [`DropIns::detach_outdated_instances`] to the operator.
pub fn describe_detached_instance(unit: &str) -> String {
    format!(
        "{unit} no longer starts with its umbrella unit, because this node's copy may be \
         outdated; to run it here, use `systemctl enable --now {unit}`"
    )
}

/// Returns the services that have the drop-in of `module`.
pub fn list_guarded_units(module: &str) -> io::Result<Vec<String>> {
    let drop_ins = list_drop_ins(Path::new(UNIT_DIRECTORY), PREFIX)?;
    let own = drop_ins.iter().filter(|(owner, _)| owner == module);
    let units = own.filter_map(|(_, path)| parse_unit_name(path));
    Ok(units.map(str::to_owned).collect())
}

fn parse_unit_name(drop_in: &Path) -> Option<&str> {
    drop_in.parent()?.file_stem()?.to_str()
}

/// Returns true if this node has a copy of `module` that is not known to be the last primary's.
fn may_be_outdated(state: &Path, module: &str) -> io::Result<bool> {
    let records = Registry::new(state).list().map_err(io::Error::other)?;
    Ok(records
        .iter()
        .filter(|record| record.name == module && !record.retired)
        .any(|record| !is_copy_of_last_primary(Path::new(&record.dir))))
}

fn is_copy_of_last_primary(dir: &Path) -> bool {
    let Ok(root) = open_configured_dir(dir) else {
        return false;
    };
    let location = Location::read("", dir.to_owned(), root.into());
    location.is_ok_and(|location| {
        location.record.is_some_and(|record| {
            let state = record.identity.state;
            state.role() == Role::Primary && state.data_state() == DataState::Uptodate
        })
    })
}

/// Returns the module name and path of every drop-in in `directory` whose name begins
/// with `prefix`.
pub(super) fn list_drop_ins(directory: &Path, prefix: &str) -> io::Result<Vec<(String, PathBuf)>> {
    let mut found = Vec::new();
    for unit in fs::read_dir(directory)? {
        let unit = unit?.path();
        if unit.extension().is_none_or(|extension| extension != "d") {
            continue;
        }
        // Another module may remove the directory concurrently.
        for file in fs::read_dir(unit).into_iter().flatten().flatten() {
            let name = file.file_name();
            let module = name
                .to_str()
                .and_then(|name| name.strip_prefix(prefix)?.strip_suffix(SUFFIX));
            found.extend(module.map(|module| (module.to_owned(), file.path())));
        }
    }
    Ok(found)
}

/// Returns the text of the drop-in to store at `path`. It is the same on both nodes.
///
/// An `ExecCondition=` that merely fails either makes `systemctl start` report success (exit codes
/// up to 254) or triggers `Restart=` (255), whose messages then hide why the start was refused. The
/// condition therefore also cancels the start job, which avoids both. It then exits cleanly,
/// because an umbrella unit attempts the start at every boot, and must not leave a failed unit.
fn render_drop_in(module: &str, path: &Path, directories: &[PathBuf]) -> String {
    let arguments: Vec<String> = std::iter::once(path)
        .chain(directories.iter().map(PathBuf::as_path))
        .map(quote_systemd_argument)
        .collect();
    let arguments = arguments.join(" ");
    format!(
        r#"# Generated by understudy; changes are overwritten.
# This service may start only on the primary of module {module}, where its replicated
# directories are mounted. To lift this: understudy stop {module} && understudy unguard {module}
[Service]
ExecCondition=+/bin/sh -c 'PATH=/usr/sbin:/usr/bin:/sbin:/bin; \
    [ -e "$$1" ] || exit 0; shift; \
    for directory; do \
        findmnt --task 1 --types {FUSE_FS_TYPE} --mountpoint "$$directory" > /dev/null; \
        [ $$? = 1 ] || continue; \
        echo "understudy: start refused: this node is not the primary of module {module}."; \
        echo "On a secondary, the service would serve stale data from $$directory."; \
        echo "See: understudy status {module}. To restart it: understudy restart {module}"; \
        trap "exit 0" TERM; systemctl --no-block stop -- "$$0"; sleep 0.2; exit 1; \
    done' %n {arguments}
"#
    )
}

/// Quotes a path as one argument of a systemd command line.
pub(super) fn quote_systemd_argument(path: &Path) -> String {
    let mut quoted = String::from('"');
    for c in path.to_string_lossy().chars() {
        match c {
            '%' | '$' => quoted.extend([c, c]),
            '"' | '\\' => quoted.extend(['\\', c]),
            c if c.is_ascii_control() => quoted.push_str(&format!("\\x{:02x}", u32::from(c))),
            c => quoted.push(c),
        }
    }
    quoted + "\""
}

/// Replaces the file atomically. It must survive a power cut to protect the next boot.
fn write_durably(path: &Path, text: &str) -> io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    fsrepl::os::durable::replace_file_with_mode(path, text.as_bytes(), 0o644)?;
    // The drop-in directory may be new, so its parent must be flushed too.
    let unit_directory = path.ancestors().nth(2);
    unit_directory.map_or(Ok(()), |directory| File::open(directory)?.sync_all())
}

pub(super) fn remove_drop_in(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(err) if err.kind() != io::ErrorKind::NotFound => return Err(err),
        _ => {}
    }
    // This fails, as intended, if the unit has other drop-ins.
    let _ = path.parent().map(fs::remove_dir);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_default_directories_count_as_system_wide_installation() {
        let defaults = ["/etc/understudy", "/var/lib/understudy", "/run/understudy"].map(Path::new);
        assert!(uses_default_system_directories(
            defaults[0],
            defaults[1],
            defaults[2]
        ));
        for changed in 0..3 {
            let mut paths = defaults;
            paths[changed] = Path::new("/srv/node1");
            assert!(!uses_default_system_directories(
                paths[0], paths[1], paths[2]
            ));
        }
    }

    #[test]
    fn paths_are_quoted_for_systemd() {
        let quoted = quote_systemd_argument(Path::new("/a b/100%/$x/\"\\\n"));
        assert_eq!(quoted, r#""/a b/100%%/$$x/\"\\\x0a""#);
    }

    #[test]
    fn drop_ins_are_updated_when_module_units_change() {
        let root = tempfile::tempdir().unwrap();
        let drop_ins = DropIns {
            directory: root.path().into(),
            systemd: Systemd {
                systemctl: "true".into(),
                systemd_run: "false".into(),
                busctl: "false".into(),
            },
        };
        let install = |module: &str, units: &[&str]| {
            drop_ins.install(module, units, &["/srv".into()]).unwrap()
        };
        assert!(install("db", &["a.service", "a.socket"]));
        assert!(!install("db", &["a.service"]));
        assert!(install("db-2", &["b.service"]));
        assert!(install("db", &["b.service"]));
        assert!(!root.path().join("a.service.d").exists());
        drop_ins.remove(|module| module == "db").unwrap();
        let remaining = root.path().join("b.service.d/understudy-guard-db-2.conf");
        assert_eq!(
            list_drop_ins(root.path(), PREFIX).unwrap(),
            [("db-2".to_owned(), remaining)]
        );
    }
}
