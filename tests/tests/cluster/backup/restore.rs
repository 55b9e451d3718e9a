//! `understudy restore`.

use super::{run, spawn, wait_until, with_witness};
use crate::SCENARIO_TIMEOUT;
use crate::operations::{start_with_gate, wait_until_no_operation};
use serde_json::json;
use tests::cluster::{REACTION_TIMEOUT, Setup, Site};
use tests::engine::poll_until_some;
use tests::lab::run_scenario;
use tests::tree::{Ignore, list_tree_differences};

/// Creates some files, and their backup in `$LAB/backup`.
const BACK_UP: &str = "mkdir -p $DATA/tree/sub backup; echo old > $DATA/tree/sub/file; \
    ln $DATA/tree/sub/file $DATA/tree/link
    chown 7:8 $DATA/tree/sub; ln -s nowhere $DATA/tree/symlink; echo log > $SECOND/log; \
        listing $DATA/tree > before
    understudy backup ledger -- rsync -aHR $DATA $SECOND backup";

#[test]
fn deleted_tree_is_restored_after_a_failover_and_the_restore_is_undone() {
    run_scenario("c-restore", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::start_in_sync(
            lab,
            Setup {
                directories: 2,
                ..with_witness()
            },
        );
        run(&site.nodes[0], BACK_UP);
        run(
            &site.nodes[0],
            "rm -rf $DATA/tree $SECOND/log; echo later > $DATA/later; understudy sync ledger",
        );
        site.power_off(0);
        site.nodes[1].wait_phase("Alone", REACTION_TIMEOUT);
        site.power_on(0);
        site.wait_in_sync_with_primary(1);
        let [a, b] = &site.nodes;
        let application = b.application_pid();
        run(
            a,
            "fails 3 'no restore to undo' understudy restore ledger --undo --yes
            fails 3 '--yes' understudy restore ledger --from backup
            understudy restore ledger --from backup --dry-run | grep 'make a the primary'
            mkdir -p empty$DATA empty$SECOND
            fails 3 'no files' understudy restore ledger --from empty --yes
            fails 3 'under their full paths' understudy restore ledger --from backup$DATA --yes
            fails 3 'is inside' understudy restore ledger --from / --yes
            fails 2 'not a path in' understudy restore ledger --from backup --path /etc --yes",
        );
        assert_eq!(
            b.application_pid(),
            application,
            "a refusal changes nothing"
        );

        run(
            a,
            "understudy restore ledger --from backup --yes | grep 'restored on both nodes'",
        );
        assert!(a.application_pid().is_some());
        for node in [a, b] {
            run(
                node,
                "listing $DATA/tree | diff - before; [ -e $SECOND/log ]; [ ! -e $DATA/later ]",
            );
        }
        run(
            a,
            "[ -z \"$(ls -A $DATA | grep understudy)\" ]; understudy status | grep -- --discard
            understudy backup ledger -- \
                sh -c \"du $DATA; test ! -e $DATA/.understudy-restore\"; \
                understudy verify ledger",
        );

        // The other node can undo the restore too.
        run(
            b,
            "understudy restore ledger --undo --yes; [ ! -e $DATA/tree ]; [ -e $DATA/later ]
            understudy restore ledger --redo --yes; [ -e $DATA/tree ]; \
                understudy restore ledger --undo --yes
            understudy restore ledger --from backup --path $DATA/tree/sub/file --yes
            grep old $DATA/tree/sub/file; [ $(stat -c %u $DATA/tree/sub) = 7 ]; [ -e $DATA/later ]
            understudy restore ledger --discard --yes; fails 3 'no restore' understudy restore \
                ledger --undo --yes",
        );
        run(
            a,
            "[ ! -e $DATA/.understudy-restore ]; [ ! -e $SECOND/.understudy-restore ]; \
             understudy verify ledger",
        );
        wait_until(a, "understudy status --check");
    });
}

