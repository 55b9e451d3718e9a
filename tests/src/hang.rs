//! Simulates a process that hangs until it is killed.
//!
//! SIGSTOP is not enough for that, because a stop request is accompanied by SIGCONT. A process that
//! a tracer has interrupted reacts only to SIGKILL.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

/// Interrupts every thread of a process, and then reaps the threads, so that its parent can see it
/// exit. The numbers are `PTRACE_SEIZE`, `PTRACE_INTERRUPT` and `__WALL`.
const TRACER: &str = r#"
my ($ptrace, $pid) = @ARGV;
my %seen;
while (my @threads = grep { !$seen{$_}++ } map { /(\d+)$/ } glob "/proc/$pid/task/*") {
    for my $thread (@threads) {
        for my $request (0x4206, 0x4207) {
            syscall($ptrace, $request, $thread + 0, 0, 0) == 0
                or $thread != $pid or die "ptrace: $!";
        }
    }
}
$| = 1;
print "hung\n";
1 while waitpid(-1, 0x40000000) > 0;
"#;

/// A process that does not run. It continues when this is dropped, unless it has been killed.
pub struct HungProcess {
    tracer: Child,
}

impl HungProcess {
    /// Makes a process hang. `pid` is its ID in the test's PID namespace.
    pub fn hang(pid: i32) -> HungProcess {
        let tracer = Command::new("perl")
            .args(["-e", TRACER])
            .args([libc::SYS_ptrace.to_string(), pid.to_string()])
            .stdout(Stdio::piped())
            .spawn()
            .expect("start perl");
        let mut process = HungProcess { tracer };
        let output = process.tracer.stdout.take().expect("stdout is a pipe");
        let mut line = String::new();
        BufReader::new(output)
            .read_line(&mut line)
            .expect("read the tracer's output");
        assert_eq!(line, "hung\n", "failed to trace process {pid}");
        process
    }
}

impl Drop for HungProcess {
    fn drop(&mut self) {
        // The tracer exits by itself when the process has been killed.
        let _ = self.tracer.kill();
        let _ = self.tracer.wait();
    }
}
