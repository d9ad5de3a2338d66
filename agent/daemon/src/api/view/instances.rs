//! The view of an instance, which `status` and `explain` share, and the pages of these views in a status.

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::ops::Bound;

use blixard_core::schedule::{Capacity, DrainWaits, UnfitReason};
use blixard_core::state::{CachedState, Instance, Owner, Placement, ReservedAddresses, StartBlocker, State};
use blixard_model::health::Health;
use blixard_model::manifest::{DiskLimits, VmSpec};
use blixard_model::types::{Exit, InstanceId, NodeId, Resources, StorePath, VmName};
use blixard_proto::api::{self as proto, Problem};
use blixard_proto::state::InstanceState;

use super::condition::{self, Condition, ReportAs, Waits};
use super::instance_problems::{network_problem, outdated_problem, share_problem, storage_problem};
use super::observations::Observations;
use super::rules::{self, Spares};
use super::standbys::Copies;
use super::{
    addresses, failover, health, is_about_to_be_placed, maintenance, migrations, pending_reason, surviving_copies,
    suspension,
};

/// A page of instances, ordered by name.
#[derive(Default)]
pub struct Page {
    pub instances: Vec<proto::Instance>,
    pub problems: Vec<Problem>,
    /// The last instance of this page, if more may follow.
    pub last: Option<InstanceId>,
}

/// Returns the page following `after`, or the first page. `has_budget` gets the page's length and may end the page.
pub fn page(
    state: &State,
    seen: &Observations,
    after: Option<&InstanceId>,
    has_budget: impl Fn(usize) -> bool,
) -> Page {
    let state = &CachedState::new(state);
    let capacity = &Capacity::new(state);
    let mut viewer = InstanceViewer::new(state, capacity, seen);
    let mut spares = Spares::default();

    let mut page = Page::default();
    let from = after.map_or(Bound::Unbounded, Bound::Excluded);
    for (id, inner) in state.instances().range::<InstanceId, _>((from, Bound::Unbounded)) {
        if spares.contains(state, capacity, id) {
            continue;
        }

        let view = viewer.view(id, inner);
        page.instances.push(view.instance);
        page.problems.extend(view.problems);
        if !has_budget(page.instances.len()) {
            page.last = Some(id.clone());
            break;
        }
    }
    page
}

pub(super) struct InstanceView {
    pub instance: proto::Instance,
    pub problems: Vec<Problem>,
}

/// Computes the views of instances, and keeps the results that several of them share.
pub(super) struct InstanceViewer<'a> {
    state: &'a CachedState<'a>,
    capacity: &'a Capacity,
    seen: &'a Observations,
    reserved: ReservedAddresses<'a>,
    drains: DrainWaits<'a>,
    /// All replicas of a VM share an entry, unless volumes tie them to different nodes, or a replica has a standby or
    /// cannot start anywhere.
    pending: BTreeMap<(VmName, Option<NodeId>, Option<u16>), PendingReason>,
}

/// Why an instance has no host.
#[derive(Clone)]
struct PendingReason {
    text: String,
    /// Whether it only waits for the leader's next scheduling decision.
    is_imminent: bool,
}

impl<'a> InstanceViewer<'a> {
    pub fn new(state: &'a CachedState<'a>, capacity: &'a Capacity, seen: &'a Observations) -> Self {
        let drains = DrainWaits::new(state, seen.now.into());
        Self { state, capacity, seen, reserved: state.reserved_addresses(), drains, pending: BTreeMap::new() }
    }

