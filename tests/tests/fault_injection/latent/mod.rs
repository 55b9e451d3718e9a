//! If the status is OK, the service survives the loss of either node. See "Latent faults" in
//! `docs/internals/testing.md`.

mod faults;
mod rig;
mod round;

use faults::{FAULTS, find_fault};
use rig::{Fault, Place, Rig};
use round::{DETECTION_TIME, ROUND_TIMEOUT, SUITE, Violation};
use std::time::Duration;
use tests::lab::run_scenario;
use tests::rng::{Rng, choose_and_print_seed};

/// Runs round `number` of the seed, with two faults. They are on different hosts, so that neither
/// prevents the injection or the repair of the other.
fn run_two_faults(number: u64) {
    let mut rng = Rng::new(choose_and_print_seed("latent faults") ^ (number << 32));
    loop {
        let pair = [rng.pick(FAULTS), rng.pick(FAULTS)];
        let [first, second] = pair;
        let is_on_hub = pair.iter().any(|fault| fault.place == Place::Hub);
        if first.place != second.place
            && first.arbiter == second.arbiter
            && (first.has_volume == second.has_volume || is_on_hub)
            && pair.iter().all(|fault| fault.unchecked.is_none())
        {
            return round::assert_promise_holds(pair.to_vec());
        }
    }
}

#[test]
fn two_faults_round_1() {
    run_two_faults(1);
}

#[test]
fn two_faults_round_2() {
    run_two_faults(2);
}

#[test]
fn two_faults_round_3() {
    run_two_faults(3);
}

#[test]
fn two_faults_round_4() {
    run_two_faults(4);
}

#[test]
fn healthy_pair_under_load_stays_ok() {
    if !SUITE.should_run() {
        return;
    }
    let seconds = crate::read_env_number("UNDERSTUDY_HEALTHY_SECONDS").unwrap_or(30 * 60);
    let duration = Duration::from_secs(seconds);
    run_scenario("latent", ROUND_TIMEOUT + duration, move |lab| {
        let healthy = Fault {
            prepare: "add_check tcp port=$PORT",
            ..Fault::NONE
        };
        let mut rig = Rig::start(lab, &[healthy], "");
        let clients = rig.start_clients(Duration::from_millis(50));
        assert!(round::wait_until_ok(&rig, DETECTION_TIME));
        let find_problem = || (0..2).find_map(|node| rig.read_problems(node));
        assert_eq!(round::poll_slowly(duration, find_problem), None);
        assert!(clients.stats().acknowledged >= seconds, "there was no load");
        rig.run_script(Place::Secondary, "[ ! -e opt/started ]");
        assert_eq!(round::check_loss_of_node(&mut rig, clients, 0), Ok(()));
    });
}

#[test]
fn exempt_faults_are_few_and_documented() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/health.md");
    let manual = std::fs::read_to_string(path).unwrap();
    let manual = Vec::from_iter(manual.split_whitespace()).join(" ");
    assert!(manual.contains(&format!("reported within {} s", DETECTION_TIME.as_secs())));
    let mut sections = manual.split("## ");
    let section = sections.find(|text| text.starts_with("Unchecked preconditions"));
    let exempt = Vec::from_iter(FAULTS.iter().filter_map(|fault| fault.unchecked));
    assert!(exempt.len() <= 5, "{exempt:?}");
    for words in exempt {
        assert!(section.unwrap().contains(words), "{words}");
    }
}

fn assert_detects(fault: Fault, detection_seconds: u64, expected: Violation) {
    if SUITE.should_run() {
        run_scenario("latent", ROUND_TIMEOUT, move |lab| {
            let time = Duration::from_secs(detection_seconds);
            assert_eq!(round::run_round(lab, vec![fault], time), Err(expected));
        });
    }
}

#[test]
fn control_detects_an_outage() {
    let fault = find_fault("application_licence_expired");
    assert_detects(fault, 0, Violation::Outage);
}

#[test]
fn control_detects_lost_data() {
    let fault = Fault {
        inject: "sed -i \"1a rm $DATA/*\" opt/server",
        ..Fault::NONE
    };
    assert_detects(fault, 5, Violation::LostData);
}

#[test]
fn control_detects_a_wrong_cause() {
    let fault = Fault {
        causes: &["/dev/fuse"],
        ..find_fault("state_directory_read_only")
    };
    assert_detects(fault, 20, Violation::CauseNotNamed);
}

#[test]
fn control_detects_a_lasting_warning() {
    let fault = Fault {
        repair: "",
        ..find_fault("state_directory_read_only")
    };
    assert_detects(fault, 20, Violation::NotOkAfterRepair);
}
