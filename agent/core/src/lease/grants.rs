//! The leader's in-memory record of lease renewals, and the decisions derived from it.
//!
//! The node keeps its own deadline, counted from before it sent its request. Three rules make that deadline come first:
//! * A lease is renewed only if the request was sent before a quorum confirmed this leader, so no later leader's wait
//!   started before the request.
//! * A new leader waits as if it had renewed every lease at the start of its term.
//! * A node is marked before a command that ends its epoch is proposed, so nothing is renewed until that takes effect.

use std::collections::BTreeMap;
use std::time::Duration;

use blixard_model::command::Command;
use blixard_model::types::{BootTime, Failover, LeaseTerms, Need, NodeEpoch, NodeId};

use crate::state::{Arming, FailoverState, State};

/// Maximum interval between two checks of all leases. It bounds the delay until a new lease is tracked, and until a
/// decision is made or repeated.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long after a freeze of failover no node is fenced. Nodes return from a network failure one after another.
const RETURN_TIMEOUT: Duration = Duration::from_secs(5);

/// The renewals that a leader has granted in its term.
#[derive(Clone, Debug, Default)]
pub struct Grants {
    by_node: BTreeMap<NodeId, Grant>,
    /// The start of this leader's term.
    since: BootTime,
    /// The time of the next check. No lease's wait ends before then, and later grants only postpone the ends.
    next_check: BootTime,
    /// The last check at which failover was frozen.
    frozen_at: Option<BootTime>,
}

#[derive(Clone, Copy, Debug)]
struct Grant {
    epoch: NodeEpoch,
    /// The time of the last renewal or, before the first one, the time at which the leader saw the node armed.
    at: BootTime,
    is_renewed: bool,
    /// The epoch is about to end, so it gets no further renewals.
    marked: bool,
}

/// Why a lease is not renewed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum RenewalError {
    #[error("host ID {0} is not a member of this cluster")]
    NotAMember(NodeId),
    #[error("host ID {node} is at epoch {current}, not at epoch {epoch}")]
    OtherEpoch { node: NodeId, epoch: NodeEpoch, current: NodeEpoch },
    #[error("epoch {epoch} of host ID {node} has ended")]
    Ended { node: NodeId, epoch: NodeEpoch },
    #[error("epoch {epoch} of host ID {node} is expiring: the lease was not renewed in time")]
    Expiring { node: NodeId, epoch: NodeEpoch },
}

impl Grants {
    /// Starts a new term. Earlier leaders may have granted any lease until `now`.
    pub fn restart(&mut self, now: BootTime) {
        *self = Self { since: now, next_check: now, ..Self::default() };
    }

    /// Renews the lease of a node.
    ///
    /// The caller must have applied an entry of its own term, and must have confirmed its leadership with a read round
    /// that started after the node's request arrived.
    ///
    /// # Errors
    /// Returns why the renewal is denied. The node must arm again.
    pub fn grant(&mut self, state: &State, node: NodeId, epoch: NodeEpoch, now: BootTime) -> Result<(), RenewalError> {
        let lease = state.nodes().get(&node).ok_or(RenewalError::NotAMember(node))?.lease;
        if lease.epoch != epoch {
            return Err(RenewalError::OtherEpoch { node, epoch, current: lease.epoch });
        }
        if lease.arming().is_none() {
            return Err(RenewalError::Ended { node, epoch });
        }
        let known = self.by_node.get(&node).filter(|known| known.epoch == epoch);
        if known.is_some_and(|known| known.marked) {
            return Err(RenewalError::Expiring { node, epoch });
        }
        self.by_node.insert(node, Grant { epoch, at: now, is_renewed: true, marked: false });
        Ok(())
    }

    /// Returns the lease decisions that are due: freezing or unfreezing failover or, if neither is due, ending the
    /// epochs of nodes that have had no grant for as long as their fences may need.
    ///
    /// `is_unreachable` returns whether a node is unreachable. A node without a grant for one lease duration also
    /// counts as unreachable. A lease is shorter than its wait, so the freeze check covers every epoch before it ends.
    pub fn decide(&mut self, state: &State, is_unreachable: impl Fn(NodeId) -> bool, now: BootTime) -> Vec<Command> {
        if now < self.next_check {
            return Vec::new();
        }
        if matches!(state.failover_state(), FailoverState::Frozen { .. }) {
            self.frozen_at = Some(now);
        }
        match freeze_decision(state, |node| is_unreachable(node) || self.has_expired(state, node, now)) {
            Some(freeze) => vec![freeze],
            None => self.expired(state, now),
        }
    }

