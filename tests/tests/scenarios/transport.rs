//! The socket transports. `strace` shows which system calls carry the writes, independently of the
//! transport that the engines report.

use crate::{LIMIT, THREADS, WORK};
use rustix::process::{Pid, Signal, kill_process};
use seccompiler::{BpfProgram, SeccompAction, SeccompFilter};
use serde_json::Value;
use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::process::{Child, ChildStderr, Command, Stdio};
use tests::engine::{Engine, EngineBuilder, understudy_command};
use tests::hosts::Host;
use tests::lab::run_scenario;
use tests::ledger::{Workload, check_final_state, read_all_registers};
use tests::pair::Pair;
use tests::rng::choose_and_print_seed;

const WRITES: u64 = 2000;
const SOCKET_SENDS: [&str; 3] = ["sendto", "sendmsg", "sendmmsg"];
const SOCKET_RECEIVES: [&str; 3] = ["recvfrom", "recvmsg", "recvmmsg"];
const RING_CALLS: [&str; 1] = ["io_uring_enter"];

/// How one node is started.
#[derive(Clone, Copy, Debug)]
enum Node {
    Default,
    /// `--transport plain`, under a seccomp filter that kills the engine if it creates an io_uring
    /// instance.
    Plain,
    /// Default options, under a seccomp filter that fails this system call with `EPERM`.
    Denied(libc::c_long),
}

impl Node {
    fn spawn_engine(self, start: EngineBuilder) -> Engine {
        let (start, syscall, action) = match self {
            Node::Default => return start.spawn(),
            Node::Plain => (
                start.args(["--transport", "plain"]),
                libc::SYS_io_uring_setup,
                SeccompAction::KillProcess,
            ),
            Node::Denied(syscall) => (start, syscall, SeccompAction::Errno(libc::EPERM as u32)),
        };
        let arch = std::env::consts::ARCH
            .try_into()
            .expect("a supported architecture");
        let filter = SeccompFilter::new(
            [(syscall, vec![])].into(),
            SeccompAction::Allow,
            action,
            arch,
        );
        let program =
            BpfProgram::try_from(filter.expect("a valid filter")).expect("compile the filter");
        // A seccomp filter applies to the installing thread and is inherited by its children.
        let spawner = std::thread::spawn(move || {
            seccompiler::apply_filter(&program).expect("install the filter");
            start.spawn()
        });
        spawner.join().expect("start the engine")
    }

    fn assert_io_uring_or_socket_use_is_reported(self, host: &Host, engine: &Engine) {
        let status = |args: &[&str]| {
            let output = understudy_command(host)
                .args(["status", "pair"])
                .args(args)
                .output();
            String::from_utf8(output.expect("run status").stdout).expect("status is UTF-8")
        };
        let json: Value = serde_json::from_str(&status(&["--json"])).expect("status is JSON");
        let transport = &json.pointer("/modules/0").unwrap_or(&json)["transport"];
        let (name, fell_back) = match self {
            Node::Default => ("io_uring", false),
            Node::Plain => ("plain", false),
            Node::Denied(_) => ("plain", true),
        };
        assert_eq!(transport["name"], name, "{json}");
        assert_eq!(
            transport["fallback_reason"].is_string(),
            fell_back,
            "{json}"
        );
        let text = status(&[]);
        let line = text
            .lines()
            .find(|line| line.trim_start().starts_with("transport"));
        assert!(
            line.is_some_and(|line| line.split_whitespace().nth(1) == Some(name)),
            "{text}"
        );
        assert_eq!(
            engine.stderr().contains("io_uring is unavailable"),
            fell_back
        );
    }

    /// Every write is one frame and one acknowledgement, so each node sends and receives once.
    fn assert_transport_syscall_counts(self, summary: &str) {
        let count = |names: &[&str]| -> u64 {
            let rows = summary
                .lines()
                .filter_map(|line| line.trim().split_once(' '));
            rows.filter(|(name, _)| names.contains(name))
                .map(|(_, calls)| calls.trim().parse::<u64>().expect("a call count"))
                .sum()
        };
        let (ring, sends, receives) = (
            count(&RING_CALLS),
            count(&SOCKET_SENDS),
            count(&SOCKET_RECEIVES),
        );
        match self {
            Node::Default => assert!(ring >= 2 * WRITES && sends + receives == 0, "{summary}"),
            Node::Plain | Node::Denied(_) => {
                assert!(
                    ring == 0 && sends >= WRITES && receives >= WRITES,
                    "{summary}"
                );
            }
        }
    }
}

