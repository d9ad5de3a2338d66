//! The operations and faults of a history.

use blixard_core::predict::forecast::{Drain, DrainKind, DrainPlan, drain_plan};
use blixard_model::command::{Command, Downtime, ManifestOrigin};
use blixard_model::manifest::Manifest;
use blixard_model::types::{Availability, InstanceId, NodeId, RestartPolicy};
use blixard_testkit::random::Random;

use super::host::Stage;
use super::mutations::Mutation;
use super::releases::{Check, MAX_REPLICAS, NAMES, RELEASES, Release};
use super::world::World;

const HOUR_MS: i64 = 3_600_000;

impl World {
    /// Starts one random operation, or injects one fault.
    pub fn disturb(&mut self, random: &mut Random) {
        self.checker.counts.operations += 1;
        let vm = random.index(NAMES.len());
        let host = random.index(self.hosts.len());
        let name = NAMES[vm].clone();
        let node = self.hosts[host].id;
        let replica = random.index(self.declared[vm].replicas).try_into().unwrap();
        let instance = InstanceId { vm: name.clone(), replica };
        match random.below(100) {
            0..9 => self.power_off(host, random.one_of(&[10_000, 60_000, 600_000, 4_000_000]).unwrap()),
            9..13 => self.change_leader(random.index(3)),
            13..16 => self.hosts[host].agent_down_until = Some(self.now + random.between(500, 2_500)),
            16..21 => self.jump_clock(random.one_of(&[-720 * HOUR_MS, -HOUR_MS, -40_000, 40_000, HOUR_MS]).unwrap()),
            21..27 => self.crash_guest(&instance),
            _ if !self.has_quorum() => {}
            27..45 => self.update(vm, random),
            45..54 => self.change_settings(vm, random),
            54..65 => _ = self.drain(node),
            65..69 => self.set_availability(node, Availability::Active),
            69..71 => self.set_availability(node, Availability::Cordoned),
            71..72 if node.0 > 3 => self.remove(node),
            71..79 => _ = self.reboot(random.percent(30).then_some(node)),
            79..81 => self.append(Command::HaltReboots { why: None }),
            81..86 => self.request(Command::Restart { instance, force: random.percent(10) }),
            86..91 => self.request(Command::Move { instance, to: node, abandon_volumes: false, force: false }),
            91..97 => self.append(Command::ControlRollout { vm: name, back: random.percent(60) }),
            _ => self.append(Command::SetVmRunning { name, running: random.percent(60) }),
        }
    }

    pub fn declare(&mut self) {
        let manifest = self.manifest();
        self.catalogue(&manifest);
        self.append(Command::OfferManifest { manifest, from: ManifestOrigin::User(String::new()) });
    }

    pub fn manifest(&self) -> Manifest {
        let vms = NAMES.iter().cloned().zip(self.declared.iter().map(super::releases::Declaration::spec));
        let mut manifest = Manifest::new(vms.collect()).expect("the VMs have different runners");
        manifest.cluster.scheduling = self.policy;
        manifest.cluster.adopt = self.adopt;
        manifest.cluster.updates_per_host.0 = super::evictions::STOPS_PER_HOST;
        manifest
    }

    /// Declares another release. It may use runners that the other VM, or other replicas, still run.
    fn update(&mut self, vm: usize, random: &mut Random) {
        let own = self.declared[vm].release;
        let other = self.declared[1 - vm].release;
        let unused =
            (1..RELEASES).map(|step| (other.runners + step) % RELEASES).nth(random.index(RELEASES - 1)).unwrap();
        self.declared[vm].release = Release::new(unused);
        match random.below(100) {
            0..10 if unused != own.runners => self.declared[1 - vm].release = Release::new(own.runners),
            10..15 => (self.declared[vm].release, self.declared[1 - vm].release) = (other, own),
            15..21 => self.declared[vm].release = Release { is_shifted: !own.is_shifted, ..own },
            21..26 => self.declared[vm].release.fits = false,
            26..40 => self.scale(vm, random),
            40..48 => self.declared[vm].release = Release { check: Check::Other, ..own },
            48..60 => self.declared[vm].release = Release { check: Check::Wrong, ..own },
            _ => {}
        }
        self.declare();
    }

