//! Conversion between the state and the rows of the store, which has one table per kind of object.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::events::{Event, Events, Happening};
use super::packed::Packed;
use super::workload::vms::{Head, RunnerKey};
use super::{HeadRecord, HeldManifest, Instance, Lease, Node, Rollout, State, Table, Task, Token, Vm, WorkerStatus};
use crate::command::Worker;
use crate::format::{self, Unreadable};
use crate::types::{InstanceId, Level, NodeId, TaskId, TaskName, TokenId, UserName, VmName};

/// A row to write, or to delete if `value` is `None`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Change {
    pub table: Table,
    pub key: Vec<u8>,
    pub value: Option<Arc<[u8]>>,
}

/// The rows that an entry has modified.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "each stands for a table of one row")]
pub(super) struct Dirty {
    pub cluster: bool,
    pub counters: bool,
    pub check: bool,
    pub reboots: bool,
    pub nodes: BTreeSet<NodeId>,
    pub workers: BTreeSet<NodeId>,
    pub worker_status: BTreeSet<NodeId>,
    pub vms: BTreeSet<VmName>,
    pub instances: BTreeSet<InstanceId>,
    pub tasks: BTreeSet<TaskId>,
    pub manifests: BTreeSet<u64>,
    pub held: BTreeSet<NodeId>,
    pub tokens: BTreeSet<TokenId>,
    pub leases: BTreeSet<NodeId>,
    pub events: BTreeSet<u64>,
    pub kept: BTreeSet<InstanceId>,
    pub directories: BTreeSet<NodeId>,
    pub rollouts: BTreeSet<VmName>,
    pub earlier: BTreeSet<VmName>,
    pub occasions: BTreeSet<TaskName>,
    pub files: BTreeSet<InstanceId>,
    pub users: BTreeSet<UserName>,
    pub traces: BTreeSet<InstanceId>,
    #[cfg(feature = "next-level")]
    pub greetings: BTreeSet<NodeId>,
    /// Events that have not been numbered yet, in order.
    pub happened: Vec<Happening>,
}

/// A row that cannot be decoded.
#[derive(Debug, thiserror::Error)]
#[error("the row {key:02x?} of table {table} can't be read", table = .table.name())]
pub struct RowError {
    pub table: Table,
    pub key: Vec<u8>,
    #[source]
    pub why: Unreadable,
}

impl State {
    /// Returns the current contents of the dirty rows.
    pub(super) fn rows(&self, dirty: Dirty) -> Vec<Change> {
        let mut changes = Vec::new();
        let mut put = |table, key: Vec<u8>, value: Option<Arc<[u8]>>| changes.push(Change { table, key, value });
        if dirty.cluster {
            put(Table::Cluster, Vec::new(), row(self.cluster.as_ref()));
        }
        if dirty.counters {
            put(Table::Counters, Vec::new(), row(Some(&self.counters)));
        }
        if dirty.check {
            put(Table::Check, Vec::new(), row(self.check.as_ref()));
        }
        if dirty.reboots {
            put(Table::Reboots, Vec::new(), row(self.reboots.as_ref()));
        }
        for id in dirty.nodes {
            let node = self.nodes.get(&id).map(|node| Node { worker: None, lease: Lease::default(), ..node.clone() });
            put(Table::Nodes, number(id.0), row(node.as_ref()));
        }
        for id in dirty.workers {
            let worker = self.nodes.get(&id).and_then(|node| node.worker.as_ref());
            put(Table::Workers, number(id.0), row(worker));
        }
        for id in dirty.worker_status {
            put(Table::WorkerStatus, number(id.0), row(self.worker_status.get(&id)));
        }
        for name in dirty.vms {
            put(Table::Vms, text(&name), self.vms.get(&name).map(Packed::bytes));
        }
        for id in dirty.instances {
            let instance = self.instances.get(&id).filter(|instance| **instance != Instance::default());
            put(Table::Placements, text(&id), row(instance));
        }
        for id in dirty.tasks {
            put(Table::Tasks, number(id.0), row(self.tasks.get(&id)));
        }
        for index in dirty.manifests {
            put(Table::Manifests, number(index), row(self.manifests.get(&index)));
        }
        dirty.held.iter().for_each(|id| put(Table::Held, number(id.0), row(self.held.get(id))));
        for id in dirty.tokens {
            put(Table::Tokens, number(id.0), row(self.tokens.get(&id)));
        }
        for id in dirty.leases {
            let lease = self.nodes.get(&id).map(|node| node.lease).filter(|lease| *lease != Lease::default());
            put(Table::Leases, number(id.0), row(lease.as_ref()));
        }
        for event in dirty.events {
            put(Table::Events, number(event), self.events.row(event).map(Packed::bytes));
        }
        dirty.kept.iter().for_each(|id| put(Table::Kept, text(id), row(self.kept.get(id))));
        for id in dirty.directories {
            put(Table::Directories, number(id.0), row(self.directories.get(&id)));
        }
        for name in dirty.rollouts {
            put(Table::Rollouts, text(&name), row::<Rollout>(self.rollouts.get(&name)));
        }
        let earlier = |name: &VmName| self.earlier.get(name).map(Packed::bytes);
        dirty.earlier.iter().for_each(|name| put(Table::Earlier, text(name), earlier(name)));
        dirty.occasions.iter().for_each(|name| put(Table::Occasions, text(name), row(self.occasions.get(name))));
        dirty.files.iter().for_each(|id| put(Table::Files, text(id), row(self.files.get(id))));
        dirty.users.iter().for_each(|name| put(Table::Users, text(name), row(self.users.get(name))));
        dirty.traces.iter().for_each(|id| put(Table::Traces, text(id), row(self.traces.get(id))));
        #[cfg(feature = "next-level")]
        for id in dirty.greetings {
            put(Table::Greetings, number(id.0), row(self.greetings.get(&id)));
        }
        changes
    }

