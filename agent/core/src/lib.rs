//! The deterministic core of Blixard. It takes and returns values, and uses no clock, randomness or IO.

pub mod command;
pub mod driver;
pub mod fence;
pub mod firewall;
pub mod format;
pub mod lease;
pub mod limits;
pub mod manifest;
pub mod membership;
pub mod migration;
pub mod network;
pub mod predict;
pub mod reconcile;
pub mod refusal;
pub mod replication;
pub mod schedule;
pub mod service;
pub mod state;
pub mod types;
pub mod unit;
pub mod untrusted;
pub mod upgrade;

/// Hint for a server whose data is unusable. Restoring an old copy is unsafe, because the copy lacks what this host has
/// acknowledged to its peers since.
pub const REPLACE_NODE_HINT: &str = "move raft/ out of the data directory, start the agent, and run \
                                     `blixard node replace HOST` on another host, so that this host joins as a new \
                                     member";

/// Hint for intact data that this agent cannot read because a newer agent wrote it.
pub const NEWER_AGENT_HINT: &str = "written by a newer agent; upgrade this agent and keep the data";