#[test]
fn restore_checks_the_source_and_revives_a_module_that_cannot_start() {
    run_scenario("c-restore-required", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(
            lab,
            Setup {
                small_disk: Some((1, 64)),
                max_restarts: 0,
                ..Setup::DEFAULT
            },
        );
        let a = &site.nodes[0];
        run(a, BACK_UP);
        a.edit_module(|text| {
            text.replace("[[replicate]]\n", "[[replicate]]\nrequire = [\"tree\"]\n")
        });
        run(
            a,
            "understudy config apply --yes; cp -a backup large; \
            head -c 70M /dev/urandom > large$DATA/large
            fails 3 'but b has' understudy restore ledger --from large --yes
            rm -r large$DATA/tree; fails 3 'required path' understudy restore ledger \
                --from large --yes
            rm -r $DATA/tree; understudy stop ledger; understudy start ledger --no-wait",
        );
        wait_until(a, "understudy log ledger | grep 'required path'");
        // Regression test: the restore was refused for 30 s after repeated failures.
        wait_until(
            a,
            "understudy log ledger --node a | grep 'failed too often on this node'",
        );
        run(
            a,
            "understudy restore ledger --from backup --yes; listing $DATA/tree | diff - before",
        );
        site.wait_in_sync_with_primary(0);
    });
}

#[test]
fn restore_without_room_for_both_deletes_the_current_files_after_confirmation() {
    run_scenario("c-restore-no-room", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(
            lab,
            Setup {
                small_disk: Some((1, 64)),
                ..Setup::DEFAULT
            },
        );
        let [a, b] = &site.nodes;
        a.edit_module(|text| {
            text.replace(
                "[[replicate]]\n",
                "[[replicate]]\nexclude = ['/tree/local']\n",
            )
        });
        run(a, &format!("understudy config apply --yes; {BACK_UP}"));
        run(
            a,
            "head -c 36M /dev/urandom > backup$DATA/large; cp -a backup huge; \
            head -c 36M /dev/urandom > huge$DATA/more
            head -c 36M /dev/urandom > $DATA/current; echo own > $DATA/tree/local; \
                understudy sync ledger
            fails 3 --no-preserve understudy restore ledger --from backup --yes
            fails 3 'but b has' understudy restore ledger --from huge --no-preserve --yes
            fails 2 --path understudy restore ledger --from backup --no-preserve --path \
                $DATA/large --yes
            fails 3 permanently understudy restore ledger --from backup --no-preserve; \
                [ -e $DATA/current ]
            mkdir -p alias$DATA; mount --bind $DATA/tree alias$DATA
            fails 3 'is inside' understudy restore ledger --from alias --no-preserve --yes; \
                umount alias$DATA
            mount --bind $DATA/.. alias$DATA/..
            fails 3 'is inside' understudy restore ledger --from alias --no-preserve --yes; \
                umount $(dirname alias$DATA)

            chattr +i $DATA/current
            fails 1 'repeat the command' understudy restore ledger --from backup --no-preserve --yes
            for action in --resume --undo '--from backup'; do
                fails 3 'has not been restored' understudy restore ledger $action --yes
            done
            fails 3 'only some' understudy maintenance off ledger; chattr -i $DATA/current",
        );
        assert_eq!(a.application_pid(), None);
        // Otherwise `--undo` would start the application on no files after a failover.
        assert_eq!(b.module_status()["restore"], "emptied");
        run(
            a,
            "understudy restore ledger --from backup --no-preserve --yes | grep 'is restored'
            [ ! -e $DATA/current ] && [ ! -e $DATA/.understudy-restore ]; grep own $DATA/tree/local
            fails 3 'no restore to undo' understudy restore ledger --undo --yes",
        );
        site.wait_in_sync_with_primary(0);
        run(
            b,
            "understudy swap ledger; cmp backup$DATA/large $DATA/large; \
            listing $DATA/tree | diff - before
            understudy verify ledger",
        );
    });
}

