//! Creates the directory of a new module, for the command line and the console, and detects default
//! values for its template.

use crate::access::{LocalAccess, create_private_dir, restrict_settings_mode};
use crate::load::MODULE_FILE;
use crate::templates::{Key, RenderedFile, Template, Values};
use fsrepl::engine::options::EngineResult;
use fsrepl_types::report::{Failure, FailureKind, hint_for_io_error};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::Command;

fn usage_error(reason: &str, hint: &str) -> Failure {
    Failure::new(FailureKind::Usage, "cannot create the module", reason, hint)
}

/// Validates a module name, which becomes part of paths.
pub fn validate_module_name(name: &str) -> EngineResult {
    if !crate::is_valid_name(name) {
        let reason = format!("`{name}` is not a valid module name");
        return Err(usage_error(
            &reason,
            "use letters, digits, `.`, `_` and `-`, not beginning with `.` or `-`",
        ));
    }
    Ok(())
}

/// Fills in the missing template values that can be detected on this machine. Returns them as
/// `KEY=VALUE` strings.
pub fn detect_template_values(
    template: &Template,
    values: &mut Values,
    config: &Path,
) -> Result<Vec<String>, Failure> {
    let mut found = detect_instance(template, values)?;
    values.extend(found.iter().cloned());
    for key in template
        .keys
        .iter()
        .filter(|key| !values.contains_key(&key.name))
    {
        let value = match key.name.as_str() {
            "nodes" | "node" => choose_default_nodes(template, config)?,
            _ => detect_application_directory(key)?,
        };
        found.extend(value.map(|value| (key.name.clone(), value)));
    }
    values.extend(found.iter().cloned());
    Ok(found
        .into_iter()
        .map(|(key, value)| format!("{key}={value}"))
        .collect())
}

/// Runs `detect_instance` in the template's shell libraries, and returns the values that are new.
fn detect_instance(template: &Template, values: &Values) -> Result<Vec<(String, String)>, Failure> {
    let mut scripts = template.list_scripts();
    scripts.retain(|(name, _)| name.ends_with(".sh"));
    scripts.sort_by_key(|(name, _)| name != "lib.sh");
    let libraries = String::from_iter(scripts.iter().map(|(_, text)| *text));
    if !libraries.contains("\ndetect_instance()") {
        return Ok(Vec::new());
    }
    let output = Command::new("timeout")
        .args(["--verbose", "--signal=KILL", "20", "sh", "-c"])
        .arg(libraries + "! systemd_is_running || [ $(id -u) != 0 ] || detect_instance")
        .envs(crate::environment::build_login_environment())
        .envs(values.iter().map(|(key, v)| (format!("key_{key}"), v)))
        .output()
        .map_err(|err| Failure::from_io("cannot examine the application", &err, ""))?;
    if !output.status.success() {
        let reason = String::from_utf8_lossy(&output.stderr).replace("ERROR: ", "");
        return Err(usage_error(reason.trim(), ""));
    }
    let text = String::from_utf8_lossy(&output.stdout);
    let pairs = text.split('\0').filter_map(|pair| pair.split_once('='));
    Ok(pairs.map(|(key, text)| (key.into(), text.into())).collect())
}

/// Returns the nodes on which a module of this kind runs by default, or `None` if `cluster.toml`
/// cannot be loaded.
fn choose_default_nodes(template: &Template, directory: &Path) -> Result<Option<String>, Failure> {
    let Ok(cluster) = crate::load_cluster(directory) else {
        return Ok(None);
    };
    let names: Vec<&str> = cluster
        .nodes
        .iter()
        .map(|node| node.name.as_str())
        .collect();
    let all = names.join(",");
    let refuse = |reason: &str, hint: String| Err(usage_error(reason, &hint));
    match (template.kind.as_str(), names.len()) {
        ("service", _) => Ok(crate::check::find_local_nodes(&cluster)
            .first()
            .map(|node| node.name.clone())),
        (_, 1) => refuse(
            "the module needs two nodes, but the cluster has only one",
            "add the second node first with `understudy invite`".into(),
        ),
        ("mirror", 3..) => refuse(
            "a mirror runs on exactly two nodes, but the cluster has more",
            format!("choose two of {all}: --set nodes={},{}", names[0], names[1]),
        ),
        _ => Ok(Some(all)),
    }
}

