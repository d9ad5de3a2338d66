//! Three hosts with one instance, and a stand-in for their agents, which turns reports into orders while a test waits.

use std::fs;
use std::io::Read as _;
use std::num::NonZeroU32;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use blixard_cluster::pki::{Authority, generate_cluster_id};
use blixard_host::relay::{diverge, start, verify};
use blixard_host::runner::script::qemu::StartMode;
use blixard_model::migration;
use blixard_model::replication::{CopyMode, CopyReport, CopyState, PrimaryOrder, ReplicationOrder, StandbyOrder};
use blixard_model::types::{Attempt, Generation, NodeId, Timestamp};
use blixard_relay::qemu::Activity;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::guest::Change;
use crate::host::{Host, Images, edit};
use crate::network::Network;
use crate::{DATA, MIB, instance, pattern};

pub const TIMEOUT: Duration = Duration::from_secs(60);
/// The interval at which conditions that no relay announces are checked.
pub const POLL_INTERVAL: Timespec = Timespec { tv_sec: 0, tv_nsec: 10_000_000 };

/// What the cluster records about the instance. Hosts are given by their index.
#[derive(Debug)]
pub struct Record {
    pub primary: usize,
    pub standby: Option<usize>,
    pub attempt: Attempt,
    pub copy: CopyState,
    pub mode: CopyMode,
    pub complete_at: Option<Timestamp>,
    pub since: Generation,
    pub is_placed: bool,
    pub bandwidth_mib: Option<NonZeroU32>,
    /// Why the move has failed.
    pub failure: Option<String>,
    is_installing: bool,
    pub is_faulty: bool,
    continues: Option<Attempt>,
    /// The standby that is being replaced, and its attempt.
    pub previous: Option<(usize, Attempt)>,
    /// How often a copy that was current has gone out of sync.
    pub lapses: u32,
    /// The previous primary, and the generation of its volumes.
    superseded: Option<(usize, Generation)>,
}

#[expect(clippy::struct_excessive_bools, reason = "tests switch them independently")]
pub struct Cluster {
    pub hosts: [Host; 3],
    /// The way to each host's relay.
    networks: [Network; 3],
    pub authority: Authority,
    pub record: Record,
    pub has_quorum: bool,
    pub is_standby_draining: bool,
    /// Whether a user is moving the instance to its replica.
    pub is_moving: bool,
    /// The primary's order for a live migration.
    pub migration: Option<migration::MigrationOrder>,
    is_choosing_standby: bool,
}

impl Cluster {
    /// Returns a cluster in which the first host has `mib` of data, and the second is about to become the standby.
    pub fn new(mode: CopyMode, mib: u64) -> Self {
        let authority = Authority::create(generate_cluster_id()).unwrap();
        let mut hosts = [1, 2, 3].map(|node| Host::new(authority.identify(NodeId(node)).unwrap()));
        let since = Generation(1);
        fs::create_dir(hosts[0].volume("")).unwrap();
        edit(&hosts[0].volume(DATA), 0, &pattern(0, mib * MIB));
        hosts[0].volumes.update_note("db-0", |note| note.since = since).unwrap();
        hosts.iter_mut().for_each(Host::start_relay);
        let record = Record {
            primary: 0,
            standby: Some(1),
            attempt: Attempt(1),
            copy: CopyState::OutOfSync,
            mode,
            complete_at: None,
            since,
            is_placed: false,
            bandwidth_mib: None,
            failure: None,
            is_installing: false,
            is_faulty: false,
            continues: None,
            previous: None,
            lapses: 0,
            superseded: None,
        };
        let networks = hosts.each_ref().map(|host| Network::to(host.address));
        Self {
            hosts,
            networks,
            authority,
            record,
            has_quorum: true,
            is_standby_draining: false,
            is_moving: false,
            migration: None,
            is_choosing_standby: false,
        }
    }

    /// Returns a cluster whose guest runs, with a replica that is in sync.
    pub fn replicated(mib: u64) -> Self {
        let mut cluster = Self::new(CopyMode::Replica, mib);
        cluster.start_guest();
        cluster.wait_for_copy(CopyState::InSync);
        cluster
    }

    pub fn primary(&self) -> &Host {
        &self.hosts[self.record.primary]
    }

    pub fn standby(&self) -> &Host {
        &self.hosts[self.record.standby.unwrap()]
    }

    pub fn network(&self) -> &Network {
        &self.networks[self.record.standby.unwrap()]
    }

    pub fn volumes(&self) -> Images {
        Images::of(&self.primary().volume(""))
    }

    pub fn copy(&self) -> Images {
        Images::of(&self.standby().copy(""))
    }

    #[track_caller]
    pub fn assert_equal(&self) {
        assert_eq!(self.copy(), self.volumes());
    }