/// Kills the primary while the files are being copied, and again while they are being replaced.
#[test]
fn interrupted_restore_keeps_the_application_stopped_until_it_is_resumed() {
    run_scenario("c-restore-crash", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::start_in_sync(lab, with_witness());
        run(&site.nodes[0], BACK_UP);
        run(
            &site.nodes[0],
            "rm -r $DATA/tree; cd backup$DATA; seq 1500 | xargs touch",
        );
        for (index, phase) in [(0, "copying"), (1, "installing")] {
            let request = ["--from backup", "--resume"][index];
            let mut restore = spawn(
                &site.nodes[index],
                &format!(
                    "$U restore ledger {request} --yes &
                 until grep -qs 'phase.*{phase}' $DATA/.understudy-restore/journal.json; \
                     do kill -0 $!; done
                 kill -STOP $(worker); understudy sync ledger"
                ),
            );
            assert!(restore.wait().expect("wait for the script").success());
            site.wait_in_sync_with_primary(index);
            site.power_off(index);
            let survivor = &site.nodes[1 - index];
            survivor.wait_phase("Alone", REACTION_TIMEOUT);
            assert_eq!(survivor.application_pid(), None);
            run(
                survivor,
                "fails 2 'down for a restore' understudy status --check",
            );
            site.power_on(index);
            site.wait_in_sync_with_primary(1 - index);
        }
        run(
            &site.nodes[0],
            "fails 3 'only some of its files' understudy maintenance off ledger
            understudy restore ledger --resume --yes; listing $DATA/tree | diff - before; \
                [ -e $DATA/1500 ]
            understudy restore ledger --undo --yes; [ ! -e $DATA/tree ]; [ ! -e $DATA/1 ]; \
                understudy verify ledger",
        );
        assert!(site.nodes[0].application_pid().is_some());
    });
}

/// Defines `pause_at PHASE`, which starts a restore and stops its worker in that phase of
/// the journal.
const PAUSE_AT: &str = r#"pause_at() {
    $U restore ledger --from backup --yes > output 2>&1 & restore=$!
    until grep -qs "phase.*$1" $DATA/.understudy-restore/journal.json; do kill -0 $restore; done
    kill -STOP $(worker)
}"#;
/// Makes both the copy and the replacement take long enough to be observed.
const ENLARGE_BACKUP: &str = "rm -r $DATA/tree; (cd backup$DATA; seq 1500 | xargs touch)";

/// Regression test: the service stayed down if the command was lost before it had
/// replaced anything.
#[test]
fn restore_ends_on_one_side_of_its_commit_point_whatever_interrupts_it() {
    run_scenario("c-restore-commit", 3 * SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, with_witness());
        let [a, b] = &site.nodes;
        run(a, &format!("{BACK_UP}; {ENLARGE_BACKUP}"));
        let assert_serving = |is_restored: bool| {
            wait_until_no_operation(a);
            wait_until(b, "understudy status --check");
            assert!(a.application_pid().or(b.application_pid()).is_some());
            assert_eq!(
                run(b, "ls $DATA | grep -c '^[0-9]*$' || :").trim(),
                if is_restored { "1500" } else { "0" }
            );
        };
        for (fault, cause) in [
            (
                "understudy cancel --no-wait; kill -CONT $(worker)",
                "it was cancelled",
            ),
            ("kill -KILL $(worker)", "its process has died"),
        ] {
            run(
                a,
                &format!(
                "{PAUSE_AT}; pause_at copying; fails 3 'a restore of ledger' understudy backup \
                    ledger -- true
                {fault}; wait $restore && exit 1
                grep '{cause}.*no file was replaced' output"
            ),
            );
            assert_serving(false);
        }
        for (phase, fault) in [
            // On a busy machine, the rest of the copy takes longer than a reaction.
            (
                "copying",
                "pid=$(worker); kill -KILL $restore; kill -CONT $pid
                tail --pid=$pid -f /dev/null",
            ),
            ("installing", "kill -KILL $(worker); wait $restore"),
        ] {
            run(a, &format!("{PAUSE_AT}; pause_at {phase}; {fault}"));
            assert_serving(true);
            run(
                a,
                "understudy restore ledger --undo --yes; understudy restore ledger --discard --yes",
            );
        }
        assert_serving(false);
    });
}

/// Regression test: it appeared as a start and a restart, each with a fraction of the outage.
#[test]
fn restore_is_one_outage_in_the_history() {
    run_scenario("c-restore-history", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, with_witness());
        let node = &site.nodes[0];
        run(node, &format!("{BACK_UP}; {ENLARGE_BACKUP}"));
        run(node, "understudy restore ledger --from backup --yes");

        let find_records = || {
            let log = node.run_cli(["log"]);
            log.contains("Cause: a restore.").then_some(log)
        };
        let log = tests::engine::poll_until_some(REACTION_TIMEOUT, find_records);
        let log = log.unwrap_or_else(|| panic!("{}", node.run_cli(["log"])));
        assert_eq!(log.matches("Outage:").count(), 1, "{log}");
    });
}

