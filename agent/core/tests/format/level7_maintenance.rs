//! Golden encoding of level 7: accepted downtime, forced stops, and a release on probation.

use blixard_model::command::{Command, Downtime, LogEntry, RolloutStep};
use blixard_model::format::level_of_entry;
use blixard_model::manifest::Manifest;
use blixard_model::types::{Availability, Generation, InstanceId, Level, NodeId};
use blixard_testkit::samples::{TERM, entry, offer, samples};

use super::assert_golden_encoding;

const GOLDEN: &str = include_str!("golden/7-maintenance.txt");

fn web() -> InstanceId {
    "web-0".parse().expect("a name")
}

fn declare(release: &str) -> LogEntry {
    let json = format!(
        r#"{{ "version": 1, "vms": {{ "web": {{ "runners": ["/nix/store/00000000000000000000000000000000-{release}"],
        "system": "x86_64-linux", "hypervisor": "qemu", "vcpus": 1, "memoryMiB": 64, "failover": "manual",
        "probationSeconds": 600 }} }} }}"#
    );
    entry(offer(Manifest::parse(json.as_bytes()).expect("the manifest is valid")))
}

#[test]
fn accepted_downtime_and_probation_encoding_is_stable() {
    let node = NodeId(1);
    let update = declare("new");
    let decide = |command| LogEntry { decided_in: Some(TERM), ..entry(command) };
    let place = |generation| decide(Command::Place { instance: web(), node, generation: Generation(generation) });
    let began = update.at;
    let step = |step| decide(Command::StepRollout { vm: web().vm, began, step });
    let new = [
        entry(Command::RaiseLevel { level: Level(7) }),
        declare("old"),
        place(1),
        update,
        step(RolloutStep::Update(0)),
        place(2),
        step(RolloutStep::Ready(0)),
        step(RolloutStep::End),
        entry(Command::Restart { instance: web(), force: true }),
        entry(Command::SetAvailability { node, availability: Availability::Draining, abandon_volumes: false }),
        entry(Command::AcceptDowntime { node: Some(node), downtime: Downtime::Vms([web().vm].into()) }),
        entry(Command::BeginReboots { nodes: [node].into() }),
        entry(Command::AcceptDowntime { node: None, downtime: Downtime::All }),
    ];
    assert_golden_encoding(GOLDEN, Level(7), 0, &samples().into_iter().take(2).chain(new).collect::<Vec<_>>());
}

#[test]
fn only_a_forced_move_or_restart_requires_the_level() {
    let levels = |force| {
        let moved = Command::Move { instance: web(), to: NodeId(1), abandon_volumes: false, force };
        [moved, Command::Restart { instance: web(), force }].map(|command| level_of_entry(&entry(command).encode()))
    };
    assert_eq!([false, true].map(levels), [[Level(1), Level(3)], [Level(7); 2]]);
}
