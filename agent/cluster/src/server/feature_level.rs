//! Raises the cluster's feature level on the leader, and exposes the upcoming level on every server.

use blixard_core::state::State;
use blixard_core::upgrade::{self, AgentInfo, Agents, PendingUpgrade};
use blixard_model::command::{Command, CommandResponse, Reply};
use blixard_model::format;
use blixard_model::types::{Level, NodeId};

use super::{AttemptError, Handle, NO_ENTRY_INDEX, PROPOSAL_TIMEOUT, ProposeError, Server, TICK};

/// Interval at which the leader checks the agents' supported levels.
const CHECK_INTERVAL_TICKS: u64 = 50;
/// After this many ticks, a new leader has heard from every running agent.
const AGENT_REPORT_TIMEOUT_TICKS: u64 = 400;

/// The cluster's feature level is too old for this agent.
#[derive(Debug, thiserror::Error)]
#[error(
    "the cluster is at feature level {level}, and below level {minimum} its upgraded hosts neither start VMs nor report \
     their states; hint: upgrade Blixard on {}; the level then rises by itself, even if other hosts are down",
    lacking.as_deref().unwrap_or("every host that is up")
)]
pub struct OutdatedLevel {
    level: Level,
    minimum: Level,
    /// The names of the reachable hosts that lack the level, if the leader has named any.
    lacking: Option<String>,
}

/// What the agents have reported to this leader.
pub(super) struct LevelTracker {
    agents: Agents,
    leader_since: u64,
    next_check_tick: u64,
    /// Last level proposed in this term. It may not be applied yet.
    raised: Level,
}

impl LevelTracker {
    pub fn new(ticks: u64) -> Self {
        Self { agents: Agents::default(), leader_since: ticks, next_check_tick: 0, raised: Level::default() }
    }

    pub fn record_agent(&mut self, node: NodeId, agent: AgentInfo) {
        self.agents.reported(node, agent);
    }
}

impl Server {
    /// Raises the cluster's feature level when that is due.
    pub(super) fn check_feature_level(&mut self) {
        if self.ticks < self.levels.next_check_tick {
            return;
        }
        self.levels.next_check_tick = self.ticks + CHECK_INTERVAL_TICKS;
        self.levels.record_agent(self.node_id, self.handle.agent());
        if self.is_level_outdated() {
            return self.raise_outdated_level();
        }

        let (next, outlook) = {
            let state = &self.view.read().state;
            let agents = &mut self.levels.agents;
            agents.refresh(state, self.ticks);
            (
                agents.next_level(state, self.level_raise_delay_ticks, self.ticks),
                agents.outlook(state, self.level_raise_delay_ticks, self.ticks),
            )
        };
        self.handle.outlook.send_replace(outlook);
        if let Some(level) = next {
            self.raise_level(level);
        }
    }

    /// Returns whether the cluster's level is too old for this agent; see [`blixard_core::upgrade`].
    pub(super) fn is_level_outdated(&self) -> bool {
        self.view.read().state.level().is_some_and(|level| level < self.handle.minimum_level())
    }

    /// Raises an outdated level to the minimum, unless a member that is still there lacks it.
    fn raise_outdated_level(&mut self) {
        let minimum = self.handle.minimum_level();
        let pending = {
            let state = &self.view.read().state;
            let is_gone = |node| {
                let ticks = self.liveness.ticks_without_contact(node, self.ticks);
                let silence = TICK.saturating_mul(u32::try_from(ticks).unwrap_or(u32::MAX));
                // The state learns of a contact slightly later.
                !self.is_reachable(node) && upgrade::is_gone(state, node, silence)
            };
            self.levels.agents.catch_up(state, minimum, is_gone)
        };

        if pending.lacking.is_empty() {
            self.raise_level(minimum);
        }
        self.handle.outlook.send_replace(Some(pending));
    }

    /// Returns the leader's refusal of a command that has to wait until the cluster's level is no longer outdated.
    pub(super) fn refuse_at_outdated_level(&self, command: &Command) -> Option<Reply> {
        if upgrade::is_accepted_at_outdated_level(command) {
            return None;
        }
        let refusal = ProposeError::OutdatedLevel(self.handle.outdated_level()?);
        Some(Reply::Refused(blixard_sys::error_chain(&refusal)))
    }

    /// Proposes raising the feature level to `level`. Returns whether the proposal was appended.
    fn raise_level(&mut self, level: Level) -> bool {
        tracing::info!(%level, "raising the cluster's feature level");
        let is_raised = self.propose_decision(Command::RaiseLevel { level });
        if is_raised {
            self.levels.raised = level;
        }
        is_raised
    }

