//! Small files that guests save, such as certificates and host keys. They follow an instance to its next host,
//! and outlive it until a user deletes them.

use std::collections::BTreeMap;

use blixard_model::command::{KEPT_FILES_SINCE, MAX_KEPT_FILES, MAX_SAVED_BYTES, Reply, SavedFiles};
use blixard_model::refusal::Refusal;
use blixard_model::types::{InstanceId, NodeId};

use crate::state::State;

impl State {
    pub fn saved_files(&self) -> &BTreeMap<InstanceId, SavedFiles> {
        &self.saved_files
    }

    pub(in crate::state) fn save_files(
        &mut self,
        node: NodeId,
        id: &InstanceId,
        new: &SavedFiles,
    ) -> Result<Reply, Refusal> {
        if self.placement(id).is_none_or(|placement| placement.node != node) {
            return Err(Refusal::SavedFilesFromOtherNode { instance: id.clone() });
        }
        if new.archive.len() > MAX_SAVED_BYTES {
            return Err(Refusal::SavedFilesTooLarge {
                instance: id.clone(),
                bytes: new.archive.len(),
                max: MAX_SAVED_BYTES,
            });
        }
        let known = self.saved_files.entry(id.clone()).or_default();
        if new.number <= known.number {
            return Err(Refusal::SavedFilesOutdated { instance: id.clone() });
        }
        let archive = if new.refused_bytes > 0 { std::mem::take(&mut known.archive) } else { new.archive.clone() };
        *known = SavedFiles { archive, ..*new };
        self.dirty.saved_files.insert(id.clone());
        Ok(Reply::Done)
    }

    /// Returns the saved files of the instances that have been removed.
    pub fn kept_files(&self) -> impl Iterator<Item = (&InstanceId, &SavedFiles)> {
        self.saved_files.iter().filter(|(id, _)| !self.instances.contains_key(*id))
    }

    /// Returns whether the files of the next instance that is removed would be deleted with it.
    pub fn keeps_too_many_files(&self) -> bool {
        self.saved_files.len() >= MAX_KEPT_FILES && self.kept_files().nth(MAX_KEPT_FILES - 1).is_some()
    }

    /// Keeps the files of an instance that is about to be removed, if there are any and there is room for them.
    pub(in crate::state) fn retain_files(&mut self, id: &InstanceId) {
        let Some(saved) = self.saved_files.get(id) else { return };
        if self.level() < Some(KEPT_FILES_SINCE) || saved.archive.is_empty() || self.keeps_too_many_files() {
            self.forget_files(id);
        }
    }

    /// Deletes the files of a removed instance at a user's request.
    pub(in crate::state) fn delete_saved_files(&mut self, id: &InstanceId) -> Result<Reply, Refusal> {
        if self.instances.contains_key(id) {
            return Err(Refusal::VmExists { vm: id.vm.clone() });
        }
        self.forget_files(id);
        Ok(Reply::Done)
    }

    fn forget_files(&mut self, id: &InstanceId) {
        if self.saved_files.remove(id).is_some() {
            self.dirty.saved_files.insert(id.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use blixard_model::command::{Command, InstancePhase};

    use super::*;
    use crate::state::tests::{Fixture, vm};

    #[test]
    fn a_guests_files_outlive_its_vm_until_they_are_deleted() {
        let mut fixture = Fixture::of_nodes(2);
        fixture.declare(&[("web", vm("web", 1))]);
        fixture.settle();
        let id = "web-0".parse::<InstanceId>().unwrap();
        let node = fixture.node_of("web-0").unwrap();
        let save = |fixture: &mut Fixture, node, number, bytes: usize, refused_bytes| {
            let saved = SavedFiles { number, archive: vec![7; bytes], refused_bytes };
            fixture.propose(Command::SaveFiles { node: NodeId(node), instance: "web-0".parse().unwrap(), saved })
                == Reply::Done
        };
        assert!(!save(&mut fixture, 3 - node, 1, 9, 0), "the instance is not on that node");
        assert!(save(&mut fixture, node, 2, 9, 0));
        assert!(!save(&mut fixture, node, 2, 8, 0) && !save(&mut fixture, node, 3, MAX_SAVED_BYTES + 1, 0));
        assert!(save(&mut fixture, node, 3, 0, 200_000));
        let kept = SavedFiles { number: 3, archive: vec![7; 9], refused_bytes: 200_000 };
        assert_eq!(fixture.state.saved_files().get(&id), Some(&kept));
        // Only the VM's host receives the files.
        let told = |node| fixture.state.assignment(NodeId(node), fixture.index).state().unwrap();
        assert_eq!([told(node), told(3 - node)].map(|state| state.saved_files().len()), [1, 0]);
        fixture.declare(&[]);
        assert_eq!(fixture.state.saved_files().len(), 1, "the instance may still be running");
        let delete = Command::DeleteSavedFiles { instance: id.clone() };
        assert!(fixture.propose(delete.clone()).refusal().is_some());
        fixture.report("web-0", InstancePhase::Stopped);
        assert!(fixture.state.kept_files().eq([(&id, &kept)]));

        let mut declared_again = fixture.clone();
        declared_again.declare(&[("web", vm("web", 1))]);
        assert_eq!(declared_again.state.kept_files().count(), 0);
        assert_eq!(declared_again.state.saved_files().get(&id), Some(&kept));

        assert_eq!(fixture.propose(delete), Reply::Done);
        assert_eq!(fixture.state.saved_files().len(), 0);
    }

    #[test]
    fn the_number_of_kept_archives_is_bounded() {
        let mut state = Fixture::of_nodes(1).state;
        let saved = SavedFiles { number: 1, archive: vec![7], refused_bytes: 0 };
        for number in 0..=MAX_KEPT_FILES {
            assert_eq!(state.keeps_too_many_files(), number == MAX_KEPT_FILES);
            let id: InstanceId = format!("gone-{number}").parse().unwrap();
            state.instances.insert(id.clone(), crate::state::Instance::default());
            state.saved_files.insert(id.clone(), saved.clone());
            state.drop_if_removed(&id);
        }
        assert_eq!(state.kept_files().count(), MAX_KEPT_FILES);
    }
}
