//! The interface to a node for the rest of the agent: reads, notifications and delivery of peer messages.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use blixard_core::driver::{LogPosition, Message};
use blixard_core::lease::margin::Margins;
use blixard_core::reconcile::disks::STALL_TIMEOUT;
use blixard_core::schedule::maintenance::routes::RouteReports;
use blixard_core::state::State;
use blixard_core::upgrade::{AgentInfo, PendingUpgrade};
use blixard_model::types::{Level, NodeId, RaftId};
use tokio::sync::mpsc::Sender;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

use super::heartbeat_forwarding::WorkerService;
use super::leases::RenewalHistory;
use super::local_view::{RaftStatus, SharedView};
use super::proposals::{PROPOSAL_TIMEOUT, ProposeError, RequestSequencer};
use super::snapshot::SnapshotRequest;
use super::volume_jobs::VolumeJobs;
use super::{CommonParts, Input, Introduced, PublishedValues, Waiter};
use crate::latency::Latency;
use crate::transport::{
    ApiResponse, CertificateStatus, Member, MemberDirectory, PeerEvent, ProxyError, ReplayRequest, SnapshotRows,
    Transport,
};

/// Handle to a node's event loop. Cloning is cheap.
#[derive(Clone)]
pub struct Handle {
    node: NodeId,
    pub(super) inbox: Sender<Input>,
    pub(crate) view: SharedView,
    revisions: watch::Receiver<u64>,
    assignments: watch::Receiver<u64>,
    pub(super) leaders: watch::Receiver<Option<RaftId>>,
    pub(super) followed: watch::Receiver<Option<NodeId>>,
    /// Recent results of this node's lease renewals. Workers only.
    pub(crate) renewals: watch::Sender<RenewalHistory>,
    pub(super) agent: watch::Sender<AgentInfo>,
    /// Upcoming feature level last reported by the leader.
    pub(super) outlook: watch::Sender<Option<PendingUpgrade>>,
    /// The index that each other server had acknowledged at this node's last check as the leader.
    pub(super) acknowledged: watch::Sender<Vec<(NodeId, u64)>>,
    pub(super) volume_jobs: watch::Sender<VolumeJobs>,
    pub(super) route_reports: watch::Sender<RouteReports>,
    margins: watch::Sender<Margins>,
    latency: watch::Sender<Latency>,
    is_stopping: watch::Sender<bool>,
    pub(super) transport: Arc<Transport>,
    pub(super) directory: watch::Receiver<Arc<MemberDirectory>>,
    pub(super) client: Arc<RequestSequencer>,
    /// Highest applied index that this node knows of. The loop updates it.
    pub(crate) applied: Arc<AtomicU64>,
    /// `None` on a worker.
    pub(super) serving: Option<WorkerService>,
}

impl Handle {
    pub(crate) fn new(
        common: &CommonParts,
        inbox: Sender<Input>,
        view: SharedView,
        notifications: &PublishedValues,
        serving: Option<WorkerService>,
    ) -> Self {
        Self {
            node: common.node,
            serving,
            inbox,
            view,
            revisions: notifications.revision.subscribe(),
            assignments: notifications.assignment.subscribe(),
            leaders: notifications.leader.subscribe(),
            followed: notifications.followed.subscribe(),
            renewals: watch::Sender::default(),
            agent: watch::Sender::new(AgentInfo { supported_level: common.supported_level, awaited_level: None }),
            outlook: watch::Sender::default(),
            acknowledged: watch::Sender::default(),
            volume_jobs: watch::Sender::default(),
            route_reports: watch::Sender::default(),
            margins: watch::Sender::default(),
            latency: watch::Sender::default(),
            is_stopping: watch::Sender::default(),
            transport: common.transport.clone(),
            directory: common.directory.subscribe(),
            client: Arc::new(RequestSequencer::new(common.client)),
            applied: Arc::default(),
        }
    }

    pub fn node(&self) -> NodeId {
        self.node
    }

    /// Returns the newest feature level that this agent supports.
    pub fn supported_level(&self) -> Level {
        self.agent().supported_level
    }

    /// Returns the certificate that this node presents.
    pub fn certificate(&self) -> Option<CertificateStatus> {
        self.transport.certificate()
    }

    /// Returns the margins of this node's lease, which the lease renewer records.
    pub fn margins(&self) -> &watch::Sender<Margins> {
        &self.margins
    }

    /// Returns this host's sync times and round trips.
    pub fn latency(&self) -> &watch::Sender<Latency> {
        &self.latency
    }

    pub fn transport(&self) -> &Transport {
        &self.transport
    }

    /// Reads this node's state. No entry is applied during the call, and `read` must not call this method again.
    ///
    /// # Errors
    /// `Stopped`.
    pub fn read<T>(&self, read: impl FnOnce(&State, &RaftStatus) -> T) -> Result<T, ProposeError> {
        let view = self.view.read();
        if view.has_exited { Err(ProposeError::Stopped) } else { Ok(read(&view.state, &view.status)) }
    }

    /// Returns whether the event loop still handles input. Waits without a timeout.
    pub async fn is_responsive(&self) -> bool {
        self.request(Input::Ping).await.is_ok()
    }

    /// Waits until this node has applied everything acknowledged anywhere before the call (Raft's `ReadIndex`).
    ///
    /// # Errors
    /// `NotConfirmed` after [`PROPOSAL_TIMEOUT`] without a quorum, or `DiskStalled`.
    pub async fn barrier(&self) -> Result<(), ProposeError> {
        let deadline = (Instant::now() + PROPOSAL_TIMEOUT).into_std();
        let confirmed = self.request(|answer| Input::Barrier(Waiter { deadline, answer })).await?;
        confirmed.map_err(|_| self.unconfirmed_read())
    }

