//! The needs of all VMs: bridges and files that one host has and another lacks.
//!
//! Each host is told of them, looks, and registers with those that it has. A VM is placed only where all of its needs are.

use std::collections::{BTreeMap, BTreeSet};

use crate::manifest::VmSpec;
use crate::state::packed::Packed;
use crate::state::{State, Vm};
use crate::types::{Level, Need, VmName};

/// The level from which a VM has needs.
const SINCE: Level = Level(5);

/// The needs of each VM that has some, by its declaration and those to which it may go back.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(in crate::state) struct Needs {
    of: BTreeMap<VmName, BTreeSet<Need>>,
    /// Those of all VMs. A worker knows its own VMs alone, and is told of the others' needs.
    pub all: BTreeSet<Need>,
}

impl State {
    /// The needs that a host has to look for.
    pub fn needs(&self) -> &BTreeSet<Need> {
        &self.needs.all
    }

    pub(in crate::state) fn index_needs<'a>(&mut self, vms: impl IntoIterator<Item = &'a VmName>) {
        let mut is_changed = false;
        for name in vms {
            let vm = self.vms.get(name).filter(|vm| vm.level() >= SINCE).map(Packed::<Vm>::value);
            let earlier = self.earlier.get(name).filter(|spec| spec.level() >= SINCE).map(Packed::<VmSpec>::value);
            let good = self.rollouts.get(name).map(|rollout| &rollout.good);
            let specs = vm.as_ref().map(|vm| &vm.spec).into_iter().chain(&earlier).chain(good);
            let needs: BTreeSet<Need> = specs.flat_map(|spec| &spec.needs).cloned().collect();
            if self.needs.of.get(name).unwrap_or(&BTreeSet::new()) != &needs {
                is_changed = true;
                self.needs.of.insert(name.clone(), needs);
            }
        }
        if is_changed {
            self.needs.of.retain(|_, needs| !needs.is_empty());
            self.needs.all = self.needs.of.values().flatten().cloned().collect();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::Worker;
    use crate::state::tests::{Fixture, register, vm, worker};

    #[test]
    fn a_vm_is_placed_where_its_needs_are() {
        let mut fixture = Fixture::of_nodes(3);
        let needs: BTreeSet<Need> = ["bridge:br-dmz", "file:/run/secrets/key"].map(|need| need.parse().unwrap()).into();
        let web = VmSpec { needs: needs.iter().cloned().collect(), ..vm("web", 1) };
        fixture.declare(&[("web", web.clone())]);
        fixture.settle();
        let place = |fixture: &Fixture| {
            let id = "web-0".parse().unwrap();
            fixture.state.instances()[&id].placement.as_ref().map(|placement| placement.node.0)
        };
        assert_eq!(place(&fixture), None, "no host has said that it has them");
        let (one, both): (BTreeSet<Need>, _) = (needs.iter().take(1).cloned().collect(), needs.clone());
        for (node, has) in [(1, one), (3, both)] {
            fixture.say(register(node, Worker { has, ..worker() }));
        }
        fixture.settle();
        assert_eq!(place(&fixture), Some(3));
        // A worker that runs nothing is told of them, too.
        let assignment = fixture.state.assignment(crate::types::NodeId(2), fixture.index);
        let own = crate::state::Assignment::decode(&assignment.encode(), 0).unwrap().state().unwrap();
        assert_eq!((own.needs(), fixture.state.needs()), (&needs, &needs));
        // The declaration to which it may go back keeps its needs.
        fixture.declare(&[("web", vm("other", 1))]);
        assert_eq!(fixture.state.needs(), &needs);
        fixture.declare(&[]);
        assert_eq!(fixture.state.needs(), &BTreeSet::new());
    }
}
