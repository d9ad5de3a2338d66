//! The host components below the agent: systemd, the launcher, the fence and the hardware watchdog.

use blixard_model::fence::{FenceAction, FenceReply, FenceRequest, FenceStage, SliceState};
use blixard_model::types::{Failover, InstanceId, Nonce};

use super::{Caller, Event, HostId, MILLISECOND, SECOND, Time, World};
use crate::host::{FenceProcess, HardwareWatchdog, RunPhase, Unit, UnitName};
use crate::mutations::Mutation;

/// Maximum time for systemd to kill the units bound to a dead fence, and for a fence to kill its slice.
pub(super) const BOUND_KILL: Time = 600 * MILLISECOND;
pub(super) const GROUP_KILL: Time = 200 * MILLISECOND;
/// systemd's watchdog timeout for a fence that was never armed.
const UNARMED_WATCHDOG_TIMEOUT: Time = 10 * SECOND;
/// Timeout for the launcher's request to the fence.
const LAUNCHER_TIMEOUT: Time = 2 * SECOND;

impl World {
    /// Sends a request to the host's fence.
    pub(super) fn call_fence(&mut self, id: HostId, caller: Caller, request: FenceRequest) {
        if let Some(process) = &self.hosts[&id].fence {
            let life = process.life;
            let soon = self.random.below(2 * MILLISECOND);
            self.schedule(soon, id, Event::FenceRequest { life, asker: caller, request });
        }
    }

    pub(super) fn unit_event(&mut self, id: HostId, event: Event) {
        match event {
            Event::StartFence => self.start_fence(id),
            Event::FenceRequest { life, asker: caller, request } => {
                self.handle_fence_request(id, life, caller, request);
            }
            Event::FenceWakes { life } => {
                let process = self.hosts[&id].fence.as_ref();
                if process.is_some_and(|process| process.life == life && process.wakes_at <= self.now) {
                    self.run_fence(id);
                }
            }
            Event::FenceHangs { life } => {
                let process = self.hosts[&id].fence.as_ref();
                if process.is_some_and(|process| process.life == life && process.hangs_at <= self.now) {
                    self.facts.counts.hung += 1;
                    self.kill_fence(id);
                }
            }
            Event::FenceIsLost if self.mutation == Mutation::LeavesProcessesRunning => {}
            Event::FenceIsLost => self.kill_slice(id, BOUND_KILL),
            Event::WatchdogFires => {
                if self.hosts[&id].watchdog.fires_at.is_some_and(|time| time <= self.now) {
                    self.facts.counts.resets += 1;
                    let boots = self.random.between(SECOND, 10 * SECOND);
                    self.power_off(id, Some(boots));
                }
            }
            Event::Start { name } => self.start_unit(id, name),
            Event::LauncherReads { name, run } => self.launcher_reads(id, &name, run),
            Event::Executes { name, run } => self.execute(id, &name, run),
            Event::LauncherTimesOut { name, run } => {
                if self.unit(id, &name, run).is_some_and(|unit| unit.phase == RunPhase::Launcher) {
                    self.host(id).units.remove(&name);
                }
            }
            Event::Freezes { name, run } => self.unit_freezes(id, name, run),
            Event::Dies { name, run } => self.unit_dies(id, &name, run),
            _ => unreachable!("not a unit event"),
        }
    }

    fn start_fence(&mut self, id: HostId) {
        let life = self.number();
        let now = self.now;
        let host = self.host(id);
        if host.fence.is_none() && host.goes_down.is_none() {
            let fence = blixard_model::fence::Fence::default();
            let process = FenceProcess {
                life,
                fence,
                paused_until: 0,
                watchdog: UNARMED_WATCHDOG_TIMEOUT,
                hangs_at: now,
                wakes_at: 0,
                freezing: None,
            };
            host.fence = Some(process);
            self.run_fence(id);
        }
    }

    /// Kills the fence's process. systemd kills the units bound to it and restarts it.
    pub fn kill_fence(&mut self, id: HostId) {
        if self.host(id).fence.take().is_none() {
            return;
        }
        self.note(|| format!("{id:?} has lost its fence"));
        self.schedule(0, id, Event::FenceIsLost);
        let again = self.random.between(50 * MILLISECOND, SECOND);
        self.schedule(again, id, Event::StartFence);
    }

    pub(super) fn end_fence(&mut self, id: HostId) {
        let host = self.host(id);
        host.fence = None;
        host.watchdog = HardwareWatchdog::default();
    }

