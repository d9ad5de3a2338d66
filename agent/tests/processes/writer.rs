//! Clients that write continuously, retry until they get a response, and track the expected state.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use blixard_cluster::pki::NodeIdentity;
use blixard_core::command::{Command, CommandResponse, Presence, Reply, Request};
use blixard_core::state::SESSION_WINDOW;
use blixard_core::types::ClientId;
use blixard_proto::api::{Freshness, StatusReply, StatusRequest};
use blixard_testkit::channel::connect;
use blixard_testkit::client;
use blixard_testkit::member::{MAX_WAIT, Member, POLL, credentials, encode, forward};
use blixard_testkit::vm::{put, runner};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tonic::transport::Channel;

/// Maximum number of VMs per client. At the limit, the client's next write removes its oldest VM.
const KEPT: usize = 24;
/// Number of writes between a client's verification reads.
const READ_EVERY: u64 = 20;

/// A group of clients that write until they are stopped.
pub struct Writers {
    tasks: JoinSet<Writer>,
    ending: watch::Sender<bool>,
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
    pub asked_again: u64,
    /// Linearizable reads that returned exactly the acknowledged writes.
    pub reads: u64,
}

/// A client with at most one write in flight.
struct Writer {
    number: u32,
    channels: Vec<Channel>,
    sockets: Vec<PathBuf>,
    /// Index of the server to try first.
    at: usize,
    request: Request,
    /// Log index of the client's last write.
    last: u64,
    /// Sequence numbers of the writes that created the client's existing VMs, oldest first.
    there: VecDeque<u64>,
    shared: Arc<Shared>,
}

impl Writers {
    /// Starts `clients` writers, each of which uses whichever server responds.
    pub fn start(clients: u32, members: &[Member], identity: &NodeIdentity) -> Self {
        let (ending, is_ending) = watch::channel(false);
        let shared = Arc::<Shared>::default();
        let tls = credentials(identity);
        let mut tasks = JoinSet::new();
        for number in 0..clients {
            let client = ClientId(u128::from_be_bytes(blixard_cluster::pki::random()));
            let writer = Writer {
                number,
                channels: members.iter().map(|member| connect(member.address, tls.clone())).collect(),
                sockets: members.iter().map(|member| member.dir.join("run/api.sock")).collect(),
                at: 0,
                request: Request::new(client, 0, 1, SESSION_WINDOW),
                last: 0,
                there: VecDeque::new(),
                shared: shared.clone(),
            };
            tasks.spawn(writer.work(is_ending.clone()));
        }
        Self { tasks, ending, shared }
    }

    pub fn acknowledged(&self) -> u64 {
        *self.shared.acknowledged.borrow()
    }

    /// Waits until `more` additional writes are acknowledged.
    pub async fn acknowledge(&mut self, more: u64) {
        let wanted = self.acknowledged() + more;
        let mut acknowledged = self.shared.acknowledged.subscribe();
        let reached = async { acknowledged.wait_for(|count| *count >= wanted).await.is_ok() };
        tokio::select! {
            reached = tokio::time::timeout(MAX_WAIT, reached) => {
                let seen = self.acknowledged();
                assert_eq!(reached, Ok(true), "waited {MAX_WAIT:?} for {wanted} writes; last seen: {seen}");
            }
            Some(ended) = self.tasks.join_next() => panic!("a client has ended: {:?}", ended.err()),
        }
    }

    /// Stops each client after its current write. Returns the names of the VMs that must exist, and the totals.
    pub async fn end(mut self) -> (BTreeSet<String>, Counts) {
        self.ending.send_replace(true);
        let mut there = BTreeSet::new();
        while let Some(writer) = self.tasks.join_next().await {
            there.extend(writer.expect("a client ends well").names());
        }
        let counts = *self.shared.counts.lock().unwrap();
        (there, counts)
    }
}

