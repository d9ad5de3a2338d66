//! Fetches and keeps the runners that this host may have to start, and reports those that it lacks.
//!
//! After a live update, no host's configuration refers to the runner that a guest booted from. Its root is added while
//! it is still the current runner, and so before a garbage collection could delete it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_cluster::server::Handle;
use blixard_host::inventory::huge_page_pool_mib;
use blixard_host::systemd::{AbsentRunners, ClusterRunners, GuestRunners, HostUnits};
use blixard_model::command::{RunnerInventory, RunnersDigest};
use blixard_model::types::{NodeName, StorePath};
use blixard_proto::api::{self as proto, Problem};
use blixard_proto::problem::{ProblemCode, Subject};
use blixard_sys::error_chain;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::huge_pages::HugePages;
use crate::api::ApiService;
use crate::config::Config;

mod bridge;
mod images;

use bridge::MissingBridge;
use images::Images;

const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The same while a runner is unavailable, so that an operator's copy is noticed soon, or while no server responds.
const FAST_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The least time between two listings. Each covers all instances, so one for every change would slow a series of them down.
const MIN_INTERVAL: Duration = Duration::from_millis(250);
/// The delay after a failed fetch. It doubles up to the maximum, unless the instance is down.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(10);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(300);
/// Maximum number of problems that one host reports. One cause usually affects all of its missing runners.
const MAX_PROBLEMS: usize = 5;

/// Where the results go.
pub struct InventoryOutputs {
    pub inventory: watch::Sender<Option<RunnerInventory>>,
    pub problems: watch::Sender<Vec<Problem>>,
    /// See [`HugePages::withheld_mib`].
    pub withheld_mib: watch::Sender<u64>,
}

/// Runs until the agent stops.
pub async fn run<U: HostUnits>(
    config: Config,
    handle: Handle,
    units: Arc<U>,
    api: ApiService,
    outputs: InventoryOutputs,
) {
    let omits_runners = config.manifest.as_ref().is_some_and(|manifest| manifest.store_paths.is_some());
    let request = proto::ListGuestRunnersRequest { host: config.name().to_string(), omits_runners };
    let mut api = api.client();
    let mut tracker = RunnerTracker {
        config,
        handle: handle.clone(),
        units,
        outputs,
        huge_pages: HugePages::default(),
        images: Images::default(),
        retries: Retries::default(),
        fetching: JoinSet::new(),
        remembering: JoinSet::new(),
    };

    loop {
        let Ok(digest) = handle.read(|state, _| state.runners_digest()) else { return };
        let is_settled = match api.list_guest_runners(request.clone()).await.map(tonic::Response::into_inner) {
            Ok(listing) => tracker.update(&listing, digest).await,
            // Without a server, the roots and the inventory stay as they are.
            Err(_) => false,
        };

        let earliest = Instant::now() + MIN_INTERVAL;
        tokio::select! {
            () = tokio::time::sleep(if is_settled { POLL_INTERVAL } else { FAST_POLL_INTERVAL }) => {}
            () = other_runners(&handle, digest) => {}
            Some(tried) = tracker.fetching.join_next() => {
                tracker.retries.record(tried.unwrap_or_default(), Instant::now());
            }
        }
        tokio::time::sleep_until(earliest.into()).await;
    }
}

/// What the task keeps from one listing to the next.
struct RunnerTracker<U> {
    config: Config,
    handle: Handle,
    units: Arc<U>,
    outputs: InventoryOutputs,
    huge_pages: HugePages,
    images: Images,
    retries: Retries,
    /// At most one task, which returns the runners that it has tried.
    fetching: JoinSet<Vec<StorePath>>,
    /// At most one task, which stores the hashes of runners.
    remembering: JoinSet<()>,
}

