//! Applies manifests and selects a pending manifest to accept.

use blixard_core::command::{Command, CommandResponse, ManifestReply, Reply};
use blixard_core::limits;
use blixard_core::manifest::Manifest;
use blixard_core::types::NodeId;
use blixard_proto::api as proto;
use tonic::{Response, Status};

use super::{Api, check_size};

impl Api {
    pub(super) async fn change_manifest(&self, command: Command) -> Result<Response<proto::ApplyReply>, Status> {
        let CommandResponse { index, reply } = self.propose(command).await?;
        let (result, hash) = match reply {
            Reply::Manifest { result, hash } => (result, hash.to_string()),
            reply => return Err(Status::internal(format!("unexpected response: {reply:?}"))),
        };
        let result = match result {
            ManifestReply::Equal => "equal",
            ManifestReply::Applied => "applied",
            ManifestReply::Held => "held",
            ManifestReply::Unknown => return Err(Status::internal("the manifest was offered without its content")),
        };
        Ok(Response::new(proto::ApplyReply { hash, result: result.to_owned(), index }))
    }

    /// Returns node `name` if it has a pending manifest. An empty name selects the only node that has one.
    pub(super) async fn find_pending(&self, name: &str) -> Result<NodeId, Status> {
        check_size(limits::NAME, "node", name.len())?;
        self.await_fresh(proto::Freshness::Linearizable).await?;
        let mut pending: Vec<(NodeId, String)> = self.read(|state, _| {
            let name_of = |node: &NodeId| state.nodes().get(node).map(|member| member.name.to_string());
            state.pending_manifests().keys().map(|node| (*node, name_of(node).unwrap_or_default())).collect()
        })?;
        pending.sort_by(|(_, one), (_, other)| one.cmp(other));
        let wanted = |(_, pending): &&(NodeId, String)| name.is_empty() || *pending == name;
        let mut matching = pending.iter().filter(wanted);
        match (matching.next(), matching.next()) {
            (Some((node, _)), None) => Ok(*node),
            (Some(_), Some(_)) => {
                let names = pending.iter().map(|(_, name)| name.as_str()).collect::<Vec<_>>().join(", ");
                Err(Status::failed_precondition(format!(
                    "several hosts have pending manifests: {names}; hint: specify one host"
                )))
            }
            (None, _) if name.is_empty() => Err(Status::failed_precondition("no manifest is pending")),
            (None, _) => Err(Status::failed_precondition(format!("{name} has no pending manifest"))),
        }
    }
}

pub(super) fn parse_manifest(json: &[u8]) -> Result<Manifest, Status> {
    Manifest::parse(json).map_err(|error| Status::invalid_argument(error.to_string()))
}
