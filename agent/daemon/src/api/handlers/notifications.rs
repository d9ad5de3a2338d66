//! The RPCs that test this host's notification targets, and that share the leader's record of notifications.

use std::sync::Arc;

use blixard_proto::api as proto;
use blixard_proto::rpc::Rpc;
use tonic::Status;

use crate::api::ApiService;
use crate::api::middleware::audit;
use crate::notifications::Notifier;

impl ApiService {
    pub(crate) async fn test_targets(
        &self,
        request: &proto::TestNotificationsRequest,
    ) -> Result<proto::TestNotificationsReply, Status> {
        let (notifier, cluster) = self.notifier()?;
        if request.dry_run || notifier.list().is_empty() {
            return Ok(proto::TestNotificationsReply { results: notifier.list() });
        }
        self.record_action(audit::cluster_action(const { Rpc::TestNotifications.audit_text() }));
        // Spawn, because a request from another host is otherwise handled on the consensus thread.
        let results = self.runtime.spawn(async move { notifier.test(cluster).await }).await;
        Ok(proto::TestNotificationsReply { results: results.map_err(|_| Status::cancelled("the agent is stopping"))? })
    }

    pub(crate) async fn exchange_ledger(
        &self,
        request: proto::ExchangeNotificationsRequest,
    ) -> Result<proto::ExchangeNotificationsReply, Status> {
        let (notifier, cluster) = self.notifier()?;
        let ledger = self.runtime.spawn(async move { notifier.exchange(&cluster, &request.ledger).await }).await;
        Ok(proto::ExchangeNotificationsReply {
            ledger: ledger.map_err(|_| Status::cancelled("the agent is stopping"))?,
        })
    }

    /// Returns this host's notifier, and the id of its cluster.
    fn notifier(&self) -> Result<(Arc<Notifier>, String), Status> {
        let cluster = self.read(|state, _| state.cluster().map(|cluster| cluster.id.to_string()))?;
        let known = self.notifier.get().cloned().zip(cluster);
        known.ok_or_else(|| Status::unavailable("this host's agent is starting; hint: try again"))
    }
}
