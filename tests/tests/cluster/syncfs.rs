//! `syncfs` on a primary that loses its role, as kernels before 6.18 report that.

use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use std::io::Read;
use std::process::{Child, Stdio};
use tests::cluster::{Node, Setup, Site};
use tests::engine::poll_until_some;
use tests::lab::run_scenario;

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

/// Regression test: one caller received the error, and the others acknowledged lost data.
#[test]
fn no_caller_succeeds_on_a_primary_that_is_cut_off() {
    run_scenario("c-syncfs-cut", SCENARIO_TIMEOUT, |lab| {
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
        site.perform_first_start();
        let mut callers = Vec::from_iter((0..CALLERS).map(|_| start_caller(&site.nodes[0])));

        site.set_links_up(0, false);
        for caller in &mut callers {
            drop(caller.stdin.take());
        }
        site.nodes[1].wait_phase("Alone", WORK_TIMEOUT);

        for mut caller in callers {
            poll_until_some(WORK_TIMEOUT, || caller.try_wait().unwrap()).expect("the call ends");
            assert_eq!(caller.wait_with_output().unwrap().stdout, b"");
        }
        site.set_links_up(0, true);
        site.wait_in_sync_with_primary(1);
    });
}
