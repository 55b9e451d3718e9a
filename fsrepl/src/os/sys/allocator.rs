//! The program's allocator.

use crate::panics::exit_on_corrupt_size;
use std::alloc::{GlobalAlloc, Layout, System};

/// The system allocator, restricted by [`handle_allocation`](crate::panics::handle_allocation).
pub struct Allocator;

// SAFETY: every method forwards its arguments unchanged to the system allocator, and none unwinds.
unsafe impl GlobalAlloc for Allocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        exit_on_corrupt_size(layout.size());
        // SAFETY: the caller meets the same contract.
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        exit_on_corrupt_size(layout.size());
        // SAFETY: the caller meets the same contract.
        unsafe { System.alloc_zeroed(layout) }
    }

    // A collection that grows holds real data, so its size is not restricted.
    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: the caller meets the same contract, and `pointer` came from `System`.
        unsafe { System.realloc(pointer, layout, size) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        // SAFETY: the caller meets the same contract, and `pointer` came from `System`.
        unsafe { System.dealloc(pointer, layout) }
    }
}
