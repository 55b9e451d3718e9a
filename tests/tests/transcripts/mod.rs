//! Compares the main failover scenarios with the expected event logs (transcripts) stored next to
//! this file.
//!
//! `UNDERSTUDY_BLESS=1 cargo test -p tests --test simulation transcripts` regenerates them. Review
//! the diff afterwards.

use cluster_core::failover::{Accept, Command};
use cluster_core::quorum::QuorumKind;
use std::path::Path;
use tests::sim::{Fault, Ms, Proc, Transcript};

const FOREVER: Ms = 10_000_000;

#[track_caller]
fn assert_transcript(name: &str, title: &str, transcript: &Transcript) {
    let actual = transcript.render_text(title);
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/transcripts")
        .join(format!("{name}.txt"));
    if std::env::var_os("UNDERSTUDY_BLESS").is_some() {
        std::fs::write(&path, &actual).expect("write the transcript");
    }
    assert!(transcript.has_no_violations(), "{actual}");
    let expected = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(
        expected == actual,
        "{} differs from the current transcript (UNDERSTUDY_BLESS=1 regenerates it):\n{actual}",
        path.display()
    );
}

fn power_off_fault(node: usize, downtime: Ms) -> Fault {
    Fault::PowerOff {
        node,
        loses_unflushed: true,
        roll_back: false,
        downtime,
    }
}

fn network_cut_fault(length: Ms) -> Fault {
    Fault::Cut {
        networks: 3,
        directions: 3,
        length,
    }
}

#[test]
fn transcript_of_first_start() {
    let mut transcript = Transcript::including_initial_cluster_start(QuorumKind::Witness);
    transcript.advance_time(1_000);
    assert_transcript(
        "first_start",
        "Two nodes without data; the operator chooses the source.",
        &transcript,
    );
}

#[test]
fn transcript_of_secondary_loss() {
    let mut transcript = Transcript::new(QuorumKind::Witness);
    transcript
        .inject_fault(power_off_fault(1, 8_000))
        .advance_time(15_000);
    assert_transcript(
        "secondary_lost",
        "The secondary loses power and returns.",
        &transcript,
    );
}

#[test]
fn transcript_of_primary_loss() {
    let mut transcript = Transcript::new(QuorumKind::Witness);
    transcript
        .inject_fault(power_off_fault(0, 10_000))
        .advance_time(20_000);
    assert_transcript(
        "primary_lost",
        "The primary loses power and returns.",
        &transcript,
    );
}

#[test]
fn transcript_of_paused_primary() {
    let mut transcript = Transcript::new(QuorumKind::Witness);
    transcript
        .inject_fault(Fault::Pause {
            node: 0,
            process: None,
            length: 8_000,
        })
        .advance_time(20_000);
    assert_transcript(
        "primary_paused",
        "The primary is paused and resumes after the failover.",
        &transcript,
    );
}

#[test]
fn transcript_of_killed_engine() {
    let mut transcript = Transcript::new(QuorumKind::Witness);
    transcript
        .inject_fault(Fault::Kill {
            node: 0,
            process: Proc::Engine,
        })
        .advance_time(10_000);
    assert_transcript(
        "engine_killed",
        "The primary's engine is killed while its host keeps running.",
        &transcript,
    );
}

#[test]
fn network_partition_with_each_quorum_kind() {
    for (name, kind) in [
        ("witness", QuorumKind::Witness),
        ("tiebreaker", QuorumKind::Tiebreaker),
        ("none", QuorumKind::None),
    ] {
        let mut transcript = Transcript::new(kind);
        transcript
            .inject_fault(network_cut_fault(10_000))
            .advance_time(25_000);
        let title =
            format!("All networks between the nodes are cut for ten seconds; quorum: {name}.");
        assert_transcript(&format!("isolated_{name}"), &title, &transcript);
    }
}

#[test]
fn transcript_of_fully_isolated_primary() {
    let mut transcript = Transcript::new(QuorumKind::Witness);
    transcript
        .inject_fault(network_cut_fault(15_000))
        .inject_fault(Fault::CutQuorum {
            nodes: 1,
            directions: 3,
            length: 15_000,
        })
        .advance_time(30_000);
    assert_transcript(
        "primary_isolated",
        "The primary is cut off from the secondary and from the witness.",
        &transcript,
    );
}

#[test]
fn transcript_of_power_cut_on_both_nodes() {
    let title = "Both nodes lose power";
    for (name, first, second, how) in [
        ("together", 5_000, 5_000, "they return together."),
        (
            "primary_first",
            5_000,
            30_000,
            "the last primary returns first.",
        ),
        (
            "secondary_first",
            30_000,
            5_000,
            "the last secondary returns first.",
        ),
    ] {
        let mut transcript = Transcript::new(QuorumKind::Witness);
        transcript
            .inject_fault(Fault::PowerOffBoth { first, second })
            .advance_time(40_000);
        assert_transcript(
            &format!("power_cut_{name}"),
            &format!("{title}; {how}"),
            &transcript,
        );
    }
}

#[test]
fn power_cut_and_only_the_primary_returns() {
    let mut transcript = Transcript::new(QuorumKind::Witness);
    transcript
        .inject_fault(Fault::PowerOffBoth {
            first: 5_000,
            second: FOREVER,
        })
        .advance_time(20_000);
    transcript
        .run_command(0, Command::Promote(None))
        .advance_time(1_000)
        .run_command(0, Command::Promote(Some(Accept::Outdated)))
        .advance_time(5_000);
    assert_transcript(
        "power_cut_primary_only",
        "Both nodes lose power; only the last primary returns, and the operator decides.",
        &transcript,
    );
}

