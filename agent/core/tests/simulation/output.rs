//! The output of a simulated server.

use blixard_core::driver::{Committed, LogPosition, Message, ProposalOutcome, SoftState};
use blixard_model::types::{NodeId, RaftId};

use super::disk::State;
use super::world::Time;

/// The IO that a server requests from the world while it processes its batches, and the events that occurred.
#[derive(Default)]
pub struct Output {
    pub messages: Vec<Message>,
    pub log_latency: Option<Time>,
    pub store_latency: Option<Time>,
    pub committed: Vec<Committed>,
    pub acknowledged: Vec<(Vec<u8>, LogPosition)>,
    pub outcomes: Vec<(Vec<u8>, ProposalOutcome)>,
    /// For each read: its read index, and the last index that was acknowledged before the read was requested.
    pub reads: Vec<(u64, u64)>,
    pub soft: Option<SoftState>,
    pub installed: Option<State>,
    /// The nodes that are now servers, if the cluster's members have changed.
    pub added_servers: Vec<(NodeId, RaftId)>,
}
