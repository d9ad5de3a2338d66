//! The releases of a VM that the state still knows, and the return of a VM to any release.
//!
//! The state forgets a release after a few updates, so a snapshot records the release that wrote its data, and a user's
//! request brings that release back. The return is an ordinary rollback, whose good spec is that release.

use blixard_model::author::Release;
use blixard_model::command::Reply;
use blixard_model::manifest::{InvalidField, Manifest, VmSpec};
use blixard_model::refusal::Refusal;
use blixard_model::types::{InstanceId, StorePath, Timestamp, VmName};

use super::vms::{key_of, unknown};
use crate::state::{Rollout, RolloutEvent, RolloutPhase, State};

/// A declaration that a VM has or had, as far as it is known.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KnownRelease {
    pub spec: Option<VmSpec>,
    /// Absent if it was declared below feature level 12.
    pub origin: Option<Release>,
}

impl State {
    /// Returns the releases of a VM, oldest first. The last is the declared one.
    pub fn known_releases(&self, name: &VmName) -> Vec<KnownRelease> {
        let Some(declared) = self.vm(name).map(|vm| vm.spec) else { return Vec::new() };
        let record = self.release_record(name);
        let mut known = record.as_ref().map_or_default(|record| record.replaced().collect::<Vec<_>>());

        // A record lacks the specs of a VM without volumes, and a release that has returned from a snapshot.
        if let Some(previous) = self.rollback_spec(name).filter(|previous| *previous != declared) {
            let origin = record.as_ref().and_then(|record| record.origin_of(&previous));
            match known.iter_mut().rfind(|release| origin.is_some() && release.origin == origin) {
                Some(release) => release.spec = Some(previous),
                None => known.insert(0, KnownRelease { spec: Some(previous), origin }),
            }
        }

        known.push(KnownRelease { spec: Some(declared), origin: record.map(|record| record.declared().clone()) });
        known
    }

    /// Returns the release with which an instance runs `runner`, or has last run it. Its spec is known.
    pub fn release_of_runner(&self, id: &InstanceId, runner: &StorePath) -> Option<KnownRelease> {
        // Releases may share a runner, as if they differ only in their checks. The one that is in effect counts then.
        let in_effect = if self.uses_previous_spec(id) { self.rollback_spec(&id.vm) } else { None };
        let has_runner = |spec: &VmSpec| spec.runners.get(usize::from(id.replica)) == Some(runner);
        let in_effect = in_effect.filter(has_runner);
        let is_meant = |spec: &VmSpec| in_effect.as_ref().map_or_else(|| has_runner(spec), |known| known == spec);
        self.known_releases(&id.vm).into_iter().rfind(|release| release.spec.as_ref().is_some_and(is_meant))
    }

    /// Returns the spec that a VM gets when it returns to `release`: that release, with today's operating settings.
    ///
    /// # Errors
    /// Returns the refusal that the request would get.
    pub fn rollback_target(&self, name: &VmName, release: &VmSpec) -> Result<VmSpec, Refusal> {
        let declared = self.vm(name).ok_or_else(|| unknown(name))?.spec;
        // An absent host may run a later release than the restored state shows, and its report would cancel this.
        self.check_none_absent()?;

        // The default of the first setting depends on the release's checks, and the second must fit its replicas.
        let mut target = VmSpec { min_healthy_seconds: release.min_healthy_seconds, ..release.operated_as(&declared) };
        target.min_available = target.min_available.filter(|least| usize::from(*least) < target.runners.len());
        if target.root_volume != declared.root_volume {
            target.volumes = release.volumes;
        }
        Manifest::new([(name.clone(), target.clone())].into())
            .map_err(|InvalidField { path, reason }| Refusal::InvalidVm { path, reason })?;

        for runner in &target.runners {
            if let Some(owner) = self.runners.get(&key_of(runner.as_str())).filter(|owner| *owner != name) {
                return Err(Refusal::RunnerInUse { vm: name.clone(), runner: runner.clone(), owner: owner.clone() });
            }
        }
        Ok(target)
    }

    /// Returns a VM to `release` at a user's request. The job of each replica asks, so a repeat changes nothing.
    pub(in crate::state) fn roll_back_to(
        &mut self,
        name: &VmName,
        release: &VmSpec,
        at: Timestamp,
    ) -> Result<Reply, Refusal> {
        let target = self.rollback_target(name, release)?;
        let vm = self.vm(name).expect("the VM was checked above");
        let rollout = self.rollouts.get(name).cloned();

        if target.is_same_release(&vm.spec) {
            // The declared release needs no rollback, only the end of one.
            if let Some(rollout) = rollout.filter(|rollout| self.can_resume(rollout)) {
                self.request_runners(name, &vm.spec, at);
                if vm.running {
                    self.continue_rollout(name, &vm.spec, rollout, at);
                } else {
                    self.finish_rollout(name);
                }
            }
            return Ok(Reply::Done);
        }
        if rollout.is_some_and(|rollout| rollout.is_going_back() && rollout.last_good == target) {
            return Ok(Reply::Done);
        }

        self.request_runners(name, &target, at);
        self.retry_refused(name);
        let phase = RolloutPhase::RolledBack;
        let rollout = Rollout { last_good: target, started_at: at, phase, reason: String::new(), hold: None };
        if vm.running {
            self.begin_rollback(name, rollout, at);
        } else {
            // No instance has to change, and each starts with the good spec.
            self.record_rollout_event(name, RolloutEvent::RolledBack);
            self.set_rollout(name, rollout);
        }
        Ok(Reply::Done)
    }
}

#[cfg(test)]
mod tests;
