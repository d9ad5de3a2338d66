//! The cluster's feature level, which selects the behaviour of `apply`. The leader raises it; see
//! [`upgrade`](crate::upgrade).

use blixard_model::command::Reply;
use blixard_model::refusal::Refusal;
use blixard_model::types::{Level, NodeName};

use crate::state::{ClusterEvent, State};

impl State {
    /// Returns the feature level, or `None` before the cluster is bootstrapped.
    pub fn level(&self) -> Option<Level> {
        self.cluster.as_ref().map(|cluster| cluster.level)
    }

    pub(in crate::state) fn raise_level(&mut self, level: Level) -> Result<Reply, Refusal> {
        let Some(cluster) = self.cluster.as_mut().filter(|cluster| cluster.level < level) else {
            return Err(Refusal::LevelAlreadyReached { level });
        };
        cluster.level = level;
        self.dirty.cluster = true;
        self.record_cluster_event(ClusterEvent::LevelRaised(level));
        Ok(Reply::Done)
    }

    /// Refuses a node whose agent is too old to apply entries at the current feature level.
    pub(in crate::state) fn check_level(&self, name: &NodeName, supported_level: Level) -> Result<(), Refusal> {
        match self.level() {
            Some(level) if supported_level < level => {
                Err(Refusal::AgentTooOld { node: name.clone(), level, supported: supported_level })
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use blixard_model::command::{Command, NewNode, Reply};
    use blixard_model::types::{Level, NodeId, NodeRole};

    use crate::state::StateTable;
    use crate::state::tests::{BOOT, Fixture, address, new_node, node_info, vm};

    const NEXT: Level = Level(Level::NEWEST.0 + 1);

    fn upgrade(fixture: &mut Fixture, node: u64, supported_level: Level) -> Reply {
        fixture.propose(Command::RegisterNode {
            node: NodeId(node),
            address: address(node),
            understands: supported_level,
            role: NodeRole::Auto,
            info: node_info(),
            secrets: None,
            boot: BOOT,
        })
    }

    fn is_refused(reply: &Reply, about: &str) -> bool {
        reply.refusal().is_some_and(|why| why.to_string().contains(about))
    }

    #[test]
    fn raising_the_level_changes_only_the_cluster_row_and_events() {
        let mut fixture = Fixture::of_nodes(3);
        fixture.declare(&[("web", vm("web", 2))]);
        assert_eq!(fixture.state.level(), Some(Level::NEWEST));
        let before = fixture.rows.clone();
        assert_eq!(fixture.decide(Command::RaiseLevel { level: NEXT }), Reply::Done);
        assert_eq!(fixture.state.level(), Some(NEXT));
        let touched = fixture.rows.iter().filter(|(key, row)| before.get(*key) != Some(*row));
        let tables: Vec<_> = touched.map(|((table, _), _)| *table).collect();
        assert_eq!(tables, [StateTable::Cluster, StateTable::Events]);
        assert!(is_refused(&fixture.decide(Command::RaiseLevel { level: NEXT }), "already"));
    }

    #[test]
    fn an_agent_older_than_the_feature_level_is_refused() {
        let mut fixture = Fixture::of_nodes(1);
        fixture.decide(Command::RaiseLevel { level: NEXT });
        assert!(is_refused(&fixture.propose(Command::Admit(new_node(2))), "the agent of node2 is too old"));
        assert!(is_refused(&upgrade(&mut fixture, 1, Level::NEWEST), "the agent of node1 is too old"));
        assert_eq!(upgrade(&mut fixture, 1, NEXT), Reply::Done);
        let newer = NewNode { understands: NEXT, ..new_node(2) };
        assert!(matches!(fixture.propose(Command::Admit(newer)), Reply::Admitted { .. }));
    }
}
