//! Rolling reboots, one host at a time.
//!
//! ```text
//!   operator ──▶ pending: alpha, beta, gamma ── the others are healthy ──▶ beta drains and reboots ── booted ──┐
//!                     ▲                                                                                        │
//!                     └──────────────────────── next, until none is pending ───────────────────────────────────┘
//! ```
//!
//! The leader drives the steps; see `schedule::maintenance::reboots`. Progress is replicated, so a new leader continues when the old
//! leader's host reboots. Requires feature level 3.

use std::collections::BTreeSet;

use blixard_model::command::{Downtime, Reply};
use blixard_model::format;
use blixard_model::manifest::LiveMode;
use blixard_model::refusal::Refusal;
use blixard_model::types::{Availability, NodeId, Timestamp};
use serde::{Deserialize, Serialize};

use crate::state::State;
use crate::state::replay::levels::RESUME_SINCE;
use crate::state::storage::volumes::LocalVolumes;

/// Maximum length of the reason for a halt.
const MAX_REASON_CHARS: usize = 500;

/// The progress of a rolling reboot.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RollingReboot {
    /// The nodes that have yet to reboot.
    pub pending: BTreeSet<NodeId>,
    /// The node that is draining or rebooting, until its host has booted.
    pub current: Option<NodeId>,
    /// The time at which the last node was selected or finished booting.
    pub since: Timestamp,
    /// The reason why the rolling reboot is halted, if it is.
    pub halted: Option<String>,
    /// The VMs that the drains may leave down.
    #[serde(default, with = "format::since_7")]
    pub accepted_downtime: Downtime,
    /// Whether the current node was cordoned when it was selected.
    #[serde(default, with = "format::since_7")]
    pub was_cordoned: bool,
    /// Whether the drains move unreplicated volumes.
    #[serde(default, with = "format::since_7")]
    pub moves_volumes: bool,
    /// Whether the drains migrate guests live.
    #[serde(default, with = "format::since_7")]
    pub live_mode: LiveMode,
}

impl State {
    /// Starts the timeout again if the rolling reboot has selected `node`. The time for copies and migrations does
    /// not count.
    pub(in crate::state) fn restart_reboot_timeout(&mut self, node: NodeId, at: Timestamp) {
        if let Some(reboots) = self.rolling_reboot.as_mut().filter(|reboots| reboots.current == Some(node)) {
            reboots.since = at;
            self.dirty.rolling_reboot = true;
        }
    }

    /// Returns the rolling reboot in progress, if any.
    pub fn rolling_reboot(&self) -> Option<&RollingReboot> {
        self.rolling_reboot.as_ref()
    }

