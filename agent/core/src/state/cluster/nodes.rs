//! Cluster members: admission, registration and reachability.

use blixard_model::command::{Downtime, NewNode, NodeInfo, Reply};
use blixard_model::manifest::LiveMode;
use blixard_model::refusal::{NodeRef, Refusal};
use blixard_model::types::{Address, Availability, Level, NodeId, NodeRole, Timestamp};

use crate::state::{Lease, Node, NodeEvent, NodeLiveness, State};

/// Maximum number of members, so that joining hosts cannot exhaust memory.
const MAX_NODES: usize = 10_000;

impl State {
    pub(in crate::state) fn admit(&mut self, new: &NewNode, at: Timestamp) -> Result<Reply, Refusal> {
        self.check_level(&new.name, new.understands)?;

        if let Some((node, known)) = self.node_named(&new.name) {
            if known.key == new.key {
                let reply = Reply::Admitted { node, raft: known.raft };
                if known.address != new.address {
                    self.node_mut(node)?.address.clone_from(&new.address);
                }
                return Ok(reply);
            }
            return Err(Refusal::NodeNameTaken { node: new.name.clone(), address: known.address.clone() });
        }

        if self.nodes.len() >= MAX_NODES {
            return Err(Refusal::TooManyNodes { max: MAX_NODES });
        }

        let raft = self.needs_server(new.role).then(|| self.allocate_raft_id());
        self.counters.node.0 += 1;
        self.dirty.counters = true;
        let node = self.counters.node;

        self.nodes.insert(
            node,
            Node {
                name: new.name.clone(),
                address: new.address.clone(),
                key: new.key,
                raft,
                role: new.role,
                token_role: None,
                joined_at: at,
                supported_level: new.understands,
                info: None,
                leaving: false,
                availability: Availability::Active,
                boot: None,
                rotation_step: None,
                secrets: None,
                lease: Lease::default(),
                reboot_requested: false,
                booted_at: None,
                accepted_downtime: Downtime::None,
                moves_volumes: false,
                live_mode: LiveMode::Auto,
                last_suspension: None,
                slot: None,
                is_disk_stalled: false,
            },
        );
        self.node_liveness.insert(node, NodeLiveness { alive: true, since: at });
        self.dirty.nodes.insert(node);
        self.dirty.node_liveness.insert(node);

        self.record_node_event(node, NodeEvent::Joined);
        Ok(Reply::Admitted { node, raft })
    }

    pub(in crate::state) fn register_node(
        &mut self,
        node: NodeId,
        address: &Address,
        supported_level: Level,
        role: NodeRole,
        info: &NodeInfo,
        at: Timestamp,
    ) -> Result<Reply, Refusal> {
        let member = self.member(node)?;
        self.check_level(&member.name, supported_level)?;

        let member = self.nodes.get_mut(&node).expect("the node was looked up above");
        let role = member.token_role.unwrap_or(role);
        self.dirty.endpoints |= member.address != *address
            || member.info.as_ref().is_none_or(|known| {
                known.addresses != info.addresses
                    || known.tunnel != info.tunnel
                    || known.services != info.services
                    || known.firewalls != info.firewalls
                    || known.unplugged_lans().ne(info.unplugged_lans())
            });

        if (&member.address, member.supported_level, member.role) != (address, supported_level, role) {
            member.address.clone_from(address);
            member.supported_level = supported_level;
            member.role = role;
            self.dirty.nodes.insert(node);
        }

        // An agent registers before it has examined its store again, so its previous inventory of runners is kept.
        let runners = info.runners.clone().or_else(|| member.info.as_ref()?.runners.clone());
        let info = NodeInfo { runners, ..info.clone() };
        if member.info.as_ref() != Some(&info) {
            member.info = Some(info);
            self.dirty.node_infos.insert(node);
            self.record_storage_of_node(node);
            self.compare_runners_on(node);
        }

        self.assign_slot(node);
        self.confirm_releases(node);
        self.set_node_alive(node, true, at)
    }

