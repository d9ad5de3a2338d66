//! Decides when and where a backup starts again after a restart or a move of its instance.

use std::num::NonZeroUsize;

use blixard_proto::api as proto;
use blixard_proto::state::InstanceState;

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum JobRetry {
    Here,
    /// A start or stop is in progress, and would interrupt the backup again.
    Later,
    /// The volumes are on this other host.
    On(String),
}

impl JobRetry {
    /// Decides for a job on the host `own`. An instance that is no longer declared has left its volumes there.
    pub fn of(instance: Option<&proto::Instance>, own: &str) -> Self {
        let Some(instance) = instance else { return Self::Here };
        if instance.installing_copy {
            return Self::Later;
        }
        // This does not wait for the start there, because a drained host may be about to reboot.
        if !instance.volumes_host.is_empty() && instance.volumes_host != own {
            return Self::On(instance.volumes_host.clone());
        }
        match instance.state() {
            Some(InstanceState::Starting | InstanceState::Stopping | InstanceState::Suspended) => Self::Later,
            _ => Self::Here,
        }
    }
}

/// Returns the request that replaces the backup `spec` on another host. That would have left `keep` backups, or all.
///
/// Neither this host's `configured_keep` nor a user's consent to its missing mount applies to the other host's target.
pub fn successor(
    spec: &proto::VolumeJobSpec,
    keep: Option<NonZeroUsize>,
    configured_keep: NonZeroUsize,
) -> proto::VolumeJobSpec {
    let keep = match keep {
        None => u32::MAX,
        Some(keep) if keep == configured_keep => 0,
        Some(_) => spec.keep,
    };
    proto::VolumeJobSpec { keep, allow_unmounted: false, follows_move: true, ..spec.clone() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn instance(state: InstanceState, host: &str) -> proto::Instance {
        proto::Instance { state: state.to_string(), volumes_host: host.to_owned(), ..<_>::default() }
    }

    #[test]
    fn an_interrupted_backup_waits_for_a_restart_and_follows_a_move() {
        for (shown, expected) in [
            (instance(InstanceState::Stopping, "alpha"), JobRetry::Later),
            (instance(InstanceState::Starting, "alpha"), JobRetry::Later),
            (instance(InstanceState::Running, "alpha"), JobRetry::Here),
            (instance(InstanceState::Pending, "alpha"), JobRetry::Here),
            (instance(InstanceState::Running, ""), JobRetry::Here),
            (proto::Instance { installing_copy: true, ..instance(InstanceState::Running, "beta") }, JobRetry::Later),
            (instance(InstanceState::Starting, "beta"), JobRetry::On("beta".to_owned())),
        ] {
            assert_eq!(JobRetry::of(Some(&shown), "alpha"), expected, "{shown:?}");
        }
        assert_eq!(JobRetry::of(None, "alpha"), JobRetry::Here);
    }

    #[test]
    fn a_backup_does_not_impose_its_hosts_settings_on_another() {
        for (keep, expected) in [(7_u8, 0), (3, 3), (0, u32::MAX)] {
            let spec = proto::VolumeJobSpec { keep: keep.into(), allow_unmounted: true, ..<_>::default() };
            let next = successor(&spec, NonZeroUsize::new(keep.into()), NonZeroUsize::new(7).unwrap());
            assert_eq!(next, proto::VolumeJobSpec { keep: expected, follows_move: true, ..<_>::default() });
        }
    }
}
