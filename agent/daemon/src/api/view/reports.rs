//! The hosts' [reports](crate::host_report), indexed for the view.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use blixard_core::state::State;
use blixard_model::types::{Hash, InstanceId, NodeId, NodeName};
use blixard_proto::api::{self as proto, Problem};
use blixard_proto::problem::{ProblemCode, Subject};
use blixard_proto::state::{JobState, VolumeOperation};

/// What one host has observed.
pub struct HostReport {
    /// The host's boot, if it had not registered that boot yet. Earlier releases omit it.
    pub unregistered_boot: Option<Hash>,
    /// Whether the absence of a problem means that the host has checked for it.
    pub is_complete: bool,
    pub problems: Vec<Problem>,
    pub jobs: Vec<proto::VolumeJob>,
    /// The instances whose volumes a snapshot is copying.
    pub snapshotting: BTreeSet<InstanceId>,
    pub suspension: Option<proto::Suspension>,
    /// The instances of `suspension`.
    pub suspended: BTreeSet<InstanceId>,
    pub guests: BTreeMap<InstanceId, proto::GuestReport>,
    pub relays: BTreeMap<InstanceId, proto::RelayStatus>,
    pub booted_runners: BTreeMap<InstanceId, String>,
    /// The directories that the host has set aside, by name.
    pub set_aside: BTreeMap<String, proto::SetAsideCopy>,
    /// The servers in the host's configuration.
    pub listed_servers: Vec<NodeName>,
}

impl HostReport {
    /// Decodes a report. Entries with an invalid name are ignored.
    pub fn new(message: proto::VolumeReport) -> Self {
        let is_complete = message.is_complete();
        let host = message.host;
        let snapshots = message
            .jobs
            .iter()
            .filter(|job| job.operation() == Some(VolumeOperation::Snapshot) && job.state() == Some(JobState::Running));
        let suspended = message.suspension.iter().flat_map(|suspension| &suspension.instances);
        let booted_runners = message.booted_runners.into_iter();
        Self {
            unregistered_boot: message.boot.parse().ok(),
            is_complete,
            problems: message.problems.into_iter().map(|one| Problem { reporter: host.clone(), ..one }).collect(),
            snapshotting: snapshots.filter_map(|job| job.instance()?.parse().ok()).collect(),
            jobs: message.jobs,
            suspended: suspended.filter_map(|name| name.parse().ok()).collect(),
            suspension: message.suspension,
            guests: message.guests.into_iter().filter_map(|one| Some((one.instance.parse().ok()?, one))).collect(),
            relays: message.copies.into_iter().filter_map(|one| Some((one.instance.parse().ok()?, one))).collect(),
            booted_runners: booted_runners.filter_map(|one| Some((one.instance.parse().ok()?, one.runner))).collect(),
            set_aside: message.set_aside.into_iter().map(|copy| (copy.directory.clone(), copy)).collect(),
            listed_servers: message.listed_servers.iter().filter_map(|name| name.parse().ok()).collect(),
        }
    }

    /// Returns the problems with one of these codes.
    pub fn problems_with<'a>(&'a self, codes: &'a [ProblemCode]) -> impl Iterator<Item = &'a Problem> {
        self.problems.iter().filter(|problem| codes.iter().any(|code| problem.is(*code)))
    }
}

/// The report of each host that has a current one.
#[derive(Default)]
pub struct HostReports(BTreeMap<NodeName, Arc<HostReport>>);

impl FromIterator<(NodeName, Arc<HostReport>)> for HostReports {
    fn from_iter<Reports: IntoIterator<Item = (NodeName, Arc<HostReport>)>>(reports: Reports) -> Self {
        Self(reports.into_iter().collect())
    }
}

impl HostReports {
    pub fn all(&self) -> impl Iterator<Item = (&NodeName, &HostReport)> {
        self.0.iter().map(|(host, report)| (host, &**report))
    }

    pub fn of_host(&self, host: &NodeName) -> Option<&HostReport> {
        self.0.get(host).map(|report| &**report)
    }

    pub fn of_node(&self, state: &State, node: NodeId) -> Option<&HostReport> {
        self.of_host(&state.nodes().get(&node)?.name)
    }

    /// Returns what the relay of any host reports about an instance.
    pub fn relays_of<'a>(&'a self, id: &'a InstanceId) -> impl Iterator<Item = &'a proto::RelayStatus> {
        self.0.values().filter_map(|report| report.relays.get(id))
    }

    /// Returns what the primary of an instance reports as wrong with its images.
    pub fn damage_of(&self, id: &InstanceId) -> Option<String> {
        self.relays_of(id).find(|relay| !relay.damage.is_empty()).map(|relay| relay.damage.clone())
    }

    /// Returns whether a host reports that the disk of an instance has failed.
    pub fn has_failed_disk(&self, id: &InstanceId) -> bool {
        let subject = Some(Subject::Instance(&id.to_string()).into());
        let mut failures = self.0.values().flat_map(|report| report.problems_with(&[ProblemCode::DiskFailed]));
        failures.any(|problem| problem.subject == subject)
    }

    /// Returns the servers in the hosts' configurations, each with the first host that lists it.
    pub fn listed_servers(&self) -> BTreeMap<NodeName, NodeName> {
        let mut listed = BTreeMap::new();
        for (host, report) in self.all() {
            for server in &report.listed_servers {
                listed.entry(server.clone()).or_insert_with(|| host.clone());
            }
        }
        listed
    }
}
