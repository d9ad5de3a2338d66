//! How well each feasible node suits an instance. [`Rank`] lists the criteria in their order.

use std::collections::{BTreeMap, BTreeSet};

use blixard_model::manifest::{Constraints, PlacementRules};
use blixard_model::types::{InstanceId, NodeId, Resources, VmName};

use super::neighbours::{Neighbours, PlacementRole, Tentative, anchors, dependents, desired_instances, share};
use super::standbys::moves_for_drain;
use super::unfit::check_constraints;
use crate::state::{Instance, Node, State};

/// Maximum number of dependents for which an anchor seeks room.
const MAX_DEPENDENTS: usize = 16;

/// The cost of a node for an instance. Lower is better, and earlier fields outweigh later ones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) struct Rank {
    /// The instance has been in a crash loop there.
    pub is_avoided: bool,
    /// The instances that must follow this one and could not.
    pub stranded_dependents: u32,
    pub crowding: Crowding,
    pub unmet_affinities: u32,
    /// The node's position among the preferred hosts.
    pub host_preference: u32,
    pub missing_labels: u32,
    /// The instances that would have to move in order to follow.
    pub moved_dependents: u32,
}

/// The VM's other replicas near a node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) struct Crowding {
    /// On nodes with the same value of the `spread` label.
    in_domain: u32,
    pub on_node: u32,
}

/// The number of a VM's replicas on each node and in each failure domain.
pub(crate) struct Spread<'a> {
    state: &'a State,
    label: Option<&'a str>,
    on: BTreeMap<NodeId, u32>,
    /// Nodes without the label are one domain.
    in_domain: BTreeMap<Option<&'a String>, u32>,
    /// No feasible node is less crowded than this, so a search may end at the first that is as good.
    pub floor: Crowding,
}

impl<'a> Spread<'a> {
    /// Counts the replicas of `vm`. Those on a lost or drained node do not count.
    pub fn of(state: &'a State, tentative: &Tentative, vm: &VmName) -> Self {
        let label = state.rules(vm).and_then(|rules| rules.spread.as_deref());
        let mut spread =
            Self { state, label, on: BTreeMap::new(), in_domain: BTreeMap::new(), floor: Crowding::default() };
        for (id, instance) in state.instances_of(vm) {
            if let Some(node) =
                Self::counted_node(tentative, id, instance).filter(|node| !tentative.is_lost(state, *node))
            {
                spread.add(node);
            }
        }
        spread
    }

    pub fn counted_node(tentative: &Tentative, id: &InstanceId, instance: &Instance) -> Option<NodeId> {
        tentative.nodes.get(id).copied().or(instance.placement.as_ref().map(|placement| placement.node))
    }

    /// Returns the spread for the standby of an instance, which should be in another domain than its primary.
    pub fn around(mut self, primary: NodeId) -> Self {
        self.in_domain = self.domain(primary).map(|domain| (domain, 1)).into_iter().collect();
        self
    }

    #[expect(clippy::option_option, reason = "a VM may have no spread label, and a node no value for it")]
    fn domain(&self, node: NodeId) -> Option<Option<&'a String>> {
        let label = self.label?;
        Some(label_of(self.state.nodes().get(&node)?, label))
    }

    pub fn add(&mut self, node: NodeId) {
        *self.on.entry(node).or_default() += 1;
        if let Some(domain) = self.domain(node) {
            *self.in_domain.entry(domain).or_default() += 1;
        }
    }

    /// Stops counting a replica on `node`, if one is counted.
    pub fn remove(&mut self, node: NodeId) {
        if let Some(count) = self.on.get_mut(&node).filter(|count| **count > 0) {
            *count -= 1;
            if let Some(count) = self.domain(node).and_then(|domain| self.in_domain.get_mut(&domain)) {
                *count -= 1;
            }
            self.floor = Crowding::default();
        }
    }

    pub fn on(&self, node: NodeId) -> u32 {
        self.on.get(&node).copied().unwrap_or_default()
    }

    fn crowding(&self, node: NodeId, member: &'a Node) -> Crowding {
        let in_domain = self.label.and_then(|label| self.in_domain.get(&label_of(member, label)));
        Crowding { in_domain: in_domain.copied().unwrap_or_default(), on_node: self.on(node) }
    }
}

