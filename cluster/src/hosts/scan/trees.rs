//! Adds the *trees* of the modules to an inventory: their installations and web roots.
//!
//! No administrator has asked for them, and they can be huge. A tree that does not fit therefore
//! becomes one difference, instead of failing the whole scan.

use super::ScanError;
use super::accounts::AccountTables;
use super::files::{self, ContentCache, build_unreadable_entry};
use super::software::{Installed, PackagedFiles, list_packaged_files};
use crate::hosts::limits;
use cluster_api::hosts::{Inventory, is_below_any};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

const TOO_LARGE: &str = "it has too many files; list large directories in `local_paths`";

#[derive(Default)]
struct Tree {
    /// `None` until the package manager has been asked.
    packaged: Option<PackagedFiles>,
    /// True if its packages have too many files even to list them.
    is_huge: bool,
    digests: ContentCache,
}

#[derive(Default)]
pub struct TreeCache {
    /// The packages for which [`Tree::packaged`] is valid.
    installed: Arc<Installed>,
    trees: BTreeMap<PathBuf, Tree>,
}

impl TreeCache {
    /// Adds the trees at `roots` to `inventory`, whose existing entries are kept.
    pub fn scan(
        &mut self,
        roots: &BTreeSet<PathBuf>,
        installed: &Arc<Installed>,
        accounts: &AccountTables,
        inventory: &mut Inventory,
    ) -> Result<(), ScanError> {
        self.trees.retain(|root, _| roots.contains(root));
        if !Arc::ptr_eq(&self.installed, installed) {
            self.installed = installed.clone();
            for tree in self.trees.values_mut() {
                tree.packaged = None;
                tree.is_huge = false;
            }
        }

        for root in roots {
            if is_below_any(root, &inventory.roots) {
                continue;
            }
            let tree = self.trees.entry(root.clone()).or_default();
            if tree.is_huge {
                mark_too_large(root, inventory);
                continue;
            }

            match tree.scan(root, installed, accounts, inventory) {
                Err(ScanError::TooLong(_)) => {
                    tree.is_huge = true;
                    mark_too_large(root, inventory);
                }
                Err(ScanError::TooManyFiles(_)) => mark_too_large(root, inventory),
                result => result?,
            }
        }
        Ok(())
    }
}

impl Tree {
    fn scan(
        &mut self,
        root: &Path,
        installed: &Installed,
        accounts: &AccountTables,
        inventory: &mut Inventory,
    ) -> Result<(), ScanError> {
        if self.packaged.is_none()
            && let Some(manager) = installed.software.manager
        {
            self.packaged = Some(list_packaged_files(manager, root)?);
        }

        let context = files::Context {
            skipped: &inventory.skipped,
            accounts,
            packaged: self.packaged.get_or_insert_default(),
        };
        let max_files = limits::MAX_FILES.saturating_sub(inventory.files.len());
        let files = files::scan_tree(root, max_files, &context, &mut self.digests)?;

        inventory.roots.insert(root.to_owned());
        for (path, entry) in files {
            inventory.files.entry(path).or_insert(entry);
        }
        Ok(())
    }
}

/// Records the error under the name `ROOT/*`. The files in the tree that a module names are still
/// compared and copied, which an error for `root` itself would prevent.
fn mark_too_large(root: &Path, inventory: &mut Inventory) {
    let name = root.join("*");
    let entry = build_unreadable_entry(TOO_LARGE.into());
    inventory.roots.insert(name.clone());
    inventory.files.insert(name, entry);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hosts::compare::{Host, Hosts, list_differences};
    use crate::hosts::scan::software::SoftwareCache;
    use std::fs;

    fn scan(root: &Path, installed: &Arc<Installed>) -> Inventory {
        let mut inventory = Inventory::default();
        let roots = BTreeSet::from([root.to_owned()]);
        let accounts = AccountTables::default();
        let result = TreeCache::default().scan(&roots, installed, &accounts, &mut inventory);
        result.unwrap();
        inventory
    }

    fn compare(one: &Inventory, other: &Inventory) -> Vec<String> {
        let [local, peer] =
            [("a", one), ("b", other)].map(|(name, inventory)| Host { name, inventory });
        let differences = list_differences(Hosts { local, peer }).into_iter();
        Vec::from_iter(differences.map(|it| format!("{} {}", it.subject, it.text)))
    }

    /// Regression test: a plug-in that was added to an installation was not compared.
    #[test]
    fn added_file_is_a_difference_unless_it_is_generated() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        let before = scan(dir.path(), &Arc::default());

        fs::create_dir(at("__pycache__")).unwrap();
        for name in ["__pycache__/a", "server.log.1", "plugin.py"] {
            fs::write(at(name), "").unwrap();
        }
        let after = scan(dir.path(), &Arc::default());
        let expected = format!("{} only on b", at("plugin.py").display());
        assert_eq!(compare(&before, &after), [expected]);
    }

    #[test]
    fn tree_that_is_too_large_on_one_host_is_one_difference() {
        let dir = tempfile::tempdir().unwrap();
        let at = |number: usize| dir.path().join(number.to_string());
        fs::write(at(0), "").unwrap();
        let small = scan(dir.path(), &Arc::default());

        for number in 1..limits::MAX_FILES {
            std::os::unix::fs::symlink("0", at(number)).unwrap();
        }
        let large = scan(dir.path(), &Arc::default());
        let root = dir.path().display();
        let expected = format!("{root}/* cannot be examined on b: {TOO_LARGE}");
        assert_eq!(compare(&small, &large), [expected]);
    }

    #[test]
    fn unmodified_files_and_links_belong_to_their_package() {
        // Debian's `base-files` has both here.
        let root = Path::new("/usr/share/common-licenses");
        if !root.exists() {
            return;
        }
        let installed = SoftwareCache::default().read().unwrap();
        let files = scan(root, &installed).files;
        for name in ["GPL", "GPL-3"] {
            let package = files[&root.join(name)].package.as_deref();
            assert_eq!(package, Some("base-files"), "{name}");
        }

        let packaged = list_packaged_files(installed.software.manager.unwrap(), root).unwrap();
        assert!(packaged[&root.join("GPL-3")].md5.is_some());
    }
}
