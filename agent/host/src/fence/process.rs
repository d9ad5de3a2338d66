//! Applies the fence's decisions to the slice and the watchdogs, and handles requests.

use blixard_core::fence::{Action, Fence, FenceRefusal, FenceReply, FenceRequest, Unable};
use blixard_core::types::{BootTime, LeaseTerms, Nonce};
use rustix::process::Pid;
use rustix::rand::{GetRandomFlags, getrandom};

use super::slice::Slice;
use super::systemd::Systemd;
use super::watchdog::Watchdog;

/// The state of a running fence.
pub struct Process {
    fence: Fence,
    slice: Slice,
    watchdog: Box<dyn Watchdog>,
    systemd: Systemd,
    /// Why this process can never be armed, if so.
    unable: Option<Unable>,
}

impl Process {
    pub fn new(slice: Slice, watchdog: Box<dyn Watchdog>, systemd: Systemd, unable: Option<Unable>) -> Self {
        Self { fence: Fence::default(), slice, watchdog, systemd, unable }
    }

    /// Handles a request from the process `caller`.
    pub fn answer(&mut self, now: BootTime, request: &FenceRequest, asking: Pid) -> FenceReply {
        let reply = self.fence.handle(now, request, |instance| self.slice.group(instance, asking));
        match request {
            FenceRequest::Arm { terms, .. } if reply == FenceReply::Done => match self.count_by(*terms) {
                Ok(()) => FenceReply::Done,
                Err(unable) => {
                    self.unable = Some(unable.clone());
                    self.fence.ready(Err(unable.clone()));
                    FenceReply::Refused(FenceRefusal::Unable(unable))
                }
            },
            _ => reply,
        }
    }

    /// Performs the next step. Returns the deadline for the following step, or `None` if the fence should exit.
    pub fn turn(&mut self, now: BootTime) -> Option<BootTime> {
        let turn = self.fence.tick(now, self.slice.is_empty());
        match turn.action {
            Action::Wait => {}
            Action::Kill => {
                if let Err(error) = self.slice.kill() {
                    self.systemd.complain(format!("cannot kill what is in {}: {error}", self.slice));
                }
            }
            Action::GenerateNonce => {
                let drawn = self.draw();
                self.fence.ready(drawn);
                self.systemd.ready();
            }
            Action::Exit => {
                self.watchdog.disarm();
                return None;
            }
        }
        if turn.pet
            && let Err(error) = self.watchdog.pet()
        {
            self.systemd.complain(format!("cannot keep the watchdog device from resetting this host: {error}"));
        }
        self.systemd.alive(now, self.fence.stage().to_string());
        Some(turn.wake)
    }

    /// Opens the watchdog device, which starts its timer, and generates the single-use nonce for arming.
    fn draw(&mut self) -> Result<Nonce, Unable> {
        if let Some(unable) = &self.unable {
            return Err(unable.clone());
        }
        self.watchdog.open()?;
        let mut nonce = [0; 16];
        getrandom(&mut nonce, GetRandomFlags::empty()).expect("so few bytes can always be had");
        Ok(Nonce(nonce))
    }

    /// Sets both watchdog timeouts so that they fire within the time that the cluster waits.
    fn count_by(&mut self, terms: LeaseTerms) -> Result<(), Unable> {
        self.watchdog.set_timeout(terms.device_timeout_seconds())?;
        self.systemd.set_watchdog(terms.fence_watchdog());
        Ok(())
    }
}
