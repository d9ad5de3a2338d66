//! Admission of hosts whose public key is declared in the current manifest. Such a host can join only with that key.
//!
//! The declared key is checked only at join time. It authenticates the node key, which is generated with the host's
//! data. A host that lost its disk still has its declared key, but must not be mistaken for its former node, which may
//! have voted, so it gets new ids. `apply` refuses any other credential for the name before it checks membership.

use blixard_model::command::{NewNode, Reply};
use blixard_model::refusal::Refusal;
use blixard_model::types::{ClusterEpoch, NodeName, PublicKey, Timestamp};

use crate::state::State;

impl State {
    pub(in crate::state) fn admit_declared(
        &mut self,
        key: &PublicKey,
        host: &NewNode,
        previous_epoch: Option<ClusterEpoch>,
        at: Timestamp,
    ) -> Result<Reply, Refusal> {
        self.check_key(&host.name, key)?;
        match previous_epoch {
            Some(previous_epoch) => self.rejoin(host, previous_epoch, |bound| bound),
            None => self.admit(host, at),
        }
    }

    /// Checks that `key` is the declared key of the host `name`.
    ///
    /// # Errors
    /// Returns the reason why the host cannot join.
    pub fn check_key(&self, name: &NodeName, key: &PublicKey) -> Result<(), Refusal> {
        match self.declared_nodes().get(name) {
            Some(declared) if declared.public_key == *key => Ok(()),
            Some(_) => Err(Refusal::KeyMismatch { node: name.clone(), key: *key }),
            None => Err(Refusal::KeyNotDeclared { node: name.clone(), key: *key }),
        }
    }

