//! Creating, switching over, growing and repairing volumes, without injected failures.

use super::*;
use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use serde_json::Value;
use std::io::ErrorKind;
use std::os::unix::fs::{FileExt, PermissionsExt};
use tests::lab::run_scenario;
use tests::tree::{Ignore, list_tree_differences};

const MIB: u64 = 1 << 20;

fn allocated_bytes(node: &Node, volume: &str) -> u64 {
    fs::metadata(image_path(node, volume))
        .expect("the image exists")
        .blocks()
        * 512
}

#[test]
fn directory_moves_into_a_volume_that_keeps_unflushed_writes_at_a_swap() {
    run_scenario("v-swap", SCENARIO_TIMEOUT, |lab| {
        let site = create_site(lab, Setup::DEFAULT);
        let [a, b] = &site.nodes;
        run(a, &format!("promote {MODULE} --accept first"));
        site.wait_in_sync_with_primary(0);
        let dir = a.data[0].display();
        let populate = "mkdir old; cd old; echo text > file; ln file link; ln -s file symlink; \
             setfattr -n user.key -v value file; setfacl -m u:7:r file; chown 5:6 . ..";
        run_shell(a, &format!("cd {dir}; {populate}"));
        let create = format!("volume create {MODULE} data --size 64MiB --from {dir}");
        assert_fails(a, &create, 3, "confirmation is required");
        site.move_directory_into_volume("--size 64MiB");
        for node in [a, b] {
            let list: serde_json::Value =
                serde_json::from_str(&run(node, "volume list --json")).unwrap();
            assert_eq!(list["superseded"][0]["path"], dir.to_string(), "{list}");
            assert!(
                list["superseded"][0]["allocated_bytes"].as_u64() > Some(0),
                "{list}"
            );
        }

        let attachment = Attachment::find(a, "data");
        assert_eq!(attachment.read_attribute("loop/dio"), "1");
        assert_eq!(attachment.read_attribute("queue/write_cache"), "write back");
        assert_eq!(attachment.read_attribute("queue/discard_max_bytes"), "0");
        assert!(allocated_bytes(a, "data") >= 64 * MIB);
        let refused = fs::write(b.mounted_dir().join("stray"), "").unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::ReadOnlyFilesystem);

        // One process uses the volume, and another only has a copy of its mount.
        let spawn = |script: String| a.host.command("sh").args(["-c", &script]).spawn().unwrap();
        let mut user = spawn(format!("cd {dir} && exec sleep 600"));
        let mut bystander = spawn("exec unshare --mount sleep 600".to_owned());
        let clients = site.start_clients("v-swap");
        clients.wait_for_acks(200, WORK_TIMEOUT);
        swap(&site, 1);
        attachment.wait_until_detached();
        // Even with `ack = "memory"`, a volume guarantees only flushed writes.
        let status = run(b, "status ledger");
        assert!(status.contains("No flushed writes were lost."), "{status}");
        assert!(!device_path(a, "data").exists());
        user.wait().unwrap();
        assert!(bystander.try_wait().unwrap().is_none());
        clients.wait_for_acks_from("b", 50, WORK_TIMEOUT);
        site.assert_acked_writes_present(1, &clients.stop());

        let (original, copy) = (a.backing_dir().join("old"), b.mounted_dir().join("old"));
        let differences = list_tree_differences(&original, &copy, &Ignore::default());
        assert!(differences.is_empty(), "{differences:?}");
        assert_eq!(fs::metadata(b.mounted_dir()).unwrap().uid(), 5);
        assert_eq!(
            fs::metadata(b.mounted_dir().join("lost+found"))
                .unwrap()
                .uid(),
            5
        );
        assert!(!b.mounted_dir().join(".understudy").exists());
        run(a, &format!("verify {MODULE}"));
        stop_and_check_images(&site, "data", "ext4");
        drop(site);
        bystander.wait().unwrap();
    });
}

