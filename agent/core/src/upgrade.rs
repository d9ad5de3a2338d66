//! Rolling upgrades: when the cluster raises its feature level, and which nodes it waits for.
//!
//! ```text
//!                       all agents support a later level, and
//!   level ── something needs it now, or the grace period is over ──▶ later level: a downgraded agent must upgrade
//! ```
//!
//! The leader never appends an entry above the cluster's level. It first raises the level if all agents support it, and
//! otherwise rejects the entry. The entry that raises the level is itself of the new level, so an older agent stops
//! exactly there. A host whose manifest needs a later level keeps the manifest back, reports that in `status`, and
//! submits it once the cluster has reached the level.
//!
//! Each agent sends an [`AgentInfo`] with its heartbeats. It holds whatever the leader must know about a host that
//! needs no consensus, and it does not depend on a registration. The level that the state records for an agent is capped
//! at the cluster's level.
//!
//! Older data leaves a cluster below [`Level::PREVIOUS_RELEASE`]. Its level is then *outdated*, and these invariants hold:
//!
//! 1. An agent takes part in Raft, serves reads and renews a lease that it has. It proposes nothing and changes no unit.
//! 2. The leader schedules nothing. It grants leases, and accepts only what older agents need to keep their VMs
//!    running: see [`is_accepted_at_outdated_level`].
//! 3. The leader raises the level without a delay, once every member supports it or is gone: see [`is_gone`]. An older
//!    agent stops at that entry, so it must have no lease to lose.
//! 4. That raise ends at [`Level::PREVIOUS_RELEASE`], and hosts can still be downgraded to that release.

use std::collections::BTreeMap;
use std::time::Duration;

use blixard_model::command::Command;
use blixard_model::types::{Level, NodeId};

use crate::lease::failover_wait;
use crate::state::State;

/// What an agent reports about itself to the leader. It must be sent again to every new leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct AgentInfo {
    /// The newest level that the agent supports, or 0 if the agent does not report it.
    pub supported_level: Level,
    /// The level that the agent or its host's manifest is waiting for, if any.
    pub awaited_level: Option<Level>,
}

/// A later level that the cluster may reach, and what the upgrade is waiting for.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PendingUpgrade {
    pub level: Level,
    /// The nodes whose agents do not support the level, or have not reported to this leader.
    pub lacking: Vec<NodeId>,
    /// The nodes whose manifests are waiting for the level.
    pub awaited_by: Vec<NodeId>,
    /// The ticks until the level is raised, unless it is needed earlier. `None` while some agent lacks support.
    pub rises_in: Option<u64>,
}

/// The leader's record of the cluster's agents.
#[derive(Default)]
pub struct Agents {
    reported: BTreeMap<NodeId, AgentInfo>,
    /// The newest level that any agent supports. Usually the cluster's level, in which case there is nothing to do.
    newest: Level,
    /// The newest level that all agents support, and the tick since which they have.
    common: Option<(Level, u64)>,
}

impl Agents {
    pub fn reported(&mut self, node: NodeId, agent: AgentInfo) {
        self.newest = self.newest.max(agent.supported_level);
        self.reported.insert(node, agent);
    }

    /// Recomputes the level that all members support, at tick `now`.
    pub fn refresh(&mut self, state: &State, now: u64) {
        if Some(self.newest) <= state.level() {
            self.common = None;
            return;
        }
        self.reported.retain(|node, _| state.nodes().contains_key(node));
        let common = state.nodes().keys().map(|node| self.supported_by(*node)).min().unwrap_or_default();
        if self.common.is_none_or(|(before, _)| before != common) {
            self.common = Some((common, now));
        }
    }

    /// Returns the newest level that a node's agent supports, or 0 if the node has not reported to this leader.
    fn supported_by(&self, node: NodeId) -> Level {
        self.reported.get(&node).map_or_default(|agent| agent.supported_level)
    }

    /// Returns the members whose agents are not known to support `level`.
    pub fn lacking(&self, state: &State, level: Level) -> Vec<NodeId> {
        state.nodes().keys().copied().filter(|node| self.supported_by(*node) < level).collect()
    }

