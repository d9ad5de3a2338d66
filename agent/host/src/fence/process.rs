//! Applies the fence's decisions to the slice and the watchdogs, and handles requests.

use std::path::PathBuf;

use blixard_model::fence::{Fence, FenceAction, FenceRefusal, FenceReply, FenceRequest, SliceState, Unable};
use blixard_model::types::{BootTime, LeaseTerms, Nonce};
use rustix::process::Pid;
use rustix::rand::{GetRandomFlags, getrandom};

use super::freezer::Freezer;
use super::slice::{self, Slice};
use super::systemd::FenceNotifier;
use super::watchdog::Watchdog;
use crate::fence::unsynced;

/// The state of a running fence.
pub struct FenceProcess {
    fence: Fence,
    slice: Slice,
    /// While the fence is clearing, the cgroups that have not been empty since its first kill.
    dying_units: Option<Vec<PathBuf>>,
    /// The suspension in progress.
    freezer: Option<Freezer>,
    /// The records of automatic instances whose writes may not have reached their shared storage.
    unsynced: PathBuf,
    watchdog: Box<dyn Watchdog>,
    systemd: FenceNotifier,
    /// Why this process can never be armed, if so.
    unable: Option<Unable>,
}

impl FenceProcess {
    pub fn new(
        slice: Slice,
        unsynced: PathBuf,
        watchdog: Box<dyn Watchdog>,
        systemd: FenceNotifier,
        unable: Option<Unable>,
    ) -> Self {
        Self { fence: Fence::default(), slice, dying_units: None, freezer: None, unsynced, watchdog, systemd, unable }
    }

    /// Handles a request from the process `caller`.
    pub fn handle(&mut self, now: BootTime, request: &FenceRequest, caller: Pid) -> FenceReply {
        let reply = self.fence.handle(now, request, |instance| self.slice.group(instance, caller));
        match request {
            FenceRequest::Arm { terms, .. } if reply == FenceReply::Done => match self.set_watchdog_timeouts(*terms) {
                Ok(()) => FenceReply::Done,
                Err(unable) => {
                    self.unable = Some(unable.clone());
                    self.fence.ready(Err(unable.clone()));
                    FenceReply::Refused(FenceRefusal::Unable(unable))
                }
            },
            FenceRequest::Renewed { .. } if reply == FenceReply::Done => {
                if let Some(Err(error)) = self.freezer.take().map(Freezer::thaw) {
                    self.systemd.warn(format!("cannot resume a VM, so it was killed: {error}"));
                }
                self.watchdog.adopt_hardware();
                reply
            }
            FenceRequest::CanReset if !self.watchdog.resets_host() => FenceReply::Refused(FenceRefusal::NoWatchdog),
            _ => reply,
        }
    }

    /// Performs the next step. Returns the deadline for the following step, or `None` if the fence should exit.
    pub fn step(&mut self, now: BootTime) -> Option<BootTime> {
        let slice = self.examine_slice();
        let step = self.fence.tick(now, slice);

        match step.action {
            FenceAction::Wait => {}
            FenceAction::Freeze => self.freezer = Some(Freezer::new(&self.slice)),
            FenceAction::KillUnfrozen => {
                let freezer = self.freezer.as_mut().expect("the fence freezes its slice first");
                if let Err(error) = freezer.kill_unfrozen(&self.slice) {
                    self.systemd.warn(format!("cannot kill the VMs that did not freeze: {error}"));
                }
            }
            FenceAction::Kill => {
                self.freezer = None;
                if let Err(error) = self.slice.kill() {
                    self.systemd.warn(format!("cannot kill the processes in {}: {error}", self.slice));
                }
                if self.dying_units.is_none() {
                    self.dying_units = self.slice.units().ok();
                }
            }
            FenceAction::GenerateNonce => {
                self.dying_units = None;
                self.freezer = None;
                let nonce = self.prepare_arming();
                self.fence.ready(nonce);
                self.systemd.ready();
            }
            FenceAction::Exit => {
                // An earlier fence may have left the device running, and only an open device can be disarmed.
                if self.unable.is_none()
                    && let Err(error) = self.watchdog.open()
                {
                    self.systemd.warn(error.to_string());
                }
                self.watchdog.disarm();
                return None;
            }
        }

        if step.pet
            && let Err(error) = self.watchdog.pet()
        {
            self.systemd.warn(format!("cannot prevent the watchdog device from resetting this host: {error}"));
        }
        self.systemd.keep_alive(now, self.fence.stage().to_string());

        // This comes last, because a keepalive that is sent late would postpone the reset.
        if let Some(freezer) = self.freezer.as_mut().filter(|freezer| !freezer.is_done()) {
            freezer.advance();
            self.fence.record_instances(&freezer.instances);
        }

        Some(step.wake)
    }

    fn examine_slice(&mut self) -> SliceState {
        // The processes come first, because only one that executes adds a record.
        let processes = if self.instances_have_exited() {
            SliceState::Empty
        } else if self.freezer.as_ref().is_some_and(Freezer::is_done) {
            SliceState::Frozen
        } else {
            SliceState::Running
        };
        if unsynced::is_empty(&self.unsynced) { processes } else { SliceState::Unsynced }
    }

    /// Returns whether every process that a fence has admitted is gone.
    ///
    /// systemd runs each unit's cleanup in the slice, so with many VMs the slice can stay populated for longer than the
    /// watchdog allows. A clearing fence admits nothing, so it is enough that each unit has been empty once.
    fn instances_have_exited(&mut self) -> bool {
        let Some(units) = &mut self.dying_units else { return self.slice.is_empty() };
        units.retain(|unit| !slice::is_empty(unit));
        units.is_empty()
    }

    /// Opens the watchdog device, which starts its timer, and generates the single-use nonce for arming.
    fn prepare_arming(&mut self) -> Result<Nonce, Unable> {
        if let Some(unable) = &self.unable {
            return Err(unable.clone());
        }
        self.watchdog.open()?;
        let mut nonce = [0; 16];
        getrandom(&mut nonce, GetRandomFlags::empty()).expect("getrandom does not fail for 16 bytes");
        Ok(Nonce(nonce))
    }

    /// Sets both watchdog timeouts so that they fire within the time that the cluster waits.
    fn set_watchdog_timeouts(&mut self, terms: LeaseTerms) -> Result<(), Unable> {
        self.watchdog.set_timeout(terms.device_timeout_seconds())?;
        self.systemd.set_watchdog(terms.fence_watchdog());
        Ok(())
    }
}
