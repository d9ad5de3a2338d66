//! The API for the CLI, the web UI and other gRPC clients, generated from `api.proto`.

use std::collections::BTreeSet;

#[allow(clippy::pedantic, reason = "generated code")]
mod generated {
    include!("../generated/blixard.api.v1.rs");
}

pub use generated::*;

use crate::state::{JobState, Label as _};

/// The header in which the CLI, running as root, names the user who invoked sudo.
pub const SUDO_USER: &str = "blixard-sudo-user";
/// The metadata key under which a failed call has the stable code of its error, if the code is known.
pub const ERROR_CODE: &str = "blixard-code";
/// Maximum response size that clients accept. The status of a large cluster exceeds tonic's default of 4 MiB.
pub const MAX_REPLY_BYTES: usize = 256 << 20;

impl PlanStep {
    /// The action of an instance that is stopped or removed on purpose.
    pub const STOP: &str = "stop";
    /// The action of an instance that should run, but is stopped and cannot start elsewhere.
    pub const DOWN: &str = "down";
    /// The action of an instance whose volumes are restored from a backup or snapshot.
    pub const RESTORE: &str = "restore";
}

impl Instance {
    /// Returns the addresses that the cluster has assigned, followed by those that the guest reports.
    pub fn all_addresses(&self) -> Vec<&str> {
        self.addresses.iter().chain(&self.guest_addresses).map(String::as_str).collect()
    }
}

/// The audit entry with which an agent records the end of a volume job.
pub struct JobOutcome<'a> {
    pub state: JobState,
    /// The job and its state, such as "backup of db-0 failed".
    pub summary: &'a str,
    pub details: &'a str,
}

impl Event {
    /// Returns the text of an audit entry without its user.
    pub fn action(&self) -> &str {
        self.reason.trim_prefix(&format!("{}: ", self.person))
    }

    /// Returns how a volume job has ended, if this event records that. Unlike an agent's request, it names the agent's host.
    pub fn job_outcome(&self) -> Option<JobOutcome<'_>> {
        if self.person.strip_prefix("blixard@") != Some(self.node.as_str()) {
            return None;
        }
        let text = self.action();
        let (summary, details) = text.split_once(": ").unwrap_or((text, ""));
        // A job that a reboot has interrupted has no state, and has failed.
        let state = summary.rsplit(' ').next().and_then(JobState::from_label).unwrap_or(JobState::Failed);
        Some(JobOutcome { state, summary, details })
    }

    pub fn is_failed_job(&self) -> bool {
        self.job_outcome().is_some_and(|outcome| outcome.state == JobState::Failed)
    }
}

impl OperationPlan {
    /// Returns whether the plan leaves this instance down.
    pub fn leaves_down(&self, instance: &str) -> bool {
        self.steps.iter().any(|step| step.action == PlanStep::DOWN && step.instance == instance)
    }

    /// Returns the downtime that a user accepts by proceeding with this plan.
    pub fn accepted_downtime(&self) -> AcceptedDowntime {
        AcceptedDowntime { vms: self.down_vms.clone() }
    }
}

impl Survival {
    /// Returns the losses, starting with those that leave instances without a host.
    pub fn worst_first(&self) -> impl Iterator<Item = &Loss> {
        let part = |is_short: bool| self.losses.iter().filter(move |loss| loss.stranded.is_empty() != is_short);
        part(true).chain(part(false))
    }

    /// Returns whether the loss of any one host is known to be survived.
    pub fn is_certain(&self) -> bool {
        self.losses.is_empty() && self.unknown.is_empty()
    }

    pub fn unknown_lines(&self) -> impl Iterator<Item = String> {
        self.unknown.iter().map(|what| unknown_line(what))
    }
}

/// Returns the line for something that a prediction does not know.
pub fn unknown_line(what: &str) -> String {
    format!("unknown: {what}")
}