#[test]
fn writes_to_the_mount_point_at_boot_are_refused_or_reported() {
    run_scenario("v-boot-writes", SCENARIO_TIMEOUT, |lab| {
        let mut site = create_site(lab, Setup::DEFAULT);
        site.keep_config_at_boot();
        site.move_directory_into_volume("--size 32MiB");
        site.power_off(1);
        site.boot(1);
        let b = &site.nodes[1];
        run(b, "guard-at-boot");
        let refusal = fs::write(b.mounted_dir().join("file"), "").unwrap_err();
        assert_eq!(refusal.kind(), std::io::ErrorKind::ReadOnlyFilesystem);

        site.power_off(1);
        site.boot(1);
        let b = &mut site.nodes[1];
        run_shell(b, &format!("echo job > {}/file", b.data[0].display()));
        b.start_daemon();
        site.wait_in_sync_with_primary(0);
        wait_for_check(&site.nodes[0], 1, "stray_writes");
        let file = site.nodes[1].mounted_dir().join("file");
        assert_eq!(fs::read(file).unwrap(), b"job\n");

        // Regression tests: the next boot ended the warning, and so did a restart of the daemon
        // while the volume was mounted.
        site.power_off(1);
        site.boot(1);
        site.nodes[1].start_daemon();
        site.wait_in_sync_with_primary(0);
        wait_for_check(&site.nodes[1], 1, "stray_writes");
        swap(&site, 1);
        let b = &site.nodes[1];
        b.reexecute_daemon();
        wait_for_check(b, 1, "stray_writes");

        run(b, &format!("stop {MODULE}"));
        run(b, &format!("unguard {MODULE} --node b"));
        fs::remove_file(b.mounted_dir().join("file")).unwrap();
        run(b, &format!("start {MODULE}"));
        wait_for_check(b, 0, "OK");
    });
}

/// Regression test: the move changes the default of `ack`, which was refused as a second edit.
#[test]
fn directory_of_a_running_module_without_an_ack_setting_moves_into_a_volume() {
    run_scenario("v-default-ack", SCENARIO_TIMEOUT, |lab| {
        let site = create_site(lab, Setup::DEFAULT);
        let [a, b] = &site.nodes;
        run(a, &format!("promote {MODULE} --accept first"));
        site.wait_in_sync_with_primary(0);
        a.edit_config(&format!("modules/{MODULE}/module.toml"), |text| {
            text.replace("\nack = ", "\n# ack = ")
        });
        run(a, "config apply --yes");
        site.wait_in_sync_with_primary(0);

        fs::write(a.mounted_dir().join("file"), "text").unwrap();
        site.move_directory_into_volume("--size 32MiB");
        swap(&site, 1);
        assert_eq!(fs::read(b.mounted_dir().join("file")).unwrap(), b"text");
    });
}

/// Moves a file into a volume, changes it there, and stops the module.
fn supersede_file(lab: &Arc<Lab>) -> Site {
    let site = create_site(lab, Setup::DEFAULT);
    let a = &site.nodes[0];
    run(a, &format!("promote {MODULE} --accept first"));
    site.wait_in_sync_with_primary(0);
    fs::write(a.mounted_dir().join("file"), "old").expect("write a file");
    site.move_directory_into_volume("--size 32MiB");
    fs::write(a.mounted_dir().join("file"), "new").expect("write a file");
    site.stop_module_on_both_nodes();
    site
}

/// Releases the module, and checks that the old file has been moved out of the way.
fn release_superseded_file(node: &mut Node) {
    node.stop_daemon();
    let output = run(node, "release");
    let image = image_path(node, "data");
    assert!(output.contains(&*image.to_string_lossy()), "{output}");

    let dir = node.data[0].display();
    let script = format!("cd {dir}; ls; cat .understudy-superseded-*/file; touch new");
    assert_eq!(run_shell(node, &script), "old");
}

/// Regression tests: the mount point stayed read-only, and the old files reappeared in it.
#[test]
fn release_leaves_an_empty_and_writable_mount_point() {
    run_scenario("v-release", SCENARIO_TIMEOUT, |lab| {
        let mut site = supersede_file(lab);
        for node in &mut site.nodes {
            fs::write(node.mounted_dir().join("file"), "").unwrap_err();
            release_superseded_file(node);
        }

        let a = &site.nodes[0];
        let image = image_path(a, "data");
        let (image, dir) = (image.display(), a.data[0].display());
        let script = format!("mount -o loop {image} {dir}; cat {dir}/file; umount {dir}");
        assert_eq!(run_shell(a, &script), "new");
    });
}

