//! The host of many active modules loses power. All of them must fail over without losing data.

use crate::WORK_TIMEOUT;
use std::time::Duration;
use tests::cluster::{Setup, Site};
use tests::lab::run_scenario;

const CLIENT_TIMEOUT: Duration = Duration::from_millis(400);
/// The pause between client requests. Without it, 32 clients would saturate two CPUs.
const CLIENT_PAUSE: Duration = Duration::from_millis(50);

#[test]
fn several_modules_fail_over_together() {
    fail_over_together(11);
}

#[test]
fn many_modules_fail_over_together() {
    fail_over_together(32);
}

fn fail_over_together(modules: usize) {
    run_scenario("c-many", Duration::from_secs(400), move |lab| {
        let mut site = Site::create_without_starting(
            lab,
            Setup {
                modules,
                witness: true,
                ..Setup::default()
            },
        );
        site.perform_first_start_of_all_modules(WORK_TIMEOUT * 4);
        let clients: Vec<_> = (0..modules)
            .map(|number| site.start_module_clients(number, CLIENT_TIMEOUT, CLIENT_PAUSE))
            .collect();
        clients
            .iter()
            .for_each(|clients| clients.wait_for_acks_from("a", 20, WORK_TIMEOUT));
        site.power_off(0);
        clients
            .iter()
            .for_each(|clients| clients.wait_for_acks_from("b", 20, WORK_TIMEOUT * 2));
        site.power_on(0);
        site.wait_until_primary_of_all_modules(1);
        for (number, clients) in clients.into_iter().enumerate() {
            let acked = clients.stop();
            site.assert_module_has_acked_writes(1, number, &acked);
        }
    });
}
