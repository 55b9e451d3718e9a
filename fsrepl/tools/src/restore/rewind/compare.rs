//! Finds the names, files and directories that differ between two points. It lists every directory,
//! but opens only the objects that have changed, and reads no content.

use crate::restore::RESERVED_NAMES;
use fsrepl::apply::Exclude;
use fsrepl::preserve::snapshot::frozen::{FrozenEntry, FrozenObject, FrozenTree, ViewError};
use fsrepl::ranges::RangeSet;
use rustix::fs::FileType;
use std::collections::BTreeMap;
use std::ffi::{CString, OsStr};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// The space that a name or a small file is assumed to need, in bytes.
const BLOCK: u64 = 4096;

/// The two versions of one directory. Every pair in this module has the original one first.
pub struct Trees {
    pub original: FrozenTree,
    pub rewound: FrozenTree,
}

impl Trees {
    pub(super) fn both(&self) -> [&FrozenTree; 2] {
        [&self.original, &self.rewound]
    }

    /// Returns true if either version has the relative `path`.
    pub fn has_path(&self, path: &Path) -> io::Result<bool> {
        Ok(self.look_up(path)?.iter().any(Option::is_some))
    }

    /// Returns the symbolic link at or above the relative `path` that both versions share. A rewind
    /// of `path` would not follow it, and so would change nothing.
    pub fn find_unchanged_link<'a>(&self, path: &'a Path) -> io::Result<Option<&'a Path>> {
        for prefix in path.ancestors() {
            if let [Some(original), Some(rewound)] = self.look_up(prefix)?
                && original == rewound
                && rewound.1 == FileType::Symlink
            {
                return Ok(Some(prefix));
            }
        }
        Ok(None)
    }

    fn look_up(&self, path: &Path) -> io::Result<[Option<(u64, FileType)>; 2]> {
        let look_up = |tree| look_up(tree, path).map_err(to_io_error);
        Ok([look_up(&self.original)?, look_up(&self.rewound)?])
    }
}

/// Returns the inode number and the type of the object at `path`, without following links.
fn look_up(tree: &FrozenTree, path: &Path) -> Result<Option<(u64, FileType)>, ViewError> {
    let mut object = tree.root().clone();
    let mut kind = FileType::Directory;
    for name in path {
        if !kind.is_dir() {
            return Ok(None);
        }
        match tree.look_up(&object, &fsrepl::os::sys::to_cstring(name)?)? {
            Some(entry) => object = entry,
            None => return Ok(None),
        }
        kind = FileType::from_raw_mode(tree.stat(&object)?.st_mode);
    }
    Ok(Some((object.inode, kind)))
}

#[derive(Clone)]
pub(super) struct Node {
    pub object: FrozenObject,
    pub is_directory: bool,
}

/// The object at one path in each version.
pub(super) type Nodes = [Option<Node>; 2];

/// An object other than a directory.
#[derive(Default)]
pub(super) struct ChangedFile {
    /// The object in each version that has it.
    pub versions: [Option<FrozenObject>; 2],
    /// One of its paths in the original version.
    pub path: Option<PathBuf>,
    /// True if the versions differ in one of its names.
    pub is_renamed: bool,
}

#[derive(Clone, Copy)]
pub struct Options {
    /// True if files are not shortened, as for the image of a volume that has grown.
    pub keeps_sizes: bool,
    /// False if the copy omits the original content.
    pub is_reversible: bool,
}

/// The differences of one directory. Parents precede their entries.
pub struct Difference<'a> {
    pub(super) trees: &'a Trees,
    pub(super) options: Options,
    /// The paths that lead to different objects, unless both are directories.
    pub(super) names: Vec<(PathBuf, Nodes)>,
    pub(super) directories: Vec<(PathBuf, Nodes)>,
    /// By inode number.
    pub(super) files: BTreeMap<u64, ChangedFile>,
}

pub(super) fn to_io_error(err: ViewError) -> io::Error {
    match err {
        ViewError::Lost(reason) => {
            io::Error::other(format!("the point was lost, because {reason}"))
        }
        other => io::Error::other(other),
    }
}

impl<'a> Difference<'a> {
    /// Compares `paths`, which are relative. The empty path selects everything.
    pub fn find(
        trees: &'a Trees,
        exclude: &Exclude,
        paths: &[PathBuf],
        options: Options,
    ) -> io::Result<Difference<'a>> {
        let mut difference = Difference {
            trees,
            options,
            names: Vec::new(),
            directories: Vec::new(),
            files: BTreeMap::new(),
        };
        let roots = trees.both().map(|tree| {
            Some(Node {
                object: tree.root().clone(),
                is_directory: true,
            })
        });
        let is_selected = |path: &Path| paths.iter().any(|it| path.starts_with(it));
        let is_relevant = |path: &Path| {
            let is_reserved = RESERVED_NAMES.iter().any(|name| path == Path::new(name));
            let is_on_the_way = paths.iter().any(|it| it.starts_with(path));
            (is_on_the_way || is_selected(path)) && !is_reserved && !exclude.matches_path(path)
        };

