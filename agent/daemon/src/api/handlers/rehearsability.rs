//! Says in `explain` whether an update of a VM can be rehearsed, and what the VM lacks for that.

use std::collections::BTreeMap;
use std::time::Duration;

use blixard_host::runner::Runner;
use blixard_host::trial::{isolation, view};
use blixard_proto::api as proto;
use tonic::Status;

use crate::api::view::trials::{self, Prerequisites};
use crate::api::{ApiService, in_background};

/// `explain` must also respond on a host whose store hangs.
const READ_TIMEOUT: Duration = Duration::from_secs(1);

impl ApiService {
    /// Adds the explanation to the first instance of each VM. The runners of its replicas differ only in their names.
    pub(crate) async fn explain_rehearsals(&self, instances: &mut [proto::Explained]) -> Result<(), Status> {
        let mut first_of_vm = BTreeMap::new();
        for explained in instances {
            if let Some(proto::Instance { vm, name, .. }) = &explained.instance
                && let Ok(id) = name.parse()
            {
                first_of_vm.entry(vm.clone()).or_insert((id, &mut explained.rehearsal));
            }
        }

        for (id, text) in first_of_vm.into_values() {
            let (known, host) = self.read(|state, own| (trials::prerequisites(state, &id), state.name_of(own.node)))?;
            let Some(known) = known else { continue };
            let described = tokio::time::timeout(READ_TIMEOUT, in_background(move || Ok(describe(known, &host)))).await;
            if let Ok(described) = described {
                *text = described?;
            }
        }
        Ok(())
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
