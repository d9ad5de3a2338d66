//! A host whose metrics port is already in use.

use std::net::TcpListener;

use blixard_proto::api::StatusReply;
use blixard_testkit::agents::{Host, free_address};

fn occupy_metrics_port(host: &mut Host) -> TcpListener {
    let address = free_address();
    host.tables = format!("[metrics]\nlisten = \"{address}\"\n");
    TcpListener::bind(address).unwrap()
}

fn reports_beta_conflict(status: &StatusReply) -> bool {
    matches!(&status.problems[..], [problem] if problem.starts_with("beta cannot listen on"))
}

#[tokio::test(flavor = "multi_thread")]
async fn every_host_reports_a_workers_port_conflict_until_the_port_is_free() {
    let [mut alpha, mut beta] = Host::uninitialised(["alpha", "beta"]);
    alpha.servers.pop();
    beta.servers.pop();
    beta.role = "worker";
    let taken = occupy_metrics_port(&mut beta);
    let agents = [alpha.start(), beta.start()];
    for agent in &agents {
        agent.wait_for_status("the fault", reports_beta_conflict).await;
    }
    drop(taken);
    for agent in &agents {
        agent.wait_for_status("no fault", |status| status.problems.is_empty()).await;
    }
}
