//! Load generators: closed-loop clients, and clients that retry until they succeed.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use blixard_testkit::machine_load::{pause, percentile};
use blixard_testkit::member::MAX_WAIT;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::cluster::{Client, Cluster};

/// Number of keys that are written repeatedly.
pub const KEYS: u32 = 10_000;
/// Size of one write: etcd's value, or Blixard's whole command.
pub const BYTES: usize = 256;
/// How long clients write before measurement starts.
pub const WARM_UP: Duration = Duration::from_millis(500);
/// Request timeout while members stop and start.
pub const REQUEST_TIMEOUT: Duration = Duration::from_millis(50);
pub const RETRY_INTERVAL: Duration = Duration::from_millis(2);

/// The timing of a completed request.
#[derive(Clone, Copy, Debug)]
pub struct Completion {
    pub started: Instant,
    pub at: Instant,
}

/// Throughput and latency.
#[derive(Clone, Debug)]
pub struct Sample {
    pub per_second: f64,
    pub p50: Duration,
    pub p99: Duration,
}

impl Sample {
    /// Summarises the requests that started and completed between `begin` and `end`.
    pub fn between(completed: &[Completion], begin: Instant, end: Instant) -> Self {
        let counts = completed.iter().filter(|one| one.started >= begin && one.at <= end);
        let mut latencies: Vec<_> = counts.map(|one| one.at - one.started).collect();
        assert!(!latencies.is_empty(), "no response within {:?}", end - begin);
        latencies.sort_unstable();
        Self {
            per_second: latencies.len() as f64 / (end - begin).as_secs_f64(),
            p50: percentile(&latencies, 50),
            p99: percentile(&latencies, 99),
        }
    }
}

/// Clients that write keys in sequence. A failed write panics.
pub struct Load {
    clients: JoinSet<Vec<Completion>>,
    stop: Arc<AtomicBool>,
}

impl Load {
    pub fn start<C: Client>(clients: Vec<C>) -> Self {
        let next = Arc::new(AtomicU32::new(0));
        let stop = Arc::new(AtomicBool::new(false));
        let clients = clients.into_iter().map(|mut client| {
            let next = next.clone();
            let stop = stop.clone();
            async move {
                let mut completed = Vec::new();
                while !stop.load(Ordering::Relaxed) {
                    let started = Instant::now();
                    let key = next.fetch_add(1, Ordering::Relaxed) % KEYS;
                    client.write(key).await.unwrap_or_else(|error| panic!("a write failed: {error}"));
                    completed.push(Completion { started, at: Instant::now() });
                }
                completed
            }
        });
        Self { clients: clients.collect(), stop }
    }

    /// Stops the clients and returns all completed requests.
    pub async fn end(self) -> Vec<Completion> {
        self.stop.store(true, Ordering::Relaxed);
        self.clients.join_all().await.concat()
    }
}

/// Writes for `duration`. Returns the summary and the number of writes, including the warm-up.
pub async fn run<C: Client>(clients: Vec<C>, duration: Duration) -> (Sample, usize) {
    let load = Load::start(clients);
    let begin = Instant::now() + WARM_UP;
    pause(WARM_UP + duration).await;
    let completed = load.end().await;
    (Sample::between(&completed, begin, begin + duration), completed.len())
}

/// Writes each key once, stopping at the first failure. All keys below the returned one are written.
pub async fn fill<C: Client>(clients: Vec<C>, keys: Range<u32>) -> u32 {
    let next = Arc::new(AtomicU32::new(keys.start));
    let unwritten = Arc::new(AtomicU32::new(keys.end));
    let clients = clients.into_iter().map(|mut client| {
        let next = next.clone();
        let unwritten = unwritten.clone();
        async move {
            loop {
                let key = next.fetch_add(1, Ordering::Relaxed);
                if key >= unwritten.load(Ordering::Relaxed) {
                    return;
                }
                if client.write(key).await.is_err() {
                    unwritten.fetch_min(key, Ordering::Relaxed);
                }
            }
        }
    });
    clients.collect::<JoinSet<()>>().join_all().await;
    unwritten.load(Ordering::Relaxed)
}

/// Reads keys in sequence with one client for `duration`.
pub async fn read<C: Client>(mut client: C, keys: Range<u32>, duration: Duration) -> Sample {
    let begin = Instant::now() + WARM_UP;
    let mut completed = Vec::new();
    for key in keys.cycle() {
        let started = Instant::now();
        if started > begin + duration {
            break;
        }
        assert_eq!(client.read(key).await, Ok(true), "VM {key} was written");
        completed.push(Completion { started, at: Instant::now() });
    }
    Sample::between(&completed, begin, begin + duration)
}

/// One client per member that writes continuously and retries on every error.
pub struct RetryingClients {
    completions: mpsc::UnboundedReceiver<Completion>,
    _clients: JoinSet<()>,
}

impl RetryingClients {
    /// Starts the clients with the given request timeout.
    pub fn start<C: Cluster>(cluster: &mut C, timeout: Duration) -> Self {
        let (sender, completions) = mpsc::unbounded_channel();
        let clients = (0..cluster.processes().count()).zip(0..).map(|(member, key)| {
            let sender = sender.clone();
            let mut client = cluster.client(member);
            async move {
                loop {
                    let started = Instant::now();
                    match tokio::time::timeout(timeout, client.write(key)).await {
                        Ok(Ok(())) => _ = sender.send(Completion { started, at: Instant::now() }),
                        Ok(Err(_)) | Err(_) => pause(RETRY_INTERVAL).await,
                    }
                }
            }
        });
        Self { _clients: clients.collect(), completions }
    }

    /// Returns the completion time of the first write that started after `event`.
    pub async fn first_after(&mut self, event: Instant) -> Instant {
        loop {
            let Completion { started, at } = self.next().await;
            if started >= event {
                return at;
            }
        }
    }

    /// Returns the longest time without a completed write, from `event` until `longer` from now.
    pub async fn longest_gap(&mut self, event: Instant, longer: Duration) -> Duration {
        let end = Instant::now() + longer;
        let mut last = event;
        let mut longest = Duration::ZERO;
        while last < end {
            let Completion { at, .. } = self.next().await;
            longest = longest.max(at.saturating_duration_since(last));
            last = last.max(at);
        }
        longest
    }

    async fn next(&mut self) -> Completion {
        let completed = tokio::time::timeout(MAX_WAIT, self.completions.recv()).await;
        completed.expect("writes succeed again").expect("the clients are running")
    }

    /// Returns the number of writes completed since the previous call.
    pub fn count(&mut self) -> usize {
        std::iter::from_fn(|| self.completions.try_recv().ok()).count()
    }
}
