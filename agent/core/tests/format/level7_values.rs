//! The encoding of the violations, differences, task abort reasons, and states of copies and migrations that `apply`
//! stores from level 7 on.

use std::fmt::Debug;

use blixard_core::state::{AbortReason, CopyEvent, MigrationEvent, ReserveAdmission};
use blixard_model::command::RelocationReason;
use blixard_model::format;
use blixard_model::manifest::firewalls::{Direction, FirewallViolation};
use blixard_model::manifest::services::ServiceViolation;
use blixard_model::manifest::{
    AdoptionPolicy, Difference, LiveMode, RuleViolation, SchedulingPolicy, UpdatePolicy, Violation, VmDifference,
};
use blixard_model::migration::{AttemptPhase, BlockedReason, Blocker, MigrationFailure, MigrationOutcome, Mobility};
use blixard_model::refusal::{CopyRefusal, MigrationRefusal, NodeRef};
use blixard_model::replication::{CopyMode, CopyState, Fate, VolumeHandover};
use blixard_model::types::{Failover, Hypervisor, LeaseTerms, NodeId, Priority, Timestamp};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::hex;
use super::level7_refusals::{RUNNER, parse};

const GOLDEN: &str = include_str!("golden/7-values.txt");

/// Returns one golden line per sample. Asserts that there is a sample of each variant, in order, and that it decodes.
fn lines<T: Serialize + DeserializeOwned + PartialEq + Debug>(word: &str, samples: &[T]) -> Vec<String> {
    let next = postcard::from_bytes::<T>(&[u8::try_from(samples.len()).unwrap()]);
    assert!(matches!(next, Err(postcard::DeserializerError::Custom(_))), "the last {word} has no sample");
    let line = |(index, sample): (u8, &T)| {
        let bytes = format::encode_row(sample);
        assert_eq!((bytes[0], format::decode_row::<T>(&bytes).as_ref()), (index, Ok(sample)));
        let name: String = format!("{sample:?}").chars().take_while(char::is_ascii_alphanumeric).collect();
        format!("{word} {} {name}", hex(&bytes))
    };
    (0..).zip(samples).map(line).collect()
}

fn violations() -> Vec<Violation> {
    vec![
        Violation::ServerCount(2),
        Violation::NoUpdatesPerHost,
        Violation::EarlyReplacement(9),
        Violation::SharedKey(parse("beta")),
        Violation::AddressRanges,
        Violation::UnknownNetwork("a".to_owned()),
        Violation::TooManyInterfaces,
        Violation::TotalOverflow,
        Violation::SharedRunner(parse(RUNNER), "a".to_owned()),
        Violation::NoRunner,
        Violation::TooManyRunners(10_001),
        Violation::System("a".to_owned()),
        Violation::NoVcpu,
        Violation::NoMemory,
        Violation::MemoryOverflow,
        Violation::MinAvailable(5, 2),
        Violation::LabelKey("a".to_owned()),
        Violation::UsesTooLarge,
        Violation::TooManyNeeds,
        Violation::StopTimeout,
        Violation::VolumeReplicas(3),
        Violation::ReplicationNeedsQemu(Hypervisor::Firecracker),
        Violation::NothingToReplicate,
        Violation::PinnedReplication,
        Violation::Rule(RuleViolation::LongChain),
        Violation::DiskLimitsNeedQemu(Hypervisor::Firecracker),
        Violation::OverlappingNetwork("a".to_owned()),
        Violation::NetworkNameTaken,
        Violation::Mtu(100),
        Violation::SubnetContainsHost(parse("a")),
        Violation::Service(ServiceViolation::UnknownVm),
        Violation::Firewall(FirewallViolation::UnknownVm(parse("a"))),
    ]
}

fn service_violations() -> Vec<ServiceViolation> {
    vec![
        ServiceViolation::UnknownVm,
        ServiceViolation::NoEffect,
        ServiceViolation::NoReplicaAddress,
        ServiceViolation::NotPrivate,
        ServiceViolation::NameTaken(parse("a")),
        ServiceViolation::LeaveSeconds,
        ServiceViolation::PortTaken(parse("a")),
        ServiceViolation::AddressTaken(parse("a")),
        ServiceViolation::UnusableAddress([192, 0, 2, 80].into()),
        ServiceViolation::NetworkFull,
        ServiceViolation::NoNat,
        ServiceViolation::OutboundAddress,
        ServiceViolation::AddressFollows(parse("a")),
        ServiceViolation::SharedFailover(parse("a")),
        ServiceViolation::Range,
    ]
}

