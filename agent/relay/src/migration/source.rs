//! The source's role: sends the guest, puts it on hold, and resumes it after a failure.

use std::io;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::sync::mpsc::Receiver;
use std::time::{Duration, Instant};

use blixard_host::hypervisor::holds::Holds;
use blixard_host::hypervisor::qmp::Monitor;
use blixard_host::migration::{MigrationHold, MigrationProgress, held_for};
use blixard_host::run_dir;
use blixard_host::volumes::VolumesError;
use blixard_host::volumes::lock::VolumeLock;
use blixard_model::manifest::MigrationPolicy;
use blixard_model::migration::{MigrationFailure, MigrationOrder, MigrationReport, MigrationStep};
use blixard_model::types::{Address, BootTime, NodeId};
use blixard_sys::{boot_time, error_chain};
use serde_json::json;

use super::attachments::AttachedFiles;
use super::bandwidth;
use super::hardware::GuestHardware;
use super::qemu::{self, Info, run_state};
use super::stream::{Sender, lost, next_response, unexpected};
use super::wire::{GuestProfile, MigrationHello, MigrationMessage, PROTOCOL};
use super::{Migrator, RETRY_DELAY, failed, failed_with, socket_pair};
use crate::channel::Channel;

const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
/// The agent confirms a quorum every second. Without one, a guest on hold would stay paused.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(5);
/// The time that QEMU has to end a cancelled migration, and the interval at which that is checked.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(10);
const CANCEL_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// A connection that the target has accepted.
pub(super) struct TargetLink {
    channel: Channel,
    /// One moment on this host's clock and on the target's. The latter is early by the network's latency.
    clocks: (BootTime, BootTime),
    /// When the order arrived, which took a quorum.
    ordered_at: BootTime,
    target_speed_mbit: Option<NonZeroU32>,
}

impl Migrator {
    /// Returns once the order has changed, or the migration has failed.
    pub(super) fn send(&self, order: &MigrationOrder, link: &mut Option<TargetLink>) -> Result<(), MigrationFailure> {
        // An earlier process may have confirmed the pause.
        if held_for(self.run_dir(), &self.instance).is_some() {
            return self.await_decision(order, None);
        }

        // A backup of a running guest needs its hypervisor, which the migration ends. Locking the volumes waits for
        // such a backup, and keeps another from starting.
        let _lock = if order.copy.is_some() { self.await_lock(order)? } else { None };
        if !self.has_order(order) {
            return Ok(());
        }

        // That backup may just have recorded its success, which the target would otherwise count as a failure.
        self.shared.send_note(&self.instance);
        match self.transfer(order, link) {
            Ok(Some(channel)) => self.await_decision(order, Some(channel)),
            result => {
                // The target has no confirmation, so this needs no quorum.
                if let Err(error) = self.resume() {
                    tracing::warn!(instance = %self.instance, %error, "cannot resume a guest yet");
                }
                result.map(drop)
            }
        }
    }

    pub(super) fn release(&self, order: &MigrationOrder) -> Option<MigrationReport> {
        self.persist(order, || self.resume().map(|()| MigrationReport::Released))
    }

    /// Waits until no job uses the volumes. Returns `None` if the order has changed before that.
    fn await_lock(&self, order: &MigrationOrder) -> Result<Option<VolumeLock>, MigrationFailure> {
        while self.has_order(order) {
            match self.settings().volumes.lock_instance(&self.instance) {
                Err(VolumesError::Busy { .. }) => {
                    self.settings().volumes.preempt(&self.instance);
                    _ = self.mailbox.wait([], RETRY_DELAY);
                }
                lock => return lock.map(Some).map_err(failed),
            }
        }
        Ok(None)
    }

