//! Backup commands that succeed, but leave data out.

use super::{run, wait_until, with_witness};
use crate::SCENARIO_TIMEOUT;
use crate::volumes::create_site;
use tests::cluster::{Setup, Site};
use tests::lab::run_scenario;

/// `complete COMMAND...` requires a backup that succeeds without a warning.
const COMPLETE: &str = r#"
complete() {
    understudy backup ledger -- "$@" > /dev/null 2> errors
    if grep 'left out\|cannot tell' errors >&2; then exit 1; fi
}
"#;

/// Regression test: all these commands counted as a successful backup.
#[test]
fn backup_without_data_fails_and_a_scheduled_one_names_what_it_left_out() {
    run_scenario("c-backup-coverage", SCENARIO_TIMEOUT, |lab| {
        let setup = Setup {
            directories: 2,
            ..with_witness()
        };
        let site = Site::start_in_sync(lab, setup);
        let [a, b] = &site.nodes;
        let commands = r#"
            echo one > $DATA/file; understudy sync ledger
            # The empty directory must not count as data.
            fails 1 'listed or read nothing' understudy backup ledger -- \
                tar --one-file-system -cf /dev/null --exclude './[ab]' .
            complete tar --one-file-system -cf /dev/stdout $DATA $SECOND

            echo two > $SECOND/file; understudy sync ledger
            fails 1 'listed or read nothing' understudy backup ledger -- true
            fails 1 'listed or read nothing' understudy backup ledger -- \
                rsync -ax --exclude '/[ab]' --exclude /copy $LAB/ copy
            fails 1 'listed or read nothing' understudy backup ledger -- \
                tar --one-file-system -cf /dev/null --exclude './[ab]' .
            fails 0 "left out $DATA" understudy backup ledger -- ls $DATA
            fails 0 "left out $DATA" understudy backup ledger -- \
                tar --one-file-system -cf part.tar --exclude './[ab]' --exclude part.tar . $SECOND
            complete cat $SECOND/file
            # The second run reads no file.
            complete rsync -a $DATA copy; complete rsync -a $DATA copy

            # restic also looks up the entries of a mount point that it skips.
            export RESTIC_REPOSITORY=$LAB/repository RESTIC_PASSWORD=x; restic init > /dev/null
            options="-q --no-cache -x -e a -e b -e $LAB/copy -e $LAB/repository"
            fails 1 'listed or read nothing' understudy backup ledger -- restic backup $options $LAB
            for _ in 1 2; do complete restic backup $options $DATA $SECOND; done
            mkdir $DATA/directory $SECOND/directory; understudy sync ledger
            echo "RESTIC_PASSWORD=x restic -r $LAB/repository backup $options $LAB" > job
            fails 0 "left out $DATA" understudy backup ledger -- sh job"#;
        run(a, &format!("{COMPLETE}{commands}"));
        // A forwarded command passes on the secondary's error as text.
        run(
            b,
            "fails 1 backup_empty understudy --json backup ledger -- stat $DATA $DATA/file",
        );

        run(
            a,
            r#"cd $CONFIG/modules/ledger
            printf '#!/bin/sh\nexec du -s $(cat %s/paths) /dev/null\n' $LAB > backup
            chmod 755 backup; : > $LAB/paths
            printf '[backup]\nschedule = "@yearly"\ncommand = ["backup"]\n' >> module.toml
            understudy config apply
            fails 1 'listed or read nothing' understudy backup ledger"#,
        );
        wait_until(a, "fails 1 '[backup_failed]' understudy status --check");

        run(
            a,
            r#"echo $DATA > paths; fails 0 "left out $SECOND" understudy backup ledger"#,
        );
        for node in [a, b] {
            wait_until(
                node,
                r#"fails 1 '[backup_incomplete]' understudy status --check
                fails 1 "left out $SECOND." understudy status --check"#,
            );
        }

        run(a, "echo $DATA $SECOND > paths; understudy backup ledger");
        wait_until(a, "understudy status --check");
    });
}

#[test]
fn use_of_a_volume_is_detected_through_its_mount_and_its_device() {
    run_scenario("v-backup-coverage", SCENARIO_TIMEOUT, |lab| {
        let site = create_site(lab, Setup::DEFAULT);
        let [a, b] = &site.nodes;
        run(
            a,
            "rm $CONFIG/modules/ledger/module.toml; mkdir top
            understudy volume create ledger data --nodes a,b --size 32MiB --mount $LAB/top/mnt
            understudy config apply; understudy promote ledger --accept first",
        );
        site.wait_in_sync_with_primary(0);

        run(a, "echo top > top/mnt/file");
        // An incremental backup of a flat volume opens nothing but its top directory.
        let flat = r"complete ls -l top/mnt
            fails 1 'listed or read nothing' understudy backup ledger -- \
                tar --one-file-system -cf top.tar top";
        run(b, &format!("{COMPLETE}{flat}"));

        run(a, "mkdir -p top/mnt/a/b; echo deep > top/mnt/a/b/file");
        let commands = r#"
            fails 1 'listed or read nothing' understudy backup ledger -- true
            fails 1 'listed or read nothing' understudy backup ledger -- rsync -ax top copy
            fails 1 'listed or read nothing' understudy backup ledger -- \
                tar --one-file-system -cf top.tar top
            fails 0 "left out $LAB/top/mnt" understudy backup ledger -- ls top/mnt
            complete unshare -m cat top/mnt/a/b/file
            complete rsync -a top copy; complete rsync -a top copy
            complete head -c 1 /dev/understudy/ledger/data"#;
        run(b, &format!("{COMPLETE}{commands}"));
        site.stop_module_on_both_nodes();
    });
}
