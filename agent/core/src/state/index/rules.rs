//! The index of placement rules: the rules of each VM, and the VMs whose rules name it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use blixard_model::command::RULES_SINCE;
use blixard_model::manifest::PlacementRules;
use blixard_model::types::{InstanceId, VmName};

use crate::state::packed::Packed;
use crate::state::{Instance, State, Vm};

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct RuleIndex {
    of: BTreeMap<VmName, Box<PlacementRules>>,
    /// For each VM, the other VMs whose rules name it.
    named_by: BTreeMap<VmName, BTreeSet<VmName>>,
    /// The VMs whose rules can move a running instance.
    enforced: BTreeSet<VmName>,
}

impl RuleIndex {
    pub fn set(&mut self, name: &VmName, vm: Option<&Packed<Vm>>) {
        let rules = vm.filter(|vm| vm.level() >= RULES_SINCE).and_then(|vm| vm.value().spec.placement);
        for other in self.of.remove(name).iter().flat_map(|before| named(before)) {
            if self.named_by.get_mut(other).is_some_and(|naming| naming.remove(name) && naming.is_empty()) {
                self.named_by.remove(other);
            }
        }
        let is_enforced = rules.as_ref().is_some_and(|rules| {
            rules.failback || rules.everywhere || !rules.affinity.is_empty() || !rules.anti_affinity.is_empty()
        });
        super::set(&mut self.enforced, name, is_enforced);
        if let Some(rules) = rules {
            for other in named(&rules).filter(|other| *other != name) {
                self.named_by.entry(other.clone()).or_default().insert(name.clone());
            }
            self.of.insert(name.clone(), rules);
        }
    }
}

fn named(rules: &PlacementRules) -> impl Iterator<Item = &VmName> {
    rules.lists().into_iter().flat_map(|(_, vms)| vms)
}

impl State {
    /// Returns the rules of a VM's newest declaration. They also apply to replicas that run an earlier release.
    pub fn rules(&self, vm: &VmName) -> Option<&PlacementRules> {
        self.index.rules.of.get(vm).map(|rules| &**rules)
    }

    /// Returns the other VMs whose rules name `vm`, with those rules.
    pub fn rules_naming(&self, vm: &VmName) -> impl Iterator<Item = (&VmName, &PlacementRules)> + use<'_> {
        let naming = self.index.rules.named_by.get(vm).into_iter().flatten();
        naming.map(|other| (other, &*self.index.rules.of[other]))
    }

    /// Returns whether a VM has rules, or another VM's rules name it.
    pub fn is_subject_to_rules(&self, vm: &VmName) -> bool {
        self.index.rules.of.contains_key(vm) || self.index.rules.named_by.contains_key(vm)
    }

    /// Returns whether each eligible host gets one instance of `vm`, and its other replicas stay unplaced.
    pub fn runs_everywhere(&self, vm: &VmName) -> bool {
        self.rules(vm).is_some_and(|rules| rules.everywhere)
    }

    /// Returns whether an instance of an `everywhere` VM has no node, so that nothing waits for it to become ready.
    pub fn is_spare(&self, id: &InstanceId) -> bool {
        let is_unplaced = |instance: &Instance| instance.placement.is_none() && instance.target_node().is_none();
        self.runs_everywhere(&id.vm) && self.instances.get(id).is_some_and(is_unplaced)
    }

    /// Returns the VMs whose instances must not share a host with an instance of `vm`, whichever of the two says so.
    pub fn anti_affine_vms<'a>(&'a self, vm: &VmName) -> BTreeSet<&'a VmName> {
        let own = self.index.rules.of.get_key_value(vm);
        let itself = own.filter(|(_, rules)| rules.everywhere).map(|(name, _)| name);
        let others =
            self.rules_naming(vm).filter(|(_, rules)| rules.anti_affinity.contains(vm)).map(|(other, _)| other);
        own.into_iter().flat_map(|(_, rules)| &rules.anti_affinity).chain(itself).chain(others).collect()
    }

    /// Returns the first VM after the cursor `after` whose rules can move a running instance.
    pub fn next_enforced_vm(&self, after: Option<&VmName>) -> Option<&VmName> {
        self.index
            .rules
            .enforced
            .range::<VmName, _>((after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded))
            .next()
    }
}
