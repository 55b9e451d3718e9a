//! The console never grants more access than intended: revocations last, requests are interpreted
//! strictly, and its certificate authority is valid only for the cluster.

use crate::auxiliary::{append_to_cluster_file, create_own_certificate, wait_for_warnings};
use crate::console::{create_login_link, create_user, run_curl};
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
    pub fn log_in(site: &Site, node_index: usize, credentials: &Value) -> Session {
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
            let path = path
                .trim_start_matches("/api/v1/")
                .replace("{module}", MODULE)
                .replace("{verb}", "swap")
                .replace("{node}", "a")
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
                let reason = response["reason"].as_str().unwrap_or_default();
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
                .contains(&"console_command".into())
        );
        assert_eq!(site.nodes[0].module_state(), "PRIM");
    });
}

/// Sends 50 wrong links. Then sends wrong passwords from 100 addresses, followed by a correct one,
/// and prints the number of guesses that were evaluated before it, and its duration in seconds.
const GUESS_LOGINS: &str = r#"
import http.client, json, ssl, sys, time
tls = ssl._create_unverified_context()
def connect(host):
    client = http.client.HTTPSConnection("127.0.0.1", 7482, timeout=20, context=tls,
                                         source_address=(f"127.0.1.{host}", 0))
    client.connect()
    return client
def send(client, **credentials):
    client.request("POST", "/api/v1/login", json.dumps(credentials))
    return client
def count_log_lines():
    return open(sys.argv[1]).read().count("failed login")
for _ in range(50):
    assert send(connect(1), link="wrong").getresponse().status == 401
assert count_log_lines() < 20
guesses = [send(connect(host), name="vera", password="wrong") for host in range(1, 101)]
start = time.monotonic()
user = send(connect(200), name="vera", password="long enough")
before = count_log_lines()
assert user.getresponse().status == 200
print(count_log_lines() - before, round(time.monotonic() - start, 2))
"#;

/// Regression test: a login waited 9 s behind the guesses, and each wrong link was logged.
#[test]
fn guesses_neither_delay_a_login_nor_flood_the_log() {
    run_scenario("c-console-guess", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::create_without_starting(lab, Setup::default());
        start_daemons(&mut site);
        create_user(&site, 0);
        let log = lab.dir.join("a-daemon.log").display().to_string();
        let output = site.nodes[0]
            .host
            .run(["/usr/bin/python3", "-c", GUESS_LOGINS, &log]);
        let (evaluated, seconds) = output.trim().split_once(' ').expect("two numbers");
        eprintln!("the login took {seconds} s, behind {evaluated} guesses");
        let evaluated: u32 = evaluated.parse().expect("a number");
        assert!(evaluated < 25, "the login waited for {evaluated} guesses");
    });
}

/// Returns the output of `understudy console --json`.
fn describe_console(node: &Node) -> Value {
    serde_json::from_str(&node.run_cli(["--json", "console"])).expect("JSON")
}

/// Uses OpenSSL and a stolen authority key to issue certificates, and prints those that validate.
const FORGE_CERTIFICATES: &str = r#"
cd "$0"
for attempt in "sslserver serverAuth IP:$1" "sslserver serverAuth DNS:b" \
    "sslserver serverAuth IP:$2" "sslserver serverAuth IP:2001:db8::1" \
    "sslserver serverAuth DNS:example.org" "sslclient clientAuth DNS:b" \
    "smimesign emailProtection email:root@example.org"; do
    set -- "$1" "$2" $attempt
    openssl req -new -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout forged.key \
        -subj /O=forged -addext "extendedKeyUsage=$4" -addext "subjectAltName=$5" |
        openssl x509 -req -copy_extensions copy -CA authority.pem \
        -CAkey config/console-authority.key -out forged.pem || exit 1
    if openssl verify -CAfile authority.pem -purpose "$3" forged.pem >&2; then echo "$3 $5"; fi
done
"#;

/// Regression test: the authority could sign for any address and purpose, and changed with the
/// cluster key.
#[test]
fn one_constrained_authority_outlives_the_cluster_key() {
    run_scenario("c-console-ca", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::create_without_starting(lab, Setup::default());
        start_daemons(&mut site);
        let fingerprint = describe_console(&site.nodes[0])["authority_fingerprint"].take();
        let wait_for_authority = |site: &Site| {
            for node in &site.nodes {
                let shown = || describe_console(node)["authority_fingerprint"].take();
                poll_until_some(WORK_TIMEOUT, || (shown() == fingerprint).then_some(()))
                    .expect("the node uses the first authority");
            }
        };
        wait_for_authority(&site);
        let [a, b] = [0, 1].map(|at| site.node_address(at, 0).to_string());
        let dir = site.nodes[0].host.dir.display().to_string();
        let (authority, host) = (format!("{dir}/authority.pem"), &site.nodes[0].host);
        run_curl(
            host,
            &["-o", &authority, &format!("https://{b}:7482/authority.pem")],
        );
        let printed = fingerprint.as_str().expect("a fingerprint");
        let computed = host.run([
            "openssl",
            "x509",
            "-in",
            &authority,
            "-fingerprint",
            "-sha256",
        ]);
        assert!(computed.contains(&format!("={printed}\n")), "{computed}");
        assert!(site.nodes[1].run_cli(["console"]).contains(printed));
        let neighbour = site.host_address(9).to_string();
        assert_eq!(
            host.run(["sh", "-c", FORGE_CERTIFICATES, &dir, &b, &neighbour]),
            format!("sslserver IP:{b}\nsslserver DNS:b\n")
        );

        // Replace the cluster key. Node `a` also loses the authority's key, like a new server.
        site.nodes.iter_mut().for_each(Node::stop_daemon);
        let cluster = cluster_config::load_cluster(&site.nodes[0].host.dir.join("config"));
        let key_file = cluster.expect("load cluster.toml").key_file;
        std::fs::remove_file(&key_file).expect("remove the cluster key");
        site.nodes[0].run_cli(["keygen", &key_file.to_string_lossy()]);
        std::fs::remove_file(format!("{dir}/config/console-authority.key")).expect("remove");
        // The configured certificate is missing, so the consoles fall back to the authority.
        append_to_cluster_file(
            &site,
            "[console]\ncertificate = \"own.pem\"\nkey = \"own.key\"",
        );
        start_daemons(&mut site);
        wait_for_authority(&site);
        let fetch = |trusted: &str, host: &str| {
            let (url, resolve) = (
                format!("https://{host}:7482/"),
                format!("own.test:7482:{a}"),
            );
            site.hub.run([
                "curl",
                "-fsSm20",
                "--cacert",
                trusted,
                "--resolve",
                &resolve,
                &url,
            ])
        };
        fetch(&authority, &a);
        fetch(&authority, &b);

        wait_for_warnings(&site.nodes[0], &["certificate_unusable"]);
        create_own_certificate(&site.nodes[0]);
        wait_for_warnings(&site.nodes[0], &[]);
        fetch(&format!("{dir}/config/own.pem"), "own.test");
        assert_eq!(describe_console(&site.nodes[0])["custom_certificate"], true);
    });
}
