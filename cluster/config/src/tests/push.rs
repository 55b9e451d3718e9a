//! Tests of pushing a configuration from one directory to another, which must be atomic.

use super::*;
use crate::load_cluster_and_modules;
use crate::tests::{CLUSTER, MODULE, TempConfigDir};
use std::os::unix::fs::MetadataExt;

/// Returns the configuration directory. It is nested in the temporary directory, so that tests can
/// see what is created beside it.
fn config_dir(dir: &TempConfigDir) -> PathBuf {
    dir.path().join("etc")
}

fn create_target_config() -> TempConfigDir {
    let dir = TempConfigDir::new();
    dir.write_file("etc/cluster.toml", CLUSTER);
    dir.write_module_at(
        "etc/modules/old",
        &MODULE
            .replace("/var/lib/postgresql", "/srv")
            .replace("10.0.0.100/24", "10.0.0.101/24"),
    );
    dir.write_file("etc/cluster.key", "understudy-keys 1\n");
    dir.write_file("etc/fence/ipmi", "x");
    dir.write_file(
        "etc/modules/old/tls.key",
        "-----BEGIN PRIVATE KEY-----\nabc\n",
    );
    dir.write_module_at("etc/modules/db", MODULE);
    dir.write_file(
        "etc/modules/db/tls.key",
        "-----BEGIN PRIVATE KEY-----\nabc\n",
    );
    fs::set_permissions(
        config_dir(&dir).join("cluster.key"),
        fs::Permissions::from_mode(0o600),
    )
    .unwrap();
    dir
}

fn create_source_config() -> TempConfigDir {
    let dir = TempConfigDir::new();
    dir.write_module("db", MODULE);
    dir.write_file("modules/db/sql/look.sql", "select 1;\n");
    dir.write_file("modules/db/secret", "# mine\nunderstudy-keys 1\n00 11\n");
    dir.write_file("modules/db/.hidden", "x");
    dir.write_file("cluster.key", "understudy-keys 1\n");
    dir
}

#[test]
fn config_push_omits_keys_and_hidden_files() {
    let images = pack_config_dir(create_source_config().path()).unwrap();
    let message: Vec<(&str, u32)> = images
        .iter()
        .map(|image| (image.path.as_str(), image.mode))
        .collect();
    assert_eq!(
        message,
        [
            ("cluster.toml", 0o644),
            ("modules/db/module.toml", 0o644),
            ("modules/db/sql/look.sql", 0o644),
            ("modules/db/start", 0o755),
            ("modules/db/stop", 0o755),
        ]
    );
    let sent = rmp_serde::to_vec_named(&images).unwrap();
    assert_eq!(
        rmp_serde::from_slice::<Vec<FileImage>>(&sent).unwrap(),
        images
    );
}

#[test]
fn config_push_replaces_config_and_preserves_local_files() {
    let (source, target) = (create_source_config(), create_target_config());
    let images = pack_config_dir(source.path()).unwrap();
    install_config(&config_dir(&target), &images).unwrap();
    assert_eq!(pack_config_dir(&config_dir(&target)).unwrap(), images);
    let (_, modules) = load_cluster_and_modules(&config_dir(&target)).unwrap();
    assert_eq!(
        modules
            .iter()
            .map(|(name, module)| (name.as_str(), module.is_ok()))
            .collect::<Vec<_>>(),
        [("db", true)]
    );
    let key = config_dir(&target).join("cluster.key").metadata().unwrap();
    assert_eq!(key.mode() & 0o777, 0o600);
    assert_eq!(
        fs::read_to_string(config_dir(&target).join("fence/ipmi")).unwrap(),
        "x"
    );
    assert!(
        config_dir(&target).join("modules/db/tls.key").exists(),
        "a module's key must stay with the module"
    );
    assert!(!config_dir(&target).join("modules/old").exists());
    let previous = target.path().join("etc.previous");
    assert!(previous.join("modules/old/module.toml").exists());
    assert!(!target.path().join(".etc.next").exists());
    install_config(&config_dir(&target), &images).unwrap();
    assert!(
        !previous.join("modules/old/module.toml").exists(),
        "only the most recent previous configuration is retained"
    );
    assert!(previous.join("modules/db/module.toml").exists());
}

#[test]
fn config_push_follows_symlinked_config_directory() {
    let (source, target) = (create_source_config(), create_target_config());
    let link = target.path().join("link");
    std::os::unix::fs::symlink("etc", &link).unwrap();
    install_config(&link, &pack_config_dir(source.path()).unwrap()).unwrap();
    assert!(config_dir(&target).join("modules/db/start").exists() && link.is_symlink());
}

fn empty_transferred_file(path: &str) -> FileImage {
    FileImage {
        path: path.into(),
        mode: 0o644,
        bytes: Vec::new(),
    }
}

