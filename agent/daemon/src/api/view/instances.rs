//! Instance views: paged for status, and with per-node placement verdicts for `explain`.

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::ops::Bound;
use std::time::Duration;

use blixard_cluster::server;
use blixard_core::schedule::{Capacity, DrainWaits, PlacementChange, UnfitReason, awaited_vm, may_run_elsewhere};
use blixard_core::state::{CachedState, Instance, Owner, Placement, StartBlocker, State, StopReason, Vm};
use blixard_model::command::RunnerPresence;
use blixard_model::health::Health;
use blixard_model::manifest::VmSpec;
use blixard_model::service::CONFIRMATION_TIMEOUT;
use blixard_model::types::{Exit, InstanceId, Need, NodeId, Timestamp, VmName};
use blixard_proto::api::{self as proto, Problem};
use blixard_proto::problem::{ProblemCode, Subject};
use blixard_proto::state::InstanceState;
use blixard_sys::ErrorText;

use super::rules::{self, Spares};
use super::standbys::{self, Copies, Relays};
use super::{addresses, failover, health, is_about_to_be_placed, maintenance, migrations, pending_reason, suspension};
use crate::api::handlers::runners::MAX_TRACKED_INSTANCES;

/// A page of instances, ordered by name.
#[derive(Default)]
pub struct Page {
    pub instances: Vec<proto::Instance>,
    pub problems: Vec<Problem>,
    /// The last instance of this page, if more may follow.
    pub last: Option<InstanceId>,
}

/// Returns the page following `after`, or the first page. `has_budget` gets the page's length and may end the page.
pub fn page(state: &State, relays: &Relays, after: Option<&InstanceId>, has_budget: impl Fn(usize) -> bool) -> Page {
    let state = &CachedState::new(state);
    let capacity = Capacity::new(state);
    let reserved = state.reserved_addresses();
    let mut reasons = Reasons::default();
    let mut drains = DrainWaits::new(state, server::now().into());
    let mut spares = Spares::default();

    let mut page = Page::default();
    let from = after.map_or(Bound::Unbounded, Bound::Excluded);
    for (id, inner) in state.instances().range::<InstanceId, _>((from, Bound::Unbounded)) {
        if spares.contains(state, &capacity, id) {
            continue;
        }

        let mut shown = instance(state, id, inner);
        explain_pending(state, &capacity, id, &mut shown, &mut reasons);
        if let Some(copies) = Copies::of(state, &capacity, relays, id) {
            copies.show(&mut shown);
            page.problems.extend(copies.problem());
        }
        migrations::show(state, relays, id, &mut shown);
        page.problems.extend(migrations::problem(state, id, server::now()));
        page.problems.extend(migrations::show_outdated_hypervisor(state, id, &mut shown));
        if !inner.placement.as_deref().is_some_and(|placement| is_leaving_for_update(state, id, placement)) {
            page.problems.extend(health::problem(&shown, inner, problem_of(&shown)));
        }
        page.problems.extend(explain_drain(state, &mut drains, id, &mut shown));

        page.problems.extend(outdated_problem(state, &capacity, id, inner));
        page.problems.extend(rules::problem(state, id));
        page.problems.extend(failover::awaited_restart(state, id));
        page.problems.extend(suspension::repeated(id, inner, server::now()));
        page.problems.extend(network_problem(state, id, inner));
        page.problems.extend(storage_problem(state, id, inner));
        page.problems.extend(share_problem(state, id, inner));
        page.problems.extend(addresses::conflicts(state, &reserved, id, inner));
        page.problems.extend(addresses::outdated(state, id, inner));

        // This is the least specific reason, so it comes after all others.
        explain_start(state, id, &mut shown);
        page.instances.push(shown);
        if !has_budget(page.instances.len()) {
            page.last = Some(id.clone());
            break;
        }
    }
    page
}