fn differences() -> Vec<Difference> {
    vec![
        Difference::Servers([3, 5]),
        Difference::ReplaceServersAfterSeconds([300, 60]),
        Difference::Lease([LeaseTerms::DEFAULT, serde_json::from_str(r#""fast""#).unwrap()]),
        Difference::Adopt([AdoptionPolicy::FirstHost, AdoptionPolicy::MostHosts]),
        Difference::UpdatePolicy([UpdatePolicy::Rolling, UpdatePolicy::Live]),
        Difference::UpdatesPerHost([4, 2]),
        Difference::KeepTasksSeconds([1, 2]),
        Difference::KeyAdded(parse("beta")),
        Difference::KeyRemoved(parse("beta")),
        Difference::KeyChanged(parse("beta")),
        Difference::VmAdded(parse("web")),
        Difference::VmRemoved(parse("web")),
        Difference::VmChanged(parse("web"), vec![VmDifference::Runners]),
        Difference::Scheduling([SchedulingPolicy::default(), SchedulingPolicy { rebalance: true, ..<_>::default() }]),
        Difference::PrivateNetwork(parse("a"), [None, None]),
        Difference::AntiSpoofing("a".to_owned(), true),
        Difference::Service(parse("a"), Box::default()),
        Difference::Firewall(parse("a"), Box::default()),
        Difference::DefaultDeny(Direction::Outbound, true),
    ]
}

fn vm_differences() -> Vec<VmDifference> {
    vec![
        VmDifference::Runner,
        VmDifference::Runners,
        VmDifference::Replicas([1, 2]),
        VmDifference::Vcpus([1, 2]),
        VmDifference::MemoryMib([1, 2]),
        VmDifference::DiskMib([1, 2]),
        VmDifference::Supervision,
        VmDifference::Constraints,
        VmDifference::Failover([Failover::Automatic, Failover::Manual]),
        VmDifference::Priority([Priority::default(), Priority::MAX]),
        VmDifference::UpdateSettings,
        VmDifference::MinAvailable([1, 2]),
        VmDifference::Timeouts,
        VmDifference::VolumeReplicas([1, 2]),
        VmDifference::VolumeSettings,
        VmDifference::MigrationSettings,
        VmDifference::PlacementRules,
        VmDifference::DiskLimits,
        VmDifference::Router([false, true]),
        VmDifference::RootVolume([false, true]),
    ]
}

fn copy_lines() -> Vec<String> {
    use CopyEvent::{Assigned, Dropped, MoveFailed, NewerVolumes, OlderCopyAccepted, Promoted};
    use CopyRefusal::{Current, Installing, MayBeRunning, NoCompleteCopy, NoVolumes, OtherDate, Stale};
    use CopyState::{InSync, OutOfSync, Precopied, Restoring, Sealed};
    let beta = || NodeRef { id: NodeId(2), name: Some(parse("beta")) };
    let unreachable = CopyRefusal::PrimaryUnreachable(beta());
    let not_promoted = CopyRefusal::NotPromoted(beta());
    let refusals =
        [Stale, NoVolumes, Installing, unreachable, MayBeRunning, Current, NoCompleteCopy, OtherDate, not_promoted];
    let promoted = Promoted(parse("beta"));
    let failed = MoveFailed("a".to_owned());
    let events =
        [Assigned, CopyEvent::InSync, CopyEvent::OutOfSync, Dropped, promoted, failed, OlderCopyAccepted, NewerVolumes];
    let mut events = lines("copy-event", &events);
    assert_eq!(events.pop().unwrap(), "copy-event 07 NewerVolumes", "level 8 has added it");
    let requested = VolumeHandover::Move { force: true, bandwidth_mib: Some(parse("50")) };
    [
        lines("copy-refusal", &refusals),
        events,
        lines("copy-state", &[OutOfSync, Precopied, InSync, Sealed, Restoring]),
        lines("copy-mode", &[CopyMode::Move, CopyMode::Replica, CopyMode::SyncedReplica]),
        lines("handover", &[requested, VolumeHandover::Drain, VolumeHandover::OlderCopy]),
        lines("fate", &[Fate::Kept, Fate::Superseded, Fate::Removable]),
    ]
    .concat()
}

fn reasons() -> Vec<BlockedReason> {
    vec![
        BlockedReason::FeatureLevel,
        BlockedReason::Hypervisor(Hypervisor::Firecracker),
        BlockedReason::Pinned,
        BlockedReason::NotRunning,
        BlockedReason::Unexamined,
        BlockedReason::Runner(Blocker::HostShare),
        BlockedReason::UpdatePending,
        BlockedReason::LocalVolumes,
        BlockedReason::Unmirrored,
        BlockedReason::NoTarget,
        BlockedReason::OldFence(parse("beta")),
        BlockedReason::Cpu(parse("beta"), 3),
        BlockedReason::Failed,
        BlockedReason::CpuVendor(parse("beta")),
        BlockedReason::RunnerMissing(parse("beta")),
    ]
}

fn migration_lines() -> Vec<String> {
    use AttemptPhase::{Aborting, Activating, Checking, Copying, Preparing};
    use Blocker::{HostShare, NinePShare, OldQemu, Passthrough, ScratchVolume, Script};
    use MigrationRefusal::{InProgress, NotRunning, Stale};
    let failures = [
        MigrationFailure::Cancelled,
        MigrationFailure::Stopped,
        MigrationFailure::TargetUnavailable,
        MigrationFailure::CopyOutOfSync,
        MigrationFailure::TimedOut,
        MigrationFailure::NotConverged(900),
        MigrationFailure::NoQuorum,
        MigrationFailure::Blocked(BlockedReason::Pinned),
        MigrationFailure::Unsupported("a".to_owned()),
        MigrationFailure::Error("a".to_owned()),
    ];
    let pause_ms = Some(40);
    let total_ms = 2_500;
    let events = [
        MigrationEvent::Started { to: parse("beta") },
        MigrationEvent::HandedOver { from: parse("beta") },
        MigrationEvent::Completed { pause_ms, total_ms },
        MigrationEvent::Failed(MigrationFailure::TimedOut),
    ];
    let failed = MigrationOutcome::Failed { failure: MigrationFailure::TimedOut, count: 2, at: Timestamp(7) };
    [
        lines("migration-refusal", &[Stale, NotRunning, InProgress]),
        lines("migration-event", &events),
        lines("migration-phase", &[Checking, Preparing, Copying, Aborting, Activating]),
        lines("migration-outcome", &[MigrationOutcome::Completed { pause_ms, total_ms }, failed]),
        lines("migration-failure", &failures),
        lines("reason", &reasons()),
        lines("mobility", &[Mobility::HostCpu, Mobility::NamedCpu, Mobility::Blocked(HostShare)]),
        lines("blocker", &[Script, NinePShare, HostShare, Passthrough, ScratchVolume, OldQemu]),
        lines("live-mode", &[LiveMode::Auto, LiveMode::Always, LiveMode::Never]),
    ]
    .concat()
}

fn scheduling_lines() -> Vec<String> {
    use RelocationReason::{Balance, Load, Preference, Rule, Spread};
    let violations = [
        RuleViolation::UnknownVm(parse("db")),
        RuleViolation::NamesItself,
        RuleViolation::Cycle(vec![parse("db"), parse("db")]),
        RuleViolation::LongChain,
        RuleViolation::Contradiction(parse("db")),
        RuleViolation::NoCommonHost(parse("db")),
        RuleViolation::PinnedTogether(parse("db")),
        RuleViolation::TooFewReplicas(parse("db")),
        RuleViolation::FailbackWithoutPreference,
        RuleViolation::EverywhereWithReplication,
    ];
    [
        lines("rule-violation", &violations),
        lines("relocation-reason", &[Rule, Spread, Preference, Load, Balance]),
        lines(
            "admission",
            &[
                ReserveAdmission::New,
                ReserveAdmission::Deferred(blixard_model::types::NodeId(2)),
                ReserveAdmission::Displaced,
            ],
        ),
    ]
    .concat()
}

#[test]
fn the_encoding_of_each_stored_value_is_stable() {
    let now = [
        lines("violation", &violations()),
        lines("service-violation", &service_violations()),
        lines(
            "firewall-violation",
            &[
                FirewallViolation::UnknownVm(parse("a")),
                FirewallViolation::UnknownAddress(parse("a")),
                FirewallViolation::AddressTaken(parse("192.0.2.7")),
            ],
        ),
        lines("difference", &differences()),
        lines("vm-difference", &vm_differences()),
        lines(
            "abort",
            &[
                AbortReason::Timeout(60),
                AbortReason::NodeConfirmedDead,
                AbortReason::NodeRemoved,
                AbortReason::Superseded,
            ],
        ),
        copy_lines(),
        migration_lines(),
        scheduling_lines(),
    ]
    .concat();
    assert!(
        GOLDEN.lines().eq(&now),
        "stored values have changed. Once their level is released, lines may only be added. They are now:\n{}\n",
        now.join("\n")
    );
}