    /// Returns every row of the state.
    pub fn all_rows(&self) -> Vec<Change> {
        let mut rows = self.rows(Dirty {
            cluster: self.cluster.is_some(),
            counters: true,
            check: self.check.is_some(),
            reboots: self.reboots.is_some(),
            workers: self.nodes.iter().filter(|(_, node)| node.worker.is_some()).map(|(id, _)| *id).collect(),
            worker_status: self.worker_status.keys().copied().collect(),
            nodes: self.nodes.keys().copied().collect(),
            vms: self.vms.keys().cloned().collect(),
            instances: self.instances.keys().cloned().collect(),
            tasks: self.tasks.keys().copied().collect(),
            manifests: self.manifests.keys().copied().collect(),
            held: self.held.keys().copied().collect(),
            tokens: self.tokens.keys().copied().collect(),
            leases: self.nodes.keys().copied().collect(),
            events: self.events.numbers().collect(),
            kept: self.kept.keys().cloned().collect(),
            directories: self.directories.keys().copied().collect(),
            rollouts: self.rollouts.keys().cloned().collect(),
            earlier: self.earlier.keys().cloned().collect(),
            occasions: self.occasions.keys().cloned().collect(),
            files: self.files.keys().cloned().collect(),
            users: self.users.keys().cloned().collect(),
            traces: self.traces.keys().cloned().collect(),
            #[cfg(feature = "next-level")]
            greetings: self.greetings.keys().copied().collect(),
            happened: Vec::new(),
        });
        rows.retain(|change| change.value.is_some());
        rows.push(self.sessions_row());
        rows
    }

    /// Returns the current row of client sessions.
    pub fn sessions_row(&self) -> Change {
        Change { table: Table::Sessions, key: Vec::new(), value: row(Some(&self.sessions)) }
    }

    /// Builds a state from rows in any order.
    ///
    /// # Errors
    /// Returns the first row that cannot be decoded.
    pub fn from_rows(
        rows: impl IntoIterator<Item = (Table, impl AsRef<[u8]>, impl AsRef<[u8]>)>,
    ) -> Result<Self, RowError> {
        let mut loading = Loading::default();
        rows.into_iter().for_each(|(table, key, value)| loading.add(table, key.as_ref(), value.as_ref()));
        loading.finish()
    }
}

/// Builds a [`State`] incrementally from rows.
///
/// Rows are collected per table and then turned into trees. A B-tree built in bulk is densely packed, whereas one built
/// key by key is half empty.
#[derive(Default)]
pub struct Loading {
    state: State,
    nodes: Vec<(NodeId, Node)>,
    workers: Vec<(NodeId, Worker)>,
    worker_status: Vec<(NodeId, WorkerStatus)>,
    vms: Vec<(VmName, Packed<Vm>)>,
    runners: Vec<(RunnerKey, VmName)>,
    instances: Vec<(InstanceId, Instance)>,
    tasks: Vec<(TaskId, Task)>,
    manifests: Vec<(u64, HeadRecord)>,
    held: Vec<(NodeId, HeldManifest)>,
    tokens: Vec<(TokenId, Token)>,
    leases: Vec<(NodeId, Lease)>,
    events: Vec<(u64, Packed<Event>)>,
    wrong: Option<RowError>,
}

/// Decoding errors are reported by [`StateLoader::finish`].
impl<'a> Extend<(Table, &'a [u8], &'a [u8])> for Loading {
    fn extend<T: IntoIterator<Item = (Table, &'a [u8], &'a [u8])>>(&mut self, rows: T) {
        rows.into_iter().for_each(|(table, key, value)| self.add(table, key, value));
    }
}

impl Loading {
    fn add(&mut self, table: Table, key: &[u8], value: &[u8]) {
        if let Err(why) = self.take(table, key, value)
            && self.wrong.is_none()
        {
            self.wrong = Some(RowError { table, key: key.to_owned(), why });
        }
    }

