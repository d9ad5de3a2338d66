//! Typical hosts. Each is alpha, at 192.168.1.1 on `br0`, in a cluster with beta.

use std::net::Ipv4Addr;

use blixard_host::net::guests::{Port, RunnerAddresses, Segment};
use blixard_host::net::link::GROUP;
use blixard_model::firewall::FirewallDirectory;
use blixard_model::manifest::Protocol;
use blixard_model::network::Directory;
use blixard_model::unit::{UnitAddresses, VmUnit};
use blixard_net::facts::NetworkFacts;
use blixard_net::facts::links::{LinkAddress, NetworkLink};
use blixard_net::facts::routes::KernelRoute;
use blixard_net::facts::routing_rules::{RoutingRule, Selector};
use blixard_net::plan::services::Silent;
use blixard_net::plan::services::leaving::LeaveProgress;
use blixard_net::plan::{NetworkPlan, TapPlan};
use ipnet::Ipv4Net;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

pub const PROVIDER_ADDRESS: &str = "203.0.113.10";

#[derive(Default)]
pub struct Host {
    pub directory: Directory,
    pub facts: NetworkFacts,
    pub ports: Vec<Port>,
    pub silent: Silent,
    pub progress: LeaveProgress,
}

pub fn parse<T: DeserializeOwned>(value: Value) -> T {
    serde_json::from_value(value).unwrap()
}

impl Host {
    fn new() -> Self {
        let mut host = Self::default();
        host.directory.host_addresses =
            parse(json!({"192.168.1.1": "alpha", "192.168.1.2": "beta", "fd00::2": "beta"}));
        host.directory.lan_ranges = parse(json!(["192.168.1.150-192.168.1.160/24", "fd00::100-fd00::1ff/64"]));
        host.add_link(
            "br0",
            NetworkLink { index: 10, reaches_lan: true, ..NetworkLink::default() },
            &["192.168.1.1/24"],
        );
        host.facts.links.routes.push(KernelRoute {
            link: "br0".to_owned(),
            is_private: false,
            destination: Ipv4Net::default(),
            gateway: Some([192, 168, 1, 253].into()),
        });
        host
    }

    pub fn plan(&self) -> NetworkPlan {
        NetworkPlan::new(self.directory.clone(), &self.facts, &self.silent, &self.progress)
    }

    pub fn tap_plan(&self) -> TapPlan {
        TapPlan::new(&self.plan(), &self.facts, &self.ports)
    }

    pub fn add_link(&mut self, name: &str, link: NetworkLink, addresses: &[&str]) {
        let links = &mut self.facts.links;
        for address in addresses {
            let address: Ipv4Net = address.parse().unwrap();
            let is_private = link.group == GROUP;
            links.addresses.push(LinkAddress {
                link: name.to_owned(),
                ip: address.addr(),
                prefix: address.prefix_len(),
            });
            links.routes.push(KernelRoute {
                link: name.to_owned(),
                is_private,
                destination: address.trunc(),
                gateway: None,
            });
        }
        links.by_name.insert(name.to_owned(), link);
    }

    pub fn remove_link(&mut self, name: &str) {
        self.facts.links.by_name.remove(name);
        self.facts.links.addresses.retain(|address| address.link != name);
    }

    /// Adds replica 0 of a VM, whose MAC address ends with the index of its tap.
    fn add_guest(&mut self, index: u32, vm: &str, network: &str, addresses: Option<&str>) {
        let runner = format!("/nix/store/{}-{vm}", "a".repeat(32));
        let mut unit = VmUnit::new(format!("{vm}-0").parse().unwrap(), runner.parse().unwrap());
        let guarded = self.directory.lan_ranges.clone();
        unit.addresses =
            Some(Box::new(UnitAddresses { own: addresses.map(str::to_owned).into_iter().collect(), guarded }));
        let mac = format!("02:00:00:00:00:{index}");
        let is_private = self.directory.networks.contains_key(network);
        let in_runner = self.directory.firewalls.policies.get(&unit.instance.vm).map(|_| mac.clone());
        self.ports.push(Port {
            tap: format!("vm-{vm}"),
            index,
            segment: if is_private {
                Segment::Private(network.parse().unwrap())
            } else {
                Segment::Lan(network.to_owned())
            },
            default_bridge: Some("br0".to_owned()),
            mac: addresses.map(|_| mac),
            ips: unit.ips(),
            login_port: None,
            in_runner: RunnerAddresses { macs: in_runner.into_iter().collect(), ips: Vec::new() },
            unit,
        });
    }
}

