//! Liveness checks. A guest that has passed its check and then keeps failing it is restarted.

use std::collections::BTreeMap;
use std::fs;
use std::time::{Duration, Instant};

use blixard_core::types::{HealthCheck, InstanceId};
use blixard_core::unit::GuestAccess;
use tokio::sync::watch;

use super::{FindGuest, Probe, RESPONSE_TIMEOUT, guest_locator, run_check};

/// Interval between checks. Until a guest first passes, the interval may be as short as `MIN_STARTUP_INTERVAL`.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const MIN_STARTUP_INTERVAL: Duration = Duration::from_secs(1);
/// How long a guest may fail its check before it is considered dead.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(30);

/// When a guest started failing, and the last error. A guest that has never passed is still booting, not failing.
type Failure = (Instant, String);

/// The liveness checks of this host's guests.
pub struct LivenessChecks {
    find: FindGuest,
    guests: BTreeMap<InstanceId, Probe<Failure>>,
    /// The last time at which all guests were failing.
    all_failing_at: Option<Instant>,
    changes: watch::Sender<u64>,
}

impl LivenessChecks {
    pub(super) fn new(find: FindGuest, changes: watch::Sender<u64>) -> Self {
        Self { find, guests: BTreeMap::new(), all_failing_at: None, changes }
    }

    /// Sets the guests whose liveness is checked.
    pub fn set_targets(&mut self, wanted: BTreeMap<InstanceId, HealthCheck>) {
        self.guests.retain(|id, guest| wanted.get(id) == Some(&guest.check));
        for (id, check) in wanted {
            self.guests.entry(id).or_insert_with_key(|id| {
                let find = guest_locator(&self.find, id);
                let (failure_tx, failure) = watch::channel(None);
                let task =
                    tokio::spawn(watch_liveness(check.clone(), find, failure_tx, self.changes.clone())).abort_handle();
                Probe { check, failure, task }
            });
        }
    }

    /// Returns the dead guests with their last errors, and resets their checks.
    ///
    /// Returns none while several guests are checked and all are failing, because that indicates a host network fault.
    pub fn take_dead(&mut self) -> BTreeMap<InstanceId, String> {
        let is_failing = |guest: &Probe<Failure>| guest.failure.borrow().is_some();
        if self.guests.len() > 1 && self.guests.values().all(is_failing) {
            self.all_failing_at = Some(Instant::now());
            return BTreeMap::new();
        }
        // After the network recovers, each guest gets the full timeout again.
        let all_failing_at = self.all_failing_at;
        let dead = |(id, guest): (&InstanceId, &Probe<Failure>)| match &*guest.failure.borrow() {
            Some((since, why))
                if all_failing_at.map_or(*since, |all| all.max(*since)).elapsed() >= LIVENESS_TIMEOUT =>
            {
                Some((id.clone(), why.clone()))
            }
            _ => None,
        };
        let dead: BTreeMap<_, _> = self.guests.iter().filter_map(dead).collect();
        for id in dead.keys() {
            self.guests.remove(id);
            // The next start also removes the marker, but checks may resume before that.
            let _ = fs::remove_file((self.find)(id).alive);
        }
        dead
    }
}

