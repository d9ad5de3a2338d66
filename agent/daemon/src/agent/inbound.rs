//! Handles requests from other nodes.

use std::sync::{Arc, OnceLock};

use blixard_cluster::pki::{Authority, CertificateClock, ClusterSecret, Issued, Secrets};
use blixard_cluster::server::{Handle, directory_of, now};
use blixard_cluster::transport::{
    ApiRequest, ApiResponse, AssignmentStream, Beat, Candidate, Denials, ForwardError, Heartbeat, Inbound, LeaseError,
    Member, MemberAdmission, MemberDirectory, PeerEvent, PeerRefusal, PresentedCredential, SnapshotRows,
};
use blixard_core::driver::{LogPosition, Message};
use blixard_core::state::ClusterRecord;
use blixard_core::upgrade::{AgentInfo, PendingUpgrade};
use blixard_model::command::{Command, LogEntry, NewNode, Reply};
use blixard_model::format;
use blixard_model::limits::BACKGROUND_APPLY_BYTES;
use blixard_model::types::{ClusterEpoch, ClusterId, Hash, NodeId, NodeName, SecretId};
use blixard_sys::error_chain;
use tokio::time::Instant;

use crate::api;

/// Dispatches inbound transport requests to the local node, once it has started.
pub struct InboundHandler {
    secrets: Option<Secrets>,
    clock: CertificateClock,
    /// The cluster id from the stored enrollment, so that peers do not see a starting member as uninitialised.
    stored_cluster: Option<ClusterId>,
    node: OnceLock<(Handle, ClusterId)>,
    /// This host's API, which is served on `runtime` and not on the consensus thread.
    api: api::ApiService,
    runtime: tokio::runtime::Handle,
}

impl InboundHandler {
    /// Must be called within a tokio runtime.
    pub fn new(
        secrets: Option<Secrets>,
        clock: CertificateClock,
        stored_cluster: Option<ClusterId>,
        api: api::ApiService,
    ) -> Self {
        Self { secrets, clock, stored_cluster, node: OnceLock::new(), api, runtime: tokio::runtime::Handle::current() }
    }

    /// Unseals a CA key with this host's cluster secrets.
    fn unseal(&self, sealed_key: &[u8]) -> Result<Authority, String> {
        let secrets = self
            .secrets
            .as_ref()
            .ok_or("this host cannot sign certificates without the cluster secret; use a host that has the secret")?;
        let authority = Authority::unseal(sealed_key, secrets);
        Ok(authority.map_err(|error| error_chain(&error))?.with_clock(self.clock))
    }

    /// Rejects a host that authenticated with a secret that has since been rotated out.
    fn check_secret(&self, cluster: &ClusterRecord, proved: SecretId) -> Result<(), String> {
        let next = self.secrets.as_ref().and_then(Secrets::next).map(ClusterSecret::id);
        if next.is_some() && cluster.secret() == next && next != Some(proved) {
            return Err(
                "the cluster secret was rotated, but this host still has the old secret; write the current secret to \
                 its cluster.secret_file"
                    .to_owned(),
            );
        }
        Ok(())
    }

    /// Issues a certificate for the member that owns the key in `request`; see [`Inbound::renew`].
    pub fn reissue(&self, request: &[u8], issuer: Hash) -> Result<Vec<u8>, String> {
        let (handle, _) = self.node.get().ok_or("this host is starting; try again")?;
        let key = Authority::key_of(request).map_err(|error| error_chain(&error))?;
        let read = handle.read(|state, _| {
            let member = state.nodes().iter().find(|(_, node)| node.key == key).map(|(node, _)| *node);
            (state.cluster().cloned(), member)
        });
        let (cluster, member) = read.map_err(|error| error_chain(&error))?;
        let cluster = cluster.ok_or("the cluster is being bootstrapped; try again")?;
        let member =
            member.ok_or("this key does not belong to a cluster member: its host was removed or has not joined")?;
        let authority = self.unseal(cluster.sealed_key_of(issuer).unwrap_or(&cluster.sealed_ca_key))?;
        authority.issue(request, cluster.epoch, member).map_err(|error| error_chain(&error))
    }

    /// Starts dispatching peer requests to `handle`.
    pub fn open(&self, handle: Handle, cluster: ClusterId) {
        assert!(self.node.set((handle, cluster)).is_ok(), "an agent joins the cluster only once");
    }

