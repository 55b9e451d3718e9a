//! From files to validated values.
//!
//! Each function finds every mistake of the files it reads. [`load_all`] also finds those that lie between modules. A module's folder has
//! one digest: equal on two nodes exactly when the folders do the same.

mod address;
mod application;
mod cluster;
mod module;

use super::read::{self, Document, Section};
use super::{Cluster, Module, ModuleKind, Problem, limits, words};
use crate::NodeId;
use crate::config::read::Value;
use std::fs::File;
use std::io;
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

/// The cluster's file in a configuration directory.
pub const CLUSTER_FILE: &str = "cluster.toml";
/// The folder of the modules' folders in a configuration directory.
pub const MODULES: &str = "modules";
/// A module's file in its folder.
pub const MODULE_FILE: &str = "module.toml";

/// Reads `DIR/cluster.toml`.
///
/// # Errors
/// Those of [`load_cluster_file`].
pub fn load_cluster(dir: &Path) -> Result<Cluster, Vec<Problem>> {
    load_cluster_file(&dir.join(CLUSTER_FILE))
}

/// Reads a `cluster.toml`; what it names relatively lies beside it.
///
/// # Errors
/// Every mistake in the file, each with its line; or the one reason why it cannot be read.
pub fn load_cluster_file(file: &Path) -> Result<Cluster, Vec<Problem>> {
    let file = absolute(file);
    let text = read::text(&file).map_err(|problem| vec![problem])?;
    let dir = file.parent().unwrap_or(Path::new("/"));
    parse(&file, &text, |root| {
        cluster::read(
            root,
            dir,
            blake3::hash(text.as_bytes()).to_hex().to_string(),
        )
    })
}

/// Reads `DIR/modules/NAME/module.toml`, and looks at the scripts beside it.
///
/// # Errors
/// Those of [`load_module_file`].
pub fn load_module(dir: &Path, name: &str, cluster: &Cluster) -> Result<Module, Vec<Problem>> {
    load_module_file(&dir.join(MODULES).join(name).join(MODULE_FILE), cluster)
}

/// Reads a `module.toml`; the module has the name of the folder it lies in.
///
/// # Errors
/// Every mistake in the file; or the one reason why it, its folder or the folder's name cannot be used.
pub fn load_module_file(file: &Path, cluster: &Cluster) -> Result<Module, Vec<Problem>> {
    let file = absolute(file);
    let folder = file.parent().unwrap_or(Path::new("/"));
    let name = folder
        .file_name()
        .map(|name| name.to_string_lossy().into_owned())
        .unwrap_or_default();
    let whole = |found: String, expected: &str| Problem {
        file: file.clone(),
        line: 0,
        key: String::new(),
        found,
        expected: expected.into(),
    };
    if !words::is_name(&name) {
        return Err(vec![whole(
            format!("a folder named {}", words::quoted(&name)),
            &format!("a module's name: {}", words::NAME),
        )]);
    }
    let text = read::text(&file).map_err(|problem| vec![problem])?;
    let digest = folder_digest(folder)
        .map_err(|why| vec![whole(why, "a folder of regular files and folders")])?;
    parse(&file, &text, |root| {
        module::read(root, folder, &name, cluster, digest)
    })
}

/// Everything in a configuration directory, and whether it goes together. The modules come in the order of their
/// names. Without a sound `cluster.toml` no module can be judged, and none is returned.
///
/// # Errors
/// The mistakes of `cluster.toml`, or that the modules cannot be listed. Those of a module stand beside its name.
#[expect(
    clippy::type_complexity,
    reason = "the cluster and each module fail by themselves"
)]
pub fn load_all(
    dir: &Path,
) -> Result<(Cluster, Vec<(String, Result<Module, Vec<Problem>>)>), Vec<Problem>> {
    let cluster = load_cluster(dir)?;
    let names = module_names(dir).map_err(|problem| vec![problem])?;
    let mut modules: Vec<_> = names
        .into_iter()
        .map(|name| (load_module(dir, &name, &cluster), name))
        .map(|(m, n)| (n, m))
        .collect();
    for (name, problem) in module::problems(&modules) {
        let Some((_, outcome)) = modules.iter_mut().find(|(other, _)| *other == name) else {
            continue;
        };
        match outcome {
            Ok(_) => *outcome = Err(vec![problem]),
            Err(problems) => problems.push(problem),
        }
    }
    Ok((cluster, modules))
}

