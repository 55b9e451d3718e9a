//! Creates the directory of a new module, for the command line and the console, and detects default
//! values for its template.

use crate::access::{LocalAccess, create_private_dir, restrict_settings_mode};
use crate::check::find_local_prefix_length;
use crate::load::MODULE_FILE;
use crate::templates::{Key, RenderedFile, Template, ValueKind, Values};
use fsrepl::engine::options::EngineResult;
use fsrepl_types::report::{Failure, FailureKind, hint_for_io_error, shell_quote};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::net::IpAddr;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::Command;

fn usage_error(reason: &str, hint: &str) -> Failure {
    Failure::new(FailureKind::Usage, "cannot create the module", reason, hint)
}

/// The reason why the values for a template cannot be completed.
#[derive(Debug)]
pub enum ValuesError {
    /// The user must enter or correct one value. A form shows this beside its field.
    Value {
        key: String,
        reason: String,
        /// The next step, such as "choose one".
        advice: String,
        example: String,
    },
    Other(Failure),
}

impl From<Failure> for ValuesError {
    fn from(failure: Failure) -> ValuesError {
        ValuesError::Other(failure)
    }
}

impl From<ValuesError> for Failure {
    fn from(err: ValuesError) -> Failure {
        match err {
            ValuesError::Value {
                key,
                reason,
                advice,
                example,
            } => {
                let setting = shell_quote(&format!("{key}={example}"));
                usage_error(&reason, &format!("{advice}: --set {setting}"))
            }
            ValuesError::Other(failure) => failure,
        }
    }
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
) -> Result<Vec<String>, ValuesError> {
    normalize_values(template, values);
    let mut found = detect_instance(template, values)?;
    found.extend(complete_addresses(
        template,
        values,
        find_local_prefix_length,
    )?);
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
    check_command(template, values)?;
    Ok(found
        .into_iter()
        .map(|(key, value)| format!("{key}={value}"))
        .collect())
}

/// Rewrites a directory that a shell has completed, and a list with commas, in their plain form.
fn normalize_values(template: &Template, values: &mut Values) {
    for key in &template.keys {
        let Some(value) = values.get_mut(&key.name) else {
            continue;
        };
        match key.kind {
            ValueKind::Directory if value.len() > 1 => {
                *value = value.trim_end_matches('/').to_owned();
            }
            // Any other comma may be part of an item.
            ValueKind::Words => *value = value.replace(", ", " ").replace(",/", " /"),
            _ => {}
        }
    }
}

/// Returns the addresses that lack a prefix length, with that of this machine's network.
fn complete_addresses(
    template: &Template,
    values: &Values,
    find_prefix_length: impl Fn(IpAddr) -> Option<u8>,
) -> Result<Vec<(String, String)>, ValuesError> {
    let mut completed = Vec::new();
    for key in template
        .keys
        .iter()
        .filter(|it| it.kind == ValueKind::Address)
    {
        let Some(Ok(ip)) = values.get(&key.name).map(|it| it.trim().parse::<IpAddr>()) else {
            continue;
        };
        let length = find_prefix_length(ip).ok_or_else(|| ValuesError::Value {
            key: key.name.clone(),
            reason: format!("{ip} is in no network of this machine"),
            advice: "correct it, or add its prefix length".into(),
            example: format!("{ip}/{}", if ip.is_ipv4() { 24 } else { 64 }),
        })?;
        completed.push((key.name.clone(), format!("{ip}/{length}")));
    }
    Ok(completed)
}

