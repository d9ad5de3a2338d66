use blixard_model::command::{Command, ManifestOrigin, ManifestReply};
use blixard_model::manifest::UpdatePolicy;
use blixard_model::runner_history::{ChoiceNumber, RunnerHistory};
use blixard_model::types::{Failover, Level, NodeRole, Priority};
use blixard_model::unit::{Observed, ObservedVm, UnitChange, UnitPhase};

use super::*;
use crate::reconcile::{KnownAttempts, reconcile, report, report_hold};
use crate::schedule::schedule;
use crate::state::InitialNode;
use crate::state::tests::{Fixture, assert_refused, id, manifest, vm};

const HERE: NodeId = NodeId(1);
const POLICIES: [UpdatePolicy; 3] = [UpdatePolicy::Rolling, UpdatePolicy::OnRestart, UpdatePolicy::Manual];

/// A cluster with the VM `db`, and its only host.
struct Site {
    cluster: Fixture,
    host: Observed,
    policy: UpdatePolicy,
    disk_mib: u64,
    /// The release of each start.
    starts: Vec<u8>,
}

fn release_of(runner: &StorePath) -> u8 {
    runner.as_str().split('-').nth(2).unwrap().parse().unwrap()
}

impl Site {
    fn new(policy: UpdatePolicy) -> Self {
        Self::with_disk(policy, 10)
    }

    fn with_disk(policy: UpdatePolicy, disk_mib: u64) -> Self {
        let cluster = Fixture::of_nodes(1);
        let mut site = Self { cluster, host: Observed::default(), policy, disk_mib, starts: Vec::new() };
        site.deploy(1);
        site
    }

    fn spec(&self, release: u8) -> VmSpec {
        let update_policy = Some(self.policy);
        VmSpec { disk_mib: self.disk_mib, failover: Failover::Manual, update_policy, ..vm(&format!("db-{release}"), 1) }
    }

    fn declare(&mut self, release: u8) {
        self.cluster.declare(&[("db", self.spec(release))]);
        self.settle();
    }

    /// Declares a release, and starts its update if that waits.
    fn deploy(&mut self, release: u8) {
        self.declare(release);
        self.steer(false);
    }

    /// Offers a release as a host does when its agent starts.
    fn boot(&mut self, release: u8, number: ChoiceNumber) -> Reply {
        let from = ManifestOrigin::Host { node: HERE, activated: false, authority: false, carried: 0, number };
        let mut manifest = manifest(&[("db", self.spec(release))]);
        if number == ChoiceNumber::default() {
            // The manifest is new to the cluster.
            manifest.vms.insert(id("web-0").vm, vm(&format!("web-{}", self.cluster.index), 1));
        }
        let reply = self.cluster.propose(Command::OfferManifest { manifest, from });
        self.settle();
        reply
    }

    fn steer(&mut self, back: bool) -> Reply {
        let reply = self.cluster.propose(Command::ControlRollout { vm: id("db-0").vm, back });
        self.settle();
        reply
    }

    fn set_running(&mut self, running: bool) {
        self.cluster.propose(Command::SetVmRunning { name: id("db-0").vm, running });
        self.settle();
    }

    fn restart(&mut self) {
        assert_eq!(self.cluster.propose(Command::Restart { instance: id("db-0"), force: true }), Reply::Done);
        self.settle();
    }

    fn restore(&mut self, backup: &Fixture) {
        self.cluster = Fixture { index: self.cluster.index, ..backup.clone() };
        self.cluster.begin_epoch(InitialNode::Survivor(HERE)).unwrap();
    }

    fn manifest_number(&self) -> ChoiceNumber {
        self.cluster.state.numbered_manifest().unwrap().number
    }

    fn cause(&self) -> Option<HoldCause> {
        self.cluster.state.update_hold(&id("db-0").vm).map(|hold| hold.cause.clone())
    }

    /// Returns the release that the cluster shows as running.
    fn shown(&self) -> Option<u8> {
        let placement = self.cluster.placement("db-0").filter(|placement| placement.phase == InstancePhase::Running)?;
        Some(release_of(&placement.unit.runner))
    }