/// Has two guests on a LAN that reports forgeries, and a guest and a router on one with `antiSpoofing`.
pub fn lan() -> Host {
    let mut host = Host::new();
    host.directory.anti_spoofing = parse(json!({"br1": ["192.168.1.254"]}));
    host.directory.routers = parse(json!(["router"]));
    host.add_guest(21, "plain", "default", None);
    host.add_guest(22, "web", "default", Some("192.168.1.150/24 fd00::100/64"));
    host.add_guest(23, "strict", "br1", Some("192.168.1.151/24 fd00::101/64"));
    host.add_guest(24, "router", "br1", Some("192.168.1.152/24 fd00::102/64"));
    host
}

/// Has a private network with NAT and one without. The service `web` has a second replica on beta. A second uplink has
/// its own routing table, and a program of the host listens there on one of the published ports.
pub fn private() -> Host {
    let mut host = Host::new();
    host.facts.has_tunnel = true;
    host.directory.slot = parse(json!(0));
    host.directory.networks = parse(json!({
        "front": {"settings": {"subnet": "10.80.0.0/24", "nat": true, "mtu": 1370},
                  "instances": {"app-0": {"ip": "10.80.0.2", "host": 0}}},
        "back": {"settings": {"subnet": "10.81.0.0/24", "nat": false, "mtu": 1370}, "instances": {}},
    }));
    host.directory.services.by_vm = parse(json!({"web": {
        "settings": {"network": "front", "internal": true, "publish": [
            {"address": "192.168.1.80", "port": 80, "guestPort": 80},
            {"port": 8443, "guestPort": 443},
            {"port": 8053, "guestPort": 53, "protocol": "udp"},
        ]},
        "is_private": true, "address": "10.80.0.190", "declared": 2,
        "replicas": [{"number": 0, "ip": "10.80.0.3", "is_ready": true, "has_address": true},
                     {"number": 1, "ip": "10.80.0.4", "is_ready": true, "has_address": true}],
    }}));
    let own = NetworkLink {
        group: GROUP,
        is_up: true,
        mtu: 1370,
        mac: Some("06:b1:78:00:00:00".to_owned()),
        ..NetworkLink::default()
    };
    host.add_link("blixard0", NetworkLink { index: 11, mtu: 1420, ..own.clone() }, &["169.254.74.1/24"]);
    host.add_link(
        "bx-front",
        NetworkLink { index: 12, ..own.clone() },
        &["10.80.0.254/24", "10.80.0.1/32", "10.80.0.190/24"],
    );
    host.add_link("bx-back", NetworkLink { index: 13, ..own.clone() }, &["10.81.0.254/24", "10.81.0.1/32"]);
    host.add_link("bxv675840", NetworkLink { index: 14, master: Some(12), ..own.clone() }, &[]);
    host.add_link("bxv676096", NetworkLink { index: 15, master: Some(13), ..own }, &[]);
    let second = Ipv4Addr::new(192, 168, 5, 1);
    host.add_link("br1", NetworkLink { index: 16, reaches_lan: true, ..NetworkLink::default() }, &["192.168.5.1/24"]);
    host.facts.listeners.insert((Protocol::Tcp, 8443), [second].into());
    let selector = Selector::Source(second.into());
    host.facts.routing_rules.push(RoutingRule { priority: 100, selector, lookup: "table 5".to_owned() });
    host.add_guest(21, "app", "front", Some("10.80.0.2/24"));
    host.add_guest(22, "web", "front", Some("10.80.0.3/24 10.80.0.190/32"));
    host.add_guest(23, "db", "back", Some("10.81.0.2/24"));
    host
}

