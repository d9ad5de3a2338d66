//! Records the end of each volume job in the cluster's events.

use blixard_cluster::server::Handle;
use blixard_core::command::AuditAction;
use blixard_proto::api::VolumeJob;
use blixard_sys::error_chain;

use crate::api::middleware::audit;
use crate::volume_jobs::{JobDir, JobId, JobRecord};

/// Maximum length of the text of an event.
const MAX_CHARS: usize = 1000;

pub fn is_due(record: &JobRecord) -> bool {
    record.needs_event && record.job.is_finished() && !record.job.is_listing()
}

/// Records the events of these jobs in turn. After a failure, the remaining ones are still due.
pub async fn record(handle: Handle, jobs: JobDir, ids: Vec<JobId>) {
    for id in ids {
        let Ok(Some(lock)) = jobs.try_lock(&id) else { continue };
        let Some(record) = jobs.read(&id).filter(is_due) else { continue };
        if audit::try_record(&handle, action(&record.job)).await.is_err() {
            return;
        }
        if let Err(error) = lock.write(&JobRecord { needs_event: false, ..record }) {
            return tracing::warn!(error = error_chain(&error), "cannot update the record of a volume job");
        }
    }
}

fn action(job: &VolumeJob) -> AuditAction {
    let warnings = job.warnings.iter().map(|warning| format!("; warning: {warning}"));
    let outcome = format!("{} {}: {}", job.title(), job.state, job.message);
    let text: String = std::iter::once(outcome).chain(warnings).collect();
    AuditAction {
        user: format!("blixard@{}", job.host),
        description: text.replace(char::is_control, " ").chars().take(MAX_CHARS).collect(),
        instance: job.spec.as_ref().and_then(|spec| spec.instance.parse().ok()),
        node: job.host.parse().ok(),
        vm: None,
    }
}
