//! Applies and lists manifests, and selects a pending manifest to accept.

use blixard_core::state::State;
use blixard_model::author::{Author, Revision};
use blixard_model::command::{Command, CommandResponse, ManifestOrigin, ManifestReply, Reply};
use blixard_model::limits;
use blixard_model::manifest::Manifest;
use blixard_model::types::{Hash, NodeId, NodeName};
use blixard_proto::api as proto;
use tonic::{Response, Status};

use crate::api::view::{manifests, releases};
use crate::api::{ApiService, check_size, in_background, parse, to_status};
use crate::manifest_upload::{EncodedManifest, Submission, UploadError};

/// A user's manifest file up to this size takes one log entry, which is faster than an upload.
const MAX_INLINE_BYTES: usize = 1 << 20;
/// With more instances, listing their releases takes too long for a read of the state.
const MAX_READ_RELEASES: usize = 2000;

impl ApiService {
    pub(crate) async fn apply_manifest(
        &self,
        proto::ManifestRequest { json, from, revision }: proto::ManifestRequest,
    ) -> Result<Response<proto::ApplyReply>, Status> {
        let from = ManifestOrigin::User(from);
        let author = Author { revision: Revision::parse(&revision), ..Author::default() };
        // An inline offer has no revision.
        if json.len() <= MAX_INLINE_BYTES && author.revision.is_none() {
            return self.change_manifest(Command::OfferManifest { manifest: parse_manifest(&json)?, from }).await;
        }
        let manifest = in_background(move || Ok(EncodedManifest::new(&parse_manifest(&json)?))).await?;
        let handle = self.handle()?;
        let mut submission = Submission::new(&handle, &manifest);
        loop {
            let response = self.propose(submission.offer(from.clone(), &author)).await?;
            if submission.is_final(&response.reply).await.map_err(|error| upload_status(&error))? {
                return apply_reply(response);
            }
        }
    }

    pub(crate) async fn change_manifest(&self, command: Command) -> Result<Response<proto::ApplyReply>, Status> {
        apply_reply(self.propose(command).await?)
    }

    pub(crate) async fn manifest_list(
        &self,
        request: proto::ListManifestsRequest,
    ) -> Result<proto::ListManifestsReply, Status> {
        let query = request.rollback.as_ref().map(parse_rollback_query).transpose()?;
        self.await_fresh(request.freshness()).await?;

        let small = self.read(|state, _| {
            let is_rollback = query.as_ref().is_some_and(|(_, hash)| state.is_earlier_manifest(*hash));
            let has_many_releases = request.with_releases && state.instances().len() > MAX_READ_RELEASES;
            let needs_copy = is_rollback || has_many_releases || manifests::has_large_pending(state);
            (!needs_copy).then(|| list_manifests(state, &request, query.as_ref()))
        })?;
        if let Some(reply) = small {
            return Ok(reply);
        }
        let copy = self.handle()?.copy_state().await.map_err(|error| to_status(&error))?;
        in_background(move || Ok(list_manifests(&copy.0, &request, query.as_ref()))).await
    }

    /// Returns node `name` if it has a pending manifest. An empty name selects the only node that has one.
    pub(crate) async fn find_pending(&self, name: &str) -> Result<NodeId, Status> {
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

fn parse_rollback_query(query: &proto::RollbackQuery) -> Result<(NodeName, Hash), Status> {
    Ok((parse(&query.host)?, parse(&query.hash)?))
}

fn list_manifests(
    state: &State,
    request: &proto::ListManifestsRequest,
    rollback: Option<&(NodeName, Hash)>,
) -> proto::ListManifestsReply {
    proto::ListManifestsReply {
        heads: manifests::history(state),
        held: manifests::compare_pending(state),
        rollback: rollback.map(|(host, hash)| manifests::rollback_plan(state, host, *hash)),
        releases: if request.with_releases { releases::of_all_vms(state) } else { Vec::new() },
    }
}

pub(crate) fn parse_manifest(json: &[u8]) -> Result<Manifest, Status> {
    Manifest::parse(json).map_err(|error| Status::invalid_argument(error.to_string()))
}

fn apply_reply(CommandResponse { index, reply }: CommandResponse) -> Result<Response<proto::ApplyReply>, Status> {
    let (result, hash) = match reply {
        Reply::Manifest { result: ManifestReply::Equal, hash } => ("equal", hash),
        Reply::Manifest { result: ManifestReply::Applied, hash } => ("applied", hash),
        Reply::Manifest { result: ManifestReply::Held, hash } => ("held", hash),
        reply => return Err(Status::internal(format!("unexpected response: {reply:?}"))),
    };
    Ok(Response::new(proto::ApplyReply { hash: hash.to_string(), result: result.to_owned(), index }))
}

fn upload_status(error: &UploadError) -> Status {
    let text = blixard_sys::error_chain(error);
    match error {
        UploadError::Refused(_) => Status::failed_precondition(text),
        UploadError::Propose(_) | UploadError::Incomplete => Status::unavailable(text),
    }
}
