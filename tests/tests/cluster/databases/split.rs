//! Without a quorum both nodes go on alone, and the database of one gives way when they meet. Its lost transactions can be read: a
//! server starts on what is kept, beside the one that serves.

use super::products::postgresql;
use super::{Proof, SOON};
use serde_json::Value;
use std::time::Duration;
use testbed::sql::AS_POSTGRES;
use tests::cluster::{MODULE, Setup};
use tests::engine::wait_for;
use tests::lab::scenario;
use tests::sql::postgresql_program;

const LIMIT: Duration = Duration::from_secs(300);

/// What was kept were ten changed files, of no use to a database.
#[test]
fn lost_transactions_can_be_read_from_a_server_of_their_own() {
    scenario("c-split-pg", LIMIT, |lab| {
        let product = postgresql();
        let proof = Proof::with(lab, &product, Setup::default(), &[]);
        let site = &proof.site;
        proof.sql("CREATE TABLE orders(place text, n int); INSERT INTO orders SELECT 'common', n FROM generate_series(1, 5000) n;");
        site.cut_between(0, true);
        site.nodes[0].wait_phase("Alone", SOON);
        site.nodes[1].wait_phase("Alone", SOON);
        for (which, place) in [(1, "a"), (2, "b")] {
            let words =
                format!("INSERT INTO orders SELECT '{place}', n FROM generate_series(1, 3000) n;");
            let done = wait_for(SOON, || proof.try_sql_at(site.address(which), &words, SOON));
            assert!(done.is_some(), "{place} does not serve alone");
        }
        site.cut_between(0, false);
        site.wait_roles(0);
        let count = "SELECT string_agg(place || count, ' ' ORDER BY place) FROM (SELECT place, count(*) FROM orders GROUP BY place) c;";
        // Not by the virtual address: the hub may still take it for the other one's.
        let ask = |words: &str| {
            proof
                .try_sql_at(site.address(1), words, SOON)
                .expect("a serves")
        };
        assert_eq!(ask(count).trim(), "a3000 common5000");

        let keeps =
            |shown: &Value| shown["kept"][0]["node"] == "b" && shown["kept"][0]["whole"] == true;
        let kept = site.nodes[0].wait("showing what is kept on b", SOON, keeps);
        let id = kept["kept"][0]["id"].as_str().expect("a name").to_owned();
        // The copy has moved on since: what is kept is of one moment all the same.
        ask("DELETE FROM orders WHERE place = 'common'; VACUUM FULL orders; CHECKPOINT;");
        site.nodes[0].operate(["kept", MODULE, "export", &id, "/run/lost"]);
        let (server, control) = (postgresql_program("pg_ctl"), &site.nodes[1].host);
        let user = || ["setpriv"].into_iter().chain(AS_POSTGRES);
        let options = "-c listen_addresses= -c unix_socket_directories=/run/lost";
        control.run(user().chain([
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
        let told = control.run([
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
        assert_eq!(told.trim(), "b3000 common5000");
        control.run(user().chain([server.as_str(), "-D", "/run/lost", "-w", "stop"]));
        proof.end(0);
    });
}
