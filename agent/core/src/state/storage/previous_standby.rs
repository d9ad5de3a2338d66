//! The previous standby: one that is being replaced, and protects its instance until the new copy is in sync.
//!
//! It exists only while its copy is current. If the replacement ends early, or the primary is lost, it is the standby again.

use blixard_model::replication::{CONTINUITY_SINCE, CopyMode, CopyReport, CopyState, Standby};
use blixard_model::types::{Attempt, InstanceId, NodeId};

use crate::state::{CopyEvent, Instance, State};

impl State {
    /// Returns an instance's previous standby, unless its host is confirmed dead.
    pub fn previous_standby(&self, id: &InstanceId) -> Option<&Standby> {
        self.instances.get(id)?.previous_standby().filter(|previous| !self.is_confirmed_dead(previous.node))
    }

    /// Returns the standby on which an instance would continue if its primary were lost.
    pub fn failover_standby(&self, id: &InstanceId) -> Option<&Standby> {
        self.previous_standby(id).or_else(|| self.standby(id))
    }

    /// Returns whether an instance's standby would stay in sync while another host replaces it.
    pub fn keeps_replaced_standby(&self, id: &InstanceId) -> bool {
        let protects = |standby: &Standby| {
            standby.copy.is_current() && standby.mode != CopyMode::Move && self.is_alive(standby.node)
        };
        self.level() >= Some(CONTINUITY_SINCE) && self.standby(id).is_some_and(protects)
    }

    fn set_previous(&mut self, id: &InstanceId, previous: Option<Standby>) {
        self.update_instance(id, |extras| extras.previous_standby = previous.map(Box::new));
    }

    /// Keeps the standby that is about to be replaced, if it protects the instance.
    pub(super) fn keep_as_previous(&mut self, id: &InstanceId) {
        if self.keeps_replaced_standby(id) {
            let previous = self.standby(id).map(|standby| Standby { handover: None, ..*standby });
            self.set_previous(id, previous);
        }
    }

    pub(super) fn drop_previous(&mut self, id: &InstanceId) {
        if let Some(previous) = self.instances.get(id).and_then(Instance::previous_standby).copied() {
            self.set_previous(id, None);
            self.record_copy_event(id, previous.node, CopyEvent::Dropped);
        }
    }

    /// Makes the `previous` standby the standby again, and drops the one that was to replace it.
    pub(super) fn reinstate(&mut self, id: &InstanceId, previous: Standby) {
        if let Some(successor) = self.standby(id).map(|successor| successor.node) {
            self.record_copy_event(id, successor, CopyEvent::Dropped);
        }
        self.set_previous(id, None);
        self.set_standby(id, Some(previous));
    }

    /// Applies the report of `node` on the attempt of the `previous` standby.
    pub(super) fn report_previous(
        &mut self,
        node: NodeId,
        id: &InstanceId,
        previous: Standby,
        report: &CopyReport,
        next: Attempt,
    ) {
        let instance = &self.instances[id];
        let is_primary = instance.volumes_on() == Some(node);
        match report {
            CopyReport::Reopen if is_primary && instance.placement.is_some() => {
                self.set_previous(id, Some(previous.reopened(next)));
            }
            CopyReport::Sealed if node == previous.node => {
                self.set_previous(id, Some(Standby { copy: CopyState::Sealed, ..previous }));
            }
            // Only a standby can offer its older copy to an operator.
            CopyReport::Invalidate if node == previous.node && !self.has_reachable_primary(id) => {
                self.reinstate(id, previous);
                self.invalidate_copy(id, previous, next);
            }
            CopyReport::Invalidate if is_primary || node == previous.node => {
                self.record_copy_event(id, previous.node, CopyEvent::OutOfSync);
                self.drop_previous(id);
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests;