/// A module that lies elsewhere, judged as if it were one more in `dir`.
///
/// # Errors
/// Its own mistakes, those between it and the others, and theirs: nothing is taken in beside one that is unsound.
pub fn load_further(dir: &Path, file: &Path) -> Result<Module, Vec<Problem>> {
    let (cluster, mut modules) = load_all(dir)?;
    let new = load_module_file(file, &cluster)?;
    modules.push((new.name.clone(), Ok(new.clone())));
    let between = module::problems(&modules)
        .into_iter()
        .map(|(_, problem)| problem);
    let problems: Vec<Problem> = between
        .chain(
            modules
                .into_iter()
                .filter_map(|(_, module)| module.err())
                .flatten(),
        )
        .collect();
    if problems.is_empty() {
        Ok(new)
    } else {
        Err(problems)
    }
}

/// The folders below `DIR/modules`, in order; hidden ones are none. No such folder: no modules.
pub fn module_names(dir: &Path) -> Result<Vec<String>, Problem> {
    let folder = absolute(dir).join(MODULES);
    let problem = |found: String| Problem {
        file: folder.clone(),
        line: 0,
        key: String::new(),
        found,
        expected: format!("at most {} folders with a module each", limits::MODULES),
    };
    let entries = match std::fs::read_dir(&folder) {
        Ok(entries) => entries,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(problem(format!("nothing that can be read ({error})"))),
    };
    let mut names = Vec::new();
    for entry in entries {
        let entry =
            entry.map_err(|error| problem(format!("nothing that can be read ({error})")))?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if !name.starts_with('.') && entry.path().is_dir() {
            names.push(name);
        }
        if names.len() > limits::MODULES {
            return Err(problem("more".into()));
        }
    }
    names.sort();
    Ok(names)
}

/// Reads a document with `read`, which may return a value only when it complained of nothing.
fn parse<T>(
    file: &Path,
    text: &str,
    read: impl FnOnce(&Section<'_>) -> Option<T>,
) -> Result<T, Vec<Problem>> {
    let document = Document::parse(file, text)?;
    let root = document.root();
    let value = read(&root);
    root.finish();
    match value {
        Some(value) if document.faults() == 0 => Ok(value),
        _ => Err(document.problems()),
    }
}

/// Daemons change their working directory.
fn absolute(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.into())
}

/// The version of the format.
fn schema(root: &Section<'_>) {
    if let Some(value) = root.need("schema", "schema = 1, the version of this format") {
        value.number(1u32, 1);
    }
}

/// A file, relative to `dir` unless absolute.
fn file(value: &Value<'_>, dir: &Path) -> Option<PathBuf> {
    value.parsed("the path of a file", |text| {
        (!text.is_empty() && !text.ends_with('/')).then(|| dir.join(text))
    })
}

/// A program and its arguments; the program is absolute, or lies in `dir`.
fn command(value: &Value<'_>, dir: &Path) -> Option<Vec<String>> {
    let expected =
        "a list of a program and its arguments, such as [\"/usr/bin/thing\", \"--flag\"]";
    let values = value.list()?;
    let mut words: Vec<String> = values
        .iter()
        .filter_map(|value| value.text(expected))
        .map(str::to_owned)
        .collect();
    match words.first_mut() {
        Some(program) if !program.is_empty() => {
            *program = dir.join(&*program).to_string_lossy().into_owned()
        }
        _ => {
            value.wrong("no program", expected);
            return None;
        }
    }
    Some(words)
}

/// The address of one host.
fn host(value: &Value<'_>) -> Option<IpAddr> {
    let address: IpAddr = value
        .read("an IP address, such as \"10.0.0.1\" or \"fd00::1\" (names are not looked up)")?;
    if address.is_unspecified() || address.is_multicast() {
        value.unlike("the address of one host");
        return None;
    }
    Some(address)
}

/// A URL that begins with one of these.
fn url(value: &Value<'_>, begins: &[&str], expected: &str) -> Option<String> {
    let sound = |text: &str| {
        let host = begins
            .iter()
            .find_map(|scheme| text.strip_prefix(scheme))
            .and_then(|rest| rest.split('/').next());
        host.is_some_and(|host| !host.is_empty())
            && !text.chars().any(|c| c.is_whitespace() || c.is_control())
    };
    value.checked(expected, sound)
}

