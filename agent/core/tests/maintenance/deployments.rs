//! The operations and faults that can take a VM back: deployments that miss hosts, stale checkouts, boots of other
//! generations, every kind of rollback, and restores.

use blixard_model::command::Command;
use blixard_model::types::{Availability, Hash, InstanceId};
use blixard_testkit::random::Random;

use super::releases::{NAMES, POLICIES, Release};
use super::world::World;

const HOUR_MS: i64 = 3_600_000;

impl World {
    /// Starts one random operation, or injects one fault.
    pub fn disturb_releases(&mut self, random: &mut Random) {
        self.checker.counts.operations += 1;
        let vm = random.index(NAMES.len());
        let host = random.index(self.hosts.len());
        let name = NAMES[vm].clone();
        let node = self.hosts[host].id;
        let replica = random.index(self.declared[vm].replicas).try_into().unwrap();
        let instance = InstanceId { vm: name.clone(), replica };
        match random.below(100) {
            0..6 => self.power_off(host, random.one_of(&[10_000, 60_000, 600_000, 4_000_000]).unwrap()),
            6..11 => self.boot_other_generation(host, random),
            11..12 => self.change_leader(random.index(3)),
            12..14 => self.hosts[host].restart_agent(self.now + random.between(500, 2_500)),
            14..16 => self.jump_clock(random.one_of(&[-720 * HOUR_MS, -HOUR_MS, HOUR_MS]).unwrap()),
            16..17 => self.crash_guest(&instance),
            17..19 => self.restore_data(&instance),
            _ if !self.has_quorum() => {}
            19..23 => self.back_up(),
            23..35 => self.restore_cluster(random),
            35..38 if self.hosts[host].is_up() => {
                // A switch that changes only the host offers the same manifest again.
                let generation = self.hosts[host].system().running;
                self.switch(host, generation, random);
            }
            35..57 => {
                self.edit(vm, random);
                self.deploy(random);
            }
            57..64 => {
                // A colleague's checkout lacks the later commits.
                self.declared = self.manifests[random.index(self.manifests.len())].declared;
                if random.percent(80) {
                    self.edit(vm, random);
                }
                self.deploy(random);
            }
            64..68 => self.switch_back(&[host], random),
            68..72 => self.switch_back(&(0..self.hosts.len()).collect::<Vec<_>>(), random),
            72..75 => self.append(Command::RollBackManifest { from: String::new() }),
            75..78 => self.append(Command::AcceptManifest { node }),
            78..88 => self.append(Command::ControlRollout { vm: name, back: random.percent(50) }),
            88..92 => self.append(Command::SetVmRunning { name, running: random.percent(40) }),
            92..95 => self.request(Command::Restart { instance, force: false }),
            95..97 => self.request(Command::Move { instance, to: node, abandon_volumes: false, force: false }),
            97..99 => _ = self.drain(node),
            _ => self.set_availability(node, Availability::Active),
        }
    }

    /// Returns a release that has never been built. It behaves like the release `like`, which is below 16.
    pub fn build_release(&mut self, like: usize) -> Release {
        self.builds += 1;
        Release::built(self.builds, like)
    }

    /// Changes a VM in the operator's checkout.
    fn edit(&mut self, vm: usize, random: &mut Random) {
        match random.below(100) {
            0..70 => {
                let behaviour = if random.percent(75) { 0 } else { random.index(8) };
                let keeps_directory = random.percent(85);
                let uses_other_directory = self.declared[vm].release.uses_other_directory() == keeps_directory;
                self.declared[vm].release = self.build_release(behaviour + 8 * usize::from(uses_other_directory));
            }
            70..80 => {
                self.declared[vm].release = self.manifests[random.index(self.manifests.len())].declared[vm].release;
            }
            80..87 => self.declared[vm].policy = random.one_of(&POLICIES).unwrap(),
            87..94 => self.scale(vm, random),
            _ => self.declared[vm].priority = random.one_of(&[100, 500, 900]).unwrap(),
        }
    }

    /// Deploys the operator's checkout in one of the usual ways, often without reaching every host.
    fn deploy(&mut self, random: &mut Random) {
        let manifest = self.build_manifest();
        let method = random.below(10);
        if method == 0 {
            return self.declare();
        }
        let first = random.index(self.hosts.len());
        for host in (first..self.hosts.len()).chain(0..first) {
            if !self.hosts[host].is_up() || (host != first && random.percent(20)) {
                continue;
            }
            let generation = self.hosts[host].system().install(manifest);
            if method > 2 {
                self.switch(host, generation, random);
            } else if host == first && method == 2 {
                self.power_off(host, 10_000);
            }
        }
    }

    /// Adds the manifest of the operator's checkout to those that hosts can declare.
    pub fn build_manifest(&mut self) -> Hash {
        let manifest = self.manifest();
        self.catalogue(&manifest)
    }

    /// Runs `nixos-rebuild switch --rollback` on each of the `hosts`.
    fn switch_back(&mut self, hosts: &[usize], random: &mut Random) {
        for host in hosts.iter().copied() {
            if self.hosts[host].is_up()
                && let Some(previous) = self.hosts[host].system().running.checked_sub(1)
            {
                self.switch(host, previous, random);
            }
        }
    }

    fn switch(&mut self, host: usize, generation: usize, random: &mut Random) {
        self.note(|| format!("node{} switches to generation {generation}", host + 1));
        self.hosts[host].system().switch_to(generation);
        self.hosts[host].is_dirty = true;
        self.run_for(random.one_of(&[0, 0, 500, 8_000]).unwrap(), random);
    }

    /// Reboots a host, and selects any of its generations in the boot loader.
    fn boot_other_generation(&mut self, host: usize, random: &mut Random) {
        let system = self.hosts[host].system();
        system.default = random.index(system.generations.len());
        self.power_off(host, random.one_of(&[10_000, 60_000, 600_000]).unwrap());
    }

    /// Restores the data of an instance from a backup, unless its guest runs.
    fn restore_data(&mut self, id: &InstanceId) {
        if self.hosts.iter().all(|host| !host.guests.contains_key(id)) {
            self.note(|| format!("the data of {id} is restored"));
            self.disks.restore(id);
            self.hosts.iter_mut().for_each(|host| host.is_dirty = true);
        }
    }
}