    /// Refuses a host that joins with another credential although it has a declared key.
    pub(in crate::state) fn check_undeclared(&self, name: &NodeName) -> Result<(), Refusal> {
        match self.declared_nodes().get(name) {
            Some(_) => Err(Refusal::DeclaredKeyRequired { node: name.clone() }),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use blixard_model::command::{Command, ManifestOrigin};
    use blixard_model::manifest::DeclaredNode;
    use blixard_model::types::{Hash, NodeId, RaftId, TokenId};

    use super::*;
    use crate::state::InitialNode;
    use crate::state::tests::{Fixture, manifest, new_node};

    const KEY: PublicKey = PublicKey::from_bytes([1; 32]);
    const OTHER: PublicKey = PublicKey::from_bytes([2; 32]);

    /// Applies a manifest that declares these keys for the given node numbers.
    fn declare(fixture: &mut Fixture, keys: &[(u64, PublicKey)]) {
        let mut manifest = manifest(&[]);
        let declared = |(node, key): &(u64, PublicKey)| (new_node(*node).name, DeclaredNode { public_key: *key });
        manifest.nodes = keys.iter().map(declared).collect();
        fixture.propose(Command::OfferManifest { manifest, from: ManifestOrigin::User("test".to_owned()) });
    }

    fn by_key(key: PublicKey, host: NewNode) -> Command {
        Command::AdmitDeclared { key, host, was_in: None }
    }

    /// Returns the same host after it lost its disk.
    fn reinstalled(node: u64) -> NewNode {
        NewNode { key: Hash::of(b"reinstalled"), ..new_node(node) }
    }

    fn admitted(node: u64) -> Reply {
        Reply::Admitted { node: NodeId(node), raft: Some(RaftId(node)) }
    }

    #[track_caller]
    fn assert_refused(reply: &Reply, about: &[&str]) {
        let why = reply.refusal().unwrap_or_else(|| panic!("the command was not refused: {reply:?}")).to_string();
        assert!(about.iter().all(|part| why.contains(part)), "{why}");
    }

    #[test]
    fn a_declared_host_is_admitted_by_its_key_idempotently() {
        let mut fixture = Fixture::of_nodes(1);
        declare(&mut fixture, &[(2, KEY)]);
        assert_eq!(fixture.propose(by_key(KEY, new_node(2))), admitted(2));
        assert_eq!(fixture.propose(by_key(KEY, new_node(2))), admitted(2), "the response was lost");
        assert_eq!(fixture.state.nodes()[&NodeId(2)].key, new_node(2).key);
    }

    #[test]
    fn a_host_with_a_key_that_is_not_declared_for_its_name_is_refused() {
        let mut fixture = Fixture::of_nodes(1);
        assert_refused(
            &fixture.propose(by_key(KEY, new_node(2))),
            &["no key for node2", &format!("publicKey to {KEY}")],
        );
        declare(&mut fixture, &[(2, KEY), (3, OTHER)]);
        assert_refused(
            &fixture.propose(by_key(OTHER, new_node(2))),
            &["a different key for node2", &OTHER.to_string(), "node.key_file"],
        );
        assert_refused(&fixture.propose(by_key(KEY, new_node(4))), &["no key for node4"]);
        assert_eq!(fixture.state.nodes().len(), 1);
    }

    #[test]
    fn a_declared_host_cannot_use_a_secret_or_token_even_as_a_member() {
        let mut fixture = Fixture::of_nodes(1);
        let token = TokenId(7);
        let secret = Hash::of(b"secret");
        fixture.propose(Command::CreateToken { token, secret, ttl_ms: 3_600_000, role: None });
        let expires = fixture.state.tokens()[&token].expires;
        let redeem =
            |host, previous_epoch| Command::RedeemToken { token, secret, expires, host, was_in: previous_epoch };
        assert_eq!(fixture.propose(Command::Admit(new_node(2))), admitted(2));
        assert_eq!(fixture.propose(redeem(new_node(3), None)), admitted(3));
        declare(&mut fixture, &[(2, KEY), (3, OTHER), (4, PublicKey::from_bytes([3; 32]))]);
        for node in [2, 4] {
            assert_refused(
                &fixture.propose(Command::Admit(new_node(node))),
                &[&format!("node{node}"), "can join only with that key"],
            );
        }
        assert_refused(&fixture.propose(redeem(new_node(3), None)), &["node3", "can join only with that key"]);
        assert_eq!(fixture.propose(by_key(KEY, new_node(2))), admitted(2), "the key identifies the same member");
        let first = ClusterEpoch::FIRST;
        fixture.begin_epoch(InitialNode::Survivor(NodeId(1))).unwrap();
        assert_refused(
            &fixture.propose(Command::Rejoin { host: new_node(2), was_in: first }),
            &["node2", "can join only with that key"],
        );
        assert_refused(&fixture.propose(redeem(new_node(3), Some(first))), &["node3", "can join only with that key"]);
    }

    #[test]
    fn a_host_refused_for_its_name_does_not_consume_its_token() {
        let mut fixture = Fixture::of_nodes(1);
        let token = TokenId(7);
        let secret = Hash::of(b"secret");
        fixture.propose(Command::CreateToken { token, secret, ttl_ms: 3_600_000, role: None });
        declare(&mut fixture, &[(2, KEY)]);
        let expires = fixture.state.tokens()[&token].expires;
        let redeem = |node| Command::RedeemToken { token, secret, expires, host: new_node(node), was_in: None };
        assert_refused(&fixture.propose(redeem(2)), &["node2", "can join only with that key"]);
        assert!(matches!(fixture.propose(redeem(3)), Reply::Admitted { node: NodeId(2), .. }));
    }

    #[test]
    fn a_reinstalled_declared_host_replaces_its_old_node_only_after_removal() {
        let mut fixture = Fixture::of_nodes(1);
        declare(&mut fixture, &[(2, KEY)]);
        fixture.propose(by_key(KEY, new_node(2)));
        assert_refused(
            &fixture.propose(by_key(KEY, reinstalled(2))),
            &["node2 is taken", "blixard node replace node2"],
        );
        fixture.decide(Command::SetNodeAlive { node: NodeId(2), alive: false });
        fixture.propose(Command::RemoveNode { node: NodeId(2), dead: true, abandon_volumes: false });
        let reply = fixture.propose(by_key(KEY, reinstalled(2)));
        assert!(matches!(reply, Reply::Admitted { node: NodeId(3), raft } if raft > Some(RaftId(2))), "{reply:?}");
    }

    #[test]
    fn only_the_currently_declared_key_is_accepted_and_members_stay() {
        let mut fixture = Fixture::of_nodes(1);
        declare(&mut fixture, &[(2, KEY)]);
        fixture.propose(by_key(KEY, new_node(2)));
        declare(&mut fixture, &[(2, OTHER), (3, KEY)]);
        assert!(fixture.state.nodes().contains_key(&NodeId(2)));
        assert_refused(&fixture.propose(by_key(KEY, new_node(2))), &["a different key for node2"]);
        assert_eq!(fixture.propose(by_key(KEY, new_node(3))), admitted(3));
        fixture.propose(Command::RollBackManifest { from: "test".to_owned() });
        assert_refused(&fixture.propose(by_key(OTHER, new_node(2))), &["a different key for node2"]);
        let head = fixture.state.current_manifest().unwrap();
        assert_eq!(head.diff_lines(), ["remove the key of node3", "change the key of node2"]);
    }

    #[test]
    fn a_declared_member_of_an_earlier_epoch_rejoins_by_its_key() {
        let mut fixture = Fixture::of_nodes(1);
        declare(&mut fixture, &[(2, KEY)]);
        fixture.propose(by_key(KEY, new_node(2)));
        fixture.begin_epoch(InitialNode::Survivor(NodeId(1))).unwrap();
        let rejoin = |key, host| Command::AdmitDeclared { key, host, was_in: Some(ClusterEpoch::FIRST) };
        assert_refused(&fixture.propose(rejoin(OTHER, new_node(2))), &["a different key for node2"]);
        assert_refused(&fixture.propose(rejoin(KEY, reinstalled(2))), &["node2", "is no longer a member"]);
        let reply = fixture.propose(rejoin(KEY, new_node(2)));
        assert!(matches!(reply, Reply::Admitted { node: NodeId(2), raft } if raft > Some(RaftId(2))), "{reply:?}");
    }
}
