//! Hosts that join with a token.

use blixard_cluster::pki::JoinToken;
use blixard_model::types::Timestamp;
use blixard_proto::api as proto;
use blixard_testkit::agents::{Agent, Api, Host};

use super::{cluster, wait_for_all_servers, wait_for_join_error, wait_for_servers};

const HOUR_MS: u64 = 3_600_000;

pub async fn create_token(agent: &Api) -> proto::CreateTokenReply {
    let request = proto::CreateTokenRequest { ttl_ms: HOUR_MS, role: String::new() };
    agent.client().await.create_token(request).await.unwrap().into_inner()
}

/// Returns hosts that join through `by` with `token`.
pub fn with_token<const N: usize>(names: [&'static str; N], by: &Host, token: &str) -> [Host; N] {
    let mut hosts = Host::uninitialised(names);
    for host in &mut hosts {
        let own = host.servers.iter().find(|server| server.starts_with(host.name)).cloned();
        host.servers = by.servers.iter().take(1).cloned().chain(own).collect();
        host.token = Some(token.to_owned());
    }
    hosts
}

/// Bootstraps a single-host cluster, and returns it with hosts that share one of its join tokens.
pub async fn bootstrap_with_token<const N: usize>(names: [&'static str; N]) -> (Host, Agent, [Host; N]) {
    let [bootstrap_host] = Host::uninitialised(["alpha"]);
    let alpha = bootstrap_host.start();
    alpha.wait_until_healthy().await;
    let hosts = with_token(names, &bootstrap_host, &create_token(&alpha).await.token);
    (bootstrap_host, alpha, hosts)
}

async fn states(agent: &Api) -> Vec<(String, String)> {
    let request = proto::ListTokensRequest::default();
    let tokens = agent.client().await.list_tokens(request).await.unwrap().into_inner().tokens;
    tokens.into_iter().map(|token| (token.state, token.node)).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_host_joins_with_a_token_and_no_longer_needs_it() {
    let (_founder, alpha, [host]) = bootstrap_with_token(["beta"]).await;
    let beta = host.start();
    wait_for_servers(&beta, 1, 2).await;
    assert_eq!(states(&alpha).await, [("used".to_owned(), "beta".to_owned())]);
    beta.stop().await;
    // After joining, the content of the token file does not matter.
    let [host] = [Host { token: Some("nothing".to_owned()), ..host }];
    wait_for_servers(&host.start(), 1, 2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_admits_one_of_two_hosts_and_the_error_names_that_host() {
    let (bootstrap_host, alpha, hosts) = bootstrap_with_token(["beta", "gamma"]).await;
    let agents = hosts.each_ref().map(Host::start);
    let status = wait_for_servers(&alpha, 1, 2).await;
    let joined = hosts.iter().position(|host| status.nodes.iter().any(|node| node.name == host.name)).unwrap();
    wait_for_join_error(&agents[1 - joined], &["was already used by host", hosts[joined].name, "blixard token create"])
        .await;
    assert_eq!(wait_for_servers(&agents[joined], 1, 2).await.nodes.len(), 2);
    // With its own token, the host joins without a restart, because it rereads the file.
    let [other] = with_token([hosts[1 - joined].name], &bootstrap_host, &create_token(&alpha).await.token);
    std::fs::write(hosts[1 - joined].dir.path().join("token"), other.token.unwrap()).unwrap();
    wait_for_all_servers(&agents[1 - joined], 3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_token_is_refused_with_the_reason() {
    let [bootstrap_host] = Host::uninitialised(["alpha"]);
    let [other] = Host::uninitialised(["omega"]);
    let alpha = bootstrap_host.start();
    let omega = other.start();
    let id = cluster(&alpha.wait_until_healthy().await).id.clone();
    omega.wait_until_healthy().await;
    let revoked = create_token(&alpha).await;
    let request = proto::RevokeTokenRequest { id: revoked.id.clone() };
    alpha.client().await.revoke_token(request).await.unwrap();
    let good = create_token(&alpha).await.token;
    let [mut expired, mut guessed]: [JoinToken; 2] = [&good, &good].map(|text| text.parse().ok().unwrap());
    // Simulate an expired token that the cluster has already deleted.
    expired.id.0 ^= 1;
    expired.expires = Timestamp(1);
    guessed.id = expired.id;
    let foreign = create_token(&omega).await.token;
    for (token, words) in [
        (revoked.token, [&revoked.id, "was revoked"]),
        (expired.to_string(), ["has expired", "blixard token create"]),
        (guessed.to_string(), ["is unknown to this cluster", "blixard token create"]),
        (good[..good.len() - 1].to_owned(), ["/token", "does not contain a valid join token"]),
        (foreign, [&id, "cluster.token_file"]),
    ] {
        let [host] = with_token(["beta"], &bootstrap_host, &token);
        let beta = host.start();
        wait_for_join_error(&beta, &words).await;
    }
    assert_eq!(wait_for_all_servers(&alpha, 1).await.nodes.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_host_that_joined_with_a_token_cannot_admit_others() {
    let (bootstrap_host, alpha, [host]) = bootstrap_with_token(["beta"]).await;
    let beta = host.start();
    wait_for_servers(&beta, 1, 2).await;
    let unused = create_token(&beta).await.token;
    let [mut late] = with_token(["gamma"], &bootstrap_host, &unused);
    late.servers[0] = format!("beta@{}", host.address);
    let gamma = late.start();
    wait_for_join_error(&gamma, &["beta", "without the cluster secret"]).await;
    assert_eq!(states(&alpha).await.last().unwrap().0, "unused", "the failed join does not consume the token");
    gamma.stop().await;
    late.servers.insert(0, bootstrap_host.servers[0].clone());
    wait_for_all_servers(&late.start(), 3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_host_with_a_worker_token_is_a_worker_regardless_of_its_configured_role() {
    let [bootstrap_host] = Host::uninitialised(["alpha"]);
    let alpha = bootstrap_host.start();
    alpha.wait_until_healthy().await;
    let request = |role: &str| proto::CreateTokenRequest { ttl_ms: HOUR_MS, role: role.to_owned() };
    let refused = alpha.client().await.create_token(request("king")).await.unwrap_err();
    assert!(refused.message().contains("auto, server or worker"), "{refused}");
    let token = alpha.client().await.create_token(request("worker")).await.unwrap().into_inner().token;
    let [mut host] = with_token(["beta"], &bootstrap_host, &token);
    host.role = "server";
    let beta = host.start();
    let registered =
        |status: &proto::StatusReply| status.nodes.iter().any(|node| node.name == "beta" && node.worker.is_some());
    let status = beta.wait_for_status("the host to register", registered).await;
    assert_eq!(status.nodes.iter().map(|node| node.role.as_str()).collect::<Vec<_>>(), ["leader", "worker"]);
}
