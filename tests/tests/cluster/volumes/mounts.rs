//! Mounts inside replicated data, indirect users of a volume, and the mounts of other volumes.

use super::*;
use crate::SCENARIO_TIMEOUT;
use std::io::{BufRead, BufReader};
use tests::lab::{run_scenario, understudy_binary};

/// Regression test: the status was OK although the files in such a mount were not replicated.
#[test]
fn unreplicated_mount_inside_a_volume_or_directory_is_reported() {
    run_scenario("v-nested", SCENARIO_TIMEOUT, |lab| {
        let setup = Setup {
            directories: 2,
            ..Setup::DEFAULT
        };
        let site = create_site(lab, setup);
        let [a, b] = &site.nodes;
        site.move_directory_into_volume("--size 16MiB");
        let local = lab.dir.join("local");
        fs::create_dir(&local).unwrap();
        let local = local.display();
        for dir in a.data.iter().map(|dir| dir.display()) {
            let shell = |script: &str| run_shell(a, &format!("cd {dir}; {script}"));
            shell(&format!(
                "mkdir shm merged upper work disk; mount -t tmpfs none shm; mount -t overlay -o \
                 lowerdir={local},upperdir={dir}/upper,workdir={dir}/work x merged; \
                 mount --bind {local} disk"
            ));
            wait_for_check(b, 1, &format!("is mounted inside {dir}, so"));
            assert!(run(b, "status").contains(&format!("{dir}/disk")));
            assert_eq!(b.module_status()["summary"]["code"], "unreplicated_data");
            shell("umount disk");
            wait_for_check(b, 0, "OK");
            shell("umount shm merged");
        }
        stop_and_check_images(&site, "data", "ext4");
    });
}

/// Regression test: the secondary created the parents with mode 0755.
#[test]
fn missing_parents_of_a_mount_point_get_the_access_of_the_other_node() {
    run_scenario("v-parents", SCENARIO_TIMEOUT, |lab| {
        let site = create_site(lab, Setup::DEFAULT);
        let [a, b] = &site.nodes;
        let home = lab.dir.join("home").display().to_string();
        let shell = |node, script: &str| run_shell(node, &format!("cd {home}; {script}"));
        for node in [a, b] {
            run_shell(
                node,
                &format!("mkdir -p {home}; mount -t tmpfs -o mode=755 none {home}"),
            );
        }
        shell(
            a,
            "install -d -m 710 private; install -d -m 750 -o 5 -g 6 private/user",
        );
        let mount = format!("{home}/private/user/files");
        run(
            a,
            &format!("volume create files data --size 16MiB --mount {mount} --nodes a,b"),
        );

        run(a, "config apply");
        run(a, "promote files --accept first");
        let is_in_sync = || {
            let status = a.send_daemon_request("status", &serde_json::json!({ "module": "files" }));
            (status.ok()?["modules"][0]["can_fail_over"]["now"] == true).then_some(())
        };
        poll_until_some(REACTION_TIMEOUT, is_in_sync).expect("the secondary is in sync");
        let access = shell(b, "stat -c '%a %u:%g' private private/user");
        assert_eq!(access, "710 0:0\n750 5:6\n");

        run(a, "swap files");
        shell(b, &format!("mountpoint {mount}"));
        run(a, "stop files");

        // An ACL cannot be copied.
        shell(a, "mkdir shared; setfacl -m u:7:x shared");
        let create = "volume create other data --size 16MiB --nodes a,b --mount";
        run(a, &format!("{create} {home}/shared/other"));
        assert_fails(a, "config apply", 3, "has an ACL");
    });
}

/// Regression test: these processes survived a switchover, and kept the loop device attached.
#[test]
fn swap_terminates_indirect_users_of_a_volume() {
    assert_indirect_users_are_terminated("v-indirect", |site| swap(site, 1));
}

#[test]
fn lazy_unmount_terminates_indirect_users_of_a_volume() {
    assert_indirect_users_are_terminated("v-indirect-lazy", |site| {
        let node = &site.nodes[0];
        run_shell(node, &format!("umount --lazy {}", node.data[0].display()));
        site.wait_in_sync_with_primary(1);
    });
}

fn assert_indirect_users_are_terminated(name: &str, hand_over: fn(&Site)) {
    run_scenario(name, SCENARIO_TIMEOUT, move |lab| {
        let site = create_site(lab, Setup::DEFAULT);
        let [a, b] = &site.nodes;
        site.move_directory_into_volume("--size 16MiB");
        let attachment = Attachment::find(a, "data");
        let (dir, lab) = (a.data[0].display(), lab.dir.display());
        run_shell(
            a,
            &format!(
                "cd {lab}; mkdir lower merged other upper work data/upper data/work; mount -t \
                 overlay -o lowerdir={lab}/lower,upperdir={dir}/upper,workdir={dir}/work x merged; \
                 mount -t overlay -o lowerdir={lab}/lower,upperdir={lab}/upper,workdir={lab}/work \
                 x other"
            ),
        );
        let mut users = [
            ("", format!("cd {dir}")),
            ("", format!("exec 5> {dir}/open")),
            ("", format!("exec 5> {lab}/merged/file; echo text >&5")),
            ("unshare --mount", format!("cd {lab}/merged")),
            (IN_USER_NAMESPACE, format!("cd {dir}")),
        ]
        .map(|(wrapper, script)| IdleProcess::start(a, wrapper, &script));
        let mut bystander = IdleProcess::start(a, "", &format!("cd {lab}/other"));

        hand_over(&site);
        users
            .iter_mut()
            .for_each(IdleProcess::wait_until_terminated);
        attachment.wait_until_detached();
        assert!(!bystander.has_exited());
        assert_eq!(
            fs::read(b.mounted_dir().join("upper/file")).expect("read the upper layer"),
            b"text\n"
        );
        wait_for_check(b, 0, "OK");
        stop_and_check_images(&site, "data", "ext4");
    });
}

