//! TLS and HTTP are parsed by confined processes, which the daemon replaces and does not trust.

use crate::auxiliary::wait_for_warnings;
use crate::console::{create_user, run_curl};
use crate::console_access::Session;
use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, Signal, pidfd_getfd, pidfd_open};
use serde_json::{Value, json};
use std::fs;
use std::io::{IoSliceMut, Read, Write};
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::Stdio;
use tests::cluster::{MODULE, Node, Setup, Site};
use tests::engine::poll_until_some;
use tests::hosts::{Host, send_signal};
use tests::lab::run_scenario;

const CONSOLE_URL: &str = "https://127.0.0.1:7482/";

fn format_health_url() -> String {
    format!("http://127.0.0.1:7480/health/{MODULE}")
}

fn wait_until(event: &str, mut has_occurred: impl FnMut() -> bool) {
    poll_until_some(WORK_TIMEOUT, || has_occurred().then_some(())).expect(event);
}

fn wait_until_served(node: &Node, url: &str) {
    wait_until(url, || run_curl(&node.host, &[url]).0 == 200);
}

fn find_web_process(host: &Host, name: &str) -> Option<i32> {
    host.find_process(|line| line.starts_with(&format!("understudy-web web-process {name}")))
}

/// Reads a file of a process, with all whitespace reduced to single spaces.
fn read_proc_file(pid: i32, file: &str) -> String {
    let text = fs::read_to_string(format!("/proc/{pid}/{file}")).expect("read /proc");
    Vec::from_iter(text.split_whitespace()).join(" ")
}

fn freeze_web_process(host: &Host, name: &str) -> i32 {
    let pid = find_web_process(host, name).expect("the web process is running");
    send_signal(pid, Signal::STOP);
    wait_until("the process stops", || {
        read_proc_file(pid, "status").contains("State: T")
    });
    pid
}

fn assert_confined(pid: i32, id: u32) {
    let found = read_proc_file(pid, "status") + &read_proc_file(pid, "limits");
    let ids = ["Uid", "Gid"].map(|kind| format!("{kind}: {id} {id} {id} {id}"));
    let sets = ["Inh", "Prm", "Eff", "Bnd", "Amb"].map(|set| format!("Cap{set}: {:016}", 0));
    let others = [
        "Groups: NS",
        "Threads: 1 ",
        "NoNewPrivs: 1",
        "Seccomp: 2",
        "address space 536870912 536870912",
    ];
    for expected in ids.iter().chain(&sets).map(String::as_str).chain(others) {
        assert!(found.contains(expected), "no `{expected}` in {found}");
    }
    assert_eq!(read_proc_file(pid, "environ"), "");
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).expect("list the descriptors");
    for file in descriptors.flatten().flat_map(|fd| fd.path().read_link()) {
        assert!(file.is_relative() || file.ends_with("dev/null"), "{file:?}");
    }
}

#[test]
fn web_processes_are_confined_replaced_and_end_with_the_daemon() {
    run_scenario("c-web-process", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::start_in_sync(lab, Setup::default());
        let (node, health_url) = (&mut site.nodes[0], format_health_url());
        let service = (node.engine_pid(), node.application_pid());
        let accounts = lab.dir.join("passwd").display().to_string();
        fs::write(&accounts, "").expect("create the accounts");
        node.host.run(["mount", "--bind", &accounts, "/etc/passwd"]);
        for (name, url, account, id) in [
            ("console", CONSOLE_URL, "", 65_530),
            ("health", &health_url, "understudy-web:x:77:77::/:", 77),
        ] {
            fs::write(&accounts, account).expect("write the accounts");
            let find = || find_web_process(&node.host, name).expect(name);
            send_signal(find(), Signal::KILL);
            wait_until_served(node, url);
            assert_confined(find(), id);
        }

        let frozen = freeze_web_process(&node.host, "console");
        wait_until_served(node, &health_url);
        assert_eq!(find_web_process(&node.host, "console"), Some(frozen));
        wait_until_served(node, CONSOLE_URL);
        wait_for_warnings(node, &[]);
        assert_eq!((node.engine_pid(), node.application_pid()), service);

        let frozen = freeze_web_process(&node.host, "console");
        node.reexecute_daemon();
        wait_until("the process is reaped", || {
            fs::metadata(format!("/proc/{frozen}")).is_err()
        });
        wait_until_served(node, CONSOLE_URL);
        wait_until_served(node, &health_url);

        node.freeze_daemon();
        assert_eq!(run_curl(&node.host, &["-m", "0.5", &health_url]).0, 0);
        freeze_web_process(&node.host, "console");
        node.kill_named_process("daemon");
        wait_until("both processes end", || {
            find_web_process(&node.host, "").is_none()
        });
        node.thaw();
        node.wait_for_daemon_exit();
        assert_eq!(run_curl(&node.host, &[&health_url]).0, 0);
    });
}

