//! Orders the starts on this host by priority.
//!
//! A VM is held back until systemd has launched the units of all VMs with a higher priority. It does not wait for their
//! guests to boot, nor for a VM whose start has failed, whose runner is being downloaded, or that has to stop first.
//!
//! After a boot, VMs with automatic failover must be placed again, while manual ones could start at once. The automatic
//! VMs that this host had therefore hold back others too, until they return or the timeout expires.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use blixard_core::reconcile::{KnownAttempts, UnitAction};
use blixard_core::state::State;
use blixard_model::types::{Failover, InstanceId, NodeId, Priority};
use blixard_model::unit::{Observed, UnitChange, UnitPhase};

/// The longest time for which one VM holds back those with a lower priority.
const LAUNCH_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Default)]
pub struct StartOrder {
    /// The released starts whose units are still inactive, and the time until which each holds back others.
    launching: BTreeMap<InstanceId, Instant>,
    /// The automatic instances that this host had when its agent started, until they start again.
    expected: BTreeMap<InstanceId, Priority>,
    expected_until: Option<Instant>,
    is_holding: bool,
}

impl StartOrder {
    /// `state` must be from before `node` arms its fence, which ends the placements of its automatic instances.
    pub fn new(state: &State, node: NodeId) -> Self {
        let is_automatic = |id: &&InstanceId| {
            let placement = state.instances().get(*id).and_then(|instance| instance.placement.as_ref());
            placement.is_some_and(|it| it.unit.failover == Failover::Automatic && !it.stopping && !it.is_finished())
        };
        let expected = state.placed_on(node).filter(is_automatic).map(|id| (id.clone(), state.priority_of(&id.vm)));
        Self { expected: expected.collect(), ..Self::default() }
    }

    /// Removes the starts that have to wait from `actions`.
    pub fn hold_back(
        &mut self,
        actions: &mut Vec<UnitAction>,
        observed: &Observed,
        attempts: &KnownAttempts,
        priority_of: impl Fn(&InstanceId) -> Priority,
        now: Instant,
    ) {
        self.update_expected(actions, observed, now);

        let mut launchable = BTreeMap::new();
        for id in actions.iter().filter_map(started) {
            if is_launchable(id, observed, attempts) {
                launchable.insert(id.clone(), priority_of(id));
            }
        }
        self.launching.retain(|id, _| launchable.contains_key(id));

        let highest = self.highest_pending_priority(&launchable, now);
        let mut held = BTreeSet::new();
        for (id, priority) in launchable {
            let was_released = self.launching.contains_key(&id) || attempts.in_progress.contains(&id.to_string());
            if was_released || Some(priority) >= highest {
                self.launching.entry(id).or_insert(now + LAUNCH_TIMEOUT);
            } else {
                held.insert(id);
            }
        }

        self.is_holding = !held.is_empty();
        actions.retain(|action| started(action).is_none_or(|id| !held.contains(id)));
    }

    /// Stops expecting the instances that have returned, and all of them once the timeout has expired.
    fn update_expected(&mut self, actions: &[UnitAction], observed: &Observed, now: Instant) {
        let deadline = *self.expected_until.get_or_insert(now + LAUNCH_TIMEOUT);
        if now >= deadline {
            self.expected.clear();
        }

        self.expected.retain(|id, _| is_inactive(id, observed));
        for id in actions.iter().filter_map(started) {
            self.expected.remove(id);
        }
    }

    /// Returns the highest priority among the instances that are expected, or launchable and not overdue.
    fn highest_pending_priority(&self, launchable: &BTreeMap<InstanceId, Priority>, now: Instant) -> Option<Priority> {
        let mut highest = self.expected.values().copied().max();
        for (id, priority) in launchable {
            let is_overdue = self.launching.get(id).is_some_and(|deadline| *deadline <= now);
            if !is_overdue {
                highest = highest.max(Some(*priority));
            }
        }
        highest
    }

    /// Returns the next time after `since` at which a held start may be released although no unit has changed.
    pub fn next_deadline(&self, since: Instant) -> Option<Instant> {
        self.launching
            .values()
            .copied()
            .chain(self.expected_until)
            .filter(|deadline| self.is_holding && *deadline > since)
            .min()
    }
}

fn is_inactive(id: &InstanceId, observed: &Observed) -> bool {
    observed.vms.get(id).is_none_or(|vm| vm.phase == UnitPhase::Inactive)
}