    fn order_of(&self, host: usize) -> Option<ReplicationOrder> {
        let Record { attempt, copy, since, previous, .. } = self.record;
        let base = self.record.superseded.filter(|(previous, _)| *previous == host).map(|(_, since)| since);
        match (self.record.standby, previous) {
            _ if self.record.is_installing => {
                (host == self.record.primary).then_some(ReplicationOrder::Install { attempt, since })
            }
            (Some(standby), None) if host == self.record.primary => {
                Some(ReplicationOrder::Primary(self.primary_order(standby, attempt, copy)))
            }
            (Some(standby), Some((previous, earlier))) if host == self.record.primary => {
                let successor = Some(Box::new(self.primary_order(standby, attempt, copy)));
                Some(ReplicationOrder::Primary(PrimaryOrder {
                    successor,
                    ..self.primary_order(previous, earlier, CopyState::InSync)
                }))
            }
            (Some(standby), _) if host == standby => Some(self.standby_order(attempt, copy, base)),
            (_, Some((previous, earlier))) if host == previous => {
                Some(self.standby_order(earlier, CopyState::InSync, base))
            }
            // Superseded volumes stay while they may become the base of the next copy.
            (None, _) if self.is_choosing_standby => None,
            _ => base.map(|since| ReplicationOrder::Remove { since }),
        }
    }

    fn primary_order(&self, standby: usize, attempt: Attempt, copy: CopyState) -> PrimaryOrder {
        let Record { mode, since, is_placed, is_faulty, bandwidth_mib, continues, .. } = self.record;
        PrimaryOrder {
            attempt,
            copy,
            standby: self.hosts[standby].identity.node,
            address: Some(self.networks[standby].address.to_string().parse().unwrap()),
            since,
            is_placed,
            may_fail: mode == CopyMode::Move && !copy.is_current(),
            is_faulty,
            bandwidth_mib,
            continues,
            is_standby_draining: self.is_standby_draining,
            awaits_seal: self.is_moving && !is_placed && copy == CopyState::InSync,
            successor: None,
        }
    }

    fn standby_order(&self, attempt: Attempt, copy: CopyState, base: Option<Generation>) -> ReplicationOrder {
        let Record { mode, complete_at, is_placed, continues, .. } = self.record;
        let primary = self.primary().identity.node;
        ReplicationOrder::Standby(StandbyOrder {
            attempt,
            copy,
            mode,
            primary,
            is_stopped: !is_placed,
            complete_at,
            base,
            continues,
        })
    }

    fn apply(&mut self, host: usize, report: CopyReport) {
        let record = &mut self.record;
        let is_behind = matches!(record.copy, CopyState::OutOfSync | CopyState::Precopied);
        let is_primary = host == record.primary;
        let is_standby = Some(host) == record.standby;
        match report {
            CopyReport::Installed if is_primary => record.is_installing = false,
            CopyReport::InSync if is_primary && is_behind => {
                record.copy = CopyState::InSync;
                record.complete_at = None;
                record.is_faulty = false;
                record.previous = None;
            }
            CopyReport::Faulty(is_faulty) if is_primary && is_behind => record.is_faulty = is_faulty,
            CopyReport::Precopied if is_primary && is_behind => record.copy = CopyState::Precopied,
            CopyReport::Failed(why) if is_primary && is_behind => (record.failure, record.standby) = (Some(why), None),
            CopyReport::Sealed if is_standby && !is_behind => record.copy = CopyState::Sealed,
            CopyReport::Holds(complete_at) if is_standby && is_behind => record.complete_at = complete_at,
            CopyReport::Reopen if is_primary => self.continue_in_sync(),
            CopyReport::Invalidate if is_primary || is_standby => self.invalidate(),
            _ => {}
        }
    }

    fn continue_in_sync(&mut self) {
        self.record.continues = Some(self.record.attempt);
        self.record.attempt.0 += 1;
        self.record.copy = CopyState::InSync;
    }

    /// Makes `host` the standby, and keeps the previous one until the new copy is in sync.
    pub fn replace_standby(&mut self, host: usize) {
        self.record.previous = self.record.standby.replace(host).zip(Some(self.record.attempt));
        self.record.attempt.0 += 1;
        self.record.copy = CopyState::OutOfSync;
    }

    pub fn invalidate(&mut self) {
        self.record.lapses += u32::from(self.record.copy.is_current());
        self.record.continues = None;
        self.record.attempt = Attempt(self.record.attempt.0 + 1);
        self.record.copy = CopyState::OutOfSync;
    }

    pub fn send_orders(&mut self) {
        for host in 0..self.hosts.len() {
            let order = self.order_of(host);
            let migration = if host == self.record.primary { self.migration.clone() } else { None };
            self.hosts[host].write_orders(order, migration);
        }
    }

    /// Acts as the agents until `condition` holds.
    #[track_caller]
    pub fn wait_for(&mut self, condition: impl FnMut(&Self) -> bool) {
        self.wait_until(condition);
        self.send_orders();
    }