#[test]
fn config_push_rejects_invalid_paths() {
    let target = create_target_config();
    let before = pack_config_dir(&config_dir(&target)).unwrap();
    for path in [
        "../x",
        "/etc/passwd",
        "modules/../../x",
        "modules/db/../../x",
        "modules/db",
        "modules",
        "",
        ".",
        "cluster.key",
        "modules/a b/module.toml",
        "modules/db/.x",
        "modules//db/x",
        "modules/db/x/",
        "./cluster.toml",
        "modules/db/a\0b",
        "modules/db/module.toml/x",
        "cluster.toml/x",
    ] {
        let mut images = pack_config_dir(create_source_config().path()).unwrap();
        images.push(empty_transferred_file(path));
        let message = install_config(&config_dir(&target), &images)
            .unwrap_err()
            .to_string();
        assert!(message.starts_with(path), "{path}: {message}");
    }
    let mut twice = pack_config_dir(create_source_config().path()).unwrap();
    twice.push(empty_transferred_file("modules/db/start"));
    assert!(
        install_config(&config_dir(&target), &twice)
            .unwrap_err()
            .to_string()
            .contains("sent twice")
    );
    assert!(
        install_config(
            &config_dir(&target),
            &[empty_transferred_file("modules/db/start")]
        )
        .unwrap_err()
        .to_string()
        .contains("cluster.toml: missing from the received files")
    );
    assert_eq!(pack_config_dir(&config_dir(&target)).unwrap(), before);
    assert!(!target.path().join("etc.previous").exists());
}

#[test]
fn config_push_rejects_invalid_configuration() {
    let target = create_target_config();
    let before = pack_config_dir(&config_dir(&target)).unwrap();
    let source = create_source_config();
    source.write_module(
        "db",
        &MODULE.replace("nodes = [", "node = [\"node1\"]\nnodes = ["),
    );
    let error = install_config(
        &config_dir(&target),
        &pack_config_dir(source.path()).unwrap(),
    )
    .unwrap_err();
    let message = error.to_string().replace(
        &config_dir(&target)
            .canonicalize()
            .unwrap()
            .display()
            .to_string(),
        "DIR",
    );
    assert_eq!(
        message,
        "the received configuration is invalid: DIR/modules/db/module.toml:3: node: unknown key; \
         did you mean `nodes`?"
    );
    assert_eq!(pack_config_dir(&config_dir(&target)).unwrap(), before);
    assert!(!target.path().join(".etc.next").exists());
}

#[test]
fn size_limits_are_enforced() {
    let dir = create_source_config();
    dir.write_file(
        "modules/db/large",
        &"x".repeat(limits::MAX_PUSH_FILE_BYTES as usize + 1),
    );
    assert!(
        pack_config_dir(dir.path())
            .unwrap_err()
            .to_string()
            .contains("modules/db/large: larger than 1 MiB")
    );
    let mut images = vec![empty_transferred_file("cluster.toml")];
    images[0].bytes = vec![0; limits::MAX_PUSH_FILE_BYTES as usize + 1];
    assert!(install_config(dir.path(), &images).is_err());
    let full = |n: usize| FileImage {
        path: format!("modules/a/{n}"),
        mode: 0,
        bytes: vec![0; limits::MAX_PUSH_FILE_BYTES as usize],
    };
    let images: Vec<FileImage> = (0..17).map(full).collect();
    assert!(
        install_config(dir.path(), &images)
            .unwrap_err()
            .to_string()
            .contains("16 MiB")
    );
}

#[test]
fn diff_uses_unified_format() {
    let text = |path: &str, mode, text: &str| FileImage {
        path: path.into(),
        mode,
        bytes: text.into(),
    };
    let local = [
        text("a", 0o644, "1\n2\n3\n"),
        text("b", 0o755, "x\n"),
        text("gone", 0o644, "g\n"),
        text("same", 0o644, "s\n"),
    ];
    let remote = [
        text("a", 0o644, "1\ntwo\n3\n"),
        text("b", 0o644, "x\n"),
        text("new", 0o644, ""),
        text("same", 0o644, "s\n"),
    ];
    assert_eq!(diff_configs(&local, &local), "");
    assert_eq!(
        diff_configs(&local, &remote),
        "--- here/a\n+++ there/a\n@@ -1,3 +1,3 @@\n 1\n-2\n+two\n 3\n\
         b: executable here, not executable there\n\
         --- here/gone\n+++ /dev/null\n@@ -1 +0,0 @@\n-g\n\
         --- /dev/null\n+++ there/new\n"
    );
    let binary = [FileImage {
        path: "a".into(),
        mode: 0,
        bytes: vec![0xff],
    }];
    assert_eq!(
        diff_configs(&binary, &[text("a", 0, "x")]),
        "a: binary files differ\n"
    );
    let many = "x\n".repeat(limits::MAX_DIFF_LINES + 1);
    assert_eq!(
        diff_configs(&[text("a", 0, &many)], &[text("a", 0, "x")]),
        "a: large files differ\n"
    );
}

/// Regression test: a push from a node without `[quorum]` removed the witness from all nodes, and a
/// push from a node with it left the other daemons unable to start.
#[test]
fn push_is_rejected_if_it_omits_quorum_or_adds_witness_without_key() {
    let without_quorum = CLUSTER[..CLUSTER.find("[quorum]").unwrap()].to_owned();
    let push_error = |local: &str, pushed: &str| {
        let (source, target) = (TempConfigDir::new(), TempConfigDir::new());
        source.write_file("cluster.toml", pushed);
        target.write_file("etc/cluster.toml", local);
        install_config(
            &config_dir(&target),
            &pack_config_dir(source.path()).unwrap(),
        )
        .err()
        .map(|err| err.to_string())
        .unwrap_or_default()
    };
    assert!(
        push_error(CLUSTER, &without_quorum)
            .contains("the pushed configuration has no [quorum], but this node has one")
    );
    assert!(push_error(&without_quorum, CLUSTER).contains("a witness whose key this node lacks"));
    assert_eq!(
        (
            push_error(CLUSTER, CLUSTER),
            push_error(&without_quorum, &without_quorum)
        ),
        (String::new(), String::new())
    );
}
