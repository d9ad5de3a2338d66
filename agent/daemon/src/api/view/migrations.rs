//! Live migrations: their progress, and whether an instance could migrate.

use blixard_core::schedule::maintenance::migrations::{blocked_reason, live_mode, target_blocked_reason};
use blixard_core::state::State;
use blixard_model::manifest::LiveMode;
use blixard_model::migration::{AttemptPhase, BlockedReason, MigrationOutcome};
use blixard_model::replication::CopyState;
use blixard_model::types::{Availability, InstanceId, NodeId, Timestamp};
use blixard_proto::api::{self as proto, Problem};
use blixard_proto::problem::{ProblemCode, Subject};
use blixard_proto::state::MigrationPhase;

use super::maintenance::end_drain_command;
use super::observations::Observations;

const STUCK_AFTER_MS: u64 = 30_000;

/// Returns why a running instance cannot migrate to `node`.
pub fn target_reason(state: &State, id: &InstanceId, node: NodeId) -> Option<BlockedReason> {
    target_blocked_reason(state, state.running_placement(id)?, node)
}

/// Returns a reason as one line.
pub fn reason_text(reason: &BlockedReason) -> String {
    reason.to_string().replace('\n', "; ")
}

/// Returns the outcome of an instance's last migration.
pub(super) fn last(state: &State, id: &InstanceId) -> Option<proto::LastMigration> {
    state.last_migration(id).map(|outcome| match outcome {
        &MigrationOutcome::Completed { pause_ms, total_ms } => {
            proto::LastMigration { pause_ms, total_ms, error: String::new() }
        }
        MigrationOutcome::Failed { failure, .. } => {
            proto::LastMigration { error: failure.to_string(), ..<_>::default() }
        }
    })
}

/// Returns the migration that an instance is in or waits for, and the reason that describes it.
pub(super) fn current(state: &State, seen: &Observations, id: &InstanceId) -> Option<(proto::Migration, String)> {
    let current = state.migration(id);
    let to = match (current, state.migration_request(id)) {
        (Some(migration), _) => migration.to,
        (None, Some(request)) => request.to,
        (None, None) => return None,
    };
    let progress = match current {
        Some(migration) if migration.phase == AttemptPhase::Copying => {
            seen.reports.of_node(state, migration.from).and_then(|source| source.relays.get(id)?.memory)
        }
        _ => None,
    };
    let (phase, what) = match current.map(|migration| migration.phase) {
        None => (MigrationPhase::Waiting, why_not_begun(state, id, to)),
        Some(AttemptPhase::Checking | AttemptPhase::Preparing) => {
            (MigrationPhase::Preparing, "starting its runner there")
        }
        // The source reports no progress while it waits for its lock on the volumes, and while it syncs them.
        Some(AttemptPhase::Copying) if progress.is_none() && state.standby(id).is_some() => (
            MigrationPhase::Copying,
            "its memory is copied once its volumes are synced and no job uses them; see `blixard volume jobs`",
        ),
        Some(AttemptPhase::Copying) => (MigrationPhase::Copying, "copying its memory"),
        Some(AttemptPhase::Activating) => (MigrationPhase::Resuming, "resuming it there"),
        Some(AttemptPhase::Aborting) => (MigrationPhase::Aborting, "failed, and waiting for its host to confirm that"),
    };

    let host = state.name_of(to);
    let reason = format!("migrating live to {host}; {what}");
    Some((proto::Migration { host, phase: phase.to_string(), progress }, reason))
}

/// Returns what a requested migration to `to` waits for.
fn why_not_begun(state: &State, id: &InstanceId, to: NodeId) -> &'static str {
    if state.standby(id).is_some_and(|standby| standby.copy != CopyState::InSync) {
        return "waiting for the copy of its volumes";
    }
    let hosts = state.running_placement(id).map(|placement| placement.node).into_iter().chain([to]);
    if hosts.flat_map(|node| state.migrations_on(node)).any(|other| state.migration(other).is_some()) {
        return "waiting for another migration to end";
    }
    "about to begin"
}

/// Returns the problem of a migration whose last step is overdue. That step has no timeout, because nothing can replace it.
pub(super) fn problem(state: &State, id: &InstanceId, now: Timestamp) -> Option<Problem> {
    let migration = state.migration(id).filter(|one| now.0.saturating_sub(one.phase_since.0) >= STUCK_AFTER_MS)?;
    let node = match migration.phase {
        AttemptPhase::Activating => migration.to,
        AttemptPhase::Aborting => migration.from,
        AttemptPhase::Checking | AttemptPhase::Preparing | AttemptPhase::Copying => return None,
    };
    let host = state.name_of(node);
    let message = format!("{id} may be paused: {host} has not confirmed that it has resumed it after a migration");
    let member = state.nodes().get(&node)?;
    // Only an active host accepts a restart, and most migrations are part of a drain.
    let restart = if member.leaving || state.running_placement(id).is_none() {
        String::new()
    } else if member.availability == Availability::Active {
        format!(", or run `blixard vm restart {id}`")
    } else {
        format!(", or run {} and then `blixard vm restart {id}`", end_drain_command(state, node))
    };
    let hint = format!("see `journalctl -u blixard -u blixard-relay` on {host}{restart}");
    Some(Problem::new(ProblemCode::MigrationStuck, Subject::Instance(&id.to_string()), message, hint))
}

