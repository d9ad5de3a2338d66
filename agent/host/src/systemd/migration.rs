//! The units of live migrations: the target's, which waits for a guest, and those whose guests are elsewhere.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use blixard_model::migration::Mobility;
use blixard_model::types::{Attempt, Generation, InstanceId, NodeEpoch, StorePath};
use blixard_model::unit::{IncomingGuest, Observed, VmUnit};

use super::{Systemd, UnitsError, file_error, runners, vm_unit};
use crate::migration::{MigrationHold, held_for};
use crate::nix::NixStore;
use crate::run_dir::{self, InstalledVm};
use crate::runner::Runner;

/// How long a paused hypervisor may take to exit by itself.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

/// The mobility of the installed runners, whose scripts never change.
#[derive(Debug, Default)]
pub(super) struct MobilityCache(Mutex<BTreeMap<StorePath, Mobility>>);

impl MobilityCache {
    pub fn of(&self, observed: &Observed) -> BTreeMap<InstanceId, Mobility> {
        let mut cache = self.0.lock().expect("reading a script does not panic");
        let known = std::mem::take(&mut *cache);
        let mut found = BTreeMap::new();
        for VmUnit { instance, runner, .. } in observed.vms.values().filter_map(|vm| vm.installed.as_ref()) {
            if let Some(mobility) = known.get(runner).copied().or_else(|| Runner::of(runner).mobility()) {
                cache.insert(runner.clone(), mobility);
                found.insert(instance.clone(), mobility);
            }
        }
        found
    }
}

impl<N: NixStore> Systemd<N> {
    pub(super) async fn receive_vm(
        &self,
        vm: &VmUnit,
        epoch: NodeEpoch,
        incoming: &IncomingGuest,
    ) -> Result<(), UnitsError> {
        let instance = vm.instance.clone();
        if *incoming.runner() != vm.runner {
            let booted = VmUnit { runner: incoming.booted.clone(), ..vm.clone() };
            if !runners::is_present(&booted) {
                self.runners.realise(&booted).await?;
            }
            self.runners.add_booted_root(&instance, &booted.runner).await?;
        }
        // A choice from an earlier stay on this host does not apply to the guest that arrives.
        run_dir::remove(&self.run_dir.vm_chosen_runner(&instance)).map_err(file_error(&instance.to_string()))?;
        let written = self.run_dir.vm_hold(&instance).write(&MigrationHold::Incoming(incoming.clone()));
        written.map_err(file_error(&instance.to_string()))?;
        if incoming.has_copy {
            self.with_volumes(move |volumes| volumes.make_way(&instance)).await?;
        }
        self.start_vm(vm, epoch, None).await
    }

    pub(super) async fn discard_vm(&self, instance: &InstanceId, attempt: Attempt) -> Result<(), UnitsError> {
        // The relay may have released the guest since it was observed.
        if held_for(&self.run_dir, instance) != Some(attempt) {
            return Ok(());
        }
        // A kill would be logged as a failure of the unit. It follows in any case.
        if let Ok(Some(InstalledVm { unit: vm, .. })) = self.run_dir.vm(instance).read() {
            _ = tokio::time::timeout(EXIT_TIMEOUT, self.services.terminate(&vm_unit(instance, vm.failover))).await;
        }
        self.power_off_vm(instance, Generation(u64::MAX)).await?;
        let stopped = self.stop_vm(instance).await;
        // The guest has not exited. It may arrive here again, and the record would count as its last exit.
        self.stopped.forget(instance);
        stopped
    }
}