#[test]
fn release_names_its_obstacles() {
    run_scenario("v-release-obstacles", SCENARIO_TIMEOUT, |lab| {
        let mut site = supersede_file(lab);
        let b = &mut site.nodes[1];
        assert_fails(b, "release", 3, &format!("module remove {MODULE}"));

        b.stop_daemon();
        fs::remove_dir_all(module_file(b).parent().unwrap()).unwrap();
        fs::write(b.host.dir.join(format!("state/guarded/{MODULE}.json")), "{").unwrap();
        assert_fails(
            b,
            "release",
            0,
            "cannot read the record of the protected paths",
        );
    });
}

#[test]
fn release_of_a_removed_module_moves_only_outdated_files() {
    run_scenario("v-release-removed", SCENARIO_TIMEOUT, |lab| {
        let mut site = supersede_file(lab);
        for node in &site.nodes {
            run(node, &format!("unguard {MODULE} --node {}", node.name));
            fs::remove_dir_all(module_file(node).parent().unwrap()).unwrap();
        }
        let [a, b] = &mut site.nodes;
        release_superseded_file(a);

        // The operator has already put the directory to use again.
        let file = b.mounted_dir().join("file");
        fs::write(&file, "in use").unwrap();
        b.stop_daemon();
        run(b, "release");
        assert_eq!(fs::read(&file).unwrap(), b"in use");
    });
}

#[test]
fn thin_volume_of_a_new_module_grows_online_and_frees_space() {
    run_scenario("v-grow", SCENARIO_TIMEOUT, |lab| {
        let site = create_site(lab, Setup::DEFAULT);
        let [a, b] = &site.nodes;
        fs::remove_file(module_file(a)).unwrap();
        let dir = a.data[0].display();
        let create = format!("volume create {MODULE} data --filesystem xfs --thin --mount {dir}");
        assert_fails(a, &format!("{create} --size 1GiB"), 2, "--nodes");
        assert_fails(
            a,
            &format!("{create} --size 9MiB --nodes a,b"),
            2,
            "300.0 MiB",
        );
        run(a, &format!("{create} --size 300MiB --nodes a,b"));
        run(a, "config apply");
        run(a, &format!("promote {MODULE} --accept first"));
        site.wait_in_sync_with_primary(0);

        let grow = format!("volume grow {MODULE} data --size");
        assert_fails(b, &format!("{grow} 200MiB"), 3, "cannot shrink");
        run(b, &format!("{grow} 1GiB --dry-run"));
        run(b, &format!("{grow} 400MiB"));
        assert_eq!(
            fs::metadata(image_path(b, "data")).unwrap().len(),
            400 * MIB
        );
        let usage = rustix::fs::statvfs(a.mounted_dir()).unwrap();
        assert!(usage.f_blocks * usage.f_frsize > 300 * MIB);
        let list: Value = serde_json::from_str(&run(b, "volume list --json")).unwrap();
        assert_eq!(list["volumes"][0]["size"], 400 * MIB);
        assert_eq!(list["volumes"][0]["node"], "a");

        let (file, empty) = (a.mounted_dir().join("file"), allocated_bytes(b, "data"));
        fs::write(&file, vec![1; 16 << 20]).unwrap();
        run(b, &format!("sync {MODULE}"));
        // The file may reuse a few blocks that mkfs has written.
        assert!(allocated_bytes(b, "data") >= empty + 15 * MIB);
        let read_listed = || {
            let list: Value = serde_json::from_str(&run(b, "volume list --json")).unwrap();
            list["volumes"][0]["allocated_bytes"].as_u64()
        };
        let wait_until_listed = |node: &Node| {
            let is_listed = || read_listed() == Some(allocated_bytes(node, "data"));
            poll_until_some(REACTION_TIMEOUT, || is_listed().then_some(()))
                .expect("the allocated size is listed");
        };
        wait_until_listed(a);
        assert!(run(b, "volume list").contains(" ALLOCATED "));
        let before = [a, b].map(|node| allocated_bytes(node, "data"));
        fs::remove_file(file).unwrap();
        let is_freed = || {
            run(a, &format!("sync {MODULE}"));
            let mut nodes = [a, b].into_iter().zip(before);
            nodes.all(|(node, before)| allocated_bytes(node, "data") < before - 15 * MIB)
        };
        poll_until_some(REACTION_TIMEOUT, || is_freed().then_some(())).expect("space is freed");

        run(a, &format!("stop {MODULE}"));
        wait_until_listed(b);
        let thick = fs::read_to_string(module_file(a))
            .unwrap()
            .replace("thin = true", "");
        fs::write(module_file(a), thick).unwrap();
        run(a, "config apply");
        run(a, &format!("start {MODULE}"));
        // Regression test: the primary did not reserve the holes of a thick image.
        let primary = &site.nodes[site.wait_for_primary()];
        assert!(allocated_bytes(primary, "data") >= 300 * MIB);
        run(a, &format!("{grow} 400MiB"));
        assert!(
            [a, b]
                .iter()
                .all(|node| allocated_bytes(node, "data") >= 400 * MIB)
        );
        stop_and_check_images(&site, "data", "xfs");
    });
}

