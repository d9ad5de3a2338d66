//! The member directory: the address of each member, and which members are servers.
//!
//! Ids are sequential, so an id up to the newest known one that belongs to no member was removed. A removed node is
//! notified on every stream; its agent then stops what still runs on the host and exits. A demoted server is notified
//! in the same way, also by workers, because all servers that it knew may have been demoted since. A node sends either
//! notification only once the change is committed on its disk: after a restart without the change it would need the
//! removed vote again.
//!
//! A server that was down while others joined or were promoted does not know them. The first frame of a stream
//! therefore introduces its sender. A sender with a higher node id or Raft id than any known one is trusted, because
//! the cluster issued its certificate.

use std::collections::BTreeMap;

use blixard_model::types::{Address, InvalidValue, NodeId, NodeName, RaftId};
use blixard_proto::peer as proto;

use super::frame::Refused;

/// The name and address of a member.
///
/// The wire form also carries the node id.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Member {
    pub name: NodeName,
    pub address: Address,
    /// The Raft id of a server, or `None` for a worker.
    pub raft: Option<RaftId>,
}

impl Member {
    pub(super) fn encode(&self, node: NodeId) -> proto::Member {
        let Self { name, address, raft } = self;
        let raft = raft.map_or(0, |raft| raft.0);
        proto::Member { node: node.0, name: name.to_string(), address: address.to_string(), raft }
    }

    pub(super) fn decode(member: &proto::Member) -> Result<(NodeId, Self), InvalidValue> {
        let name = member.name.parse()?;
        let address = member.address.parse()?;
        Ok((NodeId(member.node), Self { name, address, raft: raft(member.raft) }))
    }
}

/// Decodes a Raft id from the wire, where 0 means none.
pub(super) fn raft(id: u64) -> Option<RaftId> {
    (id != 0).then_some(RaftId(id))
}

/// The cluster members known to this node, including itself. Other nodes are neither called nor accepted. A server's
/// directory has all members, and a worker's has only the servers.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct MemberDirectory {
    /// Separate from the other members, of which there may be ten thousand.
    servers: BTreeMap<NodeId, Member>,
    others: BTreeMap<NodeId, Member>,
    /// The last allocated node id. A node up to this id that is absent was removed. 0 if the directory is partial.
    pub newest: NodeId,
    /// The last allocated Raft id. An id up to this one that no member has is retired.
    pub newest_raft: RaftId,
}

impl MemberDirectory {
    /// Creates a directory from `members`, which must include all servers.
    pub fn of(members: impl IntoIterator<Item = (NodeId, Member)>) -> Self {
        let mut directory = Self::default();
        members.into_iter().for_each(|(node, member)| directory.insert(node, member));
        directory.newest_raft = directory.servers().filter_map(|(_, member)| member.raft).max().unwrap_or_default();
        directory
    }

    /// Inserts a member, replacing any earlier entry for `node`.
    pub fn insert(&mut self, node: NodeId, member: Member) {
        self.servers.remove(&node);
        self.others.remove(&node);
        let members = if member.raft.is_some() { &mut self.servers } else { &mut self.others };
        members.insert(node, member);
    }

    pub fn get(&self, node: NodeId) -> Option<&Member> {
        self.servers.get(&node).or_else(|| self.others.get(&node))
    }

    /// Returns all members, servers first.
    pub fn members(&self) -> impl Iterator<Item = (NodeId, &Member)> {
        self.servers().chain(self.others.iter().map(|(node, member)| (*node, member)))
    }

    pub fn servers(&self) -> impl Iterator<Item = (NodeId, &Member)> {
        self.servers.iter().map(|(node, member)| (*node, member))
    }

    /// Returns the node of the server with this Raft id.
    pub fn node_of(&self, raft: RaftId) -> Option<NodeId> {
        self.servers().find(|(_, member)| member.raft == Some(raft)).map(|(node, _)| node)
    }

    /// Returns a directory of only the servers, without those known only from their own introduction. In the result, an
    /// absent Raft id is retired unless it is higher than all present ones.
    #[must_use]
    pub fn only_servers(&self) -> Self {
        let is_allocated = |(_, member): &(NodeId, &Member)| member.raft.is_some_and(|raft| raft <= self.newest_raft);
        Self::of(self.servers().filter(is_allocated).map(|(node, member)| (node, member.clone())))
    }

    /// Returns a directory of the servers and `node`.
    #[must_use]
    pub fn servers_and(&self, node: NodeId) -> Self {
        let one = self.others.get(&node).map(|member| (node, member.clone()));
        Self::of(self.servers().map(|(node, member)| (node, member.clone())).chain(one))
    }

