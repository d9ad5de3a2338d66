//! The standby's role: keeps a copy for the ordered primary, and seals it once the instance has stopped.

use std::time::{Duration, Instant};

use blixard_host::relay::ReplicationStatus;
use blixard_model::replication::{
    CopyContent, CopyMode, CopyState, Denial, ReplicationOrder, StandbyOrder, StandbyStep,
};
use blixard_model::types::Attempt;
use blixard_sys::error_chain;

use crate::mailbox::IncomingPrimary;
use crate::qemu::Activity;
use crate::service::lock;
use crate::wire::ReplicationResponse;
use crate::worker::Worker;

mod closed;
mod copy;
mod edits;
mod flusher;
mod position;
mod session;
mod set_aside;
mod undo;

pub use copy::{Copy, StandbyCopyError};
use edits::Edits;
use session::{SessionError, StandbySession};

const TICK: Duration = Duration::from_secs(1);
/// The same while the new primary waits for this host's hypervisor to exit.
const HANDOVER_TICK: Duration = Duration::from_millis(10);
/// A pause in the primary's writes from which a change of the images is someone else's.
const WRITE_PAUSE: Duration = Duration::from_millis(20);

/// Runs until the order is no longer that of a standby, or the relay stops.
pub fn run(worker: &mut Worker) -> Result<(), StandbyCopyError> {
    // A copy must be on the file system on which it would become the volumes.
    worker.settings().volumes.create_area(&worker.instance, &worker.settings().owner)?;
    let mut copy = Copy::load(worker)?;
    copy.set_aside_if_unrecorded(worker)?;
    let mut standby = Standby { edits: Edits::new(&copy), copy, session: None, error: None };
    let result = standby.serve(worker);
    standby.close();
    let closed = standby.copy.closed.clone();
    // Without this record, the copy is compared.
    _ = standby.copy.update(|stored| stored.closed = closed);
    result
}

fn current_order(worker: &Worker) -> Option<StandbyOrder> {
    let inbox = worker.mailbox.lock();
    match &inbox.order {
        Some(ReplicationOrder::Standby(order)) if !inbox.is_stopping => Some(order.clone()),
        _ => None,
    }
}

/// Returns whether this host's volumes are to continue as a copy in sync, but their hypervisor has not exited yet.
fn awaits_handover(worker: &Worker, order: &StandbyOrder) -> bool {
    let has_volumes = |since| worker.settings().volumes.note_since(&worker.instance, since).is_some();
    order.continues.is_some() && order.base.is_some_and(has_volumes) && worker.activity() != Activity::Idle
}

struct Standby {
    copy: Copy,
    edits: Edits,
    session: Option<StandbySession>,
    /// Why the last session or step failed.
    error: Option<String>,
}

impl Standby {
    fn serve(&mut self, worker: &mut Worker) -> Result<(), StandbyCopyError> {
        loop {
            let Some(order) = current_order(worker) else { return Ok(()) };
            if awaits_handover(worker, &order) {
                worker.publish(ReplicationStatus::default());
                worker.mailbox.wait([], HANDOVER_TICK);
                continue;
            }

            let (incoming, sealing) = {
                let mut inbox = worker.mailbox.lock();
                if !matches!(&inbox.order, Some(ReplicationOrder::Standby(current)) if *current == order) {
                    continue;
                }
                (inbox.incoming.take(), inbox.sealing.take())
            };

            if self.session.as_ref().is_some_and(|session| session.attempt != order.attempt) {
                self.close();
            }
            if self.copy.is_damaged() {
                self.close();
                self.copy.forget(worker);
            }

            // The target of a migration writes to the sealed copy. So a lent copy is taken back only once that
            // hypervisor has exited or another attempt connects, and edits are looked for only while no hypervisor
            // runs.
            let is_idle = worker.activity() == Activity::Idle;
            let is_superseded = incoming.as_ref().is_some_and(|new| new.hello.attempt != self.copy.record().attempt);
            if self.copy.stored().is_lent && (is_idle || is_superseded) {
                self.copy.reclaim(worker)?;
                self.edits.accept(&self.copy);
            }
            if is_idle {
                self.edits.look(&self.copy);
            }
            let has_request = incoming.is_some() || sealing.is_some();
            self.set_aside_if_edited(worker, &order, has_request)?;

            let is_ready = self.copy.take_base(worker, &order)?;
            self.follow_order(&order)?;

            let may_change_images = !is_idle || incoming.is_some();
            if let Some(incoming) = incoming {
                self.admit(worker, &order, incoming, is_ready);
            }
            if let Some((attempt, result)) = sealing
                && self.copy.record().may_seal(&order, attempt)
            {
                let sealed = self.seal_for_migration(attempt);
                worker.replace_handoff(self.copy.handoff());
                _ = result.send(sealed);
            }
            self.seal_if_due(worker, &order);

            // Accepting after any other pass would hide an edit that is made during the pass.
            if may_change_images || self.edits.is_of_another_record(&self.copy) {
                self.edits.accept(&self.copy);
            }
            self.publish(worker, &order, is_ready);
            if self.session.is_none() {
                self.record_closed_state();
            }

            self.exchange(worker);
            if std::mem::take(&mut self.copy.is_written) {
                self.edits.accept(&self.copy);
            }
        }
    }

    /// Gives up a copy that someone else has written to, once the edit has settled or as soon as the copy is needed.
    fn set_aside_if_edited(
        &mut self,
        worker: &Worker,
        order: &StandbyOrder,
        has_request: bool,
    ) -> Result<(), StandbyCopyError> {
        let record = self.copy.record();
        let is_needed =
            has_request || record.content == CopyContent::Sealed || record.step(order) == Some(StandbyStep::Seal);
        if self.edits.has_settled() || (self.edits.is_found() && is_needed) {
            self.close();
            self.copy.set_aside_edited(worker)?;
            self.edits.accept(&self.copy);
        }
        Ok(())
    }

