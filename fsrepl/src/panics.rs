//! The panic policy.
//!
//! A process that has lost a thread is worse than a dead process: requests hang forever, `status`
//! reports no problem, and the peer has no reason to act. A panic therefore terminates the process
//! immediately, like `kill -9`, which the whole design tolerates: the mount returns errors, the
//! session closes and the peer continues.
//!
//! Two kinds of panic are contained instead, because terminating would be worse: a library that
//! panics on corrupt data (it would do so again at every start), and the handler of an
//! unauthenticated HTTP request (the client could repeat it).

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, PanicHookInfo, catch_unwind};
use std::time::Duration;

/// Timeout for writing the panic message. Standard error may have no reader, or the log's disk may
/// be the cause of the panic.
const MESSAGE_TIMEOUT: Duration = Duration::from_millis(200);
/// Maximum bytes of the panic message. A pipe accepts this many atomically.
const MAX_MESSAGE_BYTES: usize = 4096;

thread_local! {
    static CONTAINED: Cell<bool> = const { Cell::new(false) };
}

/// Installs a hook that makes a panic on any thread print one line to standard error and exit the
/// process with code 1, unless the panic is contained.
pub fn install_exit_on_panic_hook() {
    std::panic::set_hook(Box::new(|panic| {
        let contained = are_thread_panics_nonfatal();
        write_message(format_message(
            panic,
            std::thread::current().name(),
            contained,
        ));
        if !contained {
            // Avoid a core dump. It would contain the keys, and the mount and the session would
            // stay open until it is written.
            crate::os::sys::exit_now(1);
        }
    }));
}

/// Runs `work` and returns `None` if it panics, without terminating the process.
///
/// Use it only for work that cannot leave shared state half updated.
pub fn catch_panic<T>(work: impl FnOnce() -> T) -> Option<T> {
    let before = CONTAINED.replace(true);
    let outcome = catch_unwind(AssertUnwindSafe(work));
    CONTAINED.set(before);
    outcome.ok()
}

/// Prevents panics on this thread from terminating the process. The caller must catch them, as an
/// executor does for each task.
pub fn make_thread_panics_nonfatal() {
    CONTAINED.set(true);
}

/// Returns whether a panic on this thread would be contained instead of terminating the process.
pub fn are_thread_panics_nonfatal() -> bool {
    CONTAINED.get()
}

fn format_message(panic: &PanicHookInfo<'_>, thread: Option<&str>, contained: bool) -> Vec<u8> {
    let consequence = if contained {
        "continues without the failed task"
    } else {
        "exits so that the other node can react"
    };
    let thread = thread.unwrap_or("(unnamed)");
    let text = format!(
        "understudy: internal error in thread {thread}: the process {consequence}; please report \
         this bug: {panic}"
    );
    let is_journal = crate::log::is_stderr_journal();
    let mut line = Vec::from(if is_journal { "<3>" } else { "" });
    line.extend(fsrepl_types::report::to_single_line(&text).bytes());
    line.truncate(MAX_MESSAGE_BYTES - 1);
    line.push(b'\n');
    line
}

/// Writes `message` directly to the descriptor, because the panicking thread may hold the lock of
/// `stderr`. The write runs on a detached thread so that it cannot block the exit.
fn write_message(message: Vec<u8>) {
    let (done_tx, done_rx) = crossbeam::channel::bounded(1);
    let write = move || {
        let _ = rustix::io::write(std::io::stderr(), &message);
        let _ = done_tx.try_send(());
    };
    if std::thread::Builder::new()
        .name("panic-message".into())
        .spawn(write)
        .is_ok()
    {
        let _ = done_rx.recv_timeout(MESSAGE_TIMEOUT);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn caught_panic_does_not_exit_process() {
        assert_eq!(catch_panic(|| 7), Some(7));
        assert!(catch_panic(|| panic!("contained, on purpose")).is_none_or(|()| false));
        assert!(!CONTAINED.get(), "containment must end with the closure");
    }
}
