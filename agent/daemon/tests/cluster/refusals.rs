//! Hosts that are refused when they start or try to join.

use std::net::TcpListener;

use blixard_proto::api as proto;
use blixard_testkit::agents::Host;

use super::{cluster, node, start, wait_for_join_error, wait_for_servers};

#[tokio::test(flavor = "multi_thread")]
async fn a_reinstalled_host_is_refused_its_old_name_and_does_not_bootstrap() {
    let hosts = Host::uninitialised(["alpha", "beta", "gamma"]);
    let [alpha, beta, gamma] = start(&hosts).await;
    // alpha is first in the server list, so it is the host that may bootstrap.
    alpha.stop().await;
    std::fs::remove_dir_all(hosts[0].dir.path().join("data")).unwrap();
    let again = hosts[0].start();
    wait_for_join_error(&again, &["alpha", "taken by another host", "blixard node replace alpha"]).await;
    // It does not bootstrap while the other servers are unreachable either.
    again.stop().await;
    beta.stop().await;
    gamma.stop().await;
    let again = hosts[0].start();
    wait_for_join_error(&again, &["1 of 3", "beta", "gamma"]).await;
    assert!(hosts[0].units.state().requests.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_host_with_data_of_another_cluster_is_refused_with_both_named() {
    let [one] = Host::uninitialised(["alpha"]);
    let [mut other] = Host::uninitialised(["beta"]);
    let alpha = one.start();
    let beta = other.start();
    let ids =
        [cluster(&alpha.wait_until_healthy().await).id.clone(), cluster(&beta.wait_until_healthy().await).id.clone()];
    assert_ne!(ids[0], ids[1]);
    beta.stop().await;
    other.servers.insert(0, one.servers[0].clone());
    let refused = other.start().wait_for_exit().await.unwrap_err();
    let path = other.dir.path().join("data").display().to_string();
    for word in [&*ids[0], &*ids[1], "alpha@", &path, "move that directory away"] {
        assert!(refused.contains(word), "{word}: {refused}");
    }
    // With its original configuration, the host starts normally.
    other.servers.remove(0);
    assert_eq!(cluster(&other.start().wait_until_healthy().await).id, ids[1]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_host_with_data_of_another_name_is_refused_with_both_named() {
    let [mut alpha] = Host::uninitialised(["alpha"]);
    let agent = alpha.start();
    agent.wait_until_healthy().await;
    agent.stop().await;
    alpha.name = "delta";
    alpha.servers = vec![format!("delta@{}", alpha.address)];
    let refused = alpha.start().wait_for_exit().await.unwrap_err();
    assert!(refused.contains("alpha") && refused.contains("set node.name"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_host_with_the_wrong_secret_neither_bootstraps_nor_joins_and_names_the_secret_file() {
    let mut hosts = Host::uninitialised(["alpha", "beta"]);
    hosts[1].secret = "another secret of thirty-two bytes";
    let agents = hosts.each_ref().map(Host::start);
    for agent in &agents {
        wait_for_join_error(agent, &["cluster.secret_file"]).await;
    }
    let [alpha, beta] = agents;
    beta.stop().await;
    hosts[1].secret = hosts[0].secret;
    let beta = hosts[1].start();
    for agent in [&alpha, &beta] {
        wait_for_servers(agent, 1, 2).await;
    }
    // A host that joins later with the wrong secret is refused too.
    beta.stop().await;
    let [mut gamma] = Host::uninitialised(["gamma"]);
    gamma.servers.splice(0..0, hosts[0].servers.clone());
    gamma.secret = "another secret of thirty-two bytes";
    let agent = gamma.start();
    wait_for_join_error(&agent, &["cluster.secret_file", "alpha"]).await;
    agent.stop().await;
    assert_eq!(alpha.client().await.status(proto::StatusRequest::default()).await.unwrap().into_inner().nodes.len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_secret_file_that_is_missing_or_too_short_is_named() {
    let [mut alpha] = Host::uninitialised(["alpha"]);
    alpha.secret = "short";
    let refused = alpha.start().wait_for_exit().await.unwrap_err();
    let path = alpha.dir.path().join("secret").display().to_string();
    assert!(refused.contains(&path) && refused.contains("5 bytes") && refused.contains("openssl"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mismatched_server_list_is_reported() {
    let mut hosts = Host::uninitialised(["alpha", "beta", "gamma"]);
    hosts[1].servers.swap(0, 1);
    let alpha = hosts[0].start();
    let beta = hosts[1].start();
    for agent in [&alpha, &beta] {
        wait_for_join_error(agent, &["has a different server list", "same order"]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_port_in_use_is_named_with_its_setting() {
    let [alpha] = Host::uninitialised(["alpha"]);
    let taken = TcpListener::bind(alpha.address).unwrap();
    let refused = alpha.start().wait_for_exit().await.unwrap_err();
    assert!(refused.contains(&alpha.address.to_string()) && refused.contains("node.listen"), "{refused}");
    drop(taken);
    assert_eq!(node(&alpha.start().wait_until_healthy().await, "alpha").id, 1);
}
