//! The move of a directory into a volume causes neither a second primary nor hidden writes.

use super::*;
use crate::SCENARIO_TIMEOUT;
use crate::steps::send_step;
use serde_json::{Value, json};
use tests::lab::run_scenario;

const PROMOTE: &str = "promote ledger --accept first";
const RETIRED: &str = "it was moved into a volume";

/// Returns a cluster in sync, and the text of its `module.toml`.
fn start_site(lab: &Arc<Lab>, directories: usize) -> (Site, String) {
    start_site_with_setup(
        lab,
        Setup {
            directories,
            ..Setup::DEFAULT
        },
    )
}

fn start_site_with_setup(lab: &Arc<Lab>, base: Setup) -> (Site, String) {
    let setup = Setup {
        witness: true,
        ..base
    };
    let site = create_site(lab, setup);
    run(&site.nodes[0], PROMOTE);
    site.wait_in_sync_with_primary(0);
    let original = fs::read_to_string(module_file(&site.nodes[0])).expect("read module.toml");
    (site, original)
}

fn stop_and_create_volume(node: &Node) {
    run(node, "stop ledger");
    let dir = node.data[0].display();
    run(
        node,
        &format!("volume create ledger disk --size 16MiB --from {dir}"),
    );
}

/// Checks that neither node serves the old directory with the `original` configuration, and
/// returns the name of the file whose removal the refusal offers.
fn assert_directory_is_retired(site: &Site, original: String) -> String {
    let a = &site.nodes[0];
    run(a, "stop ledger");
    a.edit_module(|_| original);
    let (code, output) = a.try_run_cli(["config", "apply", "--yes"]);
    assert!(code == Some(2) && output.contains(RETIRED), "{output}");
    site.copy_config_and_reload(0);
    run(a, "start ledger --no-wait");
    for node in &site.nodes {
        wait_for_text_in_log(node, RETIRED);
        assert_fails(node, "promote ledger --accept outdated", 3, RETIRED);
        assert_eq!(node.application_pid(), None);
    }
    run(a, "stop ledger");
    find_registry_file(&output)
}

fn find_registry_file(refusal: &str) -> String {
    let file = refusal
        .split([' ', '/'])
        .find(|word| word.ends_with(".json"));
    file.expect("the refusal names a file").to_owned()
}

/// Regression test: the volume began a new replica set, so the witness let both nodes be primary.
#[test]
fn node_that_misses_the_move_of_the_only_directory_does_not_take_over() {
    run_scenario("v-retire", SCENARIO_TIMEOUT, |lab| {
        let (mut site, original) = start_site(lab, 1);
        let [a, b] = &mut site.nodes;
        fs::write(a.mounted_dir().join("file"), "old").unwrap();
        stop_and_create_volume(a);
        b.kill_daemon();
        run(a, "reload");
        assert_fails(a, PROMOTE, 3, "cannot promote");
        run(a, "start ledger --node a --no-wait");
        a.wait_phase("Alone", REACTION_TIMEOUT);
        run_shell(
            a,
            &format!("cd {}; echo -n new > file; sync file", a.data[0].display()),
        );

        site.set_network_cut(0, true);
        site.nodes[1].start_daemon();
        let [a, b] = &site.nodes;
        run(b, "start ledger --node b --no-wait");
        b.wait_for_status("the witness's refusal", REACTION_TIMEOUT, |status| {
            status["data"] == "outdated"
        });
        assert_eq!(b.application_pid(), None);
        site.set_network_cut(0, false);
        // The directory must not receive the image.
        let is_refused =
            || (a.query_engine_view().ok()?["reason_code"] == "directories_differ").then_some(());
        poll_until_some(REACTION_TIMEOUT, is_refused).expect("the secondary refuses the volume");
        run(a, "config apply --yes");
        site.wait_in_sync_with_primary(0);
        swap(&site, 1);
        assert_eq!(fs::read(b.mounted_dir().join("file")).unwrap(), b"new");

        let record = assert_directory_is_retired(&site, original);
        for node in &site.nodes {
            fs::remove_file(node.host.dir.join("state/replicas").join(&record)).unwrap();
        }
        run(a, "start ledger --no-wait");
        a.wait_for_status("the witness's refusal", REACTION_TIMEOUT, |status| {
            status["data"] == "outdated"
        });
        run(a, "promote ledger --accept outdated");
        site.wait_in_sync_with_primary(0);
        assert_eq!(fs::read(a.mounted_dir().join("file")).unwrap(), b"old");
    });
}

