//! Join tokens. Each admits one host, once, before it expires.
//!
//! The state stores a hash of the token's secret. A single entry redeems the token and admits the host, so only one of
//! several racing hosts succeeds, and a refused host does not consume the token.

use blixard_model::command::{NewNode, Reply};
use blixard_model::format;
use blixard_model::refusal::Refusal;
use blixard_model::types::{ClusterEpoch, Hash, NodeId, NodeRole, Timestamp, TokenId};
use serde::{Deserialize, Serialize};

use crate::state::State;

/// Maximum number of stored tokens.
pub const MAX_TOKENS: usize = 100;
/// Bounds on a token's lifetime: one minute to thirty days.
pub const MIN_TTL_MS: u64 = 60 * 1000;
pub const MAX_TTL_MS: u64 = 30 * 24 * 3600 * 1000;

/// A join token. Expired tokens are pruned when another is created.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Token {
    /// The SHA-256 of the secret.
    pub secret: Hash,
    pub created_at: Timestamp,
    pub expires: Timestamp,
    pub used: TokenUse,
    /// The role of the joining host, which overrides its configuration.
    pub role: Option<NodeRole>,
    /// Who created the token, as in the audit event. Empty below feature level 12.
    #[serde(default, with = "format::since_12")]
    pub creator: String,
}

/// Whether a token has been used or revoked.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum TokenUse {
    Unused,
    /// Redeemed by this node.
    By(NodeId),
    Revoked,
}

impl State {
    pub(in crate::state) fn create_token(
        &mut self,
        id: TokenId,
        secret: Hash,
        ttl_ms: u64,
        role: Option<NodeRole>,
        creator: &str,
        at: Timestamp,
    ) -> Result<Reply, Refusal> {
        if !(MIN_TTL_MS..=MAX_TTL_MS).contains(&ttl_ms) {
            return Err(Refusal::InvalidTokenTtl);
        }
        if self.tokens.get(&id).is_some_and(|token| at < token.expires) {
            return Err(Refusal::TokenExists { token: id });
        }

        self.prune_tokens(at)?;

        let expires = Timestamp(at.0.saturating_add(ttl_ms));
        let creator = creator.to_owned();
        self.tokens.insert(id, Token { secret, created_at: at, expires, used: TokenUse::Unused, role, creator });
        self.dirty.tokens.insert(id);
        Ok(Reply::Token { expires })
    }

    /// Makes room for a new token. Deletes the expired tokens and, if that is not enough, the used or revoked token
    /// that expires first. A refusal deletes nothing.
    fn prune_tokens(&mut self, at: Timestamp) -> Result<(), Refusal> {
        let expired = self.tokens.iter().filter(|(_, token)| token.expires <= at);
        let mut pruned: Vec<TokenId> = expired.map(|(id, _)| *id).collect();

        if self.tokens.len() - pruned.len() >= MAX_TOKENS {
            let spent = self.tokens.iter().filter(|(_, token)| at < token.expires && token.used != TokenUse::Unused);
            let Some((first, _)) = spent.min_by_key(|(_, token)| token.expires) else {
                return Err(Refusal::TooManyTokens { max: MAX_TOKENS });
            };
            pruned.push(*first);
        }

        for id in pruned {
            self.tokens.remove(&id);
            self.dirty.tokens.insert(id);
        }
        Ok(())
    }

    pub(in crate::state) fn revoke_token(&mut self, id: TokenId, at: Timestamp) -> Result<Reply, Refusal> {
        let Some(token) = self.tokens.get(&id).filter(|token| at < token.expires) else {
            return Err(Refusal::TokenNotFound { token: id });
        };
        if let TokenUse::By(node) = token.used {
            return Err(Refusal::TokenNotRevocable { token: id, node: self.node_ref(node) });
        }
        self.use_token(id, TokenUse::Revoked);
        Ok(Reply::Done)
    }

    pub(in crate::state) fn redeem(
        &mut self,
        id: TokenId,
        secret: Hash,
        expires: Timestamp,
        host: &NewNode,
        previous_epoch: Option<ClusterEpoch>,
        at: Timestamp,
    ) -> Result<Reply, Refusal> {
        let token = self.find_token(id, &secret, expires, at)?;
        let role = token.role;
        let host = &NewNode { role: role.unwrap_or(host.role), ..host.clone() };

        let is_first_use = match token.used {
            // The same host retries, for example because the response was lost.
            TokenUse::By(node) if self.nodes.get(&node).is_some_and(|member| is_same_host(member, host)) => false,
            TokenUse::By(node) => return Err(Refusal::TokenUsed { token: id, node: self.node_ref(node) }),
            TokenUse::Revoked => return Err(Refusal::TokenRevoked { token: id }),
            TokenUse::Unused if token.expires <= at => return Err(Refusal::TokenExpired { token: id }),
            TokenUse::Unused => true,
        };
        self.check_undeclared(&host.name)?;

        let reply = match previous_epoch {
            Some(previous_epoch) => self.rejoin(host, previous_epoch, |_| role)?,
            None => self.admit(host, at)?,
        };
        if let Reply::Admitted { node, .. } = reply {
            self.node_mut(node)?.token_role = role;
            if is_first_use {
                self.use_token(id, TokenUse::By(node));
            }
        }
        Ok(reply)
    }