    /// Returns the longest wait that a change of the leader would restart in vain: that of a node that has missed a
    /// renewal, or has not renewed in this term, and whose epoch this leader is not ending yet. Zero if there is none.
    ///
    /// A stalled leader stays that long. Otherwise disks that stall in turn would postpone a failover forever.
    pub fn overdue_wait(&self, state: &State, now: BootTime) -> Duration {
        let mut longest = Duration::ZERO;
        for (node, epoch, Arming { terms, .. }) in open_epochs(state) {
            let grant = self.by_node.get(&node).filter(|grant| grant.epoch == epoch);
            let is_ending = grant.is_some_and(|grant| grant.marked);
            let is_on_time = grant.is_some_and(|grant| grant.is_renewed && now < grant.at.after(2 * terms.renew()));
            if !is_ending && !is_on_time {
                longest = longest.max(failover_wait(state, node, *terms));
            }
        }
        longest
    }

    /// Returns whether a node's lease has expired, according to this leader's clock and records.
    fn has_expired(&self, state: &State, node: NodeId, now: BootTime) -> bool {
        let lease = state.nodes().get(&node).map(|member| member.lease);
        let Some(lease) = lease else { return false };
        let Some(grant) = self.by_node.get(&node) else { return false };
        let is_over = |arming: &Arming| now >= grant.at.after(arming.terms.lease());
        grant.epoch == lease.epoch && lease.live_arming().is_some_and(is_over)
    }

    /// Marks the nodes whose wait has elapsed, and returns the decisions that end their epochs. A decision is repeated
    /// until it is applied. Returns nothing while failover is frozen.
    fn expired(&mut self, state: &State, now: BootTime) -> Vec<Command> {
        let mut decisions = Vec::new();
        self.next_check = now.after(CHECK_INTERVAL);
        if matches!(state.failover_state(), FailoverState::Frozen { .. }) {
            return decisions;
        }

        // Nodes return from a network failure one after another, so none is fenced right after a freeze.
        let awaits_return = state.failover_state() == FailoverState::Enabled;
        let not_before = match self.frozen_at {
            Some(frozen_at) if awaits_return => frozen_at.after(RETURN_TIMEOUT),
            _ => BootTime::default(),
        };

        self.by_node.retain(|node, _| state.nodes().contains_key(node));
        for (node, epoch, arming) in open_epochs(state) {
            let fresh = Grant { epoch, at: now, is_renewed: false, marked: false };
            let grant = self.by_node.entry(node).or_insert(fresh);
            if grant.epoch != epoch {
                *grant = fresh;
            }

            let earliest = grant.at.after(arming.terms.wait()).max(not_before);
            // This runs every second, so it reads only the placements of overdue nodes.
            let ends = if now < earliest { earliest } else { grant.at.after(failover_wait(state, node, arming.terms)) };

            grant.marked |= now >= ends;
            if grant.marked {
                decisions.push(Command::Fence { node, epoch });
            } else {
                self.next_check = self.next_check.min(ends);
            }
        }
        decisions
    }

