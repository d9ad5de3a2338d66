//! Builds [`Observed`] from loaded units, run directory files and GC roots.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::str::FromStr;
use std::time::Duration;

use blixard_model::types::{InstanceId, TaskId};
use blixard_model::unit::{CrashLoop, ExitRecord, Observed, ObservedTask, ObservedVm, UnitPhase, Unready};
use futures_util::future::try_join_all;
use serde::de::DeserializeOwned;
use zbus::OwnedObjectPath;

use super::bus::{Bus, BusError};
use super::{AUTO_PREFIX, TASK_PREFIX, UnitsError, VM_PREFIX, runners, switch};
use crate::fence::{self, cgroup_root};
use crate::files::names_in;
use crate::guest_monitor::GuestFaults;
use crate::hypervisor::holds::Holds;
use crate::launcher::backoff::{self, RestartBackoff};
use crate::launcher::ready::AWAITING_NOTIFICATION_STATUS;
use crate::net::exchange::TapFaults;
use crate::nix::NixStore;
use crate::run_dir::{self, InstalledTask, InstalledVm, RunDir, RunRecord};

/// Time after its last exit before an active unit counts as running.
const MIN_STABLE_UPTIME: Duration = Duration::from_secs(10);

pub const SERVICE_INTERFACE: &str = "org.freedesktop.systemd1.Service";

/// A row of `ListUnitsByPatterns`: name, description, load state, active state, sub-state, followed unit, object path,
/// job id, job type and job path.
type Row = (String, String, String, String, String, String, OwnedObjectPath, u32, String, OwnedObjectPath);

/// A VM's unit that systemd has loaded.
struct LoadedVm {
    instance: InstanceId,
    phase: UnitPhase,
    object: OwnedObjectPath,
}

/// Observes this host's units, files and GC roots. The reads are not atomic, so a concurrent change shows up in the
/// next observation.
pub async fn observe(bus: &Bus, run_dir: &RunDir, nix: &impl NixStore) -> Result<Observed, UnitsError> {
    let mut observed = Observed::default();
    let loaded_vms = add_loaded_units(bus, &mut observed).await?;

    let roots = nix.roots().await.map_err(|source| UnitsError::Roots { source })?;
    add_root_owners(&roots, &mut observed);

    observed.holds = crate::migration::holds(run_dir);
    add_file_owners(run_dir, &mut observed)?;

    read_vm_files(run_dir, &mut observed);
    observed.unnotified = unnotified(bus, &loaded_vms, &observed).await?;
    observed.faults = read::<TapFaults>(&run_dir.taps()).unwrap_or_default();

    for (id, task) in &mut observed.tasks {
        task.installed = read::<InstalledTask>(&run_dir.task(*id)).map(|installed| installed.unit);
        task.last_exit = read::<ExitRecord>(&run_dir.task_exit(*id));
    }
    Ok(observed)
}

