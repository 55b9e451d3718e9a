//! Two servers as an administrator has them: Debian 12 with systemd, PostgreSQL from its package, set up by the README's own commands.
//! They are upgraded, restarted and switched off in order, while a client on a third host writes through the virtual address. No
//! database ever recovers from a crash, and nothing acknowledged is missing, also when the package is removed at the end.
//!
//! `UNDERSTUDY_REBOOTS=20` for as many of the primary; the time without service of each is printed.

#[path = "systemd/apt.rs"]
mod apt;
#[path = "systemd/coming_from.rs"]
mod coming_from;
#[path = "systemd/stale_redis.rs"]
mod stale_redis;

use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use testbed::SlowSuite;
use tests::cluster::client::enter;
use tests::engine::wait_for;
use tests::hosts::{Host, nic, only_child};
use tests::lab::{Lab, scenario, understudy};

/// For what machines do by themselves, on one that has other work.
const SOON: Duration = Duration::from_secs(90);
const LIMIT: Duration = Duration::from_secs(600);
/// For a connection: an address that moves answers nothing for a moment.
const CONNECT: Duration = Duration::from_millis(250);
/// For an answer: a busy disk takes its time.
const ANSWER: Duration = Duration::from_secs(10);
const ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 100);

const SLOW: SlowSuite = SlowSuite {
    name: "systemd beyond the quick start",
    files: &[],
};

#[test]
fn quick_start_survives_upgrade_and_reboots() {
    run_with_image("systemd-reboots", "base", story);
}

#[test]
fn console_takes_over_a_running_postgresql() {
    if SLOW.should_run() {
        run_with_image("systemd-console", "base", by_the_console);
    }
}

#[test]
fn migrates_from_a_unit_keepalived_and_pacemaker() {
    if SLOW.should_run() {
        run_with_image("systemd-coming-from", "pacemaker", coming_from::story);
    }
}

#[test]
fn redis_started_on_the_secondary_never_serves_stale_data() {
    if SLOW.should_run() {
        run_with_image("systemd-stale-redis", "redis", stale_redis::story);
    }
}

#[test]
fn setup_leaves_services_alone() {
    if SLOW.should_run() {
        run_with_image("systemd-apt", "base", apt::check_installation);
    }
}

/// Runs `body` as a scenario with the given variant of `systemd/image`, or skips the test.
fn run_with_image(name: &str, variant: &str, body: fn(&Arc<Lab>, &Path)) {
    testbed::require_root();
    // The tests share `target/packages`, and two machines are enough load for two cores.
    let _lock = testbed::serialize_tests();
    match prepare_image(variant) {
        Ok(image) => scenario(name, LIMIT + SOON * reboots(), move |lab| body(lab, &image)),
        Err(reason) => testbed::skip(&reason),
    }
}