#[test]
fn raw_volume_is_added_beside_a_directory_and_is_never_formatted() {
    run_scenario("v-raw", SCENARIO_TIMEOUT, |lab| {
        let site = create_site(lab, Setup::DEFAULT);
        let [a, b] = &site.nodes;
        run(a, &format!("promote {MODULE} --accept first"));
        site.wait_in_sync_with_primary(0);
        run(a, &format!("stop {MODULE}"));
        run(b, &format!("volume create {MODULE} disk --size 16MiB"));
        run(b, "config apply");
        run(b, &format!("start {MODULE}"));
        site.wait_in_sync_with_primary(0);

        let device = fs::File::options()
            .write(true)
            .open(device_path(a, "disk"))
            .unwrap();
        assert_eq!(
            device.metadata().unwrap().permissions().mode() & 0o777,
            0o600
        );
        assert_fails(
            a,
            &format!("volume grow {MODULE} disk --size 900TiB"),
            3,
            "free space",
        );
        run(a, &format!("volume grow {MODULE} disk --size 20MiB"));
        device.write_all_at(b"precious", 19 * MIB).unwrap();
        drop(device);
        swap(&site, 1);
        let content = fs::read(device_path(b, "disk")).unwrap();
        assert!(content[19 << 20..].starts_with(b"precious"));

        run(a, &format!("stop {MODULE}"));
        let mount = format!("mount = \"{}/mnt\"\n", lab.dir.display());
        fs::write(
            module_file(a),
            fs::read_to_string(module_file(a)).unwrap() + &mount,
        )
        .unwrap();
        run(a, "config apply");
        run(a, &format!("start {MODULE} --no-wait"));
        // Regression test: the first node's failed mount left its peer outdated, so it never tried.
        wait_for_text_in_log(a, "contains no ext4 file system");
        wait_for_text_in_log(b, "contains no ext4 file system");
        site.stop_module_on_both_nodes();
        for node in [a, b] {
            assert!(fs::read(image_path(node, "disk")).unwrap() == content);
        }
    });
}

#[test]
fn image_is_not_created_over_existing_files() {
    run_scenario("v-refuse", SCENARIO_TIMEOUT, |lab| {
        let site = create_site(lab, Setup::DEFAULT);
        let a = &site.nodes[0];
        let mount = lab.dir.join("mnt");
        fs::create_dir_all(mount.join("existing")).unwrap();
        let options = format!("--size 16MiB --mount {}", mount.display());
        run(a, &format!("volume create {MODULE} disk {options}"));
        run(a, "config apply");
        let promote = format!("promote {MODULE} --accept first");
        assert_fails(a, &promote, 3, "would hide the files");
        assert!(!image_path(a, "disk").exists());
        fs::remove_dir(mount.join("existing")).unwrap();
        run(a, &promote);
        site.wait_in_sync_with_primary(0);
        stop_and_check_images(&site, "disk", "ext4");
    });
}

/// Damages the last primary's image while the module is stopped. That node must refuse to serve
/// with `message`, and receive the peer's image.
fn assert_damaged_image_is_replaced(name: &str, message: &'static str, damage: fn(&Path)) {
    run_scenario(name, SCENARIO_TIMEOUT, move |lab| {
        let site = create_site(lab, Setup::DEFAULT);
        let [a, b] = &site.nodes;
        site.move_directory_into_volume("--size 16MiB");
        fs::write(a.mounted_dir().join("file"), "precious").expect("write a file");
        run(a, &format!("stop {MODULE}"));
        damage(&image_path(a, "data"));
        run(a, &format!("start {MODULE} --no-wait"));
        wait_for_text_in_log(a, message);
        b.wait_phase("Prim", REACTION_TIMEOUT);
        let content = fs::read(b.mounted_dir().join("file")).expect("read the file");
        assert_eq!(content, b"precious");
        stop_and_check_images(&site, "data", "ext4");
    });
}

