//! Gathers the inputs of the [view], and answers `status` and `explain` with it.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use blixard_cluster::server::{Handle, now};
use blixard_model::limits;
use blixard_model::refusal::{LIST_VMS_HINT, vm_not_found};
use blixard_model::types::{InstanceId, NodeId};
use blixard_proto::api as proto;
use tonic::Status;

use super::host_loss::check_survival;
use super::host_reports::EXPIRY;
use crate::api::middleware::scope::VmScope;
use crate::api::view::observations::{Confirmation, Observations};
use crate::api::view::reports::HostReports;
use crate::api::{ApiService, check_size, to_status, view};

/// Maximum time for which one read may block state changes, once it has covered `MIN_PAGE_SIZE` instances.
const MAX_READ_TIME: Duration = Duration::from_millis(2);
const MIN_PAGE_SIZE: usize = 200;

impl ApiService {
    /// Returns what this host knows beside the replicated state.
    pub(crate) fn observations(&self, handle: &Handle) -> Result<Observations, Status> {
        let reports = self.reports();
        let upgrade = handle.outlook();
        let outdated_level = handle.outdated_level();
        let mut unreporting = BTreeSet::new();
        if outdated_level.is_some() {
            unreporting.insert(handle.node());
            unreporting.extend(upgrade.iter().flat_map(|upgrade| &upgrade.awaited_by));
        }

        Ok(Observations {
            now: now(),
            routes: handle.route_reports(),
            lacks_quorum: handle.read(|_, own| !own.has_quorum()).map_err(|error| to_status(&error))?,
            confirmation: Confirmation::NotRequested,
            unreachable: unreachable_without_quorum(handle, &reports)?,
            recovery_hint: handle.recovery_hint(),
            later_epoch: handle.later_epoch().map(|later| later.to_string()),
            upgrade,
            outdated_level,
            unreporting,
            own_boot: self.unregistered_boot(handle).map(|boot| (handle.node(), boot)),
            certificate_expires: handle.certificate().map(|certificate| certificate.expires),
            port_faults: self.ports.borrow().faults.values().cloned().collect(),
            reports,
        })
    }

    /// Returns the status that the caller may see. Without a quorum, when it matters most, it shows this host's state.
    pub(crate) async fn read_status(&self, freshness: proto::Freshness) -> Result<proto::StatusReply, Status> {
        let confirmation = match self.await_fresh(freshness).await {
            Ok(()) if freshness == proto::Freshness::Linearizable => Confirmation::Confirmed,
            Ok(()) => Confirmation::NotRequested,
            Err(error) => {
                tracing::debug!(
                    error = error.message(),
                    "no quorum confirmed the status; using this host's local state"
                );
                let is_disk_slow = self.handle()?.latency().borrow().syncs.slow(Instant::now()).is_some();
                Confirmation::TimedOut { is_disk_slow }
            }
        };
        let handle = self.handle()?;
        VmScope::current().visible_status(&handle, self.whole_status(&handle, confirmation).await?)
    }

    /// Returns the status of all VMs. A read blocks applying entries, so instances are read in pages with a yield in
    /// between. Later pages may therefore be newer than the index in the reply.
    pub(crate) async fn whole_status(
        &self,
        handle: &Handle,
        confirmation: Confirmation,
    ) -> Result<proto::StatusReply, Status> {
        let seen = &Observations { confirmation, ..self.observations(handle)? };
        let timed_page = |state: &_, after: Option<&InstanceId>| {
            let until = Instant::now() + MAX_READ_TIME;
            view::page(state, seen, after, |count| count < MIN_PAGE_SIZE || Instant::now() < until)
        };

        let first = handle.read(|state, own| (view::overview(state, own, seen), timed_page(state, None)));
        let (overview, page) = first.map_err(|error| to_status(&error))?;
        let mut pages = vec![page];
        while let Some(last) = pages.last().and_then(|page| page.last.clone()) {
            tokio::task::yield_now().await;
            pages.push(handle.read(|state, _| timed_page(state, Some(&last))).map_err(|error| to_status(&error))?);
        }

        let survival = check_survival(handle, &self.survival).await?;
        Ok(view::status(seen, overview, pages, survival))
    }

    /// Returns the explanations of the instances that `name` selects, and that the caller may see.
    pub(crate) async fn explanations(&self, name: &str) -> Result<Vec<proto::Explained>, Status> {
        check_size(limits::NAME, "vm", name.len())?;
        let scope = VmScope::current();
        let rehearsals = self.rehearsals(name, &scope).await?;
        let handle = self.handle()?;
        let seen = self.observations(&handle)?;

        let mut instances = Vec::new();
        // Explaining an instance scans every node, so yield between batches to let entries be applied.
        while self.read(|state, _| view::explain(state, &seen, &rehearsals, name, &mut instances))? {
            tokio::task::yield_now().await;
        }

        instances.retain(|explained| explained.instance.as_ref().is_some_and(|instance| scope.has_vm(&instance.vm)));
        if instances.is_empty() {
            return Err(Status::not_found(format!("{}; hint: {LIST_VMS_HINT}", vm_not_found(name))));
        }
        scope.redact(&handle, |redaction| redaction.explanations(&mut instances))?;
        Ok(instances)
    }
}

/// Returns the hosts that this server finds unreachable while it has no leader. It has no links to workers, so their
/// reports decide.
fn unreachable_without_quorum(handle: &Handle, reports: &HostReports) -> Result<BTreeSet<NodeId>, Status> {
    let mut unreachable = handle.unreachable_servers();
    let read = handle.read(|state, raft_status| {
        if raft_status.is_leaderless_for(EXPIRY) {
            let workers = state.nodes().iter().filter(|(_, member)| member.raft.is_none());
            let silent = workers.filter(|(_, member)| reports.of_host(&member.name).is_none());
            unreachable.extend(silent.map(|(node, _)| *node));
        }
    });
    read.map_err(|error| to_status(&error))?;
    Ok(unreachable)
}