/// Regression test: a resumed primary answered 200 until it had learned of the takeover.
#[test]
fn health_url_is_not_answered_from_the_state_before_a_pause() {
    run_scenario("c-web-stale", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(
            lab,
            Setup {
                witness: true,
                ..Setup::default()
            },
        );
        let ([old, new], url) = (&site.nodes, format_health_url());
        wait_until_served(old, &url);
        old.freeze_daemon();
        assert_eq!(run_curl(&old.host, &["-m", "3", &url]).0, 0);
        old.thaw();
        wait_until_served(old, &url);
        site.wait_in_sync_with_primary(0);

        // On an idle machine, this pause is too short for the module's thread to notice it.
        old.freeze();
        std::thread::scope(|scope| {
            let probe = scope.spawn(|| run_curl(&old.host, &[&url]).0);
            let list = ["ss", "-Htn", "state", "established", "dport", "7480"];
            wait_until("the probe is queued", || !old.host.run(list).is_empty());
            new.wait_state("ALONE", WORK_TIMEOUT);
            old.thaw();
            assert_eq!(probe.join().expect("the probe ends"), 404);
        });
        wait_until_served(new, &url);
    });
}

/// Regression test: both nodes answered 200 until the suspended writes timed out.
#[test]
fn health_url_fails_on_an_isolated_primary() {
    run_scenario("c-web-isolated", SCENARIO_TIMEOUT, |lab| {
        let setup = Setup {
            witness: true,
            ..Setup::default()
        };
        let site = Site::start_in_sync(lab, setup);
        let ([old, new], url) = (&site.nodes, format_health_url());
        wait_until_served(old, &url);
        let application = old.application_pid();
        site.set_links_up(0, false);
        wait_until_served(new, &url);
        wait_until("the URL fails", || run_curl(&old.host, &[&url]).0 == 404);
        assert_eq!(old.application_pid(), application, "it was fenced first");
    });
}

/// Acts in the place of a web process, as an attacker who has compromised it.
struct Impostor<'a> {
    control: OwnedFd,
    client: &'a Host,
    url: String,
}

