//! Keeps the launcher's restart count and backoff in step with an instance's placement.

use std::path::Path;

use blixard_model::unit::VmUnit;

use crate::run_dir::{self, FileError, RunDir, RunRecord};

/// Resets the backoff of the installed release before `vm` replaces it, and also its restart count if the runner
/// differs.
pub fn prepare_release(run_dir: &RunDir, vm: &VmUnit) -> Result<(), FileError> {
    let installed = run_dir.vm(&vm.instance).read().unwrap_or_default();
    if !installed.is_some_and(|installed| installed.unit.is_same_release(vm)) {
        run_dir::remove(&run_dir.vm_backoff(&vm.instance))?;
    }
    let path = run_dir.vm_run(&vm.instance).run();
    let runner = Path::new(vm.runner.as_str());
    match run_dir::read::<RunRecord>(&path).unwrap_or_default() {
        // The run continues after a live update.
        Some(run) if run.runner != runner => {
            run_dir::write(&path, &RunRecord { generation: vm.generation, runner: runner.into(), restarts: 0, ..run })
        }
        _ => Ok(()),
    }
}

/// Makes the next start of an inactive unit continue from `restarts`, unless the launcher already counts for this
/// placement. It does not after a reboot, or if the placement has changed while the unit was inactive.
pub fn resume_count(run_dir: &RunDir, vm: &VmUnit, restarts: u32) -> Result<(), FileError> {
    let path = run_dir.vm_run(&vm.instance).run();
    let last = run_dir::read::<RunRecord>(&path).unwrap_or_default();
    if restarts == 0 || last.as_ref().is_some_and(|run| run.generation == vm.generation) {
        return Ok(());
    }
    // The launcher adds one, but the first start after a reboot is not a restart.
    let restarts = restarts - u32::from(last.is_none());
    let runner = vm.runner.as_str().into();
    run_dir::write(&path, &RunRecord { generation: vm.generation, runner, pid: 0, restarts, is_confined: true })
}

#[cfg(test)]
mod tests {
    use blixard_model::types::Generation;

    use super::*;
    use crate::launcher::run::begin;
    use crate::launcher::tests::unit;
    use crate::run_dir::{Account, InstalledVm};
    use crate::runner::Runner;

    /// Starts a run as the launcher does, and returns its restart count.
    fn start(run_dir: &RunDir, vm: &VmUnit) -> u32 {
        let files = run_dir.vm_run(&vm.instance);
        begin(&files, vm.generation, &Runner::of(&vm.runner), false).unwrap();
        run_dir::read::<RunRecord>(&files.run()).unwrap().unwrap().restarts
    }

    #[test]
    fn the_count_continues_after_a_reboot_and_after_a_change_in_place() {
        let dir = tempfile::tempdir().unwrap();
        let run_dir = RunDir::new(dir.path());
        let resume = |generation, known| {
            let vm = VmUnit { generation: Generation(generation), ..unit("web-0") };
            resume_count(&run_dir, &vm, known).unwrap();
            start(&run_dir, &vm)
        };
        assert_eq!([resume(1, 3), resume(1, 2), resume(2, 4)], [3, 4, 5]);
    }

    #[test]
    fn another_release_inherits_no_backoff_and_another_runner_no_count() {
        let dir = tempfile::tempdir().unwrap();
        let run_dir = RunDir::new(dir.path());
        let vm = unit("web-0");
        let account = Account { user: "nobody".into(), group: "nogroup".into() };
        let installed = InstalledVm { unit: vm.clone(), account, bridge: None, work_dir: dir.path().into() };
        run_dir::write(&run_dir.vm(&vm.instance), &installed).unwrap();
        start(&run_dir, &vm);
        let inherited = |next: VmUnit| {
            run_dir::write(&run_dir.vm_backoff(&vm.instance), &()).unwrap();
            prepare_release(&run_dir, &next).unwrap();
            prepare_release(&run_dir, &vm).unwrap();
            (run_dir.vm_backoff(&vm.instance).exists(), start(&run_dir, &vm))
        };
        assert_eq!(inherited(VmUnit { generation: Generation(2), ..vm.clone() }), (true, 1));
        assert_eq!(inherited(VmUnit { memory_max_mib: 999, ..vm.clone() }), (false, 2));
        assert_eq!(inherited(VmUnit { runner: unit("new-0").runner, ..vm.clone() }), (false, 1));
    }
}
