//! Transfers the configuration to another node: `cluster.toml` and the module directories, without
//! any keys.
//!
//! A received configuration replaces the previous one atomically. It is written to a new directory
//! next to the old one, validated like any other configuration, and then exchanged with it. Files
//! that are never transferred (keys, certificates and any other files) are preserved.

use super::load::{self, CLUSTER_FILE, MODULES_DIR, list_module_files, list_module_names};
use super::{Cluster, Problem, Quorum, limits, parse};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Component, Path, PathBuf};

/// The prefix of an `understudy` key file, in every version.
const KEY_FILE_PREFIX: &[u8] = b"understudy-keys ";
/// The end of the PEM header of a private key.
const PEM_PRIVATE_KEY: &[u8] = b"PRIVATE KEY-----";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileImage {
    /// The path relative to the configuration directory.
    pub path: String,
    /// The permission bits: 0755 for executables and 0644 otherwise, or 0700 and 0600 for files
    /// that only the owner may read.
    pub mode: u32,
    /// The file's content.
    #[serde(with = "serde_bytes")]
    pub bytes: Vec<u8>,
}

/// The reason why a configuration cannot be sent or installed.
#[derive(Debug, thiserror::Error)]
pub enum PushError {
    /// A file operation failed.
    #[error("cannot {operation} {}: {source}", .path.display())]
    Io {
        /// The failed operation.
        operation: &'static str,
        /// The affected file.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// A file cannot be transferred.
    #[error("{path}: {reason}")]
    Refused {
        /// The affected file.
        path: String,
        /// The reason and the remedy.
        reason: String,
    },
    /// The received configuration is invalid.
    #[error("the received configuration is invalid: {}", Problem::summarize(.0))]
    Invalid(Vec<Problem>),
}

fn io_error(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> PushError {
    move |source| PushError::Io {
        operation,
        path: path.into(),
        source,
    }
}

fn file_refused_error(path: impl AsRef<Path>, reason: impl Into<String>) -> PushError {
    PushError::Refused {
        path: path.as_ref().display().to_string(),
        reason: reason.into(),
    }
}

/// Returns the transferable files of a configuration directory, sorted by path. Hidden files,
/// editor backups and files with private keys are omitted.
pub fn pack_config_dir(dir: &Path) -> Result<Vec<FileImage>, PushError> {
    let mut images = vec![read_file_for_transfer(dir, Path::new(CLUSTER_FILE), false)?];
    for name in list_module_names(dir).map_err(|problem| PushError::Invalid(vec![problem]))? {
        let directory = Path::new(MODULES_DIR).join(name);
        for (path, executable) in list_module_files(&dir.join(&directory))
            .map_err(|err| file_refused_error(&directory, format!("found {err}")))?
        {
            images.push(read_file_for_transfer(
                dir,
                &directory.join(path),
                executable,
            )?);
        }
    }
    images.retain(|image| !is_private_key(&image.bytes));
    images.sort_by(|a, b| a.path.cmp(&b.path));
    check_size_limits(&images)?;
    Ok(images)
}

fn read_file_for_transfer(
    dir: &Path,
    path: &Path,
    executable: bool,
) -> Result<FileImage, PushError> {
    let name = path
        .to_str()
        .ok_or_else(|| file_refused_error(path, "the name is not valid UTF-8: rename the file"))?;
    let mut bytes = Vec::new();
    let file = File::open(dir.join(path)).map_err(io_error("open", path))?;
    // Preserve owner-only permissions, because a file may contain a secret such as a webhook URL.
    let private = file
        .metadata()
        .map_err(io_error("stat", path))?
        .permissions()
        .mode()
        & 0o044
        == 0;
    file.take(limits::MAX_PUSH_FILE_BYTES + 1)
        .read_to_end(&mut bytes)
        .map_err(io_error("read", path))?;
    Ok(FileImage {
        path: name.into(),
        mode: compute_file_mode(executable, private),
        bytes,
    })
}

fn compute_file_mode(executable: bool, private: bool) -> u32 {
    let base_mode = if executable { 0o755 } else { 0o644 };
    base_mode & if private { 0o700 } else { 0o777 }
}

fn is_private_key(bytes: &[u8]) -> bool {
    let first = bytes
        .split(|byte| *byte == b'\n')
        .find(|line| !line.is_empty() && line[0] != b'#')
        .unwrap_or_default();
    first.starts_with(KEY_FILE_PREFIX)
        || first
            .windows(PEM_PRIVATE_KEY.len())
            .any(|window| window == PEM_PRIVATE_KEY)
}

fn check_size_limits(images: &[FileImage]) -> Result<(), PushError> {
    if let Some(large) = images
        .iter()
        .find(|image| image.bytes.len() as u64 > limits::MAX_PUSH_FILE_BYTES)
    {
        return Err(file_refused_error(
            &large.path,
            "larger than 1 MiB: move files that are not configuration out of the module's \
             directory",
        ));
    }
    if images
        .iter()
        .map(|image| image.bytes.len() as u64)
        .sum::<u64>()
        > limits::MAX_PUSH_TOTAL_BYTES
    {
        return Err(file_refused_error(
            MODULES_DIR,
            "more than 16 MiB in total: move files that are not configuration out of the module \
             directories",
        ));
    }
    if images.len() > limits::MAX_MODULES + limits::MAX_MODULE_FILES {
        return Err(file_refused_error(
            MODULES_DIR,
            "too many files: move files that are not configuration out of the module directories",
        ));
    }
    Ok(())
}

/// Replaces the transferable files in `dir` with `images`, and preserves all others. The previous
/// directory is kept as `NAME.previous`, replacing an older backup. If any step up to the atomic
/// swap of the old and new directory fails, nothing is changed.
pub fn install_config(dir: &Path, images: &[FileImage]) -> Result<(), PushError> {
    install_config_with_keys(dir, images, &[])
}

/// Like [`install_config`], but also installs key files, which a node receives only when it joins
/// the cluster by invitation. They are placed next to `cluster.toml` and replace files of the same
/// name.
pub fn install_config_with_keys(
    dir: &Path,
    images: &[FileImage],
    keys: &[FileImage],
) -> Result<(), PushError> {
    check_size_limits(images)?;
    validate_paths(images)?;
    validate_key_files(keys)?;
    let dir = dir.canonicalize().map_err(io_error("find", dir))?;
    let (Some(parent), Some(name)) = (dir.parent(), dir.file_name()) else {
        return Err(file_refused_error(
            &dir,
            "the root directory cannot be replaced: use a dedicated configuration directory",
        ));
    };
    let beside = |before: &str, after: &str| {
        let mut sibling = OsString::from(before);
        sibling.push(name);
        sibling.push(after);
        parent.join(sibling)
    };
    let (next, previous) = (beside(".", ".next"), beside("", ".previous"));
    remove_dir_if_exists(&next)?;
    let result = populate_new_config_dir(&dir, &next, images, keys)
        .and_then(|()| validate_config(&dir, &next))
        .and_then(|()| {
            let exchanged = renameat_with(CWD, &next, CWD, &dir, RenameFlags::EXCHANGE);
            exchanged.map_err(|error| {
                io_error(
                    "atomically replace the directory (it must not be a mount point)",
                    &dir,
                )(error.into())
            })
        });
    if let Err(error) = result {
        let _ = fs::remove_dir_all(&next);
        return Err(error);
    }
    flush_dir(parent)?;
    remove_dir_if_exists(&previous)?;
    fs::rename(&next, &previous)
        .map_err(io_error("save the previous configuration as", &previous))?;
    flush_dir(parent)
}

/// Accepts only paths that [`pack_config_dir`] can produce, each at most once.
fn validate_paths(images: &[FileImage]) -> Result<(), PushError> {
    let mut paths = BTreeSet::new();
    for image in images {
        if !is_transferable_path(&image.path) {
            return Err(file_refused_error(
                &image.path,
                "this path is not allowed: a node accepts only cluster.toml and files in \
                 modules/NAME/",
            ));
        }
        if !paths.insert(Path::new(&image.path)) {
            return Err(file_refused_error(&image.path, "sent twice"));
        }
    }
    for path in &paths {
        if path.ancestors().skip(1).any(|above| paths.contains(above)) {
            return Err(file_refused_error(
                path,
                "the received configuration also contains a file with the path of one of this \
                 file's parent directories",
            ));
        }
    }
    if !paths.contains(Path::new(CLUSTER_FILE)) {
        return Err(file_refused_error(
            CLUSTER_FILE,
            "missing from the received files",
        ));
    }
    Ok(())
}

/// Accepts only key files that belong next to `cluster.toml`.
fn validate_key_files(keys: &[FileImage]) -> Result<(), PushError> {
    let beside =
        |name: &str| parse::is_valid_name(name) && name != CLUSTER_FILE && name != MODULES_DIR;
    match keys.iter().enumerate().find(|(at, key)| {
        !beside(&key.path)
            || !is_private_key(&key.bytes)
            || keys[..*at].iter().any(|one| one.path == key.path)
    }) {
        Some((_, key)) => Err(file_refused_error(
            &key.path,
            "this received key file has an invalid name or content, or was sent twice",
        )),
        None => Ok(()),
    }
}

/// Reads the key file at `path` for inclusion in an invitation.
pub fn read_key_file_for_transfer(dir: &Path, path: &Path) -> Result<FileImage, PushError> {
    let dir = std::path::absolute(dir).map_err(io_error("find", dir))?;
    let beside = path
        .strip_prefix(&dir)
        .ok()
        .and_then(Path::to_str)
        .filter(|name| parse::is_valid_name(name));
    let name = beside.ok_or_else(|| {
        file_refused_error(
            path,
            "only a key next to cluster.toml can be sent to other nodes: move it there and \
             update cluster.toml",
        )
    })?;
    let ring = fsrepl_net::wire::KeyRing::load(path)
        .map_err(|reason| file_refused_error(path, reason.to_string()))?;
    drop(ring);
    Ok(FileImage {
        mode: 0o600,
        ..read_file_for_transfer(&dir, Path::new(name), false)?
    })
}

fn is_transferable_path(path: &str) -> bool {
    if path == CLUSTER_FILE {
        return true;
    }
    // `Path::components` hides repeated slashes, trailing slashes and inner `.` components. To
    // reject them, require that the rejoined components equal the original path.
    let parts: Option<Vec<&str>> = Path::new(path)
        .components()
        .map(|part| match part {
            Component::Normal(name) => name
                .to_str()
                .filter(|name| !name.starts_with('.') && !name.contains('\0')),
            _ => None,
        })
        .collect();
    match parts.as_deref() {
        Some([first, module, rest @ ..]) => {
            let deep = (1..=limits::MAX_DEPTH + 1).contains(&rest.len());
            *first == MODULES_DIR
                && parse::is_valid_name(module)
                && deep
                && parts
                    .as_deref()
                    .is_some_and(|parts| parts.join("/") == path)
        }
        _ => false,
    }
}

fn populate_new_config_dir(
    dir: &Path,
    next: &Path,
    images: &[FileImage],
    keys: &[FileImage],
) -> Result<(), PushError> {
    let dir_mode = fs::metadata(dir)
        .map_err(io_error("stat", dir))?
        .permissions()
        .mode()
        & 0o777;
    DirBuilder::new()
        .mode(dir_mode)
        .create(next)
        .map_err(io_error("create", next))?;
    create_dirs(&next.join(MODULES_DIR))?;
    hard_link_unpushed_files_into_new_dir(dir, next, images, keys)?;
    for key in keys {
        let path = next.join(&key.path);
        write_file(&path, &key.bytes, 0o600)?;
        fsrepl_net::wire::KeyRing::load(&path)
            .map_err(|reason| file_refused_error(&key.path, reason.to_string()))?;
    }
    let mut directories = BTreeSet::from([next.to_owned(), next.join(MODULES_DIR)]);
    for image in images {
        let path = next.join(&image.path);
        if let Some(above) = path.parent() {
            create_dirs(above)?;
            directories.extend(
                above
                    .ancestors()
                    .take_while(|at| *at != next)
                    .map(Path::to_owned),
            );
        }
        write_file(
            &path,
            &image.bytes,
            compute_file_mode(image.mode & 0o100 != 0, image.mode & 0o044 == 0),
        )?;
    }
    directories
        .iter()
        .try_for_each(|directory| flush_dir(directory))
}

fn write_file(path: &Path, bytes: &[u8], mode: u32) -> Result<(), PushError> {
    let mut file = File::options()
        .write(true)
        .create_new(true)
        .mode(mode)
        .open(path)
        .map_err(io_error("create", path))?;
    // Override the umask, so that all nodes get the same mode.
    file.set_permissions(fs::Permissions::from_mode(mode))
        .map_err(io_error("set the mode of", path))?;
    file.write_all(bytes)
        .and_then(|()| file.sync_all())
        .map_err(io_error("write", path))
}

fn create_dirs(path: &Path) -> Result<(), PushError> {
    DirBuilder::new()
        .mode(0o755)
        .recursive(true)
        .create(path)
        .map_err(io_error("create", path))
}

/// Hard-links the node-local files, which a push never transfers, into the new configuration
/// directory `next`. This preserves their owner, mode and content. In the module directories, these
/// files are the private keys of modules that still exist. Files replaced by `keys` are skipped.
fn hard_link_unpushed_files_into_new_dir(
    dir: &Path,
    next: &Path,
    images: &[FileImage],
    keys: &[FileImage],
) -> Result<(), PushError> {
    for name in list_dir_names(dir)? {
        if name != CLUSTER_FILE && name != MODULES_DIR && !keys.iter().any(|key| name == *key.path)
        {
            hard_link_tree(&dir.join(&name), &next.join(&name), false, 0)?;
        }
    }
    let (from, to) = (dir.join(MODULES_DIR), next.join(MODULES_DIR));
    if !from.is_dir() {
        return Ok(());
    }
    let still_exists = |module: &OsString| {
        images
            .iter()
            .any(|image| Path::new(&image.path).starts_with(Path::new(MODULES_DIR).join(module)))
    };
    list_dir_names(&from)?
        .iter()
        .filter(|module| still_exists(module))
        .try_for_each(|module| hard_link_tree(&from.join(module), &to.join(module), true, 1))
}

fn list_dir_names(directory: &Path) -> Result<Vec<OsString>, PushError> {
    let entries = fs::read_dir(directory).map_err(io_error("read", directory))?;
    entries
        .map(|entry| {
            entry
                .map(|entry| entry.file_name())
                .map_err(io_error("read", directory))
        })
        .collect()
}

fn hard_link_tree(
    from: &Path,
    to: &Path,
    only_secrets: bool,
    depth: usize,
) -> Result<(), PushError> {
    if depth > limits::MAX_DEPTH {
        return Err(file_refused_error(
            from,
            "nested too deeply: move files that are not configuration elsewhere",
        ));
    }
    let metadata = fs::symlink_metadata(from).map_err(io_error("stat", from))?;
    if !metadata.is_dir() {
        if only_secrets && !(metadata.is_file() && file_contains_private_key(from)?) {
            return Ok(());
        }
        if let Some(above) = to.parent() {
            create_dirs(above)?;
        }
        return fs::hard_link(from, to).map_err(io_error("preserve the existing file", from));
    }
    if !only_secrets {
        DirBuilder::new()
            .mode(metadata.permissions().mode() & 0o777)
            .create(to)
            .map_err(io_error("create", to))?;
        std::os::unix::fs::chown(to, Some(uid(&metadata)), Some(gid(&metadata)))
            .map_err(io_error("set the owner of", to))?;
    }
    list_dir_names(from)?.iter().try_for_each(|name| {
        hard_link_tree(&from.join(name), &to.join(name), only_secrets, depth + 1)
    })
}

fn uid(metadata: &fs::Metadata) -> u32 {
    std::os::unix::fs::MetadataExt::uid(metadata)
}

fn gid(metadata: &fs::Metadata) -> u32 {
    std::os::unix::fs::MetadataExt::gid(metadata)
}

fn file_contains_private_key(path: &Path) -> Result<bool, PushError> {
    let mut head = Vec::new();
    let file = File::open(path).map_err(io_error("open", path))?;
    file.take(4096)
        .read_to_end(&mut head)
        .map_err(io_error("read", path))?;
    Ok(is_private_key(&head))
}

/// Returns the reason to reject a configuration that would break this node's quorum. Omitting
/// `[quorum]` must not silently remove it. Keys are not transferred, so a newly configured witness
/// needs its key file to be present already.
fn reason_to_reject_quorum_change(dir: &Path, next: &Cluster) -> Option<&'static str> {
    let current = load::load_cluster(dir).ok().and_then(|old| old.quorum);
    match (&current, &next.quorum) {
        (Some(_), None) => Some(
            "the pushed configuration has no [quorum], but this node has one: push from this node \
             instead. To remove the quorum, push a [quorum] table with `kind = \"none\"`",
        ),
        (Some(Quorum::Witness { .. }), Some(Quorum::Witness { .. })) => None,
        (_, Some(Quorum::Witness { key_file, .. })) if !key_file.exists() => Some(
            "the pushed configuration uses a witness whose key this node lacks, so the daemon \
             would not start: run `understudy invite` on the node that has the key, and \
             `understudy join ADDRESS CODE --replace` on this node",
        ),
        _ => None,
    }
}

/// Checks that the received configuration loads on this node. Problems are reported with the files'
/// final paths.
fn validate_config(dir: &Path, next: &Path) -> Result<(), PushError> {
    let problems: Vec<Problem> = match load::load_cluster_and_modules(next) {
        Err(problems) => problems,
        Ok((cluster, modules)) => {
            if let Some(reason) = reason_to_reject_quorum_change(dir, &cluster) {
                return Err(file_refused_error(CLUSTER_FILE, reason));
            }
            modules
                .into_iter()
                .filter_map(|(_, module)| module.err())
                .flatten()
                .collect()
        }
    };
    if problems.is_empty() {
        return Ok(());
    }
    let relocate = |mut problem: Problem| {
        if let Ok(path) = problem.file.strip_prefix(next) {
            problem.file = dir.join(path);
        }
        problem
    };
    Err(PushError::Invalid(
        problems.into_iter().map(relocate).collect(),
    ))
}

fn remove_dir_if_exists(path: &Path) -> Result<(), PushError> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(io_error("remove", path)(error))
        }
        _ => Ok(()),
    }
}

