//! Checks the structure of the code. The modules within each directory have no cyclic dependencies,
//! the decision core uses no disks, sockets, processes or clocks, and references to the manual are
//! valid.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// The crates of the decision core.
const PURE_CRATES: [&str; 2] = ["cluster/core", "fsrepl/types"];
/// The only dependencies that the decision core may have. None of them opens a file or a socket.
const PURE_DEPENDENCIES: [&str; 7] = [
    "fsrepl-types",
    "rmp-serde",
    "schemars",
    "serde",
    "strum",
    "thiserror",
    "uuid",
];
/// The parts of the standard library that the decision core must not use.
const IMPURE: [&str; 7] = [
    "std::env",
    "std::fs",
    "std::net",
    "std::thread",
    "std::process",
    "Instant::now",
    "SystemTime::now",
];

/// Dependency cycles that are tolerated for now. Do not add entries, and remove an entry when its
/// cycle is broken.
const KNOWN_CYCLES: &[&str] = &[];

/// The path of a module within its crate.
type ModulePath = Vec<String>;

struct CrateSource {
    crate_name: String,
    /// The source text of each module, without comments and tests.
    modules: BTreeMap<ModulePath, String>,
}

fn read_sources() -> Vec<CrateSource> {
    let workspace = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let read = |crate_name: String| {
        let root = workspace.join(&crate_name).join("src");
        let mut modules = BTreeMap::new();
        let mut directories = vec![root.clone()];
        while let Some(directory) = directories.pop() {
            for path in fs::read_dir(directory)
                .expect("list the sources")
                .map(|entry| entry.expect("read a directory entry").path())
            {
                if path.is_dir() {
                    directories.push(path);
                } else if path.extension().is_some_and(|extension| extension == "rs") {
                    modules.insert(
                        module_path_of_file(&path, &root),
                        strip_comments_and_tests(
                            &fs::read_to_string(&path).expect("read a source file"),
                        ),
                    );
                }
            }
        }
        modules.retain(|module, _| !module.iter().any(|part| part == "tests"));
        CrateSource {
            crate_name,
            modules,
        }
    };
    testbed::list_product_crates(&workspace)
        .into_iter()
        .chain(["benches".to_owned()])
        .map(read)
        .collect()
}

fn module_path_of_file(path: &Path, root: &Path) -> ModulePath {
    let path: PathBuf = path
        .strip_prefix(root)
        .expect("the path is below the root")
        .with_extension("");
    let mut parts: ModulePath = path
        .iter()
        .map(|part| part.to_string_lossy().into_owned())
        .collect();
    parts.pop_if(|last| matches!(last.as_str(), "mod" | "lib" | "main"));
    parts
}

