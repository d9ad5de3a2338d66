//! Revokes a start that waits for a disk. A stop cannot do that, because the agent or the launcher may be unkillable.
//!
//! ```text
//!   launcher   write "revocable" ─▶ write the run record ─▶ wait for the disk ─▶ remove "revocable" ─▶ read "revoked"
//!   agent      write "revoked" ─▶ read the run record ─▶ read "revocable"
//! ```
//!
//! Each side writes before it reads, so at least one sees the other: either the launcher refuses the start, or the agent
//! finds it launched. The run of a launcher that predates these files always counts as launched. All of them are in memory.

use std::collections::BTreeSet;

use blixard_model::types::{Generation, InstanceId};

use super::error::{LauncherError, RefusedStart};
use super::file_error;
use crate::run_dir::{self, FileError, RunDir, RunRecord};

/// Marks a start as revocable. This must precede its run record.
pub(super) fn begin(run_dir: &RunDir, id: &InstanceId) -> Result<(), FileError> {
    run_dir.vm_revocable(id).write(&())
}

/// Makes a start irrevocable, or refuses it.
pub(super) fn commit(run_dir: &RunDir, id: &InstanceId, generation: Generation) -> Result<(), LauncherError> {
    run_dir::remove(&run_dir.vm_revocable(id)).map_err(file_error(id))?;
    if run_dir.revoked(id).read().map_err(file_error(id))? < Some(generation) {
        return Ok(());
    }
    // The agent may still have to find out that this run has launched nothing.
    begin(run_dir, id).map_err(file_error(id))?;
    Err(RefusedStart::Revoked { name: id.to_string() }.into())
}

/// Refuses all further starts of an instance up to `generation`. Returns whether no hypervisor has been launched for it.
///
/// # Errors
/// The run directory is inaccessible.
pub fn revoke(run_dir: &RunDir, id: &InstanceId, generation: Generation) -> Result<bool, FileError> {
    let revoked = run_dir.revoked(id);
    if revoked.read()? < Some(generation) {
        revoked.write(&generation)?;
    }
    Ok(!may_have_launched(run_dir, id))
}

/// Returns the instances that may have or have had a hypervisor in their current placements.
pub fn launched(run_dir: &RunDir) -> BTreeSet<InstanceId> {
    run_dir.instances_with(RunDir::vm).into_iter().filter(|id| may_have_launched(run_dir, id)).collect()
}

fn may_have_launched(run_dir: &RunDir, id: &InstanceId) -> bool {
    match run_dir::read::<RunRecord>(&run_dir.vm_run(id).run()) {
        Ok(None) => false,
        Ok(Some(run)) => run.restarts > 0 || !run_dir.vm_revocable(id).exists(),
        Err(_) => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::launcher::run;
    use crate::runner::Runner;

    const PLACED: Generation = Generation(3);

    fn record_run(run_dir: &RunDir, id: &InstanceId) {
        let runner = format!("/nix/store/{}-web", "a".repeat(32)).parse().unwrap();
        run::begin(&run_dir.vm_run(id), PLACED, &Runner::of(&runner), false).unwrap();
    }

    #[test]
    fn a_start_is_either_revoked_or_launched_and_a_later_generation_starts() {
        let id = "web-0".parse().unwrap();
        for revoked_before_step in 0..4 {
            let dir = tempfile::tempdir().unwrap();
            let run_dir = RunDir::new(dir.path());
            let mut is_revoked = false;
            let mut is_launched = false;
            for step in 0..4 {
                if step == revoked_before_step {
                    is_revoked = revoke(&run_dir, &id, PLACED).unwrap();
                }
                match step {
                    0 => begin(&run_dir, &id).unwrap(),
                    1 => record_run(&run_dir, &id),
                    2 => is_launched = commit(&run_dir, &id, PLACED).is_ok(),
                    _ => {}
                }
            }
            assert_eq!((is_revoked, is_launched), (revoked_before_step < 3, revoked_before_step == 3));
            assert_eq!(revoke(&run_dir, &id, Generation(1)).unwrap(), is_revoked);
            assert!(commit(&run_dir, &id, PLACED).is_err() && commit(&run_dir, &id, Generation(4)).is_ok());
        }
    }

    #[test]
    fn a_run_of_an_older_launcher_and_a_restart_count_as_launched() {
        let dir = tempfile::tempdir().unwrap();
        let run_dir = RunDir::new(dir.path());
        let id = "web-0".parse().unwrap();
        record_run(&run_dir, &id);
        assert!(!revoke(&run_dir, &id, PLACED).unwrap());
        begin(&run_dir, &id).unwrap();
        record_run(&run_dir, &id);
        assert!(!revoke(&run_dir, &id, PLACED).unwrap());
    }
}
