//! The question to a guest whether it still lives. One that has answered, and then is silent for long, is to be restarted.

use std::collections::BTreeMap;
use std::fs;
use std::time::{Duration, Instant};

use blixard_core::types::{Check, InstanceId};
use blixard_core::unit::GuestWays;
use tokio::sync::watch;

use super::{FindGuest, Guest, RESPONSE_TIMEOUT, ask, one};

/// The time between two questions, and between the first ones, to a guest that may still boot.
const EVERY: Duration = Duration::from_secs(5);
const FIRST: Duration = Duration::from_secs(1);
/// The time for which a guest may be silent.
const PATIENCE: Duration = Duration::from_secs(30);

/// Since when a guest is silent, and how that shows. One that has never answered isn't: it may take any time to boot.
type Silence = (Instant, String);

/// The guests that are asked.
pub struct Lives {
    find: FindGuest,
    guests: BTreeMap<InstanceId, Guest<Silence>>,
    /// The last time at which all were silent.
    all_silent: Option<Instant>,
    news: watch::Sender<u64>,
}

impl Lives {
    pub(super) fn new(find: FindGuest, news: watch::Sender<u64>) -> Self {
        Self { find, guests: BTreeMap::new(), all_silent: None, news }
    }

    /// Asks these guests from now on, and no others.
    pub fn follow(&mut self, wanted: BTreeMap<InstanceId, Check>) {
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

    /// The guests that don't live any more, each with how that shows. They are asked anew from the beginning.
    ///
    /// There are none while all guests of a host are silent, if it has several: then its network is at fault.
    pub fn take_dead(&mut self) -> BTreeMap<InstanceId, String> {
        let is_silent = |guest: &Guest<Silence>| guest.seen.borrow().is_some();
        if self.guests.len() > 1 && self.guests.values().all(is_silent) {
            self.all_silent = Some(Instant::now());
            return BTreeMap::new();
        }
        // Once the network is back, each has its time to answer.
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
            // The next start removes it as well, but the guest may be followed again before that.
            let _ = fs::remove_file((self.find)(id).alive);
        }
        dead
    }
}

async fn ask_while_it_lives(
    check: Check,
    find: impl Fn() -> GuestWays,
    say: watch::Sender<Option<Silence>>,
    news: watch::Sender<u64>,
) {
    // The marker outlives the agent, so a guest that hangs while the agent restarts is not taken for one that boots.
    let (marker, text) = (find().alive, check.to_string());
    let mut has_lived = fs::read_to_string(&marker).is_ok_and(|passed| passed == text);
    loop {
        let began = Instant::now();
        match ask(&check, &find, RESPONSE_TIMEOUT).await {
            Ok(()) => {
                if !has_lived {
                    // Without the marker, only the next agent waits for a first answer again.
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

    /// The dead of guests that are silent for so many seconds.
    fn dead(guests: &[Option<u64>]) -> Vec<String> {
        let mut lives = Lives::new(Arc::new(|_| GuestWays::default()), watch::Sender::new(0));
        for (number, silent) in guests.iter().enumerate() {
            let id = format!("web-{number}").parse().unwrap();
            lives.guests.insert(id, guest(silent.map(Duration::from_secs)));
        }
        lives.take_dead().into_keys().map(|id| id.to_string()).collect()
    }

    #[tokio::test]
    async fn one_that_is_silent_for_long_is_dead_unless_all_are() {
        assert_eq!(dead(&[Some(31), None, Some(29)]), ["web-0"]);
        assert_eq!(dead(&[Some(31)]), ["web-0"], "it is the only one");
        assert_eq!(dead(&[Some(31), Some(1)]), [""; 0], "the network is at fault");
        assert_eq!(dead(&[None, None]), [""; 0]);
    }

    #[tokio::test]
    async fn none_is_dead_at_the_moment_when_the_network_is_back() {
        let mut lives = Lives::new(Arc::new(|_| GuestWays::default()), watch::Sender::new(0));
        let [web, db] = ["web-0", "db-0"].map(|id| id.parse::<InstanceId>().unwrap());
        for id in [&web, &db] {
            lives.guests.insert(id.clone(), guest(Some(Duration::from_secs(60))));
        }
        assert!(lives.take_dead().is_empty());
        lives.guests.insert(web, guest(None));
        assert!(lives.take_dead().is_empty(), "the other one has yet to be asked");
    }

    #[tokio::test]
    async fn a_new_agent_knows_that_a_guest_has_answered() {
        let dir = tempfile::tempdir().unwrap();
        let alive = dir.path().join("web-0.alive");
        let listener = tokio::net::TcpListener::bind("127.0.0.78:0").await.unwrap();
        let check: Check = format!("tcp://{}", listener.local_addr().unwrap()).parse().unwrap();
        let find: FindGuest = Arc::new(move |_| GuestWays { alive: alive.clone(), ..GuestWays::default() });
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
    async fn one_that_never_answered_may_still_boot() {
        let mut lives = Lives::new(Arc::new(|_| GuestWays::default()), watch::Sender::new(0));
        // A port that was free a moment ago may be another test's by now; nobody listens on the first.
        let wanted = [("web-0".parse().unwrap(), "tcp://127.0.0.1:1".parse().unwrap())];
        lives.follow(wanted.into());
        let guest = lives.guests.values().next().unwrap();
        let mut silent = guest.seen.clone();
        assert!(tokio::time::timeout(Duration::from_millis(200), silent.changed()).await.is_err());
    }
}
