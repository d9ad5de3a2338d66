//! The epochs of nodes: how often each has armed its fence, and whether the automatic instances of the last time may
//! still run.
//!
//! ```text
//!              Arm                 Fence (the leader has waited)
//!   Unarmed ─────────▶ Armed ─────────────────────────────────────▶ Fenced
//!                      │  ▲ Arm, by the next epoch, from anywhere   ▲  │
//!       its host boots ▼  │                                         │  │
//!                    Rebooted ──────────────────────────────────────┘  │
//!                      └──┴──── ConfirmDead (a person's word) ─────▶ Gone
//! ```
//!
//! `Arm` begins the next epoch, and says that nothing automatic of older epochs runs on the node: so a host that
//! restarts waits for nothing. A boot proves less, since a copy of the host's disk reports one, too. After it the node
//! has no lease: nothing automatic is placed there, and what is there stays in its epoch until that ends. The leader
//! takes `Arm` from another machine than before, or from one that doesn't say which it is, only once the earlier lease
//! is surely over.
//!
//! An instance is placed as **automatic** or **manual**, and stays that until it is placed anew: later decisions must
//! not change what a cut-off node runs. It is manual by its declaration, if it has volumes, if fewer than three servers
//! are configured, or if no host has a fence. Hosts in the founder's configuration that are yet to join count as
//! configured, so a founder that is alone doesn't place everything as manual.
//!
//! An automatic instance belongs to an epoch of its node, and is started, confirmed stopped and freed in that one
//! alone. The end of the epoch proves that it runs no more. The leader's memory (`lease`) and the node's fence decide
//! when an epoch ends, as the state has no clock.

use serde::{Deserialize, Serialize};

use crate::command::{InstancePhase, Reply};
use crate::manifest::VmSpec;
use crate::state::cluster::nodes::not_a_member;
use crate::state::{End, LostBecause, OfCluster, OfInstance, OfNode, Placement, Refusal, State, refuse};
use crate::types::{Failover, Hash, InstanceId, LeaseTerms, NodeEpoch, NodeId, Nonce, Timestamp};

#[cfg(test)]
mod tests;

/// The least number of servers for automatic failover: with fewer, the loss of one ends every lease.
const MIN_SERVERS: usize = 3;

/// The epoch of a node, and whether it still holds.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Lease {
    pub epoch: NodeEpoch,
    pub phase: EpochPhase,
}

/// How far a node's epoch has come.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum EpochPhase {
    /// The node has never armed, or not since the cluster began anew.
    #[default]
    Unarmed,
    /// The node's fence stops its automatic instances when the lease ends.
    Armed(Arming),
    /// The lease has ended, so nothing automatic runs on the node.
    Fenced,
    /// A person has said that nothing runs on it.
    Gone,
    /// The host has reported a boot since the node armed, which proves nothing. Nothing is placed there or renewed any
    /// more, and its automatic instances stay in the epoch until that ends.
    Rebooted(Arming),
}

/// The values with which a node has armed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Arming {
    pub nonce: Nonce,
    /// A hash of the machine's id in its firmware; nothing if the firmware has none.
    pub machine: Option<Hash>,
    pub terms: LeaseTerms,
}

/// Whether instances of nodes that aren't heard start elsewhere.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Takeover {
    #[default]
    Free,
    /// Too many nodes fell silent at once: a person, or their return, decides.
    Frozen { since: Timestamp },
    /// A person lets it go on, until fewer nodes are silent.
    Resumed,
}

/// The reason why an instance is placed as manual.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ManualBecause {
    Declared,
    /// It has volumes.
    LocalState,
    /// It is declared to stay on one node.
    Pinned,
    /// The number of configured servers is too low; it includes those that are yet to join.
    FewServers {
        servers: usize,
    },
    /// No node has a fence.
    NoFence,
}

impl Lease {
    /// The values with which the node is armed, if it is.
    pub const fn arming(&self) -> Option<&Arming> {
        match &self.phase {
            EpochPhase::Armed(arming) => Some(arming),
            _ => None,
        }
    }

    /// Whether the current epoch began with this arming. A node repeats it if the answer was lost.
    pub fn is_armed_by(&self, expected: NodeEpoch, nonce: Nonce) -> bool {
        expected.next() == self.epoch && self.arming().is_some_and(|arming| arming.nonce == nonce)
    }

