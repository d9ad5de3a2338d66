//! Loaded units, files and GC roots → [`Observed`].

use std::collections::BTreeSet;
use std::path::Path;
use std::str::FromStr;
use std::time::Duration;
use std::{fs, io};

use blixard_core::types::{InstanceId, TaskId};
use blixard_core::unit::{ExitRecord, Failing, Observed, ObservedTask, ObservedVm, UnitPhase, Unready};
use futures_util::future::try_join_all;
use serde::de::DeserializeOwned;
use zbus::OwnedObjectPath;

use super::bus::{Bus, BusError};
use super::{AUTO_PREFIX, TASK_PREFIX, UnitsError, VM_PREFIX, runners, switch};
use crate::fence::{self, control_groups};
use crate::launcher::backoff::{self, Ends};
use crate::launcher::ready::UNNOTIFIED;
use crate::net::bridge::Faults;
use crate::nix::NixStore;
use crate::run_dir::{self, Installed, InstalledTask, Run, RunDir};

/// The time after its last end from which a unit that runs is known to run.
const SETTLES_AFTER: Duration = Duration::from_secs(10);

pub const SERVICE_INTERFACE: &str = "org.freedesktop.systemd1.Service";

/// A row of `ListUnitsByPatterns`: name, description, load, active and sub state, followed unit, object, job's number,
/// type and object.
type Row = (String, String, String, String, String, String, OwnedObjectPath, u32, String, OwnedObjectPath);

/// The units, files and roots of this host. They are read one after another, so a change in between is seen at the next
/// look.
pub async fn observe(bus: &Bus, run_dir: &RunDir, nix: &impl NixStore) -> Result<Observed, UnitsError> {
    let patterns = [VM_PREFIX, AUTO_PREFIX, TASK_PREFIX].map(|prefix| format!("{prefix}*.service"));
    let rows: Vec<Row> = bus
        .manager("ListUnitsByPatterns", &(&[""; 0][..], &patterns[..]))
        .await
        .map_err(|source| UnitsError::List { source })?;
    let mut observed = Observed::default();
    let mut vms = Vec::new();
    // Asked all at once: one after another, the hundreds of units of a large host would take long.
    let phases = rows.iter().map(|(_, _, _, active, _, _, object, _, job, _)| phase_of(bus, object, active, job));
    let phases = try_join_all(phases).await.map_err(|source| UnitsError::List { source })?;
    for ((name, _, _, _, sub_state, _, object, ..), phase) in rows.into_iter().zip(phases) {
        let of_vm = [VM_PREFIX, AUTO_PREFIX].into_iter().find_map(|prefix| instance_of::<InstanceId>(&name, prefix));
        if let Some(instance) = of_vm {
            if sub_state == "start" {
                observed.booting.insert(instance.clone());
            }
            vms.push((instance, phase, object));
        } else if let Some(task) = instance_of::<TaskId>(&name, TASK_PREFIX) {
            observed.tasks.insert(task, ObservedTask { phase, ..unloaded_task() });
        } else {
            tracing::debug!(unit = name, "a unit of a name that the gate refuses");
        }
    }
    let restarts = try_join_all(vms.iter().map(|(_, _, object)| restarts(bus, object))).await?;
    for ((instance, phase, _), restarts) in vms.iter().cloned().zip(restarts) {
        // An instance that has two units has one left from before.
        let known = observed.vms.entry(instance).or_insert_with(unloaded_vm);
        if known.phase == UnitPhase::Inactive {
            *known = ObservedVm { phase, restarts, ..unloaded_vm() };
        }
    }
    for root in nix.roots().await.map_err(|source| UnitsError::Roots { source })? {
        if let Ok(instance) = root.parse() {
            observed.vms.entry(instance).or_insert_with(unloaded_vm);
        } else if let Some(task) = runners::task_of(&root) {
            observed.tasks.entry(task).or_insert_with(unloaded_task);
        }
    }
    for instance in owners(&run_dir.vms())? {
        observed.vms.entry(instance).or_insert_with(unloaded_vm);
    }
    for task in owners(&run_dir.tasks())? {
        observed.tasks.entry(task).or_insert_with(unloaded_task);
    }
    read_vm_files(run_dir, &mut observed);
    observed.unnotified = unnotified(bus, &vms, &observed).await?;
    observed.faults = read::<Faults>(&run_dir.taps()).unwrap_or_default();
    for (id, task) in &mut observed.tasks {
        task.installed = read::<InstalledTask>(&run_dir.task(*id)).map(|installed| installed.unit);
        task.last_exit = read::<ExitRecord>(&run_dir.task_exit(*id));
    }
    Ok(observed)
}

