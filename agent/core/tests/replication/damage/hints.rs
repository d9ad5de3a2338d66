//! An operator who does what `blixard status` suggests for an instance whose volumes are missing.

use blixard_model::command::Command;

use crate::disk::{BLOCKS, Directory, Image};
use crate::host::Part;
use crate::mutations::Mutation;
use crate::world::{DB, World, index_of};

impl World {
    pub(super) fn has_missing_volumes(&self) -> bool {
        let Some((node, volumes)) = self.state.volumes_on(&DB).zip(self.state.volumes_of(&DB)) else { return false };
        let directory = self.hosts[index_of(node)].directory;
        volumes.exist && directory.is_none_or(|directory| directory.since != volumes.since || directory.is_missing)
    }

    /// Takes the next step of the hint, which tries a current copy, an older one and a backup, in this order.
    pub(super) fn follow_hint(&mut self) {
        self.commit_all();
        if !self.has_missing_volumes() {
            return;
        }

        let Some(instance) = self.state.instances().get(&DB) else { return };
        let primary = instance.volumes_on().expect("the instance has volumes");
        let host = &self.hosts[index_of(primary)];
        let is_installing = |attempt| host.copy.is_some_and(|copy| copy.record.is_sealed(attempt) && !copy.is_damaged);
        if !self.state.absent().is_empty() || instance.incoming_copy().is_some_and(is_installing) {
            return;
        }
        let name = DB.vm.clone();
        let abandon = Command::Move { instance: DB.clone(), to: primary, abandon_volumes: true, force: false };
        let command = match self.state.failover_standby(&DB).copied() {
            // The promoted copy is lost, and nothing can move before it is installed.
            _ if instance.incoming_copy().is_some() => abandon,
            Some(standby) if standby.handover.is_some() && standby.copy.is_current() => return,
            Some(standby) if standby.copy.is_current() && self.mutation == Mutation::HintAbandonsFirst => {
                self.checker.survival.has_bad_advice = true;
                abandon
            }
            Some(standby) if standby.copy.is_current() => {
                Command::MoveVolumes { instance: DB.clone(), to: standby.node, force: true, bandwidth_mib: None }
            }
            _ if instance.placement.is_some() => Command::SetVmRunning { name, running: false },
            standby => match standby.and_then(|standby| standby.complete_at) {
                Some(complete_at) => Command::AcceptCopy { instance: DB.clone(), complete_at },
                None => return self.restore_missing_volumes(index_of(primary)),
            },
        };
        let stops = matches!(command, Command::SetVmRunning { .. });
        self.note(|| "the operator follows a hint".to_owned());
        self.checker.counts.hints += 1;
        self.log.push_back(command);
        self.commit_all();
        if stops {
            // `--restart` and the operator both wait for the stop.
            for _ in 0..20 {
                self.run_round();
            }
            if self.state.instances().get(&DB).is_some_and(|instance| instance.placement.is_none()) {
                self.follow_hint();
            }
        }
    }

    fn restore_missing_volumes(&mut self, host: usize) {
        let own = &self.hosts[host];
        let is_ready = own.reaches_cluster() && own.has(Part::Disk) && own.assignments.is_empty() && own.view.is_some();
        // Like any restore, this one first ends the guarantees of the relay.
        if !is_ready || own.process.is_some() || !self.diverge(host) {
            return;
        }
        let number = self.next_serial();
        let since = self.state.volumes_of(&DB).expect("the instance has volumes").since;
        self.note(|| format!("node{} restores missing volumes from a backup: {number}", host + 1));
        self.hosts[host].set_directory_aside();
        self.hosts[host].directory = Some(Directory::new(since, Image::filled([number; BLOCKS]), number));
        self.hosts[host].stamp += 1;
        self.checker.survival.announce_loss();
        self.begin_version([number; BLOCKS]);
    }
}
