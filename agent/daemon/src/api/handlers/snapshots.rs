//! The RPCs through which the volume jobs of other hosts read this host's snapshots.

use std::sync::Arc;

use blixard_host::backup::snapshot_index::HostListing;
use blixard_host::backup::targets::directory::DirectoryStore;
use blixard_model::limits;
use blixard_model::types::InstanceId;
use blixard_proto::api as proto;
use blixard_sys::error_chain;
use tonic::Status;

use crate::api::{ApiService, check_size, parse};

impl ApiService {
    pub(crate) async fn host_snapshots(&self, instance: &str) -> Result<proto::ListHostSnapshotsReply, Status> {
        let instance: InstanceId = parse(instance)?;
        let volumes = self.instances()?.volumes();
        let listing =
            on_disk(move || HostListing::read(&volumes, &instance).map_err(|error| error_chain(&error))).await?;
        Ok(proto::ListHostSnapshotsReply { listing: serde_json::to_vec(&listing).expect("a listing is serialisable") })
    }

    pub(crate) async fn snapshot_chunk(
        &self,
        request: proto::ReadSnapshotRequest,
    ) -> Result<proto::ReadSnapshotReply, Status> {
        let proto::ReadSnapshotRequest { instance, name, image, offset, .. } = request;
        check_size(limits::BACKUP_NAME, "name", name.len())?;
        check_size(limits::CONFIG_STRING, "image", image.len())?;
        let snapshots = DirectoryStore::snapshots(&self.instances()?.volumes(), &parse(&instance)?);
        let reader = Arc::clone(&self.snapshot_chunks);
        let read = move || reader.read(&snapshots, &name, &image, offset).map_err(|error| error.to_string());
        let (offset, data) = on_disk(read).await?;
        Ok(proto::ReadSnapshotReply { offset, data })
    }
}

async fn on_disk<T: Send + 'static>(work: impl FnOnce() -> Result<T, String> + Send + 'static) -> Result<T, Status> {
    let result = tokio::task::spawn_blocking(work).await.map_err(|_| Status::cancelled("the agent is stopping"))?;
    result.map_err(Status::failed_precondition)
}
