//! The cluster's level, which the leader raises; and the next one, as every server knows it.

use blixard_core::command::{Answer, Command, Reply};
use blixard_core::format;
use blixard_core::state::State;
use blixard_core::types::{Level, NodeId};
use blixard_core::upgrade::{Agent, Agents, Outlook};

use super::{Attempt, BY_NO_ENTRY, Handle, Node};

/// How often the leader checks which levels the agents understand, in ticks.
const LOOK_TICKS: u64 = 50;
/// After so many ticks a leader has heard of every agent that is there.
const HEARD_TICKS: u64 = 400;

/// The agents as they have described themselves to this leader.
pub(super) struct Levels {
    agents: Agents,
    led_since: u64,
    look_at: u64,
    /// The last level that was decided in this term, and perhaps isn't applied yet.
    raised: Level,
}

impl Levels {
    pub fn new(ticks: u64) -> Self {
        Self { agents: Agents::default(), led_since: ticks, look_at: 0, raised: Level::OLDEST }
    }

    pub fn heard(&mut self, node: NodeId, agent: Agent) {
        self.agents.heard(node, agent);
    }
}

impl Node {
    /// Raises the cluster's level if it is time for that.
    pub(super) fn look_at_levels(&mut self) {
        if self.ticks < self.levels.look_at {
            return;
        }
        self.levels.look_at = self.ticks + LOOK_TICKS;
        self.levels.heard(self.own, self.handle.agent());
        let (next, outlook) = {
            let state = &self.known.look().state;
            let agents = &mut self.levels.agents;
            agents.look(state, self.ticks);
            (
                agents.next_level(state, self.level_ticks, self.ticks),
                agents.outlook(state, self.level_ticks, self.ticks),
            )
        };
        self.news.outlook.send_replace(outlook);
        if let Some(level) = next {
            self.raise(level);
        }
    }

    /// Raises the level, if need be, so that the next entries may be of this one. Returns whether they may.
    fn raise(&mut self, level: Level) -> bool {
        tracing::info!(%level, "the cluster's feature level rises, as every agent understands the later one");
        let is_raised = self.decide(Command::RaiseLevel { level });
        if is_raised {
            self.levels.raised = level;
        }
        is_raised
    }

    /// Has a leader raise the cluster's level to the one that an entry needs, if all agents understand it. The entry
    /// comes after that.
    ///
    /// # Errors
    /// The answer instead; `NotLeader` has it asked again, as some agents may only not have been heard yet.
    pub(super) fn reach(&mut self, level: Level) -> Result<(), Result<Answer, Attempt>> {
        if level <= self.levels.raised || !self.leads() {
            return Ok(());
        }
        let lacking = {
            let state = &self.known.look().state;
            if Some(level) <= state.level() {
                return Ok(());
            }
            let lacking = self.levels.agents.lacking(state, level);
            (!lacking.is_empty()).then(|| lacks(state, level, &lacking))
        };
        match lacking {
            Some(why) if self.ticks >= self.levels.led_since + HEARD_TICKS => {
                Err(Ok(Answer { index: BY_NO_ENTRY, reply: Reply::Refused(why) }))
            }
            None if self.raise(level) => Ok(()),
            Some(_) | None => Err(Err(Attempt::NotLeader(None))),
        }
    }
}

fn lacks(state: &State, level: Level, lacking: &[NodeId]) -> String {
    format!(
        "this needs feature level {level}, and the cluster is at {}: upgrade Blixard on {} first (a host that is off has to \
         start, or to be removed from the cluster)",
        state.level().unwrap_or_default(),
        state.names_of(lacking)
    )
}

impl Handle {
    /// This node's agent, as it describes itself to the leader.
    pub fn agent(&self) -> Agent {
        *self.agent.borrow()
    }

    /// The later level that the cluster comes to, as its leader said last; nothing on a node that has heard of none.
    pub fn outlook(&self) -> Option<Outlook> {
        self.outlook.borrow().clone()
    }

    /// Returns once the cluster has this level, or the node's loop has ended. Until then the leader, and `status`, know that this
    /// host's manifest waits for it.
    pub async fn await_level(&self, level: Level) {
        let has = || self.read(|state, _| state.level() >= Some(level)).unwrap_or(true);
        let mut changes = self.changes();
        if !has() {
            tracing::warn!(%level, "the manifest waits for a later feature level than the cluster has: see `blixard status`");
            self.set_awaited(Some(level));
        }
        while !has() && changes.changed().await.is_ok() {}
        self.set_awaited(None);
    }

    /// Tells the leader for which level this host's manifest waits, if it waits for one.
    pub fn set_awaited(&self, level: Option<Level>) {
        self.agent.send_modify(|agent| agent.awaits = level);
    }

    /// The reason why an older leader can't read an entry. Such a leader itself says only that it can't.
    pub(super) fn too_new(&self, entry: &[u8], leader: NodeId) -> Option<String> {
        let level = format::level_of_entry(entry);
        self.read(|state, _| (state.level() < Some(level)).then(|| lacks(state, level, &[leader]))).ok().flatten()
    }

    /// The level by which the state knows this node's agent. It is at most the cluster's, since agents of the first
    /// level would raise the cluster to a higher one at once.
    pub fn registered_level(&self) -> Level {
        let level = self.read(|state, _| state.level()).ok().flatten();
        level.map_or(self.understands(), |level| level.min(self.understands()))
    }
}