#[test]
fn lost_image_is_not_replaced_by_an_empty_one() {
    assert_damaged_image_is_replaced("v-lost", "it is missing", |image| {
        fs::remove_file(image).unwrap()
    });
}

#[test]
fn truncated_image_is_not_served() {
    assert_damaged_image_is_replaced("v-short", "was truncated", |image| {
        let image = fs::File::options().write(true).open(image).unwrap();
        image.set_len(8 * MIB).unwrap();
    });
}

#[test]
fn damaged_file_system_is_refused_until_it_is_repaired() {
    run_scenario("v-repair", SCENARIO_TIMEOUT, |lab| {
        let site = create_site(lab, Setup::DEFAULT);
        let a = &site.nodes[0];
        fs::write(a.backing_dir().join("file"), "precious").unwrap();
        site.move_directory_into_volume("--size 16MiB");
        let config = fs::read_to_string(module_file(a)).unwrap();
        let restart_with = |text: &str, option: &str| {
            run(a, &format!("stop {MODULE}"));
            fs::write(module_file(a), text).unwrap();
            run(a, "config apply");
            run(a, &format!("start {MODULE} {option}"));
        };
        let (header, _) = config.split_once("[[virtual_ip]]").unwrap();
        let unmounted = format!("{header}[[volume]]\nname = \"data\"\nsize = \"16MiB\"\n");
        let run_on_device = |command: &str| {
            restart_with(&unmounted, "");
            let primary = &site.nodes[site.wait_for_primary()];
            run_shell(
                primary,
                &format!("{command} /dev/understudy/{MODULE}/data || [ $? = 1 ]"),
            );
        };

        run_on_device("printf 'unlink file\\nssv state 2\\n' | debugfs -w -f -");
        restart_with(&config, "--no-wait");
        wait_for_text_in_log(a, "e2fsck failed");

        run_on_device("e2fsck -fy");
        restart_with(&config, "");
        let primary = &site.nodes[site.wait_for_primary()];
        let recovered = format!("cat {}/lost+found/*", primary.data[0].display());
        assert_eq!(run_shell(primary, &recovered), "precious");
        stop_and_check_images(&site, "data", "ext4");
    });
}

/// Regression test: a hidden mount of a raw volume was not flushed, and an overlay kept accepting
/// writes on the former primary.
#[test]
fn swap_flushes_and_stops_file_systems_that_cannot_be_unmounted() {
    run_scenario("v-hidden", SCENARIO_TIMEOUT, |lab| {
        let site = create_site(lab, Setup::DEFAULT);
        let [a, b] = &site.nodes;
        run(
            a,
            &format!("volume create {MODULE} raw --size 16MiB --filesystem ext4"),
        );
        site.move_directory_into_volume("--size 16MiB");
        let shell =
            |node, script: &str| run_shell(node, &format!("cd {}; {script}", lab.dir.display()));
        let mount_raw = format!("mkdir -p raw; mount /dev/understudy/{MODULE}/raw raw");
        shell(a, "mount -o remount,nobarrier data");
        wait_for_text_in_log(a, "nobarrier, which was reverted");
        shell(a, "mkdir lower overlay data/upper data/work");
        shell(
            a,
            "mount -t overlay -o lowerdir=lower,upperdir=data/upper,workdir=data/work x overlay",
        );
        shell(a, &mount_raw);
        shell(
            a,
            "echo one > overlay/file; echo two > raw/file; mount -t tmpfs none raw",
        );
        swap(&site, 1);
        shell(a, "! touch overlay/late");
        shell(b, &mount_raw);
        assert_eq!(shell(b, "cat data/upper/file raw/file"), "one\ntwo\n");
        stop_and_check_images(&site, "raw", "ext4");
    });
}

