//! The leader's periodic work. It makes decisions and proposes them, tagged with its own term.

use std::time::{Duration, Instant};

use blixard_core::driver::{RaftRole, Transfer, TransferReason};
use blixard_core::schedule::maintenance::admission::{self, InFlight};
use blixard_core::schedule::maintenance::{reboots, routes, shutdown};
use blixard_core::schedule::{self, ClockMonitor, LeaderClock, Pass, SLICE_BUDGET};
use blixard_core::{membership, state};
use blixard_model::command::{Command, CommandResponse, LogEntry, Reply};
use blixard_model::refusal::Refusal;
use blixard_model::types::{NodeId, RaftId, Term};
use blixard_sys::boot_time;
use tokio::sync::oneshot;

use super::partial_partition::SuccessorProbe;
use super::{Server, TICK, UNREACHABLE_TICKS, Waiter, now};

/// Interval at which the leader checks for unreachable nodes. The check takes longer with more nodes.
const LIVENESS_INTERVAL_TICKS: u64 = 50;

/// Interval at which the leader checks whether the set of servers should change.
const MEMBERSHIP_INTERVAL_TICKS: u64 = 10;

/// Interval at which the leader checks rollouts, reboots and a shutdown. An instance can become ready just by running long enough.
const ROLLOUT_INTERVAL_TICKS: u64 = 100;
const SWEEP_INTERVAL_TICKS: u64 = 500;

/// How long the bootstrapping node waits for the other configured servers before it places anything.
const BOOTSTRAP_TIMEOUT_TICKS: u64 = 1000;

/// Maximum time that the scheduler searches without a decision before it yields to the event loop.
const SCHEDULE_TIME_SLICE: Duration = Duration::from_millis(10);

/// In-memory state of a leader, valid for one term.
pub(super) struct LeaderState {
    /// Whether anything changed since the last scheduler pass started.
    pub dirty: bool,
    pass: Pass,
    clock: ClockMonitor,
    /// The unapplied entries that a check of the disruption budget must wait for.
    pub in_flight: InFlight,
    /// The leadership transfer in progress, or the one that has ended this term.
    pub transfer: Option<Transfer>,
    pub probe: Option<SuccessorProbe>,
    /// Decisions that are not applied yet. Later decisions must see their effects.
    pending_decisions: Vec<oneshot::Receiver<Result<CommandResponse, super::AttemptError>>>,
    /// Tick of the next check for unreachable nodes.
    next_liveness_tick: u64,
    /// Tick of the next check of the set of servers.
    pub next_membership_tick: u64,
    /// Tick of the next check of rollouts and reboots, which runs even if nothing changed.
    next_rollout_tick: u64,
    /// Tick of the next pass for a move that the scheduler has postponed.
    next_sweep_tick: u64,
    /// Tick of the next consistency check.
    next_consistency_tick: u64,
}

impl LeaderState {
    /// Returns the state of a newly elected leader. It rechecks everything, because its predecessor may not have.
    pub fn new(check_at: u64) -> Self {
        Self {
            dirty: true,
            pass: Pass::finished(),
            clock: ClockMonitor::default(),
            in_flight: InFlight::default(),
            transfer: None,
            probe: None,
            pending_decisions: Vec::new(),
            next_liveness_tick: 0,
            next_membership_tick: 0,
            next_rollout_tick: 0,
            next_sweep_tick: 0,
            next_consistency_tick: check_at,
        }
    }
}

