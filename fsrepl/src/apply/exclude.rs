//! Exclude patterns, which select the paths that are not replicated. Patterns are anchored at the
//! replicated directory. `*` matches within one name, and `**` matches across directories.

use globset::{GlobBuilder, GlobMatcher, GlobSet, GlobSetBuilder};
use rustix::fd::BorrowedFd;
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// The compiled exclude patterns of one replicated directory.
#[derive(Clone, Debug, Default)]
pub struct Exclude {
    set: GlobSet,
    patterns: Vec<String>,
    /// The patterns split into path segments, or `None` if any of them cannot be split.
    segments: Option<Vec<Vec<Segment>>>,
    /// The prefix to strip from descriptor paths. It is empty when the replicated directory is the
    /// root of its private mount.
    root: PathBuf,
}

/// The reason why exclude patterns cannot be compiled.
#[derive(Debug, thiserror::Error)]
pub enum ExcludeError {
    #[error("`{pattern}` must begin with `/`, which stands for the replicated directory")]
    NotAnchored { pattern: String },
    #[error("`{pattern}`: {}", .err.kind())]
    InvalidGlob {
        pattern: String,
        #[source]
        err: globset::Error,
    },
    /// Each pattern is valid, but they cannot be combined into one matcher.
    #[error(transparent)]
    Combine(globset::Error),
}

/// One path component of a pattern.
#[derive(Clone, Debug)]
enum Segment {
    /// `**`, which matches any number of components.
    Any,
    Named(GlobMatcher),
}

/// The match state for the subtree below a directory. Either everything in it is excluded, or the
/// listed (pattern index, segment index) pairs can still match.
#[derive(Debug, PartialEq, Eq)]
enum SubtreeMatch {
    All,
    Partial(BTreeSet<(usize, usize)>),
}

/// Splits a pattern into segments. Returns `None` if an alternation contains a `/`.
fn split_pattern(pattern: &str) -> Option<Vec<Segment>> {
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
    /// Compiles the patterns. Each must begin with `/`, which stands for the replicated directory.
    ///
    /// # Errors
    /// Fails at the first pattern that is not anchored or is not a valid glob.
    pub fn new(patterns: &[String]) -> Result<Exclude, ExcludeError> {
        let mut set = GlobSetBuilder::new();
        for pattern in patterns {
            let anchored = pattern
                .strip_prefix('/')
                .ok_or_else(|| ExcludeError::NotAnchored {
                    pattern: pattern.clone(),
                })?;
            let glob = GlobBuilder::new(anchored).literal_separator(true).build();
            set.add(glob.map_err(|err| ExcludeError::InvalidGlob {
                pattern: pattern.clone(),
                err,
            })?);
        }
        let set = set.build().map_err(ExcludeError::Combine)?;
        let segments = patterns
            .iter()
            .map(|pattern| split_pattern(pattern.trim_start_matches('/')))
            .collect();
        Ok(Exclude {
            set,
            patterns: patterns.to_vec(),
            segments,
            root: PathBuf::new(),
        })
    }

    /// Returns true if there are no patterns.
    pub fn is_empty(&self) -> bool {
        self.patterns.is_empty()
    }

    /// Returns the patterns as configured, for sending to the secondary.
    pub fn patterns(&self) -> &[String] {
        &self.patterns
    }

    /// Returns true if `name` in `dir`, or one of its ancestors, is excluded. `dir` must be open on
    /// the private mount.
    pub fn is_entry_excluded(&self, dir: BorrowedFd<'_>, name: &OsStr) -> bool {
        !self.is_empty() && self.is_path_excluded(&self.resolve_relative_path(dir).join(name))
    }

    /// Returns the path of `dir` relative to the replicated directory. `dir` must be open on the
    /// private mount.
    pub(super) fn resolve_relative_path(&self, dir: BorrowedFd<'_>) -> PathBuf {
        let path = resolve_relative_path(dir);
        path.strip_prefix(&self.root)
            .map(Path::to_owned)
            .unwrap_or(path)
    }

    /// Returns the same patterns for a replicated directory at `root` that has no private mount.
    #[cfg(test)]
    pub fn with_root(&self, root: &Path) -> Exclude {
        Exclude {
            root: root.strip_prefix("/").unwrap().to_owned(),
            ..self.clone()
        }
    }

    /// Returns true if `path` or one of its ancestors is excluded. The path is relative to the
    /// replicated directory, and a leading `/` is ignored.
    pub fn is_excluded(&self, path: &str) -> bool {
        !self.is_empty() && self.is_path_excluded(Path::new(path.trim_start_matches('/')))
    }

    /// Like [`Exclude::is_excluded`], but `path` must not begin with `/`.
    pub fn is_path_excluded(&self, path: &Path) -> bool {
        path.ancestors().any(|ancestor| self.matches_path(ancestor))
    }

    /// Returns true if every entry of the directory `path` is excluded. A pattern such as
    /// `/cache/**` covers them, but not the directory.
    pub fn is_content_excluded(&self, path: &Path) -> bool {
        self.is_path_excluded(&path.join("*"))
    }

    /// Returns true if moving a directory from `from` to `to` cannot change which of its
    /// descendants are excluded. Returns false if that cannot be determined.
    pub fn move_preserves_exclusions(&self, from: &Path, to: &Path) -> bool {
        let state_for = |path| {
            self.segments
                .as_ref()
                .map(|segments| match_subtree(segments, path))
        };
        self.is_empty() || state_for(from).is_some_and(|from| Some(from) == state_for(to))
    }

    /// Returns false if nothing below the relative directory `path` can be excluded.
    pub fn may_exclude_below(&self, path: &Path) -> bool {
        self.segments.as_ref().is_none_or(|segments| {
            match_subtree(segments, path) != SubtreeMatch::Partial(BTreeSet::new())
        })
    }

    /// Returns true if the relative `path` itself matches a pattern. Its ancestors are not checked.
    pub fn matches_path(&self, path: &Path) -> bool {
        self.set.is_match(path)
    }
}

