//! The wait for hosts that are about to report what instances need, such as a bridge or a private network.
//!
//! Hosts check those needs after a new manifest and after a boot. Without a wait, the first to report would get every
//! instance. Some hosts never meet a need, so the limit of a wait depends on what it delays.

use blixard_model::types::{Availability, InstanceId, Need, Timestamp};

use crate::schedule::{LeaderClock, UnfitReason};
use crate::state::{Node, State};

/// For a host to look for what it already has.
const CHECK_MS: u64 = 1000;
/// For a host to set a network up. It usually needs well under a second.
const SETUP_MS: u64 = 5 * 1000;
/// For a deployment to switch the next hosts, which get their tunnels only with the first private network.
const SWITCH_MS: u64 = 60 * 1000;

/// Returns whether a new instance waits. `is_crowded` is whether it would otherwise join another replica.
pub(crate) fn delay_placement(state: &State, id: &InstanceId, is_crowded: bool, clock: LeaderClock) -> bool {
    if !may_be_awaited(state, clock) || state.instances()[id].transit().from.is_some() {
        return false;
    }
    let Some(spec) = state.desired_spec(id) else {
        return false;
    };
    let awaits_switches = is_crowded && is_within(state.private_networks_since(), SWITCH_MS, clock);
    let is_awaited = |host, need| is_within(state.manifest_applied_at(), wait_ms(host, need, awaits_switches), clock);
    hosts(state).any(|host| spec.needs.iter().any(|need| is_awaited(host, need)))
}

/// Returns whether a host that has just booted is still setting up its networks. All placements wait for it, so that
/// none overtakes a higher priority.
pub(crate) fn delay_all_placements(state: &State, clock: LeaderClock) -> bool {
    let mut networks = state.needs().iter().filter(|need| need.is_network());
    networks.any(|need| hosts(state).any(|host| is_within(host.booted_at, wait_ms(host, need, false), clock)))
}

/// Returns whether a running instance stays for now, because its host may be about to report what it lacks.
pub(crate) fn delay_move(state: &State, obstacle: &UnfitReason, clock: LeaderClock) -> bool {
    matches!(obstacle, UnfitReason::Lacks(_)) && is_within(state.manifest_applied_at(), SETUP_MS, clock)
}

/// Returns whether a placement may be waiting since the last manifest. The margin allows for a pass after the wait.
pub(crate) fn may_be_awaited(state: &State, clock: LeaderClock) -> bool {
    !state.needs().is_empty() && is_within(state.manifest_applied_at(), 2 * SWITCH_MS, clock)
}

/// Returns how long a placement waits for `host` to report `need`.
fn wait_ms(host: &Node, need: &Need, awaits_switches: bool) -> u64 {
    let Some(info) = host.info.as_ref().filter(|info| !info.capabilities.contains(need)) else { return 0 };
    let takes_instances = host.availability == Availability::Active && info.resources.cpus > 0;
    match need {
        Need::Network(_) if awaits_switches && takes_instances => SWITCH_MS,
        Need::Network(_) if info.tunnel.is_some() => SETUP_MS,
        _ => CHECK_MS,
    }
}

fn hosts(state: &State) -> impl Iterator<Item = &Node> {
    state.alive_nodes().map(|node| &state.nodes()[&node])
}

fn is_within(since: Option<Timestamp>, limit_ms: u64, clock: LeaderClock) -> bool {
    since.is_some_and(|at| clock.elapsed_ms(at) < limit_ms)
}
