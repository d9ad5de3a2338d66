//! Cordoning, draining and rebooting nodes, and moving or restarting instances on request.

use blixard_model::command::{Downtime, Reply};
use blixard_model::manifest::LiveMode;
use blixard_model::refusal::Refusal;
use blixard_model::types::{Availability, Failover, Hash, InstanceId, NodeId, Timestamp};

use crate::state::replay::levels::BOOT_TIME_SINCE;
use crate::state::storage::volumes::LocalVolumes;
use crate::state::{EpochPhase, NodeEvent, State, StopReason};

impl State {
    /// Returns whether the instances on `node` must move elsewhere.
    pub fn is_evacuating(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_none_or(|node| node.leaving || node.availability.is_draining())
    }

    /// Returns the number of instances, tasks and floating addresses still on `node`.
    pub fn workload_count(&self, node: NodeId) -> usize {
        self.placed_on(node).count() + self.tasks_on(node).count() + self.floating_on(node).count()
    }

    pub(in crate::state) fn set_availability(
        &mut self,
        node: NodeId,
        availability: Availability,
        volumes: LocalVolumes,
    ) -> Result<Reply, Refusal> {
        let member = self.nodes.get_mut(&node).ok_or(Refusal::NotAMember { node })?;
        if member.leaving {
            return Err(Refusal::AvailabilityOfLeavingNode { node: member.name.clone() });
        }

        // A reboot must not uncordon a node that an operator cordoned or drained.
        let availability = match (availability, member.availability) {
            (Availability::Rebooting, Availability::Cordoned | Availability::Draining) => Availability::Draining,
            (availability, _) => availability,
        };
        if member.availability != availability {
            member.availability = availability;
            if !availability.is_draining() {
                member.accepted_downtime = Downtime::None;
                member.moves_volumes = false;
                member.live_mode = LiveMode::Auto;
            }
            self.dirty.nodes.insert(node);
            self.reset_migration_failures(node);
            self.record_node_event(node, NodeEvent::Availability(availability));
        }

        if volumes == LocalVolumes::Abandon {
            self.abandon_volumes(node);
        }
        Ok(Reply::Done)
    }

