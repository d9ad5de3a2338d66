//! The work of a leader: it decides, and proposes its decisions for its own term.

use std::time::{Duration, Instant};

use blixard_core::command::{Answer, Command, Entry};
use blixard_core::driver::{Role, Status};
use blixard_core::schedule::{Pass, SLICE, reboots};
use blixard_core::types::{NodeId, RaftId, Term};
use blixard_core::{membership, state};
use blixard_sys::boot_time;
use tokio::sync::oneshot;

use super::{Node, SILENT_TICKS, TICK, Waiting, now};

/// How often the leader checks which nodes have fallen silent. With more nodes it takes longer.
const LISTEN_TICKS: u64 = 50;

/// How often the leader checks which servers there should be.
const LOOK_TICKS: u64 = 10;

/// How often the leader looks at rollouts and reboots: an instance may have got ready by running for long enough.
const ROLLOUT_TICKS: u64 = 100;

/// How long the founder of a cluster waits for the other configured servers before it places anything.
const FOUNDING_TICKS: u64 = 1000;

/// How long the scheduler may look without finding anything to decide, before others have their turn.
const MAX_LOOK: Duration = Duration::from_millis(10);

/// How long a leader that stops waits for another to take over.
const HAND_OVER_TICKS: u64 = 100;

/// The next step of a node that is to stop.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Leave {
    End,
    Wait,
    /// Hand leadership over once, and then wait until the other server leads.
    HandOver(RaftId),
}

/// The next step of a node that was told to stop so many ticks ago.
///
/// A leader that was elected a moment ago has heard nobody yet: the next answers tell which servers are active. If it gets
/// none, raft's next check of its quorum deposes it.
pub(super) fn leave(status: &Status, ticks: u64) -> Leave {
    let voters = &status.membership.voters;
    if status.soft.role != Role::Leader || voters.len() < 2 || ticks >= HAND_OVER_TICKS {
        return Leave::End;
    }
    match membership::successor(status.peers.iter().filter(|peer| voters.contains(&peer.id))) {
        Some(peer) if ticks > 0 => Leave::HandOver(peer),
        _ => Leave::Wait,
    }
}

/// The memory of a leader, for its term.
pub(super) struct Lead {
    /// Whether something has changed since the scheduler's last pass began.
    pub dirty: bool,
    pass: Pass,
    pub handing_over: bool,
    /// Decisions that aren't applied yet: the next ones have to see their effects.
    undecided: Vec<oneshot::Receiver<Result<Answer, super::Attempt>>>,
    /// The tick at which the leader next checks which nodes are silent.
    listen_at: u64,
    /// The tick at which it next checks which servers there should be.
    pub look_at: u64,
    /// The tick at which it next looks at rollouts and reboots, though nothing has changed.
    roll_at: u64,
    /// The tick at which the states are compared next.
    check_at: u64,
}

impl Lead {
    /// A leader that has just been elected: it looks at everything, since the leader before it may not have.
    pub fn new(check_at: u64) -> Self {
        let pass = Pass::over();
        let (listen_at, look_at, roll_at) = (0, 0, 0);
        Self { dirty: true, pass, handing_over: false, undecided: Vec::new(), listen_at, look_at, roll_at, check_at }
    }
}

impl Node {
    pub(super) fn lead(&mut self) {
        if !self.may_decide() || self.lead.handing_over {
            return;
        }
        self.lead
            .undecided
            .retain_mut(|decision| matches!(decision.try_recv(), Err(oneshot::error::TryRecvError::Empty)));
        if !self.lead.undecided.is_empty() {
            return;
        }
        if self.known.look().state.cluster().is_none() {
            if let Some(founding) = self.founding.clone() {
                self.decide(founding);
            }
            return;
        }
        self.end_leases();
        if self.ticks >= self.lead.listen_at {
            self.lead.listen_at = self.ticks + LISTEN_TICKS;
            let decisions = self.liveness.decide(&self.known.look().state, self.own, self.ticks, SILENT_TICKS);
            for decision in decisions {
                tracing::info!(?decision, "a worker's status changes");
                self.decide(decision);
            }
        }
        if self.ticks >= self.lead.look_at {
            self.lead.look_at = self.ticks + LOOK_TICKS;
            self.change_servers();
        }
        self.look_at_levels();
        self.look_at_followers();
        if self.ticks >= self.lead.check_at {
            self.lead.check_at = self.ticks + self.check_ticks;
            if self.has_changed_since_check() {
                self.decide(Command::CheckState);
            }
        }
        if self.awaits_servers() {
            return;
        }
        self.schedule();
    }

