//! The procedures of `docs/rewind.md`.

use super::{assert_succeeds, run, spawn, wait_until, with_witness};
use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use std::sync::Arc;
use tests::browser::Browser;
use tests::cluster::{Node, REACTION_TIMEOUT, Setup, Site};
use tests::files::corrupt_file_preserving_mtime;
use tests::lab::{Lab, run_scenario};

/// Defines `mark NAME`, which makes a point, and stores its time in the file `NAME.time` and the
/// state of the files in `NAME`, and `equals NAME`, which requires that state.
const FUNCTIONS: &str = r#"
state() { listing $DATA/tree; getfattr -Rhd $DATA/tree 2> /dev/null | sort; listing $SECOND/tree; }
mark() {
    understudy rewind ledger --mark | awk '{ print $NF }' > $LAB/$1.time
    understudy sync ledger; state > $LAB/$1
}
equals() { state | diff $LAB/$1 -; }
export DATA SECOND; export -f listing state
"#;

const CREATE: &str = r#"
mkdir -p $DATA/tree/{sales/2026,empty} $SECOND/tree; cd $DATA/tree
head -c 3M /dev/urandom > large; truncate -s 20M sparse; echo end >> sparse
echo secret > private; chmod 600 private; echo report > sales/report; ln sales/report link
echo old > sales/2026/$'caf\xe9 1'; ln -s large symlink; mkfifo fifo; echo kept > kept
setfattr -n user.colour -v red large; echo log > $SECOND/tree/log; cd $LAB
"#;

const DAMAGE: &str = r#"
cd $DATA/tree; dd if=/dev/urandom of=large bs=4k seek=9 count=99 conv=notrunc status=none
setfattr -x user.colour large; echo more >> large; : > sparse; chmod 644 private; chown 7 private
echo encrypted > sales/report; mv sales/2026 moved; rm symlink fifo; rmdir empty; echo file > empty
echo ransom > README; mv private private.locked; rm $SECOND/tree/log; mkdir $SECOND/tree/log
cd $LAB
"#;

pub(super) fn start_with_points(lab: &Arc<Lab>, setup: Setup) -> Site {
    let setup = Setup {
        has_points: true,
        ..setup
    };
    let mut site = Site::start_in_sync(lab, setup);
    site.keep_config_at_boot();
    site
}

fn run_steps(node: &Node, steps: &[&str]) -> String {
    run(node, &format!("{FUNCTIONS}{}", steps.join("\n")))
}

