//! Golden encoding of level 9: the equivalent runners of disk images.

use blixard_core::state::State;
use blixard_model::command::{Command, ImageDigest, RunnerInventory};
use blixard_model::migration::MigrationDecision;
use blixard_model::types::{Generation, InstanceId, Level, NodeId};
use blixard_testkit::samples::{TERM, entry, migration_samples};

use super::assert_golden_encoding;
use super::level7_refusals::parse;

#[test]
fn the_encoding_of_a_migration_to_an_equivalent_runner_is_stable() {
    let instance: InstanceId = parse("web-0");
    let mut log = migration_samples();
    let last = |is_wanted: fn(&Command) -> bool| log.iter().map(|one| one.command.clone()).rfind(is_wanted).unwrap();
    let mut offer = last(|one| matches!(one, Command::OfferManifest { .. }));
    let mut registration = last(|one| matches!(one, Command::RegisterNode { .. }));
    let Command::OfferManifest { manifest, .. } = &mut offer else { unreachable!() };
    let Command::RegisterNode { info, understands, .. } = &mut registration else { unreachable!() };
    let runner = &mut manifest.vms.get_mut(&instance.vm).unwrap().runners[0];
    let old = std::mem::replace(runner, parse("/nix/store/cccccccccccccccccccccccccccccccc-web-0"));
    let images =
        [(old, ImageDigest { guest: 1, hypervisor: 2 }), (runner.clone(), ImageDigest { guest: 1, hypervisor: 3 })];
    info.runners = Some(Box::new(RunnerInventory { images: images.into(), ..RunnerInventory::default() }));
    *understands = Level(9);
    let decision = MigrationDecision::Start { generation: Generation(2), to: NodeId(1) };
    let start = Command::DecideMigration { instance: instance.clone(), decision };
    log.extend([Command::RaiseLevel { level: Level(9) }, registration, offer, start].map(entry));
    let mut state = State::default();
    for (index, entry) in (1..).zip(&log) {
        state.apply(index, TERM, entry);
    }
    assert!(state.migration(&instance).unwrap().next_runner.is_some());
    assert_golden_encoding(include_str!("golden/9-images.txt"), Level(9), 0, &log);
}