fn flush_dir(directory: &Path) -> Result<(), PushError> {
    File::open(directory)
        .and_then(|directory| directory.sync_all())
        .map_err(io_error("flush", directory))
}

/// Returns a unified diff from `local` (`-` lines) to `remote` (`+` lines). It is empty if they are
/// equal.
pub fn diff_configs(local: &[FileImage], remote: &[FileImage]) -> String {
    let by_path = |images: &'_ [FileImage]| -> BTreeMap<String, FileImage> {
        images
            .iter()
            .map(|image| (image.path.clone(), image.clone()))
            .collect()
    };
    let (local_files, remote_files) = (by_path(local), by_path(remote));
    let paths: BTreeSet<&String> = local_files.keys().chain(remote_files.keys()).collect();
    paths
        .into_iter()
        .map(|path| diff_file(path, local_files.get(path), remote_files.get(path)))
        .collect()
}

fn diff_file(
    path: &str,
    local_file: Option<&FileImage>,
    remote_file: Option<&FileImage>,
) -> String {
    let mut text = String::new();
    let mode = |image: Option<&FileImage>| image.map(|image| image.mode & 0o100);
    if let (Some(local_file), Some(remote_file)) = (mode(local_file), mode(remote_file))
        && local_file != remote_file
    {
        let label = |executable| {
            if executable == 0 {
                "not executable"
            } else {
                "executable"
            }
        };
        text.push_str(&format!(
            "{path}: {} here, {} there\n",
            label(local_file),
            label(remote_file)
        ));
    }
    let bytes =
        |image: Option<&FileImage>| image.map(|image| image.bytes.clone()).unwrap_or_default();
    let (local_bytes, remote_bytes) = (bytes(local_file), bytes(remote_file));
    let header = |image: Option<&FileImage>, side: &str| {
        image.map_or("/dev/null".to_owned(), |_| format!("{side}/{path}"))
    };
    if local_file.is_some() == remote_file.is_some() && local_bytes == remote_bytes {
        return text;
    }
    let lines = |bytes: &[u8]| bytes.iter().filter(|byte| **byte == b'\n').count();
    let (Ok(old), Ok(new)) = (
        std::str::from_utf8(&local_bytes),
        std::str::from_utf8(&remote_bytes),
    ) else {
        return format!("{text}{path}: binary files differ\n");
    };
    if lines(&local_bytes).max(lines(&remote_bytes)) > limits::MAX_DIFF_LINES {
        return format!("{text}{path}: large files differ\n");
    }
    let difference = similar::TextDiff::from_lines(old, new);
    let (old, new) = (header(local_file, "here"), header(remote_file, "there"));
    let unified = difference
        .unified_diff()
        .context_radius(3)
        .header(&old, &new)
        .to_string();
    // An empty file that exists on only one side has no differing lines, so print just the header.
    text + &if unified.is_empty() {
        format!("--- {old}\n+++ {new}\n")
    } else {
        unified
    }
}

#[cfg(test)]
#[path = "tests/push.rs"]
mod tests;
