//! Golden encoding of level 9: private networks, tunnels, anti-spoofing, routers, services and firewalls.

use std::net::Ipv4Addr;

use blixard_core::state::State;
use blixard_model::command::{Command, LogEntry};
use blixard_model::firewall::FirewallReport;
use blixard_model::format::{level_of_entry, level_of_row};
use blixard_model::manifest::Manifest;
use blixard_model::network::{PathFault, TunnelEndpoint, TunnelRegistration};
use blixard_model::service::floating::FloatingDecision;
use blixard_model::service::{ServiceDeparture, ServiceReport};
use blixard_model::types::{Attempt, Failover, Generation, Hash, Level, NodeId, TunnelKey};
use blixard_testkit::samples::{MANIFEST, TERM, entry, offer, samples};

use super::assert_golden_encoding;

const FLOATING: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 80);

fn registration() -> LogEntry {
    let mut commands = samples().into_iter().map(|entry| entry.command);
    let mut command = commands.find(|command| matches!(command, Command::RegisterNode { .. })).unwrap();
    if let Command::RegisterNode { info, understands, .. } = &mut command {
        *understands = Level(9);
        let faults = [PathFault::Blocked, PathFault::Narrow(1200), PathFault::Fragmented(1300)];
        let endpoint = TunnelEndpoint { key: TunnelKey([7; 32]), port: 7425 };
        info.tunnel = Some(Box::new(TunnelRegistration { endpoint, faults: (2..).map(NodeId).zip(faults).collect() }));
        info.firewalls = Some(Box::new(FirewallReport { is_failing: true, checks: Some(Hash::of(b"")) }));
        info.services = Some(Box::new(ServiceReport {
            departed: [ServiceDeparture {
                instance: "web-0".parse().unwrap(),
                generation: Generation(2),
                is_stop: true,
            }]
            .into(),
            attached: [FLOATING].into(),
            held: [FLOATING].into(),
            released: [Attempt(7)].into(),
        }));
    }
    entry(command)
}

fn additions() -> [LogEntry; 10] {
    let of_vm = |field| MANIFEST.replace(r#""restart": "always""#, field);
    let of_cluster = |text: &str, field| text.replacen('{', &format!("{{ {field},"), 1);
    let private = r#""privateNetworks": { "back": { "subnet": "10.80.0.0/24" } }"#;
    let services = r#""services": { "web": { "network": "back", "internal": true, "publish": [
        { "address": "192.0.2.80", "port": 80, "guestPort": 8080 }, { "port": 53, "guestPort": 53, "protocol": "udp" }] } }"#;
    let firewalls = r#""firewalls": { "web": { "addresses": ["192.0.2.7"], "exempt": true, "outbound": [], "inbound": [
        { "peers": ["web", "@any"], "except": ["fd00::/8"], "tcp": [80], "udp": ["53-54"], "icmp": true }] } }"#;
    let decided = |decision| entry(Command::DecideFloating { address: FLOATING, decision });
    let offered = |text: String| entry(offer(Manifest::parse(text.as_bytes()).unwrap()));
    [
        registration(),
        offered(of_cluster(MANIFEST, r#""antiSpoofing": { "default": ["10.0.0.254"] }"#)),
        offered(of_vm(r#""router": true"#)),
        offered(of_cluster(MANIFEST, private)),
        offered(of_cluster(&of_vm(r#""needs": ["network:back"], "addresses": ["back"]"#), private)),
        offered(of_cluster(&of_cluster(&of_vm(r#""addresses": ["back"]"#), private), services)),
        decided(FloatingDecision::Assign(NodeId(1), Failover::Manual)),
        decided(FloatingDecision::Release(Attempt(10))),
        offered(of_cluster(MANIFEST, firewalls)),
        offered(of_cluster(MANIFEST, r#""defaultDeny": { "inbound": true }"#)),
    ]
}

#[test]
fn network_encoding_is_stable() {
    assert_eq!(additions().map(|entry| level_of_entry(&entry.encode())), [Level(9); 10]);
    let raised = samples().into_iter().take(2).chain([entry(Command::RaiseLevel { level: Level(9) })]);
    assert_golden_encoding(include_str!("golden/9.txt"), Level(9), 0, &raised.chain(additions()).collect::<Vec<_>>());
}

#[test]
fn a_released_worker_can_read_its_assignment() {
    let mut state = State::default();
    let raise = entry(Command::RaiseLevel { level: Level(8) });
    for (index, entry) in (1..).zip(samples().into_iter().take(6).chain([raise])) {
        state.apply(index, TERM, &entry);
    }
    assert!(level_of_row(&state.assignment(NodeId(1), 9).encode()) <= Level(8));
}