    /// Returns the token if `secret` matches, even if the token was used or revoked.
    ///
    /// # Errors
    /// Fails if the token is unknown or the secret does not match.
    pub fn find_token(&self, id: TokenId, secret: &Hash, expires: Timestamp, at: Timestamp) -> Result<&Token, Refusal> {
        match self.tokens.get(&id) {
            Some(token) if token.secret.constant_time_eq(secret) => Ok(token),
            Some(_) => Err(Refusal::TokenSecretMismatch { token: id }),
            // The token may have been pruned, so rely on the expiry that the host presents.
            None if expires <= at => Err(Refusal::TokenExpired { token: id }),
            None => Err(Refusal::TokenUnknown { token: id }),
        }
    }

    fn use_token(&mut self, id: TokenId, used: TokenUse) {
        self.tokens.get_mut(&id).expect("the token was looked up above").used = used;
        self.dirty.tokens.insert(id);
    }
}

fn is_same_host(member: &crate::state::Node, host: &NewNode) -> bool {
    member.key == host.key && member.name == host.name
}

#[cfg(test)]
mod tests {
    use blixard_model::command::Command;
    use blixard_model::types::RaftId;

    use super::*;
    use crate::state::InitialNode;
    use crate::state::tests::{Fixture, TAG, new_node};

    const ID: TokenId = TokenId(7);
    const HOUR: u64 = 3600 * 1000;

    fn create(fixture: &mut Fixture, id: TokenId, ttl_ms: u64) -> Reply {
        fixture.propose(Command::CreateToken { token: id, secret: Hash::of(&id.0.to_be_bytes()), ttl_ms, role: None })
    }

    fn redeem(fixture: &mut Fixture, id: TokenId, node: NewNode) -> Reply {
        let secret = Hash::of(&id.0.to_be_bytes());
        let expires = fixture.state.tokens().get(&id).map_or(Timestamp(u64::MAX), |token| token.expires);
        fixture.propose(Command::RedeemToken { token: id, secret, expires, host: node, was_in: None })
    }

    fn assert_refused(reply: &Reply, about: &str) {
        let why = reply.refusal().unwrap_or_else(|| panic!("the command was not refused: {reply:?}")).to_string();
        assert!(why.contains(about), "{why}");
    }

    #[test]
    fn a_token_admits_one_host_idempotently() {
        let mut fixture = Fixture::of_nodes(1);
        create(&mut fixture, ID, HOUR);
        let admitted = Reply::Admitted { node: NodeId(2), raft: Some(RaftId(2)) };
        assert_eq!(redeem(&mut fixture, ID, new_node(2)), admitted);
        assert_eq!(redeem(&mut fixture, ID, new_node(2)), admitted, "the response was lost");
        for other in [
            new_node(3),
            NewNode { key: new_node(3).key, ..new_node(2) },
            NewNode { key: new_node(2).key, ..new_node(3) },
        ] {
            assert_refused(&redeem(&mut fixture, ID, other), "was already used by host node2");
        }
        assert_eq!(fixture.state.nodes().len(), 2);
        assert_refused(&fixture.propose(Command::RevokeToken { token: ID }), "node2 has joined with it");
    }

    #[test]
    fn a_used_token_does_not_readmit_a_removed_node() {
        let mut fixture = Fixture::of_nodes(1);
        create(&mut fixture, ID, HOUR);
        redeem(&mut fixture, ID, new_node(2));
        fixture.decide(Command::SetNodeAlive { node: NodeId(2), alive: false });
        fixture.propose(Command::RemoveNode { node: NodeId(2), dead: true, abandon_volumes: false });
        assert!(!fixture.state.nodes().contains_key(&NodeId(2)));
        assert_refused(&redeem(&mut fixture, ID, new_node(2)), "was already used by host ID 2");
    }

    #[test]
    fn a_refused_host_does_not_consume_its_token() {
        let mut fixture = Fixture::of_nodes(2);
        create(&mut fixture, ID, HOUR);
        assert_refused(&redeem(&mut fixture, ID, NewNode { key: new_node(3).key, ..new_node(2) }), "node2 is taken");
        assert_eq!(redeem(&mut fixture, ID, new_node(3)), Reply::Admitted { node: NodeId(3), raft: Some(RaftId(3)) });
    }

