//! Driver settings, and the timeouts that follow from them.

use std::time::Duration;

use blixard_model::types::{LeaseTerms, RaftId};

/// The duration of a tick in the agent.
pub const TICK: Duration = Duration::from_millis(10);
/// Default minimum election timeout.
pub const ELECTION_TICKS: u16 = 100;
/// Default heartbeat interval. Agents up to version 0.3.0 campaign after four intervals without a heartbeat.
pub const HEARTBEAT_TICKS: u16 = 5;
/// The largest factor by which failed elections lengthen the timeout.
pub(super) const MAX_ELECTION_BACKOFF: usize = 8;
/// Longer leases lengthen no timeout, because a stop and all changes wait for these.
const MAX_LEASE_MARGIN_TICKS: u16 = 800;

/// Driver settings.
#[derive(Clone, Debug)]
pub struct DriverSettings {
    pub id: RaftId,
    /// Seeds the election timeouts, and distinguishes this process's reads from earlier ones. Must differ on each
    /// start.
    pub seed: u64,
    /// Minimum election timeout. Up to half of it is added as jitter.
    pub election_ticks: u16,
    pub heartbeat_ticks: u16,
    /// For how long renewals may fail before a lease expires.
    pub lease_margin_ticks: u16,
    /// Maximum size of a command passed to `Driver::propose`.
    pub max_command_bytes: usize,
    /// Maximum size of the entries in one message. A single entry may exceed it.
    pub max_message_bytes: u64,
    pub max_inflight_messages: usize,
    /// The leader refuses proposals while its uncommitted entries exceed this size.
    pub max_uncommitted_bytes: u64,
    /// Maximum size of the committed entries in one batch.
    pub max_committed_bytes: u64,
    /// The normal size of the entry cache, and its maximum size while an active follower is lagging.
    pub cache_bytes: u64,
    pub max_cache_bytes: u64,
}

impl DriverSettings {
    /// Returns the defaults: heartbeats every 50 ms and an election timeout of 1 to 1.5 s.
    pub fn new(id: RaftId, seed: u64) -> Self {
        Self {
            id,
            seed,
            election_ticks: ELECTION_TICKS,
            heartbeat_ticks: HEARTBEAT_TICKS,
            lease_margin_ticks: lease_margin_ticks(LeaseTerms::DEFAULT),
            max_command_bytes: blixard_model::command::MAX_BYTES,
            max_message_bytes: 512 << 10,
            max_inflight_messages: 256,
            max_uncommitted_bytes: 16 << 20,
            max_committed_bytes: 4 << 20,
            // About 5,000 entries, which is what etcd keeps for a follower that returns.
            cache_bytes: 2 << 20,
            max_cache_bytes: 32 << 20,
        }
    }

    pub(super) fn raft_config(&self, applied: u64) -> raft::Config {
        raft::Config {
            id: self.id.0,
            election_tick: self.election_ticks.into(),
            // Raft panics on a timeout beyond this.
            max_election_tick: 2 * MAX_ELECTION_BACKOFF * usize::from(self.election_ticks),
            heartbeat_tick: self.heartbeat_ticks.into(),
            applied,
            max_size_per_msg: self.max_message_bytes,
            max_inflight_msgs: self.max_inflight_messages,
            check_quorum: true,
            pre_vote: true,
            max_uncommitted_size: self.max_uncommitted_bytes,
            max_committed_size_per_ready: self.max_committed_bytes,
            ..raft::Config::default()
        }
    }

    /// Returns how many ticks of the first election timeout count as already elapsed at startup.
    ///
    /// The server has no leader yet. If a leader can reach it, a heartbeat arrives within one heartbeat interval.
    /// Otherwise the server may campaign before its connections are up. That is harmless: pre-votes do not raise the
    /// term, and servers with an active leader reject them.
    pub(super) fn initial_elapsed_ticks(&self) -> usize {
        usize::from(self.election_ticks - self.heartbeat_ticks * self.election_pace())
    }

    /// Returns this server's election timeout in `term`, in ticks. Raft would use a thread-local random generator.
    pub(super) fn election_timeout(&self, term: u64) -> usize {
        let mixed = mix(mix(self.seed ^ mix(self.id.0)) ^ term);
        let spread = u64::from(self.election_ticks.div_ceil(2));
        usize::from(self.election_ticks) + usize::try_from(mixed % spread).expect("the remainder fits in a u16")
    }

    /// Returns by how much the election timer advances per tick. It is 1 unless the lease is shorter than any profile's,
    /// and keeps the timeout within a quarter of the margin. Raft's own timeout cannot change while it runs.
    pub(super) fn election_pace(&self) -> u16 {
        (4 * ELECTION_TICKS).div_ceil(self.lease_margin_ticks)
    }

