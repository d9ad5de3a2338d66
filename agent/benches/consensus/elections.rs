//! Spurious leader elections on an overloaded machine.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use blixard_testkit::bench_report::Samples;
use blixard_testkit::machine_load::pause;

use crate::Part;
use crate::beside::Row;
use crate::cluster::{Cluster, Setup};
use crate::load::RetryingClients;

/// Number of busy-looping threads per CPU.
const HOGS: usize = 4;
/// Timeout for each write.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
const SLOW: Duration = Duration::from_millis(20);

pub struct Elections {
    pub duration: Duration,
}

impl Elections {
    const CHANGES: &str = "term changes";
    const WRITES: &str = "concurrent writes";
}

impl Part for Elections {
    fn title(&self) -> String {
        format!(
            "{:?} with {HOGS} busy loops per CPU, every fsync delayed by {SLOW:?}, each system's defaults",
            self.duration
        )
    }

    fn rows(&self) -> Vec<Row> {
        vec![Row::versus_etcd(Self::CHANGES, "total"), Row::versus_etcd(Self::WRITES, "per second")]
    }

    fn setup(&self) -> Setup {
        Setup { slow: Some(SLOW) }
    }

    async fn run<C: Cluster>(&self, cluster: &mut C) -> Samples {
        let mut clients = RetryingClients::start(cluster, WRITE_TIMEOUT);
        let before = cluster.term().await;
        let hogs = Hogs::start();
        clients.count();
        pause(self.duration).await;
        let writes = clients.count();
        drop(hogs);
        let mut samples = Samples::default();
        samples.add(Self::CHANGES, (cluster.term().await - before) as f64);
        samples.add(Self::WRITES, writes as f64 / self.duration.as_secs_f64());
        samples
    }
}

/// Busy-looping threads that stop when this is dropped.
struct Hogs(Arc<AtomicBool>);

impl Hogs {
    fn start() -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let processors = std::thread::available_parallelism().expect("the CPU count is available").get();
        for _ in 0..HOGS * processors {
            let stop = stop.clone();
            std::thread::spawn(move || while !stop.load(Ordering::Relaxed) {});
        }
        Self(stop)
    }
}

impl Drop for Hogs {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}