/// A path that stays below the folder it is relative to.
fn is_below(text: &str) -> bool {
    let path = Path::new(text);
    path.components().next().is_some()
        && path
            .components()
            .all(|part| matches!(part, Component::Normal(_)))
}

/// A whole path, without `.` and `..`, that is not the root.
fn is_whole(text: &str) -> bool {
    let path = Path::new(text);
    let mut parts = path.components();
    let clean = !text.split('/').any(|part| part == "." || part == "..");
    parts.next() == Some(Component::RootDir) && parts.next().is_some() && clean
}

/// Refuses a value that an earlier one had: `true` when it is the first.
fn first<T: PartialEq>(value: &T, earlier: &[T], complain: impl FnOnce()) -> bool {
    let fresh = !earlier.contains(value);
    if !fresh {
        complain();
    }
    fresh
}

/// What may be absent but not wrong.
fn transpose<T>(read: Option<Option<T>>) -> Option<Option<T>> {
    read.map_or(Some(None), |read| read.map(Some))
}

/// The files of a folder, relative to it and in order; for each, whether its owner may execute it.
///
/// Hidden files and editors' copies (`name~`) are no part of a module: they come and go on one node alone. What is
/// neither file nor folder cannot be carried to other nodes, and is refused.
///
/// # Errors
/// What cannot be read or carried, in words.
pub fn folder_files(folder: &Path) -> Result<Vec<(PathBuf, bool)>, String> {
    let mut files = Vec::new();
    walk(folder, Path::new(""), 0, &mut files)?;
    files.sort();
    Ok(files)
}

fn walk(
    folder: &Path,
    below: &Path,
    depth: usize,
    files: &mut Vec<(PathBuf, bool)>,
) -> Result<(), String> {
    let at = folder.join(below);
    let cannot = |error: io::Error| format!("{}, which cannot be read ({error})", at.display());
    if depth > limits::DEPTH {
        return Err(format!(
            "{}, more than {} folders deep",
            at.display(),
            limits::DEPTH
        ));
    }
    for entry in std::fs::read_dir(&at).map_err(cannot)? {
        let entry = entry.map_err(cannot)?;
        let name = entry.file_name();
        let shown = name.to_string_lossy();
        if shown.starts_with('.') || shown.ends_with('~') {
            continue;
        }
        let metadata = entry.metadata().map_err(cannot)?;
        let path = below.join(&name);
        if metadata.is_dir() {
            walk(folder, &path, depth + 1, files)?;
        } else if metadata.is_file() {
            files.push((path, metadata.mode() & 0o100 != 0));
        } else {
            return Err(format!(
                "{}, which is neither a regular file nor a folder",
                entry.path().display()
            ));
        }
        if files.len() > limits::FOLDER_FILES {
            return Err(format!(
                "more than {} files in {}",
                limits::FOLDER_FILES,
                folder.display()
            ));
        }
    }
    Ok(())
}

/// Digest over the names, the executable bits and the content of a folder's files.
pub fn folder_digest(folder: &Path) -> Result<String, String> {
    let mut all = blake3::Hasher::new();
    for (path, executable) in folder_files(folder)? {
        let name = path.as_os_str().as_encoded_bytes();
        let mut content = blake3::Hasher::new();
        let file =
            File::open(folder.join(&path)).and_then(|file| content.update_reader(file).map(drop));
        file.map_err(|error| {
            format!(
                "{}, which cannot be read ({error})",
                folder.join(&path).display()
            )
        })?;
        // The length keeps a name from running into what follows it.
        all.update(&(name.len() as u64).to_le_bytes())
            .update(name)
            .update(&[u8::from(executable)]);
        all.update(content.finalize().as_bytes());
    }
    Ok(all.finalize().to_hex().to_string())
}

/// What is known of a module before its parts are read.
struct ModuleContext<'a> {
    cluster: &'a Cluster,
    folder: &'a Path,
    kind: ModuleKind,
    nodes: &'a [NodeId],
}

/// The name of another module whose folder is there.
fn other_module(value: &Value<'_>, name: &str, folder: &Path) -> Option<String> {
    let expected = "the name of another module: its folder below modules";
    let there = |other: &str| {
        folder
            .parent()
            .is_some_and(|modules| modules.join(other).join(MODULE_FILE).is_file())
    };
    value.checked(expected, |other| {
        words::is_name(other) && other != name && there(other)
    })
}