/// Regression test: each node gave the volume an ID of its own, so they never replicated again.
#[test]
fn volume_of_a_lost_primary_becomes_a_conflict_copy_after_a_forced_promotion() {
    run_scenario("v-move-forced", SCENARIO_TIMEOUT, |lab| {
        // The resync must last long enough to be observed.
        let setup = Setup {
            resync_max_rate: Some("4MiB/s"),
            ..Setup::DEFAULT
        };
        let (mut site, _) = start_site_with_setup(lab, setup);
        let [a, b] = &mut site.nodes;
        stop_and_create_volume(a);
        run(a, "reload");
        run(a, "start ledger --node a --no-wait");
        a.wait_phase("Alone", REACTION_TIMEOUT);
        run(a, "stop ledger --node a");
        a.kill_daemon();

        run(b, "start ledger --node b --no-wait");
        b.wait_for_status("the loss of a", REACTION_TIMEOUT, |status| {
            status["reason_code"] == "outdated"
        });
        run(b, "promote ledger --accept outdated");
        fs::write(b.mounted_dir().join("file"), "forced").unwrap();
        fs::write(b.mounted_dir().join("ballast"), vec![1; 4 << 20]).unwrap();
        a.start_daemon();
        run(a, "start ledger --node a --no-wait");
        let is_refused =
            || (b.query_engine_view().ok()?["reason_code"] == "directories_differ").then_some(());
        poll_until_some(REACTION_TIMEOUT, is_refused).expect("the volume refuses the directory");
        let mut apply = a.spawn_cli(&["config", "apply", "--yes"]);
        let kept = a.host.dir.join("state/volumes/ledger/disk/.understudy");
        // Regression test: a pre-resync snapshot offered a return to the replica without its image.
        let snapshot = a.host.path_from_test_process(&kept.join("consistent"));
        poll_until_some(SCENARIO_TIMEOUT, || {
            assert!(!snapshot.exists());
            apply.try_wait().unwrap()
        });
        let output = apply.wait_with_output().unwrap();
        assert!(output.status.success(), "{output:?}");
        site.wait_in_sync_with_primary(1);
        let a = &site.nodes[0];
        run_shell(
            a,
            &format!(
                "find {} -name image -size +15M | grep conflict",
                kept.display()
            ),
        );
        swap(&site, 0);
        assert_eq!(fs::read(a.mounted_dir().join("file")).unwrap(), b"forced");
        stop_and_check_images(&site, "disk", "ext4");
    });
}

#[test]
fn failed_move_of_the_only_directory_is_rolled_back() {
    fail_and_repeat_move(1);
}

/// Regression test: the rollback made a conflict copy of everything, and the second attempt
/// never started.
#[test]
fn failed_move_of_one_of_two_directories_is_rolled_back() {
    fail_and_repeat_move(2);
}

