//! The identity of a release: the runners, resources, host requirements and checks of a VM.
//!
//! The other fields of a spec say how the VM is operated. They cannot fix a release that has failed.

use super::VmSpec;

impl VmSpec {
    /// Returns this release with the operating settings of `other`.
    #[must_use]
    pub fn operated_as(&self, other: &Self) -> Self {
        Self {
            restart: other.restart,
            failover: other.failover,
            priority: other.priority,
            min_available: other.min_available,
            min_healthy_seconds: other.min_healthy_seconds,
            update_policy: other.update_policy,
            stop_timeout_seconds: other.stop_timeout_seconds,
            probation_seconds: other.probation_seconds,
            volumes: other.volumes,
            migration: other.migration,
            placement: other.placement.clone(),
            ..self.clone()
        }
    }

    /// Returns whether `other` differs only in operating settings and in the number of replicas.
    pub fn is_same_release(&self, other: &Self) -> bool {
        self.runners.iter().zip(&other.runners).all(|(own, other)| own == other)
            && Self { runners: other.runners.clone(), ..self.operated_as(other) } == *other
    }
}
