//! Lets launchers start the hypervisor, and resumes a guest that has started paused.
//!
//! A paused start needs no quorum and ends no guarantee. The guest is *held* until its mirrors are attached and its volumes
//! are known to equal the copy, or else until the cluster has recorded the copy as out of sync. A file in the run
//! directory records the hold, for the next relay and for whatever else might resume the guest.

use std::os::unix::net::UnixStream;

use blixard_host::relay::{ControlResponse, write_line};
use blixard_host::run_dir;
use blixard_host::volumes::watch::WatchEvent;
use blixard_model::replication::Guard;
use blixard_sys::error_chain;

use super::Primary;
use super::guest::Support;
use crate::qemu::Activity;

impl Primary<'_> {
    /// Lets a launcher start QEMU paused, or else makes it wait until the volumes may diverge.
    pub(super) fn admit_paused_start(&mut self, launcher: UnixStream) {
        let path = self.worker.settings().run_dir.vm_awaits_mirror(&self.worker.instance);
        // A relay that cannot see the unit would never find its QEMU.
        let can_resume = !self.replicas.is_empty() && self.worker.activity() != Activity::Idle;
        if can_resume && self.are_guarantees_intact() && self.store() && run_dir::write(&path, &()).is_ok() {
            self.guest.is_held = true;
            _ = write_line(&launcher, &self.record_start(ControlResponse::StartPaused));
        } else {
            self.worker.mailbox.lock().diverging.push(launcher);
        }
    }

    /// Returns false if the volumes have changed during a guarantee. A restore must be recorded before it can succeed.
    fn are_guarantees_intact(&mut self) -> bool {
        let stamp = self.stamp().ok();
        if self.state.stamp.is_none() && self.replicas.iter().all(|one| matches!(one.guard, Guard::Inherited(_))) {
            self.state.stamp.clone_from(&stamp);
        }
        self.may_diverge() || (self.damage.is_none() && stamp.is_some() && stamp == self.state.stamp)
    }

    /// Lets the clients that wait for the volumes to be free continue.
    pub(super) fn allow_starts(&mut self) {
        let clients = std::mem::take(&mut self.worker.mailbox.lock().diverging);
        if clients.is_empty() {
            return;
        }
        let response = self.record_start(ControlResponse::Done);
        for client in clients {
            _ = write_line(&client, &response);
        }
    }

    /// Returns `permission` once the start is recorded. A launcher grows a shortened image, so it must not run otherwise.
    fn record_start(&mut self, permission: ControlResponse) -> ControlResponse {
        self.guest.has_allowed_start = true;
        if let Err(error) = self.withdraw_orderly_stop() {
            return ControlResponse::Failed(error_chain(&error));
        }
        match self.record_difference().and_then(|()| self.record_event(WatchEvent::Start)) {
            Ok(_) => permission,
            Err(error) => {
                ControlResponse::Failed(format!("its volumes differ from their copy: {}", error_chain(&error)))
            }
        }
    }

    /// Reads the hold, and removes one whose start has failed.
    pub(super) fn watch_hold(&mut self, activity: Activity) {
        self.guest.is_held = self.worker.settings().run_dir.vm_awaits_mirror(&self.worker.instance).exists();
        if self.guest.is_held && activity == Activity::Idle {
            self.end_hold();
        }
    }

    pub(super) fn end_hold(&mut self) {
        let path = self.worker.settings().run_dir.vm_awaits_mirror(&self.worker.instance);
        self.guest.is_held = run_dir::remove(&path).is_err();
    }

    /// Returns whether the guest is held, and mirrors may yet be attached to it.
    pub(super) fn awaits_mirrors(&self) -> bool {
        self.guest.is_held
            && !self.is_mirrored()
            && self.guest.support == Support::Expected
            && !self.replicas.is_empty()
    }

    /// Returns whether a held guest may execute now.
    pub(super) fn may_resume(&mut self) -> bool {
        let is_mirrored = self.is_mirrored();
        self.guest.is_held
            && !self.awaits_mirrors()
            && self.replicas.iter().all(|replica| replica.guard.may_resume(is_mirrored))
            // The next process would replace jobs that it does not know to be active, and miss the writes meanwhile.
            && (self.store() || !is_mirrored)
    }
}
