//! Backups and restores of volumes.

use super::*;
use crate::SCENARIO_TIMEOUT;
use crate::backup::{find_code_block, run as run_script};
use tests::lab::run_scenario;

fn start_with_volume(site: &Site, options: &str) {
    let a = &site.nodes[0];
    fs::remove_file(module_file(a)).expect("remove the module");
    run(
        a,
        &format!("volume create {MODULE} data --nodes a,b {options}"),
    );
    run(a, "config apply");
    run(a, &format!("promote {MODULE} --accept first"));
    site.wait_in_sync_with_primary(0);
}

/// Regression test: the restore filled the disk below the volume, and the service stayed down.
#[test]
fn restore_is_refused_if_the_disk_below_a_thin_volume_is_too_small() {
    run_scenario("v-restore-thin", SCENARIO_TIMEOUT, |lab| {
        let setup = Setup {
            small_disk: Some((1, 64)),
            small_disk_fs: "ext4",
            ..Setup::DEFAULT
        };
        let site = create_site(lab, setup);
        for node in &site.nodes {
            fs::create_dir(node.backing_dir().join("images")).expect("create the directory");
        }
        let (data, dir) = (site.nodes[0].data[0].display(), lab.dir.display());
        start_with_volume(
            &site,
            &format!("--size 256MiB --thin --directory {data}/images --mount {dir}/mnt"),
        );
        for node in &site.nodes {
            run_script(
                node,
                "mkdir -p backup$LAB/mnt; head -c 70M /dev/urandom > backup$LAB/mnt/file
                fails 3 'but b has' understudy restore ledger --from backup --yes",
            );
        }
        run_script(
            &site.nodes[0],
            "truncate -s 8M backup$LAB/mnt/file; understudy restore ledger --from backup --yes
            cmp mnt/file backup$LAB/mnt/file",
        );
        site.stop_module_on_both_nodes();
    });
}

/// Regression test: `--undo` and `--redo` succeeded without changing a file.
#[test]
fn restore_of_a_volume_is_undone_after_a_directory_was_added() {
    run_scenario("v-undo-added", SCENARIO_TIMEOUT, |lab| {
        let site = create_site(lab, Setup::DEFAULT);
        let [a, b] = &site.nodes;
        start_with_volume(
            &site,
            &format!("--size 32MiB --mount {}/mnt", lab.dir.display()),
        );
        run_script(
            a,
            "mkdir -p backup$LAB/mnt; echo old > backup$LAB/mnt/note; echo new > mnt/note
            understudy restore ledger --from backup --yes; grep old mnt/note",
        );
        let table = format!(
            "[[replicate]]\nname = \"added\"\ndirectory = \"{}\"\n",
            a.data[0].display()
        );
        // A directory would otherwise change the default of `ack`.
        a.edit_module(|text| format!("ack = \"fsync\"\n{text}{table}"));
        run(a, "config apply --yes");
        site.wait_in_sync_with_primary(0);

        // The secondary cannot read the journal until it has mounted the volume.
        run_script(
            b,
            "fails 3 'no undo to reverse' understudy restore ledger --redo --yes",
        );
        site.wait_in_sync_with_primary(1);
        run_script(
            b,
            "touch $DATA/added; understudy restore ledger --undo --yes
            grep new mnt/note; [ -e $DATA/added ]",
        );
        site.wait_in_sync_with_primary(1);
        run_script(
            a,
            "fails 3 'no restore to undo' understudy restore ledger --undo --yes
            understudy restore ledger --redo --dry-run | grep 'with its files from'",
        );
        site.stop_module_on_both_nodes();
    });
}

/// Regression test: `--undo` left the application stopped, and `--discard` freed nothing.
#[test]
fn full_volume_refuses_an_undo_and_permits_a_discard() {
    run_scenario("v-undo-full", SCENARIO_TIMEOUT, |lab| {
        let site = create_site(lab, Setup::DEFAULT);
        let [a, b] = &site.nodes;
        start_with_volume(
            &site,
            &format!("--size 32MiB --mount {}/mnt", lab.dir.display()),
        );
        run_script(
            a,
            "mkdir -p backup$LAB/mnt; echo old > backup$LAB/mnt/note
            head -c 4M /dev/urandom > mnt/note; understudy restore ledger --from backup --yes
            cat /dev/zero > mnt/filler || sync -f mnt
            n=0; while echo >> mnt/rest.$((n += 1)); do :; done",
        );
        let undo = "fails 3 'is full' understudy restore ledger --undo --yes";
        run_script(a, undo);
        // The secondary cannot measure the volume until it has mounted it.
        run_script(b, undo);
        site.wait_in_sync_with_primary(1);
        run_script(
            b,
            "understudy restore ledger --discard --yes; sync -f mnt
            grep old mnt/note; head -c 1M /dev/zero > mnt/more",
        );
        site.stop_module_on_both_nodes();
    });
}