fn fail_and_repeat_move(directories: usize) {
    run_scenario("v-move-fails", SCENARIO_TIMEOUT, move |lab| {
        let (site, _) = start_site(lab, directories);
        let [a, b] = &site.nodes;
        let create = |size| {
            format!(
                "volume create ledger disk --from {} --yes --size {size}",
                a.data[0].display()
            )
        };
        fs::write(a.mounted_dir().join("large"), vec![1; 17 << 20]).expect("write a file");
        assert_fails(a, &create("900TiB"), 3, "free some space");
        assert_fails(
            b,
            &create("16MiB"),
            1,
            "previous configuration is in effect",
        );
        let primary = site.wait_for_primary();
        site.wait_in_sync_with_primary(primary);
        let conflicts = run(a, "conflicts ledger");
        assert!(conflicts.contains("no conflict cop"), "{conflicts}");
        fs::write(site.nodes[primary].mounted_dir().join("later"), "later").expect("write a file");

        run(&site.nodes[1 - primary], &create("48MiB"));
        site.wait_in_sync_with_primary(primary);
        swap(&site, 1 - primary);
        assert_eq!(
            fs::read(site.nodes[1 - primary].mounted_dir().join("later")).expect("read the file"),
            b"later"
        );
        stop_and_check_images(&site, "disk", "ext4");
    });
}

/// Performs the move of the directory into a volume until the primary has loaded the new files.
fn load_volume_on_primary(site: &Site) {
    for node in site.nodes.iter().rev() {
        let lock = json!({
            "action": "lock",
            "scope": { "kind": "apply" },
            "coordinator": "",
            "pins_lease": false,
        });
        let stop = json!({ "action": "stop", "module": "ledger", "is_everywhere": true });
        send_step(node, lock).unwrap();
        send_step(node, stop).unwrap();
    }
    for node in &site.nodes {
        node.wait_state("STOP", REACTION_TIMEOUT);
    }

    let a = &site.nodes[0];
    let dir = a.data[0].display();
    run(
        a,
        &format!("volume create ledger disk --size 16MiB --from {dir}"),
    );
    send_step(a, json!({ "action": "reload" })).unwrap();
}

fn release_locks(site: &Site) {
    for node in &site.nodes {
        send_step(node, json!({ "action": "unlock" })).unwrap();
    }
}

fn restore_previous_files(node: &Node) -> Result<Value, String> {
    let target = json!({ "source": "last_applied" });
    send_step(node, json!({ "action": "install", "target": target }))
}

/// Regression test: the end of the lock started the module with the volume, which no file named
/// any more. The secondary could not replicate, and `config apply` was refused on both nodes.
#[test]
fn move_is_not_committed_after_its_rollback_has_lost_the_coordinator() {
    run_scenario("v-lost-rollback", SCENARIO_TIMEOUT, |lab| {
        let (site, original) = start_site(lab, 1);
        let a = &site.nodes[0];
        load_volume_on_primary(&site);

        restore_previous_files(a).unwrap();
        release_locks(&site);

        site.wait_in_sync_with_primary(site.wait_for_primary());
        assert_eq!(fs::read_to_string(module_file(a)).unwrap(), original);
        assert!(!image_path(a, "disk").exists());
    });
}

/// The operator may start the module while the coordinator is paused.
#[test]
fn late_rollback_keeps_the_files_of_a_committed_move() {
    run_scenario("v-late-rollback", SCENARIO_TIMEOUT, |lab| {
        let (site, _) = start_site(lab, 1);
        let a = &site.nodes[0];
        load_volume_on_primary(&site);
        send_step(a, json!({ "action": "start", "module": "ledger" })).unwrap();

        let refusal = restore_previous_files(a).unwrap_err();
        assert!(refusal.contains("volume disk"), "{refusal}");
        release_locks(&site);

        a.wait_phase("Alone", REACTION_TIMEOUT);
        run(a, "config apply --yes");
        site.wait_in_sync_with_primary(0);
    });
}