impl Server {
    pub(super) fn run_leader_tasks(&mut self) {
        if !self.may_decide() || self.driver.transfer().is_some() {
            return;
        }

        // Decide nothing until the earlier decisions are applied, because later ones must see their effects.
        self.lead
            .pending_decisions
            .retain_mut(|decision| matches!(decision.try_recv(), Err(oneshot::error::TryRecvError::Empty)));
        if !self.lead.pending_decisions.is_empty() || self.transfer_after_probe() {
            return;
        }

        if self.view.read().state.cluster().is_none() {
            if let Some(bootstrap) = self.bootstrap.clone() {
                self.propose_decision(bootstrap);
            }
            return;
        }

        self.expire_leases();
        if self.ticks >= self.lead.next_liveness_tick {
            self.lead.next_liveness_tick = self.ticks + LIVENESS_INTERVAL_TICKS;
            let decisions = self.liveness.decide(&self.view.read().state, self.node_id, self.ticks, UNREACHABLE_TICKS);
            for decision in decisions {
                tracing::info!(?decision, "updating a worker's status");
                self.propose_decision(decision);
            }
        }

        if self.ticks >= self.lead.next_membership_tick {
            self.lead.next_membership_tick = self.ticks + MEMBERSHIP_INTERVAL_TICKS;
            self.change_servers();
        }

        self.check_feature_level();
        self.check_followers();
        if self.is_level_outdated() {
            return;
        }

        if self.ticks >= self.lead.next_consistency_tick {
            self.lead.next_consistency_tick = self.ticks + self.consistency_check_ticks;
            if self.has_changed_since_check() {
                self.propose_decision(Command::CheckState);
            }
        }

        if self.awaits_servers() {
            return;
        }
        self.schedule();
    }

    /// Runs the scheduler in slices, so that this node stays responsive.
    fn schedule(&mut self) {
        let clock = self.clock();

        if self.lead.pass.may_restart() && self.ticks >= self.lead.next_rollout_tick {
            self.lead.next_rollout_tick = self.ticks + ROLLOUT_INTERVAL_TICKS;
            self.reboot_next(clock);
            self.advance_shutdown(clock);
            self.lead.dirty |= schedule::depends_on_time(&self.view.read().state, clock);
        }
        if self.lead.pass.is_finished() && self.ticks >= self.lead.next_sweep_tick {
            self.lead.next_sweep_tick = self.ticks + SWEEP_INTERVAL_TICKS;
            self.lead.dirty |= self.lead.pass.has_postponed_move();
        }
        self.lead.dirty |= self.prefetcher.poll(Instant::now());

        if self.lead.pass.may_restart() && std::mem::take(&mut self.lead.dirty) {
            self.lead.pass.restart(clock);
            let view = self.view.read();
            if view.state.has_active_rollout() || view.state.migrating_instances(None).next().is_some() {
                self.lead.pass.set_jobs(self.handle.job_progress());
            }
        }

        self.lead.pass.set_clock(clock);
        let started = Instant::now();
        let mut decisions = Vec::new();
        while decisions.is_empty() && !self.lead.pass.is_finished() && started.elapsed() < SCHEDULE_TIME_SLICE {
            decisions = self.lead.pass.decide(&self.view.read().state, SLICE_BUDGET);
        }

        // A decision that must wait for unapplied entries is dropped, so another pass has to make it again.
        let is_delayed: Vec<_> = decisions.iter().map(|decision| self.lead.in_flight.delays(decision)).collect();
        self.lead.dirty |= is_delayed.contains(&true);

        for (decision, is_delayed) in decisions.into_iter().zip(is_delayed) {
            if is_delayed || self.waits_for_runner(&decision) {
                self.lead.pass.postpone(&self.view.read().state, &decision);
            } else {
                tracing::info!(?decision, "proposing a scheduling decision");
                self.propose_decision(decision);
            }
        }
    }

    fn clock(&mut self) -> LeaderClock {
        self.lead.clock.read(now(), boot_time::now().0 / 1_000_000)
    }