/// Regression test: `--resume` replaced all that the application had written since the end.
#[test]
fn restore_that_has_ended_cannot_be_resumed() {
    run_scenario("c-restore-ended", SCENARIO_TIMEOUT, |lab| {
        let mut site = super::rewind::start_with_points(lab, with_witness());
        run(&site.nodes[0], &format!("{BACK_UP}; {ENLARGE_BACKUP}"));
        let pause = format!("{PAUSE_AT}; pause_at copying; understudy sync ledger");
        assert!(spawn(&site.nodes[0], &pause).wait().unwrap().success());
        site.wait_in_sync_with_primary(0);
        site.power_off(0);

        let survivor = &site.nodes[1];
        survivor.wait_phase("Alone", REACTION_TIMEOUT);
        wait_until_no_operation(survivor);
        run(
            survivor,
            "fails 1 'succeeded on b' understudy maintenance off ledger; echo new > $DATA/later
            fails 3 'has ended without replacing' understudy restore ledger --resume --yes

            # A rewind neither needs the incomplete copy, nor hides it.
            time=$(understudy rewind ledger --mark | awk '{ print $NF }'); echo bad > $DATA/later
            understudy rewind ledger --to $time --yes
            understudy status ledger --json > status || true; grep '\"undoable\"' status

            understudy restore ledger --undo --yes
            grep new $DATA/later; [ -z \"$(find $DATA/.understudy-restore -name 1 -type f)\" ]",
        );
    });
}

/// Regression test: `--resume` reported success, and started the application on its old files.
#[test]
fn resume_fails_if_the_interrupted_restore_has_left_no_record() {
    run_scenario("c-restore-no-record", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::start_in_sync(lab, with_witness());
        run(&site.nodes[0], &format!("{BACK_UP}; {ENLARGE_BACKUP}"));
        let pause = format!(
            "{PAUSE_AT}; pause_at copying
            rm -f {{$DATA,$SECOND}}/.understudy-restore/journal.json; understudy sync ledger"
        );
        assert!(spawn(&site.nodes[0], &pause).wait().unwrap().success());
        site.wait_in_sync_with_primary(0);
        site.power_off(0);

        let survivor = &site.nodes[1];
        survivor.wait_phase("Alone", REACTION_TIMEOUT);
        wait_until_no_operation(survivor);
        run(
            survivor,
            "fails 3 'nothing was left to resume' understudy restore ledger --resume --yes
            [ ! -e $DATA/1 ]",
        );
    });
}

/// Regression test: the secondary was still catching up, and could not take over.
#[test]
fn shutdown_during_the_copy_hands_the_unchanged_files_over() {
    run_scenario("c-restore-shutdown", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, with_witness());
        let [a, b] = &site.nodes;
        run(
            a,
            &format!(
                "{BACK_UP}; {ENLARGE_BACKUP}; {PAUSE_AT}; pause_at copying
            fails 3 'a restore of ledger' understudy start ledger
            paused=$(worker); $U shutdown & shutdown=$!
            until understudy status | grep 'a is shutting down'; do sleep 0.05; done
            kill -CONT $paused || :; wait $shutdown
            wait $restore && exit 1; grep 'a is shutting down; no file was replaced' output"
            ),
        );
        b.wait_phase("Alone", REACTION_TIMEOUT);
        run(b, "[ ! -e $DATA/1 ]");
        assert!(poll_until_some(REACTION_TIMEOUT, || b.application_pid()).is_some());
    });
}

/// Regression test: the stopped secondary was told that the restore had ended, and started the
/// application on half of the files.
#[test]
fn secondary_that_missed_part_of_a_restore_does_not_start_the_application() {
    run_scenario("c-restore-missed", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::start_in_sync(lab, with_witness());
        run(
            &site.nodes[0],
            &format!(
                "{BACK_UP}; {ENLARGE_BACKUP}; {PAUSE_AT}; pause_at installing
            understudy sync ledger; understudy stop ledger --node b
            kill -CONT $(worker); wait $restore; [ -e $DATA/1500 ]"
            ),
        );
        wait_until(
            &site.nodes[0],
            "[ -z \"$(understudy status | grep 'down for a restore')\" ]",
        );
        site.power_off(0);
        let b = &site.nodes[1];
        run(b, "understudy start ledger --node b --no-wait");
        wait_until(b, "understudy promote ledger --accept outdated");
        run(b, "fails 2 'down for a restore' understudy status --check");
        assert_eq!(b.application_pid(), None);
        run(
            b,
            "understudy restore ledger --resume --yes; [ $(ls $DATA | grep -c '^[0-9]*$') = 1500 ]",
        );
        assert!(b.application_pid().is_some());
    });
}

