//! The console detects a vendor's systemd service and protects it, in a browser.

use super::coming_from::{INSTALL, wait_for_response_then_submit_order};
use super::{Pair, REACTION_TIMEOUT};
use serde_json::{Value, json};
use std::path::Path;
use std::sync::Arc;
use tests::browser::{Browser, ENTER};
use tests::engine::poll_until_some;
use tests::lab::Lab;

/// Sends a request to the first node. It is a POST if it has a body.
fn call_api(pair: &Pair, token: &str, path: &str, body: Option<&Value>) -> Value {
    let bearer = format!("Authorization: Bearer {token}");
    let url = format!("https://10.0.0.1:7482/api/v1/{path}");
    let body = body.map(Value::to_string);
    let mut command = vec!["curl", "-skm40", "-H", &bearer, &url];
    command.extend(body.iter().flat_map(|body| ["-d", body]));
    serde_json::from_slice(&pair.hub.try_run(command).stdout).unwrap_or_default()
}

pub fn create_login_link(pair: &Pair) -> Option<String> {
    let output = pair.nodes[0].try_run_shell_command("understudy console --json")?;
    let link: Value = serde_json::from_slice(&output.stdout).ok()?;
    link["url"].as_str().map(str::to_owned)
}

fn log_in(pair: &Pair) -> Option<String> {
    let link = create_login_link(pair)?;
    let credentials = json!({ "link": link.split_once("/#")?.1 });
    let response = call_api(pair, "", "login", Some(&credentials));
    response["token"].as_str().map(str::to_owned)
}

/// Answers the plan's question, and confirms the resulting plan.
fn start_protection_in_browser(pair: &Pair) -> Browser<'_> {
    let browser = Browser::open(&pair.hub, &create_login_link(pair).expect("a link"));
    browser.click("//header//a[.='Add application']");
    browser.click("//*[@id='detected']/button[strong='shop.service']");
    // Regression test: an empty copy of the form was shown as well.
    browser.expect_element("//main[count(.//form)=1]");
    browser.assert_accessible_and_fits_phone("protect-form");
    browser.fill_field("Virtual IP", &format!("10.0.0.100{ENTER}"));
    browser.click("//dialog//option[.='Keep /srv/other on each node']");
    browser.assert_accessible_and_fits_phone("protect-question");
    browser.click("//button[.='Update the plan']");
    browser.expect_element("//section[h3='Stays on each node']//code[.='/srv/other']");
    browser.confirm("Protect");
    browser
}

pub fn run_scenario(lab: &Arc<Lab>, image: &Path) {
    let pair = Pair::set_up_without_module(lab, image);
    for node in &pair.nodes {
        node.run_shell_command(&format!("{INSTALL}; systemctl enable --now shop"));
    }
    wait_for_response_then_submit_order(&pair, "10.0.0.1", "node1:", "tea");
    let token = poll_until_some(REACTION_TIMEOUT, || log_in(&pair)).expect("a login");
    let call = |path, body: Option<&Value>| call_api(&pair, &token, path, body);
    let applications = call("applications", None)["applications"].take();
    let shop =
        json!({ "template": null, "values": {}, "unit": "shop.service", "can_be_protected": true });
    assert_eq!(applications[0], shop, "{applications}");
    assert_eq!(applications[1]["template"], "postgresql");
    pair.nodes[0].run_shell_command("install -d -o shop /srv/other");
    let mut request = json!({ "units": ["shop.service"], "address": "10.0.0.100" });
    let plan = || Some(call("protection/plan", Some(&request))).filter(|one| one["id"].is_string());
    let planned = poll_until_some(REACTION_TIMEOUT, plan).expect("both nodes respond");
    let unanswered = call("protection", Some(&json!({ "confirm": planned["id"] })));
    assert!(unanswered["reason"].is_string(), "{unanswered}");
    request["local_paths"] = json!([planned["plan"]["questions"][0]["answers"][1]["value"]]);
    let planned = call("protection/plan", Some(&request));
    assert_eq!(
        planned["plan"]["task"]["directories"][0]["path"], "/srv/shop",
        "{planned}"
    );
    let refused = call("protection", Some(&json!({ "confirm": "another plan" })));
    assert!(refused["reason"].is_string(), "{refused}");
    let browser = start_protection_in_browser(&pair);
    // Regression test: the indicator stayed at the first step.
    let is_testing = || browser.page_text().contains("Setup: Test").then_some(());
    let reached = poll_until_some(3 * REACTION_TIMEOUT, is_testing);
    assert!(reached.is_some(), "{}", browser.page_text());
    let read_result = || {
        let task = call("config/task", None)["task"].take();
        (task.is_object() && task["state"] != "running").then_some(task)
    };
    let task = poll_until_some(3 * REACTION_TIMEOUT, read_result).expect("the operation ends");
    assert_eq!(task["state"], "done", "{task}");
    browser.expect_text("Setup: Done");
    browser.assert_accessible_and_fits_phone("protect-done");
    browser.call_webdriver("/refresh", &json!({}));
    browser.expect_text("move shop from node2 to node1");
    for node in &pair.nodes {
        node.run_shell_command("! systemctl is-enabled shop");
    }
    pair.wait_in_sync(0);
    pair.nodes[0].run_shell_command("understudy swap shop");
    wait_for_response_then_submit_order(&pair, "10.0.0.100", "node2: tea", "");
}