/// Adds what the run directory says of each instance.
fn read_vm_files(run_dir: &RunDir, observed: &mut Observed) {
    for (instance, vm) in &mut observed.vms {
        vm.installed = read::<Installed>(&run_dir.vm(instance)).map(|installed| installed.unit);
        let exit = run_dir.vm_exit(instance);
        vm.last_exit = read::<ExitRecord>(&exit);
        vm.restarts = real_restarts(vm, read::<Run>(&run_dir.vm_run(instance).run()));
        let is_own = |last: ExitRecord| vm.installed.as_ref().is_some_and(|unit| unit.generation == last.generation);
        if vm.phase == UnitPhase::Running && vm.last_exit.is_some_and(is_own) && is_fresh(&exit) {
            vm.phase = UnitPhase::Starting;
        }
        if matches!(vm.phase, UnitPhase::Running | UnitPhase::Starting) && run_dir.vm_paused(instance).exists() {
            observed.paused.insert(instance.clone());
        }
        if let Some(why) = vm.installed.as_ref().and_then(|unit| switch::failed_switch(run_dir, unit)) {
            observed.unready.insert(instance.clone(), Unready { why, was_ready: true });
        }
        let now = backoff::now();
        if let Some(ends) = read::<Ends>(&run_dir.vm_ends(instance)).filter(|ends| !ends.are_over(now)) {
            let waits_seconds = if vm.phase == UnitPhase::Inactive { ends.left(now).as_secs() } else { 0 };
            observed.failing.insert(instance.clone(), Failing { ends: ends.in_a_row, waits_seconds });
        }
    }
}

/// Returns the restarts that the gate has counted. There is no `run` if the gate of an older release started the VM, or
/// if the gate was killed at once. systemd's count is used then, unless it may include a refused start.
fn real_restarts(vm: &ObservedVm, run: Option<Run>) -> u32 {
    let Some(unit) = &vm.installed else { return vm.restarts };
    let is_final = |last: ExitRecord| last.generation == unit.generation && !unit.restart.restarts_after(&last.exit);
    match run {
        Some(run) if run.runner == Path::new(unit.runner.as_str()) => run.restarts,
        None if !vm.last_exit.is_some_and(is_final) => vm.restarts,
        _ => 0,
    }
}

/// A unit's phase. It is inactive once systemd says so and its control group is empty. A process that SIGKILL doesn't
/// end, as it waits for a disk, runs on in a unit that systemd has given up.
pub async fn phase_of(bus: &Bus, unit: &OwnedObjectPath, active: &str, job: &str) -> Result<UnitPhase, BusError> {
    let phase = phase(active, job);
    if phase != UnitPhase::Inactive {
        return Ok(phase);
    }
    match bus.property(unit, SERVICE_INTERFACE, "ControlGroup").await {
        Ok(group) => Ok(emptied(&control_groups(), <&str>::try_from(&*group).unwrap_or_default())),
        // The unit was unloaded meanwhile: systemd keeps units that have processes.
        Err(error) if error.is_no_such_unit() => Ok(UnitPhase::Inactive),
        Err(error) => Err(error),
    }
}

/// The phase of a unit that systemd calls inactive. It names the unit's control group for as long as there is one.
fn emptied(control_groups: &Path, group: &str) -> UnitPhase {
    let is_empty = group.is_empty() || fence::is_empty(&control_groups.join(group.trim_start_matches('/')));
    if is_empty { UnitPhase::Inactive } else { UnitPhase::Stopping }
}

