//! `verify --repair --source` in a cluster, while clients write.

use crate::{LIMIT, WORK};
use serde_json::Value;
use std::fs;
use std::path::Path;
use tests::cluster::site::SOON;
use tests::cluster::{MODULE, Setup, Site};
use tests::files::{pattern, rot};
use tests::lab::scenario;

const SIZE: usize = 200_000;

/// Runs `verify --json` on a node, and returns its exit code and its result.
fn verify(site: &Site, node: usize, options: &[&str]) -> (Option<i32>, Value) {
    let (code, text) =
        site.nodes[node].try_operate([&["verify", MODULE, "--json"], options].concat());
    let result = serde_json::from_str(text.lines().next().unwrap_or_default());
    (code, result.unwrap_or_else(|_| panic!("{text}")))
}

/// Returns the versions of the file `name` in the conflict copies that `kept` lists on `node`.
fn preserved(site: &Site, node: usize, name: &str) -> Vec<Vec<u8>> {
    let listed = site.nodes[0].operate(["kept", MODULE, "--json"]);
    let listed: Value = serde_json::from_str(&listed).expect("JSON");
    let node = &site.nodes[node];
    let mut versions = Vec::new();
    for copy in listed["kept"].as_array().expect("a list") {
        let tree = Path::new(".understudy/kept").join(copy["id"].as_str().expect("an ID"));
        let read = |dir: &Path| fs::read(dir.join(&tree).join("tree").join(name)).ok();
        if copy["node"] == node.name {
            versions.extend(node.all_bare().iter().filter_map(|dir| read(dir)));
        }
    }
    versions
}

#[test]
fn repair_from_the_secondary_swaps_and_loses_nothing() {
    scenario("c-repair-source", LIMIT, |lab| {
        let site = Site::in_sync(lab, Setup::default());
        fs::write(site.nodes[0].seen().join("victim"), pattern(SIZE)).expect("write");
        site.nodes[0].operate(["sync", MODULE]);
        let rotten = rot(&site.nodes[0].bare().join("victim"), 70_000);
        let (clients, watch) = (site.clients("c-repair-source"), site.watch());
        clients.wait_by("a", 100, WORK);

        let (code, text) = site.nodes[1].try_operate(["verify", MODULE]);
        assert_eq!(code, Some(5), "{text}");
        assert!(text.contains("--repair --source b"), "{text}");
        site.nodes[1].wait("aware of the difference", SOON, |shown| {
            shown["nodes"][0]["unrepaired_differences"].is_u64()
        });
        let (code, text) = site.nodes[1].try_operate(["status", "--check"]);
        assert!(code == Some(1) && text.contains("differ"), "{text}");
        let unknown = ["verify", MODULE, "--repair", "--source", "c"];
        assert_eq!(site.nodes[0].try_operate(unknown).0, Some(2));
        let (code, result) = verify(&site, 0, &["--repair", "--source", "b", "--dry-run"]);
        assert_eq!(
            (code, result["swap"].as_bool()),
            (Some(5), Some(true)),
            "{result}"
        );
        assert_eq!(site.nodes[0].state(), "PRIM");
        assert!(preserved(&site, 0, "victim").is_empty());

        let (code, result) = verify(&site, 0, &["--repair", "--source", "b"]);
        assert_eq!(
            (code, result["left_count"].as_u64()),
            (Some(5), Some(0)),
            "{result}"
        );
        assert_eq!(result["conflict_copies"][0]["node"], "a", "{result}");
        site.wait_roles(1);
        for dir in [site.nodes[1].seen(), site.nodes[0].bare()] {
            assert!(fs::read(dir.join("victim")).expect("read") == pattern(SIZE));
        }
        assert!(preserved(&site, 0, "victim").contains(&rotten));

        // Equal copies need no swap.
        assert_eq!(verify(&site, 1, &["--repair", "--source", "a"]).0, Some(0));
        assert_eq!(site.nodes[1].state(), "PRIM");
        clients.wait_by("b", 100, WORK);
        site.judge(1, clients, Some(watch));
    });
}

/// The files are recent, so any restart of the sessions overwrites them. The repair of the small
/// directory must not restart them before the large one has been compared and preserved.
#[test]
fn repair_of_several_directories_preserves_all_before_it_overwrites_any() {
    scenario("c-repair-dirs", LIMIT, |lab| {
        let setup = Setup {
            directories: 2,
            ..Setup::USUAL
        };
        let site = Site::in_sync(lab, setup);
        let files = [("small", SIZE), ("large", 8 << 20)];
        let primary = &site.nodes[0];
        for (dir, (name, size)) in primary.all_seen().iter().zip(files) {
            fs::write(dir.join(name), pattern(size)).expect("write");
        }
        primary.operate(["sync", MODULE]);
        for (dir, (name, size)) in primary.all_bare().iter().zip(files) {
            rot(&dir.join(name), size - 10);
        }

        let (code, result) = verify(&site, 1, &["--repair", "--max-rate", "16MiB/s"]);
        assert_eq!(
            (code, result["left_count"].as_u64()),
            (Some(5), Some(0)),
            "{result}"
        );
        assert_eq!(result["source"], "a");
        for (name, size) in files {
            assert!(preserved(&site, 1, name) == [pattern(size)], "{name}");
        }
        site.wait_roles(0);
        site.nodes[1].operate(["resync", MODULE, "--full"]);
        site.wait_roles(0);
        site.stop_everywhere();
        site.must_be_equal();
    });
}

/// The comparison after the swap takes longer than `settle`.
#[test]
fn failback_waits_for_a_repair_from_the_other_node() {
    scenario("c-repair-failback", LIMIT, |lab| {
        let setup = Setup {
            failback: true,
            times: "settle = \"3s\"",
            ..Setup::USUAL
        };
        let site = Site::in_sync(lab, setup);
        let content = pattern(6 << 20);
        fs::write(site.nodes[0].seen().join("victim"), &content).expect("write");
        site.nodes[0].operate(["sync", MODULE]);
        rot(&site.nodes[0].bare().join("victim"), 70_000);

        let options = ["--repair", "--source", "b", "--max-rate", "1MiB/s"];
        let (code, result) = verify(&site, 0, &options);
        assert_eq!(
            (code, result["left_count"].as_u64()),
            (Some(5), Some(0)),
            "{result}"
        );
        site.wait_roles(0);
        assert!(site.nodes[1].codes().contains(&"failback".to_owned()));
        assert!(fs::read(site.nodes[0].seen().join("victim")).expect("read") == content);
    });
}