/// Regression tests: both processes could write below the volume while the status was OK.
#[test]
fn users_below_the_mount_point_are_terminated_or_reported() {
    run_scenario("v-below", SCENARIO_TIMEOUT, |lab| {
        let site = create_site(lab, Setup::DEFAULT);
        let [a, b] = &site.nodes;
        site.move_directory_into_volume("--size 16MiB");
        let dir = b.data[0].display();

        run(a, &format!("stop {MODULE}"));
        run(a, &format!("unguard {MODULE}"));
        let as_user = format!("env -C {dir} setpriv --reuid=65534");
        let mut user = IdleProcess::start(b, &as_user, "true");
        run(a, &format!("start {MODULE}"));
        user.wait_until_terminated();
        site.wait_in_sync_with_primary(0);

        let script = format!("until echo text > {dir}/file; do umount --lazy {dir}; done");
        let container = IdleProcess::start(b, "unshare --mount", &script);
        wait_for_check(b, 1, "replication_bypassed");
        drop(container);
        wait_for_check(b, 1, "stray_writes");
    });
}

#[test]
fn unmounted_volume_cannot_be_deleted() {
    run_scenario("v-unmount-rm", SCENARIO_TIMEOUT, |lab| {
        let site = create_site(lab, Setup::DEFAULT);
        site.move_directory_into_volume("--size 16MiB");
        let attachment = Attachment::find(&site.nodes[0], "data");
        crate::unmounted::assert_data_survives_unmounts(&site);
        attachment.wait_until_detached();
        stop_and_check_images(&site, "data", "ext4");
    });
}

#[test]
fn stale_device_is_reported_and_does_not_affect_a_promotion() {
    run_scenario("v-stale", SCENARIO_TIMEOUT, |lab| {
        let site = create_site(lab, Setup::DEFAULT);
        site.move_directory_into_volume("--size 16MiB");
        let attachment = Attachment::find(&site.nodes[0], "data");
        let bystander = IdleProcess::start(&site.nodes[0], IN_USER_NAMESPACE, "true");
        swap(&site, 1);
        promote_beside_stale_device(&site, &attachment, bystander);
        stop_and_check_images(&site, "data", "ext4");
    });
}

/// Moves the module back to node 0, on which `bystander` keeps `stale` attached, and then releases
/// that device.
pub(super) fn promote_beside_stale_device(
    site: &Site,
    stale: &Attachment,
    mut bystander: IdleProcess,
) {
    let b = &site.nodes[1];
    let name = fs::read_link(&stale.sysfs).expect("the device remains");
    let name = name.file_name().expect("the device has a name").display();
    let warning = format!("/dev/{name} on a no longer reaches");
    wait_for_check(b, 1, &warning);
    fs::write(b.mounted_dir().join("newer"), "text").expect("write a file");
    swap(site, 0);
    wait_for_check(b, 1, &warning);
    assert!(!bystander.has_exited());
    drop(bystander);
    stale.wait_until_detached();
    wait_for_check(b, 0, "OK");
    swap(site, 1);
    let content = fs::read(b.mounted_dir().join("newer")).expect("read the file");
    assert_eq!(content, b"text");
}

/// Regression test: a volume was unmounted by the start of another one with the same mount point.
#[test]
fn mount_of_another_volume_is_left_alone() {
    run_scenario("v-foreign", SCENARIO_TIMEOUT, |lab| {
        let node = Node::new("a", lab.start_host("a"), &[], 1);
        node.isolate_device_nodes();
        share_mount_point(&node, false);
    });
}