/// Adds the instances and tasks whose units systemd has loaded. Returns the units of the instances.
async fn add_loaded_units(bus: &Bus, observed: &mut Observed) -> Result<Vec<LoadedVm>, UnitsError> {
    let patterns = [VM_PREFIX, AUTO_PREFIX, TASK_PREFIX].map(|prefix| format!("{prefix}*.service"));
    let rows: Vec<Row> = bus
        .manager("ListUnitsByPatterns", &(&[""; 0][..], &patterns[..]))
        .await
        .map_err(|source| UnitsError::List { source })?;

    // Query concurrently, because a large host has hundreds of units.
    let phases = rows.iter().map(|(_, _, _, active, _, _, object, _, job, _)| phase_of(bus, object, active, job));
    let phases = try_join_all(phases).await.map_err(|source| UnitsError::List { source })?;

    let mut vms = Vec::new();
    for ((name, _, _, active, sub_state, _, object, ..), phase) in rows.into_iter().zip(phases) {
        // systemd keeps a stopped unit loaded while another refers to it. Its stop would then never be complete.
        if active == "inactive" && phase == UnitPhase::Inactive {
            continue;
        }

        let of_vm = [VM_PREFIX, AUTO_PREFIX].into_iter().find_map(|prefix| instance_of::<InstanceId>(&name, prefix));
        if let Some(instance) = of_vm {
            if sub_state == "start" {
                observed.booting.insert(instance.clone());
            }
            vms.push(LoadedVm { instance, phase, object });
        } else if let Some(task) = instance_of::<TaskId>(&name, TASK_PREFIX) {
            observed.tasks.insert(task, ObservedTask { phase, ..unloaded_task() });
        } else {
            tracing::debug!(unit = name, "ignoring unit with an invalid name");
        }
    }

    let restarts = try_join_all(vms.iter().map(|vm| restarts(bus, &vm.object))).await?;
    for (vm, restarts) in vms.iter().zip(restarts) {
        // If an instance has two units, one is a leftover, so the first that is not inactive counts.
        let known = observed.vms.entry(vm.instance.clone()).or_insert_with(unloaded_vm);
        if known.phase == UnitPhase::Inactive {
            *known = ObservedVm { phase: vm.phase, restarts, ..unloaded_vm() };
        }
    }
    Ok(vms)
}

/// Adds the instances and tasks that have a GC root, even if they have no unit.
fn add_root_owners(roots: &[String], observed: &mut Observed) {
    for root in roots {
        if let Ok(instance) = root.parse() {
            observed.vms.entry(instance).or_insert_with(unloaded_vm);
        } else if let Some(task) = runners::task_of(root) {
            observed.tasks.entry(task).or_insert_with(unloaded_task);
        }
    }
}

/// Adds the instances and tasks that have a file in the run directory or a hold, even if they have no unit.
fn add_file_owners(run_dir: &RunDir, observed: &mut Observed) -> Result<(), UnitsError> {
    for instance in owners(&run_dir.vms())?.into_iter().chain(observed.holds.keys().cloned()) {
        observed.vms.entry(instance).or_insert_with(unloaded_vm);
    }
    for task in owners(&run_dir.tasks())? {
        observed.tasks.entry(task).or_insert_with(unloaded_task);
    }
    Ok(())
}

/// Adds each instance's data from the run directory.
fn read_vm_files(run_dir: &RunDir, observed: &mut Observed) {
    for (instance, vm) in &mut observed.vms {
        vm.installed = read::<InstalledVm>(&run_dir.vm(instance)).map(|installed| installed.unit);
        let exit = run_dir.vm_exit(instance);
        vm.last_exit = read::<ExitRecord>(&exit);
        vm.restarts = real_restarts(vm, read::<RunRecord>(&run_dir.vm_run(instance).run()));

        if vm.phase == UnitPhase::Running
            && let Some(unit) = &vm.installed
            && vm.last_exit.is_some_and(|last| last.generation == unit.generation)
            && exited_recently(&exit)
        {
            vm.phase = UnitPhase::Starting;
        }

        if fence::is_suspended(instance) {
            observed.paused.insert(instance.clone());
            observed.suspended.insert(instance.clone());
        } else if matches!(vm.phase, UnitPhase::Running | UnitPhase::Starting) {
            if Holds::of(run_dir, instance).is_paused() {
                observed.paused.insert(instance.clone());
            } else if let Some(fault) = GuestFaults::read(run_dir, instance).pause() {
                observed.paused.insert(instance.clone());
                observed.disk_faults.insert(instance.clone(), fault);
            }
        }

        if let Some(unready) = vm.installed.as_ref().and_then(|unit| switch::failed_switch(run_dir, unit)) {
            observed.unready.insert(instance.clone(), unready);
        }

        // The cluster has not ordered this stop. It must learn of it now, and take the guest out of its service.
        if vm.phase == UnitPhase::Running && run_dir.vm_stops_with_host(instance).exists() {
            let why = "the guest is shutting down with its host".to_owned();
            observed
                .unready
                .insert(instance.clone(), Unready { why, was_ready: true, serves: Some(false), is_unreached: false });
        }

        if let Some(crash_loop) = read_crash_loop(run_dir, instance, vm.phase) {
            observed.crash_loops.insert(instance.clone(), crash_loop);
        }
    }
}

