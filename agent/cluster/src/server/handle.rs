//! The node, as the rest of the agent holds it: for reads and news, and to pass on messages from other nodes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use blixard_core::driver::{Message, Position};
use blixard_core::lease::margin::Margins;
use blixard_core::state::State;
use blixard_core::types::{Level, NodeId, RaftId};
use blixard_core::upgrade::{Agent, Outlook};
use tokio::sync::mpsc::Sender;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

use super::heartbeat_relay::Serving;
use super::leases::Renewed;
use super::local_view::{Shared, Standing};
use super::proposals::{Client, PATIENCE, ProposeError};
use super::snapshot::Serve;
use super::{Common, Input, Introduced, News, Waiting};
use crate::transport::{ApiResponse, Certificate, Directory, HeldRequest, Member, PassError, SnapshotRows, Transport};

/// The way to a node's loop. It is cheap to clone, and all clones reach the same node.
#[derive(Clone)]
pub struct Handle {
    node: NodeId,
    understands: Level,
    inbox: Sender<Input>,
    known: Shared,
    revisions: watch::Receiver<u64>,
    assignments: watch::Receiver<u64>,
    pub(super) leaders: watch::Receiver<Option<RaftId>>,
    pub(super) followed: watch::Receiver<Option<NodeId>>,
    pub(crate) renewed: watch::Sender<Renewed>,
    pub(super) agent: watch::Sender<Agent>,
    pub(super) outlook: watch::Sender<Option<Outlook>>,
    pub(super) straying: watch::Sender<Vec<NodeId>>,
    margins: watch::Sender<Margins>,
    pub(super) transport: Arc<Transport>,
    pub(super) directory: watch::Receiver<Arc<Directory>>,
    pub(super) client: Arc<Client>,
    pub(super) applied: Arc<AtomicU64>,
    /// Nothing on a node that is no server.
    pub(super) serving: Option<Serving>,
}

impl Handle {
    pub(crate) fn new(
        common: &Common,
        inbox: Sender<Input>,
        known: Shared,
        news: &News,
        serving: Option<Serving>,
    ) -> Self {
        news.agent.send_replace(Agent { understands: common.understands, awaits: None });
        Self {
            node: common.node,
            understands: common.understands,
            serving,
            inbox,
            known,
            revisions: news.revision.subscribe(),
            assignments: news.assignment.subscribe(),
            leaders: news.leader.subscribe(),
            followed: news.followed.subscribe(),
            renewed: news.renewed.clone(),
            agent: news.agent.clone(),
            outlook: news.outlook.clone(),
            straying: news.straying.clone(),
            margins: watch::Sender::default(),
            transport: common.transport.clone(),
            directory: common.directory.subscribe(),
            client: Arc::new(Client::new(common.client)),
            applied: Arc::default(),
        }
    }

    /// The index of the last applied entry, which the loop updates.
    pub(crate) fn applied(&self) -> Arc<AtomicU64> {
        self.applied.clone()
    }

    pub fn node(&self) -> NodeId {
        self.node
    }

    /// The newest level that this agent understands.
    pub fn understands(&self) -> Level {
        self.understands
    }

    /// The reason why this node can't reach a member, for each such member.
    pub(super) fn faults(&self) -> BTreeMap<NodeId, String> {
        self.transport.faults()
    }

    /// The certificate that this node shows.
    pub fn certificate(&self) -> Option<Certificate> {
        self.transport.certificate()
    }

    /// The margins of this node's lease, which its keeper notes.
    pub fn margins(&self) -> &watch::Sender<Margins> {
        &self.margins
    }

    pub fn transport(&self) -> &Transport {
        &self.transport
    }

    /// Reads the state of this node. Nothing is applied meanwhile, and `read` must not read again.
    ///
    /// # Errors
    /// `Stopped`.
    pub fn read<T>(&self, read: impl FnOnce(&State, &Standing) -> T) -> Result<T, ProposeError> {
        let known = self.known.look();
        if known.has_ended { Err(ProposeError::Stopped) } else { Ok(read(&known.state, &known.standing)) }
    }

    /// Whether the loop still takes input; waits for its answer as long as it takes.
    pub async fn responds(&self) -> bool {
        let (answer, answered) = oneshot::channel();
        self.send(Input::Respond(answer)).is_ok() && answered.await.is_ok()
    }

