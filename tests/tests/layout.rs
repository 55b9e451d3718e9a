//! How the code is laid out: in every folder its files and folders use each other in one direction, so that each can be read with what
//! stands below it; and what decides touches neither disks, sockets, processes nor clocks.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// What decides, and what it may not name.
const PURE: [&str; 5] = ["controller", "failover", "heartbeat", "quorum", "replica"];
const IMPURE: [&str; 10] = [
    "std::fs",
    "std::net",
    "std::thread",
    "std::process",
    "Instant::now",
    "SystemTime::now",
    "crossbeam",
    "crate::engine",
    "crate::module",
    "crate::daemon",
];

/// Circles that are still there, each to be opened: none may come to them, and who opens one takes it off.
const KNOWN: &[&str] = &[];

/// A module by its path in the crate.
type Module = Vec<String>;

struct Source {
    crate_name: &'static str,
    /// Without comments and tests.
    modules: BTreeMap<Module, String>,
}

fn sources() -> Vec<Source> {
    let top = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let read = |crate_name: &'static str| {
        let root = top.join(crate_name).join("src");
        let mut modules = BTreeMap::new();
        let mut folders = vec![root.clone()];
        while let Some(folder) = folders.pop() {
            for path in fs::read_dir(folder)
                .expect("list the sources")
                .map(|entry| entry.expect("an entry").path())
            {
                if path.is_dir() {
                    folders.push(path);
                } else if path.extension().is_some_and(|end| end == "rs") {
                    modules.insert(
                        name(&path, &root),
                        product(&fs::read_to_string(&path).expect("read a source")),
                    );
                }
            }
        }
        modules.retain(|module, _| !module.iter().any(|part| part == "tests"));
        Source {
            crate_name,
            modules,
        }
    };
    ["cluster", "fsrepl", "vip", "cli", "benches"]
        .map(read)
        .into()
}

fn name(path: &Path, root: &Path) -> Module {
    let path: PathBuf = path
        .strip_prefix(root)
        .expect("below the root")
        .with_extension("");
    let mut parts: Module = path
        .iter()
        .map(|part| part.to_string_lossy().into_owned())
        .collect();
    parts.pop_if(|last| matches!(last.as_str(), "mod" | "lib" | "main"));
    parts
}

fn product(text: &str) -> String {
    let product = text
        .split("#[cfg(test)]\nmod tests {")
        .next()
        .unwrap_or_default();
    let mut hidden = false;
    let code = product
        .lines()
        .map(|line| line.split("//").next().unwrap_or_default())
        .filter(|line| {
            let shown = !std::mem::replace(
                &mut hidden,
                line.trim() == "#[cfg(doc)]" || line.trim() == "#[cfg(test)]",
            );
            shown && !hidden
        });
    code.collect::<Vec<_>>().join(" ")
}

/// `a::{b, c::{d, e}}` as `a::b`, `a::c::d`, `a::c::e`.
fn each(path: &str) -> Vec<String> {
    let path = path.trim();
    let Some((head, tail)) = path.split_once('{') else {
        return vec![
            path.split(" as ")
                .next()
                .unwrap_or_default()
                .trim()
                .to_owned(),
        ];
    };
    let tail = tail.strip_suffix('}').unwrap_or(tail);
    let (mut parts, mut depth) = (vec![String::new()], 0);
    for sign in tail.chars() {
        depth += i32::from(sign == '{') - i32::from(sign == '}');
        match sign {
            ',' if depth == 0 => parts.push(String::new()),
            _ => parts.last_mut().expect("never empty").push(sign),
        }
    }
    parts
        .iter()
        .filter(|part| !part.trim().is_empty())
        .flat_map(|part| each(&format!("{head}{}", part.trim())))
        .collect()
}

/// Everything that `text` names by a path, once from `crate` and `super`, once from a neighbour that it declares.
fn paths(text: &str) -> Vec<String> {
    let mut found: Vec<String> = Vec::new();
    for statement in text
        .split("use ")
        .skip(1)
        .filter_map(|rest| rest.split_once(';'))
    {
        found.extend(each(statement.0));
    }
    for start in ["crate::", "super::"] {
        let ends = |sign: char| !(sign.is_alphanumeric() || sign == '_' || sign == ':');
        found.extend(
            text.match_indices(start)
                .map(|(at, _)| text[at..].split(ends).next().unwrap_or_default().to_owned()),
        );
    }
    found
}