    /// Returns why `command` must be rejected, if it would end the epoch or the absence of a node that may still act on
    /// it. If the result is `None`, the caller must propose the command immediately, because an ending epoch gets no
    /// further renewals.
    ///
    /// The caller must have applied an entry of its own term; otherwise it may not know the current epoch.
    pub fn rejection_reason(&mut self, state: &State, command: &Command, now: BootTime) -> Option<String> {
        let (node, presented) = match *command {
            Command::Arm { node, expected, nonce, machine } => (node, Some((expected, nonce, machine))),
            Command::ConfirmDead { node, .. } | Command::RemoveNode { node, dead: true, .. } => (node, None),
            Command::ReturnNode { node } => return stray_address(state, node),
            _ => return None,
        };

        let member = state.nodes().get(&node)?;
        let name = &member.name;
        let epoch = member.lease.epoch;
        let arming = member.lease.live_arming()?;

        if let Some((expected, nonce, machine)) = presented {
            if member.lease.is_armed_by(expected, nonce) {
                return None;
            }
            if expected != epoch {
                return Some(format!("{name} is at epoch {epoch}, so the request to arm it after {expected} is stale"));
            }
            // A fence on the same machine has stopped everything that ran there. A fence on another machine, booted
            // from a copy of the disk, has not.
            if machine.is_some() && machine == arming.machine {
                return None;
            }
        }

        let known = self.by_node.get(&node).filter(|known| known.epoch == epoch);
        let at = known.map_or(self.since, |known| known.at);
        let left = now.until(at.after(failover_wait(state, node, arming.terms)));
        if left > Duration::ZERO {
            let seconds = left.as_millis().div_ceil(1000);
            return Some(format!("{name} may still hold a lease and run its instances; try again in {seconds} s"));
        }

        self.by_node.insert(node, Grant { epoch, at, is_renewed: false, marked: true });
        None
    }
}

/// Names a floating address that a rejoined node has from the previous cluster epoch. Nothing records that holder, so
/// the address would be assigned again if the node returned and then became unreachable.
fn stray_address(state: &State, node: NodeId) -> Option<String> {
    if !state.absent().contains_key(&node) {
        return None;
    }
    let address = state.service_report(node)?.held.first()?;
    Some(format!("{} has yet to release the floating address {address}", state.name_of(node)))
}

/// Returns how long after its last grant a node that armed with `terms` can neither run automatic instances nor deliver
/// their writes, and has lost its automatic floating addresses.
pub fn failover_wait(state: &State, node: NodeId, terms: LeaseTerms) -> Duration {
    let own = if uses_shared_storage(state, node) { terms.wait_with_shared_storage() } else { terms.wait() };
    // An address may have its lifetime from an earlier epoch with a longer lease.
    state.floating_on(node).filter_map(|(_, holder)| Some(holder.lease?.terms.wait())).fold(own, Ord::max)
}

/// Returns whether an automatic instance on `node` uses shared storage.
pub fn uses_shared_storage(state: &State, node: NodeId) -> bool {
    state
        .placed_on(node)
        .filter_map(|id| state.instances().get(id)?.placement.as_ref())
        .filter(|placement| placement.unit.failover == Failover::Automatic)
        .any(|placement| Need::mount_point(&placement.constraints.needs).is_some())
}

/// Returns the decision to freeze or unfreeze failover, if due. Failover is frozen while more than a third of the nodes
/// that are reachable or hold a lease are unreachable, which suggests a network failure. Drained nodes do not count.
pub fn freeze_decision(state: &State, is_unreachable: impl Fn(NodeId) -> bool) -> Option<Command> {
    let is_missed = |node| is_unreachable(node) && !(state.is_evacuating(node) && state.workload_count(node) == 0);
    let unreachable = open_epochs(state).filter(|(node, ..)| is_missed(*node)).count();
    let workers = state.nodes().iter().filter(|(_, member)| member.info.is_some());
    let reachable = workers.filter(|(node, _)| !is_unreachable(**node)).count();
    let is_frozen = unreachable * 3 > unreachable + reachable;
    let has_changed = match state.failover_state() {
        FailoverState::Enabled => is_frozen,
        FailoverState::Frozen { .. } | FailoverState::Resumed => !is_frozen,
    };
    has_changed.then_some(Command::SetFailoverFrozen { is_frozen })
}

/// Returns whether failover would be frozen if the nodes that `is_lost` became unreachable too.
#[must_use]
pub fn is_frozen_without(state: &State, is_lost: impl Fn(NodeId) -> bool) -> bool {
    match freeze_decision(state, |node| is_lost(node) || !state.is_alive(node)) {
        Some(decision) => decision == Command::SetFailoverFrozen { is_frozen: true },
        None => matches!(state.failover_state(), FailoverState::Frozen { .. }),
    }
}

fn open_epochs(state: &State) -> impl Iterator<Item = (NodeId, NodeEpoch, &Arming)> {
    state.nodes().iter().filter_map(|(id, member)| Some((*id, member.lease.epoch, member.lease.live_arming()?)))
}

