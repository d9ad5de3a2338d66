//! Maintains this node's lease: the cluster advances the node's epoch to arm the fence, and the leader renews the lease
//! that the fence enforces.
//!
//! A loop reads the cluster and fence state and performs the step that the core computes. It keeps no state between
//! iterations, so a restarted agent resumes where the previous one stopped.

use std::path::{Path, PathBuf};
use std::time::Duration;

use blixard_cluster::server::Handle;
use blixard_core::command::Command;
use blixard_core::fence::{self, FenceRequest, FenceStatus, Stage};
use blixard_core::lease::renewal::{RenewalStep, next_step};
use blixard_core::types::{BootTime, Hash, LeaseTerms, Level, NodeEpoch};
use blixard_host::fence::FenceClientError;
use blixard_host::systemd::call_fence;
use blixard_sys::boot_time;
use tokio::sync::watch;
use tokio::task::JoinSet;

/// Delay after a step that had no effect.
const IDLE_INTERVAL: Duration = Duration::from_millis(250);
/// Polling interval for a fence that is unreachable or cannot be armed.
const FENCE_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The lease that this host's fence holds, or why it has none.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HeldLease {
    /// Why the fence is unreachable or cannot be armed; `None` if it is usable.
    pub no_fence: Option<String>,
    /// The epoch that the fence is armed with, if this node has a lease.
    pub epoch: Option<NodeEpoch>,
    /// The newest feature level that the running fence supports. A NixOS switch never restarts the fence.
    pub fence: Level,
}

/// Spawns lease renewal in `tasks` and returns a receiver for the lease state.
///
/// `machine` is the hash of this machine's id, if it has one. The fence is armed only after this boot is registered,
/// because registering a new boot ends the previous epoch.
pub async fn spawn_renewer(
    handle: Handle,
    run_dir: &Path,
    machine: Option<Hash>,
    is_registered: watch::Receiver<bool>,
    tasks: &mut JoinSet<()>,
) -> watch::Receiver<HeldLease> {
    let run_dir = run_dir.to_owned();
    let fence = level(&run_dir).await.unwrap_or(Level::OLDEST);
    let known = status(&run_dir).await;
    let known =
        known.map_or_else(|error| without_fence(&error, fence), |status| held(&status, fence, boot_time::now()));
    let (held, holds) = watch::channel(known);
    tasks.spawn(LeaseRenewer { handle, run_dir, machine, is_registered, held }.run());
    holds
}

struct LeaseRenewer {
    handle: Handle,
    run_dir: PathBuf,
    machine: Option<Hash>,
    is_registered: watch::Receiver<bool>,
    /// Publishes the lease state to the components that start instances.
    held: watch::Sender<HeldLease>,
}

impl LeaseRenewer {
    async fn run(self) {
        let mut throttle = LogThrottle::default();
        loop {
            let delay = match self.step().await {
                Ok(delay) => {
                    throttle.reset();
                    delay
                }
                Err(error) => {
                    let reason = blixard_sys::error_chain(&error);
                    // No warning while the lease is still held, because a retry may succeed in time.
                    if self.held.borrow().epoch.is_none() {
                        throttle.warn(&reason);
                    } else {
                        tracing::debug!(error = reason, "lease renewal failed; retrying");
                    }
                    if matches!(error, StepError::FenceRequest(_) | StepError::Unable(_)) {
                        FENCE_POLL_INTERVAL
                    } else {
                        IDLE_INTERVAL
                    }
                }
            };
            tokio::time::sleep(delay).await;
        }
    }

    /// Performs one step and returns the delay before the next.
    async fn step(&self) -> Result<Duration, StepError> {
        let mut fence = self.held.borrow().fence;
        let status = match status(&self.run_dir).await {
            Ok(status) => status,
            Err(error) => {
                self.publish(without_fence(&error, fence));
                return Err(error);
            }
        };
        if !matches!(status.stage, Stage::Armed { .. }) {
            // The fence may have just started, possibly from a different release.
            fence = level(&self.run_dir).await?;
        }
        self.publish(held(&status, fence, boot_time::now()));
        if let Stage::Unable(unable) = status.stage {
            return Err(StepError::Unable(unable));
        }
        let own = self.handle.node();
        let lease = self.handle.read(|state, _| state.nodes().get(&own).map(|node| node.lease));
        let lease = lease.map_err(|_| StepError::Stopped)?;
        // The epoch is unknown until this node has its own record. An armed fence stays armed.
        if lease.is_none() && !matches!(status.stage, Stage::Armed { .. }) {
            return Ok(IDLE_INTERVAL);
        }
        match next_step(&lease.unwrap_or_default(), &status) {
            RenewalStep::Wait => Ok(IDLE_INTERVAL),
            RenewalStep::Arm { .. } if !*self.is_registered.borrow() => Ok(IDLE_INTERVAL),
            RenewalStep::Arm { expected, nonce } => {
                let mut changes = self.handle.changes();
                changes.mark_unchanged();
                let arm = Command::Arm { node: own, expected, nonce, machine: self.machine };
                let response = self.handle.propose(arm).await;
                let reply = response.map_err(|error| StepError::Arm(blixard_sys::error_chain(&error)))?.reply;
                if let Some(reason) = reply.refusal() {
                    return Err(StepError::Arm(reason.one_line()));
                }
                // The response may arrive before this node's state has the new epoch.
                let _ = tokio::time::timeout(IDLE_INTERVAL, changes.changed()).await;
                Ok(Duration::ZERO)
            }
            RenewalStep::ArmFence { nonce, epoch, terms } => {
                self.send_to_fence(FenceRequest::Arm { nonce, epoch, terms }).await?;
                tracing::info!(%epoch, "armed this host's fence");
                Ok(Duration::ZERO)
            }
            RenewalStep::Renew { epoch, terms } => {
                let renewed = self.renew(epoch, terms).await;
                if let Stage::Armed { deadline: Some(deadline), .. } = status.stage {
                    self.handle.margins().send_modify(|margins| margins.record(boot_time::now(), deadline, terms));
                }
                renewed
            }
        }
    }