/// Appends the next batch of instances that match `name`, a VM or an instance. Returns whether more may follow.
pub fn explain(state: &State, relays: &Relays, name: &str, known: &mut Vec<proto::Explained>) -> bool {
    const BATCH_SIZE: usize = 16;
    let state = &CachedState::new(state);
    let capacity = Capacity::new(state);
    let mut drains = DrainWaits::new(state, server::now().into());
    let mut spares = Spares::default();

    // A name can be both: `web-0` is the first instance of `web`, and may also be a VM.
    let as_instance = name.parse::<InstanceId>().ok().and_then(|id| state.instances().get_key_value(&id));
    let as_vm = name.parse::<VmName>().ok();
    let replicas = as_vm.iter().flat_map(|vm| state.instances_of(vm));
    let named = as_instance.into_iter().chain(replicas.filter(|(id, _)| !spares.contains(state, &capacity, id)));

    let before = known.len();
    for (id, inner) in named.skip(before).take(BATCH_SIZE) {
        known.push(explain_instance(state, &capacity, relays, &mut drains, id, inner));
    }
    known.len() == before + BATCH_SIZE
}

/// Returns the view of an instance, with the verdict of each node and what a failover or a migration would do.
fn explain_instance(
    state: &CachedState<'_>,
    capacity: &Capacity,
    relays: &Relays,
    drains: &mut DrainWaits<'_>,
    id: &InstanceId,
    inner: &Instance,
) -> proto::Explained {
    let placement = inner.placement.as_deref();
    let unfit = unfit_reasons(state, capacity, id, placement);
    let verdicts = unfit.iter().map(|(node, reasons)| verdict(state, *node, reasons.first())).collect();
    let targets = standbys::targets(state, capacity, id);
    let move_targets = targets.iter().map(|(node, obstacle)| verdict(state, *node, obstacle.as_ref())).collect();

    let mut shown = instance(state, id, inner);
    explain_pending(state, capacity, id, &mut shown, &mut Reasons::default());
    if let Some(copies) = Copies::of(state, capacity, relays, id) {
        copies.show(&mut shown);
    }
    migrations::show(state, relays, id, &mut shown);
    explain_drain(state, drains, id, &mut shown);
    explain_start(state, id, &mut shown);

    let declared = state.declaring_vm(id);
    let kept = kept_spec(state, id);
    let spec = kept.as_ref().or(declared.as_deref().map(|vm| &vm.spec));
    let failover = failover::explained(state, id, placement, spec);
    proto::Explained {
        instance: Some(shown),
        verdicts,
        failover,
        move_targets,
        floating: super::floating::explained(state, &id.vm),
        migration: migrations::explained(state, id),
        readiness: super::health::explained(inner, spec.and_then(|spec| spec.ready.as_ref())),
        releases: super::releases::of_instance(state, id),
        rehearsal: String::new(),
        exposures: Vec::new(),
        rules: state.rules(&id.vm).map_or_default(ToString::to_string),
        ineligible: unfit.iter().flat_map(|(node, reasons)| ineligible(state, id, *node, reasons)).collect(),
    }
}

/// Returns each node with all reasons why it cannot run an instance.
fn unfit_reasons(
    state: &CachedState<'_>,
    capacity: &Capacity,
    id: &InstanceId,
    placement: Option<&Placement>,
) -> Vec<(NodeId, Vec<UnfitReason>)> {
    let Some(spec) = state.desired_spec(id) else { return Vec::new() };
    let mut unfit = capacity.explain_fully(state, id, &spec);
    let Some(placement) = placement else { return unfit };

    // The instance already consumes capacity on its current node, so that node is listed only if it lacks a need.
    unfit.retain_mut(|(node, reasons)| {
        if *node != placement.node {
            return true;
        }
        reasons.retain(|reason| matches!(reason, UnfitReason::Lacks(_)));
        !reasons.is_empty()
    });
    unfit
}

