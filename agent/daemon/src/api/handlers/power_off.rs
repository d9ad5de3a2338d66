//! The host's part of `blixard vm stop --force`.
//!
//! The replicated state records an ordinary stop, which the reconciler carries out and confirms. This RPC only ends the
//! wait for the guest, so a lost request leaves an ordinary stop.

use blixard_model::types::InstanceId;
use blixard_proto::api as proto;
use blixard_proto::rpc::Rpc;
use tonic::Status;

use crate::api::middleware::audit;
use crate::api::{ApiService, parse};

impl ApiService {
    /// Kills an instance if this host's own state says that the requested generation is being stopped here.
    pub(crate) async fn power_off(
        &self,
        request: &proto::PowerOffInstanceRequest,
    ) -> Result<proto::PowerOffInstanceReply, Status> {
        let instance: InstanceId = parse(&request.instance)?;
        let stopping = self.read(|state, raft_status| {
            let placement = state.instances().get(&instance)?.placement.as_ref()?;
            let is_requested = placement.unit.generation.0 == request.generation;
            (is_requested && placement.node == raft_status.node && placement.stopping).then(|| placement.unit.clone())
        })?;
        let Some(unit) = stopping else { return Ok(proto::PowerOffInstanceReply { accepted: false }) };
        let instances = self.instances()?;
        // Record first: the kill takes effect even if the caller disconnects before systemd replies.
        self.record_action(audit::instance_action(const { Rpc::PowerOffInstance.audit_text() }, &instance));
        // This must precede the kill, so that a unit that starts after the kill is not missed.
        self.forced_stops.insert(unit.clone());
        instances.power_off(unit).await.map_err(Status::failed_precondition)?;
        Ok(proto::PowerOffInstanceReply { accepted: true })
    }
}