    /// On the leader, raises the feature level to the `level` that an entry requires, if all agents support it. The
    /// caller appends the entry afterwards.
    ///
    /// # Errors
    /// Returns the response to send instead. `NotLeader` causes a retry, because some agents may not have reported yet.
    pub(super) fn ensure_level(&mut self, level: Level) -> Result<(), Result<CommandResponse, AttemptError>> {
        if level <= self.levels.raised || !self.is_leader() {
            return Ok(());
        }
        let lacking = {
            let state = &self.view.read().state;
            if Some(level) <= state.level() {
                return Ok(());
            }
            let lacking = self.levels.agents.lacking(state, level);
            (!lacking.is_empty()).then(|| unsupported_level_message(state, level, &lacking))
        };
        match lacking {
            Some(why) if self.ticks >= self.levels.leader_since + AGENT_REPORT_TIMEOUT_TICKS => {
                Err(Ok(CommandResponse { index: NO_ENTRY_INDEX, reply: Reply::Refused(why) }))
            }
            None if self.raise_level(level) => Ok(()),
            Some(_) | None => Err(Err(AttemptError::NotLeader(None))),
        }
    }
}

fn unsupported_level_message(state: &State, level: Level, lacking: &[NodeId]) -> String {
    format!(
        "this operation requires feature level {level}, but the cluster is at level {}; upgrade Blixard on {} first \
         (start or remove any host that is offline)",
        state.level().unwrap_or_default(),
        state.names_of(lacking)
    )
}

impl Handle {
    /// Returns the description of this agent that is reported to the leader.
    pub fn agent(&self) -> AgentInfo {
        *self.agent.borrow()
    }

    /// Returns the upcoming feature level last reported by the leader, if any.
    pub fn outlook(&self) -> Option<PendingUpgrade> {
        self.outlook.borrow().clone()
    }

    /// Returns the oldest feature level at which this agent runs VMs.
    pub fn minimum_level(&self) -> Level {
        // An agent that is limited to an earlier level stands in for the release of that level.
        Level::PREVIOUS_RELEASE.min(self.supported_level())
    }

    /// Explains what this agent is waiting for, if the cluster's level is below its minimum.
    pub fn outdated_level(&self) -> Option<OutdatedLevel> {
        let minimum = self.minimum_level();
        let state = &self.view.read().state;
        let level = state.level().filter(|level| *level < minimum)?;

        // An older leader also lists the hosts that are down.
        let mut lacking = self.outlook().map_or_default(|upgrade| upgrade.lacking);
        lacking.retain(|node| state.is_alive(*node));
        Some(OutdatedLevel { level, minimum, lacking: (!lacking.is_empty()).then(|| state.names_of(&lacking)) })
    }

    /// Delays a proposal while this agent waits for its minimum level, which normally takes a moment.
    pub(super) async fn wait_until_writable(&self) -> Result<(), ProposeError> {
        let minimum = self.minimum_level();
        let mut agent = self.agent.subscribe();
        let raised = agent.wait_for(|agent| agent.awaited_level != Some(minimum));
        if tokio::time::timeout(PROPOSAL_TIMEOUT, raised).await.is_ok() {
            return Ok(());
        }
        self.outdated_level().map(ProposeError::OutdatedLevel).map_or(Ok(()), Err)
    }

    /// Waits until the cluster reaches `level` or the event loop exits. Meanwhile the leader knows that this host is
    /// waiting for the level, and raises it without a delay.
    pub async fn await_level(&self, level: Level) {
        let has = || self.read(|state, _| state.level() >= Some(level)).unwrap_or(true);
        let mut changes = self.changes();
        if !has() {
            tracing::warn!(%level, "this host is waiting for a higher feature level; see `blixard status`");
            self.set_awaited_level(Some(level));
        }
        while !has() && changes.changed().await.is_ok() {}
        self.set_awaited_level(None);
    }

    /// Sets the feature level that this host is waiting for, which is reported to the leader.
    pub fn set_awaited_level(&self, level: Option<Level>) {
        self.agent.send_modify(|agent| agent.awaited_level = level);
    }

    /// Explains why an older leader cannot decode an entry. Such a leader reports only that decoding failed.
    pub(super) fn explain_too_new(&self, entry: &[u8], leader: NodeId) -> Option<String> {
        let level = format::level_of_entry(entry);
        self.read(|state, _| (state.level() < Some(level)).then(|| unsupported_level_message(state, level, &[leader])))
            .ok()
            .flatten()
    }

    /// Returns the level to register for this agent in the state. It is capped at the cluster's level, so that an
    /// upgrade and a downgrade of the agent change no row.
    pub fn registered_level(&self) -> Level {
        let level = self.read(|state, _| state.level()).ok().flatten();
        level.map_or(self.supported_level(), |level| level.min(self.supported_level()))
    }
}
