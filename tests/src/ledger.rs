//! A workload that records every operation outside the tree, with the times at which it was issued
//! and acknowledged. Checkers then compare any later state of the tree with these records.
//!
//! The tree is a set of *registers*, each changed sequentially by one thread. A register is a slot
//! that is overwritten in place, a log that is appended to, or a name that is published by create
//! and rename and later unlinked. Its content shows which of its operations are visible. All times
//! come from one counter, so "A was acknowledged before B was issued" is a comparison of integers.

mod check;
pub(crate) mod state;
mod work;

#[cfg(test)]
mod controls;

pub use check::{
    CheckResult, Flushed, check_final_state, check_flushed_operations_present,
    check_state_allowing_write_behind_loss, check_tree_read_during_writes,
};
pub use state::{Observed, read_all_registers, read_register};
pub use work::{OpHistory, OpObserver, Workload};

/// The number of slots (fixed ranges that are overwritten in place) in each thread's file.
pub const SLOTS: usize = 16;
/// The size of a slot in bytes.
pub const SLOT: usize = 512;
/// The number of file names per thread that are created by rename and later unlinked.
pub const NAMES: usize = 4;

/// A location in the tree whose content encodes a version number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Register {
    /// `(thread, slot)`: a fixed range of the thread's file, which is overwritten in place.
    Slot(usize, usize),
    /// The append-only log of the given thread.
    Log(usize),
    /// `(thread, index)`: a file name that is published by rename and removed by unlink.
    Name(usize, usize),
}

/// One operation on a register. Its version is its position in the register's list, starting at 1.
#[derive(Clone, Copy, Debug)]
pub struct Op {
    /// The logical time at which the operation was issued. Logical time is a counter that all
    /// threads of the workload share.
    pub issued: u64,
    /// The logical time at which the operation was acknowledged, or `u64::MAX` if it has not been
    /// acknowledged yet.
    pub acknowledged: u64,
    /// True if the operation is an unlink, which leaves nothing to observe.
    pub removes: bool,
    /// True if the operation was also flushed with fsync before it was acknowledged.
    pub flushed: bool,
}
