//! Reports what `config apply` deliberately does not reproduce on another node.

use cluster_config::load::{MODULES_DIR, list_module_names};
use cluster_config::push::{self, FileImage};
use std::path::{Path, PathBuf};

/// Returns a note for each file in the modules of `dir` that is not sent.
pub(super) fn list_withheld_files(dir: &Path) -> Vec<String> {
    let describe = |path: PathBuf| {
        let file = path.strip_prefix(dir).unwrap_or(&path).display();
        format!("{file}: not sent, because it contains a private key; install it on each node")
    };
    list_module_names(dir)
        .unwrap_or_default()
        .iter()
        .flat_map(|name| push::list_private_keys(&dir.join(MODULES_DIR).join(name)))
        .map(describe)
        .collect()
}

/// Returns a note for each of the `received` files that was installed in `dir` with another mode or
/// owner.
pub(super) fn list_restricted_files(dir: &Path, received: &[FileImage]) -> Vec<String> {
    let installed = push::pack_config_dir(dir).unwrap_or_default();
    push::list_access_differences(received, &installed)
        .into_iter()
        .filter(|(_, sent, _)| sent.owner.is_some())
        .map(|(file, sent, actual)| {
            format!(
                "{file}: installed with {actual} instead of {sent}, because a copy never widens \
                 access; if more access is needed, run chmod or chown on that node"
            )
        })
        .collect()
}
