//! The engine refuses to mount over a directory that is in use, because its users would bypass
//! replication.

use crate::LIMIT;
use std::process::{Child, Stdio};
use tests::engine::poll_until_some;
use tests::hosts::find_only_child_pid;
use tests::lab::run_scenario;
use tests::pair::Pair;

/// Starts a process on host `a` that has a file in the directory open for writing.
fn spawn_process_with_open_file(pair: &Pair) -> Child {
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
    poll_until_some(LIMIT, || {
        pair.mount_path().join("open").exists().then_some(())
    })
    .expect("the file appears");
    holder
}

#[test]
fn mount_refuses_directory_in_use() {
    run_scenario("in-use", LIMIT, |lab| {
        let mut pair = Pair::create_without_starting(lab);
        let mut holder = spawn_process_with_open_file(&pair);
        let pid = find_only_child_pid(holder.id()).expect("nsenter forks");
        let inner =
            std::fs::read_to_string(format!("/proc/{pid}/status")).expect("the holder is running");
        let inner = inner
            .lines()
            .find(|line| line.starts_with("NSpid"))
            .expect("NSpid")
            .to_owned();
        let inner = inner.split_whitespace().last().expect("a number");
        let receive = pair.secondary_engine_command().spawn();
        receive.wait_ready();
        pair.primary_engine_command()
            .spawn()
            .assert_refuses_to_start(&["use", inner]);

        tests::hosts::send_signal(pid, rustix::process::Signal::KILL);
        let _ = holder.wait();
        pair.secondary = Some(receive);
        pair.primary = Some(pair.primary_engine_command().spawn());
        pair.primary().wait_ready();
        pair.wait_in_sync();
        pair.stop_and_compare();
    });
}

#[test]
fn directory_in_use_is_reported_at_shutdown() {
    run_scenario("in-use-at-end", LIMIT, |lab| {
        let mut pair = Pair::start_in_sync(lab);
        let mut holder = spawn_process_with_open_file(&pair);
        tests::hosts::send_signal(pair.primary().pid(), rustix::process::Signal::TERM);
        let reported = poll_until_some(tests::engine::DEFAULT_TIMEOUT, || {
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
