//! Adds a `[[volume]]` table to a `module.toml`, preserving the rest of the file.

use super::access::MODULE_FILE_MODE;
use super::edit::EditError;
use super::load::{self, MODULE_FILE, MODULES_DIR};
use super::topology::{TopologyEdit, compute_text_digest};
use super::{Module, Problem};
use crate::lookup::none_if_missing;
use fsrepl_types::volume::{IMAGE_FILE, VolumeOptions};
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use toml_edit::{Array, DocumentMut, Table, value};

/// A volume to add to a module.
#[derive(Clone, Debug)]
pub struct NewVolume {
    pub name: String,
    pub options: VolumeOptions,
    /// The directory for the image, or `None` for the default.
    pub directory: Option<PathBuf>,
}

/// A validated change of a `module.toml` that has not been written yet.
#[derive(Clone, Debug)]
pub struct VolumeAddition {
    pub file: PathBuf,
    /// The module after the change.
    pub module: Module,
    /// The replicated directory whose table is removed, because the volume takes its place.
    pub replaced_directory: Option<PathBuf>,
    /// The digest of the file before the change.
    base: String,
    text: String,
}

impl VolumeAddition {
    /// Plans the addition of `volume` to `module` in the configuration directory `dir`. If the
    /// module does not exist, it becomes a mirror on `nodes`.
    ///
    /// # Errors
    /// The file cannot be read, or the configuration would be invalid.
    pub fn plan(
        dir: &Path,
        module: &str,
        nodes: &[String],
        volume: &NewVolume,
    ) -> Result<VolumeAddition, EditError> {
        let file = dir.join(MODULES_DIR).join(module).join(MODULE_FILE);
        let original = match fs::read_to_string(&file) {
            Err(err) if err.kind() == io::ErrorKind::NotFound => {
                let nodes = Array::from_iter(nodes);
                format!(
                    "schema = 1\nkind = \"mirror\"\nnodes = {nodes}\nrecovery_points = \"events\"\n"
                )
            }
            result => result?,
        };
        let options = &volume.options;
        let source = options
            .copy_from
            .clone()
            .filter(|_| options.copy_from == options.mount);
        let reduced = source
            .as_ref()
            .and_then(|path| remove_replicate_table(&original, path));
        let text = format!(
            "{}\n\n[[volume]]\n{}",
            reduced.as_ref().unwrap_or(&original).trim_end(),
            build_table(volume)
        );
        // The line numbers refer to a file that is never written.
        let to_error = |mut problems: Vec<Problem>| {
            let problem = problems.swap_remove(0);
            EditError::Invalid(Problem { line: 0, ..problem })
        };
        Ok(VolumeAddition {
            module: load::load_module_from_text(dir, module, &text).map_err(to_error)?,
            replaced_directory: reduced.and(source),
            file,
            base: compute_text_digest(original.as_bytes()),
            text,
        })
    }

    /// Returns the path of the new volume's image.
    pub fn image_path(&self) -> PathBuf {
        let added = self.module.replicate.last();
        added.map_or_else(PathBuf::new, |table| table.directory.join(IMAGE_FILE))
    }

    /// Returns the change as an edit that an operation can apply to an existing module.
    pub fn to_edit(&self) -> TopologyEdit {
        TopologyEdit::ReplaceFile {
            path: format!("{MODULES_DIR}/{}/{MODULE_FILE}", self.module.name),
            base: self.base.clone(),
            text: self.text.clone(),
        }
    }

    /// Atomically writes the file, which keeps its mode.
    pub fn write(&self) -> io::Result<()> {
        fs::create_dir_all(&self.module.dir)?;
        let mode = none_if_missing(fs::metadata(&self.file))?
            .map_or(MODULE_FILE_MODE, |found| found.mode() & 0o7777);
        fsrepl::os::durable::replace_file_with_mode(&self.file, self.text.as_bytes(), mode)
    }
}

/// Returns `text` without the `[[replicate]]` table of `directory`, or `None` if it has none.
fn remove_replicate_table(text: &str, directory: &Path) -> Option<String> {
    let mut document: DocumentMut = text.parse().ok()?;
    let tables = document.get_mut("replicate")?.as_array_of_tables_mut()?;
    let index = tables.iter().position(|table| {
        let path = table.get("directory").and_then(|item| item.as_str());
        path.is_some_and(|path| Path::new(path) == directory)
    })?;
    tables.remove(index);
    Some(document.to_string())
}

fn build_table(volume: &NewVolume) -> Table {
    let options = &volume.options;
    let path = |path: &Option<PathBuf>| Some(value(path.as_ref()?.display().to_string()));
    let filesystem = options.filesystem.map(|kind| value(kind.to_string()));
    let mount_options =
        Some(Array::from_iter(&options.mount_options)).filter(|list| !list.is_empty());
    let entries = [
        ("name", Some(value(&volume.name))),
        ("size", Some(value(format_exact_size(options.size)))),
        ("filesystem", filesystem),
        ("mount", path(&options.mount)),
        ("mount_options", mount_options.map(value)),
        ("thin", options.thin.then(|| value(true))),
        ("copy_from", path(&options.copy_from)),
        ("directory", path(&volume.directory)),
    ];
    Table::from_iter(
        entries
            .into_iter()
            .filter_map(|(key, item)| Some((key, item?))),
    )
}

/// Formats `bytes` for the configuration, in the largest unit that represents it exactly.
fn format_exact_size(bytes: u64) -> String {
    let (shift, unit) = [(40, "TiB"), (30, "GiB"), (20, "MiB"), (10, "KiB")]
        .into_iter()
        .find(|(shift, _)| bytes.trailing_zeros() >= *shift)
        .unwrap_or((0, "B"));
    format!("{}{unit}", bytes >> shift)
}
