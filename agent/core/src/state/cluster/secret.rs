//! Rotation of the cluster secret, which seals the CA key.
//!
//! ```text
//!  nodes report a next secret ─▶ every signing server has it ── Reseal ─▶ only the next secret unseals the key
//! ```
//! A node keeps both secrets until its configuration changes, so hosts need not switch simultaneously. Sealed data is
//! prefixed with the id of its secret, and nodes report their secrets by these ids. `Reseal` replaces everything sealed
//! with the current secret in a single entry, provided that every signing server has the next secret.

use blixard_model::command::{Reply, ResealedKey};
use blixard_model::refusal::Refusal;
use blixard_model::types::{Hash, NodeId, SecretId, SecretIds};

use crate::state::{ClusterRecord, Node, OtherCa, State};

impl ClusterRecord {
    /// Returns the id of the cluster secret that seals the CA key.
    pub fn secret(&self) -> Option<SecretId> {
        SecretId::of_sealed(&self.sealed_ca_key)
    }

    /// Returns the keys sealed with the cluster secret.
    pub fn sealed_keys(&self) -> Vec<&[u8]> {
        let other = self.rotation.as_ref().and_then(|rotation| match &rotation.other {
            OtherCa::Incoming { sealed_key, .. } => Some(sealed_key),
            OtherCa::Outgoing { .. } => None,
        });
        [&self.sealed_ca_key].into_iter().chain(other).map(Vec::as_slice).collect()
    }

    fn sealed_keys_mut(&mut self) -> impl Iterator<Item = &mut Vec<u8>> {
        let other = self.rotation.as_mut().and_then(|rotation| match &mut rotation.other {
            OtherCa::Incoming { sealed_key, .. } => Some(sealed_key),
            OtherCa::Outgoing { .. } => None,
        });
        [&mut self.sealed_ca_key].into_iter().chain(other)
    }
}

impl State {
    pub(in crate::state) fn record_secrets(&mut self, node: NodeId, secrets: Option<SecretIds>) {
        if let Some(member) = self.nodes.get_mut(&node).filter(|member| member.secrets != secrets) {
            member.secrets = secrets;
            self.dirty.nodes.insert(node);
        }
    }

    /// Replaces the sealed keys with the same keys sealed under another secret, at an operator's request.
    pub(in crate::state) fn reseal(&mut self, keys: &[ResealedKey]) -> Result<Reply, Refusal> {
        let cluster = self.cluster.as_ref().expect("this command is applied only after the bootstrap");
        let stored_hashes = cluster.sealed_keys().into_iter().map(Hash::of);
        if !stored_hashes.eq(keys.iter().map(|key| key.was)) {
            return Err(Refusal::CaKeyChanged);
        }

        let current = cluster.secret();
        let next = common_secret(keys).ok_or(Refusal::InvalidSeal)?;
        let mut lacking = Vec::new();
        for (_, member) in self.servers() {
            if lacks_next_secret(member, current, next) {
                lacking.push(member.name.clone());
            }
        }
        if !lacking.is_empty() {
            return Err(Refusal::NextSecretMissing { servers: lacking });
        }

        let cluster = self.cluster.as_mut().expect("the cluster was checked above");
        for (key, ResealedKey { sealed, .. }) in cluster.sealed_keys_mut().zip(keys) {
            key.clone_from(sealed);
        }
        self.dirty.cluster = true;
        Ok(Reply::Done)
    }
}

/// Returns the secret that seals all of `keys`, if they have the same.
fn common_secret(keys: &[ResealedKey]) -> Option<SecretId> {
    let secret = SecretId::of_sealed(&keys.first()?.sealed)?;
    keys.iter().all(|key| SecretId::of_sealed(&key.sealed) == Some(secret)).then_some(secret)
}

/// Returns whether a server may be signing with the `current` secret, and has not reported the `next` one.
fn lacks_next_secret(server: &Node, current: Option<SecretId>, next: SecretId) -> bool {
    match server.secrets {
        Some(secrets) => current.is_some_and(|current| secrets.contains(current)) && !secrets.contains(next),
        // A node that registered without a secret joined with another credential and signs nothing. The secrets of
        // one that has not registered yet are unknown.
        None => server.info.is_none(),
    }
}

#[cfg(test)]
mod tests {
    use blixard_model::command::Command;
    use blixard_model::types::{Level, NodeRole, RaftId};

    use super::*;
    use crate::state::tests::{BOOT, Fixture, address, new_node, node_info};

    const OLD: SecretId = SecretId([2; 8]);
    const NEW: SecretId = SecretId([3; 8]);

    /// Returns a key sealed with the secret `with`.
    fn sealed(with: SecretId) -> Vec<u8> {
        [&with.0[..], b"a key"].concat()
    }

    fn reseal(fixture: &mut Fixture, with: SecretId) -> Reply {
        let was = Hash::of(&fixture.state.cluster().unwrap().sealed_ca_key);
        fixture.propose(Command::Reseal { keys: vec![ResealedKey { was, sealed: sealed(with) }] })
    }

    fn report_secrets(fixture: &mut Fixture, node: u64, secrets: Option<(SecretId, Option<SecretId>)>) {
        let secrets = secrets.map(|(current, next)| SecretIds { current, next });
        let address = address(node);
        let node = NodeId(node);
        let info = node_info();
        let understands = Level::NEWEST;
        let role = NodeRole::Server;
        fixture.propose(Command::RegisterNode { node, address, understands, role, info, secrets, boot: BOOT });
    }