    pub fn scale(&mut self, vm: usize, random: &mut Random) {
        let declared = &mut self.declared[vm];
        declared.replicas = 1 + random.index(MAX_REPLICAS);
        declared.min_available = declared.min_available.filter(|least| usize::from(*least) < declared.replicas);
    }

    /// Changes a VM without changing its release.
    fn change_settings(&mut self, vm: usize, random: &mut Random) {
        match random.below(3) {
            0 => self.declared[vm].priority = random.one_of(&[100, 500, 900]).unwrap(),
            1 => self.declared[vm].restart = random.one_of(&[RestartPolicy::Always, RestartPolicy::OnFailure]).unwrap(),
            _ => self.scale(vm, random),
        }
        self.declare();
        if self.mutation == Mutation::RetriesAfterAnyChange {
            self.append(Command::ControlRollout { vm: NAMES[vm].clone(), back: false });
        }
    }

    pub fn set_availability(&mut self, node: NodeId, availability: Availability) {
        self.append(Command::SetAvailability { node, availability, abandon_volumes: false });
    }

    /// Shows the plan of an operation on `nodes`, and submits the operation with the downtime that the plan announces.
    fn submit(&mut self, kind: DrainKind, nodes: &[NodeId], command: Command) -> Option<DrainPlan> {
        let node = (!matches!(kind, DrainKind::Reboot(_))).then(|| nodes[0]);
        let plan = drain_plan(&self.forecast(), &Drain { kind, ..Drain::of(nodes[0]) }).ok()?;
        self.checker.announce(nodes, &plan.down);
        let downtime = if self.mutation == Mutation::AcceptsAnyDowntime { Downtime::All } else { plan.downtime() };
        self.append(command);
        self.append(Command::AcceptDowntime { node, downtime });
        Some(plan)
    }

    pub fn drain(&mut self, node: NodeId) -> Option<DrainPlan> {
        let command = Command::SetAvailability { node, availability: Availability::Draining, abandon_volumes: false };
        self.submit(DrainKind::Drain(node), &[node], command)
    }

    fn remove(&mut self, node: NodeId) {
        self.submit(
            DrainKind::Remove(node),
            &[node],
            Command::RemoveNode { node, dead: false, abandon_volumes: false },
        );
    }

    /// Drains a host as its shutdown does.
    pub fn begin_shutdown(&mut self, node: NodeId) {
        self.checker.announce(&[node], &NAMES.iter().cloned().collect());
        self.set_availability(node, Availability::Rebooting);
        self.append(Command::AcceptDowntime { node: Some(node), downtime: Downtime::All });
    }

    /// Starts or resumes a rolling reboot.
    pub fn reboot(&mut self, only: Option<NodeId>) -> Option<DrainPlan> {
        let all: Vec<_> = self.hosts.iter().map(|host| host.id).collect();
        let reboots = self.state.rolling_reboot();
        let current = reboots.and_then(|reboots| reboots.current);
        let is_queued = |node: &NodeId| match reboots {
            Some(reboots) => Some(*node) == current || Some(*node) == only || reboots.pending.contains(node),
            None => only.is_none_or(|only| only == *node),
        };
        let mut order: Vec<_> = all.iter().copied().filter(is_queued).collect();
        // The first host leads while it is up, and the leader reboots last.
        order.sort_by_key(|node| (Some(*node) != current, *node == all[0]));
        self.submit(DrainKind::Reboot(order), &all, Command::BeginReboots { nodes: only.into_iter().collect() })
    }

    pub fn crash_guest(&mut self, id: &InstanceId) {
        self.note(|| format!("{id} crashes"));
        for host in &mut self.hosts {
            if let Some(guest) = host.guests.get_mut(id).filter(|guest| guest.stage == Stage::Serving) {
                guest.crash(self.now);
                host.is_dirty = true;
            }
        }
    }
}