/// Regression test: the printed steps failed, and an old image or source replaced current data.
#[test]
fn one_of_two_directories_moves_into_a_volume_only_once() {
    run_scenario("v-second", SCENARIO_TIMEOUT, |lab| {
        let site = create_site(
            lab,
            Setup {
                directories: 2,
                ..Setup::DEFAULT
            },
        );
        let [a, b] = &site.nodes;
        run(a, &format!("promote {MODULE} --accept first"));
        site.wait_in_sync_with_primary(0);
        fs::write(a.mounted_dir().join("file"), "text").unwrap();
        run(a, &format!("stop {MODULE}"));
        let original = fs::read_to_string(module_file(a)).unwrap();
        // The volume also takes over the directory's name.
        let create = format!(
            "volume create {MODULE} data --size 16MiB --from {}",
            a.data[0].display()
        );
        let output = run(a, &create);
        let steps: Vec<_> = output
            .lines()
            .filter_map(|line| line.strip_prefix("  understudy "))
            .collect();
        assert_eq!(steps, ["config apply", &format!("start {MODULE}")]);
        steps.iter().for_each(|step| drop(run(a, step)));
        site.wait_in_sync_with_primary(0);
        swap(&site, 1);
        assert_eq!(fs::read(b.mounted_dir().join("file")).unwrap(), b"text");

        run(a, &format!("stop {MODULE}"));
        let renamed = fs::read_to_string(module_file(b))
            .unwrap()
            .replace("name = \"data\"", "name = \"new\"");
        fs::write(module_file(b), original).unwrap();
        assert_fails(b, &create, 3, "already exists");
        fs::write(module_file(b), renamed).unwrap();
        run(b, "config apply");
        run(b, &format!("start {MODULE} --no-wait"));
        run(
            b,
            &format!("promote {MODULE} --accept inconsistent --no-wait"),
        );
        wait_for_text_in_log(b, "belongs to no volume");
        site.stop_module_on_both_nodes();
    });
}

/// Regression test: the empty mount point of a missing disk was copied into the new volume.
#[test]
fn directory_without_its_disk_is_not_moved_into_a_volume() {
    run_scenario("v-no-disk", SCENARIO_TIMEOUT, |lab| {
        let setup = Setup {
            directories: 2,
            ..Setup::DEFAULT
        };
        let site = create_site(lab, setup);
        let a = &site.nodes[0];
        run(a, &format!("promote {MODULE} --accept first"));
        site.wait_in_sync_with_primary(0);
        run(a, &format!("stop {MODULE}"));
        let dir = a.data[0].display();
        run(
            a,
            &format!("volume create {MODULE} disk --size 16MiB --from {dir}"),
        );
        run_shell(a, &format!("mount -t tmpfs none {dir}"));
        run(a, "config apply");
        run(a, &format!("start {MODULE} --no-wait"));
        a.wait_for_status("the replaced disk", REACTION_TIMEOUT, |status| {
            status["data"] == "inconsistent" && status["state"] == "WAIT"
        });
        run(
            a,
            &format!("promote {MODULE} --accept inconsistent --no-wait"),
        );
        wait_for_text_in_log(a, "mount the disk that contains it");
        assert!(!image_path(a, "disk").exists());
        site.stop_module_on_both_nodes();
    });
}

#[test]
fn removed_volume_leaves_a_plain_image_and_a_working_module() {
    run_scenario("v-remove", SCENARIO_TIMEOUT, |lab| {
        let site = create_site(lab, Setup::DEFAULT);
        let [a, b] = &site.nodes;
        let original = fs::read_to_string(module_file(a)).unwrap();
        let mount = lab.dir.join("mnt");
        let mount = mount.display();
        let create = format!("volume create {MODULE} disk --size 16MiB --mount {mount}");
        run(a, &create);
        run(a, "config apply");
        run(a, &format!("promote {MODULE} --accept first"));
        site.wait_in_sync_with_primary(0);
        run_shell(a, &format!("echo precious > {mount}/file"));
        let attachment = Attachment::find(a, "disk");

        run(a, &format!("stop {MODULE}"));
        run(a, &format!("unguard {MODULE}"));
        fs::write(module_file(a), original).unwrap();
        run(a, "config apply");
        run(a, &format!("start {MODULE}"));
        site.wait_in_sync_with_primary(0);
        wait_for_check(b, 0, "OK");
        attachment.wait_until_detached();
        let list = run(a, "volume list");
        assert!(
            list.contains("no volume") && list.contains("/disk (16"),
            "{list}"
        );
        for node in [a, b] {
            assert!(!device_path(node, "disk").exists());
            let image = image_path(node, "disk");
            let image = image.display();
            let script = format!(
                "touch {mount}; mount -o loop {image} {mount}; cat {mount}/file; umount {mount}; \
                 rm {image}"
            );
            assert_eq!(run_shell(node, &script), "precious\n");
        }

        // Regression test: this succeeded, and the module then failed to start on both nodes.
        run(a, &format!("stop {MODULE}"));
        assert_fails(a, &create, 3, "whose image is missing");
    });
}

