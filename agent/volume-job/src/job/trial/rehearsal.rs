//! Rehearses an update as it would happen: the current system runs and shuts down, and the new one boots with its data.

use std::time::Duration;

use blixard_host::runner::{Runner, data_directories};
use blixard_host::trial::Test;
use blixard_host::trial::view::View;
use blixard_model::command::SavedFiles;
use blixard_proto::api as proto;
use blixard_sys::ErrorText;

use super::boot::BootStage;
use super::verdict::{self, Boot, TrialReadiness};
use super::{BootSpec, ensure_isolated};
use crate::error::{JobError, TestCopyError};
use crate::job::{JobOutcome, VolumeJobRun};

/// A unit that needs the network breaks the control too, which should still get as far as it can without that unit.
const CONTROL_GRACE_FACTOR: u32 = 3;

/// What the boot of the current system has shown, and the files that it has saved.
struct Control {
    boot: Boot,
    saved_files: Option<SavedFiles>,
}

impl VolumeJobRun {
    pub(super) fn rehearse(&self, spec: &proto::TrialSpec, next: &BootSpec) -> Result<JobOutcome, JobError> {
        let passed = "the new system is ready with the present data".to_owned();
        let current = self.boot_spec(spec, spec.control.as_ref())?;
        let view = self.view_of_present(spec)?;
        if let Err(error) = self.verify_volumes(&view, &next.runner()) {
            return self.conclude_test(verdict::of_missing_volume(error)?, passed);
        }

        if data_directories::is_unknown(&current.runner(), &next.runner()) {
            self.warn("its data directories were not compared, because only one of its runners lists them".to_owned());
        }

        let control = self.run_control(&current, &view).unwrap_or_else(|error| {
            self.warn(format!("the current system has not run until its shutdown: {}", ErrorText::of(&error).message));
            Control { boot: Err(error), saved_files: None }
        });
        // An update does not start a stopped VM first, which would also recover it from a crash.
        if view.is_of_stopped_guest() {
            view.reset();
        }

        let test = Test {
            excused_units: verdict::broken_units(&control.boot),
            grace: Duration::ZERO,
            replaced_directories: replaced_directories(&current.runner(), &next.runner()),
        };
        let stage =
            BootStage { step: "booting the new system", test: Some(test.clone()), saved_files: control.saved_files };
        let boot = self.test(next, &view, stage);

        if let Ok(TrialReadiness::Ready(broken)) = &boot {
            for unit in broken.difference(&test.excused_units) {
                self.warn(format!(
                    "{unit} is broken in the new system, which the VM's readiness check does not notice"
                ));
            }
        }
        self.conclude_test(verdict::of_rehearsal(boot, control.boot)?, passed)
    }

    /// Boots the current system, and leaves the view as the update would find the volumes.
    fn run_control(&self, current: &BootSpec, view: &View) -> Result<Control, JobError> {
        ensure_isolated(current)?;
        self.ensure_room(current)?;

        let directory = self.trial_dir();
        let test = Test { grace: CONTROL_GRACE_FACTOR * current.system.settle, ..Test::default() };
        let stage = BootStage { step: "booting the current system", test: Some(test), saved_files: None };
        let trial = self.start_copy(&directory, current, view, stage)?;
        let boot = match self.await_verdict(&trial, view) {
            // Without a check, the guest has had some time to boot, and still needs its shutdown.
            Err(error) if !matches!(error, JobError::Copy(TestCopyError::NoCheck)) => return Err(error),
            boot => boot,
        };

        if view.is_of_stopped_guest() {
            return Ok(Control { boot, saved_files: None });
        }

        // As in an update, a guest that does not react is killed.
        if let Some(cause) = self.shut_down(&trial, view, "shutting down the current system")? {
            self.warn(format!("the current system has not shut down cleanly: {cause}"));
        }
        Ok(Control { boot, saved_files: trial.saved_files() })
    }
}

/// Returns the directories in place of which a service gets another one.
fn replaced_directories(current: &Runner, next: &Runner) -> Vec<data_directories::UnusedDirectory> {
    let mut unused = data_directories::unused(current, next);
    unused.retain(|directory| !directory.successors.is_empty());
    unused
}
