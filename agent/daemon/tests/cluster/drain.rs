//! Draining nodes and moving instances.

use blixard_model::unit::UnitPhase;
use blixard_proto::api as proto;
use blixard_testkit::agents::{Api, Host, manifest, runner};

use super::{apply, assert_no_vm_runs_twice, instance, node, start, wait_for_running};

async fn set_availability(agent: &Api, name: &str, availability: proto::Availability) -> Result<(), tonic::Status> {
    let name = name.to_owned();
    let availability = availability.into();
    let request = proto::SetAvailabilityRequest { name, availability, ..<_>::default() };
    agent.client().await.set_availability(request).await.map(|_| ())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drained_node_is_emptied_and_stays_empty_until_it_is_reactivated() {
    let hosts = Host::uninitialised(["alpha", "beta", "gamma"]);
    let agents = start(&hosts).await;
    let names = ["a", "b", "c", "d", "e", "f"];
    apply(&agents[0], manifest(&names.map(|name| (name, "")))).await.unwrap();
    wait_for_running(&agents[0], 6).await;
    set_availability(&agents[2], "beta", proto::Availability::Draining).await.unwrap();
    let is_empty = |status: &proto::StatusReply| {
        let beta = node(status, "beta");
        beta.held == 0 && status.instances.iter().all(|vm| vm.state == "running" && vm.node != "beta")
    };
    let status = agents[1].wait_for_status("an empty node and six VMs elsewhere", is_empty).await;
    assert_eq!(node(&status, "beta").availability, "draining");
    assert_no_vm_runs_twice(&hosts);
    assert!(hosts[1].units.state().observed.vms.values().all(|vm| vm.phase == UnitPhase::Inactive));
    // The drained host stopped each instance that moved away.
    let stopped = hosts[1].units.state().requests.iter().filter(|action| action.starts_with("stop")).count();
    assert_eq!(stopped, 2, "{:?}", hosts[1].units.state().requests);

    apply(&agents[0], manifest(&[("a", ""), ("g", ""), ("h", "")])).await.unwrap();
    let status = wait_for_running(&agents[0], 3).await;
    assert_eq!(node(&status, "beta").held, 0);
    set_availability(&agents[0], "beta", proto::Availability::Active).await.unwrap();
    apply(&agents[0], manifest(&[("a", ""), ("g", ""), ("h", ""), ("i", "")])).await.unwrap();
    assert_eq!(
        instance(&wait_for_running(&agents[0], 4).await, "i-0").unwrap().node,
        "beta",
        "beta is the least loaded host"
    );
    let unknown = set_availability(&agents[0], "delta", proto::Availability::Cordoned).await.unwrap_err();
    assert!(unknown.message().contains("host delta not found"), "{unknown}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_instance_is_moved_to_the_requested_node() {
    let hosts = Host::uninitialised(["alpha", "beta", "gamma"]);
    let agents = start(&hosts).await;
    apply(&agents[0], manifest(&[("web", "")])).await.unwrap();
    let from = instance(&wait_for_running(&agents[0], 1).await, "web-0").unwrap().node.clone();
    let [to, other]: [&str; 2] =
        hosts.iter().map(|host| host.name).filter(|name| *name != from).collect::<Vec<_>>().try_into().unwrap();
    let move_to = async |to: &str, instance: &str| {
        let request = proto::MoveRequest { instance: instance.to_owned(), to: to.to_owned(), ..<_>::default() };
        agents[0].client().await.r#move(request).await
    };
    move_to(to, "web-0").await.unwrap();
    let is_there = |status: &proto::StatusReply| {
        instance(status, "web-0").is_some_and(|vm| vm.node == to && vm.state == "running" && vm.generation == 2)
    };
    agents[1].wait_for_status("the instance to run on the target host", is_there).await;
    assert_no_vm_runs_twice(&hosts);
    for (to, instance, expected) in [
        (to, "web-0", "already"),
        ("delta", "web-0", "host delta not found"),
        (other, "db-0", "instance db-0 not found"),
        (other, "web", "web"),
    ] {
        let error = move_to(to, instance).await.unwrap_err();
        assert!(error.message().contains(expected), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn volumes_are_not_abandoned_for_a_move_to_an_unfit_node() {
    let mut hosts = Host::uninitialised(["alpha", "beta", "gamma"]);
    hosts[1].zone = "b";
    let agents = start(&hosts).await;
    let zone = hosts[0].zone;
    let volumes = format!(r#", "diskMiB": 1, "requires": {{ "zone": "{zone}" }}"#);
    apply(&agents[0], manifest(&[("db", &volumes)])).await.unwrap();
    wait_for_running(&agents[0], 1).await;
    let request = proto::MoveRequest {
        instance: "db-0".to_owned(),
        to: "beta".to_owned(),
        abandon_volumes: true,
        ..<_>::default()
    };
    let error = agents[0].client().await.r#move(request).await.unwrap_err();
    assert!(error.message().contains("beta cannot run db-0") && error.message().contains("label zone"), "{error}");
    assert_eq!(instance(&wait_for_running(&agents[0], 1).await, "db-0").unwrap().generation, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn of_concurrent_restarts_only_as_many_succeed_as_the_budget_allows() {
    let hosts = Host::uninitialised(["alpha", "beta", "gamma"]);
    let agents = start(&hosts).await;
    let json = String::from_utf8(manifest(&[("web", r#", "minHealthySeconds": 0"#)])).unwrap();
    let runners = [0, 1, 2].map(|replica| runner(&format!("web-{replica}")));
    apply(&agents[0], json.replace(&runners[0], &runners.join(r#"", ""#)).into_bytes()).await.unwrap();
    wait_for_running(&agents[0], 3).await;
    for host in &hosts {
        host.units.change(|units| units.blocked_operation = Some("stop"));
    }
    let restart = async |replica: usize, force| {
        let request = proto::RestartInstanceRequest { instance: format!("web-{replica}"), force, ..<_>::default() };
        agents[replica].client().await.restart_instance(request).await
    };
    let results = <[_; 3]>::from(tokio::join!(restart(0, false), restart(1, false), restart(2, false)));
    let refused: Vec<_> = (0..3).filter_map(|replica| Some((replica, results[replica].as_ref().err()?))).collect();
    assert_eq!(refused.len(), 2, "{results:?}");
    for (_, status) in &refused {
        assert_eq!(status.metadata().get(proto::ERROR_CODE).unwrap(), "below-min-available", "{status}");
    }
    restart(refused[0].0, true).await.unwrap();
    for host in &hosts {
        host.units.change(|units| units.blocked_operation = None);
    }
}