fn label_of<'a>(node: &'a Node, label: &str) -> Option<&'a String> {
    node.info.as_ref()?.labels.get(label)
}

/// An instance that must be on the same node as the ranked one.
struct Dependent {
    /// The nodes on which it is, or has a standby.
    nodes: [Option<NodeId>; 2],
    /// What it needs on any other node. `None` if its volumes tie it to `nodes`.
    demand: Option<(Constraints, Resources)>,
    /// Whether it can follow to another node only by a copy that nothing has asked for.
    needs_copy: bool,
    /// The nodes of each other VM that it must be with, as far as that VM has any.
    other_anchors: Vec<BTreeSet<NodeId>>,
}

/// An instance of a VM that must be with the ranked one.
struct Follower<'a> {
    id: &'a InstanceId,
    instance: &'a Instance,
    /// See [`lasting_node`].
    node: Option<NodeId>,
}

/// Everything that ranks the nodes for one instance, apart from the spread of its replicas.
pub(crate) struct Ranking<'a> {
    pub neighbours: Neighbours<'a>,
    pub role: PlacementRole,
    /// Whether a dependent whose volumes may be copied counts as able to follow.
    pub allows_copies: bool,
    rules: Option<&'a PlacementRules>,
    dependents: Vec<Dependent>,
    /// The anchors of `dependents` that go to the ranked node.
    group: BTreeSet<VmName>,
    /// For a standby: the nodes of each VM that must be beside the instance, including their standbys.
    companions: Vec<BTreeSet<NodeId>>,
    avoided: Option<NodeId>,
}

impl<'a> Ranking<'a> {
    pub fn new(
        state: &'a State,
        tentative: &Tentative,
        id: &InstanceId,
        role: PlacementRole,
        avoided: Option<NodeId>,
    ) -> Self {
        let neighbours = Neighbours::of(state, tentative, id);
        let rules = state.rules(&id.vm);
        let mut ranking = Self {
            neighbours,
            role,
            allows_copies: false,
            rules,
            dependents: Vec::new(),
            group: BTreeSet::new(),
            companions: Vec::new(),
            avoided,
        };
        if role == PlacementRole::Standby {
            let nodes = |(id, instance)| [tentative.node_of(id, instance), tentative.standby_of(id, instance)];
            let vms = anchors(state, &id.vm).chain(dependents(state, &id.vm));
            ranking.companions =
                vms.map(|vm| desired_instances(state, vm).flat_map(nodes).flatten().collect()).collect();
        } else {
            ranking.add_dependents(state, tentative, id);
        }
        ranking
    }

    /// Adds this anchor's share of the dependents that no other replica of its VM is with, and their dependents.
    fn add_dependents(&mut self, state: &State, tentative: &Tentative, anchor: &InstanceId) {
        let following = dependents(state, &anchor.vm);
        if !following.is_empty() {
            self.group.insert(anchor.vm.clone());
        }

        for vm in following {
            if self.dependents.len() == MAX_DEPENDENTS {
                return;
            }

            let unserved = self.unserved_instances(state, tentative, vm, anchor);
            let Some(spec) = state.vm(vm).map(|vm| vm.spec) else { continue };
            let other_anchors = self.nodes_of_other_anchors(state, tentative, vm, &anchor.vm);

            for Follower { id, instance, node } in unserved.into_iter().take(share(state, vm, &anchor.vm)) {
                if self.dependents.len() == MAX_DEPENDENTS {
                    return;
                }

                let standby = tentative.standby_of(id, instance);
                let is_free =
                    instance.volumes_on().is_none() || (standby.is_none() && moves_for_drain(state, id, &spec));
                let needs_copy = !is_free && (spec.volumes.is_replicated() || spec.volumes.move_on_drain);
                let demand = (is_free || needs_copy).then(|| (spec.constraints(), state.request(&spec)));
                let nodes = [node, standby];
                self.dependents.push(Dependent { nodes, demand, needs_copy, other_anchors: other_anchors.clone() });
                self.add_dependents(state, tentative, id);
            }
        }
    }

