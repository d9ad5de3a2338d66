//! VMs created through the API, alongside those that a manifest declares.

use blixard_daemon::agent::Control;
use blixard_model::types::Exit;
use blixard_proto::api::{
    Presence, PutVmRequest, RemoveVmRequest, RestartInstanceRequest, SetVmRunningRequest, StatusReply,
    TransferLeaderRequest,
};
use blixard_testkit::agents::{Agent, Api, Host, manifest, runner, wait_for};
use tonic::Code;

use super::tokens::{create_token, with_token};
use super::{apply, assert_no_vm_runs_twice, cluster, instance, start, wait_for_running, wait_for_servers};

fn scratch(must: Presence) -> PutVmRequest {
    let json = format!(
        r#"{{ "runners": ["{}"], "system": "{}", "hypervisor": "qemu", "vcpus": 1, "memoryMiB": 100, "kvm": false }}"#,
        runner("scratch-0"),
        blixard_host::inventory::system()
    );
    PutVmRequest { name: "scratch".to_owned(), json: json.into_bytes(), running: true, must: must.into() }
}

async fn set_running(api: &Api, running: bool) {
    let request = SetVmRunningRequest { name: "scratch".to_owned(), running };
    api.client().await.set_vm_running(request).await.unwrap();
}

/// Returns the unit actions for `scratch-0` on all hosts, in no particular order across hosts.
fn unit_actions<const N: usize>(hosts: &[Host; N]) -> Vec<String> {
    let all = hosts.iter().flat_map(|host| host.units.state().requests.clone());
    all.filter(|actions| actions.ends_with(" scratch-0")).collect()
}

