//! The operations and faults of a history.

use std::ops::Range;

use blixard_core::predict::forecast::{Drain, DrainedVolumes, Forecast, drain_plan};
use blixard_core::state::{EpochOrigin, InitialNode, Instance};
use blixard_model::command::{Command, Downtime};
use blixard_model::manifest::VmSpec;
use blixard_model::replication::{CopyContent, Guard};
use blixard_model::types::{Availability, Hypervisor, NodeId, VmName};
use blixard_model::unit::Volumes;

use super::guest::{Process, Stage};
use super::host::Part;
use super::world::{DB, World, index_of};

/// Returns a VM with one CPU, whose runner depends on `release`.
pub fn vm(release: &str) -> VmSpec {
    let runner = format!("/nix/store/{}-{release}", "a".repeat(32)).parse().unwrap();
    VmSpec { kvm: false, ..VmSpec::new(vec![runner], "x86_64-linux", Hypervisor::Qemu, 1, 256) }
}

/// A VM without volumes, which competes for capacity.
pub fn rival() -> VmName {
    "web".parse().unwrap()
}

impl World {
    /// Starts one random operation, or injects one fault. Most concern the primary or the standby.
    pub fn disturb(&mut self) {
        let primary = self.state.instances().get(&DB).and_then(Instance::volumes_on);
        let standby = self.state.standby(&DB).map(|standby| standby.node);
        let previous = self.state.previous_standby(&DB).map(|previous| previous.node);
        let any = self.hosts[self.random.index(self.hosts.len())].id;
        let node = self.random.one_of(&[primary, primary, standby, standby, previous]).flatten().unwrap_or(any);
        let host = index_of(node);
        let rounds = self.random.one_of(&[1, 4, 15, 40, 90]).unwrap();
        match self.random.below(100) {
            0..12 => self.fail(host, Part::Power, rounds),
            12..15 => [primary, standby].into_iter().flatten().for_each(|node| {
                let rounds = self.random.between(1, 60);
                self.fail(index_of(node), Part::Power, rounds);
            }),
            15..33 => {
                let parts = [Part::Agent, Part::Relay, Part::ClusterNetwork, Part::StorageNetwork, Part::Space];
                let part = self.random.one_of(&parts).unwrap();
                self.fail(host, part, rounds);
            }
            33..36 => {
                self.fail(host, Part::ClusterNetwork, rounds);
                self.fail(host, Part::StorageNetwork, rounds);
            }
            36..39 => self.break_connections(),
            39..43 => self.kill_hypervisors(0..self.hosts.len()),
            43..48 => self.give_up_on_a_host(),
            48..54 => self.accept_older_copy(),
            54..58 => self.begin_restore(),
            58..63 => self.restore_cluster(node),
            _ => self.operate(node, any),
        }
    }

    fn operate(&mut self, node: NodeId, any: NodeId) {
        let name = DB.vm.clone();
        let instance = DB.clone();
        let command = match self.random.below(100) {
            0..18 => Command::SetVmRunning { name, running: self.random.percent(60) },
            18..24 => Command::Restart { instance, force: false },
            24..44 => Command::MoveVolumes { instance, to: any, force: false, bandwidth_mib: None },
            44..54 => {
                let volumes = self.random.one_of(&[DrainedVolumes::Stay, DrainedVolumes::Move]).unwrap();
                return self.drain(node, volumes);
            }
            54..64 => return self.uncordon_all(),
            64..66 => Command::SetAvailability { node, availability: Availability::Cordoned, abandon_volumes: false },
            66..70 if self.may_remove(node) => Command::RemoveNode { node, dead: false, abandon_volumes: false },
            70..73 => Command::RemoveVm { name },
            73..75 => Command::Move { instance, to: any, abandon_volumes: true, force: false },
            75..81 => {
                let spec = VmSpec { vcpus: 2, ..vm("web") };
                Command::PutVm { name: rival(), spec, running: self.random.percent(70), must: None }
            }
            _ => return self.change_declaration(),
        };
        self.log.push_back(command);
    }

    pub fn declare(&mut self) {
        self.log.push_back(Command::PutVm { name: DB.vm.clone(), spec: self.spec.clone(), running: true, must: None });
    }

    pub fn change_declaration(&mut self) {
        match self.random.below(5) {
            0 if self.can_mirror() => self.spec.volumes.replicas = 3 - self.spec.volumes.replicas,
            1 => self.spec.volumes.sync_every_write ^= true,
            2 => self.spec.volumes.move_on_drain ^= true,
            3 => self.spec.runners = vm(&format!("db-{}", self.round)).runners,
            _ => {}
        }
        self.declare();
    }

    pub fn drain(&mut self, node: NodeId, volumes: DrainedVolumes) {
        let start = Forecast::new(self.state.clone(), self.applied, self.now());
        let down = drain_plan(&start, &Drain { volumes, ..Drain::of(node) }).map_or_default(|plan| plan.down);
        self.log.push_back(Command::SetAvailability {
            node,
            availability: Availability::Draining,
            abandon_volumes: false,
        });
        self.log.extend((volumes == DrainedVolumes::Move).then_some(Command::DrainVolumes { node: Some(node) }));
        self.log.push_back(Command::AcceptDowntime { node: Some(node), downtime: Downtime::Vms(down) });
    }

