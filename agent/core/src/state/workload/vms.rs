//! VMs and their owners (the manifest or the CLI), and the propagation of VM changes to instances.

use blixard_model::author::Author;
use blixard_model::command::{Presence, Reply};
use blixard_model::manifest::{InvalidField, MAX_VMS, Manifest, VmSpec};
use blixard_model::refusal::Refusal;
use blixard_model::types::{Generation, Hash, InstanceId, Timestamp, VmName};
use serde::Deserialize;

use super::manifests::KnownConflict;
use crate::state::packed::Packed;
use crate::state::replay::levels::STOP_MANIFEST_VM_SINCE;
use crate::state::{Instance, Owner, State, Vm};

/// Half of the SHA-256 of a runner's path.
pub(in crate::state) type RunnerKey = u128;

/// The leading fields of an encoded [`Vm`] and its spec.
#[derive(Deserialize)]
pub(in crate::state) struct VmHeader<'a> {
    pub owner: Owner,
    pub running: bool,
    #[serde(borrow)]
    pub runners: Vec<&'a str>,
}

impl State {
    /// Decodes only the leading fields of a VM, which suffice for most queries.
    pub(in crate::state) fn vm_header(&self, name: &VmName) -> Option<VmHeader<'_>> {
        self.vms.get(name).map(Packed::header)
    }

    /// Returns the number of declared replicas of a VM.
    pub fn replicas(&self, name: &VmName) -> usize {
        self.vm_header(name).map_or(0, |vm| vm.runners.len())
    }

    /// Returns the number of replicas of a VM that should run.
    pub fn desired_replicas(&self, name: &VmName) -> usize {
        self.vm_header(name).filter(|vm| vm.running).map_or(0, |vm| vm.runners.len())
    }

    /// Returns whether a VM declares this instance.
    pub(in crate::state) fn is_declared(&self, id: &InstanceId) -> bool {
        usize::from(id.replica) < self.replicas(&id.vm)
    }

    /// Returns whether this instance should run.
    pub fn is_desired(&self, id: &InstanceId) -> bool {
        usize::from(id.replica) < self.desired_replicas(&id.vm)
    }

    /// Returns the manifest-owned VMs.
    pub(in crate::state) fn manifest_vms(&self) -> impl Iterator<Item = (&VmName, &Packed<Vm>)> {
        self.vms.iter().filter(|(_, vm)| vm.header::<VmHeader>().owner == Owner::Manifest)
    }

    /// Checks that `manifest` uses no name or runner of a CLI-owned VM.
    ///
    /// # Errors
    /// Returns the first conflict.
    pub fn check_owners(&self, manifest: &Manifest) -> Result<(), Refusal> {
        let is_cli_owned = |name: &VmName| self.vm_header(name).is_some_and(|vm| vm.owner == Owner::Cli);
        for (name, spec) in &manifest.vms {
            if is_cli_owned(name) {
                return Err(Refusal::ManifestNameConflict { vm: name.clone() });
            }
            for runner in &spec.runners {
                if let Some(owner) = self.runners.get(&key_of(runner.as_str())).filter(|owner| is_cli_owned(owner)) {
                    return Err(Refusal::ManifestRunnerConflict {
                        vm: name.clone(),
                        runner: runner.clone(),
                        owner: owner.clone(),
                    });
                }
            }
        }
        Ok(())
    }

    pub(in crate::state) fn put_vm(
        &mut self,
        name: &VmName,
        spec: &VmSpec,
        running: bool,
        must: Option<Presence>,
        author: &Author,
        at: Timestamp,
    ) -> Result<Reply, Refusal> {
        Manifest::new([(name.clone(), spec.clone())].into())
            .map_err(|InvalidField { path, reason }| Refusal::InvalidVm { path, reason })?;
        match (self.vm_header(name), must) {
            (Some(vm), _) if vm.owner == Owner::Manifest => {
                return Err(Refusal::VmOwnedByManifest { vm: name.clone() });
            }
            (Some(_), Some(Presence::Absent)) => {
                return Err(Refusal::VmExists { vm: name.clone() });
            }
            (None, Some(Presence::Present)) => return Err(unknown(name)),
            (None, _) if self.vms.len() >= MAX_VMS => {
                return Err(Refusal::TooManyVms { max: MAX_VMS });
            }
            _ => {}
        }
        let taken = spec.runners.iter().find_map(|runner| {
            let owner = self.runners.get(&key_of(runner.as_str())).filter(|owner| *owner != name)?;
            Some((runner, owner))
        });
        if let Some((runner, owner)) = taken {
            return Err(Refusal::RunnerInUse { vm: name.clone(), runner: runner.clone(), owner: owner.clone() });
        }
        self.record_release(name, Some(spec), author, at);
        let choice = self.request_choice(at);
        self.declare_vm(name, Some(&Vm { owner: Owner::Cli, running, spec: spec.clone() }), choice, at);
        Ok(Reply::Done)
    }

    pub(in crate::state) fn set_vm_running(
        &mut self,
        name: &VmName,
        running: bool,
        at: Timestamp,
    ) -> Result<Reply, Refusal> {
        let vm = self.vm_header(name).ok_or_else(|| unknown(name))?;
        if vm.owner == Owner::Manifest && self.level() < Some(STOP_MANIFEST_VM_SINCE) {
            return Err(Refusal::VmOwnedByManifest { vm: name.clone() });
        }
        if vm.running != running {
            let vm = self.vm(name).map(|vm| Vm { running, ..vm });
            self.set_vm(name, vm.as_ref(), at);
        }
        Ok(Reply::Done)
    }

    pub(in crate::state) fn remove_vm(&mut self, name: &VmName, at: Timestamp) -> Result<Reply, Refusal> {
        if self.vm_header(name).ok_or_else(|| unknown(name))?.owner == Owner::Manifest {
            return Err(Refusal::VmOwnedByManifest { vm: name.clone() });
        }
        self.record_release(name, None, &Author::default(), at);
        self.set_vm(name, None, at);
        Ok(Reply::Done)
    }

    /// Creates, updates or removes a VM. All VM changes go through here. Only that VM's instances are visited.
    pub(in crate::state) fn set_vm(&mut self, name: &VmName, vm: Option<&Vm>, at: Timestamp) {
        let before = match vm {
            Some(vm) => self.vms.insert(name.clone(), Packed::of(vm)),
            None => self.vms.remove(name),
        };
        self.dirty.vms.insert(name.clone());
        self.known_conflict = KnownConflict::default();
        self.index_runners(name, before.as_ref(), vm);

        for id in vm.iter().flat_map(|vm| vm.spec.instances(name)) {
            if !self.instances.contains_key(&id) {
                let generation = self.counters.generation_floor;
                self.instances.insert(id.clone(), Instance::new(generation, None));
                if generation > Generation(0) {
                    self.dirty.instances.insert(id);
                }
            }
        }

        let before = before.as_ref().map(Packed::value);
        if let Some(before) = &before
            && let Some(vm) = vm
        {
            self.review_check_records(name, &before.spec, &vm.spec);
        }
        self.roll_out(name, before.as_ref(), vm, at);
        self.retry_refused(name);

        let own = self.instances_of(name).map(|(id, _)| id);
        for id in own.filter(|id| !self.is_desired(id)).cloned().collect::<Vec<_>>() {
            self.stop_instance(&id, at);
        }
    }

    /// Replaces the runners that a VM had `before` with those of `vm`, in the runner index and its digest.
    fn index_runners(&mut self, name: &VmName, before: Option<&Packed<Vm>>, vm: Option<&Vm>) {
        let digest_before = self.runners_digest;

        let before = before.map(Packed::header::<VmHeader>);
        for runner in before.iter().flat_map(|vm| &vm.runners) {
            let key = key_of(runner);
            // The same manifest may already have reassigned the runner to another VM, whose entry must stay.
            if self.runners.get(&key) == Some(name) {
                self.runners.remove(&key);
                self.runners_digest.toggle(key);
            }
        }

        for runner in vm.iter().flat_map(|vm| &vm.spec.runners) {
            let key = key_of(runner.as_str());
            if self.runners.insert(key, name.clone()).is_none() {
                self.runners_digest.toggle(key);
            }
        }

        self.dirty.runners |= self.runners_digest != digest_before;
    }
}

impl VmHeader<'_> {
    /// Returns the entries of the runner index for this VM.
    pub(in crate::state) fn runner_keys(&self, name: &VmName) -> impl Iterator<Item = (RunnerKey, VmName)> {
        self.runners.iter().map(|runner| (key_of(runner), name.clone()))
    }

    pub(in crate::state) fn replicas(&self) -> impl Iterator<Item = u16> {
        0..u16::try_from(self.runners.len()).unwrap_or(u16::MAX)
    }
}

pub(super) fn key_of(runner: &str) -> RunnerKey {
    Hash::of(runner.as_bytes()).half()
}

pub(in crate::state) fn unknown(name: &VmName) -> Refusal {
    Refusal::VmNotFound { vm: name.clone() }
}