#[test]
fn old_configuration_does_not_serve_a_moved_directory() {
    run_scenario("v-revert", SCENARIO_TIMEOUT, |lab| {
        let (site, original) = start_site(lab, 2);
        let a = &site.nodes[0];
        fs::write(a.mounted_dir().join("file"), "old").unwrap();
        stop_and_create_volume(a);
        let migrated = fs::read_to_string(module_file(a)).unwrap();
        run(a, "config apply");
        let list = run(a, "volume list");
        assert!(!list.contains("Superseded"), "{list}");
        run(a, "start ledger");
        site.wait_in_sync_with_primary(0);
        fs::write(a.mounted_dir().join("file"), "new").unwrap();

        assert_directory_is_retired(&site, original);
        a.edit_module(|_| migrated);
        run(a, "config apply --yes");
        run(a, "start ledger");
        let primary = &site.nodes[site.wait_for_primary()];
        assert_eq!(
            fs::read(primary.mounted_dir().join("file")).unwrap(),
            b"new"
        );
        site.stop_module_on_both_nodes();
    });
}

#[test]
fn directory_that_remains_in_the_module_cannot_fill_a_volume() {
    run_scenario("v-copy", SCENARIO_TIMEOUT, |lab| {
        let (site, _) = start_site(lab, 1);
        let [a, b] = &site.nodes;
        fs::write(a.mounted_dir().join("file"), "old").unwrap();
        let (dir, mount) = (a.data[0].display(), lab.dir.join("mnt"));
        let mount = mount.display();
        let create =
            format!("volume create ledger disk --size 16MiB --from {dir} --mount {mount} --yes");
        assert_fails(a, &create, 1, "choose separate directories");
        site.wait_in_sync_with_primary(0);
        swap(&site, 1);
        assert_eq!(fs::read(b.mounted_dir().join("file")).unwrap(), b"old");
        site.stop_module_on_both_nodes();
    });
}

/// Regression test: the secondary planned an undo from the journal in its superseded directory.
#[test]
fn undo_on_the_secondary_ignores_restores_of_the_superseded_directory() {
    run_scenario("v-moved-journal", SCENARIO_TIMEOUT, |lab| {
        let (site, _) = start_site(lab, 1);
        let [a, b] = &site.nodes;
        crate::backup::run(
            a,
            "echo old > $DATA/file; mkdir -p backup$DATA; echo restored > backup$DATA/file
            understudy restore ledger --from backup --path $DATA/file --yes
            understudy restore ledger --undo --yes
            understudy volume create ledger disk --size 32MiB --from $DATA --yes",
        );
        site.wait_in_sync_with_primary(0);
        crate::backup::run(
            a,
            "understudy restore ledger --from backup --path $DATA/file --yes",
        );
        site.wait_in_sync_with_primary(0);

        crate::backup::run(
            b,
            "understudy restore ledger --undo --yes; grep old $DATA/file",
        );
        site.stop_module_on_both_nodes();
    });
}

#[test]
fn module_returns_to_a_moved_directory_as_documented() {
    run_scenario("v-return", SCENARIO_TIMEOUT, |lab| {
        let (site, original) = start_site(lab, 2);
        let a = &site.nodes[0];
        fs::write(a.mounted_dir().join("file"), "old").unwrap();
        let dir = a.data[0].display();
        run(
            a,
            &format!("volume create ledger disk --size 16MiB --from {dir} --yes"),
        );
        site.wait_in_sync_with_primary(0);
        fs::write(a.mounted_dir().join("file"), "new").unwrap();

        run(a, "stop ledger");
        a.edit_module(|_| original);
        // The edit has not been applied, so the image is not superseded.
        assert!(!run(a, "volume list").contains("volumes/ledger/disk ("));
        let (_, refusal) = a.try_run_cli(["config", "apply", "--yes"]);
        for node in &site.nodes {
            let records = node.host.dir.join("state/replicas");
            fs::remove_file(records.join(find_registry_file(&refusal))).unwrap();
        }
        run(a, "config apply --yes");
        run(a, "start ledger");
        site.wait_in_sync_with_primary(0);
        assert_eq!(fs::read(a.mounted_dir().join("file")).unwrap(), b"old");
        site.stop_module_on_both_nodes();
    });
}