    /// Lets the leader and the host act until neither has anything to do.
    fn settle(&mut self) {
        for _ in 0..20 {
            let index = self.cluster.index;
            for decision in schedule(&self.cluster.state, self.cluster.later()) {
                self.cluster.decide(decision);
            }

            let actions = reconcile(HERE, &self.cluster.state, &self.host, &KnownAttempts::default());
            let is_idle = actions.is_empty();
            for action in actions {
                self.perform(action.change);
            }

            let (vms, tasks) = report(HERE, &self.cluster.state, &self.host, &KnownAttempts::default());
            let usual = (!vms.is_empty()).then_some(Command::Report { node: HERE, vms, tasks });
            if let Some(command) = report_hold(HERE, &self.cluster.state, &self.host).or(usual) {
                self.cluster.propose(command);
            }
            if is_idle && index == self.cluster.index {
                return;
            }
        }
        panic!("the cluster does not come to rest: {:?}", self.cluster.log.last());
    }

    fn perform(&mut self, change: UnitChange) {
        match change {
            UnitChange::RecordRunner(id, runner, choice, _) => {
                let history = RunnerHistory::following(self.host.runner_histories.get(&id), &runner, choice);
                self.host.runner_histories.insert(id, history);
            }
            UnitChange::StopVm(id) => _ = self.host.vms.remove(&id),
            UnitChange::StartVm(unit, ..) | UnitChange::UpdateVm(unit, _) => {
                if unit.instance == id("db-0") && !self.host.vms.contains_key(&unit.instance) {
                    self.starts.push(release_of(&unit.runner));
                }
                let id = unit.instance.clone();
                let vm = ObservedVm { phase: UnitPhase::Running, installed: Some(unit), restarts: 0, last_exit: None };
                self.host.vms.insert(id, vm);
            }
            other => panic!("unexpected: {other:?}"),
        }
    }
}

/// Returns a cluster that has upgraded `db` from release 1 to 2, and has then been restored from a backup with 1.
fn restored(policy: UpdatePolicy) -> (Site, ChoiceNumber) {
    let mut site = Site::new(policy);
    let backup = site.cluster.clone();
    site.deploy(2);
    let lost = site.manifest_number();
    site.restore(&backup);
    (site, lost)
}

#[test]
fn a_restore_restarts_nothing_whether_the_hold_or_the_lost_manifest_comes_first() {
    for policy in POLICIES {
        for is_hold_first in [true, false] {
            let (mut site, lost) = restored(policy);
            if is_hold_first {
                site.settle();
                assert_eq!((site.cause(), site.shown()), (Some(HoldCause::EarlierRunner), Some(2)));
            }
            site.boot(2, lost);
            assert_eq!((site.cause(), site.shown(), &site.starts[..]), (None, Some(2), &[1, 2][..]), "{policy:?}");
            assert_eq!(site.cluster.state.rollouts().count(), 0, "{policy:?}");
        }
    }
}

#[test]
fn a_restore_does_not_take_back_a_vm_without_data() {
    for (policy, is_down) in POLICIES.into_iter().flat_map(|policy| [(policy, false), (policy, true)]) {
        let mut site = Site::with_disk(policy, 0);
        let backup = site.cluster.clone();
        site.deploy(2);
        let lost = site.manifest_number();
        site.restore(&backup);
        if is_down {
            site.host.vms.clear();
            site.cluster.propose(Command::Restart { instance: id("db-0"), force: true });
        }
        site.boot(2, lost);
        let starts = if is_down { vec![1, 2, 2] } else { vec![1, 2] };
        assert_eq!((site.cause(), site.shown(), site.starts), (None, Some(2), starts), "{policy:?}");
    }
}

#[test]
fn a_change_that_keeps_the_runner_keeps_the_hold() {
    let (mut site, _) = restored(UpdatePolicy::Manual);
    site.settle();
    site.cluster.declare(&[("db", VmSpec { priority: Priority::MAX, ..site.spec(1) })]);
    site.restart();
    assert_eq!((site.cause(), site.shown()), (Some(HoldCause::EarlierRunner), Some(2)));
}

#[test]
fn an_instance_that_is_down_waits_for_the_lost_manifest() {
    for policy in POLICIES {
        let (mut site, lost) = restored(policy);
        site.host.vms.clear();
        site.settle();
        assert_eq!((site.cause(), site.shown()), (Some(HoldCause::EarlierRunner), None));
        site.boot(2, lost);
        assert_eq!((site.cause(), site.shown(), &site.starts[..]), (None, Some(2), &[1, 2, 2][..]), "{policy:?}");
    }
}

