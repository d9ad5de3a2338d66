//! The tests of each case. They panic when a rule is broken.

mod bytes;
pub mod decode;
mod disk;
pub mod driver;
mod invariants;
mod malformed;
