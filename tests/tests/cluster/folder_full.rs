//! A folder of the daemon's own is full. First the run directories of both nodes are full, to the last byte, and nobody reads what
//! daemons and witness log. Then one node is lost, and then the other: whoever is left serves. A line that could not be written
//! stopped the module for good, and an engine could not be started.

use crate::{LIMIT, WORK};
use serde_json::json;
use tests::cluster::node::fill;
use tests::cluster::{Setup, Site};
use tests::engine::{closed_pipe, full_disk};
use tests::lab::scenario;

#[test]
fn whoever_is_left_serves() {
    scenario("c-run-full", LIMIT, |lab| {
        let mut site = Site::prepare(
            lab,
            Setup {
                witness: true,
                ..Setup::default()
            },
        );
        site.nodes.iter().for_each(|node| node.small_run());
        site.nodes[0].log = Some(full_disk);
        site.nodes[1].log = Some(closed_pipe);
        site.first_start();
        site.nodes.iter().for_each(|node| node.fill_run());
        let (text, (code, check)) = (
            site.nodes[0].operate(["status"]),
            site.nodes[0].try_operate(["status", "--check"]),
        );
        assert!(text.contains("run is nearly full"), "{text}");
        assert!(
            code == Some(1) && check.contains("run is nearly full"),
            "{code:?} {check}"
        );

        let (clients, watch) = (site.clients("c-run-full"), site.watch());
        clients.wait_by("a", 200, WORK);
        watch.excuse(1);
        site.power_off(1);
        site.nodes[0].wait_phase("Alone", WORK);
        clients.wait_by("a", 200, WORK);
        site.boot(1);
        watch.back(1, site.nodes[1].host.first_process());
        site.nodes[1].small_run();
        site.nodes[1].start_daemon();
        site.wait_roles(0);

        site.nodes[1].fill_run();
        watch.excuse(0);
        site.power_off(0);
        clients.wait_by("b", 200, WORK);
        site.boot(0);
        watch.back(0, site.nodes[0].host.first_process());
        site.nodes[0].start_daemon();
        site.wait_roles(1);
        site.judge(1, clients, Some(watch));
    });
}

/// The number of a daemon's last start, as its disk has it.
fn epoch(site: &Site, which: usize) -> u64 {
    let host = &site.nodes[which].host;
    std::fs::read_to_string(host.view(&host.dir.join("state/epoch")))
        .expect("read")
        .trim()
        .parse()
        .expect("a number")
}

/// The same of the state directories, the witness' included, which are as full after each boot. An operator's order was forgotten by
/// then, and the witness, which could write nothing, let nobody go on.
#[test]
fn whoever_is_left_serves_without_a_state_directory() {
    scenario("c-state-full", LIMIT, |lab| {
        let mut site = Site::prepare(
            lab,
            Setup {
                witness: true,
                ..Setup::default()
            },
        );
        site.kill_witness();
        let memory = site.hub.small_disk("state", "ext4", 8);
        site.start_witness();
        site.nodes.iter().for_each(|node| node.small_state());
        site.first_start();
        site.nodes.iter().for_each(|node| node.fill("state"));
        fill(&site.hub.view(&memory));
        let text = site.nodes[0].operate(["status"]);
        assert!(text.contains("state is nearly full"), "{text}");

        let (clients, watch) = (site.clients("c-state-full"), site.watch());
        clients.wait_by("a", 200, WORK);
        for (lost, left) in [(1, 0), (0, 1)] {
            let before = epoch(&site, lost);
            watch.excuse(lost);
            site.power_off(lost);
            clients.wait_by(["a", "b"][left], 200, WORK);
            site.nodes[left].wait_phase("Alone", WORK);
            site.boot(lost);
            watch.back(lost, site.nodes[lost].host.first_process());
            site.nodes[lost].small_state();
            site.nodes[lost].start_daemon();
            site.wait_roles(left);
            assert!(
                epoch(&site, lost) > before,
                "this start is not counted: with a clock that steps back the next one would seem older"
            );
        }
        site.nodes[1].order("swap", json!({}));
        site.wait_roles(0);
        site.nodes[1].order_here("stop");
        site.nodes[0].wait_phase("Alone", WORK);
        watch.excuse(1);
        site.power_off(1);
        site.boot(1);
        watch.back(1, site.nodes[1].host.first_process());
        site.nodes[1].small_state();
        site.nodes[1].start_daemon();
        site.nodes[1].wait_state("STOP", WORK);
        site.nodes[1].order_here("start");
        site.wait_roles(0);
        clients.wait_by("a", 200, WORK);
        // With room again, what happens is recorded behind what could not be.
        let state = site.nodes[0]
            .host
            .view(&site.nodes[0].host.dir.join("state"));
        std::fs::remove_file(state.join("filler")).expect("make room");
        site.nodes[0].order("swap", json!({}));
        site.wait_roles(1);
        assert!(
            site.nodes[0].codes().iter().any(|code| code == "in_sync"),
            "{:?}",
            site.nodes[0].codes()
        );
        site.judge(1, clients, Some(watch));
    });
}
