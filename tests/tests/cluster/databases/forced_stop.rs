//! A MySQL server hangs under load. The template's check detects it, the clean stop times out, the
//! forced stop kills the server, and it recovers on the same node with every acknowledged row.

use super::products::mysql_product;
use super::{DatabaseCluster, ROUND_TIMEOUT, WITH_WITNESS};
use tests::cluster::MODULE;
use tests::hang::HungProcess;
use tests::lab::run_scenario;
use tests::mysql::run_if_mysql_installed;
use tests::rng::{Rng, choose_and_print_seed};

const NAME: &str = "c-mysql-hung";
/// Shortens the template's two-minute wait for a clean stop. A clean stop that is merely slow may
/// then be forced as well, which does not affect this test.
const SHORTER_WAITS: [(&str, &str); 2] = [
    (r#"stop_timeout = "2m""#, r#"stop_timeout = "3s""#),
    ("fall = 2", "fall = 1"),
];

#[test]
fn hung_mysql_is_detected_forced_to_stop_and_restarted() {
    run_if_mysql_installed(|flavor| {
        run_scenario(NAME, ROUND_TIMEOUT, move |lab| {
            let product = mysql_product();
            let cluster = DatabaseCluster::start_with(lab, &product, WITH_WITNESS, &SHORTER_WAITS);
            let primary = &cluster.site.nodes[0];
            let find_server = || {
                let mut processes = primary.host.processes().into_iter();
                let server = processes.find(|(_, line)| line.starts_with(&flavor.server_path()));
                server.expect("the server is running on the first node").0
            };
            let clients =
                cluster.start_and_warm_up_clients(&mut Rng::new(choose_and_print_seed(NAME)));
            let hung = find_server();
            // A hung process handles no SIGTERM, so only the forced stop can end it.
            let _hang = HungProcess::hang(hung);
            let acknowledged = clients.join();
            cluster.wait_until_available();
            cluster.site.wait_in_sync_with_primary(0);
            assert_ne!(find_server(), hung);
            let log = primary.run_cli(["log", MODULE]);
            for expected in [
                "MySQL did not respond to the check query",
                "forcing MySQL to stop",
            ] {
                assert!(log.contains(expected), "`{expected}` is missing:\n{log}");
            }
            cluster.assert_transactions_present(&acknowledged);
            (product.check_integrity)(&cluster.site.hub, cluster.address);
            cluster.stop_and_compare_copies(0);
        });
    });
}