    /// Takes the next step towards the desired set of servers, and forgets removed nodes that are no longer servers.
    fn change_servers(&mut self) {
        let status = self.driver.status();
        let clock = self.clock();
        let (step, removable) = {
            let view = self.view.read();
            // A host forwards what its provider still delivers, but only for as long as it is a member.
            let removable: Vec<_> = membership::removable_nodes(&view.state, &status.membership)
                .filter(|node| routes::awaited(&view.state, &self.handle.route_reports(), *node, clock).is_empty())
                .collect();
            let lost_after_ticks = ticks_of(view.state.settings().replace_servers_after_seconds);
            let is_lost =
                |node| node != self.node_id && self.liveness.is_unreachable_for(node, self.ticks, lost_after_ticks);
            let own = view.status.raft.expect("the leader is a server");
            (membership::next_step(&view.state, own, &status, is_lost), removable)
        };

        match step {
            // Raft rejects a change while another is in progress or the learner is lagging. It is retried.
            Some(membership::MembershipStep::Change(change)) => {
                if let Err(error) = self.driver.propose_membership(change, Vec::new()) {
                    tracing::debug!(%change, %error, "membership change deferred");
                }
            }
            Some(membership::MembershipStep::TransferLeadership(peer)) => {
                let result = self.driver.transfer_leader(peer);
                tracing::info!(%peer, ok = result.is_ok(), "transferring leadership before this server is removed");
            }
            Some(membership::MembershipStep::AddServer(node)) => {
                tracing::info!(%node, "promoting a host to server");
                self.propose_decision(Command::AddServer { node });
            }
            None => {}
        }

        for node in removable {
            tracing::info!(%node, "deleting the record of a removed host");
            self.propose_decision(Command::ForgetNode { node });
        }
    }

    /// Advances a rolling reboot to the next host when that is due.
    fn reboot_next(&mut self, clock: LeaderClock) {
        let decision = {
            let view = self.view.read();
            if view.state.rolling_reboot().is_none() {
                return;
            }
            let status = self.driver.status();
            let follows = |raft| status.peers.iter().any(|peer| peer.id == raft && peer.caught_up);
            let own = self.node_id;
            let is_healthy =
                |node| node == own || view.state.nodes().get(&node).and_then(|member| member.raft).is_some_and(follows);
            reboots::next(&view.state, own, is_healthy, clock)
        };
        if let Some(decision) = decision.filter(|decision| !self.lead.in_flight.delays(decision)) {
            tracing::info!(?decision, "advancing the rolling reboot");
            self.propose_decision(decision);
        }
    }

    fn advance_shutdown(&mut self, clock: LeaderClock) {
        let decision = shutdown::next(&self.view.read().state, clock);
        if let Some(decision) = decision {
            tracing::info!(?decision, "advancing the cluster's shutdown");
            self.propose_decision(decision);
        }
    }

    /// Starts a leadership transfer requested by a user. Returns the transfer target or an error message.
    pub(super) fn transfer(&mut self, to: Option<NodeId>) -> Result<RaftId, String> {
        let status = self.driver.status();
        if status.soft.role != RaftRole::Leader {
            return Err("this host is no longer the leader; hint: try again".to_owned());
        }
        let peer = membership::transfer_target(&self.view.read().state, to, &status)?;
        let result = self.driver.transfer_leader(peer);
        result.map_err(|error| blixard_sys::error_chain(&error))?;
        tracing::info!(%peer, "transferring leadership at a user's request");
        Ok(peer)
    }

    /// Records the driver's leadership transfer, and logs one that it has started by itself.
    pub(super) fn record_transfer(&mut self) {
        let transfer = self.driver.transfer();
        if !self.is_leader() || self.lead.transfer == transfer {
            return;
        }
        self.lead.transfer = transfer;
        let Some(Transfer { to: peer, reason, .. }) = transfer else { return };
        match reason {
            TransferReason::Requested => {}
            TransferReason::Stopping => tracing::info!(%peer, "transferring leadership"),
            TransferReason::DiskStalled => {
                tracing::warn!(%peer, "transferring leadership because this host's disk has stalled");
            }
        }
    }

    /// Returns whether the leader must apply more entries before it can check `command`.
    pub(super) fn must_delay(&self, command: &Command) -> bool {
        let stops_instance =
            matches!(command, Command::Move { .. } | Command::MoveVolumes { .. } | Command::Restart { .. });
        // A new leader may not know yet a node's epoch or addresses, or which replicas are stopping.
        let needs_state = stops_instance || command.ends_epoch() || matches!(command, Command::ReturnNode { .. });
        (needs_state && !self.may_decide()) || (stops_instance && self.lead.in_flight.delays(command))
    }

