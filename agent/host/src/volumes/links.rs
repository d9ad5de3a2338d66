//! The links in the instances' directories, which may lead to images elsewhere.

use std::collections::BTreeSet;

use blixard_model::types::InstanceId;

use super::VolumeDir;
use crate::confinement::links::{LinkPolicy, UntrustedLink};
use crate::run_dir::RunDir;
use crate::runner::Runner;

impl VolumeDir {
    /// Returns which links may be followed for an instance, according to the runner that has last used its volumes.
    pub fn link_policy(&self, instance: &InstanceId, vm_uid: u32) -> LinkPolicy {
        let name = instance.to_string();
        let runner = self.read_note(&name).and_then(|note| note.runner);
        let paths = runner.map_or_default(|runner| Runner::of(&runner).host_paths_for(&instance.vm));
        LinkPolicy::new(vm_uid, &self.path(&name), &paths)
    }

    /// Returns the links in the instances' directories that would make a start or a backup fail.
    pub fn untrusted_links(&self, run_dir: &RunDir) -> Vec<UntrustedLink> {
        let mut links = Vec::new();
        for instance in self.instances().into_iter().collect::<BTreeSet<_>>() {
            // The VM user matters only for links in other directories.
            let policy = match run_dir.vm(&instance).read() {
                Ok(Some(installed)) => LinkPolicy::new(
                    0,
                    &installed.work_dir,
                    &Runner::of(&installed.unit.runner).host_paths_for(&instance.vm),
                ),
                _ => self.link_policy(&instance, 0),
            };
            links.extend(policy.untrusted_in_directory());
        }
        links
    }
}
