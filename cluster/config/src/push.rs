//! Transfers the configuration to another node: `cluster.toml` and the module directories, without
//! any keys.
//!
//! A received configuration replaces the previous one atomically. It is written to a new directory
//! next to the old one, validated like any other configuration, and then exchanged with it. Files
//! that are never transferred (keys, hidden files and everything next to `cluster.toml`) are
//! preserved. Modes and owners are transferred, but never widen the access to a file.

mod candidate;
mod in_place;
mod private_key;
mod staging;

pub use candidate::Candidate;

use super::access::{Access, Accounts, LocalAccess, Owner, restrict_settings_mode};
use super::load::{
    self, CLUSTER_FILE, MODULE_FILE, MODULES_DIR, list_module_files, list_module_names,
};
use super::{Cluster, Problem, Quorum, limits, parse};
use crate::lookup::none_if_missing;
use private_key::contains_private_key;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use serde::{Deserialize, Serialize};
use staging::{Staging, set_dir_access};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Component, Path, PathBuf};
use std::sync::{Mutex, PoisonError};

/// Serialises installations, which share their staging directory.
static INSTALL_LOCK: Mutex<()> = Mutex::new(());

/// A file of the configuration, as it is sent to another node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileImage {
    /// The path relative to the configuration directory.
    pub path: String,
    /// The permission bits.
    pub mode: u32,
    /// The file's content.
    #[serde(with = "serde_bytes")]
    pub bytes: Vec<u8>,
    /// The owner. Without one, the file belongs to the user who installs it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<Owner>,
    /// The access to the directories above the file, from its parent to the configuration
    /// directory. Missing entries count as mode 0755.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub parents: Vec<Access>,
}

impl FileImage {
    /// Returns the module to which the file belongs, or `None` for `cluster.toml`.
    pub fn module_name(&self) -> Option<&str> {
        self.path.split('/').nth(1)
    }

