//! Tests of pushing a configuration from one directory to another, which must be atomic.

use super::*;
use crate::load_cluster_and_modules;
use crate::tests::{CLUSTER, MODULE, TempConfigDir};
use std::os::unix::fs::{MetadataExt, PermissionsExt};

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
            ("cluster.toml", 0o600),
            ("modules/db/module.toml", 0o600),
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
        ..FileImage::default()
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
        ..FileImage::default()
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
        ..FileImage::default()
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
        ..FileImage::default()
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
            .contains("the received configuration has no [quorum], but this node has one")
    );
    assert!(push_error(&without_quorum, CLUSTER).contains("a witness whose key this node lacks"));
    let initial = format!("{without_quorum}[quorum]\nkind = 'tiebreaker'\naddress = '10.0.0.254'");
    assert_eq!(push_error(&initial, &without_quorum), "");
    assert_eq!(
        (
            push_error(CLUSTER, CLUSTER),
            push_error(&without_quorum, &without_quorum)
        ),
        (String::new(), String::new())
    );
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}

fn read_mode(path: &Path) -> u32 {
    path.metadata().unwrap().mode() & 0o7777
}

fn install_config(dir: &Path, images: &[FileImage]) -> Result<(), PushError> {
    install_config_with_keys(dir, images, &[])
}

fn push(source: &TempConfigDir, target: &TempConfigDir) -> Result<(), PushError> {
    install_config(&config_dir(target), &pack_config_dir(source.path())?)
}

/// Regression test: 0640 became 0644, and every directory got 0755.
#[test]
fn push_never_widens_modes() {
    let (source, target) = (create_source_config(), create_target_config());
    source.write_file("modules/db/open", "x");
    source.write_script("modules/db/check");
    target.write_file("etc/modules/db/check", "not executable yet");
    set_mode(&config_dir(&target).join("modules/db/stop"), 0o700);
    let cases = [
        ("cluster.toml", 0o640, 0o640),
        ("modules/db/module.toml", 0o400, 0o400),
        ("modules/db/start", 0o6750, 0o750),
        ("modules/db/stop", 0o755, 0o700),
        ("modules/db/check", 0o755, 0o755),
        ("modules/db/open", 0o666, 0o664),
        ("modules/db/sql", 0o700, 0o700),
        ("modules/db", 0o750, 0o750),
        ("", 0o711, 0o711),
    ];
    for (path, mode, _) in cases {
        set_mode(&source.path().join(path), mode);
    }
    push(&source, &target).unwrap();
    for (path, _, mode) in cases {
        assert_eq!(read_mode(&config_dir(&target).join(path)), mode, "{path}");
    }
    assert_eq!(read_mode(&target.path().join("etc.previous")), 0o700);
    let [here, there] =
        [source.path(), &config_dir(&target)].map(|dir| pack_config_dir(dir).unwrap());
    let diff = diff_configs(&here, &there);
    assert!(diff.contains("modules/db/stop: mode 0755 "), "{diff}");
}

#[test]
fn settings_that_are_sent_as_public_are_installed_as_private() {
    let (source, target) = (create_source_config(), create_target_config());
    let mut images = pack_config_dir(source.path()).unwrap();
    for image in &mut images {
        image.mode |= 0o044;
    }

    let dir = config_dir(&target);
    install_config(&dir, &images).unwrap();
    assert_eq!(read_mode(&dir.join("cluster.toml")), 0o600);
    assert_eq!(read_mode(&dir.join("modules/db/module.toml")), 0o600);
    assert_eq!(read_mode(&dir.join("modules/db/sql/look.sql")), 0o644);
}

#[test]
fn push_transfers_owners_and_denies_an_unknown_group() {
    testbed::require_root();
    let (source, target) = (create_source_config(), create_target_config());
    for (path, mode) in [
        ("modules/db/sql", 0o750),
        ("modules/db/sql/look.sql", 0o640),
    ] {
        std::os::unix::fs::chown(source.path().join(path), Some(1), Some(2)).unwrap();
        set_mode(&source.path().join(path), mode);
    }
    let read = |path: &str| {
        let found = config_dir(&target).join(path).metadata().unwrap();
        (found.uid(), found.gid(), found.mode() & 0o777)
    };
    push(&source, &target).unwrap();
    assert_eq!(read("modules/db/sql"), (1, 2, 0o750));
    assert_eq!(read("modules/db/sql/look.sql"), (1, 2, 0o640));
    let mut images = pack_config_dir(source.path()).unwrap();
    for owner in images.iter_mut().flat_map(|image| &mut image.owner) {
        (owner.user, owner.group) = ("no-such-user".into(), "no-such-group".into());
    }
    install_config(&config_dir(&target), &images).unwrap();
    assert_eq!(read("modules/db/sql/look.sql"), (0, 0, 0o600));
}

#[test]
fn stricter_mode_on_the_receiver_does_not_expose_a_file_to_its_previous_group() {
    testbed::require_root();
    let (source, target) = (create_source_config(), create_target_config());
    let dir = config_dir(&target);
    for (dir, gid, mode) in [(source.path(), 1, 0o660), (dir.as_path(), 2, 0o640)] {
        std::os::unix::fs::chown(dir.join(CLUSTER_FILE), None, Some(gid)).unwrap();
        set_mode(&dir.join(CLUSTER_FILE), mode);
    }
    push(&source, &target).unwrap();
    assert_eq!(read_mode(&dir.join(CLUSTER_FILE)), 0o600);
}

const CERTIFICATE: &str = "-----BEGIN CERTIFICATE-----\nabc\n-----END CERTIFICATE-----\n";
const KEY: &str = "-----BEGIN EC PRIVATE KEY-----\nabc\n-----END EC PRIVATE KEY-----\n";

