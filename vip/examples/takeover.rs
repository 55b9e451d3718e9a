//! Measures how quickly a client reaches the new node after a virtual IP has moved.
//!
//! Two nodes and a client are connected by a bridge, in network namespaces. Run it as root: `cargo
//! run --release -p vip --example takeover [ROUNDS]`.

#[path = "../tests/support/mod.rs"]
mod support;

use std::io::Write;
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};
use support::{Host, Net, parse_desired_address, run_command};
use vip::manager::DesiredAddress;

const INSIDE: &str = "UNDERSTUDY_TAKEOVER";
const ROUNDS: usize = 20;
/// The target time from adding the address to reachability, which every round must meet.
const TARGET: Duration = Duration::from_millis(100);

/// The state of the node that previously held the address.
#[derive(Clone, Copy, Debug)]
enum OldNodeState {
    /// It released the address.
    Released,
    /// Its link is down.
    Unplugged,
    /// Its daemon has died, but its kernel still has the address and responds.
    Responding,
}

#[derive(Default)]
struct Timings {
    acquire: Vec<Duration>,
    reach: Vec<Duration>,
}

fn main() -> ExitCode {
    if std::env::var_os(INSIDE).is_some() {
        return measure_takeovers();
    }
    let this = std::env::current_exe().expect("the path of this program should be known");
    let status = Command::new("unshare")
        .arg("--net")
        .arg(this)
        .args(std::env::args().skip(1))
        .env(INSIDE, "1")
        .status();
    match status {
        Ok(status) if status.success() => ExitCode::SUCCESS,
        Ok(_) => ExitCode::FAILURE,
        Err(err) => {
            let _ = writeln!(
                std::io::stderr(),
                "cannot start `unshare`: {err}; install util-linux"
            );
            ExitCode::FAILURE
        }
    }
}

fn measure_takeovers() -> ExitCode {
    let rounds = std::env::args()
        .nth(1)
        .map_or(Some(ROUNDS), |count| count.parse().ok())
        .filter(|rounds| *rounds > 0);
    let Some(rounds) = rounds else {
        let _ = writeln!(
            std::io::stderr(),
            "usage: takeover [ROUNDS], with ROUNDS > 0"
        );
        return ExitCode::from(2);
    };
    let net = Net::new(2);
    let _answering: Vec<_> = net.nodes.iter().map(Host::start_udp_responder).collect();
    let mut out = std::io::stdout().lock();
    let mut missed = false;
    let _ = writeln!(
        out,
        "takeover times in ms (median and maximum of {rounds} rounds); the client must reach the \
         new node within {} ms after it has acquired the address",
        TARGET.as_millis()
    );
    for old_state in [
        OldNodeState::Released,
        OldNodeState::Unplugged,
        OldNodeState::Responding,
    ] {
        for address in [
            parse_desired_address("10.0.0.100/24"),
            parse_desired_address("fd00::64/64"),
        ] {
            let mut timings = Timings::default();
            for round in 0..rounds {
                time_one_takeover(&net, old_state, &address, round % 2, &mut timings);
            }
            missed |= timings.reach.iter().any(|reach| *reach > TARGET);
            let _ = writeln!(
                out,
                "old node {:<10} {:<14} time to acquire {}   then until reachable {}",
                format!("{old_state:?}").to_lowercase(),
                address.to_string(),
                format_median_and_max(timings.acquire),
                format_median_and_max(timings.reach)
            );
        }
    }
    if missed {
        ExitCode::FAILURE
    } else {
        ExitCode::SUCCESS
    }
}

fn time_one_takeover(
    net: &Net,
    old_state: OldNodeState,
    address: &DesiredAddress,
    from: usize,
    timings: &mut Timings,
) {
    let (old, new) = (&net.nodes[from], &net.nodes[1 - from]);
    let ip = address.ip.to_string();
    let holder = old.start_manager();
    holder
        .manager
        .acquire_addresses("pg", std::slice::from_ref(address))
        .expect("the first node should acquire the address");
    net.client.wait_reachable(&ip, &old.name, Instant::now());
    match old_state {
        OldNodeState::Released => holder
            .manager
            .release_addresses("pg")
            .expect("releasing the address should succeed"),
        OldNodeState::Unplugged => drop(run_command(&["ip", "link", "set", &old.name, "down"])),
        OldNodeState::Responding => {}
    }
    drop(holder);
    let taker = new.start_manager();
    let started = Instant::now();
    taker
        .manager
        .acquire_addresses("pg", std::slice::from_ref(address))
        .expect("the second node should acquire the address");
    let added = Instant::now();
    timings.acquire.push(added - started);
    timings
        .reach
        .push(net.client.wait_reachable(&ip, &new.name, added));
    taker
        .manager
        .release_addresses("pg")
        .expect("releasing the address should succeed");
    if !matches!(old_state, OldNodeState::Released) {
        let prefix = if address.ip.is_ipv4() { 32 } else { 128 };
        let output = old.run_ip(&format!("address del {ip}/{prefix} dev eth0"));
        debug_assert!(output.is_empty());
    }
    if matches!(old_state, OldNodeState::Unplugged) {
        run_command(&["ip", "link", "set", &old.name, "up"]);
        support::wait_until("the bridge port is forwarding", || {
            run_command(&["ip", "-d", "link", "show", &old.name]).contains("state forwarding")
        });
    }
}

fn format_median_and_max(mut all: Vec<Duration>) -> String {
    all.sort();
    let ms = |at: usize| all[at].as_secs_f64() * 1000.0;
    format!("{:5.1} {:5.1}", ms(all.len() / 2), ms(all.len() - 1))
}
