//! Backs PostgreSQL up with restic under pgbench, with its WAL in a second directory.

use super::{run, spawn};
use std::time::Duration;
use tests::cluster::{Setup, Site};
use tests::lab::run_scenario;
use tests::sql::find_postgresql_program;

/// Defines `pg`, which runs a PostgreSQL program, and `check`, which recovers the files in
/// `$LAB/restore` and checks them. In pgbench's tables, every transaction adds the same amount to
/// four sums.
const FUNCTIONS: &str = r#"
export RESTIC_REPOSITORY=$LAB/repository RESTIC_PASSWORD=secret RESTIC_CACHE_DIR=$LAB/cache
pg() {
    setpriv --reuid postgres --regid postgres --clear-groups \
        env -C / LC_ALL=C PGHOST=$LAB/pg "$BIN/$1" "${@:2}"
}
start() {
    pg pg_ctl start -w -t 200 -D $1 -l $LAB/pg/$2.log \
        -o "-h '' -k $LAB/pg -p $2 -c max_wal_size=48MB -c shared_buffers=8MB $3"
}
check() {
    chmod -R go+X restore; chmod 700 restore$DATA/pg
    ln -sfn $LAB/restore$SECOND/pg restore$DATA/pg/pg_wal
    start $LAB/restore$DATA/pg 5433 '-c fsync=off' || { cat pg/5433.log >&2; return 1; }
    sums=$(pg psql -p 5433 -Atc 'SELECT sum(abalance) FROM pgbench_accounts
        UNION SELECT sum(tbalance) FROM pgbench_tellers
        UNION SELECT sum(bbalance) FROM pgbench_branches
        UNION SELECT sum(delta) FROM pgbench_history' | wc -l)
    pg pg_amcheck -p 5433 --install-missing --heapallindexed -d postgres; amcheck=$?
    pg pg_ctl stop -m immediate -D $LAB/restore$DATA/pg
    [ $sums = 1 ] && [ $amcheck = 0 ]
}
"#;

#[test]
fn backups_under_pgbench_recover_with_correct_balances() {
    run_scenario("c-backup-pg", Duration::from_secs(1200), |lab| {
        let site = Site::start_in_sync(
            lab,
            Setup {
                directories: 2,
                ..Setup::DEFAULT
            },
        );
        let a = &site.nodes[0];
        let initdb = find_postgresql_program("initdb");
        let with_functions = |script: &str| format!("BIN=$(dirname {initdb}){FUNCTIONS}{script}");
        let exclusions = "exclude = [\"/pg/postmaster.pid\", \"/pg/pg_notify/**\"]";
        a.edit_module(|text| {
            text.replacen(
                "[[replicate]]\n",
                &format!("[[replicate]]\n{exclusions}\n"),
                1,
            )
        });
        run(
            a,
            &with_functions(
                "understudy config apply --yes; install -d -m 700 -o postgres pg $DATA/pg \
                $SECOND/pg; restic init
             pg initdb --data-checksums --no-sync -A trust -D $DATA/pg --waldir $SECOND/pg
             start $DATA/pg 5432 ''; pg pgbench --initialize --quiet --scale 2",
            ),
        );
        let mut load = spawn(
            a,
            &with_functions(
                "while [ ! -e finished ]; do pg pgbench -n -c 4 -T 2 > /dev/null; \
                 pg psql -qc CHECKPOINT; done",
            ),
        );
        super::wait_until(
            a,
            &with_functions("pg psql -Atc 'TABLE pgbench_history LIMIT 1' | grep ."),
        );
        for _ in 0..testbed::scale_case_count_to_test_tier(20) {
            run(
                a,
                &with_functions(
                    "understudy backup ledger -- restic backup --quiet $DATA/pg $SECOND/pg
                 rm -rf restore; restic restore --quiet latest --target restore; check",
                ),
            );
        }
        assert!(
            load.try_wait().expect("check pgbench").is_none(),
            "pgbench has failed"
        );
        // The control: a copy whose WAL is from an earlier time must not pass.
        run(a, &with_functions(
            "rm -rf restore; mkdir restore; understudy backup ledger -- rsync -aR $SECOND/pg restore
             pg pgbench -n -t 200; pg psql -qc CHECKPOINT; understudy backup ledger -- rsync -aR \
                 $DATA/pg restore
             if check; then exit 1; fi; touch finished",
        ));
        super::assert_succeeds(load);
    });
}

#[test]
fn recovery_points_under_pgbench_have_correct_balances() {
    run_scenario("c-points-pg", Duration::from_secs(2400), |lab| {
        let setup = Setup {
            directories: 2,
            ..Setup::DEFAULT
        };
        let site = super::rewind::start_with_points(lab, setup);
        let [a, b] = &site.nodes;
        let initdb = find_postgresql_program("initdb");
        let with_functions = |script: &str| format!("BIN=$(dirname {initdb}){FUNCTIONS}{script}");

        run(
            a,
            &with_functions(
                "install -d -m 700 -o postgres pg $DATA/pg $SECOND/pg
                pg initdb --data-checksums --no-sync -A trust -D $DATA/pg --waldir $SECOND/pg
                start $DATA/pg 5432 ''; pg pgbench --initialize --quiet --scale 1",
            ),
        );
        let load = "while [ ! -e finished ]; do
                pg pgbench -n -c 4 -T 2 > /dev/null; pg psql -qc CHECKPOINT
            done
            pg pg_ctl stop -D $DATA/pg";
        let load = spawn(a, &with_functions(load));
        super::wait_until(
            a,
            &with_functions("pg psql -Atc 'TABLE pgbench_history LIMIT 1' | grep ."),
        );
        run(
            a,
            "for _ in $(seq 100); do understudy rewind ledger --mark; done > points
            touch finished",
        );
        super::assert_succeeds(load);

        let checks = "for time in $(awk '{ print $NF }' points); do
                rm -rf restore; mkdir restore
                understudy backup ledger --at $time -- rsync -aR $DATA/pg $SECOND/pg restore
                rm restore$DATA/pg/postmaster.pid; check
            done";
        run(b, &with_functions(checks));
    });
}
