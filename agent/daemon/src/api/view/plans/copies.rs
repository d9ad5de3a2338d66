//! The parts of plans that concern the copies of volumes.

use std::collections::BTreeMap;

use blixard_core::predict::forecast::{DrainOutcome, PlannedDeparture};
use blixard_core::state::State;
use blixard_model::replication::CopyMode;
use blixard_model::types::{Hypervisor, InstanceId, NodeId, Timestamp};
use blixard_proto::state::copy_date;

use super::super::standbys::accept_command;
use super::super::surviving_copies::restore_step;
use super::{MOVE, Planner, START, host_of};

/// Returns the new standby of each instance that stays protected while its standby `node` is removed.
pub(super) fn next_standbys(before: &State, after: &State, node: NodeId) -> BTreeMap<InstanceId, NodeId> {
    let is_guarded = before.is_alive(node);
    let protected = before
        .copies_on(node)
        .filter(|id| is_guarded && before.standby_on(id, node).is_some_and(|own| own.copy.is_current()));
    protected.filter_map(|id| Some((id.clone(), after.standby(id)?.node))).filter(|(_, next)| *next != node).collect()
}

impl Planner<'_> {
    pub(super) fn move_with_volumes(&mut self, id: &InstanceId, to: NodeId) {
        let state = self.state;
        let target = self.state.name_of(to);
        let standby = state.standby_on(id, to);
        let is_copied = standby.is_some_and(|standby| standby.copy.is_current());
        let why = match (host_of(state, id).is_empty(), is_copied) {
            (true, true) => format!("switches to the in-sync copy of its volumes on {target}"),
            (true, false) => format!("its volumes are copied to {target}; it does not run meanwhile"),
            (false, true) => format!("restarts on {target} with the in-sync copy of its volumes"),
            (false, false) => format!("restarts on {target} after its volumes are copied"),
        };
        self.step(id, MOVE, why);
        self.check_min_available(&[(id.clone(), DrainOutcome::MovesWithVolumes(to))]);
        if !is_copied {
            self.describe_copy(id);
        }
        self.explain_restart(id, to);
        self.replace_standby(id, to);
    }

    /// Warns if a move to `to` takes the place of an instance's standby.
    pub(super) fn replace_standby(&mut self, id: &InstanceId, to: NodeId) {
        let state = self.state;
        let target = self.state.name_of(to);
        let Some(replaced) = state.standby(id).filter(|standby| standby.node != to) else { return };
        let host = state.name_of(replaced.node);
        if replaced.mode == CopyMode::Move || state.previous_standby(id).is_some() {
            self.plan.notes.push(format!("the move of {id} to {host} is cancelled"));
        } else if state.keeps_replaced_standby(id) {
            self.plan.notes.push(format!("{host} stays the standby of {id} until the copy on {target} is in sync"));
        } else {
            self.plan.warnings.push(format!(
                "{target} replaces {host} as the standby of {id}, which is unprotected until the new copy is in sync"
            ));
            self.plan.destructive = true;
        }
    }

    /// Says what is copied for a move, and how long the instance is down.
    pub(super) fn describe_copy(&mut self, id: &InstanceId) {
        let state = self.state;
        let Some(primary) = state.volumes_on(id) else { return };
        let Some(spec) = state.next_spec(id) else { return };
        let downtime = match spec.hypervisor {
            _ if host_of(state, id).is_empty() => "",
            Hypervisor::Qemu => " while it runs; it is then down for a reboot",
            _ => " while it runs; it is then down for a reboot and a checksum pass over its volumes",
        };
        let mib = spec.disk_mib;
        let host = state.name_of(primary);
        self.plan.notes.push(format!("the volumes of {id} (up to {mib} MiB) are copied from {host}{downtime}"));
    }

    pub(super) fn accept_copy(&mut self, id: &InstanceId, complete_at: Timestamp) {
        let state = self.state;
        let Some(primary) = state.volumes_on(id) else { return };
        let Some(standby) = state.standby(id) else { return };
        let host = state.name_of(standby.node);
        let date = copy_date(complete_at.0);
        let action = if state.is_desired(id) { START } else { MOVE };
        self.step(id, action, format!("continues on {host} from the copy of {date}"));
        self.plan.warnings.push(format!("{id} loses every write after {date}"));
        self.plan.notes.push(format!("the volumes of {id} on {} are set aside", state.name_of(primary)));
        self.plan.destructive = true;
    }

    /// Returns why an instance with volumes cannot leave its host.
    pub(super) fn why_tied(&mut self, id: &InstanceId, is_lost: bool) -> String {
        let Some(standby) = self.state.standby(id) else { return "its volumes stay on this host".to_owned() };
        let host = self.state.name_of(standby.node);
        if standby.copy.is_current() || !is_lost {
            return format!("its standby {host} cannot run it");
        }
        let accept = |at| format!("to continue from the older copy of {id}, then run {}", accept_command(id, at));
        self.plan.notes.extend(standby.complete_at.map(accept));
        format!("its copy on {host} is not in sync")
    }

    /// Warns about the instances that leave `node` for their standbys. It becomes their standby, and cannot take them
    /// back `until` some event.
    pub(super) fn demote_primaries(&mut self, node: NodeId, until: &str) {
        let state = self.state;
        let host = state.name_of(node);
        for PlannedDeparture { instance: id, outcome, .. } in self.departures.iter().filter(|one| one.from == node) {
            let is_replicated = state.volume_spec(id).is_some_and(|spec| spec.volumes.is_replicated());
            let keeps_volumes = outcome.target().is_some() && !matches!(outcome, DrainOutcome::MovesWithoutVolumes(_));
            if is_replicated && keeps_volumes && state.volumes_on(id) == Some(node) {
                self.plan.warnings.push(format!("{host} becomes the standby of {id}, which cannot fail over {until}"));
            }
        }
    }

    /// Names the next step for each instance that stays down with the volumes on a dead host, and has no standby.
    pub(super) fn suggest_restores(&mut self) {
        for PlannedDeparture { instance: id, outcome, preempted_by, .. } in &self.departures {
            if *outcome == DrainOutcome::DownWithVolumes && preempted_by.is_none() && self.state.standby(id).is_none() {
                self.plan.notes.push(format!("to start {id} on another host, then {}", restore_step(self.state, id)));
            }
        }
    }

    /// Warns about the instances whose standby is `node`. They lack its protection `until` some event.
    pub(super) fn lose_standbys(&mut self, node: NodeId, until: &str) {
        let state = self.state;
        let host = self.state.name_of(node);
        for id in state.copies_on(node) {
            let Some(standby) = state.standby_on(id, node) else { continue };
            if let Some(next) = self.next_standbys.get(id).map(|next| state.name_of(*next)) {
                self.plan.notes.push(format!("{host} stays the standby of {id} until the copy on {next} is in sync"));
                continue;
            }
            let is_sole = state.is_alive(node) && state.sole_copies_on(node).any(|sole| sole == id);
            self.plan.destructive |= is_sole;
            let is_spare = state.previous_standby(id).is_some_and(|previous| previous.node != node);
            self.plan.warnings.push(if is_sole {
                format!("{host} has the only reachable copy of {id}, which cannot start without it")
            } else if is_spare && standby.handover.is_none() {
                format!("{host} is becoming the standby of {id}, and has no complete copy yet")
            } else if standby.mode == CopyMode::Move || is_spare {
                format!("{host} is the target of the move of {id}, which cannot complete")
            } else {
                format!("{host} is the standby of {id}, which cannot fail over {until}")
            });
        }
    }

    /// Names the volumes that a drain does not move, because their instances do not run.
    pub(super) fn leave_idle_volumes(&mut self, node: NodeId) {
        let state = self.state;
        let host = self.state.name_of(node);
        for (id, instance) in state.instances().iter().filter(|(id, _)| state.volumes_on(id) == Some(node)) {
            if instance.placement.is_none() && instance.standby().is_none() {
                self.plan.notes.push(format!(
                    "{id} is not running, so its volumes stay on {host}; move them with `blixard vm move {id} --to HOST`"
                ));
            }
        }
    }

    /// Names the option that would let instances with unreplicated volumes leave a drained host.
    pub(super) fn suggest_moving_volumes(&mut self, node: NodeId) {
        let is_tied = |departure: &PlannedDeparture| {
            matches!(departure.outcome, DrainOutcome::DownWithVolumes)
                && departure.preempted_by.is_none()
                && self.state.standby(&departure.instance).is_none()
        };
        if self.state.is_alive(node) && self.departures.iter().any(is_tied) {
            let host = self.state.name_of(node);
            self.plan
                .notes
                .push(format!("`blixard node drain {host} --with-volumes` would move unreplicated volumes too"));
        }
    }
}