/// Creates the image unless it exists, checks that it can boot here, and returns its path.
/// The error is the reason for skipping the test.
fn prepare_image(variant: &str) -> Result<PathBuf, String> {
    for tool in ["systemd-nspawn", "debootstrap"] {
        if Command::new(tool).arg("--version").output().is_err() {
            return Err(format!("{tool} is missing; run tests/setup"));
        }
    }
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    let (tools, scripts) = (
        package.join("../target/tools"),
        package.join("tests/systemd"),
    );
    fs::create_dir_all(&tools).expect("create target/tools");
    let tools = tools.canonicalize().expect("resolve target/tools");
    let image = tools.join(format!("systemd-{variant}"));

    let mut create = Command::new(scripts.join("image"));
    create.arg(&tools).arg(variant);
    let mut boot = Command::new("unshare");
    boot.args(["--net", "--mount", "--pid", "--ipc", "--uts"])
        .args(["--fork", "--kill-child", "--mount-proc"])
        .arg(scripts.join("boot"))
        .arg(&image);
    for (action, mut command) in [
        ("create the Debian 12 image", create),
        ("run systemd-nspawn", boot),
    ] {
        let output = command.output().expect("start the script");
        if !output.status.success() {
            let [stdout, stderr] =
                [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
            eprintln!("{stdout}{stderr}");
            // debootstrap reports errors on standard output.
            let cause = stderr.lines().last().or(stdout.lines().last());
            return Err(format!(
                "failed to {action}: {}",
                cause.unwrap_or("no output")
            ));
        }
    }
    Ok(image)
}

fn reboots() -> u32 {
    std::env::var("UNDERSTUDY_REBOOTS").map_or(3, |text| {
        text.parse().expect("UNDERSTUDY_REBOOTS is a number")
    })
}

fn story(lab: &Arc<Lab>, image: &Path) {
    let mut pair = Pair::set_up(lab, image, |_| true);
    pair.wait_in_sync(0);
    pair.nodes[0].run("psql -h 10.0.0.100 -U postgres -c 'CREATE TABLE numbers (n INT)'");
    let client = Client::start(&pair.hub);
    client.wait_for_more();

    // An upgrade: the package restarts the daemons under load, and the client does not notice.
    pair.nodes
        .iter()
        .for_each(|node| drop(node.run("dpkg -i /understudy_*.deb")));
    pair.wait_in_sync(0);
    client.wait_for_more();
    assert_eq!(
        client.notes().broken,
        0,
        "the client has lost its connection"
    );
    let said = pair.nodes[0].run("understudy status pg");
    assert!(
        said.contains("`understudy swap pg` finishes the upgrade"),
        "{said}"
    );
    pair.nodes[0].run("understudy swap pg");
    pair.wait_in_sync(1);
    let said = pair.nodes[0].run("understudy status pg");
    assert!(!said.contains("upgrade"), "{said}");

    let mut leader = 1;
    let mut outages = Vec::new();
    for _ in 0..reboots() {
        client.take_gap();
        pair.nodes[leader].reboot();
        leader = 1 - leader;
        pair.wait_in_sync(leader);
        client.wait_for_more();
        outages.push(client.take_gap());
        eprintln!(
            "rebooted: {:.2?} without service",
            outages[outages.len() - 1]
        );
    }
    outages.sort();
    eprintln!(
        "reboots, without service: {outages:.2?}, median {:.2?}",
        outages[outages.len() / 2]
    );

    // The primary is switched off in order, and comes back later.
    pair.nodes[leader].run("systemctl poweroff");
    pair.nodes[leader].wait_off();
    client.wait_for_more();
    pair.nodes[leader].switch_on();
    pair.wait_in_sync(1 - leader);

    // Both at once, as before the rack is moved.
    pair.nodes
        .iter()
        .for_each(|node| drop(node.run("systemctl poweroff")));
    pair.nodes.iter_mut().for_each(Machine::wait_off);
    pair.nodes.iter_mut().for_each(Machine::switch_on);
    leader = pair.wait_any_in_sync();
    client.wait_for_more();

    pair.nodes.iter().for_each(Machine::must_be_in_order);
    let acknowledged = client.stop();

    // Given up, as docs/operations.md says: the database runs on plain files again.
    let last = &pair.nodes[leader];
    last.run("understudy stop pg");
    // The one that joined keeps the empty database that gave way to the good one's.
    last.run("systemctl stop understudy; understudy release --accept kept");
    last.run("apt remove -y understudy");
    last.run("systemctl enable --now postgresql");
    let ready = || {
        last.try_run("pg_isready")
            .is_some_and(|output| output.status.success())
            .then_some(())
    };
    assert!(
        wait_for(SOON, ready).is_some(),
        "the database does not start without understudy"
    );
    let found = last.run("su postgres -c \"psql -Atc 'SELECT n FROM numbers'\"");
    let found: BTreeSet<u32> = found
        .lines()
        .map(|line| line.parse().expect("a number"))
        .collect();
    let missing = acknowledged
        .iter()
        .filter(|number| !found.contains(number))
        .count();
    assert_eq!(missing, 0, "of {} acknowledged numbers", acknowledged.len());
}

/// The distribution's PostgreSQL runs on one server and is only stopped on the other, whose group has another number at first.
fn by_the_console(lab: &Arc<Lab>, image: &Path) {
    let pair = Pair::without_a_module(lab, image);
    let [first, second] = &pair.nodes;
    let group = second.run(
        "systemctl stop postgresql postgresql@15-main; id -g postgres; groupmod -g 4242 postgres",
    );
    let post = |path: &str, token: &Value, body: &Value| {
        let (bearer, url) = (
            format!(
                "Authorization: Bearer {}",
                token.as_str().unwrap_or_default()
            ),
            format!("https://10.0.0.1:7482/api/v1/{path}"),
        );
        serde_json::from_slice::<Value>(
            &pair
                .hub
                .try_run([
                    "curl",
                    "-skm40",
                    "-H",
                    &bearer,
                    "-d",
                    &body.to_string(),
                    &url,
                ])
                .stdout,
        )
        .unwrap_or_default()
    };
    let log_in = || {
        let link: Value =
            serde_json::from_slice(&first.try_run("understudy console --json")?.stdout).ok()?;
        post(
            "login",
            &Value::Null,
            &json!({ "link": link["url"].as_str()?.split_once("/#")?.1 }),
        )
        .get("token")
        .cloned()
    };
    let token = wait_for(SOON, log_in).expect("a login");
    let mut new = json!({ "name": "pg", "template": "postgresql", "values": { "address": "10.0.0.100/24", "clients": "10.0.0.0/24" }, "dry_run": true });
    let checked = wait_for(SOON, || {
        Some(post("modules", &token, &new)).filter(|checked| checked["services"].is_array())
    })
    .expect("both answer");
    let status: Value = serde_json::from_str(&first.run("understudy status --json")).expect("JSON");
    assert_eq!(
        checked["services"],
        json!([{ "node": status["node"], "unit": "postgresql@15-main.service" }]),
        "{checked}"
    );
    assert!(
        checked["findings"].to_string().contains("and 4242 on"),
        "{checked}"
    );
    (new["dry_run"], new["stop"]) = (json!(false), checked["services"].clone());
    assert_eq!(post("modules", &token, &new)["cure"], "nothing was changed");
    first.run("pg_isready");
    second.run(&format!("groupmod -g {} postgres", group.trim()));
    let made = post("modules", &token, &new);
    assert!(made["why"].is_null() && made["schema"] == 1, "{made}");
    pair.nodes
        .iter()
        .for_each(|node| drop(node.run("! pg_isready && ! systemctl is-enabled postgresql")));
    first.run("understudy promote pg --accept first");
    pair.wait_in_sync(0);
}

/// The README's commands for two servers, each with the node that it is for, or `both`.
fn recipe() -> Vec<(String, String)> {
    let text = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../README.md"))
        .expect("read the README");
    let part = text
        .split("## Two servers in ten minutes")
        .nth(1)
        .and_then(|part| part.split("```").nth(1))
        .expect("it has the commands");
    let mut who = String::new();
    let mut lines = Vec::new();
    for line in part.lines().filter(|line| !line.is_empty()) {
        match line.strip_prefix("# ") {
            Some(words) => {
                who = words
                    .split([':', ' '])
                    .next()
                    .unwrap_or_default()
                    .to_owned()
            }
            None => lines.push((who.clone(), line.to_owned())),
        }
    }
    assert!(lines.len() >= 8, "{lines:?}");
    lines
}

fn package() -> PathBuf {
    let top = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let built = Command::new(top.join("packaging/build"))
        .arg(understudy())
        .env("UNDERSTUDY_LEVEL", "0")
        .output()
        .expect("run it");
    assert!(
        built.status.success(),
        "{}",
        String::from_utf8_lossy(&built.stderr)
    );
    let files = fs::read_dir(top.join("target/packages"))
        .expect("list the packages")
        .flatten()
        .map(|entry| entry.path());
    let ours = |path: &PathBuf| {
        path.file_name()
            .is_some_and(|name| name.to_string_lossy().starts_with("understudy_"))
    };
    files.into_iter().find(ours).expect("a package for Debian")
}

/// Both servers, and the third host.
struct Pair {
    hub: Host,
    nodes: [Machine; 2],
}

impl Pair {
    fn without_a_module(lab: &Arc<Lab>, image: &Path) -> Pair {
        Pair::set_up(lab, image, |line| {
            ["apt ", " init ", " invite", " join "]
                .iter()
                .any(|word| line.contains(word))
        })
    }

    /// As the README tells a newcomer to, with the commands that are `wanted`.
    fn set_up(lab: &Arc<Lab>, image: &Path, wanted: fn(&str) -> bool) -> Pair {
        let hub = lab.host("hub");
        hub.run([
            "ip",
            "link",
            "add",
            "br0",
            "type",
            "bridge",
            "forward_delay",
            "0",
        ]);
        hub.run(["ip", "address", "add", "10.0.0.9/24", "dev", "br0"]);
        hub.run(["ip", "link", "set", "br0", "up"]);
        let nodes = [("node1", "10.0.0.1/24"), ("node2", "10.0.0.2/24")].map(|(name, address)| {
            let host = lab.host(name);
            let [port, own] = lab.cable(&hub, &host).map(nic);
            hub.run(["ip", "link", "set", &port, "master", "br0", "up"]);
            host.run(["ip", "address", "add", address, "dev", &own]);
            host.run(["ip", "link", "set", &own, "up"]);
            Machine {
                name,
                image: image.to_owned(),
                host,
                power: None,
            }
        });
        let mut pair = Pair { hub, nodes };
        pair.nodes.iter_mut().for_each(Machine::switch_on);
        for node in &pair.nodes {
            node.wait_up();
            // The client below knows no passwords.
            node.run(
                "sed -i '1i host all all 10.0.0.0/24 trust' /etc/postgresql/15/main/pg_hba.conf",
            );
        }
        static PACKAGE: LazyLock<PathBuf> = LazyLock::new(package);
        let mut code = String::new();
        for (who, line) in recipe().into_iter().filter(|(_, line)| wanted(line)) {
            for node in pair
                .nodes
                .iter()
                .filter(|node| who == "both" || who == node.name)
            {
                if let Some(name) = line.strip_prefix("apt install ./") {
                    fs::copy(
                        &*PACKAGE,
                        node.host.view(&node.host.dir.join("root").join(name)),
                    )
                    .expect("copy the package");
                }
                match line.as_str() {
                    "understudy invite" => code = node.invite(),
                    _ => drop(node.run(&line.replace("CODE", &code))),
                }
                if line.starts_with("understudy join ") {
                    pair.nodes[0].wait_invitation_over();
                }
            }
        }
        pair
    }

    /// `leader` serves, and the other one could take over.
    fn wait_in_sync(&self, leader: usize) {
        let node = &self.nodes[leader];
        let in_sync = || node.serves_in_sync().then_some(());
        assert!(
            wait_for(SOON, in_sync).is_some(),
            "{} does not serve in sync:\n{}",
            node.name,
            node.run("understudy status; journalctl -n 60 -u understudy")
        );
    }

    fn wait_any_in_sync(&self) -> usize {
        let leads = || self.nodes.iter().position(Machine::serves_in_sync);
        wait_for(SOON, leads).unwrap_or_else(|| {
            panic!(
                "nobody serves in sync:\n{}",
                self.nodes[0].run("understudy status; journalctl -n 60 -u understudy")
            )
        })
    }
}

/// A server. Its power is the host's.
struct Machine {
    name: &'static str,
    image: PathBuf,
    host: Host,
    power: Option<Child>,
}

impl Machine {
    fn switch_on(&mut self) {
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.host.dir.with_file_name(format!("{}.log", self.name)));
        let log = log.expect("open the machine's log");
        let mut boot = self
            .host
            .command(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/systemd/boot"));
        boot.arg(&self.image)
            .arg(&self.host.dir)
            .arg(self.name)
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("share the log"))
            .stderr(log);
        self.power = Some(boot.spawn().expect("run nsenter"));
    }

    fn wait_up(&self) {
        let up = || {
            self.try_run("systemctl is-system-running")
                .is_some_and(|output| output.status.success())
                .then_some(())
        };
        assert!(wait_for(SOON, up).is_some(), "{} does not start", self.name);
    }

    fn wait_off(&mut self) {
        let mut power = self.power.take().expect("it was switched on");
        let off = wait_for(SOON, || power.try_wait().expect("wait for the machine"));
        assert!(
            off.is_some_and(|status| status.success()),
            "{} does not go off: {off:?}",
            self.name
        );
    }

    fn reboot(&self) {
        let before = self.first_process();
        self.run("systemctl reboot");
        let anew = || self.first_process().filter(|first| Some(*first) != before);
        assert!(
            wait_for(SOON, anew).is_some(),
            "{} does not start anew",
            self.name
        );
        self.wait_up();
    }

    /// systemd, as this machine numbers it.
    fn first_process(&self) -> Option<i32> {
        let (nspawn, _) = self
            .host
            .processes()
            .into_iter()
            .find(|(_, line)| line.starts_with("systemd-nspawn"))?;
        only_child(nspawn as u32)
    }

    /// Runs in the machine, by its shell. None: it is off.
    fn try_run(&self, line: &str) -> Option<Output> {
        let mut command = Command::new("nsenter");
        command.args([
            "-t",
            &self.first_process()?.to_string(),
            "-m",
            "-u",
            "-i",
            "-n",
            "-p",
            "-C",
            "-r",
            "-w",
        ]);
        command.args([
            "env",
            "-i",
            "HOME=/root",
            "LC_ALL=C.UTF-8",
            "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
        ]);
        Some(
            command
                .args(["sh", "-c", line])
                .stdin(Stdio::null())
                .output()
                .expect("run nsenter"),
        )
    }

    fn run(&self, line: &str) -> String {
        let output = self
            .try_run(line)
            .unwrap_or_else(|| panic!("{} is off", self.name));
        let said = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(
            output.status.success(),
            "{}: {line}: {}\n{said}{}",
            self.name,
            output.status,
            String::from_utf8_lossy(&output.stderr)
        );
        said
    }

    /// Invites the other machine, and gives the code that a person would carry there.
    fn invite(&self) -> String {
        self.run(": > /run/invite; (understudy invite; echo ended with $?) >> /run/invite 2>&1 &");
        let code = || {
            self.run("cat /run/invite").lines().find_map(|line| {
                Some(
                    line.trim()
                        .strip_prefix("understudy join 10.0.0.1 ")?
                        .to_owned(),
                )
            })
        };
        wait_for(SOON, code).unwrap_or_else(|| panic!("no code: {}", self.run("cat /run/invite")))
    }

    /// As a person waits for the prompt: `invite` starts the daemon only after the other machine has joined.
    fn wait_invitation_over(&self) {
        let said = || self.run("cat /run/invite");
        assert!(
            wait_for(SOON, || said().contains("ended with 0").then_some(())).is_some(),
            "{}",
            said()
        );
    }

    fn serves_in_sync(&self) -> bool {
        let status = self
            .try_run("understudy status --json")
            .filter(|output| output.status.success());
        let status = status
            .and_then(|output| serde_json::from_slice::<Value>(&output.stdout).ok())
            .unwrap_or_default();
        let module = &status["modules"][0];
        module["state"] == "PRIM"
            && module["readiness"] == "ready"
            && module["can_fail_over"]["now"] == true
    }

    /// What is wrong leaves these words.
    fn must_be_in_order(&self) {
        let bad = "left-over process|destructive|timed out|SIGKILL|is killed";
        let journal = self.run(&format!("journalctl --no-pager | grep -E '{bad}' || :"));
        let database =
            self.run("grep -E 'interrupted|not properly shut down' /var/log/postgresql/*.log || :");
        assert!(
            journal.is_empty() && database.is_empty(),
            "{}:\n{journal}{database}",
            self.name
        );
    }
}