    /// The values with which the epoch began, unless nothing automatic of it runs any more.
    pub const fn unended(&self) -> Option<&Arming> {
        match &self.phase {
            EpochPhase::Armed(arming) | EpochPhase::Rebooted(arming) => Some(arming),
            EpochPhase::Unarmed | EpochPhase::Fenced | EpochPhase::Gone => None,
        }
    }
}

impl State {
    /// The reason why an instance that isn't placed yet would be manual; nothing if it would be automatic.
    pub fn manual_because(&self, spec: &VmSpec) -> Option<ManualBecause> {
        let servers = self.configured_servers();
        if spec.host.is_some() {
            Some(ManualBecause::Pinned)
        } else if spec.failover == Failover::Manual {
            Some(ManualBecause::Declared)
        } else if spec.disk_mib > 0 {
            Some(ManualBecause::LocalState)
        } else if servers < MIN_SERVERS {
            Some(ManualBecause::FewServers { servers })
        } else if !self.has_fence() {
            Some(ManualBecause::NoFence)
        } else {
            None
        }
    }

    /// The policy for an instance that isn't placed yet. Once it is placed, its policy doesn't change.
    pub fn failover(&self, spec: &VmSpec) -> Failover {
        if self.manual_because(spec).is_some() { Failover::Manual } else { Failover::Automatic }
    }

    /// Begins a node's next epoch: its fence has seen that nothing automatic runs there, and has drawn this nonce.
    pub(in crate::state) fn arm(
        &mut self,
        node: NodeId,
        expected: NodeEpoch,
        nonce: Nonce,
        machine: Option<Hash>,
    ) -> Result<Reply, Refusal> {
        let terms = self.settings().lease;
        let member = self.nodes.get_mut(&node).ok_or_else(|| not_a_member(node))?;
        let epoch = member.lease.epoch;
        if member.lease.is_armed_by(expected, nonce) {
            return Ok(Reply::Done);
        }
        if expected != epoch {
            return refuse(format!("{} is at epoch {epoch}, so arming it after {expected} is stale", member.name));
        }
        member.lease = Lease { epoch: epoch.next(), phase: EpochPhase::Armed(Arming { nonce, machine, terms }) };
        self.dirty.leases.insert(node);
        self.happened_on(node, OfNode::Armed { epoch: epoch.next() });
        self.free_all(node, LostBecause::Armed, |failover| failover == Failover::Automatic);
        Ok(Reply::Done)
    }

    /// Ends a node's epoch: the leader has waited until the fence has stopped all that it may stop.
    pub(in crate::state) fn fence(&mut self, node: NodeId, epoch: NodeEpoch) -> Result<Reply, Refusal> {
        if let Takeover::Frozen { .. } = self.takeover() {
            return refuse("takeover is frozen: `blixard cluster resume` lets it go on");
        }
        let member = self.nodes.get_mut(&node).ok_or_else(|| not_a_member(node))?;
        if member.lease.epoch != epoch || member.lease.unended().is_none() {
            return refuse(format!("{} is not armed at epoch {epoch} any more", member.name));
        }
        member.lease.phase = EpochPhase::Fenced;
        self.dirty.leases.insert(node);
        self.happened_on(node, OfNode::Fenced { epoch });
        self.free_all(node, LostBecause::Fenced, |failover| failover == Failover::Automatic);
        Ok(Reply::Done)
    }

    /// Ends a node's epoch at a person's word: nothing runs on the node, which isn't heard.
    pub(in crate::state) fn confirm_dead(
        &mut self,
        node: NodeId,
        abandon_volumes: bool,
        at: Timestamp,
    ) -> Result<Reply, Refusal> {
        let member = self.nodes.get(&node).ok_or_else(|| not_a_member(node))?;
        if self.is_alive(node) {
            return refuse(self.why_not_dead(node));
        }
        if self.absent().contains_key(&node) {
            return refuse(format!(
                "what {0} runs is not known since the cluster began anew: if it is gone for good, remove it: \
                 `blixard node remove {0} --dead`",
                member.name
            ));
        }
        let lease = &mut self.nodes.get_mut(&node).expect("it was there just now").lease;
        if lease.phase != EpochPhase::Gone {
            lease.phase = EpochPhase::Gone;
            self.dirty.leases.insert(node);
            self.happened_on(node, OfNode::ConfirmedDead);
        }
        if abandon_volumes {
            self.abandon_volumes(node);
        }
        self.free_all(node, LostBecause::ConfirmedDead, |_| true);
        self.end_tasks(node, "a person has said that its node is dead", at);
        Ok(Reply::Done)
    }

