//! The operations common to both systems, used by every part of the benchmark.

use std::ops::Range;
use std::path::Path;
use std::time::{Duration, Instant};

use blixard_testkit::machine_load::pause;
use blixard_testkit::member::MAX_WAIT;
use blixard_testkit::process::Process;
use rustix::process::Pid;

use crate::load::{REQUEST_TIMEOUT, RETRY_INTERVAL, fill};

/// Member names, including those of members that join later.
pub const NAMES: [&str; 5] = ["alpha", "beta", "gamma", "delta", "epsilon"];

/// The settings with which members are started.
#[derive(Clone, Copy, Default)]
pub struct Setup {
    /// Delay added to every fsync.
    pub slow: Option<Duration>,
}

/// A cluster of either system: three members, plus those that join.
pub trait Cluster: Sized {
    type Client: Client;

    /// Starts a new cluster and waits for a leader.
    async fn start(dir: &Path, setup: Setup) -> Self;

    /// Returns each member's process in member order, or `None` for a stopped member.
    fn processes(&mut self) -> impl Iterator<Item = &mut Option<Process>>;

    fn start_member(&mut self, member: usize);

    /// Waits for a leader and returns its index.
    async fn leader(&self) -> usize;

    async fn term(&self) -> u64;

    /// Returns `clients` clients of one member, sharing `connections` connections.
    fn clients(&self, member: usize, clients: usize, connections: usize) -> Vec<Self::Client>;

    /// Declares `count` VMs as fast as possible and returns the time taken. A new `revision` changes every VM.
    async fn declare(&self, clients: Vec<Self::Client>, count: u32, revision: u32) -> Duration;

    /// Starts a new, empty member. Returns its index and start time.
    async fn join(&mut self) -> (usize, Instant);

    /// Returns one client of a member.
    fn client(&self, member: usize) -> Self::Client {
        self.clients(member, 1, 1).pop().expect("one client was requested")
    }

    /// Returns `clients` clients of the leader, sharing `connections` connections.
    async fn writers(&self, clients: usize, connections: usize) -> Vec<Self::Client> {
        self.clients(self.leader().await, clients, connections)
    }

    /// Writes the VMs with these keys, following leader changes.
    async fn fill(&self, mut keys: Range<u32>) {
        while !keys.is_empty() {
            keys.start = fill(self.writers(64, 8).await, keys.clone()).await;
        }
    }

    /// Waits until `member` has the VM with this key locally.
    async fn wait_for_key(&self, member: usize, key: u32) {
        let started = Instant::now();
        let mut client = self.client(member);
        loop {
            let seen = tokio::time::timeout(REQUEST_TIMEOUT, client.read(key)).await;
            if matches!(seen, Ok(Ok(true))) {
                return;
            }
            assert!(started.elapsed() < MAX_WAIT, "member {member} has no VM {key}; last response: {seen:?}");
            pause(RETRY_INTERVAL).await;
        }
    }

    fn process(&mut self, member: usize) -> &mut Option<Process> {
        self.processes().nth(member).expect("the member exists")
    }

    fn pid(&mut self, member: usize) -> Pid {
        self.process(member).as_ref().expect("the member is running").pid()
    }

    fn kill(&mut self, member: usize) {
        *self.process(member) = None;
    }

    fn stop(&mut self, member: usize) {
        self.process(member).take().expect("the member is running").stop();
    }
}

/// A client of one member, with one request in flight at a time.
pub trait Client: Send + 'static {
    /// Returns once the write is durable on a quorum and applied.
    fn write(&mut self, key: u32) -> impl Future<Output = Result<(), String>> + Send;

    /// Returns whether the member has the key, using a stale read.
    fn read(&mut self, key: u32) -> impl Future<Output = Result<bool, String>> + Send;
}
