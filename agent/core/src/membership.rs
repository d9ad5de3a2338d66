//! Server selection: which nodes should replicate the state and vote, and the next membership change towards that set.
//! Only the leader acts on it.
//!
//! The current manifest sets the number of servers, which is odd. Servers are chosen among the nodes whose role allows
//! it. A voter stays unless it is lost, and a lost voter stays until it has a replacement. Each step is one change: a
//! node is added with a new Raft ID, is a learner until it has caught up, and is promoted once enough learners have
//! caught up to keep the number of voters odd. An outgoing voter is removed first if it is unreachable, and last
//! otherwise. The entry that removes it from the Raft group also clears its Raft ID in the state, so the state never
//! lists a server that has left the group.
//!
//! With two hosts, one votes and the other is a learner, because two voters tolerate no more failures than one. If two
//! of three voters remain, both stay, because a single voter would hold the only copy.

mod voters;

use std::collections::BTreeSet;

pub use voters::{Voters, is_working_server};

use blixard_model::manifest::MAX_SERVERS;
use blixard_model::types::{NodeId, NodeRole, RaftId};

use crate::driver::{DriverStatus, Membership, MembershipChange, successor};
use crate::schedule::awaited_copies;
use crate::state::{Node, State};

/// The leader's next step towards the desired set of servers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MembershipStep {
    Change(MembershipChange),
    /// The leader itself must be removed, so it first transfers leadership to this server.
    TransferLeadership(RaftId),
    /// Make this node a server, with a new Raft ID.
    AddServer(NodeId),
}

/// The nodes that should be servers.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DesiredServers {
    /// The nodes that replicate the log. Those that do not vote are spares.
    pub servers: BTreeSet<NodeId>,
    /// The voters: an odd number, or the two that remain of three, because a single voter would hold the only copy.
    pub voting: BTreeSet<NodeId>,
}

/// Returns the nodes that should be servers, given the current voters and the lost nodes. A node is *lost* when it has
/// been unreachable long enough to be replaced.
///
/// A voter stays unless it is lost or there are too many. A lost voter stays until it has a replacement. If a learner
/// was already added as its replacement, an earlier leader has waited out the timeout, so this leader also counts the
/// voter as lost.
#[must_use]
pub fn desired_servers(state: &State, servers: &Membership, is_lost: impl Fn(NodeId) -> bool) -> DesiredServers {
    let wanted = choose(state, servers, &is_lost);

    let replaced = replaced_voters(state, servers, &wanted);
    if replaced.is_empty() {
        return wanted;
    }
    choose(state, servers, |id| is_lost(id) || replaced.contains(&id))
}

/// Returns the unreachable voters whose replacement has already been added. Each learner that is not `wanted` counts
/// as the replacement of one voter, starting with the voter that has been unreachable the longest.
fn replaced_voters(state: &State, servers: &Membership, wanted: &DesiredServers) -> Vec<NodeId> {
    let mut unreachable = Vec::new();
    let mut replacements = 0;
    for (&id, node) in state.servers() {
        let is_voter = node.raft.is_some_and(|raft| servers.voters.contains(&raft));
        if is_voter {
            if let Some(liveness) = state.node_liveness(id)
                && !liveness.alive
            {
                unreachable.push((liveness.since, id));
            }
        } else if !wanted.servers.contains(&id) {
            replacements += 1;
        }
    }

    unreachable.sort_unstable();
    unreachable.into_iter().take(replacements).map(|(_, id)| id).collect()
}

/// Returns the nodes that should be servers, given the lost nodes.
fn choose(state: &State, servers: &Membership, is_lost: impl Fn(NodeId) -> bool) -> DesiredServers {
    let mut candidates = Vec::new();
    for (&id, node) in state.nodes() {
        if node.role == NodeRole::Worker || is_emptied(state, id, node) {
            continue;
        }
        let candidate = Candidate::of(id, node, state, servers, is_lost(id));
        // An unreachable node is not made a server, but it may remain one.
        if candidate.is_unfit && candidate.is_non_server {
            continue;
        }
        candidates.push(candidate);
    }
    candidates.sort_unstable();

    // Beyond the configured number, declared servers that are fit replicate the log as spares.
    let max_voters = state.settings().servers;
    let mut selected = Vec::new();
    for (rank, candidate) in candidates.into_iter().enumerate() {
        let can_be_spare = !candidate.is_undeclared && !candidate.is_unfit && candidate.is_non_voter;
        if rank < max_voters || (rank < MAX_SERVERS && can_be_spare) {
            selected.push(candidate);
        }
    }

    // The number of voters is odd, but two that remain of three both stay: a single voter would hold the only copy.
    let largest_odd = (selected.len().clamp(1, max_voters) - 1) / 2 * 2 + 1;
    let current_voters = selected.iter().filter(|candidate| !candidate.is_non_voter).count();
    let voters = if largest_odd == 1 && max_voters > 1 { current_voters.clamp(1, 2) } else { largest_odd };

    DesiredServers {
        voting: selected.iter().take(voters).map(|candidate| candidate.id).collect(),
        servers: selected.iter().map(|candidate| candidate.id).collect(),
    }
}

