//! Liveness checks. A guest that has passed its check and then keeps failing it is restarted.

use std::collections::BTreeMap;
use std::fs;
use std::time::{Duration, Instant};

use blixard_core::types::{HealthCheck, InstanceId};
use blixard_core::unit::GuestAccess;
use tokio::sync::watch;

use super::{FindGuest, Guest, RESPONSE_TIMEOUT, ask, one};

/// Interval between checks. Until a guest first passes, the interval may be as short as `MIN_STARTUP_INTERVAL`.
const EVERY: Duration = Duration::from_secs(5);
const FIRST: Duration = Duration::from_secs(1);
/// How long a guest may fail its check before it is considered dead.
const PATIENCE: Duration = Duration::from_secs(30);

/// When a guest started failing, and the last error. A guest that has never passed is still booting, not failing.
type Silence = (Instant, String);

/// The liveness checks of this host's guests.
pub struct Lives {
    find: FindGuest,
    guests: BTreeMap<InstanceId, Guest<Silence>>,
    /// The last time at which all guests were failing.
    all_silent: Option<Instant>,
    news: watch::Sender<u64>,
}

impl Lives {
    pub(super) fn new(find: FindGuest, news: watch::Sender<u64>) -> Self {
        Self { find, guests: BTreeMap::new(), all_silent: None, news }
    }

    /// Sets the guests whose liveness is checked.
    pub fn follow(&mut self, wanted: BTreeMap<InstanceId, HealthCheck>) {
        self.guests.retain(|id, guest| wanted.get(id) == Some(&guest.check));
        for (id, check) in wanted {
            self.guests.entry(id).or_insert_with_key(|id| {
                let find = one(&self.find, id);
                let (say, seen) = watch::channel(None);
                let asking =
                    tokio::spawn(ask_while_it_lives(check.clone(), find, say, self.news.clone())).abort_handle();
                Guest { check, seen, asking }
            });
        }
    }