/// Starts a volume on the mount point of another one, whose engine is running unless `is_killed`.
pub(super) fn share_mount_point(node: &Node, is_killed: bool) {
    let dir = node.host.dir.display();
    run_shell(node, &format!("cd {dir}; mkdir one two"));
    let build_command = |name: &str| {
        format!(
            "{} --state {dir}/state --run {dir}/run mount {dir}/{name} --name {name} --alone \
             --insecure --to 127.0.0.1:1 --volume 16MiB --mount-point {dir}/mnt",
            understudy_binary().display()
        )
    };
    let start = |name: &str| {
        let script = format!("echo $$ > {dir}/pid; exec {}", build_command(name));
        let mut shell = node.host.command("sh");
        shell.args(["-c", &script]).stdout(Stdio::piped());
        let mut engine = shell.spawn().expect("start the engine");
        let output = BufReader::new(engine.stdout.as_mut().expect("the output is piped"));
        assert!(
            output
                .lines()
                .map_while(Result::ok)
                .any(|line| line == "ready")
        );
        engine
    };
    let stop = |mut engine: Child, signal: &str| {
        // An engine whose directory was unmounted exits as soon as its volume is unused.
        run_shell(node, &format!("kill -{signal} $(cat {dir}/pid) || true"));
        let output = engine.stdout.as_mut().expect("the output is piped");
        std::io::copy(output, &mut std::io::sink()).expect("read the output");
        engine.wait().expect("wait for the engine");
    };
    let read_source = || run_shell(node, &format!("findmnt -no SOURCE {dir}/mnt"));

    stop(start("two"), "TERM");
    let mut engine = start("one");
    run_shell(
        node,
        &format!("echo text > {dir}/mnt/file; sync {dir}/mnt/file {dir}/mnt"),
    );
    let user = IdleProcess::start(node, "", &format!("cd {dir}/mnt"));
    let source = read_source();
    // From now on, the kernel shows the image as `/image`, which could belong to any volume.
    run_shell(node, &format!("umount --lazy {dir}/one"));
    let assert_refused = || {
        let output = node.host.try_run(["sh", "-c", &build_command("two")]);
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(error.contains("/one is mounted on"), "{error}");
        assert_eq!(read_source(), source);
    };
    if is_killed {
        stop(engine, "KILL");
        assert_refused();
        engine = start("one");
    } else {
        assert_refused();
    }
    assert_eq!(run_shell(node, &format!("cat {dir}/mnt/file")), "text\n");
    drop(user);
    stop(engine, "TERM");
}

#[test]
fn node_maintenance_covers_the_mount_point_of_a_volume() {
    run_scenario("v-maintenance", SCENARIO_TIMEOUT, |lab| {
        let site = create_site(lab, Setup::DEFAULT);
        let a = &site.nodes[0];
        site.move_directory_into_volume("--size 16MiB");
        let dir = a.data[0].display();
        run_shell(a, &format!("echo kept > {dir}/note"));
        run(a, "maintenance on");
        run_shell(a, &format!("chown 7 {dir}; echo x > {dir}/junk"));
        a.reexecute_daemon();
        run(a, "maintenance on");
        run_shell(a, &format!("[ -e {dir}/junk ]"));
        run(a, "maintenance off");
        run_shell(a, &format!("[ ! -e {dir}/junk ] && ! touch {dir}/junk"));
        site.wait_in_sync_with_primary(1);
        swap(&site, 0);
        run_shell(a, &format!("[ ! -e {dir}/junk ] && grep kept {dir}/note"));
        stop_and_check_images(&site, "data", "ext4");
    });
}

#[test]
fn volume_is_backed_up_and_restored() {
    run_scenario("v-backup", SCENARIO_TIMEOUT, |lab| {
        let site = create_site(lab, Setup::DEFAULT);
        let a = &site.nodes[0];
        site.move_directory_into_volume("--size 32MiB");
        crate::backup::run(
            a,
            "echo old > $DATA/note; mkdir backup
            understudy backup ledger -- rsync -aHR $DATA backup; grep old backup$DATA/note
            fails 1 Read-only understudy backup ledger -- touch $DATA/note
            understudy backup ledger -- blkid -p /dev/understudy/ledger/data | grep ext4
            echo new > $DATA/note; understudy restore ledger --from backup --yes; \
                grep old $DATA/note
            understudy backup ledger -- find $DATA -path '*/.understudy-restore/*' > preserved
            [ ! -s preserved ]",
        );
        crate::backup::run(
            &site.nodes[1],
            "understudy restore ledger --undo --yes; grep new $DATA/note",
        );
        swap(&site, 0);
        stop_and_check_images(&site, "data", "ext4");
    });
}

/// Regression test: the node of a killed engine was kept if its loop device had been assigned
/// again, and then gave access to another disk under the volume's name.
#[test]
fn device_node_that_names_another_disk_is_removed() {
    run_scenario("v-stale-node", SCENARIO_TIMEOUT, |lab| {
        let mut site = create_site(lab, Setup::DEFAULT);
        site.move_directory_into_volume("--size 16MiB");
        site.stop_module_on_both_nodes();
        let a = &mut site.nodes[0];
        a.stop_daemon();
        let script = format!(
            "truncate -s 8M other.img; mkfs.ext4 -q other.img; mount --mkdir -o loop other.img other
             mkdir -p /dev/understudy/{MODULE}
             mknod /dev/understudy/{MODULE}/data b $(mountpoint -d other | tr : ' ')"
        );
        run_shell(a, &script);
        a.start_daemon();
        let is_removed = || (!device_path(a, "data").exists()).then_some(());
        poll_until_some(REACTION_TIMEOUT, is_removed).expect("the device node is removed");
    });
}