    /// Returns the level to raise the cluster to, if one is due: the newest level that all agents have supported for
    /// `grace_ticks`, or a level that a host's manifest is waiting for.
    pub fn next_level(&self, state: &State, grace_ticks: u64, now: u64) -> Option<Level> {
        let (common, since) = self.common.filter(|(common, _)| Some(*common) > state.level())?;
        let awaited =
            self.reported.values().filter_map(|agent| agent.awaited_level).filter(|level| *level <= common).max();
        let due = (now.saturating_sub(since) >= grace_ticks).then_some(common);
        due.or(awaited.filter(|level| Some(*level) > state.level()))
    }

    /// Returns the pending upgrade for display, or `None` if no agent supports a level above the cluster's.
    pub fn outlook(&self, state: &State, grace_ticks: u64, now: u64) -> Option<PendingUpgrade> {
        let current = state.level();
        if Some(self.newest) <= current {
            return None;
        }

        let wanted = self.reported.values().map(|agent| agent.awaited_level.unwrap_or(agent.supported_level));
        let level = wanted.max()?;
        if Some(level) <= current {
            return None;
        }

        let lacking = self.lacking(state, level);
        let awaiting = self.reported.iter().filter(|(_, agent)| agent.awaited_level > current);
        let awaited_by = awaiting.map(|(node, _)| *node).collect();
        let rises_in = match self.common {
            Some((common, since)) if common >= level => Some(grace_ticks.saturating_sub(now.saturating_sub(since))),
            _ => None,
        };
        Some(PendingUpgrade { level, lacking, awaited_by, rises_in })
    }

    /// Returns the upgrade of a cluster with an outdated level to `minimum`. It is due once no node is lacking.
    pub fn catch_up(&self, state: &State, minimum: Level, is_gone: impl Fn(NodeId) -> bool) -> PendingUpgrade {
        let mut lacking = self.lacking(state, minimum);
        lacking.retain(|node| !is_gone(*node));

        let awaiting = self.reported.iter().filter(|(_, agent)| agent.awaited_level == Some(minimum));
        let awaited_by = awaiting.map(|(node, _)| *node).collect();
        let rises_in = lacking.is_empty().then_some(0);
        PendingUpgrade { level: minimum, lacking, awaited_by, rises_in }
    }
}

/// Returns whether a member is unreachable and has no lease left, after this leader has had no contact for `silence`.
///
/// A lease that has run out counts even if its epoch has not ended, because failover may be frozen.
pub fn is_gone(state: &State, node: NodeId, silence: Duration) -> bool {
    let arming = state.nodes().get(&node).and_then(|member| member.lease.live_arming());
    !state.is_alive(node) && arming.is_none_or(|arming| silence >= failover_wait(state, node, arming.terms))
}

/// Returns whether the leader accepts `command` while the cluster's level is outdated.
pub fn is_accepted_at_outdated_level(command: &Command) -> bool {
    match command {
        // A manifest may stop VMs that nothing would place again. A return would, at some earlier levels, ignore the
        // newer volumes that the host has.
        Command::OfferManifest { .. } | Command::OfferManifestHash { .. } | Command::ReturnNode { .. } => false,
        _ => command.required_sender().is_some(),
    }
}

#[cfg(test)]
mod tests {
    use blixard_model::types::{LeaseTerms, NodeEpoch};

    use super::*;
    use crate::state::tests::Fixture;

    const DAY: u64 = 8_640_000;
    /// The level of the cluster.
    const NOW: u64 = Level::NEWEST.0;
    const NEXT: Level = Level(NOW + 1);

    /// Returns an agent that supports `more` levels beyond the cluster's.
    fn agent(more: u64, awaits: Option<Level>) -> AgentInfo {
        AgentInfo { supported_level: Level(NOW + more), awaited_level: awaits }
    }

    /// Returns a state of three nodes and the reports of their agents.
    fn with_agents(agents: [Option<AgentInfo>; 3]) -> (State, Agents) {
        let mut all = Agents::default();
        for (node, agent) in (1..).zip(agents) {
            if let Some(agent) = agent {
                all.reported(NodeId(node), agent);
            }
        }
        let state = Fixture::of_nodes(3).state;
        all.refresh(&state, 5);
        (state, all)
    }