fn verdict(state: &State, node: NodeId, obstacle: Option<&UnfitReason>) -> proto::Verdict {
    proto::Verdict { node: state.name_of(node), obstacle: obstacle.map_or_default(ToString::to_string) }
}

fn ineligible(state: &State, id: &InstanceId, node: NodeId, reasons: &[UnfitReason]) -> Vec<proto::Ineligibility> {
    let node = state.name_of(node);
    let shown = |reason: &UnfitReason| proto::Ineligibility {
        node: node.clone(),
        reason: reason.to_string(),
        remedy: super::lost_host::remedy(state, reason, id, &node),
    };
    reasons.iter().map(shown).collect()
}

/// Returns whether an instance is down on its own, and not because of a stop.
fn has_exited(placement: &Placement) -> bool {
    placement.is_finished() && !placement.stopping
}

/// Returns the spec that an instance keeps instead of the declared one, while an update waits to drop its root volume.
fn kept_spec(state: &State, id: &InstanceId) -> Option<VmSpec> {
    if state.awaits_root_volume_drop(&id.vm) { state.volume_spec(id) } else { None }
}

fn instance(state: &CachedState<'_>, id: &InstanceId, inner: &Instance) -> proto::Instance {
    let declared = state.declaring_vm(id);
    let vm = declared.as_deref();
    let (shown, since, reason) = shown_state(state, id, inner, vm);
    let reason = super::held_updates::refusal(state, id).filter(|_| state.health(id).is_some()).unwrap_or(reason);
    let placement = inner.placement.as_deref();
    let kept = kept_spec(state, id);
    let spec = kept.as_ref().or(vm.map(|vm| &vm.spec));

    // A placed instance shows what it runs with, and any other shows what its VM declares.
    let (request, runner, disk_limits) = match (placement, spec) {
        (Some(placement), _) => (placement.request, Some(&placement.unit.runner), state.disk_limits(placement)),
        (None, Some(spec)) => (state.request(spec), spec.runners.get(usize::from(id.replica)), spec.disk_limits),
        (None, None) => Default::default(),
    };
    let failover = failover::failover(state, placement, spec);
    let owner = vm.map_or("", |vm| match vm.owner {
        Owner::Manifest => "manifest",
        Owner::Cli => "cli",
    });
    let previous_node = if shown == InstanceState::Pending { inner.transit().from } else { None };

    proto::Instance {
        name: id.to_string(),
        vm: id.vm.to_string(),
        replica: id.replica.into(),
        state: shown.to_string(),
        node: placement.map_or_default(|placement| state.name_of(placement.node)),
        previous_node: previous_node.map_or_default(|node| state.name_of(node)),
        exited_before_loss: shown == InstanceState::Unknown && placement.is_some_and(has_exited),
        since: since.0,
        restarts: inner.restarts_on_host(),
        is_in_crash_loop: placement.is_some_and(super::health::is_in_crash_loop),
        earlier_restarts: inner.restarts_on_host() - placement.map_or(0, |placement| placement.restarts),
        reason,
        // A migration takes a new generation before the placement has it, so show that of the placement.
        generation: placement.map_or(inner.generation, |placement| placement.unit.generation).0,
        runner: runner.map_or_default(ToString::to_string),
        next_runner: state.uncompared_runner(id).as_ref().or(state.next_runner(id)).map_or_default(ToString::to_string),
        outdated_hypervisor: None,
        addresses: addresses::of(inner).map(|ip| ip.to_string()).collect(),
        // These two come from the report of the instance's host.
        guest_addresses: Vec::new(),
        networks: addresses::networks(state, id, inner),
        has_display: false,
        vcpus: request.cpus,
        memory_mib: request.memory_mib,
        disk_mib: request.disk_mib,
        owner: owner.to_owned(),
        failover: failover.map_or_default(|failover| failover.to_string()),
        priority: vm.map_or(0, |vm| vm.spec.priority.get().into()),
        last_exit: inner.last_exit().map_or_default(Exit::code).to_owned(),
        about_to_be_placed: Some(false),
        standby: None,
        previous_standby: None,
        volumes_host: String::new(),
        installing_copy: false,
        migration: None,
        last_migration: None,
        suspensions: inner.fencing().suspensions,
        fence_kills: inner.fencing().kills,
        suspended_until: 0,
        disk_bandwidth_mib: disk_limits.bandwidth_mib.map_or(0, NonZeroU32::get),
        disk_iops: disk_limits.iops.map_or(0, NonZeroU32::get),
    }
}

