//! The problems of standbys and of moves. Writes that wait are reported by their host, which needs no quorum for that.

use blixard_core::schedule::{UnfitReason, awaited_copies};
use blixard_model::replication::{CopyState, Standby, VolumeHandover};
use blixard_model::types::{Failover, InstanceId, Timestamp};
use blixard_proto::api::Problem;
use blixard_proto::problem::{ProblemCode, Subject};
use blixard_proto::state::copy_date;
use blixard_sys::ErrorText;

use super::super::lost_host::return_step;
use super::super::maintenance::{end_drain_command, shortfall_text};
use super::super::{failover, pending_reason};
use super::{Copies, target_obstacle, targets};

/// Returns the command that accepts the copy of this date.
pub fn accept_command(id: &InstanceId, complete_at: Timestamp) -> String {
    let date = copy_date(complete_at.0);
    format!("`blixard volume accept-copy {id} --date {date}`")
}

impl Copies<'_> {
    /// Returns the most important problem of the copy.
    pub fn problem(&self) -> Option<Problem> {
        let is_lost_replica = self.instance.standby().is_some() && !self.state.is_alive(self.primary);
        if self.instance.incoming_copy().is_some() && !is_lost_replica {
            return self.failed_installation();
        }
        let Some(standby) = self.instance.standby() else { return self.missing() };
        let fallback = self.state.previous_standby(self.id).unwrap_or(standby);
        if !self.state.is_alive(self.primary) && standby.handover != Some(VolumeHandover::OlderCopy) {
            return if fallback.copy.is_current() {
                self.unconfirmed(fallback)
            } else {
                Some(self.lost(Some(standby)))
            };
        }
        if standby.handover.is_some() {
            return self.stuck_move(standby).or_else(|| self.out_of_sync(standby));
        }
        self.damaged(fallback)
            .or_else(|| self.stuck_drain(standby))
            .or_else(|| self.unreserved(standby))
            .or_else(|| self.out_of_sync(standby))
            .or_else(|| self.unavailable(standby))
    }

    /// Describes a primary on which an image is missing, shortened or replaced.
    fn damaged(&self, standby: &Standby) -> Option<Problem> {
        let Self { state, id, .. } = *self;
        let damage = &self.relay(self.primary).filter(|relay| !relay.damage.is_empty())?.damage;
        let host = state.name_of(standby.node);
        let hint = if standby.copy.is_current() {
            format!("continue from the intact copy with `blixard vm move {id} --to {host}`")
        } else {
            let older = standby.complete_at.map(|at| format!(", stop the VM and run {}", accept_command(id, at)));
            format!(
                "if the guest is running, its hypervisor still has the image: leave it running until the copy on {host} is \
                 in sync, or else pause it, copy the image back from /proc/PID/fd and restart it. Otherwise put the image back{}, or \
                 restore a backup with `blixard volume restore {id} --restart`",
                older.unwrap_or_default()
            )
        };
        let message = format!("the volumes of {id} on {} are damaged: {damage}", state.name_of(self.primary));
        Some(self.new_problem(ProblemCode::VolumeDamaged, message, hint))
    }

    fn new_problem(&self, code: ProblemCode, message: String, hint: String) -> Problem {
        Problem::new(code, Subject::Instance(&self.id.to_string()), message, hint)
    }

    fn is_replicated(&self) -> bool {
        self.state.volume_spec(self.id).is_some_and(|spec| spec.volumes.is_replicated())
    }

    fn relay_hint(&self) -> String {
        format!("run `blixard doctor`, and see `journalctl -u blixard-relay` on {}", self.state.name_of(self.primary))
    }

    fn missing(&self) -> Option<Problem> {
        let Self { state, capacity, id, primary, .. } = *self;
        if !self.is_replicated() {
            return None;
        }
        if !self.instance.volumes().exist {
            return self.unreported();
        }
        if !state.is_alive(primary) {
            return Some(self.lost(None));
        }
        let verdicts = targets(state, capacity, id);
        if verdicts.iter().any(|(_, obstacle)| obstacle.is_none()) {
            let message = format!("{id} is about to get a standby");
            return Some(self.new_problem(ProblemCode::StandbyOutOfSync, message, "wait for its copy".to_owned()));
        }
        let why =
            if verdicts.is_empty() { "there is no other host".to_owned() } else { pending_reason(state, &verdicts) };
        Some(self.new_problem(
            ProblemCode::StandbyMissing,
            format!("{id} has no standby, so its volumes are only on {}: {why}", state.name_of(primary)),
            "add or free a second host that could run the VM, or set its volumes.replicas to 1".to_owned(),
        ))
    }

    /// Describes a running instance that gets no standby, because its host has not reported any volumes.
    fn unreported(&self) -> Option<Problem> {
        let Self { state, id, primary, .. } = *self;
        let has_started = self.instance.placement.as_ref()?.health().has_started();
        (has_started && state.is_alive(primary)).then(|| {
            self.new_problem(
                ProblemCode::StandbyMissing,
                format!("{id} has no standby yet, because {} has found no data in its volumes", state.name_of(primary)),
                "this takes a few seconds after a first start; if it persists, write to a volume from the guest and \
                 wait up to 5 minutes, or set the VM's volumes.replicas to 1"
                    .to_owned(),
            )
        })
    }

    /// Describes a primary that is unreachable while no copy is in sync.
    fn lost(&self, standby: Option<&Standby>) -> Problem {
        let Self { state, id, .. } = *self;
        let host = state.name_of(self.primary);
        let confirm = format!("make sure that it is powered off, run `blixard node confirm-dead {host}`, and then");
        let kind = if standby.is_some_and(|standby| self.is_unclean(standby)) { "an unclean" } else { "a complete" };
        let (copy, step) = match standby.map(|standby| (state.name_of(standby.node), standby.complete_at)) {
            // No copy can be accepted before the promoted one is installed.
            Some((former, _)) if self.instance.incoming_copy().is_some() => (
                format!("{former} has the volumes from before the VM left it"),
                format!(
                    "{confirm} restore them with `blixard volume restore-copy` if `blixard volume ls` lists them as \
                     given-up, or else a backup with `blixard volume restore {id} --restart --on {former}`"
                ),
            ),
            Some((standby, Some(at))) => (
                format!("{standby} has {kind} copy of {}", copy_date(at.0)),
                format!(
                    "{} run {}, which loses all later writes",
                    if self.instance.placement.is_some() { &confirm } else { "" },
                    accept_command(id, at)
                ),
            ),
            _ => (
                "there is no complete copy".to_owned(),
                format!(
                    "{confirm} restore a backup with `blixard volume restore {id} --restart --on HOST`, or a copy that \
                     `blixard volume ls` lists as given-up with `blixard volume restore-copy`"
                ),
            ),
        };
        self.new_problem(
            ProblemCode::PrimaryLost,
            format!("{id} waits for {host}, which has its volumes, because no copy is in sync; {copy}"),
            format!("{}; if it is permanently lost, {}", return_step(state, self.primary), step.trim_start()),
        )
    }

    fn unconfirmed(&self, standby: &Standby) -> Option<Problem> {
        let Self { state, id, .. } = *self;
        let placement = self.instance.placement.as_deref();
        let waits = placement.is_some_and(|placement| {
            placement.unit.failover == Failover::Manual && !failover::is_known_stopped(state, placement)
        });
        if !waits {
            return self.unreserved(standby).or_else(|| self.unavailable(standby));
        }
        let host = state.name_of(self.primary);
        let standby = state.name_of(standby.node);
        Some(self.new_problem(
            ProblemCode::FailoverUnconfirmed,
            format!("{id} has an in-sync copy on {standby}, but its failover is manual and {host} is unreachable"),
            format!("if {host} is powered off, run `blixard node confirm-dead {host}` to start {id} on {standby}"),
        ))
    }

    fn failed_installation(&self) -> Option<Problem> {
        let ErrorText { message, hint } = self.error()?;
        let message = format!("the copy of the volumes of {} is not installed yet: {message}", self.id);
        let hint = format!(
            "{}; if that copy is lost, run `blixard vm move {} --to {} --abandon-volumes`, which sets the volumes on the \
             previous host aside, and then restore them with `blixard volume restore-copy`",
            hint.unwrap_or_else(|| self.relay_hint()),
            self.id,
            self.state.name_of(self.primary)
        );
        Some(self.new_problem(ProblemCode::MoveStuck, message, hint))
    }

    fn stuck_move(&self, standby: &Standby) -> Option<Problem> {
        let Self { state, capacity, id, .. } = *self;
        let host = state.name_of(standby.node);
        let (why, hint) = if let Some(obstacle) = target_obstacle(state, capacity, id, standby.node) {
            (format!("{host}: {obstacle}"), format!("fix that on {host}"))
        } else if standby.copy != CopyState::Sealed
            && let Some(error) = self.error()
        {
            (error.message, error.hint.unwrap_or_else(|| self.relay_hint()))
        } else {
            let shortfall = self.shortfall(standby).filter(|shortfall| !shortfall.is_temporary)?;
            let why = format!("it is waiting for {}", shortfall_text(&shortfall));
            (why, format!("see `blixard explain {}`, or repeat the move with --force", shortfall.awaited))
        };

        let cancel = if standby.handover == Some(VolumeHandover::Drain) && self.instance.placement.is_some() {
            end_drain_command(state, self.primary)
        } else {
            format!("`blixard vm move {id} --cancel`")
        };
        Some(self.new_problem(
            ProblemCode::MoveStuck,
            format!("the move of {id} to {host} is stuck: {why}"),
            format!("{hint}; to end the move, run {cancel}"),
        ))
    }

    /// Describes an instance that a drain has stopped, and whose standby cannot close its copy.
    fn stuck_drain(&self, standby: &Standby) -> Option<Problem> {
        let Self { state, id, primary, .. } = *self;
        let is_down = self.instance.placement.is_none() && state.is_desired(id);
        let waits = is_down && state.is_evacuating(primary) && standby.copy == CopyState::InSync;
        if !waits {
            return None;
        }

        let ErrorText { message, hint } = self.error()?;
        Some(self.new_problem(
            ProblemCode::MoveStuck,
            format!("{id} is down, and cannot start on {}: {message}", state.name_of(standby.node)),
            format!(
                "{}; to start it where it was, run {}",
                hint.unwrap_or_else(|| self.relay_hint()),
                end_drain_command(state, primary)
            ),
        ))
    }

    fn unreserved(&self, standby: &Standby) -> Option<Problem> {
        let Self { state, id, .. } = *self;
        let lacking = state.standby_terms(id)?.1.saturating_sub(standby.reserved);
        let host = state.name_of(standby.node);
        (!state.has_room(standby.node, lacking)).then(|| {
            self.new_problem(
                ProblemCode::StandbyUnreserved,
                format!(
                    "{id} could not fail over: its standby {host} has no room to reserve another {} vCPUs, {} MiB \
                     memory and {} MiB disk",
                    lacking.cpus, lacking.memory_mib, lacking.disk_mib
                ),
                if state.offers_no_cpus(standby.node) {
                    format!("{host} is a witness; the copy moves as soon as another host has room for it")
                } else {
                    format!("move or stop other VMs on {host}; `blixard node show {host}` lists them")
                },
            )
        })
    }

    fn out_of_sync(&self, standby: &Standby) -> Option<Problem> {
        let Self { state, id, .. } = *self;
        if standby.copy.is_current() || standby.copy == CopyState::Restoring || !self.is_replicated() {
            return None;
        }
        let host = state.name_of(standby.node);
        let previous = state.previous_standby(id).filter(|previous| state.is_alive(previous.node));
        if previous.is_some() && state.is_alive(standby.node) && self.error().is_none() {
            return None;
        }
        let (why, hint) = match self.error() {
            _ if !state.is_alive(standby.node) => (
                format!("{host} is unreachable"),
                format!(
                    "{}; after volumes.standbyTimeoutSeconds, another host replaces it, if one is eligible",
                    return_step(state, standby.node)
                ),
            ),
            Some(error) => (error.message, error.hint.unwrap_or_else(|| self.relay_hint())),
            None if self.progress().is_some() => {
                ("a resync is in progress".to_owned(), "wait for it; `blixard status` shows its progress".to_owned())
            }
            None => ("its resync has not begun".to_owned(), format!("if this persists, {}", self.relay_hint())),
        };
        let message = match previous.map(|previous| state.name_of(previous.node)) {
            Some(previous) => format!("the copy of {id} on {host} cannot replace the one on {previous} yet: {why}"),
            None => format!("{id} cannot fail over, because its copy on {host} is out of sync: {why}"),
        };
        Some(self.new_problem(ProblemCode::StandbyOutOfSync, message, hint))
    }

    fn unavailable(&self, standby: &Standby) -> Option<Problem> {
        let Self { state, capacity, id, .. } = *self;
        let host = state.name_of(standby.node);
        let obstacle = target_obstacle(state, capacity, id, standby.node)?;
        // A failover would cancel the removal.
        if obstacle == UnfitReason::Leaving && awaited_copies(state, standby.node).any(|awaited| awaited == id) {
            return None;
        }
        if matches!(obstacle, UnfitReason::CutOff(_) | UnfitReason::Unplugged(_)) {
            let message = format!("a failover would cut {id} off from other VMs: {host}: {obstacle}");
            return Some(self.new_problem(ProblemCode::StandbyUnavailable, message, obstacle.remedy(id, &host)));
        }
        let hint = if matches!(obstacle, UnfitReason::Cordoned | UnfitReason::Draining) {
            format!("run `blixard node uncordon {host}` when its maintenance is over")
        } else if matches!(obstacle, UnfitReason::Lacks(_)) {
            obstacle.remedy(id, &host)
        } else {
            format!("see `blixard node show {host}`")
        };
        let message = format!("{id} could not fail over to its standby now: {host}: {obstacle}");
        Some(self.new_problem(ProblemCode::StandbyUnavailable, message, hint))
    }
}
