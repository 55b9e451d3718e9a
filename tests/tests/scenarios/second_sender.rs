//! A second primary connects to a secondary that already has one. It is refused, and the first
//! primary is not disturbed.

use crate::LIMIT;
use std::fs;
use tests::engine::EngineBuilder;
use tests::lab::run_scenario;
use tests::pair::{PORT, Pair};

#[test]
fn second_primary_is_refused() {
    run_scenario("second-sender", LIMIT, |lab| {
        let mut pair = Pair::create_without_starting(lab);
        // Listen on all addresses, so that both senders can reach the secondary.
        let listen = format!("0.0.0.0:{PORT}");
        let receive = EngineBuilder::new(&pair.b, "receive", &pair.dir_b)
            .args(["--listen", &listen, "--name", "pair"]);
        pair.secondary = Some(
            receive
                .args([std::path::Path::new("--key"), &pair.key])
                .spawn(),
        );
        pair.secondary().wait_ready();
        pair.primary = Some(pair.primary_engine_command().spawn());
        pair.primary().wait_ready();
        pair.wait_in_sync();
        let marks = (pair.primary().event_count(), pair.secondary().event_count());

        let c = lab.start_host("c");
        let link = lab.link_hosts(&c, &pair.b);
        let dir = c.dir.join("data");
        fs::create_dir(&dir).expect("create");
        fs::write(dir.join("foreign"), "of another sender").expect("write");
        let to = link.second_host_socket_addr(PORT).to_string();
        let mount = EngineBuilder::new(&c, "mount", &dir).args(["--to", &to, "--name", "pair"]);
        let mut second = mount
            .args([std::path::Path::new("--key"), &pair.key])
            .spawn();
        second.assert_reports_reason_for_not_replicating(&[
            "sender",
            "another",
            "already",
            "primary",
            "unrelated",
        ]);

        fs::write(pair.mount_path().join("file"), "of the first sender").expect("write");
        pair.assert_equal();
        assert_eq!(
            pair.primary().events_since(marks.0),
            [],
            "the first sender was disturbed"
        );
        assert_eq!(
            pair.secondary().events_since(marks.1),
            [],
            "the secondary was disturbed"
        );
        second.kill();
        pair.stop_and_compare();
    });
}
