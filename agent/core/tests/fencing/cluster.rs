//! The cluster's declarations and initial hosts.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use blixard_core::state::State;
use blixard_model::command::{Command, ManifestOrigin, NodeInfo};
use blixard_model::manifest::{Manifest, VmSpec};
use blixard_model::types::{Failover, Hash, Hypervisor, LeaseTerms, NodeId, NodeRole, Resources};
use blixard_testkit::fixture::{self, ANONYMOUS_KEY, host, store_path};
use serde_json::{from_value, json};

pub const FLOATING: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 80);

/// The operator's latest declarations.
#[derive(Clone)]
pub struct Declared {
    pub vms: BTreeMap<&'static str, Vm>,
    pub lease: LeaseTerms,
    pub servers: usize,
    /// The policy of the floating address of the VM `web`, if it has one.
    pub floating: Option<Failover>,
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
        Self { vms: BTreeMap::new(), lease: LeaseTerms::FAST, servers, floating: None, edition: 0 }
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
        if let Some(failover) = self.floating {
            let publish = json!([{ "address": FLOATING, "port": 80, "guestPort": 80 }]);
            manifest.services = from_value(json!({ "web": { "failover": failover, "publish": publish } })).unwrap();
            manifest.vms.get_mut(&"web".parse().unwrap()).unwrap().ready = "tcp://192.0.2.100:80".parse().ok();
        }
        Command::OfferManifest { manifest, from: ManifestOrigin::User("admin".to_owned()) }
    }
}

fn spec(name: &str, vm: Vm) -> VmSpec {
    let runner = |replica| store_path(&format!("{name}-{replica}-{}", vm.version));
    VmSpec {
        memory_overhead_mib: Some(0),
        kvm: false,
        failover: vm.failover,
        // Otherwise drains and updates would wait for most of a history.
        min_healthy_seconds: Some(0),
        ..VmSpec::new((0..vm.replicas).map(runner).collect(), "x86_64-linux", Hypervisor::Qemu, 1, 1)
    }
}

/// Returns the state of a cluster of `hosts` hosts, the first of which are the servers.
pub fn bootstrapped(hosts: u64, declared: &mut Declared) -> State {
    let role = |number| if number <= declared.servers as u64 { NodeRole::Server } else { NodeRole::Worker };
    let members = (1..=hosts).map(|number| host(number, role(number)));
    let mut commands = fixture::found(members, declared.servers, &ANONYMOUS_KEY);
    commands.extend((1..=hosts).map(|number| registration(number, role(number), Hash::of(b"an earlier boot"))));
    commands.push(declared.command());
    fixture::initial_state(commands)
}

/// Returns the command that registers a host for `boot`.
pub fn registration(number: u64, role: NodeRole, boot: Hash) -> Command {
    let resources = Resources { cpus: 16, memory_mib: 64, disk_mib: 0 };
    let info = NodeInfo { hypervisors: Hypervisor::ALL.to_vec(), ..NodeInfo::new(resources, "x86_64-linux") };
    fixture::register(NodeId(number), host(number, role), info, boot)
}
