//! Reports what a `config push` has deliberately not reproduced on another node.

use crate::api::ConfigChange;
use cluster_config::load::{MODULES_DIR, list_module_names};
use cluster_config::push::{self, FileImage};
use std::path::Path;

/// Returns a note for each file in the modules of `dir` that is not sent.
pub(super) fn list_withheld_files(dir: &Path) -> Vec<ConfigChange> {
    let describe = |path: &Path| ConfigChange {
        file: path.strip_prefix(dir).unwrap_or(path).display().to_string(),
        change: "not sent, because it contains a private key; install it on each node".into(),
    };
    (list_module_names(dir).unwrap_or_default().iter())
        .flat_map(|name| push::list_private_keys(&dir.join(MODULES_DIR).join(name)))
        .map(|path| describe(&path))
        .collect()
}

/// Returns a note for each of the `received` files that was installed in `dir` with another mode or
/// owner.
pub(super) fn list_restricted_files(dir: &Path, received: &[FileImage]) -> Vec<ConfigChange> {
    let installed = push::pack_config_dir(dir).unwrap_or_default();
    push::list_access_differences(received, &installed)
        .into_iter()
        .filter(|(_, sent, _)| sent.owner.is_some())
        .map(|(file, sent, actual)| ConfigChange {
            file,
            change: format!(
                "installed with {actual} instead of {sent}, because a push never widens access; \
                 if more access is needed, run chmod or chown on that node"
            ),
        })
        .collect()
}
