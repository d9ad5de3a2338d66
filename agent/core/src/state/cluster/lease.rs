//! Node epochs, which count how often a node has armed its fence and determine whether its automatic instances may
//! still be running.
//!
//! ```text
//!              Arm                 Fence (the leader has waited)
//!   Unarmed ─────────▶ Armed ─────────────────────────────────────▶ Fenced
//!                      │  ▲ Arm, by the next epoch, from anywhere   ▲  │
//!       its host boots ▼  │                                         │  │
//!                    Rebooted ──────────────────────────────────────┘  │
//!                      └──┴──── ConfirmDead (by an operator) ──────▶ ConfirmedDead
//! ```
//!
//! `Arm` begins the next epoch and asserts that no automatic instance of an older epoch runs on the node, so a rebooted
//! host does not have to wait. A boot report proves less, because a clone of the host's disk also sends one. After a
//! boot the node has no lease: it gets no new automatic instances, and existing ones stay in their epoch until it ends.
//! The leader accepts `Arm` from a different or unidentified machine only once the old lease has certainly expired.
//!
//! An instance is placed with **automatic** or **manual** failover and keeps that mode until its placement ends:
//! later decisions must not change what a partitioned node runs. It is manual if it is declared so, is pinned to a host
//! or has unreplicated volumes, if fewer than three servers are configured, or if no host has a fence. Hosts listed in the bootstrap
//! configuration count as configured before they join, so a lone bootstrap host does not place everything as manual.
//!
//! An automatic instance belongs to one epoch of its node and is started, confirmed stopped and released only in that
//! epoch. The end of the epoch proves that the instance has stopped. The state has no clock, so the leader's lease
//! tracking (`crate::lease`) and the node's fence decide when an epoch ends.

use blixard_model::command::{InstancePhase, Reply};
use blixard_model::manifest::VmSpec;
use blixard_model::refusal::Refusal;
use blixard_model::types::{Failover, Hash, InstanceId, LeaseTerms, NodeEpoch, NodeId, Nonce, Timestamp};
use serde::{Deserialize, Serialize};

use crate::state::replay::levels::TRANSIT_SINCE;
use crate::state::storage::volumes::LocalVolumes;
use crate::state::{
    AbortReason, ClusterEvent, FinalExit, InstanceEvent, LostReason, NodeEvent, Placement, ReserveAdmission, State,
};

#[cfg(test)]
mod tests;

/// Minimum number of servers for automatic failover. With fewer, losing one server expires every lease.
const MIN_SERVERS: usize = 3;

/// A node's current epoch and its phase.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Lease {
    pub epoch: NodeEpoch,
    pub phase: EpochPhase,
}

/// The phase of a node's epoch.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum EpochPhase {
    /// The node has not armed in the current cluster epoch.
    #[default]
    Unarmed,
    /// The node's fence stops its automatic instances when the lease expires.
    Armed(Arming),
    /// The lease has expired, so no automatic instance executes on the node, now or later.
    Fenced,
    /// An operator has confirmed that nothing runs on the node.
    ConfirmedDead,
    /// The host has reported a boot since the node armed, which proves nothing. The lease is not renewed and no
    /// automatic instance is placed there. Existing ones stay in the epoch until it ends.
    Rebooted(Arming),
}

/// The parameters with which a node armed its fence.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Arming {
    pub nonce: Nonce,
    /// A hash of the firmware's machine id, if it has one.
    pub machine: Option<Hash>,
    pub terms: LeaseTerms,
}

/// Whether the instances of unreachable nodes fail over.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum FailoverState {
    #[default]
    Enabled,
    /// Too many nodes became unreachable at once. Failover waits for an operator or for the nodes to return.
    Frozen { since: Timestamp },
    /// An operator has overridden the freeze. This lasts until fewer nodes are unreachable.
    Resumed,
}

/// The reason why an instance is placed with manual failover.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ManualFailoverReason {
    Declared,
    /// The VM has unreplicated volumes.
    LocalState,
    /// The VM uses shared storage, and does not require hosts that reset themselves.
    SharedStorage,
    /// The VM is pinned to a host.
    Pinned,
    /// Too few servers are configured, counting those that have yet to join.
    FewServers {
        servers: usize,
    },
    /// No node has a fence.
    NoFence,
}

impl Lease {
    /// Returns the arming parameters if the node is armed.
    pub const fn arming(&self) -> Option<&Arming> {
        match &self.phase {
            EpochPhase::Armed(arming) => Some(arming),
            _ => None,
        }
    }

    /// Returns whether this `Arm` request began the current epoch. A node retries the request if the response is lost.
    pub fn is_armed_by(&self, expected: NodeEpoch, nonce: Nonce) -> bool {
        expected.next() == self.epoch && self.arming().is_some_and(|arming| arming.nonce == nonce)
    }