    /// # Errors
    /// `Removed` or `UnknownNode` if `node` is not a member.
    pub(super) fn member(&self, node: NodeId) -> Result<&Member, Refused> {
        let absent =
            if node <= self.newest { Refused::Removed { peer: node } } else { Refused::UnknownNode { peer: node } };
        self.get(node).ok_or(absent)
    }

    pub(super) fn is_removed(&self, node: NodeId) -> bool {
        matches!(self.member(node), Err(Refused::Removed { .. }))
    }

    /// Returns whether member `node` is no longer a server with the Raft id `raft`.
    pub(super) fn is_demoted(&self, node: NodeId, raft: RaftId) -> bool {
        raft <= self.newest_raft && self.get(node).is_some_and(|member| member.raft != Some(raft))
    }

    /// Returns whether `raft` was allocated and no longer belongs to any server.
    pub fn is_retired(&self, raft: RaftId) -> bool {
        raft <= self.newest_raft && self.node_of(raft).is_none()
    }

    /// Returns whether a member's introduction is newer than this directory, because the member has joined or been
    /// promoted since. An introduction with an already allocated Raft id is not newer.
    pub fn is_newer(&self, node: NodeId, member: &Member) -> bool {
        match member.raft {
            Some(raft) => raft > self.newest_raft,
            None => node > self.newest,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(raft: u64) -> Member {
        Member { name: "a".parse().unwrap(), address: "a:1".parse().unwrap(), raft: super::raft(raft) }
    }

    fn directory() -> MemberDirectory {
        let members = [(1, 1), (2, 5), (4, 0)].map(|(node, raft)| (NodeId(node), member(raft)));
        MemberDirectory { newest: NodeId(4), ..MemberDirectory::of(members) }
    }

    #[test]
    fn absent_ids_up_to_the_newest_are_removed_and_higher_ids_are_new() {
        let directory = directory();
        assert!(
            directory.is_removed(NodeId(3)) && !directory.is_removed(NodeId(5)) && !directory.is_removed(NodeId(2))
        );
        let demoted = |node, raft| directory.is_demoted(NodeId(node), RaftId(raft));
        assert!(demoted(2, 2) && demoted(4, 3), "previous Raft IDs");
        assert!(!demoted(2, 5) && !demoted(2, 6), "the current ID, and an ID that is not known yet");
        assert!(!demoted(3, 2) && !demoted(9, 2), "a non-member is not reported as demoted");
        let retired = |raft| directory.is_retired(RaftId(raft));
        assert!(retired(2) && retired(4) && !retired(1) && !retired(5) && !retired(6));
        let mut introduced = directory.clone();
        introduced.insert(NodeId(5), member(9));
        assert!(
            !introduced.only_servers().is_retired(RaftId(8)),
            "an ID seen only in an introduction retires no other ID"
        );
        let newer = |node, raft| directory.is_newer(NodeId(node), &member(raft));
        assert!(newer(5, 0) && newer(4, 6) && !newer(4, 3) && !newer(2, 5) && !newer(4, 0));
        assert!(!newer(5, 1), "an introduction cannot claim a server's ID");
    }

    #[test]
    fn a_promoted_or_demoted_member_is_listed_once() {
        let mut directory = directory();
        directory.insert(NodeId(4), member(6));
        directory.insert(NodeId(2), member(0));
        let of = |members: &mut dyn Iterator<Item = (NodeId, &Member)>| members.map(|(id, _)| id.0).collect::<Vec<_>>();
        assert_eq!((of(&mut directory.servers()), of(&mut directory.members())), (vec![1, 4], vec![1, 4, 2]));
        assert_eq!((directory.node_of(RaftId(6)), directory.node_of(RaftId(5))), (Some(NodeId(4)), None));
    }

    #[test]
    fn a_worker_directory_has_the_servers_and_the_worker() {
        let few = directory().servers_and(NodeId(4));
        assert_eq!(few.members().count(), 3);
        assert_eq!(directory().servers_and(NodeId(2)), directory().only_servers());
        assert!(!few.is_removed(NodeId(3)), "an unlisted host may be a worker");
    }

    #[test]
    fn a_member_round_trips_through_the_wire_format() {
        for raft in [0, 7] {
            let member = member(raft);
            assert_eq!(Member::decode(&member.encode(NodeId(3))).unwrap(), (NodeId(3), member));
        }
    }
}
