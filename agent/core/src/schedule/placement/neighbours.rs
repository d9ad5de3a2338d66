//! Affinity and anti-affinity: where the instances are that one instance must, or should, join or avoid.
//!
//! * **Anti-affinity** binds both VMs, whichever declares it. An instance also holds the hosts that it cannot do
//!   without: that of its volumes, its standby, or the host that it is pinned to. So no later placement keeps it from
//!   starting or failing over.
//! * **Affinity** binds only the VM that declares it, the *dependent*. It does not apply while the other VM, the
//!   *anchor*, is stopped. The anchor prefers hosts on which its dependents can run too; see `ranking`.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};

use blixard_model::types::{InstanceId, NodeId, VmName};

use super::unfit::{UnfitReason, UnfitSink};
use crate::state::{Instance, Placement, State};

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
pub(crate) enum PlacementRole {
    /// An instance that could go to other nodes.
    Free,
    /// An instance whose volumes or standby are on the node, or that is pinned to it.
    Bound,
    /// The standby of a replicated VM. Two standbys may share a node, because one failure activates only one of them.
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
        let mut found = Self {
            state,
            id: id.clone(),
            conflicts: BTreeMap::new(),
            required: Vec::new(),
            unmet: (0, BTreeMap::new()),
            work: 0,
        };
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
            for vm in &rules.preferred_anti_affinity {
                found.dislike(tentative, vm);
            }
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

    /// Records the nodes that the other instances of `vm` hold.
    fn avoid(&mut self, tentative: &Tentative, vm: &VmName) {
        let state = self.state;
        let pinned = LazyCell::new(|| pinned_node(state, vm));
        for (other, instance) in state.instances_of(vm) {
            if *other == self.id {
                continue;
            }
            self.work += 1;

            // Where the instance is.
            let selected = tentative.nodes.get(other).copied();
            if let Some(placement) = &instance.placement {
                let is_leaving = selected.is_some() || is_leaving(instance, placement);
                self.tenancy(placement.node, if is_leaving { Tenancy::Leaving } else { Tenancy::Running }, other);
            } else if let Some(home) = instance.volumes_on().or_else(|| *pinned) {
                self.tenancy(home, Tenancy::Home, other);
            }

            // Where it is going.
            let is_stopping = instance.placement.as_ref().is_some_and(|placement| placement.stopping);
            if let Some(node) = selected {
                self.tenancy(node, Tenancy::Running, other);
            } else if is_stopping && let Some(node) = instance.next_node() {
                self.tenancy(node, Tenancy::Running, other);
            }
            if let Some(migration) = instance.migrations().and_then(|record| record.current.as_ref()) {
                self.tenancy(migration.to, Tenancy::Running, other);
            }

            // Where it would fail over to.
            if let Some(node) = tentative.standby_of(other, instance) {
                self.tenancy(node, Tenancy::Standby, other);
            }
        }
    }

    /// Records that `tenant` holds `node`, unless an earlier tenancy on that node is at least as strong.
    fn tenancy(&mut self, node: NodeId, tenancy: Tenancy, tenant: &'a InstanceId) {
        let strongest = self.conflicts.entry(node).or_insert((tenancy, tenant));
        if tenancy > strongest.0 {
            *strongest = (tenancy, tenant);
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
    pub fn conflict(&self, node: NodeId, role: PlacementRole) -> Option<(Tenancy, &'a InstanceId)> {
        let weakest = match role {
            PlacementRole::Free => Tenancy::Standby,
            PlacementRole::Standby => Tenancy::Home,
            PlacementRole::Bound => Tenancy::Leaving,
        };
        self.conflicts.get(&node).copied().filter(|(tenancy, _)| *tenancy >= weakest)
    }

    /// Like [`Self::check`], without a reason.
    pub fn allows(&self, node: NodeId, role: PlacementRole) -> bool {
        self.conflict(node, role).is_none()
            && (role == PlacementRole::Standby || self.required.iter().all(|(_, nodes)| nodes.contains(&node)))
    }

    /// Checks the required rules. A standby need not be beside an anchor, which follows it after a failover.
    pub fn check(&self, node: NodeId, role: PlacementRole, report: UnfitSink<'_>) -> Result<(), UnfitReason> {
        if let Some((tenancy, other)) = self.conflict(node, role) {
            report(UnfitReason::AntiAffinity(other.clone(), tenancy))?;
        }
        let mut missing =
            self.required.iter().filter(|(_, nodes)| role != PlacementRole::Standby && !nodes.contains(&node));
        missing.try_for_each(|(vm, _)| report(UnfitReason::Affinity((*vm).clone())))
    }

    /// Returns a rule of the instance's own VM that does not hold while it runs on `node`.
    pub fn violation(&self, node: NodeId) -> Option<UnfitReason> {
        let state = self.state;
        let vm = &self.id.vm;
        let rules = state.rules(vm)?;
        let role = if state.instances().get(&self.id)?.volumes_on().is_some() {
            PlacementRole::Bound
        } else {
            PlacementRole::Free
        };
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

/// Returns whether a placed instance is stopping, or moving away from its node.
fn is_leaving(instance: &Instance, placement: &Placement) -> bool {
    let is_migrating = instance.migrations().is_some_and(|record| {
        record.request.is_some() || record.current.as_ref().is_some_and(|migration| migration.to != placement.node)
    });
    placement.stopping || is_migrating || instance.standby().is_some_and(|standby| standby.handover.is_some())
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
