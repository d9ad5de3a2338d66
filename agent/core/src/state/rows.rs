//! Conversion between the state and the rows of the store, which has one table per kind of object.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use blixard_model::command::NodeInfo;
use blixard_model::format::{self, Unreadable};
use blixard_model::types::{Hash, InstanceId, Level, NodeId, TaskId, TaskName, TokenId, UserName, VmName};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::events::{Event, EventKind, EventLog};
use super::packed::Packed;
use super::workload::vms::{RunnerKey, VmHeader};
use super::{
    Instance, Lease, ManifestRecord, Node, NodeLiveness, PendingManifest, ReleaseRecord, Rollout, State, StateTable,
    Task, Token, Vm,
};

/// A row to write, or to delete if `value` is `None`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RowChange {
    pub table: StateTable,
    pub key: Vec<u8>,
    pub value: Option<Arc<[u8]>>,
}

/// The rows that an entry has modified.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "one flag for each single-row table")]
pub(super) struct Dirty {
    pub cluster: bool,
    /// Whether the set of declared runners has changed. It has no row of its own.
    pub runners: bool,
    /// Whether the addresses, the tunnel or the service report of a host have changed.
    pub endpoints: bool,
    pub counters: bool,
    pub consistency_check: bool,
    pub rolling_reboot: bool,
    pub nodes: BTreeSet<NodeId>,
    pub node_infos: BTreeSet<NodeId>,
    pub node_liveness: BTreeSet<NodeId>,
    pub vms: BTreeSet<VmName>,
    pub instances: BTreeSet<InstanceId>,
    pub tasks: BTreeSet<TaskId>,
    pub manifests: BTreeSet<u64>,
    pub pending_manifests: BTreeSet<NodeId>,
    pub manifest_contents: BTreeSet<Hash>,
    pub manifest_parts: BTreeSet<Hash>,
    pub tokens: BTreeSet<TokenId>,
    pub leases: BTreeSet<NodeId>,
    pub events: BTreeSet<u64>,
    pub retained_volumes: BTreeSet<InstanceId>,
    pub directories: BTreeSet<NodeId>,
    pub rollouts: BTreeSet<VmName>,
    pub previous_specs: BTreeSet<VmName>,
    pub releases: BTreeSet<VmName>,
    pub last_scheduled: BTreeSet<TaskName>,
    pub saved_files: BTreeSet<InstanceId>,
    pub users: BTreeSet<UserName>,
    pub traces: BTreeSet<InstanceId>,
    #[cfg(feature = "next-level")]
    pub upgrade_probes: BTreeSet<NodeId>,
    /// Events that have not been numbered yet, in order.
    pub new_events: Vec<EventKind>,
}

/// A row that cannot be decoded.
#[derive(Debug, thiserror::Error)]
#[error("cannot read row {key:02x?} of table {table}", table = .table.name())]
pub struct RowError {
    pub table: StateTable,
    pub key: Vec<u8>,
    #[source]
    pub why: Unreadable,
}