    /// Returns why a read has timed out. A server applies only the entries that it has written.
    fn unconfirmed_read(&self) -> ProposeError {
        let pending = self.latency.borrow().syncs.pending(std::time::Instant::now());
        if pending >= STALL_TIMEOUT && self.leaders.borrow().is_some() {
            return ProposeError::DiskStalled { seconds: pending.as_secs() };
        }
        ProposeError::NotConfirmed { seconds: PROPOSAL_TIMEOUT.as_secs(), way_out: self.recovery_hint() }
    }

    /// Waits until the state contains the cluster: immediately after a restart, shortly after bootstrap or join.
    ///
    /// # Errors
    /// `Stopped`.
    pub async fn wait_for_cluster(&self) -> Result<(), ProposeError> {
        let mut changes = self.changes();
        while !self.read(|state, _| state.cluster().is_some())? {
            changes.changed().await.map_err(|_| ProposeError::Stopped)?;
        }
        Ok(())
    }

    /// Returns a counter that increases whenever the state, the leader or the servers change.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.revisions.clone()
    }

    /// Returns a counter that increases whenever this node's placements change.
    pub fn assignments(&self) -> watch::Receiver<u64> {
        self.assignments.clone()
    }

    /// Delivers Raft messages from a peer. They are dropped if the inbox is full, because Raft retransmits.
    pub fn step(&self, messages: Vec<Message>) {
        if self.inbox.try_send(Input::Step(messages)).is_err() {
            tracing::debug!("dropped messages: the inbox is full");
        }
    }

    /// Delivers an event. It is dropped if the inbox is full: a peer repeats its reports, and Raft also learns by itself
    /// which peers are reachable.
    pub fn notify(&self, event: PeerEvent) {
        if let PeerEvent::Demoted { by } = event {
            tracing::info!(peer = %by, "a peer reports that this host is no longer a server");
        }
        let _ = self.inbox.try_send(Input::Peer(event));
    }

    /// Adds a self-introduced member to the directory. Returns when that is done or the loop has exited.
    pub async fn introduce(&self, node: NodeId, member: Member) {
        let _ = self.request(|done| Input::Introduced(Box::new(Introduced { node, member, done }))).await;
    }

    /// Returns the other known servers in the order in which to try them, leader first.
    pub fn servers(&self) -> Vec<NodeId> {
        let leader = *self.leaders.borrow();
        let directory = self.directory.borrow();
        let servers = directory.servers().filter(|(id, _)| *id != self.node);
        let mut servers: Vec<_> = servers.map(|(id, member)| (member.raft != leader, id)).collect();
        servers.sort_unstable();
        servers.into_iter().map(|(_, id)| id).collect()
    }

    /// Proxies an API request to another node.
    ///
    /// # Errors
    /// As [`Transport::proxy_request`].
    pub async fn proxy(&self, to: NodeId, request: ReplayRequest) -> Result<ApiResponse, ProxyError> {
        self.transport.proxy_request(to, request).await
    }

    /// Returns the rows of the snapshot at `position`, if it was announced to node `from`.
    pub async fn snapshot(&self, from: NodeId, position: LogPosition) -> Option<Arc<dyn SnapshotRows>> {
        let peer = self.directory.borrow().get(from)?.raft?;
        self.request(|answer| Input::ServeSnapshot(SnapshotRequest { peer, position, answer })).await.ok()?
    }

    /// Returns whether this node believes that it is the leader.
    pub fn is_leader(&self) -> bool {
        let view = self.view.read();
        view.status.leader.is_some() && view.status.leader == view.status.raft
    }

    /// Transfers leadership to `to`, or by default to the most suitable server, and waits for it to take effect.
    ///
    /// # Errors
    /// Returns a message for the user.
    pub async fn transfer_leadership(&self, to: Option<NodeId>) -> Result<NodeId, String> {
        let mut leaders = self.leaders.clone();
        let raft = self.request(|answer| Input::Transfer { to, answer }).await.map_err(|error| error.to_string())??;
        let leads = tokio::time::timeout(PROPOSAL_TIMEOUT, leaders.wait_for(|leader| *leader == Some(raft))).await;
        let node = self.directory.borrow().node_of(raft);
        match (leads, node) {
            (Ok(Ok(_)), Some(node)) => Ok(node),
            _ => Err(format!(
                "the leadership transfer timed out after {} s, but may still complete; hint: run `blixard status` \
                 to see the current leader",
                PROPOSAL_TIMEOUT.as_secs()
            )),
        }
    }

    /// Requests that the loop transfer leadership and exit.
    pub async fn stop(&self) {
        // A full inbox drains quickly, so this message waits for capacity instead of being dropped.
        let _ = self.inbox.send(Input::Stop).await;
    }

    /// Announces that the agent is about to exit. The loop keeps running until [`Self::stop`].
    pub fn announce_stop(&self) {
        self.is_stopping.send_replace(true);
    }

    /// Waits until [`Self::announce_stop`] has been called.
    pub async fn wait_until_stopping(&self) {
        // This handle holds the sender.
        let _ = self.is_stopping.subscribe().wait_for(|is_stopping| *is_stopping).await;
    }

    /// Sends the input that `input` builds around a response channel, and waits for the response.
    pub(super) async fn request<T>(&self, input: impl FnOnce(oneshot::Sender<T>) -> Input) -> Result<T, ProposeError> {
        let (answer, response) = oneshot::channel();
        self.send(input(answer))?;
        response.await.map_err(|_| ProposeError::Stopped)
    }

    pub(super) fn send(&self, input: Input) -> Result<(), ProposeError> {
        self.inbox.try_send(input).map_err(|error| match error {
            TrySendError::Full(_) => ProposeError::Busy,
            TrySendError::Closed(_) => ProposeError::Stopped,
        })
    }
}
