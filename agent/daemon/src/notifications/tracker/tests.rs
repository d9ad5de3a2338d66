use blixard_model::types::ExitCause;
use blixard_proto::api::{self as proto, Problem};
use blixard_proto::problem::{ProblemCode as Code, Subject};

use super::*;
use crate::config::notifications::NotificationTarget;
use crate::notifications::alerts::Situation;
use crate::notifications::crashes::Exits;
use crate::notifications::crashes::tests::restarted;
use crate::notifications::message::tests::origin;

/// A leader with the default delays, whose cluster has the hosts alpha and beta, and 50 instances on beta.
struct Leader {
    tracker: Tracker,
    ledger: Ledger,
    now: Instant,
    /// Has the wall clock.
    origin: Origin,
    status: proto::StatusReply,
    /// The problems in the hosts' reports.
    reported: Vec<Problem>,
    is_target_down: bool,
}

fn tracker() -> Tracker {
    let targets = [("mail".to_owned(), NotificationTarget::Command(Vec::new()))].into();
    Tracker::new(&NotificationSettings { targets, ..NotificationSettings::default() })
}

impl Leader {
    fn new() -> Self {
        let host = |name: &str| proto::Node {
            name: name.to_owned(),
            alive: true,
            availability: "active".to_owned(),
            worker: Some(proto::Worker::default()),
            ..proto::Node::default()
        };
        let instance = |replica| proto::Instance {
            name: format!("web-{replica}"),
            vm: "web".to_owned(),
            node: "beta".to_owned(),
            state: "running".to_owned(),
            failover: "automatic".to_owned(),
            ..proto::Instance::default()
        };
        let nodes = vec![host("alpha"), host("beta")];
        let status = proto::StatusReply { nodes, instances: (0..50).map(instance).collect(), ..<_>::default() };
        let mut ledger = Ledger::default();
        ledger.crashes.record(&Exits::default());
        Self {
            tracker: tracker(),
            ledger,
            now: Instant::now(),
            origin: origin(),
            status,
            reported: Vec::new(),
            is_target_down: false,
        }
    }

    /// Continues as a new leader, which has only the stored ledger.
    fn hand_over(&mut self) {
        self.tracker = tracker();
        self.ledger = serde_json::from_slice(&self.ledger.encode()).unwrap();
    }

    fn crash(&mut self, restarts: u32) {
        self.ledger.crashes.record(&restarted("beta", restarts, ExitCause::KernelPanic));
    }

