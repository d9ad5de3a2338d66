//! The holders of floating addresses. [`blixard_model::service::floating`] has the protocol.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use blixard_model::command::Reply;
use blixard_model::manifest::Service;
use blixard_model::refusal::Refusal;
use blixard_model::service::floating::{FloatingDecision, Holder, HolderLease};
use blixard_model::types::{Attempt, Failover, NodeId, VmName};

use super::{ManualFailoverReason, NodeEvent, State};

impl State {
    /// Returns the holders, also of addresses that are no longer declared.
    pub fn holders(&self) -> &BTreeMap<Ipv4Addr, Holder> {
        const NONE: &BTreeMap<Ipv4Addr, Holder> = &BTreeMap::new();
        self.cluster.as_ref().map_or(NONE, |cluster| &cluster.floating)
    }

    pub fn floating_on(&self, node: NodeId) -> impl Iterator<Item = (Ipv4Addr, Holder)> {
        self.holders().iter().filter(move |(_, holder)| holder.node == node).map(|(ip, holder)| (*ip, *holder))
    }

    /// Returns the services that publish a port on a floating address.
    pub fn floating_services(&self, address: Ipv4Addr) -> impl Iterator<Item = (&VmName, &Service)> {
        let all = self.services().iter();
        all.filter(move |(_, service)| service.publish.iter().any(|port| port.address == Some(address)))
    }

    /// Returns the first of them. All have the same failover policy.
    pub fn floating_service(&self, address: Ipv4Addr) -> Option<(&VmName, &Service)> {
        self.floating_services(address).next()
    }

    /// Returns the VM of which the holder of `address` needs a replica, unless that VM is stopped.
    pub fn followed_vm(&self, address: Ipv4Addr) -> Option<&VmName> {
        let (vm, _) = self.floating_services(address).find(|(_, service)| service.leads(address))?;
        (self.desired_replicas(vm) > 0).then_some(vm)
    }

    /// Returns why the next holder of a floating address would have manual failover.
    ///
    /// An address that works only beside one instance has that instance's mode. Its lease could only interrupt it.
    pub fn manual_floating_reason(&self, address: Ipv4Addr) -> Option<ManualFailoverReason> {
        let mut services = self.floating_services(address);
        let (vm, service) = services.next()?;
        if service.failover == Failover::Manual {
            Some(ManualFailoverReason::Declared)
        } else if service.leads(address) && self.replicas(vm) == 1 && services.next().is_none() {
            self.manual_failover_reason(&self.vm(vm)?.spec)
        } else {
            self.manual_cluster_reason()
        }
    }

    /// A decision about an earlier holder changes nothing.
    pub(super) fn decide_floating(
        &mut self,
        address: Ipv4Addr,
        decision: FloatingDecision,
        attempt: Attempt,
    ) -> Result<Reply, Refusal> {
        match (decision, self.holders().get(&address).copied()) {
            (FloatingDecision::Assign(node, failover), None) => {
                self.check_none_absent()?;
                let member = self.member(node)?;
                if !self.is_alive(node) {
                    return Err(Refusal::NodeUnreachable { node: member.name.clone() });
                }
                let lease = match (failover, member.lease.arming()) {
                    (Failover::Manual, _) => None,
                    (Failover::Automatic, Some(arming)) => {
                        Some(HolderLease { epoch: member.lease.epoch, terms: arming.terms })
                    }
                    (Failover::Automatic, None) => return Err(Refusal::NodeNotArmed { node: member.name.clone() }),
                };
                self.holders_mut().insert(address, Holder { node, attempt, lease, is_releasing: false });
                self.record_node_event(node, NodeEvent::AddressAssigned(address));
            }
            (FloatingDecision::Release(released), Some(holder)) if holder.attempt == released => {
                self.holders_mut().insert(address, Holder { is_releasing: true, ..holder });
            }
            _ => {}
        }
        Ok(Reply::Done)
    }

    /// Ends the assignments whose release `node` has registered.
    pub(super) fn confirm_releases(&mut self, node: NodeId) {
        let released = self.service_report(node).map_or_default(|report| report.released.clone());
        self.free_floating(node, |holder| holder.is_releasing && released.contains(&holder.attempt));
    }

    /// Ends the matching assignments of a node that is known not to have those addresses.
    pub(super) fn free_floating(&mut self, node: NodeId, is_gone: impl Fn(&Holder) -> bool) {
        for (address, _) in self.floating_on(node).filter(|(_, holder)| is_gone(holder)).collect::<Vec<_>>() {
            self.holders_mut().remove(&address);
            self.record_node_event(node, NodeEvent::AddressReleased(address));
        }
    }

    /// Begins a cluster epoch, in which any member may have any address. Each reports that before it returns.
    pub(super) fn forget_floating(&mut self) {
        self.holders_mut().clear();
        for info in self.nodes.values_mut().filter_map(|node| node.info.as_mut()) {
            info.services = None;
        }
    }

    fn holders_mut(&mut self) -> &mut BTreeMap<Ipv4Addr, Holder> {
        self.dirty.cluster = true;
        &mut self.cluster.as_mut().expect("this command is applied only after the bootstrap").floating
    }
}
