//! Clients that write continuously, retry until they get a response, and track the expected state.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use blixard_cluster::pki::NodeIdentity;
use blixard_core::state::SESSION_WINDOW;
use blixard_model::command::{Command, CommandResponse, Presence, Reply, RequestIdentity};
use blixard_model::types::ClientId;
use blixard_proto::api::StatusReply;
use blixard_testkit::channel::connect;
use blixard_testkit::client;
use blixard_testkit::member::{MAX_WAIT, Member, POLL, credentials, encode, forward};
use blixard_testkit::vm::{put, runner};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tonic::transport::Channel;

/// Maximum number of VMs per client. At the limit, the client's next write removes its oldest VM.
const MAX_VMS: usize = 24;
/// Number of writes between a client's verification reads.
const WRITES_PER_READ: u64 = 20;

/// A group of clients that write until they are stopped.
pub struct Writers {
    tasks: JoinSet<Writer>,
    stopping: watch::Sender<bool>,
    shared: Arc<Shared>,
}

/// State shared by all clients.
#[derive(Default)]
struct Shared {
    acknowledged: watch::Sender<u64>,
    /// The client number and sequence number of the write at each log index. No two writes may share an index.
    entries: Mutex<BTreeMap<u64, (u32, u64)>>,
    counts: Mutex<Counts>,
}

/// Totals across all clients.
#[derive(Default, Clone, Copy, Debug)]
pub struct Counts {
    /// Attempts that failed or had an unknown outcome, after which the same request was sent again.
    pub retries: u64,
    /// Linearizable reads that returned exactly the acknowledged writes.
    pub reads: u64,
}

/// A client with at most one write in flight.
struct Writer {
    number: u32,
    channels: Vec<Channel>,
    sockets: Vec<PathBuf>,
    /// Index of the server to try first.
    server: usize,
    request: RequestIdentity,
    /// Log index of the client's last write.
    last_index: u64,
    /// Sequence numbers of the writes that created the client's existing VMs, oldest first.
    vms: VecDeque<u64>,
    shared: Arc<Shared>,
}

impl Writers {
    /// Starts `clients` writers, each of which uses whichever server responds.
    pub fn start(clients: u32, members: &[Member], identity: &NodeIdentity) -> Self {
        let (ending, is_stopping) = watch::channel(false);
        let shared = Arc::<Shared>::default();
        let tls = credentials(identity);
        let mut tasks = JoinSet::new();
        for number in 0..clients {
            let client = ClientId(u128::from_be_bytes(blixard_cluster::pki::random()));
            let writer = Writer {
                number,
                channels: members.iter().map(|member| connect(member.address, tls.clone())).collect(),
                sockets: members.iter().map(|member| member.dir.join("run/api.sock")).collect(),
                server: 0,
                request: RequestIdentity::new(client, 0, 1, SESSION_WINDOW),
                last_index: 0,
                vms: VecDeque::new(),
                shared: shared.clone(),
            };
            tasks.spawn(writer.run(is_stopping.clone()));
        }
        Self { tasks, stopping: ending, shared }
    }

    pub fn acknowledged(&self) -> u64 {
        *self.shared.acknowledged.borrow()
    }

    /// Waits until `more` additional writes are acknowledged.
    pub async fn wait_for_writes(&mut self, more: u64) {
        let wanted = self.acknowledged() + more;
        let mut acknowledged = self.shared.acknowledged.subscribe();
        let reached = async { acknowledged.wait_for(|count| *count >= wanted).await.is_ok() };
        tokio::select! {
            reached = tokio::time::timeout(MAX_WAIT, reached) => {
                let seen = self.acknowledged();
                assert_eq!(reached, Ok(true), "waited {MAX_WAIT:?} for {wanted} writes; last seen: {seen}");
            }
            Some(ended) = self.tasks.join_next() => panic!("a client has exited: {:?}", ended.err()),
        }
    }

    /// Stops each client after its current write. Returns the names of the VMs that must exist, and the totals.
    pub async fn stop(mut self) -> (BTreeSet<String>, Counts) {
        self.stopping.send_replace(true);
        let mut expected = BTreeSet::new();
        while let Some(writer) = self.tasks.join_next().await {
            expected.extend(writer.expect("a client exits cleanly").names());
        }
        let counts = *self.shared.counts.lock().unwrap();
        (expected, counts)
    }
}