    /// Returns why the leader rejects `command` now, if it does. Which nodes are reachable and which leases were
    /// granted is known only in the leader's memory.
    pub(super) fn rejection(&mut self, command: &Command) -> Option<Reply> {
        if !self.is_leader() {
            return None;
        }

        if let Some(refusal) = self.refuse_at_outdated_level(command) {
            return Some(refusal);
        }

        let clock = self.clock();
        let view = self.view.read();
        let objection = match *command {
            Command::ConfirmDead { node, .. } => self.refuse_if_reachable(&view.state, node),
            Command::RemoveNode { node, dead, .. } => {
                let is_working = |node| self.is_reachable(node) && !view.status.lagging.contains(&node);
                match membership::check_removal(&view.state, node, &view.status.voters, is_working) {
                    Some(reason) => Some(Reply::Refused(reason)),
                    None if dead => self.refuse_if_reachable(&view.state, node),
                    None => None,
                }
            }
            _ => admission::check_request(&view.state, command, clock).err().map(Box::new).map(Reply::Refusal),
        };
        if objection.is_some() {
            return objection;
        }

        // This check must be last: once it passes, the node's lease is no longer renewed.
        self.grants.rejection_reason(&view.state, command, boot_time::now()).map(Reply::Refused)
    }

    /// Refuses to treat `node` as dead while the leader can reach it. The replicated state cannot decide this, because
    /// it learns of reachability slightly later.
    fn refuse_if_reachable(&self, state: &state::State, node: NodeId) -> Option<Reply> {
        if !self.is_reachable(node) {
            return None;
        }
        Some(Reply::Refusal(Box::new(Refusal::NodeNotDead { node: state.node_ref(node) })))
    }

    /// Returns whether `node` is this leader, or has recently made contact with it.
    pub(super) fn is_reachable(&self, node: NodeId) -> bool {
        node == self.node_id || self.liveness.is_reachable(node, self.ticks, UNREACHABLE_TICKS)
    }

    /// Returns whether entries were applied since the last consistency check, other than the check's own.
    fn has_changed_since_check(&self) -> bool {
        let view = self.view.read();
        let check = view.state.consistency_check();
        self.applied > check.map_or(0, |check| check.at + check.hashes.len() as u64)
    }

    /// Returns whether the bootstrapping node is still waiting for the other servers to join and arm their fences.
    /// Without the wait, it would place every instance on itself.
    fn awaits_servers(&mut self) -> bool {
        if self.bootstrap.is_none() {
            return false;
        }
        let is_ready = |node: &&state::Node| {
            let info = node.info.as_ref();
            info.is_some_and(|info| info.no_fence.is_some() || node.lease.arming().is_some())
        };
        let lacks_some = {
            let view = self.view.read();
            let registered = view.state.nodes().values().filter(is_ready).count();
            view.state.cluster().is_some_and(|cluster| registered < cluster.listed_servers)
        };
        let waits = lacks_some && self.ticks < BOOTSTRAP_TIMEOUT_TICKS;
        if !waits {
            self.bootstrap = None;
            self.lead.dirty = true;
        }
        waits
    }

    /// Appends a decision to the log and returns whether that succeeded. A failed decision is recomputed later.
    pub(super) fn propose_decision(&mut self, command: Command) -> bool {
        let term = Term(self.driver.term());
        let (answer, answered) = oneshot::channel();
        // The decision is recomputed after the deadline. If it commits late, `apply` still validates it.
        let deadline = Instant::now() + Duration::from_secs(5);
        let entry = LogEntry { at: now(), decided_in: Some(term), request: None, command };
        match self.append(&entry.command, entry.encode(), Waiter { deadline, answer }) {
            Ok(()) => {
                self.lead.pending_decisions.push(answered);
                true
            }
            Err((_, error)) => {
                tracing::debug!(%error, "decision deferred");
                self.lead.dirty = true;
                false
            }
        }
    }
}

/// Converts seconds to Raft ticks.
pub fn ticks_of(seconds: u32) -> u64 {
    let ticks = Duration::from_secs(seconds.into()).as_millis() / TICK.as_millis();
    u64::try_from(ticks).unwrap_or(u64::MAX)
}