#[test]
fn new_volume_is_rolled_back_only_until_its_image_exists() {
    run_scenario("v-rollback", SCENARIO_TIMEOUT, |lab| {
        let (site, original) = start_site(lab, 1);
        let (a, source) = (&site.nodes[0], lab.dir.join("source"));
        fs::create_dir(&source).unwrap();
        let dir = source.display();
        let with_volume = format!(
            "{original}[[volume]]\nname = 'disk'\nsize = '16MiB'\ncopy_from = '{dir}'\n\
             mount = '{dir}'\n"
        );
        fs::write(source.join("large"), vec![1; 17 << 20]).unwrap();
        a.edit_module(|_| with_volume.clone());
        assert_fails(
            a,
            "config apply --yes",
            1,
            "previous configuration is in effect",
        );
        fs::remove_file(source.join("large")).unwrap();
        site.wait_for_primary();

        // The application flushes a write to the volume before the volume makes a check fail.
        let wrapper = format!(
            "run = ['/bin/sh', '-c', 'mountpoint {dir} && echo new > {dir}/file && \
             sync {dir}/file && touch {dir}/../a.sick {dir}/../b.sick; exec \"$@\"', 'sh', "
        );
        let check = "[[check]]\nname = 'well'\nkind = 'script'\nscript = 'well'\n\
                     interval = '1s'\ntimeout = '1s'\non_failure = 'log'\n";
        a.edit_module(|_| original.replace("run = [", &wrapper) + check);
        run(a, "config apply --yes");
        a.edit_module(|_| with_volume.replace("run = [", &wrapper) + check);
        let (code, output) = a.try_run_cli(["config", "apply", "--yes"]);
        let read_file = || {
            run_shell(
                &site.nodes[site.wait_for_primary()],
                &format!("cat {dir}/file"),
            )
        };
        assert_eq!(read_file(), "new\n");
        assert!(
            code == Some(1) && output.contains("not rolled back"),
            "{output}"
        );

        a.edit_module(|_| original);
        assert_fails(a, "config apply --yes", 2, "would use the old files");
        a.edit_module(|_| with_volume);
        run(a, "config apply --yes");
        assert_eq!(read_file(), "new\n");
        site.stop_module_on_both_nodes();
    });
}

/// Regression test: the start mounted the volume over the edits, and the status was OK.
#[test]
fn start_refuses_to_hide_edits_at_the_mount_point() {
    run_scenario("v-hidden-edits", SCENARIO_TIMEOUT, |lab| {
        let (site, _) = start_site(lab, 1);
        let [a, b] = &site.nodes;
        let dir = a.data[0].display();
        run_shell(a, &format!("mkdir {dir}/sub; echo old > {dir}/sub/file"));
        stop_and_create_volume(a);
        run(a, "config apply");
        // The superseded files alone do not prevent the second start.
        for _ in 0..2 {
            run(a, "start ledger");
            site.wait_in_sync_with_primary(0);
            run(a, "stop ledger");
            run(a, "unguard ledger");
        }
        for (node, file) in [(a, "sub/file"), (b, "sub/file"), (b, "new")] {
            run_shell(node, &format!("echo edit > {dir}/{file}"));
            let text = format!("on {}, volume disk would hide", node.name);
            assert_fails(a, "start ledger", 3, &text);
            assert_fails(b, "start ledger --source a", 3, file);
            run_shell(node, &format!("grep edit {dir}/{file}; rm -r {dir}/*"));
        }

        let image = image_path(b, "disk");
        run_shell(b, &format!("mount -o loop {} {dir}", image.display()));
        run_shell(b, &format!("echo edit >> {dir}/sub/file"));
        assert_fails(a, "start ledger", 3, "unmount it");
        run_shell(b, &format!("umount {dir}"));
        run(a, "start ledger");
        site.wait_in_sync_with_primary(1);
        swap(&site, 0);
        assert_eq!(run_shell(a, &format!("cat {dir}/sub/file")), "old\nedit\n");
        site.stop_module_on_both_nodes();
    });
}