    /// The refusal for a person who takes a node for dead that is heard.
    pub fn why_not_dead(&self, node: NodeId) -> String {
        format!("{} answers, so it isn't dead: shut it down first", self.name_of(node))
    }

    pub fn takeover(&self) -> Takeover {
        self.cluster.as_ref().map(|cluster| cluster.takeover).unwrap_or_default()
    }

    /// Freezes takeover, as the leader has seen too many silent nodes at once, or lets it go on.
    pub(in crate::state) fn set_takeover(&mut self, is_frozen: bool, at: Timestamp) -> Reply {
        let takeover = match (is_frozen, self.takeover()) {
            (true, Takeover::Free) => Takeover::Frozen { since: at },
            (true, kept) => kept,
            (false, _) => Takeover::Free,
        };
        self.change_takeover(takeover);
        Reply::Done
    }

    /// Lets takeover go on at a person's word, although many nodes are silent.
    pub(in crate::state) fn resume_takeover(&mut self) -> Result<Reply, Refusal> {
        match self.takeover() {
            Takeover::Frozen { .. } => self.change_takeover(Takeover::Resumed),
            Takeover::Resumed => {}
            Takeover::Free => return refuse("takeover is not frozen: there is nothing to resume"),
        }
        Ok(Reply::Done)
    }

    fn change_takeover(&mut self, takeover: Takeover) {
        let cluster = self.cluster.as_mut().expect("nothing else is carried out before there is one");
        if cluster.takeover != takeover {
            cluster.takeover = takeover;
            self.dirty.cluster = true;
            self.happened(match takeover {
                Takeover::Free => OfCluster::TakeoverFree,
                Takeover::Frozen { .. } => OfCluster::TakeoverFrozen,
                Takeover::Resumed => OfCluster::TakeoverResumed,
            });
        }
    }

    /// Frees instances of a node, which don't run there any more. An instance that has ended and isn't started again
    /// stays: it is over.
    fn free_all(&mut self, node: NodeId, because: LostBecause, which: impl Fn(Failover) -> bool) {
        let is_freed = |id: &&InstanceId| {
            let placement = self.instances.get(id).and_then(|instance| instance.placement.as_ref());
            placement
                .is_some_and(|placement| which(placement.unit.failover) && (placement.stopping || !placement.is_over()))
        };
        let freed: Vec<InstanceId> = self.placed_on(node).filter(is_freed).cloned().collect();
        for id in &freed {
            self.free(id, OfInstance::Lost(because));
        }
    }

    /// Whether the instance had already ended when the epoch of its placement did, and stayed placed. The node speaks
    /// only for instances of its present epoch, so it will never confirm the stop of this one.
    pub fn has_outlived_its_epoch(&self, placement: &Placement) -> bool {
        let Some(lease) = self.nodes.get(&placement.node).map(|node| &node.lease) else { return false };
        match placement.unit.failover {
            Failover::Automatic => {
                lease.epoch > placement.epoch || matches!(lease.phase, EpochPhase::Fenced | EpochPhase::Gone)
            }
            // The instance may have been placed after that, as a node without a fence never arms again.
            Failover::Manual => lease.phase == EpochPhase::Gone && placement.is_over(),
        }
    }

    /// Ends the placement of an instance that doesn't run there any more, and notes this event.
    pub(in crate::state) fn free(&mut self, id: &InstanceId, what: OfInstance) {
        let is_recorded = self.records_volumes() && self.is_desired(id);
        let instance = self.instances.get_mut(id).expect("what is placed is there");
        if let Some(placement) = instance.placement.take() {
            // A person who moves it wants it to run there.
            let stays_over = is_recorded && instance.bound_for().is_none() && placement.is_over();
            if let (InstancePhase::Ended(exit), true) = (placement.phase, stays_over) {
                let end = End { exit, at: placement.phase_since, runner: placement.unit.runner.clone() };
                instance.change(|rest| rest.past.end = Some(end));
            }
            self.happened_to(id, placement.node, what);
        }
        self.dirty.instances.insert(id.clone());
        self.drop_if_removed(id);
    }
}
