//! Small files that guests save, such as certificates and host keys. They follow an instance to its next host.

use std::collections::BTreeMap;

use blixard_model::command::{MAX_SAVED_BYTES, Reply, SavedFiles};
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

    pub(in crate::state) fn forget_files(&mut self, id: &InstanceId) {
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
    fn a_guests_files_are_kept_until_its_vm_is_removed() {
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
        fixture.report("web-0", InstancePhase::Stopped);
        assert_eq!(fixture.state.saved_files().len(), 0);
    }
}