impl<U: HostUnits> RunnerTracker<U> {
    /// Keeps the listed runners, fetches the missing ones, and publishes the outputs. `digest` is from the local state.
    ///
    /// Returns whether the result is settled, so that the next listing can wait for the normal poll interval.
    async fn update(&mut self, listing: &proto::ListGuestRunnersReply, digest: RunnersDigest) -> bool {
        let Some(absent) = keep(self.units.as_ref(), listing).await else { return false };

        let listed = listing.digest.map(|_| &listing.runners[..]);
        publish(&self.outputs.withheld_mib, self.huge_pages.withheld_mib(huge_page_pool_mib(), listed));

        let missing = missing(listing, &absent);
        let due = self.retries.due(&missing, Instant::now());
        if self.fetching.is_empty() && !due.is_empty() {
            self.fetching.spawn(fetch(Arc::clone(&self.units), due));
        }

        self.remembering.try_join_next();
        if self.remembering.is_empty() {
            let with_volumes = listing.runners.iter().filter(|one| one.has_volumes);
            let runners = with_volumes.filter_map(|one| one.runner.parse().ok()).collect();
            self.remembering.spawn(remember(Arc::clone(&self.units), runners));
        }

        let mut inventory = listing.digest.map(|digest| inventory(RunnersDigest(digest), &missing));
        if let Some(inventory) = &mut inventory {
            inventory.images = self.images.digests(&listing.runners, &absent).await;
        }

        let host = self.config.name();
        let mut problems = problems(host, &missing);
        let mut lacks_bridge = false;
        if let Some(bridge) = MissingBridge::find(&self.config, &self.handle, self.units.as_ref(), listing) {
            if bridge.is_needed {
                lacks_bridge = true;
                problems.push(bridge.problem(host));
            }
            if let Some(inventory) = &mut inventory {
                bridge.exclude_from(inventory);
            }
        }
        publish(&self.outputs.inventory, Some(inventory.unwrap_or_default()));
        publish(&self.outputs.problems, problems);

        let is_current = listing.digest.is_none_or(|listed| RunnersDigest(listed) == digest);
        let awaits_runner = self.fetching.is_empty() && missing.iter().any(|one| one.is_unavailable);
        is_current && !awaits_runner && !lacks_bridge
    }
}

/// Fetches runners for about one poll interval, so that a registration covers many. Returns those that it has tried.
async fn fetch<U: HostUnits>(units: Arc<U>, runners: Vec<StorePath>) -> Vec<StorePath> {
    let until = Instant::now() + POLL_INTERVAL;
    let mut tried = Vec::new();
    for runner in runners.into_iter().take_while(|_| Instant::now() < until) {
        // The store records the result.
        _ = units.prefetch(&runner).await;
        tried.push(runner);
    }
    tried
}

async fn remember<U: HostUnits>(units: Arc<U>, runners: BTreeSet<StorePath>) {
    if let Err(error) = units.remember_runners(runners).await {
        // The next listing tries again, and the status reports a failing disk.
        tracing::debug!(%error, "cannot store the hashes of a runner");
    }
}

fn publish<T: PartialEq>(sender: &watch::Sender<T>, latest: T) {
    sender.send_if_modified(|known| std::mem::replace(known, latest) != *known);
}

/// Waits until the declared runners differ from `known`, or the node stops.
async fn other_runners(handle: &Handle, known: RunnersDigest) {
    let mut changes = handle.changes();
    while handle.read(|state, _| state.runners_digest() == known).unwrap_or(false) {
        if changes.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}

async fn keep(units: &impl HostUnits, listing: &proto::ListGuestRunnersReply) -> Option<AbsentRunners> {
    let guest = |guest: &proto::GuestRunners| {
        Some(GuestRunners {
            instance: guest.instance.parse().ok()?,
            booted: guest.booted.parse().ok()?,
            current: guest.current.parse().ok()?,
        })
    };
    let runners = |is_wanted| {
        listing
            .runners
            .iter()
            .filter(|one| one.is_wanted == is_wanted)
            .filter_map(|one| one.runner.parse().ok())
            .collect()
    };
    let guests = listing.guests.iter().filter_map(guest).collect();
    let kept = units.keep_runners(&ClusterRunners { guests, wanted: runners(true), others: runners(false) }).await;
    kept.inspect_err(|error| tracing::warn!(error = error_chain(error), "cannot keep the cluster's runners")).ok()
}

/// A runner that this host lacks.
struct Missing<'a> {
    instance: &'a str,
    runner: &'a StorePath,
    purpose: Purpose,
    /// The error of the last fetch since the agent started.
    error: Option<&'a str>,
    /// Whether a fetch has failed, possibly before the agent started.
    is_unavailable: bool,
}

/// What a runner is needed for, from the most urgent to the least.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Purpose {
    /// Its instance is down.
    Start,
    Takeover,
    /// Its guest has booted from it, and needs it for a live migration.
    Migration,
    /// Only a migration that falls back to the old hypervisor would need it.
    Fallback,
    None,
}

