//! Host shutdown and boot: abrupt or graceful, with the current disk or an earlier image.

use blixard_model::command::Command;
use blixard_model::fence::FenceRequest;
use blixard_model::types::{Availability, Failover, Hash};

use super::units::BOUND_KILL;
use super::{Caller, Event, HostId, MILLISECOND, SECOND, Taps, Time, World};
use crate::host::{Clock, Disk, HardwareWatchdog, Host, UnitName};
use crate::mutations::Mutation;

/// Timeouts of a graceful shutdown: for the cluster to acknowledge the drain, and for the drain to complete.
const DRAIN_ACK_TIMEOUT: Time = 3 * SECOND;
const DRAIN_TIMEOUT: Time = 10 * SECOND;
/// Base interval for polling whether the host is drained and whether its units have exited.
const POLL_INTERVAL: Time = 50 * MILLISECOND;

/// A host that shuts down once it is drained.
#[derive(Clone, Copy)]
pub struct Drain {
    /// The boot during which the shutdown was requested.
    boot: Hash,
    since: Time,
    is_acknowledged: bool,
    boots_after: Time,
}

impl World {
    pub(super) fn boot(&mut self, id: HostId) {
        let now = self.now;
        let rate = self.random.between(995_000, 1_005_000);
        let host = self.host(id);
        if host.is_on || host.is_retired {
            return;
        }
        host.is_on = true;
        host.clock = Clock::new(now, rate);
        self.facts.counts.boots += 1;
        let fence = self.random.below(SECOND);
        let agent = self.random.below(SECOND);
        self.schedule(fence, id, Event::StartFence);
        self.schedule(agent, id, Event::StartAgent);
        if self.declared.floating.is_some() {
            self.schedule(0, id, Event::SyncFloating { boot: self.hosts[&id].clock.boot() });
        }
    }

    /// Stops everything on a host, leaving only its disk. It boots again after `boots_after`, if given.
    pub fn power_off(&mut self, id: HostId, boots_after: Option<Time>) {
        self.note(|| format!("{id:?} is off"));
        self.crash_agent(id, None);
        let host = self.host(id);
        host.is_on = false;
        host.goes_down = None;
        host.fence = None;
        host.taps = Taps::default();
        host.installed.clear();
        host.units.clear();
        host.watchdog = HardwareWatchdog::default();
        host.paused_until = 0;
        host.agent_paused_until = 0;
        host.systemd_paused_until = 0;
        host.stuck_until = 0;
        if let Some(time) = boots_after {
            self.schedule(time, id, Event::Boot);
        }
    }

    /// Suspends a host. Its fence exits first, so that no instance resumes under a lease that expired during the
    /// suspend.
    pub fn suspend(&mut self, id: HostId, time: Time) {
        let now = self.now;
        let mutation = self.mutation;
        let host = self.host(id);
        // A host that is shutting down does not suspend.
        if host.goes_down.is_some() {
            return;
        }
        host.watchdog = HardwareWatchdog::default();
        if mutation != Mutation::SuspendsWithFenceRunning {
            host.units.retain(|(_, failover), _| *failover == Failover::Manual);
            host.fence = None;
        }
        host.paused_until = host.paused_until.max(now + time);
        self.schedule(0, id, Event::StartFence);
    }

    /// Starts all processes that a host lacks.
    pub fn wake(&mut self, id: HostId) {
        for event in [Event::Boot, Event::StartFence, Event::StartAgent] {
            self.schedule(0, id, event);
        }
    }

    pub fn retire(&mut self, id: HostId) {
        self.power_off(id, None);
        self.host(id).is_retired = true;
    }

    /// Reboots a host gracefully: after a drain if the cluster responds, otherwise without one.
    pub fn reboot(&mut self, id: HostId, boots_after: Time) {
        self.note(|| format!("{id:?} is to go down"));
        let boot = self.hosts[&id].clock.boot();
        self.check_drain(id, Drain { boot, since: self.now, is_acknowledged: false, boots_after });
    }

    pub(super) fn check_drain(&mut self, id: HostId, mut drain: Drain) {
        let host = &self.hosts[&id];
        let node = host.node;
        let waited = self.now - drain.since;
        if host.clock.boot() != drain.boot || host.goes_down.is_some() {
            return;
        }
        let known = host.agent.as_ref().map(|agent| agent.known().1);
        let availability = known.and_then(|state| state.nodes().get(&node)).map(|member| member.availability);
        let is_emptied = matches!(availability, Some(Availability::Rebooting | Availability::Draining));
        drain.is_acknowledged |= is_emptied;
        let is_empty = is_emptied && known.is_some_and(|state| state.workload_count(node) == 0);
        let is_over = drain.is_acknowledged && !is_emptied;
        if is_empty || is_over || waited > if drain.is_acknowledged { DRAIN_TIMEOUT } else { DRAIN_ACK_TIMEOUT } {
            return self.shut_down(id, drain.boots_after);
        }
        if !drain.is_acknowledged {
            let availability = Availability::Rebooting;
            self.propose(id, Command::SetAvailability { node, availability, abandon_volumes: false });
        }
        self.schedule(4 * POLL_INTERVAL, id, Event::CheckDrain(drain));
    }

    /// Shuts a host down and boots it after `boots_after`. The agent exits, then systemd stops the units and finally
    /// the fence, which exits once no unit is running.
    pub fn shut_down(&mut self, id: HostId, boots_after: Time) {
        self.note(|| format!("{id:?} goes down"));
        self.crash_agent(id, None);
        self.host(id).goes_down = Some(boots_after);
        let names: Vec<UnitName> = self.hosts[&id].units.keys().cloned().collect();
        self.facts.record_shutdown(names.len());
        for name in names {
            match name.1 {
                Failover::Automatic => self.kill_unit(id, &name, BOUND_KILL),
                Failover::Manual => self.stop_unit(id, &name),
            }
        }
        if self.mutation == Mutation::ExitsBeforeEmpty {
            self.end_fence(id);
        } else {
            self.call_fence(id, Caller::Nobody, FenceRequest::End);
        }
        self.power_off_when_empty(id);
    }

    /// Powers a host off once nothing runs on it.
    pub(super) fn power_off_when_empty(&mut self, id: HostId) {
        let host = &self.hosts[&id];
        let Some(boots_after) = host.goes_down else { return };
        if host.units.is_empty() && host.fence.is_none() {
            self.power_off(id, Some(boots_after));
        } else {
            self.schedule(POLL_INTERVAL, id, Event::PowerOffWhenEmpty);
        }
    }

    /// Returns a copy of the host's current disk.
    pub fn image(&self, id: HostId) -> Disk {
        let Host { agent, disk, .. } = &self.hosts[&id];
        let server = agent.as_ref().and_then(|agent| agent.server.as_ref());
        let log = server.map(|server| (server.id, server.log().clone()));
        Disk { log: log.or_else(|| disk.log.clone()), ..disk.clone() }
    }

    /// Stops the agent of a server whose log lacks acknowledged entries, and blocks restarts from that disk.
    pub(super) fn handle_lost_log(&mut self, id: HostId) {
        self.note(|| format!("{id:?} has lost its log"));
        self.facts.counts.lost_logs += 1;
        let again = (self.mutation == Mutation::IgnoresLostLog).then_some(2 * SECOND);
        self.crash_agent(id, again);
        self.host(id).disk.is_forbidden = again.is_none();
    }
}
