//! In-process cluster tests with real TLS, WALs and stores. Only the systemd units are faked.

mod backup;
mod bootstrap;
mod certificates;
mod cloned_data;
mod consistency;
mod corruption;
mod dead;
mod declared_keys;
mod drain;
mod events;
mod host_reports;
mod large_manifests;
mod levels;
mod limits;
mod manifests;
mod metrics_port;
mod newer_data;
mod notifications;
mod outdated_level;
mod quorum;
mod recovery;
mod refusals;
mod released;
mod removal;
mod restarts;
mod roles;
mod routing;
mod secrets;
mod tokens;
mod units;
mod vms;

use std::collections::BTreeMap;
use std::time::Duration;

use blixard_model::unit::UnitPhase;
use blixard_proto::api as proto;
use blixard_testkit::agents::{Agent, Api, Host, wait_for};
use tonic::Code;

/// The timeout of a proposal or read, as stated in their error messages.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Starts all hosts, and waits until each reports a healthy cluster in which all are servers.
async fn start<const N: usize>(hosts: &[Host; N]) -> [Agent; N] {
    let agents = hosts.each_ref().map(Host::start);
    for agent in &agents {
        wait_for_all_servers(agent, N).await;
    }
    agents
}

async fn wait_for_all_servers(agent: &Api, servers: usize) -> proto::StatusReply {
    wait_for_servers(agent, servers, servers).await
}

/// Waits until the cluster is healthy and has this many voting servers and nodes.
async fn wait_for_servers(agent: &Api, servers: usize, nodes: usize) -> proto::StatusReply {
    let is_healthy = |status: &proto::StatusReply| {
        let voters = status.cluster.as_ref().is_some_and(|cluster| cluster.servers as usize == servers);
        let is_known = |problem: &String| servers == 2 && problem.contains("the loss of either of the 2 servers");
        voters && status.nodes.len() == nodes && status.problems.iter().all(is_known)
    };
    agent.wait_for_status("a complete and healthy cluster", is_healthy).await
}

/// Waits until the reason why a host has not joined contains all of `words`, and returns the reason.
async fn wait_for_join_error(api: &Api, words: &[&str]) -> String {
    let mut client = api.client().await;
    wait_for(&format!("{words:?}"), async || match client.status(proto::StatusRequest::default()).await {
        Ok(reply) => panic!("the host joined unexpectedly: {:?}", reply.into_inner()),
        Err(status) if status.code() != Code::Unavailable => panic!("{status}"),
        Err(status) if words.iter().all(|word| status.message().contains(word)) => Ok(status.message().to_owned()),
        Err(status) => Err(status.message().to_owned()),
    })
    .await
}

/// Applies a manifest through `agent`.
async fn apply(agent: &Api, json: Vec<u8>) -> Result<proto::ApplyReply, tonic::Status> {
    let request = proto::ManifestRequest { json, from: "a test".to_owned(), ..<_>::default() };
    agent.client().await.apply(request).await.map(tonic::Response::into_inner)
}

/// Waits until there are exactly `count` instances and all are running.
async fn wait_for_running(agent: &Api, count: usize) -> proto::StatusReply {
    let run = |status: &proto::StatusReply| {
        status.instances.len() == count && status.instances.iter().all(|vm| vm.state == "running")
    };
    agent.wait_for_status("running VMs", run).await
}

fn cluster(status: &proto::StatusReply) -> &proto::Cluster {
    status.cluster.as_ref().expect("the status includes the cluster")
}

fn node<'a>(status: &'a proto::StatusReply, name: &str) -> &'a proto::Node {
    status.nodes.iter().find(|node| node.name == name).expect("the status lists the host")
}

fn instance<'a>(status: &'a proto::StatusReply, name: &str) -> Option<&'a proto::Instance> {
    status.instances.iter().find(|instance| instance.name == name)
}

/// Returns the leader's index in `hosts`.
fn leader<const N: usize>(status: &proto::StatusReply, hosts: &[Host; N]) -> usize {
    let leader = &cluster(status).leader;
    hosts.iter().position(|host| host.name == *leader).expect("the leader is one of the hosts")
}

/// Asserts that no instance is active on more than one host.
fn assert_no_vm_runs_twice<const N: usize>(hosts: &[Host; N]) {
    let mut running: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for host in hosts {
        for (instance, vm) in &host.units.state().observed.vms {
            if vm.phase != UnitPhase::Inactive {
                running.entry(instance.to_string()).or_default().push(host.name);
            }
        }
    }
    assert!(running.values().all(|hosts| hosts.len() == 1), "{running:?}");
}
