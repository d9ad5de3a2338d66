//! A host whose metrics port is already in use.

use std::net::TcpListener;

use blixard_model::types::Level;
use blixard_proto::api::StatusReply;
use blixard_testkit::agents::{Host, free_address};

use super::{cluster, wait_for_all_servers};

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

#[tokio::test(flavor = "multi_thread")]
async fn a_host_with_a_port_conflict_registers_at_an_older_level_and_reports_it_once_the_level_rises() {
    let [mut alpha, mut beta, gamma] = Host::uninitialised(["alpha", "beta", "gamma"]);
    alpha.traits.max_level = Level(5);
    let _taken = occupy_metrics_port(&mut beta);
    let older = alpha.start();
    let newer = beta.start();
    let _third = gamma.start();
    assert_eq!(cluster(&wait_for_all_servers(&older, 3).await).feature_level, 5);
    newer.wait_for_status("its own fault", reports_beta_conflict).await;
    older.stop().await;
    alpha.traits.max_level = Level::NEWEST;
    alpha.start().wait_for_status("the fault", reports_beta_conflict).await;
}