impl Writer {
    async fn work(mut self, is_ending: watch::Receiver<bool>) -> Self {
        while !*is_ending.borrow() {
            self.request.sequence += 1;
            let sequence = self.request.sequence;
            let oldest = self.there.front().filter(|_| self.there.len() >= KEPT).copied();
            let command = match oldest {
                Some(oldest) => Command::RemoveVm { name: self.name(oldest).parse().expect("a label") },
                None => put(&self.name(sequence), Some(Presence::Absent)),
            };
            let answer = self.write(&command).await;
            self.check(&command, &answer);
            match oldest {
                Some(_) => drop(self.there.pop_front()),
                None => self.there.push_back(sequence),
            }
            self.request.acknowledged = sequence + 1;
            self.shared.acknowledged.send_modify(|count| *count += 1);
            if sequence.is_multiple_of(READ_EVERY) {
                self.read().await;
            }
        }
        self
    }

    /// Sends the same request to each server in turn until one responds.
    async fn write(&mut self, command: &Command) -> CommandResponse {
        let (begun, mut polls) = (Instant::now(), tokio::time::interval(POLL));
        loop {
            let seen = match forward(&self.channels[self.at], encode(self.request.clone(), command.clone())).await {
                // These clients send only valid requests.
                Ok(answer) => return answer.unwrap_or_else(|why| panic!("a write was refused: {why}")),
                Err(seen) => seen,
            };
            assert!(begun.elapsed() < MAX_WAIT, "{command:?} has no answer; last seen: {seen}");
            self.shared.counts.lock().unwrap().asked_again += 1;
            self.at = (self.at + 1) % self.channels.len();
            if self.at == 0 {
                polls.tick().await;
            }
        }
    }

    /// Asserts that the write was applied once and in order. A command applied twice would be rejected.
    fn check(&mut self, command: &Command, answer: &CommandResponse) {
        let own = (self.number, self.request.sequence);
        assert_eq!(answer.reply, Reply::Done, "{own:?} at {}: {command:?}", answer.index);
        assert!(answer.index > self.last, "{own:?} at {}, after a write at {}", answer.index, self.last);
        self.last = answer.index;
        self.request.until = answer.index + SESSION_WINDOW;
        let other = self.shared.entries.lock().unwrap().insert(answer.index, own);
        assert_eq!(other, None, "{own:?} and another write have the same log entry {}", answer.index);
    }

    /// Performs a linearizable read on any available server and asserts that it matches the acknowledged writes.
    async fn read(&mut self) {
        let (begun, mut polls) = (Instant::now(), tokio::time::interval(POLL));
        let status = loop {
            let seen = match confirmed(&self.sockets[self.at]).await {
                Ok(status) => break status,
                Err(seen) => seen,
            };
            assert!(begun.elapsed() < MAX_WAIT, "nobody confirms a read; last seen: {seen}");
            self.at = (self.at + 1) % self.sockets.len();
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
        self.there.iter().map(|sequence| self.name(*sequence)).collect()
    }
}

/// Returns the status from a linearizable read, or the reason the read failed.
async fn confirmed(socket: &Path) -> Result<StatusReply, String> {
    let mut client = client::connect(socket).await.map_err(|error| blixard_sys::error_chain(&error))?;
    let request = StatusRequest { freshness: Freshness::Linearizable.into() };
    let status = client.status(request).await.map_err(|status| status.message().to_owned())?.into_inner();
    let is_confirmed = status.cluster.as_ref().is_some_and(|cluster| cluster.confirmed);
    if is_confirmed { Ok(status) } else { Err("no quorum confirms it".to_owned()) }
}

/// Returns the names of the VMs in `status`, asserting that each has the runner it was created with.
pub fn names(status: &StatusReply) -> impl Iterator<Item = &str> {
    status.instances.iter().map(|instance| {
        assert_eq!(instance.runner, runner(&instance.vm), "{instance:?}");
        instance.vm.as_str()
    })
}