/// Regression test: if an undo was killed after it had replaced the files, repeating it also undid
/// the previous restore.
#[test]
fn repeating_an_interrupted_undo_reverses_only_one_restore() {
    run_scenario("c-restore-undo-twice", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, Setup::DEFAULT);
        let a = &site.nodes[0];
        run(a, BACK_UP);
        run(
            a,
            "for content in first second; do
                echo $content > $DATA/note; understudy restore ledger --from backup --yes
            done
            understudy restore ledger --undo --yes",
        );
        // This is the state that the undo clears last.
        for node in &site.nodes {
            for step in [
                json!({
                    "action": "lock",
                    "scope": { "kind": "restore" },
                    "coordinator": "",
                    "pins_lease": false,
                }),
                json!({ "action": "record_restore", "module": "ledger", "state": "replacing" }),
                json!({ "action": "unlock" }),
            ] {
                crate::steps::send_step(node, step).expect("set the state of the restore");
            }
        }
        run(
            a,
            "understudy stop ledger; understudy start ledger | grep 'application stays stopped'
            fails 3 'last operation undid' understudy restore ledger --undo --yes
            grep second $DATA/note
            understudy restore ledger --undo --yes; grep first $DATA/note",
        );
    });
}

/// Regression test: the primary's excluded files replaced the secondary's,
/// and were missing afterwards.
#[test]
fn each_node_keeps_its_excluded_files() {
    run_scenario("c-restore-excluded", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, Setup::DEFAULT);
        let [a, b] = &site.nodes;
        a.edit_module(|text| {
            text.replace(
                "[[replicate]]\n",
                "[[replicate]]\nexclude = [\"/tree/sub/local\", \"/cache/**\"]\n",
            )
        });
        run(
            a,
            &format!("understudy config apply --yes; mkdir $DATA/cache; {BACK_UP}"),
        );
        for node in [b, a] {
            run(
                node,
                &format!(
                    "understudy swap ledger --to {0}; echo {0} | tee $DATA/cache/file > \
                     $DATA/tree/sub/local",
                    node.name
                ),
            );
        }
        run(
            a,
            "echo new > $DATA/tree/sub/file
            fails 3 excluded understudy restore ledger --from backup --path $DATA/cache/file --yes",
        );
        for (request, content) in [("--from backup", "old"), ("--undo", "new")] {
            run(
                a,
                &format!("understudy restore ledger {request} --yes; understudy verify ledger"),
            );
            for node in [a, b] {
                run(
                    node,
                    &format!(
                        "cd $DATA; [ \"$(cat cache/file tree/sub/local tree/sub/file | xargs)\" = \
                         '{0} {0} {content}' ]",
                        node.name
                    ),
                );
            }
        }
    });
}

/// Regression tests: an immutable file left the tree half moved and the application stopped, and a
/// node in maintenance did not rejoin after a restore.
#[test]
fn restore_that_cannot_preserve_a_file_leaves_the_module_running() {
    run_scenario("c-restore-abandoned", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, with_witness());
        let [a, b] = &site.nodes;
        run(a, BACK_UP);
        run(
            a,
            "for name in $(seq 20); do echo $name > $DATA/$name; done; chattr +i $DATA/7
            listing $DATA | grep -v ledger > current
            fails 1 'no file was replaced' understudy restore ledger --from backup --yes
            chattr -i $DATA/7",
        );
        site.wait_in_sync_with_primary(site.wait_for_primary());
        run(a, "listing $DATA | grep -v ledger | diff - current");

        run(b, "understudy maintenance on --yes");
        run(
            a,
            "understudy restore ledger --from backup --yes; [ ! -e $DATA/7 ]",
        );
        run(b, "understudy maintenance off");
        site.wait_in_sync_with_primary(0);
    });
}

