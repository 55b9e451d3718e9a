//! Checks that every version of a file that must survive still exists, either in a replica or in
//! one of its conflict copies. Shares no code with the product.

use std::fs;
use std::path::{Path, PathBuf};

/// File versions, each a path relative to the replicated directory and its content.
#[derive(Clone, Debug, Default)]
pub struct Versions(Vec<(PathBuf, Vec<u8>)>);

impl Versions {
    /// Reads all regular files below `root`, except those in `.understudy`.
    pub fn read_from_tree(root: &Path) -> Versions {
        let (mut versions, mut pending) = (Vec::new(), vec![PathBuf::new()]);
        while let Some(directory) = pending.pop() {
            for entry in fs::read_dir(root.join(&directory)).expect("list a directory") {
                let entry = entry.expect("read a directory entry");
                let path = directory.join(entry.file_name());
                let kind = entry.file_type().expect("read a file type");
                if kind.is_file() {
                    versions.push((path, fs::read(entry.path()).expect("read a file")));
                } else if kind.is_dir() && path != Path::new(".understudy") {
                    pending.push(path);
                }
            }
        }
        Versions(versions)
    }

    /// Returns the paths of the versions that are in none of `trees`.
    pub fn find_missing_from(&self, trees: &[PathBuf]) -> Vec<&Path> {
        let is_in = |tree: &PathBuf, path: &Path, content: &[u8]| {
            fs::read(tree.join(path)).is_ok_and(|found| found == content)
        };
        self.0
            .iter()
            .filter(|(path, content)| !trees.iter().any(|tree| is_in(tree, path, content)))
            .map(|(path, _)| path.as_path())
            .collect()
    }

    /// Panics unless every version is in the tree `root`.
    #[track_caller]
    pub fn assert_all_in_tree(&self, root: &Path) {
        let missing = self.find_missing_from(&[root.to_owned()]);
        assert!(missing.is_empty(), "not in {}: {missing:?}", root.display());
    }

    /// Panics unless every version is in the replica `root` or in one of its conflict copies.
    #[track_caller]
    pub fn assert_in_replica_or_conflict_copy(&self, root: &Path) {
        let mut trees = list_conflict_copies(root);
        trees.push(root.to_owned());
        let missing = self.find_missing_from(&trees);
        assert!(
            missing.is_empty(),
            "lost in {}: {missing:?}",
            root.display()
        );
    }
}

/// Returns the trees of the conflict copies in the replica `root`. One without a manifest does not
/// count, because the next start removes it.
pub fn list_conflict_copies(root: &Path) -> Vec<PathBuf> {
    fs::read_dir(root.join(".understudy/conflicts"))
        .into_iter()
        .flatten()
        .map(|entry| entry.expect("read a directory entry").path())
        .filter(|copy| copy.join("manifest.json").exists())
        .map(|copy| copy.join("tree"))
        .collect()
}

/// Writes each file below `root`, with content that is unique to its path and `label`.
pub fn write_files_with_unique_content(root: &Path, label: &str, paths: &[&str]) {
    for path in paths {
        let file = root.join(path);
        fs::create_dir_all(file.parent().expect("a parent")).expect("create a directory");
        fs::write(file, format!("{label} {path}\n").repeat(500)).expect("write a file");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_file_versions_are_detected() {
        let lab = crate::lab::Lab::new("survivors");
        let root = lab.dir.as_path();
        write_files_with_unique_content(root, "old", &["a", "d/b", "d/c"]);
        let versions = Versions::read_from_tree(root);
        versions.assert_all_in_tree(root);
        fs::remove_file(root.join("a")).expect("remove");
        write_files_with_unique_content(root, "new", &["d/b"]);
        let mut missing = versions.find_missing_from(&[root.to_owned()]);
        missing.sort();
        assert_eq!(missing, [Path::new("a"), Path::new("d/b")]);

        let copy = root.join(".understudy/conflicts/1");
        write_files_with_unique_content(&copy.join("tree"), "old", &["a", "d/b"]);
        assert!(list_conflict_copies(root).is_empty());
        fs::write(copy.join("manifest.json"), "{}").expect("write");
        versions.assert_in_replica_or_conflict_copy(root);
    }
}
