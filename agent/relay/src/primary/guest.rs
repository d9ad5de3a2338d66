//! Follows the instance's hypervisor, and so knows whether every change of the volumes is accounted for.
//!
//! | hypervisor | changes are seen by | a copy can become |
//! | --- | --- | --- |
//! | QEMU with mirror jobs | the NBD server | in sync |
//! | none, and none may start | the files' [`ImageStamp`] | in sync |
//! | any other | nothing | precopied |

use std::sync::Arc;
use std::sync::mpsc::Receiver;
use std::time::{Duration, Instant};

use blixard_host::hypervisor::holds::{self, Holds};
use blixard_host::migration::MigrationHold;
use blixard_host::run_dir::RunDir;
use blixard_host::volumes::note::Note;
use blixard_host::volumes::watch::WatchEvent;
use blixard_model::replication::Guard;
use blixard_model::types::InstanceId;
use blixard_sys::error_chain;
use serde::{Deserialize, Serialize};

use super::nbd::NbdServer;
use super::replica::PrimaryReplica;
use super::source::{ImageStamp, SourceImageError, SourceImages};
use super::{FAST_TICK, Primary};
use crate::handoff::Handoff;
use crate::qemu::{Activity, Hypervisors, MirrorError};
use crate::wire::ImageSpec;

/// A placed instance that has had no QEMU for this long is precopied.
const PRECOPY_DELAY: Duration = Duration::from_secs(3);
/// The same for an instance whose volumes have been tracked until its start.
const SLOW_START_TIME: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// A QEMU that has just started may not respond yet. Its errors are shown after this long.
const STARTUP_TIME: Duration = Duration::from_secs(10);
/// The interval at which QEMU is asked whether its jobs still exist. Only an operator can end them.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// A QEMU that may have mirror jobs.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Mirrors {
    pub pid: i32,
    /// The images as the NBD server offers them. QEMU does not reconnect to an image of another size.
    pub images: Vec<ImageSpec>,
    /// The images whose writes are all mirrored; `None` until every job is ready.
    pub active: Option<Vec<String>>,
    /// The files when the jobs became ready. Those without a job must not change.
    #[serde(default)]
    pub stamp: Option<ImageStamp>,
    /// Whether the disk has been full or has failed. QEMU does not pass on a write that has failed halfway.
    #[serde(default)]
    pub has_failed_writes: bool,
}

impl Mirrors {
    pub const fn new(pid: i32, images: Vec<ImageSpec>) -> Self {
        Self { pid, images, active: None, stamp: None, has_failed_writes: false }
    }
}

/// Whether a hypervisor can be mirrored.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Support {
    #[default]
    Expected,
    /// An attempt has failed, so a held guest does not wait for the next.
    Doubtful,
    Impossible,
}

/// The result of a request to QEMU.
enum Outcome {
    Attached(Result<Vec<String>, MirrorError>),
    Counted(Result<usize, MirrorError>),
    Detached(Result<(), MirrorError>),
    Resumed(Result<(), MirrorError>),
}

/// How changes of the volumes are seen.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ChangeTracking {
    Mirrored,
    Stopped,
    Untracked,
}

#[derive(Default)]
pub struct MirroredGuest {
    pub server: Option<NbdServer>,
    /// Why the hypervisor is not mirrored.
    pub error: Option<String>,
    /// The last activity, and when it began.
    activity: Option<(Activity, Instant)>,
    request: Option<Receiver<Outcome>>,
    next_request: Option<Instant>,
    pub support: Support,
    /// Whether the guest starts paused, and the relay has yet to resume it.
    pub is_held: bool,
    /// Whether a launcher is waiting for the relay, so that nothing of the next run has begun.
    pub is_launcher_waiting: bool,
    /// Whether a start was allowed after the last QEMU appeared. Otherwise, the unit's processes belong to that run.
    pub has_allowed_start: bool,
}