#[test]
fn outdated_secondary_returns_first_and_waits() {
    let mut transcript = Transcript::new(QuorumKind::Witness);
    transcript
        .inject_fault(power_off_fault(1, 20_000))
        .advance_time(5_000)
        .inject_fault(power_off_fault(0, 30_000))
        .advance_time(50_000);
    assert_transcript(
        "stale_first",
        "The secondary fails, then the primary; the outdated secondary returns first and waits.",
        &transcript,
    );
}

#[test]
fn switchover_moves_the_primary() {
    let mut transcript = Transcript::new(QuorumKind::Witness);
    transcript
        .run_command(0, Command::Swap)
        .advance_time(3_000)
        .run_command(0, Command::Swap)
        .advance_time(2_000);
    assert_transcript(
        "swap",
        "A switchover; the second command goes to a node that is no longer the primary.",
        &transcript,
    );
}

#[test]
fn switchover_is_reverted_when_the_application_fails() {
    let mut transcript = Transcript::with_app_restarts_disabled(QuorumKind::Witness);
    transcript
        .run_command(0, Command::Swap)
        .advance_time(70)
        // This delays the resync.
        .inject_fault(Fault::Kill {
            node: 0,
            process: Proc::Engine,
        })
        .advance_time(130)
        .inject_fault(Fault::AppFails { node: 1 })
        .advance_time(5_000);
    // The module is handed back only once. If it fails again after that, it is retried in place.
    transcript
        .inject_fault(Fault::AppFails { node: 0 })
        .advance_time(2_000);
    assert_transcript(
        "swap_handed_back",
        "After a switchover, the application fails on the new primary before the previous one is \
         in sync.",
        &transcript,
    );
}

#[test]
fn transcript_of_clean_stop_of_both_nodes() {
    let mut transcript = Transcript::new(QuorumKind::Witness);
    transcript.inject_fault(Fault::StopAll).advance_time(3_000);
    transcript
        .run_command(1, Command::Start)
        .advance_time(8_000)
        .run_command(0, Command::Start)
        .advance_time(5_000);
    assert_transcript(
        "leave_leave",
        "Both nodes are stopped cleanly; the last secondary is started first.",
        &transcript,
    );
}

#[test]
fn transcript_of_stopped_secondary() {
    let mut transcript = Transcript::new(QuorumKind::Witness);
    transcript
        .run_command(1, Command::Stop)
        .advance_time(3_000)
        .run_command(1, Command::Start)
        .advance_time(3_000);
    assert_transcript(
        "secondary_stopped",
        "The secondary is stopped cleanly and started again.",
        &transcript,
    );
}

#[test]
fn preferred_node_becomes_primary_again() {
    let mut transcript = Transcript::with_failback(QuorumKind::Witness);
    transcript
        .inject_fault(power_off_fault(0, 10_000))
        .advance_time(90_000);
    assert_transcript(
        "failback",
        "The preferred node fails, returns, and becomes primary again after a stable minute.",
        &transcript,
    );
}

#[test]
fn flapping_networks_cause_no_failover() {
    let mut transcript = Transcript::new(QuorumKind::Witness);
    transcript
        .inject_fault(Fault::Flap {
            period: 1_300,
            times: 4,
            directions: 3,
        })
        .advance_time(25_000);
    assert_transcript(
        "flapping",
        "All networks flap every 1.3 s; the application does not move.",
        &transcript,
    );
}

#[test]
fn transcript_of_one_way_network_failure() {
    let mut transcript = Transcript::new(QuorumKind::Witness);
    transcript
        .inject_fault(Fault::Cut {
            networks: 3,
            directions: 1,
            length: 8_000,
        })
        .advance_time(16_000);
    assert_transcript(
        "one_way",
        "The secondary receives nothing from the primary; the other direction works.",
        &transcript,
    );
}

#[test]
fn transcript_of_witness_loss() {
    let mut transcript = Transcript::new(QuorumKind::Witness);
    transcript
        .inject_fault(Fault::QuorumHostOff {
            blank: false,
            length: 20_000,
        })
        .advance_time(8_000);
    transcript
        .inject_fault(power_off_fault(1, FOREVER))
        .advance_time(6_000);
    assert_transcript(
        "witness_lost_then_secondary",
        "The witness is unreachable, then the secondary fails; the primary continues.",
        &transcript,
    );
    let mut transcript = Transcript::new(QuorumKind::Witness);
    transcript
        .inject_fault(Fault::QuorumHostOff {
            blank: false,
            length: 30_000,
        })
        .advance_time(8_000);
    transcript
        .inject_fault(power_off_fault(0, 15_000))
        .advance_time(25_000);
    assert_transcript(
        "witness_lost_then_primary",
        "The witness is unreachable, then the primary fails; the secondary waits for it.",
        &transcript,
    );
}

#[test]
fn transcript_of_witness_disk_loss() {
    let mut transcript = Transcript::new(QuorumKind::Witness);
    transcript
        .inject_fault(Fault::QuorumHostOff {
            blank: true,
            length: 1_000,
        })
        .advance_time(6_000);
    transcript
        .inject_fault(power_off_fault(0, FOREVER))
        .advance_time(6_000);
    assert_transcript(
        "witness_blank",
        "The witness loses its disk, the pair registers again, and then the primary fails.",
        &transcript,
    );
    let mut transcript = Transcript::new(QuorumKind::Witness);
    transcript
        .inject_fault(power_off_fault(1, FOREVER))
        .inject_fault(Fault::QuorumHostOff {
            blank: true,
            length: 500,
        })
        .advance_time(4_000)
        .inject_fault(power_off_fault(0, 3_000))
        .advance_time(15_000);
    assert_transcript(
        "witness_blank_then_alone",
        "The witness loses its disk while the pair is not in sync.",
        &transcript,
    );
}
