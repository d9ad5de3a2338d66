//! The target's role: receives the guest, requests the handover, and resumes the guest after it.

use std::io;
use std::net::Shutdown;
use std::time::{Duration, Instant};

use blixard_host::hypervisor::holds::Holds;
use blixard_host::hypervisor::qmp::Monitor;
use blixard_host::migration::{MigrationHold, held_for};
use blixard_host::run_dir;
use blixard_model::migration::{MigrationFailure, MigrationOrder, MigrationReport, MigrationStep};
use blixard_model::types::{Attempt, BootTime, NodeId};
use blixard_sys::{boot_time, error_chain};

use super::attachments::AttachedFiles;
use super::bandwidth;
use super::hardware::{GuestHardware, check_cpu};
use super::qemu::{self, Info, cpu_features, run_state};
use super::stream::{self, lost, not_loaded};
use super::wire::{GuestProfile, MigrationResponse, WelcomePayload};
use super::{IncomingSource, Migrator, failed, socket_pair};
use crate::channel::Channel;
use crate::primary::arrival;

/// The interval at which a hypervisor that is starting is checked. The agent reports one that fails.
const START_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The same while the agent has not started the unit, because it is fetching the runner.
const SLOW_POLL_INTERVAL: Duration = Duration::from_millis(50);
const LOAD_POLL_INTERVAL: Duration = Duration::from_micros(200);
const TICK: Duration = Duration::from_secs(1);
/// A source is silent while QEMU scans the guest's memory, or virtiofsd its files.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// A hypervisor that waits for a guest.
struct Receiver {
    pid: i32,
    guest: GuestProfile,
    /// Whether it is that of another, equivalent runner.
    has_next_runner: bool,
}

/// A guest that is complete on this host, and waits for the handover.
pub(super) struct Arrival {
    attempt: Attempt,
    /// When its source has paused it, on this host's clock.
    paused_at: BootTime,
    /// Connected in advance, to keep the pause short. Nothing else needs the monitor of a hypervisor on hold.
    monitor: Option<Monitor>,
    /// It outlasts the handover, because the source takes its end for a failure.
    _source: Channel,
    is_mirrored: bool,
}

impl Arrival {
    /// Returns whether this is the guest of `attempt`, and none of its writes can bypass the relay.
    pub fn is_mirrored(&self, attempt: Attempt) -> bool {
        self.attempt == attempt && self.is_mirrored
    }
}

impl Migrator {
    /// Receives the guest. Returns once the order has changed, or the migration has failed.
    pub(super) fn receive(
        &mut self,
        order: &MigrationOrder,
        from: NodeId,
    ) -> Result<Option<MigrationReport>, MigrationFailure> {
        let Some(Receiver { pid, guest, has_next_runner }) = self.await_hypervisor(order)? else { return Ok(None) };
        let Some(hardware) = self.hardware(order, pid, &guest)? else { return Ok(None) };
        let images = self.settings().volumes.standby_images(&self.instance);
        let _writeback = if order.copy.is_some() { Some(self.write_back(order, images)) } else { None };
        if !self.has_order(order) {
            return Ok(None);
        }

        let is_mirrored = self.mirror(order, pid)?;
        self.publish(order, Some(MigrationReport::Ready), None);

        let Some(source) = self.await_source(order, from) else { return Ok(None) };
        let checked = check_source(&source, &guest, &hardware, has_next_runner);
        let mut channel = source.channel;
        let loaded = checked.and_then(|()| self.load(order, &mut channel, pid));
        let (paused_at, monitor) = match loaded {
            Ok(Some(loaded)) => loaded,
            Ok(None) => return Ok(None),
            Err(failure) => {
                channel.send(&MigrationResponse::Failed(failure.clone()), &[]);
                _ = channel.flush();

                // The source reports this failure, or its own, of which this one is only a consequence.
                let deadline = Instant::now() + self.settings().stall_timeout;
                while let Some(remaining) = deadline.checked_duration_since(Instant::now()) {
                    if !self.has_order(order) {
                        return Ok(None);
                    }
                    self.mailbox.wait([], remaining);
                }
                return Err(failure);
            }
        };

        self.arrival =
            Some(Arrival { attempt: order.attempt, paused_at, monitor: Some(monitor), _source: channel, is_mirrored });
        Ok(Some(MigrationReport::Received))
    }