impl State {
    /// Returns the current contents of the dirty rows.
    pub(super) fn rows(&self, dirty: Dirty) -> Vec<RowChange> {
        let mut changes = Vec::new();
        let mut put = |table, key: Vec<u8>, value: Option<Arc<[u8]>>| changes.push(RowChange { table, key, value });

        if dirty.cluster {
            put(StateTable::Cluster, Vec::new(), row(self.cluster.as_ref()));
        }
        if dirty.counters {
            put(StateTable::Counters, Vec::new(), row(Some(&self.counters)));
        }
        if dirty.consistency_check {
            put(StateTable::Check, Vec::new(), row(self.consistency_check.as_ref()));
        }
        if dirty.rolling_reboot {
            put(StateTable::Reboots, Vec::new(), row(self.rolling_reboot.as_ref()));
        }

        for id in dirty.nodes {
            // A node's info and lease have their own tables, so they are left out of this row.
            let node = self.nodes.get(&id).map(|node| Node { info: None, lease: Lease::default(), ..node.clone() });
            put(StateTable::Nodes, number(id.0), row(node.as_ref()));
        }
        for id in dirty.node_infos {
            let info = self.nodes.get(&id).and_then(|node| node.info.as_ref());
            put(StateTable::Workers, number(id.0), row(info));
        }
        for id in dirty.node_liveness {
            put(StateTable::WorkerStatus, number(id.0), row(self.node_liveness.get(&id)));
        }

        for name in dirty.vms {
            put(StateTable::Vms, text(&name), self.vms.get(&name).map(Packed::bytes));
        }
        for id in dirty.instances {
            // An instance with only default values needs no row, because its VM implies it.
            let instance = self.instances.get(&id).filter(|instance| **instance != Instance::default());
            put(StateTable::Placements, text(&id), row(instance));
        }
        for id in dirty.tasks {
            put(StateTable::Tasks, number(id.0), row(self.tasks.get(&id)));
        }

        for index in dirty.manifests {
            put(StateTable::Manifests, number(index), row(self.manifests.get(&index)));
        }
        for id in dirty.pending_manifests {
            put(StateTable::Held, number(id.0), row(self.pending_manifests.get(&id)));
        }
        for hash in &dirty.manifest_contents {
            put(StateTable::ManifestContents, text(hash), row(self.manifest_contents.by_manifest.get(hash)));
        }
        for hash in &dirty.manifest_parts {
            put(StateTable::ManifestParts, text(hash), self.manifest_contents.parts.get(hash).map(Packed::bytes));
        }

        for id in dirty.tokens {
            put(StateTable::Tokens, number(id.0), row(self.tokens.get(&id)));
        }
        for id in dirty.leases {
            let lease = self.nodes.get(&id).map(|node| node.lease).filter(|lease| *lease != Lease::default());
            put(StateTable::Leases, number(id.0), row(lease.as_ref()));
        }
        for event in dirty.events {
            put(StateTable::Events, number(event), self.events.row(event).map(Packed::bytes));
        }

        for id in dirty.retained_volumes {
            put(StateTable::Kept, text(&id), row(self.retained_volumes.get(&id)));
        }
        for id in dirty.directories {
            put(StateTable::Directories, number(id.0), row(self.directories.get(&id)));
        }

        for name in dirty.rollouts {
            put(StateTable::Rollouts, text(&name), row::<Rollout>(self.rollouts.get(&name)));
        }
        for name in dirty.previous_specs {
            put(StateTable::Earlier, text(&name), self.previous_specs.get(&name).map(Packed::bytes));
        }
        for name in dirty.releases {
            put(StateTable::Releases, text(&name), self.releases.get(&name).map(Packed::bytes));
        }

        for name in dirty.last_scheduled {
            put(StateTable::Occasions, text(&name), row(self.last_scheduled.get(&name)));
        }
        for id in dirty.saved_files {
            put(StateTable::Files, text(&id), row(self.saved_files.get(&id)));
        }
        for name in dirty.users {
            put(StateTable::Users, text(&name), row(self.users.get(&name)));
        }
        for id in dirty.traces {
            put(StateTable::Traces, text(&id), row(self.traces.get(&id)));
        }
        #[cfg(feature = "next-level")]
        for id in dirty.upgrade_probes {
            put(StateTable::Greetings, number(id.0), row(self.upgrade_probes.get(&id)));
        }

        changes
    }

    /// Returns every row of the state.
    pub fn all_rows(&self) -> Vec<RowChange> {
        let mut rows = self.rows(Dirty {
            cluster: self.cluster.is_some(),
            runners: false,
            endpoints: false,
            counters: true,
            consistency_check: self.consistency_check.is_some(),
            rolling_reboot: self.rolling_reboot.is_some(),
            node_infos: self.nodes.iter().filter(|(_, node)| node.info.is_some()).map(|(id, _)| *id).collect(),
            node_liveness: self.node_liveness.keys().copied().collect(),
            nodes: self.nodes.keys().copied().collect(),
            vms: self.vms.keys().cloned().collect(),
            instances: self.instances.keys().cloned().collect(),
            tasks: self.tasks.keys().copied().collect(),
            manifests: self.manifests.keys().copied().collect(),
            pending_manifests: self.pending_manifests.keys().copied().collect(),
            manifest_contents: self.manifest_contents.by_manifest.keys().copied().collect(),
            manifest_parts: self.manifest_contents.parts.keys().copied().collect(),
            tokens: self.tokens.keys().copied().collect(),
            leases: self.nodes.keys().copied().collect(),
            events: self.events.numbers().collect(),
            retained_volumes: self.retained_volumes.keys().cloned().collect(),
            directories: self.directories.keys().copied().collect(),
            rollouts: self.rollouts.keys().cloned().collect(),
            previous_specs: self.previous_specs.keys().cloned().collect(),
            releases: self.releases.keys().cloned().collect(),
            last_scheduled: self.last_scheduled.keys().cloned().collect(),
            saved_files: self.saved_files.keys().cloned().collect(),
            users: self.users.keys().cloned().collect(),
            traces: self.traces.keys().cloned().collect(),
            #[cfg(feature = "next-level")]
            upgrade_probes: self.upgrade_probes.keys().copied().collect(),
            new_events: Vec::new(),
        });
        rows.retain(|change| change.value.is_some());
        rows.push(self.sessions_row());
        rows
    }

    /// Returns the current row of client sessions.
    pub fn sessions_row(&self) -> RowChange {
        RowChange { table: StateTable::Sessions, key: Vec::new(), value: row(Some(&self.sessions)) }
    }

