//! What drains and rolling reboots are waiting for, and the problems of those that need an operator.

use blixard_core::schedule::maintenance::reboots::{self, RebootWait};
use blixard_core::schedule::{DrainWait, LeaderClock, Shortfall};
use blixard_core::state::State;
use blixard_model::command::Downtime;
use blixard_model::manifest::LiveMode;
use blixard_model::types::{Availability, InstanceId, NodeId};
use blixard_proto::api::{self as proto, Problem};
use blixard_proto::problem::{ProblemCode, Subject};
use blixard_sys::ErrorText;

use super::provider_routes;

const RESUME_HINT: &str = "resume it with `blixard rollout reboot`, or cancel it with `blixard rollout end`";

/// Returns the object of "waiting for", for a stop that the disruption budget does not allow.
pub fn shortfall_text(Shortfall { ready, min_available, awaited, is_temporary }: &Shortfall) -> String {
    if *is_temporary {
        return format!("{awaited} to run for minHealthySeconds");
    }
    format!("{awaited} to become ready (minAvailable is {min_available}, and only {ready} would be ready)")
}

/// Returns why an instance is still on the draining `node`, and a problem if the drain cannot continue.
pub fn drain(state: &State, id: &InstanceId, node: NodeId, wait: DrainWait) -> (String, Option<Problem>) {
    let host = state.name_of(node);
    let repeat = drain_command(state, node, state.drain_live_mode(node));

    let (what, hint) = match wait {
        DrainWait::Budget(shortfall) => {
            let awaited = &shortfall.awaited;
            let hint = format!("see `blixard explain {awaited}`, or lower minAvailable");
            (shortfall_text(&shortfall), (!shortfall.is_temporary).then_some(hint))
        }
        DrainWait::Copy => {
            let target = state.standby(id).map(|standby| format!(" to {}", state.name_of(standby.node)));
            (format!("the copy of its volumes{}", target.unwrap_or_default()), None)
        }
        DrainWait::Migration => ("its live migration".to_owned(), None),
        DrainWait::Anchor(vm) => (format!("{vm} to get another host (affinity)"), None),
        DrainWait::StartOrder(vm) => {
            let is_coming = state.instances_of(&vm).any(|(other, _)| state.running_placement(other).is_some());
            let hint = format!("see `blixard explain {vm}`, or run {repeat} again to accept the downtime");
            (format!("{vm} to become ready (after)"), (!is_coming).then_some(hint))
        }
        DrainWait::StopOrder(first) => (format!("{first} to leave first (after)"), None),
        DrainWait::Others => ("the other VMs to leave".to_owned(), None),
        DrainWait::NotLive(reason) => {
            let ErrorText { message, hint } = ErrorText::parse(&reason.to_string());
            let restart = if state.nodes().get(&node).is_some_and(|member| member.leaving) {
                format!("run `blixard vm move {id} --to HOST --no-live` to restart it")
            } else {
                format!("run {} to restart it", drain_command(state, node, LiveMode::Never))
            };
            let hint = hint.map_or_else(|| restart.clone(), |hint| format!("{hint}, or {restart}"));
            (format!("a live migration, which is impossible: {message}"), Some(hint))
        }
        DrainWait::NoHost => {
            let hint = format!("see `blixard explain {id}`, or run {repeat} again to accept that the VM will be down");
            ("another host that can run it".to_owned(), Some(hint))
        }
    };

    // Only a wait that needs an operator has a hint, and only such a wait is reported as a problem.
    let problem = hint.map(|hint| {
        let message = format!("{id} cannot leave {host}: it is waiting for {what}");
        Problem::new(ProblemCode::DrainBlocked, Subject::Instance(&id.to_string()), message, hint)
    });
    (format!("will leave {host}; waiting for {what}"), problem)
}

/// Returns the command that repeats the drain of `node`. Without its options, it would change how the other VMs leave.
fn drain_command(state: &State, node: NodeId, mode: LiveMode) -> String {
    let volumes = if state.drain_moves_volumes(node) { " --with-volumes" } else { "" };
    let live = match mode {
        LiveMode::Auto => "",
        LiveMode::Always => " --live",
        LiveMode::Never => " --no-live",
    };
    let flags = format!("{volumes}{live}");
    let host = state.name_of(node);
    match state.nodes().get(&node) {
        Some(member) if member.leaving => format!("`blixard node remove {host}`"),
        _ if is_selected(state, node) => format!("`blixard rollout reboot{flags}`"),
        Some(member) if member.availability == Availability::Rebooting => {
            format!("`blixard node drain {host} --until-boot{flags}`")
        }
        _ => format!("`blixard node drain {host}{flags}`"),
    }
}

