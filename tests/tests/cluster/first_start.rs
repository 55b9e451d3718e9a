//! Nobody leads until the operator names the good side; then they serve, replicate, stop and start. Where the good files are on the
//! other node, that is said first; and whatever gives way is kept.

use crate::{LIMIT, WORK};
use serde_json::{Value, json};
use std::fs;
use tests::cluster::site::SOON;
use tests::cluster::{MODULE, Node, Setup, Site};
use tests::lab::scenario;

#[test]
fn the_operator_names_the_good_side_once() {
    scenario("c-first", LIMIT, |lab| {
        let mut site = Site::prepare(lab, Setup::default());
        site.nodes.iter_mut().for_each(Node::start_daemon);
        site.nodes[0].order("start", json!({}));
        for node in &site.nodes {
            let shown = node.wait("waiting for the first start", SOON, |shown| {
                shown["reason_code"] == "first_start"
            });
            assert_eq!(shown["data"], "", "what never was a copy is not a bad one");
        }
        site.nodes[1].order("promote", json!({ "accept": "first" }));
        site.wait_roles(1);
        let clients = site.clients("c-first");
        clients.wait_more(300, WORK);
        let notes = clients.stop();
        site.stop_everywhere();
        site.must_be_equal();
        // The name of the good side is not needed again.
        site.nodes[0].order("start", json!({}));
        // Both have everything: who asks first leads.
        let leader = site.wait_leader();
        site.wait_roles(leader);
        site.must_hold(leader, &notes);
        site.finish(&notes);
    });
}

/// Both nodes tell the same of what is kept: trees on `b`, so many.
fn kept(site: &Site, count: usize) -> Value {
    let there = |shown: &Value| {
        let trees = shown["kept"]
            .as_array()
            .filter(|trees| trees.len() == count);
        trees.is_some_and(|trees| {
            trees
                .iter()
                .all(|tree| tree["node"] == "b" && tree["moving"].is_null())
        })
    };
    site.nodes
        .iter()
        .map(|node| node.wait("knowing what is kept", SOON, there)["kept"].take())
        .last()
        .expect("there are two")
}

/// Typed on the wrong node, it replaced the good files by nothing in 1.5 s, and kept none of them.
#[test]
fn the_wrong_side_is_refused_and_what_gives_way_is_kept() {
    scenario("c-wrong-side", LIMIT, |lab| {
        let mut site = Site::prepare(lab, Setup::default());
        let good = site.nodes[1].bare();
        fs::create_dir(good.join("deep")).expect("create a directory");
        fs::write(good.join("deep/one"), "the only copy").expect("write a file");
        fs::write(good.join("two"), "of it").expect("write a file");
        site.nodes.iter_mut().for_each(Node::start_daemon);
        site.nodes[0].order("start", json!({}));
        for node in &site.nodes {
            node.wait("waiting for the first start", SOON, |shown| {
                shown["reason_code"] == "first_start"
            });
        }
        let (code, told) = site.nodes[0].try_operate(["promote", MODULE, "--accept", "first"]);
        assert_eq!(code, Some(3), "{told}");
        for words in [
            "a: no files",
            "b: 2 files, 18 B",
            "--node b --accept first`",
            "--node a --accept first --replace b`",
        ] {
            assert!(told.contains(words), "`{words}` is missing: {told}");
        }
        assert_eq!(
            fs::read_to_string(good.join("deep/one")).expect("untouched"),
            "the only copy"
        );

        site.nodes[0].operate(["promote", MODULE, "--accept", "first", "--replace", "b"]);
        site.wait_roles(0);
        assert!(!good.join("two").exists());
        let trees = kept(&site, 1);
        assert_eq!(
            (&trees[0]["files"], &trees[0]["whole"]),
            (&json!(2), &json!(true))
        );
        let id = trees[0]["id"].as_str().expect("a name").to_owned();
        // From the other node's command line.
        let place = site.nodes[1].host.dir.join("old");
        let told = site.nodes[0].operate([
            "kept",
            MODULE,
            "export",
            &id,
            place.to_str().expect("a plain name"),
        ]);
        assert!(told.contains("on b holds everything"), "{told}");
        assert_eq!(
            fs::read_to_string(place.join("deep/one")).expect("copied"),
            "the only copy"
        );
        // Also while nothing runs.
        site.stop_everywhere();
        kept(&site, 1);
        let told = site.nodes[0].operate(["kept", MODULE]);
        assert!(told.contains(&id) && told.contains("on b"), "{told}");
        site.nodes[0].order("start", json!({}));
        let leader = site.wait_leader();
        site.wait_roles(leader);
        site.nodes[0].operate(["kept", MODULE, "remove", &id]);
        kept(&site, 0);
        site.stop_everywhere();
        site.must_be_equal();
    });
}
