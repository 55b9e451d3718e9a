//! Configuration changes, maintenance and the removal of conflict copies through the console's API.

use crate::console::run_curl;
use crate::console_access::Session;
use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use serde_json::{Value, json};
use tests::cluster::{MODULE, Node, Setup, Site};
use tests::engine::poll_until_some;
use tests::lab::run_scenario;

const SECRET: &str = "correct-horse-battery";

fn log_in_with_role(site: &Site, root: &Session, role: &str) -> Session {
    let user = json!({ "name": role, "role": role, "password": "long enough" });
    assert_eq!(root.call(site, 0, &format!("POST users {user}")).0, 200);
    Session::log_in(site, 0, &json!({ "name": role, "password": "long enough" }))
}

fn read_module_file(node: &Node) -> String {
    let path = node.config_file(&format!("modules/{MODULE}/module.toml"));
    std::fs::read_to_string(path).expect("read module.toml")
}

/// Requests every route that is not a read, including future ones, with too low a role.
fn assert_roles_limit_changes(site: &Site, viewer: &Session, operator: &Session) {
    let description = viewer.call(site, 0, "GET openapi.json").1;
    let mut allowed = Vec::new();
    for (template, methods) in description["paths"].as_object().expect("paths") {
        let path = template
            .trim_start_matches("/api/v1/")
            .replace("{module}", MODULE)
            .replace("{verb}", "promote")
            .replace("{node}", "a")
            .replace("{name}", "viewer");
        // These routes only issue or revoke the caller's credentials.
        let is_personal = ["login", "logout", "metrics-token"].contains(&path.as_str());
        if is_personal || path.starts_with("setup") {
            continue;
        }
        let methods = methods.as_object().expect("methods").keys();
        for method in methods.filter(|method| *method != "get") {
            let request = format!("{} {path}", method.to_uppercase());
            assert_eq!(viewer.call(site, 0, &request).0, 403, "{request}");
            if operator.call(site, 0, &request).0 != 403 {
                allowed.push(request);
            }
        }
    }
    allowed.sort();
    assert_eq!(
        allowed,
        [
            "POST acknowledgements",
            "POST cancellations",
            "POST nodes/a/maintenance",
            "POST notices"
        ]
    );
    for path in ["config", "config/task", "applications"] {
        let statuses = [viewer, operator].map(|user| user.call(site, 0, &format!("GET {path}")).0);
        assert_eq!(statuses, [403; 2], "{path}");
    }
}

/// Regression test: failures quoted the caller's text and were then masked, which revealed whether
/// that text was the beginning of a secret.
fn assert_guesses_of_a_secret_are_not_confirmed(site: &Site, viewer: &Session, operator: &Session) {
    for (guess, encoded) in [("corr…", "corr%E2%80%A6"), (SECRET, SECRET)] {
        let reads = [
            format!("GET modules/{MODULE}/first-start?node={encoded}"),
            format!("GET modules/{MODULE}/lookup?client={encoded}"),
            format!("GET modules/{encoded}/first-start"),
            format!("GET modules/{encoded}/conflicts"),
        ];
        let commands = ["node", "to", "replace", "source"].map(|key| {
            let body = json!({ key: guess, "dry_run": true });
            format!("POST modules/{MODULE}/swap {body}")
        });
        let maintenance = format!(r#"POST nodes/{encoded}/maintenance {{"on":true}}"#);
        let by_operator = commands.into_iter().chain([maintenance]);
        let requests = reads
            .into_iter()
            .map(|request| (viewer, request))
            .chain(by_operator.map(|request| (operator, request)));
        for (user, request) in requests {
            let response = user.call(site, 0, &request).1.to_string();
            assert!(response.contains(guess), "{request}: {response}");
        }
    }
}

fn assert_only_the_confirmed_plan_is_applied(site: &Site, root: &Session) {
    let call = |request: &str| {
        let (status, response) = root.call(site, 0, request);
        assert!(!response.to_string().contains(SECRET), "{response}");
        (status, response)
    };
    let file = call(&format!("GET config?module={MODULE}")).1;
    assert_eq!(file["settings"]["backup"]["command"][1], "(removed)");
    assert_eq!(call("GET config?module=../..").0, 400);
    let change = |key: &str, value: &str, confirm: &Value| {
        let setting = json!({ "table": "check", "index": 0, "key": key, "value": value });
        let edit = json!({
            "module": MODULE, "digest": file["digest"], "settings": [setting], "confirm": confirm,
        });
        call(&format!("POST config {edit}"))
    };
    let original = read_module_file(&site.nodes[0]);
    let (status, error) = change("interval", "often", &Value::Null);
    assert!(
        status == 400 && error.to_string().contains("interval"),
        "{error}"
    );
    let (status, plan) = change("name", "renamed", &Value::Null);
    assert_eq!(status, 200, "{plan}");
    assert_eq!(plan["plan"]["interruptions"], json!([]));
    assert_eq!(change("name", "another", &plan["id"]).0, 409);
    assert_eq!(read_module_file(&site.nodes[0]), original);

    let fingerprint = call("GET certificate").1["fingerprint"].take();
    assert_eq!(change("name", "renamed", &plan["id"]).0, 200);
    // There is no response while the change restarts the daemon.
    let task = poll_until_some(SCENARIO_TIMEOUT, || {
        Some(call("GET config/task").1["task"].take())
            .filter(|task| task.is_object() && task["state"] != "running")
    });
    let task = task.expect("the change ends");
    assert_eq!(task["state"], "done", "{task}");
    assert_eq!(call("GET certificate").1["fingerprint"], fingerprint);
    for node in &site.nodes {
        let expected = original.replace("name = \"well\"", "name = \"renamed\"");
        assert_eq!(read_module_file(node), expected);
    }
    assert_eq!(
        site.nodes[0].module_status()["checks"][0]["name"],
        "renamed"
    );
    let (status, error) = change("name", "outdated", &Value::Null);
    assert_eq!(status, 409, "an edit of a previous version: {error}");
}

/// Regression test: the status quoted the application's last output to viewers and local users.
#[test]
fn output_of_a_failed_application_is_hidden_from_viewers() {
    run_scenario("c-console-output", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::create_without_starting(lab, Setup::default());
        let command =
            r#"run = ["/bin/sh", "-c", "echo error: cannot open pay$((1))roll.; exit 1"]"#;
        for node in &mut site.nodes {
            node.edit_module(|text| text.replace("run = ", &format!("{command}\n# ")));
            node.start_daemon();
        }
        site.nodes[0].run_cli(["promote", MODULE, "--accept", "first", "--no-wait"]);
        let root = Session::log_in_as_root(&site, 0);
        let [viewer, operator] =
            ["viewer", "operator"].map(|role| log_in_with_role(&site, &root, role));
        let read_as = |user: &Session| user.call(&site, 0, "GET status").1.to_string();
        let read_locally = || {
            let url = "http://127.0.0.1:7480/api/v1/status";
            run_curl(&site.nodes[0].host, &[url]).1.to_string()
        };
        let wait_for_quote = |read: &dyn Fn() -> String| {
            let find = || Some(read()).filter(|status| status.contains("Last output"));
            poll_until_some(WORK_TIMEOUT, find).expect("the status quotes the output")
        };
        assert!(wait_for_quote(&|| read_as(&operator)).contains("pay1roll"));
        for status in [
            wait_for_quote(&|| read_as(&viewer)),
            wait_for_quote(&read_locally),
        ] {
            assert!(!status.contains("pay1roll"), "{status}");
        }
    });
}

