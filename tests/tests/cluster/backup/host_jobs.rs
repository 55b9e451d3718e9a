//! The backup jobs that a host had before a directory was replicated.

use super::run;
use crate::SCENARIO_TIMEOUT;
use crate::volumes::create_site;
use tests::cluster::Setup;
use tests::lab::run_scenario;

/// Regression test: nothing said that such a job no longer saves the data.
#[test]
fn plan_of_a_new_module_names_the_jobs_that_will_skip_it() {
    run_scenario("c-backup-jobs", SCENARIO_TIMEOUT, |lab| {
        let site = create_site(lab, Setup::DEFAULT);
        let [a, b] = &site.nodes;
        run(
            b,
            "mount -t tmpfs tmpfs /etc/cron.daily
            echo 'restic backup --one-file-system /' > /etc/cron.daily/offsite",
        );

        let plan = run(
            a,
            "mkdir shop; understudy module create shop --from mirror --set directory=$LAB/shop \
                --set command='sleep 600' > /dev/null
            understudy config apply --dry-run",
        );
        let plan = Vec::from_iter(plan.split_whitespace()).join(" ");
        let statement = format!("{}/shop will be a mount point", lab.dir.display());
        assert_eq!(plan.matches(&statement).count(), 1, "{plan}");
        assert!(
            plan.contains("b: a backup in /etc/cron.daily/offsite"),
            "{plan}"
        );
        assert!(
            !plan.contains("a: a backup in /etc/cron.daily/offsite"),
            "{plan}"
        );

        // Later changes do not repeat it.
        let plan = run(
            a,
            "understudy config apply --yes > /dev/null
            echo '# edited' >> $CONFIG/modules/shop/module.toml
            understudy config apply --dry-run",
        );
        assert!(
            !plan.contains("file-system") && !plan.contains("offsite"),
            "{plan}"
        );
    });
}