/// Returns an instance's state, the time of its last change, and why it is not running or has not moved.
fn shown_state(
    state: &State,
    id: &InstanceId,
    inner: &Instance,
    vm: Option<&Vm>,
) -> (InstanceState, Timestamp, String) {
    let Some(placement) = &inner.placement else { return unplaced_state(id, inner, vm) };

    if let Some(status) = state.node_liveness(placement.node)
        && !status.alive
        && !failover::is_known_stopped(state, placement)
    {
        let exited = if has_exited(placement) { "last seen exited; " } else { "" };
        return (InstanceState::Unknown, status.since, format!("{exited}{}", failover::unknown(state, id, placement)));
    }

    // The phase gives the default reason. The first of the more specific reasons below replaces it.
    let (shown, reason) = shown_phase(placement, vm);
    if placement.stopping && state.shutdown().is_some() {
        return (shown, placement.phase_since, StopReason::ClusterShutdown.to_string());
    }
    if shown == InstanceState::Starting
        && reason.is_empty()
        && let Some(absence) = super::absence_reason(state)
    {
        return (shown, placement.phase_since, absence);
    }
    let is_updating = is_leaving_for_update(state, id, placement);
    let late = state.hosts_delaying(placement);
    let is_leaving = !late.is_empty() || (placement.stopping && state.has_open_connections(placement));
    if is_updating || (is_leaving && placement.message.is_empty()) {
        let shown = match is_updating {
            true if placement.in_place && !placement.stopping => InstanceState::Running,
            true => InstanceState::Stopping,
            false => shown,
        };
        let reason = if late.is_empty() {
            "leaving its service; waiting for open connections".to_owned()
        } else {
            format!("leaving its service; not yet confirmed by {}", state.names_of(&late))
        };
        return (shown, placement.phase_since, reason);
    }
    if placement.stopping && inner.target_node() == Some(placement.node) {
        return (shown, placement.phase_since, "restarting on the same host".to_owned());
    }
    if inner.failed_start().is_some() && !state.runs_everywhere(&id.vm) && tries_another_host(state, placement) {
        return (InstanceState::Starting, placement.phase_since, reason);
    }
    if let Some(awaited) = awaited_vm(state, id, server::now().into()) {
        return (shown, placement.phase_since, format!("waiting for {awaited} to become ready (after)"));
    }
    (shown, placement.phase_since, reason)
}

/// Returns whether the previous guest of an update still runs, because its host waits for it to leave its service.
fn is_leaving_for_update(state: &State, id: &InstanceId, placement: &Placement) -> bool {
    let Some(update) = state.update_start(id) else { return false };
    let Some(service) = state.services().get(&id.vm) else { return false };

    // A host that is stuck never reports the end, so the wait counts only until its timeout.
    let timeout = CONFIRMATION_TIMEOUT + Duration::from_secs(service.leave_seconds.into());
    let elapsed = Duration::from_millis(server::now().0.saturating_sub(update.at.max(placement.phase_since).0));
    let has_other_reason = !placement.message.is_empty() && !placement.in_place;
    state.is_alive(placement.node)
        && state.has_open_connections(placement)
        && elapsed < timeout
        && !has_other_reason
        && placement.consecutive_exits == 0
}