/// Writes numbers through the virtual address, one after the other, and notes which were acknowledged.
struct Client {
    notes: Arc<Mutex<Notes>>,
    stop: Arc<AtomicBool>,
    thread: JoinHandle<()>,
}

#[derive(Default)]
struct Notes {
    acknowledged: Vec<u32>,
    latest: Option<Instant>,
    /// The longest time without an acknowledgement since it was looked at.
    gap: Duration,
    broken: u32,
}

impl Client {
    fn start(hub: &Host) -> Client {
        let (notes, stop, network) = (
            Arc::default(),
            Arc::default(),
            format!("/proc/{}/ns/net", hub.first_process()),
        );
        let (noted, stopped): (Arc<Mutex<Notes>>, Arc<AtomicBool>) =
            (Arc::clone(&notes), Arc::clone(&stop));
        let thread = std::thread::spawn(move || {
            enter(&network).expect("enter the network of a host");
            write_numbers(&noted, &stopped);
        });
        Client {
            notes,
            stop,
            thread,
        }
    }

    fn notes(&self) -> MutexGuard<'_, Notes> {
        self.notes.lock().expect("no panic under this lock")
    }

    fn wait_for_more(&self) {
        let before = self.notes().acknowledged.len();
        let more = || (self.notes().acknowledged.len() > before + 20).then_some(());
        assert!(
            wait_for(SOON, more).is_some(),
            "nobody acknowledges anything"
        );
    }

    fn take_gap(&self) -> Duration {
        std::mem::take(&mut self.notes().gap)
    }

    fn stop(self) -> Vec<u32> {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().expect("the client does not panic");
        std::mem::take(
            &mut self
                .notes
                .lock()
                .expect("no panic under this lock")
                .acknowledged,
        )
    }
}

