//! Says in `explain` whether an update of a VM can be rehearsed, and what the VM lacks for that.

use std::time::Duration;

use blixard_host::runner::Runner;
use blixard_host::trial::{isolation, view};
use tonic::Status;

use crate::api::middleware::scope::VmScope;
use crate::api::view::trials::{self, Prerequisites};
use crate::api::view::{Rehearsals, named};
use crate::api::{ApiService, in_background};

/// `explain` must also respond on a host whose store hangs.
const READ_TIMEOUT: Duration = Duration::from_secs(1);

impl ApiService {
    /// Describes the rehearsal of each VM that `name` selects within `scope`.
    pub(crate) async fn rehearsals(&self, name: &str, scope: &VmScope) -> Result<Rehearsals, Status> {
        let mut instances: Vec<_> =
            self.read(|state, _| named(state, name).iter().map(|(id, _)| (*id).clone()).collect())?;
        instances.dedup_by(|next, first| next.vm == first.vm);

        let mut rehearsals = Rehearsals::new();
        for id in instances.into_iter().filter(|id| scope.has_vm(id.vm.as_str())) {
            let (known, host) = self.read(|state, own| (trials::prerequisites(state, &id), state.name_of(own.node)))?;
            let Some(known) = known else { continue };
            let described = tokio::time::timeout(READ_TIMEOUT, in_background(move || Ok(describe(known, &host)))).await;
            if let Ok(described) = described {
                rehearsals.insert(id.vm, described?);
            }
        }
        Ok(rehearsals)
    }
}

/// Reads the runner on `host`, which is this one.
fn describe(Prerequisites { runner, has_volumes, mut lacking }: Prerequisites, host: &str) -> String {
    let runner = Runner::of(&runner);
    if runner.is_runnable() {
        lacking.extend(isolation::obstacles(&runner).iter().map(ToString::to_string));
        if has_volumes {
            lacking.extend(view::obstacles_while_running(&runner).into_iter().map(str::to_owned));
        }
    }

    if !lacking.is_empty() {
        format!("an update cannot be rehearsed: {}", lacking.join("; "))
    } else if runner.is_runnable() {
        "an update can be rehearsed".to_owned()
    } else {
        format!("whether an update can be rehearsed is unknown, because {host} lacks its runner")
    }
}
