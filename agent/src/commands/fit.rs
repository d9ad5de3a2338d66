//! `blixard check-fit`: the survival check for a cluster that does not exist yet.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use blixard_core::driver::Membership;
use blixard_core::membership::{Voters, desired_servers};
use blixard_core::predict::forecast::{Forecast, ForecastError};
use blixard_core::state::State;
use blixard_daemon::api::view::unknowns::Unknowns;
use blixard_daemon::api::view::{forecast, survival};
use blixard_daemon::config::Config;
use blixard_model::command::NodeInfo;
use blixard_model::limits;
use blixard_model::manifest::{Manifest, json_error_text};
use blixard_model::types::{Hypervisor, Level, NodeName, NodeRole, Resources};
use blixard_proto::api::{Outage, PlanStep};
use blixard_sys::amounts::count;
use blixard_sys::input;
use serde::Deserialize;

use crate::error::{CliError, CliResult};
use crate::manifest_file::read_manifest;
use crate::options::OutputFormat;
use crate::output::plan::write_err;

mod formation;
mod idle_rules;

/// One entry of the hosts file: a machine, before the reserve and the overcommit of its configuration.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Machine {
    config: PathBuf,
    system: String,
    cpus: u32,
    #[serde(rename = "memoryMiB")]
    memory_mib: u64,
    #[serde(rename = "diskMiB")]
    disk_mib: u64,
}

/// Why the VMs do not fit, or that could not be checked.
#[derive(Debug, thiserror::Error)]
pub enum FitError {
    #[error("cannot read the hosts file {path}")]
    Read { path: PathBuf, source: std::io::Error },
    #[error("invalid hosts file {path}: {reason}")]
    Invalid { path: PathBuf, reason: String },
    #[error("the hosts cannot form a cluster: {0}")]
    NoCluster(String),
    #[error("cannot predict the placement")]
    Forecast(#[source] ForecastError),
    #[error("the VMs do not fit the hosts:\n  {}\nhint: add capacity, or relax the VMs' requirements", .0.join("\n  "))]
    Short(Vec<String>),
}

pub fn check_fit(manifest: &Path, hosts: &Path, output: OutputFormat) -> CliResult {
    let (_, manifest) = read_manifest(manifest)?;
    let machines = read_machines(hosts).map_err(CliError::Fit)?;
    let configs = machines.iter().map(|machine| Config::check(&machine.config).map_err(CliError::Config));
    let configs = configs.collect::<Result<Vec<_>, _>>()?;

    let first = formation::first_server(&configs).map_err(|why| CliError::Fit(FitError::NoCluster(why)))?;
    for warning in idle_rules::warnings(&manifest, &configs) {
        write_err(&format!("warning: {warning}\n"));
    }

    let mut hosts: Vec<_> =
        machines.iter().zip(&configs).map(|(machine, config)| host(machine, config, &manifest)).collect();
    hosts.sort_by_key(|(name, ..)| name != first);
    let summary = format!("{} on {}", count(manifest.vms.len(), "VM"), count(hosts.len(), "host"));
    let waiting = check(hosts, manifest).map_err(CliError::Fit)?;

    let verdict = if waiting.is_empty() {
        "and survive the loss of any one"
    } else {
        "but not every loss of a host is survived:"
    };
    let mut lines = vec![format!("{summary} fit, {verdict}")];
    lines.extend(waiting);
    output.print_message(&lines.join("\n  "))
}

fn read_machines(path: &Path) -> Result<Vec<Machine>, FitError> {
    let invalid = |reason: String| FitError::Invalid { path: path.to_owned(), reason };
    let json = input::read_text(path, limits::CONFIG_FILE)
        .map_err(|source| FitError::Read { path: path.to_owned(), source })?;
    let machines: Vec<Machine> =
        serde_json::from_str(&json).map_err(|error| invalid(json_error_text(json.as_bytes(), &error)))?;
    if machines.is_empty() { Err(invalid("it has no host".to_owned())) } else { Ok(machines) }
}

/// Returns what the host would register, if it has KVM and whatever the VMs need of it.
fn host(machine: &Machine, config: &Config, manifest: &Manifest) -> (NodeName, NodeRole, NodeInfo) {
    let resources = Resources { cpus: machine.cpus, memory_mib: machine.memory_mib, disk_mib: machine.disk_mib };
    let info = NodeInfo {
        kvm: true,
        hypervisors: config.resources.hypervisors.clone().unwrap_or_else(|| Hypervisor::ALL.to_vec()),
        labels: config.node.labels.clone(),
        fence: Level::NEWEST,
        capabilities: manifest.vms.values().flat_map(|spec| &spec.needs).cloned().collect::<BTreeSet<_>>(),
        ..NodeInfo::new(config.allocatable(resources), &machine.system)
    };
    (config.name().clone(), config.role(), config.resources.overcommit().apply(info))
}

/// Places the VMs, and estimates the loss of each host. Returns a line for each loss that more capacity
/// would not make survivable.
fn check(hosts: Vec<(NodeName, NodeRole, NodeInfo)>, manifest: Manifest) -> Result<Vec<String>, FitError> {
    let mut future = Forecast::of_hosts(hosts).map_err(FitError::Forecast)?;
    future.apply(manifest).map_err(FitError::Forecast)?;
    future.settle().map_err(FitError::Forecast)?;
    let mut faults = placement_faults(&future);

    let state = future.state();
    let nodes = Vec::from_iter(desired_servers(state, &Membership::default(), |_| false).voting);
    let voters = Voters { nodes, lagging: Vec::new() };
    let losses = survival::check(state, &voters, future.now().into(), Unknowns::as_of(state)).losses;

    let mut waiting = Vec::new();
    for loss in losses {
        let (stranded, others) = loss.outages.split_at(loss.stranded.len());
        let line = |outage: &Outage| format!("losing {}: {}", loss.node, outage.cause);
        faults.extend(stranded.iter().map(line));
        if loss.ends_quorum {
            waiting.push(loss.line());
        } else {
            waiting.extend(others.iter().map(line));
        }
    }

    if faults.is_empty() { Ok(waiting) } else { Err(FitError::Short(faults)) }
}

/// Returns a line for each instance and each standby that finds no host although all hosts are up.
fn placement_faults(future: &Forecast) -> Vec<String> {
    let mut faults = Vec::new();
    for step in forecast::plan(&State::default(), future).steps {
        if step.action == PlanStep::DOWN {
            faults.push(format!("{}: {}", step.instance, step.why));
        }
    }

    let state = future.state();
    for id in state.instances().keys() {
        let lacks_standby = state.volumes_on(id).is_some()
            && state.standby(id).is_none()
            && state.desired_spec(id).is_some_and(|spec| spec.volumes.is_replicated());
        if lacks_standby {
            faults.push(format!("{id}: no host can be the standby of its volumes"));
        }
    }
    faults
}