    fn handle_fence_request(&mut self, id: HostId, life: u64, caller: Caller, request: FenceRequest) {
        let now = self.now;
        let mutation = self.mutation;
        let host = self.host(id);
        let run = if let Caller::Launcher { run, .. } = &caller { Some(*run) } else { None };
        let at = host.clock.read(now);
        let Some(mut process) = host.fence.take_if(|process| process.life == life) else { return };
        let reply = match &request {
            FenceRequest::Stop { .. } if mutation == Mutation::ForgetsTombstones => FenceReply::Done,
            _ => {
                let early = if mutation == Mutation::StartsAtTheEnd { 1_000_000_000 } else { 0 };
                let is_start = matches!(request, FenceRequest::Start { .. });
                let at = if is_start { blixard_model::types::BootTime(at.0.saturating_sub(early)) } else { at };
                process.fence.handle(at, &request, |instance| host.group(instance, run))
            }
        };
        if let (FenceRequest::Arm { terms, .. }, FenceReply::Done) = (&request, &reply) {
            process.watchdog = u64::try_from(terms.fence_watchdog().as_micros()).expect("the timeout fits in 64 bits");
            // Every second host has a device that counts down twice, as Intel's TCO timer can.
            let countdowns = if id.0.is_multiple_of(2) { 2 } else { 1 };
            host.watchdog.timeout = Some(countdowns * u64::from(terms.device_timeout_seconds()) * SECOND);
        }
        host.fence = Some(process);
        let is_accepted = reply == FenceReply::Done || mutation == Mutation::ResumesOnLateRenewal;
        if matches!(request, FenceRequest::Renewed { .. }) && is_accepted {
            self.thaw_slice(id);
        }
        self.run_fence(id);
        let soon = self.random.below(2 * MILLISECOND);
        self.schedule(soon, id, Event::FenceResponse { asker: caller, request, reply });
    }

    /// Runs the fence's main loop, after each request and whenever its timer fires.
    fn run_fence(&mut self, id: HostId) {
        loop {
            let mut nonce = [0; 16];
            nonce[..8].copy_from_slice(&self.number().to_be_bytes());
            let now = self.now;
            let mutation = self.mutation;
            let blind = matches!(mutation, Mutation::ArmsBeforeItIsEmpty | Mutation::LeavesProcessesRunning);
            let has_device = mutation != Mutation::LacksWatchdog;
            let slice = if blind { SliceState::Empty } else { self.slice_state(id) };
            let host = self.host(id);
            let clock = host.clock;
            let Some(process) = &mut host.fence else { return };
            let step = process.fence.tick(clock.read(now), slice);
            let is_suspended = matches!(process.fence.stage(), FenceStage::Suspended { .. });
            let pets = step.pet || (is_suspended && mutation == Mutation::PetsWhileFreezing);
            if matches!(step.action, FenceAction::Kill | FenceAction::GenerateNonce)
                && mutation != Mutation::ArmsWhileSuspended
            {
                process.freezing = None;
            }
            process.hangs_at = now + process.watchdog;
            let hangs_at = process.hangs_at;
            let life = process.life;
            if pets
                && has_device
                && let Some(timeout) = host.watchdog.timeout
            {
                host.watchdog.fires_at = Some(now + timeout);
                self.schedule(timeout, id, Event::WatchdogFires);
            }
            self.schedule(hangs_at - now, id, Event::FenceHangs { life });
            match step.action {
                FenceAction::GenerateNonce => {
                    let process = self.host(id).fence.as_mut().expect("the fence is running");
                    process.fence.ready(Ok(Nonce(nonce)));
                    continue;
                }
                FenceAction::Kill => self.kill_slice(id, GROUP_KILL),
                FenceAction::Freeze => self.freeze_slice(id),
                FenceAction::KillUnfrozen => self.kill_unfrozen(id),
                FenceAction::Wait => {}
                FenceAction::Exit => return self.end_fence(id),
            }
            let process = self.host(id).fence.as_mut().expect("the fence is running");
            let wakes_at = clock.when(step.wake).max(now + 1);
            if process.wakes_at <= now || wakes_at < process.wakes_at {
                process.wakes_at = wakes_at;
                self.schedule(wakes_at - now, id, Event::FenceWakes { life });
            }
            return;
        }
    }

    fn kill_slice(&mut self, id: HostId, within: Time) {
        let names: Vec<UnitName> =
            self.hosts[&id].units.keys().filter(|(_, failover)| *failover == Failover::Automatic).cloned().collect();
        for name in names {
            self.kill_unit(id, &name, within);
        }
    }

    pub(super) fn kill_unit(&mut self, id: HostId, name: &UnitName, within: Time) {
        if self.mutation == Mutation::ThawsBeforeKilling {
            self.thaw_unit(id, name);
        }
        let soon = self.random.between(MILLISECOND, within);
        let now = self.now;
        let host = self.host(id);
        let stuck = host.stuck_until.saturating_sub(now);
        let Some(unit) = host.units.get_mut(name).filter(|unit| !unit.is_killed) else { return };
        unit.is_killed = true;
        let run = unit.run;
        self.schedule(soon.max(stuck), id, Event::Dies { name: name.clone(), run });
    }