/// Returns the crash loop of an instance, unless it has none or has recovered.
fn read_crash_loop(run_dir: &RunDir, instance: &InstanceId, phase: UnitPhase) -> Option<CrashLoop> {
    let now = backoff::now();
    let record = read::<RestartBackoff>(&run_dir.vm_backoff(instance))?;
    if record.has_recovered(now) {
        return None;
    }

    let backoff_seconds = if phase == UnitPhase::Inactive { record.remaining(now).as_secs() } else { 0 };
    Some(CrashLoop { exits: record.in_a_row, backoff_seconds })
}

/// Returns the launcher's restart count. `run` is missing if the launcher was killed immediately. systemd's count is
/// used then, unless it may include a refused start.
fn real_restarts(vm: &ObservedVm, run: Option<RunRecord>) -> u32 {
    let Some(unit) = &vm.installed else { return vm.restarts };
    let is_final = |last: ExitRecord| last.generation == unit.generation && !unit.restart.restarts_after(&last.exit);
    match run {
        Some(run) if run.runner == Path::new(unit.runner.as_str()) => run.restarts,
        // systemd resets its count only when the unit starts again.
        None if vm.phase != UnitPhase::Inactive && !vm.last_exit.is_some_and(is_final) => vm.restarts,
        _ => 0,
    }
}

/// Returns a unit's phase. A unit is inactive only if systemd says so and its cgroup is empty: a process in
/// uninterruptible disk wait survives SIGKILL, even after systemd has abandoned the unit.
pub async fn phase_of(bus: &Bus, unit: &OwnedObjectPath, active: &str, job: &str) -> Result<UnitPhase, BusError> {
    let phase = phase(active, job);
    if phase != UnitPhase::Inactive {
        return Ok(phase);
    }
    match bus.property(unit, SERVICE_INTERFACE, "ControlGroup").await {
        Ok(group) => Ok(inactive_phase(&cgroup_root(), <&str>::try_from(&*group).unwrap_or_default())),
        // The unit has been unloaded. systemd never unloads a unit that has processes.
        Err(error) if error.is_no_such_unit() => Ok(UnitPhase::Inactive),
        Err(error) => Err(error),
    }
}

/// Returns the phase of a unit that systemd reports as inactive. `group` is empty once the cgroup is gone.
fn inactive_phase(control_groups: &Path, group: &str) -> UnitPhase {
    let is_empty = group.is_empty() || fence::is_empty(&control_groups.join(group.trim_start_matches('/')));
    if is_empty { UnitPhase::Inactive } else { UnitPhase::Stopping }
}

/// Maps a unit's active state and the type of its pending job to a phase.
///
/// A unit is also `activating` between automatic restarts. An unknown state from a newer systemd counts as stopping,
/// because the unit may still have processes.
fn phase(active: &str, job: &str) -> UnitPhase {
    match active {
        "active" | "reloading" | "refreshing" => UnitPhase::Running,
        "activating" => UnitPhase::Starting,
        "inactive" | "failed" if matches!(job, "start" | "restart") => UnitPhase::Starting,
        "inactive" | "failed" => UnitPhase::Inactive,
        _ => UnitPhase::Stopping,
    }
}

