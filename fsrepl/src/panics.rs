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
/// The size in bytes up to which an allocation is always served.
const MAX_UNCHECKED_ALLOCATION: usize = 16 << 20;

thread_local! {
    static CONTAINED: Cell<bool> = const { Cell::new(false) };
    static RECOVERY: Cell<Option<Recovery>> = const { Cell::new(None) };
}

/// The data of a library that trusts it, although it may be corrupt.
pub trait Recoverable {
    /// Returns true if the library can need `bytes` of new memory at once for intact data.
    fn can_need_memory(&self, bytes: usize) -> bool;
    /// Keeps the next start of the process from using the data.
    fn prepare_restart(&self);
}

/// The state of the innermost [`catch_panic_or_restart`] on a thread.
struct Recovery {
    data: Box<dyn Recoverable>,
    is_unwinding: bool,
}

/// The effect of a panic on the process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consequence {
    /// The panic will be caught.
    Continue,
    /// The process must exit.
    Exit,
    /// The process must exit, and its next start will not meet the same cause.
    Restart,
}

/// Installs a hook that makes a panic on any thread print one line to standard error and exit the
/// process with code 1, unless the panic is contained.
pub fn install_exit_on_panic_hook() {
    std::panic::set_hook(Box::new(|panic| {
        let contained = handle_panic() == Consequence::Continue;
        write_message(&format_message(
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

/// Like [`catch_panic`], for a library that corrupt data can also make panic in a destructor during
/// the unwinding, or request a huge allocation.
///
/// Rust can catch neither. The process then calls [`Recoverable::prepare_restart`] and exits.
pub fn catch_panic_or_restart<T>(
    data: impl Recoverable + 'static,
    work: impl FnOnce() -> T,
) -> Option<T> {
    let before = RECOVERY.replace(Some(Recovery {
        data: Box::new(data),
        is_unwinding: false,
    }));
    let outcome = catch_panic(work);
    RECOVERY.set(before);
    outcome
}

/// Prevents panics on this thread from terminating the process. The caller must catch them, as an
/// executor does for each task.
pub fn make_thread_panics_nonfatal() {
    CONTAINED.set(true);
}

/// Applies the policy to a panic on this thread. A panic hook must call it once for each panic.
pub fn handle_panic() -> Consequence {
    if let Some(mut recovery) = RECOVERY.take() {
        if recovery.is_unwinding {
            recovery.data.prepare_restart();
            return Consequence::Restart;
        }
        recovery.is_unwinding = true;
        RECOVERY.set(Some(recovery));
    }
    if CONTAINED.get() {
        Consequence::Continue
    } else {
        Consequence::Exit
    }
}

/// Applies the policy to a request for `bytes` of new memory, before an allocator serves it. Never
/// unwinds.
///
/// The engine is exempt from the OOM killer, so serving a corrupt size could end the application.
#[inline]
pub fn handle_allocation(bytes: usize) -> Consequence {
    if bytes > MAX_UNCHECKED_ALLOCATION
        && let Ok(Some(recovery)) = RECOVERY.try_with(Cell::take)
    {
        if catch_panic(|| recovery.data.can_need_memory(bytes)) != Some(true) {
            catch_panic(|| recovery.data.prepare_restart());
            return Consequence::Restart;
        }
        RECOVERY.set(Some(recovery));
    }
    Consequence::Continue
}

/// Exits the process with code 1 unless [`handle_allocation`] permits the request.
#[inline]
pub(crate) fn exit_on_corrupt_size(bytes: usize) {
    if handle_allocation(bytes) != Consequence::Continue {
        write_message(&format!(
            "the object table is corrupt (it requires {bytes} bytes of memory at once), so the \
             process exits in order to replace it; check the disk"
        ));
        crate::os::sys::exit_now(1);
    }
}

fn format_message(panic: &PanicHookInfo<'_>, thread: Option<&str>, contained: bool) -> String {
    let consequence = if contained {
        "continues without the failed task"
    } else {
        "exits so that the other node can react"
    };
    let thread = thread.unwrap_or("(unnamed)");
    format!(
        "internal error in thread {thread}: the process {consequence}; please report this bug: \
         {panic}"
    )
}

/// Writes `text` directly to the descriptor, because the panicking thread may hold the lock of
/// `stderr`. The write runs on a detached thread so that it cannot block the exit.
fn write_message(text: &str) {
    let is_journal = crate::log::is_stderr_journal();
    let mut line = Vec::from(if is_journal { "<3>" } else { "" });
    line.extend(fsrepl_types::report::to_single_line(&format!("understudy: {text}")).bytes());
    line.truncate(MAX_MESSAGE_BYTES - 1);
    line.push(b'\n');
    let (done_tx, done_rx) = crossbeam::channel::bounded(1);
    let write = move || {
        let _ = rustix::io::write(std::io::stderr(), &line);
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
    use std::rc::Rc;

    const LARGEST_NEED: usize = 2 * MAX_UNCHECKED_ALLOCATION;

    /// Becomes true when a restart is prepared.
    impl Recoverable for Rc<Cell<bool>> {
        fn can_need_memory(&self, bytes: usize) -> bool {
            bytes <= LARGEST_NEED
        }

        fn prepare_restart(&self) {
            self.set(true);
        }
    }

    #[test]
    fn caught_panic_does_not_exit_process() {
        assert_eq!(catch_panic(|| 7), Some(7));
        assert!(catch_panic(|| panic!("contained, on purpose")).is_none_or(|()| false));
        assert!(!CONTAINED.get(), "containment must end with the closure");
    }

    #[test]
    fn only_a_second_panic_within_one_call_prepares_a_restart() {
        let is_prepared = Rc::new(Cell::new(false));
        let handle_panics = |count: usize| {
            let work = || std::iter::repeat_with(handle_panic).take(count).last();
            catch_panic_or_restart(is_prepared.clone(), work).flatten()
        };
        for _ in 0..2 {
            assert_eq!(handle_panics(1), Some(Consequence::Continue));
        }
        assert_eq!(handle_panic(), Consequence::Exit);
        assert!(!is_prepared.get());
        assert_eq!(handle_panics(2), Some(Consequence::Restart));
        assert!(is_prepared.get());
    }

    #[test]
    fn only_a_huge_allocation_within_a_call_prepares_a_restart() {
        let is_prepared = Rc::new(Cell::new(false));
        let allocate = |sizes: [usize; 2]| {
            catch_panic_or_restart(is_prepared.clone(), || sizes.map(handle_allocation)[1])
        };
        assert_eq!(allocate([1, LARGEST_NEED]), Some(Consequence::Continue));
        assert_eq!(handle_allocation(usize::MAX), Consequence::Continue);
        assert!(!is_prepared.get());
        let outcome = allocate([LARGEST_NEED, LARGEST_NEED + 1]);
        assert_eq!(outcome, Some(Consequence::Restart));
        assert!(is_prepared.get());
    }
}