    /// Stops a unit at the agent's request.
    pub(super) fn stop_unit(&mut self, id: HostId, name: &UnitName) {
        let takes = self.random.between(10 * MILLISECOND, 2 * SECOND);
        let unit = self.host(id).units.get_mut(name).expect("the unit is running");
        unit.phase = if unit.phase == RunPhase::Launcher { RunPhase::Launcher } else { RunPhase::Stopping };
        let run = unit.run;
        self.schedule(takes, id, Event::Dies { name: name.clone(), run });
    }

    /// Crashes an instance. systemd restarts it.
    pub fn crash_unit(&mut self, id: HostId, name: &UnitName) {
        let host = self.host(id);
        if host.units.get(name).is_some_and(|unit| unit.phase == RunPhase::Running && !unit.is_killed) {
            host.units.remove(name);
            let again = self.random.between(100 * MILLISECOND, SECOND);
            self.schedule(again, id, Event::Start { name: name.clone() });
        }
    }

    /// Simulates an operator running `systemctl start`.
    pub fn start_by_hand(&mut self, id: HostId, instance: InstanceId, failover: Failover) {
        self.schedule(0, id, Event::Start { name: (instance, failover) });
    }

    /// Simulates an operator who wrongly confirms that no manual instance runs on the host. The invariant then ignores
    /// those units, because the operator is responsible for them.
    pub fn deny(&mut self, id: HostId) {
        let units = self.host(id).units.iter_mut().filter(|((_, failover), _)| *failover == Failover::Manual);
        units.for_each(|(_, unit)| unit.is_denied = true);
    }

    pub(super) fn unit(&self, id: HostId, name: &UnitName, run: u64) -> Option<&Unit> {
        self.hosts[&id].units.get(name).filter(|unit| unit.run == run)
    }

    fn start_unit(&mut self, id: HostId, name: UnitName) {
        let run = self.number();
        let host = self.host(id);
        if host.units.contains_key(&name) || host.goes_down.is_some() {
            return;
        }
        let generation = host.installed.get(&name.0).map_or_default(|unit| unit.generation);
        host.units.insert(
            name.clone(),
            Unit { run, phase: RunPhase::Launcher, generation, is_killed: false, is_denied: false, is_frozen: false },
        );
        let most = if self.random.percent(5) { 1500 * MILLISECOND } else { 30 * MILLISECOND };
        let soon = self.random.below(most);
        self.schedule(soon, id, Event::LauncherReads { name, run });
    }

    fn launcher_reads(&mut self, id: HostId, name: &UnitName, run: u64) {
        let host = self.host(id);
        let Some(unit) = host.units.get_mut(name).filter(|unit| unit.run == run) else { return };
        let Some(installed) = host.installed.get(&name.0).filter(|installed| installed.failover == name.1) else {
            host.units.remove(name);
            return;
        };
        unit.generation = installed.generation;
        let generation = unit.generation;
        if name.1 == Failover::Manual || self.mutation == Mutation::BypassesFence {
            return self.schedule(MILLISECOND, id, Event::Executes { name: name.clone(), run });
        }
        let caller = Caller::Launcher { name: name.clone(), run };
        self.call_fence(id, caller, FenceRequest::Start { instance: name.0.clone(), generation });
        self.schedule(LAUNCHER_TIMEOUT, id, Event::LauncherTimesOut { name: name.clone(), run });
    }

    pub(super) fn handle_launcher_response(&mut self, id: HostId, name: &UnitName, run: u64, reply: &FenceReply) {
        if self.unit(id, name, run).is_none() {
            return;
        }
        if *reply == FenceReply::Done {
            let most = if self.random.percent(5) { 900 * MILLISECOND } else { 20 * MILLISECOND };
            let soon = self.random.below(most);
            let at = self.time_on(id);
            self.facts.check_start_allowed(&self.hosts[&id], name, at);
            self.schedule(soon, id, Event::Executes { name: name.clone(), run });
        } else {
            self.facts.counts.refused += 1;
            self.host(id).units.remove(name);
        }
    }

    fn execute(&mut self, id: HostId, name: &UnitName, run: u64) {
        let host = self.host(id);
        let Some(unit) = host.units.get_mut(name).filter(|unit| unit.run == run && unit.phase == RunPhase::Launcher)
        else {
            return;
        };
        unit.phase = RunPhase::Running;
        self.facts.counts.starts += 1;
        self.note(|| format!("{id:?} runs {} ({})", name.0, name.1));
        let alive = self.alive(&name.0);
        let shown = || self.describe();
        self.facts.no_instance_has_two_live_units(&name.0, &alive, self.now, shown);
    }

    fn unit_dies(&mut self, id: HostId, name: &UnitName, run: u64) {
        let now = self.now;
        let host = self.host(id);
        let stuck = host.stuck_until.saturating_sub(now);
        if host.units.get(name).is_none_or(|unit| unit.run != run) {
            return;
        }
        if stuck > 0 {
            return self.schedule(stuck, id, Event::Dies { name: name.clone(), run });
        }
        host.units.remove(name);
        self.note(|| format!("{id:?} runs {} ({}) no more", name.0, name.1));
    }
}