/// Returns the directories on this machine that are candidates for the value of `key`.
pub fn list_application_directories(key: &Key) -> Vec<PathBuf> {
    let mut found: Vec<PathBuf> = key
        .marker_files
        .iter()
        .flat_map(|pattern| expand_path_pattern(pattern))
        .filter_map(|file| Some(file.parent()?.to_owned()))
        .collect();
    found.sort();
    found.dedup();
    found
}

/// Detects the directory for `key` from an application that is installed on this machine. Fails if
/// there are several candidates.
fn detect_application_directory(key: &Key) -> Result<Option<String>, Failure> {
    match list_application_directories(key).as_slice() {
        [] => Ok(None),
        [path] => Ok(Some(path.display().to_string())),
        several => {
            let all: Vec<String> = several
                .iter()
                .map(|path| path.display().to_string())
                .collect();
            let reason = format!(
                "found several candidates for the {}: {}",
                key.description,
                all.join(", ")
            );
            Err(usage_error(
                &reason,
                &format!("choose one: --set {}={}", key.name, all[0]),
            ))
        }
    }
}

/// Returns the existing paths that match an absolute pattern, in which `*` stands for a whole
/// component.
fn expand_path_pattern(pattern: &str) -> Vec<PathBuf> {
    let step = |found: Vec<PathBuf>, part: &str| -> Vec<PathBuf> {
        let entries = |dir_path: PathBuf| -> Vec<PathBuf> {
            if part != "*" {
                return vec![dir_path.join(part)];
            }
            fs::read_dir(dir_path)
                .map(|all| all.flatten().map(|entry| entry.path()).collect())
                .unwrap_or_default()
        };
        found.into_iter().flat_map(entries).collect()
    };
    let all = pattern
        .split('/')
        .filter(|part| !part.is_empty())
        .fold(vec![PathBuf::from("/")], step);
    all.into_iter().filter(|path| path.exists()).collect()
}

/// Creates the module directory atomically. An existing directory is never replaced.
pub fn write_module(dir_path: &Path, files: &[RenderedFile]) -> EngineResult {
    let creation_error = |cause: io::Error| {
        let (hint, cause) = match cause.kind() {
            io::ErrorKind::AlreadyExists | io::ErrorKind::DirectoryNotEmpty => (
                "choose another name, or move the existing directory away first".to_owned(),
                "it already exists".to_owned(),
            ),
            _ => (
                hint_for_io_error(
                    &cause,
                    "make sure that the configuration directory is writable, or specify another \
                     with --config",
                )
                .to_owned(),
                cause.to_string(),
            ),
        };
        Failure::new(
            FailureKind::Failed,
            format!("cannot create {}", dir_path.display()),
            cause,
            hint,
        )
    };
    if dir_path.symlink_metadata().is_ok() {
        return Err(creation_error(io::ErrorKind::AlreadyExists.into()));
    }
    let modules = dir_path.parent().unwrap_or(Path::new("."));
    fs::DirBuilder::new()
        .mode(0o755)
        .recursive(true)
        .create(modules)
        .map_err(creation_error)?;
    // Write the new directory next to the other modules first. A name that starts with a dot is
    // never loaded as a module.
    let new = modules.join(format!(".new-{}", uuid::Uuid::new_v4()));
    let written = write_files(&new, files).and_then(|()| fs::rename(&new, dir_path));
    written
        .inspect_err(|_| drop(fs::remove_dir_all(&new)))
        .map_err(creation_error)
}