/// A node that is eligible as a server. Candidates that sort first are chosen.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[allow(clippy::struct_excessive_bools, reason = "each field is one criterion of the sort order")]
struct Candidate {
    /// The node is lost, is leaving, or is unreachable and not yet a server.
    is_unfit: bool,
    is_non_voter: bool,
    is_undeclared: bool,
    is_non_server: bool,
    id: NodeId,
}

impl Candidate {
    fn of(id: NodeId, node: &Node, state: &State, servers: &Membership, is_lost: bool) -> Self {
        let is_down = !state.is_alive(id);
        Self {
            is_unfit: is_lost || node.leaving || (node.raft.is_none() && is_down),
            is_non_voter: node.raft.is_none_or(|raft| !servers.voters.contains(&raft)),
            is_undeclared: node.role != NodeRole::Server,
            is_non_server: node.raft.is_none(),
            id,
        }
    }
}

/// Returns the next single change from the current servers towards the desired ones.
///
/// A new voter stays a learner until all new voters have caught up, so the number of voters is even only for the
/// duration of a change. An outgoing voter stays until its replacement is ready. It is removed first if it has
/// failed and last otherwise, and only if the remaining working voters form a quorum.
#[must_use]
pub fn next_step(
    state: &State,
    own: RaftId,
    status: &DriverStatus,
    is_lost: impl Fn(NodeId) -> bool,
) -> Option<MembershipStep> {
    let servers = &status.membership;
    let wanted = desired_servers(state, servers, is_lost);
    let selected = raft_ids(state, &wanted.servers);
    let voting = raft_ids(state, &wanted.voting);

    if let Some(learner) = servers.learners.difference(&selected).next() {
        return Some(MembershipStep::Change(MembershipChange::Remove(*learner)));
    }

    let all_have_raft_ids = voting.len() == wanted.voting.len();
    let all_have_caught_up = voting.difference(&servers.voters).all(|raft| has_caught_up(status, *raft));
    if all_have_raft_ids
        && all_have_caught_up
        && let Some(step) = next_voter_change(own, &voting, status)
    {
        return Some(step);
    }

    // This includes servers that are no longer desired: a node learns that it is not a server by being removed from the
    // group, so it must be a member first.
    for (&id, node) in state.servers() {
        if !is_emptied(state, id, node)
            && let Some(raft) = node.raft
            && !servers.voters.contains(&raft)
            && !servers.learners.contains(&raft)
        {
            return Some(MembershipStep::Change(MembershipChange::AddLearner(raft)));
        }
    }

    let without_raft_id = wanted.servers.iter().find(|id| state.nodes()[*id].raft.is_none())?;
    Some(MembershipStep::AddServer(*without_raft_id))
}

/// Returns the next removal or promotion towards the voters `voting`, all of which must have caught up.
fn next_voter_change(own: RaftId, voting: &BTreeSet<RaftId>, status: &DriverStatus) -> Option<MembershipStep> {
    let voters = &status.membership.voters;

    for &outgoing in voters.difference(voting) {
        let has_failed = status.peers.iter().any(|peer| peer.id == outgoing && peer.has_failed());
        if has_failed && let Some(step) = removal(outgoing, own, voting, status) {
            return Some(step);
        }
    }

    // A promotion waits while there are too many voters, so with several outgoing voters, removals and promotions
    // alternate.
    if voters.len() <= voting.len()
        && let Some(&incoming) = voting.difference(voters).next()
    {
        return Some(MembershipStep::Change(MembershipChange::Promote(incoming)));
    }
    voters.difference(voting).find_map(|outgoing| removal(*outgoing, own, voting, status))
}

/// Returns the Raft IDs of those `nodes` that have one.
fn raft_ids(state: &State, nodes: &BTreeSet<NodeId>) -> BTreeSet<RaftId> {
    nodes.iter().filter_map(|id| state.nodes().get(id)?.raft).collect()
}