/// Refuses a shell command whose program this machine lacks. One in the replicated directory may
/// exist only on the other node.
fn check_command(template: &Template, values: &Values) -> Result<(), ValuesError> {
    const KEY: &str = "command";
    // `command -v` accepts every path that exists, and prints the name of a built-in command.
    const FIND_PROGRAM: &str =
        r#"p=$(command -v "$0") && case $p in /*) [ -f "$p" ] && [ -x "$p" ] ;; esac"#;

    let runs_on_host = template.defines_variable("APP_COMMAND");
    let Some(command) = values.get(KEY).filter(|_| runs_on_host) else {
        return Ok(());
    };
    let program = command.split_whitespace().next().unwrap_or_default();
    let is_replicated = values
        .get("directory")
        .is_some_and(|directory| Path::new(program).starts_with(directory));
    // Only the shell knows what any other word means, and in which directory.
    let is_literal = shell_quote(program) == program && !program.contains('=');
    let is_relative = program.contains('/') && !program.starts_with('/');
    if is_replicated || !is_literal || is_relative {
        return Ok(());
    }

    let mut lookup = Command::new("/bin/sh");
    lookup.args(["-c", FIND_PROGRAM, program]);
    let found = lookup.output();
    let found = found.map_err(|err| Failure::from_io("cannot run /bin/sh", &err, ""))?;
    if found.status.success() {
        return Ok(());
    }
    Err(ValuesError::Value {
        key: KEY.into(),
        reason: format!(
            "the program {program} does not exist on this machine, or is not executable"
        ),
        advice: "install it, or give its full path".into(),
        example: "/usr/bin/PROGRAM".into(),
    })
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
fn choose_default_nodes(
    template: &Template,
    directory: &Path,
) -> Result<Option<String>, ValuesError> {
    let Ok(cluster) = crate::load_cluster(directory) else {
        return Ok(None);
    };
    let names: Vec<&str> = cluster
        .nodes
        .iter()
        .map(|node| node.name.as_str())
        .collect();
    let all = names.join(",");
    match (template.kind.as_str(), names.len()) {
        ("service", _) => Ok(crate::check::find_local_nodes(&cluster)
            .first()
            .map(|node| node.name.clone())),
        (_, 1) => Err(ValuesError::Other(usage_error(
            "the module needs two nodes, but the cluster has only one",
            "add the second node first with `understudy invite`",
        ))),
        ("mirror", 3..) => Err(ValuesError::Value {
            key: "nodes".into(),
            reason: "a mirror runs on exactly two nodes, but the cluster has more".into(),
            advice: format!("choose two of {all}"),
            example: names[..2].join(","),
        }),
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
fn detect_application_directory(key: &Key) -> Result<Option<String>, ValuesError> {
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
            Err(ValuesError::Value {
                key: key.name.clone(),
                reason,
                advice: "choose one".into(),
                example: all[0].clone(),
            })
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
    fn address_without_a_prefix_gets_that_of_the_local_network() {
        let template = find_template("postgresql").unwrap();
        let complete = |address: &str, local_length: Option<u8>| {
            let values = Values::from([("address".to_owned(), address.to_owned())]);
            complete_addresses(template, &values, |_| local_length).ok()
        };

        let completed = ("address".to_owned(), "10.0.0.9/22".to_owned());
        assert_eq!(complete(" 10.0.0.9", Some(22)), Some(vec![completed]));
        assert_eq!(complete("10.0.0.9/24", Some(22)), Some(Vec::new()));
        assert_eq!(complete("10.0.0.9", None), None);
    }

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

    #[test]
    fn values_are_normalized_and_a_missing_program_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let mirror = find_template("mirror").unwrap();
        let complete = |key: &str, value: &str| {
            let given = [("directory", "/srv/app"), (key, value)];
            let mut values = Values::from(given.map(|(key, value)| (key.into(), value.into())));
            let result = detect_template_values(mirror, &mut values, dir.path());
            result.map(|_| values[key].clone()).map_err(Failure::from)
        };

        let failure = complete("address", "127.0.0.9").unwrap_err();
        assert!(failure.hint.contains("address=127.0.0.9/24"), "{failure}");
        assert_eq!(complete("directory", "/srv/x/").unwrap(), "/srv/x");
        assert_eq!(complete("clear", "/a, /b,/c,d").unwrap(), "/a /b /c,d");
        for command in ["sleep 9", "cd /; x", "A=1 x", "/srv/app/run", "./run", "$X"] {
            assert_eq!(complete("command", command).unwrap(), command);
        }
        for command in ["/usr/bin/no-such-program -f", "no-such-program", "/etc"] {
            let failure = complete("command", command).unwrap_err();
            assert!(failure.reason.contains("does not exist"), "{failure}");
        }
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
                .map_err(Failure::from)
                .expect_err("one")
                .to_string()
                .contains("understudy invite")
        );
        cluster(&["a", "b", "c"]);
        assert!(
            choose_default_nodes(mirror, dir.path())
                .map_err(Failure::from)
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
                        .map_err(Failure::from)
                        .expect_err("two")
                        .to_string()
                        .contains("data/16/main, ")
                ),
            }
        }
    }
}
