//! Hosts that join with a key that the manifest declares.

use blixard_proto::api as proto;
use blixard_testkit::agents::{Agent, Api, Host, manifest};

use super::certificates::rotate;
use super::removal::{remove, wait_until_unreachable};
use super::tokens::{create_token, with_token};
use super::{apply, cluster, node, wait_for_join_error, wait_for_running, wait_for_servers};

/// A host's private key in PEM, and its public key in the manifest's format.
struct Key {
    pem: String,
    public: String,
}

impl Key {
    fn generate() -> Self {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
        let public = key.public_key_pem();
        Self { pem: key.serialize_pem(), public: public.lines().nth(1).unwrap().to_owned() }
    }
}

/// Bootstraps a single-host cluster. Returns the host, its agent and the cluster's authority.
async fn bootstrap_cluster() -> (Host, Agent, String) {
    let [bootstrap_host] = Host::uninitialised(["alpha"]);
    let alpha = bootstrap_host.start();
    let authority = cluster(&alpha.wait_until_healthy().await).authority.clone();
    (bootstrap_host, alpha, authority)
}

/// Returns the host beta, which joins through `by` with `key`.
fn beta(by: &Host, key: &Key, authority: &str) -> Host {
    let [host] = Host::uninitialised(["beta"]);
    let servers = by.servers.iter().chain(&host.servers).cloned().collect();
    Host { servers, key: Some((key.pem.clone(), authority.to_owned())), zone: "b", ..host }
}

/// Applies a manifest that declares beta's key, if any, and a VM that only beta may run.
async fn declare(agent: &Api, key: Option<&Key>) {
    let declared = key.map_or(String::new(), |key| format!(r#""beta": {{ "publicKey": "{}" }}"#, key.public));
    let json = String::from_utf8(manifest(&[("web", r#", "requires": { "zone": "b" }"#)])).unwrap();
    let json = json.replacen('{', &format!(r#"{{ "nodes": {{ {declared} }}, "#), 1);
    apply(agent, json.into_bytes()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_declared_host_joins_with_its_key_runs_vms_and_no_longer_needs_the_key() {
    let (bootstrap_host, alpha, authority) = bootstrap_cluster().await;
    let key = Key::generate();
    declare(&alpha, Some(&key)).await;
    let host = beta(&bootstrap_host, &key, &authority);
    let agent = host.start();
    wait_for_running(&agent, 1).await;
    agent.stop().await;
    // After joining, neither the key file nor the declaration matters.
    declare(&alpha, Some(&Key::generate())).await;
    let [host] = [Host { key: Some(("nothing".to_owned(), authority)), ..host }];
    let agent = host.start();
    wait_for_servers(&agent, 1, 2).await;
    wait_for_running(&agent, 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_host_with_an_undeclared_key_reports_what_to_declare_and_then_joins() {
    let (bootstrap_host, alpha, authority) = bootstrap_cluster().await;
    let key = Key::generate();
    let host = beta(&bootstrap_host, &key, &authority);
    let agent = host.start();
    wait_for_join_error(&agent, &["alpha@", "no key for beta", &format!("nodes.beta.publicKey to {}", key.public)])
        .await;
    declare(&alpha, Some(&Key::generate())).await;
    wait_for_join_error(&agent, &["a different key for beta", &key.public, "node.key_file"]).await;
    assert_eq!(node_names(&alpha).await, ["alpha"]);
    declare(&alpha, Some(&key)).await;
    wait_for_running(&agent, 1).await;
    assert_eq!(node_names(&alpha).await, ["alpha", "beta"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reinstalled_declared_host_joins_as_a_new_node_once_the_old_one_is_removed() {
    let (bootstrap_host, alpha, authority) = bootstrap_cluster().await;
    let key = Key::generate();
    declare(&alpha, Some(&key)).await;
    let lost = beta(&bootstrap_host, &key, &authority);
    let agent = lost.start();
    assert_eq!(node(&wait_for_running(&agent, 1).await, "beta").id, 2);
    agent.stop().await;
    let host = beta(&bootstrap_host, &key, &authority);
    let agent = host.start();
    wait_for_join_error(&agent, &["the name beta is taken", "blixard node replace beta"]).await;
    wait_until_unreachable(&alpha, "beta").await;
    remove(&alpha, "beta", true).await.unwrap();
    assert_eq!(node(&wait_for_running(&agent, 1).await, "beta").id, 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_host_with_a_declared_key_cannot_join_by_any_other_method() {
    let (bootstrap_host, alpha, authority) = bootstrap_cluster().await;
    declare(&alpha, Some(&Key::generate())).await;
    let token = create_token(&alpha).await.token;
    let by_key = beta(&bootstrap_host, &Key::generate(), &authority);
    let [by_token] = with_token(["beta"], &bootstrap_host, &token);
    let [blank] = Host::uninitialised(["beta"]);
    let by_secret = Host { servers: by_key.servers.clone(), ..blank };
    for (host, words) in [
        (by_secret, ["a key for beta", "can join only with that key"]),
        (by_token, ["a key for beta", "can join only with that key"]),
        (by_key, ["a different key for beta", "node.key_file"]),
    ] {
        let agent = host.start();
        wait_for_join_error(&agent, &words).await;
        agent.stop().await;
    }
    assert_eq!(node_names(&alpha).await, ["alpha"]);
    declare(&alpha, None).await;
    let [unused] = with_token(["beta"], &bootstrap_host, &token);
    wait_for_running(&Host { zone: "b", ..unused }.start(), 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_host_with_the_wrong_authority_or_an_invalid_key_reports_it() {
    let (bootstrap_host, alpha, authority) = bootstrap_cluster().await;
    let key = Key::generate();
    declare(&alpha, Some(&key)).await;
    let (id, hash) = authority.split_once(':').unwrap();
    let other = format!("{id}:{}", "0".repeat(hash.len()));
    let foreign = format!("{}:{hash}", "0".repeat(id.len()));
    for (authority, words) in
        [(other, ["alpha@", "blixard cluster authority"]), (foreign, [id, "cluster.authority belongs to cluster"])]
    {
        wait_for_join_error(&beta(&bootstrap_host, &key, &authority).start(), &words).await;
    }
    let without = Key { pem: key.public.clone(), ..key };
    wait_for_join_error(
        &beta(&bootstrap_host, &without, &authority).start(),
        &["/key does not contain an Ed25519", "openssl genpkey"],
    )
    .await;
    assert_eq!(node_names(&alpha).await, ["alpha"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_host_configured_with_a_replaced_authority_needs_the_new_one() {
    let (bootstrap_host, alpha, old) = bootstrap_cluster().await;
    let key = Key::generate();
    rotate(&alpha, None).await.unwrap();
    let is_over = |status: &proto::StatusReply| cluster(status).authority != old && status.problems.is_empty();
    let new = cluster(&alpha.wait_for_status("a new CA", is_over).await).authority.clone();
    declare(&alpha, Some(&key)).await;
    wait_for_join_error(&beta(&bootstrap_host, &key, &old).start(), &["alpha@", "blixard cluster authority"]).await;
    wait_for_running(&beta(&bootstrap_host, &key, &new).start(), 1).await;
}

async fn node_names(agent: &Api) -> Vec<String> {
    let status = agent.wait_for_status("the list of hosts", |status| !status.nodes.is_empty()).await;
    status.nodes.into_iter().map(|node| node.name).collect()
}
