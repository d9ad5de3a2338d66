//! Affinity and anti-affinity: where the instances are that one instance must, or should, join or avoid.
//!
//! * **Anti-affinity** binds both VMs, whichever declares it. An instance also holds the hosts that it cannot do
//!   without: that of its volumes, its standby, or the host that it is pinned to. So no later placement keeps it from
//!   starting or failing over.
//! * **Affinity** binds only the VM that declares it, the *dependent*. It does not apply while the other VM, the
//!   *anchor*, is stopped. The anchor prefers hosts on which its dependents can run too; see `ranking`.

use std::collections::{BTreeMap, BTreeSet};

use blixard_model::types::{InstanceId, NodeId, VmName};

use super::unfit::{Report, UnfitReason};
use crate::state::{Instance, State};

/// The selections of a search, which the state does not have yet.
#[derive(Clone, Default)]
pub(crate) struct Tentative {
    pub nodes: BTreeMap<InstanceId, NodeId>,
    pub standbys: BTreeMap<InstanceId, NodeId>,
    /// The nodes that are treated as drained or lost.
    pub closed: BTreeSet<NodeId>,
    /// The closed node whose failure is estimated.
    pub failed: Option<NodeId>,
}

impl Tentative {
    /// Returns the node on which an instance that should run does, or is about to.
    pub fn node_of(&self, id: &InstanceId, instance: &Instance) -> Option<NodeId> {
        let staying = instance.placement.as_ref().filter(|placement| !placement.stopping);
        let known = staying.map(|placement| placement.node).or(instance.next_node()).or(instance.volumes_on());
        self.nodes.get(id).copied().or(known)
    }

    /// Returns whether the instances on `node` have to leave it, or are gone.
    pub fn is_lost(&self, state: &State, node: NodeId) -> bool {
        self.closed.contains(&node) || !state.is_alive(node) || state.is_evacuating(node)
    }

    pub fn standby_of(&self, id: &InstanceId, instance: &Instance) -> Option<NodeId> {
        self.standbys.get(id).copied().or(instance.standby().map(|standby| standby.node))
    }
}

/// Returns the instances of `vm` that should run.
pub(crate) fn desired_instances<'a>(
    state: &'a State,
    vm: &VmName,
) -> impl Iterator<Item = (&'a InstanceId, &'a Instance)> + use<'a> {
    state.instances_of(vm).take(state.desired_replicas(vm))
}

/// How an instance holds a node, from the weakest tenancy to the strongest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Tenancy {
    Standby,
    /// The instance is not placed, and can run only there.
    Home,
    /// The instance still runs there, and is stopping or moving.
    Leaving,
    Running,
}

/// What a node is wanted for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Role {
    /// An instance that could go to other nodes.
    Free,
    /// An instance whose volumes or standby are on the node, or that is pinned to it.
    Bound,
    /// A standby. Two standbys may share a node, because one failure activates only one of them.
    Standby,
}

