//! Which hosts have which runners, according to the inventories that they register.

use blixard_model::command::{RunnerInventory, RunnerPresence, RunnersDigest};
use blixard_model::types::{NodeId, StorePath};

use crate::state::State;

impl State {
    /// Returns the digest of the declared runners.
    pub fn runners_digest(&self) -> RunnersDigest {
        self.runners_digest
    }

    pub fn runner_inventory(&self, node: NodeId) -> Option<&RunnerInventory> {
        self.node_info(node)?.runners.as_deref()
    }

    pub fn runner_presence(&self, node: NodeId, runner: &StorePath) -> RunnerPresence {
        match self.runner_inventory(node) {
            Some(inventory) if inventory.unavailable.contains(runner) => RunnerPresence::Unavailable,
            Some(inventory) if inventory.absent.contains(runner) => RunnerPresence::Absent,
            Some(inventory) if inventory.examined == self.runners_digest => RunnerPresence::Present,
            _ => RunnerPresence::Unexamined,
        }
    }
}
