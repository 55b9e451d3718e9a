//! Decides how files are opened.
//!
//! The kernel lets the blocking direct writes to a file overlap only if the reply to OPEN permits
//! it. Receiving OPEN makes every open slower, however, and can only be ended, for the whole mount.
//! An application opens its log soon after it starts, so only the first opens are observed.

use crate::limits::OBSERVED_OPENS;
use fuser::FopenFlags;
use parking_lot::Mutex;

/// Invariant: `FOPEN_DIRECT_IO` and the end of OPEN requests exclude each other. Without OPEN, the
/// kernel does not know that a file is also cached, and its parallel writes would race
/// with writeback.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum State {
    /// No file has needed direct I/O yet. OPEN is answered this many more times.
    Observing(u32),
    /// OPEN is always answered.
    Direct,
    #[default]
    Disabled,
}

#[derive(Default)]
pub(super) struct OpenPolicy(Mutex<State>);

impl OpenPolicy {
    /// Call this only if the kernel allows shared mappings of a file with `FOPEN_DIRECT_IO`.
    pub fn enable_direct_io(&mut self) {
        *self.0.get_mut() = State::Observing(OBSERVED_OPENS);
    }

    /// Returns the flags of the reply to a request that opens or creates a file with `open_flags`.
    pub fn select_flags(&self, open_flags: i32) -> FopenFlags {
        const SYNCHRONOUS_DIRECT: i32 = libc::O_DIRECT | libc::O_DSYNC;
        let mut state = self.0.lock();
        if *state == State::Disabled || open_flags & SYNCHRONOUS_DIRECT != SYNCHRONOUS_DIRECT {
            return FopenFlags::FOPEN_KEEP_CACHE;
        }
        *state = State::Direct;
        FopenFlags::FOPEN_KEEP_CACHE
            | FopenFlags::FOPEN_DIRECT_IO
            | FopenFlags::FOPEN_PARALLEL_DIRECT_WRITES
    }

    /// Like [`OpenPolicy::select_flags`], but returns `None` if the kernel should stop
    /// sending OPEN.
    pub fn answer_open(&self, open_flags: i32) -> Option<FopenFlags> {
        let flags = self.select_flags(open_flags);
        let mut state = self.0.lock();
        if let State::Observing(opens) = *state {
            *state = opens
                .checked_sub(1)
                .map_or(State::Disabled, State::Observing);
        }
        (*state != State::Disabled).then_some(flags)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOG: i32 = libc::O_WRONLY | libc::O_DIRECT | libc::O_SYNC;

    fn count_answered_opens(policy: &OpenPolicy) -> u32 {
        let answers = (0..2 * OBSERVED_OPENS).map(|_| policy.answer_open(libc::O_DIRECT));
        let is_cached = |flags: &FopenFlags| assert_eq!(*flags, FopenFlags::FOPEN_KEEP_CACHE);
        answers.flatten().inspect(is_cached).count() as u32
    }

    #[test]
    fn opens_are_observed_only_while_that_may_help() {
        assert_eq!(OpenPolicy::default().answer_open(LOG), None);
        let [unused, used] = [(); 2].map(|()| {
            let mut policy = OpenPolicy::default();
            policy.enable_direct_io();
            policy
        });
        assert_eq!(count_answered_opens(&unused), OBSERVED_OPENS);
        assert_eq!(unused.select_flags(LOG), FopenFlags::FOPEN_KEEP_CACHE);
        assert!(used.select_flags(LOG).contains(FopenFlags::FOPEN_DIRECT_IO));
        assert_eq!(count_answered_opens(&used), 2 * OBSERVED_OPENS);
    }
}