/// Returns how an instance can leave the hypervisor of an earlier runner, if it still runs on one.
pub(super) fn outdated_hypervisor(state: &State, id: &InstanceId) -> Option<proto::OutdatedHypervisor> {
    let placement = state.observed_placement(id)?;
    if !state.has_outdated_hypervisor(id) {
        return None;
    }

    let can_migrate = blocked_reason(state, id).is_none()
        && live_mode(state, id, LiveMode::Auto) != LiveMode::Never
        && !state.runs_everywhere(&id.vm)
        && state.alive_nodes().any(|node| {
            node != placement.node
                && state.nodes()[&node].availability == Availability::Active
                && target_reason(state, id, node).is_none()
        });
    Some(proto::OutdatedHypervisor { can_migrate })
}

pub(super) fn outdated_notice(id: &InstanceId, outdated: proto::OutdatedHypervisor) -> Problem {
    let migrate = if outdated.can_migrate { "`blixard vm move --outdated` to migrate it live, or " } else { "" };
    let message = format!("{id} still runs on the QEMU of an earlier configuration");
    let hint = format!("run {migrate}`blixard vm restart {id}`");
    Problem::new(ProblemCode::HypervisorOutdated, Subject::Instance(&id.to_string()), message, hint)
}

/// Returns whether a running instance would migrate live, and why not.
pub(super) fn explained(state: &State, id: &InstanceId) -> String {
    let Some(placement) = state.running_placement(id) else { return String::new() };
    let others = || state.nodes().keys().filter(|node| **node != placement.node);
    let excluded: Vec<(NodeId, _)> =
        others().filter_map(|node| Some((*node, target_reason(state, id, *node)?))).collect();
    match (blocked_reason(state, id), excluded.first()) {
        (Some(BlockedReason::NotRunning | BlockedReason::Unexamined), _) => String::new(),
        (Some(reason), _) => format!("cannot migrate live: {}", reason_text(&reason)),
        _ if live_mode(state, id, LiveMode::Auto) == LiveMode::Never => {
            "migrates live only with --live, because migration.live is \"never\"".to_owned()
        }
        (None, None) => "can migrate live".to_owned(),
        (None, Some((_, first))) => {
            let hosts: Vec<_> = excluded.iter().map(|(node, _)| *node).take(super::MAX_NAMED_NODES).collect();
            let more = if excluded.len() > hosts.len() { " and others" } else { "" };
            format!("cannot migrate live to {}{more}: {}", state.names_of(&hosts), reason_text(first))
        }
    }
}

#[cfg(test)]
mod tests {
    use blixard_model::command::{Command, InstancePhase, LogEntry, VmReport};
    use blixard_testkit::samples::{TERM, migration_samples};

    use super::*;

    #[test]
    fn only_an_overdue_resume_is_a_problem_and_names_the_host_that_owes_it() {
        let mut state = State::default();
        let mut stuck = Vec::new();
        for (index, entry) in (1..).zip(migration_samples()) {
            state.apply(index, TERM, &entry);
            for id in state.instances().keys() {
                let after = |ms| problem(&state, id, Timestamp(entry.at.0 + ms));
                assert_eq!(after(STUCK_AFTER_MS - 1), None);
                stuck.extend(after(STUCK_AFTER_MS).map(|problem| problem.message));
            }
        }
        let [activating, aborting] = &stuck[..] else { panic!("{stuck:?}") };
        assert!(activating.starts_with("web-0 may be paused: node2 has not"), "{activating}");
        assert!(aborting.starts_with("web-1 may be paused: node1 has not"), "{aborting}");
    }

    #[test]
    fn the_hinted_commands_end_a_stuck_migration_also_during_a_drain() {
        let later = Timestamp(u64::MAX);
        for (name, availability) in
            [("web-0", Availability::Active), ("web-1", Availability::Active), ("web-1", Availability::Draining)]
        {
            let id: InstanceId = name.parse().unwrap();
            let mut state = State::default();
            let stuck = (1..).zip(migration_samples()).find(|(index, entry)| {
                state.apply(*index, TERM, entry);
                problem(&state, &id, later).is_some()
            });
            let (mut index, LogEntry { at, .. }) = stuck.unwrap();
            let mut apply = |state: &mut State, command| {
                index += 1;
                state.apply(index, TERM, &LogEntry { at, decided_in: None, request: None, command });
            };
            let placement = state.running_placement(&id).unwrap().clone();
            let node = placement.node;
            let set = |availability| Command::SetAvailability { node, availability, abandon_volumes: false };
            apply(&mut state, set(availability));

            let hint = problem(&state, &id, later).unwrap().hint;
            for line in hint.split('`').filter_map(|part| part.strip_prefix("blixard ")) {
                let command = match line.rsplit_once(' ').unwrap() {
                    ("node uncordon", host) if host == state.name_of(node) => set(Availability::Active),
                    ("vm restart", instance) => Command::Restart { instance: instance.parse().unwrap(), force: false },
                    _ => panic!("{hint}"),
                };
                apply(&mut state, command);
            }
            assert!(state.running_placement(&id).is_none(), "the restart was refused: {hint}");
            let stopped = VmReport {
                instance: id.clone(),
                generation: placement.unit.generation,
                phase: InstancePhase::Stopped,
                restarts: 0,
                message: String::new(),
                ends: 0,
                last_exit: None,
                mobility: None,
                finding: None,
            };
            apply(&mut state, Command::Report { node, vms: vec![stopped], tasks: vec![] });
            assert_eq!(problem(&state, &id, later), None);
        }
    }
}
