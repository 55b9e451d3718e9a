//! `understudy restore`.

use super::{run, spawn, wait_until, with_witness};
use crate::SCENARIO_TIMEOUT;
use serde_json::json;
use tests::cluster::{REACTION_TIMEOUT, Setup, Site};
use tests::lab::run_scenario;
use tests::tree::{Ignore, list_tree_differences};

/// Creates some files, and their backup in `$LAB/backup`.
const BACK_UP: &str = "mkdir -p $DATA/tree/sub backup; echo old > $DATA/tree/sub/file; ln $DATA/tree/sub/file $DATA/tree/link
    chown 7:8 $DATA/tree/sub; ln -s nowhere $DATA/tree/symlink; echo log > $SECOND/log; listing $DATA/tree > before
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
        run(a, "[ -z \"$(ls -A $DATA | grep understudy)\" ]; understudy status | grep -- --discard
            understudy backup ledger -- test ! -e $DATA/.understudy-restore; understudy verify ledger");

        // The other node can undo the restore too.
        run(b, "understudy restore ledger --undo --yes; [ ! -e $DATA/tree ]; [ -e $DATA/later ]
            understudy restore ledger --redo --yes; [ -e $DATA/tree ]; understudy restore ledger --undo --yes
            understudy restore ledger --from backup --path $DATA/tree/sub/file --yes
            grep old $DATA/tree/sub/file; [ $(stat -c %u $DATA/tree/sub) = 7 ]; [ -e $DATA/later ]
            understudy restore ledger --discard --yes; fails 3 'no restore' understudy restore ledger --undo --yes");
        run(
            a,
            "[ ! -e $DATA/.understudy-restore ]; [ ! -e $SECOND/.understudy-restore ]; understudy verify ledger",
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
                ..Setup::DEFAULT
            },
        );
        let a = &site.nodes[0];
        run(a, BACK_UP);
        a.edit_module(|text| {
            text.replace("[[replicate]]\n", "[[replicate]]\nrequire = [\"tree\"]\n")
        });
        run(a, "understudy config apply --yes; cp -a backup large; head -c 70M /dev/urandom > large$DATA/large
            fails 3 'but b has' understudy restore ledger --from large --yes
            rm -r large$DATA/tree; fails 3 'required path' understudy restore ledger --from large --yes
            rm -r $DATA/tree; understudy stop ledger; understudy start ledger --no-wait");
        wait_until(a, "understudy log ledger | grep 'required path'");
        run(
            a,
            "understudy restore ledger --from backup --yes; listing $DATA/tree | diff - before",
        );
        site.wait_in_sync_with_primary(0);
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
            let mut restore = spawn(&site.nodes[index], &format!(
                "$U restore ledger {request} --yes &
                 until grep -qs 'phase.*{phase}' $DATA/.understudy-restore/journal.json; do kill -0 $!; done
                 kill -STOP $!; understudy sync ledger"
            ));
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
        run(&site.nodes[0], "fails 3 'only some of its files' understudy maintenance off ledger
            understudy restore ledger --resume --yes; listing $DATA/tree | diff - before; [ -e $DATA/1500 ]
            understudy restore ledger --undo --yes; [ ! -e $DATA/tree ]; [ ! -e $DATA/1 ]; understudy verify ledger");
        assert!(site.nodes[0].application_pid().is_some());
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
            let args = json!({"module": "ledger", "node": node.name, "state": "replacing", "requires_restore": false});
            node.send_daemon_request_with_timeout("restore", &args, REACTION_TIMEOUT)
                .expect("set the state of the restore");
        }
        run(
            a,
            "understudy stop ledger; understudy start ledger | grep 'application stays stopped'
            understudy restore ledger --undo --yes | grep 'last operation undid'; grep second $DATA/note
            understudy restore ledger --undo --yes; grep first $DATA/note",
        );
    });
}

/// Regression test: the primary's excluded files replaced the secondary's, and were missing afterwards.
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
                    "understudy swap ledger --to {0}; echo {0} | tee $DATA/cache/file > $DATA/tree/sub/local",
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
                        "cd $DATA; [ \"$(cat cache/file tree/sub/local tree/sub/file | xargs)\" = '{0} {0} {content}' ]",
                        node.name
                    ),
                );
            }
        }

        // A restore on the other node holds this lock.
        let holder = spawn(
            b,
            "flock $CONFIG/../run/ledger.restore sh -c 'touch locked; until [ -e unlock ]; do sleep 0.05; done'",
        );
        wait_until(a, "[ -e locked ]");
        run(
            a,
            "fails 3 'running on b' understudy restore ledger --from backup --yes; touch unlock",
        );
        super::assert_succeeds(holder);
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
    strace -f --seccomp-bpf -o /dev/null -e trace=mkdirat -e inject=mkdirat:delay_exit=700ms \
        $U restore ledger --from backup --path $1 --yes &
    until [ -d $2 ] || ! kill -0 $!; do :; done
    setpriv --reuid 7 sh -ec "$3"; wait $!
}"#;

/// Regression test: the copy followed a link that replaced a directory of the backup.
#[test]
fn restore_is_exact_while_the_owner_of_the_backup_exchanges_a_directory() {
    run_scenario("c-restore-source-race", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, Setup::DEFAULT);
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

/// Regression test: the user became the owner of a directory that took the place of a new parent.
#[test]
fn restore_does_not_give_away_a_directory_that_a_user_renames_into_place() {
    run_scenario("c-restore-parent-race", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, Setup::DEFAULT);
        run(&site.nodes[0], &format!(
            "{RACE}; install -d -o 7 $DATA/home backup$DATA/home/new; touch backup$DATA/home/new/file
            mkdir -m 700 $DATA/home/private; touch $DATA/home/private/canary
            race $DATA/home/new/file $DATA/home/new \"cd $DATA/home; mv new old; mv private new\" || :
            [ -e $DATA/home/new/canary ]; [ $(stat -c %u:%a $DATA/home/new) = 0:700 ]"));
    });
}
