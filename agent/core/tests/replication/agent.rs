//! A host's agent, which runs the real reconciler on its assignment and connects the relay to the cluster.

use std::rc::Rc;

use blixard_core::reconcile::{self, KnownAttempts, replication_orders};
use blixard_core::state::{Absence, State};
use blixard_model::command::{Command, NodeInfo, VolumeDirectory};
use blixard_model::migration::Mobility;
use blixard_model::replication::CopyReport;
use blixard_model::types::{ClusterEpoch, Failover, Hypervisor, Level, Nonce, Resources};
use blixard_model::unit::{Observed, ObservedVm, UnitChange, UnitPhase, Volumes};
use blixard_testkit::fixture;

use super::guest::{Process, Stage};
use super::host::{Host, Part};
use super::migration::Hold;
use super::mutations::Mutation;
use super::world::{DB, World};

impl World {
    pub fn run_agent(&mut self, host: usize) {
        let node = self.hosts[host].id;
        if !self.hosts[host].reaches_cluster() || self.state.is_removed(node) {
            return;
        }
        if self.state.absent().get(&node) == Some(&Absence::Away) {
            self.log.push_back(Command::Rejoin { host: fixture::lan_host(node), was_in: ClusterEpoch::FIRST });
            return self.commit_all();
        }
        self.update_view(host);
        self.send_reports(host);
        if self.log.iter().any(|command| command.required_sender() == Some(node)) {
            return;
        }
        if let Some(command) = self.registration(host) {
            return self.log.push_back(command);
        }
        if !self.hosts[host].has(Part::Disk) && self.mutation != Mutation::StaysOnFailedDisk {
            let view = self.hosts[host].view.as_ref().expect("the agent has taken a read barrier");
            self.log.extend(view.leave_failed_disk(node, &DB));
        }
        if std::mem::take(&mut self.hosts[host].is_dirty) {
            let view = self.hosts[host].view.clone().expect("the agent has taken a read barrier");
            self.reconcile(host, &view);
        }
    }

    /// Receives one of the pending assignments, skips those before it, and writes the relay's orders.
    fn update_view(&mut self, host: usize) {
        let pending = self.hosts[host].assignments.len();
        let assignment = if self.hosts[host].view.is_none() {
            self.state.assignment(self.hosts[host].id, self.applied)
        } else if pending == 0 || self.fails(20) {
            return;
        } else {
            let count = if self.fails(30) { 1 + self.random.index(pending) } else { pending };
            self.hosts[host].assignments.drain(..count).next_back().expect("at least one is taken")
        };
        let view = assignment.state().expect("an assignment loads");
        let order = self.mutation.change_order(&view, replication_orders(self.hosts[host].id, &view).remove(&DB));
        if order != self.hosts[host].run.order {
            self.note(|| format!("node{} has the order {order:?}", host + 1));
        }
        self.write_migration_order(host, &view);
        let host = &mut self.hosts[host];
        host.run.order = order;
        host.view = Some(Rc::new(view));
        host.is_dirty = true;
    }

    fn send_reports(&mut self, host: usize) {
        let node = self.hosts[host].id;
        let run = &self.hosts[host].run;
        let copy = run.report.clone().filter(|(_, report)| *report != CopyReport::Sealed || run.migration.is_none());
        let copy = copy.map(|(attempt, report)| Command::ReportCopy { node, instance: DB.clone(), attempt, report });
        let migration = run.migration_report.clone().and_then(|(attempt, report)| {
            let is_awaited = run.migration.as_ref()?.awaits(attempt, &report);
            is_awaited.then(|| Command::ReportMigration { node, instance: DB.clone(), attempt, report })
        });
        for command in copy.into_iter().chain(migration) {
            if !self.reports.contains(&command) && !self.log.contains(&command) {
                self.reports.push(command);
            }
        }
    }

    /// Returns the command that registers the host or arms its fence, if either is due.
    fn registration(&mut self, host: usize) -> Option<Command> {
        let host = &mut self.hosts[host];
        let node = host.id;
        let boot = host.boot();
        let nonce = Nonce([host.nonce; 16]);
        let member = &self.state.nodes()[&node];
        if member.boot != Some(boot) || !self.state.is_alive(node) {
            let resources = Resources { cpus: host.cpus, memory_mib: 4096, disk_mib: 4096 };
            let info = NodeInfo {
                hypervisors: Hypervisor::ALL.to_vec(),
                fence: Level::NEWEST,
                relay: Some(format!("10.0.1.{node}:7424").parse().unwrap()),
                ..NodeInfo::new(resources, "x86_64-linux")
            };
            return Some(fixture::register(node, fixture::lan_host(node), info, boot));
        }
        member.lease.arming().is_none_or(|arming| arming.nonce != nonce).then(|| {
            host.lose_lease();
            Command::Arm { node, expected: member.lease.epoch, nonce: Nonce([host.nonce; 16]), machine: None }
        })
    }

