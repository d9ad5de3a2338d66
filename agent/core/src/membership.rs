//! The choice of servers: which nodes are to keep the cluster's state and vote, and the next change towards that. Only
//! the leader acts on it.
//!
//! The head says how many servers there are to be, an odd number. Nodes whose role allows it are chosen. A node that
//! votes stays, unless it is lost; a lost one stays until there is another. Each step is one change: a node is
//! *enlisted* with a fresh raft id, is a learner until it has caught up, and votes once there are enough such learners
//! to make the number odd. A voter that is to go goes first if it doesn't answer, and last if it does. The entry that
//! removes it from the raft group also ends its raft id in the state, so the state names no server that the group
//! doesn't have.
//!
//! Of two hosts one votes and the other learns: two voters survive no more than one does. Of three voters two may be
//! left, and both stay, since one alone would have the only copy.

use std::collections::BTreeSet;

use crate::driver::{Membership, MembershipChange, Peer, Status};
use crate::manifest::MAX_SERVERS;
use crate::state::{Node, State};
use crate::types::{NodeId, NodeRole, RaftId};

/// The leader's next step towards the wanted servers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    Change(MembershipChange),
    /// The leader is to go itself: it hands over to this server first.
    HandOver(RaftId),
    /// This node is to become a server, by a fresh raft id.
    Enlist(NodeId),
}

/// The nodes that are to be servers.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Wanted {
    /// The nodes that get the log. Those among them that don't vote are spare.
    pub enlisted: BTreeSet<NodeId>,
    /// The nodes that vote: an odd number, or the two that are left of three, since one alone would have the only copy.
    pub voting: BTreeSet<NodeId>,
}

/// The nodes that are to be servers, given the current voters and the nodes that are lost: silent for so long that
/// another takes their place.
///
/// A voter stays as long as it isn't lost and there aren't too many. A lost one stays until there is another. If a
/// learner was already enlisted in its place, an earlier leader has waited for the lost one, so it counts as lost for
/// this leader, too.
#[must_use]
pub fn wanted(state: &State, servers: &Membership, is_lost: impl Fn(NodeId) -> bool) -> Wanted {
    let wanted = choose(state, servers, &is_lost);
    let is_voter = |node: &Node| node.raft.is_some_and(|raft| servers.voters.contains(&raft));
    let (voters, learners): (Vec<_>, Vec<_>) = state.servers().partition(|(_, node)| is_voter(node));
    let spare = learners.iter().filter(|(id, _)| !wanted.enlisted.contains(id)).count();
    let silent_since = |id| state.worker_status(id).filter(|status| !status.alive).map(|status| (status.since, id));
    let mut silent: Vec<_> = voters.iter().filter_map(|(id, _)| silent_since(**id)).collect();
    silent.sort_unstable();
    let replaced: Vec<_> = silent.iter().take(spare).map(|(_, id)| *id).collect();
    if replaced.is_empty() { wanted } else { choose(state, servers, |id| is_lost(id) || replaced.contains(&id)) }
}

/// The nodes that are to be servers, given the lost ones.
fn choose(state: &State, servers: &Membership, is_lost: impl Fn(NodeId) -> bool) -> Wanted {
    let nodes =
        state.nodes().iter().filter(|(id, node)| node.role != NodeRole::Worker && !is_emptied(state, **id, node));
    let candidates = nodes.map(|(id, node)| Candidate::of(*id, node, state, servers, is_lost(*id)));
    // A node that is away isn't made a server. If it is one, it may stay one.
    let mut candidates: Vec<_> = candidates.filter(|of| !(of.is_poor && of.is_no_server)).collect();
    candidates.sort_unstable();

    let most = state.settings().servers;
    let is_spare = |of: &Candidate| !of.is_undeclared && !of.is_poor && of.is_no_voter;
    let ranked = candidates.iter().enumerate();
    let is_enlisted = |(at, of): &(usize, &Candidate)| *at < most || (*at < MAX_SERVERS && is_spare(of));
    let enlisted: Vec<_> = ranked.filter(is_enlisted).map(|(_, of)| of).collect();
    let odd = (enlisted.len().clamp(1, most) - 1) / 2 * 2 + 1;
    let voters = enlisted.iter().filter(|of| !of.is_no_voter).count();
    let voting = if odd == 1 && most > 1 { voters.clamp(1, 2) } else { odd };
    Wanted {
        voting: enlisted.iter().take(voting).map(|of| of.id).collect(),
        enlisted: enlisted.into_iter().map(|of| of.id).collect(),
    }
}