#[cfg(test)]
mod tests {
    use blixard_model::command::{InstancePhase, ManifestOrigin};
    use blixard_model::manifest::Manifest;
    use blixard_model::types::{Availability, Hash, Nonce};

    use super::*;
    use crate::state::tests::{Fixture, NEXT_BOOT, vm};

    fn at(seconds: u64) -> BootTime {
        BootTime(seconds * 1_000_000_000)
    }

    /// `wait` of the default terms, rounded up to seconds.
    const WAIT: u64 = 18;

    /// Returns the command that arms node 1 again on `machine`.
    fn arm(expected: u64, machine: Option<&str>) -> Command {
        let machine = machine.map(|machine| Hash::of(machine.as_bytes()));
        let node = NodeId(1);
        let nonce = Nonce(u128::from(expected).to_be_bytes());
        Command::Arm { node, expected: NodeEpoch(expected), nonce, machine }
    }

    fn fence(node: u64, epoch: u64) -> Command {
        Command::Fence { node: NodeId(node), epoch: NodeEpoch(epoch) }
    }

    /// Returns `count` nodes armed at epoch 1, and a leader whose term started at 10 s.
    fn armed_nodes(count: u64) -> (Fixture, Grants) {
        let fixture = Fixture::of_nodes(count);
        let mut grants = Grants::default();
        grants.restart(at(10));
        (fixture, grants)
    }

    fn grant(grants: &mut Grants, fixture: &Fixture, node: u64, seconds: u64) -> Result<(), RenewalError> {
        grants.grant(&fixture.state, NodeId(node), NodeEpoch(1), at(seconds))
    }

    #[test]
    fn only_a_node_armed_with_the_epoch_is_granted_a_lease() {
        let (mut fixture, mut grants) = armed_nodes(2);
        assert_eq!(grant(&mut grants, &fixture, 2, 11), Ok(()));
        assert_eq!(grant(&mut grants, &fixture, 3, 11), Err(RenewalError::NotAMember(NodeId(3))));
        fixture.arm(2);
        let node = NodeId(2);
        let epoch = NodeEpoch(1);
        assert_eq!(
            grant(&mut grants, &fixture, 2, 12),
            Err(RenewalError::OtherEpoch { node, epoch, current: NodeEpoch(2) }),
            "an old epoch"
        );
        assert_eq!(grants.grant(&fixture.state, node, NodeEpoch(2), at(12)), Ok(()));
        fixture.decide(fence(1, 1));
        assert_eq!(grant(&mut grants, &fixture, 1, 13), Err(RenewalError::Ended { node: NodeId(1), epoch }));
    }

    #[test]
    fn a_wait_is_overdue_from_a_missed_renewal_until_the_epoch_is_ending() {
        let (fixture, mut grants) = armed_nodes(1);
        let overdue = |grants: &Grants, seconds| grants.overdue_wait(&fixture.state, at(seconds));
        let wait = LeaseTerms::DEFAULT.wait();
        grants.expired(&fixture.state, at(10));
        assert_eq!(overdue(&grants, 10), wait, "the node may have died under an earlier leader");
        grant(&mut grants, &fixture, 1, 11).unwrap();
        assert_eq!([14, 15].map(|seconds| overdue(&grants, seconds)), [Duration::ZERO, wait]);
        assert_eq!(grants.expired(&fixture.state, at(11 + WAIT)), [fence(1, 1)]);
        assert_eq!(overdue(&grants, 11 + WAIT), Duration::ZERO);
    }

    #[test]
    fn a_lease_expires_after_the_wait_without_a_grant() {
        let (fixture, mut grants) = armed_nodes(2);
        for second in 10..40 {
            grant(&mut grants, &fixture, 1, second).unwrap();
            let expected = if second < 15 + WAIT { vec![] } else { vec![fence(2, 1)] };
            assert_eq!(grants.expired(&fixture.state, at(second)), expected, "after {second} s");
            if second <= 15 {
                grant(&mut grants, &fixture, 2, second).unwrap();
            }
        }
    }

