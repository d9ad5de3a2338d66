//! Wire encoding of an agent's feature level information and of the cluster's pending upgrade.

use blixard_core::upgrade::{AgentInfo, PendingUpgrade};
use blixard_model::types::{Level, NodeId};
use blixard_proto::peer as proto;

/// Maximum number of nodes listed: more than an operator reads, and few enough to send repeatedly.
const MAX_LISTED_NODES: usize = 100;

/// Encodes an agent's information. Returns `None` for that of an agent which has sent nothing.
pub fn encode(agent: AgentInfo) -> Option<proto::Agent> {
    let AgentInfo { supported_level: understands, awaited_level: awaits } = agent;
    let encoded = proto::Agent { understands: understands.0, awaits: awaits.unwrap_or_default().0 };
    (agent != AgentInfo::default()).then_some(encoded)
}

pub fn decode(agent: Option<proto::Agent>) -> AgentInfo {
    let decode = |proto::Agent { understands, awaits }| AgentInfo {
        supported_level: Level(understands),
        awaited_level: (awaits > 0).then_some(Level(awaits)),
    };
    agent.map_or_default(decode)
}

pub fn encode_pending_upgrade(
    PendingUpgrade { level, lacking, awaited_by, rises_in }: PendingUpgrade,
) -> proto::Outlook {
    let numbers = |nodes: Vec<NodeId>| nodes.into_iter().take(MAX_LISTED_NODES).map(|node| node.0).collect();
    proto::Outlook {
        level: level.0,
        lacking: numbers(lacking),
        awaited_by: numbers(awaited_by),
        rises_in_ticks: rises_in,
    }
}

pub fn decode_pending_upgrade(
    proto::Outlook { level, lacking, awaited_by, rises_in_ticks }: proto::Outlook,
) -> PendingUpgrade {
    let nodes = |numbers: Vec<u64>| numbers.into_iter().map(NodeId).collect();
    PendingUpgrade {
        level: Level(level),
        lacking: nodes(lacking),
        awaited_by: nodes(awaited_by),
        rises_in: rises_in_ticks,
    }
}
