//! The processes that change an instance's volumes: the launcher, the hypervisor with its guest, and a restore job.

use blixard_model::replication::{Fate, Guard, ReplicationOrder};
use blixard_model::types::{Hypervisor, NodeId, StorePath};
use blixard_model::unit::Volumes;

use super::disk::{BLOCKS, Directory, Expected, Image};
use super::host::Part;
use super::mutations::Mutation;
use super::network::Request;
use super::primary::Primary;
use super::world::{DB, World};

const MAX_WRITES_IN_FLIGHT: usize = 2;

#[derive(Clone, Debug)]
pub struct Process {
    /// A launcher keeps its ID when it becomes the hypervisor.
    pub id: u32,
    pub volumes: Volumes,
    pub stage: Stage,
    /// See [`Host::uses_copy`](super::host::Host::uses_copy).
    pub uses_copy: bool,
}

#[derive(Clone, Debug)]
pub enum Stage {
    Launching {
        may_diverge: bool,
    },
    /// A hypervisor that has started paused, and that only the relay resumes.
    Held {
        is_mirrored: bool,
    },
    /// The first launcher of a migration's target.
    LaunchingTarget,
    /// A hypervisor without a guest. It can receive only one stream.
    Waiting {
        has_begun: bool,
    },
    Running(WritingGuest),
    Restoring {
        may_diverge: bool,
    },
}

#[derive(Clone, Debug)]
pub struct WritingGuest {
    pub memory: Memory,
    pub booted: StorePath,
    pub state: RunState,
    pub expected: Expected,
    /// The writes in flight, oldest first.
    pub writes: Vec<Write>,
    /// Whether the hypervisor passes writes to the relay. Otherwise it acknowledges them whatever the guard says.
    pub is_mirrored: bool,
}

/// Identifies the contents of a guest's memory.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Memory {
    pub boot: u32,
    pub steps: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RunState {
    Running,
    /// Paused for the end of a migration's stream, until its writes have completed.
    Draining,
    Sent,
    Arrived,
}

#[derive(Clone, Debug)]
pub struct Write {
    pub block: usize,
    pub number: u32,
    /// The standbys that have the write.
    pub confirmed_by: Vec<NodeId>,
}

impl Process {
    pub fn new(id: u32, volumes: Volumes, stage: Stage) -> Self {
        Self { id, volumes, stage, uses_copy: false }
    }

    pub fn is_of_unit(&self) -> bool {
        !matches!(self.stage, Stage::Restoring { .. })
    }

    pub fn guest(&mut self) -> Option<&mut WritingGuest> {
        if let Stage::Running(guest) = &mut self.stage { Some(guest) } else { None }
    }
}

impl World {
    pub fn can_mirror(&self) -> bool {
        self.spec.hypervisor == Hypervisor::Qemu
    }

    pub fn run_process(&mut self, host: usize) {
        let own = &self.hosts[host];
        if own.is_suspended() {
            return;
        }

        let Some(process) = &own.process else { return };
        let volumes = process.volumes;
        let is_missing =
            self.hosts[host].directory.is_some_and(|found| found.is_missing && found.since == volumes.since);
        let is_asking = matches!(process.stage, Stage::Launching { may_diverge: false }) && !is_missing;
        let starts_paused = is_asking && self.hosts[host].can_use_disk() && self.may_start_paused(host);
        match self.hosts[host].process.as_ref().expect("the process is running").stage {
            _ if !self.hosts[host].can_use_disk() => {}
            Stage::Launching { .. } if is_missing => {}
            Stage::LaunchingTarget => self.launch_target(host),
            Stage::Launching { may_diverge: false } if self.refuses_start(host) => self.exit(host),
            Stage::Launching { may_diverge: false } if starts_paused => {
                // The hypervisor may reject its arguments.
                if self.fails(10) { self.exit(host) } else { self.set_stage(host, Stage::Held { is_mirrored: false }) }
            }
            Stage::Launching { may_diverge: false } => {
                let may_diverge = self.mutation == Mutation::SkipsStartGate || self.diverge(host);
                self.set_stage(host, Stage::Launching { may_diverge });
            }
            Stage::Restoring { may_diverge: false } => {
                let may_diverge = self.diverge(host);
                self.set_stage(host, Stage::Restoring { may_diverge });
            }
            Stage::Launching { .. } => self.start_guest(host, volumes),
            Stage::Restoring { .. } => self.restore(host),
            Stage::Running(WritingGuest { state: RunState::Running, .. }) => {
                self.execute(host);
                let is_stopping = self.stops_gracefully && self.state.running_placement(&DB).is_none();
                if self.random.percent(50) && !is_stopping {
                    self.issue_write(host);
                } else {
                    self.acknowledge_write(host);
                }
            }
            Stage::Running(WritingGuest { state: RunState::Draining, .. }) if self.is_sending(host) => {
                self.acknowledge_write(host);
            }
            // The hypervisor resumes the guest by itself when the stream fails.
            Stage::Running(WritingGuest { state: RunState::Draining, .. }) => self.resume_guest(host),
            Stage::Held { .. } | Stage::Waiting { .. } | Stage::Running(_) => {}
        }
    }