/// Regression test: a directory lost its sticky bit, or got the sender's owner and group together
/// with the local files in it.
#[test]
fn directories_with_local_files_admit_no_further_users() {
    testbed::require_root();
    let (source, target) = (create_source_config(), create_target_config());
    let spool = config_dir(&target).join("spool");
    fs::create_dir(&spool).unwrap();
    set_mode(&spool, 0o1777);
    let (sent, received) = (
        source.path().join("modules/db"),
        config_dir(&target).join("modules/db"),
    );
    std::os::unix::fs::chown(&sent, Some(65534), Some(65534)).unwrap();
    set_mode(&sent, 0o750);
    set_mode(&received, 0o750);
    push(&source, &target).unwrap();
    assert_eq!(read_mode(&spool), 0o1777);
    assert_eq!(fs::metadata(&received).unwrap().uid(), 0);
    assert_eq!(read_mode(&received), 0o700);

    // Every user could read this directory before.
    set_mode(&received, 0o755);
    push(&source, &target).unwrap();
    assert_eq!(fs::metadata(&received).unwrap().uid(), 65534);
    assert_eq!(read_mode(&received), 0o750);
}

/// Regression test: only a key at the start of a file was recognised.
#[test]
fn key_after_a_certificate_is_neither_sent_nor_overwritten() {
    let (source, target) = (create_source_config(), create_target_config());
    let combined = CERTIFICATE.repeat(100) + KEY;
    let path = source.write_file("modules/db/site.pem", &combined);
    push(&source, &target).unwrap();
    assert!(!config_dir(&target).join("modules/db/site.pem").exists());
    assert!(list_private_keys(&source.path().join("modules/db")).contains(&path));

    source.write_file("modules/db/site.pem", CERTIFICATE);
    let local = target.write_file("etc/modules/db/site.pem", &combined);
    let message = push(&source, &target).unwrap_err().to_string();
    assert!(message.contains("site.pem: a received file"), "{message}");
    assert_eq!(fs::read_to_string(local).unwrap(), combined);

    source.write_module(
        "db",
        &format!("{MODULE}[variables]\nKEY = \'\'\'\n{KEY}\'\'\'"),
    );
    let message = pack_config_dir(source.path()).unwrap_err().to_string();
    assert!(message.contains("module.toml: it contains"), "{message}");
}

/// Regression test: a push deleted the receiver's `.env`.
#[test]
fn local_files_survive_pushes_and_the_removal_of_their_module() {
    let (source, target) = (create_source_config(), create_target_config());
    let paths = [
        "db/.env",
        "db/.ssh/config",
        "db/sql/.pgpass",
        "db/private/.token",
        "db/start~",
        ".git/HEAD",
        "README",
    ]
    .map(|path| target.write_file(&format!("etc/modules/{path}"), "local"));
    let private = config_dir(&target).join("modules/db/private");
    set_mode(&private, 0o700);
    let without_modules = TempConfigDir::new();
    for source in [&source, &without_modules, &without_modules, &source] {
        push(source, &target).unwrap();
    }
    for path in paths {
        assert_eq!(fs::read_to_string(&path).unwrap(), "local");
    }
    assert_eq!(read_mode(&private), 0o700);
    for key in ["modules/db/tls.key", "modules/.old.removed/tls.key"] {
        assert!(config_dir(&target).join(key).exists(), "{key}");
    }
}

#[test]
fn installation_in_a_mount_point_is_completed_after_a_crash_at_any_step() {
    for completed_steps in 0..=4 {
        let (source, target) = (create_source_config(), create_target_config());
        source.write_file("cluster.toml", &format!("{CLUSTER}# new\n"));
        let (dir, images) = (config_dir(&target), pack_config_dir(source.path()).unwrap());
        in_place::stage_and_commit(&dir, &images, &[], QuorumCheck::Enforced).unwrap();
        let rename = |from: &str, to: &str, flags| {
            renameat_with(CWD, dir.join(from), CWD, dir.join(to), flags).unwrap();
        };
        let steps: [&dyn Fn(); 4] = [
            &|| rename(".commit/modules", "modules", RenameFlags::EXCHANGE),
            &|| fs::remove_file(dir.join("modules/.incoming")).unwrap(),
            &|| rename(".commit/modules", ".previous/modules", RenameFlags::empty()),
            &|| rename(".commit/cluster.toml", "cluster.toml", RenameFlags::empty()),
        ];
        steps[..completed_steps].iter().for_each(|step| step());
        finish_interrupted_install(&dir).unwrap();
        assert_eq!(pack_config_dir(&dir).unwrap(), images);
        assert!(dir.join("modules/db/tls.key").exists() && dir.join("cluster.key").exists());
        assert!(!dir.join(".commit").exists() && !dir.join("modules/.incoming").exists());
        assert!(dir.join(".previous/modules/old/module.toml").exists());
        let previous = fs::read_to_string(dir.join(".previous/cluster.toml"));
        assert_eq!(previous.unwrap(), CLUSTER);
    }
}

/// Regression test: a push omitted the module, which removed it from the other nodes.
#[test]
fn unreadable_module_is_not_treated_as_removed() {
    let dir = create_source_config();
    std::os::unix::fs::symlink("web", dir.path().join("modules/web")).unwrap();
    assert_eq!(list_module_names(dir.path()).unwrap(), ["db", "web"]);
    assert!(pack_config_dir(dir.path()).is_err());
}

#[test]
fn unreadable_commit_is_not_treated_as_finished() {
    let dir = TempConfigDir::new();
    std::os::unix::fs::symlink(".commit", dir.path().join(".commit")).unwrap();
    assert!(finish_interrupted_install(dir.path()).is_err());
}
