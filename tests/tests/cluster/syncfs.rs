//! `syncfs` on a primary that loses its role, as kernels before 6.18 report that.

use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use rustix::process::Signal;
use std::io::Read;
use std::process::{Child, Stdio};
use std::sync::Arc;
use tests::cluster::{Node, Setup, Site};
use tests::engine::poll_until_some;
use tests::hosts::send_signal;
use tests::lab::{Lab, run_scenario};

const CALLERS: usize = 5;

/// Prints `+` when the directory is open, calls `syncfs` at the end of its input, and prints
/// `flushed` if that succeeds.
const CALLER: &str = "$SIG{TERM} = 'IGNORE'; $| = 1; open my $dir, '<', $ARGV[0] or die; \
                      print '+'; <STDIN>; \
                      print 'flushed' if syscall(0 + $ARGV[1], fileno $dir) == 0";

fn start_caller(node: &Node) -> Child {
    let mut command = node.host.command("perl");
    command.args(["-e", CALLER]);
    command.arg(&node.data[0]).arg(libc::SYS_syncfs.to_string());
    command.stdin(Stdio::piped()).stdout(Stdio::piped());

    let mut caller = command.spawn().expect("start perl");
    let output = caller.stdout.as_mut().expect("it is piped");
    output.read_exact(&mut [0]).expect("the directory opens");
    caller
}

fn assert_not_flushed(mut caller: Child) {
    let poll_exit = || caller.try_wait().expect("poll perl");
    poll_until_some(WORK_TIMEOUT, poll_exit).expect("the call ends");
    let output = caller.wait_with_output().expect("read the output");
    assert_eq!(output.stdout, b"");
}

fn create_site_with_doorbell(lab: &Arc<Lab>) -> Site {
    let setup = Setup {
        ack: "fsync",
        witness: true,
        times: "suspend_timeout = \"10s\"",
        ..Setup::DEFAULT
    };
    let mut site = Site::create_without_starting(lab, setup);
    site.nodes[0]
        .daemon_env
        .push(("UNDERSTUDY_TEST_DOORBELL", "1".into()));
    site
}

/// Regression test: one caller received the error, and the others acknowledged lost data.
#[test]
fn no_caller_succeeds_on_a_primary_that_is_cut_off() {
    run_scenario("c-syncfs-cut", SCENARIO_TIMEOUT, |lab| {
        let mut site = create_site_with_doorbell(lab);
        site.perform_first_start();
        let mut callers = Vec::from_iter((0..CALLERS).map(|_| start_caller(&site.nodes[0])));

        site.set_links_up(0, false);
        for caller in &mut callers {
            drop(caller.stdin.take());
        }
        site.nodes[1].wait_phase("Alone", WORK_TIMEOUT);

        callers.into_iter().for_each(assert_not_flushed);
        site.set_links_up(0, true);
        site.wait_in_sync_with_primary(1);
    });
}

/// Lets processes open the directory of a module without an application, and calls `syncfs` in them
/// after `fail_primary` has caused a failover.
fn assert_no_caller_outlives_the_mount(lab: &Arc<Lab>, fail_primary: impl FnOnce(&mut Site)) {
    let mut site = create_site_with_doorbell(lab);
    for node in &site.nodes {
        node.edit_module(|text| text.split("[application]").take(1).collect());
    }
    site.perform_first_start();
    let mut callers = Vec::from_iter((0..CALLERS).map(|_| start_caller(&site.nodes[0])));

    fail_primary(&mut site);
    site.wait_in_sync_with_primary(1);

    for caller in &mut callers {
        drop(caller.stdin.take());
    }
    callers.into_iter().for_each(assert_not_flushed);
}

#[test]
fn no_caller_outlives_the_mount_of_a_frozen_engine() {
    run_scenario("c-syncfs-frozen", SCENARIO_TIMEOUT, |lab| {
        assert_no_caller_outlives_the_mount(lab, |site| {
            send_signal(site.nodes[0].engine_pid().unwrap(), Signal::STOP);
        });
    });
}

/// Regression test: the users of a dead mount were killed only along with a running application.
#[test]
fn no_caller_outlives_the_mount_of_an_engine_that_died_with_its_daemon() {
    run_scenario("c-syncfs-exited", SCENARIO_TIMEOUT, |lab| {
        assert_no_caller_outlives_the_mount(lab, |site| {
            site.nodes[0].kill_daemon();
            site.nodes[0].kill_named_process("engine");
            site.nodes[1].wait_phase("Alone", WORK_TIMEOUT);
            site.nodes[0].start_daemon();
        });
    });
}
