//! A real HAProxy in front of two servers on two subnets, each in a network namespace of its own: its health checks ask the
//! daemon's HTTP server there, and traffic follows what that says. Needs root, `ip`, `unshare` and HAProxy (`tests/setup`).

#![expect(
    clippy::unwrap_used,
    reason = "a test: clippy knows only functions marked as tests"
)]

use cluster::daemon::http::metrics::Figures;
use cluster::daemon::http::{AnswerSource, Doors, HttpServer, serve};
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

const PATIENCE: Duration = Duration::from_secs(60);
const HEALTH: u16 = 7480;
const SERVICE: u16 = 8080;

/// What a node says of its module `web`.
#[derive(Default)]
struct Said(AtomicBool);

impl AnswerSource for Said {
    fn serves(&self, module: &str) -> bool {
        module == "web" && self.0.load(SeqCst)
    }

    fn status(&self) -> Result<Value, String> {
        Ok(json!({ "schema": 1 }))
    }

    fn figures(&self) -> Figures {
        Figures::default()
    }
}

/// A node: the daemon's HTTP server, and an application that answers with the node's name. It answers whatever the health
/// is, so that only the balancer keeps clients away.
struct Server {
    said: Arc<Said>,
    _http: HttpServer,
    _space: Namespace,
}

impl Server {
    fn new(space: Namespace, name: &'static str, ip: &str) -> Server {
        let bind = |port: u16| TcpListener::bind((ip, port)).unwrap();
        let (health, service) = space.inside(|| (bind(HEALTH), bind(SERVICE))).unwrap();
        let said = Arc::new(Said::default());
        let http = serve(vec![health], None, said.clone(), &Doors::default()).unwrap();
        std::thread::spawn(move || {
            for client in service.incoming().flatten() {
                // A client that has gone is none of this test's business.
                let _ = answer(client, name);
            }
        });
        Server {
            said,
            _http: http,
            _space: space,
        }
    }

    fn serves(&self, serves: bool) {
        self.said.0.store(serves, SeqCst);
    }
}

fn answer(mut client: TcpStream, name: &str) -> std::io::Result<()> {
    client.set_read_timeout(Some(PATIENCE))?;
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

fn configuration(method: &str, pid: &str) -> String {
    format!(
        "global\n  pidfile {pid}\ndefaults\n  mode http\n  timeout connect 5s\n  timeout client 30s\n  timeout server 30s\n\
         frontend in\n  bind 10.94.0.1:{SERVICE}\n  default_backend web\n\
         backend web\n  balance roundrobin\n  option httpchk\n  http-check send meth {method} uri /health/web\n  \
         http-check expect status 200\n  default-server check port {HEALTH} inter 100ms fall 1 rise 1\n  \
         server a 10.94.1.2:{SERVICE}\n  server b 10.94.2.2:{SERVICE}\n"
    )
}

/// The balancer, until it is dropped.
struct Balancer(Child);

impl Drop for Balancer {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// What a client is answered: a node's name; none: nobody serves, or the balancer is not there yet.
fn ask(client: &Namespace) -> Option<String> {
    let answer = client.inside(|| {
        let mut server = TcpStream::connect(SocketAddr::from(([10, 94, 0, 1], SERVICE))).ok()?;
        server.set_read_timeout(Some(PATIENCE)).ok()?;
        server.write_all(b"GET / HTTP/1.0\r\n\r\n").ok()?;
        let mut text = String::new();
        server.read_to_string(&mut text).ok()?;
        let (head, body) = text.split_once("\r\n\r\n")?;
        head.contains(" 200 ").then(|| body.to_owned())
    });
    answer.unwrap()
}

/// Asks until the last ten answers were given by exactly these nodes: what the checks last saw has taken hold.
fn follows(client: &Namespace, wanted: &[&str]) {
    let began = Instant::now();
    let wanted: BTreeSet<Option<String>> = if wanted.is_empty() {
        [None].into()
    } else {
        wanted.iter().map(|name| Some((*name).to_owned())).collect()
    };
    loop {
        let seen: BTreeSet<Option<String>> = (0..10).map(|_| ask(client)).collect();
        if seen == wanted {
            return;
        }
        assert!(began.elapsed() < PATIENCE, "{seen:?} instead of {wanted:?}");
    }
}

fn traffic_follows(method: &str) {
    testbed::require_root();
    let program = "/usr/sbin/haproxy";
    assert!(
        fs::exists(program).unwrap(),
        "{program} is missing: run tests/setup"
    );
    let [client, middle, first, second] = [(); 4].map(|()| Namespace::new().unwrap());
    middle
        .link("n0", &client, ["10.94.0.1", "10.94.0.2"])
        .unwrap();
    middle
        .link("n1", &first, ["10.94.1.1", "10.94.1.2"])
        .unwrap();
    middle
        .link("n2", &second, ["10.94.2.1", "10.94.2.2"])
        .unwrap();
    let (a, b) = (
        Server::new(first, "a", "10.94.1.2"),
        Server::new(second, "b", "10.94.2.2"),
    );
    let dir = tempfile::tempdir().unwrap();
    let (file, pid) = (dir.path().join("haproxy.cfg"), dir.path().join("pid"));
    fs::write(&file, configuration(method, pid.to_str().unwrap())).unwrap();
    // In the foreground, and one process: it ends with this one's kill.
    let log = File::create(dir.path().join("log")).unwrap();
    let _balancer = middle
        .inside(|| {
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
    a.serves(true);
    follows(&client, &["a"]);
    // A mirror changes sides.
    a.serves(false);
    follows(&client, &[]);
    b.serves(true);
    follows(&client, &["b"]);
    // A farm: everybody gets a part, but who is drained.
    a.serves(true);
    follows(&client, &["a", "b"]);
    b.serves(false);
    follows(&client, &["a"]);
}

#[test]
fn traffic_follows_the_health_answer_by_get() {
    traffic_follows("GET");
}

#[test]
fn traffic_follows_the_health_answer_by_head() {
    traffic_follows("HEAD");
}

/// What `option httpchk /health/web` sends.
#[test]
fn traffic_follows_the_health_answer_by_options() {
    traffic_follows("OPTIONS");
}
