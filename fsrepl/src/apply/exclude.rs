//! Paths that stay local: anchored patterns, `*` within a name, `**` across directories.

use globset::{GlobBuilder, GlobMatcher, GlobSet, GlobSetBuilder};
use rustix::fd::BorrowedFd;
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// The patterns of one replica.
#[derive(Clone, Debug, Default)]
pub struct Exclude {
    set: GlobSet,
    patterns: Vec<String>,
    /// The same by directory; none where a pattern cannot be taken apart.
    parts: Option<Vec<Vec<Segment>>>,
    /// Where the replicated directory is, for who sees more than that.
    top: PathBuf,
}

/// What a pattern says of one directory on the way.
#[derive(Clone, Debug)]
enum Segment {
    /// `**`: any number of them.
    Any,
    Named(GlobMatcher),
}

/// What the patterns say of everything below a directory: all of it is excluded, or these patterns have come so far.
#[derive(Debug, PartialEq, Eq)]
enum Below {
    All,
    Open(BTreeSet<(usize, usize)>),
}

/// A pattern by directory. None where an alternative reaches across directories.
fn parts(pattern: &str) -> Option<Vec<Segment>> {
    let part = |text: &str| match text {
        "**" => Some(Segment::Any),
        _ => GlobBuilder::new(text)
            .literal_separator(true)
            .build()
            .ok()
            .map(|glob| Segment::Named(glob.compile_matcher())),
    };
    pattern.split('/').map(part).collect()
}

impl Exclude {
    /// Compiles patterns; each begins with `/`, which stands for the replicated directory.
    ///
    /// # Errors
    /// The first pattern that is not anchored or is no glob, and what is wrong with it.
    pub fn new(patterns: &[String]) -> Result<Exclude, String> {
        let mut set = GlobSetBuilder::new();
        for pattern in patterns {
            let anchored = pattern.strip_prefix('/').ok_or_else(|| {
                format!(
                    "`{pattern}` must begin with `/`, which stands for the replicated directory"
                )
            })?;
            let glob = GlobBuilder::new(anchored).literal_separator(true).build();
            set.add(glob.map_err(|why| format!("`{pattern}`: {}", why.kind()))?);
        }
        let set = set.build().map_err(|why| why.to_string())?;
        let parts = patterns
            .iter()
            .map(|pattern| parts(pattern.trim_start_matches('/')))
            .collect();
        Ok(Exclude {
            set,
            patterns: patterns.to_vec(),
            parts,
            top: PathBuf::new(),
        })
    }

    /// Nothing is excluded.
    pub fn is_empty(&self) -> bool {
        self.patterns.is_empty()
    }

    /// As configured: the secondary needs them too.
    pub fn patterns(&self) -> &[String] {
        &self.patterns
    }

    /// Whether `name` in the directory `dir` (on the private mount) is excluded, by itself or with what it lies in.
    pub fn matches(&self, dir: BorrowedFd<'_>, name: &OsStr) -> bool {
        !self.is_empty() && self.covers_path(&self.path_of(dir).join(name))
    }

    /// Path of a directory (on the private mount) from the top of the replicated one.
    pub(super) fn path_of(&self, dir: BorrowedFd<'_>) -> PathBuf {
        let path = path_of(dir);
        path.strip_prefix(&self.top)
            .map(Path::to_owned)
            .unwrap_or(path)
    }

    /// The same patterns for a directory that is not mounted by itself.
    #[cfg(test)]
    pub fn beneath(&self, top: &Path) -> Exclude {
        Exclude {
            top: top.strip_prefix("/").unwrap().to_owned(),
            ..self.clone()
        }
    }

    /// Whether this path from the top of the directory, or one above it, is excluded.
    pub fn covers(&self, path: &str) -> bool {
        !self.is_empty() && self.covers_path(Path::new(path.trim_start_matches('/')))
    }

    /// The same for a relative path.
    pub fn covers_path(&self, path: &Path) -> bool {
        path.ancestors().any(|above| self.matches_path(above))
    }

    /// Whether a directory may be moved from one path to the other without a change of what is excluded below it.
    pub fn alike(&self, from: &Path, to: &Path) -> bool {
        let below = |path| self.parts.as_ref().map(|parts| below(parts, path));
        self.is_empty() || below(from).is_some_and(|from| Some(from) == below(to))
    }

