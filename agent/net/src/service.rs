//! The network service, `blixard-taps.service`. After each event, it gathers facts, computes a plan, applies it and
//! reports. It has its own unit, so it depends neither on the agent nor on a bridge's creator.
//!
//! The invariants are:
//!
//! 1. A step that fails skips only the steps that would be unsafe without it.
//! 2. Only what packets need runs in the loop. The rest is a background job, whose last result the loop reports.
//! 3. Every program has a deadline, and systemd restarts the service if its loop or a job hangs nevertheless.
//! 4. A guest keeps its rules for as long as its tap or cgroup exists, also without its VM's file.

mod events;
mod jobs;
mod known_guests;

use std::collections::BTreeSet;
use std::io;
use std::net::Ipv4Addr;
use std::path::PathBuf;

use blixard_host::fence::is_suspended;
use blixard_host::migration::held_for;
use blixard_host::net::exchange::{self, FirewallStatus, GuardStatus, NetworkStatus, ServiceFault, TapFaults};
use blixard_host::net::guests::InstalledGuests;
use blixard_host::net::user_networks::{UserNetwork, UserNetworks};
use blixard_host::net::{host_addresses, link};
use blixard_host::run_dir::{self, FileError, RunDir};
use blixard_model::network::Directory;
use blixard_model::unit::VmUnit;
use blixard_sys::boot_time;
use events::Events;
use jobs::Jobs;
use known_guests::KnownGuests;
use sd_notify::NotifyState;

use super::apply::counters::Readings;
use super::apply::garp::GarpAnnouncer;
use super::apply::networks::AppliedNetworks;
use super::apply::nft::Tables;
use super::apply::services::AppliedServices;
use super::apply::steps::Steps;
use super::apply::taps::TapAttachments;
use super::apply::watchdog;
use super::facts::links::NetworkLinks;
use super::facts::{NetworkFacts, ephemeral_ports};
use super::host_firewall;
use super::plan::antispoof::attempts;
use super::plan::ruleset::NftTable;
use super::plan::services::Silent;
use super::plan::{NetworkPlan, TapPlan, firewall, loopback};

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Publish VM names over mDNS on this host's bridges
    #[arg(long)]
    names: bool,
    /// Take part in private networks, with the tunnel on this UDP port
    #[arg(long, value_name = "PORT")]
    pub(super) tunnel_port: Option<u16>,
    /// Hold this floating address on request, and route it here with `blixard-route-ADDRESS.service`
    #[arg(long = "provider-address", value_name = "ADDRESS")]
    pub(super) provider_addresses: Vec<Ipv4Addr>,
    /// A file without which that unit fails
    #[arg(long = "provider-credential", value_name = "ADDRESS:PATH", value_parser = parse_credential)]
    pub(super) provider_credentials: Vec<(Ipv4Addr, PathBuf)>,
}

fn parse_credential(text: &str) -> Result<(Ipv4Addr, PathBuf), &'static str> {
    let parsed = text.split_once(':').and_then(|(address, path)| Some((address.parse().ok()?, path.into())));
    parsed.ok_or("expected an IPv4 address, a colon and a path")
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

    let status = NetworkStatus::read(run_dir);
    let known = steps.record("read which guests had rules", KnownGuests::read(run_dir)).unwrap_or_default();
    let mut service = Service {
        run_dir,
        directory: None,
        options,
        guests: InstalledGuests::default(),
        user_networks: UserNetworks::new(known.user_networks.clone()),
        known,
        tables: Tables::default(),
        networks: AppliedNetworks::new(run_dir, options.tunnel_port),
        services: AppliedServices::new(run_dir),
        attachments: TapAttachments::default(),
        announcer: GarpAnnouncer::default(),
        jobs: Jobs::spawn(run_dir, options, &status, &events.jobs).map_err(NetworkServiceError::Spawn)?,
        steps,
        status,
        tap_faults: None,
    };

    loop {
        events.watch_files(run_dir).map_err(NetworkServiceError::Events)?;
        service.pass()?;
        if let Some(job) = service.jobs.hung() {
            return Err(NetworkServiceError::Hung(job));
        }
        watchdog::extend(exchange::POLL_INTERVAL);
        for table in events.wait(exchange::POLL_INTERVAL).map_err(NetworkServiceError::Events)? {
            service.tables.suspect(table);
        }
    }
}