    #[test]
    fn a_marked_epoch_gets_no_further_grants_in_this_term() {
        let (fixture, mut grants) = armed_nodes(1);
        grant(&mut grants, &fixture, 1, 10).unwrap();
        assert_eq!(grants.expired(&fixture.state, at(10 + WAIT)), [fence(1, 1)]);
        let denial = RenewalError::Expiring { node: NodeId(1), epoch: NodeEpoch(1) };
        assert_eq!(grant(&mut grants, &fixture, 1, 11 + WAIT), Err(denial));
        assert_eq!(grants.expired(&fixture.state, at(12 + WAIT)), [fence(1, 1)], "until it is carried out");
        grants.restart(at(13 + WAIT));
        assert_eq!(grant(&mut grants, &fixture, 1, 13 + WAIT), Ok(()), "a new leader discards the decision");
    }

    #[test]
    fn a_new_leader_waits_as_if_it_had_just_renewed_every_lease() {
        let (fixture, mut grants) = armed_nodes(1);
        grant(&mut grants, &fixture, 1, 10).unwrap();
        grants.restart(at(20));
        assert_eq!(grants.expired(&fixture.state, at(20)), []);
        assert_eq!(grants.expired(&fixture.state, at(19 + WAIT)), []);
        assert_eq!(grants.expired(&fixture.state, at(20 + WAIT)), [fence(1, 1)]);
    }

    #[test]
    fn a_newly_armed_node_has_the_full_wait_for_its_first_renewal() {
        let (mut fixture, mut grants) = armed_nodes(1);
        grants.expired(&fixture.state, at(20));
        fixture.join(2, blixard_model::types::NodeRole::Server);
        grant(&mut grants, &fixture, 1, 20).unwrap();
        for second in 20..20 + WAIT {
            assert_eq!(grants.expired(&fixture.state, at(second)), [], "after {second} s");
        }
    }

    #[test]
    fn no_epoch_ends_until_frozen_failover_is_resumed() {
        let (mut fixture, mut grants) = armed_nodes(1);
        fixture.decide(Command::SetFailoverFrozen { is_frozen: true });
        assert_eq!(grants.expired(&fixture.state, at(90)), []);
        assert_eq!(grant(&mut grants, &fixture, 1, 90), Ok(()), "a returning node keeps its lease");
        fixture.propose(Command::ResumeFailover);
        assert_eq!(grants.expired(&fixture.state, at(90)), []);
        assert_eq!(grants.expired(&fixture.state, at(90 + WAIT)), [fence(1, 1)]);
    }

    #[test]
    fn a_different_machine_must_wait_to_arm_but_the_same_machine_need_not() {
        let (mut fixture, mut grants) = armed_nodes(1);
        fixture.propose(arm(1, Some("its machine")));
        grants.grant(&fixture.state, NodeId(1), NodeEpoch(2), at(11)).unwrap();
        let mut objection =
            |machine, second| grants.rejection_reason(&fixture.state, &arm(2, Some(machine)), at(second));
        assert_eq!(objection("its machine", 12), None);
        let why = objection("a clone", 12).expect("the clone must wait");
        assert!(why.contains("node1") && why.contains("in 17 s"), "{why}");
        assert!(objection("a clone", 10 + WAIT).is_some());
        assert_eq!(objection("a clone", 11 + WAIT), None);
    }

    #[test]
    fn a_rebooted_host_gets_no_grant_and_its_epoch_expires_normally() {
        let (mut fixture, mut grants) = armed_nodes(2);
        fixture.propose(arm(1, Some("its machine")));
        grants.grant(&fixture.state, NodeId(1), NodeEpoch(2), at(12)).unwrap();
        fixture.start_agent(1, NEXT_BOOT);
        let denial = RenewalError::Ended { node: NodeId(1), epoch: NodeEpoch(2) };
        assert_eq!(grants.grant(&fixture.state, NodeId(1), NodeEpoch(2), at(13)), Err(denial));
        let mut objection = |machine| grants.rejection_reason(&fixture.state, &arm(2, Some(machine)), at(14)).is_some();
        assert_eq!(["its machine", "a clone"].map(&mut objection), [false, true]);
        assert!(
            freeze_decision(&fixture.state, |node| node == NodeId(1)).is_some(),
            "the node counts while unreachable"
        );
        grant(&mut grants, &fixture, 2, 11 + WAIT).unwrap();
        assert_eq!(grants.expired(&fixture.state, at(11 + WAIT)), []);
        assert_eq!(grants.expired(&fixture.state, at(12 + WAIT)), [fence(1, 2)]);
    }