/// Regression test: the manual's script reported success, and omitted the volume.
#[test]
fn raw_volume_is_backed_up_and_restored_as_documented() {
    run_scenario("v-backup-raw", SCENARIO_TIMEOUT, |lab| {
        let site = create_site(lab, Setup::DEFAULT);
        start_with_volume(&site, "--size 16MiB");
        let dir = lab.dir.display().to_string();
        let script = find_code_block(include_str!("../../../../docs/backup.md"), "#!/bin/sh")
            .replace("/etc/restic", &dir);
        let restore = find_code_block(include_str!("../../../../docs/backup.md"), "--no-preserve")
            .replace("/var/tmp/restore", "restore")
            .replace(" db", " ledger");
        let by_hand = find_code_block(include_str!("../../../../docs/backup.md"), "dd if=")
            .replace("/var/tmp/restore/var/lib/understudy", "restore$LAB/a/state")
            .replace(" db", " ledger")
            .replace("/db/", "/ledger/");
        run_script(
            &site.nodes[0],
            &format!(
                "DEVICE=/dev/understudy/ledger/data
            printf 'RESTIC_REPOSITORY={dir}/repository\\nRESTIC_PASSWORD=x\\n\
                RESTIC_CACHE_DIR={dir}/cache\\n' > env
            set -a; . ./env; restic init; head -c 1M /dev/urandom > content
            dd if=content of=$DEVICE conv=fsync
            cat > script <<'END'\n{script}\nEND
            (cd $CONFIG; understudy backup ledger -- sh $LAB/script)
            dd if=/dev/zero of=$DEVICE bs=1M count=1 conv=fsync
            echo later | dd of=$DEVICE bs=1M seek=9 conv=fsync
            restic restore latest --target restore; mkdir -p restore$LAB/a; \
                mv restore$LAB/b/state restore$LAB/a
            IMAGE=restore$LAB/a/state/volumes/ledger/data/image
            fails 3 --no-preserve understudy restore ledger --from restore --yes
            fails 3 'no restore to undo' understudy restore ledger --undo --yes
            cp -r restore large; truncate -s 17M large/${{IMAGE#restore/}}
            fails 3 'volume grow' understudy restore ledger --from large --no-preserve --yes
            {restore} --yes
            cmp -n 1M content $DEVICE; cmp $IMAGE $DEVICE
            dd if=/dev/zero of=$DEVICE bs=1M count=1 conv=fsync
            {by_hand}
            cmp $IMAGE $DEVICE; understudy verify ledger"
            ),
        );
        site.stop_module_on_both_nodes();
    });
}

/// Stops the module, and runs `damage` on the `$IMAGE` of node 0, from which the other node then
/// copies it.
fn damage_images(site: &Site, damage: &str) {
    site.stop_module_on_both_nodes();
    run(&site.nodes[0], "unguard ledger");
    run_script(
        &site.nodes[0],
        &format!(
            "IMAGE={}; {damage}",
            image_path(&site.nodes[0], "data").display()
        ),
    );
    run(&site.nodes[0], "start ledger --no-wait");
}

/// Regression test: the restore timed out, because the volume could not be mounted. A failing
/// `e2fsck` makes the check fail, and then the mount after the first reformat.
#[test]
fn destroyed_volume_is_reformatted_and_restored() {
    run_scenario("v-reformat", SCENARIO_TIMEOUT, |lab| {
        let site = create_site(lab, Setup::DEFAULT);
        let [a, b] = &site.nodes;
        start_with_volume(
            &site,
            &format!("--size 32MiB --mount {}/mnt", lab.dir.display()),
        );
        run_script(
            a,
            "echo old > mnt/file; mkdir backup large; understudy backup ledger -- rsync \
-aR $LAB/mnt backup
            mkdir -p large$LAB/mnt; head -c 26M /dev/urandom > large$LAB/mnt/file",
        );
        damage_images(
            &site,
            "dd if=/dev/zero of=$IMAGE bs=1M count=1 conv=notrunc,fsync",
        );
        run_script(
            a,
            "fails 3 --reformat understudy restore ledger --from backup --yes
            fails 2 'no volume other' understudy restore ledger --from backup --reformat other --yes
            fails 3 'the empty volume' understudy restore ledger --from large --reformat data --yes
            fails 3 completely understudy restore ledger --from backup --path $LAB/mnt/file \
                --reformat data --yes
            fails 3 permanently understudy restore ledger --from backup --reformat data

            printf '#!/bin/sh\\nexit 8\\n' > tool; chmod +x tool; mount --bind tool /usr/sbin/e2fsck
            fails 1 'stays stopped' understudy volume check ledger data --yes
            fails 3 --reformat understudy restore ledger --resume --yes
            fails 3 'repeat the command' understudy restore ledger --from backup \
                --reformat data --yes
            umount /usr/sbin/e2fsck
            for command in 'restore ledger --resume' 'restore ledger --undo' 'volume check \
                ledger data'; do
                fails 3 'has not been restored' understudy $command --yes
            done

            chown 7 backup$LAB/mnt; understudy restore ledger --from backup --reformat data --yes
            grep old mnt/file; [ $(stat -c %u mnt/lost+found) = 7 ]",
        );
        site.wait_in_sync_with_primary(0);
        run_script(
            b,
            "understudy swap ledger; grep old mnt/file; understudy verify ledger",
        );
        site.stop_module_on_both_nodes();
    });
}

/// Regression test: the current data was deleted although the backup had disappeared with
/// the application.
#[test]
fn nothing_is_deleted_for_a_backup_that_has_disappeared() {
    run_scenario("v-source-gone", SCENARIO_TIMEOUT, |lab| {
        let site = create_site(lab, Setup::DEFAULT);
        crate::operations::add_gate(lab, &site);
        run_script(
            &site.nodes[0],
            "understudy config apply --yes; understudy promote ledger --accept first
            understudy volume create ledger disk --size 16MiB --mount $LAB/mnt --yes; \
                echo old > mnt/file
            for option in --no-preserve '--reformat disk'; do
                until understudy status --check; do sleep 0.1; done
                mkdir -p backup$DATA backup$LAB/mnt; echo saved > backup$LAB/mnt/file; \
                    touch gate; : > output
                understudy restore ledger --from backup $option --yes > output 2>&1 & restore=$!
                until grep 'stopping the application' output; do kill -0 $restore; sleep 0.05; done
                rm backup$LAB/mnt/file gate
                wait $restore && exit 1; grep 'have disappeared.*no file was replaced' output
                until understudy status --check; do sleep 0.1; done; grep old mnt/file
            done",
        );
        site.stop_module_on_both_nodes();
    });
}

#[test]
fn xfs_volume_is_checked_and_reformatted() {
    run_scenario("v-check-xfs", SCENARIO_TIMEOUT, |lab| {
        let site = create_site(lab, Setup::DEFAULT);
        start_with_volume(
            &site,
            &format!(
                "--size 320MiB --thin --filesystem xfs --mount {}/mnt",
                lab.dir.display()
            ),
        );
        run_script(
            &site.nodes[0],
            "echo old > mnt/file; mkdir -p backup$LAB/mnt; echo saved > backup$LAB/mnt/file
            understudy volume check ledger data --yes | grep 'has no errors'; grep old mnt/file",
        );
        damage_images(
            &site,
            "dd if=/dev/zero of=$IMAGE bs=512 count=1 conv=notrunc,fsync",
        );
        run_script(
            &site.nodes[0],
            "understudy volume check ledger data --yes | grep 'was repaired'; grep old mnt/file
            understudy restore ledger --from backup --reformat data --no-preserve --yes; \
                grep saved mnt/file",
        );
        site.wait_in_sync_with_primary(0);
        stop_and_check_images(&site, "data", "xfs");
    });
}

#[test]
fn file_system_is_checked_and_repaired_with_one_command() {
    run_scenario("v-check", SCENARIO_TIMEOUT, |lab| {
        let site = create_site(lab, Setup::DEFAULT);
        let [a, b] = &site.nodes;
        start_with_volume(
            &site,
            &format!("--size 32MiB --mount {}/mnt", lab.dir.display()),
        );
        let command = find_code_block(include_str!("../../../../docs/volumes.md"), "volume check")
            .replace(" files ", " ledger ");
        run_script(
            a,
            &format!("mkdir mnt/dir; echo kept > mnt/dir/file; fails 3 --yes {command}"),
        );
        run_script(
            b,
            &format!("{command} --yes | grep 'has no errors'; grep kept mnt/dir/file"),
        );
        site.wait_in_sync_with_primary(1);

        // The automatic check at a start does not recreate a root directory.
        damage_images(&site, "debugfs -w -R 'clri <2>' $IMAGE");
        run_script(
            a,
            &format!("{command} --yes | grep 'was repaired'; grep -r kept mnt/lost+found"),
        );
        site.wait_in_sync_with_primary(0);
        run_script(
            b,
            "understudy swap ledger; grep -r kept mnt/lost+found; understudy verify ledger",
        );
        site.stop_module_on_both_nodes();
    });
}

/// A repair tool that fails stands for any interruption while the volumes are not mounted.
#[test]
fn unfinished_check_mounts_no_volume_after_a_failover() {
    run_scenario("v-check-failover", SCENARIO_TIMEOUT, |lab| {
        let mut site = create_site(
            lab,
            Setup {
                witness: true,
                ..Setup::DEFAULT
            },
        );
        start_with_volume(
            &site,
            &format!("--size 32MiB --mount {}/mnt", lab.dir.display()),
        );
        run_script(
            &site.nodes[0],
            "echo kept > mnt/file; printf '#!/bin/sh\\n[ $1 = -p ] || exit \
8\\n' > tool; chmod +x tool
            mount --bind tool /usr/sbin/e2fsck
            fails 1 'stays stopped' understudy volume check ledger data --yes; [ ! -e mnt/file ]",
        );
        site.wait_in_sync_with_primary(0);
        site.power_off(0);
        let b = &site.nodes[1];
        b.wait_phase("Alone", REACTION_TIMEOUT);
        run_script(
            b,
            "[ ! -e mnt/file ]; fails 2 restore_unfinished understudy status --check
            fails 3 'only some' understudy maintenance off ledger
            understudy restore ledger --resume --yes; grep kept mnt/file; \
                understudy stop ledger --node b",
        );
    });
}
