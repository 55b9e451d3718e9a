//! Loads received files as if they were installed, without changing the configuration.

use super::staging::Staging;
use super::{
    FileImage, INSTALL_LOCK, PushError, check_size_limits, remove_dir_if_exists, validate_paths,
};
use crate::load::{self, CLUSTER_FILE, MODULE_FILE, MODULES_DIR};
use crate::{Cluster, Module, Problem};
use std::path::{Path, PathBuf};
use std::sync::{MutexGuard, PoisonError};

/// The hidden directory, within the configuration directory, that holds the received files.
const CANDIDATE_DIR: &str = ".candidate";

/// A configuration that may be installed in a directory. No installation runs while it exists.
pub struct Candidate {
    dir: PathBuf,
    /// The directory in which the files are now.
    files_dir: PathBuf,
    _lock: MutexGuard<'static, ()>,
}

impl Candidate {
    /// Returns the files that are installed in the absolute `dir`.
    pub fn installed(dir: &Path) -> Candidate {
        Candidate {
            dir: dir.into(),
            files_dir: dir.into(),
            _lock: INSTALL_LOCK.lock().unwrap_or_else(PoisonError::into_inner),
        }
    }

    /// Writes `images` to a temporary directory, together with the local files of the modules.
    pub fn stage(dir: &Path, images: &[FileImage]) -> Result<Candidate, PushError> {
        check_size_limits(images)?;
        validate_paths(images)?;
        let mut candidate = Candidate::installed(dir);
        candidate.files_dir = dir.join(CANDIDATE_DIR);
        remove_dir_if_exists(&candidate.files_dir)?;
        Staging::create(dir, &candidate.files_dir, images, &[])?;
        Ok(candidate)
    }

    /// Returns true if the files are the installed ones.
    pub fn is_installed(&self) -> bool {
        self.dir == self.files_dir
    }

    /// Loads `cluster.toml`, with the paths that it has after the installation.
    pub fn load_cluster(&self) -> Result<Cluster, Vec<Problem>> {
        load::read_cluster_file(&self.files_dir.join(CLUSTER_FILE), &self.dir, &[])
    }

    /// Loads all modules, with the paths that they have after the installation.
    pub fn load_modules(&self, cluster: &Cluster) -> Result<Vec<Module>, Vec<Problem>> {
        let names = load::list_module_names(&self.files_dir).map_err(|problem| vec![problem])?;
        let load = |name: &String| {
            let [files_dir, dir] =
                [&self.files_dir, &self.dir].map(|dir| dir.join(MODULES_DIR).join(name));
            load::read_module_file(&files_dir.join(MODULE_FILE), &dir, cluster)
        };
        names.iter().map(load).collect()
    }

    /// Validates the files, including the conflicts between modules. The modules in the result
    /// refer to the current location of their scripts, so that a check finds them.
    ///
    /// # Errors
    /// Returns all problems, with the paths that the files have after the installation.
    pub fn validate(&self) -> Result<Vec<Module>, Vec<Problem>> {
        let (mut valid, mut problems) = (Vec::new(), Vec::new());
        match load::load_cluster_and_modules(&self.files_dir) {
            Ok((_, modules)) => modules.into_iter().for_each(|(_, module)| match module {
                Ok(module) => valid.push(module),
                Err(found) => problems.extend(found),
            }),
            Err(found) => problems = found,
        }
        for problem in &mut problems {
            if let Ok(path) = problem.file.strip_prefix(&self.files_dir) {
                problem.file = self.dir.join(path);
            }
        }
        match problems.is_empty() {
            true => Ok(valid),
            false => Err(problems),
        }
    }
}

impl Drop for Candidate {
    fn drop(&mut self) {
        if !self.is_installed() {
            // The next candidate removes whatever remains.
            let _ = remove_dir_if_exists(&self.files_dir);
        }
    }
}