    pub fn view(&mut self, id: &InstanceId, inner: &Instance) -> InstanceView {
        let Self { state, capacity, seen, .. } = *self;
        let pending = self.pending_reason(id, inner);
        let copies = Copies::of(state, capacity, seen, id);
        let (migration, migration_reason) = migrations::current(state, seen, id).unzip();
        let (drain_reason, drain_problem) = self.drain(id, inner).unzip();

        let is_imminent = pending.as_ref().is_some_and(|pending| pending.is_imminent);
        let waits = Waits {
            placement: pending.map(|pending| pending.text),
            migration: migration_reason,
            copy: copies.as_ref().and_then(Copies::wait),
            drain: drain_reason,
        };
        let condition = condition::of(state, seen, id, inner, waits);
        let condition_problem = self.condition_problem(id, inner, &condition);
        let instance = proto::Instance {
            about_to_be_placed: Some(is_imminent),
            migration,
            standby: copies.as_ref().and_then(Copies::current_standby),
            previous_standby: copies.as_ref().and_then(Copies::previous_standby),
            ..self.instance(id, inner, condition)
        };

        let mut problems = Vec::new();
        problems.extend(copies.and_then(|copies| copies.problem()));
        problems.extend(migrations::problem(state, id, seen.now));
        problems.extend(instance.outdated_hypervisor.map(|outdated| migrations::outdated_notice(id, outdated)));
        problems.extend(condition_problem);
        problems.extend(drain_problem.flatten());
        problems.extend(outdated_problem(state, capacity, id, inner));
        problems.extend(rules::problem(state, id));
        problems.extend(failover::awaited_restart(state, id));
        problems.extend(suspension::repeated(id, inner, seen.now));
        problems.extend(network_problem(state, id, inner));
        problems.extend(storage_problem(state, id, inner));
        problems.extend(share_problem(state, id, inner));
        problems.extend(addresses::conflicts(state, &self.reserved, id, inner));
        problems.extend(addresses::outdated(state, id, inner));
        InstanceView { instance, problems }
    }

    /// Returns the fields of an instance that do not depend on an operation in progress.
    fn instance(&self, id: &InstanceId, inner: &Instance, condition: Condition) -> proto::Instance {
        let state = self.state;
        let declared = state.declaring_vm(id);
        let vm = declared.as_deref();
        let placement = inner.placement.as_deref();
        let kept = kept_spec(state, id);
        let spec = kept.as_ref().or(vm.map(|vm| &vm.spec));

        let (request, runner, disk_limits) = configuration(state, id, placement, spec);
        let next_runner = state.uncompared_runner(id);
        let pending_runner =
            placement.and_then(|placed| state.desired_runner(id).filter(|next| !placed.has_runner(next)));
        let is_between_hosts = condition.state == InstanceState::Pending && placement.is_none();
        let previous_node = if is_between_hosts { inner.transit().from } else { None };

        let guest = self.seen.guest(state, id);
        let addresses: Vec<_> = addresses::of(inner).map(|ip| ip.to_string()).collect();

        proto::Instance {
            name: id.to_string(),
            vm: id.vm.to_string(),
            replica: id.replica.into(),
            state: condition.state.to_string(),
            since: condition.since.0,
            reason: condition.reason,
            suspended_until: condition.suspended_until.map_or(0, |until| until.0),
            node: placement.map_or_default(|placement| state.name_of(placement.node)),
            previous_node: previous_node.map_or_default(|node| state.name_of(node)),
            exited_before_loss: condition.state == InstanceState::Unknown
                && placement.is_some_and(condition::has_exited),
            restarts: inner.restarts_on_host(),
            is_in_crash_loop: placement.is_some_and(Placement::is_in_crash_loop),
            earlier_restarts: inner.restarts_on_host() - placement.map_or(0, |placement| placement.restarts),
            // A migration takes a new generation before the placement has it, so show that of the placement.
            generation: placement.map_or(inner.generation, |placement| placement.unit.generation).0,
            runner: runner.map_or_default(ToString::to_string),
            next_runner: next_runner.as_ref().or(state.next_runner(id)).map_or_default(ToString::to_string),
            pending_runner: pending_runner.map_or_default(|runner| runner.to_string()),
            can_roll_back: vm.is_some_and(|vm| state.check_rollback(&id.vm, vm).is_ok()),
            is_paused_by_user: condition.state == InstanceState::Paused && is_users_pause(placement, guest),
            outdated_hypervisor: migrations::outdated_hypervisor(state, id),
            guest_addresses: own_addresses(guest, &addresses),
            addresses,
            networks: addresses::networks(state, id, inner),
            has_display: guest.is_some_and(|guest| guest.has_display),
            vcpus: request.cpus,
            memory_mib: request.memory_mib,
            disk_mib: request.disk_mib,
            owner: vm.map_or("", |vm| owner_label(vm.owner)).to_owned(),
            failover: failover::failover(state, placement, spec).map_or_default(|failover| failover.to_string()),
            priority: vm.map_or(0, |vm| vm.spec.priority.get().into()),
            last_exit: inner.last_exit().map_or_default(Exit::code).to_owned(),
            volumes_host: inner.volumes_on().map_or_default(|node| state.name_of(node)),
            installing_copy: inner.volumes_on().is_some() && inner.incoming_copy().is_some(),
            last_migration: migrations::last(state, id),
            suspensions: inner.fencing().suspensions,
            fence_kills: inner.fencing().kills,
            disk_bandwidth_mib: disk_limits.bandwidth_mib.map_or(0, NonZeroU32::get),
            disk_iops: disk_limits.iops.map_or(0, NonZeroU32::get),
            ..proto::Instance::default()
        }
    }

