//! Driver settings and election timeouts.

use crate::types::RaftId;

/// Default minimum election timeout. Up to [`ELECTION_JITTER_TICKS`] are added.
pub const ELECTION_TICKS: u16 = 20;
/// The range of the random part of the election timeout; long timeouts use half their length instead. To avoid a split
/// vote, two timeouts need only differ by the duration of a vote, which grows more slowly than the timeout.
const ELECTION_JITTER_TICKS: u16 = 20;
/// Default heartbeat interval.
pub const HEARTBEAT_TICKS: u16 = 5;

/// Driver settings. Durations are in ticks, which last 10 ms in the agent.
#[derive(Clone, Debug)]
pub struct Settings {
    pub id: RaftId,
    /// Seeds the election timeouts, and distinguishes this process's reads from earlier ones. Must differ on each
    /// start.
    pub seed: u64,
    /// Minimum election timeout. The jitter is up to [`ELECTION_JITTER_TICKS`] or half this value, whichever is
    /// greater, but never more than this value.
    pub election_ticks: u16,
    pub heartbeat_ticks: u16,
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

impl Settings {
    /// Returns the defaults: at 10 ms per tick, heartbeats every 50 ms and an election timeout of 200 to 400 ms.
    pub fn new(id: RaftId, seed: u64) -> Self {
        Self {
            id,
            seed,
            election_ticks: ELECTION_TICKS,
            heartbeat_ticks: HEARTBEAT_TICKS,
            max_command_bytes: crate::command::MAX_BYTES,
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
        usize::from(self.election_ticks - self.heartbeat_ticks)
    }

    /// Returns this server's election timeout in `term`, in ticks. Raft would use a thread-local random generator.
    pub(super) fn election_timeout(&self, term: u64) -> usize {
        let mixed = mix(mix(self.seed ^ mix(self.id.0)) ^ term);
        let spread = u64::from((self.election_ticks / 2).max(ELECTION_JITTER_TICKS).min(self.election_ticks));
        usize::from(self.election_ticks) + usize::try_from(mixed % spread).expect("the remainder fits in a u16")
    }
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

    use super::super::{Driver, Membership, Message, Recovered, Role};
    use super::*;

    /// Returns one of three voters, just started.
    fn started(seed: u64) -> Driver {
        let membership = Membership { voters: [1, 2, 3].map(RaftId).into(), ..Membership::default() };
        let recovered = Recovered { membership, ..Recovered::uninitialised(RaftId(1)) };
        Driver::new(Settings::new(RaftId(1), seed), recovered).unwrap()
    }

    /// Ticks the driver until it campaigns, and returns the number of ticks.
    fn ticks_until_campaign(driver: &mut Driver) -> u16 {
        let ticks = (1..1000).find(|_| {
            driver.tick();
            driver.soft_state().role == Role::Candidate
        });
        ticks.expect("a driver without messages campaigns")
    }

    #[test]
    fn new_server_waits_one_heartbeat_then_campaigns_within_one_timeout() {
        let Settings { election_ticks, heartbeat_ticks, .. } = Settings::new(RaftId(1), 0);
        let waited: Vec<u16> = (0..1000).map(|seed| ticks_until_campaign(&mut started(seed))).collect();
        assert_eq!(waited.iter().min(), Some(&heartbeat_ticks));
        assert_eq!(waited.iter().max(), Some(&(heartbeat_ticks + election_ticks - 1)));
        assert_eq!(waited[7], ticks_until_campaign(&mut started(7)), "a seed is one history");
    }

    #[test]
    fn jitter_is_half_of_a_long_timeout_and_all_of_a_short_one() {
        let spread = |election_ticks| {
            let settings = Settings { election_ticks, ..Settings::new(RaftId(1), 0) };
            let timeouts: Vec<usize> = (0..2000).map(|term| settings.election_timeout(term)).collect();
            (timeouts.iter().min().copied(), timeouts.iter().max().copied())
        };
        assert_eq!(spread(100), (Some(100), Some(149)));
        assert_eq!(spread(ELECTION_TICKS), (Some(20), Some(39)));
        assert_eq!(spread(5), (Some(5), Some(9)));
    }

    #[test]
    fn follower_of_a_leader_waits_between_one_and_two_timeouts() {
        let waited: Vec<u16> = (0..1000)
            .map(|seed| {
                let mut driver = started(seed);
                let heartbeat = Message {
                    msg_type: MessageType::MsgHeartbeat.into(),
                    from: 2,
                    to: 1,
                    term: 1,
                    ..Message::default()
                };
                driver.step(heartbeat).unwrap();
                ticks_until_campaign(&mut driver)
            })
            .collect();
        assert_eq!(waited.iter().min(), Some(&ELECTION_TICKS));
        assert_eq!(waited.iter().max(), Some(&(2 * ELECTION_TICKS - 1)));
    }
}
