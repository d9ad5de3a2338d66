//! Rotation of the cluster's certificate authority (CA), during which members never reject each other.
//!
//! ```text
//!  RotateAuthority ─▶ Incoming: trust both CAs ── all done ─▶ Outgoing: present a certificate from the new CA
//!                     the old CA issues                       the new CA issues      │ all done
//!                                                                                    ▼
//!                                                                      the old CA is no longer trusted
//! ```
//! A node sends [`Command::ReportRotation`] once it has completed and persisted a step. The next step waits for all nodes. A
//! node that admits others or renews their certificates has acknowledged the previous step, so it lags by at most one
//! step and the certificates it issues are trusted. At the end, nodes also close connections that were authenticated
//! by the old CA.
//!
//! Both CAs certify the same name and key, so nothing else about a member changes. The old CA does not cross-sign the
//! new one, so join tokens and the configuration of hosts that have yet to join must be regenerated.
//!
//! [`Command::ReportRotation`]: blixard_model::command::Command::Rotated

use blixard_model::command::Reply;
use blixard_model::refusal::Refusal;
use blixard_model::types::{Hash, NodeId, RotationStep, SecretId};
use serde::{Deserialize, Serialize};

use crate::state::{ClusterRecord, State};

/// A CA rotation in progress.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CaRotation {
    /// The index of the log entry that started the rotation.
    pub began: u64,
    pub other: OtherCa,
}

/// The CA that is trusted but does not issue certificates. Certificates are in DER.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum OtherCa {
    /// The new CA, which will replace the issuing CA.
    Incoming { certificate: Vec<u8>, sealed_key: Vec<u8> },
    /// The old CA. Some members still have certificates from it.
    Outgoing { certificate: Vec<u8> },
}

impl ClusterRecord {
    /// Returns the trusted CA certificates in DER, the issuing CA's first.
    pub fn authorities(&self) -> Vec<&[u8]> {
        let other = self.rotation.as_ref().map(|rotation| match &rotation.other {
            OtherCa::Incoming { certificate, .. } | OtherCa::Outgoing { certificate } => certificate,
        });
        std::iter::once(&self.ca_certificate).chain(other).map(Vec::as_slice).collect()
    }

    /// Returns the sealed key of the CA whose certificate has this hash, if known.
    pub fn sealed_key_of(&self, authority: Hash) -> Option<&[u8]> {
        let other = self.rotation.as_ref().and_then(|rotation| match &rotation.other {
            OtherCa::Incoming { certificate, sealed_key } => Some((certificate, sealed_key)),
            OtherCa::Outgoing { .. } => None,
        });
        let known = std::iter::once((&self.ca_certificate, &self.sealed_ca_key)).chain(other);
        known.into_iter().find(|(certificate, _)| Hash::of(certificate) == authority).map(|(_, key)| key.as_slice())
    }

    /// Returns the step that nodes should perform, if a rotation is in progress.
    pub fn rotation_step(&self) -> Option<RotationStep> {
        let CaRotation { began, other } = self.rotation.as_ref()?;
        Some(RotationStep { began: *began, is_reissued: matches!(other, OtherCa::Outgoing { .. }) })
    }
}

impl State {
    /// Returns the nodes that have not acknowledged the current rotation step.
    pub fn nodes_pending_rotation(&self) -> impl Iterator<Item = NodeId> {
        let wanted = self.cluster.as_ref().and_then(ClusterRecord::rotation_step);
        self.nodes.iter().filter(move |(_, node)| node.rotation_step < wanted).map(|(id, _)| *id)
    }

    /// Starts a CA rotation at an operator's request.
    pub(in crate::state) fn rotate_authority(
        &mut self,
        index: u64,
        certificate: &[u8],
        sealed_key: &[u8],
    ) -> Result<Reply, Refusal> {
        let cluster = self.cluster.as_mut().expect("this command is applied only after the bootstrap");
        if cluster.rotation.is_some() {
            return Err(Refusal::RotationInProgress);
        }
        if cluster.ca_certificate == certificate {
            return Err(Refusal::CaUnchanged);
        }
        if SecretId::of_sealed(sealed_key) != cluster.secret() {
            return Err(Refusal::SecretChanged);
        }
        let certificate = certificate.to_vec();
        let sealed_key = sealed_key.to_vec();
        cluster.rotation = Some(CaRotation { began: index, other: OtherCa::Incoming { certificate, sealed_key } });
        self.dirty.cluster = true;
        Ok(Reply::Done)
    }

    /// Records that `node` has completed and persisted `step`.
    pub(in crate::state) fn record_rotation_step(
        &mut self,
        node: NodeId,
        step: RotationStep,
    ) -> Result<Reply, Refusal> {
        let member = self.nodes.get_mut(&node).ok_or(Refusal::NotAMember { node })?;
        if member.rotation_step < Some(step) {
            member.rotation_step = Some(step);
            self.dirty.nodes.insert(node);
            self.advance_rotation();
        }
        Ok(Reply::Done)
    }

    /// Advances the rotation if all nodes have acknowledged the current step.
    pub(in crate::state) fn advance_rotation(&mut self) {
        if self.nodes_pending_rotation().next().is_some() {
            return;
        }
        let cluster = self.cluster.as_mut().expect("this command is applied only after the bootstrap");
        let Some(CaRotation { began, other }) = cluster.rotation.take() else { return };
        if let OtherCa::Incoming { certificate, sealed_key } = other {
            let certificate = std::mem::replace(&mut cluster.ca_certificate, certificate);
            cluster.sealed_ca_key = sealed_key;
            cluster.rotation = Some(CaRotation { began, other: OtherCa::Outgoing { certificate } });
        }
        self.dirty.cluster = true;
    }
}

