//! The consistency check: servers compare their states, and a server that has diverged exits.

use blixard_daemon::agent::AgentOptions;
use blixard_testkit::agents::{Host, manifest};
use redb::{Database, ReadableTable as _, TableDefinition};

use super::{apply, cluster, start, wait_for_running};

/// Returns hosts whose servers compare their states every second.
fn hosts_with_frequent_checks() -> [Host; 3] {
    let traits = AgentOptions { check_ticks: 100, ..AgentOptions::default() };
    Host::uninitialised(["alpha", "beta", "gamma"]).map(|host| Host { traits: traits.clone(), ..host })
}

/// Changes the last task id in an otherwise intact store, so that the state no longer matches the log.
fn corrupt_state(host: &Host) {
    let counters = TableDefinition::<&[u8], &[u8]>::new("counters");
    let database = Database::open(host.dir.path().join("data/raft/state.redb")).unwrap();
    let transaction = database.begin_write().unwrap();
    {
        let mut table = transaction.open_table(counters).unwrap();
        let mut row = table.get([].as_slice()).unwrap().expect("the row exists").value().to_vec();
        row[2] = 7;
        table.insert([].as_slice(), row.as_slice()).unwrap();
    }
    transaction.commit().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn servers_with_the_same_log_have_the_same_state() {
    let hosts = hosts_with_frequent_checks();
    let agents = start(&hosts).await;
    let mut checked_at = 0;
    for name in ["a", "b", "c"] {
        apply(&agents[1], manifest(&[(name, "")])).await.unwrap();
        wait_for_running(&agents[0], 1).await;
        let equal = |status: &_| cluster(status).checked_at > checked_at && cluster(status).checked_equal == 3;
        checked_at = cluster(&agents[2].wait_for_status("the next consistency check", equal).await).checked_at;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_diverged_server_exits_and_the_others_continue() {
    let hosts = hosts_with_frequent_checks();
    let [alpha, beta, gamma] = start(&hosts).await;
    apply(&alpha, manifest(&[("web", "")])).await.unwrap();
    wait_for_running(&alpha, 1).await;
    gamma.stop().await;
    corrupt_state(&hosts[2]);
    for _ in 0..2 {
        // After a restart it exits again immediately, because the failed check is in its log.
        let stopped = hosts[2].start().wait_for_exit().await.unwrap_err();
        for part in ["2 other server(s) have", "move raft/ out of the data directory, start the agent"] {
            assert!(stopped.contains(part), "{stopped}");
        }
    }
    let is_reported = |status: &blixard_proto::api::StatusReply| {
        status.problems.iter().any(|problem| problem.contains("gamma has stopped: its state after log entry"))
    };
    beta.wait_for_status("gamma's divergence to be reported", is_reported).await;
    // Until gamma is known to be down, the scheduler may still place instances on it.
    alpha.wait_for_status("gamma to be unreachable", |status| !super::node(status, "gamma").alive).await;
    apply(&alpha, manifest(&[("other", "")])).await.unwrap();
    beta.wait_for_status("the next VM", |status| {
        super::instance(status, "other-0").is_some_and(|vm| vm.state == "running")
    })
    .await;
}
