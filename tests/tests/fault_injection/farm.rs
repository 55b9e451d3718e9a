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
use tests::farm_faults::rig::{MODULE, Rig, VIRTUAL_IP, client_address};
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

/// The settings of a switch port that begin and end a cut.
type Cut = [&'static str; 2];
const NO_CARRIER: Cut = ["down", "up"];
const SILENT: Cut = ["nomaster arp off", "master br0 arp on"];
/// The members that are cut off still reach each other.
const UPLINK: Cut = ["master island", "master br0"];
/// The member's processes are stopped too, as in a paused virtual machine.
const PAUSE: Cut = ["nomaster arp off up", "master br0 arp on"];

/// Cuts members off from the only network, for a number of milliseconds. In each case, member 0 is
/// the current ARP owner. `lost_after` is 2 s.
fn assert_return_is_harmless(name: &str, size: usize, cases: Vec<(Cut, Vec<usize>, u64)>) {
    run_scenario(name, SCENARIO_TIMEOUT, move |lab| {
        let mut driver = Driver::attach(Rig::start(lab, size, 1), 0);
        let island = "link add island type bridge\nlink set island arp off up";
        driver
            .rig
            .network
            .run_ip_commands(island)
            .expect("add a bridge");
        let mut failures = Vec::new();
        for (cut, offsets, duration) in cases {
            let (rig, since) = (&driver.rig, driver.clients.now());
            let responders = rig.query_arp_responders();
            let owner = rig.macs.iter().position(|mac| responders.contains(mac));
            let owner = owner.expect("a member answers ARP");
            let members = Vec::from_iter(offsets.iter().map(|offset| (owner + offset) % size));
            eprintln!("{since:.1?}: {cut:?} of {members:?} for {duration} ms; owner {owner}");
            let (class, mut faults) = (Class::CableNoCarrier, Vec::new());
            for &member in &members {
                if cut == PAUSE {
                    rig.nodes[member].freeze();
                }
                rig.set_client_port(member, cut[0]);
                faults.push((since, Fault { class, member }));
            }
            std::thread::sleep(Duration::from_millis(duration));
            // A paused member does not announce itself before it has listened.
            if cut != PAUSE {
                rig.direct_clients_to(members[0]);
            }
            for &member in &members {
                rig.set_client_port(member, cut[1]);
                if cut == PAUSE {
                    rig.nodes[member].thaw();
                }
            }
            failures.extend(driver.finish_round(&faults));
        }
        assert!(failures.is_empty(), "{failures:?}");
    });
}

/// Regression test: the member had formed a farm of its own, and reset all unknown connections.
#[test]
fn returning_member_keeps_the_connections_of_the_others() {
    assert_return_is_harmless("farm-return", 3, vec![(NO_CARRIER, vec![1], 3_500)]);
}

#[test]
fn returning_members_are_harmless_after_any_cut() {
    if !SUITE.should_run() {
        return;
    }
    let cases = vec![
        (UPLINK, vec![1, 2], 3_500),
        (NO_CARRIER, vec![0], 2_300),
        (NO_CARRIER, vec![2], 8_000),
        (NO_CARRIER, vec![0, 1], 3_500),
        (SILENT, vec![0], 3_500),
        (SILENT, vec![1], 8_000),
        (PAUSE, vec![0], 4_000),
    ];
    assert_return_is_harmless("farm-return-any", 3, cases);
}

#[test]
fn returning_member_is_harmless_in_a_farm_of_two() {
    if !SUITE.should_run() {
        return;
    }
    let cases = vec![
        (SILENT, vec![1], 3_500),
        (NO_CARRIER, vec![1], 3_500),
        (NO_CARRIER, vec![0], 5_000),
    ];
    assert_return_is_harmless("farm-return-two", 2, cases);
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