    /// Returns the access to the file and to each directory above it. The last path is empty.
    fn list_access(&self) -> Vec<(&Path, Access)> {
        let file = Access {
            mode: self.mode,
            owner: self.owner.clone(),
        };
        let unstated = std::iter::repeat(Access {
            mode: 0o755,
            owner: None,
        });
        let stated = std::iter::once(file).chain(self.parents.iter().cloned());
        let paths = Path::new(&self.path).ancestors();
        paths.zip(stated.chain(unstated)).collect()
    }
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
///
/// # Errors
/// Also fails if `cluster.toml` or a `module.toml` contains a private key.
pub fn pack_config_dir(dir: &Path) -> Result<Vec<FileImage>, PushError> {
    let (mut images, mut accounts) = (Vec::new(), Accounts::default());
    for path in list_config_files(dir)? {
        let image = read_file_for_transfer(dir, &path, &mut accounts)?;
        if !contains_private_key(&image.bytes) {
            images.push(image);
        } else if is_settings_file(&path) {
            return Err(file_refused_error(
                path,
                "it contains a private key, which is never sent: move the key to a separate file, \
                 and install that on each node",
            ));
        }
    }
    images.sort_by(|a, b| a.path.cmp(&b.path));
    check_size_limits(&images)?;
    Ok(images)
}

/// Returns the revision of a configuration: a digest of the paths, execute bits and contents of its
/// files. Owners and other modes are omitted, because they may differ between nodes.
pub fn compute_revision(images: &[FileImage]) -> String {
    let mut hasher = blake3::Hasher::new();
    for image in images {
        hasher
            .update(blake3::hash(image.path.as_bytes()).as_bytes())
            .update(&[u8::from(image.mode & 0o100 != 0)])
            .update(blake3::hash(&image.bytes).as_bytes());
    }
    hasher.finalize().to_hex()[..16].to_owned()
}

/// Returns the files in a module's directory that are not sent because they contain a private key.
/// Unreadable files are skipped.
pub fn list_private_keys(module_dir: &Path) -> Vec<PathBuf> {
    let files = list_module_files(module_dir).unwrap_or_default();
    files
        .into_iter()
        .map(|(path, _)| module_dir.join(path))
        .filter(|path| read_limited(path).is_ok_and(|bytes| contains_private_key(&bytes)))
        .collect()
}

/// Returns the relative paths of `cluster.toml` and the files of all modules.
fn list_config_files(dir: &Path) -> Result<Vec<PathBuf>, PushError> {
    let mut paths = vec![PathBuf::from(CLUSTER_FILE)];
    for name in list_module_names(dir).map_err(|problem| PushError::Invalid(vec![problem]))? {
        let directory = Path::new(MODULES_DIR).join(name);
        let files = list_module_files(&dir.join(&directory))
            .map_err(|err| file_refused_error(&directory, format!("found {err}")))?;
        paths.extend(files.into_iter().map(|(path, _)| directory.join(path)));
    }
    Ok(paths)
}

/// Returns true if the relative `path` is `cluster.toml` or a module's `module.toml`.
fn is_settings_file(path: &Path) -> bool {
    path == Path::new(CLUSTER_FILE)
        || (path.ends_with(MODULE_FILE) && path.components().count() == 3)
}

/// Reads a file, up to one byte more than can be pushed.
fn read_limited(path: &Path) -> Result<Vec<u8>, PushError> {
    let mut bytes = Vec::new();
    let file = File::open(path).map_err(io_error("open", path))?;
    file.take(limits::MAX_PUSH_FILE_BYTES + 1)
        .read_to_end(&mut bytes)
        .map_err(io_error("read", path))?;
    Ok(bytes)
}

fn read_file_for_transfer(
    dir: &Path,
    path: &Path,
    accounts: &mut Accounts,
) -> Result<FileImage, PushError> {
    let name = path
        .to_str()
        .ok_or_else(|| file_refused_error(path, "the name is not valid UTF-8: rename the file"))?;
    let bytes = read_limited(&dir.join(path))?;
    let mut read_access = |path: &Path| {
        let path = dir.join(path);
        let access = LocalAccess::read(&path).map_err(io_error("stat", &path))?;
        Ok::<_, PushError>(accounts.describe(access))
    };
    let Access { mut mode, owner } = read_access(path)?;
    if is_settings_file(path) {
        // The file may be so new that the daemon has not restricted it yet.
        mode = restrict_settings_mode(mode);
    }
    let parents = path.ancestors().skip(1).map(read_access);
    Ok(FileImage {
        path: name.into(),
        mode,
        bytes,
        owner,
        parents: parents.collect::<Result<_, _>>()?,
    })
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
///
/// If `dir` is a mount point, the backup is `.previous` inside it, and an installation that a crash
/// interrupts is completed by [`finish_interrupted_install`].
///
/// A node receives `keys` only when it joins the cluster by invitation. They are placed next to
/// `cluster.toml` and replace files of the same name.
pub fn install_config_with_keys(
    dir: &Path,
    images: &[FileImage],
    keys: &[FileImage],
) -> Result<(), PushError> {
    install(dir, images, keys, QuorumCheck::Enforced)
}

/// Like [`install_config_with_keys`], for files that the caller has validated with a [`Candidate`]
/// or that were in use before. They may lack the current `[quorum]`.
pub fn install_validated_config(dir: &Path, images: &[FileImage]) -> Result<(), PushError> {
    install(dir, images, &[], QuorumCheck::Skipped)
}

/// Returns the directory in which an installation keeps the files that it has replaced in `dir`.
pub fn find_previous_dir(dir: &Path) -> PathBuf {
    let dir = dir.canonicalize().unwrap_or_else(|_| dir.into());
    match in_place::is_mount_point(&dir) {
        true => dir.join(in_place::PREVIOUS),
        false => PathBuf::from(format!("{}.previous", dir.display())),
    }
}

/// Whether an installation protects the node's quorum against an accidental change.
#[derive(Clone, Copy, PartialEq, Eq)]
enum QuorumCheck {
    Enforced,
    Skipped,
}

fn install(
    dir: &Path,
    images: &[FileImage],
    keys: &[FileImage],
    check: QuorumCheck,
) -> Result<(), PushError> {
    check_size_limits(images)?;
    validate_paths(images)?;
    validate_key_files(keys)?;
    let dir = dir.canonicalize().map_err(io_error("find", dir))?;
    let _guard = INSTALL_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    in_place::finish_commit(&dir)?;
    let (Some(parent), Some(name)) = (dir.parent(), dir.file_name()) else {
        return Err(file_refused_error(
            &dir,
            "the root directory cannot be replaced: use a dedicated configuration directory",
        ));
    };
    if in_place::is_mount_point(&dir) {
        return in_place::install(&dir, images, keys, check);
    }
    let beside = |before: &str, after: &str| {
        let mut sibling = OsString::from(before);
        sibling.push(name);
        sibling.push(after);
        parent.join(sibling)
    };
    let (next, previous) = (beside(".", ".next"), beside("", ".previous"));
    remove_dir_if_exists(&next)?;
    let result = populate_new_config_dir(&dir, &next, images, keys)
        .and_then(|()| validate_config(&dir, &next, check))
        .and_then(|()| {
            let exchanged = renameat_with(CWD, &next, CWD, &dir, RenameFlags::EXCHANGE);
            exchanged.map_err(|error| io_error("atomically replace", &dir)(error.into()))
        });
    if let Err(error) = result {
        let _ = fs::remove_dir_all(&next);
        return Err(error);
    }
    flush_dir(parent)?;
    // The backup must not expose files whose access the new configuration restricts.
    set_dir_access(&next, LocalAccess::from_mode(0o700))?;
    remove_dir_if_exists(&previous)?;
    fs::rename(&next, &previous)
        .map_err(io_error("save the previous configuration as", &previous))?;
    flush_dir(parent)
}

/// Completes an installation in a mount point that a crash has interrupted. Call this before
/// loading the configuration at startup.
pub fn finish_interrupted_install(dir: &Path) -> Result<(), PushError> {
    let _guard = INSTALL_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    in_place::finish_commit(dir)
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
            || !contains_private_key(&key.bytes)
            || keys[..*at].iter().any(|earlier| earlier.path == key.path)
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
        path: name.into(),
        mode: 0o600,
        bytes: read_limited(path)?,
        ..FileImage::default()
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
    let mut staging = Staging::create(dir, next, images, keys)?;
    staging.link_top_level_files(keys)?;
    set_dir_access(next, staging.finish()?)
}

/// Returns the reason to reject a configuration that would break this node's quorum. Omitting
/// `[quorum]` must not silently remove it. Keys are not transferred, so a newly configured witness
/// needs its key file to be present already.
fn reason_to_reject_quorum_change(
    dir: &Path,
    staged: &Path,
    next: &Cluster,
) -> Option<&'static str> {
    // In a mount point, the local files stay in `dir`.
    let exists = |file: &Path| {
        file.exists()
            || file
                .strip_prefix(staged)
                .is_ok_and(|path| dir.join(path).exists())
    };
    let current = load::load_cluster(dir).ok().and_then(|old| old.quorum);
    match (&current, &next.quorum) {
        // A tiebreaker from `init` must not keep a machine from joining.
        (Some(Quorum::Tiebreaker { .. }), None) => None,
        (Some(_), None) => Some(
            "the received configuration has no [quorum], but this node has one: invite the other \
             node from this one instead",
        ),
        (Some(Quorum::Witness { .. }), Some(Quorum::Witness { .. })) => None,
        (_, Some(Quorum::Witness { key_file, .. })) if !exists(key_file) => Some(
            "the received configuration uses a witness whose key this node lacks, so the daemon \
             would not start: run `understudy invite` on the node that has the key, and \
             `understudy join ADDRESS CODE --replace` on this node",
        ),
        _ => None,
    }
}

/// Checks that the received configuration loads on this node. Problems are reported with the files'
/// final paths.
fn validate_config(dir: &Path, next: &Path, check: QuorumCheck) -> Result<(), PushError> {
    let problems: Vec<Problem> = match load::load_cluster_and_modules(next) {
        Err(problems) => problems,
        Ok((cluster, modules)) => {
            if check == QuorumCheck::Enforced
                && let Some(reason) = reason_to_reject_quorum_change(dir, next, &cluster)
            {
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

/// Returns the attributes of `path`, or `None` if it is missing.
fn stat(path: &Path) -> Result<Option<fs::Metadata>, PushError> {
    none_if_missing(path.metadata()).map_err(io_error("stat", path))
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
    let mut text: String = paths
        .into_iter()
        .map(|path| diff_file(path, local_files.get(path), remote_files.get(path)))
        .collect();
    for (path, here, there) in list_access_differences(local, remote) {
        // `diff_file` has reported a difference in the owner's execute permission.
        if (here.mode ^ there.mode) & 0o100 == 0 {
            text += &format!("{path}: {here} here, {there} there\n");
        }
    }
    text
}

/// Returns the files and subdirectories that exist in both configurations with a different mode or
/// owner, each with its access in `first` and in `second`.
pub fn list_access_differences(
    first: &[FileImage],
    second: &[FileImage],
) -> Vec<(String, Access, Access)> {
    let [first, mut second] = [first, second].map(|images| {
        let all = images.iter().flat_map(FileImage::list_access);
        all.collect::<BTreeMap<&Path, Access>>()
    });
    second.remove(Path::new(""));
    let compare = |(path, access): (&Path, Access)| {
        let other = second.remove(path).filter(|other| *other != access)?;
        Some((path.display().to_string(), access, other))
    };
    first.into_iter().filter_map(compare).collect()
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
