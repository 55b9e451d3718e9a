//! The console's less frequent paths: the cluster's forms, a change that is rolled back, a
//! promotion that accepts the loss of data, a failed test switchover,
//! edited files and a revoked role.

use crate::console::call_api_as_admin;
use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use serde_json::json;
use std::fs;
use std::os::unix::fs::MetadataExt;
use testbed::SlowSuite;
use tests::browser::{Browser, ENTER};
use tests::cluster::{MODULE, Setup, Site};
use tests::engine::poll_until_some;
use tests::lab::run_scenario;

const SLOW: SlowSuite = SlowSuite {
    name: "rollback and promotion in the console",
    files: &[],
};

fn read_on_both_nodes(site: &Site, file: &str) -> [String; 2] {
    site.nodes
        .each_ref()
        .map(|node| fs::read_to_string(node.config_file(file)).expect("read"))
}

fn review_and_apply(browser: &Browser<'_>) {
    browser.click("//button[.='Review the plan']");
    browser.confirm("Apply");
}

#[test]
fn cluster_forms_are_applied_and_a_failing_check_is_rolled_back() {
    if !SLOW.should_run() {
        return;
    }
    run_scenario("c-console-forms", 4 * SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, Setup::default());
        let application = site.nodes[0].application_pid();
        let browser = Browser::open_as_root(&site, 0);
        let notified = site.hub.dir.join("notified");
        browser.click("//header//a[.='Configuration']");
        browser.click("//button[.='Set up notifications']");
        browser.click("//textarea[@name='command']");
        browser.send_keys(&format!("/bin/touch{ENTER}{}", notified.display()));
        review_and_apply(&browser);
        browser.expect_applied_change();
        for node in &site.nodes {
            let file = fs::metadata(node.config_file("cluster.toml")).expect("stat");
            assert_eq!(
                file.mode() & 0o077,
                0,
                "a command's arguments may be secret"
            );
        }
        browser.click("//header//a[.='Settings']");
        browser.click("//button[.='Send a test notification']");
        poll_until_some(WORK_TIMEOUT, || notified.exists().then_some(()))
            .expect("the notification command runs");
        browser.click("//dialog//button[.='Close']");

        browser.click("//header//a[.='Configuration']");
        browser.click("//section[header/h2='General']//button[.='Edit']");
        browser.click("//option[.='Distant sites']");
        review_and_apply(&browser);
        browser.expect_element("//dd[.='Distant sites']");
        browser.expect_applied_change();
        for text in read_on_both_nodes(&site, "cluster.toml") {
            assert!(text.contains("profile = \"wan\""), "{text}");
        }

        let module_file = format!("modules/{MODULE}/module.toml");
        let original = read_on_both_nodes(&site, &module_file);
        browser.click("//header//a[.='Overview']");
        browser.click(&format!("//*[@id='module-{MODULE}']"));
        browser.click("//main//a[.='Configuration']");
        browser.click("//button[.='Add a check']");
        browser.click("//option[.='a process is running']");
        browser.click("//button[.='Continue']");
        browser.fill_field("Process name", "no-such-process");
        review_and_apply(&browser);
        browser.expect_failed_change();
        browser.expect_element("//*[@id='config-task'][contains(., 'no-such-process')]");
        browser.assert_accessible_and_fits_phone("rollback");
        assert_eq!(read_on_both_nodes(&site, &module_file), original);
        site.wait_in_sync_with_primary(0);
        assert_eq!(site.nodes[0].application_pid(), application);
    });
}