        let mut pending = vec![(PathBuf::new(), roots)];
        while let Some((path, nodes)) = pending.pop() {
            let entries = difference.list_entries(&path, &nodes, &is_relevant);
            pending.extend(entries.map_err(to_io_error)?);
            if is_selected(&path) {
                difference.add(path, nodes).map_err(to_io_error)?;
            } else {
                difference.add_parent(path, nodes)?;
            }
        }
        Ok(difference)
    }

    /// Returns the entries of `dirs` that may differ, or have something below them that does.
    fn list_entries(
        &self,
        path: &Path,
        dirs: &Nodes,
        is_relevant: &dyn Fn(&Path) -> bool,
    ) -> Result<Vec<(PathBuf, Nodes)>, ViewError> {
        let trees = self.trees.both();
        let mut listed = BTreeMap::<CString, [Option<FrozenEntry>; 2]>::new();
        for (side, dir) in dirs.iter().enumerate() {
            if let Some(dir) = dir.as_ref().filter(|node| node.is_directory) {
                for entry in trees[side].list(&dir.object)? {
                    let name = entry.name.clone();
                    listed.entry(name).or_default()[side] = Some(entry);
                }
            }
        }

        let mut found = Vec::new();
        for (name, entries) in listed {
            let path = path.join(OsStr::from_bytes(name.to_bytes()));
            if !is_relevant(&path) || self.is_unchanged_file(&entries)? {
                continue;
            }
            let mut nodes = Nodes::default();
            for side in 0..2 {
                if let (Some(dir), Some(entry)) = (&dirs[side], &entries[side]) {
                    let object = trees[side].look_up(&dir.object, &name)?;
                    nodes[side] = Some(Node {
                        object: object.ok_or(rustix::io::Errno::NOENT)?,
                        is_directory: entry.kind == FileType::Directory,
                    });
                }
            }
            found.push((path, nodes));
        }
        Ok(found)
    }

    fn is_unchanged_file(&self, entries: &[Option<FrozenEntry>; 2]) -> Result<bool, ViewError> {
        let [Some(original), Some(rewound)] = entries else {
            return Ok(false);
        };
        Ok(original.inode == rewound.inode
            && rewound.kind != FileType::Directory
            && !self.trees.rewound.may_have_changed(rewound.inode)?)
    }

    fn add(&mut self, path: PathBuf, nodes: Nodes) -> Result<(), ViewError> {
        let (is_same_object, are_directories) = match &nodes {
            [Some(a), Some(b)] => (
                a.object.inode == b.object.inode && a.is_directory == b.is_directory,
                a.is_directory && b.is_directory,
            ),
            _ => (false, false),
        };

        for (side, node) in nodes.iter().enumerate() {
            let Some(node) = node.as_ref().filter(|node| !node.is_directory) else {
                continue;
            };
            let file = self.files.entry(node.object.inode).or_default();
            file.versions[side] = Some(node.object.clone());
            file.is_renamed |= !is_same_object;
            if side == 0 {
                file.path = Some(path.clone());
            }
        }

        if let Some(dir) = nodes.iter().flatten().find(|node| node.is_directory)
            && (!is_same_object || self.trees.rewound.may_have_changed(dir.object.inode)?)
        {
            self.directories.push((path.clone(), nodes.clone()));
        }
        if !is_same_object && !are_directories {
            self.names.push((path, nodes));
        }
        Ok(())
    }

    /// Adds a parent of a selected path. An existing one stays as it is.
    fn add_parent(&mut self, path: PathBuf, nodes: Nodes) -> io::Result<()> {
        match &nodes {
            [None, Some(rewound)] if rewound.is_directory => {
                self.add(path, nodes).map_err(to_io_error)
            }
            [Some(original), Some(rewound)] if rewound.is_directory && !original.is_directory => {
                Err(io::Error::other(format!(
                    "{} is no longer a directory; rewind that path too",
                    path.display()
                )))
            }
            _ => Ok(()),
        }
    }

    /// Returns the ranges in which the versions of a regular file may differ.
    pub(super) fn list_ranges(&self, versions: [&FrozenObject; 2]) -> Result<RangeSet, ViewError> {
        let rewound = self.trees.rewound.open_file(versions[1])?;
        let mut ranges = self.trees.rewound.list_changed_ranges(&rewound)?;

        let original_size = self.trees.original.stat(versions[0])?.st_size as u64;
        if !self.options.keeps_sizes && original_size > rewound.size() {
            ranges.add(rewound.size(), original_size);
        }
        Ok(ranges)
    }

    /// Returns an upper estimate of the space that the rewind needs on each node, in bytes.
    pub fn estimate_space(&self) -> io::Result<u64> {
        let mut bytes = self.names.len() as u64 * BLOCK;
        for file in self.files.values() {
            bytes += self.estimate_file(file).map_err(to_io_error)?;
        }
        Ok(bytes)
    }

    fn estimate_file(&self, file: &ChangedFile) -> Result<u64, ViewError> {
        let Some(rewound) = &file.versions[1] else {
            return Ok(0);
        };
        let stat = self.trees.rewound.stat(rewound)?;
        let rewound_bytes = stat.st_blocks as u64 * 512;
        let Some(original) = &file.versions[0] else {
            return Ok(rewound_bytes);
        };
        if FileType::from_raw_mode(stat.st_mode) != FileType::RegularFile {
            return Ok(0);
        }

        let ranges = self.list_ranges([original, rewound])?;
        let changed: u64 = ranges.iter().map(|(from, to)| to - from).sum();
        let original_bytes = self.trees.original.stat(original)?.st_blocks as u64 * 512;
        if !self.options.is_reversible {
            // The points are given up before the file lacks space.
            return Ok(changed.min(rewound_bytes) + rewound_bytes.saturating_sub(original_bytes));
        }
        // Each version is in the copy, and also in the file or in the points.
        Ok(2 * changed.min(original_bytes) + 2 * changed.min(rewound_bytes))
    }
}
