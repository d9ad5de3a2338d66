//! Joining with a token. The host authenticates the cluster by the token and sends its secret to nobody else.

use std::sync::atomic::Ordering;

use blixard_model::types::{ClusterId, NodeId, Timestamp, TokenId, TrustAnchor};

use super::rig::*;
use crate::pki::{Authority, JoinToken, PeerError, TokenSecret, generate_cluster_id, key_of};
use crate::transport::*;

/// Returns a token for `cluster` that pins `authority`.
fn token(cluster: ClusterId, authority: &Authority) -> JoinToken {
    JoinToken {
        anchor: TrustAnchor { cluster, authority: key_of(authority.certificate()).unwrap() },
        id: TokenId(7),
        secret: TokenSecret::generate(),
        expires: Timestamp(1_700_000_000_000),
    }
}

async fn redeem_at(node: &Node, token: &JoinToken) -> Result<Joined, JoinError> {
    let own = server(2, "127.0.0.1:7420".parse().unwrap());
    redeem(&server(0, node.address()), token, &join_params(own)).await
}

#[tokio::test]
async fn a_host_with_a_token_gets_a_certificate_and_the_cluster_only_the_secret_hash() {
    let cluster = Cluster::start(1).await;
    let token = token(cluster.authority.cluster(), &cluster.authority);
    let Joined { identity, members, .. } = redeem_at(&cluster.nodes[0], &token).await.unwrap();
    assert_eq!((identity.cluster, identity.node), (token.anchor.cluster, NodeId(9)));
    assert!(members.get(NodeId(9)).is_some());
    let shown = *cluster.nodes[0].recorder.credential.lock().unwrap();
    let JoinToken { id, secret, expires, .. } = &token;
    assert_eq!(shown, Some(PresentedCredential::Token { id: *id, secret: secret.hash(), expires: *expires }));
}

#[tokio::test]
async fn the_secret_is_never_sent_to_a_server_with_another_ca_another_cluster_or_no_cluster() {
    let cluster = Cluster::start(1).await;
    let id = cluster.authority.cluster();
    let node = &cluster.nodes[0];
    // The server has the token's cluster id but not its CA, as an impostor would.
    let forged = Authority::create(id).unwrap();
    let error = redeem_at(node, &token(id, &forged)).await.unwrap_err();
    let JoinError::Hello { source, .. } = error else { panic!("{error}") };
    let other = |error: &PeerConnectError| {
        matches!(error, PeerConnectError::OtherPeer { source: PeerError::OtherAuthority, .. })
    };
    assert!(matches!(&*source, HelloError::Connect(error) if other(error)), "{source}");
    let other = generate_cluster_id();
    let error = redeem_at(node, &token(other, &cluster.authority)).await.unwrap_err();
    for word in [other.to_string(), id.to_string(), "alpha@".to_owned(), "cluster.token_file".to_owned()] {
        assert!(error.to_string().contains(&word), "{word}: {error}");
    }
    let uninitialised = Node::uninitialised(0, secret(1)).await;
    let error = redeem_at(&uninitialised, &token(id, &cluster.authority)).await.unwrap_err();
    assert!(matches!(error, JoinError::Uninitialised { .. }), "{error}");
    for node in [node, &uninitialised] {
        assert_eq!(node.recorder.admits.load(Ordering::Relaxed), 0);
    }
}
