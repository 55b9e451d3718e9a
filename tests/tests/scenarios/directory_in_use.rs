//! The engine refuses to mount over a directory that is in use, because its users would bypass
//! replication.

use crate::LIMIT;
use std::process::{Child, Stdio};
use tests::engine::wait_for;
use tests::hosts::only_child;
use tests::lab::scenario;
use tests::pair::Pair;

/// Starts a process on host `a` that has a file in the directory open for writing.
fn spawn_holder(pair: &Pair) -> Child {
    let script = format!(
        "exec 3>>{}; exec sleep 1000",
        pair.dir_a.join("open").display()
    );
    let holder = pair
        .a
        .command("bash")
        .args(["-c", &script])
        .stdin(Stdio::null())
        .spawn()
        .expect("run bash");
    wait_for(LIMIT, || pair.mounted().join("open").exists().then_some(()))
        .expect("the file appears");
    holder
}

#[test]
fn mount_refuses_directory_in_use() {
    scenario("in-use", LIMIT, |lab| {
        let mut pair = Pair::prepare(lab);
        let mut holder = spawn_holder(&pair);
        let pid = only_child(holder.id()).expect("nsenter forks");
        let inner =
            std::fs::read_to_string(format!("/proc/{pid}/status")).expect("the holder is running");
        let inner = inner
            .lines()
            .find(|line| line.starts_with("NSpid"))
            .expect("NSpid")
            .to_owned();
        let inner = inner.split_whitespace().last().expect("a number");
        let receive = pair.receive().spawn();
        receive.wait_ready();
        pair.mount().spawn().assert_refuses(&["use", inner]);

        tests::hosts::kill(pid, rustix::process::Signal::KILL);
        let _ = holder.wait();
        pair.secondary = Some(receive);
        pair.primary = Some(pair.mount().spawn());
        pair.primary().wait_ready();
        pair.wait_in_sync();
        pair.finish();
    });
}

#[test]
fn directory_in_use_is_reported_at_shutdown() {
    scenario("in-use-at-end", LIMIT, |lab| {
        let mut pair = Pair::in_sync(lab);
        let mut holder = spawn_holder(&pair);
        tests::hosts::kill(pair.primary().pid(), rustix::process::Signal::TERM);
        let reported = wait_for(tests::engine::DEFAULT_TIMEOUT, || {
            let output = format!(
                "{:?} {}",
                pair.primary().events_since(0),
                pair.primary().stderr()
            );
            output.contains("use").then_some(())
        });
        assert!(
            reported.is_some(),
            "the process that holds the directory was not reported: {}",
            pair.primary().stderr()
        );
        pair.a.power_off();
        let _ = holder.wait();
    });
}