    /// Returns the arming parameters while automatic instances of the epoch may still be running.
    pub const fn live_arming(&self) -> Option<&Arming> {
        match &self.phase {
            EpochPhase::Armed(arming) | EpochPhase::Rebooted(arming) => Some(arming),
            EpochPhase::Unarmed | EpochPhase::Fenced | EpochPhase::ConfirmedDead => None,
        }
    }
}

impl State {
    /// Returns why a new placement of `spec` would have manual failover, or `None` if it would be automatic.
    pub fn manual_failover_reason(&self, spec: &VmSpec) -> Option<ManualFailoverReason> {
        if spec.host.is_some() {
            Some(ManualFailoverReason::Pinned)
        } else if spec.failover == Failover::Manual {
            Some(ManualFailoverReason::Declared)
        } else if spec.disk_mib > 0 && !spec.volumes.is_replicated() {
            Some(ManualFailoverReason::LocalState)
        } else if blixard_model::types::Need::has_unfenced_storage(&spec.needs) {
            Some(ManualFailoverReason::SharedStorage)
        } else {
            self.manual_cluster_reason()
        }
    }

    /// Returns why nothing in this cluster can have automatic failover.
    pub(in crate::state) fn manual_cluster_reason(&self) -> Option<ManualFailoverReason> {
        let servers = self.configured_servers();
        if servers < MIN_SERVERS {
            Some(ManualFailoverReason::FewServers { servers })
        } else if !self.has_fence() {
            Some(ManualFailoverReason::NoFence)
        } else {
            None
        }
    }

    /// Returns the failover mode for a new placement of `spec`. An existing placement keeps its mode.
    pub fn failover(&self, spec: &VmSpec) -> Failover {
        if self.manual_failover_reason(spec).is_some() { Failover::Manual } else { Failover::Automatic }
    }

    /// Begins a node's next epoch. Its fence has verified that no automatic instance runs there and generated `nonce`.
    pub(in crate::state) fn arm(
        &mut self,
        node: NodeId,
        expected: NodeEpoch,
        nonce: Nonce,
        machine: Option<Hash>,
        at: Timestamp,
    ) -> Result<Reply, Refusal> {
        let terms = self.settings().lease;
        let member = self.nodes.get_mut(&node).ok_or(Refusal::NotAMember { node })?;
        let epoch = member.lease.epoch;
        if member.lease.is_armed_by(expected, nonce) {
            return Ok(Reply::Done);
        }
        if expected != epoch {
            return Err(Refusal::StaleArm { node: member.name.clone(), epoch, expected });
        }
        let has_lost_lease = member.lease.arming().is_some();
        member.lease = Lease { epoch: epoch.next(), phase: EpochPhase::Armed(Arming { nonce, machine, terms }) };
        self.dirty.leases.insert(node);
        self.record_node_event(node, NodeEvent::Armed { epoch: epoch.next() });
        if has_lost_lease {
            self.count_fenced_instances(node, at);
        }
        self.release_placements(node, LostReason::Armed, |failover| failover == Failover::Automatic);
        Ok(Reply::Done)
    }

    /// Ends a node's epoch. The leader has waited until the fence must have stopped all automatic instances.
    pub(in crate::state) fn fence(&mut self, node: NodeId, epoch: NodeEpoch, at: Timestamp) -> Result<Reply, Refusal> {
        if let FailoverState::Frozen { .. } = self.failover_state() {
            return Err(Refusal::FailoverFrozen);
        }
        let member = self.nodes.get_mut(&node).ok_or(Refusal::NotAMember { node })?;
        if member.lease.epoch != epoch || member.lease.live_arming().is_none() {
            return Err(Refusal::StaleFence { node: member.name.clone(), epoch });
        }
        let has_lost_lease = member.lease.arming().is_some();
        member.lease.phase = EpochPhase::Fenced;
        self.dirty.leases.insert(node);
        self.record_node_event(node, NodeEvent::Fenced { epoch });
        if has_lost_lease {
            self.count_fenced_instances(node, at);
        }
        self.free_floating(node, |holder| holder.failover() == Failover::Automatic);
        self.release_placements(node, LostReason::Fenced, |failover| failover == Failover::Automatic);
        Ok(Reply::Done)
    }

    /// Ends the epoch of an unreachable node after an operator has confirmed that nothing runs on it.
    pub(in crate::state) fn confirm_dead(
        &mut self,
        node: NodeId,
        volumes: LocalVolumes,
        at: Timestamp,
    ) -> Result<Reply, Refusal> {
        let member = self.member(node)?;
        if self.is_alive(node) {
            return Err(Refusal::NodeNotDead { node: self.node_ref(node) });
        }
        if self.may_confirm_absent_as_dead(node) {
            self.set_absence(node, None);
        } else if self.absent().contains_key(&node) {
            return Err(Refusal::ConfirmAbsentAsDead { node: member.name.clone() });
        }

        let lease = &mut self.nodes.get_mut(&node).expect("the node was looked up above").lease;
        if lease.phase != EpochPhase::ConfirmedDead {
            lease.phase = EpochPhase::ConfirmedDead;
            self.dirty.leases.insert(node);
            self.record_node_event(node, NodeEvent::ConfirmedDead);
        }

        if volumes == LocalVolumes::Abandon {
            self.abandon_volumes(node);
        }
        self.free_floating(node, |_| true);
        self.release_placements(node, LostReason::ConfirmedDead, |_| true);
        self.end_tasks(node, AbortReason::NodeConfirmedDead, at);
        Ok(Reply::Done)
    }