    pub(in crate::state) fn set_node_alive(
        &mut self,
        node: NodeId,
        alive: bool,
        at: Timestamp,
    ) -> Result<Reply, Refusal> {
        let status = self.node_liveness.get_mut(&node).ok_or(Refusal::NotAMember { node })?;
        if status.alive != alive {
            *status = NodeLiveness { alive, since: at };
            self.dirty.node_liveness.insert(node);
            self.record_node_event(node, if alive { NodeEvent::Reachable } else { NodeEvent::Unreachable });
            if !alive {
                self.requeue_unstarted_tasks(node, at);
                self.release_reservations_on(node);
                self.cancel_removal_of_standby(node);
            }
        }
        Ok(Reply::Done)
    }

    /// Returns a node's name, or its id if it is no longer a member.
    pub fn name_of(&self, node: NodeId) -> String {
        self.nodes.get(&node).map_or_else(|| format!("node {node}"), |member| member.name.to_string())
    }

    /// Returns `node` as a refusal refers to it.
    pub fn node_ref(&self, node: NodeId) -> NodeRef {
        NodeRef { id: node, name: self.nodes.get(&node).map(|member| member.name.clone()) }
    }

    /// Formats node names for display: the first three, and a count of the rest.
    pub fn names_of(&self, nodes: &[NodeId]) -> String {
        let named: Vec<_> = nodes.iter().take(3).map(|node| self.name_of(*node)).collect();
        match (nodes.len() - named.len(), named.split_last()) {
            (0, Some((last, before))) if !before.is_empty() => format!("{} and {last}", before.join(", ")),
            (0, _) => named.concat(),
            (more, _) => format!("{} and {more} more", named.join(", ")),
        }
    }

    pub(in crate::state) fn member(&self, node: NodeId) -> Result<&Node, Refusal> {
        self.nodes.get(&node).ok_or(Refusal::NotAMember { node })
    }

    pub(in crate::state) fn node_mut(&mut self, node: NodeId) -> Result<&mut Node, Refusal> {
        self.dirty.nodes.insert(node);
        self.nodes.get_mut(&node).ok_or(Refusal::NotAMember { node })
    }
}

#[cfg(test)]
mod tests {
    use blixard_model::command::Command;
    use blixard_model::types::{Hash, RaftId, Resources};

    use super::*;
    use crate::state::tests::{BOOT, Fixture, address, new_node, node_info, register};

    #[test]
    fn a_name_that_is_taken_is_refused_to_another_host() {
        let mut fixture = Fixture::of_nodes(2);
        let same = fixture.propose(Command::Admit(new_node(2)));
        assert_eq!(same, Reply::Admitted { node: NodeId(2), raft: Some(RaftId(2)) }, "the same host retries");
        let other = NewNode { key: Hash::of(b"another key"), ..new_node(2) };
        let why =
            fixture.propose(Command::Admit(other)).refusal().expect("a host with another key is refused").to_string();
        assert!(why.contains("node2") && why.contains("taken"), "{why}");
    }

    #[test]
    fn registration_updates_capacity_address_and_role() {
        let mut fixture = Fixture::of_nodes(1);
        let larger = NodeInfo { resources: Resources { cpus: 8, ..node_info().resources }, ..node_info() };
        let Command::RegisterNode { node, understands: supported_level, info, .. } = register(1, larger) else {
            unreachable!()
        };
        let role = NodeRole::Worker;
        let moved = address(9);
        let capacity = info.clone();
        fixture.propose(Command::RegisterNode {
            node,
            address: moved,
            understands: supported_level,
            role,
            info: capacity,
            secrets: None,
            boot: BOOT,
        });
        let member = &fixture.state.nodes()[&node];
        assert_eq!((&member.info, &member.address), (&Some(info), &address(9)), "a changed address, too");
        assert_eq!(member.role, role, "and a changed role");
    }
}