/// A node that may be a server. The order decides: the first ones are chosen.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[allow(clippy::struct_excessive_bools, reason = "each is a step of the order")]
struct Candidate {
    /// It is lost or leaves, or it is away and no server yet.
    is_poor: bool,
    is_no_voter: bool,
    is_undeclared: bool,
    is_no_server: bool,
    id: NodeId,
}

impl Candidate {
    fn of(id: NodeId, node: &Node, state: &State, servers: &Membership, is_lost: bool) -> Self {
        let is_away = !state.is_alive(id);
        Self {
            is_poor: is_lost || node.leaving || (node.raft.is_none() && is_away),
            is_no_voter: node.raft.is_none_or(|raft| !servers.voters.contains(&raft)),
            is_undeclared: node.role != NodeRole::Server,
            is_no_server: node.raft.is_none(),
            id,
        }
    }
}

/// The next single change on the way from the present servers to the wanted ones.
///
/// A new voter is a learner until it has caught up, and votes only once all new voters have caught up: so the number of
/// voters is even for no longer than a change takes. A voter that is to go stays until its place can be taken. It goes
/// first if it doesn't answer, and last if it does; and only if those that are left and answer are a quorum.
#[must_use]
pub fn next_step(state: &State, own: RaftId, status: &Status, is_lost: impl Fn(NodeId) -> bool) -> Option<Step> {
    let servers = &status.membership;
    let wanted = wanted(state, servers, is_lost);
    let rafts = |nodes: &BTreeSet<NodeId>| -> BTreeSet<RaftId> {
        nodes.iter().filter_map(|id| state.nodes().get(id)?.raft).collect()
    };
    let (enlisted, voting) = (rafts(&wanted.enlisted), rafts(&wanted.voting));
    let is_in = |raft: &RaftId| servers.voters.contains(raft) || servers.learners.contains(raft);

    if let Some(learner) = servers.learners.difference(&enlisted).next() {
        return Some(Step::Change(MembershipChange::Remove(*learner)));
    }
    let mut missing = voting.difference(&servers.voters).peekable();
    let has_caught_up = |raft: &RaftId| status.peers.iter().any(|peer| peer.id == *raft && peer.caught_up);
    let is_ready = voting.len() == wanted.voting.len() && voting.difference(&servers.voters).all(has_caught_up);
    if is_ready {
        let going = || servers.voters.difference(&voting);
        let is_silent = |raft: &&RaftId| **raft != own && !answers(status, own, **raft);
        if let Some(step) = going().filter(is_silent).find_map(|raft| removal(*raft, own, &voting, status)) {
            return Some(step);
        }
        // Of several that are to go, one goes for each that comes.
        let is_full = servers.voters.len() > voting.len();
        if let Some(raft) = missing.peek().filter(|_| !is_full) {
            return Some(Step::Change(MembershipChange::Promote(**raft)));
        }
        if let Some(step) = going().find_map(|raft| removal(*raft, own, &voting, status)) {
            return Some(step);
        }
    }
    // This includes servers that aren't wanted any more: only a member of the group can be removed from it, and so be
    // told that it is no server.
    let mut named =
        state.servers().filter(|(id, node)| !is_emptied(state, **id, node)).filter_map(|(_, node)| node.raft);
    if let Some(raft) = named.find(|raft| !is_in(raft)) {
        return Some(Step::Change(MembershipChange::AddLearner(raft)));
    }
    let lacks_id = |id: &&NodeId| state.nodes()[*id].raft.is_none();
    wanted.enlisted.iter().find(lacks_id).map(|node| Step::Enlist(*node))
}

/// Whether a node is being removed, and runs nothing any more.
fn is_emptied(state: &State, id: NodeId, node: &Node) -> bool {
    node.leaving && state.is_empty(id)
}

