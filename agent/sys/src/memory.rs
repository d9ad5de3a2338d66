//! Returns free heap memory to the operating system after startup, a snapshot or a checkpoint.

#![allow(unsafe_code, reason = "the allocator has no safe interface")]

/// Releases all unused heap pages. glibc keeps every page below the highest one in use, so memory from log entries or
/// rows that were read and dropped would otherwise stay resident forever.
pub fn trim() {
    #[cfg(target_env = "gnu")]
    // SAFETY: the call takes the allocator's own locks, and moves no memory that is in use.
    unsafe {
        libc::malloc_trim(0);
    }
}