    /// Whether this path from the top of the directory is excluded by name.
    pub fn matches_path(&self, path: &Path) -> bool {
        self.set.is_match(path)
    }
}

/// How far the patterns come along a path.
fn below(patterns: &[Vec<Segment>], path: &Path) -> Below {
    // Where `**` stands, what follows it may begin at once; at the end it wants one name more.
    let opened = |(number, mut at): (usize, usize)| {
        let parts = &patterns[number];
        let mut all = vec![(number, at)];
        while matches!(parts.get(at), Some(Segment::Any)) && at + 1 < parts.len() {
            at += 1;
            all.push((number, at));
        }
        all
    };
    let mut open: BTreeSet<_> = (0..patterns.len())
        .flat_map(|number| opened((number, 0)))
        .collect();
    for name in path {
        let mut next = BTreeSet::new();
        for (number, at) in open {
            let last = at + 1 == patterns[number].len();
            match &patterns[number][at] {
                Segment::Any if last => return Below::All,
                Segment::Any => next.extend(opened((number, at))),
                Segment::Named(glob) if !glob.is_match(name) => {}
                Segment::Named(_) if last => return Below::All,
                Segment::Named(_) => next.extend(opened((number, at + 1))),
            }
        }
        open = next;
    }
    Below::Open(open)
}

/// Path of a directory relative to the root of the private mount, as the kernel sees it.
fn path_of(dir: BorrowedFd<'_>) -> PathBuf {
    use rustix::fd::AsRawFd;
    let link = format!("/proc/self/fd/{}", dir.as_raw_fd());
    let path = std::fs::read_link(link).unwrap_or_default();
    let bytes = path.as_os_str().as_bytes();
    let bytes = bytes.strip_prefix(b"/").unwrap_or(bytes);
    PathBuf::from(OsStr::from_bytes(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_are_anchored() {
        let exclude = Exclude::new(&[
            "/postmaster.pid".into(),
            "/pg_stat_tmp/**".into(),
            "/a/*.tmp".into(),
        ])
        .unwrap();
        for (path, expected) in [
            ("postmaster.pid", true),
            ("base/postmaster.pid", false),
            ("pg_stat_tmp", false),
            ("pg_stat_tmp/x", true),
            ("pg_stat_tmp/x/y", true),
            ("a/x.tmp", true),
            ("a/b/x.tmp", false),
        ] {
            assert_eq!(exclude.matches_path(Path::new(path)), expected, "{path}");
        }
    }

    /// Both ways to look at a pattern say the same.
    #[test]
    fn directories_are_alike_where_the_same_is_excluded_below() {
        let patterns = [
            "/cache/**",
            "/**/*.tmp",
            "/a/*/log",
            "/x/**/y/**",
            "/{b,c}/d",
            "/run",
        ];
        let exclude = Exclude::new(&patterns.map(String::from)).unwrap();
        let names = ["cache", "a", "x", "y", "b", "c", "d", "log", "run", "z.tmp"];
        let mut paths = vec![std::path::PathBuf::new()];
        for _ in 0..3 {
            let longer: Vec<_> = paths
                .iter()
                .flat_map(|path| names.iter().map(move |name| path.join(name)))
                .collect();
            paths.extend(longer);
        }
        for path in &paths {
            let all = below(exclude.parts.as_ref().unwrap(), path) == Below::All;
            assert_eq!(all, exclude.covers_path(path), "{path:?}");
        }
        let alike = |from: &str, to: &str| exclude.alike(Path::new(from), Path::new(to));
        assert!(
            alike("d", "log") && alike("b", "c") && alike("cache/a", "run") && alike("a/b", "a/c")
        );
        assert!(
            !alike("cache", "data")
                && !alike("d", "b")
                && !alike("x", "x/y")
                && !alike("d", "d.tmp")
        );
        assert!(Exclude::default().alike(Path::new("a"), Path::new("b")));
        // An alternative that crosses directories: nobody knows.
        assert!(
            !Exclude::new(&["/{a/b,c}".into()])
                .unwrap()
                .alike(Path::new("d"), Path::new("e"))
        );
    }

    #[test]
    fn a_relative_pattern_is_refused_with_its_cure() {
        assert!(
            Exclude::new(&["x".into()])
                .unwrap_err()
                .contains("must begin with `/`")
        );
    }
}