    /// Admits a joining host to the cluster, and issues its certificate.
    async fn issue(&self, candidate: Candidate) -> Result<MemberAdmission, String> {
        let (handle, _) = self.node.get().ok_or("this host is starting; try again")?;
        let Candidate { name, address, request, supported_level, role, previous_epoch, credential } = candidate;

        // Check before proposing: a join that cannot get a certificate must not consume a token.
        let cluster = handle.read(|state, _| state.cluster().cloned()).map_err(|error| error_chain(&error))?;
        let cluster = cluster.ok_or("the cluster is being bootstrapped; try again")?;
        self.unseal(&cluster.sealed_ca_key)?;
        if let PresentedCredential::Secret(proved) = credential {
            self.check_secret(&cluster, proved)?;
        }
        let key = Authority::key_of(&request).map_err(|error| error_chain(&error))?;
        if !matches!(credential, PresentedCredential::Secret(_)) {
            check_token_or_key(handle, &name, &credential).await?;
        }

        // The joining agent may be newer than the cluster; see `registered_level`.
        let understands = supported_level.min(cluster.level);
        let host = NewNode { name: name.clone(), address: address.clone(), key, understands, role };
        let command = admission_command(host, &credential, previous_epoch);
        let response = handle.propose(command).await.map_err(|error| error_chain(&error))?;
        if let Some(reason) = response.reply.refusal() {
            return Err(reason.one_line());
        }

        match response.reply {
            Reply::Admitted { node, raft } => self.certify(handle, node, Member { name, address, raft }, &request),
            reply => Err(format!("unexpected response: {reply:?}")),
        }
    }

    /// Returns the admission of a new member, with a certificate for the key in `request`.
    fn certify(
        &self,
        handle: &Handle,
        node: NodeId,
        member: Member,
        request: &[u8],
    ) -> Result<MemberAdmission, String> {
        // Read after admission: a CA rotation waits for every node admitted before its last step.
        let read = handle.read(|state, _| (state.cluster().cloned(), directory_of(state)));
        let (cluster, directory) = read.map_err(|error| error_chain(&error))?;
        let cluster = cluster.expect("a bootstrapped cluster stays bootstrapped");

        let authority = self.unseal(&cluster.sealed_ca_key)?;
        let certificate = authority.issue(request, cluster.epoch, node).map_err(|error| error_chain(&error))?;
        let authorities = cluster.authorities().into_iter().map(<[u8]>::to_vec).collect();
        let issued = Issued { authorities, certificate };

        let raft = member.raft;
        let mut members = directory.servers_and(node);
        members.insert(node, member);
        Ok(MemberAdmission { cluster: cluster.id, epoch: cluster.epoch, issued, node, raft, members })
    }
}

/// Rejects an unknown token or key before it is proposed, so that guessed ones cost the cluster nothing.
///
/// A worker accepts any, because it has neither the tokens nor the manifest.
async fn check_token_or_key(handle: &Handle, name: &NodeName, credential: &PresentedCredential) -> Result<(), String> {
    handle.barrier().await.map_err(|error| error_chain(&error))?;
    let read = handle.read(|state, raft_status| match (raft_status.raft, credential) {
        (Some(_), PresentedCredential::Token { id, secret, expires }) => {
            state.find_token(*id, secret, *expires, now()).map(|_| ())
        }
        (Some(_), PresentedCredential::Key(key)) => state.check_key(name, key),
        _ => Ok(()),
    });
    let checked = read.map_err(|error| error_chain(&error))?;
    checked.map_err(|refusal| refusal.one_line())
}

/// Returns the command that admits `host`. `was_in` is the epoch in which the host was a member before, if it was.
fn admission_command(host: NewNode, credential: &PresentedCredential, was_in: Option<ClusterEpoch>) -> Command {
    match (*credential, was_in) {
        (PresentedCredential::Secret(_), None) => Command::Admit(host),
        (PresentedCredential::Secret(_), Some(was_in)) => Command::Rejoin { host, was_in },
        (PresentedCredential::Key(key), _) => Command::AdmitDeclared { key, host, was_in },
        (PresentedCredential::Token { id, secret, expires }, _) => {
            Command::RedeemToken { token: id, secret, expires, host, was_in }
        }
    }
}

#[tonic::async_trait]
impl Inbound for InboundHandler {
    fn step(&self, messages: Vec<Message>) {
        if let Some((handle, _)) = self.node.get() {
            handle.step(messages);
        }
    }