/// Returns the instances whose units have stopped waiting for the boot notification.
async fn unnotified(bus: &Bus, units: &[LoadedVm], observed: &Observed) -> Result<BTreeSet<InstanceId>, UnitsError> {
    let mut requests = Vec::new();
    for LoadedVm { instance, phase, object } in units {
        let installed = observed.vms.get(instance).and_then(|vm| vm.installed.as_ref());
        if *phase == UnitPhase::Running && installed.is_some_and(|unit| unit.notifies && unit.ready.is_some()) {
            requests.push(async move {
                match bus.property(object, SERVICE_INTERFACE, "StatusText").await {
                    Ok(text) => {
                        Ok(matches!(<&str>::try_from(&*text), Ok(AWAITING_NOTIFICATION_STATUS))
                            .then(|| instance.clone()))
                    }
                    Err(error) if error.is_no_such_unit() => Ok(None),
                    Err(source) => Err(UnitsError::List { source }),
                }
            });
        }
    }
    Ok(try_join_all(requests).await?.into_iter().flatten().collect())
}

async fn restarts(bus: &Bus, unit: &OwnedObjectPath) -> Result<u32, UnitsError> {
    match bus.property(unit, SERVICE_INTERFACE, "NRestarts").await {
        Ok(value) => Ok(u32::try_from(&*value).unwrap_or(0)),
        // The unit was unloaded after it was listed.
        Err(error) if error.is_no_such_unit() => Ok(0),
        Err(source) => Err(UnitsError::List { source }),
    }
}

/// Returns the instance or task of a unit, or `None` if the name is not in the agent's canonical form.
fn instance_of<T: FromStr + ToString>(unit: &str, prefix: &str) -> Option<T> {
    let text = unit.strip_circumfix(prefix, ".service")?;
    text.parse().ok().filter(|id: &T| id.to_string() == text)
}

/// Returns the instances or tasks that have a file in `dir`.
fn owners<T: FromStr + Ord>(dir: &Path) -> Result<BTreeSet<T>, UnitsError> {
    let names = names_in(dir).map_err(|source| UnitsError::ReadDir { path: dir.to_owned(), source })?;
    Ok(names.iter().filter_map(|name| run_dir::owner(name)).collect())
}

/// Returns whether a unit exited so recently that it may exit again. Such a unit counts as starting; otherwise a VM in
/// a crash loop would appear to be running in every other observation.
fn exited_recently(exit: &Path) -> bool {
    let written = fs::metadata(exit).and_then(|file| file.modified());
    written.is_ok_and(|written| written.elapsed().is_ok_and(|age| age < MIN_STABLE_UPTIME))
}

/// Reads a run directory file. An unusable file counts as missing, so that the reconciler rewrites it.
fn read<T: DeserializeOwned>(path: &Path) -> Option<T> {
    run_dir::read(path).unwrap_or_else(|error| {
        tracing::warn!(%error, cause = std::error::Error::source(&error), "ignoring unreadable unit state file");
        None
    })
}

fn unloaded_vm() -> ObservedVm {
    ObservedVm { phase: UnitPhase::Inactive, installed: None, restarts: 0, last_exit: None }
}