    /// Builds a state from rows in any order.
    ///
    /// # Errors
    /// Returns the first row that cannot be decoded.
    pub fn from_rows(
        rows: impl IntoIterator<Item = (StateTable, impl AsRef<[u8]>, impl AsRef<[u8]>)>,
    ) -> Result<Self, RowError> {
        let mut loader = StateLoader::default();
        rows.into_iter().for_each(|(table, key, value)| loader.add(table, key.as_ref(), value.as_ref()));
        loader.finish()
    }
}

/// Builds a [`State`] incrementally from rows.
///
/// Rows are collected per table and then turned into trees. A B-tree built in bulk is densely packed, whereas one built
/// key by key is half empty.
#[derive(Default)]
pub struct StateLoader {
    state: State,
    nodes: Vec<(NodeId, Node)>,
    node_infos: Vec<(NodeId, NodeInfo)>,
    node_liveness: Vec<(NodeId, NodeLiveness)>,
    vms: Vec<(VmName, Packed<Vm>)>,
    releases: Vec<(VmName, Packed<ReleaseRecord>)>,
    runners: Vec<(RunnerKey, VmName)>,
    instances: Vec<(InstanceId, Instance)>,
    tasks: Vec<(TaskId, Task)>,
    manifests: Vec<(u64, ManifestRecord)>,
    pending_manifests: Vec<(NodeId, PendingManifest)>,
    tokens: Vec<(TokenId, Token)>,
    leases: Vec<(NodeId, Lease)>,
    events: Vec<(u64, Packed<Event>)>,
    error: Option<RowError>,
}

/// Decoding errors are reported by [`StateLoader::finish`].
impl<'a> Extend<(StateTable, &'a [u8], &'a [u8])> for StateLoader {
    fn extend<T: IntoIterator<Item = (StateTable, &'a [u8], &'a [u8])>>(&mut self, rows: T) {
        rows.into_iter().for_each(|(table, key, value)| self.add(table, key, value));
    }
}

impl StateLoader {
    fn add(&mut self, table: StateTable, key: &[u8], value: &[u8]) {
        if let Err(why) = self.decode_row(table, key, value)
            && self.error.is_none()
        {
            self.error = Some(RowError { table, key: key.to_owned(), why });
        }
    }

    fn decode_row(&mut self, table: StateTable, key: &[u8], value: &[u8]) -> Result<(), Unreadable> {
        match table {
            StateTable::Cluster => self.state.cluster = Some(format::decode_row(value)?),
            StateTable::Counters => self.state.counters = format::decode_row(value)?,
            StateTable::Check => self.state.consistency_check = Some(format::decode_row(value)?),
            StateTable::Reboots => self.state.rolling_reboot = Some(format::decode_row(value)?),
            StateTable::Sessions => self.state.sessions = format::decode_row(value)?,
            StateTable::Workers => put(&mut self.node_infos, node_key(key), value)?,
            StateTable::Nodes => put(&mut self.nodes, node_key(key), value)?,
            StateTable::WorkerStatus => put(&mut self.node_liveness, node_key(key), value)?,
            StateTable::Held => put(&mut self.pending_manifests, node_key(key), value)?,
            StateTable::Vms => {
                let name: VmName = text_key(key)?;
                let vm: Packed<Vm> = Packed::from_row(value)?;
                self.runners.extend(vm.header::<VmHeader>().runner_keys(&name));
                self.vms.push((name, vm));
            }
            StateTable::Placements => put(&mut self.instances, text_key(key), value)?,
            StateTable::Tasks => put(&mut self.tasks, number_key(key).map(TaskId), value)?,
            StateTable::Manifests => put(&mut self.manifests, number_key(key), value)?,
            StateTable::Tokens => put(&mut self.tokens, number_key(key).map(TokenId), value)?,
            StateTable::Leases => put(&mut self.leases, node_key(key), value)?,
            StateTable::Events => self.events.push((number_key(key)?, Packed::from_row(value)?)),
            StateTable::Kept => _ = self.state.retained_volumes.insert(text_key(key)?, format::decode_row(value)?),
            StateTable::Directories => _ = self.state.directories.insert(node_key(key)?, format::decode_row(value)?),
            StateTable::Rollouts => _ = self.state.rollouts.insert(text_key(key)?, format::decode_row(value)?),
            StateTable::Earlier => _ = self.state.previous_specs.insert(text_key(key)?, Packed::from_row(value)?),
            StateTable::Releases => self.releases.push((text_key(key)?, Packed::from_row(value)?)),
            StateTable::Occasions => _ = self.state.last_scheduled.insert(text_key(key)?, format::decode_row(value)?),
            StateTable::Files => _ = self.state.saved_files.insert(text_key(key)?, format::decode_row(value)?),
            StateTable::Users => _ = self.state.users.insert(text_key(key)?, format::decode_row(value)?),
            StateTable::Traces => _ = self.state.traces.insert(text_key(key)?, format::decode_row(value)?),
            StateTable::ManifestContents => {
                self.state.manifest_contents.by_manifest.insert(text_key(key)?, format::decode_row(value)?);
            }
            StateTable::ManifestParts => {
                self.state.manifest_contents.parts.insert(text_key(key)?, Packed::from_row(value)?);
            }
            #[cfg(feature = "next-level")]
            StateTable::Greetings => _ = self.state.upgrade_probes.insert(node_key(key)?, format::decode_row(value)?),
        }
        Ok(())
    }