#[test]
fn one_command_undoes_an_attack_after_a_switchover_and_a_failover() {
    run_scenario("c-rewind", SCENARIO_TIMEOUT, |lab| {
        let setup = Setup {
            directories: 2,
            ..with_witness()
        };
        let mut site = start_with_points(lab, setup);
        let [a, b] = &site.nodes;
        run_steps(
            a,
            &[
                CREATE,
                "mark good",
                DAMAGE,
                r#"understudy rewind ledger | grep "$(cat good.time)  b  *on request"
                understudy status ledger | grep 'rewind  *up to'
                understudy backup ledger --at $(cat good.time) -- bash -c state | diff good -
                understudy backup ledger --at $(cat good.time) -- test -e $DATA/tree/empty
                understudy rewind ledger --to $(cat good.time) --dry-run | grep 'make b the primary'
                fails 3 'its oldest point is' understudy rewind ledger --to yesterday -y
                understudy swap ledger"#,
            ],
        );

        // The node with the point is now the primary, and then misses changes.
        site.wait_in_sync_with_primary(1);
        run_steps(
            b,
            &[r#"rm $DATA/tree/kept; echo again > $DATA/tree/large
            understudy backup ledger --at $(cat good.time) -- bash -c state | diff good -
            understudy swap ledger; understudy stop ledger --node b"#],
        );
        run_steps(
            a,
            &[r#"rm -r $DATA/tree/moved; echo later > $DATA/tree/link
            understudy rewind ledger | grep "$(cat good.time)  b"
            understudy start ledger --node b"#],
        );
        site.wait_in_sync_with_primary(0);
        run(a, "understudy sync ledger");
        site.power_off(0);
        site.nodes[1].wait_phase("Alone", REACTION_TIMEOUT);
        site.power_on(0);
        site.wait_in_sync_with_primary(1);

        // A refusal does not disturb the application.
        let application = site.nodes[1].application_pid();
        run_steps(
            &site.nodes[1],
            &[r#"state > bad; time=$(cat good.time)
            fails 3 'neither now nor' understudy rewind ledger --to $time --path $DATA/typo -y
            fails 2 'not in a directory' understudy rewind ledger --to $time --path /etc -y
            understudy rewind ledger --to $time --dry-run | grep 'no package is downgraded'
            equals bad

            for locked in 'i private.locked' 'a large' 'a sales' 'i README'; do
                chattr +${locked% *} $DATA/tree/${locked#* }
                fails 1 "${locked#* } is immutable" understudy rewind ledger --to $time -y
                chattr -ia $DATA/tree/${locked#* }; equals bad
            done"#],
        );
        assert_eq!(site.nodes[1].application_pid(), application);

        run_steps(
            &site.nodes[1],
            &[r#"time=$(cat good.time)
            understudy rewind ledger --to $time --path $DATA/tree/sales/2026 -y > output
            [ "$(cat $DATA/tree/sales/2026/*)" = old ]; [ -e $DATA/tree/README ]
            eval "$(grep -o 'understudy rewind[^`]*' output) -y" | grep 'return .*/sales/2026 to'
            equals bad

            understudy rewind ledger --to $time -y > output; equals good
            [ ! -e $DATA/.understudy-restore ]; understudy verify ledger

            eval "$(grep -o 'understudy rewind[^`]*' output) -y"; equals bad
            understudy verify ledger"#],
        );
        assert!(site.nodes[1].application_pid().is_some());
    });
}

/// Starts a rewind on `node`, and returns when it has reached `step`, with that much replicated.
fn begin_rewind(node: &Node, step: &str) -> std::process::Child {
    let hold = node.path_of_file_that_blocks_flushes(step);
    let hold = hold.display();
    run(node, &format!("touch {hold}"));
    let rewind = spawn(node, "understudy rewind ledger --to $(cat good.time) -y");
    wait_until(node, &format!("[ -s {hold} ]"));
    run(
        node,
        &format!("kill -STOP $(worker); rm {hold}; understudy sync ledger"),
    );
    rewind
}

/// Cuts the power of the node with the point during a rewind, and runs `script` on the other.
fn interrupt_rewind(site: &mut Site, step: &str, script: &str) {
    let mut rewind = begin_rewind(&site.nodes[1], step);
    site.wait_in_sync_with_primary(1);
    site.power_off(1);
    rewind.wait().expect("wait for the rewind");

    let survivor = &site.nodes[0];
    survivor.wait_phase("Alone", REACTION_TIMEOUT);
    assert_eq!(survivor.application_pid(), None);
    site.power_on(1);
    site.wait_in_sync_with_primary(0);
    run_steps(&site.nodes[0], &[script, "understudy verify ledger"]);
    assert!(site.nodes[0].application_pid().is_some());
}

#[test]
fn plan_that_turns_points_off_names_their_deletion() {
    run_scenario("c-rewind-off", SCENARIO_TIMEOUT, |lab| {
        let site = start_with_points(lab, with_witness());
        let script = "sed -i /^recovery_points/d $CONFIG/modules/ledger/module.toml
            understudy config apply --dry-run 2>&1 | grep 'points of ledger will be deleted'";
        run(&site.nodes[0], script);
    });
}

#[test]
fn interrupted_rewind_is_resumed_on_the_other_node() {
    run_scenario("c-rewind-resume", SCENARIO_TIMEOUT, |lab| {
        let mut site = start_with_points(lab, with_witness());
        run_steps(&site.nodes[0], &[CREATE, "mark good", DAMAGE]);
        let script = "fails 3 'only some of its files' understudy maintenance off ledger
            fails 3 'a rewind is unfinished' understudy rewind ledger --mark
            understudy restore ledger --resume -y | grep 'is rewound'; equals good
            understudy rewind ledger > points; ! grep -F $(cat good.time) points || exit 1";
        interrupt_rewind(&mut site, "rewind-names", script);
    });
}

#[test]
fn volume_is_rewound_and_an_interrupted_rewind_is_undone() {
    run_scenario("c-rewind-volume", SCENARIO_TIMEOUT * 2, |lab| {
        let mut site = start_with_points(lab, with_witness());
        site.move_directory_into_volume("--size 64MiB");
        run_steps(
            &site.nodes[0],
            &[CREATE, "mark good", DAMAGE, "state > bad"],
        );
        run_steps(
            &site.nodes[1],
            &[r#"time=$(cat good.time)
            understudy backup ledger --at $time -- bash -c state | diff good -
            fails 2 'only as a whole' understudy rewind ledger --to $time --path $DATA/tree -y
            understudy rewind ledger --to $time -y > output; equals good
            understudy backup ledger --at $time -- bash -c state | diff good -
            eval "$(grep -o 'understudy rewind[^`]*' output) -y"; equals bad
            understudy verify ledger"#],
        );
        let script = "understudy restore ledger --undo -y | grep 'is undone'; equals bad";
        interrupt_rewind(&mut site, "rewind-content", script);
    });
}

#[test]
fn volume_is_mounted_again_after_its_rewind_has_failed() {
    run_scenario("c-rewind-abandoned", SCENARIO_TIMEOUT, |lab| {
        let site = start_with_points(lab, with_witness());
        site.move_directory_into_volume("--size 64MiB");
        let [a, b] = &site.nodes;
        run_steps(a, &[CREATE, "mark good", DAMAGE, "state > bad"]);

        // The lock of a backup skips the early checks, and then refuses the stopped module's view.
        run_steps(
            b,
            &[r#"exec 9>> $CONFIG/../run/ledger.backup; flock 9
            time=$(cat good.time)
            fails 3 'no file was replaced' understudy rewind ledger --to $time -y 9>&-"#],
        );
        site.wait_in_sync_with_primary(1);
        wait_until(b, "understudy status ledger --check");
        run_steps(b, &["equals bad; understudy verify ledger"]);
        assert!(b.application_pid().is_some());
    });
}

#[test]
fn events_make_points_that_end_with_a_change_behind_the_engine() {
    run_scenario("c-rewind-events", SCENARIO_TIMEOUT, |lab| {
        let site = start_with_points(lab, Setup::DEFAULT);
        let [a, b] = &site.nodes;
        wait_until(a, "understudy rewind ledger | grep 'b  *periodically'");
        run_steps(
            a,
            &[
                CREATE,
                "mark good
                understudy maintenance on ledger; understudy maintenance off ledger
                understudy package-hook $$; understudy package-hook $PPID
                understudy package-hook $PPID --finished; understudy package-hook $$ --finished
                understudy rewind ledger > points
                grep 'before maintenance' points; [ $(grep -c 'before packages' points) = 1 ]
                understudy stop ledger",
            ],
        );
        run(
            b,
            "understudy unguard ledger; echo edited > $DATA/tree/kept; understudy start ledger",
        );
        wait_until(
            b,
            "understudy status ledger > status || true; grep 'changed without replication' status",
        );
        run(
            b,
            "fails 3 'point' understudy backup ledger --at $(cat good.time) -- ls $DATA",
        );
    });
}

#[test]
fn rewind_cannot_bring_back_damage_that_was_repaired() {
    run_scenario("c-rewind-repair", SCENARIO_TIMEOUT, |lab| {
        let site = start_with_points(lab, Setup::DEFAULT);
        let [a, b] = &site.nodes;
        run_steps(a, &[CREATE, "mark good"]);
        corrupt_file_preserving_mtime(&b.backing_dir().join("tree/large"), 5000);

        run(a, "fails 5 'repaired 1' understudy verify ledger --repair");
        wait_until(
            b,
            "understudy status ledger --json > status || true; grep 'is repaired' status",
        );
        run(
            b,
            "fails 3 'point' understudy rewind ledger --to $(cat good.time) -y",
        );
    });
}

#[test]
fn points_are_given_up_before_the_replica_sees_a_full_disk() {
    run_scenario("c-rewind-space", SCENARIO_TIMEOUT, |lab| {
        let setup = Setup {
            small_disk: Some((1, 96)),
            ..Setup::DEFAULT
        };
        let site = start_with_points(lab, setup);
        let [a, b] = &site.nodes;
        run_steps(
            a,
            &[
                "mkdir $DATA/tree; head -c 40M /dev/urandom > $DATA/tree/large; mark good
            dd if=/dev/urandom of=$DATA/tree/large bs=1M count=12 conv=notrunc,fsync; state > bad",
            ],
        );
        let application = a.application_pid();
        run_steps(
            a,
            &[
                "fails 3 --no-preserve understudy rewind ledger --to $(cat good.time) -y
                equals bad",
            ],
        );
        assert_eq!(a.application_pid(), application);

        // The command reaches the node that has the point.
        run(
            a,
            "understudy rewind ledger --to $(cat good.time) --no-preserve -y",
        );
        site.wait_in_sync_with_primary(1);
        run_steps(b, &["equals good"]);

        // That node is now the primary, and its points are in the way of the application.
        let generation = b.module_status()["generation"].clone();
        run(b, "head -c 28M /dev/urandom > $DATA/tree/second");
        wait_until(
            b,
            "understudy status ledger > status || true; grep 'b has lost recovery points' status",
        );
        b.wait_phase("Prim", WORK_TIMEOUT);
        assert_eq!(b.module_status()["generation"], generation);
        run(b, "understudy verify ledger");
    });
}

/// Defines `fill NAME PERCENT`, which creates a directory of files that take that share of the
/// space in `free`. They are small, so a conflict copy takes them whole.
const FILL: &str = r#"
fill() {
    mkdir $DATA/$1; head -c $(($(cat free) * $2 / 100))K /dev/urandom | split -b 512K - $DATA/$1/
    understudy sync ledger
}
"#;

/// Returns a pair in which the point of `b` keeps deleted files in 14 % of its free space.
fn start_with_large_point(lab: &Arc<Lab>, setup: Setup) -> Site {
    let setup = Setup {
        small_disk: Some((1, 200)),
        ..setup
    };
    let site = start_with_points(lab, setup);
    let [a, b] = &site.nodes;
    run(b, "df -k --output=avail $DATA | tail -n 1 > free");
    run_steps(
        a,
        &[
            FILL,
            "head -c 4M /dev/urandom > $DATA/file; fill old 14
            understudy rewind ledger --mark; rm -r $DATA/old; understudy sync ledger",
        ],
    );
    site
}

fn assert_resync_has_taken_the_points(site: &Site) {
    site.wait_in_sync_with_primary(0);
    let [a, b] = &site.nodes;
    wait_until(
        b,
        "understudy status ledger --json > status || true; grep 'needed their space' status",
    );
    run(a, "understudy verify ledger");
}

/// Regression test: the pair stayed without a secondary until the points had expired.
#[test]
fn points_are_given_up_for_a_conflict_copy() {
    run_scenario("c-rewind-conflict", SCENARIO_TIMEOUT, |lab| {
        let site = start_with_large_point(lab, Setup::DEFAULT);
        site.set_network_cut(0, true);
        for node in &site.nodes {
            node.wait_phase("Alone", REACTION_TIMEOUT);
        }

        // A copy may use half of the free space, which is 26 % with the points and 33 % without.
        run_steps(&site.nodes[0], &["echo newer > $DATA/other"]);
        run_steps(
            &site.nodes[1],
            &[
                FILL,
                "fill unique 30; cat $DATA/unique/* | md5sum > unique
                understudy rewind ledger | grep 'on request'",
            ],
        );
        site.set_network_cut(0, false);

        assert_resync_has_taken_the_points(&site);
        run(
            &site.nodes[1],
            r#"understudy conflicts ledger --json > copies
            id=$(grep -oP '"id": *"\K[^"]*' copies | tail -n 1)
            understudy conflicts ledger export $id $LAB/export
            cat $(find export -type d -name unique)/* | md5sum | diff unique -"#,
        );
    });
}

#[test]
fn points_are_given_up_for_a_resync_that_would_not_fit() {
    run_scenario("c-rewind-shortage", SCENARIO_TIMEOUT, |lab| {
        let setup = Setup {
            snapshot_budget: Some("1MiB"),
            ..with_witness()
        };
        let site = start_with_large_point(lab, setup);
        run_steps(
            &site.nodes[0],
            &[
                FILL,
                "understudy stop ledger --node b
                dd if=/dev/urandom of=$DATA/file bs=1M count=4 conv=notrunc,fsync status=none
                fill new 86; understudy start ledger --node b",
            ],
        );
        assert_resync_has_taken_the_points(&site);
    });
}

#[test]
fn refused_rewind_names_its_cause_and_leaves_a_stopped_module_stopped() {
    run_scenario("c-rewind-refused", SCENARIO_TIMEOUT, |lab| {
        let site = start_with_points(lab, with_witness());
        run_steps(
            &site.nodes[0],
            &[
                r#"mkdir -p $DATA/tree/real; echo good > $DATA/tree/real/file
            ln -s real $DATA/tree/alias
            time=$(understudy rewind ledger --mark | awk '{ print $NF }')
            echo bad > $DATA/tree/real/file
            for path in alias alias/ alias/file; do
                fails 3 'tree/alias is a symbolic link' \
                    understudy rewind ledger --to $time --path $DATA/tree/$path -y
            done

            understudy maintenance on --node b
            fails 3 'maintenance off --node b' understudy rewind ledger --to $time -y
            fails 3 'maintenance off --node b' understudy backup ledger --at $time -- true
            understudy maintenance off --node b"#,
                "echo $time > good.time",
            ],
        );

        site.wait_in_sync_with_primary(0);
        run(
            &site.nodes[0],
            r#"understudy stop ledger
            fails 3 'neither now nor' \
                understudy rewind ledger --to $(cat good.time) --path $DATA/typo -y"#,
        );
        for node in &site.nodes {
            node.wait_phase("Stopped", REACTION_TIMEOUT);
        }
    });
}

#[test]
fn points_outlast_a_resync_that_exceeds_the_limit_of_its_snapshot() {
    run_scenario("c-rewind-budget", SCENARIO_TIMEOUT, |lab| {
        let setup = Setup {
            snapshot_budget: Some("1MiB"),
            ..with_witness()
        };
        let site = start_with_points(lab, setup);
        run_steps(
            &site.nodes[0],
            &[r#"head -c 8M /dev/urandom > $DATA/file; cp $DATA/file good
            understudy rewind ledger --mark | awk '{ print $NF }' > good.time
            understudy stop ledger --node b
            dd if=/dev/urandom of=$DATA/file bs=1M count=8 conv=notrunc,fsync status=none
            understudy start ledger --node b"#],
        );

        site.wait_in_sync_with_primary(0);
        run(
            &site.nodes[1],
            "understudy backup ledger --at $(cat good.time) -- cmp good $DATA/file",
        );
    });
}

#[test]
fn points_outlast_a_slow_truncation_that_delays_no_other_write() {
    run_scenario("c-rewind-truncate", SCENARIO_TIMEOUT, |lab| {
        let site = start_with_points(lab, Setup::DEFAULT);
        let [a, b] = &site.nodes;
        let create = "mkdir $DATA/tree; head -c 24M /dev/urandom > $DATA/tree/table; mark good";
        run_steps(a, &[create]);

        // The copy takes longer than any operation of the stream may.
        let hold = b.path_of_file_that_blocks_flushes("early-save");
        let hold = hold.display();
        run(b, &format!("touch {hold}"));
        let truncation = spawn(a, "truncate -s 0 $DATA/tree/table; rm $DATA/tree/table");
        wait_until(b, &format!("[ -s {hold} ]"));
        run(
            a,
            "echo other > $DATA/tree/other; timeout 5 $U sync ledger; [ -s $DATA/tree/table ]",
        );
        run(b, &format!("rm {hold}"));
        assert_succeeds(truncation);

        run(a, "understudy rewind ledger --to $(cat good.time) -y");
        run_steps(b, &["equals good"]);
    });
}

#[test]
fn no_point_holds_a_partial_restore() {
    run_scenario("c-rewind-restore", SCENARIO_TIMEOUT, |lab| {
        let site = start_with_points(lab, Setup::DEFAULT);
        let [a, _] = &site.nodes;
        let copy = "mkdir -p copy$DATA; cp -a $DATA/tree copy$DATA";
        run_steps(a, &[CREATE, copy, DAMAGE, "mark bad"]);

        let hold = a.path_of_file_that_blocks_flushes("restore-replacing");
        let hold = hold.display();
        run(a, &format!("touch {hold}"));
        let restore = spawn(
            a,
            "understudy restore ledger --from copy --path $DATA/tree -y",
        );
        wait_until(a, &format!("[ -s {hold} ]"));
        run(
            a,
            &format!("fails 3 'is unfinished' understudy rewind ledger --mark; rm {hold}"),
        );
        assert_succeeds(restore);
        run(a, "understudy rewind ledger --mark");
    });
}

#[test]
fn console_lists_the_points_and_rewinds_on_the_other_node() {
    run_scenario("c-rewind-console", SCENARIO_TIMEOUT * 2, |lab| {
        let site = start_with_points(lab, Setup::DEFAULT);
        let [a, b] = &site.nodes;
        run_steps(a, &[CREATE, "mark good", DAMAGE]);

        let browser = Browser::open_as_root(&site, 0);
        browser.click("//a[.='History']");
        let button = "//tr[td='On request'][td='b']//button[.='Rewind to here']";
        browser.expect_element(button);
        browser.assert_accessible_and_fits_phone("points");
        browser.click(button);
        browser.expect_element("//dialog//li[.='make b the primary']");
        browser.click("//dialog//button[@id='confirm'][.='Rewind']");
        browser.expect_element("//dialog//*[@role='status'][.='Done']");
        browser.assert_accessible_and_fits_phone("rewind");

        run_steps(b, &["equals good"]);
        wait_until(a, "understudy log | grep 'rewind ledger --to 2'");
    });
}

/// Defines `churn COUNT`, which makes random changes to a few names, many of which fail.
const CHURN: &str = r#"
pick() {
    local names=(a b c); path=$DATA/tree/${names[RANDOM % 3]}
    while ((RANDOM % 2)); do path+=/${names[RANDOM % 3]}; done
}
churn() {
    for _ in $(seq $1); do
        pick; other=$path; pick; size=$((RANDOM * 11)); block=$((RANDOM % 90))
        case $((RANDOM % 12)) in
            0 | 1) mkdir -p $path ;;
            2 | 3) [ -L $path ] || head -c $size /dev/urandom > $path ;;
            4) [ -L $path ] || dd if=/dev/urandom of=$path bs=3k seek=$block count=2 conv=notrunc ;;
            5) [ -L $path ] || truncate -s $size $path ;;
            6 | 7) mv -T $other $path ;;
            8) ln -PfT $other $path ;;
            9) rm -r $path ;;
            10) ln -sT nowhere$size $path ;;
            11) chown -h $block $path && setfattr -h -n user.size -v $size $path ;;
        esac 2> /dev/null || true
    done
}
"#;

#[test]
fn rewinds_reach_every_point_of_a_random_history_in_any_order() {
    run_scenario("c-rewind-random", SCENARIO_TIMEOUT * 2, |lab| {
        let site = start_with_points(lab, Setup::DEFAULT);
        let seed = std::env::var("UNDERSTUDY_SEED").unwrap_or_else(|_| "1".into());
        let seed = &format!("RANDOM={seed}");
        let history = "mkdir $DATA/tree; for n in 1 2 3 4; do churn 60 || true; mark $n; done";
        run_steps(&site.nodes[0], &[CHURN, seed, history]);

        let rewinds = "for n in 2 4 1 3; do
                understudy rewind ledger --to $(cat $n.time) -y; equals $n; churn 20 || true
            done
            understudy verify ledger";
        run_steps(&site.nodes[1], &[CHURN, seed, rewinds]);
    });
}