fn unloaded_task() -> ObservedTask {
    ObservedTask { phase: UnitPhase::Inactive, installed: None, last_exit: None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_unit_waiting_for_a_restart_is_starting() {
        assert_eq!(phase("activating", ""), UnitPhase::Starting);
        assert_eq!(phase("inactive", "start"), UnitPhase::Starting);
        assert_eq!(phase("failed", "restart"), UnitPhase::Starting);
    }

    #[test]
    fn a_unit_without_processes_is_inactive_however_it_exited() {
        assert_eq!(phase("inactive", ""), UnitPhase::Inactive);
        assert_eq!(phase("failed", ""), UnitPhase::Inactive);
        assert_eq!(phase("inactive", "stop"), UnitPhase::Inactive);
    }

    #[test]
    fn an_abandoned_unit_is_stopping_until_its_cgroup_is_empty() {
        let root = tempfile::tempdir().unwrap();
        let group = "/blixard.slice/blixard-vms.slice/blixard-vm@web-0.service";
        let dir = root.path().join(&group[1..]);
        let phase = |group| inactive_phase(root.path(), group);
        assert_eq!((phase(""), phase(group)), (UnitPhase::Inactive, UnitPhase::Inactive), "the cgroup was removed");
        fs::create_dir_all(&dir).unwrap();
        assert_eq!(phase(group), UnitPhase::Stopping, "unreadable does not mean empty");
        for (populated, expected) in [("1", UnitPhase::Stopping), ("0", UnitPhase::Inactive)] {
            fs::write(dir.join("cgroup.events"), format!("populated {populated}\nfrozen 0\n")).unwrap();
            assert_eq!(phase(group), expected, "populated {populated}");
        }
    }

    #[test]
    fn an_exit_is_recent_until_the_minimum_uptime_has_passed() {
        let file = tempfile::NamedTempFile::new().unwrap();
        assert!(exited_recently(file.path()));
        file.as_file().set_modified(std::time::SystemTime::now() - MIN_STABLE_UPTIME).unwrap();
        assert!(!exited_recently(file.path()));
        assert!(!exited_recently(Path::new("/nowhere")), "the unit never exited");
    }

    #[test]
    fn a_start_that_the_restart_policy_refuses_is_not_a_restart() {
        use blixard_model::types::{Exit, RestartPolicy};
        let mut unit = crate::launcher::tests::unit("web-0");
        unit.restart = RestartPolicy::OnFailure;
        let generation = unit.generation;
        let runner = unit.runner.as_str().into();
        let vm = |exit| {
            let last_exit = Some(ExitRecord { generation, exit });
            ObservedVm { phase: UnitPhase::Starting, installed: Some(unit.clone()), restarts: 3, last_exit }
        };
        assert_eq!(
            real_restarts(
                &vm(Exit::Exited(0)),
                Some(RunRecord { generation, runner, pid: 1, restarts: 2, is_confined: true })
            ),
            2
        );
        assert_eq!(real_restarts(&vm(Exit::Exited(0)), None), 0);
        assert_eq!(real_restarts(&vm(Exit::Exited(1)), None), 3);
    }

    #[test]
    fn a_unit_that_may_have_processes_is_never_inactive() {
        for active in ["deactivating", "maintenance", "of-a-newer-systemd", ""] {
            assert_eq!(phase(active, ""), UnitPhase::Stopping, "{active}");
        }
        assert_eq!(phase("active", "stop"), UnitPhase::Running);
    }

    #[test]
    fn only_canonical_unit_names_are_parsed() {
        let web = instance_of::<InstanceId>("blixard-vm@web-0.service", VM_PREFIX);
        assert_eq!(web, Some("web-0".parse().unwrap()));
        assert_eq!(instance_of::<TaskId>("blixard-task@task-7.service", TASK_PREFIX), Some(TaskId(7)));
        assert_eq!(instance_of::<TaskId>("blixard-task@7.service", TASK_PREFIX), None);
        assert_eq!(instance_of::<InstanceId>("blixard-vm@web.service", VM_PREFIX), None);
        assert_eq!(instance_of::<InstanceId>("blixard-vm@web-0.slice", VM_PREFIX), None);
    }

    #[test]
    fn an_unparsable_file_counts_as_missing_but_still_identifies_its_instance() {
        let dir = tempfile::tempdir().unwrap();
        let run_dir = RunDir::new(dir.path());
        let web: InstanceId = "web-0".parse().unwrap();
        fs::create_dir(run_dir.vms()).unwrap();
        fs::write(run_dir.vm(&web), "{").unwrap();
        assert_eq!(owners::<InstanceId>(&run_dir.vms()).unwrap(), BTreeSet::from([web.clone()]));
        assert_eq!(read::<InstalledVm>(&run_dir.vm(&web)), None);
        assert_eq!(owners::<TaskId>(&run_dir.tasks()).unwrap(), BTreeSet::new());
    }
}
