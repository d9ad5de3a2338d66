use blixard_model::types::CheckTiming;

use super::*;
use crate::hypervisor::guest_agent::tests::FakeGuest;

fn at(second: u64) -> BootTime {
    BootTime(0).after(Duration::from_secs(second))
}

fn passed(second: u64) -> RunStatus {
    RunStatus { has_passed: true, passed_at: at(second), ..RunStatus::default() }
}

/// Returns a guest whose checks, one each second, have failed from `since` to `last`.
fn failing(since: u64, last: u64) -> RunStatus {
    let failures = (since..=last).fold(Failures::default(), |failures, second| failures.after_failure(at(second)));
    RunStatus { failures, error: Some("refused".to_owned()), ..passed(since - 1) }
}

fn checks() -> LivenessChecks {
    LivenessChecks::new(Arc::new(|_| GuestAccess::default()), watch::Sender::new(0))
}

/// Sets the statuses of `web-0`, `web-1` and so on, and returns the verdicts at `second`.
fn verdicts(liveness: &mut LivenessChecks, second: u64, statuses: &[RunStatus]) -> String {
    for (number, status) in statuses.iter().enumerate() {
        let id: InstanceId = format!("web-{number}").parse().unwrap();
        let target = CheckTarget {
            check: "exec:true".parse().unwrap(),
            timing: CheckTiming::default(),
            run: 0,
            service_ports: None,
        };
        let task = tokio::spawn(std::future::pending::<()>()).abort_handle();
        let probe = Probe { target, status: watch::channel(status.clone()).1, task };
        let killed_at = liveness.guests.get(&id).and_then(|guest| guest.killed_at);
        liveness.guests.insert(id, CheckedGuest { probe, killed_at });
    }
    let Verdicts { dead, suppressed } = liveness.verdicts_at(at(second));
    let suppressed = suppressed.iter().map(|(id, (why, _))| format!("{id} {why:?}"));
    dead.keys().map(|id| format!("{id} dead")).chain(suppressed).collect::<Vec<_>>().join(", ")
}

#[tokio::test]
async fn an_overdue_guest_is_dead_or_its_restart_is_reported_as_suppressed() {
    let overdue = || failing(100, 130);
    let never_passed = |status| RunStatus { has_passed: false, ..status };
    for (guests, expected) in [
        (vec![overdue()], "web-0 dead"),
        (vec![overdue(), passed(128), failing(101, 130)], "web-0 dead"),
        (vec![passed(128), passed(129)], ""),
        (vec![overdue(), failing(129, 130)], "web-0 NetworkFault"),
        (vec![overdue(), passed(99)], "web-0 NetworkFault"),
        (vec![overdue(), never_passed(overdue())], "web-0 dead, web-1 NeverPassed"),
        (vec![never_passed(failing(101, 130))], ""),
        (vec![RunStatus { obstacle: Some(Suppressed::CannotCheck), ..overdue() }], "web-0 CannotCheck"),
        (vec![RunStatus { error: None, ..overdue() }], ""),
    ] {
        assert_eq!(verdicts(&mut checks(), 131, &guests), expected);
    }
}

#[tokio::test]
async fn a_guest_gets_its_full_time_after_the_network_recovers() {
    let mut liveness = checks();
    verdicts(&mut liveness, 160, &[failing(100, 160), failing(100, 160)]);
    assert_eq!(verdicts(&mut liveness, 189, &[failing(100, 189), passed(185)]), "web-0 NetworkFault");
    assert_eq!(verdicts(&mut liveness, 190, &[failing(100, 190), passed(185)]), "web-0 dead");
}

#[tokio::test]
async fn a_kill_without_effect_is_repeated_and_reported() {
    let mut liveness = checks();
    let seen = [130, 130, 131, 132].map(|last| verdicts(&mut liveness, last, &[failing(100, last)]));
    assert_eq!(seen, ["web-0 dead", "", "web-0 dead", "web-0 dead, web-0 KillFailed"]);
}

#[tokio::test]
async fn the_next_agent_continues_the_failures_of_the_same_run_unless_it_was_paused() {
    let dir = tempfile::tempdir().unwrap();
    let alive = dir.path().join("web-0.alive");
    let failing = dir.path().join("web-0.failing");
    let listener = tokio::net::TcpListener::bind("127.0.0.78:0").await.unwrap();
    let check = format!("tcp://{}", listener.local_addr().unwrap()).parse().unwrap();
    let target = CheckTarget { check, timing: CheckTiming::default(), run: 0, service_ports: None };
    let access = GuestAccess { alive, failing, ..GuestAccess::default() };
    let find: FindGuest = Arc::new(move |_| access.clone());
    // Runs one check in a new agent, and returns the number of failures.
    let agent = async |run, pauses| {
        let mut liveness = LivenessChecks::new(Arc::clone(&find), watch::Sender::new(0));
        liveness.set_targets([("web-0".parse().unwrap(), CheckTarget { run, ..target.clone() })].into());
        let mut status = liveness.guests.values().next().unwrap().probe.status.clone();
        tokio::time::timeout(Duration::from_secs(60), status.changed()).await.unwrap().unwrap();
        if pauses {
            liveness.set_targets(BTreeMap::new());
        }
        assert!(status.borrow().has_passed);
        status.borrow().failures.count
    };
    assert_eq!(agent(0, false).await, 0);
    drop(listener);
    assert_eq!([agent(0, false).await, agent(0, true).await, agent(0, false).await], [1, 2, 1]);
    assert_eq!(agent(1, false).await, 1);
}

#[tokio::test]
async fn a_guest_that_forbids_commands_is_not_restarted() {
    let guest = FakeGuest::start();
    guest.respond("guest-exec", r#"{ "error": { "class": "CommandNotFound", "desc": "disabled" } }"#);
    let access = GuestAccess { guest_agent: Some(guest.directory().to_owned()), ..GuestAccess::default() };
    let target = CheckTarget {
        check: "exec:check".parse().unwrap(),
        timing: CheckTiming::default(),
        run: 0,
        service_ports: None,
    };
    let (sender, mut status) = watch::channel(passed(1));
    tokio::spawn(watch_liveness(target, move || access.clone(), sender, Arc::default(), watch::Sender::new(0)));
    status.changed().await.unwrap();
    let overdue = RunStatus { failures: failing(100, 130).failures, ..status.borrow().clone() };
    assert_eq!(verdicts(&mut checks(), 131, &[overdue]), "web-0 Forbidden");
}