    /// Returns whether the drain of `node` moves the volumes of all instances.
    pub fn drain_moves_volumes(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|member| member.moves_volumes)
            || self.rolling_reboot().is_some_and(|reboots| reboots.moves_volumes && reboots.current == Some(node))
    }

    /// Makes the drain of `node`, or the rolling reboot, move volumes. Nothing is recorded if it has ended meanwhile.
    pub(in crate::state) fn drain_volumes(&mut self, node: Option<NodeId>) -> Reply {
        match node {
            Some(node) => {
                if self.is_evacuating(node)
                    && let Some(member) = self.nodes.get_mut(&node)
                {
                    member.moves_volumes = true;
                    self.dirty.nodes.insert(node);
                }
            }
            None => {
                if let Some(reboots) = &mut self.rolling_reboot {
                    reboots.moves_volumes = true;
                    self.dirty.rolling_reboot = true;
                }
            }
        }
        Reply::Done
    }

    /// Records the host boot in which a node's agent runs. After a new boot the node has no lease until it arms, and a
    /// node that was drained only for the reboot becomes active again.
    pub(in crate::state) fn record_boot(&mut self, node: NodeId, boot: Hash, at: Timestamp) {
        let records_time = self.level() >= Some(BOOT_TIME_SINCE);
        let Some(member) = self.nodes.get_mut(&node).filter(|member| member.boot != Some(boot)) else { return };

        let is_first = member.boot.replace(boot).is_none();
        member.booted_at = (records_time && !is_first).then_some(at);
        if member.accepted_downtime == Downtime::All || member.availability == Availability::Rebooting {
            member.accepted_downtime = Downtime::None;
        }
        self.dirty.nodes.insert(node);

        if let EpochPhase::Armed(arming) = member.lease.phase {
            member.lease.phase = EpochPhase::Rebooted(arming);
            self.dirty.leases.insert(node);
        }

        let is_uncordoned = member.availability == Availability::Rebooting;
        if is_uncordoned {
            member.availability = Availability::Active;
            member.moves_volumes = false;
            member.live_mode = LiveMode::Auto;
        }

        if !is_first {
            self.record_node_event(node, NodeEvent::Booted);
            self.record_boot_in_shutdown(node, at);
            self.forget_kept_guests(node);
        }
        if is_uncordoned {
            self.record_node_event(node, NodeEvent::Availability(Availability::Active));
        }
        if records_time && !is_first {
            self.mark_provisional(node);
            self.hold_starts(node, at);
        }
        self.end_reboot(node, at);
    }

    /// Lets the scheduler spread the replicas that share a node which has just booted. Drains during a shutdown of all
    /// hosts collect them on the last one.
    fn mark_provisional(&mut self, node: NodeId) {
        let pairs = self.placed_on(node).zip(self.placed_on(node).skip(1));
        let crowded: Vec<_> = pairs.filter(|(first, next)| first.vm == next.vm).map(|(_, id)| id.clone()).collect();
        for id in crowded {
            let placement = self.instances.get_mut(&id).and_then(|instance| instance.placement.as_mut());
            if let Some(placement) =
                placement.filter(|placed| placed.request.disk_mib == 0 && placed.constraints.host.is_none())
            {
                placement.is_provisional = true;
                self.dirty.instances.insert(id);
            }
        }
    }

    /// Stops an instance and records `to` as its target. Once stopped, the instance is placed there, or elsewhere if
    /// the target is no longer suitable. An instance that waits for the host of its volumes can move to a copy of them.
    pub(in crate::state) fn move_instance(
        &mut self,
        id: &InstanceId,
        to: NodeId,
        volumes: LocalVolumes,
        at: Timestamp,
    ) -> Result<Reply, Refusal> {
        let Some(spec) = self.desired_spec(id) else {
            return Err(Refusal::InstanceNotDesired { instance: id.clone() });
        };
        self.check_none_absent()?;

        let instance = self.instances.get(id).expect("every declared replica has an instance");
        let Some(placement) = &instance.placement else {
            if volumes == LocalVolumes::Abandon && self.has_added_copy(id, to) {
                self.check_schedulable(to)?;
                self.replace_volumes_with_copy(id, to);
                return Ok(Reply::Done);
            }
            return Err(Refusal::MoveNotPlaced { instance: id.clone() });
        };

        let from = placement.node;
        // Abandoning the volumes recreates the instance, which is useful even on the same node.
        let recreates = volumes == LocalVolumes::Abandon && self.tracks_volumes() && self.volumes_on(id).is_some();
        if from == to && !recreates {
            return Err(Refusal::MoveToSameNode { instance: id.clone(), node: self.node_ref(to) });
        }
        if self.volumes_on(id).is_some() && volumes == LocalVolumes::Keep {
            return Err(Refusal::MoveLosesVolumes { instance: id.clone(), node: self.node_ref(from) });
        }

        self.check_schedulable(to)?;
        if from != to {
            self.check_capacity(to, self.request(&spec))?;
        }
        if self.failover(&spec) == Failover::Automatic && self.nodes[&to].lease.arming().is_none() {
            let name = &self.nodes[&to].name;
            return Err(Refusal::MoveWithoutLease { instance: id.clone(), node: name.clone() });
        }

        if volumes == LocalVolumes::Abandon || !self.tracks_volumes() {
            self.abandon_instance_volumes(id);
        }
        let instance = self.instances.get_mut(id).expect("the instance was looked up above");
        instance.update_extras(|extras| extras.target_node = Some(to));
        self.dirty.instances.insert(id.clone());
        let name = self.nodes[&to].name.clone();
        self.begin_stop(id, StopReason::Moved { to: name }, at);
        Ok(Reply::Done)
    }

    /// Stops an instance and starts it again on the same node.
    pub(in crate::state) fn restart(&mut self, id: &InstanceId, at: Timestamp) -> Result<Reply, Refusal> {
        self.check_none_absent()?;
        if self.desired_spec(id).is_none() {
            return Err(Refusal::RestartNotDesired { instance: id.clone() });
        }
        let Some(node) = self.running_placement(id).map(|placement| placement.node) else {
            return Err(Refusal::RestartNotRunning { instance: id.clone() });
        };
        // The instance could not start again on an unschedulable node.
        self.check_schedulable(node)?;
        let instance = self.instances.get_mut(id).expect("the instance was looked up above");
        instance.update_extras(|extras| extras.target_node = Some(node));
        self.dirty.instances.insert(id.clone());
        self.begin_stop(id, StopReason::Restart, at);
        Ok(Reply::Done)
    }

    /// Refuses a node that is not [active](Self::check_active), or whose disk has stalled.
    pub(in crate::state) fn check_schedulable(&self, node: NodeId) -> Result<(), Refusal> {
        self.check_active(node)?;
        let member = self.member(node)?;
        if member.is_disk_stalled { Err(Refusal::DiskStalled { node: member.name.clone() }) } else { Ok(()) }
    }

    /// Refuses a node that is cordoned, draining or rebooting.
    pub(in crate::state) fn check_active(&self, node: NodeId) -> Result<(), Refusal> {
        match self.member(node)? {
            node if node.availability != Availability::Active => {
                Err(Refusal::NodeUnschedulable { node: node.name.clone(), availability: node.availability })
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests;
