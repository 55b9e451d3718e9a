//! Tests of the `[[volume]]` tables.

use super::TempConfigDir;
use crate::add_volume::{NewVolume, VolumeAddition};
use crate::changes::list_module_changes;
use crate::reload::adopt_volume_creation_keys;
use crate::{Module, load_module};
use fsrepl::engine::options::Ack;
use fsrepl_types::volume::{Filesystem, VolumeOptions};
use std::path::Path;

const HEADER: &str = "schema = 1\nkind = \"mirror\"\nnodes = [\"node1\", \"node2\"]\n";

fn load_volume(keys: &str) -> Result<Module, String> {
    let dir = TempConfigDir::new();
    dir.write_module("m", &format!("{HEADER}[[volume]]\nname = 'v'\n{keys}"));
    load_module(dir.path(), "m", &dir.load_cluster_config())
        .map_err(|problems| dir.format_problem_lines::<()>(Err(problems)).join("\n"))
}

#[test]
fn mounted_volume_defaults_to_thick_ext4_in_the_state_directory() {
    let mut module = load_volume("size = '1GB'\nmount = '/srv/v'").unwrap();
    module.resolve_volume_directories(Path::new("/state"));
    let expected = VolumeOptions {
        size: 1_000_001_536,
        filesystem: Some(Filesystem::Ext4),
        mount: Some("/srv/v".into()),
        ..VolumeOptions::default()
    };
    assert_eq!(module.replicate[0].volume, Some(expected));
    assert_eq!(
        module.replicate[0].directory,
        Path::new("/state/volumes/m/v")
    );
    assert_eq!(module.application_directories(), [Path::new("/srv/v")]);
    assert_eq!(module.ack, Ack::Fsync);
    let week = std::time::Duration::from_secs(7 * 86_400);
    assert_eq!(module.verify_interval, Some(week));
}

#[test]
fn invalid_volumes_are_rejected() {
    for (keys, expected) in [
        ("filesystem = 'xfs'", "between 300.0 MiB"),
        ("filesystem = 'zfs'", "ext4"),
        ("mount = 'relative'", "absolute path"),
        ("mount_options = ['noatime']", "without `mount`"),
        (
            "mount = '/a'\nmount_options = ['noatime,nobarrier']",
            "would corrupt",
        ),
        ("mount = '/a'\ndirectory = '/a/b'", "overlaps"),
        (
            "mount = '/a/b'\n[[replicate]]\ndirectory = '/a'",
            "overlaps",
        ),
        ("[[volume]]\nname = 'v'\nsize = '1GiB'", "are named \"v\""),
        ("[[volume]]\nname = '../v'\nsize = '1GiB'", "volume.name"),
    ] {
        let problems = load_volume(&format!("size = '64MiB'\n{keys}")).unwrap_err();
        assert!(problems.contains(expected), "{keys}: {problems}");
    }
}

#[test]
fn only_a_change_of_the_size_needs_no_restart() {
    let old = load_volume("size = '1GiB'").unwrap();
    let resized = load_volume("size = '2GiB'").unwrap();
    let (adopted, messages) = adopt_volume_creation_keys(&old, &resized);
    assert!(messages[0].contains("volume grow"));
    assert_eq!(list_module_changes(&adopted, &resized), []);
    let thin = load_volume("size = '2GiB'\nthin = true").unwrap();
    assert_eq!(list_module_changes(&adopted, &thin)[0].key, "volume.v.thin");
}

#[test]
fn added_volume_must_not_overlap_another_module() {
    let dir = TempConfigDir::new();
    dir.write_module(
        "other",
        &format!("{HEADER}[[replicate]]\ndirectory = '/srv'"),
    );
    let volume = NewVolume {
        name: "v".into(),
        directory: None,
        options: VolumeOptions {
            size: 1 << 30,
            mount: Some("/srv/v".into()),
            ..VolumeOptions::default()
        },
    };
    let nodes = ["node1".into(), "node2".into()];
    let err = VolumeAddition::plan(dir.path(), "m", &nodes, &volume).unwrap_err();
    assert!(
        err.to_string().contains("which module other replicates"),
        "{err}"
    );
}

#[test]
fn only_an_empty_list_without_volumes_declares_a_module_without_data() {
    let load = |keys: &str| {
        let dir = TempConfigDir::new();
        dir.write_module("m", &format!("{HEADER}{keys}"));
        load_module(dir.path(), "m", &dir.load_cluster_config())
    };
    let module = load("replicate = []").unwrap();
    assert!(module.is_dataless && module.application_directories().is_empty());
    let module = load("replicate = []\n[[volume]]\nname = 'v'\nsize = '1GB'").unwrap();
    assert_eq!((module.is_dataless, module.ack), (false, Ack::Fsync));
    for keys in [
        "",
        "volume = []",
        "replicate = [1]",
        "replicate = {}",
        "replicate = []\nack = 'async'",
    ] {
        assert!(load(keys).is_err(), "{keys}");
    }
}
