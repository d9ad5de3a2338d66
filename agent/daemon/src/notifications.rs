//! Notifications about problems, sent to webhooks, to ntfy and to commands. Nothing about them enters the Raft log.
//!
//! ```text
//!   status ──▶ alerts ──▶ tracker ──▶ ledger ──▶ dispatcher ──▶ delivery ──▶ targets
//!                                       ╰──▶ this host's disk, and the other servers
//! ```
//!
//! The leader reports the cluster's problems. Any host reports what the leader cannot, such as its own loss of the
//! quorum. The invariants are:
//!
//! 1. A problem that outlasts its delay is named or counted in a message. None is suppressed beyond that.
//! 2. A message is stored, and offered to every server, before its first delivery. A new leader therefore continues
//!    with the same id. A message is delivered at least once to each target, in order, unless the queue overflows
//!    or a working target refuses it.
//! 3. A problem is resolved only when a confirmed status lacks it, and includes a complete report of the host that has
//!    reported it.
//! 4. A target can neither delay another target nor stop the agent.
//! 5. A crash is counted in one message, unless that about a crash loop or a failed VM covers it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_cluster::server::{Handle, now};
use blixard_model::types::NodeName;
use blixard_proto::api::{self as proto, Problem};
use futures_util::future::join_all;
use tokio::sync::watch;

use crate::api::ApiService;
use crate::api::middleware::audit;
use crate::config::Config;
use crate::config::notifications::{HEARTBEAT, NotificationSettings};

pub(crate) mod agent_failure;
pub(crate) mod alerts;
mod crashes;
mod delivery;
mod dispatcher;
mod failovers;
mod leader;
mod ledger;
mod local;
mod message;
mod tracker;

use dispatcher::Dispatcher;
use leader::Leadership;
use ledger::LedgerStore;
use local::LocalWatch;
use message::{NotificationMessage, Origin};

/// The interval between checks for problems and for deliveries that are due.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The settings and the records of this host.
pub struct Notifier {
    host: NodeName,
    settings: NotificationSettings,
    /// The messages about the cluster. Every server has a copy, even one without targets.
    cluster: LedgerStore,
    /// The messages of this host about itself.
    local: LedgerStore,
    /// The failing targets, for `status`.
    problems: watch::Sender<Vec<Problem>>,
}

impl Notifier {
    pub fn new(config: &Config) -> Self {
        let directory = config.node.data_dir.join("notifications");
        Self {
            host: config.name().clone(),
            settings: config.notifications.clone(),
            cluster: LedgerStore::open(directory.join("cluster.json")),
            local: LedgerStore::open(directory.join("host.json")),
            problems: watch::Sender::default(),
        }
    }

    pub fn problems(&self) -> watch::Receiver<Vec<Problem>> {
        self.problems.subscribe()
    }

    /// Handles the leader's offer of its ledger; see `ExchangeNotifications`.
    pub async fn exchange(&self, cluster: &str, offered: &[u8]) -> Vec<u8> {
        self.cluster.merge(cluster, offered).await
    }

    /// Returns each target and the heartbeat, without a result.
    pub fn list(&self) -> Vec<proto::NotificationResult> {
        let targets = self.settings.targets.iter().map(|(name, target)| (name.as_str(), target.kind()));
        let all = targets.chain(self.settings.heartbeat.iter().map(|_| (HEARTBEAT, HEARTBEAT)));
        all.map(|(target, kind)| proto::NotificationResult {
            target: target.into(),
            kind: kind.into(),
            error: <_>::default(),
        })
        .collect()
    }

    /// Tries each target and the heartbeat once.
    pub async fn test(&self, cluster: String) -> Vec<proto::NotificationResult> {
        let message = NotificationMessage::test(&self.origin(cluster)).with_link(self.settings.web_url.as_deref());
        let try_one = async |listed: proto::NotificationResult| {
            let result = match self.settings.targets.get(&listed.target) {
                Some(target) => delivery::send(target, &message).await,
                None => {
                    delivery::ping(self.settings.heartbeat.as_ref().expect("only the heartbeat is no target")).await
                }
            };
            proto::NotificationResult { error: result.err().map_or_default(|failure| failure.to_string()), ..listed }
        };
        join_all(self.list().into_iter().map(try_one)).await
    }

    fn origin(&self, cluster: String) -> Origin {
        Origin { cluster, host: self.host.to_string(), time_ms: now().0 }
    }

    fn target_names(&self) -> BTreeSet<String> {
        self.settings.targets.keys().cloned().collect()
    }

    /// Runs until the task is aborted or the node stops. Returns at once if nothing is configured.
    pub async fn run(self: Arc<Self>, handle: Handle, api: ApiService) {
        if self.list().is_empty() || handle.wait_for_cluster().await.is_err() {
            return;
        }

        let Ok(cluster) = handle.read(|state, _| state.cluster().map(|cluster| cluster.id.to_string())) else { return };
        let cluster = cluster.unwrap_or_default();
        self.cluster.bind_to(&cluster).await;
        self.local.bind_to(&cluster).await;

        let mut dispatcher = Dispatcher::default();
        let mut local = LocalWatch::new(&self.settings);
        let mut leadership: Option<Leadership> = None;
        loop {
            let Ok(term) = handle.read(|_, raft_status| raft_status.term) else { return };
            leadership = leadership.filter(|known| known.term == term && handle.is_leader());
            if leadership.is_none() && handle.is_leader() {
                leadership = Some(Leadership::new(term, cluster.clone(), &self.settings));
            }

            local.check(&self, &handle, &api, &cluster).await;
            let mut is_sender = false;
            if let Some(leadership) = &mut leadership {
                is_sender = leadership.check(&self, &handle, &api).await;
            }

            dispatcher.start_due(&self, is_sender, Instant::now()).await;
            let mut problems = dispatcher.problems(&self).await;
            problems.extend(local.problem());
            self.problems.send_if_modified(|known| std::mem::replace(known, problems.clone()) != problems);

            if let Some(refusal) = dispatcher.wait(&self, CHECK_INTERVAL).await {
                tokio::spawn(audit::record(handle.clone(), refusal));
            }
        }
    }
}
