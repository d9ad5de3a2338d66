//! The formats of `--json` output. They are stable: fields are added, never renamed or removed.

use std::collections::BTreeMap;

use blixard_proto::api as proto;
use serde::Serialize;
use serde_json::json;

use crate::output::releases;
use crate::output::usage::InstanceDetails;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ClusterStatus {
    /// Whether no problem is an error.
    healthy: bool,
    /// One line per error.
    problems: Vec<String>,
    /// All problems, errors before notices.
    problem_details: Vec<Problem>,
    cluster: Cluster,
    nodes: Vec<Node>,
    vms: Vec<Vm>,
    services: serde_json::Value,
    held: Vec<PendingManifest>,
    /// The VMs with an incomplete rollout.
    updates: Vec<Update>,
    /// The rolling reboot; null if none is in progress.
    reboots: Option<Reboots>,
    /// The phase of the cluster's shutdown: stopping, powering-off or starting; null if there is none.
    shutdown: Option<String>,
    /// The backups, restores and snapshots that are queued or running.
    volume_jobs: Vec<serde_json::Value>,
    /// Whether the loss of any one host is survived; null if the agent does not know.
    survival: serde_json::Value,
}

#[derive(Serialize)]
struct Problem {
    code: String,
    severity: String,
    subject: ProblemSubject,
    message: String,
    hint: Option<String>,
}

#[derive(Serialize)]
struct ProblemSubject {
    kind: String,
    /// Null for the cluster.
    name: Option<String>,
}