/// Like [`shown_state`], for an instance without a placement.
fn unplaced_state(id: &InstanceId, inner: &Instance, vm: Option<&Vm>) -> (InstanceState, Timestamp, String) {
    if let Some(end) = vm.and_then(|vm| inner.final_exit(id, &vm.spec)) {
        let (shown, reason) = shown_exit(end.exit, String::new());
        return (shown, end.at, reason);
    }
    if vm.is_none_or(|vm| vm.running) {
        return (InstanceState::Pending, Timestamp(0), String::new());
    }

    let hint = format!("run `blixard vm start {}` to start it", id.vm);
    let reason = match inner.last_exit() {
        Some(exit) => format!("{exit}; {hint}"),
        None => hint,
    };
    (InstanceState::Stopped, Timestamp(0), reason)
}

/// Returns whether a start has failed on a host that lacks the runner, and the scheduler is about to give that host up.
fn tries_another_host(state: &State, placement: &Placement) -> bool {
    state.instances().len() <= MAX_TRACKED_INSTANCES
        && state.runner_presence(placement.node, &placement.unit.runner) != RunnerPresence::Present
        && placement.request.disk_mib == 0
        && may_run_elsewhere(state, placement)
}

fn shown_phase(placement: &Placement, vm: Option<&Vm>) -> (InstanceState, String) {
    if placement.stopping {
        let why = match vm {
            None => "no longer declared",
            Some(vm) if !vm.running => "stop requested",
            Some(_) => "moving off this host",
        };
        let storage = Need::mount_point(&placement.constraints.needs);
        let storage = storage.map(|mount| format!("; its writes must first reach the shared storage at {mount}"));
        return (InstanceState::Stopping, format!("{why}{}", storage.unwrap_or_default()));
    }
    let message = placement.message.clone();
    match placement.health() {
        Health::Ready => (InstanceState::Running, String::new()),
        Health::Starting | Health::Reconfiguring => (InstanceState::Starting, message),
        Health::Unready => (InstanceState::Unready, message),
        Health::Paused => (InstanceState::Paused, "paused by a user".to_owned()),
        Health::WaitingForDisk => (InstanceState::Paused, message),
        Health::Stopped => (InstanceState::Stopped, message),
        Health::Exited(exit) => shown_exit(exit, message),
    }
}

fn shown_exit(exit: Exit, message: String) -> (InstanceState, String) {
    match exit {
        Exit::Exited(0) if message.is_empty() => (InstanceState::Stopped, "exited on its own".to_owned()),
        // An exit that an early release has stored has its cause in the message.
        Exit::Exited(0) => (InstanceState::Stopped, message),
        exit if exit.is_success() => (InstanceState::Stopped, exit.to_string()),
        exit if message.is_empty() => (InstanceState::Failed, exit.to_string()),
        _ => (InstanceState::Failed, message),
    }
}

/// Cached pending reasons, each with whether placement is imminent. All replicas of a VM share one, unless volumes tie
/// them to different nodes, or a replica has a standby or cannot start anywhere.
type Reasons = BTreeMap<(VmName, Option<NodeId>, Option<u16>), (String, bool)>;

/// Fills in the reason of a pending instance.
fn explain_pending(
    state: &CachedState<'_>,
    capacity: &Capacity,
    id: &InstanceId,
    instance: &mut proto::Instance,
    reasons: &mut Reasons,
) {
    if instance.state() != Some(InstanceState::Pending) {
        return;
    }
    let Some(spec) = state.desired_spec(id) else { return };
    // No host's reason matters while the replica may not start at all.
    if state.start_blocker(id, &spec) == Some(StartBlocker::WaitingUpdate) {
        instance.reason = UnfitReason::Blocked(StartBlocker::WaitingUpdate).to_string();
        return;
    }
    let is_unique =
        state.standby(id).is_some() || state.start_blocker(id, &spec).is_some() || state.needs_admission(id);
    let key = (id.vm.clone(), state.volumes_on(id), is_unique.then_some(id.replica));
    let (reason, is_imminent) = reasons.entry(key).or_insert_with(|| {
        let verdicts = capacity.explain(state, id, &spec);
        (pending_reason(state, &verdicts), is_about_to_be_placed(state, &verdicts))
    });
    instance.reason.clone_from(reason);
    instance.about_to_be_placed = Some(*is_imminent);
}

