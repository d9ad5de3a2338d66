//! Tells each host which runners to look for, and which of them to fetch before they are needed.

use std::collections::BTreeSet;

use blixard_core::schedule::could_ever_run;
use blixard_core::schedule::maintenance::migrations::blocked_reason;
use blixard_core::state::{CachedState, Instance, State};
use blixard_model::command::InstancePhase;
use blixard_model::limits;
use blixard_model::migration::Mobility;
use blixard_model::types::{Hypervisor, InstanceId, NodeId, NodeName, StorePath};
use blixard_proto::api as proto;
use tonic::Status;

use super::host_loss::takeovers;
use crate::api::view::reports::HostReports;
use crate::api::{ApiService, node_named, parse};

/// An instance has up to four runners: the declared one, the one that it runs, the one before its update, and the booted one.
pub(crate) const MAX_TRACKED_INSTANCES: usize = limits::EXAMINED_RUNNERS.max / 4;

/// Which instances a host keeps the runners of.
enum Kept {
    /// All that it could run.
    Eligible,
    /// Those that it would take over.
    Takeovers(BTreeSet<InstanceId>),
}

impl ApiService {
    pub(crate) async fn list_runners(
        &self,
        request: proto::ListGuestRunnersRequest,
    ) -> Result<proto::ListGuestRunnersReply, Status> {
        let host: NodeName = parse(&request.host)?;
        let node = self.read(|state, _| node_named(state, &host))??;
        let is_tracked = self.read(|state, _| state.instances().len() <= MAX_TRACKED_INSTANCES)?;
        let kept = if request.omits_runners && is_tracked {
            Kept::Takeovers(takeovers(&self.handle()?, &self.survival, node).await?)
        } else {
            Kept::Eligible
        };
        let reports = self.reports();
        self.read(|state, _| {
            let guests = guest_runners(state, &reports, node);
            if state.instances().len() > MAX_TRACKED_INSTANCES {
                return proto::ListGuestRunnersReply { guests, ..<_>::default() };
            }
            let digest = Some(state.runners_digest().0);
            proto::ListGuestRunnersReply { guests, runners: instance_runners(state, node, &kept), digest }
        })
    }
}

/// Returns the runners of each declared instance, and whether `node` should fetch them.
fn instance_runners(state: &State, node: NodeId, kept: &Kept) -> Vec<proto::InstanceRunner> {
    let state = &CachedState::new(state);
    let mut listed = Vec::new();
    for (id, instance) in state.instances() {
        let Some(vm) = state.declaring_vm(id) else { continue };
        let desired = state.desired_spec(id);
        let spec = desired.as_deref().unwrap_or(&vm.spec);
        let placement = instance.placement.as_deref();
        let is_running = placement.is_some_and(|placed| placed.phase == InstancePhase::Running || placed.is_finished());

        // The host looks for every runner that the instance may use.
        let replica = usize::from(id.replica);
        let declared = vm.spec.runners.get(replica);
        let previous = state.rollout(&id.vm).and_then(|rollout| rollout.last_good.runners.get(replica));
        let placed = placement.map(|placement| &placement.unit.runner);
        let arriving = state.migration(id).and_then(|migration| migration.next_runner.as_ref());
        let runners: BTreeSet<_> = [declared, previous, placed, arriving].into_iter().flatten().collect();

        let keeps_instance = match kept {
            Kept::Eligible => could_ever_run(state, node, spec),
            Kept::Takeovers(instances) => instance.standby_on(node).is_some() || instances.contains(id),
        };
        // Only a migration that falls back to the old hypervisor needs the old runner, so prefer the next runner.
        let continued = state.next_runner(id).or(placed);
        let is_placed_here = placement.is_some_and(|placement| placement.node == node);
        let uncompared = if is_placed_here { state.uncompared_runner(id) } else { None };

        for runner in runners {
            let is_current = spec.runners.get(replica) == Some(runner) || continued == Some(runner);
            listed.push(proto::InstanceRunner {
                instance: id.to_string(),
                runner: runner.to_string(),
                is_wanted: (keeps_instance && is_current) || uncompared.as_ref() == Some(runner),
                is_unavailable: state.hosts_without(runner).contains(&node),
                has_next_runner: placed == Some(runner) && continued != placed,
                has_volumes: spec.disk_mib > 0,
                is_down: desired.is_some() && !is_running,
            });
        }
    }
    listed
}

/// Returns the runners of the guests that can migrate.
fn guest_runners(state: &State, reports: &HostReports, node: NodeId) -> Vec<proto::GuestRunners> {
    let describe = |(id, instance): (&InstanceId, &Instance)| {
        let placement = instance.placement.as_deref()?;
        let is_mobile = match placement.mobility {
            Some(mobility) => !matches!(mobility, Mobility::Blocked(_)),
            // A host examines the runner again after each update.
            None => !placement.replaced_runners.is_empty() && placement.constraints.hypervisor == Hypervisor::Qemu,
        };
        if !is_mobile || placement.constraints.host.is_some() {
            return None;
        }
        let instance = id.to_string();
        let reported = reports.of_node(state, placement.node).and_then(|report| report.booted_runners.get(id));
        let booted =
            reported.map(String::as_str).or_else(|| placement.runners().next().map(StorePath::as_str))?.to_owned();
        let is_target = placement.node != node
            && blocked_reason(state, id).is_none()
            && state.desired_spec(id).is_some_and(|spec| could_ever_run(state, node, &spec));
        Some(proto::GuestRunners { instance, booted, current: placement.unit.runner.to_string(), is_target })
    };
    state.instances().iter().filter_map(describe).collect()
}
