//! Certificate renewal and expiry, and rotation of the certificate authority.

use std::path::PathBuf;
use std::time::Duration;

use blixard_cluster::pki::{CertificateClock, NodeIdentity};
use blixard_proto::api as proto;
use blixard_testkit::agents::{Agent, Api, Host, wait_for};

use super::removal::{assert_exits_as_removed, remove, wait_until_unreachable};
use super::tokens::{bootstrap_with_token, create_token, with_token};
use super::{cluster, start, wait_for_all_servers, wait_for_join_error, wait_for_servers};

fn advance_clocks(hosts: &mut [Host], days: u64) {
    for host in hosts {
        host.traits.clock = CertificateClock { ahead: Duration::from_secs(days * 24 * 3600) };
    }
}

fn certificate_path(host: &Host) -> PathBuf {
    host.dir.path().join("data/raft/certificate")
}

async fn wait_for_renewal(host: &Host) -> Vec<u8> {
    let read = async || std::fs::read(certificate_path(host)).map_err(|error| error.to_string());
    wait_for("a renewed certificate", read).await
}

async fn stop<const N: usize>(agents: [Agent; N]) {
    for agent in agents {
        agent.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn certificates_are_renewed_before_expiry_without_disruption() {
    let mut hosts = Host::uninitialised(["alpha", "beta", "gamma"]);
    stop(start(&hosts).await).await;
    assert!(hosts.iter().all(|host| !certificate_path(host).exists()));
    advance_clocks(&mut hosts, 62);
    let agents = start(&hosts).await;
    let before = cluster(&wait_for_all_servers(&agents[0], 3).await).clone();
    let mut certificates = Vec::new();
    for host in &hosts {
        certificates.push(wait_for_renewal(host).await);
    }
    let after = cluster(&wait_for_all_servers(&agents[0], 3).await).clone();
    assert_eq!((before.leader, before.term), (after.leader, after.term));
    stop(agents).await;
    // The original certificates have expired. The renewed ones are used, and not renewed again before they are due.
    advance_clocks(&mut hosts, 100);
    let agents = start(&hosts).await;
    for (host, certificate) in hosts.iter().zip(&certificates) {
        assert_eq!(wait_for_renewal(host).await, *certificate);
    }
    stop(agents).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_renewal_is_reported_with_its_reason_until_it_succeeds() {
    let (mut alpha, agent, [mut beta]) = bootstrap_with_token(["beta"]).await;
    let other = beta.start();
    let first = cluster(&wait_for_servers(&other, 1, 2).await).certificate_expires;
    stop([agent, other]).await;
    for host in [&mut alpha, &mut beta] {
        advance_clocks(std::slice::from_mut(host), 80);
    }
    let other = beta.start();
    let is_reported = |status: &proto::StatusReply| {
        let is_of_it = |problem: &String| problem.contains("the certificate of beta expires in 9 days");
        status.problems.iter().any(|problem| is_of_it(problem) && problem.contains("without the cluster secret"))
    };
    assert_eq!(cluster(&other.wait_for_status("the renewal failure", is_reported).await).certificate_expires, first);
    let agent = alpha.start();
    let renewed = cluster(&wait_for_servers(&other, 1, 2).await).certificate_expires;
    assert!(renewed > first + 70 * 24 * 3600 * 1000, "{renewed} {first}");
    stop([agent, other]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_starts_unaided_after_all_certificates_have_expired() {
    // A host without the cluster secret cannot sign its own certificate.
    let (mut alpha, agent, [mut beta]) = bootstrap_with_token(["beta"]).await;
    let other = beta.start();
    wait_for_servers(&other, 1, 2).await;
    stop([agent, other]).await;
    for host in [&mut alpha, &mut beta] {
        advance_clocks(std::slice::from_mut(host), 1000);
    }
    let agents = [beta.start(), alpha.start()];
    for agent in &agents {
        wait_for_servers(agent, 1, 2).await;
    }
    // An unreadable certificate is treated as missing.
    stop(agents).await;
    std::fs::write(certificate_path(&beta), "damaged").unwrap();
    let agents = [alpha.start(), beta.start()];
    wait_for_servers(&agents[1], 1, 2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_host_learns_of_its_removal_despite_an_expired_certificate() {
    let (mut alpha, agent, [mut beta]) = bootstrap_with_token(["beta"]).await;
    let other = beta.start();
    wait_for_servers(&other, 1, 2).await;
    other.stop().await;
    wait_until_unreachable(&agent, "beta").await;
    remove(&agent, "beta", true).await.unwrap();
    agent.stop().await;
    for host in [&mut alpha, &mut beta] {
        advance_clocks(std::slice::from_mut(host), 1000);
    }
    let agent = alpha.start();
    assert_exits_as_removed(beta.start()).await;
    wait_for_all_servers(&agent, 1).await;
}

pub async fn rotate(agent: &Api, given: Option<proto::GivenAuthority>) -> Result<(), tonic::Status> {
    agent.client().await.rotate_authority(proto::RotateAuthorityRequest { given }).await.map(|_| ())
}

/// Waits until a host's stored identity trusts exactly one authority, other than `except`, and returns it.
async fn wait_for_single_authority(host: &Host, except: &[Vec<u8>]) -> Vec<Vec<u8>> {
    let read = async || {
        let bytes = std::fs::read(certificate_path(host)).map_err(|error| error.to_string())?;
        let kept: NodeIdentity = postcard::from_bytes(&bytes).map_err(|error| error.to_string())?;
        let trusted = kept.issued.authorities;
        if trusted.len() == 1 && trusted != except {
            Ok(trusted)
        } else {
            Err(format!("{} trusted CAs", trusted.len()))
        }
    };
    wait_for("a single new CA", read).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_authority_is_rotated_without_disruption() {
    let hosts = Host::uninitialised(["alpha", "beta", "gamma"]);
    let [alpha, beta, gamma] = start(&hosts).await;
    let [worker] = with_token(["delta"], &hosts[0], &create_token(&alpha).await.token);
    let delta = worker.start();
    if cluster(&wait_for_servers(&alpha, 3, 4).await).leader != "alpha" {
        let request = proto::TransferLeaderRequest { name: "alpha".to_owned() };
        alpha.client().await.transfer_leader(request).await.unwrap();
    }
    let before = cluster(&wait_for_servers(&alpha, 3, 4).await).clone();
    let old_token = create_token(&alpha).await.token;
    // Only a host with the cluster secret can create an authority.
    let error = rotate(&delta, None).await.unwrap_err();
    assert!(error.message().contains("no cluster secret"), "{error}");

    // The rotation waits for a host that is down, which would otherwise trust no other host afterwards.
    beta.stop().await;
    rotate(&alpha, None).await.unwrap();
    let waits = "waiting for beta to trust the new CA";
    let is_reported = |status: &proto::StatusReply| status.problems.iter().any(|problem| problem.contains(waits));
    gamma.wait_for_status("the list of remaining hosts", is_reported).await;
    let error = rotate(&alpha, None).await.unwrap_err();
    assert!(error.message().contains("being rotated"), "{error}");
    let beta = hosts[1].start();
    let mut trusted = Vec::new();
    for host in hosts.iter().chain([&worker]) {
        trusted.push(wait_for_single_authority(host, &[]).await);
    }
    assert!(trusted.iter().all(|one| *one == trusted[0]));
    let after = cluster(&wait_for_servers(&alpha, 3, 4).await).clone();
    assert_eq!((before.leader, before.term), (after.leader, after.term));

    // The cluster restarts from disk, and joining hosts receive only the new authority.
    stop([alpha, beta, gamma, delta]).await;
    let [alpha, beta, gamma] = hosts.each_ref().map(Host::start);
    let delta = worker.start();
    for agent in [&alpha, &beta, &gamma, &delta] {
        wait_for_servers(agent, 3, 4).await;
    }
    let [late] = with_token(["late"], &hosts[0], &old_token);
    wait_for_join_error(&late.start(), &["not issued by the expected CA", "blixard token create"]).await;
    let [late] = with_token(["late"], &hosts[0], &create_token(&delta).await.token);
    wait_for_servers(&late.start(), 3, 5).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_certificate_that_expired_while_the_authority_was_being_rotated_is_renewed_without_a_quorum() {
    let mut hosts = Host::uninitialised(["alpha", "beta", "gamma"]);
    let [alpha, beta, gamma] = start(&hosts).await;
    gamma.stop().await;
    rotate(&alpha, None).await.unwrap();
    let waits = "waiting for gamma to trust the new CA";
    let is_reported = |status: &proto::StatusReply| status.problems.iter().any(|problem| problem.contains(waits));
    for agent in [&alpha, &beta] {
        agent.wait_for_status("gamma as the only remaining host", is_reported).await;
    }
    stop([alpha, beta]).await;
    // beta's state says to trust both authorities, but it has only its original certificate.
    std::fs::remove_file(certificate_path(&hosts[1])).unwrap();
    advance_clocks(&mut hosts, 100);
    let [alpha, beta] = [hosts[0].start(), hosts[1].start()];
    for agent in [&alpha, &beta] {
        agent.wait_for_status("a quorum of the two", |status| cluster(status).quorum && is_reported(status)).await;
    }
    wait_for_renewal(&hosts[1]).await;
    stop([alpha, beta]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_supplied_authority_issues_the_certificates() {
    let [host] = Host::uninitialised(["alpha"]);
    let alpha = host.start();
    alpha.wait_until_healthy().await;
    let key = rcgen::KeyPair::generate().unwrap();
    let mut params = rcgen::CertificateParams::default();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let certificate = params.self_signed(&key).unwrap();
    let other = rcgen::KeyPair::generate().unwrap();
    let given =
        |key: &rcgen::KeyPair| Some(proto::GivenAuthority { certificate: certificate.pem(), key: key.serialize_pem() });
    let error = rotate(&alpha, given(&other)).await.unwrap_err();
    assert!(error.message().contains("the CA certificate matches the key"), "{error}");
    rotate(&alpha, given(&key)).await.unwrap();
    assert_eq!(wait_for_single_authority(&host, &[]).await, [certificate.der().to_vec()]);
    let error = rotate(&alpha, given(&key)).await.unwrap_err();
    assert!(error.message().contains("already"), "{error}");
    let [late] = with_token(["late"], &host, &create_token(&alpha).await.token);
    wait_for_servers(&late.start(), 1, 2).await;
}
