//! Golden encoding of level 7: CPU overcommit, host addresses, and a placement that skips reserved addresses.

use blixard_model::command::{Command, LogEntry};
use blixard_model::manifest::Manifest;
use blixard_model::types::{Generation, Level, NodeId};
use blixard_testkit::samples::{TERM, entry, offer, samples};

use super::assert_golden_encoding;

const SEVENTH: &str = include_str!("golden/7.txt");

/// The ranges start with the network's address, followed by addresses of the host.
const MANIFEST: &str = r#"{ "version": 1, "networks": { "default": ["10.0.0.0-10.0.0.7/29", "fd00::-fd00::7/64"] },
    "vms": { "web": { "runners": ["/nix/store/00000000000000000000000000000000-web"], "system": "x86_64-linux",
    "hypervisor": "qemu", "vcpus": 1, "memoryMiB": 64, "failover": "manual", "addresses": ["default"] } } }"#;

fn log() -> Vec<LogEntry> {
    let mut registration = samples().swap_remove(1);
    let Command::RegisterNode { understands, info, .. } = &mut registration.command else { unreachable!() };
    *understands = Level(7);
    info.resources.cpus = 16;
    info.max_vcpus = Some(4);
    info.addresses = ["10.0.0.2", "fd00::1"].map(|ip| ip.parse().expect("an address")).into();
    let place =
        Command::Place { instance: "web-0".parse().expect("a name"), node: NodeId(1), generation: Generation(1) };
    let new = [
        entry(Command::RaiseLevel { level: Level(7) }),
        registration,
        entry(offer(Manifest::parse(MANIFEST.as_bytes()).expect("the manifest is valid"))),
        LogEntry { decided_in: Some(TERM), ..entry(place) },
    ];
    samples().into_iter().take(2).chain(new).collect()
}

#[test]
fn level_7_encoding_is_stable() {
    assert_golden_encoding(SEVENTH, Level(7), 0, &log());
}