    /// Returns the instances of the dependent `vm` that are with no other replica of `anchor`, the most urgent first.
    fn unserved_instances<'s>(
        &mut self,
        state: &'s State,
        tentative: &Tentative,
        vm: &VmName,
        anchor: &InstanceId,
    ) -> Vec<Follower<'s>> {
        let mut served = BTreeSet::new();
        for (id, instance) in desired_instances(state, &anchor.vm) {
            if id != anchor {
                served.extend(lasting_node(state, tentative, id, instance));
            }
        }

        let mut unserved = Vec::new();
        for (id, instance) in desired_instances(state, vm) {
            let node = lasting_node(state, tentative, id, instance);
            if node.is_none_or(|node| !served.contains(&node)) && !state.is_withheld(id) {
                unserved.push(Follower { id, instance, node });
            }
        }
        self.neighbours.work += served.len() + unserved.len();

        // First come those that the anchor would leave, and then those that would be down without it.
        let anchor_node =
            state.instances().get(anchor).and_then(|instance| lasting_node(state, tentative, anchor, instance));
        unserved.sort_by_key(|follower| match follower.node {
            Some(node) if Some(node) == anchor_node => 0,
            None => 1,
            Some(_) => 2,
        });
        unserved
    }

    /// Returns the nodes of each anchor of `vm` that has any, apart from `anchor` and those that go to the ranked node.
    fn nodes_of_other_anchors(
        &mut self,
        state: &State,
        tentative: &Tentative,
        vm: &VmName,
        anchor: &VmName,
    ) -> Vec<BTreeSet<NodeId>> {
        let mut all = Vec::new();
        for other in anchors(state, vm) {
            if other == anchor || self.group.contains(other) {
                continue;
            }

            let instances = desired_instances(state, other);
            let nodes: BTreeSet<_> =
                instances.filter_map(|(id, instance)| lasting_node(state, tentative, id, instance)).collect();
            self.neighbours.work += nodes.len();
            if !nodes.is_empty() {
                all.push(nodes);
            }
        }
        all
    }

    /// Returns whether the best crowding found with this ranking bounds that of the VM's next replica.
    pub fn is_shared_by_replicas(&self) -> bool {
        self.avoided.is_none() && self.dependents.is_empty()
    }

    /// Ranks a node that would have `left` free with the instance on it.
    pub fn rank(&self, spread: &Spread<'a>, node: NodeId, member: &'a Node, mut left: Resources) -> Rank {
        let mut rank = Rank {
            is_avoided: self.avoided == Some(node),
            stranded_dependents: count(self.companions.iter().filter(|nodes| !nodes.contains(&node))),
            crowding: spread.crowding(node, member),
            unmet_affinities: self.neighbours.unmet_preferences(node),
            ..Rank::default()
        };
        for dependent in self.dependents.iter().filter(|dependent| !dependent.nodes.contains(&Some(node))) {
            match &dependent.demand {
                Some((constraints, request))
                    if (self.allows_copies || !dependent.needs_copy)
                        && request.fits_in(left)
                        && dependent.other_anchors.iter().all(|nodes| nodes.contains(&node))
                        && check_constraints(member, constraints, &mut Err).is_ok() =>
                {
                    left = left.saturating_sub(*request);
                    rank.moved_dependents += u32::from(dependent.nodes[0].is_some());
                }
                _ => rank.stranded_dependents += 1,
            }
        }
        if let Some(rules) = self.rules {
            rank.host_preference = count(rules.preferred_hosts.iter().take_while(|host| **host != member.name));
            let is_missing = |(key, value): &(&String, &String)| label_of(member, key) != Some(*value);
            rank.missing_labels = count(rules.preferred_labels.iter().filter(is_missing));
        }
        rank
    }
}

/// Returns the node on which an instance runs or is about to, unless that node is lost or drained.
fn lasting_node(state: &State, tentative: &Tentative, id: &InstanceId, instance: &Instance) -> Option<NodeId> {
    tentative.node_of(id, instance).filter(|node| !tentative.is_lost(state, *node))
}

fn count(items: impl Iterator) -> u32 {
    u32::try_from(items.count()).unwrap_or(u32::MAX)
}
