//! The edits with which commands remove a node, or add, remove or move a module, and
//! with which the console replaces a file.
//!
//! They are made to a copy of the files, which is then applied like any other configuration. Each
//! preserves comments, and changes nothing if it has been made already.

use crate::access::MODULE_FILE_MODE;
use crate::load::{CLUSTER_FILE, MODULE_FILE, MODULES_DIR};
use crate::push::FileImage;
use crate::secrets::has_new_secret;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use toml_edit::{Array, DocumentMut, Item, Table, Value};

/// An edit of the configuration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TopologyEdit {
    /// Marks a node as removed.
    RemoveNode { node: String },
    /// Adds a module that consists of a `module.toml` with this text.
    AddModule { module: String, text: String },
    /// Removes a module's directory.
    RemoveModule { module: String },
    /// Replaces one of a module's nodes.
    MoveModule {
        module: String,
        from: String,
        to: String,
    },
    /// Replaces the text of an existing file.
    ReplaceFile {
        path: String,
        /// The [`compute_text_digest`] of the text on which the new one is based.
        base: String,
        text: String,
    },
}

/// Returns the digest that identifies one version of a file.
pub fn compute_text_digest(text: &[u8]) -> String {
    blake3::hash(text).to_hex().to_string()
}

/// The reason why an edit is not possible.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum TopologyError {
    #[error("{0} is not valid TOML; see `understudy config check`")]
    Invalid(String),
    #[error("the cluster has no node {0}")]
    UnknownNode(String),
    #[error("the cluster has no module {0}")]
    UnknownModule(String),
    #[error("the cluster already has a module {0}")]
    ModuleExists(String),
    #[error(
        "{module} is configured on {node}; run `understudy module move {module} --from {node} --to \
         NODE` first, or remove the module or its entry in `nodes`"
    )]
    NodeInUse { node: String, module: String },
    #[error("{module} is not configured on {node}")]
    NotOnNode { node: String, module: String },
    #[error("{module} is already configured on {node}")]
    AlreadyOnNode { node: String, module: String },
    #[error("{0} has been changed or removed since it was opened; open it again")]
    Outdated(String),
}

impl TopologyEdit {
    /// Makes the edit in `files`.
    pub fn apply(&self, files: &mut Vec<FileImage>) -> Result<(), TopologyError> {
        match self {
            TopologyEdit::RemoveNode { node } => remove_node(files, node),
            TopologyEdit::AddModule { module, text } => add_module(files, module, text),
            TopologyEdit::RemoveModule { module } => {
                files.retain(|file| file.module_name() != Some(module));
                Ok(())
            }
            TopologyEdit::MoveModule { module, from, to } => move_module(files, module, from, to),
            TopologyEdit::ReplaceFile { path, base, text } => {
                let is_expected =
                    |bytes: &[u8]| bytes == text.as_bytes() || compute_text_digest(bytes) == *base;
                let file = files
                    .iter_mut()
                    .find(|file| file.path == *path && is_expected(&file.bytes))
                    .ok_or_else(|| TopologyError::Outdated(path.clone()))?;
                if has_new_secret(&String::from_utf8_lossy(&file.bytes), text) {
                    file.mode &= 0o700;
                }
                file.bytes = text.clone().into_bytes();
                Ok(())
            }
        }
    }
}

fn parse(file: &FileImage) -> Result<DocumentMut, TopologyError> {
    let text = std::str::from_utf8(&file.bytes).ok();
    text.and_then(|text| text.parse().ok())
        .ok_or_else(|| TopologyError::Invalid(file.path.clone()))
}

/// Returns the module whose `module.toml` is `file`.
fn module_of(file: &FileImage) -> Option<&str> {
    match file.path.split('/').collect::<Vec<_>>()[..] {
        [MODULES_DIR, name, MODULE_FILE] => Some(name),
        _ => None,
    }
}

fn list_nodes(module: &DocumentMut) -> impl Iterator<Item = &str> {
    let nodes = module.get("nodes").and_then(Item::as_array);
    nodes
        .into_iter()
        .flat_map(Array::iter)
        .filter_map(Value::as_str)
}

fn lists_node(module: &DocumentMut, node: &str) -> bool {
    list_nodes(module).any(|member| member == node)
}

/// Returns the names of the nodes of each mirror in `files`. An invalid file is skipped.
pub fn list_mirror_nodes(files: &[FileImage]) -> BTreeMap<String, Vec<String>> {
    let read = |file: &FileImage| {
        let (name, module) = (module_of(file)?, parse(file).ok()?);
        let nodes = list_nodes(&module).map(str::to_owned).collect();
        (module.get("kind")?.as_str()? == "mirror").then(|| (name.to_owned(), nodes))
    };
    files.iter().filter_map(read).collect()
}

/// Returns the `[[node]]` tables, which may also be written as an array of inline tables.
fn node_tables(cluster: &mut DocumentMut) -> Vec<&mut dyn toml_edit::TableLike> {
    match cluster.get_mut("node") {
        Some(Item::ArrayOfTables(tables)) => tables
            .iter_mut()
            .map(|table: &mut Table| table as _)
            .collect(),
        Some(Item::Value(Value::Array(values))) => values
            .iter_mut()
            .filter_map(|value| Some(value.as_inline_table_mut()? as _))
            .collect(),
        _ => Vec::new(),
    }
}

