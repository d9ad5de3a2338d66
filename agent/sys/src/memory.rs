//! Controls when the allocator merges free memory, and returns it to the operating system.

#![allow(unsafe_code, reason = "the allocator has no safe interface")]

/// Makes the thread that frees memory also merge it. By default, glibc defers that for small blocks until the next
/// large allocation, so the Raft thread would pay for a state that was dropped in the background.
pub fn merge_on_free() {
    #[cfg(target_env = "gnu")]
    // SAFETY: the call takes the allocator's own lock, and only disables its fast bins.
    unsafe {
        libc::mallopt(libc::M_MXFAST, 0);
    }
}

/// Releases all unused heap pages. glibc keeps every page below the highest one in use, so memory from log entries or
/// rows that were read and dropped would otherwise stay resident forever.
pub fn trim() {
    #[cfg(target_env = "gnu")]
    // SAFETY: the call takes the allocator's own locks, and moves no memory that is in use.
    unsafe {
        libc::malloc_trim(0);
    }
}