    /// Returns whether `node` should drain and then reboot its host.
    pub fn is_reboot_requested(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|node| node.reboot_requested && node.availability.is_draining())
    }

    /// Queues `nodes` for a reboot, and resumes a halted rolling reboot. The empty set means all nodes, unless a
    /// rolling reboot is in progress.
    pub(in crate::state) fn begin_reboots(
        &mut self,
        nodes: &BTreeSet<NodeId>,
        at: Timestamp,
    ) -> Result<Reply, Refusal> {
        for node in nodes {
            self.member(*node)?;
        }
        let resumes = self.rolling_reboot.is_some() && self.level() >= Some(RESUME_SINCE);
        let mut reboots = self.rolling_reboot.take().unwrap_or(RollingReboot { since: at, ..RollingReboot::default() });
        let all = self.nodes.iter().filter(|(_, node)| !node.leaving).map(|(id, _)| *id);
        let wanted: Vec<_> = if nodes.is_empty() && !resumes { all.collect() } else { nodes.iter().copied().collect() };
        reboots.pending.extend(wanted.into_iter().filter(|node| reboots.current != Some(*node)));
        if reboots.halted.take().is_some() && resumes {
            reboots.since = at;
            // A node that is being removed does not reboot.
            if let Some(node) = reboots
                .current
                .filter(|node| self.set_availability(*node, Availability::Rebooting, LocalVolumes::Keep).is_ok())
            {
                self.set_reboot_requested(node, true);
            }
        }
        self.set_rolling_reboot(Some(reboots));
        Ok(Reply::Done)
    }

    /// Stops the rolling reboot. With a reason, the leader has halted it and an operator can resume it. Without one, it
    /// is cancelled.
    pub(in crate::state) fn halt_reboots(&mut self, reason: Option<&str>) -> Result<Reply, Refusal> {
        let Some(reboots) = self.rolling_reboot.clone() else { return Err(Refusal::NoRollingReboot) };

        if let Some(reason) = reason {
            if self.level() >= Some(RESUME_SINCE)
                && let Some(current) = reboots.current
            {
                self.set_reboot_requested(current, false);
            }
            let halted = Some(reason.chars().take(MAX_REASON_CHARS).collect());
            self.set_rolling_reboot(Some(RollingReboot { halted, ..reboots }));
            return Ok(Reply::Done);
        }

        // The rolling reboot is cancelled, so the selected node returns to the availability that it had before.
        if let Some(current) = reboots.current
            && let Some(member) = self.nodes.get_mut(&current)
        {
            member.reboot_requested = false;
            self.dirty.nodes.insert(current);

            let restored = match member.availability {
                Availability::Rebooting => Some(Availability::Active),
                Availability::Draining if reboots.was_cordoned => Some(Availability::Cordoned),
                _ => None,
            };
            // The availability of a leaving node cannot be set, and that refusal would fail the cancellation. Earlier
            // levels do refuse it, and replay must do the same.
            let is_skipped = member.leaving && self.level() >= Some(RESUME_SINCE);
            if !is_skipped && let Some(availability) = restored {
                self.set_availability(current, availability, LocalVolumes::Keep)?;
            }
        }

        self.set_rolling_reboot(None);
        Ok(Reply::Done)
    }

    /// Starts draining `node` for its reboot.
    pub(in crate::state) fn reboot_node(&mut self, node: NodeId, at: Timestamp) -> Result<Reply, Refusal> {
        let is_next = |reboots: &RollingReboot| reboots.current.is_none() && reboots.pending.contains(&node);
        if !self.rolling_reboot.as_ref().is_some_and(is_next) {
            return Err(Refusal::RebootOutOfOrder { node: self.node_ref(node) });
        }
        let was_cordoned = self.nodes.get(&node).is_some_and(|member| member.availability == Availability::Cordoned);
        self.set_availability(node, Availability::Rebooting, LocalVolumes::Keep)?;
        let mut reboots = self.rolling_reboot.take().expect("the rolling reboot was checked above");
        reboots.was_cordoned = was_cordoned && self.level() >= Some(RESUME_SINCE);
        reboots.pending.remove(&node);
        reboots.current = Some(node);
        reboots.since = at;
        self.set_rolling_reboot(Some(reboots));
        self.set_reboot_requested(node, true);
        Ok(Reply::Done)
    }

    fn set_reboot_requested(&mut self, node: NodeId, is_requested: bool) {
        if let Some(member) = self.nodes.get_mut(&node) {
            member.reboot_requested = is_requested;
            self.dirty.nodes.insert(node);
        }
    }

    /// Records that a node's host has booted, for whatever reason, or that the node was removed.
    pub(in crate::state) fn end_reboot(&mut self, node: NodeId, at: Timestamp) {
        if let Some(member) = self.nodes.get_mut(&node).filter(|member| member.reboot_requested) {
            member.reboot_requested = false;
            self.dirty.nodes.insert(node);
        }
        let Some(mut reboots) = self.rolling_reboot.clone() else { return };
        let was_pending = reboots.pending.remove(&node);
        if reboots.current == Some(node) {
            reboots.current = None;
            reboots.since = at;
        } else if !was_pending {
            return;
        }
        let is_finished = reboots.pending.is_empty() && reboots.current.is_none();
        self.set_rolling_reboot((!is_finished).then_some(reboots));
    }

    fn set_rolling_reboot(&mut self, reboots: Option<RollingReboot>) {
        self.rolling_reboot = reboots;
        self.dirty.rolling_reboot = true;
    }
}

#[cfg(test)]
mod tests {
    use blixard_model::command::{Command, InstancePhase};

    use super::*;
    use crate::schedule::maintenance::reboots::next;
    use crate::state::tests::{Fixture, NEXT_BOOT, assert_refused, id, vm};

    const LEADER: NodeId = NodeId(1);

    /// Applies the leader's next step, if one is due, and returns the node selected to reboot.
    fn reboot_next(fixture: &mut Fixture) -> Option<u64> {
        let decision = next(&fixture.state, LEADER, |_| true, fixture.later())?;
        assert_eq!(fixture.decide(decision.clone()), Reply::Done);
        let Command::RebootNode { node } = decision else { panic!("{decision:?}") };
        Some(node.0)
    }