    fn assert_refused(reply: &Reply, about: &str) {
        let why = reply.refusal().unwrap_or_else(|| panic!("the command was not refused: {reply:?}")).to_string();
        assert!(why.contains(about), "{why}");
    }

    /// Returns a cluster whose servers all have the current secret.
    fn fixture(servers: u64) -> Fixture {
        let mut fixture = Fixture::of_nodes(servers);
        for node in 1..=servers {
            report_secrets(&mut fixture, node, Some((OLD, None)));
        }
        fixture
    }

    fn secret(fixture: &Fixture) -> SecretId {
        fixture.state.cluster().unwrap().secret().unwrap()
    }

    #[test]
    fn reseal_succeeds_once_every_signing_server_has_the_next_secret() {
        let mut fixture = fixture(3);
        report_secrets(&mut fixture, 1, Some((OLD, Some(NEW))));
        assert_refused(&reseal(&mut fixture, NEW), "node2, node3\nhint: set cluster.next_secret_file");
        report_secrets(&mut fixture, 2, Some((OLD, Some(SecretId([4; 8])))));
        report_secrets(&mut fixture, 3, Some((NEW, Some(OLD))));
        assert_refused(&reseal(&mut fixture, NEW), ": node2\n");
        report_secrets(&mut fixture, 2, Some((OLD, Some(NEW))));
        assert_eq!(secret(&fixture), OLD);
        assert_eq!(reseal(&mut fixture, NEW), Reply::Done);
        assert_eq!(secret(&fixture), NEW);
    }

    #[test]
    fn reseal_does_not_wait_for_workers_or_non_signing_servers() {
        let mut fixture = fixture(3);
        report_secrets(&mut fixture, 1, Some((OLD, Some(NEW))));
        report_secrets(&mut fixture, 2, None);
        // This server lacks the current secret, so it cannot sign either.
        report_secrets(&mut fixture, 3, Some((SecretId([4; 8]), None)));
        fixture.propose(Command::Admit(new_node(4)));
        assert_refused(&reseal(&mut fixture, NEW), ": node4\n");
        report_secrets(&mut fixture, 4, Some((OLD, None)));
        fixture.remove_server(RaftId(4));
        assert_eq!(reseal(&mut fixture, NEW), Reply::Done);
    }

    #[test]
    fn reseal_of_a_stale_key_or_without_a_secret_is_refused() {
        let mut fixture = fixture(1);
        report_secrets(&mut fixture, 1, Some((OLD, Some(NEW))));
        let was = Hash::of(&fixture.state.cluster().unwrap().sealed_ca_key);
        let reseal = |keys| Command::Reseal { keys };
        for keys in [
            vec![],
            vec![ResealedKey { was: Hash::of(b"another"), sealed: sealed(NEW) }],
            vec![ResealedKey { was, sealed: sealed(NEW) }, ResealedKey { was, sealed: sealed(NEW) }],
        ] {
            assert_refused(&fixture.propose(reseal(keys)), "changed during the request\nhint: try again");
        }
        assert_refused(
            &fixture.propose(reseal(vec![ResealedKey { was, sealed: vec![3] }])),
            "not sealed with a single cluster secret",
        );
        assert_eq!(secret(&fixture), OLD);
        // Two operators reseal concurrently; the second is refused.
        let key = || ResealedKey { was, sealed: sealed(NEW) };
        assert_eq!(fixture.propose(reseal(vec![key()])), Reply::Done);
        assert_refused(&fixture.propose(reseal(vec![key()])), "the CA key changed");
    }

    #[test]
    fn during_a_ca_rotation_both_keys_are_resealed_with_the_same_secret() {
        let mut fixture = fixture(1);
        report_secrets(&mut fixture, 1, Some((OLD, Some(NEW))));
        let rotate = |with: SecretId| Command::RotateAuthority {
            certificate: b"new".to_vec(),
            sealed_key: [&with.0[..], b"other"].concat(),
        };
        assert_refused(&fixture.propose(rotate(NEW)), "the cluster secret was rotated during the request");
        assert_eq!(fixture.propose(rotate(OLD)), Reply::Done);
        assert_refused(&reseal(&mut fixture, NEW), "the CA key changed");
        let keys = fixture.state.cluster().unwrap().sealed_keys().into_iter();
        let keys: Vec<_> = keys.map(|key| ResealedKey { was: Hash::of(key), sealed: sealed(NEW) }).collect();
        let mixed = vec![keys[0].clone(), ResealedKey { sealed: sealed(OLD), ..keys[1].clone() }];
        assert_refused(&fixture.propose(Command::Reseal { keys: mixed }), "not sealed with a single cluster secret");
        assert_eq!(fixture.propose(Command::Reseal { keys }), Reply::Done);
        assert_eq!(fixture.state.cluster().unwrap().sealed_keys(), [sealed(NEW), sealed(NEW)]);
    }

    #[test]
    fn a_repeated_report_of_secrets_changes_no_row() {
        let mut fixture = fixture(1);
        let before = fixture.state.clone();
        report_secrets(&mut fixture, 1, Some((OLD, None)));
        assert_eq!(fixture.state, before);
    }
}