fn write_numbers(notes: &Mutex<Notes>, stop: &AtomicBool) {
    let mut connection = None;
    for number in 0.. {
        if stop.load(Ordering::Relaxed) {
            return;
        }
        let write = |mut database: Database| {
            database
                .ask(&format!("INSERT INTO numbers VALUES ({number})"))
                .map(|()| database)
        };
        let before = connection.is_some();
        connection = connection
            .take()
            .map_or_else(Database::connect, Ok)
            .and_then(write)
            .ok();
        let (mut notes, now) = (
            notes.lock().expect("no panic under this lock"),
            Instant::now(),
        );
        if connection.is_none() {
            notes.broken += u32::from(before);
            drop(notes);
            std::thread::sleep(Duration::from_millis(10));
            continue;
        }
        notes.gap = notes
            .gap
            .max(notes.latest.map_or(Duration::ZERO, |latest| now - latest));
        notes.latest = Some(now);
        notes.acknowledged.push(number);
        drop(notes);
        // The machines need the processors more.
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// As much of PostgreSQL's protocol as it takes: its own clients cannot wait for less than two seconds.
struct Database(TcpStream);

impl Database {
    fn connect() -> io::Result<Database> {
        let stream = TcpStream::connect_timeout(&SocketAddr::from((ADDRESS, 5432)), CONNECT)?;
        stream.set_read_timeout(Some(ANSWER))?;
        let mut database = Database(stream);
        let words = b"\0\x03\0\0user\0postgres\0database\0postgres\0\0";
        database.say(&[], words)?;
        Ok(database)
    }

    fn ask(&mut self, statement: &str) -> io::Result<()> {
        self.say(b"Q", format!("{statement}\0").as_bytes())
    }

    /// Says something, and listens until it may say more.
    fn say(&mut self, kind: &[u8], words: &[u8]) -> io::Result<()> {
        let length = (words.len() as u32 + 4).to_be_bytes();
        self.0.write_all(&[kind, &length, words].concat())?;
        loop {
            let mut head = [0; 5];
            self.0.read_exact(&mut head)?;
            let length = u32::from_be_bytes([head[1], head[2], head[3], head[4]]) as usize;
            let mut rest = vec![0; length - 4];
            self.0.read_exact(&mut rest)?;
            match head[0] {
                b'E' => {
                    return Err(io::Error::other(
                        String::from_utf8_lossy(&rest).into_owned(),
                    ));
                }
                b'Z' => return Ok(()),
                _ => {}
            }
        }
    }
}