/// Fills in why an instance has not left a draining node, and returns a problem if that needs an operator.
fn explain_drain(
    state: &State,
    drains: &mut DrainWaits<'_>,
    id: &InstanceId,
    shown: &mut proto::Instance,
) -> Option<Problem> {
    let node = state.instances().get(id)?.placement.as_ref()?.node;
    let (reason, problem) = maintenance::drain(state, id, node, drains.of(id)?);
    if shown.reason.is_empty() {
        shown.reason = reason;
    }
    problem
}

/// Fills in the reason of a start that nothing delays.
fn explain_start(state: &State, id: &InstanceId, shown: &mut proto::Instance) {
    if !shown.reason.is_empty() {
        return;
    }
    match state.health(id) {
        Some(Health::Starting) => shown.reason.push_str("waiting for the guest to boot"),
        Some(Health::Reconfiguring) => shown.reason.push_str("applying new settings without a restart"),
        _ => {}
    }
}

/// Returns a problem if an instance should be running but is not. A hint in its reason replaces the general hint.
fn problem_of(instance: &proto::Instance) -> Option<Problem> {
    let proto::Instance { name, state, reason, .. } = instance;
    let (code, command) = match instance.state() {
        Some(InstanceState::Running | InstanceState::Paused | InstanceState::Stopped) => return None,
        Some(InstanceState::Pending) => (ProblemCode::InstancePending, "explain"),
        Some(InstanceState::Unknown) => (ProblemCode::InstanceUnknown, "explain"),
        Some(InstanceState::Failed) => (ProblemCode::InstanceFailed, "logs"),
        Some(InstanceState::Unready) => (ProblemCode::InstanceUnready, "logs"),
        Some(InstanceState::Starting | InstanceState::Suspended | InstanceState::Stopping) | None => {
            (ProblemCode::InstanceDown, "logs")
        }
    };
    let ErrorText { message: cause, hint } = ErrorText::parse(reason);
    let message = if cause.is_empty() { format!("{name} is {state}") } else { format!("{name} is {state}: {cause}") };
    let hint = hint.unwrap_or_else(|| format!("see `blixard {command} {name}`"));
    Some(Problem::new(code, Subject::Instance(name), message, hint))
}

/// Returns a problem if an instance still runs its previous declaration, because the new one cannot be placed.
fn outdated_problem(
    state: &CachedState<'_>,
    capacity: &Capacity,
    id: &InstanceId,
    inner: &Instance,
) -> Option<Problem> {
    let placement = inner.placement.as_ref()?;
    if !state.is_outdated(id) {
        return None;
    }
    let spec = state.desired_spec(id)?;

    // An active rollout reports a runner in use itself, so report it only for an instance that no rollout is updating.
    if let Some(user) = state.runner_user(id, &spec)
        && state.update_start(id).is_none()
    {
        return Some(update_blocked(id, &format!("its new runner is still in use by {user}")));
    }

    let obstacle = match capacity.change(state, id, placement, &spec)? {
        PlacementChange::Blocked(obstacle) => obstacle,
        PlacementChange::Move(obstacle) if !obstacle.evicts() => {
            let why = pending_reason(state, &capacity.explain_if_infeasible(state, id, &spec)?);
            return Some(update_blocked(id, &why));
        }
        _ => return None,
    };

    let node = state.name_of(placement.node);
    let is_tied = placement.request.disk_mib > 0 && !obstacle.awaits_switch();
    let volumes = if is_tied { " (has the instance's volumes)" } else { "" };
    let mut problem = update_blocked(id, &format!("{node}{volumes}: {obstacle}"));
    if matches!(obstacle, UnfitReason::Lacks(Need::Network(_) | Need::Usb(_))) {
        problem.hint = obstacle.remedy(id, &node);
    }
    Some(problem)
}