    /// Returns why an instance has no host, if it is pending.
    fn pending_reason(&mut self, id: &InstanceId, inner: &Instance) -> Option<PendingReason> {
        let Self { state, capacity, seen, .. } = *self;
        if !condition::awaits_placement(state, id, inner) {
            return None;
        }
        let spec = state.desired_spec(id)?;

        // No host's reason matters while the replica may not start at all.
        let blocker = state.start_blocker(id, &spec);
        if blocker == Some(StartBlocker::WaitingUpdate) {
            let text = UnfitReason::Blocked(StartBlocker::WaitingUpdate).to_string();
            return Some(PendingReason { text, is_imminent: false });
        }
        if let Some(text) = surviving_copies::dead_home_reason(state, id) {
            return Some(PendingReason { text, is_imminent: false });
        }

        let is_unique = state.standby(id).is_some() || blocker.is_some() || state.needs_admission(id);
        let key = (id.vm.clone(), state.volumes_on(id), is_unique.then_some(id.replica));
        let known = self.pending.entry(key).or_insert_with(|| {
            let verdicts = capacity.explain(state, id, &spec);
            let is_imminent = is_about_to_be_placed(state, &verdicts);
            let text = if is_imminent && seen.lacks_quorum {
                "nothing is placed without a quorum".to_owned()
            } else {
                pending_reason(state, &verdicts)
            };
            PendingReason { text, is_imminent }
        });
        Some(known.clone())
    }

    /// Returns why an instance has not left a draining node, with a problem if that needs an operator.
    fn drain(&mut self, id: &InstanceId, inner: &Instance) -> Option<(String, Option<Problem>)> {
        let node = inner.placement.as_ref()?.node;
        Some(maintenance::drain(self.state, id, node, self.drains.of(id)?))
    }

    /// Returns the problem that follows from the condition of an instance.
    fn condition_problem(&self, id: &InstanceId, inner: &Instance, condition: &Condition) -> Option<Problem> {
        let Self { state, seen, .. } = *self;
        if condition.report_as == ReportAs::Nothing {
            return None;
        }
        let problem = health::problem(state, id, inner, condition)?;

        // A guest that still serves while it leaves its service for an update is no problem.
        let placement = inner.placement.as_deref();
        let is_leaving = placement.is_some_and(|placed| condition::is_leaving_for_update(state, id, placed, seen.now));
        if is_leaving && seen.unrecorded(state, id).is_none() { None } else { Some(problem) }
    }
}

/// Returns what an instance runs with if it is placed, and otherwise what `spec` declares.
fn configuration<'a>(
    state: &State,
    id: &InstanceId,
    placement: Option<&'a Placement>,
    spec: Option<&'a VmSpec>,
) -> (Resources, Option<&'a StorePath>, DiskLimits) {
    match (placement, spec) {
        (Some(placement), _) => (placement.request, Some(&placement.unit.runner), state.disk_limits(placement)),
        (None, Some(spec)) => (state.request(spec), spec.runners.get(usize::from(id.replica)), spec.disk_limits),
        (None, None) => Default::default(),
    }
}