#[test]
fn changes_need_the_right_role_and_a_confirmed_plan() {
    run_scenario("c-console-changes", 2 * SCENARIO_TIMEOUT, |lab| {
        let setup = Setup {
            check: Some("log"),
            ..Setup::default()
        };
        let mut site = Site::create_without_starting(lab, setup);
        std::fs::write(site.nodes[1].backing_dir().join("old"), "replaced").expect("written");
        for node in &mut site.nodes {
            node.edit_module(|text| {
                format!(
                    "{text}\n# {SECRET}\n[backup]\nschedule = '@yearly'\n\
                     command = ['/bin/true', '{SECRET}']\n"
                )
            });
            node.start_daemon();
        }
        site.nodes[0].run_cli(["promote", MODULE, "--accept", "first", "--replace", "b"]);
        site.wait_in_sync_with_primary(0);
        let root = Session::log_in_as_root(&site, 0);
        let [viewer, operator] =
            ["viewer", "operator"].map(|role| log_in_with_role(&site, &root, role));
        assert_roles_limit_changes(&site, &viewer, &operator);
        assert_guesses_of_a_secret_are_not_confirmed(&site, &viewer, &operator);
        assert_only_the_confirmed_plan_is_applied(&site, &root);

        let kept = format!("modules/{MODULE}/conflicts");
        let id = poll_until_some(WORK_TIMEOUT, || {
            let copies = root.call(&site, 0, &format!("GET {kept}")).1;
            copies["conflict_copies"][0]["id"]
                .as_str()
                .map(str::to_owned)
        });
        let id = id.expect("b has a conflict copy");
        let (status, removed) = root.call(&site, 0, &format!("DELETE {kept}?node=b&id={id}"));
        assert_eq!((status, &removed["files"]), (200, &json!(1)), "{removed}");

        let maintain = |node: &str, body: &str| {
            operator.call(&site, 0, &format!("POST nodes/{node}/maintenance {body}"))
        };
        let preview = maintain("b", r#"{"on":true,"dry_run":true}"#).1;
        assert_eq!(preview["modules"][0]["impact"], "loses_secondary");
        assert_eq!(preview["on"], false);
        assert_eq!(maintain("b", r#"{"on":true}"#).0, 200);
        site.nodes[0].wait_state("ALONE", WORK_TIMEOUT);
        let (status, refusal) = maintain("a", r#"{"on":true}"#);
        assert_eq!(status, 409, "an outage must be accepted: {refusal}");
    });
}
