//! Fuzz harnesses. Each runs one case and panics if an invariant is violated.

mod bytes;
pub mod decode;
mod disk;
pub mod driver;
mod invariants;
mod malformed;
pub mod script;