#[cfg(test)]
mod tests {
    use blixard_model::command::Command;
    use blixard_model::types::{NodeRole, Timestamp};

    use super::*;
    use crate::state::tests::{Fixture, new_node};
    use crate::state::{EpochOrigin, InitialNode};

    const OLD: &[u8] = &[1];
    const NEW: &[u8] = b"new";
    const SEALED: &[u8] = &[2; 10];

    fn rotate(fixture: &mut Fixture, to: &[u8]) -> Reply {
        fixture.propose(Command::RotateAuthority { certificate: to.to_vec(), sealed_key: SEALED.to_vec() })
    }

    fn report(fixture: &mut Fixture, node: u64, step: RotationStep) {
        assert_eq!(fixture.propose(Command::ReportRotation { node: NodeId(node), step }), Reply::Done);
    }

    fn cluster(fixture: &Fixture) -> &ClusterRecord {
        fixture.state.cluster().unwrap()
    }

    fn waits_for(fixture: &Fixture) -> Vec<u64> {
        fixture.state.nodes_pending_rotation().map(|node| node.0).collect()
    }

    /// Acknowledges the current step on every node but the last, in order, and returns the step.
    fn all_but_the_last(fixture: &mut Fixture, of: u64, authorities: &[&[u8]]) -> RotationStep {
        let step = cluster(fixture).rotation_step().unwrap();
        for node in 1..=of {
            assert_eq!(
                (cluster(fixture).authorities(), waits_for(fixture)),
                (authorities.to_vec(), (node..=of).collect())
            );
            if node < of {
                report(fixture, node, step);
            }
        }
        step
    }

    #[test]
    fn each_step_waits_until_all_nodes_have_taken_the_one_before() {
        let mut fixture = Fixture::of_nodes(3);
        assert_eq!((cluster(&fixture).authorities(), waits_for(&fixture)), (vec![OLD], vec![]));
        assert_eq!(rotate(&mut fixture, NEW), Reply::Done);
        let key_of =
            |fixture: &Fixture, authority| cluster(fixture).sealed_key_of(Hash::of(authority)).map(<[u8]>::to_vec);
        assert_eq!((key_of(&fixture, OLD), key_of(&fixture, NEW)), (Some(vec![2; 9]), Some(SEALED.to_vec())));
        let trusting = all_but_the_last(&mut fixture, 3, &[OLD, NEW]);
        report(&mut fixture, 3, trusting);
        assert_eq!((key_of(&fixture, OLD), key_of(&fixture, NEW)), (None, Some(SEALED.to_vec())));
        let reissued = all_but_the_last(&mut fixture, 3, &[NEW, OLD]);
        // A late or repeated report changes nothing.
        report(&mut fixture, 3, trusting);
        report(&mut fixture, 1, trusting);
        assert_eq!(waits_for(&fixture), [3]);
        report(&mut fixture, 3, reissued);
        assert_eq!((cluster(&fixture).authorities(), cluster(&fixture).rotation.clone()), (vec![NEW], None));
    }

    #[test]
    fn acknowledgements_do_not_carry_over_to_the_next_rotation() {
        let mut fixture = Fixture::of_nodes(1);
        for to in [NEW, OLD] {
            rotate(&mut fixture, to);
            for _ in 0..2 {
                assert_eq!(waits_for(&fixture), [1]);
                let step = cluster(&fixture).rotation_step().unwrap();
                report(&mut fixture, 1, step);
            }
            assert_eq!(cluster(&fixture).authorities(), [to]);
        }
    }

    #[test]
    fn a_concurrent_rotation_or_one_to_the_current_ca_is_refused() {
        let mut fixture = Fixture::of_nodes(1);
        assert!(rotate(&mut fixture, OLD).refusal().is_some_and(|why| why.to_string().contains("already")));
        rotate(&mut fixture, NEW);
        let why = rotate(&mut fixture, b"newer").refusal().expect("two at once").to_string();
        assert!(why.contains("being rotated") && why.contains("blixard status"), "{why}");
    }

    #[test]
    fn a_new_epoch_keeps_only_the_issuing_ca() {
        for is_outgoing in [false, true] {
            let mut fixture = Fixture::of_nodes(2);
            rotate(&mut fixture, NEW);
            let step = cluster(&fixture).rotation_step().unwrap();
            if is_outgoing {
                for node in 1..=2 {
                    report(&mut fixture, node, step);
                }
            }
            let first = InitialNode::Survivor(NodeId(1));
            fixture.state.begin_epoch(EpochOrigin::Recovered, first, 7, Timestamp(1)).unwrap();
            assert_eq!(cluster(&fixture).authorities(), [if is_outgoing { NEW } else { OLD }]);
        }
    }

    #[test]
    fn a_rotation_waits_for_joining_nodes_but_not_for_removed_ones() {
        let mut fixture = Fixture::of_nodes(2);
        rotate(&mut fixture, NEW);
        let step = cluster(&fixture).rotation_step().unwrap();
        report(&mut fixture, 1, step);
        fixture.join(3, NodeRole::Worker);
        report(&mut fixture, 2, step);
        assert_eq!(waits_for(&fixture), [3]);
        fixture.decide(Command::SetNodeAlive { node: NodeId(3), alive: false });
        fixture.propose(Command::RemoveNode { node: NodeId(3), dead: true, abandon_volumes: false });
        assert_eq!((cluster(&fixture).authorities(), waits_for(&fixture)), (vec![NEW, OLD], vec![1, 2]));
        let late = fixture.propose(Command::ReportRotation { node: NodeId(3), step });
        assert!(late.refusal().is_some_and(|why| why.to_string().contains("not a member")));
        fixture.propose(Command::Admit(new_node(4)));
        assert_eq!(waits_for(&fixture), [1, 2, 4]);
    }
}
