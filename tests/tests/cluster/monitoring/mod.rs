//! The procedure of `docs/monitoring.md`, and the files in `packaging/monitoring`.

mod prometheus;

use crate::backup::run;
use crate::console::{call_api_as_admin, create_login_link, run_curl};
use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use prometheus::Prometheus;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::process::Command;
use testbed::SlowSuite;
use tests::cluster::{Setup, Site};
use tests::engine::poll_until_some;
use tests::lab::run_scenario;

const SUITE: SlowSuite = SlowSuite {
    name: "Prometheus",
    files: &["/usr/bin/jq", "/usr/bin/prometheus"],
};
const RULES: &str = include_str!("../../../../packaging/monitoring/alerts.yml");
const DASHBOARD: &str = include_str!("../../../../packaging/monitoring/dashboard.json");
const PASSWORD: &str = "long enough";

fn split_identifiers(text: &str) -> impl Iterator<Item = &str> {
    text.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_')
}

/// Adds the viewer `prometheus` or changes its password, on both nodes.
fn set_viewer_password(site: &Site, password: &str) {
    let user = json!({ "name": "prometheus", "password": password }).to_string();
    poll_until_some(WORK_TIMEOUT, || {
        let response = call_api_as_admin(site, 0, "users", &["-d", &user]);
        (response["unreachable"] == json!([])).then_some(())
    })
    .expect("both nodes store the user");
}

#[test]
fn alert_rules_pass_their_unit_tests() {
    // Only the tiers that need root install Prometheus.
    testbed::require_root();
    if !std::path::Path::new("/usr/bin/promtool").exists() {
        return testbed::skip("promtool is missing; run tests/setup");
    }
    for arguments in [
        "check rules --lint-fatal ../packaging/monitoring/alerts.yml",
        "test rules tests/cluster/monitoring/alerts.test.yml",
    ] {
        let output = Command::new("promtool")
            .args(arguments.split(' '))
            .current_dir(env!("CARGO_MANIFEST_DIR"))
            .output()
            .expect("run promtool");
        let text = [output.stdout, output.stderr].concat();
        assert!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&text)
        );
    }
}

#[test]
fn every_alert_is_tested_and_documented_and_names_existing_reason_codes() {
    let tests = include_str!("alerts.test.yml");
    let manual = include_str!("../../../../docs/monitoring.md");
    let list_alerts = |text| -> BTreeSet<&str> {
        split_identifiers(text)
            .filter(|name| name.starts_with("Understudy"))
            .collect()
    };
    assert_eq!(list_alerts(RULES), list_alerts(tests));
    assert_eq!(list_alerts(RULES), list_alerts(manual));

    let known = include_str!("../../../../docs/reason-codes.md");
    let matchers = ["code=\"", "code=~\"", "code!~\""];
    let values = matchers.iter().flat_map(|start| RULES.split(start).skip(1));
    for code in values.flat_map(|rest| rest.split('"').next().unwrap_or_default().split('|')) {
        assert!(known.contains(&format!("| `{code}` |")), "{code}");
    }
}

#[test]
fn metrics_token_reads_only_metrics_until_the_password_changes() {
    run_scenario("c-metrics-token", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, Setup::default());
        set_viewer_password(&site, PASSWORD);
        let consoles = [0, 1].map(|index| create_login_link(&site, index).0);
        let call = |index: usize, token: &Value, path: &str, arguments: &[&str]| {
            let bearer = format!("Authorization: Bearer {}", token.as_str().unwrap_or("none"));
            let url = format!("{}{path}", consoles[index]);
            run_curl(&site.hub, &[&["-H", &bearer, &url], arguments].concat())
        };
        let credentials = json!({ "name": "prometheus", "password": PASSWORD }).to_string();
        let session = &call(0, &Value::Null, "/api/v1/login", &["-d", &credentials]).1["token"];
        let token = &call(0, session, "/api/v1/metrics-token", &["-d", "{}"]).1["token"];
        let scrape_both = |token| [0, 1].map(|index| call(index, token, "/metrics", &[]).0);
        assert_eq!(scrape_both(&Value::Null), [401; 2]);
        assert_eq!(scrape_both(session), [200; 2]);
        assert_eq!(scrape_both(token), [200; 2]);
        assert_eq!(call(0, token, "/api/v1/status", &[]).0, 401);
        assert_eq!(
            call(0, token, "/api/v1/metrics-token", &["-d", "{}"]).0,
            401
        );
        let of_link = call_api_as_admin(&site, 0, "metrics-token", &["-d", "{}"]);
        assert_eq!(of_link["code"], 3, "{of_link}");

        assert_eq!(call(0, session, "/api/v1/logout", &["-d", "{}"]).0, 200);
        assert_eq!(scrape_both(token), [200; 2]);
        set_viewer_password(&site, "another password");
        assert_eq!(scrape_both(token), [401; 2]);
    });
}