/// The nodes that the rules of one instance exclude, require and prefer.
pub(crate) struct Neighbours<'a> {
    state: &'a State,
    id: InstanceId,
    /// The strongest tenancy on each node among the instances that this one must avoid.
    conflicts: BTreeMap<NodeId, (Tenancy, &'a InstanceId)>,
    /// Each VM that the instance must join, with its nodes.
    required: Vec<(&'a VmName, BTreeSet<NodeId>)>,
    /// The number of unmet preferences on any node, and how each node differs from that.
    unmet: (i64, BTreeMap<NodeId, i64>),
    /// The number of instances examined.
    pub work: usize,
}

impl<'a> Neighbours<'a> {
    pub fn of(state: &'a State, tentative: &Tentative, id: &InstanceId) -> Self {
        let (conflicts, required, unmet) = Default::default();
        let mut found = Self { state, id: id.clone(), conflicts, required, unmet, work: 0 };
        if !state.is_subject_to_rules(&id.vm) {
            return found;
        }
        for vm in state.anti_affine_vms(&id.vm) {
            found.avoid(tentative, vm);
        }
        if let Some(rules) = state.rules(&id.vm) {
            for vm in rules.affinity.iter().filter(|vm| state.desired_replicas(vm) > 0) {
                let nodes = found.nodes_of(tentative, vm).into_iter().collect();
                found.required.push((vm, nodes));
            }
            for vm in &rules.preferred_affinity {
                let nodes = found.nodes_of(tentative, vm);
                found.prefer(nodes.into_iter().collect());
            }
            rules.preferred_anti_affinity.iter().for_each(|vm| found.dislike(tentative, vm));
        }
        // Preferences count for both VMs, so that a move for one of them never makes the other move in turn.
        for (vm, rules) in state.rules_naming(&id.vm) {
            if rules.preferred_anti_affinity.contains(&id.vm) {
                found.dislike(tentative, vm);
            }
            if rules.preferred_affinity.contains(&id.vm) {
                let served: BTreeSet<_> = found.nodes_of(tentative, &id.vm).into_iter().collect();
                for node in found.nodes_of(tentative, vm).into_iter().filter(|node| !served.contains(node)) {
                    found.prefer([node].into());
                }
            }
        }
        found
    }

    /// Returns the node of each instance of `vm` that has one, except for this instance.
    fn nodes_of(&mut self, tentative: &Tentative, vm: &VmName) -> Vec<NodeId> {
        let others = desired_instances(self.state, vm).filter(|(other, _)| **other != self.id);
        let nodes: Vec<_> = others.filter_map(|(other, instance)| tentative.node_of(other, instance)).collect();
        self.work += nodes.len() + 1;
        nodes
    }

    fn prefer(&mut self, nodes: BTreeSet<NodeId>) {
        self.unmet.0 += i64::from(!nodes.is_empty());
        for node in nodes {
            *self.unmet.1.entry(node).or_default() -= 1;
        }
    }

    fn dislike(&mut self, tentative: &Tentative, vm: &VmName) {
        for node in self.nodes_of(tentative, vm) {
            *self.unmet.1.entry(node).or_default() += 1;
        }
    }

    fn avoid(&mut self, tentative: &Tentative, vm: &VmName) {
        let state = self.state;
        let mut pinned = None;
        for (other, instance) in state.instances_of(vm).filter(|(other, _)| **other != self.id) {
            self.work += 1;
            let selected = tentative.nodes.get(other).copied();
            let migration = instance.migrations().and_then(|record| record.current.as_ref());
            let present = if let Some(placement) = instance.placement.as_deref() {
                let is_leaving = placement.stopping
                    || selected.is_some()
                    || instance.migrations().is_some_and(|record| record.request.is_some())
                    || migration.is_some_and(|migration| migration.to != placement.node)
                    || instance.standby().is_some_and(|standby| standby.handover.is_some());
                Some((placement.node, if is_leaving { Tenancy::Leaving } else { Tenancy::Running }))
            } else {
                let pinned = || *pinned.get_or_insert_with(|| pinned_node(state, vm));
                instance.volumes_on().or_else(pinned).map(|node| (node, Tenancy::Home))
            };
            let awaited =
                instance.next_node().filter(|_| instance.placement.as_ref().is_some_and(|placed| placed.stopping));
            let arriving = selected.or(awaited).into_iter().chain(migration.map(|migration| migration.to));
            let standby = tentative.standby_of(other, instance).map(|node| (node, Tenancy::Standby));
            for (node, tenancy) in
                present.into_iter().chain(arriving.map(|node| (node, Tenancy::Running))).chain(standby)
            {
                let strongest = self.conflicts.entry(node).or_insert((tenancy, other));
                if tenancy > strongest.0 {
                    *strongest = (tenancy, other);
                }
            }
        }
    }

    /// Returns each VM that the instance must join, with its nodes.
    pub fn anchors(&self) -> &[(&'a VmName, BTreeSet<NodeId>)] {
        &self.required
    }

    /// Returns whether any node is excluded.
    pub fn is_restrictive(&self) -> bool {
        !(self.conflicts.is_empty() && self.required.is_empty())
    }

    /// Returns the instance that keeps this one from `node`, and its tenancy.
    pub fn conflict(&self, node: NodeId, role: Role) -> Option<(Tenancy, &'a InstanceId)> {
        let weakest = match role {
            Role::Free => Tenancy::Standby,
            Role::Standby => Tenancy::Home,
            Role::Bound => Tenancy::Leaving,
        };
        self.conflicts.get(&node).copied().filter(|(tenancy, _)| *tenancy >= weakest)
    }

    /// Like [`Self::check`], without a reason.
    pub fn allows(&self, node: NodeId, role: Role) -> bool {
        self.conflict(node, role).is_none()
            && (role == Role::Standby || self.required.iter().all(|(_, nodes)| nodes.contains(&node)))
    }

    /// Checks the required rules. A standby need not be beside an anchor, which follows it after a failover.
    pub fn check(&self, node: NodeId, role: Role, report: Report<'_>) -> Result<(), UnfitReason> {
        if let Some((tenancy, other)) = self.conflict(node, role) {
            report(UnfitReason::AntiAffinity(other.clone(), tenancy))?;
        }
        let mut missing = self.required.iter().filter(|(_, nodes)| role != Role::Standby && !nodes.contains(&node));
        missing.try_for_each(|(vm, _)| report(UnfitReason::Affinity((*vm).clone())))
    }

    /// Returns a rule of the instance's own VM that does not hold while it runs on `node`.
    pub fn violation(&self, node: NodeId) -> Option<UnfitReason> {
        let state = self.state;
        let vm = &self.id.vm;
        let rules = state.rules(vm)?;
        let role = if state.instances().get(&self.id)?.volumes_on().is_some() { Role::Bound } else { Role::Free };
        let mut only_own = |reason| match &reason {
            UnfitReason::AntiAffinity(_, Tenancy::Leaving) => Ok(()),
            UnfitReason::AntiAffinity(other, _) if other.vm != *vm && !rules.anti_affinity.contains(&other.vm) => {
                Ok(())
            }
            // An anchor that has no host is about to get one, or is reported as pending.
            UnfitReason::Affinity(anchor)
                if self.required.iter().any(|(vm, nodes)| *vm == anchor && nodes.is_empty()) =>
            {
                Ok(())
            }
            _ => Err(reason),
        };
        self.check(node, role, &mut only_own).err()
    }

    pub fn unmet_preferences(&self, node: NodeId) -> u32 {
        let unmet = self.unmet.0 + self.unmet.1.get(&node).copied().unwrap_or_default();
        u32::try_from(unmet).expect("a node meets each preference at most once")
    }
}

fn pinned_node(state: &State, vm: &VmName) -> Option<NodeId> {
    state.node_named(&state.vm(vm)?.spec.host?).map(|(node, _)| node)
}

/// Returns the VMs that must be on a host of `vm`.
pub(crate) fn dependents<'a>(state: &'a State, vm: &VmName) -> Vec<&'a VmName> {
    state.rules_naming(vm).filter(|(_, rules)| rules.affinity.contains(vm)).map(|(dependent, _)| dependent).collect()
}

/// Returns how many instances of `dependent` each instance of `anchor` has to make room for.
pub(crate) fn share(state: &State, dependent: &VmName, anchor: &VmName) -> usize {
    let count = |vm| desired_instances(state, vm).filter(|(id, _)| !state.is_withheld(id)).count();
    count(dependent).div_ceil(count(anchor).max(1))
}

/// Returns the VMs on whose hosts `vm` must be.
pub(crate) fn anchors<'a>(state: &'a State, vm: &VmName) -> impl Iterator<Item = &'a VmName> + use<'a> {
    state.rules(vm).into_iter().flat_map(|rules| &rules.affinity)
}
