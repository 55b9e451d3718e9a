//! The table `[backup]`.

use super::{run, wait_until, with_witness};
use crate::SCENARIO_TIMEOUT;
use tests::cluster::Site;
use tests::lab::run_scenario;

#[test]
fn schedule_follows_the_secondary_and_reports_failures() {
    run_scenario("c-backup-schedule", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, with_witness());
        let [a, b] = &site.nodes;
        run(
            a,
            r#"cd $CONFIG
            printf '#!/bin/sh\necho $UNDERSTUDY_NODE >> %s/runs\nwhile [ -e %s/hold ]; do sleep 0.1; done\n[ ! -e %s/broken ]\n' \
                $LAB $LAB $LAB > modules/ledger/backup
            printf '#!/bin/sh\necho $UNDERSTUDY_EVENT >> %s/events\n' $LAB > $LAB/notify
            chmod 755 modules/ledger/backup $LAB/notify
            printf '[backup]\nschedule = "*/2 * * * * *"\ncommand = ["backup"]\n' >> modules/ledger/module.toml
            printf '[notify]\ncommand = ["%s/notify"]\n' $LAB >> cluster.toml
            understudy config apply"#,
        );
        wait_until(a, "understudy status | grep 'backup    last success'");
        run(a, "[ \"$(sort -u runs)\" = b ]; touch broken");
        for node in [a, b] {
            wait_until(
                node,
                "fails 1 'the backup of ledger failed on b' understudy status --check",
            );
        }
        wait_until(a, "grep backup_failed events");
        run(a, "fails 1 '' understudy backup ledger; rm broken");
        wait_until(a, "understudy status --check && grep backup_solved events");

        // A backup survives a restart of the daemon.
        run(b, "touch hold");
        wait_until(b, "understudy status | grep 'running on b'");
        b.reexecute_daemon();
        wait_until(b, "understudy status | grep 'running on b'");
        run(
            b,
            "understudy status --json | grep '\"failures\": *0'; rm hold",
        );

        wait_until(a, "understudy swap ledger --to b");
        wait_until(a, "grep a runs");
        let has_succeeded = |status: &serde_json::Value| {
            status["backup"]["last_attempt"]["node"] == "a" && status["backup"]["failures"] == 0
        };
        b.wait_for_status(
            "a backup on a",
            tests::cluster::REACTION_TIMEOUT,
            has_succeeded,
        );
    });
}
