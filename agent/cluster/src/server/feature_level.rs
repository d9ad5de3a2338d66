//! Raises the cluster's feature level on the leader, and exposes the upcoming level on every server.

use blixard_core::state::State;
use blixard_core::upgrade::{AgentInfo, Agents, PendingUpgrade};
use blixard_model::command::{Command, CommandResponse, Reply};
use blixard_model::format;
use blixard_model::types::{Level, NodeId};

use super::{AttemptError, Handle, NO_ENTRY_INDEX, Server};

/// Interval at which the leader checks the agents' supported levels.
const CHECK_INTERVAL_TICKS: u64 = 50;
/// After this many ticks, a new leader has heard from every running agent.
const AGENT_REPORT_TIMEOUT_TICKS: u64 = 400;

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
        Self { agents: Agents::default(), leader_since: ticks, next_check_tick: 0, raised: Level::OLDEST }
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

    /// Proposes raising the feature level to `level`. Returns whether the proposal was appended.
    fn raise_level(&mut self, level: Level) -> bool {
        tracing::info!(%level, "raising the cluster's feature level: all agents support it");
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

    /// Waits until the cluster reaches `level` or the event loop exits. Meanwhile the leader and `status` show that
    /// this host's manifest is waiting for the level.
    pub async fn await_level(&self, level: Level) {
        let has = || self.read(|state, _| state.level() >= Some(level)).unwrap_or(true);
        let mut changes = self.changes();
        if !has() {
            tracing::warn!(%level, "the manifest is waiting for a higher feature level; see `blixard status`");
            self.set_awaited_level(Some(level));
        }
        while !has() && changes.changed().await.is_ok() {}
        self.set_awaited_level(None);
    }

    /// Sets the feature level that this host's manifest is waiting for, which is reported to the leader.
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

    /// Returns the level to register for this agent in the state. It is capped at the cluster's level, because agents
    /// of the first level would immediately raise the cluster to a higher registered level.
    pub fn registered_level(&self) -> Level {
        let level = self.read(|state, _| state.level()).ok().flatten();
        level.map_or(self.supported_level(), |level| level.min(self.supported_level()))
    }
}
