//! A new module's folder, for the command line and the console: what a template need not ask, and the writing.

use crate::config;
use crate::templates::{Key, Rendered, Template, Values};
use fsrepl::node::options::Outcome;
use fsrepl::report::{Failure, FailureKind};
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};

fn usage(why: &str, cure: &str) -> Failure {
    Failure::new(FailureKind::Usage, "cannot make the module", why, cure)
}

/// It becomes part of paths.
pub fn must_be_name(name: &str) -> Outcome {
    if !config::is_name(name) {
        let why = format!("`{name}` is no name of a module");
        return Err(usage(
            &why,
            "use letters, digits, `.`, `_` and `-`, not beginning with `.` or `-`",
        ));
    }
    Ok(())
}

/// Sets what is not set and can be seen on this machine; what that was.
pub fn find_out(
    template: &Template,
    values: &mut Values,
    config: &Path,
) -> Result<Vec<String>, Failure> {
    let mut found = Vec::new();
    for key in template
        .keys
        .iter()
        .filter(|key| !values.contains_key(&key.name))
    {
        let value = match key.name.as_str() {
            "nodes" | "node" => nodes(template, config)?,
            _ => place(key)?,
        };
        found.extend(value.map(|value| (key.name.clone(), value)));
    }
    values.extend(found.iter().cloned());
    Ok(found
        .into_iter()
        .map(|(key, value)| format!("{key}={value}"))
        .collect())
}

/// The nodes of the cluster that a module of this kind runs on. Without a sound cluster.toml nothing can be said.
fn nodes(template: &Template, directory: &Path) -> Result<Option<String>, Failure> {
    let Ok(cluster) = config::load_cluster(directory) else {
        return Ok(None);
    };
    let names: Vec<&str> = cluster
        .nodes
        .iter()
        .map(|node| node.name.as_str())
        .collect();
    let all = names.join(",");
    let refuse = |why: &str, cure: String| Err(usage(why, &cure));
    match (template.kind.as_str(), names.len()) {
        ("service", _) => Ok(config::check::nodes_here(&cluster)
            .first()
            .map(|node| node.name.clone())),
        (_, 1) => refuse(
            "it runs on two nodes, and the cluster has one",
            "let the other machine join first: `understudy invite`".into(),
        ),
        ("mirror", 3..) => refuse(
            "it runs on two nodes, and the cluster has more",
            format!("name two of {all}: --set nodes={},{}", names[0], names[1]),
        ),
        _ => Ok(Some(all)),
    }
}

/// Where an application that is installed here has what this key names. Where there are several nobody guesses.
fn place(key: &Key) -> Result<Option<String>, Failure> {
    let mut found: Vec<PathBuf> = key
        .beside
        .iter()
        .flat_map(|pattern| expand(pattern))
        .filter_map(|file| Some(file.parent()?.to_owned()))
        .collect();
    found.sort();
    found.dedup();
    match found.as_slice() {
        [] => Ok(None),
        [one] => Ok(Some(one.display().to_string())),
        several => {
            let all: Vec<String> = several
                .iter()
                .map(|one| one.display().to_string())
                .collect();
            let why = format!(
                "there are several for the {}: {}",
                key.meaning,
                all.join(", ")
            );
            Err(usage(
                &why,
                &format!("name one: --set {}={}", key.name, all[0]),
            ))
        }
    }
}

/// What there is of an absolute path with `*` for whole names.
fn expand(pattern: &str) -> Vec<PathBuf> {
    let step = |found: Vec<PathBuf>, part: &str| -> Vec<PathBuf> {
        let entries = |folder: PathBuf| -> Vec<PathBuf> {
            if part != "*" {
                return vec![folder.join(part)];
            }
            fs::read_dir(folder)
                .map(|all| all.flatten().map(|entry| entry.path()).collect())
                .unwrap_or_default()
        };
        found.into_iter().flat_map(entries).collect()
    };
    let all = pattern
        .split('/')
        .filter(|part| !part.is_empty())
        .fold(vec![PathBuf::from("/")], step);
    all.into_iter().filter(|path| path.exists()).collect()
}

