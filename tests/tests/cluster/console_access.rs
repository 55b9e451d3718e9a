//! The console never grants more access than intended: revocations last, requests are interpreted
//! strictly, and its certificate authority is valid only for the cluster.

use crate::console::{create_login_link, run_curl};
use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use serde_json::{Value, json};
use tests::cluster::{MODULE, Node, Setup, Site};
use tests::engine::poll_until_some;
use tests::lab::run_scenario;

/// A session at the console. Requests are sent from the hub.
pub struct Session {
    /// The `Authorization` header.
    pub header: String,
}

impl Session {
    fn log_in(site: &Site, node_index: usize, credentials: &Value) -> Session {
        let url = format_api_url(site, node_index, "login");
        let (status, response) = run_curl(&site.hub, &["-d", &credentials.to_string(), &url]);
        assert_eq!(status, 200, "{response}");
        let token = response["token"].as_str().expect("a token");
        Session {
            header: format!("Authorization: Bearer {token}"),
        }
    }

    pub fn log_in_as_root(site: &Site, node_index: usize) -> Session {
        let (_, link) = create_login_link(site, node_index);
        Session::log_in(site, node_index, &json!({ "link": link }))
    }

    /// Sends `request`, which has the form `METHOD PATH [BODY]`.
    pub fn call(&self, site: &Site, node_index: usize, request: &str) -> (u16, Value) {
        let parts: Vec<&str> = request.splitn(3, ' ').collect();
        let url = format_api_url(site, node_index, parts[1]);
        let mut arguments = vec!["-H", &self.header, "-X", parts[0], &url];
        arguments.extend(parts.get(2).into_iter().flat_map(|body| ["-d", body]));
        run_curl(&site.hub, &arguments)
    }

    fn wait_until_rejected(&self, site: &Site, node_index: usize) {
        let is_rejected = || (self.call(site, node_index, "GET me").0 == 401).then_some(());
        poll_until_some(WORK_TIMEOUT, is_rejected).expect("the session is rejected");
    }
}

pub fn format_api_url(site: &Site, node_index: usize, path: &str) -> String {
    let address = site.node_address(node_index, 0);
    format!("https://{address}:7482/api/v1/{path}")
}

fn start_daemons(site: &mut Site) {
    site.nodes.iter_mut().for_each(Node::start_daemon);
}

/// Regression test: the stale node's list replaced the current one, and a logout revoked nothing.
#[test]
fn removals_and_logouts_survive_edits_on_a_node_that_missed_them() {
    run_scenario("c-console-revoke", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::create_without_starting(lab, Setup::default());
        start_daemons(&mut site);
        let [root, leaving, leaving_later] = [0; 3].map(|a| Session::log_in_as_root(&site, a));
        let save_user = |site: &Site, node_index, name: &str| {
            let user = json!({ "name": name, "role": "admin", "password": "long enough" });
            let (status, response) = root.call(site, node_index, &format!("POST users {user}"));
            assert_eq!(status, 200, "{response}");
        };
        save_user(&site, 0, "anna");
        let credentials = json!({ "name": "anna", "password": "long enough" });
        let anna = Session::log_in(&site, 1, &credentials);
        assert_eq!(
            leaving.call(&site, 1, "POST logout").1["unreachable"],
            json!([])
        );
        assert_eq!(
            [0, 1].map(|at| leaving.call(&site, at, "GET me").0),
            [401; 2]
        );

        site.nodes[1].stop_daemon();
        assert_eq!(
            root.call(&site, 0, "DELETE users/anna").1["unreachable"],
            json!(["b"])
        );
        assert_eq!(leaving_later.call(&site, 0, "POST logout").0, 200);
        site.nodes[0].stop_daemon();
        site.nodes[1].start_daemon();
        for name in ["bert", "carl", "bert"] {
            save_user(&site, 1, name);
        }
        site.nodes[0].start_daemon();
        for node_index in 0..2 {
            let names = || {
                let users = root.call(&site, node_index, "GET users").1["users"].take();
                let names: Vec<_> = users.as_array()?.iter().map(|user| &user["name"]).collect();
                (names == ["bert", "carl"]).then_some(())
            };
            poll_until_some(WORK_TIMEOUT, names).expect("both nodes' changes are merged");
            for session in [&anna, &leaving, &leaving_later] {
                session.wait_until_rejected(&site, node_index);
            }
        }
        // A new user of the same name does not revive the old token.
        save_user(&site, 0, "anna");
        Session::log_in(&site, 1, &credentials);
        assert_eq!(anna.call(&site, 1, "GET me").0, 401);
    });
}

/// Regression test: `POST .../swap?dry_run=true` performed the switchover.
#[test]
fn every_route_rejects_unknown_input() {
    run_scenario("c-console-strict", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, Setup::default());
        let root = Session::log_in_as_root(&site, 0);
        let description = root.call(&site, 0, "GET openapi.json").1;
        let mut routes = vec!["GET openapi.json".to_owned()];
        for (path, methods) in description["paths"].as_object().expect("paths") {
            let path = (path.trim_start_matches("/api/v1/"))
                .replace("{module}", MODULE)
                .replace("{verb}", "swap")
                .replace("{name}", "anna");
            // A daemon does not serve the routes of the setup.
            if !path.starts_with("setup") {
                let methods = methods.as_object().expect("methods").keys();
                routes.extend(methods.map(|method| format!("{} {path}", method.to_uppercase())));
            }
        }
        assert!(routes.contains(&format!("POST modules/{MODULE}/swap")));
        for route in routes {
            for (input, name) in [("?dry_run=true", "`dry_run`"), (r#" {"x":1}"#, "`x`")] {
                let (status, response) = root.call(&site, 0, &format!("{route}{input}"));
                let reason = response["why"].as_str().unwrap_or_default();
                assert!(
                    status == 400 && reason.contains(name),
                    "{route}{input}: {response}"
                );
            }
        }
        assert_eq!(root.call(&site, 0, "GET events?count=5").0, 200);
        assert!(
            !site.nodes[0]
                .logged_reason_codes()
                .contains(&"ordered".into())
        );
        assert_eq!(site.nodes[0].module_state(), "PRIM");
    });
}
