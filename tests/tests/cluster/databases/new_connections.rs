//! PostgreSQL gets ten new connections a second while it is moved and restarted. None may fail.

use super::products::postgresql_product;
use super::{DatabaseCluster, ROUND_TIMEOUT, WAIT_TIMEOUT};
use std::time::Duration;
use tests::cluster::MODULE;
use tests::cluster::fresh_connections::{
    ConnectionLoad, FreshConnections, assert_all_succeeded, greet_postgresql,
};
use tests::lab::run_scenario;

const SWITCHOVERS: usize = 20;
const RESTARTS: usize = 3;

#[test]
fn postgresql_switchovers_and_restarts_fail_no_new_connection() {
    run_scenario("c-hold-pg", ROUND_TIMEOUT * 2, |lab| {
        let product = postgresql_product();
        let cluster = DatabaseCluster::start(lab, &product);
        let site = &cluster.site;
        let load = ConnectionLoad {
            address: (cluster.address, 5432).into(),
            greet: greet_postgresql,
            interval: Duration::from_millis(100),
            connect_timeout: Duration::from_secs(60),
        };

        let mut primary = 0;
        for (command, count) in [("swap", SWITCHOVERS), ("restart", RESTARTS)] {
            let mut attempts = Vec::new();
            for _ in 0..count {
                let clients = FreshConnections::start(site.open_hub_network(), load);
                clients.wait_for_success(WAIT_TIMEOUT);
                site.nodes[primary].run_cli([command, MODULE]);
                if command == "swap" {
                    primary = 1 - primary;
                }
                site.wait_in_sync_with_primary(primary);
                // A connection that is still waiting must not run into the next outage.
                attempts.extend(clients.stop());
            }
            assert_all_succeeded(&format!("{count} times {command}"), &attempts);
        }
    });
}