fn strip_comments_and_tests(text: &str) -> String {
    let non_test_code = text
        .split("#[cfg(test)]\nmod tests {")
        .next()
        .unwrap_or_default();
    let mut hidden = false;
    let code = non_test_code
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

/// Expands `a::{b, c::{d, e}}` to `a::b`, `a::c::d` and `a::c::e`.
fn expand_use_tree(path: &str) -> Vec<String> {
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
    for character in tail.chars() {
        depth += i32::from(character == '{') - i32::from(character == '}');
        match character {
            ',' if depth == 0 => parts.push(String::new()),
            _ => parts.last_mut().expect("never empty").push(character),
        }
    }
    parts
        .iter()
        .filter(|part| !part.trim().is_empty())
        .flat_map(|part| expand_use_tree(&format!("{head}{}", part.trim())))
        .collect()
}

/// Returns the paths in `text`: those in `use` declarations, and all others that start with `crate`
/// or `super`.
fn find_referenced_paths(text: &str) -> Vec<String> {
    let mut found: Vec<String> = Vec::new();
    for statement in text
        .split("use ")
        .skip(1)
        .filter_map(|rest| rest.split_once(';'))
    {
        found.extend(expand_use_tree(statement.0));
    }
    for start in ["crate::", "super::"] {
        let is_path_end = |character: char| {
            !(character.is_alphanumeric() || character == '_' || character == ':')
        };
        found.extend(text.match_indices(start).map(|(offset, _)| {
            text[offset..]
                .split(is_path_end)
                .next()
                .unwrap_or_default()
                .to_owned()
        }));
    }
    found
}

impl CrateSource {
    /// Resolves `path`, as written in module `from`, to the module that defines the item. Follows
    /// re-exports.
    fn resolve_defining_module(
        &self,
        from: &ModulePath,
        path: &str,
        depth: usize,
    ) -> Option<ModulePath> {
        let mut parts = path.split("::").filter(|part| !part.is_empty()).peekable();
        let mut current = from.clone();
        match parts.peek()? {
            &"crate" => current.clear(),
            &"super" | &"self" => {}
            &first
                if self
                    .modules
                    .contains_key(&[from.clone(), vec![first.to_owned()]].concat()) => {}
            _ => return None,
        }
        while let Some(part) = parts.next_if(|part| matches!(*part, "crate" | "super" | "self")) {
            if part == "super" {
                current.pop();
            }
        }
        while let Some(part) = parts.next_if(|part| {
            self.modules
                .contains_key(&[current.clone(), vec![(*part).to_owned()]].concat())
        }) {
            current.push(part.to_owned());
        }
        // The path names a module, not an item.
        let Some(item) = parts.next() else {
            return Some(current);
        };
        let exported = self.modules[&current]
            .split("pub")
            .skip(1)
            .filter_map(|rest| rest.split_once("use ")?.1.split_once(';'));
        let reexport = exported
            .flat_map(|(statement, _)| expand_use_tree(statement))
            .find(|path| path.rsplit("::").next() == Some(item));
        match reexport {
            Some(path) if depth < 4 => self
                .resolve_defining_module(&current, &path, depth + 1)
                .or(Some(current)),
            _ => Some(current),
        }
    }

    /// Returns the dependency cycles among sibling modules. A parent module is exempt: it may use
    /// all its children, and they may use its items.
    fn find_cycles(&self) -> Vec<String> {
        let mut uses: BTreeMap<ModulePath, BTreeMap<String, BTreeSet<String>>> = BTreeMap::new();
        for (from, text) in &self.modules {
            for to in find_referenced_paths(text)
                .iter()
                .filter_map(|path| self.resolve_defining_module(from, path, 0))
            {
                let common = from.iter().zip(&to).take_while(|(a, b)| a == b).count();
                if let (Some(user), Some(used)) = (from.get(common), to.get(common)) {
                    uses.entry(from[..common].to_vec())
                        .or_default()
                        .entry(user.clone())
                        .or_default()
                        .insert(used.clone());
                }
            }
        }
        let cycles = uses.into_iter().flat_map(|(directory, graph)| {
            let location = [vec![self.crate_name.clone()], directory]
                .concat()
                .join("/");
            find_cyclic_components(&graph)
                .into_iter()
                .map(move |component| format!("{location}: {}", component.join(" ")))
        });
        cycles.collect()
    }
}

fn find_reachable_modules(
    graph: &BTreeMap<String, BTreeSet<String>>,
    from: &str,
) -> BTreeSet<String> {
    let (mut seen, mut pending) = (BTreeSet::new(), vec![from.to_owned()]);
    while let Some(module) = pending.pop() {
        pending.extend(
            graph
                .get(&module)
                .into_iter()
                .flatten()
                .filter(|next| seen.insert((*next).clone()))
                .cloned(),
        );
    }
    seen
}

/// Returns the strongly connected components that have more than one module.
fn find_cyclic_components(graph: &BTreeMap<String, BTreeSet<String>>) -> BTreeSet<Vec<String>> {
    let reach: BTreeMap<&String, BTreeSet<String>> = graph
        .keys()
        .map(|module| (module, find_reachable_modules(graph, module)))
        .collect();
    let leads_back = |module: &String, other: &String| {
        reach.get(other).is_some_and(|back| back.contains(module))
    };
    let component = |module: &String| {
        reach[module]
            .iter()
            .filter(|other| leads_back(module, other))
            .cloned()
            .collect::<Vec<_>>()
    };
    graph
        .keys()
        .map(component)
        .filter(|component| component.len() > 1)
        .collect()
}

#[test]
fn sibling_modules_have_no_dependency_cycles() {
    let found: BTreeSet<String> = read_sources()
        .iter()
        .flat_map(CrateSource::find_cycles)
        .collect();
    let known: BTreeSet<String> = KNOWN_CYCLES.iter().map(ToString::to_string).collect();
    let (new, gone): (Vec<_>, Vec<_>) = (
        found.difference(&known).collect(),
        known.difference(&found).collect(),
    );
    assert!(new.is_empty(), "new dependency cycles: {new:#?}");
    assert!(
        gone.is_empty(),
        "these cycles no longer exist; remove them from the list: {gone:#?}"
    );
}

#[test]
fn failover_decision_code_performs_no_io() {
    let mut sources = read_sources();
    sources.retain(|source| PURE_CRATES.contains(&source.crate_name.as_str()));
    assert_eq!(sources.len(), PURE_CRATES.len());
    for CrateSource {
        crate_name,
        modules,
    } in sources
    {
        for (module, text) in modules {
            let bad: Vec<_> = IMPURE.iter().filter(|word| text.contains(**word)).collect();
            assert!(
                bad.is_empty(),
                "{crate_name}: {} uses {bad:?}",
                module.join("/")
            );
        }
        let path = format!("{}/../{crate_name}/Cargo.toml", env!("CARGO_MANIFEST_DIR"));
        let manifest: toml::Table = fs::read_to_string(path)
            .expect("read the manifest")
            .parse()
            .expect("parse the manifest");
        for name in manifest["dependencies"].as_table().expect("a table").keys() {
            assert!(
                PURE_DEPENDENCIES.contains(&name.as_str()),
                "{crate_name} depends on {name}"
            );
        }
    }
}

/// It borrows types from the engine, so its dependencies are not restricted.
#[test]
fn api_crate_performs_no_io() {
    let source = read_sources()
        .into_iter()
        .find(|source| source.crate_name == "cluster/api");
    for (module, text) in source.expect("the crate exists").modules {
        let text = text
            .replace("std::net::IpAddr", "")
            .replace("std::net::SocketAddr", "");
        let bad: Vec<_> = IMPURE.iter().filter(|word| text.contains(**word)).collect();
        assert!(bad.is_empty(), "{} uses {bad:?}", module.join("/"));
    }
}

#[test]
fn planner_of_protect_performs_no_io() {
    let source = read_sources()
        .into_iter()
        .find(|source| source.crate_name == "cluster");
    let mut modules = source.expect("the crate exists").modules;
    modules.retain(|module, _| module.join("/").starts_with("protect/plan"));
    assert!(!modules.is_empty());
    let lookups = "canonicalize( exists( find_by_id( find_id( is_dir( is_file( metadata(";
    for (module, text) in modules {
        for word in IMPURE.into_iter().chain(lookups.split(' ')) {
            assert!(!text.contains(word), "{} uses {word}", module.join("/"));
        }
    }
}

#[test]
fn dependency_cycle_is_detected() {
    let module = |name: &str, text: &str| (vec![name.to_owned()], text.to_owned());
    let modules = [
        (Vec::new(), String::new()),
        module("a", "use crate::b::{B, C};"),
        module("b", "fn f() { super::a::g() }"),
    ];
    let source = CrateSource {
        crate_name: "x".into(),
        modules: modules.into(),
    };
    assert_eq!(source.find_cycles(), ["x: a b"]);
}

/// Returns the text of every file below `directory` that is neither Markdown nor binary, except
/// build output, logs, and this file with its examples of broken references.
fn read_non_markdown_files(directory: &Path) -> Vec<(PathBuf, String)> {
    const SKIPPED_PATHS: [&str; 4] = [".git", "tests/layout.rs", "nohup.out", "target"];
    const SKIPPED_EXTENSIONS: [&str; 2] = ["log", "md"];

    let mut files = Vec::new();
    for entry in fs::read_dir(directory).expect("list a directory") {
        let entry = entry.expect("read a directory entry");
        let path = entry.path();
        let extension = path.extension().unwrap_or_default();
        if SKIPPED_PATHS.iter().any(|suffix| path.ends_with(suffix))
            || SKIPPED_EXTENSIONS.iter().any(|other| extension == *other)
        {
            continue;
        }

        let kind = entry.file_type().expect("read the type of an entry");
        if kind.is_dir() {
            files.extend(read_non_markdown_files(&path));
        } else if kind.is_file() {
            let bytes = fs::read(&path).expect("read a file");
            if let Ok(text) = String::from_utf8(bytes) {
                files.push((path, text));
            }
        }
    }
    files
}

/// Returns the headings of all pages of the manual, which excludes `docs/internals`.
fn read_manual_headings(workspace: &Path) -> BTreeSet<String> {
    let mut headings = BTreeSet::new();
    for entry in fs::read_dir(workspace.join("docs")).expect("list the manual") {
        let path = entry.expect("read a directory entry").path();
        if path.extension().is_none_or(|extension| extension != "md") {
            continue;
        }

        // In a code block, `#` begins a comment.
        let page = fs::read_to_string(path).expect("read a page");
        for line in page.split("```").step_by(2).flat_map(str::lines) {
            if let Some(heading) = line.strip_prefix('#') {
                headings.insert(heading.trim_start_matches(['#', ' ']).to_owned());
            }
        }
    }
    headings
}

/// Returns each `docs/NAME.md` in `text` that does not exist, and each `"Heading" in the manual`
/// that is not one of `headings`.
fn find_broken_references(
    text: &str,
    workspace: &Path,
    headings: &BTreeSet<String>,
) -> Vec<String> {
    let mut broken = Vec::new();
    let is_name_part = |character: char| character.is_alphanumeric() || "-_/".contains(character);
    for (start, _) in text.match_indices("docs/") {
        let after_name = text[start..].trim_start_matches(is_name_part);
        let page = format!("{}.md", &text[start..text.len() - after_name.len()]);
        if after_name.starts_with(".md") && !workspace.join(&page).exists() {
            broken.push(page);
        }
    }

    // A reference may have escaped quotes, and continue in the next line of a string or comment.
    let unescaped = text.replace('\\', "");
    let words = unescaped
        .split_whitespace()
        .filter(|word| !["//", "///", "//!", "#"].contains(word));
    let joined = Vec::from_iter(words).join(" ");
    for (end, _) in joined.match_indices("\" in the manual") {
        let heading = joined[..end].rsplit('"').next().unwrap_or_default();
        if !headings.contains(heading) {
            broken.push(heading.to_owned());
        }
    }
    broken
}

#[test]
fn pages_and_headings_that_code_refers_to_exist() {
    let workspace = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let headings = read_manual_headings(&workspace);
    let files = read_non_markdown_files(&workspace);
    assert!(files.iter().any(|(path, _)| path.ends_with("tests/lint")));

    let mut broken = Vec::new();
    for (path, text) in files {
        for reference in find_broken_references(&text, &workspace, &headings) {
            broken.push(format!("{}: {reference}", path.display()));
        }
    }
    assert!(broken.is_empty(), "these do not exist: {broken:#?}");
}

#[test]
fn broken_references_to_the_manual_are_detected() {
    let workspace = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let headings = read_manual_headings(&workspace);
    let text = r#"
        // See docs/repair.md, `docs/missing.md` and docs/internals/wire.md.
        let valid = "see \"Bad sectors\" in the manual";
        let wrapped = "see \"No such \
            heading\" in the manual";
        /// "Threat model" in the
        /// manual is a heading of the internals.
    "#;
    assert_eq!(
        find_broken_references(text, &workspace, &headings),
        ["docs/missing.md", "No such heading", "Threat model"]
    );
}

/// A dependency with other features is compiled again, and so is every crate that uses it.
#[test]
fn tests_reuse_the_build_of_the_demo() {
    let list_crates = |selection: &[&str]| {
        let mut cargo = std::process::Command::new(env!("CARGO"));
        cargo.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/.."));
        cargo.args([
            "tree",
            "--frozen",
            "--color=never",
            "--prefix=none",
            "--format={p} {f}",
        ]);
        cargo.args(selection);
        let output = cargo.output().expect("run cargo");
        assert!(output.status.success(), "{output:?}");
        let text = String::from_utf8_lossy(&output.stdout).replace(" (*)", "");
        BTreeSet::from_iter(text.lines().map(str::to_owned))
    };
    let rebuilt =
        &list_crates(&["--package=cli", "--edges=no-dev"]) - &list_crates(&["--workspace"]);
    assert!(
        rebuilt.is_empty(),
        "enable the tests' features of {rebuilt:?} in cli/demo/Cargo.toml"
    );
}

#[test]
fn plain_cargo_test_covers_every_crate() {
    let manifest: toml::Table = include_str!("../../Cargo.toml")
        .parse()
        .expect("parse the manifest");
    let list = |key: &str| {
        manifest["workspace"][key]
            .as_array()
            .expect("an array")
            .clone()
    };
    let mut members = list("members");
    // This package runs the unit tests of the benchmarks.
    members.retain(|member| member.as_str() != Some("benches"));
    assert_eq!(list("default-members"), members);
}