    /// Lets `seconds` pass with these problems, and returns the messages of that time.
    fn messages(&mut self, seconds: u64, problems: &[(Code, Subject<'_>)]) -> Vec<NotificationMessage> {
        self.status.problem_details =
            problems.iter().map(|(code, subject)| Problem::new(*code, *subject, "text", "hint")).collect();
        self.status.problem_details.extend(self.reported.clone());
        let situation = Situation::new(&self.status);
        for _ in 0..seconds / 2 {
            self.now += Duration::from_secs(2);
            let is_uncertain = &|key: &Key| situation.is_uncertain(key);
            let seen = Observation {
                now: self.now,
                origin: self.origin.clone(),
                alerts: situation.alerts(),
                updating: situation.updating(),
                is_uncertain,
            };
            self.tracker.step(&mut self.ledger, &seen);
        }
        let delivered = if self.is_target_down { 0 } else { self.ledger.queue.len() };
        self.ledger.queue.drain(..delivered).map(|queued| queued.message).collect()
    }

    fn titles(&mut self, seconds: u64, problems: &[(Code, Subject<'_>)]) -> String {
        let titles: Vec<_> = self.messages(seconds, problems).iter().map(NotificationMessage::title).collect();
        titles.join(", ").replace("[Blixard] ", "")
    }

    fn fail_over(&mut self) {
        let moved = |instance: &mut proto::Instance| {
            instance.node = "alpha".to_owned();
            FailoverNotice { instance: instance.name.clone(), from: "beta".to_owned(), to: "alpha".to_owned() }
        };
        self.tracker.add_failovers(self.status.instances.iter_mut().map(moved).collect(), self.now);
    }
}

const LOST: (Code, Subject<'_>) = (Code::HostUnreachable, Subject::Host("beta"));
const NO_SPARE_SERVER: (Code, Subject<'_>) = (Code::RedundancyLost, Subject::Cluster);
const NO_SPARE_HOST: (Code, Subject<'_>) = (Code::FailoverWithoutHost, Subject::Cluster);
const WEB: Subject<'_> = Subject::Instance("web-0");

#[test]
fn a_lost_host_with_fifty_vms_is_one_message_and_its_return_another() {
    let mut leader = Leader::new();
    leader.status.nodes[1].alive = false;
    let names: Vec<_> = leader.status.instances.iter().map(|instance| instance.name.clone()).collect();
    let with_all = |code| {
        let of_instances = names.iter().map(move |name| (code, Subject::Instance(name)));
        [LOST, NO_SPARE_SERVER, NO_SPARE_HOST].into_iter().chain(of_instances).collect::<Vec<_>>()
    };
    assert_eq!(leader.titles(100, &with_all(Code::InstanceUnknown)), "", "a slow watchdog delays the failover");
    leader.fail_over();
    let [firing] = leader.messages(120, &with_all(Code::InstanceDown)).try_into().unwrap();
    assert_eq!((&*firing.main.key.code, firing.related_count, firing.failover_count), ("host-unreachable", 2, 50));
    let text = firing.text();
    assert!(text.starts_with("error host-unreachable: text\n  failover: web-0 from beta to alpha\n"), "{text}");
    let end = "  effect redundancy-lost: text\n  effect failover-without-host: text\n    hint: hint\n  hint: hint\n\n";
    assert!(text.contains(end), "{text}");
    leader.hand_over();
    assert_eq!(leader.titles(3600, &[LOST, NO_SPARE_SERVER, NO_SPARE_HOST]), "");
    leader.status.nodes[1].alive = true;
    let [resolved] = leader.messages(3600, &[]).try_into().unwrap();
    assert_eq!((resolved.status, &resolved.incident), (AlertStatus::Resolved, &firing.id));
    assert_ne!(resolved.id, firing.id);
}

#[test]
fn a_failover_is_reported_even_if_its_host_is_back_at_once() {
    let mut leader = Leader::new();
    assert_eq!(leader.titles(20, &[LOST]), "");
    leader.fail_over();
    assert_eq!(leader.titles(3600, &[]), "failover");
}

#[test]
fn a_consequence_that_outlasts_the_loss_gets_its_own_message() {
    let mut leader = Leader::new();
    assert_eq!(leader.titles(200, &[LOST, NO_SPARE_HOST]), "host-unreachable beta");
    assert_eq!(leader.titles(100, &[NO_SPARE_HOST]), "resolved: host-unreachable beta, failover-without-host");
}

#[test]
fn a_start_is_reported_only_if_it_does_not_end() {
    let mut leader = Leader::new();
    assert_eq!(leader.titles(590, &[(Code::InstanceDown, WEB)]), "");
    assert_eq!(leader.titles(20, &[(Code::InstanceDown, WEB)]), "instance-down web-0");
}

#[test]
fn a_long_rolling_reboot_is_reported_only_if_a_host_does_not_return() {
    let mut leader = Leader::new();
    leader.status.reboots = Some(proto::Reboots::default());
    let pending = (Code::HostRebootPending, Subject::Host("beta"));
    for _ in 0..30 {
        leader.status.nodes[1].availability = "rebooting".to_owned();
        leader.status.nodes[1].held = 1;
        assert_eq!(leader.titles(900, &[pending, NO_SPARE_HOST]), "", "a large guest is migrating");
        leader.status.nodes[1].alive = false;
        assert_eq!(
            leader.titles(400, &[LOST, pending, NO_SPARE_SERVER, NO_SPARE_HOST, (Code::StandbyUnavailable, WEB)]),
            ""
        );
        leader.status.nodes[1].alive = true;
        leader.status.nodes[1].availability = "active".to_owned();
        assert_eq!(leader.titles(10, &[NO_SPARE_HOST]), "");
    }
    leader.status.nodes[1].availability = "rebooting".to_owned();
    leader.status.nodes[1].alive = false;
    assert_eq!(leader.titles(3600, &[LOST, pending, NO_SPARE_SERVER]), "host-unreachable beta");
}

#[test]
fn a_copy_that_makes_progress_is_expected() {
    let mut leader = Leader::new();
    let copying = proto::Standby { progress: Some(proto::CopyProgress::default()), ..proto::Standby::default() };
    leader.status.instances[0].standby = Some(copying);
    assert_eq!(leader.titles(3600, &[(Code::StandbyOutOfSync, WEB)]), "");
    leader.status.instances[0].standby = Some(proto::Standby::default());
    assert_eq!(leader.titles(610, &[(Code::StandbyOutOfSync, WEB)]), "standby-out-of-sync web-0");
}

#[test]
fn rollbacks_failed_backups_and_a_lack_of_spare_capacity_are_reported_promptly() {
    for problem in [(Code::UpdateRolledBack, Subject::Vm("web")), (Code::BackupFailed, WEB), NO_SPARE_HOST] {
        let mut leader = Leader::new();
        assert_eq!(leader.titles(28, &[problem]), "");
        assert!(leader.titles(6, &[problem]).starts_with(problem.0.as_str()));
        assert_eq!(leader.titles(20, &[]) + &leader.titles(100, &[problem]), "", "a short gap is no resolution");
        assert!(leader.titles(34, &[]).starts_with("resolved: "));
    }
}

#[test]
fn a_failed_update_is_one_message() {
    let mut leader = Leader::new();
    let state = proto::Rollout { vm: "web".to_owned(), state: "going".to_owned(), ..<_>::default() };
    leader.status.rollouts = vec![state];
    leader.crash(1);
    assert_eq!(leader.titles(100, &[(Code::InstanceCrashLoop, WEB)]), "");

    "returned".clone_into(&mut leader.status.rollouts[0].state);
    assert_eq!(leader.titles(3600, &[(Code::UpdateRolledBack, Subject::Vm("web"))]), "update-rolled-back web");
}

#[test]
fn a_problem_is_not_resolved_while_its_host_cannot_report_it() {
    let mut leader = Leader::new();
    assert_eq!(leader.titles(40, &[(Code::BackupFailed, WEB)]), "backup-failed web-0");
    leader.status.nodes[1].alive = false;
    assert_eq!(leader.titles(3600, &[LOST]), "host-unreachable beta");
    assert_eq!(leader.titles(3600, &[(Code::HostDead, Subject::Host("beta"))]), "");
    leader.status.nodes[1].alive = true;
    assert_eq!(leader.titles(40, &[]), "resolved: backup-failed web-0, resolved: host-unreachable beta");
}

#[test]
fn a_lost_primary_and_its_pending_instance_are_one_message() {
    let messages = Leader::new().messages(3600, &[(Code::InstancePending, WEB), (Code::PrimaryLost, WEB)]);
    assert_eq!(messages.len(), 1);
    assert!(messages[0].main.key.is(Code::PrimaryLost));
}

#[test]
fn a_failing_target_is_not_resolved_before_it_has_received_its_messages() {
    let mut leader = Leader::new();
    leader.is_target_down = true;
    leader.titles(40, &[(Code::NotificationFailed, Subject::Host("alpha"))]);
    leader.titles(100, &[]);
    leader.is_target_down = false;
    assert_eq!(leader.titles(2, &[]), "notification-failed alpha");
    assert_eq!(leader.titles(40, &[]), "resolved: notification-failed alpha");
}

#[test]
fn a_vm_that_waits_for_its_drained_host_is_a_transition() {
    let mut leader = Leader::new();
    leader.status.nodes[1].availability = "draining".to_owned();
    assert_eq!(leader.titles(590, &[(Code::InstancePending, WEB)]), "");
    assert_eq!(leader.titles(20, &[(Code::InstancePending, WEB)]), "instance-pending web-0");
}

#[test]
fn the_restarts_on_a_reported_host_are_part_of_its_resolution() {
    let mut leader = Leader::new();
    assert_eq!(leader.titles(200, &[LOST]), "host-unreachable beta");
    let restart = FailoverNotice { instance: "db-0".to_owned(), from: "beta".to_owned(), to: "beta".to_owned() };
    leader.tracker.add_failovers(vec![restart], leader.now);
    assert_eq!(leader.titles(3600, &[]), "resolved: host-unreachable beta");
}

#[test]
fn the_loss_that_a_warning_has_predicted_does_not_resolve_it() {
    let mut leader = Leader::new();
    assert_eq!(leader.titles(40, &[NO_SPARE_HOST]), "failover-without-host");
    leader.status.nodes[1].alive = false;
    assert_eq!(leader.titles(3600, &[LOST]), "host-unreachable beta");
}

fn from_alpha(code: Code, subject: Subject<'_>) -> Problem {
    Problem { reporter: "alpha".to_owned(), ..Problem::new(code, subject, "text", "hint") }
}

#[test]
fn only_the_report_or_the_removal_of_its_reporter_resolves_a_problem() {
    for is_removed in [false, true] {
        let mut leader = Leader::new();
        leader.reported = vec![from_alpha(Code::VolumeConflict, WEB)];
        assert_eq!(leader.titles(40, &[]), "volume-conflict web-0");
        leader.hand_over();
        leader.reported.clear();
        leader.status.reporting_hosts = vec!["beta".to_owned()];
        assert_eq!(leader.titles(3600, &[]), "");
        if is_removed {
            leader.status.nodes.remove(0);
        } else {
            leader.status.reporting_hosts.push("alpha".to_owned());
        }
        assert_eq!(leader.titles(40, &[]), "resolved: volume-conflict web-0");
    }
}

#[test]
fn a_problem_that_moves_to_another_reporter_is_reported_and_not_resolved() {
    let mut leader = Leader::new();
    leader.status.reporting_hosts = vec!["alpha".to_owned(), "beta".to_owned()];
    for reporter in ["alpha", "beta"] {
        leader.reported = vec![Problem { reporter: reporter.to_owned(), ..from_alpha(Code::DiskFailed, WEB) }];
        assert_eq!(leader.titles(3600, &[]), "disk-failed web-0", "{reporter}");
    }
}

#[test]
fn a_problem_that_continues_under_another_key_is_not_resolved() {
    let alpha = Subject::Host("alpha");
    for (first, second) in [
        ((Code::DiskHanging, alpha), (Code::DiskFailed, alpha)),
        ((Code::StandbyOutOfSync, WEB), (Code::StandbyMissing, WEB)),
        ((Code::NotificationFailed, alpha), (Code::NotificationFailed, Subject::Host("beta"))),
    ] {
        let mut leader = Leader::new();
        let mut statuses =
            |problems: &[_]| leader.messages(700, problems).iter().map(|message| message.status).collect::<Vec<_>>();
        assert_eq!(statuses(&[first]), [AlertStatus::Firing]);
        assert_eq!(statuses(&[second]), [AlertStatus::Firing], "{first:?}");
        assert_eq!(statuses(&[]), [AlertStatus::Resolved; 2]);
    }
}

#[test]
fn a_problem_is_not_resolved_while_the_state_of_its_vm_hides_it() {
    for (code, state) in [
        (Code::SharedStorageUnavailable, "pending"),
        (Code::ThawFailed, "paused"),
        (Code::InstanceDisconnected, "paused"),
    ] {
        let mut leader = Leader::new();
        assert_eq!(leader.messages(40, &[(code, WEB)]).len(), 1);
        leader.status.instances[0].state = state.to_owned();
        assert_eq!(leader.titles(3600, &[]), "", "{state}");
    }
}

#[test]
fn a_second_file_system_that_fills_gets_its_own_message() {
    let mut leader = Leader::new();
    for path in ["/backups", "/var/lib/blixard"] {
        let problem = from_alpha(Code::DiskSpaceLow, Subject::Host("alpha"));
        leader.reported.push(Problem { resource: path.to_owned(), ..problem });
        assert_eq!(leader.titles(3600, &[]), "disk-space-low alpha");
    }
    leader.status.reporting_hosts = vec!["alpha".to_owned()];
    leader.reported.remove(0);
    assert_eq!(leader.titles(3600, &[]), "resolved: disk-space-low alpha");
}

#[test]
fn a_crash_is_one_message_with_its_cause_whenever_the_leader_changes() {
    let mut leader = Leader::new();
    leader.crash(1);
    assert_eq!(leader.titles(10, &[]), "");
    leader.hand_over();
    leader.crash(1);
    let [message] = leader.messages(40, &[]).try_into().unwrap();
    assert_eq!(message.main.message, "web-0 has crashed on beta, and was restarted: kernel panic");
    leader.hand_over();
    leader.crash(1);
    assert_eq!(leader.titles(3600, &[]), "");
}

#[test]
fn the_message_about_a_crash_loop_covers_its_crashes() {
    let mut leader = Leader::new();
    leader.crash(1);
    let mut titles = leader.titles(10, &[]);
    for restarts in 2..50 {
        leader.crash(restarts);
        titles += &leader.titles(20, &[(Code::InstanceCrashLoop, WEB)]);
    }
    assert_eq!(titles, "instance-crash-loop web-0");
    assert_eq!(leader.titles(3600, &[]), "resolved: instance-crash-loop web-0");
}

#[test]
fn a_day_of_crashes_every_quarter_of_an_hour_is_a_few_messages_that_count_them() {
    let mut leader = Leader::new();
    let mut messages = Vec::new();
    for restarts in 1..=96 {
        leader.crash(restarts);
        messages.extend(leader.messages(900, &[]));
    }
    assert_eq!(messages.len(), 8);
    assert!(messages[7].main.message.ends_with("(the last of 24)"), "{}", messages[7].main.message);
}

#[test]
fn a_jump_of_the_clock_neither_floods_nor_delays_the_messages_about_crashes() {
    let mut leader = Leader::new();
    let counts = [(1, 0), (2, 4_000_000_000_000), (3, 0)].map(|(restarts, time_ms)| {
        leader.origin.time_ms = time_ms;
        leader.crash(restarts);
        leader.messages(40, &[]).len()
    });
    assert_eq!(counts, [1, 0, 1]);
}

#[test]
fn a_resolution_names_the_problems_that_shared_the_message_but_no_consequence() {
    let mut leader = Leader::new();
    leader.status.instances.clear();
    let both = [LOST, (Code::HostUnreachable, Subject::Host("alpha")), NO_SPARE_HOST];
    assert_eq!(leader.titles(200, &both), "host-unreachable alpha");
    leader.hand_over();
    let [resolved] = leader.messages(40, &[NO_SPARE_HOST]).try_into().unwrap();
    let names: Vec<_> = resolved.related.iter().map(|item| item.key.name.as_str()).collect();
    assert_eq!((names, resolved.related_count), (vec!["beta"], 1));
}

#[test]
fn each_failing_target_is_reported_and_resolved_by_itself() {
    let mut leader = Leader::new();
    let failed = Problem::new(Code::NotificationFailed, Subject::Host("alpha"), "", "");
    for target in ["chat", "pager"] {
        leader.reported.push(Problem { resource: target.to_owned(), ..failed.clone() });
        assert_eq!(leader.titles(40, &[]), "notification-failed alpha");
    }
    leader.reported.remove(0);
    assert_eq!(leader.titles(40, &[]), "resolved: notification-failed alpha");
}