    /// Returns once this node has applied everything that was acknowledged anywhere before the call (a `ReadIndex`).
    ///
    /// # Errors
    /// `NotConfirmed` after [`PATIENCE`] without a quorum.
    pub async fn barrier(&self) -> Result<(), ProposeError> {
        let (answer, answered) = oneshot::channel();
        self.send(Input::Barrier(Waiting { deadline: (Instant::now() + PATIENCE).into_std(), answer }))?;
        match answered.await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) => Err(ProposeError::NotConfirmed { seconds: PATIENCE.as_secs(), way_out: self.way_out() }),
            Err(_) => Err(ProposeError::Stopped),
        }
    }

    /// Returns once this node's state holds the cluster: at once after a restart, soon after founding or joining.
    ///
    /// # Errors
    /// `Stopped`.
    pub async fn founded(&self) -> Result<(), ProposeError> {
        let mut changes = self.changes();
        while !self.read(|state, _| state.cluster().is_some())? {
            changes.changed().await.map_err(|_| ProposeError::Stopped)?;
        }
        Ok(())
    }

    /// A number that grows whenever the state, the leader or the servers have changed.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.revisions.clone()
    }

    /// A number that grows whenever what is placed on this node has changed.
    pub fn assignments(&self) -> watch::Receiver<u64> {
        self.assignments.clone()
    }

    /// Raft's messages from another node; dropped when the inbox is full, since raft sends them again.
    pub fn step(&self, messages: Vec<Message>) {
        if self.inbox.try_send(Input::Step(messages)).is_err() {
            tracing::debug!("messages were dropped: the inbox is full");
        }
    }

    pub fn unreachable(&self, peer: RaftId) {
        // Only a hint: raft finds out by itself.
        let _ = self.inbox.try_send(Input::Unreachable(peer));
    }

    pub fn called(&self) {
        // Only to be faster: the next heartbeat is due soon.
        let _ = self.inbox.try_send(Input::Called);
    }

    /// Has a member that introduces itself entered into the directory. Returns once that is done, or the loop has
    /// ended.
    pub async fn introduce(&self, node: NodeId, member: Member) {
        let (done, is_done) = oneshot::channel();
        if self.send(Input::Introduced(Box::new(Introduced { node, member, done }))).is_ok() {
            // The loop may end instead.
            let _ = is_done.await;
        }
    }

    /// A member says that this node was removed from the cluster.
    pub fn removed(&self, by: NodeId) {
        // The member says it again.
        let _ = self.inbox.try_send(Input::Removed { by });
    }

    /// A member says that this node is no server any more.
    pub fn dismissed(&self, by: NodeId) {
        tracing::info!(peer = %by, "another node says that this one is no server any more");
        // The member says it again.
        let _ = self.inbox.try_send(Input::Dismissed);
    }

    /// A member says that another process speaks for this node, and that both run.
    pub fn superseded(&self, by: NodeId) {
        // The member says it again.
        let _ = self.inbox.try_send(Input::Superseded { by });
    }

    /// The servers that this node knows, in the order in which they are to be asked: the leader first.
    pub fn servers(&self) -> Vec<NodeId> {
        let leader = *self.leaders.borrow();
        let directory = self.directory.borrow();
        let servers = directory.servers().filter(|(id, _)| *id != self.node);
        let mut servers: Vec<_> = servers.map(|(id, member)| (member.raft != leader, id)).collect();
        servers.sort_unstable();
        servers.into_iter().map(|(_, id)| id).collect()
    }

    /// The answer of another node's API.
    ///
    /// # Errors
    /// As [`Transport::pass_on`].
    pub async fn pass_on(&self, to: NodeId, question: HeldRequest) -> Result<ApiResponse, PassError> {
        self.transport.pass_on(to, question).await
    }

    /// The rows of the snapshot at this position, if it was announced to node `from`.
    pub async fn snapshot(&self, from: NodeId, position: Position) -> Option<Arc<dyn SnapshotRows>> {
        let peer = self.directory.borrow().get(from)?.raft?;
        let (answer, answered) = oneshot::channel();
        self.send(Input::Serve(Serve { peer, position, answer })).ok()?;
        answered.await.ok()?
    }

    /// Whether this node leads, as far as it knows.
    pub fn leads(&self) -> bool {
        let known = self.known.look();
        known.standing.leader.is_some() && known.standing.leader == known.standing.raft
    }

    /// Hands leadership to a node, or to the one that lacks least; returns once that one leads.
    ///
    /// # Errors
    /// Why it isn't so, for a person to read.
    pub async fn transfer(&self, to: Option<NodeId>) -> Result<NodeId, String> {
        let mut leaders = self.leaders.clone();
        let (answer, answered) = oneshot::channel();
        self.send(Input::Transfer { to, answer }).map_err(|error| error.to_string())?;
        let raft = answered.await.map_err(|_| ProposeError::Stopped.to_string())??;
        let leads = tokio::time::timeout(PATIENCE, leaders.wait_for(|leader| *leader == Some(raft))).await;
        let node = self.directory.borrow().node_of(raft);
        match (leads, node) {
            (Ok(Ok(_)), Some(node)) => Ok(node),
            _ => Err(format!(
                "the other server hasn't taken the lead within {} s, and may still do so: `blixard status` shows which \
                 one leads",
                PATIENCE.as_secs()
            )),
        }
    }

    /// Asks the loop to hand leadership over and end.
    pub async fn stop(&self) {
        // A full inbox empties soon: this is the one message that waits for its place.
        let _ = self.inbox.send(Input::Stop).await;
    }

    pub(super) fn send(&self, input: Input) -> Result<(), ProposeError> {
        self.inbox.try_send(input).map_err(|error| match error {
            TrySendError::Full(_) => ProposeError::Busy,
            TrySendError::Closed(_) => ProposeError::Stopped,
        })
    }
}
