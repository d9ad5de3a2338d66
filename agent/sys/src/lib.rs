//! Process-level utilities for all crates that do IO: clocks, background threads, heap trimming and error chains.

use std::error::Error;

pub mod background;
pub mod boot_time;
pub mod duration;
pub mod memory;
pub mod wall_clock;

/// Formats an error and its causes on one line, without repeating a cause.
pub fn error_chain(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(inner) = cause {
        let next = inner.to_string();
        // Some errors already include their cause in their message.
        if !text.ends_with(&next) {
            text = format!("{text}: {next}");
        }
        cause = inner.source();
    }
    text
}