    #[test]
    fn machines_without_an_id_count_as_different() {
        let (mut fixture, mut grants) = armed_nodes(1);
        fixture.propose(arm(1, None));
        assert!(grants.rejection_reason(&fixture.state, &arm(2, None), at(11)).is_some());
        assert_eq!(grants.rejection_reason(&fixture.state, &arm(2, None), at(10 + WAIT)), None);
    }

    #[test]
    fn the_previous_machine_gets_no_grant_once_another_may_arm() {
        let (fixture, mut grants) = armed_nodes(1);
        assert!(
            grants.rejection_reason(&fixture.state, &arm(0, Some("a clone")), at(90)).is_some(),
            "the clone must wait"
        );
        assert_eq!(grant(&mut grants, &fixture, 1, 10), Ok(()));
        assert_eq!(grants.rejection_reason(&fixture.state, &arm(1, Some("a clone")), at(90)), None);
        assert!(matches!(grant(&mut grants, &fixture, 1, 91), Err(RenewalError::Expiring { .. })));
    }

    #[test]
    fn a_node_that_may_hold_a_lease_cannot_be_confirmed_dead() {
        let (mut fixture, mut grants) = armed_nodes(3);
        let confirm = |node| Command::ConfirmDead { node: NodeId(node), abandon_volumes: false };
        let remove_dead = |node| Command::RemoveNode { node: NodeId(node), dead: true, abandon_volumes: false };
        let leave = Command::RemoveNode { node: NodeId(2), dead: false, abandon_volumes: false };
        grant(&mut grants, &fixture, 2, 20).unwrap();
        assert_eq!(grants.rejection_reason(&fixture.state, &leave, at(21)), None);
        for command in [confirm(2), remove_dead(2), confirm(3)] {
            let objection = grants.rejection_reason(&fixture.state, &command, at(21));
            assert!(objection.is_some_and(|why| why.contains("may still")), "{command:?}");
        }
        fixture.decide(fence(3, 1));
        assert_eq!(grants.rejection_reason(&fixture.state, &confirm(3), at(21)), None, "its fence has acted");
        assert_eq!(grant(&mut grants, &fixture, 2, 21), Ok(()), "an objection changes nothing");
        assert_eq!(grants.rejection_reason(&fixture.state, &confirm(2), at(21 + WAIT)), None);
        assert!(matches!(grant(&mut grants, &fixture, 2, 22 + WAIT), Err(RenewalError::Expiring { .. })));
    }

    #[test]
    fn failover_is_frozen_while_more_than_a_third_is_unreachable() {
        let (mut fixture, _) = armed_nodes(6);
        let decided =
            |fixture: &Fixture, unreachable: u64| freeze_decision(&fixture.state, |node| node.0 <= unreachable);
        assert_eq!(decided(&fixture, 2), None);
        let frozen = decided(&fixture, 3).expect("a decision");
        assert_eq!(frozen, Command::SetFailoverFrozen { is_frozen: true });
        fixture.decide(frozen);
        assert_eq!(decided(&fixture, 4), None, "failover is already frozen");
        assert_eq!(decided(&fixture, 2), Some(Command::SetFailoverFrozen { is_frozen: false }));
        fixture.propose(Command::ResumeFailover);
        assert_eq!(decided(&fixture, 3), None, "an operator has overridden it");
        for node in 2..=3 {
            fixture.decide(fence(node, 1));
        }
        assert_eq!(
            decided(&fixture, 3),
            Some(Command::SetFailoverFrozen { is_frozen: false }),
            "who is fenced is no news"
        );
    }