impl MirroredGuest {
    pub fn is_starting(&self) -> bool {
        let is_recent = |(activity, since): (Activity, Instant)| {
            (self.is_held || activity == Activity::Other) && since.elapsed() < STARTUP_TIME
        };
        self.activity.is_some_and(is_recent)
    }
}

impl Primary<'_> {
    pub(super) fn is_mirrored(&self) -> bool {
        self.state.mirrors.as_ref().is_some_and(|mirrors| mirrors.active.is_some())
    }

    /// Returns how a resync would see changes, or `None` if it should wait for a hypervisor that is starting.
    pub(super) fn tracking(&self) -> Option<ChangeTracking> {
        let (activity, since) = self.guest.activity?;
        match activity {
            _ if self.is_mirrored() => Some(ChangeTracking::Mirrored),
            _ if self.state.mirrors.is_some() => None,
            // Without a placement the launcher refuses to start, even if this process cannot see the unit.
            Activity::Idle if !self.order()?.is_placed => Some(ChangeTracking::Stopped),
            Activity::Qemu(_) => (self.guest.support == Support::Impossible).then_some(ChangeTracking::Untracked),
            // A precopy would forget that the files were in sync, only because QEMU is slow to start.
            Activity::Other if self.state.stamp.is_some() && since.elapsed() < SLOW_START_TIME => None,
            _ if self.replicas.iter().any(PrimaryReplica::is_unconfirmed) && since.elapsed() < SLOW_START_TIME => None,
            _ if self.worker.has_handoff() && since.elapsed() < SLOW_START_TIME => None,
            _ => (since.elapsed() >= PRECOPY_DELAY).then_some(ChangeTracking::Untracked),
        }
    }

    /// Returns whether no write can have bypassed the relay since the resync began.
    pub(super) fn is_accounted_for(&self) -> bool {
        match (&self.state.mirrors, self.worker.activity()) {
            (Some(mirrors), activity) => {
                mirrors.active.is_some()
                    && activity == Activity::Qemu(mirrors.pid)
                    && self.unmirrored_change().is_none()
                    && !self.is_shortened()
            }
            (None, Activity::Idle) => self.state.stamp.is_some() && self.stamp().ok() == self.state.stamp,
            (None, _) => false,
        }
    }

    /// Returns an image that has changed although it is not a disk of the guest. It may be mapped as persistent memory.
    fn unmirrored_change(&self) -> Option<String> {
        let Mirrors { active, stamp, .. } = self.state.mirrors.as_ref()?;
        let now = self.source.as_ref()?.stamp()?;
        now.changed_since(stamp.as_ref()?, active.as_ref()?).map(str::to_owned)
    }

    pub(super) fn note(&self) -> Result<Note, SourceImageError> {
        self.surveyor.survey(&self.worker.settings().volumes, &self.worker.instance, self.state.since)
    }

    pub(super) fn directory(&self) -> std::path::PathBuf {
        self.worker.settings().volumes.path(&self.worker.instance.to_string())
    }

    pub(super) fn stamp(&self) -> Result<ImageStamp, SourceImageError> {
        ImageStamp::of(&self.directory(), &self.note()?)
    }

    /// Opens the volumes again. All chunks are dirty unless their changes have been tracked so far.
    pub(super) fn reopen(&mut self, tracking: ChangeTracking) -> Result<(), SourceImageError> {
        let note = self.note()?;
        // The stamp is taken before the files are opened, so that a replacement in between changes the stamp again.
        let stamp = ImageStamp::of(&self.directory(), &note)?;
        let was_open = self.source.replace(SourceImages::open(&self.directory(), &note)?).is_some();

        let handoff = self.worker.replace_handoff(None);
        let handoff = handoff.filter(|handoff| handoff.describes(&self.directory(), &note.images));
        if let Some(handoff) = handoff
            && let Some(replica) = self.replicas.first_mut()
        {
            replica.inherit(&handoff);
        } else {
            self.account_for(Some(&stamp));
            if !was_open {
                self.mark_all_dirty();
            }
        }

        if tracking == ChangeTracking::Untracked {
            for replica in self.replicas.iter_mut().filter(|replica| replica.guard.may_diverge()) {
                replica.mark_all_dirty(self.source.as_ref());
            }
        }

        // Untracked volumes keep their stamp only while a guarantee still relies on it.
        let keeps_stamp = tracking != ChangeTracking::Untracked || !self.may_diverge();
        self.state.stamp = if keeps_stamp { Some(stamp) } else { None };
        Ok(())
    }

    /// Ends all guarantees if the files have changed since the last stamp, and marks the changed images as dirty.
    fn account_for(&mut self, now: Option<&ImageStamp>) {
        let changed = now.zip(self.state.stamp.as_ref()).and_then(|(now, before)| now.rewritten_since(before));
        if changed.as_ref().is_some_and(Vec::is_empty) {
            return;
        }
        self.invalidate();
        self.disconnect();
        let Some(changed) = changed else { return self.mark_all_dirty() };
        let Some(source) = &self.source else { return self.mark_all_dirty() };
        for replica in &mut self.replicas {
            for image in &changed {
                replica.dirty.insert(source.chunks_of_image(image));
            }
        }
    }

    /// Returns what this host must remember of its volumes as it stops being the primary, if they equal the copy.
    pub(super) fn handoff(&self, hold: Option<&MigrationHold>) -> Option<Handoff> {
        // A process that has never opened the volumes does not know how their last run has ended.
        let replica = self.replicas.first().filter(|replica| replica.is_equal() && self.source.is_some())?;
        // A change after this step ends the handoff, and one before it is noticed below.
        let handoff =
            Handoff::of(replica.order.attempt, replica.lineage, &self.directory(), &self.note().ok()?.images)?;
        let is_unchanged = if self.is_mirrored() {
            let has_failed_writes = self.state.mirrors.as_ref().is_some_and(|mirrors| mirrors.has_failed_writes);
            matches!(hold, Some(MigrationHold::Sent(_))) && !has_failed_writes && self.unmirrored_change().is_none()
        } else {
            self.state.stamp.is_some() && self.stamp().ok() == self.state.stamp
        };
        is_unchanged.then_some(handoff)
    }

    pub(super) fn watch_guest(&mut self) {
        let activity = self.worker.activity();
        if self.guest.activity.is_none_or(|(before, _)| before != activity) {
            self.guest = MirroredGuest {
                server: self.guest.server.take(),
                activity: Some((activity, Instant::now())),
                is_launcher_waiting: self.guest.is_launcher_waiting,
                has_allowed_start: self.guest.has_allowed_start
                    && (activity == Activity::Other || self.state.mirrors.is_some()),
                ..MirroredGuest::default()
            };
        }

        self.watch_hold(activity);
        if self.state.mirrors.as_ref().is_some_and(|mirrors| activity != Activity::Qemu(mirrors.pid)) {
            self.end_run();
        }
        if let Err(error) = self.serve_mirrors() {
            self.guest.error = Some(error);
        }
        if let Some(outcome) = self.guest.request.as_ref().and_then(|request| request.try_recv().ok()) {
            self.guest.request = None;
            self.complete(outcome);
        }

        // With a later stamp, damage that is done during the next step would pass for an edit.
        let stamp = if activity == Activity::Idle { self.stamp().ok() } else { None };
        self.watch_images(activity);
        match activity {
            Activity::Qemu(pid) => self.watch_qemu(pid),
            Activity::Idle => self.watch_files(stamp),
            Activity::Other => {}
        }
    }

    /// Listens for the jobs that an earlier process has added.
    fn serve_mirrors(&mut self) -> Result<(), String> {
        let Some(mirrors) = &self.state.mirrors else { return Ok(()) };
        if self.guest.server.is_some() {
            return Ok(());
        }

        let images = mirrors.images.clone();
        if self.source.is_none() {
            self.open_mirrored_images();
            self.mark_all_dirty();
        }

        let bound = NbdServer::bind(&self.directory(), &self.worker.settings().owner, images);
        self.guest.server = Some(bound.map_err(|error| format!("cannot listen for QEMU's writes: {error}"))?);
        Ok(())
    }

    /// Opens the images of jobs that this role has not added.
    ///
    /// A mirrored image that is gone ends no guarantee: the copy is then the only place where the guest's writes last.
    pub(super) fn open_mirrored_images(&mut self) {
        let Some(Mirrors { images, active, stamp, .. }) = &self.state.mirrors else { return };
        let source = SourceImages::of_hypervisor(&self.directory(), images, stamp.as_ref());
        let sees_all_changes = source.closed_images().all(|image| active.iter().flatten().any(|name| name == image));
        self.source = sees_all_changes.then_some(source);
        if !sees_all_changes {
            self.deactivate();
        }
    }

    /// Records that some writes may bypass the relay.
    fn deactivate(&mut self) {
        if let Some(mirrors) = &mut self.state.mirrors {
            mirrors.active = None;
        }
        self.state.stamp = None;
        self.invalidate();
        self.disconnect();
    }

    /// Accounts for the exit of a mirrored QEMU. A guarantee stays: the standby has every acknowledged write.
    fn end_run(&mut self) {
        self.send_last_checkpoint();
        self.disconnect();
        let server = self.guest.server.take();
        let mirrors = self.state.mirrors.take();
        let is_clean = self.is_clean_exit(server, mirrors);

        for replica in &mut self.replicas {
            replica.unanswered.clear();
            replica.stalled_since = None;
        }
        self.unreadable = None;

        let activity = self.worker.activity();
        let is_cleaning_up = is_clean && activity == Activity::Other && !self.guest.has_allowed_start;
        // The next hypervisor cannot have written yet if a guarantee has kept it from starting.
        let is_unchanged =
            !self.may_diverge() || self.guest.is_launcher_waiting || activity == Activity::Idle || is_cleaning_up;
        let stamp = match &self.source {
            Some(source) => source.stamp(),
            None => self.stamp().ok(),
        };
        if is_unchanged && self.state.stamp.is_none() {
            self.state.stamp = stamp;
        }
        if is_unchanged && !self.replicas.is_empty() {
            _ = self.record_event(WatchEvent::Stopped);
        }

        if !is_clean {
            // QEMU writes the image first, so the image may have writes that never reached the relay.
            self.mark_all_dirty();
        }
    }

    /// Returns whether every write of a QEMU that has exited is accounted for.
    fn is_clean_exit(&self, server: Option<NbdServer>, mirrors: Option<Mirrors>) -> bool {
        let Some(mirrors) = mirrors else { return false };
        if mirrors.has_failed_writes {
            return false;
        }
        let Some(active) = mirrors.active else {
            // The jobs were never ready, so the stamp from before the start shows any write.
            return self.state.stamp.is_some();
        };
        let Some(mut server) = server else { return false };

        let mut has_unanswered_writes = self.replicas.iter().any(|replica| !replica.unanswered.is_empty());
        server.receive(|_, _, _| has_unanswered_writes = true);
        !has_unanswered_writes && server.has_closed(&active)
    }

    /// Ends a guarantee if the files of a stopped instance are edited. Damage does not, because the copy is all that is left.
    fn watch_files(&mut self, stamp: Option<ImageStamp>) {
        let has = |is_meant: fn(&PrimaryReplica) -> bool| self.replicas.iter().any(is_meant);
        let is_inherited = has(|replica| matches!(replica.guard, Guard::Inherited(_)));
        if !is_inherited && !has(|replica| matches!(replica.guard, Guard::Held(_))) {
            return;
        }
        if is_inherited && self.state.stamp.is_none() {
            // The stamp was lost with the previous boot.
            self.state.stamp.clone_from(&stamp);
        }
        if self.damage.is_none() && stamp.is_some_and(|stamp| self.state.stamp != Some(stamp)) {
            self.invalidate();
        }
    }

    /// Returns whether a write of the guest may have failed halfway.
    pub(super) fn has_disk_fault(&self) -> bool {
        let run_dir = &self.worker.settings().run_dir;
        run_dir.vm_disk_full(&self.worker.instance).exists() || run_dir.vm_disk_error(&self.worker.instance).exists()
    }

    fn watch_qemu(&mut self, pid: i32) {
        let has_disk_fault = self.has_disk_fault();
        if let Some(mirrors) = &mut self.state.mirrors {
            mirrors.has_failed_writes |= has_disk_fault;
        }
        if let Some(image) = self.unmirrored_change() {
            self.deactivate();
            self.guest.support = Support::Impossible;
            self.guest.error = Some(MirrorError::NotADisk(image).to_string());
        }
        if !self.is_mirrored() && !self.awaits_mirrors() {
            self.invalidate();
        }
        let active = self.state.mirrors.as_ref().and_then(|mirrors| mirrors.active.as_ref());
        if self.guest.server.as_ref().zip(active).is_some_and(|(server, active)| server.has_closed(active)) {
            // QEMU is exiting, and nothing else can have changed the files yet.
            self.state.stamp = self.state.stamp.take().or_else(|| self.source.as_ref()?.stamp());
        }
        if self.guest.request.is_none() && !self.worker.mailbox.lock().is_migrating {
            self.guest.request = self.next_request(pid);
        }
    }

    /// Starts the request to QEMU that is due, if there is one.
    fn next_request(&mut self, pid: i32) -> Option<Receiver<Outcome>> {
        let hypervisors = Arc::clone(&self.worker.settings().hypervisors);
        let instance = self.worker.instance.clone();
        let mailbox = Arc::clone(&self.worker.mailbox);

        if self.may_resume() {
            let run_dir = self.worker.settings().run_dir.clone();
            return Some(mailbox.spawn(move || {
                let resumed = lift_hold(&*hypervisors, &run_dir, &instance, pid);
                Outcome::Resumed(resumed.inspect_err(delay_retry))
            }));
        }

        let is_too_early = self.guest.next_request.is_some_and(|at| Instant::now() < at);
        if is_too_early && !self.replicas.is_empty() {
            return None;
        }

        // While jobs are added or removed, writes complete on the primary alone. So jobs change only if the volumes may
        // diverge, or for a held guest, which makes no writes.
        let wants_mirrors = !self.replicas.is_empty() && self.guest.support != Support::Impossible;
        if self.state.mirrors.is_some() && !wants_mirrors && self.may_diverge() {
            return Some(mailbox.spawn(move || {
                let detached = hypervisors.detach(&instance, pid);
                Outcome::Detached(detached.inspect_err(delay_retry))
            }));
        }
        if self.is_mirrored() {
            return Some(mailbox.spawn(move || Outcome::Counted(hypervisors.count_mirrors(&instance, pid))));
        }

        let is_broken = self.replicas.iter().any(|replica| matches!(replica.guard, Guard::Broken(_)));
        let should_attach = wants_mirrors && (self.may_diverge() || (self.awaits_mirrors() && !is_broken));
        if !should_attach {
            return None;
        }
        let Some(images) = self.prepare_mirrors(pid) else {
            if self.guest.support == Support::Expected {
                self.guest.support = Support::Doubtful;
            }
            return None;
        };
        Some(mailbox.spawn(move || Outcome::Attached(hypervisors.attach(&instance, pid, &images))))
    }

    /// Opens the volumes and the NBD server for new jobs, and returns the images.
    fn prepare_mirrors(&mut self, pid: i32) -> Option<Vec<(String, u64)>> {
        self.disconnect();
        let recorded = self.worker.settings().volumes.record_blank_images(&self.worker.instance, self.state.since);
        if let Err(error) =
            recorded.map_err(SourceImageError::from).and_then(|()| self.reopen(ChangeTracking::Mirrored))
        {
            self.replicas.iter_mut().for_each(|replica| replica.fail(error_chain(&error)));
            self.guest.next_request = Some(Instant::now() + CHECK_INTERVAL);
            return None;
        }

        let images = self.source.as_ref()?.specs();
        match &self.state.mirrors {
            // Existing jobs need the server that they know, until they are removed.
            Some(mirrors) if mirrors.images != images => self.guest.support = Support::Impossible,
            Some(_) => {}
            None => self.state.mirrors = Some(Mirrors::new(pid, images.clone())),
        }
        if self.guest.support == Support::Impossible {
            self.source = None;
            self.guest.error =
                Some("the images have changed while the VM was running\nhint: restart the VM".to_owned());
            return None;
        }

        if let Err(error) = self.serve_mirrors() {
            self.guest.error = Some(error);
        }
        // Jobs that the next process does not know would make the guest wait forever, so the state is stored first.
        if self.guest.server.is_none() || !self.store() {
            return None;
        }
        Some(images.into_iter().map(|image| (image.name, image.bytes)).collect())
    }

    fn complete(&mut self, outcome: Outcome) {
        let retry_delay = if self.awaits_mirrors() && self.guest.is_starting() { FAST_TICK } else { RETRY_DELAY };
        self.guest.next_request = Some(Instant::now() + if self.is_mirrored() { CHECK_INTERVAL } else { retry_delay });

        let active = self.state.mirrors.as_ref().and_then(|mirrors| mirrors.active.as_ref());
        match outcome {
            Outcome::Attached(Ok(active)) => {
                // From here on, every write passes the relay. An earlier one has changed the stamp.
                self.account_for(self.stamp().ok().as_ref());
                self.state.stamp = None;

                for replica in &mut self.replicas {
                    replica.is_precopied = false;
                    if !replica.is_equal() {
                        replica.guard.invalidate();
                    }
                }

                if let Some(mirrors) = &mut self.state.mirrors {
                    mirrors.active = Some(active);
                    mirrors.stamp = self.source.as_ref().and_then(SourceImages::stamp);
                }
                self.guest.error = None;
            }
            Outcome::Attached(Err(error)) => {
                self.guest.support = match error {
                    _ if error.is_permanent() => Support::Impossible,
                    // The guest could not be resumed either.
                    MirrorError::Unreachable(_) => self.guest.support,
                    _ => Support::Doubtful,
                };

                let is_late = self.guest.activity.is_some_and(|(_, since)| since.elapsed() >= STARTUP_TIME);
                self.guest.error = (error.is_permanent() || is_late).then(|| error_chain(&error));
            }
            Outcome::Counted(Ok(jobs)) if active.is_some_and(|active| jobs < active.len()) => {
                tracing::error!(instance = %self.worker.instance, "a mirror job has ended while its guest was running");
                self.deactivate();
                self.guest.next_request = None;
            }
            Outcome::Detached(Ok(())) => {
                self.state.mirrors = None;
                self.guest.server = None;
                _ = std::fs::remove_file(self.directory().join(crate::qemu::NBD_SOCKET));
            }
            Outcome::Resumed(Ok(())) => self.end_hold(),
            // Another client may be using the monitor.
            Outcome::Counted(_) | Outcome::Detached(Err(_)) | Outcome::Resumed(Err(_)) => {}
        }
    }
}

/// Lifts the hold on a guest that has started paused to wait for its mirrors.
fn lift_hold(
    hypervisors: &dyn Hypervisors,
    run_dir: &RunDir,
    instance: &InstanceId,
    pid: i32,
) -> Result<(), MirrorError> {
    let mut monitor = hypervisors.monitor(instance, pid)?;
    Holds::of(run_dir, instance).lift(holds::Hold::Mirror, &mut monitor).map_err(MirrorError::Unreachable)?;
    Ok(())
}

/// Delays the result of a failed request, so that a monitor that fails at once is not polled in a loop.
fn delay_retry(_: &MirrorError) {
    std::thread::sleep(RETRY_DELAY);
}
