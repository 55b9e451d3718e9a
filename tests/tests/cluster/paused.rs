//! Everything on the primary's host stands still for long, and wakes after the other node took over: nothing more is
//! acknowledged there, and its address goes away.

use crate::{LIMIT, WORK};
use tests::cluster::{Setup, Site};
use tests::lab::scenario;

use serde_json::Value;
use std::fs;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tests::cluster::client::once;
use tests::cluster::site::THREADS;
use tests::cluster::till::Order;
use tests::cluster::{Node, holder};
use tests::engine::wait_for;
use tests::ledger::Register;

#[test]
fn a_primary_that_wakes_late_acknowledges_nothing() {
    wakes_late(
        "c-paused",
        Setup {
            witness: true,
            ..Setup::default()
        },
        |_| (),
        |_| (),
    );
}

/// The etcd that let the other node take over is put back to when both were in sync, and the one that wakes hears nobody else.
#[test]
fn nor_by_the_word_of_an_old_snapshot() {
    let snapshot = Arc::new(OnceLock::new());
    let saved = snapshot.clone();
    let save = move |site: &mut Site| {
        let etcd = site.etcd.as_ref().expect("it is the quorum");
        let memory = etcd.control(
            &site.hub,
            &["get", "--print-value-only", "understudy/lab/memory"],
        );
        let memory: Value = serde_json::from_str(&memory).expect("it is JSON");
        let _ = saved.set(etcd.save(&site.hub));
        // Each start of a daemon is noted, as every half minute is.
        site.nodes[0].end_daemon();
        site.nodes[0].start_daemon();
        let count = site.nodes[0].host.dir.join("state/etcd-count");
        let noted = || {
            fs::read_to_string(&count)
                .ok()?
                .trim()
                .parse::<u64>()
                .ok()
                .filter(|count| Some(*count) > memory["count"].as_u64())
        };
        assert!(wait_for(WORK, noted).is_some(), "nothing is noted");
        site.wait_roles(0);
    };
    let put_back = move |site: &mut Site| {
        site.cut_between(0, true);
        let etcd = site.etcd.as_mut().expect("it is the quorum");
        etcd.put_back(&site.hub, snapshot.get().expect("it was saved"));
    };
    wakes_late(
        "c-paused-etcd",
        Setup {
            witness: true,
            etcd: true,
            ..Setup::default()
        },
        save,
        put_back,
    );
}

fn wakes_late(
    name: &'static str,
    setup: Setup,
    before: impl FnOnce(&mut Site) + Send + 'static,
    meanwhile: impl FnOnce(&mut Site) + Send + 'static,
) {
    scenario(name, LIMIT, move |lab| {
        let mut site = Site::in_sync(lab, setup);
        before(&mut site);
        let (clients, watch) = (site.clients(name), site.watch());
        clients.wait_by("a", 200, WORK);
        watch.excuse(0);
        site.nodes[0].freeze();
        clients.wait_by("b", 200, WORK);
        meanwhile(&mut site);
        // A client of its own that was late as well: it must not hear a yes from the one that wakes.
        let order = Order {
            number: 1,
            register: Register::Log(THREADS),
            version: 1,
            removes: false,
            sync: false,
        };
        let (hub, own) = (site.hub.first_process(), site.own_socket(0));
        let late = std::thread::spawn(move || {
            (0..60)
                .filter_map(|_| {
                    let answer = once(hub, own, order);
                    std::thread::sleep(Duration::from_millis(20));
                    answer.ok()
                })
                .next()
        });
        site.nodes[0].thaw();
        assert_eq!(
            late.join().expect("asking does not panic"),
            None,
            "acknowledged after the other node took over"
        );
        site.cut_between(0, false);
        let gone = || {
            (!holder::has(site.nodes[0].host.first_process(), site.virtual_address())).then_some(())
        };
        assert!(wait_for(WORK, gone).is_some(), "the address is still there");
        watch.back(0, site.nodes[0].host.first_process());
        site.wait_roles(1);
        clients.wait_by("b", 200, WORK);
        let notes = clients.stop();
        watch.stop().must_be_one();
        site.must_hold(1, &notes);
        site.nodes.iter().for_each(|node: &Node| {
            assert!(node.daemon().is_some(), "{}: its daemon is gone", node.name)
        });
        site.finish(&notes);
    });
}
