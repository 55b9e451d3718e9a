//! The audit of the PostgreSQL template finds data and settings that a failover would lose.

use super::products::postgresql_product;
use super::{DatabaseCluster, ROUND_TIMEOUT};
use crate::backup::run;
use crate::conditions::{assert_reported, wait_until_ok};
use tests::lab::run_scenario;

/// Regression test: the status was OK, and the tablespace was missing after a switchover.
#[test]
fn unreplicated_tablespace_and_unsafe_setting_are_reported() {
    run_scenario("c-tablespace", ROUND_TIMEOUT, |lab| {
        let product = postgresql_product();
        let mut cluster = DatabaseCluster::start(lab, &product);
        wait_until_ok(&cluster.site);
        let [a, b] = &cluster.site.nodes;
        let audit = |node| run(node, "understudy swap ledger --dry-run");
        cluster.run_sql("ALTER SYSTEM SET synchronous_commit = off;");
        audit(a);
        assert_reported(&cluster.site, "unsafe_setting", "warning");
        cluster.run_sql("ALTER SYSTEM RESET synchronous_commit;");

        let space = lab.dir.join("space").display().to_string();
        run(a, &format!("install -d -o postgres {space}"));
        cluster.run_sql(&format!("CREATE TABLESPACE s LOCATION '{space}';"));
        run(
            b,
            &format!(
                "fails 3 {space} understudy swap ledger; fails 3 local_paths understudy \
                 acknowledge unreplicated_data"
            ),
        );
        assert_reported(&cluster.site, "unreplicated_data", "warning");
        assert!(audit(b).contains(&space));
        run(b, "understudy swap ledger --yes");
        cluster.site.wait_in_sync_with_primary(1);
        assert_reported(&cluster.site, "unreplicated_data", "warning");
        run(b, "understudy status | grep data_left_behind");

        // A failover needs no confirmation.
        cluster.site.keep_config_at_boot();
        cluster.site.power_off(1);
        cluster.wait_until_available();
        cluster.site.power_on(1);
        cluster.site.wait_in_sync_with_primary(0);
        let a = &cluster.site.nodes[0];
        a.edit_module(|text| format!("local_paths = ['{space}']\n{text}"));
        run(a, "understudy config apply");
        wait_until_ok(&cluster.site);
        run(a, "understudy swap ledger");
    });
}
