//! The invariants, one function each.

use blixard_core::state::State;
use blixard_model::command::{Command, Reply};
use blixard_model::fence::FenceStage;
use blixard_model::types::{BootTime, Failover, InstanceId};

use super::host::{Host, UnitName};
use super::world::{HostId, SECOND, Time};

blixard_testkit::counters! {
    /// Coverage counters for events that the runs must contain.
    pub struct Counts {
        pub boots: u64,
        pub starts: u64,
        /// Starts refused by a fence, hosts reset by their hardware watchdog, and fences that systemd considered hung.
        pub refused: u64,
        pub resets: u64,
        pub hung: u64,
        pub stops: u64,
        pub armed: u64,
        pub fenced: u64,
        pub confirmed: u64,
        pub frozen: u64,
        /// Clusters recovered from a server's data, and restored from a backup.
        pub recovered: u64,
        pub restored: u64,
        /// Graceful shutdowns: fully drained, and with units left to stop.
        pub emptied: u64,
        pub stopped: u64,
        /// Servers that detected a lost log.
        pub lost_logs: u64,
        /// Suspended instances that have resumed.
        pub resumed: u64,
        /// The times that a kernel has got the floating address.
        pub addresses: u64,
        /// Failovers during which the servers' disks stalled in turn, and reboots requested beside a hung follower.
        pub stalled_failovers: u64,
        pub hung_followers: u64,
    }
}

pub struct Checker {
    seed: u64,
    pub counts: Counts,
}

impl Checker {
    pub fn new(seed: u64) -> Self {
        Self { seed, counts: Counts::default() }
    }

    /// Records an entry that was applied for the first time.
    pub fn applied(&mut self, command: &Command, reply: &Reply) {
        if *reply == Reply::Done {
            self.counts.armed += u64::from(matches!(command, Command::Arm { .. }));
            self.counts.fenced += u64::from(matches!(command, Command::Fence { .. }));
            self.counts.confirmed += u64::from(matches!(command, Command::ConfirmDead { .. }));
            self.counts.frozen += u64::from(matches!(command, Command::SetFailoverFrozen { is_frozen: true }));
        }
    }

    /// Records a graceful shutdown with `units` units left.
    pub fn record_shutdown(&mut self, units: usize) {
        self.counts.emptied += u64::from(units == 0);
        self.counts.stopped += u64::from(units > 0);
    }

    pub fn no_instance_has_two_live_units(
        &self,
        instance: &InstanceId,
        alive: &[HostId],
        now: Time,
        shown: impl FnOnce() -> String,
    ) {
        if alive.len() > 1 {
            let shown = shown();
            panic!("seed {}: {instance} has two live units at {} s, on {alive:?}: {shown}", self.seed, now / SECOND);
        }
    }

    /// Checks that enough of the lease remains when the fence allows a start. `at` is the time on the host's clock.
    pub fn check_start_allowed(&self, host: &Host, name: &UnitName, at: BootTime) {
        let seed = self.seed;
        // The fence may have been killed since.
        let Some(process) = &host.fence else { return };
        if let FenceStage::Armed { deadline: Some(deadline), .. } = process.fence.status().stage {
            // The response took a few milliseconds.
            let left = at.until(deadline);
            assert!(left.as_millis() > 990, "seed {seed}: {} starts {left:?} before its lease ends", name.0);
        }
    }

    /// Checks that an agent does not stop a unit whose current generation is placed on its host.
    pub fn stops(&mut self, truth: &State, host: &Host, name: &UnitName) {
        self.counts.stops += 1;
        let Some(installed) = host.installed.get(&name.0) else { return };
        let Some(unit) = host.units.get(name) else { return };
        let placement = truth.instances().get(&name.0).and_then(|instance| instance.placement.as_ref());
        let is_placed = placement.is_some_and(|placement| {
            placement.node == host.node && !placement.stopping && placement.unit == *installed
        });
        let is_current = unit.generation == installed.generation && name.1 == installed.failover;
        let is_fenced = name.1 == Failover::Automatic;
        assert!(
            !(is_placed && is_current),
            "seed {}: {:?} stops {} (automatic: {is_fenced}), which is placed there",
            self.seed,
            host.id,
            name.0
        );
    }
}