    /// Sends the guest and confirms its pause. Returns `None` if the order has changed before that.
    fn transfer<'a>(
        &self,
        order: &MigrationOrder,
        link: &'a mut Option<TargetLink>,
    ) -> Result<Option<&'a mut Channel>, MigrationFailure> {
        let MigrationStep::Send { to, address, policy, bandwidth_mib } = &order.step else { return Ok(None) };
        let (pid, guest) = self.check(order)?;
        let Some(hardware) = self.hardware(order, pid, &guest)? else { return Ok(None) };

        let ordered_at = boot_time::now();
        let _writeback = if order.copy.is_some() { Some(self.write_back(order, self.directory())) } else { None };
        if !self.has_order(order) {
            return Ok(None);
        }

        let link = link.insert(self.connect(order, ordered_at, *to, address, guest, &hardware)?);
        let bandwidth_mib = self.bandwidth_limit(*bandwidth_mib, link);
        let Some(monitor) = self.stream(order, &mut link.channel, pid, *policy, bandwidth_mib)? else {
            return Ok(None);
        };

        self.confirm_pause(order, link, monitor)?;
        Ok(Some(&mut link.channel))
    }

    fn connect(
        &self,
        order: &MigrationOrder,
        ordered_at: BootTime,
        to: NodeId,
        address: &Address,
        guest: GuestProfile,
        hardware: &GuestHardware,
    ) -> Result<TargetLink, MigrationFailure> {
        let mut channel = Channel::connect(self.run_dir(), to, address, PROTOCOL).map_err(|error| {
            failed_with(&format!(
                "cannot reach the target's relay at {address}: {}\nhint: check that its firewall admits this port",
                error_chain(&error)
            ))
        })?;
        let hello = MigrationHello { instance: self.instance.clone(), attempt: order.attempt, guest };
        channel.send(&hello, &serde_json::to_vec(hardware).map_err(failed)?);
        let deadline = Instant::now() + self.settings().stall_timeout;
        loop {
            if let Some((now, welcome)) = next_response(&mut channel)? {
                let clocks = (boot_time::now(), now);
                return Ok(TargetLink { channel, clocks, ordered_at, target_speed_mbit: welcome.link_speed_mbit });
            }
            let remaining = deadline.checked_duration_since(Instant::now());
            self.mailbox.wait([channel.poll_fd()], remaining.ok_or_else(|| lost(&io::ErrorKind::TimedOut.into()))?);
        }
    }

    /// Chooses the limit of a migration, and logs it with the speeds on which the default depends.
    fn bandwidth_limit(&self, requested_mib: Option<NonZeroU32>, link: &TargetLink) -> NonZeroU32 {
        let source_mbit = bandwidth::link_speed_mbit(&link.channel);
        let target_mbit = link.target_speed_mbit;
        let explicit_mib = requested_mib.or(self.settings().migration_bandwidth_mib);
        let limit_mib = explicit_mib.unwrap_or_else(|| bandwidth::default_limit_mib(source_mbit, target_mbit));
        tracing::info!(instance = %self.instance, limit_mib, source_mbit, target_mbit, "sending a guest");
        limit_mib
    }

    /// Passes QEMU's stream on until it ends. Returns `None` if the order has changed before that.
    ///
    /// The monitor is returned connected, to keep the pause short. Other clients get their turn at each query of the progress.
    fn stream(
        &self,
        order: &MigrationOrder,
        channel: &mut Channel,
        pid: i32,
        policy: MigrationPolicy,
        bandwidth_mib: NonZeroU32,
    ) -> Result<Option<Monitor>, MigrationFailure> {
        // The status tells the next process that this one may have left the guest paused.
        self.publish(order, None, None);

        let (own, other) = socket_pair()?;
        let mut monitor = None;
        qemu::send(monitor.insert(self.monitor(pid)?), other, policy.max_pause_ms(), bandwidth_mib.get())
            .map_err(failed)?;
        let mut sender = Sender::new(channel, own, self.settings().stall_timeout)?;

        let began = Instant::now();
        let mut queried_at = Instant::now();
        let mut query = None;
        while !sender.step()? {
            if began.elapsed().as_secs() >= policy.timeout_seconds().into() {
                return Err(MigrationFailure::NotConverged(policy.timeout_seconds()));
            }

            if query.is_none() && queried_at.elapsed() >= PROGRESS_INTERVAL {
                monitor = None;
                query = Some(self.query_progress(pid, policy));
                queried_at = Instant::now();
            }

            if self.mailbox.wait(sender.poll_fds(), PROGRESS_INTERVAL) {
                if !self.has_order(order) {
                    return Ok(None);
                }
                if let Some(result) = query.as_ref().and_then(|query| query.try_recv().ok()) {
                    query = None;
                    self.publish(order, None, result.as_ref().and_then(|(_, progress)| *progress));
                    monitor = result.map(|(monitor, _)| monitor);
                }
            }
        }

        // A query that is still running has the monitor, so wait for it before connecting again.
        if monitor.is_none()
            && let Some(query) = query
            && let Ok(Some((connected, _))) = query.recv()
        {
            monitor = Some(connected);
        }
        match monitor {
            Some(monitor) => Ok(Some(monitor)),
            None => self.monitor(pid).map(Some),
        }
    }

    /// Uses another thread, because QEMU does not serve its monitor while it waits to write the end of the stream.
    fn query_progress(
        &self,
        pid: i32,
        policy: MigrationPolicy,
    ) -> Receiver<Option<(Monitor, Option<MigrationProgress>)>> {
        let hypervisors = Arc::clone(&self.settings().hypervisors);
        let instance = self.instance.clone();
        self.mailbox.spawn(move || {
            let mut monitor = hypervisors.monitor(&instance, pid).ok()?;
            let progress = qemu::follow(&mut monitor, policy.max_pause_ms()).ok()?;
            Some((monitor, progress))
        })
    }

    /// Puts the instance on hold, and tells the target so, if QEMU has completed the migration.
    fn confirm_pause(
        &self,
        order: &MigrationOrder,
        link: &mut TargetLink,
        mut monitor: Monitor,
    ) -> Result<(), MigrationFailure> {
        let ended_at = boot_time::now();
        let confirmed = run_dir::read(&self.run_dir().relay_quorum()).unwrap_or_default().unwrap_or_default();
        if link.ordered_at.max(confirmed).until(ended_at) > QUORUM_TIMEOUT {
            return Err(MigrationFailure::NoQuorum);
        }
        self.check_not_shutting_down()?;
        // A launcher that has missed the hold runs only after this QEMU has exited, which the next step would show.
        self.run_dir().vm_hold(&self.instance).write(&MigrationHold::Sent(order.attempt)).map_err(failed)?;
        let info = Info::query(&mut monitor).map_err(failed)?;
        if !info.is_completed() || run_state(&mut monitor).map_err(failed)? != "postmigrate" {
            let why = info.error().unwrap_or("another client of its monitor has interfered");
            return Err(failed_with(&format!("QEMU has not completed the migration: {why}")));
        }
        let attachments = AttachedFiles::read(self.run_dir(), &self.instance, &self.directory()).map_err(failed)?;
        let (own, target) = link.clocks;
        let paused_at = target.after(own.until(ended_at).saturating_sub(info.downtime()));
        link.channel.send(&MigrationMessage::End(paused_at), &postcard::to_vec(&attachments).map_err(failed)?);
        Ok(())
    }

    /// Waits for the handover. The instance stays on hold after a failure, until the cluster has recorded that.
    fn await_decision(
        &self,
        order: &MigrationOrder,
        mut channel: Option<&mut Channel>,
    ) -> Result<(), MigrationFailure> {
        let deadline = Instant::now() + self.settings().stall_timeout;
        while self.has_order(order) {
            if channel.as_deref_mut().map(next_response).transpose()?.flatten().is_some() {
                return Err(unexpected());
            }
            let remaining = deadline.checked_duration_since(Instant::now()).ok_or(MigrationFailure::TimedOut)?;
            self.mailbox.wait(channel.as_deref().map(Channel::poll_fd), remaining);
        }
        Ok(())
    }

    /// Resumes a guest that an earlier process has sent, but not put on hold. No order may follow for it, because a
    /// recovered cluster forgets its migrations.
    pub(super) fn resume_unconfirmed(&self) {
        if self.run_dir().migration_status(&self.instance).exists()
            && held_for(self.run_dir(), &self.instance).is_none()
            && let Err(error) = self.resume_guest()
        {
            tracing::warn!(instance = %self.instance, %error, "cannot resume a guest");
        }
    }

    fn resume(&self) -> Result<(), MigrationFailure> {
        self.resume_guest()?;
        run_dir::remove(&self.run_dir().vm_hold(&self.instance)).map_err(failed)
    }

    /// Ends QEMU's migration, and resumes the guest if that has paused it.
    fn resume_guest(&self) -> Result<(), MigrationFailure> {
        if let Some(pid) = self.qemu() {
            let mut monitor = self.monitor(pid)?;
            let began = Instant::now();
            while Info::query(&mut monitor).map_err(failed)?.is_in_progress() {
                if began.elapsed() > CANCEL_TIMEOUT {
                    return Err(MigrationFailure::TimedOut);
                }
                monitor.execute("migrate_cancel", &json!({})).map_err(failed)?;
                std::thread::sleep(CANCEL_POLL_INTERVAL);
            }
            if run_state(&mut monitor).map_err(failed)? == "postmigrate" {
                qemu::resume(Holds::of(self.run_dir(), &self.instance), &mut monitor).map_err(failed)?;
                let held_at = self.run_dir().vm_hold(&self.instance).metadata().and_then(|hold| hold.modified());
                self.note_pause(held_at.ok().and_then(|at| at.elapsed().ok()));
            }
        }
        Ok(())
    }
}
