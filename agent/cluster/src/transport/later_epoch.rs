//! Detects that the cluster was recovered or restored without this host.
//!
//! A link refuses another epoch by the certificate's name alone, which proves nothing. A probe completes the handshake,
//! so the peer owns a certificate from a CA that this host trusts.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use blixard_model::types::{Address, ClusterEpoch, NodeName, TrustAnchor};
use futures_util::future::join_all;

use super::{MemberDirectory, Transport, connect};
use crate::pki::{NodeIdentity, PeerError, joining_client, key_of, peer_of};

const PROBE_INTERVAL: Duration = Duration::from_secs(3);

/// A peer that has proved to be in a later epoch of this host's cluster.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "the cluster was recovered or restored without {own}: {peer} is in epoch {epoch}, and may run the same VMs\n\
     hint: on {own}, stop the agent, run `blixard cluster rejoin`, and start the agent; if {own} was removed \
     from the cluster, power it off or reinstall it instead"
)]
pub struct LaterEpoch {
    own: String,
    peer: String,
    epoch: ClusterEpoch,
}

impl Transport {
    /// Probes the servers in `members` and the configured ones. A server that is down proves nothing.
    pub async fn find_later_epoch(&self, identity: &NodeIdentity, members: &MemberDirectory) -> Option<LaterEpoch> {
        let own = &self.shared.own.name;
        let mut peers: BTreeMap<&Address, &NodeName> = BTreeMap::new();
        peers.extend(self.shared.servers.iter().map(|server| (&server.address, &server.name)));
        peers.extend(members.servers().map(|(_, member)| (&member.address, &member.name)));
        peers.retain(|_, name| *name != own);
        let mut probes = Vec::new();
        for address in peers.keys() {
            probes.push(probe(address, identity));
        }
        let epochs = join_all(probes).await;
        let (peer, epoch) = peers.values().zip(epochs).find_map(|(peer, epoch)| Some((peer, epoch?)))?;
        Some(LaterEpoch { own: own.to_string(), peer: peer.to_string(), epoch })
    }

    /// Keeps [`Self::later_epoch`] current, by probing while a server is unreachable. Never returns.
    pub async fn watch_epochs(self: Arc<Self>) {
        loop {
            tokio::time::sleep(PROBE_INTERVAL).await;
            let members = self.shared.directory.borrow().clone();
            let found = match self.identity() {
                Some(identity) if !self.faults().is_empty() => self.find_later_epoch(&identity, &members).await,
                _ => None,
            };
            self.shared.later_epoch.send_replace(found);
        }
    }

    pub fn later_epoch(&self) -> Option<LaterEpoch> {
        self.shared.later_epoch.borrow().clone()
    }
}

/// Returns the epoch of the host at `address`, if it is later than that of `identity`.
async fn probe(address: &Address, identity: &NodeIdentity) -> Option<ClusterEpoch> {
    for authority in &identity.issued.authorities {
        let anchor = TrustAnchor { cluster: identity.cluster, authority: key_of(authority).ok()? };
        let Ok(stream) = connect::connect(address, Arc::new(joining_client(anchor))).await else { continue };
        let certificate = stream.get_ref().1.peer_certificates()?.first()?;
        if let Err(PeerError::OtherEpoch { found, own }) = peer_of(certificate, identity.cluster, identity.epoch) {
            return (found.number > own.number).then_some(found);
        }
    }
    None
}