    /// # Errors
    /// Returns the first row that could not be decoded.
    pub fn finish(self) -> Result<State, RowError> {
        let Self { mut state, node_infos, leases, instances, error, .. } = self;
        if let Some(error) = error {
            // At a newer feature level, any row may contain data that this agent does not support.
            let level = state.cluster.as_ref().map(|cluster| cluster.level).filter(|level| *level > Level::NEWEST);
            return Err(RowError { why: level.map_or(error.why, Unreadable::Newer), ..error });
        }

        state.nodes = self.nodes.into_iter().collect();
        state.node_liveness = self.node_liveness.into_iter().collect();
        state.vms = self.vms.into_iter().collect();
        state.releases = self.releases.into_iter().collect();
        state.runners = self.runners.into_iter().collect();
        for key in state.runners.keys() {
            state.runners_digest.toggle(*key);
        }
        state.tasks = self.tasks.into_iter().collect();
        state.manifests = self.manifests.into_iter().collect();
        state.pending_manifests = self.pending_manifests.into_iter().collect();
        state.tokens = self.tokens.into_iter().collect();
        state.events = EventLog::from_rows(self.events);

        for (id, info) in node_infos {
            state.nodes.get_mut(&id).ok_or_else(|| orphan_row_error(StateTable::Workers, id))?.info = Some(info);
        }
        for (id, lease) in leases {
            state.nodes.get_mut(&id).ok_or_else(|| orphan_row_error(StateTable::Leases, id))?.lease = lease;
        }

        state.instances = all_instances(instances, &state);
        state.rebuild_indexes();
        Ok(state)
    }
}

/// Returns all instances: those with rows and those implied by their VMs. Instances share their VM's name allocation.
fn all_instances(mut rows: Vec<(InstanceId, Instance)>, state: &State) -> BTreeMap<InstanceId, Instance> {
    rows.sort_unstable_by(|(one, _), (other, _)| one.cmp(other));
    let mut rows = rows.into_iter().peekable();
    let mut all = Vec::new();
    for (name, vm) in &state.vms {
        let id = |replica| InstanceId { vm: name.clone(), replica };
        all.extend(std::iter::from_fn(|| rows.next_if(|(id, _)| id.vm < *name)));
        for id in vm.header::<VmHeader>().replicas().map(id) {
            let row = rows.next_if(|(row, _)| *row == id);
            all.push((id, row.map_or_default(|(_, instance)| instance)));
        }
        let undeclared = std::iter::from_fn(|| rows.next_if(|(id, _)| id.vm == *name));
        all.extend(undeclared.map(|(row, instance)| (id(row.replica), instance)));
    }
    all.extend(rows);
    all.into_iter().collect()
}

fn row<T: Serialize>(value: Option<&T>) -> Option<Arc<[u8]>> {
    value.map(|value| format::encode_row(value).into())
}

/// Returns the error for a row that refers to an unknown node.
fn orphan_row_error(table: StateTable, node: NodeId) -> RowError {
    RowError { table, key: number(node.0), why: Unreadable::Damaged }
}

fn put<K, V: DeserializeOwned>(
    rows: &mut Vec<(K, V)>,
    key: Result<K, Unreadable>,
    value: &[u8],
) -> Result<(), Unreadable> {
    rows.push((key?, format::decode_row(value)?));
    Ok(())
}

/// Encodes a key as big-endian, so that the table sorts numerically.
fn number(id: u64) -> Vec<u8> {
    id.to_be_bytes().to_vec()
}

fn text(id: &impl std::fmt::Display) -> Vec<u8> {
    id.to_string().into_bytes()
}

fn number_key(key: &[u8]) -> Result<u64, Unreadable> {
    key.try_into().map(u64::from_be_bytes).map_err(|_| Unreadable::Damaged)
}

fn node_key(key: &[u8]) -> Result<NodeId, Unreadable> {
    number_key(key).map(NodeId)
}

fn text_key<T: std::str::FromStr>(key: &[u8]) -> Result<T, Unreadable> {
    let text = std::str::from_utf8(key).ok().and_then(|text| text.parse().ok());
    text.ok_or(Unreadable::Damaged)
}
