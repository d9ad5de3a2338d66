//! Server selection, and the lifecycle of workers.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use blixard_proto::api::{self as proto, StatusReply};
use blixard_testkit::agents::{Agent, Api, Host, manifest, manifest_of, wait_for};
use tokio::sync::Semaphore;
use tokio::time::MissedTickBehavior;
use tonic::Code;

use super::removal::remove;
use super::{
    apply, assert_no_vm_runs_twice, cluster, instance, node, start, wait_for_all_servers, wait_for_running,
    wait_for_servers,
};

/// Returns a VM that only the host in `zone` may run.
fn vm_in_zone(name: &str, zone: &str) -> (String, String) {
    (name.to_owned(), format!(r#", "requires": {{ "zone": "{zone}" }}"#))
}

fn declared(cluster: &str, vms: &[(String, String)]) -> Vec<u8> {
    let vms: Vec<(&str, &str)> = vms.iter().map(|(name, more)| (name.as_str(), more.as_str())).collect();
    manifest_of(cluster, &vms)
}

/// Returns hosts that all list the first three as servers. Each host's zone is its name.
fn hosts<const N: usize>(names: [&'static str; N]) -> [Host; N] {
    let mut hosts = Host::uninitialised(names);
    for host in &mut hosts {
        host.servers.truncate(3);
        host.zone = host.name;
    }
    hosts
}

async fn wait_for_role(api: &Api, name: &str, role: &str) -> StatusReply {
    let has_role = |status: &StatusReply| status.nodes.iter().any(|node| node.name == name && node.role == role);
    api.wait_for_status(&format!("{name} as a {role}"), has_role).await
}

/// Starts three servers and a worker, with one VM on the worker.
async fn three_servers_and_worker(cluster: &str) -> ([Host; 4], [Option<Agent>; 4]) {
    let hosts = hosts(["alpha", "beta", "gamma", "delta"]);
    let [alpha, beta, gamma] = [0, 1, 2].map(|at| hosts[at].start());
    for agent in [&alpha, &beta, &gamma] {
        wait_for_all_servers(agent, 3).await;
    }
    let delta = hosts[3].start();
    wait_for_servers(&delta, 3, 4).await;
    apply(&delta, declared(cluster, &[vm_in_zone("own", "delta")])).await.unwrap();
    wait_for_running(&alpha, 1).await;
    (hosts, [Some(alpha), Some(beta), Some(gamma), Some(delta)])
}

fn unit_actions(host: &Host) -> Vec<String> {
    host.units.state().requests.clone()
}

fn has_wal(host: &Host) -> bool {
    host.dir.path().join("data/raft/log").exists()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fourth_host_is_a_worker_that_has_no_wal_runs_vms_and_serves_requests() {
    let (hosts, agents) = three_servers_and_worker("").await;
    let [alpha, .., delta] = agents.each_ref().map(|agent| agent.as_ref().unwrap());
    let status = wait_for_role(delta, "delta", "worker").await;
    assert_eq!((instance(&status, "own-0").unwrap().node.as_str(), has_wal(&hosts[3])), ("delta", false));
    assert_ne!(cluster(&status).answered_by, "delta");
    // A worker serves every request as a server does, including streams and errors.
    let mut client = delta.client().await;
    let unknown = proto::ExplainRequest { vm: "nothing".to_owned(), ..Default::default() };
    assert_eq!(client.explain(unknown).await.unwrap_err().code(), Code::NotFound);
    let mut watched = client.watch_status(proto::StatusRequest::default()).await.unwrap().into_inner();
    let first = watched.message().await.unwrap().unwrap();
    apply(alpha, declared("", &[vm_in_zone("own", "delta"), vm_in_zone("more", "delta")])).await.unwrap();
    let mut seen = first;
    while seen.instances.len() < 2 {
        seen = watched.message().await.unwrap().unwrap();
    }
    wait_for_running(delta, 2).await;
    // A VM that is no longer declared stops on the worker.
    apply(delta, declared("", &[vm_in_zone("more", "delta")])).await.unwrap();
    delta.wait_for_status("one VM", |status| status.instances.len() == 1).await;
    assert_eq!(unit_actions(&hosts[3]), ["start own-0", "start more-0", "stop own-0"]);
    let second = hosts[3].start().wait_for_exit().await.unwrap_err();
    assert!(second.contains("is in use by another agent"), "{second}");
    assert_no_vm_runs_twice(&hosts);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_replaces_a_lost_server_which_returns_as_a_worker() {
    let (hosts, mut agents) = three_servers_and_worker(r#""replaceServersAfterSeconds": 10"#).await;
    agents[2].take().unwrap().stop().await;
    let [alpha, _, _, delta] = agents.each_ref().map(Option::as_ref);
    let alpha = alpha.unwrap();
    let delta = delta.unwrap();
    wait_for_role(alpha, "delta", "follower").await;
    let replaced = |status: &StatusReply| cluster(status).servers == 3 && node(status, "gamma").role == "worker";
    let status = alpha.wait_for_status("gamma to be demoted", replaced).await;
    assert!(!node(&status, "gamma").alive);
    assert!(has_wal(&hosts[3]));
    // The promotion did not affect delta's VM.
    assert_eq!(unit_actions(&hosts[3]), ["start own-0"]);
    assert_eq!(
        instance(&delta.wait_for_status("its VM", |status| !status.instances.is_empty()).await, "own-0").unwrap().state,
        "running"
    );

    let gamma = hosts[2].start();
    let status = wait_for_servers(&gamma, 3, 4).await;
    assert_eq!(node(&status, "gamma").role, "worker");
    wait_for(
        "its log to be gone",
        async || if has_wal(&hosts[2]) { Err("the file exists".to_owned()) } else { Ok(()) },
    )
    .await;
    apply(&gamma, declared("", &[vm_in_zone("own", "delta"), vm_in_zone("third", "gamma")])).await.unwrap();
    wait_for_running(&gamma, 2).await;
    assert_no_vm_runs_twice(&hosts);
}

#[tokio::test(flavor = "multi_thread")]
async fn no_write_is_lost_while_scaling_from_one_host_to_five_servers_and_back() {
    let names = ["alpha", "beta", "gamma", "delta", "epsilon"];
    let mut hosts = hosts(names);
    for host in &mut hosts {
        host.servers.truncate(1);
    }
    let alpha = hosts[0].start();
    wait_for_all_servers(&alpha, 1).await;
    // Limit and pace the writes during each change, because at most 1000 tasks may be pending.
    let written = AtomicU32::new(0);
    let permits = Semaphore::new(0);
    let begin_change = || permits.add_permits(60);
    let writes = async {
        let mut client = alpha.client().await;
        let mut pace = tokio::time::interval(Duration::from_millis(10));
        pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            pace.tick().await;
            permits.acquire().await.unwrap().forget();
            let command = vec![format!("write-{}", written.load(Ordering::Relaxed))];
            // More CPUs than any host has, so the task stays pending.
            client
                .run_task(proto::RunTaskRequest { command, cpus: 1_000_000, memory_mib: 1, ..Default::default() })
                .await
                .unwrap();
            written.fetch_add(1, Ordering::Relaxed);
        }
    };
    let changes = async {
        let mut agents = Vec::new();
        for (at, servers) in (1..5).zip([1, 3, 3, 3]) {
            begin_change();
            agents.push(hosts[at].start());
            wait_for_servers(&alpha, servers, at + 1).await;
        }
        let vms = names.map(|name| vm_in_zone(&format!("vm-{name}"), name));
        for servers in [5, 3, 1, 3, 5, 3] {
            begin_change();
            apply(&agents[3], declared(&format!(r#""servers": {servers}"#), &vms)).await.unwrap();
            let is_so = |status: &StatusReply| {
                let of_role = |role| status.nodes.iter().filter(|node| node.role == role).count();
                cluster(status).servers == servers && of_role("worker") == 5 - servers as usize
            };
            for agent in agents.iter().chain([&alpha]) {
                agent.wait_for_status(&format!("{servers} servers"), is_so).await;
            }
        }
        wait_for_running(&alpha, 5).await;
        for host in &hosts {
            assert_eq!(unit_actions(host).len(), 1, "{}: {:?}", host.name, unit_actions(host));
        }
        assert_no_vm_runs_twice(&hosts);
        apply(&alpha, declared(r#""servers": 3"#, &[])).await.unwrap();
        for (at, servers) in (1..5).rev().zip([3, 3, 2, 1]) {
            begin_change();
            remove(&alpha, hosts[at].name, false).await.unwrap();
            wait_for_servers(&alpha, servers, at).await;
        }
    };
    tokio::select! {
        () = writes => unreachable!("the write loop never returns"),
        () = changes => {}
    }
    let tasks = alpha.client().await.list_tasks(proto::ListTasksRequest::default()).await.unwrap().into_inner().tasks;
    let written = written.load(Ordering::Relaxed);
    assert!(
        tasks.len() >= written as usize && written > 100,
        "{written} writes were acknowledged, and {} are there",
        tasks.len()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_reconfigured_as_a_worker_is_demoted_and_replaced() {
    let (mut hosts, mut agents) = three_servers_and_worker("").await;
    let before = wait_for_role(agents[0].as_ref().unwrap(), "delta", "worker").await;
    agents[1].take().unwrap().stop().await;
    hosts[1].role = "worker";
    let beta = hosts[1].start();
    let status = wait_for_role(&beta, "beta", "worker").await;
    assert_eq!(node(&status, "beta").id, node(&before, "beta").id);
    wait_for_servers(&beta, 3, 4).await;
    assert_eq!(unit_actions(&hosts[3]), ["start own-0"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_reconnects_when_all_servers_that_it_knew_have_become_workers() {
    let mut hosts = hosts(["alpha", "beta", "gamma", "delta", "epsilon", "zeta", "eta"]);
    hosts[6].role = "worker";
    let mut agents = Vec::from([0, 1, 2].map(|at| Some(hosts[at].start())));
    wait_for_all_servers(agents[0].as_ref().unwrap(), 3).await;
    agents.extend([3, 4, 5, 6].map(|at| Some(hosts[at].start())));
    wait_for_servers(agents[6].as_ref().unwrap(), 3, 7).await;
    agents[6].take().unwrap().stop().await;
    for at in [2, 1] {
        agents[at].take().unwrap().stop().await;
        hosts[at].role = "worker";
        agents[at] = Some(hosts[at].start());
        wait_for_role(agents[3].as_ref().unwrap(), hosts[at].name, "worker").await;
        let three = |status: &StatusReply| cluster(status).servers == 3;
        agents[3].as_ref().unwrap().wait_for_status("three servers", three).await;
    }
    // The bootstrap host cannot be configured as a worker, so remove it.
    let delta = agents[3].as_ref().unwrap();
    let request = proto::RemoveNodeRequest {
        name: "alpha".to_owned(),
        dead: false,
        abandon_volumes: false,
        accepted_downtime: None,
    };
    delta.client().await.remove_node(request).await.unwrap();
    let gone =
        |status: &StatusReply| cluster(status).servers == 3 && status.nodes.iter().all(|node| node.name != "alpha");
    delta.wait_for_status("alpha to be removed", gone).await;

    let eta = hosts[6].start();
    wait_for_servers(&eta, 3, 6).await;
    apply(&eta, declared("", &[vm_in_zone("own", "eta")])).await.unwrap();
    wait_for_running(&eta, 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_reconnects_through_configured_servers_when_all_known_servers_are_gone() {
    let [bootstrap_host, mut other, mut worker] = Host::uninitialised(["alpha", "beta", "gamma"]);
    other.servers = bootstrap_host.servers[..2].to_vec();
    worker.servers = bootstrap_host.servers[..1].to_vec();
    worker.role = "worker";
    let [bootstrap_host] = [Host { servers: bootstrap_host.servers[..1].to_vec(), ..bootstrap_host }];
    let alpha = bootstrap_host.start();
    let gamma = worker.start();
    wait_for_servers(&gamma, 1, 2).await;
    gamma.stop().await;
    let beta = other.start();
    wait_for_role(&beta, "beta", "learner").await;
    remove(&beta, "alpha", false).await.unwrap();
    alpha.wait_for_exit().await.unwrap_err();
    worker.servers = other.servers[1..].to_vec();
    wait_for_servers(&worker.start(), 1, 2).await;
}

/// Starts six hosts, and stops the server gamma. Returns once gamma has been replaced as a server.
async fn without_gamma() -> ([Host; 6], [Agent; 5]) {
    let hosts = hosts(["alpha", "beta", "gamma", "delta", "epsilon", "zeta"]);
    let [alpha, beta, gamma] = [0, 1, 2].map(|at| hosts[at].start());
    wait_for_all_servers(&alpha, 3).await;
    let [delta, epsilon, zeta] = [3, 4, 5].map(|at| hosts[at].start());
    wait_for_servers(&delta, 3, 6).await;
    apply(&delta, declared(r#""replaceServersAfterSeconds": 10"#, &[vm_in_zone("own", "gamma")])).await.unwrap();
    wait_for_running(&delta, 1).await;
    gamma.stop().await;
    wait_for_role(&delta, "gamma", "worker").await;
    (hosts, [alpha, beta, delta, epsilon, zeta])
}

/// Waits until the cluster has `nodes` nodes, three of which are servers.
async fn wait_for_node_count(api: &Api, nodes: usize) {
    let is_left = |status: &StatusReply| cluster(status).servers == 3 && status.nodes.len() == nodes;
    api.wait_for_status("the remaining hosts", is_left).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_returns_as_a_worker_when_none_of_its_known_peers_is_a_server() {
    let (mut hosts, [_alpha, beta, delta, _epsilon, _zeta]) = without_gamma().await;
    beta.stop().await;
    hosts[1].role = "worker";
    let _beta = hosts[1].start();
    wait_for_role(&delta, "beta", "worker").await;
    remove(&delta, "alpha", false).await.unwrap();
    wait_for_node_count(&delta, 5).await;

    let gamma = hosts[2].start();
    wait_for_servers(&gamma, 3, 5).await;
    assert_eq!(unit_actions(&hosts[2]), ["start own-0"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_returns_as_a_worker_through_configured_servers_when_all_known_peers_are_gone() {
    let (mut hosts, [alpha, beta, _delta, epsilon, _zeta]) = without_gamma().await;
    for (left, name, agent) in [(5, "beta", beta), (4, "alpha", alpha)] {
        remove(&epsilon, name, false).await.unwrap();
        wait_for_node_count(&epsilon, left).await;
        agent.wait_for_exit().await.unwrap_err();
    }
    hosts[2].servers = [3, 4].map(|at| format!("{}@{}", hosts[at].name, hosts[at].address)).to_vec();
    let gamma = hosts[2].start();
    wait_for_servers(&gamma, 3, 4).await;
    assert_eq!(unit_actions(&hosts[2]), ["start own-0"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_worker_stops_its_vms_and_exits() {
    let (hosts, mut agents) = three_servers_and_worker("").await;
    let delta = agents[3].take().unwrap();
    let request = proto::RemoveNodeRequest {
        name: "delta".to_owned(),
        dead: false,
        abandon_volumes: false,
        accepted_downtime: None,
    };
    agents[0].as_ref().unwrap().client().await.remove_node(request).await.unwrap();
    let ended = delta.wait_for_exit().await.unwrap_err();
    assert!(ended.contains("was removed from the cluster"), "{ended}");
    assert_eq!(unit_actions(&hosts[3]), ["start own-0", "stop own-0"]);
    let again = hosts[3].start().wait_for_exit().await.unwrap_err();
    assert!(again.contains("was removed from the cluster"), "{again}");
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_quorum_a_worker_keeps_its_units_and_reports_the_cause() {
    let (hosts, mut agents) = three_servers_and_worker("").await;
    for at in [0, 1] {
        agents[at].take().unwrap().stop().await;
    }
    let delta = agents[3].take().unwrap();
    let status = delta.wait_for_status("no quorum", |status| !cluster(status).quorum).await;
    assert_eq!(cluster(&status).answered_by, "gamma");
    let begin = Instant::now();
    let refused = apply(&delta, manifest(&[])).await.unwrap_err();
    assert!(refused.message().contains("majority"), "{refused}");
    agents[2].take().unwrap().stop().await;
    let request = proto::ExplainRequest { vm: "own".to_owned(), ..Default::default() };
    let refused = delta.client().await.explain(request).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unavailable, "{refused}");
    assert!(refused.message().contains("no server responded") && refused.message().contains("host 1"), "{refused}");
    assert!(begin.elapsed() < Duration::from_secs(60), "{:?}", begin.elapsed());
    // A worker that starts without a quorum has no state, and changes no units.
    delta.stop().await;
    let delta = hosts[3].start();
    assert_eq!(apply(&delta, manifest(&[])).await.unwrap_err().code(), Code::Unavailable);
    assert_eq!(unit_actions(&hosts[3]), ["start own-0"]);
    let back = [hosts[0].start(), hosts[1].start()];
    wait_for_servers(&delta, 3, 4).await;
    apply(&delta, manifest(&[])).await.unwrap();
    wait_for("the VM to stop", async || {
        let actions = unit_actions(&hosts[3]);
        if actions.len() == 2 { Ok(()) } else { Err(format!("{actions:?}")) }
    })
    .await;
    drop(back);
}

#[tokio::test(flavor = "multi_thread")]
async fn of_two_hosts_either_may_be_removed() {
    for removed in [0, 1] {
        let hosts = Host::uninitialised(["alpha", "beta"]);
        let agents = hosts.each_ref().map(Host::start);
        for agent in &agents {
            wait_for_servers(agent, 1, 2).await;
        }
        let stays = &agents[1 - removed];
        let request = proto::RemoveNodeRequest {
            name: hosts[removed].name.to_owned(),
            dead: false,
            abandon_volumes: false,
            accepted_downtime: None,
        };
        stays.client().await.remove_node(request).await.unwrap();
        wait_for_servers(stays, 1, 1).await;
    }
    let _ = start(&Host::uninitialised(["alone"])).await;
}