impl Impostor<'_> {
    fn replace<'a>(site: &'a Site, name: &str, port: u16) -> Impostor<'a> {
        let pid = Pid::from_raw(freeze_web_process(&site.nodes[0].host, name)).expect("a PID");
        let process = pidfd_open(pid, PidfdFlags::empty()).expect("open the process");
        Impostor {
            control: pidfd_getfd(process, 0, PidfdGetfdFlags::empty()).expect("copy the socket"),
            client: &site.hub,
            url: format!("http://{}:{port}/", site.node_address(0, 0)),
        }
    }

    fn receive_channel(&self) -> Option<UnixStream> {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
        let (mut rights, mut byte) = (RecvAncillaryBuffer::new(&mut space), [0]);
        let buffers = &mut [IoSliceMut::new(&mut byte)];
        recvmsg(&self.control, buffers, &mut rights, RecvFlags::CMSG_CLOEXEC).ok()?;
        rustix::io::write(&self.control, &[0]).expect("acknowledge the connection");
        match rights.drain().next()? {
            RecvAncillaryMessage::ScmRights(sockets) => sockets.last().map(UnixStream::from),
            _ => None,
        }
    }

    /// Sends `frame` for a remote client. Returns the HTTP status, or `None` if there is no reply.
    fn send(&self, frame: &[u8]) -> Option<u16> {
        #[derive(serde::Deserialize)]
        struct Reply {
            status: u16,
        }
        let mut curl = self.client.command("curl");
        curl.args(["-sm20", &self.url]).stdout(Stdio::null());
        let mut client = curl.spawn().expect("run curl");
        let mut channel =
            poll_until_some(WORK_TIMEOUT, || self.receive_channel()).expect("a connection");
        channel.set_nonblocking(false).expect("set the mode");
        read_frame(&mut channel).expect("the settings");
        channel.write_all(frame).expect("send the frame");
        let reply = read_frame(&mut channel);
        drop(channel);
        client.wait().expect("wait for curl");
        Some(
            rmp_serde::from_slice::<Reply>(&reply?)
                .expect("a reply")
                .status,
        )
    }

    /// Sends an anonymous GET request in which the fields of `changes` are replaced.
    fn forge(&self, target: &str, changes: &Value) -> Option<u16> {
        let mut request = json!({ "has_proxy_header": false, "method": "GET", "target": target,
            "authorization": null, "body": "", "login": { "Ok": {} } });
        for (name, value) in changes.as_object().expect("an object") {
            request[name] = value.clone();
        }
        let message = rmp_serde::to_vec(&request).expect("encode the request");
        self.send(&[&(message.len() as u32).to_be_bytes(), &message[..]].concat())
    }
}

fn read_frame(channel: &mut UnixStream) -> Option<Vec<u8>> {
    let mut length = [0; 4];
    channel.read_exact(&mut length).ok()?;
    let mut frame = vec![0; u32::from_be_bytes(length) as usize];
    channel.read_exact(&mut frame).ok().map(|()| frame)
}

#[test]
fn compromised_web_process_gains_no_access() {
    run_scenario("c-web-forged", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::create_without_starting(lab, Setup::default());
        site.nodes.iter_mut().for_each(Node::start_daemon);
        create_user(&site, 0);
        let credentials = json!({ "name": "vera", "password": "long enough" });
        let viewer = Session::log_in(&site, 0, &credentials).header;
        let viewer = viewer.trim_start_matches("Authorization: ");
        let promoted = viewer.replace("viewer", "admin");
        let console = Impostor::replace(&site, "console", 7482);
        let raw_login = json!({ "method": "POST", "body": credentials.to_string() });
        for (path, changes, expected) in [
            ("me", json!({ "authorization": viewer }), Some(200)),
            ("users", json!({}), Some(401)),
            ("users", json!({ "authorization": viewer }), Some(403)),
            ("users", json!({ "authorization": promoted }), Some(401)),
            ("users", json!({ "role": "admin" }), None),
            ("users", json!({ "method": "G\nT" }), None),
            // The daemon does not parse the JSON of an anonymous client.
            ("login", raw_login, Some(401)),
        ] {
            let status = console.forge(&format!("/api/v1/{path}"), &changes);
            assert_eq!(status, expected, "{path} {changes}");
        }
        assert_eq!(console.send(&[0xff; 4]), None);
        assert_eq!(console.send(b"\0\0\0\x05\xdf\xff\xff\xff\xff"), None);

        let metrics_url = "http://127.0.0.1:7480/metrics";
        wait_until_served(&site.nodes[0], metrics_url);
        let health = Impostor::replace(&site, "health", 7480);
        assert_eq!(health.forge(metrics_url, &json!({})), Some(403));
        let with_token = json!({ "authorization": viewer });
        assert_eq!(health.forge("/api/v1/me", &with_token), Some(404));

        for (impostor, url) in [(console, CONSOLE_URL), (health, metrics_url)] {
            rustix::io::write(impostor.control, &[0]).expect("send an unexpected packet");
            wait_until_served(&site.nodes[0], url);
        }
    });
}