impl UnusedDirectory {
    pub fn line(&self) -> String {
        let Self { instance, path, unit, successors } = self;
        let unused = format!("{instance} no longer uses the data in {path}");
        if successors.is_empty() {
            return unused;
        }
        if successors.contains(path) {
            return format!(
                "{unused}: another file system is mounted there, so {unit} starts without that data unless you have \
                 copied it. Before this update, mount the new volume at another path, stop {unit}, and copy the data; \
                 see docs/manual/volumes.md#move-data-to-another-volume"
            );
        }
        format!("{unused}; unless that is migrated, {unit} starts without it in {}", successors.join(" and "))
    }
}

impl Loss {
    /// Returns the first few effects on one line.
    pub fn line(&self) -> String {
        const MAX_CAUSES: usize = 3;
        if self.ends_quorum {
            return format!("losing {}: the cluster loses its quorum", self.node);
        }
        let of_addresses = self.addresses.iter().map(|outage| outage.cause.clone());
        let causes = of_addresses.chain(self.outages.iter().map(|outage| outage.cause.clone())).take(MAX_CAUSES);
        let count = self.addresses.len() + self.outages.len();
        let more = (count > MAX_CAUSES).then(|| format!("and {} more", count - MAX_CAUSES));
        format!("losing {}: {}", self.node, causes.chain(more).collect::<Vec<_>>().join("; "))
    }
}

impl Service {
    /// Returns each address at which clients reach the service.
    pub fn endpoints(&self) -> Vec<String> {
        let internal = (!self.address.is_empty()).then(|| format!("{} ({})", self.dns_name, self.address));
        let published =
            self.ports.iter().map(|PublishedPort { address, port, last_port, protocol, holder, .. }| {
                let port = if *last_port == 0 { port.to_string() } else { format!("{port}-{last_port}") };
                match (address.as_str(), holder.as_str()) {
                    ("", _) if self.keeps_client_address => {
                        format!("port {port}/{protocol} on the hosts of ready replicas")
                    }
                    ("", _) => format!("port {port}/{protocol} on every host"),
                    (_, "") => format!("{address}:{port}/{protocol} on no host"),
                    _ => format!("{address}:{port}/{protocol} on {holder}"),
                }
            });
        let outbound = (!self.outbound_address.is_empty()).then(|| format!("sends from {}", self.outbound_address));
        internal.into_iter().chain(published).chain(outbound).collect()
    }

    /// Returns the number of ready replicas, and the first few of them.
    pub fn readiness(&self) -> String {
        const MAX_NAMED: usize = 5;
        let count = format!("{} of {} ready", self.ready.len(), self.replicas);
        match self.ready.len() {
            0 => count,
            1..=MAX_NAMED => format!("{count} ({})", self.ready.join(", ")),
            _ => format!("{count} ({}, …)", self.ready[..MAX_NAMED].join(", ")),
        }
    }
}

impl From<PlanReply> for OperationPlan {
    /// Converts the plan of a manifest, which is destructive if it removes an instance.
    fn from(reply: PlanReply) -> Self {
        let step = |Planned { instance, action, why }| PlanStep { instance, action, host: String::new(), why };
        let steps: Vec<_> = reply.planned.into_iter().map(step).collect();
        let destructive = steps.iter().any(|step| step.action == PlanStep::STOP);
        let notes = reply.settings.into_iter().chain(reply.unknown.iter().map(|what| unknown_line(what))).collect();
        Self { down_vms: down_vms(&steps), steps, notes, destructive, ..Self::default() }
    }
}

/// Returns the VMs that have a `down` step, sorted.
pub fn down_vms(steps: &[PlanStep]) -> Vec<String> {
    let down = steps.iter().filter(|step| step.action == PlanStep::DOWN);
    let vms: BTreeSet<_> = down.filter_map(|step| Some(step.instance.rsplit_once('-')?.0)).collect();
    vms.into_iter().map(str::to_owned).collect()
}

impl Worker {
    /// Returns the host's CPUs before overcommit. Agents without overcommit send no `max_vcpus`.
    pub fn cpus_before_overcommit(&self) -> u64 {
        if self.max_vcpus > 0 { self.max_vcpus.into() } else { self.cpus.map_or(0, |cpus| cpus.total) }
    }
}