    /// Returns the minimum election timeout at the current pace.
    pub(super) fn paced_election_ticks(&self) -> u16 {
        self.election_ticks / self.election_pace()
    }

    /// Returns how long a stopping leader waits in total.
    pub(super) fn handover_timeout_ticks(&self) -> u64 {
        self.lease_margin_ticks.into()
    }

    /// Returns how long the target of a transfer has to catch up and to sync its vote.
    pub(super) fn transfer_timeout_ticks(&self) -> u64 {
        u64::from(self.lease_margin_ticks / 2)
    }

    /// Returns how long a leader waits for its own disk before it gives way.
    pub(super) fn stall_timeout_ticks(&self) -> u64 {
        u64::from(self.lease_margin_ticks / 4)
    }

    /// Returns how long a stopping leader waits for any other voter to respond.
    pub(super) fn successor_timeout_ticks(&self) -> u64 {
        u64::from(self.lease_margin_ticks / 8)
    }
}

pub(super) fn lease_margin_ticks(terms: LeaseTerms) -> u16 {
    let ticks = terms.margin().as_millis() / TICK.as_millis();
    u16::try_from(ticks).unwrap_or(u16::MAX).min(MAX_LEASE_MARGIN_TICKS)
}

/// The `SplitMix64` finalizer: each input bit flips about half of the output bits.
fn mix(value: u64) -> u64 {
    let value = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}

#[cfg(test)]
mod tests {
    use raft::eraftpb::MessageType;

    use super::super::{Driver, Membership, Message, RaftRole, Recovered};
    use super::*;

    /// Returns one of three voters, just started.
    fn started(seed: u64) -> Driver {
        let membership = Membership { voters: [1, 2, 3].map(RaftId).into(), ..Membership::default() };
        let recovered = Recovered { membership, ..Recovered::uninitialised(RaftId(1)) };
        Driver::new(DriverSettings::new(RaftId(1), seed), recovered).unwrap()
    }

    /// Ticks the driver until it campaigns, and returns the number of ticks.
    fn ticks_until_campaign(driver: &mut Driver) -> u16 {
        let ticks = (1..1000).find(|_| {
            driver.tick();
            driver.soft_state().role == RaftRole::Candidate
        });
        ticks.expect("a driver without messages campaigns")
    }

    #[test]
    fn new_server_waits_one_heartbeat_then_campaigns_within_the_jitter() {
        let DriverSettings { election_ticks, heartbeat_ticks, .. } = DriverSettings::new(RaftId(1), 0);
        let waited: Vec<u16> = (0..1000).map(|seed| ticks_until_campaign(&mut started(seed))).collect();
        assert_eq!(waited.iter().min(), Some(&heartbeat_ticks));
        assert_eq!(waited.iter().max(), Some(&(heartbeat_ticks + election_ticks / 2 - 1)));
        assert_eq!(waited[7], ticks_until_campaign(&mut started(7)), "a seed is one history");
    }

    #[test]
    fn follower_waits_a_second_or_more_for_its_leader_unless_the_lease_is_too_short() {
        let shortest = LeaseTerms::new(1003, 1, 2000, 3024).unwrap();
        for (terms, least, most) in [(LeaseTerms::RELAXED, 100, 149), (LeaseTerms::FAST, 100, 149), (shortest, 25, 38)]
        {
            let mut waited = Vec::new();
            for seed in 0..1000 {
                let mut driver = started(seed);
                driver.set_lease_terms(terms);
                let msg_type = MessageType::MsgHeartbeat.into();
                driver.step(Message { msg_type, from: 2, to: 1, term: 1, ..Message::default() }).unwrap();
                waited.push(ticks_until_campaign(&mut driver));
            }
            assert_eq!((waited.iter().min(), waited.iter().max()), (Some(&least), Some(&most)), "{terms}");
        }
    }

    #[test]
    fn learner_forgets_its_leader_after_the_election_timeout_until_the_next_heartbeat() {
        let membership = Membership { voters: [RaftId(2)].into(), learners: [RaftId(1)].into() };
        let recovered = Recovered { membership, ..Recovered::uninitialised(RaftId(1)) };
        let mut driver = Driver::new(DriverSettings::new(RaftId(1), 0), recovered).unwrap();
        for _ in 0..2 {
            let msg_type = MessageType::MsgHeartbeat.into();
            driver.step(Message { msg_type, from: 2, to: 1, term: 1, ..Message::default() }).unwrap();
            let waited = (1..1000).find(|_| {
                driver.tick();
                driver.soft_state().leader.is_none()
            });
            assert!(matches!(waited, Some(100..150)), "{waited:?}");
        }
    }
}