    /// Returns the dead guests with their last errors, and resets their checks.
    ///
    /// Returns none while several guests are checked and all are failing, because that indicates a host network fault.
    pub fn take_dead(&mut self) -> BTreeMap<InstanceId, String> {
        let is_silent = |guest: &Guest<Silence>| guest.seen.borrow().is_some();
        if self.guests.len() > 1 && self.guests.values().all(is_silent) {
            self.all_silent = Some(Instant::now());
            return BTreeMap::new();
        }
        // After the network recovers, each guest gets the full timeout again.
        let all_silent = self.all_silent;
        let dead = |(id, guest): (&InstanceId, &Guest<Silence>)| match &*guest.seen.borrow() {
            Some((since, why)) if all_silent.map_or(*since, |all| all.max(*since)).elapsed() >= PATIENCE => {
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

async fn ask_while_it_lives(
    check: HealthCheck,
    find: impl Fn() -> GuestAccess,
    say: watch::Sender<Option<Silence>>,
    news: watch::Sender<u64>,
) {
    // The marker outlives the agent, so a guest that hangs during an agent restart is not mistaken for a booting one.
    let (marker, text) = (find().alive, check.to_string());
    let mut has_lived = fs::read_to_string(&marker).is_ok_and(|passed| passed == text);
    loop {
        let began = Instant::now();
        match ask(&check, &find, RESPONSE_TIMEOUT).await {
            Ok(()) => {
                if !has_lived {
                    // If this fails, the next agent merely waits for a first success again.
                    let _ = fs::write(&marker, &text);
                }
                has_lived = true;
                say.send_replace(None);
            }
            Err(error) if has_lived => {
                let since = say.borrow().as_ref().map_or_else(Instant::now, |(since, _)| *since);
                say.send_replace(Some((since, error.to_string())));
                if since.elapsed() >= PATIENCE {
                    news.send_modify(|count| *count += 1);
                }
            }
            Err(_) => {}
        }
        // A slow guest gets a longer pause.
        tokio::time::sleep(if has_lived { EVERY } else { began.elapsed().clamp(FIRST, EVERY) }).await;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    fn guest(silent_for: Option<Duration>) -> Guest<Silence> {
        let silent = silent_for.map(|time| (Instant::now().checked_sub(time).unwrap(), "it is silent".to_owned()));
        let asking = tokio::spawn(std::future::pending::<()>()).abort_handle();
        Guest { check: "tcp://127.0.0.1:1".parse().unwrap(), seen: watch::channel(silent).1, asking }
    }

    /// Returns which guests are dead, given how many seconds each has been failing.
    fn dead(guests: &[Option<u64>]) -> Vec<String> {
        let mut lives = Lives::new(Arc::new(|_| GuestAccess::default()), watch::Sender::new(0));
        for (number, silent) in guests.iter().enumerate() {
            let id = format!("web-{number}").parse().unwrap();
            lives.guests.insert(id, guest(silent.map(Duration::from_secs)));
        }
        lives.take_dead().into_keys().map(|id| id.to_string()).collect()
    }

    #[tokio::test]
    async fn a_guest_is_dead_after_the_timeout_unless_all_guests_are_failing() {
        assert_eq!(dead(&[Some(31), None, Some(29)]), ["web-0"]);
        assert_eq!(dead(&[Some(31)]), ["web-0"], "it is the only one");
        assert_eq!(dead(&[Some(31), Some(1)]), [""; 0], "the network is at fault");
        assert_eq!(dead(&[None, None]), [""; 0]);
    }

    #[tokio::test]
    async fn no_guest_is_dead_right_after_the_network_recovers() {
        let mut lives = Lives::new(Arc::new(|_| GuestAccess::default()), watch::Sender::new(0));
        let [web, db] = ["web-0", "db-0"].map(|id| id.parse::<InstanceId>().unwrap());
        for id in [&web, &db] {
            lives.guests.insert(id.clone(), guest(Some(Duration::from_secs(60))));
        }
        assert!(lives.take_dead().is_empty());
        lives.guests.insert(web, guest(None));
        assert!(lives.take_dead().is_empty(), "the other one has yet to be asked");
    }

    #[tokio::test]
    async fn a_restarted_agent_remembers_that_a_guest_has_passed() {
        let dir = tempfile::tempdir().unwrap();
        let alive = dir.path().join("web-0.alive");
        let listener = tokio::net::TcpListener::bind("127.0.0.78:0").await.unwrap();
        let check: HealthCheck = format!("tcp://{}", listener.local_addr().unwrap()).parse().unwrap();
        let find: FindGuest = Arc::new(move |_| GuestAccess { alive: alive.clone(), ..GuestAccess::default() });
        let first_result = async || {
            let mut lives = Lives::new(Arc::clone(&find), watch::Sender::new(0));
            lives.follow([("web-0".parse().unwrap(), check.clone())].into());
            let mut seen = lives.guests.values().next().unwrap().seen.clone();
            tokio::time::timeout(Duration::from_secs(60), seen.changed()).await.unwrap().unwrap();
            seen.borrow().clone()
        };
        assert_eq!(first_result().await, None);
        drop(listener);
        assert!(first_result().await.is_some());
    }

    #[tokio::test]
    async fn a_guest_that_never_passed_counts_as_booting() {
        let mut lives = Lives::new(Arc::new(|_| GuestAccess::default()), watch::Sender::new(0));
        // Another test could take a port that was just free. Nothing listens on port 1.
        let wanted = [("web-0".parse().unwrap(), "tcp://127.0.0.1:1".parse().unwrap())];
        lives.follow(wanted.into());
        let guest = lives.guests.values().next().unwrap();
        let mut silent = guest.seen.clone();
        assert!(tokio::time::timeout(Duration::from_millis(200), silent.changed()).await.is_err());
    }
}
