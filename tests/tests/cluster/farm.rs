//! Tests a farm created from the nginx template, with real daemons and nginx on both nodes.
//!
//! Each client of the shared address must be served by the node that the farm's client hash
//! selects, also when a server is drained, stopped or dead.

mod membership;
mod network;
mod operations;
mod restart;
mod traffic;

use crate::SCENARIO_TIMEOUT;
use serde_json::json;
use std::fs;
use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicU16, Ordering::SeqCst};
use tests::browser::{Browser, ENTER};
use tests::cluster::{Node, REACTION_TIMEOUT, Setup, Site};
use tests::engine::poll_until_some;
use tests::lab::{Lab, run_scenario};

const PORT: u16 = 8080;
/// The number of clients that connect in each check of the load distribution.
const CLIENTS: u16 = 24;

/// Returns unused client ports. A port that was used before would stay in TIME_WAIT for a minute.
fn allocate_client_ports() -> std::ops::Range<u16> {
    static NEXT: AtomicU16 = AtomicU16::new(10_000);
    let first = NEXT.fetch_add(CLIENTS, SeqCst);
    first..first + CLIENTS
}

fn write_nginx_config(lab: &Lab) -> String {
    let file = lab.dir.join("nginx.conf");
    let text = format!(
        "pid /run/nginx.pid;\n\
         error_log /run/nginx-error.log;\n\
         worker_processes 1;\n\
         events {{ }}\n\
         http {{\n access_log off;\n\
         client_body_temp_path /run/t1; proxy_temp_path /run/t2; fastcgi_temp_path /run/t3; \
         uwsgi_temp_path /run/t4; scgi_temp_path /run/t5;\n\
         server {{ listen {PORT}; location / {{ return 200 $hostname; }} }}\n\
         }}\n"
    );
    fs::write(&file, text).expect("write a file");
    file.display().to_string()
}

fn create_module(node: &Node, address: Ipv4Addr, file: &str) {
    // Give each host its own directories. The distribution's paths would otherwise be shared by all
    // hosts of the test.
    node.host.run(["mount", "-t", "tmpfs", "tmpfs", "/run"]);
    let settings = [
        "nodes=a,b".to_owned(),
        format!("address={address}/24"),
        format!("port={PORT}"),
        "affinity=client-port".to_owned(),
        format!("config_file={file}"),
        format!("check_url=http://127.0.0.1:{PORT}/"),
        "unit=none".to_owned(),
    ];
    let mut args = vec!["module", "create", "web", "--from", "nginx"];
    settings
        .iter()
        .for_each(|setting| args.extend(["--set", setting]));
    node.run_cli(args);
}

/// Starts an nginx farm on both nodes and returns the site and the farm's address.
fn start_farm(lab: &std::sync::Arc<Lab>) -> (Site, Ipv4Addr) {
    start_farm_with_setup(lab, Setup::default())
}

fn start_farm_with_setup(lab: &std::sync::Arc<Lab>, setup: Setup) -> (Site, Ipv4Addr) {
    let mut site = Site::create_without_starting(lab, setup);
    let address = site.host_address(101);
    let file = write_nginx_config(lab);
    for node in &mut site.nodes {
        create_module(node, address, &file);
        node.start_daemon();
    }
    for node in &site.nodes {
        node.send_daemon_request("start", &json!({ "module": "web", "node": node.name }))
            .expect("the start succeeds");
    }
    (site, address)
}

/// For each new client, returns the node that served it (empty if none did) and the node that the
/// farm's client hash selects.
fn query_actual_and_expected_server_per_client(
    site: &Site,
    address: Ipv4Addr,
    queried_node: usize,
) -> Vec<(String, String)> {
    let hub = site.host_address(9);
    let probe = |port: u16| {
        let command = format!(
            "curl --silent --max-time 2 --local-port {port} http://{address}:{PORT}/; true"
        );
        let host = site.hub.run(["sh", "-c", &command]);
        let assignment = site.nodes[queried_node].run_cli([
            "farm",
            "lookup",
            format!("{hub}:{port}").as_str(),
            "web",
            "--json",
        ]);
        let assignment: serde_json::Value = serde_json::from_str(&assignment).expect("JSON");
        (
            host.rsplit('-')
                .next()
                .unwrap_or_default()
                .trim()
                .to_owned(),
            assignment["rules"][0]["server"]
                .as_str()
                .unwrap_or_default()
                .to_owned(),
        )
    };
    allocate_client_ports().map(probe).collect()
}

type Predicate<'a> = &'a dyn Fn(&[(String, String)]) -> bool;

fn wait_for_client_distribution(
    site: &Site,
    address: Ipv4Addr,
    queried_node: usize,
    description: &str,
    predicate: Predicate<'_>,
) {
    let mut last = Vec::new();
    let found = poll_until_some(REACTION_TIMEOUT, || {
        last = query_actual_and_expected_server_per_client(site, address, queried_node);
        predicate(&last).then_some(())
    });
    assert!(found.is_some(), "not {description}: {last:?}");
}