fn missing<'a>(listing: &'a proto::ListGuestRunnersReply, absent: &'a AbsentRunners) -> Vec<Missing<'a>> {
    let registered: BTreeSet<_> =
        listing.runners.iter().filter(|one| one.is_unavailable).map(|one| one.runner.as_str()).collect();
    let current = listing.runners.iter().map(|one| {
        let purpose = if one.is_down { Purpose::Start } else { Purpose::Takeover };
        let unwanted = if one.has_next_runner { Purpose::Fallback } else { Purpose::None };
        (&one.instance, &one.runner, if one.is_wanted { purpose } else { unwanted })
    });
    let updated = listing.guests.iter().filter(|guest| guest.is_target && guest.booted != guest.current);
    let booted = updated.map(|guest| (&guest.instance, &guest.booted, Purpose::Migration));
    let lacking = current.chain(booted).filter_map(|(instance, runner, purpose)| {
        let (runner, error) = absent.get_key_value(&runner.parse::<StorePath>().ok()?)?;
        let is_unavailable = error.is_some() || registered.contains(runner.as_str());
        Some(Missing { instance, runner, purpose, error: error.as_deref(), is_unavailable })
    });
    let mut missing: Vec<_> = lacking.collect();
    missing.sort_by_key(|one| one.purpose);
    missing
}

fn inventory(examined: RunnersDigest, missing: &[Missing<'_>]) -> RunnerInventory {
    let mut inventory = RunnerInventory { examined, ..RunnerInventory::default() };
    for one in missing {
        match (one.purpose, one.is_unavailable) {
            (Purpose::Migration, true) => inventory.unavailable_booted.extend(one.instance.parse().ok()),
            (Purpose::Migration, false) => {}
            (_, true) => _ = inventory.unavailable.insert(one.runner.clone()),
            (_, false) => _ = inventory.absent.insert(one.runner.clone()),
        }
    }
    inventory
}

fn problems(host: &NodeName, missing: &[Missing<'_>]) -> Vec<Problem> {
    let problem = |one: &Missing<'_>| {
        let Missing { instance, runner, purpose, error, is_unavailable } = *one;
        let why = error.or(is_unavailable.then_some("an earlier fetch has failed"))?;
        let copy = format!("run `nix-copy-closure --to {host} {runner}` on a host that has it");
        let (message, hint) = if purpose == Purpose::Migration {
            (
                format!("{instance} cannot migrate live to {host}, which lacks the runner that it booted from: {why}"),
                format!("{copy}, or `blixard vm restart {instance}`"),
            )
        } else {
            (
                format!("{instance} cannot start on {host}, which lacks its runner: {why}"),
                format!("switch {host} to the current configuration, or {copy}"),
            )
        };
        Some(Problem::new(ProblemCode::RunnerMissing, Subject::Instance(instance), message, hint))
    };
    missing.iter().filter(|one| one.purpose != Purpose::Fallback).filter_map(problem).take(MAX_PROBLEMS).collect()
}

/// When each missing runner was last fetched, and the delay until its next fetch.
#[derive(Default)]
struct Retries(BTreeMap<StorePath, (Instant, Duration)>);

impl Retries {
    /// Returns the runners to fetch now. A first attempt comes before any retry.
    fn due(&mut self, missing: &[Missing<'_>], now: Instant) -> Vec<StorePath> {
        let runners: BTreeSet<_> = missing.iter().map(|one| one.runner).collect();
        self.0.retain(|runner, _| runners.contains(runner));
        // The scheduler avoids this host until an unavailable runner is present, so it is fetched without a purpose too.
        let wanted = missing.iter().filter(|one| one.purpose < Purpose::Fallback || one.is_unavailable);
        let due = wanted.filter(|one| {
            self.0.get(one.runner).is_none_or(|(at, delay)| {
                now.saturating_duration_since(*at)
                    >= if one.purpose == Purpose::Start { MIN_RETRY_DELAY } else { *delay }
            })
        });
        let mut due: Vec<_> = due.map(|one| one.runner.clone()).collect();
        due.sort_by_key(|runner| self.0.get(runner).map(|(at, _)| *at));
        due
    }

    fn record(&mut self, tried: Vec<StorePath>, now: Instant) {
        for runner in tried {
            let delay = self.0.get(&runner).map_or(MIN_RETRY_DELAY, |(_, delay)| MAX_RETRY_DELAY.min(*delay * 2));
            self.0.insert(runner, (now, delay));
        }
    }
}

#[cfg(test)]
mod tests;
