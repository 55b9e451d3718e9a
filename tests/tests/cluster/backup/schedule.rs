//! The table `[backup]`.

use super::{run, wait_until, with_witness};
use crate::SCENARIO_TIMEOUT;
use tests::cluster::{Node, Site};
use tests::lab::run_scenario;

/// Waits until the metric `understudy_backup_NAME` matches the regular expression `value`.
fn wait_for_metric(node: &Node, name: &str, value: &str) {
    let pattern = format!(r#"understudy_backup_{name}\{{module="ledger"\}} {value}(\.0)?"#);
    let scrape = "curl -sS http://127.0.0.1:7480/metrics";
    wait_until(node, &format!("{scrape} | grep -Ex '{pattern}'"));
}

#[test]
fn missed_backup_is_reported_and_made_up_for() {
    run_scenario("c-backup-overdue", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, with_witness());
        let [a, b] = &site.nodes;
        run(
            a,
            r#"understudy stop ledger --node b; cd $CONFIG
            printf '#!/bin/sh\necho $UNDERSTUDY_EVENT $UNDERSTUDY_CODE >> %s/events\n' $LAB \
                > $LAB/notify
            chmod 755 $LAB/notify
            printf '[backup]\nschedule = "0 3 * * *"\ncommand = ["/bin/du", "%s"]\n' $DATA \
                >> modules/ledger/module.toml
            printf '[notify]\ncommand = ["%s/notify"]\n' $LAB >> cluster.toml
            understudy config apply"#,
        );
        wait_for_metric(a, "overdue", "0");

        // Make the schedule two days old on both nodes, instead of waiting.
        for node in [a, b] {
            let history = "$CONFIG/../state/backup/ledger/history.json";
            wait_until(node, &format!("[ -e {history} ]"));
            run(
                node,
                &format!(
                    r#"sed -i 's/"since":"[^"]*"/"since":"'$(date -ud '2 days ago' +%FT%TZ)'"/' \
                        {history}"#
                ),
            );
            node.reexecute_daemon();
        }
        wait_for_metric(a, "overdue", "1");
        wait_until(
            a,
            "understudy status ledger | grep 'backup of ledger is overdue'",
        );
        wait_until(a, "grep 'unprotected backup_failed' events");

        run(a, "understudy start ledger --node b");
        wait_until(
            a,
            "understudy status --check && grep 'resolved backup_failed' events",
        );
        wait_for_metric(a, "overdue", "0");
    });
}

/// Regression test: two of our processes repeated the arguments that the command had erased.
#[test]
fn arguments_are_passed_only_to_the_command() {
    run_scenario("c-backup-arguments", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, with_witness());
        let output = run(
            &site.nodes[0],
            r#"cd $CONFIG/modules/ledger
            cat > backup << 'END'
#!/bin/sh
printf '[%s]' "$@"
ps -ww -o args= -p $PPID,$(ps -o ppid= -p $PPID | xargs)
env
du -s $UNDERSTUDY_BACKUP_PATHS
END
            chmod 755 backup
            printf '[backup]\nschedule = "@yearly"\ncommand = ["backup", "zqsecret", "a b"]\n' \
                >> module.toml
            understudy config apply > /dev/null
            understudy backup ledger"#,
        );

        let (_, processes) = output.split_once("[zqsecret][a b]").expect(&output);
        for expected in ["backup-helper", "--here"] {
            assert!(processes.contains(expected), "{output}");
        }
        assert!(!processes.contains("zqsecret"), "{output}");
    });
}

#[test]
fn schedule_follows_the_secondary_and_reports_failures() {
    run_scenario("c-backup-schedule", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, with_witness());
        let [a, b] = &site.nodes;
        run(
            a,
            r#"cd $CONFIG
            printf '#!/bin/sh\necho $UNDERSTUDY_NODE >> %s/runs
                du -s $UNDERSTUDY_BACKUP_PATHS
                while [ -e %s/hold ]; do sleep 0.1; done\n[ ! -e %s/broken ]\n' \
                $LAB $LAB $LAB > modules/ledger/backup
            printf '#!/bin/sh\necho $UNDERSTUDY_EVENT $UNDERSTUDY_CODE >> %s/events\n' $LAB \
                > $LAB/notify
            chmod 755 modules/ledger/backup $LAB/notify
            printf '[backup]\nschedule = "*/2 * * * * *"\ncommand = ["backup"]\n' \
                >> modules/ledger/module.toml
            printf '[notify]\ncommand = ["%s/notify"]\n' $LAB >> cluster.toml
            understudy config apply"#,
        );
        wait_until(
            a,
            "understudy status ledger | grep 'backup    last success'",
        );
        wait_for_metric(a, "last_success_timestamp_seconds", "[1-9][0-9.]{9,}");
        run(a, "[ \"$(sort -u runs)\" = b ]; touch broken");
        for node in [a, b] {
            wait_until(
                node,
                "fails 1 'The backup of ledger failed on b' understudy status --check",
            );
        }
        wait_until(a, "grep 'unprotected backup_failed' events");
        wait_for_metric(a, "failures", "[1-9][0-9]*");
        run(a, "fails 1 '' understudy backup ledger; rm broken");
        wait_until(
            a,
            "understudy status --check && grep 'resolved backup_failed' events",
        );

        // A backup survives a restart of the daemon.
        run(b, "touch hold");
        wait_until(b, "understudy status ledger | grep 'running on b'");
        wait_for_metric(a, "running", "1");
        b.reexecute_daemon();
        wait_until(b, "understudy status ledger | grep 'running on b'");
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
