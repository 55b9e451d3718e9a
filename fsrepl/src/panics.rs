//! What a panic comes to. A thread that is gone while its process lives on is worse than a dead process: requests wait for
//! ever, `status` says that all is well, and the other node has no reason to act. So a panic ends its process at once, as a
//! `kill -9` does, which everything here is made for: the mount answers with errors, the session is over, the other side goes on.
//!
//! Two kinds are contained instead, because the end of the process would be worse: a library that stumbles over damaged data
//! (it would again at every start), and one question of a stranger over HTTP (he would ask again).

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, PanicHookInfo, catch_unwind};
use std::time::Duration;

/// How long the last words may take: nobody may be reading them, and the disk of the log may be the very reason.
const LAST_WORDS: Duration = Duration::from_millis(200);
/// Bytes of them: a pipe takes so many at once or none.
const WORDS_MOST: usize = 4096;

thread_local! {
    static CONTAINED: Cell<bool> = const { Cell::new(false) };
}

/// From now on a panic in whatever thread ends this process, with one line on stderr and the exit code of a failure.
pub fn end_the_process() {
    std::panic::set_hook(Box::new(|panic| {
        let contained = is_contained();
        say(words(panic, std::thread::current().name(), contained));
        if !contained {
            // No core: it would hold the keys, and the mount and the session until it is written.
            crate::sys::exit_now(1);
        }
    }));
}

/// Runs `work`; none if it panicked, which does not end the process. For what leaves nothing half done that others use.
pub fn contain<T>(work: impl FnOnce() -> T) -> Option<T> {
    let before = CONTAINED.replace(true);
    let outcome = catch_unwind(AssertUnwindSafe(work));
    CONTAINED.set(before);
    outcome.ok()
}

/// Panics of this thread are somebody else's to catch (an executor's, which ends the one task).
pub fn contain_thread() {
    CONTAINED.set(true);
}

/// Returns whether a panic on this thread would be contained instead of terminating the process.
pub fn is_contained() -> bool {
    CONTAINED.get()
}

fn words(panic: &PanicHookInfo<'_>, thread: Option<&str>, contained: bool) -> Vec<u8> {
    let ends = if contained {
        "goes on without what it was doing"
    } else {
        "ends, so that the other node acts"
    };
    let thread = thread.unwrap_or("without a name");
    let text = format!(
        "understudy: a fault of the program in thread {thread}: it {ends}; please report it: {panic}"
    );
    let line: String = text
        .chars()
        .map(|c| if c.is_control() { ' ' } else { c })
        .collect();
    let mut line = line.into_bytes();
    line.truncate(WORDS_MOST - 1);
    line.push(b'\n');
    line
}

/// Straight to the descriptor: whoever panicked may hold the lock of `stderr`. From a thread that nobody has to wait for.
fn say(words: Vec<u8>) {
    let (said, heard) = crossbeam::channel::bounded(1);
    let speak = move || {
        let _ = rustix::io::write(std::io::stderr(), &words);
        let _ = said.try_send(());
    };
    if std::thread::Builder::new()
        .name("last-words".into())
        .spawn(speak)
        .is_ok()
    {
        let _ = heard.recv_timeout(LAST_WORDS);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_contained_ends_alone() {
        assert_eq!(contain(|| 7), Some(7));
        assert!(contain(|| panic!("contained, on purpose")).is_none_or(|()| false));
        assert!(!CONTAINED.get(), "what comes after it is not contained");
    }
}