    /// Waits until the hypervisor of this migration responds.
    fn await_hypervisor(&self, order: &MigrationOrder) -> Result<Option<Receiver>, MigrationFailure> {
        while self.has_order(order) {
            let incoming = match MigrationHold::read(self.run_dir(), &self.instance).map_err(failed)? {
                Some(MigrationHold::Incoming(incoming)) if incoming.attempt == order.attempt => Some(incoming),
                _ => None,
            };
            let interval = if incoming.is_some() { START_POLL_INTERVAL } else { SLOW_POLL_INTERVAL };
            let found = incoming
                .and_then(|incoming| self.qemu().and_then(|pid| Some((incoming, pid, self.monitor(pid).ok()?))));
            let Some((incoming, pid, mut monitor)) = found else {
                self.mailbox.wait([], interval);
                continue;
            };
            if run_state(&mut monitor).map_err(failed)? != "inmigrate"
                || Info::query(&mut monitor).map_err(failed)?.has_begun()
            {
                return Err(MigrationFailure::Error("the target's relay was restarted".to_owned()));
            }
            let guest = GuestProfile { booted: incoming.booted, cpu: cpu_features(&mut monitor).map_err(failed)? };
            return Ok(Some(Receiver { pid, guest, has_next_runner: incoming.next_runner.is_some() }));
        }
        Ok(None)
    }

    /// Mirrors the hypervisor of a replicated VM. Returns false if its guest will need a resync instead.
    fn mirror(&self, order: &MigrationOrder, pid: i32) -> Result<bool, MigrationFailure> {
        let Some(copy) = order.copy else { return Ok(false) };
        if !self.shared.has_replica(&self.instance) {
            return Ok(false);
        }

        let Err(error) = arrival::mirror(&self.shared, &self.instance, pid, copy) else { return Ok(true) };
        tracing::warn!(instance = %self.instance, error = error_chain(&error), "cannot mirror a guest before it arrives");
        arrival::forget(&self.shared, &self.instance).map_err(failed)?;
        self.settings().hypervisors.detach(&self.instance, pid).map_err(failed)?;
        Ok(false)
    }

    fn await_source(&self, order: &MigrationOrder, from: NodeId) -> Option<IncomingSource> {
        while self.has_order(order) {
            let incoming = self.mailbox.lock().incoming.take();
            match incoming.filter(|incoming| (incoming.from, incoming.hello.attempt) == (from, order.attempt)) {
                Some(incoming) => return Some(incoming),
                None => self.mailbox.wait([], TICK),
            };
        }
        None
    }

    /// Makes the guest complete on this host. Returns when its source has paused it, or `None` if the order has changed.
    fn load(
        &self,
        order: &MigrationOrder,
        channel: &mut Channel,
        pid: i32,
    ) -> Result<Option<(BootTime, Monitor)>, MigrationFailure> {
        let (own, other) = socket_pair()?;
        let timeout = self.settings().stall_timeout;
        own.set_write_timeout(Some(timeout)).map_err(failed)?;
        let mut monitor = self.monitor(pid)?;
        qemu::receive(&mut monitor, other).map_err(failed)?;
        let payload = WelcomePayload { link_speed_mbit: bandwidth::link_speed_mbit(channel) };
        channel.send(&MigrationResponse::Welcome(boot_time::now()), &payload.encode());
        channel.flush().map_err(|error| lost(&error))?;

        let (paused_at, attachments) = loop {
            let waiting_since = Instant::now();
            if self.mailbox.wait([channel.poll_fd()], IDLE_TIMEOUT) && !self.has_order(order) {
                return Ok(None);
            } else if waiting_since.elapsed() >= IDLE_TIMEOUT {
                return Err(lost(&io::ErrorKind::TimedOut.into()));
            }
            if let Some(end) = stream::receive(channel, &own)? {
                break end;
            }
        };
        _ = own.shutdown(Shutdown::Write);

        // The instance's thread seals the copy while QEMU finishes loading the guest.
        let sealed = order.copy.map(|attempt| self.shared.seal(&self.instance, attempt));
        let attachments: AttachedFiles = postcard::from_bytes(&attachments).map_err(failed)?;
        attachments.write(self.run_dir(), &self.instance, &self.directory()).map_err(failed)?;
        await_loaded(&mut monitor, timeout)?;
        if let Some(sealed) = sealed {
            sealed.recv_timeout(timeout).map_err(|_| MigrationFailure::CopyOutOfSync)?.map_err(failed)?;
        }

        Ok(Some((paused_at, monitor)))
    }