    pub fn failover_state(&self) -> FailoverState {
        self.cluster.as_ref().map_or_default(|cluster| cluster.failover_state)
    }

    /// Freezes failover because the leader saw too many nodes become unreachable at once, or unfreezes it.
    pub(in crate::state) fn set_failover_frozen(&mut self, is_frozen: bool, at: Timestamp) -> Reply {
        let failover_state = match (is_frozen, self.failover_state()) {
            (true, FailoverState::Enabled) => FailoverState::Frozen { since: at },
            (true, kept) => kept,
            (false, _) => FailoverState::Enabled,
        };
        self.set_failover_state(failover_state);
        Reply::Done
    }

    /// Resumes failover at an operator's request, although many nodes are unreachable.
    pub(in crate::state) fn resume_failover(&mut self) -> Result<Reply, Refusal> {
        match self.failover_state() {
            FailoverState::Frozen { .. } => self.set_failover_state(FailoverState::Resumed),
            FailoverState::Resumed => {}
            FailoverState::Enabled => return Err(Refusal::FailoverNotFrozen),
        }
        Ok(Reply::Done)
    }

    fn set_failover_state(&mut self, failover_state: FailoverState) {
        let cluster = self.cluster.as_mut().expect("this command is applied only after the bootstrap");
        if cluster.failover_state != failover_state {
            cluster.failover_state = failover_state;
            self.dirty.cluster = true;
            self.record_cluster_event(match failover_state {
                FailoverState::Enabled => ClusterEvent::FailoverUnfrozen,
                FailoverState::Frozen { .. } => ClusterEvent::FailoverFrozen,
                FailoverState::Resumed => ClusterEvent::FailoverResumed,
            });
        }
    }

    /// Releases the matching placements on a node that is known not to run them. An instance that has exited and will
    /// not restart stays placed.
    fn release_placements(&mut self, node: NodeId, reason: LostReason, which: impl Fn(Failover) -> bool) {
        let is_released = |id: &&InstanceId| {
            self.placement(id).is_some_and(|placement| {
                which(placement.unit.failover) && (placement.stopping || !placement.is_finished())
            })
        };
        let released: Vec<InstanceId> = self.placed_on(node).filter(is_released).cloned().collect();
        for id in &released {
            self.release_placement(id, InstanceEvent::Lost(reason));
        }
    }

    /// Returns whether the instance had already exited when its placement's epoch ended, and so stayed placed. A node
    /// reports only on instances of its current epoch, so it will never confirm this instance's stop.
    pub fn has_outlived_its_epoch(&self, placement: &Placement) -> bool {
        let Some(lease) = self.nodes.get(&placement.node).map(|node| &node.lease) else { return false };
        match placement.unit.failover {
            Failover::Automatic => {
                lease.epoch > placement.epoch || matches!(lease.phase, EpochPhase::Fenced | EpochPhase::ConfirmedDead)
            }
            // The placement may be newer than the confirmation, because a node without a fence never arms again.
            Failover::Manual => lease.phase == EpochPhase::ConfirmedDead && placement.is_finished(),
        }
    }

    /// Releases the placement of an instance that is known to have stopped, and records the event `what`.
    pub(in crate::state) fn release_placement(&mut self, id: &InstanceId, what: InstanceEvent) {
        self.forget_migrations(id);

        let is_recorded = self.tracks_volumes() && self.is_desired(id);
        let is_in_transit = is_recorded && self.level() >= Some(TRANSIT_SINCE);
        let earlier_restarts = self.instances.get(id).and_then(|instance| self.restarts_after_release(instance));

        let instance = self.instances.get_mut(id).expect("a placed instance exists");
        if let Some(placement) = instance.placement.take() {
            instance.update_extras(|extras| {
                extras.earlier_restarts = earlier_restarts;
                extras.transit.from = is_in_transit.then_some(placement.node);
            });

            // An instance that a user moves should run again on the target.
            let stays_finished = is_recorded && instance.target_node().is_none() && placement.is_finished();
            if let InstancePhase::Ended(exit) = placement.phase
                && stays_finished
            {
                let end = FinalExit { exit, at: placement.phase_since, runner: placement.unit.runner.clone() };
                instance.update_extras(|extras| extras.history.final_exit = Some(end));
            }
            self.record_instance_event(id, placement.node, what);
        }

        if self.needs_admission(id) && self.is_desired(id) {
            self.update_scheduling(id, |record| record.admission = ReserveAdmission::Displaced);
        }
        self.dirty.instances.insert(id.clone());
        self.drop_if_removed(id);
    }
}
