//! From two bare machines and a third to a module that fails over, with what a person types and nothing else: no file is copied by hand.
//! The daemon of the first node runs from the beginning, and learns of each machine that joins.

use crate::LIMIT;
use serde_json::json;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use tests::cluster::site::SOON;
use tests::cluster::{MODULE, Setup, Site};
use tests::engine::{Start, wait_for};
use tests::lab::scenario;

#[test]
fn machines_join_by_invitation() {
    scenario("c-joining", LIMIT, |lab| {
        let data = lab.dir.join("data");
        let mut site =
            Site::for_template(lab, Setup::default(), vec![data.clone()], Box::new(|_| ()));
        let configs = [0, 1].map(|which: usize| site.nodes[which].host.dir.join("config"));
        configs
            .iter()
            .for_each(|config| fs::remove_dir(config).expect("a machine without a configuration"));
        let address = format!("a={}", site.address(1));
        site.nodes[0].operate(["init", "--name", "demo", "--node", &address]);
        site.nodes[0].start_daemon();
        crate::console::make_user(&site, 0);

        // A wrong code first, as people do.
        let invitation = site.nodes[0].invite(&[]);
        let mut mistyped = invitation.command.clone();
        let digits = mistyped.pop().expect("the code is last");
        mistyped.push(
            if digits == "0000-0000" {
                "0000-0001"
            } else {
                "0000-0000"
            }
            .into(),
        );
        let (code, told) = site.nodes[1].try_operate(&mistyped);
        assert!(
            code == Some(3) && told.contains("the code is wrong") && !configs[1].exists(),
            "{told}"
        );
        site.nodes[1].join(&invitation);
        let said = invitation.end();
        assert!(
            said.contains("wrong_code") && said.contains("\"name\":\"b\""),
            "{said}"
        );
        site.nodes[1].start_daemon();

        // The running daemon has begun anew with all of them: the same process, the same file.
        for file in ["cluster.toml", "cluster.key"] {
            let [one, other] = [0, 1]
                .map(|which: usize| fs::read(configs[which].join(file)).expect("it is on both"));
            assert!(one == other, "{file} differs");
        }
        assert_eq!(
            fs::metadata(configs[1].join("cluster.key"))
                .expect("there")
                .permissions()
                .mode()
                & 0o777,
            0o600
        );
        let both = wait_for(SOON, || {
            let status = site.nodes[0].ask("status", &json!({})).ok()?;
            let heard = status["nodes"]
                .as_array()?
                .iter()
                .filter(|node| node["reachable"] == true)
                .count();
            (heard == 2).then_some(())
        });
        assert!(
            both.is_some(),
            "{:#}",
            site.nodes[0].ask("status", &json!({})).unwrap_or_default()
        );
        crate::console::wait_user(&site, 1);

        // The nodes' names are nobody's business any more.
        let directory = format!("directory={}", data.display());
        site.nodes[0].operate([
            "module",
            "create",
            MODULE,
            "--from",
            "mirror",
            "--set",
            &directory,
            "--set",
            "command=sleep 1000000",
        ]);
        site.nodes[0].operate(["config", "push"]);
        fs::write(site.nodes[0].bare().join("good"), "data").expect("write a file");
        site.nodes[0].operate(["promote", MODULE, "--accept", "first"]);
        site.wait_roles(0);
        assert_eq!(
            fs::read_to_string(site.nodes[1].bare().join("good")).expect("copied"),
            "data"
        );
        // The witness, on the hub, and under a module that runs: its engines have to ask it from now on. The other node comes for the key.
        let invitation = site.nodes[0].invite(&["--witness"]);
        let places = ["config", "state", "run"].map(|name| {
            (
                format!("--{name}"),
                site.hub.dir.join(name).display().to_string(),
            )
        });
        let words: Vec<String> = invitation
            .command
            .iter()
            .cloned()
            .chain(places.into_iter().flat_map(|(name, place)| [name, place]))
            .collect();
        let told = site
            .hub
            .run(std::iter::once(tests::lab::understudy().display().to_string()).chain(words));
        assert!(
            told.contains("understudy witness --listen 10.77."),
            "{told}"
        );
        invitation.end();
        let listen = format!("{}:7409", site.address(9));
        let witness = Start::plain(&site.hub, "witness")
            .args(["--listen", &listen, "--keys"])
            .args([site.hub.dir.join("config/witness")])
            .spawn();
        witness.wait_ready();

        let invitation = site.nodes[0].invite(&[]);
        site.nodes[1].operate(
            invitation
                .command
                .iter()
                .map(String::as_str)
                .chain(["--replace"]),
        );
        invitation.end();
        assert!(site.nodes.iter().all(|node| {
            node.ask("status", &json!({}))
                .is_ok_and(|status| status["quorum"]["kind"] == "witness")
        }));
        site.wait_roles(0);
        site.nodes[0].wait("ready to fail over", SOON, |shown| {
            shown["can_fail_over"]["now"] == true
        });
        site.plug(0, false);
        site.nodes[1].wait_state("ALONE", SOON);
        site.plug(0, true);
        // Whoever had gone on without asking would be at odds with the other one.
        site.wait_roles(1);
        assert!(
            !site.nodes[0]
                .codes()
                .iter()
                .any(|code| code.starts_with("split")),
            "{:?}",
            site.nodes[0].codes()
        );
        site.nodes[0].operate(["stop", MODULE]);
    });
}
