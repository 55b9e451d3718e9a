//! Without a quorum, a partition causes a split brain, and one node's database is replaced when the
//! nodes reconnect. Its lost transactions must remain readable: a second server is started on the
//! conflict copy while the main one keeps serving.

use super::products::postgresql_product;
use super::{DatabaseCluster, WAIT_TIMEOUT};
use serde_json::Value;
use std::time::Duration;
use testbed::sql::AS_POSTGRES;
use tests::cluster::{MODULE, Setup};
use tests::engine::poll_until_some;
use tests::lab::run_scenario;
use tests::sql::find_postgresql_program;

const LIMIT: Duration = Duration::from_secs(300);

/// Regression test: the conflict copy held only ten changed files, on which no database could
/// start.
#[test]
fn lost_transactions_are_readable_from_conflict_copy() {
    run_scenario("c-split-pg", LIMIT, |lab| {
        let product = postgresql_product();
        let cluster = DatabaseCluster::start_with(lab, &product, Setup::default(), &[]);
        let site = &cluster.site;
        cluster.run_sql(
            "CREATE TABLE orders(place text, n int); INSERT INTO orders SELECT 'common', n FROM \
             generate_series(1, 5000) n;",
        );
        site.set_network_cut(0, true);
        site.nodes[0].wait_phase("Alone", WAIT_TIMEOUT);
        site.nodes[1].wait_phase("Alone", WAIT_TIMEOUT);
        for (host_number, place) in [(1, "a"), (2, "b")] {
            let statement =
                format!("INSERT INTO orders SELECT '{place}', n FROM generate_series(1, 3000) n;");
            let done = poll_until_some(WAIT_TIMEOUT, || {
                cluster.try_run_sql_at(site.host_address(host_number), &statement, WAIT_TIMEOUT)
            });
            assert!(
                done.is_some(),
                "{place} is not serving during the partition"
            );
        }
        site.set_network_cut(0, false);
        site.wait_in_sync_with_primary(0);
        let count = "SELECT string_agg(place || count, ' ' ORDER BY place) FROM (SELECT place, \
             count(*) FROM orders GROUP BY place) c;";
        // Avoid the virtual address, because the client host's ARP entry may still point to the
        // other node.
        let query = |statement: &str| {
            cluster
                .try_run_sql_at(site.host_address(1), statement, WAIT_TIMEOUT)
                .expect("a is serving")
        };
        assert_eq!(query(count).trim(), "a3000 common5000");

        let has_conflict_copy = |status: &Value| {
            status["conflict_copies"][0]["node"] == "b"
                && status["conflict_copies"][0]["whole"] == true
        };
        let kept = site.nodes[0].wait_for_status(
            "the conflict copy on b",
            WAIT_TIMEOUT,
            has_conflict_copy,
        );
        let id = kept["conflict_copies"][0]["id"]
            .as_str()
            .expect("the copy has an ID")
            .to_owned();
        // Change the replica further. The conflict copy must still be a consistent point in time.
        query("DELETE FROM orders WHERE place = 'common'; VACUUM FULL orders; CHECKPOINT;");
        site.nodes[0].run_cli(["conflicts", MODULE, "export", &id, "/run/lost"]);
        let (server, host) = (find_postgresql_program("pg_ctl"), &site.nodes[1].host);
        let user = || ["setpriv"].into_iter().chain(AS_POSTGRES);
        let options = "-c listen_addresses= -c unix_socket_directories=/run/lost";
        host.run(user().chain([
            server.as_str(),
            "-D",
            "/run/lost",
            "-w",
            "-l",
            "/run/lost/log",
            "-o",
            options,
            "start",
        ]));
        let output = host.run([
            "psql",
            "-X",
            "-A",
            "-t",
            "-U",
            "postgres",
            "-h",
            "/run/lost",
            "-c",
            count,
        ]);
        assert_eq!(output.trim(), "b3000 common5000");
        host.run(user().chain([server.as_str(), "-D", "/run/lost", "-w", "stop"]));
        cluster.stop_and_compare_copies(0);
    });
}
