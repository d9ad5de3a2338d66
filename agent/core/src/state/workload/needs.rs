//! The host prerequisites (needs) of all VMs: bridges and files that only some hosts have.
//!
//! Each host receives the full set, checks it, and registers the needs that it meets. A VM is placed only on a host
//! that meets all of its needs.

use std::collections::{BTreeMap, BTreeSet};

use blixard_model::manifest::VmSpec;
use blixard_model::types::{Need, VmName};

use crate::state::packed::Packed;
use crate::state::replay::levels::NEEDS_SINCE;
use crate::state::{State, Vm};

/// The needs of each VM that has any, from its current spec and the specs that it may roll back to.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(in crate::state) struct Needs {
    by_vm: BTreeMap<VmName, BTreeSet<Need>>,
    /// The union over all VMs. A worker knows only its own VMs, so it receives this set in its assignment.
    pub all: BTreeSet<Need>,
}

impl State {
    /// Returns the needs that every host must check.
    pub fn needs(&self) -> &BTreeSet<Need> {
        &self.needs.all
    }

    pub(in crate::state) fn index_needs<'a>(&mut self, vms: impl IntoIterator<Item = &'a VmName>) {
        let mut is_changed = false;
        for name in vms {
            let vm = self.vms.get(name).filter(|vm| vm.level() >= NEEDS_SINCE).map(Packed::<Vm>::value);
            let previous =
                self.previous_specs.get(name).filter(|spec| spec.level() >= NEEDS_SINCE).map(Packed::<VmSpec>::value);
            let good = self.rollouts.get(name).map(|rollout| &rollout.last_good);
            let specs = vm.as_ref().map(|vm| &vm.spec).into_iter().chain(&previous).chain(good);
            let needs: BTreeSet<Need> = specs.flat_map(|spec| &spec.needs).cloned().collect();
            if self.needs.by_vm.get(name).unwrap_or(&BTreeSet::new()) != &needs {
                is_changed = true;
                self.needs.by_vm.insert(name.clone(), needs);
            }
        }
        if is_changed {
            self.needs.by_vm.retain(|_, needs| !needs.is_empty());
            self.needs.all = self.needs.by_vm.values().flatten().cloned().collect();
        }
    }
}

#[cfg(test)]
mod tests {
    use blixard_model::command::NodeInfo;

    use super::*;
    use crate::state::tests::{Fixture, node_info, register, vm};

    #[test]
    fn a_vm_is_placed_on_a_host_that_meets_its_needs() {
        let mut fixture = Fixture::of_nodes(3);
        let needs: BTreeSet<Need> = ["bridge:br-dmz", "file:/run/secrets/key"].map(|need| need.parse().unwrap()).into();
        let web = VmSpec { needs: needs.iter().cloned().collect(), ..vm("web", 1) };
        fixture.declare(&[("web", web.clone())]);
        fixture.settle();
        let place = |fixture: &Fixture| {
            let id = "web-0".parse().unwrap();
            fixture.state.instances()[&id].placement.as_ref().map(|placement| placement.node.0)
        };
        assert_eq!(place(&fixture), None, "no host has reported them");
        let one: BTreeSet<Need> = needs.iter().take(1).cloned().collect();
        let both = needs.clone();
        for (node, has) in [(1, one), (3, both)] {
            fixture.propose(register(node, NodeInfo { capabilities: has, ..node_info() }));
        }
        fixture.settle();
        assert_eq!(place(&fixture), Some(3));
        // A worker that runs nothing also receives the needs.
        let assignment = fixture.state.assignment(blixard_model::types::NodeId(2), fixture.index);
        let own = crate::state::Assignment::decode(&assignment.encode(), 0).unwrap().state().unwrap();
        assert_eq!((own.needs(), fixture.state.needs()), (&needs, &needs));
        // The needs of the rollback spec are retained.
        fixture.declare(&[("web", vm("other", 1))]);
        assert_eq!(fixture.state.needs(), &needs);
        fixture.declare(&[]);
        assert_eq!(fixture.state.needs(), &BTreeSet::new());
    }
}
