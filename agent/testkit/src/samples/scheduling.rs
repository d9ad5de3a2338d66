//! Sample log entries of feature level 7 with placement rules and scheduling policies.

use blixard_model::command::{Command, LogEntry, NewNode, NodeInfo, RULES_SINCE, RelocationReason, SchedulingDecision};
use blixard_model::manifest::Manifest;
use blixard_model::types::{Generation, Hash, Hypervisor, InstanceId, NodeId, Resources};

use super::{entry, joiner, offer, samples};

const MANIFEST: &str = r#"{ "version": 1,
  "cluster": { "scheduling": { "strategy": "pack", "preemption": true, "rebalance": true, "reserveFailoverCapacity": true } },
  "vms": {
    "db": { "runners": ["/nix/store/aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa-db-0", "/nix/store/aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa-db-1"],
      "system": "x86_64-linux", "hypervisor": "qemu", "vcpus": 1, "memoryMiB": 96, "kvm": false, "failover": "manual",
      "placement": { "everywhere": true, "preferredAntiAffinity": ["db"] } },
    "web": { "runners": ["/nix/store/aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa-web-0", "/nix/store/aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa-web-1"],
      "system": "x86_64-linux", "hypervisor": "qemu", "vcpus": 1, "memoryMiB": 96, "kvm": false, "failover": "manual",
      "placement": { "affinity": ["db"], "antiAffinity": ["web"], "preferredAffinity": ["db"], "preferredHosts": ["beta"],
        "preferredLabels": { "disk": "ssd" }, "failback": true, "spread": "rack", "after": ["db"], "afterTimeoutSeconds": 60 } } } }"#;

/// Returns a log that `apply` accepts, with each kind of [`SchedulingDecision`].
pub fn scheduling_samples() -> Vec<LogEntry> {
    let first = NodeId(1);
    let second = NodeId(2);
    let generation = Generation(1);
    let id = |name: &str| -> InstanceId { name.parse().expect("a name") };
    let decide = |name, decision| Command::DecideScheduling { instance: id(name), decision };
    let host = NewNode { understands: RULES_SINCE, ..joiner(2) };
    let resources = Resources { cpus: 4, memory_mib: 4096, disk_mib: 4096 };
    let info = NodeInfo { hypervisors: vec![Hypervisor::Qemu], ..NodeInfo::new(resources, "x86_64-linux") };
    let address = host.address.clone();
    let role = host.role;
    let boot = Hash::of(&[2]);
    let reason = RelocationReason::Preference;
    let commands = [
        Command::RaiseLevel { level: RULES_SINCE },
        Command::Admit(host),
        Command::RegisterNode { node: second, address, understands: RULES_SINCE, role, info, secrets: None, boot },
        offer(Manifest::parse(MANIFEST.as_bytes()).expect("the manifest is valid")),
        Command::Place { instance: id("db-0"), node: first, generation },
        Command::Place { instance: id("web-0"), node: first, generation },
        Command::Place { instance: id("web-1"), node: second, generation },
        decide("db-1", SchedulingDecision::Defer(first)),
        decide("web-0", SchedulingDecision::AllowStart { generation, unready: Some(id("db-0").vm) }),
        decide("db-0", SchedulingDecision::Relocate { generation, to: second, reason, is_live: false }),
        decide("web-0", SchedulingDecision::Preempt { generation, by: id("db-1") }),
    ];
    samples().into_iter().take(2).chain(commands.into_iter().map(entry)).collect()
}
