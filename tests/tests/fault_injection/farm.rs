//! Faults against a farm with real daemons, and the controls of its checkers; see
//! `tests/README.md`.

use crate::{read_env_list, read_env_number};
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::time::Duration;
use testbed::SlowSuite;
use tests::farm_faults::check::{
    BrokenConnection, Mac, Outage, Probe, StatusSample, Violation, check_arp, check_connections,
    check_truthful_status,
};
use tests::farm_faults::driver::Driver;
use tests::farm_faults::rig::{MODULE, VIRTUAL_IP, client_address};
use tests::farm_faults::schedule::{Class, Fault, Round, generate_round};
use tests::lab::run_scenario;
use tests::rng::choose_and_print_seed;

const SUITE: SlowSuite = SlowSuite {
    name: "farm faults",
    files: &[],
};
/// The default number of faults in the random test.
const FAULTS: u64 = 60;
const SCENARIO_TIMEOUT: Duration = Duration::from_secs(400);

/// Runs the numbered `rounds` on one farm, and reports the violations of all of them.
fn assert_rounds_pass(name: &str, seed: u64, rounds: Vec<(u64, Round)>) {
    let limit = SCENARIO_TIMEOUT + Duration::from_secs(60) * rounds.len() as u32;
    run_scenario(name, limit, move |lab| {
        let mut driver = Driver::start(lab, seed);
        let mut failures = Vec::new();
        for (number, round) in &rounds {
            eprintln!("{:.1?}: round {number}: {round:?}", driver.clients.now());
            let violations = driver.run_round(round);
            for violation in violations.iter().take(4) {
                eprintln!("VIOLATION: {violation:?}");
                failures.push(format!("round {number}: {round:?}: {violation:?}"));
            }
            if violations
                .iter()
                .any(|violation| matches!(violation, Violation::NotRecovered(_)))
            {
                break;
            }
        }
        eprintln!("{}", driver.statistics);
        assert!(failures.is_empty(), "{}", failures.join("\n"));
    });
}

#[test]
fn farm_survives_a_few_faults() {
    let round = |faults: [(Class, usize); 2]| Round {
        faults: Vec::from(faults.map(|(class, member)| Fault { class, member })),
        delay: Duration::from_millis(200),
        is_held: true,
    };
    let rounds = vec![
        (
            1,
            round([(Class::WeightsApply, 1), (Class::DaemonRestart, 0)]),
        ),
        (2, round([(Class::Drain, 2), (Class::CableNoCarrier, 0)])),
    ];
    assert_rounds_pass("farm-few", choose_and_print_seed("farm faults"), rounds);
}

#[test]
fn farm_survives_random_faults() {
    if !SUITE.should_run() {
        return;
    }
    let read_classes = |variable: &str| -> Option<Vec<Class>> {
        let names = read_env_list(variable)?;
        Some(names.iter().map(|name| Class::from_name(name)).collect())
    };
    let classes = read_classes("UNDERSTUDY_FAULT_CLASSES").unwrap_or(Class::ALL.to_vec());
    let seed = choose_and_print_seed("farm faults");
    let mut remaining = read_env_number("UNDERSTUDY_FAULTS").unwrap_or(FAULTS);
    let mut number = read_env_number("UNDERSTUDY_FAULT_ROUND").unwrap_or(1);
    let mut rounds = Vec::new();
    while remaining > 0 {
        let round = generate_round(seed, number, &classes);
        remaining = remaining.saturating_sub(round.faults.len() as u64);
        rounds.push((number, round));
        number += 1;
    }
    assert_rounds_pass("farm-random", seed, rounds);
}

