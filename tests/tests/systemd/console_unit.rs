//! The console detects a vendor's systemd service and protects it, with the requests of its page.

use super::coming_from::{INSTALL, wait_for_response_then_submit_order};
use super::{Pair, REACTION_TIMEOUT};
use serde_json::{Value, json};
use std::path::Path;
use std::sync::Arc;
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

fn log_in(pair: &Pair) -> Option<String> {
    let output = pair.nodes[0].try_run_shell_command("understudy console --json")?;
    let link: Value = serde_json::from_slice(&output.stdout).ok()?;
    let credentials = json!({ "link": link["url"].as_str()?.split_once("/#")?.1 });
    let response = call_api(pair, "", "login", Some(&credentials));
    response["token"].as_str().map(str::to_owned)
}

pub fn run_scenario(lab: &Arc<Lab>, image: &Path) {
    let pair = Pair::set_up_without_module(lab, image);
    for node in &pair.nodes {
        node.run_shell_command(&format!("{INSTALL}; systemctl enable --now shop"));
    }
    wait_for_response_then_submit_order(&pair, "10.0.0.1", "node1:", "tea");
    let token = poll_until_some(REACTION_TIMEOUT, || log_in(&pair)).expect("a login");
    let call = |path, body: Option<&Value>| call_api(&pair, &token, path, body);
    let postgresql = json!({ "data_directory": "/var/lib/postgresql/15/main" });
    assert_eq!(
        call("applications", None)["applications"],
        json!([
            { "template": "postgresql", "values": postgresql, "unit": null },
            { "template": null, "values": {}, "unit": "shop.service" },
        ])
    );
    let proposal = call("applications/proposal?unit=shop.service", None);
    assert_eq!(proposal["values"]["directory"], "/srv/shop", "{proposal}");
    let mut new = json!({ "name": "shop", "dry_run": true });
    for key in ["template", "values", "tables", "units"] {
        new[key] = proposal[key].clone();
    }
    new["values"]["address"] = "10.0.0.100/24".into();
    let validate = || Some(call("modules", Some(&new))).filter(|one| one["services"].is_array());
    let checked = poll_until_some(REACTION_TIMEOUT, validate).expect("both nodes respond");
    (new["dry_run"], new["stop"]) = (json!(false), checked["services"].clone());
    let created = call("modules", Some(&new));
    assert!(created["services"].is_array(), "{created} {checked}");
    for node in &pair.nodes {
        node.run_shell_command("! systemctl is-active shop && ! systemctl is-enabled shop");
    }
    pair.nodes[0].run_shell_command("understudy promote shop --accept first");
    pair.wait_in_sync(0);
    pair.nodes[0].run_shell_command("understudy swap shop");
    wait_for_response_then_submit_order(&pair, "10.0.0.100", "node2: tea", "");
}
