//! The cluster's declarations and initial hosts.

use std::collections::BTreeMap;

use blixard_core::command::{Command, Entry, ManifestOrigin, NewNode, NodeInfo};
use blixard_core::manifest::{Manifest, VmSpec};
use blixard_core::state::State;
use blixard_core::types::{
    ClusterId, Failover, Hash, Hypervisor, LeaseTerms, Level, NodeId, NodeRole, Resources, Term, Timestamp,
};

/// The operator's latest declarations.
#[derive(Clone)]
pub struct Declared {
    pub vms: BTreeMap<&'static str, Vm>,
    pub lease: LeaseTerms,
    pub servers: usize,
    /// The number of manifests so far. Makes each manifest unique, because a repeated one would stay pending.
    edition: u32,
}

#[derive(Clone, Copy)]
pub struct Vm {
    pub replicas: usize,
    pub failover: Failover,
    /// The version of the VM's runner. Each version has a different store path.
    pub version: u32,
}

impl Declared {
    pub fn new(servers: usize) -> Self {
        Self { vms: BTreeMap::new(), lease: LeaseTerms::FAST, servers, edition: 0 }
    }

    pub fn vm(&mut self, name: &'static str, replicas: usize, failover: Failover) {
        self.vms.insert(name, Vm { replicas, failover, version: 0 });
    }

    /// Returns the command that makes these declarations the current manifest.
    pub fn command(&mut self) -> Command {
        self.edition += 1;
        let vms = self.vms.iter().map(|(name, vm)| (name.parse().expect("a name"), spec(name, *vm)));
        let mut manifest = Manifest::new(vms.collect()).expect("the manifest is valid");
        manifest.cluster.servers = self.servers;
        manifest.cluster.lease = self.lease;
        manifest.cluster.replace_servers_after_seconds = 20_000 + self.edition;
        Command::OfferManifest { manifest, from: ManifestOrigin::User("admin".to_owned()) }
    }
}

fn spec(name: &str, vm: Vm) -> VmSpec {
    let path = |replica| format!("/nix/store/{}-{name}-{replica}-{}", "a".repeat(32), vm.version);
    VmSpec {
        memory_overhead_mib: Some(0),
        kvm: false,
        failover: vm.failover,
        // Otherwise drains and updates would wait for most of a history.
        min_healthy_seconds: Some(0),
        ..VmSpec::new(
            (0..vm.replicas).map(|replica| path(replica).parse().expect("a store path")).collect(),
            "x86_64-linux",
            Hypervisor::Qemu,
            1,
            1,
        )
    }
}

/// Returns the state of a cluster of `hosts` hosts, the first of which are the servers.
pub fn bootstrapped(hosts: u64, declared: &mut Declared) -> State {
    let role = |number| if number <= declared.servers as u64 { NodeRole::Server } else { NodeRole::Worker };
    let mut commands = vec![Command::Bootstrap {
        cluster: ClusterId::from_bytes([7; 16]),
        ca_certificate: vec![1],
        sealed_ca_key: vec![2],
        first: host(1, role(1)),
        listed_servers: declared.servers,
    }];
    commands.extend((2..=hosts).map(|number| Command::Admit(host(number, role(number)))));
    commands.extend((1..=hosts).map(|number| registration(number, role(number), Hash::of(b"an earlier boot"))));
    commands.push(declared.command());
    let mut state = State::default();
    for command in commands {
        let entry =
            Entry { at: Timestamp(0), decided_in: command.is_decision().then_some(Term(0)), request: None, command };
        state.apply(0, Term(0), &entry);
    }
    state
}

/// Returns the host with this number, which is also its node id.
pub fn host(number: u64, role: NodeRole) -> NewNode {
    NewNode {
        name: format!("node{number}").parse().expect("the name is valid"),
        address: format!("127.0.0.1:{number}").parse().expect("the address is valid"),
        key: Hash::of(&number.to_be_bytes()),
        understands: Level::NEWEST,
        role,
    }
}

/// Returns the command that registers a host for `boot`.
pub fn registration(number: u64, role: NodeRole, boot: Hash) -> Command {
    let resources = Resources { cpus: 16, memory_mib: 64, disk_mib: 0 };
    let info = NodeInfo { hypervisors: Hypervisor::ALL.to_vec(), ..NodeInfo::new(resources, "x86_64-linux") };
    let NewNode { address, understands, .. } = host(number, role);
    let node = NodeId(number);
    Command::RegisterNode { node, address, understands, role, info, secrets: None, boot }
}