async fn watch_liveness(
    check: HealthCheck,
    find: impl Fn() -> GuestAccess,
    failure_tx: watch::Sender<Option<Failure>>,
    changes: watch::Sender<u64>,
) {
    // The marker outlives the agent, so a guest that hangs during an agent restart is not mistaken for a booting one.
    let (marker, text) = (find().alive, check.to_string());
    let mut has_passed = fs::read_to_string(&marker).is_ok_and(|passed| passed == text);
    loop {
        let began = Instant::now();
        match run_check(&check, &find, RESPONSE_TIMEOUT).await {
            Ok(()) => {
                if !has_passed {
                    // If this fails, the next agent merely waits for a first success again.
                    let _ = fs::write(&marker, &text);
                }
                has_passed = true;
                failure_tx.send_replace(None);
            }
            Err(error) if has_passed => {
                let since = failure_tx.borrow().as_ref().map_or_else(Instant::now, |(since, _)| *since);
                failure_tx.send_replace(Some((since, error.to_string())));
                if since.elapsed() >= LIVENESS_TIMEOUT {
                    changes.send_modify(|count| *count += 1);
                }
            }
            Err(_) => {}
        }
        // A slow guest gets a longer pause.
        tokio::time::sleep(if has_passed {
            CHECK_INTERVAL
        } else {
            began.elapsed().clamp(MIN_STARTUP_INTERVAL, CHECK_INTERVAL)
        })
        .await;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    fn guest(failing_for: Option<Duration>) -> Probe<Failure> {
        let silent = failing_for.map(|time| (Instant::now().checked_sub(time).unwrap(), "it is silent".to_owned()));
        let task = tokio::spawn(std::future::pending::<()>()).abort_handle();
        Probe { check: "tcp://127.0.0.1:1".parse().unwrap(), failure: watch::channel(silent).1, task }
    }

    /// Returns which guests are dead, given how many seconds each has been failing.
    fn dead(guests: &[Option<u64>]) -> Vec<String> {
        let mut liveness = LivenessChecks::new(Arc::new(|_| GuestAccess::default()), watch::Sender::new(0));
        for (number, silent) in guests.iter().enumerate() {
            let id = format!("web-{number}").parse().unwrap();
            liveness.guests.insert(id, guest(silent.map(Duration::from_secs)));
        }
        liveness.take_dead().into_keys().map(|id| id.to_string()).collect()
    }

    #[tokio::test]
    async fn a_guest_is_dead_after_the_timeout_unless_all_guests_are_failing() {
        assert_eq!(dead(&[Some(31), None, Some(29)]), ["web-0"]);
        assert_eq!(dead(&[Some(31)]), ["web-0"], "the failing guest is the only guest");
        assert_eq!(dead(&[Some(31), Some(1)]), [""; 0], "the network is at fault");
        assert_eq!(dead(&[None, None]), [""; 0]);
    }

    #[tokio::test]
    async fn no_guest_is_dead_right_after_the_network_recovers() {
        let mut liveness = LivenessChecks::new(Arc::new(|_| GuestAccess::default()), watch::Sender::new(0));
        let [web, db] = ["web-0", "db-0"].map(|id| id.parse::<InstanceId>().unwrap());
        for id in [&web, &db] {
            liveness.guests.insert(id.clone(), guest(Some(Duration::from_secs(60))));
        }
        assert!(liveness.take_dead().is_empty());
        liveness.guests.insert(web, guest(None));
        assert!(liveness.take_dead().is_empty(), "the other instance has not been checked yet");
    }

    #[tokio::test]
    async fn a_restarted_agent_remembers_that_a_guest_has_passed() {
        let dir = tempfile::tempdir().unwrap();
        let alive = dir.path().join("web-0.alive");
        let listener = tokio::net::TcpListener::bind("127.0.0.78:0").await.unwrap();
        let check: HealthCheck = format!("tcp://{}", listener.local_addr().unwrap()).parse().unwrap();
        let find: FindGuest = Arc::new(move |_| GuestAccess { alive: alive.clone(), ..GuestAccess::default() });
        let first_result = async || {
            let mut liveness = LivenessChecks::new(Arc::clone(&find), watch::Sender::new(0));
            liveness.set_targets([("web-0".parse().unwrap(), check.clone())].into());
            let mut failure = liveness.guests.values().next().unwrap().failure.clone();
            tokio::time::timeout(Duration::from_secs(60), failure.changed()).await.unwrap().unwrap();
            failure.borrow().clone()
        };
        assert_eq!(first_result().await, None);
        drop(listener);
        assert!(first_result().await.is_some());
    }

    #[tokio::test]
    async fn a_guest_that_never_passed_counts_as_booting() {
        let mut liveness = LivenessChecks::new(Arc::new(|_| GuestAccess::default()), watch::Sender::new(0));
        // Another test could take a port that was just free. Nothing listens on port 1.
        let wanted = [("web-0".parse().unwrap(), "tcp://127.0.0.1:1".parse().unwrap())];
        liveness.set_targets(wanted.into());
        let guest = liveness.guests.values().next().unwrap();
        let mut silent = guest.failure.clone();
        assert!(tokio::time::timeout(Duration::from_millis(200), silent.changed()).await.is_err());
    }
}
