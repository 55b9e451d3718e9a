//! `understudy import`: reads another product's files, writes a module's folder, and says what is left to do.

use super::module::{problems, tell_files, usage};
use crate::args::{Global, ImportArgs, ImportFrom, ImportOptions, SafekitArgs};
use crate::output;
use cli::import::{self, Import, Note, Site, Source, keepalived, safekit};
use cluster::config::create::write;
use cluster::config::{self, ModuleKind, check, limits, load};
use cluster::templates::Rendered;
use fsrepl::node::options::Outcome;
use fsrepl::report::Failure;
use globset::Glob;
use serde_json::json;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

const WHAT: &str = "cannot import it";

pub fn run(args: &ImportArgs, global: &Global) -> Outcome {
    match &args.from {
        ImportFrom::Safekit(args) => {
            let (import, name) = safekit(args, global)?;
            finish(import, name, &args.options, global)
        }
        ImportFrom::Keepalived(args) => {
            let mut source = Source::default();
            including(&args.file, 0, &mut source)?;
            let site = site(&args.options, global, Vec::new());
            let import =
                keepalived::module(&shown(&args.file), source, args.instance.as_deref(), &site)?;
            finish(import, None, &args.options, global)
        }
    }
}

/// The module, and the name that SafeKit had for it: that of its directory.
fn safekit(args: &SafekitArgs, global: &Global) -> Result<(Import, Option<String>), Failure> {
    let given = std::path::absolute(&args.path).unwrap_or_else(|_| args.path.clone());
    let inside = ["conf/userconfig.xml", "userconfig.xml"].map(|name| given.join(name));
    let file = if given.is_dir() {
        inside.into_iter().find(|file| file.is_file())
    } else {
        Some(given.clone())
    };
    let Some(file) = file else {
        return Err(usage(
            WHAT,
            &format!("{} has no userconfig.xml", args.path.display()),
            "name the directory of one module of SafeKit",
        ));
    };
    let beside = file.parent().unwrap_or(Path::new("/"));
    let top = if beside.ends_with("conf") {
        beside.parent().unwrap_or(beside)
    } else {
        beside
    };
    let (names, notes) = match &args.cluster {
        Some(cluster) => safekit::cluster(&shown(cluster), &text(cluster)?)?,
        None => Default::default(),
    };
    let site = site(&args.options, global, names);
    let text = text(&file)?;
    let scripts = top.join("bin");
    let scripts = if scripts.is_dir() {
        Some(read_scripts(&scripts)?)
    } else {
        None
    };
    let name = top
        .file_name()
        .map(|name| name.to_string_lossy().into_owned());
    Ok((
        safekit::module(&shown(&file), &text, scripts, notes, &site)?,
        name,
    ))
}

/// How notes call a file.
fn shown(file: &Path) -> String {
    file.file_name()
        .unwrap_or(file.as_os_str())
        .to_string_lossy()
        .into_owned()
}

/// `named`: how another product called the nodes; it counts where nothing else is known.
fn site(options: &ImportOptions, global: &Global, named: Vec<String>) -> Site {
    let cluster = config::load_cluster(&global.config).ok();
    let known = cluster.as_ref().map_or(named, |cluster| {
        cluster.nodes.iter().map(|node| node.name.clone()).collect()
    });
    Site {
        nodes: if options.nodes.is_empty() {
            known
        } else {
            options.nodes.clone()
        },
        here: cluster.as_ref().and_then(|cluster| {
            check::nodes_here(cluster)
                .first()
                .map(|node| node.name.clone())
        }),
        prefix: check::prefix_of,
        is_there: |path| Path::new(path).exists(),
        directories: options.directory.clone(),
    }
}

/// A file of another product. What is larger than any configuration is none.
fn text(path: &Path) -> Result<String, Failure> {
    let cannot = |why: String| {
        usage(
            WHAT,
            &format!("{}: {why}", path.display()),
            "name the file that the other product reads",
        )
    };
    let mut bytes = Vec::new();
    let read =
        File::open(path).and_then(|file| file.take(limits::FILE + 1).read_to_end(&mut bytes));
    read.map_err(|why| cannot(why.to_string()))?;
    if bytes.starts_with(b"PK\x03\x04") {
        let cure = format!(
            "unpack it, and name the folder: `unzip -d NAME {}`",
            path.display()
        );
        return Err(usage(
            WHAT,
            &format!("{} is a packed archive", path.display()),
            &cure,
        ));
    }
    if bytes.len() as u64 > limits::FILE {
        return Err(cannot("it has more than 1 MiB".into()));
    }
    Ok(import::text(bytes))
}

/// Files that include one another.
const DEPTH: usize = 8;
/// Lines of all of them.
const LINES: usize = 100_000;