    fn take(&mut self, table: Table, key: &[u8], value: &[u8]) -> Result<(), Unreadable> {
        match table {
            Table::Cluster => self.state.cluster = Some(format::read_row(value)?),
            Table::Counters => self.state.counters = format::read_row(value)?,
            Table::Check => self.state.check = Some(format::read_row(value)?),
            Table::Reboots => self.state.reboots = Some(format::read_row(value)?),
            Table::Sessions => self.state.sessions = format::read_row(value)?,
            Table::Workers => put(&mut self.workers, node_key(key), value)?,
            Table::Nodes => put(&mut self.nodes, node_key(key), value)?,
            Table::WorkerStatus => put(&mut self.worker_status, node_key(key), value)?,
            Table::Held => put(&mut self.held, node_key(key), value)?,
            Table::Vms => {
                let (name, vm): (VmName, Packed<Vm>) = (text_key(key)?, Packed::read(value)?);
                self.runners.extend(vm.head::<Head>().owned_by(&name));
                self.vms.push((name, vm));
            }
            Table::Placements => put(&mut self.instances, text_key(key), value)?,
            Table::Tasks => put(&mut self.tasks, number_key(key).map(TaskId), value)?,
            Table::Manifests => put(&mut self.manifests, number_key(key), value)?,
            Table::Tokens => put(&mut self.tokens, number_key(key).map(TokenId), value)?,
            Table::Leases => put(&mut self.leases, node_key(key), value)?,
            Table::Events => self.events.push((number_key(key)?, Packed::read(value)?)),
            Table::Kept => _ = self.state.kept.insert(text_key(key)?, format::read_row(value)?),
            Table::Directories => _ = self.state.directories.insert(node_key(key)?, format::read_row(value)?),
            Table::Rollouts => _ = self.state.rollouts.insert(text_key(key)?, format::read_row(value)?),
            Table::Earlier => _ = self.state.earlier.insert(text_key(key)?, Packed::read(value)?),
            Table::Occasions => _ = self.state.occasions.insert(text_key(key)?, format::read_row(value)?),
            Table::Files => _ = self.state.files.insert(text_key(key)?, format::read_row(value)?),
            Table::Users => _ = self.state.users.insert(text_key(key)?, format::read_row(value)?),
            Table::Traces => _ = self.state.traces.insert(text_key(key)?, format::read_row(value)?),
            #[cfg(feature = "next-level")]
            Table::Greetings => _ = self.state.greetings.insert(node_key(key)?, format::read_row(value)?),
        }
        Ok(())
    }

    /// # Errors
    /// Returns the first row that could not be decoded.
    pub fn finish(self) -> Result<State, RowError> {
        let Self { mut state, workers, leases, instances, wrong, .. } = self;
        if let Some(wrong) = wrong {
            // At a newer feature level, any row may contain data that this agent does not support.
            let level = state.cluster.as_ref().map(|cluster| cluster.level).filter(|level| *level > Level::NEWEST);
            return Err(RowError { why: level.map_or(wrong.why, Unreadable::Newer), ..wrong });
        }
        state.nodes = self.nodes.into_iter().collect();
        state.worker_status = self.worker_status.into_iter().collect();
        state.vms = self.vms.into_iter().collect();
        state.runners = self.runners.into_iter().collect();
        state.tasks = self.tasks.into_iter().collect();
        state.manifests = self.manifests.into_iter().collect();
        state.held = self.held.into_iter().collect();
        state.tokens = self.tokens.into_iter().collect();
        state.events = Events::of(self.events);
        for (id, worker) in workers {
            state.nodes.get_mut(&id).ok_or_else(|| of_nobody(Table::Workers, id))?.worker = Some(worker);
        }
        for (id, lease) in leases {
            state.nodes.get_mut(&id).ok_or_else(|| of_nobody(Table::Leases, id))?.lease = lease;
        }
        state.instances = whole(instances, &state);
        state.index_all();
        Ok(state)
    }
}

/// Returns all instances: those with rows and those implied by their VMs. Instances share their VM's name allocation.
fn whole(mut rows: Vec<(InstanceId, Instance)>, state: &State) -> BTreeMap<InstanceId, Instance> {
    rows.sort_unstable_by(|(one, _), (other, _)| one.cmp(other));
    let (mut rows, mut all) = (rows.into_iter().peekable(), Vec::new());
    for (name, vm) in &state.vms {
        let id = |replica| InstanceId { vm: name.clone(), replica };
        all.extend(std::iter::from_fn(|| rows.next_if(|(id, _)| id.vm < *name)));
        for id in vm.head::<Head>().replicas().map(id) {
            let row = rows.next_if(|(row, _)| *row == id);
            all.push((id, row.map(|(_, instance)| instance).unwrap_or_default()));
        }
        let going = std::iter::from_fn(|| rows.next_if(|(id, _)| id.vm == *name));
        all.extend(going.map(|(row, instance)| (id(row.replica), instance)));
    }
    all.extend(rows);
    all.into_iter().collect()
}

fn row<T: Serialize>(value: Option<&T>) -> Option<Arc<[u8]>> {
    value.map(|value| format::row(value).into())
}

/// Returns the error for a row that refers to an unknown node.
fn of_nobody(table: Table, node: NodeId) -> RowError {
    RowError { table, key: number(node.0), why: Unreadable::Damaged }
}

fn put<K, V: DeserializeOwned>(
    rows: &mut Vec<(K, V)>,
    key: Result<K, Unreadable>,
    value: &[u8],
) -> Result<(), Unreadable> {
    rows.push((key?, format::read_row(value)?));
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