    fn notify(&self, event: PeerEvent) {
        if let Some((handle, _)) = self.node.get() {
            handle.notify(event);
        }
    }

    async fn introduce(&self, node: NodeId, member: Member) {
        if let Some((handle, _)) = self.node.get() {
            handle.introduce(node, member).await;
        }
    }

    async fn follow(&self, from: NodeId) -> Result<AssignmentStream, PeerRefusal> {
        let (handle, _) = self.node.get().ok_or_else(|| PeerRefusal("this host is starting; try again".to_owned()))?;
        let assignments = handle.assignments_of(from, &self.runtime).await;
        assignments.map_err(|error| PeerRefusal(error_chain(&error)))
    }

    fn beat(&self, from: NodeId, agent: AgentInfo) -> Beat {
        match self.node.get() {
            Some((handle, _)) => handle.on_worker_heartbeat(from, agent),
            None => Beat { leader: None, servers: MemberDirectory::default(), applied: 0 },
        }
    }

    async fn heartbeat(&self, heartbeat: Heartbeat) -> Result<NodeId, LeaseError> {
        let (handle, _) = self.node.get().ok_or(LeaseError::NoLeader)?;
        handle.forward_heartbeat(heartbeat).await
    }

    async fn heartbeats(&self, via: NodeId, heartbeats: Vec<Heartbeat>) -> Result<Denials, LeaseError> {
        let (handle, _) = self.node.get().ok_or(LeaseError::NoLeader)?;
        handle.handle_heartbeats(via, heartbeats).await
    }

    fn pending_upgrade(&self) -> Option<PendingUpgrade> {
        self.node.get()?.0.outlook()
    }

    fn lagging(&self) -> Vec<NodeId> {
        self.node.get().map_or_default(|(node, ..)| node.lagging())
    }

    async fn api(&self, request: ApiRequest) -> ApiResponse {
        let api = self.api.clone();
        let response = self.runtime.spawn(async move { api.handle_peer_request(request).await });
        // The task fails if the runtime is shutting down.
        response.await.unwrap_or_else(|_| api::shutdown_response())
    }

    fn cluster(&self) -> Option<ClusterId> {
        self.node.get().map(|(_, cluster)| *cluster).or(self.stored_cluster)
    }

    async fn forward(&self, from: NodeId, command: Vec<u8>, deadline: Instant) -> Result<Vec<u8>, ForwardError> {
        let Some((handle, _)) = self.node.get() else {
            return Err(ForwardError::NotLeader { to: NodeId(0), leader: None });
        };
        if command.len() <= BACKGROUND_APPLY_BYTES {
            return propose(handle, from, &command, deadline).await;
        }
        let to = handle.node();
        let handle = handle.clone();
        let proposed = self.runtime.spawn(async move { propose(&handle, from, &command, deadline).await });
        // The task fails if the runtime is shutting down.
        proposed.await.unwrap_or(Err(ForwardError::OutcomeUnknown { to }))
    }

    async fn snapshot(&self, from: NodeId, at: LogPosition) -> Option<Arc<dyn SnapshotRows>> {
        self.node.get()?.0.snapshot(from, at).await
    }

    async fn admit(&self, candidate: Candidate) -> Result<MemberAdmission, PeerRefusal> {
        self.issue(candidate).await.map_err(PeerRefusal)
    }

    fn renew(&self, request: &[u8], issuer: Hash) -> Result<Vec<u8>, PeerRefusal> {
        self.reissue(request, issuer).map_err(PeerRefusal)
    }
}

/// Validates and proposes an entry that node `from` has forwarded.
async fn propose(handle: &Handle, from: NodeId, entry: &[u8], deadline: Instant) -> Result<Vec<u8>, ForwardError> {
    let refused = |reason: String| ForwardError::Refused { to: handle.node(), reason };
    let entry = LogEntry::decode(entry).map_err(|error| refused(error.to_string()))?;
    if entry.command.is_decision() {
        return Err(refused("a leader's decision cannot be forwarded".to_owned()));
    }
    if entry.command.required_sender().is_some_and(|speaker| speaker != from) {
        return Err(refused(format!("host {from} cannot send a command on behalf of another host")));
    }
    let response = handle.propose_on_leader(entry.command, entry.request, deadline).await?;
    Ok(format::encode_row(&response))
}
