//! In-memory indexes, so that scheduling, reports and validation need no full scans.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use blixard_model::manifest::{DiskLimits, Strategy, VmSpec};
use blixard_model::replication::Fate;
use blixard_model::types::{Hypervisor, InstanceId, NodeId, Priority, Resources, StorePath, TaskId, VmName};
use blixard_model::unit::VmUnit;

use super::packed::Packed;
use super::rows::Dirty;
use super::storage::disk_ledger::DiskLedger;
use super::workload::runners::UndeclaredRunners;
use super::{Instance, Placement, Rollout, State, Task, Vm};

mod migrations;
pub(super) mod queue;
mod rules;
mod standbys;
mod tasks;

use migrations::MigrationIndex;
use queue::QueueOrder;
use rules::RuleIndex;
use standbys::Standbys;
use tasks::TaskQueues;

/// Indexes derived from nodes, VMs, instances and tasks, updated after every entry.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Indexes {
    instances: ResourceLedger<InstanceId>,
    tasks: ResourceLedger<TaskId>,
    disks: DiskLedger,
    standbys: Standbys,
    migrations: MigrationIndex,
    /// The placed instances that need updating or moving.
    outdated: BTreeSet<InstanceId>,
    /// The unplaced instances that should run.
    unplaced: SortedIndex<InstanceId, QueueOrder>,
    /// The strategy by which `unplaced` is sorted.
    strategy: Strategy,
    /// The provisionally placed instances.
    provisional: BTreeSet<InstanceId>,
    stopping: BTreeSet<InstanceId>,
    /// What the stopping instances need on their next nodes. `apply` does not count this.
    arrivals: BTreeMap<InstanceId, Arrival>,
    /// The instances that are stopping for a chosen node, or have stopped and are not placed yet.
    in_transit: BTreeSet<InstanceId>,
    /// The instances that have a [failed start](Instance::failed_start).
    failed_starts: BTreeSet<InstanceId>,
    /// The nodes that have failed to fetch each runner.
    unavailable_runners: BTreeMap<StorePath, BTreeSet<NodeId>>,
    /// The instances that wait for their `after` list.
    held: BTreeSet<InstanceId>,
    /// The priorities of the placed instances, except for the default.
    priorities: BTreeMap<InstanceId, Priority>,
    /// The declared disk limits of the instances that were placed with others.
    disk_limits: BTreeMap<InstanceId, DiskLimits>,
    rules: RuleIndex,
    runners: UndeclaredRunners,
    task_queues: TaskQueues,
    pub servers: BTreeSet<NodeId>,
    /// The nodes that have a fence.
    fenced: BTreeSet<NodeId>,
    /// The VMs with an active rollout.
    active_rollouts: BTreeSet<VmName>,
}

/// A map that is also sorted by value.
#[derive(Clone, PartialEq, Eq, Debug)]
struct SortedIndex<K, V> {
    by_key: BTreeMap<K, V>,
    sorted: BTreeSet<(V, K)>,
}

impl<K, V> Default for SortedIndex<K, V> {
    fn default() -> Self {
        Self { by_key: BTreeMap::new(), sorted: BTreeSet::new() }
    }
}

impl<K: Ord + Clone, V: Ord + Clone> SortedIndex<K, V> {
    /// Inserts an entry, or removes it.
    fn set(&mut self, key: &K, value: Option<V>) {
        if self.by_key.get(key) == value.as_ref() {
            return;
        }
        if let Some((key, before)) = self.by_key.remove_entry(key) {
            self.sorted.remove(&(before, key));
        }
        if let Some(value) = value {
            self.by_key.insert(key.clone(), value.clone());
            self.sorted.insert((value, key.clone()));
        }
    }

    fn compact(self) -> Self {
        Self { by_key: self.by_key.into_iter().collect(), sorted: self.sorted.into_iter().collect() }
    }
}

/// The resources that each instance or task reserves on its node.
#[derive(Clone, PartialEq, Eq, Debug)]
struct ResourceLedger<K> {
    holders: BTreeMap<K, (NodeId, Resources)>,
    nodes: BTreeMap<NodeId, NodeAccount<K>>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
struct NodeAccount<K> {
    holders: BTreeSet<K>,
    used: Resources,
}

impl<K> Default for ResourceLedger<K> {
    fn default() -> Self {
        Self { holders: BTreeMap::new(), nodes: BTreeMap::new() }
    }
}

impl<K: Ord + Clone> ResourceLedger<K> {
    fn compact(self) -> Self {
        let account = |(node, account): (NodeId, NodeAccount<K>)| {
            (node, NodeAccount { holders: account.holders.into_iter().collect(), ..account })
        };
        let holders = self.holders.into_iter();
        let nodes = self.nodes.into_iter();
        Self { holders: holders.collect(), nodes: nodes.map(account).collect() }
    }

