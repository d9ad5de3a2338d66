//! The deterministic core of Blixard. It takes and returns values, and uses no clock, randomness or IO.

pub mod driver;
pub mod lease;
pub mod membership;
pub mod predict;
pub mod reconcile;
pub mod schedule;
pub mod state;
pub mod upgrade;

/// Hint for a server whose data is unusable. Restoring an old copy is unsafe, because the copy lacks what this host has
/// acknowledged to its peers since.
pub const REPLACE_NODE_HINT: &str = "move raft/ out of the data directory, start the agent, and run \
                                     `blixard node replace HOST` on another host, so that this host joins as a new \
                                     member";