async fn wait_until_unit_removed<const N: usize>(hosts: &[Host; N]) {
    wait_for("its unit to be gone", async || {
        let name = "scratch-0".parse().unwrap();
        let where_it_is = hosts.iter().find(|host| host.units.state().observed.vms.contains_key(&name));
        where_it_is.map_or(Ok(()), |host| Err(format!("the unit is on {}", host.name)))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cli_owned_vm_starts_stops_and_is_removed_independently_of_manifests() {
    let hosts = Host::uninitialised(["alpha", "beta", "gamma"]);
    let agents: [Agent; 3] = start(&hosts).await;
    agents[0].client().await.put_vm(scratch(Presence::Absent)).await.unwrap();
    wait_for_running(&agents[1], 1).await;
    for vms in [&[("web", "")] as &[_], &[("db", "")]] {
        apply(&agents[2], manifest(vms)).await.unwrap();
        let status = wait_for_running(&agents[0], 2).await;
        let scratch = instance(&status, "scratch-0").expect("manifests do not affect the VM");
        assert_eq!((&*scratch.owner, scratch.generation), ("cli", 1));
    }
    assert_eq!(unit_actions(&hosts), ["start scratch-0"]);

    set_running(&agents[1], false).await;
    let stopped = |status: &StatusReply| {
        status.problems.is_empty() && instance(status, "scratch-0").is_some_and(|vm| vm.state == "stopped")
    };
    agents[2].wait_for_status("a stopped VM and no problem", stopped).await;
    wait_until_unit_removed(&hosts).await;
    apply(&agents[2], manifest(&[("web", "")])).await.unwrap();
    agents[2].wait_for_status("a stopped VM and no problem", stopped).await;

    set_running(&agents[2], true).await;
    wait_for_running(&agents[0], 2).await;
    assert_no_vm_runs_twice(&hosts);
    let remove = RemoveVmRequest { name: "scratch".to_owned() };
    agents[0].client().await.remove_vm(remove.clone()).await.unwrap();
    wait_for_running(&agents[1], 1).await;
    wait_until_unit_removed(&hosts).await;
    let mut actions = unit_actions(&hosts);
    actions.sort();
    assert_eq!(actions, ["start scratch-0", "start scratch-0", "stop scratch-0", "stop scratch-0"]);
    let refused = agents[1].client().await.remove_vm(remove).await.unwrap_err();
    assert!(refused.code() == Code::FailedPrecondition && refused.message().contains("no VM scratch"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_one_of_several_concurrent_creates_succeeds() {
    let hosts = Host::uninitialised(["alpha", "beta", "gamma"]);
    let agents = start(&hosts).await;
    let mut attempts = tokio::task::JoinSet::new();
    for agent in agents.iter().chain(&agents) {
        let mut client = agent.client().await;
        attempts.spawn(async move { client.put_vm(scratch(Presence::Absent)).await.map_err(|refused| refused.code()) });
    }
    let results = attempts.join_all().await;
    assert_eq!(results.iter().filter(|result| result.is_ok()).count(), 1, "{results:?}");
    let refused = |result: &&Result<_, _>| matches!(result, Err(Code::FailedPrecondition));
    assert_eq!(results.iter().filter(refused).count(), 5, "{results:?}");
    agents[0].client().await.put_vm(scratch(Presence::Present)).await.unwrap();
    wait_for_running(&agents[0], 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_vm_is_an_invalid_argument_that_names_the_field() {
    let hosts = Host::uninitialised(["alpha"]);
    let [agent] = start(&hosts).await;
    let mut client = agent.client().await;
    let good = scratch(Presence::Any);
    let text = String::from_utf8(good.json.clone()).unwrap();
    for (from, to, expected) in
        [("vcpus", "vcpu", "vcpu"), ("\"vcpus\": 1", "\"vcpus\": -1", "vcpus"), ("{", "", "line 1")]
    {
        let json = text.replacen(from, to, 1).into_bytes();
        let refused = client.put_vm(PutVmRequest { json, ..good.clone() }).await.unwrap_err();
        assert_eq!(refused.code(), Code::InvalidArgument, "{refused}");
        assert!(refused.message().contains("invalid VM: ") && refused.message().contains(expected), "{refused}");
    }
    let refused = client.put_vm(PutVmRequest { name: "../x".to_owned(), ..good }).await.unwrap_err();
    assert!(refused.code() == Code::InvalidArgument && refused.message().contains("../x"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_series_of_new_vms_does_not_cause_a_listing_of_all_runners_for_each() {
    let hosts = Host::uninitialised(["alpha"]);
    let [agent] = start(&hosts).await;
    let listings = || hosts[0].units.state().runner_listings;
    wait_for("the first listing", async || (listings() > 0).ok_or_else(String::new)).await;
    let mut client = agent.client().await;
    let began = std::time::Instant::now();
    let before = listings();
    for number in 0..100 {
        let name = format!("vm{number}");
        let json = String::from_utf8(scratch(Presence::Absent).json).unwrap().replace("scratch", &name).into_bytes();
        client.put_vm(PutVmRequest { name, json, running: false, must: Presence::Absent.into() }).await.unwrap();
    }
    let count = listings() - before;
    assert!(count <= began.elapsed().as_millis() / 250 + 1, "{count} listings in {:?}", began.elapsed());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_manifest_of_a_host_is_a_problem_until_it_is_corrected_or_applied() {
    let hosts = Host::uninitialised(["alpha"]);
    std::fs::write(hosts[0].manifest(), manifest(&[])).unwrap();
    let [agent] = start(&hosts).await;
    let [mut worker] = with_token(["beta"], &hosts[0], &create_token(&agent).await.token);
    worker.role = "worker";
    std::fs::write(worker.manifest(), manifest(&[])).unwrap();
    let other = worker.start();
    wait_for_servers(&other, 1, 2).await;
    agent.client().await.put_vm(scratch(Presence::Absent)).await.unwrap();
    let refusals =
        |status: &StatusReply| status.problem_details.iter().filter(|one| one.code == "manifest-refused").count();
    for (vm, expected) in [("scratch", 2), ("web", 0), ("scratch", 2)] {
        for (host, agent) in [(&hosts[0], &agent), (&worker, &other)] {
            std::fs::write(host.manifest(), manifest(&[(vm, "")])).unwrap();
            agent.send(Control::Reload).await;
        }
        agent.wait_for_status("the outcome of the offers", |status| refusals(status) == expected).await;
    }
    agent.client().await.remove_vm(RemoveVmRequest { name: "scratch".to_owned() }).await.unwrap();
    agent.wait_for_status("the removal", |status| instance(status, "scratch-0").is_none()).await;
    apply(&agent, manifest(&[("scratch", "")])).await.unwrap();
    agent.wait_for_status("the end of the problems", |status| refusals(status) == 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn simultaneous_and_late_starts_run_an_exited_guest_once_across_a_leader_change() {
    let hosts = Host::uninitialised(["alpha", "beta", "gamma"]);
    let [alpha, beta, _gamma] = start(&hosts).await;
    apply(&alpha, manifest(&[("web", r#", "restart": "never""#)])).await.unwrap();
    let first = wait_for_running(&alpha, 1).await.instances.remove(0);
    let host = hosts.iter().find(|host| host.name == first.node).unwrap();
    let power_off = async || {
        host.units.exit_vm("web-0", Exit::Exited(0));
        alpha.wait_for_status("the exit", |status| status.instances[0].state == "stopped").await;
    };
    let start_via = async |agent: &Agent| {
        let request =
            RestartInstanceRequest { instance: "web-0".into(), force: false, exited_generation: first.generation };
        agent.client().await.restart_instance(request).await.unwrap().into_inner().index
    };
    power_off().await;
    tokio::join!(start_via(&alpha), start_via(&alpha));
    assert_eq!(wait_for_running(&alpha, 1).await.instances[0].generation, first.generation + 1);

    let next = wait_for("the transfer", async || {
        let reply = alpha.client().await.transfer_leader(TransferLeaderRequest::default()).await;
        reply.map(|reply| reply.into_inner().leader).map_err(|error| error.to_string())
    })
    .await;
    beta.wait_for_status("the new leader", |status| cluster(status).leader == next).await;
    assert_eq!(start_via(&beta).await, 0, "the guest is running");
    power_off().await;
    assert_eq!(start_via(&beta).await, 0, "the request is for an earlier exit");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_witness_reports_its_memory() {
    let [mut host] = Host::uninitialised(["alpha"]);
    host.cpus = 0;
    let agent = host.start();
    let status =
        agent.wait_for_status("a witness", |status| status.nodes.len() == 1 && status.nodes[0].is_witness()).await;
    assert_eq!(status.nodes[0].worker.as_ref().unwrap().memory_mib.unwrap().total, 4000);
}