    fn set(&mut self, holder: &K, holds: Option<(NodeId, Resources)>) {
        let before = match holds {
            Some(holds) => self.holders.insert(holder.clone(), holds),
            None => self.holders.remove(holder),
        };
        if before == holds {
            return;
        }

        if let Some((node, reserved)) = before {
            let account = self.nodes.get_mut(&node).expect("the node has an index entry");
            account.used = account.used.saturating_sub(reserved);
            account.holders.remove(holder);
            if account.holders.is_empty() {
                self.nodes.remove(&node);
            }
        }

        if let Some((node, reserved)) = holds {
            let empty = || NodeAccount { holders: BTreeSet::new(), used: Resources::default() };
            let account = self.nodes.entry(node).or_insert_with(empty);
            account.used = account.used.checked_add(reserved).expect("the resources placed on a node do not overflow");
            account.holders.insert(holder.clone());
        }
    }

    fn node_of(&self, holder: &K) -> Option<NodeId> {
        self.holders.get(holder).map(|(node, _)| *node)
    }

    fn used(&self, node: NodeId) -> Resources {
        self.nodes.get(&node).map_or_default(|account| account.used)
    }

    fn on(&self, node: NodeId) -> impl Iterator<Item = &K> {
        self.nodes.get(&node).into_iter().flat_map(|account| &account.holders)
    }
}

impl State {
    /// Returns the resources reserved on `node` by instances, standbys, migrations and tasks, including instances that
    /// are stopping.
    pub fn used(&self, node: NodeId) -> Resources {
        self.used_with(node, self.index.instances.used(node))
    }

    /// Returns each node with its [`Self::used`], faster than a lookup for each.
    pub fn nodes_with_usage(&self) -> impl Iterator<Item = (NodeId, &super::Node, Resources)> {
        let mut accounts = self.index.instances.nodes.iter().peekable();
        self.nodes.iter().map(move |(&node, member)| {
            while accounts.next_if(|(other, _)| **other < node).is_some() {}
            let account = accounts.next_if(|(other, _)| **other == node);
            (node, member, self.used_with(node, account.map_or_default(|(_, account)| account.used)))
        })
    }

    /// Returns the nodes that are [alive](Self::is_alive), in order.
    pub fn alive_nodes(&self) -> impl Iterator<Item = NodeId> {
        self.node_liveness.iter().filter(|(_, liveness)| liveness.alive).map(|(node, _)| *node)
    }

    fn used_with(&self, node: NodeId, by_instances: Resources) -> Resources {
        let Indexes { tasks, standbys, migrations, .. } = &self.index;
        let mut others = [
            tasks.used(node),
            standbys.reserved.used(node),
            standbys.previous.used(node),
            migrations.targets.used(node),
        ]
        .into_iter();
        others.try_fold(by_instances, Resources::checked_add).expect("the resources placed on a node do not overflow")
    }

    /// Returns the disk space that volume directories take on `node` beyond [`Self::used`]: images that are larger than
    /// declared, and the volumes of stopped VMs, kept volumes and abandoned ones. It is 0 below feature level 7.
    pub fn unreserved_disk_mib(&self, node: NodeId) -> u64 {
        self.index.disks.unreserved_mib(node)
    }

    /// Returns the nodes that have set a directory of an instance aside, each with the size of the largest.
    pub fn set_aside_mib(&self, id: &InstanceId) -> Vec<(NodeId, u64)> {
        self.index.disks.set_aside_mib(id)
    }

    /// Returns the reported size of the volumes with which an instance would run on `node`, or 0 if it has none there.
    pub fn existing_volumes_mib(&self, id: &InstanceId, node: NodeId) -> u64 {
        match self.index.disks.size_mib(node, id) {
            Some(size_mib) if self.volumes_on(id) == Some(node) => size_mib,
            _ => 0,
        }
    }

    /// Returns the instances placed on `node`, including those that are stopping.
    pub fn placed_on(&self, node: NodeId) -> impl Iterator<Item = &InstanceId> {
        self.index.instances.on(node)
    }