/// `strace`, attached to all threads of an engine and counting its system calls.
struct SyscallCounter {
    strace: Child,
    /// Kept open, because `strace` also reports detaching.
    _messages: BufReader<ChildStderr>,
    summary: PathBuf,
}

impl SyscallCounter {
    fn attach(engine: &Engine) -> SyscallCounter {
        let summary = engine.log.with_extension("syscalls");
        let mut strace = Command::new("strace")
            .args([
                "--follow-forks",
                "--summary-only",
                "--summary-columns=name,calls",
                "--output",
            ])
            .arg(&summary)
            .args(["--attach", &engine.pid().to_string()])
            .stderr(Stdio::piped())
            .spawn()
            .expect("run strace");
        let mut messages = BufReader::new(strace.stderr.take().expect("stderr is piped"));
        let mut line = String::new();
        messages.read_line(&mut line).expect("read from strace");
        assert!(line.contains("attached"), "{line}");
        SyscallCounter {
            strace,
            _messages: messages,
            summary,
        }
    }

    /// Detaches, and returns one `NAME COUNT` line per system call.
    fn detach_and_read_summary(mut self) -> String {
        kill_process(Pid::from_child(&self.strace), Signal::INT).expect("interrupt strace");
        self.strace.wait().expect("wait for strace");
        fs::read_to_string(&self.summary).expect("read the summary")
    }
}

fn check_replication_with_transports(name: &'static str, primary: Node, secondary: Node) {
    if Command::new("strace").arg("--version").output().is_err() {
        return testbed::skip("strace is not installed; run tests/setup");
    }
    run_scenario(name, LIMIT, move |lab| {
        let mut pair = Pair::create_without_starting(lab);
        pair.secondary = Some(secondary.spawn_engine(pair.secondary_engine_command()));
        pair.secondary().wait_ready();
        pair.primary = Some(primary.spawn_engine(pair.primary_engine_command()));
        pair.primary().wait_ready();
        pair.wait_in_sync();

        let file = fs::File::create(pair.mount_path().join("blocks")).expect("create a file");
        let counters = [pair.primary(), pair.secondary()].map(SyscallCounter::attach);
        // Write one extra block, because the receive call for the first may have begun before
        // strace attached.
        for block in 0..=WRITES {
            file.write_all_at(&[block as u8; 4096], block * 4096)
                .expect("write a block");
        }
        let [on_primary, on_secondary] = counters.map(SyscallCounter::detach_and_read_summary);
        primary.assert_transport_syscall_counts(&on_primary);
        secondary.assert_transport_syscall_counts(&on_secondary);

        // Concurrent writers, large writes, a lost connection and a resync.
        let workload = Workload::start(
            &pair.mount_path(),
            THREADS,
            choose_and_print_seed(name),
            true,
        );
        workload.wait_acknowledged(200, WORK);
        file.write_all_at(&vec![1; 8 << 20], 0)
            .expect("write while in sync");
        pair.kill_secondary_and_wait_degraded();
        file.write_all_at(&vec![2; 8 << 20], 4 << 20)
            .expect("write while degraded");
        drop(file);
        pair.secondary = Some(secondary.spawn_engine(pair.secondary_engine_command()));
        pair.secondary().wait_ready();
        pair.wait_in_sync();
        workload.wait_acknowledged(workload.acknowledged_count() + 200, WORK);
        check_final_state(
            &workload.stop(),
            &read_all_registers(&pair.replica_path(), THREADS),
        )
        .assert_no_problems();

        primary.assert_io_uring_or_socket_use_is_reported(&pair.a, pair.primary());
        secondary.assert_io_uring_or_socket_use_is_reported(&pair.b, pair.secondary());
        pair.stop_and_compare();
    });
}

#[test]
fn replication_uses_io_uring_by_default() {
    check_replication_with_transports("transport-default", Node::Default, Node::Default);
}

#[test]
fn plain_sockets_can_be_selected_instead_of_io_uring() {
    check_replication_with_transports("transport-plain", Node::Plain, Node::Plain);
}

#[test]
fn primary_uses_plain_sockets_if_io_uring_setup_fails() {
    check_replication_with_transports(
        "transport-setup",
        Node::Denied(libc::SYS_io_uring_setup),
        Node::Default,
    );
}

#[test]
fn secondary_uses_plain_sockets_if_io_uring_enter_fails() {
    check_replication_with_transports(
        "transport-enter",
        Node::Default,
        Node::Denied(libc::SYS_io_uring_enter),
    );
}
