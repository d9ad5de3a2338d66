//! Keeps the runners of other hosts' guests in this host's Nix store, so that the guests can migrate here.
//!
//! After a live update, no host's configuration refers to the runner that a guest booted from. Its root is added while
//! it is still the current runner, and so before a garbage collection could delete it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_core::types::{NodeName, StorePath};
use blixard_host::systemd::{GuestRunners, Units};
use blixard_proto::api::api_client::ApiClient;
use blixard_proto::api::{self as proto, MAX_REPLY_BYTES, Problem};
use blixard_proto::problem::{ProblemCode, Subject};
use blixard_sys::{ErrorText, error_chain};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::api::{ApiRouter, Service};
use crate::config::Config;

const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The same after a failed fetch. A move that follows an operator's copy must not be planned as a restart.
const FAST_POLL_INTERVAL: Duration = Duration::from_secs(1);
const FETCH_RETRY_INTERVAL: Duration = Duration::from_secs(300);

/// Why a runner could not be fetched, and when.
type Failures = BTreeMap<StorePath, (String, Instant)>;

/// Runs until the agent stops, and publishes the guests that cannot migrate here as `problems`.
pub async fn run<U: Units>(config: Config, units: Arc<U>, api: Service, problems: watch::Sender<Vec<Problem>>) {
    let host = config.name();
    // Such a host saves disk space, and copies a current runner only once it needs it.
    let omits_runners = config.manifest.as_ref().is_some_and(|manifest| manifest.store_paths.is_some());
    let mut api = ApiClient::new(ApiRouter::new(api)).max_decoding_message_size(MAX_REPLY_BYTES);
    let mut failures = Failures::new();
    let mut fetching = JoinSet::new();
    loop {
        let interval = if failures.is_empty() { POLL_INTERVAL } else { FAST_POLL_INTERVAL };
        tokio::select! {
            () = tokio::time::sleep(interval) => {}
            Some(Ok((runner, Err(why)))) = fetching.join_next() => drop(failures.insert(runner, (why, Instant::now()))),
        }
        // Without a server, or with an older one, the roots stay as they are.
        let request = proto::ListGuestRunnersRequest { host: host.to_string() };
        let Ok(reply) = api.list_guest_runners(request).await else { continue };
        let guests = reply.into_inner().guests;
        let absent = match units.keep_for_guests(&guests.iter().filter_map(parse).collect::<Vec<_>>()).await {
            Ok(absent) => absent,
            Err(error) => {
                tracing::warn!(error = error_chain(&error), "cannot keep the runners of running guests");
                continue;
            }
        };
        let mut needed: BTreeMap<_, _> =
            absent.iter().filter_map(|runner| Some((runner, guest_that_needs(&guests, runner)?))).collect();
        needed.retain(|runner, guest| !omits_runners || guest.current != runner.as_str());
        failures.retain(|runner, _| needed.contains_key(runner));
        let is_due =
            |runner: &&&StorePath| failures.get(**runner).is_none_or(|(_, at)| at.elapsed() >= FETCH_RETRY_INTERVAL);
        if let Some(runner) = needed.keys().find(is_due).filter(|_| fetching.is_empty()) {
            let units = Arc::clone(&units);
            let runner = (*runner).clone();
            fetching.spawn(async move {
                let fetched = units.prefetch(&runner).await.map_err(|error| ErrorText::of(&error).message);
                (runner, fetched)
            });
        }
        let found: Vec<_> =
            failures.iter().map(|(runner, (why, _))| problem(host, needed[runner], runner, why)).collect();
        problems.send_if_modified(|known| std::mem::replace(known, found.clone()) != found);
    }
}

fn parse(guest: &proto::GuestRunners) -> Option<GuestRunners> {
    Some(GuestRunners {
        instance: guest.instance.parse().ok()?,
        booted: guest.booted.parse().ok()?,
        current: guest.current.parse().ok()?,
    })
}

/// Returns a guest that could migrate here if this host had `runner`.
fn guest_that_needs<'a>(guests: &'a [proto::GuestRunners], runner: &StorePath) -> Option<&'a proto::GuestRunners> {
    guests.iter().find(|guest| guest.is_target && (guest.booted == runner.as_str() || guest.current == runner.as_str()))
}

fn problem(host: &NodeName, guest: &proto::GuestRunners, runner: &StorePath, why: &str) -> Problem {
    let instance = &guest.instance;
    let mut hint = format!("run `nix-copy-closure --to {host} {runner}` on its host");
    let missing = if guest.current == runner.as_str() {
        "its runner"
    } else {
        hint = format!("{hint}, or `blixard vm restart {instance}`");
        "the runner that it booted from"
    };
    Problem::new(
        ProblemCode::RunnerMissing,
        Subject::Instance(instance),
        format!("{instance} cannot migrate live to {host}, which lacks {missing}: {why}"),
        hint,
    )
}
