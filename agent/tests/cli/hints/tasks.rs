//! The hints of stuck tasks.

use blixard_core::state::MAX_QUEUED_RUNS;
use blixard_proto::api as proto;

use super::follow_hint;
use crate::agent_commands::Fixture;
use crate::copies::cluster::{ALPHA, Cluster, GAMMA};

fn task_in(zone: &str) -> proto::RunTaskRequest {
    proto::RunTaskRequest {
        title: "nightly".to_owned(),
        command: vec!["/bin/endless".to_owned()],
        cpus: 1,
        memory_mib: 1,
        requires: [("zone".to_owned(), zone.to_owned())].into(),
        ..<_>::default()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_run_that_fits_nowhere_or_blocks_a_full_queue_is_cancelled() {
    for (zone, runs) in [("misspelt", 1), ("a", MAX_QUEUED_RUNS + 1)] {
        let fixture = Fixture::start().await;
        let mut client = fixture.agent.client().await;
        for last in (0..).take(runs) {
            let due = Some(proto::Due { at: last + 1, last, waits: true, calendar: String::new() });
            client.run_task(proto::RunTaskRequest { due, ..task_in(zone) }).await.unwrap();
        }
        follow_hint(&fixture.host, "task-stuck", "task cancel").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_task_is_retried_once_its_host_is_confirmed_dead() {
    let mut cluster = Cluster::start(1).await;
    assert_eq!(cluster.run("node cordon beta").await.code, 0);
    let task = proto::RunTaskRequest { retries: 1, ..task_in("a") };
    cluster.hosts[GAMMA].api().client().await.run_task(task).await.unwrap();
    cluster.until("task show nightly", "running alpha").await;
    assert_eq!(cluster.run("node uncordon beta").await.code, 0);
    cluster.stop(ALPHA).await;
    follow_hint(&cluster.hosts[GAMMA], "task-stuck", "node confirm-dead").await;
    cluster.until("task show nightly", "running beta").await;
}