    pub fn uncordon_all(&mut self) {
        let availability = Availability::Active;
        let abandon_volumes = false;
        let closed = self.state.nodes().iter().filter(|(_, member)| member.availability != availability);
        self.log.extend(closed.map(|(node, _)| Command::SetAvailability {
            node: *node,
            availability,
            abandon_volumes,
        }));
    }

    /// Returns whether two hosts with capacity would remain. If so, the backup no longer applies.
    fn may_remove(&mut self, node: NodeId) -> bool {
        self.commit_all();
        self.backup = None;
        let stays = |id: &NodeId| *id != node && self.hosts[index_of(*id)].cpus > 0;
        self.state.nodes().iter().filter(|(id, member)| stays(id) && !member.leaving).count() >= 2
    }

    /// Breaks the primary's connections in quick succession, so that the standby sees them in any order.
    pub fn break_connections(&mut self) {
        self.note(|| "connections break".to_owned());
        for _ in 0..6 {
            let primaries = self.hosts.iter_mut().flat_map(|host| &mut host.relay.primaries);
            // A relay prepares and completes a guarantee without looking at its connection in between.
            for primary in primaries.filter(|primary| !matches!(primary.guard, Guard::Prepared(_))) {
                primary.link = None;
            }
            (0..self.random.between(1, 2)).for_each(|_| self.run_round());
        }
    }

    pub fn kill_hypervisors(&mut self, hosts: Range<usize>) {
        let id = self.next_serial();
        self.note(|| format!("the hypervisors of the hosts {hosts:?} are killed"));
        for host in &mut self.hosts[hosts] {
            host.lose_guest();
            if let Some(process) = host.process.as_mut().filter(|process| process.is_of_unit()) {
                *process = Process::new(id, process.volumes, Stage::Launching { may_diverge: false });
                host.is_dirty = true;
            }
        }
    }

    /// Confirms a host without power as dead, or removes it.
    fn give_up_on_a_host(&mut self) {
        let Some(node) = self.hosts.iter().find(|host| !host.has(Part::Power)).map(|host| host.id) else { return };
        let abandon_volumes = self.random.percent(15);
        let command = if self.random.percent(25) && self.may_remove(node) {
            Command::RemoveNode { node, dead: true, abandon_volumes }
        } else {
            Command::ConfirmDead { node, abandon_volumes }
        };
        self.log.extend([Command::SetNodeAlive { node, alive: false }, command]);
        self.commit_all();
    }

    /// Cuts the standby off, and waits until the following resync is under way.
    pub fn provoke_resync(&mut self) {
        let Some(host) = self.state.standby(&DB).map(|standby| index_of(standby.node)) else { return };
        self.fail(host, Part::StorageNetwork, 30);
        for _ in 0..60 {
            if self.hosts[host].copy.is_some_and(|copy| copy.record.content == CopyContent::Partial) {
                break;
            }
            self.run_round();
        }
        (0..self.random.below(8)).for_each(|_| self.run_round());
    }

    /// Accepts the standby's last complete copy, after a stop if the instance is placed.
    fn accept_older_copy(&mut self) {
        if self.state.has_current_copy(&DB) {
            self.provoke_resync();
        }
        let Some(complete_at) = self.state.standby(&DB).and_then(|standby| standby.complete_at) else { return };
        if let Some(placement) = &self.state.instances()[&DB].placement {
            let node = placement.node;
            self.fail(index_of(node), Part::Power, 40);
            self.log.push_back(Command::SetNodeAlive { node, alive: false });
            self.log.push_back(Command::ConfirmDead { node, abandon_volumes: false });
            self.commit_all();
        }
        self.log.push_back(Command::AcceptCopy { instance: DB.clone(), complete_at });
    }

    fn begin_restore(&mut self) {
        let stopped = self.state.instances().get(&DB).filter(|instance| instance.placement.is_none());
        let Some(node) = stopped.filter(|one| one.incoming_copy().is_none()).and_then(Instance::volumes_on) else {
            return self.log.push_back(Command::SetVmRunning { name: DB.vm.clone(), running: false });
        };
        let id = self.next_serial();
        let host = &mut self.hosts[index_of(node)];
        // The agent starts the job, after a read barrier.
        if host.reaches_cluster() && host.view.is_some() && host.assignments.is_empty() && host.process.is_none() {
            let stage = Stage::Restoring { may_diverge: false };
            host.process = Some(Process::new(id, Volumes::default(), stage));
        }
    }

    /// Starts a new cluster epoch on `survivor` from the backup, or takes a backup if there is none.
    pub fn restore_cluster(&mut self, survivor: NodeId) {
        if self.state.nodes().values().any(|member| member.leaving) || self.state.is_removed(survivor) {
            return;
        }
        let Some((mut state, applied)) = self.backup.take() else {
            return self.backup = Some((self.state.clone(), self.applied));
        };
        self.note(|| format!("the cluster is restored on node{survivor} from entry {applied}"));
        let tag = self.next_serial();
        let now = self.now();
        state.begin_epoch(EpochOrigin::Restored, InitialNode::Survivor(survivor), tag, now).expect("it is a member");
        state.adopt_initial_volumes(survivor, self.found_on(index_of(survivor)).as_slice(), now);
        let before = self.copy_locations();
        self.state = state;
        self.applied = applied;
        self.check_entry(&Command::RecordAction, before);
        self.checker.counts.recoveries += 1;
        // Requests of the earlier epoch are no longer authenticated.
        self.log.clear();
        self.reports.clear();
        for host in &mut self.hosts {
            host.forget_view();
            host.lose_lease();
        }
    }
}