    fn boots(fixture: &mut Fixture, node: u64, boot: u8) {
        fixture.start_agent(node, blixard_model::types::Hash::from_bytes([boot; 32]));
        fixture.arm(node);
    }

    #[test]
    fn each_host_drains_and_boots_before_the_next_and_the_leader_goes_last() {
        let mut fixture = Fixture::of_nodes(3);
        fixture.declare(&[("web", vm("web", 2))]);
        fixture.run();
        assert_eq!(fixture.propose(Command::BeginReboots { nodes: BTreeSet::new() }), Reply::Done);
        for node in [2, 3, 1] {
            assert_eq!(reboot_next(&mut fixture), Some(node));
            assert!(fixture.state.is_evacuating(NodeId(node)) && fixture.state.is_reboot_requested(NodeId(node)));
            assert_eq!(reboot_next(&mut fixture), None, "a reboot is in progress");
            fixture.run();
            for gone in fixture.state.placed_on(NodeId(node)).map(ToString::to_string).collect::<Vec<_>>() {
                fixture.report(&gone, InstancePhase::Stopped);
            }
            fixture.settle();
            boots(&mut fixture, node, 9);
            assert!(!fixture.state.is_evacuating(NodeId(node)) && !fixture.state.is_reboot_requested(NodeId(node)));
            let starts = fixture.state.instances().values().filter_map(|instance| instance.placement.as_ref());
            if starts.clone().any(|placement| placement.phase == InstancePhase::Starting) {
                assert_eq!(reboot_next(&mut fixture), None, "a VM doesn't run yet");
            }
            fixture.run();
        }
        assert_eq!(fixture.state.rolling_reboot(), None);
    }

    #[test]
    fn no_host_reboots_while_a_server_is_down_and_a_host_that_stays_down_halts_the_rest() {
        let mut fixture = Fixture::of_nodes(3);
        fixture.propose(Command::BeginReboots { nodes: BTreeSet::from([NodeId(2), NodeId(3)]) });
        fixture.decide(Command::SetNodeAlive { node: NodeId(1), alive: false });
        assert_eq!(reboot_next(&mut fixture), None);
        fixture.decide(Command::SetNodeAlive { node: NodeId(1), alive: true });
        assert_eq!(next(&fixture.state, LEADER, |node| node != NodeId(3), fixture.later()), None, "node 3 is lagging");
        assert_eq!(reboot_next(&mut fixture), Some(2));
        let later = Timestamp(fixture.later().0 + 3_600_000);
        let halt = next(&fixture.state, LEADER, |_| true, later).unwrap();
        assert_eq!(fixture.propose(halt), Reply::Done);
        fixture.start_agent(2, NEXT_BOOT);
        fixture.arm(2);
        assert_eq!(reboot_next(&mut fixture), None);
        assert!(
            fixture.state.rolling_reboot().unwrap().halted.as_ref().unwrap().contains("node2 did not finish rebooting")
        );
        fixture.propose(Command::BeginReboots { nodes: BTreeSet::from([NodeId(3)]) });
        assert_eq!(reboot_next(&mut fixture), Some(3));
    }

    #[test]
    fn cancelling_a_rolling_reboot_uncordons_the_draining_host() {
        let mut fixture = Fixture::of_nodes(2);
        fixture.declare(&[("web", vm("web", 2))]);
        fixture.run();
        let halt = Command::HaltReboots { why: None };
        assert_refused(&fixture.propose(halt.clone()), &["no rolling reboot is in progress"]);
        fixture.propose(Command::BeginReboots { nodes: BTreeSet::new() });
        assert_eq!(reboot_next(&mut fixture), Some(2));
        assert_eq!(fixture.propose(halt), Reply::Done);
        fixture.run();
        assert_eq!((fixture.state.rolling_reboot(), fixture.node_of("web-1")), (None, Some(2)), "{}", id("web-1"));
        assert_refused(
            &fixture.decide(Command::RebootNode { node: NodeId(2) }),
            &["is not next in the rolling reboot"],
        );
        assert_refused(
            &fixture.propose(Command::BeginReboots { nodes: BTreeSet::from([NodeId(9)]) }),
            &["not a member"],
        );
    }
}