/// Matches the patterns against the components of `path`, and returns the state for its subtree.
fn match_subtree(patterns: &[Vec<Segment>], path: &Path) -> SubtreeMatch {
    // `**` can match zero components, so the pattern segment after it can match at the same
    // position. A trailing `**` requires at least one more component.
    let active_positions = |(pattern_index, mut segment_index): (usize, usize)| {
        let parts = &patterns[pattern_index];
        let mut all = vec![(pattern_index, segment_index)];
        while matches!(parts.get(segment_index), Some(Segment::Any))
            && segment_index + 1 < parts.len()
        {
            segment_index += 1;
            all.push((pattern_index, segment_index));
        }
        all
    };
    let mut active: BTreeSet<_> = (0..patterns.len())
        .flat_map(|pattern_index| active_positions((pattern_index, 0)))
        .collect();
    for name in path {
        let mut next = BTreeSet::new();
        for (pattern_index, segment_index) in active {
            let last = segment_index + 1 == patterns[pattern_index].len();
            match &patterns[pattern_index][segment_index] {
                Segment::Any if last => return SubtreeMatch::All,
                Segment::Any => next.extend(active_positions((pattern_index, segment_index))),
                Segment::Named(glob) if !glob.is_match(name) => {}
                Segment::Named(_) if last => return SubtreeMatch::All,
                Segment::Named(_) => {
                    next.extend(active_positions((pattern_index, segment_index + 1)))
                }
            }
        }
        active = next;
    }
    SubtreeMatch::Partial(active)
}

/// Returns the path of a directory relative to the root of the private mount, as reported by
/// `/proc/self/fd`.
fn resolve_relative_path(dir: BorrowedFd<'_>) -> PathBuf {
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

    /// `move_preserves_exclusions`, which matches patterns segment by segment, must agree with
    /// matching whole paths against the globs.
    #[test]
    fn move_exclusion_check_agrees_with_full_path_matching() {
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
            let all = match_subtree(exclude.segments.as_ref().unwrap(), path) == SubtreeMatch::All;
            assert_eq!(all, exclude.is_path_excluded(path), "{path:?}");
        }
        let same_exclusions = |from: &str, to: &str| {
            exclude.move_preserves_exclusions(Path::new(from), Path::new(to))
        };
        assert!(
            same_exclusions("d", "log")
                && same_exclusions("b", "c")
                && same_exclusions("cache/a", "run")
                && same_exclusions("a/b", "a/c")
        );
        assert!(
            !same_exclusions("cache", "data")
                && !same_exclusions("d", "b")
                && !same_exclusions("x", "x/y")
                && !same_exclusions("d", "d.tmp")
        );
        assert!(Exclude::default().move_preserves_exclusions(Path::new("a"), Path::new("b")));
        // An alternation that contains a `/` cannot be analysed, so the result is conservative.
        assert!(
            !Exclude::new(&["/{a/b,c}".into()])
                .unwrap()
                .move_preserves_exclusions(Path::new("d"), Path::new("e"))
        );
    }

    #[test]
    fn relative_pattern_is_rejected_with_hint() {
        assert!(
            Exclude::new(&["x".into()])
                .unwrap_err()
                .to_string()
                .contains("must begin with `/`")
        );
    }
}
