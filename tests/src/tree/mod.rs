//! Compares two directory trees in every property that replication guarantees. It shares no code
//! with the product.
//!
//! It compares names, types, content, modes, owners, mtime in nanoseconds, extended attributes
//! including ACLs, hard links, symlink targets, device numbers, inode flags and holes. It ignores
//! atime, ctime, btime, inode numbers, directory sizes, allocation and the `.understudy` directory.

mod content;
mod scan;

pub use scan::{Entry, Kind};
use scan::{Name, display_path};
use std::collections::BTreeMap;
use std::path::Path;

/// The maximum number of differences that are reported.
const MAX_DIFFERENCES: usize = 100;

/// The properties that a comparison skips. By default, none are skipped.
#[derive(Clone, Copy, Debug, Default)]
pub struct Ignore {
    /// Skip modification times, for trees that were changed at different times.
    pub mtime: bool,
    /// Skip holes, for file systems that lay out files differently.
    pub holes: bool,
}

/// Returns one line for each difference between two trees. The result is empty if they are equal.
pub fn list_tree_differences(left: &Path, right: &Path, ignore: &Ignore) -> Vec<String> {
    let mut report = DifferenceList::default();
    let trees = [left, right].map(|root| {
        scan::scan_tree(root).unwrap_or_else(|e| {
            report.push(format!("{}: {e}", root.display()));
            scan::Tree::default()
        })
    });
    if report.lines.is_empty() {
        compare_trees(&trees[0], &trees[1], ignore, &mut report);
    }
    report.lines
}

#[derive(Default)]
struct DifferenceList {
    lines: Vec<String>,
}

impl DifferenceList {
    fn push(&mut self, line: String) {
        if self.lines.len() < MAX_DIFFERENCES {
            self.lines.push(line);
        }
    }
}

fn compare_trees(
    left: &scan::Tree,
    right: &scan::Tree,
    ignore: &Ignore,
    report: &mut DifferenceList,
) {
    for name in left
        .entries
        .keys()
        .filter(|name| !right.entries.contains_key(*name))
    {
        report.push(format!("{}: only on the left", display_path(name)));
    }
    for name in right
        .entries
        .keys()
        .filter(|name| !left.entries.contains_key(*name))
    {
        report.push(format!("{}: only on the right", display_path(name)));
    }
    for (name, l) in &left.entries {
        if let Some(r) = right.entries.get(name) {
            compare_entries(name, l, r, ignore, report);
        }
    }
    compare_hard_links(left, right, report);
    compare_contents(left, right, ignore, report);
}

fn compare_entries(
    name: &Name,
    l: &Entry,
    r: &Entry,
    ignore: &Ignore,
    report: &mut DifferenceList,
) {
    let mut differ = |property: &str, l: String, r: String| {
        if l != r {
            report.push(format!("{}: {property}: {l} | {r}", display_path(name)));
        }
    };
    differ("type", format!("{:?}", l.kind), format!("{:?}", r.kind));
    differ("mode", format!("{:o}", l.mode), format!("{:o}", r.mode));
    differ(
        "owner",
        format!("{}:{}", l.uid, l.gid),
        format!("{}:{}", r.uid, r.gid),
    );
    differ("links", l.links.to_string(), r.links.to_string());
    differ(
        "flags",
        format!("{:#x}", l.flags),
        format!("{:#x}", r.flags),
    );
    differ(
        "target",
        format!("{:?}", l.target),
        format!("{:?}", r.target),
    );
    differ("device", l.rdev.to_string(), r.rdev.to_string());
    differ("size", l.size.to_string(), r.size.to_string());
    // Formatting large attributes is slow.
    if l.xattrs != r.xattrs {
        differ(
            "xattrs",
            format!("{:?}", l.xattrs),
            format!("{:?}", r.xattrs),
        );
    }
    if !ignore.mtime {
        differ(
            "mtime",
            format!("{}.{:09}", l.mtime.0, l.mtime.1),
            format!("{}.{:09}", r.mtime.0, r.mtime.1),
        );
    }
}

/// Checks that names which are hard links to one object in one tree are also linked in the other.
fn compare_hard_links(left: &scan::Tree, right: &scan::Tree, report: &mut DifferenceList) {
    for (these, those, side) in [(left, right, "left"), (right, left, "right")] {
        let mut first: BTreeMap<(u64, u64), &Name> = BTreeMap::new();
        for (name, entry) in these
            .entries
            .iter()
            .filter(|(_, e)| e.kind != Kind::Directory)
        {
            let known = *first.entry(entry.inode).or_insert(name);
            let (Some(a), Some(b)) = (those.entries.get(known), those.entries.get(name)) else {
                continue;
            };
            if a.inode != b.inode {
                report.push(format!(
                    "{}: hard link of {} only on the {side}",
                    display_path(name),
                    display_path(known)
                ));
            }
        }
    }
}

fn compare_contents(
    left: &scan::Tree,
    right: &scan::Tree,
    ignore: &Ignore,
    report: &mut DifferenceList,
) {
    let mut compared = std::collections::BTreeSet::new();
    for (name, l) in &left.entries {
        let Some(r) = right.entries.get(name) else {
            continue;
        };
        let both_files = l.kind == Kind::File && r.kind == Kind::File;
        // Hard links share their content, so it is compared only once.
        if !both_files || l.size != r.size || !compared.insert((l.inode, r.inode)) {
            continue;
        }
        match content::compare_file_content(left, right, name, ignore.holes) {
            Ok(lines) => lines
                .into_iter()
                .for_each(|line| report.push(format!("{}: {line}", display_path(name)))),
            Err(e) => report.push(format!("{}: cannot be compared: {e}", display_path(name))),
        }
    }
}

#[cfg(test)]
mod controls;
