//! Cross-compiles the workspace for arm64, and runs a witness under qemu-user. The engine is not
//! run there, because qemu-user lacks system calls that it uses.

use std::path::Path;
use std::process::Command;
use std::time::Duration;
use testbed::SlowSuite;
use tests::cluster::{Setup, Site};
use tests::engine::EngineBuilder;
use tests::lab::run_scenario;

const ARM64: SlowSuite = SlowSuite {
    name: "arm64",
    files: &[
        "/usr/bin/aarch64-linux-gnu-gcc",
        "/usr/bin/qemu-aarch64",
        "target/tools/rust-arm64/ready",
    ],
};
const LIMIT: Duration = Duration::from_secs(300);
const WORK_TIMEOUT: Duration = Duration::from_secs(60);

fn run_cargo_for_arm64(subcommand: &str) {
    let status = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/cargo-arm64"))
        .arg(subcommand)
        .status()
        .expect("run tests/cargo-arm64");
    assert!(status.success(), "tests/cargo-arm64 {subcommand}: {status}");
}

#[test]
fn workspace_compiles_for_arm64() {
    if ARM64.should_run() {
        run_cargo_for_arm64("check-all");
    }
}

/// The nodes are native, so this also shows that both architectures use the same wire format.
#[test]
fn arm64_witness_grants_a_failover() {
    if !ARM64.should_run() {
        return;
    }
    run_cargo_for_arm64("build-program");
    run_scenario("arm64-witness", LIMIT, |lab| {
        let setup = Setup {
            witness: true,
            ..Setup::default()
        };
        let mut site = Site::create_without_starting(lab, setup);
        site.kill_witness();
        let program = Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("../target/arm64/aarch64-unknown-linux-gnu/debug/understudy");
        let listen = format!("{}:7409", site.host_address(9));
        let mut command = EngineBuilder::for_program(&site.hub, "qemu-aarch64", "arm64-witness")
            .args(["-L", "/usr/aarch64-linux-gnu"])
            .args([program])
            .args(["witness", "--json", "--listen", &listen]);
        for name in ["config", "keys", "run", "state"] {
            command = command
                .args([format!("--{name}")])
                .args([site.hub.dir.join(name)]);
        }
        let witness = command.spawn();
        witness.wait_ready();

        site.perform_first_start();
        let clients = site.start_clients("arm64-witness");
        clients.wait_for_acks_from("a", 100, WORK_TIMEOUT);
        // Without the primary's consent, only the witness can permit the promotion.
        site.power_off(0);
        clients.wait_for_acks_from("b", 100, WORK_TIMEOUT);
        site.power_on(0);
        site.wait_in_sync_with_primary(1);
        site.stop_and_assert_no_data_loss(1, clients, None);
    });
}
