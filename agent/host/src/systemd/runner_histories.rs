//! Reads and extends the [`RunnerHistory`] of the data of this host's instances.
//!
//! The agent cannot always store a runner when it is chosen: the volumes may not exist yet or be about to be replaced,
//! the disk may be full, and shared storage is out of its reach. So each choice also goes to the run directory, as a
//! [`ChosenRunner`]. It counts as recorded from there, and is checked and stored again just before the runner starts.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use blixard_model::runner_history::{DataPlace, NextUse, RunnerChoice, RunnerHistory};
use blixard_model::types::{BootTime, InstanceId, StorePath};
use blixard_model::unit::VmUnit;
use blixard_sys::boot_time;
use tokio::sync::{Semaphore, oneshot};

use super::switch::LiveSwitchError;
use super::{UnitsError, file_error};
use crate::relay::{self, RelayError};
use crate::run_dir::{ChosenRunner, RunDir};
use crate::shared_storage;
use crate::volumes::{VolumeDir, VolumesError};

/// How long the reconciler waits for the notes, before it continues with the histories that it has read last.
const READ_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a choice counts as recorded although the note lacks it. The reconciler then records it again.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// How long a live update waits for the monitor of the shared storage, and how often it looks.
const MONITOR_TIMEOUT: Duration = Duration::from_secs(15);
const MONITOR_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The histories on this host. All methods that are not async block for as long as the disk does.
#[derive(Clone, Debug)]
pub(super) struct RunnerHistories {
    run_dir: RunDir,
    volumes: VolumeDir,
    /// One read at a time, so that a disk that hangs blocks only one thread.
    permit: Arc<Semaphore>,
    last_read: Arc<Mutex<BTreeMap<InstanceId, RunnerHistory>>>,
}

/// What is stored about the data on which an instance would start now.
#[derive(Default)]
struct Stored {
    history: Option<RunnerHistory>,
    /// See [`ChosenRunner::restore_id`].
    restore_id: u64,
    /// Whether the data is that of a restore, which replaces the volumes at the next start.
    is_staged: bool,
}

impl RunnerHistories {
    pub fn new(run_dir: RunDir, volumes: VolumeDir) -> Self {
        Self { run_dir, volumes, permit: Arc::new(Semaphore::new(1)), last_read: Arc::default() }
    }

    /// Returns the histories of the data of those `uses` that has one.
    pub async fn read_all(&self, uses: Vec<NextUse>) -> BTreeMap<InstanceId, RunnerHistory> {
        if uses.is_empty() {
            return BTreeMap::new();
        }
        let read = self.read_in_background(uses).await;
        let mut last_read = self.last_read.lock().expect("copying the histories does not panic");
        if let Some(read) = read {
            *last_read = read;
        }
        last_read.clone()
    }

    /// Reads on a thread of its own, because the runtime would wait for one of its blocking threads at shutdown.
    async fn read_in_background(&self, uses: Vec<NextUse>) -> Option<BTreeMap<InstanceId, RunnerHistory>> {
        let permit = Arc::clone(&self.permit).try_acquire_owned().ok()?;
        let (sender, result) = oneshot::channel();
        let histories = self.clone();
        let read = move || {
            let now = boot_time::now();
            let read_one = |next: NextUse| histories.read(&next, now).map(|history| (next.instance, history));
            let found = uses.into_iter().filter_map(read_one).collect();
            drop(permit);
            sender.send(found)
        };
        std::thread::Builder::new().spawn(read).ok()?;
        tokio::time::timeout(READ_TIMEOUT, result).await.ok()?.ok()
    }

    /// Returns the stored history, with a recent choice that is not stored yet.
    fn read(&self, next: &NextUse, now: BootTime) -> Option<RunnerHistory> {
        let NextUse { instance, runner, place } = next;
        let place = *place;
        let Stored { history, restore_id, .. } = self.stored(instance, place);

        // A choice that was given up before it was stored has never reached the data, and must not refuse its successor.
        let Some(chosen) = self.chosen(instance).filter(|chosen| chosen.runner == *runner) else { return history };

        // On shared storage, it is the monitor that tries again.
        let is_recent = place == DataPlace::Shared || now < chosen.at.after(RETRY_INTERVAL);
        let is_for_this_data = chosen.place == place && chosen.restore_id == restore_id;
        let is_admitted = history.as_ref().is_none_or(|history| {
            (chosen.is_compared || history.runner == chosen.runner) && history.admits(&chosen.runner, chosen.choice)
        });
        if is_recent && is_for_this_data && is_admitted {
            return Some(RunnerHistory::following(history.as_ref(), &chosen.runner, chosen.choice));
        }
        history
    }