    /// Returns the number of instances of `vm` that are placed on `node`.
    pub fn replicas_on(&self, node: NodeId, vm: &VmName) -> usize {
        let replica = |replica| InstanceId { vm: vm.clone(), replica };
        let account = self.index.instances.nodes.get(&node);
        account.map_or(0, |account| account.holders.range(replica(0)..=replica(u16::MAX)).count())
    }

    /// Returns the provisionally placed instances, starting after the cursor `after`.
    pub fn provisional_instances(&self, after: Option<&InstanceId>) -> impl Iterator<Item = &InstanceId> {
        self.index.provisional.range((after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded))
    }

    pub fn stopping_instances(&self) -> impl Iterator<Item = &InstanceId> {
        self.index.stopping.iter()
    }

    /// Returns the capacity that is kept for each instance which is stopping in order to start on another node.
    pub fn arrivals(&self) -> impl Iterator<Item = (NodeId, Resources)> {
        let expected = self.index.arrivals.values().filter(|arrival| self.is_alive(arrival.from));
        expected.map(|arrival| (arrival.to, arrival.request))
    }

    /// Returns the capacity of `node` that an instance has already: as its standby, or as the node that it stops for.
    pub fn kept_for(&self, id: &InstanceId, node: NodeId) -> Resources {
        let arrival = self.index.arrivals.get(id).filter(|arrival| arrival.to == node && self.is_alive(arrival.from));
        arrival.map_or_else(|| self.standby_reservation(id, node), |arrival| arrival.request)
    }

    /// Returns the instances that have a [next node](Instance::next_node).
    pub fn instances_in_transit(&self) -> impl Iterator<Item = &InstanceId> {
        self.index.in_transit.iter()
    }

    /// Returns the instances that have a [failed start](Instance::failed_start), starting after the cursor `after`.
    pub fn failed_starts(&self, after: Option<&InstanceId>) -> impl Iterator<Item = &InstanceId> {
        self.index.failed_starts.range((after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded))
    }

    /// Returns the nodes that lack a runner, and have failed to fetch it.
    pub fn hosts_without(&self, runner: &StorePath) -> &BTreeSet<NodeId> {
        const NONE: &BTreeSet<NodeId> = &BTreeSet::new();
        self.index.unavailable_runners.get(runner).unwrap_or(NONE)
    }

    /// Returns the placed instances that wait for their `after` list, starting after the cursor `after`.
    pub fn held_instances(&self, after: Option<&InstanceId>) -> impl Iterator<Item = &InstanceId> {
        self.index.held.range((after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded))
    }

    /// Returns the priority of a placed instance, without decoding its VM.
    pub fn placed_priority(&self, id: &InstanceId) -> Priority {
        self.index.priorities.get(id).copied().unwrap_or_default()
    }

    pub(super) fn undeclared_runners(&self) -> &UndeclaredRunners {
        &self.index.runners
    }

    /// Returns the active tasks placed on `node`.
    pub fn tasks_on(&self, node: NodeId) -> impl Iterator<Item = TaskId> {
        self.index.tasks.on(node).copied()
    }

    /// Returns the placed instances that need updating or moving, starting after the cursor `after`.
    pub fn outdated_instances(&self, after: Option<&InstanceId>) -> impl Iterator<Item = &InstanceId> {
        self.index.outdated.range((after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded))
    }

    /// Returns the unplaced instances that should run, in scheduling order, starting after the cursor `after`.
    pub fn unplaced_instances<'a>(
        &'a self,
        after: Option<&'a (QueueOrder, InstanceId)>,
    ) -> impl Iterator<Item = (QueueOrder, &'a InstanceId)> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        self.index.unplaced.sorted.range((from, Bound::Unbounded)).map(|(order, id)| (*order, id))
    }

    /// Returns whether an instance is among the [`Self::unplaced_instances`].
    pub fn is_queued(&self, id: &InstanceId) -> bool {
        self.index.unplaced.by_key.contains_key(id)
    }

    /// Returns the disk limits in force. They protect other VMs, so they do not wait for the next placement.
    pub fn disk_limits(&self, placement: &Placement) -> DiskLimits {
        self.index.disk_limits.get(&placement.unit.instance).copied().unwrap_or(placement.unit.disk_limits)
    }

    /// Returns whether an instance's VM declares other disk limits than its placement has.
    pub(super) fn has_newer_disk_limits(&self, id: &InstanceId) -> bool {
        self.index.disk_limits.contains_key(id)
    }

