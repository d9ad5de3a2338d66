//! What this host's relay is doing, and the problems that only this host knows of: writes that wait, and unclean copies.

use std::time::{Duration, Instant};

use blixard_host::run_dir::RunDir;
use blixard_host::{migration, relay};
use blixard_proto::api::{CopyProgress, MemoryProgress, Problem, RelayStatus};
use blixard_proto::problem::{ProblemCode, Subject};

use super::PROGRESS_INTERVAL;
use crate::api::handlers::host_reports::MAX_ENTRIES;

/// What it means that a copy is unclean.
pub const UNCLEAN_COPY: &str = "a power loss or a disk error may have cost it any of its last writes, even flushed ones, \
    so its file systems and databases may be corrupt";
/// Maximum length of a relay's error in a report.
const MAX_ERROR_CHARS: usize = 1000;

/// Returns the relay's statuses. If there are too many, those of idle copies are left out first.
pub fn statuses(run_dir: &RunDir) -> Vec<RelayStatus> {
    let migrations = migration::statuses(run_dir);
    let mut statuses = relay::statuses(run_dir);
    for id in migrations.keys() {
        statuses.entry(id.clone()).or_default();
    }
    let memory = |migration::MigrationProgress { remaining_bytes, total_bytes, sent_bytes, throttle_percent }| {
        MemoryProgress { remaining_bytes, total_bytes, sent_bytes, throttle_percent }
    };
    let statuses = statuses.into_iter().map(|(id, status)| RelayStatus {
        instance: id.to_string(),
        memory: migrations.get(&id).and_then(|migration| migration.progress).map(memory),
        progress: status.progress.map(|relay::ReplicationProgress { remaining_bytes, total_bytes }| CopyProgress {
            remaining_bytes,
            total_bytes,
        }),
        sent_bytes: status.sent_bytes,
        writes_wait: status.writes_wait,
        error: status.error.unwrap_or_default().chars().take(MAX_ERROR_CHARS).collect(),
        damage: status.damage.unwrap_or_default().chars().take(MAX_ERROR_CHARS).collect(),
        unclean: status.is_unclean,
    });
    let mut statuses: Vec<_> = statuses.collect();
    statuses.sort_by_key(|status| {
        let is_at_risk = status.writes_wait || status.unclean || !status.damage.is_empty();
        (!is_at_risk, status.memory.is_none(), status.progress.is_none(), status.error.is_empty())
    });
    statuses.truncate(MAX_ENTRIES);
    statuses
}

/// Returns once the statuses differ from `known`, or after `timeout`. This costs less than a whole report.
pub async fn changed(run_dir: &RunDir, known: &[RelayStatus], timeout: Duration) {
    let began = Instant::now();
    loop {
        tokio::time::sleep(PROGRESS_INTERVAL).await;
        if began.elapsed() >= timeout || statuses(run_dir) != known {
            return;
        }
    }
}

pub fn problems(host: &str, statuses: &[RelayStatus]) -> Vec<Problem> {
    let problem = |RelayStatus { instance, .. }: &RelayStatus| {
        Problem::new(
            ProblemCode::WritesWaiting,
            Subject::Instance(instance),
            format!("the writes of {instance} on {host} wait, because neither its standby nor a quorum responds"),
            "start its standby or a majority of the servers, and check the network; the writes then continue. An \
             unreachable host may still be running: if a majority is permanently lost, power those hosts off first, then \
             stop the agent on a remaining server and run `blixard cluster recover` there",
        )
    };
    let unclean = |RelayStatus { instance, .. }: &RelayStatus| {
        Problem::new(
            ProblemCode::CopyUnclean,
            Subject::Instance(instance),
            format!("the copy of {instance} on {host} is unclean: {UNCLEAN_COPY}"),
            "wait for its resync; accept it only if the primary's volumes are lost and no backup is recent enough",
        )
    };
    let waiting = statuses.iter().filter(|status| status.writes_wait).map(problem);
    waiting.chain(statuses.iter().filter(|status| status.unclean).map(unclean)).collect()
}
