//! A server dies for good. Another one takes its name, with an empty disk, and gets a first copy while the application goes on.
//! Then the former disk comes back with its former configuration: it is refused, serves nothing, and is left as it is.

use crate::{LIMIT, WORK};
use serde_json::{Value, json};
use tests::cluster::site::SOON;
use tests::cluster::{MODULE, Setup, Site, Watch, holder};
use tests::engine::wait_for;
use tests::files::copy_tree;
use tests::lab::scenario;
use tests::tree::{Ignore, differences};

/// The server that is in now starts, with what its disk holds, under the configuration of the other node.
fn joins(site: &mut Site, watch: &Watch) {
    site.boot(0);
    site.copy_configuration(0);
    watch.back(0, site.nodes[0].host.first_process());
    site.nodes[0].start_daemon();
    site.nodes[0].order_here("start");
    site.wait_roles(1);
    // Both run the same file, the one that was told of the new server without a restart.
    let same = || {
        site.nodes.iter().all(|node| {
            node.ask("status", &json!({}))
                .is_ok_and(|status| one_digest(&status))
        })
    };
    assert!(
        wait_for(SOON, || same().then_some(())).is_some(),
        "{:#}",
        site.nodes[1].ask("status", &json!({})).unwrap_or_default()
    );
}

fn one_digest(status: &Value) -> bool {
    status["nodes"].as_array().is_some_and(|nodes| {
        nodes
            .iter()
            .all(|node| node["config_digest"] == nodes[0]["config_digest"])
    })
}

fn dies(site: &mut Site, watch: &Watch, label: &str) {
    watch.excuse(0);
    site.power_off(0);
    site.take_disk(0, label);
    site.nodes[1].wait_phase("Alone", SOON);
}

fn is_refused(shown: &Value) -> bool {
    shown["reason_code"] == "replaced"
        && shown["state"] == "WAIT"
        && shown["reason"]
            .as_str()
            .is_some_and(|why| why.contains("as node a on 20"))
}

fn serves_nothing(site: &Site) {
    let node = &site.nodes[0];
    assert_eq!(node.engine(), None, "{:#}", node.shown());
    leads_nothing(site);
}

/// It may ask now and then whether it is taken as secondary.
fn leads_nothing(site: &Site) {
    let node = &site.nodes[0];
    let shown = node.shown();
    assert!(
        node.application().is_none() && shown["state"] != "ALONE" && shown["state"] != "PRIM",
        "{shown:#}"
    );
    assert!(!holder::has(
        node.host.first_process(),
        site.virtual_address()
    ));
}

fn a_server_is_replaced(name: &'static str, setup: Setup) {
    let witness = setup.witness;
    scenario(name, LIMIT * 2, move |lab| {
        let mut site = Site::in_sync(lab, setup);
        let (clients, watch) = (site.clients(name), site.watch());
        clients.wait_by("a", 300, WORK);
        let why = site.nodes[1]
            .ask("node-replace", &json!({ "node": "a" }))
            .expect_err("its server is there");
        assert!(why.contains("its daemon answers"), "{why}");
        crate::console::make_user(&site, 1);
        dies(&mut site, &watch, "former");
        clients.wait_by("b", 300, WORK);
        let application = site.nodes[1].application();
        let told = site.nodes[1].operate(["node", "replace", "a"]);
        assert!(
            told.contains("a is replaced") && told.contains(&format!("mirrors {MODULE}")),
            "{told}"
        );

        assert!(!site.nodes[0].host.dir.join("config/users.toml").exists());
        joins(&mut site, &watch);
        crate::console::wait_user(&site, 0);
        clients.wait_by("b", 200, WORK);
        assert!(site.nodes[0].codes().contains(&"in_sync".to_owned()));
        dies(&mut site, &watch, "next");

        // It led when it died, and thinks that it never stopped.
        site.put_disk(0, "former");
        let before = lab.dir.join("before");
        copy_tree(&site.nodes[0].bare(), &before);
        site.boot(0);
        site.nodes[0].boots = 1;
        watch.back(0, site.nodes[0].host.first_process());
        if witness {
            // Nobody tells it but the witness, which knows what went on without it.
            site.cut_between(0, true);
            site.nodes[0].start_daemon();
            site.nodes[0].wait("refused by the witness", SOON, |shown| {
                shown["data"] == "outdated" && shown["state"] == "WAIT"
            });
            serves_nothing(&site);
            site.cut_between(0, false);
        } else {
            site.nodes[0].start_daemon();
        }
        site.nodes[0].wait("told that it was replaced", SOON, is_refused);
        serves_nothing(&site);
        site.nodes[1].wait("seen there", SOON, |_| {
            site.nodes[1]
                .codes()
                .contains(&"replaced_returned".to_owned())
        });
        assert!(site.nodes[0].codes().contains(&"replaced".to_owned()));
        let why = site.nodes[0]
            .ask(
                "promote",
                &json!({ "module": MODULE, "node": "a", "accept": "outdated" }),
            )
            .expect_err("replaced");
        assert!(
            why.contains("no promotion: this server was replaced"),
            "{why}"
        );
        // Also where nobody can tell it again.
        site.plug(0, false);
        site.nodes[0].kill_daemon();
        site.nodes[0].start_daemon();
        site.nodes[0].wait("still knowing it", SOON, is_refused);
        serves_nothing(&site);
        clients.wait_by("b", 200, WORK);
        let found = differences(&before, &site.nodes[0].bare(), &Ignore::default());
        assert!(
            found.is_empty(),
            "the former disk was changed:\n{}",
            found.join("\n")
        );
        watch.excuse(0);
        site.power_off(0);
        site.take_disk(0, "former");

        // Under the new configuration the former disk is no copy either.
        site.put_disk(0, "former");
        site.boot(0);
        site.copy_configuration(0);
        watch.back(0, site.nodes[0].host.first_process());
        site.nodes[0].start_daemon();
        let refused = |_: &Value| {
            site.nodes[0]
                .order("log", json!({ "count": 1000 }))
                .to_string()
                .contains("this disk was replaced")
        };
        site.nodes[0].wait("refused by its disk", SOON, refused);
        leads_nothing(&site);
        let found = differences(&before, &site.nodes[0].bare(), &Ignore::default());
        assert!(
            found.is_empty(),
            "the former disk was changed:\n{}",
            found.join("\n")
        );
        watch.excuse(0);
        site.power_off(0);
        site.take_disk(0, "former");

        // What changed is enough for the one that has its place.
        site.put_disk(0, "next");
        joins(&mut site, &watch);
        clients.wait_by("b", 200, WORK);
        assert_eq!(
            site.nodes[1].application(),
            application,
            "the application was stopped"
        );
        assert_eq!(clients.tally().by.len(), 2);
        site.judge(1, clients, Some(watch));
    });
}

#[test]
fn without_a_quorum() {
    a_server_is_replaced("c-replaced", Setup::default());
}

#[test]
fn with_a_witness() {
    a_server_is_replaced(
        "c-replaced-witness",
        Setup {
            witness: true,
            ..Setup::default()
        },
    );
}
