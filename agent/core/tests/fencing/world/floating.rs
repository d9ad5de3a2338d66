//! A host's network service and its kernel, as far as they hold the floating address.

use std::collections::BTreeSet;

use blixard_model::command::Command;
use blixard_model::fence::FenceStage;
use blixard_model::service::floating::{AddressLifetime, EXPIRY_DELAY, RENEWAL_TIMEOUT_SECONDS};
use blixard_model::service::{ServiceDirectory, ServiceReport};
use blixard_model::types::{Attempt, NodeRole};

use super::{Event, HostId, MILLISECOND, SECOND, Time, World};
use crate::cluster::{self, FLOATING};
use crate::mutations::Mutation;

const RENEWAL_INTERVAL: Time = 500 * MILLISECOND;

#[derive(Default)]
pub struct Taps {
    pub paused_until: Time,
    /// As the agent has written it.
    pub directory: ServiceDirectory,
    /// The agent cannot write it before this time.
    pub directory_stuck_until: Time,
    /// When the kernel removes the address.
    pub held_until: Time,
    released: BTreeSet<Attempt>,
}

impl World {
    /// Returns the hosts whose kernels have the address.
    pub fn holders(&self) -> Vec<HostId> {
        self.hosts.values().filter(|host| host.taps.held_until > self.now).map(|host| host.id).collect()
    }

    pub(super) fn sync_floating(&mut self, id: HostId) {
        let now = self.now;
        let mutation = self.mutation;
        let late = Time::from(RENEWAL_TIMEOUT_SECONDS) * SECOND + Time::try_from(EXPIRY_DELAY.as_micros()).unwrap();
        let host = self.host(id);
        let boot = host.clock.boot();
        let stage = host.fence.as_ref().map(|process| process.fence.stage());
        let mut holder = host.taps.directory.holdings.get(&FLOATING).copied();
        if let (Some(lease), Some(FenceStage::Armed { epoch, .. })) =
            (holder.as_mut().and_then(|one| one.lease.as_mut()), &stage)
            && mutation == Mutation::HoldsAddressInAnyEpoch
        {
            lease.epoch = *epoch;
        }
        let at = host.clock.read(now);
        let was_held = host.taps.held_until > now;
        host.taps.held_until = match holder.and_then(|holder| holder.lifetime(stage.as_ref(), at)) {
            None => 0,
            Some(AddressLifetime::Seconds(seconds)) if mutation != Mutation::HoldsAddressForEver => {
                host.clock.when(at.after(std::time::Duration::from_secs(seconds))) + late
            }
            Some(_) => Time::MAX,
        };
        let released = holder.filter(|holder| {
            holder.may_report_release(stage.as_ref(), host.taps.directory.epoch)
                || (holder.is_releasing && mutation == Mutation::ReleasesAddressUnarmed)
        });
        host.taps.released = released.iter().map(|holder| holder.attempt).collect();
        let holders = self.holders();
        assert!(
            holders.len() <= 1,
            "seed {}: the address has two holders, {holders:?}: {}",
            self.seed,
            self.describe()
        );
        self.facts.counts.addresses += u64::from(!was_held && holders == [id]);
        self.schedule(RENEWAL_INTERVAL, id, Event::SyncFloating { boot });
    }

    /// Passes the directory to the network service, and registers its report if that has changed.
    pub(super) fn exchange_with_taps(&mut self, id: HostId) {
        let host = self.hosts.get_mut(&id).expect("the host is installed");
        let Some(agent) = host.agent.as_ref().filter(|agent| agent.is_current()) else { return };
        if self.now >= host.taps.directory_stuck_until {
            host.taps.directory = agent.known().1.network_directory(host.node).services;
        }
        let Some(member) = self.truth.nodes().get(&host.node) else { return };
        let role = member.role;
        let known = self.truth.service_report(host.node);
        // A clone and its original would otherwise keep replacing each other's reports.
        let is_silent = id.0 > 100 && host.taps.released.is_empty();
        if !is_silent && known != Some(&self.service_report(id)) && self.random.percent(30) {
            self.propose(id, self.registration(id, role));
        }
    }

    fn service_report(&self, id: HostId) -> ServiceReport {
        let taps = &self.hosts[&id].taps;
        ServiceReport {
            attached: [FLOATING].into(),
            held: (taps.held_until > self.now).then_some(FLOATING).into_iter().collect(),
            released: taps.released.clone(),
            ..ServiceReport::default()
        }
    }

    pub(super) fn registration(&self, id: HostId, role: NodeRole) -> Command {
        let host = &self.hosts[&id];
        let mut command = cluster::registration(host.node.0, role, host.clock.boot());
        if let Command::RegisterNode { info, .. } = &mut command {
            info.services = self.declared.floating.map(|_| Box::new(self.service_report(id)));
        }
        command
    }
}