    /// Decides on the next instances, in slices, so that this node goes on being heard.
    fn schedule(&mut self) {
        if self.lead.pass.is_over() && self.ticks >= self.lead.roll_at {
            self.lead.roll_at = self.ticks + ROLLOUT_TICKS;
            self.reboot_next();
            let known = self.known.look();
            self.lead.dirty |= known.state.rolls_out() || known.state.awaits_tasks(now());
        }
        self.lead.dirty |= self.has_brought_runner();
        if self.lead.pass.is_over() && std::mem::take(&mut self.lead.dirty) {
            self.lead.pass = Pass::at(now());
        }
        let (begun, mut decisions) = (Instant::now(), Vec::new());
        while decisions.is_empty() && !self.lead.pass.is_over() && begun.elapsed() < MAX_LOOK {
            decisions = self.lead.pass.decide(&self.known.look().state, SLICE);
        }
        for decision in decisions {
            if !self.waits_for_runner(&decision) {
                tracing::info!(?decision, "the scheduler decides");
                self.decide(decision);
            }
        }
    }

    /// Takes the next step towards the wanted servers, or forgets a removed node that is no server any more.
    fn change_servers(&mut self) {
        let status = self.driver.status();
        let (step, gone) = {
            let known = self.known.look();
            let gone: Vec<_> = membership::gone(&known.state, &status.membership).collect();
            let seconds = known.state.settings().replace_servers_after_seconds;
            let is_lost = |node| self.liveness.is_silent_for(node, self.ticks, ticks_of(seconds));
            let is_lost = |node| node != self.own && is_lost(node);
            let own = known.standing.raft.expect("who leads is a server");
            (membership::next_step(&known.state, own, &status, is_lost), gone)
        };
        match step {
            // Raft refuses a change while another is under way, or the learner lags behind. It is tried again.
            Some(membership::Step::Change(change)) => {
                if let Err(error) = self.driver.propose_membership(change, Vec::new()) {
                    tracing::debug!(%change, %error, "a change of the servers waits");
                }
            }
            Some(membership::Step::HandOver(peer)) => {
                let handed = self.driver.transfer_leader(peer);
                tracing::info!(%peer, ok = handed.is_ok(), "this node is to go: leadership is handed over");
            }
            Some(membership::Step::Enlist(node)) => {
                tracing::info!(%node, "a node is to be a server");
                self.decide(Command::Enlist { node });
            }
            None => {}
        }
        for node in gone {
            tracing::info!(%node, "a removed node is forgotten");
            self.decide(Command::ForgetNode { node });
        }
    }

    /// Gives the next host that is to reboot its turn, if it is time for that.
    fn reboot_next(&mut self) {
        let decision = {
            let known = self.known.look();
            if known.state.reboots().is_none() {
                return;
            }
            let status = self.driver.status();
            let follows = |raft| status.peers.iter().any(|peer| peer.id == raft && peer.caught_up);
            let own = self.own;
            let is_well = |node| {
                node == own || known.state.nodes().get(&node).and_then(|member| member.raft).is_some_and(follows)
            };
            reboots::next(&known.state, own, is_well, now())
        };
        if let Some(decision) = decision {
            tracing::info!(?decision, "hosts reboot one after the other");
            self.decide(decision);
        }
    }

    /// Begins to hand leadership over because a person wants it. Returns the next leader, or why there is none.
    pub(super) fn transfer(&mut self, to: Option<NodeId>) -> Result<RaftId, String> {
        let status = self.driver.status();
        if status.soft.role != Role::Leader {
            return Err("this node leads no more: try again".to_owned());
        }
        let peer = membership::heir(&self.known.look().state, to, &status)?;
        let handed = self.driver.transfer_leader(peer);
        handed.map_err(|error| blixard_sys::error_chain(&error))?;
        tracing::info!(%peer, "leadership is handed over, as a person wants it");
        Ok(peer)
    }