/// Returns the queries of the dashboard's panels and variables, as Grafana would send them.
fn list_dashboard_queries() -> Vec<String> {
    let dashboard: Value = serde_json::from_str(DASHBOARD).expect("the dashboard is JSON");
    let items = |list: &Value| list.as_array().expect("a list").clone();
    let text = |value: &Value| value.as_str().expect("a query").to_owned();
    let panels = items(&dashboard["panels"]).into_iter();
    let of_panels = panels
        .flat_map(|panel| items(&panel["targets"]))
        .map(|target| text(&target["expr"]));
    let variables = items(&dashboard["templating"]["list"]).into_iter();
    let of_variables = variables.filter_map(|variable| {
        let query = text(&variable["query"]);
        let arguments = query.strip_prefix("label_values(")?.strip_suffix(')')?;
        let (series, label) = arguments.rsplit_once(", ")?;
        Some(format!("{series} unless on ({label}) vector(1)"))
    });
    let expand = |query: String| {
        query
            .replace("$job", "understudy")
            .replace("$module", ".*")
            .replace("$__rate_interval", "1m")
    };
    of_panels.chain(of_variables).map(expand).collect()
}

#[test]
fn prometheus_scrapes_a_pair_and_evaluates_the_rules_and_the_dashboard() {
    if !SUITE.should_run() {
        return;
    }
    run_scenario("c-prometheus", 3 * SCENARIO_TIMEOUT, |lab| {
        let setup = Setup {
            witness: true,
            check: Some("restart"),
            small_disk: Some((0, 128)),
            resync_max_rate: Some("1MiB/s"),
            ..Setup::default()
        };
        let mut site = Site::start_in_sync(lab, setup);
        set_viewer_password(&site, PASSWORD);
        let addresses = [0, 1].map(|index| site.node_address(index, 0));
        let prometheus = Prometheus::set_up_as_documented(&site.hub, addresses, RULES, PASSWORD);
        prometheus.wait_for("sum(up) == 2");
        let a = &site.nodes[0];
        run(
            a,
            r#"cd $CONFIG
            printf '#!/bin/sh\ndu -s %s\n[ ! -e %s/broken ]\n' $DATA $LAB > modules/ledger/backup
            chmod 755 modules/ledger/backup
            printf '[backup]\nschedule = "*/5 * * * * *"\ncommand = ["backup"]\n' \
                >> modules/ledger/module.toml
            understudy config apply"#,
        );
        prometheus.wait_for("count(understudy_space_size_bytes) == 2");
        prometheus.wait_for("sum(understudy_module_health_level) == 0 unless on () ALERTS");
        run(a, "understudy status --check; understudy log ledger -n 50");

        // The unit tests cover the delays, so a pending alert is sufficient here.
        for (alert, cause, remedy) in [
            ("FailoverOff", "failover off ledger", "failover on ledger"),
            ("ChecksOff", "checks off ledger", "checks on ledger"),
            (
                "ModuleInMaintenance",
                "maintenance on ledger",
                "maintenance off ledger",
            ),
            (
                "NodeInMaintenance",
                "maintenance on --node b",
                "maintenance off --node b",
            ),
        ] {
            a.run_cli(cause.split(' '));
            prometheus.wait_for_alert(alert);
            a.run_cli(remedy.split(' '));
            prometheus.wait_for(&format!(
                "absent(ALERTS{{alertname='Understudy{alert}'}}) \
                 and on () sum(understudy_module_health_level) == 0"
            ));
        }
        run(a, "touch broken");
        prometheus.wait_for_alert("BackupFailed");
        run(a, "rm broken; understudy restart ledger");
        prometheus.wait_for_alert("ApplicationRestarted");
        a.edit_module(|text| text.replace("max_restarts = 3", "max_restarts = 4"));
        prometheus.wait_for_alert("ConfigurationDrift");

        // The edit remains, so that the list of findings is not empty.
        for query in list_dashboard_queries() {
            prometheus.wait_for(&query);
        }

        run(
            a,
            "understudy stop ledger --node b; head -c 20M /dev/urandom > $DATA/large",
        );
        prometheus.wait_for_alert("ModuleDegraded");
        a.run_cli(["start", "ledger", "--node", "b", "--no-wait"]);
        let names = split_identifiers(RULES).chain(split_identifiers(DASHBOARD));
        for name in BTreeSet::from_iter(names.filter(|name| name.starts_with("understudy_"))) {
            prometheus.wait_for(&format!("last_over_time({name}[1h])"));
        }

        site.wait_in_sync_with_primary(0);
        run(
            a,
            "fallocate -l $(($(df -k --output=avail $DATA | tail -1) - 1500))K $DATA/filler",
        );
        prometheus.wait_for_alert("SpaceLow");
        prometheus.wait_for_alert("SpaceExhausted");

        site.nodes[0].power_off();
        prometheus.wait_for_alert("NodeDown");
        prometheus.wait_for_alert("NeedsAttention");
        site.nodes[1].power_off();
        prometheus.wait_for_alert("ClusterDown");
    });
}
