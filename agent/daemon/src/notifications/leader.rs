//! The leader's part: it watches the cluster's status, and keeps the other servers' ledgers current.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use blixard_cluster::server::Handle;
use blixard_model::types::{NodeId, Term};
use blixard_proto::api as proto;
use blixard_proto::rpc::Rpc;
use futures_util::future::join_all;

use super::alerts::Situation;
use super::crashes::Exits;
use super::ledger::Ledger;
use super::tracker::{Observation, Tracker};
use super::{Notifier, failovers};
use crate::api::ApiService;
use crate::api::handlers::instance::call_server;
use crate::config::notifications::NotificationSettings;

/// The minimum interval between two reads of the status, and what each host and instance adds to it.
const STATUS_INTERVAL: Duration = Duration::from_secs(2);
const INTERVAL_PER_ROW: Duration = Duration::from_millis(2);
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(2);
/// The interval between offers of the ledger to a server that has missed one.
const EXCHANGE_RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// What a leader keeps in memory for one term.
pub struct Leadership {
    pub term: Term,
    cluster: String,
    tracker: Tracker,
    /// The number of the last event that was searched for failovers.
    scanned: Option<u64>,
    next_status: Instant,
    /// Whether a quorum has confirmed the last status.
    is_confirmed: bool,
    /// The revision and the time of the last offer, and the revision that each server is known to have.
    offered: Option<(u64, Instant)>,
    accepted: BTreeMap<NodeId, u64>,
}

impl Leadership {
    pub fn new(term: Term, cluster: String, settings: &NotificationSettings) -> Self {
        Self {
            term,
            cluster,
            tracker: Tracker::new(settings),
            scanned: None,
            next_status: Instant::now(),
            is_confirmed: false,
            offered: None,
            accepted: BTreeMap::new(),
        }
    }

    /// Queues the messages that are due. Returns whether this host is known to lead, and so may deliver them.
    pub async fn check(&mut self, notifier: &Notifier, handle: &Handle, api: &ApiService) -> bool {
        // At the start of a term, this fetches what the previous leader has left on any server.
        self.exchange(notifier, handle).await;

        if Instant::now() >= self.next_status {
            let status = api.client().status(proto::StatusRequest::default()).await.map(tonic::Response::into_inner);
            let status = status.ok().filter(|status| status.cluster.as_ref().is_some_and(|cluster| cluster.confirmed));
            self.is_confirmed = status.is_some() && handle.is_leader();
            if self.is_confirmed
                && let Some(status) = status
            {
                let rows = u32::try_from(status.nodes.len() + status.instances.len()).unwrap_or(u32::MAX);
                self.next_status = Instant::now() + STATUS_INTERVAL + INTERVAL_PER_ROW * rows;
                self.track(notifier, handle, &status).await;
                self.exchange(notifier, handle).await;
            }
        }
        self.is_confirmed
    }

    /// Updates the cluster's ledger with the problems in `status`, and with new failovers and crashes.
    async fn track(&mut self, notifier: &Notifier, handle: &Handle, status: &proto::StatusReply) {
        let Some(scanned) = self.scan_failovers(notifier, handle).await else { return };
        let Ok(exits) = handle.read(|state, _| Exits::of(state)) else { return };

        // A leader with only a heartbeat leaves the problems to a later one that has targets.
        let targets = notifier.target_names();
        if targets.is_empty() {
            return;
        }

        let situation = Situation::new(status);
        let seen = Observation {
            now: Instant::now(),
            origin: notifier.origin(self.cluster.clone()),
            alerts: situation.alerts(),
            updating: situation.updating(),
            is_uncertain: &|key| situation.is_uncertain(key),
        };
        let step = |ledger: &mut Ledger| {
            let had_failovers = self.tracker.has_unreported_failovers();
            ledger.crashes.record(&exits);
            self.tracker.step(ledger, &seen);

            // Only reported failovers advance the mark, so that other events leave the ledger unchanged. A new leader
            // scans those again.
            let is_all_reported = had_failovers && !self.tracker.has_unreported_failovers();
            if is_all_reported || ledger.last_event.is_none_or(|last| last > scanned) {
                ledger.last_event = Some(scanned);
            }
            ledger.retain_deliveries(|_, target| targets.contains(target));
        };
        notifier.cluster.update(step).await;
    }

    /// Passes the failovers among the new events to the tracker.
    ///
    /// Returns the number of the last event that was searched, or `None` if the node has stopped.
    async fn scan_failovers(&mut self, notifier: &Notifier, handle: &Handle) -> Option<u64> {
        let newest = handle.read(|state, _| state.newest_event()).ok()?;
        let reported = notifier.cluster.read(|ledger| ledger.last_event).await;
        let mut scanned = self.scanned.or(reported).unwrap_or(newest);

        while let Ok((found, last)) = handle.read(|state, _| failovers::page(state, scanned))
            && last != scanned
        {
            self.tracker.add_failovers(found, Instant::now());
            scanned = last;
            tokio::task::yield_now().await;
        }
        self.scanned = Some(scanned);
        Some(scanned)
    }

    /// Offers the ledger to the servers that may lack it, and adopts any later one that they have.
    async fn exchange(&mut self, notifier: &Notifier, handle: &Handle) {
        let revision = notifier.cluster.read(|ledger| ledger.revision).await;
        if self.offered.is_some_and(|(offered, at)| offered == revision && at.elapsed() < EXCHANGE_RETRY_INTERVAL) {
            return;
        }
        self.offered = Some((revision, Instant::now()));
        let request = proto::ExchangeNotificationsRequest { ledger: notifier.cluster.read(Ledger::encode).await };
        let behind = handle.servers().into_iter().filter(|server| self.accepted.get(server) != Some(&revision));
        let offer = async |server| {
            (server, call_server(handle, server, Rpc::ExchangeNotifications, &request, EXCHANGE_TIMEOUT).await)
        };
        for (server, reply) in join_all(behind.map(offer)).await {
            match reply {
                Ok(proto::ExchangeNotificationsReply { ledger }) if ledger.is_empty() => {
                    self.accepted.insert(server, revision);
                }
                Ok(later) => drop(notifier.cluster.merge(&self.cluster, &later.ledger).await),
                Err(error) => tracing::debug!(%server, error, "cannot share the record of notifications"),
            }
        }
    }
}
