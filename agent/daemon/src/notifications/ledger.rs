//! The record of what was reported, and of what has yet to be delivered.

use std::collections::{BTreeSet, VecDeque};
use std::path::PathBuf;

use blixard_host::run_dir;
use blixard_sys::error_chain;
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

use super::alerts::Key;
use super::crashes::Crashes;
use super::message::{MessageItem, NotificationMessage};

/// Maximum number of undelivered messages. A further one replaces the oldest.
pub const MAX_QUEUED: usize = 100;

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Ledger {
    pub cluster: String,
    /// Increases with each change. Of two copies, the later one wins.
    pub revision: u64,
    /// The number of messages created.
    pub sequence: u64,
    /// The failovers up to this event have been reported.
    pub last_event: Option<u64>,
    pub crashes: Crashes,
    pub incidents: Vec<Incident>,
    pub queue: VecDeque<Queued>,
    /// The number of messages that have been dropped since the queue was last empty.
    pub dropped: u64,
}

/// Problems that one message has reported, and that are not resolved yet.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Incident {
    /// The id of that message.
    pub id: String,
    pub main: MessageItem,
    /// The other problems with the code of `main` that the message has listed, and the number of all of them.
    #[serde(default)]
    pub alike: Vec<MessageItem>,
    #[serde(default)]
    pub alike_count: usize,
    /// The problems that are left. The incident ends with the last that has the code of `main`.
    pub keys: BTreeSet<Key>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Queued {
    pub message: NotificationMessage,
    /// The targets that have yet to receive the message.
    pub targets: BTreeSet<String>,
}

impl Ledger {
    pub fn enqueue(&mut self, message: NotificationMessage, targets: &BTreeSet<String>) {
        self.sequence += 1;
        if self.queue.len() >= MAX_QUEUED {
            self.queue.pop_front();
            self.dropped += 1;
        }
        self.queue.push_back(Queued { message, targets: targets.clone() });
        self.retain_deliveries(|_, _| true);
    }

    /// Returns the undelivered messages of a target, oldest first.
    pub fn queued_for(&self, target: &str) -> impl Iterator<Item = &NotificationMessage> {
        self.queue.iter().filter(move |queued| queued.targets.contains(target)).map(|queued| &queued.message)
    }

    /// Keeps the deliveries for which `is_needed` returns true, given the message and the target.
    pub fn retain_deliveries(&mut self, is_needed: impl Fn(&NotificationMessage, &str) -> bool) {
        self.queue.retain_mut(|Queued { message, targets }| {
            targets.retain(|target| is_needed(message, target));
            !targets.is_empty()
        });
        if self.queue.is_empty() {
            self.dropped = 0;
        }
    }

    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("a ledger has only strings, numbers and lists")
    }
}

/// A ledger and its file. If the file is lost, open problems are reported again.
pub struct LedgerStore {
    path: PathBuf,
    /// Held while the file is written, so that writes keep their order.
    ledger: Mutex<Ledger>,
}

impl LedgerStore {
    pub fn open(path: PathBuf) -> Self {
        let ledger = run_dir::read(&path).unwrap_or_else(|error| {
            tracing::warn!(error = error_chain(&error), "cannot read the record of notifications; starting a new one");
            None
        });
        Self { path, ledger: Mutex::new(ledger.unwrap_or_default()) }
    }

    pub async fn read<T>(&self, read: impl FnOnce(&Ledger) -> T) -> T {
        read(&*self.ledger.lock().await)
    }

    /// Discards a ledger that is left from another cluster.
    pub async fn bind_to(&self, cluster: &str) {
        let mut ledger = self.ledger.lock().await;
        if ledger.cluster != cluster {
            *ledger = Ledger { cluster: cluster.to_owned(), ..Ledger::default() };
        }
    }

    /// Applies `change`, and stores the result as a new revision if it differs.
    pub async fn update(&self, change: impl FnOnce(&mut Ledger)) {
        let mut ledger = self.ledger.lock().await;
        let before = ledger.clone();
        change(&mut ledger);
        if *ledger != before {
            ledger.revision += 1;
            self.write(&ledger).await;
        }
    }

    /// Adopts an encoded ledger of `cluster` and returns nothing, or returns the own one if that is later.
    pub async fn merge(&self, cluster: &str, offered: &[u8]) -> Vec<u8> {
        self.bind_to(cluster).await;
        let offered = serde_json::from_slice::<Ledger>(offered).ok().filter(|offered| offered.cluster == cluster);
        let mut ledger = self.ledger.lock().await;
        let Some(offered) = offered.filter(|offered| offered.revision >= ledger.revision) else {
            return ledger.encode();
        };
        if *ledger != offered {
            *ledger = offered;
            self.write(&ledger).await;
        }
        Vec::new()
    }

    /// A full disk is itself worth a notification, so the ledger continues in memory if this fails.
    async fn write(&self, ledger: &Ledger) {
        let path = self.path.clone();
        let bytes = ledger.encode();
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || run_dir::write_bytes(&path, &bytes)).await {
            tracing::warn!(error = error_chain(&error), "cannot store the record of notifications");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::notifications::message::tests::hostile;

    #[test]
    fn a_full_queue_drops_its_oldest_messages_and_fits_in_a_request() {
        let mut ledger = Ledger::default();
        let message = hostile();
        for number in 0..MAX_QUEUED + 3 {
            ledger.enqueue(
                NotificationMessage { id: number.to_string(), ..message.clone() },
                &["mail".to_owned()].into(),
            );
        }
        assert_eq!((ledger.queued_for("mail").next().unwrap().id.as_str(), ledger.dropped), ("3", 3));
        assert!(ledger.encode().len() < blixard_model::limits::REQUEST.max);
        ledger.retain_deliveries(|_, _| false);
        assert_eq!((ledger.queue.len(), ledger.dropped), (0, 0));
    }

    /// An unreadable ledger is replaced with an empty one, so nothing else would show a changed format.
    #[test]
    fn a_released_ledger_keeps_its_incidents_and_its_queue() {
        for level in 8..=11 {
            let path = format!("{}/../tests/released/{level}/notifications.json", env!("CARGO_MANIFEST_DIR"));
            let ledger: Ledger = run_dir::read(path.as_ref()).unwrap().unwrap();
            assert_eq!(ledger.incidents[0].main.key.code, "no-leader");
            assert_eq!(ledger.queued_for("hook").next().unwrap().id, ledger.incidents[0].id);
        }
    }

    #[tokio::test]
    async fn the_later_ledger_of_the_same_cluster_wins_and_outlives_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("ledger.json");
        std::fs::write(&path, "{\"torn").unwrap();
        let ledger =
            |cluster: &str, revision| Ledger { cluster: cluster.to_owned(), revision, ..Ledger::default() }.encode();
        assert!(LedgerStore::open(path.clone()).merge("own", &ledger("own", 5)).await.is_empty());
        let store = LedgerStore::open(path);
        for refused in [ledger("own", 4), ledger("other", 9), b"[".to_vec()] {
            assert_eq!(store.merge("own", &refused).await, ledger("own", 5));
        }
        assert!(store.merge("new", &ledger("new", 1)).await.is_empty(), "the host has joined another cluster");
    }
}
