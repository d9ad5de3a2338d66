//! The network service, `blixard-taps.service`. After each event, it gathers facts, computes a plan, applies it and
//! reports. It has its own unit, so it depends neither on the agent nor on a bridge's creator.
//!
//! The invariants are:
//!
//! 1. A step that fails skips only the steps that would be unsafe without it.
//! 2. Only what packets need runs in the loop. The rest is a background job, whose last result the loop reports.
//! 3. Every program has a deadline, and systemd restarts the service if its loop or a job hangs nevertheless.

mod events;
mod jobs;

use std::io;

use blixard_core::network::Directory;
use blixard_core::unit::VmUnit;
use blixard_sys::boot_time;
use events::Events;
use jobs::Jobs;
use sd_notify::NotifyState;

use super::apply::counters::Readings;
use super::apply::garp::GarpAnnouncer;
use super::apply::networks::Networks;
use super::apply::nft::Tables;
use super::apply::services::Services;
use super::apply::steps::{StepResult, Steps};
use super::apply::taps::Attachments;
use super::exchange::{self, ServiceFault, Status, TapFaults};
use super::facts::Facts;
use super::facts::links::Links;
use super::plan::antispoof::attempts;
use super::plan::ruleset::Table;
use super::plan::services::Silent;
use super::plan::{Plan, firewall};
use super::{host_addresses, host_firewall, link};
use crate::fence::is_suspended;
use crate::migration::held_for;
use crate::run_dir::{self, FileError, RunDir};

/// The service sets it by itself, because its unit may also run an earlier release, which sends no keep-alives.
const WATCHDOG: NotifyState<'_> = NotifyState::WatchdogUsec(60_000_000);

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Publish VM names over mDNS on this host's bridges
    #[arg(long)]
    names: bool,
    /// Take part in private networks, with the tunnel on this UDP port
    #[arg(long, value_name = "PORT")]
    tunnel_port: Option<u16>,
}