/// Is like [`private`], but `web` keeps the clients' addresses and has a range of ports. `app` has a provider's address,
/// and sends from there. The guests of both networks may reach a port of the hosts.
pub fn public() -> Host {
    let mut host = private();
    host.facts.provider_addresses = parse(json!([PROVIDER_ADDRESS]));
    host.facts.listeners = [((Protocol::Udp, 10_005), [Ipv4Addr::UNSPECIFIED].into())].into();
    for network in host.directory.networks.values_mut() {
        network.settings.host_ports = parse(json!({"tcp": [443]}));
    }
    host.directory.networks.get_mut("front").unwrap().instances = parse(json!({
        "app-0": {"ip": "10.80.0.2", "host": 0}, "web-0": {"ip": "10.80.0.3", "host": 0}, "web-1": {"ip": "10.80.0.4", "host": 1},
    }));
    let services = &mut host.directory.services;
    let holder = |attempt| json!({"node": 1, "attempt": attempt, "lease": null, "is_releasing": false});
    services.holdings = parse(json!({PROVIDER_ADDRESS: holder(7), "192.168.1.80": holder(8)}));
    services.by_vm.get_mut(&parse(json!("web"))).unwrap().settings = parse(json!({
        "network": "front", "internal": true, "keepClientAddress": true, "publish": [
            {"address": "192.168.1.80", "port": 80, "guestPort": 80},
            {"port": 10_000, "lastPort": 19_999, "guestPort": 10_000, "protocol": "udp"},
        ],
    }));
    let app = json!({
        "settings": {"network": "front", "outboundAddress": PROVIDER_ADDRESS,
                     "publish": [{"address": PROVIDER_ADDRESS, "port": 25, "guestPort": 25}]},
        "is_private": true, "address": null, "declared": 1,
        "replicas": [{"number": 0, "ip": "10.80.0.2", "is_ready": true, "has_address": false}],
    });
    services.by_vm.insert("app".parse().unwrap(), parse(app));
    host
}

/// Is like [`private`], with two more guests on the LAN. `web` and `plain` have a login port.
pub fn logins() -> Host {
    let mut host = private();
    host.add_guest(24, "plain", "default", None);
    host.add_guest(25, "open", "default", None);
    for port in host.ports.iter_mut().filter(|port| ["vm-web", "vm-plain"].contains(&port.tap.as_str())) {
        port.login_port = Some(7426);
    }
    host.facts.own_addresses = parse(json!(["192.168.1.1", "10.80.0.254", "10.80.0.1", "fd00::1"]));
    host
}

/// Returns a firewall's rules for one direction, which allow port 1 for any peer.
pub fn port_1() -> Value {
    let any = json!([["0.0.0.0", "255.255.255.255"], ["::", "ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff"]]);
    json!([{"declared": {"peers": ["@any"], "tcp": [1], "udp": [1]}, "addresses": any}])
}

/// Has three guests with firewalls on a LAN: with inbound rules and a service, with outbound rules and static
/// addresses, and with no rule and no known address.
pub fn firewalls() -> Host {
    let mut host = Host::new();
    host.directory.firewalls = FirewallDirectory {
        is_used: true,
        policies: parse(json!({
            "web": {"rules": {"Inbound": port_1()}, "declared_addresses": [], "translated": ["192.168.1.150"]},
            "fixed": {"rules": {"Outbound": port_1()}, "translated": [],
                      "declared_addresses": [["192.168.1.33", "192.168.1.33"], ["fd00::33", "fd00::33"]]},
            "closed": {"rules": {"Inbound": [], "Outbound": []}, "declared_addresses": [], "translated": []},
        })),
        static_addresses: parse(json!({"192.168.1.33": "fixed", "fd00::33": "fixed"})),
        hosts: parse(json!([["192.168.1.1", "192.168.1.2"], ["fd00::2", "fd00::2"]])),
        private_subnets: parse(json!([["10.80.0.0", "10.80.0.255"]])),
        ..FirewallDirectory::default()
    };
    host.directory.services.by_vm = parse(json!({"web": {
        "settings": {"network": "default", "publish": [{"port": 8001, "guestPort": 1}, {"port": 8002, "guestPort": 2}]},
        "is_private": false, "address": null, "declared": 1,
        "replicas": [{"number": 0, "ip": "192.168.1.150", "is_ready": true, "has_address": false}],
    }}));
    host.add_guest(21, "web", "default", Some("192.168.1.150/24 fd00::100/64"));
    host.add_guest(22, "fixed", "default", None);
    host.add_guest(23, "closed", "default", None);
    host
}
