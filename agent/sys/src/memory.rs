//! Free memory goes back to the system after a start, a snapshot or a checkpoint.

#![allow(unsafe_code, reason = "the allocator has no safe interface")]

/// Gives every unused page back to the system. glibc itself keeps all pages below the highest one in use, so the memory
/// of a log or rows that were read and dropped would count for ever.
pub fn trim() {
    #[cfg(target_env = "gnu")]
    // SAFETY: the call takes the allocator's own locks, and moves no memory that is in use.
    unsafe {
        libc::malloc_trim(0);
    }
}