fn update_blocked(id: &InstanceId, why: &str) -> Problem {
    Problem::new(
        ProblemCode::UpdateBlocked,
        Subject::Instance(&id.to_string()),
        format!("{id} still runs its previous configuration: {why}"),
        format!("change the configuration or the hosts; `blixard explain {id}` shows each host's reason"),
    )
}

/// Returns a problem if the shared storage of an instance is missing or hangs on its host.
fn storage_problem(state: &State, id: &InstanceId, inner: &Instance) -> Option<Problem> {
    let placement = inner.placement.as_ref()?;
    let mount = Need::mount_point(&placement.constraints.needs)?;
    let offered = &state.nodes().get(&placement.node)?.info.as_ref()?.capabilities;
    (!offered.contains(&Need::Mount(mount.to_owned()))).then(|| {
        let host = state.name_of(placement.node);
        Problem::new(
            ProblemCode::SharedStorageUnavailable,
            Subject::Instance(&id.to_string()),
            format!("the shared storage of {id} at {mount} is missing or does not respond on {host}"),
            format!("restore the mount; see `journalctl -u 'blixard-mount-*'` on {host}"),
        )
    })
}

/// Returns a problem if the host of an instance can no longer read a directory that it shares with the guest.
fn share_problem(state: &State, id: &InstanceId, inner: &Instance) -> Option<Problem> {
    let placement = inner.placement.as_ref().filter(|placement| !placement.stopping)?;
    let offered = &state.nodes().get(&placement.node)?.info.as_ref()?.capabilities;
    let directory = placement.constraints.needs.iter().find_map(|need| match need {
        Need::Directory(path) if !offered.contains(need) => Some(path),
        _ => None,
    })?;
    let host = state.name_of(placement.node);
    Some(Problem::new(
        ProblemCode::ShareUnavailable,
        Subject::Instance(&id.to_string()),
        format!("the shared directory {directory} of {id} is missing, unreadable or does not respond on {host}"),
        format!(
            "make it readable for the VM user on {host}; if it was replaced, run `blixard vm restart {id}` once \
             this problem has cleared"
        ),
    ))
}

/// Returns a problem if an instance is running but disconnected from the network.
fn network_problem(state: &State, id: &InstanceId, inner: &Instance) -> Option<Problem> {
    let placement = inner.placement.as_ref()?;
    let is_off = placement.health() == Health::Ready && !placement.message.is_empty();
    is_off.then(|| {
        let host = state.name_of(placement.node);
        let ErrorText { message, hint } = ErrorText::parse(&placement.message);
        Problem::new(
            ProblemCode::InstanceDisconnected,
            Subject::Instance(&id.to_string()),
            format!("{id} is disconnected from the network on {host}: {message}"),
            hint.unwrap_or_else(|| format!("restore the bridge on {host}; the VM is then reattached automatically")),
        )
    })
}

#[cfg(test)]
pub mod tests {
    use blixard_model::command::{Command, LogEntry, NewNode};
    use blixard_model::types::{ClusterId, Hash, Hypervisor, Level, Term};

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
        let whole = page(&state, &Relays::new(), None, |_| true);
        assert_eq!((whole.instances.len(), whole.problems.len(), whole.last), (6, 6, None));
        let mut paged = Page::default();
        let mut after = None;
        loop {
            let one = page(&state, &Relays::new(), after.as_ref(), |count| count < 2);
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
        while explain(&state, &Relays::new(), "many", &mut explained) {}
        assert!(explained.iter().map(|one| one.instance.as_ref().unwrap().replica).eq(0..40));
    }
}
