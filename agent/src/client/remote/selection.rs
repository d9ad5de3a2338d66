//! Selects a working host among those of an identity file.

use std::time::Duration;

use blixard_model::types::Address;
use blixard_proto::api as proto;
use blixard_proto::api::api_client::ApiClient;
use blixard_proto::client::is_unreachable;
use blixard_sys::ErrorText;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::{Dialer, NETWORK_TIMEOUT, RemoteError};

/// The delay between two attempts, and the time after which all remaining hosts are tried at once.
const STAGGER: Duration = Duration::from_millis(200);
const MAX_DELAY: Duration = Duration::from_millis(1200);
/// How long a member without a leader is passed over in favour of a host that may still respond.
const PREFERENCE_TIMEOUT: Duration = Duration::from_millis(1800);
const MAX_REPORTED_HOSTS: usize = 5;

enum Health {
    HasLeader,
    /// The host can still serve stale reads.
    NoLeader,
}

/// Returns the first of `hosts` to respond as a member with a leader, or else a member without one.
pub(super) async fn select(dialer: &Dialer, hosts: &[Address]) -> Result<Address, RemoteError> {
    let deadline = Instant::now() + PREFERENCE_TIMEOUT;
    let attempt = async |position: u32, address: Address| {
        sleep(STAGGER.saturating_mul(position).min(MAX_DELAY)).await;
        let health = timeout(NETWORK_TIMEOUT, probe(dialer, &address)).await.unwrap_or_else(|elapsed| {
            Err(RemoteError::Unreachable { address: address.clone(), source: elapsed.into() })
        });
        (address, health)
    };
    let mut attempts = FuturesUnordered::new();
    for (position, address) in (0..).zip(hosts) {
        attempts.push(attempt(position, address.clone()));
    }
    let mut fallback = None;
    let mut errors = Vec::new();
    loop {
        let finished = tokio::select! {
            finished = attempts.next() => finished,
            () = sleep_until(deadline), if fallback.is_some() => None,
        };
        match finished {
            Some((address, Ok(Health::HasLeader))) => return Ok(address),
            Some((address, Ok(Health::NoLeader))) => fallback = fallback.or(Some(address)),
            Some((_, Err(error))) => errors.push(error),
            None => return fallback.ok_or_else(|| summarise(dialer, errors)),
        }
    }
}

async fn probe(dialer: &Dialer, address: &Address) -> Result<Health, RemoteError> {
    let (channel, health) = dialer.channel_to(address).await?;
    if health.is_success() {
        return Ok(Health::HasLeader);
    }
    let request = proto::StatusRequest { freshness: proto::Freshness::Stale.into() };
    match ApiClient::new(channel).status(request).await {
        Err(status) if is_unreachable(&status) => {
            Err(RemoteError::NotServing { address: address.clone(), why: ErrorText::parse(status.message()).message })
        }
        _ => Ok(Health::NoLeader),
    }
}

/// Returns the error of a rotated CA if there is one, because its remedy applies to all hosts.
fn summarise(dialer: &Dialer, mut errors: Vec<RemoteError>) -> RemoteError {
    let rotated = errors.iter().position(|error| matches!(error, RemoteError::OtherAuthority { .. }));
    if let Some(position) = rotated.or((errors.len() == 1).then_some(0)) {
        return errors.swap_remove(position);
    }
    let mut causes: Vec<_> = errors.iter().take(MAX_REPORTED_HOSTS).map(|error| ErrorText::of(error).message).collect();
    if errors.len() > MAX_REPORTED_HOSTS {
        causes.push(format!("and {} more", errors.len() - MAX_REPORTED_HOSTS));
    }
    RemoteError::NoHostResponds { identity: dialer.identity.clone(), causes: causes.join("; ") }
}