/// All of it or nothing; what is there stays.
pub fn write(folder: &Path, files: &[Rendered]) -> Outcome {
    let cannot = |why: io::Error| {
        let (cure, why) = match why.kind() {
            io::ErrorKind::AlreadyExists | io::ErrorKind::DirectoryNotEmpty => (
                "take another name, or move it away first".to_owned(),
                "it is there already".to_owned(),
            ),
            _ => (
                "see that the configuration directory can be written, or name it with --config"
                    .to_owned(),
                why.to_string(),
            ),
        };
        Failure::new(
            FailureKind::Failed,
            format!("cannot make {}", folder.display()),
            why,
            cure,
        )
    };
    if folder.symlink_metadata().is_ok() {
        return Err(cannot(io::ErrorKind::AlreadyExists.into()));
    }
    let modules = folder.parent().unwrap_or(Path::new("."));
    fs::create_dir_all(modules).map_err(cannot)?;
    // Beside the modules: a name that begins with a dot is none of a module.
    let new = modules.join(format!(".new-{}", uuid::Uuid::new_v4()));
    let written = fill(&new, files).and_then(|()| fs::rename(&new, folder));
    written
        .inspect_err(|_| drop(fs::remove_dir_all(&new)))
        .map_err(cannot)
}

fn fill(folder: &Path, files: &[Rendered]) -> io::Result<()> {
    fs::DirBuilder::new().mode(0o700).create(folder)?;
    for file in files {
        let path = folder.join(&file.path);
        fs::create_dir_all(path.parent().unwrap_or(folder))?;
        fs::write(&path, &file.bytes)?;
        fs::set_permissions(
            &path,
            Permissions::from_mode(if file.executable { 0o755 } else { 0o644 }),
        )?;
    }
    fs::set_permissions(folder, Permissions::from_mode(0o755))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::templates::find;

    #[test]
    fn a_module_is_written_whole_once() {
        let dir = tempfile::tempdir().expect("a directory");
        let folder = dir.path().join("modules/db");
        let file = |path: &str, executable| Rendered {
            path: path.into(),
            bytes: b"x".to_vec(),
            executable,
        };
        write(&folder, &[file("module.toml", false), file("start", true)]).expect("written");
        let mode = |name: &str| {
            fs::metadata(folder.join(name))
                .expect("there")
                .permissions()
                .mode()
                & 0o777
        };
        assert_eq!((mode("module.toml"), mode("start")), (0o644, 0o755));
        let failure = write(&folder, &[file("module.toml", false)]).expect_err("it is there");
        assert!(
            failure.to_string().contains("it is there already"),
            "{failure}"
        );
        assert_eq!(
            fs::read_dir(dir.path().join("modules"))
                .expect("there")
                .count(),
            1,
            "nothing is left beside it"
        );
    }

    /// Ready modules named node1 and node2, whatever the nodes were called, and PostgreSQL 15, whatever was there.
    #[test]
    fn what_can_be_seen_is_not_asked_for() {
        let dir = tempfile::tempdir().expect("a directory");
        let cluster = |names: &[&str]| {
            let node = |(at, name): (usize, &&str)| {
                format!("[[node]]\nname = \"{name}\"\naddresses = [\"192.0.2.{at}\"]\n")
            };
            let nodes: String = names.iter().enumerate().map(node).collect();
            let text = format!("schema = 1\nname = \"c\"\nkey_file = \"k\"\n{nodes}");
            fs::write(dir.path().join(config::load::CLUSTER_FILE), text).expect("written");
        };
        let mirror = find("mirror").expect("there is one");
        assert_eq!(nodes(mirror, dir.path()).expect("no file"), None);
        cluster(&["alpha", "beta"]);
        assert_eq!(
            nodes(mirror, dir.path()).expect("two").as_deref(),
            Some("alpha,beta")
        );
        cluster(&["alpha"]);
        assert!(
            nodes(mirror, dir.path())
                .expect_err("one")
                .to_string()
                .contains("understudy invite")
        );
        cluster(&["a", "b", "c"]);
        assert!(
            nodes(mirror, dir.path())
                .expect_err("three")
                .to_string()
                .contains("--set nodes=a,b")
        );
        assert_eq!(
            nodes(find("farm").expect("there is one"), dir.path())
                .expect("three")
                .as_deref(),
            Some("a,b,c")
        );

        let mut key = mirror
            .keys
            .iter()
            .find(|key| key.name == "directory")
            .expect("it has one")
            .clone();
        key.beside = vec![
            format!("{}/data/*/main/VERSION", dir.path().display()),
            "/nowhere/*/VERSION".into(),
        ];
        assert_eq!(place(&key).expect("nothing"), None);
        for version in ["16", "17"] {
            let main = dir.path().join("data").join(version).join("main");
            fs::create_dir_all(&main).expect("made");
            fs::write(main.join("VERSION"), version).expect("written");
            match version {
                "16" => assert_eq!(place(&key).expect("one"), Some(main.display().to_string())),
                _ => assert!(
                    place(&key)
                        .expect_err("two")
                        .to_string()
                        .contains("data/16/main, ")
                ),
            }
        }
    }
}
