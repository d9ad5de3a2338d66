//! A test-only table that belongs to the next, unreleased feature level. It records the agents that support that level.

use std::collections::BTreeMap;

use blixard_model::command::Reply;
use blixard_model::refusal::Refusal;
use blixard_model::types::NodeId;

use crate::state::State;

pub(in crate::state) type UpgradeProbes = BTreeMap<NodeId, String>;

impl State {
    pub(in crate::state) fn record_upgrade_probe(&mut self, node: NodeId, message: &str) -> Result<Reply, Refusal> {
        self.member(node)?;
        self.upgrade_probes.insert(node, message.to_owned());
        self.dirty.upgrade_probes.insert(node);
        Ok(Reply::Done)
    }

    pub fn upgrade_probes(&self) -> &BTreeMap<NodeId, String> {
        &self.upgrade_probes
    }
}
