//! The output of a simulated server.

use blixard_core::driver::{Committed, Fate, Message, Position, Soft};
use blixard_core::types::{NodeId, RaftId};

use super::disk::State;
use super::world::Time;

/// The IO that a server requests from the world while it processes its batches, and the events that occurred.
#[derive(Default)]
pub struct Told {
    pub messages: Vec<Message>,
    pub log_takes: Option<Time>,
    pub store_takes: Option<Time>,
    pub committed: Vec<Committed>,
    pub acknowledged: Vec<(Vec<u8>, Position)>,
    pub fates: Vec<(Vec<u8>, Fate)>,
    /// For each read: its read index, and the last index that was acknowledged before the read was requested.
    pub reads: Vec<(u64, u64)>,
    pub soft: Option<Soft>,
    pub installed: Option<State>,
    /// The nodes that are now servers, if the cluster's members have changed.
    pub enlisted: Vec<(NodeId, RaftId)>,
}