#[test]
fn a_backup_from_before_the_histories_does_not_take_the_data_back() {
    let mut site = Site::new(UpdatePolicy::Rolling);
    let mut backup = Fixture::of_nodes(1);
    backup.state.cluster.as_mut().unwrap().level = Level::PREVIOUS_RELEASE;
    backup.rows = backup.state.all_rows().into_iter().map(|row| ((row.table, row.key), row.value.unwrap())).collect();
    backup.declare(&[("db", site.spec(1))]);
    backup.settle();

    site.deploy(2);
    site.restore(&backup);
    site.host.vms.clear();
    site.settle();
    let message = site.cluster.placement("db-0").unwrap().message;
    assert!(message.contains("deployed after the restored state"), "{message}");

    site.cluster.decide(Command::RaiseLevel { level: Level::NEWEST });
    site.settle();
    assert_eq!((site.cause(), &site.starts[..]), (Some(HoldCause::EarlierRunner), &[1, 2][..]));

    site.deploy(3);
    assert_eq!((site.cause(), site.shown()), (None, Some(3)));
}

#[test]
fn a_held_instance_restarts_with_its_own_runner_and_goes_back_only_by_a_rollback() {
    let (mut site, _) = restored(UpdatePolicy::Rolling);
    site.settle();
    site.restart();
    assert_refused(&site.steer(false), &["has moved on"]);
    assert_eq!(site.starts, [1, 2, 2]);

    assert_eq!(site.steer(true), Reply::Done);
    assert_eq!((site.cause(), site.shown(), site.cluster.state.rollouts().count()), (None, Some(1), 0));
}

#[test]
fn a_restore_of_the_data_ends_the_hold() {
    let (after_restore, _) = restored(UpdatePolicy::Rolling);
    let mut after_boot = Site::new(UpdatePolicy::Rolling);
    after_boot.deploy(2);
    after_boot.boot(1, ChoiceNumber::default());

    for mut site in [after_restore, after_boot] {
        site.settle();
        site.host.runner_histories.clear();
        site.restart();
        assert_eq!((site.cause(), &site.starts[..], site.cluster.state.rollouts().count()), (None, &[1, 2, 1][..], 0));
    }
}

#[test]
fn a_restore_does_not_bring_back_a_manifest_that_was_taken_back() {
    let mut site = Site::new(UpdatePolicy::Rolling);
    let backup = site.cluster.clone();
    site.deploy(2);
    let undone = site.manifest_number();
    site.deploy(1);
    let newest = site.manifest_number();
    site.restore(&backup);

    site.boot(1, newest);
    assert!(matches!(site.boot(2, undone), Reply::Manifest { result: ManifestReply::Held, .. }));
}

#[test]
fn the_manifest_of_a_reinstalled_host_does_not_outrank_those_of_the_absent_ones() {
    let mut site = Site::new(UpdatePolicy::Rolling);
    site.cluster.join(2, NodeRole::Server);
    let backup = site.cluster.clone();
    site.deploy(3);
    let newest = site.manifest_number();
    site.restore(&backup);

    site.boot(2, ChoiceNumber::default());
    assert!(matches!(site.boot(3, newest), Reply::Manifest { result: ManifestReply::Applied, .. }));
}

#[test]
fn a_rollback_is_refused_until_every_host_has_reported_after_a_restore() {
    let mut site = Site::new(UpdatePolicy::Rolling);
    site.deploy(2);
    site.cluster.join(2, NodeRole::Server);
    let backup = site.cluster.clone();
    site.restore(&backup);

    assert_refused(&site.steer(true), &["are unknown since the cluster was recovered"]);
}

#[test]
fn a_change_of_directory_that_was_undone_is_held_again() {
    let mut site = Site::new(UpdatePolicy::Rolling);
    site.deploy(2);
    site.declare(1);
    site.host.unused_directories.insert(id("db-0"), (site.spec(2).runners[0].clone(), "/var/lib/16".to_owned()));
    site.declare(2);
    assert_eq!((site.cause().is_some(), &site.starts[..]), (true, &[1, 2, 1][..]));
}

#[test]
fn a_rollback_works_although_the_lost_choices_were_made_with_a_clock_that_was_ahead() {
    let mut site = Site::new(UpdatePolicy::Rolling);
    let backup = site.cluster.clone();
    site.cluster.state.counters.choice = ChoiceNumber(1 << 50);
    site.deploy(2);
    site.restore(&backup);
    site.settle();
    site.steer(true);
    assert_eq!(site.starts, [1, 2, 1]);
}

