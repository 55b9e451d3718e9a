//! The disk of one node is full in the middle of load. The primary's: the application gets the error, and both copies stay
//! equal. The secondary's: it is dropped with a reason, and is brought up to date when there is room.

use crate::{LIMIT, WORK};
use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use tests::cluster::site::SOON;
use tests::cluster::{Setup, Site};
use tests::lab::scenario;

const SMALL: u64 = 96;

#[test]
fn of_the_primary() {
    scenario("c-full-primary", LIMIT, |lab| {
        let site = Site::in_sync(
            lab,
            Setup {
                small_disk: Some((0, SMALL)),
                ..Setup::default()
            },
        );
        let (clients, watch) = (site.clients("c-full-primary"), site.watch());
        clients.wait_by("a", 200, WORK);
        let application = site.nodes[0].application();
        let name = site.nodes[0].seen().join("filler");
        let mut filler = File::create(&name).expect("create");
        let mut block = vec![7; 1 << 20];
        // To the last block: what is left would let small files go on.
        while !block.is_empty() {
            match filler.write_all(&block) {
                Ok(()) => {}
                Err(why) => {
                    assert_eq!(why.kind(), ErrorKind::StorageFull, "{why}");
                    block.truncate(block.len() / 2);
                }
            }
        }
        drop(filler);
        // What needs no room is done and acknowledged all the same; nobody takes the lead away.
        assert_eq!(
            site.nodes[0].shown()["phase"],
            "Prim",
            "{:#}",
            site.nodes[0].shown()
        );
        fs::write(site.nodes[0].seen().join("one more"), vec![1; 1 << 20])
            .expect_err("there is no room");
        fs::remove_file(&name).expect("room can be made");
        clients.wait_by("a", 300, WORK);
        site.wait_roles(0);
        assert_eq!(
            site.nodes[0].application(),
            application,
            "the application was stopped"
        );
        assert!(
            !site.nodes[0].codes().contains(&"degraded".to_owned()),
            "the primary's error dropped the secondary"
        );
        site.judge(0, clients, Some(watch));
    });
}

#[test]
fn of_the_secondary() {
    scenario("c-full-secondary", LIMIT, |lab| {
        let site = Site::in_sync(
            lab,
            Setup {
                small_disk: Some((1, SMALL)),
                ..Setup::default()
            },
        );
        let (clients, watch) = (site.clients("c-full-secondary"), site.watch());
        clients.wait_by("a", 200, WORK);
        let application = site.nodes[0].application();
        let name = site.nodes[0].seen().join("big");
        fs::write(&name, vec![7; 128 << 20]).expect("the primary has room");
        let full = |shown: &serde_json::Value| {
            let told = shown["reason"].as_str().unwrap_or_default();
            shown["phase"] == "Alone" && (told.contains("full") || told.contains("space"))
        };
        let shown = site.nodes[0].wait("alone, and telling why", SOON, full);
        assert_eq!(shown["can_fail_over"]["now"], false, "{shown:#}");
        clients.wait_by("a", 300, WORK);
        fs::remove_file(&name).expect("room is made");
        site.wait_roles(0);
        clients.wait_by("a", 200, WORK);
        assert_eq!(
            site.nodes[0].application(),
            application,
            "the application was stopped"
        );
        assert_eq!(clients.tally().by.len(), 1, "only the primary acknowledged");
        site.judge(0, clients, Some(watch));
    });
}