fn answers(status: &Status, own: RaftId, raft: RaftId) -> bool {
    raft == own || status.peers.iter().any(|peer| peer.id == raft && peer.recently_active)
}

fn removal(id: RaftId, own: RaftId, staying: &BTreeSet<RaftId>, status: &Status) -> Option<Step> {
    let voters = &status.membership.voters;
    if id == own {
        let heirs = status.peers.iter().filter(|peer| voters.contains(&peer.id) && staying.contains(&peer.id));
        return successor(heirs).map(Step::HandOver);
    }
    let left = || voters.iter().filter(|voter| **voter != id);
    let is_safe = left().filter(|voter| answers(status, own, **voter)).count() > left().count() / 2;
    is_safe.then_some(Step::Change(MembershipChange::Remove(id)))
}

/// The server that a leader hands over to: of those that answer, the one that lacks least of the log.
pub fn successor<'a>(voters: impl Iterator<Item = &'a Peer>) -> Option<RaftId> {
    voters.filter(|peer| peer.recently_active).max_by_key(|peer| peer.matched).map(|peer| peer.id)
}

/// The server that a leader hands over to when a person asks for it: this node, or the voter that lacks least of the
/// log.
///
/// # Errors
/// The reason why it can't, for the person to read.
pub fn heir(state: &State, to: Option<NodeId>, status: &Status) -> Result<RaftId, String> {
    let voters = || status.peers.iter().filter(|peer| status.membership.voters.contains(&peer.id));
    let Some(node) = to else {
        return successor(voters())
            .ok_or_else(|| "no other voting server answers, so none can take the lead".to_owned());
    };
    let member = state.nodes().get(&node).ok_or_else(|| format!("node {node} is not a member of this cluster"))?;
    let name = &member.name;
    let raft = member.raft.filter(|raft| status.membership.voters.contains(raft));
    let raft = raft
        .ok_or_else(|| format!("{name} has no vote, so it can't lead: `blixard node ls` shows which servers vote"))?;
    match voters().find(|peer| peer.id == raft) {
        Some(peer) if peer.recently_active => Ok(raft),
        Some(_) => Err(format!("{name} does not answer, so it can't lead")),
        None => Err(format!("{name} leads already")),
    }
}

/// The objection to the removal of this node: the servers that are left, and answer, would be no quorum.
#[must_use]
pub fn objection(
    state: &State,
    node: NodeId,
    voters: &BTreeSet<RaftId>,
    answers: impl Fn(NodeId) -> bool,
) -> Option<String> {
    let is_voter = |node: &Node| node.raft.is_some_and(|raft| voters.contains(&raft));
    let name = &state.nodes().get(&node).filter(|member| is_voter(member))?.name;
    let left = state.nodes().iter().filter(|(id, other)| **id != node && is_voter(other));
    let (heard, silent): (Vec<_>, Vec<_>) = left.partition(|(id, _)| answers(**id));
    let all = voters.len() - 1;
    if all == 0 {
        let mut others = state.nodes().iter().filter(|(id, other)| **id != node && other.role != NodeRole::Worker);
        let why = format!("{name} is the only server, and no other host that answers may become one: add a host first");
        return others.all(|(id, _)| !answers(*id)).then_some(why);
    }
    let silent: Vec<_> = silent.into_iter().map(|(_, other)| other.name.as_str()).collect();
    (heard.len() <= all / 2).then(|| {
        format!(
            "without {name} only {} of {all} servers would answer, which is no quorum: bring {} back first",
            heard.len(),
            silent.join(", ")
        )
    })
}

/// The nodes that are being removed, run nothing any more, and are no servers.
pub fn gone<'a>(state: &'a State, servers: &'a Membership) -> impl Iterator<Item = NodeId> + 'a {
    let is_server = |raft: &RaftId| servers.voters.contains(raft) || servers.learners.contains(raft);
    state.emptied_nodes().filter(move |id| state.nodes()[id].raft.is_none_or(|raft| !is_server(&raft)))
}

#[cfg(test)]
mod tests;
