//! Measures a system for `benches/system`. It asserts no time, and is no part of any tier.

use super::super::{Client, Pair, SCENARIO_TIMEOUT, run_with_timeout};
use super::{IMAGE, PROTECT, assert_has_numbers, install, install_database_and_web_server};
use std::sync::Arc;
use tests::lab::Lab;

const ROUNDS: usize = 5;
const PGBENCH_SECONDS: &str = "10";

/// Adds a second database on port 5433, in an ordinary volume.
const ADD_ORDINARY_MODULE: &str = "set -e; data=/var/lib/postgresql/15/plain
pg_createcluster --start-conf=manual -p 5433 -o listen_addresses='*' 15 plain
cp /etc/postgresql/15/main/pg_hba.conf /etc/postgresql/15/plain
understudy volume create plain data --size 2GiB --from $data --nodes node1,node2
printf '[application]\nunits = [\"postgresql@15-plain.service\"]\n' \
    >> /etc/understudy/modules/plain/module.toml
understudy config apply --yes; understudy promote plain --accept first";

#[test]
#[ignore = "a benchmark; run benches/system"]
fn measure() {
    run_with_timeout("system-speed", IMAGE, 2 * SCENARIO_TIMEOUT, |lab, image| {
        let mut pair = Pair::set_up_without_module(lab, image);
        let _witness = pair.add_witness(lab);
        install_database_and_web_server(&pair.nodes[0]);
        install(&pair.nodes[1], "postgresql-common");
        pair.nodes[0].run_shell_command(ADD_ORDINARY_MODULE);
        pair.nodes[0].run_shell_command(&format!("{PROTECT} --no-test"));

        compare_throughput(&pair);
        pair.nodes[0].run_shell_command("understudy stop plain");
        measure_outages(lab, &mut pair);
    });
}

fn report(name: &str, mut samples: Vec<f64>) {
    samples.sort_by(f64::total_cmp);
    let median = samples[samples.len() / 2];
    eprintln!("RESULT {name}: median {median:.2} of {samples:.2?}");
}

fn compare_throughput(pair: &Pair) {
    let run_pgbench = |port, options: &[&str]| {
        let server = ["pgbench", "-h", "10.0.0.1", "-U", "postgres", "-p", port];
        pair.hub.run([&server, options, &["postgres"]].concat())
    };
    let measure_rate = |port| {
        let output = run_pgbench(port, &["-c", "8", "-j", "2", "-T", PGBENCH_SECONDS]);
        let (_, rest) = output.split_once("tps = ").unwrap();
        rest.split(' ').next().unwrap().parse::<f64>().unwrap()
    };

    let ports = ["5432", "5433"];
    for port in ports {
        run_pgbench(port, &["-i", "-s", "10"]);
    }
    pair.nodes[0].run_shell_command("understudy sync box && understudy sync plain");

    let rates = [(); ROUNDS].map(|()| ports.map(measure_rate));
    report("pgbench in a system, tps", rates.map(|it| it[0]).into());
    report("pgbench in a volume, tps", rates.map(|it| it[1]).into());
    report("ratio", rates.map(|it| it[0] / it[1]).into());
}

fn measure_outages(lab: &Arc<Lab>, pair: &mut Pair) {
    let checkpoint = [
        "psql",
        "-h",
        "10.0.0.100",
        "-U",
        "postgres",
        "-c",
        "CHECKPOINT",
    ];
    pair.hub.run(checkpoint);
    let client = Client::start(&pair.hub);
    let (mut switchovers, mut failovers) = (Vec::new(), Vec::new());

    for _ in 0..ROUNDS {
        client.wait_for_more_acks();
        client.take_longest_gap();
        pair.nodes[0].run_shell_command("understudy swap box");
        pair.wait_in_sync(1);
        client.wait_for_more_acks();
        switchovers.push(client.take_longest_gap().as_secs_f64());

        pair.nodes[1].cut_power();
        client.wait_for_more_acks();
        failovers.push(client.take_longest_gap().as_secs_f64());
        pair.restore_power(lab, 1);
        pair.wait_in_sync(0);
    }

    assert_has_numbers(pair, "10.0.0.100", &client.stop());
    report("switchover, s", switchovers);
    report("failover, s", failovers);
}