#[test]
fn the_manifest_of_a_host_that_missed_a_deployment_does_not_win_after_a_restore() {
    for is_stale_first in [true, false] {
        let mut site = Site::new(UpdatePolicy::OnRestart);
        let backup = site.cluster.clone();
        // The data never meets release 2.
        site.declare(2);
        let stale = site.manifest_number();
        site.deploy(3);
        let newest = site.manifest_number();
        site.restore(&backup);
        site.host.vms.clear();

        if is_stale_first {
            site.boot(2, stale);
        }
        site.boot(3, newest);
        assert!(matches!(site.boot(2, stale), Reply::Manifest { result: ManifestReply::Held, .. }));
        assert_eq!((site.cause(), &site.starts[..]), (None, &[1, 3, 3][..]));
        assert!(site.cluster.state.is_earlier_manifest(manifest(&[("db", site.spec(2))]).hash()));
    }
}

#[test]
fn a_boot_updates_to_a_new_runner_but_not_to_an_earlier_one() {
    let mut site = Site::new(UpdatePolicy::Rolling);
    site.boot(2, ChoiceNumber::default());
    site.boot(1, ChoiceNumber::default());
    site.restart();
    assert_eq!((site.cause(), &site.starts[..]), (Some(HoldCause::EarlierRunner), &[1, 2, 2][..]));

    // A deployment that leaves the runner as it is asks for nothing.
    site.declare(1);
    assert_eq!((site.cause(), site.shown()), (Some(HoldCause::EarlierRunner), Some(2)));
}

#[test]
fn every_request_takes_the_data_back() {
    let requests: [fn(&mut Site); 3] = [
        |site| site.declare(1),
        |site| _ = site.steer(true),
        |site| _ = site.cluster.propose(Command::RollBackManifest { from: "ada".to_owned() }),
    ];
    for request in requests {
        let mut site = Site::new(UpdatePolicy::Rolling);
        site.deploy(2);
        site.host.unused_directories.insert(id("db-0"), (site.spec(1).runners[0].clone(), "/var/lib/17".to_owned()));
        request(&mut site);
        site.settle();
        assert_eq!(site.starts, [1, 2, 1]);
    }
}

#[test]
fn an_update_that_leaves_a_directory_waits_for_a_user_and_the_old_release_stays_available() {
    let directory = "/var/lib/postgresql/16".to_owned();
    for (policy, is_stopped) in
        [(UpdatePolicy::Rolling, false), (UpdatePolicy::Rolling, true), (UpdatePolicy::OnRestart, false)]
    {
        let mut site = Site::new(policy);
        site.host.unused_directories.insert(id("db-0"), (site.spec(2).runners[0].clone(), directory.clone()));
        site.set_running(!is_stopped);
        site.declare(2);
        if is_stopped {
            site.set_running(true);
        } else {
            assert_eq!(site.starts, [1]);
            site.restart();
        }
        assert_eq!(
            (site.cause(), &site.starts[..]),
            (Some(HoldCause::UnusedDirectory(directory.clone())), &[1, 1][..])
        );

        site.steer(false);
        assert_eq!((site.cause(), site.shown()), (None, Some(2)), "{policy:?}");
    }
}

#[test]
fn an_update_that_needs_a_new_placement_is_held_before_the_guest_stops() {
    let mut site = Site::new(UpdatePolicy::Rolling);
    site.host.unused_directories.insert(id("db-0"), (site.spec(2).runners[0].clone(), "/var/lib/16".to_owned()));
    site.cluster.declare(&[("db", site.spec(2))]);
    site.cluster.run_after(60);
    let generation = site.cluster.placement("db-0").unwrap().unit.generation;
    site.cluster.decide(Command::Unplace { instance: id("db-0"), generation, to: None });
    assert!(site.cluster.is_db_stopping());
    site.settle();
    assert_eq!((site.cause().is_some(), site.shown(), &site.starts[..]), (true, Some(1), &[1][..]));

    site.steer(false);
    assert_eq!(site.starts, [1, 2]);
}

#[test]
fn a_failed_update_halts_if_the_vm_uses_a_directory_of_its_host() {
    let phase_at = |level| {
        let mut cluster = Fixture::of_nodes(1);
        cluster.state.cluster.as_mut().unwrap().level = level;
        cluster.rows =
            cluster.state.all_rows().into_iter().map(|row| ((row.table, row.key), row.value.unwrap())).collect();
        for release in ["a", "b"] {
            cluster.run();
            let host = Some("node1".parse().unwrap());
            cluster.declare(&[("db", VmSpec { uses: vec!["/srv/mail".to_owned()], host, ..vm(release, 1) })]);
        }
        cluster.settle();
        cluster.report_exits("db-0", 3);
        cluster.settle();
        cluster.state.rollout(&id("db-0").vm).unwrap().phase
    };
    assert_eq!([Level(11), Level(12)].map(phase_at), [RolloutPhase::RollingBack, RolloutPhase::Halted]);
}