/// Defines `race PATH TRIGGER ATTACK`, which restores `PATH` and runs `ATTACK` as user 7 once the
/// directory `TRIGGER` exists. A delay after each `mkdirat` widens the window.
const RACE: &str = r#"race() {
    touch gate; $U restore ledger --from backup --path $1 --yes & restore=$!
    until understudy status | grep -q 'stopping the application'; do kill -0 $restore; done
    strace -f -o /dev/null -e trace=mkdirat -e inject=mkdirat:delay_exit=700ms -p $(worker) &
    until grep -q 'TracerPid:.[1-9]' /proc/$(worker)/status; do kill -0 $!; done; rm gate
    until [ -d $2 ] || ! kill -0 $restore; do :; done
    setpriv --reuid 7 sh -ec "$3"; wait $restore
}"#;

/// Regression test: the copy followed a link that replaced a directory of the backup.
#[test]
fn restore_is_exact_while_the_owner_of_the_backup_exchanges_a_directory() {
    run_scenario("c-restore-source-race", SCENARIO_TIMEOUT, |lab| {
        let site = start_with_gate(lab, Setup::DEFAULT);
        let a = &site.nodes[0];
        let backup = lab.dir.join(format!("backup{}", a.data[0].display()));
        tests::files::create_tree_with_default_acls(&backup.join("tree"));
        run(
            a,
            &format!(
                "{RACE}; mkdir -m 700 private; touch private/canary; chown 7 backup$DATA
            race $DATA/tree $DATA/.understudy-restore/1/0 \
                \"cd backup$DATA; mv tree moved; ln -s $LAB/private tree\"
            [ ! -e $DATA/tree/canary ]"
            ),
        );
        for node in &site.nodes {
            let (source, copy) = (backup.join("moved"), node.mounted_dir().join("tree"));
            assert_eq!(
                list_tree_differences(&source, &copy, &Ignore::default()),
                [""; 0]
            );
        }
    });
}

/// A delay of the first `mkdirat` stands for a source on a dead file server.
#[test]
fn restore_that_hangs_is_cancelled_and_a_stop_ends_the_next() {
    run_scenario("c-restore-hung", SCENARIO_TIMEOUT, |lab| {
        let site = start_with_gate(lab, Setup::DEFAULT);
        let a = &site.nodes[0];
        run(
            a,
            &format!(
                "{BACK_UP}; touch $DATA/later
            begin() {{
                touch gate; $U restore ledger --from backup --yes > output 2>&1 & restore=$!
                until understudy status | grep 'stopping the application'; do kill -0 $restore; done
            }}
            begin; strace -o /dev/null -e trace=mkdirat -e inject=mkdirat:delay_enter=600s -p \
                $(worker) & tracer=$!
            until grep -q 'TracerPid:.[1-9]' /proc/$(worker)/status; \
                do kill -0 $tracer; done; rm gate
            until grep 'restoring the files' output; do kill -0 $restore; sleep 0.05; done
            hung=$(worker); understudy cancel > cancelled & cancel=$!
            while [ $(ls /proc/$hung/task | wc -l) -gt 1 ]; do sleep 0.05; done; kill -KILL $tracer
            wait $restore && exit 1; grep 'it was cancelled; no file was replaced' output
            wait $cancel; grep 'has ended: .*it was cancelled' cancelled
            until understudy status --check; do sleep 0.1; done

            begin; understudy stop ledger --no-wait; rm gate
            wait $restore && exit 1; grep 'stop ledger` has interrupted it; \
                no file was replaced' output"
            ),
        );
        for node in &site.nodes {
            node.wait_state("STOP", REACTION_TIMEOUT);
        }
        run(a, "understudy start ledger; [ -e $DATA/later ]");
        wait_until(a, "understudy status --check");
    });
}

/// Regression test: the user became the owner of a directory that took the place of a new parent.
#[test]
fn restore_does_not_give_away_a_directory_that_a_user_renames_into_place() {
    run_scenario("c-restore-parent-race", SCENARIO_TIMEOUT, |lab| {
        let site = start_with_gate(lab, Setup::DEFAULT);
        run(
            &site.nodes[0],
            &format!(
                "{RACE}; install -d -o 7 $DATA/home backup$DATA/home/new; \
                touch backup$DATA/home/new/file
            mkdir -m 700 $DATA/home/private; touch $DATA/home/private/canary
            race $DATA/home/new/file $DATA/home/new \"cd $DATA/home; mv new old; \
                mv private new\" || :
            [ -e $DATA/home/new/canary ]; [ $(stat -c %u:%a $DATA/home/new) = 0:700 ]"
            ),
        );
    });
}
