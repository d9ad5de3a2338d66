//! The data of the feature levels 2 to 5. Each recording has what its level added, and what the earlier ones have.

use std::ops::RangeInclusive;

use blixard_core::driver::Recovered;
use blixard_core::state::{RolloutPhase, State, StateTable};
use blixard_model::command::{Command, LogEntry, TaskPhase};
use blixard_model::manifest::{Manifest, UpdatePolicy};
use blixard_model::types::{Exit, Level, NodeId};

use super::{Rows, host, open_store, open_wal, recover, release_of, resume_as_quorum};

const LEVELS: RangeInclusive<u64> = 2..=5;

#[test]
fn servers_and_backups_keep_all_data() {
    for level in LEVELS {
        recover(&release_of(level), |state| assert_state(state, level));
    }
}

#[test]
fn two_servers_resume_as_a_quorum_and_stay_consistent() {
    for level in LEVELS {
        resume_as_quorum(&release_of(level), |state| assert_state(state, level), "solo");
    }
}

/// Without such an entry, the other tests would pass even if a server ignored its log.
#[test]
fn only_the_log_of_the_killed_server_has_the_last_manifest() {
    for level in LEVELS {
        let gamma = host(&release_of(level), "gamma");
        let stored = open_store(&gamma).load::<Rows>().unwrap();
        assert!(stored.rows.state().vm(&"late".parse().unwrap()).is_none(), "level {level}");

        let (_, replay) = open_wal(&gamma);
        let applied = stored.checkpoint.position.index;
        let log = Recovered { base: replay.base, entries: replay.entries, applied, ..Recovered::default() };
        let mut commands = log.unapplied().map(|(_, bytes)| LogEntry::decode(bytes).unwrap().command);
        assert!(commands.any(|command| matches!(command, Command::OfferManifest { .. })), "level {level}");
    }
}

/// Asserts that the state has everything that was created with this feature level.
fn assert_state(state: &State, level: u64) {
    assert_eq!(state.level(), Some(Level(level)));
    let manifest = Manifest::parse(&std::fs::read(release_of(level).join("manifest.json")).unwrap()).unwrap();
    assert_eq!(manifest.hash(), state.current_manifest().unwrap().hash, "level {level}");
    assert_eq!(state.load_current_manifest(), Some(manifest));
    assert_eq!(state.tokens().len(), 1);
    assert!(!state.is_alive(node(state, "alpha")));

    let mut instances = vec!["db-0", "late-0", "solo-0", "web-0", "web-1"];
    let mut exits = vec![Exit::Exited(0), Exit::Exited(1)];
    assert_level_2_features(state);
    if level >= 3 {
        assert_level_3_features(state);
        instances.extend(["app-0", "idle-0"]);
        exits.push(Exit::Cancelled);
    }
    if level >= 4 {
        assert_level_4_features(state);
        exits.extend([Exit::TimedOut, Exit::Exited(1), Exit::Exited(1), Exit::Exited(0)]);
    }
    if level >= 5 {
        assert_level_5_features(state);
    }

    instances.sort_unstable();
    assert_eq!(state.instances().keys().map(ToString::to_string).collect::<Vec<_>>(), instances);
    let phases: Vec<_> = state.tasks().values().map(|task| task.phase).collect();
    assert_eq!(phases, exits.into_iter().map(|exit| Some(TaskPhase::Ended(exit))).collect::<Vec<_>>());
}

/// The locations of volumes, memory for hotplug and page tables, and a manifest that a switch has rolled back.
fn assert_level_2_features(state: &State) {
    assert_eq!(state.volumes_on(&"db-0".parse().unwrap()), Some(node(state, "gamma")));
    assert_eq!(state.retained_volumes(&"old-0".parse().unwrap()).unwrap().node, node(state, "beta"));
    let directories: Vec<_> = state.directories_on(node(state, "beta")).iter().map(|found| &found.name).collect();
    assert_eq!(directories, ["old-0", "solo-0"]);

    // The guest has 32 MiB, hotplug 64, the page tables 1, and the hypervisor 32.
    assert_eq!(state.placement(&"web-0".parse().unwrap()).unwrap().request.memory_mib, 129);

    let hashes: Vec<_> = state.manifests().values().map(|record| record.hash).collect();
    assert!(hashes[0] != hashes[1] && hashes[0] == hashes[2], "{hashes:?}");
}

/// A finished and a waiting rollout, a stopped VM of the manifest, and a rolling reboot that waits for alpha.
fn assert_level_3_features(state: &State) {
    let previous_specs = Rows::of(state).0.into_keys().filter(|(table, _)| *table == StateTable::Earlier);
    assert_eq!(previous_specs.map(|(_, vm)| vm).collect::<Vec<_>>(), [b"web"]);
    let rollouts: Vec<_> = state.rollouts().map(|(vm, rollout)| (vm.as_str(), rollout.phase)).collect();
    assert_eq!(rollouts, [("app", RolloutPhase::Waiting)]);

    let idle = state.vm(&"idle".parse().unwrap()).unwrap();
    assert!(!idle.running && idle.spec.ready.is_some());
    assert_eq!(state.rolling_reboot().unwrap().pending, [node(state, "gamma")].into());
}

/// A liveness check, a crash loop, a task with a label and a retry, and a schedule.
fn assert_level_4_features(state: &State) {
    assert!(state.vm(&"idle".parse().unwrap()).unwrap().spec.live.is_some());
    assert!(state.events_after(0).any(|(_, event)| event.reason().contains("crash loop; moving to another host")));

    let retry = state.tasks().values().find(|task| task.spec.terms.failed == 1).unwrap();
    assert_eq!(retry.spec.terms.name, Some("flaky".parse().unwrap()));
    assert_eq!((retry.spec.terms.requires.len(), retry.node), (1, Some(node(state, "gamma"))));
    assert_eq!(state.last_scheduled().map(|(name, _)| name.to_string()).collect::<Vec<_>>(), ["tick"]);
}

/// Live updates, a pinned VM with saved files, addresses from the cluster, and the deadline of a backup.
fn assert_level_5_features(state: &State) {
    assert_eq!(state.vm(&"idle".parse().unwrap()).unwrap().spec.update_policy, Some(UpdatePolicy::Live));
    assert_eq!(state.vm(&"db".parse().unwrap()).unwrap().spec.host, Some("gamma".parse().unwrap()));
    assert_eq!(state.saved_files()[&"db-0".parse().unwrap()].archive, b"host key\n");

    let web = &state.instances()[&"web-0".parse().unwrap()];
    let addresses: Vec<_> = web.addresses()[0].ips.iter().map(ToString::to_string).collect();
    assert_eq!(addresses, ["192.168.1.200", "fd00::10"]);

    let (_, solo) = state.directories().find(|(_, directory)| directory.name == "solo-0").unwrap();
    assert!(0 < solo.backed_up.0 && solo.backed_up < solo.backup_due, "{solo:?}");
}

fn node(state: &State, name: &str) -> NodeId {
    state.node_named(&name.parse().unwrap()).unwrap().0
}
