//! A host's own manifest: offered at start and on reload, and left pending if it is outdated.

use blixard_core::state::MAX_LISTED_MANIFESTS;
use blixard_daemon::agent::Control;
use blixard_model::manifest::Manifest;
use blixard_model::types::Level;
use blixard_proto::api::{AcceptManifestRequest, ListManifestsRequest, RollBackManifestRequest, StatusReply};
use blixard_testkit::agents::{Agent, Host, manifest, manifest_of, wait_for};

use super::{apply, start, wait_for_all_servers, wait_for_servers};

/// Waits until exactly `vms` are declared and the number of pending manifests is `pending`.
async fn wait_for_vms(agent: &Agent, vms: &[&str], pending: usize) -> StatusReply {
    let wanted = |status: &StatusReply| {
        let declared = status.instances.iter().filter(|vm| vm.state != "stopping").map(|vm| vm.vm.as_str());
        declared.eq(vms.iter().copied()) && status.held.len() == pending
    };
    agent.wait_for_status(&format!("{vms:?} and {pending} held"), wanted).await
}

fn write_host_manifest(host: &Host, vm: &str) {
    std::fs::write(host.manifest(), manifest(&[(vm, "")])).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hosts_manifest_is_applied_at_start_and_on_reload() {
    let hosts = Host::uninitialised(["alpha", "beta", "gamma"]);
    write_host_manifest(&hosts[1], "a");
    let agents = start(&hosts).await;
    wait_for_vms(&agents[0], &["a"], 0).await;
    write_host_manifest(&hosts[1], "b");
    agents[1].send(Control::Reload).await;
    wait_for_vms(&agents[2], &["b"], 0).await;
    // Reloading the same manifest changes nothing.
    agents[1].send(Control::Reload).await;
    wait_for_all_servers(&agents[1], 3).await;
    wait_for_vms(&agents[1], &["b"], 0).await;
}

/// Switches a host to a system with this revision, which declares only `vm`. Returns the revision of its record, if any.
async fn switch_to_revision(host: &Host, agent: &Agent, vm: &str, revision: &str) -> Option<String> {
    write_host_manifest(host, vm);
    std::fs::write(host.manifest().with_file_name("revision"), revision).unwrap();
    agent.send(Control::Reload).await;
    wait_for_vms(agent, &[vm], 0).await;

    let request = ListManifestsRequest { with_releases: true, ..<_>::default() };
    let mut releases = agent.client().await.list_manifests(request).await.unwrap().into_inner().releases;
    Some(releases.pop()?.declared?.short_revision)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_switch_records_the_revision_of_its_system() {
    let hosts = Host::uninitialised(["alpha"]);
    write_host_manifest(&hosts[0], "a");
    let [agent] = start(&hosts).await;
    wait_for_vms(&agent, &["a"], 0).await;
    assert_eq!(switch_to_revision(&hosts[0], &agent, "b", "v2-dirty").await.as_deref(), Some("v2-dirty"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revision_neither_delays_a_switch_during_an_upgrade_nor_raises_the_level() {
    let mut hosts = Host::uninitialised(["alpha"]);
    hosts[0].level_after = 3600;
    hosts[0].traits.max_level = Level(11);
    write_host_manifest(&hosts[0], "a");
    let [agent] = start(&hosts).await;
    wait_for_vms(&agent, &["a"], 0).await;
    agent.stop().await;

    hosts[0].traits.max_level = Level::NEWEST;
    let [agent] = start(&hosts).await;
    wait_for_vms(&agent, &["a"], 0).await;
    assert_eq!(switch_to_revision(&hosts[0], &agent, "b", "v2").await, None);
    assert_eq!(wait_for_vms(&agent, &["b"], 0).await.cluster.unwrap().feature_level, 11);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_previously_current_manifest_stays_pending_until_a_user_accepts_it() {
    let hosts = Host::uninitialised(["alpha"]);
    write_host_manifest(&hosts[0], "a");
    let [agent] = start(&hosts).await;
    wait_for_vms(&agent, &["a"], 0).await;
    apply(&agent, manifest_of(r#""servers": 1"#, &[("b", "")])).await.unwrap();
    agent.send(Control::Reload).await;
    let status = wait_for_vms(&agent, &["b"], 1).await;
    let pending = &status.held[0];
    assert_eq!(pending.node, "alpha");
    for expected in ["cluster.servers: 1 → 3", "a-0"] {
        assert!(pending.diff.iter().any(|line| line.contains(expected)), "{:?}", pending.diff);
    }
    let overridden = status.problem_details.iter().find(|problem| problem.code == "manifest-overridden").unwrap();
    assert_eq!(overridden.severity, "notice");
    assert!(overridden.hint.contains("to undo it, run `blixard manifest accept alpha`"), "{}", overridden.hint);

    let mut client = agent.client().await;
    let wrong = AcceptManifestRequest { node: "beta".to_owned() };
    let refused = client.accept_manifest(wrong).await.unwrap_err();
    assert!(refused.message().contains("beta"), "{refused}");
    client.accept_manifest(AcceptManifestRequest { node: "alpha".to_owned() }).await.unwrap();
    wait_for_vms(&agent, &["a"], 0).await;
    client.roll_back_manifest(RollBackManifestRequest { from: "a test".to_owned() }).await.unwrap();
    wait_for_vms(&agent, &["b"], 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_authoritative_host_reapplies_an_old_manifest_on_reload_but_not_at_boot() {
    let [mut alpha] = Host::uninitialised(["alpha"]);
    alpha.authority = Some(true);
    write_host_manifest(&alpha, "a");
    let agent = alpha.start();
    wait_for_vms(&agent, &["a"], 0).await;
    apply(&agent, manifest(&[("b", "")])).await.unwrap();
    wait_for_vms(&agent, &["b"], 0).await;
    agent.stop().await;
    for boots in [false, true] {
        if boots {
            std::fs::remove_file(alpha.dir.path().join("run/offered"))
                .expect("the record of the submitted manifest exists");
        }
        let agent = alpha.start();
        wait_for_vms(&agent, &["b"], 1).await;
        agent.stop().await;
    }
    let agent = alpha.start();
    wait_for_vms(&agent, &["b"], 1).await;
    agent.send(Control::Reload).await;
    wait_for_vms(&agent, &["a"], 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_host_manifest_is_reported_and_the_next_valid_one_is_applied() {
    let hosts = Host::uninitialised(["alpha"]);
    write_host_manifest(&hosts[0], "a");
    let [agent] = start(&hosts).await;
    wait_for_vms(&agent, &["a"], 0).await;
    std::fs::write(hosts[0].manifest(), r#"{ "version": 1, "vms": { "b": { "runers": [] } } }"#).unwrap();
    agent.send(Control::Reload).await;
    let wait_for_problem = async |text| {
        agent.wait_for_status(text, |status| status.problems.iter().any(|problem| problem.contains(text))).await;
    };
    wait_for_problem("runers").await;
    wait_for_vms(&agent, &["a"], 0).await;
    std::fs::remove_file(hosts[0].manifest()).unwrap();
    agent.send(Control::Reload).await;
    wait_for_problem("cannot read the manifest").await;
    wait_for_vms(&agent, &["a"], 0).await;
    write_host_manifest(&hosts[0], "c");
    agent.send(Control::Reload).await;
    wait_for_vms(&agent, &["c"], 0).await;
    agent.wait_until_healthy().await;
    wait_for("the units to follow", async || {
        let running: Vec<_> = hosts[0].units.state().observed.vms.keys().map(ToString::to_string).collect();
        if running == ["c-0"] { Ok(()) } else { Err(format!("{running:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_manifest_that_the_cluster_has_does_not_enter_the_log_again() {
    // Not the VM's name, which is also in the reports about its instance.
    const DEVICE: &str = "a-device-that-only-the-manifest-has";
    let hosts = Host::uninitialised(["alpha"]);
    let uses = format!(r#", "uses": ["{DEVICE}"]"#);
    std::fs::write(hosts[0].manifest(), manifest(&[("a", &uses)])).unwrap();
    let [agent] = start(&hosts).await;
    let has_newest_level =
        |status: &StatusReply| status.cluster.as_ref().is_some_and(|cluster| cluster.upgrade.is_none());
    wait_for_vms(&agent, &["a"], 0).await;
    agent.wait_for_status("the newest feature level", has_newest_level).await;
    apply(&agent, manifest(&[("b", "")])).await.unwrap();
    wait_for_vms(&agent, &["b"], 0).await;
    let mentions = || {
        let segments = std::fs::read_dir(hosts[0].dir.path().join("data/raft/log")).unwrap();
        let log = segments.flat_map(|file| std::fs::read(file.unwrap().path()).unwrap()).collect::<Vec<_>>();
        log.windows(DEVICE.len()).filter(|window| *window == DEVICE.as_bytes()).count()
    };
    let before = mentions();
    agent.send(Control::Reload).await;
    wait_for_vms(&agent, &["b"], 1).await;
    assert!(before > 0 && mentions() == before, "{before} and {}", mentions());
}

/// Returns a manifest with `servers` servers, and a database and a web server of these priorities.
fn release(servers: usize, db_priority: u32, web_priority: u32) -> Vec<u8> {
    let db = format!(r#", "diskMiB": 1, "priority": {db_priority}"#);
    let web = format!(r#", "priority": {web_priority}"#);
    manifest_of(&format!(r#""servers": {servers}"#), &[("db", &db), ("web", &web)])
}

fn hash_of(json: &[u8]) -> String {
    Manifest::parse(json).unwrap().hash().to_string()
}

/// Switches a host to the manifest `json`, and waits until its agent has finished the offer.
async fn switch(host: &Host, agent: &Agent, json: &[u8]) {
    std::fs::write(host.manifest(), json).unwrap();
    agent.send(Control::Reload).await;
    wait_for_offer(host, json).await;
}

async fn wait_for_offer(host: &Host, json: &[u8]) {
    wait_for("the offer", async || {
        let offered = std::fs::read_to_string(host.config().last_offer()).unwrap_or_default();
        if offered == hash_of(json) { Ok(()) } else { Err(offered) }
    })
    .await;
}

async fn current_hash(agent: &Agent) -> String {
    let reply = agent.client().await.list_manifests(ListManifestsRequest::default()).await.unwrap();
    reply.into_inner().heads.pop().unwrap().hash
}

/// Starts three hosts that declare `old`, and switches them all to `new`.
async fn start_updated(old: &[u8], new: &[u8]) -> ([Host; 3], [Agent; 3]) {
    let mut hosts = Host::uninitialised(["alpha", "beta", "gamma"]);
    for host in &mut hosts {
        host.authority = None;
        std::fs::write(host.manifest(), old).unwrap();
    }
    let agents = hosts.each_ref().map(Host::start);
    for host in &hosts {
        wait_for_offer(host, old).await;
    }
    for (host, agent) in hosts.iter().zip(&agents) {
        switch(host, agent, new).await;
    }
    (hosts, agents)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rollback_that_changes_a_vm_with_data_waits_for_most_hosts() {
    // With one server, two of the hosts are workers.
    for servers in [3, 1] {
        let old = release(servers, 1, 1);
        let new = release(servers, 2, 1);
        let (hosts, agents) = start_updated(&old, &new).await;
        wait_for_servers(&agents[0], servers, 3).await;

        switch(&hosts[2], &agents[2], &old).await;
        assert_eq!(current_hash(&agents[0]).await, hash_of(&new));
        let status = wait_for_vms(&agents[0], &["db", "web"], 1).await;
        let problem = status.problem_details.iter().find(|problem| problem.code == "manifest-outdated").unwrap();
        let reason = "only 1 of 3 hosts have returned to it, and it would change or remove VMs with data (db)";
        assert!(problem.message.ends_with(reason), "{}", problem.message);

        switch(&hosts[1], &agents[1], &old).await;
        assert_eq!(current_hash(&agents[0]).await, hash_of(&old));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn hosts_that_are_rolled_back_at_once_count_each_other() {
    let old = release(3, 1, 1);
    let (hosts, agents) = start_updated(&old, &release(3, 2, 1)).await;
    tokio::join!(switch(&hosts[1], &agents[1], &old), switch(&hosts[2], &agents[2], &old));
    assert_eq!(current_hash(&agents[0]).await, hash_of(&old));
}

#[tokio::test(flavor = "multi_thread")]
async fn one_host_rolls_back_vms_without_data() {
    let old = release(3, 1, 1);
    let (hosts, agents) = start_updated(&old, &release(3, 1, 2)).await;
    switch(&hosts[2], &agents[2], &old).await;
    assert_eq!(current_hash(&agents[0]).await, hash_of(&old));
}

#[tokio::test(flavor = "multi_thread")]
async fn below_level_11_a_restart_does_not_submit_a_manifest_that_the_cluster_has_forgotten() {
    let [mut alpha] = Host::uninitialised(["alpha"]);
    alpha.traits.max_level = Level(10);
    let declared = release(1, 1, 0);
    std::fs::write(alpha.manifest(), &declared).unwrap();
    let agent = alpha.start();
    wait_for_offer(&alpha, &declared).await;
    let mut last = Vec::new();
    for priority in (1..).take(MAX_LISTED_MANIFESTS) {
        last = release(1, 1, priority);
        apply(&agent, last.clone()).await.unwrap();
    }
    agent.stop().await;

    let agent = alpha.start();
    agent.wait_until_healthy().await;
    assert_eq!(current_hash(&agent).await, hash_of(&last));
}