/// The phase that follows from the active state and from the type of the job that waits for the unit.
///
/// A unit is `activating` also between two automatic starts. An unknown state of a newer systemd counts as stopping,
/// since something may run in it.
fn phase(active: &str, job: &str) -> UnitPhase {
    match active {
        "active" | "reloading" | "refreshing" => UnitPhase::Running,
        "activating" => UnitPhase::Starting,
        "inactive" | "failed" if matches!(job, "start" | "restart") => UnitPhase::Starting,
        "inactive" | "failed" => UnitPhase::Inactive,
        _ => UnitPhase::Stopping,
    }
}

/// Returns the instances whose relays have stopped waiting for the boot notification.
async fn unnotified(
    bus: &Bus,
    units: &[(InstanceId, UnitPhase, OwnedObjectPath)],
    observed: &Observed,
) -> Result<BTreeSet<InstanceId>, UnitsError> {
    let mut requests = Vec::new();
    for (instance, phase, object) in units {
        let installed = observed.vms.get(instance).and_then(|vm| vm.installed.as_ref());
        if *phase == UnitPhase::Running && installed.is_some_and(|unit| unit.notifies && unit.ready.is_some()) {
            requests.push(async move {
                match bus.property(object, SERVICE_INTERFACE, "StatusText").await {
                    Ok(text) => Ok(matches!(<&str>::try_from(&*text), Ok(UNNOTIFIED)).then(|| instance.clone())),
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

/// The instance or task that a unit belongs to; nothing where the unit's name isn't as the agent writes it.
fn instance_of<T: FromStr + ToString>(unit: &str, prefix: &str) -> Option<T> {
    let text = unit.strip_prefix(prefix)?.strip_suffix(".service")?;
    text.parse().ok().filter(|id: &T| id.to_string() == text)
}

/// The instances or tasks that have a file in a directory.
fn owners<T: FromStr + Ord>(dir: &Path) -> Result<BTreeSet<T>, UnitsError> {
    let read = || -> io::Result<BTreeSet<T>> {
        let names = fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name())).collect::<io::Result<Vec<_>>>()?;
        Ok(names.iter().filter_map(|name| run_dir::owner(name.to_str()?)).collect())
    };
    match read() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(BTreeSet::new()),
        read => read.map_err(|source| UnitsError::ReadDir { path: dir.to_owned(), source }),
    }
}

/// Whether a unit has ended so recently that it may end again at once. Until it has run for longer, it is starting:
/// else a VM that ends again and again would seem to run at every other look.
fn is_fresh(exit: &Path) -> bool {
    let written = fs::metadata(exit).and_then(|file| file.modified());
    written.is_ok_and(|written| written.elapsed().is_ok_and(|age| age < SETTLES_AFTER))
}

/// The content of a file. A file that can't be used counts as missing, so that reconcile writes it anew.
fn read<T: DeserializeOwned>(path: &Path) -> Option<T> {
    run_dir::read(path).unwrap_or_else(|error| {
        tracing::warn!(%error, cause = std::error::Error::source(&error), "a unit's file can't be used");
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
    fn a_unit_that_waits_to_be_started_again_is_starting() {
        assert_eq!(phase("activating", ""), UnitPhase::Starting);
        assert_eq!(phase("inactive", "start"), UnitPhase::Starting);
        assert_eq!(phase("failed", "restart"), UnitPhase::Starting);
    }

    #[test]
    fn a_unit_of_which_nothing_runs_is_inactive_however_it_ended() {
        assert_eq!(phase("inactive", ""), UnitPhase::Inactive);
        assert_eq!(phase("failed", ""), UnitPhase::Inactive);
        assert_eq!(phase("inactive", "stop"), UnitPhase::Inactive);
    }

    #[test]
    fn a_unit_that_systemd_has_given_up_stops_until_its_control_group_is_empty() {
        let root = tempfile::tempdir().unwrap();
        let group = "/blixard.slice/blixard-vms.slice/blixard-vm@web-0.service";
        let dir = root.path().join(&group[1..]);
        let phase = |group| emptied(root.path(), group);
        assert_eq!((phase(""), phase(group)), (UnitPhase::Inactive, UnitPhase::Inactive), "it was removed");
        fs::create_dir_all(&dir).unwrap();
        assert_eq!(phase(group), UnitPhase::Stopping, "what can't be read isn't empty");
        for (populated, expected) in [("1", UnitPhase::Stopping), ("0", UnitPhase::Inactive)] {
            fs::write(dir.join("cgroup.events"), format!("populated {populated}\nfrozen 0\n")).unwrap();
            assert_eq!(phase(group), expected, "populated {populated}");
        }
    }

    #[test]
    fn a_unit_that_ended_a_moment_ago_has_yet_to_show_that_it_runs() {
        let file = tempfile::NamedTempFile::new().unwrap();
        assert!(is_fresh(file.path()));
        file.as_file().set_modified(std::time::SystemTime::now() - SETTLES_AFTER).unwrap();
        assert!(!is_fresh(file.path()));
        assert!(!is_fresh(Path::new("/nowhere")), "it never ended");
    }

    #[test]
    fn a_start_that_the_restart_policy_refuses_is_not_a_restart() {
        use blixard_core::types::{Exit, RestartPolicy};
        let mut unit = crate::launcher::tests::unit("web-0");
        unit.restart = RestartPolicy::OnFailure;
        let (generation, runner) = (unit.generation, unit.runner.as_str().into());
        let vm = |exit| {
            let last_exit = Some(ExitRecord { generation, exit });
            ObservedVm { installed: Some(unit.clone()), restarts: 3, last_exit, ..unloaded_vm() }
        };
        assert_eq!(real_restarts(&vm(Exit::Exited(0)), Some(Run { generation, runner, pid: 1, restarts: 2 })), 2);
        assert_eq!(real_restarts(&vm(Exit::Exited(0)), None), 0);
        assert_eq!(real_restarts(&vm(Exit::Exited(1)), None), 3);
    }

    #[test]
    fn what_may_still_run_is_never_called_inactive() {
        for active in ["deactivating", "maintenance", "of-a-newer-systemd", ""] {
            assert_eq!(phase(active, ""), UnitPhase::Stopping, "{active}");
        }
        assert_eq!(phase("active", "stop"), UnitPhase::Running);
    }

    #[test]
    fn a_units_instance_is_read_only_as_the_agent_writes_it() {
        let web = instance_of::<InstanceId>("blixard-vm@web-0.service", VM_PREFIX);
        assert_eq!(web, Some("web-0".parse().unwrap()));
        assert_eq!(instance_of::<TaskId>("blixard-task@task-7.service", TASK_PREFIX), Some(TaskId(7)));
        assert_eq!(instance_of::<TaskId>("blixard-task@7.service", TASK_PREFIX), None);
        assert_eq!(instance_of::<InstanceId>("blixard-vm@web.service", VM_PREFIX), None);
        assert_eq!(instance_of::<InstanceId>("blixard-vm@web-0.slice", VM_PREFIX), None);
    }

    #[test]
    fn a_file_that_cannot_be_understood_counts_as_missing_but_still_names_its_instance() {
        let dir = tempfile::tempdir().unwrap();
        let run_dir = RunDir::new(dir.path());
        let web: InstanceId = "web-0".parse().unwrap();
        fs::create_dir(run_dir.vms()).unwrap();
        fs::write(run_dir.vm(&web), "{").unwrap();
        assert_eq!(owners::<InstanceId>(&run_dir.vms()).unwrap(), BTreeSet::from([web.clone()]));
        assert_eq!(read::<Installed>(&run_dir.vm(&web)), None);
        assert_eq!(owners::<TaskId>(&run_dir.tasks()).unwrap(), BTreeSet::new());
    }
}
