//! One round of latent faults, judged only by the status and by what a client gets.

use super::rig::{Fault, Rig};
use std::sync::Arc;
use std::time::{Duration, Instant};
use testbed::SlowSuite;
use tests::cluster::ledger_server::read_all_registers;
use tests::cluster::{Clients, REACTION_TIMEOUT};
use tests::lab::{Lab, run_scenario};
use tests::ledger::check_final_state;

pub const SUITE: SlowSuite = SlowSuite {
    name: "latent faults",
    files: &[],
};
pub const ROUND_TIMEOUT: Duration = Duration::from_secs(600);
/// The time within which `docs/health.md` promises to report a fault or its repair.
pub const DETECTION_TIME: Duration = Duration::from_secs(60);
/// Timings with which many rounds can share a processor without a spurious failover.
const TIMES: &str = "heartbeat_interval = '250ms'\ndegrade = '3s'\npromote = '4500ms'\n\
                     witness_timeout = '6s'";
/// The time after which an unrelated warning, such as a slow flush, no longer counts as transient.
const TRANSIENT_TIME: Duration = Duration::from_secs(10);

#[derive(Debug, PartialEq)]
pub enum Violation {
    /// The status was OK, but the service did not survive the loss of a node.
    Outage,
    LostData,
    /// The status was not OK, but did not say why.
    CauseNotNamed,
    NotOkAfterRepair,
}

/// Polls once a second, for the last time after `timeout` has passed.
pub fn poll_slowly<T>(timeout: Duration, mut poll: impl FnMut() -> Option<T>) -> Option<T> {
    let started_at = Instant::now();
    loop {
        let is_last = started_at.elapsed() >= timeout;
        let result = poll();
        if result.is_some() || is_last {
            return result;
        }
        std::thread::sleep(Duration::from_secs(1));
    }
}

pub fn wait_until_ok(rig: &Rig, timeout: Duration) -> bool {
    let is_ok = || (0..2).all(|node| rig.read_problems(node).is_none());
    poll_slowly(timeout, || is_ok().then_some(())).is_some()
}

/// Runs a round as a test. An exempt fault must cause an outage, or its exemption is obsolete.
pub fn assert_promise_holds(faults: Vec<Fault>) {
    if matches!(faults[..], [Fault { is_quick: true, .. }]) || SUITE.should_run() {
        let expected = faults[0].unchecked.map(|_| Violation::Outage);
        run_scenario("latent", ROUND_TIMEOUT, move |lab| {
            assert_eq!(run_round(lab, faults, DETECTION_TIME).err(), expected);
        });
    }
}

/// Injects `faults`, repairs those that the status names, and powers a node off once it is OK.
pub fn run_round(
    lab: &Arc<Lab>,
    mut faults: Vec<Fault>,
    detection_time: Duration,
) -> Result<(), Violation> {
    let times = match faults[..] {
        [fault] if fault.has_default_timings => "",
        _ => TIMES,
    };
    let mut rig = Rig::start(lab, &faults, times);
    let clients = rig.start_clients(Duration::from_secs(1));
    clients.wait_for_acks(6, REACTION_TIMEOUT);
    assert!(wait_until_ok(&rig, DETECTION_TIME), "not OK at the start");
    for fault in &faults {
        eprintln!("injecting {}", fault.name);
        rig.run_script(fault.place, fault.inject);
        (fault.after_inject)(&mut rig.site);
    }
    // One fault may conceal another, so the detection time starts again after each repair.
    let victim = loop {
        let Some(index) = wait_for_cause(&rig, &faults, detection_time)? else {
            break faults[0].victim;
        };
        let fault = faults.remove(index);
        rig.run_script(fault.place, fault.repair);
        (fault.after_repair)(&mut rig.site);
        if faults.is_empty() {
            if !wait_until_ok(&rig, detection_time) {
                return Err(Violation::NotOkAfterRepair);
            }
            break fault.victim;
        }
    };
    check_loss_of_node(&mut rig, clients, victim)
}

/// Returns the index of a fault that the status names while it is OK on neither node, or `None` if
/// it is OK on a node after `timeout`.
fn wait_for_cause(
    rig: &Rig,
    faults: &[Fault],
    timeout: Duration,
) -> Result<Option<usize>, Violation> {
    let started_at = Instant::now();
    let read_both = || Some([rig.read_problems(0)?, rig.read_problems(1)?].join(" "));
    let named = poll_slowly(timeout, || {
        let text = read_both()?;
        let is_named = |fault: &Fault| fault.causes.iter().any(|cause| text.contains(*cause));
        let index = faults.iter().position(is_named)?;
        eprintln!("named after {:.0?}: {text}", started_at.elapsed());
        Some(index)
    });
    if named.is_none() {
        poll_slowly(TRANSIENT_TIME, || read_both().is_none().then_some(()))
            .ok_or(Violation::CauseNotNamed)?;
    }
    Ok(named)
}

/// Powers `victim` off. The other node must serve the clients, with every acknowledged write.
pub fn check_loss_of_node(rig: &mut Rig, clients: Clients, victim: usize) -> Result<(), Violation> {
    assert!(!rig.lab.dir.join("fenced").exists(), "a probe has fenced");
    let name = rig.site.nodes[victim].name;
    eprintln!("the status is OK; powering off {name}");
    rig.site.power_off(victim);
    std::fs::write(rig.lab.dir.join(format!("{name}.off")), "").expect("inform the fence agent");
    // One response to each client may have been in flight.
    let threads = clients.threads;
    let target = clients.stats().acknowledged + 3 * threads as u64;
    let is_served = || (clients.stats().acknowledged >= target).then_some(());
    let served = poll_slowly(REACTION_TIMEOUT, is_served);
    let history = clients.stop();
    if served.is_none() {
        eprintln!("outage: {:?}", rig.read_problems(1 - victim));
        return Err(Violation::Outage);
    }
    let found = read_all_registers(&rig.site.nodes[1 - victim].mounted_dirs(), threads);
    let result = check_final_state(&history, &found);
    if !result.lost.is_empty() || !result.violations.is_empty() {
        eprintln!("{result:?}");
        return Err(Violation::LostData);
    }
    Ok(())
}