/// Regression test: the owner of a parent directory could have any directory copied into a volume.
#[test]
fn untrusted_or_oversized_source_is_refused() {
    run_scenario("v-source", SCENARIO_TIMEOUT, |lab| {
        let site = create_site(lab, Setup::DEFAULT);
        let (a, dir) = (&site.nodes[0], lab.dir.display());
        run_shell(
            a,
            &format!("cd {dir}; mkdir secret; ln -s secret link; chown -h 5 link"),
        );
        run(
            a,
            &format!(
                "volume create {MODULE} disk --size 16MiB --from {dir}/link --mount {dir}/mnt"
            ),
        );
        run(a, "config apply");
        let promote = format!("promote {MODULE} --accept first");
        assert_fails(a, &promote, 3, "root does not own");
        run_shell(a, &format!("chown -h 0 {dir}/link"));
        fs::write(lab.dir.join("secret/large"), vec![1; 17 << 20]).unwrap();
        assert_fails(a, &promote, 3, "`size` is too small");
        assert!(!image_path(a, "disk").exists());
    });
}

/// Regression test: the volume was mounted without `nosuid`, `nodev` and `noexec`.
#[test]
fn volume_equals_its_source_and_keeps_its_mount_restrictions() {
    run_scenario("v-restricted", SCENARIO_TIMEOUT, |lab| {
        let site = create_site(lab, Setup::DEFAULT);
        let (a, dir, source) = (&site.nodes[0], lab.dir.display(), lab.dir.join("source"));
        tests::files::create_tree_with_default_acls(&source);
        run_shell(
            a,
            &format!("cd {dir}; mount -o bind,nosuid,nodev,noexec source source"),
        );
        let paths = format!("--from {dir}/source --mount {dir}/mnt");
        run(
            a,
            &format!("volume create {MODULE} disk --size 16MiB {paths}"),
        );
        let text = fs::read_to_string(module_file(a)).unwrap();
        fs::write(
            module_file(a),
            text.replace("nosuid", "suid").replace("noexec", "noatime"),
        )
        .unwrap();
        let (_, findings) = a.try_run_cli(["config", "check"]);
        fs::write(module_file(a), text).unwrap();
        run(a, "config apply");
        run(a, &format!("promote {MODULE} --accept first"));
        site.wait_in_sync_with_primary(0);
        swap(&site, 1);
        let b = &site.nodes[1];
        let options = run_shell(
            b,
            &format!("grep ' {dir}/mnt ' /proc/mounts | grep errors="),
        );
        assert!(options.contains("rw,nosuid,nodev,noexec"), "{options}");
        assert!(findings.contains("mounted with noexec, but"), "{findings}");
        let copy = b.host.path_from_test_process(&lab.dir.join("mnt"));
        assert_eq!(
            list_tree_differences(&source, &copy, &Ignore::default()),
            [""; 0]
        );
        site.stop_module_on_both_nodes();
    });
}

/// Regression tests: the volume inherited `noexec` from the covers of the stopped directory, and
/// root mounted an image that a user could write.
#[test]
fn migrated_volume_runs_programs_and_needs_a_trusted_image() {
    run_scenario("v-executable", SCENARIO_TIMEOUT, |lab| {
        let site = create_site(lab, Setup::DEFAULT);
        let (a, data) = (&site.nodes[0], site.nodes[0].data[0].display());
        run(a, &format!("promote {MODULE} --accept first"));
        site.wait_in_sync_with_primary(0);
        site.stop_module_on_both_nodes();
        site.move_directory_into_volume("--size 32MiB");
        run_shell(a, &format!("cp /bin/true {data}; {data}/true"));

        let image = a.host.path_from_test_process(&image_path(a, "data"));
        std::os::unix::fs::chown(image, Some(65_534), None).unwrap();
        run(a, &format!("swap {MODULE} --no-wait"));
        super::wait_for_text_in_log(&site.nodes[1], "a user other than root can modify");
        site.stop_module_on_both_nodes();
    });
}
