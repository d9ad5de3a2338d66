//! The values that Blixard's processes share: ids, the manifest, commands, units, limits and their encodings.
//!
//! It also has the rules that a host follows without the replicated state: those of the [`fence`] and of [`replication`].
//! Like `blixard-core`, it uses no clock, randomness or IO.

pub mod author;
pub mod command;
pub mod fence;
pub mod firewall;
pub mod format;
pub mod health;
pub mod limits;
pub mod manifest;
pub mod migration;
pub mod network;
pub mod refusal;
pub mod replication;
pub mod runner_history;
pub mod service;
pub mod types;
pub mod unit;
pub mod untrusted;

/// Hint for intact data that this agent cannot read because a newer agent wrote it.
pub const NEWER_AGENT_HINT: &str = "written by a newer agent; upgrade this agent and keep the data";