    pub fn has_volumes(&self) -> bool {
        self.spec.disk_mib > 0
    }

    /// Ends a process, and leaves its unit installed.
    pub fn exit(&mut self, host: usize) {
        self.hosts[host].process = None;
        self.hosts[host].is_dirty = true;
    }

    pub fn set_stage(&mut self, host: usize, stage: Stage) {
        self.hosts[host].process.as_mut().expect("the process is running").stage = stage;
    }

    /// Asks the relay for a paused start. Some runners and relays do not support that.
    fn may_start_paused(&mut self, host: usize) -> bool {
        let own = &self.hosts[host];
        let is_intact = own.directory.is_some_and(|directory| !directory.is_shortened);
        let is_supported = self.can_mirror() && own.has(Part::Relay) && is_intact;
        is_supported && !self.fails(50) && self.read_primary_order(host).is_some()
    }

    /// Lets the relay mirror a hypervisor that has started paused, and then resume it.
    pub fn serve_held_guest(&mut self, host: usize) {
        let Some(&Process { volumes, stage: Stage::Held { is_mirrored }, .. }) = self.hosts[host].process.as_ref()
        else {
            return;
        };
        let is_hasty = self.mutation == Mutation::ResumesBeforeMirror;
        let primaries = &self.hosts[host].relay.primaries;
        if !is_mirrored && !is_hasty && !primaries.is_empty() {
            let is_shortened = self.hosts[host].directory.is_some_and(|directory| directory.is_shortened);
            let trusts_guarantee = self.mutation == Mutation::ResumesAfterCrash;
            self.end_guarantees(host, |primary| {
                is_shortened || !(matches!(primary.guard, Guard::Held(_)) && (primary.is_equal || trusts_guarantee))
            });
            self.set_stage(host, Stage::Held { is_mirrored: true });
        } else if primaries.iter().all(|primary| primary.guard.may_resume(is_mirrored || is_hasty)) {
            let is_mirrored = is_mirrored && !primaries.is_empty();
            self.start_guest(host, volumes);
            self.hosts[host].guest_mut().into_iter().for_each(|guest| guest.is_mirrored = is_mirrored);
        }
    }

    /// Asks the relay to end its guarantee. Returns whether the volumes may change without their copy.
    pub fn diverge(&mut self, host: usize) -> bool {
        if !matches!(self.hosts[host].run.order, Some(ReplicationOrder::Primary(_))) {
            return true;
        }
        self.hosts[host].has(Part::Relay) && self.request_divergence(host)
    }

    /// Boots the guest, which reads all blocks and flushes its disk.
    fn start_guest(&mut self, host: usize, volumes: Volumes) {
        if !self.has_volumes() {
            return self.boot_guest(host, Expected::exactly([0; BLOCKS]));
        }
        if self.hosts[host].directory.is_none_or(|directory| directory.since != volumes.since) {
            if volumes.exist {
                return;
            }
            // New volumes have new ids.
            let fork = u32::MAX - u32::try_from(self.round).unwrap();
            self.hosts[host].set_directory_aside();
            self.hosts[host].directory = Some(Directory::new(volumes.since, Image::default(), fork));
        }
        self.fork_if_shortened(host);
        let image = &mut self.hosts[host].directory.as_mut().expect("the directory was just checked").image;
        image.sync();
        let blocks = image.cache;
        self.note(|| format!("node{} starts the guest with {blocks:?}", host + 1));
        self.check_start(host, blocks);
        let expected = Expected::exactly(blocks);
        self.boot_guest(host, expected);
        self.hosts[host].stamp += 1;
        self.expect(host, expected);
    }

