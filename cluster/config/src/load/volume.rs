//! Parses the `[[volume]]` tables.

use super::{ModuleContext, read_directory_path};
use crate::module::default_volume_directory;
use crate::read::Section;
use crate::{ReplicateConfig, load, parse};
use fsrepl_types::volume::{Filesystem, VolumeOptions, align_size, check_size};

/// Reads one table as the replicated directory that holds the volume's image.
pub(super) fn read_volume_table(
    section: &Section<'_>,
    context: &ModuleContext<'_>,
) -> Option<ReplicateConfig> {
    let read_path = |key| {
        let path = section
            .get(key)
            .map(|value| read_directory_path(&value, context));
        load::none_if_setting_is_invalid(path)
    };
    let name = section
        .require("name", parse::NAME)
        .and_then(|value| value.read_validated_text(parse::NAME, parse::is_valid_name));
    let [directory, mount, copy_from] = ["directory", "mount", "copy_from"].map(read_path);
    let needs_filesystem = section.get("mount").or(section.get("copy_from")).is_some();
    let filesystem = match section.get("filesystem") {
        Some(value) => value.parse_keyword(&Filesystem::CHOICES).map(Some),
        None => Some(needs_filesystem.then_some(Filesystem::Ext4)),
    };
    let size = read_size(section, filesystem.flatten());
    let thin = section
        .get("thin")
        .map_or(Some(false), |value| value.parse_boolean());
    let mount_options = read_mount_options(section);
    section.report_unknown_keys();
    if let Some(Some(directory)) = &directory
        && let Some(path) = [&mount, &copy_from]
            .into_iter()
            .flatten()
            .flatten()
            .find(|path| path.starts_with(directory) || directory.starts_with(path))
    {
        let text = format!("{} overlaps the directory of the image", path.display());
        section.report_problem(text, "choose separate directories");
    }
    let (name, module) = (name?, context.module_dir.file_name()?.to_str()?);
    Some(ReplicateConfig {
        directory: directory?.unwrap_or_else(|| default_volume_directory(module, &name)),
        name,
        exclude: Vec::new(),
        require: Vec::new(),
        volume: Some(VolumeOptions {
            size: size?,
            filesystem: filesystem?,
            mount: mount?,
            mount_options: mount_options?,
            thin: thin?,
            copy_from: copy_from?,
        }),
    })
}

fn read_size(section: &Section<'_>, filesystem: Option<Filesystem>) -> Option<u64> {
    let expected = "a size with a unit, such as \"100GiB\"";
    let value = section.require("size", expected)?;
    let size = value.parse_with(expected, parse::parse_size)?;
    let checked = check_size(size, filesystem);
    checked
        .map_err(|err| value.report_problem(err.to_string(), ""))
        .ok()?;
    Some(align_size(size))
}

fn read_mount_options(section: &Section<'_>) -> Option<Vec<String>> {
    if section.get("mount").is_none() {
        section.reject_keys_if_present(&["mount_options"], "without `mount`", "remove it");
        return Some(Vec::new());
    }
    let Some(value) = section.get("mount_options") else {
        return Some(Vec::new());
    };
    let options = value.read_text_list("an option such as \"noatime\"", parse::is_valid_label)?;
    let mut all = options.iter().flat_map(|option| option.split(','));
    if let Some(option) = all.find(|option| is_unsafe_mount_option(option)) {
        let text = format!("the mount option {option} would corrupt the volume at a failover");
        value.report_problem(text, "remove it");
    }
    Some(options)
}

/// Returns true if `option` suppresses flushes or the replay of the journal.
fn is_unsafe_mount_option(option: &str) -> bool {
    matches!(option, "nobarrier" | "barrier=0" | "noload" | "norecovery")
}