#[test]
fn outdated_node_is_promoted_only_after_the_loss_is_accepted() {
    if !SLOW.should_run() {
        return;
    }
    run_scenario("c-console-promote", 2 * SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::start_in_sync(lab, Setup::default());
        site.nodes[1].run_cli(["stop", MODULE, "--node", "b"]);
        site.nodes[0].wait_phase("Alone", WORK_TIMEOUT);
        site.power_off(0);
        let b = &site.nodes[1];
        b.send_local_module_request("start");
        b.wait_state("WAIT", WORK_TIMEOUT);

        let browser = Browser::open_as_root(&site, 1);
        browser.click(&format!("//*[@id='module-{MODULE}']"));
        browser.click("//button[@id='promote']");
        browser.click("//dialog//button[.='Preview']");
        browser.expect_element("//*[@id='dialog-error'][contains(., 'outdated')]");
        browser.assert_accessible_and_fits_phone("promote");
        browser.click("//option[@value='outdated']");
        browser.click("//dialog//button[.='Preview']");
        browser
            .expect_element("//dialog[contains(., 'This data is lost: everything that a wrote')]");
        browser.expect_text("the server a is switched off");
        assert_eq!(b.module_state(), "WAIT", "the preview must change nothing");
        browser.confirm("Promote");
        let clients = site.start_clients("promoted");
        clients.wait_for_acks_from("b", 10, WORK_TIMEOUT);
        clients.stop();
        browser.expect_no_element("//button[@id='promote']");
    });
}

#[test]
fn setup_reports_a_failed_test_switchover_and_switches_back() {
    if !SLOW.should_run() {
        return;
    }
    run_scenario("c-console-proof", 2 * SCENARIO_TIMEOUT, |lab| {
        let setup = Setup {
            check: Some("log"),
            ..Setup::default()
        };
        let site = Site::start_in_sync(lab, setup);
        let browser = Browser::open_as_root(&site, 0);
        browser.expect_element(&format!("//*[@id='module-{MODULE}']"));
        browser.execute_script(&format!("location.hash = '#/setup/{MODULE}'"));
        browser.expect_text("Test a switchover now");
        site.set_check_failing(1, true);
        browser.click("//button[.='Switch over']");
        browser.confirm("Switch over");
        site.wait_in_sync_with_primary(1);
        browser.expect_text("is not confirmed to work there");
        assert!(!browser.page_text().contains("and is protected"));
        browser.assert_accessible_and_fits_phone("proof-failed");

        browser.click("//button[.='Switch over to a']");
        browser.confirm("Switch over");
        site.wait_in_sync_with_primary(0);
        let clients = site.start_clients("switched-back");
        clients.wait_for_acks_from("a", 10, WORK_TIMEOUT);
        clients.stop();
    });
}

#[test]
fn edited_files_are_applied_and_a_revoked_role_takes_effect() {
    if !SLOW.should_run() {
        return;
    }
    run_scenario("c-console-files", 2 * SCENARIO_TIMEOUT, |lab| {
        let setup = Setup {
            check: Some("log"),
            ..Setup::default()
        };
        let site = Site::start_in_sync(lab, setup);
        let set_role = |role: &str, password: Option<&str>| {
            let user = json!({ "name": "vera", "role": role, "password": password }).to_string();
            call_api_as_admin(&site, 0, "users", &["-d", &user]);
        };
        set_role("admin", Some("long enough"));
        let browser = Browser::open_as_root(&site, 0);
        browser.click("//button[.='Log out']");
        browser.fill_field("Name", "vera");
        browser.fill_field("Password", &format!("long enough{ENTER}"));

        site.nodes[0].edit_module(|text| text.replace("name = \"well\"", "name = \"renamed\""));
        browser.click("//*[@data-code='config_not_applied']//a[.='Details']");
        browser.expect_element("//p[contains(., 'To keep an edit')]/a[.='b']");
        browser.assert_accessible_and_fits_phone("pending-files");
        browser.click("//*[@id='apply-files']");
        browser.confirm("Apply");
        browser.expect_applied_change();
        browser.expect_no_element("//*[@id='apply-files']");
        for text in read_on_both_nodes(&site, &format!("modules/{MODULE}/module.toml")) {
            assert!(text.contains("renamed"), "{text}");
        }
        let status = site.nodes[0].module_status();
        assert_eq!(status["checks"][0]["name"], "renamed");

        // This page polls a route that only administrators may read.
        set_role("viewer", None);
        browser.expect_no_element("//header//a[.='Configuration']");
        browser.click("//header//a[.='Overview']");
        browser.click(&format!("//*[@id='module-{MODULE}']"));
        browser.expect_element("//*[@id='member-a']");
        browser.expect_no_element("//main//button[starts-with(., 'Switch over')]");
    });
}