/// Returns the command that ends the drain of `node`. An uncordon would halt a rolling reboot instead.
pub fn end_drain_command(state: &State, node: NodeId) -> String {
    if is_selected(state, node) {
        "`blixard rollout end`".to_owned()
    } else {
        format!("`blixard node uncordon {}`", state.name_of(node))
    }
}

/// Returns whether it is the turn of `node` in a rolling reboot.
fn is_selected(state: &State, node: NodeId) -> bool {
    state.rolling_reboot().is_some_and(|reboots| reboots.current == Some(node))
}

/// Returns the problem of a host that is drained until its next boot. Only some of these need an operator.
pub fn pending_reboot(state: &State, node: NodeId) -> Option<Problem> {
    const DRAINED: &str = "was drained for a reboot and has not rebooted yet";
    let member = state.nodes().get(&node).filter(|member| member.availability == Availability::Rebooting)?;
    let name = member.name.as_str();
    let reboots = state.rolling_reboot().filter(|all| all.current == Some(node) || all.pending.contains(&node));
    let cancel = end_drain_command(state, node);
    let (what, hint) = match reboots {
        _ if state.must_rejoin(node) => {
            ("has not returned from its reboot yet", super::lost_host::return_step(state, node))
        }
        _ if !state.is_alive(node) => ("has not returned from its reboot yet", "wait for it to boot".to_owned()),
        Some(reboots) if reboots.halted.is_some() => ("waits for the halted rolling reboot", RESUME_HINT.to_owned()),
        Some(_) => {
            ("is part of a rolling reboot", "wait: it reboots automatically, after its VMs have left".to_owned())
        }
        None if member.accepted_downtime == Downtime::All => {
            let hint = "wait for it to shut down and boot; it first waits up to drainSeconds for its VMs to move, and \
                        for other rebooting servers to return; if it stays up after that, reboot it";
            (DRAINED, hint.to_owned())
        }
        None if state.workload_count(node) > 0 => {
            ("is being drained for a reboot", format!("reboot it once it is empty, or cancel the drain with {cancel}"))
        }
        None => (DRAINED, format!("reboot it, or run {cancel}")),
    };
    Some(Problem::new(ProblemCode::HostRebootPending, Subject::Host(name), format!("host {name} {what}"), hint))
}

/// Returns the progress of a rolling reboot.
pub fn reboots(
    state: &State,
    lagging: &[NodeId],
    routes: &provider_routes::Reported,
    clock: LeaderClock,
) -> Option<proto::Reboots> {
    let reboots = state.rolling_reboot()?;
    let wait = reboots::wait(state, lagging, clock).and_then(|wait| match wait {
        RebootWait::Server(node) if state.is_alive(node) && lagging.contains(&node) => {
            Some(format!("server {} is not following the leader", state.name_of(node)))
        }
        RebootWait::Server(node) if state.is_alive(node) => {
            Some(format!("server {} is shutting down", state.name_of(node)))
        }
        RebootWait::Server(node) => Some(format!("server {} is unreachable", state.name_of(node))),
        RebootWait::Instance(id) => Some(format!("{id} is not ready yet")),
        RebootWait::Removal(node) => Some(format!("{} is being removed", state.name_of(node))),
        RebootWait::Drain(node) if state.placed_on(node).next().is_none() => {
            state.tasks_on(node).next().map(|task| format!("{task} is still running"))
        }
        RebootWait::Drain(_) | RebootWait::Boot(_) => None,
    });
    let awaited_routes = reboots.current.map_or_default(|node| provider_routes::awaited(state, routes, node, clock));
    let route = awaited_routes.into_iter().next().map(|route| route.reason);
    Some(proto::Reboots {
        now: reboots.current.map_or_default(|node| state.name_of(node)),
        left: reboots.pending.iter().map(|node| state.name_of(*node)).collect(),
        reason: reboots.halted.clone().or(wait).or(route).unwrap_or_default(),
        halted: reboots.halted.is_some(),
    })
}

/// Returns a problem if a rolling reboot has halted.
pub fn halted_reboots(state: &State) -> Option<Problem> {
    let why = state.rolling_reboot()?.halted.as_ref()?;
    Some(Problem::new(
        ProblemCode::RollingRebootHalted,
        Subject::Cluster,
        format!("the rolling reboot has halted: {why}"),
        RESUME_HINT,
    ))
}
