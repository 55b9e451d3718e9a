//! Errors below a volume that its engine survives: a read-only device, and a full disk under a thin
//! image.

use super::*;
use crate::SCENARIO_TIMEOUT;
use std::io::Write;
use tests::cluster::node::fill_file_system;
use tests::lab::run_scenario;

fn write_and_flush(path: &Path, content: &[u8]) -> std::io::Result<()> {
    let mut file = fs::File::create(path)?;
    file.write_all(content)?;
    file.sync_all()
}

#[test]
fn read_only_device_is_replaced_by_a_writable_one() {
    run_scenario("v-read-only", SCENARIO_TIMEOUT, |lab| {
        let site = create_site(lab, Setup::DEFAULT);
        let a = &site.nodes[0];
        site.move_directory_into_volume("--size 16MiB");
        write_and_flush(&a.mounted_dir().join("before"), b"precious").unwrap();
        let (attachment, engine) = (Attachment::find(a, "data"), a.engine_pid());
        run_shell(
            a,
            &format!("blockdev --setro /dev/understudy/{MODULE}/data"),
        );
        wait_for_text_in_log(a, "its device was made read-only");
        attachment.wait_until_detached();

        let primary = wait_for_new_primary(&site, engine);
        a.send_local_module_request("reset");
        if primary != 0 {
            swap(&site, 0);
        }
        assert_eq!(
            fs::read(a.mounted_dir().join("before")).unwrap(),
            b"precious"
        );
        write_and_flush(&a.mounted_dir().join("after"), b"text").unwrap();
        stop_and_check_images(&site, "data", "ext4");
    });
}

/// Fills the disk under the thin image of node `full` while node 0 is the primary. The status must
/// show it, and no flushed data may be missing once there is space again.
fn survive_full_disk(name: &str, full: usize) {
    run_scenario(name, SCENARIO_TIMEOUT, move |lab| {
        let setup = Setup {
            small_disk: Some((full, 64)),
            small_disk_fs: "ext4",
            ..Setup::DEFAULT
        };
        let site = create_site(lab, setup);
        let a = &site.nodes[0];
        let mount = lab.dir.join("mnt");
        let path_on = |node: &Node, name| node.host.path_from_test_process(&mount.join(name));
        let disk = site.nodes[full].backing_dir();
        let images = a.data[0].join("images");
        for node in &site.nodes {
            fs::create_dir(node.backing_dir().join("images")).expect("create the directory");
        }
        fs::remove_file(module_file(a)).expect("remove the module");
        let (images, mount) = (images.display(), mount.display());
        let options = format!("--size 128MiB --thin --directory {images} --mount {mount}");
        run(
            a,
            &format!("volume create {MODULE} data --nodes a,b {options}"),
        );
        run(a, "config apply");
        run(a, &format!("promote {MODULE} --accept first"));
        site.wait_in_sync_with_primary(0);
        let content = vec![1; 4 << 20];
        write_and_flush(&path_on(a, "before"), &content).expect("write a file");

        fill_file_system(&disk);
        let result = write_and_flush(&path_on(a, "during"), &content);
        // Only the primary's disk affects the application.
        assert_eq!(result.is_err(), full == 0, "{result:?}");
        let is_reported = || a.try_run_cli(["status", "--check"]).0 != Some(0);
        poll_until_some(REACTION_TIMEOUT, || is_reported().then_some(()))
            .expect("the status shows a problem");

        fs::remove_file(disk.join("filler")).expect("free the space");
        let write_on_primary = || {
            let primary = site.wait_for_primary();
            let path = path_on(&site.nodes[primary], "after");
            write_and_flush(&path, &content).ok().map(|()| primary)
        };
        let primary = poll_until_some(REACTION_TIMEOUT, write_on_primary).expect("writes succeed");
        site.wait_in_sync_with_primary(primary);
        for node in &site.nodes {
            node.send_local_module_request("reset");
        }
        // Regression test: the final flush received the old error, which cancelled the switchover.
        swap(&site, 1 - primary);
        for name in ["before", "after"]
            .into_iter()
            .chain(result.map(|()| "during"))
        {
            let found = fs::read(path_on(&site.nodes[1 - primary], name)).expect(name);
            assert!(found == content, "{name} differs");
        }
        site.stop_module_on_both_nodes();
        let [a, b] = site
            .nodes
            .each_ref()
            .map(|node| node.backing_dir().join("images/image"));
        assert!(fs::read(a).expect("read the image") == fs::read(b).expect("read the image"));
        run_shell(&site.nodes[full], &format!("e2fsck -fn {images}/image"));
    });
}

#[test]
fn thin_volume_survives_a_full_disk_on_the_primary() {
    survive_full_disk("v-full-primary", 0);
}

#[test]
fn thin_volume_survives_a_full_disk_on_the_secondary() {
    survive_full_disk("v-full-secondary", 1);
}
