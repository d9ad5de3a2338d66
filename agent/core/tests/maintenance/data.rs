//! The data of instances: the history that hosts store with it, and the releases that have really written it.

use std::collections::BTreeMap;

use blixard_model::command::VolumeDirectory;
use blixard_model::runner_history::RunnerHistory;
use blixard_model::types::{Generation, InstanceId, NodeId, StorePath, VmName};

use super::invariants::{Invariant, vm_index};
use super::releases::{Storage, data_directory};
use super::requests::{Cause, Requests};

/// The volumes of one instance on one host, or its directory on shared storage.
#[derive(Clone, Debug, Default)]
pub struct Data {
    /// What hosts have stored. The checks never read it.
    pub history: Option<RunnerHistory>,
    /// The generation that created the volumes, once they exist.
    pub since: Option<Generation>,
    writes: Option<Writes>,
}

/// What has really happened to some data.
#[derive(Clone, Debug)]
struct Writes {
    last: StorePath,
    earlier: Vec<StorePath>,
    /// The position of the request after the one that explains why `last` has run.
    next_request: usize,
}

impl Data {
    pub fn last_writer(&self) -> Option<&StorePath> {
        self.writes.as_ref().map(|writes| &writes.last)
    }

    /// Checks that `runner` may write the data, and returns the position of the earliest request that lets it.
    ///
    /// The releases that write some data must follow the order of the requests, so an old request permits nothing.
    pub fn permit(&self, id: &InstanceId, runner: &StorePath, requests: &Requests) -> Result<usize, Invariant> {
        let Some(Writes { last, earlier, next_request }) = &self.writes else {
            return requests.first(0, id, runner, Cause::is_choice).ok_or(Invariant::ForwardOnly);
        };
        if last == runner {
            return Ok(next_request - 1);
        }

        let counts = if earlier.contains(runner) { Cause::is_asked } else { Cause::is_choice };
        let request = requests.first(*next_request, id, runner, counts).ok_or(Invariant::ForwardOnly)?;

        // A rollback needs no further command, although it leaves the newer directory behind.
        let age = |runner| requests.first(0, id, runner, Cause::is_choice);
        let is_rollback = earlier.contains(runner) || age(runner) < age(last);
        if !is_rollback && data_directory(last) != data_directory(runner) {
            requests.first(*next_request, id, runner, Cause::is_by_hand).ok_or(Invariant::KeepsDirectories)?;
        }
        Ok(request)
    }

    /// Records that `runner` runs on the data because of the request at position `request`. Returns whether the data
    /// has thereby returned to an earlier runner.
    pub fn write(&mut self, runner: &StorePath, request: usize) -> bool {
        let mut earlier = Vec::new();
        if let Some(before) = self.writes.take() {
            earlier = before.earlier;
            earlier.push(before.last);
        }
        let has_returned = earlier.last() != Some(runner) && earlier.contains(runner);
        earlier.retain(|left| left != runner);
        self.writes = Some(Writes { last: runner.clone(), earlier, next_request: request + 1 });
        has_returned
    }

    /// Replaces the contents with a backup. Whoever does that accepts any release on them.
    pub fn restore(&mut self) {
        self.history = None;
        self.writes = None;
    }
}

/// The data of all instances. That on shared storage has no host.
#[derive(Clone)]
pub struct Disks {
    storage: [Storage; 2],
    data: BTreeMap<(InstanceId, Option<NodeId>), Data>,
}

impl Disks {
    pub fn new(storage: [Storage; 2]) -> Self {
        Self { storage, data: BTreeMap::new() }
    }

    /// Returns the data that an instance uses on `node`, unless its VM is stateless.
    pub fn open(&mut self, id: &InstanceId, node: NodeId) -> Option<&mut Data> {
        let host = match self.storage[vm_index(&id.vm)] {
            Storage::None => return None,
            Storage::Volumes => Some(node),
            Storage::Shared => None,
        };
        Some(self.data.entry((id.clone(), host)).or_default())
    }

    /// Like [`Self::open`], if the instance has used that data before.
    pub fn find(&self, id: &InstanceId, node: NodeId) -> Option<&Data> {
        self.visible_on(node).find_map(|(owner, data)| (owner == id).then_some(data))
    }

    fn visible_on(&self, node: NodeId) -> impl Iterator<Item = (&InstanceId, &Data)> {
        let visible = self.data.iter().filter(move |((_, host), _)| host.is_none_or(|host| host == node));
        visible.map(|((id, _), data)| (id, data))
    }

    /// Returns the runners that have last written any data of a VM.
    pub fn last_writers(&self, vm: &VmName) -> impl Iterator<Item = &StorePath> {
        self.data.iter().filter(move |((id, _), _)| id.vm == *vm).filter_map(|(_, data)| data.last_writer())
    }

    /// Returns the volume directories that `node` finds on its disk.
    pub fn directories_on(&self, node: NodeId) -> Vec<VolumeDirectory> {
        let directory = |(id, data): (&InstanceId, &Data)| {
            Some(VolumeDirectory { name: id.to_string(), since: data.since?, ..VolumeDirectory::default() })
        };
        self.visible_on(node).filter_map(directory).collect()
    }

    pub fn restore(&mut self, id: &InstanceId) {
        self.data.iter_mut().filter(|((owner, _), _)| owner == id).for_each(|(_, data)| data.restore());
    }
}