    /// Resumes the guest, and removes the hold once it could also restart.
    pub(super) fn activate(&mut self, order: &MigrationOrder) -> Option<MigrationReport> {
        let is_held = held_for(self.run_dir(), &self.instance) == Some(order.attempt);
        let arrival = self.arrival.as_mut().filter(|arrival| arrival.attempt == order.attempt);
        let (paused_at, mut monitor) = arrival.map(|arrival| (arrival.paused_at, arrival.monitor.take())).unzip();
        let resume = || self.resume_arrived(monitor.take().flatten());
        let resumed_at = if is_held { self.persist(order, resume)? } else { None };
        let pause = paused_at.zip(resumed_at).map(|(paused_at, resumed_at)| paused_at.until(resumed_at));
        self.note_pause(pause);
        let installs = |current: MigrationOrder| current.step == MigrationStep::Activate { is_installed: false };
        while self.order().is_some_and(installs) && self.has_order(order) {
            self.mailbox.wait([], TICK);
        }
        if is_held {
            self.persist(order, || run_dir::remove(&self.run_dir().vm_hold(&self.instance)).map_err(failed))?;
        }
        let pause_ms = pause.map(|pause| u32::try_from(pause.as_micros().div_ceil(1000)).unwrap_or(u32::MAX));
        self.has_order(order).then_some(MigrationReport::Activated { pause_ms })
    }

    /// Returns when the guest was resumed, or `None` if it has exited or a user had paused it.
    fn resume_arrived(&self, monitor: Option<Monitor>) -> Result<Option<BootTime>, MigrationFailure> {
        let connect = || self.qemu().map(|pid| self.monitor(pid));
        let Some(mut monitor) = monitor.map(Ok).or_else(connect).transpose()? else { return Ok(None) };
        let is_resumed = qemu::resume(Holds::of(self.run_dir(), &self.instance), &mut monitor).map_err(failed)?;
        Ok(is_resumed.then(boot_time::now))
    }
}

/// QEMU exits if the stream is invalid.
fn await_loaded(monitor: &mut Monitor, timeout: Duration) -> Result<(), MigrationFailure> {
    let began = Instant::now();
    while !Info::query(monitor).map_err(|_| not_loaded())?.is_completed() {
        if began.elapsed() > timeout {
            return Err(not_loaded());
        }
        std::thread::sleep(LOAD_POLL_INTERVAL);
    }
    Ok(())
}

/// Checks that this host's hypervisor is the `source`'s, with the same hardware and at least the same CPU features.
fn check_source(
    source: &IncomingSource,
    guest: &GuestProfile,
    hardware: &GuestHardware,
    has_next_runner: bool,
) -> Result<(), MigrationFailure> {
    if source.hello.guest.booted != guest.booted {
        return Err(MigrationFailure::Error("the guest has restarted".to_owned()));
    }
    let mut expected = match &source.hardware[..] {
        [] => GuestHardware::default(),
        payload => serde_json::from_slice(payload).map_err(failed)?,
    };
    if has_next_runner {
        expected.omit_replaced_firmware(hardware);
    }
    check_cpu(&source.hello.guest.cpu, &guest.cpu)?;
    expected.check_target(hardware)
}