    /// The reason why a leader refuses this command now. Only its own memory knows which nodes answer, and which leases
    /// it has granted.
    pub(super) fn objection(&mut self, command: &Command) -> Option<String> {
        if !self.leads() {
            return None;
        }
        let known = self.known.look();
        let is_heard = |node| node == self.own || self.liveness.answers(node, self.ticks, SILENT_TICKS);
        // The state learns of it a little later.
        let lives = |node| is_heard(node).then(|| known.state.why_not_dead(node));
        let objection = match *command {
            Command::ConfirmDead { node, .. } => lives(node),
            Command::RemoveNode { node, dead, .. } => {
                let of_servers = membership::objection(&known.state, node, &known.standing.voters, is_heard);
                of_servers.or_else(|| lives(node).filter(|_| dead))
            }
            _ => None,
        };
        // This check comes last: a node that it lets go gets no lease any more.
        objection.or_else(|| self.grants.objection(&known.state, command, boot_time::now()))
    }

    /// Whether the log has entries since the last check, other than the check's own.
    fn has_changed_since_check(&self) -> bool {
        let known = self.known.look();
        let check = known.state.check();
        self.applied > check.map_or(0, |check| check.at + check.hashes.len() as u64)
    }

    /// Whether the founder still gives the other servers time to join and to arm. Else it would place everything on
    /// itself.
    fn awaits_servers(&mut self) -> bool {
        if self.founding.is_none() {
            return false;
        }
        let is_ready = |node: &&state::Node| {
            let worker = node.worker.as_ref();
            worker.is_some_and(|worker| worker.no_fence.is_some() || node.lease.arming().is_some())
        };
        let lacks_some = {
            let known = self.known.look();
            let registered = known.state.nodes().values().filter(is_ready).count();
            known.state.cluster().is_some_and(|cluster| registered < cluster.listed_servers)
        };
        let waits = lacks_some && self.ticks < FOUNDING_TICKS;
        if !waits {
            self.founding = None;
            self.lead.dirty = true;
        }
        waits
    }

    /// Appends a decision to the log; whether that succeeded. If not, the decision is made anew.
    pub(super) fn decide(&mut self, command: Command) -> bool {
        let term = Term(self.driver.term());
        let (answer, answered) = oneshot::channel();
        // The decision is made anew after that. One that commits late is checked by `apply` all the same.
        let deadline = Instant::now() + Duration::from_secs(5);
        let entry = Entry { at: now(), decided_in: Some(term), request: None, command };
        match self.append(entry.encode(), Waiting { deadline, answer }) {
            Ok(()) => {
                self.lead.undecided.push(answered);
                true
            }
            Err((_, error)) => {
                tracing::debug!(%error, "a decision waits");
                self.lead.dirty = true;
                false
            }
        }
    }
}

/// Seconds, in raft's ticks.
pub fn ticks_of(seconds: u32) -> u64 {
    let ticks = Duration::from_secs(seconds.into()).as_millis() / TICK.as_millis();
    u64::try_from(ticks).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use blixard_core::driver::{Membership, Peer, Soft};

    use super::*;

    /// The status of a leader with two other voters, of which the second has more of the log, and a learner that has
    /// even more.
    fn status(active: [bool; 2]) -> Status {
        let peer = |id, matched, recently_active| Peer { id: RaftId(id), matched, recently_active, caught_up: true };
        Status {
            soft: Soft { role: Role::Leader, leader: Some(RaftId(1)) },
            term: 1,
            commit: 9,
            applied: 9,
            first_index: 1,
            last_index: 9,
            membership: Membership {
                voters: BTreeSet::from([1, 2, 3].map(RaftId)),
                learners: BTreeSet::from([RaftId(4)]),
            },
            peers: vec![peer(2, 7, active[0]), peer(3, 8, active[1]), peer(4, 9, true)],
        }
    }

    #[test]
    fn leadership_goes_to_the_active_voter_that_lacks_least() {
        assert_eq!(leave(&status([true, true]), 1), Leave::HandOver(RaftId(3)));
        assert_eq!(leave(&status([true, false]), 1), Leave::HandOver(RaftId(2)));
    }

    #[test]
    fn a_leader_that_stops_waits_until_it_knows_who_is_active_but_not_for_ever() {
        assert_eq!(leave(&status([false, false]), 1), Leave::Wait);
        assert_eq!(leave(&status([false, false]), HAND_OVER_TICKS), Leave::End);
        assert_eq!(leave(&status([true, true]), HAND_OVER_TICKS), Leave::End);
    }

    #[test]
    fn who_does_not_lead_or_is_alone_ends_at_once() {
        let mut follower = status([false, false]);
        follower.soft.role = Role::Follower;
        assert_eq!(leave(&follower, 0), Leave::End);
        let mut alone = status([false, false]);
        alone.membership.voters = BTreeSet::from([RaftId(1)]);
        assert_eq!(leave(&alone, 0), Leave::End);
    }
}
