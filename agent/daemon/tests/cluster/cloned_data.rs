//! Copies of a host's data that are started alongside the host or in its place.

use std::process::Command;

use blixard_daemon::agent::recovery;
use blixard_host::inventory::MachineId;
use blixard_model::types::Level;
use blixard_testkit::agents::{FakeUnits, Host, manifest};

use super::removal::{remove, wait_until_unreachable};
use super::{apply, assert_no_vm_runs_twice, cluster, leader, node, start, wait_for_all_servers, wait_for_running};

fn machine(last: char) -> Option<MachineId> {
    MachineId::parse(&format!("4c4c4544-0042-4a10-8056-b3c04f4e353{last}"))
}

/// Returns a host with the same name and server list, and a copy of the data.
pub fn copy_of(host: &Host) -> Host {
    let [copied] = Host::uninitialised([host.name]);
    let [from, to] = [host, &copied].map(|host| host.dir.path().join("data"));
    assert!(Command::new("cp").arg("-a").args([from, to]).status().unwrap().success());
    Host { servers: host.servers.clone(), ..copied }
}

#[tokio::test(flavor = "multi_thread")]
async fn data_from_another_machine_is_refused_with_both_machine_ids() {
    let [mut alpha] = Host::uninitialised(["alpha"]);
    alpha.traits.machine = machine('1');
    let agent = alpha.start();
    let id = cluster(&agent.wait_until_healthy().await).id.clone();
    agent.stop().await;
    let mut copied = copy_of(&alpha);
    copied.traits.machine = machine('2');
    let refused = copied.start().wait_for_exit().await.unwrap_err();
    let path = copied.dir.path().join("data/raft").display().to_string();
    let [made_on, this] = [&alpha, &copied].map(|host| host.traits.machine.clone().unwrap().to_string());
    for word in [&*made_on, &this, &path, "move that directory away", "remove"] {
        assert!(refused.contains(word), "{word}: {refused}");
    }
    assert_eq!(cluster(&alpha.start().wait_until_healthy().await).id, id);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_moved_disk_is_accepted_once_its_machine_file_is_removed() {
    let [mut alpha] = Host::uninitialised(["alpha"]);
    alpha.traits.machine = machine('1');
    let agent = alpha.start();
    let id = cluster(&agent.wait_until_healthy().await).id.clone();
    agent.stop().await;
    alpha.traits.machine = machine('2');
    alpha.start().wait_for_exit().await.unwrap_err();
    std::fs::remove_file(alpha.dir.path().join("data/raft/machine")).unwrap();
    let agent = alpha.start();
    assert_eq!(cluster(&agent.wait_until_healthy().await).id, id);
    agent.stop().await;
    alpha.traits.machine = machine('1');
    alpha.start().wait_for_exit().await.unwrap_err();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_survivors_disk_can_be_recovered_in_any_machine() {
    let [mut alpha] = Host::uninitialised(["alpha"]);
    alpha.traits.machine = machine('1');
    let agent = alpha.start();
    agent.wait_until_healthy().await;
    agent.stop().await;
    alpha.traits.machine = machine('2');
    recovery::load_survivor(alpha.config(), Level::NEWEST).unwrap().recover().unwrap();
    alpha.start().wait_until_healthy().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn of_two_agents_with_cloned_data_the_first_exits_until_an_operator_chooses() {
    for of_leader in [false, true] {
        let hosts = Host::uninitialised(["alpha", "beta", "gamma"]);
        let mut agents = start(&hosts).await.map(Some);
        let at = leader(&wait_for_all_servers(agents[0].as_ref().unwrap(), 3).await, &hosts);
        let (cloned, other) = if of_leader { (at, (at + 1) % 3) } else { ((at + 1) % 3, at) };
        agents[cloned].take().unwrap().stop().await;
        let copied = copy_of(&hosts[cloned]);
        let original = hosts[cloned].start();
        wait_for_all_servers(&original, 3).await;
        let id = node(&wait_for_all_servers(agents[other].as_ref().unwrap(), 3).await, hosts[cloned].name).id;

        let copy = copied.start();
        let error = original.wait_for_exit().await.unwrap_err();
        for word in [
            &format!("(ID {id})"),
            "copy of the data of this host",
            "on one of the two hosts, move raft/ out of the data directory",
        ] {
            assert!(error.contains(word), "{word}: {error}");
        }
        let refused = hosts[cloned].start().wait_for_exit().await.unwrap_err();
        let file = hosts[cloned].dir.path().join("data/raft/machine").display().to_string();
        assert!(
            refused.contains("two hosts have run an agent") && refused.contains(&format!("remove {file}")),
            "{refused}"
        );

        // The other servers continue, and accept the copy that the operator chooses.
        apply(agents[other].as_ref().unwrap(), manifest(&[("a", "")])).await.unwrap();
        // The copy may lack entries that the original has acknowledged since, and may have exited for that reason.
        let _ = copy.shut_down().await;
        std::fs::remove_file(file).unwrap();
        wait_for_all_servers(&hosts[cloned].start(), 3).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_with_rolled_back_data_exits_and_a_reinstalled_host_replaces_it() {
    let mut hosts = Host::uninitialised(["alpha", "beta", "gamma"]);
    let mut agents = start(&hosts).await.map(Some);
    let at = leader(&wait_for_all_servers(agents[0].as_ref().unwrap(), 3).await, &hosts);
    let back = (at + 1) % 3;
    agents[back].take().unwrap().stop().await;
    let earlier = copy_of(&hosts[back]);
    let agent = hosts[back].start();
    let id = node(&wait_for_all_servers(&agent, 3).await, hosts[back].name).id;
    apply(&agent, manifest(&[("a", ""), ("b", ""), ("c", "")])).await.unwrap();
    wait_for_running(&agent, 3).await;
    agent.stop().await;

    let [now, then] = [&hosts[back], &earlier].map(|host| host.dir.path().join("data"));
    std::fs::remove_dir_all(&now).unwrap();
    std::fs::rename(then, &now).unwrap();
    let actions = hosts[back].units.state().requests.clone();
    // After the first detection, the server refuses to start on its own, without contacting the leader.
    let dir = now.join("raft").display().to_string();
    let first = ("this server acknowledged log entries up to", "its disk was replaced or rolled back");
    let later = (&*dir, "its disk was replaced or restored to an earlier time");
    for (from, cause) in [first, later, later] {
        let error = hosts[back].start().wait_for_exit().await.unwrap_err();
        for word in [from, cause, "blixard node replace"] {
            assert!(error.contains(word), "{word}: {error}");
        }
    }
    assert_eq!(hosts[back].units.state().requests, actions, "the host's units are unchanged");

    let leader_agent = agents[at].as_ref().unwrap();
    apply(leader_agent, manifest(&[("a", ""), ("b", ""), ("c", ""), ("d", "")])).await.unwrap();
    wait_until_unreachable(leader_agent, hosts[back].name).await;
    // Do what `blixard node replace` does, and then reinstall the host.
    remove(leader_agent, hosts[back].name, true).await.unwrap();
    hosts[back].dir = tempfile::tempdir().unwrap();
    hosts[back].units = FakeUnits::default();
    let reinstalled = hosts[back].start();
    assert!(node(&wait_for_all_servers(&reinstalled, 3).await, hosts[back].name).id > id);
    wait_for_running(&reinstalled, 4).await;
    assert_no_vm_runs_twice(&hosts);
}
