//! PostgreSQL on bad sectors. The tests start the server themselves, so a failover would end it.

use crate::checker::PAGE;
use crate::rig::*;
use std::collections::BTreeSet;
use std::fs;
use tests::rng::{Rng, choose_and_print_seed};
use tests::slow_disk::Defect;
use tests::sql::find_postgresql_program;

const SECTORS_PER_NODE: usize = 100;
/// The small buffer pool makes the server read its tables again and again.
const FUNCTIONS: &str = r#"
pg() {
    setpriv --reuid postgres --regid postgres --clear-groups \
        env -C / LC_ALL=C PGHOST=$PWD/pg PATH=$BIN:$PATH "$@"
}
start() {
    pg pg_ctl start -sw -t 200 -D $DATA/pg -l $PWD/pg/log \
        -o "-h '' -k $PWD/pg -c shared_buffers=1MB -c autovacuum=off"
}
stop() { pg pg_ctl stop -sw -t 200 -D $DATA/pg; }
sql() { pg psql -qAtc "$1"; }
"#;

#[track_caller]
fn run_script(rig: &Rig, node: usize, script: &str) -> String {
    let initdb = find_postgresql_program("initdb");
    let output = rig.run_shell(node, &format!("BIN=$(dirname {initdb}){FUNCTIONS}{script}"));
    String::from_utf8_lossy(&output).trim().to_owned()
}

fn start_new_database(rig: &Rig) {
    let script = "install -d -m 700 -o postgres pg $DATA/pg
        pg initdb --data-checksums --no-sync -A trust -D $DATA/pg; start";
    run_script(rig, A, script);
}

/// Returns the name and the size of a relation's file.
fn find_relation(rig: &Rig, relation: &str) -> (String, usize) {
    let query = format!("sql CHECKPOINT; sql \"SELECT pg_relation_filepath('{relation}')\"");
    let name = format!("pg/{}", run_script(rig, A, &query));
    let size = fs::metadata(rig.mounted(A, &name)).expect("stat").len();
    (name, size as usize)
}

/// Regression test: the table seemed to end at the sector, and new rows overwrote committed ones.
#[test]
fn table_is_never_cut_short() {
    run("bs-pg-rows", DIRECTORY, |rig| {
        start_new_database(rig);
        let rows = |count| format!("SELECT repeat('x', 200) FROM generate_series(1, {count})");
        run_script(
            rig,
            A,
            &format!("sql \"CREATE TABLE t AS {}\"; sql 'VACUUM t'", rows(20_000)),
        );
        let (file, _) = find_relation(rig, "t");
        let count = |node| run_script(rig, node, "sql 'SELECT count(*) FROM t' || echo error");
        rig.damage(A, &file, MIDDLE, Defect::Curable);
        rig.damage(B, &file, MIDDLE, Defect::Curable);
        assert_eq!([count(A), count(A)], ["error"; 2]);
        run_script(rig, A, &format!("sql \"INSERT INTO t {}\"", rows(100)));
        rig.disks[B].heal().unwrap();
        assert_eq!(count(A), "20100");
        run_script(rig, A, "stop; $U swap ledger");
        run_script(rig, B, "start");
        assert_eq!(count(B), "20100");
    });
}

#[test]
fn pgbench_sees_no_error_with_100_bad_sectors_on_each_node() {
    run("bs-pgbench", DIRECTORY, |rig| {
        let mut rng = Rng::new(choose_and_print_seed("pgbench on bad sectors"));
        start_new_database(rig);
        run_script(rig, A, "pg pgbench --initialize --quiet --scale 2");
        let files =
            ["pgbench_accounts", "pgbench_accounts_pkey"].map(|name| find_relation(rig, name));
        run_script(rig, A, "stop; start; $U sync ledger");
        let observe = || {
            rig.site
                .nodes
                .each_ref()
                .map(|node| (node.engine_pid(), node.application_pid()))
        };
        let before = observe();
        let mut pages = BTreeSet::new();
        while pages.len() < 2 * SECTORS_PER_NODE {
            let (name, size) = &files[usize::from(rng.one_in(5))];
            let offset = rng.random_below(*size as u64) as usize;
            if pages.insert((name, offset / PAGE)) {
                rig.damage(pages.len() % 2, name, offset, Defect::Curable);
            }
        }
        assert_eq!(
            [A, B].map(|node| rig.count_bad_sectors(node)),
            [SECTORS_PER_NODE; 2]
        );

        run_script(rig, A, "pg pgbench -n -c 4 -t 250");
        assert!(rig.count_hits(A) > 0 && rig.count_bad_sectors(B) > 0);
        run_script(
            rig,
            A,
            "pg pgbench -n -c 4 -t 250 & $U verify ledger >&2; wait $!",
        );
        assert_eq!([A, B].map(|node| rig.count_bad_sectors(node)), [0, 0]);
        let check = "pg pg_amcheck --install-missing --heapallindexed -t 'pgbench*' postgres
            sql 'SELECT count(*), sum(delta) = (SELECT sum(abalance) FROM pgbench_accounts)
                FROM pgbench_history'
            stop; grep -E 'WARNING|ERROR|PANIC' pg/log || true";
        assert_eq!(run_script(rig, A, check), "2000|t");
        assert_eq!(observe(), before);
        rig.site.stop_module_on_both_nodes();
        for (name, _) in &files {
            rig.assert_on_both_disks(name, &fs::read(rig.backing(A, name)).unwrap());
        }
        rig.site.assert_trees_equal();
    });
}