impl From<proto::Problem> for Problem {
    fn from(proto::Problem { code, severity, subject, message, hint, .. }: proto::Problem) -> Self {
        let proto::ProblemSubject { kind, name } = subject.unwrap_or_default();
        Self { code, severity, subject: ProblemSubject { kind, name: some(name) }, message, hint: some(hint) }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Reboots {
    /// The node that is draining or rebooting; null between two nodes.
    now: Option<String>,
    left: Vec<String>,
    halted: bool,
    /// Why a node is waiting, or why the reboots have halted.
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
    /// Why the rollout has halted, is rolling back or cannot continue; null otherwise.
    reason: Option<String>,
    waiting_for: Option<String>,
}

impl From<proto::Rollout> for Update {
    fn from(proto::Rollout { vm, state, replicas, ready, since, reason, waiting_for }: proto::Rollout) -> Self {
        Self { vm, state, replicas, ready, since, reason: some(reason), waiting_for: some(waiting_for) }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Cluster {
    id: String,
    /// The leader's name; null if unknown.
    leader: Option<String>,
    term: u64,
    quorum: bool,
    servers: u32,
    /// Index of the newest log entry that this status reflects.
    applied: u64,
    /// The node that responded.
    answered_by: String,
    /// Whether a quorum has confirmed that this status is up to date.
    confirmed: bool,
    /// The feature level at which servers apply commands. It rises once every agent supports the next level.
    feature_level: u64,
    /// The pending feature level upgrade; null if no agent supports a higher level.
    upgrade: Option<Upgrade>,
    /// Log index of the last consistency check; null before the first.
    checked_at: Option<u64>,
    /// Number of servers whose state matched in that check.
    checked_equal: u32,
    /// Starts at 1 and increases with each recovery or restore.
    epoch: u64,
    /// How this epoch began, recovered or restored; null in the first epoch.
    renewal: Option<String>,
    /// When this epoch began, in Unix milliseconds; null in the first epoch.
    renewed_at: Option<u64>,
    /// When the responding node's certificate expires, in Unix milliseconds.
    certificate_expires: u64,
    /// The state of failover: free, frozen or resumed.
    takeover: String,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Upgrade {
    level: u64,
    /// The nodes whose agents have to be upgraded first.
    waits_for: Vec<String>,
    /// Until when hosts can be downgraded, in Unix milliseconds; null while waiting for agents.
    rises_at: Option<u64>,
}

impl From<proto::Upgrade> for Upgrade {
    fn from(proto::Upgrade { level, waits_for, rises_at }: proto::Upgrade) -> Self {
        Self { level, waits_for, rises_at: positive(rises_at) }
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
    /// Whether the node is being removed.
    leaving: bool,
    /// active, cordoned, draining or rebooting.
    availability: String,
    /// Number of unfinished instances and tasks on the node.
    held: u32,
    /// none, unarmed, armed, fenced or dead.
    lease: String,
    /// Why the node has no fence, if so.
    no_fence: Option<String>,
    /// Number of times the node has armed its fence.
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
    /// pending, starting, running, unready, paused, suspended, stopping, stopped, failed or unknown.
    state: String,
    /// Null while the instance is not placed.
    node: Option<String>,
    /// When the instance entered this state, in Unix milliseconds; null if it was never placed.
    since: Option<u64>,
    restarts: u32,
    /// How often the instance was suspended, and how often killed, because its host had lost its lease.
    suspensions: u32,
    fence_kills: u32,
    /// When a suspended instance is killed, in Unix milliseconds; otherwise null.
    suspended_until: Option<u64>,
    /// Why the instance is not running, or has not moved yet; null otherwise.
    reason: Option<String>,
    /// Increases with each placement.
    generation: u64,
    runner: String,
    vcpus: u32,
    #[serde(rename = "memoryMiB")]
    memory_mib: u64,
    #[serde(rename = "diskMiB")]
    disk_mib: u64,
    /// manifest or cli; null during removal.
    owner: Option<String>,
    /// automatic or manual; null during removal once the instance is no longer placed.
    failover: Option<String>,
    /// The VM's priority. Higher priorities are placed first.
    priority: u32,
    /// The IP addresses that the cluster has assigned to the instance.
    addresses: Vec<String>,
    /// The other IP addresses that the guest's qemu-guest-agent reports.
    guest_addresses: Vec<String>,
    /// The networks of `addresses`.
    networks: Vec<serde_json::Value>,
    /// The cause of the last exit, such as shutdown or kernel-panic; null if unknown.
    last_exit: Option<String>,
    /// The host that has the instance's volumes; null if it has none.
    volumes_node: Option<String>,
    /// The second copy of the volumes; null if there is none.
    standby: Option<serde_json::Value>,
    /// The copy that stays in sync while `standby` replaces it; otherwise null.
    previous_standby: Option<serde_json::Value>,
    /// The live migration in progress, and the last one of this placement; null if there is none.
    migration: Option<serde_json::Value>,
    last_migration: Option<serde_json::Value>,
}

/// A VM as in the status, with its resource usage.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct MeasuredVm {
    #[serde(flatten)]
    vm: Vm,
    /// Null if not measured, like the next field.
    memory_used_bytes: Option<u64>,
    /// CPU time since the instance started on its current host.
    processor_time_ms: Option<u64>,
    /// Why usage is unavailable, if so.
    no_usage: Option<String>,
    /// The limits of disk IO per second; null for none.
    #[serde(rename = "diskBandwidthMiB")]
    disk_bandwidth_mib: Option<u32>,
    disk_iops: Option<u32>,
    /// The last backup of the volumes, in Unix milliseconds; null if there is none.
    last_backup: Option<u64>,
    /// The release that the VM declares; null if it is not recorded, like the next field.
    release: serde_json::Value,
    /// The release that the instance runs; also null if it has no host.
    running_release: serde_json::Value,
}

/// Renders instances with their resource usage as one line.
pub fn vms(instances: Vec<proto::Instance>, details: Vec<InstanceDetails>, services: &[proto::Service]) -> String {
    let measured = |(instance, details): (proto::Instance, InstanceDetails)| {
        let (usage, no_usage) = match details.usage.transpose() {
            Ok(usage) => (usage.unwrap_or_default(), None),
            Err(why) => (proto::MeasureReply::default(), Some(why)),
        };
        let processor_time_ms = usage.processor_ns.map(|time| time / 1_000_000);
        let proto::VmReleases { declared, running, .. } = &details.releases;
        let running = running.first().map_or(declared, |other| &other.release);
        MeasuredVm {
            release: releases::json(declared.as_ref()),
            running_release: releases::json(running.as_ref().filter(|_| !instance.node.is_empty())),
            disk_bandwidth_mib: Some(instance.disk_bandwidth_mib).filter(|limit| *limit > 0),
            disk_iops: Some(instance.disk_iops).filter(|limit| *limit > 0),
            last_backup: details.last_backup,
            vm: instance.into(),
            memory_used_bytes: usage.memory_bytes,
            processor_time_ms,
            no_usage,
        }
    };
    let vms: Vec<_> = instances.into_iter().zip(details).map(measured).collect();
    line_of(&json!({ "vms": vms, "services": super::services::json(services) }))
}

#[derive(Serialize)]
struct PendingManifest {
    node: String,
    hash: String,
    /// Unix time in milliseconds.
    since: u64,
    /// The changes that accepting the manifest would make, one line per instance.
    diff: Vec<String>,
    release: serde_json::Value,
}

impl From<proto::StatusReply> for ClusterStatus {
    fn from(reply: proto::StatusReply) -> Self {
        let healthy = reply.is_healthy();
        let cluster = reply.cluster.unwrap_or_default();
        Self {
            healthy,
            problems: reply.problems,
            survival: super::survival::json(reply.survival.as_ref()),
            services: super::services::json(&reply.services),
            volume_jobs: reply.volume_jobs.iter().map(super::volumes::job_json).collect(),
            problem_details: reply.problem_details.into_iter().map(Problem::from).collect(),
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
                checked_at: positive(cluster.checked_at),
                checked_equal: cluster.checked_equal,
                epoch: cluster.epoch,
                renewal: some(cluster.renewal),
                renewed_at: positive(cluster.renewed_at),
                certificate_expires: cluster.certificate_expires,
                takeover: cluster.takeover,
            },
            nodes: reply.nodes.into_iter().map(Node::from).collect(),
            vms: reply.instances.into_iter().map(Vm::from).collect(),
            held: reply.held.into_iter().map(PendingManifest::from).collect(),
            updates: reply.rollouts.into_iter().map(Update::from).collect(),
            reboots: reply.reboots.map(Reboots::from),
            shutdown: some(reply.shutdown),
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
            no_fence: some(worker.no_fence),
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
            since: positive(instance.since),
            restarts: instance.restarts,
            suspensions: instance.suspensions,
            fence_kills: instance.fence_kills,
            suspended_until: positive(instance.suspended_until),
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
            guest_addresses: instance.guest_addresses,
            networks: instance.networks.into_iter().map(attachment).collect(),
            last_exit: some(instance.last_exit),
            volumes_node: some(instance.volumes_host),
            standby: instance.standby.as_ref().map(super::volumes::standby_json),
            previous_standby: instance.previous_standby.as_ref().map(super::volumes::standby_json),
            migration: instance.migration.as_ref().map(super::migrations::json),
            last_migration: instance.last_migration.as_ref().map(super::migrations::last_json),
        }
    }
}

impl From<proto::Held> for PendingManifest {
    fn from(held: proto::Held) -> Self {
        let release = releases::manifest_json(held.release.as_ref());
        Self { node: held.node, hash: held.hash, since: held.since, diff: held.diff, release }
    }
}

/// Renders the volumes of all nodes.
pub fn volumes(reply: proto::ListVolumesReply) -> String {
    let set_aside =
        |copy: proto::SetAsideCopy| json!({ "at": copy.at, "reason": copy.reason, "unclean": copy.unclean });
    let of = |volumes: proto::Volumes| {
        json!({
            "directory": volumes.directory,
            "instance": volumes.instance,
            "node": volumes.node,
            "state": volumes.state,
            "backedUp": volumes.backed_up,
            "sizeMiB": positive(volumes.size_mib),
            "setAside": volumes.set_aside.map(set_aside),
        })
    };
    let volumes: Vec<_> = reply.volumes.into_iter().map(of).collect();
    let saved_files = reply.saved_files.into_iter().map(|proto::SavedArchive { instance, state, bytes }| {
        json!({ "instance": instance, "state": state, "bytes": bytes })
    });
    line_of(&json!({ "volumes": volumes, "savedFiles": saved_files.collect::<Vec<_>>() }))
}

/// Renders instances as in the status.
pub fn instances(instances: Vec<proto::Instance>) -> String {
    line_of(&json!({ "vms": instances.into_iter().map(Vm::from).collect::<Vec<_>>() }))
}

/// Renders nodes as in the status.
pub fn nodes(nodes: Vec<proto::Node>) -> String {
    line_of(&json!({ "nodes": nodes.into_iter().map(Node::from).collect::<Vec<_>>() }))
}

/// Renders a node and its instances.
pub fn node(node: proto::Node, here: Vec<proto::Instance>) -> String {
    let vms: Vec<_> = here.into_iter().map(Vm::from).collect();
    line_of(&json!({ "nodes": [Node::from(node)], "vms": vms }))
}

/// An instance as in the status, with an explanation of its placement.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Explained {
    #[serde(flatten)]
    vm: Vm,
    /// What happens to the instance if its host is lost, and why; null if unknown.
    when_lost: Option<String>,
    /// The same for each floating address of its VM.
    floating_addresses: Vec<String>,
    /// Whether the instance can migrate live, and why not; null unless it is running.
    live_migration: Option<String>,
    /// Its readiness check, and whether that is only advisory.
    readiness: Option<String>,
    /// Whether an update can be rehearsed, and why not; null except for a VM's first instance.
    rehearsal: Option<String>,
    restore_points: Option<String>,
    /// What the confinement of its running hypervisor leaves open, and why.
    exposures: Vec<String>,
    /// For each host, why the instance cannot run there; null if it can.
    hosts: BTreeMap<String, Option<String>>,
    /// The VM's placement rules; null if it has none.
    rules: Option<String>,
    /// Every reason against each host, with its remedy.
    ineligible: Vec<proto::Ineligibility>,
}

pub fn explained(reply: proto::ExplainReply) -> String {
    let of = |explained: proto::Explained| Explained {
        vm: explained.instance.unwrap_or_default().into(),
        when_lost: some(explained.failover),
        floating_addresses: explained.floating,
        live_migration: some(explained.migration),
        readiness: some(explained.readiness),
        rehearsal: some(explained.rehearsal),
        restore_points: some(explained.restore_points),
        exposures: explained.exposures,
        rules: some(explained.rules),
        ineligible: explained.ineligible,
        hosts: explained.verdicts.into_iter().map(|verdict| (verdict.node, some(verdict.obstacle))).collect(),
    };
    line_of(&json!({ "vms": reply.instances.into_iter().map(of).collect::<Vec<_>>() }))
}

pub fn plan(reply: proto::PlanReply) -> serde_json::Value {
    let of = |planned: proto::Planned| {
        let proto::Planned { instance, action, why } = planned;
        json!({ "instance": instance, "action": action, "why": why })
    };
    let changes: Vec<_> = reply.planned.into_iter().map(of).collect();
    let unused = reply.unused_directories.into_iter().map(|proto::UnusedDirectory { instance, path, unit, successors }| {
        json!({ "instance": instance, "path": path, "unit": unit, "successors": successors })
    });
    json!({
        "changes": changes,
        "unchanged": reply.unchanged,
        "settings": reply.settings,
        "unknown": reply.unknown,
        "warnings": reply.warnings,
        "unusedDirectories": unused.collect::<Vec<_>>(),
    })
}

pub fn manifests(reply: proto::ListManifestsReply) -> String {
    let of = |head: proto::Head| {
        let proto::Head { hash, at, from, diff, release } = head;
        let release = releases::manifest_json(release.as_ref());
        json!({ "hash": hash, "since": at, "from": from, "diff": diff, "release": release })
    };
    let heads: Vec<_> = reply.heads.into_iter().map(of).collect();
    let held: Vec<_> = reply.held.into_iter().map(PendingManifest::from).collect();
    let releases: Vec<_> = reply.releases.iter().map(releases::vm_json).collect();
    line_of(&json!({ "heads": heads, "held": held, "releases": releases }))
}

pub fn tokens(tokens: Vec<proto::Token>) -> String {
    let of = |token: proto::Token| {
        let proto::Token { id, state, node, created, expires, role, creator } = token;
        let node = some(node);
        let role = some(role);
        json!({
            "id": id,
            "state": state,
            "node": node,
            "created": created,
            "expires": expires,
            "role": role,
            "creator": some(creator),
        })
    };
    line_of(&json!({ "tokens": tokens.into_iter().map(of).collect::<Vec<_>>() }))
}

pub fn tasks(tasks: Vec<proto::Task>) -> String {
    let of = |task: proto::Task| {
        json!({
            "id": task.name,
            "name": some(task.title),
            "state": task.state,
            "node": some(task.node),
            "since": task.since,
            "exit": some(task.exit),
            "status": task.status,
            "reason": some(task.reason),
            "again": some(task.again),
            "cpus": task.cpus,
            "memoryMib": task.memory_mib,
            "command": task.command,
        })
    };
    line_of(&json!({ "tasks": tasks.into_iter().map(of).collect::<Vec<_>>() }))
}

/// Renders one line of a task's output, without a trailing newline.
pub fn task_log_line(task: &proto::Task, line: &proto::LogLine) -> String {
    json!({ "at": line.at, "task": task.name, "node": task.node, "text": line.text }).to_string()
}

fn attachment(proto::Attachment { network, addresses, dns_name }: proto::Attachment) -> serde_json::Value {
    json!({ "network": network, "addresses": addresses, "dnsName": (!dns_name.is_empty()).then_some(dns_name) })
}

fn line_of(value: &serde_json::Value) -> String {
    format!("{value}\n")
}

/// Returns `None` for an empty string, which the API sends for an absent one.
pub fn some<T: AsRef<str>>(text: T) -> Option<T> {
    (!text.as_ref().is_empty()).then_some(text)
}

/// Returns `None` for 0, which the API sends for an absent number.
pub fn positive(number: u64) -> Option<u64> {
    (number > 0).then_some(number)
}