    /// Returns the unit that a node installs for a placement.
    pub fn desired_unit(&self, placement: &Placement) -> VmUnit {
        VmUnit { disk_limits: self.disk_limits(placement), ..placement.unit.clone() }
    }

    /// Returns whether a placed instance needs updating or moving.
    pub fn is_outdated(&self, id: &InstanceId) -> bool {
        self.index.outdated.contains(id)
    }

    /// Returns whether everything that should run is placed as declared and no rollout is active.
    pub fn is_settled(&self) -> bool {
        self.index.outdated.is_empty()
            && self.index.unplaced.by_key.is_empty()
            && self.index.held.is_empty()
            && self.pending_tasks(None).next().is_none()
            && !self.has_active_rollout()
    }

    /// Returns whether any node has a fence.
    pub fn has_fence(&self) -> bool {
        !self.index.fenced.is_empty()
    }

    /// Returns the instances of `vm`, including those being removed.
    pub fn instances_of(&self, vm: &VmName) -> impl Iterator<Item = (&InstanceId, &Instance)> + use<'_> {
        let replica = |replica| InstanceId { vm: vm.clone(), replica };
        self.instances.range(replica(0)..=replica(u16::MAX))
    }

    /// Returns the VMs with an active rollout, starting after the cursor `after`.
    pub(super) fn active_rollouts(&self, after: Option<&VmName>) -> impl Iterator<Item = &VmName> {
        self.index.active_rollouts.range((after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded))
    }

    pub(super) fn rebuild_indexes(&mut self) {
        let mut index = Indexes { strategy: self.settings().scheduling.strategy, ..Indexes::default() };
        let mut last = None;
        for (id, instance) in &self.instances {
            let vm = decode_cached(&mut last, &self.vms, &id.vm);
            let rollout = self.rollouts.get(&id.vm);
            index.set_instance(id, Some(instance), vm, rollout, self.must_evacuate(instance));
        }
        self.vms.iter().for_each(|(name, vm)| index.rules.set(name, Some(vm)));
        let rolling = self.rollouts.iter().filter(|(_, rollout)| !rollout.is_idle());
        index.active_rollouts = rolling.map(|(name, _)| name.clone()).collect();
        self.tasks.iter().for_each(|(id, task)| index.set_task(*id, Some(task)));
        self.nodes.iter().for_each(|(id, node)| index.set_node(*id, Some(node)));
        self.index = index.compact();
        self.index_directories(&self.directories.keys().copied().collect());
        let declared: Vec<VmName> = self.vms.keys().cloned().collect();
        self.index_needs(&declared);
    }

    /// Updates the indexes for an entry's changes and returns the affected nodes.
    pub(super) fn update_indexes(&mut self, dirty: &Dirty) -> BTreeSet<NodeId> {
        // An instance or task that has moved affects both nodes, and only the old indexes know the one that it has
        // left.
        let mut affected = self.nodes_of(dirty);

        let mut stale = self.instances_depending_on(dirty);
        let strategy = self.settings().scheduling.strategy;
        if self.index.strategy != strategy {
            // The strategy determines the order of the queue, so all unplaced instances must be sorted again.
            self.index.strategy = strategy;
            stale.extend(self.index.unplaced.by_key.keys().cloned());
        }

        let mut last_vm = None;
        for id in stale {
            let instance = self.instances.get(&id);
            let must_evacuate = instance.is_some_and(|instance| self.must_evacuate(instance));
            let vm = decode_cached(&mut last_vm, &self.vms, &id.vm);
            let had_newer_limits = self.has_newer_disk_limits(&id);
            self.index.set_instance(&id, instance, vm, self.rollouts.get(&id.vm), must_evacuate);
            // Disk limits take effect without a new placement, so the node is affected even if the instance is not
            // dirty.
            if had_newer_limits || self.has_newer_disk_limits(&id) {
                affected.extend(self.index.instances.node_of(&id));
            }
        }

        for name in &dirty.vms {
            self.index.rules.set(name, self.vms.get(name));
        }
        self.index_directories(&dirty.directories);
        for name in &dirty.rollouts {
            let is_rolling = self.rollouts.get(name).is_some_and(|rollout| !rollout.is_idle());
            set(&mut self.index.active_rollouts, name, is_rolling);
        }
        self.index_needs(dirty.vms.iter().chain(&dirty.rollouts).chain(&dirty.previous_specs));
        for id in &dirty.tasks {
            self.index.set_task(*id, self.tasks.get(id));
        }
        for id in dirty.nodes.iter().chain(&dirty.node_infos) {
            self.index.set_node(*id, self.nodes.get(id));
        }

        affected.extend(self.nodes_of(dirty));
        affected.extend(self.nodes_with_storage_work(dirty));
        affected.extend(&dirty.leases);
        affected
    }

    /// Returns the dirty instances, and those whose VM, rollout or node is dirty.
    fn instances_depending_on(&self, dirty: &Dirty) -> BTreeSet<InstanceId> {
        let of_vms = dirty.vms.iter().chain(&dirty.rollouts).flat_map(|name| self.instances_of(name)).map(|(id, _)| id);
        let of_nodes = dirty.nodes.iter().flat_map(|node| self.placed_on(*node));
        dirty.instances.iter().chain(of_vms).chain(of_nodes).cloned().collect()
    }

    /// Returns the nodes that share a copy with a changed node, or whose changed volume directories need an action.
    fn nodes_with_storage_work(&self, dirty: &Dirty) -> BTreeSet<NodeId> {
        let mut nodes = BTreeSet::new();

        // A primary needs the address of its standby's relay, and a standby whether its primary is reachable.
        for &changed in dirty.nodes.iter().chain(&dirty.node_infos).chain(&dirty.node_liveness) {
            for id in self.copies_on(changed) {
                nodes.extend(self.index.standbys.nodes_of(id));
            }
        }

        for &node in &dirty.directories {
            if self.directories_on(node).iter().any(|directory| directory.fate != Fate::Kept || directory.abandoned) {
                nodes.insert(node);
            }
        }
        nodes
    }

    fn index_directories(&mut self, nodes: &BTreeSet<NodeId>) {
        let Indexes { disks, instances, .. } = &mut self.index;
        for node in nodes {
            let directories = self.directories.get(node).map_or(&[][..], Vec::as_slice);
            disks.set_directories(*node, directories, |id| instances.holders.get(id).copied());
        }
    }

    /// Returns the nodes of the dirty instances and tasks, according to the current indexes.
    fn nodes_of(&self, dirty: &Dirty) -> BTreeSet<NodeId> {
        let instances = dirty.instances.iter().filter_map(|id| self.index.instances.node_of(id));
        let copies = dirty.instances.iter().flat_map(|id| self.index.standbys.nodes_of(id));
        let migrations = dirty.instances.iter().flat_map(|id| self.index.migrations.nodes_of(id));
        instances
            .chain(copies)
            .chain(migrations)
            .chain(dirty.tasks.iter().filter_map(|id| self.index.tasks.node_of(id)))
            .collect()
    }

    /// Returns whether the instance is on a node that is being evacuated.
    fn must_evacuate(&self, instance: &Instance) -> bool {
        instance.placement.as_ref().is_some_and(|placement| self.is_evacuating(placement.node))
    }
}

