//! The shapes of what verbs print with `--json`. They are stable: fields are added, never renamed or removed.

use std::collections::BTreeMap;

use blixard_proto::api as proto;
use serde::Serialize;

use crate::output::usage::Uses;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Status {
    /// No problems.
    healthy: bool,
    /// One line each.
    problems: Vec<String>,
    cluster: Cluster,
    nodes: Vec<Node>,
    vms: Vec<Vm>,
    held: Vec<Held>,
    /// The VMs whose instances haven't all taken their newest declaration.
    updates: Vec<Update>,
    /// The hosts that are to reboot, one after the other; null where there are none.
    reboots: Option<Reboots>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Reboots {
    /// The node that is being emptied, or whose host reboots; null between two.
    now: Option<String>,
    left: Vec<String>,
    halted: bool,
    /// Why the next one waits, or why they have halted; null while one is on its way.
    reason: Option<String>,
}

impl From<proto::Reboots> for Reboots {
    fn from(proto::Reboots { now, left, reason, halted }: proto::Reboots) -> Self {
        Self { now: some(now), left, halted, reason: some(reason) }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Update {
    vm: String,
    /// waiting, on-restart, going, halted, returning or returned.
    state: String,
    replicas: u32,
    ready: u32,
    /// Unix time in milliseconds.
    since: u64,
    /// Why it has halted or goes back; null where nothing is wrong.
    reason: Option<String>,
}

impl From<proto::Rollout> for Update {
    fn from(proto::Rollout { vm, state, replicas, ready, since, reason }: proto::Rollout) -> Self {
        Self { vm, state, replicas, ready, since, reason: some(reason) }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Cluster {
    id: String,
    /// A node's name; null when none is known.
    leader: Option<String>,
    term: u64,
    quorum: bool,
    servers: u32,
    /// Index of the newest log entry that is in this picture.
    applied: u64,
    /// The node that answered.
    answered_by: String,
    /// A quorum has confirmed that nothing newer was acknowledged before.
    confirmed: bool,
    /// The feature level, by which the servers carry out commands; it rises once every node's agent understands the next one.
    feature_level: u64,
    /// The feature level that the cluster comes to; null where no agent understands a later one.
    upgrade: Option<Upgrade>,
    /// Log entry after which the servers' states were last compared; null before the first time.
    checked_at: Option<u64>,
    /// How many servers had the same state then.
    checked_equal: u32,
    /// 1, and one more each time that the cluster was recovered or restored.
    epoch: u64,
    /// How this epoch began, recovered or restored; null in the first.
    renewal: Option<String>,
    /// Unix time in milliseconds since when it is in this epoch; null in the first.
    renewed_at: Option<u64>,
    /// Unix time in milliseconds when the certificate of the node that answered expires.
    certificate_expires: u64,
    /// Whether instances of nodes that don't answer start elsewhere: free, frozen or resumed.
    takeover: String,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Upgrade {
    level: u64,
    /// The nodes whose agents have to be upgraded first.
    waits_for: Vec<String>,
    /// Unix time in milliseconds until when hosts can go back to the release before; null while it waits.
    rises_at: Option<u64>,
}

impl From<proto::Upgrade> for Upgrade {
    fn from(proto::Upgrade { level, waits_for, rises_at }: proto::Upgrade) -> Self {
        Self { level, waits_for, rises_at: (rises_at != 0).then_some(rises_at) }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Node {
    name: String,
    id: u64,
    address: String,
    /// leader, follower, learner or absent.
    role: String,
    alive: bool,
    /// Unix time in milliseconds.
    since: u64,
    cpus: Amount,
    /// CPUs before overcommit.
    max_vcpus: u64,
    #[serde(rename = "memoryMiB")]
    memory_mib: Amount,
    #[serde(rename = "diskMiB")]
    disk_mib: Amount,
    system: String,
    kvm: bool,
    hypervisors: Vec<String>,
    labels: BTreeMap<String, String>,
    /// It is being removed.
    leaving: bool,
    /// active, cordoned or draining.
    availability: String,
    /// How many instances and tasks are on it that aren't over.
    held: u32,
    /// none, unarmed, armed, fenced or dead.
    lease: String,
    /// Why it has no fence, if it has none.
    no_fence: Option<String>,
    /// How often it has armed.
    epoch: u64,
}

#[derive(Serialize, Default)]
struct Amount {
    free: u64,
    total: u64,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Vm {
    /// The VM's name; `instance` names the replica.
    name: String,
    replica: u32,
    instance: String,
    /// pending, starting, running, stopping, stopped, failed or unknown.
    state: String,
    /// Null while it is nowhere.
    node: Option<String>,
    /// Unix time in milliseconds since when it is in this state; null when it was never placed.
    since: Option<u64>,
    restarts: u32,
    /// Why it isn't running, or still runs where it is; null when there is nothing to say.
    reason: Option<String>,
    /// Grows each time it is placed.
    generation: u64,
    runner: String,
    vcpus: u32,
    #[serde(rename = "memoryMiB")]
    memory_mib: u64,
    #[serde(rename = "diskMiB")]
    disk_mib: u64,
    /// manifest or cli; null while it is being removed.
    owner: Option<String>,
    /// automatic or manual; null while it is being removed and is nowhere.
    failover: Option<String>,
    /// Of the VM: those of the highest are placed first.
    priority: u32,
    /// The IP addresses that the cluster has given to it.
    addresses: Vec<String>,
    /// How its last run ended, such as shutdown or kernel-panic; null if that is not known.
    last_exit: Option<String>,
}

/// A VM as in the status, and how much it uses.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct MeasuredVm {
    #[serde(flatten)]
    vm: Vm,
    /// Null where it isn't measured, as the next one.
    memory_used_bytes: Option<u64>,
    /// Since it was started where it is.
    processor_time_ms: Option<u64>,
    /// Why its host doesn't say how much it uses, if it doesn't.
    no_usage: Option<String>,
}

/// Instances with how much each of them uses, as one line.
pub fn vms(instances: Vec<proto::Instance>, uses: Vec<Uses>) -> String {
    let measured = |(instance, uses): (proto::Instance, Uses)| {
        let (usage, no_usage) = match uses.transpose() {
            Ok(usage) => (usage.unwrap_or_default(), None),
            Err(why) => (proto::MeasureReply::default(), Some(why)),
        };
        let processor_time_ms = usage.processor_ns.map(|time| time / 1_000_000);
        MeasuredVm { vm: instance.into(), memory_used_bytes: usage.memory_bytes, processor_time_ms, no_usage }
    };
    let vms: Vec<_> = instances.into_iter().zip(uses).map(measured).collect();
    line_of(&serde_json::json!({ "vms": vms }))
}

/// The shape of a task.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Task {
    id: String,
    name: Option<String>,
    state: String,
    node: Option<String>,
    /// Unix time in milliseconds.
    since: u64,
    /// How it ended.
    exit: Option<String>,
    status: Option<i32>,
    reason: Option<String>,
    /// The task that tries again what this one has failed at.
    again: Option<String>,
    cpus: u32,
    memory_mib: u64,
    command: Vec<String>,
}

/// Tasks as one line.
pub fn tasks(tasks: Vec<proto::Task>) -> String {
    let task = |task: proto::Task| Task {
        id: task.name,
        name: some(task.title),
        state: task.state,
        node: some(task.node),
        since: task.since,
        exit: some(task.exit),
        status: task.status,
        reason: some(task.reason),
        again: some(task.again),
        cpus: task.cpus,
        memory_mib: task.memory_mib,
        command: task.command,
    };
    line_of(&serde_json::json!({ "tasks": tasks.into_iter().map(task).collect::<Vec<_>>() }))
}

#[derive(Serialize)]
struct Held {
    node: String,
    hash: String,
    /// Unix time in milliseconds.
    since: u64,
    /// The changes that accepting it would make, a line an instance.
    diff: Vec<String>,
}

impl From<proto::StatusReply> for Status {
    fn from(reply: proto::StatusReply) -> Self {
        let cluster = reply.cluster.unwrap_or_default();
        Self {
            healthy: reply.problems.is_empty(),
            problems: reply.problems,
            cluster: Cluster {
                id: cluster.id,
                leader: some(cluster.leader),
                term: cluster.term,
                quorum: cluster.quorum,
                servers: cluster.servers,
                applied: cluster.applied,
                answered_by: cluster.answered_by,
                confirmed: cluster.confirmed,
                feature_level: cluster.feature_level,
                upgrade: cluster.upgrade.map(Upgrade::from),
                checked_at: (cluster.checked_at != 0).then_some(cluster.checked_at),
                checked_equal: cluster.checked_equal,
                epoch: cluster.epoch,
                renewal: (!cluster.renewal.is_empty()).then_some(cluster.renewal),
                renewed_at: (cluster.renewed_at != 0).then_some(cluster.renewed_at),
                certificate_expires: cluster.certificate_expires,
                takeover: cluster.takeover,
            },
            nodes: reply.nodes.into_iter().map(Node::from).collect(),
            vms: reply.instances.into_iter().map(Vm::from).collect(),
            held: reply.held.into_iter().map(Held::from).collect(),
            updates: reply.rollouts.into_iter().map(Update::from).collect(),
            reboots: reply.reboots.map(Reboots::from),
        }
    }
}

impl From<proto::Node> for Node {
    fn from(node: proto::Node) -> Self {
        let worker = node.worker.unwrap_or_default();
        let amount = |amount: Option<proto::Amount>| {
            amount.map_or_else(Amount::default, |amount| Amount { free: amount.free, total: amount.total })
        };
        Self {
            name: node.name,
            id: node.id,
            address: node.address,
            role: node.role,
            alive: node.alive,
            since: node.since,
            cpus: amount(worker.cpus),
            max_vcpus: worker.cpus_before_overcommit(),
            memory_mib: amount(worker.memory_mib),
            disk_mib: amount(worker.disk_mib),
            system: worker.system,
            kvm: worker.kvm,
            hypervisors: worker.hypervisors,
            labels: worker.labels.into_iter().collect(),
            leaving: node.leaving,
            availability: node.availability,
            held: node.held,
            lease: node.lease,
            no_fence: Some(worker.no_fence).filter(|why| !why.is_empty()),
            epoch: node.epoch,
        }
    }
}

impl From<proto::Instance> for Vm {
    fn from(instance: proto::Instance) -> Self {
        Self {
            name: instance.vm,
            replica: instance.replica,
            instance: instance.name,
            state: instance.state,
            node: some(instance.node),
            since: (instance.since != 0).then_some(instance.since),
            restarts: instance.restarts,
            reason: some(instance.reason),
            generation: instance.generation,
            runner: instance.runner,
            vcpus: instance.vcpus,
            memory_mib: instance.memory_mib,
            disk_mib: instance.disk_mib,
            owner: some(instance.owner),
            failover: some(instance.failover),
            priority: instance.priority,
            addresses: instance.addresses,
            last_exit: some(instance.last_exit),
        }
    }
}

impl From<proto::Held> for Held {
    fn from(held: proto::Held) -> Self {
        Self { node: held.node, hash: held.hash, since: held.since, diff: held.diff }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Volumes {
    directory: String,
    instance: String,
    node: String,
    /// used, kept, unused or given-up.
    state: String,
    /// 0 before the first one.
    backed_up: u64,
}

/// The volumes of all nodes.
pub fn volumes(volumes: Vec<proto::Volumes>) -> String {
    let of = |proto::Volumes { node, directory, instance, state, backed_up, .. }| Volumes {
        directory,
        instance,
        node,
        state,
        backed_up,
    };
    let volumes: Vec<_> = volumes.into_iter().map(of).collect();
    line_of(&serde_json::json!({ "volumes": volumes }))
}

/// Instances as in the status.
pub fn instances(instances: Vec<proto::Instance>) -> String {
    line_of(&serde_json::json!({ "vms": instances.into_iter().map(Vm::from).collect::<Vec<_>>() }))
}

/// Nodes as in the status.
pub fn nodes(nodes: Vec<proto::Node>) -> String {
    line_of(&serde_json::json!({ "nodes": nodes.into_iter().map(Node::from).collect::<Vec<_>>() }))
}

/// A node, and the instances on it.
pub fn node(node: proto::Node, here: Vec<proto::Instance>) -> String {
    let vms: Vec<_> = here.into_iter().map(Vm::from).collect();
    line_of(&serde_json::json!({ "nodes": [Node::from(node)], "vms": vms }))
}

/// An instance as in the status, and why it is where it is.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Explained {
    #[serde(flatten)]
    vm: Vm,
    /// The fate of the instance if its host is lost, and why; null where that isn't known.
    when_lost: Option<String>,
    /// Each host, and why the instance can't run there; null where it can.
    hosts: BTreeMap<String, Option<String>>,
}

pub fn explained(reply: proto::ExplainReply) -> String {
    let of = |explained: proto::Explained| Explained {
        vm: explained.instance.unwrap_or_default().into(),
        when_lost: some(explained.failover),
        hosts: explained.verdicts.into_iter().map(|verdict| (verdict.node, some(verdict.obstacle))).collect(),
    };
    line_of(&serde_json::json!({ "vms": reply.instances.into_iter().map(of).collect::<Vec<_>>() }))
}

pub fn plan(reply: proto::PlanReply) -> String {
    let of = |planned: proto::Planned| {
        let proto::Planned { instance, action, why } = planned;
        serde_json::json!({ "instance": instance, "action": action, "why": why })
    };
    let changes: Vec<_> = reply.planned.into_iter().map(of).collect();
    line_of(&serde_json::json!({ "changes": changes, "unchanged": reply.unchanged, "settings": reply.settings }))
}

pub fn manifests(reply: proto::ListManifestsReply) -> String {
    let of = |head: proto::Head| {
        let proto::Head { hash, at, from, diff } = head;
        serde_json::json!({ "hash": hash, "since": at, "from": from, "diff": diff })
    };
    let heads: Vec<_> = reply.heads.into_iter().map(of).collect();
    let held: Vec<_> = reply.held.into_iter().map(Held::from).collect();
    line_of(&serde_json::json!({ "heads": heads, "held": held }))
}

pub fn tokens(tokens: Vec<proto::Token>) -> String {
    let of = |token: proto::Token| {
        let proto::Token { id, state, node, created, expires, role } = token;
        let (node, role) = (some(node), some(role));
        serde_json::json!({ "id": id, "state": state, "node": node, "created": created, "expires": expires, "role": role })
    };
    line_of(&serde_json::json!({ "tokens": tokens.into_iter().map(of).collect::<Vec<_>>() }))
}

/// A line that a task has written, without its end.
pub fn written(task: &proto::Task, line: &proto::LogLine) -> String {
    serde_json::json!({ "at": line.at, "task": task.name, "node": task.node, "text": line.text }).to_string()
}

fn line_of(value: &serde_json::Value) -> String {
    format!("{value}\n")
}

fn some(text: String) -> Option<String> {
    (!text.is_empty()).then_some(text)
}