fn has_caught_up(status: &DriverStatus, raft: RaftId) -> bool {
    status.peers.iter().any(|peer| peer.id == raft && peer.caught_up)
}

/// Returns whether a node is being removed, no longer runs anything, and has no copy that must move first.
fn is_emptied(state: &State, id: NodeId, node: &Node) -> bool {
    node.leaving && state.is_empty(id) && awaited_copies(state, id).next().is_none()
}

fn is_working(status: &DriverStatus, own: RaftId, raft: RaftId) -> bool {
    raft == own || status.peers.iter().any(|peer| peer.id == raft && peer.is_working())
}

fn removal(id: RaftId, own: RaftId, staying: &BTreeSet<RaftId>, status: &DriverStatus) -> Option<MembershipStep> {
    let voters = &status.membership.voters;
    if id == own {
        let targets = status.peers.iter().filter(|peer| voters.contains(&peer.id) && staying.contains(&peer.id));
        return successor(targets).map(MembershipStep::TransferLeadership);
    }
    let left = || voters.iter().filter(|voter| **voter != id);
    let is_safe = left().filter(|voter| is_working(status, own, **voter)).count() > left().count() / 2;
    is_safe.then_some(MembershipStep::Change(MembershipChange::Remove(id)))
}

/// Returns the target of a leadership transfer that an operator requested: the node `to`, or else the [`successor`].
///
/// # Errors
/// Returns a user-facing message if the transfer is not possible.
pub fn transfer_target(state: &State, to: Option<NodeId>, status: &DriverStatus) -> Result<RaftId, String> {
    let voters = || status.peers.iter().filter(|peer| status.membership.voters.contains(&peer.id));
    let Some(node) = to else {
        return successor(voters())
            .ok_or_else(|| "no other voting server is reachable to become the leader".to_owned());
    };
    let member = state.nodes().get(&node).ok_or_else(|| format!("host ID {node} is not a member of this cluster"))?;
    let name = &member.name;
    let raft = member.raft.filter(|raft| status.membership.voters.contains(raft));
    let raft = raft.ok_or_else(|| {
        format!("{name} cannot become the leader: it is not a voting server; run `blixard node ls` to list the voters")
    })?;
    match voters().find(|peer| peer.id == raft) {
        Some(peer) if !peer.recently_active => Err(format!("{name} cannot become the leader: it is unreachable")),
        Some(peer) if peer.has_failed() => Err(format!("{name} cannot become the leader: its disk has stalled")),
        Some(_) => Ok(raft),
        None => Err(format!("{name} is already the leader")),
    }
}

/// Returns why `node` must not be removed, if the remaining working servers would not form a quorum.
#[must_use]
pub fn check_removal(
    state: &State,
    node: NodeId,
    voters: &BTreeSet<RaftId>,
    works: impl Fn(NodeId) -> bool,
) -> Option<String> {
    let is_voter = |node: &Node| node.raft.is_some_and(|raft| voters.contains(&raft));
    let name = &state.nodes().get(&node).filter(|member| is_voter(member))?.name;
    let left = state.nodes().iter().filter(|(id, other)| **id != node && is_voter(other));
    let (working, failed): (Vec<_>, Vec<_>) = left.partition(|(id, _)| works(**id));
    let all = voters.len() - 1;
    if all == 0 {
        let mut others = state.nodes().iter().filter(|(id, other)| **id != node && other.role != NodeRole::Worker);
        let why =
            format!("{name} is the only server, and no other reachable host can become a server; add a host first");
        return others.all(|(id, _)| !works(*id)).then_some(why);
    }
    let failed: Vec<_> = failed.into_iter().map(|(_, other)| other.name.as_str()).collect();
    (working.len() <= all / 2).then(|| {
        format!(
            "without {name}, only {} of {all} servers would be working, which is not a quorum; bring {} back first",
            working.len(),
            failed.join(", ")
        )
    })
}

/// Returns the nodes that are being removed, no longer run anything, and are not servers.
pub fn removable_nodes<'a>(state: &'a State, servers: &'a Membership) -> impl Iterator<Item = NodeId> + 'a {
    let is_server = |raft: &RaftId| servers.voters.contains(raft) || servers.learners.contains(raft);
    state.removable_nodes().filter(move |id| {
        is_emptied(state, *id, &state.nodes()[id]) && state.nodes()[id].raft.is_none_or(|raft| !is_server(&raft))
    })
}

#[cfg(test)]
mod tests;
