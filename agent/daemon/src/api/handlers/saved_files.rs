//! The saved files of guests: their deletion, and the secret that seals them in a backup of the cluster.

use blixard_cluster::pki::ClusterSecret;
use blixard_core::state::{ClusterRecord, State};
use blixard_model::command::Command;
use blixard_model::types::{InstanceId, NodeId};
use blixard_proto::api as proto;
use tonic::Status;

use crate::api::ApiService;

impl ApiService {
    /// Deletes the saved files of a removed instance, and returns the log index of that change.
    pub(crate) async fn delete_kept_files(&self, instance: InstanceId) -> Result<u64, Status> {
        self.await_fresh(proto::Freshness::Linearizable).await?;
        self.read(|state, _| check_kept(state, &instance))??;
        self.change(Command::DeleteSavedFiles { instance }).await
    }

    /// Returns the secret that a restore of the current state requires, if this host has it.
    pub(crate) fn backup_secret(&self, state: &State) -> Option<&ClusterSecret> {
        let current = state.cluster()?.secret()?;
        self.secrets.as_deref()?.find(|secret| secret.id() == current)
    }

    /// Returns the servers that should make a backup instead of the server `own`, because only they can seal the saved
    /// files.
    pub(crate) fn better_backup_servers(&self, state: &State, own: NodeId) -> Vec<NodeId> {
        if state.saved_files().is_empty() || self.backup_secret(state).is_some() {
            return Vec::new();
        }
        let Some(current) = state.cluster().and_then(ClusterRecord::secret) else { return Vec::new() };
        let holders = state.servers().filter(|(_, server)| server.secrets.is_some_and(|ids| ids.contains(current)));
        let mut holders: Vec<_> = holders.map(|(id, _)| *id).collect();
        // Two servers with outdated registrations would pass the request back and forth.
        if holders.contains(&own) {
            return Vec::new();
        }
        holders.sort_by_key(|holder| !state.is_alive(*holder));
        holders
    }
}

fn check_kept(state: &State, instance: &InstanceId) -> Result<(), Status> {
    if !state.saved_files().contains_key(instance) {
        return Err(Status::not_found(format!("{instance} has no saved files; hint: see `blixard volume ls`")));
    }
    if state.instances().contains_key(instance) {
        return Err(Status::failed_precondition(format!(
            "the saved files of {instance} are in use; hint: first remove its VM, and wait until the instance has stopped"
        )));
    }
    Ok(())
}