    #[test]
    fn the_level_rises_once_all_agents_have_supported_it_for_the_grace_period() {
        let (state, mut agents) = with_agents([Some(agent(1, None)), Some(agent(2, None)), Some(agent(1, None))]);
        assert_eq!(agents.next_level(&state, DAY, 5 + DAY - 1), None);
        assert_eq!(agents.next_level(&state, DAY, 5 + DAY), Some(NEXT));
        assert_eq!(agents.next_level(&state, 0, 5), Some(NEXT), "immediately without a delay");
        agents.reported(NodeId(3), AgentInfo::default());
        agents.refresh(&state, 9);
        assert_eq!(agents.next_level(&state, DAY, 2 * DAY), None, "an agent was downgraded");
        agents.reported(NodeId(3), agent(1, None));
        agents.refresh(&state, DAY);
        assert_eq!(agents.next_level(&state, DAY, DAY + 5), None, "and its delay restarts");
    }

    #[test]
    fn a_level_that_a_manifest_needs_is_raised_at_once_if_all_agents_support_it() {
        let (state, agents) = with_agents([Some(agent(2, Some(NEXT))), Some(agent(2, None)), Some(agent(2, None))]);
        assert_eq!(agents.next_level(&state, DAY, 6), Some(NEXT), "and no later version than required");
        let (state, agents) = with_agents([Some(agent(2, Some(NEXT))), None, Some(agent(2, None))]);
        assert_eq!(agents.next_level(&state, DAY, 6), None);
        let outlook = agents.outlook(&state, DAY, 6).unwrap();
        assert_eq!((outlook.lacking, outlook.awaited_by, outlook.rises_in), (vec![NodeId(2)], vec![NodeId(1)], None));
    }

    #[test]
    fn the_pending_upgrade_shows_the_time_left_to_downgrade() {
        let (state, agents) = with_agents([Some(agent(1, None)), Some(agent(1, None)), Some(agent(1, None))]);
        let outlook = agents.outlook(&state, DAY, 15).unwrap();
        assert_eq!((outlook.level, outlook.rises_in), (NEXT, Some(DAY - 10)));
        let (state, agents) = with_agents([Some(agent(0, None)), None, Some(agent(0, None))]);
        assert_eq!(agents.outlook(&state, DAY, 15), None, "there is nothing to wait for");
    }

    #[test]
    fn an_outdated_level_waits_only_for_members_that_are_not_gone() {
        let (state, agents) = with_agents([Some(agent(2, Some(NEXT))), Some(agent(0, None)), None]);
        let upgrade = agents.catch_up(&state, NEXT, |node| node == NodeId(3));
        assert_eq!((upgrade.lacking, upgrade.awaited_by, upgrade.rises_in), (vec![NodeId(2)], vec![NodeId(1)], None));

        let upgrade = agents.catch_up(&state, NEXT, |node| node != NodeId(1));
        assert_eq!((upgrade.level, upgrade.rises_in), (NEXT, Some(0)));
    }

    #[test]
    fn an_unreachable_member_is_gone_only_once_it_has_no_lease() {
        let mut fixture = Fixture::of_nodes(2);
        let node = NodeId(2);
        let wait = LeaseTerms::DEFAULT.wait();
        assert!(!is_gone(&fixture.state, node, wait), "it is not recorded as unreachable yet");

        fixture.decide(Command::SetNodeAlive { node, alive: false });
        assert_eq!([wait / 2, wait].map(|silence| is_gone(&fixture.state, node, silence)), [false, true]);

        fixture.decide(Command::Fence { node, epoch: NodeEpoch(1) });
        assert!(is_gone(&fixture.state, node, Duration::ZERO));
    }

    #[test]
    fn at_an_outdated_level_hosts_report_but_do_not_return() {
        let node = NodeId(1);
        assert!(is_accepted_at_outdated_level(&Command::Report { node, vms: Vec::new(), tasks: Vec::new() }));
        assert!(!is_accepted_at_outdated_level(&Command::ReturnNode { node }));
        assert!(!is_accepted_at_outdated_level(&Command::ConfirmDead { node, abandon_volumes: false }));
    }
}
