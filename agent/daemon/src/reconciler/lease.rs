//! Maintains this node's lease: the cluster advances the node's epoch to arm the fence, and the leader renews the lease
//! that the fence enforces.
//!
//! A loop reads the cluster and fence state and performs the step that the core computes. The fence keeps
//! all state that matters, so a restarted agent resumes where the previous one stopped.

use std::path::{Path, PathBuf};
use std::time::Duration;

use blixard_cluster::server::Handle;
use blixard_cluster::transport::LeaseError;
use blixard_core::lease::renewal::{RESPONSE_WAIT, RETRY_DELAY, RenewalStep, next_step};
use blixard_host::fence::FenceClientError;
use blixard_host::run_dir::RunDir;
use blixard_host::systemd::call_fence;
use blixard_model::command::Command;
use blixard_model::fence::{self, FenceRequest, FenceStage, FenceStatus, Suspension, SuspensionPolicy};
use blixard_model::types::{BootTime, Hash, LeaseTerms, Level, NodeEpoch};
use blixard_sys::boot_time;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::suspension;
use crate::config::Config;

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
    pub policy: SuspensionPolicy,
    /// The fence's current or last suspension.
    pub suspension: Option<Suspension>,
    /// Whether the fence waits to be armed, so that no automatic instance exists.
    pub is_idle: bool,
}

/// Maintains the lease. It never waits for a disk: its only files are in the run directory.
pub struct LeaseRenewer {
    handle: Handle,
    run_dir: PathBuf,
    machine: Option<Hash>,
    is_registered: watch::Receiver<bool>,
    /// Publishes the lease state to the components that start instances.
    held: watch::Sender<HeldLease>,
    /// The configured limit of a suspension.
    limit_seconds: u32,
    /// The limit that the fence has accepted last.
    sent_limit: Option<FenceRequest>,
    /// The outstanding renewal requests.
    requests: JoinSet<Renewal>,
}

/// A completed renewal request.
struct Renewal {
    epoch: NodeEpoch,
    /// The lease counts from the send time, because the leader may have confirmed it at any later point.
    sent: BootTime,
    result: Result<(), LeaseError>,
}

impl LeaseRenewer {
    /// Returns a renewer, and a receiver for the lease state.
    ///
    /// `machine` is the hash of this machine's id, if it has one. The fence is armed only after this boot is
    /// registered, because registering a new boot ends the previous epoch.
    pub async fn new(
        handle: Handle,
        config: &Config,
        machine: Option<Hash>,
        is_registered: watch::Receiver<bool>,
    ) -> (Self, watch::Receiver<HeldLease>) {
        let run_dir = config.node.run_dir.clone();
        let limit_seconds = config.fence.max_suspend_seconds;
        let mut known = HeldLease {
            no_fence: None,
            epoch: None,
            fence: level(&run_dir).await.unwrap_or_default(),
            policy: suspension::policy(limit_seconds),
            suspension: None,
            is_idle: false,
        };
        known.update(status(&run_dir).await.as_ref(), boot_time::now());

        let (held, holds) = watch::channel(known);
        let requests = JoinSet::new();
        (Self { handle, run_dir, machine, is_registered, held, limit_seconds, sent_limit: None, requests }, holds)
    }

    pub async fn run(mut self) {
        let mut last_warning: Option<String> = None;
        loop {
            let delay = match self.step().await {
                Ok(delay) => {
                    last_warning = None;
                    delay
                }
                Err(error) => {
                    let reason = blixard_sys::error_chain(&error);
                    // No warning while the lease is still held, because a retry may succeed in time.
                    if self.held.borrow().epoch.is_some() {
                        tracing::debug!(error = reason, "lease renewal failed; retrying");
                    } else if last_warning.as_ref() != Some(&reason) {
                        tracing::warn!(
                            error = reason,
                            "VMs with automatic failover cannot currently start on this host"
                        );
                        last_warning = Some(reason);
                    }
                    if matches!(error, StepError::FenceRequest(_) | StepError::Unable(_)) {
                        FENCE_POLL_INTERVAL
                    } else {
                        RETRY_DELAY
                    }
                }
            };
            self.pause(delay).await;
        }
    }

    /// Waits for `delay`. A stopping agent renews more often, so that the next one has a whole lease to start in.
    async fn pause(&self, delay: Duration) {
        let while_stopping = async { tokio::join!(tokio::time::sleep(RETRY_DELAY), self.handle.wait_until_stopping()) };
        let _ = tokio::time::timeout(delay, while_stopping).await;
    }

