//! Who may write a copy, and the certificates that prove it.

use std::io::Read as _;
use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;

use blixard_cluster::pki::{
    Authority, CertificateClock, Issued, generate_cluster_id, member_server, unverified_client,
};
use blixard_model::replication::{CopyMode, CopyState, Denial};
use blixard_model::types::{Attempt, ClusterEpoch, NodeId};
use blixard_relay::wire::{PROTOCOL, ReplicationHello, ReplicationResponse};
use rustls::{ServerConnection, StreamOwned};

use crate::cluster::Cluster;
use crate::guest::Change;
use crate::host::Host;
use crate::pattern;
use crate::peer::{Peer, as_member, hello};

fn response_to(cluster: &Cluster, host: usize, hello: &ReplicationHello) -> ReplicationResponse {
    Peer::greet(cluster, as_member(&cluster.hosts[host].identity), hello).unwrap().1
}

#[test]
fn a_standby_serves_only_its_primary_in_the_current_attempt() {
    let mut cluster = Cluster::replicated(2);
    let attempt = cluster.record.attempt;
    let resumed = ReplicationHello { resumes: true, ..hello(&cluster) };
    for (host, hello) in [
        (2, resumed.clone()),
        (0, ReplicationHello { attempt: Attempt(attempt.0 - 1), ..resumed.clone() }),
        (0, ReplicationHello { attempt: Attempt(attempt.0 + 1), ..resumed.clone() }),
        (0, ReplicationHello { instance: "db-1".parse().unwrap(), ..resumed.clone() }),
    ] {
        assert_eq!(response_to(&cluster, host, &hello), ReplicationResponse::Denied(Denial::Unexpected), "{hello:?}");
    }
    let foreign = Authority::create(generate_cluster_id()).unwrap().identify(NodeId(1)).unwrap();
    let mut with_foreign_certificate = unverified_client();
    with_foreign_certificate.client_auth_cert_resolver = as_member(&foreign).client_auth_cert_resolver;
    for config in [unverified_client(), with_foreign_certificate] {
        assert!(Peer::greet(&cluster, config, &resumed).is_err());
    }
    cluster.write(0, Change::Data(pattern(1, 4096)));
    cluster.assert_equal();
    assert_eq!(cluster.record.attempt, attempt, "no refusal disturbs the primary");

    cluster.stop_guest();
    for hello in [resumed, hello(&cluster)] {
        assert_eq!(response_to(&cluster, 0, &hello), ReplicationResponse::Denied(Denial::Sealed));
    }
}

#[test]
fn a_primary_sends_nothing_to_another_member_at_the_standbys_address() {
    let mut cluster = Cluster::new(CopyMode::Move, 1);
    let identity = cluster.hosts[2].identity.clone();
    blixard_host::run_dir::write(&cluster.standby().run_dir.relay_identity(), &identity).unwrap();
    cluster.wait_for(|cluster| cluster.primary().has_error("cannot reach the standby's relay"));
    assert_eq!(cluster.standby().volumes.standby_copies(), []);
}

#[test]
fn a_primary_sends_no_write_on_a_connection_that_the_standby_has_not_admitted() {
    let mut cluster = Cluster::new(CopyMode::Replica, 1);
    cluster.hosts[0].stop_relay();
    cluster.hosts[0].stall_timeout = Duration::from_secs(2);
    cluster.hosts[0].start_relay();
    cluster.start_guest();
    cluster.wait_for_copy(CopyState::InSync);
    cluster.hosts[1].stop_relay();
    let listener = TcpListener::bind(cluster.standby().address).unwrap();
    let mut config = Arc::unwrap_or_clone(member_server(&cluster.standby().identity).unwrap().config);
    config.alpn_protocols = vec![PROTOCOL.to_vec()];
    let write = cluster.begin_write(0, Change::Data(pattern(1, 4096)));
    let silent_standby = std::thread::spawn(move || {
        let config = Arc::new(config);
        let mut received = Vec::new();
        while received.is_empty() {
            let tls = ServerConnection::new(Arc::clone(&config)).unwrap();
            // The primary ends the connection without an alert.
            _ = StreamOwned::new(tls, listener.accept().unwrap().0).read_to_end(&mut received);
        }
        received
    });
    assert!(cluster.join(write));
    cluster.invalidate();
    let received = cluster.join(silent_standby);
    let sizes = received[..8].chunks(4).map(|size| u32::from_be_bytes(size.try_into().unwrap()) as usize);
    assert_eq!(received.len(), 8 + sizes.sum::<usize>(), "only the first message was sent");
}

/// Gives a host a new certificate from the first of `trusted`.
fn reissue(host: &mut Host, trusted: &[&Authority]) {
    let certificate = trusted[0].issue(&host.identity.request().unwrap(), ClusterEpoch::FIRST, host.identity.node);
    let authorities = trusted.iter().map(|authority| authority.certificate().to_vec()).collect();
    let issued = Issued { authorities, certificate: certificate.unwrap() };
    host.set_identity(host.identity.reissued(issued, CertificateClock::default()).unwrap());
}

#[test]
fn replication_continues_through_a_renewal_and_each_step_of_a_ca_rotation() {
    let mut cluster = Cluster::replicated(1);
    let new = Authority::create(cluster.authority.cluster()).unwrap();
    let mut seed = 0;
    for step in 0..4 {
        for host in [0, 1] {
            let old = &cluster.authority;
            let attempt = cluster.record.attempt;
            let trusted: [&[&Authority]; 4] = [&[old], &[old, &new], &[&new, old], &[&new]];
            reissue(&mut cluster.hosts[host], trusted[step]);
            seed += 1;
            cluster.write(0, Change::Data(pattern(seed, 4096)));
            assert_eq!(cluster.record.attempt, attempt, "an open connection stays");
            cluster.invalidate();
            cluster.wait_for_copy(CopyState::InSync);
            cluster.assert_equal();
        }
    }
    let retired = cluster.authority.identify(NodeId(1)).unwrap();
    let mut config = unverified_client();
    config.client_auth_cert_resolver = as_member(&retired).client_auth_cert_resolver;
    assert!(Peer::greet(&cluster, config, &hello(&cluster)).is_err());
}
