//! Tells the other hosts of damaged backups that a job has found.
//!
//! Each host stores what it is told, so that it still holds while the finder is down, and after those backups are gone.

use std::collections::BTreeSet;

use blixard_host::volumes::backup_history::TargetKind;
use blixard_proto::api as proto;
use blixard_proto::state::VolumeOperation;
use blixard_sys::ErrorText;

use super::{JobError, JobOutcome, VolumeJobRun};

impl VolumeJobRun {
    /// Runs `work`, and announces the damage that it finds in a configured target, also if it then fails.
    pub(super) fn announcing_damage(
        &self,
        work: impl FnOnce() -> Result<JobOutcome, JobError>,
    ) -> Result<JobOutcome, JobError> {
        let known = self.damaged_backups();
        let outcome = work();
        let found: Vec<_> = self.damaged_backups().difference(&known).cloned().collect();
        if found.is_empty() {
            return outcome;
        }
        let Some(kind) = TargetKind::from_name(&self.spec.target) else { return outcome };

        let warnings = match self.announce(kind, &found) {
            Ok(warnings) => warnings,
            Err(error) => vec![format!("no other host was told of the damage: {}", ErrorText::of(&error).message)],
        };

        let mut outcome = outcome?;
        outcome.warnings.extend(warnings);
        Ok(outcome)
    }

    /// Returns the names of the requested instance's backups that this host knows to be damaged.
    fn damaged_backups(&self) -> BTreeSet<String> {
        let note = self.volumes.read_note(&self.spec.instance).unwrap_or_default();
        note.backups.damaged.into_values().flatten().collect()
    }

    /// Returns a warning for each host that could not be told.
    fn announce(&self, kind: TargetKind, found: &[String]) -> Result<Vec<String>, JobError> {
        let spec = |operation| proto::VolumeJobSpec {
            target: kind.as_str().to_owned(),
            ..proto::VolumeJobSpec::new(operation, &self.source)
        };

        let mut warnings = Vec::new();
        if kind == TargetKind::Restic {
            for host in self.cluster.overview()?.reachable_hosts() {
                warnings.extend(self.notify_host(&host, spec(VolumeOperation::RecordDamage)));
            }
        }

        // Only the host of the volumes reports their damaged backups and applies their retention, so it must verify
        // them too.
        let homes = self.cluster.volumes(&self.source)?;
        let is_elsewhere = homes.iter().all(|home| home.node != self.config.name().as_str());
        if is_elsewhere && let Some(home) = homes.first() {
            let name = if let [only] = found { only.clone() } else { String::new() };
            let verify = proto::VolumeJobSpec { name, ..spec(VolumeOperation::Verify) };
            warnings.extend(self.notify_host(&home.node, verify));
        }
        Ok(warnings)
    }

    /// Starts the job that tells `host` of the damage. Returns a warning if that fails, unless the host lacks the
    /// target.
    fn notify_host(&self, host: &str, spec: proto::VolumeJobSpec) -> Option<String> {
        match self.cluster.start_job(host, spec) {
            Err(error) if !error.is_unsupported_job() => {
                Some(format!("{host} was not told of the damage: {}", ErrorText::of(&error).message))
            }
            _ => None,
        }
    }
}