    /// Performs one step and returns the delay before the next.
    async fn step(&mut self) -> Result<Duration, StepError> {
        let status = self.examine_fence().await?;
        if let FenceStage::Unable(unable) = status.stage {
            return Err(StepError::Unable(unable));
        }

        let own = self.handle.node();
        let lease = self.handle.read(|state, _| state.nodes().get(&own).map(|node| node.lease)).ok().flatten();
        // The epoch is unknown until this node has its own record, and while its role changes. An armed fence stays armed.
        if lease.is_none() && !matches!(status.stage, FenceStage::Armed { .. } | FenceStage::Suspended { .. }) {
            return Ok(RETRY_DELAY);
        }

        match next_step(&lease.unwrap_or_default(), &status) {
            RenewalStep::Wait => Ok(RETRY_DELAY),
            RenewalStep::Arm { .. } if !*self.is_registered.borrow() => Ok(RETRY_DELAY),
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
                let _ = tokio::time::timeout(RETRY_DELAY, changes.changed()).await;
                Ok(Duration::ZERO)
            }
            RenewalStep::ArmFence { nonce, epoch, terms } => {
                self.send_to_fence(FenceRequest::Arm { nonce, epoch, terms }).await?;
                tracing::info!(%epoch, "armed this host's fence");
                Ok(Duration::ZERO)
            }
            RenewalStep::Renew { epoch, terms } => {
                self.limit_suspension(epoch).await?;
                let renewed = self.renew(epoch, terms, &status.stage).await;
                if let FenceStage::Armed { deadline: Some(deadline), .. } = status.stage {
                    self.handle.margins().send_modify(|margins| margins.record(boot_time::now(), deadline, terms));
                }

                let until_due = terms.renew().saturating_sub(renewed?.until(boot_time::now()));
                if until_due.is_zero() {
                    // Responses are slow, so the outstanding requests are the next renewals.
                    return Ok(RETRY_DELAY);
                }
                self.requests.shutdown().await;
                Ok(until_due)
            }
        }
    }

    /// Reads and publishes the state of the fence.
    async fn examine_fence(&self) -> Result<FenceStatus, StepError> {
        let mut held = self.held.borrow().clone();
        let status = status(&self.run_dir).await;
        held.update(status.as_ref(), boot_time::now());
        if let Ok(status) = &status {
            if !matches!(status.stage, FenceStage::Armed { .. }) {
                // The fence may have just started, possibly from a different release.
                held.fence = level(&self.run_dir).await?;
            }
            held.policy = suspension::policy(self.limit_seconds);
            held.suspension = last_suspension(&self.run_dir).await?;
        }
        self.held.send_if_modified(|before| std::mem::replace(before, held.clone()) != held);
        status
    }

    /// Tells the fence for how long it may suspend instances in this epoch.
    async fn limit_suspension(&mut self, epoch: NodeEpoch) -> Result<(), StepError> {
        let policy = self.held.borrow().policy;
        let request = FenceRequest::LimitSuspension { epoch, seconds: policy.limit_seconds() };
        if self.sent_limit.as_ref() != Some(&request) {
            // A refusal must not prevent the renewal.
            call_fence(&self.run_dir, request.clone()).await.map_err(StepError::FenceRequest)?;
            self.sent_limit = Some(request);
        }
        Ok(())
    }

    /// Renews the lease of a fence that was at `stage`, and returns when the request was sent.
    async fn renew(&mut self, epoch: NodeEpoch, terms: LeaseTerms, stage: &FenceStage) -> Result<BootTime, StepError> {
        let handle = self.handle.clone();
        let sent = boot_time::now();
        self.requests.spawn(async move { Renewal { epoch, sent, result: handle.renew_lease(epoch, terms).await } });
        let renewal = tokio::time::timeout(RESPONSE_WAIT, next_response(&mut self.requests, epoch)).await;
        let Ok(Some(Renewal { sent, result, .. })) = renewal else {
            return Err(StepError::Renew("the leader has not responded yet".to_owned()));
        };

        let is_suspended = matches!(stage, FenceStage::Suspended { .. });
        if let Err(error) = result {
            if is_suspended && matches!(error, LeaseError::Denied(_)) {
                tracing::warn!(%error, "killing this host's suspended VMs");
                self.send_to_fence(FenceRequest::Denied { epoch }).await?;
            }
            return Err(StepError::Renew(error.to_string()));
        }

        if is_suspended && let Some(suspension) = &self.held.borrow().suspension {
            suspension::prepare_resume(suspension, &RunDir::new(&self.run_dir));
        }
        self.send_to_fence(FenceRequest::Renewed { epoch, sent }).await?;
        self.examine_fence().await.map(|_| sent)
    }

    async fn send_to_fence(&self, request: FenceRequest) -> Result<(), StepError> {
        match call_fence(&self.run_dir, request).await.map_err(StepError::FenceRequest)? {
            fence::FenceReply::Refused(refusal) => Err(StepError::Refused(refusal)),
            _ => Ok(()),
        }
    }
}

