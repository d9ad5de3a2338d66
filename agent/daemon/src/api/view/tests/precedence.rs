//! Which state and reason an instance shows when several facts apply.

use blixard_model::command::InstancePhase;

use super::cluster::Fact::{
    AwaitsMirror, CrashLoop, HostDraining, HostLost, HostRebooted, HostUnreachable, HostUpgraded, Killed,
    PausedForBackup, Phase, Snapshot, Suspended, Unplaced, Unplacing,
};
use super::cluster::{FAILED, Fact, Replica};
use super::status;

const STARTING: Fact = Phase(InstancePhase::Starting);
const UNREADY: Fact = Phase(InstancePhase::Unready);
const PAUSED: Fact = Phase(InstancePhase::Paused);

/// The facts, the state, and the start of the reason.
const TABLE: &[(&[Fact], &str, &str)] = &[
    (&[], "running", ""),
    (&[CrashLoop], "running", ""),
    (&[UNREADY], "unready", ""),
    (&[STARTING], "starting", "waiting for the guest to boot"),
    (&[PAUSED], "paused", "paused by a user"),
    (&[Phase(FAILED)], "failed", "exit status 3"),
    (&[Unplaced], "pending", "about to be placed"),
    (&[Unplacing], "stopping", "moving off this host"),
    (&[Unplacing, PAUSED], "stopping", "moving off this host"),
    // A drain explains only what has no other reason.
    (&[HostDraining, PAUSED], "paused", "paused by a user"),
    // A lost host hides the phase.
    (&[HostLost], "unknown", "node2 is unreachable, so the instance may still be running there until"),
    (&[HostLost, Unplacing], "unknown", "node2 is unreachable"),
    (&[HostLost, Phase(FAILED)], "unknown", "node2 is unreachable"),
    (
        &[HostLost, HostUnreachable],
        "unknown",
        "node2 is unreachable, so the instance may still be running there; nothing",
    ),
    (&[HostUnreachable], "unknown", "node2 is unreachable"),
    (&[HostUnreachable, Phase(FAILED)], "unknown", "node2 is unreachable"),
    (&[HostUnreachable, Unplaced], "pending", ""),
    // A reboot ends whatever was running.
    (&[HostRebooted], "pending", "node2 has rebooted"),
    (&[HostRebooted, HostLost], "pending", "node2 has rebooted"),
    (&[HostRebooted, HostUpgraded], "pending", "node2 has rebooted"),
    (&[HostRebooted, Killed], "pending", "node2 has rebooted"),
    (&[HostRebooted, Unplacing], "stopping", "moving off this host"),
    (&[HostRebooted, Phase(FAILED)], "failed", "exit status 3"),
    (&[HostUpgraded], "unknown", "node2 reports no states"),
    (&[HostUpgraded, Unplacing], "unknown", "node2 reports no states"),
    (&[HostUpgraded, HostUnreachable], "unknown", "node2 reports no states"),
    (&[HostUpgraded, Phase(FAILED)], "failed", "exit status 3"),
    // A suspension is the host's own word, so it precedes all else. A kill applies only to what seems to run.
    (&[Suspended], "suspended", "node2 has no lease"),
    (&[Suspended, Unplacing], "suspended", "node2 has no lease"),
    (&[Suspended, HostLost], "suspended", "node2 has no lease"),
    (&[Suspended, HostUnreachable], "suspended", "node2 has no lease"),
    (&[Suspended, HostUpgraded], "suspended", "node2 has no lease"),
    (&[Suspended, AwaitsMirror, Snapshot], "suspended", "node2 has no lease"),
    (&[Suspended, Unplaced], "pending", "about to be placed"),
    (&[Killed], "stopped", "killed, because node2 has lost its lease"),
    (&[Killed, PAUSED, PausedForBackup], "stopped", "killed"),
    (&[Killed, AwaitsMirror], "stopped", "killed"),
    (&[Killed, STARTING], "starting", "waiting for the guest to boot"),
    (&[Killed, HostUnreachable], "unknown", "node2 is unreachable"),
    // The reports about a guest refine its phase.
    (&[AwaitsMirror], "starting", "paused until blixard-relay.service mirrors"),
    (&[AwaitsMirror, STARTING], "starting", "paused until blixard-relay.service mirrors"),
    (&[AwaitsMirror, UNREADY], "unready", ""),
    (&[AwaitsMirror, HostLost], "unknown", "node2 is unreachable"),
    (&[PausedForBackup], "running", ""),
    (&[PausedForBackup, PAUSED], "paused", "paused while a backup"),
    (&[Snapshot], "running", ""),
    (&[Snapshot, STARTING], "starting", "a snapshot is copying its volumes"),
    (&[Snapshot, Unplacing], "stopping", "a snapshot is copying its volumes"),
    (&[Snapshot, AwaitsMirror], "starting", "a snapshot is copying its volumes"),
];

#[test]
fn the_most_specific_fact_gives_the_state_and_the_reason() {
    let mut wrong = Vec::new();
    for (facts, state, reason) in TABLE {
        let shown = status(&[Replica { number: 0, facts }, Replica { number: 1, facts: &[] }]).instances;
        if shown[0].state != *state || !shown[0].reason.starts_with(reason) {
            wrong.push(format!("{facts:?}: {}, {}", shown[0].state, shown[0].reason));
        }
        assert_eq!((&*shown[1].state, &*shown[1].reason), ("running", ""), "{facts:?} affect another host");
    }
    assert_eq!(wrong, [""; 0]);
}