    /// Makes the copy permanent, and reopens it, if `order` requires that.
    fn follow_order(&mut self, order: &StandbyOrder) -> Result<(), StandbyCopyError> {
        if order.mode != CopyMode::Move && self.copy.stored().is_temporary {
            // A move's copy becomes a replica when replication is switched on, or when its primary is lost.
            self.copy.update(|stored| stored.is_temporary = false)?;
        }
        if self.copy.record().step(order) == Some(StandbyStep::Reopen) {
            self.copy.update(|stored| stored.record.reopen(order.attempt))?;
        }
        Ok(())
    }

    /// Ends the session and seals the copy, if that is the next step under `order`.
    fn seal_if_due(&mut self, worker: &Worker, order: &StandbyOrder) {
        if self.copy.record().step(order) != Some(StandbyStep::Seal) {
            return;
        }
        self.close();
        // Closing may have revealed a write error, which changes the next step.
        if self.copy.record().step(order) != Some(StandbyStep::Seal) {
            return;
        }

        let marked = self.copy.update(|stored| stored.is_accepted = order.copy == CopyState::Restoring);
        let sealed = marked.and_then(|()| self.copy.seal(order.attempt));
        self.error = sealed.err().map(|error| error_chain(&error));

        // A handoff changes the times of the images, so the closed state is described again under the same name.
        let name = self.copy.closed_as();
        worker.replace_handoff(self.copy.handoff());
        self.copy.close_as(name);
    }

    /// Publishes the copy's status. It has no report unless `is_ready`, the result of [`Copy::take_base`].
    fn publish(&self, worker: &mut Worker, order: &StandbyOrder, is_ready: bool) {
        let report = match self.copy.record().step(order) {
            // A migration's source can vouch for its volumes only once its hypervisor has exited.
            Some(StandbyStep::Report(report)) if is_ready => Some((order.attempt, report)),
            _ => None,
        };
        let error = lock(&worker.shared.listen_error).clone().or_else(|| self.error.clone());
        let is_unclean = self.copy.record().unclean_at.is_some();
        worker.publish(ReplicationStatus { report, error, is_unclean, ..ReplicationStatus::default() });
    }

    /// Records how the relay has left a copy that has no session, so that an edit during a downtime is noticed.
    fn record_closed_state(&mut self) {
        let closed = self.copy.closed.clone();
        // If the disk is full, such an edit is left to the comparisons.
        _ = self.copy.update(|stored| {
            stored.modified_at = self.edits.own();
            stored.closed = closed;
        });
    }

    /// Seals the copy, and keeps the session: a primary that has lost it would end the attempt before the handover.
    fn seal_for_migration(&mut self, attempt: Attempt) -> Result<(), StandbyCopyError> {
        self.session.iter().try_for_each(|session| session.sync(&mut self.copy))?;
        self.copy.lend(attempt)
    }

    /// Serves the session until something other than the copy's data may have changed, or its files are due for a check.
    fn exchange(&mut self, worker: &Worker) {
        let Some(session) = &mut self.session else {
            worker.mailbox.wait([], TICK);
            return;
        };

        let before = self.copy.record();
        let began = Instant::now();
        while self.copy.record() == before && began.elapsed() < TICK {
            let is_writing = self.copy.is_written;
            let waiting_since = Instant::now();
            let is_woken = worker.mailbox.wait([session.poll_fd()], if is_writing { WRITE_PAUSE } else { TICK });

            // After a pause, the changes so far are the relay's own, and any later one is someone else's.
            if is_writing && waiting_since.elapsed() >= WRITE_PAUSE {
                self.copy.is_written = false;
                self.edits.accept(&self.copy);
            } else if !is_writing && before.content == CopyContent::Complete {
                self.edits.look(&self.copy);
            }

            match session.serve(&mut self.copy) {
                Ok(()) if is_woken => return,
                Ok(()) => {}
                Err(error) => {
                    if let SessionError::Copy(error) = &error {
                        self.error = Some(error_chain(error));
                    }
                    tracing::info!(instance = %worker.instance, reason = error_chain(&error), "the primary's connection ended");
                    return self.close();
                }
            }
        }
    }

    fn admit(&mut self, worker: &Worker, order: &StandbyOrder, mut incoming: IncomingPrimary, is_ready: bool) {
        let verdict = |copy: &Copy| {
            if is_ready {
                copy.record().admit(order, incoming.from, incoming.hello.attempt, incoming.hello.resumes)
            } else {
                Err(Denial::Unexpected)
            }
        };
        // Requests that are still queued on the previous connection must not overwrite newer data.
        if verdict(&self.copy).is_ok() {
            self.close();
        }
        if let Err(denial) = verdict(&self.copy) {
            incoming.channel.send(&ReplicationResponse::Denied(denial), &[]);
            _ = incoming.channel.flush();
            return;
        }
        match StandbySession::open(worker, &mut self.copy, order.mode, incoming) {
            Ok(session) => (self.session, self.error) = (Some(session), None),
            Err(error) => self.error = Some(error_chain(&error)),
        }
    }

    fn close(&mut self) {
        let Some(session) = self.session.take() else { return };
        match session.close(&mut self.copy) {
            // An edited copy is no longer as the session has left it, so its state gets no name.
            Ok(_) if self.edits.is_found() => self.copy.close_as(None),
            Ok(name) => self.copy.close_as(name),
            Err(error) => self.error = Some(error_chain(&error)),
        }
    }
}