    pub fn boot_guest(&mut self, host: usize, expected: Expected) {
        let memory = self.record_boot(host);
        let booted = self.hosts[host].run.units[&DB].runner.clone();
        let state = RunState::Running;
        let writes = Vec::new();
        self.set_stage(
            host,
            Stage::Running(WritingGuest { memory, booted, state, expected, writes, is_mirrored: false }),
        );
        self.hosts[host].is_dirty = true;
    }

    /// Replaces all blocks of a stopped instance, unless it has moved away.
    fn restore(&mut self, host: usize) {
        let number = self.next_serial();
        let node = self.hosts[host].id;
        let own = &mut self.hosts[host];
        own.process = None;
        let is_kept = own.view.as_ref().is_some_and(|view| {
            view.directories_on(node).iter().all(|directory| directory.fate == Fate::Kept && !directory.abandoned)
        });
        if is_kept && let Some(previous) = own.directory {
            own.set_directory_aside();
            let fork = if previous.is_shortened { number } else { previous.fork };
            own.directory = Some(Directory::new(previous.since, Image::filled([number; BLOCKS]), fork));
            own.stamp += 1;
            self.checker.survival.announce_loss();
            if self.checker.has_damage {
                self.begin_version([number; BLOCKS]);
            }
            self.note(|| format!("node{node} restores a backup: {number}"));
            self.checker.counts.restores += 1;
            self.expect(host, Expected::exactly([number; BLOCKS]));
        }
    }

    fn issue_write(&mut self, host: usize) {
        let block = self.random.index(BLOCKS);
        let number = self.next_serial();
        let own = &mut self.hosts[host];
        let open = own.relay.primaries.iter().filter_map(|primary| primary.open_connection(self.mutation));
        let connections: Vec<_> = open.collect();
        let Some((guest, image)) = own.guest_and_image() else { return };
        if guest.writes.len() == MAX_WRITES_IN_FLIGHT || guest.writes.iter().any(|write| write.block == block) {
            return;
        }
        image.cache[block] = number;
        guest.expected.issued[block] = number;
        guest.writes.push(Write { block, number, confirmed_by: Vec::new() });
        if guest.is_mirrored {
            for connection in connections {
                self.network.send(connection, Request::Write(block, number));
            }
        }
        let expected = guest.expected;
        own.run.writer = own.process.as_ref().map(|process| process.id);
        self.expect(host, expected);
    }

    fn acknowledge_write(&mut self, host: usize) {
        let index = self.random.index(MAX_WRITES_IN_FLIGHT);
        let ignores_guard = self.mutation == Mutation::IgnoresGuard;
        let own = &mut self.hosts[host];
        let Some(guest) = own.guest() else { return };
        let Some(write) = guest.writes.get(index) else { return };
        let is_settled = |primary: &Primary| {
            let is_alone = primary.open_connection(self.mutation).is_none();
            write.confirmed_by.contains(&primary.standby)
                || (is_alone && (ignores_guard || self.mutation.may_diverge(primary.guard)))
        };
        let primaries = &own.relay.primaries;
        let is_done = match primaries.last() {
            Some(successor) if self.mutation == Mutation::NeglectsPreviousStandby => is_settled(successor),
            Some(_) => primaries.iter().all(is_settled),
            None => false,
        };
        if guest.is_mirrored && !is_done {
            return;
        }
        let block = write.block;
        let number = write.number;
        let Some((guest, image)) = own.guest_and_image() else { return };
        // The block may have been damaged since the write.
        image.disk[block] = image.cache[block];
        guest.writes.remove(index);
        guest.expected.acknowledged[block] = number;
        let expected = guest.expected;
        if guest.writes.is_empty() {
            own.run.writer = None;
        }
        self.checker.counts.writes += 1;
        self.expect(host, expected);
    }
}
