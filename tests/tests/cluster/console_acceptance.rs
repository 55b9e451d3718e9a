//! The first session of a new user, in the browser alone. Each result is also verified
//! from outside.

use crate::console::{create_postgresql_servers, protect_postgresql_in_browser, run_sql};
use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use testbed::SlowSuite;
use tests::browser::{Browser, ENTER};
use tests::cluster::{MODULE, Site};
use tests::engine::poll_until_some;
use tests::lab::run_scenario;

const SLOW: SlowSuite = SlowSuite {
    name: "a new user's session in the console",
    files: &[],
};

const SWITCHOVER_BUTTON: &str = "//main//button[starts-with(., 'Switch over')]";

fn change_check(site: &Site, browser: &Browser<'_>) {
    browser.click("//a[.='Edit checks']");
    browser.click("//section[header/h2='Check: sql']//button[.='Edit']");
    browser.fill_field("Interval", &format!("often{ENTER}"));
    browser.expect_element("//*[@id='dialog-error'][contains(., 'interval')]");
    browser.assert_accessible_and_fits_phone("check-form");
    browser.fill_field("Interval", &format!("7s{ENTER}"));
    browser.expect_text("Interval: 5s → 7s");
    browser.expect_text("No service is interrupted.");
    browser.assert_accessible_and_fits_phone("plan");
    browser.confirm("Apply");
    browser.expect_applied_change();
    browser.expect_element("//section[header/h2='Check: sql']//dd[.='7s']");
    browser.assert_accessible_and_fits_phone("configuration");
    for node in &site.nodes {
        let file = node.config_file(&format!("modules/{MODULE}/module.toml"));
        let text = std::fs::read_to_string(file).expect("read module.toml");
        assert!(text.contains("interval = \"7s\""), "{text}");
    }
}

/// Reviews a change of the client network without applying it, because it costs a switchover.
fn plan_client_network(browser: &Browser<'_>) {
    browser.click("//section[header/h2='Application variables']//button[.='Edit']");
    browser.expect_text("every user may log in to every database");
    browser.assert_accessible_and_fits_phone("variables-form");
    browser.fill_field("Client network", &format!("192.0.2.0/24{ENTER}"));
    browser.expect_text("/24 → 192.0.2.0/24");
    browser.expect_element("//dialog//p[contains(., 'variables.PG_CLIENTS')][count(code)=1]");
    browser.click("//dialog//button[.='Cancel']");

    // The form returns, so that the entries are not lost.
    browser.expect_element("//dialog//button[.='Review the plan']");
    browser.click("//dialog//button[.='Cancel']");
}

fn switch_over_to_a(site: &Site, browser: &Browser<'_>) {
    browser.click("//a[.='Summary']");
    browser.click(SWITCHOVER_BUTTON);
    browser.expect_text("b becomes the secondary of a");
    browser.assert_accessible_and_fits_phone("preview");
    browser.confirm("Switch over");
    site.wait_in_sync_with_primary(0);
    run_sql(site, "INSERT INTO proof VALUES (43)");
    browser.expect_element("//li[span='Switchover'][contains(., 'from b to a')]");
    browser.assert_accessible_and_fits_phone("module-healthy");
    browser.click("//main//a[.='Log']");
    browser.expect_text("Show application output");
    browser.expect_text("primary role offered to a");
    browser.assert_accessible_and_fits_phone("log");
}

fn maintain_a(site: &Site, browser: &Browser<'_>) {
    browser.click("//a[.='Overview']");
    browser.click(&format!("//*[@id='module-{MODULE}']"));
    browser.expect_element("//dd/div[starts-with(., 'b')][contains(., ' free')]");
    // The commit latency is measured only while the application writes.
    run_sql(site, "CREATE TABLE load (n INT)");
    let has_graphs = || {
        run_sql(site, "INSERT INTO load SELECT generate_series(1, 1000)");
        (browser.page_text().matches("peak ").count() == 3).then_some(())
    };
    poll_until_some(SCENARIO_TIMEOUT, has_graphs).expect("all graphs have samples");
    browser.click("//a[.='Overview']");
    browser.expect_element("//*[@class='quorum ok']//h2[.='Witness']");
    browser.expect_element("//*[@id='modules']//progress[contains(@aria-label, ' free')]");
    browser.assert_accessible_and_fits_phone("overview");
    browser.click("//*[@id='node-a']//button[.='Begin maintenance']");
    browser.expect_text("switches over to the other node");
    browser.assert_accessible_and_fits_phone("maintenance-preview");
    browser.confirm("Begin maintenance");
    browser.expect_element("//*[@id='node-a']//span[.='Maintenance']");
    browser.expect_element("//*[@id='modules']//tr[.//*[@class='serving']='b'][.//span='Warning']");
    browser.expect_no_element(SWITCHOVER_BUTTON);
    browser.expect_element("(//li[span='Switchover'])[1][contains(., 'from a to b')]");
    site.nodes[1].wait_phase("Alone", WORK_TIMEOUT);
    run_sql(site, "INSERT INTO proof VALUES (44)");
    browser.assert_accessible_and_fits_phone("maintenance");
    browser.click("//*[@id='node-a']//button[.='End maintenance']");
    browser.confirm("End maintenance");
    site.wait_in_sync_with_primary(1);
    browser.expect_element(SWITCHOVER_BUTTON);
}

fn find_cause_of_degradation(site: &Site, browser: &Browser<'_>) {
    site.set_links_up(1, false);
    site.nodes[0].wait_phase("Alone", WORK_TIMEOUT);
    browser.expect_element("//*[@id='node-b']//span[.='Unreachable']");
    browser.expect_text("Network 1: down");
    browser.expect_element("//*[@class='quorum ok']//h2[.='Witness']");
    browser.expect_element("//h1/following-sibling::*/span[.='Warning']");
    browser.expect_no_element(SWITCHOVER_BUTTON);
    browser.assert_accessible_and_fits_phone("overview-degraded");
    browser.click("//a[.='Details']");
    browser.expect_element("//*[@id='member-a']//*[@class='badge warning'][.='Alone']");
    browser.expect_text("b has been unreachable since");
    browser.expect_no_element(SWITCHOVER_BUTTON);
    browser.assert_accessible_and_fits_phone("module-degraded");
    browser.click("//a[.='Show the history']");
    browser.expect_element("//ul[count(li[span='Switchover'])=3][count(li[span='Failover'])=1]");
    browser.assert_accessible_and_fits_phone("history-of-session");
}

#[test]
fn new_user_protects_changes_switches_maintains_and_diagnoses_postgresql() {
    if !SLOW.should_run() {
        return;
    }
    run_scenario("c-console-accept", 3 * SCENARIO_TIMEOUT, |lab| {
        let site = create_postgresql_servers(lab);
        let browser = protect_postgresql_in_browser(&site);
        browser.click(&format!("//a[.='Open {MODULE}']"));
        change_check(&site, &browser);
        plan_client_network(&browser);
        switch_over_to_a(&site, &browser);
        maintain_a(&site, &browser);
        find_cause_of_degradation(&site, &browser);
        assert_eq!(run_sql(&site, "TABLE proof"), "42\n43\n44\n");
        browser.click("//header//a[.='Configuration']");
        browser.expect_text("Failure detection");
        browser.assert_accessible_and_fits_phone("cluster-configuration");
        browser.click("//button[.='Log out']");
        browser.expect_text("No password yet?");
        browser.assert_accessible_and_fits_phone("login");
    });
}