/// Returns true if every client reached its assigned server and both servers have clients.
fn are_clients_spread_over_both_servers(clients: &[(String, String)]) -> bool {
    clients.iter().all(|(by, assigned)| by == assigned)
        && ["a", "b"]
            .iter()
            .all(|name| clients.iter().any(|(by, _)| by == name))
}

fn all_served_by(name: &'static str) -> impl Fn(&[(String, String)]) -> bool {
    move |clients| {
        clients
            .iter()
            .all(|(by, assigned)| by == name && assigned == name)
    }
}

#[test]
fn nginx_on_two_nodes_shares_one_address() {
    run_scenario("c-farm", SCENARIO_TIMEOUT, |lab| {
        let (site, address) = start_farm(lab);
        wait_for_client_distribution(
            &site,
            address,
            1,
            "shared",
            &are_clients_spread_over_both_servers,
        );
        // Regression test: a server was named for a client that cannot reach an IPv4 farm.
        let (code, output) = site.nodes[0].try_run_cli(["farm", "lookup", "fd00::1", "web"]);
        assert_ne!(code, Some(0), "{output}");
        assert!(output.contains("no virtual IPv6 address"), "{output}");
        // An application script could run this command on any node.
        site.nodes[0].run_cli(["drain", "web", "--node", "a"]);
        wait_for_client_distribution(&site, address, 1, "all at b", &all_served_by("b"));
        site.nodes[0].run_cli(["undrain", "web", "--node", "a"]);
        wait_for_client_distribution(
            &site,
            address,
            1,
            "shared again",
            &are_clients_spread_over_both_servers,
        );
        site.nodes[0].run_cli(["stop", "web", "--node", "b"]);
        wait_for_client_distribution(&site, address, 0, "all at a", &all_served_by("a"));
        site.nodes[0].run_cli(["start", "web", "--node", "b"]);
        wait_for_client_distribution(
            &site,
            address,
            1,
            "shared after a return",
            &are_clients_spread_over_both_servers,
        );
        let rules = |node: &Node| {
            node.host
                .run(["nft", "list", "tables"])
                .matches("understudy_farm_web")
                .count()
        };
        assert!(rules(&site.nodes[0]) > 0);
        site.nodes[0].run_cli(["stop", "web"]);
        for node in &site.nodes {
            assert!(
                poll_until_some(REACTION_TIMEOUT, || (rules(node) == 0).then_some(())).is_some(),
                "{}: rules remain",
                node.name
            );
        }
    });
}

#[test]
fn config_push_changes_the_weights_of_a_running_farm() {
    run_scenario("c-farm-push", SCENARIO_TIMEOUT, |lab| {
        let (site, address) = start_farm(lab);
        wait_for_client_distribution(
            &site,
            address,
            1,
            "shared",
            &are_clients_spread_over_both_servers,
        );
        let file = site.nodes[0]
            .host
            .dir
            .join("config/modules/web/module.toml");
        let text = fs::read_to_string(&file).expect("read the module");
        fs::write(&file, text + "\n[farm]\nweights = { a = 0 }\n").expect("write the module");
        site.nodes[0].run_cli(["config", "apply"]);
        wait_for_client_distribution(&site, address, 1, "all at b", &all_served_by("b"));
    });
}

#[test]
fn surviving_server_takes_over_clients_of_dead_server() {
    run_scenario("c-farm-dead", SCENARIO_TIMEOUT, |lab| {
        let (mut site, address) = start_farm(lab);
        wait_for_client_distribution(
            &site,
            address,
            1,
            "shared",
            &are_clients_spread_over_both_servers,
        );
        site.nodes[0].power_off();
        wait_for_client_distribution(&site, address, 1, "all at b", &all_served_by("b"));
    });
}

#[test]
fn console_drains_a_server_and_shows_which_server_serves_a_client() {
    run_scenario("c-farm-console", SCENARIO_TIMEOUT, |lab| {
        let (site, _) = start_farm(lab);
        let browser = Browser::open_as_root(&site, 0);
        browser.click("//main//a[.='web']");
        browser.expect_text("a: serving");
        browser.expect_text("b: serving");
        browser.click("//*[@id='drain-a']");
        browser.confirm("Drain");
        browser.expect_text("b: serving, 100 %");
        browser.assert_accessible_and_fits_phone("farm");
        browser.click("//button[.='Find the server for a client']");
        browser.fill_field(
            "Client address",
            &format!("{}:4711{ENTER}", site.host_address(9)),
        );
        browser.expect_text(&format!("{PORT}: b"));
        browser.assert_accessible_and_fits_phone("lookup");
        browser.click("//button[.='Close']");
        browser.click("//section[contains(., 'understudy undrain web --node a')]/button");
        browser.confirm("Undrain");
        browser.expect_text("web is running on a, b.");
    });
}