    fn stored(&self, instance: &InstanceId, place: DataPlace) -> Stored {
        if place == DataPlace::Shared {
            let history = self.run_dir.vm_shared_history(instance).read().ok().flatten();
            return Stored { history, ..Stored::default() };
        }

        // A restore waits for the instance's next start, which the history of the previous volumes must not hold.
        let is_awaited = self.run_dir.volume_replacement(instance).exists();
        let staged = if is_awaited { self.volumes.sealed_note(instance) } else { None };
        let is_staged = staged.is_some();
        let note = staged.or_else(|| self.volumes.note_of_data(instance, place));
        note.map_or_default(|note| Stored { history: note.history(), restore_id: note.restore_id, is_staged })
    }

    fn chosen(&self, instance: &InstanceId) -> Option<ChosenRunner> {
        self.run_dir.vm_chosen_runner(instance).read().ok().flatten()
    }

    /// Records that `runner` is about to use an instance's data, unless its history refuses that.
    pub fn record(
        &self,
        instance: &InstanceId,
        place: DataPlace,
        runner: &StorePath,
        choice: RunnerChoice,
    ) -> Result<(), UnitsError> {
        let Stored { history, restore_id, is_staged } = self.stored(instance, place);
        let is_compared = history.is_some();
        if history.is_some_and(|history| !history.admits(runner, choice)) {
            let refusal = VolumesError::EarlierRunner { instance: instance.clone(), runner: runner.clone() };
            return Err(UnitsError::Volumes(refusal));
        }
        if place != DataPlace::Shared && !is_staged {
            self.volumes.record_runner(instance, place, runner, choice).map_err(UnitsError::Volumes)?;
        }

        let at = boot_time::now();
        let chosen = ChosenRunner { runner: runner.clone(), choice, place, restore_id, is_compared, at };
        self.run_dir.vm_chosen_runner(instance).write(&chosen).map_err(file_error(&instance.to_string()))
    }

    /// Checks and stores the runner of `vm` in the note of the data that it is about to use. That may not be the data
    /// for which it was chosen, for example if a restore has failed meanwhile.
    pub fn confirm(&self, vm: &VmUnit, place: DataPlace) -> Result<(), VolumesError> {
        let VmUnit { instance, runner, .. } = vm;
        let choice = match self.chosen(instance).filter(|chosen| chosen.runner == *runner) {
            Some(chosen) => chosen.choice,
            // Restored volumes admit every runner only until their first start.
            None if self.volumes.note_of_data(instance, place).is_some_and(|note| note.is_restored()) => {
                RunnerChoice::default()
            }
            None => return Ok(()),
        };
        self.volumes.record_runner(instance, place, runner, choice)
    }

    /// Returns once the runner to which a running guest is about to switch is recorded wherever the guest's writes go.
    pub async fn confirm_switch(&self, vm: &VmUnit) -> Result<(), UnitsError> {
        let needs_restart = |source| UnitsError::LiveSwitch { instance: vm.instance.clone(), source };
        if shared_storage::runner_history::chosen(&self.run_dir, &vm.instance).is_some() {
            let recorded = tokio::time::timeout(MONITOR_TIMEOUT, self.await_monitor(vm)).await;
            return recorded.map_err(|_| needs_restart(LiveSwitchError::NotOnStorage));
        }
        let Some(ChosenRunner { place, .. }) = self.chosen(&vm.instance) else { return Ok(()) };

        let unit = vm.clone();
        let sent = self.in_background(move |histories| {
            histories.confirm(&unit, place).map_err(UnitsError::Volumes)?;
            Ok(relay::send_note(&histories.run_dir, &unit.instance))
        });
        match sent.await? {
            Err(RelayError::NotRecorded) => Err(needs_restart(LiveSwitchError::NotOnStandby)),
            // A relay that starts sends the note first. One of release 0.5.0 closes the connection, and has no history.
            _ => Ok(()),
        }
    }

    async fn await_monitor(&self, vm: &VmUnit) {
        while self.stored(&vm.instance, DataPlace::Shared).history.is_none_or(|history| history.runner != vm.runner) {
            tokio::time::sleep(MONITOR_POLL_INTERVAL).await;
        }
    }

    /// Runs `work` on a thread that may block.
    pub async fn in_background<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> Result<T, UnitsError> + Send + 'static,
    ) -> Result<T, UnitsError> {
        let histories = self.clone();
        tokio::task::spawn_blocking(move || work(&histories)).await.expect("recording a runner does not panic")
    }
}

#[cfg(test)]
mod tests;
