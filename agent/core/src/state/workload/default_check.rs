//! Whether the default check decides an instance's readiness.
//!
//! Users do not choose this check, and it examines every unit, so a guest that works may never pass it. The invariants are:
//!
//! 1. The check is advisory for a release whose predecessor had not passed it. The guest then counts as one without a
//!    check, so the check neither fails its update, nor delays a drain, nor removes it from its service.
//! 2. An advisory check becomes binding once the guest has passed it for `minHealthySeconds`, but not during the update
//!    to the release that passed.
//! 3. A check that has been passed stays binding for as long as the VM keeps it.
//! 4. The check of a new VM is binding, unless a host cannot log in to its guest before any replica has passed.

use blixard_model::command::{CHECK_FINDINGS_SINCE, InstancePhase};
use blixard_model::manifest::VmSpec;
use blixard_model::types::{HealthCheck, InstanceId, Timestamp, VmName};
use serde::{Deserialize, Serialize};

use crate::state::{Instance, Placement, RolloutPhase, State};

/// What an instance has shown about the default check.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum CheckRecord {
    /// No pass is known. The check is binding, because the VM had it from its first start.
    #[default]
    Untried,
    Passed,
    /// A failure of the check is only reported.
    Advisory {
        passing_since: Option<Timestamp>,
    },
}

impl CheckRecord {
    const ADVISORY: Self = Self::Advisory { passing_since: None };

    /// Returns the record for a new placement, whose guest has yet to be checked.
    pub(super) const fn after_placement(self) -> Self {
        match self {
            Self::Advisory { .. } => Self::ADVISORY,
            Self::Untried | Self::Passed => self,
        }
    }
}

impl Placement {
    pub fn has_default_check(&self) -> bool {
        self.unit.ready.as_ref().is_some_and(HealthCheck::is_default)
    }

    pub(super) fn passes_default_check(&self) -> bool {
        self.has_default_check() && self.phase == InstancePhase::Running && self.finding.is_none()
    }

    /// Returns whether the guest has finished booting, and fails a default check that is binding.
    fn fails_default_check(&self) -> bool {
        self.has_default_check() && (self.phase == InstancePhase::Unready || self.finding.is_some())
    }
}

impl Instance {
    /// Returns whether the instance is placed with the default check, and counts as running even if that fails.
    pub fn has_advisory_check(&self) -> bool {
        matches!(self.check_record(), CheckRecord::Advisory { .. })
            && self.placement.as_deref().is_some_and(Placement::has_default_check)
    }

    /// Returns whether the instance has passed the default check, or passes it now.
    fn has_passed_default_check(&self) -> bool {
        self.check_record() == CheckRecord::Passed
            || self.placement.as_deref().is_some_and(Placement::passes_default_check)
    }
}

impl State {
    /// Updates the record of an instance after its host's report. `was_passing` is whether it passed before the report.
    pub(super) fn record_check_result(&mut self, id: &InstanceId, was_passing: bool, at: Timestamp) {
        if self.level() < Some(CHECK_FINDINGS_SINCE) {
            return;
        }
        let instance = &self.instances[id];
        let is_passing = instance.placement.as_deref().is_some_and(Placement::passes_default_check);
        let is_ignored = instance.placement.as_deref().and_then(Placement::ignored_check_failure).is_some();

        let next = match instance.check_record() {
            CheckRecord::Untried if was_passing || is_passing => return self.record_first_pass(&id.vm),
            CheckRecord::Untried if is_ignored => CheckRecord::ADVISORY,
            CheckRecord::Advisory { passing_since: None } if is_passing => {
                CheckRecord::Advisory { passing_since: Some(at) }
            }
            CheckRecord::Advisory { passing_since: Some(_) } if !is_passing => self.record_after_pass(id, at),
            _ => return,
        };
        self.update_instance(id, |extras| extras.check_record = next);
    }

    /// Records that a VM's guest can pass the check. A replica that its host cannot log in to is then faulty.
    fn record_first_pass(&mut self, name: &VmName) {
        let untried = self.instances_of(name).filter(|(_, instance)| instance.check_record() == CheckRecord::Untried);
        for id in untried.map(|(id, _)| id.clone()).collect::<Vec<_>>() {
            self.update_instance(&id, |extras| extras.check_record = CheckRecord::Passed);
        }
    }

    /// Returns the record of an instance whose guest stops passing the check at `at`, or has stopped.
    pub(super) fn record_after_pass(&self, id: &InstanceId, at: Timestamp) -> CheckRecord {
        let record = self.instances[id].check_record();
        let CheckRecord::Advisory { passing_since: Some(since) } = record else { return record };

        // A service that crashes soon after its start lets the check pass for a moment.
        let has_lasted = self.vm(&id.vm).is_some_and(|vm| at.0.saturating_sub(since.0) >= vm.spec.min_healthy_ms());
        let is_updating = self
            .rollout(&id.vm)
            .is_some_and(|rollout| matches!(rollout.phase, RolloutPhase::Progressing | RolloutPhase::Probation));
        if has_lasted && !is_updating { CheckRecord::Passed } else { CheckRecord::ADVISORY }
    }

    /// Decides for each instance whether the check is binding, when a VM's spec changes from `before` to `spec`.
    pub(super) fn review_check_records(&mut self, name: &VmName, before: &VmSpec, spec: &VmSpec) {
        if self.level() < Some(CHECK_FINDINGS_SINCE) || !spec.has_default_check() {
            return;
        }
        let is_new_release = !before.is_same_release(spec);
        let own = || self.instances_of(name).map(|(_, instance)| instance);
        let has_only_failed = !own().any(Instance::has_passed_default_check)
            && own().any(|instance| instance.placement.as_deref().is_some_and(Placement::fails_default_check));

        let mut records: Vec<(InstanceId, CheckRecord)> = Vec::new();
        for (id, instance) in self.instances_of(name) {
            let is_added = usize::from(id.replica) >= before.runners.len();
            let record = match records.first() {
                _ if !before.has_default_check() => CheckRecord::ADVISORY,
                Some((_, first)) if is_added => first.after_placement(),
                _ if is_new_release && instance.has_passed_default_check() => CheckRecord::Passed,
                _ if is_new_release && has_only_failed => CheckRecord::ADVISORY,
                _ => instance.check_record(),
            };
            records.push((id.clone(), record));
        }

        for (id, record) in records {
            self.update_instance(&id, |extras| extras.check_record = record);
        }
    }
}

#[cfg(test)]
mod tests;