    #[test]
    fn a_member_of_an_earlier_epoch_rejoins_with_a_token() {
        let mut fixture = Fixture::of_nodes(2);
        fixture.begin_epoch(InitialNode::Survivor(NodeId(1))).unwrap();
        create(&mut fixture, ID, HOUR);
        let secret = Hash::of(&ID.0.to_be_bytes());
        let rejoin = |previous_epoch| {
            let previous_epoch = Some(previous_epoch);
            Command::RedeemToken { token: ID, secret, expires: Timestamp(0), host: new_node(2), was_in: previous_epoch }
        };
        assert_refused(&fixture.propose(rejoin(ClusterEpoch::FIRST.next(TAG))), "the current cluster epoch");
        let previous_epoch = ClusterEpoch::FIRST;
        let Reply::Admitted { node: NodeId(2), raft } = fixture.propose(rejoin(previous_epoch)) else {
            panic!("the rejoin was refused")
        };
        assert!(raft > Some(RaftId(2)));
        assert_eq!(fixture.state.tokens()[&ID].used, TokenUse::By(NodeId(2)));
    }

    #[test]
    fn a_refusal_explains_why_the_token_is_invalid() {
        let mut fixture = Fixture::of_nodes(1);
        // The fixture's clock advances one second per entry.
        create(&mut fixture, ID, MIN_TTL_MS);
        let secret = Hash::of(b"guessed");
        let expires = Timestamp(u64::MAX);
        let guess = Command::RedeemToken { token: ID, secret, expires, host: new_node(2), was_in: None };
        assert_refused(&fixture.propose(guess), "has the wrong secret");
        assert_refused(&redeem(&mut fixture, TokenId(8), new_node(2)), "token 0000000000000008 is unknown");
        create(&mut fixture, TokenId(9), HOUR);
        assert_eq!(fixture.propose(Command::RevokeToken { token: TokenId(9) }), Reply::Done);
        assert_refused(&redeem(&mut fixture, TokenId(9), new_node(2)), "was revoked");
        fixture.index += MIN_TTL_MS / 1000;
        assert_refused(&redeem(&mut fixture, ID, new_node(2)), "has expired");
        let expires = fixture.state.tokens()[&ID].expires;
        create(&mut fixture, TokenId(10), HOUR);
        assert_eq!(fixture.state.tokens().len(), 2, "expired entries are dropped");
        assert_refused(
            &fixture.propose(Command::RedeemToken { token: ID, secret, expires, host: new_node(2), was_in: None }),
            "has expired",
        );
        assert_refused(&fixture.propose(Command::RevokeToken { token: ID }), "no token");
        assert_eq!(fixture.state.nodes().len(), 1);
    }

    #[test]
    fn tokens_are_bounded_in_number_and_time() {
        let mut fixture = Fixture::of_nodes(1);
        for ttl_ms in [0, MIN_TTL_MS - 1, MAX_TTL_MS + 1, u64::MAX] {
            assert_refused(&create(&mut fixture, ID, ttl_ms), "between 1 minute and 30 days");
        }
        for id in 0..MAX_TOKENS as u64 {
            assert!(matches!(create(&mut fixture, TokenId(id), MAX_TTL_MS), Reply::Token { .. }));
        }
        assert_refused(&create(&mut fixture, ID, HOUR), "already exists");
        assert_refused(&create(&mut fixture, TokenId(1000), HOUR), "100 unused tokens");
        fixture.propose(Command::RevokeToken { token: TokenId(50) });
        assert!(matches!(create(&mut fixture, TokenId(1000), HOUR), Reply::Token { .. }));
        assert_eq!(fixture.state.tokens().len(), MAX_TOKENS);
        assert_refused(&redeem(&mut fixture, TokenId(50), new_node(2)), "is unknown to this cluster");
    }

    #[test]
    fn a_tokens_role_overrides_the_hosts_configuration() {
        let mut fixture = Fixture::of_nodes(1);
        let secret = Hash::of(&ID.0.to_be_bytes());
        fixture.propose(Command::CreateToken { token: ID, secret, ttl_ms: HOUR, role: Some(NodeRole::Worker) });
        let declared = NewNode { role: NodeRole::Server, ..new_node(2) };
        let admitted = Reply::Admitted { node: NodeId(2), raft: None };
        assert_eq!(redeem(&mut fixture, ID, declared.clone()), admitted);
        assert_eq!(redeem(&mut fixture, ID, declared), admitted, "the response was lost");
        fixture.register(2, NodeRole::Server);
        assert_eq!(fixture.state.nodes()[&NodeId(2)].role, NodeRole::Worker);
        create(&mut fixture, TokenId(8), HOUR);
        redeem(&mut fixture, TokenId(8), NewNode { role: NodeRole::Worker, ..new_node(3) });
        fixture.register(3, NodeRole::Server);
        assert_eq!(
            fixture.state.nodes()[&NodeId(3)].role,
            NodeRole::Server,
            "a token without restrictions binds no host"
        );
    }
}