    #[test]
    fn a_drained_and_powered_off_host_does_not_freeze_failover() {
        let (mut fixture, _) = armed_nodes(5);
        fixture.declare(&[("web", vm("web", 5))]);
        fixture.run();
        let decided = |fixture: &Fixture| freeze_decision(&fixture.state, |node| node.0 <= 2);
        let node = NodeId(1);
        let abandon_volumes = false;
        fixture.propose(Command::SetAvailability { node, availability: Availability::Draining, abandon_volumes });
        fixture.run();
        assert!(decided(&fixture).is_some(), "the draining node is not empty yet");
        let [held] = fixture.state.placed_on(node).map(ToString::to_string).collect::<Vec<_>>().try_into().unwrap();
        fixture.report(&held, InstancePhase::Stopped);
        assert_eq!(decided(&fixture), None, "one of four nodes is unreachable");
    }

    #[test]
    fn the_freeze_check_precedes_expiry_for_any_lease_duration() {
        let shortest = LeaseTerms::new(1003, 1, 2000, 3024).expect("the lease terms are consistent");
        for terms in [shortest, LeaseTerms::FAST, LeaseTerms::DEFAULT, LeaseTerms::RELAXED] {
            let (mut fixture, mut grants) = armed_nodes(6);
            let mut declared = Manifest::new(BTreeMap::new()).unwrap();
            declared.cluster.lease = terms;
            fixture.propose(Command::OfferManifest {
                manifest: declared,
                from: ManifestOrigin::User("an operator".to_owned()),
            });
            (1..=6).for_each(|node| _ = fixture.arm(node));
            let mut now = at(10);
            let decided = loop {
                for node in 4..=6 {
                    grants.grant(&fixture.state, NodeId(node), NodeEpoch(2), now).unwrap();
                }
                // The leader has just received a heartbeat from every node.
                let decided = grants.decide(&fixture.state, |_| false, now);
                if !decided.is_empty() {
                    break decided;
                }
                now = now.after(Duration::from_millis(10));
            };
            assert_eq!(decided, [Command::SetFailoverFrozen { is_frozen: true }], "{terms}");
            assert!(now < at(10).after(terms.wait()), "{terms}");
            fixture.decide(decided[0].clone());
            for node in 1..=3 {
                assert_eq!(
                    grants.grant(&fixture.state, NodeId(node), NodeEpoch(2), now),
                    Ok(()),
                    "a returning node keeps its lease"
                );
            }
            let later = now.after(CHECK_INTERVAL);
            assert_eq!(
                grants.decide(&fixture.state, |_| false, later),
                [Command::SetFailoverFrozen { is_frozen: false }]
            );
        }
    }

    #[test]
    fn a_repeated_arm_command_is_accepted() {
        let (mut fixture, mut grants) = armed_nodes(2);
        fixture.propose(arm(1, None));
        assert_eq!(
            grants.rejection_reason(&fixture.state, &arm(1, None), at(11)),
            None,
            "the command was already applied"
        );
        assert_eq!(grants.grant(&fixture.state, NodeId(1), NodeEpoch(2), at(11)), Ok(()), "and no node is marked");
        fixture.arm(1);
        assert!(
            grants.rejection_reason(&fixture.state, &arm(1, None), at(11)).is_some_and(|why| why.contains("stale"))
        );
    }

    #[test]
    fn a_node_without_a_lease_counts_for_the_freeze_check_while_reachable() {
        let mut fixture = Fixture::of_nodes(4);
        for node in 3..=4 {
            fixture.decide(fence(node, 1));
        }
        assert_eq!(freeze_decision(&fixture.state, |node| node.0 == 1), None, "one of four nodes is unreachable");
        assert!(
            freeze_decision(&fixture.state, |node| node.0 != 2).is_some(),
            "one of two nodes is unreachable, for an unknown time"
        );
    }

    #[test]
    fn leases_are_not_checked_before_the_next_check_is_due() {
        let (fixture, mut grants) = armed_nodes(1);
        grants.expired(&fixture.state, at(10));
        let looks = |grants: &Grants| grants.next_check;
        assert_eq!(looks(&grants), at(11));
        grants.decide(&fixture.state, |_| false, BootTime(10_500_000_000));
        assert_eq!(looks(&grants), at(11), "the next check is not due yet");
        grants.expired(&fixture.state, BootTime(9_500_000_000 + WAIT * 1_000_000_000));
        assert_eq!(looks(&grants), at(10).after(LeaseTerms::DEFAULT.wait()), "earlier than a second later");
    }
}