fn write_files(dir_path: &Path, files: &[RenderedFile]) -> io::Result<()> {
    create_private_dir(dir_path)?;
    // A directory is open only to those who may read the source of a file in it. A private
    // `module.toml` does not close it, because it is the working directory of the application.
    let mut directories = BTreeMap::new();
    for file in files {
        let (path, mut access) = (dir_path.join(&file.path), file.effective_access());
        fs::create_dir_all(path.parent().unwrap_or(dir_path))?;
        fs::write(&path, &file.bytes)?;
        let readers = access.mode & 0o044;
        if file.path == MODULE_FILE {
            access.mode = restrict_settings_mode(access.mode);
        }
        access.apply(&File::open(&path)?)?;
        for parent in Path::new(&file.path).ancestors().skip(1) {
            let directory = directories
                .entry(parent)
                .or_insert(LocalAccess::from_mode(0o700));
            directory.mode |= readers | readers >> 2;
            if readers == 0o040 {
                directory.gid = access.gid;
            }
        }
    }
    directories
        .iter()
        .rev()
        .try_for_each(|(path, access)| access.apply(&File::open(dir_path.join(path))?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::templates::find_template;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn module_is_created_atomically_and_never_replaced() {
        let dir = tempfile::tempdir().expect("a directory");
        let dir_path = dir.path().join("modules/db");
        let file = |path: &str, executable| RenderedFile {
            path: path.into(),
            bytes: b"x".to_vec(),
            executable,
            access: None,
        };
        write_module(
            &dir_path,
            &[file("module.toml", false), file("start", true)],
        )
        .expect("written");
        let mode = |name: &str| {
            fs::metadata(dir_path.join(name))
                .expect("there")
                .permissions()
                .mode()
                & 0o777
        };
        assert_eq!(
            ["module.toml", "start", ""].map(mode),
            [0o600, 0o755, 0o755]
        );
        let failure =
            write_module(&dir_path, &[file("module.toml", false)]).expect_err("it exists");
        assert!(
            failure.to_string().contains("it already exists"),
            "{failure}"
        );
        assert_eq!(
            fs::read_dir(dir.path().join("modules"))
                .expect("there")
                .count(),
            1,
            "no temporary directory remains"
        );
    }

    /// Regression test: templates used node1, node2 and PostgreSQL 15, regardless of the actual
    /// node names and installed version.
    #[test]
    fn default_nodes_come_from_cluster_and_data_directory_from_installed_app() {
        let dir = tempfile::tempdir().expect("a directory");
        let cluster = |names: &[&str]| {
            let node = |(at, name): (usize, &&str)| {
                format!("[[node]]\nname = \"{name}\"\naddresses = [\"192.0.2.{at}\"]\n")
            };
            let nodes: String = names.iter().enumerate().map(node).collect();
            let text = format!("schema = 1\nname = \"c\"\nkey_file = \"k\"\n{nodes}");
            fs::write(dir.path().join(crate::load::CLUSTER_FILE), text).expect("written");
        };
        let mirror = find_template("mirror").expect("the template exists");
        assert_eq!(
            choose_default_nodes(mirror, dir.path()).expect("no file"),
            None
        );
        cluster(&["alpha", "beta"]);
        assert_eq!(
            choose_default_nodes(mirror, dir.path())
                .expect("two")
                .as_deref(),
            Some("alpha,beta")
        );
        cluster(&["alpha"]);
        assert!(
            choose_default_nodes(mirror, dir.path())
                .expect_err("one")
                .to_string()
                .contains("understudy invite")
        );
        cluster(&["a", "b", "c"]);
        assert!(
            choose_default_nodes(mirror, dir.path())
                .expect_err("three")
                .to_string()
                .contains("--set nodes=a,b")
        );
        assert_eq!(
            choose_default_nodes(
                find_template("farm").expect("the template exists"),
                dir.path()
            )
            .expect("three")
            .as_deref(),
            Some("a,b,c")
        );

        let mut key = mirror
            .keys
            .iter()
            .find(|key| key.name == "directory")
            .expect("the key exists")
            .clone();
        key.marker_files = vec![
            format!("{}/data/*/main/VERSION", dir.path().display()),
            "/nowhere/*/VERSION".into(),
        ];
        assert_eq!(detect_application_directory(&key).expect("nothing"), None);
        for version in ["16", "17"] {
            let main = dir.path().join("data").join(version).join("main");
            fs::create_dir_all(&main).expect("made");
            fs::write(main.join("VERSION"), version).expect("written");
            match version {
                "16" => assert_eq!(
                    detect_application_directory(&key).expect("one"),
                    Some(main.display().to_string())
                ),
                _ => assert!(
                    detect_application_directory(&key)
                        .expect_err("two")
                        .to_string()
                        .contains("data/16/main, ")
                ),
            }
        }
    }
}
