//! A node that an operator confirms dead, and that later returns.

use blixard_proto::api::{ConfirmDeadRequest, ERROR_CODE, ResumeTakeoverRequest, StatusReply};
use blixard_testkit::agents::{Api, FakeUnits, Host, manifest};
use tonic::Code;

use super::removal::wait_until_unreachable;
use super::{apply, assert_no_vm_runs_twice, instance, leader, node, start, wait_for_running};

async fn confirm_dead(api: &Api, name: &str) -> Result<(), tonic::Status> {
    let request = ConfirmDeadRequest { name: name.to_owned(), abandon_volumes: false };
    api.client().await.confirm_dead(request).await.map(|_| ())
}

#[tokio::test(flavor = "multi_thread")]
async fn instances_of_a_node_confirmed_dead_start_elsewhere_and_stay_there_when_it_returns() {
    let mut hosts = Host::uninitialised(["alpha", "beta", "gamma"]);
    let mut agents = start(&hosts).await.map(Some);
    apply(agents[0].as_ref().unwrap(), manifest(&[("a", ""), ("b", ""), ("c", "")])).await.unwrap();
    let status = wait_for_running(agents[0].as_ref().unwrap(), 3).await;
    let at = leader(&status, &hosts);
    let lost = (at + 1) % 3;
    let name = hosts[(at + 1) % 3].name;
    let api = agents[at].take().unwrap();
    let alive_error = confirm_dead(&api, name).await.unwrap_err();
    assert!(
        alive_error.message().contains(&format!("{name} is reachable, so it cannot be declared dead")),
        "{alive_error}"
    );
    assert_eq!(confirm_dead(&api, "delta").await.unwrap_err().code(), Code::NotFound);
    let free = api.client().await.resume_takeover(ResumeTakeoverRequest {}).await.unwrap_err();
    assert!(free.message().contains("failover is not frozen"), "{free}");

    let follower = agents[lost].as_ref().unwrap();
    let forwarded = follower.client().await.resume_takeover(ResumeTakeoverRequest {}).await.unwrap_err();
    assert_eq!(forwarded.metadata().get(ERROR_CODE).unwrap(), "failover-not-frozen");

    // Simulate a power-off.
    agents[lost].take().unwrap().stop().await;
    hosts[lost].units = FakeUnits::default();
    wait_until_unreachable(&api, name).await;
    let unknown = |status: &StatusReply| status.instances.iter().filter(|vm| vm.state == "unknown").count() == 1;
    let status = api.wait_for_status("an instance in the unknown state", unknown).await;
    let instance_name = status.instances.iter().find(|vm| vm.node == name).unwrap().name.clone();
    assert!(instance(&status, &instance_name).unwrap().reason.contains(&format!("`blixard node confirm-dead {name}`")));
    confirm_dead(&api, name).await.unwrap();
    let status = wait_for_running(&api, 3).await;
    assert_ne!(instance(&status, &instance_name).unwrap().node, name);
    assert_eq!(node(&status, name).lease, "dead");
    assert!(status.problems.contains(&format!(
        "host {name} was confirmed dead; hint: remove it from the cluster with `blixard node remove {name} --dead`"
    )));

    let back = hosts[lost].start();
    let status = back.wait_until_healthy().await;
    assert_ne!(instance(&status, &instance_name).unwrap().node, name);
    assert_eq!(hosts[lost].units.state().requests, [""; 0], "its instances have failed over");
    assert_no_vm_runs_twice(&hosts);
}