    /// Like [`Self::wait_for`], but does not send the orders that follow from the last report.
    #[track_caller]
    fn wait_until(&mut self, mut condition: impl FnMut(&Self) -> bool) {
        let began = Instant::now();
        self.send_orders();
        while !condition(self) {
            self.send_orders();
            let statuses = || self.hosts.each_ref().map(Host::status);
            assert!(began.elapsed() < TIMEOUT, "timed out with {:?} and {:?}", self.record, statuses());
            let watchers = || self.hosts.iter().filter_map(|host| host.watcher.as_ref());
            let mut fds: Vec<_> = watchers().map(|watcher| PollFd::new(watcher, PollFlags::IN)).collect();
            _ = poll(&mut fds, Some(&POLL_INTERVAL));
            watchers().for_each(|mut watcher| _ = watcher.read(&mut [0; 256]));
            for (host, status) in statuses().into_iter().enumerate() {
                match status.report {
                    Some((attempt, report)) if self.has_quorum && attempt == self.record.attempt => {
                        self.apply(host, if status.may_reopen { CopyReport::Reopen } else { report });
                    }
                    Some((attempt, CopyReport::Invalidate)) if self.has_quorum => {
                        let dropped = self.record.previous.take_if(|(_, earlier)| *earlier == attempt);
                        self.record.lapses += u32::from(dropped.is_some());
                    }
                    _ => {}
                }
            }
        }
    }

    #[track_caller]
    pub fn wait_for_copy(&mut self, copy: CopyState) {
        self.wait_for(|cluster| cluster.record.copy == copy);
    }

    /// Waits until an attempt after the current one is in sync.
    #[track_caller]
    pub fn wait_for_resync(&mut self) {
        let before = self.record.attempt;
        self.wait_for(|cluster| cluster.record.attempt != before && cluster.record.copy == CopyState::InSync);
    }

    #[track_caller]
    pub fn join<T>(&mut self, thread: JoinHandle<T>) -> T {
        self.wait_for(|_| thread.is_finished());
        thread.join().unwrap()
    }

    /// Places the instance, and asks the relay as the launcher does.
    pub fn launch(&mut self) {
        self.record.is_placed = true;
        if self.record.copy == CopyState::Sealed {
            self.invalidate();
        }
        self.send_orders();
        self.primary().guest.set_activity(Activity::Other);
        let run_dir = self.primary().run_dir.clone();
        self.join(thread::spawn(move || diverge(&run_dir, &instance()))).unwrap();
    }

    /// Places the instance, and asks the relay as the launcher of a QEMU that can start paused does.
    pub fn launch_paused(&mut self) -> StartMode {
        self.record.is_placed = true;
        self.send_orders();
        self.primary().guest.set_activity(Activity::Other);
        self.primary().guest.qemu.machine().state = "prelaunch";
        let run_dir = self.primary().run_dir.clone();
        self.join(thread::spawn(move || start(&run_dir, &instance()))).unwrap()
    }

    pub fn start_guest(&mut self) {
        self.launch();
        self.primary().guest.boot();
    }

    /// Stops the guest, and waits until the copy is sealed.
    pub fn stop_guest(&mut self) {
        self.primary().guest.quit();
        // The response shows that the relay has seen the exit.
        let refusal = verify(&self.primary().run_dir, &instance(), |_| true).unwrap_err();
        assert!(refusal.to_string().contains("the VM is not running"), "{refusal}");
        self.record.is_placed = false;
        self.wait_for_copy(CopyState::Sealed);
    }

    pub fn begin_write(&self, offset: u64, change: Change) -> JoinHandle<bool> {
        let guest = self.primary().guest.clone();
        thread::spawn(move || guest.write(DATA, offset, &change))
    }

    #[track_caller]
    pub fn write(&mut self, offset: u64, change: Change) {
        assert!(self.join(self.begin_write(offset, change)));
    }

    /// Makes the standby the primary, and waits until it has installed its sealed copy.
    pub fn promote(&mut self) {
        self.install();
        self.invalidate();
    }

    /// Promotes the copy, and makes the former primary a standby that is in sync.
    pub fn swap_in_sync(&mut self) {
        let former = self.record.primary;
        self.install();
        self.record.standby = Some(former);
        self.continue_in_sync();
    }

    fn install(&mut self) {
        assert_eq!(self.record.copy, CopyState::Sealed);
        let record = &mut self.record;
        record.superseded = Some((record.primary, record.since));
        record.primary = record.standby.take().unwrap();
        record.since = Generation(record.since.0 + 1);
        record.is_installing = true;
        self.wait_until(|cluster| !cluster.record.is_installing);
    }

    /// Promotes the copy, and makes the former primary its standby.
    pub fn swap_roles(&mut self) {
        let former = self.record.primary;
        self.is_choosing_standby = true;
        self.promote();
        self.is_choosing_standby = false;
        self.record.standby = Some(former);
    }

    /// Stops the primary's relay, and has the standby restore and seal its last complete copy.
    #[track_caller]
    pub fn accept_older_copy(&mut self) {
        self.hosts[self.record.primary].stop_relay();
        self.record.is_placed = false;
        while self.record.copy != CopyState::Sealed {
            self.wait_for(|cluster| {
                cluster.record.complete_at.is_some() && cluster.standby().status().report.is_none()
            });
            self.record.copy = CopyState::Restoring;
            self.wait_for(|cluster| cluster.record.copy != CopyState::Restoring);
        }
    }
}