/// A fatal error of the network service.
#[derive(Debug, thiserror::Error)]
pub enum NetworkServiceError {
    #[error("cannot watch this host's network links")]
    Events(#[source] io::Error),
    #[error("cannot list this host's links, sockets and instances")]
    Facts(#[source] io::Error),
    #[error("cannot read the networks that the agent has published")]
    Directory(#[source] FileError),
    #[error("cannot start a background job")]
    Spawn(#[source] io::Error),
    #[error("the background job {0} hangs")]
    Hung(&'static str),
}

/// Runs the network service until the process is stopped.
///
/// # Errors
/// Netlink or the run directory is unavailable, or a job hangs. systemd then restarts the unit.
pub fn run(run_dir: &RunDir, options: &Options) -> Result<(), NetworkServiceError> {
    let mut events = Events::subscribe().map_err(NetworkServiceError::Events)?;
    let mut steps = Steps::default();
    _ = steps.record("serve the firewall rules for `blixard doctor`", host_firewall::serve(run_dir));
    let mut service = Service {
        run_dir,
        directory: None,
        facts: Facts { has_tunnel: options.tunnel_port.is_some(), ..Facts::default() },
        tables: Tables::default(),
        networks: Networks::new(run_dir, options.tunnel_port),
        services: Services::new(run_dir),
        attachments: Attachments::default(),
        announcer: GarpAnnouncer::default(),
        jobs: Jobs::spawn(run_dir, options, &events.jobs).map_err(NetworkServiceError::Spawn)?,
        steps,
        status: Status::read(run_dir),
        tap_faults: None,
    };
    loop {
        events.watch_files(run_dir).map_err(NetworkServiceError::Events)?;
        service.pass()?;
        if let Some(job) = service.jobs.hung() {
            return Err(NetworkServiceError::Hung(job));
        }
        for table in events.wait(exchange::POLL_INTERVAL).map_err(NetworkServiceError::Events)? {
            service.tables.suspect(table);
        }
    }
}

struct Service<'a> {
    run_dir: &'a RunDir,
    /// It stays in force if its file is deleted. Until there is one, installed firewalls stay too.
    directory: Option<Directory>,
    facts: Facts,
    tables: Tables,
    networks: Networks,
    services: Services,
    attachments: Attachments,
    announcer: GarpAnnouncer,
    jobs: Jobs,
    steps: Steps,
    /// The last reports.
    status: Status,
    tap_faults: Option<TapFaults>,
}

impl Service<'_> {
    fn pass(&mut self) -> Result<(), NetworkServiceError> {
        let updated_at = boot_time::now();
        if let Some(current) = exchange::directory(self.run_dir).map_err(NetworkServiceError::Directory)? {
            self.directory = Some(current);
        }
        let directory = self.directory.clone().unwrap_or_default();
        self.facts = self.facts.gather(self.run_dir, &directory).map_err(NetworkServiceError::Facts)?;
        let readings = self.jobs.counters.output();
        let silent = Silent { to_clients: readings.unresponsive.clone(), to_probes: self.jobs.probes.output() };
        let mut plan = Plan::new(directory, &self.facts, &silent);

        // What concerns other hosts' instances comes first, because the rest takes longer with each VM.
        let networks = self.networks.apply(&plan, &mut self.tables, &mut self.steps);
        if !plan.links.is_empty() {
            // Rules and DNS need the indexes of new links.
            self.facts.links = Links::read().map_err(NetworkServiceError::Facts)?;
            plan = Plan::new(plan.directory, &self.facts, &silent);
        }
        self.jobs.serve_names(&plan.dns);
        let mut status = Status { updated_at, networks, ..self.observations(&plan, &readings) };
        self.apply_services(&mut plan, &mut status);
        self.filter_taps(&plan, status);
        let tap_faults =
            self.attachments.apply(&self.facts.guests.installed, &plan.services.hairpin_taps, &mut self.steps);
        self.announce_guests();
        _ = self.install("watch the responses of replicas", Table::Responses, &plan);
        self.jobs.probes.submit(plan.services.probed);
        self.jobs.counters.submit(self.tables.present());
        _ = self.steps.record("publish the host's addresses", host_addresses::publish(self.run_dir));
        let reported = self.report_taps(tap_faults);
        _ = self.steps.record("report disconnected VMs to the agent", reported);
        Ok(())
    }

    /// Returns the parts of the status that no later step changes.
    fn observations(&self, plan: &Plan, readings: &Readings) -> Status {
        let Plan { directory, .. } = plan;
        let guests = &self.facts.guests;
        let mut status = Status {
            endpoint: self.networks.endpoint(self.status.endpoint),
            dns_error: self.jobs.dnsmasq.output().filter(|_| !plan.dns.zones.is_empty()),
            attempts: self.status.attempts.clone(),
            connections: readings.connections.clone(),
            firewalls: firewall::status(&directory.firewalls, &guests.installed, &readings.packets),
            ..Status::default()
        };
        status.connections.retain(|vm, _| plan.services.by_vm.contains_key(vm));
        status.firewalls.overflowing.clone_from(&readings.overflowing);
        attempts::update(&mut status.attempts, &readings.forgeries, directory, &guests.ports, boot_time::now());
        status
    }

    fn apply_services(&mut self, plan: &mut Plan, status: &mut Status) {
        self.keep_alive();
        let results = self.services.apply(plan, &status.networks, &mut self.tables, &mut self.steps);
        if results.is_translating {
            self.jobs.remove_stale_flows(plan, results.report.as_ref(), &self.tables);
        }
        status.services = results.report;
        status.service_faults = results.faults;
        status.firewalls.error = results.firewall_error;
        if let Some(error) = self.jobs.conntrack.output() {
            for vm in plan.services.by_vm.keys() {
                status.service_faults.entry(vm.clone()).or_insert_with(|| ServiceFault::Failed(error.clone()));
            }
        }
        // Stops and moves of floating addresses on other hosts wait for this report.
        if status.services != self.status.services {
            self.publish(Status { services: status.services.clone(), ..self.status.clone() });
        }
    }

    /// Installs the rules of the taps, and publishes the completed `status`, for which launchers wait.
    fn filter_taps(&mut self, plan: &Plan, mut status: Status) {
        let filtered = self.install("apply the anti-spoofing rules", Table::AntiSpoofing, plan);
        let installed = if self.directory.is_some() {
            self.install("install the firewalls", Table::TapFirewalls, plan)
        } else {
            Ok(())
        };
        let ports = &self.facts.guests.ports;
        if let Err(error) = installed.and(filtered.clone()) {
            // nftables rejects the rules of a tap that has just been removed. That removal causes another pass.
            if ports.iter().any(|port| link::index(&port.tap) != Some(port.index)) {
                return;
            }
            status.firewalls.error = Some(error);
        }
        for result in status.networks.values_mut().filter(|result| result.is_ok()) {
            result.clone_from(&filtered);
        }
        status.filtered_taps = ports.iter().filter(|_| filtered.is_ok()).map(|port| port.index).collect();
        status.filter_error = filtered.err().filter(|_| !ports.is_empty());
        self.publish(status);
    }

    /// Announces the addresses and the names of the guests that are running now, which the facts may be too old to show.
    ///
    /// A guest that is on hold or suspended may be running on another host. After a resume, the agent sets the guest's
    /// clock and removes a file in the run directory, which wakes the service.
    fn announce_guests(&mut self) {
        let mut running: Vec<&VmUnit> = self.facts.guests.installed.iter().map(|guest| &guest.unit).collect();
        running.retain(|unit| held_for(self.run_dir, &unit.instance).is_none() && !is_suspended(&unit.instance));
        self.jobs.publish_names(&running);
        let ports = self.facts.guests.ports.iter().filter(|port| running.contains(&&port.unit));
        _ = self.steps.record("announce VM addresses, so peers may use stale entries", self.announcer.sync(ports));
    }

    fn install(&mut self, step: &str, table: Table, plan: &Plan) -> StepResult {
        self.keep_alive();
        self.steps.record(step, self.tables.sync(table, &plan.rulesets[&table]))
    }

    fn keep_alive(&mut self) {
        _ = self.steps.record("notify the watchdog of systemd", sd_notify::notify(&[WATCHDOG, NotifyState::Watchdog]));
    }

    fn publish(&mut self, status: Status) {
        _ = self
            .steps
            .record("publish the state of the networks", run_dir::write(&self.run_dir.network_status(), &status));
        self.status = status;
    }

    fn report_taps(&mut self, faults: TapFaults) -> io::Result<()> {
        if self.tap_faults.as_ref() != Some(&faults) {
            run_dir::write(&self.run_dir.taps(), &faults).map_err(io::Error::other)?;
            // Agents of all releases watch unit states, and reread the file when this unit's state changes.
            if self.tap_faults.is_some() {
                sd_notify::notify(&[NotifyState::Reloading])?;
            }
            sd_notify::notify(&[NotifyState::Ready])?;
            for (instance, why) in &faults {
                eprintln!("blixard network: {instance} is disconnected from the network: {why}");
            }
            self.tap_faults = Some(faults);
        }
        Ok(())
    }
}
