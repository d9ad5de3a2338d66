//! Process-level utilities for all crates that do IO: clocks, background threads, bounded reads, durable writes,
//! running programs, heap trimming, and the text of errors and amounts.

pub mod amounts;
pub mod atomic_file;
pub mod background;
pub mod boot_time;
pub mod durable;
pub mod duration;
mod error_text;
pub mod input;
pub mod memory;
mod missing;
pub mod program;
pub mod wall_clock;

pub use error_text::{ErrorText, error_chain};
pub use missing::{if_exists, ignore_missing};