fn remove_node(files: &mut [FileImage], node: &str) -> Result<(), TopologyError> {
    for file in files.iter() {
        if let Some(module) = module_of(file)
            && lists_node(&parse(file)?, node)
        {
            let (node, module) = (node.into(), module.into());
            return Err(TopologyError::NodeInUse { node, module });
        }
    }
    let unknown = || TopologyError::UnknownNode(node.into());
    let file = files.iter_mut().find(|file| file.path == CLUSTER_FILE);
    let file = file.ok_or_else(unknown)?;
    let mut cluster = parse(file)?;
    let mut tables = node_tables(&mut cluster);
    tables.retain(|table| table.get("name").and_then(Item::as_str) == Some(node));
    tables.first().ok_or_else(unknown)?;
    tables.retain(|table| table.get("removed").and_then(Item::as_bool) != Some(true));
    if let Some(table) = tables.pop() {
        table.insert("removed", toml_edit::value(true));
        file.bytes = cluster.to_string().into_bytes();
    }
    Ok(())
}

fn add_module(files: &mut Vec<FileImage>, module: &str, text: &str) -> Result<(), TopologyError> {
    let path = format!("{MODULES_DIR}/{module}/{MODULE_FILE}");
    let mut existing = files
        .iter()
        .filter(|file| file.module_name() == Some(module));
    match (existing.next(), existing.next()) {
        (None, _) => {}
        (Some(file), None) if file.path == path && file.bytes == text.as_bytes() => return Ok(()),
        _ => return Err(TopologyError::ModuleExists(module.into())),
    }
    files.push(FileImage {
        path,
        mode: MODULE_FILE_MODE,
        bytes: text.into(),
        ..FileImage::default()
    });
    files.sort_by(|a, b| a.path.cmp(&b.path));
    Ok(())
}

fn move_module(
    files: &mut [FileImage],
    module: &str,
    from: &str,
    to: &str,
) -> Result<(), TopologyError> {
    let file = files
        .iter_mut()
        .find(|file| module_of(file) == Some(module));
    let file = file.ok_or_else(|| TopologyError::UnknownModule(module.into()))?;
    let mut document = parse(file)?;
    let module = module.to_owned();
    match (lists_node(&document, from), lists_node(&document, to)) {
        (true, false) => {}
        (false, true) => return Ok(()),
        (true, true) => {
            return Err(TopologyError::AlreadyOnNode {
                node: to.into(),
                module,
            });
        }
        (false, false) => {
            return Err(TopologyError::NotOnNode {
                node: from.into(),
                module,
            });
        }
    }
    let rename = |value: &mut Value| {
        if value.as_str() == Some(from) {
            let decor = value.decor().clone();
            *value = to.into();
            *value.decor_mut() = decor;
        }
    };
    let nodes = document.get_mut("nodes").and_then(Item::as_array_mut);
    nodes.into_iter().flat_map(Array::iter_mut).for_each(rename);
    if let Some(preferred) = document
        .get_mut("preferred_node")
        .and_then(Item::as_value_mut)
    {
        rename(preferred);
    }
    if let Some(farm) = document.get_mut("farm").and_then(Item::as_table_like_mut) {
        for key in ["weights", "priorities"] {
            if let Some(by_node) = farm.get_mut(key).and_then(Item::as_table_like_mut)
                && let Some(value) = by_node.remove(from)
            {
                by_node.insert(to, value);
            }
        }
    }
    file.bytes = document.to_string().into_bytes();
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: &str = "[[node]]\nname = \"a\" # first\n\n[[node]]\nname = \"b\"\n";
    const MODULE: &str = "nodes = [\"a\", \"b\"] # pair\npreferred_node = \"a\"\n";

    fn create_files() -> Vec<FileImage> {
        let file = |(path, text): (&str, &str)| FileImage {
            path: path.into(),
            bytes: text.into(),
            ..FileImage::default()
        };
        let modules = [
            ("modules/db/module.toml", MODULE),
            ("modules/db2/start", ""),
        ];
        [(CLUSTER_FILE, CLUSTER)]
            .into_iter()
            .chain(modules)
            .map(file)
            .collect()
    }

    /// Applies `edit` twice, and returns the text of the file with this index.
    fn apply_twice(files: &mut Vec<FileImage>, edit: &TopologyEdit, index: usize) -> String {
        edit.apply(files).unwrap();
        let once = files.clone();
        edit.apply(files).unwrap();
        assert_eq!(*files, once);
        String::from_utf8(files[index].bytes.clone()).unwrap()
    }

    #[test]
    fn node_is_removed_only_after_its_modules_have_moved() {
        let (mut files, removal) = (
            create_files(),
            TopologyEdit::RemoveNode { node: "a".into() },
        );
        assert!(matches!(
            removal.apply(&mut files),
            Err(TopologyError::NodeInUse { .. })
        ));
        let (module, from, to) = ("db".into(), "a".into(), "c".into());
        let text = apply_twice(
            &mut files,
            &TopologyEdit::MoveModule { module, from, to },
            1,
        );
        assert_eq!(text, MODULE.replace("\"a\"", "\"c\""));
        let text = apply_twice(&mut files, &removal, 0);
        assert_eq!(
            text,
            CLUSTER.replace("# first\n", "# first\nremoved = true\n")
        );
    }

    #[test]
    fn file_is_replaced_only_if_it_is_unchanged() {
        let replace_with = |text: &str| TopologyEdit::ReplaceFile {
            path: "modules/db/module.toml".into(),
            base: compute_text_digest(MODULE.as_bytes()),
            text: text.into(),
        };
        let mut files = create_files();
        assert_eq!(apply_twice(&mut files, &replace_with("first"), 1), "first");
        assert!(matches!(
            replace_with("second").apply(&mut files),
            Err(TopologyError::Outdated(_))
        ));
    }

    #[test]
    fn only_the_named_module_is_removed() {
        let mut files = create_files();
        apply_twice(
            &mut files,
            &TopologyEdit::RemoveModule {
                module: "db".into(),
            },
            0,
        );
        assert_eq!(files[1].path, "modules/db2/start");
    }
}