impl Indexes {
    /// Rebuilds the trees in bulk to save memory: a B-tree built key by key is half empty.
    fn compact(self) -> Self {
        Self {
            instances: self.instances.compact(),
            tasks: self.tasks.compact(),
            outdated: self.outdated.into_iter().collect(),
            unplaced: self.unplaced.compact(),
            task_queues: self.task_queues.compact(),
            ..self
        }
    }

    /// Updates the indexes for one instance, given its VM and that VM's rollout, if any.
    fn set_instance(
        &mut self,
        id: &InstanceId,
        instance: Option<&Instance>,
        vm: Option<&Vm>,
        rollout: Option<&Rollout>,
        must_evacuate: bool,
    ) {
        let placement = instance.and_then(|instance| instance.placement.as_deref());
        let replica_phase = instance.map_or_default(Instance::replica_phase);
        let declared = vm.map(|vm| &vm.spec);
        let desired = match vm {
            Some(vm) if vm.running && usize::from(id.replica) < vm.spec.runners.len() => match rollout {
                Some(rollout) => Some(rollout.spec(&vm.spec, id.replica, replica_phase)),
                None => Some(&vm.spec),
            },
            _ => None,
        };

        let reservation = placement.map(|placement| (placement.node, placement.reserved));
        self.disks.move_reservation(id, self.instances.holders.get(id).copied(), reservation);
        self.instances.set(id, reservation);

        // These apply only to an instance that exists and should run.
        let mut queue_order = None;
        let mut arrival = None;
        let mut is_outdated = false;
        let mut priority = Priority::default();
        if let Some(instance) = instance
            && let Some(spec) = desired
        {
            if let Some(placement) = placement {
                let awaits_update = rollout.is_some_and(|rollout| rollout.holds_back(instance));
                is_outdated = !placement.stopping
                    && (must_evacuate
                        || instance.should_move_for_crash_loop()
                        || (!awaits_update && !placement.matches_spec(id, spec)));
                arrival = Arrival::of(instance, spec);
                priority = spec.priority;
            } else if instance.final_exit(id, spec).is_none() {
                queue_order = Some(QueueOrder::of(instance, spec, self.strategy));
            }
        }
        self.unplaced.set(id, queue_order);
        set(&mut self.outdated, id, is_outdated);
        if let Some(arrival) = arrival {
            self.arrivals.insert(id.clone(), arrival);
        } else {
            self.arrivals.remove(id);
        }
        if priority == Priority::default() {
            self.priorities.remove(id);
        } else {
            self.priorities.insert(id.clone(), priority);
        }

        set(&mut self.in_transit, id, instance.and_then(Instance::next_node).is_some());
        set(&mut self.failed_starts, id, instance.and_then(Instance::failed_start).is_some());
        set(&mut self.provisional, id, placement.is_some_and(|placement| placement.is_provisional));
        set(&mut self.stopping, id, placement.is_some_and(|placement| placement.stopping));
        set(&mut self.held, id, placement.is_some_and(|placement| placement.is_held && !placement.stopping));

        // Only QEMU supports disk limits.
        if let Some(placement) = placement
            && let Some(declared) = declared
            && placement.constraints.hypervisor == Hypervisor::Qemu
            && placement.unit.disk_limits != declared.disk_limits
        {
            self.disk_limits.insert(id.clone(), declared.disk_limits);
        } else {
            self.disk_limits.remove(id);
        }

        let volume_spec =
            declared.map(|spec| rollout.map_or(spec, |known| known.volume_spec(spec, id.replica, replica_phase)));
        self.standbys.set(id, instance, volume_spec, must_evacuate);
        self.migrations.set(id, instance);
        // A rollout reserves a runner only for a replica that exists and whose VM is declared.
        let reserving_rollout = if instance.is_some() && vm.is_some() { rollout } else { None };
        self.runners.set(id, placement, declared, reserving_rollout);
    }