/// Returns whether an instance could start at once: it need not stop first, has not failed, and has its runner.
fn is_launchable(id: &InstanceId, observed: &Observed, attempts: &KnownAttempts) -> bool {
    let name = id.to_string();
    is_inactive(id, observed) && !attempts.failures.contains_key(&name) && !attempts.fetching.contains(&name)
}

fn started(action: &UnitAction) -> Option<&InstanceId> {
    if let UnitChange::StartVm(unit, ..) = &action.change { Some(&unit.instance) } else { None }
}

#[cfg(test)]
mod tests {
    use blixard_core::reconcile::ChangeReason;
    use blixard_model::types::NodeEpoch;
    use blixard_model::unit::VmUnit;

    use super::*;

    /// Returns the released starts. The replica number of an instance is its priority.
    fn released(order: &mut StartOrder, wanted: &[&str], attempts: &KnownAttempts, now: Instant) -> Vec<String> {
        let start = |name: &&str| {
            let unit = VmUnit::new(name.parse().unwrap(), format!("/nix/store/{}-vm", "a".repeat(32)).parse().unwrap());
            UnitAction { change: UnitChange::StartVm(unit, NodeEpoch(1), None), reason: ChangeReason::PlacedHere }
        };
        let mut actions = wanted.iter().map(start).collect();
        let priority_of = |id: &InstanceId| id.replica.to_string().parse().unwrap();
        order.hold_back(&mut actions, &Observed::default(), attempts, priority_of, now);
        actions.iter().filter_map(started).map(ToString::to_string).collect()
    }

    #[test]
    fn each_priority_waits_for_the_launch_of_all_higher_ones() {
        let mut order = StartOrder::default();
        let none = KnownAttempts::default();
        let now = Instant::now();
        assert_eq!(released(&mut order, &["app-0", "db-5", "dns-9", "router-9"], &none, now), ["dns-9", "router-9"]);
        assert_eq!(released(&mut order, &["app-0", "db-5", "router-9"], &none, now), ["router-9"]);
        assert_eq!(released(&mut order, &["app-0", "db-5"], &none, now), ["db-5"]);
        assert_eq!(released(&mut order, &["app-0"], &none, now), ["app-0"]);
        assert_eq!(order.next_deadline(now), None);
        assert_eq!(released(&mut order, &["app-0", "late-9"], &none, now), ["app-0", "late-9"], "no start is revoked");
    }

    #[test]
    fn a_manual_vm_waits_for_an_automatic_one_that_is_placed_again() {
        let none = KnownAttempts::default();
        let now = Instant::now();
        let expected = BTreeMap::from([("router-9".parse().unwrap(), "9".parse().unwrap())]);
        let [mut returns, mut moved] =
            [(); 2].map(|()| StartOrder { expected: expected.clone(), ..StartOrder::default() });
        for order in [&mut returns, &mut moved] {
            assert_eq!(released(order, &["app-0", "dns-9"], &none, now), ["dns-9"]);
            assert_eq!(released(order, &["app-0"], &none, now), [""; 0]);
        }
        assert_eq!(released(&mut returns, &["app-0", "router-9"], &none, now), ["router-9"]);
        assert_eq!(released(&mut returns, &["app-0"], &none, now), ["app-0"]);
        let deadline = moved.next_deadline(now).unwrap();
        assert_eq!(released(&mut moved, &["app-0"], &none, deadline), ["app-0"]);
    }

    #[test]
    fn a_vm_that_cannot_start_does_not_block_others() {
        let wanted = ["app-0", "router-9"];
        let none = KnownAttempts::default();
        let now = Instant::now();
        let failed = KnownAttempts { failures: [("router-9".to_owned(), String::new())].into(), ..none.clone() };
        let downloading = KnownAttempts { fetching: ["router-9".to_owned()].into(), ..none.clone() };
        for attempts in [failed, downloading] {
            assert_eq!(released(&mut StartOrder::default(), &wanted, &attempts, now), wanted);
        }
        let mut order = StartOrder::default();
        assert_eq!(released(&mut order, &wanted, &none, now), ["router-9"]);
        let deadline = order.next_deadline(now).unwrap();
        assert_eq!(released(&mut order, &wanted, &none, deadline), wanted);
    }
}
