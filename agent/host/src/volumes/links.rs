//! The images that are not in their instance's directory, because it has a link to them or declares an absolute path.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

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
        let paths = runner.map_or_default(|runner| Runner::of(&runner).host_paths());
        LinkPolicy::new(vm_uid, &self.path(&name), &paths)
    }

    /// Returns the links in the instances' directories that would make a start or a backup fail.
    pub fn untrusted_links(&self, run_dir: &RunDir) -> Vec<UntrustedLink> {
        let mut links = Vec::new();
        for instance in self.instances().into_iter().collect::<BTreeSet<_>>() {
            // The VM user matters only for links in other directories.
            let policy = match run_dir.vm(&instance).read() {
                Ok(Some(installed)) => {
                    LinkPolicy::new(0, &installed.work_dir, &Runner::of(&installed.unit.runner).host_paths())
                }
                _ => self.link_policy(&instance, 0),
            };
            links.extend(policy.untrusted_in_directory());
        }
        links
    }

    /// Returns the absolute paths that the instances have declared, or that root's links in their directories lead to.
    pub fn paths_elsewhere(&self) -> Vec<PathBuf> {
        let mut paths = Vec::new();
        for name in self.instances().iter().map(ToString::to_string) {
            let declared = self.read_note(&name).and_then(|note| note.declared).unwrap_or_default();
            paths.extend(declared.into_iter().map(|volume| PathBuf::from(volume.image)));

            let entries = fs::read_dir(self.path(&name)).into_iter().flatten().flatten();
            let links = entries.filter(|entry| entry.metadata().is_ok_and(|file| file.is_symlink() && file.uid() == 0));
            paths.extend(links.filter_map(|link| fs::read_link(link.path()).ok()));
        }
        paths.retain(|path| path.is_absolute() && !path.starts_with("/proc"));
        paths
    }
}