/// Returns the addresses that a guest reports, except those that the cluster has `assigned` to it.
fn own_addresses(guest: Option<&proto::GuestReport>, assigned: &[String]) -> Vec<String> {
    let reported = guest.iter().flat_map(|guest| &guest.addresses);
    reported.filter(|address| !assigned.contains(address)).cloned().collect()
}

const fn owner_label(owner: Owner) -> &'static str {
    match owner {
        Owner::Manifest => "manifest",
        Owner::Cli => "cli",
    }
}

/// Returns whether a user has paused a guest. The state records the pauses of a backup and of the relay in the same way.
fn is_users_pause(placement: Option<&Placement>, guest: Option<&proto::GuestReport>) -> bool {
    let is_held = guest.is_some_and(|guest| guest.is_paused_for_backup || guest.awaits_mirror);
    !is_held && placement.is_some_and(|placement| placement.health() == Health::Paused)
}

/// Returns the spec that an instance keeps instead of the declared one, while an update waits to drop its root volume.
pub(super) fn kept_spec(state: &State, id: &InstanceId) -> Option<VmSpec> {
    if state.awaits_root_volume_drop(&id.vm) { state.volume_spec(id) } else { None }
}

#[cfg(test)]
pub mod tests {
    use blixard_model::command::{Command, LogEntry, NewNode};
    use blixard_model::types::{ClusterId, Hash, Hypervisor, Level, Term, Timestamp};

    use super::*;

    const TERM: Term = Term(1);

    fn apply(state: &mut State, index: u64, decided_in: Option<Term>, command: Command) {
        let entry = LogEntry { at: Timestamp(index), decided_in, request: None, command };
        state.apply(index, TERM, &entry);
    }

    /// Returns a VM with the given number of replicas, which no node has capacity for.
    pub fn spec(name: &str, replicas: usize) -> VmSpec {
        let runner = |replica| format!("/nix/store/{}-{name}-{replica}", "a".repeat(32)).parse().unwrap();
        VmSpec {
            kvm: false,
            ..VmSpec::new((0..replicas).map(runner).collect(), "x86_64-linux", Hypervisor::Qemu, 1, 128)
        }
    }

    #[test]
    fn concatenated_pages_equal_a_single_read() {
        let mut state = State::default();
        let first = NewNode {
            name: "alpha".parse().unwrap(),
            address: "127.0.0.1:1".parse().unwrap(),
            key: Hash::of(b"key"),
            understands: Level(1),
            role: blixard_model::types::NodeRole::Auto,
        };
        let cluster = ClusterId::from_bytes([7; 16]);
        let found =
            Command::Bootstrap { cluster, ca_certificate: vec![1], sealed_ca_key: vec![2], first, listed_servers: 1 };
        apply(&mut state, 1, Some(TERM), found);
        for (index, (name, replicas)) in (2..).zip([("db", 1), ("web", 3), ("web-0", 2)]) {
            let vm =
                Command::PutVm { name: name.parse().unwrap(), spec: spec(name, replicas), running: true, must: None };
            apply(&mut state, index, None, vm);
        }
        let seen = Observations::default();
        let whole = page(&state, &seen, None, |_| true);
        assert_eq!((whole.instances.len(), whole.problems.len(), whole.last), (6, 6, None));
        let mut paged = Page::default();
        let mut after = None;
        loop {
            let one = page(&state, &seen, after.as_ref(), |count| count < 2);
            assert!(one.instances.len() <= 2, "the page respects its limit");
            paged.instances.extend(one.instances);
            paged.problems.extend(one.problems);
            let Some(last) = one.last else { break };
            after = Some(last);
        }
        assert_eq!((paged.instances, paged.problems), (whole.instances, whole.problems));

        let many = Command::PutVm { name: "many".parse().unwrap(), spec: spec("many", 40), running: true, must: None };
        apply(&mut state, 9, None, many);
        let mut explained = Vec::new();
        while super::super::explain(&state, &seen, &[].into(), "many", &mut explained) {}
        assert!(explained.iter().map(|one| one.instance.as_ref().unwrap().replica).eq(0..40));
    }
}
