//! The digests from which the cluster learns whether a new runner of a disk image requires a restart.

use blixard_host::runner::Runner;
use blixard_host::systemd::AbsentRunners;
use blixard_model::command::ImageDigests;
use blixard_model::types::StorePath;
use blixard_proto::api as proto;

#[derive(Default)]
pub(super) struct Images {
    /// The present runners of each instance. A store path never changes, so they are read only if this list does.
    examined: Vec<Vec<StorePath>>,
    digests: ImageDigests,
}

impl Images {
    pub async fn digests(&mut self, listed: &[proto::InstanceRunner], absent: &AbsentRunners) -> ImageDigests {
        let present = listed.chunk_by(|one, next| one.instance == next.instance).map(|own| {
            own.iter().filter_map(|one| one.runner.parse().ok()).filter(|runner| !absent.contains_key(runner)).collect()
        });
        let examined: Vec<Vec<StorePath>> = present.collect();
        if examined != self.examined {
            let read = move || Self { digests: examined.iter().flat_map(|own| digests_of(own)).collect(), examined };
            // This fails only if the agent is stopping.
            if let Ok(latest) = tokio::task::spawn_blocking(read).await {
                *self = latest;
            }
        }
        self.digests.clone()
    }
}

/// Returns the digests of all runners of one instance, if any of them is that of a disk image.
fn digests_of(runners: &[StorePath]) -> ImageDigests {
    let digests: Vec<_> = runners.iter().map(|runner| Runner::of(runner).image_digest()).collect();
    if digests.iter().all(Option::is_none) {
        return ImageDigests::new();
    }
    runners.iter().cloned().zip(digests.into_iter().map(Option::unwrap_or_default)).collect()
}