/// The controls of two checkers, and a regression test: the status was OK with a foreign holder.
#[test]
fn farm_checkers_detect_resets_and_a_foreign_holder_that_status_reports() {
    run_scenario("farm-controls", SCENARIO_TIMEOUT, |lab| {
        let mut driver = Driver::start(lab, 0);
        driver.inject(Fault {
            class: Class::ApplicationKilled,
            member: 1,
        });
        let violations = driver.finish_round(&[]);
        let is_reset = |violation: &Violation| matches!(violation, Violation::ConnectionBroken(_));
        assert!(violations.iter().any(is_reset), "{violations:?}");

        let _holder = driver.rig.start_foreign_holder();
        let unreported = driver.wait_until_resolved(|driver| {
            (0..3)
                .map(|member| driver.rig.query_health(member))
                .find(|health| health["code"] != "address_conflict")
        });
        assert_eq!(unreported, None);
        let (code, output) = driver.rig.nodes[2].try_run_cli(["status", MODULE, "--check"]);
        assert_ne!(code, Some(0), "{output}");
        let undetected = driver.wait_until_resolved(|driver| {
            let responders = driver.rig.query_arp_responders();
            let is_detected =
                responders.len() == 2 && check_arp(&responders, &driver.rig.macs).is_some();
            (!is_detected).then_some(responders)
        });
        assert_eq!(undetected, None);
    });
}

#[test]
fn farm_checker_detects_status_ok_while_a_client_is_cut_off() {
    if !SUITE.should_run() {
        return;
    }
    run_scenario("farm-blackout", SCENARIO_TIMEOUT, |lab| {
        let mut driver = Driver::start(lab, 0);
        // The packets never leave the client, so the farm cannot notice the outage.
        let rules = format!(
            "table ip blackout {{ chain out {{ type filter hook output priority 0; \
             ip saddr {} ip daddr {VIRTUAL_IP} drop; }}\n}}\n",
            client_address(0)
        );
        let loaded = driver.rig.network.run_command_line("nft -f -", &rules);
        loaded.expect("load the rules");
        let undetected = driver.wait_until_resolved(|driver| {
            // A sample counts only after a later probe has failed.
            let is_ready = driver
                .first_sample_time()
                .is_some_and(|time| time + Duration::from_secs(3) < driver.clients.now());
            (!is_ready || driver.check_status_samples().is_empty()).then_some(())
        });
        assert_eq!(undetected, None, "the false OK was not detected");
    });
}

#[test]
fn farm_checker_permits_resets_only_on_affected_members() {
    let broken = [BrokenConnection {
        client: 0,
        member: 1,
        at: Duration::ZERO,
        cause: ErrorKind::ConnectionReset,
    }];
    let passes = |class, member| check_connections(&broken, &[Fault { class, member }]).is_empty();
    assert!(passes(Class::MemberLoss, 1));
    assert!(!passes(Class::MemberLoss, 0));
    for class in [Class::Drain, Class::DaemonRestart, Class::WeightsApply] {
        assert!(!passes(class, 1), "{class:?}");
    }
}

#[test]
fn farm_checker_requires_exactly_one_member_to_answer_arp() {
    let members: [Mac; 2] = [[1; 6], [2; 6]];
    let passes = |macs: &[Mac]| check_arp(&macs.iter().copied().collect(), &members).is_none();
    assert!(passes(&members[..1]));
    assert!(!passes(&members));
    assert!(!passes(&[]));
    assert!(!passes(&[[9; 6]]));
}

#[test]
fn farm_checker_rejects_status_ok_late_in_an_outage() {
    let outages = [Outage {
        client: 0,
        probe: Probe::Udp,
        first_failure: Duration::from_secs(1),
        last_failure: Duration::from_secs(15),
    }];
    let passes = |second: u64, is_ok| {
        let sample = StatusSample {
            member: 0,
            started: Duration::from_secs(second),
            finished: Duration::from_secs(second + 1),
            is_ok,
        };
        check_truthful_status(&outages, &[sample]).is_empty()
    };
    assert!(!passes(11, true));
    assert!(passes(11, false));
    assert!(passes(10, true), "the deadline has not passed");
    assert!(passes(14, true), "no later probe has failed");
}

#[test]
fn farm_schedules_are_repeatable_safe_and_complete() {
    let mut classes = BTreeSet::new();
    for number in 0..500 {
        let round = generate_round(7, number, &Class::ALL);
        assert_eq!(round, generate_round(7, number, &Class::ALL));
        let members: BTreeSet<usize> = round.faults.iter().map(|fault| fault.member).collect();
        assert_eq!(members.len(), round.faults.len(), "{round:?}");
        let removed = round
            .faults
            .iter()
            .filter(|fault| fault.class.removes_member());
        assert!(removed.count() < 3, "{round:?}");
        classes.extend(round.faults.iter().map(|fault| fault.class));
    }
    assert_eq!(classes, BTreeSet::from(Class::ALL));
}