impl Writer {
    async fn run(mut self, is_stopping: watch::Receiver<bool>) -> Self {
        while !*is_stopping.borrow() {
            self.request.sequence += 1;
            let sequence = self.request.sequence;
            let oldest = if self.vms.len() >= MAX_VMS { self.vms.front().copied() } else { None };
            let command = match oldest {
                Some(oldest) => Command::RemoveVm { name: self.name(oldest).parse().expect("a label") },
                None => put(&self.name(sequence), Some(Presence::Absent)),
            };
            let answer = self.write(&command).await;
            self.check(&command, &answer);
            match oldest {
                Some(_) => drop(self.vms.pop_front()),
                None => self.vms.push_back(sequence),
            }
            self.request.acknowledged = sequence + 1;
            self.shared.acknowledged.send_modify(|count| *count += 1);
            if sequence.is_multiple_of(WRITES_PER_READ) {
                self.read().await;
            }
        }
        self
    }

    /// Sends the same request to each server in turn until one responds.
    async fn write(&mut self, command: &Command) -> CommandResponse {
        let started = Instant::now();
        let mut polls = tokio::time::interval(POLL);
        loop {
            let seen = match forward(&self.channels[self.server], encode(self.request.clone(), command.clone())).await {
                // These clients send only valid requests.
                Ok(answer) => return answer.unwrap_or_else(|why| panic!("a write was refused: {why}")),
                Err(seen) => seen,
            };
            assert!(started.elapsed() < MAX_WAIT, "no response to {command:?}; last seen: {seen}");
            self.shared.counts.lock().unwrap().retries += 1;
            self.server = (self.server + 1) % self.channels.len();
            if self.server == 0 {
                polls.tick().await;
            }
        }
    }

    /// Asserts that the write was applied once and in order. A command applied twice would be rejected.
    fn check(&mut self, command: &Command, answer: &CommandResponse) {
        let own = (self.number, self.request.sequence);
        assert_eq!(answer.reply, Reply::Done, "{own:?} at {}: {command:?}", answer.index);
        assert!(answer.index > self.last_index, "{own:?} at {}, after a write at {}", answer.index, self.last_index);
        self.last_index = answer.index;
        self.request.until = answer.index + SESSION_WINDOW;
        let other = self.shared.entries.lock().unwrap().insert(answer.index, own);
        assert_eq!(other, None, "{own:?} and another write have the same log entry {}", answer.index);
    }

    /// Performs a linearizable read on any available server and asserts that it matches the acknowledged writes.
    async fn read(&mut self) {
        let started = Instant::now();
        let mut polls = tokio::time::interval(POLL);
        let status = loop {
            let seen = match linearizable_status(&self.sockets[self.server]).await {
                Ok(status) => break status,
                Err(seen) => seen,
            };
            assert!(started.elapsed() < MAX_WAIT, "no read was confirmed; last seen: {seen}");
            self.server = (self.server + 1) % self.sockets.len();
            polls.tick().await;
        };
        let own = format!("c{}-", self.number);
        let found: BTreeSet<_> = names(&status).filter(|name| name.starts_with(&own)).map(str::to_owned).collect();
        assert_eq!(found, self.names(), "client {} after its write {}", self.number, self.request.sequence);
        self.shared.counts.lock().unwrap().reads += 1;
    }

    fn name(&self, sequence: u64) -> String {
        format!("c{}-{sequence}", self.number)
    }

    fn names(&self) -> BTreeSet<String> {
        self.vms.iter().map(|sequence| self.name(*sequence)).collect()
    }
}

/// Returns the status from a linearizable read, or the reason the read failed.
async fn linearizable_status(socket: &Path) -> Result<StatusReply, String> {
    let status = client::status(socket).await?;
    let is_confirmed = status.cluster.as_ref().is_some_and(|cluster| cluster.confirmed);
    if is_confirmed { Ok(status) } else { Err("no quorum confirmed the status".to_owned()) }
}

/// Returns the names of the VMs in `status`, asserting that each has the runner it was created with.
pub fn names(status: &StatusReply) -> impl Iterator<Item = &str> {
    status.instances.iter().map(|instance| {
        assert_eq!(instance.runner, runner(&instance.vm), "{instance:?}");
        instance.vm.as_str()
    })
}