struct Service<'a> {
    run_dir: &'a RunDir,
    /// It stays in force if its file is deleted. Until there is one, installed firewalls stay too.
    directory: Option<Directory>,
    options: &'a Options,
    guests: InstalledGuests,
    user_networks: UserNetworks,
    /// The guests of the last pass, which an earlier process may have made.
    known: KnownGuests,
    tables: Tables,
    networks: AppliedNetworks,
    services: AppliedServices,
    attachments: TapAttachments,
    announcer: GarpAnnouncer,
    jobs: Jobs,
    steps: Steps,
    /// The last reports.
    status: NetworkStatus,
    tap_faults: Option<TapFaults>,
}

impl Service<'_> {
    fn pass(&mut self) -> Result<(), NetworkServiceError> {
        let updated_at = boot_time::now();
        if let Some(current) = exchange::directory(self.run_dir).map_err(NetworkServiceError::Directory)? {
            self.directory = Some(current);
        }
        let directory = self.directory.clone().unwrap_or_default();
        let mut facts = NetworkFacts::read(&directory, self.options).map_err(NetworkServiceError::Facts)?;
        let readings = self.jobs.counters.output();
        let silent = Silent { to_clients: readings.unresponsive.clone(), to_probes: self.jobs.probes.output() };
        let progress = self.jobs.open_connections.output();

        let mut plan = NetworkPlan::new(directory, &facts, &silent, &progress);
        let forwarding_error = self.filter_forwarding(&plan);
        let networks = self.networks.apply(&plan, &mut self.tables, &mut self.steps);
        if !plan.links.is_empty() {
            // Rules and DNS refer to links by index, which a new link has only now. So the plan is computed again.
            facts.links = NetworkLinks::read().map_err(NetworkServiceError::Facts)?;
            plan = NetworkPlan::new(plan.directory, &facts, &silent, &progress);
        }

        let endpoint = self.networks.endpoint(self.status.endpoint);
        let mut status = NetworkStatus {
            updated_at,
            endpoint,
            networks,
            forwarding_error,
            failed_probes: silent.to_probes,
            ..NetworkStatus::default()
        };
        self.apply_services(&mut plan, &mut status);
        if status.firewalls.error.is_none() {
            plan.trust_own_checks(&facts);
        }

        self.guests = InstalledGuests::read(self.run_dir, &plan.directory.firewalls, &self.known.taps)
            .map_err(NetworkServiceError::Facts)?;
        let taps = TapPlan::new(&plan, &facts, &self.guests.ports);
        self.jobs.serve_names(&taps.dns);
        status.dns_error = self.jobs.dnsmasq.output().and_then(|failure| taps.dns.current_error(failure));

        self.add_observations(&plan, readings, &mut status);
        status.loopback = self.close_loopback().map_err(NetworkServiceError::Facts)?;
        self.remember_guests();
        self.filter_taps(&taps, status);
        let tap_faults = self.attachments.apply(&self.guests.installed, &taps.hairpin_taps, &mut self.steps);
        self.announce_guests();

        let watched = self.tables.sync(NftTable::Responses, &plan.rulesets[&NftTable::Responses]);
        _ = self.steps.record("watch the responses of replicas", watched);
        self.jobs.probes.submit(plan.services.probed);
        self.jobs.counters.submit(self.tables.present());
        _ = self.steps.record("publish the host's addresses", host_addresses::publish(self.run_dir));
        let reported = self.report_taps(tap_faults);
        _ = self.steps.record("report disconnected VMs to the agent", reported);
        Ok(())
    }

    /// Installs or removes the forwarding filter. Returns the error if the host lacks a filter that it needs.
    fn filter_forwarding(&mut self, plan: &NetworkPlan) -> Option<String> {
        let ruleset = &plan.rulesets[&NftTable::Forwarding];
        let result = self.steps.record("update the forwarding filter", self.tables.sync(NftTable::Forwarding, ruleset));
        if ruleset.is_empty() { None } else { result.err() }
    }

    /// Adds what the background jobs have found to `status`.
    fn add_observations(
        &self,
        NetworkPlan { directory, services, .. }: &NetworkPlan,
        readings: Readings,
        status: &mut NetworkStatus,
    ) {
        if let Some(error) = self.jobs.conntrack.output() {
            for vm in services.by_vm.keys() {
                status.service_faults.entry(vm.clone()).or_insert_with(|| ServiceFault::Failed(error.clone()));
            }
        }
        status.address_conflicts = self.jobs.address_conflicts.output();
        status.missing_credentials.clone_from(&services.missing_credentials);
        status.provider_addresses.clone_from(&services.provider_addresses);
        status.provider_routes = self.jobs.provider_routes.output();
        status.connections = readings.connections;
        status.connections.retain(|vm, _| services.by_vm.contains_key(vm));
        status.firewalls = FirewallStatus {
            error: status.firewalls.error.take(),
            overflowing: readings.overflowing,
            ..firewall::status(&directory.firewalls, &self.guests.installed, &readings.packets)
        };
        status.attempts.clone_from(&self.status.attempts);
        attempts::update(&mut status.attempts, &readings.forgeries, directory, &self.guests.ports, boot_time::now());
    }

    fn apply_services(&mut self, plan: &mut NetworkPlan, status: &mut NetworkStatus) {
        let results = self.services.apply(plan, &status.networks, &mut self.tables, &mut self.steps);
        if results.is_translating {
            self.jobs.remove_stale_flows(plan, results.report.as_ref(), &self.tables);
            self.jobs.open_connections.submit(plan.services.leaving.clone());
        }
        self.jobs.announce_addresses(plan, results.report.as_ref());
        status.services = results.report;
        status.service_faults = results.faults;
        status.firewalls.error = results.firewall_error;
        // Stops and moves of floating addresses on other hosts wait for this report.
        if status.services != self.status.services {
            self.publish(NetworkStatus { services: status.services.clone(), ..self.status.clone() });
        }
    }

    /// Installs the rules of the guests with user networking.
    fn close_loopback(&mut self) -> io::Result<GuardStatus> {
        loop {
            self.user_networks.update(self.run_dir, self.guests.installed.iter().map(|guest| &guest.unit))?;
            let started = &self.user_networks.started;
            let result = self.tables.sync(NftTable::Loopback, &loopback::ruleset(started, &ephemeral_ports()?));
            // nftables rejects the rule of a unit that has just ended.
            if result.is_ok() || started.iter().all(UserNetwork::exists) {
                let result = self.steps.record("close the host's ports to user networking", result);
                return Ok(GuardStatus::new(started.iter().map(|one| one.cgroup_id).collect(), result));
            }
        }
    }

    /// Records the guests of this pass, before the status lets their launchers start them.
    fn remember_guests(&mut self) {
        self.known = KnownGuests::new(&self.guests.ports, &self.user_networks.started);
        _ = self.steps.record("record which guests have rules", self.known.save(self.run_dir));
    }

    /// Installs the rules of the taps, and publishes the completed `status`, for which launchers wait.
    fn filter_taps(&mut self, plan: &TapPlan, mut status: NetworkStatus) {
        let filtered = self.tables.sync(NftTable::AntiSpoofing, &plan.anti_spoofing);
        let filtered = self.steps.record("apply the anti-spoofing rules", filtered);

        let installed =
            if self.directory.is_some() { self.tables.sync(NftTable::TapFirewalls, &plan.firewalls) } else { Ok(()) };
        let installed = self.steps.record("install the firewalls", installed);

        let guarded = self.tables.sync(NftTable::LoginPorts, &plan.login_ports);
        let guarded = self.steps.record("close the login ports", guarded);

        // nftables rejects the rules of a tap that has just been removed. That removal causes another pass.
        let ports = &self.guests.ports;
        let has_failed = filtered.is_err() || installed.is_err() || guarded.is_err();
        if has_failed && ports.iter().any(|port| link::index(&port.tap) != Some(port.index)) {
            return;
        }

        if let Err(error) = installed.and(filtered.clone()) {
            status.firewalls.error = Some(error);
        }
        let with_login = ports.iter().filter(|port| port.login_port.is_some());
        status.login_ports = GuardStatus::new(with_login.map(|port| port.index.into()).collect(), guarded);

        for result in status.networks.values_mut().filter(|result| result.is_ok()) {
            result.clone_from(&filtered);
        }
        status.filtered_taps =
            if filtered.is_ok() { ports.iter().map(|port| port.index).collect() } else { BTreeSet::new() };
        status.filter_error = if ports.is_empty() { None } else { filtered.err() };

        self.publish(status);
    }

    /// Announces the addresses and the names of the guests that are running now, which the facts may be too old to show.
    ///
    /// A guest that is on hold or suspended may be running on another host. After a resume, the agent sets the guest's
    /// clock and removes a file in the run directory, which wakes the service.
    fn announce_guests(&mut self) {
        let mut running: Vec<&VmUnit> = self.guests.installed.iter().map(|guest| &guest.unit).collect();
        running.retain(|unit| held_for(self.run_dir, &unit.instance).is_none() && !is_suspended(&unit.instance));
        self.jobs.publish_names(&running);
        let ports = self.guests.ports.iter().filter(|port| running.contains(&&port.unit));
        _ = self.steps.record("announce VM addresses, so peers may use stale entries", self.announcer.sync(ports));
    }

    fn publish(&mut self, status: NetworkStatus) {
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