/// Adds a file of keepalived, with each that it includes in the place of that line. The line stays where none is found.
fn including(path: &Path, depth: usize, source: &mut Source) -> Outcome {
    for (line, number) in text(path)?.lines().zip(1..) {
        let mut words = line.split_whitespace();
        let pattern = words
            .next()
            .filter(|word| word.starts_with("include") && depth < DEPTH)
            .and(words.next());
        let files = pattern
            .map(|pattern| included(path, pattern.trim_matches('"')))
            .unwrap_or_default();
        source.text += if files.is_empty() { line } else { "" };
        source.text.push('\n');
        source.lines.push((shown(path), number));
        if source.lines.len() > LINES {
            return Err(usage(
                WHAT,
                &format!(
                    "{} and what it includes have too many lines",
                    path.display()
                ),
                "import a file of one instance",
            ));
        }
        files
            .iter()
            .try_for_each(|file| including(file, depth + 1, source))?;
    }
    Ok(())
}

/// Wildcards stand in the last part of the path, which is relative to the file.
fn included(file: &Path, pattern: &str) -> Vec<PathBuf> {
    let pattern = file.parent().unwrap_or(Path::new("")).join(pattern);
    let (Some(folder), Some(name)) = (
        pattern.parent(),
        pattern
            .file_name()
            .and_then(|name| Glob::new(name.to_str()?).ok()),
    ) else {
        return Vec::new();
    };
    let (folder, name) = (
        if folder.as_os_str().is_empty() {
            Path::new(".")
        } else {
            folder
        },
        name.compile_matcher(),
    );
    let mut found: Vec<PathBuf> = std::fs::read_dir(folder)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
        .collect();
    found.retain(|path| path.is_file() && path.file_name().is_some_and(|own| name.is_match(own)));
    found.sort();
    found
}

/// The scripts of a module, if all of them could be carried to the other nodes.
fn read_scripts(folder: &Path) -> Result<Vec<Rendered>, Failure> {
    let cannot = |why: String| {
        usage(
            WHAT,
            &why,
            "see to that, or move it away: scripts are copied with the module",
        )
    };
    let mut all = 0;
    let read = |(path, executable): (PathBuf, bool)| {
        let full = folder.join(&path);
        let mut bytes = Vec::new();
        let read = File::open(&full)
            .and_then(|file| file.take(limits::PUSH_FILE + 1).read_to_end(&mut bytes));
        read.map_err(|why| cannot(format!("{}: {why}", full.display())))?;
        all += bytes.len() as u64;
        if bytes.len() as u64 > limits::PUSH_FILE || all > limits::PUSH_ALL {
            return Err(cannot(format!(
                "{} has more than 1 MiB, or all scripts more than 16 MiB",
                full.display()
            )));
        }
        Ok(Rendered {
            path: path.to_string_lossy().into_owned(),
            bytes,
            executable,
        })
    };
    load::folder_files(folder)
        .map_err(|found| cannot(format!("there is {found}")))?
        .into_iter()
        .map(read)
        .collect()
}

/// Writes it, judges it as `config check` does, and tells.
fn finish(
    import: Import,
    named: Option<String>,
    options: &ImportOptions,
    global: &Global,
) -> Outcome {
    let name = options
        .name
        .clone()
        .or(import.name)
        .or(named)
        .unwrap_or_default();
    if !config::is_name(&name) {
        return Err(usage(
            WHAT,
            &format!("`{name}` is no name of a module"),
            "give it one with --name: letters, digits, `.`, `_` and `-`",
        ));
    }
    let Import {
        files, notes, kind, ..
    } = import;
    let folder = global.config.join(load::MODULES).join(&name);
    if options.dry_run {
        tell_files(&files, global);
        tell_notes(&notes, global);
        return Ok(());
    }
    write(&folder, &files)?;
    let checked = problems(&global.config, &name);
    if global.json {
        let paths: Vec<&str> = files.iter().map(|file| file.path.as_str()).collect();
        output::object(
            &json!({ "module": name, "folder": folder, "files": paths, "notes": notes, "checked": checked.is_some(),
                                "problems": checked.as_deref().unwrap_or_default() }),
        );
    } else {
        output::line(&format!("{} made", folder.display()));
        tell_notes(&notes, global);
        let start = if kind == ModuleKind::Mirror {
            format!("promote {name} --accept first")
        } else {
            format!("start {name}")
        };
        let first = if notes.iter().any(|note| note.todo) {
            "what is `to do`, then "
        } else {
            ""
        };
        output::line(&match checked.as_deref() {
            None => "not checked: there is no cluster.toml yet; make one with `understudy init`"
                .to_owned(),
            Some([]) => format!(
                "next: {first}`understudy config push`; when the old system has stopped it, `understudy {start}`"
            ),
            Some(problems) => problems
                .iter()
                .map(|problem| output::one_line(&problem.to_string()))
                .collect::<Vec<_>>()
                .join("\n"),
        });
    }
    match checked.unwrap_or_default().first() {
        None => Ok(()),
        Some(first) => {
            let what = format!("{} was made, and has to be corrected", folder.display());
            Err(usage(
                &what,
                first,
                "do what is `to do`, then run `understudy config check`",
            ))
        }
    }
}

fn tell_notes(notes: &[Note], global: &Global) {
    if global.json {
        output::object(&json!({ "event": "notes", "notes": notes }));
    } else {
        notes
            .iter()
            .for_each(|note| output::line(&output::one_line(&note.to_string())));
    }
}

#[cfg(test)]
#[path = "import_tests.rs"]
mod tests;
