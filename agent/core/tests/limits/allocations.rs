//! Measures work by counting allocations, which does not depend on the machine's speed or load.

#![allow(unsafe_code, reason = "an allocator is an unsafe trait")]
#![allow(clippy::disallowed_macros, reason = "each test thread has its own counter")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

/// An allocation counts once, and once more for each of these many bytes.
const BYTES_PER_UNIT: usize = 256;

thread_local! {
    static WORK: Cell<usize> = const { Cell::new(0) };
}

struct Counting;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

// SAFETY: Both methods delegate to the system allocator, and the counter neither allocates nor has a destructor.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        WORK.set(WORK.get() + 1 + layout.size() / BYTES_PER_UNIT);
        // SAFETY: The caller upholds the same contract.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        // SAFETY: The caller upholds the same contract.
        unsafe { System.dealloc(pointer, layout) }
    }
}

/// Returns the result of `step` and the work that it did.
pub fn measure<T>(step: impl FnOnce() -> T) -> (T, usize) {
    let before = WORK.get();
    let result = step();
    (result, WORK.get() - before)
}