impl Renewal {
    /// Returns whether the leader has granted or denied the request.
    fn is_decided(&self) -> bool {
        matches!(self.result, Ok(()) | Err(LeaseError::Denied(_)))
    }
}

/// Waits until the leader has decided a request for `epoch`, and returns the newest such request. If all fail, returns
/// the newest failure.
async fn next_response(requests: &mut JoinSet<Renewal>, epoch: NodeEpoch) -> Option<Renewal> {
    let mut completed = Vec::new();
    while !completed.iter().any(Renewal::is_decided)
        && let Some(first) = requests.join_next().await
    {
        let all = std::iter::once(first).chain(std::iter::from_fn(|| requests.try_join_next()));
        completed.extend(all.flatten().filter(|renewal| renewal.epoch == epoch));
    }
    completed.into_iter().max_by_key(|renewal| (renewal.is_decided(), renewal.sent))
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
}

pub(crate) async fn status(run_dir: &Path) -> Result<FenceStatus, StepError> {
    match call_fence(run_dir, FenceRequest::Status).await.map_err(StepError::FenceRequest)? {
        fence::FenceReply::Status(status) => Ok(status),
        fence::FenceReply::Refused(refusal) => Err(StepError::Refused(refusal)),
        fence::FenceReply::Done | fence::FenceReply::Level(_) | fence::FenceReply::LastSuspension(_) => {
            unreachable!("a fence responds to a status request with its status or a refusal")
        }
    }
}

/// Returns the newest feature level that this host's fence supports.
pub(crate) async fn level(run_dir: &Path) -> Result<Level, StepError> {
    match call_fence(run_dir, FenceRequest::Level).await.map_err(StepError::FenceRequest)? {
        fence::FenceReply::Level(level) => Ok(level),
        _ => Ok(Level::default()),
    }
}

async fn last_suspension(run_dir: &Path) -> Result<Option<Suspension>, StepError> {
    match call_fence(run_dir, FenceRequest::LastSuspension).await.map_err(StepError::FenceRequest)? {
        fence::FenceReply::LastSuspension(suspension) => Ok(suspension),
        _ => Ok(None),
    }
}

impl HeldLease {
    /// Takes the fence's status, or the reason why there is none.
    fn update(&mut self, status: Result<&FenceStatus, &StepError>, now: BootTime) {
        self.epoch = status.ok().and_then(|status| held_epoch(&status.stage, now));
        self.is_idle = status.is_ok_and(|status| matches!(status.stage, FenceStage::Idle { .. }));
        self.no_fence = match status {
            Ok(FenceStatus { stage: FenceStage::Unable(unable), .. }) => Some(unable.to_string()),
            Ok(_) => None,
            Err(StepError::FenceRequest(source)) => Some(blixard_sys::error_chain(source)),
            Err(error) => Some(blixard_sys::error_chain(error)),
        };
        if status.is_err() {
            // The instances of a fence that has died are killed.
            self.suspension = None;
        }
    }
}

/// The lease counts as held while more than one renewal period remains; the next renewal is due well before that.
fn held_epoch(stage: &FenceStage, now: BootTime) -> Option<NodeEpoch> {
    match stage {
        FenceStage::Armed { epoch, terms, deadline: Some(deadline) } if now.after(terms.renew()) < *deadline => {
            Some(*epoch)
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_grant_counts_from_its_own_request_whatever_happens_to_the_others() {
        let mut requests = JoinSet::new();
        requests.spawn(std::future::pending());
        for (epoch, sent, result) in
            [(2, 40, Ok(())), (3, 10, Ok(())), (3, 30, Err(LeaseError::NoLeader)), (3, 20, Ok(()))]
        {
            requests.spawn(async move { Renewal { epoch: NodeEpoch(epoch), sent: BootTime(sent), result } });
        }
        let renewal = next_response(&mut requests, NodeEpoch(3)).await.unwrap();
        assert_eq!((renewal.sent, renewal.result), (BootTime(20), Ok(())));
    }

    #[test]
    fn a_lease_that_is_renewed_in_time_is_held_however_short_it_is() {
        let shortest = LeaseTerms::new(1003, 1, 2000, 3024).expect("the terms are valid");
        let longest_renewal = LeaseTerms::new(4000, 1000, 2000, 7000).expect("the terms are valid");
        for terms in [shortest, longest_renewal, LeaseTerms::FAST, LeaseTerms::DEFAULT, LeaseTerms::RELAXED] {
            let sent = BootTime(9_000_000_000);
            let armed = |deadline| FenceStage::Armed { epoch: NodeEpoch(3), terms, deadline };
            let epoch = |deadline, now| held_epoch(&armed(deadline), now);
            let deadline = sent.after(terms.lease());
            let late = terms.lease().saturating_sub(terms.renew());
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