    async fn renew(&self, epoch: NodeEpoch, terms: LeaseTerms) -> Result<Duration, StepError> {
        // The lease counts from the send time, because the leader may have confirmed it at any later point.
        let sent = boot_time::now();
        self.handle.renew_lease(epoch).await.map_err(|error| StepError::Renew(error.to_string()))?;
        self.send_to_fence(FenceRequest::Renewed { epoch, sent }).await?;
        let fence = self.held.borrow().fence;
        self.publish(HeldLease { no_fence: None, epoch: Some(epoch), fence });
        Ok(terms.renew().saturating_sub(sent.until(boot_time::now())))
    }

    async fn send_to_fence(&self, request: FenceRequest) -> Result<(), StepError> {
        match call_fence(&self.run_dir, request).await.map_err(StepError::FenceRequest)? {
            fence::FenceReply::Refused(refusal) => Err(StepError::Refused(refusal)),
            _ => Ok(()),
        }
    }

    fn publish(&self, held: HeldLease) {
        self.held.send_if_modified(|before| {
            *before != held && {
                *before = held;
                true
            }
        });
    }
}

/// Why a lease step failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StepError {
    #[error("cannot maintain this host's lease")]
    FenceRequest(#[source] FenceClientError),
    #[error("cannot arm this host's fence")]
    Unable(#[source] fence::Unable),
    #[error("this host's fence refused the lease that the cluster granted")]
    Refused(#[source] fence::FenceRefusal),
    #[error("the cluster refused to let this host arm its fence: {0}")]
    Arm(String),
    #[error("cannot renew this host's lease: {0}")]
    Renew(String),
    #[error("the agent is exiting")]
    Stopped,
}

/// Suppresses repeated warnings about the same lease error.
#[derive(Default)]
struct LogThrottle(Option<String>);

impl LogThrottle {
    fn warn(&mut self, error: &str) {
        if self.0.as_deref() != Some(error) {
            tracing::warn!(error, "VMs with automatic failover cannot currently start on this host");
            self.0 = Some(error.to_owned());
        }
    }

    fn reset(&mut self) {
        self.0 = None;
    }
}

async fn status(run_dir: &Path) -> Result<FenceStatus, StepError> {
    match call_fence(run_dir, FenceRequest::Status).await.map_err(StepError::FenceRequest)? {
        fence::FenceReply::Status(status) => Ok(status),
        fence::FenceReply::Refused(refusal) => Err(StepError::Refused(refusal)),
        fence::FenceReply::Done | fence::FenceReply::Level(_) => {
            unreachable!("a fence responds to a status request with its status or a refusal")
        }
    }
}

/// Returns the newest feature level that this host's fence supports.
pub(crate) async fn level(run_dir: &Path) -> Result<Level, StepError> {
    match call_fence(run_dir, FenceRequest::Level).await.map_err(StepError::FenceRequest)? {
        fence::FenceReply::Level(level) => Ok(level),
        _ => Ok(Level::OLDEST),
    }
}

/// Derives the published lease state. The lease counts as held while more than one renewal period remains; the next
/// renewal is due well before that.
fn held(status: &FenceStatus, fence: Level, now: BootTime) -> HeldLease {
    let epoch = match &status.stage {
        Stage::Armed { epoch, terms, deadline: Some(deadline) } if now.after(terms.renew()) < *deadline => Some(*epoch),
        _ => None,
    };
    let no_fence = if let Stage::Unable(unable) = &status.stage { Some(unable.to_string()) } else { None };
    HeldLease { no_fence, epoch, fence }
}

/// Returns the lease state of a host whose fence is unreachable.
fn without_fence(error: &StepError, fence: Level) -> HeldLease {
    let why = match error {
        StepError::FenceRequest(source) => blixard_sys::error_chain(source),
        error => blixard_sys::error_chain(error),
    };
    HeldLease { no_fence: Some(why), epoch: None, fence }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn a_lease_that_is_renewed_in_time_is_held_however_short_it_is() {
        let shortest = LeaseTerms::new(1003, 1, 2000, 3024).expect("the terms are valid");
        let longest_renewal = LeaseTerms::new(4000, 1000, 2000, 7000).expect("the terms are valid");
        for terms in [shortest, longest_renewal, LeaseTerms::FAST, LeaseTerms::DEFAULT, LeaseTerms::RELAXED] {
            let sent = BootTime(9_000_000_000);
            let armed = |deadline| Stage::Armed { epoch: NodeEpoch(3), terms, deadline };
            let epoch = |deadline, now| {
                held(&FenceStatus { stage: armed(deadline), allowed: BTreeMap::new() }, Level::OLDEST, now).epoch
            };
            let (deadline, late) = (sent.after(terms.lease()), terms.lease().saturating_sub(terms.renew()));
            assert_eq!(
                epoch(Some(deadline), sent.after(terms.renew() * 2)),
                Some(NodeEpoch(3)),
                "{terms}: one renewal was late"
            );
            assert_eq!(epoch(Some(deadline), sent.after(late)), None, "{terms}: the lease is about to expire");
            assert_eq!(epoch(None, sent), None, "{terms}: the lease was never renewed");
        }
    }
}