impl Source {
    /// The module in which what `path` names from within `from` is defined, through re-exports.
    fn resolve(&self, from: &Module, path: &str, depth: usize) -> Option<Module> {
        let mut parts = path.split("::").filter(|part| !part.is_empty()).peekable();
        let mut at = from.clone();
        match parts.peek()? {
            &"crate" => at.clear(),
            &"super" | &"self" => {}
            &first
                if self
                    .modules
                    .contains_key(&[from.clone(), vec![first.to_owned()]].concat()) => {}
            _ => return None,
        }
        while let Some(part) = parts.next_if(|part| matches!(*part, "crate" | "super" | "self")) {
            if part == "super" {
                at.pop();
            }
        }
        while let Some(part) = parts.next_if(|part| {
            self.modules
                .contains_key(&[at.clone(), vec![(*part).to_owned()]].concat())
        }) {
            at.push(part.to_owned());
        }
        // A whole module.
        let Some(item) = parts.next() else {
            return Some(at);
        };
        let exported = self.modules[&at]
            .split("pub")
            .skip(1)
            .filter_map(|rest| rest.split_once("use ")?.1.split_once(';'));
        let again = exported
            .flat_map(|(statement, _)| each(statement))
            .find(|path| path.rsplit("::").next() == Some(item));
        match again {
            Some(path) if depth < 4 => self.resolve(&at, &path, depth + 1).or(Some(at)),
            _ => Some(at),
        }
    }

    /// Circles among the rooms of each folder. Its `mod.rs` is the door: it knows all, and what it defines all may use.
    fn circles(&self) -> Vec<String> {
        let mut uses: BTreeMap<Module, BTreeMap<String, BTreeSet<String>>> = BTreeMap::new();
        for (from, text) in &self.modules {
            for to in paths(text)
                .iter()
                .filter_map(|path| self.resolve(from, path, 0))
            {
                let common = from.iter().zip(&to).take_while(|(a, b)| a == b).count();
                if let (Some(one), Some(other)) = (from.get(common), to.get(common)) {
                    uses.entry(from[..common].to_vec())
                        .or_default()
                        .entry(one.clone())
                        .or_default()
                        .insert(other.clone());
                }
            }
        }
        let circles = uses.into_iter().flat_map(|(folder, rooms)| {
            let place = [vec![self.crate_name.to_owned()], folder]
                .concat()
                .join("/");
            knots(&rooms)
                .into_iter()
                .map(move |knot| format!("{place}: {}", knot.join(" ")))
        });
        circles.collect()
    }
}

fn reached(rooms: &BTreeMap<String, BTreeSet<String>>, from: &str) -> BTreeSet<String> {
    let (mut seen, mut left) = (BTreeSet::new(), vec![from.to_owned()]);
    while let Some(room) = left.pop() {
        left.extend(
            rooms
                .get(&room)
                .into_iter()
                .flatten()
                .filter(|next| seen.insert((*next).clone()))
                .cloned(),
        );
    }
    seen
}

/// Rooms that reach each other.
fn knots(rooms: &BTreeMap<String, BTreeSet<String>>) -> BTreeSet<Vec<String>> {
    let reach: BTreeMap<&String, BTreeSet<String>> = rooms
        .keys()
        .map(|room| (room, reached(rooms, room)))
        .collect();
    let returns =
        |room: &String, other: &String| reach.get(other).is_some_and(|back| back.contains(room));
    let knot = |room: &String| {
        reach[room]
            .iter()
            .filter(|other| returns(room, other))
            .cloned()
            .collect::<Vec<_>>()
    };
    rooms
        .keys()
        .map(knot)
        .filter(|knot| knot.len() > 1)
        .collect()
}

#[test]
fn rooms_use_each_other_in_one_direction() {
    let found: BTreeSet<String> = sources().iter().flat_map(Source::circles).collect();
    let known: BTreeSet<String> = KNOWN.iter().map(ToString::to_string).collect();
    let (new, gone): (Vec<_>, Vec<_>) = (
        found.difference(&known).collect(),
        known.difference(&found).collect(),
    );
    assert!(new.is_empty(), "new circles: {new:#?}");
    assert!(
        gone.is_empty(),
        "opened, and to be taken off the list: {gone:#?}"
    );
}

#[test]
fn what_decides_does_nothing_else() {
    let cluster = sources()
        .into_iter()
        .find(|source| source.crate_name == "cluster")
        .expect("it is there");
    for (module, text) in cluster.modules.iter().filter(|(module, _)| {
        module
            .first()
            .is_some_and(|first| PURE.contains(&first.as_str()))
    }) {
        let bad: Vec<_> = IMPURE.iter().filter(|word| text.contains(**word)).collect();
        assert!(bad.is_empty(), "{} names {bad:?}", module.join("/"));
    }
}

#[test]
fn a_circle_is_found() {
    let module = |name: &str, text: &str| (vec![name.to_owned()], text.to_owned());
    let modules = [
        (Vec::new(), String::new()),
        module("a", "use crate::b::{B, C};"),
        module("b", "fn f() { super::a::g() }"),
    ];
    let source = Source {
        crate_name: "x",
        modules: modules.into(),
    };
    assert_eq!(source.circles(), ["x: a b"]);
}
