//! Runs a real HAProxy in front of two servers on two subnets, each in its own network namespace.
//! HAProxy's health checks query the daemon's HTTP server, and traffic must follow the results.
//! Requires root, `ip`, `unshare` and HAProxy (`tests/setup`).

#![expect(
    clippy::unwrap_used,
    reason = "test helpers: clippy exempts only functions marked as tests"
)]

use cluster::daemon::http::metrics::Metrics;
use cluster::daemon::http::{HttpServer, ResponseSource, create_slots, serve_unconfined};
use fsrepl_types::report::Failure;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::{Child, Command};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};
use testbed::net::Namespace;

const TIMEOUT: Duration = Duration::from_secs(60);
const HEALTH_PORT: u16 = 7480;
const SERVICE_PORT: u16 = 8080;

/// The health that a node reports for its module `web`.
#[derive(Default)]
struct FakeHealth(AtomicBool);

impl ResponseSource for FakeHealth {
    fn is_serving(&self, module: &str) -> bool {
        module == "web" && self.0.load(SeqCst)
    }

    fn collect_status(&self) -> Result<Value, Failure> {
        Ok(json!({ "schema": 1 }))
    }

    fn collect_metrics(&self) -> Metrics {
        Metrics::default()
    }
}

/// A node: the daemon's HTTP server, and an application that responds with the node's name. The
/// application responds regardless of the health, so only the load balancer keeps clients away.
struct Server {
    health_source: Arc<FakeHealth>,
    _http: HttpServer,
    _namespace: Namespace,
}

impl Server {
    fn new(namespace: Namespace, name: &'static str, ip: &str) -> Server {
        let bind = |port: u16| TcpListener::bind((ip, port)).unwrap();
        let (health, service) = namespace
            .run_in_namespace(|| (bind(HEALTH_PORT), bind(SERVICE_PORT)))
            .unwrap();
        let health_source = Arc::new(FakeHealth::default());
        let http = serve_unconfined(health, health_source.clone(), &create_slots()).unwrap();
        std::thread::spawn(move || {
            for client in service.incoming().flatten() {
                // A client that has disconnected is irrelevant to this test.
                let _ = respond_with_node_name(client, name);
            }
        });
        Server {
            health_source,
            _http: http,
            _namespace: namespace,
        }
    }

    fn set_serving(&self, serving: bool) {
        self.health_source.0.store(serving, SeqCst);
    }
}

fn respond_with_node_name(mut client: TcpStream, name: &str) -> std::io::Result<()> {
    client.set_read_timeout(Some(TIMEOUT))?;
    let mut head = Vec::new();
    let mut byte = [0];
    while !head.ends_with(b"\r\n\r\n") && client.read(&mut byte)? == 1 {
        head.push(byte[0]);
    }
    write!(
        client,
        "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{name}",
        name.len()
    )
}

fn render_haproxy_config(method: &str, pid: &str) -> String {
    format!(
        "global\n  pidfile {pid}\n\
         defaults\n  mode http\n  timeout connect 5s\n  timeout client 30s\n  timeout server \
         30s\n\
         frontend in\n  bind 10.94.0.1:{SERVICE_PORT}\n  default_backend web\n\
         backend web\n  balance roundrobin\n  option httpchk\n  http-check send meth {method} \
         uri /health/web\n  http-check expect status 200\n  default-server check port \
         {HEALTH_PORT} inter 100ms fall 1 rise 1\n  server a 10.94.1.2:{SERVICE_PORT}\n  server \
         b 10.94.2.2:{SERVICE_PORT}\n"
    )
}

/// The HAProxy process. It is killed on drop.
struct Balancer(Child);

impl Drop for Balancer {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Sends one request and returns the name of the node that responded, or `None` if no node is
/// serving or the load balancer is not up yet.
fn send_request(client: &Namespace) -> Option<String> {
    let response = client.run_in_namespace(|| {
        let mut server =
            TcpStream::connect(SocketAddr::from(([10, 94, 0, 1], SERVICE_PORT))).ok()?;
        server.set_read_timeout(Some(TIMEOUT)).ok()?;
        server.write_all(b"GET / HTTP/1.0\r\n\r\n").ok()?;
        let mut text = String::new();
        server.read_to_string(&mut text).ok()?;
        let (head, body) = text.split_once("\r\n\r\n")?;
        head.contains(" 200 ").then(|| body.to_owned())
    });
    response.unwrap()
}

/// Sends batches of ten requests until one batch is served by exactly the `expected` nodes, which
/// shows that the latest health checks have taken effect.
fn wait_until_served_by(client: &Namespace, expected: &[&str]) {
    let started_at = Instant::now();
    let expected: BTreeSet<Option<String>> = if expected.is_empty() {
        [None].into()
    } else {
        expected
            .iter()
            .map(|name| Some((*name).to_owned()))
            .collect()
    };
    loop {
        let seen: BTreeSet<Option<String>> = (0..10).map(|_| send_request(client)).collect();
        if seen == expected {
            return;
        }
        assert!(
            started_at.elapsed() < TIMEOUT,
            "served by {seen:?}, expected {expected:?}"
        );
    }
}

fn assert_traffic_follows_health(method: &str) {
    testbed::require_root();
    let program = "/usr/sbin/haproxy";
    assert!(
        fs::exists(program).unwrap(),
        "{program} is missing: run tests/setup"
    );
    let [client, middle, first, second] = [(); 4].map(|()| Namespace::new().unwrap());
    middle
        .connect_with_veth("n0", &client, ["10.94.0.1", "10.94.0.2"])
        .unwrap();
    middle
        .connect_with_veth("n1", &first, ["10.94.1.1", "10.94.1.2"])
        .unwrap();
    middle
        .connect_with_veth("n2", &second, ["10.94.2.1", "10.94.2.2"])
        .unwrap();
    let (a, b) = (
        Server::new(first, "a", "10.94.1.2"),
        Server::new(second, "b", "10.94.2.2"),
    );
    let dir = tempfile::tempdir().unwrap();
    let (file, pid) = (dir.path().join("haproxy.cfg"), dir.path().join("pid"));
    fs::write(&file, render_haproxy_config(method, pid.to_str().unwrap())).unwrap();
    // Run in the foreground as a single process, so that killing the child stops it.
    let log = File::create(dir.path().join("log")).unwrap();
    let _balancer = middle
        .run_in_namespace(|| {
            Balancer(
                Command::new(program)
                    .args(["-db", "-f"])
                    .arg(&file)
                    .stderr(log)
                    .spawn()
                    .unwrap(),
            )
        })
        .unwrap();
    a.set_serving(true);
    wait_until_served_by(&client, &["a"]);
    // Simulate the failover of a mirror module from one node to the other.
    a.set_serving(false);
    wait_until_served_by(&client, &[]);
    b.set_serving(true);
    wait_until_served_by(&client, &["b"]);
    // In a farm module, every node that is not drained receives a share of the requests.
    a.set_serving(true);
    wait_until_served_by(&client, &["a", "b"]);
    b.set_serving(false);
    wait_until_served_by(&client, &["a"]);
}

#[test]
fn traffic_follows_health_check_with_get() {
    assert_traffic_follows_health("GET");
}

#[test]
fn traffic_follows_health_check_with_head() {
    assert_traffic_follows_health("HEAD");
}

/// `option httpchk /health/web` sends OPTIONS by default.
#[test]
fn traffic_follows_health_check_with_options() {
    assert_traffic_follows_health("OPTIONS");
}
