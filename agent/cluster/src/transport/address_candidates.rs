//! Candidate addresses of a member: the one in the cluster state, the one in this host's configuration, and the one
//! that the member has advertised.
//!
//! A host whose address changes can update the cluster state only through a quorum of servers, and may itself be needed
//! for that quorum. Its certificate authenticates it, so any address is safe to try.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use blixard_model::types::{Address, NodeId, NodeName, ServerEntry};
use futures_util::FutureExt as _;
use futures_util::future::select_ok;
use rustls::ClientConfig;
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;

use super::Member;
use super::connect::{PeerConnectError, STALE_AFTER, connect, retry_if_stale};

/// Member addresses from sources other than the cluster state. Clones share the same data.
#[derive(Clone, Default)]
pub struct AddressCandidates {
    configured: Arc<BTreeMap<NodeName, Address>>,
    advertised: Arc<Mutex<BTreeMap<NodeId, Address>>>,
}

impl AddressCandidates {
    /// Creates the set from the servers in this host's configuration.
    pub fn new(configured: &[ServerEntry]) -> Self {
        let configured = configured.iter().map(|server| (server.name.clone(), server.address.clone())).collect();
        Self { configured: Arc::new(configured), advertised: Arc::default() }
    }

    /// Records the address that a member has advertised. Returns whether it changed.
    pub fn record(&self, node: NodeId, address: &Address) -> bool {
        let mut advertised = self.advertised.lock().expect("the lock is not poisoned");
        advertised.insert(node, address.clone()).as_ref() != Some(address)
    }

    /// Returns the addresses to try, without duplicates. The address in the cluster state comes first.
    fn addresses_of(&self, node: NodeId, member: &Member) -> Vec<Address> {
        let advertised = self.advertised.lock().expect("the lock is not poisoned").get(&node).cloned();
        let others = self.configured.get(&member.name).cloned().into_iter().chain(advertised);
        let mut addresses = vec![member.address.clone()];
        others.for_each(|address| {
            if !addresses.contains(&address) {
                addresses.push(address);
            }
        });
        addresses
    }

    /// Connects to all addresses of a member and returns the first connection. `config` must verify its certificate.
    ///
    /// # Errors
    /// The last failure, if no address works.
    pub async fn connect(
        &self,
        node: NodeId,
        member: &Member,
        config: ClientConfig,
    ) -> Result<(Address, TlsStream<TcpStream>), PeerConnectError> {
        let config = Arc::new(config);
        let attempt = |address: Address| {
            let config = config.clone();
            async move { connect(&address, config).await.map(|stream| (address, stream)) }.boxed()
        };
        let connected =
            retry_if_stale(STALE_AFTER, || select_ok(self.addresses_of(node, member).into_iter().map(attempt)));
        connected.await.map(|(connected, _)| connected)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_is_tried_at_each_of_its_addresses_once() {
        let address = |text: &str| -> Address { text.parse().unwrap() };
        let member = Member { name: "beta".parse().unwrap(), address: address("10.0.0.2:7420"), raft: None };
        let servers = ["alpha@10.0.0.1:7420", "beta@10.0.0.52:7420"].map(|server| server.parse().unwrap());
        let candidates = AddressCandidates::new(&servers);
        assert_eq!(candidates.addresses_of(NodeId(2), &member), [address("10.0.0.2:7420"), address("10.0.0.52:7420")]);
        assert!(candidates.record(NodeId(2), &address("10.0.0.52:7420")));
        assert!(!candidates.record(NodeId(2), &address("10.0.0.52:7420")));
        assert_eq!(candidates.addresses_of(NodeId(2), &member).len(), 2);
        assert!(candidates.record(NodeId(2), &address("10.0.0.62:7420")));
        assert_eq!(candidates.addresses_of(NodeId(2), &member).len(), 3);
        let moved = Member { address: address("10.0.0.62:7420"), ..member };
        assert_eq!(candidates.addresses_of(NodeId(2), &moved), [address("10.0.0.62:7420"), address("10.0.0.52:7420")]);
    }
}