    fn set_task(&mut self, id: TaskId, task: Option<&Task>) {
        let active = task.filter(|task| task.is_active());
        self.tasks.set(&id, active.and_then(|task| Some((task.node?, task.spec.request))));
        self.task_queues.set(id, task);
    }

    fn set_node(&mut self, id: NodeId, node: Option<&super::Node>) {
        set(&mut self.servers, &id, node.is_some_and(|node| node.raft.is_some()));
        let info = node.and_then(|node| node.info.as_ref());
        set(&mut self.fenced, &id, node.is_some_and(super::Node::has_fence));
        self.unavailable_runners.retain(|_, nodes| !(nodes.remove(&id) && nodes.is_empty()));
        for runner in info.iter().flat_map(|info| &info.runners).flat_map(|inventory| &inventory.unavailable) {
            self.unavailable_runners.entry(runner.clone()).or_default().insert(id);
        }
    }
}

/// What a stopping instance needs on its next node. The stop cannot be confirmed while `from` is unreachable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Arrival {
    from: NodeId,
    to: NodeId,
    request: Resources,
}

impl Arrival {
    /// Returns `None` if the capacity is reserved in another way.
    fn of(instance: &Instance, spec: &VmSpec) -> Option<Self> {
        let placement = instance.placement.as_ref().filter(|placement| placement.stopping)?;
        let to = instance.next_node().filter(|node| *node != placement.node && instance.standby_on(*node).is_none())?;
        Some(Self { from: placement.node, to, request: spec.request(placement.sizing_level) })
    }
}

/// Returns the VM called `name`. Its instances are consecutive, so caching the last VM decodes each only once.
fn decode_cached<'a>(
    last: &'a mut Option<(VmName, Option<Vm>)>,
    vms: &BTreeMap<VmName, Packed<Vm>>,
    name: &VmName,
) -> Option<&'a Vm> {
    if last.as_ref().is_none_or(|(known, _)| known != name) {
        *last = Some((name.clone(), vms.get(name).map(Packed::value)));
    }
    last.as_ref().and_then(|(_, vm)| vm.as_ref())
}

fn set<K: Ord + Clone>(set: &mut BTreeSet<K>, key: &K, is_in: bool) {
    if is_in {
        set.insert(key.clone());
    } else {
        set.remove(key);
    }
}