    pub fn found_on(&self, host: usize) -> Option<VolumeDirectory> {
        self.hosts[host].directory.map(|directory| VolumeDirectory {
            name: DB.to_string(),
            since: directory.since,
            size_mib: self.spec.disk_mib,
            ..VolumeDirectory::default()
        })
    }

    fn reconcile(&mut self, host: usize, view: &State) {
        let node = self.hosts[host].id;
        let attempts = KnownAttempts::default();
        let is_examined = self.migrations.is_enabled && self.hosts[host].run.units.contains_key(&DB);
        let observed = Observed {
            armed: Some(self.state.nodes()[&node].lease.epoch),
            mobility: is_examined.then(|| (DB.clone(), Mobility::NamedCpu)).into_iter().collect(),
            ..observe(&self.hosts[host])
        };
        let found = self.found_on(host);
        let mut actions = reconcile::reconcile(node, view, &observed, &attempts);
        actions.extend(reconcile::set_aside(node, view, &observed, found.as_slice()));
        self.migrations.mutation.change_actions(&self.hosts[host], view, &mut actions);
        self.log.extend(reconcile::report_reception(node, view, &observed, &attempts));
        let is_hasty = self.mutation == Mutation::IgnoresNewerVolumes && !view.absent().is_empty();
        let reported = if is_hasty { view.directories_on(node) } else { found.as_slice() };
        self.log.extend(reconcile::report_volumes(node, view, reported));
        if reconcile::should_report_return(node, view, &actions, reported) {
            self.log.push_back(Command::ReturnNode { node });
        }
        let (vms, tasks) = reconcile::report(node, view, &observed, &attempts);
        if !vms.is_empty() {
            self.log.push_back(Command::Report { node, vms, tasks });
        }
        for action in actions {
            self.perform(host, action.change);
        }
    }

    fn perform(&mut self, host: usize, change: UnitChange) {
        let id = self.next_serial();
        let host = &mut self.hosts[host];
        host.is_dirty = true;
        match change {
            UnitChange::DiscardVm(_, attempt) if host.run.hold.as_ref().map(Hold::attempt) != Some(attempt) => {}
            UnitChange::StopVm(_) if self.stops_gracefully && host.runs_guest() && host.run.writer.is_some() => {}
            UnitChange::StopVm(instance) | UnitChange::DiscardVm(instance, _) => {
                if instance == *DB {
                    let fenced = host.run.units.get(&DB).filter(|unit| unit.failover == Failover::Automatic);
                    host.run.stopped = host.run.stopped.max(fenced.map(|unit| unit.generation));
                    host.run.hold = None;
                }
                host.stop_unit(&instance);
            }
            UnitChange::StartVm(unit, ..) | UnitChange::ReceiveVm(unit, ..)
                if unit.instance == *DB
                    && unit.failover == Failover::Automatic
                    && Some(unit.generation) <= host.run.stopped => {}
            UnitChange::ReceiveVm(unit, _, incoming) => {
                if incoming.has_copy {
                    host.set_directory_aside();
                }
                let volumes = Volumes { since: unit.generation, exist: true };
                host.process.get_or_insert(Process::new(id, volumes, Stage::LaunchingTarget));
                host.run.hold = Some(Hold::Incoming(incoming));
                host.run.units.insert(DB.clone(), unit);
            }
            // A restore job has the volumes.
            UnitChange::StartVm(unit, ..) if unit.instance == *DB && host.process.is_some() => {}
            UnitChange::StartVm(unit, _, volumes) if unit.instance == *DB => {
                let stage = Stage::Launching { may_diverge: false };
                host.process = Some(Process::new(id, volumes.unwrap_or_default(), stage));
                host.run.units.insert(DB.clone(), unit);
            }
            UnitChange::StartVm(unit, ..) | UnitChange::UpdateVm(unit, _) => {
                host.run.units.insert(unit.instance.clone(), unit);
            }
            UnitChange::SetAside(..) if host.process.is_none() => host.set_directory_aside(),
            _ => {}
        }
    }
}

fn observe(host: &Host) -> Observed {
    let vms = host.run.units.iter().map(|(id, unit)| {
        let phase = match host.process.as_ref().map(|process| &process.stage) {
            _ if *id != *DB => UnitPhase::Running,
            Some(Stage::Running(_) | Stage::Held { .. } | Stage::Waiting { .. }) => UnitPhase::Running,
            Some(_) => UnitPhase::Starting,
            None => UnitPhase::Inactive,
        };
        (id.clone(), ObservedVm { phase, installed: Some(unit.clone()), restarts: 0, last_exit: None })
    });
    let mut observed = Observed { vms: vms.collect(), ..Observed::default() };
    if host.is_suspended() && host.process.is_some() {
        observed.suspended.insert(DB.clone());
    }
    if let Some(hold) = &host.run.hold {
        observed.holds.insert(DB.clone(), hold.attempt());
        let unloaded = ObservedVm { phase: UnitPhase::Inactive, installed: None, restarts: 0, last_exit: None };
        observed.vms.entry(DB.clone()).or_insert(unloaded);
    }
    observed
}
